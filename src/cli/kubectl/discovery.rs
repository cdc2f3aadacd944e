//! Fetches the objects that a command's arguments select.

use phalanx_api::LabelSelector;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::query;
pub use phalanx_operations::discovery::{Resource, Resources, Target};
use serde_json::Value;

/// Parses the selector of `-l`, for filtering objects from manifests locally.
///
/// # Errors
/// The selector is invalid.
pub fn selector(labels: &str) -> Result<LabelSelector, CliError> {
    LabelSelector::parse(labels).map_err(|status| CliError::new(status.message))
}

/// Fetches the objects selected by targets and a selector. `all` allows a target with neither names nor a selector.
pub async fn select(
    client: &ApiClient,
    targets: &[Target],
    selector: &str,
    field_selector: &str,
    all: bool,
) -> Result<Vec<(Resource, Value)>, CliError> {
    select_in(client, Some(&client.namespace), targets, selector, field_selector, all).await
}

/// Like [`select`], in one namespace or (with `None`) in all. See [`Resource::path_of`] for each object's path.
pub async fn select_in(
    client: &ApiClient,
    namespace: Option<&str>,
    targets: &[Target],
    selector: &str,
    field_selector: &str,
    all: bool,
) -> Result<Vec<(Resource, Value)>, CliError> {
    select_each(client, namespace, targets, selector, field_selector, all).await?.into_iter().collect()
}

/// Like [`select_in`], with one result per object or list, so that one failure does not stop the others.
pub async fn select_each(
    client: &ApiClient,
    namespace: Option<&str>,
    targets: &[Target],
    selector: &str,
    field_selector: &str,
    all: bool,
) -> Result<Vec<Result<(Resource, Value), CliError>>, CliError> {
    let mut found = Vec::new();
    for target in targets {
        let resource = &target.resource;
        if !target.names.is_empty() {
            if namespace.is_none() && resource.namespaced {
                return Err(CliError::new("a resource cannot be retrieved by name across all namespaces"));
            }
            let selects = !selector.is_empty() || all;
            if !field_selector.is_empty() || (selects && !target.in_manifest) {
                return Err(CliError::new("name cannot be provided when a selector is specified"));
            }
            let wanted = self::selector(selector)?;
            for name in &target.names {
                match client.get(&resource.path(&client.namespace, name)).await {
                    Err(error) if error.ends_all() => return Err(error),
                    Ok(object) if !wanted.matches(object["metadata"]["labels"].as_object()) => {}
                    object => found.push(object.map(|object| (resource.clone(), object))),
                }
            }
            continue;
        }
        if selector.is_empty() && field_selector.is_empty() && !all {
            return Err(CliError::new(format!(
                "no {} selected: specify names, a selector (-l) or --all",
                resource.plural_group()
            )));
        }
        let path = format!(
            "{}{}",
            resource.list_path(namespace),
            query(&[("labelSelector", selector), ("fieldSelector", field_selector)])
        );
        match client.get(&path).await {
            Ok(mut list) => {
                let items = list["items"].as_array_mut().into_iter().flat_map(|items| items.drain(..));
                found.extend(items.map(|item| Ok((resource.clone(), with_type(item, resource)))));
            }
            Err(error) if error.ends_all() => return Err(error),
            Err(error) => found.push(Err(error)),
        }
    }
    Ok(found)
}

/// Adds `apiVersion` and `kind`, which list items lack.
pub fn with_type(mut object: Value, resource: &Resource) -> Value {
    if let Some(map) = object.as_object_mut() {
        map.entry("apiVersion").or_insert_with(|| resource.api_version().into());
        map.entry("kind").or_insert_with(|| resource.kind.clone().into());
    }
    object
}

#[cfg(test)]
pub mod tests {
    use super::*;
    use serde_json::json;

    fn resource(group: &str, plural: &str, kind: &str, short: &[&str], categories: &[&str]) -> Value {
        json!({"metadata": {"name": group}, "versions": [{"version": "v1", "resources": [{
            "resource": plural, "singularResource": kind.to_lowercase(), "scope": "Namespaced",
            "responseKind": {"group": group, "version": "v1", "kind": kind},
            "shortNames": short, "categories": categories, "verbs": ["get", "list"],
        }]}]})
    }

    pub fn some() -> Resources {
        Resources::parse(json!({"kind": "APIGroupDiscoveryList", "items": [
            resource("", "pods", "Pod", &["po"], &["all"]),
            resource("", "events", "Event", &["ev"], &[]),
            resource("apps", "deployments", "Deployment", &["deploy"], &["all"]),
            resource("events.k8s.io", "events", "Event", &["ev"], &[]),
        ]}))
        .expect("parsed")
    }

    #[test]
    fn a_resource_goes_by_many_names() {
        let resources = some();
        for word in ["po", "pod", "pods", "Pods", "pods.v1", "pods.v1."] {
            assert_eq!(resources.resolve(word).expect(word).plural, "pods");
        }
        for word in ["deploy", "deployments.apps", "deployment.v1.apps"] {
            assert_eq!(resources.resolve(word).expect(word).kind, "Deployment");
        }
        assert_eq!(resources.resolve("ev").expect("core first").group, "");
        assert_eq!(resources.resolve("events.events.k8s.io").expect("by group").group, "events.k8s.io");
        assert!(resources.resolve("frobs").expect_err("none").to_string().contains("resource type \"frobs\""));
    }

    #[test]
    fn targets_are_types_and_names_or_pairs() {
        let resources = some();
        let words = |line: &str| line.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let targets = resources.targets(&words("po a b")).expect("names");
        assert_eq!((targets.len(), targets[0].names.len()), (1, 2));
        let targets = resources.targets(&words("po/a deploy/b")).expect("pairs");
        assert_eq!((targets.len(), targets[1].resource.kind.as_str()), (2, "Deployment"));
        assert_eq!(resources.targets(&words("po,deploy")).expect("list").len(), 2);
        assert_eq!(resources.targets(&words("all")).expect("category").len(), 2);
        assert!(resources.targets(&words("po/a b")).is_err());
        assert!(resources.targets(&[]).is_err() && resources.targets(&words(",")).is_err());
        for line in ["po ", "po a ", "po/"] {
            assert!(resources.targets(&words(line)).is_err(), "{line:?} would mean all pods");
        }
    }

    #[test]
    fn paths_follow_group_and_scope() {
        let resources = some();
        let deploy = resources.resolve("deploy").expect("deploy");
        assert_eq!(deploy.path("x", "web"), "/apis/apps/v1/namespaces/x/deployments/web");
        assert_eq!(resources.resolve("po").expect("po").list_path(None), "/api/v1/pods");
        assert_eq!(deploy.display("web"), "deployment.apps/web");
    }
}
