//! Identifies the database's history: the period in which it has lost no write.
//!
//! The tables of tokens, records and parts each have a *sentinel*: a row with an empty name, which no entity has. A history
//! lasts while the same server process has the same versions of these rows in the same database.
//!
//! - A failover or a physical restore changes the server's start time. The timeline would add nothing, because a process
//!   that accepts writes never changes it.
//! - Reloading a table writes its sentinel again, however it was emptied. Until then there is no history, so nothing is
//!   read from half of a dump, and nothing is written in its way.
//! - A node that finds a fencing token lost updates a sentinel, which ends the history for all nodes.

use std::collections::BTreeMap;

use bytes::{Buf, Bytes};
use phalanx_sharding::StorageError;
use tokio::sync::Mutex;
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connection::Connection;
use crate::error::{INCOMPLETE, classify_check};
use crate::schema;
use crate::statements::Statement;

/// What a handle knows about its history.
pub(crate) struct View {
    /// Each statement compares it with the database's.
    pub fingerprint: Bytes,
    /// The tokens that it has claimed, by name and shard. Otherwise a repeated claim would hide the loss of one.
    pub tokens: Mutex<BTreeMap<(String, u16), i64>>,
}

impl View {
    /// Returns a view of the current history, unless the database is unusable.
    pub async fn current(connection: &mut Connection) -> Result<Self, StorageError> {
        let mut row = probe(connection).await?;
        if row.get::<_, Option<&[u8]>>("fingerprint").is_none() {
            let is_starting = false;
            let added = connection.query(Statement::AddSentinels, &[(&is_starting, Type::BOOL)]).await;
            added.map_err(|error| classify_check(&error))?;
            row = probe(connection).await?;
        }

        let fingerprint: Option<&[u8]> = row.get("fingerprint");
        let fingerprint = fingerprint.ok_or_else(|| StorageError::Unavailable(INCOMPLETE.into()))?;
        Ok(Self { fingerprint: Bytes::copy_from_slice(fingerprint), tokens: Mutex::default() })
    }

    pub fn id(&self) -> u64 {
        self.fingerprint.clone().get_u64()
    }
}

/// A server that has lost its role can be made read-only while connections stay open.
pub(crate) fn check_writable(row: &Row) -> Result<(), StorageError> {
    if row.get("is_read_only") {
        return Err(StorageError::Unavailable("it has become read-only, and may be out of date".into()));
    }
    Ok(())
}

async fn probe(connection: &mut Connection) -> Result<Row, StorageError> {
    let row = connection.query(Statement::Probe, &[]).await.map_err(|error| classify_check(&error))?.remove(0);
    check_writable(&row)?;
    schema::check(row.get("version"))?;

    if !row.get::<_, bool>("has_primary_keys") {
        return Err(StorageError::Unavailable(INCOMPLETE.into()));
    }
    if !row.get::<_, bool>("has_privileges") {
        let reason = "the role may not change all tables; see \"Tables and roles\" in docs/embed/postgres.md";
        return Err(StorageError::Unavailable(reason.into()));
    }
    Ok(row)
}
