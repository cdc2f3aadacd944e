//! Validates the volumes of pods, and the volume sources that PersistentVolumes share with them.
//!
//! Rules for specific external sources are in [`remote`].

use std::collections::{HashMap, HashSet};

use serde_json::Value;

use super::remote::{self, Owner};
use super::{Causes, Path, certificates, env, items, meta, names, storage, text};
use crate::fields::entries;
use crate::quantity::Quantity;

/// Modes of files are at most 0777.
const MODE_MAX: i64 = 0o777;
/// The minimum and maximum lifetime of a projected token, in seconds.
const TOKEN_S: (i64, i64) = (600, 1 << 32);

/// The volume sources in the order in which Kubernetes checks them, each with its required fields.
static SOURCES: [(&str, &[&str]); 31] = [
    ("emptyDir", &[]),
    ("hostPath", &["path"]),
    ("gitRepo", &["repository"]),
    ("gcePersistentDisk", &["pdName"]),
    ("awsElasticBlockStore", &["volumeID"]),
    ("secret", &["secretName"]),
    ("nfs", &["server", "path"]),
    ("iscsi", &["targetPortal", "iqn"]),
    ("glusterfs", &["endpoints", "path"]),
    ("flocker", &[]),
    ("persistentVolumeClaim", &["claimName"]),
    ("rbd", &["monitors", "image"]),
    ("cinder", &["volumeID"]),
    ("cephfs", &["monitors"]),
    ("quobyte", &[]),
    ("downwardAPI", &[]),
    ("fc", &[]),
    ("flexVolume", &["driver"]),
    ("configMap", &["name"]),
    ("azureFile", &["secretName", "shareName"]),
    ("vsphereVolume", &["volumePath"]),
    ("photonPersistentDisk", &["pdID"]),
    ("portworxVolume", &["volumeID"]),
    ("azureDisk", &["diskName", "diskURI"]),
    ("storageos", &["volumeName"]),
    ("projected", &[]),
    ("scaleIO", &["gateway", "system", "volumeName"]),
    ("local", &["path"]),
    ("csi", &["driver"]),
    ("ephemeral", &["volumeClaimTemplate"]),
    ("image", &[]),
];

/// Validates the volumes of a pod, or of a template if `pod` is `None`. Returns the valid ones, which containers may
/// mount.
pub fn of_pod<'a>(
    volumes: &'a Value,
    pod: Option<&str>,
    path: Path<'_>,
    causes: &mut Causes,
) -> HashMap<&'a str, &'a Value> {
    let mut good = HashMap::new();
    let claims = items(volumes).iter().filter(|volume| !volume["ephemeral"].is_null());
    let claim_of = |volume: &Value| pod.map(|pod| format!("{pod}-{}", text(volume, "name")));
    let made: HashSet<String> = claims.filter_map(claim_of).collect();
    for (at, volume) in items(volumes).iter().enumerate() {
        let (path, before) = (format_args!("{path}[{at}]"), causes.len());
        let name = text(volume, "name");
        source(volume, Owner { name, is_persistent: false }, &path, causes);
        if volume["image"].is_object() && pod.is_some() && text(&volume["image"], "reference").is_empty() {
            causes.required(format_args!("{path}.image.reference"), "");
        }
        if !name.is_empty()
            && !volume["ephemeral"].is_null()
            && let Some(claim) = claim_of(volume)
            && let Err(why) = names::dns_subdomain(&claim)
        {
            causes.invalid(format_args!("{path}.name"), &name.into(), &format!("PVC name {claim:?}: {why}"));
        }
        causes.required_form(format_args!("{path}.name"), name, names::dns_label);
        if good.contains_key(name) {
            causes.duplicate(format_args!("{path}.name"), &name.into());
        }
        if causes.len() == before {
            good.insert(name, volume);
        }
        let claim = text(&volume["persistentVolumeClaim"], "claimName");
        if made.contains(claim) {
            let why = "must not reference a PVC that gets created for an ephemeral volume";
            causes.invalid(format_args!("{path}.persistentVolumeClaim.claimName"), &claim.into(), why);
        }
    }
    good
}

