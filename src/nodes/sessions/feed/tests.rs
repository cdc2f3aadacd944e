//! Tests of the feed with real stores and transports on loopback, and of the limit on concurrent requests, with and
//! without a leader.
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures::future::join_all;
use futures::{SinkExt, StreamExt};
use k8s_openapi::api::discovery::v1::Endpoint;
use phalanx_transport::{Direction, Identity, Target, Transport, TransportConfig, server_name};
use serde_bytes::ByteBuf;
use serde_json::{Value, json};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_util::codec::{FramedRead, FramedWrite, LengthDelimitedCodec};

use crate::agent::feed::FeedClient;
use crate::agent::session::{RemoteControlPlane, SOURCES_ASKED_MAX};
use crate::endpoint::LeaseStatus;
use crate::feed::packing::{PACKED, unpacked};
use crate::feed::{FEED_PATH, Hello};
use crate::server::feed::FeedServer;
use crate::server::hub::Hub;
use crate::session::{SESSION_PATH, SessionCall};
use phalanx_agent_api::{ControlPlane, Feed, FeedEvent};
use phalanx_api::Kinds;
use phalanx_network::catalog::{Catalog, ServiceKey, endpoints};
use phalanx_objects::{Registry, WriteOptions};
use phalanx_security::{Authority, NodeRequest};
use phalanx_store::{ReplicatedStore, store_of_one};

const WITHIN: Duration = Duration::from_secs(60);

/// `s1`, a server with a store, and agents that follow it.
struct Cluster {
    registry: Registry,
    store: ReplicatedStore,
    transports: Vec<Transport>,
    held: watch::Sender<Vec<String>>,
    _feed: FeedServer,
    _dir: tempfile::TempDir,
}

impl Cluster {
    async fn start(agents: usize) -> Self {
        let ca = Authority::create("t").expect("authority");
        let names: Vec<String> =
            std::iter::once("s1".to_owned()).chain((1..=agents).map(|n| format!("a{n}"))).collect();
        let transports: Vec<Transport> = names.iter().map(|node| transport(&ca, node)).collect();
        for agent in &transports[1..] {
            agent.set_peer("s1", transports[0].local_addr());
            transports[0].set_peer(agent.node(), agent.local_addr());
        }
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let held = watch::Sender::new(Vec::new());
        let (holders, servers) = (held.subscribe(), watch::Sender::new(vec!["s1".to_owned()]).subscribe());
        let holders = Arc::new(move || holders.borrow().clone());
        let feed = FeedServer::start(&transports[0], registry.clone(), servers, holders);
        Self { registry, store, transports, held, _feed: feed, _dir: dir }
    }

    fn client(&self, agent: usize) -> FeedClient {
        let (lease, servers) = led();
        FeedClient::new(self.transports[agent].clone(), lease, servers)
    }

    async fn apply(&self, object: Value) {
        let kind = self.registry.kinds().of(&object).expect("served").clone();
        let namespace = kind.namespaced.then_some("default");
        let name = object["metadata"]["name"].as_str().unwrap().to_owned();
        let options = WriteOptions::default();
        if self.registry.get(&kind, namespace, &name).await.is_ok() {
            self.registry.update(&kind, namespace, &name, None, object, &options).await.unwrap();
        } else {
            self.registry.create(&kind, namespace, object, &options).await.unwrap();
        }
    }

    async fn end(self) {
        for transport in &self.transports {
            transport.close().await;
        }
        self.store.shutdown().await;
    }
}

fn transport(ca: &Authority, node: &str) -> Transport {
    let request = NodeRequest::generate().expect("key");
    let issued = ca.sign_node(&request.csr_pem().expect("csr"), node, &[server_name("t", node)], &[]);
    let id = request.accept(issued.expect("signed"));
    let chain = id.chain().expect("chain");
    let trust = vec![chain[1].clone()];
    let identity = Identity { cert_chain: chain, key: id.key().expect("key") };
    let bind = "127.0.0.1:0".parse().expect("address");
    Transport::start(TransportConfig::new("t", node, 1, bind, identity, trust)).expect("transport")
}

