//! Tests a cluster embedded in a program, using only the public API.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx::k8s_openapi::Metadata;
use phalanx::k8s_openapi::api::apps::v1::Deployment;
use phalanx::k8s_openapi::api::core::v1::{ConfigMap, ContainerStatus, Event, Node, Pod, Secret};
use phalanx::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx::{Cluster, ClusterError, LogOptions, TaskContext, WatchEvent};
use phalanx_runtime::process::shim::SHIM_COMMAND;
use phalanx_runtime::shim::files::SHIM_ERROR_FILE;
use phalanx_test_support::Poller;

mod actors_admin;
mod apply;
mod dependent;
mod failed_handover;
mod helm;
pub mod member;
mod member_app;
mod member_health;
mod member_lifecycle;
mod member_operations;
mod member_ports;
mod member_stop;
mod operator;
mod recordings;
mod task_failover;
mod tasks_api;
mod token_key;
mod transactions;
mod types;
mod why;

/// The timeout for every wait. On an idle machine, nothing takes a tenth of it.
const WITHIN: Duration = Duration::from_secs(60);
const POLLER: Poller = Poller::new(WITHIN, 20);

fn config_map(name: &str, data: &[(&str, &str)]) -> ConfigMap {
    let data = data.iter().map(|(k, v)| ((*k).to_owned(), (*v).to_owned()));
    ConfigMap {
        metadata: ObjectMeta { name: Some(name.into()), ..ObjectMeta::default() },
        data: Some(data.collect()),
        ..ConfigMap::default()
    }
}

fn deployment(name: &str, task: &str, replicas: u32) -> String {
    format!(
        "{{apiVersion: apps/v1, kind: Deployment, metadata: {{name: {name}}}, spec: {{replicas: {replicas}, \
         selector: {{matchLabels: {{app: {name}}}}}, template: {{metadata: {{labels: {{app: {name}}}}}, \
         spec: {{terminationGracePeriodSeconds: 1, containers: [{{name: c, image: task/{task}}}]}}}}}}}}"
    )
}

fn ready(replicas: i32) -> impl Fn(&Deployment) -> bool {
    move |d| d.status.as_ref().and_then(|s| s.ready_replicas).unwrap_or(0) == replicas
}

fn container(pod: &Pod) -> Option<&ContainerStatus> {
    pod.status.as_ref()?.container_statuses.as_ref()?.first()
}

fn is_ready(node: &Node) -> bool {
    let conditions = node.status.as_ref().and_then(|status| status.conditions.as_ref());
    conditions.into_iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
}

async fn serve(context: TaskContext) -> Result<(), String> {
    context.log(format!("{} serves", context.pod()));
    context.stopped().await;
    Ok(())
}

/// Returns whether the test created the object. The cluster creates a ConfigMap in every namespace.
fn is_ours<K: Metadata<Ty = ObjectMeta>>(object: &K) -> bool {
    object.metadata().name.as_deref() != Some("kube-root-ca.crt")
}

async fn next<K: Metadata<Ty = ObjectMeta>>(watch: &mut phalanx::Watch<K>) -> WatchEvent<K> {
    loop {
        let event = tokio::time::timeout(WITHIN, watch.next()).await.expect("an event in time");
        let event = event.expect("the cluster lives").expect("no error");
        if is_ours(event.object()) {
            return event;
        }
    }
}