/// Validates the single source of a pod's volume or a PersistentVolume.
pub fn source(volume: &Value, owner: Owner<'_>, path: Path<'_>, causes: &mut Causes) {
    // A volume has few fields, so look up each field among the sources instead of the reverse.
    let there = entries(volume).iter().filter(|(_, of)| !of.is_null());
    let mut there: Vec<_> = there.filter_map(|(name, of)| Some((place_of(name)?, of))).collect();
    there.sort_by_key(|(place, _)| *place);
    for (at, (place, of)) in there.iter().enumerate() {
        let (name, needed) = SOURCES[*place];
        if at > 0 {
            causes.forbidden(format_args!("{path}.{name}"), "may not specify more than 1 volume type");
            continue;
        }
        // Kubernetes uses this name in its field paths.
        let shown = if name == "gcePersistentDisk" { "persistentDisk" } else { name };
        let field = format_args!("{path}.{shown}");
        for part in needed.iter().filter(|part| is_empty(&of[**part])) {
            causes.required(format_args!("{field}.{part}"), "");
        }
        details(name, of, &field, causes);
        remote::details(name, of, owner, path, &field, causes);
    }
    if there.is_empty() {
        causes.required(path, "must specify a volume type");
    }
}

/// The index of a source in the table, if it is one.
fn place_of(source: &str) -> Option<usize> {
    SOURCES.iter().position(|(name, _)| *name == source)
}

fn is_empty(value: &Value) -> bool {
    value.is_null() || value == "" || value.as_array().is_some_and(Vec::is_empty)
}

fn details(name: &str, of: &Value, path: Path<'_>, causes: &mut Causes) {
    match name {
        "emptyDir" if Quantity::from_value(&of["sizeLimit"]).is_ok_and(|size| size.is_negative()) => {
            causes.forbidden(format_args!("{path}.sizeLimit"), "SizeLimit field must be a valid resource quantity");
        }
        "hostPath" => {
            causes.form(format_args!("{path}.path"), text(of, "path"), names::no_backsteps);
            let kinds =
                ["", "BlockDevice", "CharDevice", "Directory", "DirectoryOrCreate", "File", "FileOrCreate", "Socket"];
            causes.one_of_if_any(format_args!("{path}.type"), &of["type"], &kinds);
        }
        "local" => causes.form(format_args!("{path}.path"), text(of, "path"), names::no_backsteps),
        "gitRepo" => causes.form(format_args!("{path}.directory"), text(of, "directory"), names::descending_path),
        "nfs" => {
            let directory = text(of, "path");
            if !directory.starts_with('/') {
                causes.invalid(format_args!("{path}.path"), &directory.into(), "must be an absolute path");
            }
        }
        "secret" | "configMap" => {
            mode(of, "defaultMode", path, causes);
            files_of_keys(&of["items"], &format_args!("{path}.items"), causes);
        }
        "downwardAPI" => {
            mode(of, "defaultMode", path, causes);
            items(&of["items"]).iter().for_each(|file| file_of_pod(file, path, causes));
        }
        "projected" => {
            mode(of, "defaultMode", path, causes);
            projections(&of["sources"], path, causes);
        }
        "csi" => {
            storage::driver(text(of, "driver"), &format_args!("{path}.driver"), causes);
            if !of["nodePublishSecretRef"].is_null() {
                let secret = text(&of["nodePublishSecretRef"], "name");
                causes.required_form(format_args!("{path}.nodePublishSecretRef.name"), secret, names::dns_subdomain);
            }
        }
        "ephemeral" if !of["volumeClaimTemplate"].is_null() => {
            let (template, path) = (&of["volumeClaimTemplate"], format_args!("{path}.volumeClaimTemplate"));
            let metadata = &template["metadata"];
            meta::annotations(&metadata["annotations"], &format_args!("{path}.metadata.annotations"), causes);
            meta::labels(&metadata["labels"], &format_args!("{path}.metadata.labels"), causes);
            for (field, _) in
                entries(metadata).iter().filter(|(field, _)| !matches!(&***field, "annotations" | "labels"))
            {
                causes.forbidden(format_args!("{path}.metadata.{field}"), "cannot be set");
            }
            storage::claim(&template["spec"], &format_args!("{path}.spec"), causes);
        }
        "image" => {
            causes.one_of(format_args!("{path}.pullPolicy"), &of["pullPolicy"], &["Always", "IfNotPresent", "Never"]);
        }
        _ => {}
    }
}

