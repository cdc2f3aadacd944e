//! Pulls from a registry that speaks the distribution protocol and does, on demand, everything that a registry must not.

use std::collections::HashMap;
use std::fs;
use std::net::SocketAddr;
use std::sync::atomic::Ordering;
use std::time::Duration;

use oci_spec::image::{Arch, MediaType, Os, PlatformBuilder};
use serde_json::json;

use super::*;
use crate::fixture::{Scene, digest, layer_with};
use crate::mock::{Registry, pull, refused, service, wants_signature_of};
use crate::referrers::{SIGNATURE, SIGNATURE_ARTIFACT, SIGNED_TEXT};
use crate::remote::{INDEX, MANIFEST};
use crate::signature::signer::Signer;
use crate::{PullPolicy, PullRequest};

/// Bytes that do not become fewer when they are packed.
fn noise(bytes: usize) -> String {
    let mut state = 1u64;
    let mut next = || {
        state = state.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        char::from(b' ' + (state >> 33) as u8 % 94)
    };
    (0..bytes).map(|_| next()).collect()
}

#[tokio::test]
async fn an_image_is_pulled_once_and_asked_after_only_if_the_policy_says_so() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let layers: Vec<Vec<u8>> = (0..6).map(|n| layer_with(&format!("f{n}"), &noise(1_000 * n))).collect();
    let image = scene.image("r", &layers);
    registry.tag("1", &image);
    let name = registry.name("team/web:1");
    let ready = pull(&scene, &name, PullPolicy::IfNotPresent).await.expect("pulled");
    assert_eq!((ready.digest.as_str(), ready.layers.len()), (image.digest().as_ref(), 6));
    assert_eq!(fs::read_to_string(ready.layers[5].join("f5")).expect("unpacked"), noise(5_000));
    // Manifest, configuration, layers.
    assert_eq!(registry.asked().len(), 8);
    pull(&scene, &name, PullPolicy::IfNotPresent).await.expect("here");
    assert_eq!(registry.asked(), Vec::<String>::new());
    pull(&scene, &name, PullPolicy::Always).await.expect("the same");
    assert_eq!(registry.asked(), ["HEAD manifests/1"]);
    // The tag moves; what both have is not fetched again.
    let mut layers = layers;
    layers[0] = layer_with("new", "new");
    let moved = scene.image("r", &layers);
    registry.tag("1", &moved);
    let ready = pull(&scene, &name, PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, moved.digest().to_string());
    assert_eq!(registry.asked().iter().filter(|asked| asked.contains("GET blobs")).count(), 2);
    assert_eq!(scene.kept("partial"), Vec::<String>::new());
}

#[tokio::test]
async fn however_many_ask_at_once_every_blob_is_fetched_once() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let (a, b, c) = (layer_with("a", &noise(100_000)), layer_with("b", "b"), layer_with("c", "c"));
    registry.tag("1", &scene.image("r", &[b.clone(), a.clone()]));
    registry.tag("2", &scene.image("r", &[c, a]));
    // Two services over one directory, as two nodes of a machine have.
    let services = [service(&scene), service(&scene)];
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
    layers.retain(|asked| asked.starts_with("GET blobs") && asked.ends_with("0-"));
    layers.sort();
    assert_eq!(layers.len(), 3, "{layers:#?}");
}

#[tokio::test]
async fn a_layer_goes_on_where_a_broken_connection_ended() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let large = layer_with("large", &noise(300_000));
    let image = scene.image("r", &[layer_with("a", ""), large.clone()]);
    registry.tag("1", &image);
    registry.acts.breaks_after.store(100_000, Ordering::Relaxed);
    let ready = pull(&scene, &registry.name("web:1"), PullPolicy::Always).await.expect("in the end");
    assert_eq!(fs::read_to_string(ready.layers[1].join("large")).expect("unpacked"), noise(300_000));
    let mut asked = registry.asked();
    let of = format!("GET blobs/{}", digest(&large));
    asked.retain(|asked| asked.starts_with(&of));
    let from = |n: usize| asked[n][of.len()..].trim().trim_end_matches('-').parse::<usize>().expect("a range");
    assert_eq!(from(0), 0);
    assert!((1..asked.len()).all(|n| from(n) > from(n - 1)), "never again what was there: {asked:#?}");
}

