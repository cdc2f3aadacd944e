//! Asks the nodes about the ports that lead to an object, and tells `apply` whether it answers.
//!
//! A report that is missing or malformed is recorded in [`Observed::gap`], and never counts as an open port.

use std::cmp::Reverse;
use std::collections::hash_map::Entry;

use futures::future::join_all;
use phalanx_api::meta;
use phalanx_api::reports::{BindError, PORTS_PATH, PodPorts, Protocol};
use phalanx_sys::percent;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Api, Seen, items, within};
use crate::facts::{Facts, Finding, is_ready, is_responsive};
use crate::ports::{self, Observed, Route, Target};
use crate::service::{self, from_ingress, selects};
use crate::text::{self, list_at, str_at};

/// The most pods of one workload or Service whose nodes are asked. Replicas usually listen alike.
const PODS_MAX: usize = 8;
/// The most Services that are checked for one object.
const ROUTES_MAX: usize = 16;

/// Whether an object answers on its ports. Each list has the sentences of `why`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Reachability {
    Answers,
    /// Each pod answers on some ports, and has no listener for the others.
    Partly(Vec<String>),
    /// No pod is ready, or one listens nowhere. It may be starting.
    Silent(Vec<String>),
    Fails(Vec<String>),
    /// The nodes could not be asked, for this reason.
    Unknown(String),
}

/// Whether a pod has a TCP listener that others can reach. `None` if that is unknown.
pub async fn listens<A: Api>(api: &A, pod: &Value) -> Option<bool> {
    let report: PodPorts = report(api, "pods", pod).await.ok()?;
    let mut sockets = report.listening.iter().filter(|socket| socket.protocol == Protocol::Tcp);
    report.is_complete.then(|| sockets.any(|socket| !socket.address.ip().is_loopback()))
}

fn verdict(facts: &Facts) -> Reachability {
    let observed = &facts.observed;
    let says = |found: Vec<Finding>| found.iter().map(Finding::says).collect::<Vec<_>>();
    let sentences = says(ports::findings(facts));
    if !observed.unbound().is_empty() {
        return Reachability::Fails(sentences);
    }

    let targets = observed.targets();
    if facts.object["kind"] == "Service" && service::forwards_ports(&facts.object) && targets.is_empty() {
        let own = says(service::findings(&facts.object, facts));
        let is_starting = !facts.pods.is_empty() && !facts.pods.iter().any(is_serving);
        if is_starting {
            return Reachability::Silent(own);
        } else if !own.is_empty() && observed.gap.is_none() {
            return Reachability::Fails(own);
        }
    }

    let closed: Vec<&Target> = targets.iter().filter(|target| target.is_open() == Some(false)).collect();
    let answers = |pod: &Value| targets.iter().any(|other| other.pod == pod && other.is_open() == Some(true));
    let is_misled = |target: &&Target| {
        !target.addresses().is_empty() || (target.sockets().next().is_some() && !answers(target.pod))
    };
    match &observed.gap {
        _ if closed.iter().any(is_misled) => Reachability::Fails(sentences),
        _ if !closed.iter().all(|target| answers(target.pod)) => Reachability::Silent(sentences),
        _ if !closed.is_empty() => Reachability::Partly(sentences),
        Some(gap) => Reachability::Unknown(gap.clone()),
        None => Reachability::Answers,
    }
}

