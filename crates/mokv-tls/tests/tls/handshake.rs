//! Handshake tests that check the identity or error produced by valid and invalid certificates.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mokv_tls::create::Created;
use mokv_tls::{Audience, ClientTls, Fallback, Files, Identity, NODE_NAME, ServerTls, ServerTlsOptions, connector};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio_rustls::rustls::pki_types::UnixTime;

use crate::{Ca, DAY, ca, dir, files, meet, meet_at, node_of, now, server, why};

#[tokio::test]
async fn server_identifies_client_or_explains_rejection() {
    let (ours, other) = (ca("our CA"), ca("old CA"));
    let node = dir();
    let tls = Arc::new(server(&files(node.path(), Some(&node_of(&ours, now())), &[&ours])).expect("a server"));
    let met = async |own: Option<Created>| {
        let dir = dir();
        meet(tls.clone(), ClientTls::new(files(dir.path(), own.as_ref(), &[&ours]), NODE_NAME).expect("a client")).await
    };
    let user = |ca: &Ca, made| ca.authority.client("app", made).expect("client certificate");
    assert_eq!(met(Some(user(&ours, now()))).await, Ok(Identity::User("app".into())));
    assert_eq!(met(Some(node_of(&ours, now()))).await, Ok(Identity::Node { is_out_of_date: false }));
    assert_eq!(met(Some(node_of(&ours, now() - 370 * DAY))).await, Ok(Identity::Node { is_out_of_date: true }));
    assert_eq!(
        met(Some(node_of(&ours, now() + DAY))).await,
        Ok(Identity::Node { is_out_of_date: true }),
        "a clock a day off"
    );
    // A node certificate from another cluster is treated as a user certificate, even if the same CA issued it.
    let elsewhere = ours.authority.node("node-0", &[], "node.staging.internal", now()).expect("node certificate");
    assert_eq!(met(Some(elsewhere)).await, Ok(Identity::User("node-0".into())));
    assert!(why(met(None).await).contains("you sent no certificate"));
    for (own, reason) in [
        (user(&other, now()), "was not issued by any CA in the node's ca.crt (\"our CA\")"),
        (user(&ours, now() - 370 * DAY), "expired 5 days ago"),
        (user(&ours, now() + 3 * DAY), "is not valid for another 2 days"),
        (node_of(&ours, now() - 380 * DAY), "expired 15 days ago"),
        (node_of(&other, now()), "was not issued by any CA"),
        // A self-signed CA certificate, like the ones that `openssl req -x509` generates.
        (Created::authority("self-made", now()).expect("an authority"), "is a CA certificate"),
    ] {
        let said = why(met(Some(own)).await);
        assert!(said.contains(reason), "{said}");
    }
}

/// Returns a certificate like those of `openssl req -x509`: self-signed, and marked as a CA.
fn self_signed(common_name: &str, change: impl FnOnce(&mut CertificateParams)) -> Created {
    let (mut params, key) = (CertificateParams::default(), KeyPair::generate().expect("a key"));
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    Created { cert: params.self_signed(&key).expect("a certificate").pem(), key: key.serialize_pem() }
}

