//! A bank on three processes that are killed, frozen and restarted while its clients transfer money.
//!
//! A client repeats a transfer with its key until it has an answer, so the test knows what each account must contain.

mod program;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use futures::future::join_all;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use parking_lot::Mutex;
use phalanx::actors::LEASE_DEFAULT;
use phalanx::entities::{BoxError, CallError};
use phalanx_test_support::Poller;
use serde::de::DeserializeOwned;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::UnixStream;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::program::{Account, OPENING_CENTS, Pay, Request, TooLittle};
use crate::embedded::member::{Peers, SECRET};
use crate::postgres::server::Server;

const MEMBERS: [usize; 3] = [0, 1, 2];
const ACCOUNTS: usize = 6;
/// Two for each account, so that calls queue.
const CLIENTS: usize = 2 * ACCOUNTS;
/// The longest pause between two transfers of one client. It keeps the accounts below their size limit.
const PAUSE_MS_MAX: u64 = 200;
/// How long a client waits before it also tries another member.
const GIVE_UP_AFTER: Duration = Duration::from_millis(500);
/// Outlasts the longest backoff of a send, but not the idempotency window.
const POLLER: Poller = Poller::new(Duration::from_secs(120), 20);

#[tokio::test]
#[ignore = "release-check bank"]
async fn each_transfer_arrives_once_on_the_built_in_store() {
    Bank::new(None).check().await;
}

#[tokio::test]
#[ignore = "release-check bank"]
async fn each_transfer_arrives_once_on_postgresql() {
    let Some(server) = Server::new().await else { return };
    Bank::new(Some(server.url("postgres"))).check().await;

    assert_ne!(server.select("SELECT count(*)::text FROM phalanx_entities WHERE name <> ''").await, "0");
}

struct Bank {
    peers: Peers,
    database: Option<String>,
    /// When each client's latest answered transfer began.
    answered: Mutex<[Option<Instant>; CLIENTS]>,
    stop: CancellationToken,
}

impl Bank {
    fn new(database: Option<String>) -> Self {
        Self { peers: Peers::new(MEMBERS.len()), database, answered: Mutex::default(), stop: CancellationToken::new() }
    }

    async fn check(&self) {
        let clients = join_all((0..CLIENTS).map(|client| self.client(client)));
        let (_processes, answers) = tokio::join!(self.faults(), clients);

        let answers = answers.concat();
        let paid: Vec<Pay> = answers.iter().flatten().copied().collect();
        assert!(paid.len() > CLIENTS, "only {} of {} transfers were paid", paid.len(), answers.len());
        POLLER.until_async("each paid transfer has arrived once", async || self.audit(&paid).await).await;

        println!("{} transfers arrived once, and {} were refused", paid.len(), answers.len() - paid.len());
    }

    /// Starts the members, and hits each in turn, which includes the leader. Returns their last processes.
    async fn faults(&self) -> [Process; MEMBERS.len()] {
        let mut processes = MEMBERS.map(|member| self.launch(member));
        self.until_all_serve().await;

        for member in MEMBERS {
            processes[member].signal(Signal::SIGSTOP);
            self.until_answered(Instant::now() + LEASE_DEFAULT).await;
            processes[member].signal(Signal::SIGCONT);
            self.until_all_serve().await;
        }

        for member in MEMBERS {
            processes[member].kill();
            self.until_answered(Instant::now()).await;
            processes[member] = self.launch(member);
            self.until_all_serve().await;
        }

        // No new transfer follows, so what is on its way must arrive by itself.
        self.stop.cancel();
        processes.iter().for_each(|process| process.signal(Signal::SIGKILL));
        drop(processes);
        MEMBERS.map(|member| self.launch(member))
    }

    async fn until_all_serve(&self) {
        for member in MEMBERS {
            POLLER.until_async("the member serves", async || self.read(member, 0).await).await;
        }
        self.until_answered(Instant::now()).await;
    }

    /// Waits until each client has an answer to a transfer that began after `since`.
    async fn until_answered(&self, since: Instant) {
        let is_served = || self.answered.lock().iter().all(|begun| *begun >= Some(since));
        POLLER.until("every client has an answer", is_served).await;
    }

