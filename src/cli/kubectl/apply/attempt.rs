//! The command's part in a release with one verdict: it opens the record, and sends heartbeats while it writes.
//!
//! The release controller gives the verdict, also after the command has ended; see [`phalanx_api::release`].

use std::time::{Duration, Instant};

use phalanx_api::release::{Abort, Membership, RECORD_SUFFIX, Record, State};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::error::{complain, remark};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::harmless;
use serde_json::{Value, json};

const HEARTBEAT: Duration = Duration::from_secs(3);
const POLL: Duration = Duration::from_millis(100);
/// How long to wait for the controller to begin a rollback, and to finish it, for which pods may have to stop.
const BEGIN_WAIT: Duration = Duration::from_secs(15);
const FINISH_WAIT: Duration = Duration::from_secs(120);
/// The cause of a failure ends up in annotations.
const WHY_CHARS_MAX: usize = 600;

/// One command's hold on the release of a project.
#[derive(Clone)]
pub(crate) struct Attempt {
    path: String,
    id: String,
    command: String,
}

impl Attempt {
    /// The path of a project's record.
    pub fn path(namespace: &str, project: &str) -> String {
        format!("/api/v1/namespaces/{namespace}/configmaps/{project}{RECORD_SUFFIX}")
    }

    /// Begins a release, or continues an undecided one, so that a failure returns to the last good release. Warns and
    /// returns `None` if the cluster does not allow that. See [`Record::timeout_seconds`].
    pub async fn begin(
        client: &ApiClient,
        path: String,
        timeout_seconds: Option<u64>,
        progress: &Progress,
    ) -> Result<Option<Self>, CliError> {
        // Phalanx rejects this value, while Kubernetes' own server ignores the parameter.
        let obstacle = match client.find(&format!("{path}?release=-")).await {
            Err(CliError::Server { code: 400 | 403, .. }) => {
                match Self::open(client, path, timeout_seconds, progress).await {
                    Err(CliError::Server { code: 403, message, .. }) => message,
                    opened => return opened.map(Some),
                }
            }
            Err(error) => return Err(error),
            Ok(_) => "this server does not track releases".to_owned(),
        };

        remark(&format!("Warning: a service that fails is rolled back alone, not with its project: {obstacle}"));
        Ok(None)
    }

    async fn open(
        client: &ApiClient,
        path: String,
        timeout_seconds: Option<u64>,
        progress: &Progress,
    ) -> Result<Self, CliError> {
        let command = format!("{:016x}", rand::random::<u64>());

        loop {
            let stored = await_rollback(client, &path, progress).await?;
            let id = match Record::of(&stored) {
                Some(Record { state: State::RolledBack { is_complete: false, .. }, .. }) => {
                    return Err(CliError::new(
                        "the last release is still being rolled back, so nothing was changed; see `phalanx why`, and \
                         apply again",
                    ));
                }
                Some(earlier) if earlier.state.is_undecided() => earlier.id,
                _ => command.clone(),
            };

            let record = Record {
                id: id.clone(),
                command: command.clone(),
                heartbeat: 0,
                state: State::Applying(None),
                timeout_seconds,
            };
            if store(client, &path, &stored, &record).await? {
                return Ok(Self { path, id, command });
            }
        }
    }

    pub fn membership(&self, replaces: bool) -> Membership {
        Membership { id: self.id.clone(), replaces }
    }

    /// Runs `work`, and sends heartbeats meanwhile.
    pub async fn keep_alive<T>(&self, client: &ApiClient, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);

