//! The type of a failure, which travels at the end of its message: `no such image [ImageNotFound]`.
//!
//! Statuses and events have Kubernetes' reasons, which are too coarse to choose advice by, and no other field for a
//! type. Whoever detects a failure marks its message, and `why` reads only the mark, never the words before it.

use serde::de::value::StrDeserializer;
use serde::{Deserialize, de};

use crate::event_queue::COMBINED;

/// The reasons of events that report why a pod is not created or set up.
pub const BLOCKING_EVENTS: [&str; 3] = ["FailedCreate", "FailedMount", "FailedCreatePodSandBox"];

/// Why something failed. A reader ignores a name that it does not know, so names may be added, but never changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Cause {
    /// The registry has no image with this name and tag.
    ImageNotFound,
    /// The registry denies access. Many also answer so for an image that does not exist.
    ImageAccessDenied,
    /// The registry denies access, and a pull secret of the pod is missing or unusable.
    PullSecretUnusable,
    /// The image cannot be found or accessed, and one with a similar name is loaded.
    SimilarImageLoaded,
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

    /// A container's command does not exist, or is not executable.
    InvalidCommand,
    /// A container's program has an unknown format, or its interpreter or ELF loader is unusable.
    InvalidProgram,
    /// `runAsNonRoot` is set, but the image's user is root, or cannot be shown not to be.
    ImageRunsAsRoot,
    /// `runAsNonRoot` is set, but `runAsUser` is 0.
    RunAsUserIsRoot,
    /// A memory limit is too low to start any program.
    MemoryLimitTooLow,
    /// A ConfigMap or Secret that the pod refers to does not exist.
    MissingObject,
    /// A ConfigMap or Secret lacks a key that the pod refers to.
    MissingKey,

    /// The path of a volume on the node is missing, or has another type than required.
    HostPathMismatch,
    /// The node cannot create a volume's directory.
    DirectoryNotWritable,
    /// The node does not have the data of a claim.
    VolumeDataMissing,
    /// A block volume is listed in `volumeMounts`.
    BlockVolumeMounted,
    /// A volume with a file system is listed in `volumeDevices`.
    FilesystemAsDevice,
    /// The PersistentVolume that a claim names does not exist.
    MissingVolume,
    /// The StorageClass that a claim names does not exist.
    MissingStorageClass,
    /// No PersistentVolume matches a claim that names no StorageClass.
    NoMatchingVolume,

    /// An `emptyDir` has exceeded its `sizeLimit`.
    EmptyDirLimit,
    /// A pod or container has exceeded its `ephemeral-storage` limit.
    EphemeralStorageLimit,
    /// The node is low on a resource.
    NodePressure,

    /// A request would exceed a ResourceQuota.
    QuotaExceeded,
    /// A container does not specify a resource that a ResourceQuota tracks.
    QuotaNeedsResources,
    /// A request violates a LimitRange.
    LimitRangeViolated,
    /// A pod violates its namespace's Pod Security Standard.
    PodSecurityViolated,
    /// A pod's ServiceAccount does not exist.
    MissingServiceAccount,
    /// A pod's PriorityClass does not exist.
    MissingPriorityClass,
    /// A pod's RuntimeClass does not exist.
    MissingRuntimeClass,
    /// A ValidatingAdmissionPolicy denies a request.
    PolicyDenied,
    /// An admission webhook denies a request.
    WebhookDenied,
    /// An admission webhook cannot be called.
    WebhookFailed,
    /// A conversion webhook cannot be called, or fails.
    ConversionFailed,

    /// A container does not request the resource that an autoscaler measures.
    MissingRequest,
}

impl Cause {
    /// Returns the message with this cause at its end, in place of any other.
    pub fn mark(self, message: &str) -> String {
        format!("{} [{self:?}]", Self::split(message).0.trim_end())
    }

    /// Like [`Self::mark`], for a cause that may be unknown.
    pub fn mark_if_known(cause: Option<Self>, message: &str) -> String {
        cause.map_or_else(|| message.to_owned(), |cause| cause.mark(message))
    }

    /// Truncates a message to `chars_max` characters, but keeps its mark.
    pub fn shorten(message: &str, chars_max: usize) -> String {
        let (text, _) = Self::split(message);
        let mark = &message[text.len()..];
        text.chars().take(chars_max.saturating_sub(mark.len())).chain(mark.chars()).collect()
    }

    /// Returns a message without its mark, and the cause that the mark names.
    pub fn split(message: &str) -> (&str, Option<Self>) {
        // A combined event has a note after the mark of its newest message.
        let newest = message.strip_suffix(COMBINED).unwrap_or(message);
        let marked = newest.strip_suffix(']').and_then(|rest| rest.rsplit_once(" ["));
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
    fn a_shortened_message_keeps_its_mark() {
        assert_eq!(Cause::shorten("größer [DiskFull]", 14), "grö [DiskFull]");
        assert_eq!(Cause::shorten("größer [DiskFull]", 17), "größer [DiskFull]");
        assert_eq!(Cause::shorten("größer", 3), "grö");
    }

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
