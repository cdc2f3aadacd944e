//! Builds the objects of `phalanx create KIND`, with the same kinds and flags as kubectl.

use clap::{Args, Subcommand};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, text};
use serde_json::{Value, json};

use super::data::{Data, Secret};
use super::ingress::ingress;
use super::rights::{Rules, Subjects, binding, role};
use crate::discovery::Resources;
use crate::run::pairs;

/// The image and command of a container.
#[derive(Args, Clone, Debug)]
pub struct Container {
    /// Container image
    #[arg(long)]
    pub image: Option<String>,

    /// The command and its arguments, after --
    #[arg(value_name = "COMMAND", last = true)]
    pub command: Vec<String>,
}

/// The kinds that can be created from flags. All others need a manifest.
#[derive(Subcommand, Clone, Debug)]
pub enum Made {
    /// Create a Namespace
    #[command(visible_alias = "ns")]
    Namespace {
        /// Name of the object
        name: String,
    },
    /// Create a ConfigMap from files or literal values
    #[command(visible_alias = "cm")]
    Configmap {
        /// Name of the object
        name: String,
        #[command(flatten)]
        data: Data,
    },
    /// Create a Secret
    Secret {
        #[command(subcommand)]
        secret: Secret,
    },
    /// Create a ServiceAccount
    #[command(visible_alias = "sa")]
    Serviceaccount {
        /// Name of the object
        name: String,
    },
    /// Request a token for a service account
    Token {
        /// Name of the service account
        name: String,
        /// Lifetime of the token, such as 1h
        #[arg(long, value_name = "DURATION", value_parser = text::span_s)]
        duration: Option<u64>,
        /// Audience of the token [default: the API server]
        #[arg(long, value_name = "NAME")]
        audience: Vec<String>,
        /// Kind of the object to bind the token to; the token is valid only while that object exists
        #[arg(long, value_name = "KIND", value_parser = ["Pod", "Secret", "Node"], requires = "bound_object_name")]
        bound_object_kind: Option<String>,
        /// Name of the bound object
        #[arg(long, value_name = "NAME", requires = "bound_object_kind")]
        bound_object_name: Option<String>,
        /// UID of the bound object
        #[arg(long, value_name = "UID", requires = "bound_object_kind")]
        bound_object_uid: Option<String>,
    },
    /// Create a Deployment
    #[command(visible_alias = "deploy")]
    Deployment {
        /// Name of the object
        name: String,
        /// Container images; one container is created for each
        #[arg(long, required = true, value_delimiter = ',')]
        image: Vec<String>,
        /// Number of replicas
        #[arg(short, long, default_value_t = 1)]
        replicas: u32,
        /// Port that the first container listens on
        #[arg(long)]
        port: Option<u16>,
        /// The command and its arguments, after --
        #[arg(value_name = "COMMAND", last = true)]
        command: Vec<String>,
    },
    /// Create a Job
    Job {
        /// Name of the object
        name: String,
        #[command(flatten)]
        container: Container,
        /// Create the Job from a CronJob's template
        #[arg(long, value_name = "cronjob/NAME", conflicts_with_all = ["image", "command"])]
        from: Option<String>,
    },
    /// Create a CronJob
    #[command(visible_alias = "cj")]
    Cronjob {
        /// Name of the object
        name: String,
        #[command(flatten)]
        container: Container,
        /// Schedule in cron format, such as '*/5 * * * *'
        #[arg(long)]
        schedule: String,
        /// Restart policy: Never or OnFailure
        #[arg(long, default_value = "OnFailure")]
        restart: String,
    },
    /// Create a Role
    Role {
        /// Name of the object
        name: String,
        #[command(flatten)]
        rules: Rules,
    },
    /// Create a ClusterRole
    Clusterrole {
        /// Name of the object
        name: String,
        #[command(flatten)]
        rules: Rules,
        /// Non-resource URLs to allow, such as /metrics
        #[arg(long = "non-resource-url", value_name = "PATH,...", value_delimiter = ',')]
        non_resource_url: Vec<String>,
        /// Aggregate the rules of the ClusterRoles with these labels, instead of listing rules
        #[arg(long, value_name = "LABELS", value_delimiter = ',', conflicts_with_all = ["verb", "resource", "non_resource_url"])]
        aggregation_rule: Vec<String>,
    },
    /// Create a RoleBinding
    Rolebinding {
        /// Name of the object
        name: String,
        /// Role to grant
        #[arg(long, value_name = "NAME", required_unless_present = "clusterrole", conflicts_with = "clusterrole")]
        role: Option<String>,
        /// ClusterRole to grant within the namespace
        #[arg(long, value_name = "NAME")]
        clusterrole: Option<String>,
        #[command(flatten)]
        subjects: Subjects,
    },
    /// Create a ClusterRoleBinding
    Clusterrolebinding {
        /// Name of the object
        name: String,
        /// ClusterRole to grant
        #[arg(long, value_name = "NAME")]
        clusterrole: String,
        #[command(flatten)]
        subjects: Subjects,
    },
    /// Create a ResourceQuota
    #[command(visible_alias = "resourcequota")]
    Quota {
        /// Name of the object
        name: String,
        /// Hard limits, such as cpu=4,pods=10
        #[arg(long, value_name = "NAME=QUANTITY,...", value_delimiter = ',')]
        hard: Vec<String>,
        /// Count only objects that match all of these scopes, such as BestEffort
        #[arg(long, value_name = "SCOPE,...", value_delimiter = ',')]
        scopes: Vec<String>,
    },
    /// Create a PodDisruptionBudget
    #[command(visible_alias = "pdb")]
    Poddisruptionbudget {
        /// Name of the object
        name: String,
        /// Label selector of the pods, as a=b,c=d
        #[arg(long, value_name = "LABELS", value_delimiter = ',', required = true)]
        selector: Vec<String>,
        /// Minimum number or percentage of pods that must stay available
        #[arg(
            long,
            value_name = "N|%",
            required_unless_present = "max_unavailable",
            conflicts_with = "max_unavailable"
        )]
        min_available: Option<String>,
        /// Maximum number or percentage of pods that may be unavailable
        #[arg(long, value_name = "N|%")]
        max_unavailable: Option<String>,
    },
    /// Create a PriorityClass
    #[command(visible_alias = "pc")]
    Priorityclass {
        /// Name of the object
        name: String,
        /// Priority value; higher values are scheduled first
        #[arg(long, allow_negative_numbers = true, default_value_t = 0)]
        value: i32,
        /// Use this class for pods that specify none
        #[arg(long)]
        global_default: bool,
        /// Description of the class
        #[arg(long, default_value = "", hide_default_value = true)]
        description: String,
        /// Preemption policy: PreemptLowerPriority or Never
        #[arg(long, default_value = "PreemptLowerPriority")]
        preemption_policy: String,
    },
    /// Create a Service that selects pods with the label app=NAME
    #[command(visible_alias = "svc")]
    Service {
        /// Type of the Service
        #[arg(value_parser = ["clusterip", "nodeport", "loadbalancer", "externalname"])]
        kind: String,
        /// Name of the object
        name: String,
        /// Port mapping; can be repeated
        #[arg(long, value_name = "PORT[:TARGET]", value_delimiter = ',')]
        tcp: Vec<String>,
        /// Cluster IP, or None for a headless Service
        #[arg(long)]
        clusterip: Option<String>,
        /// Port to open on each node
        #[arg(long)]
        node_port: Option<u16>,
        /// DNS name that an externalname Service points to
        #[arg(long)]
        external_name: Option<String>,
    },
    /// Create an Ingress
    #[command(visible_alias = "ing")]
    Ingress {
        /// Name of the object
        name: String,
        /// Routing rule, such as example.org/shop*=web:80,tls=SECRET; can be repeated
        #[arg(long, value_name = "HOST/PATH=SERVICE:PORT[,tls=SECRET]", required_unless_present = "default_backend")]
        rule: Vec<String>,
        /// Backend for requests that match no rule
        #[arg(long, value_name = "SERVICE:PORT")]
        default_backend: Option<String>,
        /// Ingress class
        #[arg(long)]
        class: Option<String>,
        /// Annotation, as a=b; can be repeated
        #[arg(long, value_name = "NAME=VALUE")]
        annotation: Vec<String>,
    },
}

