//! The [`Client`] type, which is the entry point for all requests to a cluster.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use mokv_net::Connector;
use mokv_proto::api::Server;
use rand::SeedableRng;
use rand::rngs::SmallRng;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};
use tracing::Instrument;

use crate::error::Error;
use crate::exactly_once::ExactlyOnce;
use crate::keeper::Keeper;
use crate::own_writes::OwnWrites;
use crate::transport::address::Target;
use crate::transport::calls::{Attempt, Nodes, Opened, REQUEST_BYTES_MAX, Source, Unanswered};
use crate::transport::dialer::{Dialer, Sockets};
use crate::transport::login::Account;
use crate::transport::operation::{self, Answer, Operation};
use crate::transport::retry::{Effect, Limit, RetryPolicy};
use crate::transport::routes::Destination;
use crate::transport::runtime::PerRuntime;

/// Room for what is added to an operation before it is sent, such as its request ID.
const ENVELOPE_BYTES: usize = 1 << 10;

/// Default timeout for a call, including retries. Use [`Client::with_timeout`] to override it.
pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

/// A boxed future that resolves to the result of a request.
pub(crate) type Sent<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// A client for a mökv cluster. Cloning is cheap, and clones share their connections.
#[derive(Debug, Clone)]
pub struct Client {
    pub(crate) shared: Arc<Shared>,
    pub(crate) timeout: Duration,
    pub(crate) patience: RetryPolicy,
    /// If `true`, a write that may already have taken effect is never retried.
    is_at_most_once: bool,
    token: Option<Arc<Token>>,
}

/// State shared by all clones of a client.
///
/// The fields share a single `Arc` because every call clones the client, and each additional reference count would add
/// contention between threads.
#[derive(Debug)]
pub(crate) struct Shared {
    dialer: Arc<Dialer>,
    runtimes: PerRuntime<Local>,
    exactly_once: ExactlyOnce,
    pub(crate) own_writes: OwnWrites,
    /// Number of running cleanup tasks, such as those that release dropped locks.
    cleanups: watch::Sender<usize>,
}

/// Client state that is specific to one tokio runtime.
#[derive(Debug)]
pub(crate) struct Local {
    pub(crate) nodes: Arc<Nodes>,
    pub(crate) keeper: Arc<Keeper>,
}

impl Shared {
    fn new(dialer: Dialer) -> Arc<Self> {
        Arc::new(Self {
            dialer: Arc::new(dialer),
            runtimes: PerRuntime::new(),
            exactly_once: ExactlyOnce::default(),
            own_writes: OwnWrites::default(),
            cleanups: watch::Sender::default(),
        })
    }
}

/// Guard that counts a cleanup task as running. The count is decremented on drop, even if the task panics or is
/// cancelled.
struct Cleanup(Arc<Shared>);

impl Cleanup {
    fn begin(shared: Arc<Shared>) -> Self {
        shared.cleanups.send_modify(|cleanups| *cleanups += 1);
        Self(shared)
    }
}

impl Drop for Cleanup {
    fn drop(&mut self) {
        self.0.cleanups.send_modify(|cleanups| *cleanups -= 1);
    }
}

impl Client {
    /// Creates a client from a connection string of the form `mokv://host:port[,host:port...]`. The scheme is optional.
    ///
    /// Connections are established lazily, and separately in each tokio runtime. A client can therefore be stored in a
    /// `static` and shared between tests.
    ///
    /// # Errors
    ///
    /// Returns [`Error::Invalid`] if the connection string is malformed.
    pub fn connect(endpoints: &str) -> Result<Self, Error> {
        Self::over(endpoints, Sockets::Real(Connector::default()), None, rand::make_rng())
    }

    /// Like [`Client::connect`], but logs in. The password crosses the network unencrypted, and the nodes must have
    /// the setting `plain-clients`.
    ///
    /// # Errors
    ///
    /// Same as [`Client::connect`]. The password is not checked here; a wrong password makes each later call fail.
    pub fn connect_without_tls_as(endpoints: &str, user: &str, password: &str) -> Result<Self, Error> {
        let account = Account::new(user.to_owned(), password.to_owned());
        Self::over(endpoints, Sockets::Real(Connector::default()), Some(account), rand::make_rng())
    }

