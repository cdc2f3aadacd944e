//! API Priority and Fairness: decides which requests run and which wait, so that a flooding client cannot starve
//! others.
//!
//! ```text
//! request ── schema: FlowSchemas select priority level and flow ──▶ seats: PriorityLevelConfigurations limit
//! concurrency
//! watches, logs, proxies, connections to pods ────────────────────▶ streams: no user gets more than remain free
//! ```
//! The Kubernetes defaults apply until the cluster's objects have been read. Called by `routes` for everyone except
//! administrators.

mod measured;
mod schema;
mod seats;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderName, HeaderValue};
use k8s_openapi::api::flowcontrol::v1::{FlowSchema, PriorityLevelConfiguration};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::measured::{Measured, Present};
use self::schema::Schemas;
use self::seats::{Found, Seats, Ticket};
use super::long_running::Stay;
use super::user::User;
use phalanx_api::rbac::Ask;
use phalanx_api::{Object, Status, flowcontrol, meta};
use phalanx_objects::{ApiObject, Informer, InformerEvent, InformerOptions, Registry, WriteOptions};
use phalanx_sys::metrics::Metrics;

/// Concurrent requests of non-administrators. Kubernetes allows 400 reads and 200 writes.
const SEATS: usize = 600;
/// Concurrent watches, followed logs and connections to pods. One user can get half of them.
const STREAMS_MAX: usize = 40_000;
/// How long a request waits for a seat (kube-apiserver: a quarter of its `--request-timeout`).
pub const WAIT_MAX: Duration = Duration::from_secs(15);
/// The `Retry-After` of a rejected request.
const RETRY_AFTER_S: u32 = 1;
/// The delay before a new server checks the mandatory objects, and between attempts to recreate deleted ones.
const RESTORE_PAUSE: Duration = Duration::from_secs(5);
/// The priority level of requests that no FlowSchema matches.
const CATCH_ALL: &str = "catch-all";
/// The response headers that identify a request's FlowSchema and priority level.
pub const UID_HEADERS: [HeaderName; 2] = [
    HeaderName::from_static("x-kubernetes-pf-flowschema-uid"),
    HeaderName::from_static("x-kubernetes-pf-prioritylevel-uid"),
];

/// A 429 with the message of Kubernetes.
pub fn full() -> Status {
    Status::too_many_requests("too many requests, please try again later", RETRY_AFTER_S)
}

/// A request's permit, released on drop.
#[derive(Default)]
pub struct Place {
    _permit: Option<OwnedSemaphorePermit>,
    _seat: Option<Seat>,
    _executing: Option<Present>,
    _stream: Option<Stream>,
    stay: Option<Stay>,
}

impl Place {
    /// Ties the permit to a long-running request that ends when its credentials are revoked.
    #[must_use]
    pub fn staying(self, stay: Stay) -> Place {
        Place { stay: Some(stay), ..self }
    }

    /// The token that ends a long-running response on revocation or shutdown; `None` for a short request.
    pub fn stays(&self) -> Option<&CancellationToken> {
        self.stay.as_ref().map(Stay::end)
    }

    /// Like [`stays`](Self::stays), but falls back to the gateway's `stopping` token.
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
    /// The number of streams per user.
    streams: Mutex<HashMap<String, usize>>,
    metrics: Metrics,
}

/// The flow control state of one server.
#[derive(Clone)]
pub struct Flow(Arc<Shared>);

/// A seat of a level.
struct Seat {
    of: Arc<Shared>,
    level: String,
    flow: u64,
}

/// A request that is waiting for a seat.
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
            // If the waiter has just left, dropping the seat releases it again.
            drop(to.send(Seat { of: Arc::clone(&self.of), level, flow }));
        }
    }
}

/// The permit of a long-running request.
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

impl Flow {
    pub fn new(metrics: &Metrics) -> Flow {
        measured::describe(metrics);
        let flow = Flow(Arc::new(Shared {
            schemas: RwLock::default(),
            seats: Mutex::new(Seats::new(SEATS)),
            streams: Mutex::default(),
            metrics: metrics.clone(),
        }));
        flow.arrange(&flowcontrol::schemas(), &flowcontrol::levels());
        flow
    }

    /// The values of [`UID_HEADERS`] for a request.
    pub fn uids(&self, user: &User, ask: &Ask<'_>) -> Option<[HeaderValue; 2]> {
        self.0.schemas.read().classify(user, ask).and_then(|(schema, _)| schema.uids.clone())
    }

