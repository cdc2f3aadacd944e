use super::*;

const ALL: &[usize] = &[0, 1, 2];
const API: Purpose = Purpose::Api(6443);
const INGRESS: Purpose = Purpose::Ingress([80, 443]);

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
    fn new(purpose: Purpose) -> Self {
        let servers = [0, 1, 2].map(|one| Candidate::new(purpose, [one; 6], false));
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
                        self.deliver(one, self.servers[one].probe());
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
                    if is_running
                        && let Some(answer) = self.servers[other].probed(mac, Mark::decode(mark.encode()).unwrap())
                    {
                        self.deliver(other, answer);
                    }
                }
                _ => {}
            }
        }
    }
}

#[test]
fn the_address_stays_without_a_quorum_and_while_its_node_restarts() {
    let mut network = Network::new(INGRESS);
    network.in_touch = &[];
    assert_eq!(network.run(60 * SECOND), [0]);

    network.in_touch = ALL;
    network.running = &[1, 2];
    assert_eq!(network.run(20 * SECOND), [0]);
    assert_eq!(network.servers[1].holder(), Holder::OtherServer);

    network.servers[0] = Candidate::new(INGRESS, [0; 6], true);
    network.running = ALL;
    assert_eq!(network.run(20 * SECOND), [0]);
    assert_eq!(network.announced, [0]);
}

#[test]
fn the_address_moves_within_a_second_and_does_not_return() {
    let mut network = Network::new(INGRESS);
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
    let mut network = Network::new(INGRESS);
    network.servers[1].abandoned_by([0; 6]);
    assert_eq!(network.run(2 * SECOND), [0], "a running node decides for itself");

    network.running = &[1, 2];
    network.run(INGRESS.silent_after() + 1);
    network.servers[1].abandoned_by([0; 6]);
    network.servers[2].abandoned_by([0; 6]);
    for ticks in [6, 20 * SECOND, 2] {
        assert_eq!(network.run(ticks), [0, 1]);
        assert_eq!(network.announced, [1]);
    }

    network.servers[0] = Candidate::new(INGRESS, [0; 6], true);
    network.running = ALL;
    assert_eq!(network.run(2 * SECOND), [1]);
    assert_eq!(network.announced, [1]);
}

#[test]
fn a_standby_that_was_unplugged_takes_no_traffic() {
    let blips = (SECOND - 1..5 * SECOND).map(|ticks| (ticks, ALL));
    for (ticks, in_touch) in blips.chain([(60 * SECOND, &[0, 1][..])]) {
        let mut network = Network::new(INGRESS);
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
    let mut network = Network::new(INGRESS);
    network.in_touch = &[1, 2];
    assert_eq!(network.run(INGRESS.cut_off_after() - 1), [0]);
    assert_eq!(network.run(SECOND), [1]);
    assert_eq!(network.run(60 * SECOND), [1]);
}

#[test]
fn an_address_of_a_foreign_machine_is_not_taken_and_is_given_back() {
    const FOREIGN: Mac = [9; 6];
    for (holds, ticks) in [(false, 2 * MEMORY), (true, INGRESS.foreign_after() + 2 * SECOND)] {
        let mut server = Candidate::new(INGRESS, [0; 6], holds);
        for _ in 0..ticks {
            if let Some(Frame::Probe(..)) = server.tick(0, true) {
                server.claimed(FOREIGN);
            }
            assert!(holds || !server.holds());
        }
        assert_eq!(server.holder(), Holder::Foreign(FOREIGN));
    }
}

#[test]
fn the_api_stays_through_elections_and_leaves_a_server_that_alone_is_cut_off() {
    let mut network = Network::new(API);
    for (ticks, in_touch) in [(3, &[][..]), (60 * SECOND, &[]), (SECOND - 1, &[1, 2])] {
        network.in_touch = in_touch;
        assert_eq!(network.run(ticks), [0]);
        assert_eq!(network.servers[1].silent_holder(), None);

        network.in_touch = ALL;
        assert_eq!(network.run(5 * SECOND), [0]);
    }

    network.in_touch = &[1, 2];
    assert_eq!(network.run(SECOND + 4), [1]);
}

#[test]
fn after_a_farewell_only_the_rank_delays_the_takeover() {
    let mut network = Network::new(API);
    network.running = &[1, 2];
    network.servers[0].stand_by();
    network.deliver(0, network.servers[0].probe());

    assert_eq!(network.run(2), [1]);
    assert_eq!(network.run(5 * SECOND), [1]);
}

#[test]
fn a_holder_that_wakes_up_leaves_the_address_to_its_successor() {
    for purpose in [API, INGRESS] {
        let mut network = Network::new(purpose);
        network.running = &[1, 2];
        network.run(3 * SECOND);
        network.servers[1].abandoned_by([0; 6]);
        assert_eq!(network.run(SECOND), [0, 1]);

        network.servers[0].paused();
        network.running = ALL;
        assert_eq!(network.run(2 * SECOND), [1]);
        assert_eq!(network.announced, [1]);
    }
}
