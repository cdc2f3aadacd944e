//! Finds the known vulnerabilities of packages in a directory of OSV records (<https://ossf.github.io/osv-schema/>).
//! The directory has one JSON file per vulnerability, at any depth, as `gs://osv-vulnerabilities` publishes them for
//! each ecosystem.
//!
//! An unreadable record is an error, because skipping it would hide a vulnerability. Called by the `phalanx image`
//! command.

use std::cmp::Ordering;
use std::collections::HashMap;
use std::fs;
use std::path::Path;

use jiff::Timestamp;
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use super::versions::compare;
use super::{Finding, Kind, Package, Severity, cvss};
use crate::ImageError;

/// An OSV record. Lists and strings may be missing or `null`.
#[derive(Deserialize)]
struct Record {
    id: String,
    #[serde(default, deserialize_with = "or_none")]
    summary: String,
    #[serde(default, deserialize_with = "or_none")]
    details: String,
    #[serde(default, deserialize_with = "or_none")]
    aliases: Vec<String>,
    /// The upstream vulnerabilities. Distributions list the CVEs that they fixed here.
    #[serde(default, deserialize_with = "or_none")]
    upstream: Vec<String>,
    /// AlmaLinux lists the fixed CVEs here. Other databases list vulnerabilities that are merely similar.
    #[serde(default, deserialize_with = "or_none")]
    related: Vec<Value>,
    published: Option<String>,
    withdrawn: Option<String>,
    #[serde(default, deserialize_with = "or_none")]
    severity: Vec<Score>,
    #[serde(default, deserialize_with = "or_none")]
    affected: Vec<Affected>,
    #[serde(default)]
    database_specific: Value,
}

/// A CVSS vector, or a distribution's own rating such as Ubuntu's priority.
#[derive(Deserialize)]
struct Score {
    #[serde(default, deserialize_with = "or_none")]
    score: String,
}

#[derive(Deserialize)]
struct Affected {
    package: Option<Named>,
    #[serde(default, deserialize_with = "or_none")]
    ranges: Vec<Range>,
    #[serde(default, deserialize_with = "or_none")]
    versions: Vec<String>,
    #[serde(default, deserialize_with = "or_none")]
    severity: Vec<Score>,
    #[serde(default)]
    ecosystem_specific: Value,
    #[serde(default)]
    database_specific: Value,
}

#[derive(Deserialize)]
struct Named {
    ecosystem: String,
    name: String,
}

#[derive(Deserialize)]
struct Range {
    #[serde(default, deserialize_with = "or_none")]
    r#type: String,
    #[serde(default, deserialize_with = "or_none")]
    events: Vec<Change>,
}

/// An event of a version range. Usually exactly one field is set.
#[derive(Deserialize)]
struct Change {
    introduced: Option<String>,
    fixed: Option<String>,
    last_affected: Option<String>,
    limit: Option<String>,
}

