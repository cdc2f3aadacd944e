//! Another authority for the cluster at once, since somebody may have the key of the one that it has: a server was stolen.
//!
//! ```text
//!   roots in the store   old ─▶ old, new ─────────▶ old, new ──────────────▶ new ───────────────▶ done
//!   that signs           old    old                 new                      new
//!   goes on when         asked  all trust the new   all show certificates    all trust it alone
//!                                                   of the new
//! ```
//! The steps are those of years (see `security::renewal`), but that each member is asked whether it is ready. Each call takes one step at most, and
//! goes on from what the store has; meanwhile all roots are trusted. Whoever was interrupted begins again, with yet another root: a server may have
//! been stolen since, with the key of the one before. A member of an earlier version cannot be asked. Then the new root takes over in its own time.
//!
//! Whoever is killed in the middle goes on from what it had said, and no step is taken without its answer: a certificate is on disk before that, and
//! a root before anybody shows a certificate of it. What was known is never exchanged for what was known before (`credentials`). Who lets a machine
//! in looks at the roots before and after (`front`), and who may have missed something asks (`roots`).
//!
//! Before the last step tokens of service accounts get another key (`token_key`). Whoever keeps that from being done holds up the end, be it slow or
//! of an earlier version: so the status says that it is not done, also when the command was interrupted.
//!
//! Must never end the trust in a root by whose certificate a member that lives is connected. Asked for through the control socket of a server alone
//! (`administration`): no certificate and no token opens it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{AskError, Remote};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::Mutex;

use super::credentials::Credentials;
use super::renewal::Renewing;
use super::token_key;
use crate::member::{MemberError, Shared};
use crate::membership::MembershipError;
use crate::membership::departed::lives;
use crate::membership::roster::{MEMBERSHIP_PATH, for_servers};
use phalanx_gateway::FRONT_PROXY_KEY;
use phalanx_security::{AuthorityError, Haste, certificates};
use phalanx_store::{Consistency, Revision, Store, Txn};

/// How long a member may take: it may ask several servers for its certificate.
const FOLLOW_DEADLINE: Duration = Duration::from_secs(20);
/// What is waited for, beside members, as people are told.
const TOKENS: &str = "tokens of service accounts";

/// A server asks a member to trust these roots, and to have a certificate of the one that signs.
#[derive(Serialize, Deserialize)]
struct Follow {
    /// All of them, PEM.
    roots_pem: String,
    /// The one that signs, PEM.
    signing_pem: String,
    /// As of which revision of the store; 0 from earlier versions.
    #[serde(default)]
    as_of: Revision,
}

impl Remote for Follow {
    const NAME: &'static str = "FollowRoots";
    /// Done, but for these nodes: the member is connected to them by certificates of other roots.
    type Reply = Vec<String>;
}

impl Follow {
    /// Whether a server has heard of it; it learns its roots from the store.
    fn is_known_to(&self, credentials: &Credentials) -> Result<bool, AuthorityError> {
        let trusts = **credentials.trusted().borrow() == *self.roots_pem;
        Ok(trusts && credentials.authority()?.cert_pem() == self.signing_pem)
    }
}

/// Answers [`Follow`], to one after the other: what was asked last is to count. Called on every member.
pub(crate) fn serve(member: &Arc<Renewing>) {
    let (of, turns) = (member.clone(), Arc::new(Mutex::new(())));
    member.transport.serve(MEMBERSHIP_PATH, move |peer, asked: Follow| {
        let (member, turns) = (of.clone(), turns.clone());
        async move {
            for_servers(&member.servers, &peer.node)?;
            let _turn = turns.lock().await;
            follow(&member, &asked).await.map_err(|error| in_one_line(&error))
        }
    });
}

async fn follow(member: &Renewing, asked: &Follow) -> Result<Vec<String>, MemberError> {
    let (credentials, transport) = (&member.me.credentials, &member.transport);
    let not_yet = |why: &str| Err(MemberError::NotSigned(why.into()));
    if member.server.is_some() && !asked.is_known_to(credentials)? {
        return not_yet("it has not heard of the new authority yet");
    }
    let is_signed = || credentials.identity().chain_pem.ends_with(&asked.signing_pem);
    if !is_signed() {
        transport.set_identity(member.next_identity().await?)?;
        credentials.keep(transport)?;
    }
    if !is_signed() {
        return not_yet("the server that it asked for a certificate has not heard of the new authority yet");
    }
    match &member.server {
        Some(_) => credentials.replace_kubeconfigs(member.me.dir.kubeconfigs())?,
        None => {
            if !credentials.trust(&asked.roots_pem, asked.as_of, transport)? {
                return not_yet("the cluster has other roots since it was asked for these");
            }
        }
    }
    let others = transport.untrusted_with(certificates(&asked.signing_pem)?)?;
    Ok(others.iter().map(ToString::to_string).collect())
}

/// What became of the question to one member.
#[derive(Debug)]
enum Answer {
    /// It follows, and is connected to these by certificates of other roots.
    Follows(Vec<String>),
    /// Not yet, or it cannot.
    Behind(String),
    /// It is of an earlier version.
    Unknowing,
    /// It was not asked: the leader says that it is gone, or it was let in and has not come yet.
    Lost,
}

/// Who keeps the next step from being taken, each with the reason. Those that are lost do so unless they are to be left out.
fn in_the_way(answers: &BTreeMap<String, Answer>, without_lost: bool) -> BTreeMap<&str, String> {
    let is_there = |name: &String| answers.get(name).is_some_and(|answer| !matches!(answer, Answer::Lost));
    let why = |answer: &Answer| match answer {
        Answer::Follows(others) => {
            let others: Vec<&str> = others.iter().filter(|name| is_there(name)).map(String::as_str).collect();
            (!others.is_empty()).then(|| format!("it has not seen the new certificate of {}", others.join(", ")))
        }
        Answer::Behind(why) => Some(why.clone()),
        Answer::Unknowing => Some("it runs an earlier version".to_owned()),
        Answer::Lost => (!without_lost).then(|| "it is lost".to_owned()),
    };
    answers.iter().filter_map(|(name, answer)| Some((name.as_str(), why(answer)?))).collect()
}

