//! Leader election for applications. The winner of an [`Election`] holds a [`LeaderGuard`], and an [`Observer`] reports
//! leader changes. See [`queue`](crate::queue) for the algorithm.

use std::collections::BTreeMap;
use std::future::IntoFuture;
use std::time::Duration;

use bytes::Bytes;

use crate::client::{Client, Sent};
use crate::error::Error;
use crate::lease::Lease;
use crate::pair::Pair;
use crate::queue::{self, Backing, QueueEntry};
use crate::txn::{Compare, Txn, TxnOp};
use crate::watch::{Watch, WatchItem};

/// A named election in which at most one process is the leader at a time. See [`Client::election`].
#[derive(Debug, Clone)]
pub struct Election {
    client: Client,
    name: String,
}

/// The current leader of an election.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Leader {
    /// The key that represents the leader's candidacy.
    pub key: String,
    /// The value published by the leader, such as its address.
    pub value: Bytes,
    /// The leader's fencing token. See [`LeaderGuard::token`].
    pub token: u64,
}

impl From<Pair> for Leader {
    fn from(pair: Pair) -> Self {
        Self { key: pair.key, value: pair.value, token: pair.create_revision }
    }
}

impl Client {
    /// Returns a handle to the election with the given name.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// let election = client.election("scheduler");
    /// loop {
    ///     let leadership = election.campaign("10.0.0.7:9000").await?;
    ///     tokio::select! {
    ///         () = leadership.lost() => println!("lost the leadership"),
    ///         () = lead(leadership.token()) => return leadership.resign().await,
    ///     }
    /// }
    /// # }
    /// # async fn lead(_: u64) {}
    /// ```
    pub fn election(&self, name: impl Into<String>) -> Election {
        Election { client: self.clone(), name: name.into() }
    }
}

impl Election {
    /// Joins the election and waits until this candidate becomes the leader. Candidates are elected in the order in
    /// which they joined. `value` is visible to other processes, and is typically the candidate's address.
    ///
    /// The wait is unbounded; use [`tokio::time::timeout`] to limit it. Dropping the future withdraws the candidate.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the candidate loses its lease or key while waiting. See [`Error`] for other
    /// errors.
    pub fn campaign(&self, value: impl Into<Bytes>) -> Campaign {
        Campaign { election: self.clone(), value: value.into(), backing: Backing::Own(queue::TTL) }
    }

    /// Returns the current leader, or `None` if the election has no candidates.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn leader(&self) -> Result<Option<Leader>, Error> {
        let candidates = queue::places(&self.client, &self.name).await?;
        Ok(candidates.into_iter().next().map(Leader::from))
    }

    /// Returns an observer that reports leader changes.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn observe(&self) -> Result<Observer, Error> {
        let watch = self.client.watch_range(queue::range(&self.name)).list_first().await?;
        Ok(Observer { watch, candidates: Candidates::new(&self.name) })
    }
}

/// A request to become the leader of an election. See [`Election::campaign`].
#[derive(Debug, Clone)]
#[must_use = "a campaign does nothing unless awaited"]
pub struct Campaign {
    election: Election,
    value: Bytes,
    backing: Backing,
}

impl Campaign {
    /// Sets the lease TTL, which determines how soon another candidate takes over if this process dies. Defaults to 10
    /// seconds.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.backing = Backing::Own(ttl);
        self
    }

    /// Uses an existing lease for the campaign. The leadership is lost when the lease ends.
    ///
    /// The campaign fails with [`Error::Refused`] if another candidate in this election already uses the lease.
    pub fn lease(mut self, lease: &Lease) -> Self {
        self.backing = Backing::Given(lease.clone());
        self
    }
}

impl IntoFuture for Campaign {
    type Output = Result<LeaderGuard, Error>;
    type IntoFuture = Sent<LeaderGuard>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { election: Election { client, name }, value, backing } = self;
        Box::pin(async move {
            let place = QueueEntry::take(&client, &name, value, backing).await?;
            place.wait_until_first().await?;
            Ok(LeaderGuard { client, place })
        })
    }
}

/// A guard held by the leader of an election.
///
/// Dropping the guard resigns in the background. To wait for the resignation, use [`LeaderGuard::resign`] or
/// [`Client::settled`].
#[derive(Debug)]
#[must_use = "dropping the guard resigns the leadership"]
pub struct LeaderGuard {
    client: Client,
    place: QueueEntry,
}

impl LeaderGuard {
    /// Returns the fencing token, which is greater than the token of every previous leader. See
    /// [`LockGuard::token`](crate::LockGuard::token).
    pub fn token(&self) -> u64 {
        self.place.token()
    }

    /// Returns the key that represents this leader in the store.
    pub fn key(&self) -> &str {
        self.place.key()
    }

    /// Returns a condition that makes a [`Txn`] succeed only if this candidate is still the leader.
    pub fn is_held(&self) -> Compare {
        self.place.is_held()
    }

