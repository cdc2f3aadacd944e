//! `phalanx delete`: deletes objects and waits until they are gone.

use std::time::Duration;

use clap::{Args, ValueEnum};
use phalanx_cli_base::client::{ApiClient, JSON};
use phalanx_cli_base::error::{complain, print, println, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::{DryRun, Filename, Intent};
use crate::raw;

/// What `--raw` cannot do: it sends to a path what a manifest says, and nothing else.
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

/// What happens to what the object owns.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum Cascade {
    /// Deleted afterwards.
    Background,
    /// Deleted first.
    Foreground,
    /// Left alone.
    Orphan,
}

/// Deletes objects and waits until they are gone.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx delete deploy/web
  phalanx delete pods a b
  phalanx delete pods -l app=web --wait=false
  phalanx delete pods -A --field-selector status.phase=Failed
  phalanx delete -f web.yaml")]
pub struct DeleteArgs {
    /// TYPE NAME..., or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present_any = ["manifests", "raw"], conflicts_with = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// All objects with these labels
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// All objects with these fields, such as status.phase=Failed
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true, conflicts_with = "manifests")]
    pub field_selector: String,

    /// All objects of the type
    #[arg(long)]
    pub all: bool,

    /// In all namespaces
    #[arg(short = 'A', long, conflicts_with = "manifests")]
    pub all_namespaces: bool,

    /// Wait until the objects are gone
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, default_missing_value = "true")]
    pub wait: bool,

    /// How long to wait, such as 30 (seconds) or 5m; 0 is for ever
    #[arg(long, value_name = "SPAN", default_value = "0", value_parser = text::span_s)]
    pub timeout: u64,

    /// Seconds that a pod gets to end by itself [default: its own]; 0 only with --force
    #[arg(long, value_name = "SECONDS")]
    pub grace_period: Option<u64>,

    /// The same as --grace-period 1
    #[arg(long, conflicts_with = "grace_period")]
    pub now: bool,

    /// Delete at once, without waiting for the node to confirm
    #[arg(long)]
    pub force: bool,

    /// What happens to what the object owns
    #[arg(long, value_enum, default_value_t = Cascade::Background)]
    pub cascade: Cascade,

    /// Show what would go, and ask before it does
    #[arg(short, long)]
    pub interactive: bool,

    /// An object that does not exist is no error
    #[arg(long)]
    pub ignore_not_found: bool,

    /// Delete what is at this path of the server
    #[arg(long, value_name = "PATH", conflicts_with_all = UNKNOWN_TO_RAW)]
    pub raw: Option<String>,

    /// Only say what would be done: `server` asks the server, `client` sends nothing
    #[arg(long, value_enum, value_name = "WHERE", default_value = "none", num_args = 0..=1, require_equals = true, default_missing_value = "client")]
    pub dry_run: DryRun,
}

impl DeleteArgs {
    fn selects(&self) -> bool {
        self.all || !self.selector.is_empty() || !self.field_selector.is_empty()
    }

    /// Seconds that a pod gets, if not its own. It gets none only by force, as with kubectl: what it is writing could be lost.
    fn grace_s(&self) -> Option<u64> {
        match (self.grace_period, self.force) {
            _ if self.now => Some(1),
            (Some(0), false) => Some(1),
            (None, true) => Some(0),
            (given, _) => given,
        }
    }
}

struct Doomed {
    resource: Resource,
    namespace: String,
    name: String,
}

