//! The member process. It prints an empty line when it has started, and then answers each command with a line of
//! numbers or an error message. Nodes are given by their index.
//!
//! | Command | Reply |
//! |---|---|
//! | `view NODES` | the leader, the sum of all tokens, and each node's number of singletons; nothing while unbalanced |
//! | `ask CALLERS ASKS entity NODE`, or `bare` or `durable` | p50 and p99 in nanoseconds, and asks per second |
//! | `kill NODE PID` | the seconds until its entity answers, and until its singleton does if it had one |
//! | `activate FROM TO` | the number of calls that had to be repeated to start these keys |
//! | `live` | the number of entities in this process |
//! | `revision` | the store's revision |
//!
//! `bank.rs` and `durable.rs` have further commands.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use phalanx::actors::{Actor, ActorRef, Actors, Ctx, Handler, Instance, RemoteRef, Reply, ShardOptions};
use phalanx::entities::{Entity, EntityOptions, EntityRef};
use phalanx::k8s_openapi::api::core::v1::Namespace;
use phalanx::kube::Api;
use phalanx::kube::api::ListParams;
use phalanx::{App, Health, Member, MemberSettings};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;
use tokio::time::sleep;

use crate::bank::{self, Account};
use crate::durable::{self, Durable};
use crate::{Result, quantile};

/// The argument that makes this program a member.
pub const FLAG: &str = "--member";
/// The prefix of the environment variables with its settings.
pub const PREFIX: &str = "PHALANX_BENCH";
/// If this variable is set, the app also has an `Entity`, with this idle timeout in milliseconds.
pub const DURABLE_IDLE_MS: &str = "PHALANX_BENCH_DURABLE_IDLE_MS";
/// If this variable is set, the app also has accounts.
pub const BANK: &str = "PHALANX_BENCH_BANK";

const ENTITY: &str = "entity";
const SHARDS: u16 = 64;
/// Enough for both survivors of a kill to have some.
const SINGLETONS: usize = 4;
const SINGLETON_PREFIX: &str = "singleton-";
/// Longer than a run, so that no entity stops.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(3_600);
const PAYLOAD_BYTES: usize = 64;
/// The concurrent calls of one member that start entities. Fewer than may be in flight to one node, so none waits.
pub const ACTIVATORS: usize = 128;
/// How many keys are tried to find an entity on a given node.
const KEYS_TRIED_MAX: usize = 1_000;
/// The delay before a failed call is repeated, and for how long it is repeated.
pub const RETRY: Duration = Duration::from_millis(1);
pub const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
const START_TIMEOUT: Duration = Duration::from_secs(60);

/// The entities that exist in this process.
pub static LIVE: AtomicUsize = AtomicUsize::new(0);

pub fn name(at: usize) -> String {
    format!("m{at}")
}

pub async fn run() -> Result<()> {
    // The parent waits for each reply, so one command is queued at most.
    let (sender, mut commands) = mpsc::channel(1);
    // On a thread, so that the process ends with its parent even during the start or a command.
    std::thread::spawn(move || {
        for line in std::io::stdin().lines().map_while(std::io::Result::ok) {
            let _ = sender.blocking_send(line);
        }
        std::process::exit(0);
    });
    let options = ShardOptions::default().shards(SHARDS).idle_timeout(IDLE_TIMEOUT);
    let app = App::new().sharded_with(ENTITY, options, Probe::new);
    let mut app = (0..SINGLETONS).fold(app, |app, at| app.singleton(format!("{SINGLETON_PREFIX}{at}"), Probe::new));
    if let Ok(idle_ms) = std::env::var(DURABLE_IDLE_MS) {
        let options = EntityOptions::default().shards(SHARDS).idle_timeout(Duration::from_millis(idle_ms.parse()?));
        app = app.entity_with::<Durable>(options);
    }
    if std::env::var_os(BANK).is_some() {
        app = app.entity_with::<Account>(EntityOptions::default().shards(SHARDS).idle_timeout(IDLE_TIMEOUT));
    }
    let builder = Member::builder().settings(MemberSettings::from_env(PREFIX)?);
    let member = builder.start_timeout(START_TIMEOUT).app(app).start().await?;
    println!();
    while let Some(command) = commands.recv().await {
        match execute(&member, &command).await {
            Ok(numbers) => println!("{}", numbers.iter().map(f64::to_string).collect::<Vec<_>>().join(" ")),
            Err(error) => println!("on {}: {error}", member.name()),
        }
    }
    Ok(())
}

