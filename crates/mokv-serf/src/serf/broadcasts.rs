//! Queues of Serf messages to broadcast to the cluster.
//!
//! Serf messages fill the space that memberlist's own messages leave in each packet. Join and leave intents are sent
//! first, then queries, then user events.

use bytes::Bytes;
use tracing::warn;

use crate::gossip::{BroadcastId, Broadcasts as Queue};
use crate::wire::memberlist;

/// Queue length at which to warn that messages are being queued faster than gossip can send them.
const QUEUE_WARN: usize = 128;

/// Maximum length of each broadcast queue. On overflow, the most frequently sent messages are dropped first.
const QUEUE_MAX: usize = 4096;

/// The type of a broadcast, which determines its queue and priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Kind {
    Intent,
    Query,
    Event,
}

/// Outgoing Serf broadcasts, with one queue per message type.
#[derive(Debug, Default)]
pub(super) struct Broadcasts {
    intents: Queue,
    queries: Queue,
    events: Queue,
}

impl Broadcasts {
    /// Queues an encoded Serf message for broadcast.
    pub(super) fn push(&mut self, kind: Kind, message: Bytes) -> BroadcastId {
        let queue = match kind {
            Kind::Intent => &mut self.intents,
            Kind::Query => &mut self.queries,
            Kind::Event => &mut self.events,
        };
        let id = queue.push(None, memberlist::Message::User(message).encode());
        queue.prune(QUEUE_MAX);
        id
    }

    /// Returns `true` if the given join or leave announcement is still in the send queue.
    pub(super) fn is_queued(&self, intent: BroadcastId) -> bool {
        self.intents.is_queued(intent)
    }

    /// Returns messages for the next packet, up to a total of `room` bytes. Each message counts as its length plus
    /// `overhead`.
    pub(super) fn take(&mut self, overhead: usize, mut room: usize, sends_max: u32) -> Vec<Bytes> {
        let mut taken = Vec::new();
        for queue in [&mut self.intents, &mut self.queries, &mut self.events] {
            let more = queue.take(overhead, room, sends_max);
            room -= more.iter().map(|message| message.len() + overhead).sum::<usize>();
            taken.extend(more);
        }
        taken
    }

    /// Logs a warning for each queue that holds at least `QUEUE_WARN` messages.
    pub(super) fn check(&self) {
        for (what, queue) in [("intents", &self.intents), ("queries", &self.queries), ("events", &self.events)] {
            if queue.len() >= QUEUE_WARN {
                warn!(what, waiting = queue.len(), "gossip send queue is backing up");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a message that is `size` bytes long once its type byte has been prepended.
    fn message(size: usize) -> Bytes {
        vec![0; size - 1].into()
    }

    #[test]
    fn priority_is_intents_then_queries_then_events() {
        let mut broadcasts = Broadcasts::default();
        broadcasts.push(Kind::Event, message(40));
        broadcasts.push(Kind::Query, message(30));
        broadcasts.push(Kind::Intent, message(20));
        let mut sizes = |room| -> Vec<usize> { broadcasts.take(2, room, 4).iter().map(Bytes::len).collect() };
        assert_eq!(sizes(54), [20, 30]);
        assert_eq!(sizes(200), [20, 30, 40]);
    }

    #[test]
    fn full_queue_drops_most_sent_message() {
        let mut broadcasts = Broadcasts::default();
        let first = broadcasts.push(Kind::Intent, message(10));
        broadcasts.take(2, 12, 4);
        let second = broadcasts.push(Kind::Intent, message(10));
        for _ in 2..QUEUE_MAX {
            broadcasts.push(Kind::Intent, message(10));
        }
        assert!(broadcasts.is_queued(first));
        broadcasts.push(Kind::Intent, message(10));
        assert!(!broadcasts.is_queued(first) && broadcasts.is_queued(second));
        assert_eq!(broadcasts.intents.len(), QUEUE_MAX);
    }
}
