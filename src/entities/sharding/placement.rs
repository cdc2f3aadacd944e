//! Decides which sessions are open and which host gets each shard. Pure: time is an argument, in milliseconds.
//!
//! ```text
//!   free ── Assign ──▶ owned ── its host leaves, is cordoned or has too many ──▶ moving ── released ──▶ free
//!                        └──────────────── its session ends ───────────────────────┴──────────────────▶ free
//! ```
//! Only [`Change`]s are stored. Whether a shard is moving or released is known only in memory: the next coordinator
//! decides again, and hosts repeat their reports.
//!
//! A shard that has been on a later version of an entity may have state that earlier ones cannot load. It goes to those
//! only while no host with its version is available.
//!
//! Must never reassign a shard that its host may still run.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::records::{HostRecord, ShardRecord};
use crate::table::{Assignment, KindSpec, SessionId, Table, TableHost};
use crate::wire::Renew;

/// How many shards of one kind move at a time for the sake of balance. Calls to a moving shard wait.
const REBALANCING_MAX: usize = 16;
/// The maximum number of changes in one transaction. The rest follows in the next.
const CHANGES_MAX: usize = 2_048;

/// A write to the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Change {
    Open(String, HostRecord),
    Close(String),
    AddKind(KindSpec),
    Assign(ShardRecord),
}

#[derive(Debug, Default)]
pub(crate) struct Placement {
    hosts: BTreeMap<String, Host>,
    shards: BTreeMap<String, Vec<Option<Assignment>>>,
    /// For each shard, see [`ShardRecord::version`].
    versions: BTreeMap<String, BTreeMap<u16, u32>>,
    /// The nodes that wait for a session.
    applicants: BTreeMap<String, HostRecord>,
    ended_sessions: u64,
    /// See [`Table::history`].
    history: Option<u64>,
}

#[derive(Debug)]
struct Host {
    record: HostRecord,
    session: SessionId,
    /// When the lease ends.
    until_ms: u64,
    /// Whether the host has contacted this coordinator. One that has not may be dead, and gets no shards.
    has_renewed: bool,
    is_leaving: bool,
    is_cordoned: bool,
    /// The session is over, although the store may still have it.
    has_ended: bool,
}

impl Host {
    fn extend(&mut self, is_cordoned: bool, now_ms: u64) {
        self.until_ms = self.until_ms.max(now_ms + self.record.lease_ms);
        (self.has_renewed, self.is_cordoned) = (true, is_cordoned);
    }

    fn accepts(&self, kind: &str) -> bool {
        let is_available = self.has_renewed && !(self.has_ended || self.is_leaving || self.is_cordoned);
        is_available && self.record.kinds.iter().any(|spec| spec.kind == kind)
    }

    fn version(&self, kind: &str) -> u32 {
        self.record.kinds.iter().find(|spec| spec.kind == kind).map_or(0, |spec| spec.version)
    }
}

impl Placement {
    pub fn new(history: Option<u64>) -> Self {
        Self { history, ..Self::default() }
    }

    /// Returns the session that `record` asks for and extends its lease, or queues the request. An earlier session of
    /// the node must end first.
    pub fn open(&mut self, node: &str, record: HostRecord, is_cordoned: bool, now_ms: u64) -> Option<SessionId> {
        match self.hosts.get_mut(node) {
            Some(host) if host.record == record && !host.has_ended => {
                host.extend(is_cordoned, now_ms);
                self.applicants.remove(node);
                Some(host.session)
            }
            _ => {
                self.applicants.insert(node.to_owned(), record);
                None
            }
        }
    }

    /// Extends a lease. Returns `None` if the session has ended, and otherwise whether there may be new work.
    pub fn renew(&mut self, node: &str, renew: &Renew, is_cordoned: bool, now_ms: u64) -> Option<bool> {
        let host = self.hosts.get_mut(node).filter(|host| host.session == renew.session && !host.has_ended)?;
        let is_news = !host.has_renewed || host.is_cordoned != is_cordoned || (renew.is_leaving && !host.is_leaving);
        host.extend(is_cordoned, now_ms);
        host.is_leaving |= renew.is_leaving;
        for (spec, version) in host.record.kinds.iter_mut().zip(&renew.versions) {
            spec.version = *version;
        }
        for released in &renew.released {
            let shards = self.shards.get_mut(&released.kind);
            if let Some(shard) = shards.and_then(|shards| shards.get_mut(usize::from(released.number))) {
                shard.take_if(|owner| (owner.session, owner.token) == (renew.session, released.token));
            }
        }
        Some(is_news || !renew.released.is_empty())
    }

