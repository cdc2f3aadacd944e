//! Records an event when the kernel has refused a pod a process or a thread. The program itself sees only `EAGAIN`.
use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use phalanx_runtime::oci::cgroup::Cgroup;

use crate::EventType;
use crate::disk::Assignments;
use crate::isolation::pod_cgroup;
use crate::leftovers::cgroup_of;
use crate::report::Recorder;

/// How often each pod has reached a limit, by UID.
type Hits = HashMap<String, u64>;

/// Checks all pods at this interval. What the first check finds, an earlier agent has reported.
pub(crate) async fn report(assignments: Arc<Assignments>, recorder: Arc<Recorder>, interval: Duration) {
    let mut before = None;
    loop {
        let assignments = assignments.clone();
        let recorder = recorder.clone();
        before = phalanx_sys::spawn_blocking(move || check(&assignments, &recorder, before.as_ref())).await.ok();
        tokio::time::sleep(interval).await;
    }
}

/// Reports the pods that have reached a limit since `before`. Blocks.
fn check(assignments: &Assignments, recorder: &Recorder, before: Option<&Hits>) -> Hits {
    let all_pods = Cgroup::at(&cgroup_of(assignments.layout().root()));
    let mut hits = Hits::new();

    for known in assignments.all() {
        let group = all_pods.child(&pod_cgroup(&known.pod, Path::new("")).to_string_lossy());
        let count = group.pids_limit_hits();
        if before.is_some_and(|before| count > before.get(known.uid()).copied().unwrap_or(0)) {
            let message = message(group.pids_max(), all_pods.pids_max());
            recorder.pod(&known.pod, None, EventType::Warning, "PIDLimitReached", message);
        }
        hits.insert(known.uid().to_owned(), count);
    }
    hits
}

fn message(of_pod: Option<u64>, of_all_pods: Option<u64>) -> String {
    let shown = |limit: Option<u64>| limit.map_or_else(|| "any number".to_owned(), |limit| limit.to_string());
    format!(
        "The pod has reached a limit of processes and threads: it may have {}, and all pods of its node together {}. \
         Unless it leaks them, raise the node's --pod-max-pids, or kernel.pid_max and kernel.threads-max",
        shown(of_pod),
        shown(of_all_pods)
    )
}
