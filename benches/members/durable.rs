//! The member's commands for an `Entity` and for topics. `member.rs` has the others, and describes the protocol.
//!
//! | Command | Reply |
//! |---|---|
//! | `hot CALLERS ASKS NODE` | an idle key's p50 and p99 in nanoseconds, and its asks per second |
//! | `chains COUNT NODE` | the seconds until all chains have ended, and how many have failed |
//! | `save FROM TO MILLISECONDS` | the saves per second of these keys, and the number of failed calls |
//! | `schedule FROM TO EACH` | the number of calls that had to be repeated to give these keys their pending alarms |
//! | `due COUNT LEAD_MS`, optionally with the `PID` to kill | the p50, p99 and maximum of their lateness, in seconds |
//! | `subscribe COUNT`, `publish` | nothing |
//! | `received COUNT` | the seconds from publishing the event until the last of these subscribers had it |

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant, SystemTime};

use futures::future::{join_all, try_join_all};
use nix::sys::signal::{self, Signal};
use nix::unistd::Pid;
use phalanx::entities::{Actors, BoxError, CallError, Context, Entity, EntityRef, Handle};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::member::{ACTIVATORS, Echo, LIVE, Locate, RETRY, RETRY_TIMEOUT, Target, ask, name};
use crate::{Result, quantile};

/// What the hot key's handler awaits, and what each handler of a chain awaits.
pub const HOT_WAIT: Duration = Duration::from_millis(20);
pub const CHAIN_WAIT: Duration = Duration::from_millis(100);
pub const STATE_BYTES: usize = 200;
/// The sampled alarms are spread evenly over this time.
pub const DUE_WITHIN: Duration = Duration::from_secs(1);

/// Long enough for the whole queue of the hot key.
const HOT_TIMEOUT: Duration = Duration::from_secs(60);
const CHAIN_LENGTH: usize = 3;
/// The pending alarms are due after this long, and then one an hour.
const PENDING_FOR: Duration = Duration::from_secs(24 * 3_600);
const PENDING_APART: Duration = Duration::from_secs(3_600);
/// How many keys are tried for each one that is needed on a given node.
const KEYS_TRIED_MAX: usize = 100;
const TOPIC: &str = "events";
const POLL: Duration = Duration::from_millis(20);

/// How many subscribers of this process have the latest event, and the longest time that it took to reach one.
static RECEIVED: AtomicUsize = AtomicUsize::new(0);
static SLOWEST_NS: AtomicU64 = AtomicU64::new(0);

pub async fn execute(actors: &Actors, words: &[&str]) -> Result<Vec<f64>> {
    match *words {
        ["hot", callers, asks, node] => hot(actors, callers.parse()?, asks.parse()?, &name(node.parse()?)).await,
        ["chains", count, node] => chains(actors, count.parse()?, &name(node.parse()?)).await,
        ["save", from, to, ms] => save(actors, from.parse()?, to.parse()?, Duration::from_millis(ms.parse()?)).await,
        ["schedule", from, to, each] => schedule(actors, from.parse()?, to.parse()?, each.parse()?).await,
        ["due", count, lead_ms, ref victim @ ..] => {
            let victim = victim.first().map(|pid| pid.parse()).transpose()?.map(Pid::from_raw);
            due(actors, count.parse()?, Duration::from_millis(lead_ms.parse()?), victim).await
        }
        ["subscribe", count] => subscribe(actors, count.parse()?).await,
        ["publish"] => Ok(actors.publish(TOPIC, &SystemTime::now()).map(|()| Vec::new())?),
        ["received", count] => received(count.parse()?).await,
        _ => Err("unknown command".into()),
    }
}

/// Returns `count` running entities on `node`.
pub async fn entities_on(actors: &Actors, node: &str, count: usize) -> Result<Vec<EntityRef<Durable>>> {
    let mut found = Vec::new();
    for key in 0..count * KEYS_TRIED_MAX {
        let entity = actors.get::<Durable>(key);
        if entity.ask(Locate).await? == node {
            found.push(entity);
        }
        if found.len() == count {
            return Ok(found);
        }
    }
    Err(format!("fewer than {count} entities run on {node}").into())
}

