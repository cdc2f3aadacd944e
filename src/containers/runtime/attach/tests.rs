use std::io::Read;
use std::os::unix::net::UnixStream;
use std::time::Duration;

use nix::poll::PollFlags;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;
use crate::{ExitStatus, TerminalSize};

#[test]
fn frames_decode_across_any_chunk_boundaries() {
    let mut bytes = BytesMut::new();
    let long = vec![7; FRAME_BYTES_MAX + 1];
    put(Channel::Stdout, &long, &mut bytes);
    put(Channel::Stderr, b"", &mut bytes);
    Frames.encode(Frame::end_of(Channel::Stdin), &mut bytes).unwrap();
    let (mut partial, mut frames) = (BytesMut::new(), Vec::new());
    for piece in bytes.chunks(1_000) {
        partial.extend_from_slice(piece);
        while let Some(frame) = Frames.decode(&mut partial).unwrap() {
            frames.push(frame);
        }
    }
    let lengths: Vec<_> = frames.iter().map(|frame| (frame.channel, frame.payload.len())).collect();
    assert_eq!(lengths, [(Channel::Stdout, FRAME_BYTES_MAX), (Channel::Stdout, 1), (Channel::Close, 1)]);
    assert!(frames[2].ends(Channel::Stdin) && !frames[2].ends(Channel::Stdout));
}

#[test]
fn invalid_frame_is_rejected() {
    let mut unknown = BytesMut::from(&[9, 0, 0, 0, 0][..]);
    assert!(Frames.decode(&mut unknown).is_err());
    let mut endless = BytesMut::from(&[1, 255, 0, 0, 0][..]);
    assert!(Frames.decode(&mut endless).is_err());
}

#[test]
fn a_client_that_does_not_read_is_dropped_and_the_others_miss_nothing() {
    let mut fanout = Fanout::default();
    let (idle, far_idle) = UnixStream::pair().unwrap();
    let (busy, mut far_busy) = UnixStream::pair().unwrap();
    fanout.add(idle, b"", false).unwrap();
    fanout.add(busy, b"", false).unwrap();
    let piece = vec![1; FRAME_BYTES_MAX];
    let pieces = CLIENT_WAITING_BYTES_MAX / piece.len() + 16;
    let reader = std::thread::spawn(move || {
        let (mut all, mut total) = (BytesMut::new(), 0);
        let mut chunk = vec![0; FRAME_BYTES_MAX];
        while let Ok(count @ 1..) = far_busy.read(&mut chunk) {
            all.extend_from_slice(&chunk[..count]);
            while let Some(frame) = Frames.decode(&mut all).unwrap() {
                match frame.channel {
                    Channel::Status => return (total, frame.payload),
                    _ => total += frame.payload.len(),
                }
            }
        }
        panic!("the end never came")
    });
    for _ in 0..pieces {
        fanout.send(Channel::Stdout, &piece);
        // Let the reader catch up, as the poll loop of a shim would.
        while fanout.interests(true).last().is_some_and(|(_, flags)| flags.contains(PollFlags::POLLOUT)) {
            fanout.turn(&[false, true][2 - fanout.len()..], |_| {});
            std::thread::yield_now();
        }
    }
    assert_eq!(fanout.len(), 1);
    // Returns as soon as the clients have read everything.
    fanout.finish(b"over", Duration::from_secs(3600));
    assert_eq!(reader.join().unwrap(), (pieces * piece.len(), Bytes::from_static(b"over")));
    drop(far_idle);
}

#[tokio::test]
async fn a_session_carries_streams_both_ways_and_the_exit_at_last() {
    let (near, far) = tokio::net::UnixStream::pair().unwrap();
    let mut session = session(near, true, false);
    let mut stdin = session.stdin.take().unwrap();
    stdin.write_all(b"in").await.unwrap();
    let mut shim = tokio_util::codec::Framed::new(far, Frames);
    use futures::{SinkExt, StreamExt};
    assert_eq!(shim.next().await.unwrap().unwrap(), Frame::new(Channel::Stdin, &b"in"[..]));
    stdin.shutdown().await.unwrap();
    assert!(shim.next().await.unwrap().unwrap().ends(Channel::Stdin));
    session.control.resize(TerminalSize { width: 80, height: 25 }).await.unwrap();
    assert_eq!(shim.next().await.unwrap().unwrap().channel, Channel::Resize);
    shim.send(Frame::new(Channel::Stdout, &b"out"[..])).await.unwrap();
    shim.send(Frame::new(Channel::Stderr, &b"err"[..])).await.unwrap();
    shim.send(Frame::new(Channel::Status, serde_json::to_vec(&ExitStatus::exited(3)).unwrap())).await.unwrap();
    let (mut out, mut err) = (String::new(), String::new());
    session.stdout.take().unwrap().read_to_string(&mut out).await.unwrap();
    session.stderr.take().unwrap().read_to_string(&mut err).await.unwrap();
    assert_eq!((out.as_str(), err.as_str(), session.control.wait().await.code), ("out", "err", 3));
    drop(session);
    assert!(shim.next().await.is_none(), "the connection ends with the session");
}

#[tokio::test]
async fn broken_connection_is_not_an_exit() {
    let (near, far) = tokio::net::UnixStream::pair().unwrap();
    let session = session(near, false, true);
    drop(far);
    assert_eq!(session.control.wait().await.reason.as_deref(), Some(SESSION_LOST));
}
