//! The leader's end of the sessions.
//!
//! Must never let a node act for another (Kubernetes' NodeRestriction and node authorizer): the peer's certificate
//! identifies the caller. A node sees a ConfigMap or Secret only if one of its pods references it
//! (`phalanx_agent_api::references`), and cannot give itself labels that scheduling depends on (`restriction`). Each
//! server has one, which is open while that server leads.

mod events;
mod registration;
mod sources;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::SinkExt;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use parking_lot::Mutex;
use phalanx_actors::Erased;
use phalanx_transport::{SendStream, Transport};
use serde::Serialize;
use serde_bytes::ByteBuf;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::time::Instant;
use tokio_util::codec::{FramedWrite, LengthDelimitedCodec};

use self::registration::Due;
use self::sources::Sources;
use super::assignments::Assignments;
use super::feed::FeedServer;
use super::node::{Standing, Standings};
use super::pod_history;
use super::restriction::NodeRestriction;
use super::secret_references::SecretReferences;
use crate::session::{ASSIGNMENT_FRAME_BYTES_MAX, ASSIGNMENTS_PATH, Frame, Request, SESSION_PATH, SessionCall};
use phalanx_agent_api::references::is_mirror;
use phalanx_agent_api::{AssignmentEvent, IssuedToken, PodId, PodReport, ReportOutcome};
use phalanx_api::names::DEFAULT_ACCOUNT;
use phalanx_api::{Status, typed, typed_text};
use phalanx_failover::taints::{is_in_doubt, is_lost};
use phalanx_objects::{
    Api, DeleteOptions, Informer, InformerEvent, InformerEvents, Recorder, Registry, StatusReport, TokenOrder,
    WriteOptions,
};
use phalanx_pods::is_active;
use phalanx_pods::{is_given_up, must_run_once};
use phalanx_store::Consistency;

/// How often a write is attempted when it conflicts with another.
pub(super) const WRITE_TRIES: usize = 8;
/// How long an agent waits for its stream, or a new node for the bootstrap objects, before it retries.
const OPEN_DEADLINE: Duration = Duration::from_secs(10);
/// How long a registration waits for this server to take over. Agents learn of a new leader before it is ready.
const TAKEOVER_WAIT: Duration = Duration::from_secs(3);
/// How many registrations of known nodes are written at once, and how many of new nodes. The others queue.
const REGISTRATIONS_MAX: usize = 64;
/// The label that kubectl shows as the role of a server's node.
pub const SERVER_LABEL: &str = "node-role.kubernetes.io/control-plane";
const NOT_LEADER: &str = "this server does not lead";

/// The state that serves sessions during one term.
#[derive(Clone)]
pub struct Desk {
    pub registry: Registry,
    pub recorder: Recorder,
    pub assignments: Assignments,
    /// The leader's cache of volumes, which every node polls.
    pub volumes: Informer<PersistentVolume>,
    pub standings: Standings,
    /// Returns the lease table's current count of losses. The standings may lag behind it.
    pub losses: Arc<dyn Fn() -> u64 + Send + Sync>,
    /// Raft's term.
    pub term: u64,
    /// Whether a node is a server.
    pub is_server: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// Whether a member is a witness. A witness has a node certificate, but must not use it to get pods or their
    /// Secrets.
    pub is_witness: Arc<dyn Fn(&str) -> bool + Send + Sync>,
    /// The registrations of this term.
    pub registered: Registered,
    /// Whether the bootstrap objects exist. They are created at the start of the term.
    pub is_made: watch::Receiver<bool>,
}

/// The nodes as their agents have registered them, by name.
pub type Registered = Arc<Mutex<BTreeMap<String, Node>>>;

/// Serves the sessions of all agents while it is open.
#[derive(Clone, Default)]
pub struct SessionServer {
    desk: Erased<watch::Sender<Option<Arc<Desk>>>>,
    updates: Turns,
    /// Separate, because a creation may wait for a webhook whose pod is on a known node.
    creations: Turns,
    /// When the last successful linearizable read of [`SessionServer::confirm`] began. Locked during the next.
    confirmed_at: Arc<tokio::sync::Mutex<Option<Instant>>>,
    feed: Erased<Option<FeedServer>>,
    /// Replaced at the end of a term, because only the leader needs it.
    references: Erased<Mutex<Arc<SecretReferences>>>,
}

