//! Reads and writes scan reports and SBOMs: CycloneDX and SARIF for vulnerabilities, and CycloneDX and SPDX for
//! packages.
//!
//! Does no I/O. A document without vulnerability data is never mistaken for a clean scan. Called by `gate` and the
//! `phalanx image` command.

use std::collections::HashMap;

use jiff::Timestamp;
use phalanx_sys::percent;
use serde_json::{Value, json};

use super::packages::distribution as distribution_of;
use super::{Finding, Kind, Package, Severity, rpm};

/// The content of a document.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Report {
    /// A scanner's findings, which may be empty.
    Findings(Vec<Finding>),
    /// Packages that have not been scanned yet.
    Packages(Vec<Package>),
}

/// Parses a document in any supported format.
///
/// # Errors
/// A one-line message if the format is not supported.
pub fn parse(text: &[u8]) -> Result<Report, String> {
    let document: Value = serde_json::from_slice(text).map_err(|error| error.to_string())?;
    if document["bomFormat"] == "CycloneDX" {
        return Ok(match document["vulnerabilities"].as_array() {
            Some(all) => {
                let components = by_id(list(&document["components"]), "bom-ref");
                Report::Findings(all.iter().map(|one| cyclonedx(&components, one)).collect())
            }
            None => Report::Packages(packages(list(&document["components"]), |component| component["purl"].as_str())),
        });
    }
    if document["spdxVersion"].is_string() {
        // In SPDX 2, the package URL is one of the external references.
        return Ok(Report::Packages(packages(list(&document["packages"]), |package| {
            let references = list(&package["externalRefs"]);
            references
                .iter()
                .find(|one| one["referenceType"] == "purl")
                .and_then(|one| one["referenceLocator"].as_str())
        })));
    }
    match document["runs"].as_array() {
        Some(runs) if document["version"] == "2.1.0" => Ok(Report::Findings(runs.iter().flat_map(sarif).collect())),
        _ => Err("it is neither CycloneDX, SPDX 2 nor SARIF 2.1.0, in JSON".into()),
    }
}

fn list(value: &Value) -> &[Value] {
    value.as_array().map_or(&[], Vec::as_slice)
}

/// The start of a string's first line. It reads no further, because many findings may refer to one long string.
fn text(value: &Value) -> String {
    value.as_str().unwrap_or_default().chars().take_while(|c| !matches!(c, '\r' | '\n')).take(200).collect()
}

/// Indexes a list by one of its items' fields, so that a large report is read in linear time. The first item wins.
fn by_id<'a>(items: &'a [Value], field: &str) -> HashMap<&'a str, &'a Value> {
    items.iter().rev().filter_map(|item| Some((item[field].as_str().filter(|id| !id.is_empty())?, item))).collect()
}

fn cyclonedx(components: &HashMap<&str, &Value>, one: &Value) -> Finding {
    let ratings = list(&one["ratings"]).iter().map(|rating| match rating["severity"].as_str() {
        Some(word) => Severity::of_word(word),
        None => Severity::of_score(rating["score"].as_f64().unwrap_or_default()),
    });
    let component = list(&one["affects"]).first().and_then(|affects| affects["ref"].as_str()).unwrap_or_default();
    let package = components.get(component);
    Finding {
        id: text(&one["id"]),
        severity: ratings.max().unwrap_or_default(),
        package: package
            .map_or_else(|| component.to_owned(), |p| format!("{} {}", text(&p["name"]), text(&p["version"]))),
        fixed: one["recommendation"].as_str().and_then(|what| Some(what.strip_prefix("Upgrade to ")?.to_owned())),
        published: one["published"].as_str().and_then(|at| at.parse().ok()),
        summary: text(&one["description"]),
    }
}

/// Parses a SARIF run. Scanners put a CVSS score in the rule's `security-severity` property.
fn sarif(run: &Value) -> Vec<Finding> {
    let rules = list(&run["tool"]["driver"]["rules"]);
    let rules_by_id = by_id(rules, "id");
    let finding = |result: &Value| {
        let id = result["ruleId"].as_str().unwrap_or_default();
        let by_index = result["ruleIndex"].as_u64().and_then(|n| rules.get(usize::try_from(n).ok()?));
        let rule = by_index.or_else(|| rules_by_id.get(id).copied()).unwrap_or(&Value::Null);
        let score = &rule["properties"]["security-severity"];
        let score = score.as_f64().or_else(|| text(score).parse().ok());
        let level = result["level"].as_str().or(rule["defaultConfiguration"]["level"].as_str()).unwrap_or("warning");
        Finding {
            id: if id.is_empty() { text(&rule["id"]) } else { id.to_owned() },
            severity: score.map_or_else(
                || match level {
                    "error" => Severity::High,
                    "warning" => Severity::Medium,
                    _ => Severity::Low,
                },
                Severity::of_score,
            ),
            package: text(&result["locations"][0]["message"]["text"]),
            fixed: None,
            published: None,
            summary: text(&result["message"]["text"]),
        }
    };
    list(&run["results"]).iter().map(finding).collect()
}

