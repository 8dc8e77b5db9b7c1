//! TCP connections, with or without TLS.

use std::sync::Arc;

use mokv_client::ClientTls;
use mokv_net::{Connector, Stream};
use mokv_tls::Fallback;

use crate::exit::Failure;

/// Returns a connector that uses TLS if `tls` is given.
pub(crate) fn connector(tls: Option<Arc<ClientTls>>) -> Connector {
    tls.map_or_else(Connector::default, |tls| mokv_tls::connector(tls, Fallback::None))
}

/// Connects to `HOST:PORT`.
pub(crate) async fn connect(address: &str, tls: Option<&Arc<ClientTls>>) -> Result<Box<dyn Stream>, Failure> {
    let opened = connector(tls.cloned()).open(address, None).await;
    opened.map_err(|error| {
        let cause = std::iter::successors(Some(&*error as &dyn std::error::Error), |error| error.source()).last();
        Failure::unavailable(format!("can't connect to {address}: {}", cause.unwrap_or(&*error)))
    })
}
