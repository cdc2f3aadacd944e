//! Answers the gateway's requests about the actors of embedding programs. The gateway has authorized them.

use std::collections::BTreeMap;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use futures::future::join_all;
use jiff::Timestamp;
use phalanx_api::reports::{self, ActorHealth, ActorsOverview, NodeActors};
use phalanx_api::{Reason, Status};
use phalanx_gateway::ActorsRequest;
use phalanx_sharding::{HostProblem, HostReport, InspectError, Inspector, Overview, PAGE_KEYS_MAX, StuckActor};
use serde::Serialize;
use serde_json::{Value, json};

use super::View;

/// Clients repeat a request on their own after a shorter delay, but a failed deletion may have taken effect.
const RETRY_AFTER_S: u32 = 2;

/// The actors of one name in the whole cluster.
#[derive(Default, Serialize)]
struct Name<'a> {
    name: &'a str,
    /// Empty if no node that has its code has answered.
    placement: &'a str,
    shards: usize,
    unassigned: usize,
    instances: u64,
    unanswered: u64,
    /// The numbers of each node's shards.
    nodes: BTreeMap<&'a str, Vec<u16>>,
}

pub(super) async fn answer(view: &View, request: ActorsRequest) -> Result<Value, Status> {
    let server = view.removal.as_ref().ok_or_else(Status::method_not_allowed)?;
    let inspector = Inspector::new(view.transport.clone(), server.membership.store());

    execute(view, &inspector, request).await.map_err(|error| match error {
        InspectError::UnknownName(_) | InspectError::NotSaved { .. } => {
            let message = error.to_string();
            Status { success: false, message, reason: Some(Reason::NotFound), details: None, code: 404 }
        }
        _ => Status::service_unavailable(error.to_string(), RETRY_AFTER_S),
    })
}

async fn execute(view: &View, inspector: &Inspector, request: ActorsRequest) -> Result<Value, InspectError> {
    Ok(match request {
        ActorsRequest::Overview { with_keys } => {
            let overview = overview(view, inspector).await?;
            let nodes = overview.nodes.iter().map(|(node, report)| of_node(node, report, with_keys));
            let names = names(&overview).iter().map(|name| json!(name)).collect();
            json!(ActorsOverview { names, nodes: nodes.collect() })
        }
        ActorsRequest::Keys { name, after, limit } => {
            let page = inspector.keys(&name, after.as_deref(), limit.unwrap_or(PAGE_KEYS_MAX)).await?;
            let keys: Vec<Value> = page.keys.iter().map(|(key, bytes)| json!({"key": key, "bytes": bytes})).collect();
            json!({"keys": keys, "next": page.next})
        }
        ActorsRequest::Read { name, key } => {
            let saved = inspector.read(&name, &key).await?;
            let alarms: BTreeMap<_, _> = saved.alarms.iter().map(|(name, at_ms)| (name, time(*at_ms))).collect();
            let state = BASE64_STANDARD.encode(&saved.state);
            json!({"name": name, "key": key, "version": saved.version, "alarms": alarms, "messagePack": state})
        }
        ActorsRequest::Delete { name, key } => {
            inspector.delete(&name, &key).await?;
            json!({"name": name, "key": key, "deleted": true})
        }
    })
}

/// Returns the inspector's overview, with the nodes that should have a session but get none.
async fn overview(view: &View, inspector: &Inspector) -> Result<Overview, InspectError> {
    let mut overview = inspector.overview().await?;
    if overview.names.is_empty() && overview.nodes.is_empty() {
        return Ok(overview);
    }

    let mut others: Vec<String> = view.roster.members().borrow().iter().map(|member| member.name.clone()).collect();
    others.retain(|node| !overview.nodes.contains_key(node));
    others.retain(|node| **node == **view.transport.node() || view.transport.is_connected(node));

    // A node that embeds no program fails the request.
    let reports = join_all(others.iter().map(|node| inspector.report(node))).await;
    for (node, report) in others.into_iter().zip(reports) {
        if let Some(report) = report.ok().filter(|report| report.problem.is_some()) {
            overview.nodes.insert(node, Ok(report));
        }
    }
    Ok(overview)
}

