//! Failover settings, and the values of the annotation `phalanx.dev/exclusive`. `docs/operate/failover.md` describes both for users.
//!
//! Pure. Invalid values are rejected when a user writes them, and ignored when they are found in a stored object.

use std::time::Duration;

use serde_json::Value;

use super::fields::items;
use super::meta::{
    self, EXCLUSIVE, EXCLUSIVE_DEFAULT, EXTRA_REPLICA, NOT_READY_AFTER, NOT_READY_AT_ONCE, OFFLINE_START, RESET_AFTER,
    SUSPECT,
};
use super::validate::Causes;
use super::{Cause, Kind, Object};

/// The namespace of the ConfigMap with the cluster's settings.
pub const SETTINGS_NAMESPACE: &str = "kube-system";
/// The name of that ConfigMap.
pub const SETTINGS_NAME: &str = "phalanx-failover";
/// The label by which each pod of a StatefulSet states its own name.
pub const STATEFUL_NAME: &str = "statefulset.kubernetes.io/pod-name";

/// Declared by every agent, because it reports its pods again when it returns. Simulated nodes do not.
pub const CONFIRMS_FEATURE: &str = "PhalanxConfirmsPods";

/// The declared feature of a node that ends its side of the connections that another node has reset.
pub const RESETS_FEATURE: &str = "PhalanxCompletesResets";

/// The declared feature of a node whose kernel answers at the first address of its pod range, also without the agent.
pub const RANGE_ANSWERS_FEATURE: &str = "PhalanxAnswersInPodRange";

/// The default of the setting `notReadyAfter`: Kubernetes' `node-monitor-grace-period`.
pub const NOT_READY_AFTER_DEFAULT: Duration = Duration::from_secs(50);

/// The default of the setting `replaceAfter`.
pub const REPLACE_AFTER_DEFAULT: Duration = Duration::from_secs(15);

/// The default of the setting `rebuildAfter`.
pub const REBUILD_AFTER_DEFAULT: Duration = Duration::from_secs(3_600);

/// The default of the setting `heartbeatsPerSecond`. At that rate, agents rest in a cluster of more than 150 nodes.
pub const HEARTBEATS_PER_SECOND_DEFAULT: u32 = 500;

/// The default of the annotation [`RESET_AFTER`].
pub const RESET_AFTER_DEFAULT: Duration = Duration::from_secs(3);

/// The settings that a node can override, each with the annotation of the Node that does so.
const NODE_ANNOTATIONS: [(&str, &str); 4] = [
    ("suspectAfter", "phalanx.dev/suspect-after"),
    ("suspectAfterMax", "phalanx.dev/suspect-after-max"),
    ("keepEndpointsFor", "phalanx.dev/keep-endpoints-for"),
    ("evictAfter", "phalanx.dev/evict-after"),
];
/// Nodes renew every 150 ms, so a shorter timeout would suspect healthy ones.
const SUSPECT_AFTER_MIN: Duration = Duration::from_millis(200);
/// A pod's own lease is renewed through the API, which is too slow for less.
const LEASE_MIN: Duration = Duration::from_secs(1);
/// Bounds every duration, so that adding one to a clock cannot overflow.
const DURATION_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// Whether a pod stops when its node loses contact, so that it can be replaced without proof of the node's death.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fencing {
    /// `"false"`: silence never stops the pod.
    Off,
    /// `"true"`: the pod is killed when its node's lease ends.
    NodeLease,
    /// A duration such as `"10s"`: the pod has a lease of its own, of this length.
    Lease(Duration),
}

/// Why a text is not a value of the annotation `phalanx.dev/exclusive`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum FencingError {
    #[error(r#"must be "true", "false", or a lease length of at least one second, such as "10s""#)]
    Invalid,
}

