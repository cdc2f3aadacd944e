//! Commands on a single child: start, terminate, restart and delete.

use super::{Action, Asker, Key, Supervisor};
use crate::core::child::{ChildState, Spec, Why};
use crate::error::ChildError;
use crate::spec::{AutoShutdown, Restart, Strategy};
use std::sync::Arc;

const SIGNIFICANT_NEVER: &str = "a significant child requires automatic shutdown: set the supervisor's auto_shutdown";
const SIGNIFICANT_PERMANENT: &str =
    "a permanent child cannot be significant, because it is always restarted: make it transient";

impl<D: Spec> Supervisor<D> {
    /// Rejects a significant child that is permanent, or whose supervisor has no auto-shutdown (OTP `bad_combination`).
    pub(super) fn check(&self, data: &D) -> Result<(), ChildError> {
        if data.policy().significant && self.auto_shutdown == AutoShutdown::Never {
            return Err(ChildError::BadCombination(SIGNIFICANT_NEVER));
        }
        if data.policy().significant && data.policy().restart == Restart::Permanent {
            return Err(ChildError::BadCombination(SIGNIFICANT_PERMANENT));
        }
        Ok(())
    }

    pub(super) fn start_child(&mut self, data: D, asker: Asker, out: &mut Vec<Action<D>>) {
        let refused = match (self.check(&data), self.find(data.id())) {
            _ if self.down() => Some(ChildError::SupervisorDown),
            (Err(refused), _) => Some(refused),
            (_, None) => None,
            // As in OTP, a child that is not running counts as present, whether or not a restart is pending.
            (_, Some((_, child))) if child.restarting() || child.state == ChildState::Idle => {
                Some(ChildError::AlreadyPresent)
            }
            (_, Some(_)) => Some(ChildError::AlreadyStarted),
        };
        if let Some(error) = refused {
            return out.push(Action::Reply { asker, result: Err(error) });
        }
        let key = self.insert(data, ChildState::Idle);
        self.start(key, Why::New(asker), out);
    }

    pub(super) fn terminate_child(&mut self, id: &Arc<str>, asker: Asker, out: &mut Vec<Action<D>>) {
        let Some(key) = self.ids.get(id).copied().filter(|_| !self.down()) else {
            let error = if self.down() { ChildError::SupervisorDown } else { ChildError::NotFound };
            return out.push(Action::Reply { asker, result: Err(error) });
        };
        let Some(child) = self.children.get_mut(key) else { return };
        match child.state {
            ChildState::Stopping { .. } => self.waiters.entry(key).or_default().push(asker),
            ChildState::Starting(_) | ChildState::Running { .. } => {
                self.waiters.entry(key).or_default().push(asker);
                self.request_stop(key, false, out);
            }
            ChildState::Idle | ChildState::Queued | ChildState::Waiting { .. } | ChildState::Dead { .. } => {
                let retried = matches!(child.state, ChildState::Waiting { failed: Some(_) });
                child.state = ChildState::Idle;
                let for_good = child.data.policy().restart == Restart::Temporary || self.strategy == Strategy::Dynamic;
                out.push(Action::Reply { asker, result: Ok(key) });
                self.leave(key, for_good, out);
                if retried && matches!(self.strategy, Strategy::OneForAll | Strategy::RestForOne) {
                    // The siblings that were waiting for its retry will no longer be started.
                    let behind = self
                        .children
                        .range(key + 1, self.next_key)
                        .filter(|(_, child)| child.state == ChildState::Idle);
                    out.extend(behind.map(|(key, _)| Action::Idle { key }));
                }
            }
        }
    }

    pub(super) fn restart_child(&mut self, id: &Arc<str>, asker: Asker, out: &mut Vec<Action<D>>) {
        match self.idle(id) {
            Ok(key) => self.start(key, Why::Again(asker), out),
            Err(error) => out.push(Action::Reply { asker, result: Err(error) }),
        }
    }

    pub(super) fn delete_child(&mut self, id: &Arc<str>, asker: Asker, out: &mut Vec<Action<D>>) {
        match self.idle(id) {
            Ok(key) => {
                out.push(Action::Reply { asker, result: Ok(key) });
                self.forget(key, out);
            }
            Err(error) => out.push(Action::Reply { asker, result: Err(error) }),
        }
    }

    /// Returns the child's key if it can be restarted or deleted manually.
    fn idle(&self, id: &Arc<str>) -> Result<Key, ChildError> {
        let (key, child) = match self.find(id) {
            _ if self.down() => return Err(ChildError::SupervisorDown),
            None => return Err(ChildError::NotFound),
            Some(found) => found,
        };
        match child.state {
            ChildState::Idle => Ok(key),
            _ if child.restarting() => Err(ChildError::Restarting),
            _ => Err(ChildError::Running),
        }
    }
}
