//! Validates the containers of pods and templates, including init, sidecar and ephemeral containers.

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::resources::{self, Of};
use super::{Causes, Path, env, handler, items, names, network, security, text};

/// The maximum number of restart rules in a container, and of exit codes in one rule.
const RESTART_RULES_MAX: usize = 20;
const EXIT_CODES_MAX: usize = 255;

/// Fields that are forbidden in ephemeral containers.
const NOT_EPHEMERAL: [&str; 8] = [
    "ports",
    "lifecycle",
    "livenessProbe",
    "readinessProbe",
    "startupProbe",
    "resizePolicy",
    "restartPolicy",
    "restartPolicyRules",
];

/// The pod that contains a container.
pub struct Around<'a> {
    pub spec: &'a Value,
    /// Whether it is a pod, not a template.
    pub is_pod: bool,
    /// The valid volumes, by name.
    pub volumes: HashMap<&'a str, &'a Value>,
    /// The names of the pod's resource claims.
    pub claims: HashSet<&'a str>,
}

impl Around<'_> {
    fn grace_s(&self) -> i64 {
        self.spec["terminationGracePeriodSeconds"].as_i64().unwrap_or(i64::MAX)
    }

    fn volume(&self, name: &str) -> Option<&Value> {
        self.volumes.get(name).copied()
    }
}

/// Validates all of a pod's containers except ephemeral ones, which are added through a subresource.
pub fn all(around: &Around<'_>, path: Path<'_>, causes: &mut Causes) {
    let (containers, init) = (items(&around.spec["containers"]), items(&around.spec["initContainers"]));
    if containers.is_empty() {
        causes.required(format_args!("{path}.containers"), "");
    }
    let mut seen = HashSet::new();
    for (list, of) in [("containers", containers), ("initContainers", init)] {
        for (at, container) in of.iter().enumerate() {
            let path = format_args!("{path}.{list}[{at}]");
            common(container, around, &path, causes);
            let name = text(container, "name");
            if !name.is_empty() && !seen.insert(name) {
                causes.duplicate(format_args!("{path}.name"), &name.into());
            }
            restart_policy(container, &path, causes);
            if list == "containers" || text(container, "restartPolicy") == "Always" {
                handler::all(container, around.grace_s(), &path, causes);
            } else {
                handler::none(container, &path, causes);
            }
        }
    }
}

/// Validates ephemeral containers, each against all of the pod's other containers.
pub fn ephemeral(around: &Around<'_>, path: Path<'_>, causes: &mut Causes) {
    let ephemeral = items(&around.spec["ephemeralContainers"]);
    if ephemeral.is_empty() {
        return;
    }
    let why = "cannot be set for an Ephemeral Container";
    let others = items(&around.spec["containers"]).iter().chain(items(&around.spec["initContainers"]));
    let targets: HashSet<&str> = others.map(|container| text(container, "name")).collect();
    let mut seen = targets.clone();
    for (at, container) in ephemeral.iter().enumerate() {
        let path = format_args!("{path}.ephemeralContainers[{at}]");
        common(container, around, &path, causes);
        let name = text(container, "name");
        if !name.is_empty() && !seen.insert(name) {
            causes.duplicate(format_args!("{path}.name"), &name.into());
        }
        let target = text(container, "targetContainerName");
        if !target.is_empty() && !targets.contains(target) {
            causes.not_found(format_args!("{path}.targetContainerName"), &target.into());
        }
        for field in NOT_EPHEMERAL.iter().filter(|field| !container[**field].is_null()) {
            causes.forbidden(format_args!("{path}.{field}"), why);
        }
        if container["resources"].as_object().is_some_and(|resources| !resources.is_empty()) {
            causes.forbidden(format_args!("{path}.resources"), why);
        }
        for (at, mount) in items(&container["volumeMounts"]).iter().enumerate() {
            for field in ["subPath", "subPathExpr"].iter().filter(|field| !text(mount, field).is_empty()) {
                causes.forbidden(format_args!("{path}.volumeMounts[{at}].{field}"), why);
            }
        }
    }
}

fn common(container: &Value, around: &Around<'_>, path: Path<'_>, causes: &mut Causes) {
    causes.required_form(format_args!("{path}.name"), text(container, "name"), names::dns_label);
    let image = text(container, "image");
    if image.is_empty() {
        causes.required(format_args!("{path}.image"), "");
    } else if around.is_pod && image.trim() != image {
        causes.invalid(format_args!("{path}.image"), &image.into(), "must not have leading or trailing whitespace");
    }
    ports(&container["ports"], &format_args!("{path}.ports"), causes);
    env::variables(&container["env"], &format_args!("{path}.env"), causes);
    files_of_variables(&container["env"], around, &format_args!("{path}.env"), causes);
    env::whole_sources(&container["envFrom"], &format_args!("{path}.envFrom"), causes);
    mounts(container, around, &format_args!("{path}.volumeMounts"), causes);
    devices(container, around, &format_args!("{path}.volumeDevices"), causes);
    let policies = [
        ("imagePullPolicy", &["Always", "IfNotPresent", "Never"][..]),
        ("terminationMessagePolicy", &["File", "FallbackToLogsOnError"]),
    ];
    for (field, supported) in policies {
        causes.one_of(format_args!("{path}.{field}"), &container[field], supported);
    }
    let resources = format_args!("{path}.resources");
    resources::requirements(&container["resources"], Of::Container, &around.claims, &resources, causes);
    resize_policies(container, text(around.spec, "restartPolicy"), path, causes);
    let host_users = around.spec["hostUsers"] != Value::Bool(false);
    security::of_container(&container["securityContext"], host_users, &format_args!("{path}.securityContext"), causes);
    handler::stop_signal(container, text(&around.spec["os"], "name"), path, causes);
}

