//! A seeded simulation which checks that an exclusive pod never runs twice. Three servers and two agents run the real
//! cores of both sides of the lease, under partitions, delays, packet loss, frozen processes, clock drift, elections
//! and leadership transfers.
//!
//! Everything between the cores is simulated: the driver (`endpoint`), the shims, and the store's guarantee that a
//! leader stays valid for [`SILENCE_MS`] after it sent a message that its quorum acknowledged, with no other elected
//! before. Elections take no time, which is the worst case for leases. A failure reports its seed.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{BuildHasher, RandomState};
use std::mem;

use crate::lease::*;
use crate::renewal::{Renewal, RenewalAction, RenewalEvent};

const SERVERS: usize = 3;
const MEMBERS: usize = 5;
/// How long a leader relies on its quorum, and a server on its leader.
const SILENCE_MS: Millis = 160;
const BEAT_MS: Millis = 40;
/// Late enough that all timeouts have expired at the start.
const BEGIN_MS: Millis = 2 * SILENCE_MS;
/// A shim notices the end of a lease within this time.
const SHIM_MS: Millis = 4;
const FAULTS_MS: Millis = 14_000;
const CALM_MS: Millis = 6_000;

/// A seeded random number generator (SplitMix64).
struct Rng(u64);

impl Rng {
    fn draw(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mixed = (self.0 ^ (self.0 >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        mixed ^ (mixed >> 31)
    }

    fn within(&mut self, least: u64, most: u64) -> u64 {
        least + self.draw() % (most - least + 1)
    }

    fn one_of(&mut self, count: usize) -> usize {
        usize::try_from(self.draw() % count as u64).expect("a small number")
    }

    fn coin(&mut self) -> bool {
        self.draw().is_multiple_of(2)
    }
}

/// A message between members. Terms and times are the first fields.
enum Message {
    /// A Raft heartbeat with its term and send time. The response repeats both.
    Beat(u64, Millis),
    Heard(u64, Millis),
    Renew(u64),
    /// Leader, term and request number.
    Grant(usize, u64, u64),
    /// Term and number of losses.
    Lapsed(u64, u32),
    /// Leader and term.
    Leads(usize, u64),
    /// A relayed renewal (node, request number), and its grant, which has the term before the request number.
    RenewFor(usize, u64),
    GrantFor(usize, u64, u64),
    /// The probed node, the prober, and whether the probe succeeded.
    Probed(usize, usize, bool),
    /// Assigns the pod to the receiver, with the number of replacements so far.
    Start(u64),
}

struct Leading {
    term: u64,
    /// The send time of the last message that the quorum acknowledged.
    acked: Millis,
    next_beat: Millis,
    answers: BTreeMap<Millis, BTreeSet<usize>>,
    /// When the leader's lease table starts.
    begins: Millis,
    table: Option<LeaseTable>,
    /// The latest state of nodes that is not stored yet: whether they are lost.
    marks: BTreeMap<usize, bool>,
}

struct Member {
    renewal: Renewal,
    /// The clock's offset, and its drift in parts per million.
    offset: Millis,
    fast: Millis,
    /// In global time, like the next two fields.
    next_tick: Millis,
    frozen_until: Millis,
    freezes_at: Millis,
    /// Messages that arrived while the member was frozen.
    waiting: Vec<(usize, Message)>,
    /// Until when its shims let the pod run, on its own clock.
    held_until: Millis,
    runs: bool,
    term: u64,
    /// When it last heard from its leader, and when it starts an election.
    heard: Millis,
    stands_at: Millis,
    known: Option<(usize, u64)>,
    led: u64,
    leading: Option<Leading>,
    has_quorum: bool,
    /// The term in which it transferred leadership.
    gave_in: u64,
}

struct World {
    rng: Rng,
    now: Millis,
    members: Vec<Member>,
    /// Messages in flight (sender, receiver, message), keyed by arrival time and send order.
    under_way: BTreeMap<(Millis, u64), (usize, usize, Message)>,
    sent: u64,
    cut: BTreeSet<(usize, usize)>,
    slower_ms: Millis,
    lost_percent: u64,
    story: Vec<String>,
    // The store's state.
    newest_term: u64,
    assigned: usize,
    replaced: u64,
    lost: BTreeSet<usize>,
}

fn name(member: usize) -> String {
    format!("n{member}")
}

fn number(name: &str) -> usize {
    name[1..].parse().expect("n<number>")
}

impl World {
    /// `node_times` are the lease timings that the nodes use.
    fn new(seed: u64, node_times: &LeaseTimes) -> World {
        let mut rng = Rng(seed);
        let members = (0..MEMBERS).map(|_| {
            let (offset, fast) = (rng.within(0, 100_000), rng.within(0, 1_000));
            Member {
                renewal: Renewal::new(node_times.clone(), offset),
                offset,
                fast,
                next_tick: BEGIN_MS + rng.within(0, TICK_MS - 1),
                frozen_until: 0,
                freezes_at: 0,
                waiting: Vec::new(),
                held_until: 0,
                runs: false,
                term: 0,
                heard: 0,
                stands_at: 0,
                known: None,
                led: 0,
                leading: None,
                has_quorum: true,
                gave_in: 0,
            }
        });
        let members = members.collect();
        World {
            rng,
            now: BEGIN_MS,
            members,
            under_way: BTreeMap::new(),
            sent: 0,
            cut: BTreeSet::new(),
            slower_ms: 0,
            lost_percent: 0,
            story: Vec::new(),
            newest_term: 0,
            assigned: SERVERS,
            replaced: 0,
            lost: BTreeSet::new(),
        }
    }

    fn clock(&self, member: usize) -> Millis {
        let Member { offset, fast, .. } = self.members[member];
        offset + self.now + self.now * fast / 1_000_000
    }

    fn is_up(&self, member: usize) -> bool {
        self.members[member].frozen_until <= self.now
    }

    fn reaches(&self, from: usize, to: usize) -> bool {
        from == to || !self.cut.contains(&(from, to))
    }

    /// Whether the two members can exchange messages now.
    fn talk(&self, one: usize, other: usize) -> bool {
        self.is_up(other) && self.reaches(one, other) && self.reaches(other, one)
    }

    fn send(&mut self, from: usize, to: usize, message: Message) {
        if from != to && (!self.reaches(from, to) || self.rng.within(0, 99) < self.lost_percent) {
            return;
        }
        let way = if from == to { 1 } else { self.rng.within(1, 3 + self.slower_ms) };
        self.arrives(way, from, to, message);
    }

    fn arrives(&mut self, latency: Millis, from: usize, to: usize, message: Message) {
        self.sent += 1;
        self.under_way.insert((self.now + latency, self.sent), (from, to, message));
    }

    // ---- the store's guarantees

    /// The age of the quorum's last response, if the leader can rely on it.
    fn heard_ago(&self, member: usize) -> Option<Millis> {
        let Member { leading, gave_in, .. } = &self.members[member];
        let leading = leading.as_ref().filter(|leading| leading.term != *gave_in)?;
        Some(self.now - leading.acked).filter(|ago| *ago < SILENCE_MS)
    }

    fn raft(&mut self, member: usize) {
        let (now, gave_in) = (self.now, self.members[member].gave_in);
        let Some(leading) = &mut self.members[member].leading else {
            if now >= self.members[member].stands_at {
                self.elect(member, false);
            }
            return;
        };
        if now < leading.next_beat || leading.term == gave_in {
            return;
        }
        leading.next_beat = now + BEAT_MS;
        leading.answers.insert(now, BTreeSet::from([member]));
        leading.answers.retain(|sent, _| now - sent < 500);
        let term = leading.term;
        for other in (0..SERVERS).filter(|other| *other != member) {
            self.send(member, other, Message::Beat(term, now));
        }
    }

    /// Makes `member` the leader if a majority can vote for it. `given` is true for a leadership transfer.
    fn elect(&mut self, member: usize, given: bool) {
        let may_vote = |other: &usize| {
            let Member { leading, gave_in, heard, .. } = &self.members[*other];
            let led = leading.as_ref().filter(|leading| leading.term != *gave_in);
            let heard = led.map_or(*heard, |leading| leading.acked);
            self.talk(member, *other) && (given || *other == member || self.now - heard >= SILENCE_MS)
        };
        let voters: Vec<usize> = (0..SERVERS).filter(may_vote).collect();
        if voters.len() * 2 <= SERVERS {
            self.members[member].stands_at = self.now + self.rng.within(SILENCE_MS, 2 * SILENCE_MS);
            return;
        }
        let term = 1 + self.members.iter().map(|one| one.term).max().unwrap_or_default();
        for voter in voters {
            self.members[voter].heard = self.now;
            self.follow(voter, member, term);
        }
        self.newest_term = term;
        self.members[member].leading = Some(Leading {
            term,
            acked: self.now,
            next_beat: self.now,
            answers: BTreeMap::new(),
            begins: self.now + self.rng.within(0, 20),
            table: None,
            marks: BTreeMap::new(),
        });
    }

    fn follow(&mut self, member: usize, leader: usize, term: u64) {
        if term <= self.members[member].term {
            return;
        }
        let election_timeout = self.rng.within(SILENCE_MS, 2 * SILENCE_MS);
        let one = &mut self.members[member];
        (one.term, one.stands_at, one.has_quorum) = (term, self.now + election_timeout, true);
        if one.leading.take().is_some_and(|leading| leading.table.is_some()) {
            self.renewal(member, RenewalEvent::Deposed { silent_ms: SILENCE_MS });
        }
        if leader != member {
            self.members[member].known = Some((leader, term));
            self.renewal(member, RenewalEvent::Leader { leader: name(leader), term, begins: false });
        }
    }

    // ---- the driver

    fn begin_to_lead(&mut self, member: usize) {
        let now = self.clock(member);
        let one = &mut self.members[member];
        let Some(leading) = &mut one.leading else { return };
        let nodes = (0..MEMBERS).map(|node| (name(node), 0));
        let (term, mut table) = (leading.term, LeaseTable::new(&name(member), LeaseTimes::default(), nodes, now));
        if let Some((last, led)) = one.known
            && last != member
            && led + 1 == term
        {
            table.deposed(&name(last), SILENCE_MS);
        }
        for node in &self.lost {
            table.mark_lost(&name(*node));
        }
        leading.table = Some(table);
        (one.known, one.led) = (Some((member, term)), term);
        for other in (0..MEMBERS).filter(|other| *other != member) {
            self.send(member, other, Message::Leads(member, term));
        }
        self.renewal(member, RenewalEvent::Leader { leader: name(member), term, begins: true });
    }

    fn ask_quorum(&mut self, member: usize) -> bool {
        let (now, is_heard) = (self.clock(member), self.heard_ago(member).is_some());
        let one = &mut self.members[member];
        if let Some(table) = one.leading.as_mut().and_then(|leading| leading.table.as_mut()) {
            match (mem::replace(&mut one.has_quorum, is_heard), is_heard) {
                (true, false) => self.renewal(member, RenewalEvent::Deposed { silent_ms: SILENCE_MS }),
                (false, true) => drop(table.on_event(LeaseEvent::Resumed, now)),
                _ => {}
            }
        }
        is_heard
    }

    fn renewal(&mut self, member: usize, event: RenewalEvent) {
        self.check_deadline(member);
        let now = self.clock(member);
        let one = &mut self.members[member];
        let actions = one.renewal.on_event(event, now);
        one.held_until = one.renewal.held_until().unwrap_or_default();
        for action in actions {
            match action {
                RenewalAction::Fence => self.members[member].runs = false,
                RenewalAction::Renew { to, seq } => self.send(member, number(&to), Message::Renew(seq)),
                RenewalAction::RenewAll { seq } => {
                    (0..SERVERS).for_each(|server| self.send(member, server, Message::Renew(seq)));
                }
                RenewalAction::Unfence | RenewalAction::Follow { .. } => {}
            }
        }
    }

    /// Checks the deadline as the pod's shim does, even while the agent is frozen.
    fn check_deadline(&mut self, member: usize) {
        if self.clock(member) >= self.members[member].held_until + SHIM_MS {
            self.members[member].runs = false;
        }
    }

    fn lease(&mut self, leader: usize, event: LeaseEvent) {
        if !self.members[leader].has_quorum {
            return;
        }
        let now = self.clock(leader);
        let Some(leading) = &mut self.members[leader].leading else { return };
        let Some(table) = &mut leading.table else { return };
        for action in table.on_event(event, now) {
            match action {
                LeaseAction::Lost { node, .. } => self.mark(leader, &node, true),
                LeaseAction::Back { node, .. } => self.mark(leader, &node, false),
                // `Away` has no effect on fencing, and no server makes promises here; `tools/sim` covers those.
                LeaseAction::Away { .. } | LeaseAction::Inquire { .. } => {}
                LeaseAction::Probe { node, via } => {
                    let node = number(&node);
                    for by in via.iter().map(|by| number(by)).chain([leader]) {
                        let reached = self.talk(by, node);
                        let way = if reached { self.rng.within(4, 20) } else { LeaseTimes::default().probe_ms };
                        if by == leader || self.talk(leader, by) {
                            self.arrives(way, leader, leader, Message::Probed(node, by, reached));
                        }
                    }
                }
                LeaseAction::Confirm => {
                    let term = self.members[leader].term;
                    let follows = |server: &usize| {
                        self.talk(leader, *server) && self.members[*server].known == Some((leader, term))
                    };
                    if (0..SERVERS).filter(follows).count() * 2 > SERVERS {
                        self.lease(leader, LeaseEvent::Confirmed { majority: true });
                    }
                }
            }
        }
    }

    fn mark(&mut self, leader: usize, node: &str, is_lost: bool) {
        if let Some(leading) = &mut self.members[leader].leading {
            leading.marks.insert(number(node), is_lost);
        }
    }

    /// Performs the leader's writes as soon as the store would accept them.
    fn control(&mut self, leader: usize) {
        if self.members[leader].leading.is_none() {
            return;
        }
        let now = self.clock(leader);
        let commits = (0..SERVERS).filter(|server| self.talk(leader, *server)).count() * 2 > SERVERS;
        let Some(leading) = &mut self.members[leader].leading else { return };
        let Some(table) = leading.table.as_ref().filter(|_| commits && leading.term == self.newest_term) else {
            return;
        };
        for (node, is_lost) in mem::take(&mut leading.marks) {
            if is_lost {
                self.lost.insert(node);
            } else {
                self.lost.remove(&node);
            }
        }
        let is = |node: usize, state| table.state(&name(node), now).is_some_and(|(is, _)| is == state);
        if is(self.assigned, LeaseState::Lost) {
            let others: Vec<usize> = (0..MEMBERS).filter(|node| is(*node, LeaseState::Held)).collect();
            if !others.is_empty() {
                self.assigned = others[self.rng.one_of(others.len())];
                self.replaced += 1;
                self.story.push(format!("{} ms: the pod is {}'s", self.now, name(self.assigned)));
            }
        }
        let (node, after) = (self.assigned, self.replaced);
        let is_lost = is(node, LeaseState::Lost);
        if !is_lost && self.is_up(node) && !self.members[node].runs && self.now.is_multiple_of(20) {
            self.send(leader, node, Message::Start(after));
        }
    }

    fn take(&mut self, from: usize, to: usize, message: Message) {
        match message {
            Message::Beat(term, sent) => {
                if term < self.members[to].term {
                    return;
                }
                self.follow(to, from, term);
                self.members[to].heard = self.now;
                self.members[to].stands_at = self.now + self.rng.within(SILENCE_MS, 2 * SILENCE_MS);
                self.send(to, from, Message::Heard(term, sent));
            }
            Message::Heard(term, sent) => {
                let leading = self.members[to].leading.as_mut().filter(|leading| leading.term == term);
                if let Some(leading) = leading
                    && let Some(answers) = leading.answers.get_mut(&sent)
                {
                    answers.insert(from);
                    if answers.len() * 2 > SERVERS {
                        leading.acked = leading.acked.max(sent);
                    }
                }
            }
            Message::Renew(seq) => self.renewed(from, to, seq),
            Message::RenewFor(node, seq) => {
                let (is_heard, now) = (self.ask_quorum(to), self.clock(to));
                let leading = self.members[to].leading.as_ref().filter(|_| is_heard);
                let Some((term, table)) = leading.and_then(|one| Some((one.term, one.table.as_ref()?))) else { return };
                if table.state(&name(node), now).is_some_and(|(state, _)| state != LeaseState::Lost) {
                    self.send(to, from, Message::GrantFor(node, term, seq));
                    self.lease(to, LeaseEvent::Renewed { node: name(node), incarnation: 1 });
                }
            }
            Message::GrantFor(node, term, seq) => self.send(to, node, Message::Grant(from, term, seq)),
            Message::Grant(leader, term, seq) if leader != from => {
                self.renewal(to, RenewalEvent::Passed { leader: name(leader), term, seq });
            }
            Message::Grant(leader, term, seq) => {
                let mut heard = None;
                if term <= self.members[to].led {
                    let Some(ago) = self.heard_ago(to) else { return };
                    heard = Some(self.clock(to) - ago);
                }
                self.renewal(to, RenewalEvent::Granted { leader: name(leader), term, seq, heard });
            }
            Message::Lapsed(term, times) => self.renewal(to, RenewalEvent::Lapsed { term, times }),
            Message::Leads(leader, term) => {
                let begins = leader == from;
                self.renewal(to, RenewalEvent::Leader { leader: name(leader), term, begins });
            }
            Message::Probed(node, by, reached) => {
                self.lease(to, LeaseEvent::Probed { node: name(node), by: name(by), reached });
            }
            Message::Start(after) => {
                let is_held = !self.members[to].renewal.fenced() && self.clock(to) < self.members[to].held_until;
                if is_held && (self.assigned, self.replaced) == (to, after) {
                    self.members[to].runs = true;
                    // The invariant must hold at both renewal intervals, and when the interval changes.
                    let is_needed = self.rng.coin();
                    self.members[to].renewal.need(is_needed);
                }
            }
        }
    }

    fn renewed(&mut self, node: usize, server: usize, seq: u64) {
        let is_heard = self.ask_quorum(server);
        let leading = self.members[server].leading.as_ref();
        if let Some((term, table)) = leading.and_then(|one| Some((one.term, one.table.as_ref()?))) {
            let times = table.losses(&name(node));
            if !is_heard {
                return;
            }
            if times > 0 {
                self.send(server, node, Message::Lapsed(term, times));
            }
            self.send(server, node, Message::Grant(server, term, seq));
            self.lease(server, LeaseEvent::Renewed { node: name(node), incarnation: 1 });
        } else if let Some((leader, term)) = self.members[server].known.filter(|(leader, _)| *leader != server) {
            self.send(server, node, Message::Leads(leader, term));
            if leader != node {
                self.send(server, leader, Message::RenewFor(node, seq));
            }
        }
    }

    // ---- time

    /// Advances by one millisecond.
    fn step(&mut self) {
        self.now += 1;
        while self.under_way.first_key_value().is_some_and(|((at, _), _)| *at <= self.now) {
            let Some((_, (from, to, message))) = self.under_way.pop_first() else { return };
            match self.is_up(to) {
                true if self.reaches(from, to) => self.take(from, to, message),
                true => {}
                // A session ends with the lease, and the next one sends the assignments again.
                false if matches!(message, Message::Start(_)) => {}
                false => self.members[to].waiting.push((from, message)),
            }
        }
        for member in 0..MEMBERS {
            if self.members[member].freezes_at == self.now {
                self.members[member].frozen_until = self.now + self.rng.within(300, 1_500);
            }
            self.check_deadline(member);
            if !self.is_up(member) {
                continue;
            }
            // After a freeze, a member may check its clock or read its messages first.
            if !self.members[member].waiting.is_empty() && self.rng.coin() {
                self.renewal(member, RenewalEvent::Tick);
            }
            for (from, message) in mem::take(&mut self.members[member].waiting) {
                self.take(from, member, message);
            }
            if member < SERVERS {
                self.raft(member);
            }
            let begins = self.members[member].leading.as_ref().filter(|leading| leading.table.is_none());
            if begins.is_some_and(|leading| leading.begins <= self.now) {
                self.begin_to_lead(member);
            }
            if self.now >= self.members[member].next_tick {
                self.ask_quorum(member);
                self.renewal(member, RenewalEvent::Tick);
                self.lease(member, LeaseEvent::Tick);
                let (clock, one) = (self.clock(member), &mut self.members[member]);
                let mut rest_ms = one.renewal.rest_ms(clock);
                if let Some(table) = one.leading.as_ref().and_then(|leading| leading.table.as_ref()) {
                    rest_ms = rest_ms.min(table.rest_ms(clock));
                }
                if !one.has_quorum {
                    rest_ms = rest_ms.min(next_tick_ms(clock));
                }
                one.next_tick = self.now + rest_ms.max(1);
            }
            self.control(member);
        }
    }

    fn strike(&mut self) {
        let leads = |one: &Member| one.leading.as_ref().is_some_and(|leading| leading.term == self.newest_term);
        let leader = self.members.iter().position(leads);
        let any = self.rng.one_of(MEMBERS);
        let one = leader.filter(|_| self.rng.coin()).unwrap_or(any);
        let others = (0..MEMBERS).filter(|other| *other != one);
        let what = match self.rng.within(0, 13) {
            0..=2 => {
                self.members[one].frozen_until = self.now + self.rng.within(50, 2_500);
                format!("{} is frozen until {} ms", name(one), self.members[one].frozen_until)
            }
            3 | 4 => {
                self.cut.extend(others.flat_map(|other| [(one, other), (other, one)]));
                self.members[one].freezes_at = self.now + self.rng.within(1, 500);
                format!("{} is cut off, and frozen at {} ms", name(one), self.members[one].freezes_at)
            }
            5 => {
                for other in others {
                    self.cut.insert(if self.rng.coin() { (one, other) } else { (other, one) });
                }
                format!("{} hears some, and others hear it", name(one))
            }
            6 => {
                let side: Vec<bool> = (0..MEMBERS).map(|_| self.rng.coin()).collect();
                let all = (0..MEMBERS).flat_map(|from| (0..MEMBERS).map(move |to| (from, to)));
                self.cut.extend(all.filter(|(from, to)| side[*from] != side[*to]));
                format!("two sides do not hear each other: {side:?}")
            }
            7 => {
                self.slower_ms = self.rng.within(0, 60);
                format!("messages take up to {} ms longer", self.slower_ms)
            }
            8 => {
                self.lost_percent = self.rng.within(0, 40);
                format!("{} % of all messages are lost", self.lost_percent)
            }
            9 | 10 => self.hand_over(leader),
            _ => {
                self.heal();
                "the network is whole".to_owned()
            }
        };
        self.story.push(format!("{} ms: {what}", self.now));
    }

    fn hand_over(&mut self, leader: Option<usize>) -> String {
        let has_begun = |leader: &usize| {
            self.is_up(*leader) && self.members[*leader].leading.as_ref().is_some_and(|leading| leading.table.is_some())
        };
        let Some(leader) = leader.filter(has_begun) else { return "nobody could hand the lead on".to_owned() };
        let heir = (leader + 1) % SERVERS;
        if !self.is_up(heir) || !self.reaches(leader, heir) {
            return "the lead was not handed on".to_owned();
        }
        self.ask_quorum(leader);
        self.members[leader].gave_in = self.newest_term;
        self.renewal(leader, RenewalEvent::Deposed { silent_ms: SILENCE_MS });
        self.elect(heir, true);
        format!("{} has {} lead", name(leader), name(heir))
    }

    fn heal(&mut self) {
        self.cut.clear();
        (self.slower_ms, self.lost_percent) = (0, 0);
    }

    /// Runs a period with faults and one without. Returns how often the pod was replaced, or the violation.
    fn play(mut self) -> Result<u64, String> {
        let (begun, mut next) = (self.now, self.now + 2_000);
        let end = begun + FAULTS_MS;
        while self.now < end + CALM_MS {
            self.step();
            let runs = |node: &usize| self.members[*node].runs;
            if (0..MEMBERS).filter(runs).count() > 1 {
                let (nodes, story): (Vec<String>, _) = ((0..MEMBERS).filter(runs).map(name).collect(), self.story);
                return Err(format!("{} ms: it runs on {}\n{}", self.now, nodes.join(" and "), story.join("\n")));
            }
            if self.now == end {
                self.heal();
                self.members.iter_mut().for_each(|one| (one.frozen_until, one.freezes_at) = (0, 0));
            } else if self.now >= next && self.now < end {
                self.strike();
                next = self.now + self.rng.within(50, 1_200);
            }
        }
        match self.members[self.assigned].runs {
            true => Ok(self.replaced),
            false => Err(format!("it does not run {CALM_MS} ms after the last fault\n{}", self.story.join("\n"))),
        }
    }
}

#[test]
fn an_exclusive_pod_runs_at_most_once_and_again_when_faults_are_over() {
    let fresh = RandomState::new().hash_one(0) % 1_000_000_000;
    let mut replaced = 0;
    for seed in (1..=8).chain(fresh..fresh + 4) {
        let played = World::new(seed, &LeaseTimes::default()).play();
        replaced += played.unwrap_or_else(|why| panic!("seed {seed}: {why}"));
    }
    assert!(replaced > 0, "nothing was tried");
}

#[test]
fn a_node_holding_its_lease_slightly_too_long_is_detected() {
    let longer = LeaseTimes { ttl_ms: LeaseTimes::default().ttl_ms + 70, ..LeaseTimes::default() };
    let found = (1..=50).any(|seed| World::new(seed, &longer).play().is_err_and(|why| why.contains("it runs on")));
    assert!(found);
}
