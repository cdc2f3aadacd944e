//! `phalanx delete`: deletes objects and waits until they are gone.

use std::time::Duration;

use clap::{Args, ValueEnum};
use phalanx_cli_base::client::{ApiClient, JSON};
use phalanx_cli_base::error::{complain, print, println, remark, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global, Output};
use phalanx_compose::live;
use serde_json::{Value, json};

use crate::compose::Projects;
use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::{DryRun, Filename, Intent};
use crate::raw;
use crate::together::{self, Pace};

/// The flags that conflict with `--raw`.
const UNKNOWN_TO_RAW: [&str; 11] = [
    "what",
    "selector",
    "field_selector",
    "all",
    "all_namespaces",
    "grace_period",
    "now",
    "force",
    "cascade",
    "interactive",
    "dry_run",
];

/// How to handle an object's dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Cascade {
    /// Delete dependents after the object.
    Background,
    /// Delete dependents before the object.
    Foreground,
    /// Keep the dependents.
    Orphan,
}

/// Arguments of `phalanx delete`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx delete deploy/web
  phalanx delete pods a b
  phalanx delete pods -l app=web --wait=false
  phalanx delete pods -A --field-selector status.phase=Failed
  phalanx delete -f web.yaml")]
pub struct DeleteArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present_any = ["manifests", "raw"], conflicts_with = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select objects by field, such as status.phase=Failed
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true, conflicts_with = "manifests")]
    pub field_selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,

    /// Operate across all namespaces
    #[arg(short = 'A', long, conflicts_with = "manifests")]
    pub all_namespaces: bool,

    /// Wait until the objects are gone
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub wait: bool,

    /// How long to wait, such as 30 (seconds) or 5m; 0 waits indefinitely
    #[arg(long, value_name = "DURATION", default_value = "0", value_parser = text::span_s)]
    pub timeout: u64,

    /// Termination grace period in seconds [default: the pod's own]; 0 requires --force
    #[arg(long, value_name = "SECONDS")]
    pub grace_period: Option<u64>,

    /// Same as --grace-period 1
    #[arg(long, conflicts_with = "grace_period")]
    pub now: bool,

    /// Delete immediately, without waiting for the node to confirm termination
    #[arg(long)]
    pub force: bool,

    /// How to handle dependent objects
    #[arg(long, value_enum, default_value_t = Cascade::Background)]
    pub cascade: Cascade,

    /// List the objects and ask for confirmation
    #[arg(short, long)]
    pub interactive: bool,

    /// Do not fail if an object does not exist
    #[arg(long)]
    pub ignore_not_found: bool,

    /// Delete the object at this raw API path
    #[arg(long, value_name = "PATH", conflicts_with_all = UNKNOWN_TO_RAW)]
    pub raw: Option<String>,

    /// Show what would happen without changing anything: `server` submits the request, `client` does not
    #[arg(long, value_enum, value_name = "MODE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,
}

impl DeleteArgs {
    fn selects(&self) -> bool {
        self.all || !self.selector.is_empty() || !self.field_selector.is_empty()
    }

    /// Returns the grace period override. As in kubectl, zero requires `--force`, because the pod could lose data.
    fn grace_s(&self) -> Option<u64> {
        match (self.grace_period, self.force) {
            _ if self.now => Some(1),
            (Some(0), false) => Some(1),
            (None, true) => Some(0),
            (given, _) => given,
        }
    }
}

struct Selected {
    resource: Resource,
    namespace: String,
    name: String,
}

impl together::Item for Selected {
    fn object(&self) -> Option<(&Resource, &str)> {
        Some((&self.resource, &self.name))
    }
}

