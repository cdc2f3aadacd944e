//! Handlers as transactions: rollbacks, sends, nested calls, shared saves, and keys that misbehave.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::future::join_all;
use phalanx_test_support::Poller;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use self::Step::*;
use super::world::{Node, TIMEOUT, World, until};
use crate::*;

/// What a test shares with its handlers.
#[derive(Default)]
struct Outside {
    is_open: watch::Sender<bool>,
    visits: AtomicUsize,
}

impl Outside {
    fn visits(&self) -> usize {
        self.visits.load(Ordering::SeqCst)
    }
}

#[derive(Default, Serialize, Deserialize)]
struct Log {
    entries: Vec<u32>,
    #[serde(default)]
    alarm: Vec<Step>,
}

#[derive(Serialize, Deserialize)]
struct Run(Vec<Step>);

#[derive(Clone, Serialize, Deserialize)]
enum Step {
    Push(u32),
    SendTo(String, Vec<Step>),
    TellTo(String, Vec<Step>),
    AskOf(String, Vec<Step>),
    /// Sets an alarm for now, which runs these steps.
    Later(Vec<Step>),
    Again,
    Publish,
    Delete,
    Carry(HashSet<String>),
    FailIfClosed,
    WaitIfClosed,
    Panic,
    /// Tells another entity what it cannot decode.
    TellNonsense,
    #[serde(skip_deserializing)]
    Nonsense,
}

#[derive(Serialize, Deserialize)]
struct Count(String);

handles!(Log { Run, self::Count });

impl Entity for Log {
    const NAME: &'static str = "log";

    async fn alarm(&mut self, _: &str, ctx: &mut Context) -> Result<(), BoxError> {
        Ok(self.handle(Run(self.alarm.clone()), ctx).await?)
    }
}

impl Handle<Run> for Log {
    type Reply = Result<(), String>;

    async fn handle(&mut self, Run(steps): Run, ctx: &mut Context) -> Self::Reply {
        let outside = ctx.resource::<Arc<Outside>>().expect("registered").clone();
        for step in steps {
            let is_open = *outside.is_open.borrow();
            outside.visits.fetch_add(matches!(step, FailIfClosed | WaitIfClosed).into(), Ordering::SeqCst);
            match step {
                Push(entry) => self.entries.push(entry),
                SendTo(key, steps) => ctx.send::<Log>(key, Run(steps)),
                TellTo(key, steps) => ctx.get::<Log>(key).tell(Run(steps)).await.expect("queued"),
                AskOf(key, steps) => ctx.get::<Log>(key).ask(Run(steps)).await.map_err(|error| error.to_string())??,
                Later(steps) => {
                    self.alarm = steps;
                    ctx.set_alarm("later", ctx.now());
                }
                Again => ctx.set_alarm("later", ctx.now()),
                Publish => ctx.publish(ctx.key(), &self.entries),
                Delete => ctx.delete(),
                FailIfClosed if !is_open => return Err("closed".into()),
                FailIfClosed | Carry(_) => {}
                WaitIfClosed => drop(outside.is_open.subscribe().wait_for(|is_open| *is_open).await),
                Panic | Nonsense => panic!("planned"),
                TellNonsense => drop(ctx.get::<Log>("to").tell(Run(vec![Nonsense])).await),
            }
        }
        Ok(())
    }
}

impl Handle<Count> for Log {
    type Reply = BTreeMap<String, u32>;

    async fn handle(&mut self, Count(word): Count, _: &mut Context) -> Self::Reply {
        self.entries.push(0);
        [(word, 1)].into()
    }
}

async fn host(world: &mut World, name: &str, outside: &Arc<Outside>) -> Node {
    let options = EntityOptions::default().shards(4).handler_timeout(2 * TIMEOUT).resource(outside.clone());
    world.node(name, |registrations| registrations.entity::<Log>(options)).await
}

async fn start() -> (World, Node, Arc<Outside>) {
    let mut world = World::new().await;
    let outside = Arc::default();
    let node = host(&mut world, "a", &outside).await;
    (world, node, outside)
}

impl Node {
    fn steps(&self, key: &str, steps: impl Into<Vec<Step>>) -> Ask<Result<(), String>> {
        self.actors.get::<Log>(key).ask(Run(steps.into())).timeout(TIMEOUT)
    }

    async fn succeed(&self, key: &str, steps: impl Into<Vec<Step>>) {
        assert_eq!(self.steps(key, steps).await, Ok(Ok(())));
    }

    async fn entries(&self, key: &str) -> Vec<u32> {
        self.actors.get::<Log>(key).saved().await.expect("read").unwrap_or_default().entries
    }

    async fn until_entries(&self, key: &str, expected: &[u32]) {
        Poller::new(TIMEOUT, 2)
            .until_async("the entries", async || self.entries(key).await.len() >= expected.len())
            .await;
        assert_eq!(self.entries(key).await, expected);
    }

