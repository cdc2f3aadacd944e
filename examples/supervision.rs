//! A supervision tree across two nodes: a worker on the other node crashes, and then that node loses power.
//!
//!     cargo run --example supervision
//!
//! ```text
//!   top (one_for_one) ─┬─ near ── monitors ──▶ a worker on n1
//!                      └─ far ─── monitors ──▶ a worker on n2
//! ```
//! A supervisor's children are local. Here, each starts a worker through n1 and exits when that worker does, so the
//! supervisor handles a panic and a lost node in the same way.

use std::error::Error;
use std::time::Duration;

use phalanx::actors::{
    Actor, ActorRef, Actors, CallError, ChildSpec, Ctx, Down, Exit, Handler, Instance, Reply, ShardOptions, Strategy,
    SupervisorSpec, System,
};
use phalanx::{App, Cluster};
use serde::{Deserialize, Serialize};
use tokio::sync::mpsc;

struct Worker(Instance);

/// Asks for the worker's node.
#[derive(Serialize, Deserialize)]
struct Locate;

#[derive(Serialize, Deserialize)]
struct Crash;

phalanx::remote_actor!(Worker { Locate => String, Crash => () });

impl Actor for Worker {}

impl Handler<Locate> for Worker {
    fn handle(&mut self, _: Locate, _: &mut Ctx<Self>) -> Reply<String> {
        self.0.node().to_owned().into()
    }
}

impl Handler<Crash> for Worker {
    fn handle(&mut self, _: Crash, _: &mut Ctx<Self>) -> Reply<()> {
        panic!("boom")
    }
}

/// Represents a worker of any node in the tree.
#[derive(Clone)]
struct Bridge {
    worker: ActorRef<Worker>,
    log: mpsc::Sender<String>,
}

impl Actor for Bridge {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let worker = self.worker.clone();
        let start = async move {
            let pid = worker.resolve().await?.pid();
            Ok::<_, CallError>((pid, worker.ask(Locate).await?))
        };

        ctx.wait(start, |bridge, started, ctx| match started {
            Ok((pid, node)) => {
                ctx.monitor(&pid);
                let _ = bridge.log.try_send(format!("{} started its worker on {node}", ctx.path()));
            }
            Err(error) => ctx.stop(Exit::Error(error.to_string())),
        });
        Ok(())
    }

    fn down(&mut self, down: Down, ctx: &mut Ctx<Self>) {
        let _ = self.log.try_send(format!("{} exits: {}", ctx.path(), down.reason));
        ctx.stop(down.reason);
    }
}

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let app = App::new().sharded_with("worker", ShardOptions::default().shards(2), Worker);
    let cluster = Cluster::builder().nodes(2).app(app).start().await?;
    let actors = cluster.actors("n1")?;
    let near = worker_on("n1", &actors).await?;
    let far = worker_on("n2", &actors).await?;

    let (log, mut lines) = mpsc::channel(16);
    let child = |id: &str, worker| {
        let bridge = Bridge { worker, log: log.clone() };
        ChildSpec::actor(id, move || bridge.clone())
    };
    let system = System::builder("example").build()?;
    let top = SupervisorSpec::new("top", Strategy::OneForOne).intensity(5, Duration::from_secs(60));
    let top = system.start(top).await?;

    top.start_child(child("near", near)).await?;
    expect(&mut lines, "top/near started its worker on n1").await?;
    top.start_child(child("far", far.clone())).await?;
    expect(&mut lines, "top/far started its worker on n2").await?;

    println!("\nThe worker on n2 panics.");
    far.tell(Crash).await?;
    expect(&mut lines, "top/far exits: panic").await?;
    expect(&mut lines, "top/far started its worker on n2").await?;

    println!("\nn2 loses power.");
    cluster.unplug_node("n2").await?;
    expect(&mut lines, "top/far exits: connection to the node lost").await?;
    expect(&mut lines, "top/far started its worker on n1").await?;

    assert!(system.tree().iter().any(|actor| actor.path == "top/near" && actor.restarts == 0));
    println!("\ntop/near was never restarted.");

    system.shutdown().await;
    cluster.shutdown().await?;
    Ok(())
}

/// Finds a worker on `node`. The cluster places workers by their keys, once each node has its shard.
async fn worker_on(node: &str, actors: &Actors) -> Result<ActorRef<Worker>, Box<dyn Error>> {
    while !matches!(actors.shards().as_slice(), [one, other] if one.node != other.node) {
        tokio::time::sleep(Duration::from_millis(20)).await;
    }

    for key in 0..100 {
        let worker = actors.sharded::<Worker>("worker", key);
        if worker.ask(Locate).await? == node {
            return Ok(worker);
        }
    }
    Err(format!("{node} has no worker").into())
}

/// Prints the next line of the log, and checks how it begins.
async fn expect(lines: &mut mpsc::Receiver<String>, beginning: &str) -> Result<(), Box<dyn Error>> {
    let line = tokio::time::timeout(Duration::from_secs(60), lines.recv()).await?.unwrap_or_default();
    println!("{line}");

    assert!(line.starts_with(beginning), "expected: {beginning}");
    Ok(())
}
