//! Transactions. Build a [`Txn`] from comparisons and operations, then execute it atomically with [`Client::txn`].

use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;
use mokv_proto::api::compare::{Operator, Target};
use mokv_proto::api::txn_op::Op;
use mokv_proto::api::txn_result::Result as Done;
use mokv_proto::api::{self, DeleteRequest, GetRequest, GetResponse, ListRequest, SetRequest, TxnRequest, TxnResponse};
use tokio::time::timeout_at;

use crate::client::{Client, Sent};
use crate::duration::ttl_millis;
use crate::error::Error;
use crate::pair::{DeleteRangeResult, DeleteResult, Pair, SetResult};
use crate::range::KeyRange;
use crate::transport::operation::{Answer, Operation, mismatch};
use crate::write::Set;

/// An atomic transaction. It runs the `then` operations if all comparisons are true, and the `otherwise` operations if
/// any is false.
///
/// ```no_run
/// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
/// use mokv_client::{Compare, Txn, TxnOp};
///
/// // Move a task from "todo" to "doing", unless another worker has already claimed it.
/// let moving = Txn::new()
///     .when(Compare::present("todo/7"))
///     .then(TxnOp::delete("todo/7"))
///     .then(TxnOp::set("doing/7", "me"))
///     .otherwise(TxnOp::get("doing/7"));
/// let answer = client.txn(moving).await?;
/// println!("task claimed: {}", answer.succeeded);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Txn {
    request: TxnRequest,
}

impl Txn {
    /// Creates an empty transaction. A transaction without comparisons always runs its `then` operations.
    pub fn new() -> Self {
        Self::default()
    }

    /// Adds a comparison that must be true for the transaction to succeed.
    #[must_use]
    pub fn when(mut self, compare: Compare) -> Self {
        self.request.compare.extend(compare.0);
        self
    }

    /// Adds an operation to run if all comparisons are true.
    #[must_use]
    pub fn then(mut self, op: impl Into<TxnOp>) -> Self {
        self.request.then.push(op.into().into_proto());
        self
    }

    /// Adds an operation to run if any comparison is false.
    #[must_use]
    pub fn otherwise(mut self, op: impl Into<TxnOp>) -> Self {
        self.request.otherwise.push(op.into().into_proto());
        self
    }
}

/// A condition in a [`Txn`]. It consists of one or more comparisons that must all be true.
#[derive(Debug, Clone, PartialEq)]
pub struct Compare(Vec<api::Compare>);

impl Compare {
    /// Compares the value of a key. The comparison is always false if the key doesn't exist.
    pub fn value(key: impl Into<String>) -> CompareBuilder<Bytes> {
        CompareBuilder::new(key, Target::Value)
    }

    /// Compares a key's version, which is the number of writes since the key was created. A missing key has version 0.
    pub fn version(key: impl Into<String>) -> CompareBuilder<u64> {
        CompareBuilder::new(key, Target::Version)
    }

    /// Compares the revision at which a key was created. The revision is 0 for a missing key.
    pub fn create_revision(key: impl Into<String>) -> CompareBuilder<u64> {
        CompareBuilder::new(key, Target::CreateRevision)
    }

    /// Compares the revision at which a key was last modified. The revision is 0 for a missing key.
    pub fn mod_revision(key: impl Into<String>) -> CompareBuilder<u64> {
        CompareBuilder::new(key, Target::ModRevision)
    }

    /// Compares the ID of the lease that a key is attached to. The ID is 0 if the key has no lease.
    pub fn lease(key: impl Into<String>) -> CompareBuilder<u64> {
        CompareBuilder::new(key, Target::LeaseId)
    }

    /// Returns a condition that is true if the key exists.
    pub fn present(key: impl Into<String>) -> Self {
        Self::version(key).greater_than(0)
    }

    /// Returns a condition that is true if the key doesn't exist.
    pub fn absent(key: impl Into<String>) -> Self {
        Self::version(key).equals(0)
    }

    /// Checks that no key under `prefix` was written or deleted since it was listed. Pass the revision of that listing,
    /// and the number of keys in it.
    pub fn prefix_unchanged(prefix: impl Into<String>, revision: u64, keys: u64) -> Self {
        CompareBuilder::new(prefix, Target::PrefixUnchanged)
            .compare(Operator::Equal, api::PrefixUnchanged { revision, keys })
    }

    /// Returns a condition that is true if both `self` and `other` are true.
    pub(crate) fn and(mut self, other: Self) -> Self {
        self.0.extend(other.0);
        self
    }
}

/// A builder for a [`Compare`]. Call a method such as `equals` to supply the operator and the value to compare against.
#[derive(Debug, Clone)]
#[must_use = "call a method such as `equals` to complete the comparison"]
pub struct CompareBuilder<T> {
    key: String,
    range_end: String,
    target: fn(T) -> Target,
}

