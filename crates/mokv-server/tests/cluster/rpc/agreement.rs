//! Checks that unary calls and pipelines produce the same results, by running the same operations on two fresh nodes.

use futures_util::TryStreamExt;
use mokv_proto::api::kv_client::KvClient;
use mokv_proto::api::pipeline_operation::Operation;
use mokv_proto::api::pipeline_result::Result as OperationResult;
use mokv_proto::api::{self, PipelineError};
use proptest::prelude::*;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};
use tonic_types::StatusExt;

use super::pipeline::Stream;
use super::{Running, Setup, of};

/// The result of an operation, with time-dependent fields normalized.
#[derive(Debug, Clone, PartialEq)]
enum Outcome {
    Answer(OperationResult),
    Failed { code: Code, message: String, reason: String },
}

impl Outcome {
    fn of_call(result: Result<OperationResult, Status>) -> Self {
        match result {
            Ok(told) => Self::of_stream(told),
            Err(status) => Self::failed(&status),
        }
    }

    fn of_stream(told: OperationResult) -> Self {
        match told {
            OperationResult::Error(PipelineError { code, message, details }) => {
                Self::failed(&Status::with_details(Code::from(code), message, details))
            }
            told => Self::Answer(timeless(told)),
        }
    }

    fn failed(status: &Status) -> Self {
        let reason = status.get_error_details().error_info().map(|info| info.reason.clone()).unwrap_or_default();
        Self::Failed { code: status.code(), message: status.message().to_owned(), reason }
    }

    /// Clears all revisions. They are not deterministic, because pipelined operations on different keys can run in any
    /// order.
    fn without_revisions(self) -> Self {
        match self {
            Self::Answer(told) => Self::Answer(without_revisions(told)),
            failed @ Self::Failed { .. } => failed,
        }
    }
}

/// Returns all key-value pairs in a result.
fn pairs(told: &mut OperationResult) -> Vec<&mut api::GetResponse> {
    match told {
        OperationResult::Get(found) => vec![found],
        OperationResult::Set(set) => set.previous.iter_mut().collect(),
        OperationResult::Delete(delete) => delete.previous.iter_mut().collect(),
        OperationResult::Txn(txn) => txn_pairs(txn),
        _ => Vec::new(),
    }
}

fn txn_pairs(txn: &mut api::TxnResponse) -> Vec<&mut api::GetResponse> {
    use api::txn_result::Result;
    let results = txn.results.iter_mut().filter_map(|result| result.result.as_mut());
    let pairs = results.map(|result| match result {
        Result::Get(found) => found.pair.iter_mut().collect(),
        Result::Set(set) => set.previous.iter_mut().collect(),
        Result::Delete(delete) => delete.previous.iter_mut().collect(),
        Result::List(list) => list.pairs.iter_mut().collect(),
        Result::Txn(txn) => txn_pairs(txn),
        Result::DeleteRange(_) => Vec::new(),
    });
    pairs.flatten().collect()
}

fn timeless(mut told: OperationResult) -> OperationResult {
    for pair in pairs(&mut told) {
        pair.ttl_ms = pair.ttl_ms.min(1);
    }
    if let OperationResult::GetLease(lease) = &mut told {
        lease.remaining_ms = lease.remaining_ms.min(1);
    }
    told
}

fn without_revisions(mut told: OperationResult) -> OperationResult {
    for pair in pairs(&mut told) {
        (pair.revision, pair.create_revision, pair.mod_revision) = (0, 0, 0);
    }
    match &mut told {
        OperationResult::Set(set) => without_set_revisions(set),
        OperationResult::Delete(delete) => (delete.revision, delete.mod_revision) = (0, 0),
        OperationResult::DeleteRange(range) => range.revision = 0,
        OperationResult::Increment(sum) => (sum.revision, sum.create_revision) = (0, 0),
        OperationResult::Txn(txn) => without_txn_revisions(txn),
        OperationResult::Count(count) => count.revision = 0,
        OperationResult::GrantLease(lease) => lease.revision = 0,
        OperationResult::RevokeLease(lease) => lease.revision = 0,
        _ => {}
    }
    told
}

