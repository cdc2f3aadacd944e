//! The `networks` of each service, as annotations of the Service that has its name.
//!
//! Nodes enforce them beside the NetworkPolicies. As policies, they would add to the user's own, and so open what those
//! have closed.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::project::{Project, Service};
use crate::{Error, PROJECT};

const NETWORKS: &str = "phalanx.dev/networks";
const ISOLATED: &str = "phalanx.dev/isolated";
const INTERNAL_ONLY: &str = "phalanx.dev/internal-only";
/// The label by which a Service selects the pod of `compose run`.
const RUN: &str = "phalanx.dev/compose-run";
const DEFAULT: &str = "default";

/// Whether an object is a Service whose pods are closed to those of other networks.
pub fn isolates(object: &Value) -> bool {
    object["kind"] == "Service" && object["metadata"]["annotations"][ISOLATED] == "true"
}

/// Annotates the Services, which are listed by name, unless the project has only its default network, and that
/// is not internal.
pub(crate) fn record(project: &Project, objects: &mut BTreeMap<String, Value>) -> Result<(), Error> {
    // A service with the node's network is in none, not even in the default one.
    let members = Vec::from_iter(project.services.iter().filter(|of| of.key.value["network_mode"] != "host"));
    let mut joined = Vec::new();
    for service in &members {
        joined.push(networks(project, service)?);
    }

    let all: BTreeSet<&String> = joined.iter().flat_map(BTreeMap::keys).collect();
    let default = own_name(project, DEFAULT);
    let has_internal = joined.iter().flat_map(BTreeMap::values).any(|is_internal| *is_internal);
    if !has_internal && all.iter().all(|network| **network == default) {
        return Ok(());
    }

    for (service, networks) in members.iter().zip(&joined) {
        let Some(object) = objects.get_mut(&service.name) else { continue };
        let names: Vec<&str> = networks.keys().map(String::as_str).collect();
        object["metadata"]["annotations"][NETWORKS] = names.join(",").into();
        if all.len() > 1 || has_internal {
            object["metadata"]["annotations"][ISOLATED] = "true".into();
        }
        // Docker's own bridge is not the project's default network.
        if networks.values().all(|is_internal| *is_internal) && service.key.value["network_mode"] != "bridge" {
            object["metadata"]["annotations"][INTERNAL_ONLY] = "true".into();
        }
    }
    Ok(())
}

/// Labels the pod of `compose run`, and returns a Service that gives it the networks of `workload`, if that lists any.
/// The service's own would send requests to the pod, and does not exist while its profile is inactive.
pub(crate) fn for_one_off(pod: &mut Value, workload: &Value, objects: &[&Value]) -> Option<Value> {
    let is_own = |of: &&Value| of["kind"] == "Service" && of["metadata"]["name"] == workload["metadata"]["name"];
    let own = objects.iter().copied().find(is_own)?;
    let networks = own["metadata"]["annotations"].get(NETWORKS)?;

    let id = pod["metadata"]["name"].clone();
    pod["metadata"]["labels"][RUN] = id.clone();

    let labels = json!({PROJECT: own["metadata"]["labels"][PROJECT]});
    let mut annotations = json!({NETWORKS: networks, ISOLATED: isolates(own).to_string()});
    if let Some(value) = own["metadata"]["annotations"].get(INTERNAL_ONLY) {
        annotations[INTERNAL_ONLY] = value.clone();
    }
    Some(json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": {"name": id, "labels": labels, "annotations": annotations},
        "spec": {"clusterIP": "None", "selector": {RUN: id}},
    }))
}

/// The networks of a service, by the names under which Docker would share them with other projects, and whether each
/// is internal.
fn networks(project: &Project, service: &Service) -> Result<BTreeMap<String, bool>, Error> {
    let mut written: Vec<&str> = service.key.get("networks").entries()?.into_iter().map(|(name, _)| name).collect();
    if written.is_empty() {
        written.push(DEFAULT);
    }

    let mut names = BTreeMap::new();
    for network in written {
        let definition = project.root.get("networks").get(network);
        let external = definition.get("external");
        let is_external = external.value.is_object() || external.is_true()?;
        let is_internal = definition.get("internal").is_true()?;

        let shared_name = match definition.get("name").or(external.get("name")).word()? {
            name if is_external => format!("external:{}", dashed(name.as_deref().unwrap_or(network))),
            Some(name) => dashed(&name),
            None => own_name(project, network),
        };
        names.insert(shared_name, is_internal);
    }
    Ok(names)
}

