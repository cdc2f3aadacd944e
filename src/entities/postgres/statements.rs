//! The SQL of each statement. All return at least one row.
//!
//! In a shard's requests, `$1` to `$3` are the claim's name, shard and token, and `$4` is the fingerprint of the expected
//! history, or null for any.
//!
//! **Fencing.** A save locks its shard's row `FOR SHARE` until it commits, and a claim updates that row. So a claim waits
//! for the saves that have passed the check, and a save that waits for a claim then reads the new token. The second half
//! needs `READ COMMITTED`, which `connection` sets.
//!
//! **Archived receipts** are rows of `phalanx_parts` under names that no entity has, because a table or an index of their
//! own would need a role that may create one. An expiry is 8 bytes, the highest first.
//!
//! | `name` | `key` | `part` | `value` |
//! |---|---|---|---|
//! | `NAME/receipts` | the entity's key | the id | the expiry, and the receipt |
//! | `NAME/expiries/SHARD` | the expiry, and the entity's key | the id | empty |
//!
//! **Lock order.** `pg_restore --clean` locks `phalanx_entities` first. So does each request, through the fingerprint in its
//! first `WITH` query, or a deadlock could abort the restore.

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Statement {
    HasTables,
    Version,
    AddSentinels,
    Probe,
    EndHistory,
    Claim,
    Save,
    SaveWithParts,
    Stage,
    Load,
    LoadPart,
    LoadOutbox,
    Wakes,
    Keys,
    AddReceipts,
    FindReceipts,
    FirstExpiry,
    SweepReceipts,
}

impl Statement {
    pub fn sql(self) -> String {
        match self {
            Self::HasTables => "SELECT to_regclass('phalanx_format') IS NOT NULL".to_owned(),
            Self::Version => VERSION.to_owned(),
            Self::AddSentinels => format!("WITH {ADD_SENTINELS} SELECT {DURABLE}"),
            Self::Probe => {
                format!("SELECT {FINGERPRINT} AS fingerprint, ({VERSION}) AS version, {IS_READ_ONLY}, {IS_USABLE}")
            }
            Self::EndHistory => write(&[END_HISTORY], "true"),
            Self::Claim => write(&[CLAIM], CLAIM_RESULT),
            Self::Save => write(&[FENCE, SAVE], SAVE_RESULT),
            Self::SaveWithParts => write(&[FENCE, SAVE, CHANGE_PARTS, DELETE_RANGE], SAVE_RESULT),
            Self::Stage => write(&[FENCE, STAGE, CHANGE_PARTS], STAGE_RESULT),
            Self::Load => read(LOAD),
            Self::LoadPart => read(LOAD_PART),
            Self::LoadOutbox => read(LOAD_OUTBOX),
            Self::Wakes => read(WAKES),
            Self::Keys => read(KEYS),
            Self::AddReceipts => write(&[FENCE, ADD_RECEIPTS], FENCE_RESULT),
            Self::FindReceipts => read(FIND_RECEIPTS),
            Self::FirstExpiry => read(FIRST_EXPIRY),
            Self::SweepReceipts => write(&[FENCE, SWEEP_RECEIPTS], FENCE_RESULT),
        }
    }
}

fn write(steps: &[&str], result: &str) -> String {
    let steps = steps.join(",");
    format!("WITH {}, {steps} SELECT {result}, is_current, {IS_READ_ONLY}, {DURABLE} FROM history", history())
}

/// An empty result becomes one row in which `is_found` is null. Rows are ordered by the query's first two columns.
fn read(query: &str) -> String {
    format!(
        "WITH {}, query AS ({query}) SELECT found.*, is_current, {IS_READ_ONLY},
             (SELECT token FROM phalanx_shards WHERE name = $1 AND shard = $2) AS claimed
         FROM history LEFT JOIN (SELECT *, true AS is_found FROM query) AS found ON is_current
         ORDER BY 1, 2",
        history()
    )
}

