//! The input (`Facts`) and the output (`Finding`) of a diagnosis.
//!
//! Pure. A resource that could not be read is not treated as missing: see [`Facts::others`].

use std::collections::{BTreeMap, HashMap};

use jiff::Timestamp;
use phalanx_api::disruption;
use phalanx_api::reports::{ActorHealth, Writers};
use phalanx_pods::class::Reason;
use phalanx_pods::ties::Tie;
use serde_json::{Value, json};

use crate::ports::Observed;
use crate::replication::Replication;
use crate::text::{self, list_at, str_at};
use crate::waits::Waits;

/// Everything gathered about an object. A list is empty if there are no such objects or the user may not read them.
#[derive(Debug, Default)]
pub struct Facts {
    /// The object being explained. Like all objects here, it includes its `kind`.
    pub object: Value,
    /// The object does not exist, and `object` holds only its name.
    pub is_gone: bool,
    /// Events about the object, its pods and their pending claims, oldest first.
    pub events: Vec<Value>,
    /// The pods of a workload or Service, the pods on a node, or the pods that use a claim.
    pub pods: Vec<Value>,
    pub nodes: Vec<Value>,
    /// Whether `nodes` includes every existing node that an unhealthy pod is assigned to.
    pub knows_nodes: bool,
    /// The PodDisruptionBudgets of the pods' namespaces.
    pub budgets: Vec<Value>,
    /// Related objects by kind. A kind is absent if it was not requested or the user may not read it.
    pub others: BTreeMap<&'static str, Vec<Value>>,
    /// Why the replicas on silent nodes have their class, if that is known, by the UID of their set.
    pub classes: HashMap<String, Option<Reason>>,
    /// What decides how long the pods on silent nodes wait.
    pub waits: Waits,
    /// What ties each pod on a silent node to it, by the pod's name. A pod is absent if that is unknown.
    pub ties: HashMap<String, Option<Tie>>,
    pub replication: Replication,
    /// The last log output, by pod and container name.
    pub logs: HashMap<(String, String), String>,
    /// The object's history events, oldest first.
    pub past: Vec<Value>,
    /// One line for each kind of resource that the user may not read.
    pub unseen: Vec<String>,
    /// What the nodes observe of the object's ports.
    pub observed: Observed,
    /// Whether the servers can write, if they were asked.
    pub writers: Option<Writers>,
    /// The state of a node's actors.
    pub actors: Option<ActorHealth>,
    /// The problems that a node reports in its status.
    pub reported: Vec<Finding>,
    /// The reports that could not be parsed.
    pub malformed: Vec<Finding>,
    /// The problems of the objects in a namespace.
    pub inside: Vec<Told>,
    /// A sentence about other namespaces.
    pub remark: Option<String>,
    pub now: Timestamp,
}

impl Facts {
    pub fn events_of<'a>(&'a self, about: &'a Value) -> impl Iterator<Item = &'a Value> {
        let name = text::name(about);
        self.events.iter().filter(move |event| {
            let whom = &event["involvedObject"];
            // Nodes use their name as the UID in their events.
            let is_this = ["", str_at(about, "/metadata/uid"), name].contains(&str_at(whom, "/uid"));
            whom["kind"] == about["kind"] && whom["name"] == name && is_this
        })
    }

    pub fn node(&self, name: &str) -> Option<&Value> {
        self.nodes.iter().find(|node| text::name(node) == name)
    }

    pub fn budgets_of<'a>(&'a self, pod: &'a Value) -> impl Iterator<Item = &'a Value> {
        let namespace = text::namespace(pod);
        self.budgets
            .iter()
            .filter(move |budget| text::namespace(budget) == namespace && disruption::is_for(budget, pod))
    }

    /// The related objects of a kind. `None` means unknown, so the caller must not report any as missing.
    pub fn others(&self, kind: &str) -> Option<&[Value]> {
        self.others.get(kind).map(Vec::as_slice)
    }
}

/// One problem.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Finding {
    /// The problem, in complete sentences.
    pub obstacle: String,
    /// The container's last log output.
    pub words: Option<String>,
    /// The suggested fix, without a final period. `None` if the problem resolves itself or no fix is known.
    pub help: Option<String>,
    /// The supporting conditions and events, one line each.
    pub evidence: Vec<String>,
    /// How it appears among the problems of a whole namespace.
    pub role: Role,
}

impl Finding {
    pub fn new(obstacle: impl Into<String>) -> Finding {
        Finding { obstacle: obstacle.into(), ..Finding::default() }
    }

