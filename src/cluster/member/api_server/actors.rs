//! Answers the gateway's requests about the actors of embedding programs. The gateway has authorized them.

use std::collections::BTreeMap;

use futures::future::join_all;
use jiff::Timestamp;
use phalanx_api::quantity::human_duration;
use phalanx_api::reports::{self, ActorHealth, ActorsOverview, NodeActors};
use phalanx_api::{Reason, Status};
use phalanx_gateway::ActorsRequest;
use phalanx_sharding::{
    ActorReport, HostProblem, HostReport, InspectError, Inspector, Overview, PAGE_KEYS_MAX, PendingFilter, StuckActor,
};
use serde::Serialize;
use serde_json::{Value, json};

use super::View;
use super::actor_api::{ALL_NAMES, Replacement, StateDocument};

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

    execute(view, &inspector, request).await.map_err(|error| {
        let (code, reason) = match error {
            InspectError::UnknownName(_) | InspectError::NotSaved { .. } | InspectError::NotPending { .. } => {
                (404, Reason::NotFound)
            }
            InspectError::Changed { .. } => (409, Reason::Conflict),
            InspectError::Invalid(_) => (400, Reason::BadRequest),
            _ => return Status::service_unavailable(error.to_string(), RETRY_AFTER_S),
        };
        Status { success: false, message: error.to_string(), reason: Some(reason), details: None, code, cause: None }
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
            json!(StateDocument {
                name,
                key,
                version: saved.version,
                alarms: saved.alarms.iter().map(|(name, at_ms)| (name.clone(), time(*at_ms))).collect(),
                revision: Some(saved.revision),
                message_pack: saved.state.to_vec(),
            })
        }
        ActorsRequest::Delete { name, key } => {
            inspector.delete(&name, &key).await?;
            json!({"name": name, "key": key, "deleted": true})
        }
        ActorsRequest::Pending { name, key, message, failing_only, after, limit } => {
            let mut filter = PendingFilter::default();
            filter.name = (name != ALL_NAMES).then_some(name);
            filter.key = key;
            filter.message = message;
            filter.failing_only = failing_only;

            let page = inspector.pending(&filter, after.as_deref(), limit.unwrap_or(PAGE_KEYS_MAX)).await?;
            json!(page)
        }
        ActorsRequest::Repair { name, key, id, action } => {
            let repair = serde_json::from_value(json!(action));
            let repair = repair.map_err(|error| InspectError::Invalid(format!("invalid action: {error}")))?;

            inspector.repair(&name, &key, id.parse()?, repair).await?;
            json!({"name": name, "key": key, "id": id, "action": action})
        }
        ActorsRequest::Replace { name, key, body } => {
            let new = serde_json::from_slice::<Replacement>(&body);
            let new = new.map_err(|error| InspectError::Invalid(format!("invalid request body: {error}")))?;

            inspector.replace(&name, &key, &new.revision, new.message_pack.into()).await?;
            json!({"name": name, "key": key, "replaced": true})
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
        let name = failure.name.clone();
        let description = match (with_keys, failure.is_rewind) {
            (true, _) => failure.description.clone(),
            (false, true) => format!("the storage of {name} may have gone back in time"),
            (false, false) => {
                format!("an entity of {name} has failed a call, a send or an alarm, or forgotten a key early")
            }
        };
        reports::EntityFailure { name, ago_ms: failure.ago_ms, description, is_rewind: failure.is_rewind }
    });
    let failing_actors = report.failing_actors.iter().map(|failing| reports::EntityFailure {
        name: failing.name.clone(),
        ago_ms: failing.ago_ms,
        description: if with_keys {
            failing.description.clone()
        } else {
            format!("{} has failed again", failing.actor)
        },
        is_rewind: false,
    });
    NodeActors::Reported(ActorHealth {
        node: node.to_owned(),
        problem,
        lacks_lease: report.lacks_lease,
        actors: json!(report.actors),
        stuck: report.stuck.iter().map(|actor| stuck(actor, with_keys)).collect(),
        failures: failing_actors.chain(failures).collect(),
        subscribers: report.subscribers,
        lacks_storage: report.lacks_storage,
        failing: report.actors.iter().filter_map(|actor| failing(actor, report, with_keys)).collect(),
    })
}

fn failing(actor: &ActorReport, report: &HostReport, with_keys: bool) -> Option<reports::FailingWork> {
    let counts = [
        (actor.failing_sends, "failing send"),
        (actor.blocked_sends, "blocked send"),
        (actor.failing_alarms, "failing alarm"),
    ];
    let counts = counts.into_iter().filter(|(count, _)| *count > 0);
    let counts =
        Vec::from_iter(counts.map(|(count, what)| format!("{count} {what}{}", if count == 1 { "" } else { "s" })));

    let oldest = report.failing.iter().filter(|work| with_keys && work.name == actor.name).map(|work| {
        let age = human_duration(i64::try_from(work.age_ms / 1_000).unwrap_or(i64::MAX));
        format!("{age} old: {work}")
    });
    (!counts.is_empty()).then(|| reports::FailingWork {
        name: actor.name.clone(),
        description: format!("{} has {}", actor.name, counts.join(" and ")),
        oldest: oldest.collect(),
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
    use phalanx_sharding::{EntityFailure, FailingActor};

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
            failing_actors: vec![FailingActor { description: format!("{key} panics"), ..FailingActor::default() }],
            ..HostReport::default()
        });

        assert_eq!(json!(of_node("n1", &report, true)).to_string().matches(key).count(), 5);
        let public = json!(of_node("n1", &report, false));
        assert!(!public.to_string().contains(key) && public["problem"].is_string(), "{public}");
    }
}
