//! `phalanx create`: creates objects from manifests or flags. An existing object is an error.

pub mod data;
mod ingress;
pub mod made;
pub mod rights;

use clap::Args;
use made::Made;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, println};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query, str_at};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_sys::percent;
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources};
use crate::manifest::{Chosen, Document, DryRun, Intent, Validation, at};
use crate::outcome::{self, Outcomes, Trial};
use crate::raw;

/// Arguments of `phalanx create`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx create -f web.yaml
  phalanx create -f web.yaml --dry-run=server -o yaml   Preview the object with its defaults
  phalanx create configmap settings --from-literal mode=fast
  phalanx create deployment web --image nginx --replicas 3
  phalanx create job once --image busybox -- echo done
  phalanx create -f - -o name < job.yaml    Print the name, even a generated one")]
pub struct CreateArgs {
    #[command(flatten)]
    pub manifests: Chosen,

    /// Show what would happen without changing anything: `server` submits the request, `client` does not
    #[arg(long, global = true, value_enum, value_name = "MODE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,

    #[command(flatten)]
    pub validation: Validation,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long, global = true)]
    pub save_config: bool,

    /// Name of the field manager [default: phalanx-create]
    #[arg(long, global = true, value_name = "NAME", value_parser = outcome::manager)]
    pub field_manager: Option<&'static str>,

    /// Keep managedFields in JSON and YAML output
    #[arg(long, global = true)]
    pub show_managed_fields: bool,

    /// Send the manifest to this raw API path
    #[arg(long, value_name = "PATH", requires = "manifests", conflicts_with_all = ["selector", "dry_run", "save_config"])]
    pub raw: Option<String>,

    /// The kind to create from flags
    #[command(subcommand)]
    pub made: Option<Made>,
}

impl CreateArgs {
    fn trial(&self) -> Trial {
        let Self { dry_run, field_manager, show_managed_fields, .. } = *self;
        Trial { dry_run, field_manager, show_managed_fields, ..Trial::default() }
    }

    fn noted(&self, object: Value) -> Value {
        if self.save_config { three_way::with_last_applied(&object) } else { object }
    }
}

/// Runs the command.
pub async fn run(args: CreateArgs, global: &Global) -> Result<(), CliError> {
    if let Some(made) = &args.made {
        return from_flags(made, &args, global).await;
    }
    if args.manifests.files.is_empty() {
        return Err(CliError::new("no manifest to create: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    if let Some(path) = &args.raw {
        return raw::send("POST", path, &args.manifests.files, global).await;
    }
    let (documents, outline) = args.manifests.documents_and_outline(false, global).await?;
    if documents.is_empty() {
        return Err(args.manifests.empty("create"));
    }
    let progress = Progress::start("Creating");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let outcomes = Outcomes::new(args.trial(), global.output());
    let mut projects = crate::compose::Projects::find(&client, &resources, &documents, global).await?;
    projects.check(&client).await?;
    projects.resolve_images(&client, &outline.builds, args.trial().dry_run, &progress).await?;
    let work = async |document: &Document| {
        if phalanx_compose::live::project(&document.object).is_some() {
            let intent = Intent::of(document, &resources, global.namespace.as_deref(), &client.namespace)?;
            projects.await_dependencies(&client, &intent, args.trial().dry_run, &progress).await?;
            let intent = projects.adapt(intent);
            if args.trial().dry_run == DryRun::None {
                projects.create_claims(&client, &intent).await?;
            }
            let adapted = Document { place: document.place.clone(), object: intent.object };
            return one(&client, &resources, &adapted, &args, global).await;
        }
        one(&client, &resources, document, &args, global).await
    };
    outcomes.of_documents(documents, &progress, work).await
}

async fn from_flags(made: &Made, args: &CreateArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    if let Some((account, spec)) = made.token() {
        return token(&client, account, spec, global).await;
    }
    let resources = Resources::discover(&client).await?;
    let mut object = made.object(&client, &resources).await?;
    let (api_version, kind) = (str_at(&object, "/apiVersion"), str_at(&object, "/kind"));
    let resource = resources
        .of_manifest(api_version, kind)
        .ok_or_else(|| CliError::new(format!("the server has no kind \"{kind}\" in version \"{api_version}\"")))?;
    if resource.namespaced {
        outcome::place(&mut object, global);
    }
    let trial = args.trial();
    let created = trial.create(&client, resource, args.noted(object), "create").await?;
    print(&trial.shown(resource, created, "created", global.output())?)
}

async fn token(client: &ApiClient, account: &str, spec: Value, global: &Global) -> Result<(), CliError> {
    let request = json!({"apiVersion": "authentication.k8s.io/v1", "kind": "TokenRequest", "spec": spec});
    let (namespace, account) = (percent::encode(&client.namespace), percent::encode(account));
    let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token");
    let answer = client.post(&path, &request).await?;
    match global.output() {
        Output::Json => print(&text::json(&answer)?),
        Output::Yaml => print(&text::yaml(&answer)?),
        Output::Template(template) => print(&template.render(&answer, true)?),
        _ => println(str_at(&answer, "/status/token")),
    }
}

async fn one(
    client: &ApiClient,
    resources: &Resources,
    document: &Document,
    args: &CreateArgs,
    global: &Global,
) -> Result<(Resource, Value, &'static str), CliError> {
    let (dry_run, validation, manager) = (args.dry_run, args.validation.parameter(), args.trial().manager("create"));
    let intent = Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?;
    let parameters =
        query(&[("fieldManager", &manager), ("fieldValidation", validation), ("dryRun", dry_run.parameter())]);
    let object = args.noted(intent.object.clone());
    let object = match dry_run {
        DryRun::Client => object,
        _ => client
            .post(&format!("{}{parameters}", intent.list_path()), &object)
            .await
            .map_err(|e| at(&document.place, &format!("{} \"{}\"", intent.resource.kind, intent.name), e))?,
    };
    Ok((intent.resource, object, "created"))
}
