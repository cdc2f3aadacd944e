//! Distributed groups: an actor that joins on one node is a member on all, until it leaves or its node is lost.

mod announcements;

use std::collections::BTreeMap;

use crate::support::{evil::*, *};
use phalanx_actors::{
    Actor, AskError, ChildSpec, Ctx, Exit, Group, GroupEvent, GroupWatch, Handler, Message, Recipient, Ref, Reply,
    Restart, SendError, Strategy, SupervisorRef, SupervisorSpec, System,
};
use phalanx_transport::{Direction, DistributeError, PeerEvent, Remote, Transport, TransportConfig};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

/// The reply is the name of the worker.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Job {
    Do(u64),
    Crash,
    /// Never answers.
    Hold,
    /// Drops its replier.
    Ignore,
}

impl Message for Job {
    type Reply = String;
}

impl Remote for Job {
    const NAME: &'static str = "test/Job";
    type Reply = String;
}

/// A different type with the same message name.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct OtherJob;

impl Message for OtherJob {
    type Reply = String;
}

impl Remote for OtherJob {
    const NAME: &'static str = "test/Job";
    const VERSION: u16 = 2;
    type Reply = String;
}

/// A message with a different name.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Errand;

impl Message for Errand {
    type Reply = String;
}

impl Remote for Errand {
    const NAME: &'static str = "test/Errand";
    type Reply = String;
}

struct Worker {
    name: String,
    did: mpsc::UnboundedSender<(String, u64)>,
}

impl Actor for Worker {}

impl Handler<Job> for Worker {
    fn handle(&mut self, job: Job, ctx: &mut Ctx<Self>) -> Reply<String> {
        match job {
            Job::Do(n) => {
                // The test may have ended.
                let _ = self.did.send((self.name.clone(), n));
                self.name.clone().into()
            }
            Job::Crash => panic!("crashed on request"),
            Job::Hold => {
                let (reply, replier) = ctx.defer();
                ctx.spawn(async move {
                    std::future::pending::<()>().await;
                    drop(replier);
                });
                reply
            }
            Job::Ignore => ctx.defer().0,
        }
    }
}

impl Handler<OtherJob> for Worker {
    fn handle(&mut self, _: OtherJob, _: &mut Ctx<Self>) -> Reply<String> {
        self.name.clone().into()
    }
}

impl Handler<Errand> for Worker {
    fn handle(&mut self, _: Errand, _: &mut Ctx<Self>) -> Reply<String> {
        self.name.clone().into()
    }
}

/// A node with a system to start workers in.
struct Place {
    transport: Transport,
    system: System,
    top: SupervisorRef,
    did: mpsc::UnboundedSender<(String, u64)>,
    done: mpsc::UnboundedReceiver<(String, u64)>,
}

impl Place {
    async fn new(config: TransportConfig) -> Self {
        let transport = Transport::start(config).expect("starts");
        let system = System::builder(&**transport.node()).build().expect("starts");
        let top = system.start(SupervisorSpec::new("top", Strategy::Dynamic).unlimited()).await.expect("starts");
        transport.attach(&system).expect("the first");
        let (did, done) = mpsc::unbounded_channel();
        Self { transport, system, top, did, done }
    }

    /// A worker that is in no group.
    async fn worker(&self, id: &str) -> Ref<Worker> {
        let (name, did) = (format!("{id}@{}", self.transport.node()), self.did.clone());
        let worker = ChildSpec::actor(id, move || Worker { name: name.clone(), did: did.clone() });
        self.top.start_child(worker.restart(Restart::Temporary).mailbox(16)).await.expect("starts");
        self.system.lookup(&format!("top/{id}")).expect("runs")
    }

    /// Starts a worker that has joined the group.
    async fn join(&self, group: &str, id: &str) -> Ref<Worker> {
        let worker = self.worker(id).await;
        self.system.group::<Job>(group).join(&worker).expect("lives");
        worker
    }

    fn distribute(&self, group: &str) -> Group<Job> {
        self.transport.distribute_group(group).expect("attached")
    }

    async fn did(&mut self) -> (String, u64) {
        within(self.done.recv()).await.expect("not ended")
    }

    async fn end(self) {
        within(self.transport.close()).await;
        self.system.shutdown().await;
    }
}

fn config(ca: &Ca, node: &str, incarnation: u64) -> TransportConfig {
    let mut config = ca.config(node, incarnation);
    // Only the test may end a connection, however long the machine stalls.
    config.timings.idle_timeout_ms = TIMEOUT.as_millis() as u64;
    config
}

