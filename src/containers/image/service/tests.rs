//! The image service, as a container runtime uses it.

use oci_spec::image::{Arch, MediaType, Os, PlatformBuilder};
use serde_json::json;

use super::*;
use crate::cleanup::{self, Kept};
use crate::fixture::{Fixture, layer_with};

fn wanted(image: &str, policy: PullPolicy) -> PullRequest {
    PullRequest { image: image.into(), policy, ..PullRequest::default() }
}

fn collect(store: &ImageStore, settings: &Settings, disk: Disk) -> Result<Collected, ImageError> {
    cleanup::collect(store, settings, disk, &Kept::default())
}

impl Fixture {
    pub(crate) fn service(&self) -> ImageService {
        ImageService::open(self.store.root(), Settings::default()).expect("opens")
    }

    /// Stores a one-layer image as if it had been pulled, and sets its last use to this Unix time.
    pub(crate) fn used_at(&self, name: &str, seconds: u64) {
        let image = self.image(name, &[layer_with("x", name)]);
        self.index(name, &[(image.clone(), name)]);
        self.load(name).expect("whole");
        let of = |dir: &str| self.store.root().join(dir).join(image.digest().digest());
        std::fs::rename(of("loaded"), of("attached")).expect("marked");
        let path = self.store.root().join("uses").join(image.digest().digest());
        let time = SystemTime::UNIX_EPOCH + Duration::from_secs(seconds);
        std::fs::File::options().write(true).open(path).and_then(|file| file.set_modified(time)).expect("there");
    }
}

#[tokio::test]
async fn loaded_image_is_available_under_all_its_names() {
    let fixture = Fixture::new();
    let mut image = fixture.layout("web");
    let digest = image.digest().to_string();
    let platform = PlatformBuilder::default().os(Os::default()).architecture(Arch::default()).build().expect("whole");
    image.set_platform(Some(platform));
    let index = json!({"schemaVersion": 2, "manifests": [image]});
    let index = fixture.put("web", MediaType::ImageIndex, index.to_string().as_bytes());
    fixture.index("web", &[(index.clone(), "web:1")]);
    fixture.load("web").expect("whole");
    let service = fixture.service();
    let by_index = format!("web@{}", index.digest());
    for (name, policy) in [
        ("web:1", PullPolicy::IfNotPresent),
        ("docker.io/library/web:1", PullPolicy::Never),
        (&*by_index, PullPolicy::Never),
        (&*format!("web:other@{digest}"), PullPolicy::IfNotPresent),
    ] {
        let ready = service.ensure(wanted(name, policy)).await.unwrap_or_else(|error| panic!("{name}: {error}"));
        assert_eq!((&ready.digest, ready.layers.len()), (&digest, 2));
        assert_eq!(ready.id, format!("docker.io/library/{by_index}"));
        assert_eq!(std::fs::read_to_string(ready.layers[1].join("etc/b")).expect("unpacked"), "second");
    }
}

#[tokio::test]
async fn unavailable_image_uses_kubernetes_error_reasons() {
    let fixture = Fixture::new();
    let service = fixture.service();
    for (name, policy, reason) in [
        ("web:1", PullPolicy::Never, "ErrImageNeverPull"),
        ("Not A Name", PullPolicy::IfNotPresent, "InvalidImageName"),
        ("", PullPolicy::Never, "InvalidImageName"),
    ] {
        let error = service.ensure(wanted(name, policy)).await.expect_err("there is none");
        assert_eq!(error.reason(), reason, "{error}");
    }
}

#[tokio::test]
async fn digest_prefix_is_not_a_valid_pod_image_name() {
    let fixture = Fixture::new();
    let digest = fixture.layout("web").digest().digest()[..8].to_owned();
    fixture.load("web").expect("whole");
    assert!(fixture.store.find(&digest).is_ok());
    assert!(fixture.service().ensure(wanted(&digest, PullPolicy::Never)).await.is_err());
}

