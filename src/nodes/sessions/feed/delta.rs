//! The difference between two versions of an encoded object. Pure.
//!
//! A delta lists the pieces of the new text: ranges of the old one, and literal text. A range is used only after its
//! bytes were compared, so the way in which the text is split affects the size of a delta, but never its result.
use std::collections::HashMap;
use std::hash::{DefaultHasher, Hasher};

use serde::{Deserialize, Serialize};

use super::FRAME_BYTES_MAX;

/// The approximate size of an encoded range, and of the punctuation around a text.
const PIECE_BYTES: usize = 12;

/// Turns one text into another.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(crate) struct Delta(Vec<Piece>);

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Piece {
    /// The start and the end of a range of the old text.
    Old(usize, usize),
    New(String),
}

impl Delta {
    /// Compares two JSON texts, field by field.
    pub fn between(old: &str, new: &str) -> Self {
        let mut starts = HashMap::new();
        let mut start = 0;
        for field in old.split_inclusive(',') {
            starts.entry(field).or_insert(start);
            start += field.len();
        }

        let mut pieces = Vec::new();
        for field in new.split_inclusive(',') {
            match (pieces.last_mut(), starts.get(field)) {
                (Some(Piece::Old(_, end)), _) if old[*end..].starts_with(field) => *end += field.len(),
                (_, Some(&start)) => pieces.push(Piece::Old(start, start + field.len())),
                (Some(Piece::New(text)), None) => text.push_str(field),
                (_, None) => pieces.push(Piece::New(field.to_owned())),
            }
        }
        Self(pieces)
    }

    /// Returns the new text, or `None` if `old` is too short or the result is too long for a frame.
    pub fn apply(&self, old: &[u8]) -> Option<Vec<u8>> {
        let mut new = Vec::with_capacity(old.len());
        for piece in &self.0 {
            new.extend_from_slice(match piece {
                Piece::Old(start, end) => old.get(*start..*end)?,
                Piece::New(text) => text.as_bytes(),
            });
            if new.len() > FRAME_BYTES_MAX {
                return None;
            }
        }
        Some(new)
    }

    /// The approximate encoded size in bytes.
    pub fn size(&self) -> usize {
        let size = |piece: &Piece| match piece {
            Piece::Old(..) => PIECE_BYTES,
            Piece::New(text) => PIECE_BYTES + text.len(),
        };
        self.0.iter().map(size).sum()
    }
}

/// The hash of an encoded frame. Builds of different Rust versions may hash differently, which only costs a snapshot.
pub(crate) fn hash(frame: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(frame);
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn an_encoded_delta_turns_any_text_into_any_other(old in "[abé\",]{0,40}", new in "[abé\",]{0,40}") {
            let encoded = serde_json::to_vec(&Delta::between(&old, &new)).unwrap();
            let delta: Delta = serde_json::from_slice(&encoded).unwrap();
            prop_assert_eq!(delta.apply(old.as_bytes()), Some(new.into_bytes()));
        }
    }

    #[test]
    fn invalid_ranges_and_oversized_results_are_rejected() {
        assert_eq!(Delta(vec![Piece::Old(0, 4)]).apply(b"abc"), None);
        assert_eq!(Delta(vec![Piece::Old(2, 1)]).apply(b"abc"), None);

        let old = vec![0; FRAME_BYTES_MAX];
        assert_eq!(Delta(vec![Piece::Old(0, old.len()); 2]).apply(&old), None);
    }
}