enum Event<'a> {
    Introduced(&'a str),
    Fixed(&'a str),
    LastAffected(&'a str),
}

/// The database-specific severity fields of GitHub, Debian, Ubuntu and RustSec. They hold a word or a vector.
const SPECIFIC: [&str; 5] = ["severity", "urgency", "ubuntu_priority", "priority", "cvss"];
/// The ID prefix of OpenSSF's malicious package reports, which have no rating.
const MALICIOUS: &str = "MAL-";
/// The apk distributions whose records name binary packages as well as source packages.
const BY_PACKAGE: [&str; 3] = ["Chainguard", "MinimOS", "Wolfi"];
/// Red Hat's ratings. Red Hat, AlmaLinux and Rocky Linux start an advisory's summary with one: `Important: openssl
/// security update`.
const RATINGS: [&str; 4] = ["Critical", "Important", "Moderate", "Low"];

fn or_none<'de, D: Deserializer<'de>, T: Default + Deserialize<'de>>(from: D) -> Result<T, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_default())
}

/// Returns the known vulnerabilities of these packages, most severe first.
///
/// # Errors
/// [`ImageError::Io`], [`ImageError::Damaged`] if a file is not an OSV record, or [`ImageError::Setting`] if there are
/// no records.
pub fn findings(database: &Path, packages: &[Package]) -> Result<Vec<Finding>, ImageError> {
    let mut by_name: HashMap<&str, Vec<&Package>> = HashMap::new();
    for package in packages {
        by_name.entry(&package.source.0).or_default().push(package);
        // Some distributions track vulnerabilities by binary package.
        let is_counted = package.kind == Kind::Rpm || BY_PACKAGE.contains(&&*package.ecosystem);
        if is_counted && package.name != package.source.0 {
            by_name.entry(&package.name).or_default().push(package);
        }
    }
    let (mut dirs, mut records, mut found) = (vec![database.to_owned()], 0, vec![]);
    let mut rated: HashMap<String, Severity> = HashMap::new();
    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(&dir).map_err(ImageError::io(&dir))? {
            let path = entry.map_err(ImageError::io(&dir))?.path();
            if path.is_dir() {
                dirs.push(path);
            } else if path.extension().is_some_and(|extension| extension == "json") {
                let text = fs::read(&path).map_err(ImageError::io(&path))?;
                let record: Record = serde_json::from_slice(&text)
                    .map_err(|e| ImageError::damaged(path.display(), format!("{e} (is it OSV?)")))?;
                records += 1;
                if record.is_withdrawn() {
                    continue;
                }
                record.find(&by_name, &mut found);
                // An advisory for several CVEs does not state which of them has its severity.
                if let [cve] = &record.cves()[..] {
                    let worst = record.affected.iter().map(|affected| record.severity(affected)).max();
                    let known = rated.entry(cve.clone()).or_default();
                    *known = worst.unwrap_or_default().max(*known);
                }
            }
        }
    }
    if records == 0 {
        let why =
            "it contains no vulnerabilities: unpack the `all.zip` of each ecosystem from osv-vulnerabilities there";
        return Err(ImageError::Setting { what: database.display().to_string(), why: why.into() });
    }
    // Some advisories, such as SUSE's, have no severity. Take it from other records for the same CVEs.
    let rating = |(mut finding, cves): (Finding, Vec<String>)| {
        if finding.severity == Severity::Unknown {
            finding.severity = cves.iter().filter_map(|cve| rated.get(cve)).max().copied().unwrap_or_default();
        }
        finding
    };
    let mut findings: Vec<Finding> = found.into_iter().map(rating).collect();
    findings.sort_by(|a, b| b.severity.cmp(&a.severity).then_with(|| (&a.package, &a.id).cmp(&(&b.package, &b.id))));
    findings.dedup();
    Ok(findings)
}

impl Record {
    fn is_withdrawn(&self) -> bool {
        // Some databases write the zero time instead of omitting the field.
        let at: Option<Timestamp> = self.withdrawn.as_ref().and_then(|at| at.parse().ok());
        at.is_some_and(|at| at > Timestamp::UNIX_EPOCH)
    }

    /// Returns the CVEs that this record covers.
    fn cves(&self) -> Vec<String> {
        let is_cve = |id: &&str| id.starts_with("CVE-");
        let own =
            || [&self.id].into_iter().chain(&self.aliases).chain(&self.upstream).map(String::as_str).filter(is_cve);
        let related = || self.related.iter().filter_map(Value::as_str).filter(is_cve);
        let mut cves: Vec<String> = vec![];
        for cve in own().chain(related().filter(|_| own().next().is_none())) {
            if !cves.iter().any(|known| known == cve) {
                cves.push(cve.to_owned());
            }
        }
        cves
    }

    /// Appends this record's findings for these packages, each with its CVEs.
    fn find(&self, by_name: &HashMap<&str, Vec<&Package>>, findings: &mut Vec<(Finding, Vec<String>)>) {
        let cves = self.cves();
        // Prefer the CVE as the ID. An advisory for several CVEs keeps its own ID.
        let cve = cves.first().filter(|first| cves.len() == 1 || self.aliases.contains(first));
        let published = self.published.as_ref().and_then(|at| at.parse().ok());
        for affected in &self.affected {
            let Some(named) = &affected.package else { continue };
            for package in by_name.get(named.name.as_str()).into_iter().flatten() {
                let by_source = package.kind != Kind::Rpm || package.name != named.name;
                let version = if by_source { &package.source.1 } else { &package.version };
                if !self.is_for(package, named) || !affected.has(package.kind, version) {
                    continue;
                }
                let summary = if self.summary.is_empty() { &self.details } else { &self.summary };
                let finding = Finding {
                    id: cve.filter(|_| !self.id.starts_with("CVE-")).unwrap_or(&self.id).clone(),
                    severity: self.severity(affected),
                    package: format!("{} {}", package.name, package.version),
                    fixed: affected.fixed(package.kind, version),
                    published,
                    summary: summary.lines().next().unwrap_or_default().chars().take(200).collect(),
                };
                findings.push((finding, cves.clone()));
            }
        }
    }

