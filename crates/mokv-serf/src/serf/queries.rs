//! Queries are broadcast to the whole cluster, and nodes that match the query's filters respond.
//!
//! Each response is sent directly to the querying node in a datagram. To tolerate packet loss, a query can request that
//! responses are also relayed through other nodes.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use rand::RngExt;
use rand::seq::IteratorRandom;
use regex_lite::RegexBuilder;
use tracing::debug;

use super::broadcasts::Kind;
use super::key_report::KeyReport;
use super::layer::QueryNumber;
use super::member::Status;
use super::output::{Event, Output, Query, QueryAnswer, QueryId};
use super::{SendError, Serf};
use crate::wire::Text;
use crate::wire::serf::{self as wire, Filter, Message, QueryResponse, Relay, Tags};

/// Maximum encoded size of a query or query response, in bytes. Each must fit in a single packet.
pub const QUERY_BYTES_MAX: usize = 1024;

/// Name prefix reserved for Serf's built-in queries.
const INTERNAL_PREFIX: &[u8] = b"_serf_";

/// Name of the built-in query that lists the installed keys.
pub(super) const LIST_KEYS: &str = "_serf_list-keys";

/// Maximum number of queries that this node can have in flight.
const ASKED_MAX: usize = 1024;

/// Default query timeout, in gossip rounds. The timeout is scaled by the logarithm of the cluster size, because a query
/// takes longer to spread in a larger cluster.
const TIMEOUT_ROUNDS: u32 = 16;

/// First memberlist protocol version that supports relaying query responses.
const RELAY_PROTOCOL: u8 = 5;

/// Maximum compiled size of the regular expression in a query filter, in bytes.
const EXPRESSION_BYTES_MAX: usize = 64 * 1024;

/// Options for sending a query.
#[derive(Debug, Clone, Default)]
pub struct QueryOptions {
    /// Filters that select the target nodes. A node only handles the query if it matches every filter.
    pub filters: Vec<Filter>,
    /// Whether each target node should acknowledge the query as soon as it arrives.
    pub ack: bool,
    /// Number of other nodes that relay a copy of each response, to protect against packet loss.
    pub relay_factor: u8,
    /// Time to wait for responses. If `None`, the timeout is derived from the gossip interval and the cluster size.
    pub timeout: Option<Duration>,
}

/// The component that started a query and receives its responses.
#[derive(Debug)]
pub(super) enum AskedBy {
    /// The query was started by the application.
    User,
    /// The query collects votes to resolve a node name conflict.
    Conflict,
    /// The query runs a keyring command and collects the results in a report.
    Keys(KeyReport),
}

/// State of an in-flight query sent by this node.
#[derive(Debug)]
pub(super) struct Asked {
    deadline: Duration,
    acks: BTreeSet<Text>,
    responses: BTreeMap<Text, Bytes>,
    /// Maximum number of acks and responses to accept. The limit bounds memory use if a peer forges sender names.
    answers_max: usize,
    by: AskedBy,
}

impl Asked {
    pub(super) fn by(&mut self) -> &mut AskedBy {
        &mut self.by
    }

    /// Records an ack or response. Returns `false` if it is a duplicate or the response limit has been reached.
    fn is_first(&mut self, response: &QueryResponse) -> bool {
        if self.acks.len() + self.responses.len() >= self.answers_max {
            return false;
        }
        if response.flags & QueryResponse::ACK != 0 {
            self.acks.insert(response.from.clone())
        } else if self.responses.contains_key(&response.from) {
            false
        } else {
            self.responses.insert(response.from.clone(), response.payload.clone());
            true
        }
    }
}

impl Serf {
    /// Broadcasts a query. Responses are emitted as [`Output::QueryAnswer`], ending with [`QueryAnswer::Finished`].
    ///
    /// # Errors
    ///
    /// Fails without sending anything if the query is too large or too many queries are in flight.
    pub fn query(
        &mut self,
        now: Duration,
        name: Text,
        payload: Bytes,
        options: QueryOptions,
    ) -> Result<QueryId, SendError> {
        let id = self.ask(now, name, payload, options, AskedBy::User)?;
        self.settle(now);
        Ok(id)
    }

    /// Sends a response to a received query.
    ///
    /// # Errors
    ///
    /// Fails if the response is too large or the query's deadline has passed.
    pub fn respond(&mut self, now: Duration, query: &Query, payload: Bytes) -> Result<(), SendError> {
        if now > query.deadline {
            return Err(SendError::TooLate);
        }
        self.send_response(now, &query.query, 0, payload)?;
        self.settle(now);
        Ok(())
    }

    /// Returns the default query timeout for the current cluster size.
    pub fn query_timeout(&self) -> Duration {
        // Scale the timeout by the number of live members only, because dead members do not respond.
        let alive = self.layer.members.alive().max(1);
        let digits = alive.ilog10() + 1;
        self.config.gossip.gossip_interval * TIMEOUT_ROUNDS * digits
    }

