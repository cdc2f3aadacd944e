//! Validates the resource names and amounts of containers, pods and nodes.

use std::collections::HashSet;

use serde_json::Value;

use super::{Causes, Path, items, names, text};
use crate::fields::entries;
use crate::quantity::Quantity;

/// The standard resources of quotas and nodes, besides those of containers.
const COUNTED: [&str; 17] = [
    "configmaps",
    "limits.cpu",
    "limits.ephemeral-storage",
    "limits.memory",
    "persistentvolumeclaims",
    "pods",
    "replicationcontrollers",
    "requests.cpu",
    "requests.ephemeral-storage",
    "requests.memory",
    "requests.storage",
    "resourcequotas",
    "secrets",
    "services",
    "services.loadbalancers",
    "services.nodeports",
    "storage",
];
const OF_CONTAINERS: [&str; 3] = ["cpu", "memory", "ephemeral-storage"];
const HUGE_PAGES: &str = "hugepages-";

/// The owner of a resource list. Each allows different resource names.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Of {
    Container,
    Pod,
}

fn is_native(name: &str) -> bool {
    !name.contains('/') || name.contains("kubernetes.io/")
}

/// Whether this is an extended resource such as `example.com/gpu`, which is integral and cannot be overcommitted.
pub fn is_extended(name: &str) -> bool {
    !is_native(name) && !name.starts_with("requests.") && names::qualified_name(&format!("requests.{name}")).is_ok()
}

pub fn name_of(of: Of, name: &str, path: Path<'_>, causes: &mut Causes) {
    let value = || Value::from(name);
    if let Err(why) = names::qualified_name(name) {
        return causes.invalid(path, &value(), &why);
    }
    let of_containers = OF_CONTAINERS.contains(&name) || name.starts_with(HUGE_PAGES);
    let plain = !name.contains('/');
    if plain && !of_containers && !COUNTED.contains(&name) && !name.starts_with("requests.hugepages-") {
        causes.invalid(path, &value(), "must be a standard resource type or fully qualified");
    }
    match of {
        Of::Pod => {
            if !matches!(name, "cpu" | "memory") && !name.starts_with(HUGE_PAGES) {
                causes.not_supported(path, name, &["cpu", "hugepages-", "memory"]);
            }
        }
        Of::Container if plain && !of_containers => {
            causes.invalid(path, &value(), "must be a standard resource for containers");
        }
        Of::Container if !is_native(name) && !is_extended(name) => {
            causes.invalid(path, &value(), "doesn't follow extended resource name standard");
        }
        Of::Container => {}
    }
}

/// Validates a resource amount. Some resources allow only integers.
pub fn amount(name: &str, value: &Value, path: Path<'_>, causes: &mut Causes) {
    let Ok(amount) = Quantity::from_value(value) else { return };
    if amount.is_negative() {
        causes.invalid(path, value, "must be greater than or equal to 0");
    }
    let objects =
        COUNTED.contains(&name) && name != "storage" && !name.starts_with("limits.") && !name.starts_with("requests.");
    if (objects || is_extended(name)) && !amount.is_whole() {
        causes.invalid(path, value, "must be an integer");
    }
    if let Some(page) = name.strip_prefix(HUGE_PAGES).and_then(|size| Quantity::parse(size).ok())
        && (page.value() <= 0 || amount.value() % page.value() != 0)
    {
        causes.invalid(path, value, &format!("{amount} is not positive integer multiple of {name}"));
    }
}

/// Validates the `resources` of a container or pod. `claims` are the names of the pod's resource claims.
pub fn requirements(resources: &Value, of: Of, claims: &HashSet<&str>, path: Path<'_>, causes: &mut Causes) {
    let (limits, requests) = (entries(&resources["limits"]), entries(&resources["requests"]));
    for (list, amounts) in [("limits", limits), ("requests", requests)] {
        for (name, value) in amounts {
            let path = format_args!("{path}.{list}[{name}]");
            name_of(of, name, &path, causes);
            amount(name, value, &path, causes);
        }
    }
    for (name, request) in requests {
        let shared = is_native(name) && !name.starts_with(HUGE_PAGES);
        let Some(limit) = limits.get(name) else {
            if !shared {
                causes.required(format_args!("{path}.limits"), "Limit must be set for non overcommitable resources");
            }
            continue;
        };
        let (Ok(want), Ok(most)) = (Quantity::from_value(request), Quantity::from_value(limit)) else { continue };
        let (field, shown) = (format_args!("{path}.requests"), || Value::from(want.to_string()));
        if !shared && want != most {
            causes.invalid(field, &shown(), &format!("must be equal to {name} limit of {most}"));
        } else if want > most {
            causes.invalid(field, &shown(), &format!("must be less than or equal to {name} limit of {most}"));
        }
    }
    let any = |is: fn(&str) -> bool| limits.keys().chain(requests.keys()).any(|name| is(name));
    if any(|name| name.starts_with(HUGE_PAGES)) && !any(|name| matches!(name, "cpu" | "memory")) {
        causes.forbidden(path, "HugePages require cpu or memory");
    }
    device_claims(&resources["claims"], claims, &format_args!("{path}.claims"), causes);
}

