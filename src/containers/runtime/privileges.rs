//! The features of isolated pods that a machine lacks. The `oci` runtime probes them, and the agent reports them.
use std::collections::BTreeMap;

/// A feature that pods may request.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Feature {
    /// Limits of CPU, memory and processes.
    Limits,
    /// Containers that run as non-root users.
    Users,
    /// Privileged containers, host namespaces, host ports and per-pod user namespaces.
    Machine,
    /// Landlock, at least for files.
    Landlock,
}

/// The unavailable features, each with a reason.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Privileges {
    pub(crate) missing: BTreeMap<Feature, String>,
}

impl Privileges {
    /// Returns why `feature` is unavailable, or `None` if it is available.
    pub fn lack(&self, feature: Feature) -> Option<&str> {
        self.missing.get(&feature).map(String::as_str)
    }
}
