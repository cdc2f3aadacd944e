//! Replaces `kernel` on systems other than Linux, where no file system has project quotas.
use std::fs::File;
use std::io::{self, ErrorKind};

pub struct Used {
    pub files: u64,
}

pub fn is_enforced(_: &File) -> bool {
    false
}

pub fn used(_: &File, _project: u32) -> io::Result<Used> {
    Err(ErrorKind::Unsupported.into())
}

pub fn limit(_: &File, _project: u32, _bytes: u64) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

pub fn project(_: &File) -> io::Result<u32> {
    Err(ErrorKind::Unsupported.into())
}

pub fn give(_: &File, _project: u32) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}
