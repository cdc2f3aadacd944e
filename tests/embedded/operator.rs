//! Tests listing and repairing the work of entities, through the library and the command line, and who may do that.

use std::collections::BTreeMap;

use phalanx::entities::{
    BoxError, Context, Declined, Entity, EntityOptions, Handle, PendingFilter, PendingWork, Repair,
};
use phalanx::{App, BackupFile, Cluster, Member, Operator, OperatorError, Role};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::actors_admin::{request, run};
use super::member::{Peers, SECRET, eventually};

const SENDER: &str = "private a+b&id=0#'\u{1b}[2J";
const NOTE: &str = "confidential";

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct Purse {
    cents: i64,
    is_open: bool,
    notes: BTreeMap<u32, (u128, f32, String)>,
}

/// Pays 100 cents to this key.
#[derive(Serialize, Deserialize)]
struct Pay(String);

/// Fails unless the purse is open.
#[derive(Serialize, Deserialize)]
struct Credit;

#[derive(Serialize, Deserialize)]
struct Close;

phalanx::handles!(Purse { Pay, Credit, Close });

impl Entity for Purse {
    const NAME: &'static str = "purse";

    async fn declined(&mut self, _: Declined, _: &mut Context) -> Result<(), BoxError> {
        self.cents += 100;
        Ok(())
    }
}

impl Handle<Pay> for Purse {
    type Reply = ();

    async fn handle(&mut self, Pay(to): Pay, ctx: &mut Context) {
        self.cents -= 100;
        self.notes.insert(7, (u128::MAX, 0.1, NOTE.to_owned()));
        ctx.send::<Purse>(&to, Credit);
    }
}

impl Handle<Credit> for Purse {
    type Reply = Result<(), String>;

    async fn handle(&mut self, _: Credit, _: &mut Context) -> Self::Reply {
        self.cents += 100;
        if self.is_open { Ok(()) } else { Err("private\u{9b}\nerror".to_owned()) }
    }
}

impl Handle<Close> for Purse {
    type Reply = ();

    async fn handle(&mut self, _: Close, ctx: &mut Context) {
        ctx.delete();
    }
}

fn app() -> App {
    App::new().entity_with::<Purse>(EntityOptions::default().shards(2))
}

/// Binds each user to the role of the same name.
fn roles() -> String {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let object = |kind: &str, name: &str, rest: String| {
        format!("{{apiVersion: {GROUP}/v1, kind: {kind}, metadata: {{name: {name}}}, {rest}}}\n---\n")
    };

    let mut manifest = String::new();
    for (user, verbs) in
        [("reader", "get, post"), ("inspector", "inspect"), ("blind", "repair"), ("ada", "inspect, repair")]
    {
        let objects = "{verbs: [get, list], apiGroups: ['*'], resources: ['*']}";
        manifest +=
            &object("ClusterRole", user, format!("rules: [{objects}, {{verbs: [{verbs}], nonResourceURLs: ['*']}}]"));
    }
    for user in ["reader", "inspector", "blind", "ada", "view", "edit"] {
        let named = |kind: &str| format!("{{apiGroup: {GROUP}, kind: {kind}, name: {user}}}");
        let binding = format!("roleRef: {}, subjects: [{}]", named("ClusterRole"), named("User"));
        manifest += &object("ClusterRoleBinding", user, binding);
    }
    manifest
}

async fn pending(operator: &Operator, filter: PendingFilter) -> Vec<PendingWork> {
    operator.pending(&filter, None).await.expect("listed").items
}

async fn purse(operator: &Operator, key: &str) -> Purse {
    operator.state("purse", key).await.expect("read").decode().expect("decoded")
}

/// Pays a closed purse, and returns the send once it has failed.
async fn failing_payment(member: &Member, from: &str, to: &str) -> PendingWork {
    member.actors().get::<Purse>(from).ask(Pay(to.to_owned())).await.expect("paid");

    let failing = async || pending(&member.operator(), PendingFilter::default().key(from).failing()).await;
    eventually("the send fails", async || !failing().await.is_empty()).await;
    failing().await.remove(0)
}

