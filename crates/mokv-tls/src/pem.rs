//! Reads certificates, private keys and revocation lists from PEM and DER files. PEM files may use UTF-8 or UTF-16,
//! byte order marks and any line endings.
//!
//! A single malformed block makes the whole file invalid. Skipping the block would silently drop a CA or a revocation.

use std::path::Path;

use tokio_rustls::rustls::RootCertStore;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer, pem};

use crate::error::{TlsError, Unusable};
use crate::revocation::RevocationList;

const BEGIN: &str = "-----BEGIN ";
const END: &str = "-----END ";
const DASHES: &str = "-----";

/// Header that marks an encrypted key in OpenSSL's legacy format. The PEM label alone does not show that such a key is
/// encrypted.
const ENCRYPTED: &str = "Proc-Type: 4,ENCRYPTED";

/// PEM label of OpenSSL's own certificate format, which rustls cannot read.
const TRUSTED: &str = "TRUSTED CERTIFICATE";

/// Minimum line length for detecting base64 data outside a PEM block, which indicates a damaged file. Full lines of PEM
/// data have 64 or 76 characters.
const BASE64_LINE_CHARS_MIN: usize = 60;

/// The ASN.1 SEQUENCE tag, which is the first byte of every DER certificate, key and revocation list.
const SEQUENCE: u8 = 0x30;

/// A block of PEM text.
pub(crate) struct Block {
    pub(crate) label: String,
    /// Line number of the BEGIN marker, starting at 1.
    pub(crate) line: usize,
    /// Text of the block, including the BEGIN and END lines.
    pub(crate) text: String,
}

/// The type of object that a file should contain, such as a certificate or a private key.
struct Kind {
    name: &'static str,
    /// PEM labels accepted for this type of object.
    labels: &'static [&'static str],
}

/// Parses all certificates in a file. Fails if there are none.
pub(crate) fn certificates(path: &Path, bytes: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let kind = Kind { name: "certificate", labels: &["CERTIFICATE", TRUSTED] };
    read_all(path, bytes, &kind, |der| {
        let der = CertificateDer::from(der);
        RootCertStore::empty().add(der.clone()).map(|()| der).map_err(|_| Unusable::Damaged)
    })
}

/// Parses all revocation lists in a file. Fails if there are none.
pub(crate) fn revocation_lists(path: &Path, bytes: &[u8]) -> Result<Vec<RevocationList>, TlsError> {
    let kind = Kind { name: "revocation list", labels: &["X509 CRL"] };
    read_all(path, bytes, &kind, |der| RevocationList::read(&der))
}

/// Reads the first private key in a file.
pub(crate) fn private_key(path: &Path, bytes: &[u8]) -> Result<PrivateKeyDer<'static>, TlsError> {
    let kind = Kind { name: "private key", labels: &["PRIVATE KEY", "RSA PRIVATE KEY", "EC PRIVATE KEY"] };
    let keys = read_all(path, bytes, &kind, |der| PrivateKeyDer::try_from(der).map_err(|_| Unusable::Damaged))?;
    keys.into_iter().next().ok_or_else(|| TlsError::new(format!("{} has no private key", path.display())))
}

/// Parses every PEM block of the given kind. A DER file is parsed as a single object.
fn read_all<T>(
    path: &Path,
    bytes: &[u8],
    kind: &Kind,
    read: impl Fn(Vec<u8>) -> Result<T, Unusable>,
) -> Result<Vec<T>, TlsError> {
    let (file, name) = (path.display(), kind.name);
    let text = decode_text(bytes);
    if bytes.first() == Some(&SEQUENCE) && !text.contains(BEGIN) {
        return read(bytes.to_vec()).map(|item| vec![item]).map_err(|reason| match reason {
            Unusable::Damaged => TlsError::new(format!(
                "{file} should contain a {name}, but contains unrecognized or damaged binary data: check that it is \
                 the right file"
            )),
            Unusable::Unsupported(reason) => TlsError::new(format!("{file}: the {name} can't be used: {reason}")),
        });
    }
    let blocks = blocks(&text).map_err(|reason| TlsError::new(format!("{file} {reason}")))?;
    let wanted = blocks.iter().filter(|block| kind.labels.contains(&block.label.as_str()));
    let items = wanted.map(|block| {
        if block.label == TRUSTED {
            return Err(TlsError::new(format!(
                "{file} contains a certificate in an OpenSSL-specific format: convert it with openssl x509 -in {file} \
                 -out NEW_FILE"
            )));
        }
        if block.text.contains(ENCRYPTED) {
            return Err(encrypted(path));
        }
        let der = pem::from_buf(&mut block.text.as_bytes()).ok().flatten().map(|(_, der)| der);
        der.ok_or(Unusable::Damaged).and_then(&read).map_err(|reason| {
            let what = format!("{file}: the {name} starting at line {}", block.line);
            TlsError::new(match reason {
                Unusable::Damaged => format!("{what} is damaged: copy the file again"),
                Unusable::Unsupported(reason) => format!("{what} can't be used: {reason}"),
            })
        })
    });
    let items: Vec<T> = items.collect::<Result<_, _>>()?;
    if items.is_empty() { Err(holds_no(path, name, &text, &blocks)) } else { Ok(items) }
}

