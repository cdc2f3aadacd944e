//! The configuration file of a node: a YAML map from long flag names to values.
//!
//! There is no list of keys here. Settings become command-line arguments, and the flags' own definitions check them, so
//! a new flag of `server` or `agent` is a new key.
//!
//! ```yaml
//! listen: 10.0.0.1
//! tls-san: [api.example.org, 203.0.113.5]   # a repeatable flag
//! witness: false                            # a switch
//! ```

use std::collections::BTreeMap;
use std::error::Error as _;
use std::fmt;
use std::path::{Path, PathBuf};

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Args, Command, ValueHint};
use phalanx_cli_base::{CliError, Global};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::agent::AgentArgs;
use crate::server::ServerArgs;
use crate::service::{UNIT, UNIT_DIR_ENV};

/// The key of the node's directory.
pub const DIR: &str = "dir";
/// The key of the join token, which `install` never writes to a file of settings.
pub const JOIN: &str = "join";
/// The global flags that matter to a node.
const GLOBAL_KEYS: [&str; 2] = [DIR, "verbose"];
/// The Jaro similarity from which a key is suggested, as in clap.
const SIMILARITY_MIN: f64 = 0.7;
/// The highest count of a flag such as `-v`.
const COUNT_MAX: u64 = 8;

/// The command that runs a node. A witness is a server with the setting `witness`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// `phalanx server`.
    Server,
    /// `phalanx agent`.
    Agent,
}