fn names(overview: &Overview) -> Vec<Name<'_>> {
    let mut names: BTreeMap<&str, Name<'_>> = BTreeMap::new();
    for (name, shards) in &overview.names {
        let entry = names.entry(name).or_default();
        entry.shards = usize::from(*shards);
        entry.unassigned = entry.shards;
    }

    for shard in &overview.shards {
        let entry = names.entry(&shard.name).or_default();
        entry.unassigned = entry.unassigned.saturating_sub(1);
        entry.nodes.entry(&shard.node).or_default().push(shard.shard);
    }

    for actor in overview.nodes.values().flatten().flat_map(|report| &report.actors) {
        let entry = names.entry(&actor.name).or_default();
        entry.placement = &actor.placement;
        entry.instances += actor.instances;
        entry.unanswered += actor.unanswered;
    }
    names.into_iter().map(|(name, entry)| Name { name, ..entry }).collect()
}

/// Lists each field, so that one which is added to the report is not shown before it is known to have no keys.
fn of_node(node: &str, report: &Result<HostReport, String>, with_keys: bool) -> NodeActors {
    let report = match report {
        Ok(report) => report,
        Err(error) => return NodeActors::Silent { node: node.to_owned(), error: error.clone() },
    };

    let problem = report.problem.as_ref().map(|problem| match (with_keys || report.lacks_link, report.lacks_lease) {
        (true, _) => problem.clone(),
        (false, true) => HostProblem::NoLease.to_string(),
        // A storage's error can contain a key.
        (false, false) if report.lacks_storage => "a storage is unusable; the program's log has its error".to_owned(),
        (false, false) => "a handler blocks a thread; fix it, and restart the program".to_owned(),
    });
    let failures = report.failures.iter().map(|failure| {
        // An error's text can contain a key, or part of a state.
        let private = || format!("an entity of {} has failed a call or an alarm", failure.name);
        let description = if with_keys { failure.description.clone() } else { private() };
        reports::EntityFailure { name: failure.name.clone(), ago_ms: failure.ago_ms, description }
    });
    NodeActors::Reported(ActorHealth {
        node: node.to_owned(),
        problem,
        lacks_lease: report.lacks_lease,
        actors: json!(report.actors),
        stuck: report.stuck.iter().map(|actor| stuck(actor, with_keys)).collect(),
        failures: failures.collect(),
        subscribers: report.subscribers,
    })
}

fn stuck(actor: &StuckActor, with_key: bool) -> reports::StuckActor {
    let doing = if actor.blocks_thread { "blocks a thread" } else { "is waiting, and answers no calls" };
    reports::StuckActor {
        name: actor.name.clone(),
        key: with_key.then(|| actor.key.clone()),
        for_ms: actor.for_ms,
        blocks_thread: actor.blocks_thread,
        description: if with_key { actor.description.clone() } else { format!("an actor of {} {doing}", actor.name) },
    }
}

/// Formats milliseconds since 1970 as in RFC 3339. A time beyond the year 9999 stays a number.
fn time(at_ms: u64) -> Value {
    let time = i64::try_from(at_ms).ok().and_then(|at_ms| Timestamp::from_millisecond(at_ms).ok());
    time.map_or(at_ms.into(), |time| time.to_string().into())
}

#[cfg(test)]
mod tests {
    use phalanx_sharding::EntityFailure;

    use super::*;

    #[test]
    fn the_overview_without_keys_has_none_in_any_field() {
        let key = "ada@example.org";
        let stuck = StuckActor { key: key.into(), description: format!("{key} waits"), ..StuckActor::default() };
        let failures = vec![EntityFailure { description: format!("{key} fails"), ..EntityFailure::default() }];
        let report = Ok(HostReport {
            problem: Some(format!("{key} blocks")),
            failures,
            stuck: vec![stuck],
            ..HostReport::default()
        });

        assert_eq!(json!(of_node("n1", &report, true)).to_string().matches(key).count(), 4);
        let public = json!(of_node("n1", &report, false));
        assert!(!public.to_string().contains(key) && public["problem"].is_string(), "{public}");
    }
}
