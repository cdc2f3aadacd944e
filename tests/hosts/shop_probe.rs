//! A replicated actor with a message that only version 2 of the shop knows, and sends to the replicas of all nodes.

use std::time::Duration;

use phalanx::App;
use phalanx::actors::{Actor, CallError, Ctx, Exit, Handler, Instance, Reply};
use serde::{Deserialize, Serialize};

const NAME: &str = "probe";
const SEND_EVERY: Duration = Duration::from_millis(100);

struct Old;

phalanx::remote_actor!(Old {});

impl Actor for Old {}

struct New(Instance);

/// Returns the replica's node.
#[derive(Serialize, Deserialize)]
struct Where;

phalanx::remote_actor!(New { Where => String });

impl Actor for New {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        let replicas = self.0.actors().replicated::<Self>(NAME);
        ctx.spawn(async move {
            loop {
                match replicas.ask(Where).await {
                    Ok(node) => tracing::debug!("{}", outcome(&node, true)),
                    Err(CallError::BadMessage { reason, .. }) => tracing::debug!("{reason}"),
                    // The replica's node is restarting.
                    Err(_) => {}
                }
                tokio::time::sleep(SEND_EVERY).await;
            }
        });
        Ok(())
    }
}

impl Handler<Where> for New {
    fn handle(&mut self, _: Where, _: &mut Ctx<Self>) -> Reply<String> {
        self.0.node().to_owned().into()
    }
}

pub fn register(app: App, is_new: bool) -> App {
    if is_new { app.replicated(NAME, New) } else { app.replicated(NAME, |_| Old) }
}

/// Returns what a sender logs after the message has reached `node`.
pub fn outcome(node: &str, is_new: bool) -> String {
    format!("on node {node} {} the message Where", if is_new { "knows" } else { "does not know" })
}
