//! Generic operations on objects of any kind: Kubernetes' "generic registry" over the store.
//!
//! ```text
//!   gateway (JSON)      controllers, scheduler, agents (typed)
//!        │                   │  Api<K>, Informer<K>, Recorder
//!        ▼                   ▼
//!   Registry   create get list update patch delete watch, bindings and statuses in bulk
//!        │     who has a say in a write:
//!        ├── api         the kind's own rules: prepare_*, set_defaults, validate_*, apply_patch
//!        ├── guard       what this user may write
//!        ├── admission   other objects: limits, accounts, priorities, classes, pod security; then administrators' policies
//!        ├── webhooks    programs of others, which also convert custom kinds
//!        ├── quota       counted in the transaction that writes
//!        ▼
//!   trait Store   bytes under /registry/<group>/<plural>/<namespace>/<name>
//! ```
//!
//! An object is stored as canonical JSON without its `resourceVersion`, which is the revision of its key and is put in on
//! reading. Who only passes objects on gets that text, and nothing is decoded for it (`texts`).
//! Whatever is not determined by the request (uid, time, generated name) is chosen here, before the transaction.
//! What a user replaces or somebody deletes stays readable for a while (`versions`).
//! `allocation` gives Services their addresses and ports, out of `ranges`.
//! `served` knows which kinds there are now, `tokens` (with the keys of `keyring`) and `bootstrap_tokens` who bears a token, `bootstrap` and `roles`
//! what every cluster has.
//! Whoever needs a few objects with each request keeps them with `followed` or has them from `at_hand`, or `decoded` remembers what they say; who needs
//! all of a kind, with an [`Informer`]. What informers will need in a hurry is in [`ReadAhead`], and how they hold a million objects in `kept`.
//! Nothing here may know HTTP, or a rule that holds for one kind only unless Kubernetes' own registry has it there
//! (the grace of pods, the finalizer of namespaces, scale, binding, the addresses of services).
#![forbid(unsafe_code)]

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ipnet::{Ipv4Net, Ipv6Net};

use phalanx_api::{FieldValidation, Kinds, Object};
use phalanx_store::Store;
use phalanx_sys::metrics::Metrics;

mod admission;
mod allocation;
mod binding;
mod bootstrap;
mod bootstrap_tokens;
mod bulk;
mod cached;
mod codec;
mod components;
mod decoded;
mod delete;
mod events;
mod evict;
pub mod failover;
mod followed;
mod guard;
mod informer;
mod keyring;
mod notes;
mod orphans;
mod quota;
mod ranges;
mod read;
mod requester;
mod roles;
mod scale;
mod served;
mod small_cache;
mod spans;
mod texts;
mod tokens;
mod topology;
mod typed;
mod update;
mod versions;
mod warm_cache;
mod watch;
mod webhooks;
mod write;

#[cfg(test)]
mod tests;

pub use binding::Binding;
pub use bootstrap_tokens::{
    BOOTSTRAP_TOKEN_EXPIRATION, BOOTSTRAP_TOKEN_NAMESPACE, BOOTSTRAP_TOKEN_TYPE, Bootstrapper, bootstrap_token_end,
};
pub use bulk::StatusReport;
pub use delete::{DeleteOptions, Deleted, FOREGROUND, ORPHAN, Propagation};
pub use events::history::{HISTORY, KEPT_MAX as HISTORY_MAX};
pub use events::{EventType, ObjectRef, Recorder};
pub use evict::Owners;
pub use guard::{Guard, Write};
pub use informer::{AnyEvent, AnyInformer, Informer, InformerEvent, InformerEvents, InformerOptions, object_key};
pub use keyring::{KEY as ACCOUNT_KEY, forget_secret_tokens, remember_secret_token};
pub use quota::QuotaChanges;
pub use read::{ListOptions, ObjectList, VersionMatch, check_continue_age, continue_now, parse_resource_version};
pub use scale::selector_text;
pub use spans::{request_step, requested_uid};
pub use tokens::{AccountToken, AccountUser, Bearer, Tie, TokenOrder};
pub use typed::{Api, ApiObject, TypedEvent, TypedWatch, from_object, to_object};
pub use update::Patched;
pub use versions::{Moment, PREFIX as VERSIONS_PREFIX, PastList, Point, Version};
pub use warm_cache::ReadAhead;
pub use watch::{INITIAL_EVENTS_END, ObjectEvent, ObjectWatch, WatchOptions};
pub use webhooks::{Caller, Webhooks};

/// Who writes, and how.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// The `fieldManager` parameter: whom server-side apply will name as owner.
    pub field_manager: Option<String>,
    /// Run the whole chain, store nothing, answer with the object as it would be.
    pub dry_run: bool,
    /// What a patch may do with fields that its kind does not have.
    pub field_validation: FieldValidation,
    /// A user of the API writes, and no part of the cluster.
    pub by_user: bool,
    /// The uid of what is created, where its trace has begun already (see [`requested_uid`]).
    pub uid: Option<String>,
}

