//! The public handle through which an application controls a running Serf agent.

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use rand::SeedableRng;
use rand::rngs::StdRng;
use tokio::sync::{Notify, broadcast, mpsc, oneshot, watch};
use tokio::time::Instant;

use super::Members;
use super::driver::{Driver, Stopped, Waiting};
use super::join::JoinError;
use super::request::{Reply, Request, RequestError};
use super::transport::{BoxFuture, Transport};
use crate::serf::{
    Config, Counters, Event, KeyCommand, KeyReport, Namesake, Query, QueryAnswer, QueryOptions, SendError, Serf,
};
use crate::wire::Text;
use crate::wire::keyring::Keyring;
use crate::wire::memberlist::NodeState;
use crate::wire::serf::Tags;

/// Capacity of the agent's request channel. Callers wait while the channel is full.
const REQUESTS_MAX: usize = 128;

/// Maximum number of concurrent join attempts. A limit is needed because one DNS name can resolve to many addresses.
const JOINS_AT_ONCE: usize = 32;

/// Capacity of the event channel. A subscriber that falls further behind loses the oldest events and receives a
/// `Lagged` error.
pub(super) const EVENTS_MAX: usize = 1024;

/// A handle to a running Serf node. Clones are cheap and refer to the same node.
///
/// The node runs until [`shutdown`](Self::shutdown) is called or the last handle is dropped. Call
/// [`leave`](Self::leave) first, or peers will mark the node as failed.
#[derive(Debug, Clone)]
pub struct Agent {
    local_addr: SocketAddr,
    requests: mpsc::Sender<Request>,
    shutdown: Arc<Notify>,
    members: watch::Receiver<Arc<Members>>,
    keyring: watch::Receiver<Option<Keyring>>,
    namesake: watch::Receiver<Option<(Instant, Namesake)>>,
    events: broadcast::WeakSender<Event>,
    stopped: watch::Receiver<Option<Stopped>>,
}

