//! Updates references between objects after an object's name or namespace changes.
//!
//! This runs at the end of each kustomization, on its own objects only, so two prefixed copies of one base stay
//! separate. The reference fields follow Kustomize's `nameReference` table.

use phalanx_api::Kinds;
use phalanx_api::kinds::parse_group_version;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::str_at;
use serde_json::Value;

use super::fields::visit;
use super::item::{Id, Item};

const RBAC: &str = "rbac.authorization.k8s.io";
const NETWORK: &str = "networking.k8s.io";
const STORAGE: &str = "storage.k8s.io";

/// Reference fields of a pod spec, with the group and kind that they refer to.
const OF_PODS: [(&str, &str, &str); 19] = [
    ("volumes/configMap/name", "", "ConfigMap"),
    ("volumes/projected/sources/configMap/name", "", "ConfigMap"),
    ("containers/env/valueFrom/configMapKeyRef/name", "", "ConfigMap"),
    ("initContainers/env/valueFrom/configMapKeyRef/name", "", "ConfigMap"),
    ("containers/envFrom/configMapRef/name", "", "ConfigMap"),
    ("initContainers/envFrom/configMapRef/name", "", "ConfigMap"),
    ("volumes/secret/secretName", "", "Secret"),
    ("volumes/projected/sources/secret/name", "", "Secret"),
    ("containers/env/valueFrom/secretKeyRef/name", "", "Secret"),
    ("initContainers/env/valueFrom/secretKeyRef/name", "", "Secret"),
    ("containers/envFrom/secretRef/name", "", "Secret"),
    ("initContainers/envFrom/secretRef/name", "", "Secret"),
    ("imagePullSecrets/name", "", "Secret"),
    ("volumes/persistentVolumeClaim/claimName", "", "PersistentVolumeClaim"),
    ("serviceAccountName", "", "ServiceAccount"),
    ("serviceAccount", "", "ServiceAccount"),
    ("priorityClassName", "scheduling.k8s.io", "PriorityClass"),
    ("runtimeClassName", "node.k8s.io", "RuntimeClass"),
    ("volumes/ephemeral/volumeClaimTemplate/spec/storageClassName", STORAGE, "StorageClass"),
];

/// Reference fields of other kinds: group, kind, field, and the group and kind referred to.
const OF_OTHERS: [(&str, &str, &str, &str, &str); 15] = [
    ("apps", "StatefulSet", "spec/serviceName", "", "Service"),
    ("apps", "StatefulSet", "spec/volumeClaimTemplates/spec/storageClassName", STORAGE, "StorageClass"),
    (NETWORK, "Ingress", "spec/tls/secretName", "", "Secret"),
    (NETWORK, "Ingress", "spec/rules/http/paths/backend/service/name", "", "Service"),
    (NETWORK, "Ingress", "spec/defaultBackend/service/name", "", "Service"),
    (NETWORK, "Ingress", "spec/ingressClassName", NETWORK, "IngressClass"),
    ("gateway.networking.k8s.io", "HTTPRoute", "spec/rules/backendRefs/name", "", "Service"),
    ("", "ServiceAccount", "imagePullSecrets/name", "", "Secret"),
    ("", "ServiceAccount", "secrets/name", "", "Secret"),
    ("", "PersistentVolumeClaim", "spec/volumeName", "", "PersistentVolume"),
    ("", "PersistentVolumeClaim", "spec/storageClassName", STORAGE, "StorageClass"),
    ("", "PersistentVolume", "spec/storageClassName", STORAGE, "StorageClass"),
    ("", "PersistentVolume", "spec/azureFile/secretName", "", "Secret"),
    (STORAGE, "StorageClass", "parameters/secretName", "", "Secret"),
    (STORAGE, "StorageClass", "parameters/adminSecretName", "", "Secret"),
];

