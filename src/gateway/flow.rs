//! Priority and fairness: whose requests are answered now, and whose wait, so that nobody who floods this server keeps others out.
//!
//! ```text
//! request ── schema: FlowSchemas say which priority, and whose flow ──▶ seats: PriorityLevelConfigurations say how many at once
//! watches, logs, proxies, connections to pods ──────────────────────▶ streams: nobody has more of them than are still free
//! ```
//! Until the cluster's own objects have been read, Kubernetes' defaults hold. Called by `routes` for everybody but administrators.

mod schema;
mod seats;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::schema::Schemas;
use self::seats::{Found, Seats, Ticket};
use super::long_running::Stay;
use super::user::User;
use phalanx_api::rbac::Ask;
use phalanx_api::{Object, Status, flowcontrol, meta};
use phalanx_objects::{ApiObject, Informer, InformerEvent, InformerOptions, Registry, WriteOptions};

/// Requests of others than administrators that are worked on at once (Kubernetes: 400 reading and 200 writing).
const SEATS: usize = 600;
/// Watches, followed logs and connections to pods at once. One user alone gets half of them.
const STREAMS_MAX: usize = 40_000;
/// How long a request waits for a seat (kube-apiserver: a quarter of its `--request-timeout`).
pub const WAIT_MAX: Duration = Duration::from_secs(15);
/// When a refused client should come back.
const RETRY_AFTER_S: u32 = 1;
/// After this time a new server looks whether there is what every cluster has, and it is tried again to make what somebody has deleted of that.
const RESTORE_PAUSE: Duration = Duration::from_secs(5);
/// The level of what no FlowSchema names.
const CATCH_ALL: &str = "catch-all";

/// 429 in Kubernetes' words.
pub fn full() -> Status {
    Status::too_many_requests("too many requests, please try again later", RETRY_AFTER_S)
}

/// A request's place among all, given back when it is dropped.
#[derive(Default)]
pub struct Place {
    _permit: Option<OwnedSemaphorePermit>,
    _seat: Option<Seat>,
    _stream: Option<Stream>,
    stay: Option<Stay>,
}

impl Place {
    /// The same for a request that ends when its sender does not count any more.
    #[must_use]
    pub fn staying(self, stay: Stay) -> Place {
        Place { stay: Some(stay), ..self }
    }

    /// What ends the answer when its sender does not count any more, or with the gateway; `None` for one that is given at once.
    pub fn stays(&self) -> Option<&CancellationToken> {
        self.stay.as_ref().map(Stay::end)
    }

    /// The same for all answers. `stopping`: the gateway's.
    pub fn end(&self, stopping: &CancellationToken) -> CancellationToken {
        self.stays().unwrap_or(stopping).clone()
    }
}

impl From<OwnedSemaphorePermit> for Place {
    fn from(permit: OwnedSemaphorePermit) -> Place {
        Place { _permit: Some(permit), ..Place::default() }
    }
}

struct Shared {
    schemas: RwLock<Schemas>,
    seats: Mutex<Seats<Waiting>>,
    /// How many each user has.
    streams: Mutex<HashMap<String, usize>>,
}

/// Who may go on now.
#[derive(Clone)]
pub struct Flow(Arc<Shared>);

/// A seat of a level.
struct Seat {
    of: Arc<Shared>,
    level: String,
    flow: u64,
}

/// A request that waits for one.
struct Waiting(oneshot::Sender<Seat>);

impl Ticket for Waiting {
    fn is_gone(&self) -> bool {
        self.0.is_closed()
    }
}

impl Drop for Seat {
    fn drop(&mut self) {
        let seated = self.of.seats.lock().leave(&self.level, self.flow);
        for (level, flow, Waiting(to)) in seated {
            // Who has gone in this moment gives it back, too.
            drop(to.send(Seat { of: Arc::clone(&self.of), level, flow }));
        }
    }
}

/// Something that goes on for a while.
struct Stream {
    of: Arc<Shared>,
    user: String,
}

impl Drop for Stream {
    fn drop(&mut self) {
        let mut streams = self.of.streams.lock();
        if let Some(count) = streams.get_mut(&self.user) {
            *count -= 1;
            if *count == 0 {
                streams.remove(&self.user);
            }
        }
    }
}

impl Default for Flow {
    fn default() -> Flow {
        let mut seats = Seats::new(SEATS);
        seats.arrange(&flowcontrol::levels());
        Flow(Arc::new(Shared {
            schemas: RwLock::new(Schemas::of(&flowcontrol::schemas())),
            seats: Mutex::new(seats),
            streams: Mutex::default(),
        }))
    }
}

