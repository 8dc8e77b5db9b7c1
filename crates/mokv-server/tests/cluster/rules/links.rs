//! A caller's rights come from the listener and the TLS name that it uses, and from its own credential.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mokv_node::PlainClients;
use mokv_proto::internal::IdentifyRequest;
use mokv_proto::internal::join_client::JoinClient;
use mokv_tls::create::Created;
use mokv_tls::{Audience, ClientTls, Files, NODE_NAME, ServerTls, ServerTlsOptions};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, KeyPair};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpSocket, TcpStream};
use tonic::Code;
use tonic::transport::Endpoint;

use super::calls;
use super::expected::Outcome;
use crate::harness::free_addr;
use crate::secure::{Secure, folder, now};

const HOST: &str = "127.0.0.1";

/// Returns the TLS of a node that knows its peers by their host, and presents `own`.
fn peer_tls(secure: &Secure, name: &str, own: &Created) -> Arc<ServerTls> {
    let contents = Files::in_dir(folder(&secure.dir, name, own)).read().expect("files");
    let options = ServerTlsOptions { node_name: NODE_NAME.into(), expiry_grace: Duration::ZERO };
    Arc::new(ServerTls::for_audience(contents, options, Audience::Nodes { hosts: vec![HOST.into()] }).expect("TLS"))
}

#[tokio::test(flavor = "multi_thread")]
async fn the_name_for_nodes_serves_only_nodes_and_only_their_calls() {
    let mut secure = Secure::without_nodes(now(), |_| {});
    let of_node = |name| {
        peer_tls(&secure, name, &secure.authority.node(name, &[HOST.into()], NODE_NAME, now()).expect("a node's"))
    };
    let [peer, revoked] = ["peer", "revoked"].map(of_node);
    let key = KeyPair::generate().expect("a key");
    let mut of_client = CertificateParams::new([HOST.into()]).expect("a name");
    of_client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    let cert = of_client.signed_by(&key, &secure.issuer()).expect("a certificate").pem();
    let client = peer_tls(&secure, "client", &Created { cert, key: key.serialize_pem() });
    fs::write(secure.dir.path().join("node/crl.pem"), secure.revocation_of("revoked")).expect("written");
    assert!(secure.reload(0));
    secure.cluster.add_node_with(|node| node.peer_tls = Some(peer.clone())).await;
    secure.cluster.wait_until_serving().await;

    for (name, tls, expected) in [
        ("peer", peer, Code::Ok),
        ("revoked", revoked, Code::Unauthenticated),
        ("client", client, Code::Unauthenticated),
    ] {
        let channel = secure.channel(ClientTls::of_node(tls));
        let between_nodes = JoinClient::new(channel.clone()).identify(IdentifyRequest {}).await;
        assert_eq!(between_nodes.map_or_else(|status| status.code(), |_| Code::Ok), expected, "{name}");
        let (outcome, said) = calls::grpc(channel, "api.KV/Get", r#"{"key":"k"}"#).await;
        assert_eq!(outcome, Outcome::Unauthenticated, "{name}: {said}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_listed_address_serves_plain_clients() {
    let mut secure = Secure::without_nodes(now(), |options| {
        options.clients.plain = PlainClients::Loopback;
        options.plain_listen = vec![options.rpc_addr.parse().expect("an address")];
    });
    let redis = free_addr();
    secure.cluster.add_node_with(|node| node.redis = Some(redis)).await;
    secure.cluster.wait_until_serving().await;

    let listed = Endpoint::from_shared(format!("http://{}", secure.cluster.nodes[0].addr)).expect("an address");
    assert_eq!(calls::grpc(listed.connect_lazy(), "api.KV/Get", r#"{"key":"k"}"#).await.0, Outcome::Served);
    let mut other = TcpStream::connect(redis).await.expect("a connection");
    other.write_all(b"GET k\r\nQUIT\r\n").await.expect("sent");
    let mut replies = String::new();
    other.read_to_string(&mut replies).await.expect("replies");
    assert!(replies.starts_with("-NOAUTH"), "{replies}");
}

/// The proxy of a service mesh passes on remote connections from 127.0.0.6.
#[tokio::test(flavor = "multi_thread")]
async fn a_plain_client_is_local_only_at_127_0_0_1() {
    let mut secure = Secure::without_nodes(now(), |options| options.clients.plain = PlainClients::Loopback);
    let redis = free_addr();
    secure.cluster.add_node_with(|node| node.redis = Some(redis)).await;
    secure.cluster.wait_until_serving().await;

    for (from, expected) in [("127.0.0.1:0", "$-1"), ("127.0.0.6:0", "-NOAUTH")] {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind(from.parse().expect("an address")).expect("bound");
        let mut connection = socket.connect(redis).await.expect("a connection");
        connection.write_all(b"GET k\r\nQUIT\r\n").await.expect("sent");
        let mut replies = String::new();
        connection.read_to_string(&mut replies).await.expect("replies");
        assert!(replies.starts_with(expected), "{from}: {replies}");
    }
}
