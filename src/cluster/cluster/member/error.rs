//! The errors of a member. Each message is one line that the operator can act on.
use std::error::Error;
use std::io;
use std::net::SocketAddr;

use crate::layout::LayoutError;
use crate::membership::MembershipError;
use phalanx_api::Status;
use phalanx_gateway as gateway;
use phalanx_network::pods::NetworkError;
use phalanx_security::AuthorityError;
use phalanx_security::join::JoinError;
use phalanx_store as store;

/// Why a member did not start, has stopped, or cannot renew its certificates. `phalanx_sys::errors::in_one_line`
/// formats it with its causes.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The directory cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// This version cannot run in the cluster, or cannot upgrade it.
    #[error(transparent)]
    Upgrade(#[from] phalanx_upgrade::UpgradeError),
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The cluster rejected the join.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The membership records cannot be read or written, or do not include this member.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The cluster's roots cannot be read or changed.
    #[error("cannot read or update the cluster's root certificates")]
    Roots(#[source] MembershipError),
    /// The audit log cannot be set up.
    #[error(transparent)]
    Audit(#[from] gateway::AuditError),
    /// The OIDC configuration is invalid.
    #[error(transparent)]
    Authentication(#[from] gateway::AuthenticationError),
    /// Encryption at rest cannot be set up.
    #[error("{0}; fix that, or remove the file to store everything in plain text")]
    Encryption(String),
    /// An agent was started for the first time without a join token.
    #[error(
        "{dir} belongs to no cluster: join one with --join TOKEN (from `phalanx token create` on a server), or create one with `phalanx server`"
    )]
    NoCluster {
        /// The directory.
        dir: String,
    },
    /// The join token is for another cluster, or for a CA that this member has never seen.
    #[error(
        "{dir} belongs to {found}, not to the cluster of the join token; start it without the token, or choose another directory with --dir for a new node. If it is the same cluster and its CA was replaced while this node was down, run `phalanx node remove {name}` on a server and join from a new directory"
    )]
    OtherCluster {
        /// The member's name.
        name: String,
        /// The member's directory.
        dir: String,
        /// The directory's owner.
        found: String,
    },
    /// The certificate expired while the member was down, and no local CA key can renew it.
    #[error(
        "the certificate of node {name} expired on {date}, while it was down; join again, and it keeps its name: `phalanx {command} --dir {dir} --name {name} --join TOKEN`, with a token from `phalanx token create` on a server. For a node under systemd, run `phalanx install {command} --join TOKEN` instead, or `phalanx cluster apply`"
    )]
    Ended {
        /// The subcommand that starts the member.
        command: &'static str,
        /// The member's name.
        name: String,
        /// The expiry date.
        date: String,
        /// The member's directory.
        dir: String,
    },
    /// The member was removed from its cluster.
    #[error(
        "{name} was removed from the cluster {cluster}, and its certificate is revoked; it can only join again as a new node. On a server, run `phalanx node remove {name}` if `phalanx status` still shows it, and then `phalanx token create --role {role}`. With that token, run `phalanx {command} --dir NEW --name {name} --join TOKEN` here, where NEW is a directory other than {dir}"
    )]
    Removed {
        /// The member's name.
        name: String,
        /// The cluster's name.
        cluster: String,
        /// The member's directory.
        dir: String,
        /// The subcommand that starts the member.
        command: &'static str,
        /// The role for the token: `server`, `agent` or `witness`.
        role: &'static str,
    },
    /// The store panicked.
    #[error(
        "the store on {name} panicked, see this server's log; start the server again: its data is intact, and its pods keep running"
    )]
    Crashed {
        /// The member's name.
        name: String,
    },
    /// A root supervisor has exited, or a part has failed that cannot be restarted in place.
    #[error("{name} has stopped because {reason}; start it again: its data is intact, and its containers keep running")]
    GaveUp {
        /// The node's name.
        name: String,
        /// What failed.
        reason: String,
    },
    /// The member is already running.
    #[error("{name} is already running from {dir} (process {pid})")]
    Running {
        /// The member's name.
        name: String,
        /// The directory of the running process.
        dir: String,
        /// The ID of the running process.
        pid: i32,
    },
    /// An address cannot be bound.
    #[error("cannot listen on {addr} ({what}): {source}; choose another with {flag}")]
    Listen {
        /// The address.
        addr: SocketAddr,
        /// The listener's purpose.
        what: &'static str,
        /// The cause.
        source: io::Error,
        /// The flag that sets the address.
        flag: &'static str,
    },
    /// The configured pod or Service range differs from the cluster's, which cannot change.
    #[error(
        "the cluster {cluster} has its pods in {pods} and its services in {services}, which cannot be changed; omit --pod-cidr and --service-cidr"
    )]
    OtherRanges {
        /// The cluster's name.
        cluster: String,
        /// The cluster's pod range.
        pods: String,
        /// The cluster's Service range.
        services: String,
    },
    /// The cluster's ranges were written by a newer version.
    #[error("the cluster has address ranges that this version cannot read")]
    UnknownRanges(#[source] serde_json::Error),
    /// A range configured for a new cluster is in use.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The transport did not start.
    #[error(transparent)]
    Transport(#[from] phalanx_transport::StartError),
    /// The transport rejected the certificate or the trusted roots.
    #[error(transparent)]
    Trust(#[from] phalanx_transport::IdentityError),
    /// A server's store did not start.
    #[error("{source}{}", advice.map(|advice| format!("; {advice}")).unwrap_or_default())]
    Store {
        /// The cause.
        source: store::StartError,
        /// For a damaged store, how to recover without losing acknowledged writes.
        advice: Option<&'static str>,
    },
    /// The API server did not start, or rejected its certificate.
    #[error(transparent)]
    Https(#[from] gateway::StartError),
    /// The other servers did not add this server to Raft.
    #[error("the cluster did not admit {name} as a server")]
    NotLetIn {
        /// The member's name.
        name: String,
        /// The error of the last attempt.
        source: Status,
    },
    /// No server renewed this member's certificate. Holds the last error.
    #[error("{0}")]
    NotSigned(String),
    /// The actors did not start.
    #[error("cannot start actors")]
    Actors(#[source] Box<dyn Error + Send + Sync>),
    /// The agent did not start.
    #[error("cannot start the agent")]
    Agent(#[source] Box<dyn Error + Send + Sync>),
    /// The admin socket cannot be created.
    #[error("cannot create the control socket in {dir}")]
    Socket {
        /// The member's directory.
        dir: String,
        /// The cause.
        source: io::Error,
    },
}

impl MemberError {
    /// Adds advice to a store's start error. `servers` is the number of servers, including this one.
    pub(crate) fn of_store(source: store::StartError, servers: usize) -> Self {
        let advice = match (&source, servers) {
            (store::StartError::Damaged { .. }, 0 | 1) => Some(
                "it was the only server, so no other has the cluster's state: restore a backup, see `phalanx restore`. Writes after the backup are lost",
            ),
            (store::StartError::Damaged { .. }, _) => Some(
                "as long as more than half of all servers run without it, nothing is lost: replace it, see `phalanx node remove --help`. Otherwise keep this directory and start the others; only if too few of them are left, see `phalanx recover`",
            ),
            _ => None,
        };
        Self::Store { source, advice }
    }
}

#[cfg(test)]
mod tests {
    use phalanx_sys::errors::in_one_line;

    use super::*;
    use phalanx_store::StartError;

    #[test]
    fn a_corrupt_store_error_suggests_a_lossless_recovery() {
        let damaged = || StartError::Damaged { dir: "/d/store".into(), reason: "the log is missing".into() };
        let of = |servers| in_one_line(&MemberError::of_store(damaged(), servers));
        for text in [of(1), of(3)] {
            assert!(
                text.starts_with("/d/store is damaged: the log is missing; do not start this server with"),
                "{text}"
            );
            assert!(!text.contains('\n'), "{text}");
            assert_eq!(text.matches("copy").count(), 1, "only the warning mentions a copy: {text}");
        }
        assert!(of(3).contains("replace it") && !of(3).contains("restore"), "the others have every write");
        assert!(of(3).contains("Otherwise keep this directory"), "it may have what the others lack");
        assert!(of(1).contains("restore a backup") && !of(1).contains("replace"), "nobody else has anything");
        let taken = || StartError::InUse { dir: "/d/store".into() };
        assert_eq!(in_one_line(&MemberError::of_store(taken(), 3)), taken().to_string());
    }
}
