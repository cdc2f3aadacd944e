//! The accounts of a bank, written in the obvious way: they change first, fail later, and never look for duplicates.
//!
//! Each account also keeps a statement, which only the invariant reads.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_sharding::{BoxError, Context, Entity, Handle};
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::invariants::bank::{Entry, Statement, Transfer};
use crate::notes::Notes;

/// Accounts start empty, and a payment may overdraw one by this much.
pub const OVERDRAFT_CENTS: i64 = 100;
/// How long a slow handler awaits, so that faults can interrupt it.
const WORK: Duration = Duration::from_millis(2);

#[derive(Serialize, Deserialize)]
pub struct Pay(pub Transfer);

#[derive(Serialize, Deserialize)]
pub struct Credit(Transfer);

/// Forgets the entries up to this number, so that the state stays small.
#[derive(Serialize, Deserialize)]
pub struct Archive(pub u64);

/// A mail service, whose effects no rollback undoes.
pub struct Mail {
    notes: Arc<Notes>,
    /// The transfers whose next mail fails.
    pub failing: Mutex<BTreeSet<u64>>,
}

impl Mail {
    pub fn new(notes: Arc<Notes>) -> Self {
        Self { notes, failing: Mutex::default() }
    }

    fn of(ctx: &Context) -> &Self {
        ctx.resource::<Arc<Self>>().expect("the options have it")
    }

    fn send(&self, transfer: &Transfer) -> Result<(), String> {
        if self.failing.lock().remove(&transfer.id) {
            self.notes.count("failed mails");
            return Err("the mail service is down".to_owned());
        }
        Ok(())
    }
}

/// Only some handlers await, because the others can share a save.
async fn work(transfer: &Transfer) {
    if transfer.cents % 2 == 1 {
        sleep(WORK).await;
    }
}

fn check_overdraft(cents: i64) -> Result<(), String> {
    if cents < -OVERDRAFT_CENTS { Err("the account is overdrawn".to_owned()) } else { Ok(()) }
}

/// Defines one edition of the account. The optional field counts the entries that editions with that field have made.
///
/// A careless edition escapes from its transactions, so that tests can confirm that the invariant notices.
macro_rules! account {
    ($account:ident { $($stamps:ident)? }, $name:literal, version: $version:literal, careless: $is_careless:literal) => {
        #[derive(Default, Serialize, Deserialize)]
        pub struct $account {
            cents: i64,
            scheduled: BTreeMap<String, Transfer>,
            booked: u64,
            entries: BTreeMap<u64, Entry>,
            $(#[serde(default)] $stamps: u64,)?
        }

        phalanx_sharding::handles!($account { Pay, Credit, Archive });

        impl $account {
            fn book(&mut self, id: u64, cents: i64) {
                let entry = Entry { id, cents, is_stamped: false };
                $(
                    let entry = Entry { is_stamped: true, ..entry };
                    self.$stamps += 1;
                )?

                self.cents += cents;
                self.booked += 1;
                self.entries.insert(self.booked, entry);
            }
        }

        impl Entity for $account {
            const NAME: &'static str = $name;
            const VERSION: u32 = $version;

            async fn alarm(&mut self, name: &str, ctx: &mut Context) -> Result<(), BoxError> {
                let transfer = self.scheduled.get(name).ok_or("nothing is scheduled")?.clone();
                self.book(transfer.id, -transfer.cents);
                ctx.get::<Account>(&transfer.to).ask(Credit(transfer.clone())).await??;
                match Mail::of(ctx).send(&transfer) {
                    Err(_) if $is_careless => {
                        ctx.set_alarm(name, ctx.now() + Duration::from_secs(1));
                        return Ok(());
                    }
                    sent => sent?,
                }

                self.scheduled.remove(name);
                Ok(())
            }
        }

        impl Handle<Pay> for $account {
            type Reply = Result<(), String>;

            async fn handle(&mut self, Pay(transfer): Pay, ctx: &mut Context) -> Self::Reply {
                let left = self.cents - transfer.cents;
                if let Some(delay) = transfer.delay {
                    ctx.set_alarm(transfer.id.to_string(), ctx.now() + delay);
                    self.scheduled.insert(transfer.id.to_string(), transfer.clone());
                } else {
                    self.book(transfer.id, -transfer.cents);

                    let credit = Credit(transfer.clone());
                    if $is_careless {
                        let told = tokio::spawn(ctx.get::<Account>(&transfer.to).tell(credit)).await;
                        told.expect("no panic").map_err(|error| error.to_string())?;
                    } else {
                        ctx.send::<Account>(&transfer.to, credit);
                    }
                }

                check_overdraft(left)?;
                work(&transfer).await;
                Ok(())
            }
        }

        impl Handle<Credit> for $account {
            type Reply = Result<(), String>;

            async fn handle(&mut self, Credit(transfer): Credit, ctx: &mut Context) -> Self::Reply {
                Mail::of(ctx).notes.count("credits");
                self.book(transfer.id, transfer.cents);
                work(&transfer).await;

                // The alarm of a scheduled transfer sends its mail.
                if transfer.delay.is_none() {
                    Mail::of(ctx).send(&transfer)?;
                }
                Ok(())
            }
        }

        impl Handle<Archive> for $account {
            type Reply = ();

            async fn handle(&mut self, Archive(last): Archive, _: &mut Context) {
                self.entries.retain(|number, _| *number > last);
            }
        }

        $(impl From<$account> for Statement {
            fn from(account: $account) -> Self {
                let $account { cents, scheduled, booked, entries, $stamps } = account;
                Statement { cents, scheduled: scheduled.len(), booked, entries, stamps: $stamps }
            }
        })?
    };
}

account!(Account { stamps }, "account", version: 1, careless: false);
account!(OlderAccount {}, "account", version: 1, careless: false);
#[cfg(test)]
account!(RaisedAccount { stamps }, "account", version: 2, careless: false);
#[cfg(test)]
account!(CarelessAccount { stamps }, "account", version: 1, careless: true);
// If only one machine has this name, its accounts are down for as long as that machine is.
#[cfg(test)]
account!(ForeignAccount { stamps }, "foreign-account", version: 1, careless: false);
