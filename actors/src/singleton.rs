//! Cluster singletons: a subtree that runs only while its node holds a lease, and is gone before another node can
//! acquire that lease.
//!
//! Each eligible node runs a [`Singleton`], added to its tree with [`Singleton::child`]. The application supplies the
//! [`Lease`], whose documentation states the contract. This module only drives [`crate::core::singleton`], which
//! decides when to start and stop.

use crate::actor::{Actor, Handler, Message, Replier, Reply};
use crate::core::singleton::{Action, Answer, Event, Limits, Singleton as Core};
use crate::ctx::{Ctx, TimerRef};
use crate::exit::Exit;
use crate::far_future::later;
use crate::pid::Pid;
use crate::spec::{ChildSpec, SupervisorSpec};
use crate::supervisor::SupervisorRef;
use futures::future::BoxFuture;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use tokio::time::Instant;

/// The default of [`SingletonSettings::stop`], in milliseconds.
pub const SINGLETON_STOP_MS: u64 = 500;
/// The default of [`SingletonSettings::margin`], in milliseconds.
pub const SINGLETON_MARGIN_MS: u64 = 200;
/// The default of [`SingletonSettings::retry`], in milliseconds.
pub const SINGLETON_RETRY_MS: u64 = 500;
/// The default of [`SingletonSettings::answer`], in milliseconds.
pub const SINGLETON_ANSWER_MS: u64 = 500;

/// Decides which candidate runs a singleton. It can be backed by a row in a replicated store, an etcd lease or a lock
/// service.
///
/// Each value represents one candidate. Candidates must be distinguishable, so identify them by node *and* incarnation.
///
/// # Contract
///
/// - After granting the lease for `ttl`, the implementation must not grant it to another candidate until `ttl` has
///   passed since that decision, unless the grant was released with its token.
/// - Each grant from [`Lease::acquire`] must have a greater token than all earlier grants.
/// - Requests may be lost, duplicated, delayed and reordered.
///
/// In return, at most one candidate's subtree runs at any moment, provided that monotonic clocks run at the same rate
/// and [`SingletonSettings::margin`] covers the time that a kill takes.
///
/// A handler that never returns cannot be killed, and a suspended machine does not notice that time has passed. To be
/// safe in those cases, use the token for fencing: include it in every write, and have receivers reject tokens older
/// than the newest they have seen.
///
/// The lease also controls placement. Refuse candidates that should not run the singleton, and send [`StandDown`] to a
/// holder that should give it up.
pub trait Lease: Send + Sync + 'static {
    /// Requests the lease.
    fn acquire(&self) -> BoxFuture<'static, Result<Grant, LeaseError>>;

    /// Extends the grant with this token by a full TTL. Fails with [`LeaseError::Taken`] if it is no longer the current
    /// grant.
    fn renew(&self, token: u64) -> BoxFuture<'static, Result<Grant, LeaseError>>;

    /// Releases the grant with this token after the subtree has stopped. Must not block, and must not affect a grant
    /// with another token. The request may be lost.
    fn release(&self, token: u64);

    /// Resolves if the grant with this token is revoked before it expires, which kills the subtree immediately. By
    /// default it never resolves.
    fn lost(&self, _token: u64) -> BoxFuture<'static, ()> {
        Box::pin(std::future::pending())
    }
}

/// A lease that was granted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grant {
    /// The fencing token. A later grant has a greater token.
    pub token: u64,
    /// How long the grant is valid.
    pub ttl: Duration,
}

/// The reason why a lease was not granted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeaseError {
    /// Another candidate holds the lease, or this candidate is not eligible.
    #[error("the lease is not available")]
    Taken {
        /// How long to wait before retrying. `None` means [`SingletonSettings::retry`].
        retry: Option<Duration>,
    },
    /// The lease service could not be reached.
    #[error("the lease cannot be reached: {0}")]
    Unreachable(String),
}

/// The timing of a [`Singleton`]. The lease's TTL must exceed `stop` plus `margin`, preferably by a factor of three.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SingletonSettings {
    /// How long the subtree may take to stop gracefully before it is killed.
    pub stop: Duration,
    /// How long before the lease expires the subtree is killed, at the latest. It must cover a late timer, a busy
    /// thread and the kill itself.
    pub margin: Duration,
    /// The interval between attempts to acquire the lease.
    pub retry: Duration,
    /// The timeout after which a lease request counts as lost and is repeated.
    pub answer: Duration,
}

