//! Applies an edited state to the saved one. Pure.
//!
//! Whatever still has its saved value keeps its saved encoding and order, and everything else is listed as a change.

use std::collections::{HashMap, HashSet, VecDeque};

use rmpv::Value as Packed;
use serde_json::Value;

use super::document::{self, DocumentError};
use super::message_pack::to_json;

/// A new state.
pub struct Edit {
    pub message_pack: Vec<u8>,
    /// A line for each value that differs.
    pub changes: Vec<String>,
}

pub fn apply(saved: &[u8], edited: &Value) -> Result<Edit, DocumentError> {
    if let Some(message_pack) = document::bytes(&edited["$messagePack"]) {
        let changes = Vec::from_iter((message_pack != saved).then(|| "state: new MessagePack".to_owned()));
        return Ok(Edit { message_pack, changes });
    }

    let edited = document::unmark(edited)?;
    let saved = rmpv::decode::read_value(&mut &*saved).unwrap_or_else(|_| Packed::Binary(saved.to_vec()));
    check_not_rounded(&saved, &edited)?;

    let mut changes = Vec::new();
    let merged = merge(&saved, &edited, "state", &mut changes);
    Ok(Edit { message_pack: encode(&merged), changes })
}

fn merge(saved: &Packed, edited: &Packed, path: &str, changes: &mut Vec<String>) -> Packed {
    if identity(saved) == identity(edited) {
        return saved.clone();
    }

    let new = match (saved, edited) {
        (Packed::Map(saved), Packed::Map(edited)) => return merge_maps(saved, edited, path, changes),
        (Packed::Array(saved), Packed::Array(edited)) => return merge_arrays(saved, edited, path, changes),
        // That is how a 128-bit integer is saved.
        (Packed::Binary(bytes), Packed::Integer(number)) if bytes.len() == 16 => {
            let wide = number.as_u64().map(i128::from).or(number.as_i64().map(i128::from));
            Packed::Binary(wide.unwrap_or_default().to_be_bytes().to_vec())
        }
        _ => edited.clone(),
    };
    changes.push(format!("{path}: {} -> {}", shown(saved), shown(edited)));
    new
}

fn merge_maps(
    saved: &[(Packed, Packed)],
    edited: &[(Packed, Packed)],
    path: &str,
    changes: &mut Vec<String>,
) -> Packed {
    let path_of = |key: &Packed| match key.as_str() {
        Some(field) => format!("{path}.{field}"),
        None => format!("{path}[{}]", shown(key)),
    };
    let (partners, added) = pair_up(saved.iter().map(|(key, _)| key), edited.iter().map(|(key, _)| key));

    let mut merged = Vec::new();
    for ((key, value), partner) in saved.iter().zip(partners) {
        match partner {
            Some(index) => merged.push((key.clone(), merge(value, &edited[index].1, &path_of(key), changes))),
            None => changes.push(format!("{}: removed {}", path_of(key), shown(value))),
        }
    }

    for (key, value) in added.into_iter().map(|index| &edited[index]) {
        changes.push(format!("{}: added {}", path_of(key), shown(value)));
        merged.push((key.clone(), value.clone()));
    }
    Packed::Map(merged)
}

fn merge_arrays(saved: &[Packed], edited: &[Packed], path: &str, changes: &mut Vec<String>) -> Packed {
    // In a list of the same length, an item that is still in its place has not moved.
    let has_stayed =
        |index: &usize| saved.len() == edited.len() && identity(&saved[*index]) == identity(&edited[*index]);
    let old: Vec<usize> = (0..saved.len()).filter(|index| !has_stayed(index)).collect();
    let new: Vec<usize> = (0..edited.len()).filter(|index| !has_stayed(index)).collect();

    let (partners, rest) = pair_up(new.iter().map(|index| &edited[*index]), old.iter().map(|index| &saved[*index]));
    if !partners.iter().flatten().is_sorted() {
        changes.push(format!("{path}: reordered"));
    }

    let mut rest = rest.into_iter();
    let mut merged = saved.to_vec();
    merged.resize(edited.len(), Packed::Nil);
    for (index, partner) in new.into_iter().zip(partners) {
        let path = format!("{path}[{index}]");
        merged[index] = match partner.or_else(|| rest.next()) {
            Some(partner) => merge(&saved[old[partner]], &edited[index], &path, changes),
            None => {
                changes.push(format!("{path}: added {}", shown(&edited[index])));
                edited[index].clone()
            }
        };
    }

    changes.extend(rest.map(|left| format!("{path}[{}]: removed {}", old[left], shown(&saved[old[left]]))));
    Packed::Array(merged)
}

/// Returns the index of an equal candidate for each value, and the indices of the candidates that remain.
fn pair_up<'a>(
    values: impl Iterator<Item = &'a Packed>,
    candidates: impl Iterator<Item = &'a Packed>,
) -> (Vec<Option<usize>>, Vec<usize>) {
    let mut unused: HashMap<String, VecDeque<usize>> = HashMap::new();
    for (index, candidate) in candidates.enumerate() {
        unused.entry(identity(candidate)).or_default().push_back(index);
    }

    let partners = values.map(|value| unused.get_mut(&identity(value))?.pop_front()).collect();
    let mut rest: Vec<usize> = unused.into_values().flatten().collect();
    rest.sort_unstable();
    (partners, rest)
}

