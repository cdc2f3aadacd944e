//! Signatures are found wherever cosign and registries put them.

use std::sync::atomic::Ordering;

use oci_spec::image::{Descriptor, MediaType};
use serde_json::{Value, json};

use super::*;
use crate::PullPolicy;
use crate::fixture::{Fixture, layer_with};
use crate::mock::{MANIFEST, Registry, pull, refused, wants_signature_of};
use crate::signature::signer::Signer;

/// Stores a bundle for an image in the registry and returns its referrer entry.
fn attach(fixture: &Fixture, signer: &Signer, image: &Descriptor, predicate: &str) -> Value {
    let mut entry = attach_bundle(fixture, &signer.bundle(image.digest(), predicate), image);
    entry["annotations"] = json!({BUNDLE_CONTENT: "dsse-envelope", BUNDLE_PREDICATE: predicate});
    entry
}

fn attach_bundle(fixture: &Fixture, bundle: &str, image: &Descriptor) -> Value {
    let kind = "application/vnd.dev.sigstore.bundle.v0.3+json";
    let bundle = fixture.put("r", kind.into(), bundle.as_bytes());
    let config = fixture.put("r", "application/vnd.oci.empty.v1+json".into(), b"{}");
    let manifest = json!({"schemaVersion": 2, "mediaType": MANIFEST, "artifactType": kind,
        "config": config, "layers": [bundle], "subject": image});
    let manifest = fixture.put("r", MediaType::ImageManifest, manifest.to_string().as_bytes());
    json!({"mediaType": MANIFEST, "artifactType": kind, "digest": manifest.digest(),
        "size": manifest.size(), "annotations": {BUNDLE_CONTENT: "message-signature"}})
}

#[tokio::test]
async fn signature_bundle_is_found_with_and_without_pagination() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let signer = Signer::p256();
    wants_signature_of(&fixture, &signer);
    let images = ["a", "b", "c"].map(|name| fixture.image("r", &[layer_with(name, name)]));
    let names = ["a", "b", "c"].map(|tag| registry.name(&format!("web:{tag}")));
    for (tag, image) in ["a", "b", "c"].iter().zip(&images) {
        registry.tag(tag, image);
    }
    let built = |image| attach(&fixture, &signer, image, "https://slsa.dev/provenance/v1");
    let list = |image: &Descriptor, all: Vec<Value>| {
        registry.behavior.referrers.lock().insert(image.digest().to_string(), all)
    };
    list(&images[0], vec![built(&images[0])]);
    refused(&fixture, &names[0], "it has no signature").await;
    list(&images[0], vec![attach(&fixture, &Signer::p256(), &images[0], SIGNED)]);
    refused(&fixture, &names[0], "none of its 1 signatures is by a trusted key").await;
    let signed = attach(&fixture, &signer, &images[0], SIGNED);
    // One is of another kind, one has been deleted.
    let gone = json!({"digest": crate::fixture::digest(b"gone"), "artifactType": SIGNATURE_ARTIFACT});
    list(&images[0], vec![built(&images[0]), json!({"digest": "?", "artifactType": "text/plain"}), gone, signed]);
    pull(&fixture, &names[0], PullPolicy::Always).await.expect("signed on the last page");
    pull(&fixture, &names[0], PullPolicy::Never).await.expect("the signature is kept");
    // As some versions of cosign list it.
    let mut signed = attach(&fixture, &signer, &images[1], SIGNED);
    signed["artifactType"] = "application/vnd.oci.empty.v1+json".into();
    list(&images[1], vec![signed]);
    pull(&fixture, &names[1], PullPolicy::Always).await.expect("the annotation tells");
    registry.behavior.without_referrers.store(true, Ordering::Relaxed);
    refused(&fixture, &names[2], "it has no signature").await;
    let index = json!({"schemaVersion": 2, "manifests": [attach(&fixture, &signer, &images[2], SIGNED)]});
    let index = fixture.put("r", MediaType::ImageIndex, index.to_string().as_bytes());
    registry.tag(&images[2].digest().to_string().replace(':', "-"), &index);
    pull(&fixture, &names[2], PullPolicy::Always).await.expect("the tag has the list");
}

#[tokio::test]
async fn bundle_signing_the_manifest_covers_image_and_index() {
    let fixture = Fixture::new();
    let registry = Registry::over(&fixture, "r").await;
    let signer = Signer::p256();
    wants_signature_of(&fixture, &signer);
    let image = fixture.image("r", &[layer_with("a", "a")]);
    let index = json!({"schemaVersion": 2, "manifests": [image]}).to_string();
    let index = fixture.put("r", MediaType::ImageIndex, index.as_bytes());
    let name = registry.name("web:1");
    for of in [&image, &index] {
        registry.tag("1", of);
        let manifest = std::fs::read(fixture.blob("r", of.digest())).expect("there");
        for (by, why) in [(&Signer::p256(), Some("none of its 1 signatures is by a trusted key")), (&signer, None)] {
            let entry = attach_bundle(&fixture, &by.bundle_of_subject(&manifest), of);
            *registry.behavior.referrers.lock() = [(of.digest().to_string(), vec![entry])].into();
            match why {
                Some(why) => drop(refused(&fixture, &name, why).await),
                None => drop(pull(&fixture, &name, PullPolicy::Always).await.expect("signed")),
            }
        }
        pull(&fixture, &name, PullPolicy::Never).await.expect("the signature is kept");
    }
}

#[test]
fn next_page_comes_from_the_rel_next_link() {
    for (links, next) in [
        (r#"</v2/a/referrers/x?n=1>; rel="next""#, Some("/v2/a/referrers/x?n=1")),
        (r#"<https://r.example/x>; rel=next"#, Some("https://r.example/x")),
        (r#"</first>; rel="first", </next>; title="a"; REL="next""#, Some("/next")),
        (r#"</first>; rel="prev""#, None),
        ("", None),
        ("<", None),
    ] {
        assert_eq!(next_of(links), next, "{links}");
    }
}
