//! `phalanx volume`: lists, backs up, verifies, restores and moves local-path and replicated volumes.
//!
//! The leader does the work. A command sets a request as an annotation, waits until the leader has removed it, and
//! reads the result from the claim. So the work continues without the command, and repeating the command resumes the
//! wait.

mod backup;
mod deleted;
mod forget;
mod list;
mod moving;
mod request;
mod restore;
mod snapshots;

use clap::{Args, Subcommand};
use phalanx_api::kinds::pod_has_ended;
use phalanx_api::meta;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{print, warn};
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cli_base::volumes::{self, LocalClaim};
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::{Value, json};

/// Arguments of `phalanx volume`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx volume list -A                      Show each claim's node and last backup
  phalanx volume backup data                  Back up the claim data now
  phalanx volume restore data --into copy     Restore its latest backup into a new claim
  phalanx volume restore data --replace       Return the claim itself to that backup
  phalanx volume move data --to n2            Move its volume and its pods to n2")]
pub struct VolumeArgs {
    #[command(subcommand)]
    command: VolumeCommand,
}

#[derive(Subcommand, Clone, Debug)]
enum VolumeCommand {
    /// List the claims of local volumes, with their nodes and last backups
    List {
        /// List the claims of all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// List the deleted claims whose data is still kept
        #[arg(long, conflicts_with = "all_namespaces")]
        deleted: bool,
    },
    /// Move volumes and their pods to another node
    Move(moving::MoveArgs),
    /// Back up claims now, even if they have opted out of scheduled backups
    Backup {
        /// Names of the claims
        #[arg(value_name = "CLAIM", required = true, value_parser = claim_name)]
        claims: Vec<String>,
        /// Cancel their running backups instead. The schedule continues with its next interval
        #[arg(long)]
        cancel: bool,
    },
    /// Read all backups of claims back, to find out whether they can be restored
    Verify {
        /// Names of the claims
        #[arg(value_name = "CLAIM", required = true, value_parser = claim_name)]
        claims: Vec<String>,
    },
    /// List the backups of a namespace, including those of deleted claims
    Backups {
        /// List only the backups of this claim
        #[arg(value_name = "CLAIM", value_parser = claim_name)]
        claim: Option<String>,
        /// List the backups of all namespaces, including deleted ones
        #[arg(short = 'A', long)]
        all_namespaces: bool,
    },
    /// Restore a backup or a deleted claim into a new claim, or into an existing one
    Restore(restore::RestoreArgs),
    /// Delete backups of a claim, or the data that its restores or its deletion have left
    Forget(forget::ForgetArgs),
}

/// Runs the command.
pub async fn run(args: VolumeArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    match args.command {
        VolumeCommand::List { deleted: true, .. } => deleted::list(&client, global).await,
        VolumeCommand::List { all_namespaces, .. } => list::run(&client, all_namespaces, global).await,
        VolumeCommand::Move(args) => moving::run(&client, args).await,
        VolumeCommand::Backup { claims, cancel: false } => backup::make(&client, &claims).await,
        VolumeCommand::Backup { claims, cancel: true } => backup::cancel(&client, &claims).await,
        VolumeCommand::Verify { claims } => backup::verify(&client, &claims).await,
        VolumeCommand::Forget(args) => forget::run(&client, args).await,
        VolumeCommand::Backups { claim, all_namespaces } => {
            snapshots::run(&client, claim.as_deref(), all_namespaces, global).await
        }
        VolumeCommand::Restore(args) => restore::run(&client, args).await,
    }
}

/// Parses `NAME` or `pvc/NAME`.
fn claim_name(word: &str) -> Result<String, CliError> {
    let name = ["pvc/", "persistentvolumeclaim/"].iter().find_map(|kind| word.strip_prefix(kind)).unwrap_or(word);
    match phalanx_sys::dns_names::is_subdomain(name) {
        true => Ok(name.to_owned()),
        false => Err(CliError::new("not the name of a claim; select its namespace with -n")),
    }
}

fn snapshot_id(id: &str) -> Result<String, CliError> {
    match phalanx_api::volume_data::is_snapshot_id(id) {
        true => Ok(id.to_owned()),
        false => Err(CliError::new("not the ID of a snapshot; `phalanx volume backups` lists them")),
    }
}

