//! The pod network: which addresses there are, how a pod gets one, how services and names lead to pods.
//!
//! ```text
//! plan      whose addresses are whose: one range for pods, a part of it for each node, one range for services
//! pods      each pod's interface, and the ways between pods, on one machine or many; `cni`: interfaces by others' plugins instead
//! paths     probes the pod path to other machines: routes or VXLAN, the path MTU, and which nodes are unreachable
//! objects   what nodes know of Services, EndpointSlices, policies; `catalog` puts it together by service
//! service   what one port of a service is and where it leads; `ports` makes them from the catalog
//! table     who makes them true: `services`, the kernel's packet filter, `proxy` where nothing is privileged, or `both_sides`
//! health    what load balancers outside of the cluster ask a node
//! ingress   requests of the outside, by host and path, to the pods behind services
//! load_balancer   addresses for services on the local network, and who answers for each
//! policies  who may talk to whom, made true by the packet filter, to which `nft` is the way
//! keeper    restores what other programs remove of all that from the kernel, told by its `notices`
//! dns       names of services and pods, and everybody else's names
//! any_certificate   TLS to pods, which no certificate names
//! ```
//! Must never talk to the control plane: what it makes true is handed to it. Called by `node` and, for the plan, by `controllers`.
#![forbid(unsafe_code)]

pub mod any_certificate;
mod both_sides;
pub mod catalog;
pub mod cni;
pub mod dns;
pub mod drift;
pub mod health;
pub mod ingress;
pub mod load_balancer;
pub mod nft;
mod notifications;
pub mod objects;
pub mod paths;
mod plan;
pub mod pods;
pub mod policies;
pub mod ports;
pub mod proxy;
mod restart;
mod service;
pub mod service_links;
pub mod services;
mod sockets;
mod table;

pub use both_sides::BothSides;
pub use plan::{ClusterNetwork, PlanError};
pub use service::{Protocol, ServicePort};
pub use table::{ServiceTable, ServiceTableError};

#[cfg(test)]
mod tests;
