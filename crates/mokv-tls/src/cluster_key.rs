//! The cluster key file: one secret from which a cluster gets its certificates and its gossip key.
//!
//! A key is three PEM blocks: a CA's certificate, the CA's private key, and a gossip key. The file begins with the key in
//! use. While that key is being replaced, a second key follows, which is trusted but not used. The label of its gossip
//! block says whether it is the next key or the previous one.

use std::path::Path;
use std::{fmt, fs};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;

use crate::certificate::Certificate;
use crate::create::{Authority, Created, Life, gossip_key, unused_name};
use crate::error::TlsError;
use crate::pem::{self, Block};

const CERTIFICATE: &str = "CERTIFICATE";
const PRIVATE_KEY: &str = "PRIVATE KEY";
const GOSSIP: &str = "MOKV GOSSIP KEY";
const NEXT_GOSSIP: &str = "MOKV NEXT GOSSIP KEY";
const PREVIOUS_GOSSIP: &str = "MOKV PREVIOUS GOSSIP KEY";

const HEADING: &str = "The key of a mokv cluster. Keep it private: it gives root access to the cluster.";

/// The common name of the first CA. Each later one gets a number.
const AUTHORITY_NAME: &str = "mokv cluster key";

/// A CA and a gossip key.
#[derive(Clone, PartialEq, Eq)]
struct Key {
    authority: Created,
    /// The gossip key in base64.
    gossip: String,
}

/// The key that is trusted besides the one in use.
#[derive(Clone, PartialEq, Eq)]
enum Other {
    None,
    Next(Key),
    Previous(Key),
}

/// The contents of a cluster key file.
#[derive(Clone, PartialEq, Eq)]
pub struct ClusterKey {
    in_use: Key,
    other: Other,
}

/// A step in the replacement of a cluster key. Every node must have the result of one step before any gets the next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RotationStep {
    /// Adds a new key, which nodes accept but do not use.
    Trust,
    /// Makes nodes use the new key. They still accept the old one.
    Use,
    /// Removes the old key.
    Drop,
}

impl fmt::Debug for ClusterKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ClusterKey(..)")
    }
}

impl Key {
    fn generate(name: &str, now: u64) -> Result<Self, TlsError> {
        Ok(Self { authority: Created::authority(name, now)?, gossip: gossip_key()? })
    }

    /// Reads a key from its blocks. Returns `None` if a block is damaged.
    fn of_blocks(cert: &Block, key: &Block, gossip: &Block) -> Option<Self> {
        let authority = Created { cert: format!("{}\n", cert.text), key: format!("{}\n", key.text) };
        let gossip: String = gossip.text.lines().filter(|line| !line.starts_with('-')).collect();
        let is_whole = STANDARD.decode(&gossip).is_ok_and(|bytes| bytes.len() == crate::create::GOSSIP_KEY_BYTES);
        let key = Self { authority, gossip };
        (is_whole && key.issuer().is_ok()).then_some(key)
    }

    fn issuer(&self) -> Result<Authority, TlsError> {
        Authority::read(&self.authority.cert, &self.authority.key)
    }

    fn certificate(&self) -> Result<Certificate, TlsError> {
        let certificates = pem::certificates(Path::new("the cluster key"), self.authority.cert.as_bytes())?;
        Certificate::read(&certificates[0]).map_err(TlsError::new)
    }

    fn to_text(&self, label: &str) -> String {
        let Self { authority: Created { cert, key }, gossip } = self;
        format!("{cert}{key}-----BEGIN {label}-----\n{gossip}\n-----END {label}-----\n")
    }
}

impl ClusterKey {
    /// Generates the key of a new cluster. `now` is the Unix time in seconds.
    ///
    /// # Errors
    ///
    /// Fails if the system's random number generator is unavailable.
    pub fn generate(now: u64) -> Result<Self, TlsError> {
        Ok(Self { in_use: Key::generate(AUTHORITY_NAME, now)?, other: Other::None })
    }

