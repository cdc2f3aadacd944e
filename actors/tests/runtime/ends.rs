//! Shutting down and killing a whole system.

use super::*;

#[test]
fn a_killed_local_system_runs_no_more_actor_code() {
    simulated(|system| async move {
        let (hooks, seen) = counter();
        let child = |i: u32, hooks: Arc<AtomicU64>| ChildSpec::actor(format!("c{i}"), move || Eager(hooks.clone()));
        let spec = (0..100).fold(SupervisorSpec::new("s", Strategy::OneForAll).unlimited(), |spec, i| {
            spec.child(child(i, hooks.clone()))
        });
        let supervisor = system.start(spec).await.expect("started");
        let pids: Vec<Pid> = system.tree().iter().filter_map(|info| system.whereis(&info.path)).collect();
        assert_eq!((pids.len(), seen.load(SeqCst)), (101, 100));
        system.kill();
        for pid in &pids {
            assert_eq!(pid.exited().await, Exit::Killed);
        }
        assert_eq!(supervisor.which_children().await, Err(ChildError::SupervisorDown));
        assert_eq!(seen.load(SeqCst), 100, "no hook, no restart");
        assert_eq!(system.tree(), []);
    });
}

#[tokio::test]
async fn killing_a_system_during_a_restart_storm_leaves_no_actor_alive() {
    for _ in 0..20 {
        let (starts, seen) = counter();
        let system = System::builder("t").arbiters(2).build().expect("system");
        let spec = (0..50).fold(SupervisorSpec::new("s", Strategy::OneForOne).unlimited(), |spec, i| {
            let starts = starts.clone();
            spec.child(ChildSpec::actor(format!("c{i}"), move || Eager(starts.clone())).placement(Placement::Spread))
        });
        system.start(spec).await.expect("started");
        for i in 0..50 {
            system.named::<Eager>(&format!("s/c{i}")).kill();
        }
        system.kill();
        let after = seen.load(SeqCst);
        assert!(after < 1_000_000, "no `stopping` ran");
        assert!(system.tree().iter().all(|info| info.id.is_none()), "{:?}", system.tree());
        assert_eq!(seen.load(SeqCst), after);
    }
}

#[tokio::test]
async fn dropping_the_system_kills_it_even_if_an_actor_holds_a_handle() {
    struct Holder(#[allow(dead_code)] Option<System>, Arc<AtomicBool>);
    impl Actor for Holder {
        fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
            self.0 = Some(ctx.system());
            Ok(())
        }
    }
    impl Drop for Holder {
        fn drop(&mut self) {
            self.1.store(true, SeqCst);
        }
    }
    let dropped = Arc::new(AtomicBool::new(false));
    let flag = dropped.clone();
    let system = system();
    let child = ChildSpec::actor("h", move || Holder(None, flag.clone()));
    system.start(SupervisorSpec::new("s", Strategy::OneForOne).child(child)).await.expect("started");
    let pid = system.whereis("s/h").expect("h");
    drop(system);
    assert_eq!(pid.exited().await, Exit::Killed);
    assert!(dropped.load(SeqCst));
}

#[tokio::test]
async fn a_repeated_or_previously_cancelled_shutdown_stops_everything_in_order() {
    for cancelled in [false, true] {
        let (log, system) = (Log::default(), system());
        for top in ["s", "t"] {
            let child = probe(&format!("{top}a"), &log);
            system.start(SupervisorSpec::new(top, Strategy::OneForOne).child(child)).await.expect("started");
        }
        let pids = ["s", "t", "s/sa", "t/ta"].map(|path| system.whereis(path).expect("lives"));
        log.take();
        // The first shutdown must wait for a running handler. A stop would overtake a queued message.
        let (end, ended) = std::sync::mpsc::channel();
        system.named::<Probe>("t/ta").tell(Do::Hang(ended)).expect("told");
        while !system.tree().iter().any(|row| row.path == "t/ta" && row.messages == 1) {
            tokio::task::yield_now().await;
        }
        if cancelled {
            tokio::time::timeout(Duration::from_millis(20), system.shutdown()).await.expect_err("it waits");
            drop(end);
            system.shutdown().await;
        } else {
            // The last future runs after both shutdowns have started.
            tokio::join!(system.shutdown(), system.shutdown(), async { drop(end) });
        }
        assert_eq!(pids.map(|pid| pid.exit()), [const { Some(Exit::Shutdown) }; 4]);
        assert_eq!(log.take(), "-ta -sa");
    }
}