    /// Ends a session at the request of its host.
    pub fn close(&mut self, node: &str, session: SessionId) {
        if let Some(host) = self.hosts.get_mut(node).filter(|host| host.session == session) {
            host.has_ended = true;
        }
    }

    /// Returns when the next lease ends.
    pub fn next_expiry_ms(&self) -> Option<u64> {
        self.hosts.values().map(|host| host.until_ms).min()
    }

    /// Ends expired sessions, marks the shards that should move, and returns the next transaction. Its changes must be
    /// [applied](Self::apply) before the next call.
    pub fn plan(&mut self, now_ms: u64) -> Vec<Change> {
        for host in self.hosts.values_mut() {
            host.has_ended |= now_ms >= host.until_ms;
        }
        // One for each transaction, because its revision becomes the id of the session.
        let opened = self.applicants.iter().find(|(node, _)| self.hosts.get(*node).is_none_or(|host| host.has_ended));
        let mut changes = Vec::from_iter(opened.map(|(node, record)| Change::Open(node.clone(), record.clone())));
        for (node, host) in &self.hosts {
            if host.has_ended && opened.is_none_or(|(opened, _)| opened != node) {
                changes.push(Change::Close(node.clone()));
            }
        }
        let offered = self.hosts.values().flat_map(|host| &host.record.kinds);
        let new = offered.filter(|spec| spec.shards > 0 && !self.shards.contains_key(&spec.kind));
        let new: BTreeMap<&str, &KindSpec> = new.map(|spec| (spec.kind.as_str(), spec)).collect();
        changes.extend(new.into_values().cloned().map(Change::AddKind));

        let is_live = |owner: &Assignment| {
            self.hosts.get(&owner.node).is_some_and(|host| host.session == owner.session && !host.has_ended)
        };
        let mut totals: BTreeMap<String, usize> = BTreeMap::new();
        for shard in self.shards.values_mut().flatten() {
            shard.take_if(|owner| !is_live(owner));
            if let Some(owner) = shard {
                *totals.entry(owner.node.clone()).or_default() += 1;
            }
        }
        for (kind, shards) in &mut self.shards {
            let versions = self.versions.entry(kind.clone()).or_default();
            place(kind, shards, versions, &self.hosts, &mut totals, &mut changes);
        }
        // Sessions come first, so no shard is reassigned in the store before its old session is gone there.
        changes.truncate(CHANGES_MAX);
        changes
    }

    /// Applies a change that the store has recorded at `revision`.
    pub fn apply(&mut self, change: Change, revision: u64, now_ms: u64) {
        match change {
            Change::Open(node, record) => {
                if self.applicants.get(&node) == Some(&record) {
                    self.applicants.remove(&node);
                }
                let host = Host {
                    until_ms: now_ms + record.lease_ms,
                    record,
                    session: revision,
                    has_renewed: false,
                    is_leaving: false,
                    is_cordoned: false,
                    has_ended: false,
                };
                self.ended_sessions += u64::from(self.hosts.insert(node, host).is_some());
            }
            Change::Close(node) => self.ended_sessions += u64::from(self.hosts.remove(&node).is_some()),
            Change::AddKind(spec) => drop(self.shards.insert(spec.kind, vec![None; usize::from(spec.shards)])),
            Change::Assign(ShardRecord { kind, number, node, session, version }) => {
                self.versions.entry(kind.clone()).or_default().insert(number, version);
                if let Some(shard) = self.shards.get_mut(&kind).and_then(|all| all.get_mut(usize::from(number))) {
                    *shard = Some(Assignment { node, session, token: revision, is_moving: false });
                }
            }
        }
    }

