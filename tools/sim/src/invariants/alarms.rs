//! An alarm has its effect exactly once, judged only by its handler and by the saved state that callers read.
//!
//! - No alarm fires early, or after its cancellation was acknowledged.
//! - An alarm whose setting was acknowledged fires within a bounded time after the faults, even if its entity gets no
//!   calls, and its effect is saved. Only a cancellation that found it pending, or may have, exempts it.
//! - No effect is saved twice or disappears, and an alarm that was canceled while it was pending has none.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use crate::world::World;

/// The time limit after the last fault; see `instances`. It also covers the latest alarm, and a repetition.
const CALM_MAX: Duration = Duration::from_secs(20);
const PAUSE: Duration = Duration::from_millis(50);

#[derive(Default)]
pub struct Alarms {
    alarms: BTreeMap<u64, Alarm>,
    /// The alarms that must have an effect, which no caller has seen yet.
    owed: BTreeSet<u64>,
    /// The alarm of each effect of an entity. They are numbered from 1.
    effects: BTreeMap<&'static str, BTreeMap<u64, u64>>,
    pub broken: Vec<String>,
}

struct Alarm {
    key: &'static str,
    at: Duration,
    has_fired: bool,
    is_canceled: bool,
    effect: Option<u64>,
}

impl Alarms {
    /// Records that a caller is about to set an alarm.
    pub fn setting(&mut self, key: &'static str, id: u64, at: Duration) {
        self.alarms.insert(id, Alarm { key, at, has_fired: false, is_canceled: false, effect: None });
    }

    /// Records that the setting was acknowledged.
    pub fn set(&mut self, id: u64) {
        if self.alarms[&id].effect.is_none() {
            self.owed.insert(id);
        }
    }

    /// Records that a caller is about to cancel an alarm whose setting was acknowledged.
    pub fn canceling(&mut self, id: u64) {
        self.owed.remove(&id);
    }

    /// Records that the cancellation was acknowledged.
    pub fn canceled(&mut self, id: u64, was_pending: bool) {
        if !was_pending {
            return self.set(id);
        }

        self.alarm(id).is_canceled = true;
        self.check_canceled(id);
    }

    pub fn fired(&mut self, now: Duration, id: u64) {
        let alarm = self.alarm(id);
        alarm.has_fired = true;

        let Alarm { key, at, is_canceled, .. } = *alarm;
        let what = format!("after {} ms alarm {id} of {key} fires", now.as_millis());
        if now < at {
            self.broken.push(format!("{what} {:?} early", at - now));
        }
        if is_canceled {
            self.broken.push(format!("{what}, although it was canceled"));
        }
    }

    /// Records that a caller has read an effect.
    pub fn saved(&mut self, key: &'static str, number: u64, id: u64) {
        match self.effects.entry(key).or_default().insert(number, id) {
            Some(other) if other == id => return,
            Some(other) => self.broken.push(format!("alarm {id} of {key} has replaced the effect of alarm {other}")),
            None => {}
        }

        self.owed.remove(&id);
        if self.alarm(id).effect.replace(number).is_some() {
            self.broken.push(format!("alarm {id} of {key} has had its effect twice"));
        }
        self.check_canceled(id);
    }

    /// Returns the number of the latest effect that a caller has read.
    pub fn effects_seen(&self, key: &str) -> u64 {
        self.effects.get(key).and_then(BTreeMap::last_key_value).map_or(0, |(number, _)| *number)
    }

    fn alarm(&mut self, id: u64) -> &mut Alarm {
        self.alarms.get_mut(&id).expect("only callers create alarms")
    }

    fn check_canceled(&mut self, id: u64) {
        let alarm = &self.alarms[&id];
        if alarm.is_canceled && alarm.effect.is_some() {
            self.broken.push(format!("alarm {id} of {} has had its effect, although it was canceled", alarm.key));
        }
    }

    /// Returns the entities that owe the effect of an alarm, or `None` while one of those alarms has not fired.
    fn keys_to_read(&self) -> Option<BTreeSet<&'static str>> {
        let owed = self.owed.iter().map(|id| &self.alarms[id]);
        owed.map(|alarm| alarm.has_fired.then_some(alarm.key)).collect()
    }

    fn report_owed(&mut self) {
        let has_all_fired = self.keys_to_read().is_some();
        for id in &self.owed {
            let Alarm { key, at, has_fired, .. } = &self.alarms[id];
            if has_all_fired || !has_fired {
                let problem = if *has_fired { "has no saved effect" } else { "never fires" };
                self.broken.push(format!("alarm {id} of {key}, due after {} ms, {problem}", at.as_millis()));
            }
        }
    }
}

/// Waits until every acknowledged alarm has had its effect. The clients must have ended. No entity is called before all
/// alarms have fired, so they must wake their entities.
pub async fn every_alarm_has_its_effect(world: &World) {
    let Some(program) = world.program() else { return };
    let deadline = Instant::now() + CALM_MAX;

    while Instant::now() < deadline {
        let keys = world.invariants.lock().alarms.keys_to_read();
        if keys.as_ref().is_some_and(BTreeSet::is_empty) {
            return;
        }

        if let Some((_, actors)) = program.callers().first() {
            for key in keys.into_iter().flatten() {
                program.read_effects(actors, key).await;
            }
        }
        sleep(PAUSE).await;
    }
    world.invariants.lock().alarms.report_owed();
}

#[cfg(test)]
mod tests {
    use super::*;

    const DUE: Duration = Duration::from_secs(1);

    /// Returns the violations after two alarms were set.
    fn check(history: impl FnOnce(&mut Alarms)) -> String {
        let mut all = Alarms::default();
        for id in [1, 2] {
            all.setting("a", id, DUE);
            all.set(id);
        }

        history(&mut all);
        all.report_owed();
        all.broken.join("\n")
    }

    fn ring(all: &mut Alarms, number: u64, id: u64) {
        all.fired(DUE, id);
        all.saved("a", number, id);
    }

    fn cancel(all: &mut Alarms, id: u64, was_pending: bool) {
        all.canceling(id);
        all.canceled(id, was_pending);
    }

    #[test]
    fn alarm_may_fire_twice_with_one_effect_or_be_canceled() {
        let broken = check(|all| {
            ring(all, 1, 1);
            ring(all, 1, 1);
            cancel(all, 1, false);
            cancel(all, 2, true);
        });
        assert_eq!(broken, "");
    }

    #[test]
    fn early_lost_doubled_and_canceled_alarms_are_detected() {
        type History = fn(&mut Alarms);
        let cases: [(History, &str); 7] = [
            (|all| all.fired(DUE - Duration::from_millis(1), 1), "fires 1ms early"),
            (|all| cancel(all, 1, false), "alarm 1 of a, due after 1000 ms, never fires"),
            (|all| (1..=2).for_each(|id| all.fired(DUE, id)), "has no saved effect"),
            (|all| (1..=2).for_each(|number| ring(all, number, 1)), "its effect twice"),
            (|all| (1..=2).for_each(|id| ring(all, 1, id)), "has replaced the effect of alarm 1"),
            (
                |all| {
                    cancel(all, 1, true);
                    all.fired(DUE, 1);
                },
                "fires, although it was canceled",
            ),
            (
                |all| {
                    ring(all, 1, 1);
                    cancel(all, 1, true);
                },
                "its effect, although it was canceled",
            ),
        ];
        for (history, expected) in cases {
            let broken = check(history);
            assert!(broken.contains(expected), "{expected:?} is not in {broken:?}");
        }
    }
}
