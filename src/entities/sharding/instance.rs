//! [`Instance`]: what a running actor knows about itself, and its saved state.

use std::fmt;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hasher};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use phalanx_actors::__private::Fence;
use phalanx_actors::{Actor, Ctx, Reply};
use phalanx_transport::Remote;
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::client::Actors;
use crate::entity::encoding;
use crate::error::StateError;
use crate::link::RETRY;
use crate::shard::Site;
use crate::table::Mode;
use crate::wire::{Denial, Load, Save};

/// The maximum size of one actor's saved state, encoded as MessagePack. Every server keeps all state in memory.
pub const STATE_BYTES_MAX: usize = 64 * 1024;
/// How long a load or save is retried.
const STATE_TIMEOUT: Duration = Duration::from_secs(10);

/// One run of an entity, singleton or replica. It is passed to the function that creates the actor. Cheap to clone.
#[derive(Clone)]
pub struct Instance(Arc<Inner>);

struct Inner {
    site: Arc<Site>,
    key: Arc<str>,
    /// The lock orders the requests.
    known: Mutex<Known>,
    /// How many loads have found state that this instance did not know. A save from before such a load is outdated.
    reloads: AtomicU64,
}

/// The state that was last loaded or saved.
#[derive(Clone, Copy, Default)]
struct Known {
    /// 0 if there was none.
    revision: u64,
    digest: Option<u64>,
}

impl Known {
    fn new(revision: u64, value: &[u8]) -> Self {
        let mut hasher = DefaultHasher::new();
        hasher.write(value);
        Self { revision, digest: (!value.is_empty()).then(|| hasher.finish()) }
    }
}

impl Instance {
    pub(crate) fn new(site: Arc<Site>, key: Arc<str>) -> Self {
        site.is_ready.store(true, Ordering::Relaxed);
        Self(Arc::new(Inner { site, key, known: Mutex::default(), reloads: 0.into() }))
    }

    /// Returns the instance that a restart of the actor would get.
    #[cfg(test)]
    pub(crate) fn restarted(&self) -> Self {
        Self::new(self.0.site.clone(), self.0.key.clone())
    }

    #[cfg(test)]
    pub(crate) fn site(&self) -> &Site {
        &self.0.site
    }

    /// Returns the entity's key. It is empty for a singleton or a replica.
    pub fn key(&self) -> &str {
        &self.0.key
    }

    /// Returns the name of the node that runs this instance.
    pub fn node(&self) -> &str {
        self.0.site.link.transport.node()
    }

    /// Returns the fencing token, which is greater after every move of the actor. It is 0 for a replica.
    ///
    /// Send it with each write to your own database, and reject a write whose token is less than the greatest that the
    /// database has seen for the key. A restart on the same node may keep the token.
    pub fn token(&self) -> u64 {
        self.0.site.shard.token
    }

    /// Returns the handle for calling other actors.
    pub fn actors(&self) -> &Actors {
        &self.0.site.actors
    }

    /// Polls `future` only while this node's lease is valid, as the actor's own callbacks are. Use it for work that the
    /// actor spawns on another runtime, and abort that work when the actor is dropped.
    pub fn while_leased<F: Future>(&self, future: F) -> impl Future<Output = F::Output> + use<F> {
        let lease = self.0.site.lease.clone();
        async move {
            let mut future = pin!(future);
            poll_fn(|cx| match lease.as_ref().filter(|lease| !lease.is_open()) {
                Some(lease) => {
                    lease.wake_when_open(cx.waker());
                    Poll::Pending
                }
                None => future.as_mut().poll(cx),
            })
            .await
        }
    }

    /// Sets whether this replica receives calls. It does by default. Has no effect on entities and singletons.
    pub fn set_ready(&self, is_ready: bool) {
        self.0.site.is_ready.store(is_ready, Ordering::Relaxed);
    }

