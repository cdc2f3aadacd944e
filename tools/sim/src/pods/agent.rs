//! The simulated agent, for one boot of a node. It keeps a session with the leader, renews per-pod leases, and runs the
//! pods on its `machine`.

use std::collections::BTreeSet;
use std::future::pending;
use std::time::Duration;

use phalanx_api::failover::Fencing;
use phalanx_transport::Remote;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep, sleep_until};

use crate::members::Boot;

/// The transport paths for [`Assignments`] and [`Renew`].
pub const PATH: &str = "pods";
pub const RENEW_PATH: &str = "pod-leases";
/// How long the leader delays a reply while the assignments are unchanged (long polling).
pub const HOLD_MAX: Duration = Duration::from_millis(500);
/// The agent's timeout for that reply.
const ANSWER_MAX: Duration = Duration::from_secs(1);
/// The delay after a failed request, and the interval between checks of per-pod leases.
const PAUSE: Duration = Duration::from_millis(100);

/// A pod that is assigned to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Assigned {
    pub name: String,
    pub workload: usize,
    /// Its [`Fencing`], as text.
    pub exclusive: String,
    pub must_run_once: bool,
    pub is_terminating: bool,
}

impl Assigned {
    pub fn fencing(&self) -> Fencing {
        Fencing::parse(&self.exclusive).expect("the leader sends valid values")
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    pub running: BTreeSet<String>,
    /// Terminating pods whose containers have exited.
    pub terminated: BTreeSet<String>,
}

/// A node's request for its pods, sent to the leader of `term`.
#[derive(Serialize, Deserialize)]
pub struct Assignments {
    pub term: u64,
    /// The previous reply. `None` starts a new session.
    pub known: Option<Vec<Assigned>>,
    pub report: Report,
}

impl Remote for Assignments {
    const NAME: &'static str = "Assignments";
    type Reply = Vec<Assigned>;
}

/// A node's request to renew the leases of these pods. The reply lists the renewed ones.
#[derive(Serialize, Deserialize)]
pub struct Renew {
    pub pods: Vec<String>,
}

impl Remote for Renew {
    const NAME: &'static str = "Renew";
    type Reply = Vec<String>;
}

/// Runs until its task is aborted.
pub async fn run(boot: Boot) {
    boot.machine.start_from_disk();
    boot.leases.need(boot.machine.needs_node_lease());
    let check = async {
        loop {
            boot.machine.check_own_leases();
            sleep(PAUSE).await;
        }
    };
    tokio::select! {
        biased;
        () = follow(&boot) => {}
        () = renew(&boot) => {}
        () = check => {}
    }
}

/// Starts a new session whenever the node's lease or the leader changes. Pods that depend on the lease may start only
/// if the lease was held when the session started.
async fn follow(boot: &Boot) {
    let (mut lease, mut lapses) = (boot.leases.status(), 0);
    loop {
        let status = lease.borrow_and_update().clone();
        boot.machine.end_session();
        if status.fenced || status.lapses != lapses {
            lapses = status.lapses;
            boot.machine.fence();
        }
        let session = async {
            let Some((leader, term)) = &status.leader else { return pending::<()>().await };
            let mut known = None;
            loop {
                let request = Assignments { term: *term, known: known.take(), report: boot.machine.report() };
                let Ok(pods) = boot.transport.ask(leader, PATH, &request, ANSWER_MAX).await else {
                    sleep(PAUSE).await;
                    continue;
                };
                boot.machine.assign(&pods, !status.fenced);
                rest_or_wake(boot);
                known = Some(pods);
            }
        };
        tokio::select! {
            biased;
            changed = lease.changed() => if changed.is_err() {
                return;
            },
            () = session => {}
        }
    }
}

/// Requests the node's lease if a new assignment needs it. Its grant starts the session in which that pod may start.
fn rest_or_wake(boot: &Boot) {
    let was_resting = boot.leases.is_resting();
    let is_needed = boot.machine.needs_node_lease();
    boot.leases.need(is_needed);

    if boot.leases.is_resting() {
        boot.machine.rest();
    } else if was_resting && is_needed {
        boot.cluster.notes.count("rests ended by a fenced pod");
    }
}

async fn renew(boot: &Boot) {
    loop {
        let (asked, leased) = (Instant::now(), boot.machine.own_leases());
        let leader = boot.leases.status().borrow().leader.clone();
        let mut pause = PAUSE;
        if let (Some(lease), Some((leader, _))) = (leased.values().min(), leader) {
            let request = Renew { pods: leased.keys().cloned().collect() };
            if let Ok(renewed) = boot.transport.ask(&leader, RENEW_PATH, &request, lease.answer_within()).await {
                renewed.iter().for_each(|pod| boot.machine.extend(pod, asked + leased[pod].holds_for()));
                pause = lease.renew_every();
            }
        }
        sleep_until(asked + pause).await;
    }
}
