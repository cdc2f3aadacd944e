//! A program on the real `phalanx_sharding`: a coordinator on every server, a host on every machine, and clients that
//! call through any of them.
//!
//! It has counters, which are actors that save through an `Instance`, and entities (`journal`, `account`, `wallet`).
//! Instances report only their own lives and callbacks, and clients only what they are told (see `invariants`). The actor
//! systems are local, so this must run in a `LocalSet`.

mod account;
mod bank;
mod callers;
mod database;
mod journal;
mod life;
mod pauses;
mod payments;
mod wallet;

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Handler, Reply, System, TreeEvent};
use phalanx_failover::endpoint::LeaseStatus;
use phalanx_sharding::{
    Access, Actors, CallError, Coordinator, Host, HostConfig, Inspector, Instance, LEASE_MIN, Registrations,
    ShardOptions,
};
use phalanx_store::ReplicatedStore;
use phalanx_transport::Transport;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{RwLock, broadcast, watch};
use tokio::task::{JoinSet, LocalSet};
use tokio::time::{Instant, sleep, sleep_until};

use self::account::Mail;
use self::bank::Edition;
use self::journal::Journal;
use self::life::Life;
use self::pauses::{Pause, VirtualClock};
use self::payments::Deployment;
pub use self::payments::SETTLE_MAX;
use crate::chance::Chance;
use crate::clients::{CALM_PAUSE_MS, PAUSE_MS};
use crate::members::Boot;
use crate::notes::Notes;
use crate::world::World;

/// The prefix of the keys that `phalanx_sharding` writes to the store.
pub const RECORDS: &str = "/phalanx/actors/";
/// One entity for each shard of `COUNTER`, the entity of `BRIEF`, and the singleton.
pub const KEYS: [&str; 10] = ["a", "b", "c", "d", "e", "f", "g", "h", BRIEF, SINGLETON];

/// Entities that stay alive between calls, so that one that outlives its lease meets its successor.
const COUNTER: &str = "counter";
const SHARDS: u16 = 8;
/// An entity that is often stopped as idle, so that calls race with its stop.
const BRIEF: &str = "brief";
const BRIEF_IDLE: Duration = Duration::from_millis(100);
const SINGLETON: &str = "singleton";
/// The period of the singleton's timer.
const TICK: Duration = Duration::from_millis(25);

const CLIENTS: u64 = 6;
const JOURNAL_CLIENTS: u64 = 4;
const BANK_CLIENTS: u64 = 3;
/// The timeout of a client's call: some end during a failover, and some outlast it.
const TIMEOUT_MS: RangeInclusive<u64> = 50..=1_500;

/// The program on all machines.
pub struct Program {
    /// The lease of the hosts that start from now on.
    pub lease: Mutex<Duration>,
    /// The idempotency window on those hosts.
    window: Mutex<Duration>,
    /// The machines whose edition of the account is not chosen by the seed at each boot.
    editions: Mutex<BTreeMap<&'static str, Edition>>,
    mail: Arc<Mail>,
    /// `None` in scenarios without wallets.
    wallets: Mutex<Option<Deployment>>,
    notes: Arc<Notes>,
    seed: u64,
    started: Instant,
    /// By the name of the machine.
    running: Mutex<BTreeMap<String, Arc<Process>>>,
    /// Each idempotent call holds it for reading.
    calling: RwLock<()>,
}

/// The program in one boot of a machine.
struct Process {
    actors: Actors,
    /// `None` before the host has started, and once it stops.
    host: Mutex<Option<Arc<Host>>>,
    /// Only on a server, and until its process ends, because it keeps the store open.
    inspector: Mutex<Option<Inspector>>,
    lease: Duration,
    clock: Arc<VirtualClock>,
    pause: Arc<Pause>,
    has_ended: watch::Sender<bool>,
}

impl Process {
    async fn ended(&self) {
        // `self` keeps the sender alive.
        let _ = self.has_ended.subscribe().wait_for(|has_ended| *has_ended).await;
    }
}

impl Program {
    pub fn new(notes: Arc<Notes>, seed: u64) -> Program {
        Program {
            lease: Mutex::new(LEASE_MIN),
            window: Mutex::new(callers::WINDOW),
            editions: Mutex::default(),
            mail: Arc::new(Mail::new(notes.clone())),
            wallets: Mutex::new(Some(Deployment::of(&notes, seed))),
            notes,
            seed,
            started: Instant::now(),
            running: Mutex::default(),
            calling: RwLock::default(),
        }
    }