async fn settled(operator: &Operator) {
    eventually("all sends end", async || pending(operator, PendingFilter::default()).await.is_empty()).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn repairs_are_authorized_and_audited() {
    let peers = Peers::new(1);
    let dir = peers.dir.path().join("m0");
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, \
                  rules: [{level: RequestResponse, nonResourceURLs: ['/phalanx/v1/actor-state*']}]}";
    std::fs::create_dir(&dir).expect("created");
    std::fs::write(dir.join("audit-policy.yaml"), policy).expect("written");

    let server = peers.start(&app().manifest(roles())).await.remove(0);
    let ada = server.operator().impersonate("ada");
    let work = failing_payment(&server, SENDER, "private-receiver").await;
    let read = ada.state("purse", SENDER).await.expect("read");

    let is_forbidden = |result: Result<(), OperatorError>| matches!(result, Err(OperatorError::Forbidden(_)));
    for user in ["outsider", "view", "edit", "reader", "blind", "inspector"] {
        let operator = server.operator().impersonate(user);
        for filter in [PendingFilter::default(), PendingFilter::default().name("purse")] {
            assert_eq!(is_forbidden(operator.pending(&filter, None).await.map(drop)), user != "inspector", "{user}");
        }
        for repair in [Repair::Retry, Repair::Discard, Repair::ForceDiscard] {
            assert!(is_forbidden(operator.repair("purse", SENDER, work.id, repair).await), "{user}");
        }
        assert!(is_forbidden(operator.replace(&read, &Purse::default()).await), "{user}");
        assert!(is_forbidden(operator.backup(&BackupFile::new(dir.join("copy"))).await), "{user}");
        assert!(is_forbidden(operator.metrics().await.map(drop)), "{user}");
    }
    assert!(server.operator().impersonate("").state("purse", SENDER).await.is_err());

    let why = run(&server, &["why", "--as", "reader"]).await.expect("explained");
    assert!(why.contains("purse has 1 failing send") && !why.contains("private"), "{why}");
    let why = run(&server, &["why", "--as", "view"]).await.expect("explained");
    assert!(!why.contains("No problems found") && !why.contains("private"), "{why}");

    let client = server.client().await.expect("a client");
    let path = format!("/phalanx/v1/actor-state/purse?key={}", phalanx_sys::percent::encode(SENDER));
    let discard = format!("{path}&action=discard&id={}", work.id);
    for invalid in [format!("{discard}&dryRun=All"), format!("{discard}x"), format!("{path}&action=replace"), path] {
        assert_eq!(request(&client, None, "POST", &invalid).await, Err(400), "{invalid}");
    }

    ada.replace(&read, &Purse { cents: 5, ..read.decode().expect("decoded") }).await.expect("replaced");
    assert!(matches!(ada.replace(&read, &Purse::default()).await, Err(OperatorError::Changed(_))));
    let read = ada.state("purse", SENDER).await.expect("read");
    assert!(matches!(ada.replace(&read, &NOTE).await, Err(OperatorError::Invalid(_))));

    ada.repair("purse", SENDER, work.id, Repair::Discard).await.expect("discarded");
    settled(&ada).await;
    assert_eq!(purse(&ada, SENDER).await.cents, 105);
    assert!(matches!(ada.repair("purse", SENDER, work.id, Repair::Retry).await, Err(OperatorError::NotFound(_))));

    eventually("repairs and refusals are audited", async || {
        let log = std::fs::read_to_string(dir.join("audit.log")).expect("a log");
        assert!(!log.contains(NOTE) && !log.contains("messagePack"), "{log}");

        let events: Vec<Value> = log.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
        [("ada", "allow"), ("inspector", "forbid")].iter().all(|(user, decision)| {
            events.iter().any(|event| {
                event["verb"] == "repair"
                    && event["requestURI"] == discard
                    && event["impersonatedUser"]["username"] == *user
                    && event["annotations"]["authorization.k8s.io/decision"] == *decision
            })
        })
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_command_line_shows_and_repairs_stuck_work() {
    let peers = Peers::new(1);
    let server = peers.start(&app()).await.remove(0);
    let operator = server.operator();
    let lost = failing_payment(&server, "bob", "nobody").await.id.to_string();
    let late = failing_payment(&server, SENDER, "bob").await.id.to_string();
    server.actors().get::<Purse>(SENDER).ask(Close).await.expect("deleted");

    let quoted = json!(SENDER).to_string();
    let commands: [&[&str]; 3] =
        [&["why"], &["actors", "pending", "--message", "Credit"], &["actors", "show", "purse", &quoted, "--quoted"]];
    for command in commands {
        let text = run(&server, command).await.expect("shown");
        assert!(text.contains("Credit") && text.contains("bob") && text.contains("private a+b"), "{text}");
        assert!(!text.contains(['\u{1b}', '\u{9b}']) && !text.contains("\nerror"), "{text:?}");
    }
    assert_eq!(run(&server, &["actors", "pending", "--message", "Pay"]).await.as_deref(), Ok(""));

    let discard = ["actors", "discard", "purse", "bob", &lost, "--force", "--yes"];
    assert!(run(&server, &discard[..6]).await.expect_err("no terminal").contains("confirm with --yes"));
    run(&server, &discard).await.expect("dropped");

    let before = purse(&operator, "bob").await;
    let shown = run(&server, &["actors", "show", "purse", "bob"]).await.expect("shown");
    let file = peers.dir.path().join("bob.yaml");
    std::fs::write(&file, shown.replace("false", "true")).expect("written");

    let replace = ["actors", "replace", "purse", "bob", "-f", file.to_str().expect("UTF-8"), "--yes"];
    assert!(run(&server, &replace[..6]).await.expect_err("no terminal").contains("state.is_open: false -> true"));
    let retry = ["actors", "retry", "purse", &quoted, &late, "--quoted"];
    run(&server, &retry).await.expect("retried");
    run(&server, &replace).await.expect("replaced");
    assert!(run(&server, &replace).await.expect_err("outdated").contains("has changed since"));

    // This ends the backoff, unless the send has arrived already.
    let _ = run(&server, &retry).await;
    settled(&operator).await;
    assert_eq!(purse(&operator, "bob").await, Purse { cents: 0, is_open: true, ..before });
}

#[tokio::test(flavor = "multi_thread")]
async fn a_program_gets_metrics_and_restores_its_own_backup() {
    let peers = Peers::new(1);
    let server = peers.start(&app()).await.remove(0);
    let operator = server.operator();
    let work = failing_payment(&server, SENDER, "bob").await;
    let metrics = operator.metrics().await.expect("metrics");
    assert!(metrics.contains("\nphalanx_app_failing_sends{name=\"purse\"") && !metrics.contains("private"));

    let file = BackupFile::new(peers.dir.path().join("backup")).passphrase("hush\n");
    operator.backup(&file).await.expect("written");
    let other = operator.backup(&BackupFile::new(server.dir().join("node.json")).passphrase("hush")).await;
    assert!(matches!(other, Err(OperatorError::Backup(_))), "{other:?}");
    let plain = peers.dir.path().join("plain");
    let refused = operator.backup(&BackupFile::new(&plain)).await;
    assert!(matches!(refused, Err(OperatorError::Invalid(_))) && !plain.exists(), "{refused:?}");
    assert!(file.restore(server.dir(), "m0").await.is_err());

    let agent = peers.unlisted("agent").role(Role::Agent).peers(&peers.addresses).secret(SECRET);
    let agent = agent.start().await.expect("joins");
    assert!(agent.operator().metrics().await.expect("metrics").contains("\nphalanx_"));
    assert_eq!(agent.operator().backup(&file).await, Err(OperatorError::NotServer("agent".into())));
    agent.shutdown().await.expect("stopped");
    server.shutdown().await.expect("stopped");
    assert!(matches!(operator.metrics().await, Err(OperatorError::Unavailable(_))));

    let dir = peers.dir.path().join("restored");
    file.passphrase("hush").restore(&dir, "m0").await.expect("restored");
    let server = peers.listed(0).dir(dir).app(app()).start().await.expect("started");
    assert_eq!(purse(&server.operator(), SENDER).await.cents, -100);
    eventually("the send is pending again", async || {
        let page = server.operator().pending(&PendingFilter::default(), None).await;
        page.is_ok_and(|page| page.items.iter().map(|work| work.id).eq([work.id]))
    })
    .await;
}

#[tokio::test]
async fn a_test_cluster_has_an_operator_that_tasks_can_use() {
    let cluster = Cluster::builder().app(app()).start().await.expect("started");
    cluster.actors("n1").expect("a node").get::<Purse>("ada").ask(Pay("bob".into())).await.expect("paid");

    let operator = cluster.operator();
    let listed = tokio::spawn(async move { pending(&operator, PendingFilter::default()).await });
    assert_eq!(listed.await.expect("listed")[0].key, "ada");
}
