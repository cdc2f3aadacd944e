//! The object registry: generic operations on objects of any kind, like Kubernetes' "generic registry", on top of the
//! store.
//!
//! ```text
//!   gateway (JSON)      controllers, scheduler, agents (typed)
//!        │                   │  Api<K>, Informer<K>, Recorder
//!        ▼                   ▼
//!   Registry   create get list update patch delete watch, bindings and statuses in bulk
//!        │     stages of a write:
//!        ├── api         the kind's own rules: prepare_*, set_defaults, validate_*, apply_patch
//!        ├── guard       what this user may write
//!        ├── admission   built-in plugins (limits, accounts, priorities, classes, pod security), then policies
//!        ├── webhooks    admission and conversion webhooks
//!        ├── quota       charged in the same transaction as the write
//!        ▼
//!   trait Store   bytes under /registry/<group>/<plural>/<namespace>/<name>
//! ```
//!
//! An object is stored as canonical JSON without its `resourceVersion`, which is the revision of its key and is filled
//! in on reading. Everything that the request does not determine (UID, time, generated name) is chosen here, before the
//! transaction.
//!
//! - `texts` serves the stored text without decoding it, to callers that only pass objects on.
//! - `versions` keeps replaced and deleted objects readable for a while.
//! - `allocation` gives Services their addresses and ports, from `ranges`.
//! - [`hosts`] decides which Ingress may serve a host, for admission and for its controller.
//! - `inheritance` lets controllers copy the templates that an earlier release stored.
//! - `served` tracks which kinds are currently served.
//! - `tokens` (with the keys in `keyring`) and `bootstrap_tokens` authenticate bearer tokens.
//! - `bootstrap` and `roles` create the objects that every cluster has.
//! - `followed`, `small_cache`, `decoded` and `derived` cache the few objects that each request needs.
//! - An [`Informer`] caches all objects of a kind. [`ReadAhead`] warms it up before a failover, and `cached` lets it
//!   hold a million objects. A [`Hub`] shares one among many subscribers, and `lean` keeps its pods small.
//!
//! This crate must not know about HTTP. It contains rules for a single kind only where Kubernetes' own registry does:
//! pod grace periods, the namespace finalizer, scale, binding and Service addresses.
#![forbid(unsafe_code)]

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;

use ipnet::{Ipv4Net, Ipv6Net};
use k8s_openapi::api::networking::v1::Ingress;

use phalanx_actors::Erased;
use phalanx_api::{FieldValidation, Kinds, Object};
use phalanx_store::Store;
use phalanx_sys::metrics::Metrics;

pub mod adapters;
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
mod derived;
mod events;
mod evict;
pub mod failover;
mod followed;
mod full_disk;
mod guard;
pub mod hosts;
mod hub;
mod informer;
mod inheritance;
mod keyring;
mod lean;
mod notes;
mod orphans;
mod quota;
mod ranges;
mod read;
mod release;
mod requester;
mod roles;
mod scale;
mod selection;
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
pub use derived::Derived;
pub use events::history::{HISTORY, KEPT_MAX as HISTORY_MAX};
pub use events::{EventType, ObjectRef, Occurrences, Recorder, ReportedEvent};
pub use evict::Owners;
pub use guard::{Guard, Write};
pub use hub::{Hub, Synced};
pub use informer::{AnyEvent, AnyInformer, Informer, InformerEvent, InformerEvents, InformerOptions, object_key};
pub use keyring::{KEY as ACCOUNT_KEY, forget_secret_tokens, remember_secret_token};
pub use lean::{lean_pod, whole_pod};
pub use quota::QuotaChanges;
pub use read::{ListOptions, ObjectList, VersionMatch, check_continue_age, continue_now, parse_resource_version};
pub use scale::selector_text;
pub use selection::Selection;
pub use spans::{request_step, requested_uid};
pub use tokens::{AccountToken, AccountUser, Bearer, Tie, TokenOrder};
pub use typed::{Api, ApiObject, TypedEvent, TypedWatch, from_object, to_object};
pub use update::Patched;
pub use update::pod_statuses::replace_pod_statuses;
pub use versions::{Moment, PREFIX as VERSIONS_PREFIX, PastList, Point, Version};
pub use warm_cache::ReadAhead;
pub use watch::{INITIAL_EVENTS_END, ObjectEvent, ObjectWatch, WatchOptions};
pub use webhooks::{Caller, Webhooks};

/// Options for a write.
#[derive(Clone, Debug, Default)]
pub struct WriteOptions {
    /// The `fieldManager` parameter: the owner that server-side apply records.
    pub field_manager: Option<String>,
    /// Runs all stages and returns the resulting object, but stores nothing.
    pub dry_run: bool,
    /// How a patch treats unknown fields.
    pub field_validation: FieldValidation,
    /// The write comes from an API user, not from a cluster component.
    pub by_user: bool,
    /// The UID for the created object, if its trace has already started (see [`requested_uid`]).
    pub uid: Option<String>,
}

