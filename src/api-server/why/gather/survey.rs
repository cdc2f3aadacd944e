//! Finds what is broken in a namespace or a cluster: lists its objects, and diagnoses those that `suspects` selects.
//!
//! The number of listed and of diagnosed objects is bounded. Whatever a bound leaves out is listed in `Facts::unseen`.

use futures::future::join_all;
use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Api, Seen, items, several, within};
use crate::facts::{Facts, Role, Told, argument};
use crate::text::{self, counted, query, str_at};
use crate::{actors, explain, overloads, suspects};

/// The most objects of one kind that are listed.
const LISTED_MAX: &str = "1000";
/// The most objects that are diagnosed, and how many at once.
const DIAGNOSED_MAX: usize = 100;
const DIAGNOSED_AT_ONCE: usize = 4;
/// A problem that several objects share is listed under the first.
const KINDS: [(&str, &str); 9] = [
    ("/apis/apps/v1", "Deployment"),
    ("/apis/apps/v1", "StatefulSet"),
    ("/apis/apps/v1", "DaemonSet"),
    ("/apis/batch/v1", "Job"),
    ("/api/v1", "PersistentVolumeClaim"),
    ("/api/v1", "Service"),
    ("/api/v1", "Pod"),
    ("/apis/networking.k8s.io/v1", "Ingress"),
    ("/apis/batch/v1", "CronJob"),
];

/// Gathers the problems of the nodes and of a namespace, or of all namespaces for `None`.
///
/// # Errors
/// The namespace does not exist, or its pods cannot be listed.
pub async fn survey<A: Api>(api: &A, namespace: Option<&str>) -> Result<Facts, A::Error> {
    let mut seen = Seen::new(api);
    let mut facts = Facts { object: json!({"kind": "Cluster"}), now: Timestamp::now(), ..Facts::default() };

    if let Some(name) = namespace {
        facts.object = match api.get(&format!("/api/v1{}", within(name))).await {
            Err(error) if A::code(&error) == Some(403) => json!({"kind": "Namespace", "metadata": {"name": name}}),
            object => object?,
        };
        // Few users may see other namespaces.
        let elsewhere = count_failing(api, &format!("metadata.namespace!={name}"), " in other namespaces").await;
        facts.remark = elsewhere.ok().flatten();
    }

    let nodes = seen.first("/api/v1/nodes", "Node").await?;
    facts.inside = seen.inside(namespace.unwrap_or_default(), nodes).await?;
    actors::survey(api, &mut facts, &mut seen.unseen).await;
    facts.unseen = seen.unseen;
    Ok(facts)
}

/// A sentence about the cluster's failing pods, if it has any. Costs one bounded request.
///
/// # Errors
/// The pods cannot be listed.
pub async fn failing_pods<A: Api>(api: &A) -> Result<Option<String>, A::Error> {
    count_failing(api, "", "").await
}

async fn count_failing<A: Api>(api: &A, fields: &str, place: &str) -> Result<Option<String>, A::Error> {
    let list = api.get(&format!("/api/v1/pods{}", query(&[("fieldSelector", fields), ("limit", LISTED_MAX)]))).await?;
    let pods = text::list_at(&list, "/items");
    let now = Timestamp::now();
    let failing = pods.iter().filter(|pod| suspects::is_failing(pod, now)).count();

    let first = if is_cut(&list) { "the first " } else { "" };
    let all = counted(pods.len(), "pod");
    let are = if failing == 1 { "is" } else { "are" };
    Ok((failing > 0).then(|| format!("{failing} of {first}{all}{place} {are} failing; run `phalanx why -A`")))
}

impl<A: Api> Seen<'_, A> {
    /// The problems of `objects`, and of the objects in a namespace, or in all if it is empty.
    pub(super) async fn inside(&mut self, namespace: &str, mut objects: Vec<Value>) -> Result<Vec<Told>, A::Error> {
        for (root, kind) in KINDS {
            let path = format!("{root}{}/{}", within(namespace), several(kind).to_lowercase());
            objects.extend(self.first(&path, kind).await?);
        }

        let mut suspects = suspects::among(&objects, Timestamp::now());
        if suspects.len() > DIAGNOSED_MAX {
            let rest = suspects.split_off(DIAGNOSED_MAX);
            self.note(format!("Further objects were not checked: {}, such as {}", rest.len(), argument(rest[0])));
        }

        let has_ingress = suspects.iter().any(|object| object["kind"] == "Ingress");
        let overloaded = if has_ingress { overloads::fetch(self.api).await } else { Vec::new() };

        let mut all = Vec::new();
        for objects in suspects.chunks(DIAGNOSED_AT_ONCE) {
            let diagnoses = join_all(Vec::from_iter(objects.iter().map(|object| diagnose(self.api, object)))).await;
            for (object, facts) in objects.iter().zip(diagnoses) {
                match facts {
                    Ok(mut facts) => {
                        facts.reported = overloads::findings(&overloaded, &facts);
                        suspects::add(&mut all, explain(&facts), object, namespace.is_empty());
                        facts.unseen.into_iter().for_each(|line| self.note(line));
                    }
                    Err(error) => self.note(format!("{} was not checked: {error}", argument(object))),
                }
            }
        }

        if !all.iter().all(|told| told.finding.role == Role::Effect) {
            all.retain(|told| told.finding.role != Role::Effect);
        }
        Ok(all)
    }

    /// Lists the first objects of a kind.
    async fn first(&mut self, path: &str, kind: &str) -> Result<Vec<Value>, A::Error> {
        let path = format!("{path}?limit={LISTED_MAX}");
        let list = match kind {
            "Pod" => self.api.get(&path).await?,
            _ => self.answer(&path, kind).await?.unwrap_or_default(),
        };

        if is_cut(&list) {
            self.note(format!("{} after the first {LISTED_MAX} were not checked", several(kind)));
        }
        Ok(items(&list, kind))
    }
}

async fn diagnose<A: Api>(api: &A, object: &Value) -> Result<Facts, A::Error> {
    let mut seen = Seen::new(api);
    let facts = seen.gather(object.clone()).await?;
    // The actors of all nodes are checked at once.
    Ok(Facts { unseen: seen.unseen, actors: None, ..facts })
}

fn is_cut(list: &Value) -> bool {
    !str_at(list, "/metadata/continue").is_empty()
}
