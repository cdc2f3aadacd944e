//! kubectl's connection flags, such as `--server` and `--token`, which override the kubeconfig.
//!
//! They are not part of [`Global`], because commands such as `create rolebinding --user` and `config set-cluster
//! --server` define flags of the same name, which then take precedence, as in kubectl. They are hidden from each
//! command's help to keep it short; `phalanx options` lists them.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Uri;
use clap::{Arg, ArgAction, ArgMatches, Args, Command};
use kube::config::{AuthInfo, Cluster, Config, Kubeconfig, NamedAuthInfo, NamedCluster, NamedContext};
use parking_lot::Mutex;
use serde_json::{Map, Value};

use crate::client::Logins;
use crate::template::Template;
use crate::{CliError, Global, text};

const AUTHORITY: &str = "--certificate-authority";
const CLUSTER: &str = "--cluster";
const EXTRA: &str = "--as-user-extra";
const INSECURE: &str = "--insecure-skip-tls-verify";
const SERVER: &str = "--server";
const SERVER_NAME: &str = "--tls-server-name";
const STRICT: &str = "--warnings-as-errors";
const TEMPLATE: &str = "--template";
const TIMEOUT: &str = "--request-timeout";
const UID: &str = "--as-uid";
const USER: &str = "--user";
/// The credential flags. A kubeconfig has fields of the same names.
const IDENTITY: [&str; 3] = ["--token", "--client-certificate", "--client-key"];
/// The name of the cluster, user and context that the flags define.
const OWN: &str = "(command line)";

/// Commands that do not use an API server, or only that of the cluster in the directory.
const WITHOUT_SERVER: &[&str] = &[
    "agent",
    "backup",
    "chaos",
    "completions",
    "convert",
    "demo",
    "demo-server",
    "doctor",
    "down",
    "encryption",
    "image",
    "install",
    "kubeconfig",
    "kustomize",
    "options",
    "recover",
    "rehearse",
    "restore",
    "server",
    "shutdown",
    "token",
    "uninstall",
    "up",
];

/// Commands that report server availability themselves.
const REPORT_AVAILABILITY: [&str; 4] = ["console", "status", "tree", "watch"];

fn flags() -> Vec<Arg> {
    // IDs start with two dashes, so they cannot collide with those of other arguments.
    let text = |id: &'static str, value: &'static str, help: &'static str| {
        Arg::new(id).long(id.trim_start_matches('-')).value_name(value).help(help).action(ArgAction::Append)
    };
    let switch = |id: &'static str, help: &'static str| {
        let arg = text(id, "true|false", help).num_args(0..=1).require_equals(true);
        arg.default_missing_value("true").value_parser(["true", "false"])
    };
    let all = vec![
        text(SERVER, "URL", "Address of the API server [default: from the kubeconfig]").short('s'),
        text(CLUSTER, "NAME", "Kubeconfig cluster to use [default: from the context]"),
        text(USER, "NAME", "Kubeconfig user to use [default: from the context]"),
        text(IDENTITY[0], "TOKEN", "Bearer token for authentication"),
        text(IDENTITY[1], "FILE", "Client certificate for authentication; requires --client-key"),
        text(IDENTITY[2], "FILE", "Private key of the client certificate"),
        text(AUTHORITY, "FILE", "CA certificate for verifying the server"),
        switch(INSECURE, "Do not verify the server's certificate (insecure)"),
        text(SERVER_NAME, "NAME", "Name to verify in the server's certificate [default: the server's host name]"),
        text(TIMEOUT, "DURATION", "Timeout for each request, including logs and watches, such as 5s; 0 disables it")
            .value_parser(span),
        text(UID, "UID", "UID to impersonate; requires --as"),
        text(EXTRA, "NAME=VALUE", "Extra user attribute to impersonate; requires --as; can be repeated"),
        switch(STRICT, "Fail if the server returns a warning"),
        text(TEMPLATE, "TEMPLATE", "Same as -o go-template=TEMPLATE"),
    ];
    all.into_iter().map(|arg| arg.hide(true).help_heading("Connection options")).collect()
}

fn span(text: &str) -> Result<String, String> {
    text::span(text).map(|_| text.to_owned())
}

