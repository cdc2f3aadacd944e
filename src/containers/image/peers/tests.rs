//! Copies images between two stores, through peers that may misbehave.

use super::*;
use crate::fixture::{Fixture, layer_with};
use crate::mock::{Registry, service, wants_signature_of};
use crate::signature::signer::Signer;
use crate::warm::Wanted;
use crate::{PullPolicy, PullRequest, Settings, load};

/// One peer with its own store.
struct Neighbor {
    store: ImageStore,
    catalog: Mutex<Catalog>,
    refreshes: Mutex<usize>,
    /// Replaces the content of every blob.
    sends: Mutex<Option<fn() -> Body>>,
}

#[async_trait]
impl Peers for Neighbor {
    async fn catalog(&self) -> Option<Arc<Catalog>> {
        Some(Arc::new(self.catalog.lock().clone()))
    }

    fn refresh_catalog(&self) {
        *self.refreshes.lock() += 1;
    }

    fn is_cut_off(&self) -> bool {
        false
    }

    async fn resolve(&self, name: &str, _: Option<&str>) -> Option<Held> {
        self.store.held(name)
    }

    async fn find(&self, name: &str, blob: &str, except: &[String]) -> Option<String> {
        self.store.shared_blob(name, blob).filter(|_| except.is_empty()).map(|_| "neighbor".to_owned())
    }

    async fn open(&self, _: &str, name: &str, blob: &str) -> io::Result<Body> {
        if let Some(sends) = *self.sends.lock() {
            return Ok(sends());
        }
        let path = self.store.shared_blob(name, blob).ok_or(io::ErrorKind::NotFound)?;
        Ok(Box::pin(io::Cursor::new(std::fs::read(path)?)))
    }
}

/// A machine whose neighbor has pulled `name` from the registry.
struct Pair {
    registry: Registry,
    name: String,
    neighbor: Arc<Neighbor>,
    images: ImageService,
    here: Fixture,
    there: Fixture,
}

impl Pair {
    async fn new() -> Self {
        let (here, there) = (Fixture::new(), Fixture::new());
        let registry = Registry::over(&there, "r").await;
        registry.tag("1", &there.image("r", &[layer_with("a", "one"), layer_with("b", "two")]));
        let name = registry.name("team/web:1");
        let theirs = service(&there);
        theirs.ensure(PullRequest { image: name.clone(), ..PullRequest::default() }).await.expect("pulled");
        registry.asked();
        let (store, images) = (theirs.store().clone(), service(&here));
        let neighbor = Arc::new(Neighbor {
            store,
            catalog: Mutex::default(),
            refreshes: Mutex::default(),
            sends: Mutex::default(),
        });
        images.connect(neighbor.clone());
        Self { registry, name, neighbor, images, here, there }
    }

    async fn ensure(&self, image: &str, policy: PullPolicy) -> Result<ReadyImage, ImageError> {
        self.images.ensure(PullRequest { image: image.to_owned(), policy, ..PullRequest::default() }).await
    }

    async fn warm(&self, budget_bytes: u64, reserve_bytes: u64) -> bool {
        let wanted = [Wanted::new(self.name.clone(), "neighbor".to_owned())];
        self.images.keep_warm(&wanted, budget_bytes, reserve_bytes).await.expect("a store").is_empty()
    }

    /// Returns the number of blobs that the registry has sent since the last call.
    fn blobs_sent(&self) -> usize {
        self.registry.asked().iter().filter(|asked| asked.contains("GET blobs")).count()
    }

    /// Gives the neighbor's image a name in a registry that cannot be reached.
    fn in_dead_registry(&self, public: bool) -> String {
        let name = format!("127.0.0.1:0/team/{public}:1");
        let image = self.neighbor.store.find(&self.name).expect("pulled");
        let origin = Origin { public, ..Origin::default() };
        self.neighbor.store.lock().unwrap().name_as(&image.digest, None, [name.clone()], origin).unwrap();
        name
    }
}

