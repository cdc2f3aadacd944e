//! The stored forms of a release: what one `apply` of a Compose project has changed, and its verdict.
//!
//! ```text
//!   Applying ─▶ Watched ─▶ Kept
//!       └──────────┴────────┴─▶ RolledBack
//! ```
//! Pure. The state is in one ConfigMap, the [`Record`]. The command writes the first two, and only the controller a verdict.
//! What an object was before is in its own [`Stamp`], which only servers write. So a rollback can restore only values
//! that this object has had, and only if somebody who may write it has made it part of the release.

use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use crate::fields::entries;
use crate::{Object, Status, meta};

/// The annotation with a [`Stamp`], and the label with the values [`RECORD`] and [`RETIRED`].
pub const RELEASE: &str = "phalanx.dev/release";
/// Labels the ConfigMap of a [`Record`].
pub const RECORD: &str = "record";
/// Labels an object that is deleted when its release succeeds.
pub const RETIRED: &str = "retired";
/// Follows the project's name in that of its record.
pub const RECORD_SUFFIX: &str = ".release";
/// The field manager of a rollback.
pub const CONTROLLER: &str = "release-controller";
/// The groups and kinds that can be part of a release.
pub const KINDS: [(&str, &str); 5] =
    [("", "Service"), ("apps", "Deployment"), ("apps", "StatefulSet"), ("apps", "DaemonSet"), ("batch", "Job")];

const ID_BYTES_MAX: usize = 32;
/// Leaves room below the limit of 256 KiB for all annotations of an object.
const ANNOTATIONS_BYTES_MAX: usize = 240 << 10;

/// The latest release of a project.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Record {
    pub id: String,
    /// Identifies the command that applies it. A later command takes over an undecided release.
    pub command: String,
    /// The command counts this up while it applies.
    pub heartbeat: u64,
    pub state: State,
    /// Set if the command waits for the verdict: its `--timeout`, or 0.
    #[serde(default, rename = "timeoutSeconds", skip_serializing_if = "Option::is_none")]
    pub timeout_seconds: Option<u64>,
}

impl Record {
    pub fn of(config_map: &Object) -> Option<Self> {
        serde_json::from_str(config_map["data"]["release"].as_str()?).ok()
    }

    pub fn write_to(&self, config_map: &mut Object) {
        config_map["metadata"]["labels"][RELEASE] = RECORD.into();
        config_map["data"]["release"] = serde_json::to_string(self).unwrap_or_default().into();
    }
}

/// How far a release has come.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub enum State {
    /// The command has more objects to apply, or has given up.
    Applying(Option<Abort>),
    /// Everything is applied, and the controller waits for it to stay up.
    Watched,
    Kept {
        /// Until this Unix time, a crash still rolls it back.
        probation_until: Option<i64>,
    },
    RolledBack {
        outcome: Outcome,
        is_complete: bool,
    },
}

impl State {
    /// Kept for good.
    pub const FINAL: Self = Self::Kept { probation_until: None };

    pub fn is_undecided(&self) -> bool {
        matches!(self, Self::Applying(None) | Self::Watched)
    }
}

/// Why a command has given up.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Abort {
    pub why: String,
    /// Whether it was waiting for a workload that did not come up.
    pub blames_unready: bool,
}

/// The stored names of the states, which all versions read.
#[derive(Serialize, Deserialize)]
enum Stored {
    Applying,
    Failed(Abort),
    #[serde(alias = "Watched", alias = "Succeeded")]
    Applied,
    Probation {
        until: i64,
    },
    Final,
    Returning(Outcome),
    RolledBack(Outcome),
}

impl From<Stored> for State {
    fn from(stored: Stored) -> Self {
        match stored {
            Stored::Applying => Self::Applying(None),
            Stored::Failed(abort) => Self::Applying(Some(abort)),
            Stored::Applied => Self::Watched,
            Stored::Probation { until } => Self::Kept { probation_until: Some(until) },
            Stored::Final => Self::FINAL,
            Stored::Returning(outcome) => Self::RolledBack { outcome, is_complete: false },
            Stored::RolledBack(outcome) => Self::RolledBack { outcome, is_complete: true },
        }
    }
}

impl From<State> for Stored {
    fn from(state: State) -> Self {
        match state {
            State::Applying(abort) => abort.map_or(Self::Applying, Self::Failed),
            State::Watched => Self::Applied,
            State::Kept { probation_until } => probation_until.map_or(Self::Final, |until| Self::Probation { until }),
            State::RolledBack { outcome, is_complete: false } => Self::Returning(outcome),
            State::RolledBack { outcome, is_complete: true } => Self::RolledBack(outcome),
        }
    }
}

/// What follows from a failure.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// The objects that do not return, such as `statefulset/db`.
    pub staying: Vec<String>,
    /// The explanation for users.
    pub report: String,
}

/// An object's part in a release.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Stamp {
    pub id: String,
    pub change: Change,
}

