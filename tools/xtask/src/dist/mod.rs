//! Builds the release files that `docs/start/installing.md` describes.
//!
//! The man pages and completions come from the packaged binary, which QEMU runs if it is for another architecture.
//! Owners, modes and times are fixed, so the same binary and commit give the same files.

mod arch;
mod crates;
#[cfg(test)]
mod tests;

use std::env;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use self::arch::{ARCHES, Arch};
use crate::{Missing, Result, cargo, output, root, run, target_dir};

const VERSION: &str = env!("CARGO_PKG_VERSION");
const DOC: &str = "share/doc/phalanx";
/// Follows the notice in the Debian package, which must not have its own copy of a common license.
const COPYRIGHT: &str = "
Phalanx itself: Copyright 2026 The Phalanx Authors.
The Apache License, Version 2.0, is in /usr/share/common-licenses/Apache-2.0.
";

/// The programs that every architecture needs, each with its Debian package.
const TOOLS: [(&str, &str); 5] =
    [("dpkg-deb", "dpkg"), ("gzip", "gzip"), ("readelf", "binutils"), ("sha256sum", "coreutils"), ("tar", "tar")];

const COMPLETIONS: [(&str, &str); 3] = [
    ("bash", "share/bash-completion/completions/phalanx"),
    ("fish", "share/fish/vendor_completions.d/phalanx.fish"),
    ("zsh", "share/zsh/site-functions/_phalanx"),
];

pub fn build(options: &[&str]) -> Result {
    build_in(&target_dir().join("dist"), options)
}

/// Like [`build`], but replaces the directory `dist`.
pub fn build_in(dist: &Path, options: &[&str]) -> Result {
    let wanted = parse(options)?;
    check_tools(&wanted)?;
    let maintainer = maintainer(env::var("DEBFULLNAME").ok(), env::var("DEBEMAIL").ok())?;
    // Replaces `dist` only at the end, so that it never holds an incomplete release or parts of two.
    let work = target_dir().join("dist-work");
    let out = work.join("out");
    remove(&work)?;
    fs::create_dir_all(&out)?;
    let time = source_time();
    for (arch, binary) in wanted {
        let binary = binary.map_or_else(|| compile(arch), Ok)?;
        let name = format!("phalanx-{VERSION}-linux-{}", arch.name);
        let tree = work.join(&name);
        stage(arch, &binary, &tree)?;
        fs::copy(tree.join(DOC).join("sbom.cdx.json"), out.join(format!("{name}.cdx.json")))?;
        tarball(&work, &name, &out, &time)?;
        deb(arch, &tree, &out, &time, &maintainer)?;
    }
    fs::copy(source("install.sh"), out.join("install.sh"))?;
    write_checksums(&out)?;
    remove(dist)?;
    fs::rename(&out, dist)?;
    remove(&work)?;
    eprintln!("The release files are in {}", dist.display());
    Ok(())
}

/// Returns `existing`, or else builds the release binary for an architecture.
pub fn binary_for(arch: &str, existing: Option<&Path>) -> Result<PathBuf> {
    match existing {
        Some(binary) => Ok(binary.to_owned()),
        None => compile(Arch::named(arch)?),
    }
}

fn compile(arch: &Arch) -> Result<PathBuf> {
    let mut build = cargo("build --release --locked --package phalanx --bin phalanx");
    let mut dir = target_dir();
    if !arch.is_native() {
        build.args(["--target", &arch.target()]).env(arch.linker_variable(), arch.linker());
        dir.push(arch.target());
    }

    run(&mut build)?;
    Ok(dir.join("release/phalanx"))
}

/// Returns the architectures to package, each with its binary if that is already built.
fn parse(options: &[&str]) -> Result<Vec<(&'static Arch, Option<PathBuf>)>> {
    let mut wanted: Vec<(&Arch, _)> = Vec::new();
    for option in options.chunks(2) {
        let (arch, binary) = match option {
            ["--arch", name] => (Arch::named(name)?, None),
            ["--binary", file] => (Arch::of_binary(Path::new(file))?, Some(PathBuf::from(file))),
            _ => return Err(format!("expected --arch ARCH or --binary FILE, not `{}`", option.join(" ")).into()),
        };
        if wanted.iter().any(|(other, _)| other.name == arch.name) {
            return Err(format!("{} is given twice; --binary needs no --arch", arch.name).into());
        }
        wanted.push((arch, binary));
    }
    Ok(if wanted.is_empty() { ARCHES.iter().map(|arch| (arch, None)).collect() } else { wanted })
}

