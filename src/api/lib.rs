//! The resource model of Kubernetes, as pure functions over [`Object`]s: no I/O, no clock, no runtime.
//!
//! ```text
//!             schema (types and fields)        kinds (what is served)
//!                  |                               |
//!   bytes --decode--> Object --set_defaults--> --prepare_create/update--> --validate--> Vec<Cause>
//!                        ^  \__ apply_patch        selectors, table, discovery, openapi
//! ```
//!
//! What is allowed and odd is in `warnings`, what objects tell Prometheus in [`figures`]. [`stored`] shows the store's text as it is.
//!
//! One table of fields, generated from Kubernetes' own definitions, serves strict decoding, protobuf, strategic merge
//! and OpenAPI. Callers are the registry, the gateway, the controllers and the command line. Nothing here may read a
//! clock, draw a random number that was not handed in, or know where objects are stored.
#![forbid(unsafe_code)]

mod conform;
pub mod custom;
pub mod decode;
mod decode_time;
pub mod defaults;
pub mod devices;
pub mod discovery;
pub mod disruption;
pub mod failover;
mod fields;
pub mod flowcontrol;
#[cfg(any(test, feature = "fuzzing"))]
#[doc(hidden)]
pub mod fuzzing;
mod json;
pub mod kinds;
pub mod landlock;
pub mod lifecycle;
pub mod limits;
pub mod managed;
pub mod meta;
pub mod openapi;
mod openapi_v2;
pub mod patch;
pub mod pod_security;
pub mod policy;
pub mod priority;
mod protobuf;
mod qos;
pub mod quantity;
pub mod quota;
pub mod rbac;
pub mod runtime_class;
pub mod schema;
pub mod selector;
pub mod service;
pub mod state_metrics;
pub mod status;
pub mod stored;
pub mod table;
pub mod validate;
mod warnings;
pub mod webhook;
pub mod yaml;

pub use decode::{
    Decoded, FieldValidation, conform_object, conform_patched, conform_patched_as, decode, decode_as,
    decode_delete_options,
};
pub use defaults::set_defaults;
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

/// Reads what has typed objects in it, in one pass. So typed objects are read everywhere, also those that are there as a [`Value`](serde_json::Value)
/// ([`typed_of`]): each further way to read a Pod would be half a megabyte of program.
///
/// # Errors
/// It is not JSON, or does not fit.
pub fn typed<T: serde::de::DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    serde_json::from_slice(text)
}

/// A value as its type; by way of its text, for the reason that [`typed`] says.
///
/// # Errors
/// It does not fit.
pub fn typed_of<T: serde::de::DeserializeOwned>(value: &serde_json::Value) -> serde_json::Result<T> {
    typed(&to_text(value)?)
}

/// Writes what has typed objects in it, by way of a [`Value`](serde_json::Value), as typed objects are written everywhere: for the same reason.
///
/// # Errors
/// It has no form in JSON.
pub fn typed_text(value: &impl serde::Serialize) -> serde_json::Result<Vec<u8>> {
    to_text(&serde_json::to_value(value)?)
}

#[cfg(test)]
mod tests;
