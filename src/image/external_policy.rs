//! Which image the policy of this machine lets a runtime start that fetches and keeps images itself.
//!
//! ```text
//! what a name stands for ──▶ signatures and reports, by digest ──▶ the one digest that may run, to be fetched and started
//! ```
//! What was found is kept in `vetted/` of the directory of images, so that a registry that is away holds up nobody. It is judged anew each time:
//! the policy may have changed, or the reports. Must never let a mere name through where the policy wants more. Called by `containerd`.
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

/// Images that are remembered; the first is forgotten for a new one.
const VETTED_MAX: usize = 1_000;

/// What may run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Vetted {
    /// This and no other. `None`: whatever has the name.
    pub digest: Option<Digest>,
    /// What the policy has to say of it, although it may run: for an event.
    pub warning: Option<String>,
}

/// What is known of an image.
#[derive(Debug, Serialize, Deserialize)]
struct Record {
    /// Full.
    name: String,
    digest: Digest,
    indexes: Vec<Digest>,
    attached: Attached,
}

impl Record {
    /// `None`: nobody has signed it who must have.
    fn judge(&self, store: &ImageStore, needs: &Needs) -> Result<Option<Vetted>, ImageError> {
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
            // A damaged one is as good as none.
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
    /// Judges an image that somebody else would run. `kept`: what he has by its name now.
    ///
    /// # Errors
    /// See [`ImageError::reason`].
    pub async fn vet(&self, request: &PullRequest, kept: Option<Digest>) -> Result<Vetted, ImageError> {
        let (name, store) = (full_name(&request.image)?, self.store().clone());
        let (root, named) = (store.root().to_owned(), reference(&name)?);
        let needs = blocking(move || Policy::read(&root)?.judge(&named)).await?;
        if needs.signers.is_empty() && needs.gate.is_none() {
            return Ok(Vetted::default());
        }
        if request.policy != PullPolicy::Always {
            let (store, name, needs) = (store.clone(), name.clone(), needs.clone());
            let known = blocking(move || {
                let unknown =
                    |digest| Record { name: name.clone(), digest, indexes: vec![], attached: Attached::default() };
                let record = Record::read(&store, &name)?.or_else(|| kept.map(unknown));
                record.map_or(Ok(None), |record| record.judge(&store, &needs))
            });
            if let Some(vetted) = known.await? {
                return Ok(vetted);
            }
        }
        if request.policy == PullPolicy::Never {
            return Err(match needs.signers.is_empty() {
                true => ImageError::NeverPulled(name),
                false => {
                    unsigned(&name, "it is not known to have a signature of the policy, and its pull policy is Never")
                }
            });
        }
        let (credentials, runtime) = (request.credentials.clone(), Handle::current());
        // On a thread of its own: what asks a registry stays on the thread that it began on.
        let vetted = blocking(move || {
            let record = runtime.block_on(anywhere(&store, &name, &credentials, async |remote| {
                let (image, _) = remote.describe(&name).await?;
                let attached = check(&remote, &image, &name, &needs).await?;
                Ok(Record { name: name.clone(), digest: image.digest, indexes: image.indexes, attached })
            }))?;
            record.keep(&store)?;
            record.judge(&store, &needs)?.ok_or_else(|| unsigned(&name, "it has no signature of the policy"))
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
    use crate::fixture::{Scene, digest};

    #[tokio::test]
    async fn containerd_may_run_what_is_known_to_be_good_under_the_digest_that_it_has() {
        let scene = Scene::new();
        let service = scene.service();
        let kept = digest(b"an index that containerd has");
        let never = PullRequest { image: "web:1".into(), policy: PullPolicy::Never, ..PullRequest::default() };
        let vet =
            async |kept: Option<&Digest>| service.vet(&never, kept.cloned()).await.map_err(|error| error.to_string());
        assert_eq!(vet(None).await, Ok(Vetted::default()), "there is no policy");
        let policy =
            "rules: [{images: ['docker.io/*'], vulnerabilities: {refuse: high, warn: low, unscanned: refuse}}]";
        fs::write(scene.store.root().join("policy.yaml"), policy).expect("writable");
        assert!(vet(None).await.is_err_and(|why| why.contains("its pull policy is Never")));
        assert!(vet(Some(&kept)).await.is_err_and(|why| why.contains("it has no scan report")));
        for (severity, expected) in [("low", Ok("it has CVE-1 (low)")), ("high", Err("it has CVE-1 (high)"))] {
            let found = json!({"id": "CVE-1", "ratings": [{"severity": severity}]});
            let report = json!({"bomFormat": "CycloneDX", "vulnerabilities": [found]}).to_string();
            scene.store.save_report(&kept, report.as_bytes()).expect("writable");
            match expected {
                Ok(warning) => {
                    let vetted = Vetted { digest: Some(kept.clone()), warning: Some(warning.to_owned()) };
                    assert_eq!(vet(Some(&kept)).await, Ok(vetted));
                }
                Err(why) => assert!(vet(Some(&kept)).await.is_err_and(|said| said.contains(why))),
            }
        }
    }
}
