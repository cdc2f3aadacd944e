//! OCI images on this machine: kept by their content, known by names, brought in from files and registries, unpacked once a layer.
//!
//! ```text
//! service           what the agent asks; `uses`: who needs what
//! pull, remote      registries, with `access` (who is let in), `failure` (why not) and `referrers` (signatures, reports)
//! load              layouts and archives
//! layout            makes one around a static busybox
//! store, layers     blobs by content, and each layer unpacked once (`unpack`)
//! policy, vet       what may run, signed by whom; the same for images that containerd keeps
//! scan              packages, what OSV knows of them, reports and the gate that they make
//! ```
//! Trusts nothing that it reads: every byte is held against its digest before anything refers to it, and no path of an archive is ever
//! a path of this machine. Must never run anything, nor know of pods. Called by `node`, through [`ImageService`], and by `cli::image`.
#![forbid(unsafe_code)]

mod access;
mod archive;
mod clients;
mod credentials;
mod external_policy;
mod failure;
#[cfg(test)]
mod fixture;
mod layers;
pub mod layout;
pub mod load;
mod locks;
#[cfg(test)]
mod mock;
mod names;
mod packing;
mod parts;
mod platform;
mod policy;
pub mod pull;
#[doc(hidden)]
pub mod redirects;
mod referrers;
mod registries;
mod remote;
pub mod scan;
pub mod service;
mod signature;
mod sparse;
pub mod store;
mod unpack;
mod uses;

use std::io;
use std::path::{Path, PathBuf};

use oci_spec::distribution::Reference;
use oci_spec::image::Digest;
use phalanx_sys::errors::{Cause, in_one_line};
use phalanx_sys::of_another_user;

pub use credentials::{Credentials, IDENTITY_TOKEN, REGISTRY_TOKEN};
pub use external_policy::Vetted;
pub use pull::{Meter, Progress};
pub use service::{Collected, Disk, ImageService, PullPolicy, PullRequest, ReadyImage, Settings};
pub use store::{Image, ImageStore};
pub use unpack::{LAYER_BYTES_MAX, LAYER_ENTRIES_MAX};
pub use uses::Use;

/// Most bytes of an index, a manifest or a configuration; registries take 4 MiB (OCI distribution specification).
pub const DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// Why an image cannot be loaded, found or removed. One line each, for people.
#[derive(Debug, thiserror::Error)]
pub enum ImageError {
    /// The disk, or what is on it.
    #[error("{}: {source}", path.display())]
    Io {
        /// The file.
        path: PathBuf,
        /// What the system says.
        source: io::Error,
    },
    /// Another user's, whom the system protects from this one.
    #[error("{0}")]
    Foreign(String),
    /// It is not what its digest, or its place, says.
    #[error("{what} is damaged: {}", in_one_line(&**why))]
    Damaged {
        /// The file or blob.
        what: String,
        /// What does not hold.
        #[source]
        why: Cause,
    },
    /// Neither of the formats.
    #[error("{} is neither an OCI layout nor an archive of `docker save`", .0.display())]
    Unknown(PathBuf),
    /// Known, and not done here.
    #[error("{0}")]
    Unsupported(String),
    /// It says no name, and none was given.
    #[error("{} has {count} images without a full name: give one with --name", path.display())]
    Nameless {
        /// The file.
        path: PathBuf,
        /// How many.
        count: usize,
    },
    /// Nothing has this name.
    #[error("no image {0}")]
    NotFound(String),
    /// Removed it would be missing to somebody.
    #[error("image {0} is in use: delete the pods that need it first")]
    InUse(String),
    /// It is not here, and must not be fetched.
    #[error("image {0} is not on this machine, and its pull policy is Never")]
    NeverPulled(String),
    /// No registry could or would give it.
    #[error("cannot pull {image}: {why}")]
    Pull {
        /// Its full name.
        image: String,
        /// What each registry said.
        why: String,
    },
    /// The policy of this machine.
    #[error("the policy of this machine refuses {image}: {why}")]
    Refused {
        /// Its full name.
        image: String,
        /// What is missing.
        why: String,
    },
    /// The policy of this machine wants a signature.
    #[error("the policy of this machine refuses {image}: {why}")]
    Unsigned {
        /// Its full name.
        image: String,
        /// What was found instead.
        why: String,
    },
    /// Something that a person has written cannot be used.
    #[error("{what}: {why}")]
    Setting {
        /// The file, or another place.
        what: String,
        /// What is wrong with it.
        why: String,
    },
    /// No name of an image.
    #[error("`{}` is not the name of an image: {why}", name.escape_debug())]
    Name {
        /// What was given.
        name: String,
        /// What is wrong with it.
        #[source]
        why: Cause,
    },
}