    /// Like [`Client::connect`], but for use in deterministic simulations.
    ///
    /// `connect` creates the channel for an endpoint, for example over simulated sockets. `seed` determines the
    /// client's random choices, such as retry jitter.
    ///
    /// # Errors
    ///
    /// Same as [`Client::connect`].
    pub fn connect_over(
        endpoints: &str,
        connect: impl Fn(&Endpoint) -> Channel + Send + Sync + 'static,
        seed: u64,
    ) -> Result<Self, Error> {
        Self::over(endpoints, Sockets::Simulated(Arc::new(connect)), None, SmallRng::seed_from_u64(seed))
    }

    pub(crate) fn over(
        endpoints: &str,
        sockets: Sockets,
        account: Option<Account>,
        rng: SmallRng,
    ) -> Result<Self, Error> {
        let target = Target::parse(endpoints)?;
        Ok(Self {
            timeout: target.timeout.unwrap_or(DEFAULT_TIMEOUT),
            shared: Shared::new(Dialer::new(target, sockets, account, rng)),
            patience: RetryPolicy::UntilDeadline,
            is_at_most_once: false,
            token: None,
        })
    }

    /// Sets the timeout for each call, including all retries.
    #[must_use]
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Disables retries for writes whose response was lost. Such writes fail with [`Error::OutcomeUnknown`] instead.
    ///
    /// This is useful for short-lived processes that write only once. The client doesn't need to open a session, which
    /// saves a round trip and a slot in the cluster's session table.
    #[must_use]
    pub fn at_most_once(mut self) -> Self {
        self.is_at_most_once = true;
        self
    }

    /// Makes calls fail immediately if no node accepts a connection. This is useful in interactive tools, where the
    /// user may have mistyped an address.
    ///
    /// By default, calls are retried until they time out, because the nodes may just be restarting.
    #[must_use]
    pub fn fail_fast(mut self) -> Self {
        self.patience = RetryPolicy::UntilNobodyIsThere;
        self
    }

    /// Returns a new client with the same settings that accepts whichever cluster is now running at the configured
    /// addresses.
    ///
    /// Use this to recover from [`Error::OtherCluster`] if your application can continue without the previous cluster's
    /// state.
    #[must_use]
    pub fn start_over(&self) -> Self {
        self.with_dialer(self.dialer().start_over())
    }

    /// Returns a client with the same settings that connects through `dialer`.
    pub(crate) fn with_dialer(&self, dialer: Dialer) -> Self {
        Self { shared: Shared::new(dialer), token: None, ..self.clone() }
    }

    pub(crate) fn dialer(&self) -> &Dialer {
        &self.shared.dialer
    }

    /// Returns the ID of the first cluster that this client reached, or `None` if it has reached none yet. The client
    /// stays bound to that cluster.
    pub fn cluster_id(&self) -> Option<&str> {
        self.shared.dialer.home.id()
    }

    /// Waits for all background cleanup to finish. A cleanup starts when a lock guard or leader guard is dropped, or
    /// when a lock attempt is cancelled.
    ///
    /// Call this before the process exits. Otherwise, a lock may stay held until its lease expires.
    pub async fn settled(&self) {
        // `wait_for` can't fail, because `self` keeps the sender alive.
        drop(self.shared.cleanups.subscribe().wait_for(|cleanups| *cleanups == 0).await);
    }