impl Default for SingletonSettings {
    fn default() -> Self {
        SingletonSettings {
            stop: Duration::from_millis(SINGLETON_STOP_MS),
            margin: Duration::from_millis(SINGLETON_MARGIN_MS),
            retry: Duration::from_millis(SINGLETON_RETRY_MS),
            answer: Duration::from_millis(SINGLETON_ANSWER_MS),
        }
    }
}

/// A candidate for running the singleton.
///
/// ```
/// use futures::future::{BoxFuture, FutureExt, ready};
/// use phalanx_actors::testkit::simulate;
/// use phalanx_actors::*;
/// use std::sync::{Arc, Mutex};
/// use std::time::Duration;
/// use tokio::time::Instant;
///
/// /// An in-process lease: holder, token and expiry. A real one would use a store.
/// #[derive(Clone, Default)]
/// struct Table(Arc<Mutex<(Option<(&'static str, u64, Instant)>, u64)>>);
/// struct Candidate(&'static str, Table);
///
/// impl Lease for Candidate {
///     fn acquire(&self) -> BoxFuture<'static, Result<Grant, LeaseError>> {
///         let mut table = self.1.0.lock().unwrap();
///         let taken = table.0.is_some_and(|(who, _, until)| who != self.0 && until > Instant::now());
///         if taken {
///             return ready(Err(LeaseError::Taken { retry: None })).boxed();
///         }
///         let (token, ttl) = (table.1 + 1, Duration::from_secs(3));
///         *table = (Some((self.0, token, Instant::now() + ttl)), token);
///         ready(Ok(Grant { token, ttl })).boxed()
///     }
///     fn renew(&self, token: u64) -> BoxFuture<'static, Result<Grant, LeaseError>> {
///         let (mut table, ttl) = (self.1.0.lock().unwrap(), Duration::from_secs(3));
///         match &mut table.0 {
///             Some((who, held, until)) if (*who, *held) == (self.0, token) => *until = Instant::now() + ttl,
///             _ => return ready(Err(LeaseError::Taken { retry: None })).boxed(),
///         }
///         ready(Ok(Grant { token, ttl })).boxed()
///     }
///     fn release(&self, token: u64) {
///         let mut table = self.1.0.lock().unwrap();
///         if table.0.is_some_and(|(who, held, _)| (who, held) == (self.0, token)) {
///             table.0 = None;
///         }
///     }
/// }
///
/// struct Leader;
/// impl Actor for Leader {}
///
/// simulate(0, |sim| async move {
///     let table = Table::default();
///     let candidate = |name| {
///         Singleton::child("leader", SingletonSettings::default(), Candidate(name, table.clone()), |_token| {
///             SupervisorSpec::new("held", Strategy::OneForOne).child(ChildSpec::actor("it", || Leader))
///         })
///     };
///     let nodes = [("a", sim.node("a")), ("b", sim.node("b"))];
///     for (name, node) in &nodes {
///         node.start(SupervisorSpec::new("top", Strategy::OneForOne).child(candidate(name))).await.unwrap();
///     }
///     let leaders = || nodes.iter().filter(|(_, node)| node.whereis("top/leader/held/it").is_some()).count();
///     sim.advance(Duration::from_secs(10)).await;
///     assert_eq!(leaders(), 1);
///     let (_, holder) = nodes.iter().find(|(_, node)| node.whereis("top/leader/held/it").is_some()).unwrap();
///     holder.named::<Singleton>("top/leader").ask(StandDown(Duration::from_secs(60))).await.unwrap();
///     sim.advance(Duration::from_secs(1)).await;
///     assert_eq!((leaders(), holder.whereis("top/leader/held")), (1, None)); // it has moved
/// });
/// ```
///
/// While it holds the lease, the candidate runs the subtree at `<path>/<id of the subtree>`. If the subtree gives up,
/// the candidate exits, and its own supervisor handles that exit.
pub struct Singleton {
    lease: Arc<dyn Lease>,
    make: Make,
    core: Core,
    settings: SingletonSettings,
    epoch: Instant,
    timer: Option<TimerRef>,
    lost: Option<TimerRef>,
    subtree: Option<Running>,
    /// The [`StandDown`] callers that are waiting for the subtree to stop.
    standing_down: Vec<Replier<()>>,
}

type Make = Arc<dyn Fn(u64) -> SupervisorSpec + Send + Sync>;

struct Running {
    supervisor: SupervisorRef,
    /// When the subtree must be killed. The deadline also applies while and after this actor exits.
    deadline: watch::Sender<Option<Instant>>,
}

