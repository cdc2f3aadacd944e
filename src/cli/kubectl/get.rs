//! `phalanx get`: lists or watches objects.
//!
//! The server renders the tables (`Accept: ...;as=Table`), so this module knows no kind's columns.

mod printer;

use std::io::Write;

use clap::Args;
use futures::StreamExt;
use phalanx_cli_base::client::{ACCEPT_TABLE, ApiClient, BOOKMARKS, JSON, Payload};
use phalanx_cli_base::error::{complain, print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::template::Template;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global, Output, past};
use phalanx_sys::percent;
pub use printer::Printer;
use serde_json::{Map, Value, json};

use crate::discovery::{Resource, Resources, Target, selector, with_type};
use crate::manifest::Filename;
use crate::{order, raw};

/// The event type of objects that exist when a watch starts.
const ADDED: &str = "ADDED";

/// Arguments of `phalanx get`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx get pods                      List the pods in the namespace
  phalanx get pods -A -o wide -w        Watch all pods, with more columns
  phalanx get deploy/web -o yaml        Print one object in full
  phalanx get deploy,rs,pods -l app=web List several kinds by label
  phalanx get all                       List the common workload and Service types
  phalanx get pods -L app --sort-by .metadata.creationTimestamp
  phalanx get deploy --at 10m           List Deployments as they were ten minutes ago
  phalanx get --raw '/readyz?verbose'
  phalanx get pods -o jsonpath='{.items[*].metadata.name}'
  phalanx get pods -o custom-columns=NAME:.metadata.name,NODE:.spec.nodeName")]
pub struct GetArgs {
    /// The objects, as TYPE[,TYPE...] [NAME...] or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present_any = ["raw", "manifests"], conflicts_with = "raw")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Print the response from this raw API path
    #[arg(long, value_name = "PATH")]
    pub raw: Option<String>,

    /// List objects across all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,

    /// Select objects by label: a=b, a!=b, 'a in (b,c)', a, !a
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select objects by field, such as status.phase=Running
    #[arg(long, value_name = "FIELDS", default_value = "", hide_default_value = true)]
    pub field_selector: String,

    /// Show the state at a revision, a time or a duration ago: 1234, 2026-01-31T12:00:00Z, 10m. Past states have no
    /// status
    #[arg(long, value_name = "REV|TIME", value_parser = past::moment, conflicts_with_all = ["raw", "watch", "watch_only", "subresource"])]
    pub at: Option<String>,

    /// After listing, watch for changes
    #[arg(short, long)]
    pub watch: bool,

    /// Watch for changes without listing first
    #[arg(long)]
    pub watch_only: bool,

    /// Include the event type, such as ADDED; requires --watch or --watch-only
    #[arg(long)]
    pub output_watch_events: bool,

    /// Subresource of the named objects, such as status or scale
    #[arg(long, value_name = "SUBRESOURCE")]
    pub subresource: Option<String>,

    /// Prefix each name with its kind
    #[arg(long)]
    pub show_kind: bool,

    /// Keep managedFields in JSON and YAML output
    #[arg(long)]
    pub show_managed_fields: bool,

    /// Show all labels in an additional column
    #[arg(long)]
    pub show_labels: bool,

    /// Show each of these labels in its own column
    #[arg(short = 'L', long, value_name = "LABEL,...", value_delimiter = ',')]
    pub label_columns: Vec<String>,

    /// Fetch lists in chunks of this many objects; 0 fetches all at once
    #[arg(long, value_name = "N", default_value_t = 0)]
    pub chunk_size: u32,

    /// Same as -o go-template=TEMPLATE
    #[arg(long, value_name = "TEMPLATE")]
    pub template: Option<String>,

    /// Sort by this field, such as .metadata.name
    #[arg(long, value_name = "JSONPATH", conflicts_with = "watch")]
    pub sort_by: Option<String>,

    /// Do not print headers
    #[arg(long)]
    pub no_headers: bool,

    /// Do not fail if a named object does not exist
    #[arg(long)]
    pub ignore_not_found: bool,
}

impl GetArgs {
    /// Returns the output format, given the value of `-o`.
    fn form(&self, form: Output) -> Output {
        let template = self.template.as_ref().and_then(|text| Template::of(&format!("go-template={text}")));
        template.map_or(form, Output::Template)
    }
}