/// Returns the scheme of a URL with a host, if it is `http` or `https`.
fn scheme(url: &str) -> Option<&'static str> {
    let url = url.parse::<Uri>().ok().filter(|url| url.host().is_some_and(|host| !host.is_empty()))?;
    ["http", "https"].into_iter().find(|known| url.scheme_str() == Some(*known))
}

/// Adds the connection flags to the program and to all commands that use an API server.
pub fn known_to(program: Command) -> Command {
    let uses_server = |command: &Command| !WITHOUT_SERVER.contains(&command.get_name());
    let program = program.mut_subcommands(|command| if uses_server(&command) { with_all(command) } else { command });
    with_flags(program)
}

/// Adds the flags to a command and all its subcommands (`create token` needs them although `token` does not). This is
/// deferred until a command is used, because the total would be thousands of flags.
fn with_all(command: Command) -> Command {
    command.defer(with_flags).mut_subcommands(with_all)
}

/// Adds the flags that the command does not define itself.
fn with_flags(command: Command) -> Command {
    let is_new = |flag: &Arg| command.get_arguments().all(|own| own.get_long() != flag.get_long());
    let new: Vec<Arg> = flags().into_iter().filter(is_new).collect();
    command.args(new)
}

/// Returns the output of `phalanx options`.
pub fn options() -> String {
    let command = Command::new("phalanx").disable_help_flag(true).disable_version_flag(true).max_term_width(110);
    let command = Global::augment_args(command).args(flags()).mut_args(|arg| arg.hide(false));
    let all = command.help_template("{all-args}").render_help();
    format!("These options apply to all commands that use the API server:\n\n{}\n", all.to_string().trim_end())
}

/// The warnings received from servers. As in kubectl, each distinct warning is printed once.
#[derive(Clone, Debug, Default)]
pub struct Warnings(Arc<Mutex<HashSet<String>>>);

impl Warnings {
    /// Records a warning and returns whether it is new.
    pub fn is_new(&self, text: &str) -> bool {
        self.0.lock().insert(text.to_owned())
    }
}

/// The connection flags of a command line.
#[derive(Clone, Debug, Default)]
pub struct Reach {
    /// The values of each flag that was given.
    given: BTreeMap<String, Vec<String>>,
    warnings: Warnings,
    logins: Logins,
    explains: bool,
}

impl Reach {
    /// Reads the flags from a parsed command line. If a flag is repeated, the last one wins.
    ///
    /// # Errors
    /// A flag was given to a command that does not use an API server.
    pub fn of(matches: &ArgMatches) -> Result<Self, String> {
        let levels: Vec<&ArgMatches> =
            std::iter::successors(Some(matches), |above| above.subcommand().map(|(_, below)| below)).collect();
        let mut given = BTreeMap::new();
        for flag in flags() {
            let name = flag.get_id().as_str();
            // Skip subcommand levels that do not define the flag.
            let values = levels.iter().rev().find_map(|level| level.try_get_many::<String>(name).ok().flatten());
            if let Some(values) = values {
                given.insert(name.to_owned(), values.cloned().collect());
            }
        }
        let command = matches.subcommand_name().unwrap_or_default();
        match given.keys().next().cloned().filter(|_| WITHOUT_SERVER.contains(&command)) {
            Some(flag) => Err(format!("{flag} does not apply to {command}, which does not use an API server")),
            None => Ok(Self { given, explains: !REPORT_AVAILABILITY.contains(&command), ..Self::default() }),
        }
    }

    fn get(&self, flag: &str) -> Option<&str> {
        self.given.get(flag)?.last().map(String::as_str)
    }

    fn is_on(&self, switch: &str) -> Option<bool> {
        self.get(switch).map(|given| given == "true")
    }

    /// Returns the flags as arguments for another invocation, without `--template`.
    pub fn words(&self) -> impl Iterator<Item = String> {
        let given = self.given.iter().filter(|(flag, _)| *flag != TEMPLATE);
        given.flat_map(|(flag, values)| values.iter().map(move |value| format!("{flag}={value}")))
    }