fn without_set_revisions(set: &mut api::SetResponse) {
    (set.revision, set.create_revision, set.mod_revision) = (0, 0, 0);
}

fn without_txn_revisions(txn: &mut api::TxnResponse) {
    use api::txn_result::Result;
    txn.revision = 0;
    for result in txn.results.iter_mut().filter_map(|result| result.result.as_mut()) {
        match result {
            Result::Set(set) => without_set_revisions(set),
            Result::Delete(delete) => (delete.revision, delete.mod_revision) = (0, 0),
            Result::DeleteRange(range) => range.revision = 0,
            Result::Txn(txn) => without_txn_revisions(txn),
            Result::Get(_) | Result::List(_) => {}
        }
    }
}

/// The session and lease IDs that a node has generated. IDs differ between nodes, so test operations refer to them by
/// 1-based index.
#[derive(Default)]
struct Chosen {
    sessions: Vec<u64>,
    leases: Vec<u64>,
}

impl Chosen {
    /// Replaces the session and lease indexes in an operation with this node's actual IDs.
    fn put_into(&self, mut operation: Operation) -> Operation {
        let (request_id, lease_id) = match &mut operation {
            Operation::Set(set) => (set.request_id.as_mut(), Some(&mut set.lease_id)),
            Operation::Delete(delete) => (delete.request_id.as_mut(), None),
            Operation::DeleteRange(range) => (range.request_id.as_mut(), None),
            Operation::Increment(increment) => (increment.request_id.as_mut(), None),
            Operation::Txn(txn) => (txn.request_id.as_mut(), None),
            Operation::RevokeLease(revoke) => (None, Some(&mut revoke.lease_id)),
            Operation::GetLease(get) => (None, Some(&mut get.lease_id)),
            Operation::Get(_) | Operation::Count(_) | Operation::OpenSession(_) | Operation::GrantLease(_) => {
                (None, None)
            }
        };
        let at = |ids: &[u64], place: u64| place.checked_sub(1).and_then(|at| ids.get(at as usize).copied());
        if let Some(id) = request_id {
            id.client_id = at(&self.sessions, id.client_id).unwrap_or(id.client_id);
        }
        if let Some(id) = lease_id {
            *id = at(&self.leases, *id).unwrap_or(*id);
        }
        operation
    }

    /// Records any new session or lease ID in `outcome`, and normalizes the IDs so that results from different nodes
    /// can be compared.
    fn take_from(&mut self, operation: &Operation, outcome: Outcome) -> Outcome {
        let Outcome::Answer(mut told) = outcome else { return outcome };
        match (operation, &mut told) {
            (_, OperationResult::OpenSession(opened)) => self.sessions.push(std::mem::take(&mut opened.client_id)),
            (Operation::GrantLease(asked), OperationResult::GrantLease(granted)) if asked.lease_id == 0 => {
                self.leases.push(std::mem::take(&mut granted.lease_id));
            }
            _ => {}
        }
        let name = |id: &mut u64| {
            let place = self.leases.iter().position(|lease| lease == id);
            *id = place.map_or(*id, |place| u64::MAX - place as u64);
        };
        if let OperationResult::GetLease(lease) = &mut told {
            name(&mut lease.lease_id);
        }
        pairs(&mut told).into_iter().for_each(|pair| name(&mut pair.lease_id));
        Outcome::Answer(told)
    }
}

