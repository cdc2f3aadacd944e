//! A model of DRBD 8.4 on two machines. A write is a number, and a copy is the set of those that it has.
//!
//! It has the traps that trials have found in the real module:
//! - A standby confirms a write before its disk has flushed it, and no resync repairs what a crash then loses.
//! - A primary goes on without a freeze when the standby's disk fails, and when its own does.
//! - A frozen primary completes its writes when it meets a restarted standby, which may never get them.
//! - A thaw reports success for frozen writes, even without a disk.

use std::collections::{BTreeMap, BTreeSet};
use std::mem;

use crate::record::Lead;
use crate::rules::{Device, Disk, Link, Status};

pub(super) type Writes = BTreeSet<u32>;

#[derive(Default)]
pub(super) struct File {
    pub data: Writes,
    /// The part of `data` that a crash loses.
    pub cached: Writes,
    /// What the peer may lack.
    bitmap: Writes,
    /// Grows whenever this copy goes on without the other.
    generations: Vec<u32>,
    is_whole: bool,
    has_crashed_as_primary: bool,
    pub lead: Option<Lead>,
}

#[derive(Default)]
pub(super) struct Host {
    pub files: BTreeMap<String, File>,
    pub device: Option<Device>,
    pub has_pod: bool,
    /// Writes that wait for the peer.
    pending: Vec<u32>,
}

#[derive(Default)]
pub(super) struct Kernels {
    pub hosts: [Host; 2],
    /// Whether the connection works. A host notices its end only later.
    pub is_linked: bool,
    pub acknowledged: Writes,
    counter: u32,
}

impl Host {
    pub fn status(&self) -> Option<Status> {
        self.device.as_ref().map(|device| device.status)
    }

    pub fn file(&mut self) -> &mut File {
        self.files.get_mut(&self.device.as_ref().unwrap().copy).unwrap()
    }

    pub fn is(&self, test: impl Fn(Status) -> bool) -> bool {
        self.status().is_some_and(test)
    }

    pub fn arm(&mut self, is_armed: bool) {
        self.device.as_mut().unwrap().is_armed = is_armed;
    }

    fn is_armed(&self) -> bool {
        self.device.as_ref().unwrap().is_armed
    }

    fn set(&mut self) -> &mut Status {
        &mut self.device.as_mut().unwrap().status
    }

    fn lose_cache(&mut self) {
        let file = self.file();
        file.data = &file.data - &mem::take(&mut file.cached);
    }
}

impl Kernels {
    pub fn attach(&mut self, at: usize, copy: &str, attachment: String) {
        let host = &mut self.hosts[at];
        let disk = if host.files[copy].is_whole { Disk::Consistent } else { Disk::Incomplete };
        let status = Status {
            is_primary: false,
            disk,
            link: Link::Off,
            is_peer_primary: false,
            peer_disk: Disk::Unknown,
            is_frozen: false,
        };
        host.device =
            Some(Device { copy: copy.to_owned(), attachment, partner: None, bytes: 1, is_armed: true, status });
    }

    pub fn connect(&mut self, at: usize, partner: String) -> bool {
        let host = &mut self.hosts[at];
        let is_off = host.is(|status| status.link == Link::Off);
        if is_off {
            host.set().link = Link::Waiting;
            host.device.as_mut().unwrap().partner = Some(partner);
        }
        is_off
    }

    pub fn disconnect(&mut self, at: usize) {
        self.is_linked = false;
        self.notice(at);
        self.hosts[at].set().link = Link::Off;
        self.hosts[at].device.as_mut().unwrap().partner = None;
    }

    pub fn initialize(&mut self) -> bool {
        let is_new = self.is_linked && self.hosts.iter_mut().all(|host| host.file().generations.is_empty());
        for host in self.hosts.iter_mut().filter(|_| is_new) {
            host.file().generations.push(0);
            host.file().is_whole = true;
            host.set().disk = Disk::UpToDate;
        }
        self.share();
        is_new
    }