/// Runs the command.
pub async fn run(args: GetArgs, global: &Global) -> Result<(), CliError> {
    if args.output_watch_events && !args.watch && !args.watch_only {
        return Err(CliError::new("--output-watch-events option can only be used with --watch or --watch-only"));
    }
    let progress = Progress::start("Querying the server");
    let mut client = ApiClient::connect(global).await?;
    if let Some(path) = &args.raw {
        drop(progress);
        return copy(&client, path).await;
    }
    let resources = Resources::discover(&client).await?;
    let targets = args.files.live_targets(&args.what, &resources, &mut client, global).await?;
    if let Some(moment) = &args.at {
        client = client.at(moment);
    }
    let form = args.form(global.output());
    if args.watch || args.watch_only {
        drop(progress);
        return watch(&client, &targets, &args, form).await;
    }
    match form {
        Output::Text | Output::Wide => {
            let found = tables(&client, &targets, &args, form).await;
            drop(progress);
            found
        }
        form => {
            let (mut items, failed) = objects(&client, &targets, &args).await?;
            drop(progress);
            if let Some(field) = &args.sort_by {
                order::sort(&mut items, field, |item| item)?;
            }
            if !args.show_managed_fields {
                items = items.into_iter().map(text::without_managed_fields).collect();
            }
            print_objects(items, &targets, form, !args.no_headers)?;
            if failed { Err(CliError::Reported) } else { Ok(()) }
        }
    }
}

/// Copies the response to standard output unchanged.
async fn copy(client: &ApiClient, path: &str) -> Result<(), CliError> {
    let mut answer = client.stream_in_time(raw::path(path)?, "*/*").await?;
    while let Some(bytes) = answer.next().await {
        let mut out = std::io::stdout().lock();
        out.write_all(&bytes?)?;
        out.flush()?;
    }
    Ok(())
}

/// Returns the path of an object or of the requested subresource.
fn path_of(client: &ApiClient, resource: &Resource, name: &str, args: &GetArgs) -> String {
    let path = resource.path(&client.namespace, name);
    match &args.subresource {
        Some(part) => format!("{path}/{}", percent::encode(part)),
        None => path,
    }
}

/// The list's path with its parameters.
fn list_path(client: &ApiClient, resource: &Resource, args: &GetArgs, more: &[(&str, &str)]) -> String {
    let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
    let mut parameters = vec![("labelSelector", args.selector.as_str()), ("fieldSelector", &args.field_selector)];
    parameters.extend(more);
    format!("{}{}", resource.list_path(namespace), query(&parameters))
}

/// Fetches a list in chunks of `--chunk-size`.
async fn list_parts(
    client: &ApiClient,
    resource: &Resource,
    args: &GetArgs,
    accept: &str,
    more: &[(&str, &str)],
) -> Result<Vec<Value>, CliError> {
    let mut limit = if args.chunk_size == 0 { String::new() } else { args.chunk_size.to_string() };
    let (mut parts, mut next) = (Vec::new(), String::new());
    loop {
        let mut parameters = more.to_vec();
        parameters.extend([("limit", limit.as_str()), ("continue", next.as_str())]);
        let path = list_path(client, resource, args, &parameters);
        match client.request("GET", &path, accept, Payload::default()).await {
            Ok(part) => {
                next = text::str_at(&part, "/metadata/continue").to_owned();
                parts.push(part);
                if next.is_empty() {
                    return Ok(parts);
                }
            }
            // The continue token has expired: fetch everything at once.
            Err(CliError::Server { code: 410, .. }) if !next.is_empty() => {
                limit.clear();
                next.clear();
                parts.clear();
            }
            Err(error) => return Err(error),
        }
    }
}

fn check_names(target: &Target, args: &GetArgs) -> Result<(), CliError> {
    if target.names.is_empty() {
        return match args.subresource {
            Some(_) => Err(CliError::new("--subresource requires object names")),
            None => Ok(()),
        };
    }
    if args.all_namespaces && target.resource.namespaced {
        return Err(CliError::new("a resource cannot be retrieved by name across all namespaces"));
    }
    let selects = !args.selector.is_empty() && !target.in_manifest;
    if selects || !args.field_selector.is_empty() {
        return Err(CliError::new("name cannot be provided when a selector is specified"));
    }
    Ok(())
}

/// Returns the labels of an object, or of the object in a table.
fn labels(answer: &Value) -> Option<&Map<String, Value>> {
    let object = if answer["kind"] == "Table" { &answer["rows"][0]["object"] } else { answer };
    object["metadata"]["labels"].as_object()
}

/// Prints a server error and continues, so that the other objects are still shown.
fn report_failure(error: CliError, failed: &mut bool) -> Result<(), CliError> {
    if !matches!(error, CliError::Server { .. }) {
        return Err(error);
    }
    complain(&error);
    *failed = true;
    Ok(())
}