    /// Updates the leader's published value without triggering a new election.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Refused`] if the leadership has been lost. See [`Client::set`] for other errors.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<(), Error> {
        let set = TxnOp::set(self.key(), value).lease(self.place.lease().id());
        let answer = self.client.txn(Txn::new().when(self.is_held()).then(set)).await;
        match answer {
            Ok(answer) if answer.succeeded => Ok(()),
            Ok(_) | Err(Error::NotFound(_)) => Err(self.place.lost_error()),
            Err(error) => Err(error),
        }
    }

    /// Returns `true` if this candidate may no longer be the leader. A guard never regains a lost leadership.
    pub fn is_lost(&self) -> bool {
        self.place.is_lost()
    }

    /// Waits until the leadership is lost. See [`LockGuard::lost`](crate::LockGuard::lost).
    pub async fn lost(&self) {
        self.place.lost().await;
    }

    /// Waits until the leadership is lost or is due to expire within `margin`. See
    /// [`LockGuard::lost_within`](crate::LockGuard::lost_within).
    pub async fn lost_within(&self, margin: Duration) {
        self.place.lost_within(margin).await;
    }

    /// Returns how long the leadership remains valid without another lease renewal. See
    /// [`LockGuard::certain_for`](crate::LockGuard::certain_for).
    pub fn certain_for(&self) -> Duration {
        self.place.lease().certain_for()
    }

    /// Resigns the leadership. Once this method returns, the next candidate can take over.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`]. Even if the call fails, the leadership ends when its lease does.
    pub async fn resign(self) -> Result<(), Error> {
        self.place.leave().await
    }
}

/// Reports the leader changes of an election. See [`Election::observe`].
#[derive(Debug)]
pub struct Observer {
    watch: Watch,
    candidates: Candidates,
}

impl Observer {
    /// Waits until the leader or its value changes, and returns the leader, or `None` if there is no leader. The first
    /// call returns the current leader immediately.
    ///
    /// This method is cancel safe.
    ///
    /// # Errors
    ///
    /// Same as [`Watch::next`].
    pub async fn next(&mut self) -> Result<Option<Leader>, Error> {
        loop {
            let item = self.watch.next().await?;
            if let Some(leader) = self.candidates.take(item) {
                return Ok(leader);
            }
        }
    }
}

/// Tracks the candidates of an election and the leader that was last reported to the caller.
#[derive(Debug)]
struct Candidates {
    name: String,
    /// The current candidates, indexed by key.
    standing: BTreeMap<String, Pair>,
    told: Option<Option<Leader>>,
}

impl Candidates {
    fn new(name: &str) -> Self {
        Self { name: name.to_owned(), standing: BTreeMap::new(), told: None }
    }

    /// Applies a watch item to the set of candidates. Returns `Some` if the leader or its value has changed.
    fn take(&mut self, item: WatchItem) -> Option<Option<Leader>> {
        match item {
            WatchItem::Listed { pairs, .. } => {
                self.standing.clear();
                pairs.into_iter().for_each(|pair| self.stand(pair));
            }
            WatchItem::Changes(changes) => {
                for event in changes.events {
                    match event.pair {
                        Some(pair) => self.stand(pair),
                        None => drop(self.standing.remove(&event.key)),
                    }
                }
            }
        }
        let leader = self.standing.values().min_by_key(|pair| pair.create_revision).cloned().map(Leader::from);
        let is_news = self.told.as_ref() != Some(&leader);
        is_news.then(|| self.told.insert(leader).clone())
    }

    fn stand(&mut self, pair: Pair) {
        if queue::is_place(&self.name, &pair) {
            self.standing.insert(pair.key.clone(), pair);
        } else {
            self.standing.remove(&pair.key);
        }
    }
}

#[cfg(test)]
mod tests {
    use mokv_proto::api::GetResponse;

    use super::*;
    use crate::watch::{Changes, Event};

    fn pair(key: &str, value: &'static str, token: u64) -> Pair {
        let lease_id = key.rsplit('/').next().and_then(|id| id.parse().ok()).unwrap_or(0);
        let (key, value) = (key.into(), value.into());
        Pair::from(GetResponse { key, value, create_revision: token, lease_id, ..GetResponse::default() })
    }

    fn listed(pairs: Vec<Pair>) -> WatchItem {
        WatchItem::Listed { revision: 1, pairs, again: false }
    }

    fn set(pair: Pair) -> Event {
        Event { key: pair.key.clone(), pair: Some(pair), previous: None }
    }

    fn gone(key: &str) -> Event {
        Event { key: key.into(), pair: None, previous: None }
    }

    fn changes(events: Vec<Event>) -> WatchItem {
        WatchItem::Changes(Changes { revision: 2, events })
    }

    #[test]
    fn observer_reports_only_leader_changes() {
        let mut candidates = Candidates::new("e");
        assert_eq!(candidates.take(listed(vec![])), Some(None));
        assert_eq!(candidates.take(changes(vec![set(pair("e/x/1", "other election", 1))])), None);
        let leader =
            |key: &str, value: &'static str, token| Some(Some(Leader { key: key.into(), value: value.into(), token }));
        assert_eq!(candidates.take(changes(vec![set(pair("e/9", "a", 5))])), leader("e/9", "a", 5));
        assert_eq!(candidates.take(changes(vec![set(pair("e/10", "b", 7))])), None, "second");
        assert_eq!(candidates.take(changes(vec![set(pair("e/9", "A", 5))])), leader("e/9", "A", 5));
        let detached = Pair { lease_id: None, ..pair("e/9", "A", 5) };
        assert_eq!(
            candidates.take(changes(vec![set(detached)])),
            leader("e/10", "b", 7),
            "a key without its lease is not a candidate"
        );
        assert_eq!(candidates.take(changes(vec![gone("e/9")])), None);
        assert_eq!(candidates.take(listed(vec![pair("e/10", "b", 7)])), None);
        assert_eq!(candidates.take(listed(vec![])), Some(None));
    }
}