async fn call(kv: &mut KvClient<Channel>, operation: Operation) -> Result<OperationResult, Status> {
    match operation {
        Operation::Get(get) => kv.get(get).await.map(Response::into_inner).map(OperationResult::Get),
        Operation::Set(set) => kv.set(set).await.map(Response::into_inner).map(OperationResult::Set),
        Operation::Delete(delete) => kv.delete(delete).await.map(Response::into_inner).map(OperationResult::Delete),
        Operation::DeleteRange(range) => {
            kv.delete_range(range).await.map(Response::into_inner).map(OperationResult::DeleteRange)
        }
        Operation::Increment(add) => kv.increment(add).await.map(Response::into_inner).map(OperationResult::Increment),
        Operation::Txn(txn) => kv.txn(txn).await.map(Response::into_inner).map(OperationResult::Txn),
        Operation::Count(count) => kv.count(count).await.map(Response::into_inner).map(OperationResult::Count),
        Operation::OpenSession(open) => {
            kv.open_session(open).await.map(Response::into_inner).map(OperationResult::OpenSession)
        }
        Operation::GrantLease(grant) => {
            kv.grant_lease(grant).await.map(Response::into_inner).map(OperationResult::GrantLease)
        }
        Operation::RevokeLease(revoke) => {
            kv.revoke_lease(revoke).await.map(Response::into_inner).map(OperationResult::RevokeLease)
        }
        Operation::GetLease(get) => kv.get_lease(get).await.map(Response::into_inner).map(OperationResult::GetLease),
    }
}

fn key() -> impl Strategy<Value = String> {
    // Occasionally generate the empty key, which the server rejects.
    prop_oneof![1 => Just(""), 8 => Just("a"), 8 => Just("ab"), 8 => Just("b"), 4 => Just("ö")].prop_map(str::to_owned)
}

fn value() -> impl Strategy<Value = bytes::Bytes> {
    prop_oneof![Just("1"), Just("2"), Just("-7"), Just("text"), Just("")].prop_map(bytes::Bytes::from)
}

/// Generates an optional write condition. Nonzero revisions are used only if `exact` is set, because they require
/// operations to run one at a time.
fn condition(exact: bool) -> impl Strategy<Value = Option<api::Condition>> {
    use api::condition::Is;
    let is = prop_oneof![
        Just(Is::Absent(true)),
        Just(Is::Present(true)),
        Just(Is::Present(false)),
        (0..if exact { 30_u64 } else { 1 }).prop_map(Is::ModRevision),
    ];
    prop_oneof![3 => Just(None), 1 => is.prop_map(|is| Some(api::Condition { is: Some(is) }))]
}

fn request_id(exact: bool) -> BoxedStrategy<Option<api::RequestId>> {
    if !exact {
        return Just(None).boxed();
    }
    let id = (0..3_u64, 0..8_u64, 1..3_u64).prop_map(|(client_id, sequence, first_unanswered)| api::RequestId {
        client_id,
        sequence,
        first_unanswered,
    });
    prop_oneof![3 => Just(None), 1 => id.prop_map(Some)].boxed()
}

prop_compose! {
    fn set(exact: bool)(
        key in key(),
        value in value(),
        condition in condition(exact),
        request_id in request_id(exact),
        ttl_ms in prop_oneof![4 => Just(0_u64), 1 => Just(1_000_000), 1 => Just(u64::MAX)],
        lease_id in prop_oneof![6 => Just(0_u64), 1 => 1..4_u64],
        return_previous: bool,
        keep_ttl in prop::bool::weighted(0.2),
        keep_value in prop::bool::weighted(0.1),
    ) -> api::SetRequest {
        api::SetRequest {
            key, value, request_id, ttl_ms, lease_id, condition, return_previous, keep_ttl, keep_value,
            ..api::SetRequest::default()
        }
    }
}

prop_compose! {
    fn delete(exact: bool)(
        key in key(),
        condition in condition(exact),
        request_id in request_id(exact),
        return_previous: bool,
    ) -> api::DeleteRequest {
        api::DeleteRequest { key, request_id, condition, return_previous }
    }
}

prop_compose! {
    fn delete_range(exact: bool)(
        prefix in key(),
        end in prop_oneof![2 => Just(""), 1 => Just("ab")],
        all in prop::bool::weighted(0.1),
        request_id in request_id(exact),
    ) -> api::DeleteRangeRequest {
        api::DeleteRangeRequest { prefix, start: String::new(), end: end.into(), request_id, all }
    }
}

