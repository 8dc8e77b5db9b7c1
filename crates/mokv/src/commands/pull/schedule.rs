//! Decides what `mokv pull --watch` does next, and when it repeats a step that failed.

use std::sync::Arc;
use std::time::Duration;

use mokv_base::types::backoff::Backoff;
use tokio::time::Instant;

use crate::commands::follow::Keys;

/// The initial and the maximum retry delay.
const DELAY_MIN: Duration = Duration::from_secs(1);
const DELAY_MAX: Duration = Duration::from_secs(30);

/// Maximum number of `--check` runs in a row. At this limit, the last values that passed are written to the files, even
/// if newer values exist. Otherwise no files would be written if the keys changed during every check.
const CHECKS_MAX: u32 = 3;

pub(super) enum Step {
    /// The listed keys have changed. They must pass `--check` before their files are written.
    Check(Arc<Keys>),
    /// The listed keys have passed `--check`, if there is one. Their files must be written, and the user's command must
    /// run.
    Install(Arc<Keys>),
}

/// The end of a retry delay, and the backoff that determines the next one.
#[derive(Default)]
struct Delay(Option<(Instant, Backoff)>);

impl Delay {
    fn is_over(&self) -> bool {
        self.0.is_none_or(|(end, _)| Instant::now() >= end)
    }

    fn extend(&mut self) {
        let mut backoff = self.0.map_or(Backoff::new(DELAY_MIN, DELAY_MAX), |(_, backoff)| backoff);
        self.0 = Some((Instant::now() + backoff.pause(), backoff));
    }
}

#[derive(Default)]
pub(super) struct Schedule {
    /// The newest key-value pairs that passed `--check`. The files are written from these pairs.
    accepted: Option<Arc<Keys>>,
    /// Whether the files of `accepted` were written and the command succeeded.
    is_installed: bool,
    /// Delay before the files are written again. It prevents a tight loop if the command fails or edits the files.
    install_delay: Delay,
    checks_since_install: u32,
    rejected: Option<Arc<Keys>>,
    check_delay: Delay,
}

impl Schedule {
    /// Returns the next step, if one is due. `needs_repair(keys)` returns true if the files no longer match `keys`.
    pub(super) fn next(&mut self, newest: &Arc<Keys>, needs_repair: impl FnOnce(&Keys) -> bool) -> Option<Step> {
        let is_newest = |keys: &Option<Arc<Keys>>| {
            keys.as_ref().is_some_and(|keys| Arc::ptr_eq(keys, newest) || keys.values == newest.values)
        };
        if !is_newest(&self.rejected) {
            self.check_delay = Delay::default();
        }
        let is_pending = self.accepted.is_some() && !self.is_installed && self.install_delay.is_over();
        let is_overdue = is_pending && self.checks_since_install >= CHECKS_MAX;
        if !is_newest(&self.accepted) && self.check_delay.is_over() && !is_overdue {
            self.checks_since_install += 1;
            return Some(Step::Check(newest.clone()));
        }
        let accepted = self.accepted.as_ref().filter(|_| self.install_delay.is_over())?;
        if self.is_installed && !needs_repair(accepted) {
            self.install_delay = Delay::default();
            return None;
        }
        Some(Step::Install(accepted.clone()))
    }

    pub(super) fn accept(&mut self, keys: Arc<Keys>) {
        *self = Self { accepted: Some(keys), checks_since_install: self.checks_since_install, ..Self::default() };
    }

    pub(super) fn reject(&mut self, keys: Arc<Keys>) {
        self.rejected = Some(keys);
        self.check_delay.extend();
    }

    pub(super) fn installed(&mut self, has_succeeded: bool) {
        (self.is_installed, self.checks_since_install) = (has_succeeded, 0);
        self.install_delay.extend();
    }
}