    /// Acquires a permit for a short request, waiting if necessary.
    ///
    /// # Errors
    /// 429 if the queue is full or the wait times out.
    pub async fn seat(&self, user: &User, ask: &Ask<'_>) -> Result<Place, Status> {
        let (schema, mut level, flow) = match self.0.schemas.read().classify(user, ask) {
            Some((schema, flow)) => (schema.name.clone(), schema.level().to_owned(), flow),
            None => (CATCH_ALL.to_owned(), CATCH_ALL.to_owned(), 0),
        };
        let (found, waiting) = {
            let mut seats = self.0.seats.lock();
            // The level may just have been deleted.
            if !seats.has(&level) {
                CATCH_ALL.clone_into(&mut level);
            }
            match seats.take(&level, flow) {
                Found::Full => {
                    let (ticket, waiting) = oneshot::channel();
                    (Found::Full, seats.wait(&level, flow, Waiting(ticket)).then_some(waiting))
                }
                found => (found, None),
            }
        };
        let measured = Measured::new(&self.0.metrics, schema, level.clone());
        let seat = match (found, waiting) {
            (Found::Exempt, _) => Ok(None),
            (Found::Seat, _) => Ok(Some(Seat { of: Arc::clone(&self.0), level, flow })),
            (Found::Full, None) => Err("queue-full"),
            (Found::Full, Some(waiting)) => {
                let (_queued, began) = (measured.queued(), Instant::now());
                let seat = tokio::time::timeout(WAIT_MAX, waiting).await.ok().and_then(Result::ok);
                measured.waited(began.elapsed(), seat.is_some());
                seat.map(Some).ok_or("time-out")
            }
        };
        match seat {
            Ok(seat) => Ok(Place { _seat: seat, _executing: Some(measured.dispatched()), ..Place::default() }),
            Err(reason) => {
                measured.rejected(reason);
                Err(full())
            }
        }
    }

    /// Acquires a permit for a long-running request.
    ///
    /// # Errors
    /// 429 if the user already has as many as remain free.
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
        // Without these levels, some requests could not be classified.
        let needed = flowcontrol::levels().into_iter().filter(needed);
        let levels: Vec<Object> = levels.iter().cloned().chain(needed).collect();
        // As in Kubernetes, a schema with a missing level is skipped, and later schemas match instead.
        let leads = |schema: &&Object| {
            let level = &schema["spec"]["priorityLevelConfiguration"]["name"];
            levels.iter().any(|known| level == meta::name(known))
        };
        let schemas: Vec<Object> = schemas.iter().filter(leads).cloned().collect();
        *self.0.schemas.write() = Schemas::of(&schemas, &levels);
        let mut seats = self.0.seats.lock();
        seats.arrange(&levels);
        measured::limits(&self.0.metrics, seats.nominal());
    }
}

fn objects<K: ApiObject>(informer: &Informer<K>) -> Vec<Object> {
    informer.objects().iter().filter_map(|object| serde_json::to_value(&**object).ok()).collect()
}

/// Decides when to check that the mandatory objects exist. Pure.
struct Upkeep {
    due: Option<Instant>,
}

impl Upkeep {
    /// A server gets no event for an object that was deleted before its first list. It therefore checks once, late
    /// enough for a new cluster to have created them.
    fn begun(now: Instant) -> Upkeep {
        Upkeep { due: Some(now + RESTORE_PAUSE) }
    }

    fn note_end(&mut self, now: Instant) {
        self.due = Some(now);
    }

    /// Only the leader checks. A new leader creates missing objects when it starts.
    fn is_due(&mut self, is_in_office: bool, now: Instant) -> bool {
        self.due = self.due.filter(|_| is_in_office);
        self.due.is_some_and(|due| due <= now)
    }

    fn checked(&mut self, is_whole: bool, now: Instant) {
        self.due = (!is_whole).then(|| now + RESTORE_PAUSE);
    }
}

/// Applies the cluster's flow control objects for as long as the gateway runs.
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
        // A partial configuration would classify requests wrongly.
        if !schemas.is_synced() || !levels.is_synced() {
            continue;
        }
        // This stays true during a brief loss of quorum, in which no other server takes over.
        let leads = registry.store().leadership().borrow().in_office;
        if upkeep.is_due(leads, Instant::now()) {
            let is_whole = restore(&registry).await;
            upkeep.checked(is_whole, Instant::now());
        }
        let (schemas, levels) = (objects(&schemas), objects(&levels));
        // A new cluster has none yet.
        if schemas.is_empty() || levels.is_empty() {
            continue;
        }
        flow.arrange(&schemas, &levels);
        if leads {
            for schema in &schemas {
                write_condition(&registry, schema, &levels).await;
            }
        }
    }
}