/// Goes one step further, if all members are ready, and says how far it is; with `anew` it makes another root first, whatever is under way. With
/// `without_lost` nobody waits for members that are lost: they stay out when the old root goes.
///
/// # Errors
/// Why it was not begun, in words for people, or what failed.
pub(crate) async fn step(member: &Shared, anew: bool, without_lost: bool) -> Result<Value, String> {
    let (server, credentials) = (member.as_server()?, &member.me.credentials);
    let (membership, clock) = (server.membership(), &credentials.clock);
    let unread = |error: MembershipError| in_one_line(&error);
    let damaged = |error: AuthorityError| in_one_line(&error);
    let (roots, revision) = match membership.roots(Consistency::Linearizable).await.map_err(unread)? {
        Some((roots, revision)) => (roots, Some(revision)),
        None => (credentials.roots().ok_or("this server has no authority")?, None),
    };
    let members = membership.members(Consistency::Linearizable).await.map_err(unread)?;
    let lost = membership.lost().await.map_err(unread)?;
    let names = |living: bool| -> Vec<String> {
        members.iter().filter(|one| lives(one, &lost) == living).map(|one| one.name.clone()).collect()
    };
    let (living, gone) = (names(true), names(false));
    let told = |stage: Option<&str>, is_done: bool| json!({"stage": stage, "lost": gone, "done": is_done});

    let haste = roots.haste(clock).map_err(damaged)?;
    let mut tokens = Value::Null;
    let next = if anew {
        if !gone.is_empty() && !without_lost {
            return Err(refusal(&gone));
        }
        roots.with_hurried(&member.me.node.cluster, clock).map_err(damaged)?
    } else {
        if haste.is_none() {
            // Who asks has not heard it, or somebody else was faster.
            return Ok(told(Some(stage(haste)), true));
        }
        let signing_pem = roots.signing(clock).map_err(damaged)?.cert_pem().to_owned();
        let as_of = revision.unwrap_or_default();
        let mut answers =
            ask(member, living.clone(), &Follow { roots_pem: roots.bundle_pem(), signing_pem, as_of }).await;
        answers.extend(gone.iter().map(|name| (name.clone(), Answer::Lost)));
        let waits = in_the_way(&answers, without_lost);
        if !waits.is_empty() {
            let is_earlier =
                |(name, answer): (&String, &Answer)| matches!(answer, Answer::Unknowing).then(|| name.clone());
            let earlier: Vec<String> = answers.iter().filter_map(is_earlier).collect();
            return Ok(json!({"stage": stage(haste), "waits": waits, "earlier": earlier, "lost": gone, "done": false}));
        }
        if haste == Some(Haste::Known) {
            // Servers show certificates of the new one next, and a pod that reads its files for each request is not to miss one.
            token_key::freshen_pods(member, living).await;
        }
        if haste == Some(Haste::Alone) {
            // Not before: whoever has the old authority could read it. Nor later: nobody would say that the old key still counts.
            tokens = match token_key::replace(member, 0, without_lost).await {
                Ok(replaced) => replaced,
                Err(why) => {
                    let mut told = told(Some(stage(haste)), false);
                    told["waits"] = json!({TOKENS: why});
                    return Ok(told);
                }
            };
            // Whoever has this one can be anybody to the API servers of others. The next who needs it makes another.
            server.store.txn(Txn::delete(FRONT_PROXY_KEY)).await.map_err(|error| in_one_line(&error))?;
        }
        roots.hurried(clock).map_err(damaged)?
    };
    if membership.write_roots(&next, revision).await.map_err(unread)?.is_none() {
        // Somebody else was faster: the next call sees what there is. Who was to begin has not.
        return Ok(told((!anew).then(|| stage(haste)), false));
    }
    let haste = next.haste(clock).map_err(damaged)?;
    tracing::info!(step = stage(haste), "the cluster gets another authority at once");
    let mut told = told(Some(stage(haste)), haste.is_none());
    told["tokenKey"] = tokens;
    Ok(told)
}

/// Asks all of them at once.
async fn ask(member: &Shared, living: Vec<String>, asked: &Follow) -> BTreeMap<String, Answer> {
    let all = living.into_iter().map(|name| {
        let answer = member.transport.ask(&name, MEMBERSHIP_PATH, asked, FOLLOW_DEADLINE);
        async move {
            let answer = match answer.await {
                Ok(others) => Answer::Follows(others),
                Err(AskError::UnknownMessage { .. }) => Answer::Unknowing,
                Err(error) => Answer::Behind(in_one_line(&error)),
            };
            (name, answer)
        }
    });
    join_all(all).await.into_iter().collect()
}

/// What is being done, for people.
fn stage(haste: Option<Haste>) -> &'static str {
    match haste {
        None => "The new authority is the only one",
        Some(Haste::Known) => "All members learn of the new authority",
        Some(Haste::Signs) => "All members get new certificates",
        Some(Haste::Alone) => "All members forget the old authority",
    }
}

fn refusal(lost: &[String]) -> String {
    let names = lost.join(", ");
    format!(
        "{names}: lost. A server that was stolen has to be removed first, with `phalanx node remove {}`, or it would be given the new authority, too. Start others again, or remove them. --force goes on without them, and they stay out until they join anew",
        lost.first().map_or("NODE", String::as_str)
    )
}

#[cfg(test)]
mod tests;
