//! Clients for a cluster of real processes. They mirror the simulated clients, but use ConfigMaps over HTTPS at each
//! server's own address.
//!
//! After a timeout, a connection error or a 5xx response, the outcome of a request is unknown.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::api::{DeleteParams, ListParams, ObjectMeta, PostParams, WatchEvent, WatchParams};
use phalanx_store::{KeyValue, Revision, StoreError, TxnResult};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::Scene;
use super::cluster::Server;
use crate::chance::Chance;
use crate::linear::{Action, Call, Value};

/// The object that makes watchers exit.
const END: &str = "the-end";
const SHARED: &str = "default";
/// A namespace that every cluster has.
const LEDGER: &str = "kube-public";
/// Few keys at a time, so that clients contend.
const KEYS: u64 = 4;
/// Clients move to new keys after this many seconds, because short histories are faster to check.
const KEYS_FOR_S: u64 = 15;
/// Between two requests of a client.
const PAUSE_MS: RangeInclusive<u64> = 5..=60;
const LEDGER_PAUSE_MS: RangeInclusive<u64> = 20..=150;
/// The number of probe writers per server. A client that is blocked on a frozen server cannot detect when writes
/// resume.
pub const PULSES: u64 = 4;
const PULSE_MS: RangeInclusive<u64> = 50..=150;
/// How long a watcher stays with a server.
const STAY_MS: RangeInclusive<u64> = 100..=4_000;
/// The request timeout.
const ANSWER_MAX: Duration = Duration::from_secs(3);
/// The convergence timeout after the last fault, generous enough for a busy machine.
const CALM_MAX: Duration = Duration::from_secs(30);
/// The page size of lists.
const PART: u32 = 1_000;

/// The outcome of a request.
enum Answer<T> {
    Done(T),
    /// There is no such object.
    Absent,
    /// There is one already.
    Exists,
    /// Nothing was done.
    Refused,
    /// The request may have taken effect, or may do so later.
    Unknown,
}

async fn ask<T>(request: impl Future<Output = Result<T, kube::Error>>) -> Answer<T> {
    match timeout(ANSWER_MAX, request).await {
        Ok(Ok(done)) => Answer::Done(done),
        Ok(Err(kube::Error::Api(status))) if status.is_already_exists() => Answer::Exists,
        Ok(Err(kube::Error::Api(status))) if status.is_not_found() => Answer::Absent,
        Ok(Err(kube::Error::Api(status))) if (400..500).contains(&status.code) && status.code != 408 => Answer::Refused,
        _ => Answer::Unknown,
    }
}

/// A request for one of the shared objects.
struct Request {
    key: u64,
    name: String,
    /// The logical start time. It is also the written value, so that a read identifies the write.
    began: u64,
    /// The highest revision seen by any client before the request.
    before: Revision,
}

/// Writes, deletes, reads and swaps the objects that all share, until the end.
pub async fn share(scene: Arc<Scene>, mut chance: Chance) {
    // The last value and version that this client saw of each object, for compare-and-swap.
    let mut known: BTreeMap<u64, (Value, Option<String>)> = BTreeMap::new();
    while !scene.is_over() {
        sleep(chance.ms(PAUSE_MS)).await;
        let Some(server) = chance.pick(&scene.cluster.servers) else { return };
        let (key, what) = (chance.below(KEYS), chance.below(10));
        let key = scene.elapsed().as_secs() / KEYS_FOR_S * KEYS + key;
        let before = scene.invariants.lock().revisions.newest();
        let request = Request { key, name: format!("shared-{key}"), began: scene.moment(), before };
        if what < 4 {
            match read(&scene, &server, &request, what < 2).await {
                Some(now) => known.insert(key, now),
                None => known.remove(&key),
            };
            continue;
        }
        let (maps, name, params) = (server.config_maps(SHARED), request.name.as_str(), PostParams::default());
        let (from, version) = known.remove(&key).unwrap_or_default();
        let to = Some(request.began);
        let (answer, action) = match what {
            // An unconditional update, if the object exists.
            4..=5 => {
                let written = config_map(name, request.began, None);
                (ask(maps.replace(name, &params, &written)).await, Action::Write(to))
            }
            6 => {
                let answer = match ask(maps.delete(name, &DeleteParams::default())).await {
                    // The response has no revision.
                    Answer::Done(_) => Answer::Done(ConfigMap::default()),
                    Answer::Absent => Answer::Absent,
                    Answer::Exists | Answer::Refused => Answer::Refused,
                    Answer::Unknown => Answer::Unknown,
                };
                (answer, Action::Write(None))
            }
            _ if from.is_some() => {
                let written = config_map(name, request.began, version);
                (ask(maps.replace(name, &params, &written)).await, Action::Swap { from, to })
            }
            _ => {
                let written = config_map(name, request.began, None);
                (ask(maps.create(&params, &written)).await, Action::Swap { from: None, to })
            }
        };
        if let Some(now) = was_written(&scene, &request, action, answer) {
            known.insert(key, now);
        }
    }
}

