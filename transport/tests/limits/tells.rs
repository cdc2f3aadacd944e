//! Floods of tells, tells to unserved paths, and abuse of credit.

use super::*;

#[tokio::test]
async fn tells_to_unknown_paths_are_counted_and_dropped() {
    let (ca, node, decent) = scene().await;
    let (evil, mut control, _recv) = Evil::welcomed(&ca, &node).await;
    let mut lane = evil.conn.open_uni().await.expect("the first");
    for n in 0..5_000 {
        let path = format!("nowhere/{n}");
        let told = tell(&path, &Echo("lost".into()));
        let lane = if n % 2 == 0 { &mut lane } else { &mut control };
        within(lane.write_all(&told)).await.expect("open");
    }
    until(|| of_evil(&node).dropped_messages == 5_000).await;
    assert!(node.is_connected("evil"));
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn a_flood_of_tells_to_a_stuck_path_is_dropped_and_starves_nobody() {
    let (ca, node, decent) = scene_with(|config| {
        config.limits.inboxes_bytes = 256 << 10;
        config.timings.inbox_wait_ms = 20;
    })
    .await;
    node.serve::<Echo, _, _>("stuck", |_, _| std::future::pending());
    let (evil, _control, _recv) = Evil::welcomed(&ca, &node).await;
    let mut lane = evil.conn.open_uni().await.expect("the first");
    let told = tell("stuck", &Echo("x".repeat(1_000)));
    for _ in 0..4_000 {
        within(lane.write_all(&told)).await.expect("open");
    }
    // The peer's other paths still work.
    within(lane.write_all(&tell("echo", &Echo("small".into())))).await.expect("open");
    until(|| of_evil(&node).received_messages == 4_001).await;
    // Each costs 1,500 bytes with overhead, and one is being handled.
    let kept = 4_001 - of_evil(&node).dropped_messages;
    assert!((150..=180).contains(&kept), "{kept} kept");
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

/// Returns every kind of false flow control signal that a peer can send.
fn lies(path: &str) -> Vec<u8> {
    let windows = [(0, 0), (u32::MAX, u64::MAX), (1, u64::MAX), (u32::MAX, 1)];
    let credits = [(u32::MAX, u64::MAX), (u32::MAX, 0), (0, u64::MAX), (0, 0), (1_000, 1_000)];
    let windows = windows.into_iter().map(|(messages, bytes)| window(messages, bytes));
    let credits = credits.into_iter().flat_map(|(messages, bytes)| {
        [path, "never/told", ""].into_iter().map(move |path| credit(path, messages, bytes))
    });
    windows.chain(credits).flatten().collect()
}

#[tokio::test]
async fn credit_without_reading_does_not_grow_node_memory() {
    const OUTBOX_BYTES: usize = 64 << 10;
    for first in [window(0, 0), window(40, 4 << 10), window(u32::MAX, u64::MAX)] {
        let (ca, node, decent) = scene_with(|config| config.limits.outbox_bytes = OUTBOX_BYTES).await;
        let (evil, mut control, _recv) =
            deaf(&ca, 1 << 10).dial(&ca, &node).await.expect("valid").welcome(&hello_of_boot(1)).await;
        control.write_all(&first).await.expect("open");
        let told = Echo("x".repeat(1_000));
        let mut held = 0;
        for round in 1..=100 {
            for _ in 0..20 {
                held += node.tell("evil", "p", &told).map_or(0, |()| 1_000);
            }
            control.write_all(&lies("p")).await.expect("open");
            // A marker that follows them on the same lane.
            control.write_all(&tell("nowhere", &Echo("seen".into()))).await.expect("open");
            until(|| of_evil(&node).received_messages == round).await;
        }
        // The tells waiting to be written, those waiting for credit, and those that fit in the stream.
        let most = 2 * OUTBOX_BYTES + (2 << 10);
        assert!((OUTBOX_BYTES * 9 / 10..=most).contains(&held), "{held} bytes held");
        // The peer's other lane, and all other peers, still work.
        node.tell_control("evil", "p", &told).expect("room");
        assert!(evil.conn.close_reason().is_none() && node.is_connected("evil"));
        serves(&ca, &node, &decent).await;
        close(&[&node, &decent]).await;
    }
}

/// Reads the path and the message of a lane's next tell. `routes` collects the paths that the node has numbered.
async fn next_tell(lane: &mut quinn::RecvStream, routes: &mut Vec<String>) -> (String, Number) {
    let message = |body: &[u8]| rmp_serde::from_slice::<Number>(body).expect("a number");
    loop {
        let mut header = [0_u8; 6];
        within(lane.read_exact(&mut header)).await.expect("open");
        let [a, b, c, d, _, kind] = header;
        let mut payload = vec![0_u8; u32::from_be_bytes([a, b, c, d]) as usize - 2];
        within(lane.read_exact(&mut payload)).await.expect("open");

        match kind {
            6 => {
                let tell: (String, String, u16, serde_bytes::ByteBuf) =
                    rmp_serde::from_slice(&payload).expect("a tell");
                return (tell.0, message(&tell.3));
            }
            12 => {
                let route: (u32, String, String, u16, u16, Option<u64>) =
                    rmp_serde::from_slice(&payload).expect("a route");
                routes.push(route.1);
            }
            13 => {
                let (number, body) = payload.split_first_chunk::<4>().expect("a route's number");
                return (routes[u32::from_be_bytes(*number) as usize].clone(), message(body));
            }
            other => panic!("a frame of kind {other}"),
        }
    }
}

#[tokio::test]
async fn path_with_zero_or_excess_credit_blocks_no_other() {
    let (ca, node, decent) = scene_with(|config| config.limits.outbox_messages = 50).await;
    let (evil, mut control, _recv) = Evil::welcomed(&ca, &node).await;
    // A window of one message, and no credit for `stuck` afterward.
    control.write_all(&window(0, 0)).await.expect("open");
    control.write_all(&tell("nowhere", &Echo("seen".into()))).await.expect("open");
    until(|| of_evil(&node).received_messages == 1).await;
    let told = (0..200).filter(|n| node.tell("evil", "stuck", &Number(*n)).is_ok()).count();
    // One is in flight, and the path holds as many as it leaves free for the others.
    assert_eq!(told, 26);
    let mut lane = within(evil.conn.accept_uni()).await.expect("told");
    for n in 0..100u64 {
        within(async {
            while node.tell("evil", "quick", &Number(n)).is_err() {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        })
        .await;
        // Credit for tells that were not sent yet, and more credit than was used.
        let credits = [credit("quick", u32::MAX, u64::MAX), credit("never/told", 1, 1)].concat();
        control.write_all(&credits).await.expect("open");
    }
    let mut routes = vec![];
    assert_eq!(next_tell(&mut lane, &mut routes).await, ("stuck".to_owned(), Number(0)));
    for n in 0..100 {
        assert_eq!(next_tell(&mut lane, &mut routes).await, ("quick".to_owned(), Number(n)));
    }
    // Finally grant the credit.
    for _ in 0..25 {
        control.write_all(&credit("stuck", 1, 1)).await.expect("open");
    }
    for n in 1..26 {
        assert_eq!(next_tell(&mut lane, &mut routes).await, ("stuck".to_owned(), Number(n)));
    }
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn numbered_routes_deliver_correctly_and_are_limited() {
    let (ca, node, decent) = scene().await;
    let (evil, _control, _recv) = Evil::welcomed(&ca, &node).await;
    let (told, mut said) = tokio::sync::mpsc::unbounded_channel();
    node.serve::<Echo, _, _>("said", move |_, Echo(text)| {
        let told = told.clone();
        async move { told.send(text).map(|()| String::new()).map_err(|e| e.to_string()) }
    });
    let mut lane = evil.conn.open_uni().await.expect("the first");
    for number in 0..8_192 {
        let path = if number % 2 == 0 { "said" } else { "nowhere" };
        within(lane.write_all(&route(number, path))).await.expect("open");
    }
    for number in [8_190, 8_191, 0] {
        within(lane.write_all(&routed(number, &Echo(number.to_string())))).await.expect("open");
    }
    assert_eq!([within(said.recv()).await, within(said.recv()).await], [Some("8190".into()), Some("0".into())]);
    until(|| of_evil(&node).dropped_messages == 1).await;
    within(lane.write_all(&route(8_192, "said"))).await.expect("open");
    let told = evil.thrown_out().await;
    assert!(told.contains("route 8192") && told.contains("or over the limit"), "{told}");
    serves(&ca, &node, &decent).await;
    // The total size of route names is limited too.
    let (evil, _control, _recv) = Evil::welcomed(&ca, &node).await;
    let mut lane = evil.conn.open_uni().await.expect("the first");
    let long = "p".repeat(512);
    for number in 0..2_100 {
        // The connection may close before the last ones are written.
        let _ = within(lane.write_all(&route(number, &long))).await;
    }
    let told = evil.thrown_out().await;
    let per_route = 512 + <Echo as phalanx_transport::Remote>::NAME.len();
    assert!(told.contains(&format!("route {} is unknown", (1 << 20) / per_route)), "{told}");
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}
