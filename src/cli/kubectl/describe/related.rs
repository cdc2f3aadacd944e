//! Fetches what a page shows beside its object, such as a Deployment's ReplicaSets and events.
//!
//! For a few pages, the server selects these objects. For many, each list is fetched once and indexed, because the
//! server reads a whole list for every selection.

use std::collections::hash_map::Entry;
use std::collections::{BTreeSet, HashMap};

use phalanx_api::service::SERVICE_NAME;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::remark;
use phalanx_cli_base::text::{self, list_at, query, str_at};
use phalanx_sys::percent;
use serde_json::Value;

use crate::pod::selector_text;

/// Up to this many pages, selections cost less than whole lists.
const FEW_PAGES: usize = 4;

/// How listed objects belong to a described one.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub enum Relation {
    OwnedReplicaSets,
    OwnedPods,
    PodsWithClaim,
    /// Those of a Service, or of an Ingress's backends.
    EndpointSlices,
    /// An Ingress's backends.
    Services,
    ResourceQuotas,
    LimitRanges,
    Events,
}

impl Relation {
    /// Returns the lists that the page of a kind shows beside its events, in the order that it expects.
    pub fn all_of(kind_in_group: &str) -> &'static [Self] {
        match kind_in_group {
            "Deployment.apps" => &[Self::OwnedReplicaSets],
            "ReplicaSet.apps" | "ReplicationController" | "StatefulSet.apps" | "DaemonSet.apps" => &[Self::OwnedPods],
            "PersistentVolumeClaim" => &[Self::PodsWithClaim],
            "Service" => &[Self::EndpointSlices],
            "Ingress.networking.k8s.io" => &[Self::EndpointSlices, Self::Services],
            "Namespace" => &[Self::ResourceQuotas, Self::LimitRanges],
            _ => &[],
        }
    }

    fn path(self, object: &Value) -> String {
        let (api, plural, namespace) = match self {
            Self::OwnedReplicaSets => ("apis/apps/v1", "replicasets", text::namespace(object)),
            Self::OwnedPods | Self::PodsWithClaim => ("api/v1", "pods", text::namespace(object)),
            Self::EndpointSlices => ("apis/discovery.k8s.io/v1", "endpointslices", text::namespace(object)),
            Self::Services => ("api/v1", "services", text::namespace(object)),
            Self::ResourceQuotas => ("api/v1", "resourcequotas", text::name(object)),
            Self::LimitRanges => ("api/v1", "limitranges", text::name(object)),
            Self::Events => ("api/v1", "events", text::namespace(object)),
        };
        match namespace {
            "" => format!("/{api}/{plural}"),
            namespace => format!("/{api}/namespaces/{}/{plural}", percent::encode(namespace)),
        }
    }

    /// Returns the keys under which a listed object is found.
    fn keys_of_listed(self, listed: &Value) -> Vec<&str> {
        let each = |list: &str, field: &str| Vec::from_iter(list_at(listed, list).iter().map(|it| str_at(it, field)));
        match self {
            Self::OwnedReplicaSets | Self::OwnedPods => each("/metadata/ownerReferences", "/uid"),
            Self::PodsWithClaim => each("/spec/volumes", "/persistentVolumeClaim/claimName"),
            Self::EndpointSlices => Vec::from_iter(listed["metadata"]["labels"][SERVICE_NAME].as_str()),
            Self::Services => vec![text::name(listed)],
            Self::ResourceQuotas | Self::LimitRanges => vec![text::namespace(listed)],
            Self::Events => vec![str_at(listed, "/involvedObject/name")],
        }
    }

    /// Returns the keys that a described object looks up.
    fn keys_of_described<'a>(self, kind: &str, object: &'a Value) -> Vec<&'a str> {
        match self {
            Self::OwnedReplicaSets | Self::OwnedPods => vec![str_at(object, "/metadata/uid")],
            Self::EndpointSlices | Self::Services if kind == "Ingress" => {
                let paths = list_at(object, "/spec/rules").iter().flat_map(|rule| list_at(rule, "/http/paths"));
                let backends = paths.map(|path| &path["backend"]).chain([&object["spec"]["defaultBackend"]]);
                backends.filter_map(|backend| backend["service"]["name"].as_str()).collect()
            }
            _ => vec![text::name(object)],
        }
    }
}

/// The related objects of the pages of one kind.
pub struct Related<'a> {
    client: &'a ApiClient,
    kind: &'a str,
    has_few_pages: bool,
    /// The lists so far, by their URL.
    lists: HashMap<String, Index>,
}

impl<'a> Related<'a> {
    pub fn new(client: &'a ApiClient, kind: &'a str, pages: usize) -> Self {
        Self { client, kind, has_few_pages: pages <= FEW_PAGES, lists: HashMap::new() }
    }

    /// Returns an object's events, but not those of an earlier one with its name.
    pub async fn events(&mut self, object: &Value) -> Result<Vec<Value>, CliError> {
        let mut events = self.of(object, Relation::Events).await?;

        // A node's events carry either its name or its UID as the UID, depending on their source.
        let uid = str_at(object, "/metadata/uid");
        if self.kind != "Node" && !uid.is_empty() {
            events.retain(|event| str_at(event, "/involvedObject/uid") == uid);
        }
        Ok(events)
    }

