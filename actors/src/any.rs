//! Type-erased actor references, for code that routes messages by path.
//!
//! Created by [`crate::System::find`]. Every downcast is checked.

use crate::actor::Actor;
use crate::pid::Pid;
use crate::refs::{Inbox, Ref};
use crate::registry::AnyInbox;
use std::any::TypeId;
use std::fmt;

/// Identifies an actor type. Use it as the key of a dispatch table.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ActorType(TypeId);

impl ActorType {
    /// Returns the identifier of type `A`.
    pub fn of<A: Actor>() -> Self {
        ActorType(TypeId::of::<Inbox<A>>())
    }
}

/// A reference to one incarnation of an actor of any type.
#[derive(Clone)]
pub struct AnyRef {
    pid: Pid,
    inbox: AnyInbox,
}

impl AnyRef {
    pub(crate) fn new(pid: Pid, inbox: AnyInbox) -> Self {
        AnyRef { pid, inbox }
    }

    /// Returns the actor's pid.
    pub fn pid(&self) -> &Pid {
        &self.pid
    }

    /// Returns the actor's type.
    pub fn actor_type(&self) -> ActorType {
        ActorType(self.inbox.as_ref().type_id())
    }

    /// Returns a typed reference if the actor has type `A`.
    pub fn downcast<A: Actor>(self) -> Option<Ref<A>> {
        self.inbox.downcast::<Inbox<A>>().ok().map(Ref::from_inbox)
    }
}

impl fmt::Debug for AnyRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "AnyRef({:?})", self.pid)
    }
}