/// Returns the full objects, and whether any was missing.
async fn objects(client: &ApiClient, targets: &[Target], args: &GetArgs) -> Result<(Vec<Value>, bool), CliError> {
    let (mut items, mut failed) = (Vec::new(), false);
    let wanted = selector(&args.selector)?;
    for target in targets {
        check_names(target, args)?;
        if target.names.is_empty() {
            let parts = match list_parts(client, &target.resource, args, JSON, &[]).await {
                Ok(parts) => parts,
                // With a single target, print nothing rather than an empty list.
                Err(error) if targets.len() == 1 => return Err(error),
                Err(error) => {
                    report_failure(error, &mut failed)?;
                    continue;
                }
            };
            for mut list in parts {
                if let Some(found) = list["items"].as_array_mut() {
                    items.extend(found.drain(..).map(|o| with_type(o, &target.resource)));
                }
            }
            continue;
        }
        for name in &target.names {
            match client.get(&path_of(client, &target.resource, name, args)).await {
                Ok(object) if !wanted.matches(labels(&object)) => {}
                Ok(object) => items.push(object),
                Err(error) if error.is_not_found() && args.ignore_not_found => {}
                Err(error) => report_failure(error, &mut failed)?,
            }
        }
    }
    Ok((items, failed))
}

fn print_objects(mut items: Vec<Value>, targets: &[Target], form: Output, headers: bool) -> Result<(), CliError> {
    if form == Output::Name {
        let lines: String = items.iter().map(|o| format!("{}\n", display(o, targets))).collect();
        return print(&lines);
    }
    let one = targets.len() == 1 && targets[0].names.len() == 1;
    let value = match (one, items.len()) {
        (true, 0) => return Ok(()),
        (true, 1) => items.remove(0),
        _ => json!({"apiVersion": "v1", "kind": "List", "metadata": {"resourceVersion": ""}, "items": items}),
    };
    print(&match form {
        Output::Yaml => text::yaml(&value)?,
        Output::Template(template) => template.render(&value, headers)?,
        _ => text::json(&value)?,
    })
}

fn display(object: &Value, targets: &[Target]) -> String {
    let kind = text::str_at(object, "/kind");
    match targets.iter().find(|t| t.resource.kind == kind) {
        Some(target) => target.resource.display(text::name(object)),
        None => format!("{}/{}", kind.to_lowercase(), text::name(object)),
    }
}

async fn table(client: &ApiClient, path: &str) -> Result<Value, CliError> {
    client.request("GET", path, ACCEPT_TABLE, Payload::default()).await
}

async fn tables(client: &ApiClient, targets: &[Target], args: &GetArgs, form: Output) -> Result<(), CliError> {
    let several = targets.len() > 1 || args.show_kind;
    let mut parts: Vec<String> = Vec::new();
    let mut failed = false;
    let wanted = selector(&args.selector)?;
    // Rows include only metadata unless the full object is requested.
    let whole = if args.sort_by.is_some() { "Object" } else { "" };
    // Each `TYPE/NAME` is its own target. Those of one type share a table.
    let mut by_resource: Vec<(Resource, Vec<Value>)> = Vec::new();
    for target in targets {
        check_names(target, args)?;
        let mut answers = Vec::new();
        if target.names.is_empty() {
            match list_parts(client, &target.resource, args, ACCEPT_TABLE, &[("includeObject", whole)]).await {
                Ok(parts) => answers = parts,
                Err(error) => report_failure(error, &mut failed)?,
            }
        }
        for name in &target.names {
            let path = path_of(client, &target.resource, name, args) + &query(&[("includeObject", whole)]);
            match table(client, &path).await {
                Ok(answer) if !wanted.matches(labels(&answer)) => {}
                Ok(answer) => answers.push(answer),
                Err(error) if error.is_not_found() && args.ignore_not_found => {}
                Err(error) => report_failure(error, &mut failed)?,
            }
        }
        match by_resource.iter_mut().find(|(r, _)| r == &target.resource) {
            Some((_, known)) => known.extend(answers),
            None => by_resource.push((target.resource.clone(), answers)),
        }
    }
    for (resource, answers) in by_resource {
        let mut printer = Printer::new(&resource, several, args, form);
        let answers = match &args.sort_by {
            Some(field) => order::sorted(answers, field)?,
            None => answers,
        };
        let rows: Vec<Vec<String>> = answers.iter().flat_map(|a| printer.rows(a)).collect();
        if rows.is_empty() {
            continue;
        }
        let mut part = printer.fit(&rows);
        part.extend(rows.iter().map(|row| printer.columns.line(row)));
        parts.push(part);
    }
    if parts.is_empty() {
        if !failed && !args.ignore_not_found {
            match targets.iter().any(|t| t.resource.namespaced) && !args.all_namespaces {
                true => warn(&format!("No resources found in {} namespace.", client.namespace)),
                false => warn("No resources found"),
            }
        }
    } else {
        // A blank line sets headers apart.
        print(&parts.join(if args.no_headers { "" } else { "\n" }))?;
    }
    if failed { Err(CliError::Reported) } else { Ok(()) }
}

