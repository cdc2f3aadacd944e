//! A program with a task, an entity with saved state, and a controller. `cargo xtask package` also builds and runs this
//! file as a crate of its own, with the newest versions of all dependencies, as a new user would.

use std::sync::Arc;
use std::time::Duration;

use phalanx::actors::{Actor, Ctx, Exit, Handler, Instance, Reply};
use phalanx::k8s_openapi::api::core::v1::ConfigMap;
use phalanx::kube::runtime::controller::Action;
use phalanx::kube::{Client, ResourceExt};
use phalanx::{App, Health, Member, TaskContext, TaskDeployment};
use serde::{Deserialize, Serialize};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

const DEADLINE: Duration = Duration::from_secs(120);
const SETTINGS: &str = "{apiVersion: v1, kind: ConfigMap, metadata: {name: settings}}";

struct Counter {
    instance: Instance,
    value: u64,
}

#[derive(Serialize, Deserialize)]
struct Increment;

phalanx::remote_actor!(Counter { Increment => u64 });

impl Actor for Counter {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |counter: &mut Self, value: u64| counter.value = value);
        Ok(())
    }
}

impl Handler<Increment> for Counter {
    fn handle(&mut self, _: Increment, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.value += 1;
        self.instance.persist(ctx, &self.value, self.value)
    }
}

async fn task(context: TaskContext, authenticated: Arc<Notify>) -> Result<(), &'static str> {
    let client = context.client().expect("a client");
    while client.list_core_api_versions().await.is_err() {
        sleep(Duration::from_millis(100)).await;
    }

    authenticated.notify_one();
    context.stopped().await;
    Ok(())
}

fn app(authenticated: Arc<Notify>, reconciled: Arc<Notify>) -> App {
    let reconcile = move |map: Arc<ConfigMap>, _: Client| {
        if map.name_any() == "settings" {
            reconciled.notify_one();
        }
        async { Ok::<_, phalanx::kube::Error>(Action::await_change()) }
    };

    App::new()
        .sharded("counter", |instance| Counter { instance, value: 0 })
        .task("client", move |context| task(context, authenticated.clone()))
        .deployment(TaskDeployment::new("client"))
        .manifest(SETTINGS)
        .controller("settings", reconcile)
}

#[cfg_attr(test, tokio::test(flavor = "multi_thread"))]
#[cfg_attr(not(test), tokio::main)]
async fn main() {
    let dir = tempfile::tempdir().expect("a directory");

    for start in 1..=2 {
        let authenticated = Arc::new(Notify::new());
        let reconciled = Arc::new(Notify::new());
        let app = app(authenticated.clone(), reconciled.clone());
        let member = Member::builder().name("n1").dir(dir.path()).app(app).start().await.expect("the member starts");

        timeout(DEADLINE, authenticated.notified()).await.expect("the task runs, and its token is accepted");
        timeout(DEADLINE, reconciled.notified()).await.expect("the controller runs");

        let value = member.actors().sharded::<Counter>("counter", "a").ask(Increment).await;
        assert_eq!(value.expect("the entity answers"), start, "its state survives a restart");

        let mut health = member.health();
        let healthy = timeout(DEADLINE, health.wait_for(|health| *health == Health::Healthy));
        assert!(healthy.await.is_ok_and(|found| found.is_ok()));
        member.shutdown().await.expect("the member stops");
    }
}
