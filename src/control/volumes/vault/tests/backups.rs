//! Backups, restores, retention and keys.

use std::os::unix::fs::{MetadataExt, PermissionsExt, chown, symlink};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use super::*;

fn ids(snapshots: Vec<Snapshot>) -> Vec<String> {
    snapshots.into_iter().map(|snapshot| snapshot.id).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_volume_returns_with_its_modes_owners_links_and_attributes() {
    let Some(world) = World::start().await else { return };
    let volume = world.path("volume");
    let content: Vec<u8> = (0..100_000).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
    fs::create_dir_all(volume.join("deep")).unwrap();
    fs::write(volume.join("deep/table"), &content).unwrap();
    fs::hard_link(volume.join("deep/table"), volume.join("again")).unwrap();
    symlink(world.path("passphrase"), volume.join("link")).unwrap();
    let has_attributes = setxattr(volume.join("again"), "user.color", b"red", XattrFlags::empty()).is_ok();
    if is_root() {
        chown(&volume, Some(70), Some(71)).unwrap();
    }
    fs::set_permissions(&volume, PermissionsExt::from_mode(0o2750)).unwrap();

    let (mut grant, saved) = world.save("db-1").await;
    grant.commit().await.unwrap();
    assert!(saved.bytes >= 1_500_000, "{saved:?}");

    // The other server has another directory.
    let vaults = world.vaults("s2");
    let listed = vaults.snapshots(&repository()).await.unwrap();
    let time_s = listed[0].time_s;
    assert_eq!(listed, [Snapshot { claim: "db".to_owned(), id: saved.snapshot.clone(), time_s, ..labels("db-1") }]);
    assert!((jiff::Timestamp::now().as_second() - time_s).abs() < 600);
    assert_eq!(list(&world.transports["s2"], "shop", None).await.unwrap().items, listed);

    let grant = vaults.for_restore(&repository(), &saved.snapshot, "a2").await.unwrap();
    let access = grant.access();
    let agent = world.path("a2");
    let into = world.path("into");
    fs::create_dir(&into).unwrap();
    let restore = |reserve| restic::restore(&world.transports["a2"], &agent, &access, &saved.snapshot, &into, reserve);
    assert!(matches!(restore(u64::MAX).await, Err(ResticError::NoSpace { .. } | ResticError::NoSpaceForHoles(_))));
    assert_eq!(fs::read_dir(&into).unwrap().count(), 0);
    let restored = restore(0).await.unwrap();

    let facts = |path: &Path| path.metadata().map(|found| (found.mode(), found.uid(), found.gid())).unwrap();
    assert_eq!(facts(&restored), facts(&volume));
    assert_eq!(fs::read(restored.join("deep/table")).unwrap(), content);
    assert_eq!(restored.join("again").metadata().unwrap().nlink(), 2);
    assert_eq!(fs::read_link(restored.join("link")).unwrap(), world.path("passphrase"));
    let mut color = [0; 3];
    assert_eq!(getxattr(restored.join("again"), "user.color", &mut color).is_ok(), has_attributes);

    assert_eq!(facts(&world.repository()).0 & 0o777, 0o700);
    assert_eq!(facts(&world.repository().join("config")).0 & 0o777, 0o600);
    POLLER.until("the scratch files are gone", || fs::read_dir(agent.join("restic")).unwrap().count() == 0).await;

    // A new namespace with the same name gets the backup only if it is allowed to.
    world.shared.lock().namespace.uid = Some("shop-2".to_owned());
    assert_eq!(vaults.snapshots(&repository()).await.unwrap(), []);
    assert_eq!(vaults.all_snapshots(&repository()).await.unwrap(), listed);
    let refused = vaults.for_restore(&repository(), &saved.snapshot, "a2").await.err();
    assert!(matches!(refused, Some(VaultError::NoSnapshot { .. })), "{refused:?}");
    world.shared.lock().namespace.annotations = Some([(EARLIER_BACKUPS.to_owned(), "true".to_owned())].into());
    assert_eq!(vaults.snapshots(&repository()).await.unwrap(), listed);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_committed_snapshots_stay_until_they_expire() {
    let Some(world) = World::start().await else { return };

    let (abandoned, _) = world.save("db-1").await;
    assert_eq!(world.files("locks").len(), 1, "a prune must wait for the commit");
    drop(abandoned);
    POLLER.until("the lock is removed", || world.files("locks").is_empty()).await;
    assert_eq!(world.vaults("s1").all_snapshots(&repository()).await.unwrap(), []);

    let mut saved = Vec::new();
    for claim_uid in ["db-1", "db-2", "db-2"] {
        let (mut grant, new) = world.save(claim_uid).await;
        grant.commit().await.unwrap();
        saved.push(new.snapshot);
        fs::write(world.path("volume/count"), saved.len().to_string()).unwrap();
    }

    POLLER.until("the last job has ended", || world.files("locks").is_empty()).await;
    world.vaults("s1").expire(&repository(), vec![saved.remove(1)]).await.unwrap();
    assert_eq!(ids(world.vaults("s1").snapshots(&repository()).await.unwrap()), saved);
    assert!(world.plain_restic(&world.path("passphrase"), &["check", "--read-data"]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn either_password_replaces_the_other() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let (mut grant, saved) = world.save("db-1").await;
    grant.commit().await.unwrap();

    let first = world.path("passphrase");
    let second = world.path("second");
    fs::write(&second, "second passphrase\n").unwrap();
    world.shared.lock().passphrase = Some(second.clone());
    let keys = world.files("keys");
    vaults.for_backup(&repository(), "a1").await.unwrap();
    let kept = world.files("keys").iter().filter(|key| keys.contains(key)).count();
    assert_eq!((world.files("keys").len(), kept), (2, 1));

    // With a new Secret, the earlier passphrase opens nothing.
    world.shared.lock().secret = vec![2; 32];
    world.shared.lock().passphrase = Some(first);
    let refused = vaults.all_snapshots(&repository()).await;
    assert!(matches!(refused, Err(VaultError::WrongPassphrase { .. })), "{refused:?}");

    world.shared.lock().passphrase = Some(second);
    let grant = vaults.for_restore(&repository(), &saved.snapshot, "a1").await.unwrap();
    let access = grant.access();
    let command = restic::Invocation::new(&world.path("a1"), &["cat", "config"]).password(&access.password);
    restic::run(&world.transports["a1"], &access, command).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_settings_and_invalid_names_are_explained() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let backup = async |repository: Repository| vaults.for_backup(&repository, "a1").await.err().unwrap();

    for (namespace, claim) in [("..", "db"), ("shop", "../other/db"), ("shop", ""), ("", "db")] {
        let repository = Repository { namespace: namespace.to_owned(), claim: claim.to_owned() };
        assert!(matches!(vaults.snapshots(&repository).await, Err(VaultError::InvalidName { .. })));
        assert!(matches!(vaults.all_snapshots(&repository).await, Err(VaultError::InvalidName { .. })));
        assert!(matches!(backup(repository).await, VaultError::InvalidName { .. }));
    }

    world.shared.lock().passphrase = None;
    assert_eq!(backup(repository()).await, VaultError::NoPassphrase);
    assert_eq!(vaults.snapshots(&repository()).await, Ok(Vec::new()));

    fs::remove_dir(world.path("s1/to")).unwrap();
    assert!(matches!(backup(repository()).await, VaultError::NoDirectory { .. }));
    assert_eq!(vaults.all_snapshots(&repository()).await, Ok(Vec::new()));
    fs::remove_dir(world.path("s2/to")).unwrap();
    assert!(matches!(vaults.all_snapshots(&repository()).await, Err(VaultError::NoDirectory { .. })));

    world.shared.lock().settings.as_mut().unwrap().by = Some("old".to_owned());
    assert_eq!(backup(repository()).await, VaultError::Unsupported { server: "old".to_owned() });

    world.shared.lock().settings = None;
    assert_eq!(backup(repository()).await, VaultError::NotConfigured { server: "s1".to_owned() });
    assert_eq!(vaults.all_snapshots(&repository()).await, Ok(Vec::new()));
    assert!(vaults.recent_settings().await.unwrap().is_none());

    // A restored cluster lacks the file until its operator puts it back.
    world.shared.lock().had_settings = true;
    assert!(matches!(vaults.all_snapshots(&repository()).await, Err(VaultError::NotConfigured { .. })));
}
