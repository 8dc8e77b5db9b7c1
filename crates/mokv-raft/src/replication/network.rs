//! Implements openraft's network traits on top of [`Peer`].
//!
//! Log entries, heartbeats and snapshots use separate connections. openraft requests a new stream for every heartbeat.
//! This module sends them over one long-lived stream instead.
//!
//! Every RPC has a timeout:
//!
//! - An append stream fails when a request takes [`NetworkOptions::append_timeout`] longer than its size allows.
//! - A snapshot transfer fails when it stalls for [`NetworkOptions::snapshot_idle_timeout`].
//! - A heartbeat fails after a few heartbeat intervals.
//! - A vote may take as long as the longest election window, because it waits for the disk.
//! - All other RPCs use the timeout supplied by openraft.

use std::collections::BTreeMap;
use std::future::Future;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::future::{BoxFuture, Either, FutureExt, select};
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use mokv_base::environment::lock::Locked;
use mokv_base::environment::mutants::mutant;
use mokv_base::problems::{Problem, Tracker};
use mokv_proto::internal::append_response::Result as Answer;
use mokv_proto::internal::snapshot_chunk::Part;
use mokv_proto::internal::{self};
use mokv_store::Store;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Timeout, Unreachable};
use openraft::network::{RPCOption, RPCTypes};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest, TransferLeaderResponse,
    VoteRequest, VoteResponse,
};
use openraft::type_config::alias::SnapshotOf;
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::commit_news;
use super::lag::transfer_time;
use super::unanswered::{AppendTimedOut, Unanswered};
use crate::metrics::ConsensusMetrics;
use crate::peer::{AnswerStream, Caller, ConnectionClass, MessageStream, Peer, PeerNetwork, RpcTarget};
use crate::snapshot::{SNAPSHOT_RETRY_MAX, SnapshotInfo, SnapshotReader, Snapshots};
use crate::term::election_window::{ELECTION_WINDOW_MAX, ElectionWindow};
use crate::term::term_state::TermState;
use crate::types::{
    self, MemberInfo, NodeId, TypeConfig, Vote, entry_to_proto, log_id_from_proto, log_id_to_proto,
    stored_membership_to_proto, vote_from_proto, vote_to_proto,
};

/// Timeout for a heartbeat, in heartbeat intervals. It must be shorter than the election timeout, because openraft
/// sends the next heartbeat only after the previous one has been answered or has timed out.
const HEARTBEAT_TIMEOUT_INTERVALS: u32 = 3;

/// Timeouts for Raft RPCs.
#[derive(Debug, Clone, Copy)]
pub struct NetworkOptions {
    /// Timeout for a follower to persist and acknowledge one append request. Should exceed the slowest sync of a
    /// healthy disk.
    pub append_timeout: Duration,
    /// Timeout between two chunks of a snapshot transfer. Also limits the time for the follower to load the received
    /// snapshot.
    pub snapshot_idle_timeout: Duration,
}

impl Default for NetworkOptions {
    fn default() -> Self {
        Self {
            append_timeout: Duration::from_secs(2),
            // One minute is enough to load a snapshot of several gigabytes.
            snapshot_idle_timeout: Duration::from_secs(60),
        }
    }
}

/// The status code that a member returns if it could not store a snapshot. A broken connection never yields this code.
pub const SNAPSHOT_NOT_STORED: Code = Code::Aborted;

/// Factory for the clients that openraft uses to reach other members.
#[derive(Clone)]
pub struct Network {
    caller: Caller,
    peers: Arc<dyn PeerNetwork>,
    snapshots: Snapshots,
    store: Store,
    options: NetworkOptions,
    detours: Detours,
    quiet: Quiet,
    counters: Arc<ConsensusMetrics>,
    term_state: TermState,
    election_window: ElectionWindow,
}

/// A switch that pauses the leader's outgoing heartbeats, entries and snapshots.
#[derive(Clone, Default)]
struct Quiet(watch::Sender<bool>);

impl Quiet {
    async fn over(&self) {
        // `wait_for` cannot fail, because `self` owns the sender.
        drop(self.0.subscribe().wait_for(|is_quiet| !is_quiet).await);
    }
}