fn device_claims(of: &Value, known: &HashSet<&str>, path: Path<'_>, causes: &mut Causes) {
    let (mut seen, mut named) = (HashSet::new(), HashSet::new());
    for (at, claim) in items(of).iter().enumerate() {
        let field = format_args!("{path}[{at}]");
        let (name, request) = (text(claim, "name"), text(claim, "request"));
        if name.is_empty() {
            causes.required(field, "");
            continue;
        }
        causes.form(format_args!("{field}.request"), request, names::dns_label);
        // A reference to a whole claim covers all its requests.
        let whole = if request.is_empty() { !named.insert(name) } else { seen.contains(&(name, "")) };
        if !seen.insert((name, request)) || whole {
            let shown = if request.is_empty() { name.to_owned() } else { format!("{name}/{request}") };
            causes.duplicate(field, &shown.into());
        }
        named.insert(name);
        if !known.contains(name) {
            let mut names: Vec<&str> = known.iter().copied().collect();
            names.sort();
            let among = if names.is_empty() { " which is empty".to_owned() } else { format!(": {}", names.join(", ")) };
            let why = format!("Not found: {name:?}: must be one of the names in pod.spec.resourceClaims{among}");
            causes.push("FieldValueNotFound", field, why);
        }
    }
}

/// The peak request of a pod's containers for a resource: the containers plus sidecars, or an init container plus the
/// sidecars before it. `None` if none requests it.
pub fn asked_by_containers(spec: &Value, resource: &str) -> Option<Quantity> {
    let request = |container: &Value| {
        let resources = &container["resources"];
        let amount = resources["requests"].get(resource).or(resources["limits"].get(resource))?;
        Quantity::from_value(amount).ok()
    };
    let (mut running, mut most, mut any) = (Quantity::ZERO, Quantity::ZERO, false);
    for container in items(&spec["initContainers"]) {
        let amount = request(container);
        any |= amount.is_some();
        let with_it = running.plus(&amount.unwrap_or(Quantity::ZERO));
        most = most.max(with_it);
        if text(container, "restartPolicy") == "Always" {
            running = with_it;
        }
    }
    for amount in items(&spec["containers"]).iter().filter_map(request) {
        any = true;
        running = running.plus(&amount);
    }
    any.then(|| most.max(running))
}

/// Validates pod-level `resources` against those of the containers.
pub fn of_pod(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let resources = &spec["resources"];
    if resources.is_null() {
        return;
    }
    let field = format_args!("{path}.resources");
    if !resources["claims"].is_null() {
        causes.forbidden(format_args!("{field}.claims"), "claims cannot be set for Resources at pod-level");
    }
    requirements(resources, Of::Pod, &HashSet::new(), &field, causes);
    for (name, whole) in entries(&resources["requests"]) {
        let (Some(parts), Ok(whole)) = (asked_by_containers(spec, name), Quantity::from_value(whole)) else { continue };
        if parts > whole {
            let why = format!("must be greater than or equal to aggregate container requests of {parts}");
            causes.invalid(format_args!("{field}.requests[{name}]"), &whole.to_string().into(), &why);
        }
    }
    for (at, container) in items(&spec["containers"]).iter().enumerate() {
        for (name, limit) in entries(&container["resources"]["limits"]) {
            let Some(most) = resources["limits"].get(name).and_then(|most| Quantity::from_value(most).ok()) else {
                continue;
            };
            if Quantity::from_value(limit).is_ok_and(|limit| limit > most) {
                let path = format_args!("{field}.containers[{at}][{name}].limits");
                causes.invalid(path, limit, &format!("must be less than or equal to pod limits of {most}"));
            }
        }
    }
}
