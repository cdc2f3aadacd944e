//! Keeps the saved fields that another version of the program has written, and this one does not know. Pure.
//!
//! A field of the entity itself is carried along. One further down survives only while the entity's field that contains
//! it stays as it is: after a change, nothing shows which element of a list it belonged to.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use rmpv::Value;

use super::encoding::{EncodingError, with_stack_for};

/// How many nested fields one load examines, each with a decoding. Further missing ones count as unknown.
const PROBES_MAX: usize = 100;
const TAG_CHARS_MAX: usize = 64;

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

            let all = fields(saved)?;

            // A field is also missing if it has an `alias`, or is skipped for its value. Only an unknown one takes junk.
            let mut probes = 0;
            let mut is_unknown = |at: usize, route: &[usize]| {
                let mut probe = all.clone();
                *route.iter().fold(&mut probe[at].1, |value, step| child(value, *step)) = junk();
                probes += 1;
                (probes > PROBES_MAX && !route.is_empty()) || is_equivalent(&encode(probe))
            };

            let kept = all.iter().cloned().enumerate().filter_map(|(at, (name, saved))| {
                let Some(&known) = by_name.get(&name.to_string()) else {
                    return is_unknown(at, &[]).then_some(Kept { name, saved, known: None });
                };

                let missing = missing_fields(name.as_str().unwrap_or_default(), &saved, known);
                let unknown = missing.into_iter().find(|field| is_unknown(at, &field.route))?;
                Some(Kept { name, saved, known: Some((known.clone(), unknown.path)) })
            });
            Some(Self(kept.collect())).filter(|unknown| !unknown.0.is_empty())
        })
    }

    /// Returns the path of one unknown field for each field of the entity that is or contains any.
    pub fn paths(&self) -> BTreeSet<String> {
        let path = |kept: &Kept| match &kept.known {
            Some((_, path)) => path.clone(),
            None => kept.name.as_str().unwrap_or_default().to_owned(),
        };
        self.0.iter().map(path).collect()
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

fn junk() -> Value {
    Value::Map(vec![(Value::Nil, Value::Nil)])
}

/// One occurrence of a nested field.
struct Field {
    /// It has no indices, since sets change their order.
    path: String,
    /// The steps to its value; see [`child`].
    route: Vec<usize>,
    /// Its name, and what tells its parent's type: its size, and its first text, which may be the tag of an enum.
    sort: (String, usize, Option<String>),
}

/// The children of a map are its keys and values in turn.
fn child(parent: &mut Value, step: usize) -> &mut Value {
    match parent {
        Value::Array(items) => &mut items[step],
        Value::Map(fields) => {
            let (name, value) = &mut fields[step / 2];
            if step.is_multiple_of(2) { name } else { value }
        }
        leaf => leaf,
    }
}

/// Returns one of each sort of field whose path occurs more often in `saved`.
fn missing_fields(root: &str, saved: &Value, known: &Value) -> Vec<Field> {
    if saved == known {
        return Vec::new();
    }

    let mut surplus = BTreeMap::<String, isize>::new();
    let mut fields = Vec::new();
    visit(root, &[], known, &mut |field| *surplus.entry(field.path).or_default() -= 1);
    visit(root, &[], saved, &mut |field| {
        *surplus.entry(field.path.clone()).or_default() += 1;
        fields.push(field);
    });

    let mut sorts = BTreeSet::new();
    fields.retain(|field| surplus[&field.path] > 0 && sorts.insert(field.sort.clone()));
    fields
}

fn visit(path: &str, route: &[usize], value: &Value, found: &mut dyn FnMut(Field)) {
    let below = |step: usize| [route, &[step]].concat();
    match value {
        Value::Array(items) => items.iter().enumerate().for_each(|(at, item)| visit(path, &below(at), item, found)),
        Value::Map(fields) => {
            for (at, (key, value)) in fields.iter().enumerate() {
                let name = key.as_str().unwrap_or("*");
                let path = format!("{path}.{name}");
                let tag = fields[0].1.as_str().map(|text| text.chars().take(TAG_CHARS_MAX).collect());
                found(Field { path: path.clone(), route: below(2 * at + 1), sort: (name.into(), fields.len(), tag) });

                visit(&path, &below(2 * at), key, found);
                visit(&path, &below(2 * at + 1), value, found);
            }
        }
        _ => {}
    }
}
