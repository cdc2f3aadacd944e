//! Encodes state, and reads it back before it is saved. Pure.

use std::collections::BTreeSet;

use bytes::Bytes;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};

use super::fingerprint::{Fingerprint, Ignoring};
use crate::error::StateError;

/// A value with more levels than this gets a stack of its own. An overflow would end the process.
const SHALLOW_DEPTH: usize = 32;
/// Only the part that is used takes memory.
const DEEP_STACK_BYTES: usize = 128 << 20;

pub(crate) struct Encoded {
    pub bytes: Bytes,
    pub hash: u64,
    /// The names of the fields that `skip_serializing_if` has left out.
    pub skipped: BTreeSet<&'static str>,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum EncodingError {
    #[error(transparent)]
    Unencodable(#[from] rmp_serde::encode::Error),
    #[error(
        "it could not be loaded again: {0}; a field with `skip_serializing_if` needs `default`, and an address or a \
         UUID inside `flatten`, `tag` or `untagged` must be a string"
    )]
    Undecodable(#[from] rmp_serde::decode::Error),
    #[error(
        "it would be loaded as another value, as `Some(None)` or a field with `skip_deserializing` is; use an enum, or `skip`"
    )]
    Altered,
    #[error(
        "that would drop the saved field {0}, which this code does not know; finish the upgrade, or raise \
         `Entity::VERSION` and drop the field in `Entity::migrate`"
    )]
    UnknownField(String),
}

impl From<EncodingError> for StateError {
    fn from(error: EncodingError) -> Self {
        Self::Encoding(error.to_string())
    }
}

pub(crate) fn encode(value: &impl Serialize) -> Result<Encoded, EncodingError> {
    let (Fingerprint { hash, depth, .. }, skipped) = Fingerprint::with_skipped(value, Ignoring::Order)?;
    let bytes = with_stack(depth > SHALLOW_DEPTH, || rmp_serde::to_vec_named(value))?;
    Ok(Encoded { bytes: bytes.into(), hash, skipped })
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, rmp_serde::decode::Error> {
    with_stack_for(bytes, || rmp_serde::from_slice(bytes))
}

/// Succeeds if `bytes` load as the value that has this hash.
pub(crate) fn verify<T: Serialize + DeserializeOwned>(bytes: &[u8], hash: u64) -> Result<(), EncodingError> {
    let loaded: T = decode(bytes)?;
    if Fingerprint::of(&loaded, Ignoring::Order)?.hash == hash { Ok(()) } else { Err(EncodingError::Altered) }
}

/// Runs `work` with enough stack to recurse into the value that `bytes` encode.
pub(super) fn with_stack_for<T>(bytes: &[u8], work: impl FnOnce() -> T) -> T {
    let mut probe = rmp_serde::Deserializer::from_read_ref(bytes);
    probe.set_max_depth(SHALLOW_DEPTH);
    with_stack(IgnoredAny::deserialize(&mut probe).is_err(), work)
}

fn with_stack<T>(is_deep: bool, work: impl FnOnce() -> T) -> T {
    if is_deep { stacker::grow(DEEP_STACK_BYTES, work) } else { work() }
}
