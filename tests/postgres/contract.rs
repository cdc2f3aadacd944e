//! The contract of `Storage`, without a cluster.

use bytes::Bytes;
use futures::poll;
use phalanx::Postgres;
use phalanx::entities::storage::{Claim, Record, Storage, StorageError, Wake, Write};

use super::server::Server;
use super::{POLLER, claim, record, write};

#[tokio::test]
async fn records_parts_wakes_and_keys_are_stored() {
    let Some(server) = Server::new().await else { return };
    let storage = server.storage().await;

    saves_are_ordered_and_repeatable(&storage).await;
    wakes_and_keys_are_paged_in_byte_order(&storage).await;
    a_key_stays_in_its_shard(&storage).await;
    errors_say_whether_a_write_was_applied(&server, &storage).await;
}

async fn saves_are_ordered_and_repeatable(storage: &Postgres) {
    let owner = claim(10);
    let part = async |number| storage.load_part(&owner, "a", number).await.expect("loaded");
    let with_part = |number, write| Write { put_part: Some((number, Bytes::from_static(b"part"))), ..write };
    storage.claim(&owner).await.expect("claimed");
    storage.claim(&owner).await.expect("claimed again");
    assert_eq!(storage.load(&owner, "a").await, Ok(None));

    storage.save(&owner, &with_part(0, write("a", 1, record("one")))).await.expect("saved");
    storage.save(&owner, &with_part(1, write("a", 2, record("two")))).await.expect("saved");
    for (sequence, expected) in [(2, Ok(())), (1, Err(StorageError::Fenced))] {
        for changed in [record("other"), None] {
            let late = Write { delete_parts: 0..2, ..with_part(2, write("a", sequence, changed)) };
            assert_eq!(storage.save(&owner, &late).await, expected);
        }
    }
    assert_eq!(storage.load(&owner, "a").await, Ok(record("two")));
    assert_eq!([part(0).await, part(1).await, part(2).await], [Some("part".into()), Some("part".into()), None]);

    // Even with a higher token, neither of these takes the shard.
    for (other, why) in
        [(Claim { cluster: 8, ..claim(99) }, "another cluster"), (Claim { shards: 9, ..claim(99) }, "8 shards")]
    {
        let refused = storage.claim(&other).await;
        assert!(matches!(&refused, Err(StorageError::Failed(reason)) if reason.contains(why)), "{refused:?}");
    }

    let next = claim(11);
    storage.claim(&next).await.expect("claimed");
    assert_eq!(storage.claim(&owner).await, Err(StorageError::Fenced));
    for key in ["a", "new"] {
        assert_eq!(
            storage.save(&owner, &with_part(2, write(key, 3, record("stale")))).await,
            Err(StorageError::Fenced)
        );
        assert_eq!(storage.save(&owner, &write(key, 3, None)).await, Err(StorageError::Fenced));
    }
    assert_eq!(part(2).await, None);
    assert_eq!(storage.load(&next, "new").await, Ok(None));

    let large = Some(Record { state: vec![7; storage.state_bytes_max()].into(), ..Record::default() });
    storage.save(&next, &Write { delete_parts: 0..1, ..write("a", 1, large.clone()) }).await.expect("saved");
    assert!(storage.load(&next, "a").await == Ok(large));
    assert_eq!([part(0).await, part(1).await], [None, Some("part".into())]);

    let delete = Write { delete_parts: 1..5, ..write("a", 2, None) };
    storage.save(&next, &delete).await.expect("deleted");
    storage.save(&next, &delete).await.expect("deleted again");
    assert_eq!(storage.load(&next, "a").await, Ok(None));
    assert_eq!(part(1).await, None);
}

