//! `phalanx replace`: replaces whole objects with the contents of a manifest. Omitted fields are removed, whoever set
//! them.

use std::time::Duration;

use clap::Args;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::live;
use serde_json::{Value, json};

use crate::apply::SERVERS_METADATA;
use crate::delete::Cascade;
use crate::discovery::{Resource, Resources};
use crate::manifest::{Document, DryRun, Filename, Intent, Validation, at};
use crate::outcome::{Outcomes, Trial};
use crate::{delete, raw};

/// Maximum number of attempts when an update conflicts.
const TRIES: u32 = 3;

/// Arguments of `phalanx replace`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx replace -f web.yaml
  phalanx get deploy/web -o yaml | sed 's/nginx:1.28/nginx:1.29/' | phalanx replace -f -
  phalanx replace -f job.yaml --force     Delete and re-create an immutable object")]
pub struct ReplaceArgs {
    #[command(flatten)]
    pub files: Filename,

    /// Delete the object, wait until it is gone, and re-create it
    #[arg(long)]
    pub force: bool,

    #[command(flatten)]
    pub removal: Removal,

    /// Subresource to replace, such as status or scale
    #[arg(long, value_name = "SUBRESOURCE", conflicts_with = "force")]
    pub subresource: Option<String>,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long)]
    pub save_config: bool,

    /// Send the manifest to this raw API path
    #[arg(long, value_name = "PATH", requires = "manifests", conflicts_with_all = ["force", "dry_run", "subresource", "save_config"])]
    pub raw: Option<String>,

    #[command(flatten)]
    pub validation: Validation,

    #[command(flatten)]
    pub trial: Trial,
}

/// The options for deleting an object that is re-created or pruned.
#[derive(Args, Clone, Copy, Debug)]
pub struct Removal {
    /// Termination grace period in seconds; requires --force
    #[arg(long, value_name = "SECONDS", requires = "force")]
    pub grace_period: Option<u64>,

    /// How long to wait for a deletion, such as 30s or 5m; 0 waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub timeout: u64,

    /// How to handle the dependents of a deleted object
    #[arg(long, value_enum, default_value_t = Cascade::Background)]
    pub cascade: Cascade,
}

impl Removal {
    /// Returns the `DeleteOptions`.
    pub fn options(&self) -> Value {
        // The variants have the names of Kubernetes' propagation policies.
        let policy = format!("{:?}", self.cascade);
        let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": policy});
        if let Some(seconds) = self.grace_period {
            options["gracePeriodSeconds"] = seconds.into();
        }
        options
    }

    /// Waits until an object is gone.
    ///
    /// # Errors
    /// The timeout elapses, or `gone` fails.
    pub async fn wait(&self, gone: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
        // This is over a century, which stands in for no timeout.
        let seconds = if self.timeout == 0 { u64::from(u32::MAX) } else { self.timeout };
        let late = |_| {
            let why = format!("the object was deleted but still exists after {seconds} s (--timeout)");
            Err(CliError::new(format!("{why}; run the command again once it is gone")))
        };
        tokio::time::timeout(Duration::from_secs(seconds), gone).await.unwrap_or_else(late)
    }
}