/// Reads an object, and returns its value and version.
async fn read(scene: &Scene, server: &Server, request: &Request, alone: bool) -> Option<(Value, Option<String>)> {
    let maps = server.config_maps(SHARED);
    let found = if alone {
        let Answer::Done(found) = ask(maps.get_opt(&request.name)).await else { return None };
        found
    } else {
        let only = ListParams::default().fields(&format!("metadata.name={}", request.name));
        let Answer::Done(list) = ask(maps.list(&only)).await else { return None };
        let revision = number(list.metadata.resource_version.as_deref())?;
        scene.invariants.lock().revisions.read(request.before, revision);
        list.items.into_iter().next()
    };
    let value = found.as_ref().and_then(value);
    let call = Call { began: request.began, ended: Some(scene.moment()), action: Action::Read(value) };
    scene.invariants.lock().linearizable.note(request.key, call);
    scene.count("reads");
    Some((value, found.and_then(|map| map.metadata.resource_version)))
}

/// Records a write, and returns the object's value and version if they are known.
fn was_written(
    scene: &Scene,
    request: &Request,
    action: Action,
    answer: Answer<ConfigMap>,
) -> Option<(Value, Option<String>)> {
    let (began, ended) = (request.began, Some(scene.moment()));
    let mut invariants = scene.invariants.lock();
    match answer {
        Answer::Done(map) => {
            invariants.linearizable.note(request.key, Call { began, ended, action });
            scene.count("writes");
            let version = map.metadata.resource_version;
            let revision = number(version.as_deref())?;
            invariants.revisions.wrote(request.before, revision, &request.name, Some(began));
            Some((Some(began), version))
        }
        // A write to a missing object is a read of its absence.
        Answer::Absent => {
            invariants.linearizable.note(request.key, Call { began, ended, action: Action::Read(None) });
            scene.count("writes to missing objects");
            None
        }
        Answer::Unknown => {
            invariants.linearizable.note(request.key, Call { began, ended: None, action });
            scene.count("writes with an unknown outcome");
            None
        }
        // If the write took effect anyway, a later read fails the check.
        Answer::Exists | Answer::Refused => {
            scene.count("rejected writes");
            None
        }
    }
}

fn config_map(name: &str, value: u64, version: Option<String>) -> ConfigMap {
    ConfigMap {
        metadata: ObjectMeta { name: Some(name.to_owned()), resource_version: version, ..ObjectMeta::default() },
        data: Some(BTreeMap::from([("value".to_owned(), value.to_string())])),
        ..ConfigMap::default()
    }
}

fn value(map: &ConfigMap) -> Value {
    map.data.as_ref()?.get("value")?.parse().ok()
}

fn number(version: Option<&str>) -> Option<Revision> {
    version?.parse().ok()
}

