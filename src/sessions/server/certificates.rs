//! The Secrets that a node may read because it serves Ingresses: their TLS certificates, and those keys of other
//! Secrets that their protections need. The node keeps them only in memory.
//!
//! Part of the authorization in `session`.
use std::collections::{BTreeMap, BTreeSet};

use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;

use phalanx_api::Status;
use phalanx_network::ingress::routes::{class_of, is_ours, protections_of, secrets_of};
use phalanx_network::ingress::{Clearance, INGRESS_LABEL, SecretUse};
use phalanx_objects::{ListOptions, Registry};

const TLS: &str = "kubernetes.io/tls";

/// How much of an object a node may read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Whole,
    Parts(BTreeSet<SecretUse>),
}

impl Access {
    /// A version that also changes when the node may read other parts.
    pub(super) fn version(&self, of_object: String) -> String {
        match self {
            Self::Whole => of_object,
            Self::Parts(uses) => format!("{of_object} {uses:?}"),
        }
    }

    pub(super) fn restrict(&self, secret: Secret) -> Secret {
        let Self::Parts(uses) = self else { return secret };
        let mut data = secret.data.unwrap_or_default();
        data.retain(|key, value| uses.iter().any(|usage| usage.needs(key, &value.0)));

        // The annotation of `kubectl apply` has a copy of all data.
        let ObjectMeta { name, namespace, resource_version, .. } = secret.metadata;
        let metadata = ObjectMeta { name, namespace, resource_version, ..ObjectMeta::default() };
        Secret { metadata, data: Some(data), ..Secret::default() }
    }
}

/// The Secrets in a namespace that Ingresses of this cluster's class reference; empty for a node that serves no
/// Ingress. The node needs the clearance that the class requires, and a certificate needs the type `kubernetes.io/tls`.
pub(super) async fn ingress_secrets(
    registry: &Registry,
    node: &str,
    namespace: &str,
) -> Result<BTreeMap<String, Access>, Status> {
    let serves = |node: &Node| {
        node.metadata.labels.as_ref().is_some_and(|of| of.get(INGRESS_LABEL).is_some_and(|on| on == "true"))
    };
    let mut found = BTreeMap::new();
    let Some(node) = registry.api::<Node>().get_local(None, node).await.ok().filter(serves) else { return Ok(found) };
    let is_cleared = |class: IngressClass| is_ours(&class) && Clearance::of(&node) >= Clearance::required_by(&class);
    let local = ListOptions { resource_version: "0".to_owned(), ..ListOptions::default() };
    for ingress in registry.api::<Ingress>().list(Some(namespace), &local).await? {
        let Some(class) = class_of(&ingress) else { continue };
        if !registry.api::<IngressClass>().get_local(None, class).await.is_ok_and(is_cleared) {
            continue;
        }
        for name in secrets_of(&ingress) {
            let secret = registry.api::<Secret>().get_local(Some(namespace), name).await;
            if secret.is_ok_and(|secret| secret.type_.as_deref() == Some(TLS)) {
                found.insert(name.to_owned(), Access::Whole);
            }
        }
        for (name, usage) in SecretUse::of(&protections_of(&ingress)) {
            if let Access::Parts(uses) = found.entry(name.to_owned()).or_insert(Access::Parts(BTreeSet::new())) {
                uses.insert(usage);
            }
        }
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::{Value, json};

    use super::*;
    use phalanx_api::Kinds;
    use phalanx_objects::WriteOptions;
    use phalanx_store::store_of_one;

    #[tokio::test(flavor = "multi_thread")]
    async fn only_a_node_that_serves_ingresses_has_the_parts_of_secrets_that_they_need() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let node = |name: &str, serves: &str| json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name, "labels": {INGRESS_LABEL: serves}}});
        let secret = |name: &str, kind: &str| {
            let data = if kind == TLS { json!({"tls.crt": "", "tls.key": ""}) } else { json!({"a": ""}) };
            json!({"apiVersion": "v1", "kind": "Secret", "metadata": {"name": name}, "type": kind, "data": data})
        };
        let ingress = |name: &str, class: Value, secret: &str| {
            let backend = json!({"service": {"name": "web", "port": {"number": 80}}});
            let spec = json!({"ingressClassName": class, "defaultBackend": backend, "tls": [{"secretName": secret}]});
            json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": {"name": name}, "spec": spec})
        };
        let protected = |name: &str, class: &str, annotations: &str| {
            let mut ingress = ingress(name, class.into(), "shown");
            for (key, value) in annotations.split(' ').filter_map(|pair| pair.split_once('=')) {
                ingress["metadata"]["annotations"][format!("nginx.ingress.kubernetes.io/{key}")] = value.into();
            }
            ingress
        };
        for object in [
            protected("d", "phalanx", "auth-type=basic auth-secret=users auth-tls-secret=default/unnamed"),
            protected("e", "phalanx", "auth-type=basic auth-secret=map auth-secret-type=auth-map"),
            protected("f", "phalanx", "auth-type=basic auth-secret=kube-system/foreign"),
            protected("g", "other", "auth-type=basic auth-secret=password"),
            node("n1", "true"),
            node("n2", "false"),
            secret("shown", TLS),
            secret("other", TLS),
            secret("password", "Opaque"),
            secret("unnamed", TLS),
            // Without a class it gets the default one, which is ours.
            ingress("a", Value::Null, "shown"),
            ingress("b", "other".into(), "other"),
            ingress("c", "phalanx".into(), "password"),
        ] {
            let kind = registry.kinds().of(&object).expect("served").clone();
            let namespace = kind.namespaced.then_some("default");
            registry.create(&kind, namespace, object, &WriteOptions::default()).await.unwrap();
        }
        let seen = ingress_secrets(&registry, "n1", "default").await.unwrap();
        assert_eq!(seen.keys().collect::<Vec<_>>(), ["map", "shown", "unnamed", "users"]);
        assert_eq!(seen["shown"], Access::Whole);

        let mut full = Secret::default();
        full.metadata.annotations = Some([("applied".to_owned(), "all data".to_owned())].into());
        for (key, value) in
            [("ada", "{SHA}5en6G6MezRroT3XKqkdPOmY/BfQ="), ("auth", ""), ("ca.crt", ""), ("tls.key", "k")]
        {
            full.data.get_or_insert_default().insert(key.to_owned(), k8s_openapi::ByteString(value.into()));
        }
        for (name, key) in [("map", "ada"), ("unnamed", "ca.crt"), ("users", "auth")] {
            let part = seen[name].restrict(full.clone());
            assert_eq!(part.data.unwrap().keys().collect::<Vec<_>>(), [key]);
            assert_eq!(part.metadata.annotations, None);
        }

        for (node, namespace) in [("n2", "default"), ("n3", "default"), ("n1", "kube-system")] {
            assert!(ingress_secrets(&registry, node, namespace).await.unwrap().is_empty(), "{node} in {namespace}");
        }
        store.shutdown().await;
    }
}