/// Decodes UTF-8, or UTF-16 with a byte order mark, and normalizes line endings to `\n`. Also removes the marks that
/// concatenated files have in the middle.
pub fn decode_text(bytes: &[u8]) -> String {
    let (text, ..) = encoding_rs::UTF_8.decode(bytes);
    text.replace('\u{feff}', "").replace("\r\n", "\n").replace('\r', "\n")
}

/// Splits PEM text into blocks. On failure, returns a phrase such as "is damaged at line 3", which the caller appends
/// to the file name.
pub(crate) fn blocks(text: &str) -> Result<Vec<Block>, String> {
    let (mut blocks, mut open) = (Vec::new(), None::<Block>);
    for (index, line) in text.lines().enumerate() {
        // Split a line that has both an END and a BEGIN marker. This happens when files without a trailing newline are
        // concatenated.
        let (line, joined) = match line.find("----------BEGIN ") {
            Some(end) => (&line[..end + DASHES.len()], Some(&line[end + DASHES.len()..])),
            None => (line, None),
        };
        for line in [Some(line), joined].into_iter().flatten().map(str::trim) {
            let number = index + 1;
            if let Some(label) = line.strip_prefix(BEGIN) {
                if let Some(block) = open {
                    return Err(without_end(&block));
                }
                let label = label.strip_suffix(DASHES).ok_or_else(|| format!("is damaged at line {number}"))?;
                open = Some(Block { label: label.to_owned(), line: number, text: format!("{line}\n") });
            } else if let Some(label) = line.strip_prefix(END) {
                let begun = open.take().filter(|block| label.strip_suffix(DASHES) == Some(block.label.as_str()));
                let mut block = begun.ok_or_else(|| {
                    format!(
                        "is damaged: the END marker at line {number} has no matching BEGIN marker. Copy the file \
                         again"
                    )
                })?;
                block.text.push_str(line);
                blocks.push(block);
            } else if let Some(block) = &mut open {
                block.text.push_str(line);
                block.text.push('\n');
            } else if is_base64_of_block(line) {
                return Err(format!(
                    "is damaged: the block around line {number} has no {BEGIN}line. Copy the file again"
                ));
            }
        }
    }
    open.map_or(Ok(blocks), |block| Err(without_end(&block)))
}

fn without_end(block: &Block) -> String {
    let Block { label, line, .. } = block;
    format!("is truncated: the {} starting at line {line} has no END marker. Copy the file again", label.to_lowercase())
}

/// Returns true if a line outside any PEM block looks like base64 data, which indicates a damaged BEGIN line.
///
/// The line must mix uppercase letters, lowercase letters and digits, so that comments and hex fingerprints do not
/// match.
fn is_base64_of_block(line: &str) -> bool {
    let data = line.trim_end_matches('=');
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"+/".contains(&byte);
    let has = |kind: fn(&u8) -> bool| data.as_bytes().iter().any(kind);
    let is_mixed = has(u8::is_ascii_uppercase) && has(u8::is_ascii_lowercase) && has(u8::is_ascii_digit);
    data.len() >= BASE64_LINE_CHARS_MIN && data.bytes().all(is_base64) && is_mixed
}

fn encrypted(path: &Path) -> TlsError {
    let path = path.display();
    TlsError::new(format!("{path} has an encrypted key: decrypt it with openssl pkey -in {path} -out NEW_FILE"))
}

/// Builds the error for a file that has no PEM block of the expected type.
fn holds_no(path: &Path, wanted: &str, text: &str, blocks: &[Block]) -> TlsError {
    let found = match blocks.first().map(|block| block.label.as_str()) {
        Some("ENCRYPTED PRIVATE KEY") => return encrypted(path),
        Some(found) => found.to_lowercase(),
        None if text.trim().is_empty() => "an empty file".into(),
        None => "no PEM text".into(),
    };
    TlsError::new(format!("{}: expected a {wanted}, found {found}", path.display()))
}
