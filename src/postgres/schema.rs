//! The tables, and the version of their format.

use tokio_postgres::{Client, Error};

use crate::error::{PostgresError, describe};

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

/// Creates the tables unless they exist, and checks their format.
pub(crate) async fn set_up(client: &Client) -> Result<(), PostgresError> {
    let failed = |error: Error| PostgresError::Schema(describe(&error));

    // The statements are one transaction. If several nodes run it, the others wait for the first one and then fail.
    if !exists(client).await.map_err(failed)?
        && let Err(error) = client.batch_execute(CREATE).await
        && !exists(client).await.map_err(failed)?
    {
        let reason = describe(&error);
        return Err(PostgresError::Schema(format!("{reason}; the first connection needs a role that may create them")));
    }
    check(version(client).await.map_err(failed)?)
}

async fn exists(client: &Client) -> Result<bool, Error> {
    client.query_one("SELECT to_regclass('phalanx_format') IS NOT NULL", &[]).await?.try_get(0)
}

pub(crate) async fn version(client: &Client) -> Result<i32, Error> {
    client.query_one("SELECT version FROM phalanx_format", &[]).await?.try_get(0)
}

pub(crate) fn check(version: i32) -> Result<(), PostgresError> {
    if version > VERSION { Err(PostgresError::NewerSchema(version)) } else { Ok(()) }
}
