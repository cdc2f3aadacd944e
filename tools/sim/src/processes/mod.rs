//! Checks the same invariants against real processes: a temporary `phalanx up` cluster whose servers are killed,
//! frozen, partitioned and slowed down.
//!
//! The seed determines the faults and the requests, but not their exact timing. Leadership cannot be sampled at one
//! instant here, so a second leader shows up only in the histories.

mod clients;
mod cluster;
mod faults;
mod guard;
mod pauses;
mod report;

use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;

use self::cluster::Cluster;
use self::guard::Guard;
pub use self::guard::wait_and_clear;
use self::pauses::Pauses;
pub use self::report::ProcessReport;
use crate::chance::Chance;
use crate::notes::Notes;
use crate::{LEDGER_CLIENTS, SHARING_CLIENTS, WATCHERS, ended};

/// How long clients keep running after the cluster has recovered.
const CALM: Duration = Duration::from_secs(1);

/// The parameters of a run against real processes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessPlan {
    /// The path of `phalanx`.
    pub program: PathBuf,
    /// The duration of the fault phase.
    pub minutes: u64,
    /// The random seed.
    pub seed: u64,
}

/// What all parts of one run share.
struct Scene {
    cluster: Cluster,
    pauses: Mutex<Pauses>,
    notes: Notes,
}

impl Deref for Scene {
    type Target = Notes;

    fn deref(&self) -> &Notes {
        &self.notes
    }
}

/// Runs a cluster under faults and checks the invariants. The current program is spawned again for the cleanup, so it
/// must handle `--processes PROGRAM --clear DIR` by calling [`wait_and_clear`].
///
/// # Errors
/// Fails if the cluster cannot be started.
pub fn run(plan: ProcessPlan) -> Result<ProcessReport, String> {
    let program = plan.program.canonicalize();
    let program = program.map_err(|error| format!("cannot run {}: {error}", plan.program.display()))?;
    let failed =
        |error: std::io::Error| format!("cannot create the temporary directory or start its cleanup process: {error}");
    let place = tempfile::Builder::new().prefix("phalanx-sim-").tempdir().map_err(failed)?;
    let dir = place.path().canonicalize().map_err(failed)?;
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
    // Dropped first, which kills the processes that use the directory.
    let _guard = Guard::post(&program, &dir).map_err(failed)?;
    runtime.block_on(besiege(plan, &program, &dir))
}

async fn besiege(plan: ProcessPlan, program: &Path, dir: &Path) -> Result<ProcessReport, String> {
    let cluster = Cluster::start(program, dir).await?;
    let scene = Arc::new(Scene { cluster, pauses: Mutex::default(), notes: Notes::begin() });
    let failed = play(&scene, &plan).await.err();
    scene.end_clients();
    Ok(ProcessReport::of(&scene, plan, failed))
}

/// Performs a run. An error aborts it, and counts like a violated invariant.
async fn play(scene: &Arc<Scene>, plan: &ProcessPlan) -> Result<(), String> {
    let part = |part: u64| Chance::of(plan.seed, part);
    let mut clients: Vec<_> =
        (0..SHARING_CLIENTS).map(|n| tokio::spawn(clients::share(scene.clone(), part(100 + n)))).collect();
    clients.extend((0..LEDGER_CLIENTS).map(|n| tokio::spawn(clients::fill_ledger(scene.clone(), n, part(200 + n)))));
    for (server, at) in scene.cluster.servers.iter().zip(0..) {
        let pulse = |n| clients::pulse(scene.clone(), server.clone(), n, part(400 + at * clients::PULSES + n));
        clients.extend((0..clients::PULSES).map(|n| tokio::spawn(pulse(n))));
    }
    let watchers: Vec<_> =
        (0..WATCHERS).map(|n| tokio::spawn(clients::watch(scene.clone(), n, part(300 + n)))).collect();

    tokio::select! {
        done = faults::storm(scene, part(2), Duration::from_secs(plan.minutes * 60)) => done?,
        // The history so far is still checked.
        _ = tokio::signal::ctrl_c() => scene.log("fault injection was stopped by Ctrl-C"),
    }
    faults::heal(scene).await?;
    clients::take_writes(scene, false).await?;
    sleep(CALM).await;
    scene.end_clients();
    for client in clients {
        ended("a client", client).await?;
    }
    clients::take_writes(scene, true).await?;
    for watcher in watchers {
        ended("a watcher", watcher).await?;
    }
    clients::check_ledger(scene).await
}
