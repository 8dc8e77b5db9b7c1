//! The distributed FIFO queue behind locks and elections, based on etcd's lock recipe.
//!
//! A queue entry is a key `name/<lease id>` that is attached to that lease. Other keys under the prefix are ignored.
//! Entries are ordered by create revision. Each waiter watches its predecessor, so removing an entry wakes only one
//! waiter.
//!
//! An entry is removed when its handle is dropped or its lease ends. Each owner also watches its own key, in case
//! another client deletes or overwrites it.

use std::mem;
use std::time::Duration;

use bytes::Bytes;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::{sleep, timeout};

use crate::client::Client;
use crate::error::Error;
use crate::lease::Lease;
use crate::pair::{Pair, SetResult};
use crate::range::KeyRange;
use crate::txn::{Compare, Txn, TxnOp};
use crate::watch::WatchItem;

/// Default lease TTL for locks and elections. It determines how soon a waiter takes over from a dead process.
pub(crate) const TTL: Duration = Duration::from_secs(10);

/// Delay between retries while the cluster is unavailable.
const PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of attempts to create a queue entry. The entry's key contains a lease ID, so if the key already
/// exists, the client retries with a new lease.
const GRANTS_MAX: u32 = 5;

/// Largest lease ID that the client generates (2^53 - 1). Many JSON parsers would round larger numbers.
const LEASE_ID_MAX: f64 = 9_007_199_254_740_991.0;

/// Selects the lease that a queue entry is attached to.
#[derive(Debug, Clone)]
pub(crate) enum Backing {
    /// A dedicated lease with this TTL, which is revoked when the entry is removed.
    Own(Duration),
    /// An existing lease provided by the caller.
    Given(Lease),
}

/// Returns the key range that holds the entries of the queue `name`.
pub(crate) fn range(name: &str) -> KeyRange {
    KeyRange::prefix(format!("{name}/"))
}

/// Returns `true` if `pair` is a queue entry, meaning that its key is `name/<lease id>` and it is attached to that
/// lease. Hexadecimal IDs are also accepted, because etcd clients use them.
pub(crate) fn is_place(name: &str, pair: &Pair) -> bool {
    pair.lease_id
        .is_some_and(|lease_id| pair.key == place_key(name, lease_id) || pair.key == format!("{name}/{lease_id:x}"))
}

fn place_key(name: &str, lease_id: u64) -> String {
    format!("{name}/{lease_id}")
}

fn is_held(key: &str, token: u64, lease_id: u64) -> Compare {
    Compare::create_revision(key).equals(token).and(Compare::lease(key).equals(lease_id))
}

/// Returns the entries of a queue, oldest first.
pub(crate) async fn places(client: &Client, name: &str) -> Result<Vec<Pair>, Error> {
    let mut places = client.list(range(name)).await?.all().await?;
    places.retain(|pair| is_place(name, pair));
    places.sort_unstable_by_key(|pair| pair.create_revision);
    Ok(places)
}

/// The position of an entry in the queue.
#[derive(Debug, PartialEq, Eq)]
enum Position<'a> {
    First,
    /// The entry is waiting directly behind the given entry.
    Behind(&'a Pair),
    /// The entry is no longer in the queue.
    Gone,
}

/// Finds the position of the entry whose create revision is `token`. `places` must be sorted oldest first.
fn position(places: &[Pair], token: u64) -> Position<'_> {
    match places.iter().position(|place| place.create_revision == token) {
        Some(0) => Position::First,
        Some(index) => Position::Behind(&places[index - 1]),
        None => Position::Gone,
    }
}

/// A handle to this client's entry in the queue of a lock or election.
#[derive(Debug)]
pub(crate) struct QueueEntry {
    client: Client,
    name: String,
    key: String,
    lease: Lease,
    owns_lease: bool,
    state: State,
}

