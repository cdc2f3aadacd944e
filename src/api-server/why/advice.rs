//! The advice for each type of failure.
//!
//! Pure. Advice depends only on the [`Cause`] that marks a message, never on the message's words, which may quote a
//! registry, a webhook or a user. A module that knows a name or a command replaces this advice with its own.

use phalanx_api::cause::Cause;

/// The advice for a message. `None` if it has no known mark.
pub fn for_message(message: &str) -> Option<&'static str> {
    Cause::split(message).1.map(of)
}

pub fn of(cause: Cause) -> &'static str {
    match cause {
        Cause::ImageNotFound => "correct the image name or tag",
        Cause::ImageAccessDenied => {
            "add credentials that may pull it to imagePullSecrets, or correct its name if the registry has no such image"
        }
        Cause::PullSecretUnusable => "create or correct that pull secret in the pod's namespace",
        Cause::SimilarImageLoaded => {
            "use that name for the image, or if you meant another, check its name and the pod's imagePullSecrets"
        }
        Cause::RegistryRateLimit => {
            "wait for the limit to reset, log in with imagePullSecrets to get a higher one, or use a mirror"
        }
        Cause::RegistryOutage => "wait for the registry to recover, or use a mirror",
        Cause::RegistryUnreachable => "check that the node can reach that host",
        Cause::RegistryCertificate => {
            "give the registry a valid certificate for its name, and make the node trust its CA"
        }
        Cause::RegistryWithoutTls => {
            "enable TLS on the registry, or give it an http:// endpoint in the node's images/registries.yaml"
        }
        Cause::WrongPlatform => {
            "use an image that is built for the node's platform, or run the pod on a node of the image's platform"
        }
        Cause::InvalidRegistries => "correct the node's images/registries.yaml",
        Cause::InvalidImagePolicy => {
            "correct the node's images/policy.yaml; no image can run there while it is invalid"
        }
        Cause::ImageRejected => {
            "use an image that the node's images/policy.yaml allows, or change that file; `phalanx status` shows \
             whether it is valid"
        }
        Cause::DiskFull => "free disk space on the node",
        Cause::DiskReadOnly => "look for disk errors with `dmesg` on the node's machine, and repair the file system",

        Cause::InvalidCommand => "correct its command",
        Cause::InvalidProgram => "correct that file in the image, or add what it needs",
        Cause::ImageRunsAsRoot => "set runAsUser to a non-root UID, or use an image with a numeric non-root user",
        Cause::RunAsUserIsRoot => "set runAsUser to a non-root UID, or remove runAsNonRoot",
        Cause::MemoryLimitTooLow => "raise that memory limit",
        Cause::MissingObject => "create the missing object, or mark the reference as optional",
        Cause::MissingKey => "add that key, or mark it as optional",

        Cause::HostPathMismatch => "create that path on the node, or correct the volume's path or type",
        Cause::DirectoryNotWritable => "make the parent of that path a directory in which the node's user can write",
        Cause::VolumeDataMissing => "mount the disk that has the data",
        Cause::BlockVolumeMounted => "list it in volumeDevices, or claim a volume with the volumeMode Filesystem",
        Cause::FilesystemAsDevice => "list it in volumeMounts, or claim a volume with the volumeMode Block",
        Cause::MissingVolume => "create that volume, or recreate the claim with another volumeName",
        Cause::MissingStorageClass => "create that StorageClass, or use an existing one",
        Cause::NoMatchingVolume => "set a StorageClass, or create a matching PersistentVolume",

        Cause::EmptyDirLimit => "raise the sizeLimit of that volume, or write less data to it",
        Cause::EphemeralStorageLimit => "raise its ephemeral-storage limit, or write less data",
        Cause::NodePressure => "set container requests to match actual usage, or free that resource on the node",

        Cause::QuotaExceeded => "raise that ResourceQuota, or request less",
        Cause::QuotaNeedsResources => {
            "set the container resources that this ResourceQuota tracks, or create a LimitRange"
        }
        Cause::LimitRangeViolated => "comply with the namespace's LimitRange, or change it",
        Cause::PodSecurityViolated => "comply with that standard, or change the namespace's pod-security labels",
        Cause::MissingServiceAccount => "create that ServiceAccount",
        Cause::MissingPriorityClass => "create that PriorityClass",
        Cause::MissingRuntimeClass => "create that RuntimeClass, or use an existing one",
        Cause::PolicyDenied => "comply with that policy, or change it",
        Cause::WebhookDenied => "comply with this webhook's rule, or change it",
        Cause::WebhookFailed => "check that the webhook server is running, or delete its configuration",
        Cause::ConversionFailed => {
            "start that conversion webhook, or set spec.conversion to {strategy: None} in the CustomResourceDefinition"
        }

        Cause::MissingRequest => "set container requests for the measured resource",
    }
}
