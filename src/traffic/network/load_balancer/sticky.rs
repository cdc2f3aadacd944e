//! Decides when a server holds a floating address, and which ARP frames it sends. Pure.
//!
//! ```text
//!   standby ─┬── probes the holder, whose kernel answers ── several probes go unanswered ▶ holder
//!            └── the holder's node is silent, and no program serves the address ─────────▶ holder
//!   holder ──┬── another holder outranks it ─────────────────────────────────────────────▶ standby
//!            ├── cut off from the cluster for long, and a standby is not ────────────────▶ standby
//!            └── a machine that is no server keeps answering for the address ────────────▶ standby
//! ```
//! Moving the address cuts connections, so it stays where it is for as long as that machine serves. Servers learn
//! about each other from a [`Mark`] in their probes, which works without a quorum and without the transport.
//!
//! Time is counted in ticks, so that a server that was frozen does not mistake its own pause for silence.
use std::time::Duration;

use super::arp::Mac;

pub(super) const TICK: Duration = Duration::from_millis(100);
/// The ticks in a second.
pub(super) const SECOND: u64 = 10;

/// The unanswered probes after which the address is vacant. A server adds its rank, so that no two take it together.
const PROBES_MIN: u64 = 4;
/// The further probes of a server whose routes are older than those of another.
const PROBES_OUTDATED: u64 = SECOND;
/// How long frames stay frequent after a takeover or a conflict.
const EAGER: u64 = 3 * SECOND;
/// How long another holder has to show its rank, before this one turns the neighbors toward itself.
const RIVAL_WAIT: u64 = 4;
/// How long what was heard of another machine counts. Holders send every second.
const MEMORY: u64 = 3 * SECOND;
/// How long a server must have had contact with the cluster to count as connected. Holders that meet after a partition
/// compare their ranks sooner.
const CONNECTED_AFTER: u64 = 3 * SECOND;
const ESTABLISHED_AFTER: u64 = 10 * SECOND;

/// What is served at a floating address, with its TCP ports.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// Needs the node's process, and contact with the cluster.
    Api(u16),
    /// The data plane serves without either for a while.
    Ingress([u16; 2]),
}

impl Purpose {
    pub(super) fn is_api(self) -> bool {
        matches!(self, Self::Api(_))
    }

    pub(super) fn ports(&self) -> &[u16] {
        match self {
            Self::Api(port) => std::slice::from_ref(port),
            Self::Ingress(ports) => ports,
        }
    }

    /// How long the address stays on the interface without a renewal, and so how long the holder's node may be down.
    pub(super) fn lifetime_s(self) -> u32 {
        // A hung API server must outlast the takeover, because its kernel's keepalives make the clients reconnect.
        if self.is_api() { 5 } else { 30 }
    }

    /// After this time, a rival without a mark is not the kernel of a server whose node is down.
    fn foreign_after(self) -> u64 {
        u64::from(self.lifetime_s() + 5) * SECOND
    }

    /// The time without a mark after which the holder's ports are checked. That of the API answers each probe.
    fn silent_after(self) -> u64 {
        if self.is_api() { 1 } else { SECOND + 2 }
    }

    fn cut_off_after(self) -> u64 {
        if self.is_api() { SECOND } else { 15 * SECOND }
    }
}

/// What a server says about itself in a probe. Of two holders, the one with the greater mark stays.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Mark {
    holds: bool,
    /// In a partition, the clients were most likely on the side of the quorum.
    is_connected: bool,
    is_established: bool,
}

impl Mark {
    const PREFIX: [u8; 3] = [0x02, b'p', b'x'];

    pub fn decode(bytes: [u8; 6]) -> Option<Self> {
        let [.., holds, is_connected, is_established] = bytes.map(|byte| byte != 0);
        bytes.starts_with(&Self::PREFIX).then_some(Self { holds, is_connected, is_established })
    }

    pub fn encode(self) -> [u8; 6] {
        let [first, second, third] = Self::PREFIX;
        [first, second, third, self.holds.into(), self.is_connected.into(), self.is_established.into()]
    }
}

