//! The userspace proxy: services on machines where nothing is privileged.
//!
//! ```text
//!   Proxy (ServiceTable) ── one Listener for each address of a port ── tcp, udp
//!        │                                                              │ each new connection
//!        ├── places: which loopback address a service has               ▼
//!        └── Balancer of each port: which endpoint is next, who stays with whom
//! ```
//! A service's own address can be bound only where the machine has it (a local route for the services' range is enough). Elsewhere
//! each service gets an address of 127.255.0.0/16 for its ports, which stay the same where an unprivileged process may have them; pods
//! of the machine's network learn it from `NAME_SERVICE_HOST` and `NAME_SERVICE_PORT` (`service_links`) and from the node's
//! resolver. It is kept on disk, since these pods outlive the agent. To a pod, clients come from this node's loopback address.
//!
//! Must never end a connection because something changed: a change only decides where new ones go. Made by `node`; ends, with
//! all its connections, when it is dropped.
mod addresses;
pub(super) mod balancer;
mod tcp;
pub(super) mod udp;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Handle;
use tokio::sync::Semaphore;
use tokio::task::JoinHandle;
use tokio_util::sync::{CancellationToken, DropGuard};

use self::addresses::Places;
use self::balancer::{Balancer, Via};
use super::pods::PodReach;
use super::{Protocol, ServicePort, ServiceTable, ServiceTableError};

/// TCP connections through one node's proxy at a time. More wait in the kernel until one has ended.
pub const CONNECTIONS_MAX: usize = 8_192;

/// How often an address that was just given up is tried again. Until a process that is started in that moment runs its program, it has a
/// copy of the socket.
const PASSING_TRIES: u32 = 50;
const PASSING_PAUSE: Duration = Duration::from_millis(5);

/// The proxy.
pub struct Proxy {
    runtime: Handle,
    shared: Arc<Shared>,
    /// One change at a time.
    ports: tokio::sync::Mutex<BTreeMap<String, Port>>,
    places: Mutex<Places>,
    _end: DropGuard,
}

/// What all connections share.
struct Shared {
    pods: PodReach,
    connections: Arc<Semaphore>,
    end: CancellationToken,
}

struct Port {
    balancer: Arc<Balancer>,
    listeners: BTreeMap<Door, Listener>,
}

/// An address that a port is reached at.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Door {
    via: Via,
    at: SocketAddr,
}

/// Accepts until it is dropped; what it has accepted goes on.
struct Listener(JoinHandle<()>);

impl Listener {
    /// Returns when the address is free.
    async fn close(mut self) {
        self.0.abort();
        let _ = (&mut self.0).await;
    }
}

impl Drop for Listener {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Proxy").finish_non_exhaustive()
    }
}

impl Proxy {
    /// Connections run on `runtime`. `kept` is the file for the addresses that were announced.
    pub fn new(runtime: Handle, kept: PathBuf, pods: PodReach) -> Self {
        let end = CancellationToken::new();
        let shared = Shared { pods, connections: Arc::new(Semaphore::new(CONNECTIONS_MAX)), end: end.clone() };
        Self {
            runtime,
            shared: Arc::new(shared),
            ports: tokio::sync::Mutex::default(),
            places: Mutex::new(Places::load(kept)),
            _end: end.drop_guard(),
        }
    }

    async fn change(&self, changed: Vec<ServicePort>, gone: impl Fn(&str) -> bool) {
        let mut ports = self.ports.lock().await;
        // First, so that an address can pass on.
        let mut closing = Vec::new();
        let (left, rest): (BTreeMap<_, _>, BTreeMap<_, _>) =
            std::mem::take(&mut *ports).into_iter().partition(|(name, _)| gone(name));
        *ports = rest;
        closing.extend(left.into_values().flat_map(|port| port.listeners));
        for port in &changed {
            let Some(known) = ports.get_mut(&port.name) else { continue };
            let (same, wanted) = (known.balancer.port().protocol == port.protocol, doors(port));
            let keeps = |door: &Door| same && (door.via == Via::Announced || wanted.contains(door));
            let (stay, go): (BTreeMap<_, _>, BTreeMap<_, _>) =
                std::mem::take(&mut known.listeners).into_iter().partition(|(door, _)| keeps(door));
            known.listeners = stay;
            closing.extend(go);
        }
        let mut passing = BTreeSet::new();
        for (door, listener) in closing {
            listener.close().await;
            passing.insert(door.at);
        }
        let mut settling = Vec::new();
        for port in changed {
            let entry = ports.entry(port.name.clone()).or_insert_with(|| Port {
                balancer: Arc::new(Balancer::new(port.clone())),
                listeners: BTreeMap::new(),
            });
            settling.push(entry.balancer.set(port.clone()));
            self.open(&port, entry, &passing).await;
        }
        {
            let mut places = self.places.lock();
            places.retain(|name| ports.contains_key(name));
            places.save();
        }
        balancer::settled(settling).await;
    }

