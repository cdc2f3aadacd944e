//! Supervisors that shut down when their significant children exit.

use super::*;

/// Starts a supervisor with this auto-shutdown mode. `a` and `b` are significant and transient, and `p` is permanent.
async fn sup(bed: &Bed, strategy: Strategy, auto: AutoShutdown) -> SupervisorRef {
    let significant = |name| bed.child(name).restart(Restart::Transient).significant(true);
    let spec = SupervisorSpec::new("s", strategy).intensity(9, LONG).auto_shutdown(auto);
    bed.start(spec.child(bed.child("p")).child(significant("a")).child(significant("b"))).await
}

#[test]
fn any_significant_shuts_down_when_one_significant_child_exits_normally() {
    for exit in [Exit::Normal, Exit::Shutdown, Exit::ShutdownWith("done".into())] {
        bed(|bed| async move {
            let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AnySignificant).await;
            bed.ends("s/a", exit).await;
            assert_eq!(sup.exited().await, Exit::Shutdown);
            assert_eq!(bed.log(), "-a -b -p");
        });
    }
}

#[test]
fn all_significant_shuts_down_when_the_last_significant_child_exits() {
    bed(|bed| async move {
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AllSignificant).await;
        bed.ends("s/a", Exit::Normal).await;
        assert_eq!(children(&sup).await, "p* a b*");
        bed.ends("s/b", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
        assert_eq!(bed.log(), "-a -b -p");
    });
}

#[test]
fn a_crashed_significant_transient_child_is_restarted_without_auto_shutdown() {
    bed(|bed| async move {
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AnySignificant).await;
        bed.crash("s/a").await;
        assert_eq!(children(&sup).await, "p* a* b*");
    });
}

#[test]
fn any_exit_of_a_significant_temporary_child_counts_for_auto_shutdown() {
    for exit in [Exit::Normal, Exit::Shutdown, crashed(), Exit::Killed] {
        bed(|bed| async move {
            let spec = SupervisorSpec::new("s", Strategy::OneForOne).auto_shutdown(AutoShutdown::AllSignificant);
            let child = bed.child("a").restart(Restart::Temporary).significant(true);
            let sup = bed.start(spec.child(child).child(bed.child("b"))).await;
            bed.ends("s/a", exit).await;
            assert_eq!(sup.exited().await, Exit::Shutdown);
            assert_eq!(bed.log(), "-a -b");
        });
    }
}

#[test]
fn exit_of_a_non_significant_child_does_not_trigger_auto_shutdown() {
    bed(|bed| async move {
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AnySignificant).await;
        sup.start_child(bed.child("t").restart(Restart::Temporary)).await.expect("added");
        sup.start_child(bed.child("u").restart(Restart::Transient)).await.expect("added");
        bed.ends("s/t", Exit::Normal).await;
        bed.ends("s/u", Exit::Normal).await;
        assert_eq!(children(&sup).await, "p* a* b* u");
    });
}

#[test]
fn manually_terminating_a_significant_child_does_not_trigger_auto_shutdown() {
    bed(|bed| async move {
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AnySignificant).await;
        sup.terminate_child("a").await.expect("terminated");
        sup.terminate_child("b").await.expect("terminated");
        assert_eq!(children(&sup).await, "p* a b");
    });
}

#[test]
fn a_significant_child_that_was_terminated_by_hand_is_not_waited_for() {
    bed(|bed| async move {
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AllSignificant).await;
        sup.terminate_child("a").await.expect("terminated");
        bed.ends("s/b", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
    });
}

#[test]
fn stopping_a_significant_child_with_its_group_does_not_trigger_auto_shutdown() {
    for strategy in [Strategy::OneForAll, Strategy::RestForOne] {
        bed(|bed| async move {
            let sup = sup(&bed, strategy, AutoShutdown::AnySignificant).await;
            let spec = bed.child("t").restart(Restart::Temporary).significant(true);
            sup.start_child(spec).await.expect("added");
            bed.log();
            bed.crash("s/p").await;
            assert_eq!(bed.log(), "-t -b -a +p +a +b", "{strategy:?}");
            assert_eq!(children(&sup).await, "p* a* b*");
        });
    }
}

