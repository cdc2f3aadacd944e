//! Compose files as manifests: `phalanx convert`, and what `apply` and `delete` do beyond handling each object.
//!
//! `phalanx-compose` converts and decides; this module reads the cluster and waits. As with Docker Compose,
//! `depends_on` is the client's work: `apply` holds a service back until its dependencies are up. That goes by
//! annotations, so it also works on the output of `convert`. Manifests may be only a part of a project, so objects count
//! as obsolete only if a Compose file was given.

mod build;
mod dependencies;
mod images;
mod kinds;
mod networks;
pub mod one_off;
mod orphans;
mod release;
mod reruns;
mod sources;
mod volumes;

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{print, remark, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, name, query, str_at};
use phalanx_cli_base::{CliError, Global};
use phalanx_compose::live::{self, Dependency};
use phalanx_compose::{Converted, Options, PROJECT, SERVICE, Selection, Variables, digests, is_compose, upgrade};
use phalanx_image::loaded::Listing;
use serde_json::{Value, json};

pub(crate) use self::images::warn_of_replaced_images;
pub(crate) use self::orphans::Outline;
use crate::apply::attempt::Attempt;
use crate::delete::remove;
use crate::discovery::{Resource, Resources, with_type};
use crate::manifest::{Document, Documents, DryRun, Intent, ManifestError, Place, read, split};

/// The annotation that tells apart unnamed projects whose directories have the same name, such as `deploy`.
const DIRECTORY: &str = "phalanx.dev/compose-directory";
/// How long a dependency may take to start a container, including the pull of its image.
const START_MAX: Duration = Duration::from_secs(600);
const POLL: Duration = Duration::from_millis(250);

/// A file's name and text.
pub(crate) type Source = (String, String);

/// Arguments of `phalanx convert`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx convert                                        Convert the project in this directory
  phalanx convert -f compose.yaml -f compose.prod.yaml   Later files override earlier ones
  COMPOSE_PROFILES=debug phalanx convert                 Include the services of a profile")]
pub struct ConvertArgs {
    /// Compose file, directory, or - for standard input; can be repeated
    #[arg(short, long = "filename", value_name = "FILE|DIR|-", default_value = ".")]
    pub filename: Vec<String>,
}

/// Runs the command.
pub async fn run(args: ConvertArgs, global: &Global) -> Result<(), CliError> {
    let mut sources = Vec::new();
    let mut environment = None;
    for file in args.filename {
        let found = match file.as_str() {
            "-" => vec![(file.clone(), phalanx_cli_base::input::limited(std::io::stdin().lock(), &file)?)],
            _ if Path::new(&file).is_dir() => {
                let selection = select(Path::new(&file))?;
                environment = environment.or(selection.environment);
                selection.files
            }
            _ => vec![(file.clone(), read(Path::new(&file))?)],
        };
        if found.is_empty() {
            return Err(CliError::new(format!("{file}: there is no compose.yaml in this directory; specify -f FILE")));
        }
        if let Some((file, _)) = found.iter().find(|(file, text)| split(file, text).iter().any(Result::is_ok)) {
            return Err(CliError::new(format!("{file}: this is a Kubernetes manifest, which needs no conversion")));
        }
        sources.extend(found);
    }
    let Converted { objects, builds, .. } = convert(&sources, environment, true, &Options::default())?.0;
    if !builds.is_empty() {
        warn("Warning: build takes effect only if the Compose file itself is applied with `phalanx apply`");
    }
    if objects.iter().any(|object| !Dependency::all_of(object).is_empty()) {
        warn("Warning: depends_on takes effect only if these manifests are applied with `phalanx apply`");
    }
    if global.json() {
        return print(&text::json(&json!({"apiVersion": "v1", "kind": "List", "items": objects}))?);
    }
    let mut printed = Vec::new();
    for object in &objects {
        printed.push(text::yaml(object)?);
    }
    print(&printed.join("---\n"))
}

