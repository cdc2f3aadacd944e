//! Reads what is installed on this machine, whether Phalanx or a person wrote the unit.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use clap::Args;
use phalanx_cli_base::{CliError, Global};

use crate::config::{DIR, Role, Settings};
use crate::service::{self, CONFIG_FILE, HEADER, UNIT_FILE};

/// The node that the unit runs.
#[derive(Debug)]
pub(crate) struct Installed {
    pub role: Role,
    pub binary: PathBuf,
    /// The unit's configuration file.
    config: Option<PathBuf>,
    /// The unit's flags.
    flags: Settings,
    /// The unit's text, if a person wrote it.
    pub handwritten: Option<String>,
}

impl Installed {
    /// Reads the unit, if there is one.
    pub(crate) fn find() -> Result<Option<Self>, CliError> {
        let unit = match std::fs::read_to_string(UNIT_FILE) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            read => read.map_err(|error| CliError::new(format!("cannot read {UNIT_FILE}: {error}")))?,
        };
        Self::of_unit(&unit).map(Some).map_err(|why| {
            CliError::new(format!(
                "cannot take over {UNIT_FILE}: {why}; move it away, and run `phalanx install` with its flags and --dir"
            ))
        })
    }

    fn of_unit(unit: &str) -> Result<Self, &'static str> {
        let words = service::command_of(unit).ok_or("its ExecStart is missing or has variables")?;
        let role = words.get(1).and_then(|word| Role::named(word)).ok_or("it runs neither a server nor an agent")?;
        let matches = Global::augment_args(role.command()).try_get_matches_from(&words[1..]);
        let matches = matches.map_err(|_| "this version does not accept its flags")?;
        let (config, mut flags) = (matches.get_one::<PathBuf>("config").cloned(), Settings::typed(role, &matches));
        if config.is_none() && flags.text(DIR).is_none_or(|dir| !dir.starts_with('/')) {
            return Err("it has no absolute --dir");
        }
        if unit.lines().any(|line| line.trim().strip_prefix("User=").is_some_and(|user| user != "root")) {
            return Err("it does not run as root");
        }
        flags.resolve_paths(Path::new("/"));
        let handwritten = (!unit.starts_with(HEADER)).then(|| unit.to_owned());
        Ok(Self { role, binary: PathBuf::from(&words[0]), config, flags, handwritten })
    }
}

/// Returns the settings of the installed node. Without a unit, they are those of a prepared configuration file.
pub(crate) fn settings(installed: Option<&Installed>) -> Result<Settings, CliError> {
    let file = installed.and_then(|installed| installed.config.as_deref()).unwrap_or(Path::new(CONFIG_FILE));
    let stored = if file.exists() { Settings::read(file)? } else { Settings::default() };
    Ok(match installed {
        Some(installed) => stored.merged(&installed.flags),
        None => stored,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handwritten_unit_is_taken_over_only_if_its_node_is_known() {
        let unit = "[Service]\nExecStart=/opt/phalanx server --dir /srv/p/ --tls-san a,b\nKillMode=process\n";
        let found = Installed::of_unit(unit).expect("understood");
        assert_eq!((found.role, found.binary.to_str()), (Role::Server, Some("/opt/phalanx")));
        assert_eq!(Ok(found.flags), Settings::parse("dir: /srv/p\ntls-san: [a, b]"));
        assert!(found.handwritten.is_some());
        for unit in ["", "ExecStart=/p agent", "ExecStart=/p up --dir /d", "User=u\nExecStart=/p agent --dir /d"] {
            Installed::of_unit(unit).expect_err(unit);
        }
        let own = service::files(Role::Agent, Path::new("/p"), &Settings::default()).expect("files");
        assert_eq!(Installed::of_unit(&own[1].text).expect("understood").handwritten, None);
    }
}
