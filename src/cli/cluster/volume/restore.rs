//! `phalanx volume restore`: creates a claim from a backup, or requests other data for existing claims.

mod predecessor;
mod set;

use clap::{ArgGroup, Args};
use jiff::Timestamp;
use phalanx_api::replication::{SITES, Sites};
use phalanx_api::volume_data::{
    ALONE, BACKUP_GROUP, BACKUP_KIND, Catalog, DataState, OwnLineage, RESTORE, RESTORE_NODE, Snapshot,
};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{counted, harmless, list_at};
use phalanx_cli_base::volumes::{self, LocalClaim};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::backup::{backups, earlier_hint};
use super::request::{self, POLL, Requests};
use super::{claim_name, claim_path, deleted, fail_for, named_claims, node_name, snapshot_id};

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";
const LATEST: &str = "latest";

#[derive(Args, Clone, Debug)]
#[command(
    group(ArgGroup::new("source").args(["snapshot", "from_directory", "empty", "missing", "undo", "cancel"])),
    after_help = "Existing data is never overwritten: --replace keeps the claim's previous directory.
Claims that were saved together are restored together.

Examples:
  phalanx volume restore data --into copy            Restore the latest backup into a new claim
  phalanx volume restore data --into data            Bring back a deleted claim
  phalanx volume restore data --replace              Return the claim to its latest backup
  phalanx volume restore data --undo                 Return it to the data from before that
  phalanx volume restore data --snapshot 4f2a91c0    Restore a claim whose directory is gone
  phalanx volume restore --missing -A --node n4      Restore them all; n4 replaces removed nodes"
)]
pub(super) struct RestoreArgs {
    /// The claim whose data is restored. With --into, it may have been deleted
    #[arg(value_name = "CLAIM", required_unless_present = "missing", value_parser = claim_name)]
    claim: Option<String>,

    /// Create a claim with this name from the backup
    #[arg(long, value_name = "NEW", value_parser = claim_name, conflicts_with_all = ["from_directory", "empty", "undo", "cancel"])]
    into: Option<String>,

    /// With --into, the StorageClass of the new claim [default: that of the original]
    #[arg(long, value_name = "CLASS", requires = "into", conflicts_with_all = ["replace", "missing", "from_directory", "empty", "undo", "cancel"])]
    storage_class: Option<String>,

    /// The data, as listed by `phalanx volume backups` or `phalanx volume list --deleted` [default: the latest]
    #[arg(long, value_name = "ID", value_parser = snapshot_id)]
    snapshot: Option<String>,

    /// Restore the claim although it has data. Its pods are recreated, and its previous directory is kept
    #[arg(long, conflicts_with_all = ["into", "from_directory", "empty", "missing", "undo", "cancel"])]
    replace: bool,

    /// Return to the directory that the last --replace has replaced, and keep the current one instead
    #[arg(long)]
    undo: bool,

    /// Leave the claims that were saved with this one as they are. Their data may then not match
    #[arg(long, conflicts_with_all = ["from_directory", "empty", "missing", "cancel"])]
    alone: bool,

    /// Cancel the running restore of the claim
    #[arg(long)]
    cancel: bool,

    /// Copy the directory that the claim, or an earlier one with its name, has left on a node
    #[arg(long)]
    from_directory: bool,

    /// Start with an empty volume, although the claim or an earlier one with its name has had data
    #[arg(long)]
    empty: bool,

    /// Restore the latest backup of each claim that lacks its data
    #[arg(long, conflicts_with_all = ["claim", "into"])]
    missing: bool,

    /// With --missing, restore the claims of all namespaces
    #[arg(short = 'A', long, conflicts_with = "claim")]
    all_namespaces: bool,

    /// The node that gets a new claim [default: that of its first pod], or the data of a node that was removed
    #[arg(long, value_name = "NODE", value_parser = node_name)]
    node: Option<String>,
}

/// How a request has ended.
#[derive(Debug, PartialEq, Eq)]
enum Outcome<'a> {
    Restored,
    Present,
    Failed(&'a str),
}

