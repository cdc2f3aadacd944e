//! Sets requests for the leader, and waits until it has served them.

use std::time::Duration;

use phalanx_api::meta;
use phalanx_api::volume_data::{DataState, MOVE_TO, PAUSES_FEATURE, RESTORE, RESTORE_NODE};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{harmless, list_at, str_at};
use phalanx_cli_base::volumes::LocalClaim;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

pub(super) const POLL: Duration = Duration::from_millis(250);
/// How long a wait outlasts servers that fail or have no leader.
const OUTAGE_MAX: Duration = Duration::from_secs(120);
/// After this long without progress, a wait checks that the leader knows such requests.
const SILENCE: Duration = Duration::from_secs(10);
/// The first version that saves and moves volumes.
const FIRST_VERSION: [u32; 3] = [0, 1, 6];

/// Sets annotations. Null removes one.
pub(super) async fn annotate(client: &ApiClient, path: &str, annotations: Value) -> Result<(), CliError> {
    client.patch(path, MERGE_PATCH, &json!({"metadata": {"annotations": annotations}})).await.map(drop)
}

/// Reads an object, and waits for the servers while they are unavailable.
pub(super) async fn get(client: &ApiClient, path: &str) -> Result<Value, CliError> {
    let began = Instant::now();
    loop {
        match client.get(path).await {
            Err(CliError::Unreachable { .. } | CliError::Server { code: 429 | 500.., .. })
                if began.elapsed() < OUTAGE_MAX =>
            {
                sleep(POLL).await;
            }
            answer => return answer,
        }
    }
}

/// Whether a node runs a version that cannot save or move volumes.
pub(super) fn is_older(node: &Value) -> bool {
    let version = str_at(node, "/status/nodeInfo/kubeletVersion");
    let Some((_, own)) = version.split_once("+phalanx") else { return false };

    let numbers: Vec<u32> = own.split(['.', '-']).filter_map(|number| number.parse().ok()).collect();
    numbers.as_slice() < FIRST_VERSION.as_slice()
}

/// The requests of one command, which are all of one kind.
pub(super) struct Requests<'a> {
    client: &'a ApiClient,
    key: &'static str,
    /// The objects that have a request.
    paths: Vec<String>,
}

impl<'a> Requests<'a> {
    /// Sets the annotations on all objects at once, because the leader moves the claims of one pod only together.
    pub(super) async fn set(
        client: &'a ApiClient,
        key: &'static str,
        requests: Vec<(String, Value)>,
    ) -> Result<Self, CliError> {
        let writes = requests.iter().map(|(path, annotations)| annotate(client, path, annotations.clone()));
        futures::future::join_all(writes).await.into_iter().collect::<Result<(), CliError>>()?;

        let paths = requests.into_iter().map(|(path, _)| path).collect();
        Ok(Self { client, key, paths })
    }

    /// Waits until the requests for these claims are gone, and returns the claims with the results, in the same order.
    /// Each entry has the path of the object with the request, and that of the claim.
    ///
    /// All are polled together, because the leader soon replaces the cause of a failed restore with `Missing`.
    pub(super) async fn served(&self, awaited: &[(String, String)], doing: &str) -> Result<Vec<LocalClaim>, CliError> {
        let progress = Progress::start("Waiting for the leader");
        let mut results: Vec<Option<LocalClaim>> = vec![None; awaited.len()];
        let mut shown = String::new();
        let mut since = Instant::now();
        loop {
            let mut open = Vec::new();
            for ((path, claim_path), result) in awaited.iter().zip(&mut results).filter(|(_, result)| result.is_none())
            {
                match self.poll(path, claim_path).await? {
                    (claim, true) => open.push(claim),
                    (claim, false) => *result = Some(claim),
                }
            }

            let Some(first) = open.first() else { return Ok(results.into_iter().flatten().collect()) };
            let copying = open.iter().find_map(|claim| Some((claim, claim.message_if(DataState::Copying)?)));
            let message = match copying {
                Some((claim, step)) => format!("{}: {}", claim.key(), harmless(step)),
                None => format!("{doing} {}", first.key()),
            };

            if message != shown {
                progress.set(&message);
                shown = message;
                since = Instant::now();
            } else if since.elapsed() > SILENCE {
                self.check_leader().await?;
                since = Instant::now();
            }
            sleep(POLL).await;
        }
    }

    /// Returns the claim, and whether its request is still open.
    async fn poll(&self, path: &str, claim_path: &str) -> Result<(LocalClaim, bool), CliError> {
        // The result is written before the request is removed, so it must be read second.
        let object = get(self.client, path).await?;
        let has_request = meta::annotation(&object, self.key).is_some();
        let claim = if path == claim_path { object } else { get(self.client, claim_path).await? };
        let claim = LocalClaim::new(&claim, None, None);

        // A claim with a data source is filled without a request.
        let is_filling = !claim.is_bound && claim.message_if(DataState::Copying).is_some();
        Ok((claim, has_request || is_filling))
    }

    /// Like [`Self::served`], for requests that are on the claims themselves.
    pub(super) async fn served_on(&self, claims: &[LocalClaim], doing: &str) -> Result<Vec<LocalClaim>, CliError> {
        let paths = claims.iter().map(|claim| super::claim_path(&claim.namespace, &claim.name));
        self.served(&paths.map(|path| (path.clone(), path)).collect::<Vec<_>>(), doing).await
    }

    /// Withdraws all requests if the leader ignores them. Otherwise a later upgrade would start the work unexpectedly.
    async fn check_leader(&self) -> Result<(), CliError> {
        let Some((leader, _)) = leader(self.client).await.filter(|(_, node)| is_older(node)) else { return Ok(()) };

        let removal = match self.key {
            RESTORE => json!({RESTORE: null, RESTORE_NODE: null}),
            key => json!({key: null}),
        };
        for path in &self.paths {
            annotate(self.client, path, removal.clone()).await?;
        }

        let work = if self.key == MOVE_TO { "move" } else { "back up or restore" };
        Err(CliError::new(format!(
            "the leader {leader} runs a version that cannot {work} volumes, so the request was withdrawn; \
             upgrade all servers"
        )))
    }
}

/// Returns the leader's name and its Node, or `None` if there is none or the user may not know it.
async fn leader(client: &ApiClient) -> Option<(String, Value)> {
    let status = client.get("/phalanx/v1/status").await.ok()?;
    let name = status["leader"].as_str()?;
    Some((name.to_owned(), client.get(&format!("/api/v1/nodes/{name}")).await.ok()?))
}

/// Fails if the leader would take a request of version 0.1.9 for another one.
pub(super) async fn require_current_leader(client: &ApiClient) -> Result<(), CliError> {
    match leader(client).await {
        Some((name, node)) if !list_at(&node, "/status/declaredFeatures").iter().any(|one| one == PAUSES_FEATURE) => {
            Err(CliError::new(format!("the leader {name} needs version 0.1.9 for this; upgrade all servers")))
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        let older = |version: &str| is_older(&json!({"status": {"nodeInfo": {"kubeletVersion": version}}}));
        assert!(older("v1.36.0+phalanx.0.1.5") && older("v1.36.0+phalanx"));
        assert!(!older("v1.36.0+phalanx.0.1.6") && !older("v1.36.0+phalanx.0.1.10") && !older(""));
        assert!(!older(phalanx_node::node_info::KUBELET_VERSION));
    }
}
