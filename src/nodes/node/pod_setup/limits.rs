//! Reports resource limits that cannot have the intended effect, because they lack a unit or the node ignores them.
use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use phalanx_api::cause::Cause;
use phalanx_pods::requests::whole;
use phalanx_runtime::RuntimeError;
use phalanx_runtime::privileges::Feature;

use super::Base;
use crate::EventType;
use crate::disk::containers;

/// The kernel needs more than this for a container's first process.
const MEMORY_BYTES_MIN: i64 = 64 << 10;

impl Base {
    /// Fails with advice where the kernel would fail without any.
    pub(super) fn check_memory_limits(&self) -> Result<(), RuntimeError> {
        let is_enforced = self.agent.config.privileges.lack(Feature::Limits).is_none();
        match too_little_memory(&self.present()) {
            Some(why) if is_enforced => Err(RuntimeError::Config(Cause::MemoryLimitTooLow.mark(&why))),
            _ => Ok(()),
        }
    }

    pub(super) fn warn_of_ignored_limits(&self) {
        let Some(why) = self.agent.config.privileges.lack(Feature::Limits) else { return };
        if limits(&self.pod, "cpu").chain(limits(&self.pod, "memory")).next().is_some() {
            let message = format!("This node does not enforce all resource limits: {why}");
            self.agent.recorder.pod(&self.pod, None, EventType::Warning, "LimitsNotEnforced", message);
        }
    }
}

/// The limits of a resource, each with its container's name, or `None` for that of the whole pod.
fn limits<'a>(pod: &'a Pod, resource: &'a str) -> impl Iterator<Item = (Option<&'a String>, &'a Quantity)> {
    let own = containers(pod).map(|container| (Some(&container.name), &container.resources));
    let all = own.chain(pod.spec.iter().map(|spec| (None, &spec.resources)));
    all.filter_map(move |(name, resources)| Some((name, resources.as_ref()?.limits.as_ref()?.get(resource)?)))
}

fn too_little_memory(pod: &Pod) -> Option<String> {
    let (name, Quantity(limit)) = limits(pod, "memory").find(|(_, of)| (1..MEMORY_BYTES_MIN).contains(&whole(of)))?;
    let owner = name.map_or_else(|| "the pod".to_owned(), |name| format!("container {name:?}"));
    let unit = if limit.ends_with('m') { "m means thousandths of a byte" } else { "it counts bytes" };
    let number = limit.trim_end_matches(char::is_alphabetic);

    Some(format!(
        "{owner} has the memory limit {limit}, which is too little to start a program ({unit}); did you mean {number}Mi?"
    ))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_memory_limit_in_the_wrong_unit_gets_advice() {
        for (limit, advice) in [("128m", Some("128Mi?")), ("512", Some("512Mi?")), ("4Mi", None), ("0", None)] {
            let container = json!({"name": "c", "resources": {"limits": {"memory": limit}}});
            let pod = phalanx_api::typed_of(&json!({"spec": {"containers": [container]}})).unwrap();
            assert_eq!(too_little_memory(&pod).as_deref().and_then(|why| why.rsplit(' ').next()), advice);
        }
    }
}