async fn execute(member: &Member, command: &str) -> Result<Vec<f64>> {
    let actors = member.actors();
    let words: Vec<&str> = command.split_whitespace().collect();
    match words[..] {
        ["view", nodes] => Ok(view(member, nodes.parse()?).unwrap_or_default()),
        ["ask", callers, asks, "durable", node] => {
            let entity = durable::entities_on(&actors, &name(node.parse()?), 1).await?.remove(0);
            ask(Target::Durable(entity), callers.parse()?, asks.parse()?).await
        }
        ["ask", callers, asks, way, node] => {
            let entity = entity_on(&actors, &name(node.parse()?)).await?;
            let target = if way == "bare" { Target::Bare(entity.resolve().await?) } else { Target::Entity(entity) };
            ask(target, callers.parse()?, asks.parse()?).await
        }
        ["kill", node, pid] => kill(&actors, &name(node.parse()?), Pid::from_raw(pid.parse()?)).await,
        ["activate", from, to] => activate(&actors, from.parse()?, to.parse()?).await,
        ["live"] => Ok(vec![LIVE.load(Ordering::Relaxed) as f64]),
        ["revision"] => {
            let list = Api::<Namespace>::all(member.client().await?).list(&ListParams::default()).await?;
            Ok(vec![list.metadata.resource_version.ok_or("the list has no resourceVersion")?.parse::<f64>()?])
        }
        ["bank", ref words @ ..] => bank::execute(&actors, words).await,
        _ => durable::execute(&actors, &words).await,
    }
}

fn view(member: &Member, nodes: usize) -> Option<Vec<f64>> {
    let (members, shards) = (member.members().borrow().clone(), member.actors().shards());
    let leader = (0..nodes).find(|at| members.iter().any(|one| one.leader && one.name == name(*at)))?;
    let count = |at: usize, prefix: &str| {
        shards.iter().filter(|shard| shard.node == name(at) && shard.name.starts_with(prefix)).count()
    };
    let mut kinds = vec![ENTITY];
    kinds.extend(std::env::var_os(DURABLE_IDLE_MS).map(|_| Durable::NAME));
    kinds.extend(std::env::var_os(BANK).map(|_| Account::NAME));
    let share = usize::from(SHARDS) / nodes;
    let is_balanced = *member.health().borrow() == Health::Healthy
        && members.iter().filter(|one| one.connected).count() == nodes
        && shards.len() == kinds.len() * usize::from(SHARDS) + SINGLETONS
        && (0..nodes).all(|at| kinds.iter().all(|kind| (share..=share + 1).contains(&count(at, kind))));
    let mut view = vec![leader as f64, shards.iter().map(|shard| shard.token).sum::<u64>() as f64];
    view.extend((0..nodes).map(|at| count(at, SINGLETON_PREFIX) as f64));
    is_balanced.then_some(view)
}

pub async fn ask(target: Target, callers: usize, asks: usize) -> Result<Vec<f64>> {
    let begun = Instant::now();
    let tasks = (0..callers).map(|_| tokio::spawn(target.clone().latencies_ns(asks)));
    let finished = try_join_all(tasks).await?;
    let rate = (callers * asks) as f64 / begun.elapsed().as_secs_f64();
    let latencies = finished.into_iter().collect::<Result<Vec<Vec<f64>>>>()?.concat();
    let [p50, p99] = [0.5, 0.99].map(|q| quantile(latencies.iter().copied(), q));
    Ok(vec![p50, p99, rate])
}

