// The Locks screen, which lists each lock's holder and waiters.

import { getJson } from "./api.js";
import { notice } from "./dialog.js";
import { h, table, update } from "./dom.js";
import { count, duration, nameOf } from "./format.js";
import { repeat } from "./refresh.js";
import { linkTo } from "./route.js";

const INTERVAL_MS = 2_000;

export function show(place, _, { signal }) {
  place.append(h("h1", "Locks"));
  const read = async () => {
    try {
      update(place, h("h1", "Locks"), content(await getJson("locks", {}, signal)));
    } catch (problem) {
      if (!signal.aborted) update(place, h("h1", "Locks"), notice(problem.message));
    }
  };
  repeat(read, INTERVAL_MS, signal);
}

function content({ locks, more }) {
  if (locks.length === 0) return h("p.quiet", "No locks are held. To acquire one, run: mokv lock NAME -- COMMAND");
  return [
    table("Locks", ["Name", "Holder", "Lease ID", "Time left", "Waiting"], locks.map(row), "cards"),
    more && h("p.quiet", `Only the first ${count(locks.length)} locks are shown.`),
  ];
}

function holderOf(place) {
  return nameOf(place, "holder") || "unnamed";
}

function row({ name, places }) {
  const [holder, ...waiting] = places;
  const left = holder.ttl_ms ? `${duration(holder.remaining_ms)} of ${duration(holder.ttl_ms)}` : "–";
  return {
    key: name,
    cells: [
      h("a", { href: linkTo("keys", { prefix: `${name}/`, key: holder.key }) }, name),
      holderOf(holder),
      h("code", holder.lease_id),
      left,
      waiting.length === 0
        ? "none"
        : h(
            "details",
            h("summary", count(waiting.length)),
            h(
              "ol",
              waiting.map((place) => h("li", holderOf(place))),
            ),
          ),
    ],
  };
}
