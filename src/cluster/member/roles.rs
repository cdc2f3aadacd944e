//! Two of a member's actors: [`Refresh`] keeps the roster current, and [`Leadership`] runs the control plane while this
//! server is the leader.
//!
//! Both rebuild their state from the store, the transport and the disk, so a restart loses nothing.

mod members;
mod refresh;

use std::collections::BTreeSet;
use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::{
    Actor, ChildError, ChildSpec, Ctx, Exit, Handler, Message, Reply, Shutdown, Strategy, SupervisorRef,
    SupervisorSpec, TaskRef, TimerRef, spawn_linked,
};
use phalanx_sys::errors::in_one_line;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use self::members::Learned;
use self::refresh::HELLO_RETRY;
pub use self::refresh::Refresh;
use super::metrics::{note, note_leader};
use super::server::Server;
use super::upgrade::Upgrade;
use crate::failover::Detector;
use phalanx_controllers::autoscaler::Meter;
use phalanx_controllers::watches::{self, Watches};
use phalanx_controllers::{ControlDeps, NodePorts, Profile, lean_control_children};
use phalanx_failover::endpoint::{LeaseEndpoint, NodeEvent};
use phalanx_failover::lost_nodes::Marks;
use phalanx_local::layout::{NodeDir, api_address};
use phalanx_membership::roster::{Roster, is_among};
use phalanx_membership::{MembershipError, deleted};
use phalanx_objects::{ReadAhead, Recorder};
use phalanx_security::join::MemberRecord;
use phalanx_sessions::server::assignments::Assignments;
use phalanx_sessions::server::node::{Look, NodeActor, NodeDeps, Standing, Standings, found_away, node_child};
use phalanx_sessions::server::session::{Desk, Registered};
use phalanx_store::{Consistency, Leadership as Office, Store};

/// The retry delay for recording lost nodes. A full disk rejects each attempt at once.
const MARKS_RETRY: Duration = Duration::from_secs(1);
/// A leader that has no quorum for this long has probably been replaced, and stops its controllers. They restart if the
/// quorum returns.
const ISOLATED_MAX: Duration = Duration::from_secs(1);
/// The restart limit of the control plane's children, after which this server restarts its whole term.
const CONTROL_INTENSITY: u32 = 10;
const CONTROL_PERIOD: Duration = Duration::from_secs(10);

/// The actor that runs the lease table and the control plane while this server is the Raft leader. As a follower it
/// keeps a warm cache of the controllers' objects, because loading many objects would dominate the failover time.
///
/// ```text
/// leadership
/// └── control (rest_for_one)     only on the leader
///     ├── nodes                  one Node actor a member
///     ├── scheduler
///     ├── controllers
///     ├── detector               timeouts and proofs of death, for the lease table
///     ├── replicated-volumes     takeovers, handovers and new standbys
///     ├── replicated-claims      where a new volume can have its copies
///     ├── volume-data            backups, moves and restores of volumes
///     ├── acme                   certificates for Ingresses; late, so that it restarts no other controller
///     └── upgrade                the cluster's upgrade steps
/// ```
pub struct Leadership {
    server: Arc<Server>,
    roster: Arc<Roster>,
    leases: LeaseEndpoint,
    /// The CA bundle that pods use to verify the API, as PEM.
    root: watch::Receiver<Arc<str>>,
    /// Queries the resource usage of nodes.
    meter: Meter,
    ports: Option<Arc<dyn NodePorts>>,
    /// The custom schedulers of an embedding program.
    profiles: Vec<Profile>,
    /// The runtime for tasks that are not actors.
    runtime: Handle,
    /// This server's directory. Killed local nodes leave their proof of death next to it.
    dir: Option<NodeDir>,
    /// For the controller of volume data.
    #[cfg(feature = "containers")]
    volumes: Option<phalanx_volumes::leader::Cluster>,
    #[cfg(feature = "containers")]
    replication: Option<crate::replication::Leader>,
    /// The timer that stops the controllers of a leader without a quorum.
    isolated: Option<TimerRef>,
    /// The last known leader.
    leader: Option<u64>,
    /// Counts the started [`Term`]s. One Raft term can start several, each with its own lease table.
    nth: u64,
    phase: Phase,
    /// On a follower: the warm cache for its next term, and the task that fills it.
    ahead: Option<(ReadAhead, AbortOnDropHandle<()>)>,
    /// The supervisor of the previous term, which may still be stopping.
    ending: Option<SupervisorRef>,
    /// The API addresses of the servers that hold their lease and keep up: the endpoints of the Service `default/kubernetes`.
    apis: watch::Sender<BTreeSet<SocketAddr>>,
    /// Whether this leader has ensured that the initial objects exist.
    is_made: watch::Receiver<bool>,
}

