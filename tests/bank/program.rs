//! The bank, as a user would write it. A member answers one JSON request on each connection to its Unix socket.

use std::collections::BTreeMap;
use std::{env, io};

use phalanx::entities::{Actors, BoxError, Context, Entity, EntityOptions, Handle};
use phalanx::{App, Member, MemberSettings, Postgres};
use serde::{Deserialize, Serialize};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};

pub const OPENING_CENTS: u64 = 1_000;

#[derive(Serialize, Deserialize)]
pub struct Account {
    pub cents: u64,
    /// The numbers of each client's transfers, in the order of their arrival. Only the test reads them.
    pub received: BTreeMap<usize, Vec<usize>>,
}

impl Default for Account {
    fn default() -> Self {
        Self { cents: OPENING_CENTS, received: BTreeMap::new() }
    }
}

impl Entity for Account {
    const NAME: &'static str = "account";
    const TRANSACTIONAL: bool = true;
}

phalanx::handles!(Account { Pay, Credit });

#[derive(Clone, Copy, Serialize, Deserialize)]
pub struct Pay {
    pub client: usize,
    pub number: usize,
    pub from: usize,
    pub to: usize,
    pub cents: u64,
}

#[derive(Debug, PartialEq, Serialize, Deserialize)]
pub struct TooLittle;

impl Handle<Pay> for Account {
    type Reply = Result<(), TooLittle>;

    async fn handle(&mut self, pay: Pay, ctx: &mut Context) -> Self::Reply {
        // In this order, a refusal must roll the credit back.
        ctx.send::<Self>(pay.to, Credit(pay));
        self.cents = self.cents.checked_sub(pay.cents).ok_or(TooLittle)?;
        Ok(())
    }
}

#[derive(Serialize, Deserialize)]
pub struct Credit(Pay);

impl Handle<Credit> for Account {
    type Reply = ();

    async fn handle(&mut self, Credit(pay): Credit, _: &mut Context) {
        self.cents += pay.cents;
        self.received.entry(pay.client).or_default().push(pay.number);
    }
}

#[derive(Serialize, Deserialize)]
pub enum Request {
    Pay(Pay),
    Read(usize),
}

/// Runs a member if the test started this process, and otherwise does nothing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "child process"]
async fn member_process() -> Result<(), BoxError> {
    let Some(socket) = env::var_os("BANK_SOCKET") else { return Ok(()) };
    tracing_subscriber::fmt().with_env_filter("warn,openraft=off").with_ansi(false).init();
    // The member ends with the test, even if that is killed.
    std::thread::spawn(|| {
        let _ = io::copy(&mut io::stdin(), &mut io::sink());
        std::process::exit(1);
    });

    let mut options = EntityOptions::default();
    if let Ok(url) = env::var("BANK_DATABASE") {
        options = options.storage(Postgres::connect(url).await?);
    }
    let app = App::new().entity_with::<Account>(options);
    let member = Member::builder().settings(MemberSettings::from_env("BANK")?).app(app).start().await?;

    let _ = std::fs::remove_file(&socket);
    let listener = UnixListener::bind(socket)?;
    loop {
        let (stream, _) = listener.accept().await?;
        tokio::spawn(answer(member.actors(), stream));
    }
}

async fn answer(actors: Actors, mut stream: UnixStream) -> io::Result<()> {
    let mut request = Vec::new();
    stream.read_to_end(&mut request).await?;

    let reply = match serde_json::from_slice(&request)? {
        Request::Pay(pay) => {
            let key = format!("{}/{}", pay.client, pay.number);
            serde_json::to_vec(&actors.get::<Account>(pay.from).ask(pay).idempotency_key(key).await)?
        }
        Request::Read(account) => serde_json::to_vec(&actors.get::<Account>(account).saved().await)?,
    };
    stream.write_all(&reply).await
}
