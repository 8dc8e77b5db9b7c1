//! Tests for loading TLS files in real-world formats. A partly invalid file must always produce an error.

use std::fs;
use std::path::Path;

use mokv_tls::Files;
use mokv_tls::create::Created;
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};

use crate::{ca, dir, files, node_of, now, server};

fn cert_der(pem: &str) -> Vec<u8> {
    CertificateDer::from_pem_slice(pem.as_bytes()).expect("a certificate").to_vec()
}

fn key_der(pem: &str) -> Vec<u8> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).expect("a key").secret_der().to_vec()
}

fn with_mark(pem: &str) -> Vec<u8> {
    format!("\u{feff}{pem}").into_bytes()
}

fn utf16(pem: &str) -> Vec<u8> {
    [0xfeff].into_iter().chain(pem.encode_utf16()).flat_map(u16::to_be_bytes).collect()
}

#[test]
fn accepts_der_and_windows_encodings() {
    let (ours, other, folder) = (ca("our CA"), ca("other CA"), dir());
    let own = node_of(&ours, now());
    let files = files(folder.path(), Some(&own), &[&ours]);
    let texts = [("tls.crt", &own.cert), ("tls.key", &own.key), ("ca.crt", &ours.cert), ("node-ca.crt", &ours.cert)];
    let expected = files.read().expect("files");
    for (name, pem) in texts {
        let der = if name == "tls.key" { key_der(pem) } else { cert_der(pem) };
        for bytes in [der, with_mark(pem), utf16(pem), pem.replace('\n', "\r\n").into_bytes()] {
            fs::write(folder.path().join(name), bytes).expect("written");
            let read = files.read().unwrap_or_else(|error| panic!("{error}"));
            assert_eq!((&read.own, &read.authorities), (&expected.own, &expected.authorities), "{name}");
        }
        fs::write(folder.path().join(name), pem).expect("written");
    }
    // Both CAs must be loaded, however the two files were concatenated.
    let both = files.read().expect("files").authorities.len() + 1;
    for joined in [
        format!("\u{feff}{}{}", ours.cert, other.cert),
        format!("{}\u{feff}{}", ours.cert, other.cert),
        format!("{}{}", ours.cert.trim_end(), other.cert),
        format!("our CA\n{}\n{}# other CA\n{}\n{}", "=".repeat(64), ours.cert, "0af".repeat(30), other.cert),
    ] {
        fs::write(folder.path().join("ca.crt"), joined).expect("written");
        assert_eq!(files.read().expect("files").authorities.len(), both);
    }
}

#[test]
fn damaged_file_is_rejected_with_its_name() {
    let (ours, other) = (ca("our CA"), ca("other CA"));
    let own = node_of(&ours, now());
    let damaged = other.cert.replacen("MII", "MI", 1);
    let cut = &ours.cert[..ours.cert.len() / 2];
    for name in ["tls.crt", "ca.crt", "node-ca.crt"] {
        let cases = [
            (String::new(), "expected a certificate, found an empty file"),
            (own.key.clone(), "expected a certificate, found private key"),
            (cut.to_owned(), "is truncated: the certificate starting at line 1 has no END marker"),
            (format!("{cut}\n{}", ours.cert), "is truncated: the certificate starting at line 1 has no END marker"),
            (format!("{}{damaged}", ours.cert), "is damaged"),
            (format!("{}{}", ours.cert, other.cert.replace("-----BEGIN", "----BEGIN")), "is damaged"),
            (format!("{}{}", ours.cert, other.cert.replace("-----END", "----END")), "is truncated"),
        ];
        for (text, reason) in cases {
            expect_error(name, text.as_bytes(), reason);
        }
        expect_error(name, &cert_der(&ours.cert)[..100], "unrecognized or damaged binary data");
    }
    let key = [
        ("", "expected a private key, found an empty file"),
        (&own.key[..own.key.len() / 2], "is truncated: the private key starting at line 1 has no END marker"),
        (&own.cert, "expected a private key, found certificate"),
        (
            "-----BEGIN RSA PRIVATE KEY-----\nProc-Type: 4,ENCRYPTED\nDEK-Info: AES-128-CBC,00\n\nAAAA\n-----END RSA PRIVATE KEY-----\n",
            "has an encrypted key: decrypt it with openssl pkey",
        ),
        (
            "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
            "has an encrypted key: decrypt it with openssl pkey",
        ),
    ];
    for (text, reason) in key {
        expect_error("tls.key", text.as_bytes(), reason);
    }
}

fn expect_error(name: &str, bytes: &[u8], reason: &str) {
    let (ours, folder) = (ca("our CA"), dir());
    let files = files(folder.path(), Some(&node_of(&ours, now())), &[&ours]);
    fs::write(folder.path().join(name), bytes).expect("written");
    let said = server(&files).map(drop).expect_err(reason);
    assert!(said.contains(&format!("/{name}")) && said.contains(reason), "{name}, {reason}: {said}");
}

#[test]
fn explains_wrong_chain_order_and_unsupported_keys() {
    let (ours, folder) = (ca("our CA"), dir());
    let own = node_of(&ours, now());
    let said = |files: &Files| server(files).map(drop).expect_err("refused");
    let swapped = Created { cert: format!("{}{}", ours.cert, own.cert), key: own.key.clone() };
    let wrong_order = said(&files(folder.path(), Some(&swapped), &[&ours]));
    assert!(wrong_order.contains("tls.crt is in the wrong order"), "{wrong_order}");
    assert!(wrong_order.contains("must come first, but is at position 2"), "{wrong_order}");
    for (name, reason) in [("p521", "it is P-521"), ("rsa1024", "it is RSA with 1024 bits")] {
        let read = |end: &str| {
            let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/tls/openssl").join(format!("{name}.{end}"));
            fs::read_to_string(path).expect("a file")
        };
        let own = Created { cert: read("crt"), key: read("key") };
        let unsupported = said(&files(folder.path(), Some(&own), &[&ours]));
        assert!(
            unsupported.contains("tls.key: the key can't be used") && unsupported.contains(reason),
            "{unsupported}"
        );
    }
}
