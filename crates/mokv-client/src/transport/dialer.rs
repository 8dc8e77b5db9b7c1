//! [`Dialer`] creates a client's connections. It is shared by all runtimes that use the client.

use std::fmt;
use std::sync::{Arc, Mutex, PoisonError};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tonic::transport::{Channel, Endpoint};

use crate::transport::address::Target;
use crate::transport::cluster_channel::HomeCluster;
use crate::transport::login::Account;

/// A function that creates a gRPC channel for an endpoint.
type Connect = Arc<dyn Fn(&Endpoint) -> Channel + Send + Sync>;

/// The addresses and credentials needed to connect to a cluster.
pub(crate) struct Dialer {
    pub(crate) target: Target,
    connect: Connect,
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
    pub(crate) fn new(
        target: Target,
        connect: impl Fn(&Endpoint) -> Channel + Send + Sync + 'static,
        account: Option<Account>,
        rng: SmallRng,
    ) -> Self {
        let (connect, account) = (Arc::new(connect), account.map(Arc::new));
        Self { target, connect, account, home: Arc::default(), rng: Mutex::new(rng) }
    }

    /// Returns a dialer with the same addresses and credentials that isn't bound to a cluster ID yet.
    pub(crate) fn start_over(&self) -> Self {
        let (target, connect) = (self.target.clone(), self.connect.clone());
        let account = self.account.as_ref().map(|account| Arc::new(account.logged_out()));
        Self { target, connect, account, home: Arc::default(), rng: Mutex::new(self.new_rng()) }
    }

    /// Returns a new random number generator, derived deterministically from the dialer's seed.
    pub(crate) fn new_rng(&self) -> SmallRng {
        let mut rng = self.rng.lock().unwrap_or_else(PoisonError::into_inner);
        let seed = rng.random();
        std::mem::replace(&mut *rng, SmallRng::seed_from_u64(seed))
    }

    /// Returns a channel that connects on first use. The channel is tied to the current runtime.
    pub(crate) fn connect(&self, endpoint: &Endpoint) -> Channel {
        (self.connect)(endpoint)
    }
}
