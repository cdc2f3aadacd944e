//! Warnings for pods and pod templates. The parent module calls this for each kind that has one.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::{COMPARED_MAX, Warnings, address, asked_storage, node_term, old_label, old_volume, whole_bytes};
use crate::Object;
use crate::fields::{entries, items, text};
use crate::validate::{Path, label_value};

const SECCOMP_OF_POD: &str = "seccomp.security.alpha.kubernetes.io/pod";
const SECCOMP_OF: &str = "container.seccomp.security.alpha.kubernetes.io/";
const APP_ARMOR_OF: &str = "container.apparmor.security.beta.kubernetes.io/";
const SECCOMP_NOW: &str = "non-functional in v1.27+; use the \"seccompProfile\" field instead";
const APP_ARMOR_NOW: &str = "deprecated since v1.30; use the \"appArmorProfile\" field instead";

/// The runtime class of pods that run as plain processes.
const PROCESS: &str = "process";

/// Annotations that no longer have any effect.
const OLD_ANNOTATIONS: [(&str, &str); 3] = [
    (
        "scheduler.alpha.kubernetes.io/critical-pod",
        "non-functional in v1.16+; use the \"priorityClassName\" field instead",
    ),
    ("security.alpha.kubernetes.io/sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
    ("security.alpha.kubernetes.io/unsafe-sysctls", "non-functional in v1.11+; use the \"sysctls\" field instead"),
];

/// A file in a volume: its path, and its source if the volume has several.
type File<'a> = (&'a str, String);

/// Checks `pod`, which is at `at` in its object. `at` is empty or ends with a dot.
pub fn collect_warnings(at: &str, pod: &Object, collected: &mut Warnings) {
    let (spec, annotations) = (&pod["spec"], &pod["metadata"]["annotations"]);
    let here = format!("{at}spec");
    nodes(&here, spec, collected);
    for (key, why) in OLD_ANNOTATIONS.into_iter().filter(|(key, _)| annotations.get(key).is_some()) {
        collected.annotation(at, key, why);
    }
    for (n, volume) in items(&spec["volumes"]).iter().enumerate() {
        old_volume(&format_args!("{here}.volumes[{n}]"), volume, collected);
        let claim = &volume["ephemeral"]["volumeClaimTemplate"]["spec"];
        asked_storage(&format_args!("{here}.volumes[{n}].ephemeral.volumeClaimTemplate.spec"), claim, collected);
    }
    items(&spec["volumes"]).iter().for_each(|volume| files(volume, collected));
    twice(&format_args!("{here}.hostAliases"), &spec["hostAliases"], "ip", collected);
    twice(&format_args!("{here}.imagePullSecrets"), &spec["imagePullSecrets"], "name", collected);
    for (n, _) in items(&spec["imagePullSecrets"]).iter().enumerate().filter(|(_, one)| text(one, "name").is_empty()) {
        collected.of(format_args!("{here}.imagePullSecrets[{n}].name"), "invalid empty name \"\"");
    }
    for resource in ["memory", "ephemeral-storage"] {
        whole_bytes(&format_args!("{here}.overhead"), &spec["overhead"], resource, collected);
    }
    if annotations.get(SECCOMP_OF_POD).is_some() && spec["securityContext"]["seccompProfile"].is_null() {
        collected.annotation(at, SECCOMP_OF_POD, SECCOMP_NOW);
    }
    let containers = containers(&here, spec);
    for (here, container) in &containers {
        profiles(at, annotations, spec, container, collected);
        for resource in ["memory", "ephemeral-storage"] {
            for part in ["limits", "requests"] {
                whole_bytes(
                    &format_args!("{here}.resources.{part}"),
                    &container["resources"][part],
                    resource,
                    collected,
                );
            }
        }
        environment(here, container, collected);
    }
    ports(&containers, collected);
    if spec["terminationGracePeriodSeconds"].as_i64().is_some_and(|seconds| seconds < 0) {
        let why = "must be >= 0; negative values are invalid and will be treated as 1";
        collected.of(format_args!("{here}.terminationGracePeriodSeconds"), why);
    }
    pod_affinity(&here, spec, collected);
    for (n, server) in items(&spec["dnsConfig"]["nameservers"]).iter().enumerate() {
        address(&format!("{here}.dnsConfig.nameservers[{n}]"), server, collected);
    }
    for (n, alias) in items(&spec["hostAliases"]).iter().enumerate() {
        address(&format!("{here}.hostAliases[{n}].ip"), &alias["ip"], collected);
    }
}

/// Warns when a plain-process pod's image is changed, which has no effect. `old` is the previous spec.
pub fn images(here: &str, old: &Value, spec: &Value, collected: &mut Warnings) {
    if spec["runtimeClassName"] != PROCESS {
        return;
    }
    for (n, container) in items(&spec["containers"]).iter().enumerate() {
        let before = items(&old["containers"]).iter().find(|before| before["name"] == container["name"]);
        if before.is_some_and(|before| before["image"] != container["image"]) {
            let why = "ignored: pods of the runtime class \"process\" are plain processes and run no image";
            collected.of(format_args!("{here}.containers[{n}].image"), why);
        }
    }
}

