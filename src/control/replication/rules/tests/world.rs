//! Two nodes that follow the rules, a store whose writes may arrive at any later time, and a leader that requests anything.

use std::collections::BTreeSet;
use std::time::Duration;

use phalanx_api::replication::{Record, Request, State};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use super::kernel::{File, Kernels};
use crate::protocol::Write;
use crate::record::{self, Change, Lead};
use crate::rules::{self, Disk, Link, Memory, Seen, Step};

const NAMES: [&str; 2] = ["a", "b"];
const ROUNDS: usize = 4;
const EVENTS: usize = 250;
const SETTLING_EVENTS: usize = 10_000;

/// A rule of `DESIGN.md` that the nodes do not follow.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Without {
    WriteBeforeThaw,
    SeeingBeforePairing,
    OwnAttachment,
    Comparison,
    KillBeforeThaw,
    MeetingAfterRestart,
    ArmingBeforePairing,
}

/// What must never happen.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Violation {
    /// A pod has started without an acknowledged write.
    LostWrite,
    /// The standby may take over, although it lacks one.
    StaleStandby,
    CopiesDiffer,
    /// All faults have ended, but the volume has not become paired and mounted.
    Stuck,
}

#[derive(Default)]
struct Agent {
    record: Option<Record>,
    memory: Memory,
    /// Chosen from what it has seen earlier.
    planned: Option<Step>,
    link_down_for: Duration,
}

#[derive(Default)]
struct Node {
    is_on: bool,
    is_stopping: bool,
    is_mounted: bool,
    has_store: bool,
    agent: Option<Agent>,
}

pub(super) struct World {
    random: StdRng,
    without: Option<Without>,
    kernels: Kernels,
    nodes: [Node; 2],
    has_cable: bool,
    record: Record,
    delayed: Vec<(usize, Write)>,
    /// Seeds have either restores of the cluster or rebuilt standbys, because together they can need a person.
    backup: Option<Record>,
    restores: bool,
    /// The host with the only good disk, after that of a primary has failed. No design survives its loss.
    spared: Option<usize>,
    is_calm: bool,
    pub history: Vec<String>,
    /// The kinds of steps that have succeeded.
    pub reached: BTreeSet<String>,
}

impl World {
    pub fn new(seed: u64, without: Option<Without>) -> Self {
        Self {
            random: StdRng::seed_from_u64(seed),
            without,
            kernels: Kernels::default(),
            nodes: Default::default(),
            has_cable: true,
            record: record::first(0, 0, NAMES[0].to_owned(), NAMES[1].to_owned()),
            delayed: Vec::new(),
            backup: None,
            restores: seed.is_multiple_of(4),
            spared: None,
            is_calm: false,
            history: Vec::new(),
            reached: BTreeSet::new(),
        }
    }

    pub fn acknowledged(&self) -> usize {
        self.kernels.acknowledged.len()
    }

    pub fn run(&mut self) -> Result<(), Violation> {
        // Random faults alone would leave the volume paired too rarely.
        for _ in 0..ROUNDS {
            self.settle()?;
            self.is_calm = false;

            let fault_percent = self.random.random_range(2..20);
            for _ in 0..EVENTS {
                let at = self.random.random_range(0..2);
                if self.random.random_ratio(fault_percent, 100) {
                    self.disturb(at)
                } else {
                    self.proceed(at)?
                }
                self.check()?;
            }
        }
        self.settle()
    }

    fn settle(&mut self) -> Result<(), Violation> {
        // Half of the new volumes are made under faults.
        if self.history.is_empty() && self.random.random_bool(0.5) {
            return Ok(());
        }

        self.is_calm = true;
        for _ in 0..SETTLING_EVENTS {
            let at = self.random.random_range(0..2);
            self.proceed(at)?;
            self.check()?;
            if self.is_whole() && self.delayed.is_empty() {
                let [one, other] = self.kernels.hosts.each_mut().map(|host| host.file().data.clone());
                let is_right = one == other && one.is_superset(&self.kernels.acknowledged);
                return if is_right { Ok(()) } else { Err(Violation::CopiesDiffer) };
            }
        }
        Err(Violation::Stuck)
    }