fn history() -> String {
    format!("history AS MATERIALIZED (SELECT ($4 IS NULL OR $4 = {FINGERPRINT}) IS TRUE AS is_current)")
}

/// It is null while a sentinel is missing. The values are binary, because their text depends on the session's settings.
const FINGERPRINT: &str = "
    sha256(timestamptz_send(pg_postmaster_start_time())
        || (SELECT oidsend(oid) FROM pg_database WHERE datname = current_database())
        || (SELECT oidsend(tableoid) || xidsend(xmin) FROM phalanx_entities WHERE name = '' AND key = '')
        || (SELECT oidsend(tableoid) || xidsend(xmin) FROM phalanx_shards WHERE name = '' AND shard = 0)
        || (SELECT oidsend(tableoid) || xidsend(xmin) FROM phalanx_parts WHERE name = '' AND key = '' AND part = 0))";

/// A result column that makes the commit wait for the disk, and leaves any other level as it is. It is evaluated in each
/// transaction, because the server's default can change while a connection is open.
const DURABLE: &str = "
    CASE WHEN current_setting('synchronous_commit') = 'off' THEN set_config('synchronous_commit', 'on', true) END";

const IS_READ_ONLY: &str = "current_setting('transaction_read_only')::boolean AS is_read_only";

/// Reloading a dump repeats the row, unless this table was emptied too.
const VERSION: &str = "SELECT max(version) FROM phalanx_format";

/// A restore adds a table's primary key and privileges after its rows.
const IS_USABLE: &str = "
    bool_and(EXISTS (SELECT FROM pg_index WHERE indrelid = relation AND indisprimary)) AS has_primary_keys,
    bool_and(has_table_privilege(relation, 'INSERT') AND has_table_privilege(relation, 'UPDATE')
        AND (has_table_privilege(relation, 'DELETE') OR name IN ('phalanx_names', 'phalanx_shards'))) AS has_privileges
    FROM unnest(ARRAY['phalanx_names', 'phalanx_shards', 'phalanx_entities', 'phalanx_parts']) AS name,
        to_regclass(name) AS relation";

/// A dump has the tokens last. A starting node (`$1`) accepts any tables but those with records and no tokens. A running
/// one accepts only those of an earlier version of Phalanx, which have tokens and records, but no sentinels.
const ADD_SENTINELS: &str = "
    accepted AS (
        SELECT WHERE CASE WHEN $1 THEN EXISTS (TABLE phalanx_shards) OR NOT EXISTS (TABLE phalanx_entities)
        ELSE EXISTS (TABLE phalanx_shards) AND EXISTS (TABLE phalanx_entities) AND NOT EXISTS (
            SELECT FROM phalanx_shards WHERE name = '' UNION ALL SELECT FROM phalanx_entities WHERE name = ''
        ) END
    ), shards AS (
        INSERT INTO phalanx_shards (name, shard, token) SELECT '', 0, 0 FROM accepted
        ON CONFLICT (name, shard) DO NOTHING
    ), entities AS (
        INSERT INTO phalanx_entities (name, key, shard, token, sequence, meta, state)
        SELECT '', '', 0, 0, 0, '', '' FROM accepted
        ON CONFLICT (name, key) DO NOTHING
    ), parts AS (
        INSERT INTO phalanx_parts (name, key, part, value) SELECT '', '', 0, '' FROM accepted
        ON CONFLICT (name, key, part) DO NOTHING
    )";

/// Comparing the token with that of the snapshot lets only one of several concurrent statements take effect.
const END_HISTORY: &str = "
    ended AS (
        UPDATE phalanx_shards SET token = token + 1 FROM history
        WHERE is_current AND name = '' AND token = (SELECT token FROM phalanx_shards WHERE name = '' AND shard = 0)
    )";