impl Fencing {
    /// Parses a value of the annotation.
    ///
    /// # Errors
    /// A description of the valid values.
    pub fn parse(text: &str) -> Result<Self, FencingError> {
        match text.trim() {
            "false" => Ok(Self::Off),
            "true" => Ok(Self::NodeLease),
            length => duration(length, LEASE_MIN).map(Self::Lease).map_err(|_| FencingError::Invalid),
        }
    }

    /// The fencing of a pod, given a lookup of its annotations. A StatefulSet's pod that has neither annotation was created by a version that fenced
    /// all of them, and that may still be leading.
    pub fn of_pod<'a>(annotation: impl Fn(&str) -> Option<&'a str>, is_stateful: bool) -> Self {
        let parsed = |key| Self::parse(annotation(key)?).ok();
        let default = || if is_stateful { parsed(EXCLUSIVE_DEFAULT).unwrap_or(Self::NodeLease) } else { Self::Off };
        parsed(EXCLUSIVE).unwrap_or_else(default)
    }

    /// The value of the annotation.
    pub fn text(self) -> String {
        match self {
            Self::Off => "false".to_owned(),
            Self::NodeLease => "true".to_owned(),
            Self::Lease(length) if length.subsec_millis() == 0 => format!("{}s", length.as_secs()),
            Self::Lease(length) => format!("{}ms", length.as_millis()),
        }
    }
}

/// The times and limits of failover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// The shortest silence after which a node is suspect.
    pub suspect_after: Duration,
    /// The longest that this timeout grows on a slow or unreliable link.
    pub suspect_after_max: Duration,
    /// How long the pods of a silent node stay in Services that have no other endpoint.
    pub keep_endpoints_for: Duration,
    /// How long the pods of a lost node stay, unless they have a toleration of their own.
    pub evict_after: Duration,
    /// The share of silent nodes at which evictions stop and extra replicas are rate-limited.
    pub brake_percent: u32,
    /// The time between two nodes whose pods get extra replicas while that limit applies.
    pub surge_interval: Duration,
    /// The fencing of StatefulSet pods that have no annotation.
    pub exclusive: Fencing,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            suspect_after: Duration::from_millis(250),
            suspect_after_max: Duration::from_secs(5),
            // Kubernetes' `node-monitor-grace-period` and `default-unreachable-toleration-seconds`.
            keep_endpoints_for: Duration::from_secs(50),
            evict_after: Duration::from_secs(300),
            // Kubernetes' `unhealthy-zone-threshold`.
            brake_percent: 55,
            surge_interval: Duration::from_secs(2),
            exclusive: Fencing::Off,
        }
    }
}

impl Settings {
    /// These settings with the valid entries of the cluster's ConfigMap applied.
    #[must_use]
    pub fn with_config_map(mut self, config_map: &Object) -> Self {
        for (key, value) in config_map["data"].as_object().into_iter().flatten() {
            let _ = self.set(key, value.as_str().unwrap_or_default());
        }
        self
    }

    /// These settings with the valid annotations of a Node applied.
    #[must_use]
    pub fn for_node<'a>(mut self, annotation: impl Fn(&str) -> Option<&'a str>) -> Self {
        for (key, name) in NODE_ANNOTATIONS {
            if let Some(value) = annotation(name) {
                let _ = self.set(key, value);
            }
        }
        self
    }

    fn set(&mut self, key: &str, value: &str) -> Result<(), String> {
        match key {
            "suspectAfter" => self.suspect_after = duration(value, SUSPECT_AFTER_MIN)?,
            "suspectAfterMax" => self.suspect_after_max = duration(value, SUSPECT_AFTER_MIN)?,
            "keepEndpointsFor" => self.keep_endpoints_for = duration(value, Duration::ZERO)?,
            "evictAfter" => self.evict_after = duration(value, Duration::ZERO)?,
            "surgeInterval" => self.surge_interval = duration(value, Duration::ZERO)?,
            // These four are not fields, because programs construct this struct. Each has a function of its own.
            "notReadyAfter" | "replaceAfter" | "rebuildAfter" => duration(value, Duration::ZERO).map(drop)?,
            "heartbeatsPerSecond" => heartbeats_per_second(value).map(drop).ok_or("must be a whole number above 0")?,
            "exclusive" => self.exclusive = Fencing::parse(value).map_err(|error| error.to_string())?,
            "brakePercent" => {
                let percent = value.trim().parse().ok().filter(|percent| (1..=100).contains(percent));
                self.brake_percent = percent.ok_or("must be a whole number from 1 to 100")?;
            }
            _ => {
                return Err("unknown setting; the settings are suspectAfter, suspectAfterMax, keepEndpointsFor, \
                            replaceAfter, notReadyAfter, evictAfter, rebuildAfter, brakePercent, \
                            surgeInterval, heartbeatsPerSecond and exclusive"
                    .to_owned());
            }
        }
        Ok(())
    }
}