impl Made {
    /// For `create token`, returns the service account's name and the spec of the TokenRequest.
    pub fn token(&self) -> Option<(&str, Value)> {
        let Self::Token { name, duration, audience, bound_object_kind, bound_object_name, bound_object_uid } = self
        else {
            return None;
        };
        let mut spec = json!({"audiences": audience});
        if let Some(seconds) = duration {
            spec["expirationSeconds"] = (*seconds).into();
        }
        if let Some(kind) = bound_object_kind {
            spec["boundObjectRef"] = json!({"apiVersion": "v1", "kind": kind, "name": bound_object_name});
            if let Some(uid) = bound_object_uid {
                spec["boundObjectRef"]["uid"] = uid.as_str().into();
            }
        }
        Some((name.as_str(), spec))
    }

    /// Builds the object, without a namespace.
    pub async fn object(&self, client: &ApiClient, resources: &Resources) -> Result<Value, CliError> {
        Ok(match self {
            Self::Namespace { name } => plain("v1", "Namespace", name),
            Self::Serviceaccount { name } => plain("v1", "ServiceAccount", name),
            Self::Configmap { name, data } => data.config_map(name)?,
            Self::Secret { secret } => secret.object()?,
            Self::Token { .. } => return Err(CliError::new("a token is not an object")),
            Self::Job { name, from: Some(from), .. } => job_of(client, resources, name, from).await?,
            Self::Job { name, container, .. } => {
                with_spec(plain("batch/v1", "Job", name), json!({"template": container.template(name, "Never")?}))
            }
            Self::Cronjob { name, container, schedule, restart } => {
                let job = json!({"metadata": {"name": name}, "spec": {"template": container.template(name, restart)?}});
                with_spec(plain("batch/v1", "CronJob", name), json!({"schedule": schedule, "jobTemplate": job}))
            }
            Self::Role { name, rules } => role("Role", name, rules.rules(resources)?)?,
            Self::Clusterrole { name, aggregation_rule, .. } if !aggregation_rule.is_empty() => {
                let mut made = plain("rbac.authorization.k8s.io/v1", "ClusterRole", name);
                let labels = pairs(aggregation_rule, "label")?;
                made["aggregationRule"] = json!({"clusterRoleSelectors": [{"matchLabels": labels}]});
                made
            }
            Self::Clusterrole { name, rules, non_resource_url, .. } => {
                let mut all = rules.rules(resources)?;
                if !non_resource_url.is_empty() {
                    all.push(json!({"nonResourceURLs": non_resource_url, "verbs": rules.verb}));
                }
                role("ClusterRole", name, all)?
            }
            Self::Rolebinding { name, role, clusterrole, subjects } => {
                let given = match clusterrole {
                    Some(given) => ("ClusterRole", given.as_str()),
                    None => ("Role", role.as_deref().unwrap_or_default()),
                };
                binding("RoleBinding", name, given, subjects)?
            }
            Self::Clusterrolebinding { name, clusterrole, subjects } => {
                binding("ClusterRoleBinding", name, ("ClusterRole", clusterrole), subjects)?
            }
            Self::Quota { name, hard, scopes } => {
                let mut spec = json!({"hard": pairs(hard, "quota")?});
                if !scopes.is_empty() {
                    spec["scopes"] = json!(scopes);
                }
                with_spec(plain("v1", "ResourceQuota", name), spec)
            }
            Self::Poddisruptionbudget { name, selector, min_available, max_unavailable } => {
                let mut spec = json!({"selector": {"matchLabels": pairs(selector, "selector")?}});
                for (field, value) in [("minAvailable", min_available), ("maxUnavailable", max_unavailable)] {
                    if let Some(value) = value {
                        spec[field] = number_or_text(value);
                    }
                }
                with_spec(plain("policy/v1", "PodDisruptionBudget", name), spec)
            }
            Self::Priorityclass { name, value, global_default, description, preemption_policy } => {
                let mut class = plain("scheduling.k8s.io/v1", "PriorityClass", name);
                class["value"] = (*value).into();
                class["globalDefault"] = (*global_default).into();
                class["description"] = description.as_str().into();
                class["preemptionPolicy"] = preemption_policy.as_str().into();
                class
            }
            Self::Deployment { name, image, replicas, port, command } => {
                deployment(name, image, *replicas, *port, command)?
            }
            Self::Service { kind, name, tcp, clusterip, node_port, external_name } => {
                let mut spec = service(kind, name, tcp, external_name.as_deref())?;
                if let Some(address) = clusterip {
                    spec["clusterIP"] = address.as_str().into();
                }
                if let (Some(port), Some(first)) = (node_port, spec.pointer_mut("/ports/0")) {
                    first["nodePort"] = (*port).into();
                }
                let mut made = with_spec(plain("v1", "Service", name), spec);
                made["metadata"]["labels"] = json!({"app": name});
                made
            }
            Self::Ingress { name, rule, default_backend, class, annotation } => {
                let spec = ingress(rule, default_backend.as_deref())?;
                let mut made = with_spec(plain("networking.k8s.io/v1", "Ingress", name), spec);
                if let Some(class) = class {
                    made["spec"]["ingressClassName"] = class.as_str().into();
                }
                if !annotation.is_empty() {
                    made["metadata"]["annotations"] = pairs(annotation, "annotation")?;
                }
                made
            }
        })
    }
}

