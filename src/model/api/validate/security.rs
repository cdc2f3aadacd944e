//! Validates the security contexts of pods and containers, and the legacy annotations for them.

use std::collections::HashSet;
use std::fmt;

use serde_json::Value;

use super::{Causes, Path, items, names, text, windows};
use crate::fields::entries;

/// The maximum user or group ID.
const ID_MAX: i64 = i32::MAX as i64;
/// The maximum length of a localhost profile path, in bytes.
const PROFILE_LEN_MAX: usize = 4095;

/// The legacy profile annotations. The last two are followed by a container name.
const SECCOMP_OF_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_OF: &str = "container.seccomp.security.alpha.kubernetes.io/";
pub const APP_ARMOR_OF: &str = "container.apparmor.security.beta.kubernetes.io/";

/// The Linux-only fields of a pod's security context.
const LINUX_OF_PODS: [&str; 11] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
/// The Linux-only fields of a container's security context.
const LINUX_OF_CONTAINERS: [&str; 10] = [
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// Validates the fields that both contexts have.
fn common(context: &Value, path: Path<'_>, causes: &mut Causes) {
    for field in ["runAsUser", "runAsGroup"] {
        causes.in_range(format_args!("{path}.{field}"), &context[field], 0, ID_MAX);
    }
    seccomp(&context["seccompProfile"], &format_args!("{path}.seccompProfile"), causes);
    app_armor(&context["appArmorProfile"], &format_args!("{path}.appArmorProfile"), causes);
    windows::options(&context["windowsOptions"], &format_args!("{path}.windowsOptions"), causes);
}

fn seccomp(profile: &Value, path: Path<'_>, causes: &mut Causes) {
    if profile.is_null() {
        return;
    }
    let (kind, local) = (text(profile, "type"), &profile["localhostProfile"]);
    match kind {
        "" => causes.required(format_args!("{path}.type"), "type is required when seccompProfile is set"),
        "Localhost" | "RuntimeDefault" | "Unconfined" => {}
        _ => causes.not_supported(format_args!("{path}.type"), kind, &["Localhost", "RuntimeDefault", "Unconfined"]),
    }
    let field = format_args!("{path}.localhostProfile");
    match (kind == "Localhost", local.as_str()) {
        (true, None) => causes.required(field, "must be set when seccomp type is Localhost"),
        (true, Some(file)) => causes.form(field, file, names::descending_path),
        (false, Some(_)) => causes.invalid(field, profile, "can only be set when seccomp type is Localhost"),
        (false, None) => {}
    }
}

fn app_armor(profile: &Value, path: Path<'_>, causes: &mut Causes) {
    if profile.is_null() {
        return;
    }
    let field = format_args!("{path}.localhostProfile");
    let local = &profile["localhostProfile"];
    match text(profile, "type") {
        "" => causes.required(format_args!("{path}.type"), "type is required when appArmorProfile is set"),
        "Localhost" => {
            let name = local.as_str().unwrap_or_default();
            if name.trim() != name {
                causes.invalid(field, local, "must not be padded with whitespace");
            } else if name.is_empty() {
                causes.required(field, "must be set when AppArmor type is Localhost");
            }
            if name.len() > PROFILE_LEN_MAX {
                causes.too_long(field, PROFILE_LEN_MAX);
            }
        }
        "RuntimeDefault" | "Unconfined" => {
            if !local.is_null() {
                causes.invalid(field, local, "can only be set when AppArmor type is Localhost");
            }
        }
        other => {
            causes.not_supported(format_args!("{path}.type"), other, &["Localhost", "RuntimeDefault", "Unconfined"])
        }
    }
}

/// Validates a pod's security context and the related spec fields. `path` is the path of the spec.
pub fn of_pod(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let context = &spec["securityContext"];
    let field = format_args!("{path}.securityContext");
    common(context, &field, causes);
    causes.in_range(format_args!("{field}.fsGroup"), &context["fsGroup"], 0, ID_MAX);
    for (at, group) in items(&context["supplementalGroups"]).iter().enumerate() {
        causes.in_range(format_args!("{field}.supplementalGroups[{at}]"), group, 0, ID_MAX);
    }
    let is_set = |name: &str| spec[name] == Value::Bool(true);
    if is_set("shareProcessNamespace") && is_set("hostPID") {
        let why = "ShareProcessNamespace and HostPID cannot both be enabled";
        causes.invalid(format_args!("{field}.shareProcessNamespace"), &true.into(), why);
    }
    sysctls(spec, &format_args!("{field}.sysctls"), causes);
    for (name, supported) in [
        ("fsGroupChangePolicy", ["Always", "OnRootMismatch"]),
        ("supplementalGroupsPolicy", ["Merge", "Strict"]),
        ("seLinuxChangePolicy", ["MountOption", "Recursive"]),
    ] {
        causes.one_of_if_any(format_args!("{field}.{name}"), &context[name], &supported);
    }
    if spec["hostUsers"] == Value::Bool(false) {
        for (name, shown) in [("hostNetwork", "hostNetwork"), ("hostPID", "HostPID"), ("hostIPC", "HostIPC")] {
            if is_set(name) {
                causes.forbidden(format_args!("{path}.{shown}"), "when `pod.Spec.HostUsers` is false");
            }
        }
    }
    windows::host_processes(spec, path, causes);
    os(spec, path, causes);
}

/// The pod field that shares a sysctl's kernel namespace with the host, if there is one.
fn shared_by(sysctl: &str) -> Option<&'static str> {
    // If the first separator is a slash, slashes separate the parts and dots are literal.
    let dotted = match sysctl.find(['.', '/']) {
        Some(at) if sysctl[at..].starts_with('/') => sysctl.replace('/', "."),
        _ => sysctl.to_owned(),
    };
    let ipc = ["kernel.shm", "kernel.msg", "fs.mqueue."];
    if dotted.starts_with("net.") {
        Some("hostNetwork")
    } else if dotted == "kernel.sem" || ipc.iter().any(|prefix| dotted.starts_with(prefix)) {
        Some("hostIPC")
    } else {
        None
    }
}

