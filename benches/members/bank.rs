//! The member's commands for accounts. Each begins with `bank`. `member.rs` describes the protocol.
//!
//! | Command | Reply |
//! |---|---|
//! | `open FROM TO` | nothing, when these accounts have their money |
//! | `pay FROM TO ACCOUNTS SECONDS` | how many random transfers of these callers were acknowledged, and how many failed |
//! | `credit FROM TO ACCOUNTS SECONDS` | the same for credits alone |
//! | `handled` | the number of credits that this process has handled |
//! | `saved FROM TO` | the number of credits that these accounts have saved |

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures::future::try_join_all;
use futures::{StreamExt, TryStreamExt, stream};
use phalanx::entities::{Actors, Context, Entity, Handle};
use serde::{Deserialize, Serialize};

use crate::Result;
use crate::member::ACTIVATORS;

pub const OPENING_CENTS: u64 = 1_000_000;

static HANDLED: AtomicU64 = AtomicU64::new(0);

pub async fn execute(actors: &Actors, words: &[&str]) -> Result<Vec<f64>> {
    match *words {
        ["open", from, to] => {
            let open =
                |key: usize| async move { actors.get::<Account>(key).ask(Credit(OPENING_CENTS)).repeatable().await };
            stream::iter(from.parse::<usize>()?..to.parse()?).map(Ok).try_for_each_concurrent(ACTIVATORS, open).await?;
            Ok(Vec::new())
        }
        [kind @ ("pay" | "credit"), from, to, accounts, seconds] => {
            let accounts = accounts.parse()?;
            let until = Instant::now() + Duration::from_secs(seconds.parse()?);
            let caller = |_| tokio::spawn(keep_calling(actors.clone(), kind == "pay", accounts, until));
            let outcomes = try_join_all((from.parse::<usize>()?..to.parse()?).map(caller)).await?.concat();

            let acknowledged = outcomes.iter().filter(|is_acknowledged| **is_acknowledged).count();
            Ok(vec![acknowledged as f64, (outcomes.len() - acknowledged) as f64])
        }
        ["handled"] => Ok(vec![HANDLED.load(Ordering::Relaxed) as f64]),
        ["saved", from, to] => {
            let read = |key: usize| async move { actors.get::<Account>(key).saved().await };
            let reads = stream::iter(from.parse::<usize>()?..to.parse()?).map(read);
            let accounts: Vec<Option<Account>> = reads.buffer_unordered(ACTIVATORS).try_collect().await?;
            Ok(vec![accounts.iter().flatten().map(|account| account.credits).sum::<u64>() as f64])
        }
        _ => Err("unknown command".into()),
    }
}

/// Returns the outcome of each call.
async fn keep_calling(actors: Actors, is_paying: bool, accounts: usize, until: Instant) -> Vec<bool> {
    let mut outcomes = Vec::new();
    while Instant::now() < until {
        let key = rand::random_range(0..accounts);
        if is_paying {
            let to = (key + rand::random_range(1..accounts)) % accounts;
            outcomes.push(matches!(actors.get::<Account>(key).ask(Pay { to, cents: 1 }).await, Ok(Ok(()))));
        } else {
            outcomes.push(actors.get::<Account>(key).ask(Credit(1)).await.is_ok());
        }
    }
    outcomes
}

#[derive(Default, Serialize, Deserialize)]
pub struct Account {
    cents: u64,
    credits: u64,
}

impl Entity for Account {
    const NAME: &'static str = "account";
}

phalanx::handles!(Account { Pay, Credit });

#[derive(Serialize, Deserialize)]
pub struct Pay {
    to: usize,
    cents: u64,
}

#[derive(Debug, Serialize, Deserialize)]
pub struct TooLittle;

impl Handle<Pay> for Account {
    type Reply = std::result::Result<(), TooLittle>;

    async fn handle(&mut self, pay: Pay, ctx: &mut Context) -> Self::Reply {
        self.cents = self.cents.checked_sub(pay.cents).ok_or(TooLittle)?;
        ctx.send::<Self>(pay.to, Credit(pay.cents));
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
pub struct Credit(u64);

impl Handle<Credit> for Account {
    type Reply = ();

    async fn handle(&mut self, Credit(cents): Credit, _: &mut Context) {
        self.cents += cents;
        self.credits += 1;
        HANDLED.fetch_add(1, Ordering::Relaxed);
    }
}