impl<T> CompareBuilder<T> {
    fn new(key: impl Into<String>, target: fn(T) -> Target) -> Self {
        Self { key: key.into(), range_end: String::new(), target }
    }

    /// Extends the comparison to all keys from the builder's key up to, but not including, `end`. An empty `end` means
    /// no upper bound.
    ///
    /// The comparison must be true for every key in the range. It is also true if the range is empty.
    pub fn until(mut self, end: impl Into<String>) -> Self {
        self.range_end = end.into();
        if self.range_end.is_empty() {
            // The API encodes "no upper bound" as a NUL byte, because an empty `range_end` selects a single key.
            self.range_end.push('\0');
        }
        self
    }

    fn compare(self, operator: Operator, with: T) -> Compare {
        let target = Some((self.target)(with));
        Compare(vec![api::Compare { key: self.key, range_end: self.range_end, operator: operator.into(), target }])
    }
}

impl CompareBuilder<u64> {
    /// Requires the selected field of the key to equal `with`.
    pub fn equals(self, with: u64) -> Compare {
        self.compare(Operator::Equal, with)
    }

    /// Requires the selected field of the key to differ from `with`.
    pub fn differs_from(self, with: u64) -> Compare {
        self.compare(Operator::NotEqual, with)
    }

    /// Requires the selected field of the key to be greater than `with`.
    pub fn greater_than(self, with: u64) -> Compare {
        self.compare(Operator::Greater, with)
    }

    /// Requires the selected field of the key to be less than `with`.
    pub fn less_than(self, with: u64) -> Compare {
        self.compare(Operator::Less, with)
    }
}

impl CompareBuilder<Bytes> {
    /// Requires the key's value to equal `with`.
    pub fn equals(self, with: impl Into<Bytes>) -> Compare {
        self.compare(Operator::Equal, with.into())
    }

    /// Requires the key's value to differ from `with`.
    pub fn differs_from(self, with: impl Into<Bytes>) -> Compare {
        self.compare(Operator::NotEqual, with.into())
    }

    /// Requires the key's value to be lexicographically greater than `with`.
    pub fn greater_than(self, with: impl Into<Bytes>) -> Compare {
        self.compare(Operator::Greater, with.into())
    }

    /// Requires the key's value to be lexicographically less than `with`.
    pub fn less_than(self, with: impl Into<Bytes>) -> Compare {
        self.compare(Operator::Less, with.into())
    }
}

/// An operation in a [`Txn`]. Each operation sees the effects of the operations before it.
#[derive(Debug, Clone, PartialEq)]
pub struct TxnOp(Op);

impl TxnOp {
    /// Creates an operation that sets `key` to `value`.
    pub fn set(key: impl Into<String>, value: impl Into<Bytes>) -> TxnSet {
        TxnSet(SetRequest { key: key.into(), value: value.into(), ..SetRequest::default() })
    }

    /// Creates an operation that sets `key` to a copy of a borrowed value. See [`Client::set_copy`].
    pub fn set_copy(key: impl Into<String>, value: impl AsRef<[u8]>) -> TxnSet {
        Self::set(key, Bytes::copy_from_slice(value.as_ref()))
    }

    /// Creates an operation that deletes `key`.
    pub fn delete(key: impl Into<String>) -> TxnDelete {
        TxnDelete(DeleteRequest { key: key.into(), ..DeleteRequest::default() })
    }

    /// Creates an operation that deletes all keys in `range`.
    pub fn delete_range(range: KeyRange) -> Self {
        Self(Op::DeleteRange(range.into_delete()))
    }

    /// Creates an operation that reads `key`.
    pub fn get(key: impl Into<String>) -> Self {
        Self(Op::Get(GetRequest { key: key.into(), ..GetRequest::default() }))
    }

    /// Creates an operation that lists the key-value pairs in `range`.
    pub fn list(range: KeyRange) -> TxnList {
        TxnList(range.to_list())
    }

    fn into_proto(self) -> api::TxnOp {
        api::TxnOp { op: Some(self.0) }
    }
}

/// Allows a transaction to be nested inside another transaction.
impl From<Txn> for TxnOp {
    fn from(txn: Txn) -> Self {
        Self(Op::Txn(txn.request))
    }
}

/// An operation that sets a key as part of a [`Txn`].
#[derive(Debug, Clone, PartialEq)]
#[must_use = "an operation does nothing unless added to a `Txn`"]
pub struct TxnSet(SetRequest);