/// Limits concurrent registrations.
#[derive(Clone)]
struct Turns(Arc<Semaphore>);

impl Default for Turns {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(REGISTRATIONS_MAX)))
    }
}

impl SessionServer {
    /// Starts serving on the transport. Rejects all requests until [`SessionServer::open`].
    pub fn start(transport: &Transport) -> Self {
        Self::default().serve(transport)
    }

    /// Like [`SessionServer::start`], but the reports of a returning node wait until it has applied the feed. Its pods
    /// would otherwise get requests while they still have old routes.
    #[doc(hidden)]
    pub fn with_feed(transport: &Transport, feed: FeedServer) -> Self {
        Self { feed: Erased::new(Some(feed)), ..Self::default() }.serve(transport)
    }

    fn serve(self, transport: &Transport) -> Self {
        let server = self;
        let calls = server.clone();
        transport.serve(SESSION_PATH, move |peer, call: SessionCall| {
            let server = calls.clone();
            async move { server.answer(&peer.node, &call.body).await }
        });
        let streams = server.clone();
        transport.serve_stream(ASSIGNMENTS_PATH, move |peer, _, send, _recv| {
            let server = streams.clone();
            async move { server.assign(&peer.node, 0, send).await }
        });
        server
    }

    /// Answers a request of this node.
    pub(super) async fn answer(&self, node: &str, body: &[u8]) -> Result<ByteBuf, String> {
        let request: Request = typed(body).map_err(|e| format!("invalid request: {e}"))?;
        if matches!(request, Request::Register { .. }) {
            let _ = tokio::time::timeout(TAKEOVER_WAIT, self.desk.subscribe().wait_for(Option::is_some)).await;
        }
        if let (Request::Report { .. }, Some(feed)) = (&request, &*self.feed)
            && self.desk().is_some_and(|desk| desk.assignments.pods(node).iter().any(|pod| is_in_doubt(pod)))
        {
            feed.caught_up().await;
        }

        let references = self.references.lock().clone();
        let desk = self.desk().ok_or(NOT_LEADER)?;
        if (desk.is_witness)(node) {
            return Err(format!("{node} is a witness, which cannot run pods"));
        }
        let answer = match request {
            Request::Register { node: wanted } => self.register(desk, node, *wanted).await,
            request => desk.answer(node.to_owned(), request, references).await,
        };
        answer.map(ByteBuf::from).map_err(|status| status.message)
    }

    async fn register(&self, desk: Arc<Desk>, node: &str, wanted: Node) -> Result<Vec<u8>, Status> {
        let wanted = desk.accept(node, wanted)?;
        let turns = match desk.due(node, &wanted) {
            Due::Nothing => return json(&()).map_err(Status::internal),
            Due::Update => &self.updates,
            Due::Creation => &self.creations,
        };

        // A caller that gives up leaves the queue, but a write that has begun is completed.
        let turn = turns.0.clone().acquire_owned().await.map_err(Status::internal)?;
        let node = node.to_owned();
        let work = tokio::spawn(async move {
            let _turn = turn;
            desk.write_node(&node, wanted).await
        });
        work.await.map_err(Status::internal)??;
        json(&()).map_err(Status::internal)
    }

    /// Sends this node its assignments, until the session ends, if this server leads in `term` or a later one.
    pub(super) async fn assign(&self, node: &str, term: u64, send: SendStream) {
        let mut desks = self.desk.subscribe();
        let Some(desk) = self.desk().filter(|desk| desk.term >= term && !(desk.is_witness)(node)) else { return };

        // No timeout: a new leader may need long to load all pods, and retries would only slow it down.
        tokio::select! {
            () = desk.assignments.synced() => {}
            _ = desks.wait_for(|now| !now.as_ref().is_some_and(|now| Arc::ptr_eq(now, &desk))) => return,
        }

        // Do not keep the desk: dropping it must end the stream.
        let opening = async {
            self.confirm(&desk).await?;
            Some(desk.open(node).await)
        };
        let Ok(Some(events)) = tokio::time::timeout(OPEN_DEADLINE, opening).await else { return };
        drop(desk);
        if let Err(error) = stream(events, send).await {
            tracing::debug!(node, %error, "a session ended");
        }
    }