/// Reports everything that is missing at once, before a build that may take hours.
fn check_tools(wanted: &[(&Arch, Option<PathBuf>)]) -> Result {
    let mut packages: Vec<String> =
        TOOLS.iter().filter(|(tool, _)| !is_installed(tool)).map(|(_, package)| (*package).to_owned()).collect();
    let mut remedies = Vec::new();
    for (arch, binary) in wanted {
        packages.extend(arch.missing_packages(binary.is_none()));
        if binary.is_none() && !arch.standard_library()?.exists() {
            remedies.push(format!("rustup target add {}", arch.target()));
        }
    }
    if !packages.is_empty() {
        remedies.push(format!("sudo apt-get install {}", packages.join(" ")));
    }
    if remedies.is_empty() {
        return Ok(());
    }
    let remedies = remedies.join("\n  ");
    Err(Missing(format!("more tools. Install them, or select one architecture with `dist --arch`:\n  {remedies}"))
        .into())
}

pub fn is_installed(program: &str) -> bool {
    env::split_paths(&env::var_os("PATH").unwrap_or_default()).any(|dir| dir.join(program).is_file())
}

/// Returns the modification time of all packaged files, in seconds since 1970.
fn source_time() -> String {
    let commit = || last_commit("%ct");
    // tar warns about a time of 0.
    env::var("SOURCE_DATE_EPOCH").ok().or_else(commit).map_or_else(|| "86400".to_owned(), |time| time.trim().to_owned())
}

/// Returns the package's maintainer as `NAME <ADDRESS>`. The default is the author of the last commit.
fn maintainer(name: Option<String>, address: Option<String>) -> Result<String> {
    let maintainer = match (name, address) {
        (Some(name), Some(address)) if !address.contains('<') => format!("{name} <{address}>"),
        (_, Some(both)) => both,
        (_, None) => last_commit("%an <%ae>").unwrap_or_default(),
    };
    if !maintainer.split_once(" <").is_some_and(|(_, address)| address.contains('@') && address.ends_with('>')) {
        return Err("the Debian package needs a maintainer; set DEBEMAIL='NAME <ADDRESS>'".into());
    }
    Ok(maintainer)
}

fn last_commit(format: &str) -> Option<String> {
    let text = output(Command::new("git").args(["log", "-1", &format!("--format={format}")]).current_dir(root()));
    text.ok().map(|text| text.trim().to_owned())
}

/// Fills `tree` with the files to install below a prefix such as `/usr`.
fn stage(arch: &Arch, binary: &Path, tree: &Path) -> Result {
    let (program, manual, doc) = (tree.join("bin/phalanx"), tree.join("share/man/man1"), tree.join(DOC));
    output(Command::new("install").arg("-D").arg("--").arg(binary).arg(&program))?;
    let version = output(arch.command(&program).arg("--version"))?;
    if version.trim() != format!("phalanx {VERSION}") {
        return Err(format!("{} is `{}`, not phalanx {VERSION}", binary.display(), version.trim()).into());
    }
    for (shell, file) in COMPLETIONS {
        write(&tree.join(file), &output(arch.command(&program).args(["completions", shell]))?)?;
    }
    fs::create_dir_all(&manual)?;
    output(arch.command(&program).arg("man-pages").arg(&manual))?;
    for page in fs::read_dir(&manual)? {
        let page = page?.path();
        write(&page, &left_aligned(&fs::read_to_string(&page)?))?;
    }
    output(Command::new("gzip").args(["-9", "--no-name", "--recursive"]).arg(&manual))?;

    let crates = crates::linked(&arch.target())?;
    let checksum = output(Command::new("sha256sum").arg("phalanx").current_dir(tree.join("bin")))?;
    let sbom = crates::sbom(&crates, checksum.split(' ').next().unwrap_or_default());
    write(&doc.join("sbom.cdx.json"), &format!("{sbom:#}\n"))?;
    write(&doc.join("THIRD-PARTY-NOTICES"), &crates::notices(&crates)?)?;
    for file in ["LICENSE", "NOTICE"] {
        fs::copy(root().join(file), doc.join(file))?;
    }
    Ok(())
}

/// Turns off justification in a man page. A default such as `a,b,c` can fill a line, which groff then cannot justify.
fn left_aligned(roff: &str) -> String {
    // From version 1.23 on, groff resets the alignment to `AD` at each paragraph.
    roff.replacen("\n.SH ", "\n.ds AD l\n.ad l\n.SH ", 1)
}

fn tarball(parent: &Path, name: &str, out: &Path, time: &str) -> Result {
    let mut tar = Command::new("tar");
    tar.args(["--create", "--gzip", "--sort=name", "--owner=0", "--group=0", "--numeric-owner"]);
    tar.args(["--mode=u=rwX,go=rX,a-s", &format!("--mtime=@{time}")]);
    tar.arg("--file").arg(out.join(format!("{name}.tar.gz"))).arg("--directory").arg(parent).arg(name);
    output(&mut tar).map(drop)
}

