//! [`Dialer`] creates a client's connections. It is shared by all runtimes that use the client.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use mokv_net::Connector;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::time::{Instant, timeout_at};
use tonic::transport::{Channel, Endpoint};

use crate::error::Failure;
use crate::transport::address::Target;
use crate::transport::cluster_channel::HomeCluster;
use crate::transport::login::Account;

/// Creates the gRPC channel for an endpoint.
#[derive(Clone)]
pub(crate) enum Sockets {
    Real(Connector),
    Simulated(Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>),
}

/// The addresses and credentials needed to connect to a cluster.
pub(crate) struct Dialer {
    pub(crate) target: Target,
    sockets: Sockets,
    /// Credentials for password authentication. `None` if the client is anonymous or uses a certificate.
    pub(crate) account: Option<Arc<Account>>,
    pub(crate) home: Arc<HomeCluster>,
    rng: Mutex<SmallRng>,
}

impl fmt::Debug for Dialer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Dialer").field("target", &self.target).finish_non_exhaustive()
    }
}

impl Dialer {
    pub(crate) fn new(target: Target, sockets: Sockets, account: Option<Account>, rng: SmallRng) -> Self {
        Self { target, sockets, account: account.map(Arc::new), home: Arc::default(), rng: Mutex::new(rng) }
    }

    /// Returns a dialer with the same addresses and credentials that isn't bound to a cluster ID yet.
    pub(crate) fn start_over(&self) -> Self {
        let (target, sockets) = (self.target.clone(), self.sockets.clone());
        let account = self.account.as_ref().map(|account| Arc::new(account.logged_out()));
        Self { target, sockets, account, home: Arc::default(), rng: Mutex::new(self.new_rng()) }
    }

    /// Returns a new random number generator, derived deterministically from the dialer's seed.
    pub(crate) fn new_rng(&self) -> SmallRng {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let seed = rng.random();
        std::mem::replace(&mut *rng, SmallRng::seed_from_u64(seed))
    }

    /// Returns a channel that connects on first use. The channel is tied to the current runtime.
    pub(crate) fn connect(&self, endpoint: &Endpoint) -> Channel {
        match &self.sockets {
            Sockets::Real(connector) => connector.channel(endpoint),
            Sockets::Simulated(connect) => connect(endpoint),
        }
    }

    /// Looks up the host of `address`, so that the next connection does not wait for a slow name server.
    pub(crate) async fn look_up(&self, address: &str, deadline: Instant) -> Result<(), Failure> {
        let Sockets::Real(connector) = &self.sockets else { return Ok(()) };
        match timeout_at(deadline, connector.resolver().resolve(address)).await {
            Ok(found) => found.map(drop).map_err(|error| Failure::Unreachable(error.to_string())),
            Err(_) => Err(Failure::Unreachable("the lookup of the host name timed out: check the name servers".into())),
        }
    }
}
