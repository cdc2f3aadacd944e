//! Applies the node's image policy for a runtime that pulls and stores images itself.
//!
//! ```text
//! resolve the name ──▶ fetch signatures and reports by digest ──▶ the one digest that the runtime may pull and run
//! ```
//! The results are cached in `vetted/` in the image directory, so that an unavailable registry does not block pods.
//! They are evaluated again on every use, because the policy or the reports may have changed. If the policy requires
//! more than a name, an image is never allowed by name alone. Called by `containerd`.
use std::fs;
use std::io;
use std::path::PathBuf;
use std::time::SystemTime;

use jiff::Timestamp;
use oci_spec::image::Digest;
use serde::{Deserialize, Serialize};
use tokio::runtime::Handle;

use super::policy::{Attached, Needs, Policy};
use super::pull::{anywhere, check};
use super::scan::gate::Verdict;
use super::service::blocking;
use super::{ImageError, ImageService, ImageStore, PullPolicy, PullRequest, digest_of, full_name, reference};

/// The maximum number of cached images. The oldest is evicted to make room for a new one.
const VETTED_MAX: usize = 1_000;

/// The policy's decision for an allowed image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vetted {
    /// The only digest that may run. `None` allows any image with this name.
    pub digest: Option<Digest>,
    /// A policy warning to report as an event. The image may still run.
    pub warning: Option<String>,
}

/// The cached facts about an image.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// The full name.
    name: String,
    digest: Digest,
    indexes: Vec<Digest>,
    attached: Attached,
}

impl Record {
    /// Evaluates the policy. Returns `None` if a required signature is missing.
    fn evaluate(&self, store: &ImageStore, needs: &Needs) -> Result<Option<Vetted>, ImageError> {
        let digests: Vec<&Digest> = self.indexes.iter().chain([&self.digest]).collect();
        if !needs.signers.is_empty() && !needs.signers.have_signed(&self.attached.signatures, &digests) {
            return Ok(None);
        }
        let verdict = needs.gate.as_ref().map(|gate| {
            let reports = &self.attached.reports;
            gate.check(store.root(), &digests, reports, Timestamp::now())
        });
        let warning = match verdict.transpose()? {
            Some(Verdict::Closed(why)) => return Err(ImageError::Refused { image: self.name.clone(), why }),
            Some(Verdict::Warned(why)) => Some(why),
            Some(Verdict::Open) | None => None,
        };
        Ok(Some(Vetted { digest: Some(self.digest.clone()), warning }))
    }

    fn file(store: &ImageStore, name: &str) -> Result<PathBuf, ImageError> {
        Ok(store.root().join("vetted").join(digest_of(name.as_bytes())?.digest()))
    }

    fn read(store: &ImageStore, name: &str) -> Result<Option<Self>, ImageError> {
        let path = Self::file(store, name)?;
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            // Treat a corrupt record as missing.
            read => Ok(serde_json::from_slice(&read.map_err(ImageError::io(&path))?).ok()),
        }
    }

    fn keep(&self, store: &ImageStore) -> Result<(), ImageError> {
        let path = Self::file(store, &self.name)?;
        let dir = path.parent().unwrap_or(&path);
        fs::create_dir_all(dir).map_err(ImageError::io(dir))?;
        let text = serde_json::to_vec(self).map_err(|error| ImageError::damaged(path.display(), error))?;
        let _locked = store.lock()?;
        store.replace(&path, &text)?;
        let written = |entry: &fs::DirEntry| entry.metadata().and_then(|of| of.modified()).unwrap_or(SystemTime::now());
        let mut all: Vec<_> = fs::read_dir(dir).map_err(ImageError::io(dir))?.flatten().collect();
        all.sort_by_key(written);
        for entry in all.iter().rev().skip(VETTED_MAX) {
            let _ = fs::remove_file(entry.path());
        }
        Ok(())
    }
}

