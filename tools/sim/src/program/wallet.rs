//! The bank's wallets, whose transfers can be declined or get stuck. They refund whatever returns to them, and never
//! look for duplicates.

use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use phalanx_sharding::{BoxError, Context, DeclineReason, Declined, Entity, Handle, HasMessages};
use serde::{Deserialize, Serialize};

use crate::chance::Chance;
use crate::invariants::refunds::{Balance, Booking, Entry, FULL, Kind, Reason, Transfer};
use crate::notes::Notes;

pub const NAME: &str = "wallet";
/// The wallet [`FULL`] has room for two memos.
pub const STATE_LIMIT: usize = MEMO_BYTES * 5 / 2;
const MEMO_BYTES: usize = 400;

/// The edition that has retired [`Voucher`].
pub type Wallet = Edition<false>;
pub type OlderWallet = Edition<true>;

/// Makes transfers in one transaction.
#[derive(Serialize, Deserialize)]
pub struct Pay(pub Vec<Transfer>);

/// A transfer with its padding.
#[derive(Serialize, Deserialize)]
pub struct Credit(Transfer, Bytes);

#[derive(Serialize, Deserialize)]
pub struct Voucher(Credit);

#[derive(Serialize, Deserialize)]
pub struct ClearMemos;

/// The resource of all wallets on one machine.
pub struct Environment {
    pub notes: Arc<Notes>,
    pub chance: Mutex<Chance>,
    /// A planted bug.
    pub skips_refunds: bool,
}

impl Environment {
    fn of(ctx: &Context) -> &Self {
        ctx.resource::<Self>().expect("the options have it")
    }

    fn doubts(&self, transfer: &Transfer, one_in: u64) -> bool {
        transfer.kind == Kind::Doubtful && self.chance.lock().below(one_in) == 0
    }
}

#[derive(Default, Serialize, Deserialize)]
pub struct Edition<const IS_OLDER: bool> {
    pub balance: Balance,
    memos: String,
}

phalanx_sharding::handles!(Wallet { Pay, Credit, ClearMemos });
phalanx_sharding::handles!(OlderWallet { Pay, Credit, ClearMemos, Voucher });

impl<const IS_OLDER: bool> Edition<IS_OLDER> {
    fn book(&mut self, transfer: &Transfer, booking: Booking, ctx: &Context) {
        let notes = &Environment::of(ctx).notes;
        let moment = notes.moment();
        let previous = self.balance.last_entry.replace(moment);
        self.balance.cents += if booking == Booking::Debit { -transfer.cents } else { transfer.cents };

        let refunds = &mut notes.invariants.lock().refunds;
        refunds.booked(moment, Entry { previous, transfer: transfer.id, booking });

        let owner = if booking == Booking::Credit { &transfer.to } else { &transfer.from };
        if owner != ctx.key() {
            refunds.broken.insert(format!("{} books the {booking:?} of {transfer:?}", ctx.key()));
        }
    }
}

impl<const IS_OLDER: bool> Entity for Edition<IS_OLDER>
where
    Self: HasMessages,
{
    const NAME: &'static str = NAME;

    async fn declined(&mut self, declined: Declined, ctx: &mut Context) -> Result<(), BoxError> {
        let environment = Environment::of(ctx);
        if environment.skips_refunds {
            return Ok(());
        }

        let Credit(transfer, _) = match declined.message_name() {
            "Voucher" => declined.decode::<OlderWallet, Voucher>()?.0,
            _ => declined.decode::<Wallet, Credit>()?,
        };
        let (reason, counter) = match declined.reason() {
            DeclineReason::Full => (Reason::Full, "refunds for a full outbox"),
            DeclineReason::Discarded => (Reason::Discarded, "refunds after a discard"),
            _ => (Reason::Declined, "refunds after a decline"),
        };
        self.book(&transfer, Booking::Refund(reason), ctx);

        if environment.doubts(&transfer, 6) {
            return Err("the refund fails".into());
        }
        environment.notes.count(counter);
        Ok(())
    }
}

impl<const IS_OLDER: bool> Handle<Pay> for Edition<IS_OLDER>
where
    Self: HasMessages,
{
    type Reply = Balance;

    async fn handle(&mut self, Pay(transfers): Pay, ctx: &mut Context) -> Balance {
        for transfer in transfers {
            self.book(&transfer, Booking::Debit, ctx);

            let credit = Credit(transfer.clone(), Bytes::from(vec![0_u8; transfer.padding_bytes]));
            match transfer.kind {
                Kind::Voucher => ctx.send::<OlderWallet>(&transfer.to, Voucher(credit)),
                _ => ctx.send::<Wallet>(&transfer.to, credit),
            }
        }
        self.balance
    }
}

impl<const IS_OLDER: bool> Handle<Credit> for Edition<IS_OLDER>
where
    Self: HasMessages,
{
    type Reply = Result<(), String>;

    async fn handle(&mut self, Credit(transfer, _): Credit, ctx: &mut Context) -> Result<(), String> {
        self.book(&transfer, Booking::Credit, ctx);
        if ctx.key() == FULL {
            self.memos.push_str(&"m".repeat(MEMO_BYTES));
        }

        if transfer.kind == Kind::Unwanted || Environment::of(ctx).doubts(&transfer, 2) {
            return Err(ctx.decline("the credit is unwanted".to_owned()));
        }
        if Environment::of(ctx).doubts(&transfer, 3) {
            return Err("the credit fails".to_owned());
        }
        Ok(())
    }
}

impl<const IS_OLDER: bool> Handle<ClearMemos> for Edition<IS_OLDER>
where
    Self: HasMessages,
{
    type Reply = ();

    async fn handle(&mut self, _: ClearMemos, _: &mut Context) {
        self.memos.clear();
    }
}

impl Handle<Voucher> for OlderWallet {
    type Reply = ();

    async fn handle(&mut self, Voucher(Credit(transfer, _)): Voucher, ctx: &mut Context) {
        self.book(&transfer, Booking::Credit, ctx);
    }
}
