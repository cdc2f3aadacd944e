//! What the rules know about a copy, and the steps that they choose from.

use std::time::Duration;

use phalanx_api::replication::Record;

use crate::record::Change;

/// A node's view of one volume. It is taken after the record was read, never before.
#[derive(Clone, Debug, Default)]
pub(crate) struct Seen {
    /// The IDs of the volume's copies on this node.
    pub files: Vec<String>,
    pub device: Option<Device>,
    pub is_mounted: bool,
    /// Whether a step that [runs in the background](Step::is_job) has yet to end.
    pub is_busy: bool,
    /// Whether a pod of this node may use the volume.
    pub is_used: bool,
    /// Whether the machine is shutting down.
    pub is_stopping: bool,
    /// Counted from the attachment or the start of the agent, if the link has not been up since.
    pub link_down_for: Duration,
    /// Since the device has last grown, or the agent has started.
    pub same_size_for: Duration,
    pub capacity_bytes: u64,
    pub fate: Fate,
}

/// What becomes of a volume's data.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Fate {
    #[default]
    InUse,
    /// The volume is being deleted with its copies.
    Deleted,
    /// The volume is being deleted, and its files stay.
    Retained,
}

/// The kernel's state of a copy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Device {
    /// The ID of the copy.
    pub copy: String,
    pub attachment: String,
    /// The standby's attachment for which the link's key was made. No other peer can connect.
    pub partner: Option<String>,
    pub bytes: u64,
    /// Whether it freezes, as the primary, when the link to a current peer breaks.
    pub is_armed: bool,
    pub status: Status,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Status {
    pub is_primary: bool,
    pub disk: Disk,
    pub link: Link,
    pub is_peer_primary: bool,
    pub peer_disk: Disk,
    /// Whether writes wait, because the link to a current peer has broken.
    pub is_frozen: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disk {
    Failed,
    /// It is empty, or is being brought up to date.
    Incomplete,
    /// It is whole, but has not met its peer since it was attached.
    Consistent,
    UpToDate,
    Unknown,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Link {
    Off,
    /// It has broken, and the kernel has yet to finish with it.
    Closing,
    Waiting,
    Syncing,
    Connected,
}

impl Disk {
    pub fn is_whole(self) -> bool {
        matches!(self, Self::Consistent | Self::UpToDate)
    }
}

impl Link {
    pub fn is_up(self) -> bool {
        matches!(self, Self::Syncing | Self::Connected)
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Changes the record, if it still has the version that was read.
    Write(Change),
    Create,
    Attach,
    /// Listens for the peer, with the key for the standby's attachment.
    Connect(String),
    Disconnect,
    /// Declares two new copies equal.
    Initialize,
    /// Becomes the primary, while the link is up.
    Promote,
    /// Becomes the primary, while the link is off.
    PromoteAlone,
    Demote,
    /// Sets [`Device::is_armed`].
    Arm(bool),
    Thaw,
    /// The standby begins to compare its copy in full.
    Compare,
    /// Extends the copy to this capacity.
    Reserve(u64),
    /// The standby grows the device, as far as both copies allow.
    Resize,
    Mount,
    /// Makes the file system ready for this capacity.
    Fit(u64),
    /// Keeps the data of the deleted claim on this node.
    Keep,
    Unmount,
    /// Lets go of an idle copy, and flushes it.
    Stop,
    /// Lets go of a copy in any state. Kills its pods first.
    Release,
    /// Removes the file of the copy with this ID.
    Erase(String),
}

impl Step {
    /// Whether it may take long, or wait for a frozen device. The loop that must thaw the device cannot wait for that.
    pub fn is_job(&self) -> bool {
        matches!(self, Self::Create | Self::Reserve(_) | Self::Mount | Self::Fit(_) | Self::Keep | Self::Unmount)
    }
}

/// What a node's loop remembers. Losing it is safe, and only repeats some work.
#[derive(Clone, Debug, Default)]
pub(crate) struct Memory {
    /// Whether its latest write has succeeded, so that none of its earlier ones can still arrive.
    pub is_settled: bool,
    /// Whether it has just made itself the primary.
    pub has_won: bool,
    pub cannot_attach: bool,
    /// Whether its last attachment has ended with a flush.
    pub is_flushed: bool,
    /// Whether a comparison has begun that the record does not show yet.
    pub is_compared: bool,
    /// Whether its disk has failed as the standby, and it has not been paired since.
    pub has_disk_failed: bool,
    /// How often it has listened since the link was last up.
    pub connects: u32,
    /// The size of the device when the link was last down or syncing.
    pub unsynced_bytes: u64,
    pub reserved_bytes: u64,
    pub cannot_reserve: bool,
    pub fitted_bytes: u64,
    pub is_kept: bool,
}

impl Memory {
    pub fn observe(&mut self, record: &Record, seen: &Seen) {
        // A lost reply must not let one comparison count for the next.
        self.is_compared &= record.needs_comparison;
        self.has_disk_failed &= !record.is_paired();

        let Some(Device { status, bytes, .. }) = seen.device else { return };
        self.has_disk_failed |= status.disk == Disk::Failed && !status.is_primary;
        if status.link.is_up() {
            self.connects = 0;
        }
        if status.link != Link::Connected {
            self.unsynced_bytes = bytes;
        }
    }

    pub fn note(&mut self, step: &Step, has_succeeded: bool) {
        match step {
            Step::Write(change) => {
                self.is_settled = has_succeeded;
                self.has_won |= has_succeeded && matches!(change, Change::TakeOver | Change::Continue);
                self.is_compared &= !has_succeeded || *change != Change::Compared;
            }
            Step::Attach => {
                let Self { is_kept, has_disk_failed, .. } = *self;
                *self = Self { cannot_attach: !has_succeeded, is_kept, has_disk_failed, ..Self::default() };
            }
            Step::Reserve(_) if !has_succeeded => self.cannot_reserve = true,
            _ if !has_succeeded => {}
            Step::Promote | Step::PromoteAlone | Step::Demote => self.has_won = false,
            Step::Compare => self.is_compared = true,
            Step::Connect(_) => self.connects += 1,
            Step::Reserve(bytes) => {
                self.reserved_bytes = *bytes;
                self.cannot_reserve = false;
            }
            Step::Fit(bytes) => self.fitted_bytes = *bytes,
            Step::Keep => self.is_kept = true,
            Step::Stop => self.is_flushed = true,
            _ => {}
        }
    }
}
