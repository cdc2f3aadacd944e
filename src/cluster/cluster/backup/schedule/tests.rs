use std::fs;

use phalanx_security::TokenRole;
use phalanx_store::{SecretKey, prefix_end};

use super::*;
use crate::backup::restore;
use crate::backup::s3::tests::Mock;
use crate::pki::renewal::tests::{World, eventually};

const HOUR_S: i64 = 3_600;

fn schedule(text: &str) -> Result<Schedule, String> {
    Schedule::parse(&format!("to: /mnt/backups\n{text}"))
}

#[test]
fn a_schedule_computes_when_the_next_backup_is_due() {
    let daily = schedule("").expect("read");
    assert_eq!((daily.every_s(), daily.keep), (Ok(24 * HOUR_S), 7));
    let hourly = schedule("every: 1h\nkeep: 2\n").expect("read");
    let last = |made_s, tried_s, failure: &str| {
        let (failure, followed) = (failure.to_owned(), json!(hourly));
        Last { made_s, tried_s, failure, followed, ..Last::default() }
    };
    let now_s = 1_000_000;
    for (last, is_due) in [
        (Last::default(), true),
        (last(now_s - HOUR_S, now_s - HOUR_S, ""), true),
        (last(now_s - HOUR_S + 1, now_s - HOUR_S, ""), false),
        (last(0, now_s - 10, "full"), false),
        (last(0, now_s - RETRY_S, "full"), true),
        (last(now_s - 10, now_s - 10, "an old one stays"), false),
        (last(now_s + 9 * HOUR_S, now_s, ""), true),
        (Last { followed: json!(daily), ..last(now_s - 10, now_s - 10, "") }, true),
        (last(now_s - RETRY_S - 10, now_s - RETRY_S, "not there, but another place has one"), true),
    ] {
        assert_eq!(hourly.is_due(&last, now_s), Ok(is_due), "{last:?}");
    }
    assert_eq!(hourly.trouble(&last(now_s - HOUR_S, 0, ""), now_s), None);
    let told = |last| hourly.trouble(&last, now_s).expect("told");
    assert_eq!(told(last(0, now_s, "full")), "none has succeeded yet: full");
    assert!(
        told(last(now_s - HOUR_S, now_s, "full"))
            .starts_with("the last one failed: full; the latest backup is from 1970-")
    );
    assert!(told(last(now_s - 3 * HOUR_S, 0, "")).contains("the latest backup is from 1970-01-12T"));
    assert!(
        told(last(now_s + 9 * HOUR_S, 0, "")).starts_with("no backups are being created: "),
        "the clock was wrong once"
    );
    let begun = |tried_s| Last { maker: "n1".to_owned(), ..last(0, tried_s, "") };
    assert_eq!(hourly.trouble(&begun(now_s - 60), now_s), None, "it is under way");
    assert!(
        told(begun(now_s - 3 * HOUR_S)).starts_with("no backups are being created: "),
        "its server has ended over it"
    );
    for (text, why) in [
        ("every: 7 moons\n", "is not a duration"),
        ("every: 1s\n", "of at least a minute"),
        ("keep: 0\n", "at least 1"),
        ("evry: 1h\n", "evry"),
    ] {
        let said = schedule(text).expect_err("refused");
        assert!(said.contains(why), "{said}");
    }
    assert!(Schedule::parse("to: backups\n").expect_err("where?").contains("neither an absolute path"));
    assert!(schedule("credentialsFile: s3.env\n").expect_err("relative").contains("not an absolute path"));
}