/// Asks a [`Singleton`] to stop its subtree, release the lease and not request it again for this long. The reply is
/// sent once the subtree has exited. Use it to move a singleton to another node.
pub struct StandDown(pub Duration);

impl Message for StandDown {
    type Reply = ();
}

/// Asks a [`Singleton`] for its [`SingletonState`].
pub struct SingletonStatus;

impl Message for SingletonStatus {
    type Reply = SingletonState;
}

/// The reply to [`SingletonStatus`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SingletonState {
    /// The token of the lease, if this candidate holds it.
    pub token: Option<u64>,
    /// Whether the subtree is running and has not been asked to stop.
    pub runs: bool,
}

impl Singleton {
    /// Returns the child specification of a candidate. Each time the lease is acquired, `make` is called with the
    /// grant's token to build the subtree.
    pub fn child(
        id: impl Into<String>,
        settings: SingletonSettings,
        lease: impl Lease,
        make: impl Fn(u64) -> SupervisorSpec + Send + Sync + 'static,
    ) -> ChildSpec {
        let (lease, make): (Arc<dyn Lease>, Make) = (Arc::new(lease), Arc::new(make));
        ChildSpec::actor(id, move || Singleton {
            lease: lease.clone(),
            make: make.clone(),
            core: Core::new(Limits {
                stop: settings.stop,
                margin: settings.margin,
                retry: settings.retry,
                answer: settings.answer,
            }),
            settings,
            epoch: Instant::now(),
            timer: None,
            lost: None,
            subtree: None,
            standing_down: Vec::new(),
        })
    }

    fn feed(&mut self, event: Event, ctx: &mut Ctx<Self>) {
        // One reading, or a deadline that passes in between would be neither handled nor awaited.
        let now = self.epoch.elapsed();
        for action in self.core.on_event(event, now) {
            self.apply(action, ctx);
        }
        if let Some(running) = &self.subtree {
            let at = self.core.kill_at().map(|at| later(self.epoch, at));
            running.deadline.send_if_modified(|deadline| std::mem::replace(deadline, at) != at);
        }
        if let Some(timer) = self.timer.take() {
            timer.cancel();
        }
        if let Some(at) = self.core.wake_at(now) {
            let timer = tokio::time::sleep_until(later(self.epoch, at));
            self.timer = Some(ctx.pipe(timer, |singleton, (), ctx| singleton.feed(Event::Timer, ctx)));
        }
        if self.core.idle() {
            self.standing_down.drain(..).for_each(|replier| replier.reply(()));
        }
    }

    fn apply(&mut self, action: Action, ctx: &mut Ctx<Self>) {
        match action {
            Action::Acquire { request } => self.ask(request, self.lease.acquire(), ctx),
            Action::Renew { request, token } => self.ask(request, self.lease.renew(token), ctx),
            Action::Release { token } => self.release(token),
            Action::Start { token } => self.start(token, ctx),
            Action::Stop => {
                if let Some(running) = &self.subtree {
                    running.supervisor.pid().stop(Exit::Shutdown);
                }
            }
            Action::Kill => {
                if let Some(running) = &self.subtree {
                    running.supervisor.pid().kill();
                }
            }
        }
    }

    fn ask(&self, request: u64, answer: BoxFuture<'static, Result<Grant, LeaseError>>, ctx: &mut Ctx<Self>) {
        // The core stops waiting after this timeout, so drop a future that never completes.
        let answer = tokio::time::timeout(self.settings.answer, answer);
        ctx.pipe(answer, move |singleton, answer, ctx| {
            let answer = match answer {
                Ok(Ok(Grant { token, ttl })) => {
                    let least = singleton.settings.stop.saturating_add(singleton.settings.margin);
                    if ttl <= least {
                        let path = ctx.path();
                        let text = format!("`{path}`: a lease of {ttl:?} is too short: stopping needs {least:?}");
                        return ctx.stop(Exit::Error(text));
                    }
                    Answer::Granted { token, ttl }
                }
                Ok(Err(LeaseError::Taken { retry })) => Answer::Refused { retry },
                Ok(Err(error @ LeaseError::Unreachable(_))) => {
                    tracing::debug!(path = ctx.path(), %error, "singleton");
                    Answer::Failed
                }
                Err(_) => Answer::Failed,
            };
            singleton.feed(Event::Answer { request, answer }, ctx);
        });
    }

