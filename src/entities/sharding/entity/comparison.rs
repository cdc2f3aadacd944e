//! Compares a saved state with the encoding of the value that was loaded from it, to find what was not read. Pure.
//!
//! A saved field that is not written again may still have been read, as through an `alias`. Serde cannot be asked,
//! because it buffers what `flatten`, `tag` and `untagged` contain. So a *probe* replaces the field's value by junk, and
//! loads the state again: only a field that is not read takes junk.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};

use bytes::Bytes;
use rmpv::Value;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::encoding::{self, Encoded, EncodingError, with_stack_for};
use super::fingerprint::{combine, hash_bytes};

/// After this many probes, a field counts as read if its content is written under a name that the state lacks.
const EXACT_PROBES_MAX: usize = 32;
/// How many other fields of one name are probed. Further ones count like the last.
const NAME_PROBES_MAX: usize = 16;
/// How many probes one load makes. Further fields count as not read.
const PROBES_MAX: usize = 256;
/// How many of the missing fields are named.
const MISSING_NAMES_MAX: usize = 3;

/// The names of the fields that the writer of a state knew, and left out because of `skip_serializing_if`. Without them,
/// such a field could not be told from one that is new. They are hashed, so that skipping still saves space.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Omitted(BTreeSet<u32>);

impl Omitted {
    pub fn with(mut self, names: &BTreeSet<&str>) -> Self {
        self.0.extend(names.iter().map(|name| hash_bytes(name) as u32));
        self
    }

    fn contains(&self, name: &str) -> bool {
        self.0.contains(&(hash_bytes(name) as u32))
    }
}

/// How a loaded value differs from the saved state.
#[derive(Default)]
pub(super) struct Comparison {
    /// The saved fields that were not read: one of each name, for each field of the entity.
    pub unread: Vec<Unread>,
    /// The paths of some fields that the code has, and the state lacks. They are looked for only beside unread ones.
    pub missing: Vec<String>,
}

#[derive(Clone, Debug)]
pub(super) struct Unread {
    pub name: String,
    /// It has no indices, since sets change their order.
    pub path: String,
    /// The index of the entity's field that is or contains it. A state that is no map counts as one field.
    pub root: usize,
    pub is_nested: bool,
}

impl Comparison {
    /// `loaded` is the encoding of the `T` that `saved` decodes as.
    pub fn of<T: Serialize + DeserializeOwned>(saved: &[u8], omitted: &Omitted, loaded: &Encoded) -> Self {
        if loaded.bytes == saved {
            return Self::default();
        }

        let loads_alike = |probe: &[u8]| match encoding::verify::<T>(probe, loaded.hash) {
            // A default such as a random id alters every load.
            Err(EncodingError::Altered) => encoding::verify::<T>(saved, loaded.hash).is_err(),
            result => result.is_ok(),
        };
        with_stack_for(saved, || compare(saved, omitted, loaded, &loads_alike)).unwrap_or_default()
    }
}

pub(super) fn parse(mut bytes: &[u8]) -> Option<Value> {
    rmpv::decode::read_value_with_max_depth(&mut bytes, u16::MAX.into()).ok()
}

pub(super) fn unparse(value: &Value) -> Bytes {
    let mut bytes = Vec::new();
    rmpv::encode::write_value(&mut bytes, value).expect("a vector accepts every write");
    bytes.into()
}