prop_compose! {
    fn get(exact: bool)(
        key in key(),
        local in prop::bool::weighted(0.3),
        revision in if exact { (0..20_u64).boxed() } else { Just(0).boxed() },
        consistency in prop_oneof![8 => 0..3_i32, 1 => Just(9)],
    ) -> api::GetRequest {
        // Use local reads only for the latest revision, because a local read of a future revision would block.
        let consistency = if local && revision == 0 { 1 } else if consistency == 1 { 0 } else { consistency };
        api::GetRequest { key, consistency, revision, ..Default::default() }
    }
}

fn compare() -> impl Strategy<Value = api::Compare> {
    use api::compare::Target;
    let target = prop_oneof![
        (0..3_u64).prop_map(Target::Version),
        value().prop_map(Target::Value),
        (0..3_u64).prop_map(Target::LeaseId),
    ];
    let range_end = prop_oneof![4 => Just(""), 1 => Just("b"), 1 => Just("\0")];
    (key(), range_end, 0..5_i32, target).prop_map(|(key, range_end, operator, target)| api::Compare {
        key,
        range_end: range_end.into(),
        operator,
        target: Some(target),
    })
}

fn txn(exact: bool) -> impl Strategy<Value = api::TxnRequest> {
    use api::txn_op::Op;
    let set = (key(), value(), any::<bool>()).prop_map(|(key, value, return_previous)| {
        Op::Set(api::SetRequest { key, value, return_previous, ..Default::default() })
    });
    let delete = key().prop_map(|key| Op::Delete(api::DeleteRequest { key, ..Default::default() }));
    let range = key().prop_map(|prefix| Op::DeleteRange(api::DeleteRangeRequest { prefix, ..Default::default() }));
    let get = key().prop_map(|key| Op::Get(api::GetRequest { key, ..Default::default() }));
    let list = (key(), 0..3_u64, any::<bool>(), any::<bool>()).prop_map(|(prefix, limit, keys_only, reverse)| {
        Op::List(api::ListRequest { prefix, limit, keys_only, reverse, ..Default::default() })
    });
    let leaf = prop_oneof![3 => set, 1 => delete, 1 => range, 2 => get, 1 => list];
    let op = leaf.prop_recursive(2, 8, 3, |inner| {
        let ops = prop::collection::vec(inner.prop_map(|op| api::TxnOp { op: Some(op) }), 0..3);
        (prop::collection::vec(compare(), 0..2), ops.clone(), ops).prop_map(|(compare, then, otherwise)| {
            Op::Txn(api::TxnRequest { compare, then, otherwise, request_id: None })
        })
    });
    let ops = || prop::collection::vec(op.clone().prop_map(|op| api::TxnOp { op: Some(op) }), 0..4);
    (prop::collection::vec(compare(), 0..3), ops(), ops(), request_id(exact))
        .prop_map(|(compare, then, otherwise, request_id)| api::TxnRequest { compare, then, otherwise, request_id })
}

fn increment(exact: bool) -> impl Strategy<Value = api::IncrementRequest> {
    let delta = prop_oneof![4 => -9..10_i64, 1 => Just(i64::MAX)];
    (key(), delta, request_id(exact)).prop_map(|(key, delta, request_id)| api::IncrementRequest {
        key,
        delta,
        request_id,
        ttl_ms: 0,
    })
}

fn operation(exact: bool) -> impl Strategy<Value = Operation> {
    prop_oneof![
        6 => set(exact).prop_map(Operation::Set),
        3 => delete(exact).prop_map(Operation::Delete),
        1 => delete_range(exact).prop_map(Operation::DeleteRange),
        6 => get(exact).prop_map(Operation::Get),
        3 => increment(exact).prop_map(Operation::Increment),
        3 => txn(exact).prop_map(Operation::Txn),
        1 => key().prop_map(|prefix| Operation::Count(api::CountRequest { prefix, ..Default::default() })),
        1 => (1..4_u64).prop_map(|lease_id| {
            Operation::RevokeLease(api::RevokeLeaseRequest { lease_id, request_id: None })
        }),
    ]
}