fn own_name(project: &Project, network: &str) -> String {
    format!("{}-{}", project.name, dashed(network))
}

/// Spells a name as that of a project is spelled, so that `my_shop_default` finds the project `my-shop`.
fn dashed(name: &str) -> String {
    name.to_ascii_lowercase().replace(|c: char| !c.is_ascii_alphanumeric(), "-")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::one_off::OneOff;
    use crate::tests::{project, web};

    const FILE: &str = "
services:
  proxy: {image: a, networks: [edge, old]}
  app: {image: a, networks: [default, back, named]}
  db: {image: a}
networks: {edge: {external: true}, old: {external: {name: blog_default}}, back: {}, named: {name: Shared}}";

    #[test]
    fn several_networks_isolate_and_have_dockers_names() {
        let converted = project(&[("compose.yaml", FILE)]).unwrap();
        assert!(converted.warnings.is_empty(), "{:?}", converted.warnings);

        for (service, networks) in [
            ("proxy", "external:blog-default,external:edge"),
            ("app", "shared,shop-back,shop-default"),
            ("db", "shop-default"),
        ] {
            let annotations = &converted.object("Service", service)["metadata"]["annotations"];
            assert_eq!(*annotations, json!({NETWORKS: networks, ISOLATED: "true"}));
        }
    }

    #[test]
    fn a_single_network_isolates_nothing() {
        for (keys, networks) in [("", Value::Null), ("networks: [back]", json!("shop-back"))] {
            let converted = web(keys).unwrap();
            assert!(!converted.objects.iter().any(isolates));
            assert_eq!(converted.object("Service", "web")["metadata"]["annotations"][NETWORKS], networks);
        }
    }

    #[test]
    fn a_service_and_its_one_off_pods_are_confined_if_all_its_networks_are_internal() {
        for (file, expected) in [
            ("{services: {db: {image: a}}, networks: {default: {internal: true}}}", true),
            ("{services: {db: {image: a, networks: [back]}}, networks: {back: {internal: true}}}", true),
            ("{services: {db: {image: a, networks: [back, default]}}, networks: {back: {internal: true}}}", false),
            ("{services: {db: {image: a, networks: [back]}}, networks: {back: {internal: false}}}", false),
        ] {
            let converted = project(&[("compose.yaml", file)]).unwrap();
            assert!(converted.warnings.is_empty(), "{:?}", converted.warnings);

            let objects = Vec::from_iter(&converted.objects);
            let one_off = OneOff { service: "db".to_owned(), ..OneOff::default() };
            let plan = one_off.plan(converted.object("Deployment", "db"), &objects, "x");

            for service in [converted.object("Service", "db"), plan.copies.last().unwrap()] {
                let is_confined = isolates(service) && service["metadata"]["annotations"][INTERNAL_ONLY] == "true";
                assert_eq!(is_confined, expected, "{file}");
            }
        }
    }

    #[test]
    fn the_nodes_network_is_no_second_network() {
        let file = "{services: {web: {image: a, networks: [back]}, stats: {image: a, network_mode: host}}, \
                    networks: {back: {}}}";
        let converted = project(&[("compose.yaml", file)]).unwrap();

        assert!(!converted.objects.iter().any(isolates));
    }

    #[test]
    fn a_one_off_pod_has_the_networks_of_its_service() {
        let converted = project(&[("compose.yaml", FILE)]).unwrap();
        let objects = Vec::from_iter(&converted.objects);
        let one_off = OneOff { service: "db".to_owned(), ..OneOff::default() };

        let plan = one_off.plan(converted.object("Deployment", "db"), &objects, "x");

        let service = plan.copies.last().unwrap();
        assert_eq!(service["metadata"]["annotations"][NETWORKS], "shop-default");
        assert_eq!(service["spec"]["selector"], json!({RUN: "db-run-x"}));
        assert_eq!(plan.pod["metadata"]["labels"][RUN], "db-run-x");
    }
}