    /// Returns the related objects in the server's order. A refused list, except of events, only causes a warning.
    pub async fn of(&mut self, object: &Value, relation: Relation) -> Result<Vec<Value>, CliError> {
        let url = format!("{}{}", relation.path(object), self.selection(object, relation));
        let index = match self.lists.entry(url) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let listed = match self.client.get(unknown.key()).await {
                    Ok(mut list) => list["items"].as_array_mut().map(std::mem::take).unwrap_or_default(),
                    Err(error @ CliError::Server { .. }) if relation != Relation::Events => {
                        remark(&format!("Warning: {error}"));
                        Vec::new()
                    }
                    Err(error) => return Err(error),
                };
                unknown.insert(Index::new(relation, listed))
            }
        };
        Ok(index.find(&relation.keys_of_described(self.kind, object)))
    }

    /// Returns a query that selects at least the related objects.
    fn selection(&self, object: &Value, relation: Relation) -> String {
        let labels = |labels: &str| query(&[("labelSelector", labels)]);
        let events = |more: &str| query(&[("fieldSelector", &format!("involvedObject.kind={}{more}", self.kind))]);
        let name = text::name(object);

        match relation {
            Relation::Events if self.has_few_pages => events(&format!(",involvedObject.name={name}")),
            Relation::Events => events(""),
            Relation::OwnedReplicaSets | Relation::OwnedPods if self.has_few_pages => {
                labels(&selector_text(&object["spec"]["selector"]).unwrap_or_default())
            }
            Relation::EndpointSlices if self.has_few_pages && self.kind == "Service" => {
                labels(&format!("{SERVICE_NAME}={name}"))
            }
            _ => String::new(),
        }
    }
}

struct Index {
    objects: Vec<Value>,
    positions: HashMap<String, Vec<usize>>,
}

impl Index {
    fn new(relation: Relation, objects: Vec<Value>) -> Self {
        let mut positions: HashMap<String, Vec<usize>> = HashMap::new();
        for (position, object) in objects.iter().enumerate() {
            for key in relation.keys_of_listed(object) {
                positions.entry(key.to_owned()).or_default().push(position);
            }
        }
        Self { objects, positions }
    }

    fn find(&self, keys: &[&str]) -> Vec<Value> {
        let found: BTreeSet<&usize> = keys.iter().filter_map(|key| self.positions.get(*key)).flatten().collect();
        found.into_iter().map(|position| self.objects[*position].clone()).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::{Arc, Mutex};

    use axum::http::Uri;
    use serde_json::json;

    use super::*;

    /// Returns a client whose server answers every request with `items`, and the URLs that it was asked for.
    fn serving(items: Value) -> (ApiClient, Arc<Mutex<Vec<String>>>) {
        let asked = Arc::new(Mutex::new(Vec::new()));
        let log = asked.clone();
        let client = ApiClient::in_memory(axum::Router::new().fallback(move |uri: Uri| {
            log.lock().unwrap().push(uri.to_string());
            std::future::ready(json!({"items": items}).to_string())
        }));
        (client, asked)
    }

    fn names(objects: &[Value]) -> Vec<&str> {
        objects.iter().map(text::name).collect()
    }

    fn workload(uid: &str) -> Value {
        json!({"metadata": {"name": "web", "namespace": "x", "uid": uid}, "spec": {"selector": {"matchLabels": {"app": uid}}}})
    }

    #[tokio::test]
    async fn many_pages_share_one_list_and_each_gets_only_its_own_objects() {
        let pod = |name: &str, owner: &str| json!({"metadata": {"name": name, "ownerReferences": [{"uid": owner}]}});
        let pods = json!([pod("a", "1"), pod("b", "2"), pod("c", "1")]);

        for (pages, requests) in [(FEW_PAGES, 3), (FEW_PAGES + 1, 1)] {
            let (client, asked) = serving(pods.clone());
            let mut related = Related::new(&client, "ReplicaSet", pages);
            for (uid, own) in [("1", vec!["a", "c"]), ("2", vec!["b"]), ("3", vec![])] {
                assert_eq!(names(&related.of(&workload(uid), Relation::OwnedPods).await.unwrap()), own);
            }

            let asked = asked.lock().unwrap();
            assert_eq!(asked.len(), requests, "{asked:?}");
            assert_eq!(asked[0].contains("labelSelector=app"), pages == FEW_PAGES, "{asked:?}");
        }
    }

    #[tokio::test]
    async fn only_a_node_shows_the_events_of_another_uid() {
        let event = |name: &str, about: &str, uid: &str| json!({"metadata": {"name": name}, "involvedObject": {"name": about, "uid": uid}});
        let (client, _) = serving(json!([event("old", "web", "0"), event("new", "web", "1"), event("db", "db", "2")]));

        for (kind, shown) in [("Pod", vec!["new"]), ("Node", vec!["old", "new"])] {
            let events = Related::new(&client, kind, 100).events(&workload("1")).await.unwrap();
            assert_eq!(names(&events), shown, "{kind}");
        }
    }

    #[tokio::test]
    async fn an_object_that_is_named_twice_is_listed_once() {
        let backend = |name: &str| json!({"service": {"name": name}});
        let paths = json!([{"backend": backend("b")}, {"backend": backend("b")}]);
        let ingress = json!({"spec": {"defaultBackend": backend("a"), "rules": [{"http": {"paths": paths}}]}});
        let (client, _) = serving(json!(["a", "b", "c"].map(|name| json!({"metadata": {"name": name}}))));
        let services = Related::new(&client, "Ingress", 1).of(&ingress, Relation::Services).await.unwrap();
        assert_eq!(names(&services), ["a", "b"]);

        let volume = |claim: &str| json!({"persistentVolumeClaim": {"claimName": claim}});
        let pod = |name: &str, claim: &str| json!({"metadata": {"name": name}, "spec": {"volumes": [volume(claim), volume(claim)]}});
        let (client, _) = serving(json!([pod("user", "web"), pod("other", "db")]));
        let mut related = Related::new(&client, "PersistentVolumeClaim", 1);
        assert_eq!(names(&related.of(&workload("1"), Relation::PodsWithClaim).await.unwrap()), ["user"]);
    }
}
