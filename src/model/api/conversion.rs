//! Converts between JSON and typed objects, with one copy of each common type's code.
//!
//! A decoder for Pod takes half a megabyte, and an optimized build compiles a generic function again in every crate that
//! calls it. It reuses a copy from an earlier crate only if the function is `#[inline(never)]`. So all typed objects are
//! read by [`typed`] and written by [`untyped`], and [`compile_common_types`] makes this crate hold their copies.

use std::hint::black_box;

use k8s_openapi::api::{apps, batch, core, discovery, networking, policy, resource, storage};
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::json::utf8;
use crate::to_text;

/// Deserializes JSON into a type in one pass.
///
/// # Errors
/// The text is not JSON, or does not match the type.
#[inline(never)]
pub fn typed<T: DeserializeOwned>(text: &[u8]) -> serde_json::Result<T> {
    serde_json::from_str(utf8(text)?)
}

/// Converts a value to a type through its JSON text, which needs no second decoder.
///
/// # Errors
/// The value does not match the type.
pub fn typed_of<T: DeserializeOwned>(value: &Value) -> serde_json::Result<T> {
    typed(&to_text(value)?)
}

/// Converts a typed value to JSON.
///
/// # Errors
/// The value cannot be represented as JSON.
#[inline(never)]
pub fn untyped<T: Serialize>(value: &T) -> serde_json::Result<Value> {
    serde_json::to_value(value)
}

/// Serializes a typed value through a [`Value`], which needs no second encoder.
///
/// # Errors
/// The value cannot be represented as JSON.
pub fn typed_text(value: &impl Serialize) -> serde_json::Result<Vec<u8>> {
    to_text(&untyped(value)?)
}

/// Lists the types that contain a pod's spec, or that several crates convert. Nothing calls this function. A type that
/// is missing here still works, and is compiled where it is used.
#[inline(never)]
pub fn compile_common_types() {
    fn compile<T: Serialize + DeserializeOwned>() {
        black_box(typed::<T> as fn(&[u8]) -> _);
        black_box(untyped::<T> as fn(&T) -> _);
    }

    compile::<apps::v1::DaemonSet>();
    compile::<apps::v1::Deployment>();
    compile::<apps::v1::ReplicaSet>();
    compile::<apps::v1::StatefulSet>();
    compile::<batch::v1::CronJob>();
    compile::<batch::v1::Job>();
    compile::<core::v1::ConfigMap>();
    compile::<core::v1::Container>();
    compile::<core::v1::Namespace>();
    compile::<core::v1::Node>();
    compile::<core::v1::NodeStatus>();
    compile::<core::v1::PersistentVolume>();
    compile::<core::v1::PersistentVolumeClaim>();
    compile::<core::v1::Pod>();
    compile::<core::v1::PodSpec>();
    compile::<core::v1::PodStatus>();
    compile::<core::v1::PodTemplateSpec>();
    compile::<core::v1::ReplicationController>();
    compile::<core::v1::Secret>();
    compile::<core::v1::Service>();
    compile::<discovery::v1::EndpointSlice>();
    compile::<networking::v1::Ingress>();
    compile::<networking::v1::IngressClass>();
    compile::<networking::v1::NetworkPolicy>();
    compile::<policy::v1::PodDisruptionBudget>();
    compile::<resource::v1::ResourceClaim>();
    compile::<storage::v1::StorageClass>();
}
