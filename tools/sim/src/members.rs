//! What servers and nodes of one cluster have in common: each knows the others, and has the real code for leases, of which the leader's side runs on
//! whichever server leads. `pods` has what is above that.
//!
//! ```text
//!   a server                                              any member
//!   store: who leads, and did its quorum answer? ──► LeaseEndpoint ◄── datagrams ──► LeaseEndpoint
//!                                                         │ lost, back                    │ held, or over
//!                                                         ▼                               ▼
//!                                                   pods: whose they are            pods: which run here
//! ```
//! In the place of `cluster`'s `member`, `roles` and `roster`. Here all hear at once who comes and who is gone for good.

use std::collections::BTreeSet;
use std::sync::Arc;

use phalanx_leases::endpoint::{Heard, LeaseEndpoint};
use phalanx_leases::lease::LeaseTimes;
use phalanx_store::{ReplicatedStore, ServerId, Store};
use phalanx_transport::Transport;
use tokio::sync::watch;
use tokio::task::JoinSet;

use crate::nodes::is_node;
use crate::notes::Notes;
use crate::packets::addr;
use crate::pods::{self, Term};
use crate::servers::name;

/// What all members share.
pub struct Cluster {
    pub notes: Arc<Notes>,
    /// How many exclusive pods are wanted, by numbers from 0 on.
    pub pods: watch::Sender<u64>,
    /// Who belongs to it, whether or not it runs.
    members: watch::Sender<BTreeSet<ServerId>>,
    /// The names of those that are believed about who leads.
    servers: watch::Sender<Vec<String>>,
}

impl Cluster {
    pub fn new(notes: Arc<Notes>) -> Cluster {
        let (pods, members, servers) = (watch::Sender::default(), watch::Sender::default(), watch::Sender::default());
        Cluster { notes, pods, members, servers }
    }

    /// A machine belongs to it from now on.
    pub fn enter(&self, id: ServerId) {
        self.change(|members| members.insert(id));
    }

    /// A machine that has ended will not be back.
    pub fn leave(&self, id: ServerId) {
        self.change(|members| members.remove(&id));
    }

    fn change(&self, change: impl FnOnce(&mut BTreeSet<ServerId>) -> bool) {
        if self.members.send_if_modified(change) {
            let servers = self.members.borrow().iter().filter(|id| !is_node(**id)).map(|id| name(*id)).collect();
            self.servers.send_replace(servers);
        }
    }

    /// The names of all members.
    pub fn names(&self) -> BTreeSet<String> {
        self.members.borrow().iter().map(|id| name(*id)).collect()
    }
}

/// One boot of a member.
pub struct Member {
    boot: Boot,
    tasks: JoinSet<()>,
}

/// The same, for its own parts.
#[derive(Clone)]
pub struct Boot {
    pub name: String,
    pub cluster: Arc<Cluster>,
    pub transport: Transport,
    pub leases: LeaseEndpoint,
}

impl Member {
    /// Begins with a transport that was just started. Servers have a store.
    pub fn start(cluster: &Arc<Cluster>, transport: Transport, store: Option<ReplicatedStore>) -> Member {
        let heard = store.clone().map(|store| Arc::new(move || store.heard_ago()) as Heard);
        let leases = LeaseEndpoint::start(transport.clone(), LeaseTimes::default(), cluster.servers.subscribe(), heard);
        // The machine on which all of this runs may sleep. Those that are simulated do not.
        leases.share_sleep(true);
        let boot = Boot { name: transport.node().to_string(), cluster: cluster.clone(), transport, leases };
        let mut tasks = JoinSet::new();
        tasks.spawn(boot.clone().meet_others());
        tasks.spawn(pods::run_own(boot.clone()));
        tasks.spawn(pods::end_in_time(boot.clone()));
        if let Some(store) = store {
            store.before_handover(boot.leases.giving_up());
            tasks.spawn(boot.clone().hold_office(store));
        }
        Member { boot, tasks }
    }

    /// Ends it as a power cut does, with all that runs there.
    pub fn end(mut self) {
        self.boot.transport.abort();
        self.boot.end_pods();
        self.tasks.abort_all();
    }
}

impl Boot {
    /// From now on these pods run here, and no others.
    pub fn run_pods(&self, pods: BTreeSet<u64>) {
        self.leases.need(!pods.is_empty());
        let notes = &self.cluster.notes;
        let begun = notes.invariants.lock().exclusive.run(notes.elapsed().as_millis(), &self.name, pods);
        (0..begun).for_each(|_| notes.count("exclusive pods that began"));
    }

    /// Nothing exclusive runs here any more.
    pub fn end_pods(&self) {
        self.cluster.notes.invariants.lock().exclusive.end(&self.name);
    }

    /// Has the transport look for the others, for as long as they belong to the cluster.
    async fn meet_others(self) {
        let (mut members, mut known) = (self.cluster.members.subscribe(), BTreeSet::new());
        loop {
            let now = members.borrow_and_update().clone();
            now.difference(&known).for_each(|id| self.transport.set_peer(name(*id), addr(*id)));
            known.difference(&now).for_each(|id| self.transport.remove_peer(&name(*id)));
            known = now;
            if members.changed().await.is_err() {
                return;
            }
        }
    }

    /// Leads the leases while this server leads, and follows whoever else does.
    async fn hold_office(self, store: ReplicatedStore) {
        let (desk, mut offices) = (pods::serve(&self.transport), store.leadership());
        // The term in which it leads, and what it does in that.
        let (mut leading, mut term) = (None, JoinSet::new());
        loop {
            let office = offices.borrow_and_update().clone();
            if office.in_office {
                self.leases.quorum(office.is_self);
            }
            let now = office.in_office.then_some(office.term);
            if leading != now {
                leading = now;
                self.leases.step_down();
                term.abort_all();
                *desk.lock() = pods::Desk::default();
                if let Some(number) = now {
                    let (store, desk, boot) = (store.in_term(number), desk.clone(), self.clone());
                    term.spawn(Term { number, store, desk, boot }.lead());
                }
            }
            if let Some(leader) = office.leader.filter(|_| now.is_none()) {
                self.leases.follow(&name(leader), office.term);
            }
            if offices.changed().await.is_err() {
                return;
            }
        }
    }
}
