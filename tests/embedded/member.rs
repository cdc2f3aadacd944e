//! Tests `Member`: discovery, joining, the right to take part in actors, and graceful shutdown.

use std::net::{TcpListener, UdpSocket};
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use phalanx::actors::CallError;
use phalanx::k8s_openapi::api::core::v1::{Node, Pod};
use phalanx::kube::Api;
use phalanx::kube::api::{ListParams, Patch, PatchParams};
use phalanx::{App, Health, Member, MemberBuilder, MemberError, Role, TaskDeployment};
use tempfile::TempDir;

use super::member_app::{Counter, Raise, counters, raise};
use super::{WITHIN, serve};

pub const SECRET: &str = "0123456789abcdef";
/// The start timeout of a member that must not start.
const BRIEFLY: Duration = Duration::from_secs(2);

/// The directories and sorted addresses of a cluster's peers.
pub struct Peers {
    pub dir: TempDir,
    pub addresses: Vec<String>,
}

impl Peers {
    pub fn new(count: usize) -> Self {
        let listeners = std::iter::repeat_with(|| TcpListener::bind("127.0.0.1:0").expect("a port"));
        let free = listeners.filter(|tcp| tcp.local_addr().and_then(UdpSocket::bind).is_ok());
        let reserved: Vec<TcpListener> = free.take(count).collect();
        let mut addresses: Vec<_> = reserved.iter().map(|tcp| tcp.local_addr().expect("bound").to_string()).collect();
        addresses.sort();
        Self { dir: tempfile::tempdir().expect("tempdir"), addresses }
    }

    /// A member that knows neither the peers nor the secret.
    pub fn unlisted(&self, name: &str) -> MemberBuilder {
        let builder = Member::builder().name(name).dir(self.dir.path().join(name));
        builder.listen("127.0.0.1:0").api("127.0.0.1:0").start_timeout(WITHIN)
    }

    pub fn listed(&self, index: usize) -> MemberBuilder {
        self.unlisted(&format!("m{index}")).listen(&self.addresses[index]).peers(&self.addresses).secret(SECRET)
    }

    /// Starts all peers, the founder last, and returns them in the order of the list.
    pub async fn start(&self, app: &App) -> Vec<Member> {
        let starts = (0..self.addresses.len()).rev().map(|index| self.listed(index).app(app.clone()).start());
        try_join_all(starts).await.expect("started").into_iter().rev().collect()
    }
}

#[track_caller]
pub fn eventually(what: &str, check: impl AsyncFnMut() -> bool) -> impl Future<Output = ()> {
    super::POLLER.until_async(what, check)
}