#[test]
fn only_old_or_incomplete_backups_of_this_cluster_are_deleted() {
    let at = |hour: i64| name("shop", hour * HOUR_S);
    assert_eq!(at(1), "shop-19700101T010000Z.backup");
    let begun = |hour: i64| format!("{}.77.tmp", at(hour));
    let others = ["notes", "shop-final.backup", "shop-2-19700101T010000Z.backup", "shop-19700101T010000Z.txt"];
    let mut names: Vec<String> = others.map(str::to_owned).into();
    names.extend([at(3), at(1), begun(2), at(2), begun(4)]);
    assert_eq!(
        names_to_delete(&names, "shop", 2, &Calendar::default(), &at(3)),
        [at(1), begun(2)],
        "the last one may still be written"
    );
    assert_eq!(names_to_delete(&names, "shop", 9, &Calendar::default(), &at(3)), [begun(2)]);
    assert_eq!(names_to_delete(&names[..4], "shop", 1, &Calendar::default(), &at(3)), Vec::<String>::new());
    let ahead = [at(90), at(91), at(1), at(2)];
    assert_eq!(
        names_to_delete(&ahead, "shop", 2, &Calendar::default(), &at(2)),
        [at(90), at(91)],
        "the clock was wrong once"
    );
}

#[tokio::test]
async fn only_uploads_of_killed_servers_are_aborted_after_a_day() {
    let mock = Mock::start().await;
    let now = Timestamp::now();
    let path = |name: String| format!("bucket/backups/{name}");
    let (old, new, other) = (path(name("shop", 0)), path(name("shop", HOUR_S)), path("shop.iso".to_owned()));
    let day_ago = now - SignedDuration::from_hours(24);
    for (path, at) in [(&old, day_ago), (&new, now), (&other, day_ago)] {
        mock.begin(path.clone(), at);
    }
    let folder = Folder::Store(Box::new(mock.place("s3://bucket/backups")));
    folder.clear("shop", 2, &Calendar::default(), &name("shop", 2 * HOUR_S), "").await.expect("cleared");
    assert_eq!(mock.begun(), [new, other]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_takes_backups_as_configured_and_reports_failures() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let (member, dir) = (n1.shared(), world.config("n1", TokenRole::Server, None).dir);
    let (recorder, mut last) = (Recorder::start(member.registry().expect("a server").unasked()), Last::default());
    assert_eq!(poll(member, &recorder, &mut last).await, Ok(None), "nobody wants any");
    fs::write(dir.backup(), "to: /mnt/backups\nby: n7\n").expect("written");
    let said = poll(member, &recorder, &mut last).await.expect_err("nobody would ever make one");
    assert!(said.ends_with("backup.yaml: by: there is no server \"n7\""), "{said}");
    let to = dir.0.join("backups");
    let text = format!("to: {}\n", to.display());
    fs::write(dir.backup(), &text).expect("written");
    let told = poll(member, &recorder, &mut last).await.expect("looked").expect("told");
    let why = format!("none has succeeded yet: the directory {} in backup.yaml does not exist; ", to.display());
    assert!(told.starts_with(&why), "{told}");

    // Keep the server's own poll from interfering.
    fs::remove_file(dir.backup()).expect("removed");
    fs::create_dir(&to).expect("made");
    let schedule = Schedule::parse(&text).expect("a schedule");
    let now_s = now_s(&world.clock());
    for later_s in 0..9 {
        make(member, &schedule, now_s + later_s, &mut last).await.expect("made");
    }
    assert_eq!(last.made_s, now_s + 8);
    let mut names: Vec<String> =
        fs::read_dir(&to).expect("read").flatten().filter_map(|file| file.file_name().into_string().ok()).collect();
    names.sort_unstable();
    let cluster = title(member);
    assert_eq!((names.len(), names.last()), (7, Some(&name(&cluster, now_s + 8))));
    let restored_dir = world.config("new/n1", TokenRole::Server, None).dir;
    restore(&to.join(&names[6]), None, None, &restored_dir, None, &world.clock()).await.expect("restored");

    let restored = phalanx_store::Remains::of(&restored_dir.store()).await.expect("a store").copy;
    let restored_at = restored.get(RESTORED_KEY).expect("the time of the restore");
    member.as_server().expect("a server").store.txn(Txn::put(RESTORED_KEY, restored_at)).await.expect("written");
    assert!(last_spared(member, now_s).await.expect("read") >= name(&cluster, now_s));
    assert_eq!(last_spared(member, now_s + SPARED_S + HOUR_S).await, Ok(String::new()));

    let mock = Mock::start().await;
    let folder = Folder::Store(Box::new(mock.place("s3://bucket/backups")));
    for name in &names {
        let copy = dir.0.join("copy");
        fs::copy(to.join(name), &copy).expect("copied");
        store_at(copy, folder.place(name), None).await.expect("stored");
    }
    folder.clear(&cluster, 2, &Calendar::default(), &names[6], &names[3]).await.expect("cleared");
    assert_eq!(mock.objects().len(), 6, "the four backups from before a restore stay");
    folder.clear(&cluster, 2, &Calendar::default(), &names[6], "").await.expect("cleared");
    let left: Vec<String> = names[5..].iter().map(|name| format!("bucket/backups/{name}")).collect();
    assert_eq!(mock.objects(), left);

    let elsewhere = Schedule::parse("to: /does/not/exist\n").expect("a schedule");
    let told = poll_with(member, &recorder, &elsewhere, &mut last, now_s + 60).await.expect("looked").expect("told");
    assert!(told.starts_with("the last one failed: the directory /does/not/exist in backup.yaml "), "{told}");
    // Servers with different files must not keep triggering each other's backups.
    let theirs = Last { made_s: now_s + 70, tried_s: now_s + 70, schedule: json!(schedule), ..Last::default() };
    let text = serde_json::to_vec(&theirs).expect("JSON");
    member.as_server().expect("a server").store.txn(Txn::put(LAST_KEY, text)).await.expect("written");
    assert_eq!(poll_with(member, &recorder, &elsewhere, &mut last, now_s + 80).await, Ok(None));
    // A record written by an older version does not trigger a backup.
    let text = json!({"madeS": now_s + 90, "triedS": now_s + 90, "failure": ""}).to_string();
    member.as_server().expect("a server").store.txn(Txn::put(LAST_KEY, text)).await.expect("written");
    assert_eq!(poll_with(member, &recorder, &elsewhere, &mut Last::default(), now_s + 100).await, Ok(None));
    n1.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn clusters_with_the_same_name_can_share_a_backup_location() {
    let place = tempfile::tempdir().expect("tempdir");
    let schedule = Schedule::parse(&format!("to: {}\nkeep: 1\n", place.path().display())).expect("a schedule");
    for clusters in 1..=2 {
        let world = World::new();
        let n1 = world.found("n1").await;
        let now_s = now_s(&world.clock());
        for later_s in 0..2 {
            make(n1.shared(), &schedule, now_s + later_s, &mut Last::default()).await.expect("made");
        }
        n1.stop(true).await;
        assert_eq!(fs::read_dir(place.path()).expect("read").count(), clusters, "each has its newest");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn other_servers_report_backup_failures_even_after_clock_skew() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let (member, now_s) = (n1.shared(), now_s(&world.clock()));
    let (recorder, mut last) = (Recorder::start(member.registry().expect("a server").unasked()), Last::default());
    let schedule = schedule("by: n2\n").expect("a schedule");
    let store = &member.as_server().expect("a server").store;
    let ahead_s = now_s + 1_000 * HOUR_S;
    for (tried_s, failure, told) in [(ahead_s, "", false), (now_s, "full", true)] {
        let theirs = Last { made_s: tried_s, tried_s, failure: failure.to_owned(), ..Last::default() };
        let text = serde_json::to_vec(&theirs).expect("JSON");
        store.txn(Txn::put(LAST_KEY, text)).await.expect("written");
        // In the first round, this server's clock is ahead too.
        let said = poll_with(member, &recorder, &schedule, &mut last, tried_s).await.expect("looked");
        assert_eq!(said.is_some_and(|why| why.starts_with("the last one failed: full")), told);
    }
    n1.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_backup_runs_as_soon_as_its_prerequisite_is_available() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let (store, key) = (n1.shared().as_server().expect("a server").store.clone(), SecretKey::random());
    eventually("Secrets are encrypted", || async {
        // The server keeps only the keys in its own file, which lists none.
        store.hold_keys(vec![key.clone()]).await.expect("held");
        store.tell_keys().await.is_ok() && store.encrypt(vec!["/registry/secrets/".to_owned()]).await.is_ok()
    })
    .await;
    n1.stop(true).await;

    let n1 = world.start("n1", TokenRole::Server, None).await.expect("runs without its key");
    let (member, dir) = (n1.shared(), world.config("n1", TokenRole::Server, None).dir);
    let (recorder, mut last) = (Recorder::start(member.registry().expect("a server").unasked()), Last::default());
    let (to, now_s) = (dir.0.join("backups"), now_s(&world.clock()));
    let schedule = Schedule::parse(&format!("to: {}\n", to.display())).expect("a schedule");
    let told = poll_with(member, &recorder, &schedule, &mut last, now_s).await.expect("looked").expect("told");
    assert!(told.contains(&format!("this server does not have the key {}", key.id())), "{told}");
    let store = &member.as_server().expect("a server").store;
    eventually("the key is back", || async {
        store.hold_keys(vec![key.clone()]).await.expect("held");
        // Values that were decrypted once stay readable.
        store.seal(ROOTS_KEY, Bytes::new()).is_ok()
    })
    .await;
    let told = poll_with(member, &recorder, &schedule, &mut last, now_s + 10).await.expect("looked").expect("told");
    assert!(told.contains("in backup.yaml does not exist"), "{told}");
    fs::create_dir(&to).expect("made");
    assert_eq!(poll_with(member, &recorder, &schedule, &mut last, now_s + 20).await, Ok(None));
    assert!(to.join(name(&title(member), now_s + 20)).exists());
    n1.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_leader_starts_no_backup_while_one_is_in_progress() {
    let world = World::new();
    let n1 = world.found("n1").await;
    let (member, dir) = (n1.shared(), world.config("n1", TokenRole::Server, None).dir);
    let recorder = Recorder::start(member.registry().expect("a server").unasked());
    let (to, now_s) = (dir.0.join("backups"), now_s(&world.clock()));
    fs::create_dir(&to).expect("made");
    let schedule = Schedule::parse(&format!("to: {}\n", to.display())).expect("a schedule");
    let store = &member.as_server().expect("a server").store;
    let mut words = store.watch(LAST_KEY.to_owned(), prefix_end(LAST_KEY), 0).expect("watched");
    assert_eq!(poll_with(member, &recorder, &schedule, &mut Last::default(), now_s).await, Ok(None));

    let begun = words.next().await.expect("told").expect("told").events.swap_remove(0).kv.value;
    let begun: Last = serde_json::from_slice(&begun).expect("JSON");
    assert_eq!((begun.made_s, begun.tried_s, &*begun.maker), (0, now_s, "n1"));
    // First another server has a backup in progress, then this server was killed during one.
    for (maker, later_s, backups) in [("n2", 60, 1), ("n2", IN_PROGRESS_S, 2), ("n1", 60, 3)] {
        let begun = Last { maker: maker.to_owned(), ..begun.clone() };
        write(store, &begun).await.expect("written");
        let told = poll_with(member, &recorder, &schedule, &mut Last::default(), now_s + later_s).await;
        assert_eq!((told, fs::read_dir(&to).expect("read").count()), (Ok(None), backups), "{maker} after {later_s} s");
    }
    n1.stop(true).await;
}

#[test]
fn a_backup_is_overdue_after_two_intervals_whatever_was_tried_since() {
    let hourly = Schedule::parse("to: /backups\nevery: 1h\n").expect("a schedule");
    let now_s = 10 * HOUR_S;
    for (made, written, is_overdue) in [(8, 1, false), (7, 10, true), (20, 1, true), (0, 9, false), (0, 7, true)] {
        let last = Last { made_s: made * HOUR_S, tried_s: now_s, maker: "n1".to_owned(), ..Last::default() };
        assert_eq!(hourly.overdue(&last, written * HOUR_S, now_s).is_some(), is_overdue, "{made} {written}");
    }
}
