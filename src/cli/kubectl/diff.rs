//! `phalanx diff`: shows what `apply` would change, or what has changed since a revision or time, as a unified diff.
//!
//! The new state comes from a server-side dry run. The exit code is 0 without differences, 1 with differences, and
//! greater on failure. `$KUBECTL_EXTERNAL_DIFF` replaces the default `diff -u -N`.

use std::path::Path;

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::{CliError, Global, past, text};
use phalanx_operations::diff::masked;
pub use phalanx_operations::diff::without_note;
use serde_json::Value;

use crate::apply::{self, ApplyArgs};
use crate::delete::Cascade;
use crate::discovery::{Resource, Resources};
use crate::manifest::{Chosen, Document, DryRun, Intent, ManifestError, Validation};
use crate::outcome::{Outcomes, Trial};
use crate::prune;
use crate::replace::Removal;
use crate::rollback::{Hidden, everything, objects};
use crate::together::{self, Pace};

/// Exit code on failure, since 1 means that there are differences.
const EXIT_FAILED: u8 = 2;

/// Arguments of `phalanx diff`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx diff -f web.yaml
  phalanx diff -f web.yaml || phalanx apply -f web.yaml
  phalanx diff --from 1234 deploy/web         Changes since a revision from `phalanx history`
  phalanx diff --from 10m deploy/web cm/web   Changes in the last ten minutes
  phalanx diff --from 10m -l app=web          Changes to objects of all kinds with this label
  KUBECTL_EXTERNAL_DIFF='diff -u --color' phalanx diff -f web.yaml")]
pub struct DiffArgs {
    #[command(flatten)]
    pub manifests: Chosen,

    /// The objects for --from, as TYPE/NAME... or TYPE[,TYPE...] [NAME...]; with only -l, all kinds
    #[arg(value_name = "RESOURCE", requires = "from")]
    pub what: Vec<String>,

    /// Compare with the state at a revision, a time or a duration ago: 1234, 2026-01-31T12:00:00Z, 10m
    #[arg(long, value_name = "REV|TIME", value_parser = past::moment, group = "manifests", conflicts_with_all = ["filename", "kustomize", "recursive"])]
    pub from: Option<String>,

    /// Compare as for apply --server-side
    #[arg(long)]
    pub server_side: bool,

    /// Take ownership of conflicting fields; requires --server-side
    #[arg(long, requires = "server_side")]
    pub force_conflicts: bool,

    /// Name of the field manager
    #[arg(long, value_name = "NAME")]
    pub field_manager: Option<String>,

    /// Include managedFields in the diff
    #[arg(long, requires = "manifests", conflicts_with = "from")]
    pub show_managed_fields: bool,

    /// Include the objects that apply --prune would delete
    #[arg(long, requires = "manifests", conflicts_with = "from")]
    pub prune: bool,

    /// Show the values of Secrets instead of masking them
    #[arg(long, requires = "manifests", conflicts_with = "from")]
    pub show_secrets: bool,

    /// Compare as for apply --mount-source
    #[arg(long, conflicts_with = "from")]
    pub mount_source: bool,
}

/// Runs the command.
pub async fn run(args: DiffArgs, global: &Global) -> Result<(), CliError> {
    let compared = match args.from.clone() {
        Some(moment) => since(&moment, &args.what, &args.manifests.selector, global).await,
        None => differ(args, global).await,
    };
    match compared {
        Ok(false) => Ok(()),
        Ok(true) => Err(CliError::Exit(1)),
        Err(CliError::Reported) => Err(CliError::Exit(EXIT_FAILED)),
        Err(error) => {
            complain(&error);
            Err(CliError::Exit(EXIT_FAILED))
        }
    }
}

