use super::*;

const REFUSED: &str = "Readiness probe failed: connection refused";
const BATCH: usize = 1_024;

#[derive(Clone, Debug, PartialEq)]
struct Event {
    namespace: &'static str,
    pod: usize,
    message: String,
    count: u64,
}

impl Queued for Event {
    fn namespace(&self) -> &str {
        self.namespace
    }

    fn subject(&self) -> impl Hash {
        (self.namespace, self.pod)
    }

    fn message_mut(&mut self) -> &mut String {
        &mut self.message
    }

    fn merge(&mut self, later: Self) {
        self.count += later.count;
        self.message = later.message;
    }
}

fn event(pod: usize, message: &str) -> Event {
    Event { namespace: "apps", pod, message: message.to_owned(), count: 1 }
}

fn at(second: u64) -> Duration {
    Duration::from_secs(second)
}

fn batches(queue: &mut EventQueue<Event>, now: Duration) -> Vec<Vec<Event>> {
    std::iter::repeat_with(|| queue.take(BATCH, now)).take_while(|batch| !batch.is_empty()).collect()
}

/// A node's queue, the leader's, and what reaches the store.
struct Pipeline {
    node: EventQueue<Event>,
    leader: EventQueue<Event>,
    flushes: usize,
    written: Vec<Event>,
}

impl Pipeline {
    fn new() -> Self {
        let node = EventQueue::new(Holder::Node, 1_024);
        let leader = EventQueue::new(Holder::Leader, 4_096);
        Self { node, leader, flushes: 0, written: Vec::new() }
    }

    fn push(&mut self, event: Event, now: Duration) {
        assert_eq!(self.node.push(event, now), None);
    }

    fn drain(&mut self, now: Duration) {
        for event in batches(&mut self.node, now).concat() {
            assert_eq!(self.leader.push(event, now), None);
        }
        for batch in batches(&mut self.leader, now) {
            self.flushes += 1;
            self.written.extend(batch);
        }
    }

    /// Each pod fails once a second, at its own moment.
    fn fail(&mut self, pods: usize, seconds: std::ops::Range<u64>, message: fn(u64) -> String) {
        for second in seconds {
            for pod in 0..pods {
                let now = at(second) + at(1).mul_f64(pod as f64 / pods as f64);
                self.push(event(pod, &message(second)), now);
                self.drain(now);
            }
        }
    }

    fn count(&self) -> u64 {
        self.written.iter().map(|event| event.count).sum()
    }
}

fn same(_: u64) -> String {
    REFUSED.to_owned()
}

fn varying(second: u64) -> String {
    format!("Readiness probe failed: read tcp 10.0.0.1:{second}: timeout")
}

#[test]
fn an_endless_failure_costs_one_write_a_minute_and_keeps_its_count() {
    for message in [same, varying] {
        let mut pipeline = Pipeline::new();
        pipeline.fail(20, 0..900, message);
        let written = pipeline.written.len();
        let flushes = pipeline.flushes;

        pipeline.fail(20, 900..1_510, message);
        assert_eq!(pipeline.written.len() - written, 20 * 10);
        assert!(pipeline.flushes - flushes <= 20, "{}", pipeline.flushes - flushes);

        pipeline.drain(at(1_571));
        pipeline.drain(at(1_572));
        assert_eq!(pipeline.count(), 20 * 1_510);
    }
}

#[test]
fn the_repeats_of_a_thousand_containers_share_few_flushes() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1_000, 0..10, same);
    assert_eq!(pipeline.count(), 10_000, "the first ten are not held back");

    pipeline.flushes = 0;
    pipeline.fail(1_000, 10..70, same);
    assert!(pipeline.flushes <= 2 * 60, "{}", pipeline.flushes);
    assert!(pipeline.count() >= 60_000, "{}", pipeline.count());
}

#[test]
fn counts_wait_on_the_node_and_survive_the_leader() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1, 0..700, same);
    let sent = (700..800).find(|second| {
        let written = pipeline.written.len();
        pipeline.fail(1, *second..second + 1, same);
        pipeline.written.len() > written
    });
    let end = sent.unwrap() + 50;
    pipeline.fail(1, sent.unwrap() + 1..end, same);

    pipeline.leader = EventQueue::new(Holder::Leader, 4_096);
    pipeline.drain(at(end + 60));
    assert_eq!(pipeline.count(), end);
}