/// An agent's view when `s1` leads. The receivers keep the last value.
fn led() -> (watch::Receiver<LeaseStatus>, watch::Receiver<Vec<String>>) {
    let lease = LeaseStatus { leader: Some(("s1".into(), 1)), fenced: false, lapses: 0 };
    (watch::Sender::new(lease).subscribe(), watch::Sender::new(vec!["s1".to_owned()]).subscribe())
}

async fn next(feed: &mut Feed) -> FeedEvent {
    timeout(WITHIN, feed.events.recv()).await.expect("in time").expect("open")
}

/// Applies events until the catalog satisfies `done`. Returns the last revision.
async fn until(feed: &mut Feed, catalog: &mut Catalog, done: impl Fn(&Catalog) -> bool) -> u64 {
    loop {
        let revision = match next(feed).await {
            FeedEvent::Snapshot { objects, revision } => {
                catalog.replace(objects);
                revision
            }
            FeedEvent::Changed { changes, revision } => {
                catalog.apply(changes);
                revision
            }
        };
        if done(catalog) {
            return revision;
        }
    }
}

fn namespace(name: &str, tier: &str) -> Value {
    json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {"tier": tier}}})
}

fn tier(catalog: &Catalog, name: &str) -> Option<String> {
    catalog.namespaces.get(name)?.metadata.labels.as_ref()?.get("tier").cloned()
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_gets_full_state_then_each_change() {
    let cluster = Cluster::start(1).await;
    cluster.apply(namespace("shop", "one")).await;
    let client = cluster.client(1);
    let (mut feed, mut catalog) = (client.open(0).await.unwrap(), Catalog::default());
    let first = until(&mut feed, &mut catalog, |catalog| tier(catalog, "shop").is_some()).await;
    assert!(catalog.namespaces.contains_key("default") && first > 0);
    cluster.apply(namespace("shop", "two")).await;
    let second = until(&mut feed, &mut catalog, |catalog| tier(catalog, "shop").as_deref() == Some("two")).await;
    assert!(second > first);
    // The server waits for a revision that the agent has seen elsewhere, and never sends an older one.
    let ahead = client.open(second + 1).await.unwrap();
    let mut ahead = ahead;
    cluster.apply(namespace("later", "x")).await;
    let FeedEvent::Snapshot { objects, revision } = next(&mut ahead).await else { panic!("a snapshot comes first") };
    assert!(revision > second && objects.iter().any(|(key, _)| key.name == "later"));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_leader_knows_when_all_nodes_with_a_lease_have_applied_everything() {
    let cluster = Cluster::start(2).await;
    cluster.held.send_replace(vec!["a1".into(), "a2".into()]);
    let (one, two) = (cluster.client(1), cluster.client(2));
    let (mut first, mut second) = (one.open(0).await.unwrap(), two.open(0).await.unwrap());
    let mut catalog = Catalog::default();
    let there = |catalog: &Catalog| !catalog.namespaces.is_empty();
    let applied = until(&mut first, &mut catalog, there).await;
    first.applied.send_replace(applied);
    let short = Duration::from_millis(100);
    assert!(one.withdrawn("pod", short).await.is_err(), "a2 has applied nothing");
    let applied = until(&mut second, &mut catalog, there).await;
    second.applied.send_replace(applied);
    timeout(WITHIN, async { while one.withdrawn("pod", short).await.is_err() {} }).await.expect("both have");
    // A write of a kind that nodes do not follow advances the revision, but needs no acknowledgment.
    let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m", "namespace": "default"}});
    cluster.apply(map).await;
    one.withdrawn("pod", WITHIN).await.expect("nothing to apply");
    // A change is outstanding until the node has applied it or has lost its lease.
    cluster.apply(namespace("new", "x")).await;
    let seen = |catalog: &Catalog| catalog.namespaces.contains_key("new");
    let applied = until(&mut first, &mut catalog, seen).await;
    first.applied.send_replace(applied);
    assert!(one.withdrawn("pod", short).await.is_err());
    cluster.held.send_replace(vec!["a1".into()]);
    one.withdrawn("pod", WITHIN).await.expect("a2 does not count");
    cluster.end().await;
}

fn slice(ready: bool) -> Value {
    json!({"apiVersion": "discovery.k8s.io/v1", "kind": "EndpointSlice",
        "metadata": {"name": "web-1", "namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"name": "http", "port": 80, "protocol": "TCP"}],
        "endpoints": [{"addresses": ["10.244.0.5"], "conditions": {"ready": ready, "serving": true, "terminating": !ready},
            "targetRef": {"kind": "Pod", "name": "web", "namespace": "default", "uid": "pod"}}]})
}

/// Whether the service has an endpoint that is ready.
fn has_ready(catalog: &Catalog) -> bool {
    let web = ServiceKey::new("default", "web");
    let is_ready = |endpoint: &Endpoint| endpoint.conditions.as_ref().is_some_and(|now| now.ready == Some(true));
    catalog.slices(&web).any(|slice| endpoints(slice).any(is_ready))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_pod_is_withdrawn_when_no_slice_has_it_ready_and_all_nodes_know() {
    let cluster = Cluster::start(1).await;
    cluster.held.send_replace(vec!["a1".into()]);
    cluster.apply(slice(true)).await;
    let client = cluster.client(1);
    let (mut feed, mut catalog) = (client.open(0).await.unwrap(), Catalog::default());
    let applied = until(&mut feed, &mut catalog, |catalog| catalog.is_backend("pod")).await;
    feed.applied.send_replace(applied);
    assert!(client.withdrawn("pod", Duration::from_millis(100)).await.is_err(), "it is ready");
    // The request comes first, as when a pod's deletion and the update of its slice are still in flight.
    let asked = client.withdrawn("pod", WITHIN);
    let told = async {
        cluster.apply(slice(false)).await;
        // Other changes may still be on their way.
        let applied = until(&mut feed, &mut catalog, |catalog| !has_ready(catalog)).await;
        feed.applied.send_replace(applied);
    };
    let (withdrawn, ()) = tokio::join!(asked, told);
    withdrawn.expect("in time");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pod_termination_does_not_wait_for_service_publishing_unready_pods() {
    let cluster = Cluster::start(1).await;
    cluster.held.send_replace(vec!["a1".into()]);
    let mut published = slice(true);
    published["endpoints"][0]["conditions"]["terminating"] = true.into();
    cluster.apply(published).await;
    let client = cluster.client(1);
    let (mut feed, mut catalog) = (client.open(0).await.unwrap(), Catalog::default());
    let applied = until(&mut feed, &mut catalog, |catalog| catalog.is_backend("pod")).await;
    feed.applied.send_replace(applied);
    let follows = async {
        while let Some(event) = feed.events.recv().await {
            let (FeedEvent::Snapshot { revision, .. } | FeedEvent::Changed { revision, .. }) = event;
            feed.applied.send_replace(revision);
        }
    };
    tokio::select! {
        withdrawn = client.withdrawn("pod", WITHIN) => withdrawn.expect("it is going"),
        () = follows => panic!("the feed has ended"),
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn pods_are_sent_once_the_first_policy_exists() {
    let cluster = Cluster::start(1).await;
    let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "web", "namespace": "default"},
        "spec": {"containers": [{"name": "c", "image": "i"}]}});
    cluster.apply(pod).await;
    let client = cluster.client(1);
    let (mut feed, mut catalog) = (client.open(0).await.unwrap(), Catalog::default());
    until(&mut feed, &mut catalog, |catalog| !catalog.namespaces.is_empty()).await;
    assert!(catalog.pods.is_empty(), "nobody needs them");
    let policy = json!({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy",
        "metadata": {"name": "none", "namespace": "default"}, "spec": {"podSelector": {}, "policyTypes": ["Ingress"]}});
    cluster.apply(policy).await;
    until(&mut feed, &mut catalog, |catalog| !catalog.policies.is_empty()).await;
    assert_eq!(catalog.pods.len(), 1, "in the same change");
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn broken_feed_is_detected_and_restarted() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(1);
    let (mut feed, mut catalog) = (client.open(0).await.unwrap(), Catalog::default());
    let mut known = until(&mut feed, &mut catalog, |catalog| !catalog.namespaces.is_empty()).await;
    cluster.transports[1].faults().cut(Target::All, Direction::Both);
    while let Some(event) = timeout(WITHIN, feed.events.recv()).await.expect("it ends") {
        let (FeedEvent::Snapshot { revision, .. } | FeedEvent::Changed { revision, .. }) = event;
        known = revision;
    }
    cluster.apply(namespace("meanwhile", "x")).await;
    cluster.transports[1].faults().heal(Target::All);
    let again = async {
        loop {
            match client.open(known).await {
                Ok(feed) => return feed,
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    };
    let mut feed = timeout(WITHIN, again).await.expect("healed");
    while !catalog.namespaces.contains_key("meanwhile") {
        let FeedEvent::Changed { changes, revision } = next(&mut feed).await else { panic!("it was not resumed") };
        catalog.apply(changes);
        known = revision;
    }
    // An agent that drops its feed may have missed events.
    drop(feed);
    assert!(matches!(next(&mut client.open(known).await.unwrap()).await, FeedEvent::Snapshot { .. }));
    cluster.end().await;
}

/// A slice of 100 endpoints, of which the first `unready` are not ready.
fn large_slice(unready: usize) -> Value {
    let endpoint = |number: usize| {
        json!({"addresses": [format!("10.244.0.{}", number + 1)], "conditions": {"ready": number >= unready},
            "nodeName": format!("node-{number}"), "targetRef": {"kind": "Pod", "name": "web", "uid": format!("pod-{number}")}})
    };
    let mut large = slice(true);
    large["endpoints"] = (0..100).map(endpoint).collect();
    large
}

fn unready(catalog: &Catalog) -> Option<usize> {
    let slice = catalog.slices(&ServiceKey::new("default", "web")).next()?;
    Some(endpoints(slice).filter(|endpoint| endpoint.conditions.as_ref().unwrap().ready == Some(false)).count())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_an_agent_that_announces_deltas_gets_them() {
    let cluster = Cluster::start(1).await;
    let client = cluster.client(1);
    let mut feed = client.open(0).await.unwrap();
    let mut catalog = Catalog::default();
    cluster.apply(large_slice(0)).await;
    until(&mut feed, &mut catalog, |catalog| unready(catalog) == Some(0)).await;

    let hellos = [(r#"{"revision":0,"deltas":false}"#, "applied"), (r#"{"revision":0,"deltas":true}"#, "patched")];
    for (count, (hello, expected)) in (1..).zip(hellos) {
        let (_send, recv) = cluster.transports[1].open_stream("s1", FEED_PATH, Bytes::from(hello)).await.unwrap();
        let mut frames = FramedRead::new(recv, LengthDelimitedCodec::new());
        let mut next_with = async |text: &str| loop {
            let received = timeout(WITHIN, frames.next()).await.unwrap().unwrap().unwrap().freeze();
            let plain = match received.strip_prefix(PACKED) {
                Some(deflated) => unpacked(deflated).unwrap(),
                None => vec![received.clone()],
            };
            if let Some(frame) = plain.into_iter().find(|frame| str::from_utf8(frame).unwrap().contains(text)) {
                return frame;
            }
        };
        next_with("upto").await;

        cluster.apply(large_slice(count)).await;
        let frame = next_with("web-1").await;
        assert!(serde_json::from_slice::<Value>(&frame).unwrap().get(expected).is_some(), "{frame:?}");
        assert_eq!(frame.len() < 250, expected == "patched", "{frame:?}");
        until(&mut feed, &mut catalog, |catalog| unready(catalog) == Some(count)).await;
    }
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn agent_reloads_after_a_delta_that_does_not_fit() {
    let cluster = Cluster::start(1).await;
    let (opened, mut streams) = mpsc::unbounded_channel();
    cluster.transports[0].serve_stream(FEED_PATH, move |_, header, send, recv| {
        opened.send((header, FramedWrite::new(send, LengthDelimitedCodec::new()), recv)).unwrap();
        async {}
    });
    let client = cluster.client(1);
    let mut feed = client.open(0).await.unwrap();
    let (header, mut frames, _acks) = streams.recv().await.unwrap();
    assert!(matches!(
        serde_json::from_slice(&header),
        Ok(Hello { revision: 0, checksum: None, deltas: true, packed: true })
    ));

    let upto = json!({"upto": {"revision": 7, "led": true, "checksum": 1}});
    let applied = json!({"applied": {"kind": "EndpointSlice", "object": large_slice(2)}});
    let wrong = json!({"patched": {"namespace": "default", "name": "web-1", "deltas": [], "hash": 1}});
    for frame in [json!("snapshot"), applied, upto.clone(), wrong, upto] {
        // The agent may close the stream before the last frame.
        let _ = frames.send(Bytes::from(frame.to_string())).await;
    }
    assert_eq!(until(&mut feed, &mut Catalog::default(), |catalog| unready(catalog) == Some(2)).await, 7);
    assert!(timeout(WITHIN, feed.events.recv()).await.unwrap().is_none());

    let _feed = client.open(7).await.unwrap();
    let (header, ..) = streams.recv().await.unwrap();
    assert!(matches!(serde_json::from_slice(&header), Ok(Hello { revision: 7, checksum: None, deltas: false, .. })));
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn withdrawals_share_surveys_and_ignore_the_subscription_of_a_suspect_node() {
    let cluster = Cluster::start(2).await;
    let servers = watch::Sender::new(vec!["s1".to_owned(), "a2".to_owned()]);
    let surveys = Arc::new(AtomicUsize::new(0));
    let counted = surveys.clone();
    let holders = Arc::new(move || {
        counted.fetch_add(1, Ordering::Relaxed);
        vec!["a1".to_owned()]
    });
    let _leader = FeedServer::start(&cluster.transports[0], cluster.registry.clone(), servers.subscribe(), holders);

    // `a2` is the other server. Beside the holder, it has a subscriber that never acknowledges.
    let _follower =
        FeedServer::start(&cluster.transports[2], cluster.registry.clone(), servers.subscribe(), Arc::new(Vec::new));
    cluster.transports[1].set_peer("a2", cluster.transports[2].local_addr());
    cluster.transports[2].set_peer("a1", cluster.transports[1].local_addr());
    let client = |node: usize| {
        FeedClient::new(
            cluster.transports[node].clone(),
            led().0,
            watch::Sender::new(vec!["a2".to_owned()]).subscribe(),
        )
    };
    let mut suspect = client(0).open(0).await.unwrap();
    next(&mut suspect).await;
    let holder = client(1);
    let mut feed = holder.open(0).await.unwrap();
    let applied = until(&mut feed, &mut Catalog::default(), |_| true).await;
    feed.applied.send_replace(applied);

    let requests = 100;
    let answers = join_all((0..requests).map(|_| holder.withdrawn("pod", WITHIN))).await;

    assert!(answers.iter().all(Result::is_ok), "{answers:?}");
    assert!(surveys.load(Ordering::Relaxed) < requests);
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn many_subscribers_get_changes_in_rounds_and_share_each_batch() {
    let cluster = Cluster::start(0).await;
    let hub = Hub::start(cluster.registry.clone());
    assert!(hub.reached(1, Instant::now() + WITHIN).await);
    let subscriptions: Vec<_> = (0..200).map(|number| hub.subscribe(&number.to_string(), None, true)).collect();
    let snapshots: Vec<_> = subscriptions.iter().map(|subscription| subscription.take().unwrap()).collect();
    assert!(snapshots.iter().all(|batch| Arc::ptr_eq(&batch.frames, &snapshots[0].frames)));

    // The later changes arrive during a pause, and no further event follows them.
    for name in ["one", "two", "last"] {
        cluster.apply(namespace(name, "x")).await;
    }
    let revision = hub.unready("pod").await;
    let is_last = |frame: &Bytes| str::from_utf8(frame).unwrap().contains(r#""name":"last""#);
    for subscription in &subscriptions {
        loop {
            timeout(WITHIN, subscription.need()).await.unwrap().unwrap();
            if subscription.take().unwrap().frames.iter().any(is_last) {
                break;
            }
        }
    }

    assert!(hub.applied(revision, Instant::now()).await.is_empty());
    subscriptions.iter().for_each(|subscription| subscription.applied(hub.seen()));
    let applied = timeout(WITHIN, hub.applied(hub.seen(), Instant::now() + 2 * WITHIN)).await;
    assert_eq!(applied.expect("the last acknowledgment ends the wait").len(), subscriptions.len());
    cluster.end().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn config_map_requests_to_slow_leader_are_limited() {
    let cluster = Cluster::start(1).await;
    let (asked, answers) = (watch::Sender::new(BTreeSet::new()), watch::Sender::new(false));
    let (mut seen, now, told) = (asked.subscribe(), asked.clone(), answers.clone());
    cluster.transports[0].serve(SESSION_PATH, move |_, call: SessionCall| {
        now.send_modify(|asked| {
            asked.insert(call.body.into_vec());
        });
        let mut told = told.subscribe();
        async move {
            let _ = told.wait_for(|answers| *answers).await;
            Ok(ByteBuf::from(b"null".to_vec()))
        }
    });
    let (lease, servers) = led();
    let control = RemoteControlPlane::new(cluster.transports[1].clone(), lease, servers);
    let names: Vec<String> = (0..2 * SOURCES_ASKED_MAX).map(|number| number.to_string()).collect();
    let look = async {
        let at_once = seen.wait_for(|asked| asked.len() >= SOURCES_ASKED_MAX).await.unwrap().len();
        answers.send_replace(true);
        at_once
    };
    let (found, at_once) = tokio::join!(join_all(names.iter().map(|name| control.config_map("default", name))), look);
    assert_eq!(at_once, SOURCES_ASKED_MAX);
    assert!(found.iter().all(|found| matches!(found, Ok(None))), "{found:?}");
    assert_eq!(asked.borrow().len(), names.len());
    cluster.end().await;
}

#[tokio::test(start_paused = true)]
async fn container_start_skips_leader_wait_after_long_outage() {
    let agent = transport(&Authority::create("t").expect("authority"), "a1");
    let (lease, servers) = (watch::Sender::new(LeaseStatus::default()), watch::Sender::new(Vec::new()));
    let control = RemoteControlPlane::new(agent.clone(), lease.subscribe(), servers.subscribe());
    let waits = async || {
        let asked = Instant::now();
        control.config_map("default", "settings").await.expect_err("nobody is there");
        asked.elapsed()
    };
    assert!(waits().await > Duration::from_secs(1), "it may be a change of the leader");
    assert_eq!(waits().await, Duration::ZERO);
    // There is a leader, which may be slow.
    lease.send_modify(|status| status.fenced = false);
    assert!(waits().await > Duration::from_secs(1));
    agent.abort();
}
