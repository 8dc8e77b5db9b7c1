//! Limits the use of transparent huge pages to the server's startup.
//!
//! The allocator asks Linux for huge pages, which speed up loading a large snapshot and replaying the log. A running
//! server is better off without them. It often allocates and frees small buffers, and each could cost a 2 MiB page.

/// Stops the process from getting more huge pages. It keeps the ones that it already has.
pub(super) fn stop_allocating() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::thread::disable_transparent_huge_pages(true) {
        tracing::debug!(%error, "cannot disable transparent huge pages");
    }
}