#[tokio::test]
async fn objects_are_applied_read_watched_and_deleted() {
    let cluster = Cluster::builder().start().await.expect("started");
    let mut changes = cluster.watch::<ConfigMap>("default").await.expect("watched");

    let made = cluster.apply(&config_map("a", &[("x", "1"), ("y", "2")])).await.expect("applied");
    assert!(made.metadata.uid.is_some());
    let again = cluster.apply(&config_map("a", &[("x", "1"), ("y", "2")])).await.expect("applied again");
    assert_eq!(again.metadata.resource_version, made.metadata.resource_version, "nothing to change");
    let changed = cluster.apply(&config_map("a", &[("x", "3")])).await.expect("changed");
    let only_x = Some(BTreeMap::from([("x".to_owned(), "3".to_owned())]));
    assert_eq!(changed.data, only_x, "what is no longer declared goes");
    assert_eq!(cluster.get::<ConfigMap>(None, "a").await.expect("there").data, only_x);
    let listed = cluster.list::<ConfigMap>("default").await.expect("listed");
    assert_eq!(listed.iter().filter(|map| is_ours(*map)).count(), 1);

    assert!(matches!(next(&mut changes).await, WatchEvent::Added(map) if map.data == made.data));
    assert!(matches!(next(&mut changes).await, WatchEvent::Modified(map) if map.data == only_x));
    cluster.delete::<ConfigMap>("default", "a").await.expect("deleted");
    assert!(matches!(next(&mut changes).await, WatchEvent::Deleted(map) if map.data == only_x));
    cluster.wait_gone::<ConfigMap>("default", "a", WITHIN).await.expect("gone");
    let error = cluster.delete::<ConfigMap>("default", "a").await.expect_err("gone already");
    assert_eq!(error.to_string(), "configmaps \"a\" not found");

    cluster.shutdown().await.expect("shut down");
    assert!(changes.next().await.is_none(), "a watch ends with its cluster");
}