#[tokio::test]
async fn layers_come_from_a_peer_unless_it_lies_or_stalls() {
    let lies: fn() -> Body = || Box::pin(tokio::io::repeat(7));
    let ends: fn() -> Body = || Box::pin(tokio::io::empty());
    let stalls: fn() -> Body =
        || Box::pin(tokio_util::io::StreamReader::new(futures::stream::pending::<std::io::Result<&[u8]>>()));
    // The registry always sends the configuration.
    for (sends, from_registry) in [(None, 1), (Some(lies), 3), (Some(ends), 3), (Some(stalls), 3)] {
        let pair = Pair::new().await;
        *pair.neighbor.sends.lock() = sends;
        let ready = pair.ensure(&pair.name, PullPolicy::IfNotPresent).await.expect("pulled");
        assert_eq!(std::fs::read_to_string(ready.layers[1].join("b")).expect("unpacked"), "two");
        assert_eq!(pair.blobs_sent(), from_registry);
    }
}

#[tokio::test]
async fn a_blob_is_shared_only_within_its_repository() {
    let pair = Pair::new().await;
    let store = &pair.neighbor.store;
    let image = store.find(&pair.name).expect("pulled");
    let layer = image.manifest.layers()[0].digest().to_string();
    assert!(store.held(&pair.name).is_some_and(|held| held.public));
    assert!(store.shared_blob(&pair.registry.name("team/web:2"), &layer).is_some());
    assert_eq!(store.shared_blob(&pair.registry.name("other/web:1"), &layer), None);
    assert_eq!(store.shared_blob(&pair.name, "sha256:../../names.json"), None);
    assert_eq!(store.held(&pair.registry.name(&format!("other/web@{}", image.digest))), None);

    let (claimed, warm) = (pair.registry.name("other/web:1"), Origin { warm: true, ..Origin::default() });
    store.lock().unwrap().name_as(&image.digest, None, [claimed.clone()], warm).unwrap();
    assert_eq!(store.shared_blob(&claimed, &layer), None);
}

#[tokio::test]
async fn only_a_public_image_starts_while_its_registry_is_down() {
    let pair = Pair::new().await;
    let (public, private) = (pair.in_dead_registry(true), pair.in_dead_registry(false));
    let (private, always) =
        tokio::join!(pair.ensure(&private, PullPolicy::IfNotPresent), pair.ensure(&public, PullPolicy::Always));
    assert!(private.is_err() && always.is_err());
    pair.ensure(&public, PullPolicy::IfNotPresent).await.expect("from the peer");
    assert_eq!(*pair.neighbor.refreshes.lock(), 2, "after each failed pull");
}

#[tokio::test]
async fn a_warm_image_fits_its_budget_needs_the_registry_and_is_collected_first() {
    let pair = Pair::new().await;
    let is_warm = || !pair.images.store().warm().expect("readable").is_empty();
    assert!(!pair.warm(0, 0).await && !pair.warm(10, 0).await && !pair.warm(1 << 20, u64::MAX).await && !is_warm());
    assert!(pair.warm(1 << 20, 0).await && is_warm());
    assert_eq!(pair.registry.asked(), Vec::<String>::new());
    assert!(matches!(pair.ensure(&pair.name, PullPolicy::Never).await, Err(ImageError::NeverPulled(_))));
    let tight = Settings { high_percent: 1, low_percent: 0, idle_min: Duration::ZERO };
    let routine = ImageService::open(pair.images.dir(), tight).expect("opens");
    assert!(routine.collect().await.expect("collected").removed.is_empty(), "it would be copied again at once");
    assert_eq!(pair.images.collect_unused().await.expect("collected").removed, std::slice::from_ref(&pair.name));

    assert!(pair.warm(1 << 20, 0).await);
    *pair.neighbor.sends.lock() = Some(|| Box::pin(tokio::io::empty()));
    pair.ensure(&pair.name, PullPolicy::IfNotPresent).await.expect("confirmed");
    assert_eq!((pair.blobs_sent(), is_warm()), (1, false));
}

#[tokio::test]
async fn a_loaded_image_follows_the_catalog_and_the_image_policy() {
    let pair = Pair::new().await;
    let store = &pair.neighbor.store;
    for (version, policy) in [("v1", PullPolicy::Never), ("v2", PullPolicy::IfNotPresent), ("v3", PullPolicy::Always)] {
        let image = pair.there.image(version, &[layer_with("version", version)]);
        pair.there.index(version, &[(image, "docker.io/library/app:1")]);
        let archive = pair.there.path("archive");
        load::pack(&pair.there.path(version), std::fs::File::create(&archive).unwrap()).expect("packed");
        let (images, _used) = load::import(store, &archive, Some("app:1")).expect("imported");
        for (name, held) in &images {
            store.lock().unwrap().name(&held.manifest, None, [name.clone()]).unwrap();
        }
        pair.neighbor.catalog.lock().images = images;
        let ready = pair.ensure("app:1", policy).await.expect("copied");
        assert_eq!(ready.pull_failure, None, "the name spells out no registry");
        assert_eq!(std::fs::read_to_string(ready.layers[0].join("version")).expect("unpacked"), version);
    }
    wants_signature_of(&pair.here, &Signer::p256());
    assert!(matches!(pair.ensure("app:1", PullPolicy::IfNotPresent).await, Err(ImageError::Unsigned { .. })));
    pair.images.remove_unlisted(Arc::default()).await.expect("removed");
    assert!(pair.images.store().list().expect("readable").is_empty());
}