#[tokio::test]
async fn a_self_signed_certificate_is_accepted_where_it_is_trusted() {
    let trusting = |own: &Created, trusted: &Created| {
        let dir = dir();
        let files = files(dir.path(), Some(own), &[]);
        fs::write(dir.path().join("ca.crt"), &trusted.cert).expect("a file");
        (dir, files)
    };
    let met = async |of_server: &Created, of_client: &Created| {
        let ((_dir, server), (_other_dir, client)) = (trusting(of_server, of_client), trusting(of_client, of_server));
        let options = ServerTlsOptions { node_name: NODE_NAME.into(), expiry_grace: Duration::ZERO };
        let server = ServerTls::for_audience(server.read().expect("files"), options, Audience::Clients);
        meet_at("127.0.0.1", Arc::new(server.expect("a server")), ClientTls::new(client, NODE_NAME).expect("a client"))
            .await
    };
    let (store, app) = (self_signed("127.0.0.1", |_| {}), self_signed("app", |_| {}));
    assert_eq!(met(&store, &app).await, Ok(Identity::User("app".into())));
    let expire = |params: &mut CertificateParams| params.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let only = |usage| move |params: &mut CertificateParams| params.extended_key_usages = vec![usage];
    for (server, reason) in [
        (self_signed("db.test", |_| {}), "but not for 127.0.0.1"),
        (self_signed("127.0.0.1", expire), "expired"),
        (self_signed("127.0.0.1", only(ExtendedKeyUsagePurpose::ClientAuth)), "wrong extended key usage"),
    ] {
        let said = met(&server, &app).await.expect_err(reason);
        assert!(said.contains(reason), "{said}");
    }
    assert!(why(met(&store, &self_signed("app", expire)).await).contains("expired"));
    let of_server = self_signed("app", only(ExtendedKeyUsagePurpose::ServerAuth));
    assert!(why(met(&store, &of_server).await).contains("wrong extended key usage"));
}

#[tokio::test]
async fn a_trusted_certificate_signs_others_only_if_it_is_a_ca() {
    for (is_ca, usages, signs) in [
        (IsCa::Ca(BasicConstraints::Unconstrained), vec![], true),
        (IsCa::Ca(BasicConstraints::Unconstrained), vec![KeyUsagePurpose::DigitalSignature], false),
        (IsCa::ExplicitNoCa, vec![], false),
        (IsCa::NoCa, vec![], false),
    ] {
        let app = self_signed("app", |params| (params.is_ca, params.key_usages) = (is_ca, usages));
        let issuer = Issuer::from_ca_cert_pem(&app.cert, KeyPair::from_pem(&app.key).expect("a key")).expect("a CA");
        let (params, key) = (CertificateParams::new([NODE_NAME.to_owned()]), KeyPair::generate().expect("a key"));
        let cert = params.expect("a name").signed_by(&key, &issuer).expect("a certificate").pem();
        let (ours, node, client) = (ca("our CA"), dir(), dir());
        let of_node = files(node.path(), Some(&node_of(&ours, now())), &[&ours]);
        fs::write(node.path().join("ca.crt"), ours.cert.clone() + &app.cert).expect("a file");
        let of_client = files(client.path(), Some(&Created { cert, key: key.serialize_pem() }), &[&ours]);
        let client = ClientTls::new(of_client, NODE_NAME).expect("a client");
        let identity = meet(Arc::new(server(&of_node).expect("a server")), client).await;
        assert_eq!(matches!(identity, Ok(Identity::Node { .. })), signs, "{identity:?}");
    }
}

#[tokio::test]
async fn client_explains_rejected_server_certificate() {
    let (ours, other) = (ca("our CA"), ca("new CA"));
    let node = dir();
    let tls = Arc::new(server(&files(node.path(), Some(&node_of(&ours, now())), &[&ours])).expect("a server"));
    let client = dir();
    let tried = ClientTls::new(files(client.path(), None, &[&other]), NODE_NAME).expect("a client");
    let said = meet(tls.clone(), tried).await.expect_err("another authority");
    assert!(said.starts_with("the server's certificate \"node-0\" (serial "), "{said}");
    assert!(said.ends_with("was not issued by any CA in your ca.crt (\"new CA\")"), "{said}");
    // If the certificate lacks the expected node DNS name, it must match the dialed address instead.
    let client = dir();
    let tried = ClientTls::new(files(client.path(), None, &[&ours]), "elsewhere.example").expect("a client");
    assert!(meet_at("127.0.0.1", tls.clone(), tried).await.is_ok());
    let client = dir();
    let tried = ClientTls::new(files(client.path(), None, &[&ours]), "elsewhere.example").expect("a client");
    let said = meet(tls, tried).await.expect_err("another name");
    assert!(said.contains("not for 0.0.0.0 or the TLS node name (elsewhere.example)"), "{said}");
}

