//! Spawns the simulator's own tasks.

use tokio::task::AbortHandle;

/// Spawns a task that belongs to the simulator, so that killing or pausing a node doesn't affect it.
#[allow(clippy::disallowed_methods)]
pub(crate) fn harness(task: impl Future<Output = ()> + Send + 'static) -> AbortHandle {
    tokio::spawn(task).abort_handle()
}