#[tokio::test]
async fn a_pull_that_was_given_up_goes_on_with_the_next_also_elsewhere() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let large = layer_with("large", &noise(300_000));
    registry.tag("1", &scene.image("r", &[layer_with("a", ""), large.clone()]));
    registry.acts.breaks_after.store(200_000, Ordering::Relaxed);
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
    let service = service(&scene);
    tokio::select! {
        ended = service.ensure(request) => panic!("{ended:?}"),
        most = when_most => most.expect("told"),
    }
    // Whoever removes what nobody needs leaves it.
    service.collect().await.expect("readable");
    registry.asked();
    registry.acts.breaks_after.store(0, Ordering::Relaxed);
    pull(&scene, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    let asked = registry.asked();
    let again = asked.iter().find(|asked| asked.contains(digest(&large).as_ref())).expect("the rest");
    let from: usize =
        again.rsplit(' ').next().and_then(|from| from.trim_end_matches('-').parse().ok()).expect("a range");
    assert!(from >= 100_000, "{again}");
}

#[tokio::test]
async fn a_registry_without_ranges_sends_all_again() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let image = scene.image("r", &[layer_with("a", ""), layer_with("large", &noise(200_000))]);
    registry.tag("1", &image);
    registry.acts.without_ranges.store(true, Ordering::Relaxed);
    registry.acts.breaks_after.store(150_000, Ordering::Relaxed);
    let heal = async {
        while registry.acts.asked.lock().len() < 4 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        registry.acts.breaks_after.store(0, Ordering::Relaxed);
    };
    let name = registry.name("web:1");
    let (ready, ()) = tokio::join!(pull(&scene, &name, PullPolicy::Always), heal);
    assert_eq!(fs::read_to_string(ready.expect("pulled").layers[1].join("large")).expect("there"), noise(200_000));
}

#[tokio::test]
async fn wrong_bytes_are_refused_and_forgotten() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let image = scene.image("r", &[layer_with("a", "a"), layer_with("b", "b")]);
    registry.tag("1", &image);
    let name = registry.name("web:1");
    for entry in fs::read_dir(&registry.acts.blobs).expect("there").collect::<Vec<_>>() {
        let path = entry.expect("readable").path();
        let whole = fs::read(&path).expect("readable");
        // What came of the last attempt would not be asked for again.
        for begun in scene.kept("uses").iter().filter(|name| name.ends_with(".pull")) {
            fs::remove_file(scene.store.root().join("uses").join(begun)).expect("there");
        }
        // What was being unpacked when the rest failed is, until it is done.
        while scene.kept("blobs/sha256").len() + scene.kept("layers").len() > 0 {
            scene.store.lock().and_then(|locked| locked.sweep()).expect("readable");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let mut wrong = whole.clone();
        wrong[whole.len() / 2] ^= 1;
        fs::write(&path, &wrong).expect("writable");
        refused(&scene, &name, "").await;
        fs::write(&path, [&whole[..], b" "].concat()).expect("writable");
        refused(&scene, &name, "").await;
        assert!(scene.store.list().expect("readable").is_empty());
        fs::write(&path, whole).expect("writable");
    }
    pull(&scene, &name, PullPolicy::Always).await.expect("all is right again");
}

#[tokio::test]
async fn credentials_open_a_registry_and_are_shown_to_no_other() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    registry.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    let name = registry.name("web:1");
    for by_token in [false, true] {
        *registry.acts.login.lock() = Some(("me:right".into(), by_token));
        refused(&scene, &name, "name a pull secret").await;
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
            service(&scene).ensure(as_whom(vec![login(&address, "wrong")])).await.expect_err("refused").to_string();
        assert!(wrong.contains("name a pull secret") && !wrong.contains("wrong"), "{wrong}");
        registry.acts.shown.lock().clear();
        service(&scene).ensure(as_whom(vec![login("other.example", "other")])).await.expect_err("refused");
        assert_eq!(*registry.acts.shown.lock(), Vec::<String>::new());
        // Of several that fit each is tried.
        let both = vec![login(&address, "wrong"), login(&format!("{address}/web"), "right")];
        service(&scene).ensure(as_whom(both)).await.expect("let in");
    }
}