async fn hot(actors: &Actors, callers: usize, asks: usize, node: &str) -> Result<Vec<f64>> {
    async fn keep_busy(hot: EntityRef<Durable>) -> CallError {
        loop {
            if let Err(error) = hot.ask(Relay { wait: HOT_WAIT, rest: Vec::new() }).timeout(HOT_TIMEOUT).await {
                return error;
            }
        }
    }

    let keys = entities_on(actors, node, 2).await?;
    let mut busy: JoinSet<_> = (0..callers).map(|_| keep_busy(keys[0].clone())).collect();
    // The callers fill the queue meanwhile.
    sleep(5 * HOT_WAIT).await;

    let sample = ask(Target::Durable(keys[1].clone()), 1, asks).await?;
    if let Some(ended) = busy.try_join_next() {
        return Err(format!("a call to the hot key has failed: {}", ended?).into());
    }

    // The reply shows that the queue is empty for the next turn.
    busy.shutdown().await;
    keys[0].ask(Locate).timeout(HOT_TIMEOUT).await?;
    Ok(sample)
}

async fn chains(actors: &Actors, count: usize, node: &str) -> Result<Vec<f64>> {
    let entities = entities_on(actors, node, count * CHAIN_LENGTH).await?;

    let begun = Instant::now();
    let calls = entities.chunks(CHAIN_LENGTH).map(|chain| {
        let rest = chain[1..].iter().map(|entity| entity.key().to_owned()).collect();
        chain[0].ask(Relay { wait: CHAIN_WAIT, rest })
    });
    let failed = join_all(calls).await.iter().filter(|reply| !matches!(reply, Ok(Ok(())))).count();
    Ok(vec![begun.elapsed().as_secs_f64(), failed as f64])
}

async fn save(actors: &Actors, from: usize, to: usize, duration: Duration) -> Result<Vec<f64>> {
    /// Returns the outcome of each call.
    async fn keep_saving(entity: EntityRef<Durable>, until: Instant) -> Vec<bool> {
        let mut outcomes = Vec::new();
        while Instant::now() < until {
            let payload = rand::random_range(1..=9_u8).to_string().repeat(STATE_BYTES);
            outcomes.push(entity.ask(Update(payload)).await.is_ok());
        }
        outcomes
    }

    let begun = Instant::now();
    let callers = (from..to).map(|key| tokio::spawn(keep_saving(actors.get(key), begun + duration)));
    let outcomes = try_join_all(callers).await?.concat();

    let saved = outcomes.iter().filter(|is_saved| **is_saved).count();
    Ok(vec![saved as f64 / begun.elapsed().as_secs_f64(), (outcomes.len() - saved) as f64])
}

async fn schedule(actors: &Actors, from: usize, to: usize, each: u32) -> Result<Vec<f64>> {
    async fn every_nth(actors: Actors, from: usize, to: usize, each: u32) -> Result<usize> {
        let mut repeated = 0;
        for key in (from..to).step_by(ACTIVATORS) {
            repeated += set_alarms(actors.get(key), SystemTime::now() + PENDING_FOR, each).await?;
        }
        Ok(repeated)
    }

    let tasks = (0..ACTIVATORS).map(|offset| tokio::spawn(every_nth(actors.clone(), from + offset, to, each)));
    let repeated = try_join_all(tasks).await?.into_iter().sum::<Result<usize>>()?;
    Ok(vec![repeated as f64])
}

/// Returns the number of repeated calls.
async fn set_alarms(entity: EntityRef<Durable>, first: SystemTime, count: u32) -> Result<usize> {
    let begun = Instant::now();
    let mut repeated = 0;
    loop {
        match entity.ask(SetAlarms { first, count }).await {
            Ok(()) => return Ok(repeated),
            Err(error) if begun.elapsed() > RETRY_TIMEOUT => return Err(error.into()),
            Err(_) => repeated += 1,
        }
        sleep(RETRY).await;
    }
}

/// Sets alarms that are due after `lead`, and kills the victim when the first is due.
async fn due(actors: &Actors, count: u32, lead: Duration, victim: Option<Pid>) -> Result<Vec<f64>> {
    let first = SystemTime::now() + lead;
    let entity = |at: u32| actors.get::<Durable>(format!("due-{at}"));
    try_join_all((0..count).map(|at| set_alarms(entity(at), first + DUE_WITHIN * at / count, 1))).await?;

    sleep(first.duration_since(SystemTime::now()).unwrap_or_default()).await;
    if let Some(victim) = victim {
        signal::kill(victim, Signal::SIGKILL)?;
    }
    // A call would start the entity, which its alarm must do.
    sleep(DUE_WITHIN + lead).await;

    let begun = Instant::now();
    let mut seconds = Vec::new();
    for entity in (0..count).map(entity) {
        loop {
            match entity.ask(Lateness).await {
                Ok(Some(late)) => break seconds.push(late.as_secs_f64()),
                last if begun.elapsed() > RETRY_TIMEOUT => {
                    return Err(format!("{entity:?} has not fired; the last call returned {last:?}").into());
                }
                _ => sleep(POLL).await,
            }
        }
    }
    Ok([0.5, 0.99, 1.0].map(|q| quantile(seconds.iter().copied(), q)).into())
}