pub(super) async fn run(client: &ApiClient, mut args: RestoreArgs) -> Result<(), CliError> {
    if let Some(node) = &args.node {
        // The leader checks the node for users who may not read it.
        match client.get(&format!("/api/v1/nodes/{node}")).await {
            Ok(_) | Err(CliError::Server { code: 403, .. }) => {}
            Err(error) => return Err(error),
        }
    }

    if let Some(class) = &args.storage_class {
        require_built_in(client, class).await?;
    }

    if let Some(claim) = &args.claim
        && args.snapshot.is_none()
        && (args.replace || args.into.is_some())
    {
        predecessor::require_none(client, claim).await?;
    }

    let takes_snapshot = !(args.from_directory || args.empty || args.undo || args.cancel);
    let kept = match args.claim.as_deref().filter(|_| takes_snapshot) {
        Some(claim) => deleted::choose(client, claim, args.snapshot.as_deref()).await?,
        None => None,
    };
    if let Some(kept) = kept {
        if let Some(new) = &args.into {
            // On its own node, the directory is only renamed.
            let node = args.node.as_deref().unwrap_or(&kept.node);
            post_claim(client, new, &kept.snapshot, Some(node), &args).await?;
            return await_claim(client, new, node, &format!("the deleted claim {}", harmless(&kept.snapshot.claim)))
                .await;
        }
        args.snapshot = Some(kept.snapshot.id);
    }

    match (&args.claim, &args.into) {
        (Some(claim), Some(new)) => create(client, claim, new, &args).await,
        (Some(claim), None) if args.cancel => {
            let path = claim_path(&client.namespace, claim);
            request::annotate(client, &path, json!({RESTORE: null, RESTORE_NODE: null})).await?;
            println(&format!("{}/{claim}: restore canceled, unless it has already finished", client.namespace))
        }
        (Some(claim), None) => in_place(client, claim, &args).await,
        (None, _) => missing(client, &args).await,
    }
}

async fn create(client: &ApiClient, claim: &str, new: &str, args: &RestoreArgs) -> Result<(), CliError> {
    let id = args.snapshot.as_deref();
    let mut catalog = Catalog { own: backups(client, Some(claim)).await?.items, others: Vec::new() };
    if id.is_none() || !args.alone {
        for other in catalog.other_claims(id) {
            let unreadable = |error| {
                CliError::new(format!(
                    "cannot list the backups of {other}: {error}; --snapshot ID --alone does without"
                ))
            };
            catalog.others.extend(backups(client, Some(&other)).await.map_err(unreadable)?.items);
        }
    }

    let Some(snapshot) = choose(&catalog, id)? else {
        let namespace = &client.namespace;
        let which = args.snapshot.as_ref().map_or_else(String::new, |id| format!(" {id}"));
        let hint = if catalog.own.is_empty() { earlier_hint(namespace) } else { String::new() };
        let error = format!(
            "{namespace}/{claim} has no backup{which}; `phalanx volume backups -n {namespace}` lists all. {hint}"
        );
        return Err(CliError::new(error.trim_end()));
    };
    if id.is_none() {
        for warning in catalog.passed_over(snapshot, Timestamp::now().as_second()) {
            warn(&format!("Warning: {}", harmless(&warning)));
        }
    }

    post_claim(client, new, snapshot, args.node.as_deref(), args).await?;
    if !args.alone {
        for warning in set::not_restored(&catalog, snapshot, &client.namespace) {
            warn(&format!("Warning: {}", harmless(&warning)));
        }
    }

    let source = format!("the backup {}", snapshot.id);
    match &args.node {
        Some(node) => await_claim(client, new, node, &source).await,
        None => println(&format!("{}/{new} created; it gets {source} on the node of its first pod", client.namespace)),
    }
}

/// Fails unless a class exists and can be filled from a backup. Passes if the user may not list classes.
async fn require_built_in(client: &ApiClient, name: &str) -> Result<(), CliError> {
    let classes = match client.get(volumes::CLASSES_PATH).await {
        Err(CliError::Server { code: 403, .. }) => return Ok(()),
        classes => classes?,
    };

    let names = volumes::built_in_classes(list_at(&classes, "/items"));
    match names.contains(&name) {
        true => Ok(()),
        false => Err(CliError::new(format!("cannot restore into the class {name:?}; use one of {}", names.join(", ")))),
    }
}