/// Runs the command.
pub async fn run(args: DeleteArgs, global: &Global) -> Result<(), CliError> {
    if let Some(path) = &args.raw {
        return raw::send("DELETE", path, &args.files, global).await;
    }
    let mut progress = Progress::start("Deleting");
    let documents = args.files.live_documents(&args.selector, global).await?;
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut failed = false;
    let mut selected = Vec::new();
    let projects = Projects::find(&client, &resources, &documents, global).await?;
    for document in documents {
        let intent = document
            .map_err(CliError::new)
            .and_then(|d| Ok(Intent::of(&d, &resources, global.namespace.as_deref(), &client.namespace)?));
        match intent {
            // The name was generated by the server.
            Ok(i) if i.name.is_empty() => {
                complain(&format!("{} has no metadata.name, so it cannot be deleted by its manifest", i.resource.kind));
                failed = true;
            }
            // As with `docker compose down`, volumes stay, and what was never created is no error.
            Ok(i) if live::is_volume(&i.object) && projects.exists(&i) => {
                remark(&volume_is_kept(&i.namespace, &i.name))
            }
            Ok(i) if live::is_volume(&i.object) || live::project(&i.object).is_some() && !projects.exists(&i) => {}
            Ok(i) => selected.push(Selected { resource: i.resource, namespace: i.namespace, name: i.name }),
            Err(error) => {
                complain(&error);
                failed = true;
            }
        }
    }
    for old in projects.obsolete().filter(|_| args.selector.is_empty()) {
        selected.push(Selected {
            resource: old.resource.clone(),
            namespace: old.namespace.clone(),
            name: old.name.clone(),
        });
    }
    if args.selector.is_empty() {
        projects.name_kept_claims();
        projects.warn_of_remaining();
    }
    if !args.what.is_empty() {
        for found in named(&client, &resources, &args).await? {
            match found {
                Ok(found) => selected.push(found),
                Err(error) => {
                    complain(&error);
                    failed = true;
                }
            }
        }
    }
    if args.interactive && !selected.is_empty() {
        drop(progress);
        if !is_confirmed(&selected)? {
            return println("deletion is cancelled");
        }
        progress = Progress::start("Deleting");
    }
    if args.force {
        warn(
            "Warning: Immediate deletion does not wait for confirmation that the running resource has been terminated. \
             The resource may continue to run on the cluster indefinitely.",
        );
    }
    if selected.is_empty() && !failed {
        warn("No resources found");
    }
    let options = options(&args);
    let work = async |d: Selected| {
        if args.dry_run == DryRun::Client {
            return Ok((d, Value::Null));
        }
        let mut options = options.clone();
        // The next `apply` must not find a pod that still writes to a volume.
        if args.cascade == Cascade::Background && projects.runs(&d.resource, &d.namespace, &d.name) {
            options["propagationPolicy"] = "Foreground".into();
        }
        client.delete(&d.resource.path(&d.namespace, &d.name), &options).await.map(|answer| (d, answer))
    };

    let mut going = Vec::new();
    let report = |deleted: Result<(Selected, Value), CliError>| match deleted {
        Ok((d, answer)) => {
            progress.suspend(|| println(&line(&d, &args, global.output())))?;
            if !is_gone(&answer) {
                going.push((d, uid(&answer)));
            }
            Ok(())
        }
        // An object found by a selector may already be gone.
        Err(error) if error.is_not_found() && (args.ignore_not_found || args.selects()) => Ok(()),
        Err(error @ CliError::Server { .. }) => {
            progress.suspend(|| complain(&error));
            failed = true;
            Ok(())
        }
        Err(error) => Err(error),
    };
    let pace = if args.selects() && !args.what.is_empty() { Pace::Batches } else { Pace::OneByOne };
    together::run(selected, pace, work, report).await?;

    if args.wait && !args.force && args.dry_run == DryRun::None {
        let all = async {
            for (d, uid) in &going {
                let announce = || progress.set(format!("Waiting until {} is gone", d.resource.display(&d.name)));
                until_gone(&client, d, uid.as_deref(), announce).await?;
            }
            Ok(())
        };
        match args.timeout {
            0 => all.await?,
            seconds => tokio::time::timeout(Duration::from_secs(seconds), all).await.unwrap_or_else(|_| {
                Err(CliError::new(format!("timed out after {seconds} s waiting until the objects are gone")))
            })?,
        }
    }
    if failed { Err(CliError::Reported) } else { Ok(()) }
}

