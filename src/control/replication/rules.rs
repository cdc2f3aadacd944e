//! What a node does next with its copy of a volume. Pure. The numbers are those of the rules in `DESIGN.md`.

mod facts;
#[cfg(test)]
mod tests;

use std::time::Duration;

use phalanx_api::replication::{Record, Replica, Request, State};
use phalanx_pods::replication::TAKEOVER_AFTER;

pub(crate) use self::facts::{Device, Disk, Fate, Link, Memory, Seen, Status, Step};
use crate::record::{Change, may_pair, resize_bytes};

/// How long a primary that is not running waits for its standby, which has the newer copy if the primary's disk has failed.
const MEET_WITHIN: Duration = Duration::from_secs(5);
/// DRBD gives up a link whose handshake it refuses. After this many in a row, that is a problem.
const CONNECTS_MAX: u32 = 5;
/// A primary grows once its writes in flight have ended, or else DRBD has given the link up by then.
const GROW_WITHIN: Duration = Duration::from_secs(5);

/// The steps that are due, the most urgent first. Each is safe without the others. After one, the caller looks again.
pub(crate) fn steps(node: &str, record: &Record, seen: &Seen, memory: &Memory) -> Vec<Step> {
    let own = [&record.primary, &record.standby].into_iter().find(|replica| replica.node == node);
    let is_chosen = matches!(&record.request, Some(Request::Choice(chosen)) if chosen == node);
    if record.state == State::Unknown && !is_chosen && seen.fate == Fate::InUse {
        return Vec::new();
    }
    if seen.device.as_ref().is_some_and(|device| own.is_none_or(|own| own.id != device.copy)) {
        return vec![Step::Release];
    }

    let mut steps = match own.map(|own| Rules { own, record, seen, memory }) {
        Some(rules) if is_chosen && seen.fate == Fate::InUse => rules.chosen().into_iter().collect(),
        Some(rules) if node == record.primary.node => rules.primary(),
        Some(rules) => rules.standby(),
        None => Vec::new(),
    };

    // A replaced copy stays until there are two current ones again, unless its successor needs its space.
    let is_spare = record.is_paired() || seen.fate != Fate::InUse || node == record.standby.node;
    let leftover = record.leftovers.iter().find(|leftover| is_spare && leftover.node == node);
    steps.extend(leftover.map(|leftover| erasure(leftover, seen)));

    steps.retain(|step| !(seen.is_busy && step.is_job()));
    steps
}

/// For people: why this node's copy cannot serve, or cannot catch up, although no step fails.
pub(crate) fn obstacle(node: &str, record: &Record, seen: &Seen, memory: &Memory) -> Option<&'static str> {
    let own = [&record.primary, &record.standby].into_iter().find(|replica| replica.node == node)?;
    let must_serve = node == record.primary.node || record.request == Some(Request::Choice(node.to_owned()));
    if record.is_new() || seen.fate != Fate::InUse {
        return None;
    }

    match &seen.device {
        _ if !must_serve && memory.has_disk_failed => Some("its disk has failed"),
        _ if !must_serve => (memory.connects >= CONNECTS_MAX).then_some("DRBD refuses to connect it; see `dmesg`"),
        None if !seen.files.contains(&own.id) => Some("the file of its copy is missing"),
        Some(Device { status, .. }) if status.disk == Disk::Failed => Some("its disk has failed"),
        Some(Device { status, .. }) if !status.disk.is_whole() && seen.link_down_for >= MEET_WITHIN => {
            Some("its copy is incomplete")
        }
        _ => None,
    }
}

fn erasure(replica: &Replica, seen: &Seen) -> Step {
    if seen.files.contains(&replica.id) && seen.fate != Fate::Retained {
        Step::Erase(replica.id.clone())
    } else {
        Step::Write(Change::Erased(replica.id.clone()))
    }
}

struct Rules<'a> {
    own: &'a Replica,
    record: &'a Record,
    seen: &'a Seen,
    memory: &'a Memory,
}

