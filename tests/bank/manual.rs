//! Judges the manual's account and invoice singleton, as they are printed, on three machines.
//!
//! After the faults, the accounts must match the clients' answers. Then the clocks jump: after 23 hours, a repeated
//! payment must change nothing, and after two days, each payer must have paid one fee or be listed. Throughout, invoice
//! numbers must be unique and rise.

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::{Duration, Instant, SystemTime};
use std::{env, fs};

use futures::{StreamExt, stream};
use nix::sys::signal::Signal;
use phalanx::actors::LEASE_DEFAULT;
use phalanx::entities::{BoxError, PendingWork, WorkKind};
use tokio::time::timeout;

use super::clients::require;
use super::load::{CLIENTS, Load};
use super::members::{GIVE_UP_AFTER, Members, Program, Store};
use super::printed::{self, ACCOUNTS, Payment, Request};
use super::socket::SOCKET;
use super::{LOAD_TIME, MEMBERS, POLLER};
use crate::postgres::server::Server;

/// The accounts below this position pay each other, and the closed one.
const CLOSED: usize = 4;
/// It cannot cover its fee.
const POOR: usize = 5;
const BANK: usize = 6;

const OPENING_CENTS: u64 = 2_000;
const FEE_CENTS: i64 = 10;
/// The payment of the manual's function `pay`.
const PRINTED_PAYMENT: Payment = Payment { from: 0, to: 1, cents: 500 };
/// This many of the oldest keys are repeated, and about as many that are spread over the others.
const REPEATED_KEYS: usize = 50;
/// How often the long form hits each member with each fault.
const ROUNDS: usize = 3;
/// How often all members crash together.
const BLACKOUTS: u64 = 20;

const CURRENT: Program = Program::Test("bank::manual::member_process");

#[test]
fn the_judged_program_has_the_examples_as_they_are_printed() {
    for page in ["entities", "actors"] {
        let text = fs::read_to_string(format!("{}/docs/embed/{page}.md", env!("CARGO_MANIFEST_DIR"))).expect("a page");
        let example = text.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next()).expect("an example");
        let (items, registration) = example.split_once("let app = phalanx::App::new()").expect("an app at its end");

        for part in [items, registration.trim_end().trim_end_matches(';')] {
            assert!(include_str!("printed.rs").contains(part), "copy this from {page}.md to printed.rs:\n{part}");
        }
    }
}

#[tokio::test]
async fn the_examples_are_right_on_the_built_in_store() {
    judge(Store::BuiltIn, CURRENT, hit_once, &[]).await;
}