impl Role {
    /// Returns the name of the command.
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Agent => "agent",
        }
    }

    /// Returns the role whose command has this name.
    pub fn named(name: &str) -> Option<Self> {
        [Self::Server, Self::Agent].into_iter().find(|role| role.name() == name)
    }

    /// Returns the command without the global flags.
    pub fn command(self) -> Command {
        match self {
            Self::Server => ServerArgs::augment_args(Command::new("server")),
            Self::Agent => AgentArgs::augment_args(Command::new("agent")),
        }
    }

    /// Returns the flags that can be settings.
    fn flags(self) -> Vec<Arg> {
        let own = self.command();
        let global = Global::augment_args(Command::new("phalanx"));
        let global = global.get_arguments().filter(|flag| GLOBAL_KEYS.contains(&key_of(flag)));
        let own = own.get_arguments().filter(|flag| !flag.is_hide_set() && !matches!(key_of(flag), "" | "config"));
        own.chain(global).cloned().collect()
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// A setting that a node would not accept.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{key}: {why}")]
#[non_exhaustive]
pub struct SettingError {
    /// The key in the file.
    pub key: String,
    /// What is wrong, and what to write instead.
    pub why: String,
}

/// The settings of a node. Deserializing checks nothing; [`Settings::arguments`] does.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Settings(BTreeMap<String, Value>);

impl Settings {
    /// Reads a configuration file. Relative paths in it are resolved against the file's directory.
    pub fn read(file: &Path) -> Result<Self, CliError> {
        let failed = |why: &dyn fmt::Display| CliError::new(format!("cannot read {}: {why}", file.display()));
        let text = phalanx_yaml::file(file).map_err(|error| failed(&error))?;
        let mut settings = Self::parse(&text).map_err(|error| failed(&error))?;
        settings.resolve_paths(std::path::absolute(file)?.parent().unwrap_or(Path::new("/")));
        Ok(settings)
    }

    /// Parses the text of a configuration file, which may be empty.
    pub fn parse(text: &str) -> Result<Self, phalanx_yaml::ReadError> {
        phalanx_yaml::read::<Option<Self>>(text).map(Option::unwrap_or_default)
    }

    /// Returns the settings that were typed on a command line, without defaults and environment variables.
    pub fn typed(role: Role, matches: &ArgMatches) -> Self {
        let typed = role.flags().into_iter().filter_map(|flag| {
            let id = flag.get_id().as_str();
            if matches.value_source(id) != Some(ValueSource::CommandLine) {
                return None;
            }
            let mut values = matches.get_raw(id).into_iter().flatten().map(|raw| Value::from(raw.to_string_lossy()));
            let value = match flag.get_action() {
                ArgAction::SetTrue => Value::Bool(true),
                ArgAction::Count => matches.get_count(id).into(),
                ArgAction::Append => values.collect(),
                _ => values.next()?,
            };
            Some((key_of(&flag).to_owned(), value))
        });
        Self(typed.collect())
    }

    /// Returns the value of a key.
    pub fn get(&self, key: &str) -> Option<&Value> {
        self.0.get(key).filter(|value| !value.is_null())
    }

    /// Returns the value of a key, if it is a string.
    pub fn text(&self, key: &str) -> Option<&str> {
        self.get(key)?.as_str()
    }

    /// Returns whether a switch is on.
    pub fn is_on(&self, key: &str) -> bool {
        self.get(key).is_some_and(|value| value == true || value == "true")
    }

    /// Returns the keys in alphabetical order.
    pub fn keys(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    /// Sets a key.
    pub fn set(&mut self, key: &str, value: impl Into<Value>) {
        self.0.insert(key.to_owned(), value.into());
    }

    /// Removes a key, and returns its value.
    pub fn remove(&mut self, key: &str) -> Option<Value> {
        self.0.remove(key)
    }

    /// Returns these settings with those of `over` in place of the same keys. Lists are replaced, not joined.
    #[must_use]
    pub fn merged(mut self, over: &Self) -> Self {
        self.0.extend(over.0.clone());
        self
    }

    /// Returns these settings without the keys that only servers take.
    #[must_use]
    pub fn for_agent(mut self) -> Self {
        self.0.retain(|key, _| !is_for_servers_only(key));
        self
    }

    /// Returns these settings with `witness`, and without the keys that a witness rejects.
    #[must_use]
    pub fn for_witness(mut self) -> Self {
        let command = Role::Server.command();
        self.0.retain(|key, value| {
            let Some(flag) = command.get_arguments().find(|flag| key_of(flag) == key) else { return true };
            let line = ["server".to_owned(), "--witness".to_owned()].into_iter();
            let parsed = command.clone().try_get_matches_from(line.chain(words(flag, value).unwrap_or_default()));
            !parsed.is_err_and(|error| error.kind() == ErrorKind::ArgumentConflict)
        });
        self.set("witness", true);
        self
    }

    /// Makes the relative paths among the values absolute.
    pub fn resolve_paths(&mut self, base: &Path) {
        for flag in Role::Server.flags().iter().filter(|flag| flag.get_value_hint() == ValueHint::AnyPath) {
            if let Some(Value::String(path)) = self.0.get_mut(key_of(flag))
                && !path.is_empty()
            {
                *path = base.join(&*path).components().collect::<PathBuf>().to_string_lossy().into_owned();
            }
        }
    }

    /// Checks the settings, and returns them as arguments of the form `--key=value`.
    ///
    /// # Errors
    /// A key is unknown or not for this role, a value is invalid, or two keys conflict.
    pub fn arguments(&self, role: Role) -> Result<Vec<String>, SettingError> {
        let flags = role.flags();
        let command = Global::augment_args(role.command()).no_binary_name(true);
        let mut all = Vec::new();
        for (key, value) in &self.0 {
            let refused = |why| SettingError { key: key.clone(), why };
            let flag = flags.iter().find(|flag| key_of(flag) == key).ok_or_else(|| refused(unknown(key, role)))?;
            all.extend(words(flag, value).map_err(refused)?);
            // After each key, so that an error belongs to it.
            match command.clone().try_get_matches_from(&all) {
                Err(error) if error.kind() != ErrorKind::MissingRequiredArgument => {
                    return Err(refused(explain(&error)));
                }
                _ => {}
            }
        }
        Ok(all)
    }

    /// Returns the text of a configuration file.
    pub fn to_yaml(&self) -> String {
        // JSON values are YAML, and their quotes keep `off` and `010` strings.
        let lines: String = self.0.iter().map(|(key, value)| format!("{key}: {value}\n")).collect();
        format!("# The keys are the flags of `phalanx server` or `agent`. `phalanx install` applies changes.\n{lines}")
    }
}

/// Returns whether servers take this key and agents do not.
pub fn is_for_servers_only(key: &str) -> bool {
    let takes = |role: Role| role.flags().iter().any(|flag| key_of(flag) == key);
    takes(Role::Server) && !takes(Role::Agent)
}

/// Returns the arguments that `--config` adds to the program's command line. Flags and their environment variables win.
pub fn added_arguments(program: &ArgMatches) -> Result<Vec<String>, CliError> {
    let Some((command, matches)) = program.subcommand() else { return Ok(Vec::new()) };
    let Some(role) = Role::named(command) else { return Ok(Vec::new()) };
    let Some(file) = matches.get_one::<PathBuf>("config") else { return Ok(Vec::new()) };
    let mut settings = Settings::read(file)?;
    let refused = |error: SettingError| CliError::new(format!("{}: {error}", file.display()));
    if let Ok(dir) = std::env::var(UNIT_DIR_ENV) {
        keep_directory(&mut settings, &dir).map_err(refused)?;
    }
    for flag in role.flags() {
        if matches.value_source(flag.get_id().as_str()).is_some_and(|source| source != ValueSource::DefaultValue) {
            settings.remove(key_of(&flag));
        }
    }
    settings.arguments(role).map_err(refused)
}

/// Keeps an installed node in the directory of its unit. In any other, a server would create a new cluster.
fn keep_directory(settings: &mut Settings, dir: &str) -> Result<(), SettingError> {
    if settings.text(DIR).is_some_and(|given| Path::new(given) != Path::new(dir)) {
        let why = format!("{UNIT} expects {dir}; after you have moved the node's directory, run `phalanx install`");
        return Err(SettingError { key: DIR.to_owned(), why });
    }
    settings.set(DIR, dir);
    Ok(())
}

fn key_of(flag: &Arg) -> &str {
    flag.get_long().unwrap_or_default()
}

/// Converts one setting to arguments.
fn words(flag: &Arg, value: &Value) -> Result<Vec<String>, String> {
    let key = key_of(flag);
    let items: Vec<String> = match (flag.get_action(), value) {
        (_, Value::Null) => return Ok(Vec::new()),
        (ArgAction::SetTrue, _) if value == true || value == "true" => return Ok(vec![format!("--{key}")]),
        (ArgAction::SetTrue, _) if value == false || value == "false" => return Ok(Vec::new()),
        (ArgAction::SetTrue, _) => return Err("this must be true or false".to_owned()),
        (ArgAction::Count, _) => {
            let count = value.as_u64().or(value.as_bool().map(u64::from)).ok_or("this must be a whole number")?;
            return Ok((0..count.min(COUNT_MAX)).map(|_| format!("--{key}")).collect());
        }
        // YAML reads an unquoted `off` as false. For free text such as a name, it may also have been `no`.
        (_, Value::Bool(is_on)) => {
            let alone = Command::new("phalanx")
                .no_binary_name(true)
                .arg(Arg::new("value").value_parser(flag.get_value_parser().clone()));
            let takes = |word: &str| alone.clone().try_get_matches_from([word]).is_ok();
            let spellings = if *is_on { ["true", "on"] } else { ["false", "off"] };
            match spellings.map(takes) {
                [true, true] => return Err("YAML reads this value as true or false; put it in quotes".to_owned()),
                [false, true] => vec![spellings[1].to_owned()],
                _ => vec![spellings[0].to_owned()],
            }
        }
        (_, Value::Array(items)) => items.iter().map(scalar).collect::<Result<_, _>>()?,
        (_, Value::Object(pairs)) => {
            let pairs = pairs.iter().map(|(name, value)| scalar(value).map(|value| format!("{name}={value}")));
            pairs.collect::<Result<_, _>>()?
        }
        _ => vec![scalar(value)?],
    };
    Ok(match flag.get_action() {
        ArgAction::Append => items.iter().map(|item| format!("--{key}={item}")).collect(),
        _ => vec![format!("--{key}={}", items.join(","))],
    })
}

fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Number(number) if !number.is_f64() => Ok(number.to_string()),
        // `1.10` and `yes` have lost their spelling.
        Value::Number(_) | Value::Bool(_) => Err(format!("YAML reads a value as {value}; put it in quotes")),
        _ => Err("this must be a string, a number or a list of them".to_owned()),
    }
}