    /// Reads a cluster key file.
    ///
    /// # Errors
    ///
    /// Fails if the file is unreadable, damaged or of another kind.
    pub fn read(path: &Path) -> Result<Self, TlsError> {
        let bytes = fs::read(path).map_err(|error| TlsError::new(format!("{}: {error}", path.display())))?;
        Self::of_text(&pem::decode_text(&bytes)).map_err(|reason| TlsError::new(format!("{} {reason}", path.display())))
    }

    /// Parses the text of a cluster key file.
    ///
    /// # Errors
    ///
    /// Fails if the text is damaged or of another kind.
    pub fn parse(text: &str) -> Result<Self, TlsError> {
        Self::of_text(text).map_err(|reason| TlsError::new(format!("the cluster key {reason}")))
    }

    /// On failure, returns a phrase that follows the file's name.
    fn of_text(text: &str) -> Result<Self, String> {
        let blocks = pem::blocks(text)?;
        let labels: Vec<&str> = blocks.iter().map(|block| block.label.as_str()).collect();
        let key = |at: usize| {
            Key::of_blocks(&blocks[at], &blocks[at + 1], &blocks[at + 2])
                .ok_or_else(|| format!("is damaged in the key that begins at line {}: copy it again", blocks[at].line))
        };
        let other = match labels[..] {
            [CERTIFICATE, PRIVATE_KEY, GOSSIP] => Other::None,
            [CERTIFICATE, PRIVATE_KEY, GOSSIP, CERTIFICATE, PRIVATE_KEY, NEXT_GOSSIP] => Other::Next(key(3)?),
            [CERTIFICATE, PRIVATE_KEY, GOSSIP, CERTIFICATE, PRIVATE_KEY, PREVIOUS_GOSSIP] => Other::Previous(key(3)?),
            _ => return Err("is not a whole cluster key: copy the file that `mokv cert create-key` wrote".into()),
        };
        Ok(Self { in_use: key(0)?, other })
    }

    /// Returns the text of the file.
    pub fn to_text(&self) -> String {
        let other = match &self.other {
            Other::None => String::new(),
            Other::Next(key) => key.to_text(NEXT_GOSSIP),
            Other::Previous(key) => key.to_text(PREVIOUS_GOSSIP),
        };
        format!("{HEADING}\n{}{other}", self.in_use.to_text(GOSSIP))
    }

    /// Returns the key after one step of its replacement.
    ///
    /// # Errors
    ///
    /// Fails unless `step` is the next one.
    pub fn rotate(self, step: RotationStep, now: u64) -> Result<Self, TlsError> {
        let Self { in_use, other } = self;
        let out_of_turn = |state: &str, next: &str| Err(TlsError::new(format!("{state}: the next step is `{next}`")));
        match (other, step) {
            (Other::None, RotationStep::Trust) => {
                let next = Key::generate(&unused_name(AUTHORITY_NAME, &in_use.authority.cert)?, now)?;
                Ok(Self { in_use, other: Other::Next(next) })
            }
            (Other::Next(next), RotationStep::Use) => Ok(Self { in_use: next, other: Other::Previous(in_use) }),
            (Other::Previous(_), RotationStep::Drop) => Ok(Self { in_use, other: Other::None }),
            (Other::None, _) => out_of_turn("the file has only one key", "trust"),
            (Other::Next(_), _) => out_of_turn("the new key is trusted, but not in use", "use"),
            (Other::Previous(_), _) => out_of_turn("the new key is in use, and the old one is still trusted", "drop"),
        }
    }

    /// Returns all keys, beginning with the one in use.
    fn keys(&self) -> impl Iterator<Item = &Key> {
        let other = match &self.other {
            Other::None => None,
            Other::Next(key) | Other::Previous(key) => Some(key),
        };
        [&self.in_use].into_iter().chain(other)
    }

    /// Returns the certificates of the trusted CAs in PEM format, beginning with the one in use.
    pub fn authorities(&self) -> String {
        self.keys().map(|key| key.authority.cert.as_str()).collect()
    }

