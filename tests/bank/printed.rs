//! A program made of the first examples of `docs/embed/entities.md` and `docs/embed/actors.md`, with no option set.
//!
//! A test of `manual.rs` compares the copies with the manual. The release check also builds this file with the library
//! of 0.1.12.

// ---- entities.md ----

use std::time::Duration;

use phalanx::entities::{Actors, BoxError, CallError, Context, Declined, Entity, Handle};
use serde::{Deserialize, Serialize};

#[derive(Default, Serialize, Deserialize)]
struct Account {
    cents: u64,
    is_closed: bool,
}

#[derive(Serialize, Deserialize)]
struct Pay {
    to: String,
    cents: u64,
}

#[derive(Serialize, Deserialize)]
struct Credit {
    cents: u64,
}

phalanx::handles!(Account { Pay, Credit });

impl Entity for Account {
    const NAME: &'static str = "account";

    async fn alarm(&mut self, _name: &str, ctx: &mut Context) -> Result<(), BoxError> {
        ctx.send::<Account>("bank", Credit { cents: 10 });
        // An error undoes the send, and the alarm fires again.
        self.cents = self.cents.checked_sub(10).ok_or("the fee is not covered")?;
        Ok(())
    }

    async fn declined(&mut self, declined: Declined, _: &mut Context) -> Result<(), BoxError> {
        self.cents += declined.decode::<Account, Credit>()?.cents;
        Ok(())
    }
}

impl Handle<Pay> for Account {
    type Reply = Result<(), String>;

    async fn handle(&mut self, pay: Pay, ctx: &mut Context) -> Self::Reply {
        self.cents = self.cents.checked_sub(pay.cents).ok_or_else(|| ctx.decline("too little"))?;
        ctx.send::<Account>(&pay.to, Credit { cents: pay.cents }); // saved with the debit; takes effect once
        ctx.set_alarm("fee", ctx.now() + Duration::from_secs(86_400));
        Ok(())
    }
}

impl Handle<Credit> for Account {
    type Reply = Result<(), String>;

    async fn handle(&mut self, credit: Credit, ctx: &mut Context) -> Self::Reply {
        if self.is_closed {
            return Err(ctx.decline("the account is closed").into());
        }

        self.cents += credit.cents;
        ctx.publish("credits", &ctx.key());
        Ok(())
    }
}

// `actors` comes from `Member::actors()`, on any node.
async fn pay(actors: &Actors, request_id: &str) -> Result<Result<(), String>, CallError> {
    let account = actors.get::<Account>("ada");
    account.ask(Pay { to: "bob".into(), cents: 500 }).idempotency_key(request_id).await
}

// ---- actors.md ----

use phalanx::actors::{Actor, Ctx, Exit, Handler, Instance, Reply};

struct Invoices {
    instance: Instance,
    last: u64,
}

#[derive(serde::Serialize, serde::Deserialize)]
struct Next;

phalanx::remote_actor!(Invoices { Next => u64 });

impl Actor for Invoices {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.instance.restore(ctx, |invoices: &mut Self, last: u64| invoices.last = last);
        Ok(())
    }

    fn restored(&mut self, _: &mut Ctx<Self>) {
        println!("continuing after invoice {}", self.last);
    }
}

impl Handler<Next> for Invoices {
    fn handle(&mut self, _: Next, ctx: &mut Ctx<Self>) -> Reply<u64> {
        self.last += 1;
        self.instance.persist(ctx, &self.last, self.last)
    }
}

// ---- what a reader adds ----

use phalanx::entities::{EntityOptions, PendingFilter};
use phalanx::{App, Operator, Postgres};

use super::socket::{DATABASE, encode, list, serve};

/// The keys of the accounts. A request names one by its position.
pub const ACCOUNTS: [&str; 7] = ["ada", "bob", "cyd", "dan", "closed", "poor", "bank"];

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub struct Payment {
    pub from: usize,
    pub to: usize,
    pub cents: u64,
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    /// An account, its cents and an idempotency key.
    Deposit(usize, u64, String),
    Close(usize),
    /// A payment with its idempotency key.
    Pay(Payment, String),
    Balance(usize),
    Pending,
    Invoice,
    Time,
}

#[tokio::main]
pub async fn main() -> Result<(), BoxError> {
    let app = match std::env::var(DATABASE) {
        Ok(url) => App::new().entity_with::<Account>(EntityOptions::default().storage(Postgres::connect(url).await?)),
        Err(_) => App::new().entity::<Account>(),
    };
    serve(app.singleton("invoices", |instance| Invoices { instance, last: 0 }), answer).await
}

async fn answer(actors: Actors, operator: Operator, request: Request) -> Vec<u8> {
    let account = |at: usize| actors.get::<Account>(ACCOUNTS[at]);

    match request {
        Request::Deposit(at, cents, key) => encode(account(at).ask(Credit { cents }).idempotency_key(key).await),
        Request::Close(at) => encode(close(&operator, ACCOUNTS[at]).await),
        Request::Pay(Payment { from: 0, to: 1, cents: 500 }, key) => encode(pay(&actors, &key).await),
        Request::Pay(Payment { from, to, cents }, key) => {
            encode(account(from).ask(Pay { to: ACCOUNTS[to].into(), cents }).idempotency_key(key).await)
        }
        Request::Balance(at) => encode(account(at).saved().await.map(|saved| saved.unwrap_or_default().cents)),
        Request::Pending => encode(list(&operator, PendingFilter::default()).await),
        Request::Invoice => encode(actors.singleton::<Invoices>("invoices").ask(Next).await),
        Request::Time => encode(Ok::<_, BoxError>(std::time::SystemTime::now())),
    }
}

/// The account has no message for this.
async fn close(operator: &Operator, key: &str) -> Result<(), BoxError> {
    let read = operator.state(Account::NAME, key).await?;
    let account = Account { is_closed: true, ..read.decode()? };
    Ok(operator.replace(&read, &account).await?)
}