    /// Returns the output template from `--template`.
    pub fn template(&self) -> Option<Template> {
        Template::of(&format!("go-template={}", self.get(TEMPLATE)?))
    }

    /// Returns whether `--server` was given.
    pub fn names_server(&self) -> bool {
        self.given.contains_key(SERVER)
    }

    /// Returns the request timeout.
    pub fn timeout(&self) -> Option<Duration> {
        text::span(self.get(TIMEOUT)?).ok().filter(|span| !span.is_zero())
    }

    /// Returns whether delays should be explained on standard error. False when this crate is used as a library.
    pub fn explains(&self) -> bool {
        self.explains
    }

    /// Returns the warnings received since the command started.
    pub fn warnings(&self) -> Warnings {
        self.warnings.clone()
    }

    /// Returns the plugin credentials cached since the command started.
    pub(crate) fn logins(&self) -> Logins {
        self.logins.clone()
    }

    /// Applies `--warnings-as-errors` to the result of a command.
    pub fn check_warnings(&self, result: Result<(), CliError>) -> Result<(), CliError> {
        let warnings = self.warnings.0.lock().len();
        match warnings {
            0 => result,
            _ if self.is_on(STRICT) != Some(true) => result,
            // Same wording as kubectl.
            1 => result.and(Err(CliError::new("1 warning received"))),
            _ => result.and(Err(CliError::new(format!("{warnings} warnings received")))),
        }
    }

    /// Applies the flags to a kubeconfig that was read from `file`.
    ///
    /// # Errors
    /// The named cluster or user does not exist, or the flags conflict.
    pub fn over(&self, mut config: Kubeconfig, file: &Path) -> Result<Kubeconfig, CliError> {
        let named = |flag: &str, known: Vec<&String>| match self.get(flag) {
            Some(name) if !known.iter().any(|known| *known == name) => {
                let known = known.into_iter().map(String::as_str).collect::<Vec<_>>().join(", ");
                let what = flag.trim_start_matches('-');
                Err(CliError::new(format!("{} has no {what} {name:?}; available: {known}", file.display())))
            }
            name => Ok(name.map(str::to_owned)),
        };
        let cluster = named(CLUSTER, config.clusters.iter().map(|known| &known.name).collect())?;
        let user = named(USER, config.auth_infos.iter().map(|known| &known.name).collect())?;
        let is_about_cluster = [SERVER, AUTHORITY, INSECURE, SERVER_NAME].iter().any(|flag| self.get(flag).is_some());
        let field = |flag: &&str| Some((flag.trim_start_matches('-').to_owned(), Value::from(self.get(flag)?)));
        let identity: Map<String, Value> = IDENTITY.iter().filter_map(field).collect();
        if cluster.is_none() && user.is_none() && identity.is_empty() && !is_about_cluster {
            return Ok(config);
        }
        let now = config.contexts.iter().find(|known| Some(&known.name) == config.current_context.as_ref());
        let mut context = now.and_then(|known| known.context.clone()).unwrap_or_default();
        context.cluster = cluster.unwrap_or(context.cluster);
        context.user = user.or(context.user);
        if is_about_cluster {
            let known = config.clusters.iter().find(|known| known.name == context.cluster);
            let cluster = self.cluster(known.and_then(|known| known.cluster.clone()).unwrap_or_default())?;
            if self.names_server() && cluster.server.as_deref().and_then(scheme) == Some("http") {
                if !identity.is_empty() {
                    let why =
                        "refusing to send credentials over unencrypted http://; use https://, or omit the credentials";
                    return Err(CliError::new(why));
                }
                context.user = None;
            }
            config.clusters.push(NamedCluster { name: OWN.into(), cluster: Some(cluster), ..NamedCluster::default() });
            context.cluster = OWN.into();
        }
        if !identity.is_empty() {
            let [_, certificate, key] = IDENTITY;
            if self.get(certificate).is_some() != self.get(key).is_some() {
                return Err(CliError::new(format!("{certificate} and {key} must be used together")));
            }
            // Replace the kubeconfig's credentials: given both, a server would usually use the wrong ones.
            let identity: AuthInfo = phalanx_yaml::of_value(identity.into())?;
            let user = NamedAuthInfo { name: OWN.into(), auth_info: Some(identity), ..NamedAuthInfo::default() };
            config.auth_infos.push(user);
            context.user = Some(OWN.into());
        }
        config.contexts.push(NamedContext { name: OWN.into(), context: Some(context), ..NamedContext::default() });
        config.current_context = Some(OWN.into());
        Ok(config)
    }

