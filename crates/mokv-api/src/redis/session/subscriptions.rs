//! Subscriptions to Sentinel's events. Only `+sdown` and `+switch-master` are ever published.
//!
//! Other pub/sub channels are rejected, because a subscription that never delivers a message would look like a fault.

use std::collections::BTreeSet;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::sync::watch;

use super::Session;
use crate::redis::arguments::shown;
use crate::redis::glob;
use crate::redis::reply::{Answer, Failure, Protocol, Reply};
use crate::redis::sentinel::Switch;

const SWITCH_CHANNEL: &str = "+switch-master";

/// The channel on which a master is reported as down. node-redis asks for the master again after this event, and does
/// not subscribe to [`SWITCH_CHANNEL`].
const DOWN_CHANNEL: &str = "+sdown";

/// StackExchange.Redis subscribes to this channel at every node, but to [`SWITCH_CHANNEL`] at only one. If that one is
/// the master and freezes, the client never leaves it. Subscribers of this channel therefore get the messages of
/// [`SWITCH_CHANNEL`], which the library accepts on any of its connections.
const STACK_EXCHANGE_CHANNEL: &str = "__Booksleeve_MasterChanged";

/// Maximum number of channels that a connection may subscribe to. It is enough for all of Sentinel's events. Patterns
/// have a separate limit of the same size.
const SUBSCRIPTIONS_MAX: usize = 64;

/// Maximum length of a channel or a pattern, in bytes.
const NAME_BYTES_MAX: usize = 64;

/// The channels and patterns that a connection subscribes to. Exists only while there is at least one.
#[derive(Debug)]
pub(super) struct Subscriptions {
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
    switches: watch::Receiver<Option<Switch>>,
}

impl Subscriptions {
    fn len(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }
}

impl Session {
    /// Answers `SUBSCRIBE`, `PSUBSCRIBE`, `UNSUBSCRIBE` or `PUNSUBSCRIBE`. `command` is its name in lowercase.
    pub(super) fn change_subscriptions(&mut self, command: &str, names: &[Bytes]) -> Answer {
        let (is_pattern, adds) = (command.starts_with('p'), !command.ends_with("unsubscribe"));
        // One useful pattern is enough, because node-redis sends it together with five that match no event of mökv.
        let has_useful_pattern = is_pattern && names.iter().take(SUBSCRIPTIONS_MAX).any(|name| matches_event(name));
        let is_offered = |name: &Bytes| {
            name.len() <= NAME_BYTES_MAX && if is_pattern { has_useful_pattern } else { is_known_channel(name) }
        };
        if let Some(refused) = names.iter().find(|name| adds && !is_offered(name)) {
            let refused = shown(refused);
            return Err(Failure::error(format_args!(
                "cannot subscribe to '{refused}': mökv has no pub/sub, apart from Sentinel's events"
            )));
        }
        let new = || {
            let switches = self.server.sentinel.switches();
            Box::new(Subscriptions { channels: BTreeSet::new(), patterns: BTreeSet::new(), switches })
        };
        let mut all = self.subscriptions.take().unwrap_or_else(new);
        let answer = change(&mut all, command, names, is_pattern, adds);
        self.subscriptions = Some(all).filter(|all| all.len() > 0);
        answer
    }

    /// Answers `PING` on a connection that has subscriptions.
    pub(super) fn subscribed_pong(&self, text: Option<&Bytes>) -> Reply {
        match self.protocol {
            Protocol::Resp2 => Reply::Array(vec![Reply::text("pong"), Reply::Bulk(text.cloned().unwrap_or_default())]),
            Protocol::Resp3 => text.cloned().map_or(Reply::status("PONG"), Reply::Bulk),
        }
    }

