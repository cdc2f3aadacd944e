//! A host's session: its lease, and the loop that starts and releases shards as the table changes.
//!
//! [`phalanx_actors::Singleton`] renews the lease and kills the shards before it ends. It may start them again under
//! the same session, so what must not be forgotten is kept in [`Session`], outside that subtree.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, StreamExt};
use parking_lot::RwLock;
use phalanx_actors::__private::Fence;
use phalanx_actors::{
    ChildSpec, Exit, Grant, Lease, LeaseError, Singleton, SingletonSettings, Strategy, SupervisorRef, SupervisorSpec,
};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::host::{ROOT, Shared, maintain};
use crate::lease::Validity;
use crate::link::RETRY;
use crate::shard::Shard;
use crate::table::{SessionId, Table};
use crate::wire::{COORDINATOR_PATH, Close, Denial, Open, Renew, ShardToken};

/// How often the keeper repeats what has failed, and notices shards whose supervisor has exited.
const KEEPER_INTERVAL: Duration = Duration::from_millis(250);
/// The fraction of the lease that is reserved for stopping the actors, and again for killing them.
const MARGIN_DIVISOR: u32 = 20;

/// The kind and number of a shard.
type ShardId = (String, u16);

pub(crate) struct Session {
    pub id: SessionId,
    /// No call is admitted and no callback begins after it, even if the actors could not be killed in time.
    pub lease: Arc<Validity>,
    state: RwLock<State>,
}

#[derive(Default)]
struct State {
    running: BTreeMap<ShardId, Arc<Shard>>,
    /// The greatest token under which each shard was released. It must not start again under that token.
    released: BTreeMap<ShardId, u64>,
}

impl Session {
    pub fn shard(&self, id: &ShardId) -> Option<Arc<Shard>> {
        self.state.read().running.get(id).cloned()
    }

    pub fn shards(&self) -> Vec<Arc<Shard>> {
        self.state.read().running.values().cloned().collect()
    }

    /// Returns whether the lease is valid.
    pub fn is_valid(&self) -> bool {
        self.lease.is_open()
    }

    fn release(&self, id: ShardId, token: u64) {
        let mut state = self.state.write();
        state.running.remove(&id);
        let released = state.released.entry(id).or_default();
        *released = token.max(*released);
    }
}

/// Returns the child that holds the lease, and runs the shards below it.
pub(crate) fn child(host: &Arc<Shared>) -> ChildSpec {
    let margin = host.lease / MARGIN_DIVISOR;
    let settings = SingletonSettings { stop: margin, margin, retry: RETRY, answer: host.lease / 2 };
    let lease = SessionLease { host: host.clone(), serial: Arc::default() };
    let (host, runtime) = (host.clone(), Handle::current());
    Singleton::child("lease", settings, lease, move |_| {
        let (host, session) = (host.clone(), host.session.read().clone());
        let shards = || SupervisorSpec::new("shards", Strategy::Dynamic).unlimited();
        let keeper = ChildSpec::task("keeper", runtime.clone(), move || keep(host.clone(), session.clone()));
        SupervisorSpec::new("session", Strategy::OneForAll).child(ChildSpec::supervisor("shards", shards)).child(keeper)
    })
}

struct SessionLease {
    host: Arc<Shared>,
    /// The number of sessions so far.
    serial: Arc<AtomicU64>,
}

impl Lease for SessionLease {
    fn acquire(&self) -> BoxFuture<'static, Result<Grant, LeaseError>> {
        let (host, serial) = (self.host.clone(), self.serial.clone());
        Box::pin(async move {
            let (lease_ms, valid_until) = (host.lease.as_millis() as u64, valid_until(&host));
            let kinds = host.kinds.values().map(|kind| kind.spec.clone()).collect();
            let open = Open { serial: serial.load(Ordering::Relaxed), lease_ms, kinds, is_upgraded: true };
            let id = host.link.ask(&open, host.lease).await.map_err(|denial| {
                if let Denial::Failed(reason) = &denial {
                    tracing::warn!(reason, "this node cannot host actors");
                }
                LeaseError::Taken { retry: (!matches!(denial, Denial::Retry(_))).then(|| host.denied_delay()) }
            })?;
            serial.fetch_add(1, Ordering::Relaxed);
            let lease = Arc::new(Validity::new(host.clock.clone(), valid_until));
            *host.session.write() = Some(Arc::new(Session { id, lease, state: RwLock::default() }));
            Ok(Grant { token: id, ttl: host.lease })
        })
    }

    fn renew(&self, token: u64) -> BoxFuture<'static, Result<Grant, LeaseError>> {
        let host = self.host.clone();
        Box::pin(async move {
            let valid_until = valid_until(&host);
            let renew = Renew {
                session: token,
                is_leaving: *host.is_leaving.borrow(),
                released: Vec::new(),
                versions: versions(&host),
                is_upgraded: true,
            };
            match host.link.ask(&renew, host.lease).await {
                Ok(()) => {}
                Err(Denial::Ended) => {
                    lease_of(&host, token).inspect(|lease| lease.end());
                    return Err(LeaseError::Taken { retry: None });
                }
                Err(denial) => return Err(LeaseError::Unreachable(format!("{denial:?}"))),
            }
            lease_of(&host, token).inspect(|lease| lease.extend(valid_until));
            Ok(Grant { token, ttl: host.lease })
        })
    }

    fn release(&self, token: u64) {
        // The leader reassigns the shards at once, so a handler that is still blocked must not reply.
        lease_of(&self.host, token).inspect(|lease| lease.end());
        if let Some(leader) = &*self.host.link.leader.borrow() {
            // If this is lost, the lease expires.
            let _ = self.host.link.transport.tell(leader, COORDINATOR_PATH, &Close { session: token });
        }
    }
}