/// An ARP frame to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Announcement,
    /// To one machine, or to all.
    Probe(Option<Mac>, Mark),
}

/// What a server knows about the holder of the address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Holder {
    Unknown,
    ThisServer,
    OtherServer,
    /// A machine that is not known to be a server answers for the address.
    Foreign([u8; 6]),
}

/// Another machine that has the address.
#[derive(Clone, Copy, Debug)]
struct Other {
    mac: Mac,
    /// When it first answered, or last sent a mark.
    since: u64,
    heard: u64,
    is_server: bool,
}

#[derive(Clone, Copy, Debug)]
enum Role {
    Standby { unanswered: u64 },
    Holder { established_at: u64, eager_until: u64, quiet_until: u64 },
}

/// One server's state.
#[derive(Debug)]
pub(super) struct Candidate {
    purpose: Purpose,
    mac: Mac,
    now: u64,
    role: Role,
    other: Option<Other>,
    /// A former holder of which only the kernel still answers, and when that was found.
    failed: Option<(Mac, u64)>,
    /// Whether the server has contact with the cluster, and since when that is so.
    contact: (bool, u64),
    /// When a connected server was last heard.
    connected_peer: Option<u64>,
}

impl Candidate {
    /// `holds` is whether an earlier process has left the address on the interface.
    pub fn new(purpose: Purpose, mac: Mac, holds: bool) -> Self {
        let adopted = Role::Holder { established_at: 0, eager_until: 0, quiet_until: RIVAL_WAIT };
        let role = if holds { adopted } else { Role::Standby { unanswered: 0 } };
        Self { purpose, mac, now: 0, role, other: None, failed: None, contact: (false, 0), connected_peer: None }
    }

    /// Another machine has claimed the address.
    pub fn claimed(&mut self, mac: Mac) {
        let now = self.now;
        if self.failed.is_some_and(|(failed, since)| failed == mac && now - since <= self.purpose.foreign_after()) {
            // It also answers the neighbors, until the address expires there.
            if let Role::Holder { eager_until, .. } = &mut self.role {
                *eager_until = now + EAGER;
            }
            return;
        }

        let known = self.other.filter(|other| other.mac == mac && now - other.heard <= MEMORY);
        self.other =
            Some(Other { heard: now, ..known.unwrap_or(Other { mac, since: now, heard: now, is_server: false }) });

        match &mut self.role {
            Role::Standby { unanswered } => *unanswered = 0,
            Role::Holder { eager_until, quiet_until, .. } => {
                *eager_until = now + EAGER;
                if known.is_none() {
                    *quiet_until = now + RIVAL_WAIT;
                }
            }
        }
    }

    /// Another server has probed for the address. Returns the frame to answer with.
    pub fn probed(&mut self, mac: Mac, mark: Mark) -> Option<Frame> {
        self.failed.take_if(|(failed, _)| *failed == mac);
        if mark.is_connected {
            self.connected_peer = Some(self.now);
        }
        if !mark.holds {
            if self.other.is_some_and(|other| other.mac == mac && other.is_server) {
                self.vacated();
            }
            return (self.holds() && self.purpose.is_api()).then(|| Frame::Probe(Some(mac), self.mark()));
        }

        self.other = Some(Other { mac, since: self.now, heard: self.now, is_server: true });
        self.claimed(mac);
        if (mark, mac) > (self.mark(), self.mac) {
            self.stand_by();
        } else if let Role::Holder { quiet_until, .. } = &mut self.role {
            *quiet_until = self.now;
        }
        None
    }

    /// No program serves the address on the machine that [`Self::silent_holder`] has returned.
    pub fn abandoned_by(&mut self, mac: Mac) {
        if self.silent_holder() == Some(mac) {
            self.failed = Some((mac, self.now));
            self.vacated();
        }
    }

    /// The holder is known to be gone, so only the rank delays a takeover.
    fn vacated(&mut self) {
        self.other = None;
        if let Role::Standby { unanswered } = &mut self.role {
            *unanswered = PROBES_MIN.max(*unanswered);
        }
    }

