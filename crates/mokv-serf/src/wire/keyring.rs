//! The gossip encryption keys, modeled on memberlist's `keyring.go`.
//!
//! The primary key encrypts outgoing messages. Messages carry no key ID, so decryption tries every key. This allows key
//! rotation without downtime: install the new key on all nodes, make it the primary key, and then remove the old key.

use std::fmt;
use std::sync::Arc;

use aes_gcm::aead::consts::U12;
use aes_gcm::aead::inout::InOutBuf;
use aes_gcm::aes::Aes192;
use aes_gcm::{AeadInOut, Aes128Gcm, Aes256Gcm, AesGcm, KeyInit, Nonce, Tag};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use zeroize::Zeroizing;

type Aes192Gcm = AesGcm<Aes192, U12>;

/// Error returned by a keyring operation. A failed operation leaves the keyring unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KeyringError {
    /// No keys were provided.
    #[error("a keyring needs at least one key")]
    Empty,
    /// The key does not have a valid AES key length.
    #[error("the key must be 16, 24 or 32 bytes long, not {0}")]
    Length(usize),
    /// The key is not valid base64.
    #[error("the key is not valid base64")]
    Base64,
    /// The keyring file is not a JSON array of strings.
    #[error("the keyring file must contain a JSON array of keys: {0}")]
    File(String),
    /// The key must be installed before it can become the primary key.
    #[error("the key is not in the keyring")]
    NotInstalled,
    /// The primary key cannot be removed. Switch to another primary key first.
    #[error("cannot remove the primary key; switch to another key first")]
    Primary,
}

/// A list of encryption keys, of which the first is the primary key. The list is never empty and has no duplicates.
/// Cloning a keyring is cheap.
#[derive(Clone, PartialEq, Eq)]
pub struct Keyring {
    keys: Vec<Arc<Key>>,
}

impl Keyring {
    /// Creates a keyring that uses the first of `keys` as its primary key. Duplicate keys are ignored.
    pub fn new<K: AsRef<[u8]>>(keys: impl IntoIterator<Item = K>) -> Result<Self, KeyringError> {
        let mut keyring = Self { keys: Vec::new() };
        for key in keys {
            keyring.install(key.as_ref())?;
        }
        if keyring.keys.is_empty() { Err(KeyringError::Empty) } else { Ok(keyring) }
    }

    /// Parses the contents of a keyring file written by HashiCorp's Serf or by [`to_file`](Self::to_file).
    pub fn from_file(text: &str) -> Result<Self, KeyringError> {
        let keys: Vec<String> = serde_json::from_str(text).map_err(|error| KeyringError::File(error.to_string()))?;
        let keys: Result<Vec<_>, _> = keys.iter().map(|key| key_from_text(key)).collect();
        Self::new(keys?)
    }

    /// Serializes the keyring in Serf's file format, a JSON array of base64-encoded keys with the primary key first.
    /// The file contains secrets and should be readable only by its owner.
    pub fn to_file(&self) -> String {
        let keys: Vec<String> = self.keys().map(|key| format!("  \"{}\"", key_to_text(key))).collect();
        format!("[\n{}\n]", keys.join(",\n"))
    }

    /// Appends a key to the keyring. Does nothing if the key is already installed.
    pub fn install(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        let key = Key::new(key)?;
        if !self.keys.iter().any(|known| **known == key) {
            self.keys.push(Arc::new(key));
        }
        Ok(())
    }

    /// Makes an installed key the primary key.
    pub fn use_key(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        let at = self.keys.iter().position(|known| *known.bytes == key).ok_or(KeyringError::NotInstalled)?;
        let key = self.keys.remove(at);
        self.keys.insert(0, key);
        Ok(())
    }

    /// Removes a key, or does nothing if the key is not installed. Fails if the key is the primary key.
    pub fn remove(&mut self, key: &[u8]) -> Result<(), KeyringError> {
        if self.primary() == key {
            return Err(KeyringError::Primary);
        }
        self.keys.retain(|known| *known.bytes != key);
        Ok(())
    }

    /// Returns all keys, starting with the primary key.
    pub fn keys(&self) -> impl ExactSizeIterator<Item = &[u8]> {
        self.keys.iter().map(|key| key.bytes.as_slice())
    }

