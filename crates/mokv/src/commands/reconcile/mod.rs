//! Updates the keys under a prefix to match a desired state, for `mokv sync` and `mokv restore`.
//!
//! All writes go into one transaction, unless they exceed its size limit. The transaction fails if any key under the
//! prefix has changed since the listing. It is retried only if a new listing leads to the same writes.

mod plan;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use mokv_cli::exit::Failure;
use mokv_cli::output::pair::{line_key, line_key_of_bytes};
use mokv_cli::output::{counted, note};
use mokv_client::messages::{ExceededLimit, ForecastResponse, PlannedWrite};
use mokv_client::{Client, Compare, Error, KeyRange, Txn, TxnOp};

pub(super) use self::plan::{Change, Content, count};
use super::expiry::Expiry;

/// Maximum number of attempts for one transaction. A transaction fails if another client changes any key under the
/// prefix. It is retried if that change does not affect the planned writes.
const ATTEMPTS_MAX: usize = 10;

/// Number of keys in each transaction of a large restore. It is the nodes' default limit.
const PART_KEYS: usize = 128;

/// A revision that no key can have. A transaction that requires this revision is validated, but writes nothing.
const NO_REVISION: u64 = i64::MAX.unsigned_abs();

/// The desired state of a prefix or of a single key.
pub(super) struct Goal<'a> {
    pub(super) client: &'a Client,
    pub(super) prefix: &'a str,
    /// Whether `prefix` is a whole key.
    pub(super) is_key: bool,
    pub(super) wanted: BTreeMap<Bytes, Content>,
    /// The TTL or lease to set, for each key that should expire.
    pub(super) expiries: BTreeMap<Bytes, Expiry>,
    /// Selects the differences to write.
    pub(super) selects: &'a dyn Fn(&Change) -> bool,
    pub(super) split: Split,
}

/// What to do with a change that does not fit into one transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Split {
    Refuse,
    /// The change is split into several transactions. A conflicting write by another client stops the remaining ones.
    Exclusive,
    /// The change is split into several transactions. Keys that other clients change meanwhile are skipped.
    BesideWriters,
}

/// The differences between a [`Goal`] and the keys at one revision.
pub(super) struct Plan {
    pub(super) changes: Vec<Change>,
    /// The differences that are not written, because [`Goal::selects`] rejects them.
    pub(super) left_out: Vec<Change>,
    guard: Guard,
}

/// The condition of a transaction.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Guard {
    /// The prefix is unchanged: it has `keys` keys, and none was written after `revision`.
    Prefix { revision: u64, keys: u64 },
    /// Each key that the transaction writes is unchanged since it was listed. Other keys are not checked.
    Keys,
    /// A condition that never holds, to find out whether the cluster accepts a transaction of this size.
    Probe,
}

/// What [`Goal::apply`] has done so far. It is also valid after a failure or an interruption.
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// The revision of each transaction that took effect.
    pub(super) revisions: Vec<u64>,
    pub(super) written: usize,
    /// Number of keys in a transaction whose outcome is unknown.
    pub(super) uncertain: usize,
    /// The keys that another client changed after they were listed.
    pub(super) skipped: Vec<Bytes>,
}