/// This server's role.
///
/// ```text
/// Following ──elected──▶ TakingOver ──members read──▶ Leading
///                          ▲    │                        │
///                   quorum │    └──────▶ Isolated ◀──────┘ no quorum for ISOLATED_MAX
///                          └───────────────┘
/// ```
/// From any phase, winning another Raft term leads to `TakingOver`, and losing the leadership to `Following`.
///
/// `making` is the task that creates the initial objects. It is canceled with the term, so that frequent elections leak
/// no tasks.
enum Phase {
    /// Another server leads, or none does.
    Following,
    /// Waits for the previous control plane to stop, and for a linearizable read of the members.
    TakingOver { raft_term: u64, making: TaskRef },
    /// Runs the control plane.
    Leading { raft_term: u64, making: TaskRef, term: Box<Term> },
    /// Still Raft's leader, but the control plane is stopped until the quorum returns.
    Isolated { raft_term: u64 },
}

impl Phase {
    /// The Raft term that this server leads.
    fn raft_term(&self) -> Option<u64> {
        match self {
            Self::Following => None,
            Self::TakingOver { raft_term, .. } | Self::Leading { raft_term, .. } | Self::Isolated { raft_term } => {
                Some(*raft_term)
            }
        }
    }

    fn is_isolated(&self) -> bool {
        matches!(self, Self::Isolated { .. })
    }

    fn term(&self) -> Option<&Term> {
        match self {
            Self::Leading { term, .. } => Some(term),
            _ => None,
        }
    }

    fn term_mut(&mut self) -> Option<&mut Term> {
        match self {
            Self::Leading { term, .. } => Some(term),
            _ => None,
        }
    }
}

/// The state of one term of leadership.
struct Term {
    /// The value of [`Leadership::nth`] for this term.
    nth: u64,
    control: SupervisorRef,
    standings: Standings,
    /// The nodes that are stopping gracefully and are expected back.
    leaving: BTreeSet<String>,
    marks: Marks,
    /// Whether a retry of the marks is scheduled.
    marks_due: bool,
    deps: NodeDeps,
    /// The watches that feed the controllers. They stop on drop.
    _watches: Arc<Watches>,
    _registering: AbortOnDropHandle<()>,
    _marking: AbortOnDropHandle<()>,
}

impl Leadership {
    /// Creates the actor for one server.
    pub fn new(
        server: Arc<Server>,
        roster: Arc<Roster>,
        leases: LeaseEndpoint,
        root: watch::Receiver<Arc<str>>,
        meter: Meter,
        profiles: Vec<Profile>,
        runtime: Handle,
    ) -> Self {
        Self {
            server,
            roster,
            leases,
            root,
            meter,
            ports: None,
            profiles,
            runtime,
            dir: None,
            #[cfg(feature = "containers")]
            volumes: None,
            #[cfg(feature = "containers")]
            replication: None,
            isolated: None,
            leader: None,
            nth: 0,
            phase: Phase::Following,
            ahead: None,
            ending: None,
            apis: watch::Sender::default(),
            is_made: watch::channel(false).1,
        }
    }

    /// Lets the release controller ask the nodes about ports.
    pub(crate) fn with_ports(mut self, ports: Arc<dyn NodePorts>) -> Self {
        self.ports = Some(ports);
        self
    }

    /// Sets the server's directory, so that the leader finds the proofs of death of local nodes.
    #[must_use]
    pub fn in_directory(self, dir: NodeDir) -> Self {
        Self { dir: Some(dir), ..self }
    }

    #[cfg(feature = "containers")]
    pub(super) fn with_volumes(
        self,
        cluster: phalanx_volumes::leader::Cluster,
        replication: crate::replication::Leader,
    ) -> Self {
        Self { volumes: Some(cluster), replication: Some(replication), ..self }
    }

