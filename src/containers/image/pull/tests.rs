//! Pulls from a mock registry that implements the distribution protocol and misbehaves on demand.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oci_spec::image::{Arch, MediaType, Os, PlatformBuilder};
use serde_json::json;

use super::*;
use crate::fixture::{Fixture, digest, layer_with, packed};
use crate::mock::{MANIFEST, Registry, pull, refused, service, wants_signature_of};
use crate::referrers::{SIGNATURE, SIGNATURE_ARTIFACT, SIGNED_TEXT};
use crate::remote::INDEX;
use crate::signature::signer::Signer;
use crate::{PullPolicy, PullRequest};

/// Returns incompressible data.
fn noise(bytes: usize) -> String {
    let mut state = 1u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b' ' + (state >> 33) as u8 % 94)
    };
    (0..bytes).map(|_| next()).collect()
}

#[tokio::test]
async fn image_is_pulled_once_and_rechecked_only_per_pull_policy() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let layers: Vec<Vec<u8>> = (0..6).map(|n| layer_with(&format!("f{n}"), &noise(1_000 * n))).collect();
    let image = fixture.image("r", &layers);
    registry.tag("1", &image);
    let name = registry.name("team/web:1");
    let ready = pull(&fixture, &name, PullPolicy::IfNotPresent).await.expect("pulled");
    assert_eq!((ready.digest.as_str(), ready.layers.len()), (image.digest().as_ref(), 6));
    assert_eq!(fs::read_to_string(ready.layers[5].join("f5")).expect("unpacked"), noise(5_000));
    // Digest, manifest, configuration, layers.
    assert_eq!(registry.asked().len(), 9);
    pull(&fixture, &name, PullPolicy::IfNotPresent).await.expect("here");
    assert_eq!(registry.asked(), Vec::<String>::new());
    pull(&fixture, &name, PullPolicy::Always).await.expect("the same");
    assert_eq!(registry.asked(), ["HEAD manifests/1"]);
    // The tag moves, and shared layers are not downloaded again.
    let mut layers = layers;
    layers[0] = layer_with("new", "new");
    let moved = fixture.image("r", &layers);
    registry.tag("1", &moved);
    let ready = pull(&fixture, &name, PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, moved.digest().to_string());
    assert_eq!(registry.asked().iter().filter(|asked| asked.contains("GET blobs")).count(), 2);
    assert_eq!(fixture.kept("partial"), Vec::<String>::new());
}

#[tokio::test]
async fn concurrent_pulls_fetch_each_blob_once() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let (a, b, c) = (layer_with("a", &noise(100_000)), layer_with("b", "b"), layer_with("c", "c"));
    let blobs = [digest(&a), digest(&packed(&b)), digest(&packed(&c))];
    registry.tag("1", &fixture.image("r", &[b.clone(), a.clone()]));
    registry.tag("2", &fixture.image("r", &[c, a]));
    // Two services over one directory, as two nodes of a machine have.
    let services = [service(&fixture), service(&fixture)];
    let names = ["web:1", "web:2"].map(|name| registry.name(name));
    let asked = (0..12).map(|n| {
        let request = PullRequest { image: names[n % 2].clone(), ..PullRequest::default() };
        let service = services[n / 6].clone();
        async move { service.ensure(request).await.map(|ready| ready.layers.len()) }
    });
    for layers in futures::future::join_all(asked).await {
        assert_eq!(layers.expect("pulled"), 2);
    }
    let mut layers = registry.asked();
    layers.retain(|asked| blobs.iter().any(|blob| asked.contains(blob.as_ref())));
    layers.sort();
    assert_eq!(layers.len(), 3, "{layers:#?}");
}

