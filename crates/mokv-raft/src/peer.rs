//! Typed RPCs between the nodes of a cluster.
//!
//! A node sends RPCs through a [`PeerNetwork`] and handles them in
//! `mokv_node::peer_service::PeerService`. In production the transport is gRPC (`mokv_api::peer`). The
//! simulator delivers the messages itself and injects delays, loss and partitions.

use std::collections::BTreeMap;
use std::error::Error;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{io, iter};

use futures_util::Stream;
use itertools::Itertools;
use mokv_base::environment::mutants::mutant;
use mokv_base::problems::{self, Problem};
use mokv_base::types::NodeId;
use mokv_base::types::error::RequestError;
use mokv_proto::internal::{
    self, AppendRequest, AppendResponse, ConfirmRequest, ConfirmResponse, ForwardRequest, ForwardResponse,
    IdentifyRequest, IdentifyResponse, SnapshotChunk, SnapshotResponse,
};
use mokv_tls::TlsError;
use tokio::sync::watch;
use tokio::time::timeout;
use tonic::Status;

use crate::identity::incarnation::{self, IncarnationHistory, Start, Starts};

/// A boxed stream of messages. A stream from a remote node ends if the connection drops.
pub type MessageStream<T> = Pin<Box<dyn Stream<Item = T> + Send + 'static>>;

/// A stream of responses that ends after the first error.
pub type AnswerStream<T> = MessageStream<Result<T, Status>>;

/// Invokes the macro `$with` with the list of all unary RPCs between nodes.
///
/// RPCs under `members` are restricted to members of the same cluster. RPCs under `anybody` are open to any node.
#[macro_export]
macro_rules! questions {
    ($with:ident) => {
        $with! {
            members {
                /// Requests a Raft vote or pre-vote.
                vote: Vote(VoteRequest) -> VoteResponse,
                /// Requests that the target node take over leadership.
                transfer_leader: TransferLeader(LeaderTransferRequest) -> LeaderTransferResponse,
                /// Requests a change to the cluster membership.
                admin: Admin(AdminRequest) -> AdminResponse,
                /// Fetches a peer's view of the caller's Raft state, so that a restarted node can detect lost data.
                greet: Greet(GreetRequest) -> GreetResponse,
                /// Tests the link to a voter, and exchanges health data with it.
                ping: Ping(PingRequest) -> PingResponse,
                /// Fetches a node's health report and recent events.
                report: Report(ReportRequest) -> ReportResponse,
                /// Fetches the leader's knowledge of the continuous backup.
                backup: Backup(BackupRequest) -> BackupResponse,
                /// Shares Redis scripts and scan cursors between nodes.
                redis: Redis(RedisRequest) -> RedisResponse,
                /// Shares when logins were last used.
                logins: Logins(LoginUses) -> LoginUses,
            }
            anybody {
                /// Fetches a node's identity.
                identify: Identify(IdentifyRequest) -> IdentifyResponse,
                /// Requests that the target node join the caller's cluster.
                adopt: Adopt(AdoptRequest) -> AdoptResponse,
                /// Exchanges bootstrap state with a node while a new cluster is being formed.
                form: Form(FormRequest) -> FormResponse,
                /// Asks the leader to let the caller join, or to record the caller's client URLs.
                announce: Announce(AnnounceRequest) -> AnnounceResponse,
                /// Tells a node that it is a member of the caller's cluster. This keeps the node from serving clients
                /// as a separate single-node cluster.
                claim: Claim(ClaimRequest) -> ClaimResponse,
            }
        }
    };
}
pub use questions;

