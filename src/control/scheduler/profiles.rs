//! Scheduler profiles: each `schedulerName` has its own preferences among nodes.
//!
//! The filters are the same for every pod, and all profiles share one snapshot, so no capacity is assigned twice.
//! Profiles come from the ConfigMap [`CONFIG`], in kube-scheduler's format (`KubeSchedulerConfiguration`), and from an
//! embedding program, which may supply its own scoring function.
//!
//! Pure. Part of the snapshot.

use std::collections::BTreeMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use serde_json::Value;

use super::config_validation::{list, map, only, text};
use super::defaults;
use super::plugins::{PLUGINS, Plugin};
use super::requests::PodInfo;
use super::state::{NodeFacts, Room, Special};
use super::strategy::Strategy;
use phalanx_api::yaml;

/// The default `schedulerName`, and the source of events.
pub const SCHEDULER_NAME: &str = "default-scheduler";

/// The ConfigMap with the profiles, under [`CONFIG_KEY`].
pub const CONFIG: &str = "scheduler-profiles";
pub const CONFIG_NAMESPACE: &str = "kube-system";
pub const CONFIG_KEY: &str = "config.yaml";

/// The API group and kind of the configuration. Both are optional.
const GROUP: &str = "kubescheduler.config.k8s.io/";
const KIND: &str = "KubeSchedulerConfiguration";
/// The top-level fields that Kubernetes defines. All except `profiles` concern kube-scheduler's own process.
const FIELDS: [&str; 13] = [
    "apiVersion",
    "kind",
    "clientConnection",
    "delayCacheUntilActive",
    "enableContentionProfiling",
    "enableProfiling",
    "extenders",
    "leaderElection",
    "parallelism",
    "percentageOfNodesToScore",
    "podInitialBackoffSeconds",
    "podMaxBackoffSeconds",
    "profiles",
];

/// The upper limit of a weight. More would make no difference, and no sum of scores overflows.
const WEIGHT_MAX: i64 = 1_000_000;

/// An embedding program's scoring function: `None` rejects the node, and otherwise the score is 0 to 100.
pub type Choice = Arc<dyn Fn(&Candidate<'_>) -> Option<u8> + Send + Sync>;

/// A pod and a candidate node that has passed all filters, as a [`Choice`] function sees them.
#[derive(Clone, Copy, Debug)]
pub struct Candidate<'a> {
    pub(super) pod: &'a PodInfo,
    pub(super) node: &'a NodeFacts,
    pub(super) room: &'a Room,
    pub(super) special: &'a Special,
}

#[warn(missing_docs)]
impl Candidate<'_> {
    /// Returns the name of the pod that is being scheduled.
    pub fn pod(&self) -> &str {
        &self.pod.name
    }

    /// Returns the pod's namespace.
    pub fn pod_namespace(&self) -> &str {
        &self.pod.namespace
    }

    /// Returns the pod's labels.
    pub fn pod_labels(&self) -> &BTreeMap<String, String> {
        &self.pod.peer.labels
    }

    /// Returns the name of the node to score.
    pub fn node(&self) -> &str {
        &self.node.name
    }

    /// Returns the node's labels.
    pub fn node_labels(&self) -> &BTreeMap<String, String> {
        &self.node.labels
    }

    /// The number of pods that run on the node or are assigned to it.
    pub fn node_pods(&self) -> u32 {
        self.room.pods
    }

    /// The node's unrequested CPU, in millicores.
    pub fn free_cpu_milli(&self) -> i64 {
        self.room.cpu_milli - self.room.cpu_used_milli
    }

    /// The node's unrequested memory, in bytes.
    pub fn free_memory_bytes(&self) -> i64 {
        self.room.memory_bytes - self.room.memory_used_bytes
    }

    /// The unrequested amount of another resource, such as `nvidia.com/gpu`; 0 if the node has none.
    pub fn free(&self, resource: &str) -> i64 {
        self.special.amount(resource).map_or(0, |(used, all)| all - used)
    }

    /// The pod's request for such a resource.
    pub fn asked(&self, resource: &str) -> i64 {
        let asked = self.pod.requests.extended.iter().find(|(name, _)| &**name == resource);
        asked.map_or(0, |(_, amount)| *amount)
    }
}