impl Agent {
    /// Starts an agent as a single-node cluster. Use [`join`](Self::join) to connect it to other nodes.
    ///
    /// The agent starts all of its tasks through `spawn`, and the caller may abort them. Encryption nonces are derived
    /// from `seed`, so production code must get the seed from the operating system's RNG.
    ///
    /// # Errors
    ///
    /// Fails if the encoded tags exceed the size limit.
    pub fn spawn(
        config: Config,
        transport: Arc<dyn Transport>,
        seed: [u8; 32],
        spawn: impl Fn(BoxFuture<'static, ()>) + Send + Sync + 'static,
    ) -> Result<Self, SendError> {
        let start = Instant::now();
        let mut rng = StdRng::from_seed(seed);
        let serf = Serf::new(config, StdRng::from_rng(&mut rng), start.elapsed())?;
        let (requests_in, requests) = mpsc::channel(REQUESTS_MAX);
        let (members_in, members) = watch::channel(Arc::new(serf.members().clone()));
        let (keyring_in, keyring) = watch::channel(serf.codec().keyring.clone());
        let (namesake_in, namesake) = watch::channel(None);
        let (stopped_in, stopped) = watch::channel(None);
        let events = broadcast::Sender::new(EVENTS_MAX);
        let shutdown = Arc::new(Notify::new());
        let agent = Self {
            local_addr: transport.local_addr(),
            requests: requests_in,
            shutdown: Arc::clone(&shutdown),
            members,
            keyring,
            namesake,
            events: events.downgrade(),
            stopped,
        };
        let spawn = Arc::new(spawn);
        let driver = Driver {
            serf,
            transport,
            spawn: spawn.clone(),
            rng,
            requests,
            shutdown,
            members: members_in,
            keyring: keyring_in,
            namesake: namesake_in,
            events,
            stopped: stopped_in,
            start,
            waiting: Waiting::default(),
        };
        spawn(Box::pin(driver.run()));
        Ok(agent)
    }

    /// Returns the address that the agent listens on, which may differ from its advertised address.
    pub fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    /// Returns a receiver that tracks the current member list, including this node.
    /// [`Member::since`](crate::serf::Member::since) is measured from the start of the agent.
    pub fn members(&self) -> watch::Receiver<Arc<Members>> {
        self.members.clone()
    }

    /// Subscribes to future cluster events. The [`members`](Self::members) list is updated before the corresponding
    /// event is sent.
    ///
    /// The agent never waits for subscribers. A slow subscriber misses events and receives
    /// [`RecvError::Lagged`](broadcast::error::RecvError::Lagged).
    pub fn events(&self) -> broadcast::Receiver<Event> {
        match self.events.upgrade() {
            Some(events) => events.subscribe(),
            // The agent has stopped, so return a receiver that is already closed.
            None => broadcast::Sender::new(1).subscribe(),
        }
    }

    /// Returns a receiver that tracks the keyring, which is `None` if encryption is disabled. To keep the keys across
    /// restarts, persist the keyring whenever it changes.
    pub fn keyring(&self) -> watch::Receiver<Option<Keyring>> {
        self.keyring.clone()
    }

    /// Returns a receiver that is notified when another node uses this node's name. The value identifies the other node
    /// and the time at which it was last seen.
    ///
    /// The value is refreshed about every 30 seconds while the conflict lasts. Conflicts are only reported if
    /// [`Config::yields_name`] is `false`.
    pub fn namesake(&self) -> watch::Receiver<Option<(Instant, Namesake)>> {
        self.namesake.clone()
    }

    /// Joins a cluster by contacting every address in `addrs`. Returns the number of successful attempts.
    ///
    /// # Errors
    ///
    /// Fails if no attempt succeeds. The caller should retry, because the agent only reconnects automatically to
    /// members it has seen before.
    pub async fn join(&self, addrs: &[SocketAddr]) -> Result<usize, JoinError> {
        let mut failures = Vec::new();
        for addrs in addrs.chunks(JOINS_AT_ONCE) {
            let mut replies = Vec::new();
            for &to in addrs {
                let (reply, outcome) = oneshot::channel();
                // Ignore the send error. If the agent has stopped, awaiting `outcome` reports the failure.
                let _ = self.requests.send(Request::Join { to, reply }).await;
                replies.push((to, outcome));
            }
            for (to, outcome) in replies {
                if let Err(reason) = outcome.await.unwrap_or_else(|_| Err(RequestError::Stopped.to_string())) {
                    failures.push((to, reason));
                }
            }
        }
        match addrs.len() - failures.len() {
            0 => Err(JoinError { failures }),
            joined => Ok(joined),
        }
    }

    /// Joins a cluster by contacting one address. Returns the nodes that the peer knows, including the peer itself.
    ///
    /// # Errors
    ///
    /// Returns the reason why the attempt failed.
    pub async fn join_one(&self, to: SocketAddr) -> Result<Vec<NodeState>, String> {
        let (reply, outcome) = oneshot::channel();
        // Ignore the send error. If the agent has stopped, awaiting `outcome` reports the failure.
        let _ = self.requests.send(Request::Join { to, reply }).await;
        outcome.await.unwrap_or_else(|_| Err(RequestError::Stopped.to_string()))
    }

    /// Announces that this node is leaving and waits for the announcement to propagate. The agent keeps responding to
    /// peers until [`shutdown`](Self::shutdown) is called.
    pub async fn leave(&self) {
        // Ignore the error, because leaving is a no-op once the agent has stopped.
        let _ = self.request(|reply| Request::Leave { reply }).await;
    }

    /// Marks a failed member as having left the cluster. If `prune` is set, also removes it from the member list.
    ///
    /// # Errors
    ///
    /// Fails if the agent has stopped.
    pub async fn force_leave(&self, node: Text, prune: bool) -> Result<(), RequestError> {
        self.request(|reply| Request::ForceLeave { node, prune, reply }).await
    }

    /// Replaces this node's tags and broadcasts the change.
    ///
    /// # Errors
    ///
    /// Fails if the tags are too large or the agent has stopped. Oversized tags leave the current tags unchanged.
    pub async fn set_tags(&self, tags: Tags) -> Result<(), RequestError> {
        Ok(self.request(|reply| Request::SetTags { tags, reply }).await??)
    }

    /// Broadcasts a user event to all nodes, including this one. If `coalesce` is set, receivers may deliver only the
    /// latest of several events with the same name.
    ///
    /// # Errors
    ///
    /// Fails if the event is too large or the agent has stopped.
    pub async fn user_event(&self, name: Text, payload: Bytes, coalesce: bool) -> Result<(), RequestError> {
        Ok(self.request(|reply| Request::UserEvent { name, payload, coalesce, reply }).await??)
    }

    /// Broadcasts a query to all nodes, including this one. Responses arrive on the returned channel, which closes when
    /// the query times out.
    ///
    /// # Errors
    ///
    /// Fails if the query is too large, too many queries are in flight, or the agent has stopped.
    pub async fn query(
        &self,
        name: Text,
        payload: Bytes,
        options: QueryOptions,
    ) -> Result<mpsc::Receiver<QueryAnswer>, RequestError> {
        Ok(self.request(|reply| Request::Query { name, payload, options, reply }).await??)
    }

    /// Responds to a query that was received as an [`Event::Query`].
    ///
    /// # Errors
    ///
    /// Fails if the response is too large, the query's deadline has passed, or the agent has stopped.
    pub async fn respond(&self, query: Query, payload: Bytes) -> Result<(), RequestError> {
        Ok(self.request(|reply| Request::Respond { query, payload, reply }).await??)
    }

    /// Runs a keyring command on all nodes and returns a summary of their responses.
    ///
    /// # Errors
    ///
    /// Fails if too many queries are in flight or the agent has stopped.
    pub async fn keys(&self, command: KeyCommand) -> Result<KeyReport, RequestError> {
        Ok(self.request(|reply| Request::Keys { command, reply }).await??)
    }

    /// Replaces the keyring of this node alone.
    ///
    /// # Errors
    ///
    /// Fails if the agent has stopped.
    pub async fn set_keyring(&self, keyring: Keyring) -> Result<(), RequestError> {
        self.request(|reply| Request::SetKeyring { keyring, reply }).await
    }

    /// Returns the statistics collected since the agent started.
    ///
    /// # Errors
    ///
    /// Fails if the agent has stopped.
    pub async fn counters(&self) -> Result<Counters, RequestError> {
        self.request(|reply| Request::Counters { reply }).await
    }

    /// Signals the agent to stop without notifying its peers, and returns immediately. Use [`stopped`](Self::stopped)
    /// to wait for the agent to stop.
    pub fn shutdown(&self) {
        self.shutdown.notify_one();
    }

    /// Waits for the agent to stop and returns the reason.
    pub async fn stopped(&self) -> Stopped {
        let mut stopped = self.stopped.clone();
        match stopped.wait_for(Option::is_some).await.as_deref() {
            Ok(Some(reason)) => *reason,
            Ok(None) | Err(_) => Stopped::Aborted,
        }
    }

    async fn request<T>(&self, request: impl FnOnce(Reply<T>) -> Request) -> Result<T, RequestError> {
        let (reply, outcome) = oneshot::channel();
        self.requests.send(request(reply)).await.map_err(|_| RequestError::Stopped)?;
        outcome.await.map_err(|_| RequestError::Stopped)
    }
}