    /// Returns `None` unless a quorum still follows this leader. A deposed one keeps its desk for a moment, and its
    /// snapshot would stop the pods that its successor has assigned. Concurrent calls share one read.
    async fn confirm(&self, desk: &Desk) -> Option<()> {
        let called_at = Instant::now();
        let mut confirmed_at = self.confirmed_at.lock().await;
        if confirmed_at.is_none_or(|at| at <= called_at) {
            let begun_at = Instant::now();
            desk.registry.store().get(SESSION_PATH, Consistency::Linearizable).await.ok()?;
            *confirmed_at = Some(begun_at);
        }
        desk.leads().ok()
    }

    /// Starts serving sessions, because this server leads.
    pub fn open(&self, desk: Desk) {
        self.desk.send_replace(Some(Arc::new(desk)));
    }

    /// Stops serving sessions. Open streams end as soon as the term's state is dropped.
    pub fn close(&self) {
        self.desk.send_replace(None);
        *self.references.lock() = Arc::default();
    }

    /// The number of a node's pods that have not finished; `None` on a server that does not lead.
    pub fn pods(&self, node: &str) -> Option<usize> {
        let pods = self.desk()?.assignments.pods(node);
        Some(pods.iter().filter(|pod| is_active(pod)).count())
    }

    /// Forgets a node that has been removed from the cluster.
    pub fn forget(&self, node: &str) {
        if let Some(desk) = self.desk() {
            desk.registered.lock().remove(node);
        }
    }

    /// Registers a live node again whenever its object is deleted. Runs until the events or the term end.
    pub async fn keep_registered(self, mut nodes: InformerEvents<Node>) {
        while let Some(event) = nodes.recv().await {
            let InformerEvent::Deleted(node) = event else { continue };
            let (Some(desk), Some(name)) = (self.desk(), node.metadata.name.clone()) else { continue };
            let known = desk.registered.lock().get(&name).cloned();
            let Some(known) = known.filter(|_| desk.standings.is(&name) == Standing::Held) else { continue };
            match desk.register(&name, known).await {
                Ok(()) => tracing::info!(node = name, "registered a live node again after its object was deleted"),
                // Its next session registers it.
                Err(status) => tracing::warn!(node = name, %status, "cannot register a node again"),
            }
        }
    }

    fn desk(&self) -> Option<Arc<Desk>> {
        self.desk.borrow().clone()
    }
}

async fn stream(mut events: mpsc::Receiver<AssignmentEvent>, send: SendStream) -> std::io::Result<()> {
    let codec = LengthDelimitedCodec::builder().max_frame_length(ASSIGNMENT_FRAME_BYTES_MAX).new_codec();
    let mut frames: FramedWrite<_, LengthDelimitedCodec> = FramedWrite::new(send, codec);
    while let Some(event) = events.recv().await {
        match event {
            AssignmentEvent::Snapshot(pods) => {
                frames.feed(encode(&Frame::<&Pod>::Snapshot { pods: pods.len() })?).await?;
                for pod in pods {
                    frames.feed(encode(&Frame::Applied(&*pod))?).await?;
                }
            }
            AssignmentEvent::Applied(pod) => frames.feed(encode(&Frame::Applied(&*pod))?).await?,
            AssignmentEvent::Removed { namespace, name, uid, grace_seconds } => {
                let removed = Frame::<&Pod>::Removed { namespace, name, uid, grace_seconds };
                frames.feed(encode(&removed)?).await?;
            }
        }
        // Flush only when the queue is empty, to save packets.
        if events.is_empty() {
            SinkExt::<Bytes>::flush(&mut frames).await?;
        }
    }
    // Do not finish the stream: the agent must see an abnormal end, and reconnect.
    Ok(())
}

