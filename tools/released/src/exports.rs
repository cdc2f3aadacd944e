//! Finds every public path, following re-exports and globs through the crates of the workspace.

use std::collections::{BTreeMap, HashMap};
use std::error::Error;

use rustdoc_types::{Crate, Id, Item, ItemEnum, ItemKind, Type};

/// The crates whose exports must stay compatible.
const ROOTS: [&str; 3] = ["phalanx", "phalanx_actors", "phalanx_transport"];
/// Exists only for rustdoc.
const GUIDE: &str = "phalanx::guide";

/// An item, with the crate in which its IDs are valid.
#[derive(Clone, Copy)]
pub struct Definition<'a> {
    pub krate: &'a Crate,
    pub item: &'a Item,
}

impl<'a> Definition<'a> {
    pub fn name(self) -> &'a str {
        self.item.name.as_deref().unwrap_or_default()
    }

    pub fn child(self, id: &Id) -> Self {
        Self { item: &self.krate.index[id], ..self }
    }
}

/// Identifies an item across crates: the path of its definition, and its kind.
type Key<'a> = (&'a [String], ItemKind);

/// Names or paths, each with whether it is in the namespace of values. Items of dependencies have no definition.
type Members<'a> = BTreeMap<(String, bool), Option<Definition<'a>>>;

pub struct Exports<'a> {
    pub crates: &'a [Crate],
    pub paths: Members<'a>,
    definitions: HashMap<Key<'a>, Definition<'a>>,
    names: HashMap<Key<'a>, String>,
}

impl<'a> Exports<'a> {
    pub fn find(crates: &'a [Crate]) -> Result<Self, Box<dyn Error>> {
        let definitions = items(crates).filter_map(|found| Some((key(found.krate, &found.item.id)?, found))).collect();
        let mut exports = Self { crates, paths: Members::new(), definitions, names: HashMap::new() };

        for name in ROOTS {
            let mut roots = crates.iter().map(|krate| Definition { krate, item: &krate.index[&krate.root] });
            let root = roots.find(|root| root.name() == name).ok_or(format!("{name} is not documented"))?;
            exports.walk(name, root);
        }

        exports.choose_names();
        Ok(exports)
    }

    /// The public path by which the pins refer to an item.
    pub fn name(&self, krate: &'a Crate, id: &Id) -> Option<&str> {
        self.names.get(&key(krate, id)?).map(String::as_str)
    }

    pub fn definition(&self, krate: &'a Crate, id: &Id) -> Option<Definition<'a>> {
        match krate.index.get(id) {
            Some(item) if item.crate_id == 0 => Some(Definition { krate, item }),
            _ => self.definitions.get(&key(krate, id)?).copied(),
        }
    }

    fn walk(&mut self, prefix: &str, module: Definition<'a>) {
        for ((name, is_value), member) in self.members(module) {
            let path = format!("{prefix}::{name}");
            if path == GUIDE {
                continue;
            }

            if let Some(inner) = member.filter(|member| matches!(member.item.inner, ItemEnum::Module(_))) {
                self.walk(&path, inner);
            }
            self.paths.insert((path, is_value), member);
        }
    }

    fn members(&self, parent: Definition<'a>) -> Members<'a> {
        let children = match &parent.item.inner {
            ItemEnum::Module(module) => module.items.as_slice(),
            ItemEnum::Enum(enumeration) => &enumeration.variants,
            _ => &[],
        };

        let mut named = Members::new();
        let mut members = Members::new();
        for child in children.iter().map(|id| parent.child(id)) {
            let (name, target) = match &child.item.inner {
                ItemEnum::Use(import) => {
                    let target = import.id.and_then(|id| self.definition(parent.krate, &id));
                    if import.is_glob {
                        members.extend(self.members(target.expect("a glob exports only our own modules")));
                        continue;
                    }
                    (import.name.as_str(), target)
                }
                ItemEnum::Module(module) if module.is_stripped => continue,
                _ => (child.name(), Some(child)),
            };

            let inner = target.map(|target| &target.item.inner);
            let is_value =
                matches!(inner, Some(ItemEnum::Function(_) | ItemEnum::Constant { .. } | ItemEnum::Static(_)));
            named.insert((name.to_owned(), is_value), target);
        }

        // A named item shadows that of a glob.
        members.extend(named);
        members
    }

    /// Prefers the shortest path. A type that is exported only through an alias gets the path of the alias.
    fn choose_names(&mut self) {
        let mut paths: Vec<_> = self.paths.iter().filter_map(|((path, _), found)| Some((path, (*found)?))).collect();
        paths.sort_by_key(|(path, found)| (matches!(found.item.inner, ItemEnum::TypeAlias(_)), path.len()));

        for (path, found) in paths {
            let mut id = &found.item.id;
            if let ItemEnum::TypeAlias(alias) = &found.item.inner
                && let Type::ResolvedPath(target) = &alias.type_
                && target.args.is_none()
                && self.definition(found.krate, &target.id).is_some()
            {
                id = &target.id;
            }

            if let Some(key) = key(found.krate, id) {
                self.names.entry(key).or_insert_with(|| path.clone());
            }
        }
    }
}

/// Everything that these crates define, exported or not.
pub fn items(crates: &[Crate]) -> impl Iterator<Item = Definition<'_>> {
    let all = crates.iter().flat_map(|krate| krate.index.values().map(move |item| Definition { krate, item }));
    all.filter(|found| found.item.crate_id == 0)
}

fn key<'a>(krate: &'a Crate, id: &Id) -> Option<Key<'a>> {
    krate.paths.get(id).map(|summary| (summary.path.as_slice(), summary.kind))
}
