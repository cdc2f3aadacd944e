//! Enforces NetworkPolicies for this node's pods with nftables.
//!
//! ```text
//! policies, pods, namespaces ──core──▶ Plan ──(what differs from the last one)──▶ one transaction ──▶ the node's table
//! ```
//! Established connections stay open when policies change. The kernel tracks them from the start, because the pods' own
//! table uses NAT. The table remains when the agent exits, so nothing more is allowed than before, and the next agent
//! replaces it atomically.
//!
//! Another program may delete the table, for example by loading rules that start with `flush ruleset`. It is then
//! recreated, and meanwhile a second table that only this process can delete enforces the policies (`shield`). On
//! kernels without such tables, all open connections that policies forbid are cut in both directions, because any of
//! them may have started during the gap.
//!
//! An error must never leave a selected pod unprotected: a failed change changes nothing. Called by the agent's
//! `services` actor, and before any container of a pod starts.
mod core;
mod ingress;
mod shield;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use ipnet::Ipv4Net;
use parking_lot::Mutex;

use self::core::{Direction, Plan, plan, rules};
pub use self::core::{Objects, admits_ingress, applies_to, is_at};
pub use self::ingress::identify as identify_ingress;
pub use self::ingress::node_addresses;
use self::shield::Shield;
use super::drift::Found;
use super::nft::{
    Base, Batch, Connection, Element, Family, Field, Hook, Ip, Kind, NftError, Rule, Set, Socket, Table, Type, Value,
    Verdict, state,
};

const FORWARD: &str = "forward";
/// The set of (pod, same pod) address pairs, which lets a pod reach itself.
const SELVES: &str = "selves";
/// The set of forbidden connections that were open when the table had to be recreated.
const CUT: &str = "cut";
/// How long those are rejected. Both ends have given up by then, because TCP retransmits for about 15 minutes.
const CUT_LASTS: Duration = Duration::from_secs(3600);
/// The IP protocol numbers that policies can name.
const PROTOCOLS: [u8; 3] = [TCP, 17, 132];
const TCP: u8 = 6;
/// ICMP and ICMPv6.
const PINGS: [u8; 2] = [1, 58];

/// The NetworkPolicy tables of one node.
#[derive(Clone, Debug)]
pub struct PolicyFilter(Arc<Mutex<Tables>>);

#[derive(Debug)]
struct Tables {
    name: String,
    socket: Socket,
    /// The kernel's state. An IP version has no entry until this process has written its table.
    known: BTreeMap<Ip, Plan>,
    /// `None` only in tests of the behavior without a shield.
    shield: Option<Shield>,
}

impl PolicyFilter {
    /// Opens the filter in the current network namespace, for the node with this pod range. Changes nothing.
    ///
    /// # Errors
    /// The kernel has no nftables.
    pub fn open(range: Ipv4Net) -> Result<Self, NftError> {
        let name = format!("phalanx-policies-{}", range.network());
        let (socket, shield) = (Socket::open()?, Some(Shield::open(range)?));
        Ok(Self(Arc::new(Mutex::new(Tables { name, socket, known: BTreeMap::new(), shield }))))
    }

    /// Simulates a kernel without owned tables.
    #[cfg(test)]
    pub(crate) fn without_shield(self) -> Self {
        self.0.lock().shield = None;
        self
    }

    /// Applies the policies to the pods of the named node. `objects` must be complete. Blocks for a few milliseconds,
    /// so do not call it from async code.
    ///
    /// # Errors
    /// The kernel rejected the change, and nothing has changed.
    pub fn enforce(&self, node: &str, objects: &Objects<'_>) -> Result<(), NftError> {
        self.enforce_among(node, objects, &BTreeSet::new())
    }

    /// Like [`Self::enforce`], and policies can also select the Ingress of the nodes with these [`node_addresses`].
    ///
    /// # Errors
    /// The kernel rejected the change, and nothing has changed.
    pub fn enforce_among(&self, node: &str, objects: &Objects<'_>, nodes: &BTreeSet<IpAddr>) -> Result<(), NftError> {
        let plans = [Ip::V4, Ip::V6].map(|ip| (ip, plan(node, objects, nodes, ip)));
        self.0.lock().enforce(plans.into_iter().collect())
    }

    /// Deletes the node's tables, which leaves all pods unrestricted.
    ///
    /// # Errors
    /// The kernel rejected the change, and nothing has changed.
    pub fn remove(&self) -> Result<(), NftError> {
        self.enforce("", &Objects::default())
    }

    /// Recreates the tables that another program deleted or changed. Blocks like [`Self::enforce`].
    pub(crate) fn repair(&self, found: &Found) -> Result<bool, NftError> {
        let mut tables = self.0.lock();
        let known = std::mem::take(&mut tables.known);
        let repaired = tables.repair(&known, found);
        tables.known = known;
        tables.raise_shield();
        repaired
    }
}

