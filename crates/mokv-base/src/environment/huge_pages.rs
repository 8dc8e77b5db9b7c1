//! Controls when the process uses transparent huge pages. Does nothing on platforms other than Linux.
//!
//! The allocator requests huge pages by default. They speed up a restart with a large snapshot. During normal operation
//! they waste memory and CPU time, because the kernel may allocate and zero 2 MiB for a small buffer.

use std::sync::atomic::{AtomicBool, Ordering};

/// Whether [`turn_off`] changed the process's setting. If it did not, this module leaves the setting alone.
static IS_TURNED_OFF: AtomicBool = AtomicBool::new(false);

/// Turns off huge pages for this process. Call this at the start of `main`, before much memory is allocated.
pub fn turn_off() {
    #[cfg(target_os = "linux")]
    if rustix::thread::transparent_huge_pages_are_disabled() == Ok(false) {
        IS_TURNED_OFF.store(true, Ordering::Relaxed);
        set_allowed(false);
    }
}

/// Undoes [`turn_off`]. Call this before starting other programs, because they inherit the setting.
pub fn restore() {
    set_allowed(true);
    IS_TURNED_OFF.store(false, Ordering::Relaxed);
}

/// A guard that allows huge pages until it is dropped. Pages that were allocated meanwhile stay huge.
pub struct Allowed(());

impl Allowed {
    /// Allows huge pages.
    pub fn begin() -> Self {
        set_allowed(true);
        Self(())
    }
}

impl Drop for Allowed {
    fn drop(&mut self) {
        set_allowed(false);
    }
}

#[cfg(target_os = "linux")]
fn set_allowed(is_allowed: bool) {
    if IS_TURNED_OFF.load(Ordering::Relaxed) {
        // Ignore errors, because the setting only affects performance.
        rustix::thread::disable_transparent_huge_pages(!is_allowed).ok();
    }
}

#[cfg(not(target_os = "linux"))]
fn set_allowed(_: bool) {}