    fn office(&mut self, office: Office, ctx: &mut Ctx<Self>) {
        if office.leader.is_some() && office.leader != self.leader {
            self.leader = office.leader;
            note_leader(&self.server.metrics);
        }
        let is_isolated = office.in_office && !office.is_self;
        if let Some(timer) = self.isolated.take_if(|_| !is_isolated) {
            timer.cancel();
        }
        if is_isolated && self.isolated.is_none() {
            self.isolated = Some(ctx.send_after(ISOLATED_MAX, Isolated));
        }
        if office.in_office {
            // A leader that briefly loses its quorum keeps running but grants no leases. Its writes need the quorum
            // anyway, and restarting the term would take longer than the gap.
            self.leases.quorum(office.is_self);
            if self.phase.raft_term() != Some(office.term) || office.is_self && self.phase.is_isolated() {
                self.lead(office.term, ctx);
            }
            return;
        }
        if self.phase.raft_term().is_some() {
            tracing::info!("this server is no longer the leader");
            self.step_down();
        }
        let members = self.roster.members();
        let members = members.borrow();
        let leader = members.iter().find(|m| m.server_id.is_some() && m.server_id == office.leader);
        if let Some(leader) = leader {
            self.leases.follow(&leader.name, office.term);
        }
        if self.ahead.is_none() {
            let ahead = watches::lean_read_ahead();
            let server = self.server.clone();
            let follow = ahead.clone().follow(server.registry());
            let reading = spawn_linked(&self.runtime, async move {
                server.memory.resumed().await;
                follow.await;
            });
            self.ahead = Some((ahead, AbortOnDropHandle::new(reading)));
        }
    }

    fn step_down(&mut self) {
        self.leases.step_down();
        self.stop_control(Phase::Following);
    }

    /// Kills the controllers, and enters the phase `next`. They keep no state, and the store rejects their late writes.
    fn stop_control(&mut self, next: Phase) {
        let previous = mem::replace(&mut self.phase, next);
        if let Phase::TakingOver { making, .. } | Phase::Leading { making, .. } = &previous {
            making.cancel();
        }
        self.server.sessions.close();
        if let Phase::Leading { term, .. } = previous {
            // Its children are `Brutal`. Killing the supervisor itself would count as a crash of this actor, and frequent elections would then make
            // the node give up.
            term.control.pid().stop(Exit::Shutdown);
            self.ending = Some(term.control);
        }
    }

    fn lead(&mut self, term: u64, ctx: &mut Ctx<Self>) {
        // This server may have led the previous term too.
        self.step_down();
        tracing::info!(term, "this server is the leader");
        let (registry, is_made) = (self.server.registry().unasked(), watch::Sender::new(false));
        self.is_made = is_made.subscribe();
        #[cfg(feature = "containers")]
        let volumes = self.volumes.clone();
        // Every leader does this, because the previous one may not have finished.
        let making = ctx.spawn(async move {
            while let Err(error) = registry.ensure_bootstrap().await {
                tracing::warn!(%error, "cannot create the initial namespaces; retrying");
                tokio::time::sleep(HELLO_RETRY).await;
            }
            #[cfg(feature = "containers")]
            if let Some(volumes) = volumes {
                volumes.record_restore(&registry).await;
            }
            is_made.send_replace(true);
        });
        self.phase = Phase::TakingOver { raft_term: term, making };
        self.take_over(term, ctx);
    }