impl TxnSet {
    /// Makes the key expire after `ttl`. See [`Set::ttl`](crate::Set::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.0.ttl_ms = ttl_millis(ttl);
        self
    }

    /// Attaches the key to a lease. See [`Set::lease`](crate::Set::lease).
    pub fn lease(mut self, lease_id: u64) -> Self {
        self.0.lease_id = lease_id;
        self
    }

    /// Preserves the key's existing TTL or lease. See [`Set::keep_ttl`](crate::Set::keep_ttl).
    pub fn keep_ttl(mut self) -> Self {
        self.0.keep_ttl = true;
        self
    }

    /// Includes the previous key-value pair in the result.
    pub fn previous(mut self) -> Self {
        self.0.return_previous = true;
        self
    }
}

/// Makes a write a part of a transaction. The cluster rejects it if it has a condition or an absolute end.
impl From<Set> for TxnOp {
    fn from(set: Set) -> Self {
        Self(Op::Set(set.request))
    }
}

impl From<TxnSet> for TxnOp {
    fn from(set: TxnSet) -> Self {
        Self(Op::Set(set.0))
    }
}

/// An operation that deletes a key as part of a [`Txn`].
#[derive(Debug, Clone, PartialEq)]
#[must_use = "an operation does nothing unless added to a `Txn`"]
pub struct TxnDelete(DeleteRequest);

impl TxnDelete {
    /// Includes the deleted key-value pair in the result.
    pub fn previous(mut self) -> Self {
        self.0.return_previous = true;
        self
    }
}

impl From<TxnDelete> for TxnOp {
    fn from(delete: TxnDelete) -> Self {
        Self(Op::Delete(delete.0))
    }
}

/// An operation that lists a range of keys as part of a [`Txn`].
#[derive(Debug, Clone, PartialEq)]
#[must_use = "an operation does nothing unless added to a `Txn`"]
pub struct TxnList(ListRequest);

impl TxnList {
    /// Sets the maximum number of pairs to return. 0 means no limit.
    pub fn limit(mut self, limit: u64) -> Self {
        self.0.limit = limit;
        self
    }

    /// Requests only the keys, without their values.
    pub fn keys_only(mut self) -> Self {
        self.0.keys_only = true;
        self
    }

    /// Lists the pairs in descending key order.
    pub fn reverse(mut self) -> Self {
        self.0.reverse = true;
        self
    }
}

impl From<TxnList> for TxnOp {
    fn from(list: TxnList) -> Self {
        Self(Op::List(list.0))
    }
}

impl Client {
    /// Executes a transaction atomically. The comparisons select one of its two branches, and all writes in that branch
    /// share one revision.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn txn(&self, txn: Txn) -> TxnBuilder {
        TxnBuilder { client: self.clone(), txn }
    }
}

/// A request to execute a transaction. See [`Client::txn`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct TxnBuilder {
    client: Client,
    txn: Txn,
}

impl TxnBuilder {
    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for TxnBuilder {
    type Output = Result<TxnAnswer, Error>;
    type IntoFuture = Sent<TxnAnswer>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let limit = self.client.limit();
            match self.client.operate(Operation::Txn(self.txn.request)).await? {
                Answer::Txn(mut answer) => {
                    if answer.truncated {
                        let completed = timeout_at(limit.deadline, self.client.complete(&mut answer)).await;
                        answer.truncated = !completed.unwrap_or(false);
                    }
                    answer.try_into()
                }
                _ => Err(mismatch()),
            }
        })
    }
}

impl Client {
    /// Fetches the values that the server omitted from an oversized transaction response. Returns `true` if the
    /// response is now complete. Truncated lists are not extended.
    async fn complete(&self, answer: &mut TxnResponse) -> bool {
        let (revision, mut omitted) = (answer.revision, Vec::new());
        let mut is_complete = !find_omitted(answer, &mut omitted);
        is_complete &= !omitted.is_empty();
        for pair in omitted {
            match self.value_at(pair, revision).await {
                Ok(Some(value)) => {
                    pair.value = value;
                    pair.value_omitted = false;
                }
                Ok(None) => is_complete = false,
                // Don't propagate the read error. The transaction has already been applied, so the caller must still
                // get its result.
                Err(_) => return false,
            }
        }
        is_complete
    }

    /// Fetches the value of `pair` as seen by the transaction at `revision`.
    ///
    /// First reads the key at `revision`. If the transaction itself changed the key, reads it at `revision - 1`
    /// instead. The read doesn't use the pair's `mod_revision`, because that revision may have been compacted.
    async fn value_at(&self, pair: &GetResponse, revision: u64) -> Result<Option<Bytes>, Error> {
        for revision in [revision, revision.saturating_sub(1)].into_iter().filter(|revision| *revision > 0) {
            let found = self.get(&pair.key).at_revision(revision).await?;
            if let Some(found) = found.filter(|found| found.mod_revision == pair.mod_revision) {
                return Ok(Some(found.value));
            }
        }
        Ok(None)
    }
}

