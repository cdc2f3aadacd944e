//! Decides when a server holds the public address, and which ARP frames it sends. Pure.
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
/// How long the address stays on the interface without a renewal, and so how long the holder's node may be down.
pub(super) const LIFETIME_S: u32 = 30;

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
/// The time without a mark after which the holder's ports are checked.
const SILENT_AFTER: u64 = SECOND + 2;
/// After this time, a rival without a mark is not the kernel of a server whose node is down.
const FOREIGN_AFTER: u64 = (LIFETIME_S as u64 + 5) * SECOND;
/// How long a server must have had contact with the cluster to count as connected. Holders that meet after a partition
/// compare their ranks sooner.
const CONNECTED_AFTER: u64 = 3 * SECOND;
const CUT_OFF_AFTER: u64 = 15 * SECOND;
const ESTABLISHED_AFTER: u64 = 10 * SECOND;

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
    pub fn new(mac: Mac, holds: bool) -> Self {
        let adopted = Role::Holder { established_at: 0, eager_until: 0, quiet_until: RIVAL_WAIT };
        let role = if holds { adopted } else { Role::Standby { unanswered: 0 } };
        Self { mac, now: 0, role, other: None, failed: None, contact: (false, 0), connected_peer: None }
    }

    /// Another machine has claimed the address.
    pub fn claimed(&mut self, mac: Mac) {
        let now = self.now;
        if self.failed.is_some_and(|(failed, since)| failed == mac && now - since <= FOREIGN_AFTER) {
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

    /// Another server has probed for the address.
    pub fn probed(&mut self, mac: Mac, mark: Mark) {
        self.failed.take_if(|(failed, _)| *failed == mac);
        if mark.is_connected {
            self.connected_peer = Some(self.now);
        }
        if !mark.holds {
            return;
        }

        self.other = Some(Other { mac, since: self.now, heard: self.now, is_server: true });
        self.claimed(mac);
        if (mark, mac) > (self.mark(), self.mac) {
            self.stand_by();
        } else if let Role::Holder { quiet_until, .. } = &mut self.role {
            *quiet_until = self.now;
        }
    }

    /// No program serves the address on the machine that [`Self::silent_holder`] has returned.
    pub fn abandoned_by(&mut self, mac: Mac) {
        if self.silent_holder() == Some(mac) {
            self.failed = Some((mac, self.now));
            self.other = None;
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

        let is_foreign = self.current_other().is_some_and(|other| other.heard - other.since > FOREIGN_AFTER);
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

    /// The probe to send right before an announcement, for a network that has only just returned.
    pub fn last_check(&self) -> Frame {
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
        (!self.holds() && other.is_server && other.heard - other.since > SILENT_AFTER).then_some(other.mac)
    }

    fn current_other(&self) -> Option<Other> {
        self.other.filter(|other| self.now - other.heard <= MEMORY)
    }

    /// Whether this server has been cut off for long, and another has not.
    fn is_outdated(&self) -> bool {
        let (is_in_touch, since) = self.contact;
        let has_connected_peer = self.connected_peer.is_some_and(|heard| self.now - heard <= MEMORY);
        !is_in_touch && self.now - since >= CUT_OFF_AFTER && has_connected_peer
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
mod tests {
    use super::*;

    const ALL: &[usize] = &[0, 1, 2];

    /// Three servers on one network.
    struct Network {
        servers: [Candidate; 3],
        /// The machines that hear each other.
        plugged: &'static [usize],
        running: &'static [usize],
        in_touch: &'static [usize],
        /// Who has announced the address to the plugged machines.
        announced: Vec<usize>,
    }

    impl Network {
        /// The first server holds the address.
        fn new() -> Self {
            let servers = [0, 1, 2].map(|one| Candidate::new([one; 6], false));
            let mut network = Self { servers, plugged: ALL, running: ALL, in_touch: ALL, announced: Vec::new() };
            assert_eq!(network.run(20 * SECOND), [0]);
            network
        }

        /// Returns the plugged holders.
        fn run(&mut self, ticks: u64) -> Vec<usize> {
            self.announced.clear();
            for _ in 0..ticks {
                for &one in self.running {
                    let frame = self.servers[one].tick(one as u64, self.in_touch.contains(&one));
                    if let Some(frame) = frame.filter(|_| self.plugged.contains(&one)) {
                        if frame == Frame::Announcement {
                            self.deliver(one, self.servers[one].last_check());
                        }
                        if frame != Frame::Announcement || !self.servers[one].has_new_rival() {
                            self.deliver(one, frame);
                        }
                    }
                }
            }
            self.plugged.iter().copied().filter(|one| self.servers[*one].holds()).collect()
        }

        fn deliver(&mut self, from: usize, frame: Frame) {
            let mac = self.servers[from].mac;
            if frame == Frame::Announcement && !self.announced.contains(&from) {
                self.announced.push(from);
            }

            for &other in self.plugged.iter().filter(|other| **other != from) {
                let other_mac = self.servers[other].mac;
                let is_running = self.running.contains(&other);
                match frame {
                    Frame::Announcement if is_running => self.servers[other].claimed(mac),
                    Frame::Probe(to, mark) if to.is_none_or(|to| to == other_mac) => {
                        if self.servers[other].holds() {
                            self.servers[from].claimed(other_mac);
                        }
                        if is_running {
                            self.servers[other].probed(mac, Mark::decode(mark.encode()).unwrap());
                        }
                    }
                    _ => {}
                }
            }
        }
    }

    #[test]
    fn the_address_stays_without_a_quorum_and_while_its_node_restarts() {
        let mut network = Network::new();
        network.in_touch = &[];
        assert_eq!(network.run(60 * SECOND), [0]);

        network.in_touch = ALL;
        network.running = &[1, 2];
        assert_eq!(network.run(20 * SECOND), [0]);
        assert_eq!(network.servers[1].holder(), Holder::OtherServer);

        network.servers[0] = Candidate::new([0; 6], true);
        network.running = ALL;
        assert_eq!(network.run(20 * SECOND), [0]);
        assert_eq!(network.announced, [0]);
    }

    #[test]
    fn the_address_moves_within_a_second_and_does_not_return() {
        let mut network = Network::new();
        network.plugged = &[1, 2];
        network.in_touch = &[1, 2];
        assert_eq!(network.run(6), [1]);
        network.run(5 * SECOND);

        network.plugged = ALL;
        network.in_touch = ALL;
        assert_eq!(network.run(2 * SECOND), [1]);
        assert_eq!(network.announced, [1]);
    }

    #[test]
    fn the_address_leaves_a_holder_of_which_only_the_kernel_is_left() {
        let mut network = Network::new();
        network.servers[1].abandoned_by([0; 6]);
        assert_eq!(network.run(2 * SECOND), [0], "a running node decides for itself");

        network.running = &[1, 2];
        network.run(SILENT_AFTER + 1);
        network.servers[1].abandoned_by([0; 6]);
        network.servers[2].abandoned_by([0; 6]);
        for ticks in [6, 20 * SECOND, 2] {
            assert_eq!(network.run(ticks), [0, 1]);
            assert_eq!(network.announced, [1]);
        }

        network.servers[0] = Candidate::new([0; 6], true);
        network.running = ALL;
        assert_eq!(network.run(2 * SECOND), [1]);
        assert_eq!(network.announced, [1]);
    }

    #[test]
    fn a_standby_that_was_unplugged_takes_no_traffic() {
        let blips = (SECOND - 1..5 * SECOND).map(|ticks| (ticks, ALL));
        for (ticks, in_touch) in blips.chain([(60 * SECOND, &[0, 1][..])]) {
            let mut network = Network::new();
            network.plugged = &[0, 1];
            network.in_touch = in_touch;
            network.run(ticks);
            assert!(network.servers[2].holds());

            network.plugged = ALL;
            network.in_touch = ALL;
            assert_eq!(network.run(2 * SECOND), [0]);
            assert_eq!(network.announced, [0]);
        }
    }

    #[test]
    fn a_holder_that_is_cut_off_for_long_leaves_the_address_to_a_connected_server() {
        let mut network = Network::new();
        network.in_touch = &[1, 2];
        assert_eq!(network.run(CUT_OFF_AFTER - 1), [0]);
        assert_eq!(network.run(SECOND), [1]);
        assert_eq!(network.run(60 * SECOND), [1]);
    }

    #[test]
    fn an_address_of_a_foreign_machine_is_not_taken_and_is_given_back() {
        const FOREIGN: Mac = [9; 6];
        for (holds, ticks) in [(false, 2 * MEMORY), (true, FOREIGN_AFTER + 2 * SECOND)] {
            let mut server = Candidate::new([0; 6], holds);
            for _ in 0..ticks {
                if let Some(Frame::Probe(..)) = server.tick(0, true) {
                    server.claimed(FOREIGN);
                }
                assert!(holds || !server.holds());
            }
            assert_eq!(server.holder(), Holder::Foreign(FOREIGN));
        }
    }
}