#[test]
fn reports_missing_or_mismatched_files() {
    let (ours, node) = (ca("our CA"), dir());
    let own = node_of(&ours, now());
    let said = |files: &Files| server(files).expect_err("refused");
    let files = files(node.path(), None, &[&ours]);
    assert!(said(&files).contains("a node needs a certificate"));
    fs::write(node.path().join("tls.crt"), &own.cert).expect("written");
    assert!(said(&files).contains("tls.key is missing"));
    fs::write(node.path().join("tls.key"), &own.cert).expect("written");
    assert!(said(&files).contains("expected a private key, found certificate"));
    fs::write(node.path().join("tls.key"), node_of(&ours, now()).key).expect("written");
    assert!(said(&files).contains("the key does not match the certificate \"node-0\""));
    fs::write(node.path().join("tls.key"), &own.key).expect("written");
    assert!(server(&files).is_ok());
    fs::remove_file(node.path().join("ca.crt")).expect("removed");
    assert!(said(&files).contains("ca.crt"));
    let user = ours.authority.client("app", now()).expect("client certificate");
    let said = said(&self::files(node.path(), Some(&user), &[&ours]));
    assert!(said.contains("is not a node certificate because it lacks the name node.mokv.internal"), "{said}");
}

#[tokio::test]
async fn renewal_is_applied_only_when_complete() {
    let (old, new) = (ca("old CA"), ca("new CA"));
    let node = dir();
    let files = files(node.path(), Some(&node_of(&old, now())), &[&old]);
    let tls = Arc::new(server(&files).expect("a server"));
    let reload = |seconds| {
        let contents = files.read().map_err(|error| error.to_string())?;
        tls.reload(contents, Duration::from_secs(seconds), UnixTime::now()).map_err(|error| error.to_string())
    };
    assert_eq!(reload(10), Ok(false));
    let renewed = node_of(&new, now());
    fs::write(node.path().join("tls.crt"), &renewed.cert).expect("written");
    assert!(reload(20).expect_err("half of it").contains("the key does not match the certificate"));
    assert_eq!(tls.certificate().issuer, "old CA");
    fs::write(node.path().join("tls.key"), &renewed.key).expect("written");
    fs::write(node.path().join("ca.crt"), &new.cert).expect("written");
    assert_eq!(reload(30), Ok(true));
    // During the rotation, the server accepts certificates from both CAs, and clients that trust only the old CA can
    // still connect.
    for ca in [&old, &new] {
        let client = dir();
        let own = ca.authority.client("app", now()).expect("client certificate");
        let tls_of_client =
            ClientTls::new(self::files(client.path(), Some(&own), &[&old]), NODE_NAME).expect("a client");
        assert_eq!(meet(tls.clone(), tls_of_client).await, Ok(Identity::User("app".into())));
    }
    assert_eq!((reload(320), reload(330)), (Ok(false), Ok(true)));
    assert_eq!(tls.certificate().issuer, "new CA");
}

#[tokio::test]
async fn connector_falls_back_to_plaintext() {
    let (ours, client) = (ca("our CA"), dir());
    let own = node_of(&ours, now());
    let client = ClientTls::new(files(client.path(), Some(&own), &[&ours]), NODE_NAME).expect("a client");
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let address = listener.local_addr().expect("an address").to_string();
    tokio::spawn(async move {
        loop {
            let (mut plain, _): (TcpStream, _) = listener.accept().await.expect("a connection");
            plain.write_all(&[0, 0, 0, 4, 0, 0, 0, 0, 0]).await.expect("the settings of HTTP/2");
        }
    });
    let opening = connector(Arc::new(client), Fallback::Plain).open(&address, None);
    let mut stream = opening.await.expect("a plain connection");
    assert_eq!(stream.read_u32().await.expect("what it says"), 4);
}
