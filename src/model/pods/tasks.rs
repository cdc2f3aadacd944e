//! The tasks that a node advertises, the tasks that a pod needs, and whether the two match.
//!
//! Pure. A task is a function of the program that embeds a node, and a container names it as `task/NAME[:VERSION]`.
//! That is also a valid image name, so for a pod without a RuntimeClass it means a task only in a cluster where some
//! node would run it as one.
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Container, Node, Pod, PodSpec};

use crate::needs::handler;

/// The name of the runtime, and of the RuntimeClass that selects it.
pub const RUNTIME: &str = "task";
/// The node annotation with the names of its tasks, separated by commas.
pub const NAMES: &str = "phalanx.dev/tasks";
/// The node annotation with the version of its tasks.
pub const VERSION: &str = "phalanx.dev/task-version";
/// The node annotation that is `true` if the node runs nothing but its tasks.
pub const ONLY_TASKS: &str = "phalanx.dev/only-tasks";
/// The node label with the runtime of pods that have no RuntimeClass.
const DEFAULT_RUNTIME: &str = "phalanx.dev/runtime";
const IMAGE_PREFIX: &str = "task/";

/// What a node advertises. The default describes a node without tasks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct NodeTasks {
    pub names: BTreeSet<String>,
    pub version: Option<String>,
    pub only_tasks: bool,
    /// Whether pods without a RuntimeClass run as tasks.
    pub is_default: bool,
}

impl NodeTasks {
    pub fn of(node: &Node) -> Self {
        let annotation = |key: &str| node.metadata.annotations.as_ref().and_then(|all| all.get(key));
        let names = annotation(NAMES).into_iter().flat_map(|names| names.split(','));
        let runtime = node.metadata.labels.as_ref().and_then(|all| all.get(DEFAULT_RUNTIME));
        Self {
            names: names.filter(|name| !name.is_empty()).map(str::to_owned).collect(),
            version: annotation(VERSION).cloned(),
            only_tasks: annotation(ONLY_TASKS).is_some_and(|value| value == "true"),
            is_default: runtime.is_some_and(|runtime| runtime == RUNTIME),
        }
    }

    /// Replaces what the node advertises, and keeps its other annotations.
    pub fn write_to(&self, node: &mut Node) {
        let mut annotations: BTreeMap<String, String> = node.metadata.annotations.take().unwrap_or_default();
        let has_tasks = !self.names.is_empty();
        let names: Vec<&str> = self.names.iter().map(String::as_str).collect();
        for (key, value) in [
            (NAMES, has_tasks.then(|| names.join(","))),
            (VERSION, self.version.clone().filter(|_| has_tasks)),
            (ONLY_TASKS, self.only_tasks.then(|| "true".to_owned())),
        ] {
            annotations.remove(key);
            annotations.extend(value.map(|value| (key.to_owned(), value)));
        }
        node.metadata.annotations = Some(annotations).filter(|all| !all.is_empty());
    }

    /// Whether this node makes `task/NAME` mean a task for pods without a RuntimeClass.
    pub fn claims_images(&self) -> bool {
        self.is_default && !self.names.is_empty()
    }

    /// Returns why the node cannot run the pod, if it cannot. `images_are_tasks` is set if any node of the cluster
    /// [claims the images](Self::claims_images).
    pub fn mismatch(&self, pod: &PodTasks, images_are_tasks: bool) -> Option<Mismatch> {
        let is_task_pod = !pod.tasks.is_empty() && (pod.has_class || images_are_tasks);
        if self.only_tasks && (!is_task_pod || pod.has_others) {
            return Some(Mismatch::OnlyTasks);
        }
        pod.tasks.iter().filter(|_| is_task_pod).find_map(|(name, tag)| {
            if !self.names.contains(name) || !(pod.has_class || self.is_default) {
                return Some(Mismatch::Task(name.clone()));
            }
            let version = tag.as_ref().filter(|tag| !self.has_version(tag))?;
            Some(Mismatch::Version { task: name.clone(), version: version.clone() })
        })
    }

    /// Whether an image with this tag may run on the node.
    pub fn has_version(&self, tag: &str) -> bool {
        tag == "latest" || self.version.as_deref().is_none_or(|version| version == tag)
    }
}

/// The tasks that a pod's images name. The default describes a pod that names none.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PodTasks {
    /// The name and the tag of each task.
    pub tasks: Vec<(String, Option<String>)>,
    /// Whether the pod's RuntimeClass selects the task runtime.
    pub has_class: bool,
    /// Whether some container has another kind of image.
    pub has_others: bool,
}

impl PodTasks {
    /// `handler` is the pod's [runtime handler](handler).
    pub fn of(spec: &PodSpec, handler: Option<&str>) -> Self {
        if handler.is_some_and(|handler| handler != RUNTIME) {
            return Self::default();
        }
        let containers = || spec.init_containers.iter().flatten().chain(&spec.containers);
        let named = containers().filter_map(task_of);
        // A name with a variable is known only on the node.
        let known = named.filter(|(name, _)| !name.contains("$("));
        Self {
            tasks: known.map(|(name, tag)| (name.to_owned(), tag.map(str::to_owned))).collect(),
            has_class: handler.is_some(),
            has_others: containers().any(|container| task_of(container).is_none()),
        }
    }
}

