//! Sends pod statuses and events to the control plane. Each has a bounded queue, and an actor drains both.
//!
//! Pod and Container actors only enqueue, so they never wait for the network. An outage of any length costs memory for
//! at most one status per pod, [`EVENTS_WAITING_MAX`] new events, and the repeats that an [`EventQueue`] holds.
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit, Retry};
use phalanx_api::event_queue::{EventQueue, Holder};
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

use super::RETRY_BACKOFF;
use super::control_plane::{ControlPlane, EventRecord, EventType, PodReport, ReportOutcome};
use super::disk::health::DiskHealth;
use super::disk::{Assignments, must_survive_power_loss};
use super::manifests::Mirrors;
use super::sync::{Gone, SyncActor};

/// The number of first occurrences of events that can wait. Beyond it, the namespace that has the most loses its oldest.
pub const EVENTS_WAITING_MAX: usize = 1024;
/// The maximum number of statuses or events per call.
const BATCH_MAX: usize = 256;

/// The latest undelivered status of each pod.
#[derive(Default)]
pub struct StatusBoard {
    waiting: Mutex<BTreeMap<String, PodReport>>,
    /// The UIDs of the batch that is being sent. Locked after `waiting`.
    sending: Mutex<Vec<String>>,
    /// The UIDs of the pods that must report even if their status has not changed.
    requested: Mutex<BTreeSet<String>>,
    filled: Notify,
    /// Whether every status has been delivered. Notifies after each batch.
    delivered: watch::Sender<bool>,
}

impl StatusBoard {
    pub fn put(&self, report: PodReport) {
        self.requested.lock().remove(&report.uid);

        let mut waiting = self.waiting.lock();
        waiting.insert(report.uid.clone(), report);
        self.delivered.send_replace(false);
        drop(waiting);
        self.filled.notify_one();
    }

    /// Drops the pending status of a removed pod.
    pub fn forget(&self, uid: &str) {
        self.waiting.lock().remove(uid);
        self.requested.lock().remove(uid);
        self.filled.notify_one();
    }

    /// Records that the control plane needs a pod's current status.
    pub fn request(&self, uid: &str) {
        self.requested.lock().insert(uid.to_owned());
    }

    pub fn is_requested(&self, uid: &str) -> bool {
        self.requested.lock().contains(uid)
    }

    /// Queues a status, and waits until it has been delivered or forgotten.
    pub async fn deliver(&self, report: PodReport) {
        let uid = report.uid.clone();
        let mut progress = self.delivered.subscribe();
        self.put(report);

        while self.is_pending(&uid) && progress.changed().await.is_ok() {}
    }

    fn is_pending(&self, uid: &String) -> bool {
        let waiting = self.waiting.lock();
        waiting.contains_key(uid) || self.sending.lock().contains(uid)
    }

    /// Resolves when every status has been delivered.
    pub async fn delivered(&self) {
        // `self` owns the sender, so this cannot fail.
        let _ = self.delivered.subscribe().wait_for(|delivered| *delivered).await;
    }

    /// Takes the next batch of reports that are due. Call it only after the previous one was delivered or given back.
    fn take(&self, is_due: impl Fn(&PodReport) -> bool) -> Vec<PodReport> {
        let mut waiting = self.waiting.lock();
        self.delivered.send_replace(waiting.is_empty());

        let due = waiting.values().filter(|report| is_due(report)).take(BATCH_MAX);
        let uids: Vec<String> = due.map(|report| report.uid.clone()).collect();
        self.sending.lock().clone_from(&uids);
        uids.iter().filter_map(|uid| waiting.remove(uid)).collect()
    }

    /// Requeues undelivered statuses, unless newer ones are queued.
    fn give_back(&self, batch: Vec<PodReport>) {
        let mut waiting = self.waiting.lock();
        for report in batch {
            waiting.entry(report.uid.clone()).or_insert(report);
        }
    }
}

/// The queue of events for the control plane.
pub struct Recorder {
    node: String,
    waiting: Mutex<EventQueue<EventRecord>>,
    /// The origin of the queue's times.
    began: Instant,
    filled: Notify,
}

