//! A node's WireGuard interface, and the nftables tables that keep pod traffic inside it. `encryption` decides its key
//! and peers, and `nodes` adds the routes.
//!
//! The tables do not depend on the interface. If that is missing, pod traffic is dropped instead of following a
//! default route.
use std::io;

use ipnet::IpNet;
use nix::errno::Errno;

use super::links::{Device, DeviceChange, Sources, is};
use super::netlink::Netlink;
use super::{Doing, NetworkError, Node, PodInterfaces, PodSide, names, nodes, on_this_thread};
use crate::drift::Found;
use crate::encryption::{KeyPair, PORT, Stage};
use crate::nft::{Base, Batch, Family, Field, Hook, Ip, Kind, Rule, Socket, Table, Value, Verdict, state, status};

/// The IP protocol number.
const TCP: u8 = 6;

impl PodInterfaces {
    /// Generates a WireGuard key.
    ///
    /// # Errors
    /// The node cannot encrypt pod traffic. The message names the cause.
    pub async fn generate_key(&self) -> Result<KeyPair, NetworkError> {
        if self.node.config.plugins {
            return Err(unsupported("it uses CNI plugins (--cni)"));
        }
        self.change(async move |_: &Node| {
            // The kernel derives the public key, on an interface that ends with its own namespace.
            let doing = || "generate a WireGuard key".into();
            let derive = async move || {
                let (net, name) = (Netlink::open().doing(doing)?, "key");
                add(&net, name).await?;
                let key = KeyPair { private: rand::random(), public: [0; 32] };
                net.change_wireguard(name, &[DeviceChange::Key(key.clone())]).await.doing(doing)?;
                let public = net.wireguard(name).await.doing(doing)?.key;
                Ok(KeyPair { public: public.ok_or(crate::kernel::NO_KEY.into()).doing(doing)?, ..key })
            };
            PodSide::empty().doing(doing)?.run(move || on_this_thread(derive)).doing(doing)?
        })
        .await
    }

    /// Sets whether pod traffic to other machines uses the WireGuard interface, and whether plain text is dropped.
    /// [`Stage::Off`] removes the interface.
    ///
    /// # Errors
    /// The kernel rejects a change. The next call repeats it.
    pub async fn set_encryption(&self, stage: Stage) -> Result<(), NetworkError> {
        let mut node_routes = self.node_routes.clone().lock_owned().await;
        self.change(async move |node: &Node| {
            if node.living.lock().has_left {
                return Ok(());
            }
            *node.encryption.lock() = stage;
            let net = Netlink::open().doing(|| "open a netlink socket".into())?;
            let filtered = filter(node);
            nodes::apply(node, &net, &mut node_routes).await.and(filtered)?;
            if stage == Stage::Off { remove_link(node, &net).await } else { Ok(()) }
        })
        .await
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.node.is_encrypted()
    }

    /// Creates or repairs the interface, and returns its configuration.
    pub(crate) async fn open_wireguard(&self) -> Result<Device, NetworkError> {
        let mut node_routes = self.node_routes.clone().lock_owned().await;
        self.change(async move |node: &Node| {
            let name = names::wireguard(node.range);
            let doing = || format!("set up {name}");
            if node.living.lock().has_left {
                return Err(Errno::ENODEV.into()).doing(doing);
            }
            let net = Netlink::open().doing(doing)?;
            if net.link(&name).await.doing(doing)?.is_none() {
                add(&net, &name).await?;
            }
            let link = net.link(&name).await.doing(doing)?.ok_or(Errno::ENODEV.into()).doing(doing)?;
            let (device, mtu) = (net.wireguard(&name).await.doing(doing)?, node.mtu - names::WIREGUARD_BYTES);
            if link.mtu != mtu {
                net.set_mtu(link.index, mtu).await.doing(doing)?;
            }
            let listening = || format!("listen on UDP port {PORT}");
            if device.port != PORT {
                net.change_wireguard(&name, &[DeviceChange::Port(PORT)]).await.doing(listening)?;
            }
            if !link.is_up {
                // WireGuard checks the source of each packet against its sender's key.
                net.set_up_checked(link.index, "the other nodes' pods", Sources::Known, false)
                    .await
                    .doing(listening)?;
            }
            // The source addresses of the node's own traffic to other nodes' pods.
            for pods in node.ranges_of(node.config.number) {
                net.add_address(link.index, pods.network()).await.doing(doing)?;
            }
            if !link.is_up {
                nodes::apply(node, &net, &mut node_routes).await?;
            }
            Ok(device)
        })
        .await
    }

    pub(crate) async fn change_wireguard(&self, changes: Vec<DeviceChange>) -> Result<(), NetworkError> {
        self.change(async move |node: &Node| {
            let name = names::wireguard(node.range);
            let doing = || format!("set the peers of {name}");
            Netlink::open().doing(doing)?.change_wireguard(&name, &changes).await.doing(doing)
        })
        .await
    }
}

/// Removes the interface and the tables.
pub(super) async fn remove(node: &Node, net: &Netlink) -> Result<(), NetworkError> {
    *node.encryption.lock() = Stage::Off;
    filter(node)?;
    remove_link(node, net).await
}