/// How the pods of one `schedulerName` choose among the suitable nodes.
#[derive(Clone)]
pub struct Profile {
    name: Arc<str>,
    /// The plugin weights that differ from the defaults; 0 disables a plugin's score.
    weights: Vec<(&'static str, i64)>,
    /// The scoring strategy of `NodeResourcesFit`, if it is not the default.
    pub(super) strategy: Option<Strategy>,
    choice: Option<Choice>,
}

impl fmt::Debug for Profile {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Profile { name, weights, strategy, choice } = self;
        write!(f, "Profile({name}, weights {weights:?}, {strategy:?}, chooses {})", choice.is_some())
    }
}

impl Profile {
    /// A profile with the settings of Kubernetes' default profile.
    pub fn new(name: &str) -> Profile {
        Profile { name: Arc::from(name), weights: Vec::new(), strategy: None, choice: None }
    }

    /// A profile whose pods are placed by the function `choice`. Ties are broken as in the default profile. The
    /// function is called for every suitable node, and must be fast and deterministic.
    pub fn choosing(name: &str, choice: Choice) -> Profile {
        Profile { choice: Some(choice), ..Profile::new(name) }
    }

    pub(super) fn weight(&self, plugin: &Plugin) -> i64 {
        self.weights.iter().find(|(name, _)| *name == plugin.name).map_or(plugin.weight, |(_, weight)| *weight)
    }

    pub(super) fn chooses(&self) -> bool {
        self.choice.is_some()
    }

    /// The result of the profile's function, if it has one. A panic rejects the node and does not crash the scheduler.
    pub(super) fn choose(&self, offer: &Candidate<'_>) -> Option<u8> {
        let Some(choice) = &self.choice else { return Some(0) };
        catch_unwind(AssertUnwindSafe(|| choice(offer))).unwrap_or_else(|_| {
            tracing::error!(
                scheduler = &*self.name,
                node = offer.node(),
                pod = offer.pod(),
                "the scoring function of a scheduler profile panicked"
            );
            None
        })
    }

    fn set_weight(&mut self, name: &'static str, weight: i64) {
        self.weights.retain(|(known, _)| *known != name);
        self.weights.push((name, weight.clamp(0, WEIGHT_MAX)));
    }

    fn read(config: &Value) -> Result<Profile, String> {
        let name = Some(text(config, "schedulerName")?).filter(|name| !name.is_empty());
        let mut profile = Profile::new(name.unwrap_or(SCHEDULER_NAME));
        profile.read_into(config).map_err(|why| format!("the profile {:?}: {why}", profile.name))?;
        Ok(profile)
    }

    fn read_into(&mut self, config: &Value) -> Result<(), String> {
        let scoring = || PLUGINS.iter().filter(|plugin| plugin.leans.is_some() || plugin.score.is_some());
        let known = |name: &str| scoring().map(|plugin| plugin.name).find(|known| *known == name);
        only(config, &["schedulerName", "percentageOfNodesToScore", "plugins", "pluginConfig"])?;
        for (point, plugins) in map(config, "plugins")?.into_iter().flatten() {
            let at = |why: String| format!("plugins.{point}: {why}");
            only(plugins, &["enabled", "disabled"]).map_err(at)?;
            let enabled = list(plugins, "enabled").map_err(at)?;
            let disabled = list(plugins, "disabled").map_err(at)?;
            let is_everywhere = point == "multiPoint" && disabled.is_empty();
            if point != "score" && !is_everywhere {
                if !enabled.is_empty() || !disabled.is_empty() {
                    return Err(format!("plugins.{point} cannot be set: the filters are the same for every pod"));
                }
                continue;
            }
            for plugin in disabled {
                let (name, _) = plugin_of(plugin).map_err(at)?;
                // Disabling an unknown plugin has no effect.
                scoring()
                    .filter(|plugin| name == "*" || plugin.name == name)
                    .for_each(|plugin| self.set_weight(plugin.name, 0));
            }
            for plugin in enabled {
                let (name, weight) = plugin_of(plugin).map_err(at)?;
                let Some(known) = known(name) else {
                    if is_everywhere && defaults::PLUGINS.contains(&name) {
                        continue;
                    }
                    let all: Vec<&str> = scoring().map(|plugin| plugin.name).collect();
                    return Err(format!(
                        "plugins.{point}.enabled: unknown plugin {name:?}; valid plugins: {}",
                        all.join(", ")
                    ));
                };
                self.set_weight(known, weight);
            }
        }
        let at = |why: String| format!("pluginConfig: {why}");
        for plugin in list(config, "pluginConfig")? {
            only(plugin, &["name", "args"]).map_err(at)?;
            let name = text(plugin, "name").map_err(at)?;
            defaults::check(name, map(plugin, "args").map_err(at)?).map_err(at)?;
            if name == defaults::FIT {
                let strategy = Strategy::read(&plugin["args"][defaults::STRATEGY]).map_err(at)?;
                self.strategy = Some(strategy).filter(|strategy| *strategy != Strategy::default());
            }
        }
        Ok(())
    }
}

