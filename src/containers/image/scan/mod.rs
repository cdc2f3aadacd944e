//! Lists the packages in an image and finds their known vulnerabilities.
//!
//! ```text
//!  layers ──▶ tree ──▶ packages ─┐
//!  SBOM (CycloneDX, SPDX) ───────┴─▶ osv, with `versions` ──▶ findings ──▶ report (CycloneDX) ──▶ gate
//!  a scanner's report (CycloneDX, SARIF) ─────────────────────────────────────────────────────────┘
//! ```
//! The scanner never runs anything from an image and never follows its links. Whatever it cannot analyze is reported,
//! not silently skipped. Called by the `phalanx image` command and, for the gate, by `service`.

pub(crate) mod cvss;
pub mod gate;
pub mod osv;
pub mod packages;
pub mod report;
mod rpm;
mod tree;
pub(crate) mod versions;

use std::fmt;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// A package format, which determines how versions are ordered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum Kind {
    /// Debian and Ubuntu packages.
    Deb,
    /// Alpine packages.
    Apk,
    /// Rust crates from crates.io.
    Cargo,
    /// JavaScript packages.
    Npm,
    /// Packages of Red Hat, SUSE and their derivatives.
    Rpm,
}

impl Kind {
    /// The type of a package URL.
    fn purl(self) -> &'static str {
        match self {
            Kind::Deb => "deb",
            Kind::Apk => "apk",
            Kind::Cargo => "cargo",
            Kind::Npm => "npm",
            Kind::Rpm => "rpm",
        }
    }
}

/// A package that is installed in an image.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Package {
    /// The package format.
    pub kind: Kind,
    /// The installed package's name.
    pub name: String,
    /// The installed version.
    pub version: String,
    /// The source package's name and version, by which distributions track vulnerabilities. Often the same as above.
    pub source: (String, String),
    /// The ecosystem as OSV calls it, such as `Debian:12`.
    pub ecosystem: String,
    /// The file in the image that lists the package.
    pub path: String,
}

/// The severity of a vulnerability.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Severity {
    /// Not rated.
    #[default]
    Unknown,
    /// CVSS below 4.
    Low,
    /// CVSS below 7.
    Medium,
    /// CVSS below 9.
    High,
    /// CVSS of 9 and more.
    Critical,
}

impl Severity {
    /// Converts a CVSS score (CVSS 3.1, table 14).
    fn of_score(score: f64) -> Self {
        match score {
            score if score >= 9.0 => Severity::Critical,
            score if score >= 7.0 => Severity::High,
            score if score >= 4.0 => Severity::Medium,
            score if score > 0.0 => Severity::Low,
            _ => Severity::Unknown,
        }
    }

    /// Parses a severity word as databases and scanners use it.
    fn of_word(word: &str) -> Self {
        // Debian marks provisional ratings with asterisks.
        match word.trim_matches([' ', '*']).to_lowercase().as_str() {
            "critical" => Severity::Critical,
            "high" | "important" => Severity::High,
            "medium" | "moderate" => Severity::Medium,
            "low" | "negligible" | "unimportant" | "info" | "none" => Severity::Low,
            _ => Severity::Unknown,
        }
    }
}

impl fmt::Display for Severity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Severity::Unknown => "unknown",
            Severity::Low => "low",
            Severity::Medium => "medium",
            Severity::High => "high",
            Severity::Critical => "critical",
        })
    }
}

/// A vulnerability of a package.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Finding {
    /// Such as `CVE-2024-1234`.
    pub id: String,
    /// The severity.
    pub severity: Severity,
    /// The package and its version, or empty if the report omits them.
    pub package: String,
    /// The version that fixes it.
    pub fixed: Option<String>,
    /// When it was published.
    pub published: Option<Timestamp>,
    /// A one-line description.
    pub summary: String,
}
