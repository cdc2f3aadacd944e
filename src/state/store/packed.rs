//! A key, its revisions and its value in a single allocation, shared by the state, its history and its copies.
//!
//! ```text
//! key length (4 bytes) │ key │ width │ create revision, mod revision, version (`width` bytes each) │ value
//! ```
//! A [`KeyValue`] has several allocations, and its value may pin a larger buffer, which more than doubles the size of a
//! small object. Long-lived data is therefore copied into this form once, when it is applied. Readers get a
//! [`KeyValue`] that shares the value.
//!
//! Pure, and used only in memory: the disk and the network use [`KeyValue`]. Used by `state` and its copies.

use std::borrow::Borrow;
use std::cmp::Ordering;
use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};

use super::{KeyValue, Revision};

/// The key comes first, because a lookup compares dozens of keys and reads nothing else.
const KEY_AT: usize = size_of::<u32>();

/// A packed key and value. Cheap to clone.
#[derive(Clone, PartialEq, Eq)]
pub struct Packed(Arc<[u8]>);

impl Packed {
    pub fn new(key: &str, value: &[u8], create_revision: Revision, mod_revision: Revision, version: u64) -> Packed {
        let key_len = u32::try_from(key.len()).expect("invariant: the size of a transaction is limited");
        let numbers = [create_revision, mod_revision, version];
        // The width that the largest number needs.
        let width = 8 - numbers.into_iter().fold(0_u64, |all, number| all | number).leading_zeros() as usize / 8;

        let mut bytes = Vec::with_capacity(KEY_AT + key.len() + 1 + numbers.len() * width + value.len());
        bytes.extend_from_slice(&key_len.to_le_bytes());
        bytes.extend_from_slice(key.as_bytes());
        bytes.push(width as u8);
        for number in numbers {
            bytes.extend_from_slice(&number.to_le_bytes()[..width]);
        }
        bytes.extend_from_slice(value);
        Packed(bytes.into())
    }

    fn key_end(&self) -> usize {
        KEY_AT + self.0.first_chunk().map_or(0, |len| u32::from_le_bytes(*len) as usize)
    }

    fn number_at(&self, which: usize) -> usize {
        let width = usize::from(self.0[self.key_end()]);
        self.key_end() + 1 + which * width
    }

    fn number(&self, which: usize) -> u64 {
        let bytes = &self.0[self.number_at(which)..self.number_at(which + 1)];
        bytes.iter().rev().fold(0, |number, byte| (number << 8) | u64::from(*byte))
    }

    fn value_at(&self) -> usize {
        self.number_at(3)
    }

    /// The key as bytes, which sort like the string.
    pub fn key(&self) -> &[u8] {
        &self.0[KEY_AT..self.key_end()]
    }

    pub fn key_text(&self) -> &str {
        // The key was created from a string.
        std::str::from_utf8(self.key()).unwrap_or_default()
    }

    pub fn value(&self) -> &[u8] {
        &self.0[self.value_at()..]
    }

    pub fn create_revision(&self) -> Revision {
        self.number(0)
    }

    pub fn mod_revision(&self) -> Revision {
        self.number(1)
    }

    pub fn version(&self) -> u64 {
        self.number(2)
    }

    /// Bytes of key and value.
    pub fn size(&self) -> usize {
        self.key().len() + self.value().len()
    }

    /// Without its value.
    pub fn bare(&self) -> KeyValue {
        KeyValue {
            key: self.key_text().into(),
            value: Bytes::new(),
            create_revision: self.create_revision(),
            mod_revision: self.mod_revision(),
            version: self.version(),
        }
    }
}

impl From<&KeyValue> for Packed {
    fn from(kv: &KeyValue) -> Packed {
        Packed::new(&kv.key, &kv.value, kv.create_revision, kv.mod_revision, kv.version)
    }
}

impl From<&Packed> for KeyValue {
    fn from(packed: &Packed) -> KeyValue {
        let mut value = Bytes::from_owner(Arc::clone(&packed.0));
        value.advance(packed.value_at());
        KeyValue { value, ..packed.bare() }
    }
}

impl fmt::Debug for Packed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Debug::fmt(&KeyValue::from(self), f)
    }
}

/// Compares by key, for use in an ordered set.
#[derive(Debug)]
pub struct ByKey(pub Packed);

impl Borrow<[u8]> for ByKey {
    fn borrow(&self) -> &[u8] {
        self.0.key()
    }
}

impl PartialEq for ByKey {
    fn eq(&self, other: &ByKey) -> bool {
        self.0.key() == other.0.key()
    }
}

impl Eq for ByKey {}

impl PartialOrd for ByKey {
    fn partial_cmp(&self, other: &ByKey) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ByKey {
    fn cmp(&self, other: &ByKey) -> Ordering {
        self.0.key().cmp(other.0.key())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn entry_round_trips_without_copying_its_value() {
        for (mod_revision, key) in
            [(0, ""), (255, "/a"), (256, "\u{E000}/\u{10FFFF}"), (1 << 41, "/b"), (u64::MAX, "/c")]
        {
            let (key, value) = (Arc::from(key), Bytes::from_static(b"{}"));
            let written = KeyValue { key, value, create_revision: mod_revision / 3, mod_revision, version: 1 };
            let kept = Packed::from(&written);
            let read = KeyValue::from(&kept);
            assert_eq!((&read, kept.size()), (&written, written.key.len() + 2));
            assert_eq!(read.value.as_ptr(), kept.value().as_ptr());
            assert_eq!(Packed::from(&read), kept);
            assert_eq!(kept.bare(), KeyValue { value: Bytes::new(), ..written });
        }
    }

    #[test]
    fn set_keys_are_unique_and_sorted() {
        let mut texts = ["b", "a", "a\0", "a/b", "\u{D7FF}", "\u{E000}", "\u{10000}", "aa", ""];
        let mut set: BTreeSet<ByKey> = texts.iter().map(|key| ByKey(Packed::new(key, b"old", 1, 1, 1))).collect();
        texts.sort_unstable();
        assert!(set.iter().map(|kept| kept.0.key_text()).eq(texts));
        let before = set.replace(ByKey(Packed::new("a", b"new", 1, 2, 2)));
        assert_eq!(before.map(|before| before.0.mod_revision()), Some(1));
        assert_eq!(set.get(&b"a"[..]).map(|kept| kept.0.value()), Some(&b"new"[..]));
        assert_eq!(set.len(), texts.len());
    }
}