impl ImageService {
    /// Applies the policy to an image that another runtime will run. `kept` is the digest that this runtime currently
    /// has under the name.
    ///
    /// # Errors
    /// See [`ImageError::reason`].
    pub async fn vet(&self, request: &PullRequest, kept: Option<Digest>) -> Result<Vetted, ImageError> {
        let (name, store) = (full_name(&request.image)?, self.store().clone());
        let (root, named) = (store.root().to_owned(), reference(&name)?);
        let needs = blocking(move || Policy::read(&root)?.evaluate(&named)).await?;
        if needs.signers.is_empty() && needs.gate.is_none() {
            return Ok(Vetted::default());
        }
        if request.policy != PullPolicy::Always {
            let (store, name, needs) = (store.clone(), name.clone(), needs.clone());
            let known = blocking(move || {
                let unknown =
                    |digest| Record { name: name.clone(), digest, indexes: vec![], attached: Attached::default() };
                let record = Record::read(&store, &name)?.or_else(|| kept.map(unknown));
                record.map_or(Ok(None), |record| record.evaluate(&store, &needs))
            });
            if let Some(vetted) = known.await? {
                return Ok(vetted);
            }
        }
        if request.policy == PullPolicy::Never {
            return Err(match needs.signers.is_empty() {
                true => ImageError::NeverPulled(name),
                false => unsigned(&name, "no signature by a trusted key is known for it, and its pull policy is Never"),
            });
        }
        let (credentials, runtime) = (request.credentials.clone(), Handle::current());
        // Use a dedicated thread, because the futures that query a registry are not `Send`.
        let vetted = blocking(move || {
            let record = runtime.block_on(anywhere(&store, &name, &credentials, async |remote| {
                let (image, _) = remote.describe(&name).await?;
                let attached = check(&remote, &image, &name, &needs).await?;
                Ok(Record { name: name.clone(), digest: image.digest, indexes: image.indexes, attached })
            }))?;
            record.keep(&store)?;
            record.evaluate(&store, &needs)?.ok_or_else(|| unsigned(&name, "it has no signature by a trusted key"))
        });
        vetted.await
    }
}

fn unsigned(name: &str, why: &str) -> ImageError {
    ImageError::Unsigned { image: name.to_owned(), why: why.to_owned() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::fixture::{Fixture, digest};

    #[tokio::test]
    async fn containerd_may_run_only_images_verified_for_its_digest() {
        let fixture = Fixture::new();
        let service = fixture.service();
        let kept = digest(b"an index that containerd has");
        let never = PullRequest { image: "web:1".into(), policy: PullPolicy::Never, ..PullRequest::default() };
        let vet =
            async |kept: Option<&Digest>| service.vet(&never, kept.cloned()).await.map_err(|error| error.to_string());
        assert_eq!(vet(None).await, Ok(Vetted::default()), "there is no policy");
        let policy =
            "rules: [{images: ['docker.io/*'], vulnerabilities: {refuse: high, warn: low, unscanned: refuse}}]";
        fs::write(fixture.store.root().join("policy.yaml"), policy).expect("writable");
        assert!(vet(None).await.is_err_and(|why| why.contains("its pull policy is Never")));
        assert!(vet(Some(&kept)).await.is_err_and(|why| why.contains("it has no scan report")));
        for (severity, expected) in [("low", Ok("it has CVE-1 (low)")), ("high", Err("it has CVE-1 (high)"))] {
            let found = json!({"id": "CVE-1", "ratings": [{"severity": severity}]});
            let report = json!({"bomFormat": "CycloneDX", "vulnerabilities": [found]}).to_string();
            fixture.store.save_report(&kept, report.as_bytes()).expect("writable");
            match expected {
                Ok(warning) => {
                    let vetted = Vetted { digest: Some(kept.clone()), warning: Some(warning.to_owned()) };
                    assert_eq!(vet(Some(&kept)).await, Ok(vetted));
                }
                Err(why) => assert!(vet(Some(&kept)).await.is_err_and(|error_text| error_text.contains(why))),
            }
        }
    }
}
