//! Another key for the tokens of service accounts, on all servers at once.
//!
//! ```text
//!   all members know of such a change ──▶ the store has another key ──▶ with nothing kept of the old one: all servers have heard of it,
//!                                                                       and all nodes fetch new tokens for their pods
//! ```
//! Servers go by what the store holds, and nodes ask it every few seconds, so nobody misses it who is away. A member of an earlier version would go on
//! with the key that it has once read, or have its pods show tokens that nobody believes: while there is one, nothing is changed.
//!
//! Must never go on while a machine is lost that may have been stolen: as a member it would be given the new key. Asked for through the control socket
//! of a server alone (`administration`): no certificate and no token opens it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use jiff::Timestamp;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{AskError, Remote};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::member::Shared;
use crate::membership::MembershipError;
use crate::membership::departed::lives;
use crate::membership::roster::{MEMBERSHIP_PATH, for_servers};
use phalanx_node::Agent;
use phalanx_objects::ACCOUNT_KEY;
use phalanx_store::{Consistency, Store};

/// How long a member may take: a server may have to hear of the change from another one.
const HEAR_DEADLINE: Duration = Duration::from_secs(10);

/// A server tells a member that tokens have another key, or asks before whether it knows what to do then.
#[derive(Serialize, Deserialize)]
pub(crate) struct TokenKeyNews {
    /// There is another key, and the earlier ones count no more: what pods have in their files is to be looked at now.
    is_replaced: bool,
}

impl Remote for TokenKeyNews {
    const NAME: &'static str = "TokenKeyNews";
    type Reply = ();
}

/// Answers [`TokenKeyNews`]. Called on every member that has an agent, before that one begins: who takes pods has an answer.
pub(crate) fn serve(member: &Shared, agent: &Arc<Agent>) {
    let (servers, of, agent) = (member.roster.servers(), member.server.clone(), agent.clone());
    member.transport.serve(MEMBERSHIP_PATH, move |peer, news: TokenKeyNews| {
        let allowed = for_servers(&servers, &peer.node);
        let (server, agent) = (of.clone(), agent.clone());
        async move {
            allowed?;
            if let Some(server) = server {
                // Whatever it goes by from now on is no older than this.
                let heard = server.store.get(ACCOUNT_KEY, Consistency::Linearizable).await;
                heard.map_err(|error| in_one_line(&error))?;
            }
            if news.is_replaced {
                agent.renew_tokens();
            }
            Ok(())
        }
    });
}

/// Has another key sign the tokens of service accounts. Those of the key before are believed for `keep_s` more seconds; with 0 no earlier token is.
/// With `without_lost` nobody waits for members that are lost.
///
/// # Errors
/// Why nothing was changed, in words for people.
pub(crate) async fn replace(member: &Shared, keep_s: u32, without_lost: bool) -> Result<Value, String> {
    let server = member.as_server()?;
    let membership = server.membership();
    let unread = |error: MembershipError| in_one_line(&error);
    let members = membership.members(Consistency::Linearizable).await.map_err(unread)?;
    let lost = membership.lost().await.map_err(unread)?;
    // Witnesses have no keys and no pods.
    let members = members.iter().filter(|one| one.witness_id.is_none());
    let (living, gone): (Vec<_>, Vec<_>) = members.partition(|one| lives(one, &lost));
    let [living, gone] = [living, gone].map(|all| all.into_iter().map(|one| one.name.clone()).collect::<Vec<_>>());
    if !gone.is_empty() && !without_lost {
        return Err(refusal(&gone));
    }
    let unready = tell(member, living.clone(), false).await;
    if !unready.is_empty() {
        return Err(format!("nothing was changed: {}", in_words(&unready)));
    }
    server.registry().replace_token_key(keep_s).await.map_err(|status| status.message)?;
    tracing::info!(keep_s, "tokens of service accounts have another key");
    let until = Timestamp::now().as_second().saturating_add(keep_s.into());
    let until = Timestamp::from_second(until).ok().filter(|_| keep_s > 0);
    let behind = if keep_s == 0 { tell(member, living, true).await } else { BTreeMap::new() };
    Ok(json!({"until": until.map(|until| until.to_string()), "behind": behind, "lost": gone}))
}

/// Has these nodes look at the files of their pods now, since the cluster gets another authority. Whoever does not hear it looks within seconds.
pub(crate) async fn freshen_pods(member: &Shared, nodes: Vec<String>) {
    let behind = tell(member, nodes, true).await;
    tracing::debug!(?behind, "pods are to know whom to trust");
}

/// Tells all of them at once. Answers with those that have not taken it up, each with the reason.
async fn tell(member: &Shared, members: Vec<String>, is_replaced: bool) -> BTreeMap<String, String> {
    let all = members.into_iter().map(|name| {
        let answer = member.transport.ask(&name, MEMBERSHIP_PATH, &TokenKeyNews { is_replaced }, HEAR_DEADLINE);
        async move {
            let why = match answer.await {
                Ok(()) => return None,
                Err(AskError::UnknownMessage { .. }) => {
                    "it runs an earlier version, or has just begun; upgrade it, or try again".to_owned()
                }
                Err(error) => in_one_line(&error),
            };
            Some((name, why))
        }
    });
    join_all(all).await.into_iter().flatten().collect()
}

fn in_words(reasons: &BTreeMap<String, String>) -> String {
    reasons.iter().map(|(name, why)| format!("{name}: {why}")).collect::<Vec<_>>().join("; ")
}

fn refusal(lost: &[String]) -> String {
    format!(
        "{}: lost. A machine that was stolen has to be removed first, with `phalanx node remove {}`, or it would be given the new key, too. Start others again, or remove them; --force goes on without them",
        lost.join(", "),
        lost.first().map_or("NODE", String::as_str)
    )
}

#[cfg(test)]
mod tests;
