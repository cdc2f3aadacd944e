//! Measures how much memory one peer can make a node use, by comparing the process's memory before and after all kinds
//! of floods at once. This is a separate binary, so that nothing else runs in the process.

mod support;

use std::time::Duration;

use bytes::Bytes;
use phalanx_actors::{Actor, ChildSpec, Ctx, Handler, Message, Reply, Strategy, SupervisorSpec, System};
use phalanx_transport::{Limits, Remote, Timings};
use support::{evil::*, *};
use tokio::task::JoinSet;

const MIB: usize = 1 << 20;

/// The monitored actor. Monitors on an exposed actor are the most expensive.
struct Watched;

impl Actor for Watched {}

impl Message for Echo {
    type Reply = String;
}

impl Handler<Echo> for Watched {
    fn handle(&mut self, Echo(text): Echo, _: &mut Ctx<Self>) -> Reply<String> {
        text.into()
    }
}

const MONITORS: u64 = 10_000;

const MEMBERS: u64 = 10_000;

/// Each round sends four tells.
const ROUNDS: u64 = 110;

/// No progress for this long means that the limits have been reached.
const STANDSTILL: Duration = Duration::from_millis(200);

/// Resident memory of this process, in bytes.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").expect("Linux");
    let line = status.lines().find(|line| line.starts_with("VmRSS:")).expect("known");
    let kib: usize = line.split_whitespace().nth(1).and_then(|kib| kib.parse().ok()).expect("a number");
    kib << 10
}

#[tokio::test]
async fn one_peer_cannot_make_a_node_hold_more_than_its_limits_add_up_to() {
    let limits = Limits {
        frame_bytes: MIB,
        outbox_bytes: MIB,
        inboxes_bytes: 4 * MIB,
        asks_in_flight: 32,
        ask_bytes: 4 * MIB,
        reply_bytes: 4 * MIB,
        streams_open: 16,
        monitors: MONITORS as usize,
        group_members: MEMBERS as usize,
        links: 100,
        stream_window_bytes: 64 << 10,
        ..Limits::default()
    };
    let most = limits.peer_bytes_max();
    assert!(most < 56 * MIB, "{most}");
    let (ca, node, decent) = scene_with(|config| {
        config.limits = limits.clone();
        config.timings = Timings { inbox_wait_ms: 1, idle_timeout_ms: 600_000, ..config.timings.clone() };
    })
    .await;
    node.serve::<Echo, _, _>("stuck", |_, _| std::future::pending());
    node.serve_stream("stuck", |_, _, send, recv| async move {
        let _held = (send, recv);
        std::future::pending().await
    });
    let system = System::builder("node").build().expect("starts");
    let spec = SupervisorSpec::new("top", Strategy::OneForOne).child(ChildSpec::actor("watched", || Watched));
    let _supervisor = system.start(spec).await.expect("starts");
    node.expose::<Watched, Echo>("watched", system.named("top/watched"));
    node.attach(&system).expect("the first");
    let group = node.distribute_group::<Echo>("g").expect("attached");
    // Keep the client's own memory small.
    let mut dial = Dial::new(&ca);
    dial.quic.send_window(256 << 10).stream_receive_window((1u32 << 10).into());
    let (evil, mut control, _recv) =
        dial.dial(&ca, &node).await.expect("valid").welcome(&hello(1, 3, CLUSTER, "evil")).await;
    serves(&ca, &node, &decent).await;
    let before = resident_bytes();

    let mut lane = evil.conn.open_uni().await.expect("the first");
    let small = tell("stuck", &Echo("x".repeat(100)));
    let large = tell("stuck", &Echo("x".repeat(MIB - 200)));
    let aside = tell("nowhere", &Echo("x".repeat(MIB - 200)));
    let mut sent = 0;
    // Small queued messages among megabytes of other data. The queued ones must not retain that data.
    for _ in 0..ROUNDS {
        for told in [&small, &aside, &small, &large] {
            within(lane.write_all(told)).await.expect("open");
            sent += told.len();
        }
    }
    let tells = resident_bytes().saturating_sub(before);
    for id in 0..MONITORS {
        within(control.write_all(&monitor(id, "watched"))).await.expect("open");
    }
    // A marker that follows them on the same lane.
    within(control.write_all(&tell("nowhere", &Echo("seen".into())))).await.expect("open");
    until(|| node.peers().iter().any(|peer| &*peer.node == "evil" && peer.received_messages == 4 * ROUNDS + 1)).await;
    let monitors = resident_bytes().saturating_sub(before + tells);
    // Twice the member limit, with a watch that is notified of each.
    let (_, watch) = group.watch();
    let names = ("g", Echo::NAME);
    let none = News::Members { group: names.0, message: names.1, version: 1, version_min: 1, ids: vec![] };
    within(control.write_all(&news(&none))).await.expect("open");
    for n in 0..2 * MEMBERS / 1_000 {
        let ids = (n * 1_000..(n + 1) * 1_000).collect();
        within(control.write_all(&news(&News::Joined { group: names.0, message: names.1, ids }))).await.expect("open");
    }
    until(|| group.len() == MEMBERS as usize).await;
    let members = resident_bytes().saturating_sub(before + tells + monitors);
    // Open unfinished streams of every kind until no more are accepted: large headers, large requests, endless headers
    // and bodies.
    let head = Bytes::from(open("stuck", &vec![7; MIB / 2]));
    let request = Bytes::from(ask("stuck", &Echo("x".repeat(MIB / 2))));
    let kinds = [head.clone(), request.clone(), request.slice(..request.len() - 1), head.slice(..7)];
    let mut streams = JoinSet::new();
    while streams.len() < 112
        && let Ok(Ok((mut send, recv))) = tokio::time::timeout(STANDSTILL, evil.conn.open_bi()).await
    {
        let bytes = kinds[streams.len() % kinds.len()].clone();
        streams.spawn(async move {
            let _held = recv;
            // Data that the node does not accept stays with the client.
            let _ = send.write_all(&bytes).await;
            std::future::pending::<()>().await;
        });
    }
    // Until every window is full.
    within(async {
        let mut frames = 0;
        while evil.conn.stats().frame_tx.stream != frames {
            frames = evil.conn.stats().frame_tx.stream;
            tokio::time::sleep(STANDSTILL).await;
        }
    })
    .await;
    assert!(sent > 3 * most && streams.len() > 16, "{sent} bytes, {} streams: no flood", streams.len());
    let held = resident_bytes().saturating_sub(before);
    println!(
        "{} KiB held of {} KiB allowed ({} KiB tells, {} KiB monitors, {} KiB members), {} KiB sent",
        held >> 10,
        most >> 10,
        tells >> 10,
        monitors >> 10,
        members >> 10,
        sent >> 10
    );
    assert!(held <= most, "{} KiB held, at most {} KiB are allowed", held >> 10, most >> 10);
    assert!(members <= MEMBERS as usize * 512, "{members} bytes of {MEMBERS} members");
    drop(watch);
    assert!(node.is_connected("evil"));
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
    system.shutdown().await;
}
