//! Keeps the saved fields that another version of the program has written, and this one does not know. Pure.
//!
//! A field of the entity itself is carried along. One further down survives only while the entity's field that contains
//! it stays as it is: after a change, nothing shows which element of a list it belonged to.

use std::collections::BTreeMap;

use bytes::Bytes;
use rmpv::Value;

use super::encoding::with_stack_for;

pub(super) struct UnknownFields(Vec<Kept>);

/// A field of the entity that is unknown, or contains an unknown one.
struct Kept {
    name: Value,
    saved: Value,
    /// What this code makes of a field that it knows, and the path of what it leaves out.
    known: Option<(Value, String)>,
}

impl UnknownFields {
    /// Compares the saved state with the encoding of the entity that was loaded from it. `is_equivalent` returns whether
    /// other bytes load as the same entity.
    pub fn find(saved: &[u8], encoded: &[u8], is_equivalent: impl Fn(&[u8]) -> bool) -> Option<Self> {
        with_stack_for(saved, || {
            let loaded = fields(encoded)?;
            let by_name: BTreeMap<_, _> = loaded.iter().map(|(name, value)| (name.to_string(), value)).collect();

            let kept = fields(saved)?.into_iter().filter_map(|(name, saved)| {
                let Some(&known) = by_name.get(&name.to_string()) else {
                    // The former name of a field with an `alias` is missing too, but it is not unknown.
                    let extended = loaded.iter().cloned().chain([(name.clone(), saved.clone())]).collect();
                    return is_equivalent(&encode(extended)).then_some(Kept { name, saved, known: None });
                };

                let path = missing_path(name.as_str().unwrap_or_default(), &saved, known)?;
                Some(Kept { name, saved, known: Some((known.clone(), path)) })
            });
            Some(Self(kept.collect())).filter(|unknown| !unknown.0.is_empty())
        })
    }

    /// Adds the unknown fields to a new encoding of the entity. Also returns the path of one that had to be left out.
    pub fn restore(&mut self, encoded: &Bytes) -> (Bytes, Option<String>) {
        with_stack_for(encoded, || {
            let Some(mut fields) = fields(encoded) else { return (encoded.clone(), None) };
            let mut dropped = None;

            self.0.retain(|kept| {
                let current = fields.iter_mut().find(|(name, _)| *name == kept.name).map(|(_, value)| value);
                match (current, &kept.known) {
                    (None, None) => fields.push((kept.name.clone(), kept.saved.clone())),
                    (Some(current), Some((known, _))) if current == known => *current = kept.saved.clone(),
                    // This code knows the field after all, and had only skipped its value.
                    (Some(_), None) => return false,
                    (_, Some((_, path))) => {
                        dropped = Some(path.clone());
                        return false;
                    }
                }
                true
            });
            (encode(fields), dropped)
        })
    }
}

/// Stands for the name of the only field of an entity that is not encoded as a map.
const WHOLE: Value = Value::Ext(0, Vec::new());

fn fields(mut bytes: &[u8]) -> Option<Vec<(Value, Value)>> {
    Some(match rmpv::decode::read_value_with_max_depth(&mut bytes, u16::MAX.into()).ok()? {
        Value::Map(fields) => fields,
        whole => vec![(WHOLE, whole)],
    })
}

fn encode(mut fields: Vec<(Value, Value)>) -> Bytes {
    let is_whole = fields.first().is_some_and(|(name, _)| *name == WHOLE);
    let value = if is_whole { fields.swap_remove(0).1 } else { Value::Map(fields) };

    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, &value).expect("a vector accepts every write");
    bytes.into()
}

/// Returns the path of a field that occurs more often in `saved`. Paths have no indices, since sets change their order.
fn missing_path(root: &str, saved: &Value, known: &Value) -> Option<String> {
    if saved == known {
        return None;
    }

    let mut counts = BTreeMap::new();
    count_paths(root, saved, 1, &mut counts);
    count_paths(root, known, -1, &mut counts);
    counts.into_iter().find(|(_, count)| *count > 0).map(|(path, _)| path)
}

fn count_paths(path: &str, value: &Value, step: isize, counts: &mut BTreeMap<String, isize>) {
    match value {
        Value::Array(items) => items.iter().for_each(|item| count_paths(path, item, step, counts)),
        Value::Map(fields) => {
            for (name, value) in fields {
                let path = format!("{path}.{}", name.as_str().unwrap_or("*"));
                count_paths(&path, name, step, counts);
                count_paths(&path, value, step, counts);
                *counts.entry(path).or_default() += step;
            }
        }
        _ => {}
    }
}