/// Tracks which of each member's addresses to try next. Index 0 is the address in the membership, and a failed RPC
/// advances the index.
///
/// All clients share this state, because openraft creates new clients for every election.
#[derive(Clone, Default)]
struct Detours(Arc<Mutex<BTreeMap<NodeId, usize>>>);

impl Detours {
    fn lock(&self) -> std::sync::MutexGuard<'_, BTreeMap<NodeId, usize>> {
        self.0.locked()
    }
}

impl Network {
    /// Creates a network that sends RPCs on behalf of the node `caller`.
    pub fn new(
        caller: Caller,
        peers: Arc<dyn PeerNetwork>,
        snapshots: Snapshots,
        store: Store,
        options: NetworkOptions,
        counters: Arc<ConsensusMetrics>,
        term_state: TermState,
    ) -> Self {
        let election_window = ElectionWindow::new(Duration::ZERO);
        let (detours, quiet) = (Detours::default(), Quiet::default());
        Self { caller, peers, snapshots, store, options, detours, quiet, counters, term_state, election_window }
    }

    /// Suppresses pre-vote requests while `election_window` reports a running election.
    pub(crate) fn respecting(self, election_window: ElectionWindow) -> Self {
        Self { election_window, ..self }
    }

    /// Pauses or resumes sending heartbeats, entries and snapshots. Pausing lets the followers vote for another node.
    pub(crate) fn set_quiet(&self, is_quiet: bool) {
        self.quiet.0.send_replace(is_quiet);
    }

    /// Pings `target`, and waits up to `limit` for the answer. A large ping uses a separate connection, so that losing
    /// it does not block heartbeats.
    pub(crate) async fn ping(
        &self,
        target: NodeId,
        node: &MemberInfo,
        request: internal::PingRequest,
        limit: Duration,
    ) -> Result<internal::PingResponse, Status> {
        let is_large = !request.padding.is_empty();
        let class = match (is_large, request.echo) {
            (false, _) => ConnectionClass::Heartbeat,
            (true, false) => ConnectionClass::Snapshot,
            (true, true) => ConnectionClass::Echo,
        };
        let client = self.client(target, node, class);
        let address = client.current_target();
        let answer = timeout(limit, self.peers.peer(&self.caller, &address, class).ping(request)).await;
        let answer = answer.unwrap_or_else(|_| {
            // Reconnect, because TCP's retransmission backoff would keep the old connection stalled after the link is
            // back.
            self.peers.reconnect(&address, class);
            Err(Status::deadline_exceeded(format!("no response within {limit:?}")))
        });
        match answer {
            Err(_) if is_large => answer,
            answer => answer.inspect_err(|_| client.turn()),
        }
    }