    fn check(&mut self) -> Result<(), Violation> {
        if self.is_whole() {
            self.spared = None;
        }

        let standby = self.standby();
        let host = &mut self.kernels.hosts[standby];
        let is_named = host.device.as_ref().map(|device| &device.attachment) == self.record.attachment.as_ref();
        let may_take_over = self.record.is_paired() && is_named && host.is(|status| status.disk == Disk::UpToDate);
        if may_take_over && !host.file().data.is_superset(&self.kernels.acknowledged) {
            return Err(Violation::StaleStandby);
        }
        Ok(())
    }

    fn is_whole(&self) -> bool {
        let is_current = |status: rules::Status| (status.link, status.disk) == (Link::Connected, Disk::UpToDate);
        self.record.is_paired()
            && !self.record.is_in_doubt()
            && self.nodes[1 - self.standby()].is_mounted
            && self.kernels.is_linked
            && self.kernels.hosts.iter().all(|host| host.is(is_current))
    }

    fn standby(&self) -> usize {
        usize::from(self.record.standby.node == NAMES[1])
    }

    fn disturb(&mut self, at: usize) {
        let is_spared = self.spared == Some(at);
        let is_primary = at != self.standby();
        let fault = match self.random.random_range(0..12) {
            0 if !is_spared => {
                self.power_off(at);
                "power loss"
            }
            1 => {
                self.nodes[at].agent = None;
                "agent crash"
            }
            2 | 3 if self.spared.is_none() => {
                self.has_cable = self.random.random_bool(0.5);
                self.kernels.is_linked = false;
                "cut"
            }
            4 => {
                self.nodes[at].has_store = false;
                "no store"
            }
            5 if !is_primary && self.spared.is_none() && self.kernels.hosts[at].is(|status| !status.is_primary) => {
                self.kernels.fail_disk(at);
                "standby's disk"
            }
            6 if is_primary && self.is_whole() && self.has_cable && !self.nodes[1 - at].is_stopping => {
                self.spared = Some(1 - at);
                self.kernels.fail_disk(at);
                if self.random.random_bool(0.5) {
                    // Nobody has recorded the failure when the machine returns with its old copy.
                    self.kernels.write(at);
                    self.power_off(at);
                    self.nodes[1 - at].has_store = false;
                }
                "primary's disk"
            }
            7 if !is_spared && self.nodes[at].is_on => {
                self.nodes[at].is_stopping = true;
                self.kernels.hosts[at].has_pod = false;
                "shutdown"
            }
            8..=10 if self.record.is_paired() && self.record.request.is_none() => {
                let request = if self.random.random_bool(0.7) { Request::Takeover } else { Request::Handover };
                self.record = record::requested(&self.record, Some(request));
                "request"
            }
            11 if self.spared.is_none() && !self.record.is_new() && !self.record.is_in_doubt() => self.replace(),
            _ => return,
        };
        self.history.push(format!("{}: {fault}", NAMES[at]));
    }

    /// Backs the cluster up, restores it, or replaces the standby.
    fn replace(&mut self) -> &'static str {
        if !self.restores {
            // The real leader spares a standby only while the primary reports no problem.
            let is_working = self.kernels.hosts[1 - self.standby()].is(|status| status.is_primary);
            if is_working && !self.record.is_paired() {
                self.record = record::rebuilt(&self.record, self.record.standby.node.clone());
            }
            return "rebuild";
        }

