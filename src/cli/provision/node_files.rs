//! The key `files`: which names a user may put into a node's directory, and which nodes get them. Does no I/O.

use phalanx_security::TokenRole as Role;

/// The directories whose files every node with pods reads. All other files may hold keys, so only servers get them.
const FOR_PODS: [&str; 3] = ["images", "manifests", "seccomp"];
/// A server reads these only when it starts.
const READ_AT_START: [&str; 2] = ["audit-policy.yaml", "authentication.yaml"];
/// What a node itself writes, besides `*.json`, `*.log` and `*.sock`.
const STATE: [&str; 10] =
    ["agent", "backups", "entering", "incarnation", "kubeconfig", "log", "pki", "restoring", "store", "volumes"];

/// Checks that a name stays inside the directory, and cannot replace the node's state.
pub fn check(name: &str) -> Result<(), String> {
    let is_plain = |part: &str| {
        !part.is_empty()
            && !part.starts_with('.')
            && part.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c))
    };
    let is_state = || STATE.contains(&name) || [".json", ".log", ".sock"].iter().any(|end| name.ends_with(end));
    let why = match name.split_once('/') {
        _ if !name.split('/').all(is_plain) => "use a relative name of letters, digits and -_.",
        Some((top, _)) if !FOR_PODS.contains(&top) => "the only directories are images, manifests and seccomp",
        None if is_state() || FOR_PODS.contains(&name) => "the node uses this name itself",
        _ => return Ok(()),
    };
    Err(format!("files: {name:?}: {why}"))
}

/// Returns whether a node of this role may have the file.
pub fn is_for(name: &str, role: Role) -> bool {
    role == Role::Server || (role == Role::Agent && name.contains('/'))
}

/// Returns whether a change takes effect only with a restart.
pub fn needs_restart(name: &str) -> bool {
    READ_AT_START.contains(&name)
}

/// Returns whether the file may name others, such as keys, which must then be written before it.
pub fn refers_to_others(name: &str) -> bool {
    name.ends_with(".yaml")
}