/// Checks that variables are read only from files in the pod's own emptyDir volumes.
fn files_of_variables(env: &Value, around: &Around<'_>, path: Path<'_>, causes: &mut Causes) {
    for (at, variable) in items(env).iter().enumerate() {
        let file = &variable["valueFrom"]["fileKeyRef"];
        let (name, field) = (text(file, "volumeName"), format_args!("{path}[{at}].valueFrom.fileKeyRef.volumeName"));
        match around.volume(name) {
            _ if name.is_empty() => {}
            None => causes.not_found(field, &name.into()),
            Some(volume) if volume["emptyDir"].is_null() => {
                causes.invalid(field, &name.into(), "referenced volume must be of type emptyDir");
            }
            Some(_) => {}
        }
    }
}

fn ports(ports: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut seen = HashSet::new();
    for (at, port) in items(ports).iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        let name = text(port, "name");
        if !name.is_empty() {
            causes.form(format_args!("{path}.name"), name, names::port_name);
            if !seen.insert(name) {
                causes.duplicate(format_args!("{path}.name"), &name.into());
            }
        }
        if port["containerPort"].as_i64().unwrap_or(0) == 0 {
            causes.required(format_args!("{path}.containerPort"), "");
        } else {
            network::port(format_args!("{path}.containerPort"), &port["containerPort"], causes);
        }
        if port["hostPort"].as_i64().is_some_and(|number| number != 0) {
            network::port(format_args!("{path}.hostPort"), &port["hostPort"], causes);
        }
        causes.one_of(format_args!("{path}.protocol"), &port["protocol"], &network::PROTOCOLS);
    }
}

fn mounts(container: &Value, around: &Around<'_>, list: Path<'_>, causes: &mut Causes) {
    let devices = |field| texts(&container["volumeDevices"], field);
    let (devices, device_paths) = (devices("name"), devices("devicePath"));
    let mut paths = HashSet::new();
    for (at, mount) in items(&container["volumeMounts"]).iter().enumerate() {
        let path = format_args!("{list}[{at}]");
        let (name, mount_path) = (text(mount, "name"), text(mount, "mountPath"));
        if name.is_empty() {
            causes.required(format_args!("{path}.name"), "");
        }
        if around.volume(name).is_none() {
            causes.not_found(format_args!("{path}.name"), &name.into());
        }
        if mount_path.is_empty() {
            causes.required(format_args!("{path}.mountPath"), "");
        }
        if !paths.insert(mount_path) {
            causes.invalid(format_args!("{path}.mountPath"), &mount_path.into(), "must be unique");
        }
        if devices.contains(name) {
            causes.invalid(format_args!("{path}.name"), &name.into(), "must not already exist in volumeDevices");
        }
        if device_paths.contains(mount_path) {
            let why = "must not already exist as a path in volumeDevices";
            causes.invalid(format_args!("{path}.mountPath"), &mount_path.into(), why);
        }
        let (plain, expanded) = (text(mount, "subPath"), text(mount, "subPathExpr"));
        if !plain.is_empty() && !expanded.is_empty() {
            let why = "subPathExpr and subPath are mutually exclusive";
            causes.invalid(format_args!("{path}.subPathExpr"), &expanded.into(), why);
        }
        for (field, value) in [("subPath", plain), ("subPathExpr", expanded)] {
            // From here on, Kubernetes omits the mount's index from the path.
            causes.form(format_args!("{list}.{field}"), value, names::descending_path);
        }
        propagation(mount, &container["securityContext"], list, causes);
    }
}

fn propagation(mount: &Value, context: &Value, list: Path<'_>, causes: &mut Causes) {
    let field = format_args!("{list}.mountPropagation");
    let propagation = &mount["mountPropagation"];
    causes.one_of_if_any(field, propagation, &["Bidirectional", "HostToContainer", "None"]);
    if propagation == "Bidirectional" && context["privileged"] != Value::Bool(true) {
        causes.forbidden(field, "Bidirectional mount propagation is available only to privileged containers");
    }
    let field = format_args!("{list}.recursiveReadOnly");
    let recursive = &mount["recursiveReadOnly"];
    causes.one_of_if_any(field, recursive, &["Disabled", "Enabled", "IfPossible"]);
    if recursive == "Enabled" || recursive == "IfPossible" {
        if mount["readOnly"] != Value::Bool(true) {
            causes.forbidden(field, "may only be specified when readOnly is true");
        }
        if !propagation.is_null() && propagation != "None" {
            causes.forbidden(field, "may only be specified when mountPropagation is None or not specified");
        }
    }
}

