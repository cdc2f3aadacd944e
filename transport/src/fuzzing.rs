//! Entry points for the fuzz targets in `fuzz/`, which a regular test also runs on their seeds. Each function takes
//! arbitrary bytes, as a peer could send them, and panics if an invariant is violated. Not part of the crate's API.

use bytes::Bytes;
use rustls::pki_types::CertificateDer;

use crate::{
    endpoint::{encode_datagram, parse_datagram},
    flow::{self, Letter},
    frame::{
        Ask, Decoder, Frame, FrameError, HEADER_BYTES, Kind, MonitorPath, Open, PROTOCOL_VERSION, Reply, Route, Routed,
        Signal, Tell, encode, put_routed,
    },
    groups::News,
    hello::{Hello, Me, Origin, Verdict, View, Welcome},
    reauth::{self, Proof},
    remote::Envelope,
    tls::{node_of, window_of},
};

/// A small limit, so that the fuzzer reaches it and covers both small and large frames.
const LIMIT: usize = 48 << 10;

const CLUSTER: &str = "test";

/// Fuzzes the frame decoder. The first bytes select the chunk sizes. Any chunking must give the same frames and the
/// same error, at most one frame plus one chunk may be buffered, and every decoded message must round-trip.
pub fn frames(data: &[u8]) {
    let (cuts, bytes) = data.split_at(data.len().min(4));
    let whole = decode(bytes, &[]);
    let pieces = decode(bytes, cuts);
    assert_eq!(whole, pieces, "splitting the input changed the decoded frames");
    for frame in &whole.0 {
        read(frame);
    }
}

/// The frames, and then either the error or whether the input ended at a frame boundary.
type Decoded = (Vec<Frame>, Result<bool, FrameError>);

fn decode(bytes: &[u8], cuts: &[u8]) -> Decoded {
    let mut decoder = Decoder::new(LIMIT);
    let mut frames = vec![];
    let mut rest = bytes;
    let mut turn = 0;
    while !rest.is_empty() {
        let cut = match cuts.get(turn % cuts.len().max(1)) {
            Some(cut) => (usize::from(*cut) * 37 + 1).min(rest.len()),
            None => rest.len(),
        };
        turn += 1;
        let piece;
        (piece, rest) = rest.split_at(cut);
        decoder.push(piece);
        loop {
            match decoder.next() {
                Ok(Some(frame)) => frames.push(frame),
                Ok(None) => break,
                Err(error) => return (frames, Err(error)),
            }
        }
        assert!(decoder.held_bytes() <= HEADER_BYTES + LIMIT, "holds {} bytes", decoder.held_bytes());
    }
    (frames, Ok(decoder.is_at_boundary()))
}

/// Checks that a decoded message survives a round trip.
macro_rules! again {
    ($frame:expr, $($message:ty),+) => {$(
        if let Ok(read) = $frame.read::<$message>() {
            // MessagePack has several encodings of one value, so compare the second encoding with the first.
            let first = encode($frame.kind, &read, usize::MAX).expect("a decoded message can be encoded");
            let copy = whole(&first);
            let read = copy.read::<$message>().expect("an encoded message can be decoded");
            let second = encode(copy.kind, &read, usize::MAX).expect("a decoded message can be encoded");
            assert_eq!(first, second, "the message changed in a round trip");
        }
    )+};
}

fn whole(bytes: &[u8]) -> Frame {
    let mut decoder = Decoder::new(u32::MAX as usize);
    decoder.push(bytes);
    let frame = decoder.next().expect("valid").expect("whole");
    assert!(decoder.is_at_boundary());
    frame
}