async fn wakes_and_keys_are_paged_in_byte_order(storage: &Postgres) {
    let owner = Claim { name: "listed".into(), ..claim(1) };
    let neighbor = Claim { shard: 4, ..owner.clone() };
    let waking = |state: &'static str, at_ms| Some(Record { wake_ms: Some(at_ms), ..record(state).expect("a record") });
    let keys = ["", "\0", "'; --", "B", "a", "a\0", "a\0b", "é"];
    for shard in [&owner, &neighbor] {
        storage.claim(shard).await.expect("claimed");
    }
    for key in keys.iter().rev() {
        storage.save(&owner, &write(key, 1, waking("four", 0))).await.expect("saved");
    }
    storage.save(&owner, &write("A", 1, waking("", 9))).await.expect("saved");
    storage.save(&owner, &write("ü", 1, record("four"))).await.expect("saved");
    storage.save(&neighbor, &write("other", 1, waking("four", 0))).await.expect("saved");
    assert_eq!(storage.load(&owner, "a\0").await, Ok(waking("four", 0)));

    for limit in [1, 3, 100] {
        let mut wakes: Vec<Wake> = Vec::new();
        let mut listed: Vec<(String, u64)> = Vec::new();
        for _ in 0..10_usize.div_ceil(limit) {
            let page = storage.wakes(&owner, wakes.last(), limit).await.expect("wakes");
            assert!(page.len() <= limit);
            wakes.extend(page);

            let page = storage.keys(&owner, listed.last().map(|(key, _)| key.as_str()), limit).await.expect("keys");
            assert!(page.len() <= limit);
            listed.extend(page);
        }

        let expected = keys.iter().map(|key| (0, *key)).chain([(9, "A")]);
        assert_eq!(wakes, Vec::from_iter(expected.map(|(at_ms, key)| Wake { at_ms, key: key.into() })));
        assert_eq!(listed, Vec::from_iter(keys.into_iter().chain(["ü"]).map(|key| (key.to_owned(), 4))));
    }
}

async fn a_key_stays_in_its_shard(storage: &Postgres) {
    let first = Claim { name: "moved".into(), ..claim(1) };
    let second = Claim { shard: 4, token: 2, ..first.clone() };
    storage.claim(&first).await.expect("claimed");
    storage.claim(&second).await.expect("claimed");
    storage.save(&first, &write("a", 1, record("kept"))).await.expect("saved");

    let loaded = storage.load(&second, "a").await.map(drop);
    let saved = storage.save(&second, &write("a", 1, record("new"))).await;
    let deleted = storage.save(&second, &write("a", 2, None)).await;
    for result in [loaded, saved, deleted] {
        assert!(matches!(&result, Err(StorageError::Failed(why)) if why.contains("number of shards")), "{result:?}");
    }
    assert_eq!(storage.load(&first, "a").await, Ok(record("kept")));
}

pub async fn errors_say_whether_a_write_was_applied(server: &Server, storage: &Postgres) {
    let owner = Claim { name: "failing".into(), ..claim(1) };
    let save = async || storage.save(&owner, &write("a", 1, record("one"))).await;
    let at_commit = async |action: &str| {
        let function = "CREATE OR REPLACE FUNCTION fail() RETURNS trigger LANGUAGE plpgsql";
        server.execute(&format!("{function} AS $$ BEGIN {action}; RETURN NULL; END $$")).await;
    };
    storage.claim(&owner).await.expect("claimed");

    at_commit("RAISE disk_full").await;
    let trigger = "CREATE CONSTRAINT TRIGGER fail AFTER INSERT ON phalanx_entities INITIALLY DEFERRED";
    server.execute(&format!("{trigger} FOR EACH ROW EXECUTE FUNCTION fail()")).await;
    assert!(matches!(save().await, Err(StorageError::Full(_))));
    at_commit("RAISE insufficient_privilege").await;
    assert!(matches!(save().await, Err(StorageError::Failed(_))));
    at_commit("PERFORM pg_terminate_backend(pg_backend_pid()), pg_sleep(5)").await;
    assert!(matches!(save().await, Err(StorageError::Unavailable(_))));
    assert_eq!(storage.load(&owner, "a").await, Ok(None));

    // As after a restore of the database from before the claim.
    server.execute("DROP TRIGGER fail ON phalanx_entities; DELETE FROM phalanx_shards").await;
    for _ in 0..2 {
        assert!(matches!(save().await, Err(StorageError::Rewound(_))));
    }
    assert_eq!(storage.load(&owner, "a").await, Ok(None));
    storage.claim(&owner).await.expect("claimed");
    assert_eq!(save().await, Ok(()));
}

#[tokio::test]
async fn fencing_and_durability_hold_whatever_the_server_defaults_to() {
    let Some(server) = Server::new().await else { return };
    server.execute("ALTER DATABASE postgres SET default_transaction_isolation = 'repeatable read'").await;
    server.execute("ALTER DATABASE postgres SET synchronous_commit = off").await;

    claims_and_saves_wait_for_each_other(&server, &server.storage().await).await;
    a_stuck_caller_holds_nothing(&server).await;
    commits_wait_for_the_disk(&server).await;
}