    /// Starts a machine's host and, with a store, its coordinator. `tasks` must be aborted when the process ends.
    pub fn start(&self, boot: &Boot, store: Option<ReplicatedStore>, tasks: &mut JoinSet<()>) {
        let inspector = store.clone().map(|store| Inspector::new(boot.transport.clone(), Arc::new(store)));
        if let Some(store) = store {
            let coordinator = Coordinator::serve(&boot.transport, Arc::new(store), |_| ready(Access::Allowed).boxed());
            tasks.spawn_local(coordinator.run());
        }
        let node = boot.transport.node().to_string();
        let process = Arc::new(Process {
            actors: Actors::default(),
            host: Mutex::default(),
            inspector: Mutex::new(inspector),
            lease: *self.lease.lock(),
            clock: Arc::new(VirtualClock::new(self.started)),
            pause: Arc::default(),
            has_ended: watch::Sender::default(),
        });
        self.running.lock().insert(node.clone(), process.clone());

        // The seed also determines the order in which the machine's actors take turns.
        let turns = Chance::of(self.seed, 5 + (self.notes.moment() << 32)).below(u64::MAX);
        let actor_tasks = LocalSet::new();
        let entered = actor_tasks.enter();
        let system = System::builder(node.clone()).seed(turns).build().expect("it is in a `LocalSet`");
        drop(entered);
        tasks.spawn_local(process.pause.clone().run(actor_tasks));

        tasks.spawn_local(report_panics(self.notes.clone(), system.subscribe()));
        let (leader, leaders) = watch::channel(None);
        tasks.spawn_local(follow_leader(boot.leases.status(), leader));
        tasks.spawn_local(callers::subscribe(self.notes.clone(), node, process.actors.clone()));

        let config = self.config(boot.transport.clone(), leaders, &process, system);
        tasks.spawn_local(async move {
            let host = Host::start(config).await.expect("a host starts without the cluster");
            *process.host.lock() = Some(Arc::new(host));
        });
    }

    fn config(
        &self,
        transport: Transport,
        leader: watch::Receiver<Option<String>>,
        process: &Process,
        system: System,
    ) -> HostConfig {
        let notes = self.notes.clone();
        let make = move |instance: Instance| Counter::new(instance, notes.clone());
        let mut registrations = Registrations::default();
        registrations.sharded(COUNTER, ShardOptions::default().shards(SHARDS), make.clone());
        registrations.sharded(BRIEF, ShardOptions::default().shards(1).idle_timeout(BRIEF_IDLE), make.clone());
        registrations.singleton(SINGLETON, make);
        registrations.entity::<Journal>(Journal::options(self.notes.clone(), *self.window.lock()));
        self.register_accounts(transport.node(), &mut registrations);
        self.register_wallets(&mut registrations);

        let mut config = HostConfig::new(transport, leader, registrations, process.actors.clone());
        config.lease = process.lease;
        config.is_server = Arc::new(|node| node.starts_with('s'));
        config.system = Some(system);
        config.clock = process.clock.clone();
        config
    }

    /// Freezes a machine's actors, and with them its lease.
    pub fn pause(&self, node: &str, length: Duration) {
        let Some(process) = self.process(node) else { return };
        let end = process.pause.extend(Instant::now() + length);

        let until = self.notes.elapsed() + end.duration_since(Instant::now());
        self.notes.invariants.lock().instances.paused(node, until.as_millis());
    }

    /// Waits until no machine is paused.
    pub async fn resumed(&self) {
        let end = self.running.lock().values().map(|process| process.pause.end()).max();
        if let Some(end) = end {
            sleep_until(end).await;
        }
    }

    /// Makes a machine's uptime jump. Returns whether that exceeds its lease.
    pub fn suspend(&self, node: &str, length: Duration) -> bool {
        let Some(process) = self.process(node) else { return false };
        process.clock.jump(length);
        length >= process.lease
    }

    /// Hands a machine's actors over. The handover continues if the future is dropped.
    pub async fn drain(&self, node: &str) {
        let host = self.process(node).and_then(|process| process.host.lock().clone());
        if let Some(host) = host {
            host.drain().await;
        }
    }

    /// Drains and stops a machine's host.
    pub async fn stop(&self, node: &str) {
        let Some(process) = self.process(node) else { return };
        self.drain(node).await;
        let host = process.host.lock().take();
        if let Some(host) = host.and_then(Arc::into_inner) {
            host.stop().await;
            self.notes.count("drains");
        }
    }

    /// Ends the program on a machine whose process ends.
    pub fn kill(&self, node: &str) {
        let Some(process) = self.running.lock().remove(node) else { return };
        process.has_ended.send_replace(true);
        *process.inspector.lock() = None;
        self.notes.invariants.lock().events.unsubscribed(node);

        let host = process.host.lock().take();
        if let Some(host) = host {
            // A drain may still hold the host, so dropping it is not enough.
            host.system().kill();
        }
    }