    /// Loads the saved state, passes it to `restore`, and calls [`Actor::restored`]. Call it in [`Actor::started`]: no
    /// message, timer, future, stream or signal of the actor then runs before that.
    ///
    /// `restore` is not called if nothing is saved, and the actor stops if the load fails.
    pub fn restore<A: Actor, T: DeserializeOwned + 'static>(
        &self,
        ctx: &mut Ctx<A>,
        restore: impl FnOnce(&mut A, T) + 'static,
    ) {
        let instance = self.clone();
        ctx.restore(async move { instance.load().await }, |actor, loaded, ctx| match loaded {
            Ok(Some(state)) => restore(actor, state),
            Ok(None) => {}
            Err(error) => ctx.stop(error.into()),
        });
    }

    /// Saves `state`, and sends `reply` once it is on disk on a majority of servers. The actor handles no message in
    /// the meantime. If the save fails, the actor stops, and its next instance starts from the saved state.
    pub fn persist<A: Actor, T: Serialize + 'static, R: 'static>(
        &self,
        ctx: &mut Ctx<A>,
        state: &T,
        reply: R,
    ) -> Reply<R> {
        let (later, replier) = ctx.defer();
        ctx.wait(self.save(state), |_, saved, ctx| match saved {
            Ok(()) => replier.reply(reply),
            Err(error) => {
                // Keep the replier until the actor has exited, so that the caller gets the exit reason.
                ctx.spawn(async move {
                    let _replier = replier;
                    std::future::pending().await
                });
                ctx.stop(error.into());
            }
        });
        later
    }

    /// Reads the saved state, with a linearizable read.
    pub async fn load<T: DeserializeOwned>(&self) -> Result<Option<T>, StateError> {
        let mut known = self.0.known.lock().await;
        let load = Load { shard: self.0.site.shard.clone(), key: self.key().to_owned() };
        let loaded = self.request(load, &mut false).await?;
        let state = loaded.as_ref().map(|(_, value)| encoding::decode(value)).transpose();
        let state = state.map_err(|error| StateError::Encoding(error.to_string()))?;
        let found = loaded.map_or_else(Known::default, |(revision, value)| Known::new(revision, &value));
        if std::mem::replace(&mut *known, found).revision != found.revision {
            self.0.reloads.fetch_add(1, Ordering::Relaxed);
        }
        Ok(state)
    }

    /// Replaces the saved state. The state is encoded before this method returns.
    ///
    /// # Errors
    /// Fails if this instance is fenced, or has not loaded the state that it would replace.
    pub fn save<T: Serialize>(&self, state: &T) -> impl Future<Output = Result<(), StateError>> + Send + use<T> {
        // With field names, so that a later version of the program can add and remove fields.
        let value = match rmp_serde::to_vec_named(state) {
            Ok(value) if value.len() > STATE_BYTES_MAX => Err(StateError::TooLarge(value.len())),
            Ok(value) => Ok(Bytes::from(value)),
            Err(error) => Err(StateError::Encoding(error.to_string())),
        };
        let (instance, reloads) = (self.clone(), self.0.reloads.load(Ordering::Relaxed));
        async move { instance.write(Some(value?), reloads).await }
    }

    /// Deletes the saved state. It fails in the same cases as [`Instance::save`].
    pub async fn delete(&self) -> Result<(), StateError> {
        self.write(None, self.0.reloads.load(Ordering::Relaxed)).await
    }

    async fn write(&self, value: Option<Bytes>, reloads: u64) -> Result<(), StateError> {
        let mut known = self.0.known.lock().await;
        if self.0.reloads.load(Ordering::Relaxed) != reloads {
            return Err(StateError::Conflict);
        }

        loop {
            match self.replace(known.revision, value.clone()).await {
                Err(StateError::Conflict) => *known = self.rewritten(*known).await?,
                saved => {
                    *known = Known::new(saved?, value.as_deref().unwrap_or_default());
                    return Ok(());
                }
            }
        }
    }

    /// Returns the known state with its new revision, if only that has changed. Encryption at rest rewrites values when
    /// it is turned on or off, or its key is rotated.
    async fn rewritten(&self, known: Known) -> Result<Known, StateError> {
        if known.digest.is_none() {
            return Err(StateError::Conflict);
        }

        let load = Load { shard: self.0.site.shard.clone(), key: self.key().to_owned() };
        let found = self.request(load, &mut false).await?.map(|(revision, value)| Known::new(revision, &value));
        found
            .filter(|found| found.digest == known.digest && found.revision != known.revision)
            .ok_or(StateError::Conflict)
    }

    /// Replaces the state that has the revision `expected`, and returns the new revision.
    async fn replace(&self, expected: u64, value: Option<Bytes>) -> Result<u64, StateError> {
        let site = &self.0.site;
        let (key, write) = (self.key().to_owned(), site.link.writes.fetch_add(1, Ordering::Relaxed));
        let entry = |write: u64| (self.0.key.clone(), write);
        // A first save expects no state, so a late attempt would undo a delete unless that leaves a tombstone.
        if expected == 0 && value.is_some() {
            site.unanswered.lock().insert(entry(write));
        }
        let value = value.or_else(|| site.unanswered.lock().range(entry(0)..entry(write)).next().map(|_| Bytes::new()));
        let save = Save { shard: site.shard.clone(), key, expected, write, value, quota: Some(site.link.quota) };
        let mut is_unanswered = false;
        let saved = self.request(save, &mut is_unanswered).await;
        if !is_unanswered {
            site.unanswered.lock().remove(&entry(write));
        }
        saved
    }

    /// Repeats a request until it is answered. Sets `is_unanswered` if the outcome of an attempt is unknown.
    async fn request<M, T>(&self, request: M, is_unanswered: &mut bool) -> Result<T, StateError>
    where
        M: Remote<Reply = Result<T, Denial>>,
    {
        if self.0.site.kind.mode == Mode::Replicated {
            return Err(StateError::Replicated);
        }
        let deadline = Instant::now() + STATE_TIMEOUT;
        let slot = timeout_at(deadline, self.0.site.link.state_slots.acquire()).await;
        let _slot = slot.map_err(|_| StateError::Unavailable("too many loads and saves are in flight".into()))?;
        loop {
            let reply = self.0.site.link.ask(&request, deadline.saturating_duration_since(Instant::now())).await;
            *is_unanswered |= matches!(reply, Err(Denial::Retry(_)));
            match reply {
                Ok(reply) => return Ok(reply),
                Err(Denial::Retry(_)) if Instant::now() + RETRY < deadline => {}
                Err(Denial::Retry(reason) | Denial::Failed(reason)) => return Err(StateError::Unavailable(reason)),
                Err(Denial::Ended | Denial::Forbidden) => return Err(StateError::Fenced),
                Err(Denial::Conflict) => return Err(StateError::Conflict),
            }
            sleep(RETRY).await;
        }
    }
}

impl fmt::Debug for Instance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut fields = f.debug_struct("Instance");
        fields.field("name", &self.0.site.kind.name).field("key", &self.key()).field("token", &self.token()).finish()
    }
}