#[test]
fn ever_new_messages_are_combined_and_show_the_newest() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1, 0..100, varying);
    pipeline.drain(at(200));
    pipeline.drain(at(201));

    let (separate, combined) = pipeline.written.split_at(MESSAGES_MAX);
    assert!(separate.iter().zip(0..).all(|(event, second)| event.message == varying(second)));
    assert!(combined.iter().all(|event| Wording::of(&event.message) == Wording::Combined("Readiness probe failed")));
    assert_eq!(combined.last().unwrap().message, varying(99) + COMBINED);
    assert_eq!(pipeline.count(), 100);
}

#[test]
fn a_new_failure_is_written_at_once_beside_an_old_one() {
    type Wording = fn(u64) -> String;
    let cases: [(Wording, _); 2] =
        [(same, "Readiness probe failed: status 500"), (varying, "Liveness probe failed: status 500")];
    for (old, new) in cases {
        let mut pipeline = Pipeline::new();
        pipeline.fail(1, 0..300, old);
        pipeline.push(event(0, new), at(299));
        pipeline.drain(at(299));
        assert_eq!(pipeline.written.last(), Some(&event(0, new)));
    }
}

#[test]
fn rare_events_are_neither_combined_nor_held_for_long() {
    let mut queue = EventQueue::new(Holder::Node, 8);
    for minute in 0..30 {
        let created = event(0, &format!("Created job tick-{minute}"));
        queue.push(created.clone(), at(minute * 60));
        assert_eq!(queue.take(BATCH, at(minute * 60)), [created]);
    }

    for restart in 0..30 {
        let now = at(1_800 + restart * 300);
        queue.push(event(1, "Stopping container"), now);
        assert_eq!(queue.take(BATCH, now + at(1)).len(), 1);
    }
}

#[test]
fn a_failure_that_returns_after_a_long_time_is_new() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1, 0..100, varying);
    pipeline.drain(at(200));
    pipeline.drain(at(201));

    pipeline.written.clear();
    pipeline.fail(1, 1_000..1_003, varying);
    assert_eq!(pipeline.written, [1_000, 1_001, 1_002].map(|second| event(0, &varying(second))));
}

#[test]
fn an_outage_merges_repeats_and_drops_nothing() {
    let mut pipeline = Pipeline::new();
    for second in 0..200 {
        (0..50).for_each(|pod| pipeline.push(event(pod, &varying(second)), at(second)));
    }

    let sent = batches(&mut pipeline.node, at(200)).concat();
    assert_eq!(sent.len(), 50 * (MESSAGES_MAX + 1));
    assert_eq!(sent.iter().map(|event| event.count).sum::<u64>(), 50 * 200);
}

#[test]
fn a_first_occurrence_is_neither_dropped_for_repeats_nor_behind_them() {
    let mut queue = EventQueue::new(Holder::Leader, 1);
    for pod in 0..REPEATS_MAX + 5 {
        queue.push(event(pod, REFUSED), at(0));
        queue.take(1, at(0));
        assert_eq!(queue.push(event(pod, REFUSED), at(0)).is_some(), pod >= REPEATS_MAX);
    }

    assert_eq!(queue.push(event(0, "Started"), at(0)), None);
    let batch = queue.take(BATCH, at(0));
    assert_eq!(batch[0], event(0, "Started"));
    assert_eq!(batch.len(), 1 + BATCH / 4);
}

#[test]
fn a_noisy_namespace_neither_delays_nor_displaces_a_quiet_one() {
    let quiet = Event { namespace: "shop", ..event(0, "Started") };
    let mut queue = EventQueue::new(Holder::Leader, 100);
    let mut dropped = Vec::new();
    for pod in 0..1_000 {
        if pod == 500 {
            dropped.extend(queue.push(quiet.clone(), at(0)));
        }
        dropped.extend(queue.push_unique(event(pod, "Scheduled")));
    }

    assert_eq!(dropped, (0..901).map(|pod| event(pod, "Scheduled")).collect::<Vec<_>>());
    assert_eq!(queue.take(2, at(0)), [event(901, "Scheduled"), quiet]);
}

#[test]
fn long_messages_are_shortened_and_stay_combined() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1, 0..20, |second| varying(second) + &"\u{e9}".repeat(5_000));

    assert!(pipeline.written.iter().all(|event| event.message.chars().count() == MESSAGE_CHARS_MAX));
    assert!(pipeline.written.last().unwrap().message.ends_with(COMBINED));
}

#[test]
fn a_cause_survives_shortening_and_combining() {
    let mut pipeline = Pipeline::new();
    pipeline.fail(1, 0..20, |second| Cause::PodSecurityViolated.mark(&(varying(second) + &"x".repeat(5_000))));

    assert!(pipeline.written.last().unwrap().message.ends_with(COMBINED));
    assert!(pipeline.written.iter().all(|event| Cause::split(&event.message).1 == Some(Cause::PodSecurityViolated)));
}
