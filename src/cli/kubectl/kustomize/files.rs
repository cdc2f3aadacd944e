//! File access for kustomizations. A kustomization can read files in or below its own directory, and include other
//! kustomizations from anywhere.
//!
//! Symbolic links are resolved before this check, so they cannot escape.

use std::io::{self, Read};
use std::path::{Path, PathBuf};

use phalanx_api::yaml;
use phalanx_cli_base::CliError;

use crate::manifest::INPUT_BYTES_MAX;

/// Names that a directory's kustomization may have.
const NAMES: [&str; 3] = ["kustomization.yaml", "kustomization.yml", "Kustomization"];

/// A file system: the disk, or memory in tests.
pub trait Files {
    /// The path without links, `.` and `..`.
    ///
    /// # Errors
    /// The path does not exist.
    fn real(&self, path: &Path) -> io::Result<PathBuf>;
    fn is_dir(&self, path: &Path) -> bool;
    /// # Errors
    /// It cannot be read, or is too large.
    fn read(&self, path: &Path) -> io::Result<Vec<u8>>;
}

/// The files of this machine.
pub struct Disk;

impl Files for Disk {
    fn real(&self, path: &Path) -> io::Result<PathBuf> {
        path.canonicalize()
    }

    fn is_dir(&self, path: &Path) -> bool {
        path.is_dir()
    }

    fn read(&self, path: &Path) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        std::fs::File::open(path)?.take(INPUT_BYTES_MAX + 1).read_to_end(&mut bytes)?;
        match bytes.len() as u64 > INPUT_BYTES_MAX {
            true => Err(io::Error::other(format!("more than {} MiB", INPUT_BYTES_MAX >> 20))),
            false => Ok(bytes),
        }
    }
}

/// The directory of one kustomization.
pub struct Folder<'a> {
    files: &'a dyn Files,
    /// The path as shown in messages: relative to what the user gave.
    shown: PathBuf,
    real: PathBuf,
}

impl<'a> Folder<'a> {
    /// # Errors
    /// There is no such directory.
    pub fn open(files: &'a dyn Files, path: &Path) -> Result<Self, CliError> {
        let shown = path.display().to_string();
        let failed = |error: io::Error| {
            CliError::new(match is_remote(&shown) {
                true => {
                    format!("{shown}: remote kustomizations are not supported; download it and use the local directory")
                }
                false => format!("{shown}: {error}"),
            })
        };
        let real = files.real(path).map_err(failed)?;
        match files.is_dir(&real) {
            true => Ok(Self { files, shown: path.to_owned(), real }),
            false => Err(CliError::new(format!("{shown}: a kustomization is a directory with a {}", NAMES[0]))),
        }
    }

    /// Whether both are the same directory.
    pub fn is(&self, other: &Self) -> bool {
        self.real == other.real
    }

    /// The path of an entry, for messages.
    pub fn shown(&self, entry: &str) -> String {
        let entry = entry.strip_prefix("./").unwrap_or(entry);
        self.shown.join(entry).display().to_string()
    }

    /// The directory that an entry names, if it is one.
    pub fn folder(&self, entry: &str) -> Option<Self> {
        let real = self.files.real(&self.real.join(entry)).ok()?;
        self.files.is_dir(&real).then(|| Self { files: self.files, shown: self.shown.join(entry), real })
    }

    /// Whether an entry names a file.
    pub fn has_file(&self, entry: &str) -> bool {
        self.files.real(&self.real.join(entry)).is_ok_and(|real| !self.files.is_dir(&real))
    }

    /// The bytes of a file.
    ///
    /// # Errors
    /// It cannot be read, or is neither in this directory nor below it.
    pub fn read(&self, entry: &str) -> Result<Vec<u8>, CliError> {
        let shown = self.shown(entry);
        let failed = |error: io::Error| CliError::new(format!("{shown}: {error}"));
        let real = self.files.real(&self.real.join(entry)).map_err(failed)?;
        if !real.starts_with(&self.real) {
            return Err(CliError::new(format!(
                "{shown}: this file is not in or below {}, so the kustomization cannot read it; \
                 only a directory with its own {} may be elsewhere",
                self.shown.display(),
                NAMES[0]
            )));
        }
        self.files.read(&real).map_err(failed)
    }

    /// The text of a file.
    ///
    /// # Errors
    /// As for [`Folder::read`], or the file is not text.
    pub fn text(&self, entry: &str) -> Result<String, CliError> {
        let bytes = self.read(entry)?;
        let text = yaml::text(&bytes).map_err(|error| CliError::new(format!("{}: {error}", self.shown(entry))))?;
        Ok(text.into_owned())
    }

    /// The name of this directory's kustomization.
    ///
    /// # Errors
    /// There is none, or more than one.
    pub fn kustomization(&self) -> Result<&'static str, CliError> {
        let mut found = NAMES.into_iter().filter(|name| self.has_file(name));
        let shown = self.shown.display();
        match (found.next(), found.next()) {
            (Some(name), None) => Ok(name),
            (None, _) => Err(CliError::new(format!("{shown}: there is no {} in this directory", NAMES.join(" or ")))),
            (Some(one), Some(other)) => {
                Err(CliError::new(format!("{shown}: found both {one} and {other}; keep only one")))
            }
        }
    }
}

/// Returns whether an entry is a URL or a repository in one of Kustomize's forms.
pub fn is_remote(entry: &str) -> bool {
    entry.contains("://")
        || entry.contains("?ref=")
        || ["github.com/", "git@", "git::", "gh:"].iter().any(|start| entry.starts_with(start))
}