fn compare(
    saved: &[u8],
    omitted: &Omitted,
    loaded: &Encoded,
    loads_alike: &dyn Fn(&[u8]) -> bool,
) -> Option<Comparison> {
    let saved = parse(saved)?;
    let written = parse(&loaded.bytes)?;

    // How much more often each path is saved than written. Usually only an order differs, or fields were added.
    let mut surplus = HashMap::<u64, isize>::new();
    visit_all(&saved, |field| *surplus.entry(field.path_id).or_default() += 1);
    visit_all(&written, |field| *surplus.entry(field.path_id).or_default() -= 1);
    if surplus.values().all(|count| *count <= 0) {
        return None;
    }

    let mut prober = Prober::new(&saved, loads_alike);
    visit_all(&written, |field| {
        if surplus[&field.path_id] < 0 {
            *prober.moved.entry(content(field.value)).or_default() += 1;
        }
    });

    let mut unread = BTreeMap::new();
    let mut unread_paths = HashSet::new();
    let mut seen_parents = HashSet::new();
    let mut beside_unread = HashSet::new();
    // The depth of each path that is read, and written under another name.
    let mut aliased = HashMap::new();
    visit(&saved, 0, &mut Trail::default(), &mut |field| {
        if surplus[&field.path_id] <= 0 {
            return true;
        }
        if prober.is_read(field) {
            if !loaded.skipped.contains(field.name) {
                aliased.insert(field.path_id, field.depth());
            }
            return true;
        }

        let (root, is_nested) = match (&saved, &field.trail.route[..]) {
            (Value::Map(_), [step, below @ ..]) => (step / 2, !below.is_empty()),
            _ => (0, true),
        };
        let describe = || Unread { name: field.name.to_owned(), path: field.path(), root, is_nested };
        unread.entry((root, field.name)).or_insert_with(describe);
        unread_paths.insert(field.path_id);
        if seen_parents.insert(field.siblings.as_ptr()) {
            beside_unread.extend(field.siblings.iter().filter_map(|(name, _)| name.as_str()));
        }
        false
    });
    if unread.is_empty() {
        return None;
    }

    aliased.retain(|path_id, _| !unread_paths.contains(path_id));
    let mut missing = missing_written(&written, omitted, surplus, &aliased);
    missing.extend(missing_skipped(&beside_unread, omitted, &loaded.skipped));
    missing.truncate(MISSING_NAMES_MAX);
    Some(Comparison { unread: unread.into_values().collect(), missing })
}

/// Returns the paths that only `written` has, at the first depth where aliases do not account for all of them.
fn missing_written(
    written: &Value,
    omitted: &Omitted,
    mut surplus: HashMap<u64, isize>,
    aliased: &HashMap<u64, usize>,
) -> Vec<String> {
    let mut depths = BTreeMap::<usize, (isize, Vec<String>)>::new();
    for (path_id, depth) in aliased {
        depths.entry(*depth).or_default().0 += surplus[path_id];
    }

    visit_all(written, |field| {
        if let Some(count @ ..0) = surplus.remove(&field.path_id)
            && !omitted.contains(field.name)
        {
            let (balance, paths) = depths.entry(field.depth()).or_default();
            *balance += count;
            paths.push(field.path());
        }
    });
    depths.into_values().find(|(balance, _)| *balance < 0).map(|(_, paths)| paths).unwrap_or_default()
}

/// Returns the skipped fields that may be the new name of an unread one. A namesake elsewhere in the state proves nothing.
fn missing_skipped(beside_unread: &HashSet<&str>, omitted: &Omitted, skipped: &BTreeSet<&str>) -> Vec<String> {
    let unknown = skipped.iter().filter(|name| !omitted.contains(name) && !beside_unread.contains(**name));
    unknown.map(|name| (*name).to_owned()).collect()
}

/// Decides which fields are read, with a bounded number of probes.
struct Prober<'a> {
    saved: &'a Value,
    loads_alike: &'a dyn Fn(&[u8]) -> bool,
    /// How often each [`content`] is written under a path that the state lacks.
    moved: HashMap<u64, usize>,
    /// The result of each probe, by the field's path and by what tells its parent's type: its size, and its first text,
    /// which may be the tag of an enum.
    probed: HashMap<(u64, usize, Option<&'a str>), bool>,
    /// For the fields whose content has not moved: how many of each name were probed, and the last result.
    names: HashMap<&'a str, (usize, bool)>,
}

