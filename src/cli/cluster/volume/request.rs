//! Sets requests for the leader, and waits until it has served them.

use std::time::Duration;

use phalanx_api::meta;
use phalanx_api::volume_data::DataState;
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, MERGE_PATCH};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::harmless;
use phalanx_cli_base::volumes::LocalClaim;
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

pub(super) const POLL: Duration = Duration::from_millis(250);
/// How long a wait outlasts servers that fail or have no leader.
const OUTAGE_MAX: Duration = Duration::from_secs(120);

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

/// The requests of one command, which are all of one kind.
pub(super) struct Requests<'a> {
    client: &'a ApiClient,
    key: &'static str,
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

        Ok(Self { client, key })
    }

    /// Waits until the requests for these claims are gone, and returns the claims with the results, in the same order.
    /// Each entry has the path of the object with the request, and that of the claim.
    ///
    /// All are polled together, because the leader soon replaces the cause of a failed restore with `Missing`.
    pub(super) async fn served(&self, awaited: &[(String, String)], doing: &str) -> Result<Vec<LocalClaim>, CliError> {
        let progress = Progress::start("Waiting for the leader");
        let mut results: Vec<Option<LocalClaim>> = vec![None; awaited.len()];
        let mut shown = String::new();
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
}