    /// Returns its transfers, with `None` for each that was refused.
    async fn client(&self, client: usize) -> Vec<Option<Pay>> {
        let mut answers = Vec::new();
        while !self.stop.is_cancelled() {
            let begun = Instant::now();
            let to = rand::random_range(0..ACCOUNTS);
            let cents = rand::random_range(1..OPENING_CENTS / 4);
            let pay = Pay { client, number: answers.len(), from: client % ACCOUNTS, to, cents };

            let answer = self.pay(pay).await;
            if rand::random_ratio(1, 8) {
                assert_eq!(self.pay(pay).await, answer, "a repeated transfer has another answer");
            }
            answers.push(answer.is_ok().then_some(pay));
            self.answered.lock()[client] = Some(begun);

            sleep(Duration::from_millis(rand::random_range(0..PAUSE_MS_MAX))).await;
        }
        answers
    }

    async fn pay(&self, pay: Pay) -> Result<(), TooLittle> {
        let mut member = rand::random_range(0..MEMBERS.len());
        let attempt = async || -> Result<Result<(), TooLittle>, BoxError> {
            member = (member + 1) % MEMBERS.len();
            timeout(GIVE_UP_AFTER, self.request(member, Request::Pay(pay))).await?
        };
        POLLER.until_async("the transfer has an answer", attempt).await
    }

    /// Compares each account with the paid transfers. If all match, the money adds up.
    async fn audit(&self, paid: &[Pay]) -> Result<(), BoxError> {
        for key in 0..ACCOUNTS {
            let mut cents = OPENING_CENTS;
            let mut received: BTreeMap<usize, Vec<usize>> = BTreeMap::new();
            for pay in paid.iter().filter(|pay| pay.to == key) {
                cents += pay.cents;
                received.entry(pay.client).or_default().push(pay.number);
            }
            let spent: u64 = paid.iter().filter(|pay| pay.from == key).map(|pay| pay.cents).sum();

            let account = self.read(key % MEMBERS.len(), key).await?.unwrap_or_default();
            if account.received != received {
                return Err(format!("account {key} has received {:?}, not {received:?}", account.received).into());
            }
            assert_eq!(Some(account.cents), cents.checked_sub(spent), "the balance of account {key}");
        }
        Ok(())
    }

    async fn read(&self, member: usize, account: usize) -> Result<Option<Account>, BoxError> {
        self.request(member, Request::Read(account)).await
    }

    async fn request<T: DeserializeOwned>(&self, member: usize, request: Request) -> Result<T, BoxError> {
        let mut stream = UnixStream::connect(self.path(member, "socket")).await?;
        stream.write_all(&serde_json::to_vec(&request)?).await?;
        stream.shutdown().await?;

        let mut reply = Vec::new();
        stream.read_to_end(&mut reply).await?;
        Ok(serde_json::from_slice::<Result<T, CallError>>(&reply)??)
    }

    fn launch(&self, member: usize) -> Process {
        let log = || File::options().create(true).append(true).open(self.path(member, "log")).expect("a log");
        let child = Command::new(std::env::current_exe().expect("this binary"))
            .args(["--exact", "bank::program::member_process", "--ignored", "--nocapture"])
            .env_clear()
            .env("BANK_NAME", format!("m{member}"))
            .env("BANK_DIR", self.path(member, "state"))
            .env("BANK_SOCKET", self.path(member, "socket"))
            .env("BANK_LISTEN", &self.peers.addresses[member])
            .env("BANK_API", "127.0.0.1:0")
            .env("BANK_PEERS", self.peers.addresses.join(","))
            .env("BANK_SECRET", SECRET)
            .envs(self.database.iter().map(|url| ("BANK_DATABASE", url)))
            .stdin(Stdio::piped())
            .stdout(log())
            .stderr(log())
            .spawn();
        Process(child.expect("the member starts"))
    }

    fn path(&self, member: usize, extension: &str) -> PathBuf {
        self.peers.dir.path().join(format!("m{member}.{extension}"))
    }
}

impl Drop for Bank {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for member in MEMBERS {
                eprintln!("m{member}:\n{}", fs::read_to_string(self.path(member, "log")).unwrap_or_default());
            }
        }
    }
}

/// A member, which is killed when this is dropped.
struct Process(Child);

impl Process {
    fn signal(&self, signal: Signal) {
        kill(Pid::from_raw(self.0.id().cast_signed()), signal).expect("the member exists");
    }

    fn kill(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}
