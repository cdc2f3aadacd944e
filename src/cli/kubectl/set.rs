//! `phalanx set`: changes a workload's images, environment, resources or service account, a Service's selector, or a
//! binding's subjects.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use phalanx_cli_base::client::{ApiClient, STRATEGIC_PATCH};
use phalanx_cli_base::error::println;
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cli_base::{CliError, Global};
use phalanx_sys::percent;
use serde_json::{Map, Value, json};

use crate::create::rights::Subjects;
use crate::discovery::{Resource, Resources, select, select_each};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial, order_after, pod_spec_path, within};
use crate::together::{self, Pace};

/// Arguments of `phalanx set`.
#[derive(Args, Clone, Debug)]
pub struct SetArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: SetCommand,
}

/// The flags that select the objects.
#[derive(Args, Clone, Debug)]
pub struct Where {
    #[command(flatten)]
    pub files: Filename,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Select all objects of the given type
    #[arg(long)]
    pub all: bool,

    /// Modify the manifests locally and print them, without contacting the server
    #[arg(long, requires = "manifests")]
    pub local: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// The subcommands of `phalanx set`.
#[derive(Subcommand, Clone, Debug)]
pub enum SetCommand {
    /// Set container images
    #[command(after_help = "Examples:
  phalanx set image deploy/web nginx=nginx:1.29
  phalanx set image deploy --all '*=registry.example/app:2'
  phalanx set image --local -f web.yaml nginx=nginx:1.29 -o yaml     Modify only the manifest")]
    Image {
        /// The objects (TYPE/NAME...), then CONTAINER=IMAGE...; * selects all containers
        #[arg(required = true, num_args = 1.., value_name = "RESOURCE|CONTAINER=IMAGE")]
        words: Vec<String>,
        #[command(flatten)]
        place: Where,
    },
    /// Set or list environment variables
    #[command(after_help = "Examples:
  phalanx set env deploy/web MODE=fast OLD-      Set MODE and remove OLD
  phalanx set env deploy/web --from configmap/settings --prefix APP_
  phalanx set env deploy/web --list")]
    Env {
        /// The objects (TYPE/NAME...), then NAME=VALUE to set or NAME- to remove
        #[arg(required_unless_present = "manifests", num_args = 1.., value_name = "RESOURCE|NAME=VALUE|NAME-")]
        words: Vec<String>,
        /// Variable to set, as NAME=VALUE; can be repeated
        #[arg(short, long, value_name = "NAME=VALUE")]
        env: Vec<String>,
        /// Container name, or * for all
        #[arg(short, long, value_name = "NAME", default_value = "*")]
        containers: String,
        /// Add a variable for each key of configmap/NAME or secret/NAME
        #[arg(long, value_name = "TYPE/NAME")]
        from: Option<String>,
        /// Import only these keys with --from
        #[arg(long, value_name = "KEY,...", value_delimiter = ',', requires = "from")]
        keys: Vec<String>,
        /// Prefix for the names of variables imported with --from
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        prefix: String,
        /// List the environment without changing it
        #[arg(long, conflicts_with = "from")]
        list: bool,
        /// With --list, also show values from ConfigMaps and Secrets
        #[arg(long, requires = "list")]
        resolve: bool,
        /// Allow existing variables to be overwritten [default: true]
        #[arg(long, default_value_t = true, hide_default_value = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        overwrite: bool,
        #[command(flatten)]
        place: Where,
    },
    /// Set resource requests and limits
    #[command(after_help = "Examples:
  phalanx set resources deploy/web --requests cpu=100m,memory=64Mi --limits memory=256Mi
  phalanx set resources deploy/web --limits cpu=0      Remove the CPU limit")]
    Resources {
        /// The objects, as TYPE/NAME...
        #[arg(required_unless_present = "manifests", value_name = "RESOURCE")]
        what: Vec<String>,
        /// Container name, or * for all
        #[arg(short, long, value_name = "NAME", default_value = "*")]
        containers: String,
        /// Resource limits of each container
        #[arg(long, value_name = "NAME=QUANTITY,...", value_delimiter = ',', required_unless_present = "requests")]
        limits: Vec<String>,
        /// Resource requests of each container
        #[arg(long, value_name = "NAME=QUANTITY,...", value_delimiter = ',')]
        requests: Vec<String>,
        #[command(flatten)]
        place: Where,
    },
    /// Set the service account of a workload's pods
    #[command(visible_alias = "sa")]
    Serviceaccount {
        /// The objects (TYPE/NAME...), then the service account
        #[arg(required = true, num_args = 1.., value_name = "RESOURCE|ACCOUNT")]
        words: Vec<String>,
        #[command(flatten)]
        place: Where,
    },
    /// Set the selector of a Service
    #[command(after_help = "Example:
  phalanx set selector svc/web app=web,track=stable")]
    Selector {
        /// The objects (TYPE/NAME...), then NAME=VALUE,...
        #[arg(required = true, num_args = 1.., value_name = "RESOURCE|NAME=VALUE")]
        words: Vec<String>,
        #[command(flatten)]
        place: Where,
    },
    /// Add subjects to a RoleBinding or ClusterRoleBinding
    #[command(after_help = "Example:
  phalanx set subject rolebinding/readers --user ann --serviceaccount shop:robot")]
    Subject {
        /// The objects, as TYPE/NAME...
        #[arg(required_unless_present = "manifests", value_name = "RESOURCE")]
        what: Vec<String>,
        #[command(flatten)]
        subjects: Subjects,
        #[command(flatten)]
        place: Where,
    },
}

impl SetCommand {
    fn place(&self) -> &Where {
        match self {
            Self::Image { place, .. }
            | Self::Env { place, .. }
            | Self::Resources { place, .. }
            | Self::Serviceaccount { place, .. }
            | Self::Selector { place, .. }
            | Self::Subject { place, .. } => place,
        }
    }
}

/// The change to make to each object.
#[derive(Debug)]
enum Change {
    /// No change: list the environment of these containers, optionally resolving references.
    List(String, bool),
    /// The image for each container.
    Images(Vec<(String, String)>),
    /// The fields to merge into each matching container.
    Containers(String, Value),
    Account(String),
    Selector(Map<String, Value>),
    Subjects(Vec<Value>),
}

/// Runs the command.
pub async fn run(args: SetArgs, global: &Global) -> Result<(), CliError> {
    let mut server = None;
    if !args.command.place().local {
        let client = ApiClient::connect(global).await?;
        let resources = Resources::discover(&client).await?;
        server = Some((client, resources));
    }
    let mut overwrites = true;
    let (what, change, done, place) = match args.command {
        SetCommand::Image { words, place } => {
            let (what, images) = split(&words, |word| word.contains('='));
            let image = |word: &String| match word.split_once('=') {
                Some((name, image)) if !name.is_empty() && !image.is_empty() => Ok((name.to_owned(), image.to_owned())),
                _ => Err(CliError::new(format!("\"{word}\": expected CONTAINER=IMAGE after the objects"))),
            };
            let images = images.iter().map(image).collect::<Result<Vec<_>, _>>()?;
            if images.is_empty() {
                return Err(CliError::new("at least one image update is required, as CONTAINER=IMAGE"));
            }
            (what, Change::Images(images), "image updated", place)
        }
        SetCommand::Env { resolve: true, .. } if server.is_none() => {
            return Err(CliError::new("--resolve needs a server and cannot be combined with --local"));
        }
        SetCommand::Env { words, containers, list: true, resolve, place, .. } => {
            let (what, _) = split(&words, |word| word.contains('=') || word.ends_with('-'));
            (what, Change::List(containers, resolve), "", place)
        }
        SetCommand::Env { words, env, containers, from, keys, prefix, overwrite, place, .. } => {
            overwrites = overwrite;
            let (what, mut changes) = split(&words, |word| word.contains('=') || word.ends_with('-'));
            changes.extend(env);
            let mut variables = variables(&changes)?;
            if let Some(from) = from {
                let Some((client, resources)) = &server else {
                    return Err(CliError::new("--from needs a server and cannot be combined with --local"));
                };
                variables.extend(import_variables(client, resources, &from, &keys, &prefix).await?);
            }
            if variables.is_empty() {
                return Err(CliError::new(
                    "at least one environment variable must be provided, as NAME=VALUE or NAME-",
                ));
            }
            (what, Change::Containers(containers, json!({"env": variables})), "env updated", place)
        }
        SetCommand::Resources { what, containers, limits, requests, place } => {
            let change = json!({"resources": {"limits": quantities(&limits)?, "requests": quantities(&requests)?}});
            (what, Change::Containers(containers, change), "resource requirements updated", place)
        }
        SetCommand::Serviceaccount { mut words, place } => {
            let account = words.pop().filter(|_| !words.is_empty() || !place.files.is_empty());
            let account = account.ok_or_else(|| CliError::new("specify a service account after the objects"))?;
            (words, Change::Account(account), "serviceaccount updated", place)
        }
        SetCommand::Selector { words, place } => {
            let (what, labels) = split(&words, |word| word.contains('='));
            let label = |pair: &str| match pair.split_once('=') {
                Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), Value::from(value))),
                _ => Err(CliError::new(format!("\"{pair}\": expected NAME=VALUE after the objects"))),
            };
            let labels: Map<String, Value> =
                labels.iter().flat_map(|word| word.split(',')).map(label).collect::<Result<_, _>>()?;
            if labels.is_empty() {
                return Err(CliError::new("specify a selector after the objects, as NAME=VALUE"));
            }
            (what, Change::Selector(labels), "selector updated", place)
        }
        SetCommand::Subject { what, subjects, place } => {
            let subjects = subjects.list()?;
            if subjects.is_empty() {
                return Err(CliError::new("specify --user, --group or --serviceaccount"));
            }
            (what, Change::Subjects(subjects), "subjects updated", place)
        }
    };
    let mut outcomes = Outcomes::new(place.trial, global.output());
    let (found, pace) = match &mut server {
        None => (place.files.local(&what)?, Pace::OneByOne),
        Some((client, resources)) => {
            let targets = place.files.targets(&what, resources, client, global)?;
            let found = select_each(client, Some(&client.namespace), &targets, &place.selector, "", place.all).await?;
            (found, Pace::of(&targets))
        }
    };
    let client = server.as_ref().map(|(client, _)| client);
    if let Change::List(containers, resolves) = &change {
        for found in found {
            let Some((resource, object)) = outcomes.had(found)? else { continue };
            outcomes.had(print_environment(&resource, &object, containers, client.filter(|_| *resolves)).await)?;
        }
        return outcomes.end();
    }

    let work = async |found: Result<(Resource, Value), CliError>| {
        let (resource, object) = found?;
        if !overwrites {
            check_new(&object, &change)?;
        }
        let path = resource.path_of(&object);
        let patch = patch(&object, &change)?;
        let after = place.trial.patch_by(client, &path, &object, (STRATEGIC_PATCH, &patch), "set").await?;
        Ok((resource, after))
    };
    together::run(found, pace, work, |changed| match changed {
        Ok((resource, after)) => outcomes.done(&resource, after, done),
        Err(error) => outcomes.failed(error),
    })
    .await?;
    outcomes.end()
}

