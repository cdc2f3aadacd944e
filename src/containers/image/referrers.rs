//! Fetches the signatures and scan reports that are attached to an image in its registry, for the policy to evaluate.
//!
//! ```text
//! the image's referrers, page by page ─┬─▶ cosign signatures (in bundles since version 3)
//!   or, without that API, a tag        ├─▶ scanner reports
//! the tag `sha256-<hex>.sig` ──────────┘   (cosign signatures before version 3)
//! ```
//! This module makes no policy decisions. A server error is never treated as an absent attachment. Called by `pull` and
//! `external_policy`.

use std::collections::BTreeMap;

use oci_spec::distribution::Reference;
use oci_spec::image::{Digest, ImageManifest};
use reqwest::header::LINK;
use serde::Deserialize;

use super::DOCUMENT_BYTES_MAX;
use super::access::RegistryRequest;
use super::failure::{Failure, if_any};
use super::policy::{Attached, Needs};
use super::remote::{INDEX, Remote};
use super::signature::{Bundle, SIGNED, Signature};

/// The maximum number of signatures, and of reports, to examine per image.
const ATTACHED_MAX: usize = 32;
/// The maximum number of referrer pages to read.
const PAGES_MAX: usize = 64;
/// The maximum size of a scan report.
const REPORT_BYTES_MAX: u64 = 32 << 20;

/// Before version 3, cosign stores a signature in an annotation of a layer with this media type. It is found through a
/// tag or as a referrer.
pub(super) const SIGNED_TEXT: &str = "application/vnd.dev.cosign.simplesigning.v1+json";
pub(super) const SIGNATURE: &str = "dev.cosignproject.cosign/signature";
pub(super) const SIGNATURE_ARTIFACT: &str = "application/vnd.dev.cosign.artifact.sig.v1+json";
/// The prefix of a bundle's artifact type and layer media type. A version follows it (cosign's bundle specification).
pub(super) const BUNDLE: &str = "application/vnd.dev.sigstore.bundle";
/// Optional annotations of a bundle's entry: its content kind and its predicate type.
const BUNDLE_CONTENT: &str = "dev.sigstore.bundle.content";
pub(super) const BUNDLE_PREDICATE: &str = "dev.sigstore.bundle.predicateType";
/// The artifact types and layer media types of scanner reports.
const REPORTS: [&str; 2] = ["application/vnd.cyclonedx+json", "application/sarif+json"];

/// A page of referrers. Some registries write an empty list as `null`.
#[derive(Deserialize)]
struct Page {
    manifests: Option<Vec<Referrer>>,
}

#[derive(Deserialize)]
struct Referrer {
    digest: String,
    #[serde(rename = "artifactType")]
    artifact_type: Option<String>,
    annotations: Option<BTreeMap<String, String>>,
}

impl Referrer {
    fn is_needed(&self, needs: &Needs) -> bool {
        let kind = self.artifact_type.as_deref().unwrap_or_default();
        let note = |name: &str| self.annotations.as_ref().and_then(|all| all.get(name));
        // Some cosign versions set no specific artifact type, so check the annotation too.
        let is_bundle = kind.starts_with(BUNDLE) || note(BUNDLE_CONTENT).is_some();
        let is_signature = match is_bundle {
            // Other predicates are attestations, such as build provenance.
            true => note(BUNDLE_PREDICATE).is_none_or(|predicate| predicate == SIGNED),
            false => kind == SIGNATURE_ARTIFACT,
        };
        (is_signature && !needs.signers.is_empty()) || (REPORTS.contains(&kind) && needs.gate.is_some())
    }
}

impl Remote {
    /// Fetches the attachments of these digests that the policy needs.
    pub(super) async fn attached(&self, digests: &[&Digest], needs: &Needs) -> Result<Attached, Failure> {
        let mut attached = Attached::default();
        if needs.signers.is_empty() && needs.gate.is_none() {
            return Ok(attached);
        }
        for digest in digests {
            if !needs.signers.is_empty()
                && let Some((manifest, _)) = if_any(self.manifest(&self.tagged(digest, ".sig")).await)?
            {
                self.add(&manifest, digest, &mut attached).await?;
            }
            let referrers = self.referrers(digest).await?;
            for referrer in referrers.into_iter().filter(|one| one.is_needed(needs)).take(2 * ATTACHED_MAX) {
                // The list may name a manifest that has since been deleted.
                if let Some((manifest, _)) =
                    if_any(self.manifest(&self.image.clone_with_digest(referrer.digest)).await)?
                {
                    self.add(&manifest, digest, &mut attached).await?;
                }
            }
        }
        Ok(attached)
    }

