//! Tests entities as a service's own tests would: in a `Cluster`, with its clock.

use std::time::Duration;

use phalanx::entities::{BoxError, Context, Entity, EntityOptions, Handle};
use phalanx::{App, Cluster};
use serde::{Deserialize, Serialize};

use super::WITHIN;

const DAY: Duration = Duration::from_secs(86_400);

#[derive(Default, Serialize, Deserialize)]
struct Plan {
    charged: u64,
}

#[derive(Serialize, Deserialize)]
struct Subscribe;

phalanx::handles!(Plan { Subscribe });

impl Entity for Plan {
    const NAME: &'static str = "plan";

    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        self.charged += 10;
        ctx.set_alarm(name, ctx.now() + DAY);
        Ok(())
    }
}

impl Handle<Subscribe> for Plan {
    type Reply = ();

    async fn handle(&mut self, _: Subscribe, ctx: &mut Context) {
        ctx.set_alarm("renew", ctx.now() + DAY);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn days_pass_at_once_also_for_a_node_that_starts_later() -> Result<(), BoxError> {
    let app = App::new().entity_with::<Plan>(EntityOptions::default().shards(4));
    let cluster = Cluster::builder().nodes(2).servers(1).actor_lease(WITHIN).app(app).start().await?;
    let plan = cluster.actors("n1")?.get::<Plan>("ada");
    let charged_after = async |time| {
        cluster.advance_clock(time).await?;
        Ok::<_, BoxError>(plan.saved().await?.ok_or("not saved")?.charged)
    };
    plan.ask(Subscribe).timeout(WITHIN).await?;

    assert_eq!([charged_after(DAY / 2).await?, charged_after(DAY / 2).await?], [0, 10]);
    cluster.stop_node("n2").await?;
    assert_eq!(charged_after(DAY).await?, 20);
    cluster.start_node("n2").await?;
    assert_eq!(charged_after(DAY).await?, 30);
    Ok(cluster.shutdown().await?)
}