impl Flow {
    /// A place for a request that is answered at once. It may wait for that.
    ///
    /// # Errors
    /// 429 when too many wait already, or it has waited for too long.
    pub async fn seat(&self, user: &User, ask: &Ask<'_>) -> Result<Place, Status> {
        let classified = self.0.schemas.read().classify(user, ask).map(|(level, flow)| (level.to_owned(), flow));
        let (mut level, flow) = classified.unwrap_or_else(|| (CATCH_ALL.to_owned(), 0));
        let waiting = {
            let mut seats = self.0.seats.lock();
            // It may have gone in this moment.
            if !seats.has(&level) {
                CATCH_ALL.clone_into(&mut level);
            }
            match seats.take(&level, flow) {
                Found::Exempt => return Ok(Place::default()),
                Found::Seat => {
                    let seat = Seat { of: Arc::clone(&self.0), level, flow };
                    return Ok(Place { _seat: Some(seat), ..Place::default() });
                }
                Found::Full => {
                    let (ticket, waiting) = oneshot::channel();
                    if !seats.wait(&level, flow, Waiting(ticket)) {
                        return Err(full());
                    }
                    waiting
                }
            }
        };
        match tokio::time::timeout(WAIT_MAX, waiting).await {
            Ok(Ok(seat)) => Ok(Place { _seat: Some(seat), ..Place::default() }),
            _ => Err(full()),
        }
    }

    /// A place for an answer that goes on for a while.
    ///
    /// # Errors
    /// 429 for who has as many as are still free.
    pub fn stream(&self, user: &User) -> Result<Place, Status> {
        let mut streams = self.0.streams.lock();
        let taken: usize = streams.values().sum();
        let own = streams.get(&user.name).copied().unwrap_or(0);
        if own >= STREAMS_MAX.saturating_sub(taken) {
            return Err(full());
        }
        *streams.entry(user.name.clone()).or_default() += 1;
        let stream = Stream { of: Arc::clone(&self.0), user: user.name.clone() };
        Ok(Place { _stream: Some(stream), ..Place::default() })
    }

    fn arrange(&self, schemas: &[Object], levels: &[Object]) {
        let missing = |level: &Object| !levels.iter().any(|known| meta::name(known) == meta::name(level));
        let needed = |level: &Object| matches!(meta::name(level), "exempt" | CATCH_ALL) && missing(level);
        // Without these some requests would belong nowhere.
        let needed = flowcontrol::levels().into_iter().filter(needed);
        let levels: Vec<Object> = levels.iter().cloned().chain(needed).collect();
        // One that names a level which is not there counts for nobody, as in Kubernetes: what it matches is for those behind it.
        let leads = |schema: &&Object| {
            let level = &schema["spec"]["priorityLevelConfiguration"]["name"];
            levels.iter().any(|known| level == meta::name(known))
        };
        let schemas: Vec<Object> = schemas.iter().filter(leads).cloned().collect();
        *self.0.schemas.write() = Schemas::of(&schemas);
        self.0.seats.lock().arrange(&levels);
    }
}

fn objects<K: ApiObject>(informer: &Informer<K>) -> Vec<Object> {
    informer.objects().iter().filter_map(|object| serde_json::to_value(&**object).ok()).collect()
}

/// When to see whether there are all priorities that every cluster has. Pure.
struct Upkeep {
    due: Option<Instant>,
}

impl Upkeep {
    /// What was deleted before a server has read its first lists is in none of its events. So it looks once, when a cluster that is being made has them.
    fn begun(now: Instant) -> Upkeep {
        Upkeep { due: Some(now + RESTORE_PAUSE) }
    }

    fn note_end(&mut self, now: Instant) {
        self.due = Some(now);
    }

    /// Whoever takes the office next makes what is missing as it begins.
    fn is_due(&mut self, is_in_office: bool, now: Instant) -> bool {
        self.due = self.due.filter(|_| is_in_office);
        self.due.is_some_and(|due| due <= now)
    }

    fn looked(&mut self, is_whole: bool, now: Instant) {
        self.due = (!is_whole).then(|| now + RESTORE_PAUSE);
    }
}

/// Goes by the cluster's objects for as long as the gateway runs.
pub async fn follow(flow: Flow, registry: Registry, stopping: CancellationToken) {
    let (schemas, mut schema_events) = Informer::<FlowSchema>::start(&registry, InformerOptions::default());
    let (levels, mut level_events) =
        Informer::<PriorityLevelConfiguration>::start(&registry, InformerOptions::default());
    let mut upkeep = Upkeep::begun(Instant::now());
    loop {
        let due = upkeep.due.filter(|_| schemas.is_synced() && levels.is_synced());
        let deleted = tokio::select! {
            () = stopping.cancelled() => return,
            event = schema_events.recv() => event.map(|event| is_end(&event)),
            event = level_events.recv() => event.map(|event| is_end(&event)),
            () = tokio::time::sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => Some(false),
        };
        let Some(mut deleted) = deleted else { return };
        while let Ok(event) = schema_events.try_recv() {
            deleted |= is_end(&event);
        }
        while let Ok(event) = level_events.try_recv() {
            deleted |= is_end(&event);
        }
        if deleted {
            upkeep.note_end(Instant::now());
        }
        // Half of them would be other rules.
        if !schemas.is_synced() || !levels.is_synced() {
            continue;
        }
        // Not only while a majority answers: nobody else begins for the moment in which it does not.
        let leads = registry.store().leadership().borrow().in_office;
        if upkeep.is_due(leads, Instant::now()) {
            let is_whole = restore(&registry).await;
            upkeep.looked(is_whole, Instant::now());
        }
        let (schemas, levels) = (objects(&schemas), objects(&levels));
        // A cluster that is being made has none yet.
        if schemas.is_empty() || levels.is_empty() {
            continue;
        }
        flow.arrange(&schemas, &levels);
        if leads {
            for schema in &schemas {
                say(&registry, schema, &levels).await;
            }
        }
    }
}