#[test]
fn gc_removes_least_recently_used_images_and_none_in_use() {
    let fixture = Fixture::new();
    for (name, seconds) in [("third", 300), ("first", 100), ("second", 200), ("used", 50)] {
        fixture.used_at(name, seconds);
    }
    let settings = Settings { idle_min: Duration::ZERO, ..Settings::default() };
    let used = fixture.store.find("used").expect("loaded");
    let _use = fixture.store.begin_use(&used.digest).expect("there");
    let names = |collected: &Collected| collected.removed.join(" ");
    let full = |available| Disk { total: 1_000_000, available };
    let collected = collect(&fixture.store, &settings, full(150_000)).expect("readable");
    assert_eq!(collected, Collected::default(), "not above the threshold");
    // Free space is one byte short of 20%.
    let slight = Settings { low_percent: 85, ..settings.clone() };
    let collected = collect(&fixture.store, &slight, full(149_999)).expect("readable");
    assert_eq!((&*names(&collected), collected.missing_bytes), ("docker.io/library/first:latest", 0));
    let collected = collect(&fixture.store, &settings, full(0)).expect("readable");
    assert_eq!(names(&collected), "docker.io/library/second:latest docker.io/library/third:latest");
    assert!(collected.missing_bytes > 150_000, "{collected:?}");
    assert_eq!(fixture.store.list().expect("readable").len(), 1);
    // A recently used image is likely to be used again.
    fixture.used_at("fresh", u64::from(u32::MAX));
    let collected = collect(&fixture.store, &Settings::default(), full(0)).expect("readable");
    assert_eq!(names(&collected), "");
}

#[tokio::test]
async fn policy_applies_to_local_images_and_warns_before_rejecting() {
    let fixture = Fixture::new();
    let digest = fixture.layout("web").digest().clone();
    fixture.load("web").expect("whole");
    let service = fixture.service();
    let write = |rule: &str| {
        let text = format!("rules: [{{images: ['docker.io/library/*'], {rule}}}]");
        std::fs::write(fixture.store.root().join("policy.yaml"), text).expect("writable");
    };
    let ask = || service.ensure(wanted("web:1", PullPolicy::Never));
    write("digest: true");
    assert!(ask().await.is_err_and(|error| error.to_string().contains("by its digest")));
    write("vulnerabilities: {refuse: critical, warn: low, unscanned: refuse}");
    assert!(ask().await.is_err_and(|error| error.to_string().contains("no scan report")));
    let report = |severity: &str| {
        let found = json!({"id": "CVE-1", "ratings": [{"severity": severity}]});
        let report = json!({"bomFormat": "CycloneDX", "vulnerabilities": [found]}).to_string();
        fixture.store.save_report(&digest, report.as_bytes()).expect("writable");
    };
    report("high");
    assert_eq!(ask().await.expect("it may run").warning.as_deref(), Some("it has CVE-1 (high)"));
    report("critical");
    let error = ask().await.expect_err("refused").to_string();
    assert_eq!(error, "the image policy of this machine rejects docker.io/library/web:1: it has CVE-1 (critical)");
}

#[test]
fn gc_continues_if_a_layer_cannot_be_marked_as_synced() {
    let fixture = Fixture::new();
    fixture.used_at("idle", 100);
    for layer in fixture.store.unpack(&fixture.store.find("idle").expect("there")).expect("whole") {
        std::os::unix::fs::symlink("/dev/full", layer.with_extension("json.new")).expect("writable");
    }
    assert!(fixture.store.settle().is_err());
    let settings = Settings { idle_min: Duration::ZERO, ..Settings::default() };
    let collected = collect(&fixture.store, &settings, Disk { total: 1_000_000, available: 0 }).expect("readable");
    assert_eq!(collected.removed, ["docker.io/library/idle:latest"]);
}

#[test]
fn gc_never_removes_loaded_images() {
    let fixture = Fixture::new();
    for name in ["pulled", "reloaded", "earlier", "confirmed"] {
        fixture.used_at(name, 100);
    }
    fixture.load("reloaded").expect("whole");
    let digest = |name: &str| fixture.store.find(name).expect("there").digest;
    // Earlier versions left neither a mark nor attachments.
    for name in ["earlier", "confirmed"] {
        std::fs::remove_file(fixture.store.root().join("attached").join(digest(name).digest())).expect("there");
    }
    fixture.store.lock().expect("free").keep_attached(&digest("confirmed"), &Default::default()).expect("writable");
    let settings = Settings { idle_min: Duration::ZERO, ..Settings::default() };
    let collected = collect(&fixture.store, &settings, Disk { total: 1_000_000, available: 0 }).expect("readable");
    assert_eq!(collected.removed, ["docker.io/library/pulled:latest"]);
}
