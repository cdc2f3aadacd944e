//! What `apply` waits for, and for how long, if its failure would roll a project back.
//!
//! Pure. Like the release controller, it judges only the changed services, and lets a rollout go on while it advances.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_api::meta;
use phalanx_api::release::Stamp;
use phalanx_api::rollback::{MONITOR, monitor_seconds};
use phalanx_compose::live;
use serde_json::Value;

/// The default of Deployments. The other kinds have no such field.
const PROGRESS_DEADLINE_S: u64 = 600;

/// The extent of one release.
#[derive(Default)]
pub struct Scope {
    id: String,
    /// The services of which the release has changed an object.
    changed: BTreeSet<String>,
    /// How long a rollout may make no progress.
    stall_timeout: Duration,
    /// The highest number of new pods so far, and when it was reached.
    progress: (usize, Duration),
}

impl Scope {
    pub fn new(id: String) -> Self {
        Self { id, ..Self::default() }
    }

    /// Adds an object as the server returned it.
    pub fn add(&mut self, object: &Value) {
        if Stamp::of(object).is_some_and(|stamp| stamp.id == self.id) {
            self.changed.extend(live::service(object).map(str::to_owned));
        }

        let deadline = object["spec"]["progressDeadlineSeconds"].as_u64().unwrap_or(PROGRESS_DEADLINE_S);
        let monitor = monitor_seconds(meta::annotation(object, MONITOR)).unsigned_abs();
        self.stall_timeout = self.stall_timeout.max(Duration::from_secs(deadline + u64::from(monitor)));
    }

    /// Whether this object can fail the command. If nothing has changed, a failure undoes nothing, so all can.
    pub fn covers(&self, object: &Value) -> bool {
        // A Job may be the migration of an earlier attempt.
        self.changed.is_empty()
            || object["kind"] == "Job"
            || live::service(object).is_none_or(|service| self.changed.contains(service))
    }

    /// Returns how long the whole wait may take, given the progress so far.
    pub fn limit(&mut self, new_pods: usize, elapsed: Duration) -> Duration {
        if new_pods > self.progress.0 {
            self.progress = (new_pods, elapsed);
        }

        self.progress.1 + self.stall_timeout
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::release::Change;
    use phalanx_compose::SERVICE;
    use serde_json::json;

    use super::*;

    fn applied(service: &str, id: &str) -> Value {
        let mut object = json!({"kind": "Deployment", "metadata": {"labels": {SERVICE: service}}});
        Stamp { id: id.to_owned(), change: Change::Added }.write_to(&mut object);
        object
    }

    #[test]
    fn an_unchanged_service_cannot_fail_the_release_of_another() {
        let mut scope = Scope::new("b".to_owned());
        scope.add(&applied("mail", "a"));
        assert!(scope.covers(&applied("mail", "a")));

        scope.add(&applied("web", "b"));
        assert!(scope.covers(&applied("web", "b")));
        assert!(!scope.covers(&applied("mail", "a")));
    }

    #[test]
    fn each_further_pod_extends_the_wait() {
        let mut scope = Scope::new("a".to_owned());
        scope.add(&applied("web", "a"));

        for (new_pods, elapsed, expected) in [(1, 0, 605), (2, 400, 1005), (1, 500, 1005), (2, 600, 1005)] {
            assert_eq!(scope.limit(new_pods, Duration::from_secs(elapsed)).as_secs(), expected);
        }
    }
}
