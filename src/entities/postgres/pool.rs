//! Runs requests on pooled connections, on the runtime that has created the pool.

use std::sync::Arc;
use std::time::Duration;

use deadpool::unmanaged::{self, Object};
use futures::future::BoxFuture;
use phalanx_sharding::StorageError;
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{NO_CONNECTION, classify_all, classify_check, locate};
use crate::schema;
use crate::settings::Settings;

/// How long the server may take to set up a connection, or to answer. It exceeds the server's own statement timeout.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Pool {
    connections: Arc<Connections>,
    runtime: Handle,
}

impl Pool {
    /// It keeps the first connection, because other nodes may soon take all that a pooler has.
    pub fn new(settings: Settings, first: Connection) -> Self {
        let size = settings.pool_size;
        let slots = Arc::new(Semaphore::new(size));
        let idle = unmanaged::Pool::new(size);
        if let Ok(slot) = slots.clone().try_acquire_owned() {
            let _ = idle.try_add(Pooled { connection: first, _slot: slot });
        }

        let connections = Connections { settings, idle, slots };
        Self { connections: Arc::new(connections), runtime: Handle::current() }
    }

    pub fn hosts(&self) -> &str {
        &self.connections.settings.hosts
    }

    /// Runs a request in a task of its own. If the future is dropped, a request that has no connection yet is canceled.
    /// One that has begun runs to its end, so that its connection can be used again.
    pub async fn run<T, F>(&self, request: F) -> Result<T, StorageError>
    where
        T: Send + 'static,
        F: FnOnce(&mut Connection) -> BoxFuture<'_, Result<T, StorageError>> + Send + 'static,
    {
        let (mut reply_to, reply) = oneshot::channel();
        let connections = self.connections.clone();
        self.runtime.spawn(async move {
            let connection = tokio::select! {
                biased;
                () = reply_to.closed() => return,
                connection = connections.get() => connection,
            };
            let result = match connection {
                Ok(pooled) => connections.execute(pooled, request).await,
                Err(error) => Err(error),
            };
            // The caller may have given up.
            let _ = reply_to.send(result);
        });

        let ended = "the request was dropped; the runtime that called `Postgres::connect` must keep running";
        let result = reply.await.unwrap_or_else(|_| Err(StorageError::Unavailable(ended.into())));
        result.map_err(|error| locate(error, self.hosts()))
    }
}

struct Connections {
    settings: Settings,
    idle: unmanaged::Pool<Pooled>,
    /// One for each connection that is open or being opened.
    slots: Arc<Semaphore>,
}

struct Pooled {
    connection: Connection,
    _slot: OwnedSemaphorePermit,
}

impl Connections {
    async fn get(self: &Arc<Self>) -> Result<Object<Pooled>, StorageError> {
        loop {
            // A request takes whichever connection is free first, since a full pooler lets new ones wait without end.
            let pooled = tokio::select! {
                biased;
                pooled = self.idle.get() => pooled.expect("invariant: the pool has no timeout, and is never closed"),
                error = self.grow() => return Err(error),
            };
            if !pooled.connection.is_closed() {
                return Ok(pooled);
            }
            drop(Object::take(pooled));
        }
    }

    /// Opens connections while there is room, until one fails. An attempt outlives this future, or a busy pool would
    /// never grow.
    async fn grow(self: &Arc<Self>) -> StorageError {
        loop {
            let slot = self.slots.clone().acquire_owned().await.expect("invariant: the semaphore is never closed");
            match tokio::spawn(timeout(ANSWER_TIMEOUT, self.clone().open(slot))).await {
                Ok(Ok(Ok(()))) => {}
                Ok(Ok(Err(error))) => return error,
                Ok(Err(_)) | Err(_) => return StorageError::Unavailable(NO_CONNECTION.into()),
            }
        }
    }

    /// Creates no tables: if they are gone, entities must fail and not start afresh.
    async fn open(self: Arc<Self>, slot: OwnedSemaphorePermit) -> Result<(), StorageError> {
        let mut connection = Connection::open(&self.settings).await.map_err(|errors| classify_all(&errors))?;

        let version = schema::version(&mut connection).await.map_err(|error| classify_check(&error))?;
        schema::check(version)?;

        // The slot guarantees room.
        let _ = self.idle.try_add(Pooled { connection, _slot: slot });
        Ok(())
    }

    async fn execute<T>(
        &self,
        mut pooled: Object<Pooled>,
        request: impl FnOnce(&mut Connection) -> BoxFuture<'_, Result<T, StorageError>>,
    ) -> Result<T, StorageError> {
        let result = timeout(ANSWER_TIMEOUT, request(&mut pooled.connection)).await.unwrap_or_else(|_| {
            // Each idle connection to a server that has vanished would cost another timeout.
            while self.idle.try_remove().is_ok() {}
            Err(StorageError::Unavailable("it does not answer".into()))
        });

        // A new connection may reach another server.
        if matches!(result, Err(StorageError::Unavailable(_) | StorageError::Rewound(_))) {
            drop(Object::take(pooled));
        }
        result
    }
}
