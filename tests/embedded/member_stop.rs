//! A slow handler completes although all members stop at once.

use std::time::Duration;

use futures::future::try_join_all;
use phalanx::entities::{Context, Entity, EntityOptions, Handle};
use phalanx::{App, Member};
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::WITHIN;
use super::member::{Peers, eventually};

/// Longer than a closed shard waits for a deferred reply, and than idle members take to stop.
const PAYMENT: Duration = Duration::from_secs(6);

#[derive(Default, Serialize, Deserialize)]
struct Order {
    payments: u32,
}

#[derive(Serialize, Deserialize)]
struct Pay;

phalanx::handles!(Order { Pay });

impl Entity for Order {
    const NAME: &'static str = "order";
}

impl Handle<Pay> for Order {
    type Reply = u32;

    async fn handle(&mut self, _: Pay, ctx: &mut Context) -> u32 {
        ctx.resource::<watch::Sender<bool>>().expect("the flag").send_replace(true);
        tokio::time::sleep(PAYMENT).await;
        self.payments += 1;
        self.payments
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn servers_that_stop_together_keep_the_quorum_until_a_slow_handler_has_saved() {
    let has_begun = watch::Sender::new(false);
    let app = App::new().entity_with::<Order>(EntityOptions::default().shards(1).resource(has_begun.clone()));
    let peers = Peers::new(3);
    let starts = (0..3).map(|index| peers.listed(index).actor_lease(Duration::from_secs(10)).app(app.clone()).start());
    let members = try_join_all(starts).await.expect("started");

    eventually("the shard has a host", async || !members[0].actors().shards().is_empty()).await;
    let node = members[0].actors().shards().remove(0).node;
    let host = members.iter().find(|member| member.name() == node).expect("a member");
    let order = host.actors().get::<Order>("1");

    let pay = async { order.ask(Pay).timeout(WITHIN).await };
    let stop = async {
        eventually("the payment begins", async || *has_begun.borrow()).await;
        try_join_all(members.into_iter().map(Member::shutdown)).await.expect("shut down");
    };
    assert_eq!(tokio::join!(pay, stop).0, Ok(1));
}