#[derive(Debug)]
enum State {
    /// A background task is creating the entry's key. If the caller gives up, the task's result shows whether the key
    /// was created and must be deleted.
    Taking(JoinHandle<Result<SetResult, Error>>),
    Taken {
        /// The create revision of the entry's key, which serves as the fencing token.
        token: u64,
        sentry: Sentry,
    },
    /// The key already existed, or the write that should have created it returned an error.
    NotTaken,
    Left,
}

/// A background watch that detects when a queue entry's key is deleted or overwritten.
#[derive(Debug)]
struct Sentry {
    is_lost: watch::Receiver<bool>,
    task: AbortHandle,
}

impl Sentry {
    fn begin(client: Client, name: String, key: String, token: u64) -> Self {
        let (lost, is_lost) = watch::channel(false);
        let watching = async move {
            until_lost(&client, &name, &key, token).await;
            lost.send_replace(true);
        };
        Self { is_lost, task: tokio::spawn(watching).abort_handle() }
    }
}

impl Drop for Sentry {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// Waits until the queue entry is lost, restarting the watch after errors.
async fn until_lost(client: &Client, name: &str, key: &str, token: u64) {
    while !has_lost(client, name, key, token).await {
        sleep(PAUSE).await;
    }
}

/// Watches a queue entry's key. Returns `true` once the entry is lost, or `false` if the watch fails and should be
/// retried.
async fn has_lost(client: &Client, name: &str, key: &str, token: u64) -> bool {
    let is_held = |pair: Option<&Pair>| pair.is_some_and(|pair| pair.create_revision == token && is_place(name, pair));
    let mut watch = match client.watch(key).list_first().keys_only().await {
        Ok(watch) => watch,
        Err(error) => return matches!(error, Error::OtherCluster(_)),
    };
    loop {
        let is_still_held = match watch.next().await {
            Ok(WatchItem::Listed { pairs, .. }) => is_held(pairs.first()),
            Ok(WatchItem::Changes(changes)) => changes.events.iter().all(|event| is_held(event.pair.as_ref())),
            Err(_) => return false,
        };
        if !is_still_held {
            return true;
        }
    }
}

impl QueueEntry {
    /// Adds a new entry at the back of the queue.
    pub(crate) async fn take(client: &Client, name: &str, value: Bytes, backing: Backing) -> Result<Self, Error> {
        let mut grants = 1;
        loop {
            let (lease, owns_lease) = match &backing {
                Backing::Own(ttl) if grants == 1 => (client.grant_lease(*ttl).await?, true),
                // The key `name/<lease id>` already exists, so retry with a random lease ID. The server assigns
                // sequential IDs, which could keep colliding with unrelated keys such as `name/1` and `name/2`.
                Backing::Own(ttl) => {
                    let lease_id = 1 + (client.draw() * (LEASE_ID_MAX - 1.0)) as u64;
                    (client.grant_lease(*ttl).id(lease_id).await?, true)
                }
                Backing::Given(lease) => (lease.clone(), false),
            };
            let key = place_key(name, lease.id());
            // Let the write run for one lease TTL beyond the caller's timeout. Even after the caller gives up, we need
            // to know whether the key was created, so that we can delete it.
            let patient = client.clone().with_timeout(client.timeout + lease.ttl());
            let set = patient.set(key.clone(), value.clone()).lease(lease.id()).if_absent();
            let state = State::Taking(tokio::spawn(set.into_future()));
            let mut place = Self { client: client.clone(), name: name.to_owned(), key, lease, owns_lease, state };
            if place.finish_taking().await? {
                return Ok(place);
            }
            if client.get(&place.key).await?.is_some_and(|pair| is_place(name, &pair)) {
                // Another caller is already in this queue with the same lease.
                return Err(Error::Refused(format!(
                    "lease {} already holds or is waiting for {name}",
                    place.lease.id()
                )));
            }
            if !owns_lease || grants == GRANTS_MAX {
                return Err(Error::Refused(format!(
                    "key {} already exists; a lock or election named {name} needs the prefix {name}/ for its own keys",
                    place.key
                )));
            }
            grants += 1;
        }
    }

