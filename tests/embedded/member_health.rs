//! Tests what a member's health and readiness say about a second cluster, and about work that keeps failing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use futures::future::try_join_all;
use phalanx::actors::{Actor, ChildSpec, Ctx, Exit, Strategy, SupervisorSpec};
use phalanx::{App, Cluster, Health, Member, MemberError, Role};
use phalanx_local::admin::{self, AdminRequest};
use phalanx_local::layout::NodeDir;

use super::member::{Peers, eventually};
use super::member_app::{counters, raise};

/// Fails to start while the flag is set.
#[derive(Clone, Default)]
struct Fragile(Arc<AtomicBool>);

phalanx::remote_actor!(Fragile {});

impl Actor for Fragile {
    fn started(&mut self, _: &mut Ctx<Self>) -> Result<(), Exit> {
        if self.0.load(Ordering::SeqCst) { Err(Exit::Error("private".into())) } else { Ok(()) }
    }
}

fn pool(fragile: &Fragile) -> SupervisorSpec {
    let fragile = fragile.clone();
    SupervisorSpec::new("pool", Strategy::OneForOne).child(ChildSpec::actor("worker", move || fragile.clone()))
}

/// Waits until the member is degraded with all these words, and has this readiness.
async fn until_degraded(member: &Member, words: &[&str], is_ready: bool) {
    let names =
        |health: &Health| matches!(health, Health::Degraded(why) if words.iter().all(|word| why.contains(word)));
    let check = async || names(&member.health().borrow()) && *member.readiness().borrow() == is_ready;
    eventually(&format!("{} names {words:?}", member.name()), check).await;
}

async fn until_healthy(member: &Member) {
    eventually("it is healthy", async || *member.health().borrow() == Health::Healthy).await;
    assert!(*member.readiness().borrow());
}

/// Lets the member at `index` found a cluster of its own, and stops it.
async fn run_alone(peers: &Peers, index: usize) {
    let member = peers.unlisted(&format!("m{index}")).start().await.expect("started");
    until_healthy(&member).await;
    member.shutdown().await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn only_a_new_member_is_refused_for_listening_without_peers() {
    let peers = Peers::new(1);
    let listening = || peers.unlisted("m0").listen(&peers.addresses[0]);
    let error = listening().start().await.expect_err("it would found a cluster");
    assert!(matches!(&error, MemberError::Invalid(why) if why.contains("`peers`")), "{error}");

    run_alone(&peers, 0).await;
    let first = listening().start().await.expect("it has its cluster");
    let token = first.create_token(Role::Agent).await.expect("a token");
    let second = peers.unlisted("second").role(Role::Agent).join(token).start().await.expect("joins");
    until_healthy(&first).await;
    until_healthy(&second).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn members_that_once_ran_alone_name_each_other_until_they_are_one_cluster() {
    let peers = Peers::new(2);
    run_alone(&peers, 0).await;
    run_alone(&peers, 1).await;

    let first = peers.listed(0).app(counters()).start().await.expect("it starts while its peer is down");
    until_healthy(&first).await;
    raise(&first.actors().singleton("total"), 7).await;

    let second = peers.listed(1).start().await.expect("it starts, so that its data can be saved");
    assert!(matches!(*second.health().borrow(), Health::Degraded(_)), "it is never healthy");
    until_degraded(&first, &["m1 at", &peers.addresses[1]], false).await;
    until_degraded(&second, &["m0 at", &peers.addresses[0]], false).await;

    second.shutdown().await.expect("shut down");
    let second = peers.listed(1).dir(peers.dir.path().join("new")).start().await.expect("joins");
    until_healthy(&first).await;
    until_healthy(&second).await;
    assert_eq!(raise(&second.actors().singleton("total"), 0).await.0, 7);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stray_that_lists_a_cluster_does_not_take_it_out_of_service() {
    let peers = Peers::new(2);
    run_alone(&peers, 1).await;

    let only_first = &peers.addresses[..1];
    let first = peers.listed(0).peers(only_first).start().await.expect("started");
    let stray = peers.listed(1).peers(only_first).start().await.expect("started");
    until_degraded(&stray, &["m0 at"], false).await;
    until_degraded(&first, &["m1 at"], true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_peer_without_the_secret_does_not_affect_health() {
    let peers = Peers::new(2);
    run_alone(&peers, 0).await;
    run_alone(&peers, 1).await;

    // The second asks the first before its start returns.
    let first = peers.listed(0).start().await.expect("started");
    let second = peers.listed(1).secret("fedcba9876543210").start().await.expect("started");
    for member in [&first, &second] {
        assert_eq!(*member.health().borrow(), Health::Healthy);
    }
    try_join_all([first, second].map(Member::shutdown)).await.expect("shut down");
}

#[tokio::test(flavor = "multi_thread")]
async fn failing_work_degrades_a_member_that_stays_ready_and_recovers() {
    let fragile = Fragile(Arc::new(true.into()));
    let singleton = fragile.clone();
    let app = counters().supervise(pool(&fragile)).singleton("mailer", move |_| singleton.clone());
    let peers = Peers::new(0);
    let member = peers.unlisted("m0").app(app).start().await.expect("it starts although its tree does not");

    until_degraded(&member, &["the tree pool", "the singleton mailer", "private"], true).await;
    assert_eq!(raise(&member.actors().singleton("total"), 1).await.0, 1);
    let tree =
        async || admin::call(&NodeDir(member.dir().to_owned()), &AdminRequest::Tree).await.expect("a tree").to_string();
    let failing = tree().await;
    assert!(failing.contains("\"actors/trees/pool\"") && !failing.contains("private"), "{failing}");

    fragile.0.store(false, Ordering::SeqCst);
    until_healthy(&member).await;
    assert!(tree().await.contains("\"actors/trees/pool/worker\""));

    let (system, readiness) = (member.actors().system().expect("it has a tree"), member.readiness());
    let worker = system.whereis("pool/worker").expect("it runs");
    member.shutdown().await.expect("shut down");
    assert_eq!((worker.exit(), *readiness.borrow()), (Some(Exit::Shutdown), false));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_tree_runs_on_each_node_of_a_cluster_and_ends_with_it() {
    let app = App::new().supervise_with_actors(|_| pool(&Fragile::default()));
    let cluster = Cluster::builder().nodes(2).app(app).start().await.expect("started");
    let worker = |node: &str| cluster.actors(node).expect("a node").system()?.whereis("pool/worker");
    eventually("both run it", async || worker("n1").is_some() && worker("n2").is_some()).await;

    let killed = worker("n2").expect("it runs");
    cluster.kill_node("n2").await.expect("killed");
    eventually("it has ended", async || !killed.is_alive()).await;
    cluster.start_node("n2").await.expect("started");
    eventually("it runs again", async || worker("n2").is_some()).await;
    cluster.shutdown().await.expect("shut down");
}