#[tokio::test]
async fn bad_requests_get_one_clear_line() {
    let refused = |result: Result<Cluster, ClusterError>| result.expect_err("refused").to_string();
    assert_eq!(refused(Cluster::builder().nodes(0).start().await), "nodes must be 1 to 64, not 0");
    let says = "servers must be 1 to 2 in a cluster of 2, not 3";
    assert_eq!(refused(Cluster::builder().nodes(2).servers(3).start().await), says);

    let cluster = Cluster::builder().start().await.expect("started");
    let says = "there is no node n9 in this cluster; its nodes are n1";
    assert_eq!(cluster.kill_node("n9").await.expect_err("unknown").to_string(), says);
    assert_eq!(cluster.start_node("n1").await.expect_err("runs").to_string(), "node n1 is running already");
    let error = cluster.get::<Pod>("default", "web").await.expect_err("missing");
    assert_eq!(error.to_string(), "pods \"web\" not found");
    let error = cluster.apply(&config_map("Not_A_Name", &[])).await.expect_err("invalid").to_string();
    assert!(error.starts_with("ConfigMap \"Not_A_Name\" is invalid: metadata.name: Invalid value"), "{error}");
    let mut lost = config_map("a", &[]);
    lost.metadata.namespace = Some("nowhere".into());
    assert_eq!(cluster.apply(&lost).await.expect_err("404").to_string(), "namespaces \"nowhere\" not found");

    let good = "{apiVersion: v1, kind: ConfigMap, metadata: {name: good}}";
    let bad = "{apiVersion: v1, kind: Pod, metadata: {name: bad}, spec: {containers: []}}";
    let error = cluster.apply_yaml(&format!("{good}\n---\n{bad}\n")).await.expect_err("second").to_string();
    assert!(error.starts_with("document 2 (line 3): Pod \"bad\" is invalid: spec.containers: Required"), "{error}");
    assert!(cluster.get::<ConfigMap>(None, "good").await.is_ok(), "the document before it was applied");

    let never = |_: &ConfigMap| false;
    // Increase the timeout until it is long enough to observe the object.
    let mut timeout = Duration::from_millis(200);
    let error = loop {
        let error = cluster.wait_for(None, "good", never, timeout).await.expect_err("never").to_string();
        if error.contains('{') || timeout > WITHIN {
            break error;
        }
        timeout *= 2;
    };
    let says = format!("ConfigMap default/good did not reach the expected state within {} ms: {{", timeout.as_millis());
    assert!(error.starts_with(&says), "{error}");
    let wait = cluster.wait_for(None, "nothing", never, Duration::from_millis(200)).await;
    let says = "ConfigMap default/nothing did not reach the expected state within 200 ms: it does not exist";
    assert_eq!(wait.expect_err("never").to_string(), says);

    cluster.kill_node("n1").await.expect("killed");
    let error = cluster.get::<ConfigMap>(None, "good").await.expect_err("nobody is there").to_string();
    assert_eq!(error, "no server of the cluster is running; start one with start_node");
    assert!(cluster.kill_node("n1").await.expect_err("dead").to_string().starts_with("node n1 is not running"));
    cluster.start_node("n1").await.expect("started again");
    cluster.get::<ConfigMap>(None, "good").await.expect("kept on disk");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn nothing_acknowledged_is_lost_when_the_leader_is_killed() {
    let cluster = Cluster::builder().nodes(3).start().await.expect("started");
    let mut changes = cluster.watch::<ConfigMap>("default").await.expect("watched");
    let mut told = BTreeSet::new();
    for round in 0..3 {
        let leader = cluster.leader().await.expect("a leader");
        // Cover writes in flight when the leader dies, and writes after that.
        let writes = async {
            for i in 0..10 {
                cluster.apply(&config_map(&format!("m{round}-{i}"), &[])).await.expect("applied");
            }
        };
        let (_, killed) = tokio::join!(writes, cluster.kill_node(&leader));
        killed.expect("killed");
        cluster.apply(&config_map(&format!("m{round}-after"), &[])).await.expect("written without it");
        assert_ne!(cluster.leader().await.expect("another"), leader);
        assert_eq!(cluster.nodes().iter().filter(|n| n.running).count(), 2);
        cluster.start_node(&leader).await.expect("started again");
    }
    let there = cluster.list::<ConfigMap>("default").await.expect("listed");
    let there: BTreeSet<String> = there.into_iter().filter(is_ours).filter_map(|map| map.metadata.name).collect();
    assert_eq!(there.len(), 33);
    while told != there {
        let WatchEvent::Added(map) = next(&mut changes).await else { panic!("each is told once, as new") };
        assert!(told.insert(map.metadata.name.expect("named")), "told twice");
    }
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn two_clusters_in_one_process_know_nothing_of_each_other() {
    // Start each cluster in its own task, as a program might.
    let start = || tokio::spawn(async { Cluster::builder().nodes(2).start().await.expect("started") });
    let (a, b) = tokio::join!(start(), start());
    let (a, b) = (a.expect("no panic"), b.expect("no panic"));
    a.apply(&config_map("mine", &[("of", "a")])).await.expect("applied");
    b.apply(&config_map("mine", &[("of", "b")])).await.expect("applied");
    let of = |map: ConfigMap| map.data.and_then(|mut data| data.remove("of"));
    assert_eq!(of(a.get(None, "mine").await.expect("there")).as_deref(), Some("a"));
    b.kill_node("n1").await.expect("killed");
    assert_eq!(of(a.get(None, "mine").await.expect("there")).as_deref(), Some("a"));
    let dirs = [a.dir().to_owned(), b.dir().to_owned()];
    let shut_down = tokio::spawn(async move {
        a.wait_for::<ConfigMap>(None, "mine", |_| true, WITHIN).await.expect("there");
        a.shutdown().await
    });
    shut_down.await.expect("no panic").expect("shut down");
    drop(b);
    assert_eq!(dirs.map(|dir| dir.exists()), [false, false], "temporary directories go with their clusters");
}

#[tokio::test]
async fn a_cluster_with_a_directory_is_resumed() {
    let dir = tempfile::tempdir().expect("tempdir");
    let builder = || Cluster::builder().nodes(3).dir(dir.path());
    let cluster = builder().start().await.expect("started");
    cluster.apply(&config_map("kept", &[])).await.expect("applied");
    let error = builder().start().await.expect_err("in use").to_string();
    assert!(error.contains("is running already; choose another directory"), "{error}");
    cluster.shutdown().await.expect("shut down");
    assert!(builder().nodes(2).start().await.is_err(), "it has three");
    let cluster = Cluster::builder().dir(dir.path()).start().await.expect("resumed");
    assert_eq!(cluster.nodes().len(), 3);
    cluster.get::<ConfigMap>(None, "kept").await.expect("still there");
    cluster.shutdown().await.expect("shut down");
}

/// A task that uses up its node's entire shutdown period.
async fn linger(_: TaskContext) -> Result<(), String> {
    std::future::pending().await
}

#[tokio::test]
async fn slow_shutdown_does_not_mark_nodes_lost() {
    let dir = tempfile::tempdir().expect("tempdir");
    let builder = || Cluster::builder().dir(dir.path()).task("linger", linger);
    let cluster = builder().nodes(2).start().await.expect("started");
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: kept}, \
               spec: {nodeName: n2, containers: [{name: c, image: task/linger}]}}";
    cluster.apply_yaml(pod).await.expect("applied");
    let runs = |pod: &Pod| container(pod).is_some_and(|c| c.ready);
    cluster.wait_for("default", "kept", runs, WITHIN).await.expect("it runs");
    cluster.shutdown().await.expect("shut down");
    let cluster = builder().start().await.expect("resumed");
    let pod = cluster.get::<Pod>("default", "kept").await.expect("nobody has given it up");
    assert_eq!(pod.metadata.deletion_timestamp, None);
}