fn packages(all: &[Value], purl: impl Fn(&Value) -> Option<&str>) -> Vec<Package> {
    let mut packages: Vec<Package> = all.iter().filter_map(|one| of_purl(purl(one)?)).collect();
    packages.sort();
    packages.dedup();
    packages
}

/// Parses a package URL such as `pkg:deb/debian/libssl3@3.0.11-1?arch=amd64&distro=debian-12&upstream=openssl`. Returns
/// `None` for an unsupported package type.
fn of_purl(purl: &str) -> Option<Package> {
    let (path, qualifiers) = purl.strip_prefix("pkg:")?.split_once('?').unwrap_or((purl.strip_prefix("pkg:")?, ""));
    let (path, version) = path.split('#').next()?.rsplit_once('@')?;
    let (kind, name) = path.split_once('/')?;
    let (name, version) = (percent::decode(name), percent::decode(version));
    let qualifier = |name: &str| {
        let found = qualifiers.split('&').find_map(|one| one.strip_prefix(name)?.strip_prefix('='));
        found.map(percent::decode)
    };
    let distribution = || {
        let distro = qualifier("distro").unwrap_or_default();
        let release = distro.rsplit('-').next().unwrap_or_default();
        distribution_of(name.split('/').next().unwrap_or_default(), release)
    };
    let (kind, ecosystem) = match kind {
        "deb" => (Kind::Deb, distribution()),
        "apk" => (Kind::Apk, distribution()),
        "cargo" => (Kind::Cargo, "crates.io".to_owned()),
        "npm" => (Kind::Npm, "npm".to_owned()),
        "rpm" => {
            let distro = qualifier("distro").unwrap_or_default();
            let (id, version) = distro.rsplit_once('-').unwrap_or((&distro, ""));
            (Kind::Rpm, distribution_of(id, version))
        }
        _ => return None,
    };
    // Only in npm is the namespace part of the package name.
    let own = if kind == Kind::Npm { name.as_str() } else { name.rsplit('/').next()? };
    let epoch = qualifier("epoch").and_then(|epoch| epoch.parse().ok()).unwrap_or(0);
    let version = rpm::with_epoch(epoch, &version);
    // For RPM, `upstream` is the file name of the source package.
    if let Some((source, release)) = qualifier("upstream").as_deref().and_then(rpm::source) {
        let source = (source.to_owned(), rpm::with_epoch(epoch, release));
        return Some(Package { kind, name: own.to_owned(), source, version, ecosystem, path: purl.to_owned() });
    }
    // `name@version` gives only the parts that differ.
    let upstream = qualifier("upstream").unwrap_or_else(|| own.to_owned());
    let (source, source_version) = upstream.split_once('@').unwrap_or((&upstream, &version));
    Some(Package {
        kind,
        name: own.to_owned(),
        source: (source.to_owned(), source_version.to_owned()),
        version: version.clone(),
        ecosystem,
        path: purl.to_owned(),
    })
}

fn purl(package: &Package) -> String {
    let (kind, name, version) = (package.kind.purl(), &package.name, package.version.replace('+', "%2B"));
    match version.split_once(':').filter(|_| package.kind == Kind::Rpm) {
        Some((epoch, version)) => format!("pkg:{kind}/{name}@{version}?epoch={epoch}"),
        None => format!("pkg:{kind}/{name}@{version}"),
    }
}