/// The mode of files at `field`, if one is given. It is a decimal number in JSON: 0644 is 420 there.
fn mode(of: &Value, field: &str, path: Path<'_>, causes: &mut Causes) {
    let mode = &of[field];
    if mode.as_i64().is_some_and(|mode| !(0..=MODE_MAX).contains(&mode)) {
        let why = "must be a number between 0 and 0777 (octal), both inclusive";
        causes.invalid(format_args!("{path}.{field}"), mode, why);
    }
}

/// Validates the mapping from ConfigMap or Secret keys to files.
fn files_of_keys(files: &Value, path: Path<'_>, causes: &mut Causes) {
    for (at, file) in items(files).iter().enumerate() {
        let path = format_args!("{path}[{at}]");
        if text(file, "key").is_empty() {
            causes.required(format_args!("{path}.key"), "");
        }
        causes.required_form(format_args!("{path}.path"), text(file, "path"), names::file_path);
        mode(file, "mode", &path, causes);
    }
}

/// Validates a downward API file. `path` is that of the list's parent, because Kubernetes omits the index.
fn file_of_pod(file: &Value, path: Path<'_>, causes: &mut Causes) {
    causes.required_form(format_args!("{path}.path"), text(file, "path"), names::file_path);
    let (field, resource) = (&file["fieldRef"], &file["resourceFieldRef"]);
    if !field.is_null() {
        env::field(field, &env::OF_FILES, &format_args!("{path}.fieldRef"), causes);
        if !resource.is_null() {
            let why = "fieldRef and resourceFieldRef can not be specified simultaneously";
            causes.invalid(path, &"resource".into(), why);
        }
    } else if !resource.is_null() {
        env::resource(resource, true, &format_args!("{path}.resourceFieldRef"), causes);
    } else {
        causes.required(path, "one of fieldRef and resourceFieldRef is required");
    }
    mode(file, "mode", path, causes);
}

fn projections(sources: &Value, path: Path<'_>, causes: &mut Causes) {
    let mut files = HashSet::new();
    let mut once = |file: &str, shown: &str, causes: &mut Causes| {
        if !file.is_empty() && !files.insert(file.to_owned()) {
            causes.invalid(path, &shown.into(), "conflicting duplicate paths");
        }
    };
    for (at, source) in items(sources).iter().enumerate() {
        let field = format_args!("{path}.sources[{at}]");
        for kind in ["secret", "configMap"] {
            let of = &source[kind];
            if of.is_null() {
                continue;
            }
            let name = text(of, "name");
            if name.is_empty() {
                causes.required(format_args!("{field}.{kind}.name"), "");
            }
            files_of_keys(&of["items"], &format_args!("{field}.{kind}.items"), causes);
            items(&of["items"]).iter().for_each(|file| once(text(file, "path"), name, causes));
        }
        for file in items(&source["downwardAPI"]["items"]) {
            file_of_pod(file, &format_args!("{field}.downwardAPI"), causes);
            once(text(file, "path"), text(file, "path"), causes);
        }
        let token = &source["serviceAccountToken"];
        if !token.is_null() {
            let life = &token["expirationSeconds"];
            let why = match life.as_i64().unwrap_or(TOKEN_S.0) {
                seconds if seconds < TOKEN_S.0 => "may not specify a duration less than 10 minutes",
                seconds if seconds > TOKEN_S.1 => "may not specify a duration larger than 2^32 seconds",
                _ => "",
            };
            if !why.is_empty() {
                causes.invalid(format_args!("{field}.serviceAccountToken.expirationSeconds"), life, why);
            }
            causes.required_form(format_args!("{path}.path"), text(token, "path"), names::file_path);
        }
        let bundle = &source["clusterTrustBundle"];
        if !bundle.is_null() {
            let field = format_args!("{field}.clusterTrustBundle");
            certificates::trust_bundle(bundle, &field, causes);
            causes.required_form(format_args!("{field}.path"), text(bundle, "path"), names::file_path);
            once(text(bundle, "path"), text(bundle, "path"), causes);
        }
        let certificate = &source["podCertificate"];
        if !certificate.is_null() {
            let field = format_args!("{field}.podCertificate");
            certificates::of_pod(certificate, &field, causes);
            for part in certificates::FILES {
                let file = text(certificate, part);
                causes.form(format_args!("{field}.{part}"), file, names::file_path);
                once(file, file, causes);
            }
        }
        if entries(source).len() > 1 {
            causes.forbidden(field, "may not specify more than 1 volume type per source");
        }
    }
}