/// Recreates the tables if another program has deleted or changed one. Returns whether it had.
pub(super) fn repair(node: &Node, found: &Found) -> Result<bool, NetworkError> {
    if !node.is_encrypted() {
        return Ok(false);
    }
    let seen = found.now(&mut Socket::open()?)?;
    if node.ranges_of(node.config.number).all(|range| seen.is_whole(&table(range))) {
        return Ok(false);
    }
    filter(node).map(|()| true)
}

async fn add(net: &Netlink, name: &str) -> Result<(), NetworkError> {
    match net.add_wireguard(name).await {
        Err(error) if is(&error, Errno::EOPNOTSUPP) => {
            Err(unsupported("its kernel has no WireGuard (Linux 5.6 or later, with the module `wireguard`)"))
        }
        result => result.doing(|| "create a WireGuard interface".into()),
    }
}

fn unsupported(why: &str) -> NetworkError {
    let source = io::Error::new(io::ErrorKind::Unsupported, why);
    NetworkError::Kernel { what: "use WireGuard".into(), source }
}

async fn remove_link(node: &Node, net: &Netlink) -> Result<(), NetworkError> {
    let name = names::wireguard(node.range);
    let doing = || format!("remove {name}");
    let Some(link) = net.link(&name).await.doing(doing)? else { return Ok(()) };
    net.remove_link(link.index).await.doing(doing)
}

fn table(range: IpNet) -> Table {
    let family = if range.addr().is_ipv4() { Family::Ipv4 } else { Family::Ipv6 };
    // `nft` does not accept colons in names.
    Table::new(family, format!("phalanx-encryption-{}", range.network()).replace(':', "."))
}

/// Replaces the tables with those of the current stage, in one transaction.
fn filter(node: &Node) -> Result<(), NetworkError> {
    let (mut socket, mut batch, stage) = (Socket::open()?, Batch::new(), *node.encryption.lock());
    let there = socket.tables()?;
    for (cluster, range) in node.config.cluster.pods().zip(node.ranges_of(node.config.number)) {
        let table = table(range);
        if there.contains(&table) {
            batch.delete_table(&table);
        }
        if stage >= Stage::Routed {
            batch.add_table(&table);
            translate(node, &mut batch, &table, cluster);
        }
        if stage == Stage::Enforced {
            enforce(node, &mut batch, &table, cluster, range);
        }
    }
    Ok(socket.commit(batch)?)
}

/// Peers accept only sources in the node's pod range, so other sources are masqueraded.
fn translate(node: &Node, batch: &mut Batch, table: &Table, cluster: IpNet) {
    let to_tunnel = Rule::new(Ip::of(cluster.addr()))
        .is(Field::OutputInterface, Value::Interface(names::wireguard(node.range)))
        .outside(Field::Source, cluster);
    batch.add_chain(table, "sources", Some(Base { kind: Kind::Nat, hook: Hook::Postrouting, priority: 101 }));
    batch.add_rule(table, "sources", &to_tunnel.clone().masquerade());
    // A connection from before the tunnel cannot change its source. Without a reset, it would hang.
    let older = to_tunnel.has(Field::ConnectionState, state::ESTABLISHED).lacks(Field::ConnectionStatus, status::SNAT);
    batch.add_chain(table, "older", Some(Base { kind: Kind::Filter, hook: Hook::Output, priority: 0 }));
    batch.add_rule(table, "older", &older.is(Field::Protocol, Value::Protocol(TCP)).reset());
}

/// Drops every packet with a pod's address that enters or leaves the machine outside the tunnel.
fn enforce(node: &Node, batch: &mut Batch, table: &Table, cluster: IpNet, range: IpNet) {
    let rule = || Rule::new(Ip::of(cluster.addr()));
    // Plugins choose the names of their interfaces. And a network inside the pod range may be the machine's own.
    let exempt = [node.config.plugins.then_some(range), node.network_inside.filter(|_| cluster.addr().is_ipv4())];
    // The chains run before destinations are translated, and after sources are.
    for (chain, hook, priority, interface) in [
        ("arriving", Hook::Prerouting, -300, Field::InputInterface),
        ("leaving", Hook::Postrouting, 300, Field::OutputInterface),
    ] {
        batch.add_chain(table, chain, Some(Base { kind: Kind::Filter, hook, priority }));
        let named = |name: String| rule().is(interface, Value::Interface(name));
        batch.add_rule(table, chain, &named(names::tunnel(node.range)).counter().verdict(&Verdict::Drop));
        for inside in [named("lo".into()), rule().starts_with(interface, names::INTERFACE_PREFIX)] {
            batch.add_rule(table, chain, &inside.verdict(&Verdict::Accept));
        }
        for end in [Field::Source, Field::Destination] {
            let pod = exempt.iter().flatten().fold(rule().within(end, cluster), |rule, net| rule.outside(end, *net));
            batch.add_rule(table, chain, &pod.counter().verdict(&Verdict::Drop));
        }
    }
}