    /// Starts a term after a linearizable read of the members. If the quorum is lost first, the warm cache is kept
    /// until it returns.
    fn take_over(&mut self, term: u64, ctx: &mut Ctx<Self>) {
        let (membership, ending) = (self.server.membership(), self.ending.clone());
        let (server, leases) = (self.server.clone(), self.leases.clone());
        let known = async move {
            if let Some(control) = ending {
                control.stop().await;
            }
            server.memory.may_lead(&server.store).await;
            // After this read, local reads and new watches include every acknowledged write.
            let members = membership.members(Consistency::Linearizable).await;
            // Only during the startup grace period, because this reads all Nodes.
            if let Ok(members) = &members
                && leases.start_left_ms() > 0
            {
                leases.await_away(found_away(&server.registry(), members.iter().map(|member| &*member.name)));
            }
            (members, membership.lost().await)
        };
        ctx.pipe(known, move |this, (members, lost), ctx| {
            // A brief loss of the quorum can trigger two takeovers in one term.
            let making = match &this.phase {
                Phase::TakingOver { raft_term, making } if *raft_term == term => making.clone(),
                _ => return,
            };
            let (members, lost) = match (members, lost) {
                (Ok(members), Ok(lost)) => (members, lost),
                (Err(MembershipError::Store(error)), _) | (_, Err(MembershipError::Store(error))) => {
                    tracing::warn!(term, %error, "cannot read the members; retrying");
                    ctx.send_after(HELLO_RETRY, TakeOver(term));
                    return;
                }
                (Err(error), _) | (_, Err(error)) => {
                    // The supervisor restarts this actor, which then reads the current leadership.
                    return ctx.stop(Exit::Error(format!("cannot read the members: {}", in_one_line(&error))));
                }
            };
            let nodes: Vec<(String, u64)> = members.iter().map(|m| (m.name.clone(), 0)).collect();
            let begun = Box::new(this.begin_term(term, &members, &lost, ctx));
            this.phase = Phase::Leading { raft_term: term, making, term: begun };
            this.publish_apis(&members);
            this.roster.update(members);
            this.follow_moved(ctx);
            let mut events = this.leases.lead(term, nodes, &lost);
            let (me, nth) = (ctx.self_ref(), this.nth);
            ctx.spawn(async move {
                while let Some(event) = events.recv().await {
                    if me.send(Changed { nth, event }).await.is_err() {
                        return;
                    }
                }
            });
        });
    }
}

impl Leadership {
    /// Starts the scheduler, the controllers and the actors of the nodes, and serves the agents' sessions.
    fn begin_term(&mut self, term: u64, members: &[MemberRecord], lost: &[String], ctx: &mut Ctx<Self>) -> Term {
        let ahead = self.ahead.take().map(|(ahead, _)| ahead).unwrap_or_default();
        let (registry, runtime) = (self.server.registry_in(term).with_read_ahead(ahead), self.runtime.clone());
        let recorder = {
            let _entered = runtime.enter();
            // Not tied to the term, so that events can still be recorded after a leader change.
            Recorder::start(self.server.registry())
        };
        let (children, watches) = lean_control_children(&ControlDeps {
            registry: registry.clone(),
            recorder: recorder.clone(),
            runtime: runtime.clone(),
            servers: self.apis.subscribe(),
            root: self.root.clone(),
            meter: self.meter.clone(),
            adapters: self.server.adapters(&self.runtime),
            ports: self.ports.clone(),
            ingress_checks: phalanx_ingress::CHECKS,
            profiles: self.profiles.clone(),
            fault: None,
        });
        let assignments = Assignments::start(&watches.pods, &runtime);
        let lost: BTreeSet<&str> = lost.iter().map(String::as_str).collect();
        let standings = Standings::new(members.iter().map(|member| {
            let is_lost = lost.contains(&*member.name);
            (member.name.clone(), if is_lost { Standing::Lost } else { Standing::Held })
        }));
        let deps = NodeDeps {
            registry: registry.clone(),
            recorder: recorder.clone(),
            assignments: assignments.clone(),
            standings: standings.clone(),
            runtime,
        };
        let (names, node_deps): (Vec<String>, _) = (members.iter().map(|m| m.name.clone()).collect(), deps.clone());
        let nodes = ChildSpec::supervisor("nodes", move || {
            let nodes = SupervisorSpec::new("nodes", Strategy::OneForOne).unlimited();
            names.iter().fold(nodes, |nodes, name| nodes.child(node_child(name, &node_deps)))
        });
        let control = SupervisorSpec::new("control", Strategy::RestForOne).intensity(CONTROL_INTENSITY, CONTROL_PERIOD);
        let (leases, dir) = (self.leases.clone(), self.dir.clone());
        let detector = Detector {
            registry: registry.clone(),
            watches: watches.clone(),
            leases,
            members: self.roster.members(),
            dir,
        };
        let children = [nodes].into_iter().chain(children).chain([detector.clone().child()]);
        #[cfg(feature = "containers")]
        let children =
            children.chain(self.replication.iter().flat_map(|of| of.children(&detector, &self.server, &recorder)));
        #[cfg(feature = "containers")]
        let children = children.chain(
            self.volumes.clone().map(|cluster| phalanx_volumes::leader::child(cluster, &registry, &recorder, &watches)),
        );
        #[cfg(feature = "acme")]
        let children = children.chain([self.acme(&registry, &recorder, &watches)]);
        let upgrade = Upgrade::new(&self.server, term, self.roster.transport().clone());
        let children = children.chain([upgrade.child(self.runtime.clone(), self.is_made.clone())]);
        let control =
            ctx.supervise(children.fold(control, |control, child| control.child(child.shutdown(Shutdown::Brutal))));
        let (servers, voters) = (self.roster.servers(), self.roster.voters());
        let (may_lead, leases) = (servers.clone(), self.leases.clone());
        self.server.sessions.open(Desk {
            registry,
            recorder,
            assignments,
            volumes: watches.volumes.informer().clone(),
            standings: standings.clone(),
            losses: Arc::new(move || leases.losses()),
            term,
            is_server: Arc::new(move |node| is_among(&servers, node)),
            is_witness: Arc::new(move |node| is_among(&voters, node) && !is_among(&may_lead, node)),
            registered: Registered::default(),
            is_made: self.is_made.clone(),
        });
        let again = self.server.sessions.clone().keep_registered(watches.nodes.subscribe());
        let registering = AbortOnDropHandle::new(spawn_linked(&self.runtime, again));
        let marking = deleted::mark(self.server.membership_in(term), watches.nodes.subscribe());
        let marking = AbortOnDropHandle::new(spawn_linked(&self.runtime, marking));
        let watches = Arc::new(watches);
        self.server.watches.send_replace(Arc::downgrade(&watches));
        self.nth += 1;
        Term {
            nth: self.nth,
            control,
            standings,
            leaving: BTreeSet::new(),
            marks: Marks::new(lost.iter().map(|node| (*node).to_owned())),
            marks_due: false,
            deps,
            _watches: watches,
            _registering: registering,
            _marking: marking,
        }
    }

