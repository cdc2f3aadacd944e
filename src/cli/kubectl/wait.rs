//! `phalanx wait`: waits for a condition, a field value, or the creation or deletion of objects.

use std::time::Duration;

use clap::Args;
use phalanx_api::custom::JsonPath;
use phalanx_cli_base::client::{ApiClient, JSON};
use phalanx_cli_base::error::println;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::template::field_path;
use phalanx_cli_base::text::{self, list_at, query, str_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::Value;

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::{Filename, Intent};
use crate::outcome::{Outcomes, Trial};

/// Arguments of `phalanx wait`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx wait pod/web-1 --for=condition=Ready
  phalanx wait deploy --all --for condition=Available --timeout 2m
  phalanx wait pod/web-1 --for=jsonpath='{.status.phase}'=Running
  phalanx wait pods -l app=web --for=delete")]
pub struct WaitArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests", conflicts_with = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// What to wait for: condition=NAME[=VALUE], jsonpath='{PATH}'[=VALUE], create or delete
    #[arg(long = "for", value_name = "WHAT", value_parser = parse_for)]
    pub wanted: Wanted,

    /// How long to wait for each object, such as 30s or 5m; 0 checks once, and a negative value waits a week
    #[arg(long, value_name = "DURATION", default_value = "30s", value_parser = parse_timeout)]
    pub timeout: u64,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select objects by field
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true, conflicts_with = "manifests")]
    pub field_selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,

    /// Operate across all namespaces
    #[arg(short = 'A', long, conflicts_with = "manifests")]
    pub all_namespaces: bool,
}

/// Parses the timeout into seconds. As in kubectl, a negative value means a week.
fn parse_timeout(text: &str) -> Result<u64, String> {
    match text.strip_prefix('-') {
        Some(span) => text::span_s(span).map(|_| 7 * 24 * 3600),
        None => text::span_s(text),
    }
}

/// The state to wait for.
#[derive(Clone, Debug, PartialEq)]
pub enum Wanted {
    /// The object exists.
    Create,
    /// The object is gone or has been replaced.
    Delete,
    /// A condition of its status, by type and status, in lower case.
    Condition(String, String),
    /// A field exists, optionally with this value.
    Field(JsonPath, Option<String>),
}

fn parse_for(text: &str) -> Result<Wanted, String> {
    if let Some(condition) = text.strip_prefix("condition=") {
        let (name, value) = condition.split_once('=').unwrap_or((condition, "true"));
        return Ok(Wanted::Condition(name.to_lowercase(), value.to_lowercase()));
    }
    if let Some(field) = text.strip_prefix("jsonpath=") {
        // A filter in the path may also contain `=`.
        let (path, value) = match field.rfind('}') {
            Some(end) => (&field[..=end], field[end + 1..].strip_prefix('=')),
            None => match field.split_once('=') {
                Some((path, value)) => (path, Some(value)),
                None => (field, None),
            },
        };
        if value == Some("") {
            return Err("jsonpath wait has to have a value after =".to_owned());
        }
        return Ok(Wanted::Field(field_path(path)?, value.map(str::to_owned)));
    }
    match text {
        "create" => Ok(Wanted::Create),
        "delete" => Ok(Wanted::Delete),
        _ => Err("expected condition=NAME[=VALUE], jsonpath='{PATH}'[=VALUE], create, or delete".to_owned()),
    }
}

impl Wanted {
    /// Returns whether the object, or its absence, meets the condition. `uid` is the object's initial UID.
    fn is_met(&self, object: Option<&Value>, uid: &str) -> bool {
        let Some(object) = object else { return *self == Self::Delete };
        match self {
            Self::Create => true,
            Self::Delete => !uid.is_empty() && str_at(object, "/metadata/uid") != uid,
            Self::Condition(name, value) => list_at(object, "/status/conditions").iter().any(|condition| {
                // Ignore conditions that were observed for an older generation.
                let observed =
                    condition["observedGeneration"].as_i64().or(object["status"]["observedGeneration"].as_i64());
                let is_old = observed.is_some_and(|seen| seen < text::int_at(object, "/metadata/generation"));
                let is = |field: &str, wanted: &str| str_at(condition, field).to_lowercase() == wanted;
                !is_old && is("/type", name) && is("/status", value)
            }),
            Self::Field(path, value) => {
                let found = path.find(object);
                match value {
                    Some(value) => matches!(found.as_slice(), [one] if text::scalar(one) == *value),
                    None => !found.is_empty(),
                }
            }
        }
    }
}

/// An object as it was first read.
struct Awaited {
    resource: Resource,
    namespace: String,
    name: String,
    uid: String,
    /// Whether it met the condition then.
    is_met: bool,
}

impl Awaited {
    fn new(resource: Resource, namespace: &str, name: &str, object: Option<&Value>, wanted: &Wanted) -> Self {
        let uid = object.map_or("", |object| str_at(object, "/metadata/uid")).to_owned();
        let is_met = wanted.is_met(object, &uid);
        Self { resource, namespace: namespace.to_owned(), name: name.to_owned(), uid, is_met }
    }
}

/// Looks up a named object. Returns `None` if it is already gone and deletion is awaited.
async fn named(
    client: &ApiClient,
    resource: &Resource,
    namespace: &str,
    name: &str,
    wanted: &Wanted,
) -> Result<Option<Awaited>, CliError> {
    let object = match client.find(&resource.path(namespace, name)).await? {
        Some(object) => Some(object),
        None if *wanted == Wanted::Create => None,
        None if *wanted == Wanted::Delete => return Ok(None),
        None => {
            let kind = resource.plural_group();
            return Err(CliError::new(format!("{kind} \"{name}\" not found; use --for=create to wait for it")));
        }
    };
    Ok(Some(Awaited::new(resource.clone(), namespace, name, object.as_ref(), wanted)))
}