    /// Returns the primary key, which encrypts outgoing messages.
    pub fn primary(&self) -> &[u8] {
        &self.keys[0].bytes
    }

    /// Encrypts `data` in place with the primary key and returns the authentication tag.
    pub(super) fn encrypt(&self, nonce: &[u8; 12], associated: &[u8], data: &mut [u8]) -> [u8; 16] {
        self.keys[0].encrypt(nonce, associated, data)
    }

    /// Tries to decrypt `ciphertext` with each key in turn. Returns `None` if no key works.
    pub(super) fn decrypt(
        &self,
        nonce: &[u8; 12],
        associated: &[u8],
        ciphertext: &[u8],
        tag: &[u8; 16],
    ) -> Option<Vec<u8>> {
        self.keys.iter().find_map(|key| {
            let mut data = ciphertext.to_vec();
            key.decrypt(nonce, associated, &mut data, tag).then_some(data)
        })
    }
}

/// Prints only the number of keys, so that secrets do not leak into logs.
impl fmt::Debug for Keyring {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Keyring({} keys)", self.keys.len())
    }
}

/// Encodes a key as base64, the format used in flags, keyring files and query responses.
pub fn key_to_text(key: &[u8]) -> String {
    BASE64.encode(key)
}

/// Decodes a base64-encoded key without validating its length.
pub fn key_from_text(text: &str) -> Result<Vec<u8>, KeyringError> {
    BASE64.decode(text).map_err(|_| KeyringError::Base64)
}

/// A raw key and its precomputed AES cipher. Both are zeroed on drop.
struct Key {
    bytes: Zeroizing<Vec<u8>>,
    cipher: Cipher,
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        self.bytes == other.bytes
    }
}

impl Eq for Key {}

enum Cipher {
    Aes128(Box<Aes128Gcm>),
    Aes192(Box<Aes192Gcm>),
    Aes256(Box<Aes256Gcm>),
}

impl Key {
    fn new(bytes: &[u8]) -> Result<Self, KeyringError> {
        let wrong_length = |_| KeyringError::Length(bytes.len());
        let cipher = match bytes.len() {
            16 => Cipher::Aes128(Box::new(Aes128Gcm::new_from_slice(bytes).map_err(wrong_length)?)),
            24 => Cipher::Aes192(Box::new(Aes192Gcm::new_from_slice(bytes).map_err(wrong_length)?)),
            32 => Cipher::Aes256(Box::new(Aes256Gcm::new_from_slice(bytes).map_err(wrong_length)?)),
            length => return Err(KeyringError::Length(length)),
        };
        Ok(Self { bytes: Zeroizing::new(bytes.to_vec()), cipher })
    }

    fn encrypt(&self, nonce: &[u8; 12], associated: &[u8], data: &mut [u8]) -> [u8; 16] {
        let (nonce, data) = (&Nonce::from(*nonce), InOutBuf::from(data));
        let tag = match &self.cipher {
            Cipher::Aes128(cipher) => cipher.encrypt_inout_detached(nonce, associated, data),
            Cipher::Aes192(cipher) => cipher.encrypt_inout_detached(nonce, associated, data),
            Cipher::Aes256(cipher) => cipher.encrypt_inout_detached(nonce, associated, data),
        };
        tag.expect("the message should be below the 64 GiB limit of AES-GCM").into()
    }

    /// Decrypts `data` in place. Returns `false` if authentication fails, in which case the contents of `data` are
    /// unspecified.
    fn decrypt(&self, nonce: &[u8; 12], associated: &[u8], data: &mut [u8], tag: &[u8; 16]) -> bool {
        let (nonce, data, tag) = (&Nonce::from(*nonce), InOutBuf::from(data), &Tag::from(*tag));
        let result = match &self.cipher {
            Cipher::Aes128(cipher) => cipher.decrypt_inout_detached(nonce, associated, data, tag),
            Cipher::Aes192(cipher) => cipher.decrypt_inout_detached(nonce, associated, data, tag),
            Cipher::Aes256(cipher) => cipher.decrypt_inout_detached(nonce, associated, data, tag),
        };
        result.is_ok()
    }
}
