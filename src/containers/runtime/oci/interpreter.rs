//! Explains why the kernel did not execute a program that exists.
//!
//! `execve` returns "no such file or directory" for a missing ELF loader or `#!` interpreter too, without naming it.
//! `start` calls this inside the container, and only after a failure.
use std::ffi::OsStr;
use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{FileExt, PermissionsExt};
use std::path::{Path, PathBuf};

use nix::errno::Errno;
use phalanx_api::cause::Cause;

/// How much of a file the kernel reads to find its format.
const HEAD_BYTES: usize = 256;
/// The kernel's limit on interpreters of interpreters, plus the last one's loader.
const DEPTH_MAX: usize = 6;
const PATH_BYTES_MAX: usize = 4096;
/// The type of the ELF program header that names the loader.
const PT_INTERP: u64 = 3;
/// ELF machine numbers, with their names in Rust and in images.
const MACHINES: [(u64, &str, &str); 8] = [
    (3, "x86", "386"),
    (21, "powerpc64", "ppc64"),
    (22, "s390x", "s390x"),
    (40, "arm", "arm"),
    (62, "x86_64", "amd64"),
    (183, "aarch64", "arm64"),
    (243, "riscv64", "riscv64"),
    (258, "loongarch64", "loong64"),
];

/// Returns the cause and a sentence about the file at fault, after executing `program` failed with `errno`.
pub fn explain(program: &Path, errno: Errno) -> Option<(Cause, String)> {
    let mut path = program.to_owned();
    for _ in 0..DEPTH_MAX {
        let file = File::open(&path).ok()?;
        let head = read(&file, 0, HEAD_BYTES)?;
        let (role, needed) = if let Some(line) = head.strip_prefix(b"#!") {
            let line = line.split(|byte| b"\n\0".contains(byte)).next()?;
            ("interpreter", to_path(line.split(|byte| b" \t".contains(byte)).find(|word| !word.is_empty())?))
        } else if head.starts_with(b"\x7fELF") {
            // After any other error, the machine can run or emulate this architecture.
            if let Some(why) = foreign(&head).filter(|_| matches!(errno, Errno::ENOEXEC | Errno::ELIBBAD)) {
                return Some((Cause::WrongPlatform, format!("{path:?} {why}")));
            }
            ("ELF loader", loader(&file, &head)?)
        } else {
            let why = format!("{path:?} is not a Linux program, and has no #! line");
            return (errno == Errno::ENOEXEC).then_some((Cause::InvalidProgram, why));
        };
        let fault = match needed.metadata() {
            Ok(found) if found.is_file() && found.permissions().mode() & 0o111 != 0 => {
                path = needed;
                continue;
            }
            Ok(_) => "is not executable",
            Err(_) if needed.as_os_str().as_bytes().ends_with(b"\r") => {
                "does not exist: convert the script's line ends from CRLF to LF"
            }
            Err(error) if error.kind() == ErrorKind::PermissionDenied => "is not accessible to the container's user",
            Err(_) => "does not exist in the container",
        };
        return Some((Cause::InvalidProgram, format!("{path:?} needs the {role} {needed:?}, which {fault}")));
    }
    None
}

/// Describes an ELF file that is not for this machine's architecture.
fn foreign(head: &[u8]) -> Option<String> {
    let machine = number(head, head, 18, 2)?;
    let (own, _, own_name) = MACHINES.into_iter().find(|(_, arch, _)| *arch == std::env::consts::ARCH)?;
    let name = MACHINES.into_iter().find(|(known, ..)| *known == machine).map_or("another architecture", |of| of.2);
    (machine != own).then(|| format!("is built for {name}, but this node is {own_name}"))
}

