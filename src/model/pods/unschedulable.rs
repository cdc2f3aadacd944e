//! The wording of the scheduler's messages about a pod that it cannot place.
//!
//! ```text
//! 0/3 nodes are available: 1 Too many pods, 2 Insufficient cpu. It is tied to n1: Too many pods. What would help: ...
//!                            └── Reason ──┘                    └───── TIE ───┘                  └──── ADVICE ────┘
//! ```
//! The scheduler formats these parts, and `phalanx why` parses them. Most texts are those of kube-scheduler, which
//! users and tools search for, so they must not change.
use std::borrow::Cow;
use std::fmt;

/// Separates the number of nodes from the reasons.
pub const AVAILABLE: &str = " nodes are available: ";
/// Introduces the only node that the pod can run on, and why it does not fit there.
pub const TIE: &str = " It is tied to ";
/// Separates the reasons from the advice.
pub const ADVICE: &str = " What would help: ";
/// Ends the advice to add a node if anti-affinity is an obstacle. The reasons name only each node's first obstacle.
pub const AWAY_FROM_PEERS: &str = " that satisfies the pod anti-affinity rules";

const INSUFFICIENT: &str = "Insufficient ";
const TAINT: &str = "node(s) had untolerated taint {";
const CLAIM: &str = "persistentvolumeclaim \"";
const NOT_FOUND: &str = "not found";
const TERMINATING: &str = "is being deleted";
const NOT_OWNED: &str = " was not created for pod ";
const UNBOUND: &str = "pod has unbound immediate PersistentVolumeClaims";

/// Why a node cannot run a pod. Plugins may also report other texts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason<'a> {
    /// The node has too little of this resource left.
    Insufficient(&'a str),
    /// The pod does not tolerate a taint.
    Taint { key: &'a str, value: &'a str },
    /// The node has reached its pod limit.
    TooManyPods,
    /// The node is cordoned.
    Cordoned,
    /// The node is not ready, or is lost.
    NotReady,
    /// The node lacks the pod's runtime.
    NoRuntime,
    /// The node does not allow the runtime `process`.
    NoProcessRuntime,
    /// The node would not isolate the pod as its namespace requires.
    NotIsolated,
    /// The node's labels do not match the pod's selector or affinity.
    NodeAffinity,
    /// A host port is in use.
    HostPorts,
    /// No pod nearby matches the pod's affinity.
    PodAffinity,
    /// A pod nearby matches the pod's anti-affinity.
    PodAntiAffinity,
    /// The anti-affinity of a pod nearby excludes the pod.
    ExistingAntiAffinity,
    /// The pod would violate its topology spread constraints.
    Skew,
    /// The node lacks the topology label of a spread constraint.
    NoTopologyLabel,
    /// The node cannot access a bound volume.
    VolumeAffinity,
    /// No existing volume suits a claim that waits for its first consumer.
    NoVolume,
    /// The node has reached its volume limit.
    VolumeLimit,
    /// Another pod uses a `ReadWriteOncePod` claim.
    ClaimInUse,
    /// The devices that the pod claims are not free.
    NoDevices,
}

impl<'a> Reason<'a> {
    /// The reasons without parameters.
    const FIXED: [Reason<'static>; 18] = [
        Reason::TooManyPods,
        Reason::Cordoned,
        Reason::NotReady,
        Reason::NoRuntime,
        Reason::NoProcessRuntime,
        Reason::NotIsolated,
        Reason::NodeAffinity,
        Reason::HostPorts,
        Reason::PodAffinity,
        Reason::PodAntiAffinity,
        Reason::ExistingAntiAffinity,
        Reason::Skew,
        Reason::NoTopologyLabel,
        Reason::VolumeAffinity,
        Reason::NoVolume,
        Reason::VolumeLimit,
        Reason::ClaimInUse,
        Reason::NoDevices,
    ];

    /// The inverse of [`Reason::text`]. Returns `None` for any other text.
    pub fn parse(text: &'a str) -> Option<Self> {
        if let Some(resource) = text.strip_prefix(INSUFFICIENT) {
            return Some(Self::Insufficient(resource));
        }
        if let Some(taint) = text.strip_prefix(TAINT).and_then(|rest| rest.strip_suffix('}')) {
            let (key, value) = taint.split_once(':').unwrap_or((taint, ""));
            return Some(Self::Taint { key, value: value.trim() });
        }
        Self::FIXED.into_iter().find(|reason| reason.text() == text)
    }

