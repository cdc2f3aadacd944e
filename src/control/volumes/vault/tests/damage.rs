//! Verification, repairs, and the removal of backups.

use std::os::unix::fs::FileExt;

use super::*;

const READ_ALL: Inspection = Inspection { read_bytes_max: u64::MAX, broken: Vec::new() };

impl World {
    /// Adds a file that does not compress, and commits a backup.
    async fn save_with(&self, file: &str) -> String {
        let content: Vec<u8> = (0..20_000).flat_map(|_| uuid::Uuid::new_v4().into_bytes()).collect();
        fs::create_dir_all(self.path("volume")).unwrap();
        fs::write(self.path("volume").join(file), content).unwrap();

        let (mut grant, saved) = self.save("db-1").await;
        grant.commit().await.unwrap();
        saved.snapshot
    }

    /// The packs that have the content of files.
    fn packs(&self) -> Vec<PathBuf> {
        let folders = fs::read_dir(self.repository().join("data")).unwrap();
        let files = folders.flat_map(|folder| fs::read_dir(folder.unwrap().path()).unwrap());
        files.map(|file| file.unwrap().path()).filter(|path| path.metadata().unwrap().len() > 100_000).collect()
    }

    async fn repair(&self) -> (Grant, String) {
        let grant = self.vaults("s1").for_repair(&repository(), "a1").await.unwrap();
        let saved = self.run_backup(&grant, "db-1").await.unwrap();
        (grant, saved.snapshot)
    }

    async fn rehearse(&self) -> Result<usize, VaultError> {
        let destination = Arc::new(Directory::open(&self.path("s1/to"), FOLDER).await.unwrap());
        let mut results = rehearse(destination, Some(&self.path("passphrase")), &self.path("scratch")).await.unwrap();
        results.remove("shop/db").unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rot_is_found_only_by_reading_and_a_repair_heals_all_backups_that_it_can() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    world.save_with("orders").await;
    fs::File::options().write(true).open(&world.packs()[0]).unwrap().write_all_at(b"\0\xff\0\xff", 5_000).unwrap();

    let quick = vaults.inspect(&repository(), Inspection::default()).await.unwrap();
    assert!(!quick.is_read && quick.needs_repair.is_none(), "{quick:?}");
    assert!(vaults.inspect(&repository(), READ_ALL).await.unwrap().needs_repair.is_some());
    assert!(world.rehearse().await.is_err());

    let indexes = world.files("index");
    let (mut grant, _) = world.repair().await;
    assert!(indexes.iter().all(|index| world.files("index").contains(index)), "nothing goes before the commit");
    grant.commit().await.unwrap();

    let verdict = vaults.inspect(&repository(), READ_ALL).await.unwrap();
    assert!(verdict.is_read && verdict.needs_repair.is_none() && verdict.broken.is_empty(), "{verdict:?}");
    assert_eq!(world.rehearse().await, Ok(2));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_that_needs_a_lost_file_is_named_until_it_is_forgotten() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let first = world.save_with("orders").await;
    let before = world.packs();
    let second = world.save_with("photo").await;
    fs::remove_file(world.packs().into_iter().find(|pack| !before.contains(pack)).unwrap()).unwrap();
    fs::remove_file(world.path("volume/photo")).unwrap();

    assert!(vaults.inspect(&repository(), Inspection::default()).await.unwrap().needs_repair.is_some());
    let (mut grant, third) = world.repair().await;
    grant.commit().await.unwrap();
    drop(grant);
    let broken = vaults.inspect(&repository(), READ_ALL).await.unwrap().broken;
    assert_eq!(broken, [second]);

    let known = vaults.inspect(&repository(), Inspection { read_bytes_max: 0, broken: broken.clone() }).await.unwrap();
    assert!(!known.is_read && known.broken == broken, "known damage costs no reading: {known:?}");

    assert_eq!(vaults.forget(&repository(), &Selection::Snapshots(broken.clone())).await, Ok(broken));
    let verdict = vaults.inspect(&repository(), READ_ALL).await.unwrap();
    assert!(verdict.broken.is_empty() && verdict.needs_repair.is_none());
    assert_eq!(verdict.snapshots.into_iter().map(|snapshot| snapshot.id).collect::<Vec<_>>(), [first, third]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unreadable_repository_hides_no_other_and_can_be_deleted() {
    let Some(world) = World::start().await else { return };
    let saved = world.save_with("orders").await;
    let broken = world.repository().with_file_name("web");
    fs::create_dir_all(broken.join("snapshots")).unwrap();
    fs::write(broken.join("snapshots").join("0".repeat(64)), "no snapshot").unwrap();

    let listed = list(&world.transports["s1"], "shop", None).await.unwrap();
    assert_eq!((listed.items[0].id.as_str(), listed.unreadable.keys().collect()), (&*saved, vec![&"web".to_owned()]));

    let web = Repository { claim: "web".to_owned(), ..repository() };
    assert_eq!(forget(&world.transports["s2"], web, Selection::All).await.unwrap(), ["00000000"]);
    assert_eq!(list(&world.transports["s1"], "shop", None).await.unwrap().unreadable.len(), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_salvage_needs_no_index_and_writes_none() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let saved = world.save_with("orders").await;
    fs::remove_dir_all(world.repository().join("index")).unwrap();
    fs::create_dir(world.repository().join("index")).unwrap();

    let into = world.path("into");
    fs::create_dir(&into).unwrap();
    let restore = async |grant: Grant| {
        restic::restore(&world.transports["a2"], &world.path("a2"), &grant.access(), &saved, &into, 0).await
    };
    assert!(restore(vaults.for_restore(&repository(), &saved, "a2").await.unwrap()).await.is_err());

    let restored = restore(vaults.for_salvage(&repository(), &saved, "a2").await.unwrap()).await.unwrap();
    assert_eq!(fs::read(restored.join("orders")).unwrap(), fs::read(world.path("volume/orders")).unwrap());
    assert!(world.files("index").is_empty());
}
