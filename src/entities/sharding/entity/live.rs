//! The program's value of an entity. Dropping it is a rollback, since the next turn creates it from the ledger.

use std::sync::Arc;

use bytes::Bytes;

use super::SavedState;
use super::commit::Committer;
use super::encoding::{Encoded, EncodingError};
use super::erased::AnyEntity;
use super::record::state_bytes;
use super::scope::Effects;
use super::unknown_fields::UnknownFields;
use crate::report::Failure;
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
        let version = committer.ledger.version;
        let create = || {
            let saved = (!state.is_empty()).then(|| SavedState { version, state: state.clone() });
            let entity = (kind.create)(saved).map_err(|error| Refusal::undecodable(&error))?;
            let encoded =
                entity.encode().map_err(|error| Refusal::Unavailable(format!("cannot encode its state: {error}")))?;
            Ok::<_, Refusal>((entity, encoded))
        };

        let (entity, encoded) = create()?;
        if encoded.bytes == state {
            return Ok(Self { entity, unchanged: Some(Encoded { bytes: state.clone(), ..encoded }), unknown: None });
        }

        // A migration drops fields on purpose.
        let is_equivalent = |bytes: &[u8]| entity.verify(bytes, Some(encoded.hash)).is_ok();
        let may_have_unknown = version == kind.version && !state.is_empty();
        let unknown = may_have_unknown.then(|| UnknownFields::find(state, &encoded.bytes, is_equivalent)).flatten();

        // A default such as a random id would be another one after the next load.
        let is_reproducible = !kind.is_transactional || create()?.1.hash == encoded.hash;
        Ok(Self { entity, unchanged: is_reproducible.then_some(encoded), unknown })
    }

    /// Returns the state to save after a handler, or `None` if neither it nor the alarms have changed.
    pub fn changed_state(&mut self, committer: &Committer, effects: &Effects) -> Result<Option<Bytes>, EncodingError> {
        let is_transactional = committer.storage().kind.is_transactional;
        let encoded = self.entity.encode()?;
        let is_same =
            |known: &Encoded| known.bytes == encoded.bytes && (known.hash == encoded.hash || !is_transactional);
        let has_same_alarms =
            Arc::ptr_eq(&effects.alarms, &committer.ledger.alarms) || effects.alarms == committer.ledger.alarms;
        if has_same_alarms && self.unchanged.as_ref().is_some_and(is_same) {
            return Ok(None);
        }

        let state = self.with_unknown_fields(&encoded.bytes, committer, effects)?;
        self.entity.verify(&state, is_transactional.then_some(encoded.hash))?;
        self.unchanged = Some(encoded);
        Ok(Some(state))
    }

    fn with_unknown_fields(
        &mut self,
        own: &Bytes,
        committer: &Committer,
        effects: &Effects,
    ) -> Result<Bytes, EncodingError> {
        let Some(unknown) = &mut self.unknown else { return Ok(own.clone()) };
        let (state, dropped) = unknown.restore(own);
        if committer.storage().kind.is_transactional {
            return dropped.map_or(Ok(state), |path| Err(EncodingError::UnknownField(path)));
        }

        // Other entities have always been able to remove a field without a new version.
        if let Some(path) = dropped {
            committer.report(
                Failure::Call,
                format_args!("has dropped the saved field {path}, which its code does not know"),
            );
        }
        if state_bytes(&state, &effects.alarms) <= committer.storage().state_limit() {
            return Ok(state);
        }

        committer.report(Failure::Call, "has dropped the saved fields that its code does not know, for lack of room");
        self.unknown = None;
        Ok(own.clone())
    }
}
