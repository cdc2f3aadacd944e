//! The vulnerability gate: the part of `policy.yaml` that decides from scan reports whether an image may run.
//!
//! ```yaml
//!     vulnerabilities:
//!       refuse: high        # this severity or worse; `unknown` means any, including unrated ones
//!       afterDays: 30       # only if published at least this long ago; one without a date counts as old
//!       warn: medium
//!       unscanned: refuse   # for an image without a report; the default is `allow`
//! ```
//! Reports are files in `reports/` in the image directory, named after the digest of the image or its index:
//! `sha256-<hex>.json`. Further reports may have any text before `.json`. `phalanx image scan --save` writes such a
//! file, and other scanners can add theirs. Reports attached to the image in its registry count too. They can add
//! findings but never remove any. The only I/O is reading files. Called by `service`.

use std::fs;
use std::io;
use std::path::Path;

use jiff::{SignedDuration, Timestamp};
use oci_spec::image::Digest;
use serde::Deserialize;

use super::report::{Report, parse};
use super::{Finding, Severity};
use crate::ImageError;

/// The directory of reports, relative to the image directory.
pub const REPORTS: &str = "reports";

/// The `vulnerabilities` section of a policy rule.
#[derive(Clone, Debug, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
pub(crate) struct Gate {
    refuse: Option<Severity>,
    #[serde(default)]
    after_days: u32,
    warn: Option<Severity>,
    #[serde(default)]
    unscanned: Unscanned,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Unscanned {
    #[default]
    Allow,
    Refuse,
}

/// The gate's decision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    Open,
    /// The image is allowed with a warning.
    Warned(String),
    /// The image is rejected for this reason.
    Closed(String),
}

impl Gate {
    /// Evaluates the findings. `None` means that the image has not been scanned.
    fn evaluate(&self, findings: Option<&[Finding]>, now: Timestamp) -> Verdict {
        let Some(findings) = findings else {
            return match self.unscanned {
                Unscanned::Allow => Verdict::Open,
                Unscanned::Refuse => {
                    Verdict::Closed("it has no scan report: `phalanx image scan --save` creates one".into())
                }
            };
        };
        let age = SignedDuration::from_hours(24 * i64::from(self.after_days));
        let is_old = |finding: &Finding| finding.published.is_none_or(|published| now.duration_since(published) >= age);
        let worse = |limit: Option<Severity>| -> Vec<&Finding> {
            findings.iter().filter(|finding| limit.is_some_and(|limit| finding.severity >= limit)).collect()
        };
        let summarize = |all: &[&Finding]| {
            let worst = all.iter().max_by_key(|finding| finding.severity)?;
            let package = if worst.package.is_empty() { String::new() } else { format!(" in {}", worst.package) };
            let fixed = worst.fixed.as_ref().map_or(String::new(), |fixed| format!(", fixed in {fixed}"));
            let (id, severity, more) = (&worst.id, worst.severity, all.len() - 1);
            let more = if more == 0 { String::new() } else { format!(", and {more} more") };
            Some(format!("it has {id} ({severity}){package}{fixed}{more}"))
        };
        let mut refused = worse(self.refuse);
        refused.retain(|finding| is_old(finding));
        match (summarize(&refused), summarize(&worse(self.warn))) {
            (Some(why), _) => Verdict::Closed(why),
            (None, Some(why)) => Verdict::Warned(why),
            (None, None) => Verdict::Open,
        }
    }

    /// Evaluates an image against its local and attached reports.
    pub(crate) fn check(
        &self,
        root: &Path,
        digests: &[&Digest],
        attached: &[String],
        now: Timestamp,
    ) -> Result<Verdict, ImageError> {
        let mut findings = reports(root, digests)?;
        for report in attached {
            match parse(report.as_bytes()).map_err(|why| ImageError::damaged("a report attached to the image", why))? {
                Report::Findings(more) => findings.get_or_insert_default().extend(more),
                Report::Packages(_) => {}
            }
        }
        Ok(self.evaluate(findings.as_deref(), now))
    }
}

