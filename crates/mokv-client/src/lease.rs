//! Leases, which delete their attached keys when they expire. The [`keeper`](crate::keeper) module renews each
//! [`Lease`] in the background.

use std::future::IntoFuture;
use std::sync::Arc;
use std::time::Duration;

use mokv_proto::api::{
    GetLeaseRequest, GetLeaseResponse, GrantLeaseRequest, KeepLeaseAliveRequest, ListLeasesRequest, RevokeLeaseRequest,
};
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::client::{Client, Local, Sent};
use crate::duration::millis;
use crate::error::Error;
use crate::keeper::{Keeper, Life};
use crate::transport::operation::{Answer, Operation, mismatch};

/// A request to grant a lease. See [`Client::grant_lease`].
#[derive(Debug, Clone)]
#[must_use = "a request is not sent unless awaited"]
pub struct GrantLease {
    client: Client,
    request: GrantLeaseRequest,
}

impl GrantLease {
    /// Requests a specific lease ID. The grant fails with [`Error::AlreadyExists`] if the ID is in use.
    pub fn id(mut self, lease_id: u64) -> Self {
        self.request.lease_id = lease_id;
        self
    }

    /// Overrides the client's timeout for this call. The timeout includes all retries.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.client.timeout = timeout;
        self
    }
}

impl IntoFuture for GrantLease {
    type Output = Result<Lease, Error>;
    type IntoFuture = Sent<Lease>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { client, request } = self;
        Box::pin(async move {
            let asked = Instant::now();
            let Answer::GrantLease(granted) = client.operate(Operation::GrantLease(request)).await? else {
                return Err(mismatch());
            };
            let ttl = Duration::from_millis(granted.ttl_ms);
            // The client counts the TTL from when it sent the request, so a slow response makes the lease look almost
            // expired. In that case, ask the server how much time is really left.
            if asked.elapsed() > ttl / 3 {
                return client.keep_lease_alive(granted.lease_id).await;
            }
            Ok(Lease::new(&client, granted.lease_id, ttl, asked + ttl))
        })
    }
}

impl Client {
    /// Grants a lease and keeps it alive until the returned [`Lease`] is dropped.
    ///
    /// Attach keys to the lease with [`Set::lease`](crate::Set::lease). If this process dies, they are deleted within
    /// about `ttl`.
    ///
    /// ```no_run
    /// # async fn example(client: mokv_client::Client) -> Result<(), mokv_client::Error> {
    /// use std::time::Duration;
    ///
    /// let lease = client.grant_lease(Duration::from_secs(10)).await?;
    /// client.set("workers/7", "10.0.0.7:9000").lease(lease.id()).await?;
    /// lease.lost().await;
    /// println!("the lease was lost, so this worker is no longer registered");
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub fn grant_lease(&self, ttl: Duration) -> GrantLease {
        let request = GrantLeaseRequest { ttl_ms: millis(ttl), ..GrantLeaseRequest::default() };
        GrantLease { client: self.clone(), request }
    }

    /// Starts renewing an existing lease, which may have been granted to another process.
    ///
    /// # Errors
    ///
    /// Returns [`Error::NotFound`] if the lease doesn't exist. See [`Error`] for other errors.
    pub async fn keep_lease_alive(&self, lease_id: u64) -> Result<Lease, Error> {
        let asked = Instant::now();
        match self.lease_time(lease_id).await? {
            Some(time) => Ok(Lease::new(self, lease_id, time.ttl, asked + time.remaining)),
            None => Err(Error::NotFound(format!("lease {lease_id} not found"))),
        }
    }

