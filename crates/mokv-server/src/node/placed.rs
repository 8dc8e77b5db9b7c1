//! The way from the proposer back to the follower that forwarded a write.

use mokv_proto::internal::{LogId, Placement};
use tokio::sync::mpsc;

/// Tells the follower that forwarded a write where the write is in the log, so that it can commit the write early.
#[derive(Debug, Clone)]
pub struct Placed {
    /// The follower's number for the write.
    pub number: u64,
    /// The only term in which the write may be proposed, if the follower has named one.
    pub term: Option<u64>,
    /// The queue of the follower's stream. `None` if the follower must not commit the write early.
    pub follower: Option<mpsc::UnboundedSender<Placement>>,
}

impl Placed {
    /// Returns a copy that does not let the follower commit the write early. The term still applies.
    pub(super) fn untold(self) -> Self {
        Self { follower: None, ..self }
    }

    /// Tells the follower that its write is the command at position `command` of `entry`.
    pub(super) fn tell(self, entry: LogId, command: usize) {
        if let (Some(follower), Ok(command)) = (self.follower, u32::try_from(command)) {
            // A closed stream needs no placement.
            follower.send(Placement { number: self.number, entry: Some(entry), command }).unwrap_or_default();
        }
    }
}