/// Reads a plugin's name and weight. A missing weight, or 0, means the default.
fn plugin_of(plugin: &Value) -> Result<(&str, i64), String> {
    only(plugin, &["name", "weight"])?;
    let (name, weight) = (text(plugin, "name")?, &plugin["weight"]);
    let weight = if weight.is_null() { Some(1) } else { weight.as_i64().filter(|weight| *weight >= 0) };
    let weight = weight.ok_or_else(|| format!("the weight of {name} must be a whole number, not {}", plugin["weight"]));
    Ok((name, weight?.max(1)))
}

/// Parses the profiles of a configuration.
///
/// # Errors
/// A message that describes what is invalid.
pub fn read(config: &str) -> Result<Vec<Profile>, String> {
    let config = yaml::value(config).map_err(|error| error.to_string())?;
    only(&config, &FIELDS)?;
    let (version, kind) = (text(&config, "apiVersion")?, text(&config, "kind")?);
    if !(version.is_empty() || version.starts_with(GROUP)) || !["", KIND].contains(&kind) {
        return Err(format!("it must be a {KIND} of {GROUP}v1"));
    }
    if !list(&config, "extenders")?.is_empty() {
        return Err("extenders cannot be set: scheduler extenders are not supported".to_owned());
    }
    let mut profiles: Vec<Profile> = Vec::new();
    for profile in list(&config, "profiles")? {
        let profile = Profile::read(profile)?;
        if profiles.iter().any(|known| known.name == profile.name) {
            return Err(format!("two profiles have the name {:?}", profile.name));
        }
        profiles.push(profile);
    }
    Ok(profiles)
}

/// All profiles. The first is the default profile, which always exists.
#[derive(Clone, Debug)]
pub struct Profiles(Vec<Profile>);

impl Default for Profiles {
    fn default() -> Profiles {
        Profiles(vec![Profile::new(SCHEDULER_NAME)])
    }
}

impl Profiles {
    /// If two profiles have the same name, the later one wins.
    pub fn of(profiles: impl IntoIterator<Item = Profile>) -> Profiles {
        let mut all = Profiles::default();
        for profile in profiles {
            match all.0.iter_mut().find(|known| known.name == profile.name) {
                Some(known) => *known = profile,
                None => all.0.push(profile),
            }
        }
        all
    }

    /// The index of a pod's profile; `None` if the pod is for another scheduler.
    pub fn place_of(&self, pod: &Pod) -> Option<usize> {
        let name = pod.spec.as_ref().and_then(|spec| spec.scheduler_name.as_deref()).filter(|name| !name.is_empty());
        self.0.iter().position(|profile| &*profile.name == name.unwrap_or(SCHEDULER_NAME))
    }