/// Checks node selection.
fn nodes(here: &str, spec: &Value, collected: &mut Warnings) {
    for key in entries(&spec["nodeSelector"]).keys() {
        if let Some(why) = old_label(key) {
            collected.of(format_args!("{here}.nodeSelector[{key}]"), why);
        }
    }
    let affinity = &spec["affinity"]["nodeAffinity"];
    let way = "requiredDuringSchedulingIgnoredDuringExecution";
    for (n, term) in items(&affinity[way]["nodeSelectorTerms"]).iter().enumerate() {
        node_term(&format!("{here}.affinity.nodeAffinity.{way}.nodeSelectorTerms[{n}]"), term, collected);
    }
    let way = "preferredDuringSchedulingIgnoredDuringExecution";
    for (n, term) in items(&affinity[way]).iter().enumerate() {
        let (at, term) = (format!("{here}.affinity.nodeAffinity.{way}[{n}].preference"), &term["preference"]);
        node_term(&at, term, collected);
        for (n, expression) in items(&term["matchExpressions"]).iter().enumerate() {
            for (m, value) in items(&expression["values"]).iter().filter_map(Value::as_str).enumerate() {
                if let Err(why) = label_value(value) {
                    let field = format!("{at}.matchExpressions[{n}].values[{m}]");
                    collected.of(field, format_args!("{value} is invalid, {why}"));
                }
            }
        }
    }
    for (n, spread) in items(&spec["topologySpreadConstraints"]).iter().enumerate() {
        let (at, key) = (format!("{here}.topologySpreadConstraints[{n}]"), text(spread, "topologyKey"));
        if let Some(why) = old_label(key) {
            collected.of(format_args!("{at}.topologyKey"), format_args!("{key} is {why}"));
        }
        selects(&at, spread, collected);
    }
}

/// Checks pod affinity and anti-affinity.
fn pod_affinity(here: &str, spec: &Value, collected: &mut Warnings) {
    for side in ["podAffinity", "podAntiAffinity"] {
        let affinity = &spec["affinity"][side];
        let way = "requiredDuringSchedulingIgnoredDuringExecution";
        for (n, term) in items(&affinity[way]).iter().enumerate() {
            selects(&format!("{here}.affinity.{side}.{way}[{n}]"), term, collected);
        }
        let way = "preferredDuringSchedulingIgnoredDuringExecution";
        for (n, term) in items(&affinity[way]).iter().enumerate() {
            selects(&format!("{here}.affinity.{side}.{way}[{n}].podAffinityTerm"), &term["podAffinityTerm"], collected);
        }
    }
}

/// Warns about a term that matches no pods.
fn selects(at: &str, term: &Value, collected: &mut Warnings) {
    if term["labelSelector"].is_null() {
        collected.of(format_args!("{at}.labelSelector"), "a null labelSelector results in matching no pod");
    }
}

/// Warns about list items with the same value in `field`.
fn twice(at: Path<'_>, list: &Value, field: &str, collected: &mut Warnings) {
    let mut known = BTreeSet::new();
    for (n, item) in items(list).iter().enumerate() {
        let value = text(item, field);
        if !known.insert(value) {
            collected.of(format_args!("{at}[{n}].{field}"), format_args!("duplicate {field} {value:?}"));
        }
    }
}

/// All containers, each with its path.
fn containers<'a>(here: &str, spec: &'a Value) -> Vec<(String, &'a Value)> {
    let mut found = Vec::new();
    for list in ["initContainers", "containers", "ephemeralContainers"] {
        let each = items(&spec[list]).iter().enumerate();
        found.extend(each.map(|(n, container)| (format!("{here}.{list}[{n}]"), container)));
    }
    found
}

/// Warns about a container's legacy profile annotations.
fn profiles(at: &str, annotations: &Value, spec: &Value, container: &Value, collected: &mut Warnings) {
    let (own, name) = (&container["securityContext"], text(container, "name"));
    let has = |key: &str| annotations.get(key).is_some();
    let seccomp = format!("{SECCOMP_OF}{name}");
    if has(&seccomp) && own["seccompProfile"].is_null() {
        collected.annotation(at, &seccomp, SECCOMP_NOW);
    }
    let app_armor = format!("{APP_ARMOR_OF}{name}");
    let by_field = [own, &spec["securityContext"]].iter().any(|context| !context["appArmorProfile"].is_null());
    if has(&app_armor) && !by_field {
        collected.annotation(at, &app_armor, APP_ARMOR_NOW);
    }
}

/// Warns about variables with the same name, of which only the last takes effect.
fn environment(here: &str, container: &Value, collected: &mut Warnings) {
    let mut known = BTreeSet::new();
    for (n, variable) in items(&container["env"]).iter().enumerate() {
        let (name, value) = (text(variable, "name"), text(variable, "value"));
        if known.insert(name) {
            continue;
        }
        // `PATH=$(PATH):/more` extends the earlier value and is fine.
        let before = format!("$({name})");
        if variable["valueFrom"].is_object() || value == before || !value.contains(&before) {
            let why = format!("hides previous definition of {name:?}, which may be dropped when using apply");
            collected.of(format_args!("{here}.env[{n}]"), why);
        }
    }
}