/// Splits the arguments into objects and changes, at the first change.
fn split(words: &[String], is_change: impl Fn(&str) -> bool) -> (Vec<String>, Vec<String>) {
    let first = words.iter().position(|word| is_change(word)).unwrap_or(words.len());
    (words[..first].to_vec(), words[first..].to_vec())
}

/// Entries of a strategic patch of `env`, which is merged by name.
fn variables(changes: &[String]) -> Result<Vec<Value>, CliError> {
    let variable = |change: &String| match (change.split_once('='), change.strip_suffix('-')) {
        // A literal value replaces any `valueFrom`.
        (Some((name, value)), _) if !name.is_empty() => Ok(json!({"name": name, "value": value, "valueFrom": null})),
        (None, Some(name)) if !name.is_empty() => Ok(json!({"name": name, "$patch": "delete"})),
        _ => Err(CliError::new(format!("\"{change}\": expected NAME=VALUE, or NAME- to remove"))),
    };
    changes.iter().map(variable).collect()
}

/// Returns a variable for each key of a ConfigMap or Secret, or for the selected keys.
async fn import_variables(
    client: &ApiClient,
    resources: &Resources,
    from: &str,
    keys: &[String],
    prefix: &str,
) -> Result<Vec<Value>, CliError> {
    let targets = resources.targets(&[from.to_owned()])?;
    let mut variables = Vec::new();
    for (resource, object) in select(client, &targets, "", "", false).await? {
        let reference = match resource.kind.as_str() {
            "ConfigMap" => "configMapKeyRef",
            "Secret" => "secretKeyRef",
            _ => return Err(CliError::new(format!("--from {from}: expected configmap/NAME or secret/NAME"))),
        };
        let has = |key: &&String| !object["data"][key.as_str()].is_null();
        if let Some(missing) = keys.iter().find(|key| !has(key)) {
            return Err(CliError::new(format!("{from} has no key {missing}")));
        }
        let all = object["data"].as_object().into_iter().flat_map(|data| data.keys());
        for key in all.filter(|key| keys.is_empty() || keys.contains(key)) {
            let name = format!("{prefix}{}", key.to_uppercase().replace(['-', '.'], "_"));
            variables.push(json!({
                "name": name, "value": null, "valueFrom": {reference: {"name": text::name(&object), "key": key}},
            }));
        }
    }
    Ok(variables)
}

