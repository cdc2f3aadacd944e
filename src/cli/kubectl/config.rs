//! `phalanx config`: views and modifies the contexts, clusters and users in a kubeconfig.
//!
//! The file is edited as an untyped value, which preserves the fields of other programs.

mod files;
mod property;

use std::path::{Path, PathBuf};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::{print, println, warn};
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::{Value, json};

use self::files::Files;

/// The contents of a new kubeconfig.
const NEW: &str = "apiVersion: v1\nkind: Config\nclusters: []\ncontexts: []\nusers: []\ncurrent-context: ''\n";

/// Arguments of `phalanx config`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx config get-contexts
  phalanx config use-context prod
  phalanx config set-cluster prod --server https://prod.example:6443 --certificate-authority ca.crt
  phalanx config set-credentials robot --token TOKEN
  phalanx config view --minify --flatten                    Export the current context
  phalanx config set-context --current --namespace shop     Change the default namespace")]
pub struct ConfigArgs {
    /// The subcommand
    #[command(subcommand)]
    pub command: ConfigCommand,
}

/// The subcommands of `phalanx config`.
#[derive(Subcommand, Clone, Debug)]
pub enum ConfigCommand {
    /// List the contexts
    GetContexts {
        /// List only these contexts
        #[arg(value_name = "NAME")]
        names: Vec<String>,
        /// Do not print headers
        #[arg(long)]
        no_headers: bool,
    },
    /// Print the current context
    CurrentContext,
    /// Set the current context
    #[command(visible_alias = "use")]
    UseContext {
        /// Name of the context
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Create or modify a context, using --cluster, --user and --namespace
    SetContext {
        /// Name of the context
        #[arg(value_name = "NAME", required_unless_present = "current")]
        name: Option<String>,
        /// Modify the current context
        #[arg(long, conflicts_with = "name")]
        current: bool,
        /// Name of the context's cluster
        #[arg(long, value_name = "NAME")]
        cluster: Option<String>,
        /// Name of the context's user
        #[arg(long, value_name = "NAME")]
        user: Option<String>,
    },
    /// Rename a context
    RenameContext {
        /// Current name of the context
        #[arg(value_name = "NAME")]
        name: String,
        /// New name of the context
        #[arg(value_name = "NEW_NAME")]
        new_name: String,
    },
    /// Delete a context, but not its cluster or user
    DeleteContext {
        /// Name of the context
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// List the clusters
    GetClusters,
    /// Create or modify a cluster
    SetCluster {
        /// Name of the cluster
        #[arg(value_name = "NAME")]
        name: String,
        /// Address of the API server
        #[arg(long, value_name = "URL")]
        server: Option<String>,
        /// CA certificate file
        #[arg(long, value_name = "FILE")]
        certificate_authority: Option<PathBuf>,
        /// Embed the file's contents instead of its path
        #[arg(long)]
        embed_certs: bool,
        /// Name to verify in the server's certificate, if it differs from the URL's host
        #[arg(long, value_name = "NAME")]
        tls_server_name: Option<String>,
        /// Proxy for connections to the cluster
        #[arg(long, value_name = "URL")]
        proxy_url: Option<String>,
        /// Do not verify the server's certificate (insecure)
        #[arg(long, conflicts_with = "certificate_authority", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
        insecure_skip_tls_verify: Option<bool>,
    },
    /// Delete a cluster
    DeleteCluster {
        /// Name of the cluster
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// List the users
    GetUsers,
    /// Create or modify a user
    SetCredentials {
        /// Name of the user
        #[arg(value_name = "NAME")]
        name: String,
        /// Bearer token
        #[arg(long, value_name = "TOKEN", conflicts_with_all = ["username", "password"])]
        token: Option<String>,
        /// User name for basic authentication
        #[arg(long, value_name = "NAME")]
        username: Option<String>,
        /// Password for basic authentication
        #[arg(long, value_name = "PASSWORD")]
        password: Option<String>,
        /// Client certificate file
        #[arg(long, value_name = "FILE")]
        client_certificate: Option<PathBuf>,
        /// Client key file
        #[arg(long, value_name = "FILE")]
        client_key: Option<PathBuf>,
        /// Embed the files' contents instead of their paths
        #[arg(long)]
        embed_certs: bool,
        #[command(flatten)]
        plugin: Plugin,
    },
    /// Delete a user
    DeleteUser {
        /// Name of the user
        #[arg(value_name = "NAME")]
        name: String,
    },
    /// Set a single value by its property path
    #[command(after_help = "Examples:
  phalanx config set clusters.prod.server https://prod.example:6443
  phalanx config set contexts.prod.namespace shop")]
    Set {
        /// current-context, or clusters.NAME.FIELD, contexts.NAME.FIELD, users.NAME.FIELD
        #[arg(value_name = "PROPERTY")]
        property: String,
        /// The value; certificates and keys in base64
        #[arg(value_name = "VALUE")]
        value: String,
        /// Encode the value as base64 before storing it
        #[arg(long)]
        set_raw_bytes: bool,
    },
    /// Unset a single value by its property path
    Unset {
        /// A property path as for `set`, or a whole entry such as clusters.NAME
        #[arg(value_name = "PROPERTY")]
        property: String,
    },
    /// Show the kubeconfig, with secrets redacted
    View {
        /// Do not redact secrets
        #[arg(long)]
        raw: bool,
        /// Show only what the current context uses
        #[arg(long)]
        minify: bool,
        /// Produce a self-contained file, with secrets and with referenced files embedded
        #[arg(long)]
        flatten: bool,
    },
}

/// The flags that configure a credential plugin.
#[derive(Args, Clone, Debug, Default)]
pub struct Plugin {
    /// Command of a credential plugin
    #[arg(long, value_name = "PROGRAM")]
    pub exec_command: Option<String>,

    /// API version of the plugin [default: client.authentication.k8s.io/v1]
    #[arg(long, value_name = "GROUP/VERSION")]
    pub exec_api_version: Option<String>,

    /// Arguments of the plugin
    #[arg(long, value_name = "ARGUMENT,...", value_delimiter = ',')]
    pub exec_arg: Vec<String>,

    /// Environment variable of the plugin; NAME- removes one; can be repeated
    #[arg(long, value_name = "NAME=VALUE")]
    pub exec_env: Vec<String>,

    /// Whether the plugin may prompt on the terminal [default: IfAvailable]
    #[arg(long, value_name = "WHEN", value_parser = ["Never", "IfAvailable", "Always"])]
    pub exec_interactive_mode: Option<String>,

    /// Pass cluster information to the plugin
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub exec_provide_cluster_info: Option<bool>,
}

impl Plugin {
    fn set(self, user: &mut Value) -> Result<(), CliError> {
        if let Some(program) = self.exec_command {
            // A new command does not inherit the settings of the previous one.
            let mut exec = json!({"apiVersion": "client.authentication.k8s.io/v1", "interactiveMode": "IfAvailable"});
            exec["command"] = program.into();
            user["exec"] = exec;
        }
        if user["exec"].is_null() {
            let has_exec_flags = self.exec_api_version.is_some()
                || !self.exec_arg.is_empty()
                || !self.exec_env.is_empty()
                || self.exec_interactive_mode.is_some()
                || self.exec_provide_cluster_info.is_some();
            return match has_exec_flags {
                true => Err(CliError::new("the --exec-* flags require --exec-command")),
                false => Ok(()),
            };
        }
        let exec = &mut user["exec"];
        if let Some(version) = self.exec_api_version {
            exec["apiVersion"] = version.into();
        }
        if let Some(mode) = self.exec_interactive_mode {
            exec["interactiveMode"] = mode.into();
        }
        if let Some(provides_info) = self.exec_provide_cluster_info {
            exec["provideClusterInfo"] = provides_info.into();
        }
        if !self.exec_arg.is_empty() {
            exec["args"] = self.exec_arg.into();
        }
        let mut env = list_at(exec, "/env").to_vec();
        for pair in &self.exec_env {
            let (name, value) = match pair.split_once('=') {
                Some((name, value)) => (name, Some(value)),
                None => (pair.strip_suffix('-').unwrap_or_default(), None),
            };
            if name.is_empty() {
                return Err(CliError::new(format!("--exec-env {pair}: expected NAME=VALUE, or NAME- to remove")));
            }
            env.retain(|known| known["name"] != name);
            env.extend(value.map(|value| json!({"name": name, "value": value})));
        }
        if !self.exec_env.is_empty() {
            exec["env"] = env.into();
        }
        Ok(())
    }
}

/// Runs the command.
pub async fn run(args: ConfigArgs, global: &Global) -> Result<(), CliError> {
    let path = global.kubeconfig();
    let makes = matches!(
        args.command,
        ConfigCommand::SetContext { .. }
            | ConfigCommand::SetCluster { .. }
            | ConfigCommand::SetCredentials { .. }
            | ConfigCommand::Set { .. }
    );
    let files = Files::read(global.kubeconfigs(), makes)?;
    let before = files.merged();
    let mut config = before.clone();
    let current = global.context.clone().unwrap_or_else(|| str_at(&config, "/current-context").to_owned());
    let done = match args.command {
        ConfigCommand::GetContexts { names, no_headers } => {
            let missing = names.iter().find(|name| find(&config, "contexts", name).is_none());
            if let Some(all) = config["contexts"].as_array_mut().filter(|_| !names.is_empty()) {
                all.retain(|one| names.iter().any(|name| one["name"] == name.as_str()));
            }
            print(&contexts(&config, &current, no_headers, global))?;
            return missing.map_or(Ok(()), |name| Err(CliError::new(format!("context {name} not found"))));
        }
        ConfigCommand::CurrentContext if current.is_empty() => return Err(CliError::new("current-context is not set")),
        ConfigCommand::CurrentContext => return println(&current),
        ConfigCommand::GetClusters => return print(&names(&config, "clusters")),
        ConfigCommand::GetUsers => return print(&names(&config, "users")),
        ConfigCommand::View { raw, minify, flatten } => {
            if minify {
                minified(&mut config, &current);
            }
            if flatten {
                flattened(&mut config, path.parent().unwrap_or(Path::new("")))?;
            }
            // A flattened file is meant for use elsewhere, so it keeps its secrets.
            if !raw && !flatten {
                without_secrets(&mut config);
            }
            return print(&match global.output() {
                Output::Json => text::json(&config)?,
                Output::Template(template) => template.render(&config, true)?,
                _ => text::yaml(&config)?,
            });
        }
        ConfigCommand::UseContext { name } => {
            if find(&config, "contexts", &name).is_none() {
                return Err(CliError::new(format!("no context exists with the name: {name:?}")));
            }
            config["current-context"] = name.as_str().into();
            format!("Switched to context {name:?}.")
        }
        ConfigCommand::SetContext { name, cluster, user, .. } => {
            let name = name.unwrap_or(current);
            if name.is_empty() {
                return Err(CliError::new("no current context is set"));
            }
            let fields = [("cluster", cluster), ("user", user), ("namespace", global.namespace.clone())];
            let is_new = set_context(&mut config, &name, fields);
            format!("Context {name:?} {}.", if is_new { "created" } else { "modified" })
        }
        ConfigCommand::RenameContext { name, new_name } => {
            let shown = path.display();
            let Some(at) = find(&config, "contexts", &name) else {
                return Err(CliError::new(format!("cannot rename the context {name:?}, it's not in {shown}")));
            };
            if find(&config, "contexts", &new_name).is_some() {
                let why = format!("the context {new_name:?} already exists in {shown}");
                return Err(CliError::new(format!("cannot rename the context {name:?}, {why}")));
            }
            config["contexts"][at]["name"] = new_name.as_str().into();
            if config["current-context"] == name.as_str() {
                config["current-context"] = new_name.as_str().into();
            }
            format!("Context {name:?} renamed to {new_name:?}.")
        }
        ConfigCommand::DeleteContext { name } => {
            let deleted = delete(&mut config, "context", &name, &path)?;
            if config["current-context"] == name.as_str() {
                warn("warning: this removed your active context; `phalanx config use-context` selects another one");
            }
            deleted
        }
        ConfigCommand::DeleteCluster { name } => delete(&mut config, "cluster", &name, &path)?,
        ConfigCommand::DeleteUser { name } => delete(&mut config, "user", &name, &path)?,
        ConfigCommand::SetCluster {
            name,
            server,
            certificate_authority,
            embed_certs,
            tls_server_name,
            proxy_url,
            insecure_skip_tls_verify,
        } => {
            let (cluster, _) = entry(&mut config, "cluster", &name);
            for (field, value) in [("server", server), ("tls-server-name", tls_server_name), ("proxy-url", proxy_url)] {
                if let Some(value) = value {
                    cluster[field] = value.into();
                }
            }
            set_trust(cluster, certificate_authority.as_deref(), embed_certs, insecure_skip_tls_verify)?;
            format!("Cluster {name:?} set.")
        }
        ConfigCommand::SetCredentials {
            name,
            token,
            username,
            password,
            client_certificate,
            client_key,
            embed_certs,
            plugin,
        } => {
            let (user, _) = entry(&mut config, "user", &name);
            set_word(user, token, [("username", username), ("password", password)]);
            set_file(user, "client-certificate", client_certificate.as_deref(), embed_certs)?;
            set_file(user, "client-key", client_key.as_deref(), embed_certs)?;
            plugin.set(user)?;
            format!("User {name:?} set.")
        }
        ConfigCommand::Set { property, value, set_raw_bytes } => {
            property::set(&mut config, &property, Some(&value), set_raw_bytes)?;
            format!("Property {property:?} set.")
        }
        ConfigCommand::Unset { property } => {
            property::set(&mut config, &property, None, false)?;
            format!("Property {property:?} unset.")
        }
    };
    files.write(&before, config)?;
    println(&done)
}

/// Returns the index of the named entry in a list.
fn find(config: &Value, list: &str, name: &str) -> Option<usize> {
    list_at(config, &format!("/{list}")).iter().position(|one| one["name"] == name)
}

/// Returns the named `context`, `cluster` or `user`, creating it if needed, and whether it is new.
fn entry<'a>(config: &'a mut Value, what: &str, name: &str) -> (&'a mut Value, bool) {
    let list = format!("{what}s");
    let known = find(config, &list, name);
    let mut all = list_at(config, &format!("/{list}")).to_vec();
    let at = known.unwrap_or(all.len());
    if known.is_none() {
        all.push(json!({"name": name, what: {}}));
        config[&list] = all.into();
    }
    (&mut config[&list][at][what], known.is_none())
}

/// Deletes the named `context`, `cluster` or `user`, and returns kubectl's message.
fn delete(config: &mut Value, what: &str, name: &str, path: &Path) -> Result<String, CliError> {
    let list = format!("{what}s");
    let at = find(config, &list, name);
    let removed = at.and_then(|at| config[&list].as_array_mut().map(|all| all.remove(at)));
    match removed {
        Some(_) => Ok(format!("deleted {what} {name} from {}", path.display())),
        None => Err(CliError::new(format!("cannot delete {what} {name}, not in {}", path.display()))),
    }
}

/// Sets a cluster's CA or `insecure-skip-tls-verify`. Setting one clears the other, because clients reject both
/// together.
fn set_trust(
    cluster: &mut Value,
    authority: Option<&Path>,
    embeds: bool,
    everybody: Option<bool>,
) -> Result<(), CliError> {
    if let Some(everybody) = everybody {
        cluster["insecure-skip-tls-verify"] = everybody.into();
    }
    if let Some(cluster) = cluster.as_object_mut() {
        if everybody == Some(true) {
            cluster.retain(|field, _| !field.starts_with("certificate-authority"));
        } else if authority.is_some() {
            cluster.remove("insecure-skip-tls-verify");
        }
    }
    set_file(cluster, "certificate-authority", authority, embeds)
}

/// Sets a file field of a cluster or user, as a path or as embedded contents.
fn set_file(of: &mut Value, field: &str, file: Option<&Path>, embeds: bool) -> Result<(), CliError> {
    let Some(file) = file else { return Ok(()) };
    let whole = std::path::absolute(file).map_err(|error| CliError::new(format!("{}: {error}", file.display())))?;
    if let Some(of) = of.as_object_mut() {
        of.remove(&format!("{field}-data"));
    }
    of[field] = whole.to_string_lossy().into();
    if embeds { embed(of, field, Path::new("")) } else { Ok(()) }
}

/// Replaces a path, relative to `dir`, with the file's contents.
fn embed(of: &mut Value, field: &str, dir: &Path) -> Result<(), CliError> {
    let Some(of) = of.as_object_mut() else { return Ok(()) };
    let file = of.remove(field);
    let Some(file) = file.as_ref().and_then(Value::as_str).filter(|file| !file.is_empty()) else { return Ok(()) };
    let data = format!("{field}-data");
    // Embedded data takes precedence over a path in all clients.
    if of.get(&data).and_then(Value::as_str).is_some_and(|known| !known.is_empty()) {
        return Ok(());
    }
    let bytes = std::fs::read(dir.join(file)).map_err(|error| CliError::new(format!("{file}: {error}")))?;
    of.insert(data, STANDARD.encode(bytes).into());
    Ok(())
}

/// Embeds all files that the kubeconfig refers to.
fn flattened(config: &mut Value, dir: &Path) -> Result<(), CliError> {
    for (list, part, field) in [
        ("clusters", "cluster", "certificate-authority"),
        ("users", "user", "client-certificate"),
        ("users", "user", "client-key"),
    ] {
        for one in config[list].as_array_mut().into_iter().flatten() {
            if let Some(of) = one.get_mut(part) {
                embed(of, field, dir)?;
            }
        }
    }
    Ok(())
}

/// Sets a user's token or basic authentication. Setting one clears the other, because clients reject both together.
fn set_word(user: &mut Value, token: Option<String>, by_name: [(&str, Option<String>); 2]) {
    let has_name = by_name.iter().any(|(_, value)| value.is_some());
    if let Some(user) = user.as_object_mut() {
        user.retain(|field, _| match field.as_str() {
            "token" => !has_name,
            "username" | "password" => token.is_none(),
            _ => true,
        });
    }
    for (field, value) in by_name.into_iter().chain([("token", token)]) {
        if let Some(value) = value {
            user[field] = value.into();
        }
    }
}

/// Sets the given fields of a context. Returns whether the context is new.
fn set_context(config: &mut Value, name: &str, fields: [(&str, Option<String>); 3]) -> bool {
    let (context, is_new) = entry(config, "context", name);
    for (field, value) in fields {
        if let Some(value) = value {
            context[field] = value.into();
        }
    }
    // kubectl always writes these fields, and a file without them cannot be parsed.
    for field in ["cluster", "user"] {
        if context[field].is_null() {
            context[field] = "".into();
        }
    }
    is_new
}

fn names(config: &Value, list: &str) -> String {
    let names = list_at(config, &format!("/{list}")).iter().map(|one| format!("{}\n", str_at(one, "/name")));
    ["NAME\n".to_owned()].into_iter().chain(names).collect()
}

fn contexts(config: &Value, current: &str, no_headers: bool, global: &Global) -> String {
    let all = list_at(config, "/contexts");
    if global.output() == Output::Name {
        return all.iter().map(|context| format!("{}\n", str_at(context, "/name"))).collect();
    }
    let header = ["CURRENT", "NAME", "CLUSTER", "AUTHINFO", "NAMESPACE"].map(str::to_owned).to_vec();
    let rows = all.iter().map(|context| {
        let name = str_at(context, "/name");
        let mark = if name == current { "*" } else { "" };
        let [cluster, user, namespace] =
            ["/context/cluster", "/context/user", "/context/namespace"].map(|field| str_at(context, field));
        [mark, name, cluster, user, namespace].map(str::to_owned).to_vec()
    });
    let rows: Vec<Vec<String>> = (!no_headers).then_some(header).into_iter().chain(rows).collect();
    align(&rows)
}

/// Keeps one context, its cluster and its user.
fn minified(config: &mut Value, current: &str) {
    let context = find(config, "contexts", current).map(|at| config["contexts"][at]["context"].clone());
    let context = context.unwrap_or_default();
    let kept =
        [("contexts", current), ("clusters", str_at(&context, "/cluster")), ("users", str_at(&context, "/user"))];
    for (list, name) in kept {
        if let Some(all) = config[list].as_array_mut() {
            all.retain(|one| one["name"] == name);
        }
    }
    config["current-context"] = current.into();
}

/// Redacts secrets with kubectl's placeholders.
fn without_secrets(config: &mut Value) {
    for (list, part, field, shown) in [
        ("clusters", "cluster", "certificate-authority-data", "DATA+OMITTED"),
        ("users", "user", "client-certificate-data", "DATA+OMITTED"),
        ("users", "user", "client-key-data", "DATA+OMITTED"),
        ("users", "user", "token", "REDACTED"),
        ("users", "user", "password", "REDACTED"),
    ] {
        for one in config[list].as_array_mut().into_iter().flatten() {
            if let Some(value) = one.get_mut(part).and_then(|part| part.get_mut(field)) {
                *value = shown.into();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config() -> Value {
        json!({
            "current-context": "a",
            "contexts": [{"name": "a", "context": {"cluster": "c", "user": "u"}}, {"name": "b", "context": {"cluster": "d"}}],
            "clusters": [{"name": "c", "cluster": {"certificate-authority-data": "x", "server": "s"}}, {"name": "d"}],
            "users": [{"name": "u", "user": {"token": "secret", "client-key-data": "key"}}],
            "extensions": "kept",
        })
    }

    #[test]
    fn a_context_is_updated_or_created() {
        let mut config = config();
        let namespace = |name: &str| [("cluster", None), ("user", None), ("namespace", Some(name.to_owned()))];
        assert!(!set_context(&mut config, "a", namespace("shop")));
        assert!(set_context(&mut config, "new", namespace("x")));
        assert_eq!(config["contexts"][0]["context"], json!({"cluster": "c", "user": "u", "namespace": "shop"}));
        let new = json!({"name": "new", "context": {"cluster": "", "user": "", "namespace": "x"}});
        assert_eq!((&config["contexts"][2], &config["extensions"]), (&new, &json!("kept")));
        let shown = contexts(&config, "a", true, &Global::default());
        assert!(shown.starts_with("*") && shown.lines().count() == 3, "{shown}");
    }

    #[test]
    fn clusters_and_users_can_be_added_and_deleted() {
        let (dir, mut config) = (tempfile::tempdir().expect("a directory"), config());
        let ca = dir.path().join("ca.crt");
        std::fs::write(&ca, "x").expect("written");
        let (cluster, is_new) = entry(&mut config, "cluster", "d");
        set_file(cluster, "certificate-authority", Some(&ca), false).expect("set");
        assert_eq!((&cluster["certificate-authority"], is_new), (&json!(ca), false));
        flattened(&mut config, Path::new("")).expect("read");
        assert_eq!(config["clusters"][1]["cluster"], json!({"certificate-authority-data": "eA=="}));
        let (cluster, _) = entry(&mut config, "cluster", "d");
        set_trust(cluster, None, false, Some(true)).expect("set");
        assert_eq!(*cluster, json!({"insecure-skip-tls-verify": true}));
        set_trust(cluster, Some(&ca), true, None).expect("set");
        assert_eq!(*cluster, json!({"certificate-authority-data": "eA=="}));
        let (user, is_new) = entry(&mut config, "user", "robot");
        set_file(user, "client-key", Some(&ca), true).expect("set");
        assert_eq!((&*user, is_new), (&json!({"client-key-data": "eA=="}), true));
        assert!(set_file(user, "client-key", Some(Path::new("/nowhere/at/all")), true).is_err());
        assert_eq!(names(&config, "users"), "NAME\nu\nrobot\n");
        let file = Path::new("file");
        assert_eq!(delete(&mut config, "user", "u", file).expect("there"), "deleted user u from file");
        let again = delete(&mut config, "user", "u", file).expect_err("gone").to_string();
        assert_eq!(again, "cannot delete user u, not in file");
        assert!(phalanx_local::kubeconfig::parse(NEW).is_ok());
    }

    #[test]
    fn a_user_can_use_an_exec_credential_plugin() {
        let plugin = |command: Option<&str>, env: &[&str]| Plugin {
            exec_command: command.map(str::to_owned),
            exec_env: env.iter().map(|pair| (*pair).to_owned()).collect(),
            ..Plugin::default()
        };
        let mut user = json!({});
        plugin(None, &[]).set(&mut user).expect("nothing");
        assert!(user["exec"].is_null() && plugin(None, &["A=b"]).set(&mut user).is_err());
        plugin(Some("login"), &["A=b", "C=d"]).set(&mut user).expect("set");
        plugin(None, &["A-", "C=e=f"]).set(&mut user).expect("changed");
        assert_eq!(
            (&user["exec"]["command"], &user["exec"]["env"]),
            (&json!("login"), &json!([{"name": "C", "value": "e=f"}]))
        );
        let more = Plugin { exec_interactive_mode: Some("Never".to_owned()), ..Plugin::default() };
        more.set(&mut user).expect("changed");
        Plugin { exec_provide_cluster_info: Some(true), ..Plugin::default() }.set(&mut user).expect("changed");
        assert_eq!(
            (&user["exec"]["interactiveMode"], &user["exec"]["provideClusterInfo"]),
            (&json!("Never"), &json!(true))
        );
    }

    #[test]
    fn a_user_has_a_token_or_a_password() {
        let (mut user, word) = (json!({"client-key": "k"}), |text: &str| Some(text.to_owned()));
        set_word(&mut user, word("t"), [("username", None), ("password", None)]);
        assert_eq!(user, json!({"client-key": "k", "token": "t"}));
        set_word(&mut user, None, [("username", word("eve")), ("password", word("p"))]);
        set_word(&mut user, None, [("username", None), ("password", None)]);
        assert_eq!(user, json!({"client-key": "k", "username": "eve", "password": "p"}));
        set_word(&mut user, word("t"), [("username", None), ("password", None)]);
        assert_eq!(user, json!({"client-key": "k", "token": "t"}));
    }

    #[test]
    fn view_redacts_secrets_and_can_minify_to_one_context() {
        let mut config = config();
        without_secrets(&mut config);
        assert_eq!(config["users"][0]["user"], json!({"token": "REDACTED", "client-key-data": "DATA+OMITTED"}));
        assert_eq!(config["clusters"][0]["cluster"]["server"], "s");
        minified(&mut config, "b");
        let counts = ["contexts", "clusters", "users"].map(|list| config[list].as_array().map_or(0, Vec::len));
        assert_eq!((counts, &config["clusters"][0]["name"]), ([1, 1, 0], &json!("d")));
    }
}