/// Parses the setting `notReadyAfter`, or the annotation [`NOT_READY_AFTER`].
pub fn not_ready_after(text: &str) -> Option<Duration> {
    duration(text, Duration::ZERO).ok()
}

/// Parses the setting `replaceAfter` or `rebuildAfter`.
pub fn replace_after(text: &str) -> Option<Duration> {
    duration(text, Duration::ZERO).ok()
}

/// Parses the annotation [`RESET_AFTER`]. Returns `None` for `never`, and for an invalid value.
pub fn reset_after(text: &str) -> Option<Duration> {
    duration(text, Duration::ZERO).ok()
}

/// Parses the setting `heartbeatsPerSecond`.
pub fn heartbeats_per_second(text: &str) -> Option<u32> {
    text.trim().parse().ok().filter(|per_second| *per_second > 0)
}

/// Whether a node or pod has the condition [`SUSPECT`].
pub fn is_suspect(object: &Object) -> bool {
    items(&object["status"]["conditions"]).iter().any(|condition| condition["type"] == SUSPECT)
}

fn duration(text: &str, min: Duration) -> Result<Duration, String> {
    let parsed = text.trim().parse::<jiff::SignedDuration>().ok().and_then(|parsed| Duration::try_from(parsed).ok());
    parsed.filter(|parsed| (min..=DURATION_MAX).contains(parsed)).ok_or_else(|| {
        format!(r#"must be a duration such as "500ms", "10s" or "5m", from {}ms to one year"#, min.as_millis())
    })
}

/// Whether a pod belongs to a StatefulSet, or did before the set was deleted with `--cascade=orphan`.
pub fn is_stateful(pod: &Object) -> bool {
    let owners = pod["metadata"]["ownerReferences"].as_array();
    owners.into_iter().flatten().any(|owner| owner["kind"] == "StatefulSet")
        || meta::label(pod, STATEFUL_NAME).is_some_and(|name| name == meta::name(pod))
}

/// The fencing of a pod.
pub fn fencing(pod: &Object) -> Fencing {
    Fencing::of_pod(|key| meta::annotation(pod, key), is_stateful(pod))
}

/// Records the cluster's default in a pod, so that its node and every later leader agree on it.
pub fn set_default(pod: &mut Object, default: Fencing) {
    meta::child_mut(&mut pod["metadata"], "annotations").insert(EXCLUSIVE_DEFAULT.to_owned(), default.text().into());
}

/// Lets an update switch a pod's default fencing off, and undoes any other change to it: running containers cannot become fenced.
pub(crate) fn keep_default(old: &Object, new: &mut Object) {
    let default = |pod| meta::annotation(pod, EXCLUSIVE_DEFAULT).map(|text| Fencing::parse(text).ok());
    match (default(old), default(new)) {
        (_, Some(Some(Fencing::Off))) => {}
        (Some(Some(before)), _) => set_default(new, before),
        _ if is_stateful(new) && !is_stateful(old) => set_default(new, Fencing::Off),
        (_, Some(Some(_))) => set_default(new, Fencing::NodeLease),
        _ => {}
    }
}

/// The invalid failover settings and annotations that a write would introduce, and the settings of backups on pods.
pub fn validate(kind: &Kind, old: Option<&Object>, new: &Object) -> Vec<Cause> {
    let mut causes = Causes::default();
    let mut check = |pointer: &str, key: &str, parse: &dyn Fn(&str) -> Result<(), String>| {
        let value = |object: &Object| crate::fields::nested(object, pointer).and_then(|map| map.get(key)).cloned();
        let Some(written) = value(new).filter(|written| old.and_then(value).as_ref() != Some(written)) else { return };
        if let Err(why) = parse(written.as_str().unwrap_or_default()) {
            causes.invalid(format_args!("{}[{key}]", pointer[1..].replace('/', ".")), &written, &why);
        }
    };
    let exclusive = |text: &str| Fencing::parse(text).map(drop).map_err(|error| error.to_string());
    let boolean = |text: &str| text.parse::<bool>().map(drop).map_err(|_| r#"must be "true" or "false""#.to_owned());
    let misplaced = |_: &str| Err("has no effect here; set it on a pod or in a pod template".to_owned());

    let mut of_pods = None;
    match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "ConfigMap") if meta::name(new) == SETTINGS_NAME && meta::namespace(new) == SETTINGS_NAMESPACE => {
            for key in new.get("data").and_then(Value::as_object).into_iter().flat_map(|data| data.keys()) {
                check("/data", key, &|text| Settings::default().set(key, text));
            }
        }
        ("", "Node") => {
            check("/metadata/annotations", NOT_READY_AT_ONCE, &boolean);
            for (key, name) in NODE_ANNOTATIONS {
                check("/metadata/annotations", name, &|text| Settings::default().set(key, text));
            }
        }
        ("", "Service") => check("/metadata/annotations", RESET_AFTER, &|text| match text.trim() {
            "never" => Ok(()),
            _ => duration(text, Duration::ZERO).map(drop).map_err(|why| format!(r#"{why}, or "never""#)),
        }),
        ("", "Pod") => of_pods = Some("/metadata/annotations"),
        ("batch", "CronJob") => of_pods = Some("/spec/jobTemplate/spec/template/metadata/annotations"),
        ("apps" | "batch", _) | ("", "ReplicationController") => {
            check("/metadata/annotations", EXTRA_REPLICA, &boolean);
            of_pods = Some("/spec/template/metadata/annotations");
        }
        _ => {}
    }

    if of_pods.is_some_and(|annotations| annotations.starts_with("/spec"))
        || (kind.group.is_empty() && kind.kind == "Node")
    {
        check("/metadata/annotations", NOT_READY_AFTER, &misplaced);
        check("/metadata/annotations", OFFLINE_START, &misplaced);
    }
    if let Some(annotations) = of_pods {
        check(annotations, EXCLUSIVE, &exclusive);
        check(annotations, EXTRA_REPLICA, &boolean);
        check(annotations, OFFLINE_START, &boolean);
        check(annotations, NOT_READY_AFTER, &|text| duration(text, Duration::ZERO).map(drop));
        for (field, value) in crate::volume_data::misplaced(kind, annotations, old, new) {
            causes.invalid(field, value, crate::volume_data::MISPLACED);
        }
    }
    causes.into_list()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    fn pod(is_stateful: bool, annotations: Value) -> Object {
        let labels = if is_stateful { json!({STATEFUL_NAME: "db-0"}) } else { json!({}) };
        json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "db-0", "labels": labels, "annotations": annotations}})
    }

    #[test]
    fn a_pods_own_annotation_wins_over_the_default_and_old_stateful_pods_stay_fenced() {
        let ten = Fencing::Lease(Duration::from_secs(10));
        for (is_stateful, annotations, expected) in [
            (false, json!({}), Fencing::Off),
            (false, json!({EXCLUSIVE: "true"}), Fencing::NodeLease),
            (false, json!({EXCLUSIVE: "10s"}), ten),
            (false, json!({EXCLUSIVE: "yes", EXCLUSIVE_DEFAULT: "true"}), Fencing::Off),
            (true, json!({}), Fencing::NodeLease),
            (true, json!({EXCLUSIVE: "false"}), Fencing::Off),
            (true, json!({EXCLUSIVE_DEFAULT: "false"}), Fencing::Off),
            (true, json!({EXCLUSIVE: "10s", EXCLUSIVE_DEFAULT: "false"}), ten),
        ] {
            assert_eq!(fencing(&pod(is_stateful, annotations.clone())), expected, "{is_stateful} {annotations}");
            assert_eq!(Fencing::parse(&expected.text()), Ok(expected));
        }
    }

    #[test]
    fn an_update_can_only_switch_the_default_off() {
        let updated = |old: Object, mut new: Object| {
            keep_default(&old, &mut new);
            fencing(&new)
        };
        let with = |default: &str| pod(true, json!({EXCLUSIVE_DEFAULT: default}));
        assert_eq!(updated(with("true"), with("false")), Fencing::Off);
        assert_eq!(updated(with("false"), with("true")), Fencing::Off);
        assert_eq!(updated(with("false"), pod(true, json!({}))), Fencing::Off);
        assert_eq!(updated(pod(true, json!({})), with("10s")), Fencing::NodeLease);
        assert_eq!(updated(pod(false, json!({})), pod(true, json!({}))), Fencing::Off, "adopted while it runs");
    }

    #[test]
    fn a_node_overrides_the_cluster_and_invalid_stored_values_are_ignored() {
        let data = json!({"data": {"evictAfter": "1m30s\r\n", "suspectAfter": "1ms", "brakePercent": "50"}});
        let cluster = Settings::default().with_config_map(&data);
        let evict_after = Duration::from_secs(90);
        assert_eq!(cluster, Settings { evict_after, brake_percent: 50, ..Settings::default() });
        let node = cluster.for_node(|key| (key == "phalanx.dev/suspect-after").then_some("2s"));
        assert_eq!(node, Settings { suspect_after: Duration::from_secs(2), ..cluster });
    }

    #[test]
    fn a_typo_is_rejected_unless_it_was_stored_before() {
        let kinds = Kinds::builtin();
        let template = json!({"template": {"metadata": {"annotations": {EXCLUSIVE: "10"}}}});
        let settings = json!({"name": SETTINGS_NAME, "namespace": SETTINGS_NAMESPACE});
        let node = json!({"annotations": {"phalanx.dev/evict-after": "-1s"}});
        for (object, field) in [
            (pod(false, json!({NOT_READY_AFTER: "soon"})), "metadata.annotations[phalanx.dev/not-ready-after]"),
            (
                json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"annotations": {NOT_READY_AFTER: "0s"}}}),
                "metadata.annotations[phalanx.dev/not-ready-after]",
            ),
            (pod(false, json!({EXTRA_REPLICA: "yes"})), "metadata.annotations[phalanx.dev/extra-replica]"),
            (pod(false, json!({EXCLUSIVE: "100ms"})), "metadata.annotations[phalanx.dev/exclusive]"),
            (
                json!({"apiVersion": "apps/v1", "kind": "StatefulSet", "spec": template}),
                "spec.template.metadata.annotations[phalanx.dev/exclusive]",
            ),
            (
                json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": settings, "data": {"evict": "1s"}}),
                "data[evict]",
            ),
            (
                json!({"apiVersion": "v1", "kind": "Node", "metadata": node}),
                "metadata.annotations[phalanx.dev/evict-after]",
            ),
        ] {
            let kind = kinds.of(&object).expect("served");
            let fields: Vec<String> = validate(kind, None, &object).into_iter().map(|cause| cause.field).collect();
            assert_eq!(fields, [field]);
            assert!(validate(kind, Some(&object), &object).is_empty());
        }
    }
}