fn devices(container: &Value, around: &Around<'_>, list: Path<'_>, causes: &mut Causes) {
    let devices = items(&container["volumeDevices"]);
    if devices.is_empty() {
        return;
    }
    let mounts = |field| texts(&container["volumeMounts"], field);
    let (mounts, mount_paths) = (mounts("name"), mounts("mountPath"));
    let (mut seen, mut paths) = (HashSet::new(), HashSet::new());
    for (at, device) in devices.iter().enumerate() {
        let path = format_args!("{list}[{at}]");
        let (name, place) = (text(device, "name"), text(device, "devicePath"));
        let mut wrong = |field: &str, value: &str, why: &str| {
            causes.invalid(format_args!("{path}.{field}"), &value.into(), why);
        };
        if !name.is_empty() && !seen.insert(name) {
            wrong("name", name, "must be unique");
        }
        if !place.is_empty() && !paths.insert(place) {
            wrong("devicePath", place, "must be unique");
        }
        if names::no_backsteps(place).is_err() {
            wrong("devicePath", place, "can not contain backsteps ('..')");
        }
        if mounts.contains(name) {
            wrong("name", name, "must not already exist in volumeMounts");
        }
        if mount_paths.contains(place) {
            wrong("devicePath", place, "must not already exist as a path in volumeMounts");
        }
        match around.volume(name) {
            Some(volume) if volume["persistentVolumeClaim"].is_null() && volume["ephemeral"].is_null() => {
                let why = "can only use volume source type of PersistentVolumeClaim or Ephemeral for block mode";
                wrong("name", name, why);
            }
            Some(_) => {}
            None => causes.not_found(format_args!("{path}.name"), &name.into()),
        }
        for (field, value) in [("name", name), ("devicePath", place)].into_iter().filter(|(_, value)| value.is_empty())
        {
            causes.required(format_args!("{path}.{field}"), value);
        }
    }
}

/// The values of `field` in a list's items.
fn texts<'a>(list: &'a Value, field: &str) -> HashSet<&'a str> {
    items(list).iter().map(|item| text(item, field)).collect()
}

/// Validates a container's own restart policy and rules.
fn restart_policy(container: &Value, path: Path<'_>, causes: &mut Causes) {
    let field = format_args!("{path}.restartPolicy");
    let rules = items(&container["restartPolicyRules"]);
    causes.one_of_if_any(field, &container["restartPolicy"], &["Always", "Never", "OnFailure"]);
    if !rules.is_empty() && container["restartPolicy"].is_null() {
        causes.required(field, "must specify restartPolicy when restart rules are used");
    }
    causes.too_many(format_args!("{path}.restartPolicyRules"), rules.len(), RESTART_RULES_MAX);
    for (at, rule) in rules.iter().enumerate() {
        let path = format_args!("{path}.restartPolicyRules[{at}]");
        let action = text(rule, "action");
        if !matches!(action, "Restart" | "RestartAllContainers") {
            causes.not_supported(format_args!("{path}.action"), action, &["Restart", "RestartAllContainers"]);
        }
        let (codes, path) = (&rule["exitCodes"], format_args!("{path}.exitCodes"));
        if codes.is_null() {
            causes.required(path, "must be specified");
            continue;
        }
        let operator = text(codes, "operator");
        if !matches!(operator, "In" | "NotIn") {
            causes.not_supported(format_args!("{path}.operator"), operator, &["In", "NotIn"]);
        }
        causes.too_many(format_args!("{path}.values"), items(&codes["values"]).len(), EXIT_CODES_MAX);
    }
}

/// Validates a container's in-place resize policies.
fn resize_policies(container: &Value, pod_policy: &str, path: Path<'_>, causes: &mut Causes) {
    let path = format_args!("{path}.resizePolicy");
    let mut seen: Vec<&str> = Vec::new();
    for (at, policy) in items(&container["resizePolicy"]).iter().enumerate() {
        let resource = text(policy, "resourceName");
        if seen.contains(&resource) {
            causes.duplicate(format_args!("{path}[{at}]"), &resource.into());
        }
        seen.push(resource);
        causes.one_of(path, &policy["resourceName"], &["cpu", "memory"]);
        let restart = &policy["restartPolicy"];
        causes.one_of(path, restart, &["NotRequired", "RestartContainer"]);
        let never = pod_policy == "Never" && text(container, "restartPolicy") != "Always";
        if restart == "RestartContainer" && never {
            causes.invalid(path, restart, "must be 'NotRequired' when `restartPolicy` is 'Never'");
        }
    }
}