/// The first claim binds the name to its number of shards (`$5`) and its cluster (`$6`). It does nothing if the shard
/// has lost the token `$7`.
const CLAIM: &str = "
    owner AS (
        INSERT INTO phalanx_names AS old (name, shards, cluster) SELECT $1, $5, $6 FROM history
        WHERE is_current AND ($7 IS NULL OR $7 <= (SELECT token FROM phalanx_shards WHERE name = $1 AND shard = $2))
        ON CONFLICT (name) DO UPDATE SET cluster = coalesce(old.cluster, CASE WHEN old.shards = $5 THEN $6 END)
        RETURNING shards, cluster
    ), claimed AS (
        INSERT INTO phalanx_shards AS old (name, shard, token)
        SELECT $1, $2, $3 FROM owner WHERE shards = $5 AND cluster = $6
        ON CONFLICT (name, shard) DO UPDATE SET token = greatest(old.token, excluded.token)
        RETURNING token
    )";

const CLAIM_RESULT: &str = "(SELECT shards FROM owner) AS shards, (TABLE claimed) AS claimed";

const FENCE: &str = "
    claimed AS MATERIALIZED (
        SELECT token FROM phalanx_shards WHERE name = $1 AND shard = $2 AND (TABLE history) FOR SHARE
    ), allowed AS (
        SELECT FROM claimed WHERE token = $3
    )";

const FENCE_RESULT: &str = "(TABLE claimed) AS claimed";

/// `old` is the record in the statement's snapshot, while `put` and `deleted` compare with its latest version.
const SAVE: &str = "
    old AS (
        SELECT shard, token, sequence FROM phalanx_entities WHERE name = $1 AND key = $5
    ), put AS (
        INSERT INTO phalanx_entities AS saved (name, shard, token, key, sequence, state, meta, wake_ms)
        SELECT $1, $2, $3, $5, $6, $10, $11, $12 FROM allowed WHERE $10 IS NOT NULL
        ON CONFLICT (name, key) DO UPDATE SET token = $3, sequence = $6, state = $10, meta = $11, wake_ms = $12
        WHERE saved.shard = $2 AND (saved.token, saved.sequence) < ($3, $6)
        RETURNING 1
    ), deleted AS (
        DELETE FROM phalanx_entities USING allowed
        WHERE $10 IS NULL AND name = $1 AND key = $5 AND shard = $2 AND (token, sequence) < ($3, $6)
        RETURNING 1
    ), applied AS (
        TABLE put UNION ALL TABLE deleted UNION ALL SELECT 1 FROM allowed WHERE $10 IS NULL AND NOT EXISTS (TABLE old)
    )";

const SAVE_RESULT: &str = "
    EXISTS (TABLE applied) AS is_applied, (TABLE claimed) AS claimed,
    (SELECT shard FROM old) AS shard, (SELECT token FROM old) AS token, (SELECT sequence FROM old) AS sequence";

/// The lock orders it with the next save, so that a late attempt changes nothing after that.
const STAGE: &str = "
    applied AS MATERIALIZED (
        SELECT FROM phalanx_entities
        WHERE name = $1 AND key = $5 AND shard = $2 AND token = $3 AND sequence = $6 AND EXISTS (TABLE allowed)
        FOR UPDATE
    )";

const STAGE_RESULT: &str = "EXISTS (TABLE applied) AS is_applied, (TABLE claimed) AS claimed";

/// `$9` is sorted. Without its bounds, a planner that expects few parts for each key would scan the whole outbox.
const CHANGE_PARTS: &str = "
    put_parts AS (
        INSERT INTO phalanx_parts (name, key, part, value)
        SELECT $1, $5, unnest($7), unnest($8) FROM applied
        ON CONFLICT (name, key, part) DO UPDATE SET value = excluded.value
    ), deleted_parts AS (
        DELETE FROM phalanx_parts
        WHERE name = $1 AND key = $5 AND part = ANY ($9) AND part BETWEEN $9[1] AND $9[cardinality($9)]
            AND EXISTS (TABLE applied)
    )";