    /// Spawns a cleanup task that runs to completion even if the caller is cancelled. `settled` waits for these tasks.
    pub(crate) fn in_background<T: Send + 'static>(
        &self,
        cleaning: impl Future<Output = T> + Send + 'static,
    ) -> JoinHandle<T> {
        let cleanup = Cleanup::begin(self.shared.clone());
        tokio::spawn(async move {
            let done = cleaning.await;
            drop(cleanup);
            done
        })
    }

    /// Returns a clone of this client that records the highest revision it has seen in `token`.
    pub(crate) fn with_token(&self, token: Arc<Token>) -> Self {
        Self { token: Some(token), ..self.clone() }
    }

    /// Returns the cluster members and the addresses at which clients can reach them.
    ///
    /// # Errors
    ///
    /// Returns an [`Error`] if the request fails.
    pub async fn servers(&self) -> Result<Vec<Server>, Error> {
        let answer =
            self.ask(Effect::Harmless, |attempt| async move { attempt.kv().get_servers(attempt.request(())).await });
        Ok(answer.await?.servers)
    }

    /// Returns the client's connections and background tasks for the current runtime.
    pub(crate) fn local(&self) -> Cow<'_, Arc<Local>> {
        self.shared
            .runtimes
            .get(|| Local { nodes: Arc::new(Nodes::new(self.shared.dialer.clone())), keeper: Arc::default() })
    }

    /// Returns `true` if the stream was opened in the current runtime. A stream from another runtime may be closed or
    /// stalled.
    pub(crate) fn is_local(&self, source: &Source) -> bool {
        source.is_among(&self.local().nodes)
    }

    /// Returns the timeout and deadline for a call that starts now.
    pub(crate) fn limit(&self) -> Limit {
        Limit::from_now(self.timeout)
    }

    /// Returns the minimum revision that a read must reflect. In a read-your-writes session, this is the highest
    /// revision seen so far. Without a session, it is 0.
    pub(crate) fn seen(&self) -> u64 {
        self.token.as_ref().map_or(0, |token| token.revision())
    }

    /// Records a response's revision, so that later reads don't return older data. Does nothing unless the client
    /// belongs to a `CausalSession`.
    pub(crate) fn saw(&self, revision: u64) {
        if let Some(token) = &self.token {
            token.saw(revision);
        }
    }

    /// Opens a stream using the client's retry policy. See [`Nodes::open`].
    pub(crate) async fn open<T, F>(&self, limit: Limit, send: impl Fn(Attempt) -> F) -> Result<Opened<T>, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        self.local().nodes.open(self.patience, limit, send).await
    }

    /// Sends a request to each configured endpoint in turn until one responds.
    pub(crate) async fn ask<T, F>(&self, effect: Effect, send: impl Fn(Attempt) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        self.local().nodes.ask(effect, self.limit(), send).await
    }

    /// Returns a random number between 0 and 1.
    pub(crate) fn draw(&self) -> f64 {
        self.local().nodes.draw()
    }

    /// Executes an operation within the client's timeout. A write is never applied twice, even if it is retried.
    pub(crate) async fn operate(&self, mut operation: Operation) -> Result<Answer, Error> {
        check_request_size(operation.encoded_len())?;
        let (local, limit) = (self.local(), self.limit());
        let nodes = &local.nodes;
        let span = tracing::debug_span!("mokv", operation = operation::name(&operation));
        let is_write = operation::request_id(&mut operation).is_some();
        let answered = match is_write && !self.is_at_most_once {
            true => {
                let sent = self.shared.exactly_once.operate(nodes, self.patience, limit, &operation);
                sent.instrument(span).await
            }
            false => {
                let effect = if is_write { Effect::Write } else { Effect::Harmless };
                let wants_leader = is_write || operation::is_lease_read(&operation);
                let want = if wants_leader { Destination::Write } else { Destination::Read };
                let sent = nodes.operate(want, effect, self.patience, limit, || operation.clone());
                sent.instrument(span).await.map_err(Unanswered::into_error)
            }
        };
        let answer = answered?;
        self.saw(operation::revision(&answer));
        if is_write {
            self.shared.own_writes.note(&operation, operation::revision(&answer));
        }
        Ok(answer)
    }
}

/// Rejects a request that is too large to send. Without this check, tonic would abort the stream, and the caller could
/// not tell whether the write took effect.
pub(crate) fn check_request_size(bytes: usize) -> Result<(), Error> {
    if bytes > REQUEST_BYTES_MAX as usize - ENVELOPE_BYTES {
        return Err(Error::Invalid(format!(
            "the request has {bytes} bytes, which is more than max-request-bytes allows (4MiB by default, at most 8MiB)"
        )));
    }
    Ok(())
}

/// The highest revision that a read-your-writes session has seen.
#[derive(Debug, Default)]
pub(crate) struct Token(AtomicU64);

impl Token {
    pub(crate) fn revision(&self) -> u64 {
        self.0.load(Ordering::Acquire)
    }

    pub(crate) fn saw(&self, revision: u64) {
        self.0.fetch_max(revision, Ordering::AcqRel);
    }
}