#[tokio::test]
async fn the_examples_are_right_on_postgresql() {
    let Some(server) = Server::new().await else { return };
    judge(Store::Postgres(server.url("postgres")), CURRENT, hit_once, &[]).await;

    let count = "SELECT count(*)::text FROM phalanx_entities WHERE name = 'account'";
    assert_eq!(server.select(count).await, ACCOUNTS.len().to_string());
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn the_examples_are_right_whichever_member_is_hit() {
    on_both_storages(async |store| judge(store, CURRENT, hit_all, &[]).await).await;
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn all_members_start_again_after_each_blackout() {
    on_both_storages(async |store| {
        let Some(members) = Members::on_machines(store, CURRENT).await else { return };
        let office = Office::open(members).await;

        for blackout in 1..=BLACKOUTS {
            // This sets an alarm, which is due at the next start.
            office.pay(Payment { cents: 1, ..PRINTED_PAYMENT }).await;
            office.members.set_clocks_ahead(Duration::from_hours(48 * blackout));
            office.members.crash_all();
            office.members.until_all_serve().await;
            office.issue_invoice().await;
        }
    })
    .await;
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn the_examples_forget_keys_and_create_money_with_0_1_12() {
    let expected = [Violation::ForgottenKey, Violation::CreatedMoney];
    on_both_storages(async |store| judge(store, released("printed"), hit_once, &expected).await).await;
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn the_examples_keep_their_money_and_keys_in_an_upgrade_from_0_1_12() {
    let upgrade = async |office: &Office| {
        for program in [released("transactional"), CURRENT] {
            for member in office.members.all() {
                office.members.upgrade(member, &program).await;
                office.keep_going().await;
                assert!(office.repeat_payments().await, "a key has another answer after the upgrade of m{member}");
            }
        }

        // What 0.1.12 has handled is remembered for only five minutes.
        office.payments.borrow_mut().clear();
        office.keep_going().await;
    };
    on_both_storages(async |store| judge(store, released("printed"), &upgrade, &[]).await).await;
}

/// Runs a member if the test started this process, and otherwise does nothing.
#[test]
#[ignore = "child process"]
fn member_process() -> Result<(), BoxError> {
    if env::var_os(SOCKET).is_some() { printed::main() } else { Ok(()) }
}

/// Returns the program with the library of 0.1.12: as `printed`, or `transactional` after the changelog's step.
fn released(name: &str) -> Program {
    let dir = env::var_os("PHALANX_RELEASED_EXAMPLES").expect("run this with `cargo xtask release-check bank`");
    Program::File(PathBuf::from(dir).join(name))
}

async fn on_both_storages(run: impl AsyncFn(Store)) {
    run(Store::BuiltIn).await;

    let Some(server) = Server::new().await else { return };
    run(Store::Postgres(server.url("postgres"))).await;
}

async fn hit_once(office: &Office) {
    office.partition(0).await;
    office.kill(1).await;
}

async fn hit_all(office: &Office) {
    for member in office.members.all().cycle().take(ROUNDS * MEMBERS) {
        office.partition(member).await;
        office.keep_going().await;
        office.kill(member).await;
        office.keep_going().await;
    }

    // No new payment follows, so what is on its way must arrive by itself.
    office.members.crash_all();
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Violation {
    /// The accounts differ from what the clients' answers and the fees add up to.
    WrongBooks,
    /// A repeated payment had an effect, or another answer.
    ForgottenKey,
    CreatedMoney,
}

async fn judge(store: Store, program: Program, faults: impl AsyncFn(&Office), expected: &[Violation]) {
    let Some(members) = Members::on_machines(store, program).await else { return };
    let office = Office::open(members).await;
    let mut violations = Vec::new();

    office.load.run(async |client| office.serve(client).await, faults(&office)).await;
    violations.extend(office.audit(false).await);

    office.jump_ahead(Duration::from_hours(23)).await;
    let has_same_answers = office.repeat_payments().await;
    if office.audit(false).await.is_some() || !has_same_answers {
        violations.push(Violation::ForgottenKey);
    }

    office.members.set_clocks_ahead(Duration::from_hours(48));
    office.members.crash_all();
    office.members.until_all_serve().await;
    office.issue_invoice().await;
    office.books.borrow_mut().charge_fees();
    violations.extend(office.audit(true).await);

    println!("{} keys, {} invoices: {violations:?}", office.keys.get(), office.invoices.borrow().len());
    assert_eq!(violations, expected);
}

/// What the accounts contain, in the order of [`ACCOUNTS`].
#[derive(Debug, Default, PartialEq)]
struct Books {
    /// Signed, because answers need not arrive in the order of their payments.
    cents: [i64; ACCOUNTS.len()],
    has_alarm: [bool; ACCOUNTS.len()],
}

impl Books {
    fn enter(&mut self, Payment { from, to, cents }: Payment) {
        self.has_alarm[from] = true;
        if to != CLOSED {
            self.cents[from] -= cents.cast_signed();
            self.cents[to] += cents.cast_signed();
        }
    }

    fn charge_fees(&mut self) {
        for payer in 0..ACCOUNTS.len() {
            if self.has_alarm[payer] && self.cents[payer] >= FEE_CENTS {
                self.has_alarm[payer] = false;
                self.cents[payer] -= FEE_CENTS;
                self.cents[BANK] += FEE_CENTS;
            }
        }
    }

    fn total(&self) -> i64 {
        self.cents.iter().sum()
    }
}

/// A payment with its key and its answer.
#[derive(Clone, Copy)]
struct Answered {
    payment: Payment,
    key: usize,
    is_paid: bool,
}

/// The clients, and what they know.
struct Office {
    members: Members,
    load: Load,
    books: RefCell<Books>,
    /// How many idempotency keys were used.
    keys: Cell<usize>,
    /// The payments whose keys must be remembered.
    payments: RefCell<Vec<Answered>>,
    invoices: RefCell<BTreeSet<u64>>,
}

impl Office {
    async fn open(members: Members) -> Self {
        let office = Self {
            members,
            load: Load::default(),
            books: RefCell::default(),
            keys: Cell::default(),
            payments: RefCell::default(),
            invoices: RefCell::default(),
        };

        for account in 0..=POOR {
            office.deposit(account, OPENING_CENTS).await;
        }
        let close = async || office.members.request::<()>(Request::Close(CLOSED)).await;
        POLLER.until_async("the account is closed", close).await;

        assert!(office.pay(Payment { from: 0, to: CLOSED, cents: 1 }).await);
        assert!(office.pay(Payment { from: POOR, to: 0, cents: OPENING_CENTS - 1 }).await);
        assert!(!office.pay(Payment { from: POOR, to: 0, cents: 2 }).await);
        office
    }

    async fn partition(&self, member: usize) {
        let events = async {
            self.load.until_answered(Instant::now() + LEASE_DEFAULT).await;

            let invoice = timeout(GIVE_UP_AFTER, self.members.request_at::<u64>(member, Request::Invoice)).await;
            assert!(!matches!(invoice, Ok(Ok(_))), "m{member} has issued an invoice without a quorum");
        };
        self.members.partitioned(member, events).await;
    }

    async fn kill(&self, member: usize) {
        self.members.signal(member, Signal::SIGKILL);
        self.load.until_answered(Instant::now()).await;
        self.members.restart(member);
    }

    async fn keep_going(&self) {
        self.members.until_all_serve().await;
        self.load.until_answered(Instant::now() + LOAD_TIME).await;
    }

    /// The members keep running, because a shard that starts keeps all receipts for a while.
    async fn jump_ahead(&self, offset: Duration) {
        let later = SystemTime::now() + offset;
        self.members.set_clocks_ahead(offset);
        for member in self.members.all() {
            let time = async || self.members.request_at::<SystemTime>(member, Request::Time).await;
            POLLER.until_async("the clock jumps", async || time().await.is_ok_and(|time| time >= later)).await;
        }

        // A save drops the receipts that have expired.
        for account in (0..CLOSED).chain([POOR]) {
            self.deposit(account, 1).await;
        }
    }

    async fn serve(&self, client: usize) {
        let payment = match client {
            0 | 1 => return self.issue_invoice().await,
            2 => PRINTED_PAYMENT,
            _ => Payment {
                from: client % CLOSED,
                to: rand::random_range(0..=CLOSED),
                cents: rand::random_range(1..OPENING_CENTS / 4),
            },
        };
        self.pay(payment).await;
    }

    /// An attempt without an answer may use up a number.
    async fn issue_invoice(&self) {
        let earlier = self.invoices.borrow().last().copied().unwrap_or(0);
        let number: u64 = self.members.until_answered(Request::Invoice).await;

        assert!(number > earlier, "invoice {number} follows {earlier}");
        assert!(self.invoices.borrow_mut().insert(number), "invoice {number} was issued twice");
    }

    fn new_key(&self) -> usize {
        self.keys.replace(self.keys.get() + 1)
    }

    async fn deposit(&self, account: usize, cents: u64) {
        let request = Request::Deposit(account, cents, self.new_key().to_string());
        assert_eq!(self.members.until_answered::<Result<(), String>>(request).await, Ok(()));
        self.books.borrow_mut().cents[account] += cents.cast_signed();
    }

    async fn pay(&self, payment: Payment) -> bool {
        let key = self.new_key();
        let is_paid = self.is_paid(payment, key).await;

        if is_paid {
            self.books.borrow_mut().enter(payment);
        }
        self.payments.borrow_mut().push(Answered { payment, key, is_paid });
        is_paid
    }

    async fn is_paid(&self, payment: Payment, key: usize) -> bool {
        self.members.until_answered::<Result<(), String>>(Request::Pay(payment, key.to_string())).await.is_ok()
    }

    /// Returns whether each key got its first answer again.
    async fn repeat_payments(&self) -> bool {
        let payments = self.payments.borrow().clone();
        assert!(payments.iter().any(|answered| answered.is_paid));

        let repeat = async |first: &Answered| self.is_paid(first.payment, first.key).await == first.is_paid;
        let spread = payments.iter().skip(REPEATED_KEYS).step_by(payments.len().div_ceil(REPEATED_KEYS));
        let chosen = payments.iter().take(REPEATED_KEYS).chain(spread);
        let answers: Vec<bool> = stream::iter(chosen).map(&repeat).buffer_unordered(CLIENTS).collect().await;
        !answers.contains(&false)
    }

    /// Compares the accounts with the books, and corrects those, so that the next audit finds only new violations.
    async fn audit(&self, are_fees_due: bool) -> Option<Violation> {
        let found = POLLER.until_async("no work is on its way", async || self.read_books(are_fees_due).await).await;
        let expected = self.books.replace(found);
        let found = self.books.borrow();
        if *found == expected {
            return None;
        }

        println!("{ACCOUNTS:?} have {found:?}, not {expected:?}");
        Some(if found.total() > expected.total() { Violation::CreatedMoney } else { Violation::WrongBooks })
    }

    /// Fails while a send is pending, or an alarm that is due has neither ended nor failed.
    async fn read_books(&self, are_fees_due: bool) -> Result<Books, BoxError> {
        let listed: Vec<PendingWork> = self.members.request(Request::Pending).await?;
        let rests = |work: &PendingWork| matches!(work.kind, WorkKind::Alarm { .. }) && work.is_failing == are_fees_due;
        require(listed.iter().all(rests), &listed)?;

        let mut books = Books::default();
        for (at, key) in ACCOUNTS.into_iter().enumerate() {
            books.cents[at] = self.members.request(Request::Balance(at)).await?;
            books.has_alarm[at] = listed.iter().any(|work| work.key == key);
        }
        Ok(books)
    }
}