/// Whether the pod runs inside the process of `node`, to which it is bound.
pub fn is_task(pod: &Pod, node: &Node) -> bool {
    handler(pod).map_or_else(|| NodeTasks::of(node).is_default, |handler| handler == RUNTIME)
}

/// Returns the task and the tag of a container whose image is `task/NAME[:VERSION]`. A command overrides the name.
pub fn task_of(container: &Container) -> Option<(&str, Option<&str>)> {
    let image = container.image.as_deref()?.strip_prefix(IMAGE_PREFIX)?;
    let (name, tag) = image.split_once(':').map_or((image, None), |(name, tag)| (name, Some(tag)));
    Some((container.command.iter().flatten().next().map_or(name, String::as_str), tag))
}

/// Why a node cannot run a pod. Later variants are closer to a match.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Mismatch {
    /// The node does not have this task.
    Task(String),
    /// The node runs only tasks, and the pod has other containers.
    OnlyTasks,
    /// The node has the task, but not in this version.
    Version { task: String, version: String },
}

impl Mismatch {
    /// The reason in a FailedScheduling message. It follows the number of nodes.
    pub fn refusal(&self) -> String {
        match self {
            Self::Task(task) => format!("node(s) didn't have the task {task}"),
            Self::OnlyTasks => "node(s) could run only tasks".to_owned(),
            Self::Version { task, version } => format!("node(s) didn't have version {version} of the task {task}"),
        }
    }

    /// What a user can do. It follows "What would help:".
    pub fn remedy(&self) -> String {
        match self {
            Self::Task(task) => format!("start a node whose program registers the task {task}, or correct the image"),
            Self::OnlyTasks => {
                "add a node that runs containers with `phalanx agent`, or use only images named task/NAME".to_owned()
            }
            Self::Version { task, version } => {
                format!("start a node with version {version} of the program, or use the image task/{task}")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(annotations: Value) -> Node {
        let metadata = json!({"labels": {DEFAULT_RUNTIME: RUNTIME}, "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata})).unwrap()
    }

    fn pod(images: &[&str], handler: Option<&str>) -> PodTasks {
        let containers: Vec<Value> = images.iter().map(|image| json!({"name": "c", "image": image})).collect();
        PodTasks::of(&serde_json::from_value(json!({"containers": containers})).unwrap(), handler)
    }

    #[test]
    fn pod_matches_a_node_with_all_its_tasks_in_its_version() {
        let member = NodeTasks::of(&node(json!({NAMES: "a,b", VERSION: "2", ONLY_TASKS: "true"})));
        let unversioned = NodeTasks::of(&node(json!({NAMES: "a"})));
        let plain = NodeTasks::default();
        let missing = |task: &str| Some(Mismatch::Task(task.to_owned()));
        let old = Some(Mismatch::Version { task: "a".to_owned(), version: "1".to_owned() });
        for (node, images, handler, expected) in [
            (&member, vec!["task/a", "task/b:2", "task/a:latest"], None, None),
            (&member, vec!["task/a", "task/c"], None, missing("c")),
            (&member, vec!["task/a:1"], None, old),
            (&member, vec!["nginx"], None, Some(Mismatch::OnlyTasks)),
            (&member, vec!["task/a", "nginx"], None, Some(Mismatch::OnlyTasks)),
            (&member, vec!["task/a"], Some("oci"), Some(Mismatch::OnlyTasks)),
            (&unversioned, vec!["task/a:1", "none"], None, None),
            (&unversioned, vec!["none"], Some(RUNTIME), None),
            (&plain, vec!["task/a"], None, missing("a")),
            (&plain, vec!["task/a"], Some("oci"), None),
        ] {
            assert_eq!(node.mismatch(&pod(&images, handler), true), expected, "{images:?} {handler:?}");
        }
        assert_eq!(plain.mismatch(&pod(&["task/a"], None), false), None, "an ordinary image");
        assert_eq!(plain.mismatch(&pod(&["task/a"], Some(RUNTIME)), false), missing("a"));
    }

    #[test]
    fn a_pod_is_a_task_by_its_class_or_else_by_its_node() {
        let nodes = [node(json!({})), Node::default()];
        for (class, expected) in
            [(Some(RUNTIME), [true, true]), (Some("process"), [false, false]), (None, [true, false])]
        {
            let pod = serde_json::from_value(json!({"spec": {"runtimeClassName": class, "containers": []}})).unwrap();
            assert_eq!(nodes.each_ref().map(|node| is_task(&pod, node)), expected, "{class:?}");
        }
    }

    #[test]
    fn command_overrides_the_task_of_the_image() {
        let container = json!({"name": "c", "image": "task/a:1", "command": ["b", "--fast"]});
        assert_eq!(task_of(&serde_json::from_value(container).unwrap()), Some(("b", Some("1"))));
    }

    #[test]
    fn node_replaces_only_its_own_annotations() {
        let mut known = node(json!({NAMES: "a", VERSION: "1", ONLY_TASKS: "true", "team": "x"}));
        NodeTasks::of(&node(json!({NAMES: "c,b", VERSION: "2", "team": "y"}))).write_to(&mut known);
        assert_eq!(known, node(json!({NAMES: "b,c", VERSION: "2", "team": "x"})));
        NodeTasks::default().write_to(&mut known);
        assert_eq!(known, node(json!({"team": "x"})));
    }
}
