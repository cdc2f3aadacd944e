//! The pending and the written reports about unschedulable pods.
//!
//! Pure. The scheduler's actor writes a changed report as a FailedScheduling event and the condition
//! PodScheduled=False. Once a pod is placed and only waits for its volumes, the condition is removed.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodCondition};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

/// The maximum number of concurrent report writes. Reports are not urgent, so others wait.
const REPORTS_IN_FLIGHT: usize = 16;

/// The reports, by pod UID.
#[derive(Default)]
pub struct Reports {
    /// The newest unwritten report of each pod.
    due: HashMap<Arc<str>, Report>,
    writing: HashSet<Arc<str>>,
    /// The last report of each pod that is still pending.
    latest: HashMap<Arc<str>, Report>,
}

/// Why a pod is pending, and its nominated node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Report {
    /// Empty once no node rejects the pod.
    pub reasons: String,
    /// Follows the reasons. It changes with every pod in the cluster, so it does not trigger a write by itself.
    pub advice: String,
    pub nominated: Option<Arc<str>>,
}

/// The result of writing a report.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    Written,
    /// The pod has changed meanwhile.
    Outrun,
    Refused,
}

impl Reports {
    /// Whether this report differs from the last one, ignoring the advice.
    pub fn is_news(&self, uid: &str, report: &Report) -> bool {
        self.latest.get(uid).is_none_or(|before| report.is_news_after(before))
    }

    pub fn submit(&mut self, uid: &Arc<str>, report: Report) {
        if self.is_news(uid, &report) {
            self.latest.insert(Arc::clone(uid), report.clone());
            self.due.insert(Arc::clone(uid), report);
        }
    }

    /// Forgets a pod that is no longer pending.
    pub fn forget(&mut self, uid: &str) {
        self.due.remove(uid);
        self.latest.remove(uid);
    }

    /// The next report to write; `None` while too many writes are in flight.
    pub fn take_next(&mut self) -> Option<(Arc<str>, Report)> {
        if self.writing.len() >= REPORTS_IN_FLIGHT {
            return None;
        }
        let uid = self.due.keys().find(|uid| !self.writing.contains(*uid)).cloned()?;
        let report = self.due.remove(&uid)?;
        Some((uid, report))
    }

    pub fn begin(&mut self, uid: &Arc<str>) {
        self.writing.insert(Arc::clone(uid));
    }

    /// Records the result of writing `report`. If the pod has changed meanwhile, the report is due again at once: the
    /// pod's next attempt may be minutes away, and it would show an old reason until then.
    pub fn end(&mut self, uid: &Arc<str>, report: Report, outcome: Outcome) {
        self.writing.remove(uid);
        match outcome {
            Outcome::Outrun if self.latest.contains_key(uid) => {
                // A newer report takes precedence.
                self.due.entry(Arc::clone(uid)).or_insert(report);
            }
            Outcome::Written | Outcome::Outrun => {}
            // It is reported again after the pod's next attempt.
            Outcome::Refused => {
                self.latest.remove(uid);
            }
        }
    }
}

impl Report {
    fn is_news_after(&self, before: &Report) -> bool {
        self.reasons != before.reasons || self.nominated != before.nominated
    }

    pub fn message(&self) -> String {
        format!("{}{}", self.reasons, self.advice)
    }

    /// The pod with this report as its PodScheduled=False condition and its nominated node; `None` if it already has
    /// them.
    pub fn on(&self, mut pod: Pod, now: Timestamp) -> Option<Pod> {
        if self.reasons.is_empty() {
            return unsaid(pod);
        }
        let (message, nominated) = (self.message(), self.nominated.as_deref());
        let status = pod.status.get_or_insert_default();
        let is_nominated = status.nominated_node_name.as_deref() == nominated;
        status.nominated_node_name = nominated.map(str::to_owned);
        let conditions = status.conditions.get_or_insert_default();
        let old = conditions.iter().position(|condition| condition.type_ == "PodScheduled");
        let mut since = Time(now);
        if let Some(at) = old {
            let old = conditions.remove(at);
            if old.status == "False" {
                if is_nominated && old.message.as_ref() == Some(&message) {
                    return None;
                }
                since = old.last_transition_time.unwrap_or(since);
            }
        }
        conditions.push(PodCondition {
            type_: "PodScheduled".to_owned(),
            status: "False".to_owned(),
            reason: Some("Unschedulable".to_owned()),
            message: Some(message),
            last_transition_time: Some(since),
            observed_generation: pod.metadata.generation,
            ..PodCondition::default()
        });
        Some(pod)
    }
}