    /// Whether an entry applies to a package's release. If Ubuntu fixes a package only for subscribers, only their
    /// entry records that the public package is affected too.
    fn is_for(&self, package: &Package, named: &Named) -> bool {
        let is_own = |theirs: &str| same_ecosystem(&package.ecosystem, theirs);
        let is_same_package = |one: &Named| one.name == named.name && is_own(&one.ecosystem);
        let subscribed = named.ecosystem.strip_prefix("Ubuntu:Pro:").map(|release| format!("Ubuntu:{release}"));
        is_own(&named.ecosystem)
            || (subscribed.is_some_and(|release| is_own(&release))
                && !self.affected.iter().filter_map(|affected| affected.package.as_ref()).any(is_same_package))
    }

    /// Returns the highest severity that any field gives.
    fn severity(&self, affected: &Affected) -> Severity {
        let scores = affected.severity.iter().chain(&self.severity).map(|score| &*score.score);
        let specific = [&affected.ecosystem_specific, &affected.database_specific, &self.database_specific];
        let words = specific.into_iter().flat_map(|all| SPECIFIC.iter().filter_map(move |name| all[*name].as_str()));
        let rating = self.summary.split_once(':').map(|(rating, _)| rating).filter(|rating| RATINGS.contains(rating));
        let worst = scores.chain(words).chain(rating).map(cvss::severity).max().unwrap_or_default();
        if self.id.starts_with(MALICIOUS) { Severity::Critical } else { worst }
    }
}

/// Compares ecosystems, allowing for vendor additions: Ubuntu marks LTS releases, Red Hat adds the repository, and SUSE
/// adds the product (`SUSE:Linux Enterprise Module for Basesystem 15 SP5`).
fn same_ecosystem(ours: &str, theirs: &str) -> bool {
    const SUSE: &str = "SUSE:Linux Enterprise";
    if let Some(release) = ours.strip_prefix(SUSE) {
        let product = theirs.strip_prefix(SUSE).and_then(|product| product.split_once(release));
        return product.is_some_and(|(_, rest)| rest.is_empty() || rest.starts_with('-'));
    }
    // From release 10 on, Red Hat names the minor release that got the fix. The earlier ones are affected too.
    let is_minor = |rest: &str| ours.starts_with("Red Hat:") && rest.starts_with('.');
    let same = |rest: &str| rest.is_empty() || rest == ":LTS" || rest.starts_with("::") || is_minor(rest);
    // An ecosystem without a release applies to all releases.
    let is_for_all = ours.split_once(':').is_some_and(|(distribution, _)| distribution == theirs);
    !ours.is_empty() && (is_for_all || theirs.strip_prefix(ours).is_some_and(same))
}

