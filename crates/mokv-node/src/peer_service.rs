//! The server side of [`Peer`], which handles requests from other nodes.
//!
//! [`Caller::admit`](mokv_raft::peer::Caller::admit) validates the sender and recipient of each request before it reaches
//! this module.

use std::time::Duration;

use futures_util::{StreamExt, stream};
use mokv_base::problems::{Problem, Tracker};
use mokv_cluster::members::leave::LastMember;
use mokv_proto::internal::admin_request::Change;
use mokv_proto::internal::append_response::Result as AppendResult;
use mokv_proto::internal::snapshot_chunk::Part;
use mokv_proto::internal::{
    AdminRequest, AdminResponse, AdoptRequest, AdoptResponse, AppendRequest, AppendResponse, ClaimResponse,
    ConfirmRequest, ConfirmResponse, ForwardRequest, ForwardResponse, GreetRequest, IdentifyRequest, IdentifyResponse,
    LeaderTransferRequest, LeaderTransferResponse, LogId, PingRequest, PingResponse, ReportRequest, SnapshotChunk,
    SnapshotHeader, SnapshotResponse, Vote, VoteRequest, VoteResponse,
};
use mokv_raft::peer::{Answer, AnswerStream, MessageStream, Peer, Question, admin_status};
use mokv_raft::replication::admission::AppendLimiter;
use mokv_raft::replication::network::SNAPSHOT_NOT_STORED;
use mokv_raft::snapshot::SnapshotError;
use mokv_store::Position;
use mokv_store::features::FEATURE_LEVEL;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::{Node, forward};

/// Handles requests from other nodes.
#[derive(Clone)]
pub struct PeerService {
    node: Node,
}

impl PeerService {
    /// Creates the peer service for `node`.
    pub fn new(node: Node) -> Self {
        Self { node }
    }

    /// Returns the node that this service belongs to.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Checks whether the log already contains every entry of an incoming snapshot. If so, returns the response for the
    /// leader. Returns `None` if the snapshot is needed.
    ///
    /// The leader can send a redundant snapshot when acknowledgements are delayed. Passing such a snapshot to openraft
    /// would trigger a debug assertion.
    fn has_already(&self, header: &SnapshotHeader) -> Result<Option<SnapshotResponse>, Status> {
        let log = self.node.log();
        let covered = header.last_log_id.filter(|last| log.has(last.term, last.index));
        match covered {
            None => Ok(None),
            // Return an error until the entries are synced, because the leader treats success as proof that they are
            // durable.
            Some(last) if log.durable_index() < Some(last.index) => {
                Err(Status::unavailable("the log entries in this snapshot are still being synced to disk: retry later"))
            }
            Some(_) => Ok(Some(self.node.raft().snapshot_taken())),
        }
    }
}

/// Passes the leader's append requests on to Raft, once this node may accept them. A request waits while this node:
///
/// - is short of disk space,
/// - is about to replace the leader, or
/// - is still checking at startup that its disk was not rolled back.
///
/// The stream ends at the first request that is not accepted in full. If the leader's term is outdated, a vote from the
/// newer term is sent on `outdated` first.
fn authorize(
    node: Node,
    admission: AppendLimiter,
    requests: MessageStream<AppendRequest>,
    outdated: oneshot::Sender<Vote>,
) -> MessageStream<AppendRequest> {
    let admitted = stream::unfold(Some((requests, node, admission, outdated)), |state| async move {
        let (mut requests, node, admission, outdated) = state?;
        let request = requests.next().await?;
        if let Some(until) = node.health().holds_back(request.vote) {
            sleep_until(until).await;
        }
        node.rejoin_check().over().await.ok()?;
        if let Some(higher) = node.rejoin_check().higher_vote(request.vote.as_ref()) {
            outdated.send(higher).ok();
            return None;
        }
        if node.fail_if_append_diverges(&request) {
            return None;
        }
        let (admitted, is_all) = admission.admit(request).await?;
        Some((admitted, is_all.then_some((requests, node, admission, outdated))))
    });
    admitted.boxed()
}

#[tonic::async_trait]
impl Peer for PeerService {
    async fn append(&self, requests: MessageStream<AppendRequest>) -> Result<AnswerStream<AppendResponse>, Status> {
        let admission = AppendLimiter::new(self.node.log().clone(), self.node.raft().term_state().clone());
        let (outdated, mut higher_vote) = oneshot::channel();
        let (requests, watches) =
            (authorize(self.node.clone(), admission.clone(), requests, outdated), self.node.watches().clone());
        let answers = self.node.raft().append(requests, move || watches.has_watchers());
        // If the leader's term is outdated, reply with the newer term, so that the leader steps down. This node may be
        // the only member that can still tell the leader about that term.
        let rejection = stream::once(async move { higher_vote.try_recv() })
            .flat_map(stream::iter)
            .map(|vote| Ok(AppendResponse { result: Some(AppendResult::HigherVote(vote)) }));
        Ok(answers.inspect(move |_| admission.answered()).chain(rejection).boxed())
    }

