//! Keeps the saved fields that another version of the program has written, and this one does not know. Pure.
//!
//! A field of the entity itself is carried along. One further down survives only while the entity's field that contains
//! it stays as it is: after a change, nothing shows which element of a list it belonged to.

use std::collections::BTreeMap;

use bytes::Bytes;
use rmpv::Value;

use super::comparison::{Unread, parse, unparse};
use super::encoding::{EncodingError, with_stack_for};

pub(super) struct UnknownFields(Vec<Kept>);

/// A field of the entity that is unknown, or contains an unknown one.
struct Kept {
    name: Value,
    saved: Value,
    /// What this code makes of a field that it knows, and the path of what it leaves out.
    known: Option<(Value, String)>,
}

impl UnknownFields {
    /// Takes the unread fields from the saved state. `encoded` is the entity that was loaded from it.
    pub fn keep(saved: &[u8], encoded: &[u8], unread: &[Unread]) -> Option<Self> {
        if unread.is_empty() {
            return None;
        }

        with_stack_for(saved, || {
            let by_root: BTreeMap<_, _> = unread.iter().map(|field| (field.root, field)).collect();
            let mut loaded: BTreeMap<_, _> =
                fields(encoded)?.into_iter().map(|(name, value)| (name.to_string(), value)).collect();

            let kept = fields(saved)?.into_iter().enumerate().filter_map(|(at, (name, saved))| {
                let field = by_root.get(&at)?;
                // Behind an `alias` it has no value under this name, and so cannot be saved at all.
                let known = || (loaded.remove(&name.to_string()).unwrap_or(Value::Nil), field.path.clone());
                Some(Kept { known: field.is_nested.then(known), name, saved })
            });
            Some(Self(kept.collect()))
        })
    }

    /// Adds the unknown fields to a new encoding of the entity. Fails if one would be left out.
    pub fn restore(&mut self, encoded: &Bytes) -> Result<Bytes, EncodingError> {
        with_stack_for(encoded, || {
            let Some(mut fields) = fields(encoded) else { return Ok(encoded.clone()) };
            let mut dropped = None;

            self.0.retain(|kept| {
                let current = fields.iter_mut().find(|(name, _)| *name == kept.name).map(|(_, value)| value);
                match (current, &kept.known) {
                    (None, None) => fields.push((kept.name.clone(), kept.saved.clone())),
                    (Some(current), Some((known, _))) if current == known => *current = kept.saved.clone(),
                    // The entity is an enum, and its new variant has this field.
                    (Some(_), None) => return false,
                    (_, Some((_, path))) => {
                        dropped = Some(path.clone());
                        return false;
                    }
                }
                true
            });
            dropped.map_or_else(|| Ok(encode(fields)), |path| Err(EncodingError::UnknownField(path)))
        })
    }
}

/// Stands for the name of the only field of an entity that is not encoded as a map.
const WHOLE: Value = Value::Ext(0, Vec::new());

fn fields(bytes: &[u8]) -> Option<Vec<(Value, Value)>> {
    Some(match parse(bytes)? {
        Value::Map(fields) => fields,
        whole => vec![(WHOLE, whole)],
    })
}

fn encode(mut fields: Vec<(Value, Value)>) -> Bytes {
    let is_whole = fields.first().is_some_and(|(name, _)| *name == WHOLE);
    unparse(&if is_whole { fields.swap_remove(0).1 } else { Value::Map(fields) })
}
