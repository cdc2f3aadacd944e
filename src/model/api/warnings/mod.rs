//! Warnings for valid but suspicious input: definitions that hide each other, fields that no longer have any effect,
//! and names that are not valid hostnames.
//!
//! Clients display these messages, so they are Kubernetes' (`pkg/api/*/warnings.go`). Omitted are those that would be
//! untrue here, and one about a value that the user did not set: that a headless Service has no session affinity. One
//! is Phalanx's own: that plain processes run no image. Pods get warnings on create, and other kinds on update too.
//!
//! Pure. The object registry's admission calls it for users' writes.

mod pod;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt::Display;
use std::net::IpAddr;

use ipnet::IpNet;
use serde_json::Value;

use super::fields::{entries, items, text};
use super::quantity::Quantity;
use super::validate::Path;
use super::{Kind, Object, meta};

/// The maximum number of warnings for one write.
const WARNINGS_MAX: usize = 64;
/// Each definition is compared with at most this many earlier ones, so that checking a huge request stays linear.
const COMPARED_MAX: usize = 100;
/// The maximum hostname length in bytes (RFC 1123).
const HOST_NAME_LEN_MAX: usize = 63;

/// Above this number of completions, combined with [`PARALLEL_MAX`], Kubernetes warns about an indexed Job.
const COMPLETIONS_MAX: i64 = 100_000;
const PARALLEL_MAX: i64 = 10_000;

/// Deprecated node labels.
const OLD_LABELS: [(&str, &str); 5] = [
    ("beta.kubernetes.io/arch", "deprecated since v1.14; use \"kubernetes.io/arch\" instead"),
    ("beta.kubernetes.io/os", "deprecated since v1.14; use \"kubernetes.io/os\" instead"),
    (
        "failure-domain.beta.kubernetes.io/region",
        "deprecated since v1.17; use \"topology.kubernetes.io/region\" instead",
    ),
    ("failure-domain.beta.kubernetes.io/zone", "deprecated since v1.17; use \"topology.kubernetes.io/zone\" instead"),
    ("beta.kubernetes.io/instance-type", "deprecated since v1.17; use \"node.kubernetes.io/instance-type\" instead"),
];

/// Deprecated volume types: the field, its name in warnings, and the deprecation notice.
const OLD_VOLUMES: [(&str, &str, &str); 9] = [
    ("photonPersistentDisk", "photonPersistentDisk", "deprecated in v1.11, non-functional in v1.16+"),
    ("gitRepo", "gitRepo", "deprecated in v1.11, and disabled by default in v1.33+"),
    ("scaleIO", "scaleIO", "deprecated in v1.16, non-functional in v1.22+"),
    ("flocker", "flocker", "deprecated in v1.22, non-functional in v1.25+"),
    ("storageos", "storageOS", "deprecated in v1.22, non-functional in v1.25+"),
    ("quobyte", "quobyte", "deprecated in v1.22, non-functional in v1.25+"),
    ("glusterfs", "glusterfs", "deprecated in v1.25, non-functional in v1.26+"),
    ("cephfs", "cephfs", "deprecated in v1.28, non-functional in v1.31+"),
    ("rbd", "rbd", "deprecated in v1.28, non-functional in v1.31+"),
];

const STORAGE_CLASS: &str = "volume.beta.kubernetes.io/storage-class";
const STORAGE_CLASS_NOW: &str = "deprecated since v1.8; use \"storageClassName\" attribute instead";
const MOUNT_OPTIONS: &str = "volume.beta.kubernetes.io/mount-options";
const MOUNT_OPTIONS_NOW: &str = "deprecated since v1.31; use \"mountOptions\" attribute instead";
const INGRESS_CLASS: &str = "kubernetes.io/ingress.class";
const TOPOLOGY_HINTS: &str = "service.kubernetes.io/topology-aware-hints";
const MOUNTABLE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

/// The warnings collected so far.
#[derive(Default)]
struct Warnings(Vec<String>);

impl Warnings {
    fn add_warning(&mut self, warning: String) {
        if self.0.len() < WARNINGS_MAX {
            self.0.push(warning);
        }
    }

    /// Adds a warning about one field.
    fn of(&mut self, field: impl Display, what: impl Display) {
        self.add_warning(format!("{field}: {what}"));
    }

    /// Adds a warning about one annotation in the metadata at `at`.
    fn annotation(&mut self, at: &str, key: &str, what: &str) {
        self.of(format_args!("{at}metadata.annotations[{key}]"), what);
    }
}

