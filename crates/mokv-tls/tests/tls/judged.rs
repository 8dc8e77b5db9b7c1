//! Tests that a node detects when its peers would reject its certificate.

use std::fs;
use std::time::Duration;

use mokv_tls::create::{Authority, Created, unused_name};
use mokv_tls::{Certificate, Files, NODE_NAME, ServerTls};
use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, Issuer, KeyPair};
use tokio_rustls::rustls::pki_types::UnixTime;

use crate::{Ca, DAY, ca, dir, files, node_of, now, server};

/// Issues a node certificate with exactly the given extended key usages.
fn with_usages(ca: &Ca, usages: &[ExtendedKeyUsagePurpose]) -> Created {
    let mut params = CertificateParams::new([NODE_NAME.to_owned()]).expect("a name");
    params.distinguished_name.push(DnType::CommonName, "node-0");
    params.extended_key_usages = usages.to_vec();
    let ca_key = KeyPair::from_pem(&ca.key).expect("a key");
    let issuer = Issuer::from_ca_cert_pem(&ca.cert, ca_key).expect("an authority");
    let key = KeyPair::generate().expect("a key");
    Created { cert: params.signed_by(&key, &issuer).expect("a certificate").pem(), key: key.serialize_pem() }
}

fn node(own: &Created, trusted: &[&Ca]) -> ServerTls {
    let folder = dir();
    server(&files(folder.path(), Some(own), trusted)).expect("a node")
}

#[test]
fn node_explains_why_peers_reject_its_certificate() {
    let (ours, other) = (ca("our CA"), ca("other CA"));
    let usages = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let judged = |own: &Created| node(own, &[&ours]).refusal(UnixTime::now()).unwrap_or_default();
    // Valid certificates are accepted, and so is one that expired within the grace period.
    for own in [node_of(&ours, now()), node_of(&ours, now() - 370 * DAY), with_usages(&ours, &usages)] {
        assert_eq!(judged(&own), "");
    }
    for (own, reason) in [
        (with_usages(&ours, &usages[..1]), "has the wrong extended key usage"),
        (with_usages(&ours, &usages[1..]), "has the wrong extended key usage"),
        (node_of(&ours, now() - 380 * DAY), "which expired 15 days ago"),
        (
            node_of(&other, now()),
            "was not issued by any CA in the node's ca.crt (\"our CA\"). If \"other CA\" is an intermediate CA, append",
        ),
        (node_of(&ca("our CA"), now()), "was issued by a CA named \"our CA\", but"),
    ] {
        let said = judged(&own);
        assert!(said.starts_with("other nodes refuse this node's certificate \"node-0\""), "{said}");
        assert!(said.contains(reason), "{said}");
    }
}

#[test]
fn reload_fails_if_peers_would_reject_certificate() {
    let (ours, folder) = (ca("our CA"), dir());
    let in_dir = files(folder.path(), Some(&node_of(&ours, now())), &[&ours]);
    let node = server(&in_dir).expect("a node");
    let reload = |own: &Created, seconds| {
        let files: Files = files(folder.path(), Some(own), &[&ours]);
        node.reload(files.read().expect("files"), Duration::from_secs(seconds), UnixTime::now())
    };
    let before = node.certificate().serial;
    let refused = reload(&with_usages(&ours, &[ExtendedKeyUsagePurpose::ServerAuth]), 10).expect_err("refused");
    assert!(refused.to_string().contains("other nodes refuse"), "{refused}");
    assert_eq!(node.certificate().serial, before);
    assert_eq!(reload(&node_of(&ours, now()), 20), Ok(true));
}

#[test]
fn new_ca_can_be_installed_before_new_certificate() {
    let (old, new, folder) = (ca("old CA"), ca("new CA"), dir());
    let own = node_of(&old, now());
    let in_dir = files(folder.path(), Some(&own), &[&old]);
    let node = server(&in_dir).expect("a node");
    let reload = |seconds| node.reload(in_dir.read().expect("files"), Duration::from_secs(seconds), UnixTime::now());
    fs::write(folder.path().join("ca.crt"), &new.cert).expect("written");
    assert_eq!((reload(10), node.refusal(UnixTime::now())), (Ok(true), None));
    // After an hour, the old CA is no longer trusted.
    assert_eq!(reload(4_000), Ok(true));
    let refusal = node.refusal(UnixTime::now()).expect("a reason");
    assert!(refusal.contains("was not issued by any CA in the node's ca.crt (\"new CA\")"), "{refusal}");
}

#[test]
fn ca_names_are_unique_and_issuer_matches_key() {
    let first = ca("mokv");
    assert_eq!(unused_name("other", &first.cert).as_deref(), Ok("other"));
    let second_name = unused_name("mokv", &first.cert).expect("a name");
    assert_eq!(second_name, "mokv 2");
    let second = ca(&second_name);
    assert_eq!(unused_name("mokv", &second.cert).as_deref(), Ok("mokv 3"), "the first one is no longer there");
    // The order of the CAs in the bundle must not matter.
    for certificates in [[&*first.cert, &*second.cert].concat(), [&*second.cert, &*first.cert].concat()] {
        let authority = Authority::read(&certificates, &second.key).expect("an authority");
        let made = authority.client("app", now()).expect("client certificate");
        let path = dir();
        fs::write(path.path().join("app.crt"), made.cert).expect("written");
        let certificate: Vec<Certificate> = Files::certificates_in(&path.path().join("app.crt")).expect("one");
        assert_eq!(certificate[0].issuer, "mokv 2");
    }
    let stranger = Authority::read(&first.cert, &second.key).map(drop).expect_err("another key");
    assert!(stranger.to_string().contains("ca.key does not match any CA in ca.crt"), "{stranger}");
}
