//! What has answered for one overdue node, and which of those answers only its machine could have given. Pure.
//!
//! ```text
//!                      ┌─▶ serves: does the pod serve?      in doubt, its traffic moves
//!   prober ─▶ Replies ─┤
//!                      └─▶ runs: does anything run?         in doubt, `single` leaves the pod alone
//! ```
//! A router, a Service or a new host may answer at the address of a dead machine, but not in its pod range. So the
//! machine's address counts only while something in that range answers, or if the leader cannot reach the range.

use crate::single::{Reply, Round};

/// After this many failures in a row, only its node's report gives a pod its traffic back. When a link returns, the pod
/// answers before its node has the current routes.
const FAILURES_MAX: u32 = 3;

/// The latest replies of a kernel at one address.
#[derive(Clone, Copy, Debug, Default)]
pub struct Kernel {
    pub answers_ping: bool,
    /// It refuses datagrams to the transport's port.
    pub refuses: bool,
}

/// The replies of one TCP port of a pod.
#[derive(Clone, Copy, Debug)]
pub struct Port {
    /// Whether the address is in the node's pod range, unlike that of a pod in the host's network.
    is_in_range: bool,
    latest: Reply,
    best_of_round: Option<Reply>,
    passes: bool,
    /// How many failed checks in a row the pod has left.
    chances: u32,
}

impl Port {
    /// `may_serve` is false for a port that has no traffic to keep.
    pub fn new(is_in_range: bool, may_serve: bool) -> Self {
        let chances = if may_serve { FAILURES_MAX } else { 0 };
        Self { is_in_range, latest: Reply::None, best_of_round: None, passes: false, chances }
    }

    pub fn replied(&mut self, reply: Reply) {
        self.latest = reply;
        self.best_of_round = self.best_of_round.max(Some(reply));
    }

    /// Records what to assume until the running check of the pod's readiness ends.
    pub fn presume(&mut self, passes: bool) {
        self.passes = passes;
    }

    /// Records the result of that check.
    pub fn checked(&mut self, passes: bool) {
        self.passes = passes;
        self.chances = if passes && self.may_serve() { FAILURES_MAX } else { self.chances.saturating_sub(1) };
    }

    /// Whether a check of the pod's readiness can still change anything.
    pub fn may_serve(&self) -> bool {
        self.chances > 0
    }

    /// A probe may take longer than a round, and the previous reply then stands.
    fn reply(&self) -> Reply {
        self.best_of_round.unwrap_or(self.latest)
    }
}

/// The replies of one node. A port is identified by its index.
#[derive(Clone, Debug, Default)]
pub struct Replies {
    pub ports: Vec<Port>,
    /// At the machine's own address.
    pub at_address: Kernel,
    /// At the first address of its pod range.
    pub in_range: Kernel,
    /// Whether the pod network between the leader and the node worked, so that a running machine answers in its range.
    pub has_pod_network: bool,
    /// Once the node is not Ready, none of its pods keeps its traffic.
    pub is_not_ready: bool,
}

impl Replies {
    /// Does the pod behind this port serve?
    pub fn serves(&self, port: usize) -> bool {
        let port = &self.ports[port];
        !self.is_not_ready && port.passes && port.may_serve() && self.is_credible(port)
    }

    /// Does anything run? Returns the replies of this round for a pod, which may have no port.
    pub fn runs(&self, port: Option<usize>) -> Round {
        let port = port.map(|index| &self.ports[index]).filter(|port| self.is_credible(port));
        let pod = port.map(Port::reply).unwrap_or_default();

        let of_kernel = match self.is_kernel_up() {
            // The node's process has ended, so its silence is no sign that the machine hangs.
            true if self.at_address.refuses => Reply::Reacted,
            true => Reply::Accepted,
            false => Reply::None,
        };
        let of_others = (0..self.ports.len()).filter(|other| self.speaks_for_machine(*other));
        let machine = of_others.map(|other| self.ports[other].reply()).fold(pod.max(of_kernel), Reply::max);

        Round { pod, machine, ..Round::default() }
    }

    /// Whether a reaction at this port shows that programs run on the machine. At the machine's address, a Service
    /// may lead to a pod elsewhere, also while this machine hangs.
    pub fn speaks_for_machine(&self, port: usize) -> bool {
        self.ports[port].is_in_range || !self.has_pod_network
    }

