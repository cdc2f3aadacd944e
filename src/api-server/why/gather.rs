//! Fetches everything needed to explain an object, with the caller's permissions.
//!
//! Must never modify anything, and never report an object as healthy if its pods could not be read. Other resources
//! that the user may not read are skipped and listed in `Facts::unseen`.

mod classes;
pub mod observe;
mod replication;
pub mod round;
pub mod survey;
mod ties;
mod waits;

use std::collections::{BTreeSet, HashMap};
use std::fmt::Display;

use async_trait::async_trait;
use jiff::Timestamp;
use phalanx_api::meta;
use phalanx_api::reports::Writers;
use phalanx_sys::percent;
use serde::Deserialize;
use serde_json::{Value, json};

use crate::facts::{Facts, Finding};
use crate::text::{self, query, selector_text, str_at};
use crate::{
    actors, container, daemonset, deadlock, disk_space, ending, events, history, ingress, last_words, network, node,
    overloads, placement, pod, reported, service, storage, volume_data, webhook, workload,
};

/// The API path of the cluster status that `phalanx status` shows.
pub const STATUS_PATH: &str = "/phalanx/v1/status";
/// The maximum number of pods whose logs are read. Pods of one template usually log the same.
const SPEAKING_PODS_MAX: usize = 3;
/// How many log lines are fetched. A stack trace may follow the message.
const LOG_LINES: &str = "60";
/// The maximum number of Services fetched for one webhook configuration.
const HOOKS_MAX: usize = 10;
/// The maximum number of objects of one kind that are searched for a dependent or a volume.
const SEARCHED_MAX: usize = 500;

/// Read access to the API, implemented by the CLI's client and, in process, by the API server.
#[async_trait]
pub trait Api: Sync {
    /// An error whose message is shown to the user.
    type Error: Display + Send;

    /// Fetches `path` as JSON.
    async fn get(&self, path: &str) -> Result<Value, Self::Error>;

    /// Fetches `path` as plain text.
    async fn text(&self, path: &str) -> Result<String, Self::Error>;

    /// The HTTP status code of an error, or `None` if there was no response.
    fn code(error: &Self::Error) -> Option<u16>;
}

/// Gathers the facts about the object at `path`.
///
/// # Errors
/// Returns the API's error if the object does not exist, or if the user may not read it or its pods.
pub async fn ask<A: Api>(api: &A, path: &str) -> Result<Facts, A::Error> {
    let mut seen = Seen::new(api);
    let mut facts = match api.get(path).await {
        Ok(object) => seen.gather(object).await?,
        Err(error) if A::code(&error) == Some(404) => {
            let found = match seen.gone(path).await {
                None => seen.misnamed(path).await,
                found => found,
            };
            match found {
                Some(facts) => facts,
                None => return Err(error),
            }
        }
        Err(error) => return Err(error),
    };
    if facts.object["kind"] == "Namespace" && !meta::is_terminating(&facts.object) {
        match Box::pin(seen.inside(text::name(&facts.object), Vec::new())).await {
            Ok(inside) => facts.inside = inside,
            Err(error) => seen.note(format!("Its objects were not checked: {error}")),
        }
    }
    facts.unseen = seen.unseen;
    // A survey omits this, because it takes a request for each node.
    reported::gather(api, &mut facts).await;
    if facts.object["kind"] == "Ingress" {
        facts.reported = overloads::findings(&overloads::fetch(api).await, &facts);
    }
    Ok(facts)
}

/// The part of the cluster status that a diagnosis uses.
#[derive(Deserialize)]
struct ClusterStatus {
    #[serde(deserialize_with = "Option::deserialize")]
    servers: Option<Writers>,
}

/// The user's view of the cluster.
struct Seen<'a, A> {
    api: &'a A,
    unseen: Vec<String>,
    /// The Services among which those of a workload were searched, by namespace.
    services: HashMap<String, Vec<Value>>,
}

impl<'a, A: Api> Seen<'a, A> {
    fn new(api: &'a A) -> Self {
        Self { api, unseen: Vec::new(), services: HashMap::new() }
    }

    async fn gather(&mut self, object: Value) -> Result<Facts, A::Error> {
        self.complete(object, Facts::default()).await
    }