#[tokio::test]
async fn layer_download_resumes_after_broken_connection() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let large = layer_with("large", &noise(300_000));
    let image = fixture.image("r", &[layer_with("a", ""), large.clone()]);
    registry.tag("1", &image);
    registry.behavior.breaks_after.store(100_000, Ordering::Relaxed);
    let ready = pull(&fixture, &registry.name("web:1"), PullPolicy::Always).await.expect("in the end");
    assert_eq!(fs::read_to_string(ready.layers[1].join("large")).expect("unpacked"), noise(300_000));
    let mut asked = registry.asked();
    let of = format!("GET blobs/{}", digest(&large));
    asked.retain(|asked| asked.starts_with(&of));
    let from = |n: usize| asked[n][of.len()..].trim().trim_end_matches('-').parse::<usize>().expect("a range");
    assert!(asked[0] == of && from(1) > 0, "{asked:#?}");
    assert!((2..asked.len()).all(|n| from(n) > from(n - 1)), "never again what was there: {asked:#?}");
}

#[tokio::test]
async fn abandoned_pull_is_resumed_by_the_next_even_elsewhere() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let large = layer_with("large", &noise(300_000));
    registry.tag("1", &fixture.image("r", &[layer_with("a", ""), large.clone()]));
    registry.behavior.breaks_after.store(200_000, Ordering::Relaxed);
    let (here, when_most) = tokio::sync::oneshot::channel();
    let here = Mutex::new(Some(here));
    let meter = Meter::new(move |now| {
        if now.bytes >= 200_000
            && let Some(here) = here.lock().take()
        {
            let _ = here.send(());
        }
    });
    let request = PullRequest { image: registry.name("web:1"), meter, ..PullRequest::default() };
    let service = service(&fixture);
    tokio::select! {
        ended = service.ensure(request) => panic!("{ended:?}"),
        most = when_most => most.expect("progress is reported"),
    }
    // Garbage collection keeps the partial download.
    service.collect().await.expect("readable");
    registry.asked();
    registry.behavior.breaks_after.store(0, Ordering::Relaxed);
    pull(&fixture, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    let asked = registry.asked();
    let again = asked.iter().find(|asked| asked.contains(digest(&large).as_ref())).expect("the rest");
    let from: usize =
        again.rsplit(' ').next().and_then(|from| from.trim_end_matches('-').parse().ok()).expect("a range");
    assert!(from >= 100_000, "{again}");
}

#[tokio::test]
async fn download_restarts_if_registry_lacks_range_support() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let image = fixture.image("r", &[layer_with("a", ""), layer_with("large", &noise(200_000))]);
    registry.tag("1", &image);
    registry.behavior.without_ranges.store(true, Ordering::Relaxed);
    registry.behavior.breaks_after.store(150_000, Ordering::Relaxed);
    let heal = async {
        while registry.behavior.asked.lock().iter().all(|asked| !asked.ends_with('-')) {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        registry.behavior.breaks_after.store(0, Ordering::Relaxed);
    };
    let name = registry.name("web:1");
    let (ready, ()) = tokio::join!(pull(&fixture, &name, PullPolicy::Always), heal);
    assert_eq!(fs::read_to_string(ready.expect("pulled").layers[1].join("large")).expect("there"), noise(200_000));
}

#[tokio::test]
async fn corrupt_download_is_rejected_and_discarded() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let image = fixture.image("r", &[layer_with("a", "a"), layer_with("b", "b")]);
    registry.tag("1", &image);
    let name = registry.name("web:1");
    for entry in fs::read_dir(&registry.behavior.blobs).expect("there").collect::<Vec<_>>() {
        let path = entry.expect("readable").path();
        let whole = fs::read(&path).expect("readable");
        // Otherwise the blobs from the last attempt would not be requested again.
        for begun in fixture.kept("uses").iter().filter(|name| name.ends_with(".pull")) {
            fs::remove_file(fixture.store.root().join("uses").join(begun)).expect("there");
        }
        // A layer that was being unpacked when the pull failed is kept until that finishes.
        while fixture.kept("blobs/sha256").len() + fixture.kept("layers").len() > 0 {
            fixture.store.lock().and_then(|locked| locked.sweep()).expect("readable");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut wrong = whole.clone();
        wrong[whole.len() / 2] ^= 1;
        fs::write(&path, &wrong).expect("writable");
        refused(&fixture, &name, "").await;
        fs::write(&path, [&whole[..], b" "].concat()).expect("writable");
        refused(&fixture, &name, "").await;
        assert!(fixture.store.list().expect("readable").is_empty());
        fs::write(&path, whole).expect("writable");
    }
    pull(&fixture, &name, PullPolicy::Always).await.expect("all is right again");
}

