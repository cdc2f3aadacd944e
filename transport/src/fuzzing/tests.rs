//! Runs the fuzz functions on the seeds in `fuzz/seeds` and on thousands of mutations, without a fuzzing toolchain.

use std::{fs, panic::catch_unwind, path::PathBuf};

use rand::{RngExt, SeedableRng, rngs::StdRng};

use super::*;
use crate::frame::{More, put_route};

const CASES: usize = 20_000;

fn seeds(target: &str) -> Vec<Vec<u8>> {
    let dir = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds").join(target);
    let mut paths: Vec<PathBuf> =
        fs::read_dir(&dir).expect("seeds").map(|entry| entry.expect("readable").path()).collect();
    paths.sort();
    assert!(!paths.is_empty(), "no seeds in {}", dir.display());
    paths.iter().map(|path| fs::read(path).expect("readable")).collect()
}

/// A change to an input. Positions and seed indexes wrap around.
#[derive(Clone, Debug)]
enum Mutation {
    Set(usize, u8),
    Flip(usize, u8),
    Insert(usize, Vec<u8>),
    Remove(usize, usize),
    Cut(usize),
    Splice(usize, usize),
}

/// Returns a random mutation. `proptest` is not used, because it generates inputs far more slowly than they are
/// checked.
fn mutation(random: &mut StdRng) -> Mutation {
    let at = random.random_range(0..usize::MAX);
    match random.random_range(0..6) {
        0 => {
            let interesting: [u8; 7] = [random.random(), 0, 1, 0x7f, 0x80, 0xff, random.random_range(0x80..0xe0)];
            Mutation::Set(at, interesting[random.random_range(0..interesting.len())])
        }
        1 => Mutation::Flip(at, random.random_range(0..8)),
        2 => Mutation::Insert(at, (0..random.random_range(1..16)).map(|_| random.random()).collect()),
        3 => Mutation::Remove(at, random.random_range(1..16)),
        4 => Mutation::Cut(at),
        _ => Mutation::Splice(random.random_range(0..usize::MAX), at),
    }
}

fn mutate(mut input: Vec<u8>, mutations: &[Mutation], seeds: &[Vec<u8>]) -> Vec<u8> {
    for mutation in mutations {
        if input.is_empty() {
            return input;
        }
        let place = |at: &usize| at % input.len();
        match mutation {
            Mutation::Set(at, to) => {
                let at = place(at);
                input[at] = *to;
            }
            Mutation::Flip(at, bit) => {
                let at = place(at);
                input[at] ^= 1 << bit;
            }
            Mutation::Insert(at, bytes) => {
                let at = place(at);
                input.splice(at..at, bytes.iter().copied());
            }
            Mutation::Remove(at, many) => {
                let at = place(at);
                let end = (at + many).min(input.len());
                input.drain(at..end);
            }
            Mutation::Cut(at) => {
                let at = place(at);
                input.truncate(at);
            }
            Mutation::Splice(from, to) => {
                let (other, to) = (&seeds[from % seeds.len()], place(to));
                input.truncate(to);
                input.extend_from_slice(&other[to.min(other.len())..]);
            }
        }
    }
    input
}

fn hold(target: &str, fuzz: fn(&[u8])) {
    let seeds = seeds(target);
    seeds.iter().for_each(|seed| fuzz(seed));
    fuzz(&[]);
    // Different mutations on each run.
    let mut random = StdRng::seed_from_u64(rand::random());
    for _ in 0..CASES {
        let seed = &seeds[random.random_range(0..seeds.len())];
        let mut mutations: Vec<_> = (0..random.random_range(1..8)).map(|_| mutation(&mut random)).collect();
        let input = |mutations: &[Mutation]| mutate(seed.clone(), mutations, &seeds);
        let breaks = |mutations: &[Mutation]| catch_unwind(|| fuzz(&input(mutations))).is_err();
        if !breaks(&mutations) {
            continue;
        }
        // Remove the mutations that do not contribute to the failure.
        let mut at = 0;
        while at < mutations.len() {
            let fewer = [&mutations[..at], &mutations[at + 1..]].concat();
            if breaks(&fewer) {
                mutations = fewer;
            } else {
                at += 1;
            }
        }
        panic!("{mutations:?} make an input that does not hold: b\"{}\"", input(&mutations).escape_ascii());
    }
}

