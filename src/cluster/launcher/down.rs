//! The end of a cluster of processes, or of one of its nodes, in order: first its pods, side by side and each within its own grace, then agents, then
//! servers.
//!
//! Must never begin with what it may not finish: whoever has no power over a node's process is told so before anything ends.
use std::collections::BTreeMap;
use std::future::{Future, pending};
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use phalanx_sys::{AS_ITS_USER, seconds};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::super::admin::{self, AdminError, AdminRequest};
use super::node_set::stops;
use super::{LocalCluster, LocalError, running};
use crate::member::identity;
use phalanx_node::Ending;

/// A node that was asked to stop must be gone within this time, or is killed. Its pods have ended by then.
const STOP_DEADLINE: Duration = Duration::from_secs(45);
/// How often is asked whose pods have not ended yet.
const LOOK: Duration = Duration::from_millis(50);
/// What a pod may take beyond its grace: it is told to end when nobody sends to it any more, and killed a moment after its time.
const BEYOND_GRACE: Duration = Duration::from_secs(10);
/// A member that says nothing so often, a second each time, hangs: it ends with its pods as it can.
const SILENCES_MAX: u32 = 5;

impl LocalCluster {
    /// Stops a node in order, with what it runs.
    pub async fn stop(&self, name: &str) -> Result<(), LocalError> {
        self.node(name)?;
        self.check_power(name)?;
        self.end_pods(&[name.to_owned()], pending(), |_| ()).await;
        self.stop_node(name, false).await.inspect(|()| self.dir.node(name).mark_killed())
    }

    /// Stops everything, agents first. The directory stays, and a later `up` resumes from it.
    pub async fn down(&self) -> Result<(), LocalError> {
        self.down_with(pending(), |_| ()).await
    }

    /// The same, for somebody who waits: `tell` hears again and again which pods have not ended yet, and once `hurry` resolves, they end at
    /// once.
    pub async fn down_with(&self, hurry: impl Future<Output = ()>, tell: impl Fn(&[Ending])) -> Result<(), LocalError> {
        self.may_stop()?;
        let nodes = self.nodes();
        let running: Vec<String> =
            nodes.iter().filter(|node| node.pid.is_some()).map(|node| node.name.clone()).collect();
        self.end_pods(&running, hurry, tell).await;
        let mut outcome = Ok(());
        for group in stops(nodes, |node| node.server) {
            let stops = group.iter().map(|node| self.stop_node(&node.name, true));
            // What is wrong with one of them keeps no other running.
            outcome = futures::future::join_all(stops).await.into_iter().fold(outcome, Result::and);
        }
        outcome
    }

    /// Whether this user may end the nodes that run. Asked before anything is tried.
    pub fn may_stop(&self) -> Result<(), LocalError> {
        self.file.nodes.iter().try_for_each(|node| self.check_power(&node.name))
    }

    /// The same for one node.
    pub(super) fn check_power(&self, name: &str) -> Result<(), LocalError> {
        let Some((pid, _)) = identity::running(&self.dir.node(name))? else { return Ok(()) };
        match kill(Pid::from_raw(pid), None) {
            Err(Errno::EPERM) => Err(LocalError::Other(format!(
                "{name} runs as another user (process {pid}), whom you may not stop; {AS_ITS_USER}"
            ))),
            // One that has just ended needs nobody's power.
            _ => Ok(()),
        }
    }

    /// Has the pods of these nodes end.
    async fn end_pods(&self, nodes: &[String], hurry: impl Future<Output = ()>, tell: impl Fn(&[Ending])) {
        let (at_once, hurried) = watch::channel(false);
        let left: Mutex<BTreeMap<&str, Vec<Ending>>> = Mutex::default();
        let told = |node, ending: Vec<Ending>| {
            let mut left = left.lock();
            left.insert(node, ending);
            let mut all: Vec<Ending> = left.values().flatten().cloned().collect();
            all.sort();
            tell(&all);
        };
        let ends = nodes.iter().map(|node| self.end_pods_of(node, hurried.clone(), &told));
        let hurry = async {
            hurry.await;
            at_once.send_replace(true);
            pending::<()>().await;
        };
        tokio::select! {
            biased;
            () = hurry => {}
            _ = futures::future::join_all(ends) => {}
        }
    }

    async fn end_pods_of<'a>(
        &self,
        node: &'a str,
        mut hurried: watch::Receiver<bool>,
        tell: &impl Fn(&'a str, Vec<Ending>),
    ) {
        let dir = self.dir.node(node);
        let (mut give_up, mut silences) = (None, 0);
        loop {
            let at_once = *hurried.borrow_and_update();
            let ending: Vec<Ending> = match admin::call(&dir, &AdminRequest::Halt { at_once }).await {
                Ok(answer) => serde_json::from_value(answer).unwrap_or_default(),
                // Busy, most likely, and its pods go on ending; or frozen, and then it hears nothing until it goes on.
                Err(AdminError::NoAnswer { .. }) if silences < SILENCES_MAX => {
                    silences += 1;
                    self.wake(node);
                    continue;
                }
                // It has ended, or is of a version that knows no such question.
                Err(_) => Vec::new(),
            };
            silences = 0;
            let longest = ending.iter().map(|pod| pod.grace_seconds).max();
            tell(node, ending);
            let Some(longest) = longest else { return };
            let now = Instant::now();
            if now >= *give_up.get_or_insert(now + seconds(longest) + BEYOND_GRACE) {
                return;
            }
            let _ = timeout(LOOK, hurried.changed()).await;
        }
    }