    pub(super) fn ask(
        &mut self,
        now: Duration,
        name: Text,
        payload: Bytes,
        options: QueryOptions,
        by: AskedBy,
    ) -> Result<QueryId, SendError> {
        if self.asked.len() >= ASKED_MAX {
            return Err(SendError::TooMany);
        }
        let timeout = options.timeout.unwrap_or_else(|| self.query_timeout());
        let query = wire::Query {
            time: self.layer.query_clock.time(),
            // Limit the query ID to 31 bits, as HashiCorp's Serf does.
            id: self.rng.random_range(0..1 << 31),
            addr: self.config.gossip.addr,
            port: self.config.gossip.port,
            source_node: self.config.gossip.name.clone(),
            filters: options.filters,
            flags: if options.ack { wire::Query::ACK } else { 0 },
            relay_factor: options.relay_factor,
            timeout: timeout.as_nanos().try_into().unwrap_or(i64::MAX),
            name,
            payload,
        };
        let message = Message::Query(query.clone()).encode();
        SendError::check(message.len(), QUERY_BYTES_MAX)?;

        let id = QueryId { time: query.time, id: query.id };
        let asked = Asked {
            deadline: now + timeout,
            acks: BTreeSet::new(),
            responses: BTreeMap::new(),
            answers_max: 64 + 4 * self.layer.members.all().len(),
            by,
        };
        self.asked.insert(id, asked);
        let is_refused = self.refuses_key_query(&query);
        self.hear_query(now, query);
        if !is_refused {
            self.layer.broadcasts.push(Kind::Query, message);
        }
        Ok(id)
    }

    /// Handles an incoming query. Returns `true` if the query should be rebroadcast.
    pub(super) fn hear_query(&mut self, now: Duration, query: wire::Query) -> bool {
        if !self.believe(|layer| &mut layer.query_clock, query.time) {
            return false;
        }
        let clock = self.layer.query_clock.time();
        if !self.layer.queries.admit(clock, query.time, QueryNumber(query.id)) {
            return false;
        }
        let retell = query.flags & wire::Query::NO_BROADCAST == 0 && !self.refuses_key_query(&query);
        let is_meant = query.filters.iter().all(|filter| matches(filter, &self.config.gossip.name, &self.config.tags));
        if !is_meant {
            return retell;
        }
        if query.flags & wire::Query::ACK != 0
            && let Err(error) = self.send_response(now, &query, QueryResponse::ACK, Bytes::new())
        {
            debug!(%error, "failed to acknowledge a query");
        }
        if query.name.as_bytes().starts_with(INTERNAL_PREFIX) {
            self.internal_query(now, &query);
        } else {
            let timeout = Duration::from_nanos(query.timeout.try_into().unwrap_or(0));
            let deadline = now.saturating_add(timeout);
            self.emit(Some(Event::Query(Query { query, deadline })));
        }
        retell
    }

    /// Sends an ack or a response to the node that started the query.
    pub(super) fn send_response(
        &mut self,
        now: Duration,
        query: &wire::Query,
        flags: u32,
        payload: Bytes,
    ) -> Result<(), SendError> {
        let response =
            QueryResponse { time: query.time, id: query.id, from: self.config.gossip.name.clone(), flags, payload };
        let message = Message::QueryResponse(response.clone()).encode();
        SendError::check(message.len(), QUERY_BYTES_MAX)?;
        let to = SocketAddr::new(query.addr, query.port);
        if to == self.config.gossip.socket_addr() {
            self.hear_response(now, &response);
            return Ok(());
        }
        self.gossip.send_user(to, message.clone(), &mut self.effects);
        // Never relay a list of keys, because a relay that accepts plaintext may forward it unencrypted.
        if query.name.as_str() == Some(LIST_KEYS) {
            return Ok(());
        }
        self.send_over_others(query, message)
    }

    /// Relays copies of a response through up to `relay_factor` random members. Does nothing if the cluster is too
    /// small.
    fn send_over_others(&mut self, query: &wire::Query, message: Bytes) -> Result<(), SendError> {
        let factor = usize::from(query.relay_factor);
        if factor == 0 || self.layer.members.all().len() <= factor {
            return Ok(());
        }
        let relay =
            Message::Relay(Relay { addr: query.addr, port: query.port, node: query.source_node.clone(), message })
                .encode();
        SendError::check(relay.len(), QUERY_BYTES_MAX)?;
        let (me, asker) = (&self.config.gossip.name, &query.source_node);
        let able = self.layer.members.with(Status::Alive).filter(|member| {
            member.name != *me && member.name != *asker && member.versions.protocol_max >= RELAY_PROTOCOL
        });
        for member in able.sample(&mut self.rng, factor) {
            self.gossip.send_user(member.addr, relay.clone(), &mut self.effects);
        }
        Ok(())
    }