fn quantities(pairs: &[String]) -> Result<Value, CliError> {
    let mut map = Map::new();
    for pair in pairs {
        let quantity = pair.split_once('=').filter(|(name, _)| !name.is_empty());
        let quantity = quantity.filter(|(_, value)| phalanx_api::quantity::Quantity::parse(value).is_ok());
        let Some((name, value)) = quantity else {
            return Err(CliError::new(format!("\"{pair}\": expected NAME=QUANTITY, such as cpu=200m or memory=512Mi")));
        };
        // Zero removes the entry.
        map.insert(name.to_owned(), if value == "0" { Value::Null } else { value.into() });
    }
    Ok(Value::Object(map))
}

/// Returns whether a container name matches the user's pattern.
fn matches_name(wanted: &str, name: &str) -> bool {
    wanted == "*" || wanted.split(',').any(|wanted| wanted == name)
}

/// Builds the patch for one container. New variables go last, because a variable can refer only to earlier ones.
fn container_patch(container: &Value, fields: &Value) -> Value {
    let mut change = fields.clone();
    change["name"] = container["name"].clone();
    if let Some(variables) = change.get_mut("env").and_then(Value::as_array_mut) {
        let order = order_after(list_at(container, "/env"), variables);
        // Kubernetes rejects a patch whose items are not in the declared order.
        variables.sort_by_key(|new| order.iter().position(|of| of["name"] == new["name"]));
        change["$setElementOrder/env"] = order.into();
    }
    change
}