async fn place(ca: &Ca, node: &str) -> Place {
    Place::new(config(ca, node, 1)).await
}

/// Returns two connected nodes that have distributed `g`.
async fn two() -> (Ca, Place, Place) {
    let ca = Ca::new();
    let (a, b) = (place(&ca, "a").await, place(&ca, "b").await);
    connect(&a.transport, &b.transport).await;
    a.distribute("g");
    b.distribute("g");
    (ca, a, b)
}

async fn has(group: &Group<Job>, members: usize) {
    until(|| group.len() == members).await;
}

/// Asks every member for its name.
async fn names(group: &Group<Job>) -> Vec<String> {
    let mut names = vec![];
    for member in group.members() {
        names.push(within(member.recipient().ask(Job::Do(0))).await.expect("lives"));
    }
    names.sort();
    names
}

fn elsewhere(group: &Group<Job>) -> Vec<Recipient<Job>> {
    let members = group.members();
    members.iter().filter(|m| m.pid().is_none()).map(|m| m.recipient().clone()).collect()
}

/// The members that a watch has reported, and its counts of joins and leaves.
#[derive(Default)]
struct Told {
    members: BTreeMap<u64, bool>,
    joined: usize,
    left: usize,
}

impl Told {
    fn hear(&mut self, event: &GroupEvent<Job>) {
        let id = event.member().id();
        match event {
            GroupEvent::Joined(_) => {
                assert_eq!(self.members.insert(id, true), None, "joined twice");
                self.joined += 1;
            }
            GroupEvent::Left(_) => {
                assert_eq!(self.members.insert(id, false), Some(true), "left twice, or before it came");
                self.left += 1;
            }
        }
    }

    async fn until(&mut self, watch: &mut GroupWatch<Job>, joined: usize, left: usize) {
        while (self.joined, self.left) != (joined, left) {
            let event = within(watch.next()).await;
            self.hear(&event);
        }
        assert!(watch.try_next().is_none());
    }
}

#[tokio::test]
async fn member_is_visible_on_every_node_regardless_of_order() {
    let ca = Ca::new();
    let (a, b, c) = (place(&ca, "a").await, place(&ca, "b").await, place(&ca, "c").await);
    // Joined before the group is distributed, and distributed before the nodes connect.
    a.join("g", "early").await;
    let in_a = a.distribute("g");
    connect(&a.transport, &b.transport).await;
    // Distributed and joined after they connect.
    let in_b = b.distribute("g");
    b.join("g", "late").await;
    has(&in_a, 2).await;
    has(&in_b, 2).await;
    // A third node distributes the group, then joins, and connects last.
    let in_c = c.distribute("g");
    c.join("g", "last").await;
    connect(&c.transport, &a.transport).await;
    connect(&c.transport, &b.transport).await;
    for group in [&in_a, &in_b, &in_c] {
        has(group, 3).await;
        assert_eq!(names(group).await, ["early@a", "last@c", "late@b"]);
        assert_eq!(elsewhere(group).len(), 2);
    }
    // Distributing it again returns the same group.
    assert_eq!(a.distribute("g").len(), 3);
    for place in [a, b, c] {
        place.end().await;
    }
}

