//! The result of a forecast. Its serialization is the JSON of `phalanx drill`.

use std::fmt;

use serde::Serialize;

/// What would happen if each machine lost power.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Forecast {
    /// The worst comes first.
    pub nodes: Vec<Loss>,
    /// What the user may not read. The forecast is incomplete unless this is empty.
    pub not_seen: Vec<String>,
    /// What no forecast can know.
    pub limits: Vec<String>,
}

/// The effects of one machine's loss. A workload without a line is not affected.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Loss {
    pub name: String,
    /// The worst comes first.
    pub lines: Vec<Line>,
}

/// The effect on one subject.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Line {
    #[serde(flatten)]
    pub subject: Subject,
    #[serde(flatten)]
    pub outcome: Outcome,
    pub cause: Cause,
    pub reason: String,
    pub remedy: Option<Remedy>,
}

/// A workload, a Service, or a part of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Subject {
    /// Empty for a part of the cluster.
    pub namespace: String,
    pub name: String,
    /// The kind of an object, `ControlPlane` or `Address`.
    pub kind: String,
}

impl fmt::Display for Subject {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.namespace.as_str() {
            "" => formatter.write_str(&self.name),
            namespace => write!(formatter, "{namespace}/{}", self.name),
        }
    }
}

/// How long a subject is down, from the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(tag = "outcome", rename_all = "camelCase")]
pub enum Outcome {
    KeepsServing,
    /// It recovers without the machine.
    DownFor {
        seconds: u64,
    },
    Unknown,
    DownUntilReturn,
}

impl Outcome {
    /// Describes the outcome of this node's loss.
    pub fn text(self, node: &str) -> String {
        match self {
            Self::KeepsServing => "keeps serving".to_owned(),
            Self::DownFor { seconds: seconds @ ..120 } => format!("down for about {seconds} s"),
            Self::DownFor { seconds } => format!("down for about {} min", seconds.saturating_add(30) / 60),
            Self::Unknown => "unknown".to_owned(),
            Self::DownUntilReturn => format!("down until {node} returns"),
        }
    }
}

/// What decides an outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Cause {
    /// The number of replicas on other machines.
    Replicas,
    /// The workload's class.
    Class,
    Quorum,
    Capacity,
    /// Any other rule of the scheduler, such as an affinity or a taint.
    Placement,
    Volume,
    Image,
    Webhook,
    Address,
    /// An object that the user may not read, or a program that decides for itself.
    NotSeen,
}

/// A change that shortens an outage.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Remedy {
    pub text: String,
    /// The arguments of the `phalanx` command that makes the change. Empty if no single command does.
    pub command: Vec<String>,
}
