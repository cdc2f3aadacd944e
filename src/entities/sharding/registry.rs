//! The actors that a program offers, by name.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::ChildSpec;
use phalanx_transport::{RemoteActor, Transport};

use crate::client::CALLS_WAITING_MAX;
use crate::entity::{self, Entity, EntityKind, EntityOptions};
use crate::error::HostError;
use crate::instance::Instance;
use crate::shard::Site;
use crate::table::{KindSpec, Mode};

/// The maximum number of shards of one kind.
pub const SHARDS_MAX: u16 = 1_024;
/// The maximum number of registrations.
pub(crate) const KINDS_MAX: usize = 256;
pub(crate) const NAME_BYTES_MAX: usize = 63;

/// The options of a kind of entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use]
pub struct ShardOptions {
    shards: u16,
    pub(crate) idle_timeout: Duration,
    pub(crate) queue: usize,
}

impl Default for ShardOptions {
    fn default() -> Self {
        Self { shards: 64, idle_timeout: Duration::from_secs(120), queue: CALLS_WAITING_MAX }
    }
}

impl ShardOptions {
    /// Sets the number of shards, from 1 to [`SHARDS_MAX`]. Defaults to 64. Choose about ten for each node that you
    /// expect. The cluster keeps the number with which it first saw the name.
    pub fn shards(self, shards: u16) -> Self {
        Self { shards, ..self }
    }

    /// Sets how long an entity may go without a call before it is stopped. Defaults to two minutes.
    pub fn idle_timeout(self, idle_timeout: Duration) -> Self {
        Self { idle_timeout, ..self }
    }

    /// Sets how many unanswered calls an entity may have, at least 1. Further ones fail with
    /// [`CallError::Busy`](crate::CallError::Busy). Defaults to 10,000.
    pub fn queue(self, calls: usize) -> Self {
        Self { queue: calls.max(1), ..self }
    }
}

/// Creates the specification of one actor from its id in the tree, its shard and its key.
type MakeSpec = Box<dyn Fn(String, Arc<Site>, Arc<str>) -> ChildSpec + Send + Sync>;

/// One registration.
pub(crate) struct Kind {
    pub name: String,
    pub mode: Mode,
    pub spec: KindSpec,
    pub options: ShardOptions,
    /// Set if the actors are [entities](Entity).
    pub entity: Option<Arc<EntityKind>>,
    pub make: MakeSpec,
    pub share: fn(&Transport),
}

/// The actors that a node can run. Each function is called on an actor thread, at every start of an instance.
#[derive(Clone, Default)]
pub struct Registrations(pub(crate) Vec<Arc<Kind>>);

impl Registrations {
    /// Registers an [`Entity`].
    pub fn entity<E: Entity>(&mut self, options: EntityOptions) {
        self.0.push(Arc::new(Kind {
            name: E::NAME.to_owned(),
            mode: Mode::Sharded,
            spec: KindSpec { kind: Mode::Sharded.kind(E::NAME), shards: options.sharding.shards, version: E::VERSION },
            options: options.sharding,
            entity: Some(Arc::new(EntityKind::of::<E>(options))),
            make: Box::new(entity::child),
            share: |_| (),
        }));
    }

    /// Registers entities: one for each key, started by its first message and stopped when it is idle.
    pub fn sharded<A: RemoteActor>(
        &mut self,
        name: impl Into<String>,
        options: ShardOptions,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) {
        self.add(name.into(), Mode::Sharded, options, make);
    }

    /// Registers an actor that runs on one node at a time.
    pub fn singleton<A: RemoteActor>(
        &mut self,
        name: impl Into<String>,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) {
        self.add(name.into(), Mode::Singleton, ShardOptions::default().shards(1), make);
    }

    /// Registers an actor that runs on every node that has this registration.
    pub fn replicated<A: RemoteActor>(
        &mut self,
        name: impl Into<String>,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) {
        self.add(name.into(), Mode::Replicated, ShardOptions::default().shards(0), make);
    }

    fn add<A: RemoteActor>(
        &mut self,
        name: String,
        mode: Mode,
        options: ShardOptions,
        make: impl Fn(Instance) -> A + Send + Sync + 'static,
    ) {
        let make = Arc::new(make);
        let make: MakeSpec = Box::new(move |id, site, key| {
            let make = make.clone();
            ChildSpec::actor(id, move || {
                if mode != Mode::Sharded {
                    site.crashes.watch_current();
                }
                make(Instance::new(site.clone(), key.clone()))
            })
        });
        let spec = KindSpec { kind: mode.kind(&name), shards: options.shards, version: 0 };
        self.0.push(Arc::new(Kind { name, mode, spec, options, entity: None, make, share: Transport::share::<A> }));
    }

    /// Returns whether nothing is registered.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the names of the [entities](Entity).
    pub fn entity_names(&self) -> Vec<String> {
        self.0.iter().filter(|kind| kind.entity.is_some()).map(|kind| kind.name.clone()).collect()
    }

    /// Checks the names and options.
    pub fn check(&self) -> Result<(), HostError> {
        if self.0.len() > KINDS_MAX {
            return Err(HostError::Invalid(format!(
                "{} actors are registered; the limit is {KINDS_MAX}",
                self.0.len()
            )));
        }
        for (at, kind) in self.0.iter().enumerate() {
            let name = &kind.name;
            let problem = if !is_valid_name(name) {
                format!(
                    "{name:?} is not a valid actor name: use 1 to {NAME_BYTES_MAX} letters, digits, '-', '_' or '.'"
                )
            } else if self.0[..at].iter().any(|earlier| earlier.spec.kind == kind.spec.kind) {
                format!("the actor {name} is registered twice")
            } else if kind.mode == Mode::Sharded && !(1..=SHARDS_MAX).contains(&kind.spec.shards) {
                format!("{name} must have 1 to {SHARDS_MAX} shards, not {}", kind.spec.shards)
            } else if let Some(problem) = kind.entity.as_ref().and_then(|entity| entity.problem()) {
                format!("{name} {problem}")
            } else {
                continue;
            };
            return Err(HostError::Invalid(problem));
        }
        Ok(())
    }
}

impl fmt::Debug for Registrations {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_list().entries(self.0.iter().map(|kind| &kind.spec.kind)).finish()
    }
}

pub(crate) fn is_valid_name(name: &str) -> bool {
    (1..=NAME_BYTES_MAX).contains(&name.len()) && name.bytes().all(is_plain)
}

pub(crate) fn is_valid_kind(kind: &str) -> bool {
    kind.split_once('.').is_some_and(|(mode, name)| is_valid_name(mode) && is_valid_name(name))
}

/// What can stand in a store key or an actor's path as it is, besides letters and digits.
pub(crate) const PLAIN_PUNCTUATION: &[u8] = b"-_.";

fn is_plain(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || PLAIN_PUNCTUATION.contains(&byte)
}
