//! Notices that this node's own process or disk stands still, or that it waits too long for a processor.

use std::time::Duration;

use tokio::time::Instant;

use crate::health::observe::Observations;
use crate::health::timing::STALL_MIN;
use crate::health::verdict::Stall;

/// The share of its time that a node may wait for a processor.
const WAIT_SHARE_MAX: f64 = 0.5;

/// Weight of one measurement in the moving average of that share. It takes four bad ones to exceed the limit, so one
/// pause of the machine does not.
const WEIGHT: f64 = 0.2;

#[derive(Debug)]
pub(super) struct Stalls {
    pub(super) of_process: Option<Stall>,
    pub(super) of_disk: Option<Stall>,
    /// How long the disk write in progress had taken at the last observation.
    writing_for: Duration,
    /// When the processor was last measured, and by how much the observations have been late since.
    measured: Instant,
    late: Duration,
    wait_share: f64,
}

impl Stalls {
    pub(super) fn new(now: Instant) -> Self {
        let zero = Duration::ZERO;
        Self { of_process: None, of_disk: None, writing_for: zero, measured: now, late: zero, wait_share: 0.0 }
    }

    pub(super) fn judge(&mut self, seen: &Observations, now: Instant) {
        if seen.late >= STALL_MIN {
            self.of_process = Some(Stall { end: now, length: seen.late });
        }
        if seen.writing_for < self.writing_for && self.writing_for >= STALL_MIN {
            self.of_disk = Some(Stall { end: now, length: self.writing_for });
        }
        self.writing_for = seen.writing_for;
        self.late += seen.late;
        // The kernel counts the waits behind other processes and CPU limits. Late timers also show a paused machine,
        // and a thread that has too much to do.
        if let Some(waited) = seen.processor_wait {
            let share = waited.max(self.late).div_duration_f64(now - self.measured).min(1.0);
            self.wait_share += WEIGHT * (share - self.wait_share);
            (self.measured, self.late) = (now, Duration::ZERO);
        }
    }

    /// Returns the share of its time that the node waits for a processor, in percent, if it is too high.
    pub(super) fn processor_wait(&self) -> Option<u32> {
        (self.wait_share > WAIT_SHARE_MAX).then_some((100.0 * self.wait_share) as u32)
    }
}
