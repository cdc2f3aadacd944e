//! Turns the feed's frames into events, and keeps what later deltas refer to. Does no I/O.
//!
//! A batch changes the decoder only when it is complete, so a stream may break anywhere.
use std::collections::HashMap;
use std::sync::Arc;

use k8s_openapi::api::discovery::v1::EndpointSlice;
use serde_json::Value;

use crate::feed::delta::{self, Delta};
use crate::feed::packing::{PACKED, unpacked};
use crate::feed::{Frame, PATCHED_KIND};
use phalanx_agent_api::FeedEvent;
use phalanx_network::objects::{Change, Object, ObjectKey};

/// A state from which a stream can be resumed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Position {
    pub revision: u64,
    pub checksum: u64,
}

/// Why a stream cannot continue.
#[derive(Debug, thiserror::Error)]
pub(crate) enum DecodeError {
    #[error("a frame is invalid")]
    Invalid(#[from] serde_json::Error),
    #[error("a packed frame is invalid")]
    Packing(#[from] std::io::Error),
    #[error("a delta does not fit this node's version of the EndpointSlice {}/{}", .0.namespace, .0.name)]
    WrongBase(ObjectKey),
}

/// The state after the last complete batch.
#[derive(Default)]
pub(crate) struct Decoder {
    pub position: Option<Position>,
    bases: HashMap<ObjectKey, Base>,
}

/// The frames of a batch that is not complete yet. It has at most one for each object.
#[derive(Default)]
pub(crate) struct Gathered {
    is_snapshot: bool,
    changes: Vec<Change>,
    /// `None` for a slice that was removed.
    bases: Vec<(ObjectKey, Option<Base>)>,
}

/// The last frame of an EndpointSlice.
enum Base {
    /// The agent's own object, which encodes to exactly that frame. It costs no memory.
    Shared(Arc<EndpointSlice>),
    /// A frame that decoding does not preserve, for example because a newer server sent an unknown field.
    Encoded(Vec<u8>),
}

impl Decoder {
    /// Adds a frame to a batch. After its last frame, returns the event and whether the server has a leader.
    pub fn push(&mut self, batch: &mut Gathered, encoded: &[u8]) -> Result<Option<(FeedEvent, bool)>, DecodeError> {
        let Some(deflated) = encoded.strip_prefix(PACKED) else { return self.push_json(batch, encoded) };

        // The last frame of a batch is never packed.
        for frame in unpacked(deflated)? {
            self.push_json(batch, &frame)?;
        }
        Ok(None)
    }

    fn push_json(&mut self, batch: &mut Gathered, encoded: &[u8]) -> Result<Option<(FeedEvent, bool)>, DecodeError> {
        match serde_json::from_slice::<Frame<Value>>(encoded)? {
            Frame::Snapshot => *batch = Gathered { is_snapshot: true, ..Gathered::default() },
            Frame::Applied { kind, object } => batch.add(&kind, object, encoded),
            Frame::Patched { namespace, name, deltas, hash } => {
                let key = ObjectKey { kind: PATCHED_KIND.to_owned(), namespace, name };
                let Some(patched) = self.patch(&key, &deltas).filter(|frame| delta::hash(frame) == hash) else {
                    *self = Self::default();
                    return Err(DecodeError::WrongBase(key));
                };
                return self.push_json(batch, &patched);
            }
            Frame::Removed(key) => {
                if key.kind == PATCHED_KIND {
                    batch.bases.push((key.clone(), None));
                }
                batch.changes.push(Change::Removed(key));
            }
            Frame::Upto { revision, led, checksum } => {
                self.position = Some(Position { revision, checksum });
                return Ok(Some((self.commit(std::mem::take(batch), revision), led)));
            }
        }
        Ok(None)
    }

    fn patch(&self, key: &ObjectKey, deltas: &[Delta]) -> Option<Vec<u8>> {
        let base = match self.bases.get(key)? {
            Base::Shared(slice) => encode(slice)?,
            Base::Encoded(frame) => frame.clone(),
        };
        deltas.iter().try_fold(base, |frame, delta| delta.apply(&frame))
    }

    fn commit(&mut self, batch: Gathered, revision: u64) -> FeedEvent {
        if batch.is_snapshot {
            self.bases.clear();
        }
        for (key, base) in batch.bases {
            match base {
                Some(base) => self.bases.insert(key, base),
                None => self.bases.remove(&key),
            };
        }

        if !batch.is_snapshot {
            return FeedEvent::Changed { changes: batch.changes, revision };
        }
        let objects = batch.changes.into_iter().filter_map(|change| match change {
            Change::Applied(key, object) => Some((key, object)),
            Change::Removed(_) => None,
        });
        FeedEvent::Snapshot { objects: objects.collect(), revision }
    }
}

impl Gathered {
    fn add(&mut self, kind: &str, object: Value, encoded: &[u8]) {
        let Some(key) = ObjectKey::of(kind, &object) else { return };
        // A kind that only a newer version knows is `None` without an error.
        let object = Object::parse(kind, object).unwrap_or_else(|error| {
            tracing::warn!(kind, name = key.name, %error, "cannot decode an object of the feed");
            None
        });

        if kind == PATCHED_KIND {
            let base = match &object {
                Some(Object::EndpointSlice(slice)) if encode(slice).as_deref() == Some(encoded) => {
                    Base::Shared(slice.clone())
                }
                _ => Base::Encoded(encoded.to_vec()),
            };
            self.bases.push((key.clone(), Some(base)));
        }
        self.changes.extend(object.map(|object| Change::Applied(key, object)));
    }
}

/// Encodes a slice as a server does, with sorted fields.
fn encode(slice: &EndpointSlice) -> Option<Vec<u8>> {
    let object = phalanx_api::untyped(slice).ok()?;
    Some(Frame::Applied { kind: PATCHED_KIND.to_owned(), object }.encode().into())
}