    /// Has a node's process go on that somebody has frozen. Others do not notice.
    fn wake(&self, name: &str) {
        if let Some((pid, _)) = running(&self.dir.node(name)) {
            let _ = kill(Pid::from_raw(pid), Signal::SIGCONT);
        }
    }

    /// `returns`: with all others, by the next `up`.
    async fn stop_node(&self, name: &str, returns: bool) -> Result<(), LocalError> {
        let node = self.node(name)?;
        let Some(pid) = node.pid else {
            // Its containers outlive it, and nobody is left to ask them to end.
            self.kill_processes(name);
            return self.forget(name).await;
        };
        let (dir, stop) = (self.dir.node(name), AdminRequest::Stop { pods: true, returns });
        let still_there = || running(&dir).is_some_and(|(now, _)| now == pid);
        if admin::call(&dir, &stop).await.is_err() && still_there() {
            self.wake(name);
            if admin::call(&dir, &stop).await.is_err() && still_there() {
                let _ = kill(Pid::from_raw(pid), Signal::SIGTERM);
            }
        }
        let gone = async {
            while self.node(name).is_ok_and(|n| n.pid.is_some()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        // It had its time; what is left of it must not stay.
        let _ = timeout(STOP_DEADLINE, gone).await;
        self.kill_processes(name);
        self.forget(name).await
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use serde_json::json;
    use tokio::sync::mpsc;

    use super::super::{UpOptions, plan};
    use super::*;
    use crate::admin::AdminResponse;
    use crate::launcher::processes;
    use crate::layout::{ClusterDir, RunFile};
    use crate::member::containers::DefaultRuntime;

    #[tokio::test]
    async fn a_dead_node_whose_file_is_damaged_keeps_no_other_running() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = ClusterDir(place.path().into());
        let options = UpOptions::of_processes(dir.0.clone(), "c", 2, 1);
        dir.save(&plan(&UpOptions { runtime: DefaultRuntime::Auto, ..options }).expect("planned")).expect("saved");
        let [server, agent] = ["n1", "n2"].map(|name| dir.node(name));
        for node in [&server, &agent] {
            std::fs::create_dir_all(&node.0).expect("made");
        }
        std::fs::write(agent.node_file(), "{").expect("written");
        // It has no socket, so it is told by a signal.
        let mut process = Command::new("sleep").arg("600").spawn().expect("it runs");
        let pid = process.id().cast_signed();
        let start_ticks = processes::process(pid).expect("alive").start_ticks;
        server.save_running(&RunFile { pid, start_ticks, inode: server.inode(), boot: None }).expect("saved");

        let told = LocalCluster::open(place.path()).expect("a cluster").down().await;
        let _ = process.kill();
        assert_eq!(process.wait().expect("reaped").signal(), Some(Signal::SIGTERM as i32));
        assert!(told.is_err_and(|why| why.to_string().contains("node.json is damaged")));
    }

    #[tokio::test]
    async fn a_node_is_told_whether_it_stops_alone_or_with_all_others() {
        let place = tempfile::tempdir().expect("tempdir");
        let dir = ClusterDir(place.path().into());
        dir.save(&plan(&UpOptions::of_processes(dir.0.clone(), "c", 1, 1)).expect("planned")).expect("saved");
        let node = dir.node("n1");
        std::fs::create_dir_all(&node.0).expect("made");
        let (tell, mut told) = mpsc::unbounded_channel();
        let run_file = node.run_file();
        let served = admin::serve(admin::listen(&node).expect("listens"), move |request| {
            if let AdminRequest::Stop { returns, .. } = request {
                // It has ended.
                std::fs::remove_file(&run_file).expect("removed");
                tell.send(returns).expect("somebody listens");
            }
            std::future::ready(AdminResponse::Ok(json!([])))
        });
        let cluster = LocalCluster::open(place.path()).expect("a cluster");
        let stops = async {
            identity::record_running(&node).expect("written");
            cluster.down().await.expect("stopped");
            assert_eq!(told.try_recv(), Ok(true), "`up` brings it back");
            identity::record_running(&node).expect("written");
            cluster.stop("n1").await.expect("stopped");
            assert_eq!(told.try_recv(), Ok(false), "others are to run its pods");
        };
        tokio::select! {
            () = stops => {}
            () = served => panic!("it serves no more"),
        }
    }
}
