//! `phalanx image scan`: lists an image's packages and their known vulnerabilities.

use std::path::PathBuf;

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::{CliError, Output, error, text};
use phalanx_image::ImageStore;
use phalanx_image::scan::report::{Report, cyclonedx_of, parse};
use phalanx_image::scan::{Finding, Package, Severity, osv, packages};

/// Arguments of `phalanx image scan`.
#[derive(Args, Clone, Debug)]
pub struct ScanArgs {
    /// Image name, digest or digest prefix
    #[arg(required_unless_present = "sbom")]
    image: Option<String>,
    /// Scan a CycloneDX or SPDX package list instead of an image
    #[arg(long, value_name = "FILE", conflicts_with_all = ["image", "save"])]
    sbom: Option<PathBuf>,
    /// Directory tree of OSV vulnerability records (JSON); without it, packages are only listed
    #[arg(long, value_name = "DIR")]
    db: Option<PathBuf>,
    /// Save the report in the image store, where the image policy uses it
    #[arg(long, requires = "db")]
    save: bool,
    /// Fail if a vulnerability has this severity or higher
    #[arg(long, value_name = "SEVERITY", requires = "db")]
    fail_on: Option<Limit>,
}

/// See [`Severity`].
#[derive(Clone, Copy, Debug, ValueEnum)]
enum Limit {
    Low,
    Medium,
    High,
    Critical,
}

impl Limit {
    fn severity(self) -> Severity {
        match self {
            Limit::Low => Severity::Low,
            Limit::Medium => Severity::Medium,
            Limit::High => Severity::High,
            Limit::Critical => Severity::Critical,
        }
    }
}

/// Scans an image. Returns the output, and an error if `--fail-on` applies.
pub fn scan(store: &ImageStore, args: ScanArgs, form: Output) -> Result<(String, Option<CliError>), CliError> {
    let (packages, digest) = match (&args.sbom, &args.image) {
        (Some(file), _) => {
            let wrong = |why: String| CliError::new(format!("{}: {why}", file.display()));
            let list = std::fs::read(file).map_err(|error| wrong(error.to_string()))?;
            match parse(&list).map_err(wrong)? {
                Report::Packages(packages) => (packages, None),
                Report::Findings(_) => return Err(wrong("this is a scan report, not a package list".into())),
            }
        }
        (None, image) => {
            let image = store.find(image.as_deref().unwrap_or_default()).map_err(CliError::new)?;
            let layers = store.unpack(&image).map_err(CliError::new)?;
            let contents = packages::read(&layers).map_err(CliError::new)?;
            for list in contents.unread {
                error::warn(&format!("cannot read {list}: its packages are not included"));
            }
            (contents.packages, Some(image.digest))
        }
    };
    let Some(db) = &args.db else {
        return Ok((listed(&packages, form)?, None));
    };
    let unknown = packages.iter().filter(|package| package.ecosystem.is_empty()).count();
    if unknown > 0 {
        let packages = text::counted(unknown, "package");
        error::warn(&format!("{packages} not checked: OSV does not cover their distribution"));
    }
    let findings = osv::findings(db, &packages).map_err(CliError::new)?;
    let report = cyclonedx_of(&packages, &findings, Timestamp::now());
    if let Some(digest) = digest.filter(|_| args.save) {
        store.save_report(&digest, report.to_string().as_bytes()).map_err(CliError::new)?;
    }
    let rendered = match form {
        Output::Json => text::json(&report)?,
        Output::Yaml => text::yaml(&report)?,
        Output::Name => findings.iter().map(|finding| format!("{}\n", finding.id)).collect(),
        Output::Text | Output::Wide | Output::Template(_) if findings.is_empty() => {
            format!("no known vulnerabilities in {}\n", text::counted(packages.len(), "package"))
        }
        Output::Text | Output::Wide | Output::Template(_) => table(&findings, form == Output::Wide),
    };
    let limit = args.fail_on.map(Limit::severity);
    let bad = findings.iter().filter(|finding| limit.is_some_and(|limit| finding.severity >= limit)).count();
    let what = if bad == 1 { "1 vulnerability is".to_owned() } else { format!("{bad} vulnerabilities are") };
    let failure = limit.filter(|_| bad > 0).map(|limit| CliError::new(format!("{what} of severity {limit} or worse")));
    Ok((rendered, failure))
}

fn listed(packages: &[Package], form: Output) -> Result<String, CliError> {
    let report = || {
        let mut report = cyclonedx_of(packages, &[], Timestamp::now());
        // Without a database, an empty list would be misleading.
        report.as_object_mut().map(|report| report.remove("vulnerabilities"));
        report
    };
    Ok(match form {
        Output::Json => text::json(&report())?,
        Output::Yaml => text::yaml(&report())?,
        Output::Name => packages.iter().map(|package| format!("{}\n", package.name)).collect(),
        Output::Text | Output::Wide | Output::Template(_) => {
            let mut rows = vec![["PACKAGE", "VERSION", "FROM", "LISTED IN"].map(str::to_owned).to_vec()];
            rows.extend(packages.iter().map(|package| {
                let from = if package.ecosystem.is_empty() { "-".to_owned() } else { package.ecosystem.clone() };
                vec![package.name.clone(), package.version.clone(), from, package.path.clone()]
            }));
            align(&rows)
        }
    })
}

fn table(findings: &[Finding], wide: bool) -> String {
    let mut head = vec!["VULNERABILITY", "SEVERITY", "PACKAGE", "FIXED IN"];
    head.extend(wide.then_some("SUMMARY"));
    let mut rows = vec![head.into_iter().map(str::to_owned).collect()];
    rows.extend(findings.iter().map(|finding| {
        let fixed = finding.fixed.clone().unwrap_or_else(|| "-".into());
        let mut row = vec![finding.id.clone(), finding.severity.to_string(), finding.package.clone(), fixed];
        row.extend(wide.then(|| finding.summary.clone()));
        row
    }));
    align(&rows)
}