        loop {
            let heartbeat = async {
                tokio::time::sleep(HEARTBEAT).await;
                self.update(client, None).await
            };
            tokio::select! {
                result = &mut work => return result,
                // If it has failed, the next one may reach a new leader.
                _ = heartbeat => {}
            }
        }
    }

    /// Returns the release's state, unless another command has taken it over.
    pub async fn state(&self, client: &ApiClient) -> Result<Option<State>, CliError> {
        let stored = client.find(&self.path).await?.unwrap_or_default();
        Ok(self.own(&stored).map(|record| record.state))
    }

    /// Fails if this command must apply nothing more.
    pub async fn check(&self, client: &ApiClient) -> Result<(), CliError> {
        self.state(client).await?.filter(State::is_undecided).map(drop).ok_or_else(ended)
    }

    /// Leaves the release to the controller, unless it has failed or was taken over.
    pub async fn finish(&self, client: &ApiClient) -> Result<(), CliError> {
        if self.update(client, Some(State::Watched)).await? { Ok(()) } else { Err(ended()) }
    }

    /// Gives up because of `error`, unless the release has a verdict already. Returns what has become of it.
    pub async fn fail(&self, client: &ApiClient, error: CliError, progress: &Progress) -> Result<CliError, CliError> {
        let (why, blames_unready) = match &error {
            CliError::Unreachable { .. } => return Ok(error),
            // The server's message may quote a Secret.
            CliError::Server { reason, .. } => {
                complain(&error);
                (format!("the server rejected a request of `apply` ({reason})"), false)
            }
            CliError::Message(message) => (message.chars().take(WHY_CHARS_MAX).collect(), true),
            other => (other.to_string(), false),
        };
        self.update(client, Some(State::Applying(Some(Abort { why, blames_unready })))).await?;

        let stored = await_rollback(client, &self.path, progress).await?;
        let report = match self.own(&stored).map(|record| record.state) {
            Some(State::RolledBack { outcome, .. }) => outcome.report,
            Some(State::Applying(Some(Abort { why, .. }))) => {
                format!("{why}. Its rollback has not begun; see `phalanx status`, or apply the earlier file.")
            }
            Some(_) => return Ok(error),
            None => return Ok(CliError::new("another command has taken over this release, and reports its verdict")),
        };
        Ok(CliError::new(harmless(&format!("the release failed: {report}")).into_owned()))
    }

    /// Sends a heartbeat, with a new state if there is one. Returns false if the release has failed or was taken over.
    async fn update(&self, client: &ApiClient, state: Option<State>) -> Result<bool, CliError> {
        loop {
            let stored = client.find(&self.path).await?.unwrap_or_default();
            let Some(mut record) = self.own(&stored) else { return Ok(false) };
            if !record.state.is_undecided() {
                return Ok(matches!(record.state, State::Kept { .. }));
            }

            record.heartbeat = record.heartbeat.wrapping_add(1);
            record.state = state.clone().unwrap_or(record.state);
            if store(client, &self.path, &stored, &record).await? {
                return Ok(true);
            }
        }
    }

    fn own(&self, stored: &Value) -> Option<Record> {
        Record::of(stored).filter(|record| record.command == self.command)
    }
}

fn ended() -> CliError {
    CliError::new("the release has ended")
}

/// Replaces the `stored` record, which may be null. Returns false if another writer came first.
async fn store(client: &ApiClient, path: &str, stored: &Value, record: &Record) -> Result<bool, CliError> {
    let (list, name) = path.rsplit_once('/').unwrap_or_default();
    let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
    record.write_to(&mut object);

    let written = if stored.is_null() {
        client.post(list, &object).await
    } else {
        object["metadata"]["resourceVersion"] = stored["metadata"]["resourceVersion"].clone();
        client.patch(path, MERGE_PATCH, &object).await
    };
    match written {
        Err(CliError::Server { code: 409, .. }) => Ok(false),
        written => written.map(|_| true),
    }
}

/// Returns the stored record or null, once no rollback is under way or the time is over.
async fn await_rollback(client: &ApiClient, path: &str, progress: &Progress) -> Result<Value, CliError> {
    let begun = Instant::now();

    loop {
        let stored = client.find(path).await?.unwrap_or_default();
        let limit = match Record::of(&stored).map(|record| record.state) {
            Some(State::Applying(Some(_))) => BEGIN_WAIT,
            Some(State::RolledBack { is_complete: false, .. }) => FINISH_WAIT,
            _ => Duration::ZERO,
        };
        if begun.elapsed() >= limit {
            return Ok(stored);
        }

        progress.set("Waiting for the rollback");
        tokio::time::sleep(POLL).await;
    }
}