async fn post_claim(
    client: &ApiClient,
    new: &str,
    snapshot: &Snapshot,
    node: Option<&str>,
    args: &RestoreArgs,
) -> Result<(), CliError> {
    let mut object = new_claim(new, snapshot, node);
    if let Some(class) = &args.storage_class {
        object["spec"]["storageClassName"] = json!(class);
    }

    let key = format!("{}/{new}", client.namespace);
    match client.post(&volumes::claims_path(Some(&client.namespace)), &object).await {
        Err(error) if error.is_already_exists() => {
            return Err(CliError::new(format!(
                "the claim {key} already exists, and was not changed; choose another name, or use --replace instead of --into"
            )));
        }
        created => created?,
    };
    if object["metadata"]["annotations"].as_object().is_none_or(|all| all.keys().all(|name| name == SELECTED_NODE)) {
        let claim = harmless(&snapshot.claim);
        warn(&format!("{key} has none of the annotations of {claim}, such as those for its backups"));
    }
    Ok(())
}

/// Waits until a new claim on `node` has its data.
async fn await_claim(client: &ApiClient, new: &str, node: &str, source: &str) -> Result<(), CliError> {
    let key = format!("{}/{new}", client.namespace);
    let progress = Progress::start(format!("Restoring {key}"));
    loop {
        let object = request::get(client, &claim_path(&client.namespace, new)).await?;
        let claim = LocalClaim::new(&object, None, None);
        if claim.is_bound {
            drop(progress);
            return println(&format!("{key} restored from {source}"));
        }
        if let Some(why) = claim.message_if(DataState::Failed).or(claim.message_if(DataState::Missing)) {
            drop(progress);
            return fail_for(&[format!("{key}: {why}; this is retried until you delete that claim")]);
        }
        if let Ok(Sites::Missing(why)) =
            serde_json::from_str(phalanx_api::meta::annotation(&object, SITES).unwrap_or_default())
        {
            drop(progress);
            return fail_for(&[format!(
                "{key} cannot be replicated: {why}; this is retried until you delete that claim"
            )]);
        }
        // The leader removes the annotation if it names no node.
        if phalanx_api::meta::annotation(&object, SELECTED_NODE).is_none() {
            drop(progress);
            return fail_for(&[format!("there is no node {node}; {key} will be filled on the node of its first pod")]);
        }

        if let Some(message) = claim.message_if(DataState::Copying) {
            progress.set(format!("Restoring {key}: {}", harmless(message)));
        }
        sleep(POLL).await;
    }
}

/// Finds the latest snapshot, or the one with this short or full ID.
fn choose<'a>(catalog: &'a Catalog, id: Option<&str>) -> Result<Option<&'a Snapshot>, CliError> {
    match id {
        Some(id) => Ok(catalog.find(id)),
        None => catalog
            .latest(OwnLineage::Unknown, Timestamp::now().as_second())
            .map_err(|why| CliError::new(harmless(&why.to_string()).into_owned())),
    }
}

/// The claim names the snapshot by its ID, so that a later backup does not change what it gets.
fn new_claim(name: &str, snapshot: &Snapshot, node: Option<&str>) -> Value {
    let source = format!("{}@{}", snapshot.claim, snapshot.id);
    let mut claim = json!({
        "apiVersion": "v1",
        "kind": "PersistentVolumeClaim",
        "metadata": {"name": name},
        "spec": {
            "accessModes": ["ReadWriteOnce"],
            "resources": {"requests": {"storage": snapshot.capacity}},
            "dataSourceRef": {"apiGroup": BACKUP_GROUP, "kind": BACKUP_KIND, "name": source},
        },
    });

    if !snapshot.storage_class.is_empty() {
        claim["spec"]["storageClassName"] = json!(snapshot.storage_class);
    }
    let settings = &snapshot.settings;
    if !settings.access_modes.is_empty() {
        claim["spec"]["accessModes"] = json!(settings.access_modes);
    }
    // A copy must neither belong to the original's Helm release nor run its backup command.
    if name == snapshot.claim {
        claim["metadata"]["labels"] = json!(settings.labels);
        claim["metadata"]["annotations"] = json!(settings.annotations);
    }
    if let Some(node) = node {
        claim["metadata"]["annotations"][SELECTED_NODE] = json!(node);
    }
    claim
}