    /// Returns the gossip keys in base64, beginning with the one in use.
    pub fn gossip_keys(&self) -> Vec<String> {
        self.keys().map(|key| key.gossip.clone()).collect()
    }

    /// Issues a client certificate for `user`. The newest key signs it, so that a client needs new files only once during
    /// a replacement.
    ///
    /// # Errors
    ///
    /// Fails if the system's random number generator is unavailable.
    pub fn client(&self, user: &str, now: u64, life: Life) -> Result<Created, TlsError> {
        let newest = if let Other::Next(next) = &self.other { next } else { &self.in_use };
        let not_after = match life {
            Life::Year => None,
            Life::OfAuthority => Some(newest.certificate()?.not_after),
        };
        newest.issuer()?.client_until(user, now, not_after)
    }

    /// Returns the CA that issues the certificates of nodes.
    pub(crate) fn issuer(&self) -> Result<Authority, TlsError> {
        self.in_use.issuer()
    }
}

#[cfg(test)]
mod tests {
    use super::RotationStep::{Drop, Trust, Use};
    use super::*;

    const NOW: u64 = 1_800_000_000;

    fn issuer_of_client(key: &ClusterKey) -> String {
        let authority = key.client("app", NOW, Life::Year).expect("a certificate");
        Key { authority, gossip: String::new() }.certificate().expect("a certificate").issuer
    }

    #[test]
    fn a_key_is_replaced_in_three_steps_and_in_no_other_order() {
        let mut key = ClusterKey::generate(NOW).expect("a key");
        let mut seen = vec![key.gossip_keys()];
        for step in [Trust, Use, Drop] {
            for wrong in [Trust, Use, Drop].into_iter().filter(|wrong| *wrong != step) {
                let said = key.clone().rotate(wrong, NOW).expect_err("out of turn").to_string();
                assert!(said.ends_with(&format!("`{step:?}`").to_lowercase()), "{said}");
            }
            key = key.rotate(step, NOW).expect("the next step");
            assert_eq!(ClusterKey::parse(&key.to_text()).as_ref(), Ok(&key));
            assert_eq!(issuer_of_client(&key), "mokv cluster key 2");
            seen.push(key.gossip_keys());
        }
        let (old, new) = (seen[0][0].as_str(), seen[3][0].as_str());
        assert_ne!(old, new);
        assert_eq!(seen, [&[old][..], &[old, new], &[new, old], &[new]]);
    }

    #[test]
    fn a_pasted_file_gives_the_same_key() {
        let key = ClusterKey::generate(NOW).expect("a key");
        let text = key.to_text();
        for pasted in [text.replace('\n', "\r\n"), text.replace('\n', " \n  "), text.trim_end().to_owned()] {
            assert_eq!(ClusterKey::parse(&pasted).as_ref(), Ok(&key));
        }
    }

    #[test]
    fn a_file_that_lacks_a_line_is_refused() {
        let text = ClusterKey::generate(NOW).and_then(|key| key.rotate(Trust, NOW)).expect("a key").to_text();
        for lost in 1..text.lines().count() {
            let lines = text.lines().enumerate().filter(|(number, _)| *number != lost);
            let damaged: Vec<&str> = lines.map(|(_, line)| line).collect();
            assert!(ClusterKey::parse(&damaged.join("\n")).is_err(), "line {lost}");
        }
        assert!(ClusterKey::parse("").expect_err("empty").to_string().contains("mokv cert create-key"));
    }

    #[test]
    fn a_client_certificate_can_last_as_long_as_its_ca() {
        let key = ClusterKey::generate(NOW).expect("a key");
        let authority = key.client("app", NOW + 86_400, Life::OfAuthority).expect("a certificate");
        let end = |key: &Key| key.certificate().expect("a certificate").not_after;
        assert_eq!(end(&Key { authority, gossip: String::new() }), end(&key.in_use));
    }
}
