//! Validates a pod's certificates and trust bundles, including signer names.

use serde_json::Value;

use super::{Causes, Path, meta, names, text};
use crate::fields::entries;

/// The maximum length of a signer name: a domain, a slash, a namespace, a dot and a name.
const SIGNER_LEN_MAX: usize = 571;
const DOMAIN_LEN_MAX: usize = 253;
/// The minimum and maximum lifetime of a pod certificate in seconds, and the maximum for Kubernetes' own signers.
const LIFE_S_MIN: i64 = 3_600;
const LIFE_S_MAX: i64 = 91 * 86_400;
const LIFE_S_MAX_OF_KUBERNETES: i64 = 86_400;
const KEY_TYPES: [&str; 6] = ["RSA3072", "RSA4096", "ECDSAP256", "ECDSAP384", "ECDSAP521", "ED25519"];
/// The fields that name a pod certificate's files.
pub const FILES: [&str; 3] = ["credentialBundlePath", "keyPath", "certificateChainPath"];

/// The name of a signer, such as `example.com/mine`.
pub fn signer(name: &str, field: Path<'_>, causes: &mut Causes) {
    if name.is_empty() {
        return causes.required(field, "");
    }
    let Some((domain, path)) = name.split_once('/').filter(|(_, path)| !path.contains('/')) else {
        let why = "must be a fully qualified domain and path of the form 'example.com/signer-name'";
        return causes.invalid(field, &name.into(), why);
    };
    if domain.len() > DOMAIN_LEN_MAX {
        causes.too_long(field, DOMAIN_LEN_MAX);
    }
    for (part, form) in [(domain, names::dns_label as fn(&str) -> Result<(), String>), (path, names::dns_subdomain)] {
        let wrong = part.split('.').find_map(|label| Some((label, form(label).err()?)));
        if let Some((label, why)) = wrong {
            causes.invalid(field, &part.into(), &format!("validating label {label:?}: {why}"));
        }
    }
    if !domain.contains('.') {
        causes.invalid(field, &domain.into(), "should be a domain with at least two segments separated by dots");
    }
    if name.len() > SIGNER_LEN_MAX {
        causes.too_long(field, SIGNER_LEN_MAX);
    }
}

/// Validates a ClusterTrustBundle name. If it has a signer, it starts with the signer's name, with colons instead of
/// slashes.
fn bundle_name(name: &str) -> Result<(), String> {
    names::dns_subdomain(name.rsplit_once(':').map_or(name, |(_, name)| name))
}

/// Validates a projected `clusterTrustBundle`, except for its file path.
pub fn trust_bundle(bundle: &Value, path: Path<'_>, causes: &mut Causes) {
    let selector = &bundle["labelSelector"];
    match (bundle["name"].as_str(), bundle["signerName"].as_str()) {
        (Some(_), Some(_)) => causes.invalid(path, bundle, "only one of name and signerName may be used"),
        (Some(name), None) => {
            let field = format_args!("{path}.name");
            if name.is_empty() {
                causes.required(field, "must be a valid object name");
            }
            if let Err(why) = bundle_name(name) {
                causes.invalid(field, &name.into(), &format!("not a valid clustertrustbundlename: {why}"));
            }
            if !selector.is_null() {
                let why = "labelSelector must be unset if name is specified";
                causes.invalid(format_args!("{path}.labelSelector"), selector, why);
            }
        }
        (None, Some(name)) => {
            signer(name, &format_args!("{path}.signerName"), causes);
            meta::label_selector(selector, &format_args!("{path}.labelSelector"), causes);
        }
        (None, None) => causes.required(path, "either name or signerName must be specified"),
    }
}

/// Validates a projected `podCertificate`, except for its file paths.
pub fn of_pod(certificate: &Value, path: Path<'_>, causes: &mut Causes) {
    let (name, key_type) = (text(certificate, "signerName"), text(certificate, "keyType"));
    signer(name, &format_args!("{path}.signerName"), causes);
    for key in entries(&certificate["userAnnotations"]).keys() {
        let field = format_args!("{path}.userAnnotations");
        match names::qualified_name(&key.to_ascii_lowercase()) {
            Err(why) => causes.invalid(field, &key.as_str().into(), &why),
            Ok(()) if !key.contains('/') => {
                causes.invalid(field, &key.as_str().into(), "must be a domain-prefixed key (such as \"acme.io/foo\")");
            }
            Ok(()) => {}
        }
    }
    if !KEY_TYPES.contains(&key_type) {
        causes.not_supported(format_args!("{path}.keyType"), key_type, &KEY_TYPES);
    }
    let domain = name.split('/').next().unwrap_or_default();
    let is_kubernetes = domain == "kubernetes.io" || domain.ends_with(".kubernetes.io");
    let most = if is_kubernetes { LIFE_S_MAX_OF_KUBERNETES } else { LIFE_S_MAX };
    let life = &certificate["maxExpirationSeconds"];
    let why = match life.as_i64() {
        Some(seconds) if seconds < LIFE_S_MIN => format!("if provided, maxExpirationSeconds must be >= {LIFE_S_MIN}"),
        Some(seconds) if seconds > most => format!("if provided, maxExpirationSeconds must be <= {most}"),
        _ => String::new(),
    };
    if !why.is_empty() {
        causes.invalid(format_args!("{path}.maxExpirationSeconds"), life, &why);
    }
    if FILES.iter().all(|file| text(certificate, file).is_empty()) {
        let why = "specify at least one of credentialBundlePath, keyPath, and certificateChainPath";
        causes.required(path, why);
    }
}
