//! The checks, as pure functions of the facts. A new one is a function and a line in [`CHECKS`].
//!
//! A finding must be something that the user can fix, and must name the fix.

mod access;
mod firewalls;
mod ingresses;
mod namespaces;
mod servers;
#[cfg(test)]
mod tests;
mod volumes;

use jiff::Timestamp;
use serde_json::Value;

use crate::Severity;
use crate::facts::{Facts, Listed};

const DAY_S: i64 = 86_400;

/// All checks, in the order of the report.
pub const CHECKS: [Check; 13] = [
    check("encryption-at-rest", "Secrets are encrypted on the servers' disks", servers::encryption_at_rest),
    check("encryption-in-transit", "API and pod traffic is encrypted", servers::encryption_in_transit),
    check("audit-log", "every server writes an audit log", servers::audit_log),
    check("backups", "encrypted backups are made on schedule", servers::backups),
    check("volume-backups", "local volumes have recent, verified backups", volumes::volume_backups),
    check("pod-security", "namespaces enforce a Pod Security level", namespaces::pod_security),
    check("network-policies", "namespaces restrict incoming traffic", namespaces::network_policies),
    check("firewalls", "other hosts reach only the ports that are published", firewalls::firewalls),
    check("ingresses", "Ingresses get the protections that they ask for", ingresses::ingresses),
    check("role-bindings", "no binding grants broad access", access::role_bindings),
    check("image-policy", "nodes restrict which images run", servers::image_policy),
    check("tokens", "no token is long-lived", access::tokens),
    check("certificates", "no certificate is about to expire", servers::certificates),
];

/// One item of the checklist.
#[derive(Clone, Copy)]
pub struct Check {
    /// Users store this name in `--skip`, so it must not change.
    pub name: &'static str,
    /// What holds if the check passes.
    pub title: &'static str,
    rule: fn(&Facts, &mut Found),
}

const fn check(name: &'static str, title: &'static str, rule: fn(&Facts, &mut Found)) -> Check {
    Check { name, title, rule }
}

/// One problem.
#[derive(Debug)]
pub struct Problem {
    pub severity: Severity,
    /// Identifies the problem within its check.
    pub object: String,
    pub message: String,
    pub fix: String,
}

/// The result of one check.
#[derive(Debug, Default)]
pub struct Found {
    pub findings: Vec<Problem>,
    /// What could not be read.
    pub unknown: Vec<String>,
    /// Facts that are no problem.
    pub notes: Vec<String>,
}

/// Runs all checks.
pub fn judge(facts: &Facts) -> Vec<(Check, Found)> {
    let run = |check: Check| {
        let mut found = Found::default();
        (check.rule)(facts, &mut found);
        (check, found)
    };
    CHECKS.map(run).into()
}

impl Found {
    /// Adds a finding, unless several servers have reported the same object.
    pub fn add(&mut self, severity: Severity, object: &str, message: impl Into<String>, fix: impl Into<String>) {
        if self.findings.iter().all(|known| known.object != object) {
            let (object, message, fix) = (object.to_owned(), message.into(), fix.into());
            self.findings.push(Problem { severity, object, message, fix });
        }
    }

    fn cannot_read(&mut self, why: String) {
        if !self.unknown.contains(&why) {
            self.unknown.push(why);
        }
    }

    /// Returns the objects. If they could not be read, records that and returns `None`.
    fn read<'a>(&mut self, listed: &'a Listed) -> Option<&'a [Value]> {
        listed.as_deref().inspect_err(|why| self.cannot_read((*why).clone())).ok()
    }

    /// Returns one part of the report of each member with one of `roles`, and records the members without it.
    fn reports<'a>(&mut self, facts: &'a Facts, roles: &[&str], part: &str) -> Vec<(&'a str, &'a Value)> {
        let mut reports = Vec::new();
        let members = self.read(&facts.members).unwrap_or_default();
        for member in members.iter().filter(|member| roles.iter().any(|role| member["role"] == *role)) {
            let (name, report) = (member["name"].as_str().unwrap_or_default(), &member["report"][part]);
            match (member["error"].as_str(), report["error"].as_str()) {
                (Some(why), _) => self.cannot_read(format!("{name} does not respond: {why}")),
                (None, Some(why)) => self.cannot_read(format!("{name}: {why}")),
                (None, None) if report.is_null() => self.cannot_read(format!("{name} does not report this")),
                (None, None) => reports.push((name, report)),
            }
        }
        reports
    }
}

/// Formats seconds since the epoch.
fn time(at_s: i64) -> String {
    Timestamp::from_second(at_s).unwrap_or(Timestamp::MAX).strftime("%Y-%m-%d %H:%M UTC").to_string()
}

/// Quotes a word for a shell, because users paste the fixes, and other users choose the names in them.
fn quoted(word: &str) -> String {
    match word.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_.:/@".contains(letter)) {
        true => word.to_owned(),
        false => format!("'{}'", word.replace('\'', r"'\''")),
    }
}
