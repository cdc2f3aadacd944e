//! Whether a replacement can get its images. Pure.

use k8s_openapi::api::core::v1::{Container, Node, Pod};
use phalanx_api::meta::WARM_PREFIX;
use phalanx_failover::taints::is_silent;
use phalanx_image::{full_name, pinned};

use crate::recovery::Obstacle;
use crate::scenario::Scenario;

/// What keeps the pod from starting on the node `target`.
pub fn obstacle(scenario: &Scenario<'_>, pod: &Pod, target: &str) -> Option<Obstacle> {
    let spec = pod.spec.as_ref()?;
    let target = scenario.cluster.nodes.get(target)?;

    let mut containers = spec.init_containers.iter().flatten().chain(&spec.containers);
    containers.find_map(|container| of_container(scenario, container, target))
}

fn of_container(scenario: &Scenario<'_>, container: &Container, target: &Node) -> Option<Obstacle> {
    let image = container.image.as_ref()?;
    let name = full_name(image).ok()?;

    // A node does not list the image of a pod whose runtime needs none.
    if !has(&scenario.suspect, &name) || has(target, &name) {
        return None;
    }
    if is_loaded(scenario, &name) {
        return (!has_complete_server(scenario)).then(|| Obstacle::RareImage(image.clone()));
    }

    match container.image_pull_policy.as_deref() {
        Some("Never") => Some(Obstacle::MissingImage(image.clone())),
        Some("Always") => None,
        // A registry's image is usually kept warm on a second node.
        _ if scenario.other_nodes().any(|node| !is_silent(node) && has(node, &name)) => None,
        _ => Some(Obstacle::RareImage(image.clone())),
    }
}

fn has(node: &Node, name: &str) -> bool {
    let images = node.status.iter().flat_map(|status| status.images.iter().flatten());
    let mut names = images.flat_map(|image| image.names.iter().flatten());

    names.any(|known| known.strip_prefix(WARM_PREFIX).unwrap_or(known) == name)
}

fn is_loaded(scenario: &Scenario<'_>, name: &str) -> bool {
    let catalog = &scenario.cluster.facts.images.images;
    catalog.contains_key(name)
        || pinned(name).is_some_and(|digest| catalog.values().any(|held| held.manifest == digest))
}

/// Whether another server has as many loaded images as any.
fn has_complete_server(scenario: &Scenario<'_>) -> bool {
    let nodes = &scenario.cluster.facts.status.nodes;
    let most = nodes.iter().filter_map(|node| node.image_copies).max();

    nodes.iter().any(|node| node.name != scenario.name && node.image_copies == most)
}