/// Parses `NAME` or `node/NAME`.
fn node_name(word: &str) -> Result<String, CliError> {
    let name = word.strip_prefix("node/").unwrap_or(word);
    phalanx_membership::check_name(name).map_err(CliError::new)?;
    Ok(name.to_owned())
}

fn claim_path(namespace: &str, name: &str) -> String {
    format!("{}/{name}", volumes::claims_path(Some(namespace)))
}

/// Reads these claims of the client's namespace. Fails unless all exist and are local.
async fn named_claims(client: &ApiClient, names: &[String]) -> Result<Vec<LocalClaim>, CliError> {
    let all = volumes::read(client, Some(&client.namespace)).await?;

    let mut named: Vec<LocalClaim> = Vec::new();
    for name in names {
        let Some(claim) = all.iter().find(|claim| claim.name == *name && !claim.is_foreign) else {
            client.get(&claim_path(&client.namespace, name)).await?;
            return Err(CliError::new(format!("the claim {name} has neither a local-path nor a replicated volume")));
        };
        if named.iter().all(|known| known.name != *name) {
            named.push(claim.clone());
        }
    }
    Ok(named)
}

/// Reads the pods of a namespace that use a claim, and have neither ended nor been deleted.
async fn pods_of(client: &ApiClient, namespace: &str, claim: &str) -> Result<Vec<Value>, CliError> {
    let pods = client.get(&format!("/api/v1/namespaces/{namespace}/pods")).await?;
    Ok(list_at(&pods, "/items").iter().filter(|pod| uses(pod, claim)).cloned().collect())
}

fn uses(pod: &Value, claim: &str) -> bool {
    let is_live = !meta::is_terminating(pod) && !pod_has_ended(str_at(pod, "/status/phase"));
    is_live && list_at(pod, "/spec/volumes").iter().any(|volume| volume["persistentVolumeClaim"]["claimName"] == claim)
}

/// Prints a list in the selected format. `rows` begins with the headings.
fn print_list(items: Value, rows: &[Vec<String>], if_empty: &str, global: &Global) -> Result<(), CliError> {
    let list = json!({"items": items});
    match global.output() {
        Output::Json => print(&text::json(&list)?),
        Output::Yaml => print(&text::yaml(&list)?),
        Output::Template(template) => print(&template.render(&list, true)?),
        _ if rows.len() > 1 => print(&align(rows)),
        _ => {
            warn(if_empty);
            Ok(())
        }
    }
}

/// Prints each failure, and fails if there is one.
fn fail_for(failures: &[String]) -> Result<(), CliError> {
    for failure in failures {
        warn(&format!("error: {}", text::harmless(failure)));
    }
    if failures.is_empty() { Ok(()) } else { Err(CliError::Reported) }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        global: Global,
        #[command(flatten)]
        args: VolumeArgs,
    }

    #[test]
    fn contradictory_and_incomplete_command_lines_are_rejected() {
        let parses = |line: &str| Line::try_parse_from(["volume"].into_iter().chain(line.split(' '))).is_ok();
        for line in [
            "move a pvc/b --to n2",
            "move --from node/n1 --to n2",
            "move --from n1 --cancel",
            "restore a --into b --snapshot 0123abcd --node n1",
            "restore a --into b --storage-class replicated",
            "restore a --empty",
            "restore --missing -A --node n1",
            "restore a --replace --snapshot 0123abcd",
            "restore a --undo",
            "forget a --snapshot 0123abcd,4567abcd",
            "forget a --deleted",
        ] {
            assert!(parses(line), "{line}");
        }
        for line in [
            "move a",
            "move --to n2",
            "move a --from n1 --to n2",
            "move a --to n2 --cancel",
            "backup shop/a",
            "backup ..",
            "restore",
            "restore a -A",
            "restore a --storage-class replicated",
            "restore a --replace --storage-class replicated",
            "restore --missing --storage-class replicated",
            "restore a --missing",
            "restore a --snapshot nothing",
            "restore a --into b --empty",
            "restore a --snapshot 0123abcd --from-directory",
            "restore --missing --empty",
            "restore --missing --replace",
            "restore a --replace --into b",
            "restore a --replace --empty",
            "restore a --undo --snapshot 0123abcd",
            "forget a",
            "forget a --all --previous",
            "forget a --all --deleted",
        ] {
            assert!(!parses(line), "{line}");
        }
    }
}
