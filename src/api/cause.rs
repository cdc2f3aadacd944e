//! The type of a failure, which travels at the end of its message: `no such image [ImageNotFound]`.
//!
//! Statuses and events have Kubernetes' reasons, which are too coarse to choose advice by, and no other field for a
//! type. Whoever detects a failure marks its message, and `why` reads only the mark, never the words before it.

use serde::de::value::StrDeserializer;
use serde::{Deserialize, de};

/// Why something failed. A reader ignores a name that it does not know, so names may be added, but never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Cause {
    /// The registry has no image with this name and tag.
    ImageNotFound,
    /// The registry denies access. Many also answer so for an image that does not exist.
    ImageAccessDenied,
    /// The registry denies access, and a pull secret of the pod is missing or unusable.
    PullSecretUnusable,
    /// The registry's rate limit is exceeded.
    RegistryRateLimit,
    /// The registry, or its token service or storage, answers with a server error.
    RegistryOutage,
    /// The registry, or its token service or storage, cannot be reached.
    RegistryUnreachable,
    /// The node does not accept the registry's certificate.
    RegistryCertificate,
    /// The registry does not use TLS.
    RegistryWithoutTls,
    /// The image is for another architecture or operating system than the node's.
    WrongPlatform,
    /// The node's `registries.yaml` is invalid.
    InvalidRegistries,
    /// The node's `policy.yaml` is invalid.
    InvalidImagePolicy,
    /// The node's image policy rejects the image.
    ImageRejected,
    /// The node's disk has no free space, inodes or quota.
    DiskFull,
    /// The node's file system is read-only.
    DiskReadOnly,
}

impl Cause {
    /// Returns the message with this cause at its end, in place of any other.
    pub fn mark(self, message: &str) -> String {
        format!("{} [{self:?}]", Self::split(message).0)
    }

    /// Returns a message without its mark, and the cause that the mark names.
    pub fn split(message: &str) -> (&str, Option<Self>) {
        let marked = message.strip_suffix(']').and_then(|rest| rest.rsplit_once(" ["));
        let Some((text, name)) = marked else { return (message, None) };

        match Self::deserialize(StrDeserializer::<de::value::Error>::new(name)) {
            Ok(cause) => (text, Some(cause)),
            Err(_) => (message, None),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_known_mark_counts() {
        let marked = Cause::RegistryOutage.mark("it said [ImageNotFound] again");
        assert_eq!(Cause::split(&marked), ("it said [ImageNotFound] again", Some(Cause::RegistryOutage)));
        assert_eq!(Cause::DiskFull.mark(&marked), "it said [ImageNotFound] again [DiskFull]");

        for plain in ["", "not found", "ports [80]", "no [CauseOfTheFuture]"] {
            assert_eq!(Cause::split(plain), (plain, None));
        }
    }
}