pub async fn claims_and_saves_wait_for_each_other(server: &Server, storage: &Postgres) {
    let blocker = server.session().await;
    let start_save = |token, write: Write| {
        let storage = storage.clone();
        tokio::spawn(async move { storage.save(&claim(token), &write).await })
    };
    storage.claim(&claim(1)).await.expect("claimed");
    storage.save(&claim(1), &write("a", 1, record("one"))).await.expect("saved");

    // A save has passed the check of its token. The next owner must see it.
    blocker.batch_execute("BEGIN; SELECT FROM phalanx_entities FOR UPDATE").await.expect("locked");
    let saving = start_save(1, write("a", 2, record("two")));
    server.wait_for_blocked_sessions(1).await;
    let take_over = async {
        storage.claim(&claim(2)).await?;
        storage.load(&claim(2), "a").await
    };
    let release = async {
        server.wait_for_blocked_sessions(2).await;
        blocker.batch_execute("COMMIT").await.expect("released");
    };
    assert_eq!(tokio::join!(take_over, release).0, Ok(record("two")));
    assert_eq!(saving.await.expect("no panic"), Ok(()));

    // A save has begun before a claim commits, so its snapshot has the old token.
    blocker.batch_execute("BEGIN; UPDATE phalanx_shards SET token = 3").await.expect("claimed");
    let saving = start_save(2, write("a", 1, record("stale")));
    server.wait_for_blocked_sessions(1).await;
    blocker.batch_execute("COMMIT").await.expect("released");
    assert_eq!(saving.await.expect("no panic"), Err(StorageError::Fenced));
    assert_eq!(storage.load(&claim(3), "a").await, Ok(record("two")));

    // An attempt waits while a later save commits.
    blocker.batch_execute("BEGIN; UPDATE phalanx_entities SET token = 3, sequence = 2").await.expect("saved");
    let saving = start_save(3, write("a", 1, record("late")));
    server.wait_for_blocked_sessions(1).await;
    blocker.batch_execute("COMMIT").await.expect("released");
    assert!(saving.await.expect("no panic").is_err());
    assert_eq!(storage.load(&claim(3), "a").await, Ok(record("two")));
}

async fn a_stuck_caller_holds_nothing(server: &Server) {
    let storage = Postgres::connect(server.url("postgres") + "&pool_size=1").await.expect("connected");
    let owner = claim(3);
    let is_saved = async |key| storage.load(&owner, key).await == Ok(record("one"));

    let unattended = write("stuck", 1, record("one"));
    let mut stuck = storage.save(&owner, &unattended);
    assert!(poll!(&mut stuck).is_pending());
    POLLER.until_async("the save commits without its caller", async || is_saved("stuck").await).await;

    let blocker = server.session().await;
    blocker.batch_execute("BEGIN; SELECT FROM phalanx_shards FOR UPDATE").await.expect("locked");
    let abandoned = write("dropped", 1, record("one"));
    tokio::select! {
        result = storage.save(&owner, &abandoned) => panic!("the save did not wait: {result:?}"),
        () = server.wait_for_blocked_sessions(1) => {}
    }
    blocker.batch_execute("COMMIT").await.expect("released");
    assert!(is_saved("dropped").await);

    let (reply_to, claimed) = tokio::sync::oneshot::channel();
    let next = storage.clone();
    std::thread::spawn(move || reply_to.send(futures::executor::block_on(next.claim(&claim(4)))));
    assert_eq!(claimed.await, Ok(Ok(())), "a thread without a runtime can claim the shard");
}

async fn commits_wait_for_the_disk(server: &Server) {
    const RECORD_LEVELS: &str = "
        CREATE TABLE levels (level text);
        CREATE FUNCTION note() RETURNS trigger LANGUAGE plpgsql AS $$
            BEGIN INSERT INTO levels VALUES (current_setting('synchronous_commit')); RETURN NULL; END $$;
        CREATE CONSTRAINT TRIGGER note AFTER UPDATE ON phalanx_shards
            INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note();
        CREATE CONSTRAINT TRIGGER note AFTER INSERT ON phalanx_entities
            INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION note();";
    server.execute(RECORD_LEVELS).await;

    for (default, expected) in [("off", "on on"), ("remote_apply", "remote_apply remote_apply")] {
        server
            .execute(&format!("ALTER DATABASE postgres SET synchronous_commit = {default}; DELETE FROM levels"))
            .await;
        let storage = server.storage().await;
        storage.claim(&claim(5)).await.expect("claimed");
        storage.save(&claim(5), &write(default, 1, record("one"))).await.expect("saved");
        assert_eq!(server.select("SELECT string_agg(level, ' ') FROM levels").await, expected);
    }
}
