//! Scenarios with a known outcome, and planted bugs that the invariants must find.

use futures::future::join_all;
use phalanx_sharding::CALL_TIMEOUT;
use phalanx_store::{Consistency, RangeRequest, ServerId, Store, Txn};

use super::journal::AlarmChange;
use super::*;
use crate::Plan;
use crate::invariants::alarms::every_alarm_has_its_effect;
use crate::invariants::events::every_event_arrives;
use crate::invariants::instances::every_key_answers;
use crate::nodes::NODE_IDS;
use crate::servers::name;

pub const SERVER: ServerId = 1;
pub const SECOND: Duration = Duration::from_secs(1);

/// Runs a scenario on one server and some nodes, without clients. Returns the violations.
pub fn scenario(nodes: u64, configure: impl FnOnce(&Program), play: impl AsyncFnOnce(&World, &Program)) -> String {
    let run = async {
        let world = World::new(&Plan { nodes, actors: true, ..Plan::new(1, Duration::ZERO) }).unwrap();
        let program = world.program().unwrap();
        *program.wallets.lock() = None;
        configure(program);

        crate::found(&world, 1).await.unwrap();
        for node in 1..=nodes {
            world.start_again(NODE_IDS + node).await.unwrap();
        }
        // The shards spread over the machines in the meantime.
        sleep(SECOND).await;
        every_key_answers(&world).await.unwrap();

        play(&world, program).await;
        world.end().await;
        world.invariants.lock().check().0.join("\n")
    };
    crate::runtime(1, || ()).unwrap().block_on(crate::locally(run))
}

/// Changes every journal through the server.
async fn change_all(program: &Program, alarm: AlarmChange) {
    for key in journal::KEYS {
        assert!(program.send("s1", program.new_call(key, alarm), CALL_TIMEOUT).await);
    }
}

/// Returns the machine that has the singleton, and the other of two.
fn holder_and_other(program: &Program) -> (ServerId, ServerId) {
    let shards = program.process("s1").unwrap().actors.shards();
    let is_on_server = shards.iter().any(|shard| shard.name == SINGLETON && shard.node == "s1");
    if is_on_server { (SERVER, NODE_IDS + 1) } else { (NODE_IDS + 1, SERVER) }
}

pub fn assert_has(broken: &str, expected: &str) {
    assert!(broken.contains(expected), "{expected:?} is not in {broken:?}");
}

#[test]
fn overdue_timer_does_not_fire_after_a_pause_unless_the_clock_has_missed_it() {
    let pause = async |world: &World, program: &Program, delay: Duration, is_planted: bool| {
        sleep(delay).await;
        let (holder, other) = holder_and_other(program);
        program.pause(&name(holder), 2 * SECOND);
        if is_planted {
            program.process(&name(holder)).unwrap().clock.stand_still(2 * SECOND);
        }

        sleep(SECOND).await;
        assert_eq!(holder_and_other(program).0, other);
        sleep(2 * SECOND).await;
        every_key_answers(world).await.unwrap();
    };

    let run = |schedule: u32, is_planted: bool| {
        // The moment of a boot seeds the order in which its actors take turns.
        let configure = |program: &Program| (0..schedule).for_each(|_| _ = program.notes.moment());
        scenario(1, configure, async |world, program| pause(world, program, TICK * schedule, is_planted).await)
    };

    // After the pause, the timer races with the stop of its actor. The clock matters only where the timer wins.
    let schedule = (1..=8).find(|schedule| run(*schedule, true).contains("singleton begins a timer on"));
    assert_eq!(run(schedule.expect("the planted bug is detected"), false), "");
}