fn sysctls(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, sysctl) in items(&spec["securityContext"]["sysctls"]).iter().enumerate() {
        let (field, name) = (format_args!("{path}[{at}].name"), text(sysctl, "name"));
        if !seen.insert(name) && names::sysctl(name).is_ok() {
            causes.duplicate(field, &name.into());
        }
        causes.required_form(field, name, names::sysctl);
        if let Some(host) = shared_by(name).filter(|host| spec[*host] == Value::Bool(true)) {
            causes.invalid(field, &name.into(), &format!("may not be specified when '{host}' is true"));
        }
    }
}

/// The security context of a container.
pub fn of_container(context: &Value, host_users: bool, path: Path<'_>, causes: &mut Causes) {
    common(context, path, causes);
    let is = |field: &str, set: bool| context[field] == Value::Bool(set);
    causes.one_of_if_any(format_args!("{path}.procMount"), &context["procMount"], &["Default", "Unmasked"]);
    if host_users && context["procMount"] == "Unmasked" {
        let why = "`hostUsers` must be false to use `Unmasked`";
        causes.invalid(format_args!("{path}.procMount"), &context["procMount"], why);
    }
    if is("allowPrivilegeEscalation", false) {
        if is("privileged", true) {
            let why = "cannot set `allowPrivilegeEscalation` to false and `privileged` to true";
            causes.invalid(path, context, why);
        }
        if items(&context["capabilities"]["add"]).iter().any(|name| name == "CAP_SYS_ADMIN") {
            let why = "cannot set `allowPrivilegeEscalation` to false and `capabilities.Add` CAP_SYS_ADMIN";
            causes.invalid(path, context, why);
        }
    }
}

/// A container's position in a pod, displayed as a path such as `spec.containers[0]`.
pub struct Place<'a> {
    spec: Path<'a>,
    list: &'static str,
    at: usize,
}

impl fmt::Display for Place<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}[{}]", self.spec, self.list, self.at)
    }
}

/// All containers of a pod, each with its path.
pub fn containers<'a>(spec: &'a Value, path: Path<'a>) -> impl Iterator<Item = (Place<'a>, &'a Value)> {
    ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(move |list| {
        items(&spec[list]).iter().enumerate().map(move |(at, container)| (Place { spec: path, list, at }, container))
    })
}