    async fn complete(&mut self, object: Value, known: Facts) -> Result<Facts, A::Error> {
        let mut facts = Facts { now: Timestamp::now(), pods: self.pods(&object).await?, ..known };
        let troubled: Vec<&Value> = match str_at(&object, "/kind") {
            "Pod" => vec![&object],
            "Node" | "PersistentVolumeClaim" => Vec::new(),
            _ => {
                facts.pods.iter().filter(|pod| !pod::is_well(pod) || container::is_relapsing(pod, facts.now)).collect()
            }
        };
        let mut events = self.events(&object, text::name(&object)).await?;
        if object["kind"] != "Pod"
            && let Some(first) = troubled.first()
        {
            // One request covers all pods.
            events.extend(self.events(first, "").await?);
        }
        events::sort(&mut events);
        let on: BTreeSet<&str> = troubled
            .iter()
            .map(|pod| placement::waits_for(pod).unwrap_or_else(|| str_at(pod, "/spec/nodeName")))
            .filter(|node| !node.is_empty())
            .collect();
        let asks_all = troubled.iter().copied().any(placement::needs_nodes);
        let nodes = match on.iter().collect::<Vec<_>>().as_slice() {
            _ if object["kind"] == "Node" => Some(vec![object.clone()]),
            [] if !asks_all => None,
            [node] if !asks_all => {
                let fields = format!("metadata.name={node}");
                self.seen(&format!("/api/v1/nodes{}", query(&[("fieldSelector", &fields)])), "Node").await?
            }
            _ => self.seen("/api/v1/nodes", "Node").await?,
        };
        let (knows_nodes, nodes) = (nodes.is_some(), nodes.unwrap_or_default());
        let budgets = match nodes.iter().any(|node| node["spec"]["unschedulable"] == true) {
            true => {
                let within = within(text::namespace(&object));
                self.list(&format!("/apis/policy/v1{within}/poddisruptionbudgets"), "PodDisruptionBudget").await?
            }
            false => Vec::new(),
        };
        let speaking = troubled.iter().copied().filter(|pod| !container::speakers(pod).is_empty());
        let speaking: Vec<&Value> = speaking.take(SPEAKING_PODS_MAX).collect();
        let mut logs = Vec::new();
        for pod in speaking {
            for (container, is_before) in container::speakers(pod) {
                // The container may have restarted since its status was read.
                let words = match self.words(pod, container, is_before).await? {
                    None if !is_before => self.words(pod, container, true).await?,
                    words => words,
                };
                if let Some(words) = words {
                    logs.push(((text::name(pod).to_owned(), container.to_owned()), words));
                }
            }
        }
        let would_preempt = troubled.iter().copied().any(placement::would_preempt);
        let waits = |pod: &&Value| {
            let is_pending = str_at(pod, "/spec/nodeName").is_empty() || str_at(pod, "/status/phase") == "Pending";
            is_pending && pod::claims(pod).next().is_some()
        };
        let claims = match troubled.iter().copied().find(waits) {
            Some(pod) => {
                let path = format!("/api/v1{}/persistentvolumeclaims", within(text::namespace(pod)));
                self.seen(&path, "PersistentVolumeClaim").await?
            }
            None => None,
        };
        let unbound = claims.iter().flatten().find(|claim| str_at(claim, "/status/phase") == "Pending");
        let is_unbound = unbound.is_some()
            || (object["kind"] == "PersistentVolumeClaim" && str_at(&object, "/status/phase") == "Pending");
        let may_be_paused = claims.iter().flatten().any(volume_data::may_be_paused);
        if let Some(claim) = unbound {
            // A claim's events explain why it has no volume. One request covers all claims.
            events.extend(self.events(claim, "").await?);
            events::sort(&mut events);
        }
        facts.logs.extend(logs);
        facts.others.extend(claims.map(|claims| ("PersistentVolumeClaim", claims)));
        if would_preempt {
            let all = self.seen("/apis/policy/v1/poddisruptionbudgets", "PodDisruptionBudget").await?;
            facts.others.extend(all.map(|all| ("PodDisruptionBudget", all)));
        }
        if workload::was_over_quota(&object, &events) {
            let path = format!("/api/v1{}/resourcequotas", within(text::namespace(&object)));
            let quotas = self.seen(&path, "ResourceQuota").await?;
            facts.others.extend(quotas.map(|quotas| ("ResourceQuota", quotas)));
        }
        facts.past = self.past(&object).await?;
        self.others(&object, &mut facts).await?;
        let mut facts = Facts { object, events, nodes, knows_nodes, budgets, ..facts };
        let is_unexplained = |claim: &Value| {
            claim["kind"] == "PersistentVolumeClaim"
                && str_at(claim, "/status/phase") == "Pending"
                && facts.events_of(claim).next().is_none()
        };
        if facts.others("PersistentVolumeClaim").unwrap_or_default().iter().chain([&facts.object]).any(is_unexplained) {
            let classes = self.seen("/apis/storage.k8s.io/v1/storageclasses", "StorageClass").await?;
            facts.others.extend(classes.map(|classes| ("StorageClass", classes)));
        }
        if is_unbound || may_be_paused {
            let volumes = self.search("/api/v1/persistentvolumes", "PersistentVolume").await;
            facts.others.extend(volumes.map(|volumes| ("PersistentVolume", volumes)));
        }
        if let Some(name) = workload::next_pod(&facts.object, &facts.pods) {
            let path = format!("/api/v1{}/pods/{}", within(text::namespace(&facts.object)), percent::encode(&name));
            let pod = self.api.get(&path).await.ok();
            facts.others.extend(pod.map(|pod| (workload::NAMESAKE, vec![pod])));
        }
        if meta::is_terminating(&facts.object) && meta::finalizers(&facts.object).first() == Some(&ending::FOREGROUND) {
            let dependent = self.dependent(&facts.object).await;
            facts.others.extend(dependent.map(|dependent| (ending::DEPENDENT, vec![dependent])));
        }
        // Few users may read the server status, and it is not needed if a rejection already explains the missing pods.
        let is_refused = facts.object["kind"] != "CronJob" && workload::refusal(&facts.object, &facts).is_some();
        if !is_refused && disk_space::lacks_some(&facts.object, &facts.pods, facts.now) {
            match self.answer(STATUS_PATH, "Server").await?.map(serde_json::from_value) {
                Some(Ok(ClusterStatus { servers })) => facts.writers = servers,
                Some(Err(error)) => facts.malformed.push(Finding::malformed("The status of the servers", &error)),
                None => {}
            }
        }

        facts.classes = Box::pin(self.classes(&facts)).await;
        facts.waits = Box::pin(self.waits(&facts)).await;
        facts.ties = Box::pin(self.ties(&facts)).await;
        facts.replication = Box::pin(self.replication(&facts)).await;
        facts.observed = self.observe(&facts).await;
        if let Some(gap) = &facts.observed.gap {
            self.note(format!("Ports were not checked: {gap}"));
        }
        Ok(facts)
    }