    /// Returns a future that completes when the master has changed, or `None` if the connection has no subscription.
    pub(in crate::redis) fn until_switch(&self) -> Option<BoxFuture<'static, ()>> {
        let mut switches = self.subscriptions.as_ref()?.switches.clone();
        Some(Box::pin(async move { drop(switches.changed().await) }))
    }

    /// Returns the messages for the latest master change: one per event, master name and matching subscription.
    ///
    /// The old master is reported as down even if it still runs. A client that stayed there would get no event when that
    /// node fails later.
    pub(in crate::redis) fn take_messages(&mut self) -> Vec<Reply> {
        let Some(all) = &mut self.subscriptions else { return Vec::new() };
        let Some(Switch { from, to }) = all.switches.borrow_and_update().clone() else { return Vec::new() };
        let [from, to] = [from, to].map(|address| format!(" {} {}", address.host, address.port));
        // Each event's channel, and its text before and after the master name.
        let events = [(DOWN_CHANNEL, "master ", from.clone()), (SWITCH_CHANNEL, "", from + &to)];
        let (names, mut messages) = (self.server.sentinel.all_names(), Vec::new());
        for (channel, before, after) in events {
            let has = |channel: &str| all.channels.contains(channel.as_bytes());
            let is_subscribed = has(channel) || (channel == SWITCH_CHANNEL && has(STACK_EXCHANGE_CHANNEL));
            let by_channel = is_subscribed.then(|| vec![Reply::text("message")]);
            let patterns = all.patterns.iter().filter(|pattern| glob::matches(pattern, channel.as_bytes()));
            let by_pattern = patterns.map(|pattern| vec![Reply::text("pmessage"), Reply::Bulk(pattern.clone())]);
            let texts: Vec<Bytes> =
                names.iter().map(|name| [before.as_bytes(), name, after.as_bytes()].concat().into()).collect();
            for head in by_channel.into_iter().chain(by_pattern) {
                let message = |text: &Bytes| [&head[..], &[Reply::text(channel), Reply::Bulk(text.clone())]].concat();
                messages.extend(texts.iter().map(message).map(Reply::Push));
            }
        }
        messages
    }
}

/// Subscribes to or unsubscribes from `names`, and returns a confirmation for each. An empty list unsubscribes from
/// all.
fn change(all: &mut Subscriptions, command: &str, names: &[Bytes], is_pattern: bool, adds: bool) -> Answer {
    let Subscriptions { channels, patterns, .. } = all;
    let (changed, others) = if is_pattern { (patterns, channels.len()) } else { (channels, patterns.len()) };
    let added = names.iter().filter(|name| adds && !changed.contains(*name)).count();
    if names.len().max(changed.len() + added) > SUBSCRIPTIONS_MAX {
        return Err(Failure::error(format_args!("a connection may have {SUBSCRIPTIONS_MAX} subscriptions at most")));
    }
    let confirm = |name: Option<Bytes>, count: usize| {
        Reply::Push(vec![Reply::text(command), name.into(), Reply::number(others + count)])
    };
    let names = if names.is_empty() { changed.iter().cloned().collect() } else { names.to_vec() };
    if names.is_empty() {
        return Ok(confirm(None, 0));
    }
    let confirmations = names.into_iter().map(|name| {
        if adds {
            changed.insert(name.clone())
        } else {
            changed.remove(&name)
        };
        confirm(Some(name), changed.len())
    });
    Ok(Reply::Several(confirmations.collect()))
}

/// Returns whether `pattern` matches a channel on which events are published.
fn matches_event(pattern: &[u8]) -> bool {
    pattern.len() <= NAME_BYTES_MAX
        && [DOWN_CHANNEL, SWITCH_CHANNEL].iter().any(|channel| glob::matches(pattern, channel.as_bytes()))
}

/// Returns whether `name` is one of Sentinel's channels, such as `+odown`, or the channel of StackExchange.Redis.
fn is_known_channel(name: &[u8]) -> bool {
    match name {
        [b'+' | b'-', event @ ..] => event.iter().all(|byte| byte.is_ascii_lowercase() || *byte == b'-'),
        _ => name == STACK_EXCHANGE_CHANNEL.as_bytes(),
    }
}
