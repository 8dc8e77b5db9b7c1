//! Turns off transparent huge pages once the server has started.
//!
//! Huge pages speed up loading a large snapshot and replaying the log, so the allocator asks Linux for them. They slow
//! down a running server, because the kernel may have to clear a whole 2 MiB page for a small, short-lived buffer.

/// Stops the process from getting more huge pages. It keeps the ones that it already has.
pub(super) fn stop_allocating() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}
