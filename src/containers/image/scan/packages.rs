//! Lists an image's packages from the dpkg, apk and RPM databases and from Cargo and npm lock files.
//!
//! An unreadable package list is never treated as empty: it is an error, or is reported as unread. Called by the
//! `phalanx image` command.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use serde::Deserialize;

use super::tree::walk;
use super::{Kind, Package, rpm};
use crate::ImageError;

/// The maximum size of a package list.
const LIST_BYTES_MAX: u64 = 256 << 20;
/// The maximum size of `os-release`, from which every package gets a copy of its distribution's name.
const RELEASE_BYTES_MAX: u64 = 16 << 10;

/// The packages found in an image.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Contents {
    /// Sorted, without duplicates.
    pub packages: Vec<Package>,
    /// Package lists that were found but cannot be read. Their packages are missing from `packages`.
    pub unread: Vec<String>,
}

/// Reads the packages from an image's unpacked layers, which are given lowest first.
///
/// # Errors
/// [`ImageError::Io`], or [`ImageError::Damaged`] if a package list is malformed.
pub fn read(layers: &[PathBuf]) -> Result<Contents, ImageError> {
    let (mut lists, mut release, mut unread) = (vec![], String::new(), vec![]);
    walk(layers, &mut |at, path| {
        let name = at.file_name().unwrap_or_default().to_string_lossy();
        let parent = at.parent().unwrap_or(Path::new(""));
        let list = match &*name {
            "status" if parent == Path::new("var/lib/dpkg") => List::Dpkg,
            // Distroless images have one file per package.
            _ if parent == Path::new("var/lib/dpkg/status.d") && !name.ends_with(".md5sums") => List::Dpkg,
            "installed" if parent.ends_with("lib/apk/db") => List::Apk,
            "Cargo.lock" => List::Cargo,
            "package-lock.json" | ".package-lock.json" | "npm-shrinkwrap.json" => List::Npm,
            "rpmdb.sqlite" | "Packages" | "Packages.db"
                if ["lib/rpm", "sysimage/rpm", "share/rpm"].iter().any(|dir| parent.ends_with(dir)) =>
            {
                List::Rpm
            }
            "rpmdb.sqlite-wal" => {
                if path.metadata().map_err(ImageError::io(path))?.len() > 0 {
                    unread.push(format!("{} (changes that RPM has not yet written to its database)", at.display()));
                }
                return Ok(());
            }
            "os-release" if parent == Path::new("etc") || (parent == Path::new("usr/lib") && release.is_empty()) => {
                release = text(&bytes(path, RELEASE_BYTES_MAX)?);
                return Ok(());
            }
            _ => return Ok(()),
        };
        lists.push((list, at.display().to_string(), path.to_owned()));
        Ok(())
    })?;
    let distribution = ecosystem(&release);
    let mut packages = vec![];
    // One list at a time is in memory, because a layer can hold any number of links to a large one.
    for (list, at, path) in lists {
        packages.extend(list.packages(&bytes(&path, LIST_BYTES_MAX)?, &distribution, &at)?);
    }
    packages.sort();
    packages.dedup();
    Ok(Contents { packages, unread })
}

/// The format of a package list.
pub(crate) enum List {
    Dpkg,
    Apk,
    Cargo,
    Npm,
    Rpm,
}

