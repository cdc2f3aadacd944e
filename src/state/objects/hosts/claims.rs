//! What one Ingress asks for, as keys of the record.
use std::collections::BTreeSet;

use jiff::Timestamp;
use k8s_openapi::api::networking::v1::{HTTPIngressPath, Ingress, IngressRule};
use phalanx_api::ingress::hosts::{Grant, SHARE_HOSTS, Withheld, is_challenge, key_of};
use phalanx_api::ingress::typed::class_of;
use phalanx_api::ingress::{AuthUrl, NGINX_PREFIX, Target};

use super::record::{certificate_key, host_of, list, names};

#[derive(Clone, Debug, Default)]
pub struct Claims {
    /// Whether the built-in controller serves it. Nothing is withheld from other Ingresses, but they can own hosts.
    pub is_ours: bool,
    /// The namespace and name of the Service of its `auth-url`, if that is in another namespace.
    pub login: Option<(String, String)>,
    /// What it has been denied and granted so far.
    pub withheld: Withheld,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) created: Option<Timestamp>,
    pub(super) revision: u64,
    pub(super) hosts: BTreeSet<String>,
    pub(super) has_tls: bool,
    /// The wildcards of its `tls` entries.
    pub(super) certificates: BTreeSet<String>,
    /// Whether it only answers a CA's challenges, as cert-manager's solvers do. It then becomes no owner.
    pub(super) is_solver: bool,
    /// Whether it has a default backend for all hosts.
    pub(super) is_default: bool,
    /// Whether it has any default backend, which may get the hosts that no Ingress names.
    pub(super) has_default: bool,
    /// The value of [`SHARE_HOSTS`].
    pub(super) shared_with: Option<Vec<String>>,
}

impl Claims {
    /// `classes` are those of the built-in controller.
    pub fn of(ingress: &Ingress, classes: &BTreeSet<String>) -> Self {
        let metadata = &ingress.metadata;
        let spec = ingress.spec.as_ref();
        let annotation = |key: &str| metadata.annotations.as_ref()?.get(key).map(String::as_str);
        let is_ours = class_of(ingress).is_some_and(|class| classes.contains(class));

        let namespace = metadata.namespace.clone().unwrap_or_default();
        let rules = spec.and_then(|spec| spec.rules.as_deref()).unwrap_or_default();
        let has_default = spec.is_some_and(|spec| spec.default_backend.is_some());
        let is_default = is_ours && has_default && rules.is_empty();
        let has_app_root = annotation(&format!("{NGINX_PREFIX}app-root")).is_some();

        // Teams often have copies of one wildcard certificate, so naming that claims no host.
        let tls = spec.and_then(|spec| spec.tls.as_deref()).unwrap_or_default();
        let with_secret =
            tls.iter().filter(|tls| is_ours && tls.secret_name.as_ref().is_some_and(|name| !name.is_empty()));
        let wildcards = with_secret.flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| host.starts_with('*'));
        let certified = tls.iter().flat_map(|tls| tls.hosts.iter().flatten()).filter(|host| !host.starts_with('*'));
        let hosts = rules.iter().map(host).chain(certified.map(String::as_str)).chain(is_default.then_some(""));

        let url = annotation(&format!("{NGINX_PREFIX}auth-url")).and_then(|url| AuthUrl::parse(url.trim()));
        let login = match url.filter(|_| is_ours).map(|url| url.target) {
            Some(Target::Service { namespace: home, name, .. }) if home != namespace => Some((home, name)),
            _ => None,
        };
        Self {
            is_ours,
            login,
            withheld: Withheld::of(metadata),
            namespace,
            uid: metadata.uid.clone().unwrap_or_default(),
            created: metadata.creation_timestamp.as_ref().map(|at| at.0),
            revision: metadata.resource_version.as_ref().and_then(|text| text.parse().ok()).unwrap_or_default(),
            hosts: hosts.filter(|host| is_ours || !host.is_empty()).map(key_of).collect(),
            has_tls: !tls.is_empty(),
            certificates: wildcards.map(|wildcard| certificate_key(wildcard)).collect(),
            is_solver: tls.is_empty() && !has_default && !has_app_root && rules.iter().all(has_only_challenges),
            is_default,
            has_default,
            shared_with: annotation(SHARE_HOSTS).map(list),
        }
    }

    pub(super) fn keys(&self) -> impl Iterator<Item = &String> {
        self.hosts.iter().chain(&self.certificates)
    }

    pub(super) fn grant(&self, key: &str) -> Option<&Grant> {
        self.withheld.granted.get(key).filter(|_| self.is_ours)
    }

    pub(super) fn shares_with(&self, namespace: &str) -> bool {
        self.shared_with.as_ref().is_some_and(|list| names(list, namespace))
    }

    pub(super) fn serves(&self, key: &str) -> bool {
        self.is_ours && self.hosts.contains(key) && !self.is_denied(key)
    }

    pub(super) fn is_denied(&self, key: &str) -> bool {
        self.hosts.contains(key) && self.withheld.hosts.contains(&host_of(key))
    }
}

fn host(rule: &IngressRule) -> &str {
    rule.host.as_deref().unwrap_or_default()
}

fn has_only_challenges(rule: &IngressRule) -> bool {
    let is_token = |path: &HTTPIngressPath| path.path.as_deref().is_some_and(is_challenge);
    let is_named = !host(rule).is_empty() && !host(rule).starts_with('*');
    is_named && rule.http.as_ref().is_some_and(|http| !http.paths.is_empty() && http.paths.iter().all(is_token))
}
