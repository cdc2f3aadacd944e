//! Sends that are declined, repeated or too many, and what their handlers can know about them.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::future::join_all;
use parking_lot::Mutex;
use phalanx_actors::Trace;
use phalanx_test_support::Poller;
use serde::{Deserialize, Serialize};

use super::world::{Node, TIMEOUT, World, until};
use crate::*;

/// The attempt and the request ID of each run that a handler has noted.
type Runs = Arc<Mutex<Vec<(u32, String)>>>;

#[derive(Default, Serialize, Deserialize)]
struct Account {
    cents: i64,
    refunds: Vec<DeclineReason>,
    trace: Option<Trace>,
}

/// Pays a cent for each entry.
#[derive(Serialize, Deserialize)]
struct Pay(Vec<(String, Credit)>);

/// Tells the receiver what to do.
#[derive(Clone, Serialize, Deserialize)]
enum Credit {
    Accept(String),
    Decline,
    DeclineWithoutError,
    /// The sender fails to take it back.
    DeclineUnexpectedly,
    Fail,
    GiveUpAtThird,
    SetAlarm,
}

handles!(Account { Pay, Credit });

impl Entity for Account {
    const NAME: &'static str = "account";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> Result<(), BoxError> {
        Ok(fail_twice(ctx)?)
    }

    async fn declined(&mut self, declined: Declined, _: &mut Context) -> Result<(), BoxError> {
        self.cents += 1;
        self.refunds.push(declined.reason().clone());

        assert!(declined.decode::<Self, Pay>().is_err());
        match declined.decode::<Self, Credit>()? {
            Credit::DeclineUnexpectedly => Err("unexpected".into()),
            _ => Ok(()),
        }
    }
}

impl Handle<Pay> for Account {
    type Reply = ();

    async fn handle(&mut self, Pay(credits): Pay, ctx: &mut Context) {
        for (to, credit) in credits {
            self.cents -= 1;
            ctx.send::<Self>(to, credit);
        }
    }
}

impl Handle<Credit> for Account {
    type Reply = Result<(), String>;

    async fn handle(&mut self, credit: Credit, ctx: &mut Context) -> Self::Reply {
        self.cents += 1;
        self.trace = Trace::current();

        match credit {
            Credit::Accept(_) => {}
            Credit::Decline | Credit::DeclineUnexpectedly => return Err(ctx.decline("closed").into()),
            Credit::DeclineWithoutError => _ = ctx.decline("closed"),
            Credit::Fail => return Err("later".into()),
            Credit::GiveUpAtThird => return fail_twice(ctx).and_then(|()| Err(ctx.decline("enough").into())),
            Credit::SetAlarm => ctx.set_alarm("now", ctx.now()),
        }
        Ok(())
    }
}

fn fail_twice(ctx: &Context) -> Result<(), String> {
    ctx.resource::<Runs>().expect("registered").lock().push((ctx.attempt(), ctx.request_id()));
    match ctx.attempt() {
        1 => Err("later".into()),
        2 => panic!("planned"),
        _ => Ok(()),
    }
}

async fn start() -> (World, Node, Runs) {
    let mut world = World::new().await;
    let runs = Runs::default();
    let options = EntityOptions::default().shards(4).outbox_limit(50_000).resource(runs.clone());
    let node = world.node("a", |registrations| registrations.entity::<Account>(options)).await;
    (world, node, runs)
}

fn pay<K: ToString>(node: &Node, credits: impl IntoIterator<Item = (K, Credit)>) -> Ask<()> {
    let credits = credits.into_iter().map(|(to, credit)| (to.to_string(), credit));
    node.actors.get::<Account>("payer").ask(Pay(credits.collect())).timeout(TIMEOUT)
}

fn accepted(bytes: usize) -> Credit {
    Credit::Accept("x".repeat(bytes))
}

