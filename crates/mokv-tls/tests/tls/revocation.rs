//! Tests for parsing, applying and reloading certificate revocation lists.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use mokv_tls::create::{Authority, Created};
use mokv_tls::{ClientTls, Files, Identity, NODE_NAME, ServerTls};
use rcgen::{
    BasicConstraints, CertificateParams, CertificateRevocationListParams, DnType, IsCa, Issuer, KeyIdMethod, KeyPair,
    KeyUsagePurpose, RevokedCertParams, SerialNumber,
};
use time::OffsetDateTime;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, UnixTime};
use x509_parser::parse_x509_certificate;

use crate::{Ca, DAY, ca, dir, files, meet, node_of, now, server};

/// A revocation list in both PEM and DER encoding.
struct List {
    pem: String,
    der: Vec<u8>,
}

fn time(seconds: u64) -> OffsetDateTime {
    OffsetDateTime::from_unix_timestamp(i64::try_from(seconds).expect("seconds")).expect("a time")
}

/// Creates a revocation list that is signed by `ca` and expires at `next_update`.
fn list_until(ca: &Ca, revoked: &[&Created], next_update: u64) -> List {
    let revoked = revoked.iter().map(|created| {
        let der = CertificateDer::from_pem_slice(created.cert.as_bytes()).expect("a certificate");
        let serial = parse_x509_certificate(&der).expect("a certificate").1.raw_serial().to_vec();
        RevokedCertParams {
            serial_number: SerialNumber::from(serial),
            revocation_time: time(now() - DAY),
            reason_code: None,
            invalidity_date: None,
        }
    });
    let params = CertificateRevocationListParams {
        this_update: time(now() - 30 * DAY),
        next_update: time(next_update),
        crl_number: SerialNumber::from(1),
        issuing_distribution_point: None,
        revoked_certs: revoked.collect(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let key = KeyPair::from_pem(&ca.key).expect("a key");
    let list = params.signed_by(&Issuer::from_ca_cert_pem(&ca.cert, key).expect("an authority")).expect("a list");
    List { pem: list.pem().expect("text"), der: list.der().to_vec() }
}

fn list(ca: &Ca, revoked: &[&Created]) -> List {
    list_until(ca, revoked, now() + 30 * DAY)
}

fn user(ca: &Ca, name: &str) -> Created {
    ca.authority.client(name, now()).expect("client certificate")
}

/// Connects to `node` with the client certificate `own`. Returns an error with the reason if the node rejects the
/// certificate.
async fn met(node: &Arc<ServerTls>, own: &Created, trusted: &[&Ca]) -> Result<(), String> {
    let client = dir();
    let client = ClientTls::new(files(client.path(), Some(own), trusted), NODE_NAME).expect("a client");
    match meet(node.clone(), client).await.expect("a handshake") {
        Identity::Anonymous(reason) => Err(reason.to_string()),
        _ => Ok(()),
    }
}

async fn is_revoked(node: &Arc<ServerTls>, own: &Created, trusted: &[&Ca]) -> bool {
    met(node, own, trusted).await.is_err_and(|reason| reason.contains("was revoked"))
}

fn utf16(text: &str) -> Vec<u8> {
    [0xfeff].into_iter().chain(text.encode_utf16()).flat_map(u16::to_le_bytes).collect()
}

#[tokio::test]
async fn crl_is_enforced_in_every_encoding() {
    let ours = ca("our CA");
    let (gone, app) = (user(&ours, "gone"), user(&ours, "app"));
    let List { pem, der } = list(&ours, &[&gone]);
    let forms = [
        ("PEM", pem.clone().into_bytes()),
        ("DER", der),
        ("with a byte order mark", format!("\u{feff}{pem}").into_bytes()),
        ("UTF-16", utf16(&pem)),
        ("with the line ends of Windows", pem.replace('\n', "\r\n").into_bytes()),
    ];
    for (form, bytes) in forms {
        let node = dir();
        let files = files(node.path(), Some(&node_of(&ours, now())), &[&ours]);
        fs::write(node.path().join("crl.pem"), bytes).expect("written");
        let node = Arc::new(server(&files).unwrap_or_else(|error| panic!("{form}: {error}")));
        assert!(is_revoked(&node, &gone, &[&ours]).await, "{form}");
        assert_eq!(met(&node, &app, &[&ours]).await, Ok(()), "{form}");
    }
}

#[test]
fn invalid_crl_prevents_startup() {
    let ours = ca("our CA");
    let List { pem, der } = list(&ours, &[&user(&ours, "gone")]);
    let mut changed = der.clone();
    *changed.last_mut().expect("bytes") ^= 1;
    let damaged = pem.replacen("MI", "M", 1);
    let cases = [
        ("", "found an empty file"),
        (ours.cert.as_str(), "expected a revocation list, found certificate"),
        (&pem[..pem.len() / 2], "is truncated: the x509 crl starting at line 1 has no END marker"),
        ("<html>Not found</html>", "found no PEM text"),
        (&damaged, "the revocation list starting at line 1 is damaged"),
        (&format!("{pem}{damaged}"), "is damaged"),
        (&format!("{pem}{}", pem.replace("-----BEGIN", "----BEGIN")), "is damaged"),
    ];
    let cases = cases.map(|(text, reason)| (text.as_bytes().to_vec(), reason)).into_iter();
    let binary = [(der[..der.len() / 2].to_vec(), "damaged binary data"), (changed, "has an invalid signature")];
    for (bytes, reason) in cases.chain(binary) {
        let node = dir();
        let files = files(node.path(), Some(&node_of(&ours, now())), &[&ours]);
        fs::write(node.path().join("crl.pem"), bytes).expect("written");
        let said = server(&files).map(drop).expect_err(reason);
        assert!(said.contains("crl.pem") && said.contains(reason), "{said}");
    }
}

#[tokio::test]
async fn crls_are_matched_by_signing_key() {
    // Simulate an operator who replaced a CA with a new CA of the same name.
    let (old, new) = (ca("mokv"), ca("mokv"));
    let (gone, app, new_gone, new_app) = (user(&old, "gone"), user(&old, "app"), user(&new, "gone"), user(&new, "app"));
    let (old_list, new_list) = (list(&old, &[&gone]).pem, list(&new, &[&new_gone]).pem);
    for lists in [format!("{old_list}{new_list}"), format!("{new_list}{old_list}")] {
        let node = dir();
        let files = files(node.path(), Some(&node_of(&new, now())), &[&new, &old]);
        fs::write(node.path().join("crl.pem"), lists).expect("written");
        let node = Arc::new(server(&files).expect("a node"));
        for (own, expected) in [(&gone, true), (&new_gone, true), (&app, false), (&new_app, false)] {
            assert_eq!(is_revoked(&node, own, &[&new, &old]).await, expected);
        }
        assert_eq!(met(&node, &node_of(&new, now()), &[&new, &old]).await, Ok(()));
    }
}

#[tokio::test]
async fn all_crls_are_enforced_even_if_expired() {
    let ours = ca("our CA");
    let (first, second, app) = (user(&ours, "first"), user(&ours, "second"), user(&ours, "app"));
    let lists = [list_until(&ours, &[&first], now() - DAY).pem, list(&ours, &[&second]).pem].concat();
    let node = dir();
    let files = files(node.path(), Some(&node_of(&ours, now())), &[&ours]);
    fs::write(node.path().join("crl.pem"), lists).expect("written");
    let node = Arc::new(server(&files).expect("a node"));
    assert!(is_revoked(&node, &first, &[&ours]).await && is_revoked(&node, &second, &[&ours]).await);
    let warnings = node.expired_lists(UnixTime::now());
    assert!(
        warnings.len() == 1 && warnings[0].contains("the revocation list of \"our CA\" has expired"),
        "{warnings:?}"
    );
    assert_eq!(met(&node, &app, &[&ours]).await, Ok(()));
}

/// Creates an intermediate CA signed by `root`.
fn intermediate(root: &Ca, name: &str) -> (Ca, Created) {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().expect("a key");
    let root_key = KeyPair::from_pem(&root.key).expect("a key");
    let root = Issuer::from_ca_cert_pem(&root.cert, root_key).expect("an authority");
    let (cert, key) = (params.signed_by(&key, &root).expect("a certificate").pem(), key.serialize_pem());
    let created = Created { cert: cert.clone(), key: key.clone() };
    (Ca { authority: Authority::read(&cert, &key).expect("load CA"), cert, key }, created)
}

/// Creates a root CA that is allowed to sign intermediate CAs.
fn root(name: &str) -> Ca {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    let key = KeyPair::generate().expect("a key");
    let (cert, key) = (params.self_signed(&key).expect("a certificate").pem(), key.serialize_pem());
    Ca { authority: Authority::read(&cert, &key).expect("load CA"), cert, key }
}

#[tokio::test]
async fn crls_of_intermediate_cas_are_enforced() {
    // Also test an intermediate CA with the same name as the root. Matching by name would confuse their revocation
    // lists.
    for name in ["intermediate", "root"] {
        let root = root("root");
        let (issuing, issuing_cert) = intermediate(&root, name);
        let with_issuer = |created: Created| Created { cert: format!("{}{}", created.cert, issuing.cert), ..created };
        let (gone, app) = (with_issuer(user(&issuing, "gone")), with_issuer(user(&issuing, "app")));
        let node_with = |list: &List| {
            let node = dir();
            let files = files(node.path(), Some(&with_issuer(node_of(&issuing, now()))), &[&root]);
            fs::write(node.path().join("crl.pem"), &list.pem).expect("written");
            Arc::new(server(&files).expect("a node"))
        };
        let node = node_with(&list(&issuing, &[&gone]));
        assert!(is_revoked(&node, &gone, &[&root]).await, "{name}");
        assert_eq!(met(&node, &app, &[&root]).await, Ok(()), "{name}");
        let node = node_with(&list(&root, &[&issuing_cert]));
        assert!(is_revoked(&node, &app, &[&root]).await, "{name}");
    }
}

/// Simulates a node's periodic reload of its TLS files and returns any problem reported.
fn reload(node: &ServerTls, files: &Files, seconds: u64) -> Option<String> {
    let (contents, problem) = files.read_again(&node.contents()).expect("files");
    node.reload(contents, Duration::from_secs(seconds), UnixTime::now()).expect("reload");
    problem.map(|problem| problem.to_string())
}

#[tokio::test]
async fn reload_keeps_crl_if_file_is_missing_or_damaged() {
    let ours = ca("our CA");
    let (gone, app) = (user(&ours, "gone"), user(&ours, "app"));
    let (own, folder) = (node_of(&ours, now()), dir());
    let (files, crl) = (files(folder.path(), Some(&own), &[&ours]), folder.path().join("crl.pem"));
    fs::write(&crl, list(&ours, &[&gone]).pem).expect("written");
    let node = Arc::new(server(&files).expect("a node"));
    assert_eq!(reload(&node, &files, 10), None);
    for text in ["", "-----BEGIN X509 CRL-----\n"] {
        fs::write(&crl, text).expect("written");
        let problem = reload(&node, &files, 20).expect("a problem");
        assert!(problem.contains("The previous revocation lists stay in use"), "{problem}");
        assert!(is_revoked(&node, &gone, &[&ours]).await);
    }
    fs::remove_file(&crl).expect("removed");
    for seconds in [30, 40] {
        let problem = reload(&node, &files, seconds).expect("a problem");
        assert!(problem.contains("no longer has the revocation list of \"our CA\""), "{problem}");
        assert!(is_revoked(&node, &gone, &[&ours]).await);
    }
    // A renewed certificate is still loaded while the revocation list is missing.
    let renewed = node_of(&ours, now() + 60);
    fs::write(folder.path().join("tls.crt"), &renewed.cert).expect("written");
    fs::write(folder.path().join("tls.key"), &renewed.key).expect("written");
    let before = node.certificate().serial;
    assert!(reload(&node, &files, 50).is_some());
    assert_ne!(node.certificate().serial, before);
    // A newer list replaces the previous one, so a certificate that it omits is no longer revoked.
    fs::write(&crl, list(&ours, &[&app]).der).expect("written");
    assert_eq!(reload(&node, &files, 60), None);
    assert!(is_revoked(&node, &app, &[&ours]).await && !is_revoked(&node, &gone, &[&ours]).await);
}

#[tokio::test]
async fn crl_is_enforced_during_ca_rotation() {
    for new_name in ["mokv 2", "mokv"] {
        let (old, new) = (ca("mokv"), ca(new_name));
        let (gone, app) = (user(&old, "gone"), user(&old, "app"));
        let folder = dir();
        let files = |own: &Created, authorities: &[&Ca]| files(folder.path(), Some(own), authorities);
        let in_dir = files(&node_of(&old, now()), &[&old]);
        fs::write(folder.path().join("crl.pem"), list(&old, &[&gone]).pem).expect("written");
        let [node, late] = [(); 2].map(|()| Arc::new(server(&in_dir).expect("a node")));
        let check = async |node: &Arc<ServerTls>, trusted: &[&Ca]| {
            assert!(is_revoked(node, &gone, trusted).await, "{new_name}");
            assert_eq!(met(node, &app, trusted).await, Ok(()), "{new_name}");
            for own in [user(&new, "app"), node_of(&new, now())] {
                assert_eq!(met(node, &own, trusted).await, Ok(()), "{new_name}");
            }
        };
        // Trust both CAs and install a node certificate from the new CA.
        files(&node_of(&new, now()), &[&new, &old]);
        assert_eq!(reload(&node, &in_dir, 10), None);
        check(&node, &[&new, &old]).await;
        assert_eq!(reload(&node, &in_dir, 400), None);
        assert_eq!(node.certificate().issuer, new_name);
        check(&node, &[&new, &old]).await;
        // A node that restarts during the rotation must also accept the new CA.
        let restarted = Arc::new(server(&in_dir).expect("a node"));
        assert_eq!(met(&restarted, &node_of(&new, now()), &[&new, &old]).await, Ok(()));
        // Remove the old CA and its revocation list. Both must stay in effect for another hour on a node whose own
        // certificate still comes from that CA. The other node refuses the CA at once.
        let new_gone = user(&new, "gone");
        files(&node_of(&new, now()), &[&new]);
        fs::write(folder.path().join("crl.pem"), list(&new, &[&new_gone]).pem).expect("written");
        assert_eq!([reload(&node, &in_dir, 500), reload(&late, &in_dir, 500)], [None, None]);
        check(&late, &[&new, &old]).await;
        assert_eq!(reload(&late, &in_dir, 4_200), None);
        for node in [&node, &late] {
            assert!(is_revoked(node, &new_gone, &[&new]).await);
            assert!(met(node, &app, &[&new]).await.is_err_and(|reason| !reason.contains("revoked")), "{new_name}");
        }
    }
}
