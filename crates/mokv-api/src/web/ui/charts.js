// Charts of the cluster's load in the last 15 minutes, with elections marked.

import { h } from "./dom.js";
import { bytes, duration, rate, time } from "./format.js";

const SPAN_MS = 15 * 60_000;

/** The interval at which the nodes sample their load. */
const STEP_MS = 10_000;

const WIDTH = 270;
const HEIGHT = 64;

const sum = (values) => values.reduce((one, other) => one + other);
const highest = (values) => Math.max(...values);

/** Each chart combines one field of all nodes. Every node applies every write, but only the leader times them. */
const CHARTS = [
  { title: "Reads per second", field: "reads_per_second", combine: sum, format: rate },
  { title: "Writes per second", field: "writes_per_second", combine: highest, format: rate },
  { title: "Write latency, p99", field: "write_p99_us", combine: highest, format: (us) => duration(us / 1000) },
  { title: "Data size", field: "memory_bytes", combine: highest, format: bytes },
];

/**
 * Returns the points of a chart, oldest first. The value is null where no node has a sample.
 * @returns {{ ago_ms: number, value: number | null }[]}
 */
export function series(nodes, { field, combine }) {
  const loads = nodes.map((node) => node.load ?? []);
  // The nodes sample at different times, so take from each node the sample that covers the point.
  return Array.from({ length: SPAN_MS / STEP_MS }, (_, at) => {
    const ago_ms = SPAN_MS - at * STEP_MS;
    const covering = (load) =>
      load.findLast((sample) => sample.ago_ms >= ago_ms - STEP_MS && sample.ago_ms < ago_ms + STEP_MS / 2);
    const samples = loads.map(covering).filter(Boolean);
    return { ago_ms, value: samples.length > 0 ? combine(samples.map((sample) => sample[field])) : null };
  });
}

/** Returns the first report of each term's leader in the last 15 minutes. */
export function elections(events, now_ms) {
  // The events are sorted newest first, so the map keeps each term's earliest report.
  const firsts = new Map(events.filter(({ kind }) => kind === "leader").map((event) => [event.term, event]));
  return [...firsts.values()].filter(({ time_ms }) => now_ms - time_ms <= SPAN_MS);
}

export function showCharts({ nodes, events, read_ms }) {
  const marks = elections(events, read_ms).map(({ time_ms, term }) => {
    const x = xOf(Math.max(0, read_ms - time_ms));
    return svg(
      "path",
      { class: "election", d: `M${x} 0V${HEIGHT}` },
      svg("title", {}, `Election at ${time(time_ms)}, term ${term}`),
    );
  });
  const charts = CHARTS.map((chart) =>
    showChart(
      chart,
      series(nodes, chart),
      marks.map((mark) => mark.cloneNode(true)),
    ),
  );
  return [h("div.charts", charts), marks.length > 0 && h("p.quiet", "A dashed line marks an election.")];
}

function showChart({ title, format }, points, marks) {
  const values = points.map(({ value }) => value).filter((value) => value !== null);
  const peak = Math.max(0, ...values);
  const step = ({ ago_ms, value }, at) => {
    if (value === null) return "";
    const place = `${xOf(ago_ms - STEP_MS)} ${(HEIGHT - 1 - (value / (peak || 1)) * (HEIGHT - 4)).toFixed(1)}`;
    // Leave a gap where samples are missing. The round end of `h0` shows a single sample as a dot.
    return (points[at - 1]?.value ?? null) === null ? `M${place}h0` : `L${place}`;
  };
  const summary = values.length > 0 ? `peak ${format(peak)}` : "no data yet";
  const attributes = { viewBox: `0 0 ${WIDTH} ${HEIGHT}`, preserveAspectRatio: "none", role: "img" };
  return h(
    "figure.chart",
    h("figcaption", h("span", title), h("span.quiet", summary)),
    svg(
      "svg",
      { ...attributes, "aria-label": `${title}: ${summary}` },
      marks,
      svg("path", { class: "line", d: points.map(step).join("") }),
    ),
    h("p.quiet", { "aria-hidden": "true" }, h("span", "15 min ago"), h("span", "now")),
  );
}

function xOf(ago_ms) {
  return (WIDTH * (1 - ago_ms / SPAN_MS)).toFixed(1);
}

function svg(name, attributes, ...children) {
  const element = document.createElementNS("http://www.w3.org/2000/svg", name);
  Object.entries(attributes).forEach(([attribute, value]) => element.setAttribute(attribute, value));
  element.append(...children.flat());
  return element;
}