/// A port's host IP and host port, which is 0 if unset.
fn on_host(port: &Value) -> (&str, i64) {
    (text(port, "hostIP"), port["hostPort"].as_i64().unwrap_or_default())
}

/// Warns about duplicate port names and numbers. All containers of a pod share one address.
fn ports(containers: &[(String, &Value)], collected: &mut Warnings) {
    let mut all: Vec<(String, &Value)> = Vec::new();
    for (here, container) in containers {
        let each = items(&container["ports"]).iter().enumerate();
        all.extend(each.map(|(n, port)| (format!("{here}.ports[{n}]"), port)));
    }
    for (n, (here, port)) in all.iter().enumerate() {
        let (address, number) = on_host(port);
        if !address.is_empty() && number == 0 {
            let (name, own, protocol) = (text(port, "name"), &port["containerPort"], text(port, "protocol"));
            let shown = format!("{{Name:{name} HostPort:0 ContainerPort:{own} Protocol:{protocol} HostIP:{address}}}");
            collected.of(here, format_args!("hostIP set without hostPort: {shown}"));
        }
        for (there, other) in all[..n].iter().take(COMPARED_MAX) {
            if other["containerPort"] != port["containerPort"] || other["protocol"] != port["protocol"] {
                continue;
            }
            let (other_address, other_number) = on_host(other);
            let how = if (address, number) == (other_address, other_number) {
                "duplicate"
            } else if number == 0 || other_number == 0 {
                "overlapping"
            } else if number == other_number && address.is_empty() != other_address.is_empty() {
                "dangerously ambiguous"
            } else {
                continue;
            };
            collected.of(here, format_args!("{how} port definition with {there}"));
        }
    }
    let mut names: BTreeMap<&str, &str> = BTreeMap::new();
    for (here, port) in all.iter().filter(|(_, port)| !text(port, "name").is_empty()) {
        match names.entry(text(port, "name")) {
            Entry::Vacant(free) => {
                free.insert(here);
            }
            Entry::Occupied(first) => {
                let (name, first) = (first.key(), first.get());
                let then = format!("services and probes that select ports by name will use {first}");
                collected.of(here, format_args!("duplicate port name {name:?} with {first}, {then}"));
            }
        }
    }
}

/// Warns about overlapping file paths in one volume.
fn files(volume: &Value, collected: &mut Warnings) {
    const KINDS: [(&str, &str); 3] = [("configMap", "ConfigMap"), ("secret", "Secret"), ("downwardAPI", "DownwardAPI")];
    fn listed<'a>(source: &'a Value, from: &str) -> impl Iterator<Item = File<'a>> {
        items(&source["items"]).iter().map(move |item| (text(item, "path").trim_end_matches('/'), from.to_owned()))
    }
    fn called(kind: &str, name: &str) -> String {
        if name.is_empty() { kind.to_owned() } else { format!("{kind} {name:?}") }
    }
    for (field, kind) in KINDS {
        let Some(source) = volume.get(field) else { continue };
        let name = text(source, if field == "secret" { "secretName" } else { "name" });
        overlaps(volume, &called(kind, name), &listed(source, "").collect::<Vec<_>>(), collected);
    }
    let mut all: Vec<File<'_>> = Vec::new();
    for source in items(&volume["projected"]["sources"]) {
        if source.as_object().is_some_and(Map::is_empty) {
            collected.add_warning(format!("volume {:?} (Projected) has no sources provided", text(volume, "name")));
        }
        for (field, kind) in KINDS {
            let Some(source) = source.get(field) else { continue };
            all.extend(listed(source, &called(kind, text(source, "name"))));
        }
        let token = &source["serviceAccountToken"];
        if token.is_object() {
            all.push((text(token, "path").trim_end_matches('/'), "ServiceAccountToken".to_owned()));
        }
    }
    overlaps(volume, "Projected", &all, collected);
}

fn overlaps(volume: &Value, kind: &str, files: &[File<'_>], collected: &mut Warnings) {
    let is_in = |path: &str, folder: &str| {
        let rest = path.strip_prefix(folder).filter(|_| !folder.is_empty());
        rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
    };
    let shown =
        |(path, from): &File<'_>| if from.is_empty() { format!("{path:?}") } else { format!("{path:?} ({from})") };
    for (n, file) in files.iter().enumerate() {
        for other in files[..n].iter().take(COMPARED_MAX) {
            if is_in(file.0, other.0) || is_in(other.0, file.0) {
                let name = text(volume, "name");
                let both = format!("{} with {}", shown(file), shown(other));
                collected.add_warning(format!("volume {name:?} ({kind}): overlapping paths: {both}"));
            }
        }
    }
}
