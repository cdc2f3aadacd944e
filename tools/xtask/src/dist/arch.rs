//! The architectures of a release, and Debian's tools that build and run their binaries on another one.

use std::env;
use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::Command;

use super::is_installed;
use crate::{Result, output, root};

pub const ARCHES: &[Arch] = &[
    Arch { name: "x86_64", debian: "amd64", elf_machine: 62 },
    Arch { name: "aarch64", debian: "arm64", elf_machine: 183 },
];

#[derive(Debug)]
pub struct Arch {
    /// As `uname -m` prints it.
    pub name: &'static str,
    pub debian: &'static str,
    elf_machine: u8,
}

impl Arch {
    pub fn named(name: &str) -> Result<&'static Self> {
        let found = ARCHES.iter().find(|arch| arch.name == name || arch.debian == name);
        found.ok_or_else(|| format!("unknown architecture `{name}`: use x86_64 or aarch64").into())
    }

    pub fn of_binary(file: &Path) -> Result<&'static Self> {
        let mut header = Vec::new();
        let read = File::open(file).and_then(|file| file.take(20).read_to_end(&mut header));
        read.map_err(|error| format!("cannot read {}: {error}", file.display()))?;
        let fits = |arch: &&Self| header.starts_with(b"\x7fELF") && header.ends_with(&[arch.elf_machine, 0]);
        let found = ARCHES.iter().find(fits);
        found.ok_or_else(|| format!("{} is not a Linux binary for x86_64 or aarch64", file.display()).into())
    }

    pub fn is_native(&self) -> bool {
        self.name == env::consts::ARCH
    }

    pub fn target(&self) -> String {
        format!("{}-unknown-linux-gnu", self.name)
    }

    pub fn linker_variable(&self) -> String {
        format!("CARGO_TARGET_{}_LINKER", self.target().to_uppercase().replace('-', "_"))
    }

    pub fn linker(&self) -> String {
        env::var(self.linker_variable()).unwrap_or_else(|_| format!("{}-linux-gnu-gcc", self.name))
    }

    /// Returns a command that runs a program of this architecture.
    pub fn command(&self, program: &Path) -> Command {
        if self.is_native() {
            return Command::new(program);
        }
        let mut command = Command::new(self.emulator());
        command.arg("-L").arg(self.libraries()).arg(program);
        command
    }

    /// Returns the Debian packages to install before a binary can be run and, with `builds`, built.
    pub fn missing_packages(&self, builds: bool) -> Vec<String> {
        if self.is_native() {
            return Vec::new();
        }
        let has = |library: &str| Path::new(&self.libraries()).join("lib").join(library).exists();
        let needs = [
            (is_installed(&self.emulator()), "qemu-user-static".to_owned()),
            (has("libgcc_s.so.1"), format!("libgcc-s1-{}-cross", self.debian)),
            (!builds || has("libc.so"), format!("libc6-dev-{}-cross", self.debian)),
            (!builds || is_installed(&self.linker()), format!("gcc-{}-linux-gnu", self.name.replace('_', "-"))),
        ];
        needs.into_iter().filter(|(present, _)| !present).map(|(_, package)| package).collect()
    }

    /// Returns the directory of the standard library, which exists only if that is installed.
    pub fn standard_library(&self) -> Result<PathBuf> {
        let dir = output(rustc().args(["--print", "target-libdir", "--target", &self.target()]))?;
        Ok(PathBuf::from(dir.trim_end()))
    }

    fn emulator(&self) -> String {
        format!("qemu-{}-static", self.name)
    }

    fn libraries(&self) -> String {
        format!("/usr/{}-linux-gnu", self.name)
    }
}

/// Returns a command for the compiler that Cargo uses.
fn rustc() -> Command {
    let mut command = Command::new(env::var_os("RUSTC").unwrap_or_else(|| "rustc".into()));
    command.current_dir(root());
    command
}
