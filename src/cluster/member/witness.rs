//! A witness, put together: a machine that votes, so that two others which keep everything bear the loss of either.
//!
//! ```text
//!   directory ── who am I? ──▶ join with a token │ known          enrol, identity
//!        └─▶ transport ─▶ roster, its lease ─▶ vote               roster, `store::Witness`
//!                    └─▶ certificates, control socket             renewal, admin
//! ```
//! It holds a lease, so that the others know whether it lives, and tells nodes who leads. It has no agent, no HTTPS face, no authority and no keys.
//! Must never be asked for what is stored: it does not know. Started by the CLI's `server --witness`.

use std::sync::Arc;

use futures::future::BoxFuture;
use phalanx_actors::System;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, system_clock};
use phalanx_sessions::endpoint::LeaseEndpoint;
use phalanx_sessions::lease::LeaseTimes;
use phalanx_store as store;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::Transport;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::identity::{self, NodeIdentity};
use super::server;
use super::{MemberConfig, MemberError, Shared, Unfinished, appear};
use crate::addresses::reachability::Reachability;
use crate::addresses::{self, Advertised};
use crate::admin::{self, AdminRequest, AdminResponse};
use crate::api_server;
use crate::membership::enroll::Entry;
use crate::membership::removal::{self, Fate};
use crate::membership::roster::Roster;
use crate::pki::ca_rotation;

/// A running witness.
pub struct Witness {
    shared: Shared,
    store: Arc<store::Witness>,
    system: System,
    tasks: JoinSet<()>,
    stopping: watch::Sender<bool>,
    fate: Fate,
}

impl Witness {
    /// Starts a witness; returns when it votes. Of `config` only its name, directory, token, transport and round trip count.
    pub async fn start(config: MemberConfig) -> Result<Witness, MemberError> {
        Self::start_by(config, system_clock()).await
    }