/// Returns the uptime until which actors may run if a request that is sent now is granted.
fn valid_until(host: &Shared) -> Duration {
    host.clock.uptime() + host.lease - host.lease / MARGIN_DIVISOR
}

fn versions(host: &Shared) -> Vec<u32> {
    host.kinds.values().map(|kind| kind.spec.version).collect()
}

fn lease_of(host: &Shared, id: SessionId) -> Option<Arc<Validity>> {
    host.session.read().as_ref().filter(|session| session.id == id).map(|session| session.lease.clone())
}

/// Runs the shards that the table assigns to the session, and releases those that should move.
async fn keep(host: Arc<Shared>, session: Option<Arc<Session>>) {
    let parent = host.system.supervisor(&format!("{ROOT}/lease/session/shards"));
    let (Some(session), Some(parent)) = (session, parent) else { return };
    // Those of an earlier keeper have stopped with it.
    let stopped = std::mem::take(&mut session.state.write().running);
    // An entity's last save may still be under way, and only a new token keeps it from arriving after the next load.
    for (id, shard) in stopped.into_iter().filter(|(_, shard)| shard.site.storage.is_some()) {
        session.release(id, shard.site.shard.token);
    }

    let (mut routes, mut leaving) = (host.actors.routes(), host.is_leaving.subscribe());
    let mut keeper = Keeper { host, session, parent, jobs: FuturesUnordered::new(), is_reporting: false };
    loop {
        let table = routes.borrow_and_update().table.clone();
        keeper.reconcile(&table).await;
        tokio::select! {
            biased;
            _ = routes.changed() => {}
            _ = leaving.changed() => {}
            Some(job) = keeper.jobs.next() => keeper.is_reporting &= job != Job::Report,
            () = sleep(KEEPER_INTERVAL) => {}
        }
    }
}

struct Keeper {
    host: Arc<Shared>,
    session: Arc<Session>,
    parent: SupervisorRef,
    /// At most two for each shard, and one report.
    jobs: FuturesUnordered<BoxFuture<'static, Job>>,
    is_reporting: bool,
}

#[derive(PartialEq)]
enum Job {
    Report,
    Other,
}

impl Keeper {
    async fn reconcile(&mut self, table: &Table) {
        let (mut released, session) = (Vec::new(), self.session.clone());
        let is_leaving = *self.host.is_leaving.borrow();
        let mut started = 0;
        for (kind, number, assignment) in table.assignments().filter(|(.., owner)| owner.session == session.id) {
            let (id, token) = ((kind.to_owned(), number), assignment.token);
            let (is_running, last_released) = {
                let state = session.state.read();
                (state.running.contains_key(&id), state.released.get(&id).copied())
            };
            let shard = ShardToken { kind: kind.to_owned(), number, token };
            if is_running {
                continue;
            }
            if last_released >= Some(token) || assignment.is_moving || is_leaving {
                session.release(id, token);
                released.push(shard);
            } else if session.is_valid() {
                self.start(id, shard).await;
                started += 1;
            }
        }
        if started > 0 {
            tracing::info!(shards = started, "this node has taken over shards of actors");
        }
        for (id, shard) in &session.state.read().running {
            let token = shard.site.shard.token;
            // The table can differ in more than `is_moving` after the cluster was restored from a backup.
            let assignment = table.shards.get(&id.0).and_then(|shards| shards.get(usize::from(id.1))?.as_ref());
            let stays = assignment
                .is_some_and(|owner| (owner.session, owner.token, owner.is_moving) == (session.id, token, false));
            // Entities that have a successor, as after a restore, must not answer from memory while they drain.
            if shard.site.storage.is_some() && assignment.is_some_and(|owner| owner.token > token) {
                shard.end(&Exit::Shutdown);
            }
            if !(stays && shard.is_alive()) && shard.claim_stop() {
                let can_save = assignment.is_some_and(|owner| (owner.session, owner.token) == (session.id, token));
                let (session, id, shard) = (session.clone(), id.clone(), shard.clone());
                self.jobs.push(Box::pin(async move {
                    match can_save {
                        true => shard.hand_over().await,
                        false => shard.stop().await,
                    }
                    session.release(id, token);
                    Job::Other
                }));
            }
        }
        let is_known_leaving = table.hosts.values().any(|host| host.session == session.id && host.is_leaving);
        // The next renewal would report the leave too, but later.
        if (!released.is_empty() || is_leaving != is_known_leaving) && !self.is_reporting {
            let (host, renew) = (
                self.host.clone(),
                Renew { session: session.id, is_leaving, released, versions: versions(&self.host), is_upgraded: true },
            );
            self.is_reporting = true;
            self.jobs.push(Box::pin(async move {
                // It is repeated until the table shows the result.
                let _ = host.link.ask(&renew, host.lease).await;
                sleep(RETRY).await;
                Job::Report
            }));
        }
    }

    async fn start(&mut self, id: ShardId, shard: ShardToken) {
        match self.host.start_shard(shard, Some(self.session.lease.clone()), &self.parent).await {
            Ok(shard) => {
                self.session.state.write().running.insert(id, shard.clone());
                self.jobs.push(maintain(shard).map(|()| Job::Other).boxed());
            }
            Err(error) => tracing::debug!(kind = id.0, shard = id.1, %error, "cannot start a shard; retrying"),
        }
    }
}