#[tokio::test]
async fn credentials_are_sent_only_to_their_registry() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    for by_token in [false, true] {
        *registry.behavior.login.lock() = Some(("me:right".into(), by_token));
        refused(&fixture, &name, "add a pull secret").await;
        let login = |registry: &str, password: &str| Credentials {
            registry: registry.into(),
            username: "me".into(),
            password: password.into(),
        };
        let address = registry.address.to_string();
        let as_whom = |credentials| PullRequest {
            image: name.clone(),
            policy: PullPolicy::Always,
            credentials,
            ..PullRequest::default()
        };
        let wrong =
            service(&fixture).ensure(as_whom(vec![login(&address, "wrong")])).await.expect_err("refused").to_string();
        assert!(wrong.contains("use a pull secret") && !wrong.contains("wrong"), "{wrong}");
        registry.behavior.shown.lock().clear();
        service(&fixture).ensure(as_whom(vec![login("other.example", "other")])).await.expect_err("refused");
        assert_eq!(*registry.behavior.shown.lock(), Vec::<String>::new());
        // All matching credentials are tried.
        let both = vec![login(&address, "wrong"), login(&format!("{address}/web"), "right")];
        service(&fixture).ensure(as_whom(both)).await.expect("let in");
    }
}

#[tokio::test]
async fn mirrors_are_tried_first_and_each_failure_is_reported() {
    let fixture = Fixture::new();
    let (empty, mirror) = (Registry::over(&fixture, "empty").await, Registry::over(&fixture, "r").await);
    mirror.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    // A port with no listener.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("a port");
    let write = |endpoints: &[SocketAddr]| {
        let endpoints: Vec<String> = endpoints.iter().map(|at| format!("http://{at}")).collect();
        let text = json!({"mirrors": {gone.to_string(): {"endpoint": endpoints}}}).to_string();
        fs::write(fixture.store.root().join("registries.yaml"), text).expect("writable");
    };
    let name = format!("{gone}/web:1");
    write(&[empty.address, mirror.address]);
    let ready = pull(&fixture, &name, PullPolicy::Always).await.expect("the second mirror has it");
    assert!(ready.id.starts_with(&format!("{gone}/web@")), "{}", ready.id);
    write(&[empty.address]);
    let error = refused(&fixture, &name, &format!("{}: no such image; {gone}: ", empty.address)).await;
    assert!(error.to_string().contains("refused"), "{error}");
    assert_eq!(error.reason(), "ErrImagePull");
    fs::write(fixture.store.root().join("registries.yaml"), "auths: {}").expect("writable");
    refused(&fixture, &name, "registries.yaml: ignoring unsupported settings: auths").await;
    fs::write(fixture.store.root().join("registries.yaml"), "mirror: {}").expect("writable");
    refused(&fixture, &name, "registries.yaml: ").await;
}

#[test]
fn the_registry_decides_the_cause_unless_only_a_mirror_is_reachable() {
    use PullFailure::{Certificate, NotFound, Outage, RateLimit, Unreachable};

    for (mirror, registry, expected) in [
        (NotFound, RateLimit, RateLimit),
        (Outage, NotFound, NotFound),
        (Certificate, Unreachable, Certificate),
        (NotFound, Unreachable, Unreachable),
    ] {
        assert_eq!(decisive(&[Some(mirror), Some(registry)]), Some(expected));
    }
}