/// Lists and then watches one resource, until the user interrupts, the output closes or `--request-timeout` elapses.
async fn watch(client: &ApiClient, targets: &[Target], args: &GetArgs, form: Output) -> Result<(), CliError> {
    let [target] = targets else {
        return Err(CliError::new("you may only specify a single resource type with --watch"));
    };
    check_names(target, args)?;
    let mut args = args.clone();
    match target.names.as_slice() {
        [] => {}
        [name] => {
            // Fail immediately if the name is wrong.
            client.get(&target.resource.path(&client.namespace, name)).await?;
            args.field_selector = format!("metadata.name={name}");
        }
        _ => return Err(CliError::new("you may only watch a single named object or all objects of a type")),
    }
    let resource = &target.resource;
    let tabular = matches!(form, Output::Text | Output::Wide);
    let accept = if tabular { ACCEPT_TABLE } else { JSON };
    let mut printer = Printer::new(resource, args.show_kind, &args, form);
    let (mut begun, mut headers) = (false, !args.no_headers);
    'list: loop {
        let list = client.request("GET", &list_path(client, resource, &args, &[]), accept, Payload::default()).await?;
        let mut version = text::str_at(&list, "/metadata/resourceVersion").to_owned();
        if !begun {
            begun = true;
            printer.event = args.output_watch_events.then(|| ADDED.to_owned());
            if tabular {
                let mut rows = printer.rows(&list);
                if args.watch_only {
                    rows.clear();
                }
                let mut text = printer.fit(&rows);
                text.extend(rows.iter().map(|row| printer.columns.line(row)));
                print(&text)?;
            } else if !args.watch_only {
                for object in text::list_at(&list, "/items") {
                    let object = with_type(object.clone(), resource);
                    print_one(object, printer.event.as_deref(), resource, form, std::mem::take(&mut headers))?;
                }
            }
        }
        loop {
            let path = list_path(client, resource, &args, &[("watch", "1"), ("resourceVersion", &version), BOOKMARKS]);
            let mut events = match client.watch(&path, accept).await {
                Ok(events) => events,
                // The resource version is too old (410 Gone): list again.
                Err(CliError::Server { code: 410, .. }) => continue 'list,
                Err(error) => return Err(error),
            };
            while let Some(event) = events.next().await {
                let (kind, object) = match event {
                    Ok(event) => event,
                    Err(CliError::Server { code: 410, .. }) => continue 'list,
                    Err(error) => return Err(error),
                };
                let seen = if tabular {
                    object
                        .pointer("/rows/0/object/metadata/resourceVersion")
                        .or(object.pointer("/metadata/resourceVersion"))
                } else {
                    object.pointer("/metadata/resourceVersion")
                };
                if let Some(seen) = seen.and_then(Value::as_str).filter(|v| !v.is_empty()) {
                    version = seen.to_owned();
                }
                if kind == "BOOKMARK" {
                    continue;
                }
                printer.event = args.output_watch_events.then_some(kind);
                if tabular {
                    for row in printer.rows(&object) {
                        printer.columns.fit(&row);
                        print(&printer.columns.line(&row))?;
                    }
                } else {
                    print_one(object, printer.event.as_deref(), resource, form, std::mem::take(&mut headers))?;
                }
            }
            if events.is_over() {
                return Ok(());
            }
        }
    }
}

