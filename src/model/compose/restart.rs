//! What follows when a service's container exits.
//!
//! Success is final, unless the file or Swarm's default asks for a restart. A failure is always retried, except by a
//! Job, which is the only workload that can give up.

use serde_json::Value;

use crate::Error;
use crate::key::Key;
use crate::project::{Project, Service, name};
use crate::workload::{COMPLETED, replicas};

/// The pod annotation by which containers stay stopped after success. Up to 0.1.11, only `on-failure` set it.
pub(crate) const MAY_COMPLETE: &str = "phalanx.dev/may-complete";
/// The keys of `deploy` that bring Swarm's default with them, which is to restart always.
const SWARM_KEYS: [&str; 4] = ["mode", "replicas", "restart_policy", "update_config"];
const UNLIMITED: u32 = i32::MAX.unsigned_abs();

/// How a container is restarted.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Restart {
    Always,
    OnFailure,
    /// The file asks for no restart. A failure is healed all the same, because a lost node looks like one.
    Unasked,
    /// It is a task, with this many retries.
    Job(u32),
}

/// What the file asks for.
#[derive(Clone, Copy)]
enum Policy {
    Always,
    Retries(u32),
}

impl Restart {
    pub fn of(project: &Project, service: &Service) -> Result<Self, Error> {
        let key = &service.key;
        let deploy = key.get("deploy");
        let replicas = replicas(key)?;
        let dependencies = project.services.iter().flat_map(|other| &other.dependencies);
        let awaited = Vec::from_iter(dependencies.filter(|on| on.service == service.written));
        let must_end = awaited.iter().any(|on| on.condition == COMPLETED) || deploy.value["mode"] == "replicated-job";
        let is_shared = !service.guests.is_empty() || service.name != name(service.written);
        let (written, policy) = policy(key, must_end)?;

        if must_end {
            return match policy {
                _ if replicas.is_none() => Err(deploy.get("mode").error("a global service never completes")),
                _ if is_shared => Err(key.error("a service that shares its network with another never completes")),
                None => Ok(Self::Job(0)),
                Some(Policy::Retries(most)) => Ok(Self::Job(most)),
                Some(Policy::Always) => {
                    written.warn("ignored: the service must complete, so it is retried only if it fails");
                    Ok(Self::Job(UNLIMITED))
                }
            };
        }

        // A Job would stay down after the loss of its node, and has no rolling update.
        let is_kept_up = ["ports", "expose", "healthcheck"].iter().any(|name| key.value.get(name).is_some())
            || replicas != Some(1)
            || deploy.value.get("update_config").is_some()
            || is_shared;

        Ok(match policy {
            Some(Policy::Retries(_)) if !service.guests.is_empty() => {
                written.warn("ignored: other services use its network, so it is restarted whenever it exits");
                Self::Always
            }
            None if SWARM_KEYS.iter().all(|name| deploy.value[*name].is_null()) => Self::Unasked,
            None | Some(Policy::Always) => Self::Always,
            Some(Policy::Retries(UNLIMITED)) => Self::OnFailure,
            Some(Policy::Retries(0)) if is_kept_up => {
                written.warn("the service stays stopped after exit code 0, but is restarted whenever it fails");
                Self::Unasked
            }
            Some(Policy::Retries(most @ 1..)) if is_kept_up || !awaited.is_empty() => {
                written.warn(format!(
                    "the limit of {most} attempts is ignored: the service is restarted whenever it fails"
                ));
                Self::OnFailure
            }
            Some(Policy::Retries(most)) => Self::Job(most),
        })
    }
}

/// Reads the policy, and returns its key too.
fn policy<'a>(service: &Key<'a>, must_end: bool) -> Result<(Key<'a>, Option<Policy>), Error> {
    let swarms = service.get("deploy").get("restart_policy").map()?;
    let key = swarms.get("condition").or(service.get("restart"));
    let mut policy = key.parsed("no, always, on-failure or unless-stopped", |text| match text {
        "no" | "none" | "false" => Some(Policy::Retries(0)),
        "on-failure" => Some(Policy::Retries(UNLIMITED)),
        "always" | "unless-stopped" | "any" => Some(Policy::Always),
        _ => text.strip_prefix("on-failure:")?.parse().ok().map(Policy::Retries),
    })?;

    if matches!((policy, must_end), (Some(Policy::Retries(UNLIMITED)), _) | (Some(Policy::Always), true)) {
        policy = swarms.get("max_attempts").count()?.map(Policy::Retries).or(policy);
    }
    Ok((key, policy))
}

/// Records in a pod template which of its containers stay stopped after success.
pub(crate) fn mark(project: &Project, service: &Service, template: &mut Value) -> Result<(), Error> {
    // The file's `labels` or `annotations` may have set it.
    if marked(template).is_some() {
        return Ok(());
    }

    // The host of a shared pod is not among its `containers`.
    let members = if service.guests.is_empty() { std::slice::from_ref(service) } else { &service.guests[..] };
    let mut lasting = Vec::new();
    for (index, member) in members.iter().enumerate() {
        if Restart::of(project, member)? == Restart::Always {
            lasting.push(index);
        }
    }

    // "false" tells a file that asks for restarts from a workload of an earlier version.
    let may_complete = lasting.len() < members.len();
    template["metadata"]["annotations"][MAY_COMPLETE] = may_complete.to_string().into();
    for index in lasting.into_iter().filter(|_| may_complete) {
        template["spec"]["containers"][index]["restartPolicy"] = "Always".into();
    }
    Ok(())
}

/// Undoes [`mark`].
pub(crate) fn unmark(template: &mut Value) {
    if let Some(Value::Object(annotations)) = template.pointer_mut("/metadata/annotations") {
        annotations.remove(MAY_COMPLETE);
    }

    let containers = template.pointer_mut("/spec/containers").and_then(Value::as_array_mut);
    for container in containers.into_iter().flatten().filter_map(Value::as_object_mut) {
        container.remove("restartPolicy");
    }
}

/// Whether a pod or its template may complete, or `None` if it has no [`mark`].
pub(crate) fn marked(pod: &Value) -> Option<bool> {
    pod["metadata"]["annotations"][MAY_COMPLETE].as_str()?.parse().ok()
}