impl List {
    pub(crate) fn packages(&self, bytes: &[u8], distribution: &str, at: &str) -> Result<Vec<Package>, ImageError> {
        Ok(match self {
            List::Dpkg => dpkg(&text(bytes), distribution, at),
            List::Apk => apk(&text(bytes), distribution, at),
            List::Cargo => cargo(&text(bytes), at),
            List::Npm => npm(&text(bytes), at)?,
            List::Rpm => {
                let installed = rpm::installed(bytes).map_err(|why| ImageError::damaged(at, why))?;
                let package = |one: rpm::Installed| Package {
                    kind: Kind::Rpm,
                    name: one.name,
                    version: one.version,
                    source: one.source,
                    ecosystem: distribution.to_owned(),
                    path: at.to_owned(),
                };
                installed.into_iter().map(package).collect()
            }
        })
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

fn bytes(path: &Path, most: u64) -> Result<Vec<u8>, ImageError> {
    let mut bytes = vec![];
    let file = File::open(path).map_err(ImageError::io(path))?;
    file.take(most + 1).read_to_end(&mut bytes).map_err(ImageError::io(path))?;
    match bytes.len() as u64 > most {
        true => Err(ImageError::damaged(path.display(), format!("more than {most} bytes"))),
        false => Ok(bytes),
    }
}

/// Returns the OSV ecosystem for an `os-release` file, or an empty string if OSV does not know the distribution.
pub(crate) fn ecosystem(release: &str) -> String {
    let field = |name: &str| {
        let line = release.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix('='));
        line.unwrap_or_default().trim().trim_matches(['"', '\'']).to_owned()
    };
    let (id, version) = (field("ID"), field("VERSION_ID"));
    match &*id {
        // Its release names contain more than a number: `24.03 (LTS-SP1)`.
        "openEuler" => distribution(&id, &field("VERSION").replace(" (", "-").replace(')', "")),
        _ => distribution(&id, &version),
    }
}

/// Returns the OSV ecosystem for a distribution ID and version (OSV schema, "Defined ecosystems").
pub(super) fn distribution(id: &str, version: &str) -> String {
    let (major, minor) = version.split_once('.').unwrap_or((version, ""));
    match id {
        "wolfi" => "Wolfi".to_owned(),
        "chainguard" => "Chainguard".to_owned(),
        "minimos" => "MinimOS".to_owned(),
        "debian" if !major.is_empty() => format!("Debian:{major}"),
        "ubuntu" if !version.is_empty() => format!("Ubuntu:{version}"),
        "alpine" if !version.is_empty() => {
            let release: Vec<&str> = version.split('.').take(2).collect();
            format!("Alpine:v{}", release.join("."))
        }
        "alpaquita" if !version.is_empty() => format!("Alpaquita:{version}"),
        "azurelinux" | "mariner" if !major.is_empty() => format!("Azure Linux:{major}"),
        "mageia" if !version.is_empty() => format!("Mageia:{version}"),
        "openEuler" if !version.is_empty() => format!("openEuler:{version}"),
        "photon" if !version.is_empty() => format!("Photon OS:{version}"),
        "rhel" | "redhat" if !major.is_empty() => format!("Red Hat:enterprise_linux:{major}"),
        "rocky" if !major.is_empty() => format!("Rocky Linux:{major}"),
        "almalinux" if !major.is_empty() => format!("AlmaLinux:{major}"),
        "opensuse-leap" if !version.is_empty() => format!("openSUSE:Leap {version}"),
        "opensuse-tumbleweed" => "openSUSE:Tumbleweed".to_owned(),
        // Each SUSE product is its own ecosystem. They share the release.
        "sles" | "sled" | "sles_sap" | "sle_hpc" if !major.is_empty() => match minor {
            "" | "0" => format!("SUSE:Linux Enterprise {major}"),
            pack => format!("SUSE:Linux Enterprise {major} SP{pack}"),
        },
        _ => String::new(),
    }
}

/// Paragraphs of `Field: value` (deb-control).
fn dpkg(text: &str, ecosystem: &str, at: &str) -> Vec<Package> {
    let paragraph = |paragraph: &str| {
        let field = |name: &str| paragraph.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(": "));
        let (name, version) = (field("Package")?.trim(), field("Version")?.trim());
        // Skip removed packages, even if their configuration is kept. In all other states the files are present.
        // Distroless images record no state.
        let state = field("Status").and_then(|status| status.split_whitespace().last());
        if matches!(state, Some("not-installed" | "config-files")) {
            return None;
        }
        // `Source: name (version)` gives only the parts that differ.
        let source = field("Source").unwrap_or(name).trim();
        let (source, source_version) = match source.split_once(" (") {
            Some((source, version)) => (source, version.trim_end_matches(')')),
            None => (source, version),
        };
        Some(Package {
            kind: Kind::Deb,
            name: name.into(),
            version: version.into(),
            source: (source.into(), source_version.into()),
            ecosystem: ecosystem.into(),
            path: at.into(),
        })
    };
    text.split("\n\n").filter_map(paragraph).collect()
}

/// Paragraphs of `letter:value`.
fn apk(text: &str, ecosystem: &str, at: &str) -> Vec<Package> {
    let paragraph = |paragraph: &str| {
        let field = |name: &str| paragraph.lines().find_map(|line| line.strip_prefix(name));
        let (name, version) = (field("P:")?, field("V:")?);
        Some(Package {
            kind: Kind::Apk,
            name: name.into(),
            version: version.into(),
            source: (field("o:").unwrap_or(name).into(), version.into()),
            ecosystem: ecosystem.into(),
            path: at.into(),
        })
    };
    text.split("\n\n").filter_map(paragraph).collect()
}

fn library(kind: Kind, ecosystem: &str, name: &str, version: &str, at: &str) -> Package {
    Package {
        kind,
        name: name.into(),
        version: version.into(),
        source: (name.into(), version.into()),
        ecosystem: ecosystem.into(),
        path: at.into(),
    }
}

