// Repeats requests while the tab is visible.

/**
 * Runs `task` now and then `interval_ms` after each run. Pauses while the tab is hidden.
 * @param {() => Promise<void>} task
 * @param {number} interval_ms
 * @param {AbortSignal} signal
 * @returns {() => void} a function that runs the task immediately
 */
export function repeat(task, interval_ms, signal) {
  let timer = 0;
  let isRunning = false;
  const run = async () => {
    if (isRunning || signal.aborted || document.hidden) return;
    clearTimeout(timer);
    isRunning = true;
    await task().catch((error) => {
      if (!signal.aborted) console.error(error);
    });
    isRunning = false;
    timer = setTimeout(run, interval_ms);
  };
  document.addEventListener("visibilitychange", run, { signal });
  signal.addEventListener("abort", () => clearTimeout(timer));
  run();
  return run;
}

/** Returns a factory for abort signals. Each call aborts the previous signal, so only the latest request completes. */
export function newest(signal) {
  let previous = new AbortController();
  return () => {
    previous.abort();
    previous = new AbortController();
    return AbortSignal.any([signal, previous.signal]);
  };
}