/// Collects the pairs whose values the server omitted. Returns `true` if any list in the response was truncated.
fn find_omitted<'a>(answer: &'a mut TxnResponse, omitted: &mut Vec<&'a mut GetResponse>) -> bool {
    let mut ended_early = false;
    for result in answer.results.iter_mut().filter_map(|result| result.result.as_mut()) {
        let pairs: Vec<_> = match result {
            Done::Set(set) => set.previous.iter_mut().collect(),
            Done::Delete(delete) => delete.previous.iter_mut().collect(),
            Done::Get(get) => get.pair.iter_mut().collect(),
            Done::List(list) => {
                ended_early |= list.more;
                list.pairs.iter_mut().collect()
            }
            Done::DeleteRange(_) => Vec::new(),
            Done::Txn(txn) => {
                ended_early |= find_omitted(txn, omitted);
                Vec::new()
            }
        };
        omitted.extend(pairs.into_iter().filter(|pair| pair.value_omitted));
    }
    ended_early
}

/// The result of a transaction.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TxnAnswer {
    /// Whether all comparisons were true.
    pub succeeded: bool,
    /// The revision of the transaction's writes, or the current store revision if nothing was modified.
    pub revision: u64,
    /// One result for each operation that was executed, in order.
    pub results: Vec<TxnResult>,
    /// Whether data is missing because the response exceeded the size limit. Either a list was cut short, or the server
    /// omitted a value and the client failed to fetch it afterwards. Such a value is left empty.
    pub truncated: bool,
}

/// The result of a single operation in a transaction.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TxnResult {
    /// The result of [`TxnOp::set`].
    Set(SetResult),
    /// The result of [`TxnOp::delete`].
    Delete(DeleteResult),
    /// The result of [`TxnOp::delete_range`].
    DeleteRange(DeleteRangeResult),
    /// The result of [`TxnOp::get`]. Contains `None` if the key doesn't exist.
    Get(Option<Pair>),
    /// The result of [`TxnOp::list`].
    List {
        /// The pairs, sorted by key. The order is descending if `reverse` was requested.
        pairs: Vec<Pair>,
        /// Whether the range has more pairs that were omitted because of the requested limit or the response size
        /// limit.
        more: bool,
    },
    /// The result of a nested transaction.
    Txn(TxnAnswer),
}

impl TryFrom<TxnResponse> for TxnAnswer {
    type Error = Error;

    fn try_from(answer: TxnResponse) -> Result<Self, Error> {
        let results = answer.results.into_iter().map(TxnResult::try_from).collect::<Result<_, _>>()?;
        Ok(Self { succeeded: answer.succeeded, revision: answer.revision, results, truncated: answer.truncated })
    }
}

impl TryFrom<api::TxnResult> for TxnResult {
    type Error = Error;

    fn try_from(result: api::TxnResult) -> Result<Self, Error> {
        Ok(match result.result.ok_or_else(mismatch)? {
            Done::Set(answer) => Self::Set(answer.into()),
            Done::Delete(answer) => Self::Delete(answer.into()),
            Done::DeleteRange(answer) => Self::DeleteRange(answer.into()),
            Done::Get(answer) => Self::Get(answer.pair.map(Pair::from)),
            Done::List(answer) => {
                Self::List { pairs: answer.pairs.into_iter().map(Pair::from).collect(), more: answer.more }
            }
            Done::Txn(answer) => Self::Txn(answer.try_into()?),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn builder_produces_the_expected_request() {
        let inner = Txn::new().then(TxnOp::delete_range(KeyRange::all()));
        let Txn { request } = Txn::new()
            .when(Compare::value("a").equals("1"))
            .when(Compare::mod_revision("a").until("b").less_than(7))
            .when(Compare::lease("a").until("").differs_from(0))
            .then(TxnOp::set("a", "2").ttl(Duration::from_micros(1)).previous())
            .otherwise(TxnOp::list(KeyRange::prefix("a")).limit(3).reverse())
            .otherwise(inner);
        let compared: Vec<_> = request.compare.iter().map(|it| (it.range_end.as_str(), it.operator())).collect();
        assert_eq!(compared, [("", Operator::Equal), ("b", Operator::Less), ("\0", Operator::NotEqual)]);
        assert_eq!(request.compare[1].target, Some(Target::ModRevision(7)));
        let Some(Op::Set(set)) = &request.then[0].op else { panic!("{request:?}") };
        assert_eq!((set.ttl_ms, set.return_previous), (1, true));
        let Some(Op::Txn(inner)) = &request.otherwise[1].op else { panic!("{request:?}") };
        assert!(matches!(&inner.then[0].op, Some(Op::DeleteRange(range)) if range.all), "{inner:?}");
    }

    #[test]
    fn response_with_a_missing_result_is_rejected() {
        let answer = TxnResponse { results: vec![api::TxnResult::default()], ..TxnResponse::default() };
        assert!(matches!(TxnAnswer::try_from(answer), Err(Error::Unexpected { .. })));
    }
}
