//! The TLS certificates that a node may read: those of the Ingresses that it serves. A node gets a Secret if an Ingress
//! of this cluster's class references it, and keeps it only in memory.
//!
//! Part of the authorization in `session`.
use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, Secret};
use k8s_openapi::api::networking::v1::{Ingress, IngressClass};

use phalanx_api::Status;
use phalanx_network::ingress::routes::{class_of, is_ours, secrets_of};
use phalanx_network::ingress::{Clearance, INGRESS_LABEL};
use phalanx_objects::{ListOptions, Registry};

const TLS: &str = "kubernetes.io/tls";

/// The `kubernetes.io/tls` Secrets in a namespace that Ingresses of this cluster's class reference; empty for a node
/// that serves no Ingress. The node needs the clearance that the class requires.
pub(super) async fn certificates(registry: &Registry, node: &str, namespace: &str) -> Result<BTreeSet<String>, Status> {
    let serves = |node: &Node| {
        node.metadata.labels.as_ref().is_some_and(|of| of.get(INGRESS_LABEL).is_some_and(|on| on == "true"))
    };
    let mut found = BTreeSet::new();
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
                found.insert(name.to_owned());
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
    async fn only_a_node_that_serves_ingresses_has_their_certificates() {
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
        for object in [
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
        let seen = certificates(&registry, "n1", "default").await.unwrap();
        assert_eq!(seen, BTreeSet::from(["shown".to_owned()]));
        for (node, namespace) in [("n2", "default"), ("n3", "default"), ("n1", "kube-system")] {
            assert!(certificates(&registry, node, namespace).await.unwrap().is_empty(), "{node} in {namespace}");
        }
        store.shutdown().await;
    }
}
