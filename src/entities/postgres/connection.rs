//! One connection, and how a statement runs on it.
//!
//! Settings and prepared statements are kept only in a session that the server has started for this connection. A
//! pooler shares its sessions, so there each statement brings its settings in a transaction, and leaves nothing behind.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use futures::StreamExt;
use futures::future::join3;
use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tokio_postgres::types::{ToSql, Type};
use tokio_postgres::{Client, Config, Error, Row};
use tokio_util::task::AbortOnDropHandle;

use crate::settings::Settings;
use crate::statements::Statement;

/// Whether the server itself has received our startup message. A pooler applies its parameters with `SET`, if at all.
const IS_DIRECT: &str = "
    SELECT count(*) = 2 FROM pg_settings
    WHERE source = 'client' AND (name, setting) IN (('application_name', $1), ('client_encoding', 'UTF8'))";

/// The timeout keeps a statement that its caller has given up from running much later. A plan that was made while the
/// outboxes were empty must use an index too, and the cost that this adds to other scans must not start the compiler.
const SESSION: &str = "
    SET default_transaction_isolation = 'read committed';
    SET statement_timeout = '8s';
    SET enable_seqscan = off;
    SET jit = off";

/// The second timeout releases the locks of a node that freezes before it has sent the `COMMIT`.
const BEGIN: &str = "
    BEGIN ISOLATION LEVEL READ COMMITTED;
    SET LOCAL statement_timeout = '8s';
    SET LOCAL idle_in_transaction_session_timeout = '4s'";

pub(crate) type Parameter<'a> = (&'a (dyn ToSql + Sync), Type);

/// Dropping it closes the socket, even if a statement is running.
pub(crate) struct Connection {
    client: Client,
    route: Route,
    _driver: AbortOnDropHandle<Result<(), Error>>,
}

enum Route {
    Direct { prepared: BTreeMap<Statement, tokio_postgres::Statement> },
    Pooler,
}

impl Connection {
    /// Connects to the first host that accepts writes, or returns the error of each.
    ///
    /// A slow host is not given up, but the next one is tried beside it. The driver would wait forever for a pooler that
    /// has lost its server.
    pub async fn open(settings: &Settings) -> Result<Self, Vec<Error>> {
        let mut attempts = FuturesUnordered::new();
        let mut errors = Vec::new();
        let mut configs = settings.configs().into_iter();
        loop {
            if let Some(config) = configs.next() {
                attempts.push(Self::open_host(settings, config));
            }

            match timeout(settings.connect_timeout, attempts.next()).await {
                Ok(Some(Ok(connection))) => return Ok(connection),
                Ok(Some(Err(error))) => errors.push(error),
                Ok(None) => return Err(errors),
                Err(_) => {}
            }
        }
    }

    async fn open_host(settings: &Settings, config: Config) -> Result<Self, Error> {
        let (client, driver) = config.connect(settings.tls.clone()).await?;
        let driver = AbortOnDropHandle::new(tokio::spawn(driver));

        let name = config.get_application_name();
        let is_direct: bool = client.query_typed_one(IS_DIRECT, &[(&name, Type::TEXT)]).await?.try_get(0)?;
        if !is_direct {
            return Ok(Self { client, route: Route::Pooler, _driver: driver });
        }

        client.batch_execute(SESSION).await?;
        Ok(Self { client, route: Route::Direct { prepared: BTreeMap::new() }, _driver: driver })
    }

    /// Runs a statement in a transaction of its own, and returns after the commit.
    pub async fn query(&mut self, statement: Statement, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, Error> {
        let client = &self.client;
        let Route::Direct { prepared } = &mut self.route else {
            let sql = statement.sql();
            return transaction(client, client.query_typed(&sql, parameters)).await;
        };

        let (values, types): (Vec<_>, Vec<_>) = parameters.iter().cloned().unzip();
        let prepared = match prepared.entry(statement) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => entry.insert(client.prepare_typed(&statement.sql(), &types).await?),
        };
        client.query(&*prepared, &values).await
    }

    /// Runs several statements in one transaction.
    pub async fn execute_script(&self, sql: &str) -> Result<(), Error> {
        transaction(&self.client, self.client.batch_execute(sql)).await
    }

    pub fn is_closed(&self) -> bool {
        self.client.is_closed()
    }
}

/// Takes one round trip, because the driver sends each request when it is first polled. After an error, `COMMIT` rolls
/// back.
async fn transaction<T>(client: &Client, request: impl Future<Output = Result<T, Error>>) -> Result<T, Error> {
    let (begun, result, committed) = join3(client.batch_execute(BEGIN), request, client.batch_execute("COMMIT")).await;

    begun?;
    let value = result?;
    committed.map(|()| value)
}
