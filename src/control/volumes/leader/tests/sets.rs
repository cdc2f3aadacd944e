//! Judges the claims of one pod together, by their content and never by the labels of their snapshots.

use super::destination::Stored;
use super::world::{Choice, Data, Invariant, Situation, World, claims_with};

impl World {
    /// Checks [`Invariant::NoMix`] for a pod that starts with `state` in `claims`.
    pub fn check_mix(&mut self, claims: &[&'static str], state: &[Data]) {
        let mut is_accepted = false;
        for (name, data) in claims.iter().zip(state) {
            let claim = self.claim(name);
            let is_alone = claim.separated.contains(data) || claim.choices.contains(&Choice::Alone(data.clone()));
            if is_alone && claim.current != *data {
                claim.separated.insert(claim.current.clone());
            }
            is_accepted |= is_alone || claim.is_abandoned;
        }

        let is_new = state.iter().all(Data::is_empty);
        if !is_new && !is_accepted && !self.states.contains(state) {
            self.violate(Invariant::NoMix, format!("{claims:?} have never had {state:?} together"));
        }

        let goes_back = claims.iter().zip(state).all(|(name, data)| !data.includes(&self.claims[name].current));
        if claims.len() > 1 && goes_back && !is_new {
            self.reached.insert(Situation::SetRestored);
        }
        self.states.insert(state.to_vec());
    }

    /// Exempts a snapshot that is made after a user has changed one claim alone, and before the pod runs with that.
    pub fn exempt_if_separated(&mut self, name: &str, id: &str, data: &Data) {
        let mut choices = claims_with(name).iter().flat_map(|claim| &self.claims[claim].choices);
        let has_choice = choices.any(|choice| matches!(choice, Choice::Alone(_)));
        if has_choice && !self.containers.values().any(|container| container.uses(name)) {
            self.reported.insert(id.to_owned());
            self.claim(name).separated.insert(data.clone());
        }
    }

    /// Checks [`Invariant::SavedIsWhole`] when a claim's status first names a snapshot. Faults since then do not count.
    pub fn check_saved(&mut self, name: &str, id: &str) {
        if !self.reported.insert(id.to_owned()) {
            return;
        }

        let candidates = |claim: &str| {
            let history = self.claims[claim].repository.history.iter();
            history.filter(|stored| !stored.is_expired && (claim != name || stored.snapshot.id == id)).collect()
        };
        if self.states_in(name, candidates).is_empty() {
            self.violate(Invariant::SavedIsWhole, format!("{name} reports {id}, which is not part of a whole backup"));
        }
    }

    /// The states of a claim's pod that can be restored.
    pub fn restorable_states(&self, name: &str) -> Vec<Vec<Data>> {
        self.states_in(name, |claim| {
            let repository = &self.claims[claim].repository;
            repository.snapshots.iter().filter(|stored| repository.is_restorable(stored)).collect()
        })
    }

    /// Checks [`Invariant::KeepsWholeSet`] after a removal. `before` are the states that were restorable until then.
    pub fn check_retention(&mut self, name: &str, before: &[Vec<Data>]) {
        let after = self.states_in(name, |claim| {
            let repository = &self.claims[claim].repository;
            repository.snapshots.iter().filter(|stored| repository.is_reliable(stored)).collect()
        });

        for old in before.iter().filter(|old| old.len() > 1 && !old.iter().any(Data::is_empty)) {
            if !after.iter().any(|new| new.iter().zip(old).any(|(new, old)| new.is_related(old))) {
                self.violate(Invariant::KeepsWholeSet, format!("{old:?} was the last whole backup"));
            } else if !after.contains(old) {
                self.reached.insert(Situation::SetExpired);
            }
        }
    }

    /// Checks [`Invariant::AsksForLineage`] for a snapshot that is about to be restored.
    pub fn check_lineage(&mut self, name: &str, id: &str) {
        let claim = &self.claims[name];
        let Some(stored) = claim.repository.history.iter().find(|stored| stored.snapshot.id == id) else { return };

        // Giving a claim the data back that it has just lost is no choice.
        let has_data = self.directories.values().any(|directory| directory.data == claim.current);
        let is_recovery = !has_data && stored.data.is_related(&claim.current);
        if claim.repository.has_lineages() && !self.named.contains(id) && !is_recovery {
            self.violate(Invariant::AsksForLineage, format!("{name} has several lineages, and nobody has named {id}"));
        }
    }

    /// The states that a claim's pod has had, and for which each of its claims has one of its `candidates`.
    fn states_in<'a>(&self, name: &str, candidates: impl Fn(&str) -> Vec<&'a Stored>) -> Vec<Vec<Data>> {
        let all: Vec<Vec<&Stored>> = claims_with(name).iter().copied().map(candidates).collect();
        let is_covered = |state: &&Vec<Data>| {
            let mut parts = all.iter().zip(state.iter());
            state.len() == all.len() && parts.all(|(stored, data)| stored.iter().any(|one| one.data == *data))
        };
        self.states.iter().filter(is_covered).cloned().collect()
    }
}