fn unknown(key: &str, role: Role) -> String {
    if is_for_servers_only(key) {
        return "only servers take this setting".to_owned();
    }
    let flags = role.flags();
    let wanted = key.trim_start_matches('-').to_lowercase();
    let rated = flags.iter().map(|flag| (strsim::jaro(&wanted, key_of(flag)), key_of(flag)));
    match rated.filter(|(rate, _)| *rate > SIMILARITY_MIN).max_by(|a, b| a.0.total_cmp(&b.0)) {
        Some((_, similar)) => format!("unknown setting; did you mean {similar}?"),
        None => format!("unknown setting; the keys are the flags of `phalanx {role} --help`"),
    }
}

/// Rewords clap's error for somebody who has written a file.
fn explain(error: &clap::Error) -> String {
    let context = |kind| error.get(kind).map(ContextValue::to_string).unwrap_or_default();
    let value = context(ContextKind::InvalidValue);
    match (error.kind(), error.source()) {
        (ErrorKind::ArgumentConflict, _) => {
            let both = format!("{} {}", context(ContextKind::InvalidArg), context(ContextKind::PriorArg));
            let mut keys: Vec<&str> = both.split([' ', ',']).filter_map(|word| word.strip_prefix("--")).collect();
            keys.sort_unstable();
            format!("{} cannot be combined", keys.join(" and "))
        }
        (_, Some(why)) => format!("invalid value {value:?}: {why}"),
        _ if value.is_empty() => "the value is empty".to_owned(),
        _ => format!("invalid value {value:?}; valid values: {}", context(ContextKind::ValidValue)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn arguments(role: Role, text: &str) -> Result<String, String> {
        let arguments = Settings::parse(text).expect(text).arguments(role);
        arguments.map(|words| words.join(" ")).map_err(|error| error.to_string())
    }

    #[test]
    fn settings_become_arguments() {
        for (text, expected) in [
            ("# nothing\n", ""),
            ("name:\nwitness: false", ""),
            ("witness: true\nround-trip: 20", "--round-trip=20 --witness"),
            ("tls-san: [a.example, 192.0.2.1]", "--tls-san=a.example --tls-san=192.0.2.1"),
            ("tls-san: a.example", "--tls-san=a.example"),
            ("ingress-ports: [8080, 8443]", "--ingress-ports=8080,8443"),
            ("ingress-ports: off\nkubelet-port: off", "--ingress-ports=off --kubelet-port=off"),
            ("eviction-minimum-reclaim: {memory.available: 1Gi}", "--eviction-minimum-reclaim=memory.available=1Gi"),
            ("dir: /a b\nverbose: 2", "--dir=/a b --verbose --verbose"),
        ] {
            assert_eq!(arguments(Role::Server, text).as_deref(), Ok(expected));
            let settings = Settings::parse(text).expect(text);
            assert_eq!(Settings::parse(&settings.to_yaml()), Ok(settings));
        }
    }

    #[test]
    fn an_error_names_the_key_and_the_remedy() {
        for (role, text, expected) in [
            (Role::Server, "tlsSan: a", "tlsSan: unknown setting; did you mean tls-san?"),
            (Role::Server, "xyz: 1", "xyz: unknown setting; the keys are"),
            (Role::Server, "config: a", "config: unknown setting"),
            (Role::Server, "own-session: true", "own-session: unknown setting"),
            (Role::Agent, "api: 192.0.2.1", "api: only servers take this setting"),
            (Role::Agent, "listen: here", "listen: invalid value \"here\": expected an IP address"),
            (Role::Agent, "runtime: docker", "runtime: invalid value \"docker\"; valid values: auto"),
            (Role::Server, "witness: 3", "witness: this must be true or false"),
            (Role::Server, "witness: true\napi: 192.0.2.1", "witness: api and witness cannot be combined"),
            (Role::Agent, "name: 1.10", "name: YAML reads a value as 1.1; put it in quotes"),
        ] {
            let why = arguments(role, text).expect_err(text);
            assert!(why.starts_with(expected), "{why}");
        }
        assert_ne!(arguments(Role::Agent, "name: no").as_deref(), Ok("--name=off"));
    }

    #[test]
    fn editing_the_file_does_not_move_an_installed_node() {
        for (text, is_accepted) in [("name: a", true), ("dir: /srv/p/", true), ("dir: /srv/q", false)] {
            let mut settings = Settings::parse(text).expect(text);
            assert_eq!(keep_directory(&mut settings, "/srv/p").is_ok(), is_accepted, "{text}");
            assert_eq!(settings.text(DIR) == Some("/srv/p"), is_accepted, "{text}");
        }
    }

    #[test]
    fn agents_and_witnesses_drop_what_they_do_not_take() {
        let all = Settings::parse("api: 192.0.2.1\nround-trip: 20\nname: a").expect("settings");
        assert_eq!(all.clone().for_agent().keys().collect::<Vec<_>>(), ["name"]);
        assert_eq!(all.for_witness().keys().collect::<Vec<_>>(), ["name", "round-trip", "witness"]);
    }

    #[test]
    fn the_command_line_wins_and_paths_are_relative_to_the_file() {
        let place = tempfile::tempdir().expect("a directory");
        let file = place.path().join("config.yaml");
        std::fs::write(&file, "\u{feff}dir: ./state\r\nname: a\r\ntls-san: [x]\r\ncni: /etc/cni\r\n").expect("written");
        let command = Global::augment_args(Command::new("phalanx")).subcommand(Role::Server.command());
        let file = file.to_str().expect("UTF-8");
        let line = ["phalanx", "-v", "server", "--name", "b", "--tls-san", "y,z", "--config", file];
        let matches = command.get_matches_from(line);
        let added = added_arguments(&matches).expect("arguments");
        assert_eq!(added, ["--cni=/etc/cni".to_owned(), format!("--dir={}/state", place.path().display())]);
        let typed = Settings::parse("name: b\ntls-san: ['y', z]\nverbose: 1").expect("settings");
        assert_eq!(Settings::typed(Role::Server, matches.subcommand().expect("a command").1), typed);
    }
}
