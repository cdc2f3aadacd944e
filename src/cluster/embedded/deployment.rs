//! A short builder for the Deployment of a task, and its Service.

use phalanx_api::meta::EXTRA_REPLICA;
use phalanx_runtime::task::REPORTS_READINESS;
use serde_json::{Value, json};

use super::apply::DEFAULT_NAMESPACE;

/// A Deployment that runs one of the program's tasks, for [`App::deployment`](super::App::deployment).
///
/// Its pods have the label `app: NAME`. For fields that this builder lacks, use
/// [`App::manifest`](super::App::manifest).
#[derive(Clone, Debug)]
#[must_use]
pub struct TaskDeployment {
    name: String,
    task: String,
    namespace: String,
    replicas: u32,
    args: Vec<String>,
    env: Vec<Value>,
    ports: Vec<u16>,
    /// The path of each mount, and its volume without a name.
    mounts: Vec<(String, Value)>,
    service_account: Option<String>,
    reports_readiness: bool,
    spreads: bool,
    host_network: bool,
    allows_extra_replica: bool,
}

impl TaskDeployment {
    /// Declares the Deployment `name` in the namespace `default`, with one replica of the task of the same name.
    pub fn new(name: impl Into<String>) -> Self {
        let name = name.into();
        Self {
            task: name.clone(),
            name,
            namespace: DEFAULT_NAMESPACE.into(),
            replicas: 1,
            args: Vec::new(),
            env: Vec::new(),
            ports: Vec::new(),
            mounts: Vec::new(),
            service_account: None,
            reports_readiness: false,
            spreads: false,
            host_network: false,
            allows_extra_replica: false,
        }
    }

    /// Sets the task, if its name differs from the Deployment's.
    pub fn task(mut self, task: impl Into<String>) -> Self {
        self.task = task.into();
        self
    }

    /// Sets the namespace, which must exist or be declared earlier.
    pub fn namespace(mut self, namespace: impl Into<String>) -> Self {
        self.namespace = namespace.into();
        self
    }

    /// Sets the number of pods. A later `kubectl scale` holds until the declaration changes.
    pub fn replicas(mut self, replicas: u32) -> Self {
        self.replicas = replicas;
        self
    }

    /// Lets a lone replica fail over at once, as several do: a second copy starts as soon as its node is silent.
    ///
    /// The first one may still be running, so use this only if two copies may work at the same time. Without it, a lone
    /// replica is replaced after 15 s of silence.
    pub fn extra_replica(mut self) -> Self {
        self.allows_extra_replica = true;
        self
    }

    /// Adds arguments, which the task reads with `TaskContext::args`.
    pub fn args(mut self, args: impl IntoIterator<Item = impl Into<String>>) -> Self {
        self.args.extend(args.into_iter().map(Into::into));
        self
    }

    /// Adds a variable, which the task reads with `TaskContext::env`.
    pub fn env(mut self, name: impl Into<String>, value: impl Into<String>) -> Self {
        let (name, value): (String, String) = (name.into(), value.into());
        self.env.push(json!({"name": name, "value": value}));
        self
    }

    /// Adds a TCP port on which the task listens, and exposes it through a Service with the Deployment's name.
    pub fn port(mut self, port: u16) -> Self {
        self.ports.push(port);
        self
    }

    /// Gives the pods their node's address, so that other machines can reach their ports. The task should listen on the
    /// unspecified address. A node then runs at most one of the pods, if they have a port.
    pub fn host_network(mut self) -> Self {
        self.host_network = true;
        self
    }

    /// Mounts the ConfigMap `name` at `path`.
    pub fn config_map(mut self, name: impl AsRef<str>, path: impl Into<String>) -> Self {
        self.mounts.push((path.into(), json!({"configMap": {"name": name.as_ref()}})));
        self
    }

    /// Mounts the Secret `name` at `path`.
    pub fn secret(mut self, name: impl AsRef<str>, path: impl Into<String>) -> Self {
        self.mounts.push((path.into(), json!({"secret": {"secretName": name.as_ref()}})));
        self
    }

    /// Sets the service account, whose permissions the task's API client has. It must exist or be declared.
    pub fn service_account(mut self, name: impl Into<String>) -> Self {
        self.service_account = Some(name.into());
        self
    }

    /// Keeps a pod from being Ready until its task calls `TaskContext::set_ready`.
    pub fn reports_readiness(mut self) -> Self {
        self.reports_readiness = true;
        self
    }

    /// Prefers nodes that run fewer of these pods. Pods still share a node if there is no other.
    pub fn spread(mut self) -> Self {
        self.spreads = true;
        self
    }

    /// Returns the Deployment and, if it has ports, the Service.
    pub(super) fn objects(&self) -> Vec<Value> {
        let labels = json!({"app": self.name});
        let metadata = json!({"name": self.name, "namespace": self.namespace, "labels": labels});
        let (mut volumes, mut mounts) = (Vec::new(), Vec::new());
        for (index, (path, volume)) in self.mounts.iter().enumerate() {
            let mut volume = volume.clone();
            volume["name"] = json!(format!("volume-{index}"));
            mounts.push(json!({"name": volume["name"], "mountPath": path, "readOnly": true}));
            volumes.push(volume);
        }
        let ports: Vec<Value> = self.ports.iter().map(|port| json!({"containerPort": port})).collect();
        let mut container = json!({"name": "task", "image": format!("task/{}", self.task), "args": self.args,
            "env": self.env, "ports": ports, "volumeMounts": mounts});
        if let Some(fields) = container.as_object_mut() {
            fields.retain(|_, value| !value.as_array().is_some_and(Vec::is_empty));
        }
        let mut pod =
            json!({"metadata": {"labels": labels}, "spec": {"runtimeClassName": "task", "containers": [container]}});
        if !volumes.is_empty() {
            pod["spec"]["volumes"] = json!(volumes);
        }
        if let Some(account) = &self.service_account {
            pod["spec"]["serviceAccountName"] = json!(account);
        }
        if self.reports_readiness {
            pod["metadata"]["annotations"][REPORTS_READINESS] = json!("true");
        }
        if self.spreads {
            pod["spec"]["topologySpreadConstraints"] = json!([{"maxSkew": 1, "topologyKey": "kubernetes.io/hostname",
                "whenUnsatisfiable": "ScheduleAnyway", "labelSelector": {"matchLabels": labels}}]);
        }
        let mut objects = vec![json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
            "spec": {"replicas": self.replicas, "selector": {"matchLabels": labels}, "template": pod}})];
        if self.host_network {
            objects[0]["spec"]["template"]["spec"]["hostNetwork"] = json!(true);
            // The old pod must give up its port first. `maxSurge: 0` would also prevent a failover to another node.
            objects[0]["spec"]["strategy"] = json!({"rollingUpdate": {"maxSurge": 1, "maxUnavailable": 1}});
        }
        if self.allows_extra_replica {
            objects[0]["metadata"]["annotations"][EXTRA_REPLICA] = json!("true");
        }
        if !self.ports.is_empty() {
            let port = |port: &u16| json!({"name": format!("tcp-{port}"), "port": port});
            let ports: Vec<Value> = self.ports.iter().map(port).collect();
            objects.push(json!({"apiVersion": "v1", "kind": "Service", "metadata": metadata,
                "spec": {"selector": labels, "ports": ports}}));
        }
        objects
    }
}