async fn differ(args: DiffArgs, global: &Global) -> Result<bool, CliError> {
    if args.manifests.files.is_empty() {
        return Err(CliError::new("no manifest to compare: specify -f FILE, -f DIR, or -f - for standard input"));
    }
    let (documents, outline) = args.manifests.documents_and_outline(args.mount_source, global).await?;
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut projects = crate::compose::Projects::find(&client, &resources, &documents, global).await?;
    projects.resolve_images(&client, &outline.builds, DryRun::Server, &Progress::start("Comparing")).await?;
    let (live, merged) = (folder("LIVE-")?, folder("MERGED-")?);
    let (shows_owners, shows_secrets) = (args.show_managed_fields, args.show_secrets);
    let hidden = |now, then| if shows_secrets { (now, then) } else { masked(now, then) };
    let own = |object: Value| if shows_owners { object } else { text::without_managed_fields(object) };
    let applied = ApplyArgs {
        whole_project: false,
        progress: None,
        mount_source: args.mount_source,
        command: None,
        force: false,
        removal: Removal { grace_period: None, timeout: 0, cascade: Cascade::Background },
        subresource: None,
        show_managed_fields: shows_owners,
        all: args.manifests.selector.is_empty(),
        manifests: args.manifests,
        dry_run: DryRun::Server,
        server_side: args.server_side,
        force_conflicts: args.force_conflicts,
        field_manager: args.field_manager,
        prune: false,
        prune_allowlist: Vec::new(),
        wait: false,
        validation: Validation::default(),
    };
    let mut outcomes = Outcomes::new(Trial { dry_run: DryRun::Server, ..Trial::default() }, global.output());
    let work = async |document: Result<Document, ManifestError>| {
        let document = document.map_err(CliError::new)?;
        let intent = Intent::of(&document, &resources, global.namespace.as_deref(), &client.namespace)?;
        let intent = projects.adapt(intent);
        let now = client.find(&intent.path()).await?;
        let then = match now.clone() {
            Some(now) if projects.keeps(&now, &intent.object) => now,
            _ if projects.reruns(&intent) => intent.object.clone(),
            _ => apply::applied(&client, &intent, &document.place, &applied).await?.0,
        };
        Ok((intent, now, then))
    };

    let mut kept = Vec::new();
    // Dry runs change nothing, so their order does not matter.
    together::run(documents, Pace::Batches, work, |compared| {
        let Some((intent, now, then)) = outcomes.had(compared)? else { return Ok(()) };
        kept.push(intent);
        let name = file_name(&then);
        let (now, then) = hidden(now.map(without_note), without_note(then));
        if let Some(now) = now {
            write(live.path(), &name, own(now))?;
        }
        write(merged.path(), &name, own(then))
    })
    .await?;

    // After a failure, an object that was not compared would look like one to prune.
    if args.prune && outcomes.are_good() {
        for (_, object) in prune::left_over(&client, &resources, &kept, &applied, global).await? {
            write(live.path(), &file_name(&object), own(hidden(None, without_note(object)).1))?;
        }
    }
    let differs = compare(live.path(), merged.path()).await?;
    outcomes.end().map(|()| differs)
}

impl together::Item for Document {
    fn object(&self) -> Option<(&Resource, &str)> {
        None
    }
}