/// The message about a Compose project's volume, which no manifest and no flag deletes.
pub(crate) fn volume_is_kept(namespace: &str, name: &str) -> String {
    format!("The volume {name} is kept; to delete it and its data, run `phalanx delete -n {namespace} pvc/{name}`")
}

/// Asks for confirmation on the terminal. No answer means no.
fn is_confirmed(selected: &[Selected]) -> Result<bool, CliError> {
    let names: String = selected.iter().map(|d| format!("{}\n", d.resource.display(&d.name))).collect();
    let count = selected.len();
    print(&format!(
        "You are about to delete the following {count} resource(s):\n{names}Do you want to continue? (y/n): "
    ))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

/// Resolves the arguments to objects. A type that cannot be listed does not stop the others.
async fn named(
    client: &ApiClient,
    resources: &Resources,
    args: &DeleteArgs,
) -> Result<Vec<Result<Selected, CliError>>, CliError> {
    let targets = resources.targets(&args.what)?;
    let mut selected = Vec::new();
    for target in targets {
        if target.names.is_empty() {
            let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
            let (labels, fields) = (args.selector.as_str(), args.field_selector.as_str());
            if !args.selects() {
                return Err(CliError::new(format!(
                    "no {} selected: specify names, a selector (-l) or --all",
                    target.resource.plural_group()
                )));
            }
            let found = select_each(client, namespace, std::slice::from_ref(&target), labels, fields, args.all).await?;
            let one = |(resource, object): (Resource, Value)| {
                let (namespace, name) = (text::namespace(&object).to_owned(), text::name(&object).to_owned());
                Selected { resource, namespace, name }
            };
            selected.extend(found.into_iter().map(|found| found.map(one)));
        } else if args.all_namespaces && target.resource.namespaced {
            return Err(CliError::new("a resource cannot be retrieved by name across all namespaces"));
        } else if !args.selects() {
            selected.extend(target.names.into_iter().map(|name| {
                let (resource, namespace) = (target.resource.clone(), client.namespace.clone());
                Ok(Selected { resource, namespace, name })
            }));
        } else {
            return Err(CliError::new("name cannot be provided when a selector is specified"));
        }
    }
    Ok(selected)
}

fn options(args: &DeleteArgs) -> Value {
    let mut options = json!({
        "apiVersion": "v1", "kind": "DeleteOptions",
        "propagationPolicy": match args.cascade {
            Cascade::Background => "Background",
            Cascade::Foreground => "Foreground",
            Cascade::Orphan => "Orphan",
        },
    });
    if let Some(seconds) = args.grace_s() {
        options["gracePeriodSeconds"] = seconds.into();
    }
    if args.dry_run == DryRun::Server {
        options["dryRun"] = json!(["All"]);
    }
    options
}

fn line(d: &Selected, args: &DeleteArgs, form: Output) -> String {
    if form == Output::Name {
        return d.resource.display(&d.name);
    }
    let place = if d.resource.namespaced { format!(" from {} namespace", d.namespace) } else { String::new() };
    let force = if args.force { " force" } else { "" };
    let remark = args.dry_run.remark();
    format!("{} \"{}\"{force} deleted{place}{remark}", d.resource.singular_group(), d.name)
}

/// Returns the UID from the deleted object, or from the `Status` returned in its place.
fn uid(answer: &Value) -> Option<String> {
    answer.pointer("/metadata/uid").or(answer.pointer("/details/uid"))?.as_str().map(str::to_owned)
}

/// Whether the response to a deletion confirms that nothing is left to wait for. A `Status` without the UID does not:
/// an aggregated API may send one when it has only begun.
fn is_gone(answer: &Value) -> bool {
    answer["kind"] == "Status" && answer["status"] == "Success" && answer["details"]["uid"].is_string()
}

/// Deletes an object with these `DeleteOptions` and waits until it is gone. A missing object is not an error.
pub(crate) async fn remove(client: &ApiClient, intent: &Intent, options: &Value) -> Result<(), CliError> {
    let (resource, namespace, name) = (intent.resource.clone(), intent.namespace.clone(), intent.name.clone());
    match client.delete(&intent.path(), options).await {
        Ok(answer) => until_gone(client, &Selected { resource, namespace, name }, uid(&answer).as_deref(), || {}).await,
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Waits until the object is gone or has been replaced by another of the same name. Calls `announce` if it is not yet.
async fn until_gone(client: &ApiClient, d: &Selected, uid: Option<&str>, announce: impl Fn()) -> Result<(), CliError> {
    let (path, objects) = (d.resource.path(&d.namespace, &d.name), d.resource.list_path(Some(&d.namespace)));
    let is_another = |now: &Value| uid.is_some_and(|uid| text::str_at(now, "/metadata/uid") != uid);
    let named = format!("metadata.name={}", d.name);
    loop {
        // Most objects are gone immediately, and checking this way needs no permission to list.
        if client.find(&path).await?.as_ref().is_none_or(is_another) {
            return Ok(());
        }
        announce();
        let (now, version) = client.listed(&objects, &d.name).await?;
        if now.as_ref().is_none_or(is_another) {
            return Ok(());
        }
        let parameters = query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        let mut events = match client.watch(&format!("{objects}{parameters}"), JSON).await {
            Ok(events) => events,
            // The resource version is too old: list again.
            Err(CliError::Server { code: 410, .. }) => continue,
            Err(error) => return Err(error),
        };
        // After a DELETED event or the end of the watch, check again.
        while let Some(Ok((kind, _))) = events.next().await {
            if kind == "DELETED" {
                break;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn args(line: &str) -> DeleteArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Delete(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_a_status_with_the_uid_confirms_a_deletion() {
        assert!(is_gone(&json!({"kind": "Status", "status": "Success", "details": {"name": "web", "uid": "u"}})));
        assert!(!is_gone(&json!({"kind": "Status", "status": "Success"})));
        assert!(!is_gone(&json!({"kind": "Pod", "metadata": {"name": "web", "uid": "u"}})));
    }

    #[test]
    fn a_pod_gets_a_grace_period_unless_forced() {
        for (flags, grace_s) in [
            ("", None),
            (" --grace-period 0", Some(1)),
            (" --grace-period 0 --force", Some(0)),
            (" --force", Some(0)),
            (" --force --grace-period 5", Some(5)),
            (" --now", Some(1)),
        ] {
            let options = options(&args(&format!("phalanx delete pod a{flags}")));
            assert_eq!(options["gracePeriodSeconds"].as_u64(), grace_s, "{flags}");
        }
        assert_eq!(options(&args("phalanx delete pod a --dry-run=server"))["dryRun"], json!(["All"]));
    }

    #[tokio::test]
    async fn a_long_unchanged_object_is_watched_until_deleted() {
        let client =
            crate::tests::compacted_server(json!({"metadata": {"name": "a", "uid": "1", "resourceVersion": "5"}}));
        let resource = crate::discovery::tests::some().resolve("po").expect("pods").clone();
        let pod = Selected { resource, namespace: "default".to_owned(), name: "a".to_owned() };
        until_gone(&client, &pod, Some("1"), || {}).await.expect("gone");
    }

    #[test]
    fn raw_delete_rejects_selector_dry_run_and_similar_flags() {
        let path = "phalanx delete --raw /api/v1/namespaces/a/pods";
        assert!(args(path).raw.is_some());
        for flag in ["-l a=b", "--field-selector a=b", "--dry-run=client", "--interactive", "--cascade orphan"] {
            let line = format!("{path} {flag}");
            assert!(crate::tests::Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }
}