#[tokio::test]
async fn always_asks_a_spelled_out_registry_and_falls_back_to_the_loaded_image() {
    let pair = Pair::new().await;
    let held = pair.neighbor.store.held(&pair.name).expect("pulled");
    let loaded = held.manifest.to_string();
    pair.neighbor.catalog.lock().images.insert(pair.name.clone(), held.clone());
    pair.images.hold(&pair.name, &held, 0).await.expect("copied");
    let newer = pair.there.image("r", &[layer_with("a", "newer")]);
    pair.registry.tag("1", &newer);

    let ready = pair.ensure(&pair.name, PullPolicy::Always).await.expect("pulled");
    assert_eq!((ready.digest, ready.pull_failure), (newer.digest().to_string(), None));
    assert_eq!(pair.images.store().find(&pair.name).expect("kept").digest, held.manifest);

    pair.registry.asked();
    assert_eq!(pair.ensure(&pair.name, PullPolicy::IfNotPresent).await.expect("loaded").digest, loaded);
    assert_eq!(pair.registry.asked(), Vec::<String>::new());

    pair.registry.behavior.tags.lock().clear();
    let ready = pair.ensure(&pair.name, PullPolicy::Always).await.expect("loaded");
    assert_eq!((ready.digest, ready.pull_failure.is_some()), (loaded, true));
}

#[tokio::test]
async fn a_silent_registry_delays_a_loaded_image_only_briefly() {
    let pair = Pair::new().await;
    let silent = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let name = format!("{}/web:1", silent.local_addr().expect("bound"));
    pair.here.index("web", &[(pair.here.image("web", &[layer_with("a", "b")]), name.as_str())]);
    pair.here.load("web").expect("whole");

    let ready = timeout(Duration::from_secs(15), pair.ensure(&name, PullPolicy::Always)).await.expect("in time");
    assert!(ready.expect("loaded").pull_failure.is_some_and(|why| why.contains("did not answer")));
}

#[tokio::test]
async fn a_copy_needs_free_space_unless_the_image_is_already_here() {
    let pair = Pair::new().await;
    let held = pair.neighbor.store.held(&pair.name).expect("pulled");
    let catalog = Arc::new(Catalog { images: [(pair.name.clone(), held.clone())].into() });
    for (reserve_bytes, is_held) in [(u64::MAX, false), (0, true), (u64::MAX, true)] {
        assert_eq!(pair.images.hold(&pair.name, &held, reserve_bytes).await.is_ok(), is_held);
        assert_eq!(pair.images.missing(catalog.clone()).await.expect("readable").is_empty(), is_held);
    }
}

#[tokio::test]
async fn an_understated_size_does_not_get_a_warm_image_past_its_budget() {
    let pair = Pair::new().await;
    let held = Held { unpacked_bytes: 0, ..pair.neighbor.store.held(&pair.name).expect("pulled") };
    let budget_bytes = held.bytes + 1;
    pair.neighbor.catalog.lock().images.insert(pair.name.clone(), held);
    assert!(!pair.warm(budget_bytes, 0).await && pair.warm(1 << 20, 0).await);
}

#[tokio::test]
async fn a_loaded_image_of_another_platform_is_kept_but_not_run() {
    let pair = Pair::new().await;
    let held = Held { platform: "linux/mips".into(), ..pair.neighbor.store.held(&pair.name).expect("pulled") };
    pair.neighbor.catalog.lock().images.insert(pair.name.clone(), held.clone());
    assert!(!pair.warm(1 << 20, 0).await);
    pair.images.hold(&pair.name, &held, 0).await.expect("copied");
    let error = pair.ensure(&pair.name, PullPolicy::IfNotPresent).await.expect_err("refused").to_string();
    assert!(error.contains("for linux/mips, but this node is"), "{error}");
}