    /// Increments a counter through a machine's handle, and reports the call to the invariant.
    pub async fn increment(&self, through: &Actors, key: &str, limit: Duration) -> Result<u64, CallError> {
        let counter = match key {
            SINGLETON => through.singleton::<Counter>(SINGLETON),
            BRIEF => through.sharded::<Counter>(BRIEF, key),
            _ => through.sharded::<Counter>(COUNTER, key),
        };
        let before = self.notes.invariants.lock().instances.called(key);
        let reply = counter.ask_timeout(Increment, limit).await;
        let at_ms = self.notes.elapsed().as_millis();
        let outcome = match &reply {
            Ok(value) => {
                self.notes.invariants.lock().instances.acknowledged(at_ms, key, before, *value);
                "actor calls"
            }
            Err(error) if error.may_have_been_handled() => "actor calls with an unknown outcome",
            Err(_) => {
                self.notes.invariants.lock().instances.refused(key);
                "actor calls refused"
            }
        };
        self.notes.count(outcome);
        reply
    }

    /// Returns the name and the handle of each running machine.
    pub fn callers(&self) -> Vec<(String, Actors)> {
        self.running.lock().iter().map(|(node, process)| (node.clone(), process.actors.clone())).collect()
    }

    fn process(&self, node: &str) -> Option<Arc<Process>> {
        self.running.lock().get(node).cloned()
    }
}

/// Starts the clients, which run until the end. Does nothing without actors.
pub fn start_clients(world: &Arc<World>) {
    let Some(program) = world.program() else { return };
    for n in 0..CLIENTS {
        tokio::task::spawn_local(call(world.clone(), Chance::of(program.seed, 400 + n)));
    }
    for n in 0..JOURNAL_CLIENTS {
        tokio::task::spawn_local(callers::call(world.clone(), Chance::of(program.seed, 500 + n)));
    }
    for n in 0..BANK_CLIENTS {
        tokio::task::spawn_local(bank::call(world.clone(), Chance::of(program.seed, 700 + n)));
    }

    let seed = program.seed;
    let world = world.clone();
    tokio::task::spawn_local(async move { payments::run(&world, seed).await });
}

/// Increments random counters through random machines.
async fn call(world: Arc<World>, mut chance: Chance) {
    let Some(program) = world.program() else { return };
    while !world.is_over() {
        if let Some(((_, actors), key)) = chance.pick(&program.callers()).zip(chance.pick(&KEYS)) {
            // The invariant has recorded the outcome.
            let _ = program.increment(&actors, key, chance.ms(TIMEOUT_MS)).await;
        }
        sleep(chance.ms(PAUSE_MS)).await;
        world.pace.calm(chance.ms(CALM_PAUSE_MS)).await;
    }
}

/// Passes the leader's name from a machine's lease endpoint to its host.
async fn follow_leader(mut status: watch::Receiver<LeaseStatus>, leader: watch::Sender<Option<String>>) {
    loop {
        let name = status.borrow_and_update().leader.clone().map(|(name, _)| name);
        leader.send_replace(name);
        if status.changed().await.is_err() {
            return;
        }
    }
}

/// Fails the run if supervised code panics. Those panics do not reach the watchdog's hook.
async fn report_panics(notes: Arc<Notes>, mut events: broadcast::Receiver<TreeEvent>) {
    loop {
        match events.recv().await {
            Ok(TreeEvent::Exited { path, exit: exit @ Exit::Panic { .. }, .. }) => {
                notes.invariants.lock().instances.broken.push(format!("{path} exited: {exit}"));
            }
            Err(RecvError::Closed) => return,
            _ => {}
        }
    }
}

#[derive(Serialize, Deserialize)]
struct Increment;

struct Counter {
    instance: Instance,
    count: u64,
    life: Life,
}

phalanx_sharding::remote_actor!(Counter { Increment => u64 });

impl Counter {
    fn new(instance: Instance, notes: Arc<Notes>) -> Counter {
        let key = if instance.key().is_empty() { SINGLETON } else { instance.key() };
        let life = Life::begin(notes, key, instance.node(), instance.token());
        Counter { instance, count: 0, life }
    }
}

impl Actor for Counter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.life.callback("its start");
        self.instance.restore(ctx, |counter: &mut Self, count: u64| counter.count = count);

        if self.instance.key().is_empty() {
            ctx.interval(TICK, |counter, _| counter.life.callback("a timer"));
        }
        Ok(())
    }
}

impl Handler<Increment> for Counter {
    fn handle(&mut self, _: Increment, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.life.callback("a message");
        self.count += 1;
        self.instance.persist(ctx, &self.count, self.count)
    }
}

#[cfg(test)]
mod tests;
