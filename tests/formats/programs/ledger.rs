//! Entities with everything that a record can hold: state, an alarm, receipts and a pending send.
//!
//! It compiles with 0.1.7 and every later release. For 0.1.7, `make-entities` removes the lines that end in `// sends`.
//! For a `plain` archive, it removes `TRANSACTIONAL`, which 0.1.12 and earlier releases then take as `false`.

use std::time::Duration;

use phalanx::entities::{BoxError, Context, Entity, EntityOptions, Handle};
use phalanx::{App, Member, Postgres};
use serde::{Deserialize, Serialize};

/// They belong to different shards.
pub const OWNERS: [&str; 3] = ["ada", "bob", "Zoë/1"];
/// Enough for the receipts to need parts of their own.
pub const DEPOSITS: u64 = 100;
/// For the archive without `TRANSACTIONAL`. The receipts of each owner fill several parts.
pub const PLAIN_DEPOSITS: u64 = 500;
pub const TIMEOUT: Duration = Duration::from_secs(90);
const CENTURY: Duration = Duration::from_secs(100 * 365 * 86_400);

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Account {
    pub cents: u64,
    pub alarms: Vec<String>,
}

/// Returns the new balance.
#[derive(Serialize, Deserialize)]
struct Deposit(u64);

/// Sets an alarm, and sends a fee to the account `bank`.
#[derive(Serialize, Deserialize)]
struct Charge;

#[derive(Serialize, Deserialize)]
struct Fee(u64);

/// With this resource, alarms and sends stay pending.
struct Paused;

phalanx::handles!(Account { Deposit, Charge, Fee });

impl Entity for Account {
    const NAME: &'static str = "account";
    const TRANSACTIONAL: bool = true; // sends

    async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        if ctx.resource::<Paused>().is_some() {
            return Err("paused".into());
        }

        self.alarms.push(name.to_owned());
        Ok(())
    }
}

impl Handle<Deposit> for Account {
    type Reply = u64;

    async fn handle(&mut self, Deposit(cents): Deposit, _: &mut Context) -> u64 {
        self.cents += cents;
        self.cents
    }
}

impl Handle<Charge> for Account {
    type Reply = ();

    async fn handle(&mut self, _: Charge, ctx: &mut Context) {
        ctx.set_alarm("remind", ctx.now());
        ctx.send::<Self>("bank", Fee(7)); // sends
    }
}

impl Handle<Fee> for Account {
    type Reply = ();

    async fn handle(&mut self, Fee(cents): Fee, ctx: &mut Context) {
        // Without `TRANSACTIONAL`, an `Err` would count as handled.
        assert!(ctx.resource::<Paused>().is_none(), "paused");
        self.cents += cents;
    }
}

/// Starts the member in `dir`. With a URL, it keeps the entities in that database.
pub async fn start(dir: &str, url: Option<String>, is_paused: bool) -> Member {
    let mut options = EntityOptions::default().shards(8).idempotency_window(CENTURY);
    if is_paused {
        options = options.resource(Paused);
    }
    if let Some(url) = url {
        options = options.storage(Postgres::connect(url).await.unwrap());
    }

    let app = App::new().entity_with::<Account>(options);
    Member::builder().name("one").dir(dir).listen("127.0.0.1:0").app(app).start().await.unwrap()
}

/// Makes the deposits and the charge of each owner. Once they have been made, their receipts answer instead.
pub async fn book(member: &Member, deposits: u64) {
    for owner in OWNERS {
        let account = member.actors().get::<Account>(owner);
        for number in 1..=deposits {
            let balance = account.ask(Deposit(10)).idempotency_key(number).timeout(TIMEOUT).await.unwrap();
            assert_eq!(balance, 10 * number, "deposit {number} of {owner}");
        }
        account.ask(Charge).idempotency_key("charge").timeout(TIMEOUT).await.unwrap();
    }
}
