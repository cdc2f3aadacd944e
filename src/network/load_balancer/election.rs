//! Decides when a server holds the virtual IP, and which ARP frames it sends. Pure.
//!
//! ```text
//!   leads, with a quorum ──▶ takes the address at once, and announces it every second
//!   any other server ──┬── another machine claims the address ──▶ releases it
//!                      └── several probes go unanswered ────────▶ takes it, and keeps probing
//! ```
//! Raft allows one leader with a quorum, so only one server ever insists on the address. The others take it only to
//! report a lost quorum, or in place of a leader that cannot hold it.

/// The interval between the leader's announcements.
const ANNOUNCE_MS: u64 = 1_000;
/// The interval between probes, and between announcements after a takeover.
const EAGER_MS: u64 = 200;
/// How long announcements stay frequent. Until the address expires there, a frozen server's kernel answers for it too.
const CONTESTED_MS: u64 = 4_000;
/// The time without a claim after which a server starts probing. The leader's announcements come sooner.
const SILENCE_MS: u64 = 1_500;
/// The unanswered probes after which the address is vacant. A count rather than a time, so that a server that was
/// frozen does not mistake its own pause for silence.
const PROBES_MIN: u32 = 5;
/// Servers wait for different numbers of further probes, so that they do not take a vacant address together.
const TURNS: u32 = 7;

/// An ARP frame to send.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Frame {
    Announcement,
    /// Asks whether another machine has the address. Changes no neighbor's cache.
    Probe,
}

/// One server's state. Times are in milliseconds from its creation.
#[derive(Debug, Default)]
pub(super) struct Election {
    pub holds: bool,
    turn: u32,
    led: bool,
    claimed_ms: u64,
    sent_ms: u64,
    contested_until_ms: u64,
    unanswered: u32,
}

impl Election {
    /// `turn` is a number that differs between servers.
    pub fn new(turn: u32) -> Self {
        Self { turn: turn % TURNS, ..Self::default() }
    }

    /// Another machine has claimed the address.
    pub fn claimed(&mut self, now_ms: u64, leads: bool) {
        (self.claimed_ms, self.unanswered) = (now_ms, 0);
        self.holds &= leads;
        self.contested_until_ms = if leads { now_ms + CONTESTED_MS } else { 0 };
    }

    /// Returns the frame to send now, after the address has been added or removed according to `holds`.
    pub fn tick(&mut self, now_ms: u64, leads: bool) -> Option<Frame> {
        let has_led = std::mem::replace(&mut self.led, leads);
        let is_due = |interval_ms: u64| now_ms - self.sent_ms >= interval_ms;
        let frame = if leads && !(has_led && self.holds) {
            (self.holds, self.contested_until_ms) = (true, now_ms + CONTESTED_MS);
            Frame::Announcement
        } else if leads {
            let interval_ms = if now_ms < self.contested_until_ms { EAGER_MS } else { ANNOUNCE_MS };
            is_due(interval_ms).then_some(Frame::Announcement)?
        } else if !is_due(EAGER_MS) || now_ms < self.first_probe_ms() {
            return None;
        } else if !self.holds && self.unanswered >= PROBES_MIN + self.turn {
            self.holds = true;
            Frame::Announcement
        } else {
            self.unanswered = self.unanswered.saturating_add(1);
            Frame::Probe
        };
        self.sent_ms = now_ms;
        Some(frame)
    }

    fn first_probe_ms(&self) -> u64 {
        // A new leader may miss its quorum briefly, while the kernel of its dead predecessor would still answer.
        if self.holds { self.contested_until_ms } else { self.claimed_ms + SILENCE_MS }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Three servers on one network.
    struct Network {
        servers: [Election; 3],
        now_ms: u64,
    }

    impl Network {
        fn new() -> Self {
            Self { servers: [1, 2, 3].map(Election::new), now_ms: 0 }
        }

        /// Runs the `running` servers, of which the `plugged` ones hear each other. Returns who announced the address
        /// to the network, and who holds it in the end.
        fn run(&mut self, ms: u64, leader: Option<usize>, running: &[usize], plugged: &[usize]) -> [Vec<usize>; 2] {
            let mut announced = Vec::new();
            for _ in 0..ms / 40 {
                self.now_ms += 40;
                for &one in running {
                    let frame = self.servers[one].tick(self.now_ms, leader == Some(one));
                    let Some(frame) = frame.filter(|_| plugged.contains(&one)) else { continue };
                    for &other in plugged.iter().filter(|other| **other != one) {
                        match frame {
                            Frame::Announcement => self.servers[other].claimed(self.now_ms, leader == Some(other)),
                            Frame::Probe if self.servers[other].holds => self.servers[one].claimed(self.now_ms, false),
                            Frame::Probe => {}
                        }
                    }
                    if frame == Frame::Announcement && !announced.contains(&one) {
                        announced.push(one);
                    }
                }
            }
            [announced, plugged.iter().copied().filter(|one| self.servers[*one].holds).collect()]
        }
    }

    const ALL: &[usize] = &[0, 1, 2];

    #[test]
    fn the_address_follows_the_leader_at_once() {
        let mut network = Network::new();
        assert_eq!(network.run(10_000, Some(0), ALL, ALL), [[0], [0]]);
        assert_eq!(network.run(40, Some(2), ALL, ALL), [[2], [2]]);
    }

    #[test]
    fn a_server_that_was_unplugged_or_frozen_never_announces_the_address() {
        for running in [ALL, &[1, 2]] {
            for first_leader in [0, 1] {
                let mut network = Network::new();
                network.run(1_000, Some(first_leader), ALL, ALL);
                network.run(60_000, Some(1), running, &[1, 2]);
                assert_eq!(network.run(240, Some(1), ALL, ALL)[1], [1]);
                assert_eq!(network.run(10_000, Some(1), ALL, ALL), [[1], [1]]);
            }
        }
    }

    #[test]
    fn a_new_leader_that_stumbles_does_not_yield_to_the_kernel_of_a_dead_one() {
        let mut network = Network::new();
        network.run(1_000, Some(0), ALL, ALL);
        network.run(40, Some(1), &[1, 2], &[1, 2]);
        network.run(1_000, None, &[1, 2], ALL);
        assert!(network.servers[1].holds);
    }

    #[test]
    fn without_a_leader_one_server_holds_the_address() {
        let mut network = Network::new();
        network.run(1_000, Some(0), ALL, ALL);
        assert_eq!(network.run(60_000, None, ALL, ALL), [vec![], vec![0]], "the last holder keeps it");
        assert_eq!(network.run(4_000, None, &[1, 2], &[1, 2])[1].len(), 1);
        assert!(network.run(60_000, None, &[1, 2], &[1, 2])[0].is_empty(), "it does not move again");
    }
}
