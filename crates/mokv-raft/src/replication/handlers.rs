//! Handles the Raft RPCs that other members send.

use futures_util::{StreamExt, stream};
use mokv_base::problems::{self, Problem};
use mokv_proto::internal;
use openraft::async_runtime::WatchReceiver;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::storage::Snapshot;

use super::network;
use crate::peer::{AnswerStream, MessageStream};
use crate::snapshot::SnapshotInfo;
use crate::types::{
    LogId, NodeId, SnapshotMeta, log_id_from_proto, log_id_to_proto, stored_membership_from_proto, vote_from_proto,
    vote_to_proto,
};
use crate::{Raft, Replacement};

impl Raft {
    /// Handles a stream of append requests. Each request is acknowledged once its entries are on disk, and no promise to
    /// an earlier leader is left.
    pub fn append(
        &self,
        requests: MessageStream<internal::AppendRequest>,
        has_watchers: impl Fn() -> bool + Send + 'static,
    ) -> AnswerStream<internal::AppendResponse> {
        // End the stream at the first malformed request, as if the connection had dropped.
        let requests = requests.map(network::append_from_proto).scan((), |(), request| {
            std::future::ready(
                request
                    .inspect_err(|error| {
                        problems::report(Problem::Peer, format_args!("the leader sent a malformed request: {error}"))
                    })
                    .ok(),
            )
        });
        let (contact, mut matched_term) = (self.contact.clone(), 0);
        let requests = requests.inspect(move |request| {
            contact.note();
            // Lag by one request, because the first heartbeat after a probe may overtake the stream of entries.
            contact.note_match(matched_term);
            matched_term = request.prev_log_id.as_ref().map_or(0, |prev| log_id_to_proto(prev).term);
        });
        let answers = Box::pin(self.raft.stream_append(Box::pin(requests)));
        let answers =
            stream::unfold((answers, self.clone(), has_watchers), |(mut answers, raft, has_watchers)| async move {
                let answer = answers.next().await?;
                if let Ok(Ok(Some(matched))) = &answer {
                    raft.term_state.hold_over().await;
                    if let Some(committed) = raft.term_state.acknowledge(log_id_to_proto(matched)) {
                        raft.learn_commit(&committed);
                    }
                }
                let own =
                    internal::Matched { log_id: None, disk_full: !raft.log.has_room(), has_watchers: has_watchers() };
                let answer = answer.map(|result| network::append_result_to_proto(result, own));
                Some((answer.map_err(stopped), (answers, raft, has_watchers)))
            });
        answers.boxed()
    }

    /// Handles a vote or pre-vote request.
    pub async fn vote(&self, request: internal::VoteRequest) -> Result<internal::VoteResponse, tonic::Status> {
        let vote = request
            .vote
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `vote` field"))?;
        let question = VoteRequest {
            vote: vote_from_proto(vote),
            last_log_id: request.last_log_id.as_ref().map(log_id_from_proto),
            leadership_transfer_from: request.leadership_transfer_from.as_ref().map(vote_from_proto),
        };
        let answer = if request.pre_vote { self.raft.pre_vote(question).await } else { self.raft.vote(question).await };
        let answer = answer.map_err(stopped)?;
        Ok(internal::VoteResponse {
            vote: Some(vote_to_proto(&answer.vote)),
            granted: answer.vote_granted,
            last_log_id: answer.last_log_id.as_ref().map(log_id_to_proto),
        })
    }

    /// Returns the ID of the last log entry, once Raft has handled the append requests that it has already taken.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if Raft has stopped.
    pub async fn last_accepted(&self) -> Result<Option<LogId>, tonic::Status> {
        self.raft.with_raft_state(|state| state.log_ids.last().copied()).await.map_err(stopped)
    }

    /// Builds the response for a restarted member that is checking whether it has lost data. The response contains this
    /// node's vote and the last log entry that the member is known to have stored.
    pub fn greeting(&self, asking: NodeId) -> internal::GreetResponse {
        let metrics = self.raft.metrics();
        let metrics = metrics.borrow_watched();
        let matched = metrics.replication.as_ref().and_then(|matched| matched.get(&asking)?.as_ref());
        internal::GreetResponse {
            vote: Some(vote_to_proto(&metrics.vote)),
            matched: matched.map(log_id_to_proto),
            leads: metrics.replication.is_some(),
        }
    }

    /// Handles a leadership transfer request. This node only takes over if its log is up to date.
    pub async fn take_over(
        &self,
        request: internal::LeaderTransferRequest,
    ) -> Result<internal::LeaderTransferResponse, tonic::Status> {
        let from = request
            .from_leader
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `from_leader` field"))?;
        let reason = format!("the leader {} handed over", self.name_of(from.node_id));
        self.note_replacement(Replacement { term: from.term, reason, is_unfit: false });
        let last_log_id = request.last_log_id.as_ref().map(log_id_from_proto);
        let request = TransferLeaderRequest::new(vote_from_proto(from), request.to_node_id, last_log_id);
        let answer = self.raft.handle_transfer_leader(request).await.map_err(stopped)?;
        let refused = answer.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(internal::LeaderTransferResponse { refused })
    }

    /// Builds the response to a snapshot request when the snapshot is already installed or not needed.
    pub fn snapshot_taken(&self) -> internal::SnapshotResponse {
        internal::SnapshotResponse { vote: Some(vote_to_proto(&self.raft.metrics().borrow_watched().vote)) }
    }

    /// Installs a snapshot that has been fully received from the leader.
    pub async fn install_snapshot(
        &self,
        header: internal::SnapshotHeader,
        info: SnapshotInfo,
    ) -> Result<internal::SnapshotResponse, tonic::Status> {
        let vote = header
            .vote
            .as_ref()
            .ok_or_else(|| tonic::Status::invalid_argument("the request is missing the `vote` field"))?;
        let membership = stored_membership_from_proto(header.membership.unwrap_or_default())
            .map_err(|error| tonic::Status::invalid_argument(error.to_string()))?;
        let last_log_id = header.last_log_id.as_ref().map(log_id_from_proto);
        let meta = SnapshotMeta { last_log_id, last_membership: membership };
        let snapshot = Snapshot { meta, snapshot: info };
        let answer = self.raft.install_full_snapshot(vote_from_proto(vote), snapshot).await.map_err(stopped)?;
        Ok(internal::SnapshotResponse { vote: Some(vote_to_proto(&answer.vote)) })
    }
}

fn stopped(error: impl std::fmt::Display) -> tonic::Status {
    tonic::Status::unavailable(format!("consensus has stopped on this node: {error}"))
}