/// Returns the loader that an ELF file names.
fn loader(file: &File, head: &[u8]) -> Option<PathBuf> {
    // The size of an address, and the positions of e_phoff, e_phentsize, p_offset and p_filesz.
    let (word, table, entry, start, length) =
        if head.get(4) == Some(&2) { (8, 32, 54, 8, 32) } else { (4, 28, 42, 4, 16) };
    let table = number(head, head, table, word)?;
    let (size, count) = (number(head, head, entry, 2)?, number(head, head, entry + 2, 2)?);
    let mut headers = (0..count).map_while(|index| read(file, table.checked_add(index * size)?, length + word));
    let header = headers.find(|header| number(head, header, 0, 4) == Some(PT_INTERP))?;
    let name = read(file, number(head, &header, start, word)?, PATH_BYTES_MAX)?;
    name.split(|byte| *byte == 0).next().map(to_path)
}

/// Reads a number from `bytes`, in the byte order of the ELF file that begins with `head`.
fn number(head: &[u8], bytes: &[u8], at: usize, width: usize) -> Option<u64> {
    let field = bytes.get(at..at + width)?.iter();
    let push = |number: u64, byte: &u8| (number << 8) | u64::from(*byte);
    Some(if head.get(5) == Some(&2) { field.fold(0, push) } else { field.rev().fold(0, push) })
}

fn read(file: &File, at: u64, most: usize) -> Option<Vec<u8>> {
    let mut bytes = vec![0; most];
    let length = file.read_at(&mut bytes, at).ok()?;
    bytes.truncate(length);
    Some(bytes)
}

fn to_path(bytes: &[u8]) -> PathBuf {
    OsStr::from_bytes(bytes).into()
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    /// A little-endian ELF file whose second program header names `loader`.
    fn elf(is_64: bool, machine: u8, loader: &str) -> Vec<u8> {
        let mut bytes = b"\x7fELF\x01\x01".to_vec();
        bytes.resize(200, 0);
        let fields = match is_64 {
            true => [(4, 2), (32, 64), (54, 56), (56, 2), (120, 3), (128, 200)],
            false => [(4, 1), (28, 52), (42, 32), (44, 2), (84, 3), (88, 200)],
        };
        for (at, value) in fields {
            bytes[at] = value;
        }
        bytes[18] = machine;
        [bytes, format!("{loader}\0").into_bytes()].concat()
    }

    #[test]
    fn exec_failure_names_the_file_at_fault() {
        let dir = tempfile::tempdir().unwrap();
        let write = |name: &str, content: &[u8]| {
            let path = dir.path().join(name);
            fs::write(&path, content).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
            path
        };
        let script = |interpreter: &Path| format!("#!{}\n", interpreter.display()).into_bytes();
        let (dynamic, other) = (write("dynamic", &elf(true, 22, "/no/ld.so")), write("other", &elf(true, 22, "")));
        let no_loader = "needs the ELF loader \"/no/ld.so\", which does not exist in the container";
        for (content, errno, why) in [
            (
                b"#! /no/bash -e\n".to_vec(),
                Errno::ENOENT,
                "needs the interpreter \"/no/bash\", which does not exist in",
            ),
            (b"#!/bin/sh\r\ntrue\r\n".to_vec(), Errno::ENOENT, "\"/bin/sh\\r\", which does not exist: convert"),
            (script(dir.path()), Errno::EACCES, "which is not executable"),
            (elf(true, 62, "/no/ld.so"), Errno::ENOENT, no_loader),
            (elf(false, 3, "/no/ld.so"), Errno::ENOENT, no_loader),
            (script(&dynamic), Errno::ENOENT, "dynamic\" needs the ELF loader"),
            (elf(true, 22, "/no/ld.so"), Errno::ENOEXEC, "program\" is built for s390x, but this node is "),
            (script(&other), Errno::ENOEXEC, "other\" is built for s390x"),
            (b"true\n".to_vec(), Errno::ENOEXEC, "is not a Linux program, and has no #! line"),
        ] {
            let (cause, found) = explain(&write("program", &content), errno).expect(why);
            assert!(found.contains(why), "{found} lacks {why}");
            assert_eq!(cause, if why.contains("s390x") { Cause::WrongPlatform } else { Cause::InvalidProgram });
        }
        let endless = script(&dir.path().join("program"));
        for content in [&b"\x7fELF"[..], b"#!\n", &elf(true, 62, "")[..100], &endless] {
            assert_eq!(explain(&write("program", content), Errno::ENOENT), None);
        }
    }
}
