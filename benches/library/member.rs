//! The calls of `Member`, as a cluster grows to three servers and shrinks again.

use std::time::Duration;

use phalanx::{Member, MemberError, Role};
use tokio::time::{Instant, sleep};

use crate::inputs::Inputs;
use crate::timings::Timings;
use crate::timings::Work::{All, One, Timers};
use crate::{Result, app};

const REMOVE_RETRY: Duration = Duration::from_millis(20);
const REMOVE_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn measure(inputs: &Inputs, timings: &mut Timings) -> Result {
    let dir = tempfile::tempdir()?;
    let builder = |name: &str| {
        let builder = Member::builder().name(name).dir(dir.path().join(name));
        builder.listen("127.0.0.1:0").api("127.0.0.1:0").app(app::app(inputs))
    };

    let first = timings.once("MemberBuilder::start, founding", Timers, builder("m1").start()).await?;
    app::open_accounts(&first.actors(), inputs).await?;
    timings.repeat("Member::client", One, async |_| first.client().await).await?;
    timings.repeat("Member::create_token", One, async |_| first.create_token(Role::Server).await).await?;

    let token = first.create_token(Role::Server).await?;
    let second = timings.once("MemberBuilder::start, joining", All, builder("m2").join(&token).start()).await?;
    let third = builder("m3").join(&token).start().await?;

    let drain = async {
        third.drain().await;
        Result::Ok(())
    };
    timings.once("Member::drain", All, drain).await?;
    timings.once("Member::shutdown", All, third.shutdown()).await?;
    let third = timings.once("MemberBuilder::start, returning", All, builder("m3").start()).await?;

    third.shutdown().await?;
    timings.once("Member::remove, until it succeeds", Timers, remove(&first, "m3")).await?;
    timings.once("Member::leave", Timers, async { second.leave().await.map_err(|error| error.to_string()) }).await?;
    Ok(first.shutdown().await?)
}

async fn remove(member: &Member, name: &str) -> Result {
    let begun = Instant::now();
    loop {
        match member.remove(name).await {
            Err(MemberError::StillAlive(_)) if begun.elapsed() < REMOVE_TIMEOUT => sleep(REMOVE_RETRY).await,
            removed => return Ok(removed?),
        }
    }
}