/// Creates one object after the other, until the end.
pub async fn fill_ledger(scene: Arc<Scene>, client: u64, mut chance: Chance) {
    let mut n = 0;
    while !scene.is_over() {
        sleep(chance.ms(LEDGER_PAUSE_MS)).await;
        let Some(server) = chance.pick(&scene.cluster.servers) else { return };
        n += 1;
        let name = format!("ledger-{client}-{n}");
        let before = scene.invariants.lock().revisions.newest();
        let answer = ask(server.config_maps(LEDGER).create(&PostParams::default(), &config_map(&name, n, None))).await;
        let mut invariants = scene.invariants.lock();
        let done = |succeeded, revision| Ok(TxnResult { succeeded, revision, responses: Vec::new() });
        let answer = match answer {
            Answer::Done(map) => {
                let revision = number(map.metadata.resource_version.as_deref()).unwrap_or_default();
                invariants.revisions.wrote(before, revision, &name, Some(n));
                scene.count("ledger entries");
                done(true, revision)
            }
            Answer::Exists => done(false, 0),
            Answer::Absent | Answer::Refused => Err(StoreError::Closed),
            Answer::Unknown => Err(StoreError::Unknown { deadline_ms: 0 }),
        };
        invariants.acknowledged.created(name, &answer);
    }
}

/// Repeatedly writes one object through one server, to measure write pauses.
pub async fn pulse(scene: Arc<Scene>, server: Server, pulse: u64, mut chance: Chance) {
    let (maps, params) = (server.config_maps(SHARED), PostParams::default());
    let name = format!("pulse-{}-{pulse}", server.name);
    let (mut n, mut is_there) = (0, false);
    while !scene.is_over() {
        sleep(chance.ms(PULSE_MS)).await;
        n += 1;
        let before = scene.invariants.lock().revisions.newest();
        let (began, written) = (scene.elapsed(), config_map(&name, n, None));
        let answer = match is_there {
            true => ask(maps.replace(&name, &params, &written)).await,
            false => ask(maps.create(&params, &written)).await,
        };
        is_there |= matches!(answer, Answer::Done(_) | Answer::Exists);
        if let Answer::Done(map) = answer
            && let Some(revision) = number(map.metadata.resource_version.as_deref())
        {
            scene.pauses.lock().wrote(began, scene.elapsed());
            scene.invariants.lock().revisions.wrote(before, revision, &name, Some(n));
            scene.count("pulses");
        }
    }
}

/// Follows all changes until [`END`].
pub async fn watch(scene: Arc<Scene>, watcher: u64, mut chance: Chance) {
    let mut last = None;
    loop {
        sleep(Duration::from_millis(10)).await;
        let Some(server) = chance.pick(&scene.cluster.servers) else { return };
        let until = Instant::now() + chance.ms(STAY_MS);
        let maps = server.all_config_maps();
        let Some(after) = last else {
            let only = ListParams::default().fields(&format!("metadata.name={END}"));
            let Answer::Done(list) = ask(maps.list(&only)).await else { continue };
            let Some(revision) = number(list.metadata.resource_version.as_deref()) else { continue };
            scene.invariants.lock().watches.begin(watcher, revision);
            scene.count("watcher lists");
            last = Some(revision);
            if !list.items.is_empty() {
                return;
            }
            continue;
        };
        let (params, after) = (WatchParams::default(), after.to_string());
        let Ok(Ok(changes)) = timeout(ANSWER_MAX, maps.watch(&params, &after)).await else { continue };
        let mut changes = pin!(changes);
        while let Ok(Some(Ok(event))) = timeout_at(until, changes.next()).await {
            let (map, is_gone) = match event {
                WatchEvent::Added(map) | WatchEvent::Modified(map) => (map, false),
                WatchEvent::Deleted(map) => (map, true),
                WatchEvent::Bookmark(mark) => {
                    // All events up to this revision were delivered.
                    if let Some(revision) = number(Some(&mark.metadata.resource_version)) {
                        scene.invariants.lock().watches.note(watcher, revision, Vec::new());
                        last = last.max(Some(revision));
                    }
                    continue;
                }
                // Relist and resume, like a real client.
                WatchEvent::Error(status) => {
                    if status.code == 410 {
                        last = None;
                    }
                    break;
                }
            };
            // Skip the cluster's own ConfigMaps, of which it may write several in one revision.
            let Some(had) = value(&map) else { continue };
            let now = if is_gone { None } else { Some(had) };
            let Some(revision) = number(map.metadata.resource_version.as_deref()) else { continue };
            let name = map.metadata.name.unwrap_or_default();
            let is_end = name == END;
            scene.invariants.lock().watches.note(watcher, revision, vec![(revision, name, now)]);
            scene.count("watch events");
            last = last.max(Some(revision));
            if is_end {
                return;
            }
        }
    }
}