    /// Returns the fallback tag for a digest.
    fn tagged(&self, digest: &Digest, suffix: &str) -> Reference {
        let (registry, repository) = (self.image.registry().to_owned(), self.image.repository().to_owned());
        let tag = format!("{}-{}{suffix}", digest.algorithm(), digest.digest());
        Reference::with_tag(registry, repository, tag)
    }

    /// Lists the referrers of a digest (OCI distribution specification, "Listing Referrers").
    async fn referrers(&self, digest: &Digest) -> Result<Vec<Referrer>, Failure> {
        let mut next = Some(self.path("referrers", digest));
        let mut all = vec![];
        for _ in 0..PAGES_MAX {
            let Some(path) = next else { break };
            let Some((page, after)) = self.with_retries(async || self.page(&path).await).await? else {
                // Without the referrers API, clients maintain the list under a tag.
                let list = if_any(self.manifest(&self.tagged(digest, "")).await)?;
                let list = list.and_then(|(list, _)| serde_json::from_slice::<Page>(&list).ok());
                all.extend(list.and_then(|page| page.manifests).unwrap_or_default());
                break;
            };
            all.extend(page.manifests.unwrap_or_default());
            next = after;
        }
        Ok(all)
    }

    /// Fetches one page and the path of the next. Returns `None` if the registry lacks the referrers API.
    async fn page(&self, path: &str) -> Result<Option<(Page, Option<String>)>, Failure> {
        let question = RegistryRequest::get(path, INDEX);
        let answer = self.access.ask(&question).await?;
        match answer.status().as_u16() {
            200 => {}
            // Not implemented.
            501 => return Ok(None),
            401 | 403 | 408 | 429 | 500.. => return Err(self.access.failure_of(answer).await),
            _ => return Ok(None),
        }
        let mut links = answer.headers().get_all(LINK).iter().filter_map(|link| link.to_str().ok());
        // Use only the path: behind a proxy, the host in the link may be unreachable.
        let next = links.find_map(next_of).and_then(|link| answer.url().join(link).ok());
        // Appended to the registry's address, the path of `x:@other.example` would name another host.
        let next = next.filter(|url| url.path().starts_with('/'));
        let next = next.map(|url| match url.query() {
            Some(query) => format!("{}?{query}", url.path()),
            None => url.path().to_owned(),
        });
        // Some servers answer every request with an HTML page.
        let text = self.access.body(answer, DOCUMENT_BYTES_MAX).await?;
        Ok(serde_json::from_slice(&text).ok().map(|page| (page, next)))
    }

    /// Adds the signatures and reports of an artifact that is attached to the digest `to`. Other layers are ignored.
    async fn add(&self, manifest: &[u8], to: &Digest, attached: &mut Attached) -> Result<(), Failure> {
        let Ok(manifest) = serde_json::from_slice::<ImageManifest>(manifest) else { return Ok(()) };
        for layer in manifest.layers() {
            let kind = layer.media_type().to_string();
            let signature = layer.annotations().as_ref().and_then(|all| all.get(SIGNATURE));
            let more_signatures = attached.signatures.len() < ATTACHED_MAX;
            if kind == SIGNED_TEXT
                && let Some(signature) = signature
                && more_signatures
            {
                if let Ok(text) = String::from_utf8(self.document(layer, DOCUMENT_BYTES_MAX).await?) {
                    attached.signatures.push(Signature { text, signature: signature.clone(), payload: None });
                }
            } else if kind.starts_with(BUNDLE) && more_signatures {
                match Bundle::parse(&self.document(layer, DOCUMENT_BYTES_MAX).await?) {
                    Bundle::Statements(signatures) => attached.signatures.extend(signatures),
                    Bundle::OfSubject(signature) => {
                        let (subject, _) = self.manifest(&self.image.clone_with_digest(to.to_string())).await?;
                        if let Ok(text) = String::from_utf8(subject) {
                            attached.signatures.push(Signature { text, signature, payload: None });
                        }
                    }
                    Bundle::Other => {}
                }
            } else if REPORTS.contains(&kind.as_str()) && attached.reports.len() < ATTACHED_MAX {
                let report = self.document(layer, REPORT_BYTES_MAX).await?;
                attached.reports.push(String::from_utf8_lossy(&report).into_owned());
            }
        }
        Ok(())
    }
}

/// The target of `<...>; rel="next"` among the links of a header (RFC 8288).
fn next_of(links: &str) -> Option<&str> {
    links.split('<').skip(1).find_map(|link| {
        let (target, parameters) = link.split_once('>')?;
        let is_next = |one: &str| {
            let (name, value) = one.split_once('=').unwrap_or_default();
            name.trim().eq_ignore_ascii_case("rel") && value.trim_matches([' ', ',', '"']).eq_ignore_ascii_case("next")
        };
        parameters.split(';').any(is_next).then_some(target)
    })
}

#[cfg(test)]
mod tests;
