//! The tables, and the version of their format.

use phalanx_sharding::StorageError;
use tokio_postgres::Error;
use tokio_postgres::error::SqlState;
use tokio_postgres::types::Type;

use crate::connection::Connection;
use crate::error::{INCOMPLETE, PostgresError, describe};
use crate::statements::Statement;

const VERSION: i32 = 1;

/// Keys are `bytea`, which can hold NUL and is ordered by bytes. A record is identified without its shard, so that a
/// cluster with another number of shards finds it and fails, and does not take the entity for a new one.
const CREATE: &str = "
    CREATE TABLE phalanx_format (version integer NOT NULL);
    INSERT INTO phalanx_format VALUES (1);

    CREATE TABLE phalanx_names (
        name text PRIMARY KEY,
        shards integer NOT NULL,
        cluster bigint
    );

    CREATE TABLE phalanx_shards (
        name text NOT NULL,
        shard integer NOT NULL,
        token bigint NOT NULL,
        PRIMARY KEY (name, shard)
    );

    CREATE TABLE phalanx_entities (
        name text NOT NULL,
        key bytea NOT NULL,
        shard integer NOT NULL,
        token bigint NOT NULL,
        sequence bigint NOT NULL,
        wake_ms bigint,
        meta bytea NOT NULL,
        state bytea NOT NULL,
        PRIMARY KEY (name, key)
    );
    CREATE INDEX phalanx_entities_keys ON phalanx_entities (name, shard, key);
    CREATE INDEX phalanx_entities_wakes ON phalanx_entities (name, shard, wake_ms, key) WHERE wake_ms IS NOT NULL;

    CREATE TABLE phalanx_parts (
        name text NOT NULL,
        key bytea NOT NULL,
        part bigint NOT NULL,
        value bytea NOT NULL,
        PRIMARY KEY (name, key, part)
    );";

/// Creates the tables and their sentinels unless they exist, and checks their format.
pub(crate) async fn set_up(connection: &mut Connection, hosts: &str) -> Result<(), PostgresError> {
    let refused = |reason: &str| PostgresError::Schema(format!("{hosts}: {reason}"));
    let failed = |error: Error| {
        let lacks_primary_key = error.code() == Some(&SqlState::INVALID_COLUMN_REFERENCE);
        if lacks_primary_key { refused(INCOMPLETE) } else { refused(&describe(&error)) }
    };

    // The statements are one transaction. If several nodes run it, the others wait for the first one and then fail.
    if !exists(connection).await.map_err(failed)?
        && let Err(error) = connection.execute_script(CREATE).await
        && !exists(connection).await.map_err(failed)?
    {
        let reason = describe(&error);
        return Err(refused(&format!("{reason}; the first connection needs a role that may create them")));
    }

    let version = version(connection).await.map_err(failed)?.ok_or_else(|| refused(INCOMPLETE))?;
    if version > VERSION {
        return Err(PostgresError::NewerSchema(version));
    }

    let is_starting = true;
    connection.query(Statement::AddSentinels, &[(&is_starting, Type::BOOL)]).await.map_err(failed)?;
    Ok(())
}

async fn exists(connection: &mut Connection) -> Result<bool, Error> {
    connection.query(Statement::HasTables, &[]).await?[0].try_get(0)
}

pub(crate) async fn version(connection: &mut Connection) -> Result<Option<i32>, Error> {
    connection.query(Statement::Version, &[]).await?[0].try_get(0)
}

/// Checks the format of tables that were set up earlier.
pub(crate) fn check(version: Option<i32>) -> Result<(), StorageError> {
    match version {
        Some(..=VERSION) => Ok(()),
        Some(newer) => Err(StorageError::Failed(PostgresError::NewerSchema(newer).to_string())),
        None => Err(StorageError::Rewound(INCOMPLETE.into())),
    }
}