/// The warnings for a write of a valid object. `old` is the previous state, or `None` for a create.
pub fn warnings(kind: &Kind, old: Option<&Object>, new: &Object) -> Vec<String> {
    let mut collected = Warnings::default();
    if kind.custom.is_some() {
        finalizers(old, new, &mut collected);
        return collected.0;
    }
    if kind.is("", "Secret") && new["type"] == "kubernetes.io/tls" && old.is_none_or(|old| old["data"] != new["data"]) {
        return key_pair(&new["data"]).into_iter().collect();
    }
    let same = |old: &Object| {
        meta::annotations(old) == meta::annotations(new)
            && ["spec", "template"].iter().all(|part| old[part] == new[part])
    };
    if old.is_some_and(same) {
        return Vec::new();
    }
    // Charts put common annotations on all their objects, so only pods reject these.
    for (field, _) in crate::volume_data::misplaced(kind, "/metadata/annotations", old, new) {
        collected.0.push(format!("{field}: {}", crate::volume_data::MISPLACED));
    }
    let (spec, is_new) = (&new["spec"], old.is_none());
    if let Some(old) = old {
        pod::images("spec.template.spec", &old["spec"]["template"]["spec"], &spec["template"]["spec"], &mut collected);
    }
    match (kind.group.as_str(), kind.kind.as_str()) {
        ("", "Pod") if is_new => {
            host_name(new, "the Pod's hostname", &mut collected);
            pod::collect_warnings("", new, &mut collected);
        }
        ("", "ReplicationController") | ("apps", "Deployment" | "ReplicaSet") => {
            if is_new {
                host_name(new, "Pod names and hostnames", &mut collected);
            }
            pod::collect_warnings("spec.template.", &spec["template"], &mut collected);
        }
        ("apps", "DaemonSet") if old.is_none_or(|old| old["spec"]["template"] != spec["template"]) => {
            pod::collect_warnings("spec.template.", &spec["template"], &mut collected);
        }
        ("apps", "StatefulSet") => {
            pod::collect_warnings("spec.template.", &spec["template"], &mut collected);
            for (n, claim) in items(&spec["volumeClaimTemplates"]).iter().enumerate() {
                asked_storage(&format_args!("spec.volumeClaimTemplates[{n}]"), &claim["spec"], &mut collected);
            }
            if spec["revisionHistoryLimit"].as_i64().is_some_and(|limit| limit < 0) {
                let why = "a negative value retains all historical revisions; a value >= 0 is recommended";
                collected.of("spec.revisionHistoryLimit", why);
            }
        }
        ("batch", "Job") => job("spec", new, spec, is_new, &mut collected),
        ("batch", "CronJob") => job("spec.jobTemplate.spec", new, &spec["jobTemplate"]["spec"], is_new, &mut collected),
        ("", "PodTemplate") => pod::collect_warnings("template.", &new["template"], &mut collected),
        ("", "Service") => service(new, &mut collected),
        ("", "Node") if !text(spec, "externalID").is_empty() => {
            collected.of("spec.externalID", "this field is deprecated, and is unused by Kubernetes");
        }
        ("discovery.k8s.io", "EndpointSlice") if new["addressType"] == "FQDN" => {
            collected.of("spec.addressType", "FQDN endpoints are deprecated");
        }
        ("", "PersistentVolume") => volume(new, &mut collected),
        ("", "PersistentVolumeClaim") => {
            if meta::annotation(new, STORAGE_CLASS).is_some() {
                collected.annotation("", STORAGE_CLASS, STORAGE_CLASS_NOW);
            }
            asked_storage(&"spec", spec, &mut collected);
        }
        ("", "ServiceAccount") => {
            let has = |account: &Object| meta::annotation(account, MOUNTABLE_SECRETS).is_some();
            if has(new) && !old.is_some_and(has) {
                let why = "deprecated in v1.32+; prefer separate namespaces to isolate access to mounted secrets";
                collected.annotation("", MOUNTABLE_SECRETS, why);
            }
        }
        ("networking.k8s.io", "Ingress")
            if is_new && meta::annotation(new, INGRESS_CLASS).is_some() && spec["ingressClassName"].is_null() =>
        {
            let now = "'spec.ingressClassName'";
            collected.add_warning(format!("annotation {INGRESS_CLASS:?} is deprecated, please use {now} instead"));
        }
        ("node.k8s.io", "RuntimeClass") => {
            for key in entries(&new["scheduling"]["nodeSelector"]).keys() {
                if let Some(why) = old_label(key) {
                    collected.of("scheduling.nodeSelector", why);
                }
            }
        }
        _ => {}
    }
    collected.0
}