/// Generates a lease or session operation. These must be sent on their own, because a pipeline does not order them
/// relative to other operations.
fn apart() -> impl Strategy<Value = Operation> {
    let ttl_ms = prop_oneof![5 => Just(1_000_000_u64), 1 => Just(5)];
    prop_oneof![
        2 => (0..4_u64, ttl_ms).prop_map(|(lease_id, ttl_ms)| {
            Operation::GrantLease(api::GrantLeaseRequest { ttl_ms, lease_id, request_id: None })
        }),
        1 => (0..4_u64).prop_map(|lease_id| {
            Operation::GetLease(api::GetLeaseRequest { lease_id, keys: true, ..Default::default() })
        }),
        1 => Just(Operation::OpenSession(api::OpenSessionRequest {})),
    ]
}

/// Runs the operations through a pipeline on one node and as unary calls on another, and asserts that the results
/// match.
async fn compare_ways(messages: Vec<Vec<Operation>>, exact: bool) {
    let (by_call, by_stream) = (Running::start(Setup::default()).await, Running::start(Setup::default()).await);
    let mut kv = by_call.kv().await;
    let mut stream = Stream::open(&mut by_stream.kv().await).await;
    let seen = |outcome: Outcome| if exact { outcome } else { outcome.without_revisions() };
    let (mut of_calls, mut of_stream) = (Chosen::default(), Chosen::default());
    for message in messages {
        let operations: Vec<_> = message.iter().map(|operation| of(of_stream.put_into(operation.clone()))).collect();
        let streamed = stream.run(operations).await;
        for (operation, told) in message.into_iter().zip(streamed) {
            let called = Outcome::of_call(call(&mut kv, of_calls.put_into(operation.clone())).await);
            let called = of_calls.take_from(&operation, called);
            let streamed = of_stream.take_from(&operation, Outcome::of_stream(told));
            assert_eq!(seen(streamed), seen(called), "{operation:?}");
        }
    }
    let stats = |server: &Running| {
        let stats = server.node.store().stats();
        (stats.revision, stats.keys, stats.sessions)
    };
    assert_eq!(stats(&by_call), stats(&by_stream));
    let get = Operation::Get(api::GetRequest::default());
    let (called, streamed) = (all(&by_call).await.into_iter(), all(&by_stream).await.into_iter());
    let called = called.map(|pair| seen(of_calls.take_from(&get, pair)));
    assert!(called.eq(streamed.map(|pair| seen(of_stream.take_from(&get, pair)))));
}

/// Lists all key-value pairs on a node.
async fn all(server: &Running) -> Vec<Outcome> {
    let pairs = server.kv().await.list(api::ListRequest::default()).await.expect("list").into_inner();
    let pairs: Vec<api::GetResponse> = pairs.try_collect().await.expect("pairs");
    pairs.into_iter().map(|pair| Outcome::of_stream(OperationResult::Get(pair))).collect()
}

fn run(messages: Vec<Vec<Operation>>, exact: bool) {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("runtime");
    runtime.block_on(compare_ways(messages, exact));
}

proptest! {
    // Run only a few cases, because each one starts two nodes on a real disk.
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]

    /// With one operation per message, pipelines and unary calls return identical results, including revisions and
    /// errors.
    #[test]
    fn sequential_pipeline_matches_unary_calls(
        operations in prop::collection::vec(prop_oneof![6 => operation(true), 1 => apart()], 1..120),
    ) {
        run(operations.into_iter().map(|operation| vec![operation]).collect(), true);
    }

    /// With many operations per message, pipelines and unary calls return the same results except for revisions.
    #[test]
    fn batched_pipeline_matches_unary_calls_per_key(
        messages in prop::collection::vec(
            prop_oneof![
                3 => prop::collection::vec(operation(false), 1..60),
                1 => apart().prop_map(|operation| vec![operation]),
            ],
            1..12,
        ),
    ) {
        run(messages, false);
    }
}