/// Returns the findings as a CycloneDX 1.5 document, which [`parse`] and other tools can read.
pub fn cyclonedx_of(packages: &[Package], findings: &[Finding], now: Timestamp) -> Value {
    let component = |package: &Package| {
        let (name, version) = (&package.name, &package.version);
        json!({"type": "library", "bom-ref": format!("{name} {version}"), "name": name, "version": version,
            "purl": purl(package)})
    };
    let vulnerability = |finding: &Finding| {
        let mut one = json!({"id": finding.id, "ratings": [{"severity": finding.severity}],
            "description": finding.summary, "affects": [{"ref": finding.package}]});
        if let Some(published) = finding.published {
            one["published"] = published.to_string().into();
        }
        if let Some(fixed) = &finding.fixed {
            one["recommendation"] = format!("Upgrade to {fixed}").into();
        }
        one
    };
    json!({"bomFormat": "CycloneDX", "specVersion": "1.5", "version": 1, "metadata": {"timestamp": now.to_string()},
        "components": packages.iter().map(component).collect::<Vec<_>>(),
        "vulnerabilities": findings.iter().map(vulnerability).collect::<Vec<_>>()})
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_round_trips() {
        let package = of_purl("pkg:deb/debian/libssl3@3.0.11-1%2Bb1?distro=debian-12.4&upstream=openssl%403.0.11-1")
            .expect("known");
        assert_eq!((&*package.ecosystem, &*package.source.0, &*package.source.1), ("Debian:12", "openssl", "3.0.11-1"));
        let finding = Finding {
            id: "CVE-2024-1".into(),
            severity: Severity::High,
            package: "libssl3 3.0.11-1+b1".into(),
            fixed: Some("3.0.13-1".into()),
            published: Some(Timestamp::UNIX_EPOCH),
            summary: "bad".into(),
        };
        let written = cyclonedx_of(&[package], std::slice::from_ref(&finding), Timestamp::UNIX_EPOCH).to_string();
        assert_eq!(parse(written.as_bytes()), Ok(Report::Findings(vec![finding])));
    }

    #[test]
    fn rpm_purls_carry_epoch_and_source_separately() {
        let url = "pkg:rpm/redhat/openssl-libs@3.0.7-27.el9?arch=x86_64&distro=rhel-9.3&epoch=1&upstream=openssl-3.0.7-27.el9.src.rpm";
        let package = of_purl(url).expect("known");
        assert_eq!((&*package.name, &*package.version), ("openssl-libs", "1:3.0.7-27.el9"));
        assert_eq!(package.source, ("openssl".into(), "1:3.0.7-27.el9".into()));
        assert_eq!(package.ecosystem, "Red Hat:enterprise_linux:9");
        assert_eq!(purl(&package), "pkg:rpm/openssl-libs@3.0.7-27.el9?epoch=1");
    }

    #[test]
    fn package_list_is_not_mistaken_for_a_clean_report() {
        let cyclonedx =
            json!({"bomFormat": "CycloneDX", "components": [{"purl": "pkg:npm/%40a/b@1.0.0"}, {"name": "c"}]});
        let spdx = json!({"spdxVersion": "SPDX-2.3", "packages": [{"name": "x", "externalRefs":
            [{"referenceType": "purl", "referenceLocator": "pkg:npm/%40a/b@1.0.0"}]}, {"name": "y"}]});
        for document in [cyclonedx, spdx] {
            let Ok(Report::Packages(packages)) = parse(document.to_string().as_bytes()) else { panic!("{document}") };
            assert_eq!((packages.len(), &*packages[0].name, &*packages[0].version), (1, "@a/b", "1.0.0"));
        }
        let empty = json!({"bomFormat": "CycloneDX", "vulnerabilities": []});
        assert_eq!(parse(empty.to_string().as_bytes()), Ok(Report::Findings(vec![])));
        assert!(parse(b"{}").is_err_and(|why| why.contains("neither CycloneDX")));
    }

    /// A search for each finding's component or rule would take many minutes.
    #[test]
    fn a_large_report_is_read_in_linear_time() {
        const COUNT: usize = 50_000;
        let others = r#"{"bom-ref":"other","id":"other"},"#.repeat(COUNT);
        let long = "x".repeat(1 << 20);
        let wanted = json!({"bom-ref": "a", "id": "a", "name": long, "properties": {"security-severity": "9.8"}});
        let findings = vec![r#"{"affects":[{"ref":"a"}],"ruleId":"a"}"#; COUNT].join(",");
        let last = |document: String| match parse(document.as_bytes()) {
            Ok(Report::Findings(mut findings)) if findings.len() == COUNT => findings.remove(COUNT - 1),
            _ => panic!("findings are missing"),
        };
        let cyclonedx =
            format!(r#"{{"bomFormat":"CycloneDX","components":[{others}{wanted}],"vulnerabilities":[{findings}]}}"#);
        assert_eq!(last(cyclonedx).package.trim_end(), &long[..200]);
        let run = format!(r#"{{"tool":{{"driver":{{"rules":[{others}{wanted}]}}}},"results":[{findings}]}}"#);
        assert_eq!(last(format!(r#"{{"version":"2.1.0","runs":[{run}]}}"#)).severity, Severity::Critical);
    }

    #[test]
    fn sarif_severity_comes_from_score_or_level() {
        let document = json!({"version": "2.1.0", "runs": [{
            "tool": {"driver": {"rules": [{"id": "CVE-1", "properties": {"security-severity": "9.8"}}, {"id": "CVE-2"}]}},
            "results": [{"ruleId": "CVE-1", "message": {"text": "bad\nmore"}}, {"ruleId": "CVE-2", "level": "error"},
                {"ruleId": "CVE-3", "level": "note"}]}]});
        let Ok(Report::Findings(findings)) = parse(document.to_string().as_bytes()) else { panic!("SARIF") };
        let severities: Vec<Severity> = findings.iter().map(|finding| finding.severity).collect();
        assert_eq!(severities, [Severity::Critical, Severity::High, Severity::Low]);
        assert_eq!((&*findings[0].id, &*findings[0].summary), ("CVE-1", "bad"));
    }
}