    /// Records something that was not checked.
    fn note(&mut self, line: String) {
        if !self.unseen.contains(&line) {
            self.unseen.push(line);
        }
    }

    /// Fetches the related objects that only some kinds need.
    async fn others(&mut self, object: &Value, facts: &mut Facts) -> Result<(), A::Error> {
        let within = within(text::namespace(object));
        let is_selecting = selector_text(&object["spec"]["selector"]).is_some();
        let wanted = match str_at(object, "/kind") {
            "Service" if is_selecting && facts.pods.is_empty() => {
                for (resource, kind) in [("deployments", "Deployment"), ("statefulsets", "StatefulSet")] {
                    let mut all =
                        self.search(&format!("/apis/apps/v1{within}/{resource}"), kind).await.unwrap_or_default();
                    all.retain(|workload| service::selects(object, &workload["spec"]["template"]));
                    facts.others.entry(service::WORKLOADS).or_default().extend(all);
                }
                return Ok(());
            }
            "Service" if is_selecting => {
                ("NetworkPolicy", format!("/apis/networking.k8s.io/v1{within}/networkpolicies"))
            }
            "Service" => ("EndpointSlice", slices(text::namespace(object), text::name(object))),
            "Pod" if !pod::is_well(object) => {
                if let Some((set, pods)) = self.workload_of(object).await {
                    facts.others.extend([(deadlock::WORKLOAD, vec![set]), (deadlock::SIBLINGS, pods)]);
                }
                return Ok(());
            }
            "Pod" => {
                // The node only refines the result, and few users may read it.
                let path = format!("/api/v1/nodes/{}", percent::encode(str_at(object, "/spec/nodeName")));
                facts.others.extend(self.api.get(&path).await.ok().map(|node| (network::NODES, vec![node])));
                return Ok(());
            }
            "Node" => {
                actors::gather(self.api, text::name(object), facts, &mut self.unseen).await;
                if node::closed_ingress(object).is_some() {
                    facts.others.extend(self.search("/api/v1/nodes", "Node").await.map(|all| (node::PEERS, all)));
                }
                return Ok(());
            }
            // A `Round` has kept what another Ingress of the namespace needed.
            "Ingress" if facts.others.contains_key("Service") => return Ok(()),
            "Ingress" => return self.behind_ingress(object, facts).await,
            "PersistentVolumeClaim" => return self.behind_claim(object, facts).await,
            "CronJob" => ("Job", format!("/apis/batch/v1{within}/jobs")),
            "DaemonSet" if daemonset::is_nowhere(object) => ("Node", "/api/v1/nodes".to_owned()),
            "ValidatingWebhookConfiguration" | "MutatingWebhookConfiguration" | "CustomResourceDefinition" => {
                return self.behind_hooks(object, facts).await;
            }
            _ => return Ok(()),
        };
        let (kind, path) = wanted;
        if let Some(all) = self.seen(&path, kind).await? {
            facts.others.insert(kind, all);
        }
        Ok(())
    }