fn is_end<K>(event: &InformerEvent<K>) -> bool {
    matches!(event, InformerEvent::Deleted(_))
}

/// Creates the mandatory objects that are missing. Returns whether that succeeded.
async fn restore(registry: &Registry) -> bool {
    let made = registry.unasked().ensure_priorities().await;
    if let Err(status) = &made {
        tracing::warn!(error = status.message, "cannot create a mandatory flow control object; retrying");
    }
    made.is_ok()
}

/// Writes the condition that reports whether a schema's priority level exists. Only one server does this.
async fn write_condition(registry: &Registry, schema: &Object, levels: &[Object]) {
    let Some((kind, judged)) =
        registry.kind_of(schema).zip(flowcontrol::judged(schema, levels, jiff::Timestamp::now()))
    else {
        return;
    };
    let options = WriteOptions::default();
    // After a conflict, the other change triggers a new attempt.
    if let Err(status) = registry.update(&kind, None, meta::name(schema), Some("status"), judged, &options).await {
        tracing::debug!(schema = meta::name(schema), error = status.message, "cannot update the FlowSchema status");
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
    async fn flooding_client_is_queued_and_others_are_not() {
        let (flow, flood, other) = (Flow::new(&Metrics::default()), user("flood"), user("other"));
        let mut places = Vec::new();
        // A request without a seat waits until one is released, which never happens here.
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
        // Requests that gave up waiting leave nothing in the queues.
        let again = tokio::time::timeout(Duration::from_millis(1), flow.seat(&flood, &LIST)).await;
        assert!(again.is_ok_and(|place| place.is_ok()));
        let text = flow.0.metrics.text();
        for gauge in ["executing", "inqueue"] {
            let labels = "flow_schema=\"global-default\",priority_level=\"global-default\"";
            assert!(text.contains(&format!("_current_{gauge}_requests{{{labels}}} 0\n")), "{text}");
        }
        assert!(text.contains("_nominal_limit_seats{priority_level=\"catch-all\"} "), "{text}");
    }

    #[test]
    fn request_is_labeled_with_uids_of_its_schema_and_level() {
        let flow = Flow::new(&Metrics::default());
        assert_eq!(flow.uids(&user("jane"), &LIST), None);
        let (mut schemas, mut levels) = (flowcontrol::schemas(), flowcontrol::levels());
        for (objects, prefix) in [(&mut schemas, "schema"), (&mut levels, "level")] {
            for object in objects {
                let uid = format!("{prefix}-{}", meta::name(object));
                meta::set_text(object, "uid", &uid);
            }
        }
        flow.arrange(&schemas, &levels);
        assert_eq!(flow.uids(&user("jane"), &LIST).unwrap(), ["schema-global-default", "level-global-default"]);
    }

    #[test]
    fn flow_schema_with_missing_priority_level_is_ignored() {
        let (flow, mut schemas) = (Flow::new(&Metrics::default()), flowcontrol::schemas());
        let level = |schemas: &[Object]| {
            flow.arrange(schemas, &flowcontrol::levels());
            let classified =
                flow.0.schemas.read().classify(&user("jane"), &LIST).map(|(schema, _)| schema.level().to_owned());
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
    fn leader_checks_for_missing_default_flow_control_objects() {
        let begun = Instant::now();
        let after = |pauses: u32| begun + RESTORE_PAUSE * pauses;
        let mut upkeep = Upkeep::begun(begun);
        assert!(!upkeep.is_due(true, begun) && upkeep.is_due(true, after(1)), "no event tells of the first moments");
        upkeep.checked(false, after(1));
        assert!(!upkeep.is_due(true, after(1)) && upkeep.is_due(true, after(2)), "it is tried again");
        upkeep.checked(true, after(2));
        assert!(!upkeep.is_due(true, after(3)));
        upkeep.note_end(after(3));
        assert!(upkeep.is_due(true, after(3)));
        assert!(!upkeep.is_due(false, after(3)) && !upkeep.is_due(true, after(4)), "the next leader has done it");
    }

    #[test]
    fn streams_per_user_are_limited_by_free_capacity() {
        let (flow, flood, other) = (Flow::new(&Metrics::default()), user("flood"), user("other"));
        let places: Vec<Place> = std::iter::from_fn(|| flow.stream(&flood).ok()).collect();
        assert_eq!(places.len(), STREAMS_MAX / 2);
        assert!(flow.stream(&other).is_ok());
        drop(places);
        assert!(flow.0.streams.lock().is_empty());
    }
}