/// Runs the command.
pub async fn run(args: ReplaceArgs, global: &Global) -> Result<(), CliError> {
    if args.force && args.trial.dry_run == DryRun::Server {
        return Err(CliError::new(
            "--dry-run=server cannot be combined with --force, which has to delete the object first",
        ));
    }
    if let Some(path) = &args.raw {
        return raw::send("PUT", path, &args.files, global).await;
    }
    let documents = args.files.documents()?;
    if documents.is_empty() {
        return Err(CliError::new("no manifest to replace: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    // With --force, its volumes would be deleted.
    if let Some(document) = documents.iter().flatten().find(|document| document.place.is_compose()) {
        return Err(CliError::new(format!("{}: use `phalanx apply` to update a Compose project", document.place)));
    }
    let progress = Progress::start("Replacing");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let outcomes = Outcomes::new(args.trial, global.output());
    let work = async |document: &Document| one(&client, &resources, document, &args, global).await;
    outcomes.of_documents(documents, &progress, work).await
}

async fn one(
    client: &ApiClient,
    resources: &Resources,
    document: &Document,
    args: &ReplaceArgs,
    global: &Global,
) -> Result<(Resource, Value, &'static str), CliError> {
    let intent = Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?;
    if intent.name.is_empty() {
        return Err(CliError::new(format!("{}: metadata.name is missing", document.place)));
    }
    let what = format!("{} \"{}\"", intent.resource.kind, intent.name);
    let replaced = replaced(client, &intent, args).await.map_err(|error| at(&document.place, &what, error))?;
    Ok((intent.resource, replaced, "replaced"))
}

/// Deletes an object and creates its replacement once it is gone. If the server rejects the replacement, the old object
/// is re-created. `parameters` apply to the create request.
pub(crate) async fn recreate(
    client: &ApiClient,
    intent: &Intent,
    object: &Value,
    parameters: &str,
    removal: &Removal,
) -> Result<Value, CliError> {
    // Do not bring back an object that was already being deleted.
    let old = client.find(&intent.path()).await?.filter(|old| old["metadata"]["deletionTimestamp"].is_null());
    if old.as_ref().is_some_and(|old| live::is_volume(old) || live::is_volume(object)) {
        let kept = delete::volume_is_kept(&intent.namespace, &intent.name);
        return Err(CliError::new(format!("--force would erase a Compose project's data. {kept}")));
    }

    removal.wait(delete::remove(client, intent, &removal.options())).await?;
    let path = format!("{}{parameters}", intent.list_path());
    let Some(old) = old else { return client.post(&path, object).await };
    match client.post(&path, object).await {
        Err(CliError::Server { code, reason, message }) => {
            let then = match client.post(&path, &without_servers_part(old)).await {
                Ok(_) => "the previous object was restored".to_owned(),
                Err(error) => format!("the previous object was deleted and cannot be restored: {error}"),
            };
            Err(CliError::Server { code, reason, message: format!("{message}; {then}") })
        }
        created => created,
    }
}

/// Strips the server-managed fields of a live object, so that it can be created again.
fn without_servers_part(mut object: Value) -> Value {
    if let Some(metadata) = object["metadata"].as_object_mut() {
        metadata.retain(|field, _| !SERVERS_METADATA.contains(&field.as_str()));
    }
    object
}

async fn replaced(client: &ApiClient, intent: &Intent, args: &ReplaceArgs) -> Result<Value, CliError> {
    let mut object = intent.object.clone();
    if args.save_config {
        object = three_way::with_last_applied(&object);
    }
    if args.trial.dry_run == DryRun::Client {
        return Ok(object);
    }
    let dry_run = args.trial.dry_run.parameter();
    let validation = args.validation.parameter();
    let manager = args.trial.manager("replace");
    let parameters = query(&[("fieldManager", &manager), ("fieldValidation", validation), ("dryRun", dry_run)]);
    if args.force {
        // These belong to the old object.
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.retain(|field, _| !matches!(field.as_str(), "resourceVersion" | "uid"));
        }
        return recreate(client, intent, &object, &parameters, &args.removal).await;
    }
    let path = format!("{}{parameters}", intent.path_of(args.subresource.as_deref()));
    // Many kinds require a resource version for an update. A manifest without one replaces the current version.
    let is_for_any = object["metadata"]["resourceVersion"].as_str().unwrap_or_default().is_empty();
    let mut tries_left = TRIES;
    loop {
        // Without read permission, send the manifest unchanged.
        if is_for_any && let Ok(present) = client.get(&intent.path()).await {
            object["metadata"]["resourceVersion"] = present["metadata"]["resourceVersion"].clone();
        }
        let payload = Payload { media_type: JSON, body: serde_json::to_vec(&object)? };
        match client.request("PUT", &path, JSON, payload).await {
            Err(CliError::Server { code: 409, .. }) if is_for_any && tries_left > 0 => tries_left -= 1,
            replaced => return replaced,
        }
    }
}
