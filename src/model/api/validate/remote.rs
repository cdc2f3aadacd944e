//! Validates external volume sources: cloud disks and storage systems.
//!
//! Phalanx nodes cannot mount most of them. They are validated anyway, so that a manifest gets the same errors as on a
//! cluster with their drivers. Called by [`super::volumes`], which has already checked the required fields.

use serde_json::Value;

use super::{Causes, Path, items, names, text};
use crate::fields::entries;

/// The volume that a source belongs to.
#[derive(Clone, Copy)]
pub struct Owner<'a> {
    /// The name of the pod's volume or of the PersistentVolume.
    pub name: &'a str,
    pub is_persistent: bool,
}

/// The maximum length of `<volume name>:<iSCSI portal>`.
const ISCSI_LEN_MAX: usize = 64;
/// The maximum length of a Quobyte tenant.
const TENANT_LEN_MAX: usize = 64;
/// The maximum SCSI LUN and disk partition number.
const NUMBER_MAX: i64 = 255;

/// Validates the source `kind` at `path`. `volume` is the path of the enclosing volume.
pub fn details(kind: &str, of: &Value, owner: Owner<'_>, volume: Path<'_>, path: Path<'_>, causes: &mut Causes) {
    let below = |part: &str| format!("{path}.{part}");
    match kind {
        "gcePersistentDisk" | "awsElasticBlockStore" => {
            let partition = &of["partition"];
            if partition.as_i64().is_some_and(|number| !(0..=NUMBER_MAX).contains(&number)) {
                // 0 means the whole disk, although Kubernetes' message excludes it.
                causes.invalid(
                    below("partition"),
                    partition,
                    &format!("must be between 1 and {NUMBER_MAX}, inclusive"),
                );
            }
        }
        "iscsi" => iscsi(of, owner, volume, path, causes),
        "fc" => fibre_channel(of, path, causes),
        "flocker" => {
            let name = text(of, "datasetName");
            match (name, text(of, "datasetUUID")) {
                ("", "") => causes.required(path, "one of datasetName and datasetUUID is required"),
                ("", _) | (_, "") => {}
                _ => {
                    let why = "datasetName and datasetUUID can not be specified simultaneously";
                    causes.invalid(path, &"resource".into(), why);
                }
            }
            if name.contains('/') {
                causes.invalid(below("datasetName"), &name.into(), "must not contain '/'");
            }
        }
        "quobyte" => quobyte(of, path, causes),
        "glusterfs" => {
            let namespace = &of["endpointsNamespace"];
            if namespace == "" {
                let why = "if the endpointnamespace is set, it must be a valid namespace name";
                causes.invalid(below("endpointsNamespace"), namespace, why);
            }
            causes.form(below("endpointsNamespace"), text(of, "endpointsNamespace"), names::dns_label);
        }
        "cinder" => secret(&of["secretRef"], owner, &below("secretRef"), causes),
        "storageos" => {
            for field in ["volumeName", "volumeNamespace"] {
                causes.form(below(field), text(of, field), names::dns_label);
            }
            secret(&of["secretRef"], owner, &below("secretRef"), causes);
        }
        "flexVolume" => {
            for key in entries(&of["options"]).keys() {
                let domain = format!(".{}", key.split('/').next().unwrap_or_default().to_ascii_lowercase());
                if domain.ends_with(".kubernetes.io") || domain.ends_with(".k8s.io") {
                    let why = "kubernetes.io and k8s.io namespaces are reserved";
                    causes.invalid(below(&format!("options[{key}]")), &key.as_str().into(), why);
                }
            }
        }
        "azureFile" if of["secretNamespace"] == "" => causes.required(below("secretNamespace"), ""),
        "azureDisk" => azure_disk(of, path, causes),
        _ => {}
    }
}

/// Validates a secret reference. A PersistentVolume is cluster-scoped, so it must also give the namespace.
fn secret(of: &Value, owner: Owner<'_>, path: Path<'_>, causes: &mut Causes) {
    if of.is_null() {
        return;
    }
    for field in ["name", "namespace"].into_iter().take(if owner.is_persistent { 2 } else { 1 }) {
        if text(of, field).is_empty() {
            causes.required(format!("{path}.{field}"), "");
        }
    }
}

fn iscsi(of: &Value, owner: Owner<'_>, volume: Path<'_>, path: Path<'_>, causes: &mut Causes) {
    let below = |part: &str| format!("{path}.{part}");
    let other_form = match owner.is_persistent {
        true => "must be valid format",
        false => "must be valid format starting with iqn, eui, or naa",
    };
    let mut named = |field: &str, name: &str| match is_iscsi_name(name) {
        Some(true) => {}
        Some(false) => causes.invalid(below(field), &name.into(), "must be valid format"),
        None => causes.invalid(below(field), &name.into(), other_form),
    };
    if !text(of, "iqn").is_empty() {
        named("iqn", text(of, "iqn"));
    }
    if let Some(initiator) = of["initiatorName"].as_str() {
        named("initiatorname", initiator);
    }
    causes.in_range(below("lun"), &of["lun"], 0, NUMBER_MAX);
    let secret = &of["secretRef"];
    if secret.is_null()
        && ["chapAuthDiscovery", "chapAuthSession"].iter().any(|of_chap| of[*of_chap] == Value::Bool(true))
    {
        causes.required(below("secretRef"), "");
    }
    if owner.is_persistent && !secret.is_null() && text(secret, "name").is_empty() {
        causes.required(below("secretRef.name"), "");
    }
    let portal = text(of, "targetPortal");
    if !of["initiatorName"].is_null() && owner.name.len() + 1 + portal.len() > ISCSI_LEN_MAX {
        let why = "Total length of <volume name>:<iscsi.targetPortal> must be under 64 characters if iscsi.initiatorName is specified.";
        match owner.is_persistent {
            true => causes.invalid(below("targetportal"), &portal.into(), why),
            false => causes.invalid(format!("{volume}.name"), &owner.name.into(), why),
        }
    }
}

