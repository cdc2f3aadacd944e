//! The annotation that says which hosts an Ingress may not serve. `phalanx_objects::hosts` decides that.
//!
//! The proxy, ACME, `why` and `check` read only the annotation. An Ingress without it is served in full, as are those that
//! earlier versions have stored.
use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::{Demands, NGINX_PREFIX, annotations_of, class_name};
use crate::fields::items;
use crate::{Object, meta};

/// The ConfigMap with the owners.
pub const RECORD_NAMESPACE: &str = "kube-system";
pub const RECORD: &str = "ingress-hosts";
/// Its key for the rules without a host.
pub const ANY_HOST: &str = "_";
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
    /// The exceptions: what it gets from other namespaces, by the key of the record. They are in this annotation because
    /// users cannot write it.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub granted: BTreeMap<String, Grant>,
    /// The hosts that it joined after another namespace.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub arrivals: BTreeMap<String, Arrival>,
}

/// When an Ingress joined a host. In 0.1.12, protections covered the later arrivals, and they still do among the Ingresses
/// that it admitted. All others get [`Arrival::OWNER`] or [`Arrival::GUEST`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Arrival {
    second: i64,
    step: u32,
}

/// The position of an Ingress on one host, which decides whose protections cover it.
#[derive(Clone, Copy, Debug)]
pub struct Rank {
    /// 0 for the owner, 1 for the guest that stands in for it, and 2 for other guests.
    level: u8,
    /// `None` if the order of arrival does not count.
    arrival: Option<Arrival>,
    age: usize,
}

/// Lets one Ingress, as it is now, use a host or login Service of another namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Grant {
    /// The owner's namespace.
    pub from: String,
    /// The UID of the Ingress that has shared the host. `None` if the writer needed no consent.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub consent: Option<String>,
    /// The owners that had no Ingress, and so could not agree. The grant ends when one of them has an Ingress.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub until: BTreeSet<String>,
}

impl Arrival {
    pub const OWNER: Self = Self { second: i64::MIN, step: 0 };
    pub const GUEST: Self = Self { second: i64::MAX, step: 0 };
}

impl Rank {
    /// Whether `other` is its guest.
    pub fn is_above(self, other: Self) -> bool {
        self.level < other.level
    }

    /// Whether its password and host-wide settings cover `other` by the order of [`Arrival`].
    pub fn precedes(self, other: Self) -> bool {
        self.arrival.zip(other.arrival).is_some_and(|(own, others)| self.age < other.age || own < others)
    }
}

impl Withheld {
    pub fn of(metadata: &ObjectMeta) -> Self {
        Self::parse(metadata.annotations.as_ref().and_then(|all| all.get(WITHHELD)).map(String::as_str))
    }

    pub fn of_object(ingress: &Object) -> Self {
        Self::parse(meta::annotation(ingress, WITHHELD))
    }

    pub fn parse(text: Option<&str>) -> Self {
        text.and_then(|text| serde_json::from_str(text).ok()).unwrap_or_default()
    }

    /// The value of the annotation, or `None` if nothing is withheld or granted.
    pub fn text(&self) -> Option<String> {
        serde_json::to_string(self).ok().filter(|_| *self != Self::default())
    }

    /// The rank of the Ingress on a host. `age` is its position among all Ingresses, oldest first.
    pub fn rank(&self, host: &str, created: Option<Timestamp>, age: usize) -> Rank {
        let host = host.to_ascii_lowercase();
        let creation = Arrival { second: created.unwrap_or(Timestamp::MAX).as_second(), step: 0 };
        let arrival = self.arrivals.get(&host).copied().unwrap_or(creation);

        // Rules without a host have no certificate to withhold, and a namespace that is listed for them needs no grant.
        let is_granted = self.granted.contains_key(&key_of(&host));
        let level = if self.certificates.contains(&host) || host.is_empty() && is_granted {
            2
        } else {
            u8::from(is_granted || host.is_empty() && arrival == Arrival::GUEST)
        };
        Rank { level, arrival: (arrival != Arrival::OWNER && arrival != Arrival::GUEST).then_some(arrival), age }
    }

    /// Explains which hosts are not served, and what would help. Returns `None` if all are.
    pub fn explain_hosts(&self, namespace: &str) -> Option<(String, String)> {
        let names: Vec<&str> = self.hosts.iter().map(|host| if host.is_empty() { "any host" } else { host }).collect();
        let problem =
            format!("its rules for {} are not served, because they belong to another namespace", names.join(", "));
        let remedy = format!(
            "ask the owner to annotate their Ingress with {SHARE_HOSTS}={namespace}, or an administrator to create this \
             Ingress again without the annotation {WITHHELD}, or to reassign the host with \
             `phalanx edit configmap {RECORD} -n {RECORD_NAMESPACE}`"
        );
        (!names.is_empty()).then_some((problem, remedy))
    }
}

/// Whether two versions of an Ingress differ in nothing that the proxy reads, so that its grants still apply. The
/// challenges that cert-manager adds for its hosts, and removes again, do not count.
pub fn is_routed_alike(old: &Object, new: &Object) -> bool {
    let [before, after] = [old, new].map(|ingress| {
        let mut annotations = annotations_of(ingress);
        let demands = Demands::of(&annotations);
        annotations.retain(|key, _| key.starts_with(NGINX_PREFIX));
        (without_challenges(&ingress["spec"]), class_name(ingress), annotations, demands.is_https_only, demands.unmet)
    });
    before == after
}

/// Whether a path matches only challenges. Anything but a token could be an expression that matches other paths.
pub fn is_challenge(path: &str) -> bool {
    let is_base64 = |byte: u8| byte.is_ascii_alphanumeric() || b"-_".contains(&byte);
    path.strip_prefix(CHALLENGES).is_some_and(|token| token.bytes().all(is_base64))
}

/// The key of a host in the record, and among the grants.
pub fn key_of(host: &str) -> String {
    if host.is_empty() { ANY_HOST.to_owned() } else { host.to_ascii_lowercase().replace('*', "_") }
}

/// The wildcard that matches a host.
pub fn wildcard_of(host: &str) -> Option<String> {
    let dot = host.find('.').filter(|_| !host.starts_with('*'))?;
    Some(format!("*{}", host[dot..].to_ascii_lowercase()))
}

fn without_challenges(spec: &Value) -> Value {
    let tls = items(&spec["tls"]).iter().flat_map(|tls| items(&tls["hosts"]));
    let certified: Vec<&Value> = tls.filter(|host| host.as_str().is_some_and(|host| !host.starts_with('*'))).collect();

    let mut rest = spec.clone();
    if let Some(Value::Array(rules)) = rest.get_mut("rules") {
        rules.retain_mut(|rule| {
            let is_certified = certified.contains(&&rule["host"]);
            let Some(Value::Array(paths)) = rule.pointer_mut("/http/paths") else { return true };
            paths.retain(|path| !path["path"].as_str().is_some_and(is_challenge));
            // cert-manager adds a whole rule for a name that is only in `tls`. Any other rule claims a host.
            !paths.is_empty() || !is_certified
        });
    }
    rest
}