/// Runs the command.
pub async fn run(args: DeleteArgs, global: &Global) -> Result<(), CliError> {
    if let Some(path) = &args.raw {
        return raw::send("DELETE", path, &args.files, global).await;
    }
    let mut progress = Progress::start("Deleting");
    let documents = args.files.documents_with(&args.selector)?;
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut failed = false;
    let mut doomed = Vec::new();
    for document in documents {
        let intent = document
            .map_err(CliError::new)
            .and_then(|d| Intent::of(&d, &resources, global.namespace.as_deref(), &client.namespace));
        match intent {
            // Only the server knows what it called the object.
            Ok(i) if i.name.is_empty() => {
                complain(&format!("{} has no metadata.name, so it cannot be deleted by its manifest", i.resource.kind));
                failed = true;
            }
            Ok(i) => doomed.push(Doomed { resource: i.resource, namespace: i.namespace, name: i.name }),
            Err(error) => {
                complain(&error);
                failed = true;
            }
        }
    }
    if !args.what.is_empty() {
        for found in named(&client, &resources, &args).await? {
            match found {
                Ok(found) => doomed.push(found),
                Err(error) => {
                    complain(&error);
                    failed = true;
                }
            }
        }
    }
    if args.interactive && !doomed.is_empty() {
        drop(progress);
        if !is_confirmed(&doomed)? {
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
    if doomed.is_empty() && !failed {
        warn("No resources found");
    }
    let options = options(&args);
    let mut going = Vec::new();
    for d in doomed {
        if args.dry_run == DryRun::Client {
            progress.suspend(|| println(&line(&d, &args, global.output())))?;
            continue;
        }
        match client.delete(&d.resource.path(&d.namespace, &d.name), &options).await {
            Ok(answer) => {
                progress.suspend(|| println(&line(&d, &args, global.output())))?;
                going.push((d, uid(&answer)));
            }
            // Of those that were found by a selector, one may be gone by now.
            Err(error) if error.is_not_found() && (args.ignore_not_found || args.selects()) => {}
            Err(error @ CliError::Server { .. }) => {
                progress.suspend(|| complain(&error));
                failed = true;
            }
            Err(error) => return Err(error),
        }
    }
    if args.wait && !args.force && args.dry_run == DryRun::None {
        let all = async {
            for (d, uid) in &going {
                progress.set(format!("Waiting until {} is gone", d.resource.display(&d.name)));
                until_gone(&client, d, uid.as_deref()).await?;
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

/// Asks on the terminal; no answer is a no.
fn is_confirmed(doomed: &[Doomed]) -> Result<bool, CliError> {
    let names: String = doomed.iter().map(|d| format!("{}\n", d.resource.display(&d.name))).collect();
    let count = doomed.len();
    print(&format!(
        "You are about to delete the following {count} resource(s):\n{names}Do you want to continue? (y/n): "
    ))?;
    let mut answer = String::new();
    std::io::stdin().read_line(&mut answer)?;
    Ok(answer.trim().eq_ignore_ascii_case("y"))
}

/// What the words mean. Who may not see all of one type may still delete those of others.
async fn named(
    client: &ApiClient,
    resources: &Resources,
    args: &DeleteArgs,
) -> Result<Vec<Result<Doomed, CliError>>, CliError> {
    let targets = resources.targets(&args.what)?;
    let mut doomed = Vec::new();
    for target in targets {
        if target.names.is_empty() {
            let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
            let (labels, fields) = (args.selector.as_str(), args.field_selector.as_str());
            if !args.selects() {
                return Err(CliError::new(format!(
                    "which {}? Give names, a selector (-l), or --all",
                    target.resource.plural_group()
                )));
            }
            let found = select_each(client, namespace, std::slice::from_ref(&target), labels, fields, args.all).await?;
            let one = |(resource, object): (Resource, Value)| {
                let (namespace, name) = (text::namespace(&object).to_owned(), text::name(&object).to_owned());
                Doomed { resource, namespace, name }
            };
            doomed.extend(found.into_iter().map(|found| found.map(one)));
        } else if args.all_namespaces && target.resource.namespaced {
            return Err(CliError::new("a resource cannot be retrieved by name across all namespaces"));
        } else if !args.selects() {
            doomed.extend(target.names.into_iter().map(|name| {
                let (resource, namespace) = (target.resource.clone(), client.namespace.clone());
                Ok(Doomed { resource, namespace, name })
            }));
        } else {
            return Err(CliError::new("name cannot be provided when a selector is specified"));
        }
    }
    Ok(doomed)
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

fn line(d: &Doomed, args: &DeleteArgs, form: Output) -> String {
    if form == Output::Name {
        return d.resource.display(&d.name);
    }
    let place = if d.resource.namespaced { format!(" from {} namespace", d.namespace) } else { String::new() };
    let force = if args.force { " force" } else { "" };
    let remark = args.dry_run.remark();
    format!("{} \"{}\"{force} deleted{place}{remark}", d.resource.singular_group(), d.name)
}

/// From the object, or from the `Status` that stands for it.
fn uid(answer: &Value) -> Option<String> {
    answer.pointer("/metadata/uid").or(answer.pointer("/details/uid"))?.as_str().map(str::to_owned)
}

/// Deletes an object as these `DeleteOptions` say, and returns when it is gone. One that is not there is no error.
pub(crate) async fn remove(client: &ApiClient, intent: &Intent, options: &Value) -> Result<(), CliError> {
    let (resource, namespace, name) = (intent.resource.clone(), intent.namespace.clone(), intent.name.clone());
    match client.delete(&intent.path(), options).await {
        Ok(answer) => until_gone(client, &Doomed { resource, namespace, name }, uid(&answer).as_deref()).await,
        Err(error) if error.is_not_found() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns when the object does not exist any more, or another one of its name does.
async fn until_gone(client: &ApiClient, d: &Doomed, uid: Option<&str>) -> Result<(), CliError> {
    let (path, objects) = (d.resource.path(&d.namespace, &d.name), d.resource.list_path(Some(&d.namespace)));
    let is_another = |now: &Value| uid.is_some_and(|uid| text::str_at(now, "/metadata/uid") != uid);
    let named = format!("metadata.name={}", d.name);
    loop {
        // Most are gone at once, and who may get them need not list them for that.
        if client.find(&path).await?.as_ref().is_none_or(is_another) {
            return Ok(());
        }
        let (now, version) = client.listed(&objects, &d.name).await?;
        if now.as_ref().is_none_or(is_another) {
            return Ok(());
        }
        let parameters = query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        let mut events = match client.watch(&format!("{objects}{parameters}"), JSON).await {
            Ok(events) => events,
            // Too old a version: look again.
            Err(CliError::Server { code: 410, .. }) => continue,
            Err(error) => return Err(error),
        };
        // Ends with a DELETED event or with the watch; either way, look again.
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
    fn a_pod_gets_time_unless_force_says_otherwise() {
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
    async fn an_object_that_nobody_has_changed_for_long_is_watched_until_it_is_gone() {
        let client =
            crate::tests::compacted_server(json!({"metadata": {"name": "a", "uid": "1", "resourceVersion": "5"}}));
        let resource = crate::discovery::tests::some().resolve("po").expect("pods").clone();
        let pod = Doomed { resource, namespace: "default".to_owned(), name: "a".to_owned() };
        until_gone(&client, &pod, Some("1")).await.expect("gone");
    }

    #[test]
    fn a_path_is_not_deleted_where_less_or_nothing_is_meant() {
        let path = "phalanx delete --raw /api/v1/namespaces/a/pods";
        assert!(args(path).raw.is_some());
        for flag in ["-l a=b", "--field-selector a=b", "--dry-run=client", "--interactive", "--cascade orphan"] {
            let line = format!("{path} {flag}");
            assert!(crate::tests::Cli::try_parse_from(line.split(' ')).is_err(), "{line}");
        }
    }
}
