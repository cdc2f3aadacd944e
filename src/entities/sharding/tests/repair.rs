//! What an operator lists and repairs. This file has the entity that the tests share.

mod listing;
mod state;
mod work;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, SystemTime};

use phalanx_test_support::Poller;
use serde::{Deserialize, Serialize};

use super::world::{Node, TIMEOUT, World, until};
use crate::clock::SystemClock;
use crate::*;

/// What a test shares with its handlers.
#[derive(Default)]
struct Outside {
    /// Until it is, payments, refunds and alarms fail.
    is_open: AtomicBool,
    hangs: AtomicBool,
    visits: AtomicUsize,
}

#[derive(Default, Serialize, Deserialize)]
#[serde(default)]
struct Purse {
    balance: i64,
    note: String,
}

impl Purse {
    async fn credit(&mut self, amount: i64, ctx: &mut Context) -> Result<(), String> {
        let outside = ctx.resource::<Arc<Outside>>().expect("registered").clone();
        let hangs = outside.hangs.load(Ordering::SeqCst);
        outside.visits.fetch_add(1, Ordering::SeqCst);
        if hangs {
            std::future::pending::<()>().await;
        }

        self.balance += amount;
        if outside.is_open.load(Ordering::SeqCst) { Ok(()) } else { Err("closed".into()) }
    }
}

#[derive(Serialize, Deserialize)]
enum Order {
    /// Sends each amount to the purse `to`.
    Give(Vec<i64>),
    /// Sets an alarm in this many seconds, which adds 100.
    Remind(u64),
    Delete,
    Read,
}

#[derive(Serialize, Deserialize)]
struct Pay(i64);

handles!(Purse { Order, Pay });

impl Entity for Purse {
    const NAME: &'static str = "purse";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> Result<(), BoxError> {
        Ok(self.credit(100, ctx).await?)
    }

    async fn declined(&mut self, declined: Declined, ctx: &mut Context) -> Result<(), BoxError> {
        let Pay(amount) = declined.decode::<Self, Pay>()?;
        Ok(self.credit(amount, ctx).await?)
    }
}

impl Handle<Order> for Purse {
    type Reply = i64;

    async fn handle(&mut self, order: Order, ctx: &mut Context) -> i64 {
        match order {
            Order::Give(amounts) => {
                for amount in amounts {
                    self.balance -= amount;
                    ctx.send::<Self>("to", Pay(amount));
                }
            }
            Order::Remind(seconds) => ctx.set_alarm("interest", ctx.now() + Duration::from_secs(seconds)),
            Order::Delete => ctx.delete(),
            Order::Read => {}
        }
        self.balance
    }
}

impl Handle<Pay> for Purse {
    type Reply = Result<(), String>;

    async fn handle(&mut self, Pay(amount): Pay, ctx: &mut Context) -> Self::Reply {
        self.credit(amount, ctx).await
    }
}

/// A time of day that stands still, so that only an operator ends a backoff.
#[derive(Debug, Default)]
struct StoppedClock(AtomicUsize);

impl Clock for StoppedClock {
    fn now(&self) -> SystemTime {
        SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000 + self.0.load(Ordering::SeqCst) as u64)
    }

    fn uptime(&self) -> Duration {
        SystemClock.uptime()
    }
}

struct Bank {
    world: World,
    inspector: Inspector,
    outside: Arc<Outside>,
    clock: Arc<StoppedClock>,
}

impl Bank {
    async fn new() -> Self {
        let world = World::new().await;
        let clock = Arc::new(StoppedClock::default());
        Self { inspector: world.inspector().clock(clock.clone()), world, outside: Arc::default(), clock }
    }

    async fn node(&mut self, name: &str) -> Node {
        self.node_with(name, EntityOptions::default().shards(4)).await
    }

    async fn node_with(&mut self, name: &str, options: EntityOptions) -> Node {
        let options = options.handler_timeout(2 * TIMEOUT).resource(self.outside.clone());
        let clock: Arc<dyn Clock> = self.clock.clone();
        self.world
            .node_with(name, |registrations| registrations.entity::<Purse>(options), |config| config.clock = clock)
            .await
    }

    /// Returns the inspector of a node that may call actors, but is no server.
    async fn agent(&mut self) -> Inspector {
        let agent = self.world.node("agent", |_| ()).await;
        Inspector::new(agent.transport.clone(), Arc::new(self.world.store.clone()))
    }

    fn open(&self) {
        self.outside.is_open.store(true, Ordering::SeqCst);
    }

    fn skip(&self, seconds: usize) {
        self.clock.0.fetch_add(seconds, Ordering::SeqCst);
    }

    async fn list(&self, filter: PendingFilter) -> Vec<PendingWork> {
        let page = self.inspector.pending(&filter, None, PAGE_KEYS_MAX).await.expect("a page");
        assert_eq!(page.next, None);
        page.items
    }

    async fn repair(&self, work: &PendingWork, repair: Repair) -> Result<(), InspectError> {
        self.inspector.repair(&work.name, &work.key, work.id, repair).await
    }
}

fn all() -> PendingFilter {
    PendingFilter::default()
}

async fn order(node: &Node, key: &str, order: Order) -> i64 {
    node.actors.get::<Purse>(key).ask(order).timeout(TIMEOUT).await.expect("a reply")
}

async fn until_balance(node: &Node, key: &str, balance: i64) {
    Poller::new(TIMEOUT, 2).until_async("the balance", async || order(node, key, Order::Read).await == balance).await;
}

/// Returns the numbers of failing sends, blocked sends and failing alarms.
fn gauges(node: &Node) -> [u64; 3] {
    let report = node.host.report().actors.remove(0);
    [report.failing_sends, report.blocked_sends, report.failing_alarms]
}

#[track_caller]
fn assert_error<T: std::fmt::Debug>(result: Result<T, InspectError>, expected: &str) {
    let error = result.expect_err("refused");
    assert!(error.to_string().contains(expected), "{error}");
}