fn is_end<K>(event: &InformerEvent<K>) -> bool {
    matches!(event, InformerEvent::Deleted(_))
}

/// Makes what is missing of that which every cluster has. Answers whether it is there.
async fn restore(registry: &Registry) -> bool {
    let made = registry.unasked().ensure_priorities().await;
    if let Err(status) = &made {
        tracing::warn!(error = status.message, "cannot make a priority that every cluster has; trying again");
    }
    made.is_ok()
}

/// Writes down whether a schema names a level that is there, as one server does.
async fn say(registry: &Registry, schema: &Object, levels: &[Object]) {
    let Some((kind, judged)) =
        registry.kind_of(schema).zip(flowcontrol::judged(schema, levels, jiff::Timestamp::now()))
    else {
        return;
    };
    let options = WriteOptions::default();
    // Somebody may have changed it: that is another event.
    if let Err(status) = registry.update(&kind, None, meta::name(schema), Some("status"), judged, &options).await {
        tracing::debug!(schema = meta::name(schema), error = status.message, "its condition was not written");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn user(name: &str) -> User {
        User { name: name.to_owned(), ..User::default() }.known()
    }

    const LIST: Ask<'static> =
        Ask::Resource { verb: "list", group: "", resource: "pods", subresource: "", namespace: "a", name: "" };

    #[tokio::test(start_paused = true)]
    async fn who_floods_the_server_waits_and_others_do_not() {
        let (flow, flood, other) = (Flow::default(), user("flood"), user("other"));
        let mut places = Vec::new();
        // A request that has no seat waits until somebody leaves, here for ever.
        while let Ok(place) = tokio::time::timeout(Duration::from_millis(1), flow.seat(&flood, &LIST)).await {
            places.push(place.unwrap());
        }
        assert!(places.len() > 10 && places.len() < SEATS, "{}", places.len());
        drop(tokio::time::timeout(Duration::from_millis(1), flow.seat(&other, &LIST)).await.unwrap().unwrap());
        let waiting = flow.seat(&flood, &LIST);
        let leaves = async {
            tokio::task::yield_now().await;
            places.truncate(places.len() / 2);
        };
        let (seated, ()) = tokio::join!(waiting, leaves);
        assert!(seated.is_ok());
        drop((seated, places));
        // Nothing is left of those who have gone while they waited.
        let again = tokio::time::timeout(Duration::from_millis(1), flow.seat(&flood, &LIST)).await;
        assert!(again.is_ok_and(|place| place.is_ok()));
    }

    #[test]
    fn a_schema_without_its_level_takes_nobody_their_place() {
        let (flow, mut schemas) = (Flow::default(), flowcontrol::schemas());
        let level = |schemas: &[Object]| {
            flow.arrange(schemas, &flowcontrol::levels());
            let classified = flow.0.schemas.read().classify(&user("jane"), &LIST).map(|(level, _)| level.to_owned());
            classified.unwrap()
        };
        assert_eq!(level(&schemas), "global-default");
        let mut wrong = schemas.last().unwrap().clone();
        wrong["metadata"]["name"] = "wrong".into();
        wrong["spec"]["matchingPrecedence"] = 1.into();
        wrong["spec"]["priorityLevelConfiguration"]["name"] = "mistyped".into();
        schemas.push(wrong);
        assert_eq!(level(&schemas), "global-default");
    }

    #[test]
    fn whoever_leads_looks_for_what_may_be_missing() {
        let begun = Instant::now();
        let after = |pauses: u32| begun + RESTORE_PAUSE * pauses;
        let mut upkeep = Upkeep::begun(begun);
        assert!(!upkeep.is_due(true, begun) && upkeep.is_due(true, after(1)), "no event tells of the first moments");
        upkeep.looked(false, after(1));
        assert!(!upkeep.is_due(true, after(1)) && upkeep.is_due(true, after(2)), "it is tried again");
        upkeep.looked(true, after(2));
        assert!(!upkeep.is_due(true, after(3)));
        upkeep.note_end(after(3));
        assert!(upkeep.is_due(true, after(3)));
        assert!(!upkeep.is_due(false, after(3)) && !upkeep.is_due(true, after(4)), "the next leader has done it");
    }

    #[test]
    fn nobody_has_more_streams_than_are_free() {
        let (flow, flood, other) = (Flow::default(), user("flood"), user("other"));
        let places: Vec<Place> = std::iter::from_fn(|| flow.stream(&flood).ok()).collect();
        assert_eq!(places.len(), STREAMS_MAX / 2);
        assert!(flow.stream(&other).is_ok());
        drop(places);
        assert!(flow.0.streams.lock().is_empty());
    }
}
