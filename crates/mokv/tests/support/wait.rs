//! Waits for conditions.

use std::fmt::Debug;
use std::thread;
use std::time::{Duration, Instant};

/// Timeout for waiting on a condition. It is generous because other tests may be loading the machine.
pub(crate) const WAIT_MAX: Duration = Duration::from_secs(60);

/// Polls `reached` until it returns `true`. Panics after `WAIT_MAX`.
pub(crate) fn wait_until(what: &str, mut reached: impl FnMut() -> bool) {
    let started = Instant::now();
    while !reached() {
        assert!(started.elapsed() < WAIT_MAX, "timed out waiting until: {what}");
        thread::sleep(Duration::from_millis(20));
    }
}

/// Retries `attempt` until it succeeds. Panics with the last error on timeout.
pub(crate) async fn eventually<T, E: Debug>(what: &str, mut attempt: impl AsyncFnMut() -> Result<T, E>) -> T {
    let deadline = Instant::now() + WAIT_MAX;
    loop {
        match attempt().await {
            Ok(value) => return value,
            Err(error) if Instant::now() > deadline => {
                panic!("timed out after {WAIT_MAX:?} waiting until: {what}: {error:?}")
            }
            Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
        }
    }
}
