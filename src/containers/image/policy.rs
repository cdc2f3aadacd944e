//! The image policy, `policy.yaml` in the image directory. It decides which images may run on this machine. Without the
//! file, all images may run.
//!
//! ```yaml
//! rules:                                 # the first matching rule applies; an image that matches none is rejected
//!   - images: [registry.example/team/*]  # registry and repository; `*` is one component, or at the end any suffix
//!     digest: true                       # must be referenced by digest, not by a mutable tag
//!     signedBy:                          # must have a cosign signature by one of these keys
//!       - |
//!         -----BEGIN PUBLIC KEY-----
//!         ...
//!     vulnerabilities: {refuse: high}    # see `scan::gate`
//!   - images: [docker.io/library/*]
//!   - images: ["*"]
//!     refuse: ask the platform team      # the reason reported on the pod
//! ```
//! The file is read again for each image, so changes apply immediately. While it is invalid, its last valid version
//! applies; without one, no image may run. Called by `service` and `pull`.

use std::io;
use std::path::Path;

use oci_spec::distribution::Reference;
use oci_spec::image::Digest;
use phalanx_sys::files::or_last_valid;
use serde::de::{self, Unexpected};
use serde::{Deserialize, Deserializer, Serialize};

use super::ImageError;
use super::scan::gate::Gate;
use super::signature::{PublicKey, Signature};

pub(super) const FILE: &str = "policy.yaml";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct File {
    rules: Vec<Written>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Written {
    #[serde(deserialize_with = "listed")]
    images: Vec<String>,
    #[serde(default)]
    digest: bool,
    #[serde(default, deserialize_with = "listed")]
    signed_by: Vec<String>,
    vulnerabilities: Option<Gate>,
    refuse: Option<String>,
}

/// Rejects a key without a value. Treating it as an empty list would allow images that the author meant to exclude.
fn listed<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Option::deserialize(from)?.ok_or_else(|| de::Error::invalid_type(Unexpected::Unit, &"a list"))
}

#[derive(Debug)]
struct Rule {
    images: Vec<String>,
    digest: bool,
    needs: Needs,
    refuse: Option<String>,
}

/// The policy's rules, or `None` if there is no policy file.
#[derive(Debug, Default)]
pub(super) struct Policy(Option<Vec<Rule>>);

/// The requirements that an image must meet in addition to its name.
#[derive(Clone, Debug, Default)]
pub(super) struct Needs {
    pub signers: Signers,
    pub gate: Option<Gate>,
}

/// The signatures and reports that are attached to an image in its registry.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct Attached {
    pub signatures: Vec<Signature>,
    /// Scanner reports, unparsed.
    pub reports: Vec<String>,
}

/// The trusted keys, one of which must have signed the image. If empty, no signature is required.
#[derive(Clone, Debug, Default)]
pub(super) struct Signers(Vec<PublicKey>);

impl Policy {
    /// The policy that applies in a directory.
    pub(super) fn read(dir: &Path) -> Result<Self, ImageError> {
        let path = dir.join(FILE);
        let read = or_last_valid(&path, phalanx_yaml::file, |text| Self::load(&path, text));
        read.map(|(policy, _)| policy).map_err(|error| ImageError::Policy(error.into()))
    }

    fn load(path: &Path, text: io::Result<String>) -> Result<Self, ImageError> {
        match text {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => Self::parse(&path.display().to_string(), &read.map_err(ImageError::io(path))?),
        }
    }

    pub(super) fn parse(what: &str, text: &str) -> Result<Self, ImageError> {
        let wrong = |why: String| ImageError::Setting { what: what.into(), why };
        let file: File = phalanx_yaml::read(text).map_err(|error| wrong(error.to_string()))?;
        let rules = file.rules.into_iter().enumerate().map(|(at, rule)| {
            let keys = rule.signed_by.iter().enumerate();
            let keys = keys
                .map(|(key, pem)| PublicKey::parse(pem).map_err(|why| format!("rules[{at}].signedBy[{key}]: {why}")));
            let needs = Needs { signers: Signers(keys.collect::<Result<_, _>>()?), gate: rule.vulnerabilities };
            Ok(Rule { images: rule.images, digest: rule.digest, needs, refuse: rule.refuse })
        });
        rules.collect::<Result<_, _>>().map(|rules| Self(Some(rules))).map_err(wrong)
    }

