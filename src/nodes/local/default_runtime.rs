//! The runtime setting of a local cluster or a member, as in `--runtime` and `cluster.json`.

use serde::{Deserialize, Serialize};

/// The runtime for pods without a runtime class.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[serde(rename_all = "lowercase")]
pub enum DefaultRuntime {
    /// Like `oci`, but a node that cannot run containers still starts, and pods with images wait
    #[default]
    Auto,
    /// Containers from images, each pod with its own network, file system and limits
    Oci,
    /// Plain processes on this machine
    Process,
}

impl DefaultRuntime {
    /// Returns the value for `--runtime`.
    pub fn name(self) -> &'static str {
        match self {
            Self::Auto => "auto",
            Self::Oci => "oci",
            Self::Process => "process",
        }
    }
}