impl ImageError {
    /// What Kubernetes calls it in the state of a container that waits for its image.
    pub fn reason(&self) -> &'static str {
        match self {
            ImageError::Name { .. } => "InvalidImageName",
            ImageError::NeverPulled(_) => "ErrImageNeverPull",
            ImageError::Unsigned { .. } => "SignatureValidationFailed",
            _ => "ErrImagePull",
        }
    }

    pub fn io(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |source| match of_another_user("use", &path, &source) {
            Some(why) => ImageError::Foreign(why),
            None => ImageError::Io { path, source },
        }
    }

    fn damaged(what: impl ToString, why: impl Into<Cause>) -> Self {
        ImageError::Damaged { what: what.to_string(), why: why.into() }
    }
}

/// The full name of an image, as containerd writes it: `busybox` is `docker.io/library/busybox:latest`. Beside a digest a tag says nothing.
///
/// # Errors
/// [`ImageError::Name`].
pub fn full_name(name: &str) -> Result<String, ImageError> {
    reference(name).map(|reference| reference.whole())
}

/// A name in its parts.
pub fn reference(name: &str) -> Result<Reference, ImageError> {
    let wrong = |why: Cause| ImageError::Name { name: name.into(), why };
    // The distribution project's pattern knows no addresses of IPv6.
    if let Some((host, rest)) = names::after_v6(name) {
        let of = reference(&format!("localhost/{rest}")).map_err(|error| match error {
            ImageError::Name { why, .. } => wrong(why),
            error => error,
        })?;
        return Ok(within(host, of.repository(), &of));
    }
    names::read(name).map_err(|why| wrong(why.into()))
}

/// What has the digest or the tag of another image in this repository.
fn within(registry: &str, repository: &str, of: &Reference) -> Reference {
    let (registry, repository) = (registry.to_owned(), repository.to_owned());
    match (of.digest(), of.tag()) {
        (Some(digest), _) => Reference::with_digest(registry, repository, digest.to_owned()),
        (None, tag) => Reference::with_tag(registry, repository, tag.unwrap_or("latest").to_owned()),
    }
}

/// The digest in a full name.
pub fn pinned(full_name: &str) -> Option<Digest> {
    full_name.split_once('@')?.1.parse().ok()
}

/// The digest of bytes (SHA-256, the only one that registries use).
pub(crate) fn digest_of(bytes: &[u8]) -> Result<Digest, ImageError> {
    let mut hash = Hash::new();
    hash.update(bytes);
    hash.finish()
}

/// A digest in the making.
pub(crate) struct Hash(ring::digest::Context);

impl Hash {
    pub(crate) fn new() -> Self {
        Hash(ring::digest::Context::new(&ring::digest::SHA256))
    }

    pub(crate) fn update(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub(crate) fn finish(self) -> Result<Digest, ImageError> {
        use std::fmt::Write;
        let mut text = String::from("sha256:");
        for byte in self.0.finish().as_ref() {
            let _ = write!(text, "{byte:02x}");
        }
        text.parse().map_err(|e| ImageError::damaged(&text, e))
    }
}
