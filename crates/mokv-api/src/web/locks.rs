//! Takes and releases locks at `/v1/locks/NAME`.
//!
//! A lock is a queue of keys named `NAME/LEASE`, shared with the Rust client and with etcd's clients. The oldest key holds
//! the lock, and its creation revision is the fencing token.
//!
//! An HTTP request never waits in the queue. It takes the lock only when the queue is empty. A place in the queue would
//! have to be removed when its request is abandoned, and that removal could arrive after a retry has taken the lock.

use std::time::Duration;

use bytes::Bytes;
use mokv_proto::api::compare::{Operator, Target};
use mokv_proto::api::{
    Compare, DeleteRequest, GetLeaseRequest, GetRequest, RequestId, SetRequest, TxnOp, TxnRequest, TxnResponse,
    WatchRequest, WatchResponse, txn_op, txn_result,
};
use prost::Message;
use serde_json::json;
use tokio::time::{Instant, timeout};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::request::Parts;
use tonic::codegen::http::{Method, Response, StatusCode};

use super::caller::HttpCaller;
use super::headers::request_id;
use super::parameters::{Parameters, key_of_path};
use super::problem::Problem;
use super::{not_allowed, respond};

/// Interval at which a waiting request checks that its lease is still alive.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// One lease's claim to a lock.
struct Claim {
    name: String,
    lease_id: u64,
    holder: Bytes,
}

pub(super) async fn answer(caller: &HttpCaller, path: &str, head: &Parts) -> Result<Response<Body>, Problem> {
    let known: &[&str] = match head.method {
        Method::POST => &["lease", "wait", "holder"],
        Method::DELETE => &["lease"],
        _ => return Err(not_allowed("POST, DELETE")),
    };
    let (parameters, id) = (Parameters::parse(head.uri.query(), known)?, request_id(&head.headers)?);
    let holder = Bytes::copy_from_slice(parameters.bytes("holder").unwrap_or_default());
    let claim = Claim { name: key_of_path(path)?, lease_id: parameters.number("lease")?, holder };
    if claim.name.is_empty() || claim.lease_id == 0 {
        return Err(Problem::invalid(
            "a lock needs a name and a lease: /v1/locks/NAME?lease=ID. POST /v1/leases grants one",
        ));
    }
    if head.method == Method::DELETE {
        let delete = DeleteRequest { key: claim.key(), request_id: id, ..DeleteRequest::default() };
        return Ok(respond(&json!({ "released": caller.kv().delete(delete).await?.into_inner().existed })));
    }
    let wait = Duration::from_millis(parameters.millis("wait")?);
    if !wait.is_zero() && id.is_some() {
        return Err(Problem::invalid(
            "mokv-request numbers one write, but a wait may take several: leave one of them out",
        ));
    }
    let began = Instant::now();
    loop {
        let revision = match claim.try_take(caller, id).await? {
            Attempt::Taken { token } => {
                return Ok(respond(
                    &json!({ "key": claim.key(), "lease_id": claim.lease_id.to_string(), "token": token }),
                ));
            }
            Attempt::Held { revision } => revision,
        };
        loop {
            // Fail if the lease has ended, so that its owner does not keep trying with it.
            caller.kv().get_lease(GetLeaseRequest { lease_id: claim.lease_id, ..GetLeaseRequest::default() }).await?;
            let left = wait.saturating_sub(began.elapsed());
            if left.is_zero() {
                let detail = format!("another lease holds the lock, or other keys begin with {}/", claim.name);
                return Err(Problem::new(StatusCode::CONFLICT, "LOCK_HELD", detail));
            }
            if let Ok(deleted) = timeout(left.min(CHECK_INTERVAL), claim.deletion_after(caller, revision)).await {
                break deleted?;
            }
        }
    }
}

/// The result of trying to take a lock.
enum Attempt {
    Taken {
        token: u64,
    },
    /// Another lease held the lock at this revision.
    Held {
        revision: u64,
    },
}

impl Claim {
    fn key(&self) -> String {
        format!("{}/{:x}", self.name, self.lease_id)
    }

    /// Compares the creation revision of every key in the queue.
    fn all_created(&self, operator: Operator, revision: u64) -> Vec<Compare> {
        let (key, range_end) = (format!("{}/", self.name), format!("{}0", self.name));
        vec![Compare { key, range_end, operator: operator.into(), target: Some(Target::CreateRevision(revision)) }]
    }

    /// Takes the lock if it is free. Also succeeds if this lease already holds it.
    async fn try_take(&self, caller: &HttpCaller, id: Option<RequestId>) -> Result<Attempt, Problem> {
        let only = |op| vec![TxnOp { op: Some(op) }];
        let set =
            SetRequest { key: self.key(), value: self.holder.clone(), lease_id: self.lease_id, ..Default::default() };
        let get = || only(txn_op::Op::Get(GetRequest { key: self.key(), ..GetRequest::default() }));
        let compare = self.all_created(Operator::Equal, 0);
        let take = TxnRequest { compare, then: only(txn_op::Op::Set(set)), otherwise: get(), request_id: id };
        let taken = caller.kv().txn(take).await?.into_inner();
        let held = Attempt::Held { revision: taken.revision };
        let Some(token) = create_revision(&taken) else { return Ok(held) };
        if !taken.succeeded {
            // The lease already has a key, for example because this request is a retry. It holds the lock if no key is
            // older.
            let compare = self.all_created(Operator::Greater, token - 1);
            let first =
                caller.kv().txn(TxnRequest { compare, then: get(), ..TxnRequest::default() }).await?.into_inner();
            if create_revision(&first) != Some(token) {
                return Ok(held);
            }
        }
        Ok(Attempt::Taken { token })
    }

    /// Waits until a key of the queue may have been deleted after `revision`.
    async fn deletion_after(&self, caller: &HttpCaller, revision: u64) -> Result<(), Problem> {
        let (prefix, start_revision) = (format!("{}/", self.name), revision + 1);
        let asked = WatchRequest { prefix, start_revision, keys_only: true, no_puts: true, ..WatchRequest::default() };
        let deletion = async {
            let mut watch = caller.stream("/api.KV/Watch", &asked).await?;
            while let Some(fields) = watch.next().await? {
                let changes =
                    WatchResponse::decode(fields.data).map_err(|error| Status::internal(error.to_string()))?;
                if !changes.events.is_empty() {
                    break;
                }
            }
            Ok::<_, Problem>(())
        };
        // If the revision has been compacted, a deletion may have been missed.
        deletion.await.or_else(|problem| if problem.status() == StatusCode::GONE { Ok(()) } else { Err(problem) })
    }
}

/// Returns the creation revision of the key that a transaction wrote or found.
fn create_revision(done: &TxnResponse) -> Option<u64> {
    match done.results.first()?.result.as_ref()? {
        txn_result::Result::Set(set) => Some(set.create_revision),
        txn_result::Result::Get(get) => Some(get.pair.as_ref()?.create_revision),
        _ => None,
    }
}
