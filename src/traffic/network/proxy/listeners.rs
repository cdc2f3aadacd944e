//! Which listeners a node opens for Services. A program that embeds a node shares the machine's ports with it.

/// The Services that every cluster has, at the ports 443 and 53.
const BUILT_IN: [&str; 2] = ["default/kubernetes", "kube-system/kube-dns"];

/// Which listeners a node opens for Services.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum ServiceListeners {
    /// All of them, with each Service's own port numbers where possible.
    #[default]
    All,
    /// All of them, but only the Services that a user has declared get their own port numbers. A listener on loopback
    /// keeps the program from binding that number on all addresses.
    Embedded,
    /// No proxy, node port, health check or DNS server, for a node that runs no pods.
    Off,
}

impl ServiceListeners {
    /// Returns whether the Service `NAMESPACE/NAME` may use its own port numbers on loopback.
    pub(super) fn allows_own_port(self, service: &str) -> bool {
        self == Self::All || !BUILT_IN.contains(&service)
    }
}
