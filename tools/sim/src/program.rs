//! A program of counters on the real `phalanx_sharding`: a coordinator on every server, a host on every machine, and
//! clients that call through any of them.
//!
//! Counters report only their own creation and drop, and clients only their calls (see `invariants::instances`). The
//! actor systems are local, so this needs tokio's `LocalRuntime`.

use std::collections::BTreeMap;
use std::future::ready;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Handler, Reply, System, TreeEvent};
use phalanx_failover::endpoint::LeaseStatus;
use phalanx_sharding::{
    Access, Actors, CallError, Clock, Coordinator, Host, HostConfig, Instance, LEASE_MIN, Registrations, ShardOptions,
};
use phalanx_store::ReplicatedStore;
use phalanx_transport::Transport;
use serde::{Deserialize, Serialize};
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{broadcast, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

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

const CLIENTS: u64 = 6;
/// The timeout of a client's call: some end during a failover, and some outlast it.
const TIMEOUT_MS: RangeInclusive<u64> = 50..=1_500;

/// The program on all machines.
pub struct Program {
    /// The lease of the hosts that start from now on.
    pub lease: Mutex<Duration>,
    notes: Arc<Notes>,
    seed: u64,
    started: Instant,
    /// By the name of the machine.
    running: Mutex<BTreeMap<String, Arc<Process>>>,
}

/// The program in one boot of a machine.
#[derive(Default)]
struct Process {
    actors: Actors,
    /// `None` before the host has started, and once it stops.
    host: Mutex<Option<Arc<Host>>>,
}

/// The simulation's time since a start.
#[derive(Debug)]
struct VirtualClock(Instant);

impl Clock for VirtualClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_800_000_000) + self.uptime()
    }

    fn uptime(&self) -> Duration {
        self.0.elapsed()
    }
}

impl Program {
    pub fn new(notes: Arc<Notes>, seed: u64) -> Program {
        Program { lease: Mutex::new(LEASE_MIN), notes, seed, started: Instant::now(), running: Mutex::default() }
    }

    /// Starts a machine's host and, with a store, its coordinator. `tasks` must be aborted when the process ends.
    pub fn start(&self, boot: &Boot, store: Option<ReplicatedStore>, tasks: &mut JoinSet<()>) {
        if let Some(store) = store {
            let coordinator = Coordinator::serve(&boot.transport, Arc::new(store), |_| ready(Access::Allowed).boxed());
            tasks.spawn_local(coordinator.run());
        }
        let (node, process) = (boot.transport.node().to_string(), Arc::new(Process::default()));
        self.running.lock().insert(node.clone(), process.clone());

        // The seed also determines the order in which the machine's actors take turns.
        let turns = Chance::of(self.seed, 5 + (self.notes.moment() << 32)).below(u64::MAX);
        let system = System::builder(node).seed(turns).build().expect("the runtime is local");
        tasks.spawn_local(report_panics(self.notes.clone(), system.subscribe()));
        let (leader, leaders) = watch::channel(None);
        tasks.spawn_local(follow_leader(boot.leases.status(), leader));

        let config = self.config(boot.transport.clone(), leaders, process.actors.clone(), system);
        tasks.spawn_local(async move {
            let host = Host::start(config).await.expect("a host starts without the cluster");
            *process.host.lock() = Some(Arc::new(host));
        });
    }

    fn config(
        &self,
        transport: Transport,
        leader: watch::Receiver<Option<String>>,
        actors: Actors,
        system: System,
    ) -> HostConfig {
        let notes = self.notes.clone();
        let make = move |instance: Instance| Counter::new(instance, notes.clone());
        let mut registrations = Registrations::default();
        registrations.sharded(COUNTER, ShardOptions::default().shards(SHARDS), make.clone());
        registrations.sharded(BRIEF, ShardOptions::default().shards(1).idle_timeout(BRIEF_IDLE), make.clone());
        registrations.singleton(SINGLETON, make);
        let mut config = HostConfig::new(transport, leader, registrations, actors);
        config.lease = *self.lease.lock();
        config.system = Some(system);
        config.clock = Arc::new(VirtualClock(self.started));
        config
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
        let process = self.running.lock().remove(node);
        let host = process.and_then(|process| process.host.lock().take());
        if let Some(host) = host {
            // A drain may still hold the host, so dropping it is not enough.
            host.system().kill();
        }
    }

    /// Increments a counter through a machine's handle, and reports the call to the invariant.
    pub async fn increment(&self, through: &Actors, key: &str, limit: Duration) -> Result<u64, CallError> {
        let counter = match key {
            SINGLETON => through.singleton::<Counter>(SINGLETON),
            BRIEF => through.entity::<Counter>(BRIEF, key),
            _ => through.entity::<Counter>(COUNTER, key),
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
    notes: Arc<Notes>,
}

phalanx_sharding::remote_actor!(Counter { Increment => u64 });

impl Counter {
    fn new(instance: Instance, notes: Arc<Notes>) -> Counter {
        let (at_ms, node, token) = (notes.elapsed().as_millis(), instance.node(), instance.token());
        let has_moved = notes.invariants.lock().instances.created(at_ms, key_of(&instance), node, token);
        notes.count("activations");
        if has_moved {
            notes.count("actor moves");
        }
        Counter { instance, count: 0, notes }
    }
}

impl Actor for Counter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |counter: &mut Self, count: u64| counter.count = count);
        Ok(())
    }
}

impl Handler<Increment> for Counter {
    fn handle(&mut self, _: Increment, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.count += 1;
        self.instance.persist(ctx, &self.count, self.count)
    }
}

impl Drop for Counter {
    fn drop(&mut self) {
        self.notes.invariants.lock().instances.dropped(key_of(&self.instance), self.instance.node());
    }
}

/// Returns an instance's entry in [`KEYS`].
fn key_of(instance: &Instance) -> &str {
    if instance.key().is_empty() { SINGLETON } else { instance.key() }
}