/// Maps with the name and the namespace of a Service.
const SERVICES: [(&str, &str, &str); 4] = [
    ("apiregistration.k8s.io", "APIService", "spec/service"),
    ("apiextensions.k8s.io", "CustomResourceDefinition", "spec/conversion/webhook/clientConfig/service"),
    ("admissionregistration.k8s.io", "ValidatingWebhookConfiguration", "webhooks/clientConfig/service"),
    ("admissionregistration.k8s.io", "MutatingWebhookConfiguration", "webhooks/clientConfig/service"),
];

/// Ingress annotations that hold references.
const ANNOTATIONS: [(&str, &str); 4] = [
    ("ingress.kubernetes.io/auth-secret", "Secret"),
    ("nginx.ingress.kubernetes.io/auth-secret", "Secret"),
    ("nginx.ingress.kubernetes.io/auth-tls-secret", "Secret"),
    ("nginx.ingress.kubernetes.io/fastcgi-params-configmap", "ConfigMap"),
];

/// The resources whose `resourceNames` in roles are updated.
const OF_ROLES: [(&str, &str); 3] =
    [("configmaps", "ConfigMap"), ("secrets", "Secret"), ("persistentvolumes", "PersistentVolume")];

/// Returns the path of a kind's pod spec.
fn pods_of(group: &str, kind: &str) -> Option<&'static str> {
    match (group, kind) {
        ("", "Pod") => Some("spec"),
        ("", "PodTemplate") => Some("template/spec"),
        ("", "ReplicationController")
        | ("apps", "Deployment" | "ReplicaSet" | "DaemonSet" | "StatefulSet")
        | ("batch", "Job") => Some("spec/template/spec"),
        ("batch", "CronJob") => Some("spec/jobTemplate/spec/template/spec"),
        _ => None,
    }
}

/// An object that can be referred to.
struct Known {
    group: String,
    kind: String,
    is_namespaced: bool,
    referred: Id,
    past: Vec<Id>,
    now: Id,
}

/// Updates each reference to its object's current name.
///
/// # Errors
/// An old name is ambiguous.
pub fn settle(items: &mut [Item], kinds: &Kinds) -> Result<(), CliError> {
    if items.iter().all(|item| item.past.is_empty()) {
        return Ok(());
    }
    let known: Vec<Known> = items
        .iter()
        .map(|item| Known {
            group: item.group().to_owned(),
            kind: item.kind().to_owned(),
            is_namespaced: item.is_namespaced(kinds),
            referred: item.referred.clone(),
            past: item.past.clone(),
            now: item.id(),
        })
        .collect();
    for (item, own) in items.iter_mut().zip(&known) {
        let mut names = Names { known: &known, referrer: own, problem: None };
        names.follow(&mut item.object);
        if let Some(problem) = names.problem {
            return Err(CliError::new(format!("{}: {} {problem}", item.place, item.shown())));
        }
        item.referred = own.now.clone();
    }
    Ok(())
}

struct Names<'a> {
    known: &'a [Known],
    referrer: &'a Known,
    problem: Option<String>,
}