    /// Waits for the write that creates the entry's key. Returns `false` if the key already existed.
    async fn finish_taking(&mut self) -> Result<bool, Error> {
        let State::Taking(set) = &mut self.state else { return Ok(true) };
        let Ok(written) = timeout(self.client.timeout, set).await else {
            return Err(Error::Unavailable(format!("the request timed out after {:?}", self.client.timeout)));
        };
        self.state = State::NotTaken;
        let written = written.unwrap_or_else(|_| Err(self.lost_error()))?;
        if written.ok {
            let token = written.create_revision;
            let sentry = Sentry::begin(self.client.clone(), self.name.clone(), self.key.clone(), token);
            self.state = State::Taken { token, sentry };
        }
        Ok(written.ok)
    }

    pub(crate) fn key(&self) -> &str {
        &self.key
    }

    pub(crate) fn lease(&self) -> &Lease {
        &self.lease
    }

    /// Returns the fencing token, which increases with each new lock holder or leader.
    pub(crate) fn token(&self) -> u64 {
        match self.state {
            State::Taken { token, .. } => token,
            State::Taking(_) | State::NotTaken | State::Left => 0,
        }
    }

    /// Returns `true` if the entry's lease is lost, or if its key was deleted or overwritten.
    pub(crate) fn is_lost(&self) -> bool {
        self.lease.is_lost() || self.sentry().is_none_or(|sentry| *sentry.is_lost.borrow())
    }

    /// Waits until the entry's lease is lost, or its key is deleted or overwritten.
    pub(crate) async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the entry is lost or its lease is due to expire within `margin`.
    pub(crate) async fn lost_within(&self, margin: Duration) {
        let key_lost = async {
            if let Some(sentry) = self.sentry()
                && sentry.is_lost.clone().wait_for(|is_lost| *is_lost).await.is_err()
            {
                // The background watch stopped because its runtime shut down, so watch the key from this task instead.
                until_lost(&self.client, &self.name, &self.key, self.token()).await;
            }
        };
        tokio::select! {
            biased;
            () = self.lease.lost_within(margin) => {}
            () = key_lost => {}
        }
    }

    fn sentry(&self) -> Option<&Sentry> {
        match &self.state {
            State::Taken { sentry, .. } => Some(sentry),
            State::Taking(_) | State::NotTaken | State::Left => None,
        }
    }

    /// Returns a transaction condition that is true while this entry is still in the queue.
    pub(crate) fn is_held(&self) -> Compare {
        is_held(&self.key, self.token(), self.lease.id())
    }

    pub(crate) fn lost_error(&self) -> Error {
        let (name, key, lease_id) = (&self.name, &self.key, self.lease.id());
        Error::Refused(format!(
            "lost the lock or election {name}: lease {lease_id} ended, or key {key} was deleted or overwritten"
        ))
    }

    /// Returns `true` if this entry is at the front of the queue.
    pub(crate) async fn is_first(&self) -> Result<bool, Error> {
        match position(&places(&self.client, &self.name).await?, self.token()) {
            Position::First => Ok(true),
            Position::Behind(_) => Ok(false),
            Position::Gone => Err(self.lost_error()),
        }
    }

    /// Waits until this entry reaches the front of the queue. There is no timeout, but the wait fails if the entry is
    /// lost, for example because its lease can't be renewed.
    pub(crate) async fn wait_until_first(&self) -> Result<(), Error> {
        tokio::select! {
            biased;
            () = self.lost() => Err(self.lost_error()),
            first = self.advance() => first,
        }
    }

    async fn advance(&self) -> Result<(), Error> {
        loop {
            let places = match places(&self.client, &self.name).await {
                Err(Error::Unavailable(_)) => {
                    sleep(PAUSE).await;
                    continue;
                }
                places => places?,
            };
            match position(&places, self.token()) {
                Position::First => return Ok(()),
                Position::Behind(ahead) => self.wait_until_gone(ahead).await?,
                Position::Gone => return Err(self.lost_error()),
            }
        }
    }

