//! Serf's member list, which combines memberlist's failure detection with the nodes' own announcements.
//!
//! Failure detection alone cannot reliably distinguish a graceful leave from a crash. A Serf node therefore broadcasts
//! a leave *intent* before it leaves. A node that disappears after announcing its leave is marked as left, and any
//! other node as failed. Intents carry Lamport timestamps, and the newest intent wins.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use tracing::warn;

use super::member::{Member, Status};
use super::output::Event;
use crate::gossip::Node;
use crate::wire::Text;
use crate::wire::serf::{LamportTime, Tags, decode_tags};

/// Maximum number of join and leave announcements buffered for unknown nodes. Without a limit, a peer could exhaust
/// memory by inventing node names.
const INTENTS_MAX: usize = 1 << 16;

/// Whether a node intends to join or to leave.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Intention {
    Join,
    Leave,
}

/// A buffered join or leave intent for a node that is not yet known. Gossip is unordered, so an intent can arrive
/// before the node's `Alive` message.
#[derive(Debug)]
struct Intent {
    intention: Intention,
    time: LamportTime,
    heard: Duration,
}

/// The result of applying a join or leave announcement.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Heard {
    /// Whether the announcement is new and should be rebroadcast.
    pub(super) is_news: bool,
    /// The event to emit if the member's status changed.
    pub(super) event: Option<Event>,
}

/// The member list, plus buffered intents for nodes that are not yet members.
///
/// Invariant: a name never appears in both `known` and `intents`.
#[derive(Debug, Default)]
pub(super) struct Members {
    known: BTreeMap<Text, Member>,
    intents: BTreeMap<Text, Intent>,
}

impl Members {
    /// Returns all members, keyed by name.
    pub(super) fn all(&self) -> &BTreeMap<Text, Member> {
        &self.known
    }

    /// Returns the members that have the given status.
    pub(super) fn with(&self, status: Status) -> impl Iterator<Item = &Member> {
        self.known.values().filter(move |member| member.status == status)
    }

    /// Returns the number of members that are alive.
    pub(super) fn alive(&self) -> usize {
        self.with(Status::Alive).count()
    }

    /// Records that a node has joined or rejoined, and applies any intent that was buffered for the node.
    pub(super) fn joined(&mut self, now: Duration, node: &Node) -> Event {
        let intent = self.intents.remove(&node.name);
        let member = self.known.entry(node.name.clone()).or_insert_with(|| Member {
            name: node.name.clone(),
            addr: SocketAddr::new(node.addr, node.port),
            tags: Tags::new(),
            status: Status::Alive,
            versions: node.versions,
            time: 0,
            since: now,
        });
        describe(member, node);
        member.since = now;
        member.status = Status::Alive;
        if let Some(intent) = intent {
            member.time = intent.time;
            if intent.intention == Intention::Leave {
                member.status = Status::Leaving;
            }
        }
        Event::Joined(member.clone())
    }

    /// Updates a member's address, tags and protocol versions.
    pub(super) fn updated(&mut self, now: Duration, node: &Node) -> Event {
        match self.known.get_mut(&node.name) {
            Some(member) => {
                describe(member, node);
                Event::Updated(member.clone())
            }
            // The member was removed locally but is still running, so add it back.
            None => self.joined(now, node),
        }
    }

    /// Marks a member as failed or left.
    ///
    /// `said_so` is `true` if the member reported its own departure, which only happens in a graceful leave. The member
    /// is then marked as left, even if its earlier leave announcement never arrived. HashiCorp's Serf would mark it as
    /// failed in that case.
    pub(super) fn gone(&mut self, now: Duration, name: &Text, said_so: bool) -> Option<Event> {
        let member = self.known.get_mut(name)?;
        match member.status {
            Status::Alive if !said_so => {
                member.turn(now, Status::Failed);
                Some(Event::Failed(member.clone()))
            }
            Status::Alive | Status::Leaving => {
                member.turn(now, Status::Left);
                Some(Event::Left(member.clone()))
            }
            Status::Left | Status::Failed => None,
        }
    }