/// Moves `tree` into a Debian package.
fn deb(arch: &Arch, tree: &Path, out: &Path, time: &str, maintainer: &str) -> Result {
    let package = tree.with_file_name(arch.debian);
    let (usr, control) = (package.join("usr"), package.join("DEBIAN"));
    fs::create_dir_all(&control)?;
    fs::rename(tree, &usr)?;
    // Debian's own locations.
    fs::rename(usr.join("share/zsh/site-functions"), usr.join("share/zsh/vendor-completions"))?;
    fs::remove_file(usr.join(DOC).join("LICENSE"))?;
    write(&usr.join(DOC).join("copyright"), &(fs::read_to_string(root().join("NOTICE"))? + COPYRIGHT))?;
    for (file, place) in [("apparmor", "share/phalanx/apparmor"), ("lintian", "share/lintian/overrides/phalanx")] {
        write(&usr.join(place), &fs::read_to_string(source(file))?)?;
    }

    // In a Debian version, `~` sorts before the release, as `-` does in Cargo's.
    let version = VERSION.replace('-', "~");
    write_changelog(&usr.join(DOC), &version, time, maintainer)?;

    let versions = output(Command::new("readelf").args(["--version-info", "--wide"]).arg(usr.join("bin/phalanx")))?;
    let glibc = oldest_glibc(&versions).ok_or("the binary is not linked against glibc")?;
    let usage = output(Command::new("du").args(["-sk", "--apparent-size"]).arg(&usr))?;
    let fields = fs::read_to_string(source("control"))?
        .replace("@VERSION@", &version)
        .replace("@MAINTAINER@", maintainer)
        .replace("@ARCH@", arch.debian)
        .replace("@GLIBC@", glibc)
        .replace("@SIZE@", usage.split('\t').next().unwrap_or_default());
    write(&control.join("control"), &fields)?;
    for script in ["postinst", "postrm", "prerm"] {
        output(Command::new("install").arg(source(script)).arg(&control))?;
    }
    let sums = "find usr -type f -print0 | LC_ALL=C sort -z | xargs -0 md5sum";
    write(&control.join("md5sums"), &output(Command::new("sh").args(["-c", sums]).current_dir(&package))?)?;
    output(Command::new("chmod").args(["-R", "u=rwX,go=rX,a-s"]).arg(&package))?;

    let file = out.join(format!("phalanx_{version}_{}.deb", arch.debian));
    let mut build = Command::new("dpkg-deb");
    // Ubuntu's default is zstd, which older versions of dpkg cannot unpack.
    build.args(["--root-owner-group", "-Zgzip", "-z6", "--build"]).arg(&package).arg(file);
    output(build.env("SOURCE_DATE_EPOCH", time))?;
    eprintln!("== packaged {}, which needs glibc {glibc} or newer", arch.name);
    Ok(())
}

/// Writes the changelog in Debian's format, and the release notes that it refers to.
fn write_changelog(doc: &Path, version: &str, time: &str, maintainer: &str) -> Result {
    let date = output(Command::new("date").args(["-uR", &format!("--date=@{time}")]))?;
    let entry = fs::read_to_string(source("changelog"))?
        .replace("@VERSION@", version)
        .replace("@MAINTAINER@", maintainer)
        .replace("@DATE@", date.trim());

    write(&doc.join("changelog"), &entry)?;
    fs::copy(root().join("CHANGELOG.md"), doc.join("NEWS"))?;
    output(Command::new("gzip").args(["-9", "--no-name", "changelog", "NEWS"]).current_dir(doc)).map(drop)
}

/// Returns the highest glibc symbol version in the output of `readelf --version-info`.
fn oldest_glibc(versions: &str) -> Option<&str> {
    let numbers = |version: &str| version.split('.').map(|part| part.parse().ok()).collect::<Option<Vec<u32>>>();
    let named = versions.split_whitespace().filter_map(|word| word.strip_prefix("GLIBC_"));
    named.filter_map(|version| Some((numbers(version)?, version))).max().map(|(_, version)| version)
}

fn write_checksums(dir: &Path) -> Result {
    let mut files = fs::read_dir(dir)?.map(|entry| Ok(entry?.file_name())).collect::<Result<Vec<_>>>()?;
    files.retain(|file| file != "SHA256SUMS");
    files.sort();
    write(&dir.join("SHA256SUMS"), &output(Command::new("sha256sum").args(files).current_dir(dir))?)
}

fn source(file: &str) -> PathBuf {
    root().join("tools/xtask/dist").join(file)
}

fn write(file: &Path, text: &str) -> Result {
    let written = file.parent().map_or(Ok(()), fs::create_dir_all).and_then(|()| fs::write(file, text));
    written.map_err(|error| format!("cannot write {}: {error}", file.display()).into())
}

fn remove(dir: &Path) -> Result {
    if dir.exists() {
        fs::remove_dir_all(dir).map_err(|error| format!("cannot remove {}: {error}", dir.display()))?;
    }
    Ok(())
}