async fn in_place(client: &ApiClient, name: &str, args: &RestoreArgs) -> Result<(), CliError> {
    let into_new = format!("add `--into NEW` to restore a backup of {name} into a new claim");
    let mut claims = match named_claims(client, &[name.to_owned()]).await {
        Err(error) if error.is_not_found() => {
            return Err(CliError::new(format!("there is no claim {name} in {}; {into_new}", client.namespace)));
        }
        claims => claims?,
    };
    // A claim whose data source has failed can be given other data, but only by its name.
    if !claims.iter().all(|claim| may_lack_data(claim) || claim.data.is_some()) {
        return Err(CliError::new(format!("the claim {name} has not been used, so it has lost no data; {into_new}")));
    }

    let source = match &args.snapshot {
        _ if args.empty => "nothing".to_owned(),
        _ if args.from_directory => "directory".to_owned(),
        _ if args.undo => "undo".to_owned(),
        Some(id) if args.replace => format!("replace:{id}"),
        None if args.replace => "replace".to_owned(),
        Some(id) => id.clone(),
        None => LATEST.to_owned(),
    };

    let path = claim_path(&client.namespace, name);
    let suffix = if args.alone { ALONE } else { "" };
    let request = json!({RESTORE: format!("{source}{suffix}"), RESTORE_NODE: args.node});
    let requests = Requests::set(client, RESTORE, vec![(path, request)]).await?;
    claims.extend(set::request_others(client, name, args.node.as_deref()).await?);

    for (before, claim) in claims.iter().zip(requests.served_on(&claims, "Restoring").await?) {
        let key = claim.key();
        match outcome(&claim) {
            Outcome::Restored if args.empty => println(&format!("{key} starts empty"))?,
            Outcome::Restored => print_restored(&claim)?,
            Outcome::Present if set::was_restored(before, &source) => {
                println(&format!("{key} was already restored with its set, and was not changed"))?;
            }
            Outcome::Present if !before.was_used() => {
                return fail_for(&[format!("{key} has lost no data; {into_new}")]);
            }
            Outcome::Present => {
                let advice = format!("add --replace to return it to a backup, or {into_new}");
                return fail_for(&[format!("{key} has its data, and was not changed; {advice}")]);
            }
            Outcome::Failed(why) => return fail_for(&[format!("{key}: {why}")]),
        }
    }

    if args.replace || args.undo {
        for claim in &claims {
            await_pods(client, &claim_path(&claim.namespace, &claim.name)).await?;
        }
    }
    Ok(())
}

/// Waits until the pods that the restore has stopped are back.
async fn await_pods(client: &ApiClient, path: &str) -> Result<(), CliError> {
    let progress = Progress::start("Waiting for the pods");
    loop {
        let claim = LocalClaim::new(&request::get(client, path).await?, None, None);
        if claim.stopped.is_none() {
            return Ok(());
        }
        if let Some(why) = claim.absent_pods(Timestamp::now().as_second()) {
            drop(progress);
            return fail_for(&[why]);
        }
        sleep(POLL).await;
    }
}

/// Only a node knows whether a directory exists, and a restored cluster may not know that it ever did. So this asks
/// for every claim that has a volume.
async fn missing(client: &ApiClient, args: &RestoreArgs) -> Result<(), CliError> {
    let mut claims = volumes::read(client, (!args.all_namespaces).then_some(client.namespace.as_str())).await?;
    claims.retain(|claim| may_lack_data(claim) && claim.volume.as_ref().is_none_or(|volume| volume.move_to.is_none()));

    // A restore that is running keeps its own snapshot, and is only awaited.
    let idle = claims.iter().filter(|claim| claim.message_if(DataState::Copying).is_none());
    let request = json!({RESTORE: LATEST, RESTORE_NODE: args.node});
    let requests = idle.map(|claim| (claim_path(&claim.namespace, &claim.name), request.clone())).collect();
    let results = Requests::set(client, RESTORE, requests).await?.served_on(&claims, "Restoring").await?;

    let mut failures = Vec::new();
    let mut restored = 0;
    let mut present = 0;
    for claim in &results {
        match outcome(claim) {
            Outcome::Restored => {
                restored += 1;
                print_restored(claim)?;
            }
            Outcome::Present => present += 1,
            Outcome::Failed(why) => failures.push(format!("{}: {why}", claim.key())),
        }
    }

    println(&format!("{} restored, {present} not missing, {} failed", counted(restored, "claim"), failures.len()))?;
    fail_for(&failures)
}