fn encode(frame: &impl Serialize) -> std::io::Result<Bytes> {
    // Directly, because a new leader encodes every pod of the cluster.
    Ok(serde_json::to_vec(frame)?.into())
}

impl Desk {
    /// Opens the stream of a node that holds its lease. A pod that must not run twice is included only if the store
    /// still has it: the index may lag, and a replaced pod must not start again even briefly.
    async fn open(&self, node: &str) -> mpsc::Receiver<AssignmentEvent> {
        // Wait for the losses so far. If the node is lost later, it fences itself and ignores this session.
        self.standings.held(node, (self.losses)()).await;
        self.assignments.synced().await;
        let pods: Api<Pod> = self.registry.api();
        for pod in self.assignments.pods(node).iter().filter(|pod| must_run_once(pod)) {
            let (namespace, name) =
                (pod.metadata.namespace.as_deref(), pod.metadata.name.as_deref().unwrap_or_default());
            let stored = pods.get_local(namespace, name).await;
            if stored.is_ok_and(|stored| stored.metadata.uid == pod.metadata.uid) {
                continue;
            }
            self.assignments.forget(pod);
        }
        self.assignments.open(node).await
    }

    async fn answer(
        self: Arc<Self>,
        node: String,
        request: Request,
        references: Arc<SecretReferences>,
    ) -> Result<Vec<u8>, Status> {
        // Spawned, so that the work completes even if the caller gives up.
        let work = tokio::spawn(async move {
            let sources = Sources::new(&self, &references, &node);
            let value = match request {
                Request::Register { node: object } => json(&self.register(&node, *object).await?),
                Request::Report { reports } => json(&self.report(&node, reports).await?),
                Request::RenewLeases { pods } => json(&self.renew_leases(&node, pods).await?),
                Request::NodeLabels => {
                    let node = self.registry.api::<Node>().get(None, &node).await?;
                    json(&node.metadata.labels.unwrap_or_default())
                }
                Request::NodeStatus { status } => json(&self.node_status(&node, *status).await?),
                Request::PodTerminated { namespace, name, uid } => {
                    json(&self.pod_terminated(&node, &namespace, &name, &uid).await?)
                }
                Request::Mirror { pod } => json(&self.mirror(&node, *pod).await?),
                Request::ConfigMap { namespace, name } => json(&sources.config_map(&namespace, &name).await?),
                Request::Secret { namespace, name } => json(&sources.secret(&namespace, &name).await?),
                Request::SourceVersions { of, tokens } => {
                    let mut versions = sources.versions(&of).await?;
                    if tokens {
                        versions.push(Some(self.registry.token_beginning().await?));
                    }
                    json(&versions)
                }
                Request::ServiceAccountToken { namespace, pod, uid, audience, seconds } => {
                    json(&self.token(&node, &namespace, &pod, &uid, audience, seconds).await?)
                }
                Request::ClaimedVolume { namespace, claim, made } => {
                    json(&self.claimed_volume(&node, &namespace, &claim, made).await?)
                }
                Request::DoomedVolumes => json(&self.doomed_volumes(&node).await?),
                Request::VolumeRemoved { name } => json(&self.volume_removed(&node, &name).await?),
                Request::MadeVolumes => json(&self.made_volumes(&node)?),
                Request::DeviceClaims { namespace, pod, uid } => {
                    json(&self.device_claims(&node, &namespace, &pod, &uid).await?)
                }
                // Boxed, to keep the future small: few nodes make these requests.
                Request::StorageDrivers { drivers } => json(&Box::pin(self.storage_drivers(&node, &drivers)).await?),
                Request::DrivenVolume { of } => json(&Box::pin(self.driven_volume(&node, &of)).await?),
                Request::VolumeExpanded { of } => json(&Box::pin(self.volume_expanded(&node, &of)).await?),
                Request::Record { events } => {
                    self.record(&node, &events);
                    json(&())
                }
            };
            value.map_err(Status::internal)
        });
        work.await.map_err(Status::internal)?
    }