    /// The workload whose rollout may block a pod, and its pods. They only refine a finding, so errors are ignored.
    async fn workload_of(&self, pod: &Value) -> Option<(Value, Vec<Value>)> {
        let owner = meta::controller(pod)?;
        let (name, is_scheduled) = (str_at(owner, "/name"), !str_at(pod, "/spec/nodeName").is_empty());
        let (resource, name) = match (str_at(owner, "/kind"), is_scheduled) {
            ("StatefulSet", true) => ("statefulsets", name),
            ("DaemonSet", false) => ("daemonsets", name),
            ("ReplicaSet", false) => {
                ("deployments", name.strip_suffix(meta::label(pod, deadlock::TEMPLATE_HASH)?)?.strip_suffix('-')?)
            }
            _ => return None,
        };
        let path = format!("/apis/apps/v1{}/{resource}/{}", within(text::namespace(pod)), percent::encode(name));
        let set = self.api.get(&path).await.ok()?;
        let pods = self.pods(&set).await.ok()?;
        Some((set, pods))
    }

    /// A dependent that blocks a foreground deletion. An owner does not list its dependents, so all kinds are searched.
    async fn dependent(&self, owner: &Value) -> Option<Value> {
        let (namespace, groups) = (text::namespace(owner), self.api.get("/apis").await.unwrap_or_default());
        let mut roots = vec!["/api/v1".to_owned()];
        for group in text::list_at(&groups, "/groups") {
            roots.push(format!("/apis/{}", str_at(group, "/preferredVersion/groupVersion")));
        }
        for root in roots {
            let served = self.api.get(&root).await.unwrap_or_default();
            for resource in text::list_at(&served, "/resources") {
                let (name, kind) = (str_at(resource, "/name"), str_at(resource, "/kind"));
                let is_collected = text::list_at(resource, "/verbs").iter().any(|verb| verb == "watch");
                if !is_collected || kind == "Event" || (!namespace.is_empty() && resource["namespaced"] != true) {
                    continue;
                }
                let all = self.search(&format!("{root}{}/{name}", within(namespace)), kind).await;
                if let Some(found) = all.into_iter().flatten().find(|other| ending::blocks(other, owner)) {
                    return Some(found);
                }
            }
        }
        None
    }

    /// Lists the first objects of a kind. They only refine a finding, so errors are ignored.
    async fn search(&self, path: &str, kind: &str) -> Option<Vec<Value>> {
        let list = self.api.get(&format!("{path}?limit={SEARCHED_MAX}")).await.ok()?;
        Some(items(&list, kind))
    }

    /// Fetches an Ingress's candidate classes, backend Services and their EndpointSlices.
    async fn behind_ingress(&mut self, object: &Value, facts: &mut Facts) -> Result<(), A::Error> {
        let within = within(text::namespace(object));
        let mut wanted = vec![
            ("Service", format!("/api/v1{within}/services")),
            ("EndpointSlice", format!("/apis/discovery.k8s.io/v1{within}/endpointslices")),
        ];
        // Few users may read IngressClasses, and events can replace them once the Ingress has an address.
        let classes = "/apis/networking.k8s.io/v1/ingressclasses";
        if ingress::has_address(object) {
            facts.others.extend(self.search(classes, "IngressClass").await.map(|all| ("IngressClass", all)));
        } else {
            wanted.push(("IngressClass", classes.to_owned()));
        }
        let neighbors = self.search(&format!("/apis/networking.k8s.io/v1{within}/ingresses"), "Ingress").await;
        facts.others.extend(neighbors.map(|all| ("Ingress", all)));
        facts.others.extend(self.search("/api/v1/nodes", "Node").await.map(|all| (network::NODES, all)));
        self.policies(&within, facts).await;
        for (kind, path) in wanted {
            if let Some(all) = self.seen(&path, kind).await? {
                facts.others.insert(kind, all);
            }
        }
        Ok(())
    }