#[test]
fn frames_hold_over_mutated_seeds() {
    hold("frames", frames);
}

#[test]
fn the_hello_holds_over_mutated_seeds() {
    hold("hello", hello);
}

#[test]
fn certificates_hold_over_mutated_seeds() {
    hold("certificate", certificate);
}

#[test]
fn proofs_hold_over_mutated_seeds() {
    hold("proof", proof);
}

#[test]
fn datagrams_hold_over_mutated_seeds() {
    hold("datagram", datagram);
}

/// Set `PHALANX_WRITE_SEEDS` to regenerate the seeds, for example after adding a field to a message.
#[test]
fn the_seeds_are_what_this_build_sends() {
    let exit = phalanx_actors::Exit::Panic { message: "boom".into(), location: Some("a.rs:1".into()) };
    let frame = |kind, frame: Result<Vec<u8>, crate::frame::EncodeError>| {
        assert_eq!(whole(frame.as_ref().expect("fits")).kind, kind);
        frame.expect("fits")
    };
    let hello = Hello {
        version_min: PROTOCOL_VERSION,
        version_max: PROTOCOL_VERSION,
        cluster: CLUSTER.into(),
        node: "a".into(),
        incarnation: 7,
        dial: 3,
        accepted: (5, 2),
        epoch: 0,
    };
    let wider = Hello { version_min: 1, ..hello.clone() };
    let wider = frame(Kind::Hello, encode(Kind::Hello, &wider, LIMIT));
    let welcome =
        Welcome { version: PROTOCOL_VERSION, cluster: CLUSTER.into(), node: "a".into(), incarnation: 7, epoch: 0 };
    let hello = frame(Kind::Hello, encode(Kind::Hello, &hello, LIMIT));
    let welcome = frame(Kind::Welcome, encode(Kind::Welcome, &welcome, LIMIT));
    let tell = Tell { path: "agent/pods", name: "test/Tell", version: 1, body: b"body", more: None };
    let large = Tell { body: &[7; 40 << 10], ..tell };
    let ask = Ask { path: "agent/pods", name: "test/Ask", version: 1, deadline_ms: 1_000, body: b"body", more: None };
    let signal = Signal { path: "top/a", pid: Some(7), from: Some(("top/b", 9)), what: 4, reason: b"reason" };
    let message = Envelope { name: "test/Tell", version: 2, version_min: 1 };
    let letter = Letter { path: "agent/pods", message, pid: Some(7), trace: None, body: b"body" };
    let trace = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
    let routed = |put: &dyn Fn(&mut Vec<u8>) -> Result<(), crate::frame::EncodeError>| {
        let mut out = vec![];
        put(&mut out).map(|()| out)
    };
    let more = Some(More { version_min: 1, pid: Some(7), trace: Some(trace) });
    let credit = flow::Signal::Credit { path: "agent/pods".into(), messages: 64, bytes: 4_096 };
    let credit = rmp_serde::to_vec(&credit).expect("encodes");
    let credit = Tell { path: flow::FLOW_PATH, name: "flow/Signal", version: 1, body: &credit, more: None };
    let proof = seeds("proof").remove(0);
    let proof: Proof<'_> = rmp_serde::from_slice(&proof).expect("written by this test");
    let lanes = [
        frame(Kind::Tell, encode(Kind::Tell, &tell, LIMIT)),
        frame(Kind::Ask, encode(Kind::Ask, &ask, LIMIT)),
        frame(Kind::Reply, encode(Kind::Reply, &Reply { status: 0, body: b"reply" }, LIMIT)),
        frame(Kind::Open, encode(Kind::Open, &Open { path: "agent/logs", header: b"head" }, LIMIT)),
        frame(Kind::Monitor, encode(Kind::Monitor, &MonitorPath { id: 1, path: "agent/pods", pid: None }, LIMIT)),
        frame(Kind::Demonitor, encode(Kind::Demonitor, &(1u64,), LIMIT)),
        frame(Kind::Down, encode(Kind::Down, &(1u64, &exit), LIMIT)),
        hello.clone(),
        welcome.clone(),
        frame(Kind::Signal, encode(Kind::Signal, &signal, LIMIT)),
        frame(
            Kind::Route,
            routed(&|out| {
                put_route(out, 3, &letter);
                Ok(())
            }),
        ),
        frame(Kind::Routed, routed(&|out| put_routed(out, 3, &letter, LIMIT))),
        frame(Kind::Tell, encode(Kind::Tell, &Tell { more, ..tell }, LIMIT)),
        frame(Kind::Ask, encode(Kind::Ask, &Ask { more, ..ask }, LIMIT)),
        frame(Kind::Monitor, encode(Kind::Monitor, &MonitorPath { id: 1, path: "top/a", pid: Some(7) }, LIMIT)),
        frame(Kind::Tell, encode(Kind::Tell, &credit, LIMIT)),
        frame(Kind::Identity, encode(Kind::Identity, &proof, LIMIT)),
        frame(Kind::RoutedTraced, routed(&|out| put_routed(out, 3, &Letter { trace: Some(trace), ..letter }, LIMIT))),
    ];
    let chosen = |choice: [u8; 8], said: &[u8]| [&choice[..], said].concat();
    let names = |names: &[&str]| {
        let names: Vec<String> = names.iter().map(|n| n.to_string()).collect();
        rcgen::generate_simple_self_signed(names).expect("valid").cert.der().to_vec()
    };
    let mut all: Vec<(&str, String, Vec<u8>)> = vec![];
    for (n, lane) in lanes.iter().enumerate() {
        all.push(("frames", format!("one-{n}"), [&[0, 1, 2, 200], &lane[..]].concat()));
    }
    all.push(("frames", "many".into(), [&[0, 3, 9, 1], &lanes.concat()[..]].concat()));
    let large = frame(Kind::Tell, encode(Kind::Tell, &large, LIMIT));
    all.push(("frames", "large".into(), [&[255, 100, 255, 7], &large[..], &lanes[0], &large].concat()));
    all.push(("hello", "first".into(), chosen([0; 8], &hello)));
    all.push(("hello", "again".into(), chosen([0, 1, 7, 1, 2, 7, 2, 0], &hello)));
    all.push(("hello", "wider".into(), chosen([0; 8], &wider)));
    all.push(("hello", "stale".into(), chosen([0, 0, 9, 2, 9, 7, 9, 0], &hello)));
    all.push(("hello", "welcome".into(), chosen([0, 1, 0, 0, 0, 0, 0, 1], &welcome)));
    all.push(("certificate", "node".into(), names(&["n1.node.test.phalanx"])));
    all.push(("certificate", "two".into(), names(&["n1.node.test.phalanx", "n2.node.test.phalanx"])));
    all.push(("certificate", "other".into(), names(&["localhost", "n1.rack2.node.test.phalanx"])));
    let long = format!("{}.node.test.phalanx", ["abcdefghi"; 25].join("."));
    all.push(("certificate", "long".into(), names(&[&long])));
    let own = rcgen::generate_simple_self_signed(vec!["n1.node.test.phalanx".into()]).expect("valid");
    let key = rustls::pki_types::PrivateKeyDer::try_from(own.signing_key.serialize_der()).expect("PKCS#8");
    let shown = reauth::prove(&[own.cert.der().clone()], &key, &PROOF_BINDING).expect("signs");
    all.push(("proof", "n1".into(), rmp_serde::to_vec(&shown).expect("encodes")));
    all.push(("datagram", "lease".into(), encode_datagram("agent/lease", b"42").expect("short").to_vec()));
    let root = PathBuf::from(env!("CARGO_MANIFEST_DIR")).join("../fuzz/seeds");
    for (target, name, bytes) in all {
        let path = root.join(target).join(name);
        // A certificate has a new key on each run.
        let is_random = matches!(target, "certificate" | "proof");
        if std::env::var_os("PHALANX_WRITE_SEEDS").is_some() && !(is_random && path.exists()) {
            fs::create_dir_all(root.join(target)).expect("writable");
            fs::write(&path, &bytes).expect("writable");
        }
        let held = fs::read(&path).unwrap_or_else(|e| panic!("{}: {e}", path.display()));
        // A certificate has a new key on each run.
        assert!(
            matches!(target, "certificate" | "proof") || held == bytes,
            "{} is not what is sent today",
            path.display()
        );
    }
}