#[tokio::test]
async fn mirrors_are_asked_first_and_what_fails_is_said_of_each() {
    let scene = Scene::new();
    let (empty, mirror) = (Registry::over(&scene, "empty").await, Registry::over(&scene, "r").await);
    mirror.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    // Nobody listens there.
    let gone = std::net::TcpListener::bind("127.0.0.1:0").and_then(|gone| gone.local_addr()).expect("a port");
    let write = |endpoints: &[SocketAddr]| {
        let endpoints: Vec<String> = endpoints.iter().map(|at| format!("http://{at}")).collect();
        let text = json!({"mirrors": {gone.to_string(): {"endpoint": endpoints}}}).to_string();
        fs::write(scene.store.root().join("registries.yaml"), text).expect("writable");
    };
    let name = format!("{gone}/web:1");
    write(&[empty.address, mirror.address]);
    let ready = pull(&scene, &name, PullPolicy::Always).await.expect("the second mirror has it");
    assert!(ready.id.starts_with(&format!("{gone}/web@")), "{}", ready.id);
    write(&[empty.address]);
    let error = refused(&scene, &name, &format!("{}: it has no such image; {gone}: ", empty.address)).await;
    assert!(error.to_string().contains("refused"), "{error}");
    assert_eq!(error.reason(), "ErrImagePull");
    fs::write(scene.store.root().join("registries.yaml"), "auths: {}").expect("writable");
    refused(&scene, &name, "registries.yaml: passed over, since only k3s knows it: auths").await;
    fs::write(scene.store.root().join("registries.yaml"), "mirror: {}").expect("writable");
    refused(&scene, &name, "registries.yaml: ").await;
}

#[tokio::test]
async fn a_mirror_is_asked_for_what_a_repository_is_called_there_and_the_registry_for_itself() {
    let scene = Scene::new();
    let text = "mirrors: {'*': {endpoint: ['127.0.0.1:5000'], rewrite: {'^library/(.*)': 'hub/$1'}}}";
    fs::write(scene.store.root().join("registries.yaml"), text).expect("writable");
    let image = reference("localhost:5000/library/web:1").expect("a name");
    let registries = Registries::read(scene.store.root()).expect("read");
    let mut paths = vec![];
    for endpoint in registries.endpoints(image.registry(), image.repository()).expect("no files") {
        // Nobody is asked for that.
        let remote = Remote::open(&endpoint, &image, None).await.expect("made");
        paths.push(remote.path("manifests", "1"));
    }
    assert_eq!(paths, ["/v2/hub/web/manifests/1?ns=localhost:5000", "/v2/library/web/manifests/1"]);
}

#[tokio::test]
async fn of_an_index_the_image_for_this_machine_is_pulled_and_found_by_both_digests() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let (mut ours, mut other) = (scene.image("r", &[layer_with("a", "a")]), scene.image("r", &[layer_with("b", "b")]));
    let platform = |arch| PlatformBuilder::default().os(Os::default()).architecture(arch).build().expect("whole");
    ours.set_platform(Some(platform(Arch::default())));
    other.set_platform(Some(platform(Arch::s390x)));
    let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": [other, ours]});
    let index = scene.put("r", MediaType::ImageIndex, index.to_string().as_bytes());
    registry.tag("1", &index);
    let ready = pull(&scene, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, ours.digest().to_string());
    assert_eq!(ready.id, registry.name(&format!("web@{}", index.digest())));
    for digest in [index.digest(), ours.digest()] {
        let pinned = registry.name(&format!("web@{digest}"));
        assert_eq!(pull(&scene, &pinned, PullPolicy::Never).await.expect("here").digest, ready.digest);
        pull(&scene, &pinned, PullPolicy::Always).await.expect("there");
    }
    let elsewhere = registry.name(&format!("web@{}", other.digest()));
    assert_eq!(
        pull(&scene, &elsewhere, PullPolicy::IfNotPresent).await.expect("pinned").digest,
        other.digest().to_string()
    );
    // A registry that gives something else for a digest.
    registry.acts.tags.lock().insert(digest(b"pinned").to_string(), ours.digest().to_string());
    refused(&scene, &registry.name(&format!("web@{}", digest(b"pinned"))), "igest").await;
    let both = json!({"schemaVersion": 2, "manifests": [], "layers": []});
    registry.tag("both", &scene.put("r", MediaType::ImageIndex, both.to_string().as_bytes()));
    refused(&scene, &registry.name("web:both"), "neither a manifest of schema 2 nor an index").await;
}

/// As containerd has it: the configuration says what an entry without a platform is for.
#[tokio::test]
async fn of_an_index_that_names_no_platforms_the_image_for_this_machine_is_pulled() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let ours = scene.image("r", &[layer_with("a", "a")]);
    let config = json!({"os": "linux", "architecture": "s390x", "rootfs": {"type": "layers", "diff_ids": []}});
    let config = scene.put("r", MediaType::ImageConfig, config.to_string().as_bytes());
    let other = json!({"schemaVersion": 2, "config": config, "layers": []});
    let other = scene.put("r", MediaType::ImageManifest, other.to_string().as_bytes());
    let note = json!({"schemaVersion": 2, "config": scene.put("r", "application/vnd.oci.empty.v1+json".into(), b"{}"),
        "layers": [scene.put("r", "application/vnd.in-toto+json".into(), b"{}")]});
    let note = scene.put("r", MediaType::ImageManifest, note.to_string().as_bytes());
    let index = |manifests: &[&Descriptor]| {
        let index = json!({"schemaVersion": 2, "mediaType": INDEX, "manifests": manifests});
        scene.put("r", MediaType::ImageIndex, index.to_string().as_bytes())
    };
    registry.tag("1", &index(&[&note, &other, &ours]));
    let ready = pull(&scene, &registry.name("web:1"), PullPolicy::Always).await.expect("pulled");
    assert_eq!(ready.digest, ours.digest().to_string());
    registry.tag("2", &index(&[&note, &other]));
    refused(&scene, &registry.name("web:2"), "is not for linux/").await;
}

