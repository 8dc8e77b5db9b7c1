//! Copies all keys from a source cluster to a target cluster. `follow` mirrors later changes.

mod follow;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use mokv_client::Client;
use mokv_proto::etcd::mvccpb::KeyValue;
use tokio::time::{Instant, sleep};

use super::leases::{LEASES_INTERVAL, Leases};
use super::ledger::Ledger;
use super::plan::{self, Allowance, Step};
use super::remote::Remote;
use super::target::{Miss, Target, Write};
use super::ttls::Ttls;
use crate::exit::Failure;
use crate::output::pair::line_key_of_bytes;
use crate::output::progress::Progress;
use crate::output::{counted, note};

/// Maximum number of keys per range request. Kept small because values may be large.
const PAGE_KEYS: i64 = 500;

/// Maximum time to wait at the end of a copy for old leases to expire at the target.
const LINGERING_MAX: Duration = Duration::from_secs(30);

/// In etcd's API, this key starts a range at the first key, or ends it after the last.
const UNBOUNDED: Bytes = Bytes::from_static(&[0]);

/// Options that select the keys to copy, and the keys at the target that may be replaced.
#[derive(Default)]
pub(crate) struct CopyOptions {
    pub(crate) prefix: String,
    /// Whether the source's state replaces that of keys which the target had when the copy began.
    pub(crate) overwrites: bool,
    /// Whether to delete keys that only the target had when the copy began.
    pub(crate) deletes_others: bool,
    /// Directory for the record of copied keys. With `None`, the record ends with the process.
    pub(crate) ledger_dir: Option<PathBuf>,
    /// The client that reads the TTLs of keys. Set only if the source is a mökv cluster.
    pub(crate) ttls_from: Option<Client>,
}

/// State of a copy from one cluster to another.
pub(crate) struct Copy {
    from: Remote,
    to: Target,
    leases: Leases,
    options: CopyOptions,
    /// The start and end of the range of keys to copy.
    range: (Bytes, Bytes),
    allowed: Allowance,
    /// Keys whose lease has expired at the source, but not yet at the target. They stay until that lease ends, because
    /// their holder may be renewing it there. The value is the key's new state at the source, if it has one.
    lingering: BTreeMap<Bytes, Option<KeyValue>>,
}

/// State of one comparison of all keys.
#[derive(Default)]
struct Pass {
    /// Number of keys that were kept because only the target has changed them.
    changed: u64,
    /// Number of keys that were kept because only the target has them.
    others: u64,
    /// Writes to lock and election queues. They are applied last, because a queue can span pages.
    queued: Vec<Write>,
}

impl Copy {
    pub(crate) async fn new(mut from: Remote, mut to: Remote, options: CopyOptions) -> Result<Self, Failure> {
        let range = range_of(options.prefix.as_bytes());
        let (source, target) = (from.header(range.0.clone()).await?, to.header(range.0.clone()).await?);
        if source.cluster_id == target.cluster_id {
            return Err(Failure::usage(
                "the source and the target are the same cluster: check the address of etcd and --endpoints",
            ));
        }
        let file =
            options.ledger_dir.as_ref().map(|dir| dir.join(format!("{:x}-{:x}", source.cluster_id, target.cluster_id)));
        let mut ledger = file.map(|file| Ledger::open(&file)).transpose()?.unwrap_or_default();
        if options.overwrites {
            ledger.keys_in(&range.0, &range.1).iter().for_each(|key| ledger.set(key, None));
        }
        let until = |is_allowed: bool| if is_allowed { target.revision } else { 0 };
        let allowed = Allowance {
            overwrite_until: until(options.overwrites || options.deletes_others),
            delete_until: until(options.deletes_others),
        };
        let leases = Leases::new(from.clone(), to.clone(), &ledger);
        let to = Target { remote: to, ledger, missed: BTreeMap::new() };
        Ok(Self { from, to, leases, options, range, allowed, lingering: BTreeMap::new() })
    }

    /// Syncs the target cluster with a consistent snapshot of the source and returns the snapshot's revision. `done` is
    /// the verb for the summary message, e.g. "imported".
    pub(crate) async fn copy(&mut self, done: &'static str) -> Result<i64, Failure> {
        loop {
            if let Some(revision) = self.copy_one_revision(done).await? {
                return Ok(revision);
            }
            note(format_args!(
                "{} compacted the revision being copied: retrying from its latest revision",
                self.from.name
            ));
        }
    }

