//! What a slow handler, and the other keys of its shard, experience while the shard moves.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::world::{Node, TIMEOUT, World, until};
use crate::host::drain::AwaitHandlers;
use crate::table::shard_of;
use crate::wire::{HOST_PATH, Refusal};
use crate::*;

/// A payment provider that answers when the test lets it.
#[derive(Clone, Default)]
struct Provider {
    requests: watch::Sender<usize>,
    is_answering: watch::Sender<bool>,
}

#[derive(Default, Serialize, Deserialize)]
struct Order {
    payments: u32,
}

/// Each replies with the number of payments.
#[derive(Serialize, Deserialize)]
enum Do {
    Read,
    PayInAlarm,
    PayAndRead(String),
}

handles!(Order { Do });

impl Order {
    async fn pay(&mut self, ctx: &mut Context) {
        let provider = ctx.resource::<Provider>().expect("the provider").clone();
        provider.requests.send_modify(|requests| *requests += 1);
        drop(provider.is_answering.subscribe().wait_for(|is_answering| *is_answering).await);
        self.payments += 1;
    }
}

impl Entity for Order {
    const NAME: &'static str = "order";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> Result<(), BoxError> {
        self.pay(ctx).await;
        Ok(())
    }
}

impl Handle<Do> for Order {
    type Reply = u32;

    async fn handle(&mut self, message: Do, ctx: &mut Context) -> u32 {
        match message {
            Do::Read => {}
            Do::PayInAlarm => ctx.set_alarm("pay", ctx.now()),
            Do::PayAndRead(other) => {
                self.pay(ctx).await;
                ctx.get::<Order>(other).ask(Do::Read).await.expect("the other order is available");
            }
        }
        self.payments
    }
}

async fn start(world: &mut World, name: &str, provider: &Provider, grace: Duration) -> Node {
    let options = EntityOptions::default().shards(2).handler_timeout(TIMEOUT * 2).resource(provider.clone());
    world.node_with(name, |registrations| registrations.entity::<Order>(options), |config| config.grace = grace).await
}

/// Returns the `index`th key of a shard.
fn key(shard: u16, index: usize) -> String {
    (0..100).map(|number| format!("k{number}")).filter(|key| shard_of(key, 2) == shard).nth(index).expect("a key")
}

async fn ask(node: &Node, key: &str, message: Do) -> Result<u32, CallError> {
    node.actors.get::<Order>(key).ask(message).timeout(TIMEOUT).await
}

/// Waits until calls to a busy key are left to its next host.
async fn until_moving(node: &Node, key: &str) {
    let order = node.actors.get::<Order>(key);
    loop {
        let error = order.ask(Do::Read).timeout(Duration::from_millis(100)).await.expect_err("it is busy");
        if error.to_string().contains("moving to another node") {
            return;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rebalance_waits_for_an_alarm_serves_other_keys_and_begins_no_further_alarm() {
    let mut world = World::new().await;
    let provider = Provider::default();
    let first = start(&mut world, "a", &provider, TIMEOUT).await;
    assert_eq!(ask(&first, &key(0, 0), Do::PayInAlarm).await, Ok(0));
    until(|| *provider.requests.borrow() == 1).await;

    let next_provider = Provider::default();
    let second = start(&mut world, "b", &next_provider, TIMEOUT).await;
    until_moving(&first, &key(0, 0)).await;
    assert_eq!(ask(&second, &key(0, 1), Do::PayInAlarm).await, Ok(0));
    assert!(second.actors.shards().iter().all(|shard| shard.node == "a"));

    provider.is_answering.send_replace(true);
    until(|| *next_provider.requests.borrow() == 1).await;
    assert_eq!(ask(&second, &key(0, 0), Do::Read).await, Ok(1));
    assert_eq!(*provider.requests.borrow(), 1);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_on_a_sole_host_can_call_other_shards_during_the_drain() {
    let mut world = World::new().await;
    let provider = Provider::default();
    let node = start(&mut world, "a", &provider, TIMEOUT).await;
    let slow = key(0, 0);

    let answer = async {
        until_moving(&node, &slow).await;
        provider.is_answering.send_replace(true);
    };
    let drain = async {
        until(|| *provider.requests.borrow() == 1).await;
        tokio::join!(node.host.drain(), answer);
    };
    assert_eq!(tokio::join!(ask(&node, &slow, Do::PayAndRead(key(1, 0))), drain).0, Ok(1));
    assert!(node.actors.shards().is_empty());
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_that_outlasts_the_grace_period_is_stopped_and_its_shard_released() {
    let mut world = World::new().await;
    let provider = Provider::default();
    let node = start(&mut world, "a", &provider, Duration::from_millis(100)).await;
    let slow = key(0, 0);

    let drain = async {
        until(|| *provider.requests.borrow() == 1).await;
        node.host.drain().await;
    };
    let (reply, ()) = tokio::join!(ask(&node, &slow, Do::PayAndRead(key(1, 0))), drain);
    assert!(matches!(reply, Err(CallError::Exited { .. })), "{reply:?}");
    assert!(node.actors.shards().is_empty());
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_server_may_wait_for_the_handlers_of_a_host() {
    let mut world = World::new().await;
    let _host = start(&mut world, "a", &Provider::default(), TIMEOUT).await;
    let agent = world.caller("agent").await;
    until(|| agent.transport.is_connected("a")).await;

    let refused = agent.transport.ask("a", HOST_PATH, &AwaitHandlers, TIMEOUT).await.expect("a reply");
    assert_eq!(refused, Err(Refusal::Failed("node agent is not a server".into())));
    assert_eq!(world.transports[0].ask("a", HOST_PATH, &AwaitHandlers, TIMEOUT).await.expect("a reply"), Ok(()));
    world.end().await;
}