    /// Checks that the files named by flags are readable. kube's own error does not name the missing file.
    ///
    /// # Errors
    /// A file cannot be read.
    pub fn look_for_files(&self) -> Result<(), CliError> {
        for flag in [AUTHORITY, IDENTITY[1], IDENTITY[2]] {
            if let Some(file) = self.get(flag) {
                std::fs::File::open(file).map_err(|error| CliError::new(format!("{flag} {file}: {error}")))?;
            }
        }
        Ok(())
    }

    /// Applies the flags to a kubeconfig cluster.
    fn cluster(&self, mut cluster: Cluster) -> Result<Cluster, CliError> {
        let (authority, believes_all) = (self.get(AUTHORITY), self.is_on(INSECURE));
        if authority.is_some() && believes_all == Some(true) {
            return Err(CliError::new(format!("{AUTHORITY} cannot be combined with {INSECURE}")));
        }
        if authority.is_some() || believes_all == Some(true) {
            // A CA file and inline CA data are mutually exclusive.
            cluster.certificate_authority_data = None;
            cluster.certificate_authority = authority.map(str::to_owned);
            cluster.insecure_skip_tls_verify = None;
        }
        cluster.insecure_skip_tls_verify = believes_all.or(cluster.insecure_skip_tls_verify);
        if let Some(server) = self.get(SERVER) {
            let is_checked = cluster.certificate_authority.is_some() || cluster.certificate_authority_data.is_some();
            let begin = match server.contains("://") {
                true => "",
                false if is_checked || cluster.insecure_skip_tls_verify == Some(true) => "https://",
                false => "http://",
            };
            let url = format!("{begin}{server}");
            if scheme(&url).is_none() {
                return Err(CliError::new(format!(
                    "{SERVER} {server}: expected an address such as https://192.0.2.1:6443"
                )));
            }
            cluster.server = Some(url);
            // The configured name belongs to a different server.
            cluster.tls_server_name = None;
        }
        cluster.tls_server_name = self.get(SERVER_NAME).map(str::to_owned).or(cluster.tls_server_name);
        Ok(cluster)
    }

