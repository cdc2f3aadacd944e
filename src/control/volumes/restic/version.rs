//! What differs between the supported versions of restic.

use std::fmt;
use std::path::Path;

use super::{Invocation, ResticError, process};

/// The major and minor version of restic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version(u32, u32);

impl Version {
    /// Parses the output of `restic version`.
    pub fn parse(text: &str) -> Option<Self> {
        let mut numbers = text.strip_prefix("restic ")?.split(['.', ' ', '-']).map(|number| number.parse().ok());
        Some(Self(numbers.next()??, numbers.next()??))
    }

    /// Fails unless this node has a supported version.
    pub(crate) async fn installed(node: &str, agent: &Path) -> Result<Self, ResticError> {
        let text = process::run(node, Invocation::new(agent, &["version"])).await?.success()?;
        let version = Self::parse(&text).ok_or(ResticError::Unreadable("the version"))?;
        if version.is_supported() { Ok(version) } else { Err(ResticError::TooOld(version)) }
    }

    /// Whether it knows version 2 of the repository format.
    pub fn is_supported(self) -> bool {
        self >= Self(0, 14)
    }

    /// Whether it restores sparse files with their holes.
    pub fn keeps_holes(self) -> bool {
        self >= Self(0, 15)
    }

    /// Whether it saves link targets that are not UTF-8.
    pub fn keeps_link_targets(self) -> bool {
        self >= Self(0, 16)
    }

    /// Whether `restore --verify` accepts a file with hard links that grew during the backup. Every version checks the
    /// hash of what it downloads.
    pub(crate) fn verifies_hard_links(self) -> bool {
        self >= Self(0, 18)
    }
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}", self.0, self.1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_compared_by_number() {
        let parse = |number: &str| Version::parse(&format!("restic {number} compiled with go1.19.8 on linux/amd64"));

        assert!(!parse("0.9.6").unwrap().is_supported());
        assert!(parse("0.14.0").is_some_and(|version| version.is_supported() && !version.keeps_holes()));
        assert!(parse("0.18.1-dev (compiled manually)").unwrap().verifies_hard_links());
        assert!(parse("1.0.0").unwrap().keeps_link_targets());
        assert_eq!(parse("unknown"), None);
    }
}
