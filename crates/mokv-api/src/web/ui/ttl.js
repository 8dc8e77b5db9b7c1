// The dialog that changes a key's TTL, and the field for entering one.

import { ask } from "./dialog.js";
import { h } from "./dom.js";
import { isConflict, read, write } from "./pair.js";

/** Returns a labelled input for a TTL, filled in with `ttl_ms` rounded up to whole seconds. */
export function ttlField(ttl_ms) {
  const seconds = Math.ceil((ttl_ms ?? 0) / 1000);
  const text = seconds % 60 === 0 ? `${seconds / 60}m` : `${seconds}s`;
  const input = h("input", { value: seconds > 0 && text, placeholder: "30m", size: 8, autocomplete: "off" });
  // Enter would press the dialog's first button, which is Cancel.
  input.onkeydown = (event) => {
    if (event.key !== "Enter") return;
    event.preventDefault();
    input.form.querySelector("button.primary")?.click();
  };
  return { label: h("label.ttl", "TTL (leave empty for no expiry)", input), text: () => input.value.trim() };
}

/**
 * Asks for a new TTL and stores it. The value stays the same.
 * @param {import("./pair.js").Pair} pair
 */
export async function changeTtl(pair, signal) {
  const field = ttlField(pair.ttl_ms);
  const lease = pair.lease && h("p", `This detaches the key from lease ${pair.lease}.`);
  const answer = await ask(
    "Change the TTL",
    [lease, field.label],
    [{ label: "Save", value: "save", class: "primary" }],
  );
  if (answer !== "save") return;
  try {
    await write(pair.key, (await read(pair.key, undefined, signal)).body, pair.revision, field.text());
  } catch (problem) {
    const text = isConflict(problem) ? "The key has changed since it was loaded." : problem.message;
    if (!signal.aborted) await ask("The TTL was not changed", h("p", text));
  }
}