/// The end of a connection is the end of a body, and nothing but the body is said.
#[tokio::test]
async fn a_registry_may_speak_http_as_it_was_at_first() {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    let scene = Scene::new();
    let image = scene.image("r", &[layer_with("a", &noise(100_000)), layer_with("b", "b")]);
    let blobs = scene.path("r").join("blobs/sha256");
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
                "" => vec![],
                "1" => fs::read(blobs.join(&tagged)).expect("there"),
                digits => fs::read(blobs.join(digits)).expect("there"),
            };
            let answer = [&b"HTTP/1.0 200 OK\r\n\r\n"[..], &content].concat();
            socket.write_all(&answer).await.expect("open");
            socket.shutdown().await.expect("open");
        }
    });
    let ready = pull(&scene, &name, PullPolicy::Always).await.expect("pulled");
    assert_eq!((ready.digest, ready.layers.len()), (image.digest().to_string(), 2));
    server.abort();
}

/// Registries keep layers in stores that take a signed address, and refuse whoever shows more than that.
#[tokio::test]
async fn a_store_of_layers_is_not_shown_the_credentials_of_its_registry() {
    let scene = Scene::new();
    let (registry, store) = (Registry::over(&scene, "r").await, Registry::over(&scene, "r").await);
    registry.tag("1", &scene.image("r", &[layer_with("a", "a"), layer_with("b", "b")]));
    *registry.acts.blobs_at.lock() = Some(store.address);
    // As old registries answer.
    registry.acts.without_digests.store(true, Ordering::Relaxed);
    for by_token in [false, true] {
        *registry.acts.login.lock() = Some(("me:right".into(), by_token));
        let login =
            Credentials { registry: registry.address.to_string(), username: "me".into(), password: "right".into() };
        let request = PullRequest {
            image: registry.name("web:1"),
            policy: PullPolicy::Always,
            credentials: vec![login],
            ..PullRequest::default()
        };
        service(&scene).ensure(request).await.expect("pulled");
    }
    assert!(!store.asked().is_empty());
    assert_eq!(*store.acts.shown.lock(), Vec::<String>::new());
}

#[tokio::test]
async fn a_policy_wants_signatures_and_finds_them_by_tag_and_as_referrers() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let signer = Signer::p256();
    wants_signature_of(&scene, &signer);
    let signed = |by: &Signer, digest: &str| {
        let signature = by.sign(digest);
        let mut text = scene.put("r", SIGNED_TEXT.into(), signature.text.as_bytes());
        text.set_annotations(Some(HashMap::from([(SIGNATURE.to_owned(), signature.signature)])));
        let config = scene.put("r", MediaType::ImageConfig, b"{}");
        let manifest = json!({"schemaVersion": 2, "config": config, "layers": [text]});
        scene.put("r", MediaType::ImageManifest, manifest.to_string().as_bytes())
    };
    let (tagged, referred) = (scene.image("r", &[layer_with("a", "a")]), scene.image("r", &[layer_with("b", "b")]));
    registry.tag("tagged", &tagged);
    registry.tag("referred", &referred);
    let name = registry.name("web:tagged");
    let error = refused(&scene, &name, "it has no signature").await;
    assert_eq!(error.reason(), "SignatureValidationFailed");
    let tag = format!("sha256-{}.sig", tagged.digest().digest());
    registry.tag(&tag, &signed(&Signer::ed25519(), tagged.digest().as_ref()));
    refused(&scene, &name, "none of its 1 signatures is by a key of the policy").await;
    registry.tag(&tag, &signed(&signer, tagged.digest().as_ref()));
    pull(&scene, &name, PullPolicy::IfNotPresent).await.expect("signed");
    let manifest = signed(&signer, referred.digest().as_ref());
    let referrer = json!({"mediaType": MANIFEST, "artifactType": SIGNATURE_ARTIFACT,
        "digest": manifest.digest(), "size": manifest.size()});
    registry.acts.referrers.lock().insert(referred.digest().to_string(), vec![referrer]);
    pull(&scene, &registry.name("web:referred"), PullPolicy::IfNotPresent).await.expect("signed");
    // Once it is here, its signature is, too.
    registry.asked();
    pull(&scene, &name, PullPolicy::Never).await.expect("signed");
    assert_eq!(registry.asked(), Vec::<String>::new());
    // Loaded from a file nobody has signed it.
    scene.layout("web");
    scene.load("web").expect("whole");
    let error = pull(&scene, "web:1", PullPolicy::Never).await.expect_err("refused").to_string();
    assert!(error.contains("it is not here with a signature of the policy"), "{error}");
}