/// The caller sends the signal itself, so that one clock measures the whole outage.
async fn kill(actors: &Actors, node: &str, pid: Pid) -> Result<Vec<f64>> {
    let mut watched = vec![entity_on(actors, node).await?];
    if let Some(shard) = actors.shards().iter().find(|shard| shard.node == node && shard.name != ENTITY) {
        let singleton = actors.singleton::<Probe>(&shard.name);
        if singleton.ask(Locate).await? == node {
            watched.push(singleton);
        }
    }
    let begun = Instant::now();
    signal::kill(pid, Signal::SIGKILL)?;
    let outages = watched
        .iter()
        .map(|actor| async move { until_answered(actor, Some(node)).await.map(|_| begun.elapsed().as_secs_f64()) });
    join_all(outages).await.into_iter().collect()
}

async fn activate(actors: &Actors, from: usize, to: usize) -> Result<Vec<f64>> {
    async fn every_nth(actors: Actors, from: usize, to: usize) -> Result<usize> {
        let mut repeated = 0;
        for key in (from..to).step_by(ACTIVATORS) {
            repeated += until_answered(&actors.sharded::<Probe>(ENTITY, key), None).await?;
        }
        Ok(repeated)
    }
    let tasks = (0..ACTIVATORS).map(|offset| tokio::spawn(every_nth(actors.clone(), from + offset, to)));
    let repeated = try_join_all(tasks).await?.into_iter().sum::<Result<usize>>()?;
    Ok(vec![repeated as f64])
}

/// Returns a running entity on `node`.
async fn entity_on(actors: &Actors, node: &str) -> Result<ActorRef<Probe>> {
    for key in 0..KEYS_TRIED_MAX {
        let entity = actors.sharded::<Probe>(ENTITY, key);
        if entity.ask(Locate).await? == node {
            return Ok(entity);
        }
    }
    Err(format!("no entity runs on {node}").into())
}

/// Asks until a node other than `killed` answers, and returns the number of repeated calls. A process can still reply
/// for a moment after SIGKILL was sent to it.
async fn until_answered(actor: &ActorRef<Probe>, killed: Option<&str>) -> Result<usize> {
    let (begun, mut repeated) = (Instant::now(), 0);
    loop {
        match actor.ask(Locate).await {
            Ok(node) if Some(node.as_str()) != killed => return Ok(repeated),
            last if begun.elapsed() > RETRY_TIMEOUT => {
                return Err(format!("no answer within {RETRY_TIMEOUT:?}; the last call returned {last:?}").into());
            }
            _ => repeated += 1,
        }
        sleep(RETRY).await;
    }
}

/// The two ways to reach a sharded actor, or an `Entity`.
#[derive(Clone)]
pub enum Target {
    Entity(ActorRef<Probe>),
    Bare(RemoteRef<Probe>),
    Durable(EntityRef<Durable>),
}

impl Target {
    async fn latencies_ns(self, asks: usize) -> Result<Vec<f64>> {
        let (mut payload, mut latencies) = ("x".repeat(PAYLOAD_BYTES), Vec::with_capacity(asks));
        for _ in 0..asks {
            let begun = Instant::now();
            payload = match &self {
                Self::Entity(actor) => actor.ask(Echo(payload)).await?,
                Self::Bare(actor) => actor.ask(Echo(payload)).await?,
                Self::Durable(entity) => entity.ask(Echo(payload)).await?,
            };
            latencies.push(begun.elapsed().as_nanos() as f64);
        }
        Ok(latencies)
    }
}

/// The actor of both the entities and the singletons.
pub struct Probe(Instance);

impl Probe {
    fn new(instance: Instance) -> Self {
        LIVE.fetch_add(usize::from(!instance.key().is_empty()), Ordering::Relaxed);
        Self(instance)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        LIVE.fetch_sub(usize::from(!self.0.key().is_empty()), Ordering::Relaxed);
    }
}

impl Actor for Probe {}

phalanx::remote_actor!(Probe { Echo => String, Locate => String });

#[derive(Serialize, Deserialize)]
pub struct Echo(pub String);

impl Handler<Echo> for Probe {
    fn handle(&mut self, Echo(payload): Echo, _: &mut Ctx<Self>) -> Reply<String> {
        payload.into()
    }
}

/// Returns the name of the actor's node.
#[derive(Serialize, Deserialize)]
pub struct Locate;

impl Handler<Locate> for Probe {
    fn handle(&mut self, _: Locate, _: &mut Ctx<Self>) -> Reply<String> {
        self.0.node().to_owned().into()
    }
}
