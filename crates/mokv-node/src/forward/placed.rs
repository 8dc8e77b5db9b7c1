//! The way from the proposer back to the follower that forwarded a write.

use mokv_proto::internal::{LogId, Placement};
use tokio::sync::mpsc;

/// Tells the follower that forwarded a write where the write is in the log, so that it can commit the write early.
#[derive(Debug, Clone)]
pub struct Placed {
    /// The follower's number for the write.
    pub number: u64,
    /// The only term in which the leader may propose the write. `None` if the forwarding follower allows any term.
    pub term: Option<u64>,
    /// Channel that sends the write's log position to the follower that forwarded the write. The follower can then
    /// answer its client without waiting for the leader's commit. `None` if the follower must wait for that commit.
    pub follower: Option<mpsc::UnboundedSender<Placement>>,
}

impl Placed {
    /// Drops the channel that sends the write's log position to the forwarding follower. The follower must then wait
    /// for the leader to commit the write.
    pub(crate) fn untold(self) -> Self {
        Self { follower: None, ..self }
    }

    /// Tells the follower that its write is the command at position `command` of `entry`.
    pub(crate) fn tell(self, entry: LogId, command: usize) {
        if let (Some(follower), Ok(command)) = (self.follower, u32::try_from(command)) {
            // A closed stream needs no placement.
            follower.send(Placement { number: self.number, entry: Some(entry), command }).unwrap_or_default();
        }
    }
}
