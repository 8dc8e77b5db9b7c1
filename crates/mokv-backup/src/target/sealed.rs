//! Encrypts backup objects with AES-256-GCM, using a separate key for each object.
//!
//! ```text
//! 0   8  magic "mokvseal"
//! 8   12 nonce
//! 20  n  ciphertext, followed by a 16-byte authentication tag
//! ```
//!
//! Each object's key is derived from `backup.key` and the object's name with HKDF-SHA256. The name is also
//! authenticated, so encrypted objects cannot be swapped.

use std::fmt;
use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bytes::Bytes;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};
use ring::rand::{SecureRandom, SystemRandom};

use crate::target::{KeyIds, Listed, Object, Target, TargetError, TargetFuture};

const MAGIC: &[u8; 8] = b"mokvseal";

const MISSING_KEY: &str = "the object is encrypted, but there is no backup.key: name its directory in the setting \
                           backup-secrets, or with `mokv snapshot restore --secrets`";

pub(crate) const DECRYPTION_FAILED: &str = "decryption failed: the object was altered, or its key is not in backup.key";

/// The encryption keys from `backup.key`, which has one base64-encoded 32-byte key per line. The first key encrypts new
/// objects. All keys are tried for decryption.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct Keys(Vec<[u8; 32]>);

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} keys", self.0.len())
    }
}

impl Keys {
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let lines = text.lines().map(str::trim).filter(|line| !line.is_empty());
        let keys: Option<Vec<[u8; 32]>> =
            lines.map(|line| BASE64_STANDARD.decode(line).ok()?.try_into().ok()).collect();
        match keys {
            Some(keys) if !keys.is_empty() => Ok(Self(keys)),
            _ => Err(
                "each line of backup.key must be 32 random bytes in base64: generate a key with `openssl rand -base64 \
                 32`"
                .into(),
            ),
        }
    }

    fn seal(&self, name: &str, bytes: &[u8]) -> Result<Bytes, ring::error::Unspecified> {
        let mut nonce = [0; NONCE_LEN];
        SystemRandom::new().fill(&mut nonce)?;
        let key = object_key(&self.0[0], name)?;
        let mut sealed = bytes.to_vec();
        key.seal_in_place_append_tag(Nonce::assume_unique_for_key(nonce), Aad::from(name), &mut sealed)?;
        Ok([&MAGIC[..], &nonce, &sealed].concat().into())
    }

    fn open(&self, name: &str, bytes: Bytes) -> Object {
        let Some(rest) = bytes.strip_prefix(MAGIC) else { return Object::Unencrypted(bytes) };
        let Some((nonce, sealed)) = rest.split_first_chunk::<NONCE_LEN>() else {
            return Object::Undecryptable("the encrypted object is truncated");
        };
        let opened = self.0.iter().enumerate().find_map(|(number, key)| {
            let mut bytes = sealed.to_vec();
            let key = object_key(key, name).ok()?;
            let length =
                key.open_in_place(Nonce::assume_unique_for_key(*nonce), Aad::from(name), &mut bytes).ok()?.len();
            bytes.truncate(length);
            Some(if number == 0 { Object::Current(bytes.into()) } else { Object::UnderOlderKey(bytes.into()) })
        });
        opened.unwrap_or(Object::Undecryptable(DECRYPTION_FAILED))
    }

    fn ids(&self) -> KeyIds {
        let id = |keys: &[u8]| digest(&SHA256, keys).as_ref().iter().fold(0, |id, byte| id << 8 | u64::from(*byte));
        KeyIds { current: id(&self.0[0]), all: id(self.0.as_flattened()) }
    }
}

fn object_key(key: &[u8], name: &str) -> Result<LessSafeKey, ring::error::Unspecified> {
    let info = [name.as_bytes()];
    let key = Salt::new(HKDF_SHA256, b"mokv backup").extract(key);
    Ok(LessSafeKey::new(UnboundKey::from(key.expand(&info, &AES_256_GCM)?)))
}

/// Wraps a backup target to encrypt objects on write and decrypt them on read.
#[derive(Debug)]
pub(crate) struct Sealed {
    pub(crate) target: Arc<dyn Target>,
    /// The encryption keys. If `None`, objects are stored unencrypted.
    pub(crate) keys: Option<Keys>,
    /// Whether unencrypted objects count as [`Object::Current`] although a key is set.
    pub(crate) allows_unencrypted: bool,
}