    /// Completes the copy. Fails if the state of any key at the source is missing from the target.
    pub(crate) async fn finish(&mut self) -> Result<(), Failure> {
        let waiting = |copy: &Self| copy.lingering.values().flatten().count();
        if waiting(self) > 0 {
            let (keys, name) = (waiting(self), self.to.remote.name);
            note(format_args!(
                "waiting up to {LINGERING_MAX:?} for the previous lease of {} to expire in {name}",
                counted(keys, "key")
            ));
        }
        let deadline = Instant::now() + LINGERING_MAX;
        while waiting(self) > 0 && Instant::now() < deadline {
            sleep(LEASES_INTERVAL).await;
            self.replace_lingering().await?;
        }
        self.lingering.values().flatten().for_each(|pair| self.to.miss(&pair.key, Miss::Held));
        self.leases.renew(&mut self.to.ledger).await?;
        let missed = &self.to.missed;
        if missed.is_empty() {
            return Ok(());
        }
        let mut failure =
            Failure::refused(format!("{} could not be copied, as listed above", counted(missed.len(), "key")));
        if missed.values().any(|why| *why == Miss::TooLarge) {
            failure = failure
                .and(format_args!("raise max-request-bytes in {} and run the command again", self.to.remote.name));
        }
        if missed.values().any(|why| *why == Miss::Conflict) && self.options.ttls_from.is_none() {
            failure =
                failure.and("correct the conflicts by hand, or pass --overwrite to replace all changes made in mökv");
        }
        Err(failure)
    }

    /// Copies all keys as of the source cluster's current revision, and returns that revision. Returns `None` if the
    /// source discards the revision through compaction before the copy finishes.
    async fn copy_one_revision(&mut self, done: &'static str) -> Result<Option<i64>, Failure> {
        let (start, end) = self.range.clone();
        let first =
            self.from.read(start.clone(), end.clone(), 0, 1).await.map_err(|status| self.from.failed(&status))?;
        let revision = first.header.unwrap_or_default().revision;
        let mut progress = Progress::new(Some(first.count.cast_unsigned()), done);
        let mut ttls = match &self.options.ttls_from {
            Some(client) => Some(Ttls::list(client, &self.options.prefix, revision).await?),
            None => None,
        };
        self.compare_leases().await?;
        self.to.missed.clear();
        self.lingering.clear();
        let (mut next, mut seen, mut pass) = (Some(start), 0, Pass::default());
        while let Some(key) = next {
            let mut page = match self.from.read(key.clone(), end.clone(), revision, PAGE_KEYS).await {
                Ok(page) => page,
                Err(status) if status.message().contains("revision has been compacted") => return Ok(None),
                Err(status) => return Err(self.from.failed(&status)),
            };
            next = page.kvs.last().filter(|_| page.more).map(|last| after(&last.key));
            for pair in &mut page.kvs {
                if let Some(ttls) = &mut ttls {
                    let lease = ttls.lease_for(&pair.key, &mut self.to.remote).await.map_err(|failure| {
                        failure.of(format_args!("can't copy the TTL of {}", line_key_of_bytes(&pair.key)))
                    })?;
                    pair.lease = lease.unwrap_or(pair.lease);
                }
                seen += 1;
                progress.add(seen);
            }
            let page_end = next.clone().unwrap_or_else(|| end.clone());
            self.sync(page.kvs, (key, page_end), ttls.as_ref(), &mut pass).await?;
        }
        self.to.write(pass.queued).await?;
        progress.finish();
        let (from, to) = (self.from.name, self.to.remote.name);
        if pass.others > 0 {
            note(format_args!("kept {} found in {to} but not in {from}", counted(pass.others, "key")));
        }
        if pass.changed > 0 {
            note(format_args!("kept {} changed or deleted in {to} after being copied", counted(pass.changed, "key")));
        }
        Ok(Some(revision))
    }