impl Tables {
    fn table(&self, ip: Ip) -> Table {
        Table::new(if ip == Ip::V4 { Family::Ipv4 } else { Family::Ipv6 }, self.name.clone())
    }

    fn enforce(&mut self, plans: BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        let known = std::mem::take(&mut self.known);
        let mut done = self.write(&known, &plans);
        if let (Err(error), false) = (&done, known.is_empty()) {
            tracing::info!(%error, "another program changed the network policy table; recreating it");
            done = self.recreate(&plans);
        }
        self.known = if done.is_ok() { plans } else { known };
        if let (Ok(()), Some(shield)) = (&done, &mut self.shield) {
            shield.follow(&self.known);
        }
        done
    }

    fn repair(&mut self, known: &BTreeMap<Ip, Plan>, found: &Found) -> Result<bool, NftError> {
        let mut is_broken = false;
        let seen = found.now(&mut self.socket)?;
        for (ip, plan) in known.iter().filter(|(_, plan)| !plan.is_empty()) {
            let table = self.table(*ip);
            is_broken |= match seen.may_be_whole(&table) {
                Some(is_whole) => !is_whole,
                None => !self.has_plan(&table, *ip, plan)?,
            };
        }
        if is_broken {
            self.recreate(known)?;
        }
        Ok(is_broken)
    }

    /// Creates the shield if it is missing. An exiting agent of this node may have owned its name until now.
    fn raise_shield(&mut self) {
        if let Some(shield) = self.shield.as_mut().filter(|shield| !shield.holds()) {
            shield.follow(&self.known);
        }
    }

    /// Whether the kernel's table contains the whole plan. Recreating it to be safe would cause as many notifications
    /// as were lost.
    fn has_plan(&mut self, table: &Table, ip: Ip, plan: &Plan) -> Result<bool, NftError> {
        let mut wanted: BTreeMap<&str, Elements> =
            plan.sets.iter().map(|(name, (_, elements))| (name.as_str(), elements.clone())).collect();
        for direction in Direction::ALL {
            wanted.insert(direction.map(), verdicts(plan, direction));
        }
        wanted.insert(SELVES, selves(plan));
        for (name, elements) in wanted {
            match self.socket.elements(table, name) {
                Ok(found) if elements.iter().eq(&found) => {}
                Err(error) if !error.is_missing() => return Err(error),
                _ => return Ok(false),
            }
        }
        let mut rules: BTreeMap<String, usize> = plan
            .chains
            .iter()
            .map(|(name, (direction, allowed))| (name.clone(), rules(*direction, allowed, ip).len()))
            .collect();
        rules.insert(FORWARD.to_owned(), frame(ip, true).len());
        Ok(self.socket.rules(table)? == rules)
    }

    fn write(&mut self, known: &BTreeMap<Ip, Plan>, plans: &BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        let there = if known.is_empty() { self.socket.tables()? } else { Vec::new() };
        let mut batch = Batch::new();
        for (ip, plan) in plans {
            let table = self.table(*ip);
            match known.get(ip) {
                Some(known) if known == plan => {}
                Some(known) if !known.is_empty() && !plan.is_empty() => change(&mut batch, &table, *ip, known, plan),
                // Without policies there is no table, so packets are not inspected.
                known => {
                    if known.is_some_and(|known| !known.is_empty()) || there.contains(&table) {
                        batch.delete_table(&table);
                    }
                    if !plan.is_empty() {
                        batch.add_table(&table);
                        make(&mut batch, &table, *ip, true);
                        change(&mut batch, &table, *ip, &Plan::default(), plan);
                    }
                }
            }
        }
        self.socket.commit(batch)
    }

    /// Recreates the tables after they were missing.
    fn recreate(&mut self, plans: &BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        self.write(&BTreeMap::new(), plans)?;
        if self.shield.as_ref().is_some_and(Shield::holds) {
            return Ok(());
        }
        // The table is restored even if this fails.
        if let Err(error) = self.cut_off(plans) {
            tracing::warn!(%error, "cannot cut connections that started while the network policy table was missing");
        }
        Ok(())
    }

    /// Cuts the open connections that policies forbid. Deleting their conntrack entries is not enough, because a packet
    /// from the allowed side would recreate them.
    fn cut_off(&mut self, plans: &BTreeMap<Ip, Plan>) -> Result<(), NftError> {
        let is_forbidden = |protocol: u8, open: &Connection| {
            let plan = plans.get(&Ip::of(open.from.ip()));
            plan.is_some_and(|plan| !plan.allows(protocol, open.from.ip(), open.answers))
        };
        let mut batch = Batch::new();
        for protocol in PROTOCOLS {
            for open in self.socket.connections(protocol)?.iter().filter(|open| is_forbidden(protocol, open)) {
                let packets = both_directions(protocol, open).map(|packet| packet.lasts(CUT_LASTS));
                batch.add_elements(&self.table(Ip::of(open.from.ip())), CUT, &packets);
            }
        }
        self.socket.commit(batch)?;
        // For ICMP only one side sends requests, so deleting the entry is enough.
        PINGS.into_iter().try_for_each(|ping| self.socket.forget_connections(ping, |open| is_forbidden(ping, open)))
    }
}