/// The leader's message names the backup and its time.
fn print_restored(claim: &LocalClaim) -> Result<(), CliError> {
    let message = claim.message_if(DataState::Done).unwrap_or_default();
    println(&format!("{} restored: {}", claim.key(), phalanx_cli_base::text::harmless(message)))
}

fn may_lack_data(claim: &LocalClaim) -> bool {
    // A held claim whose restore is running is no longer marked as missing.
    let was_held = claim.data.is_some() && !claim.has_source;
    !claim.is_foreign && (claim.is_bound || claim.is_missing() || was_held)
}

fn outcome(claim: &LocalClaim) -> Outcome<'_> {
    // The leader removes the status when a missing directory returns.
    let Some(data) = &claim.data else { return Outcome::Present };
    match data.state {
        DataState::Done => Outcome::Restored,
        DataState::Present => Outcome::Present,
        DataState::Failed | DataState::Missing => Outcome::Failed(&data.message),
        DataState::Copying => Outcome::Failed("the request was withdrawn, or another copy is running"),
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::volume_data::DataStatus;

    use super::*;

    fn snapshot(id: &str) -> Snapshot {
        Snapshot { claim: "data".to_owned(), id: id.to_owned(), capacity: "5Gi".to_owned(), ..Snapshot::default() }
    }

    #[test]
    fn a_new_claim_pins_the_chosen_snapshot() {
        let all = [snapshot("0123abcd"), snapshot("4567abcd")];
        let catalog = Catalog { own: all.to_vec(), others: Vec::new() };
        assert_eq!(choose(&catalog, None).unwrap(), Some(&all[1]));
        assert_eq!(choose(&catalog, Some("0123abcdffff")).unwrap(), Some(&all[0]));
        assert_eq!(choose(&catalog, Some("ffffffff")).unwrap(), None);

        let claim = new_claim("copy", &all[1], Some("n2"));
        assert_eq!(claim["spec"]["dataSourceRef"]["name"], "data@4567abcd");
        assert_eq!(claim["spec"]["resources"]["requests"]["storage"], "5Gi");
        assert_eq!(claim["metadata"]["annotations"][SELECTED_NODE], "n2");
        assert!(claim["spec"]["storageClassName"].is_null(), "an empty name would disable the default class");
    }

    #[test]
    fn a_deleted_claim_returns_with_its_settings_and_a_copy_only_with_its_access_modes() {
        let mut snapshot = snapshot("0123abcd");
        snapshot.settings.access_modes = vec!["ReadWriteOncePod".to_owned()];
        snapshot.settings.annotations.insert("meta.helm.sh/release-name".to_owned(), "shop".to_owned());

        for (name, release) in [("data", json!("shop")), ("copy", Value::Null)] {
            let claim = new_claim(name, &snapshot, Some("n1"));
            assert_eq!(claim["spec"]["accessModes"], json!(["ReadWriteOncePod"]));
            assert_eq!(claim["metadata"]["annotations"]["meta.helm.sh/release-name"], release);
        }
    }

    #[test]
    fn a_claim_without_a_volume_is_restored_only_if_it_is_held() {
        let mut claim = LocalClaim::default();
        assert!(!may_lack_data(&claim));

        claim.data = Some(DataStatus::new(DataState::Missing, "no backup".to_owned()));
        assert!(may_lack_data(&claim));
        assert_eq!(outcome(&claim), Outcome::Failed("no backup"));
    }
}
