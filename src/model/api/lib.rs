//! The resource model of Kubernetes, as pure functions over [`Object`]s: no I/O, no clock, no runtime.
//!
//! ```text
//!             schema (types and fields)        kinds (what is served)
//!                  |                               |
//!   bytes --decode--> Object --set_defaults--> --prepare_create/update--> --validate--> Vec<Cause>
//!                        ^  \__ apply_patch        selectors, table, discovery, openapi
//! ```
//!
//! `warnings` covers input that is allowed but suspicious, and [`state_metrics`] turns objects into Prometheus metrics.
//! [`stored`] serves stored text without decoding it.
//!
//! One table of fields, generated from Kubernetes' own definitions, drives strict decoding, protobuf, strategic merge
//! and OpenAPI. The callers are the object registry, the gateway, the controllers and the CLI. This crate must not read
//! a clock, use randomness that was not passed in, or know where objects are stored.
#![forbid(unsafe_code)]

pub mod backup_calendar;
pub mod cause;
mod conform;
mod conversion;
pub mod custom;
pub mod decode;
mod decode_time;
pub mod default_class;
pub mod defaults;
pub mod devices;
pub mod discovery;
pub mod disruption;
pub mod event_queue;
pub mod failover;
mod fields;
pub mod flowcontrol;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
#[doc(hidden)]
pub mod image_volumes;
pub mod ingress;
mod json;
pub mod kinds;
pub mod landlock;
pub mod lifecycle;
pub mod limits;
pub mod managed;
pub mod meta;
pub mod names;
pub mod openapi;
mod openapi_v2;
#[doc(hidden)]
pub mod own_keys;
pub mod patch;
pub mod pod_security;
pub mod policy;
pub mod priority;
mod protobuf;
mod qos;
pub mod quantity;
pub mod quota;
pub mod rbac;
#[doc(hidden)]
pub mod release;
#[doc(hidden)]
pub mod replicas;
pub mod replication;
#[doc(hidden)]
pub mod reports;
pub mod rollback;
pub mod runtime_class;
pub mod schema;
pub mod selector;
pub mod service;
pub mod state_metrics;
pub mod status;
pub mod stored;
pub mod table;
pub mod validate;
pub mod volume_data;
mod warnings;
pub mod webhook;
pub mod yaml;

pub use conversion::{compile_common_types, typed, typed_of, typed_text, untyped};
pub use decode::{
    Decoded, FieldValidation, conform_object, conform_patched, conform_patched_as, decode, decode_as,
    decode_delete_options,
};
pub use defaults::{set_defaults, set_defaults_on_update};
pub use json::{from_text, is_too_deep, to_text};
pub use kinds::{Kind, Kinds, Subresource};
pub use lifecycle::{NewObject, generate_name, prepare_create, prepare_update};
pub use openapi_v2::document as openapi_v2;
pub use patch::{Patch, apply_patch, check_patch_type, parse_patch};
pub use protobuf::{
    event_to_protobuf, openapi_to_protobuf, read_number, read_parts, to_protobuf, write_number, write_part,
};
pub use selector::{FieldSelector, LabelSelector};
pub use status::{Cause, Reason, Status};
pub use table::{IncludeObject, table};
pub use validate::{validate_create, validate_update, validate_update_and_warn, validate_user};
pub use warnings::warnings;

/// An object of any kind, as its canonical JSON: maps are sorted by key.
pub type Object = serde_json::Value;

#[cfg(test)]
mod tests;