/// Decodes a frame as every message type that it could be used as, on a lane or on its own stream.
fn read(frame: &Frame) {
    again!(frame, Tell<'_>, Ask<'_>, Reply<'_>, Open<'_>, MonitorPath<'_>, Signal<'_>);
    again!(frame, Proof<'_>, (u64,), (u64, phalanx_actors::Exit), Hello, Welcome);
    again!(frame, Route<'_>);
    if let Some(Routed { number, trace, body }) = Routed::parse(frame.kind, &frame.payload) {
        let message = Envelope { name: "m", version: 1, version_min: 1 };
        let mut written = vec![];
        put_routed(&mut written, number, &Letter { path: "p", message, pid: None, trace, body }, usize::MAX)
            .expect("a decoded message can be encoded");
        let copy = whole(&written);
        let again = Routed::parse(copy.kind, &copy.payload);
        assert_eq!(again, Some(Routed { number, trace, body }), "the message changed in a round trip");
    }
    let _ = crate::decode::from_slice::<News<'_>>(&frame.payload);
    if let Ok(tell) = frame.read::<Tell<'_>>() {
        let _ = rmp_serde::from_slice::<flow::Signal>(tell.body);
    }
    // Decode the body as a handler would.
    let _ = rmp_serde::from_slice::<(Vec<u32>, String, Option<Box<phalanx_actors::Exit>>)>(&frame.payload);
}

/// Fuzzes both sides of the hello. The first bytes select the peer's known state and certified name, and the rest is
/// its message. An admitted peer must match its certificate and cluster, share a protocol version, and not be a stale
/// incarnation.
pub fn hello(data: &[u8]) {
    let Some((choice, received)) = data.split_first_chunk::<8>() else {
        return;
    };
    let [certified, sent, newest, up, up_dial, accepted_boot, accepted_dial, side] = *choice;
    let me = Me { cluster: CLUSTER.into(), node: "m".into(), incarnation: 5, protocol_max: PROTOCOL_VERSION };
    let certified = ["a", "m", "z", "n1.rack2"][usize::from(certified % 4)];
    let view = View {
        newest: (newest > 0).then_some(u64::from(newest)),
        hello_sent: sent & 1 == 1,
        up: (up > 0).then_some(Origin { dialed_by_us: up & 1 == 1, dial: u64::from(up_dial) }),
        accepted: (u64::from(accepted_boot), u64::from(accepted_dial)),
    };
    let mut decoder = Decoder::new(crate::frame::MAX_HELLO_BYTES);
    decoder.push(received);
    let Ok(Some(frame)) = decoder.next() else {
        return;
    };
    let is_current = |incarnation: u64| view.newest.is_none_or(|newest| incarnation >= newest);
    match (frame.kind, side & 1) {
        (Kind::Hello, 0) => {
            let Ok(hello) = frame.read::<Hello>() else {
                return;
            };
            let verdict = me.check_hello(certified, &hello, view);
            if matches!(verdict, Verdict::Refuse(_)) {
                return;
            }
            assert_eq!((&*hello.cluster, &*hello.node), (CLUSTER, certified));
            assert_ne!(certified, "m", "accepted a connection from itself");
            assert!(is_current(hello.incarnation));
            assert!(hello.version_min <= hello.version_max);
            match verdict {
                Verdict::Accept(welcome) => {
                    assert!((hello.version_min..=hello.version_max).contains(&welcome.version));
                    // The other side must accept the response.
                    let dialer = Me {
                        cluster: CLUSTER.into(),
                        node: certified.into(),
                        incarnation: hello.incarnation,
                        protocol_max: PROTOCOL_VERSION,
                    };
                    assert_eq!(dialer.check_welcome("m", &welcome, View::default()), Ok(()));
                }
                Verdict::Duplicate => {
                    assert!(view.hello_sent || view.up.is_some(), "a duplicate without another connection")
                }
                Verdict::Refuse(_) => {}
            }
        }
        (Kind::Welcome, _) => {
            let Ok(welcome) = frame.read::<Welcome>() else {
                return;
            };
            if me.check_welcome(certified, &welcome, view).is_ok() {
                assert_eq!((&*welcome.cluster, &*welcome.node), (CLUSTER, certified));
                assert_ne!(certified, "m", "accepted a connection from itself");
                assert!(is_current(welcome.incarnation));
            }
        }
        _ => {}
    }
}

/// Fuzzes the parsing of a peer's certificate. Any node name found must be a valid RFC 1123 name that can be dialed.
pub fn certificate(data: &[u8]) {
    let Ok(node) = node_of(&CertificateDer::from(data), CLUSTER) else {
        return;
    };
    assert!(node.len() + ".node.test.phalanx".len() <= 253, "{node}");
    for label in node.split('.') {
        assert!((1..=63).contains(&label.len()) && !label.starts_with('-') && !label.ends_with('-'), "{node}");
        assert!(label.chars().all(|c| matches!(c, 'a'..='z' | '0'..='9' | '-')), "{node}");
    }
    // The name must appear literally in the input.
    let name = format!("{node}.node.test.phalanx");
    assert!(data.windows(name.len()).any(|window| window == name.as_bytes()), "{node} is not in the input");
    let _ = window_of(&CertificateDer::from(data));
}

/// Fuzzes the proof of a new certificate on an open connection. Only the key's owner can create a valid proof, so any
/// accepted proof other than the seed's is a bug.
pub fn proof(data: &[u8]) {
    if let Ok(proof) = rmp_serde::from_slice::<Proof<'_>>(data)
        && let Ok(chain) = reauth::check(&proof, &PROOF_BINDING)
    {
        assert!(chain.len() <= reauth::CHAIN_MAX);
        let node = node_of(&chain[0], CLUSTER);
        assert_eq!(node.as_deref(), Ok("n1"), "a forged proof was accepted");
    }
}

/// The connection binding that the seed of `proof` was created for.
const PROOF_BINDING: [u8; reauth::BINDING_BYTES] = [7; reauth::BINDING_BYTES];

/// Fuzzes datagrams. A decoded datagram must encode to the same bytes.
pub fn datagram(data: &[u8]) {
    let datagram = Bytes::copy_from_slice(data);
    if let Some((path, body)) = parse_datagram(&datagram) {
        assert_eq!(encode_datagram(path, &body).as_ref(), Some(&datagram));
    }
}

#[cfg(test)]
mod tests;
