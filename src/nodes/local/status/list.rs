//! A node's list of problems, and its JSON: the field `problems`, beside the field that earlier versions have for each kind.
//!
//! Both are written and both are read, so nodes and commands of different versions understand each other.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use super::{Kind, Problem};

/// The problems of one node. It is flattened into the node's status, and into its row of the cluster status.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(try_from = "Map<String, Value>")]
pub struct Problems {
    #[serde(rename = "problems")]
    list: Vec<Problem>,
    /// Those of `OLD_FIELDS` that the node's version has.
    #[serde(flatten)]
    fields: Map<String, Value>,
}

impl Problems {
    /// Adds problems of one kind, unless the list has that kind already.
    pub(super) fn supply(&mut self, kind: &Kind, causes: impl IntoIterator<Item = String>) {
        if !self.has(kind) {
            self.list.extend(causes.into_iter().map(|cause| Problem::new(kind.clone(), cause)));
        }
    }

    pub(super) fn mark_unreadable(&mut self, why: &serde_json::Error) {
        self.supply(&Kind::UnreadableStatus, [format!("its status cannot be read: {why}")]);
    }

    /// Adds problems to a node's own status, and renews the old fields.
    pub(super) fn add(&mut self, problems: Vec<Problem>) {
        self.list.extend(problems);

        for (name, kind, shape, _) in OLD_FIELDS.iter().filter(|(.., place)| *place != Place::Row) {
            let value = match shape {
                Shape::Text => json!(self.cause(kind)),
                Shape::Texts => json!(self.causes(kind)),
                Shape::Flag => json!(self.has(kind)),
            };
            self.fields.insert((*name).to_owned(), value);
        }
    }

    pub fn iter(&self) -> impl Iterator<Item = &Problem> {
        self.list.iter()
    }

    pub fn has(&self, kind: &Kind) -> bool {
        self.cause(kind).is_some()
    }

    /// Returns the first cause of a kind.
    pub fn cause(&self, kind: &Kind) -> Option<&str> {
        self.iter().find(|problem| problem.kind == *kind).map(|problem| problem.cause.as_str())
    }

    pub(super) fn causes(&self, kind: &Kind) -> Vec<String> {
        self.iter().filter(|problem| problem.kind == *kind).map(|problem| problem.cause.clone()).collect()
    }

    /// Returns whether the status has the old field for a kind, which shows that its writer's version knows the kind.
    pub fn has_field(&self, kind: &Kind) -> bool {
        OLD_FIELDS.iter().any(|(name, of, ..)| of == kind && self.fields.contains_key(*name))
    }

    /// Returns the same list with the old fields of a row. Those that the node did not report are null.
    pub(super) fn for_row(&self) -> Self {
        let fields = OLD_FIELDS.iter().filter_map(|(name, kind, _, place)| {
            let value = match place {
                Place::Node => return None,
                Place::Row => json!(self.cause(kind)),
                Place::Both => json!(self.fields.get(*name)),
            };
            Some(((*name).to_owned(), value))
        });
        Self { list: self.list.clone(), fields: fields.collect() }
    }
}

impl TryFrom<Map<String, Value>> for Problems {
    type Error = serde_json::Error;

    fn try_from(mut fields: Map<String, Value>) -> Result<Self, Self::Error> {
        let list = fields.get("problems").map(Vec::deserialize).transpose()?;
        let mut problems = Self { list: list.unwrap_or_default(), fields: Map::new() };

        for (name, kind, shape, _) in OLD_FIELDS {
            let Some((name, value)) = fields.remove_entry(*name) else { continue };
            let causes = match shape {
                _ if value.is_null() => Vec::new(),
                Shape::Text => vec![String::deserialize(&value)?],
                Shape::Texts => Vec::deserialize(&value)?,
                Shape::Flag => Vec::from_iter(bool::deserialize(&value)?.then(|| kind.spec().cause.to_owned())),
            };
            problems.supply(kind, causes);
            problems.fields.insert(name, value);
        }
        Ok(problems)
    }
}

enum Shape {
    /// The cause, or null.
    Text,
    Texts,
    Flag,
}

/// Whether a field is in a node's own status, or in its row of the cluster status.
#[derive(PartialEq)]
enum Place {
    Node,
    Row,
    Both,
}

/// This table never grows: a new kind is only in the list.
const OLD_FIELDS: &[(&str, Kind, Shape, Place)] = &[
    ("backups", Kind::Backup, Shape::Text, Place::Node),
    ("diskFault", Kind::DiskFault, Shape::Text, Place::Both),
    ("encryption", Kind::Encryption, Shape::Text, Place::Node),
    ("ingressFiltered", Kind::IngressFiltered, Shape::Text, Place::Both),
    ("inheritsFencing", Kind::InheritsFencing, Shape::Flag, Place::Node),
    ("invalidFiles", Kind::InvalidFile, Shape::Texts, Place::Both),
    ("keptOut", Kind::KeptOut, Shape::Text, Place::Both),
    ("leaseDenied", Kind::LeaseDenied, Shape::Flag, Place::Both),
    ("lowMemory", Kind::LowMemory, Shape::Text, Place::Both),
    ("noContainers", Kind::NoContainers, Shape::Text, Place::Both),
    ("podEncryption", Kind::PodEncryption, Shape::Texts, Place::Node),
    ("podNetwork", Kind::PodNetwork, Shape::Text, Place::Both),
    ("podsPlain", Kind::PodsPlain, Shape::Text, Place::Both),
    ("podsWait", Kind::PodsWait, Shape::Text, Place::Both),
    ("readOnly", Kind::ReadOnly, Shape::Text, Place::Row),
    ("replacingAuthority", Kind::ReplacingAuthority, Shape::Flag, Place::Node),
    ("shutDown", Kind::ShutDown, Shape::Flag, Place::Both),
    ("stale", Kind::Stale, Shape::Text, Place::Both),
    ("tokenKey", Kind::TokenKey, Shape::Text, Place::Node),
];