impl Rules<'_> {
    fn primary(&self) -> Vec<Step> {
        let Some(device) = &self.seen.device else { return self.detached_primary() };
        if device.status.disk == Disk::Failed {
            return self.failed_primary(device.status);
        }
        if !device.status.is_primary {
            return self.idle_primary(device);
        }

        let steps = [self.pairing(device), self.link(device), self.file_system(device), self.reserve(device)];
        steps.into_iter().flatten().collect()
    }

    fn detached_primary(&self) -> Vec<Step> {
        let Self { record, memory, .. } = self;
        if self.is_finished() {
            return self.finish();
        }
        if self.seen.is_stopping {
            return Vec::new();
        }

        // Only a new volume may start with an empty primary.
        let start = if self.has_file() { Some(Step::Attach) } else { record.is_new().then_some(Step::Create) };
        let has_failed = (start.is_none() || memory.cannot_attach) && record.is_paired() && !record.is_in_doubt();
        has_failed.then_some(Step::Write(Change::Fail)).into_iter().chain(start).collect()
    }

    /// DRBD goes on with the standby's disk, so this copy falls behind without a freeze.
    fn failed_primary(&self, status: Status) -> Vec<Step> {
        let Self { record, .. } = self;
        let is_served = status.is_primary && status.peer_disk == Disk::UpToDate;
        let may_be_behind = status.is_primary && (is_served || record.is_paired());

        let note = (may_be_behind && !record.is_in_doubt()).then_some(Step::Write(Change::Fail));
        let is_taken_over = is_served && record.is_paired() && !self.seen.is_stopping;
        note.into_iter().chain((!is_taken_over).then_some(Step::Release)).collect()
    }

    /// The primary by the record, but not in the kernel.
    fn idle_primary(&self, device: &Device) -> Vec<Step> {
        let Self { record, seen, memory, .. } = self;
        let Status { disk, link, peer_disk, .. } = device.status;
        let is_overdue = !link.is_up() && seen.link_down_for >= MEET_WITHIN;

        let may_yield = record.is_paired() && !record.is_in_doubt() && record.request != Some(Request::Yielded);
        if may_yield && (record.request == Some(Request::Handover) || seen.is_stopping) {
            return vec![Step::Write(Change::Yield)];
        }
        if self.is_leaving() {
            return vec![Step::Stop];
        }
        if record.request == Some(Request::Yielded) && !is_overdue {
            return Vec::new();
        }
        if record.is_new() && (link, disk, peer_disk) == (Link::Connected, Disk::Incomplete, Disk::Incomplete) {
            return vec![Step::Initialize];
        }

        let has_met = link.is_up() && disk == Disk::UpToDate && peer_disk != Disk::Failed;
        let goes_alone = !link.is_up() && disk.is_whole() && !record.is_in_doubt() && (is_overdue || memory.has_won);
        let step = match link {
            _ if !has_met && !goes_alone => self.link(device),
            _ if record.is_paired() || record.is_in_doubt() || !memory.is_settled => Some(Step::Write(Change::Alone)),
            Link::Off => Some(Step::PromoteAlone),
            Link::Closing | Link::Waiting => Some(Step::Disconnect),
            Link::Syncing | Link::Connected => Some(Step::Promote),
        };
        step.into_iter().collect()
    }

    /// Rules 1, 2 and 8.
    fn pairing(&self, device: &Device) -> Option<Step> {
        let Self { record, memory, .. } = self;
        let Device { is_armed, status, .. } = *device;
        if record.state == State::Unknown {
            return None;
        }

        let has_heir = record.is_paired() || record.is_in_doubt();
        // Before it grows, the kernel waits for the writes in flight. If the link breaks then, only a thaw ends them.
        let is_growing = resize_bytes(record).is_some_and(|bytes| device.bytes < bytes);
        if self.is_mirrored(device) && (has_heir || is_growing || may_pair(record)) {
            let pair = (may_pair(record) && !record.is_paired()).then_some(Step::Write(Change::Pair));
            if is_armed { pair } else { Some(Step::Arm(true)) }
        } else if has_heir || (status.is_frozen || is_armed) && !memory.is_settled {
            Some(Step::Write(Change::Alone))
        } else if is_armed {
            Some(Step::Arm(false))
        } else {
            let cannot_reconnect = matches!(status.link, Link::Off | Link::Closing);
            status.is_frozen.then_some(if cannot_reconnect { Step::Thaw } else { Step::Disconnect })
        }
    }

    fn file_system(&self, device: &Device) -> Option<Step> {
        let Self { record, seen, memory, .. } = self;
        if (self.is_leaving() || record.request == Some(Request::Handover)) && !seen.is_used {
            return if seen.is_mounted { Some(Step::Unmount) } else { (!seen.is_busy).then_some(Step::Demote) };
        }
        if !seen.is_mounted {
            return (!self.is_leaving()).then_some(Step::Mount);
        }
        if seen.fate == Fate::Deleted {
            return (!seen.is_used).then_some(Step::Keep);
        }

        let capacity = seen.capacity_bytes;
        if record.bytes >= capacity || device.bytes < capacity {
            None
        } else if memory.fitted_bytes < capacity {
            Some(Step::Fit(capacity))
        } else {
            // The first size lets the claim be bound, which must wait for the second copy.
            (record.is_paired() || !record.is_new()).then_some(Step::Write(Change::Grown(capacity)))
        }
    }

    fn standby(&self) -> Vec<Step> {
        let Self { record, seen, memory, .. } = self;
        let Some(device) = &seen.device else { return self.detached_standby() };
        let status = device.status;

        // Rule 5.
        if status.is_primary || status.disk == Disk::Failed {
            return vec![Step::Release];
        }
        if self.is_leaving() {
            return vec![Step::Stop];
        }
        let announce = Step::Write(Change::Attach(device.attachment.clone()));
        if record.attachment.as_ref() != Some(&device.attachment) {
            return vec![announce];
        }
        if status.is_peer_primary && status.peer_disk == Disk::Failed && !record.is_in_doubt() {
            return vec![Step::Write(Change::Fail)];
        }

        // Rule 3.
        let is_due = match record.request {
            Some(Request::Takeover) => !status.link.is_up() && seen.link_down_for >= TAKEOVER_AFTER,
            Some(Request::Yielded | Request::Failed) => true,
            Some(Request::Handover | Request::Choice(_)) | None => false,
        };
        if is_due && record.is_paired() && status.disk == Disk::UpToDate {
            return vec![if status.link == Link::Off { Step::Write(Change::TakeOver) } else { Step::Disconnect }];
        }

        // A takeover that is still on its way must not arrive after the copy has changed again.
        let link = if status.link == Link::Off && !memory.is_settled { Some(announce) } else { self.link(device) };
        [link, self.upkeep(device), self.reserve(device)].into_iter().flatten().collect()
    }

    /// Rules 4 and 7. On a primary, these commands would wait for frozen writes, and block the one that thaws them.
    fn upkeep(&self, device: &Device) -> Option<Step> {
        let Self { record, memory, .. } = self;
        if record.needs_comparison && memory.is_compared {
            return Some(Step::Write(Change::Compared));
        }
        // Either copy may grow first, so only a resync or a handshake after that shows that the primary has finished.
        let fits = |size: u64| resize_bytes(record).is_some_and(|bytes| bytes <= size);
        if fits(memory.unsynced_bytes) && device.status.link.is_up() {
            return Some(Step::Write(Change::Reserved(None)));
        }
        if !self.is_mirrored(device) || !device.status.is_peer_primary {
            return None;
        }

        if record.needs_comparison {
            Some(Step::Compare)
        } else if fits(device.bytes) {
            (self.seen.same_size_for >= GROW_WITHIN).then_some(Step::Disconnect)
        } else {
            fits(memory.reserved_bytes).then_some(Step::Resize)
        }
    }

    fn detached_standby(&self) -> Vec<Step> {
        if self.is_finished() {
            return self.finish();
        }

        let step = if self.record.attachment.is_some() {
            Step::Write(Change::Detach { is_clean: self.memory.is_flushed })
        } else if self.seen.is_stopping {
            return Vec::new();
        } else if self.has_file() {
            Step::Attach
        } else {
            Step::Create
        };
        vec![step]
    }

    fn chosen(&self) -> Option<Step> {
        let Some(Device { status, .. }) = &self.seen.device else { return self.has_file().then_some(Step::Attach) };

        match status.disk {
            Disk::Failed => Some(Step::Release),
            disk if !disk.is_whole() => None,
            _ if status.link == Link::Off => Some(Step::Write(Change::Continue)),
            _ => Some(Step::Disconnect),
        }
    }

    /// Keeps the link aimed at the attachment in the record.
    fn link(&self, device: &Device) -> Option<Step> {
        match device.status.link {
            Link::Off => self.record.attachment.clone().map(Step::Connect),
            _ => (!self.has_partner(device)).then_some(Step::Disconnect),
        }
    }

    fn reserve(&self, device: &Device) -> Option<Step> {
        let Self { own, record, seen, memory } = self;
        let bytes = resize_bytes(record).unwrap_or(seen.capacity_bytes);
        if device.bytes >= bytes || !device.status.disk.is_whole() || record.state == State::Unknown {
            return None;
        }

        if memory.reserved_bytes >= bytes {
            // The second reservation ends the pairing, which a standby needs if the primary has died meanwhile.
            let is_harmless = !record.is_paired() || self.is_mirrored(device);
            (own.reserved_bytes != Some(bytes) && is_harmless).then_some(Step::Write(Change::Reserved(Some(bytes))))
        } else if memory.cannot_reserve && own.reserved_bytes == Some(bytes) {
            // A new attachment has undone the extension, and the volume must not stay unpaired for it.
            Some(Step::Write(Change::Reserved(None)))
        } else {
            Some(Step::Reserve(bytes))
        }
    }

    fn finish(&self) -> Vec<Step> {
        (!self.own.is_erased && !self.seen.is_busy).then(|| erasure(self.own, self.seen)).into_iter().collect()
    }

    fn is_mirrored(&self, device: &Device) -> bool {
        let Status { disk, link, peer_disk, is_frozen, .. } = device.status;
        (link, disk, peer_disk) == (Link::Connected, Disk::UpToDate, Disk::UpToDate)
            && !is_frozen
            && self.has_partner(device)
    }

    fn has_partner(&self, device: &Device) -> bool {
        device.partner.is_some() && device.partner == self.record.attachment
    }

    fn has_file(&self) -> bool {
        self.seen.files.contains(&self.own.id)
    }

    fn is_leaving(&self) -> bool {
        self.seen.is_stopping || self.is_finished()
    }

    /// Whether the volume is being deleted, and nothing is left to save from this copy.
    fn is_finished(&self) -> bool {
        let Self { own, record, seen, memory } = self;
        if seen.fate == Fate::InUse {
            return false;
        }
        if own.node == record.standby.node {
            return record.primary.is_erased || record.state == State::Unknown;
        }

        let is_stuck = |device: &Device| !device.status.disk.is_whole() && seen.link_down_for >= MEET_WITHIN;
        let is_unusable = !self.has_file() || memory.cannot_attach || seen.device.as_ref().is_some_and(is_stuck);
        // A current standby takes over first, and keeps the data.
        let has_heir = record.is_paired() && !record.standby.is_erased;
        let has_nothing = record.is_new() || !has_heir && (record.is_in_doubt() || is_unusable);
        own.is_erased || memory.is_kept || has_nothing || seen.fate == Fate::Retained
    }
}