/// Shows what has changed since a moment.
async fn since(moment: &str, what: &[String], selector: &str, global: &Global) -> Result<bool, CliError> {
    if what.is_empty() && selector.is_empty() {
        return Err(CliError::new(
            "nothing to compare: specify objects, such as deploy/web, deployments -l app=web, or -l app=web",
        ));
    }
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let past = client.at(moment);
    let (before, after) = (folder("BEFORE-")?, folder("AFTER-")?);
    let (mut outcomes, mut has_found) = (Outcomes::new(Trial::default(), global.output()), false);
    let targets = if what.is_empty() { everything(&resources) } else { resources.targets(what)? };
    let (mut hidden, kinds) = (Hidden::default(), targets.len());
    for target in targets {
        let names: Vec<String> = match selector {
            "" if target.names.is_empty() => {
                return Err(CliError::new(format!(
                    "no {} selected: specify names or a selector (-l)",
                    target.resource.plural_group()
                )));
            }
            "" => target.names,
            _ => {
                let found = objects(&past, &client, &target, selector, false).await;
                if what.is_empty() && hidden.has(&client, &target, found.as_ref().err()).await {
                    continue;
                }
                match found {
                    Ok((then, later)) => {
                        then.iter().map(|(_, object)| text::name(object).to_owned()).chain(later).collect()
                    }
                    // Skip kinds without history, since the user did not name them.
                    Err(CliError::Server { code: 405, .. }) if what.is_empty() => continue,
                    // All other kinds would fail the same way.
                    Err(error @ CliError::Server { code: 400, .. }) => return Err(error),
                    Err(error) => {
                        outcomes.failed(error)?;
                        continue;
                    }
                }
            }
        };
        has_found |= !names.is_empty();
        for name in &names {
            let path = target.resource.path(&client.namespace, name);
            let own = |object: Value| without_note(past::wanted(object));
            let then = match past.find(&path).await {
                // An object whose history has expired must not hide the others.
                Err(error @ CliError::Server { code: 410, .. }) => {
                    outcomes.failed(error)?;
                    continue;
                }
                then => then?.map(own),
            };
            let now = client.find(&path).await?.map(own);
            let then = then.map(|then| past::with_current_values(then, now.as_ref()));
            let Some(file) = now.as_ref().or(then.as_ref()).map(file_name) else {
                return Err(CliError::new(format!(
                    "{} exists neither at the --from point nor now",
                    target.resource.display(name)
                )));
            };
            let (then, now) = match now {
                Some(now) => {
                    let (then, now) = masked(then, now);
                    (then, Some(now))
                }
                None => (then.map(|then| masked(None, then).1), None),
            };
            for (folder, object) in [(&before, then), (&after, now)] {
                if let Some(object) = object {
                    write(folder.path(), &file, text::without_managed_fields(object))?;
                }
            }
        }
    }
    hidden.tell(kinds)?;
    if !has_found && outcomes.are_good() {
        warn("No resources found to compare");
    }
    let differs = compare(before.path(), after.path()).await?;
    outcomes.end().map(|()| differs)
}

fn folder(prefix: &str) -> Result<tempfile::TempDir, CliError> {
    Ok(tempfile::Builder::new().prefix(prefix).tempdir()?)
}

/// Returns the file name shown in the diff, such as `apps.v1.Deployment.default.web`.
fn file_name(object: &Value) -> String {
    let of = |pointer: &str| text::str_at(object, pointer).replace('/', ".");
    [of("/apiVersion"), of("/kind"), of("/metadata/namespace"), of("/metadata/name")].join(".")
}

fn write(folder: &Path, name: &str, object: Value) -> Result<(), CliError> {
    Ok(std::fs::write(folder.join(name), text::yaml(&object)?)?)
}

/// Prints the differences between two directories, and returns whether there are any.
async fn compare(live: &Path, merged: &Path) -> Result<bool, CliError> {
    let own = std::env::var("KUBECTL_EXTERNAL_DIFF").ok().filter(|program| !program.trim().is_empty());
    let program = own.unwrap_or_else(|| "diff -u -N".to_owned());
    let mut words = text::words(&program).into_iter();
    let mut command = tokio::process::Command::new(words.next().unwrap_or_default());
    let status = command.args(words).arg(live).arg(merged).status().await;
    let status = status.map_err(|e| {
        CliError::new(format!(
            "cannot run \"{program}\": {e}; set KUBECTL_EXTERNAL_DIFF to another program that compares two directories"
        ))
    })?;
    match status.code() {
        Some(0) => Ok(false),
        Some(1) => Ok(true),
        _ => Err(CliError::new(format!("\"{program}\" failed: {status}"))),
    }
}

#[cfg(test)]
mod tests {
    use phalanx_api::patch::three_way::LAST_APPLIED;
    use serde_json::json;

    use super::*;

    #[test]
    fn secret_values_are_masked_but_changes_are_shown() {
        let secret = |a: &str| {
            let metadata = json!({"name": "a", "annotations": {LAST_APPLIED: "c2VjcmV0"}});
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "data": {"a": a, "b": "c2FtZQ=="}})
        };
        let (now, then) = masked(Some(without_note(secret("c2VjcmV0"))), without_note(secret("b3RoZXI=")));
        let now = now.expect("was there");
        assert_eq!(now["metadata"], json!({"name": "a"}));
        assert_eq!(now["data"], json!({"a": "*** (before)", "b": "***"}));
        assert_eq!(then["data"], json!({"a": "*** (after)", "b": "***"}));
        assert!(!now.to_string().contains("c2VjcmV0"), "{now}");
        assert_eq!(masked(None, secret("x")).1["data"]["a"], "***");
        assert_eq!(file_name(&secret("x")), "v1.Secret..a");
    }
}
