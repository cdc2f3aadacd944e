//! Runs requests on pooled connections, on the runtime that has created the pool.

use std::time::Duration;

use deadpool::managed::{self, Manager, Metrics, Object, PoolError, RecycleError, RecycleResult};
use futures::future::BoxFuture;
use phalanx_sharding::StorageError;
use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{classify, classify_all, locate};
use crate::schema;
use crate::settings::Settings;

/// How long the server may take to set up a connection, or to answer. It exceeds the server's own statement timeout.
pub(crate) const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) struct Pool {
    connections: managed::Pool<Connector>,
    runtime: Handle,
}

impl Pool {
    pub fn new(settings: Settings) -> Self {
        let size = settings.pool_size;
        let connections = managed::Pool::builder(Connector(settings)).max_size(size).build();
        Self { connections: connections.expect("invariant: only timeouts can be invalid"), runtime: Handle::current() }
    }

    pub fn hosts(&self) -> &str {
        &self.connections.manager().0.hosts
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
                Ok(connection) => execute(&connections, connection, request).await,
                Err(PoolError::Backend(error)) => Err(error),
                Err(other) => Err(StorageError::Unavailable(other.to_string())),
            };
            // The caller may have given up.
            let _ = reply_to.send(result);
        });

        let ended = "the request was dropped; the runtime that called `Postgres::connect` must keep running";
        let result = reply.await.unwrap_or_else(|_| Err(StorageError::Unavailable(ended.into())));
        result.map_err(|error| locate(error, self.hosts()))
    }
}

async fn execute<T>(
    connections: &managed::Pool<Connector>,
    mut connection: Object<Connector>,
    request: impl FnOnce(&mut Connection) -> BoxFuture<'_, Result<T, StorageError>>,
) -> Result<T, StorageError> {
    let result = timeout(ANSWER_TIMEOUT, request(&mut connection)).await.unwrap_or_else(|_| {
        // Each idle connection to a server that has vanished would cost another timeout.
        connections.retain(|_, _| false);
        Err(no_answer())
    });

    // A new connection may reach another server.
    if matches!(result, Err(StorageError::Unavailable(_) | StorageError::Rewound(_))) {
        drop(Object::take(connection));
    }
    result
}

fn no_answer() -> StorageError {
    StorageError::Unavailable("it does not answer".into())
}

struct Connector(Settings);

impl Connector {
    /// Creates no tables: if they are gone, entities must fail and not start afresh.
    async fn open(&self) -> Result<Connection, StorageError> {
        let mut connection = Connection::open(&self.0).await.map_err(|errors| classify_all(&errors))?;

        let version = schema::version(&mut connection).await.map_err(|error| classify(&error))?;
        schema::check(version)?;
        Ok(connection)
    }
}

impl Manager for Connector {
    type Type = Connection;
    type Error = StorageError;

    async fn create(&self) -> Result<Connection, StorageError> {
        timeout(ANSWER_TIMEOUT, self.open()).await.unwrap_or_else(|_| Err(no_answer()))
    }

    async fn recycle(&self, connection: &mut Connection, _: &Metrics) -> RecycleResult<StorageError> {
        if connection.is_closed() { Err(RecycleError::message("the connection is closed")) } else { Ok(()) }
    }
}