impl Recorder {
    /// `node` is the source of the events.
    pub fn new(node: String) -> Self {
        let waiting = Mutex::new(EventQueue::new(Holder::Node, EVENTS_WAITING_MAX));
        Self { node, waiting, began: Instant::now(), filled: Notify::new() }
    }

    pub fn node_name(&self) -> &str {
        &self.node
    }

    /// An event about a pod, or about one of its containers (`field`: `spec.containers{NAME}`).
    pub fn pod(
        &self,
        pod: &Pod,
        field: Option<String>,
        kind: EventType,
        reason: impl Into<Cow<'static, str>>,
        message: String,
    ) {
        let now = Timestamp::now();
        let meta = &pod.metadata;
        self.record(EventRecord {
            kind: "Pod",
            namespace: meta.namespace.clone().unwrap_or_default(),
            name: meta.name.clone().unwrap_or_default(),
            uid: meta.uid.clone().unwrap_or_default(),
            field_path: field,
            event_type: kind,
            reason: reason.into(),
            message,
            first_at: now,
            last_at: now,
            count: 1,
        });
    }

    /// An event about this node.
    pub fn node(&self, kind: EventType, reason: &'static str, message: String) {
        let now = Timestamp::now();
        self.record(EventRecord {
            kind: "Node",
            namespace: String::new(),
            name: self.node.clone(),
            // As a kubelet does.
            uid: self.node.clone(),
            field_path: None,
            event_type: kind,
            reason: reason.into(),
            message,
            first_at: now,
            last_at: now,
            count: 1,
        });
    }

    /// Queues an event. A duplicate of a queued event only increments its count.
    pub fn record(&self, event: EventRecord) {
        let dropped = self.waiting.lock().push(event, self.began.elapsed());
        if let Some(dropped) = dropped {
            tracing::debug!(reason = %dropped.reason, object = dropped.name, "dropped an event from the full queue");
        }
        self.filled.notify_one();
    }

    /// Waits for events that are due.
    async fn next_batch(&self) -> Vec<EventRecord> {
        loop {
            let batch = self.waiting.lock().take(BATCH_MAX, self.began.elapsed());
            if !batch.is_empty() {
                return batch;
            }

            let due = self.waiting.lock().next_repeat();
            tokio::select! {
                () = self.filled.notified() => {}
                () = tokio::time::sleep_until(self.began + due.unwrap_or_default()), if due.is_some() => {}
            }
        }
    }
}

/// Delivers statuses and events, and retries with backoff.
#[derive(Clone)]
pub struct Reporter {
    pub(crate) board: Arc<StatusBoard>,
    pub(crate) recorder: Arc<Recorder>,
    pub(crate) mirrors: Arc<Mirrors>,
    pub(crate) control: Arc<dyn ControlPlane>,
    pub(crate) assignments: Arc<Assignments>,
    pub(crate) disk_health: Arc<DiskHealth>,
}

