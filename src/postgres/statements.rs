//! The SQL of each request. `$1` is always the entity's name.
//!
//! **Fencing.** A save locks its shard's row `FOR SHARE` until it commits, and a claim updates that row. So a claim waits
//! for the saves that have passed the check, and a save that waits for a claim then reads the new token. The second half
//! needs `READ COMMITTED`, which each connection sets.

use tokio_postgres::{Client, Error, Statement};

/// A result column that makes the commit wait for the disk, and leaves any other level as it is. It is evaluated in each
/// transaction, because the server's default can change while a connection is open.
const DURABLE: &str = "
    CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'on', true) END";

/// The first claim binds the name to its cluster and its number of shards.
const CLAIM: &str = "
    WITH owner AS (
        INSERT INTO phalanx_names AS old (name, shards, cluster) VALUES ($1, $4, $5)
        ON CONFLICT (name) DO UPDATE SET cluster = coalesce(old.cluster, CASE WHEN old.shards = $4 THEN $5 END)
        RETURNING shards, cluster
    ), claimed AS (
        INSERT INTO phalanx_shards AS old (name, shard, token)
        SELECT $1, $2::integer, $3::bigint FROM owner WHERE shards = $4 AND cluster = $5
        ON CONFLICT (name, shard) DO UPDATE SET token = greatest(old.token, excluded.token)
        RETURNING token
    )
    SELECT (SELECT shards FROM owner) AS shards, (TABLE claimed) AS token";

/// `old` is the record in the statement's snapshot, while `put` and `deleted` compare with its latest version.
const SAVE: &str = "
    WITH request AS NOT MATERIALIZED (
        SELECT $1::text AS name, $2::integer AS shard, $3::bigint AS token, $4::bytea AS key, $5::bigint AS sequence,
            $6::bytea AS state, $7::bytea AS meta, $8::bigint AS wake_ms
    ), claimed AS MATERIALIZED (
        SELECT token FROM phalanx_shards WHERE name = $1 AND shard = $2 FOR SHARE
    ), allowed AS (
        SELECT FROM claimed WHERE token = $3
    ), old AS (
        SELECT shard, token, sequence FROM phalanx_entities WHERE name = $1 AND key = $4
    ), put AS (
        INSERT INTO phalanx_entities AS saved (name, shard, token, key, sequence, state, meta, wake_ms)
        SELECT request.* FROM request, allowed WHERE state IS NOT NULL
        ON CONFLICT (name, key) DO UPDATE SET token = $3, sequence = $5, state = $6, meta = $7, wake_ms = $8
        WHERE saved.shard = $2 AND (saved.token, saved.sequence) < ($3, $5)
        RETURNING 1
    ), deleted AS (
        DELETE FROM phalanx_entities USING allowed
        WHERE $6 IS NULL AND name = $1 AND key = $4 AND shard = $2 AND (token, sequence) < ($3, $5)
        RETURNING 1
    ), applied AS (
        TABLE put UNION ALL TABLE deleted UNION ALL SELECT 1 FROM allowed WHERE $6 IS NULL AND NOT EXISTS (TABLE old)
    ), put_part AS (
        INSERT INTO phalanx_parts (name, key, part, value)
        SELECT $1, $4, $9::bigint, $10::bytea FROM applied WHERE $9 IS NOT NULL
        ON CONFLICT (name, key, part) DO UPDATE SET value = excluded.value
    ), deleted_parts AS (
        DELETE FROM phalanx_parts USING applied
        WHERE name = $1 AND key = $4 AND part >= $11 AND part < $12 AND part IS DISTINCT FROM $9
    )
    SELECT EXISTS (TABLE applied) AS is_applied, (TABLE claimed) AS claimed,
        (SELECT shard FROM old) AS shard, (SELECT token FROM old) AS token, (SELECT sequence FROM old) AS sequence";

const LOAD: &str = "SELECT shard, wake_ms, meta, state FROM phalanx_entities WHERE name = $1 AND key = $2";

const LOAD_PART: &str = "SELECT part, value FROM phalanx_parts WHERE name = $1 AND key = $2 AND part = $3";

const WAKES: &str = "
    SELECT wake_ms, key FROM phalanx_entities
    WHERE name = $1 AND shard = $2 AND wake_ms IS NOT NULL AND (wake_ms, key) > ($3, $4)
    ORDER BY wake_ms, key LIMIT $5";

const KEYS: &str = "
    SELECT key, octet_length(state) AS bytes FROM phalanx_entities
    WHERE name = $1 AND shard = $2 AND key >= $3 AND octet_length(state) > 0
    ORDER BY key LIMIT $4";

/// The prepared statements of one connection.
pub(crate) struct Statements {
    pub claim: Statement,
    pub save: Statement,
    pub load: Statement,
    pub load_part: Statement,
    pub wakes: Statement,
    pub keys: Statement,
}

impl Statements {
    pub async fn prepare(client: &Client) -> Result<Self, Error> {
        let prepare = |sql: String| async move { client.prepare(&sql).await };
        let (claim, save, load, load_part, wakes, keys) = tokio::try_join!(
            prepare(write(CLAIM)),
            prepare(write(SAVE)),
            prepare(read(LOAD)),
            prepare(read(LOAD_PART)),
            prepare(read(WAKES)),
            prepare(read(KEYS)),
        )?;
        Ok(Self { claim, save, load, load_part, wakes, keys })
    }
}

fn write(statement: &str) -> String {
    format!("{statement}, {DURABLE}")
}

/// Adds the column `is_read_only`, because a server that has lost its role can be made read-only while connections stay
/// open. An empty result becomes one row in which `is_found` is null. Rows are ordered by the query's first two columns.
fn read(query: &str) -> String {
    format!(
        "SELECT found.*, current_setting('transaction_read_only')::boolean AS is_read_only
         FROM (SELECT) AS one LEFT JOIN (SELECT *, true AS is_found FROM ({query}) AS query) AS found ON true
         ORDER BY 1, 2"
    )
}
