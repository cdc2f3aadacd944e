//! An object during a build, with all its past names. Patches and references may use any of them.

use std::collections::HashMap;

use phalanx_api::kinds::parse_group_version;
use phalanx_api::{Kinds, LabelSelector};
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{name, namespace, str_at};
use regex::Regex;
use serde_json::Value;

use super::file::Selector;
use crate::manifest::{Document, Place};

/// A namespace and name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Id {
    /// Empty if unspecified.
    pub namespace: String,
    pub name: String,
}

impl Id {
    fn of(object: &Value) -> Self {
        Self { namespace: namespace(object).to_owned(), name: name(object).to_owned() }
    }

    /// Returns whether two IDs are equal. An empty namespace is `default`.
    pub fn is(&self, other: &Self) -> bool {
        self.name == other.name && self.whole_namespace() == other.whole_namespace()
    }

    /// Returns the effective namespace.
    pub fn whole_namespace(&self) -> &str {
        if self.namespace.is_empty() { "default" } else { &self.namespace }
    }
}

#[derive(Clone, Debug)]
pub struct Item {
    pub object: Value,
    /// Where the object or its generator is defined.
    pub place: Place,
    /// Its earlier names, the oldest first.
    pub past: Vec<Id>,
    /// The name that references currently use, until they are [updated](super::references::settle).
    pub referred: Id,
    /// Whether its name is to end with a hash of its content.
    pub is_hashed: bool,
}

impl Item {
    pub fn new(document: Document) -> Self {
        let referred = Id::of(&document.object);
        Self { object: document.object, place: document.place, past: Vec::new(), referred, is_hashed: false }
    }

    pub fn id(&self) -> Id {
        Id::of(&self.object)
    }

    pub fn kind(&self) -> &str {
        str_at(&self.object, "/kind")
    }

    /// Empty for the core group.
    pub fn group(&self) -> &str {
        parse_group_version(str_at(&self.object, "/apiVersion")).0
    }

    /// Modifies the object and records its previous name.
    pub fn change<T>(&mut self, change: impl FnOnce(&mut Value) -> T) -> T {
        let before = self.id();
        let result = change(&mut self.object);
        if self.id() != before && !self.past.contains(&before) {
            self.past.push(before);
        }
        result
    }

    /// Returns all past and current names.
    pub fn ids(&self) -> impl Iterator<Item = Id> {
        self.past.iter().cloned().chain([self.id()])
    }

    /// Returns whether the kind is namespaced. Unknown kinds are assumed to be.
    pub fn is_namespaced(&self, kinds: &Kinds) -> bool {
        kinds.iter().find(|kind| kind.is(self.group(), self.kind())).is_none_or(|kind| kind.namespaced)
    }

    /// For messages: `Deployment "web"`.
    pub fn shown(&self) -> String {
        format!("{} \"{}\"", self.kind(), name(&self.object))
    }
}

/// Checks for duplicate objects.
///
/// # Errors
/// An object is defined twice. The message names both locations.
pub fn unique(items: &[Item], kinds: &Kinds) -> Result<(), CliError> {
    let mut seen = HashMap::new();
    for item in items.iter().filter(|item| !name(&item.object).is_empty()) {
        let id = item.id();
        let namespace = if item.is_namespaced(kinds) { id.whole_namespace().to_owned() } else { String::new() };
        let key = (item.group().to_owned(), item.kind().to_owned(), namespace, id.name);
        if let Some(other) = seen.insert(key, &item.place) {
            return Err(CliError::new(format!("{}: {} is also defined in {other}", item.place, item.shown())));
        }
    }
    Ok(())
}

/// A compiled [`Selector`].
pub struct Chooser {
    group: Option<Regex>,
    version: Option<Regex>,
    kind: Option<Regex>,
    name: Option<Regex>,
    namespace: Option<Regex>,
    labels: LabelSelector,
    annotations: LabelSelector,
}

impl Chooser {
    /// # Errors
    /// A regular expression is invalid.
    pub fn new(selector: &Selector) -> Result<Self, CliError> {
        let whole = |text: &str| match text {
            "" => Ok(None),
            text => Regex::new(&format!("^(?:{text})$"))
                .map(Some)
                .map_err(|_| CliError::new(format!("\"{text}\" is not a valid regular expression"))),
        };
        let set = |text: &str| LabelSelector::parse(text).map_err(|status| CliError::new(status.message));
        Ok(Self {
            group: whole(&selector.group)?,
            version: whole(&selector.version)?,
            kind: whole(&selector.kind)?,
            name: whole(&selector.name)?,
            namespace: whole(&selector.namespace)?,
            labels: set(&selector.label_selector)?,
            annotations: set(&selector.annotation_selector)?,
        })
    }

    /// Returns whether the selector matches any of the object's names.
    pub fn chooses(&self, item: &Item) -> bool {
        let fits = |wanted: &Option<Regex>, text: &str| wanted.as_ref().is_none_or(|wanted| wanted.is_match(text));
        let (group, version) = parse_group_version(str_at(&item.object, "/apiVersion"));
        let metadata = &item.object["metadata"];
        fits(&self.group, group)
            && fits(&self.version, version)
            && fits(&self.kind, item.kind())
            && item.ids().any(|id| fits(&self.name, &id.name))
            && item.ids().any(|id| fits(&self.namespace, id.whole_namespace()))
            && self.labels.matches(metadata["labels"].as_object())
            && self.annotations.matches(metadata["annotations"].as_object())
    }
}