#[tokio::test]
async fn repository_rewrite_applies_to_mirror_but_not_to_registry() {
    let fixture = Fixture::new();
    let text = "mirrors: {'*': {endpoint: ['127.0.0.1:5000', 'c/api/v2'], rewrite: {'^library/(.*)': 'hub/$1'}}}";
    fs::write(fixture.store.root().join("registries.yaml"), text).expect("writable");
    let image = reference("localhost:5000/library/web:1").expect("a name");
    let registries = Registries::read(fixture.store.root()).expect("read");
    let mut paths = vec![];
    for endpoint in registries.endpoints(image.registry(), image.repository()).expect("no files") {
        // Opening sends no request.
        let remote = Remote::open(&endpoint, &image, None).await.expect("made");
        paths.push(remote.path("manifests", "1"));
    }
    assert_eq!(
        paths,
        [
            "/v2/hub/web/manifests/1?ns=localhost:5000",
            "/api/v2/hub/web/manifests/1?ns=localhost:5000",
            "/v2/library/web/manifests/1"
        ]
    );
}

#[tokio::test]
async fn index_pull_selects_host_platform_and_is_found_by_both_digests() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let (mut ours, mut other) =
        (fixture.image("r", &[layer_with("a", "a")]), fixture.image("r", &[layer_with("b", "b")]));
    let platform = |arch| PlatformBuilder::default().os(Os::default()).architecture(arch).build().expect("whole");
    ours.set_platform(Some(platform(Arch::default())));
    other.set_platform(Some(platform(Arch::s390x)));
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [other, ours]});
    let index = fixture.put("r", MediaType::ImageIndex, index.to_string().as_bytes());
    registry.tag("1", &index);
    let ready = pull(&fixture, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, ours.digest().to_string());
    assert_eq!(ready.id, registry.name(&format!("web@{}", index.digest())));
    for digest in [index.digest(), ours.digest()] {
        let pinned = registry.name(&format!("web@{digest}"));
        assert_eq!(pull(&fixture, &pinned, PullPolicy::Never).await.expect("here").digest, ready.digest);
        pull(&fixture, &pinned, PullPolicy::Always).await.expect("there");
    }
    let elsewhere = registry.name(&format!("web@{}", other.digest()));
    assert_eq!(
        pull(&fixture, &elsewhere, PullPolicy::IfNotPresent).await.expect("pinned").digest,
        other.digest().to_string()
    );
    // The registry returns the wrong content for a digest.
    registry.behavior.tags.lock().insert(digest(b"pinned").to_string(), ours.digest().to_string());
    refused(&fixture, &registry.name(&format!("web@{}", digest(b"pinned"))), "igest").await;
    let both = json!({"schemaVersion": 2, "manifests": [], "layers": []});
    registry.tag("both", &fixture.put("r", MediaType::ImageIndex, both.to_string().as_bytes()));
    refused(&fixture, &registry.name("web:both"), "neither a schema 2 manifest nor an index").await;
}

