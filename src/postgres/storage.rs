//! [`Postgres`]: the handle that entities use as their storage.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use phalanx_sharding::{Claim, Record, Storage, StorageError, Wake, Write};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::connection::Session;
use crate::error::{PostgresError, describe};
use crate::pool::{ANSWER_TIMEOUT, Pool};
use crate::schema;
use crate::settings::Settings;

/// A state must fit in a message between nodes, by which an administrator reads it.
const STATE_BYTES_MAX: usize = 2 << 20;

/// A [`Storage`] in a PostgreSQL database, for states of up to 2 MiB. Clones share one pool of connections, and any
/// number of entities can share the database.
///
/// ```no_run
/// # use phalanx_postgres::{Postgres, PostgresError};
/// # use phalanx_sharding::EntityOptions;
/// # async fn options() -> Result<EntityOptions, PostgresError> {
/// let postgres = Postgres::connect("postgres://shop:secret@db.example.com/shop").await?;
/// let options = EntityOptions::default().storage(postgres.clone());
/// # Ok(options)
/// # }
/// ```
///
/// In the repository, `docs/embed/postgres.md` describes the URL, TLS and the tables.
#[derive(Clone)]
pub struct Postgres(Arc<Shared>);

struct Shared {
    hosts: String,
    pool: Pool,
}

impl Postgres {
    /// Connects to the database at a `postgres://` URL, and creates the tables unless they exist.
    ///
    /// All connections run on the current tokio runtime, which must outlive the cluster. Lost ones are opened again.
    pub async fn connect(url: impl AsRef<str>) -> Result<Self, PostgresError> {
        let url = url.as_ref().to_owned();
        let loaded = spawn_blocking(move || Settings::load(&url)).await;
        let settings = loaded.map_err(|error| PostgresError::Certificates(error.to_string()))??;

        let hosts = settings.hosts();
        let unreachable = |reason: String| PostgresError::Connect { hosts: hosts.clone(), reason };
        let set_up = async {
            let session = Session::open(&settings).await.map_err(|error| unreachable(describe(&error)))?;
            schema::set_up(&session.client).await
        };
        timeout(ANSWER_TIMEOUT, set_up).await.map_err(|_| unreachable("it does not answer".into()))??;

        Ok(Self(Arc::new(Shared { hosts, pool: Pool::new(Arc::new(settings)) })))
    }
}

impl Storage for Postgres {
    fn name(&self) -> &str {
        "postgres"
    }

    fn state_bytes_max(&self) -> usize {
        STATE_BYTES_MAX
    }

    fn claim<'a>(&'a self, claim: &'a Claim) -> BoxFuture<'a, Result<(), StorageError>> {
        let claim = claim.clone();
        Box::pin(self.0.pool.run(move |connection| Box::pin(async move { connection.claim(&claim).await })))
    }

    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> BoxFuture<'a, Result<Option<Record>, StorageError>> {
        let claim = claim.clone();
        let key = key.to_owned();
        Box::pin(self.0.pool.run(move |connection| Box::pin(async move { connection.load(&claim, &key).await })))
    }

    fn load_part<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        part: u64,
    ) -> BoxFuture<'a, Result<Option<Bytes>, StorageError>> {
        let claim = claim.clone();
        let key = key.to_owned();
        Box::pin(
            self.0.pool.run(move |connection| Box::pin(async move { connection.load_part(&claim, &key, part).await })),
        )
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> BoxFuture<'a, Result<(), StorageError>> {
        let claim = claim.clone();
        let write = write.clone();
        Box::pin(self.0.pool.run(move |connection| Box::pin(async move { connection.save(&claim, &write).await })))
    }

    fn wakes<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a Wake>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Wake>, StorageError>> {
        let claim = claim.clone();
        let after = after.cloned();
        Box::pin(
            self.0
                .pool
                .run(move |connection| Box::pin(async move { connection.wakes(&claim, after.as_ref(), limit).await })),
        )
    }

    fn keys<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, u64)>, StorageError>> {
        let claim = claim.clone();
        let after = after.map(str::to_owned);
        Box::pin(
            self.0
                .pool
                .run(move |connection| Box::pin(async move { connection.keys(&claim, after.as_deref(), limit).await })),
        )
    }
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("hosts", &self.0.hosts).finish_non_exhaustive()
    }
}