    /// Fetches a namespace's NetworkPolicies, if it has any, and what decides whether they admit the Ingress.
    async fn policies(&self, within: &str, facts: &mut Facts) {
        let path = format!("/apis/networking.k8s.io/v1{within}/networkpolicies");
        let policies = self.search(&path, "NetworkPolicy").await;
        let Some(policies) = policies.filter(|all| !all.is_empty()) else { return };
        facts.others.insert("NetworkPolicy", policies);

        facts.others.extend(self.search(&format!("/api/v1{within}/pods"), "Pod").await.map(|all| ("Pod", all)));
        let system = self.api.get(&format!("/api/v1/namespaces/{}", phalanx_api::ingress::peer::NAMESPACE)).await.ok();
        facts.others.extend(system.map(|system| ("Namespace", vec![system])));
    }

    /// Fetches a claim's volume and the nodes that may hold its data. Few users may read volumes, so this is skipped if
    /// a healthy pod uses the claim.
    async fn behind_claim(&mut self, object: &Value, facts: &mut Facts) -> Result<(), A::Error> {
        if str_at(object, "/status/phase") != "Bound" || facts.pods.iter().any(pod::is_well) {
            return Ok(());
        }
        let fields = query(&[("fieldSelector", &format!("metadata.name={}", str_at(object, "/spec/volumeName")))]);
        let path = format!("/api/v1/persistentvolumes{fields}");
        let Some(volumes) = self.seen(&path, "PersistentVolume").await? else { return Ok(()) };
        let machines: Vec<&str> = volumes.iter().flat_map(storage::machines).collect();
        if !machines.is_empty() {
            let labels = format!("{} in ({})", storage::HOSTNAME, machines.join(","));
            let nodes = self.seen(&format!("/api/v1/nodes{}", query(&[("labelSelector", &labels)])), "Node").await?;
            facts.others.extend(nodes.map(|nodes| ("Node", nodes)));
        }
        facts.others.insert("PersistentVolume", volumes);
        Ok(())
    }

    /// Fetches the Services of webhooks and their EndpointSlices.
    async fn behind_hooks(&mut self, object: &Value, facts: &mut Facts) -> Result<(), A::Error> {
        let hooks = webhook::hooks(object).map(|hook| &hook["clientConfig"]["service"]);
        let named: BTreeSet<(&str, &str)> = hooks
            .filter(|service| service.is_object())
            .map(|service| (str_at(service, "/namespace"), str_at(service, "/name")))
            .collect();
        if named.len() > HOOKS_MAX {
            return Ok(());
        }
        let (mut services, mut behind) = (Vec::new(), Vec::new());
        for (namespace, name) in named {
            let fields = query(&[("fieldSelector", &format!("metadata.name={name}"))]);
            let path = format!("/api/v1{}/services{fields}", within(namespace));
            let Some(found) = self.seen(&path, "Service").await? else { return Ok(()) };
            let Some(slices) = self.seen(&slices(namespace, name), "EndpointSlice").await? else { return Ok(()) };
            services.extend(found);
            behind.extend(slices);
        }
        facts.others.insert("Service", services);
        facts.others.insert("EndpointSlice", behind);
        Ok(())
    }

    /// Facts about a pod that does not exist, if it appears in the history or a StatefulSet has yet to create it.
    async fn gone(&mut self, path: &str) -> Option<Facts> {
        let (namespace, name) = path.strip_prefix("/api/v1/namespaces/")?.split_once("/pods/")?;
        let (namespace, name) = (percent::decode(namespace), percent::decode(name));
        let object = json!({"kind": "Pod", "metadata": {"name": name, "namespace": namespace}});
        let past = self.past(&object).await.unwrap_or_default();
        let mut facts = Facts { object, is_gone: true, past, now: Timestamp::now(), ..Facts::default() };
        if let Some((set, pods)) = self.set_of(&namespace, &name).await {
            facts.others.insert("StatefulSet", vec![set]);
            facts.pods = pods;
        }
        (!facts.past.is_empty() || workload::to_come(&facts).is_some()).then_some(facts)
    }

    /// The StatefulSet that would own a pod of this name, and its existing pods.
    async fn set_of(&mut self, namespace: &str, pod: &str) -> Option<(Value, Vec<Value>)> {
        let (set, _) = pod.rsplit_once('-').filter(|(_, number)| number.parse::<u32>().is_ok())?;
        let path = format!("/apis/apps/v1{}/statefulsets/{}", within(namespace), percent::encode(set));
        let set = self.answer(&path, "StatefulSet").await.ok()??;
        let pods = self.pods(&set).await.ok()?;
        Some((set, pods))
    }