/// All objects of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    /// Those that are compiled in.
    kinds: Arc<Kinds>,
    /// With those that definitions add.
    table: Arc<served::Table>,
    store: Arc<dyn Store>,
    /// See [`quota::Turns`].
    turns: Arc<quota::Turns>,
    /// Services' addresses.
    services: Ipv4Net,
    /// Their second ones, where the cluster has any.
    services_v6: Option<Ipv6Net>,
    /// See [`Registry::with_runtime`].
    runtime: Option<&'static str>,
    /// Sign the tokens of service accounts, and are read when that is first needed.
    keyrings: Arc<keyring::Keyrings>,
    /// Has a say in what is written; see [`Registry::guarded`].
    guard: Option<Arc<dyn Guard>>,
    /// Who asks; see [`Registry::asked_by`].
    user: Option<Arc<Object>>,
    /// What he is to be told beside the answer.
    notes: Option<Arc<notes::Notes>>,
    /// What administrators demand of writes.
    policies: Arc<admission::Policies>,
    /// What other objects say that new ones ask about.
    consulted: Arc<admission::Consulted>,
    /// Are asked about what is written; see [`Registry::with_webhooks`].
    webhooks: Option<Arc<Webhooks>>,
    /// Writes past them; see [`Registry::unasked`].
    is_unasked: bool,
    /// Where is counted what is done with it.
    figures: Metrics,
    /// The priority classes: each new pod asks which one is everybody's.
    classes: Arc<small_cache::AtHand>,
    /// The ServiceCIDRs: each new Service asks from where it gets its address.
    ranges: Arc<small_cache::AtHand>,
    /// Where nodes are: each binding asks.
    places: Arc<topology::Places>,
    /// What informers need not decode; see [`Registry::with_read_ahead`].
    ahead: ReadAhead,
    /// Bytes of versions that were kept since the last look at all of them; see [`versions`].
    versions_added: Arc<AtomicUsize>,
}

impl Registry {
    pub fn new(kinds: Arc<Kinds>, store: Arc<dyn Store>) -> Registry {
        let (network, prefix) = allocation::SERVICES;
        let services = Ipv4Net::new_assert(network, prefix);
        Registry {
            table: Arc::new(served::Table::new(&kinds)),
            kinds,
            store,
            turns: Arc::default(),
            services,
            services_v6: None,
            runtime: None,
            keyrings: Arc::default(),
            guard: None,
            user: None,
            notes: None,
            policies: Arc::default(),
            consulted: Arc::default(),
            webhooks: None,
            is_unasked: false,
            figures: Metrics::default(),
            classes: Arc::default(),
            ranges: Arc::default(),
            places: Arc::default(),
            ahead: ReadAhead::default(),
            versions_added: Arc::default(),
        }
    }

    /// With the figures of the member that it belongs to.
    #[must_use]
    pub fn with_metrics(self, figures: Metrics) -> Registry {
        Registry { figures, ..self }
    }

    /// With objects that its first informers take over: they begin sooner, and hold the same.
    #[must_use]
    pub fn with_read_ahead(self, ahead: ReadAhead) -> Registry {
        Registry { ahead, ..self }
    }

    /// Where everybody who works on its objects counts.
    pub fn metrics(&self) -> &Metrics {
        &self.figures
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `with_metrics`")]
    pub fn with_figures(self, metrics: Metrics) -> Registry {
        self.with_metrics(metrics)
    }

    #[doc(hidden)]
    #[deprecated(note = "renamed to `metrics`")]
    pub fn figures(&self) -> &Metrics {
        self.metrics()
    }

    /// With another range for services' addresses. All servers of a cluster must have the same.
    #[must_use]
    pub fn with_services(self, services: Ipv4Net) -> Registry {
        Registry { services, ..self }
    }

    /// With a range for services' IPv6 addresses; likewise.
    #[must_use]
    pub fn with_services_v6(self, services_v6: Option<Ipv6Net>) -> Registry {
        Registry { services_v6, ..self }
    }

    /// With one more runtime that pods can ask for by its name from a new cluster's beginning on, if the program has it.
    #[must_use]
    pub fn with_runtime(self, runtime: Option<&'static str>) -> Registry {
        Registry { runtime, ..self }
    }

    /// The address of the service `default/kubernetes`: the first of its range, as in Kubernetes.
    pub fn api_address(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.services.network()).wrapping_add(1))
    }

    /// The kinds that every cluster serves. Where a user's own may be meant, ask [`Registry::served`].
    pub fn kinds(&self) -> &Arc<Kinds> {
        &self.kinds
    }

    /// The store below, for its status and its leadership.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }
}
