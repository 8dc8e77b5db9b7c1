// Formats numbers, sizes, times and keys for display.

/** Formats a number like `12,345`, or a dash if it is unknown. Not for revisions, which get copied into commands. */
export function count(value) {
  return value === undefined || value === null ? "–" : Math.round(value).toLocaleString("en");
}

/** Formats a rate like `0.4` or `1,234`. Only values below 10 get a decimal place. */
export function rate(value) {
  if (value === undefined || value === null) return "–";
  return value > 0 && value < 10 ? String(Number(value.toFixed(1))) : count(value);
}

const SIZES = ["bytes", "KB", "MB", "GB", "TB"];

/** Formats a byte count like `1.2 KB`, using powers of 1,024. */
export function bytes(value) {
  if (value === undefined || value === null) return "–";
  const step = Math.min(SIZES.length - 1, Math.floor(Math.log2(Math.max(1, value)) / 10));
  const scaled = value / 1024 ** step;
  return `${scaled < 10 && step > 0 ? Number(scaled.toFixed(1)) : Math.round(scaled)} ${SIZES[step]}`;
}

/** Formats a duration in a suitable unit, such as `4 ms`, `12 s`, `5 min` or `9 days`. */
export function duration(ms) {
  if (ms === undefined || ms === null) return "–";
  if (ms < 1) return `${Number(ms.toFixed(1))} ms`;
  if (ms < 1000) return `${Math.round(ms)} ms`;
  const steps = [
    [86_400_000, "day"],
    [3_600_000, "h"],
    [60_000, "min"],
    [1_000, "s"],
  ];
  const [size, unit] = steps.find(([size]) => ms >= 2 * size || size === 1000);
  const whole = ms < 10_000 ? Number((ms / size).toFixed(1)) : Math.floor(ms / size);
  return `${whole} ${unit}${unit === "day" ? "s" : ""}`;
}

/**
 * Formats a timestamp as in RFC 3339, so that `--at` reads the same moment in any time zone. Without its milliseconds,
 * the time of a change would select the version before that change.
 */
export function time(ms) {
  return new Date(ms).toISOString();
}

/** Parses a date and time, which is in UTC unless it has an offset. Returns NaN if the text is invalid. */
export function parseTime(text) {
  const form = /^(\d{4}-\d\d-\d\d)[T ](\d\d:\d\d(?::\d\d(?:\.\d+)?)?)(Z|[+-]\d\d:\d\d)?$/;
  const [, date, clock, zone = "Z"] = text.trim().match(form) ?? [];
  // Check the date, because browsers read February 30 as a day in March.
  return new Date(date).toJSON()?.startsWith(date) ? Date.parse(`${date}T${clock}${zone}`) : NaN;
}

/** Replaces the control characters in a key with visible Unicode symbols. */
export function visible(key) {
  return key.replace(/[\u0000-\u001f]/g, (character) => String.fromCharCode(0x2400 + character.charCodeAt(0)));
}

/** Returns a printable name for a key or prefix from an API response. Binary keys are shown with `\xNN` escapes. */
export function nameOf(item, field = "key") {
  if (item[field] !== undefined) return visible(item[field]);
  const raw = atob(item[`${field}_base64`] ?? "");
  return raw.replace(/[^\x20-\x7e]/g, (byte) => `\\x${byte.charCodeAt(0).toString(16).padStart(2, "0")}`);
}

/** Quotes a word for the shell. */
export function quote(word) {
  return /^[\w@%+=:,./-]+$/.test(word) ? word : `'${word.replaceAll("'", "'\\''")}'`;
}