    /// Compares a range at the target with `pairs`, which are all of the source's pairs in it, and writes what differs.
    async fn sync(
        &mut self,
        pairs: Vec<KeyValue>,
        (start, end): (Bytes, Bytes),
        ttls: Option<&Ttls>,
        pass: &mut Pass,
    ) -> Result<(), Failure> {
        let mut at_source: BTreeMap<_, _> = pairs.into_iter().map(|pair| (pair.key.clone(), pair)).collect();
        let at_target = self.read_target(start.clone(), end.clone()).await?;
        let mut keys = self.to.ledger.keys_in(&start, &end);
        keys.extend(at_source.keys().chain(at_target.keys()).cloned());
        let mut writes = Vec::new();
        for key in keys {
            let (pair, found) = (at_source.remove(&key), at_target.get(&key));
            self.to.ledger.settle(&key, found);
            let lease = self.to.ledger.get(&key).map_or(0, |copied| copied.lease);
            // Forget a key whose lease has expired in both clusters. It would otherwise count as deleted by a client.
            if found.is_none() && lease != 0 && !self.leases.is_copied(lease) {
                self.to.ledger.set(&key, None);
            }
            match plan::step(pair.as_ref(), found, self.to.ledger.get(&key), self.allowed) {
                Step::Agree => {
                    self.to.agree(&key, pair.as_ref(), found.map_or(0, |found| found.mod_revision));
                    if let Some(pair) = pair.filter(|pair| pair.lease != 0) {
                        self.leases.provide(pair.lease).await?;
                    }
                }
                Step::Write(expected) if ttls.is_some_and(|ttls| ttls.has(&key)) => {
                    writes.push(Write { key, pair, expected })
                }
                Step::Write(expected) => writes.extend(self.prepare(Write { key, pair, expected }).await?),
                Step::KeepChange => pass.changed += 1,
                Step::KeepOther => pass.others += 1,
                Step::Conflict => self.to.miss(&key, Miss::Conflict),
            }
        }
        pass.queued.extend(writes.extract_if(.., |write| write.place_in_queue().is_some()));
        self.to.write(writes).await
    }

    async fn read_target(&mut self, start: Bytes, end: Bytes) -> Result<BTreeMap<Bytes, KeyValue>, Failure> {
        let (to, mut found, mut next) = (&mut self.to.remote, BTreeMap::new(), Some(start));
        while let Some(key) = next {
            let page = to.read(key, end.clone(), 0, PAGE_KEYS).await.map_err(|status| to.failed(&status))?;
            next = page.kvs.last().filter(|_| page.more).map(|last| after(&last.key));
            found.extend(page.kvs.into_iter().map(|pair| (pair.key.clone(), pair)));
        }
        Ok(found)
    }

    /// Copies the lease that `write` needs. Returns `None` if the state of a lease rules the write out.
    async fn prepare(&mut self, mut write: Write) -> Result<Option<Write>, Failure> {
        if let Some(lease) = write.pair.as_ref().map(|pair| pair.lease).filter(|lease| *lease != 0)
            && !self.leases.provide(lease).await?
        {
            if self.leases.is_revoked(lease) {
                self.to.miss(&write.key, Miss::NoLease);
                return Ok(None);
            }
            // The lease has ended at the source, which has therefore deleted the key.
            write.pair = None;
        }
        let old_lease = self.to.ledger.get(&write.key).map_or(0, |copied| copied.lease);
        let leaves_lease = old_lease != 0 && write.pair.as_ref().is_none_or(|pair| pair.lease != old_lease);
        if leaves_lease && self.leases.may_have_expired(old_lease).await? {
            self.lingering.insert(write.key, write.pair);
            return Ok(None);
        }
        Ok(Some(write).filter(|write| write.pair.is_some() || write.expected != 0))
    }

    /// Syncs the leases. Returns whether keys have expired at the target by accident, and must be copied again.
    async fn compare_leases(&mut self) -> Result<bool, Failure> {
        self.leases.compare(&mut self.to.ledger, self.options.prefix.is_empty()).await
    }

    /// Copies the new values of the `lingering` keys whose old values have now expired at the target.
    async fn replace_lingering(&mut self) -> Result<(), Failure> {
        let mut writes = Vec::new();
        for key in self.lingering.keys().cloned().collect::<Vec<_>>() {
            if self.read_target(key.clone(), after(&key)).await?.is_empty() {
                let pair = self.lingering.remove(&key).flatten();
                self.to.ledger.set(&key, None);
                writes.extend(self.prepare(Write { key, pair, expected: 0 }).await?);
            }
        }
        self.to.write(writes).await
    }
}

/// Returns the start and end of the range of keys that have `prefix`, which must be UTF-8.
fn range_of(prefix: &[u8]) -> (Bytes, Bytes) {
    match prefix {
        [] => (UNBOUNDED, UNBOUNDED),
        // The addition cannot overflow, because UTF-8 has no byte 0xff.
        [head @ .., last] => (Bytes::copy_from_slice(prefix), [head, &[last + 1]].concat().into()),
    }
}

/// Returns the smallest key that sorts after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}