    /// Finds the rule for an image and returns its further requirements.
    ///
    /// # Errors
    /// [`ImageError::Refused`] if the image may not run.
    pub(super) fn evaluate(&self, image: &Reference) -> Result<Needs, ImageError> {
        let Some(rules) = &self.0 else { return Ok(Needs::default()) };
        let name = format!("{}/{}", image.registry(), image.repository());
        let refused = |why: &str| Err(ImageError::Refused { image: image.whole(), why: why.into() });
        let Some(rule) = rules.iter().find(|rule| rule.images.iter().any(|pattern| fits(pattern, &name))) else {
            return refused(&format!("no rule of {FILE} allows {name}"));
        };
        match &rule.refuse {
            Some(why) => refused(why),
            None if rule.digest && image.digest().is_none() => refused("it must be named by its digest, `@sha256:...`"),
            None => Ok(rule.needs.clone()),
        }
    }
}

/// Returns whether the policy in an image directory keeps some images from running.
///
/// # Errors
/// The policy is unreadable or invalid.
pub fn restricts_images(dir: &Path) -> Result<bool, ImageError> {
    let path = dir.join(FILE);
    let Policy(Some(rules)) = Policy::load(&path, phalanx_yaml::file(&path))? else { return Ok(false) };
    let is_for_all = |rule: &&Rule| rule.images.iter().any(|pattern| pattern.split('/').all(|part| part == "*"));
    // A digest alone does not limit who has made an image.
    let admits = |rule: &Rule| rule.refuse.is_none() && rule.needs.signers.is_empty() && rule.needs.gate.is_none();
    Ok(!rules.iter().find(is_for_all).is_some_and(admits))
}

impl Signers {
    /// Whether no signature is required.
    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether one of the keys has signed any of an image's digests.
    pub(super) fn have_signed(&self, signatures: &[Signature], digests: &[&Digest]) -> bool {
        self.0.iter().any(|key| signatures.iter().any(|signature| key.has_signed(signature, digests)))
    }
}

/// Matches a pattern against a repository, component by component, so that `*` cannot match a different host.
fn fits(pattern: &str, name: &str) -> bool {
    let (mut parts, mut names) = (pattern.split('/').peekable(), name.split('/'));
    loop {
        match (parts.next(), names.next()) {
            (None, None) => return true,
            (Some("*"), Some(_)) if parts.peek().is_none() => return true,
            (Some(part), Some(name)) if label_matches(part, name) => {}
            _ => return false,
        }
    }
}