    /// The controller of automatic HTTPS.
    #[cfg(feature = "acme")]
    fn acme(&self, registry: &phalanx_objects::Registry, recorder: &Recorder, watches: &Watches) -> ChildSpec {
        let feed = (*self.server.feed).clone();
        let applied: phalanx_acme::Applied = Arc::new(move |revision| {
            let feed = feed.clone();
            Box::pin(async move { feed.applied_by(revision).await })
        });

        let registry = registry.clone();
        phalanx_acme::child(phalanx_acme::Deps {
            registry,
            recorder: recorder.clone(),
            watches: watches.clone(),
            applied,
        })
    }

    fn publish_apis(&self, members: &[MemberRecord]) {
        let Some(term) = self.phase.term() else { return };
        let held =
            |member: &&MemberRecord| member.server_id.is_some() && term.standings.is(&member.name) == Standing::Held;
        let lagging = self.server.store.lagging().borrow().clone();
        let keeps_up = |member: &MemberRecord| member.server_id.is_none_or(|id| !lagging.contains(&id));
        let stays = |member: &&MemberRecord| held(member) && keeps_up(member) && !term.leaving.contains(&member.name);
        let mut apis = api_addresses(members.iter().filter(stays));
        if apis.is_empty() {
            apis = api_addresses(members.iter().filter(held));
        }
        if let Some(loopback) = self.server.offline_api.get()
            && apis == BTreeSet::from([self.server.api])
        {
            apis = BTreeSet::from([*loopback]);
        }

        self.apis.send_if_modified(|known| {
            let changed = *known != apis;
            *known = apis;
            changed
        });
    }

    /// Updates Raft's addresses of voters that have moved or were restored at another address.
    fn follow_moved(&self, ctx: &mut Ctx<Self>) {
        if self.phase.raft_term().is_none() {
            return;
        }
        let voters = self.server.store.status().members;
        let moved = |member: &MemberRecord| {
            let known = voters.iter().find(|one| one.voter && Some(one.id) == member.raft_id())?;
            let has_moved = !member.transport.is_empty() && known.addr != member.transport;
            has_moved.then(|| (known.id, member.name.clone(), member.transport.clone()))
        };
        let moved: Vec<(u64, String, String)> = self.roster.members().borrow().iter().filter_map(moved).collect();
        let store = self.server.store.clone();
        ctx.spawn(async move {
            for (id, name, at) in moved {
                if let Err(error) = store.add_server(id, &name, &at).await {
                    // Retried at the next membership change, or by the next leader.
                    tracing::warn!(name, at, error = in_one_line(&error), "cannot record a server's new address");
                }
            }
        });
    }

