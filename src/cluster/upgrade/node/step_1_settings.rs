//! Stores the five settings that were the defaults of nodes from before 0.1.10.
//!
//! Up to 0.1.12, a node wrote a setting's file only when it was off. In 0.1.12, a missing file means on if `generation.json`
//! has 0, and otherwise off. Without `generation.json`, it derives that number from the directory, as this step does.

use phalanx_local::layout::{self, LayoutError, NodeDir, entries};
use phalanx_local::stored_settings::{ALL, PROCESS_FALLBACK, PROCESS_RUNTIME, StoredSetting};
use serde_json::Value;

use super::{Files, has_run};

pub(super) fn files(dir: &NodeDir) -> Result<Files, LayoutError> {
    let generation: Option<u32> = layout::load(&dir.0.join(entries::GENERATION))?;
    let mut files: Files = match generation {
        Some(0) => ALL.iter().map(|setting| file(setting, true)).collect(),
        None if has_run(dir) => ALL.iter().map(|setting| file(setting, was_on(dir, setting))).collect(),
        // An embedded member's volumes would move if it got `volume-directory.json`.
        _ => Files::new(),
    };

    // Last, because from then on a missing file means off.
    files.push((entries::GENERATION, Value::from(1)));
    Ok(files)
}

fn file(setting: &StoredSetting, is_on: bool) -> (&'static str, Value) {
    (setting.file, Value::Bool(is_on == setting.on))
}

/// Whether a setting is on for a node that has run without a generation.
fn was_on(dir: &NodeDir, setting: &StoredSetting) -> bool {
    if matches!(setting.load(dir), Ok(Some(false))) {
        false
    } else if *setting == PROCESS_FALLBACK {
        // A node that has isolated pods must never fall back, and `uninstall` has deleted the evidence.
        dir.agent().exists()
    } else if *setting == PROCESS_RUNTIME && dir.is_of_local_cluster() {
        // The nodes of `up` never wrote this file, so only the others show their age.
        ALL.iter().any(|other| other != setting && was_on(dir, other))
    } else {
        true
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use phalanx_local::stored_settings::{INGRESS_ADDRESSES, POD_CLIENTS, VOLUME_DIRECTORY};
    use tempfile::TempDir;

    use super::*;
    use crate::node::run;
    use crate::older::must_look_for_older;

    fn is_older_directory(dir: &NodeDir) -> bool {
        must_look_for_older(dir, phalanx_security::TokenRole::Agent)
    }

    fn node(files: &[&str]) -> (TempDir, NodeDir) {
        let place = tempfile::tempdir().unwrap();
        let dir = NodeDir(place.path().join("nodes/n1"));
        fs::create_dir_all(&dir.0).unwrap();

        for file in files {
            let (name, content) = file.split_once('=').unwrap_or((file, ""));
            fs::write(dir.0.join(name), content).unwrap();
        }
        (place, dir)
    }

    /// Starts the node, and returns the settings that are on.
    fn start(dir: &NodeDir) -> Vec<StoredSetting> {
        run(dir).unwrap();
        fs::write(dir.node_file(), "").unwrap();
        fs::write(dir.agent(), "").unwrap();

        ALL.into_iter().filter(|setting| setting.load(dir).unwrap() == Some(true)).collect()
    }

    #[test]
    fn a_node_keeps_its_values_also_when_it_is_reinstalled() {
        for (files, on) in [
            (&[][..], &[][..]),
            (&["node.json", "agent"][..], &ALL[..]),
            (&["node.json", "agent", "process-runtime.json=false", "volume-directory.json=true"][..], &ALL[1..4]),
        ] {
            let (_place, dir) = node(files);
            assert_eq!(is_older_directory(&dir), !files.is_empty());
            assert_eq!(start(&dir), on, "{files:?}");
            assert!(!is_older_directory(&dir));

            fs::remove_file(dir.agent()).unwrap();
            assert_eq!(start(&dir), on, "{files:?}");
        }
    }

    #[test]
    fn a_node_that_an_earlier_version_uninstalled_loses_only_the_fallback() {
        for files in [&["node.json"][..], &["node.json", "store", "kubeconfig"][..]] {
            let (_place, dir) = node(files);
            assert_eq!(start(&dir), [PROCESS_RUNTIME, POD_CLIENTS, INGRESS_ADDRESSES, VOLUME_DIRECTORY]);
        }
    }

    #[test]
    fn a_node_of_up_with_all_other_files_has_no_setting_on() {
        for (is_of_up, on) in [(true, &[][..]), (false, &[PROCESS_RUNTIME][..])] {
            let (place, dir) = node(&["node.json", "agent"]);
            for setting in &ALL[1..] {
                setting.turn_off(&dir).unwrap();
            }
            if is_of_up {
                fs::write(place.path().join("cluster.json"), "").unwrap();
            }

            assert_eq!(start(&dir), on);
        }
    }

    #[test]
    fn a_node_that_never_ran_is_new_also_for_the_last_release() {
        for files in [&["node.json", "store"][..], &["generation.json=0", "pod-clients.json=true", "kubeconfig"][..]] {
            let (_place, dir) = node(files);
            assert!(start(&dir).is_empty(), "{files:?}");
            assert_eq!(fs::read_to_string(dir.0.join("generation.json")).unwrap().trim(), "1");
            assert!(!dir.0.join("volume-directory.json").exists());
        }
    }

    #[test]
    fn a_stored_generation_is_read_and_a_damaged_one_is_refused() {
        for (record, on) in [("generation.json=0\n", 5), ("generation.json=1\n", 0), ("generation.json=7\n", 0)] {
            let (_place, dir) = node(&["node.json", "agent", record]);
            assert_eq!(start(&dir).len(), on, "{record}");
        }

        let (_place, dir) = node(&["node.json", "generation.json=old"]);
        assert!(run(&dir).unwrap_err().to_string().contains("remove this file"));
    }

    #[test]
    fn values_that_cannot_be_written_apply_and_are_written_later() {
        const PATH_BYTES_MAX: usize = 4095;
        let (place, dir) = node(&["node.json", "agent"]);

        // Even root cannot write there, because the paths of temporary files are too long.
        let length = PATH_BYTES_MAX - "/ingress-addresses.json".len();
        let mut deep = place.path().to_owned();
        while deep.as_os_str().len() + 1 < length {
            let missing = length - deep.as_os_str().len() - 1;
            deep.push("d".repeat(missing.min(200)));
        }
        fs::create_dir_all(&deep).unwrap();
        fs::rename(&dir.0, &deep).unwrap();

        let unsaved = run(&NodeDir(deep.clone())).unwrap();
        for setting in ALL {
            assert_eq!(unsaved.get(setting.file), Some(&Value::Bool(setting.on)), "{}", setting.file);
        }

        fs::rename(&deep, &dir.0).unwrap();
        assert!(is_older_directory(&dir));
        assert_eq!(start(&dir), ALL);
    }
}