#[tokio::test]
async fn broadcast_and_round_robin_reach_local_and_remote_members() {
    let (_ca, mut a, mut b) = two().await;
    a.join("g", "w").await;
    b.join("g", "w").await;
    b.join("g", "v").await;
    let group = a.distribute("g");
    has(&group, 3).await;
    assert_eq!(group.tell_all(Job::Do(7)), 3);
    assert_eq!(a.did().await, ("w@a".into(), 7));
    let mut there = [b.did().await, b.did().await];
    there.sort();
    assert_eq!(there, [("v@b".into(), 7), ("w@b".into(), 7)]);
    for n in 0..6 {
        group.tell_one(Job::Do(n)).expect("room");
    }
    let mut turns = vec![a.did().await, a.did().await];
    for _ in 0..4 {
        turns.push(b.did().await);
    }
    let of = |name: &str| turns.iter().filter(|(who, _)| who == name).map(|(_, n)| n % 3).collect::<Vec<_>>();
    for name in ["w@a", "w@b", "v@b"] {
        let of = of(name);
        assert!(of.len() == 2 && of[0] == of[1], "{turns:?}");
    }
    let mut asked = vec![];
    for _ in 0..6 {
        asked.push(within(group.ask_one(Job::Do(9))).await.expect("answered"));
    }
    assert_eq!(asked[..3], asked[3..]);
    asked[..3].sort();
    assert_eq!(asked[..3], ["v@b", "w@a", "w@b"]);
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn remote_member_receives_in_order_and_send_waits_for_capacity() {
    let (_ca, a, mut b) = two().await;
    b.join("g", "w").await;
    let group = a.distribute("g");
    has(&group, 1).await;
    let member = elsewhere(&group).remove(0);
    let sending = tokio::spawn(async move {
        for n in 0..10_000 {
            member.send(Job::Do(n)).await.expect("connected");
        }
    });
    for n in 0..10_000 {
        assert_eq!(b.did().await.1, n);
    }
    within(sending).await.expect("no panic");
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn full_remote_member_is_skipped() {
    let ca = Ca::new();
    let mut narrow = config(&ca, "a", 1);
    narrow.limits.outbox_messages = 8;
    let mut short = config(&ca, "b", 1);
    short.limits.stream_window_bytes = 4 << 10;
    let (a, b) = (Place::new(narrow).await, Place::new(short).await);
    connect(&a.transport, &b.transport).await;
    let group = a.distribute("g");
    b.distribute("g");
    b.join("g", "w").await;
    has(&group, 1).await;
    a.transport.faults().cut("b", Direction::Both);
    let member = elsewhere(&group).remove(0);
    until(|| member.tell(Job::Do(1)) == Err(SendError::Full)).await;
    assert_eq!(group.tell_one(Job::Do(1)), Err(SendError::Full));
    assert_eq!(group.tell_all(Job::Do(1)), 0);
    a.join("g", "w").await;
    for _ in 0..4 {
        group.tell_one(Job::Do(2)).expect("one has room");
    }
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn remote_member_ask_fails_on_exit_no_reply_or_node_loss() {
    let (_ca, a, b) = two().await;
    b.join("g", "w").await;
    let group = a.distribute("g");
    has(&group, 1).await;
    let member = elsewhere(&group).remove(0);
    assert_eq!(within(member.ask(Job::Ignore)).await, Err(AskError::NoReply));
    match within(member.ask(Job::Crash)).await {
        Err(AskError::Exited(Exit::Panic { message, .. })) => assert_eq!(message, "crashed on request"),
        other => panic!("{other:?}"),
    }
    has(&group, 0).await;
    assert_eq!(within(member.ask(Job::Do(1))).await, Err(AskError::NoProc));
    assert_eq!(within(group.ask_one(Job::Do(1))).await, Err(AskError::NoProc));
    b.join("g", "v").await;
    has(&group, 1).await;
    let member = elsewhere(&group).remove(0);
    let holding = {
        let member = member.clone();
        tokio::spawn(async move { member.ask(Job::Hold).await })
    };
    within(member.ask(Job::Do(1))).await.expect("lives");
    a.transport.remove_peer("b");
    assert_eq!(within(holding).await.expect("no panic"), Err(AskError::Exited(Exit::NoConnection)));
    has(&group, 0).await;
    assert_eq!(member.tell(Job::Do(1)), Err(SendError::Closed));
    assert_eq!(within(member.ask(Job::Do(1))).await, Err(AskError::Exited(Exit::NoConnection)));
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn departed_member_is_removed_everywhere_and_each_watch_notified_once() {
    let (_ca, a, b) = two().await;
    let (in_a, in_b) = (a.distribute("g"), b.distribute("g"));
    let mut watches = [in_a.watch().1, in_b.watch().1];
    let mut told = [Told::default(), Told::default()];
    let (w, v) = (b.join("g", "w").await, b.join("g", "v").await);
    // A second join makes it a member twice.
    in_b.join(&w).expect("lives");
    for (told, watch) in told.iter_mut().zip(&mut watches) {
        told.until(watch, 3, 0).await;
    }
    assert!(in_b.leave(&w.pid()));
    for (told, watch) in told.iter_mut().zip(&mut watches) {
        told.until(watch, 3, 1).await;
    }
    v.kill();
    for (told, watch) in told.iter_mut().zip(&mut watches) {
        told.until(watch, 3, 2).await;
    }
    b.system.shutdown().await;
    for (told, watch) in told.iter_mut().zip(&mut watches) {
        told.until(watch, 3, 3).await;
    }
    assert!(in_a.is_empty() && in_b.is_empty());
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn membership_larger_than_one_announcement_is_reported_once_each() {
    let (_ca, a, b) = two().await;
    const MEMBERS: usize = 1_000;
    let in_a = a.distribute("g");
    let (_, mut watch) = in_a.watch();
    let mut told = Told::default();
    let (w, v) = (b.worker("w").await, b.worker("v").await);
    let in_b = b.system.group::<Job>("g");
    // Members join both before and after the group is distributed on `a`.
    for _ in 0..MEMBERS {
        in_b.join(&w).expect("lives");
    }
    told.until(&mut watch, MEMBERS, 0).await;
    a.transport.undistribute_group::<Job>("g");
    told.until(&mut watch, MEMBERS, MEMBERS).await;
    a.distribute("g");
    told.until(&mut watch, 2 * MEMBERS, MEMBERS).await;
    for _ in 0..MEMBERS {
        in_b.join(&v).expect("lives");
    }
    told.until(&mut watch, 3 * MEMBERS, MEMBERS).await;
    w.kill();
    v.kill();
    told.until(&mut watch, 3 * MEMBERS, 3 * MEMBERS).await;
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn members_of_lost_node_leave_before_down_and_return_on_reconnect() {
    let (_ca, a, b) = two().await;
    b.join("g", "w").await;
    a.join("g", "w").await;
    let (in_a, in_b) = (a.distribute("g"), b.distribute("g"));
    has(&in_a, 2).await;
    has(&in_b, 2).await;
    let (_, mut watch) = in_a.watch();
    let mut told = Told { members: in_a.members().iter().map(|m| (m.id(), true)).collect(), ..Told::default() };
    for round in 1..=3 {
        let (mut in_events, mut out_events) = (a.transport.events(), b.transport.events());
        a.transport.remove_peer("b");
        event(&mut in_events, |event| matches!(event, PeerEvent::Down { .. })).await;
        assert_eq!((in_a.len(), elsewhere(&in_a).len()), (1, 0));
        event(&mut out_events, |event| matches!(event, PeerEvent::Down { .. })).await;
        assert_eq!((in_b.len(), elsewhere(&in_b).len()), (1, 0));
        told.until(&mut watch, round - 1, round).await;
        connect(&a.transport, &b.transport).await;
        has(&in_a, 2).await;
        has(&in_b, 2).await;
        told.until(&mut watch, round, round).await;
    }
    assert_eq!(names(&in_a).await, ["w@a", "w@b"]);
    assert_eq!(names(&in_b).await, ["w@a", "w@b"]);
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn restarted_node_leaves_no_stale_members() {
    let (ca, a, b) = two().await;
    b.join("g", "w").await;
    let group = a.distribute("g");
    has(&group, 1).await;
    let (_, mut watch) = group.watch();
    let mut told = Told { members: group.members().iter().map(|m| (m.id(), true)).collect(), ..Told::default() };
    let old = elsewhere(&group).remove(0);
    b.transport.abort();
    b.system.kill();
    let again = Place::new(config(&ca, "b", 2)).await;
    again.distribute("g");
    // This is its node's first member, so it has the same number as the earlier one.
    again.join("g", "other").await;
    again.transport.set_peer("a", a.transport.local_addr());
    told.until(&mut watch, 1, 1).await;
    assert_eq!(names(&group).await, ["other@b"]);
    assert_eq!(old.tell(Job::Do(1)), Err(SendError::Closed));
    assert_eq!(within(old.ask(Job::Do(1))).await, Err(AskError::Exited(Exit::NoConnection)));
    a.end().await;
    b.end().await;
    again.end().await;
}

#[tokio::test]
async fn group_is_visible_where_distributed_and_keyed_by_message_type() {
    let (_ca, a, b) = two().await;
    let local = a.system.group::<Job>("local");
    b.join("local", "w").await;
    let errands = a.transport.distribute_group::<Errand>("g").expect("attached");
    b.transport.distribute_group::<Errand>("g").expect("attached").join(&b.worker("v").await).expect("lives");
    b.join("g", "u").await;
    let group = a.distribute("g");
    has(&group, 1).await;
    until(|| errands.len() == 1).await;
    assert_eq!(names(&group).await, ["u@b"]);
    assert_eq!(within(errands.ask_one(Errand)).await, Ok("v@b".into()));
    // Distributed on `a` only.
    a.distribute("local");
    b.join("g", "t").await;
    has(&group, 2).await;
    assert!(local.is_empty());
    // Now on `b` too.
    b.distribute("local");
    has(&local, 1).await;
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn undistributed_group_is_local_until_distributed_again() {
    let (_ca, a, b) = two().await;
    a.join("g", "w").await;
    b.join("g", "w").await;
    let (in_a, in_b) = (a.distribute("g"), b.distribute("g"));
    for round in 0..3 {
        has(&in_a, 2).await;
        has(&in_b, 2).await;
        let member = elsewhere(&in_b).remove(0);
        a.transport.undistribute_group::<Job>("g");
        assert_eq!(in_a.len(), 1);
        has(&in_b, 1).await;
        // A retained reference no longer reaches the member.
        assert_eq!(within(member.ask(Job::Do(1))).await, Err(AskError::NoProc));
        // Joins and leaves in the meantime are not missed.
        let other = b.join("g", &format!("v{round}")).await;
        a.distribute("g");
        has(&in_a, 3).await;
        other.kill();
        has(&in_a, 2).await;
    }
    a.transport.undistribute_group::<Job>("never distributed");
    a.end().await;
    b.end().await;
}

#[tokio::test]
async fn distribute_failure_reports_the_reason() {
    let ca = Ca::new();
    let bare = ca.start("bare", 1);
    assert_eq!(bare.distribute_group::<Job>("g").err(), Some(DistributeError::NoSystem));
    close(&[&bare]).await;
    let a = place(&ca, "a").await;
    a.distribute("g");
    let other = DistributeError::OtherType { group: "g".into(), message: "test/Job".into() };
    assert_eq!(a.transport.distribute_group::<OtherJob>("g").err(), Some(other));
    let long = "n".repeat(256);
    let too_long = DistributeError::Name { bytes: 256, limit: 255 };
    assert_eq!(a.transport.distribute_group::<Job>(&long).err(), Some(too_long));
    for n in 1..4_096 {
        a.distribute(&n.to_string());
    }
    assert_eq!(a.transport.distribute_group::<Job>("one more").err(), Some(DistributeError::TooMany(4_096)));
    // A group that is distributed for a different type is unaffected.
    a.transport.undistribute_group::<OtherJob>("g");
    a.distribute("g");
    a.transport.undistribute_group::<Job>("g");
    a.transport.distribute_group::<OtherJob>("g").expect("free again");
    a.transport.close().await;
    assert_eq!(a.transport.distribute_group::<Job>("g").err(), Some(DistributeError::Closed));
    a.end().await;
}

#[tokio::test]
async fn members_per_node_are_capped_at_the_limit() {
    let ca = Ca::new();
    let mut narrow = config(&ca, "a", 1);
    narrow.limits.group_members = 3;
    let (a, b, c) = (Place::new(narrow).await, place(&ca, "b").await, place(&ca, "c").await);
    connect(&a.transport, &b.transport).await;
    connect(&a.transport, &c.transport).await;
    let (g, h) = (a.distribute("g"), a.distribute("h"));
    for place in [&b, &c] {
        place.distribute("g");
        place.distribute("h");
    }
    let first = b.join("g", "0").await;
    b.join("g", "1").await;
    b.join("h", "2").await;
    has(&g, 2).await;
    has(&h, 1).await;
    b.join("h", "3").await;
    b.join("g", "4").await;
    // The limit applies per node.
    c.join("g", "5").await;
    has(&g, 3).await;
    assert_eq!(names(&g).await, ["0@b", "1@b", "5@c"]);
    assert_eq!(h.len(), 1);
    // A leave frees a slot for a new member.
    first.kill();
    has(&g, 2).await;
    b.join("h", "6").await;
    has(&h, 2).await;
    assert!(a.transport.is_connected("b"));
    for place in [a, b, c] {
        place.end().await;
    }
}

#[tokio::test]
async fn incompatible_node_sees_no_members_and_stays_connected() {
    let ca = Ca::new();
    let (a, other) = (place(&ca, "a").await, place(&ca, "other").await);
    connect(&a.transport, &other.transport).await;
    let mut events = a.transport.events();
    let group = a.distribute("g");
    let in_other = other.transport.distribute_group::<OtherJob>("g").expect("attached");
    a.join("g", "w").await;
    in_other.join(&other.worker("w").await).expect("lives");
    // Ordered after all announcements, in both directions.
    for (from, to) in [(&a, "other"), (&other, "a")] {
        within(from.transport.monitor(to, "nothing")).await;
    }
    within(a.transport.monitor("other", "nothing")).await;
    assert_eq!((group.len(), in_other.len()), (1, 1));
    assert_eq!(events_so_far(&mut events), []);
    for place in [a, other] {
        place.end().await;
    }
}
