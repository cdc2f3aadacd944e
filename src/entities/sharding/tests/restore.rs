//! Actors that begin to work by themselves, and so race with the load of their state.

use phalanx_actors::{Actor, Ctx, Exit, Handler, Reply};
use serde::{Deserialize, Serialize};

use super::world::{TIMEOUT, World};
use crate::*;

/// Counts its starts, and saves that number.
struct Starts {
    instance: Instance,
    count: u64,
    /// The count that its first future has seen.
    seen: Option<u64>,
}

/// Returns `count` and `seen`.
#[derive(Serialize, Deserialize)]
struct Read;

remote_actor!(Starts { Read => (u64, Option<u64>) });

impl Actor for Starts {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        ctx.pipe(async {}, |starts, (), _| starts.seen = Some(starts.count));
        self.instance.restore(ctx, |starts, count| starts.count = count);
        Ok(())
    }

    fn restored(&mut self, ctx: &mut Ctx<Self>) {
        self.count += 1;
        self.instance.persist(ctx, &self.count, ());
    }
}

impl Handler<Read> for Starts {
    fn handle(&mut self, _: Read, _: &mut Ctx<Self>) -> Reply<(u64, Option<u64>)> {
        (self.count, self.seen).into()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn start_code_sees_the_saved_state_and_can_save() {
    let mut world = World::new().await;

    for (start, name) in (1..).zip(["a", "b", "c"]) {
        let register = |all: &mut Registrations| {
            all.singleton("starts", |instance| Starts { instance, count: 0, seen: None });
        };
        let node = world.node(name, register).await;

        let read = node.actors.singleton::<Starts>("starts").ask_timeout(Read, TIMEOUT).await;
        assert_eq!(read, Ok((start, Some(start))));
        node.leave().await;
    }
    world.end().await;
}