impl<'a> Names<'a> {
    fn follow(&mut self, object: &mut Value) {
        let referrer = self.referrer;
        let (group, kind) = (referrer.group.as_str(), referrer.kind.as_str());
        if let Some(pods) = pods_of(group, kind) {
            visit(object, pods, &mut |spec| {
                for (path, group, kind) in OF_PODS {
                    visit(spec, path, &mut |name| self.name(name, group, kind));
                }
            });
        }
        for (_, _, path, group, kind) in OF_OTHERS.iter().filter(|(g, k, ..)| (*g, *k) == (group, kind)) {
            visit(object, path, &mut |name| self.name(name, group, kind));
        }
        for (_, _, path) in SERVICES.iter().filter(|(g, k, _)| (*g, *k) == (group, kind)) {
            visit(object, path, &mut |service| self.name_and_namespace(service, "Service"));
        }
        match (group, kind) {
            (NETWORK, "Ingress") => visit(object, "metadata/annotations", &mut |annotations| {
                for (annotation, kind) in ANNOTATIONS {
                    if let Some(name) = annotations.get_mut(annotation) {
                        self.name(name, "", kind);
                    }
                }
            }),
            ("autoscaling", "HorizontalPodAutoscaler") => visit(object, "spec/scaleTargetRef", &mut |target| {
                let group = parse_group_version(str_at(target, "/apiVersion")).0.to_owned();
                self.name_of_kind(target, &group);
            }),
            (RBAC, "RoleBinding" | "ClusterRoleBinding") => {
                visit(object, "roleRef", &mut |role| self.name_of_kind(role, RBAC));
                visit(object, "subjects", &mut |subjects| {
                    for subject in subjects.as_array_mut().into_iter().flatten() {
                        if subject["kind"] == "ServiceAccount" {
                            self.name_and_namespace(subject, "ServiceAccount");
                        }
                    }
                });
            }
            (RBAC, "Role" | "ClusterRole") => visit(object, "rules", &mut |rules| {
                for rule in rules.as_array_mut().into_iter().flatten() {
                    let resources = rule["resources"].clone();
                    let has =
                        |resource: &str| resources.as_array().is_some_and(|all| all.iter().any(|r| r == resource));
                    for (_, kind) in OF_ROLES.iter().filter(|(resource, _)| has(resource)) {
                        visit(rule, "resourceNames", &mut |names| {
                            names.as_array_mut().into_iter().flatten().for_each(|name| self.name(name, "", kind));
                        });
                    }
                }
            }),
            _ => {}
        }
    }

    /// Updates a plain name, which refers to the same namespace or to a cluster-scoped object.
    fn name(&mut self, name: &mut Value, group: &str, kind: &str) {
        let Value::String(name) = name else { return };
        let referrer = self.referrer;
        let reaches = |known: &Known| {
            !known.is_namespaced
                || !referrer.is_namespaced
                || known.now.whole_namespace() == referrer.now.whole_namespace()
        };
        if let Some(now) = self.find(group, kind, name, reaches) {
            name.clone_from(&now.name);
        }
    }

    /// A map with `kind` and `name`.
    fn name_of_kind(&mut self, reference: &mut Value, group: &str) {
        let kind = str_at(reference, "/kind").to_owned();
        if let Some(name) = reference.get_mut("name") {
            self.name(name, group, &kind);
        }
    }

    /// A map with the name and the namespace of something in the core group.
    fn name_and_namespace(&mut self, reference: &mut Value, kind: &str) {
        let (name, within) = (str_at(reference, "/name").to_owned(), str_at(reference, "/namespace").to_owned());
        let reaches = |known: &Known| {
            let mut ids = known.past.iter().chain([&known.referred, &known.now]);
            within.is_empty() || ids.any(|id| id.whole_namespace() == within)
        };
        if let Some(now) = self.find("", kind, &name, reaches) {
            reference["name"] = now.name.as_str().into();
            if !now.namespace.is_empty() {
                reference["namespace"] = now.namespace.as_str().into();
            }
        }
    }

    /// Resolves a name: first by the name that references have used so far, then by the current name, then by past
    /// names.
    fn find(&mut self, group: &str, kind: &str, name: &str, reaches: impl Fn(&Known) -> bool) -> Option<&'a Id> {
        if name.is_empty() {
            return None;
        }
        let all = self.known;
        let ways: [fn(&Known, &str) -> bool; 3] = [
            |known, name| known.referred.name == name,
            |known, name| known.now.name == name,
            |known, name| known.past.iter().any(|id| id.name == name),
        ];
        let fits = |known: &&Known| known.group == group && known.kind == kind && reaches(known);
        for is_called in ways {
            let mut found = all.iter().filter(fits).filter(|known| is_called(known, name));
            let Some(first) = found.next() else { continue };
            if let Some(other) = found.find(|other| other.now.name != first.now.name) {
                self.problem = Some(format!(
                    "refers to the {kind} \"{name}\", which could be \"{}\" or \"{}\"; use one of these names",
                    first.now.name, other.now.name
                ));
                return None;
            }
            return Some(&first.now);
        }
        None
    }
}
