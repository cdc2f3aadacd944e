//! The program's value of an entity. Dropping it is a rollback, since the next turn creates it from the ledger.

use std::sync::Arc;

use bytes::Bytes;

use super::commit::Committer;
use super::comparison::Omitted;
use super::encoding::{Encoded, EncodingError};
use super::erased::AnyEntity;
use super::saved_state::refuse_renames;
use super::scope::Effects;
use super::unknown_fields::UnknownFields;
use crate::wire::Refusal;

pub(super) struct Live {
    pub entity: Box<dyn AnyEntity>,
    /// The entity when it was last loaded or committed. `None` if it must be saved even without a change.
    unchanged: Option<Encoded>,
    unknown: Option<UnknownFields>,
}

impl Live {
    pub fn create(committer: &Committer) -> Result<Self, Refusal> {
        let kind = &committer.storage().kind;
        let state = &committer.ledger.state;
        let saved = (!state.is_empty()).then(|| committer.ledger.saved_state());
        let create = || {
            let entity = (kind.create)(saved.clone()).map_err(|error| Refusal::undecodable(&error))?;
            let encoded =
                entity.encode().map_err(|error| Refusal::Unavailable(format!("cannot encode its state: {error}")))?;
            Ok::<_, Refusal>((entity, encoded))
        };

        let (entity, encoded) = create()?;
        if encoded.bytes == state {
            return Ok(Self { entity, unchanged: Some(Encoded { bytes: state.clone(), ..encoded }), unknown: None });
        }

        let comparison = saved.as_ref().map(|saved| entity.compare(saved, &encoded)).unwrap_or_default();
        refuse_renames(&comparison).map_err(|error| Refusal::undecodable(&error))?;
        let unknown = UnknownFields::keep(state, &encoded.bytes, &comparison.unread);

        // A default such as a random id would be another one after the next load.
        let is_reproducible = create()?.1.hash == encoded.hash;
        Ok(Self { entity, unchanged: is_reproducible.then_some(encoded), unknown })
    }

    /// Returns whether the entity differs from what it was before the handler.
    pub fn has_changed(&self) -> bool {
        let Some(unchanged) = &self.unchanged else { return false };
        !self.entity.encode().is_ok_and(|encoded| encoded.hash == unchanged.hash)
    }

    /// Returns the state to save after a handler, or `None` if neither it nor the alarms have changed.
    pub fn changed_state(&mut self, committer: &Committer, effects: &Effects) -> Result<Option<Bytes>, EncodingError> {
        let encoded = self.entity.encode()?;
        let is_same = |known: &Encoded| known.bytes == encoded.bytes && known.hash == encoded.hash;
        let has_same_alarms =
            Arc::ptr_eq(&effects.alarms, &committer.ledger.alarms) || effects.alarms == committer.ledger.alarms;
        if has_same_alarms && self.unchanged.as_ref().is_some_and(is_same) {
            return Ok(None);
        }

        let state = match &mut self.unknown {
            Some(unknown) => unknown.restore(&encoded.bytes)?,
            None => encoded.bytes.clone(),
        };
        self.entity.verify(&state, encoded.hash)?;
        self.unchanged = Some(encoded);
        Ok(Some(state))
    }

    /// Returns what to save beside the result of [`Self::changed_state`], given what was saved before.
    pub fn omitted(&self, before: &Omitted) -> Omitted {
        // The writer of the fields that are carried along may have known further ones.
        let carried = if self.unknown.is_some() { before.clone() } else { Omitted::default() };
        self.unchanged.iter().fold(carried, |omitted, encoded| omitted.with(&encoded.skipped))
    }
}
