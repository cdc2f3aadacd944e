//! Recognizes blocks that were hashed before, several times faster than SHA-256 could hash them again.
//!
//! Reading a large file that has hardly changed is most of a move's downtime, and without CPU support SHA-256 needs
//! about four seconds for each GB. A block is recognized by its GMAC. Neither the random key nor any tag leaves this
//! module, so the nonce may repeat, and no choice of two blocks makes them collide with a probability above 2^-114.

use std::collections::HashMap;

use ring::aead::{AES_128_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce, UnboundKey};
use ring::rand::{SystemRandom, generate};

use super::blocks::{BLOCK_BYTES, Hash, hash};

pub(super) struct HashCache {
    /// Without randomness there is no key, and every block is hashed.
    key: Option<LessSafeKey>,
    hashes: HashMap<Tag, Hash>,
}

impl HashCache {
    pub fn new() -> Self {
        let key =
            generate::<[u8; 16]>(&SystemRandom::new()).and_then(|bytes| UnboundKey::new(&AES_128_GCM, &bytes.expose()));
        Self { key: key.ok().map(LessSafeKey::new), hashes: HashMap::new() }
    }

    /// Returns the same as [`hash`].
    pub fn hash(&mut self, content: &[u8]) -> Hash {
        let Some(tag) = self.tag(content) else { return hash(content) };
        if let Some(known) = self.hashes.get(&tag) {
            return *known;
        }

        let hash = hash(content);
        if self.hashes.len() < HASHES_MAX {
            self.hashes.insert(tag, hash);
        }
        hash
    }

    /// Only whole blocks are worth their memory: small files are skipped by their stamps.
    fn tag(&self, content: &[u8]) -> Option<Tag> {
        let key = self.key.as_ref().filter(|_| content.len() as u64 == BLOCK_BYTES)?;
        let nonce = Nonce::assume_unique_for_key([0; NONCE_LEN]);
        let tag = key.seal_in_place_separate_tag(nonce, Aad::from(content), &mut []).ok()?;
        tag.as_ref().try_into().ok()
    }
}

type Tag = [u8; MAX_TAG_LEN];

/// Covers 110 GB in 50 MB of memory.
const HASHES_MAX: usize = 900_000;