    /// Applies a node's join announcement, or saves it for later if the node is not in the member list yet.
    pub(super) fn join_intent(&mut self, now: Duration, name: &Text, time: LamportTime) -> Heard {
        let Some(member) = self.known.get_mut(name) else {
            return self.remember(now, name, Intention::Join, time);
        };
        if time <= member.time {
            return Heard::default();
        }
        member.time = time;
        let was_leaving = member.status == Status::Leaving;
        if was_leaving {
            member.turn(now, Status::Alive);
        }
        Heard { is_news: true, event: was_leaving.then(|| Event::Updated(member.clone())) }
    }

    /// Applies a node's leave announcement, or saves it for later if the node is not in the member list yet.
    pub(super) fn leave_intent(&mut self, now: Duration, name: &Text, time: LamportTime) -> Heard {
        let Some(member) = self.known.get_mut(name) else {
            return self.remember(now, name, Intention::Leave, time);
        };
        if time <= member.time {
            return Heard::default();
        }
        // Record the message's timestamp even if the member's status does not change. Otherwise, duplicates of the
        // message would look new and be rebroadcast forever.
        member.time = time;
        let event = match member.status {
            Status::Alive => {
                member.turn(now, Status::Leaving);
                Some(Event::Leaving(member.clone()))
            }
            Status::Failed => {
                member.turn(now, Status::Left);
                Some(Event::Left(member.clone()))
            }
            Status::Leaving | Status::Left => None,
        };
        Heard { is_news: true, event }
    }

    /// Returns the Lamport time of a member's latest join or leave announcement, or 0 if the member is unknown.
    pub(super) fn time(&self, name: &Text) -> LamportTime {
        self.known.get(name).map_or(0, |member| member.time)
    }

    /// Removes a member. Returns a `Reaped` event if the member existed.
    pub(super) fn forget(&mut self, name: &Text) -> Option<Event> {
        self.known.remove(name).map(Event::Reaped)
    }

    /// Removes members that failed more than `failed_for` ago or left more than `left_for` ago.
    pub(super) fn reap(&mut self, now: Duration, failed_for: Duration, left_for: Duration) -> Vec<Event> {
        let overdue = |member: &Member| match member.status {
            Status::Alive | Status::Leaving => false,
            Status::Failed => now.saturating_sub(member.since) > failed_for,
            Status::Left => now.saturating_sub(member.since) > left_for,
        };
        let names: Vec<Text> =
            self.known.values().filter(|member| overdue(member)).map(|member| member.name.clone()).collect();
        names.iter().filter_map(|name| self.forget(name)).collect()
    }

    /// Discards buffered join and leave announcements about unknown nodes once they are older than `after`.
    pub(super) fn reap_intents(&mut self, now: Duration, after: Duration) {
        self.intents.retain(|_, intent| now.saturating_sub(intent.heard) <= after);
    }

    fn remember(&mut self, now: Duration, name: &Text, intention: Intention, time: LamportTime) -> Heard {
        let is_news = match self.intents.get(name) {
            Some(known) => time > known.time,
            None => self.intents.len() < INTENTS_MAX,
        };
        if is_news {
            let intent = Intent { intention, time, heard: now };
            self.intents.insert(name.clone(), intent);
        }
        Heard { is_news, event: None }
    }
}

impl Member {
    fn turn(&mut self, now: Duration, status: Status) {
        self.status = status;
        self.since = now;
    }
}