/// Rejects fields that do not apply to the pod's `os`.
fn os(spec: &Value, path: Path<'_>, causes: &mut Causes) {
    if spec["os"].is_null() {
        return;
    }
    let contexts =
        || containers(spec, path).map(|(path, of)| (format!("{path}.securityContext"), &of["securityContext"]));
    let own = (format!("{path}.securityContext"), &spec["securityContext"]);
    match text(&spec["os"], "name") {
        "" => causes.required(format_args!("{path}.os.name"), "cannot be empty"),
        "linux" => {
            let why = "windows options cannot be set for a linux pod";
            for (field, _) in [own].into_iter().chain(contexts()).filter(|(_, of)| !of["windowsOptions"].is_null()) {
                causes.forbidden(format_args!("{field}.windowsOptions"), why);
            }
        }
        "windows" => {
            let why = "cannot be set for a windows pod";
            for name in ["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"] {
                if !spec[name].is_null() {
                    causes.forbidden(format_args!("{path}.{name}"), why);
                }
            }
            let all = [(own, &LINUX_OF_PODS[..])].into_iter();
            for ((field, of), names) in all.chain(contexts().map(|context| (context, &LINUX_OF_CONTAINERS[..]))) {
                for name in names.iter().filter(|name| !of[**name].is_null()) {
                    causes.forbidden(format_args!("{field}.{name}"), why);
                }
            }
        }
        other => causes.not_supported(format_args!("{path}.os"), other, &["linux", "windows"]),
    }
}

/// Checks that legacy profile annotations agree with the fields. `path` is the path of the spec.
pub fn profiles(annotations: &Value, spec: &Value, path: Path<'_>, causes: &mut Causes) {
    if entries(annotations).is_empty() {
        return;
    }
    let own = &spec["securityContext"];
    let field = format_args!("{path}.securityContext.seccompProfile");
    same_profile(&own["seccompProfile"], &annotations[SECCOMP_OF_POD], "seccomp", &field, causes);
    for (path, container) in containers(spec, path) {
        let (context, name) = (&container["securityContext"], text(container, "name"));
        let (seccomp, field) = (&annotations[format!("{SECCOMP_OF}{name}")], format_args!("{path}.securityContext"));
        same_profile(&context["seccompProfile"], seccomp, "seccomp", &format_args!("{field}.seccompProfile"), causes);
        let app_armor = match &context["appArmorProfile"] {
            Value::Null => &own["appArmorProfile"],
            profile => profile,
        };
        let old_way = &annotations[format!("{APP_ARMOR_OF}{name}")];
        if spec["os"]["name"] != "windows" {
            same_profile(app_armor, old_way, "apparmor", &format_args!("{field}.appArmorProfile"), causes);
        }
    }
}

fn same_profile(profile: &Value, old_way: &Value, what: &str, path: Path<'_>, causes: &mut Causes) {
    let Some(old_way) = old_way.as_str().filter(|_| !profile.is_null()) else { return };
    let other = match (text(profile, "type"), old_way.strip_prefix("localhost/")) {
        ("Unconfined", _) => (old_way != "unconfined").then_some("type"),
        ("RuntimeDefault", _) => {
            let is_default = old_way == "runtime/default" || what == "seccomp" && old_way == "docker/default";
            (!is_default).then_some("type")
        }
        ("Localhost", None) => Some("type"),
        ("Localhost", Some(file)) => (profile["localhostProfile"] != file).then_some("localhostProfile"),
        _ => None,
    };
    if let Some(field) = other {
        let part = if field == "type" { "type" } else { "profile" };
        causes.forbidden(format_args!("{path}.{field}"), &format!("{what} {part} in annotation and field must match"));
    }
}

/// Validates the legacy profile annotations. `path` is the path of the annotations.
pub fn annotations(annotations: &Value, spec: &Value, path: Path<'_>, causes: &mut Causes) {
    for (key, value) in entries(annotations) {
        let profile = value.as_str().unwrap_or_default();
        if let Some(container) = key.strip_prefix(APP_ARMOR_OF) {
            if !super::landlock::has_container(spec, container) {
                causes.invalid(format_args!("{path}[{key}]"), &container.into(), "container not found");
            }
            if !matches!(profile, "" | "runtime/default" | "unconfined") && !profile.starts_with("localhost/") {
                let why = format!("invalid AppArmor profile name: {profile:?}");
                causes.invalid(format_args!("{path}[{key}]"), value, &why);
            }
        }
        if key == SECCOMP_OF_POD || key.starts_with(SECCOMP_OF) {
            match profile.strip_prefix("localhost/") {
                Some(file) => causes.form(format_args!("{path}.{key}"), file, names::descending_path),
                None if matches!(profile, "runtime/default" | "docker/default" | "unconfined") => {}
                None => causes.invalid(format_args!("{path}.{key}"), value, "must be a valid seccomp profile"),
            }
        }
    }
}
