//! Selects this machine's image from a multi-platform index, and parses configurations that omit the usual fields.
//!
//! Does no I/O. Called by `load`, `remote` and the store.

use oci_spec::image::{Arch, Descriptor, Digest, ImageConfiguration, ImageIndex, MediaType, Os};
use phalanx_sys::errors::Cause;
use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::ImageError;

/// The maximum number of entries without a platform to inspect.
const NO_PLATFORM_MAX: usize = 16;
/// The maximum number of entries to inspect in an index and all indexes within it.
pub(super) const INSPECTED_MAX: usize = 64;

/// Parses an index without the entries that are malformed, which must not cost the others.
pub(super) fn index(written: &[u8]) -> serde_json::Result<ImageIndex> {
    let mut index: Value = serde_json::from_slice(written)?;
    if let Some(entries) = index.get_mut("manifests").and_then(Value::as_array_mut) {
        entries.retain(|entry| Descriptor::deserialize(entry).is_ok());
    }
    serde_json::from_value(index)
}

/// Returns the entries of an index that may match this machine, best first. As in containerd, the configuration decides
/// for an entry without a platform. An entry may be another index.
pub(super) fn candidates(index: &ImageIndex) -> impl Iterator<Item = &Descriptor> {
    let unspecified = index.manifests().iter().filter(|one| one.platform().is_none());
    best(index.manifests().iter()).into_iter().chain(unspecified.take(NO_PLATFORM_MAX))
}

/// Returns the entry whose platform matches this machine best.
pub(super) fn best<'a>(entries: impl Iterator<Item = &'a Descriptor>) -> Option<&'a Descriptor> {
    let rank = |one: &Descriptor| {
        let of = one.platform().as_ref().filter(|of| is_our_os(of.os()))?;
        rank(&Arch::default().to_string(), &of.architecture().to_string(), of.variant().as_deref())
    };
    entries.filter_map(|one| Some((rank(one)?, one))).min_by_key(|(rank, _)| *rank).map(|(_, one)| one)
}

fn is_our_os(os: &Os) -> bool {
    let os = os.to_string();
    os.is_empty() || os.eq_ignore_ascii_case(&Os::default().to_string())
}

/// Ranks an architecture and variant for a machine as containerd does, with 0 as the best. 32-bit images match 64-bit
/// machines. A variant that needs more than the architecture's baseline never matches. Returns `None` if there is no
/// match.
fn rank(machine: &str, architecture: &str, variant: Option<&str>) -> Option<usize> {
    let architecture = architecture.to_ascii_lowercase();
    let (architecture, usual) = match architecture.as_str() {
        "x86_64" | "x86-64" => ("amd64", "v1"),
        "aarch64" => ("arm64", "v8"),
        "i386" => ("386", ""),
        "armhf" => ("arm", "v7"),
        "armel" => ("arm", "v6"),
        "amd64" => ("amd64", "v1"),
        "arm64" => ("arm64", "v8"),
        "arm" => ("arm", "v7"),
        other => (other, ""),
    };
    let variant = variant.filter(|variant| !variant.is_empty()).unwrap_or(usual).to_ascii_lowercase();
    let variant = match variant.as_str() {
        "5" | "6" | "7" | "8" => format!("v{variant}"),
        "v8.0" => "v8".to_owned(),
        _ => variant,
    };
    let known: &[(&str, &str)] = match machine {
        "amd64" => &[("amd64", "v1"), ("386", "")],
        "arm64" => &[("arm64", "v8"), ("arm", "v8"), ("arm", "v7"), ("arm", "v6"), ("arm", "v5")],
        "arm" => &[("arm", "v7"), ("arm", "v6"), ("arm", "v5")],
        _ => return (machine == architecture).then_some(0),
    };
    known.iter().position(|one| *one == (architecture, variant.as_str()))
}

/// Whether an image configuration matches this machine.
pub(super) fn is_ours(config: &ImageConfiguration) -> bool {
    let (machine, architecture) = (Arch::default().to_string(), config.architecture().to_string());
    is_our_os(config.os()) && rank(&machine, &architecture, config.variant().as_deref()).is_some()
}

/// Checks the platform of an image that was loaded into the cluster, given as `OS/ARCHITECTURE`.
pub(super) fn check_loaded(name: &str, platform: &str) -> Result<(), ImageError> {
    let (os, machine) = (Os::default().to_string(), Arch::default().to_string());
    match platform.split_once('/') {
        Some((of, architecture)) if of == os && rank(&machine, architecture, None).is_some() => Ok(()),
        _ => Err(ImageError::WrongPlatform(format!(
            "image {name} was loaded into the cluster for {platform}, but this node is {os}/{machine}; select other nodes with the label kubernetes.io/arch, or use a registry"
        ))),
    }
}