    /// Facts about a Service that does not exist, if the user may have meant another one.
    async fn misnamed(&self, path: &str) -> Option<Facts> {
        let (namespace, name) = path.strip_prefix("/api/v1/namespaces/")?.split_once("/services/")?;
        let (namespace, name) = (percent::decode(namespace), percent::decode(name));
        let mut list = self.api.get("/api/v1/services").await;
        if list.is_err() {
            // The user may lack access to other namespaces.
            list = self.api.get(&format!("/api/v1{}/services", within(&namespace))).await;
        }
        let others = [("Service", items(&list.ok()?, "Service"))].into();
        let object = json!({"kind": "Service", "metadata": {"name": name, "namespace": namespace}});
        let facts = Facts { object, is_gone: true, others, now: Timestamp::now(), ..Facts::default() };
        service::absent(&facts).is_some().then_some(facts)
    }

    async fn past(&mut self, object: &Value) -> Result<Vec<Value>, A::Error> {
        let labelled = query(&[("labelSelector", history::HISTORY)]);
        let path = format!("/api/v1{}/events{labelled}", within(text::namespace(object)));
        Ok(history::of(object, self.list(&path, "Event").await?))
    }

    /// The pods that belong to the object or use it. Errors are returned, because no diagnosis is reliable without the
    /// pods.
    async fn pods(&self, object: &Value) -> Result<Vec<Value>, A::Error> {
        let within = within(text::namespace(object));
        let of = match str_at(object, "/kind") {
            "Pod" => return Ok(Vec::new()),
            "Node" => query(&[("fieldSelector", &format!("spec.nodeName={}", text::name(object)))]),
            "PersistentVolumeClaim" => String::new(),
            "CronJob" => {
                let jobs = text::list_at(object, "/status/active").iter();
                let jobs = jobs.map(|job| str_at(job, "/name")).collect::<Vec<_>>().join(",");
                if jobs.is_empty() {
                    return Ok(Vec::new());
                }
                query(&[("labelSelector", &format!("batch.kubernetes.io/job-name in ({jobs})"))])
            }
            _ => match selector_text(&object["spec"]["selector"]) {
                Some(selector) => query(&[("labelSelector", &selector)]),
                None => return Ok(Vec::new()),
            },
        };
        let list = match self.api.get(&format!("/api/v1{within}/pods{of}")).await {
            // A CronJob's own findings do not depend on pods.
            Err(error) if object["kind"] == "CronJob" && A::code(&error) == Some(403) => return Ok(Vec::new()),
            list => list?,
        };
        let mut pods = items(&list, "Pod");
        if object["kind"] == "PersistentVolumeClaim" {
            pods.retain(|pod| pod::uses(pod, text::name(object)));
        }
        Ok(pods)
    }

    /// The events about an object. With an empty `name`, the events about all objects of its kind in its namespace.
    async fn events(&mut self, about: &Value, name: &str) -> Result<Vec<Value>, A::Error> {
        let mut fields = format!("involvedObject.kind={}", str_at(about, "/kind"));
        if !name.is_empty() {
            fields.push_str(&format!(",involvedObject.name={name}"));
        }
        let within = within(text::namespace(about));
        self.list(&format!("/api/v1{within}/events{}", query(&[("fieldSelector", &fields)])), "Event").await
    }

    /// Lists optional objects. Callers must not draw conclusions from an empty result.
    async fn list(&mut self, path: &str, kind: &str) -> Result<Vec<Value>, A::Error> {
        Ok(self.seen(path, kind).await?.unwrap_or_default())
    }

    /// Lists objects. Returns `None` if the user may not read them or the cluster does not serve the kind.
    async fn seen(&mut self, path: &str, kind: &str) -> Result<Option<Vec<Value>>, A::Error> {
        Ok(self.answer(path, kind).await?.map(|list| items(&list, kind)))
    }

    /// Fetches `path`. Returns `None` if the user may not read it or the cluster does not serve the kind.
    async fn answer(&mut self, path: &str, kind: &str) -> Result<Option<Value>, A::Error> {
        match self.api.get(path).await {
            Ok(answer) => Ok(Some(answer)),
            Err(error) => match A::code(&error) {
                Some(403) => {
                    self.note(format!("{} were not checked: {error}", several(kind)));
                    Ok(None)
                }
                Some(404) => Ok(None),
                _ => Err(error),
            },
        }
    }

