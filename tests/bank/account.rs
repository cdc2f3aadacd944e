//! The bank's entity. It also logs the ID of each transfer, which only the audit reads.

use phalanx::entities::{BoxError, Context, DeclineReason, Declined, Entity, Handle, HasMessage};
use serde::{Deserialize, Serialize};

pub const OPENING_CENTS: u64 = 1_000;
/// The limit of the state, and of the outbox for one receiver. Each has room for three statements.
pub const LIMIT_BYTES: usize = 64 << 10;

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct Account {
    pub cents: u64,
    pub sent: Vec<usize>,
    pub received: Vec<usize>,
    pub refunded: Vec<(usize, DeclineReason)>,
    pub statements: Vec<String>,
}

impl Account {
    fn credit(&mut self, pay: Pay) {
        self.cents += pay.cents;
        self.received.push(pay.id);
    }
}

impl Default for Account {
    fn default() -> Self {
        Self {
            cents: OPENING_CENTS,
            sent: Vec::new(),
            received: Vec::new(),
            refunded: Vec::new(),
            statements: Vec::new(),
        }
    }
}

impl Entity for Account {
    const NAME: &'static str = "account";

    async fn declined(&mut self, declined: Declined, _: &mut Context) -> Result<(), BoxError> {
        let pay = match declined.message_name() {
            "Offer" => declined.decode::<Self, Offer>()?.0,
            "Statement" => declined.decode::<Self, Statement>()?.0,
            "Voucher" => declined.decode_retired::<Voucher>()?.0,
            _ => declined.decode::<Self, Credit>()?.0,
        };

        self.cents += pay.cents;
        self.refunded.push((pay.id, declined.reason().clone()));
        Ok(())
    }
}

phalanx::handles!(Account { Pay, Credit, Offer, Statement, Read });

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub struct Pay {
    pub id: usize,
    pub kind: Kind,
    pub from: usize,
    pub to: usize,
    pub cents: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub enum Kind {
    /// It must arrive.
    Plain,
    /// The receiver declines it.
    Unwanted,
    /// The receiver decides at random, so a second decision would show. An operator tries to discard it meanwhile.
    Offer,
    /// It fills the receiver's state, and then the sender's outbox.
    Statement,
    /// The receiver no longer knows its type.
    Voucher,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct TooLittle;

impl Handle<Pay> for Account {
    type Reply = Result<(), TooLittle>;

    async fn handle(&mut self, pay: Pay, ctx: &mut Context) -> Self::Reply {
        // In this order, a refusal must roll the send back.
        match pay.kind {
            Kind::Plain | Kind::Unwanted => ctx.send::<Self>(pay.to, Credit(pay)),
            Kind::Offer => ctx.send::<Self>(pay.to, Offer(pay)),
            Kind::Statement => ctx.send::<Self>(pay.to, Statement(pay, "x".repeat(LIMIT_BYTES / 4))),
            Kind::Voucher => ctx.send::<Self>(pay.to, Voucher(pay)),
        }

        self.sent.push(pay.id);
        self.cents = self.cents.checked_sub(pay.cents).ok_or(TooLittle)?;
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
pub struct Credit(Pay);

impl Handle<Credit> for Account {
    type Reply = Result<(), String>;

    async fn handle(&mut self, Credit(pay): Credit, ctx: &mut Context) -> Self::Reply {
        // A decline must roll this back.
        self.credit(pay);
        if pay.kind == Kind::Unwanted { Err(ctx.decline("no".to_owned())) } else { Ok(()) }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Offer(Pay);

impl Handle<Offer> for Account {
    type Reply = Result<(), String>;

    async fn handle(&mut self, Offer(pay): Offer, ctx: &mut Context) -> Self::Reply {
        self.credit(pay);

        if ctx.attempt() == 1 && rand::random_ratio(1, 3) {
            return Err("try again".to_owned());
        }
        if rand::random_ratio(1, 2) { Err(ctx.decline("no".to_owned())) } else { Ok(()) }
    }
}

#[derive(Serialize, Deserialize)]
pub struct Statement(Pay, String);

impl Handle<Statement> for Account {
    type Reply = ();

    async fn handle(&mut self, Statement(pay, text): Statement, _: &mut Context) {
        self.credit(pay);
        self.statements.push(text);
    }
}

#[derive(Serialize, Deserialize)]
pub struct Voucher(Pay);

// Outside `handles!`, so that an account sends it like the previous release, and receives it like the next.
impl HasMessage<Voucher> for Account {
    const MESSAGE: &'static str = "Voucher";
}

impl Handle<Voucher> for Account {
    type Reply = ();

    async fn handle(&mut self, Voucher(pay): Voucher, _: &mut Context) {
        self.credit(pay);
    }
}

/// Returns the balance in memory.
#[derive(Serialize, Deserialize)]
pub struct Read;

impl Handle<Read> for Account {
    type Reply = u64;

    async fn handle(&mut self, _: Read, _: &mut Context) -> u64 {
        self.cents
    }
}