/// As in containerd, the configuration decides the platform of an entry without one.
#[tokio::test]
async fn index_without_platforms_pulls_the_host_platform_image() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let ours = fixture.image("r", &[layer_with("a", "a")]);
    let config = json!({"os": "linux", "architecture": "s390x", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = fixture.put("r", MediaType::ImageConfig, config.to_string().as_bytes());
    let other = json!({"schemaVersion": 2, "config": config, "layers": []});
    let other = fixture.put("r", MediaType::ImageManifest, other.to_string().as_bytes());
    let note = json!({"schemaVersion": 2, "config": fixture.put("r", "application/vnd.oci.empty.v1+json".into(), b"{}"),
        "layers": [fixture.put("r", "application/vnd.in-toto+json".into(), b"{}")]});
    let note = fixture.put("r", MediaType::ImageManifest, note.to_string().as_bytes());
    let index = |manifests: &[&Descriptor]| {
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
        fixture.put("r", MediaType::ImageIndex, index.to_string().as_bytes())
    };
    registry.tag("1", &index(&[&note, &other, &ours]));
    let ready = pull(&fixture, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, ours.digest().to_string());
    registry.tag("nested", &index(&[&index(&[&other]), &index(&[&note, &index(&[&ours])])]));
    let nested = pull(&fixture, &registry.name("web:nested"), PullPolicy::Always).await.expect("pulled");
    assert_eq!(nested.digest, ready.digest);
    fixture.index("r", &[(index(&[&index(&[&other]), &index(&[&ours])]), "web:1")]);
    assert_eq!(fixture.load("r").expect("loaded")[0].digest, *ours.digest());
    registry.tag("2", &index(&[&note, &other]));
    let error = refused(&fixture, &registry.name("web:2"), "is not for linux/").await;
    assert!(matches!(error, ImageError::Pull { kind: Some(PullFailure::WrongPlatform), .. }));
}

/// The response has no headers, and its body ends when the connection closes.
#[tokio::test]
async fn pull_works_with_legacy_http_registry() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let fixture = Fixture::new();
    let image = fixture.image("r", &[layer_with("a", &noise(100_000)), layer_with("b", "b")]);
    let blobs = fixture.path("r").join("blobs/sha256");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let name = format!("{}/web:1", listener.local_addr().expect("bound"));
    let tagged = image.digest().digest().to_owned();
    let server = tokio::spawn(async move {
        while let Ok((mut socket, _)) = listener.accept().await {
            let mut request = vec![];
            while !request.ends_with(b"\r\n\r\n") {
                request.push(socket.read_u8().await.expect("a request"));
            }
            let request = String::from_utf8(request).expect("ASCII");
            let path = request.split(' ').nth(1).expect("a path");
            let asked = path.rsplit(['/', ':']).next().unwrap_or_default();
            let content = match asked {
                "1" => fs::read(blobs.join(&tagged)).expect("there"),
                digits => fs::read(blobs.join(digits)).expect("there"),
            };
            let answer = [&b"HTTP/1.0 200 OK\r\n\r\n"[..], &content].concat();
            // The client of a HEAD request hangs up after the headers.
            let _ = socket.write_all(&answer).await;
            let _ = socket.shutdown().await;
        }
    });
    let ready = pull(&fixture, &name, PullPolicy::Always).await.expect("pulled");
    assert_eq!((ready.digest, ready.layers.len()), (image.digest().to_string(), 2));
    server.abort();
}

/// Registries redirect to blob storage with signed URLs, which rejects requests that also carry credentials.
#[tokio::test]
async fn blob_storage_does_not_receive_registry_credentials() {
    let fixture = Fixture::new();
    let (registry, store) = (Registry::over(&fixture, "r").await, Registry::over(&fixture, "r").await);
    registry.tag("1", &fixture.image("r", &[layer_with("a", "a"), layer_with("b", "b")]));
    *registry.behavior.blobs_at.lock() = Some(store.address);
    // Old registries send no digest header.
    registry.behavior.without_digests.store(true, Ordering::Relaxed);
    for by_token in [false, true] {
        *registry.behavior.login.lock() = Some(("me:right".into(), by_token));
        let login =
            Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
        let request = PullRequest {
            image: registry.name("web:1"),
            policy: PullPolicy::Always,
            credentials: vec![login],
            ..PullRequest::default()
        };
        service(&fixture).ensure(request).await.expect("pulled");
    }
    assert!(!store.asked().is_empty());
    assert_eq!(*store.behavior.shown.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn required_signatures_are_found_by_tag_and_by_referrers() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let signer = Signer::p256();
    wants_signature_of(&fixture, &signer);
    let signed = |by: &Signer, digest: &str| {
        let signature = by.sign(digest);
        let mut text = fixture.put("r", SIGNED_TEXT.into(), signature.text.as_bytes());
        text.set_annotations(Some(HashMap::from([(SIGNATURE.to_owned(), signature.signature)])));
        let config = fixture.put("r", MediaType::ImageConfig, b"{}");
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [text]});
        fixture.put("r", MediaType::ImageManifest, manifest.to_string().as_bytes())
    };
    let (tagged, referred) = (fixture.image("r", &[layer_with("a", "a")]), fixture.image("r", &[layer_with("b", "b")]));
    registry.tag("tagged", &tagged);
    registry.tag("referred", &referred);
    let name = registry.name("web:tagged");
    let error = refused(&fixture, &name, "it has no signature").await;
    assert_eq!(error.reason(), "SignatureValidationFailed");
    let tag = format!("sha256-{}.sig", tagged.digest().digest());
    registry.tag(&tag, &signed(&Signer::ed25519(), tagged.digest().as_ref()));
    refused(&fixture, &name, "none of its 1 signatures is by a trusted key").await;
    registry.tag(&tag, &signed(&signer, tagged.digest().as_ref()));
    pull(&fixture, &name, PullPolicy::IfNotPresent).await.expect("signed");
    let manifest = signed(&signer, referred.digest().as_ref());
    let referrer = json!({"mediaType": MANIFEST, "artifactType": SIGNATURE_ARTIFACT,
        "digest": manifest.digest(), "size": manifest.size()});
    registry.behavior.referrers.lock().insert(referred.digest().to_string(), vec![referrer]);
    pull(&fixture, &registry.name("web:referred"), PullPolicy::IfNotPresent).await.expect("signed");
    // Once the image is present, its signature is cached too.
    registry.asked();
    pull(&fixture, &name, PullPolicy::Never).await.expect("signed");
    assert_eq!(registry.asked(), Vec::<String>::new());
    // An image loaded from a file has no signature.
    fixture.layout("web");
    fixture.load("web").expect("whole");
    let error = pull(&fixture, "web:1", PullPolicy::Never).await.expect_err("refused").to_string();
    assert!(error.contains("it is not present with a signature by a trusted key"), "{error}");
}