    /// The finding for a report that cannot be parsed, and so may hide any problem.
    pub(crate) fn malformed(what: &str, error: &serde_json::Error) -> Finding {
        Finding::new(text::because(&format!("{what} cannot be read"), &error.to_string()))
            .helped_by("use the version of phalanx that the servers run")
    }

    pub(crate) fn with_role(self, role: Role) -> Finding {
        Finding { role, ..self }
    }

    pub fn saying(self, words: Option<String>) -> Finding {
        Finding { words, ..self }
    }

    pub fn helped_by(self, help: impl Into<String>) -> Finding {
        Finding { help: Some(help.into()), ..self }
    }

    pub(crate) fn maybe_helped_by(self, help: Option<impl Into<String>>) -> Finding {
        Finding { help: help.map(Into::into), ..self }
    }

    /// Formats the finding without its evidence.
    pub fn says(&self) -> String {
        let Finding { obstacle, words, help, .. } = self;
        let words = words.as_ref().map_or_else(String::new, |words| format!(" Last log output: {words:?}."));
        let help = help.as_ref().map_or_else(String::new, |help| format!(" What would help: {help}."));
        format!("{obstacle}{words}{help}")
    }

    pub fn by(mut self, evidence: impl IntoIterator<Item = String>) -> Finding {
        self.evidence.extend(evidence);
        self
    }
}

/// What a finding means for a whole namespace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Role {
    #[default]
    Cause,
    /// A cause that several objects report in the same words. It is listed once.
    SharedCause,
    /// It follows from the problem of another object, and is listed only if no cause is.
    Effect,
    /// It explains a state in which nothing is broken, and is not listed.
    Normal,
}

/// A finding and the objects that it applies to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Told {
    /// Object names such as `pod/web-1`.
    pub objects: Vec<String>,
    pub finding: Finding,
}

impl Told {
    /// Formats the finding as one human-readable line.
    pub fn line(&self) -> String {
        format!("{}: {}", self.who(), self.finding.says())
    }

    fn who(&self) -> String {
        match self.objects.as_slice() {
            [first, _, ..] => format!("{} objects, such as {first}", self.objects.len()),
            few => few.concat(),
        }
    }

    /// Returns the finding as JSON. `own` names the object being explained: a finding about that object alone omits the
    /// name from its `says` field.
    pub fn json(&self, own: &str) -> Value {
        let Finding { obstacle, words, help, evidence, .. } = &self.finding;
        let says = if self.objects == [own] { self.finding.says() } else { self.line() };
        json!({
            "objects": self.objects, "obstacle": obstacle, "lastWords": words, "help": help, "evidence": evidence,
            "says": says,
        })
    }
}

/// Formats an object as `kind/name`, for example `pod/web-1`.
pub fn named(object: &Value) -> String {
    match (str_at(object, "/kind"), text::name(object)) {
        ("Cluster", "") => "cluster".to_owned(),
        (kind, name) => format!("{}/{name}", kind.to_lowercase()),
    }
}

/// Formats an object for a command: `pod/web-1 -n shop`.
pub(crate) fn argument(object: &Value) -> String {
    text::quoted(&named(object)) + &flag(object)
}

/// The flag that selects an object's namespace, after a space. Empty if it has none.
pub(crate) fn flag(object: &Value) -> String {
    match text::namespace(object) {
        "" => String::new(),
        namespace => format!(" -n {namespace}"),
    }
}

/// Whether a node or pod is Ready and not suspect.
pub(crate) fn is_responsive(object: &Value) -> bool {
    is_ready(object) && !phalanx_api::failover::is_suspect(object)
}

/// Whether a node or pod has the condition `Ready=True`.
pub fn is_ready(object: &Value) -> bool {
    condition(object, "Ready").is_some()
}

/// The condition of this type, if its status is `True`.
pub fn condition<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    stated(object, kind).filter(|condition| condition["status"] == "True")
}

/// The condition of this type, whatever its status.
pub fn stated<'a>(object: &'a Value, kind: &str) -> Option<&'a Value> {
    list_at(object, "/status/conditions").iter().find(|condition| condition["type"] == kind)
}

/// Formats a condition as evidence: `condition Ready=Unknown (NodeStatusUnknown): Node stopped renewing its lease.`
pub fn written(condition: &Value) -> String {
    let (reason, message) = (str_at(condition, "/reason"), str_at(condition, "/message"));
    let reason = if reason.is_empty() { String::new() } else { format!(" ({reason})") };
    let message = text::one_line(message);
    let message = if message.is_empty() { message } else { format!(": {message}") };
    format!("condition {}={}{reason}{message}", str_at(condition, "/type"), str_at(condition, "/status"))
}
