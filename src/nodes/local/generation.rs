//! A node's age, and the defaults that depend on it.
//!
//! A node keeps the defaults of the version that created it, each until it is started with that default's flag. Its
//! generation is recorded once, and lasts as long as its identity. Generation 1 began with 0.1.10.
//!
//! To change a default for new nodes only, raise [`Generation::CURRENT`] and add a [`ChangedDefault`].

use serde::{Deserialize, Serialize};

use crate::layout::{self, LayoutError, NodeDir, entries};

/// A default that older nodes do not have.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangedDefault {
    /// What a node does while it keeps the old default.
    pub effect: &'static str,
    /// The flag that ends the old default for good.
    pub flag: &'static str,
    /// The first generation whose nodes all have the new default.
    since: Generation,
    /// The file and the value which show that a node has the new default. Versions up to 0.1.11 know only these.
    record: (&'static str, bool),
}

pub const PROCESS_RUNTIME: ChangedDefault = ChangedDefault {
    effect: "pods may select the runtime process, which does not isolate them",
    flag: "--allow-process-runtime=false",
    since: Generation(1),
    record: (entries::PROCESS_RUNTIME, false),
};

pub const PROCESS_FALLBACK: ChangedDefault = ChangedDefault {
    effect: "pods with images run as plain processes while they cannot be isolated",
    flag: "--no-process-fallback",
    since: Generation(1),
    record: (entries::PROCESS_FALLBACK, false),
};

pub const POD_CLIENTS: ChangedDefault = ChangedDefault {
    effect: "any host may connect to pods and cluster IPs, and not only the networks in --pod-clients",
    flag: "--pod-clients none",
    since: Generation(1),
    record: (entries::POD_CLIENTS, false),
};

pub const INGRESS_ADDRESSES: ChangedDefault = ChangedDefault {
    effect: "Ingresses are served only at the node's own address",
    flag: "--ingress-addresses 0.0.0.0,::",
    since: Generation(1),
    record: (entries::INGRESS_ADDRESSES, false),
};

pub const VOLUME_DIRECTORY: ChangedDefault = ChangedDefault {
    effect: "new volumes are created in /var/lib/phalanx/volumes, outside the node's directory",
    flag: "--own-volume-directory",
    since: Generation(1),
    record: (entries::VOLUME_DIRECTORY, true),
};

/// The defaults that changed before generations were recorded.
const UNVERSIONED: [ChangedDefault; 5] =
    [PROCESS_RUNTIME, PROCESS_FALLBACK, POD_CLIENTS, INGRESS_ADDRESSES, VOLUME_DIRECTORY];

impl ChangedDefault {
    /// Whether the node has the new default according to its record, if it has a record.
    pub fn is_adopted(&self, dir: &NodeDir) -> Result<Option<bool>, LayoutError> {
        let (file, adopted) = self.record;
        let recorded: Option<bool> = layout::load(&dir.0.join(file))?;
        Ok(recorded.map(|recorded| recorded == adopted))
    }

    /// Gives the node the new default for good.
    pub fn adopt(&self, dir: &NodeDir) -> Result<(), LayoutError> {
        let (file, adopted) = self.record;
        layout::save(&dir.0.join(file), &adopted)
    }
}

/// The set of defaults with which a node was created.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Generation(u32);

impl Generation {
    /// The generation of the nodes that this version creates.
    pub const CURRENT: Self = Self(1);

    /// Returns the generation of a starting node. A first start calls it before it saves the node's identity.
    pub fn at_start(dir: &NodeDir) -> Result<Self, LayoutError> {
        // Earlier versions leave the record behind when they delete a node.
        if !dir.node_file().exists() && !dir.agent().exists() {
            return Self::CURRENT.save(dir);
        }

        Self::load_or_record(dir)
    }

    /// Returns the recorded generation, after recording it if the directory has none.
    pub fn load_or_record(dir: &NodeDir) -> Result<Self, LayoutError> {
        if let Some(recorded) = layout::load(&dir.0.join(entries::GENERATION))? {
            return Ok(recorded);
        }

        if !has_run(dir) {
            return Self::CURRENT.save(dir);
        }

        // A node that has isolated pods must never fall back, and `uninstall` has deleted the evidence.
        if !dir.agent().exists() {
            PROCESS_FALLBACK.adopt(dir)?;
        }

        // The nodes of `up` always offer `process`, and have no record of that.
        let is_exempt = |default: &ChangedDefault| *default == PROCESS_RUNTIME && dir.is_of_local_cluster();
        let has_all = UNVERSIONED.iter().all(|one| is_exempt(one) || matches!(one.is_adopted(dir), Ok(Some(true))));
        let generation = if has_all { Self(1) } else { Self(0) };

        // An upgraded node must start on a full disk. Its next start comes to the same result.
        if let Err(error) = generation.save(dir) {
            tracing::warn!(%error, "cannot record the node's generation");
        }
        Ok(generation)
    }

