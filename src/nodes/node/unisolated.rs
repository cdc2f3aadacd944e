//! Decides whether a container may start with `process` or `task`, the runtimes that do not isolate it.
//!
//! Such a container has the node's own user and privileges, and so have its probes, hooks and exec sessions. One that
//! asks for less is refused. Pure, except for [`Host::of`]. Called before each start, also of an ephemeral container.
use k8s_openapi::api::core::v1::{Container, Pod};
use nix::unistd::{getegid, geteuid};

use super::Agent;
use phalanx_api::runtime_class::{PROCESS, TASK};
use phalanx_pods::needs::{CANNOT_RUN_CONTAINERS, NO_IMAGE, handler, has_image};

const USER: &str = "phalanx.dev/user";

/// What happens to a pod with an image on a node that should run containers, but cannot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fallback {
    /// It waits.
    Refused,
    /// Its commands run on the machine with a warning, because an earlier version of the node ran them there.
    Kept,
}

impl Agent {
    /// Why pods with images wait on this node, if they do, and the remedy.
    #[doc(hidden)]
    pub fn no_containers(&self) -> Option<&str> {
        self.config.not_isolated.as_deref().filter(|_| self.node.options.fallback == Some(Fallback::Refused))
    }

    /// Returns what to do and why, if a container would be a plain process although nobody chose that.
    pub(crate) fn fallback_for(&self, runtime: &str, pod: &Pod, container: &Container) -> Option<(Fallback, String)> {
        // All containers of a pod wait together: a pod with one running process keeps this runtime forever.
        let expects_image = has_image(pod) || container.image.as_deref() != Some(NO_IMAGE);
        if runtime != PROCESS || handler(pod).is_some() || !expects_image {
            return None;
        }

        if let Some((fallback, why)) = self.node.options.fallback.zip(self.config.not_isolated.as_deref()) {
            return Some((fallback, format!("{CANNOT_RUN_CONTAINERS}{why}")));
        }

        let is_added = self.runtimes.default_name() != PROCESS && !has_image(pod);
        is_added.then(|| (Fallback::Refused, "this pod runs as plain processes; replace it to use an image".to_owned()))
    }
}

/// One of these runtimes on this node.
#[derive(Clone, Copy)]
pub(crate) struct Host {
    is_default: bool,
    is_offered: bool,
    has_image_policy: bool,
    uid: i64,
    gid: i64,
}

/// Why a container may not start. The message follows the runtime's name.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    #[error("is not enabled on this node; start the node with --allow-process-runtime")]
    NotOffered,
    #[error("runs no image that this node's image policy could check; use the runtime oci, or a node without a policy")]
    ImagePolicy,
    #[error(
        "runs as the node's user {uid}:{gid} and cannot apply {field}; use the runtime oci, or remove that setting"
    )]
    User { field: &'static str, uid: i64, gid: i64 },
    #[error("cannot apply {}; use the runtime oci, or remove those settings", .0.join(", "))]
    Protections(Vec<&'static str>),
}

impl Host {
    pub(crate) async fn of(agent: &Agent, runtime: &str) -> Self {
        let options = &agent.node.options;
        let has_image_policy = match &options.image_policy {
            Some(file) => tokio::fs::try_exists(file).await.unwrap_or(true),
            None => false,
        };
        Self {
            is_default: agent.runtimes.default_name() == runtime,
            is_offered: options.offers(runtime),
            has_image_policy,
            uid: geteuid().as_raw().into(),
            gid: getegid().as_raw().into(),
        }
    }

    /// Checks a container. If the node chose the runtime and not the pod, returns the protections that it runs without.
    pub(crate) fn admit(self, pod: &Pod, container: &Container) -> Result<Vec<&'static str>, Refusal> {
        // Tasks name their class only to find a node, and the level `restricted` makes them ask for protections.
        let is_chosen = handler(pod).is_some_and(|handler| handler != TASK || !self.is_default);
        if is_chosen && !self.is_offered {
            return Err(Refusal::NotOffered);
        }
        if self.has_image_policy {
            return Err(Refusal::ImagePolicy);
        }
        if let Some(field) = self.other_user(pod, container) {
            return Err(Refusal::User { field, uid: self.uid, gid: self.gid });
        }

        let missing = protections(pod, container);
        if is_chosen && !missing.is_empty() { Err(Refusal::Protections(missing)) } else { Ok(missing) }
    }

    /// The first setting that the node's user does not satisfy.
    fn other_user(self, pod: &Pod, container: &Container) -> Option<&'static str> {
        let shared = pod.spec.as_ref().and_then(|spec| spec.security_context.clone()).unwrap_or_default();
        let own = container.security_context.clone().unwrap_or_default();
        let conflicts = [
            ("runAsUser", own.run_as_user.or(shared.run_as_user).is_some_and(|uid| uid != self.uid)),
            ("runAsGroup", own.run_as_group.or(shared.run_as_group).is_some_and(|gid| gid != self.gid)),
            ("runAsNonRoot", own.run_as_non_root.or(shared.run_as_non_root) == Some(true) && self.uid == 0),
            (USER, pod.metadata.annotations.as_ref().is_some_and(|all| all.contains_key(USER))),
        ];
        conflicts.into_iter().find_map(|(field, conflicts)| conflicts.then_some(field))
    }
}

