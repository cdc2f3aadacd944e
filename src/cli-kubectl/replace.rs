//! `phalanx replace`: makes objects what a manifest says, whole. What it leaves out goes, whoever wrote it.

use std::time::Duration;

use clap::Args;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::apply::SERVERS_METADATA;
use crate::delete::Cascade;
use crate::discovery::{Resource, Resources};
use crate::manifest::{Document, DryRun, Filename, Intent, Validation, at};
use crate::outcome::{Outcomes, Trial};
use crate::{delete, raw};

/// How often an object is read again that somebody else changed before it was replaced.
const TRIES: u32 = 3;

/// Replaces objects by what a manifest says, whole; fails where there is none.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx replace -f web.yaml
  phalanx get deploy/web -o yaml | sed 's/nginx:1.28/nginx:1.29/' | phalanx replace -f -
  phalanx replace -f job.yaml --force     delete it first: its fields cannot be changed")]
pub struct ReplaceArgs {
    #[command(flatten)]
    pub files: Filename,

    /// Delete what is there, wait until it is gone, and create it anew
    #[arg(long)]
    pub force: bool,

    #[command(flatten)]
    pub removal: Removal,

    /// Replace only a part of the objects, such as status or scale
    #[arg(long, value_name = "PART", conflicts_with = "force")]
    pub subresource: Option<String>,

    /// Keep in the object what it was made of, so that `apply` may go on with it
    #[arg(long)]
    pub save_config: bool,

    /// Send what the manifest says to this path of the server
    #[arg(long, value_name = "PATH", requires = "manifests", conflicts_with_all = ["force", "dry_run", "subresource", "save_config"])]
    pub raw: Option<String>,

    #[command(flatten)]
    pub validation: Validation,

    #[command(flatten)]
    pub trial: Trial,
}

/// How an object goes that is in the way, or that is left over.
#[derive(Args, Clone, Copy, Debug)]
pub struct Removal {
    /// With --force: seconds that a pod gets to end
    #[arg(long, value_name = "SECONDS", requires = "force")]
    pub grace_period: Option<u64>,

    /// How long to wait until what is deleted is gone, such as 30s or 5m; 0 is for ever
    #[arg(long, value_name = "SPAN", default_value = "0", hide_default_value = true, value_parser = text::span_s)]
    pub timeout: u64,

    /// What happens to what a deleted object owns
    #[arg(long, value_enum, default_value_t = Cascade::Background)]
    pub cascade: Cascade,
}

impl Removal {
    /// What a server is told with the deletion.
    pub fn options(&self) -> Value {
        // They are called as in Kubernetes.
        let policy = format!("{:?}", self.cascade);
        let mut options = json!({"apiVersion": "v1", "kind": "DeleteOptions", "propagationPolicy": policy});
        if let Some(seconds) = self.grace_period {
            options["gracePeriodSeconds"] = seconds.into();
        }
        options
    }

    /// Waits until an object is gone, if that does not take too long.
    ///
    /// # Errors
    /// It does, or nobody knows.
    pub async fn wait(&self, gone: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
        // For ever is longer than any machine runs.
        let seconds = if self.timeout == 0 { u64::from(u32::MAX) } else { self.timeout };
        let late = |_| {
            let why = format!("it is deleted, but not gone after {seconds} s (--timeout)");
            Err(CliError::new(format!("{why}; run the command again when it is")))
        };
        tokio::time::timeout(Duration::from_secs(seconds), gone).await.unwrap_or_else(late)
    }
}

/// Runs the command.
pub async fn run(args: ReplaceArgs, global: &Global) -> Result<(), CliError> {
    if args.force && args.trial.dry_run == DryRun::Server {
        return Err(CliError::new("--dry-run=server cannot try --force: the object would have to be gone"));
    }
    if let Some(path) = &args.raw {
        return raw::send("PUT", path, &args.files, global).await;
    }
    let documents = args.files.documents()?;
    if documents.is_empty() {
        return Err(CliError::new("what to replace? Give a manifest with -f FILE, -f DIR, or -f - for standard input"));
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
        return Err(CliError::new(format!("{}: there is no metadata.name", document.place)));
    }
    let what = format!("{} \"{}\"", intent.resource.kind, intent.name);
    let replaced = replaced(client, &intent, args).await.map_err(|error| at(&document.place, &what, error))?;
    Ok((intent.resource, replaced, "replaced"))
}

/// Deletes an object, and creates another one in its place when it is gone. If the server does not take that, the old one is created again.
/// `parameters` are those of the creation.
pub(crate) async fn anew(
    client: &ApiClient,
    intent: &Intent,
    object: &Value,
    parameters: &str,
    removal: &Removal,
) -> Result<Value, CliError> {
    // What somebody else deletes is not to come back.
    let old = client.find(&intent.path()).await?.filter(|old| old["metadata"]["deletionTimestamp"].is_null());
    removal.wait(delete::remove(client, intent, &removal.options())).await?;
    let path = format!("{}{parameters}", intent.list_path());
    let Some(old) = old else { return client.post(&path, object).await };
    match client.post(&path, object).await {
        Err(CliError::Server { code, reason, message }) => {
            let then = match client.post(&path, &without_servers_part(old)).await {
                Ok(_) => "what was there before is created again".to_owned(),
                Err(error) => format!("what was there before is gone, and cannot be created again: {error}"),
            };
            Err(CliError::Server { code, reason, message: format!("{message}; {then}") })
        }
        created => created,
    }
}

/// A live object as it may be created.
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
        // These were the old one's.
        if let Some(metadata) = object["metadata"].as_object_mut() {
            metadata.retain(|field, _| !matches!(field.as_str(), "resourceVersion" | "uid"));
        }
        return anew(client, intent, &object, &parameters, &args.removal).await;
    }
    let path = format!("{}{parameters}", intent.path_of(args.subresource.as_deref()));
    // Many kinds are replaced only by who names a version. A manifest without one is for whatever is there.
    let is_for_any = object["metadata"]["resourceVersion"].as_str().unwrap_or_default().is_empty();
    let mut tries_left = TRIES;
    loop {
        // Who may write it and not read it sends it as it is.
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
