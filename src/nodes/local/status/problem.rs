//! A problem, and the handle through which the parts of a node raise and clear theirs.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{Kind, Severity};

/// Something that an operator should know about a node or the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Problem {
    pub kind: Kind,
    #[serde(default)]
    pub severity: Severity,
    #[serde(default)]
    pub cause: String,
    #[serde(default)]
    pub remedy: String,
    /// In the cluster's list, the nodes that have it. Empty for a problem of the whole cluster.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub nodes: Vec<String>,
    /// In the cluster's list, the line that `status` prints.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub message: String,
    /// The namespace and name of the Ingress that it is limited to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress: Option<(String, String)>,
}

impl Problem {
    /// Returns a problem with the severity and the remedy of its kind.
    pub fn new(kind: Kind, cause: impl Into<String>) -> Self {
        let spec = kind.spec();
        let remedy = spec.remedy.to_owned();
        Self {
            kind,
            severity: spec.severity,
            cause: cause.into(),
            remedy,
            nodes: Vec::new(),
            message: String::new(),
            ingress: None,
        }
    }

    /// Like [`Self::new`], for a kind whose cause is always the same.
    pub fn of(kind: Kind) -> Self {
        let cause = kind.spec().cause;
        Self::new(kind, cause)
    }

    pub(super) fn on(mut self, node: &str) -> Self {
        self.nodes.push(node.to_owned());
        self
    }

    /// Sets a more specific remedy, which follows the cause and `separator` in the message.
    pub(super) fn remedied(self, separator: &str, remedy: impl Into<String>) -> Self {
        let remedy = remedy.into();
        Self { message: format!("{}{separator}{remedy}", self.cause), remedy, ..self }
    }

    /// Fills in the message, unless it has one.
    pub(super) fn worded(mut self) -> Self {
        if self.message.is_empty() {
            let line = self.kind.spec().line.unwrap_or("{nodes}: {cause}; {remedy}");
            // The cause is last, because it may quote a user's braces.
            self.message = line
                .replace("{nodes}", &self.nodes.join(", "))
                .replace("{remedy}", &self.remedy)
                .replace("{cause}", &self.cause);
        }
        self
    }
}

/// The problems that the parts of a running node have raised. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct RaisedProblems(Arc<Mutex<BTreeMap<Kind, Vec<String>>>>);

impl RaisedProblems {
    /// Replaces the problems of a kind with one for each cause, so `None` clears them. Returns the previous causes.
    pub fn set(&self, kind: Kind, causes: impl IntoIterator<Item = String>) -> Vec<String> {
        let causes = causes.into_iter().collect();
        self.0.lock().insert(kind, causes).unwrap_or_default()
    }

    /// Returns the first cause of a kind.
    pub fn cause(&self, kind: &Kind) -> Option<String> {
        self.0.lock().get(kind)?.first().cloned()
    }

    pub fn list(&self) -> Vec<Problem> {
        let raised = self.0.lock();
        raised.iter().flat_map(|(kind, causes)| causes.iter().map(|cause| Problem::new(kind.clone(), cause))).collect()
    }
}