/// Returns the findings of all local reports for an image, or `None` if it has no vulnerability report.
fn reports(root: &Path, digests: &[&Digest]) -> Result<Option<Vec<Finding>>, ImageError> {
    let dir = root.join(REPORTS);
    let entries = match fs::read_dir(&dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        entries => entries.map_err(ImageError::io(&dir))?,
    };
    let mut found: Option<Vec<Finding>> = None;
    for entry in entries {
        let entry = entry.map_err(ImageError::io(&dir))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        if !digests.iter().any(|digest| name.starts_with(&format!("sha256-{}", digest.digest()))) {
            continue;
        }
        let path = entry.path();
        let text = fs::read(&path).map_err(ImageError::io(&path))?;
        match parse(&text).map_err(|why| ImageError::damaged(path.display(), why))? {
            Report::Findings(findings) => found.get_or_insert_default().extend(findings),
            // A package list has not been checked against a database.
            Report::Packages(_) => {}
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::digest_of;

    fn gate(text: &str) -> Gate {
        phalanx_yaml::read(text).expect("a gate")
    }

    fn finding(id: &str, severity: Severity, day: Option<i64>) -> Finding {
        let published = day.map(|day| Timestamp::from_second(day * 86_400).expect("a time"));
        Finding { id: id.into(), severity, package: "ssl 1".into(), fixed: None, published, summary: String::new() }
    }

    #[test]
    fn old_severe_vulnerability_blocks_the_image_with_a_reason() {
        let now = Timestamp::from_second(100 * 86_400).expect("a time");
        let gate = gate("{refuse: high, afterDays: 30, warn: medium}");
        let evaluate = |findings: &[Finding]| gate.evaluate(Some(findings), now);
        assert_eq!(evaluate(&[]), Verdict::Open);
        assert_eq!(evaluate(&[finding("a", Severity::Low, Some(0))]), Verdict::Open);
        let fresh = finding("b", Severity::Critical, Some(71));
        assert_eq!(evaluate(std::slice::from_ref(&fresh)), Verdict::Warned("it has b (critical) in ssl 1".into()));
        let old = [fresh, finding("c", Severity::High, Some(70)), finding("d", Severity::High, None)];
        let Verdict::Closed(why) = evaluate(&old) else { panic!("open") };
        assert!(why.contains("(high) in ssl 1, and 1 more"), "{why}");
        assert_eq!(gate.evaluate(None, now), Verdict::Open);
    }

    #[test]
    fn unrated_vulnerability_blocks_only_at_threshold_unknown() {
        let evaluate = |text: &str, severity: Severity| {
            gate(text).evaluate(Some(&[finding("a", severity, None)]), Timestamp::UNIX_EPOCH)
        };
        let closed = |severity: &str| Verdict::Closed(format!("it has a ({severity}) in ssl 1"));
        assert_eq!(evaluate("{refuse: unknown}", Severity::Unknown), closed("unknown"));
        assert_eq!(evaluate("{refuse: unknown}", Severity::Low), closed("low"));
        assert_eq!(evaluate("{refuse: low}", Severity::Unknown), Verdict::Open);
        let warned = Verdict::Warned("it has a (unknown) in ssl 1".into());
        assert_eq!(evaluate("{refuse: low, warn: unknown}", Severity::Unknown), warned);
    }

    #[test]
    fn unscanned_image_may_be_rejected() {
        let dir = tempfile::tempdir().expect("a directory");
        let gate = gate("{refuse: low, unscanned: refuse}");
        let (digest, other) = (digest_of(b"image").expect("SHA-256"), digest_of(b"other").expect("SHA-256"));
        let check = || gate.check(dir.path(), &[&other, &digest], &[], Timestamp::UNIX_EPOCH);
        let closed = |verdict| matches!(verdict, Ok(Verdict::Closed(why)) if why.contains("no scan report"));
        assert!(closed(check()));
        fs::create_dir(dir.path().join(REPORTS)).expect("writable");
        let write = |text: &str| {
            let name = format!("sha256-{}.trivy.json", digest.digest());
            fs::write(dir.path().join(REPORTS).join(name), text).expect("writable");
        };
        write(r#"{"bomFormat": "CycloneDX", "components": []}"#);
        assert!(closed(check()), "a list of packages is no scan");
        write(r#"{"bomFormat": "CycloneDX", "vulnerabilities": []}"#);
        assert_eq!(check().expect("readable"), Verdict::Open);
        write(r#"{"bomFormat": "CycloneDX", "vulnerabilities": [{"id": "CVE-1", "ratings": [{"severity": "low"}]}]}"#);
        assert_eq!(check().expect("readable"), Verdict::Closed("it has CVE-1 (low)".into()));
        write("{");
        assert!(check().is_err());
    }
}
