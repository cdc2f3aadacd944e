//! [`Postgres`]: the handle that entities use as their storage.

use std::fmt;
use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use phalanx_sharding::{
    Claim, History, OutboxChanges, OutboxStorage, ReceiptRecord, ReceiptStorage, Record, Storage, StorageError, Swept,
    Wake, Write,
};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{NO_CONNECTION, PostgresError, describe_all};
use crate::history::View;
use crate::pool::{ANSWER_TIMEOUT, Pool};
use crate::request::Request;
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
pub struct Postgres {
    pool: Arc<Pool>,
    /// The history outside of which requests fail, if `current_history` has returned this handle.
    history: Option<Arc<View>>,
}

impl Postgres {
    /// Connects to the database at a `postgres://` URL, and creates the tables unless they exist.
    ///
    /// All connections run on the current tokio runtime, which must outlive the cluster. Lost ones are opened again.
    pub async fn connect(url: impl AsRef<str>) -> Result<Self, PostgresError> {
        let url = url.as_ref().to_owned();
        let loaded = spawn_blocking(move || Settings::load(&url)).await;
        let settings = loaded.map_err(|error| PostgresError::Certificates(error.to_string()))??;

        let unreachable = |reason: String| PostgresError::Connect { hosts: settings.hosts.clone(), reason };
        let set_up = async {
            let opened = Connection::open(&settings).await;
            let mut connection = opened.map_err(|errors| unreachable(describe_all(&errors)))?;
            schema::set_up(&mut connection, &settings.hosts).await.map(|()| connection)
        };
        let first = timeout(ANSWER_TIMEOUT, set_up).await.map_err(|_| unreachable(NO_CONNECTION.into()))??;

        Ok(Self { pool: Arc::new(Pool::new(settings, first)), history: None })
    }

    fn run<T, F>(&self, claim: &Claim, request: F) -> BoxFuture<'_, Result<T, StorageError>>
    where
        T: Send + 'static,
        F: FnOnce(Request<'_>) -> BoxFuture<'_, Result<T, StorageError>> + Send + 'static,
    {
        let claim = claim.clone();
        let history = self.history.clone();
        Box::pin(self.pool.run(move |connection| request(Request { connection, claim, history })))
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
        self.run(claim, |request| Box::pin(request.claim()))
    }

    fn load<'a>(&'a self, claim: &'a Claim, key: &'a str) -> BoxFuture<'a, Result<Option<Record>, StorageError>> {
        let key = key.to_owned();
        self.run(claim, move |request| Box::pin(request.load(key)))
    }

    fn load_part<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        part: u64,
    ) -> BoxFuture<'a, Result<Option<Bytes>, StorageError>> {
        let key = key.to_owned();
        self.run(claim, move |request| Box::pin(request.load_part(key, part)))
    }

    fn save<'a>(&'a self, claim: &'a Claim, write: &'a Write) -> BoxFuture<'a, Result<(), StorageError>> {
        let write = write.clone();
        self.run(claim, move |request| Box::pin(request.save(write, OutboxChanges::default())))
    }

    fn wakes<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a Wake>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<Wake>, StorageError>> {
        let after = after.cloned();
        self.run(claim, move |request| Box::pin(request.wakes(after, limit)))
    }

    fn keys<'a>(
        &'a self,
        claim: &'a Claim,
        after: Option<&'a str>,
        limit: usize,
    ) -> BoxFuture<'a, Result<Vec<(String, u64)>, StorageError>> {
        let after = after.map(str::to_owned);
        self.run(claim, move |request| Box::pin(request.keys(after, limit)))
    }

    fn outbox_storage(&self) -> Option<&dyn OutboxStorage> {
        Some(self)
    }

    fn receipt_storage(&self) -> Option<&dyn ReceiptStorage> {
        Some(self)
    }

    fn current_history(&self) -> BoxFuture<'_, Result<Option<History>, StorageError>> {
        let probe = self.pool.run(|connection| Box::pin(View::current(connection)));
        Box::pin(probe.map(move |result: Result<View, StorageError>| match result {
            Ok(view) => {
                let id = view.id();
                Ok(Some(History::new(id, Self { pool: self.pool.clone(), history: Some(Arc::new(view)) })))
            }
            // The next history begins when the restore is complete.
            Err(StorageError::Rewound(reason)) => Err(StorageError::Unavailable(reason)),
            Err(error) => Err(error),
        }))
    }
}

impl OutboxStorage for Postgres {
    fn load_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        first: u64,
    ) -> BoxFuture<'a, Result<Vec<(u64, Bytes)>, StorageError>> {
        let key = key.to_owned();
        self.run(claim, move |request| Box::pin(request.load_outbox(key, first)))
    }

    fn save_with_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        write: &'a Write,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        let write = write.clone();
        let changes = changes.clone();
        self.run(claim, move |request| Box::pin(request.save(write, changes)))
    }

    fn stage_outbox<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        sequence: u64,
        changes: &'a OutboxChanges,
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        let key = key.to_owned();
        let changes = changes.clone();
        self.run(claim, move |request| Box::pin(request.stage(key, sequence, changes)))
    }
}

impl ReceiptStorage for Postgres {
    fn add_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        receipts: &'a [ReceiptRecord],
    ) -> BoxFuture<'a, Result<(), StorageError>> {
        let key = key.to_owned();
        let receipts = receipts.to_vec();
        self.run(claim, move |request| Box::pin(request.add_receipts(key, receipts)))
    }

    fn find_receipts<'a>(
        &'a self,
        claim: &'a Claim,
        key: &'a str,
        ids: &'a [u64],
    ) -> BoxFuture<'a, Result<Option<Vec<Bytes>>, StorageError>> {
        let key = key.to_owned();
        let ids = ids.to_vec();
        self.run(claim, move |request| Box::pin(request.find_receipts(key, ids)))
    }

    fn sweep_receipts<'a>(&'a self, claim: &'a Claim, now_ms: u64) -> BoxFuture<'a, Result<Swept, StorageError>> {
        self.run(claim, move |request| Box::pin(request.sweep_receipts(now_ms)))
    }
}

impl fmt::Debug for Postgres {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Postgres").field("hosts", &self.pool.hosts()).finish_non_exhaustive()
    }
}