    pub fn get(&self, place: usize) -> &Profile {
        self.0.get(place).unwrap_or(&self.0[0])
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::core::Snapshot;
    use crate::core::tests::{asking, cluster, node, with};

    const PACKING: &str = r#"
apiVersion: kubescheduler.config.k8s.io/v1
kind: KubeSchedulerConfiguration
profiles:
- schedulerName: packing
  plugins:
    score:
      disabled: [{name: PodTopologySpread}, {name: NodeResourcesBalancedAllocation}]
      enabled: [{name: NodeResourcesFit, weight: 5}]
  pluginConfig:
  - {name: NodeResourcesFit, args: {scoringStrategy: {type: MostAllocated}}}
"#;

    fn place(snapshot: &mut Snapshot, name: &str, scheduler: &str) -> Result<String, String> {
        let pod = with(asking(name, "1"), "/spec/schedulerName", json!(scheduler));
        let pod = with(pod, "/metadata/labels", json!({"app": scheduler}));
        let pod = snapshot.read(&serde_json::from_value(pod).unwrap());
        let node = snapshot.place(&pod).map_err(|why| why.to_string())?;
        snapshot.assume(&pod, node);
        Ok(snapshot.node_name(node).to_string())
    }

    #[test]
    fn concurrent_profiles_prefer_different_nodes() {
        let mut snapshot = cluster(&[node("a", "4", 9), node("b", "4", 9)]);
        snapshot.set_profiles(Profiles::of(read(PACKING).expect("read")));
        let mut names = |scheduler: &str| -> Vec<String> {
            (0..2).map(|at| place(&mut snapshot, &format!("{scheduler}-{at}"), scheduler).unwrap()).collect()
        };
        assert_eq!(names(SCHEDULER_NAME), ["a", "b"]);
        assert_eq!(names("packing"), ["a", "a"]);
    }

    #[test]
    fn scoring_function_chooses_among_feasible_nodes() {
        let on = |name: &str, disk: &str| with(node(name, "2", 9), "/metadata/labels/disk", json!(disk));
        let mut snapshot = cluster(&[on("a", "hdd"), on("b", "ssd"), on("c", "ssd"), on("d", "none")]);
        let choice: Choice = Arc::new(|offer: &Candidate<'_>| match offer.node_labels().get("disk")?.as_str() {
            "none" => panic!("no disk"),
            "ssd" if offer.free_cpu_milli() >= 2000 => Some(100),
            "ssd" => Some(50),
            _ => None,
        });
        snapshot.set_profiles(Profiles::of([Profile::choosing("mine", choice)]));
        let places: Vec<_> = (0..4).map(|at| place(&mut snapshot, &format!("p{at}"), "mine").unwrap()).collect();
        assert_eq!(places, ["b", "c", "b", "c"]);
        let why =
            "0/4 nodes are available: 2 Insufficient cpu, 2 node(s) were rejected by the profile's custom function.";
        assert_eq!(place(&mut snapshot, "more", "mine"), Err(why.to_owned()));
        assert_eq!(place(&mut snapshot, "other", SCHEDULER_NAME), Ok("a".to_owned()));
    }

    /// The configuration that `kube-scheduler --write-config-to` writes.
    #[test]
    fn kubernetes_defaults_may_be_set_explicitly() {
        let config = r"
profiles:
- schedulerName: default-scheduler
  plugins:
    bind: {}
    filter: {}
    multiPoint:
      enabled:
      - {name: PrioritySort, weight: 0}
      - {name: NodeUnschedulable, weight: 0}
      - {name: TaintToleration, weight: 3}
      - {name: NodeResourcesBalancedAllocation, weight: 1}
      - {name: DefaultBinder, weight: 0}
      - {name: NodeDeclaredFeatures, weight: 0}
    score: {}
  pluginConfig:
  - {name: DefaultPreemption, args: {kind: DefaultPreemptionArgs, minCandidateNodesAbsolute: 100, minCandidateNodesPercentage: 10}}
  - {name: DynamicResources, args: {bindingTimeout: 10m0s, filterTimeout: 10s, kind: DynamicResourcesArgs}}
  - {name: NodeAffinity, args: {apiVersion: kubescheduler.config.k8s.io/v1, kind: NodeAffinityArgs}}
  - name: NodeResourcesFit
    args: {scoringStrategy: {resources: [{name: cpu, weight: 1}, {name: memory, weight: 1}], type: LeastAllocated}}
";
        let profiles = read(config).expect("read");
        assert!(profiles[0].strategy.is_none());
        let balance = PLUGINS.iter().find(|plugin| plugin.name == "NodeResourcesBalancedAllocation").expect("known");
        assert_eq!((profiles[0].weight(balance), balance.weight), (1, 0));
    }

