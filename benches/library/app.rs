//! The program under test: accounts with an alarm each, actors of the three placements, and a Deployment of tasks.

use std::convert::Infallible;
use std::time::Duration;

use futures::{StreamExt, TryStreamExt, stream};
use phalanx::actors::{Actor, Ctx, Handler, Reply};
use phalanx::entities::{Actors, Context, Entity, Handle};
use phalanx::{App, TaskContext, TaskDeployment};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::inputs::Inputs;

/// The name of the task and of its Deployment.
pub const WORKER: &str = "worker";
/// A task that writes the lines of the log.
pub const WRITER: &str = "writer";
pub const SHARDED: &str = "sharded";
pub const SINGLETON: &str = "singleton";
pub const REPLICATED: &str = "replicated";
pub const ALARM_DELAY: Duration = Duration::from_hours(24);

const CALLERS: usize = 128;

pub fn app(inputs: &Inputs) -> App {
    let lines = inputs.log_lines;
    App::new()
        .entity::<Account>()
        .sharded(SHARDED, |_| Echo)
        .singleton(SINGLETON, |_| Echo)
        .replicated(REPLICATED, |_| Echo)
        .task(WORKER, |task: TaskContext| async move {
            task.stopped().await;
            Ok::<(), Infallible>(())
        })
        .task(WRITER, move |task: TaskContext| async move {
            (0..lines).for_each(|number| task.log(format_args!("request {number} has been handled")));
            Ok::<(), Infallible>(())
        })
        .deployment(TaskDeployment::new(WORKER).replicas(inputs.replicas))
}

pub async fn open_accounts(actors: &Actors, inputs: &Inputs) -> Result {
    let open = async |(key, note): &(String, String)| actors.get::<Account>(key).ask(Note(note.clone())).await;
    Ok(stream::iter(&inputs.accounts).map(Ok).try_for_each_concurrent(CALLERS, open).await?)
}

#[derive(Default, Serialize, Deserialize)]
pub struct Account {
    pub note: String,
}

#[derive(Serialize, Deserialize)]
pub struct Note(pub String);

phalanx::handles!(Account { Note });

impl Entity for Account {
    const NAME: &'static str = "account";

    async fn alarm(&mut self, _: &str, _: &mut Context) -> Result {
        self.note.clear();
        Ok(())
    }
}

impl Handle<Note> for Account {
    type Reply = ();

    async fn handle(&mut self, Note(note): Note, ctx: &mut Context) {
        self.note = note;
        ctx.set_alarm("clear", ctx.now() + ALARM_DELAY);
    }
}

pub struct Echo;

#[derive(Serialize, Deserialize)]
pub struct Ping;

phalanx::remote_actor!(Echo { Ping => () });

impl Actor for Echo {}

impl Handler<Ping> for Echo {
    fn handle(&mut self, _: Ping, _: &mut Ctx<Self>) -> Reply<()> {
        ().into()
    }
}