    async fn snapshot(&self, mut chunks: MessageStream<SnapshotChunk>) -> Result<SnapshotResponse, Status> {
        let Some(Part::Header(header)) = chunks.next().await.and_then(|chunk| chunk.part) else {
            return Err(Status::invalid_argument("a snapshot stream must begin with a header"));
        };
        let (size, mut received) = (header.size, 0);
        let failed = |error| match error {
            SnapshotError::DiskFull => {
                let text = format!("its disk has no space for {} MiB. Free up space there", size.div_ceil(1 << 20));
                Status::new(SNAPSHOT_NOT_STORED, text)
            }
            error => Status::new(SNAPSHOT_NOT_STORED, error.to_string()),
        };
        self.node.rejoin_check().over().await?;
        if self.node.rejoin_check().higher_vote(header.vote.as_ref()).is_some() {
            return Err(Status::unavailable("snapshot rejected: a leader with a higher term exists"));
        }
        if self.node.fail_if_snapshot_diverges(&header) {
            return Err(Status::unavailable("snapshot rejected: it lacks writes that this node has applied"));
        }
        if let Some(answer) = self.has_already(&header)? {
            return Ok(answer);
        }
        let mut receiver = self.node.snapshots().receiver(size).map_err(failed)?;
        let mut progress = Tracker::new(Problem::SnapshotTransfer);
        while let Some(chunk) = chunks.next().await {
            let Some(Part::Data(data)) = chunk.part else {
                return Err(Status::invalid_argument("expected a data chunk after the snapshot header"));
            };
            received += data.len() as u64;
            receiver.write(data).await.map_err(failed)?;
            progress.fail(format_args!(
                "receiving a snapshot: {} of {} MiB",
                received.div_ceil(1 << 20),
                size.div_ceil(1 << 20)
            ));
        }
        let info = receiver.finish(size).await.map_err(failed)?;
        // Check again, because normal replication may have delivered the entries during the snapshot transfer.
        if let Some(answer) = self.has_already(&header)? {
            return Ok(answer);
        }
        self.node.raft().install_snapshot(header, info).await
    }

    async fn forward(&self, requests: MessageStream<ForwardRequest>) -> Result<AnswerStream<ForwardResponse>, Status> {
        let node = self.node.clone();
        let handle = move |principal, call, deadline, placed| {
            let node = node.clone();
            async move { node.answer_forwarded(&principal, call, deadline, placed).await }
        };
        let progress = self.node.store().progress();
        let applied = move || progress.borrow().applied.map(|Position { term, index }| LogId { term, index });
        let term_state = self.node.raft().term_state().clone();
        let answers = forward::serve(requests, handle, applied, move || term_state.leader_mark());
        Ok(answers.map(Ok).boxed())
    }

    async fn confirm(&self, requests: MessageStream<ConfirmRequest>) -> Result<AnswerStream<ConfirmResponse>, Status> {
        let node = self.node.clone();
        let answers = requests.map(move |request| {
            node.inner.caller.check_takes_part()?;
            // Promise nothing to a leader that is about to be replaced, because that would delay its successor.
            Ok(node.raft().confirm(&request, !node.health().wants_new_leader()))
        });
        Ok(answers.boxed())
    }

    async fn ask(&self, question: Question) -> Result<Answer, Status> {
        match question {
            Question::Vote(request) => self.vote(request).await.map(Answer::Vote),
            Question::TransferLeader(request) => self.take_over(request).await.map(Answer::TransferLeader),
            Question::Admin(request) => self.admin(request).await.map(Answer::Admin),
            Question::Report(ReportRequest {}) => Ok(Answer::Report(self.node.report().await)),
            Question::Backup(request) => self.node.answer_about_backup(request).await.map(Answer::Backup),
            Question::Redis(request) => {
                Ok(Answer::Redis(self.node.redis().map(|redis| redis.answer(request)).unwrap_or_default()))
            }
            Question::Logins(uses) => Ok(Answer::Logins(self.node.answer_login_uses(uses))),
            Question::Greet(GreetRequest { node_id }) => Ok(Answer::Greet(self.node.raft().greeting(node_id))),
            Question::Ping(request) => Ok(Answer::Ping(self.ping(&request))),
            Question::Identify(IdentifyRequest {}) => Ok(Answer::Identify(self.identify())),
            Question::Adopt(request) => self.adopt(request).await.map(Answer::Adopt),
            Question::Form(request) => self.node.bootstrap().answer(request).await.map(Answer::Form),
            Question::Announce(request) => {
                Ok(Answer::Announce(self.node.membership().answer_announcement(&request, self.node.log()).await))
            }
            Question::Claim(request) => {
                self.node.bootstrap().note_claim(&request);
                self.node.membership().note_claim(request);
                Ok(Answer::Claim(ClaimResponse {}))
            }
        }
    }
}