/// Waits until every server has accepted a write. With `last`, then creates [`END`].
pub async fn take_writes(scene: &Scene, last: bool) -> Result<(), String> {
    let deadline = Instant::now() + CALM_MAX;
    let named = scene.cluster.servers.iter().map(|server| (server, format!("calm-{}-{last}", server.name)));
    let end = scene.cluster.servers.first().filter(|_| last).map(|server| (server, END.to_owned()));
    for (server, name) in named.chain(end) {
        let maps = server.config_maps(SHARED);
        // An earlier attempt may have succeeded without a response.
        while !matches!(
            ask(maps.create(&PostParams::default(), &config_map(&name, 0, None))).await,
            Answer::Done(_) | Answer::Exists
        ) {
            if Instant::now() >= deadline {
                let server = &server.name;
                return Err(format!(
                    "the cluster converges: {server} accepts no writes {CALM_MAX:?} after the last fault"
                ));
            }
            sleep(Duration::from_millis(20)).await;
        }
    }
    Ok(())
}

/// Compares what was acknowledged with what each server has in the end.
pub async fn check_ledger(scene: &Scene) -> Result<(), String> {
    for server in &scene.cluster.servers {
        let (maps, mut found, mut rest) = (server.config_maps(LEDGER), Vec::new(), None::<String>);
        loop {
            let mut params = ListParams::default().limit(PART);
            params.continue_token = rest;
            let Answer::Done(part) = ask(maps.list(&params)).await else {
                return Err(format!("the cluster converges: cannot list the ledger on {}", server.name));
            };
            found.extend(part.items.into_iter().map(|map| stored(scene, map)));
            rest = part.metadata.continue_.filter(|token| !token.is_empty());
            if rest.is_none() {
                break;
            }
        }
        scene.invariants.lock().acknowledged.check(server.id, &found);
    }
    Ok(())
}

/// Converts an object to a store entry. It counts as written once if it still has the acknowledged revision.
fn stored(scene: &Scene, map: ConfigMap) -> KeyValue {
    let name = map.metadata.name.unwrap_or_default();
    let revision = number(map.metadata.resource_version.as_deref()).unwrap_or_default();
    let is_first = scene.invariants.lock().revisions.changes.get(&revision).is_some_and(|(key, _)| *key == name);
    KeyValue {
        key: name.as_str().into(),
        value: "".into(),
        create_revision: revision,
        mod_revision: revision,
        version: if is_first { 1 } else { 2 },
    }
}

#[cfg(test)]
mod tests {
    use kube::core::Status;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_rejection_means_not_applied() {
        let said = |code, reason: &'static str| {
            let status = Status { code, reason: reason.to_owned(), ..Status::default() };
            ask(async move { Err::<(), _>(kube::Error::Api(Box::new(status))) })
        };
        assert!(matches!(said(409, "AlreadyExists").await, Answer::Exists));
        assert!(matches!(said(409, "Conflict").await, Answer::Refused));
        assert!(matches!(said(404, "NotFound").await, Answer::Absent));
        assert!(matches!(said(429, "TooManyRequests").await, Answer::Refused));
        assert!(matches!(said(504, "Timeout").await, Answer::Unknown));
        assert!(matches!(said(503, "ServiceUnavailable").await, Answer::Unknown));
        assert!(matches!(ask(std::future::pending::<Result<(), _>>()).await, Answer::Unknown));
        assert!(matches!(ask(async { Ok(1) }).await, Answer::Done(1)));
    }
}