/// Parses `Cargo.lock`. Cargo always writes it in the same form, with one field per line.
fn cargo(text: &str, at: &str) -> Vec<Package> {
    let package = |package: &str| {
        let field = |name: &str| {
            package.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(" = \"")?.strip_suffix('"'))
        };
        // A package without a source is part of the program itself.
        field("source").filter(|source| source.contains("crates.io"))?;
        Some(library(Kind::Cargo, "crates.io", field("name")?, field("version")?, at))
    };
    text.split("[[package]]").skip(1).filter_map(package).collect()
}

#[derive(Deserialize)]
struct NpmLock {
    #[serde(default)]
    packages: BTreeMap<String, NpmPackage>,
    /// The nested dependencies of lockfile version 1.
    #[serde(default)]
    dependencies: BTreeMap<String, NpmPackage>,
}

#[derive(Deserialize)]
struct NpmPackage {
    version: Option<String>,
    #[serde(default)]
    dependencies: serde_json::Value,
}

fn npm(text: &str, at: &str) -> Result<Vec<Package>, ImageError> {
    let lock: NpmLock = serde_json::from_str(text).map_err(|e| ImageError::damaged(at, e))?;
    let mut found = vec![];
    for (path, package) in &lock.packages {
        // The program and its workspace members are outside `node_modules`.
        if let (Some((_, name)), Some(version)) = (path.rsplit_once("node_modules/"), &package.version) {
            found.push(library(Kind::Npm, "npm", name, version, at));
        }
    }
    let mut nested: Vec<(String, NpmPackage)> = match lock.packages.is_empty() {
        true => lock.dependencies.into_iter().collect(),
        false => vec![],
    };
    while let Some((name, package)) = nested.pop() {
        if let Some(version) = &package.version {
            found.push(library(Kind::Npm, "npm", &name, version, at));
        }
        let below: BTreeMap<String, NpmPackage> = serde_json::from_value(package.dependencies).unwrap_or_default();
        nested.extend(below);
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const STATUS: &str =
        "Package: libssl3\nStatus: install ok installed\nSource: openssl (3.0.11-1)\nVersion: 3.0.11-1+b1\n
Package: gone\nStatus: deinstall ok config-files\nVersion: 1\n
Package: never\nStatus: unknown ok not-installed\nVersion: 1\n
Package: dash\nStatus: install ok half-configured\nVersion: 0.5\n
Package: bash\nStatus: hold ok installed\nVersion: 5.2\nDescription: a shell\n more: text\n";

    fn write(dir: &Path, path: &str, text: &str) {
        let path = dir.join(path);
        fs::create_dir_all(path.parent().expect("a parent")).expect("writable");
        fs::write(path, text).expect("writable");
    }

    fn listing(contents: &Contents) -> Vec<String> {
        let describe =
            |p: &Package| format!("{} {} {} of {} {}", p.ecosystem, p.name, p.version, p.source.0, p.source.1);
        contents.packages.iter().map(describe).collect()
    }

    #[test]
    fn only_packages_visible_in_the_container_are_listed() {
        let dir = tempfile::tempdir().expect("a directory");
        let layers = ["lower", "upper"].map(|name| dir.path().join(name));
        write(&layers[0], "etc/os-release", "ID=debian\nVERSION_ID=\"12\"\n");
        write(&layers[0], "var/lib/dpkg/status", "Package: old\nVersion: 1\n");
        write(&layers[1], "var/lib/dpkg/status", STATUS);
        write(
            &layers[0],
            "app/Cargo.lock",
            "version = 4\n\n[[package]]\nname = \"app\"\nversion = \"1.0.0\"\n
[[package]]\nname = \"tar\"\nversion = \"0.4.1\"\nsource = \"registry+https://github.com/rust-lang/crates.io-index\"\n",
        );
        write(&layers[1], "var/lib/rpm/rpmdb.sqlite-wal", "x");
        write(&layers[1], "usr/lib/sysimage/rpm/rpmdb.sqlite-wal", "");
        // Points outside the image.
        std::os::unix::fs::symlink("/", layers[1].join("all")).expect("writable");
        let contents = read(&layers).expect("readable");
        assert_eq!(
            listing(&contents),
            [
                "Debian:12 bash 5.2 of bash 5.2",
                "Debian:12 dash 0.5 of dash 0.5",
                "Debian:12 libssl3 3.0.11-1+b1 of openssl 3.0.11-1",
                "crates.io tar 0.4.1 of tar 0.4.1"
            ]
        );
        assert_eq!(
            contents.unread,
            ["var/lib/rpm/rpmdb.sqlite-wal (changes that RPM has not yet written to its database)"]
        );
        // Hidden by the upper layer.
        let (app, device) = (layers[1].join("app"), rustix::fs::FileType::CharacterDevice);
        rustix::fs::mknodat(rustix::fs::CWD, &app, device, rustix::fs::Mode::empty(), 0).expect("a whiteout");
        assert_eq!(read(&layers).expect("readable").packages.len(), 3);
    }

    #[test]
    fn alpine_and_npm_package_lists_are_read() {
        let dir = tempfile::tempdir().expect("a directory");
        let layer = dir.path().to_owned();
        write(&layer, "etc/os-release", "ID=alpine\nVERSION_ID=3.19.1\n");
        write(&layer, "lib/apk/db/installed", "P:libcrypto3\nV:3.1.4-r2\no:openssl\n\nP:musl\nV:1.2.4-r2\n");
        let three = r#"{"lockfileVersion": 3, "packages": {"": {"version": "1.0.0"}, "node_modules/a": {"version": "2.0.0"},
            "node_modules/a/node_modules/@b/c": {"version": "3.0.0"}, "own": {"version": "9.0.0"}}}"#;
        let one = r#"{"lockfileVersion": 1, "dependencies": {"d": {"version": "4.0.0", "requires": {"e": "^5"},
            "dependencies": {"e": {"version": "5.0.0"}}}}}"#;
        write(&layer, "app/package-lock.json", three);
        write(&layer, "old/package-lock.json", one);
        let contents = read(std::slice::from_ref(&layer)).expect("readable");
        assert_eq!(
            listing(&contents),
            [
                "Alpine:v3.19 libcrypto3 3.1.4-r2 of openssl 3.1.4-r2",
                "Alpine:v3.19 musl 1.2.4-r2 of musl 1.2.4-r2",
                "npm @b/c 3.0.0 of @b/c 3.0.0",
                "npm a 2.0.0 of a 2.0.0",
                "npm d 4.0.0 of d 4.0.0",
                "npm e 5.0.0 of e 5.0.0",
            ]
        );
        write(&layer, "app/package-lock.json", "{");
        assert!(read(&[layer]).is_err());
    }

    #[test]
    fn rpm_database_is_read_and_never_skipped() {
        let dir = tempfile::tempdir().expect("a directory");
        let layer = dir.path().to_owned();
        write(&layer, "usr/lib/os-release", "ID=\"rocky\"\nVERSION_ID=\"9.3\"\n");
        write(&layer, "usr/lib/sysimage/rpm/rpmdb.sqlite", "");
        assert!(read(std::slice::from_ref(&layer)).is_err());
        let database = File::create(layer.join("usr/lib/sysimage/rpm/rpmdb.sqlite")).expect("writable");
        let zipped = &include_bytes!("rpm/testdata/rpmdb.sqlite.gz")[..];
        std::io::copy(&mut flate2::read::GzDecoder::new(zipped), &mut &database).expect("writable");
        let listing = listing(&read(&[layer]).expect("readable"));
        assert_eq!((listing.len(), &*listing[0]), (6, "Rocky Linux:9 bash 5.1.8-9.el9 of bash 5.1.8-9.el9"));
    }

    #[test]
    fn distributions_use_osv_ecosystem_names() {
        for (id, version, name) in [
            ("debian", "12", "Debian:12"),
            ("redhat", "10.1", "Red Hat:enterprise_linux:10"),
            ("rhel", "9.3", "Red Hat:enterprise_linux:9"),
            ("almalinux", "8.10", "AlmaLinux:8"),
            ("opensuse-leap", "15.6", "openSUSE:Leap 15.6"),
            ("sles", "15.5", "SUSE:Linux Enterprise 15 SP5"),
            ("debian", "12.4", "Debian:12"),
            ("alpine", "3.22.1", "Alpine:v3.22"),
            ("wolfi", "20230201", "Wolfi"),
            ("chainguard", "20230214", "Chainguard"),
            ("minimos", "20241031", "MinimOS"),
            ("alpaquita", "stream", "Alpaquita:stream"),
            ("azurelinux", "3.0", "Azure Linux:3"),
            ("mariner", "2.0", "Azure Linux:2"),
            ("mageia", "9", "Mageia:9"),
            ("photon", "5.0", "Photon OS:5.0"),
            ("fedora", "41", ""),
            ("debian", "", ""),
            ("alpine", "", ""),
        ] {
            assert_eq!(distribution(id, version), name);
        }
        let release = "NAME=\"openEuler\"\nVERSION=\"24.03 (LTS-SP1)\"\nID=\"openEuler\"\nVERSION_ID=\"24.03\"\n";
        assert_eq!(ecosystem(release), "openEuler:24.03-LTS-SP1");
    }

    #[test]
    fn an_oversized_os_release_is_refused() {
        let dir = tempfile::tempdir().expect("a directory");
        write(dir.path(), "etc/os-release", &format!("ID=ubuntu\nVERSION_ID={}", "1".repeat(20_000)));
        assert!(read(&[dir.path().to_owned()]).is_err_and(|error| error.to_string().contains("more than 16384 bytes")));
    }
}