/// Returns a directory's Compose files, as Docker chooses them.
fn select(directory: &Path) -> Result<Selection, CliError> {
    phalanx_compose::select(directory, &own_environment()).map_err(CliError::new)
}

fn own_environment() -> Variables {
    std::env::vars_os().filter_map(|(name, value)| name.into_string().ok().zip(value.into_string().ok())).collect()
}

/// Sorts the files that a command was given into manifests and one Compose project.
#[derive(Clone, Default)]
pub(crate) struct Inputs {
    pub documents: Vec<Result<Document, ManifestError>>,
    project: Vec<Source>,
    /// The project's environment, if it is not that of this process.
    environment: Option<Variables>,
}

impl Inputs {
    pub fn file(&mut self, file: &str, text: String) -> Result<(), CliError> {
        let documents = split(file, &text);
        if documents.iter().any(Result::is_ok) || !is_compose(&text) {
            self.documents.extend(documents);
        } else if crate::fetch::is_url(file) {
            let why = "a Compose file can read your files and environment; download it, review it and pass the file";
            return Err(CliError::new(format!("{file}: {why}")));
        } else {
            self.project.push((file.to_owned(), text));
        }
        Ok(())
    }

    /// Adds a directory's manifests or, if it has none, its Compose project.
    pub fn directory(&mut self, directory: &Path, files: Vec<Source>) -> Result<(), CliError> {
        let documents: Vec<_> = files.iter().map(|(file, text)| split(file, text)).collect();
        if !documents.iter().flatten().any(Result::is_ok) {
            let selection = select(directory)?;
            if selection.environment.is_some() || selection.files.first().is_some_and(|(_, text)| is_compose(text)) {
                self.project.extend(selection.files);
                self.environment = self.environment.take().or(selection.environment);
                return Ok(());
            }
        }
        if files.is_empty() {
            let why = "there is no .yaml, .yml or .json file in this directory";
            return Err(CliError::new(format!("{}: {why}", directory.display())));
        }
        for ((file, text), documents) in files.iter().zip(documents) {
            match !documents.iter().any(Result::is_ok) && is_compose(text) {
                true => warn(&format!("Warning: {file} is skipped; a Compose file like this must be named with -f")),
                false => self.documents.extend(documents),
            }
        }
        Ok(())
    }

    pub fn into_documents(mut self, warns: bool, options: &Options) -> Result<(Documents, Outline), CliError> {
        let mut outline = Outline::default();
        if !self.project.is_empty() {
            // The invalid file may have been meant to override the project.
            if let Some(Err(error)) = self.documents.iter().find(|document| document.is_err()) {
                return Err(CliError::new(error.clone()));
            }
            let (converted, directory) = convert(&self.project, self.environment, warns, options)?;
            let place = Place { file: self.project[0].0.clone(), document: 0, line: 0 };
            outline.builds = converted.builds;
            outline.services.extend(converted.optional);
            outline.services.extend(converted.objects.iter().filter_map(live::service).map(str::to_owned));
            for mut object in converted.objects {
                if !converted.is_named && (live::is_workload(&object) || live::is_volume(&object)) {
                    object["metadata"]["annotations"][DIRECTORY] = directory.display().to_string().into();
                }
                self.documents.push(Ok(Document { place: place.clone(), object }));
            }
        }
        Ok((self.documents, outline))
    }
}

/// Converts a project, and returns its directory too.
fn convert(
    sources: &[Source],
    environment: Option<Variables>,
    warns: bool,
    options: &Options,
) -> Result<(Converted, PathBuf), CliError> {
    let file = sources.first().map_or("-", |(file, _)| file);
    let absolute = std::path::absolute(file)?;
    let directory = absolute.parent().map_or_else(|| Ok(PathBuf::from("/")), Path::canonicalize)?;

    // Docker does the same with `-f`, but its users seldom need that flag.
    if warns && sources.len() == 1 && environment.is_none() {
        for other in companions(&absolute, &directory) {
            remark(&format!("Warning: {other} is not read; to read it with {file}, pass their directory to -f"));
        }
    }

    let environment = environment.unwrap_or_else(own_environment);
    let converted = phalanx_compose::convert_with(sources, &directory, &environment, options).map_err(CliError::new)?;
    for warning in converted.warnings.iter().filter(|_| warns) {
        remark(&format!("Warning: {warning}"));
    }
    Ok((converted, directory))
}