    /// Drops the leases, sessions and actors of removed nodes.
    fn forget_departed(&mut self, departed: Vec<String>, ctx: &mut Ctx<Self>) {
        let Some(term) = self.phase.term_mut() else { return };
        for node in departed {
            self.leases.forget(&node);
            term.standings.forget(&node);
            term.marks.forget(&node);
            self.server.sessions.forget(&node);
            let nodes = ctx.system().supervisor(&format!("{}/nodes", term.control.path()));
            ctx.spawn(async move {
                if let Some(nodes) = nodes {
                    // Errors mean that the node has no actor.
                    let _ = nodes.terminate_child(&node).await;
                    let _ = nodes.delete_child(&node).await;
                }
            });
        }
    }

    /// Writes the pending lost and returned marks, one transaction at a time.
    fn write_marks(&mut self, ctx: &mut Ctx<Self>) {
        let Phase::Leading { raft_term, term, .. } = &mut self.phase else { return };
        let Some(marks) = term.marks.begin() else { return };
        let membership = self.server.membership_in(*raft_term);
        let nth = term.nth;
        let write = async move { membership.mark(&marks).await };
        ctx.pipe(write, move |this, done, ctx| {
            let Some(term) = this.phase.term_mut().filter(|term| term.nth == nth) else { return };
            match done {
                Ok(()) => {
                    for node in term.marks.done() {
                        this.set_standing(&node, Standing::Held, ctx);
                    }
                    this.write_marks(ctx);
                }
                Err(error) => {
                    tracing::warn!(error = in_one_line(&error), "cannot record which nodes are lost; retrying");
                    term.marks.failed();
                    // Schedule at most one retry, however often nodes change.
                    if !mem::replace(&mut term.marks_due, true) {
                        ctx.send_after(MARKS_RETRY, MarksDue);
                    }
                }
            }
        });
    }

    fn set_standing(&mut self, node: &str, standing: Standing, ctx: &mut Ctx<Self>) {
        let Some(term) = self.phase.term_mut() else { return };
        term.leaving.remove(node);
        let Some(term) = self.phase.term() else { return };
        term.standings.set(node, standing);
        if is_among(&self.roster.servers(), node) {
            self.publish_apis(&self.roster.members().borrow());
        }
        let path = format!("{}/nodes/{node}", term.control.path());
        let system = ctx.system();
        if system.named::<NodeActor>(&path).tell(Look).is_ok() {
            return;
        }
        // The node is new or its actor is restarting. A starting actor reads the standing itself.
        let (nodes, child) = (format!("{}/nodes", term.control.path()), node_child(node, &term.deps));
        ctx.spawn(async move {
            if let Some(nodes) = system.supervisor(&nodes) {
                match nodes.start_child(child).await {
                    Ok(_) | Err(ChildError::AlreadyStarted | ChildError::AlreadyPresent | ChildError::Restarting) => {}
                    Err(error) => tracing::warn!(path, %error, "cannot start the actor of a node"),
                }
            }
        });
    }
}

/// Returns the API addresses for pods. Loopback addresses are used only if there are no others, as on a single machine.
fn api_addresses<'a>(members: impl Iterator<Item = &'a MemberRecord>) -> BTreeSet<SocketAddr> {
    let servers = members.filter(|member| member.server_id.is_some());
    let mut apis: BTreeSet<SocketAddr> = servers.filter_map(api_address).collect();
    if apis.iter().any(|api| !api.ip().is_loopback()) {
        apis.retain(|api| !api.ip().is_loopback());
    }
    apis
}

/// Retries the start of this term.
struct TakeOver(u64);

impl Message for TakeOver {
    type Reply = ();
}

