//! A state is read whole, or refused without a write.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use phalanx_test_support::Poller;
use serde::{Deserialize, Serialize};

use super::world::{Node, TIMEOUT, World, until};
use crate::records::encode;
use crate::*;

/// Returns the new balance.
#[derive(Serialize, Deserialize)]
struct Earn(u64);

/// Sends 20 points to the card `ada`.
#[derive(Serialize, Deserialize)]
struct Gift;

/// Sets an alarm in a minute, which earns 300 points.
#[derive(Serialize, Deserialize)]
struct Remind;

/// Defines one release of the card. Its first field is the balance.
macro_rules! card {
    ($card:ident, $version:literal, $(#[$attribute:meta])* $balance:ident $(, $($other:tt)*)?) => {
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default)]
        struct $card {
            $(#[$attribute])*
            $balance: u64,
            $($($other)*)?
        }

        handles!($card { Earn, Gift, Remind });

        impl Entity for $card {
            const NAME: &'static str = "card";
            const VERSION: u32 = $version;

            async fn alarm(&mut self, _: &str, _: &mut Context) -> Result<(), BoxError> {
                self.$balance += 300;
                Ok(())
            }
        }

        impl Handle<Earn> for $card {
            type Reply = u64;

            async fn handle(&mut self, Earn(points): Earn, _: &mut Context) -> u64 {
                self.$balance += points;
                self.$balance
            }
        }

        impl Handle<Gift> for $card {
            type Reply = ();

            async fn handle(&mut self, _: Gift, ctx: &mut Context) {
                ctx.send::<Self>("ada", Earn(20));
            }
        }

        impl Handle<Remind> for $card {
            type Reply = ();

            async fn handle(&mut self, _: Remind, ctx: &mut Context) {
                ctx.set_alarm("bonus", ctx.now() + Duration::from_secs(60));
            }
        }
    };
}