/// The other files of a directory's project, if `file` belongs to it.
fn companions(file: &Path, directory: &Path) -> Vec<String> {
    let Ok(file) = file.canonicalize() else { return Vec::new() };
    let names = select(directory).unwrap_or_default().files.into_iter().map(|(name, _)| name);

    let is_file = |name: &String| Path::new(name).canonicalize().is_ok_and(|path| path == file);
    let (own, others): (Vec<_>, Vec<_>) = names.partition(is_file);
    if own.is_empty() { Vec::new() } else { others }
}

/// The Compose objects among a command's documents, and what the cluster has of their projects.
#[derive(Default)]
pub(crate) struct Projects {
    wanted: Vec<Intent>,
    live: Vec<Intent>,
    /// Whether the documents come from a Compose file.
    pub is_whole: bool,
    /// See [`Outline::services`].
    pub declared: BTreeSet<String>,
    /// Whether the command can wait for a successor, and then [pass ports](Self::pass_ports) to it.
    pub may_pass_ports: bool,
    /// When to stop waiting for dependencies.
    pub deadline: Option<Instant>,
    /// The release that the writes are part of.
    pub attempt: Option<Attempt>,
    /// The services that were not applied.
    failed: Vec<String>,
    failed_waits: dependencies::FailedWaits,
    listing: Listing,
    /// The digests that each workload records, by its path.
    digests: BTreeMap<String, digests::Loaded>,
    claims: volumes::Claims,
    /// The pods of Compose services, if the user may list them.
    pods: Option<Vec<Value>>,
}

impl Projects {
    /// Reads the cluster, if there are Compose objects.
    ///
    /// # Errors
    /// An object of one of these names exists and belongs to something else.
    pub async fn find(
        client: &ApiClient,
        resources: &Resources,
        documents: &[Result<Document, ManifestError>],
        global: &Global,
    ) -> Result<Self, CliError> {
        let is_whole = documents.iter().flatten().any(|document| document.place.is_compose());
        let mut all = Self { is_whole, claims: volumes::Claims::new(resources), ..Self::default() };
        let mut projects = BTreeSet::new();
        for document in documents.iter().flatten() {
            let Some(project) = live::project(&document.object) else { continue };
            let intent = Intent::of(document, resources, global.namespace.as_deref(), &client.namespace)?;
            if let Some(found) = client.find(&intent.path()).await?
                && live::project(&found) != Some(project)
            {
                let owner =
                    live::project(&found).map_or("no Compose project".to_owned(), |it| format!("the project {it}"));
                // Projects share a volume by giving it the same `name`.
                if !live::is_volume(&intent.object) {
                    return Err(CliError::new(format!(
                        "{}: {} in the namespace {} belongs to {owner}, not to {project}, so nothing was changed; use \
                     another namespace (`phalanx create namespace {project}`, then -n {project}), or set \
                     COMPOSE_PROJECT_NAME if the project was renamed",
                        document.place.file,
                        intent.resource.display(&intent.name),
                        intent.namespace,
                    )));
                }
                remark(&format!("Warning: the volume {} belongs to {owner}, and is shared", intent.name));
            }
            projects.insert((intent.namespace.clone(), project));
            all.wanted.push(intent);
        }
        for (namespace, project) in projects {
            for resource in live::KINDS.iter().filter_map(|(version, kind)| resources.of_manifest(version, kind)) {
                let path = resource.list_path(Some(&namespace));
                for object in list(client, &path, &format!("{PROJECT}={project}")).await? {
                    all.live.push(existing(resource, object));
                }
            }
        }
        let directory = |it: &Intent| it.object["metadata"]["annotations"][DIRECTORY].as_str().map(str::to_owned);
        for (old, new) in all.live.iter().flat_map(|old| all.wanted.iter().map(move |new| (old, new))) {
            if let (true, Some(theirs), Some(ours)) = (is_same(old, new), directory(old), directory(new))
                && theirs != ours
            {
                return Err(CliError::new(format!(
                    "{} was applied from {theirs}, not from {ours}, so nothing was changed; if that is the same \
                     project, add `name: {}` to the Compose file, and otherwise use another namespace (-n)",
                    old.resource.display(&old.name),
                    live::project(&old.object).unwrap_or_default(),
                )));
            }
        }
        Ok(all)
    }