    /// Whether only a peer can tell a dead machine from a broken link to the leader. While the kernel answers the
    /// leader, a peer's answer would only hide that the machine hangs.
    pub fn needs_peers(&self) -> bool {
        self.has_pod_network && !self.is_kernel_up()
    }

    pub fn begin_round(&mut self) {
        for port in &mut self.ports {
            port.best_of_round = None;
        }
    }

    fn is_credible(&self, port: &Port) -> bool {
        port.is_in_range || !self.has_pod_network || self.is_kernel_up()
    }

    fn is_kernel_up(&self) -> bool {
        if !self.has_pod_network {
            return self.at_address.answers_ping || self.at_address.refuses;
        }

        let answers = |port: &Port| port.is_in_range && port.latest != Reply::None;
        self.in_range.answers_ping || self.in_range.refuses || self.ports.iter().any(answers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PINGS: Kernel = Kernel { answers_ping: true, refuses: false };
    const REFUSES: Kernel = Kernel { answers_ping: false, refuses: true };
    /// The indexes of the two ports.
    const IN_RANGE: usize = 0;
    const ON_HOST: usize = 1;

    /// A pod in the range does not answer, and something answers for a pod in the host's network.
    fn replies(in_range: Kernel, at_address: Kernel) -> Replies {
        let mut on_host = Port::new(false, true);
        on_host.replied(Reply::Reacted);
        on_host.checked(true);

        let ports = vec![Port::new(true, true), on_host];
        Replies { ports, at_address, in_range, has_pod_network: true, is_not_ready: false }
    }

    #[test]
    fn nothing_at_the_address_of_a_dead_machine_answers_for_it() {
        for at_address in [Kernel::default(), PINGS, REFUSES] {
            let dead = replies(Kernel::default(), at_address);

            assert!(!dead.serves(ON_HOST));
            assert!(dead.needs_peers());
            for port in [None, Some(IN_RANGE), Some(ON_HOST)] {
                assert_eq!(dead.runs(port).machine, Reply::None);
            }
        }
    }

    #[test]
    fn the_address_counts_while_the_range_answers_or_cannot_be_reached() {
        for in_range in [PINGS, REFUSES] {
            let crashed = replies(in_range, REFUSES);
            assert!(crashed.serves(ON_HOST));
            assert_eq!(crashed.runs(Some(IN_RANGE)).machine, Reply::Reacted);
        }

        let unreachable = Replies { has_pod_network: false, ..replies(Kernel::default(), PINGS) };
        assert!(unreachable.serves(ON_HOST));
        assert_eq!(unreachable.runs(None).machine, Reply::Reacted);
    }

    #[test]
    fn a_port_on_the_host_does_not_hide_that_the_machine_hangs() {
        let hung = replies(PINGS, PINGS);

        assert!(!hung.needs_peers());
        assert_eq!(hung.runs(Some(IN_RANGE)).machine, Reply::Accepted);
        assert_eq!(hung.runs(Some(ON_HOST)).machine, Reply::Reacted, "it speaks for its own pod");
    }

    #[test]
    fn a_round_has_its_best_reply_or_else_the_latest() {
        let mut replies = replies(PINGS, PINGS);
        replies.ports[IN_RANGE].replied(Reply::Reacted);
        replies.ports[IN_RANGE].replied(Reply::Accepted);
        assert_eq!(replies.runs(Some(IN_RANGE)).pod, Reply::Reacted);

        replies.begin_round();
        assert_eq!(replies.runs(Some(IN_RANGE)).pod, Reply::Accepted);
    }

    #[test]
    fn a_pod_serves_until_it_fails_three_times_in_a_row_or_its_node_is_not_ready() {
        let mut replies = replies(PINGS, PINGS);
        let served = [false, false, true, false, false, true, false, false, false, true].map(|passes| {
            replies.ports[IN_RANGE].checked(passes);
            replies.serves(IN_RANGE)
        });
        assert_eq!(served, [false, false, true, false, false, true, false, false, false, false]);

        assert!(replies.serves(ON_HOST));
        replies.is_not_ready = true;
        assert!(!replies.serves(ON_HOST));
    }
}
