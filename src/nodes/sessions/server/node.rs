//! One actor per node on the leader, which records the node's lease state on its Node object.
//!
//! ```text
//!   held ──▶ no taint, Ready as the agent reports; its Lease object is renewed
//!   away ──▶ suspect: it gets no new pods, and its pods stay (the node controller decides on them)
//!   lost ──▶ suspect and lost; the pods that were fenced by its lease are removed
//! ```
//! Never decides whether a node is lost; the lease table does. A restarted actor reads the node's standing again, so a
//! crash loses nothing. Runs as a child of `control/nodes`.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::api::core::v1::{Node, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{MicroTime, ObjectMeta, OwnerReference};
use parking_lot::Mutex;
use phalanx_actors::{Actor, Backoff, ChildSpec, Ctx, Exit, Handler, Message, Reply, Retry};
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::assignments::Assignments;
use super::pod_history;
use super::session::WRITE_TRIES;
use phalanx_api::Status;
use phalanx_failover::taints::{is_away, is_not_ready, marked_back};
use phalanx_node_control::liveness::{node_away, node_back, node_lost, remember_loss};
use phalanx_objects::{Api, EventType, ObjectRef, Recorder, Registry, WriteOptions};
use phalanx_pods::{is_finished, is_given_up};

/// How often kubelet renews its Lease object.
const LEASE_RENEWAL: Duration = Duration::from_secs(10);
/// kubelet's `nodeLeaseDurationSeconds` is this many renewals.
const RENEWALS_PER_LEASE: u32 = 4;
/// The average time between the renewals of two nodes is at least this.
const RENEWAL_SPACING: Duration = Duration::from_millis(20);
/// The backoff after a failed write. It stays short, because a failover waits for the write.
const WRITE_BACKOFF: Backoff = Backoff {
    step: Duration::from_millis(50),
    factor: 1.2,
    jitter: 0.25,
    ..Backoff::doubling(Duration::from_millis(50), Duration::from_millis(200))
};
/// Kubernetes' namespace of the nodes' Lease objects.
const LEASE_NAMESPACE: &str = "kube-node-lease";

/// The source of events: the name of Kubernetes' node lifecycle controller.
const COMPONENT: &str = "node-controller";

/// A node's state according to the lease table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Held,
    /// The node is silent, but may be alive.
    Away,
    Lost,
}

/// The standing of every node in one term, and whether it has been written to the store.
#[derive(Clone)]
pub struct Standings(Arc<StandingsInner>);

#[derive(Default)]
struct StandingsInner {
    nodes: Mutex<BTreeMap<String, Stand>>,
    /// The number of losses that have been received from the lease table.
    losses: watch::Sender<u64>,
}

#[derive(Default)]
struct Stand {
    is: Option<Standing>,
    written: Option<Standing>,
    /// The lease table has reported on the node in this term.
    is_heard: bool,
    /// Notified of each write and report. One per node, because all nodes wait for theirs at the start of a term.
    writes: watch::Sender<()>,
}

impl Standings {
    /// Starts with the standings at the beginning of the term.
    pub fn new(nodes: impl IntoIterator<Item = (String, Standing)>) -> Self {
        let nodes = nodes.into_iter().map(|(name, is)| (name, Stand { is: Some(is), ..Stand::default() })).collect();
        Self(Arc::new(StandingsInner { nodes: Mutex::new(nodes), ..StandingsInner::default() }))
    }

    /// Records a report of the lease table. Call it exactly once for each loss.
    pub fn set(&self, node: &str, standing: Standing) {
        let writes = {
            let mut nodes = self.0.nodes.lock();
            let stand = nodes.entry(node.to_owned()).or_default();
            (stand.is, stand.is_heard) = (Some(standing), true);
            if standing == Standing::Lost {
                // An earlier write must not admit a session, however short the loss was.
                stand.written = None;
            }
            stand.writes.clone()
        };
        // A node that is back before its absence was written needs no write, so its session must not wait for one.
        writes.send_replace(());
        if standing == Standing::Lost {
            // Last, so that a waiter for this loss sees it.
            self.0.losses.send_modify(|losses| *losses += 1);
        }
    }

    /// Whether the lease table has not reported on the node in this term.
    fn is_unheard(&self, node: &str) -> bool {
        self.0.nodes.lock().get(node).is_some_and(|stand| stand.is.is_some() && !stand.is_heard)
    }