    /// The same, with all certificates held against another clock.
    pub fn start_by(config: MemberConfig, clock: Clock) -> BoxFuture<'static, Result<Witness, MemberError>> {
        Self::start_with(config, None, clock)
    }

    /// See [`Member::start_with`](super::Member::start_with).
    pub fn start_with(
        config: MemberConfig,
        advertised: Option<Advertised>,
        clock: Clock,
    ) -> BoxFuture<'static, Result<Witness, MemberError>> {
        Box::pin(Self::begin(config, advertised, clock))
    }

    async fn begin(config: MemberConfig, advertised: Option<Advertised>, clock: Clock) -> Result<Witness, MemberError> {
        let (me, entry, transport) = appear(&config, advertised, clock).await?;
        let unfinished = Unfinished::new(&transport);
        let outcome = Self::assemble(&config, me, entry, transport).await;
        unfinished.over(outcome).await
    }

    async fn assemble(
        config: &MemberConfig,
        me: NodeIdentity,
        entry: Entry,
        transport: Transport,
    ) -> Result<Witness, MemberError> {
        let Some(id) = me.node.member.witness_id else {
            // `appear` lets nobody else come so far.
            return Err(MemberError::NoCluster { dir: me.dir.0.display().to_string() });
        };
        let events = transport.events();
        let roster = Arc::new(Roster::open(&me.dir, &me.record(), &transport)?);
        let fate = Fate::listen(&me, events, roster.servers());
        match entry {
            Entry::Returns => me.dir.entered()?,
            Entry::Founds | Entry::Joins => me.dir.enter()?,
        }
        let figures = Metrics::default();
        let settings = server::store_config(&me, id, entry, &roster, &transport, config.round_trip, &figures).await;
        let store = settings.start_witness().await;
        let store = store.map_err(|error| MemberError::of_store(error, roster.voters().borrow().len()))?;
        let store = Arc::new(store);
        me.dir.save(&me.node)?;
        me.dir.entered()?;

        let leases = LeaseEndpoint::start(transport.clone(), LeaseTimes::default(), roster.voters(), None);
        if entry == Entry::Returns {
            leases.restarted();
        }
        let shared = Shared {
            me: Arc::new(me),
            roster,
            server: None,
            witness: Some(store.clone()),
            transport,
            leases,
            figures,
            pods_wait: Arc::default(),
            pods_plain: Arc::default(),
            pod_network: Arc::default(),
            shut_down: Arc::default(),
        };
        let system = System::builder(shared.name()).build().map_err(|e| MemberError::Actors(e.into()))?;
        api_server::serve_status(&shared, &system);
        ca_rotation::serve(&shared.renewing());
        let votes = store.status().members.iter().any(|one| one.voter && one.name == shared.name());
        if entry != Entry::Returns || !votes {
            let full = async {
                match entry {
                    // It has been here before, and goes on once there is room again.
                    Entry::Returns => std::future::pending().await,
                    Entry::Founds | Entry::Joins => store.takes_nothing().await,
                }
            };
            let enters = server::enter_raft(&shared.me, &shared.roster, &shared.transport);
            let reachability = Reachability::new(&shared.me, &shared.roster, &shared.transport);
            tokio::select! {
                never = reachability.watch() => match never {},
                entered = server::unless_full(&shared.me.dir, full, enters) => entered?,
                () = fate.removed() => {}
            }
        }

        let actors = system.start(shared.actors(Vec::new())).await.map_err(|e| MemberError::Actors(e.into()))?;
        actors.start_child(shared.renewal(None)).await.map_err(|e| MemberError::Actors(e.into()))?;
        let mut tasks = JoinSet::new();
        if server::has_moved(&shared.me, &store.status().members) {
            tasks.spawn(server::come_back(shared.clone()));
        }
        tasks.spawn(follow(shared.clone(), store.leadership()));
        tasks.spawn(removal::keep_out(shared.clone()));
        let dir = &shared.me.dir;
        let listener =
            admin::listen(dir).map_err(|source| MemberError::Socket { dir: dir.0.display().to_string(), source })?;
        let stopping = watch::Sender::new(false);
        let (of, tree, stop) = (shared.clone(), system.clone(), stopping.clone());
        tasks.spawn(admin::serve(listener, move |request| {
            let answer = answer(&of, &tree, &stop, &request);
            async move { answer }
        }));
        identity::record_running(dir)?;
        let (removed, stop) = (fate.removed(), stopping.clone());
        tasks.spawn(async move {
            removed.await;
            stop.send_replace(true);
        });
        if entry == Entry::Returns {
            fate.first_word().await;
        }
        let witness = Witness { shared, store, system, tasks, stopping, fate };
        match witness.removed() {
            Some(why) => {
                witness.stop().await;
                Err(why)
            }
            None => Ok(witness),
        }
    }

    /// Says so if somebody has removed it from its cluster. It asks to be stopped then.
    pub fn removed(&self) -> Option<MemberError> {
        self.fate.is_removed().then(|| self.shared.cast_out())
    }

    /// Who it is, and where.
    pub fn record(&self) -> &MemberRecord {
        &self.shared.me.node.member
    }

    /// Resolves when somebody asked that it stop.
    pub async fn stop_requested(&self) {
        // The sender lives as long as we do.
        let _ = self.stopping.subscribe().wait_for(|stop| *stop).await;
    }

    /// Resolves when a fault in the program has ended its store: it is to be started again.
    pub async fn crashed(&self) -> MemberError {
        self.store.crashed().await;
        MemberError::Crashed { name: self.record().name.clone() }
    }

    /// See [`Member::moved`](super::Member::moved).
    pub async fn moved(&self) -> std::net::IpAddr {
        addresses::moved(&self.shared.me, &self.shared.roster).await
    }

    /// Stops in order.
    pub async fn stop(self) {
        let Self { shared, store, system, mut tasks, .. } = self;
        system.shutdown().await;
        store.shutdown().await;
        shared.transport.close().await;
        tasks.abort_all();
        let _ = std::fs::remove_file(shared.me.dir.admin_socket());
        let _ = std::fs::remove_file(shared.me.dir.run_file());
    }
}

/// What it does for who may open its control socket.
fn answer(shared: &Shared, system: &System, stopping: &watch::Sender<bool>, request: &AdminRequest) -> AdminResponse {
    AdminResponse::Ok(match request {
        AdminRequest::Status => shared.status(),
        AdminRequest::Tree => match serde_json::to_value(system.tree()) {
            Ok(tree) => tree,
            Err(error) => return AdminResponse::Error(error.to_string()),
        },
        AdminRequest::Stop { .. } => {
            stopping.send_replace(true);
            Value::Null
        }
        // It never has any.
        AdminRequest::Shutdown { .. } => json!({"pods": 0, "late": 0}),
        _ => return AdminResponse::Error(format!("{} is a witness, which only votes; ask a server", shared.name())),
    })
}

/// Has it know by name who leads: nodes ask here, too, and a new leader declares nobody lost before a majority has said that it follows.
async fn follow(shared: Shared, mut offices: watch::Receiver<store::Leadership>) {
    let mut members = shared.roster.members();
    loop {
        let office = offices.borrow_and_update().clone();
        let leader = {
            let members = members.borrow_and_update();
            let leads = |one: &&MemberRecord| one.server_id.is_some() && one.server_id == office.leader;
            members.iter().find(leads).map(|one| one.name.clone())
        };
        if let Some(leader) = leader {
            shared.leases.follow(&leader, office.term);
        }
        let changed = tokio::select! {
            changed = offices.changed() => changed,
            changed = members.changed() => changed,
        };
        if changed.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests;