    /// Listens wherever the port is to be reached and is not yet. `passing` are addresses that were given up for this change.
    async fn open(&self, port: &ServicePort, entry: &mut Port, passing: &BTreeSet<SocketAddr>) {
        for door in doors(port) {
            if entry.listeners.contains_key(&door) {
                continue;
            }
            let listen = || self.listen(port.protocol, door.at, door.via, &entry.balancer);
            let listening = if passing.contains(&door.at) { when_free(listen).await } else { listen() };
            match listening {
                Ok((_, listener)) => drop(entry.listeners.insert(door, listener)),
                // Usual for the services' own addresses, and for node ports that another node of this machine has.
                Err(error) => {
                    tracing::debug!(port = port.name, at = %door.at, %error, "a service is not reached there")
                }
            }
        }
        let own = entry.listeners.keys().any(|door| door.via == Via::Cluster);
        let announced = entry.listeners.keys().find(|door| door.via == Via::Announced).copied();
        match announced {
            Some(door) if own => {
                // Pods that know it stay welcome until their service goes.
                tracing::debug!(port = port.name, at = %door.at, "a service has its own address now, too");
            }
            Some(door) => self.places.lock().set(&port.name, door.at),
            None if own => self.places.lock().forget(&port.name),
            None if port.protocol == Protocol::Sctp => {
                let port = &port.name;
                tracing::warn!(
                    port,
                    "services of SCTP need the packet filter, which this node may not use: it is not reached here"
                );
            }
            None => {
                let candidates = self.places.lock().candidates(&port.name, port.port);
                for at in candidates {
                    if let Ok((at, listener)) = self.listen(port.protocol, at, Via::Announced, &entry.balancer) {
                        entry.listeners.insert(Door { via: Via::Announced, at }, listener);
                        self.places.lock().set(&port.name, at);
                        return;
                    }
                }
                tracing::warn!(
                    port = port.name,
                    "no address on this machine is free for a service: it is not reached here"
                );
            }
        }
    }

    fn listen(
        &self,
        protocol: Protocol,
        at: SocketAddr,
        via: Via,
        balancer: &Arc<Balancer>,
    ) -> io::Result<(SocketAddr, Listener)> {
        let _entered = self.runtime.enter();
        let (balancer, shared) = (balancer.clone(), self.shared.clone());
        let (at, task) = match protocol {
            Protocol::Tcp => {
                let listener = std::net::TcpListener::bind(at)?;
                listener.set_nonblocking(true)?;
                let listener = TcpListener::from_std(listener)?;
                (listener.local_addr()?, self.runtime.spawn(tcp::accept(listener, via, balancer, shared)))
            }
            Protocol::Udp => {
                let socket = std::net::UdpSocket::bind(at)?;
                socket.set_nonblocking(true)?;
                let socket = UdpSocket::from_std(socket)?;
                (socket.local_addr()?, self.runtime.spawn(udp::relay(socket, via, balancer, shared)))
            }
            Protocol::Sctp => return Err(io::Error::new(io::ErrorKind::Unsupported, "SCTP needs the packet filter")),
        };
        Ok((at, Listener(task)))
    }
}

/// What `listen` gives, once nobody has a copy of the address' last socket any more.
async fn when_free<T>(listen: impl Fn() -> io::Result<T>) -> io::Result<T> {
    for _ in 0..PASSING_TRIES {
        match listen() {
            Err(error) if error.kind() == io::ErrorKind::AddrInUse => tokio::time::sleep(PASSING_PAUSE).await,
            result => return result,
        }
    }
    listen()
}

/// Where a port wants to be reached, beside the address that is made up for it.
fn doors(port: &ServicePort) -> BTreeSet<Door> {
    let of = |via: Via, ips: &[IpAddr]| -> Vec<Door> {
        ips.iter().map(|ip| Door { via, at: SocketAddr::new(*ip, port.port) }).collect()
    };
    let node = port.node_port.map(|of| Door { via: Via::Node, at: (Ipv4Addr::UNSPECIFIED, of).into() });
    of(Via::Cluster, &port.cluster_ips).into_iter().chain(of(Via::External, &port.external_ips)).chain(node).collect()
}

#[async_trait]
impl ServiceTable for Proxy {
    async fn replace(&self, all: Vec<ServicePort>) -> Result<(), ServiceTableError> {
        let names: BTreeSet<String> = all.iter().map(|port| port.name.clone()).collect();
        self.change(all, |name| !names.contains(name)).await;
        Ok(())
    }

    async fn apply(&self, changed: Vec<ServicePort>, removed: Vec<String>) -> Result<(), ServiceTableError> {
        let removed: BTreeSet<String> = removed.into_iter().collect();
        self.change(changed, |name| removed.contains(name)).await;
        Ok(())
    }

    fn announced(&self, port: &str) -> Option<SocketAddr> {
        self.places.lock().get(port)
    }
}

#[cfg(test)]
mod tests;
