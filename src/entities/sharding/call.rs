//! The caller's side of a call: it finds the actor's node in the table, sends the message, and repeats it.
//!
//! A plain call is repeated only after a refusal that proves that it was not delivered, so delivery is at most once. A
//! call that is repeatable or has an idempotency key is also repeated after its node or its shard was lost.

use std::fmt;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx_actors::{Backoff, Exit, Pid, Trace};
use phalanx_transport::{AskError, Packed, Remote, RemoteAddress, Transport};
use serde::de::DeserializeOwned;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::Span;

use crate::client::{Actors, CALL_TIMEOUT, KEY_BYTES_MAX, MESSAGE_BYTES_MAX, Routes};
use crate::cycles::Waiting;
use crate::entity::Scope;
use crate::error::CallError;
use crate::history::Binding;
use crate::host;
use crate::pipe::dial::Pipe;
use crate::pipe::{self, ToHost};
use crate::report::HostProblem;
use crate::spans::{self, Caller};
use crate::table::{Mode, SessionId, describe};
use crate::ticket::Ticket;
use crate::wire::{CallId, HOST_PATH, Locate, Origin, Outcome, Refusal, Request, Wait};

/// The backoff before a refused call is repeated. A new table ends the delay.
const RETRY: Backoff = Backoff::doubling(Duration::from_millis(1), Duration::from_millis(100));
/// How often even [`Style::Once`] waits for its stamp to be confirmed, which takes a new table or a probe.
const CONFIRMATION_DELAYS_MAX: u32 = 12;
/// Longer timeouts are shortened to this, about 49 days.
pub(crate) const TIMEOUT_MAX: Duration = Duration::from_millis(u32::MAX as u64);

/// An entity, a singleton or a set of replicas.
#[derive(Clone)]
pub(crate) struct Target {
    actors: Actors,
    mode: Mode,
    kind: String,
    key: String,
}

#[derive(Clone, PartialEq, Eq)]
pub(crate) enum Style {
    Ask,
    /// An ask that fails at the first refusal, and so takes no place among the waiting calls.
    Once,
    /// An ask that may be handled more than once.
    Repeatable,
    /// An ask with this idempotency key.
    Idempotent(String),
    Tell,
}

/// An encoded reply.
pub(crate) struct Replied<'a> {
    target: &'a Target,
    reply: Bytes,
    transport: Transport,
}

impl Replied<'_> {
    pub fn decode<T: DeserializeOwned>(self) -> Result<T, CallError> {
        self.transport.unpack(&self.reply).map_err(|error| match error {
            AskError::BadReply { reason, .. } => {
                self.target.interrupted(format_args!("the reply is unreadable: {reason}"))
            }
            other => self.target.interrupted(other),
        })
    }
}

struct Route {
    transport: Transport,
    node: String,
    session: SessionId,
    /// The token of the shard. A replica has 0.
    token: u64,
    way: Way,
}

enum Way {
    Local(Weak<host::Shared>),
    Remote(Arc<Pipe>),
}

/// Why one attempt of a call returned no reply.
enum Attempt {
    /// The message was not delivered.
    Refused(String),
    /// See [`Refusal::Unconfirmed`].
    Unconfirmed(Option<u64>),
    /// The actor's node or shard was lost, and the message may have been handled.
    Lost(CallError),
    Failed(CallError),
}

impl From<CallError> for Attempt {
    fn from(error: CallError) -> Self {
        Self::Failed(error)
    }
}

impl Target {
    pub fn new(actors: Actors, mode: Mode, name: &str, key: String) -> Self {
        Self { actors, mode, kind: mode.kind(name), key }
    }

    pub fn key(&self) -> &str {
        &self.key
    }

    pub fn actors(&self) -> &Actors {
        &self.actors
    }

    /// Sends a message. The future is boxed, so that it is compiled here and not for each type of message.
    pub fn call(
        &self,
        message: Result<Packed, AskError>,
        style: Style,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Replied<'_>, CallError>> {
        self.call_from(Origin::default(), message, style, limit)
    }

