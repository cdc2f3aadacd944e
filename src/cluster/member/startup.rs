//! The start-up steps that servers, agents and witnesses share: identity, transport, roster and lease.

use std::sync::{Arc, OnceLock};

use phalanx_actors::Erased;
use phalanx_failover::endpoint::{Heard, LeaseEndpoint};
use phalanx_failover::lease::LeaseTimes;
use phalanx_local::layout::{NodeFile, make_directory};
use phalanx_local::process;
use phalanx_membership::addresses::placement::Placement;
use phalanx_membership::addresses::{AddressFile, hints};
use phalanx_membership::check_name;
use phalanx_membership::enroll::{self, Entry};
use phalanx_membership::identity::NodeIdentity;
use phalanx_membership::pki::credentials::Credentials;
use phalanx_membership::removal::RemovalWatcher;
use phalanx_membership::roster::Roster;
use phalanx_membership::survivors;
use phalanx_membership::takeover::Guard;
use phalanx_security::renewal::now_s;
use phalanx_store::StoreConfig;
use phalanx_sys::files::remove_unfinished;
use phalanx_sys::metrics::Metrics;
use phalanx_transport::Transport;

use super::containers::{self, Containers};
use super::node_settings::defaults::upgrade_directory;
use super::{MemberConfig, MemberError, Shared, encryption, listeners, predecessors, server, upgrade};

/// A member that has its identity, transport and roster, and is about to open its store if it has one.
pub(super) struct Startup {
    pub me: NodeIdentity,
    pub roster: Arc<Roster>,
    entry: Entry,
    pub(super) transport: Transport,
    metrics: Metrics,
    removal_watcher: RemovalWatcher,
}

impl Startup {
    /// Opens the roster, which connects to the other members, and marks the directory as in use.
    pub fn new(me: NodeIdentity, entry: Entry, transport: Transport) -> Result<Self, MemberError> {
        // Subscribe first, so that the reply of the first server is not missed.
        let events = transport.events();
        let roster = Arc::new(Roster::open(&me.dir, &me.record(), &transport)?);
        let removal_watcher = RemovalWatcher::new(&me, events, roster.servers());
        match entry {
            Entry::Returns => me.dir.entered()?,
            Entry::Founds | Entry::Joins => me.dir.enter()?,
        }
        Ok(Self { me, roster, entry, transport, metrics: Metrics::default(), removal_watcher })
    }

    /// Returns the configuration of this member's replica, whose Raft id is `id`.
    pub async fn store_config(&self, id: u64, config: &MemberConfig) -> StoreConfig {
        let Self { me, roster, entry, transport, metrics, .. } = self;
        server::store_config(me, id, *entry, roster, transport, config.round_trip, metrics).await
    }

    /// Saves the identity and starts renewing the lease. Call it only after the store is open: a saved identity implies that the store exists.
    /// `heard` is given on servers.
    pub fn finish(self, heard: Option<Heard>) -> Result<(Shared, RemovalWatcher), MemberError> {
        let Self { me, roster, entry, transport, metrics, removal_watcher } = self;
        me.dir.save(&me.node)?;
        me.dir.stock_spares();
        me.dir.entered()?;
        // A member with a vote learns from its own Raft which server leads.
        let servers = if me.node.member.raft_id().is_some() { roster.voters() } else { roster.leaders() };
        let leases = LeaseEndpoint::start(transport.clone(), LeaseTimes::default(), servers, heard);
        leases.set_range_probe(crate::failover::range_answers);
        if entry == Entry::Returns {
            leases.restarted();
        }
        let shared = Shared {
            me: Arc::new(me),
            roster,
            server: None,
            witness: None,
            transport,
            leases,
            figures: metrics,
            agent: Erased::default(),
            host: Erased::default(),
            clones: Arc::default(),
            problems: Default::default(),
            can_isolate: Default::default(),
            outlook: Arc::default(),
            shut_down: Arc::default(),
            image_copies: Arc::default(),
        };
        Ok((shared, removal_watcher))
    }
}