impl<'a> Prober<'a> {
    fn new(saved: &'a Value, loads_alike: &'a dyn Fn(&[u8]) -> bool) -> Self {
        Self { saved, loads_alike, moved: HashMap::new(), probed: HashMap::new(), names: HashMap::new() }
    }

    fn is_read(&mut self, field: &Field<'a, '_>) -> bool {
        let moved = self.moved.get_mut(&content(field.value)).filter(|count| **count > 0);
        let has_moved = moved.map(|count| *count -= 1).is_some();

        let sort = (field.path_id, field.siblings.len(), field.siblings[0].1.as_str());
        if let Some(is_read) = self.probed.get(&sort) {
            return *is_read;
        }

        let (name_probes, was_read) = self.names.get(field.name).copied().unwrap_or_default();
        // The entries of one large map must not use up the probes of the entity's own fields.
        let is_own = field.depth() == 1 && field.siblings.len() <= PROBES_MAX;
        if !is_own && has_moved && self.probed.len() >= EXACT_PROBES_MAX {
            return true;
        }
        if !is_own && !has_moved && (name_probes >= NAME_PROBES_MAX || self.probed.len() >= PROBES_MAX) {
            return was_read;
        }

        let mut probe = self.saved.clone();
        *field.trail.route.iter().fold(&mut probe, |value, step| child(value, *step)) = junk();
        let is_read = !(self.loads_alike)(&unparse(&probe));

        self.probed.insert(sort, is_read);
        if !has_moved {
            self.names.insert(field.name, (name_probes + 1, is_read));
        }
        is_read
    }
}

fn junk() -> Value {
    Value::Map(vec![(Value::Nil, Value::Nil)])
}

/// Hashes a value in any order, without the fields in it, which are examined by themselves.
fn content(value: &Value) -> u64 {
    match value {
        Value::Map(_) => 0,
        Value::Array(items) => items.iter().map(content).fold(1, u64::wrapping_add),
        leaf => hash_bytes(unparse(leaf)),
    }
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

/// The way to a value.
#[derive(Default)]
struct Trail<'a> {
    /// The steps, as [`child`] takes them.
    route: Vec<usize>,
    names: Vec<&'a str>,
}

/// One occurrence of a field. The entries of maps and the variants of enums look the same.
struct Field<'a, 't> {
    name: &'a str,
    value: &'a Value,
    siblings: &'a [(Value, Value)],
    /// A hash of its path.
    path_id: u64,
    trail: &'t Trail<'a>,
}

impl Field<'_, '_> {
    fn path(&self) -> String {
        self.trail.names.join(".")
    }

    fn depth(&self) -> usize {
        self.trail.names.len()
    }
}

fn visit_all<'a>(value: &'a Value, mut found: impl FnMut(&Field<'a, '_>)) {
    visit(value, 0, &mut Trail::default(), &mut |field| {
        found(field);
        true
    });
}

/// Visits the fields in a value. `found` returns whether to enter one.
fn visit<'a>(value: &'a Value, parent_id: u64, trail: &mut Trail<'a>, found: &mut dyn FnMut(&Field<'a, '_>) -> bool) {
    match value {
        Value::Array(items) => {
            for (at, item) in items.iter().enumerate() {
                trail.route.push(at);
                visit(item, parent_id, trail, found);
                trail.route.pop();
            }
        }
        Value::Map(siblings) => {
            for (at, (key, value)) in siblings.iter().enumerate() {
                let name = key.as_str().unwrap_or("*");
                let path_id = combine(parent_id, hash_bytes(name));
                trail.names.push(name);
                trail.route.push(2 * at + 1);

                if found(&Field { name, value, siblings, path_id, trail }) {
                    visit(value, path_id, trail, found);
                    trail.route.pop();
                    trail.route.push(2 * at);
                    visit(key, path_id, trail, found);
                }
                trail.route.pop();
                trail.names.pop();
            }
        }
        _ => {}
    }
}