    async fn report(&self, node: &str, reports: Vec<PodReport>) -> Result<Vec<ReportOutcome>, Status> {
        let kind = self.registry.api::<Pod>().kind()?.clone();
        let own: BTreeMap<String, Arc<Pod>> =
            self.assignments.pods(node).into_iter().filter_map(|pod| Some((pod.metadata.uid.clone()?, pod))).collect();
        let mut outcomes = vec![ReportOutcome::Ok; reports.len()];
        let (mut written, mut places) = (Vec::new(), Vec::new());
        for (place, report) in reports.into_iter().enumerate() {
            // The index may lag, so check the store.
            if !own.contains_key(&report.uid) && !self.runs(node, &report.namespace, &report.name, &report.uid).await? {
                outcomes[place] = ReportOutcome::Gone;
                continue;
            }
            let before = own.get(&report.uid);
            let news = before.map(|pod| (pod, pod_history::of_report(pod, &report)));
            let status = super::restriction::reported_status(&report.status)?;
            written.push(StatusReport { namespace: report.namespace, name: report.name, uid: report.uid, status });
            places.push((place, news));
        }
        let results = self.registry.update_status_many_while(&kind, written.clone(), || self.leads()).await;
        for (((place, news), result), report) in places.into_iter().zip(results).zip(written) {
            match result {
                Ok(_) => {
                    let Some((pod, news)) = news else { continue };
                    for (reason, message) in news {
                        self.recorder.remember(&**pod, reason, &message, "kubelet");
                    }
                }
                // The pod is gone or was replaced, or there were too many conflicts.
                Err(status) if matches!(status.http_code(), 404 | 409) => {
                    if self.runs(node, &report.namespace, &report.name, &report.uid).await? {
                        return Err(status);
                    }
                    outcomes[place] = ReportOutcome::Gone;
                }
                Err(status) => return Err(status),
            }
        }
        Ok(outcomes)
    }

    /// A report that was received in this term must not be written in a later one, where it could overwrite newer
    /// reports.
    fn leads(&self) -> Result<(), Status> {
        let office = self.registry.store().leadership().borrow().clone();
        match office.in_office && office.term == self.term {
            true => Ok(()),
            false => Err(Status::service_unavailable(NOT_LEADER, 0)),
        }
    }

    /// See [`PodLease`](phalanx_failover::pod_lease::PodLease). The pods are read after the node, which is read
    /// linearizably.
    async fn renew_leases(&self, node: &str, pods: Vec<PodId>) -> Result<Vec<String>, Status> {
        let mut renewed = Vec::new();
        if is_lost(&self.registry.api::<Node>().get(None, node).await?) {
            return Ok(renewed);
        }
        for PodId { namespace, name, uid } in pods {
            let pod = Status::found(self.registry.api::<Pod>().get_local(Some(&namespace), &name).await)?;
            if pod.is_some_and(|pod| pod.metadata.uid.as_ref() == Some(&uid) && is_on(&pod, node) && !is_given_up(&pod))
            {
                renewed.push(uid);
            }
        }
        Ok(renewed)
    }

    async fn runs(&self, node: &str, namespace: &str, name: &str, uid: &str) -> Result<bool, Status> {
        match self.registry.api::<Pod>().get(Some(namespace), name).await {
            Ok(pod) => Ok(pod.metadata.uid.as_deref() == Some(uid) && is_on(&pod, node)),
            Err(status) if status.http_code() == 404 => Ok(false),
            Err(status) => Err(status),
        }
    }

