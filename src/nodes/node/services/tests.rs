use jiff::Timestamp;
use nix::sched::{CloneFlags, unshare};
use phalanx_api::service::{ANNOUNCED, BALANCED, BALANCED_BY};
use phalanx_network::nft::Socket;
use phalanx_network::objects::Change;
use phalanx_network::policies::PolicyFilter;
use phalanx_runtime::Runtimes;
use phalanx_runtime::sim::SimRuntime;
use phalanx_test_support::skip;
use serde_json::json;

use super::*;
use crate::disk::Assignment;
use crate::volumes::tests::Objects;

pub(super) fn applied(kind: &str, object: Value) -> Change {
    let key = ObjectKey::of(kind, &object).unwrap();
    Change::Applied(key, Object::parse(kind, object).unwrap().unwrap())
}

#[tokio::test]
async fn policies_apply_before_pod_address_is_known_and_after_it_is_removed() {
    if !nix::unistd::geteuid().is_root() {
        return skip("root");
    }
    // The network namespace ends with the last of these sockets.
    let open = || {
        unshare(CloneFlags::CLONE_NEWNET).unwrap();
        (PolicyFilter::open("10.244.1.0/24".parse().unwrap()).unwrap(), Socket::open().unwrap())
    };
    let (policies, mut socket) = std::thread::spawn(open).join().unwrap();
    let mut holds = || socket.tables().unwrap().iter().any(|table| table.name == "phalanx-policies-10.244.1.0");
    let dir = tempfile::tempdir().unwrap();
    let config = AgentConfig { policies: Some(policies), ..AgentConfig::new("n1", dir.path()) };
    let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
    let agent = Agent::new(config, runtimes, Arc::new(Objects::default())).unwrap();
    let (services, metadata) = (&agent.services, json!({"name": "web", "namespace": "shop", "uid": "u1"}));
    let spec = json!({"nodeName": "n1", "containers": []});
    let pod = json!({"metadata": metadata, "spec": spec});
    agent.assignments.put(Assignment {
        pod: Arc::new(serde_json::from_value(pod.clone()).unwrap()),
        ip: Some("10.244.1.2".parse().unwrap()),
        plugin_ips: Vec::new(),
        accepted_at: Timestamp::UNIX_EPOCH,
        stop: None,
        resize: None,
        manifest: None,
    });
    let closed = json!({"podSelector": {}, "policyTypes": ["Egress"]});
    let policy = applied("NetworkPolicy", json!({"metadata": metadata, "spec": closed}));
    let gone = Change::Removed(ObjectKey::of("Pod", &pod).unwrap());
    for change in [policy, applied("Pod", pod), gone] {
        services.catalog.write().apply([change]);
        services.enforce().await.unwrap();
        assert!(holds());
    }
    let over = PodStatus { phase: Some("Succeeded".to_owned()), ..PodStatus::default() };
    agent.layout.write_status("u1", &over);
    services.enforce().await.unwrap();
    assert!(!holds(), "it has ended, and its address may be another's");
}

#[tokio::test(start_paused = true)]
async fn policies_and_services_are_restored_after_power_loss_without_server() {
    let dir = tempfile::tempdir().unwrap();
    let agent = || {
        let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
        Agent::new(AgentConfig::new("n1", dir.path()), runtimes, Arc::new(Objects::default())).unwrap()
    };
    let before = agent();
    let (services, files) = (Arc::clone(&before.services), &before.services.files);
    let kept = [false, true].map(|is_synced| save(services.clone(), services.changed.subscribe(), is_synced));
    for kind in ["NetworkPolicy", "Service"] {
        let object = json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {}});
        services.catalog.write().apply([applied(kind, object)]);
    }
    services.changed.send_replace(());
    let are_written = async {
        while !files.iter().all(|file| file.exists()) {
            tokio::time::sleep(Duration::from_millis(SAVE_MS_MIN)).await;
        }
    };
    tokio::select! {
        _ = futures::future::join_all(kept) => {}
        () = are_written => {}
    }
    // A power failure can leave an unsynced file empty.
    std::fs::write(&files[0], "").unwrap();
    let known = agent().services.look(|of| (of.policies.len(), of.services().count()));
    assert_eq!(known, (1, 1));
}

#[tokio::test(start_paused = true)]
async fn write_is_retried_after_disk_full() {
    let dir = tempfile::tempdir().unwrap();
    let runtimes = Runtimes::new(Arc::new(SimRuntime::default()));
    let agent = Agent::new(AgentConfig::new("n1", dir.path()), runtimes, Arc::new(Objects::default())).unwrap();
    let (services, [file, later]) = (Arc::clone(&agent.services), &agent.services.files);
    // Make the write fail.
    std::fs::create_dir_all(file.join("full")).unwrap();
    let kept = [false, true].map(|is_synced| save(services.clone(), services.changed.subscribe(), is_synced));
    services.changed.send_replace(());
    let is_written = async |file: &PathBuf| {
        while !file.is_file() {
            tokio::time::sleep(Duration::from_millis(SAVE_MS_MIN)).await;
        }
    };
    let are_written = async {
        // By then the first write has been attempted.
        is_written(later).await;
        std::fs::remove_dir_all(file).unwrap();
        is_written(file).await;
    };
    tokio::select! {
        _ = futures::future::join_all(kept) => {}
        written = timeout(Duration::from_secs(3_600), are_written) => written.unwrap(),
    }
}

#[test]
fn a_node_learns_its_load_balancer_addresses_from_the_condition_or_else_from_annotations() {
    let feed = phalanx_network::objects::FOLLOWED.iter().find(|row| row.kind == "Service").unwrap();
    let held = |annotations: Value| {
        let condition = json!({"type": ANNOUNCED, "status": "True", "reason": "NodeChosen", "message": "n1",
            "lastTransitionTime": "2026-01-01T00:00:00Z"});
        let conditions = json!([{"type": "Incomplete"}, condition]);
        let status = json!({"loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]}, "conditions": conditions});
        let service =
            json!({"metadata": {"annotations": annotations}, "spec": {"type": "LoadBalancer"}, "status": status});
        let Ok(Some(Object::Service(service))) = Object::parse("Service", feed.reduce(&service)) else { panic!() };
        ["n1", "n2"].map(|node| held_here(&service, node).map(|address| address.octets()[3]))
    };
    assert_eq!(held(json!({})), [Some(1), None]);
    assert_eq!(held(json!({BALANCED: "192.0.2.1", BALANCED_BY: "n2"})), [None, Some(1)]);
    assert_eq!(held(json!({BALANCED: "192.0.2.2", BALANCED_BY: "n2"})), [Some(1), None], "it is not in the status");
}

#[test]
fn changes_are_persisted_promptly_unless_writes_are_slow() {
    let pause_ms = |write_ms| pause_after(Duration::from_millis(write_ms)).as_millis();
    assert_eq!([0, 5, 20, 100, 60_000].map(pause_ms), [100, 100, 400, 2_000, 2_000]);
}

#[test]
fn a_catalog_that_is_slow_to_encode_is_persisted_less_often() {
    let pause_ms = |encoding_ms| super::pause_after_encoding(Duration::from_millis(encoding_ms)).as_millis();
    assert_eq!([1, 500, 60_000].map(pause_ms), [20, 10_000, 30_000]);
}