#[tokio::test]
async fn standard_kubernetes_client_reaches_embedded_cluster() {
    let cluster = Cluster::builder().start().await.expect("started");
    cluster.apply(&config_map("seen", &[])).await.expect("applied");
    let client = cluster.client().await.expect("client");
    let api: phalanx::kube::Api<ConfigMap> = phalanx::kube::Api::namespaced(client.clone(), "default");
    assert_eq!(api.get("seen").await.expect("over HTTPS").metadata.name.as_deref(), Some("seen"));
    let secrets: phalanx::kube::Api<Secret> = phalanx::kube::Api::all(client);
    let secrets = secrets.list(&Default::default()).await.expect("listed").items;
    assert!(secrets.iter().all(|secret| secret.metadata.namespace.as_deref() == Some("kube-system")), "{secrets:?}");

    // Apply a CRD and a custom object in one manifest, then the object alone.
    let definition = "{apiVersion: apiextensions.k8s.io/v1, kind: CustomResourceDefinition, metadata: {name: pots.example.org}, \
                      spec: {group: example.org, scope: Namespaced, names: {plural: pots, singular: pot, kind: Pot}, \
                      versions: [{name: v1, served: true, storage: true, schema: {openAPIV3Schema: {type: object, \
                      properties: {size: {type: integer}, lid: {type: string}}}}}]}}";
    let pot = "{apiVersion: example.org/v1, kind: Pot, metadata: {name: a}, size: 3, lid: flat}";
    let applied = cluster.apply_yaml(&format!("{definition}\n---\n{pot}\n")).await.expect("applied");
    assert_eq!(applied.last().map(|pot| &pot["size"]), Some(&3.into()));
    let applied = cluster.apply_yaml(&pot.replace("3, lid: flat", "4")).await.expect("changed");
    assert_eq!((&applied[0]["size"], applied[0].get("lid")), (&4.into(), None), "what is no longer declared goes");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn pods_of_a_killed_node_move_and_their_tasks_die_with_it() {
    let (alive, count) =
        (std::sync::Arc::new(std::sync::atomic::AtomicI32::new(0)), std::sync::atomic::Ordering::SeqCst);
    let counter = alive.clone();
    struct Leaving(std::sync::Arc<std::sync::atomic::AtomicI32>);
    impl Drop for Leaving {
        fn drop(&mut self) {
            self.0.fetch_sub(1, std::sync::atomic::Ordering::SeqCst);
        }
    }
    let builder = Cluster::builder().nodes(4).task("serve", move |context: TaskContext| {
        counter.fetch_add(1, count);
        let leaving = Leaving(counter.clone());
        async move {
            let _leaving = leaving;
            serve(context).await
        }
    });
    let cluster = builder.start().await.expect("started");
    cluster.apply_yaml(&deployment("web", "serve", 8)).await.expect("applied");
    cluster.wait_for("default", "web", ready(8), WITHIN).await.expect("all Ready");
    let on = |pods: &[Pod], node: &str| {
        pods.iter().filter(|p| p.spec.as_ref().and_then(|s| s.node_name.as_deref()) == Some(node)).count()
    };
    let pods = cluster.select::<Pod>("default", "app=web").await.expect("listed");
    assert!(on(&pods, "n4") > 0, "spread over all nodes");
    let name = pods[0].metadata.name.clone().expect("named");
    // The pod is ready as soon as it runs, so its output may come later.
    let log = loop {
        let log = cluster.logs("default", &name, &LogOptions::default()).await.expect("its log");
        if !log.is_empty() {
            break log;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(log, format!("{name} serves\n"));

    let before = alive.load(count);
    cluster.kill_node("n4").await.expect("killed");
    assert!(alive.load(count) < before, "its tasks are gone when the call returns");
    let elsewhere = async {
        let mut watch = cluster.watch_selected::<Pod>("default", "app=web").await.expect("watched");
        loop {
            let pods = cluster.select::<Pod>("default", "app=web").await.expect("listed");
            let ready = |p: &&Pod| container(p).is_some_and(|c| c.ready) && p.metadata.deletion_timestamp.is_none();
            let serving: Vec<Pod> = pods.iter().filter(ready).cloned().collect();
            if serving.len() == 8 && on(&serving, "n4") == 0 {
                return;
            }
            watch.next().await;
        }
    };
    tokio::time::timeout(WITHIN, elsewhere).await.expect("replaced");
    cluster.start_node("n4").await.expect("started again");
    cluster.wait_for("default", "web", ready(8), WITHIN).await.expect("all Ready");
    cluster.shutdown().await.expect("shut down");
    assert_eq!(alive.load(count), 0, "no task outlives its cluster");
}

#[tokio::test]
async fn the_tasks_of_an_unplugged_node_are_silent_until_it_starts_again() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let echo = move |_: TaskContext| async move {
        let (mut from, mut to) = tokio::net::TcpStream::connect(address).await?.into_split();
        tokio::spawn(async move { tokio::io::copy(&mut from, &mut to).await }).await?.map(drop)
    };
    let cluster = Cluster::builder().nodes(3).servers(3).task("echo", echo).start().await.expect("started");
    cluster.apply_yaml(&deployment("echo", "echo", 1)).await.expect("applied");
    let accept = async || tokio::time::timeout(WITHIN, listener.accept()).await.expect("a task").expect("accepted").0;
    let mut original = accept().await;
    cluster.wait_for("default", "echo", ready(1), WITHIN).await.expect("Ready");
    let pod = cluster.list::<Pod>("default").await.expect("listed").remove(0);
    let node = pod.spec.and_then(|spec| spec.node_name).expect("scheduled");

    cluster.unplug_node(&node).await.expect("unplugged");
    original.write_u8(1).await.expect("sent");
    let _replacement = accept().await;
    assert_eq!(original.try_read(&mut [0]).expect_err("silent").kind(), std::io::ErrorKind::WouldBlock);
    assert!(matches!(cluster.unplug_node(&node).await, Err(ClusterError::NotRunning(_))));

    cluster.start_node(&node).await.expect("started again");
    let _closed = tokio::time::timeout(WITHIN, original.read_to_end(&mut Vec::new())).await.expect("dropped");
    cluster.unplug_node(&node).await.expect("unplugged");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn a_task_that_panics_is_restarted_and_counted() {
    let fragile = |context: TaskContext| async move {
        if context.restarts() == 0 {
            panic!("the first run is doomed");
        }
        serve(context).await
    };
    let cluster = Cluster::builder().task("fragile", fragile).start().await.expect("started");
    let pod = "{apiVersion: v1, kind: Pod, metadata: {name: p}, spec: {containers: [{name: c, image: task/fragile}]}}";
    cluster.apply_yaml(pod).await.expect("applied");
    let restarted = |pod: &Pod| container(pod).is_some_and(|c| c.ready && c.restart_count == 1);
    let pod: Pod = cluster.wait_for(None, "p", restarted, WITHIN).await.expect("restarted");
    let last = container(&pod).and_then(|c| c.last_state.as_ref()?.terminated.clone()).expect("a last state");
    assert_eq!((last.exit_code, last.message.as_deref()), (101, Some("panicked: the first run is doomed")));
    let previous = LogOptions { previous: true, ..LogOptions::default() };
    let log = cluster.logs(None, "p", &previous).await.expect("the log of the first run");
    assert!(log.contains("panicked: the first run is doomed"), "{log}");
    let tree = cluster.tree();
    let actors = &tree["n1"];
    assert!(actors.iter().any(|a| a.path.starts_with("agent/pods/default_p/")), "its actors are in the tree");
    cluster.delete::<Pod>(None, "p").await.expect("deleted");
    cluster.wait_gone::<Pod>(None, "p", WITHIN).await.expect("gone");
    cluster.shutdown().await.expect("shut down");
}

async fn a_watch_leaves_a_server_that_is_cut_off() {
    let cluster = Cluster::builder().nodes(3).start().await.expect("started");
    let mut changes = cluster.watch::<ConfigMap>("default").await.expect("watched");
    // Partition each server once, since the watch may have started at any of them.
    for node in ["n1", "n2", "n3"] {
        cluster.partition_node(node).expect("cut");
        cluster.apply(&config_map(node, &[])).await.expect("the others are a majority");
        assert!(
            matches!(next(&mut changes).await, WatchEvent::Added(map) if map.metadata.name.as_deref() == Some(node))
        );
        cluster.heal_node(node).expect("healed");
        // Wait for recovery before the next partition: the quorum is two of three.
        cluster.wait_for::<Node>(None, node, is_ready, WITHIN).await.expect("back");
    }
    cluster.shutdown().await.expect("shut down");
}

/// Drops the cluster without a shutdown, in a single-threaded runtime, with a watch still open. Runs in a separate
/// process so that threads and files can be counted.
#[tokio::test]
async fn a_dropped_cluster_leaves_no_thread_and_no_file_behind() {
    const ALONE: &str = "PHALANX_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let mut alone = std::process::Command::new(std::env::current_exe().expect("this test"));
        alone.args(["--exact", "embedded::a_dropped_cluster_leaves_no_thread_and_no_file_behind"]).env(ALONE, "1");
        let output = alone.output().expect("run");
        let stdout = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && stdout.contains("1 passed"), "{stdout}");
        return;
    }
    let count = |of: &str| std::fs::read_dir(format!("/proc/self/{of}")).expect("readable").count();
    let before = (count("task"), count("fd"));
    let cluster = Cluster::builder().nodes(3).task("serve", serve).start().await.expect("started");
    cluster.apply_yaml(&deployment("web", "serve", 3)).await.expect("applied");
    cluster.wait_for("default", "web", ready(3), WITHIN).await.expect("all Ready");
    let dir = cluster.dir().to_owned();
    let mut watch = cluster.watch::<ConfigMap>(None).await.expect("watched");
    assert!(count("task") > before.0 + 9);
    drop(cluster);
    assert!(!dir.exists());
    let rest = async { while watch.next().await.is_some() {} };
    tokio::time::timeout(WITHIN, rest).await.expect("the watch ends");
    drop(watch);
    let released = || {
        let now = (count("task"), count("fd"));
        if now.0 <= before.0 && now.1 <= before.1 { Ok(()) } else { Err(format!("{before:?} became {now:?}")) }
    };
    POLLER.until("its threads and files are released", released).await;
}

/// Keep a name that sorts early: this test mostly waits, and should overlap with the others.
#[tokio::test]
async fn a_cluster_without_a_majority_refuses_in_time_and_recovers() {
    let cluster = Cluster::builder().nodes(3).start().await.expect("started");
    cluster.apply(&config_map("kept", &[])).await.expect("applied");
    cluster.kill_node("n1").await.expect("killed");
    cluster.kill_node("n2").await.expect("killed");
    let refused = async {
        let error = cluster.apply(&config_map("lost", &[])).await.expect_err("one of three").to_string();
        assert!(error.starts_with("the cluster did not complete the request within 10 s: "), "{error}");
    };
    // This check mostly waits, so run another one concurrently.
    tokio::join!(refused, a_watch_leaves_a_server_that_is_cut_off());
    cluster.start_node("n2").await.expect("started again");
    cluster.get::<ConfigMap>(None, "kept").await.expect("kept");
    cluster.apply(&config_map("new", &[])).await.expect("two of three");
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn processes_die_with_their_node_and_with_their_cluster() {
    let phalanx = env!("CARGO_BIN_EXE_phalanx");
    let cluster = Cluster::builder().processes(phalanx).start().await.expect("started");
    // Kubernetes expands `$$` to `$`.
    let pid_of = async |name: &str| {
        let pod = format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{runtimeClassName: process, \
             containers: [{{name: c, image: none, command: [sh, -c, 'echo $$$$; exec sleep 1000']}}]}}}}"
        );
        cluster.apply_yaml(&pod).await.expect("applied");
        let running = |pod: &Pod| container(pod).is_some_and(|c| c.ready);
        cluster.wait_for::<Pod>(None, name, running, WITHIN).await.expect("running");
        loop {
            let log = cluster.logs(None, name, &LogOptions::default()).await.expect("its log");
            if let Some((pid, _)) = log.split_once('\n') {
                return pid.to_owned();
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    };
    // A zombie has an empty command line.
    let exists = |pid: &str| std::fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| !line.is_empty());
    let first = pid_of("first").await;
    assert!(exists(&first));
    cluster.kill_node("n1").await.expect("killed");
    assert!(!exists(&first), "it died with its node");
    cluster.start_node("n1").await.expect("started again");
    let second = pid_of("second").await;
    assert!(exists(&second));
    cluster.shutdown().await.expect("shut down");
    assert!(!exists(&second), "it ended with its cluster");
}