    pub fn promote(&mut self, at: usize) -> bool {
        let status = self.hosts[at].status().unwrap();
        let is_fenced =
            if status.link.is_up() { self.is_linked && !status.is_peer_primary } else { !self.hosts[at].is_armed() };
        if !status.disk.is_whole() || !is_fenced {
            return false;
        }

        let own = self.hosts[at].set();
        own.is_primary = true;
        own.disk = Disk::UpToDate;
        if !status.link.is_up() {
            self.go_on(at);
        }
        self.share();
        true
    }

    pub fn demote(&mut self, at: usize) -> bool {
        let is_idle = self.hosts[at].pending.is_empty() && !self.hosts[at].is(|status| status.is_frozen);
        self.hosts[at].set().is_primary &= !is_idle;
        self.share();
        is_idle
    }

    pub fn thaw(&mut self, at: usize) {
        if mem::take(&mut self.hosts[at].set().is_frozen) {
            self.go_on(at);
        }
    }

    pub fn compare(&mut self, at: usize) -> bool {
        let is_ready = self.is_linked && self.hosts.iter().all(|host| host.is(|status| status.disk == Disk::UpToDate));
        if is_ready {
            self.begin_sync(at, true);
        }
        is_ready
    }

    /// Ends the attachment, as a crash does unless the copy is idle and flushed.
    pub fn detach(&mut self, at: usize, loses_cache: bool) {
        let host = &mut self.hosts[at];
        let Some(status) = host.status() else { return };
        if loses_cache {
            host.lose_cache();
        }
        host.file().has_crashed_as_primary |= status.is_primary;
        host.device = None;
        host.pending.clear();
        self.is_linked = false;
    }

    pub fn fail_disk(&mut self, at: usize) {
        self.hosts[at].lose_cache();
        self.hosts[at].set().disk = Disk::Failed;
        if self.is_linked && self.hosts.iter().any(|host| host.is(|status| status.is_primary)) {
            self.go_on(1 - at);
        }
        for host in self.hosts.iter_mut().filter(|host| host.is(|status| status.link == Link::Syncing)) {
            host.set().link = Link::Connected;
        }
        self.share();
    }

    /// The pod on this host writes once.
    pub fn write(&mut self, at: usize) {
        let Some(status) = self.hosts[at].status().filter(|status| !status.is_frozen) else { return };
        let has_disk = status.disk != Disk::Failed;
        let has_peer = status.link.is_up() && status.peer_disk != Disk::Failed;
        if !self.hosts[at].has_pod || !has_disk && !has_peer {
            return;
        }

        self.counter += 1;
        let write = self.counter;
        if has_disk {
            self.hosts[at].file().data.insert(write);
            self.hosts[at].file().bitmap.insert(write);
        }
        self.hosts[at].pending.push(write);
        match has_peer {
            true if self.is_linked => self.replicate(at),
            true => {}
            false => self.complete(at),
        }
    }

    /// A host notices that the connection has ended.
    pub fn notice(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let Some(before) = host.status().filter(|status| status.link.is_up() && !self.is_linked) else { return };

        let freezes = before.is_primary && host.is_armed() && before.peer_disk.is_whole();
        *host.set() = Status {
            link: Link::Waiting,
            is_peer_primary: false,
            peer_disk: Disk::Unknown,
            is_frozen: freezes,
            ..before
        };
        if before.is_primary && !freezes {
            self.go_on(at);
        }
    }