    /// Adopts an earlier leader's record that the node is away, unless the lease table has reported since.
    fn found_away(&self, node: &str) {
        if let Some(stand) = self.0.nodes.lock().get_mut(node).filter(|stand| !stand.is_heard) {
            stand.is = Some(Standing::Away);
        }
    }

    /// Forgets a node that has been removed from the cluster.
    pub fn forget(&self, node: &str) {
        self.0.nodes.lock().remove(node);
    }

    /// Waits until the node holds its lease and the store records that; until then its pods may still be replaced
    /// elsewhere. `losses` is the lease table's current count of losses. The last may concern this node, which can be
    /// back before the loss has been received here.
    pub async fn held(&self, node: &str, losses: u64) {
        // The sender lives as long as we do.
        let _ = self.0.losses.subscribe().wait_for(|heard| *heard >= losses).await;
        loop {
            let mut writes = {
                let mut nodes = self.0.nodes.lock();
                let stand = nodes.entry(node.to_owned()).or_default();
                if stand.is == Some(Standing::Held) && stand.written == Some(Standing::Held) {
                    return;
                }
                stand.writes.subscribe()
            };
            // An error means that the node was removed. It may join again.
            let _ = writes.changed().await;
        }
    }

    fn wrote(&self, node: &str, standing: Standing) {
        let writes = {
            let mut nodes = self.0.nodes.lock();
            let stand = nodes.entry(node.to_owned()).or_default();
            // A change during the write has not been written, even if it changes back.
            stand.written = (stand.is == Some(standing)).then_some(standing);
            stand.writes.clone()
        };
        writes.send_replace(());
    }

    /// The delay of a node's periodic work. A new leader starts all actors at once, which would otherwise write in one
    /// burst during its takeover, and again in every period.
    fn offset(&self, node: &str) -> Duration {
        let mut hasher = DefaultHasher::new();
        node.hash(&mut hasher);
        self.aligned(self.round().mul_f64(hasher.finish() as f64 / u64::MAX as f64))
    }

    /// In a large cluster, moves the end of a delay to the nearest full second. The renewals of that second then share
    /// one commit, which costs the servers far less than one for each.
    fn aligned(&self, delay: Duration) -> Duration {
        if self.round() < Duration::from_secs(1) {
            return delay;
        }

        let elapsed = Duration::from_nanos(Timestamp::now().subsec_nanosecond().unsigned_abs().into());
        Duration::from_secs((elapsed + delay + Duration::from_millis(500)).as_secs()).saturating_sub(elapsed)
    }

    /// The shortest time in which the Lease objects of all nodes may be renewed.
    fn round(&self) -> Duration {
        RENEWAL_SPACING.saturating_mul(self.0.nodes.lock().len() as u32)
    }

    fn is_written(&self, node: &str) -> bool {
        self.0.nodes.lock().get(node).is_some_and(|stand| stand.written.is_some())
    }

    /// A node's standing. An unknown node counts as holding its lease.
    pub fn is(&self, node: &str) -> Standing {
        self.0.nodes.lock().get(node).and_then(|stand| stand.is).unwrap_or(Standing::Held)
    }
}

/// How often a node's Lease object is renewed. It grows with a large cluster, so that the rate of writes does not.
#[derive(Clone, Copy)]
pub(super) struct LeasePeriod(Duration);

impl LeasePeriod {
    pub(super) fn of(standings: &Standings) -> Self {
        Self(standings.round().max(LEASE_RENEWAL))
    }

    fn duration_s(self) -> i32 {
        i32::try_from((self.0 * RENEWALS_PER_LEASE).as_secs()).unwrap_or(i32::MAX)
    }
}

/// Those of these nodes that an earlier leader marked as away, according to this server's replica.
pub fn found_away<'a>(registry: &Registry, names: impl Iterator<Item = &'a str>) -> Vec<String> {
    let nodes = registry.api::<Node>();
    let found = |name: &&str| nodes.get_at_once(None, name).is_some_and(|node| is_away(&node));
    names.filter(found).map(str::to_owned).collect()
}

/// The dependencies of a node's actor.
#[derive(Clone)]
pub struct NodeDeps {
    pub registry: Registry,
    pub recorder: Recorder,
    pub assignments: Assignments,
    pub standings: Standings,
    /// The runtime on which writes run.
    pub runtime: Handle,
}

