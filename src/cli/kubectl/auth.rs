//! `phalanx auth`: shows the user's identity and permissions, and reconciles RBAC objects.

use clap::{Args, Subcommand};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_cli_base::{CliError, Global, Output, text};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources};
use crate::reconcile;

const ACCESS: &str = "/apis/authorization.k8s.io/v1";
const AUTHENTICATION: &str = "/apis/authentication.k8s.io/v1";

/// Arguments of `phalanx auth`.
#[derive(Args, Clone, Debug)]
pub struct AuthArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: AuthCommand,
}

/// The subcommands of `phalanx auth`.
#[derive(Subcommand, Clone, Debug)]
pub enum AuthCommand {
    /// Check whether an action is allowed; prints yes (exit code 0) or no (exit code 1)
    #[command(after_help = "Examples:
  phalanx auth can-i create pods
  phalanx auth can-i get secret/key -n shop
  phalanx auth can-i '*' '*' -A               Check for full access to all namespaces
  phalanx auth can-i get /phalanx/v1/status
  phalanx auth can-i --list                   List all allowed actions in the namespace")]
    CanI {
        /// The verb, such as get, list, create or delete
        #[arg(value_name = "VERB", required_unless_present = "list")]
        verb: Option<String>,
        /// TYPE, TYPE/NAME, or a non-resource URL that starts with /
        #[arg(value_name = "WHAT", required_unless_present = "list")]
        what: Option<String>,
        /// Subresource to check, such as log or scale
        #[arg(long, value_name = "SUBRESOURCE", default_value = "", hide_default_value = true)]
        subresource: String,
        /// Operate across all namespaces
        #[arg(short = 'A', long)]
        all_namespaces: bool,
        /// Print nothing; only set the exit code
        #[arg(short, long)]
        quiet: bool,
        /// List all allowed actions
        #[arg(long, conflicts_with_all = ["verb", "what", "subresource", "all_namespaces"])]
        list: bool,
        /// Do not print headers; requires --list
        #[arg(long, requires = "list")]
        no_headers: bool,
    },
    /// Show the current user's name and groups
    Whoami,
    /// Create or update RBAC roles and bindings to include the rules and subjects in a manifest
    Reconcile(reconcile::ReconcileArgs),
}

/// Runs the command.
pub async fn run(args: AuthArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    match args.command {
        AuthCommand::Reconcile(args) => reconcile::run(&client, args, global).await,
        AuthCommand::Whoami => {
            let review = client.post(&format!("{AUTHENTICATION}/selfsubjectreviews"), &json!({})).await?;
            show(&review, &whoami(&review["status"]["userInfo"]), global)
        }
        AuthCommand::CanI { list: true, no_headers, .. } => {
            let spec = json!({"spec": {"namespace": client.namespace}});
            let review = client.post(&format!("{ACCESS}/selfsubjectrulesreviews"), &spec).await?;
            show(&review, &rules(&review["status"])[usize::from(no_headers)..], global)
        }
        AuthCommand::CanI { verb, what, subresource, all_namespaces, quiet, .. } => {
            let (verb, what) = (verb.unwrap_or_default(), what.unwrap_or_default());
            let spec = match what.starts_with('/') {
                true => json!({"nonResourceAttributes": {"verb": verb, "path": what}}),
                false => {
                    let (kind, name) = what.split_once('/').unwrap_or((&what, ""));
                    let resource = match kind {
                        "*" => any(),
                        _ => Resources::discover(&client).await?.resolve(kind).cloned().unwrap_or_else(|unknown| {
                            // Roles may refer to resources that the server does not have yet.
                            warn(&format!("Warning: {unknown}"));
                            let (plural, group) = kind.split_once('.').unwrap_or((kind, ""));
                            let (plural, group) = (plural.to_owned(), group.to_owned());
                            Resource { plural, group, namespaced: true, ..Resource::default() }
                        }),
                    };
                    let everywhere = all_namespaces || !resource.namespaced;
                    let namespace = if everywhere { "" } else { &client.namespace };
                    json!({"resourceAttributes": {
                        "verb": verb, "group": resource.group, "version": resource.version, "resource": resource.plural,
                        "subresource": subresource, "name": name, "namespace": namespace,
                    }})
                }
            };
            let review = client.post(&format!("{ACCESS}/selfsubjectaccessreviews"), &json!({ "spec": spec })).await?;
            let allowed = review["status"]["allowed"] == true;
            if !quiet {
                println(if allowed { "yes" } else { "no" })?;
            }
            if allowed { Ok(()) } else { Err(CliError::Exit(1)) }
        }
    }
}

