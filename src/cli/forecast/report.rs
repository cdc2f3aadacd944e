//! The result of a forecast. Its serialization is the JSON of `phalanx drill`.

use std::cmp::Reverse;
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

impl Forecast {
    /// Drops the lines of other namespaces. Those about the cluster stay.
    pub fn limit_to(&mut self, namespace: &str) {
        for loss in &mut self.nodes {
            loss.lines.retain(|line| line.subject.namespace.is_empty() || line.subject.namespace == namespace);
        }
        self.sort();
    }

    pub(crate) fn sort(&mut self) {
        for loss in &mut self.nodes {
            loss.lines.sort_by(|a, b| b.outcome.cmp(&a.outcome).then_with(|| a.subject.cmp(&b.subject)));
        }

        self.nodes.sort_by_cached_key(|loss| {
            let outages = loss.lines.iter().map(|line| line.outcome).filter(|one| *one != Outcome::KeepsServing);
            (Reverse(Vec::from_iter(outages)), loss.name.clone())
        });
    }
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

impl Line {
    pub(crate) fn new(subject: &Subject, outcome: Outcome, cause: Cause, reason: impl Into<String>) -> Self {
        Self { subject: subject.clone(), outcome, cause, reason: reason.into(), remedy: None }
    }

    pub(crate) fn remedied(self, remedy: impl Into<Option<Remedy>>) -> Self {
        Self { remedy: remedy.into(), ..self }
    }
}

/// Keeps the worse of two lines about a subject. Returns whether that is the new one.
pub(crate) fn worsen(lines: &mut Vec<Line>, new: Line) -> bool {
    match lines.iter_mut().find(|line| line.subject == new.subject) {
        Some(line) if line.outcome >= new.outcome => return false,
        Some(line) => *line = new,
        None => lines.push(new),
    }
    true
}

/// A workload, a Service, or a part of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
pub struct Subject {
    /// Empty for a part of the cluster.
    pub namespace: String,
    pub name: String,
    /// The kind of an object, `ControlPlane`, `Address` or `Webhook`.
    pub kind: String,
}

impl Subject {
    pub fn new(kind: &str, namespace: &str, name: &str) -> Self {
        Self { namespace: namespace.to_owned(), name: name.to_owned(), kind: kind.to_owned() }
    }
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
    /// A disruption budget that the loss breaks.
    Budget,
    /// The majority of a StatefulSet.
    Majority,
    /// A service in its `depends_on`.
    Dependency,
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

impl Remedy {
    pub(crate) fn manual(text: impl Into<String>) -> Self {
        Self { text: text.into(), command: Vec::new() }
    }

    /// A command on one object.
    pub(crate) fn command(text: &str, verb: &str, object: &Subject, arguments: &[&str]) -> Self {
        let name = format!("{}/{}", object.kind.to_lowercase(), object.name);
        let words = [&[verb, &name, "-n", &object.namespace], arguments].concat();

        Self { text: text.to_owned(), command: words.into_iter().map(str::to_owned).collect() }
    }
}