impl Goal<'_> {
    /// Lists the keys, and compares them with the desired state.
    pub(super) async fn plan(&self) -> Result<Plan, Error> {
        let (revision, present) = if self.is_key {
            (None, Vec::from_iter(self.client.get(self.prefix).await?))
        } else {
            let list = self.client.list(KeyRange::prefix(self.prefix)).await?;
            (list.revision(), list.all().await?)
        };
        let guard = revision.map_or(Guard::Keys, |revision| Guard::Prefix { revision, keys: present.len() as u64 });
        let (changes, left_out) = plan::differences(&self.wanted, present).into_iter().partition(self.selects);
        Ok(Plan { changes, left_out, guard })
    }

    /// Writes the changes of `plan`. Returns `false` if it stopped because another client changed the keys.
    pub(super) async fn apply(&self, plan: &Plan, progress: &mut Progress) -> Result<bool, Failure> {
        // `mokv sync` checks the prefixes' size limits more strictly than the cluster does. `mokv restore` skips that
        // check, because a restore must not fail if the cluster would accept its writes.
        if self.split != Split::BesideWriters {
            self.check_size_after_deletions(&plan.changes).await?;
        }
        let mut writer = Writer { goal: self, plan, guard: plan.guard, progress };
        let limit = match writer.write(&plan.changes).await {
            Err(Error::Invalid(limit)) => limit,
            written => return written.map_err(Failure::of_write),
        };
        let mut changes = plan.changes.clone();
        if self.split != Split::Refuse {
            changes = self.order_within_limits(changes).await?;
        }
        let parts = match self.split {
            Split::Refuse | Split::Exclusive => self.accepted_parts(&changes).await?,
            Split::BesideWriters => {
                writer.guard = Guard::Keys;
                changes.chunks(PART_KEYS).collect()
            }
        };
        if self.split == Split::Refuse {
            return Err(Failure::refused(format!(
                "the change of {} does not fit into one transaction: {}. Nothing was written. Use --split to write it in \
                 several revisions, or raise that limit on the nodes",
                counted(changes.len(), "key"),
                limit.trim_start_matches("compare: ").trim_start_matches("then: ")
            )));
        }
        Ok(writer.write_parts(parts).await?)
    }

    /// Splits `changes` into parts that the cluster accepts. Only the cluster knows its limits, so each part is probed.
    async fn accepted_parts<'c>(&self, changes: &'c [Change]) -> Result<VecDeque<&'c [Change]>, Failure> {
        let (mut parts, mut unchecked) = (VecDeque::new(), VecDeque::from([changes]));
        while let Some(part) = unchecked.pop_front() {
            match (self.send(part, Guard::Probe).await, part) {
                (Ok(_), _) => parts.push_back(part),
                (Err(Error::Invalid(why)), [only]) => {
                    let key = line_key_of_bytes(&only.key);
                    return Err(Failure::error(format!("can't write {key}: {why}. Nothing was written")));
                }
                (Err(Error::Invalid(_)), _) => halve(part, &mut unchecked),
                (Err(error), _) => return Err(error.into()),
            }
        }
        Ok(parts)
    }

    /// Fails if `changes` would make a prefix exceed its size limit.
    ///
    /// The cluster's own check is too lenient for a transaction that both writes and deletes keys. It counts the space
    /// of the deleted keys as free, although their old values are still kept as versions.
    async fn check_size_after_deletions(&self, changes: &[Change]) -> Result<(), Failure> {
        let (deletions, writes): (Vec<_>, Vec<_>) = changes.iter().partition(|change| change.new.is_none());
        if deletions.is_empty() || writes.is_empty() {
            return Ok(());
        }
        let forecast = self.forecast(deletions.iter().chain(&writes).map(|change| (&change.key, &change.new))).await;
        // If the cluster could not predict the new size, rely on its own check of the transaction.
        match forecast.ok().and_then(|forecast| forecast.exceeded) {
            Some(limit) if limit.prefix_grows && !limit.is_key_count => Err(too_large(&limit)),
            _ => Ok(()),
        }
    }

    /// Sorts `changes` so that the prefixes stay within their limits after each transaction.
    /// Fails if the final state would exceed a limit.
    async fn order_within_limits(&self, mut changes: Vec<Change>) -> Result<Vec<Change>, Failure> {
        changes.sort_by_key(|change| (change.new.is_some(), change.added_bytes() > 0));
        let grows = match self.forecast(changes.iter().map(|change| (&change.key, &change.new))).await {
            Ok(ForecastResponse { exceeded: None, grows, .. }) => grows,
            Ok(ForecastResponse { exceeded: Some(limit), .. }) => return Err(too_large(&limit)),
            Err(Error::Refused(why)) => {
                note(format_args!("warning: {why}, so a limit of the prefix could stop this change halfway"));
                Vec::new()
            }
            Err(error) => return Err(Failure::from(error).and("nothing was written")),
        };
        let mut grows = grows.into_iter();
        let (last, first): (Vec<_>, Vec<_>) = changes.into_iter().partition(|_| grows.next().unwrap_or(false));
        Ok([first, last].concat())
    }

    /// Warns if undoing `plan` would exceed a prefix limit. Call this after the plan has been applied.
    pub(super) async fn check_undo(&self, plan: &Plan) {
        let mut undo = Vec::from_iter(plan.changes.iter().map(|change| (&change.key, &change.old)));
        undo.sort_by_key(|(_, old)| old.is_some());
        match self.forecast(undo.into_iter()).await {
            Ok(ForecastResponse { exceeded: Some(limit), .. }) => note(format_args!(
                "warning: the undo may be refused, because it would exceed {}: raise it with `mokv prefix set`",
                in_words(&limit)
            )),
            Ok(_) => {}
            Err(error) => note(format_args!("warning: cannot tell whether the undo fits the prefix's limits: {error}")),
        }
    }

    async fn forecast(
        &self,
        writes: impl Iterator<Item = (&Bytes, &Option<Content>)>,
    ) -> Result<ForecastResponse, Error> {
        let writes = writes.map(|(key, content)| PlannedWrite {
            key: key.clone(),
            value: content.as_ref().map(|content| content.value.clone()),
        });
        self.client.forecast(self.prefix, writes).await
    }

    /// Sends `part` as one transaction. Returns its revision, or `None` if `guard` did not hold.
    async fn send(&self, part: &[Change], guard: Guard) -> Result<Option<u64>, Error> {
        let expected = |change: &Change| if guard == Guard::Probe { NO_REVISION } else { change.mod_revision };
        let value = |change: &Change| change.new.as_ref().map(|new| new.value.clone());
        let (mut txn, guards_prefix) = match guard {
            Guard::Prefix { revision, keys } => {
                (Txn::new().when(Compare::prefix_unchanged(self.prefix, revision, keys)), true)
            }
            Guard::Keys | Guard::Probe => (Txn::new(), false),
        };
        let Ok(keys) = part.iter().map(|change| str::from_utf8(&change.key)).collect::<Result<Vec<_>, _>>() else {
            if part.iter().any(|change| self.expiries.contains_key(&change.key)) {
                return Err(Error::Invalid("a key that expires cannot be written together with a binary key".into()));
            }
            // Binary keys are written through etcd's API, which has no condition for "this prefix is unchanged". So
            // test that condition in a separate transaction first.
            if guards_prefix && !self.client.txn(txn).await?.succeeded {
                return Ok(None);
            }
            return self
                .client
                .replace_binary_keys(part.iter().map(|change| (change.key.clone(), expected(change), value(change))))
                .await;
        };
        for (key, change) in keys.into_iter().zip(part) {
            if !guards_prefix {
                txn = txn.when(Compare::mod_revision(key).equals(expected(change)));
            }
            txn = txn.then(value(change).map_or_else(|| TxnOp::from(TxnOp::delete(key)), |value| self.set(key, value)));
        }
        let done = self.client.txn(txn).await?;
        Ok(done.succeeded.then_some(done.revision))
    }

    fn set(&self, key: &str, value: Bytes) -> TxnOp {
        let (set, expiry) = (TxnOp::set(key, value), self.expiries.get(key.as_bytes()).unwrap_or(&Expiry::Never));
        match (expiry, expiry.ttl()) {
            (Expiry::WithLease(lease_id), _) => set.lease(*lease_id).into(),
            (_, Some(ttl)) => set.ttl(ttl).into(),
            (_, None) => set.into(),
        }
    }
}