#[tokio::test]
async fn attached_scan_report_is_used_by_the_policy() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let policy = "rules: [{images: ['*'], vulnerabilities: {refuse: high, unscanned: refuse}}]";
    fs::write(fixture.store.root().join("policy.yaml"), policy).expect("writable");
    let image = fixture.image("r", &[layer_with("a", "a")]);
    registry.tag("1", &image);
    let name = registry.name("web:1");
    refused(&fixture, &name, "it has no scan report").await;
    for (severity, why) in [("high", Some("it has CVE-1 (high)")), ("low", None)] {
        let found = json!({"id": "CVE-1", "ratings": [{"severity": severity}]});
        let report = json!({"bomFormat": "CycloneDX", "vulnerabilities": [found]}).to_string();
        let kind = "application/vnd.cyclonedx+json";
        let report = fixture.put("r", kind.into(), report.as_bytes());
        let config = fixture.put("r", MediaType::ImageConfig, b"{}");
        let manifest = json!({"schemaVersion": 2, "artifactType": kind, "config": config, "layers": [report]});
        let manifest = fixture.put("r", MediaType::ImageManifest, manifest.to_string().as_bytes());
        let referrer = json!({"mediaType": MANIFEST, "artifactType": kind, "digest": manifest.digest(),
            "size": manifest.size()});
        registry.behavior.referrers.lock().insert(image.digest().to_string(), vec![referrer]);
        match why {
            Some(why) => drop(refused(&fixture, &name, why).await),
            None => drop(pull(&fixture, &name, PullPolicy::Always).await.expect("not so bad")),
        }
    }
}