    async fn wait_until_gone(&self, ahead: &Pair) -> Result<(), Error> {
        let is_there = |pair: Option<&Pair>| {
            pair.is_some_and(|pair| pair.create_revision == ahead.create_revision && is_place(&self.name, pair))
        };
        let mut watch = match self.client.watch(&ahead.key).list_first().keys_only().await {
            Err(Error::Unavailable(_)) => return Ok(()),
            watch => watch?,
        };
        loop {
            let still_there = match watch.next().await {
                Ok(WatchItem::Listed { pairs, .. }) => is_there(pairs.first()),
                Ok(WatchItem::Changes(changes)) => changes.events.iter().all(|event| is_there(event.pair.as_ref())),
                Err(Error::Unavailable(_)) => continue,
                Err(error) => return Err(error),
            };
            if !still_there {
                return Ok(());
            }
        }
    }

    /// Removes this entry from the queue.
    pub(crate) async fn leave(mut self) -> Result<(), Error> {
        match self.begin_to_leave() {
            // Remove the entry in a spawned task, so that the removal completes even if the caller is cancelled.
            Some(leaving) => self.client.in_background(leaving).await.unwrap_or_else(|_| Err(self.lost_error())),
            None => Ok(()),
        }
    }

    /// Returns a future that removes this entry from the queue, or `None` if the removal has already started.
    fn begin_to_leave(&mut self) -> Option<impl Future<Output = Result<(), Error>> + Send + use<>> {
        let state = mem::replace(&mut self.state, State::Left);
        if let State::Left = state {
            return None;
        }
        let (client, key, lease, owns_lease) =
            (self.client.clone(), self.key.clone(), self.lease.clone(), self.owns_lease);
        Some(async move {
            if owns_lease {
                return lease.revoke().await.map(drop);
            }
            let token = match state {
                State::Taken { token, .. } => token,
                State::Taking(set) => match set.await {
                    Ok(Ok(written)) if written.ok => written.create_revision,
                    _ => return Ok(()),
                },
                State::NotTaken | State::Left => return Ok(()),
            };
            let is_held = is_held(&key, token, lease.id());
            client.txn(Txn::new().when(is_held).then(TxnOp::delete(&key))).await.map(drop)
        })
    }
}

impl Drop for QueueEntry {
    fn drop(&mut self) {
        // Remove the entry in the background. If there is no runtime, the entry is deleted when its lease expires.
        if let (Some(leaving), Ok(runtime)) = (self.begin_to_leave(), Handle::try_current()) {
            let _in_runtime = runtime.enter();
            drop(self.client.in_background(leaving));
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::GetResponse;

    use super::*;

    #[test]
    fn queue_entry_key_must_match_its_lease() {
        let is_place = |name: &str, key: &str, lease_id: u64| {
            is_place(name, &Pair::from(GetResponse { key: key.into(), lease_id, ..GetResponse::default() }))
        };
        assert!(is_place("a", "a/7", 7) && is_place("a/b", "a/b/7", 7));
        assert!(is_place("a", "a/1f", 31) && is_place("a", "a/31", 31) && !is_place("a", "a/1F", 31));
        for (key, lease_id) in [("a/7", 0), ("a/7", 8), ("a/07", 7), ("a/b/7", 7), ("a/", 0), ("a", 7), ("ab/7", 7)] {
            assert!(!is_place("a", key, lease_id), "{key} of {lease_id}");
        }
    }

    #[test]
    fn each_entry_waits_for_its_predecessor() {
        let place = |token| Pair::from(GetResponse { create_revision: token, ..GetResponse::default() });
        let places = [place(3), place(5), place(9)];
        assert_eq!(position(&places, 3), Position::First);
        assert_eq!(position(&places, 5), Position::Behind(&places[0]));
        assert_eq!(position(&places, 9), Position::Behind(&places[1]));
        assert_eq!(position(&places, 4), Position::Gone);
        assert_eq!(position(&[], 4), Position::Gone);
    }
}