/// The object registry: a handle to all objects of one cluster. Cheap to clone.
#[derive(Clone)]
pub struct Registry {
    /// The built-in kinds.
    kinds: Arc<Kinds>,
    /// The built-in kinds plus those from CustomResourceDefinitions.
    table: Erased<served::Table>,
    store: Arc<dyn Store>,
    /// See [`quota::Turns`].
    turns: Arc<quota::Turns>,
    /// The IPv4 Service range.
    services: Ipv4Net,
    /// The IPv6 Service range, if the cluster has one.
    services_v6: Option<Ipv6Net>,
    /// See [`Registry::with_runtime`].
    runtime: Option<&'static str>,
    /// See [`Registry::with_ingress_warnings`].
    ingress_warnings: fn(&Ingress) -> Vec<String>,
    /// The keys that sign ServiceAccount tokens, loaded on first use.
    keyrings: Arc<keyring::Keyrings>,
    /// The objects that tokens are bound to.
    incarnations: Arc<Derived<tokens::Incarnation>>,
    /// Authorizes writes; see [`Registry::guarded`].
    guard: Option<Arc<dyn Guard>>,
    /// The requesting user; see [`Registry::asked_by`].
    user: Option<Arc<Object>>,
    /// The release that the writes are part of.
    release: Option<Arc<phalanx_api::release::Membership>>,
    /// The request's warnings and audit annotations.
    notes: Option<Arc<notes::Notes>>,
    /// The admission policies.
    policies: Erased<admission::Policies>,
    /// Caches of the objects that admission reads.
    consulted: Arc<admission::Consulted>,
    /// The admission webhooks; see [`Registry::with_webhooks`].
    webhooks: Option<Arc<Webhooks>>,
    /// Bypasses policies and webhooks; see [`Registry::unasked`].
    is_unasked: bool,
    metrics: Metrics,
    /// The PriorityClasses. Every new pod needs the global default.
    classes: Arc<small_cache::SmallCache>,
    /// The ServiceCIDRs. Every new Service needs them for its address.
    ranges: Arc<small_cache::SmallCache>,
    /// The nodes' topology labels. Every binding needs them.
    places: Arc<topology::TopologyCache>,
    /// Objects that are already decoded for informers; see [`Registry::with_read_ahead`].
    ahead: ReadAhead,
    /// The bytes of versions stored since the last cleanup; see [`versions`].
    versions_added: Arc<AtomicUsize>,
}

impl Registry {
    pub fn new(kinds: Arc<Kinds>, store: Arc<dyn Store>) -> Registry {
        let (network, prefix) = allocation::SERVICES;
        let services = Ipv4Net::new_assert(network, prefix);
        Registry {
            table: Erased::new(served::Table::new(&kinds)),
            kinds,
            store,
            turns: Arc::default(),
            services,
            services_v6: None,
            runtime: None,
            ingress_warnings: |_| Vec::new(),
            keyrings: Arc::default(),
            incarnations: Arc::default(),
            guard: None,
            user: None,
            release: None,
            notes: None,
            policies: Erased::new(admission::Policies::default()),
            consulted: Arc::default(),
            webhooks: None,
            is_unasked: false,
            metrics: Metrics::default(),
            classes: Arc::default(),
            ranges: Arc::default(),
            places: Arc::default(),
            ahead: ReadAhead::default(),
            versions_added: Arc::default(),
        }
    }

    /// Adds the warnings of the built-in proxy, which parses the values of an Ingress's annotations.
    #[must_use]
    pub fn with_ingress_warnings(self, ingress_warnings: fn(&Ingress) -> Vec<String>) -> Registry {
        Registry { ingress_warnings, ..self }
    }

    /// Records metrics in those of the member that owns this registry.
    #[must_use]
    pub fn with_metrics(self, metrics: Metrics) -> Registry {
        Registry { metrics, ..self }
    }

    /// Supplies decoded objects for the first informers to take over, so that they sync sooner.
    #[must_use]
    pub fn with_read_ahead(self, ahead: ReadAhead) -> Registry {
        Registry { ahead, ..self }
    }

    /// The metrics that all users of this registry record in.
    pub fn metrics(&self) -> &Metrics {
        &self.metrics
    }

    /// Sets the IPv4 Service range. It must be the same on all servers of a cluster.
    #[must_use]
    pub fn with_services(self, services: Ipv4Net) -> Registry {
        Registry { services, ..self }
    }

    /// Sets the IPv6 Service range. It must be the same on all servers of a cluster.
    #[must_use]
    pub fn with_services_v6(self, services_v6: Option<Ipv6Net>) -> Registry {
        Registry { services_v6, ..self }
    }

    /// Adds a runtime for which a new cluster gets a RuntimeClass, if the program includes that runtime.
    #[must_use]
    pub fn with_runtime(self, runtime: Option<&'static str>) -> Registry {
        Registry { runtime, ..self }
    }

    /// The cluster's first IPv4 Service range.
    pub fn service_range(&self) -> Ipv4Net {
        self.services
    }

    /// The address of the service `default/kubernetes`: the first of its range, as in Kubernetes.
    pub fn api_address(&self) -> Ipv4Addr {
        Ipv4Addr::from(u32::from(self.services.network()).wrapping_add(1))
    }

    /// The built-in kinds. Use [`Registry::served`] to include custom kinds.
    pub fn kinds(&self) -> &Arc<Kinds> {
        &self.kinds
    }

    /// The underlying store, for its status and leadership.
    pub fn store(&self) -> &Arc<dyn Store> {
        &self.store
    }
}