impl NodeDeps {
    /// Records in the history that a node was lost, and which of its pods were removed.
    async fn remember(&self, node: &str, pods: &[Arc<Pod>]) {
        if let Ok(node) = self.registry.api::<Node>().get_local(None, node).await {
            let message = pod_history::of_node(pods.iter().filter(|pod| !is_finished(pod)).count());
            self.recorder.remember(&node, pod_history::LOST, &message, COMPONENT);
        }
        remember_loss(&self.registry, &self.recorder, pods).await;
    }

    /// The reason of the events about a silent node.
    fn silence(&self, node: &str) -> &'static str {
        let node = self.registry.api::<Node>().get_at_once(None, node);
        if node.is_some_and(|node| is_not_ready(&node)) { "NodeNotReady" } else { "NodeSuspect" }
    }

    /// Records an event on the node, with the message that the kubelet and the node controller use.
    fn record_event(&self, node: &str, reason: &str) {
        let about = ObjectRef {
            api_version: "v1".to_owned(),
            kind: "Node".to_owned(),
            name: node.to_owned(),
            // Kubernetes' convention for nodes, by which `kubectl describe` finds them.
            uid: node.to_owned(),
            ..ObjectRef::default()
        };
        let message = format!("Node {node} status is now: {reason}");
        self.recorder.record(&about, EventType::Normal, reason, &message, COMPONENT);
    }
}

/// The child spec of one node's actor under `control/nodes`.
pub fn node_child(node: &str, deps: &NodeDeps) -> ChildSpec {
    let (name, deps) = (node.to_owned(), deps.clone());
    ChildSpec::actor(node, move || NodeActor {
        name: name.clone(),
        deps: deps.clone(),
        written: None,
        writing: false,
        retry: Retry::new(&WRITE_BACKOFF),
    })
    .backoff(Backoff::default())
}

/// Writes one node's standing to the store.
pub struct NodeActor {
    name: String,
    deps: NodeDeps,
    /// The standing that this incarnation of the actor last wrote.
    written: Option<Standing>,
    writing: bool,
    retry: Retry,
}

/// Notifies the actor that its node's standing has changed.
pub struct Look;

impl Message for Look {
    type Reply = ();
}

impl NodeActor {
    fn reconcile(&mut self, ctx: &mut Ctx<Self>) {
        let wanted = self.deps.standings.is(&self.name);
        if self.writing {
            return;
        }
        if self.written == Some(wanted) && self.deps.standings.is_written(&self.name) {
            return;
        }
        self.writing = true;
        let (deps, node) = (self.deps.clone(), self.name.clone());
        // Aborted with the actor: a past term's decision must not be written later.
        let write = AbortOnDropHandle::new(self.deps.runtime.spawn(async move {
            match wanted {
                Standing::Lost => {
                    deps.assignments.synced().await;
                    let mut pods = deps.assignments.pods(&node);
                    // A pod that only a finalizer keeps was already removed, and would be counted again each time.
                    pods.retain(|pod| !is_given_up(pod));
                    let loss = node_lost(&deps.registry, &node, pods.clone()).await?;
                    if loss.marked || loss.evicted > 0 {
                        tracing::info!(node, pods = loss.evicted, "removed the fenced pods of a lost node");
                        deps.remember(&node, &pods).await;
                    }
                    if loss.marked {
                        let active = pods.iter().filter(|pod| !is_finished(pod)).count();
                        deps.registry.metrics().record(|| {
                            metrics::counter!(description: "Pods that were on lost nodes", "phalanx_failover_pods_total")
                                .increment(active as u64);
                        });
                        let reason = deps.silence(&node);
                        deps.record_event(&node, reason);
                        for pod in &pods {
                            let about = ObjectRef::of_typed(&**pod);
                            let text = format!("Node {node} is lost");
                            deps.recorder.record(&about, EventType::Warning, reason, &text, COMPONENT);
                        }
                    }
                }
                Standing::Away => {
                    if node_away(&deps.registry, &node).await? {
                        tracing::info!(node, "a node is suspect: it gets no new pods");
                        deps.record_event(&node, deps.silence(&node));
                    }
                }
                Standing::Held => {
                    let stored = deps.registry.api::<Node>().get_local(None, &node).await?;
                    // The node stays marked as away until it renews, even across leader changes.
                    if deps.standings.is_unheard(&node) && is_away(&stored) {
                        deps.standings.found_away(&node);
                        return Ok(Standing::Away);
                    }
                    let is_marked = marked_back(&stored, Timestamp::now()).is_some();
                    if is_marked && node_back(&deps.registry, &node).await? {
                        deps.record_event(&node, "NodeReady");
                    }
                }
            }
            Ok(wanted)
        }));
        ctx.pipe(write, move |this, result, ctx| {
            this.writing = false;
            let result = result.unwrap_or_else(|error| Err(Status::internal(error)));
            match result {
                Ok(written) => {
                    this.wrote(written);
                    this.reconcile(ctx);
                }
                // The node has not registered yet, so there is no object to update.
                Err(status) if status.http_code() == 404 => this.wrote(wanted),
                Err(status) => {
                    ctx.send_after(this.retry.next_delay(), Look);

                    // Every node fails alike during an outage, so the warnings become rarer.
                    let failures = this.retry.failures();
                    if failures.is_power_of_two() {
                        tracing::warn!(node = this.name, ?wanted, %status, failures, "cannot update a node's taints and conditions; retrying");
                    }
                }
            }
        });
    }

