//! A malicious client pushes every resource to its limit, while the node must keep serving its other peers.

mod tells;

use std::{
    net::UdpSocket,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use crate::support::worker::{Do, crew, exit};
use crate::support::{evil::*, *};
use phalanx_actors::{Exit, Restart};
use phalanx_transport::{Direction, server_name};
use quinn::{ConnectionError, Endpoint, VarInt};
use tokio::{io::AsyncWriteExt, sync::Semaphore};

/// Long enough that no silent client times out during a test.
const LONG_MS: u64 = 3_600_000;

/// A write that makes no progress for this long has hit a limit.
const STALL: Duration = Duration::from_millis(300);

/// Returns a client that never reads and has this receive window.
fn deaf(ca: &Ca, window_bytes: u32) -> Dial {
    let mut dial = Dial::new(ca);
    dial.quic.stream_receive_window(window_bytes.into());
    dial
}

#[tokio::test]
async fn stalled_handshakes_from_one_address_leave_slots_for_others() {
    let (ca, node, decent) = scene_with(|config| {
        config.limits.handshakes = 16;
        config.limits.handshakes_per_address = 4;
        config.timings.connect_timeout_ms = LONG_MS;
        config.timings.idle_timeout_ms = LONG_MS;
    })
    .await;
    let mut silent = vec![];
    for n in 0..10 {
        let mut dial = Dial::new(&ca);
        dial.from = ([127, 0, 0, 2], 0).into();
        match dial.dial(&ca, &node).await {
            Ok(evil) => silent.push(evil),
            Err(ConnectionError::ConnectionClosed(close)) => {
                assert!(n >= 4 && close.error_code == quinn::TransportErrorCode::CONNECTION_REFUSED, "{n}: {close}");
            }
            Err(other) => panic!("{other}"),
        }
    }
    assert_eq!(silent.len(), 4);
    // From another address.
    serves(&ca, &node, &decent).await;
    assert!(silent.iter().all(|evil| evil.conn.close_reason().is_none()));
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn stalled_handshakes_end_at_connect_timeout() {
    let (ca, node, decent) = scene_with(|config| {
        config.limits.handshakes = 4;
        config.limits.handshakes_per_address = 4;
        config.timings.connect_timeout_ms = 2_000;
    })
    .await;
    let mut silent = vec![];
    while silent.len() < 4 {
        // A client that connected too slowly was dropped, which is correct.
        silent.extend(Dial::new(&ca).dial(&ca, &node).await.ok());
    }
    for evil in &silent {
        within(evil.conn.closed()).await;
    }
    assert_eq!(echo(&decent, "a", "echo").await, Ok("b: hello".into()));
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn a_client_without_a_certificate_is_turned_away_and_leaves_nothing() {
    let (ca, node, decent) = scene().await;
    for _ in 0..30 {
        let client = Dial { identity: None, ..Dial::new(&ca) };
        let error = match client.dial(&ca, &node).await {
            // The client's handshake completes before the node notices the missing certificate.
            Ok(client) => within(client.conn.closed()).await,
            Err(error) => error,
        };
        let ConnectionError::ConnectionClosed(close) = error else { panic!("{error}") };
        assert_eq!(close.error_code, quinn::TransportErrorCode::crypto(116), "certificate_required: {close}");
    }
    assert_eq!(node.peers().len(), 1);
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn a_chain_of_many_certificates_is_refused_and_a_longer_one_not_even_read() {
    let (ca, node, decent) = scene().await;
    let long = |many: usize| {
        let mut identity = ca.node("evil");
        identity.cert_chain.extend((1..many).map(|_| ca.root.clone()));
        Dial { identity: Some(identity), ..Dial::new(&ca) }
    };
    let evil = long(9).dial(&ca, &node).await.expect("signed by the CA");
    let _streams = evil.say(&hello_of_boot(1)).await;
    let told = evil.thrown_out().await;
    assert!(told.contains("the chain has 9 certificates"), "{told}");
    // More than the 64 KiB that TLS reads of one message.
    let error = match long(400).dial(&ca, &node).await {
        Ok(evil) => within(evil.conn.closed()).await,
        Err(error) => error,
    };
    let ConnectionError::ConnectionClosed(closed) = &error else { panic!("{error}") };
    let reason = String::from_utf8_lossy(&closed.reason);
    assert!(reason.contains("HandshakePayloadTooLarge"), "{closed}");
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn no_data_is_accepted_before_handshake_completes() {
    let (ca, node, decent) = scene().await;
    let config = Dial { resumes: true, ..Dial::new(&ca) }.config(&ca);
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).expect("binds");
    let dial = || endpoint.connect_with(config.clone(), node.local_addr(), &server_name(CLUSTER, "a")).expect("valid");
    for _ in 0..3 {
        let connecting = match dial().into_0rtt() {
            Ok(_) => panic!("0-RTT: whoever replays it would be heard"),
            Err(connecting) => connecting,
        };
        let conn = within(connecting).await.expect("the certificate is valid");
        conn.close(0u32.into(), b"");
    }
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn unvalidated_address_is_limited_to_threefold_amplification_plus_one_packet() {
    let (ca, node, decent) = scene().await;
    // The client dials a test socket, which forwards one packet to the node and nothing back.
    let front = UdpSocket::bind("127.0.0.1:0").expect("binds");
    let back = UdpSocket::bind("127.0.0.1:0").expect("binds");
    let endpoint = Endpoint::client(([127, 0, 0, 1], 0).into()).expect("binds");
    let config = Dial::new(&ca).config(&ca);
    let addr = front.local_addr().expect("bound");
    let connecting = endpoint.connect_with(config, addr, &server_name(CLUSTER, "a")).expect("valid");
    let to = node.local_addr();
    let forwarding = tokio::task::spawn_blocking(move || {
        let mut packet = [0; 2_000];
        let sent = front.recv(&mut packet).expect("the client dials");
        back.send_to(&packet[..sent], to).expect("sends");
        let mut got = back.recv(&mut packet).expect("the node answers");
        back.set_read_timeout(Some(Duration::from_millis(100))).expect("valid");
        // Long enough for several retransmissions.
        let end = Instant::now() + Duration::from_secs(2);
        while Instant::now() < end {
            got += back.recv(&mut packet).unwrap_or(0);
        }
        (sent, got)
    });
    let (sent, got) = forwarding.await.expect("no panic");
    drop(connecting);
    // RFC 9000, section 8.1. quinn still sends the packet that crosses the limit.
    assert!(got > 0 && got <= 3 * sent + 1_452, "{got} bytes for {sent}");
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn a_node_that_connects_again_and_again_holds_one_connection() {
    let (ca, node, decent) = scene().await;
    let mut evils = vec![];
    for boot in 1..=20 {
        let (evil, _send, _recv) = Evil::connect(&ca, &node).await.welcome(&hello_of_boot(boot)).await;
        evils.push((evil, _send, _recv));
    }
    let last = evils.pop().expect("twenty");
    for (evil, ..) in evils {
        assert!(evil.thrown_out().await.contains("replaced"));
    }
    assert!(last.0.conn.close_reason().is_none());
    assert_eq!(node.peers().len(), 2);
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn unread_data_stays_with_its_sender() {
    const WINDOW: usize = 16 << 10;
    let (ca, node, decent) = scene_with(|config| {
        config.limits.stream_window_bytes = WINDOW as u32;
        config.limits.streams_open = 8;
        config.limits.asks_in_flight = 8;
    })
    .await;
    node.serve_stream("never", |_, _, send, recv| async move {
        let _held = (send, recv);
        std::future::pending().await
    });
    let (evil, _send, _recv) = Evil::welcomed(&ca, &node).await;
    let mut filling = vec![];
    while let Ok(stream) = tokio::time::timeout(STALL, evil.say(&open("never", b"head"))).await {
        filling.push(tokio::spawn(async move {
            let (mut send, recv) = stream;
            let mut written = 0;
            while let Ok(bytes) = tokio::time::timeout(STALL, send.write(&[7; 1_024])).await {
                written += bytes.expect("connected");
            }
            (written, send, recv)
        }));
    }
    let (mut written, mut held) = (0, vec![]);
    for filled in filling {
        let (bytes, send, recv) = within(filled).await.expect("no panic");
        assert!(bytes <= WINDOW, "{bytes} bytes in one stream");
        written += bytes;
        held.push((send, recv));
    }
    // Eight asks, eight bodies and the closing streams, minus the hello's stream.
    assert!((1..=79).contains(&held.len()), "{} streams", held.len());
    assert!((WINDOW..=79 * WINDOW).contains(&written), "{written} bytes in {} streams", held.len());
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

/// The first bytes of waiting requests would exhaust a connection window that was smaller than the sum of the stream
/// windows.
#[tokio::test]
async fn queued_requests_and_replies_never_deadlock() {
    let (ca, node, decent) = scene_with(|config| {
        config.limits.stream_window_bytes = 16 << 10;
        config.limits.ask_bytes = 100 << 10;
        config.limits.reply_bytes = 100 << 10;
    })
    .await;
    node.serve::<Echo, _, _>("double", |_, Echo(text)| async move { Ok(text) });
    decent.serve::<Echo, _, _>("double", |_, Echo(text)| async move { Ok(text) });
    let text = "x".repeat(60 << 10);
    for (from, to) in [(&decent, "a"), (&node, "b")] {
        let asked: Vec<_> =
            (0..300).map(|_| tokio::spawn(from.ask(to, "double", &Echo(text.clone()), 10 * TIMEOUT))).collect();
        for asked in asked {
            match within(asked).await.expect("no panic") {
                Ok(reply) => assert_eq!(reply.len(), text.len()),
                // Replies may be discarded, but requests may not.
                Err(error) => assert!(error.to_string().contains("are unread"), "{error}"),
            }
        }
    }
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn requests_over_the_peer_byte_limit_wait_unread() {
    let (ca, node, decent) = scene_with(|config| config.limits.ask_bytes = 1 << 20).await;
    let (running, most, gate) =
        (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicUsize::new(0)), Arc::new(Semaphore::new(0)));
    let (now, peak, passing) = (running.clone(), most.clone(), gate.clone());
    node.serve::<Echo, _, _>("slow", move |_, _| {
        peak.fetch_max(now.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
        let (now, passing) = (now.clone(), passing.clone());
        async move {
            let _ = passing.acquire().await;
            now.fetch_sub(1, Ordering::SeqCst);
            Ok(String::new())
        }
    });
    let (evil, _send, _recv) = Evil::welcomed(&ca, &node).await;
    let request = ask("slow", &Echo("x".repeat(250 << 10)));
    let mut asked: Vec<_> = (0..20)
        .map(|_| {
            let (conn, request) = (evil.conn.clone(), request.clone());
            tokio::spawn(async move {
                let (mut send, mut recv) = conn.open_bi().await.expect("open");
                send.write_all(&request).await.expect("taken in the end");
                send.finish().expect("open");
                recv.read_to_end(1_000).await.expect("answered")
            })
        })
        .collect();
    until(|| running.load(Ordering::SeqCst) == 4).await;
    serves(&ca, &node, &decent).await;
    gate.add_permits(1_000);
    for asked in asked.drain(..) {
        within(asked).await.expect("answered");
    }
    assert_eq!(most.load(Ordering::SeqCst), 4);
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn incomplete_request_is_abandoned() {
    let (ca, node, decent) = scene_with(|config| config.timings.request_read_ms = 100).await;
    let heard = Arc::new(Semaphore::new(0));
    let hears = heard.clone();
    node.serve::<Number, _, _>("told", move |_, _| {
        hears.add_permits(1);
        async { Ok(()) }
    });
    let (evil, _send, _recv) = Evil::welcomed(&ca, &node).await;
    let request = ask("echo", &Echo("never whole".into()));
    for part in [&request[..3], &request[..20], &request[..request.len() - 1]] {
        let (_send, mut recv) = evil.say(part).await;
        let error = within(recv.read_to_end(100)).await.expect_err("not answered");
        assert!(matches!(error, quinn::ReadToEndError::Read(quinn::ReadError::Reset(_))), "{error}");
    }
    // Use a tell, because an ask would be subject to the same read timeout.
    decent.tell("a", "told", &Number(1)).expect("connected");
    within(heard.acquire()).await.expect("open").forget();
    assert!(node.is_connected("evil"));
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn unread_replies_over_the_byte_limit_are_abandoned() {
    let (ca, node, decent) = scene_with(|config| config.limits.reply_bytes = 256 << 10).await;
    node.serve::<Echo, _, _>("large", |_, _| async { Ok("x".repeat(60 << 10)) });
    let (evil, _send, _recv) =
        deaf(&ca, 1 << 10).dial(&ca, &node).await.expect("valid").welcome(&hello_of_boot(1)).await;
    let mut streams = vec![];
    for _ in 0..40 {
        let (mut send, recv) = evil.say(&ask("large", &Echo("give".into()))).await;
        send.finish().expect("open");
        streams.push(recv);
    }
    until(|| of_evil(&node).sent_messages == 40).await;
    serves(&ca, &node, &decent).await;
    let (mut whole, mut given_up) = (0, 0);
    for mut recv in streams {
        let reply = within(recv.read_to_end(1 << 20)).await.expect("answered");
        match String::from_utf8_lossy(&reply).contains("are unread") {
            true => given_up += 1,
            false => whole += usize::from(reply.len() > 60 << 10),
        }
    }
    assert_eq!((whole, given_up), (4, 36));
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn endless_replies_are_read_a_few_at_a_time() {
    let (ca, node, decent) = scene_with(|config| {
        config.limits.reply_bytes = 4 << 20;
        config.limits.stream_window_bytes = 64 << 10;
    })
    .await;
    let evil = EvilServer::dialed_by(&ca, &node).await;
    let asked: Vec<_> =
        (0..20).map(|_| tokio::spawn(node.ask("evil", "any", &Echo("give".into()), 10 * TIMEOUT))).collect();
    // Write each reply except for its last byte, as far as the node accepts it.
    let answer = reply(&"x".repeat((1 << 20) - 1_000));
    let whole = answer.len() - 1;
    let (mut taken, mut streams) = (0, vec![]);
    for _ in &asked {
        let (mut send, recv) = within(evil.conn.accept_bi()).await.expect("asked");
        let mut written = 0;
        while written < whole {
            match tokio::time::timeout(STALL, send.write(&answer[written..whole])).await {
                Ok(bytes) => written += bytes.expect("connected"),
                Err(_) => break,
            }
        }
        taken += written;
        streams.push((send, recv, written));
    }
    // Four replies are being read. Of each other one, a stream window is unread.
    assert!((1 << 20..=(4 << 20) + 20 * (64 << 10)).contains(&taken), "{taken} bytes");
    serves(&ca, &node, &decent).await;
    // Completed replies free the budget for the others.
    let writing: Vec<_> = streams
        .into_iter()
        .map(|(mut send, recv, written)| {
            let rest = answer[written..].to_vec();
            tokio::spawn(async move {
                let _held = recv;
                send.write_all(&rest).await.expect("taken in the end");
                send.finish().expect("open");
                let _ = send.stopped().await;
            })
        })
        .collect();
    for asked in asked {
        assert_eq!(within(asked).await.expect("no panic").map(|reply| reply.len()), Ok((1 << 20) - 1_000));
    }
    for writing in writing {
        within(writing).await.expect("written");
    }
    evil.endpoint.close(0u32.into(), b"");
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn peer_flooding_monitors_without_reading_is_disconnected() {
    let (ca, node, decent) = scene_with(|config| config.limits.outbox_bytes = 16 << 10).await;
    let (evil, mut control, _recv) =
        deaf(&ca, 1 << 10).dial(&ca, &node).await.expect("valid").welcome(&hello_of_boot(1)).await;
    // Each monitor gets a `Down`, because the path is not served.
    let mut id = 0;
    let flood = async {
        loop {
            let many: Vec<u8> = (0..1_000).flat_map(|n| monitor(id + n, "nothing/there")).collect();
            id += 1_000;
            if control.write_all(&many).await.is_err() {
                return;
            }
        }
    };
    within(flood).await;
    assert!(evil.thrown_out().await.contains("the peer is not reading its monitor notifications"));
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn monitors_per_peer_are_limited() {
    let (ca, node, decent) = scene_with(|config| config.limits.monitors = 10).await;
    let (evil, mut control, _recv) = Evil::welcomed(&ca, &node).await;
    for id in 0..10 {
        control.write_all(&monitor(id, "echo")).await.expect("open");
    }
    control.write_all(&tell("echo", &Echo("after them".into()))).await.expect("open");
    until(|| of_evil(&node).received_messages == 1).await;
    control.write_all(&monitor(10, "echo")).await.expect("open");
    assert!(evil.thrown_out().await.contains("Monitor frame is not allowed here"));
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

#[tokio::test]
async fn links_per_peer_are_limited() {
    let (ca, node, decent) = scene_with(|config| config.limits.links = 3).await;
    let mut crew = crew(&node, Restart::Permanent).await;
    crew.does("top/w", Do::TrapExits).await;
    let to = ("top/w", crew.worker("top/w").pid().id());
    let welcome = hello(1, 3, CLUSTER, "evil");
    let (evil, mut control, _recv) = Evil::connect(&ca, &node).await.welcome(&welcome).await;
    // An ended link frees its slot, however it ends. A repeated link takes no new one.
    for what in [UNLINK, LINK, EXIT] {
        for n in 0..3 {
            for what in [LINK, what] {
                control.write_all(&signal(what, to, ("own", n))).await.expect("open");
            }
        }
    }
    for _ in 0..3 {
        assert_eq!(crew.next().await, exit("own@evil", Exit::Shutdown));
    }
    for n in 0..3 {
        control.write_all(&signal(LINK, to, ("own", n))).await.expect("open");
    }
    control.write_all(&tell("echo", &Echo("after them".into()))).await.expect("open");
    until(|| of_evil(&node).received_messages == 1).await;
    // A link from the same remote actor to another local actor also counts.
    let other = ("top/v", crew.worker("top/v").pid().id());
    control.write_all(&signal(LINK, other, ("own", 0))).await.expect("open");
    let told = evil.thrown_out().await;
    assert!(told.contains("more than 3 links"), "{told}");
    for _ in 0..3 {
        assert_eq!(crew.next().await, exit("own@evil", Exit::NoConnection));
    }
    let (evil, mut control, _recv) = Evil::connect(&ca, &node).await.welcome(&welcome).await;
    control.write_all(&signal(LINK, to, (&"p".repeat(1_025), 0))).await.expect("open");
    let told = evil.thrown_out().await;
    assert!(told.contains("a path of 1025 bytes"), "{told}");
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
    crew.system.shutdown().await;
}

/// Each operation scans all links of the actor on the transport thread, so the link limit bounds its cost.
#[tokio::test]
async fn maximum_links_to_one_actor_are_created_and_removed_quickly() {
    let (ca, node, decent) = scene().await;
    let crew = crew(&node, Restart::Permanent).await;
    crew.does("top/w", Do::TrapExits).await;
    let to = ("top/w", crew.worker("top/w").pid().id());
    let (evil, mut control, _recv) = Evil::connect(&ca, &node).await.welcome(&hello(1, 3, CLUSTER, "evil")).await;
    let began = Instant::now();
    for what in [LINK, UNLINK] {
        for n in 0..16_384 {
            within(control.write_all(&signal(what, to, ("own", n)))).await.expect("open");
        }
    }
    control.write_all(&tell("echo", &Echo("after them".into()))).await.expect("open");
    until(|| of_evil(&node).received_messages == 1).await;
    // This takes only seconds, even unoptimized on a busy machine.
    assert!(began.elapsed() < TIMEOUT / 3, "{:?}", began.elapsed());
    assert!(evil.conn.close_reason().is_none());
    close(&[&node, &decent]).await;
    crew.system.shutdown().await;
}

#[tokio::test]
async fn overlong_names_close_the_connection() {
    let (ca, node, decent) = scene().await;
    let (long, longest) = ("p".repeat(513), "p".repeat(512));
    let told = |bytes: Vec<u8>, control: bool| {
        let (ca, node) = (&ca, &node);
        async move {
            let (evil, mut lane, _recv) = Evil::welcomed(ca, node).await;
            let mut uni = evil.conn.open_uni().await.expect("the first");
            let lane = if control { &mut lane } else { &mut uni };
            within(lane.write_all(&bytes)).await.expect("open");
            evil.thrown_out().await
        }
    };
    let too_long = "path or message name of 513 bytes, the limit is 512";
    for (bytes, control) in [
        (tell(&long, &Echo("x".into())), false),
        (tell(&long, &Echo("x".into())), true),
        (route(0, &long), false),
        (monitor(1, &long), true),
    ] {
        assert_eq!(told(bytes, control).await, too_long);
    }
    for request in [ask(&long, &Echo("x".into())), open(&long, b"")] {
        let (evil, _control, _recv) = Evil::welcomed(&ca, &node).await;
        let (mut send, _reply) = evil.conn.open_bi().await.expect("open");
        within(send.write_all(&request)).await.expect("open");
        assert_eq!(evil.thrown_out().await, too_long);
    }
    // The node does not send such a name either.
    let sent = decent.tell("a", &long, &Echo("x".into()));
    assert!(matches!(sent, Err(phalanx_transport::SendError::TooLarge { bytes: 513, limit: 512 })), "{sent:?}");
    let asked = within(decent.ask("a", &long, &Echo("x".into()), TIMEOUT)).await;
    assert!(matches!(asked, Err(phalanx_transport::AskError::TooLarge { bytes: 513, limit: 512 })), "{asked:?}");
    assert_eq!(within(decent.monitor("a", &long)).await.reason, phalanx_actors::Exit::NoConnection);
    assert_eq!(decent.tell("a", &longest, &Echo("x".into())), Ok(()));
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}

/// Sends a burst of 1,000-byte datagrams while the transport thread is blocked. Returns the numbers of those that are
/// handled.
async fn heard_of_a_burst(datagram_bytes: usize, burst: u64) -> Vec<u64> {
    let (ca, node, decent) = scene_with(|config| config.limits.datagram_bytes = datagram_bytes).await;
    let (heard, mut hears) = tokio::sync::mpsc::unbounded_channel();
    let (go_on, held_up) = std::sync::mpsc::channel();
    let held_up = parking_lot::Mutex::new(held_up);
    node.serve_datagram("numbers", move |_, body| {
        let number = body.first_chunk().map(|number| u64::from_be_bytes(*number)).expect("long enough");
        heard.send(number).expect("the test goes on");
        if number == 0 {
            held_up.lock().recv_timeout(TIMEOUT).expect("let go");
        }
    });
    let mut dial = Dial::new(&ca);
    // Let the whole burst go out without acknowledgments.
    let mut unchecked = quinn::congestion::CubicConfig::default();
    unchecked.initial_window(1 << 20);
    dial.quic.congestion_controller_factory(Arc::new(unchecked));
    let (evil, _send, _recv) = dial.dial(&ca, &node).await.expect("valid").welcome(&hello_of_boot(1)).await;
    let send = |number: u64| {
        let mut bytes = datagram("numbers", &number.to_be_bytes());
        bytes.resize(1_000, 0);
        evil.conn.send_datagram(bytes.into()).expect("connected");
    };
    send(0);
    assert_eq!(within(hears.recv()).await, Some(0));
    (1..=burst).for_each(send);
    until(|| evil.conn.stats().frame_tx.datagram > burst).await;
    go_on.send(()).expect("waited for");
    let mut numbers = vec![];
    while numbers.last() != Some(&burst) {
        numbers.extend(within(hears.recv()).await);
    }
    serves(&ca, &node, &decent).await;
    assert!(node.is_connected("evil"));
    evil.conn.close(VarInt::from_u32(0), b"");
    close(&[&node, &decent]).await;
    numbers
}

#[tokio::test]
async fn datagram_flood_drops_only_datagrams() {
    // Few enough to fit the socket buffer, but more than one read takes from it.
    const BURST: u64 = 40;
    let all: Vec<u64> = (1..=BURST).collect();
    assert_eq!(heard_of_a_burst(128 << 10, BURST).await, all);
    // Capacity for eight datagrams, including their overhead.
    let heard = heard_of_a_burst(8 * 1_064, BURST).await;
    assert!(heard.len() <= 24, "{heard:?}");
    assert!(heard.is_sorted() && heard.ends_with(&all[all.len() - 7..]), "the oldest are dropped: {heard:?}");
}

#[tokio::test]
async fn unacknowledged_data_is_bounded_by_the_windows() {
    const WINDOW: usize = 16 << 10;
    const REPLIES: usize = 64 << 10;
    let (ca, node, decent) = scene_with(|config| {
        config.limits.stream_window_bytes = WINDOW as u32;
        config.limits.streams_open = 8;
        config.limits.reply_bytes = REPLIES;
        config.timings.idle_timeout_ms = LONG_MS;
    })
    .await;
    // The peer reads everything that it receives.
    decent.serve_stream("read", |_, _, send, mut recv| async move {
        let _held = send;
        let _ = tokio::io::copy(&mut recv, &mut tokio::io::sink()).await;
    });
    let mut streams = vec![];
    for _ in 0..4 {
        streams.push(within(node.open_stream("b", "read", bytes::Bytes::new())).await.expect("served"));
    }
    // The peer receives everything, but its packets are dropped.
    node.faults().cut("b", Direction::In);
    let mut written = 0;
    for (send, _recv) in &mut streams {
        while let Ok(taken) = tokio::time::timeout(STALL, send.write(&[7; 1_024])).await {
            written += taken.expect("connected");
        }
    }
    assert!((5 * WINDOW..=10 * WINDOW + REPLIES).contains(&written), "{written} bytes");
    node.faults().heal("b");
    for (send, _recv) in &mut streams {
        within(send.write_all(&[7; 4 * WINDOW])).await.expect("goes on");
    }
    drop(streams);
    serves(&ca, &node, &decent).await;
    close(&[&node, &decent]).await;
}