const DELETE_RANGE: &str = "
    deleted_range AS (
        DELETE FROM phalanx_parts
        WHERE name = $1 AND key = $5 AND part >= $13 AND part < $14 AND part <> ALL ($7)
            AND $13 < $14 AND EXISTS (TABLE applied)
    )";

const LOAD: &str = "SELECT shard, wake_ms, meta, state FROM phalanx_entities WHERE name = $1 AND key = $5";

const LOAD_PART: &str = "SELECT part, value FROM phalanx_parts WHERE name = $1 AND key = $5 AND part = $6";

/// A page ends with the record that completes its megabyte.
const LOAD_OUTBOX: &str = "
    SELECT part, value FROM (
        SELECT part, value, sum(octet_length(value)) OVER (ORDER BY part) - octet_length(value) AS bytes_before
        FROM phalanx_parts WHERE name = $1 AND key = $5 AND part >= $6
        ORDER BY part LIMIT 4096
    ) AS page WHERE bytes_before < 1 << 20";

const WAKES: &str = "
    SELECT wake_ms, key FROM phalanx_entities
    WHERE name = $1 AND shard = $2 AND wake_ms IS NOT NULL AND (wake_ms, key) > ($5, $6)
    ORDER BY wake_ms, key LIMIT $7";

const KEYS: &str = "
    SELECT key, octet_length(state) AS bytes FROM phalanx_entities
    WHERE name = $1 AND shard = $2 AND key >= $5 AND octet_length(state) > 0
    ORDER BY key LIMIT $6";

/// A late attempt replaces no receipt with a later expiry.
const ADD_RECEIPTS: &str = "
    new AS (
        SELECT id, int8send(expiry_ms) AS expiry, value
        FROM allowed, unnest($6, $7, $8) AS receipts (id, expiry_ms, value)
    ), receipts AS (
        INSERT INTO phalanx_parts AS old (name, key, part, value)
        SELECT $1 || '/receipts', $5, id, expiry || value FROM new
        ON CONFLICT (name, key, part) DO UPDATE SET value = excluded.value WHERE old.value < excluded.value
    ), expiries AS (
        INSERT INTO phalanx_parts (name, key, part, value) SELECT $1 || '/expiries/' || $2, expiry || $5, id, '' FROM new
        ON CONFLICT (name, key, part) DO NOTHING
    )";

/// A row without a value shows that the key has any receipt.
const FIND_RECEIPTS: &str = "
    SELECT part, substr(value, 9) AS value FROM phalanx_parts
    WHERE name = $1 || '/receipts' AND key = $5 AND part = ANY ($6)
    UNION ALL (SELECT part, NULL FROM phalanx_parts WHERE name = $1 || '/receipts' AND key = $5 ORDER BY part LIMIT 1)";

const FIRST_EXPIRY: &str = "
    SELECT key < int8send($5) AS has_expired, part FROM phalanx_parts WHERE name = $1 || '/expiries/' || $2
    ORDER BY key LIMIT 1";

/// Rows are addressed by `ctid`, so that no plan can scan all receipts for a join.
const SWEEP_RECEIPTS: &str = "
    expiries AS (
        DELETE FROM phalanx_parts WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM phalanx_parts
            WHERE name = $1 || '/expiries/' || $2 AND key < int8send($5) AND EXISTS (TABLE allowed)
            ORDER BY key LIMIT 1000
        ))
        RETURNING substr(key, 1, 8) AS expiry, substr(key, 9) AS entity, part AS id
    ), receipts AS (
        DELETE FROM phalanx_parts WHERE ctid = ANY (ARRAY(
            SELECT (
                SELECT ctid FROM phalanx_parts
                WHERE name = $1 || '/receipts' AND key = entity AND part = id AND substr(value, 1, 8) = expiry
            ) FROM expiries
        ))
    )";