    /// The hosts connect if they can. If `breaks`, the connection ends during the handshake.
    pub fn meet(&mut self, breaks: bool) {
        let [Some(one), Some(other)] = self.hosts.each_ref().map(|host| host.device.clone()) else { return };
        let statuses = [one.status, other.status];
        if statuses.iter().any(|status| status.link != Link::Waiting || status.disk == Disk::Failed) {
            return;
        }
        let source = self.source().filter(|_| one.partner == other.partner);
        let Some(source) = source.filter(|source| !statuses[1 - source].is_primary) else {
            return (0..2).for_each(|at| self.disconnect(at));
        };

        let target = 1 - source;
        let is_level = self.hosts[source].file().generations.clone() == self.hosts[target].file().generations;
        let is_resent = is_level && statuses[target].disk == Disk::UpToDate;
        if !is_resent {
            self.complete(source);
        }
        if is_level && statuses[target].disk == Disk::Consistent {
            self.hosts[target].set().disk = Disk::UpToDate;
        }
        if breaks {
            return;
        }

        self.is_linked = true;
        self.hosts[source].set().is_frozen = false;
        self.hosts.iter_mut().for_each(|host| host.set().link = Link::Connected);
        self.replicate(source);
        if self.hosts[source].file().is_whole {
            self.hosts[source].set().disk = Disk::UpToDate;
            let is_dirty = self.hosts.iter_mut().any(|host| !host.file().bitmap.is_empty() || !host.file().is_whole);
            if is_dirty || !is_level {
                let is_empty = self.hosts[target].file().generations.is_empty();
                self.begin_sync(source, is_empty);
            }
        }
        self.share();
    }

    pub fn finish_sync(&mut self) {
        if !self.is_linked || !self.hosts[0].is(|status| status.link == Link::Syncing) {
            return;
        }

        let [one, other] = &mut self.hosts;
        let (source, target) = if one.file().is_whole { (one, other) } else { (other, one) };
        let blocks = &mem::take(&mut source.file().bitmap) | &mem::take(&mut target.file().bitmap);
        target.file().data = &(&target.file().data - &blocks) | &(&source.file().data & &blocks);
        target.file().generations = source.file().generations.clone();
        for host in [source, target] {
            host.file().is_whole = true;
            host.file().has_crashed_as_primary = false;
            host.set().disk = Disk::UpToDate;
            host.set().link = Link::Connected;
        }
        self.share();
    }

    /// The newer copy, or `None` if both have gone on alone.
    fn source(&mut self) -> Option<usize> {
        let [one, other] = self.hosts.each_mut().map(|host| {
            let is_primary = host.is(|status| status.is_primary);
            let file = host.file();
            (file.generations.clone(), (file.generations.len(), file.is_whole, is_primary, file.has_crashed_as_primary))
        });
        let is_related = one.0.starts_with(&other.0) || other.0.starts_with(&one.0);
        is_related.then_some(usize::from(other.1 > one.1))
    }

    fn begin_sync(&mut self, source: usize, is_full: bool) {
        if is_full {
            let all = &self.hosts[0].file().data.clone() | &self.hosts[1].file().data;
            self.hosts.iter_mut().for_each(|host| host.file().bitmap.extend(&all));
        }
        self.hosts[1 - source].file().is_whole = false;
        self.hosts[1 - source].set().disk = Disk::Incomplete;
        self.hosts.iter_mut().for_each(|host| host.set().link = Link::Syncing);
        self.share();
    }

    fn replicate(&mut self, at: usize) {
        let has_disk = !self.hosts[at].is(|status| status.disk == Disk::Failed);
        for write in self.hosts[at].pending.clone() {
            self.hosts[at].file().bitmap.remove(&write);
            let peer = self.hosts[1 - at].file();
            peer.data.insert(write);
            peer.cached.insert(write);
            peer.bitmap.extend((!has_disk).then_some(write));
        }
        self.complete(at);
    }

    fn go_on(&mut self, at: usize) {
        self.counter += 1;
        if self.hosts[at].is(|status| status.disk.is_whole()) {
            let generation = self.counter;
            self.hosts[at].file().generations.push(generation);
        }
        self.complete(at);
    }

    fn complete(&mut self, at: usize) {
        let host = &mut self.hosts[at];
        let writes = mem::take(&mut host.pending);
        self.acknowledged.extend(writes.into_iter().filter(|_| host.has_pod));
    }

    /// Tells each connected host the state of the other.
    fn share(&mut self) {
        for at in (0..2).filter(|_| self.is_linked) {
            let peer = self.hosts[1 - at].status().unwrap();
            let own = self.hosts[at].set();
            own.is_peer_primary = peer.is_primary;
            own.peer_disk = peer.disk;
        }
    }
}