    async fn pod_terminated(&self, node: &str, namespace: &str, name: &str, uid: &str) -> Result<(), Status> {
        // Webhooks were already called when the pod was deleted.
        let pods: Api<Pod> = self.registry.unasked().api();
        let pod = match pods.get(Some(namespace), name).await {
            Ok(pod) => pod,
            Err(status) if status.http_code() == 404 => return Ok(()),
            Err(status) => return Err(status),
        };
        if pod.metadata.uid.as_deref() != Some(uid) || !is_on(&pod, node) {
            return Ok(());
        }
        let options =
            DeleteOptions { grace_period_seconds: Some(0), uid: Some(uid.to_owned()), ..DeleteOptions::default() };
        match pods.delete(Some(namespace), name, &options).await {
            Ok(_) => {
                let on = self.registry.api::<Node>().get_local(None, node).await;
                let is_cordoned = on.is_ok_and(|on| on.spec.is_some_and(|spec| spec.unschedulable == Some(true)));
                if let Some(message) = pod_history::of_end(&pod, is_cordoned) {
                    self.recorder.remember(&pod, pod_history::LEFT, &message, "kubelet");
                }
                Ok(())
            }
            Err(status) if matches!(status.http_code(), 404 | 409) => Ok(()),
            Err(status) => Err(status),
        }
    }

    /// A registry that is restricted to what the node may write.
    pub(super) fn guarded(&self, node: &str, uid: &str) -> Registry {
        self.registry.guarded(Arc::new(NodeRestriction { node: node.to_owned(), uid: uid.to_owned() }))
    }

    /// Creates the mirror pod of one of the node's static pods.
    async fn mirror(&self, node: &str, mut pod: Pod) -> Result<(), Status> {
        let owner = self.registry.api::<Node>().get_local(None, node).await?;
        let uid = owner.metadata.uid.unwrap_or_default();
        pod.metadata.owner_references = Some(vec![OwnerReference {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.to_owned(),
            uid: uid.clone(),
            controller: Some(true),
            ..OwnerReference::default()
        }]);
        let namespace = pod.metadata.namespace.clone();
        match self.guarded(node, &uid).api::<Pod>().create(namespace.as_deref(), &pod, &options()).await {
            Err(status) if status.http_code() != 409 => Err(status),
            _ => Ok(()),
        }
    }

    /// Issues a token, only for a pod of the node (Kubernetes' NodeRestriction).
    async fn token(
        &self,
        node: &str,
        namespace: &str,
        pod: &str,
        uid: &str,
        audience: Option<String>,
        seconds: Option<i64>,
    ) -> Result<Option<IssuedToken>, Status> {
        if !self.runs(node, namespace, pod, uid).await? {
            return Ok(None);
        }
        let found = self.registry.api::<Pod>().get_local(Some(namespace), pod).await?;
        if is_mirror(&found) {
            // The node created this pod itself, and must not choose its service account.
            return Ok(None);
        }
        let account =
            found.spec.and_then(|spec| spec.service_account_name).unwrap_or_else(|| DEFAULT_ACCOUNT.to_owned());
        let order = TokenOrder {
            audiences: audience.into_iter().collect(),
            seconds,
            pod: Some((pod.to_owned(), uid.to_owned())),
        };
        let given = self.guarded(node, "").issue_token(namespace, &account, &order).await?;
        Ok(Some(IssuedToken { token: given.token, expires_at: given.expires }))
    }
}

pub(super) fn options() -> WriteOptions {
    WriteOptions { field_manager: Some("kubelet".to_owned()), ..WriteOptions::default() }
}

fn json(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    typed_text(value)
}

pub(super) fn is_on(pod: &Pod, node: &str) -> bool {
    pod.spec.as_ref().and_then(|spec| spec.node_name.as_deref()) == Some(node)
}

#[cfg(test)]
mod tests {
    use futures::future::BoxFuture;
    use k8s_openapi::api::admissionregistration::v1::ValidatingWebhookConfiguration;
    use k8s_openapi::api::coordination::v1::Lease;
    use k8s_openapi::api::core::v1::PersistentVolumeClaim;
    use serde_json::json;
    use tokio::runtime::Handle;

    use super::*;
    use phalanx_api::Kinds;
    use phalanx_api::meta::STARTED_BY;
    use phalanx_api::webhook::Client;
    use phalanx_objects::Hub;
    use phalanx_objects::{Caller, InformerOptions, Webhooks};
    use phalanx_store::store_of_one;