fn plain(api_version: &str, kind: &str, name: &str) -> Value {
    json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": name}})
}

fn with_spec(mut object: Value, spec: Value) -> Value {
    object["spec"] = spec;
    object
}

fn number_or_text(text: &str) -> Value {
    text.parse::<i64>().map_or_else(|_| text.into(), Value::from)
}

impl Container {
    fn template(&self, name: &str, restart: &str) -> Result<Value, CliError> {
        let image = self.image.as_ref().ok_or_else(|| CliError::new("--image is required"))?;
        let mut container = json!({"name": name, "image": image});
        if !self.command.is_empty() {
            container["command"] = json!(self.command);
        }
        Ok(json!({"spec": {"containers": [container], "restartPolicy": restart}}))
    }
}

/// Builds a Job from a CronJob's template.
async fn job_of(client: &ApiClient, resources: &Resources, name: &str, from: &str) -> Result<Value, CliError> {
    let cron_name = match from.split_once('/') {
        Some((kind, cron_name)) if resources.resolve(kind)?.kind == "CronJob" => cron_name,
        _ => return Err(CliError::new(format!("--from {from}: expected cronjob/NAME"))),
    };
    let cron_job = client.get(&resources.resolve("cronjobs")?.path(&client.namespace, cron_name)).await?;
    Ok(phalanx_operations::job::of_cron_job(&cron_job, name))
}

