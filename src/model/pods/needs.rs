//! Capabilities that a pod needs and that some nodes lack, mostly because their agent does not run as root.
//!
//! Pure. Nodes report what they lack as conditions, and a pod that needs it is scheduled elsewhere.
use k8s_openapi::api::core::v1::{NodeCondition, Pod, PodSpec};

use phalanx_api::{landlock, runtime_class};

/// The runtime to which these needs apply. The other runtimes do not isolate containers.
const ISOLATING: &str = "oci";

/// Lower ports are privileged.
const PORTS_FROM: i32 = 1024;

/// The image of a container that has none, and expects to be a plain process.
pub const NO_IMAGE: &str = "none";
/// The reason of `PodsIsolated=False` on a node whose pods wait unless they choose to be plain processes.
pub const NO_CONTAINERS: &str = "NoContainers";
/// The label that is `false` on such a node.
pub const CONTAINERS_LABEL: &str = "runtime.phalanx.dev/oci";
/// Begins the message of a container that waits there. The cause and the remedy follow.
pub const CANNOT_RUN_CONTAINERS: &str = "this node cannot run containers: ";
/// The reason for such a node in a FailedScheduling message.
pub const NO_CONTAINERS_REFUSAL: &str = "node(s) could not run containers (condition PodsIsolated)";

/// Whether a container or an init container of the pod names an image, and so expects a file system of its own.
pub fn has_image(pod: &Pod) -> bool {
    let Some(spec) = &pod.spec else { return false };
    let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    containers.any(|container| container.image.as_deref() != Some(NO_IMAGE))
}

/// The runtime handler of a pod: the name of its RuntimeClass, unless the control plane has resolved the class to
/// another handler.
pub fn handler(pod: &Pod) -> Option<&str> {
    let found = pod.metadata.annotations.as_ref().and_then(|all| all.get(runtime_class::HANDLER));
    let handler = found.or(pod.spec.as_ref()?.runtime_class_name.as_ref())?;
    Some(handler.as_str()).filter(|handler| !handler.is_empty())
}

/// A capability that a node may lack.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Need {
    /// Containers whose user is not root.
    Users,
    /// Access to the host: its devices, namespaces or privileged ports.
    Machine,
    /// Containers confined by Landlock.
    Landlock,
}

impl Need {
    pub const ALL: [Self; 3] = [Self::Users, Self::Machine, Self::Landlock];

    /// The type of the condition that is `False` on nodes without it.
    pub fn condition(self) -> &'static str {
        match self {
            Self::Users => "PodsHaveUsers",
            Self::Machine => "PodsReachMachine",
            Self::Landlock => "PodsHaveLandlock",
        }
    }

    /// The reason in a FailedScheduling message. It follows the number of nodes.
    pub fn refusal(self) -> &'static str {
        match self {
            Self::Users => "node(s) could run containers only as root (condition PodsHaveUsers)",
            Self::Machine => {
                "node(s) could not provide host privileges, host namespaces or privileged ports \
                 (condition PodsReachMachine)"
            }
            Self::Landlock => "node(s) could not confine containers by Landlock (condition PodsHaveLandlock)",
        }
    }

    /// The capabilities that a node with these conditions lacks.
    pub fn lacking(conditions: &[NodeCondition]) -> Vec<Self> {
        let lacks = |need: &Self| conditions.iter().any(|of| of.type_ == need.condition() && of.status == "False");
        Self::ALL.into_iter().filter(lacks).collect()
    }

    /// The capabilities that a pod needs.
    pub fn of(pod: &Pod) -> Vec<Self> {
        let Some(spec) = &pod.spec else { return Vec::new() };
        if !matches!(handler(pod), None | Some(ISOLATING)) {
            return Vec::new();
        }
        Self::ALL.into_iter().filter(|need| need.is_in(pod, spec)).collect()
    }

    fn is_in(self, pod: &Pod, spec: &PodSpec) -> bool {
        let shared = spec.security_context.as_ref();
        let mut containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
        match self {
            Self::Users => {
                let other = |id: Option<i64>| id.is_some_and(|id| id != 0);
                shared.is_some_and(|of| {
                    let groups = of.supplemental_groups.iter().flatten().any(|group| *group != 0);
                    groups || other(of.run_as_user) || other(of.run_as_group) || other(of.fs_group)
                }) || containers.any(|container| {
                    let own = container.security_context.as_ref();
                    own.is_some_and(|of| other(of.run_as_user) || other(of.run_as_group))
                })
            }
            Self::Machine => {
                let shares = [spec.host_network, spec.host_pid, spec.host_ipc].contains(&Some(true));
                let privileged = containers.any(|container| {
                    container.security_context.as_ref().and_then(|of| of.privileged) == Some(true)
                        || container
                            .ports
                            .iter()
                            .flatten()
                            .any(|port| port.host_port.is_some_and(|port| (1..PORTS_FROM).contains(&port)))
                });
                shares || spec.host_users == Some(false) || privileged
            }
            Self::Landlock => {
                pod.metadata.annotations.iter().flatten().any(|(name, _)| name.starts_with(landlock::PREFIX))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn pod_requests_derive_from_container_requests() {
        let needs = |mut spec: Value, container: Value| {
            let mut containers = json!([{"name": "c"}]);
            containers[0].as_object_mut().unwrap().extend(container.as_object().unwrap().clone());
            spec["containers"] = containers;
            Need::of(&serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap())
        };
        assert_eq!(needs(json!({}), json!({"ports": [{"containerPort": 80}]})), []);
        assert_eq!(needs(json!({"securityContext": {"runAsUser": 0}}), json!({})), []);
        assert_eq!(needs(json!({"securityContext": {"fsGroup": 7}}), json!({})), [Need::Users]);
        assert_eq!(
            needs(json!({}), json!({"securityContext": {"runAsUser": 7, "privileged": true}})),
            [Need::Users, Need::Machine]
        );
        assert_eq!(needs(json!({"hostNetwork": true}), json!({})), [Need::Machine]);
        assert_eq!(needs(json!({}), json!({"ports": [{"containerPort": 80, "hostPort": 80}]})), [Need::Machine]);
        assert_eq!(needs(json!({}), json!({"ports": [{"containerPort": 80, "hostPort": 8080}]})), []);
        let confined =
            json!({"metadata": {"annotations": {"landlock.phalanx.dev/c": "write=/tmp"}}, "spec": {"containers": []}});
        assert_eq!(Need::of(&serde_json::from_value(confined).unwrap()), [Need::Landlock]);
        let process = json!({"hostNetwork": true, "runtimeClassName": "process"});
        assert_eq!(needs(process, json!({})), [], "it shares all of the machine anyway");
    }
}