/// The [`CUT`] keys for both directions of a connection, as its packets pass this machine.
fn both_directions(protocol: u8, open: &Connection) -> [Element; 2] {
    [(open.from, open.answers), (open.answers, open.from)].map(|(from, to)| {
        let ends = [Value::Ip(from.ip()), Value::Ip(to.ip())];
        let ports = [Value::Protocol(protocol), Value::Port(from.port()), Value::Port(to.port())];
        Element::new(&[&ends[..], &ports].concat())
    })
}

/// Creates the table and its base chain for forwarded traffic. With `cuts`, it can also cut connections that started
/// while it was missing.
fn make(batch: &mut Batch, table: &Table, ip: Ip, cuts: bool) {
    let address = Type::Address(ip);
    batch.add_set(table, &Set::new(SELVES, &[address, address]));
    for direction in Direction::ALL {
        batch.add_set(table, &Set::verdict_map(direction.map(), &[address]));
    }
    batch.add_chain(table, FORWARD, Some(Base { kind: Kind::Filter, hook: Hook::Forward, priority: 0 }));
    if cuts {
        let packet = [address, address, Type::Protocol, Type::Port, Type::Port];
        batch.add_set(table, &Set::new(CUT, &packet).with_timeouts());
    }
    for rule in frame(ip, cuts) {
        batch.add_rule(table, FORWARD, &rule);
    }
}

/// The rules that do not depend on policies.
fn frame(ip: Ip, cuts: bool) -> Vec<Rule> {
    let rule = || Rule::new(ip);
    let mut rules = Vec::new();
    if cuts {
        let fields = [Field::Source, Field::Destination, Field::Protocol, Field::SourcePort, Field::DestinationPort];
        let cut = || rule().in_set(&fields, CUT);
        rules.extend([cut().is(Field::Protocol, Value::Protocol(TCP)).reset(), cut().verdict(&Verdict::Drop)]);
    }
    rules.extend([
        rule().has(Field::ConnectionState, state::ESTABLISHED | state::RELATED).verdict(&Verdict::Accept),
        rule().in_set(&[Field::Source, Field::Destination], SELVES).verdict(&Verdict::Accept),
        rule().verdict_from(&[Field::Source], Direction::Egress.map()),
        rule().verdict_from(&[Field::Destination], Direction::Ingress.map()),
        rule().verdict_from(&[Field::Destination], Direction::Network.map()),
        rule().verdict_from(&[Field::Source], Direction::Internal.map()),
    ]);
    rules
}

/// Adds the change between two plans: create new chains and sets, point pods at them, then delete the old ones.
fn change(batch: &mut Batch, table: &Table, ip: Ip, from: &Plan, to: &Plan) {
    let nothing = Elements::new();
    for (name, (keys, elements)) in &to.sets {
        let old = from.sets.get(name).map(|(_, old)| old);
        if old.is_none() {
            batch.add_set(table, &Set::new(name, &keys.types(ip)));
        }
        let old = old.unwrap_or(&nothing);
        batch.delete_elements(table, name, old.difference(elements));
        batch.add_elements(table, name, elements.difference(old));
    }
    for (name, (direction, allowed)) in to.chains.iter().filter(|(name, _)| !from.chains.contains_key(*name)) {
        batch.add_chain(table, name, None);
        for rule in rules(*direction, allowed, ip) {
            batch.add_rule(table, name, &rule);
        }
    }
    for direction in Direction::ALL {
        let (old, new) = (verdicts(from, direction), verdicts(to, direction));
        batch.delete_elements(table, direction.map(), old.iter().filter(|element| !new.contains(element)));
        batch.add_elements(table, direction.map(), new.iter().filter(|element| !old.contains(element)));
    }
    let (old, new) = (selves(from), selves(to));
    batch.delete_elements(table, SELVES, old.difference(&new));
    batch.add_elements(table, SELVES, new.difference(&old));
    for name in from.chains.keys().filter(|name| !to.chains.contains_key(*name)) {
        batch.delete_chain(table, name);
    }
    for name in from.sets.keys().filter(|name| !to.sets.contains_key(*name)) {
        batch.delete_set(table, name);
    }
}

type Elements = BTreeSet<Element>;

fn verdicts(plan: &Plan, of: Direction) -> Elements {
    let pods = plan.pods.iter().filter(|((direction, _), _)| *direction == of);
    pods.map(|((_, ip), chain)| Element::new(&[Value::Ip(*ip)]).verdict(Verdict::Jump(chain.clone()))).collect()
}

fn selves(plan: &Plan) -> Elements {
    plan.pods.keys().map(|(_, ip)| Element::new(&[Value::Ip(*ip), Value::Ip(*ip)])).collect()
}

#[cfg(test)]
mod tests;
