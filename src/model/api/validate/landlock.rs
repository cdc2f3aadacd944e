//! Validates Landlock annotations, with the rules that Kubernetes had for AppArmor annotations.

use serde_json::Value;

use super::{Causes, Path, items, text};
use crate::Object;
use crate::landlock::{Landlock, PREFIX};

pub fn has_container(spec: &Value, name: &str) -> bool {
    let lists = ["containers", "initContainers", "ephemeralContainers"];
    lists.iter().flat_map(|list| items(&spec[*list])).any(|container| text(container, "name") == name)
}

/// Validates the annotations at `path` of a new pod or a template. An unknown container name is an error, because a
/// typo would leave a container unconfined.
pub fn annotations(annotations: &Value, spec: &Value, path: Path<'_>, causes: &mut Causes) {
    for (key, value) in annotations.as_object().into_iter().flatten() {
        let Some(name) = key.strip_prefix(PREFIX) else { continue };
        if !has_container(spec, name) {
            causes.invalid(format_args!("{path}[{key}]"), &name.into(), "container not found");
        }
        rules(key, value, path, causes);
    }
}

fn rules(key: &str, value: &Value, path: Path<'_>, causes: &mut Causes) {
    if let Err(why) = Landlock::parse(value.as_str().unwrap_or_default()) {
        causes.invalid(format_args!("{path}[{key}]"), value, &format!("invalid Landlock rules: {why}"));
    }
}

/// An existing container's rules may not change. Rules for an ephemeral container may be added before the container is.
pub fn update(old: &Object, new: &Object, causes: &mut Causes) {
    let path = "metadata.annotations";
    let (before, after) = (&old["metadata"]["annotations"], &new["metadata"]["annotations"]);
    let keys = |of: &Value| -> Vec<String> { of.as_object().into_iter().flat_map(|all| all.keys().cloned()).collect() };
    let mut all = [keys(before), keys(after)].concat();
    all.sort();
    all.dedup();
    for key in all {
        let Some(name) = key.strip_prefix(PREFIX) else { continue };
        let (was, is) = (before.get(&key), after.get(&key));
        if was == is {
            continue;
        }
        if has_container(&old["spec"], name) {
            causes.forbidden(
                format_args!("{path}[{key}]"),
                "may not add, remove or update Landlock annotations of containers that exist",
            );
        } else if let Some(value) = is {
            rules(&key, value, &path, causes);
        }
    }
}