async fn with_cents(node: &Node, key: &str, cents: i64) -> Account {
    let saved = async || node.actors.get::<Account>(key).saved().await.expect("read").unwrap_or_default();
    Poller::new(TIMEOUT, 2).until_async("the balance", async || saved().await.cents == cents).await;
    saved().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_declined_send_is_refunded_once_and_holds_up_nothing() {
    let (world, node, _) = start().await;
    let credits = [Credit::Decline, accepted(0), Credit::DeclineUnexpectedly, accepted(0)];
    pay(&node, credits.map(|credit| ("to", credit))).await.expect("paid");

    let is_reported = |failure: &EntityFailure| failure.description.contains("cannot take back its declined Credit");
    until(|| node.host.report().failures.iter().any(is_reported)).await;
    until(|| world.stored("parts") == 1).await;

    with_cents(&node, "to", 2).await;
    assert_eq!(with_cents(&node, "payer", -3).await.refunds, [DeclineReason::Receiver("closed".into())]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_declined_call_gets_its_reply_and_a_decline_needs_an_error() {
    let (world, node, _) = start().await;
    let account = node.actors.get::<Account>("k");

    assert_eq!(account.ask(Credit::Decline).await, Ok(Err("closed".into())));
    let error = account.ask(Credit::DeclineWithoutError).await.expect_err("refused");
    assert!(error.to_string().contains("must then return an `Err`"), "{error}");
    assert_eq!(world.stored("state"), 0);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_receiver_does_not_stop_the_others() {
    let (world, node, _) = start().await;
    pay(&node, [("stuck", Credit::Fail), ("stuck", accepted(49_000))]).await.expect("paid");
    for _ in 0..3 {
        pay(&node, ["stuck", "healthy"].map(|to| (to, accepted(1_000)))).await.expect("paid");
    }

    let refused = pay(&node, [("stuck", accepted(1_000)), ("stuck", Credit::DeclineUnexpectedly)]).await;
    let error = refused.expect_err("a message that is not taken back must not be lost");
    assert!(error.to_string().contains(r#"are waiting for the entity account "stuck""#), "{error}");

    with_cents(&node, "healthy", 3).await;
    assert_eq!(with_cents(&node, "payer", -5).await.refunds, vec![DeclineReason::Full; 3]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sends_and_alarms_count_their_attempts_under_one_id() {
    let (world, node, runs) = start().await;
    let mut ids = BTreeSet::new();

    for credit in [Credit::GiveUpAtThird, Credit::GiveUpAtThird, Credit::SetAlarm, Credit::SetAlarm] {
        pay(&node, [(ids.len(), credit)]).await.expect("paid");
        let has_ended = || {
            world.clock.time_of_day.fetch_add(1, Ordering::SeqCst);
            runs.lock().len() >= 3
        };
        Poller::new(TIMEOUT, 100).until("three attempts", has_ended).await;

        let runs = std::mem::take(&mut *runs.lock());
        assert_eq!(runs, [1, 2, 3].map(|attempt| (attempt, runs[0].1.clone())));
        assert!(ids.insert(runs[0].1.clone()));
    }
    with_cents(&node, "payer", -2).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_send_is_handled_in_the_trace_of_its_own_request() {
    let (world, node, _) = start().await;
    let traces = Vec::from_iter((0..20).map(|key| (key.to_string(), (key % 2 == 0).then(Trace::root))));
    join_all(traces.iter().map(|(key, trace)| Trace::replace_async(*trace, pay(&node, [(key, accepted(0))])))).await;

    for (key, trace) in traces {
        assert_eq!(with_cents(&node, &key, 1).await.trace, trace);
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handler_sends_more_than_one_write_holds() {
    let (world, node, _) = start().await;
    pay(&node, (0..300).map(|key| (key, accepted(12_000)))).await.expect("paid");

    until(|| ["state", "parts"].map(|folder| world.stored(folder)) == [301, 0]).await;
    for key in 0..300 {
        with_cents(&node, &key.to_string(), 1).await;
    }
    world.end().await;
}
