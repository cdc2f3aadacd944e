//! Finds what no status shows: a pod that cannot be created or set up, and requests that would not reach a new pod.
//!
//! The sources are those of `why`: events, and the nodes' reports of ports. What cannot be found out is no fault.

use std::collections::BTreeSet;

use futures::future::{BoxFuture, join_all};
use k8s_openapi::api::core::v1::{Event, Node, Pod};
use phalanx_api::cause::{BLOCKING_EVENTS, Cause};
use phalanx_api::reports::{FailedBind, PodPorts, Protocol, Socket};
use phalanx_api::{FieldSelector, Object, Status, meta};
use phalanx_objects::{ListOptions, Registry};
use serde_json::{Value, json};

use super::SERVICE;
use super::member::{Member, is_published, is_running, is_stopping, items};
use crate::deployment::template::annotation;
use crate::pods;

/// The most nodes that are asked about a Service.
const NODES_MAX: usize = 64;

/// Asks a node about ports.
pub trait NodePorts: Send + Sync {
    /// Checks these ports of the pod with this UID.
    fn of_pod<'a>(&'a self, node: &'a str, uid: &'a str, ports: BTreeSet<Port>) -> Report<'a, PodPorts>;

    /// Returns the ports of a Service that the node could not open.
    fn of_service<'a>(&'a self, node: &'a str, namespace: &'a str, name: &'a str) -> Report<'a, Vec<FailedBind>>;
}

type Report<'a, T> = BoxFuture<'a, Result<T, Status>>;
type Port = (Protocol, u16);

/// A problem of a release, with its cause for users. The worst is the least.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Fault {
    /// Waiting is unlikely to help.
    Mistake(String),
    /// It may be a phase of a slow start.
    Delay(String),
}

pub(super) struct Observer<'a> {
    pub registry: &'a Registry,
    pub nodes: Option<&'a dyn NodePorts>,
    pub objects: &'a [Object],
    pub pods: &'a [Pod],
}

impl Observer<'_> {
    /// Returns the worst fault of what the release with this ID has changed.
    pub async fn worst(&self, id: &str, is_awaited: bool) -> Option<Fault> {
        let mut asked = Vec::new();
        for object in self.objects {
            let member = Member::of(object, self.pods).filter(|member| member.stamp.id == id);
            asked.extend(member.map(|member| self.of_member(member, is_awaited)));
        }
        join_all(asked).await.into_iter().flatten().min()
    }

    async fn of_member(&self, member: Member<'_>, is_awaited: bool) -> Option<Fault> {
        if is_published(member.object) {
            return self.unbound(&member).await;
        }
        if !member.replaces_pods() && !member.is_job() || member.has_run() {
            return None;
        }
        if let Some(fault) = self.obstacle(&member).await {
            return Some(fault);
        }

        // Replicas usually listen alike.
        let pod = member.new_pods.iter().copied().find(|pod| !member.is_job() && should_listen(pod))?;
        let ports = Ports::of(&member, pod, self.objects, is_awaited);
        let all: BTreeSet<Port> = ports.published.union(&ports.declared).copied().collect();
        let node = pods::node_name(pod).filter(|_| !all.is_empty())?;

        let report = self.nodes?.of_pod(node, pod.metadata.uid.as_deref()?, all).await.ok()?;
        ports.fault(&member.name(), pods::is_ready(pod), &report)
    }

    /// Finds why a pod is not created or set up. A pod that stops may be making room.
    async fn obstacle(&self, member: &Member<'_>) -> Option<Fault> {
        let pending = member.new_pods.iter().copied().find(|pod| pods::phase(pod) == "Pending");
        let uid = match pending {
            _ if is_stopping(self.pods) => return None,
            _ if member.has_condition("ReplicaFailure") => return blocked(&member.name(), "FailedCreate", ""),
            Some(pod) => pod.metadata.uid.as_deref()?,
            None if member.new_pods.is_empty() && (member.is_job() || member.replicas() > 0) => {
                meta::uid(member.object)
            }
            None => return None,
        };

        // A container's status keeps the message of a failed mount while the next attempt pulls the image.
        let kind = self.registry.kinds().by_kind("", "v1", "Event")?;
        let field = FieldSelector::parse(kind, &format!("involvedObject.uid={uid},reason!=Scheduled")).ok()?;
        let options = ListOptions { field, ..ListOptions::default() };
        let events = self.registry.api::<Event>().list(Some(meta::namespace(member.object)), &options).await.ok()?;

        // Within one second, the names have the order.
        let time = |event: &Event| (event.last_timestamp.as_ref().map(|at| at.0), event.metadata.name.clone());
        let last = events.into_iter().max_by_key(time)?;
        blocked(&member.name(), last.reason.as_deref()?, last.message.as_deref().unwrap_or_default())
    }

    /// Finds a port that no node has opened. Nodes that share a machine compete for each port, so one is enough.
    async fn unbound(&self, service: &Member<'_>) -> Option<Fault> {
        let options = ListOptions { limit: NODES_MAX, ..ListOptions::default() };
        let mut nodes = self.registry.api::<Node>().list(None, &options).await.ok()?;
        nodes.retain(is_node_ready);
        let namespace = meta::namespace(service.object);

        let mut common: Option<Vec<FailedBind>> = None;
        for node in nodes {
            let name = node.metadata.name.as_deref()?;
            let mut own = self.nodes?.of_service(name, namespace, meta::name(service.object)).await.ok()?;
            own.retain(|bind| common.as_ref().is_none_or(|all| all.iter().any(|it| it.socket == bind.socket)));
            if own.is_empty() {
                return None;
            }
            common = Some(own);
        }
        cannot_open(&service.name(), &common?)
    }
}

