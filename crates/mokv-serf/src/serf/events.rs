//! User events, which are broadcast to the cluster and delivered at most once on each node.

use std::time::Duration;

use bytes::Bytes;

use super::broadcasts::Kind;
use super::layer::Happened;
use super::output::Event;
use super::{SendError, Serf};
use crate::wire::Text;
use crate::wire::serf::{Message, UserEvent};

/// Maximum encoded size of a user event, in bytes. An event must fit in one packet alongside other messages.
pub const EVENT_BYTES_MAX: usize = 512;

impl Serf {
    /// Broadcasts a user event to all nodes, including this one. If `coalesce` is set, receivers may deliver only the
    /// latest of several events with the same name.
    ///
    /// # Errors
    ///
    /// Fails without sending anything if the event is too large.
    pub fn user_event(&mut self, now: Duration, name: Text, payload: Bytes, coalesce: bool) -> Result<(), SendError> {
        let event = UserEvent { time: self.layer.event_clock.time(), name, payload, coalesce };
        let message = Message::UserEvent(event.clone()).encode();
        SendError::check(message.len(), EVENT_BYTES_MAX)?;
        self.hear_event(event);
        self.layer.broadcasts.push(Kind::Event, message);
        self.settle(now);
        Ok(())
    }

    /// Handles a user event. Returns `true` if the event is new and should be rebroadcast.
    pub(super) fn hear_event(&mut self, event: UserEvent) -> bool {
        if !self.believe(|layer| &mut layer.event_clock, event.time) {
            return false;
        }
        let happened = Happened { name: event.name.clone(), payload: event.payload.clone() };
        let is_new = self.layer.events.admit(self.layer.event_clock.time(), event.time, happened);
        if is_new {
            self.emit(Some(Event::User(event)));
        }
        is_new
    }
}