/// TLS with a private CA, as in most companies.
#[tokio::test]
async fn private_ca_is_trusted_when_configured() {
    let fixture = Fixture::new();
    let plain = Registry::over(&fixture, "r").await;
    plain.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("random");
    let mut own = rcgen::CertificateParams::new(["localhost".to_owned()]).expect("a name");
    // As `openssl req -x509` makes it.
    own.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let own = own.self_signed(&key).expect("whole");
    let tls = rustls::ServerConfig::builder_with_provider(phalanx_sys::tls::provider().into())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(
            vec![own.der().clone()],
            rustls_pki_types::PrivateKeyDer::try_from(key.serialize_der()).expect("a key"),
        )
        .expect("a pair");
    let to = plain.address;
    let (port, wrapper) = behind_tls(to, tls).await;
    let host = format!("localhost:{port}");
    let name = format!("{host}/web:1");
    let write = |tls: serde_json::Value| {
        let text =
            json!({"mirrors": {&*host: {"endpoint": [format!("https://{host}")]}}, "configs": {&*host: {"tls": tls}}});
        fs::write(fixture.store.root().join("registries.yaml"), text.to_string()).expect("writable");
    };
    write(json!({}));
    let error = refused(&fixture, &name, "UnknownIssuer: to trust its CA, set configs.HOST.tls.ca_file").await;
    assert!(matches!(error, ImageError::Pull { kind: Some(PullFailure::Certificate), .. }));
    fs::write(fixture.path("own.pem"), own.pem()).expect("writable");
    write(json!({"ca_file": fixture.path("own.pem")}));
    pull(&fixture, &name, PullPolicy::Always).await.expect("trusted");
    write(json!({"insecure_skip_verify": true}));
    pull(&fixture, &name, PullPolicy::Always).await.expect("not even looked at");
    fs::write(
        fixture.store.root().join("registries.yaml"),
        format!("mirrors: {{'{to}': {{endpoint: ['https://{to}']}}}}"),
    )
    .expect("writable");
    let error = refused(&fixture, &plain.name("web:1"), "it does not use TLS").await;
    assert!(matches!(error, ImageError::Pull { kind: Some(PullFailure::WithoutTls), .. }));
    wrapper.abort();
}

#[tokio::test]
async fn client_certificate_is_presented_when_configured() {
    let fixture = Fixture::new();
    let plain = Registry::over(&fixture, "r").await;
    plain.tag("1", &fixture.image("r", &[layer_with("a", "a")]));
    let [(server, key), (client, _)] = ["localhost", "node"].map(|name| {
        let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).expect("random");
        let own = rcgen::CertificateParams::new([name.to_owned()]).expect("a name").self_signed(&key).expect("whole");
        fs::write(fixture.path(&format!("{name}.pem")), own.pem()).expect("writable");
        fs::write(fixture.path(&format!("{name}.key")), key.serialize_pem()).expect("writable");
        (own.der().clone(), key)
    });
    let mut roots = rustls::RootCertStore::empty();
    roots.add(client).expect("a certificate");
    let provider = Arc::new(phalanx_sys::tls::provider());
    let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
    let tls = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_client_cert_verifier(verifier.build().expect("a root"))
        .with_single_cert(vec![server], rustls_pki_types::PrivateKeyDer::try_from(key.serialize_der()).expect("a key"))
        .expect("a pair");
    let (port, wrapper) = behind_tls(plain.address, tls).await;
    let host = format!("localhost:{port}");
    let name = format!("{host}/web:1");
    let write = |key: &str, unverified: bool| {
        let tls = json!({"ca_file": fixture.path("localhost.pem"), "insecure_skip_verify": unverified,
            "cert_file": fixture.path("node.pem"), "key_file": fixture.path(key)});
        let text =
            json!({"mirrors": {&*host: {"endpoint": [format!("https://{host}")]}}, "configs": {&*host: {"tls": tls}}});
        fs::write(fixture.store.root().join("registries.yaml"), text.to_string()).expect("writable");
    };
    write("node.pem", false);
    refused(&fixture, &name, "node.pem has no unencrypted PEM key").await;
    for unverified in [false, true] {
        write("node.key", unverified);
        pull(&fixture, &name, PullPolicy::Always).await.expect("let in");
    }
    wrapper.abort();
}

/// Starts a TLS proxy in front of a plain registry, and returns its port.
async fn behind_tls(to: SocketAddr, tls: rustls::ServerConfig) -> (u16, tokio::task::JoinHandle<()>) {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let wrapper = tokio::spawn(async move {
        let tls = tokio_rustls::TlsAcceptor::from(Arc::new(tls));
        while let Ok((socket, _)) = listener.accept().await {
            let tls = tls.clone();
            tokio::spawn(async move {
                let mut inner = tokio::net::TcpStream::connect(to).await?;
                tokio::io::copy_bidirectional(&mut tls.accept(socket).await?, &mut inner).await
            });
        }
    });
    (port, wrapper)
}