    /// Configures impersonation.
    ///
    /// # Errors
    /// A group, UID or extra attribute is given without a user.
    pub fn impersonate(&self, config: &mut Config, user: Option<&str>, groups: &[String]) -> Result<(), CliError> {
        let extra = self.given.get(EXTRA).map(Vec::as_slice).unwrap_or_default();
        let Some(user) = user else {
            let without =
                [("--as-group", groups.is_empty()), (UID, self.get(UID).is_none()), (EXTRA, extra.is_empty())];
            return match without.iter().find(|(_, is_absent)| !is_absent) {
                Some((flag, _)) => Err(CliError::new(format!("{flag} requires --as USER"))),
                None => Ok(()),
            };
        };
        let mut known: HashMap<String, Vec<String>> = HashMap::new();
        for pair in extra {
            let (name, value) = pair
                .split_once('=')
                .filter(|(name, _)| !name.is_empty())
                .ok_or_else(|| CliError::new(format!("{EXTRA} {pair}: expected NAME=VALUE, such as scopes=view")))?;
            known.entry(name.to_owned()).or_default().push(value.to_owned());
        }
        config.auth_info.impersonate = Some(user.to_owned());
        config.auth_info.impersonate_groups = Some(groups.to_vec());
        config.auth_info.impersonate_uid = self.get(UID).map(str::to_owned);
        config.auth_info.impersonate_user_extra = Some(known);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use phalanx_local::kubeconfig;

    const FILE: &str = "
current-context: mine
clusters:
- {name: a, cluster: {server: 'https://a:1', certificate-authority-data: eA==, tls-server-name: a}}
- {name: b, cluster: {server: 'https://b:1'}}
users:
- {name: me, user: {client-certificate: me.crt, client-key: me.key}}
- {name: other, user: {token: t}}
contexts:
- {name: mine, context: {cluster: a, user: me, namespace: shop}}
";

    fn reach(flags: &str) -> Reach {
        let words = ["phalanx", "get"].into_iter().chain(flags.split_whitespace());
        let command = known_to(Command::new("phalanx").subcommand(Command::new("get")));
        Reach::of(&command.try_get_matches_from(words).expect(flags)).expect(flags)
    }

    /// Returns the cluster and user that these flags select.
    fn over(flags: &str) -> Result<(Value, Value), String> {
        let config = kubeconfig::parse(FILE).expect("a kubeconfig");
        let config = reach(flags).over(config, Path::new("file")).map_err(|error| error.to_string())?;
        let context = config.contexts.iter().find(|known| Some(&known.name) == config.current_context.as_ref());
        let context = context.and_then(|known| known.context.clone()).expect("a context");
        assert_eq!(context.namespace.as_deref(), Some("shop"));
        let cluster = config.clusters.iter().find(|known| known.name == context.cluster).expect("a cluster");
        let user = config.auth_infos.iter().find(|known| Some(&known.name) == context.user.as_ref());
        let json = |value: serde_json::Result<Value>| value.expect("JSON");
        Ok((
            json(serde_json::to_value(&cluster.cluster)),
            json(serde_json::to_value(user.and_then(|known| known.auth_info.as_ref()))),
        ))
    }

    #[test]
    fn tls_verification_follows_the_kubeconfig_unless_overridden() {
        let cluster = |flags: &str| over(flags).expect(flags).0;
        let data = "eA==";
        assert_eq!(cluster("-s h:2"), serde_json::json!({"server": "https://h:2", "certificate-authority-data": data}));
        assert_eq!(cluster("--cluster b")["server"], "https://b:1");
        assert_eq!(cluster("--cluster b -s h:2")["server"], "http://h:2");
        let all = cluster("--insecure-skip-tls-verify --tls-server-name n");
        let expected =
            serde_json::json!({"server": "https://a:1", "insecure-skip-tls-verify": true, "tls-server-name": "n"});
        assert_eq!(all, expected);
        assert_eq!(cluster("--certificate-authority ca")["certificate-authority-data"], Value::Null);
        assert!(over("--certificate-authority ca --insecure-skip-tls-verify").is_err());
        assert_eq!(over("--cluster c"), Err("file has no cluster \"c\"; available: a, b".to_owned()));
    }

    #[test]
    fn the_token_flag_replaces_other_credentials() {
        let user = |flags: &str| over(flags).expect(flags).1;
        assert_eq!(user("--token new"), serde_json::json!({"token": "new"}));
        assert_eq!(user("--user other"), serde_json::json!({"token": "t"}));
        assert_eq!(user("-s http://h:2"), Value::Null, "others could read it");
        for flags in ["-s HTTP://h:2 --token new", "--user nobody", "--client-key k", "-s ftp://h:2", "-s https://"] {
            assert!(over(flags).is_err(), "{flags}");
        }
        let missing =
            reach("--certificate-authority /nowhere/at/all").look_for_files().expect_err("missing").to_string();
        assert!(missing.starts_with("--certificate-authority /nowhere/at/all: "), "{missing}");
    }

    #[test]
    fn warnings_are_errors_when_requested() {
        let (strict, other) = (reach("--warnings-as-errors"), reach("--request-timeout 1m"));
        assert!(strict.check_warnings(Ok(())).is_ok());
        for reach in [&strict, &other] {
            let warnings = reach.warnings();
            assert!(warnings.is_new("soon gone") && !warnings.is_new("soon gone"), "told once, and counted once");
        }
        assert_eq!(strict.check_warnings(Ok(())).expect_err("warned").to_string(), "1 warning received");
        assert!(other.check_warnings(Ok(())).is_ok());
        assert_eq!((other.timeout(), strict.timeout()), (Some(Duration::from_secs(60)), None));
        assert_eq!(reach("--request-timeout 1ns").timeout(), Some(Duration::from_nanos(1)));
        assert_eq!(reach("--request-timeout 0s").timeout(), None);
    }
}
