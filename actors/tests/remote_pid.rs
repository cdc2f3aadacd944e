//! The API for transports: remote pids, exit callbacks and type-erased lookups. Everything runs on one thread, so the
//! state is settled when each call returns.

use crate::support::{Do, Log, Probe, probe};
use phalanx_actors::*;
use std::sync::{Arc, Mutex};

/// Records the calls to the proxy.
#[derive(Clone, Default)]
struct Asked(Arc<Mutex<Vec<String>>>);

impl Asked {
    fn push(&self, line: String) {
        self.0.lock().expect("no panic").push(line);
    }

    fn take(&self) -> Vec<String> {
        std::mem::take(&mut *self.0.lock().expect("no panic"))
    }
}

struct RecordingProxy(Asked);

impl Proxy for RecordingProxy {
    fn stop(&self, reason: Exit) {
        self.0.push(format!("stop:{reason}"));
    }
    fn kill(&self) {
        self.0.push("kill".into());
    }
    fn linked(&self, by: &Pid) {
        self.0.push(format!("linked:{}", by.path()));
    }
    fn unlinked(&self, by: &Pid) {
        self.0.push(format!("unlinked:{}", by.path()));
    }
    fn exited(&self, from: &Pid, reason: &Exit) {
        self.0.push(format!("exited:{}:{reason}", from.path()));
    }
}

impl Drop for RecordingProxy {
    fn drop(&mut self) {
        self.0.push("dropped".into());
    }
}

fn remote_pid() -> (Pid, RemotePid, Asked) {
    let asked = Asked::default();
    let (pid, remote_pid) = Pid::remote(7, "p@far", Arc::new(RecordingProxy(asked.clone())));
    (pid, remote_pid, asked)
}

/// Starts the probes `t/a` and `t/b` on this thread.
async fn scene() -> (System, Log) {
    let log = Log::default();
    let system = System::builder("t").local().build().expect("a system");
    let children = ["a", "b"].map(|id| probe(id, &log).restart(Restart::Temporary));
    let spec = children.into_iter().fold(SupervisorSpec::new("t", Strategy::OneForOne), SupervisorSpec::child);
    system.start(spec).await.expect("started");
    log.take();
    (system, log)
}

async fn ask(system: &System, path: &str, what: Do) {
    system.lookup::<Probe>(path).expect("runs").ask(what).await.expect("lives");
}

async fn local(test: impl Future<Output = ()>) {
    tokio::task::LocalSet::new().run_until(test).await;
}