fn deployment(
    name: &str,
    images: &[String],
    replicas: u32,
    port: Option<u16>,
    command: &[String],
) -> Result<Value, CliError> {
    if images.len() > 1 && !command.is_empty() {
        return Err(CliError::new("cannot specify multiple --image options and command"));
    }
    let mut containers: Vec<Value> = Vec::new();
    for image in images {
        // The name for `registry:5000/a/web:1@sha256:...` is `web`.
        let last = image.rsplit('/').next().unwrap_or_default();
        let base = last.split(['@', ':']).next().unwrap_or_default().replace(['_', '.'], "-").to_lowercase();
        let taken = containers.iter().any(|other| other["name"] == base.as_str());
        let own = if taken { format!("{base}-{}", containers.len()) } else { base };
        containers.push(json!({"name": own, "image": image}));
    }
    if let Some(first) = containers.first_mut() {
        if let Some(port) = port {
            first["ports"] = json!([{"containerPort": port}]);
        }
        if !command.is_empty() {
            first["command"] = json!(command);
        }
    }
    let labels = json!({"app": name});
    let mut made = plain("apps/v1", "Deployment", name);
    made["metadata"]["labels"] = labels.clone();
    Ok(with_spec(
        made,
        json!({
            "replicas": replicas, "selector": {"matchLabels": labels},
            "template": {"metadata": {"labels": labels}, "spec": {"containers": containers}},
        }),
    ))
}

