//! The architectures that this machine can run: the native one, and its 32-bit variant, which has different system
//! calls and numbers.
//!
//! Does no I/O. Used by `seccomp` to parse and compile profiles.
use super::{names, names_32};

/// A system call architecture.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Arch {
    /// The architecture that this binary was built for.
    Native,
    /// 32-bit programs on x86_64.
    X86,
    /// 32-bit programs on aarch64.
    Arm,
}

impl Arch {
    /// The 32-bit architecture of this machine.
    pub const COMPAT: Option<Self> = if cfg!(target_arch = "x86_64") {
        Some(Self::X86)
    } else if cfg!(target_arch = "aarch64") {
        Some(Self::Arm)
    } else {
        None
    };

    /// Returns the name used in profiles.
    pub fn name(self) -> &'static str {
        match self {
            Self::Native if cfg!(target_arch = "aarch64") => "SCMP_ARCH_AARCH64",
            Self::Native => "SCMP_ARCH_X86_64",
            Self::X86 => "SCMP_ARCH_X86",
            Self::Arm => "SCMP_ARCH_ARM",
        }
    }

    /// Returns the kernel's identifier (`AUDIT_ARCH_*`).
    pub fn audit(self) -> u32 {
        match self {
            Self::Native if cfg!(target_arch = "aarch64") => 0xc000_00b7,
            Self::Native => 0xc000_003e,
            Self::X86 => 0x4000_0003,
            Self::Arm => 0x4000_0028,
        }
    }

    fn own(self) -> &'static [(&'static str, i64)] {
        match self {
            Self::Native => &[],
            Self::X86 => names_32::X86,
            Self::Arm => names_32::ARM,
        }
    }

    /// Returns the number of a system call, or `None` if this architecture lacks it.
    pub fn number(self, name: &str) -> Option<i64> {
        match self {
            Self::Native => names::number(name),
            _ => {
                let all = self.own().iter().chain(names_32::SHARED);
                all.into_iter().find(|(known, _)| *known == name).map(|(_, number)| *number)
            }
        }
    }

    /// The names of all system calls.
    pub fn names(self) -> Vec<&'static str> {
        match self {
            Self::Native => names::all().collect(),
            _ => self.own().iter().chain(names_32::SHARED).map(|(name, _)| *name).collect(),
        }
    }
}