    /// Checks that a start could read the records of the generation and its defaults.
    pub fn check_records(dir: &NodeDir) -> Result<(), LayoutError> {
        layout::load::<Self>(&dir.0.join(entries::GENERATION))?;
        UNVERSIONED.iter().try_for_each(|default| default.is_adopted(dir).map(drop))
    }

    /// Returns whether the node keeps the old default. `ends` is whether this start has the flag.
    pub fn keeps(self, dir: &NodeDir, default: &ChangedDefault, ends: bool) -> Result<bool, LayoutError> {
        let recorded = default.is_adopted(dir)?;
        let is_adopted = ends || recorded.unwrap_or(self >= default.since);

        if is_adopted && recorded != Some(true) {
            default.adopt(dir)?;
        }
        Ok(!is_adopted)
    }

    /// The number that `status` reports.
    pub fn number(self) -> u32 {
        self.0
    }

    fn save(self, dir: &NodeDir) -> Result<Self, LayoutError> {
        layout::save(&dir.0.join(entries::GENERATION), &self)?;
        Ok(self)
    }
}

/// Whether a node has run in a directory without a generation. A server has its identity earlier than that: after a
/// restore, or after a join that could not reach the others.
fn has_run(dir: &NodeDir) -> bool {
    let is_unstarted_server = dir.store().exists() && !dir.0.join(entries::KUBECONFIG).exists();
    dir.agent().exists() || (dir.node_file().exists() && !is_unstarted_server)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use tempfile::TempDir;

    use super::*;

    fn node(files: &[&str]) -> (TempDir, NodeDir) {
        let place = tempfile::tempdir().unwrap();
        for file in files {
            let (name, content) = file.split_once('=').unwrap_or((file, ""));
            fs::write(place.path().join(name), content).unwrap();
        }

        let dir = NodeDir(place.path().into());
        (place, dir)
    }

    /// Starts the node without flags, and returns the old defaults that it keeps.
    fn start(dir: &NodeDir) -> Vec<ChangedDefault> {
        let generation = Generation::at_start(dir).unwrap();
        fs::write(dir.node_file(), "").unwrap();
        fs::write(dir.agent(), "").unwrap();

        UNVERSIONED.into_iter().filter(|default| generation.keeps(dir, default, false).unwrap()).collect()
    }

    #[test]
    fn a_reinstalled_node_has_the_defaults_that_it_had() {
        for (files, kept) in [
            (&[][..], &[][..]),
            (&["node.json", "agent"][..], &UNVERSIONED[..]),
            (
                &["node.json", "agent", "process-runtime.json=false", "volume-directory.json=true"][..],
                &UNVERSIONED[1..4],
            ),
        ] {
            let (_place, dir) = node(files);
            assert_eq!(start(&dir), kept, "{files:?}");

            fs::remove_file(dir.agent()).unwrap();
            assert_eq!(start(&dir), kept, "{files:?}");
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
    fn a_node_with_all_records_is_of_generation_one() {
        let (_place, dir) = node(&["node.json", "agent"]);
        for default in UNVERSIONED {
            default.adopt(&dir).unwrap();
        }

        assert_eq!(Generation::at_start(&dir).unwrap(), Generation(1));
    }

    #[test]
    fn a_node_that_never_ran_is_new() {
        for files in [&["node.json", "store"][..], &["generation.json=0", "kubeconfig"][..]] {
            let (_place, dir) = node(files);
            assert!(start(&dir).is_empty(), "{files:?}");
            assert_eq!(fs::read_to_string(dir.0.join("generation.json")).unwrap().trim(), "1");
        }
    }

    #[test]
    fn a_stored_generation_is_read_and_a_damaged_one_is_refused() {
        for (record, kept) in [("generation.json=0\n", 5), ("generation.json=1\n", 0), ("generation.json=7\n", 0)] {
            let (_place, dir) = node(&["node.json", "agent", record]);
            assert_eq!(start(&dir).len(), kept, "{record}");
        }

        let (_place, dir) = node(&["node.json", "generation.json=old"]);
        assert!(Generation::at_start(&dir).unwrap_err().to_string().contains("remove this file"));
    }
}
