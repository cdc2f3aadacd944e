//! Tests joins with scripted errors in virtual time, and with members whose store times out.

use phalanx_security::TokenRole;
use phalanx_store::Consistency;

use super::*;
use crate::member::{Member, MemberError};
use crate::pki::renewal::tests::{World, eventually, token};

const GRACE: Duration = Duration::from_secs(30);

/// Runs a step that takes ten seconds, and fails with each of `errors` before it succeeds. Also returns the number of attempts.
async fn run(grace: Duration, errors: impl IntoIterator<Item = String>) -> (Result<(), String>, u32) {
    let mut errors = errors.into_iter();
    let mut attempts = 0;
    let step = || {
        attempts += 1;
        let result = errors.next().map_or(Ok(()), Err);
        async {
            sleep(Duration::from_secs(10)).await;
            result
        }
    };

    let result = persist(grace, step).await;
    (result, attempts)
}

#[tokio::test(start_paused = true)]
async fn slowness_is_retried_long_after_the_timeout_but_not_forever() {
    let slow = as_slowness(&"no leader");

    assert_eq!(run(GRACE, vec![slow.clone(); 50]).await, (Ok(()), 51));
    assert_eq!(run(Duration::ZERO, vec![slow.clone(); 50]).await, (Ok(()), 51));
    assert_eq!(run(GRACE, std::iter::repeat(slow.clone())).await.0, Err(slow));
}

#[tokio::test(start_paused = true)]
async fn other_errors_end_the_join_even_after_slowness() {
    let dead = || std::iter::repeat("no connection".to_owned());
    let slow_then_dead = || vec![as_slowness(&"no leader"); 5].into_iter().chain(dead());
    let failed = |attempts| (Err("no connection".to_owned()), attempts);

    assert_eq!(run(GRACE, dead()).await, failed(3));
    assert_eq!(run(GRACE, slow_then_dead()).await, failed(5 + 3));
    assert_eq!(run(Duration::ZERO, dead()).await, failed(1));
    assert_eq!(run(Duration::ZERO, slow_then_dead()).await, failed(5 + 1));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_joins_although_the_store_times_out_on_its_request() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let join = token(&n1, TokenRole::Agent, 1).await;
    let server = n1.shared().as_server().expect("a server");

    // Each write takes longer than a request may, so the first attempt has failed when its record appears.
    server.faults.slow_disk(Duration::from_secs(6));
    let recover = async {
        let is_recorded = || async { server.membership().members(Consistency::Local).await.expect("read").len() == 2 };
        eventually("n2 is recorded", is_recorded).await;
        server.faults.slow_disk(Duration::ZERO);
    };
    let (n2, ()) = tokio::join!(world.start("n2", TokenRole::Agent, Some(&join)), recover);

    n2.expect("joins").stop(true).await;
    n1.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_refusal_or_a_dead_majority_is_not_slowness() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let join = token(&n1, TokenRole::Server, 1).await;
    let n2 = world.start("n2", TokenRole::Server, Some(&join)).await.expect("joins");
    let store = &n1.shared().as_server().expect("a server").store;
    let transport = &n1.shared().transport;
    let is_slow = |error: MembershipError| is_slowness(&explain(&error, store, transport));

    eventually("a timeout is slowness", async || is_slow(StoreError::Unknown { deadline_ms: 1 }.into())).await;
    assert!(!is_slow(MembershipError::Taken("n2".into())));

    n2.abort().await;
    eventually("n2 is gone", async || !transport.is_connected("n2")).await;
    let refused = Member::start(world.config("n3", TokenRole::Server, Some(&join))).await.err();
    assert!(matches!(&refused, Some(MemberError::Join(why)) if !is_slowness(why)), "{refused:?}");
    n1.abort().await;
}
