//! AES-GCM message encryption, compatible with memberlist's `security.go`. An encrypted message consists of a version
//! byte, a nonce, the ciphertext and an authentication tag.
//!
//! This module always writes version 1. It can also read version 0, which pads the plaintext to 16-byte blocks and is
//! sent by nodes that use memberlist protocol 1.

use rand::Rng as _;
use rand::rngs::StdRng;

use super::error::OpenError;
use super::keyring::Keyring;

const VERSION_PADDED: u8 = 0;
const VERSION: u8 = 1;
const NONCE_BYTES: usize = 12;
const TAG_BYTES: usize = 16;
const BLOCK_BYTES: usize = 16;

/// Number of bytes that encryption adds to a message.
pub(super) const OVERHEAD: usize = 1 + NONCE_BYTES + TAG_BYTES;

/// Encrypts `plaintext` with the primary key and a random nonce, and appends the result to `out`.
pub(super) fn encrypt(out: &mut Vec<u8>, plaintext: &[u8], associated: &[u8], keyring: &Keyring, rng: &mut StdRng) {
    let mut nonce = [0; NONCE_BYTES];
    rng.fill_bytes(&mut nonce);
    out.push(VERSION);
    out.extend_from_slice(&nonce);
    let begin = out.len();
    out.extend_from_slice(plaintext);
    let tag = keyring.encrypt(&nonce, associated, &mut out[begin..]);
    out.extend_from_slice(&tag);
}

/// Authenticates and decrypts a complete encrypted message.
pub(super) fn decrypt(bytes: &[u8], associated: &[u8], keyring: &Keyring) -> Result<Vec<u8>, OpenError> {
    let (&version, rest) = bytes.split_first().ok_or(OpenError::Plaintext)?;
    if version > VERSION {
        return Err(OpenError::Plaintext);
    }
    let (nonce, rest) = rest.split_first_chunk().ok_or(OpenError::Decryption)?;
    let (ciphertext, tag) = rest.split_last_chunk().ok_or(OpenError::Decryption)?;
    let mut plaintext = keyring.decrypt(nonce, associated, ciphertext, tag).ok_or(OpenError::Decryption)?;
    if version == VERSION_PADDED {
        plaintext.truncate(unpadded_length(&plaintext).ok_or(OpenError::Decryption)?);
    }
    Ok(plaintext)
}

/// Returns the length of `plaintext` without its PKCS#7 padding, or `None` if the padding is invalid.
fn unpadded_length(plaintext: &[u8]) -> Option<usize> {
    let &padding = plaintext.last()?;
    let length = plaintext.len().checked_sub(padding.into())?;
    let honest = (1..=BLOCK_BYTES).contains(&padding.into()) && plaintext[length..].iter().all(|&byte| byte == padding);
    honest.then_some(length)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Encrypts already padded data in the legacy format of memberlist protocol 1.
    fn encrypt_padded(padded: &[u8], keyring: &Keyring) -> Vec<u8> {
        let (nonce, mut data) = ([5; NONCE_BYTES], padded.to_vec());
        let tag = keyring.encrypt(&nonce, b"", &mut data);
        [&[VERSION_PADDED], &nonce[..], &data, &tag].concat()
    }

    #[test]
    fn version_0_padding_is_removed() {
        let keyring = Keyring::new([[1; 16]]).expect("a key");
        let decrypted = |padded: &[u8]| decrypt(&encrypt_padded(padded, &keyring), b"", &keyring);
        assert_eq!(decrypted(&[&b"message"[..], &[9; 9]].concat()), Ok(b"message".to_vec()));
        assert_eq!(decrypted(&[&b"message and more"[..], &[16; 16]].concat()), Ok(b"message and more".to_vec()));
        assert_eq!(decrypted(&[16; 16]), Ok(Vec::new()));
        assert_eq!(decrypted(b""), Err(OpenError::Decryption));
        assert_eq!(decrypted(&[&b"message"[..], &[0; 9]].concat()), Err(OpenError::Decryption));
        assert_eq!(decrypted(&[&b"message"[..], &[17; 25]].concat()), Err(OpenError::Decryption));
        assert_eq!(decrypted(&[&b"message"[..], &[8; 1], &[9; 8]].concat()), Err(OpenError::Decryption));
        assert_eq!(decrypted(&[9; 3]), Err(OpenError::Decryption));
    }

    #[test]
    fn short_input_and_unknown_version_are_rejected() {
        let keyring = Keyring::new([[1; 16]]).expect("a key");
        assert_eq!(decrypt(b"", b"", &keyring), Err(OpenError::Plaintext));
        assert_eq!(decrypt(&[2; 40], b"", &keyring), Err(OpenError::Plaintext));
        assert_eq!(decrypt(&[1; OVERHEAD - 1], b"", &keyring), Err(OpenError::Decryption));
    }
}
