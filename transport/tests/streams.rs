//! Streams for large bodies either complete or fail, are never truncated, and do not block other traffic.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use crate::support::*;
use bytes::Bytes;
use phalanx_transport::{AskError, Exit, RecvStream, SendStream, Transport};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{Semaphore, mpsc},
};

const MIB: usize = 1 << 20;

/// The period of the test pattern. No buffer size on the path is a multiple of it.
const PERIOD_BYTES: usize = 7 * 251;

/// A test body is written in pieces of this size.
const PIECE_BYTES: usize = 100_000;

/// Returns up to one piece of the test pattern from offset `at`. It is precomputed, because generating each byte in a
/// debug build is far slower than sending it.
fn pattern(at: usize, bytes: usize) -> &'static [u8] {
    static BODY: LazyLock<Vec<u8>> =
        LazyLock::new(|| (0..PERIOD_BYTES + PIECE_BYTES).map(|i| (i / 7 % 251) as u8).collect());
    &BODY[at % PERIOD_BYTES..][..bytes]
}

async fn write_pattern(send: &mut SendStream, bytes: usize) -> std::io::Result<()> {
    let mut at = 0;
    while at < bytes {
        let piece = pattern(at, PIECE_BYTES.min(bytes - at));
        send.write_all(piece).await?;
        at += piece.len();
    }
    send.finish().await
}

async fn read_pattern(recv: &mut RecvStream) -> std::io::Result<usize> {
    let mut buffer = vec![0; 64 << 10];
    let mut at = 0;
    loop {
        let n = recv.read(&mut buffer).await?;
        if n == 0 {
            return Ok(at);
        }
        assert!(buffer[..n] == *pattern(at, n), "other bytes than were sent, from byte {at} on");
        at += n;
    }
}

/// Serves `sink`, which replies with the size of the body but reads only after the gate opens.
fn serve_sink(transport: &Transport) -> Arc<Semaphore> {
    let gate = Arc::new(Semaphore::new(0));
    let opened = gate.clone();
    transport.serve_stream("sink", move |peer, header, mut send, mut recv| {
        let gate = opened.clone();
        async move {
            assert_eq!((&*peer.node, &header[..]), ("a", &b"header"[..]));
            let Ok(permit) = gate.acquire().await else { return };
            permit.forget();
            let read = read_pattern(&mut recv).await.expect("whole");
            send.write_u64(read as u64).await.expect("open");
            send.finish().await.expect("open");
        }
    });
    gate
}