    fn client(&self, target: NodeId, node: &MemberInfo, class: ConnectionClass) -> MemberClient {
        MemberClient {
            node_id: self.caller.node_id,
            target,
            address: node.rpc_addr.clone(),
            detours: self.detours.clone(),
            detour: AtomicUsize::new(0),
            quiet: self.quiet.clone(),
            caller: self.caller.clone(),
            peers: self.peers.clone(),
            class,
            name: node.name.clone(),
            problem: Tracker::about(
                if class == ConnectionClass::Snapshot { Problem::Snapshot } else { Problem::Peer },
                target,
            ),
            heartbeats: Mutex::default(),
            has_watchers: Arc::default(),
            snapshots: self.snapshots.clone(),
            store: self.store.clone(),
            options: self.options,
            counters: self.counters.clone(),
            term_state: self.term_state.clone(),
            election_window: self.election_window.clone(),
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = MemberClient;

    async fn new_client(&mut self, target: NodeId, node: &MemberInfo) -> MemberClient {
        self.client(target, node, ConnectionClass::Log)
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &MemberInfo) -> MemberClient {
        self.client(target, node, ConnectionClass::Heartbeat)
    }

    async fn new_snapshot_client(&mut self, target: NodeId, node: &MemberInfo) -> MemberClient {
        self.client(target, node, ConnectionClass::Snapshot)
    }
}

/// Client that sends one kind of Raft traffic, such as heartbeats or snapshots, to one cluster member.
pub struct MemberClient {
    node_id: NodeId,
    target: NodeId,
    /// The member's address when this client was created. It may be stale, because openraft keeps the client when the
    /// address changes.
    address: String,
    detours: Detours,
    /// Index of the address used for the most recent RPC.
    detour: AtomicUsize,
    quiet: Quiet,
    caller: Caller,
    peers: Arc<dyn PeerNetwork>,
    class: ConnectionClass,
    name: String,
    /// Says why entries or a snapshot do not reach the member.
    problem: Tracker,
    /// The open heartbeat stream, kept for reuse if the last heartbeat succeeded.
    heartbeats: Mutex<Option<Heartbeats>>,
    /// Whether the member had watchers when it last acknowledged entries.
    has_watchers: Arc<AtomicBool>,
    snapshots: Snapshots,
    store: Store,
    options: NetworkOptions,
    counters: Arc<ConsensusMetrics>,
    term_state: TermState,
    election_window: ElectionWindow,
}

/// A reusable stream for sending heartbeats, one at a time.
struct Heartbeats {
    requests: mpsc::Sender<internal::AppendRequest>,
    answers: AnswerStream<internal::AppendResponse>,
}

impl Heartbeats {
    /// Opens a heartbeat stream, sends `request` and waits for the response.
    async fn open(
        peer: &dyn Peer,
        request: internal::AppendRequest,
    ) -> Result<(Self, internal::AppendResponse), Status> {
        let (requests, sent) = mpsc::channel(1);
        // This send cannot fail, because the new channel has capacity for one request.
        drop(requests.try_send(request));
        let sent = stream::unfold(sent, |mut sent| async move { Some((sent.recv().await?, sent)) });
        let answers = peer.append(sent.boxed()).await?;
        Self { requests, answers }.answer().await
    }

    async fn ask(self, request: internal::AppendRequest) -> Result<(Self, internal::AppendResponse), Status> {
        drop(self.requests.try_send(request));
        self.answer().await
    }

    async fn answer(mut self) -> Result<(Self, internal::AppendResponse), Status> {
        match self.answers.next().await {
            Some(answer) => Ok((self, answer?)),
            None => Err(Status::unavailable("the heartbeat stream closed unexpectedly")),
        }
    }
}

type RpcResult<T> = Result<T, RPCError<TypeConfig>>;

impl MemberClient {
    /// Returns a connection to the member at its currently selected address.
    fn peer(&self) -> Arc<dyn Peer> {
        self.peers.peer(&self.caller, &self.current_target(), self.class)
    }

    fn current_target(&self) -> RpcTarget {
        let detour = self.detours.lock().get(&self.target).copied().unwrap_or(0);
        self.detour.store(detour, Ordering::Relaxed);
        let addresses = self.peers.all_addresses_of(self.target, &self.address);
        let rpc_addr = addresses.get(detour).unwrap_or(&addresses[0]).clone();
        RpcTarget { node_id: Some(self.target), rpc_addr }
    }

    /// Switches to the member's next address after a failed RPC, wrapping around after the last one.
    fn turn(&self) {
        // Start from the address that this client tried, rather than from the shared index. If two clients fail on
        // address 0 at the same time, both then move to address 1 instead of skipping it.
        let next = self.detour.load(Ordering::Relaxed) + 1;
        let has_next = next < self.peers.all_addresses_of(self.target, &self.address).len();
        self.detours.lock().insert(self.target, if has_next { next } else { 0 });
    }

    /// Awaits a unary RPC with a timeout of `ttl`.
    async fn call<T>(
        &self,
        action: RPCTypes,
        ttl: Duration,
        call: impl Future<Output = Result<T, Status>> + Send,
    ) -> RpcResult<T> {
        let answer = match timeout(ttl, call).await {
            Ok(answer) => answer.map_err(unreachable),
            Err(_) => Err(self.timed_out(action, ttl).into()),
        };
        answer.inspect_err(|_| self.turn())
    }

    fn timed_out(&self, action: RPCTypes, timeout: Duration) -> Timeout<TypeConfig> {
        Timeout { action, id: self.node_id, target: self.target, timeout }
    }

    async fn ask_for_vote(
        &self,
        request: VoteRequest<TypeConfig>,
        pre_vote: bool,
        option: &RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        // Do not campaign in a term that another member had already reached when this node started. This node may have
        // voted in that term and lost the vote in a disk rollback. Winning could then give the term two leaders.
        //
        // Instead, return a fake refusal, which makes openraft move on to a higher term.
        if let Some(reported) = self.term_state.reported_term()
            && request.vote.leader_id.term <= reported
        {
            return Ok(VoteResponse::new(Vote::new(reported, self.node_id), None, false));
        }
        let message = internal::VoteRequest {
            vote: Some(vote_to_proto(&request.vote)),
            last_log_id: request.last_log_id.as_ref().map(log_id_to_proto),
            leadership_transfer_from: request.leadership_transfer_from.as_ref().map(vote_to_proto),
            pre_vote,
        };
        let ttl = if pre_vote || mutant!(LateVoteDropped) { option.soft_ttl() } else { ELECTION_WINDOW_MAX };
        let answer = self.call(RPCTypes::Vote, ttl, self.peer().vote(message)).await?;
        let vote = answer
            .vote
            .as_ref()
            .map(vote_from_proto)
            .ok_or_else(|| malformed("the vote response is missing the `vote` field"))?;
        Ok(VoteResponse::new(vote, answer.last_log_id.as_ref().map(log_id_from_proto), answer.granted))
    }

    /// Sends a heartbeat and waits for the response. The stream is only reused after a success, because the follower
    /// closes it after a rejection.
    async fn heartbeat(
        &mut self,
        request: internal::AppendRequest,
        limit: Duration,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        self.quiet.over().await;
        let began = Instant::now();
        let kept = self.heartbeats.get_mut().unwrap_or_else(PoisonError::into_inner).take();
        let asked = async {
            // Try the existing stream first and fall back to a new one. The stream may have broken while idle, for
            // example if the follower restarted.
            if let Some(kept) = kept
                && let Ok(answered) = kept.ask(request.clone()).await
            {
                return Ok(answered);
            }
            Heartbeats::open(&*self.peer(), request).await
        };
        let answered = match timeout(limit, asked).await {
            Ok(answered) => answered.inspect_err(|_| self.turn()).map_err(unreachable),
            Err(_) => Err(self.timed_out(RPCTypes::AppendEntries, limit).into()),
        };
        let (heartbeats, answer) = answered?;
        self.counters.heard(self.target, began.elapsed(), !self.term_state.is_learner(self.target));
        let result = append_result(Ok(answer))?;
        if result.is_ok() {
            *self.heartbeats.get_mut().unwrap_or_else(PoisonError::into_inner) = Some(heartbeats);
        }
        Ok(result)
    }

    async fn send_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotInfo>,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let header = internal::SnapshotHeader {
            vote: Some(vote_to_proto(&vote)),
            last_log_id: snapshot.meta.last_log_id.as_ref().map(log_id_to_proto),
            membership: Some(stored_membership_to_proto(&snapshot.meta.last_membership)),
            size: snapshot.snapshot.size,
            epochs: self.store.epochs(),
        };
        let (progress, watched) = watch::channel(0);
        let reader = self.snapshots.reader(&snapshot.snapshot).await;
        let reader = reader.map_err(|error| unreachable(Status::unavailable(error.to_string())))?;
        let chunks = Self::snapshot_chunks(header, reader, progress);
        let idle = self.options.snapshot_idle_timeout;
        let peer = self.peer();
        let answer = match select(Box::pin(peer.snapshot(chunks)), Box::pin(stalled(watched.clone(), idle))).await {
            Either::Left((answer, _)) => answer.inspect_err(|_| self.turn()),
            Either::Right(_) => Err(Status::deadline_exceeded(format!("no progress for {idle:?}"))),
        };
        let code = answer.as_ref().err().map(Status::code);
        self.term_state.note_snapshot(vote.leader_id.term, self.target, code == Some(SNAPSHOT_NOT_STORED));
        // `mokv doctor` reports a member that is down in any case.
        let failure = answer.as_ref().err().filter(|status| status.code() != Code::Unavailable);
        self.problem
            .set(failure.map(|status| format!("{} has not stored the snapshot: {}", self.name, status.message())));
        if code == Some(SNAPSHOT_NOT_STORED) {
            // Back off by what the attempt has cost, so that a small snapshot arrives as soon as there is space.
            let wasted = *watched.borrow();
            sleep(transfer_time(wasted).min(SNAPSHOT_RETRY_MAX)).await;
        }
        let vote = answer.map_err(unreachable)?.vote.as_ref().map(vote_from_proto);
        Ok(SnapshotResponse::new(vote.ok_or_else(|| malformed("the snapshot response is missing the `vote` field"))?))
    }

    /// Returns a stream of the snapshot's header followed by its data chunks. Reports the number of bytes sent through
    /// `progress`.
    fn snapshot_chunks(
        header: internal::SnapshotHeader,
        reader: SnapshotReader,
        progress: watch::Sender<u64>,
    ) -> MessageStream<internal::SnapshotChunk> {
        let first = internal::SnapshotChunk { part: Some(Part::Header(header)) };
        let rest = stream::unfold((reader, progress), |(mut reader, progress)| async move {
            match reader.next_chunk().await {
                Ok(Some(data)) => {
                    progress.send_modify(|sent| *sent += data.len() as u64);
                    Some((internal::SnapshotChunk { part: Some(Part::Data(data)) }, (reader, progress)))
                }
                // End the stream early on a read error, which the reader has reported. The receiver then detects the
                // missing bytes and fails the transfer.
                Ok(None) | Err(_) => None,
            }
        });
        stream::once(async { first }).chain(rest).boxed()
    }
}

impl RaftNetworkV2<TypeConfig> for MemberClient {
    type SnapshotData = SnapshotInfo;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<AppendResult<TypeConfig>> {
        let requests = stream::once(async { request }).boxed();
        let mut answers = self.stream_append(requests, option).await?;
        answers.next().await.unwrap_or_else(|| Err(malformed("the append stream closed without a response")))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + Send + Unpin + 'static,
    {
        if self.class == ConnectionClass::Heartbeat {
            let limit = HEARTBEAT_TIMEOUT_INTERVALS * option.hard_ttl();
            let results = stream::unfold(Some((self, input)), move |state| async move {
                let (this, mut input) = state?;
                let request = append_to_proto(&input.next().await?, &this.store);
                let result = this.heartbeat(request, limit).await;
                let goes_on = matches!(result, Ok(Ok(_)));
                Some((result, goes_on.then_some((this, input))))
            });
            return async move { Ok(results.boxed()) }.boxed();
        }
        let limit = self.options.append_timeout;
        let unanswered = Unanswered::new(limit);
        let (sent, quiet, store) = (unanswered.clone(), self.quiet.clone(), self.store.clone());
        let (has_watchers, counters) = (self.has_watchers.clone(), self.counters.clone());
        let is_urgent = move || has_watchers.load(Ordering::Relaxed) && counters.pending() < commit_news::BUSY_WRITES;
        let requests = commit_news::with_entries(input, is_urgent).then(move |request| {
            let (sent, quiet, store) = (sent.clone(), quiet.clone(), store.clone());
            async move {
                quiet.over().await;
                let request = append_to_proto(&request, &store);
                sent.sent(request.encoded_len() as u64);
                request
            }
        });
        async move {
            let opening = timeout(limit, self.peer().append(requests.boxed())).await;
            let opened =
                opening.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no response within {limit:?}"))));
            // A member without an address has not started yet.
            let failure = opened.as_ref().err().filter(|_| !self.address.is_empty());
            self.problem
                .set(failure.map(|status| format!("the member {} is unreachable: {}", self.name, status.message())));
            let answers = opened.inspect_err(|_| self.turn()).map_err(unreachable)?;
            let this = &*self;
            let results = stream::unfold(Some((answers, unanswered)), move |state| async move {
                let (mut answers, unanswered) = state?;
                let result = match unanswered.next_answer(&mut answers).await {
                    Ok(Some(answer)) => {
                        if let Ok(internal::AppendResponse { result: Some(Answer::Matched(matched)) }) = &answer {
                            this.term_state.note_room(this.target, matched);
                            this.has_watchers.store(matched.has_watchers, Ordering::Relaxed);
                        }
                        append_result(answer)
                    }
                    // The stream ended with no requests pending, which means that openraft closed it normally.
                    Ok(None) if unanswered.is_empty() => return None,
                    Ok(None) => Err(unreachable(Status::unavailable("the append stream closed unexpectedly"))),
                    Err(AppendTimedOut) => Err(this.timed_out(RPCTypes::AppendEntries, limit).into()),
                };
                if let Ok(Ok(Some(matched))) = &result {
                    if !mutant!(NewLeaderSkipsOwnHold) {
                        this.term_state.hold_over().await;
                    }
                    this.term_state.count_acknowledgement(this.target, log_id_to_proto(matched));
                }
                // End the stream after an error or a rejection. openraft will open a new one.
                let goes_on = matches!(result, Ok(Ok(_)));
                Some((result, goes_on.then_some((answers, unanswered))))
            });
            Ok(results.boxed())
        }
        .boxed()
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        self.ask_for_vote(request, false, &option).await
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<VoteResponse<TypeConfig>> {
        if self.election_window.is_open() {
            return Err(unreachable(Status::unavailable("the current election is still running")));
        }
        self.ask_for_vote(request, true, &option).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: SnapshotOf<TypeConfig, SnapshotInfo>,
        cancel: impl Future<Output = ReplicationClosed> + Send + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut cancel = Box::pin(cancel);
        if let Either::Right((closed, _)) = select(Box::pin(self.quiet.over()), &mut cancel).await {
            return Err(closed.into());
        }
        match select(Box::pin(self.send_snapshot(vote, snapshot)), cancel).await {
            Either::Left((sent, _)) => sent,
            Either::Right((closed, _)) => Err(closed.into()),
        }
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<TypeConfig>> {
        let message = internal::LeaderTransferRequest {
            from_leader: Some(vote_to_proto(request.from_leader())),
            to_node_id: *request.to_node_id(),
            last_log_id: request.last_log_id().map(log_id_to_proto),
        };
        let answer =
            self.call(RPCTypes::TransferLeader, option.soft_ttl(), self.peer().transfer_leader(message)).await?;
        if answer.refused.is_empty() {
            return Ok(Ok(()));
        }
        // Return the rejection as a generic RPC error to preserve its message. openraft only logs the reason, so the
        // error type does not matter.
        Err(unreachable(Status::aborted(answer.refused)))
    }
}

/// Completes when `progress` has not changed for the `idle` duration.
async fn stalled(mut progress: watch::Receiver<u64>, idle: Duration) {
    // Wait until the transfer stalls or all chunks are sent. After the last chunk, give the receiver another `idle`
    // period to load the snapshot.
    while timeout(idle, progress.changed()).await.is_ok_and(|changed| changed.is_ok()) {}
    if progress.has_changed().is_err() {
        tokio::time::sleep(idle).await;
    }
}

fn append_to_proto(request: &AppendEntriesRequest<TypeConfig>, store: &Store) -> internal::AppendRequest {
    let previous = request.prev_log_id.as_ref().map_or(0, |previous| previous.index);
    let (epochs, epochs_until) = store.epochs_between(previous, previous + request.entries.len() as u64);
    internal::AppendRequest {
        vote: Some(vote_to_proto(&request.vote)),
        prev_log_id: request.prev_log_id.as_ref().map(log_id_to_proto),
        entries: request.entries.iter().map(entry_to_proto).collect(),
        leader_commit: request.leader_commit.as_ref().map(log_id_to_proto),
        epochs,
        epochs_until,
    }
}

/// Converts an append request from protobuf to openraft's type.
pub(crate) fn append_from_proto(
    request: internal::AppendRequest,
) -> Result<AppendEntriesRequest<TypeConfig>, types::Malformed> {
    let entries: Result<Vec<_>, _> = request.entries.into_iter().map(types::entry_from_proto).collect();
    Ok(AppendEntriesRequest {
        vote: request
            .vote
            .as_ref()
            .map(vote_from_proto)
            .ok_or(types::Malformed("the append request is missing the `vote` field"))?,
        prev_log_id: request.prev_log_id.as_ref().map(log_id_from_proto),
        entries: entries?,
        leader_commit: request.leader_commit.as_ref().map(log_id_from_proto),
    })
}

fn append_result(answer: Result<internal::AppendResponse, Status>) -> RpcResult<AppendResult<TypeConfig>> {
    match answer.map_err(unreachable)?.result {
        Some(Answer::Matched(matched)) => Ok(Ok(matched.log_id.as_ref().map(log_id_from_proto))),
        Some(Answer::Conflict(at)) if mutant!(ConflictTakenForMatch) => Ok(Ok(Some(log_id_from_proto(&at)))),
        Some(Answer::Conflict(at)) => Ok(Err(AppendError::Conflict { log_id: log_id_from_proto(&at), hint: None })),
        Some(Answer::HigherVote(vote)) => Ok(Err(AppendError::HigherVote(vote_from_proto(&vote)))),
        None => Err(malformed("the append response is missing the `result` field")),
    }
}

/// Converts openraft's append result to a protobuf response. Omits the conflict hint, because the leader can find the
/// last common entry without it. `own` is what an acknowledgement says about this node.
pub(crate) fn append_result_to_proto(
    result: AppendResult<TypeConfig>,
    own: internal::Matched,
) -> internal::AppendResponse {
    let answer = match result {
        Ok(matched) => Answer::Matched(internal::Matched { log_id: matched.as_ref().map(log_id_to_proto), ..own }),
        Err(AppendError::Conflict { log_id, hint: _ }) => Answer::Conflict(log_id_to_proto(&log_id)),
        Err(AppendError::HigherVote(vote)) => Answer::HigherVote(vote_to_proto(&vote)),
    };
    internal::AppendResponse { result: Some(answer) }
}

/// Converts a failed RPC into an `Unreachable` error, which makes openraft back off before retrying.
fn unreachable(status: Status) -> RPCError<TypeConfig> {
    Unreachable::from_string(format!("{:?}: {}", status.code(), status.message())).into()
}

fn malformed(what: &'static str) -> RPCError<TypeConfig> {
    unreachable(Status::internal(what))
}

#[cfg(test)]
mod tests {
    use mokv_store::command::{self, Op};
    use mokv_store::features::BASE_LEVEL;
    use mokv_store::{ClusterTime, Position};

    use super::*;
    use crate::types::{entry_from_proto, log_id};

    #[test]
    fn an_append_request_carries_the_epochs_of_its_applied_entries() {
        // The entries 1 to 5 are applied, and each begins a new term.
        let (store, raise) = (Store::new(), [command::of(Op::RaiseLevel(internal::RaiseLevel { level: BASE_LEVEL }))]);
        for index in 1..=5 {
            store.apply(Position { term: index, index }, ClusterTime::default(), &raise).expect("a known command");
        }
        let blank = |index| internal::Entry { log_id: Some(internal::LogId { term: index, index }), payload: None };
        let sent = |previous, last| {
            let entries =
                (previous + 1..=last).map(|index| entry_from_proto(blank(index)).expect("an entry")).collect();
            let (vote, prev_log_id) = (Vote::new(9, 1), Some(log_id(previous, previous)));
            let request =
                append_to_proto(&AppendEntriesRequest { vote, prev_log_id, entries, leader_commit: None }, &store);
            (request.epochs.iter().map(|epoch| epoch.index).collect::<Vec<_>>(), request.epochs_until)
        };
        assert_eq!(sent(3, 3), (vec![3], 3));
        assert_eq!(sent(2, 4), (vec![2, 3, 4], 4));
        assert_eq!(sent(4, 7), (vec![4, 5], 5));
        assert_eq!(sent(7, 8), (vec![5], 5));
    }
}