impl Actor for Reporter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let Self { board, recorder, mirrors, control, assignments, disk_health } = self.clone();
        let layout = assignments.layout().clone();
        let parent = ctx.path().rsplit_once('/').map_or("", |(parent, _)| parent);
        let sync = ctx.system().named::<SyncActor>(&format!("{parent}/sync"));
        ctx.spawn(async move {
            let mut retry = Retry::new(&RETRY_BACKOFF);
            let mut progress = layout.progress();
            let mut faults = disk_health.subscribe();
            // A status is saved first, or the next agent would report an older one. Readiness must still get through
            // while the disk hangs, but not a pod's end: after a power failure, that pod would run again.
            let is_due = |report: &PodReport| {
                layout.is_saved(&report.uid)
                    || disk_health.fault().is_some() && !must_survive_power_loss(&report.status)
            };
            let is_deleted = |report: &PodReport| {
                assignments.find(&report.uid).is_some_and(|known| known.pod.metadata.deletion_timestamp.is_some())
            };
            let mut has_failed = false;
            loop {
                // A store on a full disk accepts only the statuses of deleted pods, which must not wait for the others.
                let only_deleted = std::mem::take(&mut has_failed);
                let batch = board.take(|report| is_due(report) && (!only_deleted || is_deleted(report)));
                if batch.is_empty() && only_deleted {
                    continue;
                }
                if batch.is_empty() {
                    tokio::select! {
                        () = board.filled.notified() => {}
                        _ = progress.changed() => {}
                        _ = faults.changed() => {}
                    }
                    continue;
                }
                let reports = mirrors.for_api(batch.clone());
                if reports.is_empty() {
                    continue;
                }
                match control.report(reports.clone()).await {
                    Ok(outcomes) => {
                        retry.reset();
                        for (report, outcome) in reports.into_iter().zip(outcomes) {
                            if outcome == ReportOutcome::Gone {
                                // If the mailbox is full, the pod's next report returns `Gone` again.
                                let _ = sync.tell(Gone { uid: report.uid });
                            }
                        }
                    }
                    Err(error) => {
                        tracing::debug!(%error, "pod statuses could not be reported");
                        board.give_back(batch);
                        has_failed = !only_deleted;
                        tokio::select! {
                            () = tokio::time::sleep(retry.next_delay()) => {}
                            () = control.leader_returned() => retry.reset(),
                        }
                    }
                }
            }
        });
        let control = self.control.clone();
        ctx.spawn(async move {
            let mut retry = Retry::new(&RETRY_BACKOFF);
            loop {
                let batch = recorder.next_batch().await;
                while let Err(error) = control.record(batch.clone()).await {
                    tracing::debug!(%error, "events could not be recorded");
                    tokio::time::sleep(retry.next_delay().max(Duration::from_millis(500))).await;
                }
                retry.reset();
            }
        });
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use k8s_openapi::api::core::v1::PodStatus;

    fn report(uid: &str, phase: &str) -> PodReport {
        PodReport {
            namespace: "d".into(),
            name: "n".into(),
            uid: uid.into(),
            status: PodStatus { phase: Some(phase.into()), ..PodStatus::default() },
            memory_peaks: BTreeMap::new(),
        }
    }

    #[test]
    fn only_the_latest_status_of_a_pod_is_delivered() {
        let board = StatusBoard::default();
        board.put(report("a", "Pending"));
        board.put(report("a", "Running"));
        let taken = board.take(|_| true);
        assert_eq!(taken, [report("a", "Running")]);
        board.put(report("a", "Failed"));
        board.give_back(taken);
        assert_eq!(board.take(|_| true), [report("a", "Failed")]);
    }

    #[tokio::test]
    async fn a_final_status_is_delivered_after_the_one_in_flight() {
        let board = StatusBoard::default();
        board.put(report("a", "Running"));
        let in_flight = board.take(|_| true);

        let mut delivery = Box::pin(board.deliver(report("a", "Failed")));
        assert!(futures::poll!(&mut delivery).is_pending());
        board.give_back(in_flight);
        assert_eq!(board.take(|_| true), [report("a", "Failed")]);
        assert!(futures::poll!(&mut delivery).is_pending());

        board.put(report("b", "Running"));
        board.take(|_| true);
        assert!(futures::poll!(&mut delivery).is_ready());
    }

    #[tokio::test]
    async fn repeated_events_count_and_the_oldest_are_dropped_when_too_many_wait() {
        let recorder = Recorder::new("n1".to_owned());
        let pod = Pod::default();
        for _ in 0..3 {
            recorder.pod(&pod, None, EventType::Warning, "BackOff", "again".into());
        }
        let first = recorder.next_batch().await;
        assert_eq!((first.len(), first[0].count), (1, 3));
        for number in 0..=EVENTS_WAITING_MAX {
            recorder.pod(&pod, Some(number.to_string()), EventType::Normal, "Started", "started".into());
        }
        assert_eq!(recorder.next_batch().await[0].field_path.as_deref(), Some("1"));
    }

    #[tokio::test]
    async fn held_repeats_are_sent_without_a_further_event() {
        let recorder = Recorder::new("n1".to_owned());
        for _ in 0..11 {
            recorder.node(EventType::Warning, "ImageGCFailed", "again".into());
            assert_eq!(recorder.next_batch().await[0].count, 1);
        }
    }
}