/// Warns if a TLS Secret does not hold PEM, as happens when its data was encoded twice.
fn key_pair(data: &Value) -> Option<String> {
    let is_pem = |key: &str| super::validate::data::contains(text(data, key), "-----BEGIN ");
    let (_, input) = [("tls.crt", "certificate"), ("tls.key", "key")].into_iter().find(|(key, _)| !is_pem(key))?;
    Some(format!("tls: failed to find any PEM data in {input} input"))
}

/// Warns if an object's name, which becomes a hostname, is not a DNS label.
fn host_name(object: &Object, becomes: &str, collected: &mut Warnings) {
    let name = meta::name(object);
    let mut why = Vec::new();
    if name.len() > HOST_NAME_LEN_MAX {
        why.push(format!("must be no more than {HOST_NAME_LEN_MAX} bytes"));
    }
    if name.contains('.') {
        why.push("must not contain dots".to_owned());
    }
    if !why.is_empty() {
        let what = "which can result in surprising behavior; a DNS label is recommended";
        collected.of("metadata.name", format_args!("this is used in {becomes}, {what}: [{}]", why.join(" ")));
    }
}

/// Warns about finalizers without a domain, whose names could collide.
fn finalizers(old: Option<&Object>, new: &Object, collected: &mut Warnings) {
    const KUBERNETES: [&str; 3] = ["foregroundDeletion", "kubernetes", "orphan"];
    let known: BTreeSet<&str> = old.map(meta::finalizers).unwrap_or_default().into_iter().collect();
    for name in meta::finalizers(new) {
        if !name.contains('/') && !KUBERNETES.contains(&name) && !known.contains(name) {
            let why = "prefer a domain-qualified finalizer name including a path (/) to avoid accidental conflicts with \
                       other finalizer writers";
            collected.of("metadata.finalizers", format_args!("{name:?}: {why}"));
        }
    }
}

/// Checks a Job or a CronJob's job template. `spec` is at `at` in `object`.
fn job(at: &str, object: &Object, spec: &Value, is_new: bool, collected: &mut Warnings) {
    if is_new {
        host_name(object, "Pod names and hostnames", collected);
    }
    let more = |field: &str, most: i64| spec[field].as_i64().is_some_and(|count| count > most);
    if spec["completionMode"] == "Indexed" && more("completions", COMPLETIONS_MAX) && more("parallelism", PARALLEL_MAX)
    {
        let why = "In Indexed Jobs with a number of completions higher than 10^5 and a parallelism higher than 10^4, \
                   Kubernetes might not be able to track completedIndexes when a big number of indexes fail";
        collected.of(at, why);
    }
    pod::collect_warnings(&format!("{at}.template."), &spec["template"], collected);
}

fn service(service: &Object, collected: &mut Warnings) {
    let spec = &service["spec"];
    if meta::annotation(service, TOPOLOGY_HINTS).is_some() {
        let now = "service.kubernetes.io/topology-mode";
        collected.add_warning(format!("annotation {TOPOLOGY_HINTS} is deprecated, please use {now} instead"));
    }
    let (form, external) = (text(spec, "type"), items(&spec["externalIPs"]));
    if form == "ClusterIP" && spec["clusterIP"] == "None" {
        let ignored = [
            ("loadBalancerIP", !text(spec, "loadBalancerIP").is_empty()),
            ("externalIPs", !external.is_empty()),
            ("SessionAffinity", spec["sessionAffinity"] == "ClientIP"),
        ];
        for (field, _) in ignored.into_iter().filter(|(_, is_set)| *is_set) {
            collected.add_warning(format!("spec.{field} is ignored for headless services"));
        }
    }
    for (list, addresses) in [("clusterIPs", items(&spec["clusterIPs"])), ("externalIPs", external)] {
        for (n, one) in addresses.iter().enumerate() {
            address(&format!("spec.{list}[{n}]"), one, collected);
        }
    }
    address("spec.loadBalancerIP", &spec["loadBalancerIP"], collected);
    for (n, range) in items(&spec["loadBalancerSourceRanges"]).iter().enumerate() {
        let range = range.as_str().unwrap_or_default();
        let Ok(net) = range.trim().parse::<IpNet>() else { continue };
        if net.addr() != net.network() {
            let (whole, one) = (net.trunc(), format!("{}/{}", net.addr(), net.max_prefix_len()));
            let why = format!("is ambiguous in this context (should be \"{whole}\" or \"{one}\"?)");
            collected
                .of(format_args!("spec.loadBalancerSourceRanges[{n}]"), format_args!("CIDR value {range:?} {why}"));
        }
    }
    if form == "ExternalName" && !external.is_empty() {
        collected.add_warning("spec.externalIPs is ignored when spec.type is \"ExternalName\"".to_owned());
    }
    if form != "ExternalName" && !text(spec, "externalName").is_empty() {
        collected.add_warning("spec.externalName is ignored when spec.type is not \"ExternalName\"".to_owned());
    }
}

