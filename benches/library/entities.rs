//! The calls of `Actors` and `Operator`.

use phalanx::entities::{Actors, Entity, PendingFilter, PendingWork, Repair};
use phalanx::{BackupFile, Operator};

use crate::Result;
use crate::app::{self, Account, Echo, Note, Ping};
use crate::inputs::Inputs;
use crate::timings::Work::{All, One};
use crate::timings::{RUNS, Timings};

const TOPIC: &str = "news";

pub async fn measure_calls(actors: &Actors, inputs: &Inputs, timings: &mut Timings) -> Result {
    timings.once("EntityRef::ask, of all accounts", All, app::open_accounts(actors, inputs)).await?;

    let account = |run: usize| actors.get::<Account>(&inputs.accounts[run].0);
    let note = |run: usize| Note(run.to_string());
    timings.repeat("EntityRef::ask", One, async |run| account(run).ask(note(run)).await).await?;
    let keyed = async |run| account(run).ask(note(run)).idempotency_key(run).await;
    timings.repeat("Ask::idempotency_key", One, keyed).await?;
    timings.repeat("EntityRef::saved", One, async |run| account(run).saved().await).await?;
    timings.repeat("EntityRef::tell", One, async |run| account(run).tell(note(run)).await).await?;

    timings.repeat("Actors::keys", All, async |_| actors.keys::<Account>("", None, usize::MAX).await).await?;
    timings.once("Actors::refused_keys", All, actors.refused_keys::<Account>("", None, usize::MAX)).await?;

    let sharded = |run: usize| actors.sharded::<Echo>(app::SHARDED, run);
    timings.repeat("ActorRef::ask, sharded", One, async |run| sharded(run).ask(Ping).await).await?;
    timings.repeat("ActorRef::tell", One, async |run| sharded(run).tell(Ping).await).await?;
    timings.repeat("ActorRef::resolve", One, async |run| sharded(run).resolve().await).await?;
    for (name, actor) in [
        ("ActorRef::ask, singleton", actors.singleton::<Echo>(app::SINGLETON)),
        ("ActorRef::ask, replicated", actors.replicated::<Echo>(app::REPLICATED)),
    ] {
        timings.repeat(name, One, async |_| actor.ask(Ping).await).await?;
    }

    timings
        .repeat("Actors::subscribe", One, async |run: usize| actors.subscribe::<usize>(run.to_string()).await)
        .await?;
    let mut news = actors.subscribe::<usize>(TOPIC).await?;
    let publish = async |run: usize| {
        actors.publish(TOPIC, &run)?;
        news.recv().await
    };
    timings.repeat("Actors::publish, until it is received", One, publish).await
}

pub async fn measure_operator(operator: &Operator, inputs: &Inputs, timings: &mut Timings) -> Result {
    let key = |run: usize| inputs.accounts[run].0.as_str();
    timings.repeat("Operator::metrics", All, async |_| operator.metrics().await).await?;
    timings.repeat("Operator::state", One, async |run| operator.state(Account::NAME, key(run)).await).await?;

    let replace = async |run| {
        let read = operator.state(Account::NAME, key(run)).await?;
        operator.replace(&read, &Account { note: "replaced".to_owned() }).await
    };
    timings.repeat("Operator::state and replace", One, replace).await?;

    let of_one = async |run| operator.pending(&PendingFilter::default().name(Account::NAME).key(key(run)), None).await;
    timings.repeat("Operator::pending, of one entity", One, of_one).await?;
    let pending = timings.once("Operator::pending, all pages", All, all_pending(operator)).await?;
    if pending.len() < RUNS.max(inputs.accounts.len()) {
        return Err(format!("only {} alarms are listed", pending.len()).into());
    }

    let discard = async |run: usize| {
        let PendingWork { name, key, id, .. } = &pending[run];
        operator.repair(name, key, *id, Repair::Discard).await
    };
    timings.repeat("Operator::repair", One, discard).await
}

pub async fn measure_backup(operator: &Operator, server: &str, timings: &mut Timings) -> Result {
    let dir = tempfile::tempdir()?;
    let file = BackupFile::new(dir.path().join("backup")).passphrase("a passphrase for the benchmark");

    timings.once("Operator::backup", All, operator.backup(&file)).await?;
    timings.once("BackupFile::restore", All, file.restore(dir.path().join("restored"), server)).await
}

async fn all_pending(operator: &Operator) -> Result<Vec<PendingWork>> {
    let mut items = Vec::new();
    let mut after = None;
    loop {
        let page = operator.pending(&PendingFilter::default(), after.as_deref()).await?;
        items.extend(page.items);
        after = page.next;
        if after.is_none() {
            return Ok(items);
        }
    }
}
