//! Services by the kernel's packet filter: connections to a service's addresses are sent to its endpoints, and no process of ours is in
//! their way.
//!
//! ```text
//! ServicePort ──core──▶ elements and chains ──(what differs)──▶ one transaction ──▶ the node's table
//! ```
//! Each node has a table for each family, which stays when its agent ends: traffic flows on, and the next agent changes only what differs.
//! Several nodes may share a machine. What a pod sends to a service's cluster address is left to the table of its own node: another node may be cut
//! off, and know only endpoints that are gone. For all else whichever table sees a connection first decides.
//!
//! A connection to a machine that is lost is reset when its client next sends something: TCP would go on trying for a quarter of an hour. One that
//! has not been answered yet is only forgotten, so that the client's next try reaches another endpoint. Who asks from there is answered: pods run on
//! when only their agent stands still.
//!
//! What another program has deleted of the tables is made anew, with the next change or when `keeper` finds out.
//!
//! Must never flush what it can compare, nor touch the tables of others. Called by the agent's actor of services.
mod affinity;
mod core;
mod names;

use std::collections::{BTreeSet, HashMap, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use ipnet::{IpNet, Ipv4Net, Ipv6Net};
use parking_lot::Mutex;
use phalanx_sys::errors::{Cause, in_one_line};

use self::affinity::Copies;
use self::core::{Content, MASQUERADE_MARK, Place, REJECT, Ranges, Way, content, number, sets};
use self::names::Names;
use super::drift::Found;
use super::nft::{
    Base, Batch, Connection, Element, Family, Field, Hook, Ip, Kind, LOCAL, NftError, ORIGINAL, Rule, Socket, Table,
    Value, Verdict, state,
};
use super::{ClusterNetwork, Protocol, ServicePort, ServiceTable, ServiceTableError};

const DNS_PORT: u16 = 53;
/// Who has not answered this long after nobody is sent to it any more will not: an answer within a network takes less than a millisecond.
const ANSWERS_MS_MAX: u64 = 200;

/// What a node's tables follow from.
#[derive(Clone, Copy, Debug)]
pub struct ServiceFilterConfig {
    pub cluster: ClusterNetwork,
    /// The node's part of the pods' range.
    pub range: Ipv4Net,
}

/// The services' tables of one node.
#[derive(Clone, Debug)]
pub struct ServiceFilter {
    tables: Arc<Mutex<Tables>>,
    /// For the kernel's connections, which may be many: no change of services waits for them.
    connections: Arc<Mutex<Socket>>,
}

impl ServiceFilter {
    /// For the network namespace in which this is called. Changes nothing.
    ///
    /// # Errors
    /// The kernel has no packet filter, or this process may not use it: services need [`super::proxy`] then.
    pub fn open(config: ServiceFilterConfig) -> Result<Self, NftError> {
        let mut socket = Socket::open()?;
        socket.tables()?;
        let tables = Tables {
            config,
            socket,
            node_ip: None,
            plugins: false,
            names: Names::open(config.range)?,
            dns: None,
            memory: Copies::default(),
            lost: BTreeSet::new(),
            known: None,
            has_lost: false,
            is_looking: false,
        };
        Ok(Self { tables: Arc::new(Mutex::new(tables)), connections: Arc::new(Mutex::new(Socket::open()?)) })
    }

    /// For a node that is known by this address. Where that is the machine's loopback interface, its ports answer there, too, for the machine itself.
    #[must_use]
    pub fn at(self, node_ip: IpAddr) -> Self {
        self.tables.lock().node_ip = Some(node_ip).filter(IpAddr::is_loopback);
        self
    }

    /// For a node whose pods have their addresses from plugins, see [`super::cni`]: they may lie in other nodes' ranges, and are served all the same.
    #[must_use]
    pub fn with_plugins(self) -> Self {
        self.tables.lock().plugins = true;
        self
    }

    /// Has this node answer the questions of its pods, and of the machine itself, to the cluster's DNS address: at this IPv4 address and port of the machine, for UDP and TCP.
    /// `None`: they go to the endpoints of the service with that address.
    ///
    /// # Errors
    /// Nothing has changed.
    pub async fn answer_dns(&self, resolver: Option<SocketAddr>) -> Result<(), ServiceTableError> {
        self.with(move |tables| {
            let before = std::mem::replace(&mut tables.dns, resolver);
            if before == resolver {
                return Ok(());
            }
            tables.remake().and_then(|()| tables.name()).inspect_err(|_| tables.dns = before)?;
            tables.forget_other_resolvers();
            Ok::<_, NftError>(())
        })
        .await
    }

    /// Deletes the node's tables. New connections to services fail from now on.
    ///
    /// # Errors
    /// The kernel refused.
    pub async fn remove(&self) -> Result<(), ServiceTableError> {
        self.with(|tables| {
            tables.known = None;
            tables.dns = None;
            tables.name()?;
            let mut batch = Batch::new();
            let own = tables.of_node();
            for table in tables.socket.tables()?.iter().filter(|table| table.name == own) {
                batch.delete_table(table);
            }
            tables.socket.commit(batch)
        })
        .await
    }

    /// Makes tables anew that others have deleted, or changed. Whether there were any.
    pub(crate) async fn mend(&self, found: Found) -> Result<bool, ServiceTableError> {
        let mended = self.with(move |tables| tables.mend(&found)).await?;
        if mended {
            self.forget_unanswered();
        }
        Ok(mended)
    }

    /// Connections of TCP end by themselves, and may go on while their endpoint still serves them. But who asked one that does not answer, since
    /// its machine is dead, asks again after a second, and is to reach another then. One task looks after all endpoints that are lost meanwhile.
    fn forget_unanswered(&self) {
        let mut tables = self.tables.lock();
        if !tables.has_lost || std::mem::replace(&mut tables.is_looking, true) {
            return;
        }
        let filter = self.clone();
        tokio::spawn(async move {
            while filter.tables.lock().goes_on_looking() {
                tokio::time::sleep(Duration::from_millis(ANSWERS_MS_MAX)).await;
                let filter = filter.clone();
                let forgotten = tokio::task::spawn_blocking(move || {
                    let places = filter.tables.lock().places();
                    let astray = |connection: &Connection| places.leads_astray(connection);
                    filter.connections.lock().forget_unanswered(number(Protocol::Tcp), astray)
                });
                if let Ok(Err(error)) = forgotten.await {
                    tracing::warn!(%error, "who asked a dead endpoint waits for it");
                }
            }
        });
    }

    async fn with<T: Send + 'static, E: Into<Cause> + Send + 'static>(
        &self,
        work: impl FnOnce(&mut Tables) -> Result<T, E> + Send + 'static,
    ) -> Result<T, ServiceTableError> {
        let tables = Arc::clone(&self.tables);
        let done = tokio::task::spawn_blocking(move || work(&mut tables.lock())).await;
        let done = done.map_or_else(|_| Err("the agent is stopping".into()), |done| done.map_err(Into::into));
        done.map_err(|error: Cause| ServiceTableError(format!("services cannot be changed: {}", in_one_line(&*error))))
    }
}

/// Each call is one transaction: no connection sees a part of it, and an error has changed nothing.
#[async_trait]
impl ServiceTable for ServiceFilter {
    async fn replace(&self, all: Vec<ServicePort>) -> Result<(), ServiceTableError> {
        self.with(move |tables| tables.replace(all)).await?;
        self.forget_unanswered();
        Ok(())
    }

    async fn apply(&self, changed: Vec<ServicePort>, removed: Vec<String>) -> Result<(), ServiceTableError> {
        self.with(move |tables| -> Result<(), Cause> {
            // Forgotten unless the kernel takes it all.
            let known = tables.known.take().ok_or("not all of them are known, so they have to be replaced first")?;
            Ok(tables.apply(known, changed, &removed)?)
        })
        .await?;
        self.forget_unanswered();
        Ok(())
    }

    async fn sever(&self, lost: BTreeSet<IpNet>) -> Result<(), ServiceTableError> {
        self.with(move |tables| {
            if tables.lost == lost {
                return Ok(());
            }
            let before = std::mem::replace(&mut tables.lost, lost);
            tables.remake().inspect_err(|_| tables.lost = before)
        })
        .await
    }
}

#[derive(Debug)]
struct Tables {
    config: ServiceFilterConfig,
    socket: Socket,
    /// See [`ServiceFilter::at`].
    node_ip: Option<IpAddr>,
    /// See [`ServiceFilter::with_plugins`].
    plugins: bool,
    /// See [`ServiceFilter::answer_dns`].
    dns: Option<SocketAddr>,
    names: Names,
    memory: Copies,
    /// See [`ServiceTable::sever`].
    lost: BTreeSet<IpNet>,
    /// What the kernel has; `None` before the first [`Tables::replace`] and after an error.
    known: Option<Known>,
    /// An endpoint was taken out, and who asked it may still wait for its answer.
    has_lost: bool,
    /// Somebody does, see [`ServiceFilter::forget_unanswered`].
    is_looking: bool,
}

#[derive(Debug, Default)]
struct Known {
    ports: HashMap<String, ServicePort>,
    /// How many ports need each element of [`Place::Selves`].
    selves: HashMap<Element, u32>,
    /// Chains that are there, by family. Those that nobody needs any more stay until the next agent comes: there are few.
    ways: HashSet<(Ip, Way)>,
    families: HashSet<Ip>,
}

/// Elements to delete and to add in the table of one family.
#[derive(Debug, Default)]
struct Difference {
    gone: BTreeSet<(Place, Element)>,
    new: BTreeSet<(Place, Element)>,
}

impl Tables {
    fn of_node(&self) -> String {
        format!("phalanx-services-{}", self.config.range.network())
    }

    fn table(&self, ip: Ip) -> Table {
        Table::new(if ip == Ip::V4 { Family::Ipv4 } else { Family::Ipv6 }, self.of_node())
    }

    fn ranges(&self, ip: Ip) -> Ranges {
        let (ServiceFilterConfig { cluster, range }, mixed) = (self.config, self.plugins);
        match ip {
            Ip::V4 => Ranges { pods: Some(cluster.pods.into()), own: Some(range.into()), mixed },
            Ip::V6 => {
                let own =
                    cluster.ipv6_of(range.network()).and_then(|at| Ipv6Net::new(at, 96 + range.prefix_len()).ok());
                Ranges { pods: cluster.pods_v6.map(IpNet::V6), own: own.map(IpNet::V6), mixed }
            }
        }
    }

    // ---- changes -------------------------------------------------------------------------------------------------------------

    fn apply(&mut self, mut known: Known, changed: Vec<ServicePort>, removed: &[String]) -> Result<(), NftError> {
        let mut batch = Batch::new();
        let old: Vec<ServicePort> = removed
            .iter()
            .chain(changed.iter().map(|port| &port.name))
            .filter_map(|name| known.ports.remove(name))
            .collect();
        for ip in [Ip::V4, Ip::V6] {
            let (difference, ways) = difference(&old, &changed, ip, &mut known.selves);
            if difference.new.is_empty() && difference.gone.is_empty() {
                continue;
            }
            if known.families.insert(ip) {
                self.make(&mut batch, ip);
            }
            let table = self.table(ip);
            write(&mut batch, &table, &difference.gone, DELETE);
            for way in ways {
                if known.ways.insert((ip, way)) {
                    self.write_way(&mut batch, ip, &way);
                }
            }
            write(&mut batch, &table, &difference.new, ADD);
        }
        if let Err(error) = self.socket.commit(batch) {
            tracing::info!(%error, "somebody has changed the services' table: it is made anew");
            return self.replace(known.ports.into_values().chain(changed).collect());
        }
        self.forget_connections(&old, &changed)?;
        known.ports.extend(changed.into_iter().map(|port| (port.name.clone(), port)));
        self.known = Some(known);
        Ok(())
    }

    /// Leads the machine's own questions for names to where its pods' go.
    fn name(&mut self) -> Result<(), NftError> {
        self.names.lead(self.dns_service(), self.dns)
    }

    fn dns_service(&self) -> SocketAddr {
        SocketAddr::new(self.config.cluster.dns_service().into(), DNS_PORT)
    }

    fn mend(&mut self, found: &Found) -> Result<bool, NftError> {
        let seen = found.now(&mut self.socket)?;
        self.names.mend(&seen)?;
        let Some(known) = &self.known else { return Ok(false) };
        if known.families.iter().all(|ip| seen.is_whole(&self.table(*ip))) {
            if known.ports.values().any(|port| port.affinity_s.is_some()) {
                let tables = known.families.iter().map(|ip| (*ip, self.table(*ip))).collect::<Vec<_>>();
                // Deleted in this moment: the last copy stays.
                let _ = self.memory.take(&mut self.socket, tables.into_iter());
            }
            return Ok(false);
        }
        self.replace_again().map(|()| true)
    }

    /// Makes all that is known true once more.
    fn replace_again(&mut self) -> Result<(), NftError> {
        let Some(known) = self.known.take() else { return Ok(()) };
        let all = known.ports.values().cloned().collect();
        self.replace(all).inspect_err(|_| self.known = Some(known))
    }

    fn replace(&mut self, all: Vec<ServicePort>) -> Result<(), NftError> {
        self.known = None;
        let mut known = Known::default();
        let there = self.socket.tables()?;
        let mut batch = Batch::new();
        let mut anew = Batch::new();
        for ip in [Ip::V4, Ip::V6] {
            let (Difference { new: wanted, .. }, ways) = difference(&[], &all, ip, &mut known.selves);
            let table = self.table(ip);
            let exists = there.contains(&table);
            // IPv6 is left alone where nobody uses it: the kernel may not have it.
            if ip == Ip::V6 && wanted.is_empty() && !exists {
                continue;
            }
            known.families.insert(ip);
            known.ways.extend(ways.iter().map(|way| (ip, *way)));

            anew.delete_table(&table);
            self.make(&mut anew, ip);
            ways.iter().for_each(|way| self.write_way(&mut anew, ip, way));
            write(&mut anew, &table, &wanted, ADD);
            self.memory.restore(&mut anew, ip, &table);

            let found = if exists { self.elements(&table)? } else { BTreeSet::new() };
            let chains = if exists { self.socket.chains(&table)? } else { Vec::new() };
            let found_sets = if exists { self.socket.sets(&table)? } else { Vec::new() };
            self.make(&mut batch, ip);
            write(&mut batch, &table, &found.difference(&wanted).cloned().collect(), DELETE);
            ways.iter().for_each(|way| self.write_way(&mut batch, ip, way));
            write(&mut batch, &table, &wanted.difference(&found).cloned().collect(), ADD);
            if !exists {
                self.memory.restore(&mut batch, ip, &table);
            }
            let needed: HashSet<String> =
                ways.iter().map(Way::chain).chain(CHAINS.map(|(name, _)| name.to_owned())).collect();
            for chain in chains.iter().filter(|chain| !needed.contains(*chain)) {
                batch.delete_chain(&table, chain);
            }
            // Another version of this program had them, and no rule names them any more.
            let needed = sets(ip);
            for name in found_sets.iter().filter(|name| needed.iter().all(|set| set.name != **name)) {
                batch.delete_set(&table, name);
            }
        }
        // Another version of this program may have left sets of another form: then all is made anew, at one moment, too.
        if let Err(error) = self.socket.commit(batch) {
            tracing::info!(%error, "the services' table cannot be taken over and is made anew");
            self.socket.commit(anew)?;
        }
        self.forget_connections(&[], &all)?;
        self.forget_other_resolvers();
        known.ports.extend(all.into_iter().map(|port| (port.name.clone(), port)));
        self.known = Some(known);
        Ok(())
    }

    fn elements(&mut self, table: &Table) -> Result<BTreeSet<(Place, Element)>, NftError> {
        let mut found = BTreeSet::new();
        for place in Place::ALL {
            match self.socket.elements(table, place.name()) {
                Ok(elements) => found.extend(elements.into_iter().map(|element| (place, element))),
                Err(error) if error.is_missing() => {}
                Err(error) => return Err(error),
            }
        }
        Ok(found)
    }

    // ---- the table's frame ---------------------------------------------------------------------------------------------------

    /// Makes a table with its sets and with all chains but those of [`Way`]s, or brings them up to date.
    fn make(&self, batch: &mut Batch, ip: Ip) {
        let table = self.table(ip);
        batch.add_table(&table);
        for set in sets(ip) {
            batch.add_set(&table, &set);
        }
        for (chain, base) in CHAINS {
            batch.add_chain(&table, chain, base);
            batch.flush_chain(&table, chain);
        }
        for (chain, rule) in self.frame(ip) {
            batch.add_rule(&table, chain, &rule);
        }
    }

    /// Brings what no service has a part in up to date. The first [`Tables::replace`] makes it anyway.
    fn remake(&mut self) -> Result<(), NftError> {
        let Some(known) = &self.known else { return Ok(()) };
        let mut batch = Batch::new();
        known.families.iter().for_each(|ip| self.make(&mut batch, *ip));
        self.socket.commit(batch).or_else(|_| self.replace_again())
    }

    fn frame(&self, ip: Ip) -> Vec<(&'static str, Rule)> {
        let rule = || Rule::new(ip);
        let new = || rule().has(Field::ConnectionState, state::NEW);
        let to_node = |rule: Rule| {
            let rule = rule.is(Field::DestinationType, LOCAL);
            // What is open on this machine's loopback interface is nobody else's business.
            if ip == Ip::V4 { rule.outside(Field::Destination, LOOPBACK.into()) } else { rule }
        };
        let (address, port) = (core::Face::Cluster.key(), core::Face::NodePort.key());
        let mut rules = Vec::new();
        if let (Some(own), Some(to), Ip::V4) = (self.ranges(ip).own, self.dns, ip) {
            let dns = Value::Ip(self.config.cluster.dns_service().into());
            for protocol in [Protocol::Udp, Protocol::Tcp] {
                let question = rule().within(Field::Source, own).is(Field::Destination, dns.clone());
                let question = question.is(Field::Protocol, Value::Protocol(number(protocol)));
                rules.push((PREROUTING, question.is(Field::DestinationPort, Value::Port(DNS_PORT)).dnat_to(to)));
            }
        }
        for chain in [PREROUTING, OUTPUT] {
            rules.push((chain, rule().verdict_from(address, Place::Services.name())));
            rules.push((chain, to_node(rule()).verdict_from(port, Place::NodePorts.name())));
        }
        // Others than the machine itself cannot mean its loopback interface.
        let near = self.node_ip.filter(|of| Ip::of(*of) == ip).map(|of| rule().is(Field::Destination, Value::Ip(of)));
        rules.extend(near.iter().cloned().map(|to| (OUTPUT, to.verdict_from(port, Place::NodePorts.name()))));
        // What stays on this machine has one of its addresses already.
        let leaving = |rule: Rule| rule.is_not(Field::DestinationType, LOCAL).masquerade();
        let marked = rule().has(Field::Mark, MASQUERADE_MARK).clear_mark(MASQUERADE_MARK);
        rules.push((POSTROUTING, leaving(marked)));
        let itself = rule().in_set(&[Field::Source, Field::Destination], Place::Selves.name());
        rules.push((POSTROUTING, leaving(itself)));

        let with_source = [address, &[Field::Source]].concat();
        let guarded = new().in_set(address, Place::Guarded.name()).not_in_set(&with_source, Place::Sources.name());
        rules.push((GUARD, guarded.verdict(&Verdict::Drop)));
        let tcp = || Value::Protocol(number(Protocol::Tcp));
        let services = match ip {
            Ip::V4 => Some(IpNet::V4(self.config.cluster.services)),
            Ip::V6 => self.config.cluster.services_v6.map(IpNet::V6),
        };
        // A new connection may still go to another endpoint, with its next try.
        let open = || rule().has(Field::ConnectionState, state::ESTABLISHED).is(Field::ConnectionDirection, ORIGINAL);
        let own = self.ranges(ip).own;
        let lost = self.lost.iter().filter(|range| Ip::of(range.addr()) == ip && Some(**range) != own);
        let severed = lost.map(|range| open().is(Field::Protocol, tcp()).within(Field::Destination, *range).reset());
        let severed: Vec<Rule> = severed.collect();
        let to_services = services.map(|services| new().within(Field::Destination, services));
        // The table of their own node says who is refused, and how.
        let others = to_services.clone().and_then(|rule| self.ranges(ip).of_others(rule));
        rules.extend(others.map(|others| (REFUSE, others.verdict(&Verdict::Return))));
        for chain in [REFUSE, REFUSE_OWN] {
            rules.extend(severed.iter().map(|rule| (chain, rule.clone())));
            rules.push((chain, new().verdict_from(address, Place::Refused.name())));
            rules.push((chain, to_node(new()).verdict_from(port, Place::RefusedNodePorts.name())));
            // No service has this address and port, and nobody else can.
            let unknown = to_services.clone();
            rules.extend(unknown.map(|rule| (chain, rule.verdict(&Verdict::Goto(REJECT.to_owned())))));
        }
        let refused =
            |to: Rule| to.has(Field::ConnectionState, state::NEW).verdict_from(port, Place::RefusedNodePorts.name());
        rules.extend(near.map(|to| (REFUSE_OWN, refused(to))));
        rules.push((REJECT, rule().is(Field::Protocol, tcp()).reset()));
        rules.push((REJECT, rule().reject()));
        rules
    }

    fn write_way(&self, batch: &mut Batch, ip: Ip, way: &Way) {
        let (table, chain) = (self.table(ip), way.chain());
        batch.add_chain(&table, &chain, None);
        batch.flush_chain(&table, &chain);
        for rule in way.rules(ip, self.ranges(ip)) {
            batch.add_rule(&table, &chain, &rule);
        }
    }

    // ---- connections that lead nowhere ---------------------------------------------------------------------------------------

    /// UDP has no connections that end, so the kernel would send a client that goes on asking to an endpoint that is gone, or to nobody.
    fn forget_connections(&mut self, old: &[ServicePort], new: &[ServicePort]) -> Result<(), NftError> {
        if !loses_endpoints(old, new) {
            return Ok(());
        }
        self.has_lost = true;
        let dns = self.dns_service();
        let answered_here = self.dns.is_some();
        // The new ones last: an address may have passed from one port to another.
        let places =
            Places::of(Protocol::Udp, old.iter().map(|port| (port, false)).chain(new.iter().map(|p| (p, true))));
        if places.is_empty() {
            return Ok(());
        }
        // An answer of the node's own resolver that is on its way would be lost.
        let stale =
            |connection: &Connection| !(answered_here && connection.to == dns) && places.leads_astray(connection);
        self.socket.forget_connections(number(Protocol::Udp), stale)
    }

    /// Who asks for names from one port again and again would go on asking the resolver of an agent that has ended, or nobody. Pods of other nodes on
    /// this machine ask theirs.
    fn forget_other_resolvers(&mut self) {
        let Some(resolver) = self.dns else { return };
        let (dns, Ranges { pods, own, .. }) = (self.dns_service(), self.ranges(Ip::V4));
        let is_stale = |asked: &Connection| {
            let comes_from = |range: Option<IpNet>| range.is_some_and(|range| range.contains(&asked.from.ip()));
            asked.to == dns && asked.answers != resolver && (comes_from(own) || !comes_from(pods))
        };
        if let Err(error) = self.socket.forget_connections(number(Protocol::Udp), is_stale) {
            tracing::warn!(%error, "who has asked for names before may get no answer");
        }
    }

    fn goes_on_looking(&mut self) -> bool {
        self.is_looking = std::mem::take(&mut self.has_lost);
        self.is_looking
    }

    /// Where everything of TCP leads now.
    fn places(&self) -> Places {
        let ports = self.known.iter().flat_map(|known| known.ports.values());
        Places::of(Protocol::Tcp, ports.map(|port| (port, true)))
    }
}

/// Whether any port is not led to an endpoint any more that it was led to before.
fn loses_endpoints(old: &[ServicePort], new: &[ServicePort]) -> bool {
    let before: HashMap<&str, &ServicePort> = old.iter().map(|port| (port.name.as_str(), port)).collect();
    let only_more = |port: &ServicePort| {
        before.get(port.name.as_str()).is_some_and(|old| {
            let stays = |endpoint| port.endpoints.contains(endpoint);
            !old.endpoints.is_empty() && old.endpoints.iter().all(stays) && old.local_endpoints.iter().all(stays)
        })
    };
    !new.iter().all(only_more) || old.len() != new.len()
}

/// Where ports of a protocol lead, by what clients ask for.
#[derive(Default)]
struct Places {
    addresses: HashMap<SocketAddr, Vec<SocketAddr>>,
    node_ports: HashMap<u16, Vec<SocketAddr>>,
}

impl Places {
    /// Ports, and whether they are there. Later ones count more.
    fn of<'a>(protocol: Protocol, ports: impl Iterator<Item = (&'a ServicePort, bool)>) -> Self {
        let mut places = Self::default();
        for (port, is_there) in ports.filter(|(port, _)| port.protocol == protocol) {
            let endpoints =
                || if is_there { [&port.endpoints[..], &port.local_endpoints].concat() } else { Vec::new() };
            for address in port.cluster_ips.iter().chain(&port.external_ips) {
                places.addresses.insert(SocketAddr::new(*address, port.port), endpoints());
            }
            if let Some(node_port) = port.node_port {
                places.node_ports.insert(node_port, endpoints());
            }
        }
        places
    }

    fn is_empty(&self) -> bool {
        self.addresses.is_empty() && self.node_ports.is_empty()
    }

    /// Whether it is with somebody who is no endpoint of what it asked for.
    fn leads_astray(&self, connection: &Connection) -> bool {
        if let Some(endpoints) = self.addresses.get(&connection.to) {
            return !endpoints.contains(&connection.answers);
        }
        // A port of this number on another machine is not ours; what was not translated is left alone.
        let endpoints = self.node_ports.get(&connection.to.port());
        connection.answers != connection.to && endpoints.is_some_and(|all| !all.contains(&connection.answers))
    }
}