        let Some(backup) = self.backup.replace(self.record.clone()) else { return "backup" };
        self.record = record::in_era(backup, self.record.era + 1);
        self.nodes.iter_mut().for_each(|node| node.agent = None);
        "restore"
    }

    fn power_off(&mut self, at: usize) {
        self.kernels.detach(at, true);
        self.kernels.hosts[at].has_pod = false;
        self.nodes[at] = Node::default();
    }

    fn proceed(&mut self, at: usize) -> Result<(), Violation> {
        match self.random.random_range(0..24) {
            0..=9 => self.act(at),
            10 | 11 if self.nodes[at].has_store => {
                let agent = self.nodes[at].agent.as_mut().filter(|agent| agent.planned.is_none());
                agent.into_iter().for_each(|agent| agent.record = Some(self.record.clone()));
            }
            12..=14 => self.kernels.write(at),
            15 => self.kernels.notice(at),
            16 if self.has_cable => self.kernels.meet(!self.is_calm && self.random.random_bool(0.2)),
            17 => self.kernels.finish_sync(),
            18 if self.random.random_bool(0.2) && self.kernels.hosts[at].device.is_some() => {
                self.kernels.hosts[at].file().cached.clear();
            }
            19 if self.random.random_bool(0.2) && !self.delayed.is_empty() => {
                let (writer, write) = self.delayed.swap_remove(self.random.random_range(0..self.delayed.len()));
                self.store(writer, write);
            }
            20 => self.pass_time(),
            21 => self.heal(at),
            22 => self.lead(),
            23 => return self.schedule(at),
            _ => {}
        }
        Ok(())
    }

    fn pass_time(&mut self) {
        // Two working machines with a working cable meet sooner than anybody gives up.
        let is_meeting = self.spared.is_some() && self.kernels.hosts.iter().all(|host| host.device.is_some());
        for agent in self.nodes.iter_mut().filter_map(|node| node.agent.as_mut()).filter(|_| !is_meeting) {
            agent.link_down_for += Duration::from_secs(3);
        }
    }

    fn heal(&mut self, at: usize) {
        if self.nodes[at].is_stopping && (self.kernels.hosts[at].device.is_none() || self.random.random_bool(0.2)) {
            return self.power_off(at);
        }

        let node = &mut self.nodes[at];
        node.is_on = true;
        node.has_store |= self.random.random_bool(if self.spared == Some(at) { 0.1 } else { 0.7 });
        node.agent.get_or_insert_default();
        self.has_cable |= self.random.random_bool(0.5);
    }

    fn lead(&mut self) {
        let record = &self.record;
        if record.state == State::Unknown {
            let standby = self.standby();
            let lead = |at: usize, id: &String| self.kernels.hosts[at].files[id].lead.as_ref();
            let leads = [lead(1 - standby, &record.primary.id), lead(standby, &record.standby.id)];
            self.record = record::recovered(record, leads[0], leads[1], 0).unwrap();
            self.reached.insert("Recovered".to_owned());
        } else if record.request.is_some() && !record.is_in_doubt() && self.random.random_bool(0.15) {
            self.record = record::requested(record, None);
        }
    }

    fn schedule(&mut self, at: usize) -> Result<(), Violation> {
        let is_primary = at != self.standby() && !self.record.is_new() && self.record.state != State::Unknown;
        let Kernels { hosts, acknowledged, .. } = &mut self.kernels;
        let host = &mut hosts[at];
        if self.record.request == Some(Request::Handover) {
            host.has_pod = false;
        } else if is_primary && self.nodes[at].is_mounted && !self.nodes[at].is_stopping {
            host.has_pod = true;
            if host.is(|status| status.disk != Disk::Failed) && !host.file().data.is_superset(acknowledged) {
                return Err(Violation::LostWrite);
            }
        }
        Ok(())
    }

    /// An agent chooses a step, or takes the one that it has chosen.
    fn act(&mut self, at: usize) {
        let Some(mut agent) = self.nodes[at].agent.take() else { return };
        let host = &self.kernels.hosts[at];
        if !host.is(|status| !status.link.is_up()) {
            agent.link_down_for = Duration::ZERO;
        }

        if let (Some(step), Some(record)) = (agent.planned.take(), agent.record.clone()) {
            let status = host.status();
            let has_succeeded = self.take(at, &step, &record, &mut agent);
            agent.memory.note(&step, has_succeeded);
            self.history.push(format!(
                "{}: {step:?} {has_succeeded} v{} {:?} {status:?}",
                NAMES[at], record.version, record.state
            ));
            self.reached.extend(has_succeeded.then(|| format!("{step:?}")));
        } else if let Some(record) = &agent.record {
            let seen = Seen {
                files: host.files.keys().cloned().collect(),
                device: host.device.clone(),
                is_mounted: self.nodes[at].is_mounted,
                is_used: host.has_pod,
                is_stopping: self.nodes[at].is_stopping,
                link_down_for: agent.link_down_for,
                capacity_bytes: 1,
                ..Seen::default()
            };
            agent.memory.observe(record, &seen);
            agent.planned = self.steps(at, record, &seen, agent.memory.clone()).choose(&mut self.random).cloned();
        }
        self.nodes[at].agent = Some(agent);
    }

    fn steps(&self, at: usize, record: &Record, seen: &Seen, mut memory: Memory) -> Vec<Step> {
        let is_primary = seen.device.as_ref().is_some_and(|device| device.status.is_primary);
        memory.is_settled |= is_primary && self.without == Some(Without::WriteBeforeThaw);
        memory.has_won |= self.without == Some(Without::MeetingAfterRestart);

        let mut steps = rules::steps(NAMES[at], record, seen, &memory);
        match (self.without, &steps[..]) {
            (Some(Without::SeeingBeforePairing), []) if is_primary && !record.is_paired() => {
                steps.push(Step::Write(Change::Pair));
            }
            (Some(Without::OwnAttachment), [Step::Write(Change::Detach { .. })]) if !seen.files.is_empty() => {
                steps = vec![Step::Attach];
            }
            (Some(Without::ArmingBeforePairing), [Step::Arm(true)]) if !record.is_paired() => {
                steps = vec![Step::Write(Change::Pair)];
            }
            _ => {}
        }
        steps
    }

    fn take(&mut self, at: usize, step: &Step, record: &Record, agent: &mut Agent) -> bool {
        let own = if record.primary.node == NAMES[at] { &record.primary.id } else { &record.standby.id };
        let kernels = &mut self.kernels;
        if matches!(step, Step::Write(Change::TakeOver) | Step::Promote | Step::PromoteAlone | Step::Stop) {
            if kernels.hosts[at].is(|status| status.disk == Disk::Failed) {
                return false;
            }
            kernels.hosts[at].file().cached.clear();
        }
        if matches!(step, Step::Write(Change::Pair) | Step::Promote | Step::PromoteAlone) {
            kernels.hosts[at].file().lead = Some(Lead::of(record));
        }

        match step {
            Step::Write(change) => {
                return self.send(
                    at,
                    Write { era: record.era, version: record.version, change: change.clone() },
                    agent,
                );
            }
            Step::Create => drop(kernels.hosts[at].files.insert(own.clone(), File::default())),
            Step::Attach if !kernels.hosts[at].files.contains_key(own) => return false,
            Step::Attach => {
                let unique = if self.without == Some(Without::OwnAttachment) { 0 } else { self.history.len() };
                kernels.attach(at, own, unique.to_string());
            }
            Step::Connect(partner) => return kernels.connect(at, partner.clone()),
            Step::Disconnect => kernels.disconnect(at),
            Step::Initialize => return kernels.initialize(),
            Step::Promote => return kernels.promote(at),
            Step::PromoteAlone => {
                kernels.hosts[at].arm(false);
                // The agent may end between the two commands.
                return (self.is_calm || self.random.random_bool(0.8)) && kernels.promote(at);
            }
            Step::Demote => return kernels.demote(at),
            Step::Arm(is_armed) => kernels.hosts[at].arm(*is_armed),
            Step::Thaw => kernels.thaw(at),
            Step::Compare => return self.without == Some(Without::Comparison) || kernels.compare(1 - at),
            Step::Mount => self.nodes[at].is_mounted = true,
            Step::Unmount if kernels.hosts[at].has_pod => return false,
            Step::Unmount => self.nodes[at].is_mounted = false,
            Step::Stop => kernels.detach(at, false),
            Step::Release => {
                kernels.disconnect(at);
                kernels.hosts[at].has_pod &= self.without == Some(Without::KillBeforeThaw);
                kernels.hosts[at].device.as_mut().unwrap().status.disk = Disk::Failed;
                kernels.thaw(at);
                kernels.hosts[at].has_pod = false;
                kernels.detach(at, false);
                self.nodes[at].is_mounted = false;
            }
            Step::Erase(id) => drop(kernels.hosts[at].files.remove(id)),
            Step::Reserve(_) | Step::Resize | Step::Fit(_) | Step::Keep => {}
        }
        true
    }

    fn send(&mut self, at: usize, write: Write, agent: &mut Agent) -> bool {
        if !self.nodes[at].has_store {
            return false;
        }
        if !self.is_calm && self.random.random_bool(0.2) {
            self.delayed.push((at, write));
            self.nodes[at].has_store = self.random.random_bool(0.5);
            // Whatever has delayed the write may also break the link.
            self.kernels.is_linked &= self.spared.is_some() || self.random.random_bool(0.5);
            return false;
        }

        let is_written = self.store(at, write);
        agent.record = Some(self.record.clone());
        is_written
    }

    fn store(&mut self, at: usize, write: Write) -> bool {
        let is_current = (write.era, write.version) == (self.record.era, self.record.version);
        let Some(next) = record::changed(&self.record, NAMES[at], write.change, 0).filter(|_| is_current) else {
            return false;
        };
        self.history.push(format!("store: {}", serde_json::json!(next)));
        self.record = next;
        true
    }
}