/// Writes the changes of one plan.
struct Writer<'a> {
    goal: &'a Goal<'a>,
    plan: &'a Plan,
    guard: Guard,
    progress: &'a mut Progress,
}

impl Writer<'_> {
    /// Writes `part` in one revision. Returns `false` on a conflict with another client's write.
    async fn write(&mut self, part: &[Change]) -> Result<bool, Error> {
        for _ in 0..ATTEMPTS_MAX {
            match self.attempt(part).await {
                Ok(false) if self.guard != Guard::Keys && self.renew_guard().await? => {}
                // The cluster refuses the condition that the whole prefix is unchanged if the prefix is too large to
                // compare. Then require only that the written keys are unchanged.
                Err(Error::Invalid(why) | Error::Refused(why))
                    if self.guard != Guard::Keys && self.goal.send(part, Guard::Probe).await.is_ok() =>
                {
                    note(format_args!(
                        "warning: only the written keys are checked for concurrent changes, not all of {}: {why}",
                        line_key(self.goal.prefix)
                    ));
                    self.guard = Guard::Keys;
                }
                done => return done,
            }
        }
        // Every attempt required the whole prefix to be unchanged, but other clients kept changing unrelated keys under
        // it. `mokv restore` tries once more, and requires only that the keys that it writes are unchanged.
        self.guard = Guard::Keys;
        Ok(self.goal.split == Split::BesideWriters && self.attempt(part).await?)
    }

    async fn attempt(&mut self, part: &[Change]) -> Result<bool, Error> {
        self.progress.uncertain = part.len();
        let sent = self.goal.send(part, self.guard).await;
        if !matches!(sent, Err(Error::OutcomeUnknown(_) | Error::Unexpected { .. })) {
            self.progress.uncertain = 0;
        }
        let Some(revision) = sent? else { return Ok(false) };
        if let Guard::Prefix { keys, .. } = self.guard {
            self.guard =
                Guard::Prefix { revision, keys: keys.saturating_add_signed(part.iter().map(Change::added_keys).sum()) };
        }
        self.progress.revisions.push(revision);
        self.progress.written += part.len();
        Ok(true)
    }

    /// Prepares a retry after a conflict: lists the keys again, and bases the transaction's condition on the new
    /// listing. Returns whether the new listing leads to the same remaining writes.
    async fn renew_guard(&mut self) -> Result<bool, Error> {
        let now = self.goal.plan().await?;
        let planned: BTreeSet<_> = self.plan.changes.iter().map(|change| (&change.key, change.mod_revision)).collect();
        self.guard = now.guard;
        Ok(now.changes.len() + self.progress.written == planned.len()
            && now.changes.iter().all(|change| planned.contains(&(&change.key, change.mod_revision))))
    }

    /// Writes `parts` in order. A rejected part is split in half and retried. Returns `false` if a conflict with
    /// another client stopped the writes.
    async fn write_parts(&mut self, mut parts: VecDeque<&[Change]>) -> Result<bool, Error> {
        while let Some(part) = parts.pop_front() {
            match (self.write(part).await, part) {
                (Ok(true), _) => {}
                (Ok(false), _) if self.goal.split == Split::Exclusive => return Ok(false),
                (Ok(false) | Err(Error::Invalid(_) | Error::QuotaExceeded(_)), [_, _, ..]) => halve(part, &mut parts),
                (Ok(false), _) => self.progress.skipped.extend(part.iter().map(|change| change.key.clone())),
                (Err(error), _) => return Err(error),
            }
        }
        Ok(true)
    }
}

fn too_large(limit: &ExceededLimit) -> Failure {
    let message =
        format!("the result would exceed {}, so nothing was written: see `mokv prefix list`", in_words(limit));
    Failure::of_write(Error::QuotaExceeded(message))
}

fn in_words(limit: &ExceededLimit) -> String {
    let flag = if limit.is_key_count { "--max-keys" } else { "--max-size" };
    format!("the {flag} of the prefix {}", line_key_of_bytes(&limit.prefix))
}

/// Puts the two halves of `part` at the front of `queue`.
fn halve<'a>(part: &'a [Change], queue: &mut VecDeque<&'a [Change]>) {
    let (first, second) = part.split_at(part.len() / 2);
    queue.push_front(second);
    queue.push_front(first);
}