/// A node runs the current executable as the shim of each container. If its `main` does not handle that, each shim
/// would start another cluster, recursively.
#[tokio::test]
async fn program_started_as_shim_refuses_to_start_cluster() {
    const ALONE: &str = "PHALANX_TEST_ALONE";
    if std::env::var_os(ALONE).is_none() {
        let dir = tempfile::tempdir().expect("tempdir");
        std::fs::write(dir.path().join(SHIM_ERROR_FILE), "").expect("written");
        let mut program = std::process::Command::new(std::env::current_exe().expect("this test"));
        program.arg(SHIM_COMMAND).arg(dir.path()).env(ALONE, "1");
        let name = "embedded::program_started_as_shim_refuses_to_start_cluster";
        let output = program.args(["--exact", name]).output().expect("run");
        let said = String::from_utf8_lossy(&output.stdout);
        assert!(output.status.success() && said.contains("1 passed"), "{said}");
        return;
    }
    let error = Cluster::builder().start().await.expect_err("refused").to_string();
    assert!(error.ends_with("call phalanx::runtime::shim::run_shim_if_invoked() at the start of `main`"), "{error}");
}

#[tokio::test]
async fn runtime_class_selects_runtime_by_handler() {
    let cluster = Cluster::builder().processes(env!("CARGO_BIN_EXE_phalanx")).start().await.expect("started");
    let class = |name: &str, handler: &str| {
        format!(
            "{{apiVersion: node.k8s.io/v1, kind: RuntimeClass, metadata: {{name: {name}}}, handler: {handler}}}\n---\n"
        )
    };
    let pod = |name: &str, class: &str, node: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{runtimeClassName: {class}, {node} \
             containers: [{{name: c, image: none, command: [sleep, '1000']}}]}}}}\n---\n"
        )
    };
    let manifest = [
        class("fast", "process"),
        class("vm", "kata"),
        pod("fast", "fast", ""),
        pod("nowhere", "vm", ""),
        pod("forced", "vm", "nodeName: n1,"),
    ];
    cluster.apply_yaml(&manifest.concat()).await.expect("applied");
    let running = |pod: &Pod| container(pod).is_some_and(|c| c.ready);
    let fast = cluster.wait_for::<Pod>(None, "fast", running, WITHIN).await.expect("running");
    let id = container(&fast).and_then(|c| c.container_id.clone()).expect("an id");
    assert!(id.starts_with("process://"), "{id}");
    // No node has this handler. As in Kubernetes, the pods are still scheduled, and the node reports the missing
    // runtime.
    for pod in ["nowhere", "forced"] {
        let mut events = cluster.watch::<Event>(None).await.expect("watched");
        loop {
            let event = next(&mut events).await.into_existing().expect("an event");
            let reason = event.reason.as_deref();
            if event.involved_object.name.as_deref() == Some(pod) && reason == Some("FailedCreatePodSandBox") {
                let says = event.message.as_deref().unwrap_or_default();
                assert!(says.contains("no runtime for \"kata\" is configured on node"), "{event:?}");
                break;
            }
        }
    }
    cluster.shutdown().await.expect("shut down");
}