impl Handler<TakeOver> for Leadership {
    fn handle(&mut self, TakeOver(term): TakeOver, ctx: &mut Ctx<Self>) -> Reply<()> {
        if self.phase.raft_term() == Some(term) && !self.phase.is_isolated() {
            self.take_over(term, ctx);
        }
        ().into()
    }
}

/// This leader has had no quorum for [`ISOLATED_MAX`].
struct Isolated;

impl Message for Isolated {
    type Reply = ();
}

impl Handler<Isolated> for Leadership {
    fn handle(&mut self, _: Isolated, _: &mut Ctx<Self>) -> Reply<()> {
        if self.isolated.is_some()
            && let Some(raft_term) = self.phase.raft_term()
        {
            tracing::info!("this server has lost its quorum; stopping its controllers");
            self.stop_control(Phase::Isolated { raft_term });
        }
        ().into()
    }
}

/// An event from a term's lease table.
struct Changed {
    /// [`Term::nth`].
    nth: u64,
    event: NodeEvent,
}

impl Message for Changed {
    type Reply = ();
}

impl Actor for Leadership {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        // An incarnation that crashed may have left the lease table and the sessions open.
        self.step_down();
        let (mut offices, me) = (self.server.store.leadership(), ctx.self_ref());
        ctx.spawn(async move {
            loop {
                let office = offices.borrow_and_update().clone();
                if me.send(OfficeChanged(office)).await.is_err() || offices.changed().await.is_err() {
                    return;
                }
            }
        });
        let mut lagging = self.server.store.lagging();
        let me = ctx.self_ref();
        ctx.spawn(async move { while lagging.changed().await.is_ok() && me.send(LagChanged).await.is_ok() {} });
        ctx.spawn(members::follow(self.server.clone(), self.roster.clone(), self.leases.clone(), ctx.self_ref()));
        Ok(())
    }

    fn stopping(&mut self, _: &Exit, _: &mut Ctx<Self>) {
        self.step_down();
    }
}

impl Handler<Learned> for Leadership {
    fn handle(&mut self, Learned { departed }: Learned, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.publish_apis(&self.roster.members().borrow());
        self.forget_departed(departed, ctx);
        self.follow_moved(ctx);
        ().into()
    }
}

/// A server has fallen behind this leader, or has caught up.
struct LagChanged;

impl Message for LagChanged {
    type Reply = ();
}

impl Handler<LagChanged> for Leadership {
    fn handle(&mut self, _: LagChanged, _: &mut Ctx<Self>) -> Reply<()> {
        self.publish_apis(&self.roster.members().borrow());
        ().into()
    }
}

struct OfficeChanged(Office);

impl Message for OfficeChanged {
    type Reply = ();
}

impl Handler<OfficeChanged> for Leadership {
    fn handle(&mut self, change: OfficeChanged, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.office(change.0, ctx);
        ().into()
    }
}

impl Handler<Changed> for Leadership {
    fn handle(&mut self, Changed { nth, event }: Changed, ctx: &mut Ctx<Self>) -> Reply<()> {
        // Ignore events of a previous term, because each term has its own table.
        let Some(now) = self.phase.term_mut().filter(|term| term.nth == nth) else { return ().into() };
        note(&self.server.metrics, &event);
        match event {
            NodeEvent::Lost { node, incarnation, .. } => {
                now.marks.lost(&node, incarnation);
                self.set_standing(&node, Standing::Lost, ctx);
            }
            NodeEvent::Back { node, .. } => {
                if now.marks.back(&node) {
                    self.set_standing(&node, Standing::Held, ctx);
                }
            }
            NodeEvent::Away { node } => self.set_standing(&node, Standing::Away, ctx),
            NodeEvent::Leaving { node } => {
                now.leaving.insert(node);
                self.publish_apis(&self.roster.members().borrow());
            }
        }
        self.write_marks(ctx);
        ().into()
    }
}

/// Retries a failed write of the marks.
struct MarksDue;

impl Message for MarksDue {
    type Reply = ();
}

impl Handler<MarksDue> for Leadership {
    fn handle(&mut self, _: MarksDue, ctx: &mut Ctx<Self>) -> Reply<()> {
        if let Some(term) = self.phase.term_mut() {
            term.marks_due = false;
        }
        self.write_marks(ctx);
        ().into()
    }
}

#[cfg(test)]
mod tests;
