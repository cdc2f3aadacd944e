//! Tests of the options, and of `install.sh` with a shell script in place of the binary.

use std::io::Read;
use std::os::unix::fs::PermissionsExt;

use phalanx_test_support::skip;

use super::*;

#[test]
fn the_newest_symbol_version_is_the_oldest_glibc() {
    let versions = "Name: GCC_4.2.0 Flags: none\nName: GLIBC_2.9\nName: GLIBC_2.34\nName: GLIBC_2.3.4 GLIBC_PRIVATE";
    assert_eq!(oldest_glibc(versions), Some("2.34"));
    assert_eq!(oldest_glibc("No version information found in this file."), None);
}

#[test]
fn options_select_each_architecture_once() {
    let names = |options: &[&str]| parse(options).map(|all| Vec::from_iter(all.iter().map(|(arch, _)| arch.name)));
    let this = env::current_exe().unwrap();
    let this = this.to_str().unwrap();
    assert_eq!(names(&[]).unwrap(), ["x86_64", "aarch64"]);
    assert_eq!(names(&["--arch", "arm64"]).unwrap(), ["aarch64"]);
    assert_eq!(names(&["--binary", this]).unwrap(), [env::consts::ARCH]);
    for wrong in
        [&["--arch"][..], &["--arch", "mips"], &["--binary", "/dev/null"], &["--binary", this, "--binary", this]]
    {
        assert!(names(wrong).is_err(), "{wrong:?}");
    }
}

#[test]
fn the_install_script_replaces_the_binary_only_with_a_verified_one_that_runs() {
    let temporary = tempfile::tempdir().unwrap();
    let dir = temporary.path().join("with 'quotes' and spaces");
    let (out, prefix) = (dir.join("out"), dir.join("prefix"));
    let (name, installed) = (format!("phalanx-1.0.0-linux-{}", env::consts::ARCH), prefix.join("bin/phalanx"));
    fs::create_dir_all(&out).unwrap();
    let pack = |script: &str| {
        let binary = dir.join(&name).join("bin/phalanx");
        write(&binary, &format!("#!/bin/sh\n{script}")).unwrap();
        fs::set_permissions(binary, fs::Permissions::from_mode(0o700)).unwrap();
        write(&dir.join(&name).join("share/man/man1/phalanx.1"), script).unwrap();
        tarball(&dir, &name, &out, "86400").unwrap();
    };
    let install = || output(Command::new("sh").arg(source("install.sh")).arg("--prefix").arg(&prefix).arg(&out));

    pack("echo first");
    write_checksums(&out).unwrap();
    install().unwrap();
    assert_eq!(fs::metadata(&installed).unwrap().permissions().mode() & 0o7777, 0o755);
    let mut running = fs::File::open(&installed).unwrap();

    pack("exit 1");
    assert!(install().unwrap_err().to_string().contains("does not match"));
    write_checksums(&out).unwrap();
    assert!(install().unwrap_err().to_string().contains("does not run"));
    assert_eq!(output(&mut Command::new(&installed)).unwrap(), "first\n");
    assert_eq!(fs::read_to_string(prefix.join("share/man/man1/phalanx.1")).unwrap(), "echo first");
    assert_eq!(fs::read_dir(prefix.join("bin")).unwrap().count(), 1);

    pack("echo second");
    write_checksums(&out).unwrap();
    install().unwrap();
    assert_eq!(output(&mut Command::new(&installed)).unwrap(), "second\n");
    let mut old = String::new();
    running.read_to_string(&mut old).unwrap();
    assert!(old.ends_with("first"), "the old file was overwritten in place");
}

#[test]
fn the_install_script_links_the_binary_only_if_sudo_does_not_find_it() -> Result {
    let temporary = tempfile::tempdir()?;
    let dir = temporary.path();
    let name = format!("phalanx-1.0.0-linux-{}", env::consts::ARCH);
    let out = dir.join("out");
    for directory in [&out, &dir.join("usr/sbin"), &dir.join(&name).join("share")] {
        fs::create_dir_all(directory)?;
    }
    write(&dir.join(&name).join("bin/phalanx"), "#!/bin/sh\n")?;
    tarball(dir, &name, &out, "86400")?;
    write_checksums(&out)?;

    for (searched, target) in [("usr/local/bin", None), ("usr/sbin", Some(dir.join("usr/local/bin/phalanx")))] {
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"sudo() { echo "$SEARCHED"; }; . "$0""#]).env("SEARCHED", dir.join(searched));
        output(shell.arg(source("install.sh")).arg("--prefix").arg(dir.join("usr/local")).arg(&out))?;
        assert_eq!(dir.join("usr/sbin/phalanx").read_link().ok(), target);
    }
    Ok(())
}

#[test]
fn the_debian_package_has_a_maintainer_address_and_a_changelog() -> Result {
    assert!(maintainer(None, Some("no address".into())).is_err());
    let maintainer = maintainer(Some("Test".into()), Some("test@example.com".into()))?;
    if !is_installed("dpkg-deb") {
        skip("dpkg-deb");
        return Ok(());
    }

    let dir = tempfile::tempdir()?;
    let tree = dir.path().join("tree");
    for file in ["bin/phalanx", "share/zsh/site-functions/_phalanx", "share/doc/phalanx/LICENSE"] {
        write(&tree.join(file), "")?;
    }
    fs::copy("/bin/sh", tree.join("bin/phalanx"))?;
    deb(&ARCHES[0], &tree, dir.path(), "86400", &maintainer)?;

    let shell = |line: &str| output(Command::new("sh").args(["-c", line]).current_dir(dir.path()));
    assert_eq!(shell("dpkg-deb --field *.deb Maintainer")?, "Test <test@example.com>\n");
    let changelog = shell("dpkg-deb --extract *.deb . && zcat usr/share/doc/phalanx/changelog.gz")?;
    assert!(changelog.starts_with(&format!("phalanx ({})", VERSION.replace('-', "~"))), "{changelog}");
    assert!(changelog.ends_with("\n -- Test <test@example.com>  Fri, 02 Jan 1970 00:00:00 +0000\n"), "{changelog}");
    assert_eq!(shell("zcat usr/share/doc/phalanx/NEWS.gz")?, fs::read_to_string(root().join("CHANGELOG.md"))?);
    Ok(())
}

#[test]
fn a_man_page_is_left_aligned_from_its_first_section() {
    assert_eq!(left_aligned(".TH a 1\n.SH A\n.SH B\n"), ".TH a 1\n.ds AD l\n.ad l\n.SH A\n.SH B\n");
}
