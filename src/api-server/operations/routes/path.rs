//! Parses the path of one object. Pure.
//!
//! Requests are built from its parts and a known resource, so it cannot select a query, a subresource or a proxy.

use phalanx_api::Status;
use phalanx_sys::percent;

use crate::discovery::{Resource, Resources};

/// One object of a known resource.
pub struct Located {
    pub resource: Resource,
    pub name: String,
    pub path: String,
}

/// Finds the object that `path` names among `resources`.
pub fn locate(path: &str, resources: &Resources) -> Result<Located, Status> {
    let invalid = || Status::bad_request(format!("{path:?} is not the path of an object that this operation supports"));
    let parts: Vec<String> = path.strip_prefix('/').ok_or_else(invalid)?.split('/').map(percent::decode).collect();
    let parts: Vec<&str> = parts.iter().map(String::as_str).collect();
    if path.contains(['?', '#']) || !parts.iter().all(|part| is_segment(part)) {
        return Err(invalid());
    }

    let (group, version, rest) = match parts.as_slice() {
        ["api", version, rest @ ..] => ("", *version, rest),
        ["apis", group, version, rest @ ..] => (*group, *version, rest),
        _ => return Err(invalid()),
    };
    let (namespace, plural, name) = match *rest {
        ["namespaces", namespace, plural, name] => (Some(namespace), plural, name),
        [plural, name] => (None, plural, name),
        _ => return Err(invalid()),
    };

    let is_it = |it: &&Resource| {
        it.group == group && it.version == version && it.plural == plural && it.namespaced == namespace.is_some()
    };
    let resource = resources.0.iter().find(is_it).ok_or_else(invalid)?.clone();
    Ok(Located { path: resource.path(namespace.unwrap_or_default(), name), name: name.to_owned(), resource })
}

/// Whether a name stays one segment of a path, however a server decodes or normalizes it.
pub fn is_segment(name: &str) -> bool {
    !matches!(name, "" | "." | "..") && !name.contains(['/', '%'])
}

/// Rejects the name of a node or a namespace that could mean more in a path or a selector.
pub fn check_name(what: &str, name: &str) -> Result<(), Status> {
    match is_segment(name) && name.chars().all(|letter| letter.is_ascii_alphanumeric() || "-.".contains(letter)) {
        true => Ok(()),
        false => Err(Status::bad_request(format!("{name:?} is not the name of a {what}"))),
    }
}