    fn wrote(&mut self, standing: Standing) {
        self.written = Some(standing);
        self.retry.reset();
        self.deps.standings.wrote(&self.name, standing);
    }

    /// Renews the Lease object now and in every period.
    fn keep_renewing(&mut self, ctx: &mut Ctx<Self>) {
        let period = LeasePeriod::of(&self.deps.standings);
        if self.deps.standings.is(&self.name) == Standing::Held {
            let (registry, node) = (self.deps.registry.clone(), self.name.clone());
            let renewal = self.deps.runtime.spawn(async move { renew(&registry, &node, period).await });
            ctx.pipe(renewal, |this, result, _| {
                if let Ok(Err(status)) = result {
                    tracing::debug!(node = this.name, %status, "the Lease object of a node was not renewed");
                }
            });
        }

        ctx.pipe(tokio::time::sleep(self.deps.standings.aligned(period.0)), |this, (), ctx| {
            this.keep_renewing(ctx);
            // Correct whatever another writer, such as an earlier leader, has overwritten.
            this.written = None;
            this.reconcile(ctx);
        });
    }
}

impl Actor for NodeActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.reconcile(ctx);
        let offset = self.deps.standings.offset(&self.name);
        ctx.pipe(tokio::time::sleep(offset), |this, (), ctx| this.keep_renewing(ctx));
        Ok(())
    }
}

impl Handler<Look> for NodeActor {
    fn handle(&mut self, _: Look, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.reconcile(ctx);
        ().into()
    }
}

/// Renews or creates the node's Lease object, for clients that read it. Phalanx itself uses its own lease protocol.
pub(super) async fn renew(registry: &Registry, name: &str, period: LeasePeriod) -> Result<(), Status> {
    let mut tries = 1;
    loop {
        match write_lease(registry, name, period).await {
            // The Lease of a deleted node with this name may be garbage-collected right now.
            Err(status) if matches!(status.http_code(), 404 | 409) && tries < WRITE_TRIES => tries += 1,
            written => return written,
        }
    }
}

