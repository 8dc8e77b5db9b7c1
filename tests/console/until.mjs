// A helper that polls a condition until it holds or times out.

const TIMEOUT_MS = 60_000;

/** Polls `condition` until it returns a truthy value, and returns that value. Throws on timeout. */
export async function until(what, condition, timeout_ms = TIMEOUT_MS) {
  const end = Date.now() + timeout_ms;
  for (;;) {
    const result = await condition();
    if (result) return result;
    if (Date.now() > end) throw new Error(`not within ${timeout_ms} ms: ${what}`);
    await new Promise((resolve) => setTimeout(resolve, 50));
  }
}