    fn start(&mut self, token: u64, ctx: &mut Ctx<Self>) {
        let supervisor = ctx.supervise((self.make)(token));
        let (deadline, watched) = watch::channel(None);
        tokio::task::spawn_local(kill_in_time(supervisor.pid(), watched));
        let pid = supervisor.pid();
        ctx.pipe(async move { pid.exited().await }, |singleton, exit, ctx| {
            tracing::info!(path = ctx.path(), %exit, "singleton stopped on this node");
            singleton.subtree = None;
            singleton.feed(Event::ChildExited, ctx);
        });
        if let Some(lost) = self.lost.take() {
            lost.cancel();
        }
        self.lost = Some(
            ctx.pipe(self.lease.lost(token), move |singleton, (), ctx| singleton.feed(Event::Lost { token }, ctx)),
        );
        tracing::info!(path = ctx.path(), token, "singleton started on this node");
        self.subtree = Some(Running { supervisor, deadline });
    }

    fn release(&mut self, token: u64) {
        if let Some(lost) = self.lost.take() {
            lost.cancel();
        }
        self.lease.release(token);
    }
}

/// Kills the subtree at its deadline. This is a separate task because the actor handles no timers while it waits for
/// the subtree to stop.
async fn kill_in_time(subtree: Pid, mut deadline: watch::Receiver<Option<Instant>>) {
    loop {
        let at = *deadline.borrow_and_update();
        let over = async {
            match at {
                Some(at) => tokio::time::sleep_until(at).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            biased;
            _ = subtree.exited() => return,
            () = over => return subtree.kill(),
            changed = deadline.changed() => if changed.is_err() {
                // The actor is gone, so the lease is no longer renewed and the last deadline is final.
                if let Some(at) = at {
                    tokio::select! {
                        biased;
                        _ = subtree.exited() => {}
                        () = tokio::time::sleep_until(at) => subtree.kill(),
                    }
                } else {
                    subtree.kill();
                }
                return;
            },
        }
    }
}

impl Actor for Singleton {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.feed(Event::Boot, ctx);
        Ok(())
    }

    fn stopping(&mut self, _: &Exit, _: &mut Ctx<Self>) {
        // The subtree has already exited.
        if let Some(Action::Release { token }) = self.core.ended() {
            self.release(token);
        }
    }
}

impl Handler<StandDown> for Singleton {
    fn handle(&mut self, stand_down: StandDown, ctx: &mut Ctx<Self>) -> Reply<()> {
        let (reply, replier) = ctx.defer();
        self.standing_down.push(replier);
        self.feed(Event::StandDown(stand_down.0), ctx);
        reply
    }
}

impl Handler<SingletonStatus> for Singleton {
    fn handle(&mut self, _: SingletonStatus, _: &mut Ctx<Self>) -> Reply<SingletonState> {
        SingletonState { token: self.core.token(), runs: self.core.runs() }.into()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pid::KILL;
    use crate::testkit::simulate;

    fn pid() -> Pid {
        Pid::new(1, "top/singleton/held".into(), crate::spec::Mailbox::NONE)
    }

    fn killed(pid: &Pid) -> bool {
        pid.take_requests() & KILL != 0
    }

    #[test]
    fn the_deadline_is_enforced_when_the_candidate_is_busy_or_gone() {
        simulate(0, |sim| async move {
            let (subtree, now) = (pid(), Instant::now());
            let (deadline, watched) = watch::channel(None);
            tokio::task::spawn_local(kill_in_time(subtree.clone(), watched));
            deadline.send_replace(Some(now + Duration::from_secs(2)));
            sim.advance(Duration::from_secs(1)).await;
            deadline.send_replace(Some(now + Duration::from_secs(4)));
            sim.advance(Duration::from_secs(2)).await;
            assert!(!killed(&subtree), "the lease was renewed");
            drop(deadline);
            sim.advance(Duration::from_millis(999)).await;
            assert!(!killed(&subtree), "it has until the deadline to stop");
            sim.advance(Duration::from_millis(1)).await;
            assert!(killed(&subtree));
        });
    }

    #[test]
    fn an_exited_subtree_is_not_killed() {
        simulate(0, |sim| async move {
            let subtree = pid();
            let (deadline, watched) = watch::channel(Some(Instant::now() + Duration::from_secs(1)));
            let guard = tokio::task::spawn_local(kill_in_time(subtree.clone(), watched));
            subtree.set_exit(&Exit::Shutdown);
            guard.await.expect("ends");
            sim.advance(Duration::from_secs(2)).await;
            assert!(!killed(&subtree));
            drop(deadline);
        });
    }
}
