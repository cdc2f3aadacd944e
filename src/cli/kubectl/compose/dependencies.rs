//! Waits for one entry of a service's `depends_on`.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::progress::Progress;
use phalanx_compose::SERVICE;
use phalanx_compose::live::{self, Dependency};
use tokio::time::Instant;

use super::{POLL, Projects, START_MAX, list};
use crate::manifest::Intent;

/// The timers of the waits that have failed, by the dependency's path and condition.
///
/// The next dependent continues with them. So it finds a dependency that has recovered, but does not wait for it again.
#[derive(Default)]
pub(super) struct FailedWaits(Mutex<HashMap<(String, String), Timers>>);

impl FailedWaits {
    fn lock(&self) -> MutexGuard<'_, HashMap<(String, String), Timers>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Clone, Copy)]
struct Timers {
    begun: Instant,
    /// When a container was first seen to run.
    running: Option<Instant>,
}

impl Projects {
    /// Waits for a dependency's condition, and returns why it failed, if it did.
    pub(super) async fn wait_for(
        &self,
        client: &ApiClient,
        other: &Intent,
        on: &Dependency,
        progress: &Progress,
    ) -> Result<Option<String>, CliError> {
        let key = (other.path(), on.condition.clone());
        let earlier = self.failed_waits.lock().remove(&key);
        let mut timers = earlier.unwrap_or(Timers { begun: Instant::now(), running: None });
        let pods = format!("/api/v1/namespaces/{}/pods", other.namespace);
        let pull_grace = self.pull_grace(&other.object);

        let failure = loop {
            self.check_release(client).await?;
            let workload = client.get(&other.path()).await?;
            let pods = list(client, &pods, &format!("{SERVICE}={}", other.name)).await?;

            let waited = timers.begun.elapsed();
            match on.progress(&workload, &pods, timers.running.map_or(0, |since| since.elapsed().as_secs())) {
                live::Progress::Met => return Ok(None),
                live::Progress::Failed(_) if waited < pull_grace && pods.iter().any(live::lacks_image) => {}
                live::Progress::Failed(why) => break why,
                live::Progress::Running => timers.running = timers.running.or(Some(Instant::now())),
                _ if waited > START_MAX => break format!("it has not started in {START_MAX:?}"),
                _ => {}
            }
            if self.deadline.is_some_and(|deadline| std::time::Instant::now() >= deadline) {
                break "the time of --timeout is over".to_owned();
            }

            progress.set(format!("Waiting for {} ({})", other.resource.display(&other.name), on.condition));
            tokio::time::sleep(POLL).await;
        };

        self.failed_waits.lock().insert(key, timers);
        Ok(Some(failure))
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicBool, Ordering};

    use serde_json::json;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_the_first_dependent_waits_for_a_dependency_that_does_not_start() {
        let is_ready = Arc::new(AtomicBool::new(false));
        let serves_pod = is_ready.clone();
        let client = ApiClient::in_memory(axum::Router::new().fallback(move || {
            let pod = json!({"status": {"conditions": [{"type": "Ready", "status": "True"}]}});
            std::future::ready(
                json!({"items": serves_pod.load(Ordering::Relaxed).then_some(pod).as_slice()}).to_string(),
            )
        }));

        let resource = crate::discovery::tests::some().resolve("deployments").unwrap().clone();
        let database = Intent { resource, namespace: "x".into(), name: "db".into(), object: json!({}) };
        let noted = json!([{"service": "db", "condition": "service_healthy", "required": true}]).to_string();
        let on = Dependency::all_of(&json!({"metadata": {"annotations": {"phalanx.dev/compose-depends-on": noted}}}))
            .remove(0);
        let projects = Projects::default();
        let progress = Progress::start("Applying");

        let begun = Instant::now();
        for _ in 0..3 {
            let failure = projects.wait_for(&client, &database, &on, &progress).await.unwrap();
            assert_eq!(failure.unwrap(), "it has not started in 600s");
        }
        assert!(begun.elapsed() < 2 * START_MAX, "{:?}", begun.elapsed());

        is_ready.store(true, Ordering::Relaxed);
        assert_eq!(projects.wait_for(&client, &database, &on, &progress).await.unwrap(), None);
    }
}