/// Whether this is a valid iSCSI target or initiator name (RFC 3720, 3.2.6.3). `None` if it has no known prefix.
fn is_iscsi_name(name: &str) -> Option<bool> {
    let kind = name.get(..3).filter(|kind| matches!(*kind, "iqn" | "eui" | "naa"))?;
    // Skip the prefix and its dot.
    let rest = name.get(4..).unwrap_or_default();
    let is_of = |len: usize| rest.len() == len && rest.bytes().all(|byte| byte.is_ascii_alphanumeric());
    Some(match kind {
        "eui" => is_of(16),
        "naa" => is_of(32),
        _ => name.as_bytes().get(3) == Some(&b'.') && is_qualified_name(rest),
    })
}

/// Checks the form `2001-04.com.example:storage`: a date, a reversed domain and a name.
fn is_qualified_name(text: &str) -> bool {
    let Some((owner, name)) = text.split_once(':') else { return false };
    let since = owner.as_bytes().get(..8).unwrap_or_default();
    let dated = since.iter().enumerate().all(|(at, byte)| match at {
        4 => *byte == b'-',
        7 => *byte == b'.',
        _ => byte.is_ascii_digit(),
    });
    let domain = owner.get(8..).unwrap_or_default();
    let in_domain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.');
    let in_name = |byte: u8| !byte.is_ascii_whitespace() && !b",;*&$|".contains(&byte);
    dated && !domain.is_empty() && domain.bytes().all(in_domain) && !name.is_empty() && name.bytes().all(in_name)
}

fn fibre_channel(of: &Value, path: Path<'_>, causes: &mut Causes) {
    let (targets, field) = (&of["targetWWNs"], format!("{path}.targetWWNs"));
    match (items(targets).is_empty(), items(&of["wwids"]).is_empty()) {
        (true, true) => causes.required(&field, "must specify either targetWWNs or wwids, but not both"),
        (false, false) => {
            causes.invalid(&field, targets, "targetWWNs and wwids can not be specified simultaneously");
        }
        _ => {}
    }
    if !items(targets).is_empty() {
        match &of["lun"] {
            Value::Null => causes.required(format!("{path}.lun"), "lun is required if targetWWNs is specified"),
            number => causes.in_range(format!("{path}.lun"), number, 0, NUMBER_MAX),
        }
    }
}

fn quobyte(of: &Value, path: Path<'_>, causes: &mut Causes) {
    let (registry, why) = (text(of, "registry"), "must be a host:port pair or multiple pairs separated by commas");
    let field = format!("{path}.registry");
    if registry.is_empty() {
        causes.required(field, why);
    } else if text(of, "tenant").len() > TENANT_LEN_MAX {
        let why = format!("must be a UUID and may not exceed a length of {TENANT_LEN_MAX} characters");
        causes.required(format!("{path}.tenant"), &why);
    } else if !registry.split(',').all(is_host_and_port) {
        causes.invalid(field, &registry.into(), why);
    }
    if text(of, "volume").is_empty() {
        causes.required(format!("{path}.volume"), "");
    }
}

/// Checks the form `host:port` or `[2001:db8::1]:port`. Either part may be empty.
fn is_host_and_port(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let plain = |text: &str| !text.contains(['[', ']']);
    let host_is_plain = match host.strip_prefix('[') {
        Some(rest) => rest.strip_suffix(']').is_some_and(plain),
        None => plain(host) && !host.contains(':'),
    };
    host_is_plain && plain(port)
}

fn azure_disk(of: &Value, path: Path<'_>, causes: &mut Causes) {
    let kind = text(of, "kind");
    causes.one_of_if_any(format!("{path}.cachingMode"), &of["cachingMode"], &["None", "ReadOnly", "ReadWrite"]);
    causes.one_of_if_any(format!("{path}.kind"), &of["kind"], &["Dedicated", "Managed", "Shared"]);
    let (start, form) = match kind {
        "" => return,
        "Managed" => (
            "/subscriptions/",
            "/subscriptions/{sub-id}/resourcegroups/{group-name}/providers/microsoft.compute/disks/{disk-id}",
        ),
        _ => ("https://", "https://{account-name}.blob.core.windows.net/{container-name}/{disk-name}.vhd"),
    };
    let uri = text(of, "diskURI");
    if !uri.starts_with(start) {
        causes.not_supported(format!("{path}.diskURI"), uri, &[form]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_of_iscsi() {
        for (name, is) in [
            ("iqn.2001-04.com.example:storage.kube.sys1.xyz", Some(true)),
            ("iqn.2001-04.com.example", Some(false)),
            ("iqn.2001-4.com.example:x", Some(false)),
            ("iqn.2001-04.com.example:a b", Some(false)),
            ("iqn", Some(false)),
            ("eui.0123456789ABCDEF", Some(true)),
            ("eui.0123456789ABCDE", Some(false)),
            ("naa.62004567BA64678D0123456789ABCDEF", Some(true)),
            ("éqn.2001-04.com.example:x", None),
            ("", None),
        ] {
            assert_eq!(is_iscsi_name(name), is, "{name}");
        }
    }

    #[test]
    fn hosts_with_ports() {
        for (text, is) in
            [("a:1", true), ("[::1]:7861", true), ("::1:1", false), ("a", false), ("[a:1", false), ("a:", true)]
        {
            assert_eq!(is_host_and_port(text), is, "{text}");
        }
    }
}