#[tokio::test(flavor = "multi_thread")]
async fn peers_form_one_cluster_and_a_wiped_founder_does_not_found_another() {
    let peers = Peers::new(3);
    let mut members = peers.start(&App::new()).await;
    for member in &members {
        eventually("it knows all", async || member.members().borrow().len() == 3).await;
    }
    members.remove(0).shutdown().await.expect("shut down");
    std::fs::remove_dir_all(peers.dir.path().join("m0")).expect("wiped");
    let wiped = peers.listed(0).name("m0-new").start().await.expect("joins");
    assert!(wiped.members().borrow().iter().any(|member| member.name == "m1"), "it is in the same cluster");

    // Without any running peer, it waits.
    drop(members);
    let mut health = wiped.health();
    let lost = tokio::time::timeout(WITHIN, health.wait_for(|health| *health == Health::NoQuorum)).await.is_ok();
    assert!(lost);
    drop(wiped);
    let error = peers.listed(0).dir(peers.dir.path().join("empty")).start_timeout(BRIEFLY).start().await;
    assert!(matches!(error, Err(MemberError::TimedOut { .. })), "{error:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn two_members_cannot_share_a_directory() {
    let peers = Peers::new(0);
    let (one, other) = tokio::join!(peers.unlisted("twin").start(), peers.unlisted("twin").start());
    let ((Ok(member), Err(error)) | (Err(error), Ok(member))) = (one, other) else { panic!("exactly one starts") };
    assert!(error.to_string().contains("another member is using it"), "{error}");
    member.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_secret_is_named_in_the_error() {
    let peers = Peers::new(2);
    let other = peers.listed(1).secret("fedcba9876543210").start();
    let error = tokio::select! {
        started = other => panic!("{started:?}"),
        started = peers.listed(0).start_timeout(BRIEFLY).start() => started.expect_err("no cluster").to_string(),
    };
    assert!(error.contains(&peers.addresses[1]) && error.contains("different secret"), "{error}");
}

#[tokio::test(flavor = "multi_thread")]
async fn an_agent_takes_part_in_actors_only_with_the_secret_or_the_label() {
    let peers = Peers::new(1);
    let server = peers.start(&counters()).await.remove(0);
    let agent = |name: &str| peers.unlisted(name).role(Role::Agent).app(counters());
    let counter = |member: &Member| member.actors().sharded::<Counter>("counter", "a");

    let trusted = agent("trusted").peers(&peers.addresses).secret(SECRET).start().await.expect("joins");
    assert_eq!(raise(&counter(&trusted), 3).await.0, 3);
    assert!(matches!(trusted.kubeconfig(), Err(MemberError::NotServer(_))));

    let token = server.create_token(Role::Agent).await.expect("a token");
    let guest = agent("guest").join(token).start().await.expect("joins");
    let refused = counter(&guest).ask(Raise(4)).await;
    assert!(matches!(refused, Err(CallError::Forbidden { .. })), "{refused:?}");
    let label = serde_json::json!({"metadata": {"labels": {"node-restriction.kubernetes.io/phalanx-actors": "true"}}});
    let nodes = Api::<Node>::all(server.client().await.expect("a client"));
    nodes.patch("guest", &PatchParams::default(), &Patch::Merge(label)).await.expect("labeled");
    eventually("it may call", async || counter(&guest).ask(Raise(0)).await.is_ok_and(|(value, _)| value == 3)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shutdown_moves_tasks_and_entities_and_the_next_start_takes_them_again() {
    let app = counters().task("web", serve).deployment(TaskDeployment::new("web"));
    let peers = Peers::new(3);
    let mut members = peers.start(&app).await;
    let running_on = async |member: &Member| {
        let pods = Api::<Pod>::default_namespaced(member.client().await.expect("a client"));
        let pods = pods.list(&ListParams::default().fields("status.phase=Running")).await.ok()?;
        pods.items.into_iter().next()?.spec?.node_name
    };
    eventually("the pod runs", async || running_on(&members[0]).await.is_some()).await;
    let node = running_on(&members[0]).await.expect("a node");
    let index = members.iter().position(|member| member.name() == node).expect("a member");
    let leaving = members.remove(index);
    let hosts = |member: &Member| member.actors().shards().iter().any(|shard| shard.node == node);
    eventually("it has shards", async || hosts(&leaving)).await;
    for key in 0..20 {
        raise(&leaving.actors().sharded("counter", key), key).await;
    }

    leaving.drain().await;
    for key in 0..20 {
        let (value, host) = leaving.actors().sharded::<Counter>("counter", key).ask(Raise(0)).await.expect("answered");
        assert!(value == key && host != node, "{value} on {host}");
    }
    let pods = Api::<Pod>::default_namespaced(leaving.client().await.expect("a client"));
    let stopped = ListParams::default().fields("status.phase=Failed");
    eventually("its pod is deleted", async || pods.list(&stopped).await.is_ok_and(|all| all.items.is_empty())).await;
    leaving.shutdown().await.expect("shut down");
    eventually("the pod has moved", async || running_on(&members[0]).await.is_some_and(|on| on != node)).await;

    members.push(peers.listed(index).app(app).start().await.expect("restarted"));
    eventually("it has shards again", async || hosts(&members[0])).await;
    for stopped in join_all(members.into_iter().map(Member::shutdown)).await {
        stopped.expect("shut down");
    }
}

#[tokio::test]
async fn a_member_runs_on_a_single_thread_and_leaves_no_task_when_dropped() {
    let peers = Peers::new(1);
    let member = peers.start(&counters().task("web", serve).deployment(TaskDeployment::new("web"))).await.remove(0);
    assert_eq!(*member.health().borrow(), Health::Healthy);
    assert_eq!(raise(&member.actors().singleton("total"), 1).await.0, 1);
    drop(member);
    let metrics = tokio::runtime::Handle::current().metrics();
    eventually("all tasks have ended", async || metrics.num_alive_tasks() == 0).await;
}