fn service(kind: &str, name: &str, tcp: &[String], external_name: Option<&str>) -> Result<Value, CliError> {
    let mut ports = Vec::new();
    for text in tcp {
        let (port, target) = text.split_once(':').unwrap_or((text, text));
        let number: u16 = port.parse().map_err(|_| {
            CliError::new(format!("invalid --tcp {text}: expected PORT or PORT:TARGET, such as 80:8080"))
        })?;
        let shown = text.replace(':', "-");
        ports.push(json!({"name": shown, "port": number, "protocol": "TCP", "targetPort": number_or_text(target)}));
    }
    let kind = match kind {
        "nodeport" => "NodePort",
        "loadbalancer" => "LoadBalancer",
        "externalname" => "ExternalName",
        _ => "ClusterIP",
    };
    let mut spec = json!({"type": kind, "selector": {"app": name}});
    match (kind, external_name) {
        ("ExternalName", Some(target)) => spec["externalName"] = target.into(),
        ("ExternalName", None) => return Err(CliError::new("--external-name is required")),
        _ if ports.is_empty() => return Err(CliError::new("at least one port must be specified: --tcp 80:8080")),
        _ => {}
    }
    if !ports.is_empty() {
        spec["ports"] = ports.into();
    }
    Ok(spec)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(words: &[&str]) -> Vec<String> {
        words.iter().map(|word| (*word).to_owned()).collect()
    }

    #[test]
    fn containers_are_named_after_their_images() {
        let images = texts(&["registry:5000/a/web:1", "web@sha256:0", "my_db"]);
        let made = deployment("d", &images, 2, Some(80), &[]).expect("made");
        let containers = &made["spec"]["template"]["spec"]["containers"];
        let names: Vec<&str> = (0..3usize).filter_map(|at| containers[at]["name"].as_str()).collect();
        assert_eq!(names, ["web", "web-1", "my-db"]);
        assert_eq!(containers[0]["ports"], json!([{"containerPort": 80}]));
        assert!(deployment("d", &images, 1, None, &texts(&["sh"])).is_err());
    }

    #[test]
    fn a_token_may_be_bound_to_an_object() {
        use clap::Parser;
        let line = "phalanx create token robot --duration 1h --bound-object-kind Pod --bound-object-name p";
        let crate::tests::Command::Create(args) =
            crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command
        else {
            panic!("create");
        };
        let bound = json!({"apiVersion": "v1", "kind": "Pod", "name": "p"});
        let spec = json!({"audiences": [], "expirationSeconds": 3600, "boundObjectRef": bound});
        assert_eq!(args.made.as_ref().and_then(Made::token), Some(("robot", spec)));
    }

    #[test]
    fn services_have_ports_or_a_name() {
        let spec = service("nodeport", "web", &texts(&["80:http"]), None).expect("made");
        assert_eq!(spec["ports"], json!([{"name": "80-http", "port": 80, "protocol": "TCP", "targetPort": "http"}]));
        assert!(service("clusterip", "web", &[], None).is_err());
        assert!(service("clusterip", "web", &texts(&["http"]), None).is_err());
        assert!(service("externalname", "web", &[], None).is_err());
    }
}