    /// The text in the scheduler's message.
    pub fn text(self) -> Cow<'static, str> {
        Cow::Borrowed(match self {
            // In a full cluster, every node reports one of these two for every pod, so they do not allocate.
            Self::Insufficient("cpu") => "Insufficient cpu",
            Self::Insufficient("memory") => "Insufficient memory",
            Self::Insufficient(resource) => return format!("{INSUFFICIENT}{resource}").into(),
            Self::Taint { key, value } => return format!("{TAINT}{key}: {value}}}").into(),
            Self::TooManyPods => "Too many pods",
            Self::Cordoned => "node(s) were unschedulable",
            Self::NotReady => "node(s) were not ready",
            Self::NoRuntime => "node(s) didn't have the runtime of the pod's RuntimeClass",
            Self::NoProcessRuntime => {
                "node(s) didn't have the runtime of the pod's RuntimeClass (--allow-process-runtime)"
            }
            Self::NotIsolated => "node(s) didn't isolate the pod as its namespace's Pod Security level requires",
            Self::NodeAffinity => "node(s) didn't match Pod's node affinity/selector",
            Self::HostPorts => "node(s) didn't have free ports for the requested pod ports",
            Self::PodAffinity => "node(s) didn't match pod affinity rules",
            Self::PodAntiAffinity => "node(s) didn't match pod anti-affinity rules",
            Self::ExistingAntiAffinity => "node(s) didn't satisfy existing pods anti-affinity rules",
            Self::Skew => "node(s) didn't match pod topology spread constraints",
            Self::NoTopologyLabel => "node(s) didn't match pod topology spread constraints (missing required label)",
            Self::VolumeAffinity => "node(s) didn't match PersistentVolume's node affinity",
            Self::NoVolume => "node(s) didn't find available persistent volumes to bind",
            Self::VolumeLimit => "node(s) exceed max volume count",
            Self::ClaimInUse => {
                "node has pod using PersistentVolumeClaim with the same name and ReadWriteOncePod access mode"
            }
            Self::NoDevices => "cannot allocate all claims",
        })
    }

    /// How often the text occurs in a message. That of [`Reason::Skew`] is a prefix of [`Reason::NoTopologyLabel`]'s,
    /// and that of [`Reason::NoRuntime`] is a prefix of [`Reason::NoProcessRuntime`]'s.
    pub fn count_in(self, message: &str) -> usize {
        message.matches(&*self.text()).count()
    }

    /// Whether the text occurs in a message; see [`Reason::count_in`].
    pub fn is_in(self, message: &str) -> bool {
        self.count_in(message) > 0
    }
}

/// The resource of the first [`Reason::Insufficient`] in a message.
pub fn insufficient_resource(message: &str) -> Option<&str> {
    let (_, rest) = message.split_once(INSUFFICIENT)?;
    Some(rest.split([' ', ',', ';']).next()?.trim_end_matches('.'))
}

/// Why a pod's volume claim keeps it from every node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClaimWait<'a> {
    /// The claim with this name does not exist.
    NotFound(&'a str),
    /// The claim with this name is being deleted.
    Terminating(&'a str),
    /// The claim of an ephemeral volume belongs to another pod.
    NotOwned { namespace: &'a str, claim: &'a str, pod: &'a str },
    /// A claim must be bound before the pod can be scheduled.
    Unbound,
}

impl<'a> ClaimWait<'a> {
    /// Finds the `Display` text anywhere in a message.
    pub fn find(message: &'a str) -> Option<Self> {
        if message.contains(UNBOUND) {
            return Some(Self::Unbound);
        }

        if let Some((before, after)) = message.split_once(NOT_OWNED) {
            let (namespace, claim) = before.rsplit(' ').next()?.split_once('/')?;
            let (_, pod) = after.split(' ').next()?.split_once('/')?;
            return Some(Self::NotOwned { namespace, claim, pod });
        }

        let (name, problem) = message.split_once(CLAIM)?.1.split_once("\" ")?;
        if problem.starts_with(NOT_FOUND) {
            return Some(Self::NotFound(name));
        }
        problem.starts_with(TERMINATING).then_some(Self::Terminating(name))
    }
}

impl fmt::Display for ClaimWait<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::NotFound(name) => write!(f, "{CLAIM}{}\" {NOT_FOUND}", name.escape_debug()),
            Self::Terminating(name) => write!(f, "{CLAIM}{}\" {TERMINATING}", name.escape_debug()),
            Self::NotOwned { namespace, claim, pod } => {
                write!(f, "PVC {namespace}/{claim}{NOT_OWNED}{namespace}/{pod} (pod is not owner)")
            }
            Self::Unbound => f.write_str(UNBOUND),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_reason_round_trips() {
        let resources = ["cpu", "memory", "example.com/gpu"].map(Reason::Insufficient);
        let taints = ["", "db"].map(|value| Reason::Taint { key: "example.com/dedicated", value });

        for reason in Reason::FIXED.into_iter().chain(resources).chain(taints) {
            let text = reason.text();
            assert_eq!(Reason::parse(&text), Some(reason));
            assert_eq!(reason.count_in(&format!("0/2{AVAILABLE}2 {text}.{TIE}n1: {text}.")), 2);
        }
        assert_eq!(Reason::parse("node(s) had no GPU"), None);
    }

    #[test]
    fn insufficient_resource_ends_at_punctuation() {
        for end in [".", ", 1 Too many pods.", "; Too many pods.", ". What would help: add a node."] {
            let message = format!("0/2 nodes are available: 1 Insufficient example.com/gpu{end}");
            assert_eq!(insufficient_resource(&message), Some("example.com/gpu"));
        }
        assert_eq!(insufficient_resource("0/2 nodes are available: 2 Too many pods."), None);
    }

    #[test]
    fn every_claim_wait_round_trips() {
        let not_owned = ClaimWait::NotOwned { namespace: "shop", claim: "db-data", pod: "db" };
        for (wait, text) in [
            (ClaimWait::NotFound("data"), "persistentvolumeclaim \"data\" not found"),
            (ClaimWait::Terminating("data"), "persistentvolumeclaim \"data\" is being deleted"),
            (not_owned, "PVC shop/db-data was not created for pod shop/db (pod is not owner)"),
            (ClaimWait::Unbound, "pod has unbound immediate PersistentVolumeClaims"),
        ] {
            assert_eq!(wait.to_string(), text);
            assert_eq!(ClaimWait::find(&format!("0/2{AVAILABLE}{wait}.")), Some(wait));
        }
        assert_eq!(ClaimWait::find("0/2 nodes are available: persistentvolume \"data\" not found."), None);
    }
}