impl<A: Api> Seen<'_, A> {
    pub(super) async fn reachability(&mut self, object: Value, taken: &[u16]) -> Result<Reachability, A::Error> {
        let mut facts = Facts { pods: self.pods(&object).await?, object, ..Facts::default() };

        facts.observed = self.observe(&facts).await;
        for failed in facts.observed.failed_binds.values_mut() {
            failed.retain(|bind| bind.error != BindError::Taken || !taken.contains(&bind.socket.address.port()));
        }
        Ok(verdict(&facts))
    }

    pub(super) async fn observe(&mut self, facts: &Facts) -> Observed {
        let mut observed = Observed::default();
        let pods = match self.routes(facts, &mut observed).await {
            Ok(pods) => pods,
            Err(error) => return Observed { gap: Some(error.to_string()), ..observed },
        };

        let reports = join_all(Vec::from_iter(pods.iter().map(|pod| report(self.api, "pods", pod)))).await;
        for (pod, report) in pods.into_iter().zip(reports) {
            match report {
                Ok(report) => observed.pods.push((pod, report)),
                Err(gap) => observed.gap = Some(gap),
            }
        }

        // An Ingress connects to the pods directly.
        for Route { service, .. } in &observed.routes {
            if facts.object["kind"] != "Ingress" && is_exposed(service) {
                match report(self.api, "services", service).await {
                    Ok(failed) => drop(observed.failed_binds.insert(text::name(service).to_owned(), failed)),
                    Err(gap) => observed.gap = Some(gap),
                }
            }
        }

        let unknown = observed.targets().into_iter().find(|target| target.is_open().is_none());
        let unknown =
            unknown.map(|target| format!("its node could not check all ports of pod/{}", text::name(target.pod)));
        observed.gap = observed.gap.or(unknown);
        observed
    }

    /// Finds the routes of the object, and returns the pods to ask about.
    async fn routes(&mut self, facts: &Facts, observed: &mut Observed) -> Result<Vec<Value>, A::Error> {
        let object = &facts.object;
        let kind = str_at(object, "/kind");
        let own = if kind == "Pod" { std::slice::from_ref(object) } else { facts.pods.as_slice() };

        observed.routes = match kind {
            "Service" => Vec::from_iter(route(object.clone())),
            "Ingress" => from_ingress::routes(object, facts),
            "Pod" | "Deployment" | "ReplicaSet" | "ReplicationController" | "StatefulSet" | "DaemonSet" => {
                self.selecting(own).await?
            }
            _ => return Ok(Vec::new()),
        };
        if observed.routes.len() > ROUTES_MAX {
            observed.routes.truncate(ROUTES_MAX);
            observed.gap = Some(format!("it has more than {ROUTES_MAX} Services"));
        }

        let mut pods = sample(own, &observed.routes);
        if kind == "Ingress" {
            for route in &observed.routes {
                pods.extend(sample(&self.pods(&route.service).await?, &observed.routes));
            }
        }
        Ok(pods)
    }

    async fn selecting(&mut self, pods: &[Value]) -> Result<Vec<Route>, A::Error> {
        let Some(pod) = pods.iter().find(|pod| is_serving(pod)) else { return Ok(Vec::new()) };
        let namespace = text::namespace(pod);
        let services = match self.services.entry(namespace.to_owned()) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(unknown) => {
                let list = self.api.get(&format!("/api/v1{}/services", within(namespace))).await?;
                unknown.insert(items(&list, "Service"))
            }
        };

        let selecting = services.iter().filter(|service| pods.iter().any(|pod| selects(service, pod)));
        Ok(selecting.cloned().filter_map(route).collect())
    }
}

fn route(service: Value) -> Option<Route> {
    (service::forwards_ports(&service) || service::is_name(&service))
        .then(|| Route { ports: list_at(&service, "/spec/ports").to_vec(), service })
}

/// The newest pods that get traffic or fail a probe.
fn sample(pods: &[Value], routes: &[Route]) -> Vec<Value> {
    let is_wanted = |pod: &&Value| match is_ready(pod) {
        true => {
            let has_ports = |route: &&Route| !route.ports.is_empty() || service::ports_of(pod).next().is_some();
            let is_target = routes.iter().filter(has_ports).any(|route| selects(&route.service, pod));
            is_serving(pod) && (is_target || ports::host_ports(pod).next().is_some())
        }
        false => {
            let mut statuses = list_at(pod, "/status/containerStatuses").iter();
            !meta::is_terminating(pod)
                && statuses.any(|one| one["state"]["running"].is_object() && one["ready"] == false)
        }
    };

    let mut wanted: Vec<&Value> = pods.iter().filter(is_wanted).collect();
    wanted.sort_by_key(|pod| Reverse((is_ready(pod), meta::creation_timestamp(pod))));
    wanted.into_iter().take(PODS_MAX).cloned().collect()
}

fn is_serving(pod: &Value) -> bool {
    is_responsive(pod) && !meta::is_terminating(pod)
}

fn is_exposed(service: &Value) -> bool {
    matches!(str_at(service, "/spec/type"), "NodePort" | "LoadBalancer") || service["spec"]["externalIPs"].is_array()
}

/// Fetches a report, or returns the reason to show in its place.
async fn report<A: Api, T: DeserializeOwned>(api: &A, resource: &str, object: &Value) -> Result<T, String> {
    let namespace = percent::encode(text::namespace(object));
    let name = percent::encode(text::name(object));

    match api.get(&format!("{PORTS_PATH}/{namespace}/{resource}/{name}")).await {
        Ok(report) => serde_json::from_value(report).map_err(|error| format!("the report is malformed: {error}")),
        Err(error) if A::code(&error) == Some(404) => Err("the server has no report".into()),
        Err(error) => Err(error.to_string()),
    }
}