/// Returns the same text for values that JSON tools do not tell apart, such as 1 and 1.0, or fields in another order.
fn identity(value: &Packed) -> String {
    match value {
        Packed::Integer(number) => number.to_string(),
        Packed::F32(number) => f64::from(*number).to_string(),
        Packed::F64(number) => number.to_string(),
        Packed::Array(items) => format!("[{}]", Vec::from_iter(items.iter().map(identity)).join(",")),
        Packed::Map(pairs) => {
            let mut pairs = Vec::from_iter(pairs.iter().map(|(key, value)| identity(key) + ":" + &identity(value)));
            pairs.sort_unstable();
            format!("{{{}}}", pairs.join(","))
        }
        other => format!("{other:?}"),
    }
}

/// Fails if an integer has given way to the nearest float.
fn check_not_rounded(saved: &Packed, edited: &Packed) -> Result<(), DocumentError> {
    let kept: HashSet<String> = numbers(edited).into_iter().map(identity).collect();

    for number in numbers(saved) {
        let rounded = number.as_f64().unwrap_or_default().to_string();
        if kept.contains(&rounded) && !kept.contains(&identity(number)) {
            return Err(DocumentError::Rounded(identity(number)));
        }
    }
    Ok(())
}

fn numbers(value: &Packed) -> Vec<&Packed> {
    match value {
        Packed::Integer(_) | Packed::F32(_) | Packed::F64(_) => vec![value],
        Packed::Array(items) => items.iter().flat_map(numbers).collect(),
        Packed::Map(pairs) => pairs.iter().flat_map(|(key, value)| [numbers(key), numbers(value)].concat()).collect(),
        _ => Vec::new(),
    }
}

fn shown(value: &Packed) -> Value {
    to_json(&encode(value))
}

fn encode(value: &Packed) -> Vec<u8> {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).expect("a vector accepts every write");
    bytes
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;
    use std::ffi::CString;

    use serde::Serialize;
    use serde_json::json;

    use super::super::escape;
    use super::*;

    /// The fields are not in alphabetical order.
    #[derive(Serialize)]
    struct State {
        points: u64,
        wide: u128,
        id: u64,
        bytes: BTreeMap<i32, CString>,
        floats: Vec<(f32, f64)>,
        texts: BTreeMap<String, Option<String>>,
    }

    fn state(points: u64, text: &str) -> Vec<u8> {
        let fractions = (1..60_u8).map(|n| (1.0 / f32::from(n), 1e-20 / f64::from(n)));
        let state = State {
            points,
            wide: u128::MAX - 1,
            id: u64::MAX - 1,
            bytes: BTreeMap::from([(-7, c"\xff".to_owned())]),
            floats: fractions.chain([(f32::NAN, -0.0), (f32::INFINITY, 1e300)]).collect(),
            texts: BTreeMap::from([(text.to_owned(), Some(text.to_owned())), ("none".to_owned(), None)]),
        };
        rmp_serde::to_vec_named(&state).expect("encoded")
    }

    fn edit(saved: Value, edited: Value) -> Result<Edit, DocumentError> {
        apply(&rmp_serde::to_vec(&saved).expect("encoded"), &edited)
    }

    #[test]
    fn editing_one_field_changes_no_other_byte_in_any_format_or_encoding() {
        for text in ["", "no", "~", "1", "0x1f", "12e4567", "<<", "$map", " a \n\n", "a\r\n", "\\\" 1.5", "\u{feff}😀"]
        {
            let saved = state(424_242, text);
            let shown = to_json(&saved);

            for printed in [escape::json(&shown), escape::yaml(&shown)] {
                let unix = printed.expect("printed").replace(": 424242", ": 5");
                let windows = format!("\u{feff}{}", unix.replace('\n', "\r\n"));
                let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();

                for file in [unix.into_bytes(), windows.into_bytes(), utf16] {
                    let edit = apply(&saved, &document::parse(&file).expect("parsed")).expect("applied");
                    assert_eq!(edit.changes, ["state.points: 424242 -> 5"], "{text:?}");
                    assert_eq!(edit.message_pack, state(5, text), "{text:?}");
                }
            }
        }
    }

    #[test]
    fn items_keep_their_type_when_their_list_changes() {
        let cases = [
            (json!([2, 1]), json!([2.0, 1.0]), vec!["state: reordered", "state[2]: removed 1.0"]),
            (json!([7, 2, 1]), json!([7, 2.0, 1.0]), vec!["state[0]: 1.0 -> 7"]),
            (json!([7, 1, 2, 1]), json!([7, 1.0, 2.0, 1.0]), vec!["state[0]: added 7"]),
            (json!([1, 1, 2]), json!([1.0, 1.0, 2.0]), vec!["state: reordered"]),
        ];
        for (edited, expected, changes) in cases {
            let edit = edit(json!([1.0, 2.0, 1.0]), edited).expect("applied");
            assert_eq!(to_json(&edit.message_pack), expected);
            assert_eq!(edit.changes, changes);
        }
    }

    #[test]
    fn a_wide_integer_can_be_set_to_a_number() {
        let edit = apply(&rmp_serde::to_vec(&7_i128).expect("encoded"), &json!(-5)).expect("applied");
        assert_eq!(rmp_serde::from_slice::<i128>(&edit.message_pack).expect("decoded"), -5);
    }

    #[test]
    fn rounded_integers_and_broken_markers_are_rejected() {
        let id = 1_234_567_890_123_456_789_u64;
        assert!(matches!(edit(json!([id]), json!([1_234_567_890_123_456_800_u64])), Err(DocumentError::Rounded(_))));
        assert!(edit(json!([id]), json!([id + 1])).is_ok());

        for broken in [json!({"$binary": "!"}), json!({"$map": [[1]]}), json!({"$map": [], "a": 1}), json!({"$a": 1})] {
            assert!(matches!(edit(json!(1), broken), Err(DocumentError::Marker(_))));
        }
    }
}
