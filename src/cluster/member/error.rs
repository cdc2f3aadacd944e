//! Why a member does not start, in one line for people. Must never name what a reader cannot act upon. Given by `member`.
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

/// Why a member did not start, or cannot renew its certificates. With its causes, as `phalanx_sys::errors::in_one_line` says them, it is one
/// line for people.
#[derive(Debug, thiserror::Error)]
pub enum MemberError {
    /// The directory cannot be used.
    #[error(transparent)]
    Layout(#[from] LayoutError),
    /// Keys or certificates cannot be used.
    #[error(transparent)]
    Authority(#[from] AuthorityError),
    /// The cluster did not let it in.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The members' records cannot be read or written, or do not have it.
    #[error(transparent)]
    Membership(#[from] MembershipError),
    /// The cluster's roots cannot be read or changed.
    #[error("the cluster's roots")]
    Roots(#[source] MembershipError),
    /// It is to record requests, and cannot.
    #[error(transparent)]
    Audit(#[from] gateway::AuditError),
    /// It is to believe the tokens of others, and cannot.
    #[error(transparent)]
    Authentication(#[from] gateway::AuthenticationError),
    /// It is to encrypt what it stores, and cannot.
    #[error("{0}; mend that, or remove the file to store all in plain text")]
    Encryption(String),
    /// An agent needs a cluster.
    #[error(
        "{dir} knows no cluster: join one with --join TOKEN (from `phalanx token create` on a server), or begin one with `phalanx server`"
    )]
    NoCluster {
        /// The directory.
        dir: String,
    },
    /// A member was started with a token of another cluster, or of its own with an authority that it has never heard of.
    #[error(
        "{dir} belongs to {found}, not to the cluster of the join token; start it without the token, or choose another directory with --dir for a new node. If it is the same cluster, and its authority was replaced while this node was off, only the latter helps, after `phalanx node remove {name}` on a server"
    )]
    OtherCluster {
        /// Its name.
        name: String,
        /// Its directory.
        dir: String,
        /// Who it is.
        found: String,
    },
    /// Its certificate ended while it was off, and nothing on this machine may give it another.
    #[error(
        "the certificate of node {name} ended on {date}, while it was off; join again, and it keeps its name: `phalanx {command} --dir {dir} --name {name} --join TOKEN`, with a token from `phalanx token create` on a server"
    )]
    Ended {
        /// What starts such a member.
        command: &'static str,
        /// Its name.
        name: String,
        /// When.
        date: String,
        /// Its directory.
        dir: String,
    },
    /// Somebody has taken it out of its cluster.
    #[error(
        "{name} was removed from the cluster {cluster}, and its certificate counts no more; to take part again it joins as a new node. On a server run `phalanx node remove {name}` if `phalanx status` still shows it there, and then `phalanx token create --role {role}`; with that token run `phalanx {command} --dir NEW --name {name} --join TOKEN` here, where NEW is another directory than {dir}"
    )]
    Removed {
        /// Its name.
        name: String,
        /// Its cluster's.
        cluster: String,
        /// Its directory.
        dir: String,
        /// What starts such a member.
        command: &'static str,
        /// What the token is for: `server`, `agent` or `witness`.
        role: &'static str,
    },
    /// A fault in the program has ended its store.
    #[error(
        "the store of {name} has ended by a fault in Phalanx, which this server's log names; start the server again: its data is whole, and its pods run on"
    )]
    Crashed {
        /// Its name.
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
    /// A member has been started twice.
    #[error("{name} runs already from {dir} (process {pid})")]
    Running {
        /// Its name.
        name: String,
        /// Its directory.
        dir: String,
        /// Its process.
        pid: i32,
    },
    /// An address cannot be used.
    #[error("cannot listen on {addr} ({what}): {source}; choose another with {flag}")]
    Listen {
        /// Which address.
        addr: SocketAddr,
        /// What for.
        what: &'static str,
        /// What the system said.
        source: io::Error,
        /// How to choose another.
        flag: &'static str,
    },
    /// The cluster keeps the ranges of addresses that it began with: pods, services and certificates have them.
    #[error(
        "the cluster {cluster} has its pods in {pods} and its services in {services}, and keeps them; leave out --pod-cidr and --service-cidr"
    )]
    OtherRanges {
        /// Its name.
        cluster: String,
        /// Where its pods are.
        pods: String,
        /// Where its services are.
        services: String,
    },
    /// The cluster is newer.
    #[error("the cluster has ranges of addresses that this version cannot read")]
    UnknownRanges(#[source] serde_json::Error),
    /// The ranges that a new cluster was told to have are in use.
    #[error(transparent)]
    Network(#[from] NetworkError),
    /// The transport did not start.
    #[error(transparent)]
    Transport(#[from] phalanx_transport::StartError),
    /// The transport does not take whom this member is to trust.
    #[error(transparent)]
    Trust(#[from] phalanx_transport::IdentityError),
    /// A server's store did not start.
    #[error("{source}{}", advice.map(|advice| format!("; {advice}")).unwrap_or_default())]
    Store {
        /// What is wrong with it.
        source: store::StartError,
        /// What may be done today, where it is damaged, without losing what the cluster has acknowledged.
        advice: Option<&'static str>,
    },
    /// The HTTPS face did not start, or does not take its certificate.
    #[error(transparent)]
    Https(#[from] gateway::StartError),
    /// The other servers did not make it one of theirs.
    #[error("the cluster did not let {name} in as a server")]
    NotLetIn {
        /// Its name.
        name: String,
        /// What was said last.
        source: Status,
    },
    /// No server gave this member its next certificate; what was said last.
    #[error("{0}")]
    NotSigned(String),
    /// Its actors did not start.
    #[error("cannot start actors")]
    Actors(#[source] Box<dyn Error + Send + Sync>),
    /// Its agent did not start.
    #[error("cannot start the agent")]
    Agent(#[source] Box<dyn Error + Send + Sync>),
    /// Nobody could talk to it.
    #[error("cannot make the control socket in {dir}")]
    Socket {
        /// Its directory.
        dir: String,
        /// What the system said.
        source: io::Error,
    },
}

impl MemberError {
    /// Why a server's store did not start. `servers` are all that the cluster has, with this one.
    pub(crate) fn of_store(source: store::StartError, servers: usize) -> Self {
        let advice = match (&source, servers) {
            (store::StartError::Damaged { .. }, 0 | 1) => Some(
                "it was the only server, so what the cluster knew is there alone: restore a backup, see `phalanx restore`, or put back a copy of the whole directory that was made while the server was stopped. What came later is lost",
            ),
            (store::StartError::Damaged { .. }, _) => Some(
                "while more than half of all servers run without it, nothing is lost: replace it, see `phalanx node remove --help`. Otherwise keep this directory and start the others; only if too few of them are left, see `phalanx recover`",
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
    fn who_has_a_damaged_store_is_told_what_loses_nothing() {
        let damaged = || StartError::Damaged { dir: "/d/store".into(), reason: "the log is missing".into() };
        let of = |servers| in_one_line(&MemberError::of_store(damaged(), servers));
        for text in [of(1), of(3)] {
            assert!(
                text.starts_with("/d/store is damaged: the log is missing; do not start this server with"),
                "{text}"
            );
            assert!(!text.contains('\n'), "{text}");
        }
        assert!(of(3).contains("replace it") && !of(3).contains("put back"), "an old copy may vote");
        assert!(of(3).contains("Otherwise keep this directory"), "it may have what the others lack");
        assert!(of(1).contains("put back a copy") && !of(1).contains("replace"), "nobody else has anything");
        let taken = || StartError::InUse { dir: "/d/store".into() };
        assert_eq!(in_one_line(&MemberError::of_store(taken(), 3)), taken().to_string());
    }
}