/// Deletes all tables of this program, also those of pods and policies, of the nodes whose range lies in this one: those of a cluster that is
/// gone.
///
/// # Errors
/// The kernel refused, and nothing has changed.
pub fn remove_all(socket: &mut Socket, pods: Ipv4Net) -> Result<(), NftError> {
    let mut batch = Batch::new();
    // Those of names end with their processes, and nobody else may delete them.
    for table in socket.tables()?.into_iter().filter(|table| !table.name.starts_with(names::PREFIX)) {
        let range = table.name.strip_prefix("phalanx-").and_then(|name| name.split_once('-'));
        let range = range.and_then(|(_, range)| range.parse::<IpAddr>().ok());
        if range.is_some_and(|range| IpNet::V4(pods).contains(&range)) {
            batch.delete_table(&table);
        }
    }
    socket.commit(batch)
}

const LOOPBACK: Ipv4Net = Ipv4Net::new_assert(std::net::Ipv4Addr::new(127, 0, 0, 0), 8);

const PREROUTING: &str = "prerouting";
const OUTPUT: &str = "output";
const POSTROUTING: &str = "postrouting";
const GUARD: &str = "guard";
const REFUSE: &str = "refuse";
const REFUSE_OWN: &str = "refuse-own";

const fn base(kind: Kind, hook: Hook, priority: i32) -> Option<Base> {
    Some(Base { kind, hook, priority })
}

