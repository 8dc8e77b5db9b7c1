//! Decides what `mokv pull --watch` does next, and when it repeats a step that failed.

use std::sync::Arc;
use std::time::Duration;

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

/// A delay that doubles with each repetition.
#[derive(Default)]
struct Backoff(Option<(Instant, Duration)>);

impl Backoff {
    fn is_over(&self) -> bool {
        self.0.is_none_or(|(since, delay)| since.elapsed() >= delay)
    }

    fn extend(&mut self) {
        self.0 = Some((Instant::now(), self.0.map_or(DELAY_MIN, |(_, delay)| DELAY_MAX.min(2 * delay))));
    }
}

#[derive(Default)]
pub(super) struct Schedule {
    /// The newest key-value pairs that passed `--check`. The files are written from these pairs.
    accepted: Option<Arc<Keys>>,
    /// Whether the files of `accepted` were written and the command succeeded.
    is_installed: bool,
    /// Delay before the files are written again. It prevents a tight loop if the command fails or edits the files.
    install_backoff: Backoff,
    checks_since_install: u32,
    rejected: Option<Arc<Keys>>,
    check_backoff: Backoff,
}

impl Schedule {
    /// Returns the next step, if one is due. `needs_repair(keys)` returns true if the files no longer match `keys`.
    pub(super) fn next(&mut self, newest: &Arc<Keys>, needs_repair: impl FnOnce(&Keys) -> bool) -> Option<Step> {
        let is_newest = |keys: &Option<Arc<Keys>>| {
            keys.as_ref().is_some_and(|keys| Arc::ptr_eq(keys, newest) || keys.values == newest.values)
        };
        if !is_newest(&self.rejected) {
            self.check_backoff = Backoff::default();
        }
        let is_pending = self.accepted.is_some() && !self.is_installed && self.install_backoff.is_over();
        let is_overdue = is_pending && self.checks_since_install >= CHECKS_MAX;
        if !is_newest(&self.accepted) && self.check_backoff.is_over() && !is_overdue {
            self.checks_since_install += 1;
            return Some(Step::Check(newest.clone()));
        }
        let accepted = self.accepted.as_ref().filter(|_| self.install_backoff.is_over())?;
        if self.is_installed && !needs_repair(accepted) {
            self.install_backoff = Backoff::default();
            return None;
        }
        Some(Step::Install(accepted.clone()))
    }

    pub(super) fn accept(&mut self, keys: Arc<Keys>) {
        *self = Self { accepted: Some(keys), checks_since_install: self.checks_since_install, ..Self::default() };
    }

    pub(super) fn reject(&mut self, keys: Arc<Keys>) {
        self.rejected = Some(keys);
        self.check_backoff.extend();
    }

    pub(super) fn installed(&mut self, has_succeeded: bool) {
        (self.is_installed, self.checks_since_install) = (has_succeeded, 0);
        self.install_backoff.extend();
    }
}
