//! Finds the binary for each architecture: in a release, at a path, or the one that is running.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read};
use std::path::{Path, PathBuf};

use flate2::read::GzDecoder;
use phalanx_cli_base::CliError;
use ring::digest::{Context, SHA256};
use tokio::process::Command;

use crate::file::ClusterFile;

const SUMS: &str = "SHA256SUMS";

/// A binary on this machine.
#[derive(Debug)]
pub struct Binary {
    pub path: PathBuf,
    pub sha256: String,
}

/// The binaries of a cluster file, each fetched when the first host needs it.
#[derive(Default)]
pub struct Binaries(pub BTreeMap<String, Binary>);

impl Binaries {
    /// Provides the binary for `arch`. Downloads and unpacked files go to `scratch`.
    pub async fn fetch(&mut self, file: &ClusterFile, arch: &str, scratch: &Path) -> Result<(), CliError> {
        if self.0.contains_key(arch) {
            return Ok(());
        }
        let path = match (&file.releases, &file.binary) {
            (Some(releases), _) => unpack(file, releases, arch, scratch).await?,
            (None, Some(binary)) => binary.clone(),
            (None, None) if arch == std::env::consts::ARCH => std::env::current_exe()?,
            (None, None) => {
                return Err(CliError::new(format!(
                    "a host is {arch:?}, but this binary is for {}; set `releases` and `version`",
                    std::env::consts::ARCH
                )));
            }
        };
        let sha256 = checksum(&path).map_err(|error| unreadable(&path, &error))?;
        self.0.insert(arch.to_owned(), Binary { path, sha256 });
        Ok(())
    }
}

/// Verifies the release's tarball, and returns the path of its binary.
async fn unpack(file: &ClusterFile, releases: &str, arch: &str, scratch: &Path) -> Result<PathBuf, CliError> {
    let stem = format!("phalanx-{}-linux-{arch}", file.version.as_deref().unwrap_or_default());
    let name = format!("{stem}.tar.gz");
    let sums = phalanx_cli_base::input::read(&obtain(file, releases, SUMS, scratch).await?)?;
    let listed = sums.lines().filter_map(|line| line.split_once(' '));
    let mut listed = listed.filter(|(_, own)| own.trim().trim_start_matches('*') == name && !name.contains('/'));
    let Some((expected, _)) = listed.next() else {
        return Err(CliError::new(format!("{releases}: {SUMS} does not list {name}; check `version`")));
    };
    let tarball = obtain(file, releases, &name, scratch).await?;
    if !checksum(&tarball).map_err(|error| unreadable(&tarball, &error))?.eq_ignore_ascii_case(expected) {
        return Err(CliError::new(format!("{releases}: {name} does not match its checksum in {SUMS}")));
    }
    let (inside, binary) = (Path::new(&stem).join("bin/phalanx"), scratch.join(&stem));
    let extract = || -> io::Result<u64> {
        for entry in tar::Archive::new(GzDecoder::new(File::open(&tarball)?)).entries()? {
            let mut entry = entry?;
            if entry.path()?.ends_with(&inside) {
                return io::copy(&mut entry, &mut File::create(&binary)?);
            }
        }
        Err(io::Error::other(format!("it has no {}", inside.display())))
    };
    extract().map_err(|error| CliError::new(format!("cannot unpack {name}: {error}")))?;
    Ok(binary)
}

/// Returns the local path of one file of the release.
async fn obtain(file: &ClusterFile, releases: &str, name: &str, scratch: &Path) -> Result<PathBuf, CliError> {
    let protocols = match releases.split_once("://") {
        None => return Ok(file.resolve(Path::new(releases)).join(name)),
        Some(("http", _)) => "=http,https",
        Some(_) => "=https",
    };
    let (url, path) = (format!("{}/{name}", releases.trim_end_matches('/')), scratch.join(name));
    let mut curl = Command::new("curl");
    curl.args(["-fsSL", "--globoff", "--connect-timeout", "10", "--speed-time", "30", "--proto", protocols]);
    let done = curl.args(["--url", &url, "--output"]).arg(&path).kill_on_drop(true).output().await;
    let done = done.map_err(|error| CliError::new(format!("cannot run curl to download {url}: {error}")))?;
    match done.status.success() {
        true => Ok(path),
        false => Err(CliError::new(format!("cannot download {url}: {}", String::from_utf8_lossy(&done.stderr).trim()))),
    }
}

fn checksum(path: &Path) -> io::Result<String> {
    sha256(File::open(path)?)
}

/// Returns a checksum as `sha256sum` prints it.
pub fn sha256(mut file: impl Read) -> io::Result<String> {
    let (mut context, mut buffer) = (Context::new(&SHA256), vec![0; 1 << 20]);
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hex::encode(context.finish())),
            count => context.update(&buffer[..count]),
        }
    }
}

fn unreadable(path: &Path, error: &io::Error) -> CliError {
    CliError::new(format!("cannot read {}: {error}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_release_is_chosen_by_architecture_and_verified() {
        let place = tempfile::tempdir().expect("a directory");
        let (dist, name) = (place.path(), "phalanx-1.0.0-linux-aarch64.tar.gz");
        let zipped = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        let (mut tarball, mut header) = (tar::Builder::new(zipped), tar::Header::new_gnu());
        header.set_size(3);
        tarball.append_data(&mut header, "phalanx-1.0.0-linux-aarch64/bin/phalanx", &b"arm"[..]).expect("added");
        std::fs::write(dist.join(name), tarball.into_inner().expect("tar").finish().expect("gzip")).expect("written");
        let sum = checksum(&dist.join(name)).expect("read");
        std::fs::write(dist.join(SUMS), format!("{sum}  {name}\r\n")).expect("written");
        let hosts = "hosts: [{name: s, address: 192.0.2.1, role: server}]";
        let file = ClusterFile::parse(&format!("name: c\nversion: 1.0.0\nreleases: {dist:?}\n{hosts}")).expect("valid");

        let mut binaries = Binaries::default();
        binaries.fetch(&file, "aarch64", dist).await.expect("found");
        assert_eq!(std::fs::read(&binaries.0["aarch64"].path).expect("unpacked"), b"arm");
        let why = binaries.fetch(&file, "x86_64", dist).await.expect_err("not released").to_string();
        assert!(why.contains("does not list phalanx-1.0.0-linux-x86_64.tar.gz"), "{why}");
        std::fs::write(dist.join(name), "damaged").expect("written");
        let why = Binaries::default().fetch(&file, "aarch64", dist).await.expect_err("damaged").to_string();
        assert!(why.contains("does not match"), "{why}");
    }
}