impl PeerService {
    fn ping(&self, request: &PingRequest) -> PingResponse {
        let answer = self.node.raft().answer_ping(request);
        if answer.health.is_none() {
            return answer;
        }
        let redis = self.node.redis().map(|redis| redis.describe());
        PingResponse { clocks: Some(self.node.clocks()), redis, ..answer }
    }

    async fn vote(&self, mut request: VoteRequest) -> Result<VoteResponse, Status> {
        let rejoin_check = self.node.rejoin_check();
        rejoin_check.over().await?;
        if let Some(refusal) = rejoin_check.refusal(&request, self.node.raft().term()) {
            return Ok(refusal);
        }
        if request.pre_vote && self.node.raft().is_election_open() {
            return Ok(VoteResponse { vote: self.node.raft().greeting(0).vote, granted: false, last_log_id: None });
        }
        // If the leader seems absent (see `absent_leader`), vote without delay. Raft normally refuses to vote shortly
        // after a heartbeat. Marking the request as a leadership transfer bypasses that rule.
        if let Some(leader) = self.node.health().absent_leader() {
            if request.pre_vote {
                return self.node.health().would_vote(&request).await;
            }
            request.leadership_transfer_from = Some(leader);
        }
        // The candidate may have started this election because large packets from the leader get lost. Test whether
        // this node's link to the leader loses them too.
        if let Some(leader) = self.node.raft().acknowledged_leader() {
            self.node.raft().links().test_large_packets(leader);
        }
        self.node.raft().vote(request).await
    }

    async fn take_over(&self, request: LeaderTransferRequest) -> Result<LeaderTransferResponse, Status> {
        self.node.rejoin_check().over().await?;
        match self.node.is_stopping() {
            true => Err(Status::unavailable("the node is stopping")),
            false => self.node.raft().take_over(request).await,
        }
    }

    async fn admin(&self, request: AdminRequest) -> Result<AdminResponse, Status> {
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.into());
        let change =
            request.change.ok_or_else(|| Status::invalid_argument("the admin request does not specify a change"))?;
        let member = match change {
            // The request's recipient was already validated, so this node is the one that should leave.
            // The sender is another member, so it does not expect the cluster to end.
            Change::Leave(_) => {
                self.node.membership().ask_to_leave("", LastMember::Stays, deadline).await.map(|()| None)
            }
            Change::Removed(notice) => self.node.membership().note_removed(notice.index).await.map(|()| None),
            change => self.node.membership().change_as_leader(change, deadline).await.map(Some),
        };
        Ok(AdminResponse { member: member.map_err(|error| admin_status(&error))? })
    }

    fn identify(&self) -> IdentifyResponse {
        let identity = self.node.data_dir().identity();
        let (memory_used, memory_quota) = self.node.over_quota().unwrap_or_default();
        let etcd = self.node.membership().etcd_mode().map(|mode| mode.describe());
        IdentifyResponse {
            node_id: identity.node_id,
            name: self.node.options().name.clone(),
            cluster_id: identity.cluster_id.unwrap_or_default(),
            rpc_addr: self.node.options().rpc_addr.clone(),
            version: env!("CARGO_PKG_VERSION").into(),
            disk_full: !self.node.log().has_room(),
            feature_level: FEATURE_LEVEL,
            memory_used,
            memory_quota,
            requires_tls: self.node.options().requires_tls,
            leaving: self.node.membership().leave_state.has_begun(),
            stopping: self.node.is_stopping(),
            never_votes: self.node.options().never_votes,
            restores: Some(self.node.options().begins_with_backup),
            etcd,
            rejoins_after_leave: self.node.options().rejoins_after_leave,
        }
    }

    async fn adopt(&self, request: AdoptRequest) -> Result<AdoptResponse, Status> {
        let identity = self.node.data_dir().identity();
        if request.node_id != identity.node_id {
            return Err(Status::failed_precondition(format!(
                "this is node {}, not node {}",
                identity.node_id, request.node_id
            )));
        }
        if identity.cluster_id.is_none() && self.node.raft().membership().awaits_founders() {
            return Err(Status::failed_precondition(
                "this node holds restored data: it needs an empty data directory to join",
            ));
        }
        self.node.bootstrap().check_may_join(&request).await?;
        let adopted = self.node.data_dir().set_cluster_id(&request.cluster_id).await;
        adopted.map_err(|error| Status::failed_precondition(error.to_string()))?;
        Ok(AdoptResponse {})
    }
}