    pub fn table(&self) -> Table {
        let hosts = self.hosts.iter().filter(|(_, host)| !host.has_ended).map(|(node, host)| {
            let kinds = host.record.kinds.iter().map(|spec| spec.kind.clone()).collect();
            (node.clone(), TableHost { session: host.session, kinds, is_leaving: host.is_leaving })
        });
        Table {
            hosts: hosts.collect(),
            shards: self.shards.clone(),
            ended_sessions: self.ended_sessions,
            is_upgraded: true,
            history: self.history,
        }
    }
}

/// Assigns the free shards of one kind, and marks those that should move. `totals` counts the shards of all kinds, and
/// breaks ties, so that singletons spread over the hosts.
fn place(
    kind: &str,
    shards: &mut [Option<Assignment>],
    versions: &BTreeMap<u16, u32>,
    hosts: &BTreeMap<String, Host>,
    totals: &mut BTreeMap<String, usize>,
    changes: &mut Vec<Change>,
) {
    let accepting = hosts.iter().filter(|(_, host)| host.accepts(kind));
    let mut loads: BTreeMap<&str, usize> = accepting.map(|(node, _)| (node.as_str(), 0)).collect();
    let latest = loads.keys().map(|node| hosts[*node].version(kind)).max().unwrap_or_default();
    let version_of = |number: u16| versions.get(&number).copied().unwrap_or_default();
    let can_run = |node: &str, number: u16| hosts[node].version(kind) >= version_of(number).min(latest);

    let mut moving = Vec::new();
    for (number, owner) in owned(shards) {
        let host = &hosts[&owner.node];
        let is_outdated = host.has_renewed && !can_run(&owner.node, number);
        let has_successor = !loads.is_empty() && (latest == 0 || latest >= host.version(kind));
        owner.is_moving |= host.is_leaving || (host.is_cordoned && has_successor) || is_outdated;
        if owner.is_moving {
            moving.push(number);
        } else if let Some(load) = loads.get_mut(owner.node.as_str()) {
            *load += 1;
        }
    }

    for (number, _) in (0..).zip(shards.iter()).filter(|(_, shard)| shard.is_none()) {
        let able = loads.iter_mut().filter(|(node, _)| can_run(node, number));
        let Some((node, load)) = able.min_by_key(|(node, load)| (**load, totals.get(**node).copied())) else { return };
        *load += 1;
        *totals.entry((*node).to_owned()).or_default() += 1;

        let session = hosts[*node].session;
        let version = version_of(number).max(hosts[*node].version(kind));
        changes.push(Change::Assign(ShardRecord {
            kind: kind.to_owned(),
            number,
            node: (*node).into(),
            session,
            version,
        }));
    }

    // A moving shard will go to the host with the fewest that can run it, so count it there.
    let add_to_least = |loads: &mut BTreeMap<&str, usize>, number: u16| {
        if let Some(load) = loads.iter_mut().filter(|(node, _)| can_run(node, number)).map(|(_, load)| load).min() {
            *load += 1;
        }
    };
    moving.iter().for_each(|number| add_to_least(&mut loads, *number));

    for _ in moving.len()..REBALANCING_MAX {
        let least = loads.values().copied().min().unwrap_or_default();
        let surplus = owned(shards).filter_map(|(number, owner)| {
            let (&node, &load) = loads.get_key_value(owner.node.as_str())?;
            let is_better = |(other, other_load): (&&str, &usize)| load > other_load + 1 && can_run(other, number);
            let should_move = !owner.is_moving && load > least + 1 && loads.iter().any(is_better);
            should_move.then_some(((load, node, Reverse(number)), owner))
        });
        let Some(((load, node, Reverse(number)), owner)) = surplus.max_by_key(|(rank, _)| *rank) else { return };

        owner.is_moving = true;
        loads.insert(node, load - 1);
        add_to_least(&mut loads, number);
    }
}

fn owned(shards: &mut [Option<Assignment>]) -> impl Iterator<Item = (u16, &mut Assignment)> {
    (0..).zip(shards).filter_map(|(number, shard)| Some((number, shard.as_mut()?)))
}