/// Copies the address, protocol versions and decoded tags from `node` to `member`.
fn describe(member: &mut Member, node: &Node) {
    member.addr = SocketAddr::new(node.addr, node.port);
    member.versions = node.versions;
    member.tags = decode_tags(&node.meta).unwrap_or_else(|error| {
        warn!(node = %node.name, %error, "ignoring a member's tags because they cannot be decoded");
        Tags::new()
    });
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use bytes::Bytes;

    use super::*;
    use crate::wire::memberlist::Liveness;
    use crate::wire::memberlist::Versions;
    use crate::wire::serf::encode_tags;

    const fn secs(secs: u64) -> Duration {
        Duration::from_secs(secs)
    }

    fn node(name: &str) -> Node {
        Node {
            name: name.into(),
            addr: Ipv4Addr::LOCALHOST.into(),
            port: 7946,
            meta: encode_tags(&Tags::from([("role".into(), "web".into())])),
            versions: Versions::OURS,
            state: Liveness::Alive,
            incarnation: 1,
            since: Duration::ZERO,
        }
    }

    /// Returns a member list with a single member, `a`, that joined at Lamport time 5.
    fn members() -> Members {
        let mut members = Members::default();
        members.joined(secs(0), &node("a"));
        assert!(members.join_intent(secs(0), &"a".into(), 5).is_news);
        members
    }

    fn status(members: &Members) -> (Status, LamportTime, Duration) {
        let member = &members.all()[&"a".into()];
        (member.status, member.time, member.since)
    }

    #[test]
    fn member_gone_after_leave_intent_is_left() {
        let (mut members, a) = (members(), "a".into());
        let heard = members.leave_intent(secs(1), &a, 6);
        assert!(heard.is_news && matches!(heard.event, Some(Event::Leaving(_))));
        assert_eq!(status(&members), (Status::Leaving, 6, secs(1)));
        assert!(matches!(members.gone(secs(2), &a, false), Some(Event::Left(_))));
        assert_eq!(status(&members), (Status::Left, 6, secs(2)));
        assert_eq!(members.gone(secs(3), &a, true), None, "a leave should be reported only once");
    }

    #[test]
    fn member_gone_without_intent_is_failed_unless_self_reported() {
        let (mut members, a) = (members(), "a".into());
        assert!(matches!(members.gone(secs(2), &a, false), Some(Event::Failed(_))));
        assert_eq!(status(&members), (Status::Failed, 5, secs(2)));
        members.joined(secs(3), &node("a"));
        assert_eq!(status(&members), (Status::Alive, 5, secs(3)));
        assert!(matches!(members.gone(secs(4), &a, true), Some(Event::Left(_))));
        assert_eq!(members.gone(secs(4), &"nobody".into(), true), None);
    }

    #[test]
    fn stale_intents_are_ignored() {
        let (mut members, a) = (members(), "a".into());
        for time in [0, 4, 5] {
            assert_eq!(members.leave_intent(secs(1), &a, time), Heard::default());
            assert_eq!(members.join_intent(secs(1), &a, time), Heard::default());
        }
        members.leave_intent(secs(1), &a, 7);
        assert_eq!(members.join_intent(secs(2), &a, 7), Heard::default());
        let heard = members.join_intent(secs(2), &a, 8);
        assert!(heard.is_news && matches!(heard.event, Some(Event::Updated(_))));
        assert_eq!(status(&members), (Status::Alive, 8, secs(2)));
        assert_eq!(members.join_intent(secs(3), &a, 9), Heard { is_news: true, event: None });
    }

    /// A leave intent that does not change the member's status is rebroadcast only once, so it cannot circulate
    /// forever.
    #[test]
    fn redundant_intent_is_rebroadcast_once() {
        let (mut members, a) = (members(), "a".into());
        members.leave_intent(secs(1), &a, 6);
        assert_eq!(members.leave_intent(secs(2), &a, 7), Heard { is_news: true, event: None });
        assert_eq!(members.leave_intent(secs(2), &a, 7), Heard::default());
        members.gone(secs(3), &a, false);
        assert_eq!(members.leave_intent(secs(4), &a, 8), Heard { is_news: true, event: None });
        assert_eq!(status(&members), (Status::Left, 8, secs(3)));
    }

    #[test]
    fn leave_intent_marks_failed_member_as_left() {
        let (mut members, a) = (members(), "a".into());
        members.gone(secs(1), &a, false);
        let heard = members.leave_intent(secs(2), &a, 6);
        assert!(heard.is_news && matches!(heard.event, Some(Event::Left(_))));
        assert_eq!(status(&members), (Status::Left, 6, secs(2)));
    }

    #[test]
    fn newest_intent_for_unknown_node_is_buffered() {
        for (intents, expected) in [
            (vec![(Intention::Leave, 3)], (Status::Leaving, 3)),
            (vec![(Intention::Leave, 3), (Intention::Join, 4)], (Status::Alive, 4)),
            (vec![(Intention::Leave, 4), (Intention::Join, 3)], (Status::Leaving, 4)),
            (vec![(Intention::Join, 4), (Intention::Leave, 4)], (Status::Alive, 4)),
        ] {
            let (mut members, a) = (Members::default(), "a".into());
            let mut newest = None;
            for (intention, time) in intents {
                let heard = match intention {
                    Intention::Join => members.join_intent(secs(0), &a, time),
                    Intention::Leave => members.leave_intent(secs(0), &a, time),
                };
                assert_eq!(heard, Heard { is_news: Some(time) > newest, event: None });
                newest = newest.max(Some(time));
            }
            members.joined(secs(1), &node("a"));
            assert_eq!(status(&members), (expected.0, expected.1, secs(1)));
        }
    }

    #[test]
    fn buffered_intents_expire_and_are_bounded() {
        let (mut members, a) = (Members::default(), "a".into());
        members.leave_intent(secs(0), &a, 3);
        members.reap_intents(secs(300), secs(300));
        assert!(!members.leave_intent(secs(300), &a, 3).is_news);
        members.reap_intents(secs(301), secs(300));
        assert!(members.leave_intent(secs(301), &a, 3).is_news);

        for i in 1..INTENTS_MAX {
            assert!(members.join_intent(secs(302), &format!("n{i}").into(), 1).is_news);
        }
        assert!(!members.join_intent(secs(302), &"one more".into(), 1).is_news);
        assert!(members.join_intent(secs(302), &"n1".into(), 2).is_news, "a full buffer should accept updates");
    }

    #[test]
    fn failed_and_left_members_are_reaped_after_their_timeouts() {
        let mut members = Members::default();
        for name in ["alive", "failed", "left", "leaving"] {
            members.joined(secs(0), &node(name));
        }
        members.leave_intent(secs(0), &"leaving".into(), 1);
        members.gone(secs(10), &"failed".into(), false);
        members.gone(secs(10), &"left".into(), true);
        assert_eq!(members.reap(secs(110), secs(100), secs(200)), []);
        assert!(
            matches!(&members.reap(secs(111), secs(100), secs(200))[..], [Event::Reaped(m)] if m.name == "failed".into())
        );
        assert!(
            matches!(&members.reap(secs(211), secs(100), secs(200))[..], [Event::Reaped(m)] if m.name == "left".into())
        );
        assert_eq!(members.reap(secs(9999), secs(100), secs(200)), []);
        assert_eq!(members.alive(), 1);
    }

    #[test]
    fn update_replaces_address_and_tags() {
        let mut members = members();
        let mut changed = node("a");
        changed.port = 1;
        changed.meta = Bytes::from_static(b"\xff\xc1");
        assert!(matches!(members.updated(secs(9), &changed), Event::Updated(_)));
        let member = &members.all()[&"a".into()];
        assert_eq!((member.addr.port(), member.tags.len()), (1, 0), "malformed tags should be treated as empty");
        assert_eq!(status(&members), (Status::Alive, 5, secs(0)));
        assert!(matches!(members.updated(secs(9), &node("b")), Event::Joined(_)), "an unknown node should be added");
    }
}