    /// A webhook client whose calls all fail.
    struct Down;

    impl Caller for Down {
        fn call<'a>(&'a self, _: &'a Client, _: Bytes, _: Duration) -> BoxFuture<'a, Result<Bytes, String>> {
            Box::pin(async { Err("connection refused".to_owned()) })
        }
    }

    fn desk(registry: &Registry, is_made: &watch::Sender<bool>) -> Desk {
        let runtime = Handle::current();
        Desk {
            registry: registry.clone(),
            recorder: Recorder::start(registry.clone()),
            assignments: Assignments::start(&Hub::start(registry, &runtime), &runtime),
            volumes: Informer::start(registry, InformerOptions::default()).0,
            standings: Standings::new([]),
            losses: Arc::new(|| 0),
            term: 1,
            is_server: Arc::new(|_| false),
            is_witness: Arc::new(|_| false),
            registered: Registered::default(),
            is_made: is_made.subscribe(),
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn first_node_registers_after_bootstrap_objects() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let is_made = watch::Sender::new(false);
        let desk = desk(&registry, &is_made);
        let nodes: Api<Node> = registry.api();
        let making = async {
            registry.ensure_bootstrap().await.unwrap();
            assert!(nodes.get(None, "n1").await.is_err(), "it is there before all else is");
            is_made.send_replace(true);
        };
        let (registered, ()) = tokio::join!(desk.register("n1", Node::default()), making);
        registered.unwrap();
        assert!(nodes.get(None, "n1").await.is_ok());
        store.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn an_unchanged_node_registers_with_a_new_leader_without_a_write() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let is_made = watch::Sender::new(true);
        let server = SessionServer::default();

        let mut versions = Vec::new();
        for (day, ready, zone) in [(1, "True", "a"), (2, "True", "a"), (3, "False", "a"), (4, "False", "b")] {
            let now = format!("2026-01-0{day}T00:00:00Z");
            let ready = json!({"type": "Ready", "status": ready, "lastHeartbeatTime": now, "lastTransitionTime": now});
            let status = json!({
                "conditions": [ready], "capacity": {"cpu": "2"}, "allocatable": {"cpu": "2000m"}, "nodeInfo": {},
                "addresses": [{"type": "Hostname", "address": "n1"}],
            });
            let node = json!({"metadata": {"labels": {"zone": zone}}, "status": status});
            let request = json!({"register": {"node": node}}).to_string();

            // The request arrives before the leader is ready.
            server.close();
            let opening = async { server.open(desk(&registry, &is_made)) };
            let (answer, ()) = tokio::join!(server.answer("n1", request.as_bytes()), opening);
            assert_eq!(**answer.unwrap(), *b"null");

            assert!(server.desk().unwrap().registered.lock().contains_key("n1"));
            versions.push(registry.api::<Node>().get(None, "n1").await.unwrap().metadata.resource_version);
        }

        let is_written: Vec<bool> = versions.windows(2).map(|pair| pair[0] != pair[1]).collect();
        assert_eq!(is_written, [false, true, true]);
        store.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn only_the_current_leader_may_open_a_session() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let term = registry.store().leadership().wait_for(|office| office.in_office).await.unwrap().term;
        let current = Desk { term, ..desk(&registry, &watch::Sender::new(true)) };
        let server = SessionServer::default();

        assert_eq!(server.confirm(&current).await, Some(()));
        assert_eq!(server.confirm(&Desk { term: term - 1, ..current.clone() }).await, None);
        store.shutdown().await;
        assert_eq!(server.confirm(&current).await, None);
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_new_node_has_a_lease_object_of_its_own_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let is_made = watch::Sender::new(true);
        let desk = desk(&registry, &is_made);
        let (nodes, leases): (Api<Node>, Api<Lease>) = (registry.api(), registry.api());
        // In the second round the deleted node's Lease still exists, because no garbage collector runs here.
        for _ in 0..2 {
            desk.register("n1", Node::default()).await.unwrap();
            let node = nodes.get(None, "n1").await.unwrap();
            let lease = leases.get(Some("kube-node-lease"), "n1").await.unwrap();
            let owners = lease.metadata.owner_references.unwrap_or_default();
            let owners: Vec<_> = owners.into_iter().map(|owner| Some(owner.uid)).collect();
            assert_eq!(owners, [node.metadata.uid]);
            nodes.delete(None, "n1", &DeleteOptions::default()).await.unwrap();
        }
        store.shutdown().await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn started_by_label_resets_on_restart_and_user_labels_stay() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let is_made = watch::Sender::new(true);
        let desk = desk(&registry, &is_made);
        let nodes: Api<Node> = registry.api();
        let of_up = json!({"metadata": {"labels": {STARTED_BY: "up", "team": "shop"}}});
        for (node, has) in [(of_up, [true, true]), (json!({"metadata": {}}), [false, true])] {
            desk.register("n1", serde_json::from_value(node).unwrap()).await.unwrap();
            let labels = nodes.get(None, "n1").await.unwrap().metadata.labels.unwrap_or_default();
            assert_eq!([STARTED_BY, "team"].map(|label| labels.contains_key(label)), has);
        }
        store.shutdown().await;
    }

    /// A volume that was provisioned for the claim `data` on `n1`.
    fn volume() -> PersistentVolume {
        let host = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": ["n1"]});
        let volume = json!({
            "metadata": {"name": "pv", "annotations": {"pv.kubernetes.io/provisioned-by": "phalanx.dev/local-path"}},
            "spec": {
                "accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}, "hostPath": {"path": "/pv_default_data"},
                "claimRef": {"namespace": "default", "name": "data"},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [host]}]}},
            },
        });
        serde_json::from_value(volume).unwrap()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn frequent_volume_queries_are_served_from_cache() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        registry.api().create(None, &volume(), &options()).await.unwrap();
        let is_made = watch::Sender::new(true);
        let desk = desk(&registry, &is_made);
        desk.volumes.synced().await;
        store.shutdown().await;
        for (node, count) in [("n1", 1), ("n2", 0)] {
            assert_eq!(desk.made_volumes(node).unwrap().len(), count, "{node}");
            assert!(desk.doomed_volumes(node).await.unwrap().is_empty(), "{node}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn volume_is_marked_created_once_its_own_node_reports_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        let registry = registry.with_webhooks(Webhooks::new(Arc::new(Down)));
        registry.ensure_bootstrap().await.unwrap();
        let is_made = watch::Sender::new(true);
        let desk = desk(&registry, &is_made);
        let spec = json!({
            "accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}, "volumeName": "pv",
        });
        let claim = json!({"metadata": {"name": "data"}, "spec": spec});
        let claim: PersistentVolumeClaim = serde_json::from_value(claim).unwrap();
        registry.api().create(None, &volume(), &options()).await.unwrap();
        registry.api().create(Some("default"), &claim, &options()).await.unwrap();
        // A webhook that matches everything, and may run in the pod that waits for the volume.
        let hook = json!({
            "name": "down.example.org", "sideEffects": "None", "admissionReviewVersions": ["v1"],
            "clientConfig": {"url": "https://hook.example/down"},
            "rules": [{"operations": ["*"], "apiGroups": ["*"], "apiVersions": ["*"], "resources": ["*/*"]}],
        });
        let hooks = json!({"metadata": {"name": "down"}, "webhooks": [hook]});
        let hooks: ValidatingWebhookConfiguration = serde_json::from_value(hooks).unwrap();
        registry.api().create(None, &hooks, &options()).await.unwrap();
        for (node, tells) in [("n2", false), ("n1", true)] {
            desk.claimed_volume(node, "default", "data", true).await.unwrap();
            let volume: PersistentVolume = registry.api().get(None, "pv").await.unwrap();
            assert_eq!(phalanx_pods::volumes::is_made(&volume), tells, "{node} has it");
        }
        store.shutdown().await;
    }
}
