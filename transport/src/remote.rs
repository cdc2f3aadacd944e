//! Messages between machines: their stable names and version compatibility. Pure.

use serde::{Serialize, de::DeserializeOwned};

/// A message that can be sent to another machine.
///
/// # Versions
/// During a rolling upgrade, a message may be read by an older or newer build than the one that wrote it. Two builds
/// are compatible if the older one's `VERSION` is at least the newer one's `MIN_VERSION`.
///
/// These changes are compatible, and can keep `MIN_VERSION`:
///
/// - Appending struct fields with `#[serde(default)]`, at any depth and also in the reply. An older build skips them,
///   and a newer one fills in the defaults. This also works for a unit struct.
/// - Adding enum variants that are never sent to older builds.
///
/// Any other change alters the encoding, including removing, reordering or changing a field, and adding a second field
/// to a newtype such as `struct M(u64)`. In that case, set `MIN_VERSION` to `VERSION` or rename the message. A path can
/// serve several versions.
///
/// An incompatible ask fails with [`AskError::UnknownMessage`](crate::AskError::UnknownMessage), and an incompatible
/// tell is dropped and counted. The connection stays up.
pub trait Remote: Serialize + DeserializeOwned + Send + 'static {
    /// A stable name that is unique among the messages of a path. Do not use a Rust path, which changes with
    /// refactoring.
    const NAME: &'static str;
    /// The version of the encoding. Increase it with each change.
    const VERSION: u16 = 1;
    /// The oldest version that is compatible with this one, in both directions.
    const MIN_VERSION: u16 = Self::VERSION;
    /// Whether the fields of the message and its reply are encoded with their names. They can then be reordered,
    /// removed or skipped with `skip_serializing_if`, but not renamed without an alias. Every build reads both encodings.
    const NAMED_FIELDS: bool = false;
    /// The type of the reply to an ask.
    type Reply: Serialize + DeserializeOwned + Send + 'static;
}

/// How the fields of structs are identified.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fields {
    ByPosition,
    ByName,
}

impl Fields {
    pub(crate) const fn of<M: Remote>() -> Self {
        if M::NAMED_FIELDS { Self::ByName } else { Self::ByPosition }
    }

    #[inline]
    pub(crate) fn write(self, out: &mut Vec<u8>, value: &impl Serialize) -> Result<(), rmp_serde::encode::Error> {
        match self {
            Self::ByPosition => rmp_serde::encode::write(out, value),
            Self::ByName => rmp_serde::encode::write_named(out, value),
        }
    }

    #[inline]
    pub(crate) fn encode(self, value: &impl Serialize) -> Result<Vec<u8>, rmp_serde::encode::Error> {
        let mut out = Vec::with_capacity(128);
        self.write(&mut out, value).map(|()| out)
    }
}

/// A message's name and version range, as sent in an envelope.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Envelope<'a> {
    pub(crate) name: &'a str,
    pub(crate) version: u16,
    pub(crate) version_min: u16,
}

impl Envelope<'static> {
    pub(crate) const fn of<M: Remote>() -> Self {
        Self { name: M::NAME, version: M::VERSION, version_min: M::MIN_VERSION }
    }
}

impl Envelope<'_> {
    /// Returns whether this version can read a message written in `other`.
    pub(crate) fn reads(&self, other: &Envelope<'_>) -> bool {
        let (older, newer) = if self.version <= other.version { (self, other) } else { (other, self) };
        self.name == other.name && older.version >= newer.version_min
    }
}

/// Selects the served version for an incoming message: the same version, or else the newest compatible one.
pub(crate) fn reader<'a, T>(served: &'a [(Envelope<'static>, T)], written: &Envelope<'_>) -> Option<&'a T> {
    let readers = served.iter().filter(|(message, _)| message.reads(written));
    readers.max_by_key(|(message, _)| (message.version == written.version, message.version)).map(|(_, found)| found)
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn message(version: u16, version_min: u16) -> Envelope<'static> {
        Envelope { name: "m", version, version_min }
    }

    #[test]
    fn adjacent_versions_are_compatible_if_the_newer_declares_it() {
        assert!(message(1, 1).reads(&message(1, 1)));
        assert!(message(2, 1).reads(&message(1, 1)) && message(1, 1).reads(&message(2, 1)));
        assert!(!message(2, 2).reads(&message(1, 1)) && !message(1, 1).reads(&message(2, 2)));
        assert!(message(4, 2).reads(&message(3, 1)) && !message(4, 2).reads(&message(1, 1)));
        assert!(!message(1, 1).reads(&Envelope { name: "n", version: 1, version_min: 1 }));
    }

    #[test]
    fn exact_version_is_preferred_over_newest_compatible() {
        let served = [(message(1, 1), 1), (message(3, 3), 3), (message(5, 3), 5)];
        assert_eq!(reader(&served, &message(3, 3)), Some(&3));
        assert_eq!(reader(&served, &message(4, 3)), Some(&5));
        assert_eq!(reader(&served, &message(2, 1)), Some(&1));
        assert_eq!(reader(&served, &message(2, 2)), None);
    }
}