/// The chains that are always there. Who may come is looked at before destinations are translated (-100), who is sent away after all tables
/// of this machine had their turn.
const CHAINS: [(&str, Option<Base>); 7] = [
    (REJECT, None),
    (PREROUTING, base(Kind::Nat, Hook::Prerouting, -100)),
    (OUTPUT, base(Kind::Nat, Hook::Output, -100)),
    (POSTROUTING, base(Kind::Nat, Hook::Postrouting, 100)),
    (GUARD, base(Kind::Filter, Hook::Prerouting, -110)),
    (REFUSE, base(Kind::Filter, Hook::Prerouting, -90)),
    (REFUSE_OWN, base(Kind::Filter, Hook::Output, -90)),
];

type Change = fn(&mut Batch, &Table, &str, Vec<&Element>);
const ADD: Change = |batch, table, set, elements| batch.add_elements(table, set, elements);
const DELETE: Change = |batch, table, set, elements| batch.delete_elements(table, set, elements);

/// Deletes or adds elements, those of one set together.
fn write(batch: &mut Batch, table: &Table, elements: &BTreeSet<(Place, Element)>, change: Change) {
    for place in Place::ALL {
        let of: Vec<&Element> = elements.iter().filter(|(p, _)| *p == place).map(|(_, element)| element).collect();
        change(batch, table, place.name(), of);
    }
}

/// What changes in the table of a family when some ports become others, and which chains the new ones need.
fn difference(
    old: &[ServicePort],
    new: &[ServicePort],
    ip: Ip,
    selves: &mut HashMap<Element, u32>,
) -> (Difference, BTreeSet<Way>) {
    let mut difference = Difference::default();
    let mut ways = BTreeSet::new();
    for port in new {
        let Content { elements, ways: needed } = content(port, ip);
        ways.extend(needed);
        for (place, element) in elements {
            if place == Place::Selves {
                let count = selves.entry(element.clone()).or_default();
                *count += 1;
                if *count > 1 {
                    continue;
                }
            }
            difference.new.insert((place, element));
        }
    }
    for (place, element) in old.iter().flat_map(|port| content(port, ip).elements) {
        if place == Place::Selves {
            let count = selves.entry(element.clone()).or_default();
            *count = count.saturating_sub(1);
            if *count > 0 {
                continue;
            }
            selves.remove(&element);
        }
        if !difference.new.remove(&(place, element.clone())) {
            difference.gone.insert((place, element));
        }
    }
    (difference, ways)
}

#[cfg(test)]
mod tests;