fn volume(volume: &Object, collected: &mut Warnings) {
    for (key, now) in [(STORAGE_CLASS, STORAGE_CLASS_NOW), (MOUNT_OPTIONS, MOUNT_OPTIONS_NOW)] {
        if meta::annotation(volume, key).is_some() {
            collected.annotation("", key, now);
        }
    }
    let spec = &volume["spec"];
    if spec["persistentVolumeReclaimPolicy"] == "Recycle" {
        let why = "The Recycle reclaim policy is deprecated. Instead, the recommended approach is to use dynamic provisioning.";
        collected.of("spec.persistentVolumeReclaimPolicy", why);
    }
    for (n, term) in items(&spec["nodeAffinity"]["required"]["nodeSelectorTerms"]).iter().enumerate() {
        node_term(&format!("spec.nodeAffinity.required.nodeSelectorTerms[{n}]"), term, collected);
    }
    // Kubernetes warns about Flocker only in pods.
    if spec["flocker"].is_null() {
        old_volume(&"spec", spec, collected);
    }
}

// ---- shared by several kinds ----

/// The deprecation notice for a node label.
fn old_label(key: &str) -> Option<&'static str> {
    OLD_LABELS.iter().find(|(old, _)| *old == key).map(|(_, why)| *why)
}

/// Checks a node selector term.
fn node_term(at: &str, term: &Value, collected: &mut Warnings) {
    for (n, expression) in items(&term["matchExpressions"]).iter().enumerate() {
        let key = text(expression, "key");
        if let Some(why) = old_label(key) {
            collected.of(format_args!("{at}.matchExpressions[{n}].key"), format_args!("{key} is {why}"));
        }
    }
}

/// Warns about a deprecated volume type.
fn old_volume(at: Path<'_>, source: &Value, collected: &mut Warnings) {
    for (field, name, why) in OLD_VOLUMES {
        if source[field].is_object() {
            collected.of(format_args!("{at}.{name}"), why);
        }
    }
}

/// Checks the storage that a claim requests.
fn asked_storage(at: Path<'_>, claim: &Value, collected: &mut Warnings) {
    for part in ["requests", "limits"] {
        whole_bytes(&format_args!("{at}.resources.{part}"), &claim["resources"][part], "storage", collected);
    }
}

/// Warns about fractional bytes: `100m` of memory is a tenth of a byte, where 100 MB was meant.
fn whole_bytes(at: Path<'_>, amounts: &Value, resource: &str, collected: &mut Warnings) {
    let Some(Ok(amount)) = amounts.get(resource).map(Quantity::from_value) else { return };
    if !amount.is_whole() {
        let why = format!("fractional byte value \"{amount}\" is invalid, must be an integer");
        collected.of(format_args!("{at}[{resource}]"), why);
    }
}

/// Warns about a non-canonical address, which other software may parse differently or fail to match as text.
fn address(at: &str, address: &Value, collected: &mut Warnings) {
    let text = address.as_str().unwrap_or_default();
    let Ok(IpAddr::V6(ip)) = text.parse::<IpAddr>() else { return };
    if let Some(ip) = ip.to_ipv4_mapped() {
        let why = format!("will be considered invalid in a future Kubernetes release: use \"{ip}\"");
        collected.of(at, format_args!("non-standard IP address {text:?} {why}"));
    } else if ip.to_string() != text {
        collected.of(at, format_args!("IPv6 address {text:?} should be in RFC 5952 canonical format (\"{ip}\")"));
    }
}