/// The error for an index that has no image for this machine.
pub(super) fn not_ours(index: &ImageIndex, digest: &Digest) -> ImageError {
    let platforms = index.manifests().iter().filter_map(|manifest| manifest.platform().as_ref());
    let mut there: Vec<String> = platforms
        .map(|of| {
            let variant = of.variant().as_ref().map(|variant| format!("/{variant}")).unwrap_or_default();
            format!("{}/{}{variant}", of.os(), of.architecture())
        })
        // Skip build attestations.
        .filter(|of| of != "unknown/unknown")
        .collect();
    there.dedup();
    let there = if there.is_empty() { "unnamed platforms".to_owned() } else { there.join(", ") };
    let (os, arch) = (Os::default(), Arch::default());
    ImageError::WrongPlatform(format!("{digest} is not for {os}/{arch} but for {there}"))
}

pub(super) fn is_index(media_type: &MediaType) -> bool {
    match media_type {
        MediaType::ImageIndex => true,
        MediaType::Other(other) => other == "application/vnd.docker.distribution.manifest.list.v2+json",
        _ => false,
    }
}

/// Parses a configuration leniently, as some tools require: `null` counts as absent, and a missing platform means this
/// machine's.
pub(super) fn configuration(written: &[u8]) -> Result<ImageConfiguration, Cause> {
    let mut all: Map<String, Value> = serde_json::from_slice(written)?;
    all.values_mut().for_each(without_nulls);
    all.retain(|_, value| !value.is_null());
    respell(&mut all, &["architecture", "os", "config", "rootfs"]);
    if let Some(run) = all.get_mut("config").and_then(Value::as_object_mut) {
        respell(run, &["User", "Env", "Entrypoint", "Cmd", "Volumes", "WorkingDir", "StopSignal"]);
        // `ENTRYPOINT [""]` resets the entrypoint of the base image.
        run.retain(|name, value| name != "Entrypoint" || *value != json!([""]));
    }
    let is_missing = |value: Option<&Value>| value.and_then(Value::as_str).is_none_or(str::is_empty);
    for (name, usual) in [("os", Os::default().to_string()), ("architecture", Arch::default().to_string())] {
        if is_missing(all.get(name)) {
            all.insert(name.to_owned(), usual.into());
        }
    }
    let layers = all.entry("rootfs").or_insert_with(|| json!({}));
    if let Some(layers) = layers.as_object_mut() {
        layers.entry("type").or_insert_with(|| "layers".into());
        layers.entry("diff_ids").or_insert_with(|| json!([]));
    }
    Ok(phalanx_yaml::of_value(Value::Object(all))?)
}

/// Renames the keys that differ from one of `names` only in case, because Go programs read JSON that way.
pub(super) fn respell(fields: &mut Map<String, Value>, names: &[&str]) {
    for name in names {
        let other = fields.iter().find(|(key, _)| key.eq_ignore_ascii_case(name)).map(|(key, _)| key.clone());
        if !fields.contains_key(*name)
            && let Some(value) = other.and_then(|other| fields.remove(&other))
        {
            fields.insert((*name).to_owned(), value);
        }
    }
}

