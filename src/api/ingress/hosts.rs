//! Decides which namespace may serve a host, and which may call another's login Service. Pure.
//!
//! ```text
//!   Ingresses ─▶ Claims ─▶ Owners: the ConfigMap kube-system/ingress-hosts ─▶ Withheld: an annotation of each Ingress
//! ```
//! A host belongs to the namespace that claimed it first. Admission withholds it from a later claim at once, and a
//! controller keeps the record and the annotations up to date. The proxy, ACME, `why` and `check` read only the annotation.
//! An Ingress without it is served in full, as are those that earlier versions have stored.
mod owners;

use std::collections::BTreeSet;

use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressRule};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};

pub use self::owners::{Consents, Owners};
use super::{AuthUrl, NGINX_PREFIX, Target};
use crate::{Object, meta};

/// The ConfigMap with the owners.
pub const RECORD_NAMESPACE: &str = "kube-system";
pub const RECORD: &str = "ingress-hosts";
/// [`Withheld`], as JSON. Only the control plane writes it.
pub const WITHHELD: &str = "phalanx.dev/withheld";
/// On an Ingress: the namespaces that may add to the hosts that it owns, separated by commas, or `*`.
pub const SHARE_HOSTS: &str = "phalanx.dev/share-hosts-with";
/// On a Service: the namespaces whose `auth-url` may name it.
pub const SHARE_LOGIN: &str = "phalanx.dev/share-login-with";
/// The path below which a CA fetches its challenges (RFC 8555, 8.3).
pub const CHALLENGES: &str = "/.well-known/acme-challenge/";

/// What an Ingress asks for and does not get.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Withheld {
    /// Neither their rules nor their certificates are served. The empty host is that of rules without one.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub hosts: BTreeSet<String>,
    /// The hosts that their owner shares with it, and the wildcards that another namespace has named first in `tls`. Its
    /// certificates for them come last, and none is ordered.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub certificates: BTreeSet<String>,
    /// The hosts of others that have no Ingress just now. Its wildcard, rule without a host or default backend would get them.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub reserved: BTreeSet<String>,
    /// Its default backend does not apply to the hosts of other namespaces.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub default_backend: bool,
    /// Its `auth-url` may not be called, so it is closed.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub login: bool,
}

/// What one Ingress asks for.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Claims {
    pub namespace: String,
    /// In lower case.
    pub hosts: BTreeSet<String>,
    /// The wildcards of its `tls` entries.
    wildcard_certificates: BTreeSet<String>,
    /// Whether it only answers a CA's challenges, as cert-manager's solvers do. It then becomes no owner.
    is_solver: bool,
    /// Whether the built-in controller serves it. Nothing is withheld from other Ingresses, but they can own hosts.
    pub is_ours: bool,
    /// Whether it has a default backend for all hosts.
    is_default: bool,
    /// Whether it has any default backend, which may get the hosts that no Ingress names.
    has_default: bool,
    /// The namespace and name of the Service of its `auth-url`, if that is in another namespace.
    pub login: Option<(String, String)>,
    /// The value of [`SHARE_HOSTS`].
    shared_with: String,
    /// What it has been denied so far.
    pub withheld: Withheld,
}

impl Withheld {
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self::parse(annotation(metadata, WITHHELD))
    }

    pub fn of_object(ingress: &Object) -> Self {
        Self::parse(meta::annotation(ingress, WITHHELD))
    }

    fn parse(text: Option<&str>) -> Self {
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// The value of the annotation, or `None` if nothing is withheld.
    pub fn text(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|_| *self != Self::default())
    }

    /// Explains which hosts are not served, and what would help. Returns `None` if all are.
    pub fn explain_hosts(&self, namespace: &str) -> Option<(String, String)> {
        let names: Vec<&str> = self.hosts.iter().map(|host| if host.is_empty() { "any host" } else { host }).collect();
        let problem =
            format!("its rules for {} are not served, because they belong to another namespace", names.join(", "));
        let remedy = format!(
            "ask the owner to annotate their Ingress with {SHARE_HOSTS}={namespace}, or an administrator to reassign the \
             host with `phalanx edit configmap {RECORD} -n {RECORD_NAMESPACE}`"
        );
        (!names.is_empty()).then_some((problem, remedy))
    }
}

impl Claims {
    pub fn of(ingress: &Ingress, is_ours: bool) -> Self {
        let metadata = &ingress.metadata;
        let namespace = metadata.namespace.clone().unwrap_or_default();
        let rules = ingress.spec.as_ref().and_then(|spec| spec.rules.as_deref()).unwrap_or_default();
        let has_default = ingress.spec.as_ref().is_some_and(|spec| spec.default_backend.is_some());
        let is_default = is_ours && has_default && rules.is_empty();

        // Teams often have copies of one wildcard certificate, so naming that claims no host.
        let entries = ingress.spec.iter().flat_map(|spec| spec.tls.iter().flatten());
        let has_tls = entries.clone().next().is_some();
        let with_secret =
            entries.clone().filter(|tls| is_ours && tls.secret_name.as_ref().is_some_and(|name| !name.is_empty()));
        let wildcards = with_secret.flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| host.starts_with('*'));
        let certified = entries.flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| !host.starts_with('*'));
        let routed = rules.iter().map(|rule| rule.host.as_deref().unwrap_or_default());
        let hosts = routed.chain(certified.map(String::as_str)).chain(is_default.then_some(""));

        let url = annotation(metadata, &format!("{NGINX_PREFIX}auth-url")).and_then(|url| AuthUrl::parse(url.trim()));
        let login = match url.filter(|_| is_ours).map(|url| url.target) {
            Some(Target::Service { namespace: home, name, .. }) if home != namespace => Some((home, name)),
            _ => None,
        };
        Self {
            hosts: hosts.filter(|host| is_ours || !host.is_empty()).map(str::to_ascii_lowercase).collect(),
            wildcard_certificates: wildcards.map(|host| host.to_ascii_lowercase()).collect(),
            is_solver: !has_tls && !has_default && rules.iter().all(has_only_challenges),
            namespace,
            is_ours,
            is_default,
            has_default,
            login,
            shared_with: annotation(metadata, SHARE_HOSTS).unwrap_or_default().to_owned(),
            withheld: Withheld::of(metadata),
        }
    }
}

/// The wildcard that matches a host.
pub fn wildcard_of(host: &str) -> Option<String> {
    let dot = host.find('.').filter(|_| !host.starts_with('*'))?;
    Some(format!("*{}", host[dot..].to_ascii_lowercase()))
}

fn has_only_challenges(rule: &IngressRule) -> bool {
    let is_challenge = |path: &HTTPIngressPath| path.path.as_ref().is_some_and(|path| path.starts_with(CHALLENGES));
    let is_named = rule.host.as_ref().is_some_and(|host| !host.is_empty() && !host.starts_with('*'));
    is_named && rule.http.as_ref().is_some_and(|http| http.paths.iter().all(is_challenge))
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.annotations.as_ref()?.get(key).map(String::as_str)
}