    /// The objects that the given services no longer need, such as earlier copies of their files.
    pub fn obsolete(&self) -> impl Iterator<Item = &Intent> {
        self.live
            .iter()
            .filter(|old| live::is_converted(&old.object))
            .filter(|old| self.is_whole && self.has_service(old) && !self.wanted.iter().any(|new| is_same(old, new)))
    }

    /// Whether the cluster has this object of a project.
    pub fn exists(&self, intent: &Intent) -> bool {
        self.live.iter().any(|old| is_same(old, intent))
    }

    /// Whether this is a workload of a project.
    pub fn runs(&self, resource: &Resource, namespace: &str, name: &str) -> bool {
        let path = resource.path(namespace, name);
        self.live.iter().any(|old| live::is_workload(&old.object) && old.path() == path)
    }

    fn has_service(&self, old: &Intent) -> bool {
        let service = live::service(&old.object);
        let is_its = |new: &Intent| new.namespace == old.namespace && live::service(&new.object) == service;
        service.is_some() && self.wanted.iter().any(|new| is_its(new) && live::is_workload(&new.object))
    }

    /// Checks that the projects can run beside what is in the cluster, and reports services that they have dropped.
    pub async fn check(&self, client: &ApiClient) -> Result<(), CliError> {
        for old in
            self.live.iter().filter(|old| self.is_whole && live::is_workload(&old.object) && !self.has_service(old))
        {
            let (shown, namespace) = (old.resource.display(&old.name), &old.namespace);
            let removal = orphans::removal(old);
            let gained = |new: &Intent| {
                let before = self.live.iter().find(|it| is_same(it, new)).map_or(&Value::Null, |it| &it.object);
                live::gained_claim(&old.object, before, &new.object)
            };
            // A database that was renamed, or moved into another service's pod, would run twice on one volume.
            if let Some(claim) = self.wanted.iter().filter(|new| new.namespace == *namespace).find_map(gained) {
                return Err(CliError::new(format!(
                    "{shown} is no longer in the project but uses the volume {claim}, so nothing was changed; remove \
                     it with {removal}"
                )));
            }
            if !self.declares(old) {
                remark(&format!(
                    "Warning: {shown} is no longer in the project and keeps running; remove it with {removal}"
                ));
            }
        }
        for (old, new) in self.live.iter().flat_map(|old| self.wanted.iter().map(move |new| (old, new))) {
            if old.namespace == new.namespace
                && old.name == new.name
                && let Some(path) = live::hidden_claim(&old.object, &new.object)
            {
                let (shown, namespace) = (old.resource.display(&old.name), &old.namespace);
                return Err(CliError::new(format!(
                    "{shown} has a volume at {path}, which a read-only copy of local files would replace, so nothing \
                     was changed; to keep the volume, move the local files away, and otherwise run \
                     `phalanx delete -n {namespace} {shown}` first"
                )));
            }
        }
        self.check_scaling()?;
        self.check_paths()?;
        networks::check(client, &self.wanted).await?;
        let [existing, wanted] = [&self.live, &self.wanted].map(|all| Vec::from_iter(all.iter().map(|it| &it.object)));
        if let Some(warning) = phalanx_compose::addresses::warning(&existing, &wanted) {
            remark(&format!("Warning: {warning}"));
        }
        if self.wanted.iter().all(|new| new.object["spec"]["loadBalancerClass"].is_null()) {
            return Ok(());
        }
        // A user who may not see other namespaces is not warned. The older Service keeps the port.
        for other in list(client, "/api/v1/services", PROJECT).await.unwrap_or_default() {
            let Some(port) = self.wanted.iter().find_map(|new| live::shared_port(&new.object, &other)) else {
                continue;
            };

            let is_it = |it: &Intent| it.namespace == text::namespace(&other) && it.name == name(&other);
            let is_ours =
                self.wanted.iter().chain(self.obsolete()).any(is_it) || self.superseded().any(|(old, _)| is_it(old));
            if !is_ours {
                return Err(CliError::new(format!(
                    "port {port} is already published by service/{} in the namespace {}, so nothing was changed; \
                     publish another port, or delete that Service",
                    name(&other),
                    text::namespace(&other)
                )));
            }
        }
        Ok(())
    }