fn patch(object: &Value, change: &Change) -> Result<Value, CliError> {
    let kind = str_at(object, "/kind");
    match change {
        Change::Selector(labels) if kind == "Service" => {
            let mut selector = labels.clone();
            for old in object["spec"]["selector"].as_object().into_iter().flat_map(Map::keys) {
                selector.entry(old.as_str()).or_insert(Value::Null);
            }
            return Ok(json!({"spec": {"selector": selector}}));
        }
        Change::Subjects(new) if kind.ends_with("RoleBinding") => {
            let known = list_at(object, "/subjects");
            let all: Vec<&Value> = known.iter().chain(new.iter().filter(|one| !known.contains(one))).collect();
            return Ok(json!({"subjects": all}));
        }
        Change::Selector(_) => return Err(CliError::new(format!("{kind}: only the selector of a Service can be set"))),
        Change::Subjects(_) => return Err(CliError::new(format!("{kind}: only role bindings have subjects"))),
        _ => {}
    }
    let path = pod_spec_path(object)?;
    if let Change::Account(account) = change {
        return Ok(within(path, json!({"serviceAccountName": account, "serviceAccount": account})));
    }
    let spec = path.iter().fold(object, |value, name| &value[*name]);
    let (mut patched, mut unknown) = (json!({}), Vec::new());
    let names = |field: &str| -> Vec<String> {
        list_at(spec, field).iter().map(|container| str_at(container, "/name").to_owned()).collect()
    };
    let (containers, init) = (names("/containers"), names("/initContainers"));
    match change {
        Change::Images(images) => {
            for (wanted, _) in images {
                if wanted != "*" && !containers.iter().chain(&init).any(|name| name == wanted) {
                    unknown.push(wanted.clone());
                }
            }
            for (field, names) in [("containers", &containers), ("initContainers", &init)] {
                let image = |name: &String| images.iter().rev().find(|(wanted, _)| wanted == "*" || wanted == name);
                let changed = names.iter().filter_map(|name| Some(json!({"name": name, "image": image(name)?.1})));
                let changed: Vec<Value> = changed.collect();
                if !changed.is_empty() {
                    patched[field] = changed.into();
                }
            }
        }
        Change::Containers(wanted, fields) => {
            for field in ["containers", "initContainers"] {
                let all = list_at(spec, &format!("/{field}")).iter();
                let matching = all.filter(|container| matches_name(wanted, str_at(container, "/name")));
                let changed: Vec<Value> = matching.map(|container| container_patch(container, fields)).collect();
                if !changed.is_empty() {
                    patched[field] = changed.into();
                }
            }
            if patched.as_object().is_none_or(Map::is_empty) {
                unknown.push(wanted.clone());
            }
        }
        _ => {}
    }
    if unknown.is_empty() {
        return Ok(within(path, patched));
    }
    Err(CliError::new(format!(
        "unable to find container named \"{}\" in {} \"{}\"; available: {}",
        unknown.join("\", \""),
        str_at(object, "/kind"),
        text::name(object),
        containers.iter().chain(&init).map(String::as_str).collect::<Vec<_>>().join(", ")
    )))
}