/// The pod without the condition and nomination from when it was unschedulable; `None` if it has neither.
fn unsaid(mut pod: Pod) -> Option<Pod> {
    let status = pod.status.as_mut()?;
    let was_nominated = status.nominated_node_name.take().is_some();
    let mut conditions = status.conditions.take().unwrap_or_default();
    let before = conditions.len();
    conditions.retain(|condition| condition.type_ != "PodScheduled");
    let was_refused = conditions.len() < before;
    status.conditions = (!conditions.is_empty()).then_some(conditions);
    (was_nominated || was_refused).then_some(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(reasons: &str, advice: &str, nominated: Option<&str>) -> Report {
        Report { reasons: reasons.to_owned(), advice: advice.to_owned(), nominated: nominated.map(Arc::from) }
    }

    #[test]
    fn only_changes_are_reported() {
        let (mut reports, uid) = (Reports::default(), Arc::<str>::from("a"));
        let mut is_written = |report: Report| {
            let is_news = reports.is_news(&uid, &report);
            reports.submit(&uid, report);
            assert_eq!(reports.take_next().is_some(), is_news);
            is_news
        };
        assert!(is_written(report("full", " Free 1 of cpu.", None)));
        assert!(!is_written(report("full", " Free 2 of cpu.", None)));
        assert!(is_written(report("full", "", Some("n1"))));
        assert!(is_written(report("tainted", "", Some("n1"))));
    }

    #[test]
    fn report_is_retried_immediately_after_pod_update_conflict() {
        let (mut reports, uid) = (Reports::default(), Arc::from("a"));
        let next = |reports: &mut Reports| {
            let (uid, report) = reports.take_next()?;
            reports.begin(&uid);
            Some(report)
        };
        let (old, new) = (report("claim not found", "", None), report("claim unbound", "", None));
        reports.submit(&uid, old.clone());
        assert_eq!(next(&mut reports), Some(old.clone()));
        reports.end(&uid, old.clone(), Outcome::Outrun);
        assert_eq!(next(&mut reports), Some(old.clone()));
        reports.submit(&uid, new.clone());
        assert_eq!(next(&mut reports), None, "one after the other");
        reports.end(&uid, old.clone(), Outcome::Outrun);
        assert_eq!(next(&mut reports), Some(new.clone()), "and the newest of them");
        reports.end(&uid, new.clone(), Outcome::Refused);
        assert_eq!(next(&mut reports), None, "who is refused does not ask at once again");
        reports.submit(&uid, new.clone());
        assert_eq!(next(&mut reports), Some(new.clone()));
        reports.forget(&uid);
        reports.end(&uid, new, Outcome::Outrun);
        assert_eq!(next(&mut reports), None, "it waits no more");
    }

    #[test]
    fn scheduled_pod_is_no_longer_reported_unschedulable() {
        let (mut reports, uid) = (Reports::default(), Arc::from("a"));
        reports.submit(&uid, report("claim not found", "", Some("n1")));
        let (_, refusal) = reports.take_next().unwrap();
        let mut refused = refusal.on(Pod::default(), Timestamp::UNIX_EPOCH).unwrap();
        let ready = PodCondition { type_: "Ready".to_owned(), ..PodCondition::default() };
        refused.status.as_mut().unwrap().conditions.as_mut().unwrap().push(ready.clone());

        reports.submit(&uid, Report::default());
        let (_, report) = reports.take_next().expect("news");
        let placed = report.on(refused, Timestamp::UNIX_EPOCH).expect("a change");
        let status = placed.status.clone().unwrap();
        assert_eq!((status.nominated_node_name, status.conditions), (None, Some(vec![ready])));
        assert_eq!(report.on(placed, Timestamp::UNIX_EPOCH), None);
        assert_eq!(report.on(Pod::default(), Timestamp::UNIX_EPOCH), None, "nothing was ever said of it");
    }

    #[test]
    fn pod_reports_wait_start_and_nominated_node() {
        let first = report("full", "", None).on(Pod::default(), Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(report("full", "", None).on(first.clone(), Timestamp::UNIX_EPOCH), None);
        let later = Timestamp::from_second(9).unwrap();
        let status = report("full", "", Some("n1")).on(first, later).unwrap().status.unwrap();
        assert_eq!(status.nominated_node_name.as_deref(), Some("n1"));
        let conditions = status.conditions.unwrap();
        assert_eq!(conditions.len(), 1);
        assert_eq!(conditions[0].last_transition_time, Some(Time(Timestamp::UNIX_EPOCH)));
    }
}