    pub fn call_from(
        &self,
        origin: Origin,
        message: Result<Packed, AskError>,
        style: Style,
        limit: Duration,
    ) -> BoxFuture<'_, Result<Replied<'_>, CallError>> {
        Box::pin(async move {
            let sender = self.actors.sender();
            if Scope::of_handler(&self.actors).is_some() {
                // When a handler first waits, its entity saves the earlier calls whose changes the handler has seen.
                tokio::task::yield_now().await;
            }

            let request = self.request(origin, message, &style)?;
            let deadline = Instant::now() + limit.min(TIMEOUT_MAX);

            let attempt = |route, was_sent| {
                let mut request = request.clone();
                request.origin.is_repeated = was_sent;
                self.send(route, request, sender.as_deref(), deadline)
            };
            let (reply, transport) = self.repeat(attempt, deadline, &style).await?;
            Ok(Replied { target: self, reply, transport })
        })
    }

    /// Starts the actor if necessary, and returns its address.
    pub fn locate(&self) -> BoxFuture<'_, Result<(RemoteAddress, Transport), CallError>> {
        Box::pin(async move {
            check_length(&self.key)?;
            let locate = &Locate { kind: self.kind.clone(), key: self.key.clone() };
            let deadline = Instant::now() + CALL_TIMEOUT;

            let attempt = |route: Route, _| async move {
                // A request holds a place in the transport, which Raft needs too.
                let _slot = self.reserve(self.actors.locate_slots(), 1, deadline).await?;
                self.ask_host(&route, locate, deadline).await
            };
            self.repeat(attempt, deadline, &Style::Ask).await
        })
    }

    fn request(&self, origin: Origin, message: Result<Packed, AskError>, style: &Style) -> Result<Request, CallError> {
        check_length(&self.key)?;
        let message = message.map_err(|error| self.bad_message(error))?;
        let bytes = message.body().len();
        if bytes > MESSAGE_BYTES_MAX {
            let advice = "split it, or store the data elsewhere and send its address";
            return Err(
                self.bad_message(format_args!("it has {bytes} bytes, and the limit is {MESSAGE_BYTES_MAX}; {advice}"))
            );
        }

        let is_one_way = matches!(style, Style::Tell);
        let idempotency_key = match style {
            Style::Idempotent(key) => Some(check_length(key).map(|()| key.clone())?),
            Style::Ask | Style::Once | Style::Repeatable | Style::Tell => None,
        };
        Ok(Request {
            kind: self.kind.clone(),
            key: self.key.clone(),
            timeout_ms: 0,
            is_nested: self.actors.is_nested(),
            is_blocking: false,
            is_one_way,
            idempotency_key,
            span: None,
            trace: Trace::current(),
            message,
            origin,
            stamp: None,
        })
    }

    /// Makes attempts until one has a result that is final. Each is told whether an earlier one may have been handled.
    async fn repeat<T, F>(
        &self,
        attempt: impl Fn(Route, bool) -> F,
        deadline: Instant,
        style: &Style,
    ) -> Result<(T, Transport), CallError>
    where
        F: Future<Output = Result<T, Attempt>>,
    {
        let is_idempotent = matches!(style, Style::Repeatable | Style::Idempotent(_));
        let mut routes = self.actors.routes();
        let mut turn = if self.mode == Mode::Replicated { self.actors.next_turn() } else { 0 };
        let mut full_delays = 0_u32;
        let mut was_sent = false;

        let error = loop {
            let route = self.route(&routes.borrow_and_update(), turn);
            let outcome = match route {
                Ok(route) => {
                    let transport = route.transport.clone();
                    attempt(route, was_sent).await.map(|reply| (reply, transport))
                }
                Err(refused) => Err(refused),
            };
            let is_early = matches!(outcome, Err(Attempt::Unconfirmed(_))) && full_delays < CONFIRMATION_DELAYS_MAX;
            let error = match outcome {
                Ok(done) => return Ok(done),
                Err(Attempt::Refused(reason)) => CallError::Unavailable { actor: self.to_string(), reason },
                Err(Attempt::Unconfirmed(history)) => CallError::Unavailable {
                    actor: self.to_string(),
                    reason: Refusal::Unconfirmed(history).to_string(),
                },
                Err(Attempt::Lost(error)) if is_idempotent => {
                    was_sent = true;
                    error
                }
                Err(Attempt::Lost(error) | Attempt::Failed(error)) => break error,
            };

            let delay = RETRY.delay(full_delays, 0.0);
            if (*style == Style::Once && !is_early) || Instant::now() + delay + RETRY.initial >= deadline {
                break error;
            }
            let _waiting = match self.actors.begin_waiting() {
                Ok(place) => place,
                Err(overloaded) => break overloaded,
            };
            if timeout(delay, routes.changed()).await.is_err() {
                full_delays = full_delays.saturating_add(1);
            }
            turn = turn.wrapping_add(1);
        };

        // The last error must not deny what an earlier attempt may have done.
        Err(if was_sent && !error.may_have_been_handled() { self.interrupted(error) } else { error })
    }

    /// Returns the node to send to, or why the call must wait.
    fn route(&self, routes: &Routes, turn: usize) -> Result<Route, Attempt> {
        let (transport, host) =
            routes.local.as_ref().ok_or_else(|| Attempt::Refused("this node is not running".into()))?;
        if routes.is_forbidden {
            return Err(CallError::Forbidden { node: transport.node().to_string() }.into());
        }

        let table = &routes.table;
        let found = if self.mode == Mode::Replicated {
            let replicas = table.hosts.iter().filter(|(node, host)| {
                !host.is_leaving && host.kinds.contains(&self.kind) && transport.is_connected(node)
            });
            let replicas: Vec<_> = replicas.map(|(node, host)| (node, host.session, 0)).collect();
            turn.checked_rem(replicas.len()).map(|at| replicas[at])
        } else {
            let owner = table.shard(&self.kind, &self.key).and_then(|(_, owner)| owner);
            owner.map(|owner| (&owner.node, owner.session, owner.token))
        };
        let Some((node, session, token)) = found.filter(|(node, session, _)| table.has_session(node, *session)) else {
            if table.hosts.values().any(|host| host.kinds.contains(&self.kind)) {
                return Err(refused(routes, "the nodes that have it are leaving, cordoned or unreachable"));
            }
            let unknown = || "no running node has registered it".into();
            return Err(Attempt::Refused(routes.problem.clone().unwrap_or_else(unknown)));
        };

        let way = match routes.pipes.get(node) {
            _ if **node == **transport.node() => Way::Local(host.clone()),
            // Without a connection nothing is sent, so the call can wait for the next owner.
            Some((known, pipe)) if *known == session && transport.is_connected(node) => Way::Remote(pipe.clone()),
            _ => return Err(refused(routes, &missing_pipe(routes, transport, node))),
        };
        Ok(Route { transport: transport.clone(), node: node.clone(), session, token, way })
    }

    async fn send(
        &self,
        route: Route,
        mut request: Request,
        sender: Option<&Binding>,
        deadline: Instant,
    ) -> Result<Bytes, Attempt> {
        let stamp = sender.map(|sender| sender.stamp(route.token).map(Box::new)).transpose();
        request.stamp = stamp.map_err(|error| Attempt::Refused(format!("the caller cannot go on, because {error}")))?;

        let outcome = match &route.way {
            Way::Local(host) => self.send_locally(&route, host, request, deadline).await,
            Way::Remote(pipe) => self.send_by_pipe(&route, pipe, request, deadline).await,
        };
        if let (Err(Attempt::Unconfirmed(Some(history))), Some(sender)) = (&outcome, sender) {
            sender.meet(*history);
        }
        outcome
    }

    async fn send_locally(
        &self,
        route: &Route,
        host: &Weak<host::Shared>,
        mut request: Request,
        deadline: Instant,
    ) -> Result<Bytes, Attempt> {
        let host = host.upgrade().ok_or_else(|| Attempt::Refused("this node is not running".into()))?;
        let span = Span::current();
        let caller = if span.is_none() { Caller::None } else { Caller::Local(span) };
        request.timeout_ms = remaining_ms(deadline)?;

        if request.is_one_way {
            let queued = host.submit(&route.node, request, caller, Ticket::new(None, None));
            // A loop of tells must let other tasks run.
            tokio::task::coop::consume_budget().await;
            return self.outcome(queued.map(|()| Bytes::new()));
        }

        let number = self.actors.next_number();
        let waiting = self.note_wait(route, number);
        let (ticket, answer) = Ticket::awaited(waiting.as_ref().map(|_| CallId { node: route.node.clone(), number }));
        self.outcome(host.submit(&route.node, request, caller, ticket))?;

        self.outcome(timeout_at(deadline, answer).await.unwrap_or(Err(Refusal::Timeout)))
    }

    async fn send_by_pipe(
        &self,
        route: &Route,
        pipe: &Arc<Pipe>,
        mut request: Request,
        deadline: Instant,
    ) -> Result<Bytes, Attempt> {
        let (room, needed) = pipe.room_for(request.message.body().len());
        let room = self.reserve(room, needed, deadline).await?;

        let number = self.actors.next_number();
        let waiting = if request.is_one_way { None } else { self.note_wait(route, number) };
        request.timeout_ms = remaining_ms(deadline)?;
        request.is_blocking = waiting.is_some();
        request.span = spans::describe(&Span::current());
        let sent = pipe.request(number, pipe::encode(&ToHost::Call(number, request)), Some(room));
        let sent = sent.ok_or_else(|| Attempt::Refused(format!("there is no connection to node {}", route.node)))?;

        let answer: Option<Outcome> = timeout_at(deadline, sent.answer()).await.unwrap_or(Some(Err(Refusal::Timeout)));
        self.outcome(answer.ok_or_else(|| self.lost(route))?)
    }

    /// Takes room for a request, and counts as a waiting call if there is none yet.
    async fn reserve(
        &self,
        room: Arc<Semaphore>,
        needed: u32,
        deadline: Instant,
    ) -> Result<OwnedSemaphorePermit, Attempt> {
        if let Ok(permit) = room.clone().try_acquire_many_owned(needed) {
            return Ok(permit);
        }

        let _waiting = self.actors.begin_waiting()?;
        let permit = timeout_at(deadline, room.acquire_many_owned(needed)).await.ok().and_then(Result::ok);
        permit.ok_or_else(|| Attempt::Refused("too many calls to its node are in flight".into()))
    }

    /// Records that the calling actor, if there is one, handles nothing else until this call is answered.
    fn note_wait(&self, route: &Route, number: u64) -> Option<Waiting<'_>> {
        let actor = Pid::waiting()?;
        let id = CallId { node: route.transport.node().to_string(), number };
        let wait = Wait { id, kind: self.kind.clone(), key: self.key.clone(), node: route.node.clone() };
        Some(self.actors.waits().add(actor, wait))
    }

    /// Sends a request outside the pipe, and waits for the reply, but not for long after the host's session has ended.
    async fn ask_host<M, T>(&self, route: &Route, request: &M, deadline: Instant) -> Result<T, Attempt>
    where
        M: Remote<Reply = Result<T, Refusal>>,
    {
        let Route { transport, node, session, .. } = route;
        // The node may have died while the request waited for a slot.
        if !transport.is_connected(node) || !self.actors.table().has_session(node, *session) {
            return Err(Attempt::Refused(format!("there is no connection to node {node}")));
        }

        let timeout = Duration::from_millis(remaining_ms(deadline)?);
        let reply = tokio::select! {
            biased;
            reply = transport.ask(node, HOST_PATH, request, timeout) => reply,
            () = self.actors.session_ended(node, *session) => return Err(self.lost(route)),
        };
        match reply {
            Ok(outcome) => self.outcome(outcome),
            Err(AskError::NoProc { .. }) => Err(Attempt::Refused(format!("node {node} is restarting"))),
            Err(AskError::TooLarge { bytes, limit }) => {
                Err(self.bad_message(format_args!("it has {bytes} bytes, and the limit is {limit}")).into())
            }
            Err(AskError::Timeout { .. }) => self.outcome(Err(Refusal::Timeout)),
            Err(error) => Err(Attempt::Lost(self.interrupted(error))),
        }
    }

    fn outcome<T>(&self, outcome: Result<T, Refusal>) -> Result<T, Attempt> {
        outcome.map_err(|refusal| {
            let actor = self.to_string();
            match refusal {
                Refusal::Retry(reason) => Attempt::Refused(reason),
                Refusal::Unconfirmed(history) => Attempt::Unconfirmed(history),
                Refusal::Failed(reason) => Attempt::Lost(CallError::Interrupted { actor, reason }),
                Refusal::Exited(exit @ (Exit::Shutdown | Exit::Killed | Exit::ArbiterGone)) => {
                    Attempt::Lost(CallError::Exited { actor, exit })
                }
                Refusal::Exited(exit) => CallError::Exited { actor, exit }.into(),
                Refusal::Unreadable(reason) => CallError::BadMessage { actor, reason }.into(),
                Refusal::Timeout => match self.storage_problem() {
                    // The host names it before the deadline, but a busy one may be too late.
                    Some(problem) => self.interrupted(format_args!("it did not reply in time, and {problem}")).into(),
                    None => CallError::Timeout { actor }.into(),
                },
                Refusal::Busy(reason) => CallError::Busy { actor, reason }.into(),
                Refusal::Cycle(actors) => CallError::Cycle { actors }.into(),
                Refusal::Unavailable(reason) => CallError::Unavailable { actor, reason }.into(),
                Refusal::BadReply(reason) => CallError::Interrupted { actor, reason }.into(),
                Refusal::NotSaved(error) => CallError::NotSaved { actor, error }.into(),
            }
        })
    }

    /// Returns why this node finds the entity's storage unusable, if it does.
    fn storage_problem(&self) -> Option<HostProblem> {
        let host = self.actors.routes().borrow().local.as_ref()?.1.upgrade()?;
        host.monitors.get(&self.kind)?.problem()
    }

    fn lost(&self, route: &Route) -> Attempt {
        Attempt::Lost(self.interrupted(format_args!("node {} was lost", route.node)))
    }

    fn bad_message(&self, reason: impl fmt::Display) -> CallError {
        CallError::BadMessage { actor: self.to_string(), reason: reason.to_string() }
    }

    fn interrupted(&self, reason: impl fmt::Display) -> CallError {
        CallError::Interrupted { actor: self.to_string(), reason: reason.to_string() }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&describe(&self.kind, &self.key))
    }
}

/// Adds why the table may be outdated.
fn refused(routes: &Routes, reason: &str) -> Attempt {
    Attempt::Refused(routes.problem.as_ref().map_or_else(|| reason.into(), |problem| format!("{reason}; {problem}")))
}

/// Explains why there is no way to a host.
fn missing_pipe(routes: &Routes, transport: &Transport, node: &str) -> String {
    let own = transport.node();
    if !transport.is_connected(node) {
        format!("there is no connection to node {node} from {own}")
    } else if !routes.table.hosts.contains_key(&**own) {
        format!("node {own} has no lease for its actors, so {node} refuses its calls")
    } else {
        format!("node {node} does not answer {own}, although they are connected")
    }
}

/// Rounds up, so that the caller gives up before the host does.
fn remaining_ms(deadline: Instant) -> Result<u64, Attempt> {
    let remaining = deadline.saturating_duration_since(Instant::now());
    if remaining.is_zero() {
        return Err(Attempt::Refused("the timeout ended before the call was sent".into()));
    }
    Ok(remaining.as_millis() as u64 + 1)
}

fn check_length(key: &str) -> Result<(), CallError> {
    if key.len() > KEY_BYTES_MAX { Err(CallError::KeyTooLong(key.len())) } else { Ok(()) }
}