impl Sealed {
    fn failed(&self, name: &str, problem: &str) -> TargetError {
        TargetError { target: format!("{}/{name}", self.target.name()), problem: problem.to_owned(), is_missing: false }
    }
}

/// Returns the last two segments of an object's path, such as `log/1`. Encryption binds the object to this name. The
/// cluster's folder is left out, so that a backup can still be decrypted after it is moved.
fn proven_name(name: &str) -> &str {
    name.rmatch_indices('/').nth(1).map_or(name, |(at, _)| &name[at + 1..])
}

impl Target for Sealed {
    fn name(&self) -> String {
        self.target.name()
    }

    fn list<'a>(&'a self, folder: &'a str, after: &'a str) -> TargetFuture<'a, Vec<String>> {
        self.target.list(folder, after)
    }

    fn folders(&self) -> TargetFuture<'_, Vec<String>> {
        self.target.folders()
    }

    fn page<'a>(&'a self, folder: &'a str, after: &'a str, limit: usize) -> TargetFuture<'a, Vec<Listed>> {
        self.target.page(folder, after, limit)
    }

    fn get<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Bytes> {
        Box::pin(async move {
            match self.read(name).await? {
                Object::Current(bytes) | Object::UnderOlderKey(bytes) | Object::Unencrypted(bytes) => Ok(bytes),
                Object::Undecryptable(problem) => Err(self.failed(name, problem)),
            }
        })
    }

    fn read<'a>(&'a self, name: &'a str) -> TargetFuture<'a, Object> {
        Box::pin(async move {
            let bytes = self.target.get(name).await?;
            match (&self.keys, bytes.starts_with(MAGIC)) {
                (None, true) => Err(self.failed(name, MISSING_KEY)),
                (Some(keys), is_sealed) if is_sealed || !self.allows_unencrypted => {
                    Ok(keys.open(proven_name(name), bytes))
                }
                _ => Ok(Object::Current(bytes)),
            }
        })
    }

    fn key_ids(&self) -> TargetFuture<'_, Option<KeyIds>> {
        Box::pin(async { Ok(self.keys.as_ref().map(Keys::ids)) })
    }

    fn delete_all<'a>(&'a self, names: &'a [String]) -> TargetFuture<'a, ()> {
        self.target.delete_all(names)
    }

    fn put<'a>(&'a self, name: &'a str, bytes: Bytes) -> TargetFuture<'a, ()> {
        let Some(keys) = &self.keys else { return self.target.put(name, bytes) };
        Box::pin(async move {
            let sealed = keys.seal(proven_name(name), &bytes);
            let sealed = sealed.map_err(|_| {
                self.failed(name, "encryption failed because the system's random number generator is unavailable")
            })?;
            self.target.put(name, sealed).await
        })
    }

    fn delete<'a>(&'a self, name: &'a str) -> TargetFuture<'a, ()> {
        self.target.delete(name)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: &str = "AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA=";
    const TWO: &str = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";

    #[test]
    fn decryption_requires_matching_key_and_name() {
        let old = Keys::parse(ONE).expect("a key");
        let sealed = old.seal("log/1", b"secret").expect("random numbers");
        assert!(!sealed.windows(6).any(|part| part == b"secret"));
        let refuses = |keys: &Keys, name, bytes: &[u8]| {
            matches!(keys.open(name, bytes.to_vec().into()), Object::Undecryptable(_))
        };
        assert_eq!(old.open("log/1", sealed.clone()), Object::Current("secret".into()));
        assert_eq!(old.open("log/1", "plain".into()), Object::Unencrypted("plain".into()));
        assert!(refuses(&old, "log/2", &sealed), "a renamed object must not decrypt");
        let newer = Keys::parse(&format!("{TWO}\n{ONE}\n")).expect("keys");
        assert_eq!(newer.open("log/1", sealed.clone()), Object::UnderOlderKey("secret".into()));
        assert!(refuses(&Keys::parse(TWO).expect("a key"), "log/1", &sealed));
        let mut damaged = sealed.to_vec();
        damaged[22] ^= 1;
        assert!(refuses(&old, "log/1", &damaged));
        for text in ["", "short", "AAAA"] {
            assert!(Keys::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_backup_can_be_moved() {
        assert_eq!(proven_name("cluster/log/1"), "log/1");
        assert_eq!(proven_name("log/1"), "log/1");
    }
}
