//! What ends a history and what does not, for a role with the least privileges.

use phalanx::Postgres;
use phalanx::entities::storage::{History, Storage, StorageError};

use super::server::Server;
use super::{POLLER, changes, claim, manual_sql, record, write};

/// Returns a server in which the key `a` has the state `saved`.
async fn start() -> Option<(Server, Postgres)> {
    let server = Server::new().await?;
    server.storage().await;
    server.execute(&format!("CREATE ROLE app LOGIN; {}", manual_sql("GRANT"))).await;

    let storage = Postgres::connect(server.url("app")).await.expect("connected");
    storage.claim(&claim(1)).await.expect("claimed");
    storage.save(&claim(1), &write("a", 1, record("saved"))).await.expect("saved");
    Some((server, storage))
}

async fn current(storage: &Postgres) -> History {
    POLLER.until_async("there is a history", async || storage.current_history().await.map(drop)).await;
    storage.current_history().await.expect("usable").expect("a history")
}

/// Saves a state that the next restore loses.
async fn advance(storage: &Postgres) -> History {
    let history = current(storage).await;
    history.storage.save(&claim(1), &write("a", 2, record("lost"))).await.expect("saved");
    history
}

async fn assert_ended(history: &History) {
    let storage = &history.storage;
    let outbox = storage.outbox_storage().expect("an outbox");
    let owner = claim(1);
    let stale = write("a", 9, record("stale"));

    for result in [
        storage.save(&owner, &stale).await,
        storage.save(&owner, &write("a", 9, None)).await,
        storage.claim(&claim(9)).await,
        storage.load(&owner, "a").await.map(drop),
        storage.load_part(&owner, "a", 0).await.map(drop),
        storage.wakes(&owner, None, 1).await.map(drop),
        storage.keys(&owner, None, 1).await.map(drop),
        outbox.load_outbox(&owner, "a", 0).await.map(drop),
        outbox.stage_outbox(&owner, "a", 1, &changes(&[0], &[])).await,
        outbox.save_with_outbox(&owner, &stale, &changes(&[0], &[])).await,
    ] {
        assert!(matches!(&result, Err(StorageError::Rewound(why)) if why.starts_with("PostgreSQL at /")), "{result:?}");
    }
}

/// Checks that a new history has begun with the data of `start`, which the earlier one cannot change.
async fn assert_replaced(storage: &Postgres, earlier: &History) {
    let history = current(storage).await;
    assert_ne!(history.id, earlier.id);
    assert_ended(earlier).await;

    let outbox = history.storage.outbox_storage().expect("an outbox");
    assert_eq!(history.storage.claim(&claim(1)).await, Ok(()));
    assert_eq!(history.storage.load(&claim(1), "a").await, Ok(record("saved")));
    assert_eq!(outbox.load_outbox(&claim(1), "a", 0).await, Ok(Vec::new()));
}

async fn assert_unusable(storage: &Postgres, expected: &str) {
    let error = storage.current_history().await.expect_err(expected).to_string();
    assert!(error.contains("PostgreSQL at /") && error.contains(expected), "{error}");
}