    /// Names the newly published ports, which Docker would serve on 127.0.0.1 too.
    fn warn_of_localhost(&self) {
        let is_published = |new: &&Intent| new.object["spec"]["loadBalancerClass"].is_string();
        for new in self.wanted.iter().filter(is_published).filter(|new| !self.exists(new)) {
            remark(&format!(
                "Warning: service/{} is published on the nodes' addresses, and on 127.0.0.1 only in a local cluster; for \
                 a program on the pod's node, publish 127.0.0.1:PORT:PORT",
                new.name
            ));
        }
    }

    /// Records the digests of an object's images, and undoes the changes that would separate a service from its data.
    pub fn adapt(&self, mut intent: Intent) -> Intent {
        for warning in self.adapt_quietly(&mut intent) {
            remark(&format!("Warning: {warning}"));
        }
        intent
    }

    /// Returns an object as it would be applied, without the warnings.
    fn adapted(&self, new: &Intent) -> Intent {
        let mut adapted = existing(&new.resource, new.object.clone());
        self.adapt_quietly(&mut adapted);
        adapted
    }

    fn adapt_quietly(&self, intent: &mut Intent) -> Vec<String> {
        if let Some(loaded) = self.digests.get(&intent.path()) {
            digests::record(&mut intent.object, loaded);
        }
        self.claims.mount(intent);
        self.postpone(intent);

        let own = self.live.iter().filter(|old| old.namespace == intent.namespace).map(|old| &old.object);
        let own: Vec<&Value> = own.filter(|old| live::project(old) == live::project(&intent.object)).collect();
        upgrade::adapt(&mut intent.object, &own)
    }