    /// This server has not run for a while, so it must not outrank one that has taken over meanwhile.
    pub fn paused(&mut self) {
        self.contact = (false, self.now);
        if let Role::Holder { established_at, .. } = &mut self.role {
            *established_at = self.now + ESTABLISHED_AFTER;
        }
    }

    /// Gives up the address, or starts counting probes again.
    pub fn stand_by(&mut self) {
        self.role = Role::Standby { unanswered: 0 };
    }

    /// Returns the frame to send now, after the address has been added or removed according to [`Self::holds`].
    pub fn tick(&mut self, rank: u64, is_in_touch: bool) -> Option<Frame> {
        self.now += 1;
        let now = self.now;
        if self.contact.0 != is_in_touch {
            self.contact = (is_in_touch, now);
        }

        let is_foreign =
            self.current_other().is_some_and(|other| other.heard - other.since > self.purpose.foreign_after());
        if self.holds() && (is_foreign || self.is_outdated()) {
            self.stand_by();
        }

        let probes = PROBES_MIN + rank + if self.is_outdated() { PROBES_OUTDATED } else { 0 };
        match self.role {
            Role::Standby { unanswered } if unanswered >= probes => {
                let established_at = now + ESTABLISHED_AFTER;
                self.role = Role::Holder { established_at, eager_until: now + EAGER, quiet_until: now + 2 };
                self.other = None;
                Some(Frame::Announcement)
            }
            Role::Standby { unanswered } => {
                self.role = Role::Standby { unanswered: unanswered + 1 };
                // While all is well, the rest of the network is spared the probes.
                let to = self.other.filter(|_| unanswered == 0).map(|other| other.mac);
                Some(Frame::Probe(to, self.mark()))
            }
            // A probe precedes each announcement, so that a holder that returns from a partition takes no traffic.
            Role::Holder { eager_until, quiet_until, .. } => match now % if now < eager_until { 2 } else { SECOND } {
                0 => Some(Frame::Probe(None, self.mark())),
                1 if now >= quiet_until && (now < eager_until || self.mark().is_connected) => Some(Frame::Announcement),
                _ => None,
            },
        }
    }

    /// A probe outside a tick: before an announcement, for a network that has only just returned, or as a farewell.
    pub fn probe(&self) -> Frame {
        Frame::Probe(None, self.mark())
    }

    /// Whether what was heard since the tick withdraws its announcement.
    pub fn has_new_rival(&self) -> bool {
        !matches!(self.role, Role::Holder { quiet_until, .. } if quiet_until < self.now + RIVAL_WAIT)
    }

    pub fn holds(&self) -> bool {
        matches!(self.role, Role::Holder { .. })
    }

    pub fn holder(&self) -> Holder {
        match self.current_other() {
            _ if self.holds() => Holder::ThisServer,
            Some(other) if other.is_server => Holder::OtherServer,
            Some(other) if other.heard - other.since > MEMORY => Holder::Foreign(other.mac),
            _ => Holder::Unknown,
        }
    }

    /// The other server that holds the address, if only its kernel is heard.
    pub fn silent_holder(&self) -> Option<Mac> {
        let other = self.current_other()?;
        (!self.holds() && other.is_server && other.heard - other.since > self.purpose.silent_after())
            .then_some(other.mac)
    }

    fn current_other(&self) -> Option<Other> {
        self.other.filter(|other| self.now - other.heard <= MEMORY)
    }

    /// Whether this server has been cut off for long, and another has not.
    fn is_outdated(&self) -> bool {
        let (is_in_touch, since) = self.contact;
        let is_recent = |heard| self.now - heard <= MEMORY && heard >= since + self.purpose.cut_off_after();
        !is_in_touch && self.connected_peer.is_some_and(is_recent)
    }

    fn mark(&self) -> Mark {
        let (is_in_touch, since) = self.contact;
        Mark {
            holds: self.holds(),
            is_connected: is_in_touch && self.now - since >= CONNECTED_AFTER,
            is_established: matches!(self.role, Role::Holder { established_at, .. } if self.now >= established_at),
        }
    }
}

#[cfg(test)]
mod tests;
