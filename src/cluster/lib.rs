//! A cluster as its user sees it: the directory it lives in, the processes it consists of, their assembly.
//!
//! ```text
//! layout                  what lies where on disk
//! member                  one member, put together from the parts below
//! witness                 a member that votes and does nothing else
//! identity                who it is: `enrol` (founding and joining), `credentials` and `renewal` (its certificates, kept new while it runs)
//! roster                  who the others are; `membership`: the records behind that, and who is let in; `removal`: who goes for good
//! server                  what only a server has; `front`: its HTTPS face, for which `logs` and `streams` lead to the nodes; `sockets`: those of the
//!                         address that servers share; `prompt`: its store as clients have it; `contexts`: all servers in its kubeconfig
//! kubelets                the port where monitoring looks for a kubelet, on every node
//! figures                 what it counts, for Prometheus
//! roles, tenure           its actors, and what comes and goes with its lease; `marks`: who is written down as lost
//! agent, containers       its agent, how that runs pods, and what connects them; `pod_paths`: to other machines
//! predecessors            containers that the same node started from another directory
//! admin, administration   local control: the socket, and what is done for who may open it; `status`: all nodes in a table; `quorum`: the servers
//! local, embedded         a cluster of processes, a cluster inside a program; `together`: what both share
//! replacement, token_key  another authority at once, and another key for tokens of service accounts; `roots`: whom the cluster trusts, for who may
//!                         have missed that
//! encryption              what is encrypted before it is stored, and with which keys
//! backup                  all that the cluster knows in a file, and a cluster begun anew from that, or from the last server
//! signing                 certificates that clients ask for and somebody approves
//! addresses               what a member advertises, and how it follows a new address; `reachability`: reports blocked UDP
//! ports, retry            binding what was bound before; trying again
//! ```
//! How a member ends:
//! ```text
//! a signal to a member      its containers run on; the next start adopts them. After ten seconds without one others replace its pods
//! `down`, `chaos stop`      its containers are stopped, too
//! `chaos kill`              a power cut: the member and all that it runs are killed
//! `shutdown`                its pods end for good, before their machine goes, and others replace them
//! ```
//! Members keep their ports: they are chosen at the first start, and later starts bind the same, so that the members find each other after a
//! full stop. A port that somebody else has taken meanwhile is a clear error.
//!
//! The topmost layer but for the CLI: it may use everything, and nothing but the CLI and programs that embed a cluster may use it.
#![forbid(unsafe_code)]

pub mod addresses;
pub mod admin;
pub mod api_server;
pub mod backup;
pub mod embedded;
mod encryption;
mod failover;
pub mod kubeconfig;
pub mod launcher;
pub mod layout;
pub mod member;
pub mod membership;
pub mod pki;
mod retry;

#[cfg(test)]
mod tests;
