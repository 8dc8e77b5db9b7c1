//! [`Connector`] opens TCP connections and gRPC channels.

use std::error::Error;
use std::future::ready;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::ConnectError;
use tonic::transport::{Channel, Endpoint, Uri};
use tower::{ServiceExt, service_fn};

use crate::resolver::Resolver;

/// An error of any type.
pub type BoxError = Box<dyn Error + Send + Sync>;

/// A connection, with or without TLS.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

type Opening = Pin<Box<dyn Future<Output = Result<Box<dyn Stream>, BoxError>> + Send>>;

/// A server whose name has been resolved.
#[derive(Debug)]
pub struct Remote {
    uri: Uri,
    addresses: Vec<SocketAddr>,
    timeout: Option<Duration>,
}

impl Remote {
    /// Returns the server's host name or IP address, without brackets.
    pub fn host(&self) -> &str {
        self.uri.host().unwrap_or_default().trim_matches(['[', ']'])
    }

    /// Connects to the first address that answers. IPv4 and IPv6 are tried side by side.
    ///
    /// # Errors
    ///
    /// Fails if no address accepts the connection.
    pub async fn connect(&self) -> Result<TcpStream, BoxError> {
        let addresses = self.addresses.clone();
        let mut tcp =
            HttpConnector::new_with_resolver(service_fn(move |_| ready(io::Result::Ok(addresses.clone().into_iter()))));
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(self.timeout);
        Ok(tcp.oneshot(self.uri.clone()).await?.into_inner())
    }
}

/// Opens connections. Cheap to clone.
#[derive(Clone)]
pub struct Connector {
    resolver: Resolver,
    recalls: bool,
    open: Arc<dyn Fn(Remote) -> Opening + Send + Sync>,
}

impl fmt::Debug for Connector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Connector").finish_non_exhaustive()
    }
}

impl Default for Connector {
    /// Creates a connector for plain TCP that uses the operating system's resolver.
    fn default() -> Self {
        Self::new(|remote| async move { Ok(Box::new(remote.connect().await?) as Box<dyn Stream>) })
    }
}

impl Connector {
    /// Creates a connector that calls `open` for each connection, for example to add TLS.
    pub fn new<F>(open: impl Fn(Remote) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Box<dyn Stream>, BoxError>> + Send + 'static,
    {
        Self { resolver: Resolver::system(), recalls: false, open: Arc::new(move |remote| Box::pin(open(remote))) }
    }

    /// Uses `resolver`. If `recalls` is set, a slow or failing lookup is replaced as in [`Resolver::resolve_or_recall`].
    #[must_use]
    pub fn resolving(self, resolver: Resolver, recalls: bool) -> Self {
        Self { resolver, recalls, ..self }
    }

    /// Returns the resolver.
    pub fn resolver(&self) -> &Resolver {
        &self.resolver
    }

    /// Returns a channel that connects on first use. The endpoint's timeout for connecting begins after the lookup.
    pub fn channel(&self, endpoint: &Endpoint) -> Channel {
        let (connector, limit) = (self.clone(), endpoint.get_connect_timeout());
        let connect = move |uri: Uri| {
            let opening = connector.open(uri.authority().map_or("", |address| address.as_str()), limit);
            async { opening.await.map(TokioIo::new).map_err(ConnectError) }
        };
        Channel::new(service_fn(connect), endpoint.clone())
    }

    /// Opens a connection to `address`, which is `host:port`. `limit` begins after the lookup.
    pub fn open(&self, address: &str, limit: Option<Duration>) -> Opening {
        let (Self { resolver, recalls, open }, address) = (self.clone(), address.to_owned());
        Box::pin(async move {
            let found =
                if recalls { resolver.resolve_or_recall(&address).await } else { resolver.resolve(&address).await };
            let opening = open(Remote { uri: format!("http://{address}").parse()?, addresses: found?, timeout: limit });
            let Some(limit) = limit else { return opening.await };
            timeout(limit, opening).await.map_err(|_| io::Error::from(io::ErrorKind::TimedOut))?
        })
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use tokio::time::Instant;

    use super::*;
    use crate::resolver::tests::name_server;

    #[tokio::test(start_paused = true)]
    async fn the_timeout_for_connecting_begins_after_the_lookup() {
        let (lookup, limit) = (Duration::from_secs(5), Duration::from_secs(1));
        let connector = Connector::new(|_| pending()).resolving(name_server(lookup, Some(1)).1, false);
        let channel = connector.channel(&Endpoint::from_static("http://db:1").connect_timeout(limit));
        let began = Instant::now();
        channel.oneshot(Default::default()).await.expect_err("the server never answers");
        assert_eq!(began.elapsed(), lookup + limit);
    }
}
