//! Three servers over real QUIC on one machine.

use std::path::Path;

use phalanx_transport::{Identity, TransportConfig, server_name};
use rcgen::{BasicConstraints, CertificateParams, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose};
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::*;
use crate::network::{Request, encode};
use crate::{
    Consistency, ElectionTimings, RangeRequest, ReplicatedStore, ServerId, Store, StoreConfig, StoreError, Txn,
    WITNESS_IDS,
};

const CLUSTER: &str = "test";
/// Longest wait for anything; only a failing test waits so long.
const SOON: Duration = Duration::from_secs(120);

struct Authority {
    root: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    fn new() -> Authority {
        let mut params = CertificateParams::new(vec![]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let root = params.self_signed(&key).unwrap().der().clone();
        Authority { root, issuer: Issuer::new(params, key) }
    }

    fn start(&self, node: &str, incarnation: u64, bind: SocketAddr) -> Transport {
        let mut params = CertificateParams::new(vec![server_name(CLUSTER, node)]).unwrap();
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let cert_chain = vec![params.signed_by(&key, &self.issuer).unwrap().der().clone()];
        let identity = Identity { cert_chain, key: PrivateKeyDer::try_from(key.serialize_der()).unwrap() };
        let trust = vec![self.root.clone()];
        Transport::start(TransportConfig::new(CLUSTER, node, incarnation, bind, identity, trust)).unwrap()
    }
}

async fn start(id: ServerId, dir: &Path, transport: &Transport) -> ReplicatedStore {
    let raft = QuicTransport::new(transport.clone(), |node| node.starts_with('s'));
    let addr = transport.local_addr().to_string();
    let mut config = StoreConfig::new(CLUSTER, id, format!("s{id}"), addr, dir.join(id.to_string()), raft);
    // No leader dies in this test, so use timeouts that a loaded machine cannot exceed.
    config.timings = ElectionTimings { heartbeat_ms: 100, min_ms: 2_000, max_ms: 4_000 };
    config.request_deadline = SOON;
    config.snapshot_entries = 50;
    ReplicatedStore::start(config).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn three_servers_replicate_and_one_catches_up_by_snapshot_over_quic() {
    let dir = tempfile::tempdir().unwrap();
    let authority = Authority::new();
    let any = SocketAddr::from(([127, 0, 0, 1], 0));
    let mut transports = Vec::new();
    let mut stores = Vec::new();
    for id in 1..=3 {
        let transport = authority.start(&format!("s{id}"), 1, any);
        stores.push(start(id, dir.path(), &transport).await);
        transports.push(transport);
        if id == 1 {
            stores[0].bootstrap().await.unwrap();
            stores[0].wait_for_leader(SOON).await.unwrap();
        } else {
            let addr = transports[id as usize - 1].local_addr().to_string();
            stores[0].add_server(id, &format!("s{id}"), &addr).await.unwrap();
        }
    }
    // Write the largest possible transaction through a follower, and read it back.
    let large = vec![7; crate::TXN_BYTES_MAX - 1_000];
    for _ in 0..2 {
        let done = stores[1].txn(Txn::put("large", large.clone())).await.unwrap();
        assert_eq!(done.first().unwrap().value.len(), large.len());
    }

    stores.pop().unwrap().abort().await;
    let gone = transports.pop().unwrap();
    gone.abort();
    for n in 0..300 {
        stores[1].txn(Txn::put(format!("k/{n}"), "v")).await.unwrap();
    }
    // It returns on another port, and the others learn its new address.
    transports.push(authority.start("s3", 2, any));
    stores[1].add_server(3, "s3", &transports[2].local_addr().to_string()).await.unwrap();
    assert!(matches!(stores[1].add_server(3, "else", "memory").await, Err(StoreError::Invalid { .. })));
    stores.push(start(3, dir.path(), &transports[2]).await);
    let revision = stores[0].revision();
    let deadline = tokio::time::Instant::now() + SOON;
    while stores[2].revision() < revision {
        assert!(tokio::time::Instant::now() < deadline, "{:?}", stores[2].status());
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let found = stores[2].range(RangeRequest::prefix("k/"), Consistency::Linearizable).await.unwrap();
    assert_eq!(found.count, 300);

    // A node with a cluster certificate that is not a server is rejected.
    let agent = authority.start("agent", 1, any);
    agent.set_peer("s1", transports[0].local_addr());
    let refused = agent.ask("s1", PATH, &StoreRequest(Bytes::from_static(&[0])), SOON).await;
    assert!(matches!(&refused, Err(AskError::Remote(reason)) if reason.contains("not a server")), "{refused:?}");
    let refused = transports[1].ask("s1", PATH, &StoreRequest(Bytes::from_static(&[0xff])), SOON).await;
    assert!(matches!(&refused, Err(AskError::Remote(reason)) if reason.contains("decode")), "{refused:?}");

    // A witness may not send requests that are reserved for servers.
    let id = WITNESS_IDS + 4;
    let votes = authority.start(&format!("s{id}"), 1, any);
    stores.push(start(id, dir.path(), &votes).await);
    stores[0].add_server(id, &format!("s{id}"), &votes.local_addr().to_string()).await.unwrap();
    votes.set_peer("s1", transports[0].local_addr());
    let read = StoreRequest(encode(&Request::ReadIndex).unwrap());
    assert!(transports[1].ask("s1", PATH, &read, SOON).await.is_ok());
    let refused = votes.ask("s1", PATH, &read, SOON).await;
    assert!(matches!(&refused, Err(AskError::Remote(reason)) if reason.contains("is a witness")), "{refused:?}");

    for store in &stores {
        store.shutdown().await;
    }
    assert_eq!(stores[0].txn(Txn::put("a", "1")).await, Err(StoreError::Closed));
    for transport in transports.iter().chain([&agent, &votes]) {
        transport.close().await;
    }
}
