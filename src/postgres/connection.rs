//! One connection, and the requests on it.

use std::cmp::Ordering;

use bytes::Bytes;
use phalanx_sharding::{Claim, Record, StorageError, Wake, Write};
use tokio_postgres::types::ToSql;
use tokio_postgres::{Client, Error, Row, Statement};
use tokio_util::task::AbortOnDropHandle;

use crate::error::classify;
use crate::schema;
use crate::settings::Settings;
use crate::statements::Statements;

/// The timeout keeps a statement that its caller has given up from running much later.
const SESSION: &str = "SET default_transaction_isolation = 'read committed'; SET statement_timeout = '8s'";

/// A connection without prepared statements. Dropping it closes the socket, even if a statement is running.
pub(crate) struct Session {
    pub client: Client,
    _driver: AbortOnDropHandle<Result<(), Error>>,
}

impl Session {
    pub async fn open(settings: &Settings) -> Result<Self, Error> {
        let (client, driver) = settings.config.connect(settings.tls.clone()).await?;
        let driver = AbortOnDropHandle::new(tokio::spawn(driver));

        client.batch_execute(SESSION).await?;
        Ok(Self { client, _driver: driver })
    }
}

pub(crate) struct Connection {
    session: Session,
    statements: Statements,
}

impl Connection {
    /// Creates no tables: if they are gone, entities must fail and not start afresh.
    pub async fn open(settings: &Settings) -> Result<Self, StorageError> {
        let session = Session::open(settings).await.map_err(|error| classify(&error))?;

        let version = schema::version(&session.client).await.map_err(|error| classify(&error))?;
        schema::check(version).map_err(|error| StorageError::Failed(error.to_string()))?;

        let statements = Statements::prepare(&session.client).await.map_err(|error| classify(&error))?;
        Ok(Self { session, statements })
    }

    pub fn is_closed(&self) -> bool {
        self.session.client.is_closed()
    }

    pub async fn claim(&self, claim: &Claim) -> Result<(), StorageError> {
        let name = &claim.name;
        let token = bigint(claim.token);
        let shards = i32::from(claim.shards);
        let cluster = bigint(claim.cluster);
        let row =
            self.write(&self.statements.claim, &[name, &i32::from(claim.shard), &token, &shards, &cluster]).await?;

        let saved_shards: i32 = row.get("shards");
        match row.get::<_, Option<i64>>("token") {
            Some(recorded) if recorded > token => Err(StorageError::Fenced),
            Some(_) => Ok(()),
            None if saved_shards != shards => Err(StorageError::Failed(format!(
                "{name} has {saved_shards} shards in PostgreSQL, and {shards} in this cluster; give this cluster its own \
                 database or schema, or found it again with that number of shards"
            ))),
            None => Err(StorageError::Failed(format!(
                "another cluster has claimed {name} in PostgreSQL; give this cluster its own database or schema, or stop \
                 both and follow \"Move the data to a new cluster\" in docs/embed/postgres.md"
            ))),
        }
    }

    pub async fn save(&self, claim: &Claim, write: &Write) -> Result<(), StorageError> {
        let token = bigint(claim.token);
        let sequence = bigint(write.sequence);
        let record = write.record.as_ref();
        let part = write.put_part.as_ref();
        let row = self
            .write(
                &self.statements.save,
                &[
                    &claim.name,
                    &i32::from(claim.shard),
                    &token,
                    &write.key.as_bytes(),
                    &sequence,
                    &record.map(|record| &record.state[..]),
                    &record.map(|record| &record.meta[..]),
                    &record.and_then(|record| record.wake_ms).map(bigint),
                    &part.map(|(number, _)| bigint(*number)),
                    &part.map(|(_, value)| &value[..]),
                    &bigint(write.delete_parts.start),
                    &bigint(write.delete_parts.end),
                ],
            )
            .await?;
        if row.get("is_applied") {
            return Ok(());
        }

        match row.get::<_, Option<i64>>("claimed").cmp(&Some(token)) {
            Ordering::Greater => return Err(StorageError::Fenced),
            Ordering::Equal => {}
            // The database has gone back in time, and the node will not claim the shard again by itself.
            Ordering::Less => {
                self.claim(claim).await?;
                return Err(StorageError::Unavailable("PostgreSQL had lost the shard's fencing token".into()));
            }
        }

        if let Some(shard) = row.get("shard") {
            check_shard(claim, shard)?;
        }
        let saved: (Option<i64>, Option<i64>) = (row.get("token"), row.get("sequence"));
        match saved.cmp(&(Some(token), Some(sequence))) {
            Ordering::Greater => Err(StorageError::Fenced),
            Ordering::Equal => Ok(()),
            // The next attempt finds out what has changed.
            Ordering::Less => Err(StorageError::Unavailable("the record changed during the write".into())),
        }
    }