    /// Renews a lease once and returns its new time to live, or `None` if the lease doesn't exist.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn renew_lease(&self, lease_id: u64) -> Result<Option<Duration>, Error> {
        let opened = self.open(self.limit(), |attempt| async move {
            let question = tokio_stream::once(KeepLeaseAliveRequest { lease_id });
            let mut answers = attempt.kv().keep_lease_alive(attempt.request(question)).await?.into_inner();
            answers.message().await?.ok_or_else(|| Status::unavailable("the node closed the stream without responding"))
        });
        let ttl_ms = opened.await?.stream.ttl_ms;
        Ok((ttl_ms > 0).then(|| Duration::from_millis(ttl_ms)))
    }

    /// Revokes a lease and deletes its keys. Returns the number of deleted keys, or `None` if the lease doesn't exist.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`].
    pub async fn revoke_lease(&self, lease_id: u64) -> Result<Option<u64>, Error> {
        let request = RevokeLeaseRequest { lease_id, ..RevokeLeaseRequest::default() };
        match self.operate(Operation::RevokeLease(request)).await {
            Ok(Answer::RevokeLease(answer)) => Ok(Some(answer.deleted)),
            Ok(_) => Err(mismatch()),
            Err(Error::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the granted TTL and remaining time of a lease, or `None` if the lease doesn't exist.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn lease_time(&self, lease_id: u64) -> Result<Option<LeaseTime>, Error> {
        let request = GetLeaseRequest { lease_id, ..GetLeaseRequest::default() };
        Ok(self.ask_lease(request).await?.map(LeaseTime::from))
    }

    /// Like [`Client::lease_time`], but also returns the keys attached to the lease.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn lease_keys(&self, lease_id: u64) -> Result<Option<LeaseTime>, Error> {
        let mut keys: Vec<String> = Vec::new();
        loop {
            let keys_after = keys.last().cloned().unwrap_or_default();
            let request = GetLeaseRequest { lease_id, keys: true, keys_after };
            let Some(mut answer) = self.ask_lease(request).await? else { return Ok(None) };
            let is_last = !answer.more || answer.keys.is_empty();
            keys.append(&mut answer.keys);
            if is_last {
                return Ok(Some(LeaseTime { keys, ..answer.into() }));
            }
        }
    }

    async fn ask_lease(&self, request: GetLeaseRequest) -> Result<Option<GetLeaseResponse>, Error> {
        match self.operate(Operation::GetLease(request)).await {
            Ok(Answer::GetLease(answer)) => Ok(Some(answer)),
            Ok(_) => Err(mismatch()),
            Err(Error::NotFound(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Returns the IDs of all leases.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn leases(&self) -> Result<Vec<u64>, Error> {
        let answer = self.open(self.limit(), |attempt| async move {
            let request = attempt.request(ListLeasesRequest {});
            Ok(attempt.kv().list_leases(request).await?.into_inner())
        });
        Ok(answer.await?.stream.lease_ids)
    }
}

/// The TTL, remaining time and attached keys of a lease.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct LeaseTime {
    /// The TTL that the lease was granted with.
    pub ttl: Duration,
    /// Approximate time until the lease expires, unless it is renewed.
    pub remaining: Duration,
    /// The keys attached to the lease. Only populated by `Client::lease_keys`.
    pub keys: Vec<String>,
}

impl From<GetLeaseResponse> for LeaseTime {
    fn from(answer: GetLeaseResponse) -> Self {
        Self {
            ttl: Duration::from_millis(answer.ttl_ms),
            remaining: Duration::from_millis(answer.remaining_ms),
            keys: answer.keys,
        }
    }
}

/// A handle to a lease that is renewed in the background.
///
/// When the last clone is dropped, renewals stop and the lease eventually expires. Use [`Lease::revoke`] to end it
/// immediately.
#[derive(Debug, Clone)]
pub struct Lease(Arc<Held>);

#[derive(Debug)]
struct Held {
    client: Client,
    id: u64,
    ttl: Duration,
    keeper: Arc<Keeper>,
    /// Generation number that distinguishes this lease from earlier leases with the same ID.
    generation: u64,
    life: watch::Receiver<Life>,
}

impl Lease {
    fn new(client: &Client, id: u64, ttl: Duration, certain_until: Instant) -> Self {
        let Local { nodes, keeper } = &**client.local();
        let (generation, life) = keeper.add(nodes, id, ttl, certain_until);
        Self(Arc::new(Held { client: client.clone(), id, ttl, keeper: keeper.clone(), generation, life }))
    }

    /// Returns the lease ID, which is used to attach keys to the lease.
    pub fn id(&self) -> u64 {
        self.0.id
    }

    /// Returns the TTL that the lease was granted with.
    pub fn ttl(&self) -> Duration {
        self.0.ttl
    }

    /// Returns `true` if the lease was revoked or could not be renewed in time. A lost lease never becomes valid again.
    pub fn is_lost(&self) -> bool {
        !self.0.life.borrow().is_certain(Instant::now())
    }

    /// Returns how long the lease remains valid without another renewal.
    pub fn certain_for(&self) -> Duration {
        match *self.0.life.borrow() {
            Life::Until(until) => until.saturating_duration_since(Instant::now()),
            Life::Lost => Duration::ZERO,
        }
    }

    /// Waits until the lease is lost. From then on, its keys may be deleted, and other processes may acquire any locks
    /// held with it.
    pub async fn lost(&self) {
        self.lost_within(Duration::ZERO).await;
    }

    /// Waits until the lease is lost or is due to expire within `margin`.
    ///
    /// A lease is renewed after a third of its TTL, so `margin` should be well below two thirds of the TTL.
    pub async fn lost_within(&self, margin: Duration) {
        // Restart the renewal task if necessary, because the runtime that granted the lease may have shut down.
        self.0.keeper.ensure_running(&self.0.client.local().nodes);
        let mut life = self.0.life.clone();
        loop {
            let now = *life.borrow_and_update();
            let until = match now {
                Life::Until(until) if until > Instant::now() + margin => until - margin,
                _ => return,
            };
            tokio::select! {
                biased;
                changed = life.changed() => if changed.is_err() { return },
                () = sleep_until(until) => {}
            }
        }
    }

    /// Revokes the lease and deletes its keys. Returns the number of deleted keys, or `None` if the lease had already
    /// ended.
    ///
    /// # Errors
    ///
    /// Same as [`Client::set`]. Renewals stop even if the call fails.
    pub async fn revoke(&self) -> Result<Option<u64>, Error> {
        self.0.keeper.give_up(self.0.id);
        self.0.client.revoke_lease(self.0.id).await
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.keeper.release(self.id, self.generation);
    }
}