#[tokio::test]
async fn a_report_that_is_attached_to_an_image_counts_for_the_policy() {
    let scene = Scene::new();
    let registry = Registry::over(&scene, "r").await;
    let policy = "rules: [{images: ['*'], vulnerabilities: {refuse: high, unscanned: refuse}}]";
    fs::write(scene.store.root().join("policy.yaml"), policy).expect("writable");
    let image = scene.image("r", &[layer_with("a", "a")]);
    registry.tag("1", &image);
    let name = registry.name("web:1");
    refused(&scene, &name, "it has no scan report").await;
    for (severity, why) in [("high", Some("it has CVE-1 (high)")), ("low", None)] {
        let found = json!({"id": "CVE-1", "ratings": [{"severity": severity}]});
        let report = json!({"bomFormat": "CycloneDX", "vulnerabilities": [found]}).to_string();
        let kind = "application/vnd.cyclonedx+json";
        let report = scene.put("r", kind.into(), report.as_bytes());
        let config = scene.put("r", MediaType::ImageConfig, b"{}");
        let manifest = json!({"schemaVersion": 2, "artifactType": kind, "config": config, "layers": [report]});
        let manifest = scene.put("r", MediaType::ImageManifest, manifest.to_string().as_bytes());
        let referrer = json!({"mediaType": MANIFEST, "artifactType": kind, "digest": manifest.digest(),
            "size": manifest.size()});
        registry.acts.referrers.lock().insert(image.digest().to_string(), vec![referrer]);
        match why {
            Some(why) => drop(refused(&scene, &name, why).await),
            None => drop(pull(&scene, &name, PullPolicy::Always).await.expect("not so bad")),
        }
    }
}

/// TLS with an authority of one's own, as in most companies.
#[tokio::test]
async fn a_private_authority_is_trusted_when_the_file_says_so() {
    let scene = Scene::new();
    let plain = Registry::over(&scene, "r").await;
    plain.tag("1", &scene.image("r", &[layer_with("a", "a")]));
    let key = rcgen::KeyPair::generate().expect("random");
    let own =
        rcgen::CertificateParams::new(["localhost".to_owned()]).and_then(|own| own.self_signed(&key)).expect("whole");
    let tls = rustls::ServerConfig::builder_with_provider(rustls::crypto::ring::default_provider().into())
        .with_safe_default_protocol_versions()
        .expect("versions")
        .with_no_client_auth()
        .with_single_cert(
            vec![own.der().clone()],
            rustls_pki_types::PrivateKeyDer::try_from(key.serialize_der()).expect("a key"),
        )
        .expect("a pair");
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let port = listener.local_addr().expect("bound").port();
    let to = plain.address;
    // What it is wrapped in makes no difference to the registry.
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
    let host = format!("localhost:{port}");
    let name = format!("{host}/web:1");
    let write = |tls: serde_json::Value| {
        let text =
            json!({"mirrors": {&*host: {"endpoint": [format!("https://{host}")]}}, "configs": {&*host: {"tls": tls}}});
        fs::write(scene.store.root().join("registries.yaml"), text.to_string()).expect("writable");
    };
    write(json!({}));
    refused(&scene, &name, "certificate").await;
    fs::write(scene.path("own.pem"), own.pem()).expect("writable");
    write(json!({"ca_file": scene.path("own.pem")}));
    pull(&scene, &name, PullPolicy::Always).await.expect("trusted");
    write(json!({"insecure_skip_verify": true}));
    pull(&scene, &name, PullPolicy::Always).await.expect("not even looked at");
    fs::write(
        scene.store.root().join("registries.yaml"),
        format!("mirrors: {{'{to}': {{endpoint: ['https://{to}']}}}}"),
    )
    .expect("writable");
    refused(&scene, &plain.name("web:1"), "it does not speak TLS").await;
    wrapper.abort();
}
