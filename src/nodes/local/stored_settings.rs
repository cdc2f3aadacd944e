//! The settings that a node stores in its directory, each in a file with a boolean.
//!
//! A setting without a file is off. A start with its flag turns it off for good.

use crate::layout::{self, LayoutError, NodeDir, entries};

/// A stored setting.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StoredSetting {
    /// The entry of the node's directory.
    pub file: &'static str,
    /// The content of that file while the setting is on.
    pub on: bool,
    /// What the node does while the setting is on.
    pub effect: &'static str,
    /// The flag that turns it off.
    pub flag: &'static str,
}

pub const PROCESS_RUNTIME: StoredSetting = StoredSetting {
    file: entries::PROCESS_RUNTIME,
    on: true,
    effect: "pods may select the runtime process, which does not isolate them",
    flag: "--allow-process-runtime=false",
};

pub const PROCESS_FALLBACK: StoredSetting = StoredSetting {
    file: entries::PROCESS_FALLBACK,
    on: true,
    effect: "pods with images run as plain processes while they cannot be isolated",
    flag: "--no-process-fallback",
};

pub const POD_CLIENTS: StoredSetting = StoredSetting {
    file: entries::POD_CLIENTS,
    on: true,
    effect: "any host may connect to pods and cluster IPs, and not only the networks in --pod-clients",
    flag: "--pod-clients none",
};

pub const INGRESS_ADDRESSES: StoredSetting = StoredSetting {
    file: entries::INGRESS_ADDRESSES,
    on: true,
    effect: "Ingresses are served only at the node's own address",
    flag: "--ingress-addresses 0.0.0.0,::",
};

pub const VOLUME_DIRECTORY: StoredSetting = StoredSetting {
    file: entries::VOLUME_DIRECTORY,
    on: false,
    effect: "new volumes are created in /var/lib/phalanx/volumes, outside the node's directory",
    flag: "--own-volume-directory",
};

pub const ALL: [StoredSetting; 5] =
    [PROCESS_RUNTIME, PROCESS_FALLBACK, POD_CLIENTS, INGRESS_ADDRESSES, VOLUME_DIRECTORY];

impl StoredSetting {
    /// Returns whether the setting is on, or `None` if it has no file.
    pub fn load(&self, dir: &NodeDir) -> Result<Option<bool>, LayoutError> {
        let stored: Option<bool> = layout::load(&dir.0.join(self.file))?;
        Ok(stored.map(|stored| stored == self.on))
    }

    pub fn turn_off(&self, dir: &NodeDir) -> Result<(), LayoutError> {
        layout::save(&dir.0.join(self.file), &!self.on)
    }
}