fn without_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, value| !value.is_null());
            fields.values_mut().for_each(without_nulls);
        }
        Value::Array(values) => values.iter_mut().for_each(without_nulls),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_may_omit_default_platform_fields() {
        let read = |text: Value| configuration(text.to_string().as_bytes()).map_err(|error| error.to_string());
        for sparse in [
            json!({}),
            json!({"os": "", "architecture": null, "history": null, "config": null, "rootfs": null}),
            json!({"config": {"Env": null, "Cmd": null, "Labels": null, "ExposedPorts": null, "Volumes": null},
                "rootfs": {"diff_ids": null}}),
        ] {
            let config = read(sparse.clone()).unwrap_or_else(|error| panic!("{sparse}: {error}"));
            assert!(is_ours(&config) && config.rootfs().diff_ids().is_empty(), "{sparse}");
        }
        let other = read(json!({"os": "linux", "architecture": "s390x", "config": {"Env": ["A=b"]}})).expect("whole");
        assert!(!is_ours(&other));
        assert_eq!(other.config().as_ref().and_then(|run| run.env().clone()), Some(vec!["A=b".to_owned()]));
        assert!(configuration(b"[]").is_err());
    }

    #[test]
    fn config_is_read_as_containerd_reads_it() {
        let written = json!({"Config": {"user": "web", "cmd": ["sh"], "Entrypoint": [""]}}).to_string();
        let run = configuration(written.as_bytes()).expect("whole").config().clone().expect("present");
        assert_eq!((run.user().as_deref(), run.cmd().clone()), (Some("web"), Some(vec!["sh".to_owned()])));
        assert_eq!(*run.entrypoint(), None);
    }

    #[test]
    fn compatible_platforms_are_ordered_best_first() {
        for (machine, expected) in [
            ("amd64", &["amd64", "amd64/v1", "x86_64", "386"][..]),
            (
                "arm64",
                &["arm64", "arm64/v8", "aarch64", "arm/v8", "arm", "arm/v7", "armhf", "arm/v6", "armel", "arm/v5"],
            ),
            ("arm", &["arm", "arm/v7", "armhf", "arm/v6", "armel", "arm/v5"]),
            ("riscv64", &["riscv64"]),
        ] {
            let all = [
                "riscv64", "arm/v5", "armel", "arm/v6", "arm", "arm/v7", "armhf", "arm/v8", "arm64", "arm64/v8",
                "aarch64", "arm64/v9", "386", "amd64", "amd64/v1", "x86_64", "amd64/v2", "amd64/v3", "unknown",
                "s390x",
            ];
            let mut ranked: Vec<(usize, &str)> = expected
                .iter()
                .chain(all.iter().filter(|one| !expected.contains(one)))
                .filter_map(|one| {
                    let (architecture, variant) = one.split_once('/').map_or((*one, None), |(a, v)| (a, Some(v)));
                    Some((rank(machine, architecture, variant)?, *one))
                })
                .collect();
            ranked.sort_by_key(|(rank, _)| *rank);
            assert_eq!(ranked.into_iter().map(|(_, one)| one).collect::<Vec<_>>(), expected, "{machine}");
        }
    }

    #[test]
    fn a_platform_is_recognized_in_every_spelling() {
        assert_eq!(rank("amd64", "AMD64", Some("V1")), Some(0));
        assert_eq!(rank("arm64", "arm64", Some("8")), Some(0));
        assert_eq!(rank("arm64", "arm64", Some("v8.0")), Some(0));
        assert_eq!(rank("arm", "arm", Some("6")), Some(1));
        assert!(is_our_os(&"Linux".into()) && !is_our_os(&Os::Windows));
    }

    #[test]
    fn matching_platform_is_preferred_over_unspecified() {
        let digest = |n: usize| format!("sha256:{n:064}");
        let entry = |n: usize, platform: Value, kind: &str| {
            let mut entry = json!({"mediaType": kind, "digest": digest(n), "size": 1, "platform": platform});
            if entry["platform"].is_null() {
                drop(entry.as_object_mut().expect("an object").remove("platform"));
            }
            entry
        };
        let manifest = MediaType::ImageManifest.to_string();
        let ours = json!({"os": Os::default().to_string(), "architecture": Arch::default().to_string()});
        let index = json!({"schemaVersion": 2, "manifests": [
            entry(0, json!({"os": "unknown", "architecture": "unknown"}), &manifest),
            entry(1, Value::Null, &manifest),
            entry(2, Value::Null, MediaType::ImageIndex.as_ref()),
            entry(3, ours, &manifest),
        ]});
        let index = ImageIndex::from_reader(index.to_string().as_bytes()).expect("an index");
        let found: Vec<String> = candidates(&index).map(|one| one.digest().to_string()).collect();
        assert_eq!(found, [digest(3), digest(1), digest(2)]);
        let other = json!({"schemaVersion": 2, "manifests": [
            entry(0, json!({"os": "linux", "architecture": "s390x"}), &manifest),
            entry(1, json!({"os": "linux", "architecture": "mips", "variant": "v1"}), &manifest),
            entry(2, json!({"os": "unknown", "architecture": "unknown"}), &manifest),
        ]});
        let other = ImageIndex::from_reader(other.to_string().as_bytes()).expect("an index");
        assert_eq!(candidates(&other).count(), 0);
        let why = not_ours(&other, &digest(9).parse().expect("a digest")).to_string();
        assert!(why.ends_with("but for linux/s390x, linux/mips/v1"), "{why}");
    }
}