/// Returns the matching containers of an object.
fn matching<'a>(object: &'a Value, wanted: &str) -> Result<Vec<&'a Value>, CliError> {
    let spec = pod_spec_path(object)?.iter().fold(object, |value, name| &value[*name]);
    let all = list_at(spec, "/containers").iter().chain(list_at(spec, "/initContainers"));
    Ok(all.filter(|container| matches_name(wanted, str_at(container, "/name"))).collect())
}

/// Checks that a change overwrites no existing variable. Removals are allowed.
fn check_new(object: &Value, change: &Change) -> Result<(), CliError> {
    let Change::Containers(wanted, fields) = change else { return Ok(()) };
    let is_set = |known: &&Value| {
        let overwrites_it = |new: &Value| new["name"] == known["name"] && new["$patch"].is_null();
        list_at(fields, "/env").iter().any(overwrites_it)
    };
    match matching(object, wanted)?.into_iter().flat_map(|container| list_at(container, "/env")).find(is_set) {
        // Same wording as kubectl.
        Some(known) => Err(CliError::new(format!(
            "'{}' already has a value ({}), and --overwrite is false",
            str_at(known, "/name"),
            str_at(known, "/value")
        ))),
        None => Ok(()),
    }
}

/// Prints the environment. With a client, it also resolves values from ConfigMaps and Secrets.
async fn print_environment(
    resource: &Resource,
    object: &Value,
    wanted: &str,
    resolver: Option<&ApiClient>,
) -> Result<(), CliError> {
    for container in matching(object, wanted)? {
        println(&format!("# {} {}, container {}", resource.kind, text::name(object), str_at(container, "/name")))?;
        for variable in list_at(container, "/env") {
            let from = &variable["valueFrom"];
            let value = match (resolver, &from["configMapKeyRef"], &from["secretKeyRef"]) {
                (None, ..) | (_, Value::Null, Value::Null) => None,
                (Some(client), Value::Null, key) => {
                    let secret = STANDARD.decode(value_of(client, object, "secrets", key).await?).unwrap_or_default();
                    Some(String::from_utf8_lossy(&secret).into_owned())
                }
                (Some(client), key, _) => Some(value_of(client, object, "configmaps", key).await?),
            };
            println(&match value {
                Some(value) => format!("{}={value}", str_at(variable, "/name")),
                None => environment_line(variable),
            })?;
        }
    }
    Ok(())
}