#[tokio::test]
async fn custom_scheduler_function_places_pods() {
    let builder = Cluster::builder().nodes(2).task("serve", serve);
    let second = |offer: &phalanx::Candidate<'_>| (offer.node() == "n2").then_some(100);
    let cluster = builder.scheduler("second", second).start().await.expect("started");
    let pod = |name: &str, scheduler: &str| {
        format!(
            "{{apiVersion: v1, kind: Pod, metadata: {{name: {name}}}, spec: {{schedulerName: {scheduler}, \
             containers: [{{name: c, image: task/serve}}]}}}}\n---\n"
        )
    };
    let manifest = [pod("a", "second"), pod("b", "second"), pod("later", "packing")];
    cluster.apply_yaml(&manifest.concat()).await.expect("applied");
    let node = |pod: &Pod| pod.spec.as_ref().and_then(|spec| spec.node_name.clone());
    for name in ["a", "b"] {
        let placed = cluster.wait_for::<Pod>(None, name, |pod| node(pod).is_some(), WITHIN).await.expect("placed");
        assert_eq!(node(&placed).as_deref(), Some("n2"));
    }
    // This pod stays unscheduled until its scheduler profile exists.
    let later = cluster.get::<Pod>(None, "later").await.expect("read");
    assert_eq!(node(&later), None);
    let profiles = "{apiVersion: v1, kind: ConfigMap, metadata: {name: scheduler-profiles, namespace: kube-system}, \
                    data: {config.yaml: 'profiles: [{schedulerName: packing}]'}}";
    cluster.apply_yaml(profiles).await.expect("applied");
    cluster.wait_for::<Pod>(None, "later", |pod| node(pod).is_some(), WITHIN).await.expect("placed");
    cluster.shutdown().await.expect("shut down");
}