/// The ports of a pod.
pub(super) struct Ports {
    /// Those to which a node sends requests.
    pub published: BTreeSet<Port>,
    pub declared: BTreeSet<Port>,
    /// Whether `apply` waits, and so promises that the published ports answer.
    pub is_awaited: bool,
    /// Whether it may be a new database, some of which listen on loopback while they fill their volume.
    pub may_initialize: bool,
}

impl Ports {
    fn of(member: &Member<'_>, pod: &Pod, objects: &[Object], is_awaited: bool) -> Self {
        let port = |entry: &Value, field: &str| Protocol::of(entry).zip(u16::try_from(entry[field].as_u64()?).ok());
        let pod = json!(pod);
        let spec = &pod["spec"];

        let is_own = |it: &&Object| is_published(it) && meta::label(it, SERVICE) == meta::label(&pod, SERVICE);
        let routes = objects.iter().filter(is_own).flat_map(|service| items(&service["spec"]["ports"]));
        let of_host = entries(spec).filter(|entry| entry["hostPort"].is_u64() && spec["hostNetwork"] != true);
        let of_host = of_host.filter_map(|entry| port(entry, "containerPort"));

        Self {
            published: routes.filter_map(|entry| port(entry, "targetPort")).chain(of_host).collect(),
            declared: entries(spec).filter_map(|entry| port(entry, "containerPort")).collect(),
            is_awaited,
            may_initialize: meta::kind(member.object) == "StatefulSet" && member.before.is_none(),
        }
    }

    /// Judges the report about a pod of the workload `name`. A port may be unused, as long as the pod answers on another.
    pub fn fault(&self, name: &str, is_ready: bool, report: &PodPorts) -> Option<Fault> {
        if !report.failed_binds.is_empty() {
            return cannot_open(name, &report.failed_binds);
        }

        let has = |all: &[Socket], port: Port| all.iter().any(|it| (it.protocol, it.address.port()) == port);
        let is_closed = |port: Port| has(&report.closed, port) && !has(&report.open, port);
        let is_misbound = |port: Port| is_closed(port) && has(&report.listening, port);
        let sockets = |port: Port| report.listening.iter().filter(move |it| it.protocol == port.0);
        let is_local = |port: Port| report.is_complete && sockets(port).all(|it| it.address.ip().is_loopback());

        let published = || self.published.iter().copied();
        let declared = self.declared.iter().copied().filter(|port| self.published.is_empty() && is_local(*port));
        if let Some(port) = published().chain(declared).find(|port| is_misbound(*port)) {
            // Beside a port that serves, or may yet open, it can be a debugger's.
            let is_only = published().all(is_misbound) && (!is_ready || is_local(port));
            let kind = if is_only && !self.may_initialize { Fault::Mistake } else { Fault::Delay };
            return Some(kind(format!("{name} listens on port {}, but not at the pod's address", port.1)));
        }

        // The other port may be one for metrics, which opens first. But a service that stops first is down meanwhile, which
        // costs more than a rollback. Any client has UDP sockets.
        let (protocol, number) = published().next().filter(|_| published().all(is_closed))?;
        let listens_elsewhere = report.is_complete && sockets((protocol, number)).next().is_some();
        if listens_elsewhere && protocol == Protocol::Tcp && self.is_awaited && !self.may_initialize {
            return Some(Fault::Mistake(format!("{name} listens on another port than {number}")));
        }
        (is_ready || listens_elsewhere).then(|| Fault::Delay(format!("{name} does not listen on port {number}")))
    }
}

/// Returns the `ports` of all containers.
fn entries(pod_spec: &Value) -> impl Iterator<Item = &Value> {
    let containers = items(&pod_spec["initContainers"]).chain(items(&pod_spec["containers"]));
    containers.flat_map(|container| items(&container["ports"]))
}

/// Judges an event of the workload `name` or of its pod.
pub(super) fn blocked(name: &str, reason: &str, message: &str) -> Option<Fault> {
    // A mount also fails while its volume is being attached or restored.
    let is_slow = reason == "FailedMount" && matches!(Cause::split(message).1, None | Some(Cause::VolumeDataMissing));
    let kind = if is_slow { Fault::Delay } else { Fault::Mistake };
    BLOCKING_EVENTS.contains(&reason).then(|| kind(format!("{name} cannot start ({reason})")))
}

fn cannot_open(name: &str, failed: &[FailedBind]) -> Option<Fault> {
    let number = failed.first()?.socket.address.port();
    Some(Fault::Mistake(format!("port {number} of the machine cannot be opened for {name}")))
}

/// Whether a pod gets requests, or waits only for its port.
fn should_listen(pod: &Pod) -> bool {
    let awaited = annotation(&pod.metadata, "phalanx.dev/await-ports");
    pods::is_ready(pod) || is_running(pod) && awaited.is_some_and(|ports| ports.starts_with("required:"))
}

fn is_node_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_deref()).unwrap_or_default();
    conditions.iter().any(|condition| condition.type_ == "Ready" && condition.status == "True")
}
