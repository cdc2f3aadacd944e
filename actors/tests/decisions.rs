//! The log of supervisors' decisions, and their remaining restarts.

use crate::support::simulated;
use phalanx_actors::__private::{Budget, TreeRow};
use phalanx_actors::{Actor, ChildSpec, Exit, Restart, Strategy, SupervisorSpec, System};
use std::time::Duration;

struct Idle;

impl Actor for Idle {}

async fn start(system: &System, strategy: Strategy) {
    let group = move || {
        SupervisorSpec::new("group", strategy)
            .intensity(2, Duration::from_secs(10))
            .child(ChildSpec::actor("first", || Idle))
            .child(ChildSpec::actor("second", || Idle))
            .child(ChildSpec::actor("once", || Idle).restart(Restart::Temporary))
            .child(ChildSpec::actor("last", || Idle))
    };
    let top = SupervisorSpec::new("top", Strategy::OneForOne).unlimited().child(ChildSpec::supervisor("group", group));
    system.start(top).await.expect("it starts");
}

async fn crash(system: &System, path: &str) {
    system.whereis(path).expect("it runs").kill();
    // Simulated time advances only when every task is idle.
    tokio::time::sleep(Duration::from_millis(1)).await;
}

fn row(system: &System, path: &str) -> TreeRow {
    TreeRow::all(system).into_iter().find(|row| row.info.path == path).expect("a row")
}

#[test]
fn a_decision_names_the_siblings_that_were_restarted() {
    for (strategy, siblings) in
        [(Strategy::OneForOne, ""), (Strategy::RestForOne, "last"), (Strategy::OneForAll, "first last")]
    {
        simulated(|system| async move {
            start(&system, strategy).await;
            crash(&system, "top/group/second").await;

            let decisions = row(&system, "top").decisions;
            assert_eq!(decisions.len(), 1);
            assert_eq!(decisions[0].child, "second");
            assert_eq!(decisions[0].exit, Exit::Killed);
            assert_eq!(decisions[0].siblings.join(" "), siblings);
            for id in ["first", "last"] {
                assert_eq!(row(&system, &format!("top/group/{id}")).info.restarts, u32::from(siblings.contains(id)));
            }
        });
    }
}

#[test]
fn restarts_are_regained_and_an_escalation_outlives_its_supervisor() {
    simulated(|system| async move {
        let budget = |left| Some(Budget::Limited { left, limit: 2, period_ms: 10_000 });
        start(&system, Strategy::RestForOne).await;
        assert_eq!(row(&system, "top").budget, Some(Budget::Unlimited));

        crash(&system, "top/group/second").await;
        assert_eq!(row(&system, "top/group").budget, budget(1));
        tokio::time::sleep(Duration::from_secs(10)).await;

        for left in [2, 1, 0] {
            assert_eq!(row(&system, "top/group").budget, budget(left));
            crash(&system, "top/group/second").await;
        }

        let decisions = row(&system, "top").decisions;
        let last: Vec<_> = decisions[2..].iter().map(|it| (it.supervisor.as_str(), it.gave_up)).collect();
        assert_eq!(last, [("top/group", false), ("top/group", true), ("top", false)]);
        assert_eq!(row(&system, "top/group").budget, budget(2));
    });
}

#[test]
fn only_the_newest_decisions_are_kept() {
    simulated(|system| async move {
        start(&system, Strategy::OneForOne).await;
        for _ in 0..100 {
            crash(&system, "top/group").await;
        }

        assert!(row(&system, "top").decisions.iter().map(|decision| decision.number).eq(69..=100));
    });
}
