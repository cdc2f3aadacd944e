//! The options of a kind of entity.

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use super::erased::{Create, creator};
use super::{Entity, UNDELIVERED_BYTES_MAX, require_transactions};
use crate::registry::ShardOptions;
use crate::storage::{STATE_LIMIT_MAX, Storage};

/// The options of an [`Entity`].
#[derive(Clone)]
#[must_use]
pub struct EntityOptions {
    pub(crate) sharding: ShardOptions,
    pub(super) handler_timeout: Duration,
    pub(super) idempotency_window: Duration,
    pub(super) expire_after: Option<Duration>,
    pub(super) state_limit: Option<usize>,
    pub(super) outbox_limit: usize,
    pub(super) storage: Option<Arc<dyn Storage>>,
    pub(super) resources: Vec<Arc<dyn Any + Send + Sync>>,
}

impl Default for EntityOptions {
    fn default() -> Self {
        Self {
            sharding: ShardOptions::default(),
            handler_timeout: Duration::from_secs(30),
            idempotency_window: Duration::from_hours(24),
            expire_after: None,
            state_limit: None,
            outbox_limit: UNDELIVERED_BYTES_MAX,
            storage: None,
            resources: Vec::new(),
        }
    }
}

impl EntityOptions {
    /// Sets the number of shards; see [`ShardOptions::shards`].
    pub fn shards(self, shards: u16) -> Self {
        Self { sharding: self.sharding.shards(shards), ..self }
    }

    /// Sets how long an entity stays in memory without a call or an alarm. Defaults to two minutes.
    pub fn idle_timeout(self, idle_timeout: Duration) -> Self {
        Self { sharding: self.sharding.idle_timeout(idle_timeout), ..self }
    }

    /// Sets how many unanswered calls an entity may have; see [`ShardOptions::queue`].
    pub fn queue(self, calls: usize) -> Self {
        Self { sharding: self.sharding.queue(calls), ..self }
    }

    /// Sets how long a handler or an alarm may take. Then it is canceled, and its changes are discarded. Defaults to 30
    /// seconds.
    pub fn handler_timeout(self, handler_timeout: Duration) -> Self {
        Self { handler_timeout, ..self }
    }

    /// Sets for how long an entity remembers an [idempotency key](super::Ask::idempotency_key) and its reply. Defaults
    /// to a day. It must be longer than the timeout of such calls. If the built-in storage lacks room, it forgets the
    /// oldest keys early and reports that, but none within five minutes.
    pub fn idempotency_window(self, idempotency_window: Duration) -> Self {
        Self { idempotency_window, ..self }
    }

    /// Deletes an entity whose state and alarms have not changed for this long, unless it has a pending alarm. By default
    /// entities are kept. It applies to what is saved from now on, and to older entities when they are next called.
    pub fn expire_after(self, unchanged_for: Duration) -> Self {
        Self { expire_after: Some(unchanged_for), ..self }
    }

    /// Sets how many bytes an entity's state and alarms may have. In the built-in store that is 64 KiB by default, and up
    /// to 1 MiB. Each change saves the whole state, so a large one is slow.
    pub fn state_limit(self, bytes: usize) -> Self {
        Self { state_limit: Some(bytes), ..self }
    }

    /// Sets how many bytes of [sent](super::Context::send) messages an entity may have pending for each receiver. Further
    /// ones return to [`Entity::declined`]. The handler of a send may use twice as much. Defaults to 4 MiB.
    pub fn outbox_limit(self, bytes: usize) -> Self {
        Self { outbox_limit: bytes, ..self }
    }

    /// Keeps the state in `storage` instead of the cluster's own store. All nodes must use the same one.
    pub fn storage(self, storage: impl Storage) -> Self {
        Self { storage: Some(Arc::new(storage)), ..self }
    }

    /// Adds a value that handlers get from [`Context::resource`](super::Context::resource), such as an HTTP client.
    pub fn resource<T: Send + Sync + 'static>(mut self, value: T) -> Self {
        self.resources.insert(0, Arc::new(value));
        self
    }
}

impl fmt::Debug for EntityOptions {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EntityOptions")
            .field("sharding", &self.sharding)
            .field("handler_timeout", &self.handler_timeout)
            .field("idempotency_window", &self.idempotency_window)
            .field("expire_after", &self.expire_after)
            .field("state_limit", &self.state_limit)
            .field("outbox_limit", &self.outbox_limit)
            .field("storage", &self.storage.as_ref().map(|storage| storage.name()))
            .finish_non_exhaustive()
    }
}

/// The registration of an entity.
pub(crate) struct EntityKind {
    pub(super) options: EntityOptions,
    pub(super) version: u32,
    pub(super) create: Create,
    messages: Vec<&'static str>,
    /// The handlers whose `Err` has discarded a change on this node.
    pub(super) logged_rollbacks: Mutex<BTreeSet<String>>,
}

impl EntityKind {
    pub fn of<E: Entity>(options: EntityOptions) -> Self {
        const { require_transactions::<E>() };

        let (create, messages) = creator::<E>();
        Self { options, version: E::VERSION, create, messages, logged_rollbacks: Mutex::default() }
    }

    /// Returns what is wrong with the registration.
    pub fn problem(&self) -> Option<String> {
        let mut seen = BTreeSet::new();
        if let Some(twice) = self.messages.iter().find(|name| !seen.insert(**name)) {
            return Some(format!("has two messages named {twice}; rename one"));
        }

        let allowed = self.options.storage.as_ref().map_or(STATE_LIMIT_MAX, |storage| storage.state_bytes_max());
        let limit = self.options.state_limit.filter(|limit| *limit > allowed)?;
        Some(format!("has a `state_limit` of {limit} bytes, and its storage allows {allowed}"))
    }
}
