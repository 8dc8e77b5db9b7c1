//! Integration tests that use real certificate files and TCP connections.

#![allow(missing_docs)]

mod files;
mod handshake;
mod judged;
mod revocation;

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use mokv_tls::create::{Authority, Created};
use mokv_tls::{ClientTls, Fallback, Files, Identity, NODE_NAME, ServerTls, ServerTlsOptions, connector};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio_rustls::rustls::pki_types::UnixTime;

const DAY: u64 = 86_400;

fn now() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).expect("a clock").as_secs()
}

/// A test CA with its certificate and private key.
struct Ca {
    cert: String,
    key: String,
    authority: Authority,
}

fn ca(name: &str) -> Ca {
    let Created { cert, key } = Created::authority(name, now() - 400 * DAY).expect("an authority");
    Ca { authority: Authority::read(&cert, &key).expect("load CA"), cert, key }
}

fn files(dir: &Path, own: Option<&Created>, authorities: &[&Ca]) -> Files {
    if let Some(own) = own {
        fs::write(dir.join("tls.crt"), &own.cert).expect("written");
        fs::write(dir.join("tls.key"), &own.key).expect("written");
    }
    let authorities: String = authorities.iter().map(|ca| ca.cert.as_str()).collect();
    fs::write(dir.join("ca.crt"), authorities).expect("written");
    Files::in_dir(dir)
}

fn dir() -> TempDir {
    tempfile::tempdir().expect("a folder")
}

fn node_of(ca: &Ca, made: u64) -> Created {
    ca.authority.node("node-0", &["node-0.example".into()], NODE_NAME, made).expect("node certificate")
}

fn server(files: &Files) -> Result<ServerTls, String> {
    let options = ServerTlsOptions { node_name: NODE_NAME.into(), expiry_grace: Duration::from_secs(7 * DAY) };
    let contents = files.read().map_err(|error| error.to_string())?;
    ServerTls::new(contents, options).map_err(|error| error.to_string())
}

/// Connects `client` to `server`. Returns the identity that the server saw, or the client's connection error.
async fn meet(server: Arc<ServerTls>, client: ClientTls) -> Result<Identity, String> {
    // Dial a local address that is not in any certificate, as a client would through a port-forward or load balancer.
    meet_at("0.0.0.0", server, client).await
}

async fn meet_at(host: &str, server: Arc<ServerTls>, client: ClientTls) -> Result<Identity, String> {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("an address").port();
    let taken = tokio::spawn(async move {
        let mut stream = server.accept(listener.accept().await.expect("a connection").0).await.ok()?;
        let identity = server.identify(&stream, UnixTime::now());
        stream.write_all(b"hello").await.ok()?;
        stream.shutdown().await.ok()?;
        Some(identity)
    });
    let opening = connector(Arc::new(client), Fallback::None).open(&format!("{host}:{port}"), None);
    let mut stream = opening.await.map_err(|error| error.to_string())?;
    let mut said = String::new();
    stream.read_to_string(&mut said).await.expect("text");
    assert_eq!(said, "hello");
    Ok(taken.await.expect("the server").expect("a handshake"))
}

fn why(identity: Result<Identity, String>) -> String {
    match identity.expect("the handshake never fails for the client's certificate") {
        Identity::Anonymous(reason) => reason.to_string(),
        identity => panic!("{identity:?}"),
    }
}