    /// Prepares for applying an object: waits for its dependencies, and deletes what it replaces. Returns the live
    /// object if it is to stay as it is.
    pub async fn prepare(
        &self,
        client: &ApiClient,
        intent: &Intent,
        dry_run: DryRun,
        progress: &Progress,
    ) -> Result<Option<Value>, CliError> {
        let object = &intent.object;
        if live::is_volume(object) || live::is_copy(object) {
            return Ok(client.find(&intent.path()).await?.filter(|found| self.keeps(found, object)));
        }
        if live::project(object).is_none() || !live::is_workload(object) || dry_run != DryRun::None {
            return Ok(None);
        }
        self.await_dependencies(client, intent, dry_run, progress).await?;
        self.check_release(client).await?;
        self.create_claims(client, intent).await?;
        self.start_stopped(client, intent).await;
        for old in self.live.iter().filter(|old| old.namespace == intent.namespace && old.name == intent.name) {
            let keeps_pods = upgrade::must_recreate(&old.object, object);
            let is_replaced = keeps_pods || !is_same(old, intent) || live::must_rerun(&old.object, object);
            if live::is_workload(&old.object) && is_replaced {
                // The old workload must survive if the new one is invalid.
                let mut trial = object.clone();
                trial["metadata"]["name"] =
                    format!("{}-trial", intent.name.chars().take(46).collect::<String>()).into();
                client.post(&format!("{}?dryRun=All", intent.list_path()), &trial).await.or_else(
                    |error| match error {
                        CliError::Server { code: 400 | 422, .. } => Err(error),
                        _ => Ok(Value::Null),
                    },
                )?;
                self.anchor(client, old, object).await?;

                progress.set(format!("Replacing {}", old.resource.display(&old.name)));
                let policy = if keeps_pods { "Orphan" } else { "Foreground" };
                if is_same(old, intent) || !self.retire(client, old).await? {
                    remove(client, old, &json!({"propagationPolicy": policy})).await?;
                }
            } else if is_same(old, intent) {
                reruns::forget_completions(client, &old.object, intent).await?;
            }
        }
        Ok(None)
    }

    /// Creates the claims that keep the successors of a workload's pods on their nodes.
    async fn anchor(&self, client: &ApiClient, old: &Intent, wanted: &Value) -> Result<(), CliError> {
        let namespace = format!("/api/v1/namespaces/{}", old.namespace);
        let pods = list(client, &format!("{namespace}/pods"), &format!("{SERVICE}={}", old.name)).await?;

        for claim in upgrade::anchors(&old.object, wanted, &pods) {
            // One from an earlier time may be on another node.
            let is_earlier = |it: &&Intent| it.namespace == old.namespace && live::is_same(&it.object, &claim);
            if let Some(earlier) = self.live.iter().filter(|it| upgrade::is_anchor(&it.object)).find(is_earlier) {
                remove(client, earlier, &json!({})).await?;
            }
            // An anchor that several services share has been applied already.
            if let Err(error) = client.post(&format!("{namespace}/persistentvolumeclaims"), &claim).await
                && !error.is_already_exists()
            {
                return Err(error);
            }
        }
        Ok(())
    }

    /// Waits until a workload may start.
    pub async fn await_dependencies(
        &self,
        client: &ApiClient,
        intent: &Intent,
        dry_run: DryRun,
        progress: &Progress,
    ) -> Result<(), CliError> {
        let held = |why: &str| CliError::new(format!("service {} was not applied: {why}", intent.name));
        if self.failed.contains(&intent.name) {
            return Err(held("one of its objects was rejected"));
        }
        for on in Dependency::all_of(&intent.object).into_iter().filter(|_| dry_run == DryRun::None) {
            let is_it = |it: &&Intent| it.namespace == intent.namespace && it.name == on.service;
            let Some(other) = self.wanted.iter().filter(|it| live::is_workload(&it.object)).find(is_it) else {
                continue;
            };
            if self.leaves_alone(intent, other) {
                continue;
            }

            let advice = format!("see `phalanx why -n {} {}`", other.namespace, other.resource.display(&other.name));
            let failure = if self.failed.contains(&on.service) {
                Some("it was not applied".to_owned())
            } else {
                let failure = self.wait_for(client, other, &on, progress).await?;
                failure.map(|why| format!("{why}; {advice}"))
            };
            let Some(why) = failure else { continue };
            let why = format!("it depends on {} ({}), but {why}", on.service, on.condition);
            if on.is_required && (!on.is_only_order() || self.failed.contains(&on.service)) {
                return Err(held(&why));
            }
            remark(&format!("Warning: service {} is applied anyway: {why}", intent.name));
        }
        Ok(())
    }

    /// Whether a live object is left alone: a claim, which may have been expanded, or a copy with the same content.
    pub fn keeps(&self, found: &Value, wanted: &Value) -> bool {
        let is_equal = ["data", "binaryData"].iter().all(|field| found[field] == wanted[field]);
        self.is_whole && live::is_volume(wanted) || live::is_copy(wanted) && is_equal
    }