impl Affected {
    /// Evaluates a range as the OSV schema specifies: the events are applied in order, and each may change the result.
    fn has(&self, kind: Kind, version: &str) -> bool {
        let in_range = |range: &&Range| {
            let mut events: Vec<Event> = range.events.iter().flat_map(Change::events).collect();
            let limits: Vec<&str> = range.events.iter().filter_map(|event| event.limit.as_deref()).collect();
            // The highest limit applies, and `*` means no limit.
            let is_before = |limit: &&str| limit.contains('*') || order(kind, version, limit) == Ordering::Less;
            if !limits.is_empty() && !limits.iter().any(is_before) {
                return false;
            }
            events.sort_by(|a, b| order(kind, a.version(), b.version()));
            let mut affected = false;
            for event in events {
                match (&event, order(kind, version, event.version())) {
                    (Event::Introduced(_), Ordering::Greater | Ordering::Equal) => affected = true,
                    (Event::Fixed(_), Ordering::Greater | Ordering::Equal) => affected = false,
                    (Event::LastAffected(_), Ordering::Greater) => affected = false,
                    _ => {}
                }
            }
            affected
        };
        // Git ranges contain commits, not versions.
        let mut ranges = self.ranges.iter().filter(|range| range.r#type != "GIT");
        self.versions.iter().any(|one| one == version) || ranges.any(|range| in_range(&range))
    }

    /// Returns the first fixed version after this one.
    fn fixed(&self, kind: Kind, version: &str) -> Option<String> {
        let events = self.ranges.iter().filter(|range| range.r#type != "GIT").flat_map(|range| &range.events);
        let fixed = events.filter_map(|event| event.fixed.as_ref());
        let later = fixed.filter(|fixed| order(kind, fixed, version) == Ordering::Greater);
        later.min_by(|a, b| order(kind, a, b)).cloned()
    }
}

impl Change {
    fn events(&self) -> impl Iterator<Item = Event<'_>> {
        let all = [
            self.introduced.as_deref().map(Event::Introduced),
            self.fixed.as_deref().map(Event::Fixed),
            self.last_affected.as_deref().map(Event::LastAffected),
        ];
        all.into_iter().flatten()
    }
}

impl<'a> Event<'a> {
    fn version(&self) -> &'a str {
        let (Event::Introduced(version) | Event::Fixed(version) | Event::LastAffected(version)) = self;
        version
    }
}

