//! Tests the PostgreSQL storage against the machine's own server programs. Each test starts a server.

use std::time::Duration;

use bytes::Bytes;
use phalanx::entities::storage::{Claim, OutboxChanges, Record, Write};
use phalanx_test_support::Poller;

mod connecting;
mod contract;
mod entities;
mod history;
mod outbox;
mod pooler;
mod receipts;
pub mod server;

const WITHIN: Duration = Duration::from_secs(60);
const POLLER: Poller = Poller::new(WITHIN, 20);

fn claim(token: u64) -> Claim {
    Claim { name: "cart".into(), shard: 3, token, shards: 8, cluster: 7 }
}

fn record(state: &'static str) -> Option<Record> {
    Some(Record { state: state.into(), meta: Bytes::from_static(b"meta"), wake_ms: None })
}

fn write(key: &str, sequence: u64, record: Option<Record>) -> Write {
    Write { key: key.into(), sequence, record, put_part: None, delete_parts: 0..0 }
}

/// Each new record has its number as its text.
fn changes(put: &[u64], delete: &[u64]) -> OutboxChanges {
    let mut changes = OutboxChanges::default();
    changes.put.extend(put.iter().map(|number| (*number, Bytes::from(number.to_string()))));
    changes.delete.extend(delete);
    changes
}

/// Returns the block of SQL in the manual that contains `word`.
fn manual_sql(word: &str) -> &'static str {
    let mut blocks =
        include_str!("../../docs/embed/postgres.md").split("```").filter_map(|block| block.strip_prefix("sql\n"));
    blocks.find(|sql| sql.contains(word)).expect("the manual has the statement")
}
