//! `phalanx volume forget`: deletes backups, or the directories that restores have replaced.

use clap::{ArgGroup, Args};
use phalanx_api::volume_data::{BACKUP_NOW, BACKUPS_PATH, DataState, FORGOTTEN, RESTORE};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::println;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{counted, query};
use phalanx_cli_base::volumes;
use serde::Deserialize;
use serde_json::json;

use super::request::{self, Requests};
use super::{claim_name, claim_path, fail_for, named_claims, snapshot_id};

#[derive(Args, Clone, Debug)]
#[command(
    group(ArgGroup::new("what").required(true).args(["snapshot", "all", "previous"])),
    after_help = "This cannot be undone. Deleting backups needs an administrator, and also works on a full destination.

Examples:
  phalanx volume forget data --snapshot 4f2a91c0,77e0b1d3    Delete two backups
  phalanx volume forget old --all                            Delete all backups of the claim old
  phalanx volume forget data --previous                      Delete what --replace has kept"
)]
pub(super) struct ForgetArgs {
    /// The claim. It may have been deleted
    #[arg(value_name = "CLAIM", value_parser = claim_name)]
    claim: String,

    /// Delete these backups, as listed by `phalanx volume backups`
    #[arg(long, value_name = "ID", value_delimiter = ',', value_parser = snapshot_id)]
    snapshot: Vec<String>,

    /// Delete all backups with this claim's name, including those of earlier claims and namespaces
    #[arg(long)]
    all: bool,

    /// Delete the directories from before the claim's restores, which ends their undo
    #[arg(long)]
    previous: bool,
}

#[derive(Deserialize)]
struct Response {
    /// The short IDs.
    removed: Vec<String>,
}

pub(super) async fn run(client: &ApiClient, args: ForgetArgs) -> Result<(), CliError> {
    request::require_current_leader(client).await?;
    if args.previous {
        return previous(client, &args.claim).await;
    }

    let key = format!("{}/{}", client.namespace, args.claim);
    let ids = args.snapshot.join(",");
    let selection = query(&[("claim", &args.claim), ("snapshots", &ids), ("all", if args.all { "true" } else { "" })]);

    let progress = Progress::start(format!("Deleting backups of {key}"));
    let response = client.delete(&format!("{BACKUPS_PATH}/{}{selection}", client.namespace), &json!({})).await;
    drop(progress);

    // Even after an error, some may be gone.
    update_status(client, &args.claim).await?;
    let removed = Response::deserialize(response?)?.removed;
    println(&format!("{key}: {} deleted", counted(removed.len(), "backup")))?;

    let unknown = args.snapshot.iter().filter(|id| !is_among(id, &removed));
    fail_for(&unknown.map(|id| format!("{key} has no backup {id}")).collect::<Vec<_>>())
}

fn is_among(id: &str, short_ids: &[String]) -> bool {
    short_ids.iter().any(|short| !short.is_empty() && id.starts_with(short))
}

/// Has the leader look at the repository again, because the claim's status may name a backup that is gone.
async fn update_status(client: &ApiClient, name: &str) -> Result<(), CliError> {
    let claims = volumes::read(client, Some(&client.namespace)).await?;
    if !claims.iter().any(|claim| claim.name == name && claim.backup.made_s > 0) {
        return Ok(());
    }

    // An open request must not be lost, and its job looks at the repository too.
    let path = claim_path(&client.namespace, name);
    if request::get(client, &path).await?["metadata"]["annotations"][BACKUP_NOW].is_null() {
        request::annotate(client, &path, json!({BACKUP_NOW: FORGOTTEN})).await?;
    }
    Ok(())
}

async fn previous(client: &ApiClient, name: &str) -> Result<(), CliError> {
    let claims = named_claims(client, &[name.to_owned()]).await?;
    let request = vec![(claim_path(&client.namespace, name), json!({RESTORE: "discard-previous"}))];

    for claim in Requests::set(client, RESTORE, request).await?.served_on(&claims, "Waiting for").await? {
        match (&claim.data, claim.key()) {
            (Some(data), key) if data.state == DataState::Done => println(&format!("{key}: {}", data.message))?,
            (data, key) => fail_for(&[format!("{key}: {}", data.as_ref().map_or("no result", |data| &data.message))])?,
        }
    }
    Ok(())
}