/// All resources of all groups, as in `can-i '*' '*'`.
fn any() -> Resource {
    let star = || "*".to_owned();
    Resource { group: star(), version: star(), plural: star(), namespaced: true, ..Resource::default() }
}

fn show(review: &Value, table: &[Vec<String>], global: &Global) -> Result<(), CliError> {
    print(&match global.output() {
        Output::Json => text::json(review)?,
        Output::Yaml => text::yaml(review)?,
        _ => align(table),
    })
}

/// Formats a list of strings as kubectl does.
fn listed(value: &Value, path: &str) -> String {
    let texts: Vec<&str> = list_at(value, path).iter().filter_map(Value::as_str).collect();
    format!("[{}]", texts.join(" "))
}

fn row(cells: [&str; 2]) -> Vec<String> {
    cells.map(str::to_owned).into()
}

fn whoami(user: &Value) -> Vec<Vec<String>> {
    let mut rows = vec![row(["ATTRIBUTE", "VALUE"]), row(["Username", str_at(user, "/username")])];
    if !str_at(user, "/uid").is_empty() {
        rows.push(row(["UID", str_at(user, "/uid")]));
    }
    rows.push(row(["Groups", &listed(user, "/groups")]));
    for (key, values) in user["extra"].as_object().into_iter().flatten() {
        rows.push(row([&format!("Extra: {key}"), &listed(values, "")]));
    }
    rows
}

fn rules(status: &Value) -> Vec<Vec<String>> {
    let header = ["RESOURCES", "NON-RESOURCE URLS", "RESOURCE NAMES", "VERBS"];
    let mut rows = Vec::new();
    for rule in list_at(status, "/resourceRules") {
        let groups = list_at(rule, "/apiGroups").iter().filter_map(Value::as_str);
        for group in groups {
            for resource in list_at(rule, "/resources").iter().filter_map(Value::as_str) {
                let of = if group.is_empty() { String::new() } else { format!(".{group}") };
                let name = format!("{resource}{of}");
                rows.push(vec![name, "[]".to_owned(), listed(rule, "/resourceNames"), listed(rule, "/verbs")]);
            }
        }
    }
    for rule in list_at(status, "/nonResourceRules") {
        for path in list_at(rule, "/nonResourceURLs").iter().filter_map(Value::as_str) {
            rows.push(vec![String::new(), format!("[{path}]"), "[]".to_owned(), listed(rule, "/verbs")]);
        }
    }
    rows.sort();
    rows.dedup();
    rows.insert(0, header.map(str::to_owned).into());
    rows
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rules_are_shown_once_for_each_resource() {
        let rule = json!({"apiGroups": ["", "apps"], "resources": ["a", "b"], "verbs": ["get", "list"]});
        let path = json!({"nonResourceURLs": ["/api", "/api/*"], "verbs": ["get"]});
        let rows = rules(&json!({"resourceRules": [rule, rule], "nonResourceRules": [path]}));
        let cells: Vec<String> = rows.iter().skip(1).map(|row| row.join("|")).collect();
        let expected = ["|[/api/*]|[]|[get]", "|[/api]|[]|[get]", "a|[]|[]|[get list]", "a.apps|[]|[]|[get list]"];
        assert_eq!(cells[..4], expected);
        assert_eq!(cells.len(), 6);
    }

    #[test]
    fn a_user_is_shown_with_all_known_attributes() {
        let rows = whoami(&json!({"username": "eve", "groups": ["devs"], "extra": {"a": ["b"]}}));
        let cells: Vec<String> = rows.iter().map(|row| row.join("|")).collect();
        assert_eq!(cells, ["ATTRIBUTE|VALUE", "Username|eve", "Groups|[devs]", "Extra: a|[b]"]);
    }
}