async fn open(from: &Transport, to: &str, path: &str) -> (SendStream, RecvStream) {
    within(from.open_stream(to, path, Bytes::from_static(b"header"))).await.expect("served")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sixty_four_mebibytes_arrive_whole() {
    let (_ca, a, b) = pair().await;
    serve_sink(&b).add_permits(1);
    let (mut send, mut recv) = open(&a, "b", "sink").await;
    within(write_pattern(&mut send, 64 * MIB)).await.expect("taken");
    assert_eq!(within(recv.read_u64()).await.expect("answered"), 64 * MIB as u64);
    close(&[&a, &b]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unread_bodies_do_not_block_asks_monitors_or_datagrams() {
    let (_ca, a, b) = pair().await;
    let gate = serve_sink(&b);
    serve_echo(&b, "echo");
    let mut writers = tokio::task::JoinSet::new();
    // Open the maximum number of streams, each with more data than its window.
    for _ in 0..64 {
        let (mut send, mut recv) = open(&a, "b", "sink").await;
        writers.spawn(async move {
            write_pattern(&mut send, MIB).await.expect("taken");
            recv.read_u64().await.expect("answered")
        });
    }
    // Wait until all of them stall.
    let mut before = 0;
    within(async {
        loop {
            tokio::time::sleep(Duration::from_millis(200)).await;
            let now = a.peers()[0].sent_bytes;
            if now > 30 * MIB as u64 && now - before < 100_000 {
                return;
            }
            before = now;
        }
    })
    .await;
    for _ in 0..100 {
        assert!(echo(&a, "b", "echo").await.is_ok());
    }
    let monitor = a.monitor("b", "echo");
    // This follows on the same lane, so once it has fired the first monitor is registered.
    within(a.monitor("b", "nothing")).await;
    b.unserve("echo");
    assert!(matches!(within(monitor).await.reason, Exit::Shutdown));
    let (sender, mut got) = mpsc::unbounded_channel();
    b.serve_datagram("d", move |_, body| {
        let _ = sender.send(body);
    });
    within(async {
        loop {
            a.datagram("b", "d", Bytes::from_static(b"x")).expect("connected");
            if tokio::time::timeout(Duration::from_millis(100), got.recv()).await.is_ok() {
                return;
            }
        }
    })
    .await;
    gate.add_permits(64);
    while let Some(read) = within(writers.join_next()).await {
        assert_eq!(read.expect("no panic"), MIB as u64);
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn unserved_path_returns_an_error() {
    let (_ca, a, b) = pair().await;
    for node in ["a", "b"] {
        let error = within(a.open_stream(node, "nothing", Bytes::new())).await.expect_err("not served");
        assert_eq!(error, AskError::NoProc { node: node.into(), path: "nothing".into() });
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn half_dropped_early_is_an_error_for_the_peer_not_a_short_body() {
    let (_ca, a, b) = pair().await;
    for node in [&a, &b] {
        node.serve_stream("breaks", |_, _, mut send, _| async move {
            send.write_all(b"half").await.expect("open");
        });
        node.serve_stream("panics", |_, _, _send, _| async move { panic!("in the middle") });
    }
    for node in ["a", "b"] {
        for path in ["breaks", "panics"] {
            // The stream is aborted so early that even the open may fail.
            let opened = within(a.open_stream(node, path, Bytes::new())).await;
            if let Ok((_send, mut recv)) = opened {
                assert!(within(recv.read_to_end(100)).await.is_err(), "{path} on {node}");
            }
        }
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_reader_that_goes_away_stops_the_writer() {
    let (_ca, a, b) = pair().await;
    for node in [&a, &b] {
        node.serve_stream("deaf", |_, _, send, recv| async move {
            drop(recv);
            // The other direction is still open.
            let _send = send;
            std::future::pending::<()>().await;
        });
    }
    for node in ["a", "b"] {
        let (mut send, _recv) = open(&a, node, "deaf").await;
        assert!(within(write_pattern(&mut send, 64 * MIB)).await.is_err(), "{node}");
    }
    close(&[&a, &b]).await;
}

#[tokio::test]
async fn a_stream_to_oneself_is_like_any_other() {
    let ca = Ca::new();
    let a = ca.start("a", 1);
    serve_sink(&a).add_permits(1);
    let (mut send, mut recv) = open(&a, "a", "sink").await;
    within(write_pattern(&mut send, MIB)).await.expect("taken");
    assert_eq!(within(recv.read_u64()).await.expect("answered"), MIB as u64);
    close(&[&a]).await;
}

#[tokio::test]
async fn a_lost_connection_breaks_its_streams() {
    let (_ca, a, b) = pair().await;
    let _gate = serve_sink(&b);
    let (mut send, mut recv) = open(&a, "b", "sink").await;
    send.write_all(b"x").await.expect("open");
    close(&[&b]).await;
    assert!(within(recv.read_to_end(100)).await.is_err());
    close(&[&a]).await;
}

#[tokio::test]
async fn immediate_handler_write_arrives_even_if_unused_halves_are_dropped() {
    let (_ca, a, b) = pair().await;
    b.serve_stream("source", |_, _, mut send, recv| async move {
        // The opener learns that the handler has stopped reading.
        drop(recv);
        // The stop may arrive with the reply to the open, or later.
        write_pattern(&mut send, 1_000).await.expect("open");
    });
    b.serve_stream("late", |_, _, mut send, recv| async move {
        drop(recv);
        tokio::time::sleep(Duration::from_millis(50)).await;
        write_pattern(&mut send, 1_000).await.expect("open");
    });
    for path in ["source", "source", "source", "late"] {
        let (send, mut recv) = within(a.open_stream("b", path, Bytes::new())).await.expect("served");
        drop(send);
        assert_eq!(within(read_pattern(&mut recv)).await.expect("whole"), 1_000, "{path}");
    }
    // A handler can keep reading even if its opener reads nothing.
    let (done, mut said) = mpsc::unbounded_channel();
    b.serve_stream("deaf", move |_, _, send, mut recv| {
        let done = done.clone();
        async move {
            let _held = send;
            let read = read_pattern(&mut recv).await.expect("whole");
            // The receiver may already be gone.
            let _ = done.send(read);
        }
    });
    let (mut send, recv) = within(a.open_stream("b", "deaf", Bytes::new())).await.expect("served");
    drop(recv);
    tokio::time::sleep(Duration::from_millis(50)).await;
    write_pattern(&mut send, 1_000).await.expect("open");
    assert_eq!(within(said.recv()).await, Some(1_000));
    close(&[&a, &b]).await;
}
