//! Gives a volume's failure its type.
use std::io::ErrorKind;

use phalanx_api::cause;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::spares::is_full;

use super::{Cause, VolumeError};

impl VolumeError {
    /// The message of the `FailedMount` event.
    pub(crate) fn marked_message(&self) -> String {
        let cause = match self {
            Self::SetUp { cause, .. } => type_of(cause),
            Self::Mount { .. } => None,
        };
        cause::Cause::mark_if_known(cause, &in_one_line(self))
    }
}

fn type_of(cause: &Cause) -> Option<cause::Cause> {
    match cause {
        Cause::Object(error) => error.cause(),
        Cause::NoKey { .. } => Some(cause::Cause::MissingKey),
        Cause::HostPath(_) => Some(cause::Cause::HostPathMismatch),
        Cause::NotHere { .. } => Some(cause::Cause::VolumeDataMissing),
        // Without an error number, it is the memory for Secrets that is full.
        Cause::Io { source, .. } if is_full(source) => source.raw_os_error().map(|_| cause::Cause::DiskFull),
        Cause::Io { source, .. } | Cause::HostPathIo { source, .. } => match source.kind() {
            ErrorKind::PermissionDenied | ErrorKind::NotADirectory => Some(cause::Cause::DirectoryNotWritable),
            ErrorKind::ReadOnlyFilesystem => Some(cause::Cause::DiskReadOnly),
            // `FileOrCreate` does not create the directory.
            ErrorKind::NotFound if matches!(cause, Cause::HostPathIo { .. }) => Some(cause::Cause::HostPathMismatch),
            _ => None,
        },
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use std::io;

    use nix::errno::Errno;

    use super::*;
    use crate::env::EnvError;

    #[test]
    fn a_failure_is_marked_by_its_error_and_not_by_its_words() {
        let io = |source| Cause::Io { path: "/no space/left".into(), source };
        for (cause, expected) in [
            (EnvError::NoSecret("s".into()).into(), Some(cause::Cause::MissingObject)),
            (io(Errno::ENOSPC.into()), Some(cause::Cause::DiskFull)),
            (io(Errno::EACCES.into()), Some(cause::Cause::DirectoryNotWritable)),
            (io(Errno::EROFS.into()), Some(cause::Cause::DiskReadOnly)),
            (
                Cause::HostPathIo { path: "/a".into(), source: Errno::EACCES.into() },
                Some(cause::Cause::DirectoryNotWritable),
            ),
            (io(Errno::EIO.into()), None),
            (io(io::Error::new(ErrorKind::StorageFull, "memory")), None),
            (Cause::Mount("not found".into()), None),
        ] {
            let error = VolumeError::SetUp { volume: "v".into(), cause };
            assert_eq!(cause::Cause::split(&error.marked_message()), (in_one_line(&error).as_str(), expected));
        }
    }
}
