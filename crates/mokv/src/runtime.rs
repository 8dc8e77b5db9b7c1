//! Chooses the number of threads for the async runtime.

use std::{env, io, thread};

use tokio::runtime::{Builder, Runtime};

/// Environment variable that sets the number of tokio worker threads.
pub(crate) const WORKER_THREADS: &str = "TOKIO_WORKER_THREADS";

/// Starts the runtime. By default, it leaves one core for the threads that write the log and the snapshots.
///
/// On two cores, a single worker is faster than two, because requests are not handed from one thread to another.
pub(crate) fn start() -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if env::var_os(WORKER_THREADS).is_none() {
        builder.worker_threads(thread::available_parallelism().map_or(1, |cores| (cores.get() - 1).max(1)));
    }
    builder.enable_all().build()
}