#[test]
fn suspend_stops_the_callbacks_until_a_renewal_unless_the_clock_has_missed_it() {
    let broken = scenario(
        1,
        |_| (),
        async |world, program| {
            // All keys move to the node, which needs the network for its lease.
            program.drain("s1").await;
            every_key_answers(world).await.unwrap();

            // The node's timers notice nothing, so the same instances go on.
            let activations = world.counts()["activations"];
            crate::faults::suspend(world, NODE_IDS + 1, 60 * SECOND, SECOND / 10);
            sleep(SECOND / 2).await;
            let (_, actors) = &program.callers()[0];
            program.increment(actors, SINGLETON, SECOND).await.unwrap();
            assert_eq!(world.counts()["activations"], activations);
            assert_eq!(world.invariants.lock().callbacks.broken, [""; 0]);

            world.invariants.lock().callbacks.overslept("n1", (world.elapsed() + SECOND).as_millis());
            sleep(SECOND / 10).await;
        },
    );
    assert_has(&broken, "singleton begins a timer on n1, which has slept through its lease");
}

#[test]
fn entity_that_forgets_its_receipts_is_detected() {
    let broken = scenario(
        1,
        |program| *program.window.lock() = Duration::from_millis(10),
        async |_, program| {
            let call = program.new_call("j1", AlarmChange::None);
            assert!(program.send("s1", call, CALL_TIMEOUT).await);
            sleep(SECOND / 10).await;
            assert!(program.send("n1", call, CALL_TIMEOUT).await);
        },
    );
    assert_has(&broken, "of j1 gets 2, and got 1 before");
}

#[test]
fn store_that_loses_the_wakes_of_idle_entities_is_detected() {
    let broken = scenario(
        1,
        |_| (),
        async |world, program| {
            change_all(program, AlarmChange::Set(world.elapsed() + 2 * SECOND)).await;

            let (_, store) = world.servers.running().pop().unwrap();
            let records = store.range(RangeRequest::prefix(RECORDS), Consistency::Local).await.unwrap().kvs;
            for wake in records.iter().filter(|record| record.key.contains("/wakes/")) {
                store.txn(Txn::delete(&*wake.key)).await.unwrap();
            }
            world.crash(NODE_IDS + 1).await;
            every_alarm_has_its_effect(world).await;
        },
    );
    assert_has(&broken, "never fires");
}

#[test]
fn subscriber_learns_of_the_events_of_a_machine_that_it_never_reaches_again() {
    let subscriber = NODE_IDS + 1;
    let publisher = NODE_IDS + 2;
    let broken = scenario(
        2,
        |_| (),
        async |world, program| {
            // The subscriber sees the publisher's session, but has no pipe to it.
            world.crash(publisher).await;
            world.servers.weather.split(&[subscriber, publisher], |id| id == subscriber);
            world.start_again(publisher).await.unwrap();
            sleep(2 * SECOND).await;
            change_all(program, AlarmChange::None).await;
            world.crash(publisher).await;
            every_event_arrives(world).await.unwrap();
        },
    );
    assert_eq!(broken, "");
}

#[test]
fn subscriber_learns_of_the_events_of_a_save_that_outlasts_a_handover() {
    let broken = scenario(
        1,
        |_| (),
        async |world, program| {
            // A handover waits for 5 s.
            world.servers.slow_disk(SERVER, 6 * SECOND);
            let calls =
                journal::KEYS.map(|key| program.send("s1", program.new_call(key, AlarmChange::None), CALL_TIMEOUT));
            let handover = async {
                sleep(SECOND / 10).await;
                world.servers.heal_disks();
                program.drain("s1").await;
            };

            let (acknowledged, ()) = tokio::join!(join_all(calls), handover);
            assert!(!acknowledged.contains(&false));
            every_event_arrives(world).await.unwrap();
        },
    );
    assert_eq!(broken, "");
}

/// Otherwise tokio draws its own random numbers.
#[cfg(tokio_unstable)]
#[test]
fn seed_reproduces_calls_alarms_and_a_pause() {
    let run = || {
        crate::runtime(1, || ()).unwrap().block_on(crate::locally(async {
            let world = Arc::new(World::new(&Plan { nodes: 1, actors: true, ..Plan::new(1, Duration::ZERO) }).unwrap());
            crate::found(&world, 1).await.unwrap();
            crate::populate(&world, 1).await.unwrap();

            sleep(SECOND / 2).await;
            world.program().unwrap().pause("n1", SECOND);
            sleep(SECOND * 3 / 2).await;

            world.end().await;
            (world.invariants.lock().instances.fingerprint, world.counts())
        }))
    };
    assert_eq!(run(), run());
}