#[tokio::test]
async fn all_nodes_share_a_history_until_writes_may_be_lost() {
    let Some((mut server, storage)) = start().await else { return };
    let first = current(&storage).await;

    server.execute("VACUUM (FULL, FREEZE) phalanx_shards, phalanx_entities, phalanx_parts").await;
    server.execute("ALTER ROLE app SET timezone = 'Asia/Tokyo'; ALTER ROLE app SET datestyle = german").await;
    let other = Postgres::connect(server.url("app")).await.expect("connected");
    assert_eq!(current(&other).await.id, first.id);

    server.crash();
    assert_unusable(&storage, "unavailable").await;
    server.start(&[]).await;
    assert_replaced(&storage, &first).await;

    for request in ["load", "save", "claim"] {
        let history = current(&storage).await;
        history.storage.claim(&claim(1)).await.expect("claimed");
        history.storage.claim(&claim(1)).await.expect("claimed again");

        server.execute("UPDATE phalanx_shards SET token = 0 WHERE name = 'cart'").await;
        let result = match request {
            "load" => history.storage.load(&claim(1), "a").await.map(drop),
            "save" => history.storage.save(&claim(1), &write("a", 2, None)).await,
            _ => history.storage.claim(&claim(1)).await,
        };
        assert!(matches!(result, Err(StorageError::Rewound(_))), "{result:?}");
        assert_replaced(&other, &history).await;
    }

    let history = current(&storage).await;
    server.execute(manual_sql("token + 1")).await;
    assert_replaced(&storage, &history).await;

    for privilege in ["UPDATE ON phalanx_parts", "DELETE ON phalanx_entities"] {
        server.execute(&format!("REVOKE {privilege} FROM app")).await;
        assert_unusable(&storage, "the role may not").await;
        server.execute(&format!("GRANT {privilege} TO app")).await;
        current(&storage).await;
    }

    server.execute("ALTER SYSTEM SET default_transaction_read_only = on").await;
    server.execute("SELECT pg_reload_conf()").await;
    let is_unavailable = async || matches!(storage.current_history().await, Err(StorageError::Unavailable(_)));
    POLLER.until_async("a read-only server has no history", is_unavailable).await;
}

#[tokio::test]
async fn the_next_history_begins_when_a_restore_is_complete() {
    let Some((server, storage)) = start().await else { return };
    let restore = |options: &str| server.run_client(&format!("pg_restore --dbname=postgres {options} dump"));
    server.run_client("pg_dump --format=custom --file=dump");

    let history = advance(&storage).await;
    restore("--clean --single-transaction");
    assert_replaced(&storage, &history).await;

    let history = advance(&storage).await;
    server.execute("DROP TABLE phalanx_format, phalanx_names, phalanx_shards, phalanx_entities, phalanx_parts").await;
    for section in ["pre-data", "data", "post-data"] {
        assert_unusable(&storage, "incomplete").await;
        assert_ended(&history).await;
        restore(&format!("--section={section}"));
    }
    assert_replaced(&storage, &history).await;

    for (verb, tables) in [("TRUNCATE", "entities names parts shards"), ("DELETE FROM", "parts entities")] {
        let history = advance(&storage).await;
        for table in tables.split(' ') {
            server.execute(&format!("{verb} phalanx_{table}")).await;
        }
        for table in tables.split(' ') {
            assert_unusable(&storage, "incomplete").await;
            assert_ended(&history).await;
            restore(&format!("--data-only --table=phalanx_{table}"));
        }
        assert_replaced(&storage, &history).await;
    }

    // A copy of a database has the same tables and row versions.
    let history = current(&storage).await;
    let replace = "
        SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE datname = 'postgres';
        ALTER DATABASE postgres RENAME TO original;
        CREATE DATABASE postgres TEMPLATE original;";
    server.add_file("replace.sql", replace);
    server.run_client("psql --no-psqlrc --set=ON_ERROR_STOP=1 --file=data/replace.sql template1");
    assert_replaced(&storage, &history).await;
}

#[tokio::test]
async fn only_a_starting_node_accepts_emptied_tables() {
    let Some((server, storage)) = start().await else { return };

    // As in a dump of an earlier version of Phalanx.
    let history = current(&storage).await;
    for table in ["entities", "parts", "shards"] {
        server.execute(&format!("DELETE FROM phalanx_{table} WHERE name = ''")).await;
    }
    assert_replaced(&storage, &history).await;

    server.execute("TRUNCATE phalanx_shards").await;
    assert_unusable(&server.storage().await, "incomplete").await;

    server.execute("TRUNCATE phalanx_names, phalanx_entities, phalanx_parts").await;
    assert_unusable(&storage, "incomplete").await;
    let started = Postgres::connect(server.url("app")).await.expect("connected");
    assert_eq!(current(&started).await.id, current(&storage).await.id);
}