    fn reports(&self, text: &str) -> bool {
        self.host.report().failures.iter().any(|failure| failure.description.contains(text))
    }

    async fn skip(&self, world: &World, seconds: u64) {
        world.clock.time_of_day.fetch_add(seconds, Ordering::SeqCst);
        self.actors.catch_up(&["log".into()], world.clock.now()).await.expect("caught up");
    }
}

fn send(key: &str, entry: u32) -> Step {
    SendTo(key.into(), vec![Push(entry)])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_error_rolls_back_state_alarms_events_sends_and_a_deletion() {
    let (world, node, _) = start().await;
    let mut events = node.actors.subscribe::<Vec<u32>>("k").await.expect("subscribed");
    node.succeed("k", [Push(1)]).await;

    let told = TellTo("to".into(), vec![Push(2)]);
    let failing = [Push(2), Later(vec![Push(2)]), Publish, send("to", 2), told, Delete, FailIfClosed];
    assert_eq!(node.steps("k", failing).await, Ok(Err("closed".into())));
    assert!(world.inspector().read("log", "k").await.expect("saved").alarms.is_empty());

    node.succeed("k", [Push(3), Publish, send("to", 3), TellTo("to".into(), vec![Push(4)])]).await;
    node.until_entries("to", &[3, 4]).await;
    assert_eq!(events.recv().await, Ok(vec![1, 3]));

    node.actors.get::<Log>("k").ask(Count("Err".into())).await.expect("a reply");
    assert_eq!(node.entries("k").await, [1, 3, 0], "a map that looks like an error is none");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_fails_for_days_has_its_changes_and_calls_once() {
    let (world, node, outside) = start().await;
    let ask = AskOf("to".into(), vec![Push(7)]);
    node.succeed("k", [Later(vec![Push(10), ask.clone(), ask, FailIfClosed])]).await;

    for attempts in 1..=4 {
        until(|| outside.visits() >= attempts).await;
        node.skip(&world, 86_400).await;
        node.succeed("k", [Again]).await;
    }
    outside.is_open.send_replace(true);
    node.skip(&world, 300).await;
    node.until_entries("k", &[10]).await;

    let twice = node.entries("to").await;
    assert_eq!(twice, [7, 7]);
    node.succeed("k", [Again]).await;
    node.until_entries("to", &twice.repeat(2)).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_retry_of_a_call_does_not_repeat_its_nested_call() {
    let (mut world, first, outside) = start().await;
    let caller = world.node("caller", |_| ()).await;
    let transfer = caller.steps("k", [AskOf("to".into(), vec![Push(1)]), Push(2), WaitIfClosed]).idempotency_key(1);
    let transfer = tokio::spawn(transfer);
    until(|| outside.visits() == 1).await;
    assert_eq!(caller.entries("k").await, [0; 0], "a read does not wait for the handler");

    first.host.stop().await;
    outside.is_open.send_replace(true);
    let _second = host(&mut world, "b", &outside).await;
    assert_eq!(transfer.await.expect("no panic"), Ok(Ok(())));
    assert_eq!([caller.entries("to").await, caller.entries("k").await], [[1], [2]]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_rejected_send_is_reported_holds_up_only_its_pair_and_leaves_nothing_behind() {
    let (mut world, node, outside) = start().await;
    let rejected = SendTo("to".into(), vec![Push(1), FailIfClosed]);
    node.succeed("k", [send("to", 0), rejected, send("other", 9)]).await;
    node.succeed("k", (2..300).map(|entry| send("to", entry)).chain([Delete]).collect::<Vec<_>>()).await;

    until(|| node.reports(r#""k" cannot deliver Run to the entity log "to", and keeps trying: its handler has"#)).await;
    node.until_entries("other", &[9]).await;
    assert_eq!(node.entries("to").await, [0]);

    node.host.stop().await;
    outside.is_open.send_replace(true);
    let node = host(&mut world, "b", &outside).await;
    node.skip(&world, 86_400).await;
    node.until_entries("to", &Vec::from_iter(0..300)).await;

    let is_tidy = async || {
        node.skip(&world, 100).await;
        ["state", "parts", "wakes"].map(|folder| world.stored(folder)) == [2, 0, 0]
    };
    Poller::new(TIMEOUT, 2).until_async("only the receivers' state", is_tidy).await;
    assert_eq!(node.entries("other").await, [9]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_saved_of_a_handler_whose_send_or_alarm_cannot_be() {
    let (world, node, _) = start().await;
    let large = SendTo("to".into(), vec![Carry(["x".repeat(2 << 20)].into())]);
    let cases = [
        ([Push(1), large], "and the limit is 1572864; split it"),
        ([Push(1), send(&"k".repeat(129), 1)], "the key has 129 bytes"),
        ([Push(1), TellNonsense], "unknown variant `Nonsense`"),
        ([Delete, Again], "is set after `ctx.delete()`"),
    ];

    for (steps, expected) in cases {
        let error = node.steps("k", steps).await.expect_err("refused");
        assert!(matches!(error, CallError::NotSaved { .. }) && error.to_string().contains(expected), "{error}");
    }
    assert_eq!(world.stored("state"), 0);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_belongs_to_one_request() {
    let (world, node, _) = start().await;
    let unordered = || Carry((0..20).map(|number| number.to_string()).collect());
    for _ in 0..2 {
        assert_eq!(node.steps("k", [Push(1), Push(2), unordered()]).idempotency_key(1).await, Ok(Ok(())));
    }

    for key in ["1", ""] {
        let refused = node.steps("k", [Push(2), Push(1), unordered()]).idempotency_key(key).await;
        assert!(matches!(refused, Err(CallError::BadMessage { .. })), "{refused:?}");
    }
    assert_eq!(node.entries("k").await, [1, 2]);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn queued_calls_share_saves_but_not_failures() {
    let (world, node, _) = start().await;
    let calls = (0..300).map(|entry| match entry % 50 {
        10 => node.steps("k", [Push(entry), Panic]),
        20 => node.steps("k", [Push(entry), FailIfClosed]),
        _ => node.steps("k", [Push(entry)]),
    });
    let replies = join_all(calls).await;

    let expected = Vec::from_iter((0..300).filter(|entry| ![10, 20].contains(&(entry % 50))));
    assert_eq!(Vec::from_iter((0..300).filter(|entry| replies[*entry as usize] == Ok(Ok(())))), expected);
    let mut entries = node.entries("k").await;
    entries.sort_unstable();
    assert_eq!(entries, expected);
    assert!(node.host.report().actors[0].saves_total < expected.len() as u64);
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_that_is_always_due_alternates_with_calls() {
    let (world, node, outside) = start().await;
    outside.is_open.send_replace(true);
    for visits in 1..=20 {
        node.succeed("k", [Later(vec![WaitIfClosed, Again])]).await;
        until(|| outside.visits() >= visits).await;
        assert!(node.unanswered() <= 3, "a key has one wake, besides what has just been answered");
    }
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_or_a_send_that_no_process_survives_is_named_and_set_aside() {
    let fatal = vec![WaitIfClosed, Push(2)];
    for (step, what) in [(Later(fatal.clone()), "the alarm \"later\""), (SendTo("k".into(), fatal), "Run")] {
        let (mut world, mut node, outside) = start().await;
        node.succeed("k", [step]).await;
        for deaths in 1..=4 {
            until(|| outside.visits() == deaths).await;
            node.host.stop().await;
            world.clock.time_of_day.fetch_add(60, Ordering::SeqCst);
            node = host(&mut world, &format!("n{deaths}"), &outside).await;

            // The sender's delays would add up to minutes.
            let has_moved_on = || {
                world.clock.time_of_day.fetch_add(1, Ordering::SeqCst);
                deaths == 4 || outside.visits() > deaths
            };
            Poller::new(TIMEOUT, 100).until("the next attempt", has_moved_on).await;
        }

        until(|| node.reports(&format!("the entity log \"k\" has set {what} aside"))).await;
        node.succeed("k", [Push(1)]).await;
        assert_eq!(outside.visits(), 4);

        outside.is_open.send_replace(true);
        node.skip(&world, 600).await;
        node.until_entries("k", &[1, 2]).await;
        world.end().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn keys_are_listed_in_order_by_prefix_and_in_pages_for_nodes_with_the_right() {
    let (mut world, node, _) = start().await;
    // Those of one shard exceed what it is asked for at first.
    let crowded = (0..).map(|number| format!("b/{number}")).filter(|key| table::shard_of(key, 4) == 0).take(70);
    let mut all = Vec::from_iter(crowded.chain(["", "a", "b", "b/", "b/\0", "b/z", "c", "ü"].map(String::from)));
    all.sort();
    join_all(all.iter().map(|key| node.succeed(key, [Push(1)]))).await;
    node.succeed("b/gone", [Push(1)]).await;
    node.succeed("b/gone", [Delete]).await;

    for (prefix, limit) in [("", usize::MAX), ("", 1), ("b/", 40), ("none", 5)] {
        let mut listed: Vec<String> = Vec::new();
        loop {
            let page = node.actors.keys::<Log>(prefix, listed.last().map(String::as_str), limit).await.expect("a page");
            listed.extend_from_slice(&page);
            if page.len() != limit {
                break;
            }
        }
        assert_eq!(listed, Vec::from_iter(all.iter().filter(|key| key.starts_with(prefix)).cloned()));
    }

    let outsider = world.caller("outsider").await;
    assert!(matches!(outsider.actors.keys::<Log>("", None, 1).await, Err(CallError::Forbidden { .. })));
    assert!(matches!(outsider.actors.get::<Log>("a").saved().await, Err(CallError::Forbidden { .. })));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_cannot_reach_an_owner_has_a_problem_until_it_can() {
    let (mut world, _owner, _) = start().await;
    let caller = world.node_with("caller", |_| (), |config| config.lease = LEASE_DEFAULT).await;
    caller.succeed("k", []).await;

    caller.transport.faults().cut("a", phalanx_transport::Direction::Both);
    until(|| caller.host.problem() == Some(HostProblem::Unreachable { node: "a".into() })).await;
    caller.transport.faults().heal("a");
    until(|| caller.host.problem().is_none()).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn letters_and_receipts_of_the_third_format_are_read() {
    let letter = |id: u8| {
        let message = b"\x84\xa4name\xa3Run\xa7version\x01\xabversion_min\x01\xa4body\xc4\x08\x91\x81\xa4Push";
        [&[0x92, id], &message[..], &[id]].concat()
    };
    let meta = [
        &b"\xc1\x84\xa7version\x01\xa7letters\x81\x92\xa3log\xa1k\x83\xa5at_ms\x02\xa8failures\x00\xa7letters\x92"[..],
        &letter(1),
        &letter(2),
        b"\xa8receipts\x91\x84\xa2id\xa2/1\xa8until_ms\x01\xa5reply\xc0\xa5cause\x92\x92\xa3log\xa1k\x01",
        b"\xa8suspects\x91\x83\xa4work\x01\xa8attempts\x01\xa5at_ms\x01",
    ];
    let meta = bytes::Bytes::from(meta.concat());
    assert!(rmp_serde::from_slice::<serde::de::IgnoredAny>(&meta).is_err(), "earlier versions refuse it");

    let mut world = World::new().await;
    let shard = wire::ShardToken { kind: "sharded.log".into(), number: table::shard_of("k", 4), token: 1 };
    let record = records::StateRecord { token: 1, write: 1, value: Default::default(), meta, wake_ms: Some(2) };
    let stored =
        [(records::state_key(&shard, "k"), records::encode(&record)), (records::wake_key(&shard, "k", 2), "".into())];
    for (key, value) in stored {
        phalanx_store::Store::txn(&world.store, phalanx_store::Txn::put(key, value)).await.expect("written");
    }

    host(&mut world, "a", &Arc::default()).await.until_entries("k", &[2]).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_handover_does_not_count_against_the_alarm_that_it_cuts_off() {
    let (mut world, node, outside) = start().await;
    node.succeed("k", [Later(vec![WaitIfClosed])]).await;
    until(|| outside.visits() == 1).await;
    node.host.stop().await;

    let node = host(&mut world, "b", &outside).await;
    until(|| outside.visits() == 2).await;
    let is_suspect = async || {
        let range = phalanx_store::RangeRequest::prefix(&records::states_of("sharded.log"));
        let page = phalanx_store::Store::range(&world.store, range, phalanx_store::Consistency::Local).await;
        String::from_utf8_lossy(&page.expect("read").kvs[0].value).contains("suspects")
    };
    assert!(is_suspect().await);

    node.leave().await;
    assert!(!is_suspect().await);
    world.end().await;
}

/// A time of day that stands still, so that no send is repeated.
#[derive(Debug)]
struct Standstill;

impl Clock for Standstill {
    fn now(&self) -> std::time::SystemTime {
        clock::from_ms(1_000)
    }

    fn uptime(&self) -> std::time::Duration {
        clock::SystemClock.uptime()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn many_senders_to_one_key_need_no_retry_and_a_full_entity_still_answers_sends() {
    let mut world = World::new().await;
    let outside = Arc::<Outside>::default();
    let options = EntityOptions::default().shards(1).outbox_limit(512 << 10).resource(outside.clone());
    let register = |registrations: &mut Registrations| registrations.entity::<Log>(options);
    let node = world.node_with("a", register, |config| config.clock = Arc::new(Standstill)).await;

    let large = || SendTo("to".into(), vec![WaitIfClosed, Carry(["x".repeat(300_000)].into()), Push(1)]);
    node.succeed("full", [large()]).await;
    assert!(matches!(node.steps("full", [large()]).await, Err(CallError::NotSaved { .. })));
    node.succeed("k", [SendTo("full".into(), vec![large(), Push(2)])]).await;
    node.until_entries("full", &[2]).await;

    let senders = Vec::from_iter((0..200).map(|number| number.to_string()));
    join_all(senders.iter().map(|key| node.succeed(key, [send("to", 1)]))).await;
    outside.is_open.send_replace(true);
    node.until_entries("to", &[1; 202]).await;
    world.end().await;
}
