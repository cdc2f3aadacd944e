//! The result of all checks: applies `--skip` and `--fail-on`, and formats the text. Does no I/O.

use std::fmt;

use clap::ValueEnum;
use phalanx_cli_base::error::EXIT_FAILURE;
use phalanx_cli_base::text::{counted, harmless};
use serde::Serialize;

use crate::rules::{CHECKS, Check, Found};

/// The most findings of one check that the text lists, unless it is wide.
pub const LISTED_MAX: usize = 10;
/// The exit code if nothing was found, but something could not be read.
const EXIT_UNKNOWN: u8 = 3;

/// How severe a finding is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, ValueEnum)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Severity {
    /// Worth a review.
    Low,
    /// A missing layer of defense.
    Medium,
    /// Can expose or lose the whole cluster.
    High,
}

/// An accepted finding, or a check whose findings are all accepted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Skip(String);

impl Skip {
    /// Rejects an unknown check, so that a typo is not mistaken for an exception.
    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        let (text, names) = (text.trim(), CHECKS.map(|check| check.name));
        let check = text.split_once(':').map_or(text, |(check, _)| check);
        match names.contains(&check) {
            true => Ok(Self(text.to_owned())),
            false => Err(format!("there is no check {check:?}; available: {}", names.join(", "))),
        }
    }
}

impl fmt::Display for Skip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Passed,
    /// It has findings, all below the threshold.
    Warning,
    Failed,
    Unknown,
    Skipped,
}

#[derive(Debug, Serialize)]
struct Finding {
    id: String,
    severity: Severity,
    message: String,
    fix: String,
    skipped: bool,
}

#[derive(Debug, Serialize)]
struct Outcome {
    check: &'static str,
    title: &'static str,
    status: State,
    findings: Vec<Finding>,
    /// What could not be read.
    unknown: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    notes: Vec<String>,
}

/// The outcomes of all checks. Its fields are those of the JSON output.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    server: String,
    fail_on: Severity,
    status: State,
    checks: Vec<Outcome>,
}

impl Report {
    pub fn new(server: &str, judged: Vec<(Check, Found)>, skips: &[Skip], fail_on: Severity) -> Self {
        let is_skipped = |id: &str| skips.iter().any(|skip| skip.0 == id);
        let outcome = |(check, found): (Check, Found)| {
            let findings = found.findings.into_iter().map(|one| {
                let id = format!("{}:{}", check.name, one.object);
                let skipped = is_skipped(check.name) || is_skipped(&id);
                Finding { id, severity: one.severity, message: one.message, fix: one.fix, skipped }
            });
            let mut findings: Vec<Finding> = findings.collect();
            findings.sort_by_key(|one| std::cmp::Reverse(one.severity));
            let worst = findings.iter().filter(|one| !one.skipped).map(|one| one.severity).max();
            let status = match worst {
                _ if is_skipped(check.name) => State::Skipped,
                Some(worst) if worst >= fail_on => State::Failed,
                _ if !found.unknown.is_empty() => State::Unknown,
                Some(_) => State::Warning,
                None if findings.is_empty() => State::Passed,
                None => State::Skipped,
            };
            Outcome {
                check: check.name,
                title: check.title,
                status,
                findings,
                unknown: found.unknown,
                notes: found.notes,
            }
        };
        let checks: Vec<Outcome> = judged.into_iter().map(outcome).collect();
        let has = |state: &State| checks.iter().any(|one| one.status == *state);
        let status = [State::Failed, State::Unknown].into_iter().find(has).unwrap_or(State::Passed);
        Self { server: server.to_owned(), fail_on, status, checks }
    }

    pub fn exit_code(&self) -> u8 {
        match self.status {
            State::Failed => EXIT_FAILURE,
            State::Unknown => EXIT_UNKNOWN,
            _ => 0,
        }
    }