/// Runs the command.
pub async fn run(args: WaitArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Waiting");
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let mut outcomes = Outcomes::new(Trial::default(), global.output());
    let mut waiting: Vec<Awaited> = Vec::new();
    for document in args.files.documents_with(&args.selector)? {
        let document = document.map_err(CliError::new)?;
        let intent = Intent::of(&document, &resources, global.namespace.as_deref(), &client.namespace)?;
        if intent.name.is_empty() {
            return Err(CliError::new(format!("{}: metadata.name is required by wait", document.place)));
        }
        let found = named(&client, &intent.resource, &intent.namespace, &intent.name, &args.wanted).await;
        waiting.extend(progress.suspend(|| outcomes.had(found))?.flatten());
    }
    let targets = if args.what.is_empty() { Vec::new() } else { resources.targets(&args.what)? };
    let selects = args.all || !args.selector.is_empty() || !args.field_selector.is_empty();
    for target in &targets {
        if !target.names.is_empty() && !selects && !args.all_namespaces {
            for name in &target.names {
                let found = named(&client, &target.resource, &client.namespace, name, &args.wanted).await;
                waiting.extend(progress.suspend(|| outcomes.had(found))?.flatten());
            }
            continue;
        }
        let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
        let (one, labels, fields) = (std::slice::from_ref(target), &args.selector, &args.field_selector);
        for found in select_each(&client, namespace, one, labels, fields, args.all).await? {
            let Some((resource, object)) = progress.suspend(|| outcomes.had(found))? else { continue };
            let name = text::name(&object);
            waiting.push(Awaited::new(resource, text::namespace(&object), name, Some(&object), &args.wanted));
        }
    }
    if waiting.is_empty() && outcomes.are_good() && args.wanted != Wanted::Delete {
        return Err(CliError::new("no matching resources found"));
    }
    // After a wait for one object, what was read of the later ones is outdated.
    let mut is_met_so_far = true;
    for Awaited { resource, namespace, name, uid, is_met } in waiting {
        is_met_so_far &= is_met;
        progress.set(format!("Waiting for {}", resource.display(&name)));
        let met = until(&client, &resource, &namespace, &name, &uid, &args.wanted);
        let outcome = match args.timeout {
            _ if is_met_so_far => Ok(true),
            0 => {
                let now = client.find(&resource.path(&namespace, &name)).await;
                now.map(|now| args.wanted.is_met(now.as_ref(), &uid))
            }
            seconds => match tokio::time::timeout(Duration::from_secs(seconds), met).await {
                Ok(met) => met.map(|()| true),
                Err(_) => Ok(false),
            },
        };
        progress.suspend(|| match outcome {
            Ok(true) => println(&format!("{} condition met", resource.display(&name))),
            Ok(false) => {
                let what = resource.plural_group();
                outcomes.failed(CliError::new(format!("timed out waiting for the condition on {what}/{name}")))
            }
            Err(error) => outcomes.failed(error),
        })?;
    }
    outcomes.end()
}

/// Waits until the object meets the condition.
pub async fn until(
    client: &ApiClient,
    resource: &Resource,
    namespace: &str,
    name: &str,
    uid: &str,
    wanted: &Wanted,
) -> Result<(), CliError> {
    let (objects, named) = (resource.list_path(Some(namespace)), format!("metadata.name={name}"));
    loop {
        let (now, version) = client.listed(&objects, name).await?;
        if wanted.is_met(now.as_ref(), uid) {
            return Ok(());
        }
        let parameters = query(&[("watch", "1"), ("fieldSelector", &named), ("resourceVersion", &version)]);
        let mut events = match client.watch(&format!("{objects}{parameters}"), JSON).await {
            Ok(events) => events,
            // The resource version is too old: list again.
            Err(CliError::Server { code: 410, .. }) => continue,
            Err(error) => return Err(error),
        };
        // When the watch ends, list again.
        while let Some(Ok((kind, object))) = events.next().await {
            let now = (kind != "DELETED").then_some(&object);
            if kind != "BOOKMARK" && wanted.is_met(now, uid) {
                return Ok(());
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn wait_conditions_are_evaluated_against_an_object() {
        let pod = json!({"metadata": {"uid": "1", "generation": 2}, "status": {"phase": "Running",
            "conditions": [{"type": "Ready", "status": "True"}, {"type": "Old", "status": "True", "observedGeneration": 1}]}});
        for (wanted, is_met) in [
            ("condition=ready", true),
            ("condition=Ready=false", false),
            ("condition=Old", false),
            ("jsonpath={.status.phase}=Running", true),
            (r#"jsonpath={.status.conditions[?(@.type=="Ready")].status}=True"#, true),
            ("jsonpath=.status.phase", true),
            ("jsonpath={.status.podIP}", false),
            ("create", true),
            ("delete", false),
        ] {
            let parsed = parse_for(wanted).unwrap_or_else(|why| panic!("{wanted}: {why}"));
            assert_eq!(parsed.is_met(Some(&pod), "1"), is_met, "{wanted}");
        }
        assert!(Wanted::Delete.is_met(None, "1") && Wanted::Delete.is_met(Some(&pod), "2"));
        assert!(!Wanted::Create.is_met(None, ""));
        assert_eq!((parse_timeout("0"), parse_timeout("5m"), parse_timeout("-1s")), (Ok(0), Ok(300), Ok(604_800)));
        // The shell strips quotes, so any that arrive are part of the path.
        for text in ["", "ready", "jsonpath={.a}=", "jsonpath='{.status.phase}'=Running"] {
            assert!(parse_for(text).is_err(), "{text}");
        }
    }
}