async fn write_lease(registry: &Registry, name: &str, period: LeasePeriod) -> Result<(), Status> {
    let node = match registry.api::<Node>().get_local(None, name).await {
        Ok(node) => node,
        Err(status) if status.http_code() == 404 => return Ok(()),
        Err(status) => return Err(status),
    };
    let options = WriteOptions { field_manager: Some("kubelet".to_owned()), ..WriteOptions::default() };
    let leases: Api<Lease> = registry.api();
    let spec = LeaseSpec {
        holder_identity: Some(name.to_owned()),
        lease_duration_seconds: Some(period.duration_s()),
        renew_time: Some(MicroTime(Timestamp::now())),
        ..LeaseSpec::default()
    };
    let owner = OwnerReference {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.to_owned(),
        uid: node.metadata.uid.unwrap_or_default(),
        ..OwnerReference::default()
    };
    let owners = Some(vec![owner]);
    match leases.get_local(Some(LEASE_NAMESPACE), name).await {
        Ok(mut lease) => {
            lease.metadata.owner_references = owners;
            lease.spec = Some(spec);
            leases.update(&lease, &options).await.map(drop)
        }
        Err(status) if status.http_code() == 404 => {
            let metadata = ObjectMeta {
                name: Some(name.to_owned()),
                namespace: Some(LEASE_NAMESPACE.to_owned()),
                owner_references: owners,
                ..ObjectMeta::default()
            };
            leases.create(None, &Lease { metadata, spec: Some(spec) }, &options).await.map(drop)
        }
        Err(status) => Err(status),
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt;
    use phalanx_actors::{Strategy, SupervisorSpec, System};

    use super::*;
    use phalanx_api::Kinds;
    use phalanx_objects::Hub;
    use phalanx_store::store_of_one;

    #[test]
    fn node_returning_before_its_loss_is_processed_waits_for_pod_decisions() {
        let standings = Standings::new([("n1".to_owned(), Standing::Held), ("n2".to_owned(), Standing::Lost)]);
        standings.wrote("n1", Standing::Held);
        assert!(standings.held("n1", 0).now_or_never().is_some());

        // The lease table has reported the node as lost and then as back. Neither report has been received yet.
        let mut opened = pin!(standings.held("n1", 1));
        assert!(opened.as_mut().now_or_never().is_none(), "its pods are about to be replaced");
        standings.set("n1", Standing::Lost);
        assert!(opened.as_mut().now_or_never().is_none());
        standings.wrote("n1", Standing::Lost);
        standings.set("n1", Standing::Held);
        assert!(opened.as_mut().now_or_never().is_none(), "nobody has taken back what was written of it");
        standings.wrote("n1", Standing::Held);
        assert!(opened.as_mut().now_or_never().is_some());
    }

    #[test]
    fn lease_objects_are_renewed_like_kubelets_until_that_would_be_too_many_writes() {
        let times = |nodes: usize| {
            let period = LeasePeriod::of(&Standings::new((0..nodes).map(|n| (n.to_string(), Standing::Held))));
            (period.0.as_secs(), period.duration_s())
        };
        assert_eq!([3, 500, 5_000].map(times), [(10, 40), (10, 40), (100, 400)]);
    }

    /// Starts a new term's standings, and the actor of `n1` in that term.
    async fn term(system: &System, nth: &str, registry: &Registry, heard: Option<Standing>) -> Standings {
        let (runtime, standings) = (Handle::current(), Standings::new([("n1".to_owned(), Standing::Held)]));
        if let Some(heard) = heard {
            standings.set("n1", heard);
        }
        let deps = NodeDeps {
            registry: registry.clone(),
            recorder: Recorder::start(registry.clone()),
            assignments: Assignments::start(&Hub::start(registry, &runtime), &runtime),
            standings: standings.clone(),
            runtime,
        };
        let nodes = SupervisorSpec::new(nth, Strategy::OneForOne).child(node_child("n1", &deps));
        system.start(nodes).await.unwrap();
        standings
    }

    #[test]
    fn a_session_opens_if_its_node_is_back_before_its_absence_was_written() {
        use futures::FutureExt;

        let standings = Standings::new([("n1".to_owned(), Standing::Held)]);
        standings.wrote("n1", Standing::Held);
        standings.set("n1", Standing::Away);
        let mut held = Box::pin(standings.held("n1", 0));
        assert!(held.as_mut().now_or_never().is_none());
        standings.set("n1", Standing::Held);
        assert!(held.now_or_never().is_some());
    }

    async fn written(standings: &Standings, standing: Standing) {
        let mut changes = standings.0.nodes.lock()["n1"].writes.subscribe();
        let written = changes.wait_for(|_| standings.0.nodes.lock()["n1"].written == Some(standing));
        tokio::time::timeout(Duration::from_secs(60), written).await.expect("in time").expect("it is written");
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn node_stays_marked_away_across_leader_change_until_it_reconnects() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let nodes = registry.api::<Node>();
        let metadata = ObjectMeta { name: Some("n1".to_owned()), ..ObjectMeta::default() };
        nodes.create(None, &Node { metadata, ..Node::default() }, &WriteOptions::default()).await.unwrap();
        let is_away = async || is_away(&nodes.get(None, "n1").await.unwrap());
        let system = System::builder("n2").build().unwrap();

        let first = term(&system, "first", &registry, Some(Standing::Away)).await;
        written(&first, Standing::Away).await;
        assert!(is_away().await);
        system.supervisor("first").unwrap().stop().await;

        let second = term(&system, "second", &registry, None).await;
        written(&second, Standing::Away).await;
        assert!(is_away().await);
        second.set("n1", Standing::Held);
        system.named::<NodeActor>("second/n1").tell(Look).unwrap();
        written(&second, Standing::Held).await;
        assert!(!is_away().await);
        system.shutdown().await;
        store.shutdown().await;
    }
}
