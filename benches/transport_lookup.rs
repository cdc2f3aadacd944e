//! Measures the lookup of a path's handler among many paths, from one thread and from two. Each sample performs
//! [`OPERATIONS`] lookups, so microseconds per sample equal nanoseconds per lookup.
//!
//! No handler accepts the message type, so nothing is delivered. The times include encoding the message. Run with
//! `cargo bench -p phalanx-transport --bench transport_lookup`.

use std::{
    net::SocketAddr,
    sync::atomic::{AtomicUsize, Ordering},
};

use divan::{Bencher, counter::ItemsCount};
use phalanx_transport::{Identity, Remote, Transport, TransportConfig, server_name};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair};
use rustls::pki_types::PrivateKeyDer;
use serde::{Deserialize, Serialize};

/// Lookups per sample.
const OPERATIONS: usize = 1_000;
const PATHS: usize = 10_000;
/// Coprime to the number of paths, so that consecutive lookups are not adjacent in memory.
const STEP: usize = 7_919;

#[derive(Serialize, Deserialize)]
struct Served;

impl Remote for Served {
    const NAME: &'static str = "bench/Served";
    type Reply = ();
}

/// A message that no path accepts.
#[derive(Serialize, Deserialize)]
struct Unserved;

impl Remote for Unserved {
    const NAME: &'static str = "bench/Unserved";
    type Reply = ();
}

fn main() {
    divan::main();
}

#[divan::bench(threads = [1, 2], sample_count = 2000, sample_size = 1)]
fn among_10_000(bencher: Bencher) {
    let node = node("n");
    let paths: Vec<String> = (0..PATHS).map(|i| format!("bench/{}", i * STEP % PATHS)).collect();
    for path in &paths {
        node.serve::<Served, _, _>(path, |_, Served| async { Ok(()) });
    }
    let samples = AtomicUsize::new(0);
    bencher.counter(ItemsCount::new(OPERATIONS)).bench(|| {
        let from = samples.fetch_add(1, Ordering::Relaxed) * OPERATIONS % PATHS;
        for path in &paths[from..from + OPERATIONS] {
            node.tell("n", path, &Unserved).expect("looked up");
        }
    });
}

/// Starts a single node with generated certificates.
fn node(name: &str) -> Transport {
    let mut params = CertificateParams::new(vec![]).expect("no names");
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let root = params.self_signed(&key).expect("self-signed").der().clone();
    let issuer = Issuer::new(params, key);
    let mut params = CertificateParams::new(vec![server_name("bench", name)]).expect("a name");
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("a key");
    let cert = params.signed_by(&key, &issuer).expect("signed");
    let identity = Identity {
        cert_chain: vec![cert.der().clone()],
        key: PrivateKeyDer::try_from(key.serialize_der()).expect("PKCS#8"),
    };
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    Transport::start(TransportConfig::new("bench", name, 1, any, identity, vec![root])).expect("starts")
}
