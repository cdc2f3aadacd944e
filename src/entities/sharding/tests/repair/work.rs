//! Retrying and discarding sends and alarms.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_ends_the_backoff_and_the_reports() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    order(&node, "k", Order::Give(vec![1, 2, 4])).await;
    order(&node, "k", Order::Remind(0)).await;
    until(|| gauges(&node) == [1, 2, 1]).await;

    let failing = bank.list(all().failing()).await;
    assert_eq!(failing.len(), 2);
    assert_eq!(failing[0].to_string(), r#"the entity purse "k" cannot run its alarm "interest": closed"#);
    assert!(failing.iter().all(|work| work.attempts == 1 && node.host.report().failing.contains(work)), "{failing:?}");

    let agent = bank.agent().await;
    for repair in [Repair::Retry, Repair::Discard, Repair::ForceDiscard] {
        assert_error(agent.repair("purse", "k", failing[1].id, repair).await, "only servers");
    }

    bank.open();
    for work in &failing {
        assert_eq!(bank.repair(work, Repair::Retry).await, Ok(()));
    }
    until_balance(&node, "to", 7).await;
    until_balance(&node, "k", 93).await;
    until(|| gauges(&node) == [0, 0, 0]).await;

    let report = node.host.report();
    assert!(report.failing.is_empty() && report.failures.is_empty(), "{report:?}");
    assert_eq!(report.actors[0].delivery_failures_total, 1);
    assert!(matches!(bank.repair(&failing[1], Repair::Discard).await, Err(InspectError::NotPending { .. })));
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_discarded_send_is_refunded_unless_that_is_forced() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    order(&node, "k", Order::Give(vec![1, 2, 4])).await;
    until(|| gauges(&node) == [1, 2, 0]).await;
    let sends = bank.list(all()).await;

    // The refund fails too.
    assert_eq!(bank.repair(&sends[1], Repair::Discard).await, Ok(()));
    until(|| gauges(&node) == [2, 1, 0]).await;
    assert!(matches!(bank.list(all()).await[1].kind, WorkKind::Send { stage: SendStage::Declined, .. }));
    assert_error(bank.repair(&sends[1], Repair::Discard).await, "declined already");

    bank.open();
    assert_eq!(bank.repair(&sends[0], Repair::ForceDiscard).await, Ok(()));
    assert_eq!(bank.repair(&sends[1], Repair::Retry).await, Ok(()));
    until_balance(&node, "to", 4).await;
    until_balance(&node, "k", -5).await;
    until(|| gauges(&node) == [0, 0, 0]).await;
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_alarm_is_never_early_and_its_id_does_not_reach_its_successor() {
    let mut bank = Bank::new().await;
    let node = bank.node("a").await;
    order(&node, "k", Order::Remind(60)).await;
    let alarm = bank.list(all()).await.remove(0);
    assert_eq!(alarm.next_attempt_ms, Some(1_000_060_000));
    assert_eq!(alarm.id.to_string().parse::<WorkId>(), Ok(alarm.id));

    assert_error(bank.repair(&alarm, Repair::Retry).await, "not due");
    assert_eq!(bank.repair(&alarm, Repair::Discard).await, Ok(()));
    assert!(bank.list(all()).await.is_empty());

    order(&node, "k", Order::Remind(60)).await;
    assert_error(bank.repair(&alarm, Repair::Discard).await, "has no pending send or alarm");
    bank.world.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_retry_releases_work_that_was_set_aside() {
    for (fatal, key, balance) in [(Order::Remind(0), "k", 100), (Order::Give(vec![1]), "to", 1)] {
        let mut bank = Bank::new().await;
        let mut node = bank.node("a").await;
        bank.outside.hangs.store(true, Ordering::SeqCst);
        order(&node, "k", fatal).await;

        let is_set_aside =
            |node: &Node| node.host.report().failing.iter().any(|work| work.to_string().contains("aside"));
        for deaths in 1.. {
            let has_moved_on = || {
                bank.skip(1);
                bank.outside.visits.load(Ordering::SeqCst) >= deaths || is_set_aside(&node)
            };
            Poller::new(TIMEOUT, 100).until("the next attempt", has_moved_on).await;
            if is_set_aside(&node) {
                break;
            }

            node.host.stop().await;
            bank.skip(60);
            node = bank.node(&format!("n{deaths}")).await;
        }

        bank.outside.hangs.store(false, Ordering::SeqCst);
        bank.open();
        // An attempt that was refused may still be under way.
        let work = bank.list(all().failing()).await.remove(0);
        let has_run = async || {
            let _ = bank.repair(&work, Repair::Retry).await;
            order(&node, key, Order::Read).await == balance
        };
        Poller::new(TIMEOUT, 20).until_async("the released work", has_run).await;
        bank.world.end().await;
    }
}
