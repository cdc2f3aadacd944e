//! An uncommitted snapshot as the parent of the next one.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_its_own_node_and_repository_can_build_on_an_uncommitted_snapshot() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let volume = world.path("volume");
    fs::create_dir(&volume).unwrap();
    fs::write(volume.join("table"), "rows").unwrap();
    let (first, live) = world.save("db-1").await;

    let other = Repository { namespace: "other".to_owned(), ..repository() };
    assert!(vaults.for_backup(&other, "a1").await.unwrap().access().snapshots.is_empty());

    // This waits for the first grant, and must not hold up the others.
    let removal = tokio::spawn({
        let vaults = vaults.clone();
        async move { vaults.forget(&repository(), &Selection::Snapshots(Vec::new())).await }
    });
    assert!(vaults.for_backup(&repository(), "a2").await.unwrap().access().snapshots.is_empty());

    let mut second = vaults.for_backup(&repository(), "a1").await.unwrap();
    let access = second.access();
    assert_eq!(access.snapshots, [live.snapshot.as_str()]);

    let agent = world.path("a1");
    let labels = labels("db-1");
    let saved = restic::backup(&world.transports["a1"], &agent, &access, &volume, &labels, Some(&live.snapshot));
    let saved = saved.await.unwrap();
    second.commit().await.unwrap();
    drop(first);
    removal.await.unwrap().unwrap();

    let stored = world.files("snapshots");
    assert!(stored.len() == 1 && stored[0].starts_with(&saved.snapshot), "{stored:?}");
    assert!(world.plain_restic(&world.path("passphrase"), &["check", "--no-lock", "--read-data"]));
}
