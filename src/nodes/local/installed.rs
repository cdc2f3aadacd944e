//! Finds the node that `phalanx install` has set up on this machine.

use std::path::{Path, PathBuf};

use serde::Deserialize;

/// The installed node's settings. Only root can read them.
pub const CONFIG_FILE: &str = "/etc/phalanx/config.yaml";
/// The installed node's directory, unless its settings name another.
pub const NODE_DIR: &str = "/var/lib/phalanx";

/// Returns the installed node's directory, or `None` if there is none or this user may not read its settings.
pub fn directory() -> Option<PathBuf> {
    directory_in(Path::new(CONFIG_FILE))
}

fn directory_in(config: &Path) -> Option<PathBuf> {
    #[derive(Deserialize)]
    struct Settings {
        dir: Option<PathBuf>,
    }
    let settings = phalanx_yaml::read::<Option<Settings>>(&phalanx_yaml::file(config).ok()?).ok()?;
    Some(config.parent()?.join(settings.and_then(|settings| settings.dir).unwrap_or_else(|| NODE_DIR.into())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_configuration_file_makes_a_machine_installed() {
        let place = tempfile::tempdir().expect("a directory");
        let config = place.path().join("config.yaml");
        assert_eq!(directory_in(&config), None);
        for (text, dir) in [("name: a", NODE_DIR.into()), ("dir: /a", "/a".into()), ("dir: a", place.path().join("a"))]
        {
            std::fs::write(&config, text).expect("written");
            assert_eq!(directory_in(&config), Some(dir));
        }
    }
}