impl Stamp {
    pub fn of(object: &Object) -> Option<Self> {
        Self::parse(meta::annotation(object, RELEASE)?)
    }

    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok()
    }

    pub fn remove_from(object: &mut Object) {
        let annotations = meta::child_mut(&mut object["metadata"], "annotations");
        annotations.remove(RELEASE);
        if annotations.is_empty() {
            meta::metadata_mut(object).remove("annotations");
        }
    }

    pub fn write_to(&self, object: &mut Object) {
        object["metadata"]["annotations"][RELEASE] = serde_json::to_string(self).unwrap_or_default().into();
    }

    /// Whether the verdict has yet to be carried out on this object.
    pub fn is_open(&self) -> bool {
        matches!(self.change, Change::Added | Change::Updated(_) | Change::Replaced)
    }
}

/// What a release has done to an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Change {
    Added,
    Updated(Box<Undo>),
    /// Its earlier form is unknown, because it was created again or is too large.
    Replaced,
    /// The release is over.
    Closed,
    /// The release has failed with this report, and the object has its earlier form.
    Returned(String),
    /// The release has failed with this report, and the object was left as it is.
    Stayed(String),
}

/// The earlier values of the fields that a release has changed. Null stands for a field that it has added.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Undo {
    spec: Map<String, Value>,
    labels: Map<String, Value>,
    annotations: Map<String, Value>,
}

impl Undo {
    /// Returns the object with these values.
    pub fn restore(&self, object: &Object) -> Object {
        let put = |fields: &mut Map<String, Value>, earlier: &Map<String, Value>| {
            fields.extend(earlier.clone());
            fields.retain(|_, value| !value.is_null());
        };

        let mut object = object.clone();
        put(meta::child_mut(&mut object, "spec"), &self.spec);
        put(meta::child_mut(&mut object["metadata"], "labels"), &self.labels);
        put(meta::child_mut(&mut object["metadata"], "annotations"), &self.annotations);
        object
    }

    /// Adds a write. A field that is changed twice keeps its first value.
    fn add(&mut self, old: &Object, new: &Object) {
        let note = |earlier: &mut Map<String, Value>, old: &Value, new: &Value| {
            for name in entries(old).keys().chain(entries(new).keys()).filter(|name| old[*name] != new[*name]) {
                earlier.entry(name.clone()).or_insert_with(|| old[name].clone());
            }
        };

        note(&mut self.spec, &old["spec"], &new["spec"]);
        note(&mut self.labels, &old["metadata"]["labels"], &new["metadata"]["labels"]);
        note(&mut self.annotations, &old["metadata"]["annotations"], &new["metadata"]["annotations"]);
    }
}

/// The query parameters `release` and `releaseReplaces`, which make a write part of a release.
#[derive(Clone, Debug)]
pub struct Membership {
    pub id: String,
    /// Whether the client has deleted a predecessor of the object that it creates.
    pub replaces: bool,
}

impl Membership {
    /// # Errors
    /// 400 if the ID is malformed.
    pub fn parse(id: &str, replaces: &str) -> Result<Option<Self>, Status> {
        if id.len() > ID_BYTES_MAX || !id.bytes().all(|byte| byte.is_ascii_alphanumeric()) {
            return Err(Status::bad_request(format!("release must have at most {ID_BYTES_MAX} letters and digits")));
        }

        Ok((!id.is_empty()).then(|| Self { id: id.to_owned(), replaces: replaces == "true" }))
    }
}

/// Updates the stamp for a user's write that has passed admission. `old` is null for a create.
pub fn stamp(membership: Option<&Membership>, old: &Object, new: &mut Object) {
    let Some(Membership { id, replaces }) = membership else {
        // A rollback must not undo what somebody has changed since.
        let essence = if meta::kind(new) == "Service" { "/spec" } else { "/spec/template/spec" };
        if meta::annotation(old, RELEASE).is_some() && old.pointer(essence) != new.pointer(essence) {
            Stamp::remove_from(new);
        }
        return;
    };

    let mut change = match Stamp::of(old).filter(|stamp| stamp.id == *id && stamp.is_open()) {
        Some(earlier) => earlier.change,
        None if !old.is_null() => Change::Updated(Box::default()),
        None if *replaces => Change::Replaced,
        None => Change::Added,
    };
    if let Change::Updated(undo) = &mut change {
        undo.add(old, new);
        // A Job that is only relabeled does not run again.
        if **undo == Undo::default() || meta::kind(new) == "Job" {
            return;
        }
    }
    Stamp { id: id.clone(), change }.write_to(new);

    let annotations = entries(&new["metadata"]["annotations"]).iter();
    let bytes: usize = annotations.map(|(name, value)| name.len() + value.as_str().map_or(0, str::len)).sum();
    if bytes > ANNOTATIONS_BYTES_MAX {
        Stamp { id: id.clone(), change: Change::Replaced }.write_to(new);
    }
}