    /// Whether a dry run cannot apply this object, because a real run would delete its predecessor first.
    pub fn reruns(&self, intent: &Intent) -> bool {
        let mut same = self.live.iter().filter(|old| is_same(old, intent)).map(|old| &old.object);
        same.any(|old| live::must_rerun(old, &intent.object) || upgrade::must_recreate(old, &intent.object))
    }

    /// Records that an object could not be applied.
    pub fn fail(&mut self, object: &Value) {
        self.failed.extend(live::service(object).map(str::to_owned));
    }

    /// Deletes obsolete Services, and the copies of files that no pod and no revision to roll back to refers to.
    pub async fn clean(&self, client: &ApiClient) -> Result<(), CliError> {
        for old in self.obsolete().filter(|old| !live::is_workload(&old.object)) {
            if live::is_copy(&old.object) {
                if may_be_used(client, old).await? {
                    continue;
                }
            } else if self.remove_later(client, old).await? {
                continue;
            }
            remove(client, old, &json!({})).await?;
            remark(&format!("{} deleted", old.resource.display(&old.name)));
        }
        Ok(())
    }
}

/// Whether a pod or a revision may refer to a copy.
async fn may_be_used(client: &ApiClient, copy: &Intent) -> Result<bool, CliError> {
    let labels = format!("{SERVICE}={}", live::service(&copy.object).unwrap_or_default());

    for (api, users) in [("api/v1", "pods"), ("apis/apps/v1", "replicasets"), ("apis/apps/v1", "controllerrevisions")] {
        let path = format!("/{api}/namespaces/{}/{users}", copy.namespace);
        let found = match list(client, &path, &labels).await {
            // Deploying a service needs no access to its pods or revisions.
            Err(CliError::Server { code: 403, .. }) => return Ok(true),
            listed => listed?,
        };
        if found.iter().any(|user| user.to_string().contains(&copy.name)) {
            return Ok(true);
        }
    }
    Ok(false)
}

async fn list(client: &ApiClient, path: &str, labels: &str) -> Result<Vec<Value>, CliError> {
    let mut list = client.get(&format!("{path}{}", query(&[("labelSelector", labels)]))).await?;
    Ok(list["items"].as_array_mut().map(std::mem::take).unwrap_or_default())
}

fn existing(resource: &Resource, object: Value) -> Intent {
    let (namespace, name) = (str_at(&object, "/metadata/namespace").to_owned(), name(&object).to_owned());
    Intent { resource: resource.clone(), namespace, name, object: with_type(object, resource) }
}

fn is_same(one: &Intent, other: &Intent) -> bool {
    one.namespace == other.namespace && live::is_same(&one.object, &other.object)
}

#[cfg(test)]
mod tests {
    use crate::manifest::Filename;

    #[test]
    fn a_directory_is_a_compose_project_only_if_it_has_no_manifests() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |name: &str, text: &str| std::fs::write(dir.path().join(name), text).expect("written");
        let kinds = |name: &str| {
            let files = Filename { filename: vec![dir.path().join(name).display().to_string()], ..Filename::default() };
            let documents = files.documents().expect("read").into_iter();
            documents.map(|document| document.expect("valid").object["kind"].clone()).collect::<Vec<_>>()
        };
        write("compose.yaml", "services: {web: {image: a}}");
        write("compose.override.yaml", "services: {web: {deploy: {mode: global}}}");
        write("prometheus.yml", "scrape_configs: []");
        assert_eq!(kinds(""), ["Service", "Service", "DaemonSet"]);
        write("prometheus.yml", "{apiVersion: example.org/v1, kind: Stack, metadata: {name: a}, services: {}}");
        assert_eq!(kinds(""), ["Stack"]);
        assert_eq!(kinds("compose.yaml"), ["Service", "Service", "Deployment"]);
    }
}