    /// Handles an ack or a response to a query that this node sent.
    pub(super) fn hear_response(&mut self, now: Duration, response: &QueryResponse) {
        let id = QueryId { time: response.time, id: response.id };
        let Some(asked) = self.asked.get_mut(&id) else {
            // Ignore the response, because the query has already finished or never existed.
            return;
        };
        if now >= asked.deadline || !asked.is_first(response) {
            return;
        }
        let is_ack = response.flags & QueryResponse::ACK != 0;
        match &mut asked.by {
            AskedBy::User => {
                let from = response.from.clone();
                let answer = if is_ack {
                    QueryAnswer::Ack(from)
                } else {
                    QueryAnswer::Response { from, payload: response.payload.clone() }
                };
                self.outputs.push(Output::QueryAnswer { id, answer });
            }
            AskedBy::Keys(report) if !is_ack => {
                report.add(response);
                if report.is_complete() {
                    self.finish_query(id);
                }
            }
            AskedBy::Conflict | AskedBy::Keys(_) => {}
        }
    }

    /// Forwards another node's query response to its destination.
    pub(super) fn relay(&mut self, now: Duration, relay: Relay) {
        // Relay only query responses. This node encrypts relayed messages, so relaying a query would let a peer without
        // the gossip key send commands that look authenticated.
        let Ok(Message::QueryResponse(response)) = Message::decode(&relay.message) else {
            self.counters.messages_refused += 1;
            return;
        };
        self.counters.relayed += 1;
        let to = SocketAddr::new(relay.addr, relay.port);
        if to == self.config.gossip.socket_addr() {
            self.hear_response(now, &response);
        } else {
            self.gossip.send_user(to, relay.message, &mut self.effects);
        }
    }

    /// Finishes all queries whose deadline has passed.
    pub(super) fn finish_queries(&mut self, now: Duration) {
        let over: Vec<QueryId> =
            self.asked.iter().filter(|(_, asked)| now >= asked.deadline).map(|(id, _)| *id).collect();
        for id in over {
            self.finish_query(id);
        }
    }

    fn finish_query(&mut self, id: QueryId) {
        let Some(asked) = self.asked.remove(&id) else {
            return;
        };
        match asked.by {
            AskedBy::User => self.outputs.push(Output::QueryAnswer { id, answer: QueryAnswer::Finished }),
            AskedBy::Conflict => self.count_votes(asked.responses),
            AskedBy::Keys(report) => self.outputs.push(Output::KeysFinished { id, report }),
        }
    }

    /// Returns the earliest deadline of all in-flight queries.
    pub(super) fn next_query_deadline(&self) -> Option<Duration> {
        self.asked.values().map(|asked| asked.deadline).min()
    }
}

/// Returns `true` if a node with the given name and tags matches `filter`. A missing tag is treated as an empty string.
/// An invalid regular expression never matches.
fn matches(filter: &Filter, name: &Text, tags: &Tags) -> bool {
    match filter {
        Filter::Nodes(names) => names.contains(name),
        Filter::Unknown(_) => false,
        Filter::Tag { tag, expr } => {
            let value = tags.get(tag).map_or(Some(""), Text::as_str);
            let regex = expr.as_str().map(|expr| RegexBuilder::new(expr).size_limit(EXPRESSION_BYTES_MAX).build());
            match (value, regex) {
                (Some(value), Some(Ok(regex))) => regex.is_match(value),
                _ => false,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tag(tag: &str, expr: &str) -> Filter {
        Filter::Tag { tag: tag.into(), expr: expr.into() }
    }

    #[test]
    fn filters_match_names_and_tags() {
        let tags = Tags::from([("role".into(), "web-1".into()), ("bad".into(), Bytes::from_static(b"\xff").into())]);
        let is_meant = |filter| matches(&filter, &"a".into(), &tags);
        assert!(is_meant(Filter::Nodes(vec!["b".into(), "a".into()])));
        assert!(!is_meant(Filter::Nodes(vec!["b".into()])));
        assert!(is_meant(tag("role", "eb")), "the pattern should match anywhere in the value");
        assert!(is_meant(tag("role", r"^web-\d+$")));
        assert!(!is_meant(tag("role", "^web$")));
        assert!(is_meant(tag("missing", "^$")));
        assert!(!is_meant(tag("bad", ".*")));
    }

    /// Regular expressions in filters come from untrusted peers, so evaluating them must take bounded time and memory.
    #[test]
    fn invalid_or_oversized_regex_never_matches() {
        let tags = Tags::from([("role".into(), "a".repeat(200).into())]);
        let is_meant = |expr: &str| matches(&tag("role", expr), &"a".into(), &tags);
        assert!(!is_meant("("));
        assert!(!is_meant("((a{0,1000}){0,1000}){0,1000}"));
        assert!(!is_meant(&"(".repeat(100_000)));
        assert!(
            !is_meant(&format!("{}$", "(a*)*".repeat(100)).replace('$', "b$")),
            "matching should fail in linear time"
        );
    }
}