    pub async fn load(&self, claim: &Claim, key: &str) -> Result<Option<Record>, StorageError> {
        let rows = self.read(&self.statements.load, &[&claim.name, &key.as_bytes()]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        check_shard(claim, row.get("shard"))?;

        let wake_ms = row.get::<_, Option<i64>>("wake_ms").map(i64::unsigned_abs);
        Ok(Some(Record { state: bytes(row, "state"), meta: bytes(row, "meta"), wake_ms }))
    }

    pub async fn load_part(&self, claim: &Claim, key: &str, part: u64) -> Result<Option<Bytes>, StorageError> {
        let rows = self.read(&self.statements.load_part, &[&claim.name, &key.as_bytes(), &bigint(part)]).await?;
        Ok(rows.first().map(|row| bytes(row, "value")))
    }

    pub async fn wakes(&self, claim: &Claim, after: Option<&Wake>, limit: usize) -> Result<Vec<Wake>, StorageError> {
        let after_ms = after.map_or(-1, |wake| bigint(wake.at_ms));
        let after_key = after.map_or("", |wake| &wake.key).as_bytes();
        let shard = i32::from(claim.shard);
        let rows =
            self.read(&self.statements.wakes, &[&claim.name, &shard, &after_ms, &after_key, &bigint(limit)]).await?;

        let wake = |row: &Row| Ok(Wake { at_ms: row.get::<_, i64>("wake_ms").unsigned_abs(), key: key(row)? });
        rows.iter().map(wake).collect()
    }

    pub async fn keys(
        &self,
        claim: &Claim,
        after: Option<&str>,
        limit: usize,
    ) -> Result<Vec<(String, u64)>, StorageError> {
        // The least key that follows `after`.
        let first = after.map(|after| format!("{after}\0")).unwrap_or_default();
        let shard = i32::from(claim.shard);
        let rows = self.read(&self.statements.keys, &[&claim.name, &shard, &first.as_bytes(), &bigint(limit)]).await?;

        rows.iter().map(|row| Ok((key(row)?, u64::from(row.get::<_, i32>("bytes").unsigned_abs())))).collect()
    }

    async fn write(&self, statement: &Statement, parameters: &[&(dyn ToSql + Sync)]) -> Result<Row, StorageError> {
        // It reads the response to its end, and so returns only after the commit.
        self.session.client.query_one(statement, parameters).await.map_err(|error| classify(&error))
    }

    async fn read(&self, statement: &Statement, parameters: &[&(dyn ToSql + Sync)]) -> Result<Vec<Row>, StorageError> {
        let mut rows = self.session.client.query(statement, parameters).await.map_err(|error| classify(&error))?;
        if rows.iter().any(|row| row.get("is_read_only")) {
            return Err(StorageError::Unavailable("PostgreSQL has become read-only, and may be out of date".into()));
        }

        rows.retain(|row| row.get::<_, Option<bool>>("is_found").is_some());
        Ok(rows)
    }
}

/// A key is read and written only under the token of the shard that it was first saved in.
fn check_shard(claim: &Claim, saved_shard: i32) -> Result<(), StorageError> {
    if saved_shard == i32::from(claim.shard) {
        return Ok(());
    }

    let Claim { name, shard, .. } = claim;
    Err(StorageError::Failed(format!(
        "PostgreSQL has this key in shard {saved_shard}, not {shard}, so a cluster with another number of shards has \
         saved it; use a cluster in which {name} has its original number of shards"
    )))
}

fn bigint(number: impl TryInto<i64>) -> i64 {
    number.try_into().unwrap_or(i64::MAX)
}

fn bytes(row: &Row, column: &str) -> Bytes {
    Bytes::copy_from_slice(row.get(column))
}

fn key(row: &Row) -> Result<String, StorageError> {
    String::from_utf8(row.get("key")).map_err(|_| StorageError::Failed("a key in phalanx_entities is not UTF-8".into()))
}