    #[test]
    fn a_function_sees_devices_too() {
        let with_gpus = |name: &str, count: &str| {
            let mut node = node(name, "4", 9);
            node["status"]["allocatable"]["example.com/gpu"] = json!(count);
            node
        };
        // The node that the pod fills.
        let choice: Choice = Arc::new(|offer: &Candidate<'_>| {
            let left = offer.free("example.com/gpu") - offer.asked("example.com/gpu");
            (offer.free("absent") == 0).then_some(if left == 0 { 100 } else { 0 })
        });
        let mut snapshot = cluster(&[with_gpus("a", "4"), with_gpus("b", "2")]);
        snapshot.set_profiles(Profiles::of([Profile::choosing("mine", choice)]));
        let mut pod = asking("p", "1");
        pod["spec"]["schedulerName"] = json!("mine");
        pod["spec"]["containers"][0]["resources"]["requests"]["example.com/gpu"] = json!("2");
        let pod = snapshot.read(&serde_json::from_value(pod).unwrap());
        let place = snapshot.place(&pod).map_err(|why| why.to_string());
        assert_eq!(place.map(|node| snapshot.node_name(node).to_string()), Ok("b".to_owned()));
    }

    #[test]
    fn unsupported_setting_is_named_in_the_error() {
        let fault = |profile: &str| read(&format!("profiles: [{profile}]")).expect_err("refused");
        let says = "the profile \"x\": plugins.filter cannot be set: the filters are the same for every pod";
        assert_eq!(fault("{schedulerName: x, plugins: {filter: {disabled: [{name: NodePorts}]}}}"), says);
        assert!(
            fault("{plugins: {score: {enabled: [{name: Nope}]}}}").contains("unknown plugin \"Nope\"; valid plugins:")
        );
        assert!(fault("{pluginConfig: [{name: NodeResourcesFit}]}").contains("LeastAllocated, MostAllocated or"));
        let hard = "{pluginConfig: [{name: InterPodAffinity, args: {hardPodAffinityWeight: 9}}]}";
        assert!(fault(hard).contains("hardPodAffinityWeight of \"InterPodAffinity\" cannot be set"));
        assert!(fault("{pluginConfig: [{name: Nope}]}").contains("unknown plugin \"Nope\""));
        assert!(read("profiles: [").is_err());
        for none in ["", "kind: KubeSchedulerConfiguration", "profiles:", "apiVersion: kubescheduler.config.k8s.io/v1"]
        {
            assert!(read(none).expect("none").is_empty(), "{none}");
        }
    }

    #[test]
    fn meaningless_config_is_rejected_as_in_kubernetes() {
        for (config, says) in [
            ("profiles: {a: b}", "profiles must be a list"),
            ("profile: []", "unknown field \"profile\"; valid fields: apiVersion, kind, "),
            ("packing", "\"packing\" must be a map"),
            ("kind: ConfigMap", "it must be a KubeSchedulerConfiguration of kubescheduler.config.k8s.io/v1"),
            ("extenders: [{urlPrefix: 'http://localhost'}]", "extenders cannot be set"),
            ("profiles: [{schedulerName: a}, {schedulerName: a}]", "two profiles have the name \"a\""),
            ("profiles: [{schedulerName: 5}]", "schedulerName must be a string"),
            ("profiles: [packing]", "\"packing\" must be a map"),
            ("profiles: [{plugin: {}}]", "unknown field \"plugin\""),
            ("profiles: [{plugins: [score]}]", "plugins must be a map"),
            ("profiles: [{plugins: {score: {enable: []}}}]", "plugins.score: unknown field \"enable\""),
            ("profiles: [{plugins: {score: {enabled: {}}}}]", "plugins.score: enabled must be a list"),
            (
                "profiles: [{plugins: {score: {disabled: [ImageLocality]}}}]",
                "must be a map with the fields name, weight",
            ),
            (
                "profiles: [{plugins: {score: {enabled: [{name: NodeResourcesFit, weight: '5'}]}}}]",
                "the weight of NodeResourcesFit must be a whole number, not \"5\"",
            ),
            ("profiles: [{pluginConfig: {}}]", "pluginConfig must be a list"),
            ("profiles: [{pluginConfig: [{name: NodeResourcesFit, args: []}]}]", "args must be a map"),
            (
                "profiles: [{pluginConfig: [{name: NodeResourcesFit, args: {ignoredResources: [a]}}]}]",
                "ignoredResources of \"NodeResourcesFit\" cannot be set",
            ),
        ] {
            let why = read(config).expect_err(config);
            assert!(why.contains(says) && !why.contains('\n'), "{why}");
        }
    }
}