#[tokio::test]
async fn the_exit_of_a_remote_pid_reaches_all_its_watchers_and_links_once() {
    local(async {
        let (system, log) = scene().await;
        let (pid, remote_pid, _) = remote_pid();
        ask(&system, "t/a", Do::Monitor(pid.clone())).await;
        ask(&system, "t/a", Do::TrapAndLink(pid.clone())).await;
        let mut exited = Box::pin(pid.exited());
        assert!(futures::poll!(&mut exited).is_pending());
        remote_pid.exit(&Exit::NoConnection);
        remote_pid.exit(&Exit::Killed);
        assert_eq!(exited.await, Exit::NoConnection);
        assert_eq!((pid.is_alive(), pid.exit()), (false, Some(Exit::NoConnection)));
        ask(&system, "t/a", Do::Ping).await;
        let no_connection = Exit::NoConnection.to_string();
        assert_eq!(log.take(), format!("down:p@far:{no_connection} exit:p@far:{no_connection}"));
        // A later monitor gets `NoConnection`.
        ask(&system, "t/a", Do::Monitor(pid.clone())).await;
        ask(&system, "t/a", Do::TrapAndLink(pid.clone())).await;
        ask(&system, "t/a", Do::Ping).await;
        assert_eq!(log.take(), format!("down:p@far:{no_connection} exit:p@far:{no_connection}"));
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn late_watchers_of_an_exited_remote_pid_get_no_such_process() {
    local(async {
        let (system, log) = scene().await;
        let (pid, remote_pid, _) = remote_pid();
        remote_pid.exit(&Exit::Normal);
        ask(&system, "t/a", Do::Monitor(pid.clone())).await;
        ask(&system, "t/a", Do::TrapAndLink(pid)).await;
        ask(&system, "t/a", Do::Ping).await;
        let no_proc = Exit::NoProc.to_string();
        assert_eq!(log.take(), format!("down:p@far:{no_proc} exit:p@far:{no_proc}"));
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn operations_on_a_remote_pid_are_forwarded_to_its_proxy() {
    local(async {
        let (system, _log) = scene().await;
        let (pid, remote_pid, asked) = remote_pid();
        pid.stop(Exit::Shutdown);
        pid.kill();
        assert_eq!(asked.take(), [format!("stop:{}", Exit::Shutdown), "kill".into()]);
        assert!(pid.is_alive(), "until its carrier says otherwise");
        ask(&system, "t/a", Do::Link(pid.clone())).await;
        ask(&system, "t/a", Do::Link(pid.clone())).await;
        ask(&system, "t/b", Do::Link(pid.clone())).await;
        assert_eq!(asked.take(), ["linked:t/a", "linked:t/b"], "a second link changes nothing");
        let a = system.whereis("t/a").expect("runs");
        a.stop(Exit::Error("tired".into()));
        a.exited().await;
        assert_eq!(asked.take(), ["exited:t/a:tired"]);
        remote_pid.exit(&Exit::Error("gone".into()));
        let b = system.whereis("t/b").expect("runs");
        assert_eq!(b.exited().await, Exit::Error("gone".into()));
        assert_eq!(asked.take(), ["dropped"], "and what it ends is no news to it");
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn an_incoming_remote_link_acts_like_a_local_one_and_is_not_echoed_back() {
    local(async {
        let (system, log) = scene().await;
        let (pid, remote_pid, asked) = remote_pid();
        let (a, b) = (system.whereis("t/a").expect("runs"), system.whereis("t/b").expect("runs"));
        assert!(remote_pid.linked(&a) && remote_pid.linked(&b));
        remote_pid.unlinked(&b);
        assert!(asked.take().is_empty());
        a.kill();
        a.exited().await;
        assert_eq!(asked.take(), [format!("exited:t/a:{}", Exit::Killed)]);
        assert!(!remote_pid.linked(&a), "it has ended");
        remote_pid.exit(&Exit::Killed);
        ask(&system, "t/b", Do::Ping).await;
        // An actor that links to an already lost pid still gets the exit signal.
        ask(&system, "t/b", Do::TrapAndLink(pid.clone())).await;
        ask(&system, "t/b", Do::Ping).await;
        assert_eq!(log.take(), format!("exit:p@far:{}", Exit::NoProc));
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn a_remote_pid_and_its_proxy_are_dropped_with_the_last_reference() {
    local(async {
        let (system, _log) = scene().await;
        let (pid, remote_pid, asked) = remote_pid();
        ask(&system, "t/a", Do::Monitor(pid.clone())).await;
        drop(pid);
        assert!(remote_pid.pid().is_some(), "its monitor refers to it");
        let a = system.whereis("t/a").expect("runs");
        a.kill();
        a.exited().await;
        tokio::task::yield_now().await;
        assert!(remote_pid.pid().is_none());
        assert_eq!(asked.take(), ["dropped"]);
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn an_exit_callback_runs_at_most_once() {
    local(async {
        let (system, _log) = scene().await;
        let a = system.whereis("t/a").expect("runs");
        let asked = Asked::default();
        let note = |name: &'static str| {
            let asked = asked.clone();
            move |reason: &Exit| asked.push(format!("{name}:{reason}"))
        };
        let kept = a.on_exit(note("kept"));
        drop(a.on_exit(note("taken back")));
        a.kill();
        a.exited().await;
        assert_eq!(asked.take(), [format!("kept:{}", Exit::Killed)]);
        assert!(kept.is_some() && a.on_exit(note("late")).is_none());
        assert!(asked.take().is_empty());
        system.shutdown().await;
    })
    .await;
}

#[tokio::test]
async fn find_returns_any_actor_and_downcasts_only_to_its_own_type() {
    local(async {
        struct Other;
        impl Actor for Other {}
        let (system, _log) = scene().await;
        let found = system.guest_handle().find("t/a").expect("runs");
        assert_eq!(Some(found.pid().clone()), system.whereis("t/a"));
        assert_eq!(found.actor_type(), ActorType::of::<Probe>());
        assert_ne!(found.actor_type(), ActorType::of::<Other>());
        assert!(found.clone().downcast::<Other>().is_none());
        found.downcast::<Probe>().expect("it is one").ask(Do::Ping).await.expect("lives");
        let supervisor = system.find("t").expect("runs");
        assert!(supervisor.downcast::<Probe>().is_none());
        assert!(system.find("t/x").is_none());
        system.shutdown().await;
    })
    .await;
}