macro_rules! define_questions {
    (
        members { $($(#[$doc:meta])* $ask:ident: $Kind:ident($Request:ident) -> $Response:ident,)* }
        anybody { $($(#[$open_doc:meta])* $open_ask:ident: $OpenKind:ident($OpenRequest:ident) -> $OpenResponse:ident,)* }
    ) => {
        /// A unary request from one node to another.
        #[derive(Debug, Clone)]
        pub enum Question {
            $($(#[$doc])* $Kind(internal::$Request),)*
            $($(#[$open_doc])* $OpenKind(internal::$OpenRequest),)*
        }

        /// The response to a [`Question`]. Each variant matches the request variant of the same name.
        #[derive(Debug, Clone)]
        #[expect(clippy::large_enum_variant, reason = "responses are short-lived and rarely moved")]
        pub enum Answer {
            $($(#[$doc])* $Kind(internal::$Response),)*
            $($(#[$open_doc])* $OpenKind(internal::$OpenResponse),)*
        }

        impl Question {
            /// Returns the name of the RPC.
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$Kind(_) => stringify!($Kind),)*
                    $(Self::$OpenKind(_) => stringify!($OpenKind),)*
                }
            }

            /// Returns `true` if only members of the same cluster may send this request.
            pub fn is_for_members(&self) -> bool {
                match self {
                    $(Self::$Kind(_) => true,)*
                    $(Self::$OpenKind(_) => false,)*
                }
            }
        }

        impl dyn Peer {
            $(answered!($(#[$doc])* $ask: $Kind($Request) -> $Response);)*
            $(answered!($(#[$open_doc])* $open_ask: $OpenKind($OpenRequest) -> $OpenResponse);)*
        }
    };
}

macro_rules! answered {
    ($(#[$doc:meta])* $ask:ident: $Kind:ident($Request:ident) -> $Response:ident) => {
        $(#[$doc])*
        ///
        /// # Errors
        ///
        /// Returns the same errors as [`Peer::ask`].
        pub async fn $ask(&self, request: internal::$Request) -> Result<internal::$Response, Status> {
            match self.ask(Question::$Kind(request)).await? {
                Answer::$Kind(answer) => Ok(answer),
                other => Err(Status::internal(format!("the response type does not match the request: {other:?}"))),
            }
        }
    };
}

questions!(define_questions);

impl dyn Peer {
    /// Fetches the peer's identity, and gives up after `limit`.
    pub async fn identify_within(&self, limit: Duration) -> Result<IdentifyResponse, Status> {
        let answer = timeout(limit, self.identify(IdentifyRequest {})).await;
        answer.unwrap_or_else(|_| Err(Status::deadline_exceeded(format!("no answer in {limit:?}"))))
    }
}

/// Returns `true` if the RPC failed with "connection refused", meaning that the host is up but no node is listening.
pub fn is_refused(status: &Status) -> bool {
    let causes = iter::successors(status.source(), |&error| error.source());
    let mut failures = causes.filter_map(|cause| cause.downcast_ref::<io::Error>());
    failures.any(|error| error.kind() == io::ErrorKind::ConnectionRefused)
}

/// Explains a failed RPC if one of the two nodes does not accept the other, usually because of a certificate.
pub fn refusal(status: &Status) -> Option<String> {
    let mut causes = iter::successors(status.source(), |&error| error.source());
    let is_refused = matches!(status.code(), tonic::Code::Unauthenticated | tonic::Code::PermissionDenied);
    let by_this_node = causes.find_map(|cause| cause.downcast_ref::<TlsError>()).map(ToString::to_string);
    by_this_node.or_else(|| is_refused.then(|| format!("it answers: {}", status.message())))
}

/// The RPC interface between nodes. See `peer.proto` for the meaning of each call.
///
/// An undeliverable call fails with [`tonic::Code::Unavailable`]. Callers enforce their own timeouts by dropping the
/// future or stream.
#[tonic::async_trait]
pub trait Peer: Send + Sync + 'static {
    /// Streams log entries or heartbeats to the peer. Responses arrive in request order.
    async fn append(&self, requests: MessageStream<AppendRequest>) -> Result<AnswerStream<AppendResponse>, Status>;
    /// Sends a complete snapshot as a stream of chunks.
    async fn snapshot(&self, chunks: MessageStream<SnapshotChunk>) -> Result<SnapshotResponse, Status>;
    /// Forwards client requests from a follower to the leader.
    async fn forward(&self, requests: MessageStream<ForwardRequest>) -> Result<AnswerStream<ForwardResponse>, Status>;
    /// Asks the peer to confirm the current term. Responses arrive in request order.
    async fn confirm(&self, requests: MessageStream<ConfirmRequest>) -> Result<AnswerStream<ConfirmResponse>, Status>;
    /// Sends a unary request. `dyn Peer` also provides a typed method for each [`Question`] variant.
    async fn ask(&self, question: Question) -> Result<Answer, Status>;
}

/// The kind of traffic on a connection between nodes. Each kind has its own connection, so that large transfers cannot
/// delay heartbeats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConnectionClass {
    /// Log replication.
    Log,
    /// Heartbeats, votes and leadership transfers.
    Heartbeat,
    /// Confirmation rounds.
    Confirm,
    /// The connection for snapshot transfers. It also carries the large pings that test whether large packets reach the
    /// peer. Their responses are small.
    Snapshot,
    /// The connection for forwarding client requests to the leader. It also carries join and admin requests.
    Forward,
    /// Large pings that the receiver echoes, to test both directions of a link. This connection is opened on demand.
    Echo,
}

impl ConnectionClass {
    /// Returns whether such a connection runs on the consensus thread. The others carry the requests of clients.
    pub fn is_for_consensus(self) -> bool {
        !matches!(self, Self::Confirm | Self::Forward)
    }
}

/// The destination of an RPC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RpcTarget {
    /// ID of the destination node, or `None` if only its address is known. Use [`Question::Identify`] to look up the
    /// ID. Only a call with an ID may use the host's last good address while lookups are slow or fail.
    pub node_id: Option<NodeId>,
    /// The node's RPC address as `host:port`, or its peer URL.
    pub rpc_addr: String,
}

/// Metadata that identifies the sender and intended recipient of an RPC. The receiver validates it before processing
/// the request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The sender's cluster ID.
    pub cluster_id: String,
    /// The sender's node ID.
    pub from: NodeId,
    /// The intended recipient's node ID.
    pub to: NodeId,
    /// IDs of the sender's most recent startups. The recipient uses them to detect a sender that runs on an old copy of
    /// its data directory.
    pub start: IncarnationHistory,
    /// ID of the recipient's most recent startup, as far as the sender knows.
    pub known: Option<Start>,
}

impl Envelope {
    /// Checks that the RPC is addressed to the given cluster and node.
    ///
    /// # Errors
    ///
    /// Returns `FAILED_PRECONDITION` with the expected and actual IDs if they do not match.
    pub fn check(&self, cluster_id: Option<&str>, node_id: NodeId) -> Result<(), Status> {
        match cluster_id {
            _ if mutant!(EnvelopeIgnored) => Ok(()),
            None => Err(Status::failed_precondition(format!(
                "node {node_id} has not joined a cluster yet, but received a request from node {} of cluster {}",
                self.from, self.cluster_id
            ))),
            Some(ours) if ours != self.cluster_id => Err(Status::failed_precondition(format!(
                "node {node_id} belongs to cluster {ours}, but received a request from cluster {} (node {}): two clusters share an address",
                self.cluster_id, self.from
            ))),
            Some(_) if self.to != node_id => Err(Status::failed_precondition(format!(
                "this is node {node_id}, not node {}: the node that had this address was replaced",
                self.to
            ))),
            Some(_) => Ok(()),
        }
    }
}

/// Explains why the nodes `names` are refused as peers, and how to upgrade them.
pub fn too_old(names: &str) -> String {
    format!(
        "the build of {names} is too old, because it predates fd0b142. Save a snapshot, stop all nodes and start all on \
         this build, or first roll the cluster to fd0b142. docs/upgrading.md has the details"
    )
}

/// The local node's identity, used to send and validate RPCs.
#[derive(Debug, Clone)]
pub struct Caller {
    /// The local node's ID.
    pub node_id: NodeId,
    /// The local node's cluster ID, or `None` until it joins a cluster.
    pub cluster_id: watch::Receiver<Option<String>>,
    /// Tracks the latest known startup of every node. Used to detect a node that was restarted from an old copy of its
    /// data directory.
    pub starts: Starts,
    /// The names of the members whose build is too old. Their calls and responses are refused.
    pub older_members: watch::Sender<BTreeMap<NodeId, String>>,
}

impl Caller {
    /// Builds the identifying metadata for an RPC to node `to`.
    pub fn envelope(&self, to: NodeId) -> Envelope {
        let cluster_id = self.cluster_id.borrow().clone().unwrap_or_default();
        let (start, known) = (self.starts.own().clone(), self.starts.known(to));
        Envelope { cluster_id, from: self.node_id, to, start, known }
    }

    /// Validates the sender and recipient of an incoming RPC.
    ///
    /// # Errors
    ///
    /// - Any error from [`Envelope::check`].
    /// - `FAILED_PRECONDITION` if the sender's build is too old.
    /// - `DATA_LOSS` if the sender's data directory is stale. The sender must shut down.
    /// - `UNAVAILABLE` if this node's data directory is stale. This node must shut down.
    pub fn admit(&self, envelope: &Envelope) -> Result<(), Status> {
        envelope.check(self.cluster_id.borrow().as_deref(), self.node_id)?;
        self.check_build(envelope.from).map_err(Status::failed_precondition)?;
        if let Some(known) = envelope.known {
            self.starts.hear_of_self(envelope.from, known);
        }
        self.check_takes_part()?;
        self.starts.hear(envelope.from, &envelope.start).map_err(|contradiction| {
            problems::report(
                Problem::RefusedPeer,
                format_args!(
                    "rejected a request from node {}, which runs on an old copy of its data directory: {contradiction}",
                    envelope.from
                ),
            );
            Status::data_loss(incarnation::old_copy(self.node_id, contradiction))
        })
    }

    fn check_build(&self, peer: NodeId) -> Result<(), String> {
        self.older_members.borrow().get(&peer).map_or(Ok(()), |name| Err(too_old(name)))
    }

    /// Fails with the names of the members whose build is too old, if there are any.
    pub fn check_no_older_member(&self) -> Result<(), String> {
        let older = self.older_members.borrow();
        if older.is_empty() { Ok(()) } else { Err(too_old(&older.values().join(", "))) }
    }

    /// Checks that no peer has rejected this node for having a stale data directory. RPC handlers should repeat this
    /// check after waiting.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if this node has been rejected and is about to shut down.
    pub fn check_takes_part(&self) -> Result<(), Status> {
        match *self.starts.refused().borrow() {
            None => Ok(()),
            Some(_) => Err(Status::unavailable(format!(
                "node {} is shutting down because its data directory is stale; see its log",
                self.node_id
            ))),
        }
    }

    /// Validates the incarnation that node `from` reported in a response.
    ///
    /// # Errors
    ///
    /// Returns `UNAVAILABLE` if that node is running from a stale copy of its data directory, or if its build is too
    /// old. The response must then be ignored.
    pub fn admit_answer(&self, from: NodeId, start: &IncarnationHistory) -> Result<(), Status> {
        self.check_build(from).map_err(Status::unavailable)?;
        self.starts.hear(from, start).map_err(|contradiction| {
            problems::report(Problem::RefusedPeer, format_args!("ignored a response from node {from}, which runs on an old copy of its data directory: {contradiction}"));
            Status::unavailable(format!("node {from} is running on an old copy of its data directory: {contradiction}"))
        })
    }

    /// Inspects an error from a peer. `DATA_LOSS` means that this node's data directory is stale, and triggers a
    /// shutdown.
    pub fn note_refusal(&self, status: &Status) {
        if status.code() == tonic::Code::DataLoss {
            self.starts.refuse(status.message());
        }
    }
}

/// A transport for RPCs to other nodes.
pub trait PeerNetwork: Send + Sync + 'static {
    /// Returns a client for RPCs from `caller` to `target`. The client connects lazily and reconnects on the next call
    /// after a failure.
    fn peer(&self, caller: &Caller, target: &RpcTarget, class: ConnectionClass) -> Arc<dyn Peer>;

    /// Forces a new connection the next time a client for `target` and `class` is requested. Calls in progress keep
    /// using the old connection.
    fn reconnect(&self, _target: &RpcTarget, _class: ConnectionClass) {}

    /// Returns fallback addresses for a node, in order of preference. These are tried after the address in the
    /// membership.
    fn addresses_of(&self, _node_id: NodeId) -> Vec<String> {
        Vec::new()
    }

    /// Returns the current peer URLs of a member started with etcd's flags.
    fn peer_urls_of(&self, _node_id: NodeId) -> Option<Vec<String>> {
        None
    }

    /// Returns all addresses to try for a node: first the address in the membership, then any different fallback
    /// addresses. Peer URLs replace both, because the caller's copy of the membership may be outdated.
    fn all_addresses_of(&self, node_id: NodeId, of_membership: &str) -> Vec<String> {
        if let Some(urls) = self.peer_urls_of(node_id) {
            return urls;
        }
        let others = self.addresses_of(node_id).into_iter().filter(|other| other != of_membership);
        [of_membership.to_owned()].into_iter().chain(others).collect()
    }
}

/// Converts a timeout to whole milliseconds for the wire, saturating at `u32::MAX`.
pub fn millis(duration: Duration) -> u32 {
    u32::try_from(duration.as_millis()).unwrap_or(u32::MAX)
}

/// Converts a membership change error to a gRPC status. The inverse of [`admin_error`].
pub fn admin_status(error: &RequestError) -> Status {
    let message = error.to_string();
    match error {
        RequestError::Refused(_) => Status::failed_precondition(message),
        RequestError::NotFound(_) => Status::not_found(message),
        RequestError::Invalid(_) => Status::invalid_argument(message),
        RequestError::OutcomeUnknown { reason } => Status::unknown(reason.clone()),
        RequestError::Unavailable { reason } => Status::unavailable(reason.clone()),
        _ => Status::unavailable(message),
    }
}

/// Converts the leader's gRPC status for a failed membership change back into a `RequestError`.
pub fn admin_error(status: &Status) -> RequestError {
    let message = status.message().to_owned();
    match status.code() {
        tonic::Code::FailedPrecondition => RequestError::Refused(message),
        tonic::Code::NotFound => RequestError::NotFound(message),
        tonic::Code::InvalidArgument => RequestError::Invalid(message),
        tonic::Code::Unknown => RequestError::OutcomeUnknown { reason: message },
        _ => RequestError::Unavailable { reason: message },
    }
}

/// Returns the caller `node_id` of a made-up cluster, for the tests of this and higher crates.
#[doc(hidden)]
pub fn test_caller(node_id: NodeId, numbers: &[u64]) -> Caller {
    let own = numbers.iter().fold(IncarnationHistory::default(), |incarnations, number| incarnations.next(*number));
    let starts = Starts::new(node_id, own, mokv_store::Store::new());
    Caller { node_id, cluster_id: watch::channel(Some("a".into())).1, starts, older_members: Default::default() }
}

#[cfg(test)]
mod tests {
    use super::{test_caller as caller, *};

    #[test]
    fn admin_errors_round_trip() {
        let errors = [
            RequestError::Refused("no quorum".into()),
            RequestError::NotFound("no member".into()),
            RequestError::Invalid("no address".into()),
            RequestError::OutcomeUnknown { reason: "lost".into() },
            RequestError::Unavailable { reason: "stopping".into() },
        ];
        for error in errors {
            assert_eq!(admin_error(&admin_status(&error)), error);
        }
    }

    #[test]
    fn a_misdelivered_call_is_refused() {
        let envelope =
            Envelope { cluster_id: "a".into(), from: 1, to: 2, start: IncarnationHistory::default(), known: None };
        assert!(envelope.check(Some("a"), 2).is_ok());
        for (cluster_id, node_id) in [(Some("b"), 2), (Some("a"), 3), (None, 2)] {
            let refused = envelope.check(cluster_id, node_id).expect_err("misdelivered");
            assert_eq!(refused.code(), tonic::Code::FailedPrecondition);
        }
    }

    #[test]
    fn calls_and_responses_of_an_older_member_are_refused() {
        let (own, old) = (caller(1, &[11]), caller(2, &[21]));
        own.older_members.send_replace([(2, "node-2".into())].into());
        for refused in [own.admit(&old.envelope(1)), own.admit_answer(2, old.starts.own())] {
            assert_eq!(refused.expect_err("an older member").message(), too_old("node-2"));
        }
        own.admit(&caller(3, &[31]).envelope(1)).expect("another member");
    }

    #[test]
    fn stale_copy_stops_after_peer_rejects_it() {
        let (now, copy, witness) = (caller(1, &[11, 12]), caller(1, &[11, 13]), caller(2, &[21]));
        witness.admit(&now.envelope(2)).expect("the first incarnation seen should be accepted");
        let refused = witness.admit(&copy.envelope(2)).expect_err("a copy");
        assert_eq!(refused.code(), tonic::Code::DataLoss);
        witness.admit_answer(1, copy.starts.own()).expect_err("responses from a stale copy should be rejected");
        copy.note_refusal(&refused);
        assert!(copy.starts.refused().borrow().is_some());
        copy.admit(&caller(3, &[31]).envelope(1)).expect_err("a stale copy should reject all requests");
        now.admit(&witness.envelope(1)).expect("the original node should be unaffected");
    }

    #[test]
    fn stale_copy_stops_when_caller_knows_newer_incarnation() {
        let (now, copy, witness) = (caller(1, &[11, 12]), caller(1, &[11]), caller(2, &[21]));
        witness.admit_answer(1, now.starts.own()).expect("the first incarnation seen should be accepted");
        let refused = copy.admit(&witness.envelope(1)).expect_err("a copy");
        assert_eq!(refused.code(), tonic::Code::Unavailable, "the error must not shut down the caller");
        assert!(copy.starts.refused().borrow().is_some());
    }
}
