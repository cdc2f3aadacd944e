//! Asks the API server which deleted claims still have their data.

use std::time::Duration;

use phalanx_api::replication::Record;
use phalanx_api::volume_data::{DELETED_PATH, DeletedClaims, EARLIER_BACKUPS};
use serde::Deserialize;
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::VOLUMES_PATH;
use crate::CliError;
use crate::client::ApiClient;
use crate::text::{list_at, query, str_at};

/// How long to wait until the data of a replicated claim is kept.
const KEEPING_TIMEOUT: Duration = Duration::from_secs(60);
const KEEPING_POLL: Duration = Duration::from_millis(500);

/// Which of the namespaces that have had a name a request covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reach {
    /// The current one, and those whose data it may restore.
    Own,
    /// Needs the permission in all namespaces.
    AllPredecessors,
}

pub fn path(namespace: &str, claim: Option<&str>, reach: Reach) -> String {
    let deleted = if reach == Reach::AllPredecessors { "true" } else { "false" };
    format!("{DELETED_PATH}/{namespace}{}", query(&[("claim", claim.unwrap_or_default()), ("deleted", deleted)]))
}

pub async fn read(
    client: &ApiClient,
    namespace: &str,
    claim: Option<&str>,
    reach: Reach,
) -> Result<DeletedClaims, CliError> {
    Ok(DeletedClaims::deserialize(client.get(&path(namespace, claim, reach)).await?)?)
}

/// Like [`read`], but finds nothing if the server lacks the route or the user the permission.
pub async fn read_if_served(
    client: &ApiClient,
    namespace: &str,
    claim: Option<&str>,
    reach: Reach,
) -> Result<DeletedClaims, CliError> {
    match read(client, namespace, claim, reach).await {
        Err(CliError::Server { code: 403 | 404, .. }) => Ok(DeletedClaims::default()),
        found => found,
    }
}

/// Waits while the data of a deleted claim is copied out of its replicated volume, because it is listed only afterwards.
/// Returns false if that takes too long. A user who may not list volumes does not wait.
pub async fn await_keeping(client: &ApiClient, namespace: &str, claim: &str) -> bool {
    let deadline = Instant::now() + KEEPING_TIMEOUT;
    while let Ok(all) = client.get(VOLUMES_PATH).await
        && list_at(&all, "/items").iter().any(|volume| is_being_kept(volume, namespace, claim))
    {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(KEEPING_POLL).await;
    }
    true
}

fn is_being_kept(volume: &Value, namespace: &str, claim: &str) -> bool {
    let is_own = volume["spec"]["claimRef"]["namespace"] == namespace && volume["spec"]["claimRef"]["name"] == claim;
    let is_doomed = str_at(volume, "/status/phase") == "Released"
        && str_at(volume, "/spec/persistentVolumeReclaimPolicy") == "Delete";
    is_own && is_doomed && Record::of_object(volume).is_some_and(|record| !record.primary.is_erased)
}

/// Tells how a namespace gets the data of its predecessor.
pub fn grant_hint(namespace: &str) -> String {
    format!(
        "the data of a deleted namespace needs an administrator, who runs `phalanx annotate namespace {namespace} \
         {EARLIER_BACKUPS}=true --overwrite`"
    )
}