/// The settings of a container that need isolation.
fn protections(pod: &Pod, container: &Container) -> Vec<&'static str> {
    let spec = pod.spec.as_ref();
    let shared = spec.and_then(|spec| spec.security_context.clone()).unwrap_or_default();
    let own = container.security_context.clone().unwrap_or_default();
    let seccomp = own.seccomp_profile.or(shared.seccomp_profile);
    let apparmor = own.app_armor_profile.or(shared.app_armor_profile);
    let selinux = own.se_linux_options.or(shared.se_linux_options);

    let asked = [
        ("allowPrivilegeEscalation", own.allow_privilege_escalation == Some(false)),
        ("readOnlyRootFilesystem", own.read_only_root_filesystem == Some(true)),
        ("capabilities.drop", own.capabilities.and_then(|of| of.drop).is_some_and(|names| !names.is_empty())),
        ("seccompProfile", seccomp.is_some_and(|profile| profile.type_ != "Unconfined")),
        ("appArmorProfile", apparmor.is_some_and(|profile| profile.type_ != "Unconfined")),
        ("seLinuxOptions", selinux.is_some_and(|options| options != Default::default())),
        ("supplementalGroupsPolicy", shared.supplemental_groups_policy.as_deref() == Some("Strict")),
        ("hostUsers", spec.and_then(|spec| spec.host_users) == Some(false)),
    ];
    asked.into_iter().filter_map(|(field, is_asked)| is_asked.then_some(field)).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    const ROOT: Host = Host { is_default: true, is_offered: true, has_image_policy: false, uid: 0, gid: 0 };

    fn admit(host: Host, class: Option<&str>, shared: &Value, own: &Value) -> Result<Vec<&'static str>, Refusal> {
        let container = json!({"name": "c", "securityContext": own});
        let spec = json!({"runtimeClassName": class, "securityContext": shared, "containers": [container]});
        let pod: Pod = phalanx_api::typed_of(&json!({"spec": spec})).unwrap();
        host.admit(&pod, &pod.spec.as_ref().unwrap().containers[0])
    }

    #[test]
    fn a_container_never_runs_as_another_user_than_it_asks_for() {
        let none = json!({});
        for (field, value) in [("runAsUser", json!(7)), ("runAsGroup", json!(8)), ("runAsNonRoot", json!(true))] {
            let asked = json!({field: value});
            for (shared, own) in [(&asked, &none), (&none, &asked)] {
                assert_eq!(admit(ROOT, None, shared, own), Err(Refusal::User { field, uid: 0, gid: 0 }));
                assert_eq!(admit(Host { uid: 7, gid: 8, ..ROOT }, None, shared, own), Ok(vec![]));
            }
        }
        assert_eq!(admit(ROOT, None, &json!({"runAsUser": 7}), &json!({"runAsUser": 0})), Ok(vec![]));
    }

    #[test]
    fn other_protections_are_refused_if_the_pod_chose_the_runtime() {
        let shared = json!({"seccompProfile": {"type": "RuntimeDefault"}});
        let own = json!({"readOnlyRootFilesystem": true, "capabilities": {"drop": ["ALL"]}});
        let fields = vec!["readOnlyRootFilesystem", "capabilities.drop", "seccompProfile"];

        for (host, class) in [(ROOT, "process"), (Host { is_default: false, ..ROOT }, "task")] {
            assert_eq!(admit(host, Some(class), &shared, &own), Err(Refusal::Protections(fields.clone())));
        }
        for class in [None, Some("task")] {
            assert_eq!(admit(ROOT, class, &shared, &own), Ok(fields.clone()));
        }
    }
}