/// `0` is before all versions.
fn order(kind: Kind, a: &str, b: &str) -> Ordering {
    match (a, b) {
        ("0", "0") => Ordering::Equal,
        ("0", _) => Ordering::Less,
        (_, "0") => Ordering::Greater,
        _ => compare(kind, a, b),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn package(kind: Kind, ecosystem: &str, name: &str, version: &str) -> Package {
        Package {
            kind,
            name: format!("lib{name}"),
            version: version.into(),
            source: (name.into(), version.into()),
            ecosystem: ecosystem.into(),
            path: String::new(),
        }
    }

    fn found(record: &Value, package: &Package) -> Vec<Finding> {
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("Debian")).expect("writable");
        fs::write(dir.path().join("Debian/X.json"), record.to_string()).expect("writable");
        findings(dir.path(), std::slice::from_ref(package)).expect("a record")
    }

    #[test]
    fn version_is_affected_from_introduced_until_fixed() {
        let record = json!({"id": "DSA-1", "aliases": ["CVE-2024-1"], "summary": "bad", "published": "2024-01-02T03:04:05Z",
            "severity": [{"type": "CVSS_V3", "score": "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:H/A:H"}],
            "affected": [{"package": {"ecosystem": "Debian:12", "name": "ssl"}, "versions": ["0.5-1"],
                "ranges": [{"type": "ECOSYSTEM", "events": [{"fixed": "3.0.13-1"}, {"introduced": "3.0"}, {"introduced": "4.0"},
                    {"last_affected": "4.1"}]}, {"type": "GIT", "events": [{"introduced": "0"}]}]}]});
        let at = |version: &str| found(&record, &package(Kind::Deb, "Debian:12", "ssl", version));
        let one = &at("3.0.9-1")[0];
        assert_eq!(
            (&*one.id, one.severity, one.fixed.as_deref()),
            ("CVE-2024-1", Severity::Critical, Some("3.0.13-1"))
        );
        assert_eq!((&*one.package, one.published.map(|at| at.as_second())), ("libssl 3.0.9-1", Some(1_704_164_645)));
        for (version, affected) in [
            ("0.5-1", true),
            ("0.6-1", false),
            ("3.0", true),
            ("3.0.13-1", false),
            ("4.1", true),
            ("4.1-1", false),
            ("5", false),
        ] {
            assert_eq!(at(version).len(), usize::from(affected), "{version}");
        }
        assert_eq!(found(&record, &package(Kind::Deb, "Debian:1", "ssl", "3.0.9-1")), []);
        let mut every = record.clone();
        every["affected"][0]["package"]["ecosystem"] = "Debian".into();
        assert_eq!(found(&every, &package(Kind::Deb, "Debian:1", "ssl", "3.0.9-1")).len(), 1);
        assert_eq!(found(&record, &package(Kind::Deb, "", "ssl", "3.0.9-1")), []);
        let mut withdrawn = record;
        withdrawn["withdrawn"] = "2024-02-02T03:04:05Z".into();
        assert_eq!(found(&withdrawn, &package(Kind::Deb, "Debian:12", "ssl", "3.0.9-1")), []);
    }

    #[test]
    fn a_range_ends_at_the_last_of_its_limits() {
        for (limits, version, affected) in [
            (&["2.0"][..], "1.9", true),
            (&["2.0"], "2.0", false),
            (&["2.0", "3.0"], "2.5", true),
            (&["2.0", "*"], "9.0", true),
            (&["*"], "0.1", false),
        ] {
            let mut events = vec![json!({"introduced": "1.0"})];
            events.extend(limits.iter().map(|limit| json!({"limit": limit})));
            let record = json!({"id": "RUSTSEC-1", "affected": [{"package": {"ecosystem": "crates.io", "name": "ssl"},
                "ranges": [{"type": "SEMVER", "events": events}]}]});
            let version = format!("{version}.0");
            let found = found(&record, &package(Kind::Cargo, "crates.io", "ssl", &version));
            assert_eq!(found.len(), usize::from(affected), "{limits:?} {version}");
        }
    }

    #[test]
    fn some_distributions_match_by_binary_package_name() {
        let record = |name: &str| {
            json!({"id": "CGA-1", "upstream": ["CVE-2024-1"], "affected": [{"package": {"ecosystem": "Wolfi", "name": name},
                "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": "3.5-r1"}]}]}]})
        };
        let installed = package(Kind::Apk, "Wolfi", "openssl", "3.5-r0");
        assert_eq!(found(&record("libopenssl"), &installed).len(), 1);
        assert_eq!(found(&record("openssl"), &installed).len(), 1);
        assert_eq!(found(&record("libopenssl"), &package(Kind::Apk, "Alpine:v3.22", "openssl", "3.5-r0")).len(), 0);
    }

    #[test]
    fn rpm_packages_match_by_own_or_source_name() {
        let installed = Package {
            name: "openssl-libs".into(),
            version: "1:3.0.7-27.el9".into(),
            source: ("openssl".into(), "1:3.0.7-27.el9".into()),
            ..package(Kind::Rpm, "Red Hat:enterprise_linux:9", "", "")
        };
        for (name, ecosystem, fixed, count) in [
            ("openssl-libs", "Red Hat:enterprise_linux:9::baseos", "1:3.0.7-28.el9", 1),
            ("openssl", "Red Hat:enterprise_linux:9::appstream", "1:3.0.7-28.el9", 1),
            ("openssl-libs", "Red Hat:enterprise_linux:9::baseos", "1:3.0.7-27.el9", 0),
            ("openssl-libs", "Red Hat:enterprise_linux:90::baseos", "1:3.0.7-28.el9", 0),
            ("openssl-devel", "Red Hat:enterprise_linux:9::baseos", "1:3.0.7-28.el9", 0),
        ] {
            let record = json!({"id": "RHSA-1", "affected": [{"package": {"ecosystem": ecosystem, "name": name},
                "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fixed}]}]}]});
            assert_eq!(found(&record, &installed).len(), count, "{name} {ecosystem} {fixed}");
        }
        let ten = |theirs: &str| same_ecosystem("Red Hat:enterprise_linux:10", theirs);
        assert!(ten("Red Hat:enterprise_linux:10.0") && !ten("Red Hat:enterprise_linux:100.0"));
        let suse = |theirs: &str| same_ecosystem("SUSE:Linux Enterprise 15 SP5", theirs);
        assert!(suse("SUSE:Linux Enterprise Module for Basesystem 15 SP5"));
        assert!(suse("SUSE:Linux Enterprise Server 15 SP5-LTSS"));
        assert!(!suse("SUSE:Linux Enterprise Server 15 SP4") && !suse("SUSE:Linux Enterprise Micro 5.5"));
        assert!(!same_ecosystem("SUSE:Linux Enterprise 15", "SUSE:Linux Enterprise Server 15 SP1"));
    }

    #[test]
    fn severity_is_found_for_every_ecosystem() {
        let all = json!({"type": "ECOSYSTEM", "events": [{"introduced": "0"}]});
        let record = |id: &str, ecosystem: &str, more: Value, within: Value| {
            let mut affected = json!({"package": {"ecosystem": ecosystem, "name": "a"}, "ranges": [all]});
            affected.as_object_mut().expect("an object").extend(within.as_object().cloned().unwrap_or_default());
            let mut record = json!({"id": id, "affected": [affected]});
            record.as_object_mut().expect("an object").extend(more.as_object().cloned().unwrap_or_default());
            record
        };
        let nothing = || json!({});
        let vector = "CVSS:3.1/AV:N/AC:L/PR:N/UI:N/S:U/C:H/I:N/A:N";
        let (deb, rpm) = (Kind::Deb, Kind::Rpm);
        for (kind, ours, record, severity) in [
            (
                deb,
                "Ubuntu:24.04",
                record(
                    "UBUNTU-CVE-2024-1",
                    "Ubuntu:24.04:LTS",
                    json!({"severity": [{"type": "Ubuntu", "score": "high"}]}),
                    nothing(),
                ),
                Severity::High,
            ),
            (
                deb,
                "Ubuntu:24.04",
                record(
                    "USN-1-1",
                    "Ubuntu:24.04:LTS",
                    nothing(),
                    json!({"ecosystem_specific": {"ubuntu_priority": "medium"}}),
                ),
                Severity::Medium,
            ),
            (
                deb,
                "Debian:12",
                record("CVE-2024-1", "Debian:12", nothing(), json!({"ecosystem_specific": {"urgency": "high"}})),
                Severity::High,
            ),
            (
                deb,
                "Debian:12",
                record(
                    "CVE-2024-1",
                    "Debian:12",
                    nothing(),
                    json!({"ecosystem_specific": {"urgency": "not yet assigned"}}),
                ),
                Severity::Unknown,
            ),
            (
                Kind::Apk,
                "Alpine:v3.19",
                record(
                    "ALPINE-CVE-2024-1",
                    "Alpine:v3.19",
                    json!({"severity": [{"type": "CVSS_V3", "score": vector}]}),
                    nothing(),
                ),
                Severity::High,
            ),
            (
                rpm,
                "Rocky Linux:9",
                record(
                    "RLSA-2024:1",
                    "Rocky Linux:9",
                    nothing(),
                    json!({"severity": [{"type": "CVSS_V3", "score": vector}]}),
                ),
                Severity::High,
            ),
            (
                Kind::Npm,
                "npm",
                record(
                    "GHSA-1",
                    "npm",
                    json!({"severity": null, "database_specific": {"severity": "MODERATE"}}),
                    nothing(),
                ),
                Severity::Medium,
            ),
            (
                rpm,
                "AlmaLinux:9",
                record("ALSA-2024:1", "AlmaLinux:9", json!({"summary": "Important: a security update"}), nothing()),
                Severity::High,
            ),
            (Kind::Npm, "npm", record("MAL-2024-1", "npm", nothing(), nothing()), Severity::Critical),
            (
                Kind::Cargo,
                "crates.io",
                record("RUSTSEC-2024-1", "crates.io", nothing(), json!({"database_specific": {"cvss": vector}})),
                Severity::High,
            ),
        ] {
            let package = Package { name: "a".into(), ..package(kind, ours, "a", "1.0.0") };
            let found = found(&record, &package);
            assert_eq!(found.iter().map(|one| one.severity).collect::<Vec<_>>(), [severity], "{record}");
        }
    }

    #[test]
    fn advisory_without_severity_inherits_it_from_what_it_fixes() {
        let dir = tempfile::tempdir().expect("a directory");
        let write = |name: &str, record: Value| fs::write(dir.path().join(name), record.to_string()).expect("writable");
        let ranges = json!([{"type": "ECOSYSTEM", "events": [{"introduced": "0"}]}]);
        write(
            "a.json",
            json!({"id": "SUSE-SU-2024:1", "upstream": ["CVE-2024-1", "CVE-2024-2"], "affected": [
            {"package": {"ecosystem": "SUSE:Linux Enterprise Server 15 SP5", "name": "a"}, "ranges": ranges}]}),
        );
        for (n, score) in [(1, "low"), (2, "high"), (3, "critical")] {
            write(
                &format!("{n}.json"),
                json!({"id": format!("UBUNTU-CVE-2024-{n}"), "upstream": [format!("CVE-2024-{n}")],
                "severity": [{"type": "Ubuntu", "score": score}],
                "affected": [{"package": {"ecosystem": "Ubuntu:24.04:LTS", "name": "b"}, "ranges": ranges}]}),
            );
        }
        let package = Package { name: "a".into(), ..package(Kind::Rpm, "SUSE:Linux Enterprise 15 SP5", "a", "1-1") };
        let found = findings(dir.path(), &[package]).expect("records");
        assert_eq!((found.len(), &*found[0].id, found[0].severity), (1, "SUSE-SU-2024:1", Severity::High));
    }

    #[test]
    fn ubuntu_subscriber_only_fixes_affect_everyone() {
        let entry = |ecosystem: &str, fixed: &str| {
            json!({"package": {"ecosystem": ecosystem, "name": "ssl"},
                "ranges": [{"type": "ECOSYSTEM", "events": [{"introduced": "0"}, {"fixed": fixed}]}]})
        };
        let ssl = package(Kind::Deb, "Ubuntu:16.04", "ssl", "1.0.2g-1ubuntu4.20");
        let pro = entry("Ubuntu:Pro:16.04:LTS", "1.0.2g-1ubuntu4.20+esm6");
        for (affected, count) in [
            (json!([pro]), 1),
            (json!([pro, entry("Ubuntu:16.04:LTS", "1.0.2g-1ubuntu4.20")]), 0),
            (json!([entry("Ubuntu:Pro:FIPS:16.04:LTS", "1.0.2g-1ubuntu4.fips.4.20.6")]), 0),
            (json!([entry("Ubuntu:Pro:18.04:LTS", "9")]), 0),
        ] {
            let record = json!({"id": "UBUNTU-CVE-2023-0286", "affected": affected});
            assert_eq!(found(&record, &ssl).len(), count, "{record}");
        }
    }

    #[test]
    fn null_fields_are_treated_as_absent() {
        let empty = json!({"id": "UBUNTU-CVE-2024-1", "summary": null, "details": null, "aliases": null, "severity": null,
            "affected": null, "database_specific": null, "published": null, "withdrawn": null, "upstream": null});
        let ssl = package(Kind::Deb, "Ubuntu:24.04", "ssl", "3.0");
        assert_eq!(found(&empty, &ssl), []);
        let mut record = empty;
        record["upstream"] = json!(["CVE-2024-1"]);
        // Go's zero time.
        record["withdrawn"] = "0001-01-01T00:00:00Z".into();
        record["affected"] = json!([
            {"package": null, "ranges": null},
            {"package": {"ecosystem": "Ubuntu:24.04:LTS", "name": "ssl"}, "versions": null, "severity": null,
                "ecosystem_specific": null, "ranges": [{"type": "ECOSYSTEM", "events": null},
                    {"type": "ECOSYSTEM", "events": [{"introduced": "0", "fixed": null}, {"fixed": "3.1"}]}]}]);
        let found = found(&record, &ssl);
        assert_eq!((found.len(), &*found[0].id, found[0].fixed.as_deref()), (1, "CVE-2024-1", Some("3.1")));
    }

    #[test]
    fn invalid_database_is_not_a_clean_scan() {
        let dir = tempfile::tempdir().expect("a directory");
        assert!(
            findings(dir.path(), &[]).is_err_and(|error| error.to_string().contains("contains no vulnerabilities"))
        );
        fs::write(dir.path().join("x.json"), "[]").expect("writable");
        assert!(findings(dir.path(), &[]).is_err_and(|error| error.to_string().contains("is it OSV?")));
        assert!(findings(&dir.path().join("none"), &[]).is_err());
    }
}