/// Loads the member's identity, or founds or joins a cluster to get one, and opens its transport.
pub(super) async fn appear(config: &MemberConfig) -> Result<(NodeIdentity, Entry, Transport), MemberError> {
    check_name(&config.name)?;
    make_directory(&config.dir.0)?;
    reject_if_running(config)?;
    upgrade::refuse_older(config).await?;
    super::permissions::restrict(&config.dir);
    config.dir.unmark_killed().map_err(|error| MemberError::Agent(error.into()))?;
    // Remove the temporary files of a killed process, which may contain keys.
    for dir in [&config.dir.0, &config.dir.pki()] {
        remove_unfinished(dir);
    }
    let (mut node, entry, addresses, placement) = enter(config).await?;
    let credentials = Arc::new(Credentials::open(&config.dir, &node, config.clock.clone())?);
    let takeover = Guard::open(&config.dir, &node, &credentials).await?;
    survivors::refuse_copy(&config.dir, &node, &credentials).await?;
    let incarnation = config.dir.next_incarnation(now_s(&credentials.clock))?;
    let transport =
        listeners::transport(config, &mut node, &placement, entry, incarnation, &credentials, &takeover).await?;
    if matches!(config.containers, Containers::Own(_)) {
        predecessors::stop(&config.dir, &node).await?;
    }
    let unsaved = upgrade_directory(&config.dir)?;
    let (dir, kept_out) = (config.dir.clone(), Arc::default());
    let addresses = addresses.record(&dir)?;
    let hints = hints::collect(&config.identity(), &addresses.advertised.record(&node.member), &dir.members()?);
    let me = NodeIdentity {
        node,
        dir,
        incarnation,
        kept_out,
        credentials,
        addresses,
        placement,
        hints,
        takeover,
        unsaved,
        stored_settings: OnceLock::new(),
    };
    Ok((me, entry, transport))
}

/// Loads the member's identity, or founds or joins a cluster to get one.
pub(super) async fn enter(config: &MemberConfig) -> Result<(NodeFile, Entry, AddressFile, Placement), MemberError> {
    enroll::enter(&config.identity(), encryption::check_at_first_start(&config.dir), containers::ranges(config)).await
}

/// Aborts the transport if a start is canceled. The transport's own handlers would otherwise keep it alive.
pub struct Unfinished(Option<Transport>);

impl Unfinished {
    pub fn new(transport: &Transport) -> Self {
        Self(Some(transport.clone()))
    }

    /// Completes the start, and closes the transport if it failed.
    pub async fn over<T>(mut self, outcome: Result<T, MemberError>) -> Result<T, MemberError> {
        let transport = self.0.take().filter(|_| outcome.is_err());
        if let Some(transport) = transport {
            transport.close().await;
        }
        outcome
    }
}

impl Drop for Unfinished {
    fn drop(&mut self) {
        if let Some(transport) = &self.0 {
            transport.abort();
        }
    }
}

fn reject_if_running(config: &MemberConfig) -> Result<(), MemberError> {
    match process::running(&config.dir)? {
        Some((pid, _)) if pid != std::process::id().cast_signed() => {
            Err(MemberError::Running { name: config.name.clone(), dir: config.dir.0.display().to_string(), pid })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use phalanx_security::TokenRole;
    use phalanx_transport::PeerEvent;

    use crate::tests::{World, eventually, token};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_start_cancelled_midway_leaves_nothing_running() {
        let world = World::new();
        let server = world.found("n1").await;
        let (transport, join) = (&server.shared().transport, token(&server, TokenRole::Server, 1).await);
        let mut events = transport.events();
        // It joins Raft over this connection, so the start cannot have finished when the connection comes up.
        tokio::select! {
            biased;
            up = async { while !matches!(events.recv().await, Ok(PeerEvent::Up { .. })) {} } => up,
            _ = world.start("n2", TokenRole::Server, Some(&join)) => panic!("done before it was connected"),
        }
        eventually("it is gone", || async { !transport.is_connected("n2") }).await;
        server.stop(true).await;
    }
}