fn print_one(
    object: Value,
    event: Option<&str>,
    resource: &Resource,
    form: Output,
    headers: bool,
) -> Result<(), CliError> {
    if form == Output::Name {
        return print(&format!("{}\n", resource.display(text::name(&object))));
    }
    let object = text::without_managed_fields(object);
    let shown = match event {
        Some(event) => json!({"type": event, "object": object}),
        None => object,
    };
    match form {
        Output::Yaml => print(&format!("---\n{}", text::yaml(&shown)?)),
        Output::Template(template) => print(&template.render(&shown, headers)?),
        _ => print(&text::json(&shown)?),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::tests::some;
    use axum::http::StatusCode;
    use clap::Parser;

    fn args(line: &str) -> GetArgs {
        let cli = crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed");
        match cli.command {
            crate::tests::Command::Get(args) => args,
            other => panic!("{other:?}"),
        }
    }

    fn answer() -> Value {
        json!({"kind": "Table", "columnDefinitions": [
            {"name": "Name", "priority": 0}, {"name": "Restarts", "priority": 0}, {"name": "IP", "priority": 1}],
            "rows": [{"cells": ["a", 0, "10.0.0.1"], "object": {"metadata": {"namespace": "x", "labels": {"k": "v"}}}}]})
    }

    fn lines(line: &str, kinds: bool, form: Output) -> String {
        let resources = some();
        let resource = resources.resolve("po").expect("pods");
        let mut printer = Printer::new(resource, kinds, &args(line), form);
        let rows = printer.rows(&answer());
        let mut text = printer.fit(&rows);
        text.extend(rows.iter().map(|r| printer.columns.line(r)));
        text
    }

    #[test]
    fn tables_show_priority_0_columns_and_wide_tables_show_all() {
        assert_eq!(lines("phalanx get po", false, Output::Text), "NAME   RESTARTS\na      0\n");
        assert_eq!(lines("phalanx get po", false, Output::Wide), "NAME   RESTARTS   IP\na      0          10.0.0.1\n");
    }

    #[tokio::test]
    async fn a_watch_resumes_after_a_long_idle_period() {
        let server = axum::Router::new().fallback(|uri: axum::http::Uri| {
            let parameters = uri.query().unwrap_or_default().to_owned();
            let at = |version: &str| json!({"metadata": {"resourceVersion": version}});
            std::future::ready(if !parameters.contains("watch=1") {
                (StatusCode::OK, at("5").to_string())
            } else if parameters.contains("resourceVersion=5") && parameters.contains("allowWatchBookmarks=true") {
                (StatusCode::OK, format!("{}\n", json!({"type": "BOOKMARK", "object": at("9")})))
            } else {
                (StatusCode::BAD_REQUEST, parameters)
            })
        });
        let targets = some().targets(&["po".to_owned()]).expect("pods");
        let watched = watch(&ApiClient::in_memory(server), &targets, &args("phalanx get po -w"), Output::Name).await;
        let asked_last = watched.expect_err("refused").to_string();
        assert!(asked_last.contains("resourceVersion=9"), "{asked_last}");
    }

    #[test]
    fn missing_values_are_left_blank() {
        let resources = some();
        let resource = resources.resolve("po").expect("pods");
        let mut printer = Printer::new(resource, false, &args("phalanx get po"), Output::Text);
        let mut answer = answer();
        answer["rows"][0]["cells"][1] = Value::Null;
        assert_eq!(printer.rows(&answer)[0][..2], ["a", ""]);
    }

    #[test]
    fn namespaces_kinds_and_labels_are_columns_of_their_own() {
        assert_eq!(
            lines("phalanx get po -A --show-labels", true, Output::Text),
            "NAMESPACE   NAME    RESTARTS   LABELS\nx           pod/a   0          k=v\n"
        );
        assert_eq!(lines("phalanx get po --no-headers", false, Output::Text), "a     0\n");
        assert_eq!(
            lines("phalanx get po -L k,x/tier", false, Output::Text),
            "NAME   RESTARTS   K     TIER\na      0          v     \n"
        );
    }

    #[test]
    fn the_watch_event_type_is_the_first_column() {
        let resources = some();
        let resource = resources.resolve("po").expect("pods");
        let mut printer = Printer::new(resource, false, &args("phalanx get po -A -w"), Output::Text);
        printer.event = Some(ADDED.to_owned());
        let rows = printer.rows(&answer());
        assert_eq!(printer.fit(&rows), "EVENT   NAMESPACE   NAME   RESTARTS\n");
        assert_eq!(rows, [["ADDED", "x", "a", "0"]]);
    }

    #[test]
    fn a_go_template_can_be_given_in_its_own_flag() {
        let wanted = Output::Template(Template::of("go-template={{.a}}").expect("a template"));
        for line in ["phalanx get po --template {{.a}}", "phalanx get po -o go-template --template={{.a}}"] {
            let cli = crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed");
            let crate::tests::Command::Get(args) = cli.command else { panic!("another command") };
            assert_eq!(args.form(cli.global.output()), wanted, "{line}");
        }
    }

    #[test]
    fn a_non_table_response_still_shows_name_and_age() {
        let resources = some();
        let resource = resources.resolve("po").expect("pods");
        let mut printer = Printer::new(resource, false, &args("phalanx get po"), Output::Text);
        let rows = printer.rows(&json!({"kind": "PodList", "items": [{"metadata": {"name": "a"}}]}));
        assert_eq!(rows, [["a", "<unknown>"]]);
    }
}