#[test]
fn an_ignored_significant_child_neither_triggers_nor_blocks_auto_shutdown() {
    bed(|bed| async move {
        bed.ignore("a");
        let sup = sup(&bed, Strategy::OneForOne, AutoShutdown::AllSignificant).await;
        assert_eq!(children(&sup).await, "p* a b*");
        bed.ends("s/b", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
    });
}

#[test]
fn a_significant_child_pending_restart_blocks_auto_shutdown() {
    bed(|bed| async move {
        let spec = SupervisorSpec::new("s", Strategy::OneForOne).auto_shutdown(AutoShutdown::AllSignificant);
        let backoff = Backoff { initial: LONG, jitter: 0.0, max: LONG, ..Backoff::default() };
        let significant = |name| bed.child(name).restart(Restart::Transient).significant(true);
        let sup = bed.start(spec.child(significant("a").backoff(backoff)).child(significant("b"))).await;
        bed.crash("s/a").await;
        bed.ends("s/b", Exit::Normal).await;
        assert_eq!(children(&sup).await, "a? b");
        tokio::time::sleep(LONG).await;
        bed.ends("s/a", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
    });
}

#[test]
fn a_dynamic_supervisor_exits_with_its_last_significant_child() {
    bed(|bed| async move {
        let spec = SupervisorSpec::new("s", Strategy::Dynamic).auto_shutdown(AutoShutdown::AllSignificant);
        let sup = bed.start(spec).await;
        for name in ["a", "b", "c"] {
            let child = bed.child(name).restart(Restart::Temporary).significant(true);
            sup.start_child(child).await.expect("added");
        }
        sup.start_child(bed.child("other")).await.expect("added");
        bed.crash("s/a").await;
        sup.terminate_child("b").await.expect("terminated");
        assert_eq!(children(&sup).await, "c* other*");
        bed.ends("s/c", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
    });
}

#[test]
fn a_dynamic_supervisor_exits_with_any_significant_child() {
    bed(|bed| async move {
        let spec = SupervisorSpec::new("s", Strategy::Dynamic).auto_shutdown(AutoShutdown::AnySignificant);
        let sup = bed.start(spec).await;
        for name in ["a", "b"] {
            let child = bed.child(name).restart(Restart::Transient).significant(true);
            sup.start_child(child).await.expect("added");
        }
        bed.ends("s/b", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
        assert_eq!(bed.log(), "+a +b -b -a");
    });
}

#[test]
fn auto_shutdown_propagates_through_significant_supervisors() {
    bed(|bed| async move {
        let leaf = bed.child("a").restart(Restart::Transient).significant(true);
        let level = |id: &'static str, child: ChildSpec| {
            let make = move || {
                let spec = SupervisorSpec::new(id, Strategy::OneForOne).auto_shutdown(AutoShutdown::AnySignificant);
                spec.child(child.clone())
            };
            ChildSpec::supervisor(id, make).restart(Restart::Transient).significant(true)
        };
        let spec = SupervisorSpec::new("s", Strategy::OneForOne).auto_shutdown(AutoShutdown::AnySignificant);
        let sup = bed.start(spec.child(level("t", level("u", leaf))).child(bed.child("b"))).await;
        bed.ends("s/t/u/a", Exit::Normal).await;
        assert_eq!(sup.exited().await, Exit::Shutdown);
        assert_eq!(bed.log(), "-a -b");
    });
}

#[test]
fn a_permanent_supervisor_is_restarted_by_its_parent_after_auto_shutdown() {
    bed(|bed| async move {
        let leaf = bed.child("a").restart(Restart::Transient).significant(true);
        let sub = ChildSpec::supervisor("t", move || {
            let spec = SupervisorSpec::new("t", Strategy::OneForOne).auto_shutdown(AutoShutdown::AnySignificant);
            spec.child(leaf.clone())
        });
        let sup = bed.start(SupervisorSpec::new("s", Strategy::OneForOne).child(sub)).await;
        bed.ends("s/t/a", Exit::Normal).await;
        assert_eq!((bed.log().as_str(), children(&sup).await.as_str()), ("-a +a", "t*"));
    });
}

#[test]
fn a_supervisor_that_never_shuts_down_refuses_significant_children() {
    bed(|bed| async move {
        let significant = || bed.child("a").restart(Restart::Transient).significant(true);
        let spec = SupervisorSpec::new("s", Strategy::OneForOne).child(bed.child("p"));
        let error = bed.system.start(spec.clone().child(significant())).await.expect_err("refused");
        assert!(
            error.to_string().starts_with("start failed: `s/a`: a significant child requires automatic shutdown"),
            "{error}"
        );
        let sup = bed.start(spec).await;
        let error = sup.start_child(significant()).await.expect_err("refused");
        assert!(matches!(error, ChildError::BadCombination(_)), "{error}");
        assert_eq!(children(&sup).await, "p*");
    });
}

#[test]
fn a_permanent_child_may_not_be_significant() {
    bed(|bed| async move {
        let spec = SupervisorSpec::new("s", Strategy::OneForOne).auto_shutdown(AutoShutdown::AnySignificant);
        let error = bed.system.start(spec.clone().child(bed.child("a").significant(true))).await.expect_err("refused");
        assert!(error.to_string().contains("a permanent child cannot be significant"), "{error}");
        let sup = bed.start(spec).await;
        let error = sup.start_child(bed.child("a").significant(true)).await.expect_err("refused");
        assert!(matches!(error, ChildError::BadCombination(_)), "{error}");
        assert_eq!(bed.log(), "");
    });
}