    /// Fetches a container's last log output, from its previous run if `is_before` is set.
    async fn words(&self, pod: &Value, container: &str, is_before: bool) -> Result<Option<String>, A::Error> {
        let within = within(text::namespace(pod));
        let previous = if is_before { "true" } else { "" };
        let of = query(&[("container", container), ("tailLines", LOG_LINES), ("previous", previous)]);
        match self.api.text(&format!("/api/v1{within}/pods/{}/log{of}", percent::encode(text::name(pod)))).await {
            Ok(log) => Ok(last_words::of(&log)),
            // Logs disappear with their pod or node, and the user may lack permission to read them.
            Err(error) if A::code(&error).is_some() => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// The plural of a kind: `NetworkPolicies`.
fn several(kind: &str) -> String {
    match kind.strip_suffix('y') {
        Some(stem) => format!("{stem}ies"),
        None if kind.ends_with('s') => format!("{kind}es"),
        None => format!("{kind}s"),
    }
}

/// The API path of a Service's EndpointSlices.
fn slices(namespace: &str, service: &str) -> String {
    let label = query(&[("labelSelector", &format!("kubernetes.io/service-name={service}"))]);
    format!("/apis/discovery.k8s.io/v1{}/endpointslices{label}", within(namespace))
}

/// The namespace segment of an API path. Empty for all namespaces.
fn within(namespace: &str) -> String {
    if namespace.is_empty() { String::new() } else { format!("/namespaces/{}", percent::encode(namespace)) }
}

/// The items of a list, with `kind` set on each.
fn items(list: &Value, kind: &str) -> Vec<Value> {
    let mut items = text::list_at(list, "/items").to_vec();
    for item in items.iter_mut().filter_map(Value::as_object_mut) {
        item.insert("kind".to_owned(), kind.into());
    }
    items
}

#[cfg(test)]
mod tests {
    use std::pin::pin;
    use std::task::{Context, Poll, Waker};

    use super::*;

    /// A user who may read only one object and pods.
    struct Own(Value);

    #[async_trait]
    impl Api for Own {
        type Error = u16;

        async fn get(&self, path: &str) -> Result<Value, u16> {
            match path {
                "/own" => Ok(self.0.clone()),
                _ if path.starts_with("/api/v1/pods") => Ok(json!({"items": []})),
                _ => Err(403),
            }
        }

        async fn text(&self, _: &str) -> Result<String, u16> {
            Err(403)
        }

        fn code(error: &u16) -> Option<u16> {
            Some(*error)
        }
    }

    #[test]
    fn servers_are_not_queried_when_pod_rejection_is_explained() {
        let asks = |conditions: Value| {
            let spec = json!({"replicas": 1, "selector": {"matchLabels": {"app": "db"}}});
            let (metadata, status) = (json!({"name": "db"}), json!({"conditions": conditions}));
            let own = Own(json!({"kind": "StatefulSet", "metadata": metadata, "spec": spec, "status": status}));
            let asked = pin!(ask(&own, "/own")).poll(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(Ok(facts)) = asked else { panic!("it is there") };
            facts.unseen.iter().any(|line| line.starts_with("Servers were not checked"))
        };
        assert!(asks(json!([])));
        assert!(!asks(json!([{"type": "ReplicaFailure", "status": "True", "message": "exceeded quota: few"}])));
    }

    /// A cluster in which the first of three pods is not ready and the others do not exist.
    struct Ordered;

    #[async_trait]
    impl Api for Ordered {
        type Error = u16;

        async fn get(&self, path: &str) -> Result<Value, u16> {
            let spec = json!({"replicas": 3, "selector": {"matchLabels": {"app": "db"}}});
            let metadata = json!({"name": "db", "namespace": "shop"});
            match path {
                "/apis/apps/v1/namespaces/shop/statefulsets/db" => {
                    Ok(json!({"kind": "StatefulSet", "metadata": metadata, "spec": spec}))
                }
                _ if path.starts_with("/api/v1/namespaces/shop/pods?") => {
                    Ok(json!({"items": [{"metadata": {"name": "db-0"}}]}))
                }
                _ => Err(404),
            }
        }

        async fn text(&self, _: &str) -> Result<String, u16> {
            Err(404)
        }

        fn code(error: &u16) -> Option<u16> {
            Some(*error)
        }
    }

    #[test]
    fn pending_stateful_set_pod_is_explained_before_it_exists() {
        let why = |pod: &str| {
            let path = format!("/api/v1/namespaces/shop/pods/{pod}");
            let asked = pin!(ask(&Ordered, &path)).poll(&mut Context::from_waker(Waker::noop()));
            let Poll::Ready(answer) = asked else { panic!("nobody has to be waited for") };
            answer.map(|facts| crate::explain(&facts).remove(0).finding.obstacle)
        };
        let later = "It has not been created yet: statefulset/db starts its next pod when pod/db-0 is ready.";
        assert_eq!(why("db-2").as_deref(), Ok(later));
        assert_eq!(["db-0", "db-3", "web-1", "db"].map(|pod| why(pod).err()), [Some(404); 4]);
    }

    /// A cluster that serves only these paths. The user may read nothing else.
    struct Served(Value);

    #[async_trait]
    impl Api for Served {
        type Error = u16;

        async fn get(&self, path: &str) -> Result<Value, u16> {
            self.0.get(path).or(self.0.get(path.split('?').next().unwrap_or(path))).cloned().ok_or(403)
        }

        async fn text(&self, _: &str) -> Result<String, u16> {
            Err(403)
        }

        fn code(error: &u16) -> Option<u16> {
            Some(*error)
        }
    }

    pub(super) fn said(paths: Value) -> String {
        let served = Served(paths);
        let asked = pin!(ask(&served, "/own")).poll(&mut Context::from_waker(Waker::noop()));
        let Poll::Ready(Ok(facts)) = asked else { panic!("it is there") };
        crate::lines(&facts).join("\n")
    }

    #[test]
    fn blocking_dependent_is_found_in_any_kind_that_the_user_may_read() {
        let metadata = json!({"name": "o", "namespace": "shop", "uid": "u", "finalizers": ["foregroundDeletion"],
            "deletionTimestamp": "2026-01-01T00:00:00Z"});
        let served = |name: &str| {
            let resource = json!({"name": name, "kind": "Widget", "namespaced": true, "verbs": ["watch"]});
            json!({"resources": [resource]})
        };
        let widget = |name: &str, blocks: bool| {
            let owner = json!({"uid": "u", "blockOwnerDeletion": blocks});
            json!({"metadata": {"name": name, "finalizers": ["x.org/keep"], "ownerReferences": [owner]}})
        };
        let told = said(json!({
            "/own": {"kind": "ConfigMap", "metadata": metadata},
            "/api/v1": served("secrets"),
            "/apis": {"groups": [{"preferredVersion": {"groupVersion": "x.org/v1"}}]},
            "/apis/x.org/v1": served("widgets"),
            "/apis/x.org/v1/namespaces/shop/widgets": {"items": [widget("free", false), widget("held", true)]},
        }));
        assert!(told.contains("such as widget/held, which has the finalizer x.org/keep."), "{told}");
    }

    #[test]
    fn pod_that_has_the_name_of_a_stateful_sets_pod_is_blamed() {
        let told = |uid: &str| {
            let owner = json!({"kind": "Job", "name": "j", "uid": uid, "controller": true});
            said(json!({
                "/own": {"kind": "StatefulSet", "metadata": {"name": "db", "uid": "u"}, "spec": {"replicas": 1}},
                "/api/v1/pods/db-0": {"metadata": {"name": "db-0", "ownerReferences": [owner]}},
            }))
        };
        assert!(told("other").contains("db-0: a pod of that name exists and belongs to another owner, Job j."));
        assert_eq!(told("u"), "statefulset/db: It has no pods yet.");
    }

    #[test]
    fn cron_job_is_explained_by_the_pods_of_its_active_job() {
        let told = said(json!({
            "/own": {"kind": "CronJob", "spec": {"schedule": "* * * * *"}, "status": {"active": [{"name": "j"}]}},
            "/api/v1/pods": {"items": [{"metadata": {"name": "p"}, "spec": {"schedulingGates": [{"name": "g"}]}}]},
        }));
        assert!(told.starts_with("pod/p: It cannot be scheduled yet: it is gated by g."), "{told}");
    }

    #[test]
    fn cron_job_is_explained_to_a_user_who_may_not_list_pods() {
        let spec = json!({"schedule": "* * * * *", "suspend": true});
        let told = said(json!({"/own": {"kind": "CronJob", "spec": spec, "status": {"active": [{"name": "j"}]}}}));
        assert!(told.contains("suspended"), "{told}");
    }

    #[test]
    fn unseen_kinds_are_named_by_their_plural() {
        assert_eq!(
            ["NetworkPolicy", "IngressClass", "Node"].map(several),
            ["NetworkPolicies", "IngressClasses", "Nodes"]
        );
    }
}
