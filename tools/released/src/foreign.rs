//! The public paths of the items of dependencies. Rustdoc records only where they are defined, often in private modules.

/// The modules that define items, each with the public module that exports them. The longest match applies.
const MODULES: &[(&str, &str)] = &[
    ("axum", "axum"),
    ("axum::serve", "axum::serve"),
    ("axum_core::body", "axum::body"),
    ("axum_core::extract", "axum::extract"),
    ("axum_core::response", "axum::response"),
    ("bytes", "bytes"),
    ("clap_builder", "clap"),
    ("clap_complete", "clap_complete"),
    ("futures_core::future", "futures::future"),
    ("futures_core::stream", "futures::stream"),
    ("hickory_proto::rr", "hickory_proto::rr"),
    ("http", "hyper::http"),
    ("http::request", "hyper::http::request"),
    ("http::uri", "hyper::http::uri"),
    ("http_body", "hyper::body"),
    ("hyper", "hyper"),
    ("hyper::body", "hyper::body"),
    ("ipnet", "ipnet"),
    ("jiff", "jiff"),
    ("jiff::tz", "jiff::tz"),
    ("json_patch", "json_patch"),
    ("k8s_openapi", "k8s_openapi"),
    ("kube_client", "kube"),
    ("kube_client::client", "kube::client"),
    ("kube_client::config", "kube::config"),
    ("kube_core", "kube::core"),
    ("kube_runtime::controller", "kube_runtime::controller"),
    ("nix::errno", "nix::errno"),
    ("nix::poll", "nix::poll"),
    ("nix::time", "nix::time"),
    ("oci_spec::distribution", "oci_spec::distribution"),
    ("oci_spec::image", "oci_spec::image"),
    ("parking_lot", "parking_lot"),
    ("procfs_core::process", "procfs::process"),
    ("quinn", "quinn"),
    ("rand", "rand"),
    ("rcgen", "rcgen"),
    ("reqwest", "reqwest"),
    ("rustls", "rustls"),
    ("rustls::crypto::signer", "rustls::sign"),
    ("rustls::time_provider", "rustls::time_provider"),
    ("rustls::verify", "rustls::client::danger"),
    ("rustls_pki_types", "rustls_pki_types"),
    ("serde_bytes", "serde_bytes"),
    ("serde_core::de", "serde::de"),
    ("serde_core::ser", "serde"),
    ("serde_json", "serde_json"),
    ("std::os::fd", "std::os::fd"),
    ("std::os::unix::net", "std::os::unix::net"),
    ("std::sync::atomic", "std::sync::atomic"),
    ("std::sync::mpsc", "std::sync::mpsc"),
    ("tokio::io", "tokio::io"),
    ("tokio::net", "tokio::net"),
    ("tokio::net::unix::pipe", "tokio::net::unix::pipe"),
    ("tokio::process", "tokio::process"),
    ("tokio::runtime", "tokio::runtime"),
    ("tokio::runtime::task", "tokio::task"),
    ("tokio::sync", "tokio::sync"),
    ("tokio::sync::broadcast", "tokio::sync::broadcast"),
    ("tokio::sync::mpsc", "tokio::sync::mpsc"),
    ("tokio::sync::mpsc::error", "tokio::sync::mpsc::error"),
    ("tokio::sync::oneshot", "tokio::sync::oneshot"),
    ("tokio::sync::watch", "tokio::sync::watch"),
    ("tokio::task", "tokio::task"),
    ("tokio::time", "tokio::time"),
    ("tokio_rustls", "tokio_rustls"),
    ("tokio_util::codec", "tokio_util::codec"),
    ("tokio_util::either", "tokio_util::either"),
    ("tokio_util::sync", "tokio_util::sync"),
    ("tracing", "tracing"),
    ("tracing_core", "tracing"),
    ("tracing_subscriber::layer", "tracing_subscriber::layer"),
    ("tracing_subscriber::registry", "tracing_subscriber::registry"),
    ("url", "url"),
];

/// The items of `std` that need no path: they are in the prelude, or `pins/main.rs` imports them.
const IN_SCOPE: &str = "boxed::Box clone::Clone cmp::Eq cmp::PartialEq convert::From convert::Into default::Default \
    fmt::Debug future::Future marker::Copy marker::Send marker::Sized marker::Sync marker::Unpin option::Option \
    panic::RefUnwindSafe panic::UnwindSafe result::Result string::String sync::Arc vec::Vec";

pub fn public_path(definition: &[String]) -> Option<String> {
    let (name, modules) = definition.split_last()?;
    let mut modules: Vec<&str> = modules.iter().map(String::as_str).collect();
    if let [root @ ("core" | "alloc"), ..] = modules.as_mut_slice() {
        *root = "std";
    }

    let module = modules.join("::") + "::";
    let matches = MODULES.iter().filter(|(private, _)| module.starts_with(&format!("{private}::")));
    match (modules.as_slice(), matches.max_by_key(|(private, _)| private.len())) {
        (["k8s_openapi", _version, group @ .., _file], _) => Some(format!("k8s_openapi::{}::{name}", group.join("::"))),
        (_, Some((_, public))) => Some(format!("{public}::{name}")),
        (["std", top, ..], None) => {
            let path = format!("{top}::{name}");
            let is_in_scope = IN_SCOPE.split(' ').any(|known| known == path);
            Some(if is_in_scope { name.clone() } else { format!("std::{path}") })
        }
        _ => None,
    }
}