fn label_matches(pattern: &str, name: &str) -> bool {
    match pattern.split_once('*') {
        None => pattern == name,
        Some((begin, rest)) => name.strip_prefix(begin).is_some_and(|name| {
            let ends = name.char_indices().map(|(at, _)| at).chain([name.len()]);
            ends.into_iter().any(|at| label_matches(rest, &name[at..]))
        }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::reference;
    use crate::signature::signer::Signer;

    #[test]
    fn a_policy_that_ends_by_allowing_everything_restricts_nothing() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(!restricts_images(dir.path()).expect("no file"));
        for (last, restricts) in [("images: ['*']", false), ("images: ['*'], refuse: why", true), ("images: [b]", true)]
        {
            std::fs::write(dir.path().join(FILE), format!("rules: [{{images: [a/*]}}, {{{last}}}]")).expect("written");
            assert_eq!(restricts_images(dir.path()).expect("valid"), restricts, "{last}");
        }
    }

    #[test]
    fn the_last_valid_policy_applies_while_the_file_is_invalid() {
        let dir = tempfile::tempdir().expect("a directory");
        let allowed = |text: &str| {
            std::fs::write(dir.path().join(FILE), text).expect("written");
            let allows = |name| Policy::read(dir.path())?.evaluate(&reference(name)?);
            ["a.example/web", "b.example/web"].map(|name| allows(name).is_ok())
        };

        assert_eq!(allowed("rules: [{image: ['*']}]"), [false, false]);
        assert_eq!(allowed("rules: [{images: [a.example/*]}]"), [true, false]);
        assert_eq!(allowed("rules: [{image: ['*']}]"), [true, false]);
        assert!(restricts_images(dir.path()).is_err());
    }

    #[test]
    fn wildcard_matches_a_segment_or_suffix_but_never_another_host() {
        for (pattern, name, expected) in [
            ("*", "docker.io/library/web", true),
            ("docker.io/*", "docker.io/library/web", true),
            ("docker.io/*", "docker.io.evil.example/web", false),
            ("docker.io", "docker.io/web", false),
            ("*.example/web", "r.example/web", true),
            ("*.example/web", "r.evil/x.example/web", false),
            ("r.example/*/web", "r.example/a/web", true),
            ("r.example/*/web", "r.example/a/b/web", false),
            ("r.example/web", "r.example/web2", false),
            ("r.example/web-*-x", "r.example/web-1-2-x", true),
            ("r.example/web-*", "r.example/web", false),
        ] {
            assert_eq!(fits(pattern, name), expected, "{pattern} {name}");
        }
    }

    #[test]
    fn first_matching_rule_wins_and_denial_has_a_reason() {
        let key = Signer::ed25519().pem().replace('\n', "\n        ");
        let text = format!(
            "
rules:
  - images: [r.example/team/*]
    digest: true
    signedBy:
      - |
        {key}
  - images: [docker.io/library/*]
  - images: ['r.example/*']
    refuse: ask the platform team
"
        );
        let policy = Policy::parse("policy.yaml", &text).expect("whole");
        let evaluate = |name: &str| policy.evaluate(&reference(name).expect("a name"));
        assert!(evaluate("web").expect("allowed").signers.is_empty());
        let digest = format!("sha256:{}", "0".repeat(64));
        assert_eq!(evaluate(&format!("r.example/team/web@{digest}")).expect("allowed").signers.0.len(), 1);
        for (name, why) in [
            ("r.example/team/web:1", "r.example/team/web:1: it must be named by its digest"),
            ("r.example/web", "ask the platform team"),
            ("other.example/web", "no rule of policy.yaml allows other.example/web"),
        ] {
            let error = evaluate(name).expect_err("refused").to_string();
            assert!(error.contains(why) && !error.contains('\n'), "{error}");
        }
        assert!(Policy::default().evaluate(&reference("any.example/x").expect("a name")).is_ok());
    }

    #[test]
    fn invalid_policy_denies_everything() {
        for text in [
            "",
            "rules: [{images: ['*'], signedby: []}]",
            "rules: [{images: ['*'], signedBy: [x]}]",
            "rules: [{images: ['*'], signedBy: ~}]",
            "rules: [{images: ~, refuse: never}, {images: ['*']}]",
            "allow: all",
        ] {
            let error = Policy::parse("policy.yaml", text).expect_err("refused").to_string();
            assert!(error.starts_with("policy.yaml: ") && !error.contains('\n'), "{error}");
        }
        let bad_key = "rules: [{images: [a]}, {images: ['*'], signedBy: [x]}]";
        let error = Policy::parse("policy.yaml", bad_key).expect_err("refused").to_string();
        assert!(error.starts_with("policy.yaml: rules[1].signedBy[0]: a key must be"), "{error}");
        let left_out = "rules: [{images: ['*'], vulnerabilities: {refuse: ~, warn: ~}, refuse: ~}]";
        let policy = Policy::parse("policy.yaml", left_out).expect("as without these names");
        assert!(policy.evaluate(&reference("web").expect("a name")).is_ok());
    }
}