card!(Original, 1, points);
card!(Renamed, 1, balance);
card!(Raised, 2, balance);
card!(
    Aliased,
    2,
    #[serde(alias = "points")]
    balance
);
card!(
    Sparse,
    1,
    #[serde(skip_serializing_if = "is_zero")]
    balance
);
card!(Noted, 1, points, #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>);
card!(Tiered, 1, points, #[serde(skip_serializing_if = "Option::is_none")] note: Option<String>, tier: u8);

fn is_zero(points: &u64) -> bool {
    *points == 0
}

const DAY: Duration = Duration::from_secs(86_400);

async fn deploy<E: Entity>(world: &mut World, options: EntityOptions) -> Node {
    let name = format!("n{}", world.transports.len());
    world.node(&name, |registrations| registrations.entity::<E>(options.shards(2))).await
}

/// A node of any release understands these messages.
async fn earn(node: &Node, key: &str, points: u64) -> Result<u64, CallError> {
    node.actors.get::<Original>(key).ask(Earn(points)).timeout(TIMEOUT).await
}

/// Runs a release for one call to `ada`.
async fn earn_with<E: Entity>(world: &mut World, points: u64) -> Result<u64, CallError> {
    let node = deploy::<E>(world, EntityOptions::default()).await;
    let balance = earn(&node, "ada", points).await;
    node.leave().await;
    balance
}

#[track_caller]
fn assert_refused<T>(result: Result<T, CallError>, field: &str) {
    let error = result.err().expect("refused");
    assert!(matches!(error, CallError::Unavailable { .. }), "{error}");
    assert!(error.to_string().contains(&format!("does not read the saved field `{field}`")), "{error}");
}

async fn refused_keys<E: Entity>(node: &Node, after: Option<&str>, limit: usize) -> Vec<String> {
    let refused = node.actors.refused_keys::<E>("", after, limit).await.expect("listed");
    refused.into_iter().map(|refused| refused.key).collect()
}

async fn refuses_without_a_write<E: Entity>(world: &mut World) {
    let node = deploy::<E>(world, EntityOptions::default().expire_after(DAY)).await;
    let card = node.actors.get::<Original>("ada");

    assert_refused(earn(&node, "ada", 1).await, "points");
    assert_refused(card.ask(Earn(1)).idempotency_key("first").timeout(TIMEOUT).await, "points");
    assert_refused(node.actors.get::<E>("ada").saved().await, "points");
    assert_eq!(node.host.report().actors[0].saves_total, 0);
    node.leave().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_renamed_field_is_refused_without_a_write_until_it_has_an_alias() {
    let mut world = World::new().await;
    assert_eq!(earn_with::<Original>(&mut world, 500).await, Ok(500));

    refuses_without_a_write::<Renamed>(&mut world).await;
    refuses_without_a_write::<Sparse>(&mut world).await;
    refuses_without_a_write::<Raised>(&mut world).await;

    let node = deploy::<Aliased>(&mut world, EntityOptions::default()).await;
    assert_eq!(node.actors.get::<Aliased>("ada").ask(Earn(1)).idempotency_key("first").timeout(TIMEOUT).await, Ok(501));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_skipped_field_does_not_look_new_after_a_rollback() {
    let mut world = World::new().await;
    assert_eq!(earn_with::<Tiered>(&mut world, 1).await, Ok(1));
    assert_eq!(earn_with::<Original>(&mut world, 1).await, Ok(2));
    assert_eq!(earn_with::<Noted>(&mut world, 1).await, Ok(3));

    let node = deploy::<Noted>(&mut world, EntityOptions::default()).await;
    assert_eq!(earn(&node, "ada", 1).await, Ok(4));
    assert!(refused_keys::<Noted>(&node, None, 10).await.is_empty());
    let saved = world.inspector().read("card", "ada").await.expect("saved").state;
    assert_eq!(saved, encode(&BTreeMap::from([("points", 4), ("tier", 0)])));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_field_that_an_earlier_writer_skipped_does_not_hide_a_rename() {
    let mut world = World::new().await;
    let node = deploy::<Sparse>(&mut world, EntityOptions::default()).await;
    node.actors.get::<Sparse>("ada").ask(Remind).timeout(TIMEOUT).await.expect("saved");
    node.leave().await;

    assert_eq!(earn_with::<Original>(&mut world, 500).await, Ok(500));
    assert_refused(earn_with::<Sparse>(&mut world, 1).await, "points");
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_alarms_and_sends_of_a_refused_entity_wait_for_code_that_reads_it() {
    let mut world = World::new().await;
    let node = deploy::<Original>(&mut world, EntityOptions::default()).await;
    assert_eq!(earn(&node, "ada", 500).await, Ok(500));
    node.actors.get::<Original>("ada").ask(Remind).timeout(TIMEOUT).await.expect("saved");
    node.leave().await;

    let clock = world.clock.clone();
    let skip = |seconds| clock.time_of_day.fetch_add(seconds, Ordering::SeqCst);
    skip(60);
    let node = deploy::<Renamed>(&mut world, EntityOptions::default()).await;
    node.actors.get::<Renamed>("bob").ask(Gift).timeout(TIMEOUT).await.expect("sent");
    until(|| {
        skip(1);
        let report = node.host.report().actors.remove(0);
        (report.failing_alarms, report.failing_sends) == (1, 1)
    })
    .await;
    node.leave().await;

    let node = deploy::<Aliased>(&mut world, EntityOptions::default()).await;
    let has_all = async || {
        skip(10);
        earn(&node, "ada", 0).await == Ok(820)
    };
    Poller::new(TIMEOUT, 2).until_async("the bonus and the gift", has_all).await;
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_refused_entity_does_not_expire_and_an_operator_can_replace_it() {
    let mut world = World::new().await;
    let node = deploy::<Original>(&mut world, EntityOptions::default().expire_after(DAY)).await;
    assert_eq!(earn(&node, "ada", 500).await, Ok(500));
    node.leave().await;

    let node = deploy::<Renamed>(&mut world, EntityOptions::default().expire_after(DAY)).await;
    assert_refused(earn(&node, "ada", 1).await, "points");
    world.clock.time_of_day.fetch_add(2 * DAY.as_secs(), Ordering::SeqCst);
    assert_refused(earn(&node, "ada", 1).await, "points");

    let inspector = world.inspector();
    let revision = inspector.read("card", "ada").await.expect("saved").revision;
    let state = |name: &str| -> Bytes { encode(&BTreeMap::from([(name, 400)])) };
    let refused = inspector.replace("card", "ada", &revision, state("points")).await.expect_err("still unread");
    assert!(refused.to_string().contains("the saved field `points`"), "{refused}");

    assert_eq!(inspector.replace("card", "ada", &revision, state("balance")).await, Ok(()));
    assert_eq!(earn(&node, "ada", 1).await, Ok(401));
    world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_hosts_nothing_lists_the_keys_that_its_code_would_refuse() {
    #[derive(Default, Serialize, Deserialize)]
    struct Panicking;
    handles!(Panicking {});
    impl Entity for Panicking {
        const NAME: &'static str = "card";
        const VERSION: u32 = 2;

        fn migrate(_: SavedState) -> Result<Self, BoxError> {
            panic!("planned")
        }
    }

    let mut world = World::new().await;
    assert_eq!(earn_with::<Original>(&mut world, 500).await, Ok(500));
    let host = deploy::<Renamed>(&mut world, EntityOptions::default()).await;
    let earned = futures::future::join_all((0..1_100).map(async |key| earn(&host, &format!("{key}"), 1).await)).await;
    assert!(earned.iter().all(Result::is_ok));

    let node = world.node("checker", |_| ()).await;
    let refused = node.actors.refused_keys::<Raised>("", None, 10).await.expect("listed");
    assert!(matches!(&refused[..], [RefusedKey { key, reason }] if key == "ada" && reason.contains("`points`")));
    assert!(refused_keys::<Aliased>(&node, None, 10).await.is_empty());
    assert_eq!(refused_keys::<Original>(&node, Some("0"), 3).await, ["1", "10", "100"]);
    assert_eq!(refused_keys::<Panicking>(&node, Some("999"), 3).await, ["ada"]);
    world.end().await;
}