/// Reads a key of a ConfigMap or Secret in the namespace of `object`.
async fn value_of(client: &ApiClient, object: &Value, plural: &str, key: &Value) -> Result<String, CliError> {
    let (namespace, name) = (percent::encode(text::namespace(object)), percent::encode(str_at(key, "/name")));
    let found = client.get(&format!("/api/v1/namespaces/{namespace}/{plural}/{name}")).await?;
    Ok(found["data"][str_at(key, "/key")].as_str().unwrap_or_default().to_owned())
}

fn environment_line(variable: &Value) -> String {
    let name = str_at(variable, "/name");
    let from = &variable["valueFrom"];
    for (reference, kind) in [("configMapKeyRef", "configmap"), ("secretKeyRef", "secret")] {
        let source = &from[reference];
        if !source.is_null() {
            return format!("# {name} from {kind} {}, key {}", str_at(source, "/name"), str_at(source, "/key"));
        }
    }
    let field = str_at(from, "/fieldRef/fieldPath");
    if field.is_empty() {
        format!("{name}={}", str_at(variable, "/value"))
    } else {
        format!("# {name} from field path {field}")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::outcome::patched;
    use phalanx_cli_base::client::Payload;

    fn deployment() -> Value {
        let spec = json!({"containers": [{"name": "a"}, {"name": "b"}], "initContainers": [{"name": "i"}]});
        let mut object = within(&["spec", "template", "spec"], spec);
        object["kind"] = "Deployment".into();
        object["metadata"]["name"] = "web".into();
        object
    }

    #[test]
    fn images_go_to_the_containers_that_are_named() {
        let change = |pairs: &[(&str, &str)]| {
            Change::Images(pairs.iter().map(|(name, image)| ((*name).to_owned(), (*image).to_owned())).collect())
        };
        let one = patch(&deployment(), &change(&[("b", "x:1")])).expect("a patch");
        assert_eq!(one, json!({"spec": {"template": {"spec": {"containers": [{"name": "b", "image": "x:1"}]}}}}));
        let all = patch(&deployment(), &change(&[("*", "x:1")])).expect("a patch");
        assert_eq!(all["spec"]["template"]["spec"]["initContainers"][0]["image"], "x:1");
        let error = patch(&deployment(), &change(&[("c", "x:1")])).expect_err("no such container").to_string();
        assert!(error.contains("unable to find container named \"c\"") && error.contains("a, b, i"), "{error}");
    }

    #[test]
    fn flags_may_appear_between_objects_and_values() {
        for line in
            ["set image deploy --all *=x:2", "set selector svc -l app=web track=stable", "set sa deploy --all robot"]
        {
            let words = ["phalanx"].into_iter().chain(line.split(' '));
            match crate::tests::Cli::try_parse_from(words).expect(line).command {
                crate::tests::Command::Set(SetArgs {
                    command:
                        SetCommand::Image { words, .. }
                        | SetCommand::Selector { words, .. }
                        | SetCommand::Serviceaccount { words, .. },
                }) => assert_eq!(words.len(), 2, "{line}"),
                other => panic!("{other:?}"),
            }
        }
    }

    #[test]
    fn variables_are_set_and_removed_by_name() {
        let entries = variables(&["A=b=c".to_owned(), "D-".to_owned()]).expect("variables");
        assert_eq!(entries[0], json!({"name": "A", "value": "b=c", "valueFrom": null}));
        assert_eq!(entries[1], json!({"name": "D", "$patch": "delete"}));
        assert!(variables(&["=x".to_owned()]).is_err() && variables(&["-".to_owned()]).is_err());
        let change = Change::Containers("a".to_owned(), json!({"env": entries}));
        for (known, is_new) in [("A", false), ("D", true), ("E", true)] {
            let mut object = deployment();
            object["spec"]["template"]["spec"]["containers"][0]["env"] = json!([{"name": known, "value": "1"}]);
            assert_eq!(check_new(&object, &change).is_ok(), is_new, "{known}");
        }
        let patched = patch(&deployment(), &change).expect("a patch");
        assert_eq!(patched["spec"]["template"]["spec"]["containers"].as_array().map(Vec::len), Some(1));
    }

    #[test]
    fn new_env_vars_come_after_those_they_reference() {
        let variable = |name: &str, value: &str| json!({"name": name, "value": value});
        let mut object = deployment();
        object["apiVersion"] = "apps/v1".into();
        object["spec"]["template"]["spec"]["containers"][0]["env"] =
            json!([variable("HOST", "a"), variable("OLD", "1")]);
        let entries = variables(&["URL=$(HOST):80".to_owned(), "OLD-".to_owned(), "HOST=b".to_owned()]);
        let change = Change::Containers("a".to_owned(), json!({"env": entries.expect("variables")}));
        let patch = patch(&object, &change).expect("a patch");
        let payload = Payload { media_type: STRATEGIC_PATCH, body: serde_json::to_vec(&patch).expect("JSON") };
        let after = patched(&object, &payload).expect("patched");
        let env = &after["spec"]["template"]["spec"]["containers"][0]["env"];
        assert_eq!(*env, json!([variable("HOST", "b"), variable("URL", "$(HOST):80")]));
    }

    #[test]
    fn a_selector_is_replaced_and_subjects_are_added() {
        let labels = Map::from_iter([("b".to_owned(), json!("2"))]);
        let service = json!({"kind": "Service", "spec": {"selector": {"a": "1", "b": "1"}}});
        let patched = patch(&service, &Change::Selector(labels.clone())).expect("a patch");
        assert_eq!(patched, json!({"spec": {"selector": {"a": null, "b": "2"}}}));
        assert!(patch(&deployment(), &Change::Selector(labels)).is_err());
        let binding = json!({"kind": "ClusterRoleBinding", "subjects": [{"name": "a"}]});
        let more = Change::Subjects(vec![json!({"name": "a"}), json!({"name": "b"})]);
        assert_eq!(patch(&binding, &more).expect("a patch"), json!({"subjects": [{"name": "a"}, {"name": "b"}]}));
        assert!(patch(&deployment(), &more).is_err());
    }

    #[test]
    fn quantities_are_checked_before_they_are_sent() {
        assert_eq!(
            quantities(&["cpu=1".to_owned(), "memory=0".to_owned()]).expect("both"),
            json!({"cpu": "1", "memory": null})
        );
        assert!(quantities(&["cpu=many".to_owned()]).is_err() && quantities(&["cpu".to_owned()]).is_err());
    }
}
