//! A shard's requests: the parameters of their statements, and what the results mean.

use std::cmp::Ordering;
use std::sync::Arc;

use bytes::Bytes;
use phalanx_sharding::{Claim, OutboxChanges, ReceiptRecord, Record, StorageError, Swept, Wake, Write};
use tokio_postgres::Row;
use tokio_postgres::types::Type;

use crate::connection::{Connection, Parameter};
use crate::error::classify;
use crate::history::{View, check_writable};
use crate::statements::Statement;

/// The part that is record 0 of a key's outbox. A table of its own would need a role that may create one.
const OUTBOX_START: u64 = 1 << 62;

pub(crate) struct Request<'a> {
    pub connection: &'a mut Connection,
    pub claim: Claim,
    /// `None` accepts any history.
    pub history: Option<Arc<View>>,
}

impl Request<'_> {
    pub async fn claim(mut self) -> Result<(), StorageError> {
        let Some(view) = self.history.clone() else { return self.claim_after(None).await };
        let shard = (self.claim.name.clone(), self.claim.shard);

        let earlier = view.tokens.lock().await.get(&shard).copied();
        if earlier == Some(bigint(self.claim.token)) {
            // Any read compares the token. A write would wait behind a save whose row somebody has locked.
            let rows = self.query(Statement::LoadPart, &[(&"".as_bytes(), Type::BYTEA), (&-1_i64, Type::INT8)]).await?;
            return match self.compare_token(&rows[0]) {
                Ordering::Greater => Err(StorageError::Fenced),
                Ordering::Equal => Ok(()),
                Ordering::Less => Err(self.end_history().await),
            };
        }

        self.claim_after(earlier).await?;
        view.tokens.lock().await.insert(shard, bigint(self.claim.token));
        Ok(())
    }

    /// Claims the shard, unless the database has lost this earlier token.
    async fn claim_after(&mut self, earlier: Option<i64>) -> Result<(), StorageError> {
        let shards = i32::from(self.claim.shards);
        let cluster = bigint(self.claim.cluster);
        let parameters: &[Parameter<'_>] = &[(&shards, Type::INT4), (&cluster, Type::INT8), (&earlier, Type::INT8)];
        let row = self.query(Statement::Claim, parameters).await?.remove(0);
        let Some(saved_shards) = row.get::<_, Option<i32>>("shards") else { return Err(self.end_history().await) };

        let name = &self.claim.name;
        match self.compare_token(&row) {
            Ordering::Greater => Err(StorageError::Fenced),
            Ordering::Equal => Ok(()),
            Ordering::Less if saved_shards != shards => Err(StorageError::Failed(format!(
                "{name} has {saved_shards} shards in PostgreSQL, and {shards} in this cluster; give this cluster its own \
                 database or schema, or found it again with that number of shards"
            ))),
            Ordering::Less => Err(StorageError::Failed(format!(
                "another cluster has claimed {name} in PostgreSQL; give this cluster its own database or schema, or stop \
                 both and follow \"Move the data to a new cluster\" in docs/embed/postgres.md"
            ))),
        }
    }

    pub async fn save(mut self, write: Write, changes: OutboxChanges) -> Result<(), StorageError> {
        let mut parts = PartChanges::new(&changes);
        if let Some((number, value)) = &write.put_part {
            parts.numbers.push(bigint(*number));
            parts.values.push(&value[..]);
        }
        let is_record_only = parts.numbers.is_empty() && parts.deleted.is_empty() && write.delete_parts.is_empty();
        let statement = if is_record_only { Statement::Save } else { Statement::SaveWithParts };

        let sequence = bigint(write.sequence);
        let state = write.record.as_ref().map(|record| &record.state[..]);
        let meta = write.record.as_ref().map(|record| &record.meta[..]);
        let wake_ms = write.record.as_ref().and_then(|record| record.wake_ms).map(bigint);
        let parameters: &[Parameter<'_>] = &[
            (&write.key.as_bytes(), Type::BYTEA),
            (&sequence, Type::INT8),
            (&parts.numbers, Type::INT8_ARRAY),
            (&parts.values, Type::BYTEA_ARRAY),
            (&parts.deleted, Type::INT8_ARRAY),
            (&state, Type::BYTEA),
            (&meta, Type::BYTEA),
            (&wake_ms, Type::INT8),
            (&bigint(write.delete_parts.start), Type::INT8),
            (&bigint(write.delete_parts.end.min(OUTBOX_START)), Type::INT8),
        ];
        let row = self.write(statement, parameters).await?;
        if row.get("is_applied") {
            return Ok(());
        }

        if let Some(shard) = row.get("shard") {
            check_shard(&self.claim, shard)?;
        }
        let saved: (Option<i64>, Option<i64>) = (row.get("token"), row.get("sequence"));
        match saved.cmp(&(Some(bigint(self.claim.token)), Some(sequence))) {
            Ordering::Greater => Err(StorageError::Fenced),
            Ordering::Equal => Ok(()),
            // The next attempt finds out what has changed.
            Ordering::Less => Err(StorageError::Unavailable("the record changed during the write".into())),
        }
    }

    pub async fn stage(mut self, key: String, sequence: u64, changes: OutboxChanges) -> Result<(), StorageError> {
        let parts = PartChanges::new(&changes);
        let parameters: &[Parameter<'_>] = &[
            (&key.as_bytes(), Type::BYTEA),
            (&bigint(sequence), Type::INT8),
            (&parts.numbers, Type::INT8_ARRAY),
            (&parts.values, Type::BYTEA_ARRAY),
            (&parts.deleted, Type::INT8_ARRAY),
        ];

        let row = self.write(Statement::Stage, parameters).await?;
        if row.get("is_applied") { Ok(()) } else { Err(StorageError::Fenced) }
    }

    pub async fn load(mut self, key: String) -> Result<Option<Record>, StorageError> {
        let rows = self.read(Statement::Load, &[(&key.as_bytes(), Type::BYTEA)]).await?;
        let Some(row) = rows.first() else { return Ok(None) };
        check_shard(&self.claim, row.get("shard"))?;

        let wake_ms = row.get::<_, Option<i64>>("wake_ms").map(i64::unsigned_abs);
        Ok(Some(Record { state: bytes(row, "state"), meta: bytes(row, "meta"), wake_ms }))
    }

    pub async fn load_part(mut self, key: String, part: u64) -> Result<Option<Bytes>, StorageError> {
        let part = bigint(part);
        let rows = self.read(Statement::LoadPart, &[(&key.as_bytes(), Type::BYTEA), (&part, Type::INT8)]).await?;
        Ok(rows.first().map(|row| bytes(row, "value")))
    }

    pub async fn load_outbox(mut self, key: String, first: u64) -> Result<Vec<(u64, Bytes)>, StorageError> {
        let Ok(first) = i64::try_from(OUTBOX_START.saturating_add(first)) else { return Ok(Vec::new()) };
        let rows = self.read(Statement::LoadOutbox, &[(&key.as_bytes(), Type::BYTEA), (&first, Type::INT8)]).await?;

        let record = |row: &Row| (row.get::<_, i64>("part").unsigned_abs() - OUTBOX_START, bytes(row, "value"));
        Ok(rows.iter().map(record).collect())
    }

    pub async fn wakes(mut self, after: Option<Wake>, limit: usize) -> Result<Vec<Wake>, StorageError> {
        let after_ms = after.as_ref().map_or(-1, |wake| bigint(wake.at_ms));
        let after_key = after.map(|wake| wake.key).unwrap_or_default();
        let parameters: &[Parameter<'_>] =
            &[(&after_ms, Type::INT8), (&after_key.as_bytes(), Type::BYTEA), (&bigint(limit), Type::INT8)];
        let rows = self.read(Statement::Wakes, parameters).await?;

        let wake = |row: &Row| Ok(Wake { at_ms: row.get::<_, i64>("wake_ms").unsigned_abs(), key: key(row)? });
        rows.iter().map(wake).collect()
    }

    pub async fn keys(mut self, after: Option<String>, limit: usize) -> Result<Vec<(String, u64)>, StorageError> {
        // The least key that follows `after`.
        let first = after.map(|after| format!("{after}\0")).unwrap_or_default();
        let limit = bigint(limit);
        let rows = self.read(Statement::Keys, &[(&first.as_bytes(), Type::BYTEA), (&limit, Type::INT8)]).await?;

        rows.iter().map(|row| Ok((key(row)?, u64::from(row.get::<_, i32>("bytes").unsigned_abs())))).collect()
    }

    pub async fn add_receipts(mut self, key: String, receipts: Vec<ReceiptRecord>) -> Result<(), StorageError> {
        let ids: Vec<i64> = receipts.iter().map(|receipt| receipt.id.cast_signed()).collect();
        let expiries: Vec<i64> = receipts.iter().map(|receipt| bigint(receipt.expiry_ms)).collect();
        let values: Vec<&[u8]> = receipts.iter().map(|receipt| &receipt.value[..]).collect();
        let parameters: &[Parameter<'_>] = &[
            (&key.as_bytes(), Type::BYTEA),
            (&ids, Type::INT8_ARRAY),
            (&expiries, Type::INT8_ARRAY),
            (&values, Type::BYTEA_ARRAY),
        ];

        self.write(Statement::AddReceipts, parameters).await.map(drop)
    }

    pub async fn find_receipts(mut self, key: String, ids: Vec<u64>) -> Result<Option<Vec<Bytes>>, StorageError> {
        let ids: Vec<i64> = ids.into_iter().map(u64::cast_signed).collect();
        let parameters: &[Parameter<'_>] = &[(&key.as_bytes(), Type::BYTEA), (&ids, Type::INT8_ARRAY)];
        let rows = self.read(Statement::FindReceipts, parameters).await?;

        let values = rows.iter().filter_map(|row| row.get::<_, Option<&[u8]>>("value")).map(Bytes::copy_from_slice);
        Ok((!rows.is_empty()).then(|| values.collect()))
    }

    pub async fn sweep_receipts(mut self, now_ms: u64) -> Result<Swept, StorageError> {
        // It reads first, because even a write that changes nothing waits for the disk.
        let parameters: &[Parameter<'_>] = &[(&bigint(now_ms), Type::INT8)];
        let rows = self.read(Statement::FirstExpiry, parameters).await?;

        match rows.first().map(|row| row.get("has_expired")) {
            None => Ok(Swept::Empty),
            Some(false) => Ok(Swept::Done),
            Some(true) => self.write(Statement::SweepReceipts, parameters).await.map(|_| Swept::Partly),
        }
    }

    async fn write(&mut self, statement: Statement, parameters: &[Parameter<'_>]) -> Result<Row, StorageError> {
        let row = self.query(statement, parameters).await?.remove(0);
        match self.compare_token(&row) {
            Ordering::Greater => Err(StorageError::Fenced),
            Ordering::Equal => Ok(row),
            Ordering::Less => Err(self.end_history().await),
        }
    }

    async fn read(&mut self, statement: Statement, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, StorageError> {
        let mut rows = self.query(statement, parameters).await?;
        if self.history.is_some() && self.compare_token(&rows[0]).is_lt() {
            return Err(self.end_history().await);
        }

        rows.retain(|row| row.get::<_, Option<bool>>("is_found").is_some());
        Ok(rows)
    }

    /// Ends the history for all nodes, since only this one can know that its token is lost.
    async fn end_history(&mut self) -> StorageError {
        if let Err(error) = self.query(Statement::EndHistory, &[]).await {
            return error;
        }

        let Claim { name, shard, .. } = &self.claim;
        StorageError::Rewound(format!("it has lost the fencing token of shard {shard} of {name}"))
    }

    /// Runs a statement within the history. `parameters` start at `$5`.
    async fn query(&mut self, statement: Statement, parameters: &[Parameter<'_>]) -> Result<Vec<Row>, StorageError> {
        let history = self.history.as_ref().map(|view| &view.fingerprint[..]);
        let common: &[Parameter<'_>] = &[
            (&self.claim.name, Type::TEXT),
            (&i32::from(self.claim.shard), Type::INT4),
            (&bigint(self.claim.token), Type::INT8),
            (&history, Type::BYTEA),
        ];
        let parameters: Vec<Parameter<'_>> = [common, parameters].concat();
        let rows = self.connection.query(statement, &parameters).await.map_err(|error| classify(&error))?;

        check_writable(&rows[0])?;
        if !rows[0].get::<_, bool>("is_current") {
            return Err(StorageError::Rewound("it has restarted, failed over or been restored".into()));
        }
        Ok(rows)
    }

    /// Compares the shard's recorded token with that of the claim.
    fn compare_token(&self, row: &Row) -> Ordering {
        row.get::<_, Option<i64>>("claimed").cmp(&Some(bigint(self.claim.token)))
    }
}

/// Changes of `phalanx_parts`, as the arrays that a statement takes.
struct PartChanges<'a> {
    numbers: Vec<i64>,
    values: Vec<&'a [u8]>,
    deleted: Vec<i64>,
}

impl<'a> PartChanges<'a> {
    fn new(changes: &'a OutboxChanges) -> Self {
        let part = |number: &u64| bigint(OUTBOX_START.saturating_add(*number));
        let (numbers, values) = changes.put.iter().map(|(number, value)| (part(number), &value[..])).unzip();

        let mut deleted: Vec<i64> = changes.delete.iter().map(part).collect();
        deleted.sort_unstable();
        Self { numbers, values, deleted }
    }
}

/// A key is read and written only under the token of the shard that it was first saved in.
fn check_shard(claim: &Claim, saved_shard: i32) -> Result<(), StorageError> {
    if saved_shard == i32::from(claim.shard) {
        return Ok(());
    }

    let Claim { name, shard, .. } = claim;
    Err(StorageError::Failed(format!(
        "it has this key in shard {saved_shard}, not {shard}, so a cluster with another number of shards has \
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