    /// Returns the skips of single findings that no longer exist.
    pub fn unused<'a>(&self, skips: &'a [Skip]) -> Vec<&'a Skip> {
        let is_used = |id: &str| {
            self.checks.iter().any(|one| one.check == id || one.findings.iter().any(|finding| finding.id == id))
        };
        skips.iter().filter(|skip| !is_used(&skip.0)).collect()
    }

    /// Formats the report, with at most `listed_max` findings of each check.
    pub fn text(&self, listed_max: usize) -> String {
        let mut lines = vec![format!("Security check of {}", self.server), String::new()];
        for one in &self.checks {
            lines.push(format!("{:<8} {}: {}", format!("{:?}", one.status).to_uppercase(), one.check, one.title));
            let open: Vec<&Finding> = one.findings.iter().filter(|finding| !finding.skipped).collect();
            for finding in open.iter().take(listed_max) {
                let severity = format!("{:?}", finding.severity).to_lowercase();
                lines.push(format!("  {severity:<6} {}: {}", finding.id, finding.message));
                lines.push(format!("         Fix: {}", finding.fix));
            }
            let unknown = if one.status == State::Skipped { &[][..] } else { &one.unknown[..] };
            lines.extend(unknown.iter().take(listed_max).map(|why| format!("         Unknown: {why}")));
            lines.extend(one.notes.iter().take(listed_max).map(|note| format!("         {note}")));
            let counts = [open.len(), unknown.len(), one.notes.len()];
            let more: usize = counts.iter().map(|count| count.saturating_sub(listed_max)).sum();
            if more > 0 {
                lines.push(format!("         and {more} more; -o wide lists all"));
            }
            if open.len() < one.findings.len() {
                lines.push(format!("         {} skipped", counted(one.findings.len() - open.len(), "finding")));
            }
        }
        let counts = [State::Passed, State::Warning, State::Failed, State::Unknown, State::Skipped].map(|state| {
            let count = self.checks.iter().filter(|one| one.status == state).count();
            (count > 0).then(|| format!("{count} {state:?}").to_lowercase())
        });
        lines.extend([String::new(), counts.into_iter().flatten().collect::<Vec<_>>().join(", ")]);
        // Names come from the cluster's users.
        lines.iter().map(|line| harmless(line).replace('\n', "\\n") + "\n").collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report(severity: Option<Severity>, is_unknown: bool, skips: &[&str]) -> Report {
        let mut found = Found::default();
        if let Some(severity) = severity {
            found.add(severity, "a:b", "bad\u{1b}[2J\nPASSED", "fix it");
        }
        found.unknown.extend(is_unknown.then(|| "forbidden".to_owned()));
        let skips: Vec<Skip> = skips.iter().map(|text| Skip::parse(text).expect("a skip")).collect();
        Report::new("s", vec![(CHECKS[0], found)], &skips, Severity::Medium)
    }

    #[test]
    fn the_exit_code_follows_the_threshold_and_the_skips_and_unknown_never_passes() {
        let (check, finding) = ("encryption-at-rest", "encryption-at-rest:a:b");
        for (severity, is_unknown, skips, code) in [
            (None, false, vec![], 0),
            (Some(Severity::Low), false, vec![], 0),
            (Some(Severity::Medium), false, vec![], 1),
            (Some(Severity::High), true, vec![], 1),
            (Some(Severity::Low), true, vec![], 3),
            (Some(Severity::High), false, vec![finding], 0),
            (Some(Severity::High), false, vec!["encryption-at-rest:a"], 1),
            (Some(Severity::High), true, vec![finding], 3),
            (Some(Severity::High), true, vec![check], 0),
        ] {
            assert_eq!(report(severity, is_unknown, &skips).exit_code(), code, "{severity:?} {is_unknown} {skips:?}");
        }
        assert!(Skip::parse("encryption").expect_err("a typo").contains(check));
    }

    #[test]
    fn text_from_the_cluster_cannot_forge_a_line() {
        let text = report(Some(Severity::High), false, &[]).text(LISTED_MAX);
        assert!(text.contains("bad^[[2J\\nPASSED\n         Fix: fix it\n") && text.ends_with("1 failed\n"), "{text}");
    }
}
