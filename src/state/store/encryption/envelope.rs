//! Envelope encryption of stored values and of their data keys.
//!
//! ```text
//! value       PHXDATA1 │ generation of its key (4 bytes) │ ciphertext
//! ciphertext  salt (16 bytes) │ encrypted by ChaCha20-Poly1305 (RFC 8439) │ tag (16)
//! ```
//! Each ciphertext has its own key, derived from the given key and the salt with HKDF-SHA256 (RFC 5869), so no nonce is
//! reused however many values there are. The header and the value's store key are authenticated, so one value cannot be
//! substituted for another.
//!
//! Pure except for its random numbers, which are drawn before a write is proposed. Must never print a key.

use std::fmt;

use bytes::Bytes;
use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use ring::digest::{SHA256, digest};
use ring::hkdf::{HKDF_SHA256, Salt};

const MAGIC: &[u8; 8] = b"PHXDATA1";
const HEAD_BYTES: usize = MAGIC.len() + 4;
const SALT_BYTES: usize = 16;
/// Length of a [`SecretKey`] in bytes.
pub const SECRET_KEY_BYTES: usize = 32;
/// The context string for HKDF.
const PURPOSE: &[u8] = b"phalanx store";
/// The number of hash bytes in a key's ID.
const ID_BYTES: usize = 6;

/// A symmetric encryption key.
#[derive(Clone, PartialEq, Eq)]
pub struct SecretKey([u8; SECRET_KEY_BYTES]);

impl fmt::Debug for SecretKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SecretKey({})", self.id())
    }
}

impl SecretKey {
    /// These bytes must be random.
    pub fn new(bytes: [u8; SECRET_KEY_BYTES]) -> SecretKey {
        SecretKey(bytes)
    }

    /// Generates a key.
    pub fn random() -> SecretKey {
        SecretKey(rand::random())
    }

    /// An ID that identifies the key without revealing it.
    pub fn id(&self) -> String {
        let hash = digest(&SHA256, &[PURPOSE, &self.0].concat());
        hex::encode(&hash.as_ref()[..ID_BYTES])
    }

    fn cipher(&self, salt: &[u8]) -> Option<LessSafeKey> {
        let (own, purpose) = (Salt::new(HKDF_SHA256, salt).extract(&self.0), [PURPOSE]);
        let key = own.expand(&purpose, &CHACHA20_POLY1305).ok()?;
        Some(LessSafeKey::new(UnboundKey::from(key)))
    }

    /// Encrypts `text` and authenticates `about`. `None` if the text exceeds the cipher's limit, which no stored value
    /// does.
    fn close(&self, text: &[u8], about: &[u8]) -> Option<Vec<u8>> {
        let salt: [u8; SALT_BYTES] = rand::random();
        let mut closed = [&salt[..], text].concat();
        let cipher = self.cipher(&salt)?;
        let tag = cipher.seal_in_place_separate_tag(nonce(), Aad::from(about), &mut closed[SALT_BYTES..]).ok()?;
        closed.extend_from_slice(tag.as_ref());
        Some(closed)
    }

    /// Decrypts. `None` if the key or `about` is wrong, or the data is damaged.
    fn open(&self, closed: &[u8], about: &[u8]) -> Option<Vec<u8>> {
        let (salt, text) = closed.split_at_checked(SALT_BYTES)?;
        let mut text = text.to_vec();
        let length = self.cipher(salt)?.open_in_place(nonce(), Aad::from(about), &mut text).ok()?.len();
        text.truncate(length);
        Some(text)
    }

    /// Encrypts the data key of a generation.
    pub fn wrap_key(&self, generation: u32, key: &SecretKey) -> Option<Vec<u8>> {
        self.close(&key.0, &generation.to_be_bytes())
    }

    /// Decrypts the output of [`SecretKey::wrap_key`].
    pub fn unwrap_key(&self, generation: u32, wrapped: &[u8]) -> Option<SecretKey> {
        let key = self.open(wrapped, &generation.to_be_bytes())?;
        key.try_into().ok().map(SecretKey)
    }

    /// Encrypts the value of the store key `key`. `self` is the data key of `generation`.
    pub fn seal(&self, generation: u32, key: &str, value: &[u8]) -> Option<Bytes> {
        let head = [&MAGIC[..], &generation.to_be_bytes()].concat();
        let closed = self.close(value, &[&head[..], key.as_bytes()].concat())?;
        Some([head, closed].concat().into())
    }

    /// Decrypts the output of [`SecretKey::seal`] for the same store key.
    pub fn unseal(&self, key: &str, value: &[u8]) -> Option<Bytes> {
        let (head, closed) = value.split_at_checked(HEAD_BYTES)?;
        self.open(closed, &[head, key.as_bytes()].concat()).map(Bytes::from)
    }
}

/// A constant nonce is safe, because each derived key encrypts only once.
fn nonce() -> Nonce {
    Nonce::assume_unique_for_key([0; NONCE_LEN])
}

/// The key generation of an encrypted value; `None` for plaintext. Objects are JSON, which never starts with the
/// header.
pub fn generation(value: &[u8]) -> Option<u32> {
    let rest = value.strip_prefix(MAGIC)?;
    rest.first_chunk().map(|generation| u32::from_be_bytes(*generation))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn value_decrypts_only_with_its_key_and_at_its_location() {
        let key = SecretKey::random();
        for text in [&b"{}"[..], b"", &[7; 5_000]] {
            let value = key.seal(3, "/a", text).expect("sealed");
            assert_eq!((generation(&value), generation(text)), (Some(3), None));
            assert!(!value.windows(16).any(|part| part == [7; 16]));
            assert_eq!(key.unseal("/a", &value).as_deref(), Some(text));
            assert_eq!(key.unseal("/b", &value), None, "moved");
            assert_eq!(SecretKey::random().unseal("/a", &value), None, "another key");
            assert_ne!(key.seal(3, "/a", text), Some(value), "nobody sees that two are the same");
        }
        let value = key.seal(3, "/a", b"{}").expect("sealed");
        for at in 0..value.len() {
            let mut bytes = value.to_vec();
            bytes[at] ^= 1;
            assert!(key.unseal("/a", &bytes).is_none(), "byte {at}");
            assert!(key.unseal("/a", &value[..at]).is_none(), "{at} bytes");
        }
    }

    #[test]
    fn a_key_is_wrapped_for_its_generation_and_never_printed() {
        let (master, key) = (SecretKey::new([1; SECRET_KEY_BYTES]), SecretKey::random());
        let wrapped = master.wrap_key(2, &key).expect("wrapped");
        assert_eq!(master.unwrap_key(2, &wrapped), Some(key.clone()));
        assert_eq!((master.unwrap_key(1, &wrapped), key.unwrap_key(2, &wrapped)), (None, None));
        assert_eq!(format!("{master:?}"), format!("SecretKey({})", master.id()));
        assert_eq!(master.id(), "ee5bd449b58b", "it is stored, so it must never change");
    }
}