/// Starts a task for each subscriber. They run until the process exits.
async fn subscribe(actors: &Actors, count: usize) -> Result<Vec<f64>> {
    for _ in 0..count {
        let mut events = actors.subscribe::<SystemTime>(TOPIC).await?;
        tokio::spawn(async move {
            loop {
                // `received` notices an event that was missed.
                let Ok(published) = events.recv().await else { continue };
                SLOWEST_NS.fetch_max(published.elapsed().unwrap_or_default().as_nanos() as u64, Ordering::Relaxed);
                RECEIVED.fetch_add(1, Ordering::Release);
            }
        });
    }
    Ok(Vec::new())
}

async fn received(count: usize) -> Result<Vec<f64>> {
    let begun = Instant::now();
    while let Err(so_far) = RECEIVED.compare_exchange(count, 0, Ordering::Acquire, Ordering::Relaxed) {
        if begun.elapsed() > RETRY_TIMEOUT {
            return Err(format!("{so_far} events have reached {count} subscribers").into());
        }
        sleep(POLL).await;
    }
    Ok(vec![SLOWEST_NS.swap(0, Ordering::Relaxed) as f64 / 1e9])
}

#[derive(Default, Serialize, Deserialize)]
pub struct Durable {
    updates: u64,
    payload: String,
    /// When the first alarm is due, and how late it was.
    due: Option<SystemTime>,
    late: Option<Duration>,
    #[serde(skip)]
    _counted: Counted,
}

/// Counts its entity as live.
struct Counted;

impl Default for Counted {
    fn default() -> Self {
        LIVE.fetch_add(1, Ordering::Relaxed);
        Self
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        LIVE.fetch_sub(1, Ordering::Relaxed);
    }
}

impl Entity for Durable {
    const NAME: &'static str = "durable";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> std::result::Result<(), BoxError> {
        self.late = Some(ctx.now().duration_since(self.due.ok_or("no alarm was set")?)?);
        Ok(())
    }
}

phalanx::handles!(Durable { Echo, Locate, Relay, Update, SetAlarms, Lateness });

impl Handle<Echo> for Durable {
    type Reply = String;

    async fn handle(&mut self, Echo(payload): Echo, _: &mut Context) -> String {
        payload
    }
}

impl Handle<Locate> for Durable {
    type Reply = String;

    async fn handle(&mut self, _: Locate, ctx: &mut Context) -> String {
        ctx.node().to_owned()
    }
}

/// Waits, and then calls the next of these keys with the rest.
#[derive(Serialize, Deserialize)]
pub struct Relay {
    wait: Duration,
    rest: Vec<String>,
}

impl Handle<Relay> for Durable {
    type Reply = std::result::Result<(), CallError>;

    async fn handle(&mut self, Relay { wait, rest }: Relay, ctx: &mut Context) -> Self::Reply {
        sleep(wait).await;

        let Some((next, rest)) = rest.split_first() else { return Ok(()) };
        // A plain call would get an idempotency key, and so cost a save.
        ctx.get::<Self>(next).ask(Relay { wait, rest: rest.to_vec() }).repeatable().await?
    }
}

#[derive(Serialize, Deserialize)]
pub struct Update(String);

impl Handle<Update> for Durable {
    type Reply = ();

    async fn handle(&mut self, Update(payload): Update, _: &mut Context) {
        self.updates += 1;
        self.payload = payload;
    }
}

#[derive(Serialize, Deserialize)]
pub struct SetAlarms {
    first: SystemTime,
    count: u32,
}

impl Handle<SetAlarms> for Durable {
    type Reply = ();

    async fn handle(&mut self, SetAlarms { first, count }: SetAlarms, ctx: &mut Context) {
        self.due = Some(first);
        self.late = None;
        for at in 0..count {
            ctx.set_alarm(at.to_string(), first + PENDING_APART * at);
        }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Lateness;

impl Handle<Lateness> for Durable {
    type Reply = Option<Duration>;

    async fn handle(&mut self, _: Lateness, _: &mut Context) -> Self::Reply {
        self.late
    }
}
