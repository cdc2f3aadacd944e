//! `phalanx expose`: creates a Service for the pods of a workload, a pod or another Service.

use clap::Args;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::text::{self, list_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::{Value, json};

use crate::discovery::{Resources, select_each};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial, override_with, place, pod_spec_path};
use crate::run::pairs;

/// Arguments of `phalanx expose`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx expose deploy/web --port 80 --target-port 8080
  phalanx expose pod/db --port 5432 --name db
  phalanx expose deploy/web --type NodePort      Expose the ports that its containers declare")]
pub struct ExposeArgs {
    /// The object, as TYPE NAME or TYPE/NAME
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Port of the Service [default: the ports of the containers]
    #[arg(long)]
    pub port: Option<u16>,

    /// Number or name of the container port [default: same as --port]
    #[arg(long, value_name = "PORT")]
    pub target_port: Option<String>,

    /// Protocol: TCP, UDP or SCTP
    #[arg(long)]
    pub protocol: Option<String>,

    /// Name of the Service [default: the object's name]
    #[arg(long)]
    pub name: Option<String>,

    /// Service type: ClusterIP, NodePort, LoadBalancer or ExternalName
    #[arg(long = "type", value_name = "TYPE")]
    pub kind: Option<String>,

    /// Cluster IP, or None for a headless Service
    #[arg(long, value_name = "ADDRESS")]
    pub cluster_ip: Option<String>,

    /// External IP address that routes to the Service
    #[arg(long, value_name = "ADDRESS")]
    pub external_ip: Option<String>,

    /// Session affinity: None or ClientIP
    #[arg(long, value_name = "AFFINITY")]
    pub session_affinity: Option<String>,

    /// Pod selector, as a=b,c=d [default: the object's selector]
    #[arg(long, value_name = "LABELS", value_delimiter = ',')]
    pub selector: Vec<String>,

    /// Labels of the Service, as a=b,c=d [default: the object's labels]
    #[arg(short = 'l', long, value_name = "LABELS", value_delimiter = ',')]
    pub labels: Vec<String>,

    #[command(flatten)]
    pub overrides: Option<crate::outcome::Overrides>,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long)]
    pub save_config: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs the command.
pub async fn run(args: ExposeArgs, global: &Global) -> Result<(), CliError> {
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let services = resources.resolve("services")?;
    let targets = args.files.targets(&args.what, &resources, &mut client, global)?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for found in select_each(&client, Some(&client.namespace), &targets, "", "", false).await? {
        let created = match found.and_then(|(_, object)| made(&object, &args, global)) {
            Ok(service) => args.trial.create(&client, services, service, "expose").await,
            Err(error) => Err(error),
        };
        match created {
            Ok(service) => outcomes.done(services, service, "exposed")?,
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

/// Builds the Service for an object from the flags.
fn made(object: &Value, args: &ExposeArgs, global: &Global) -> Result<Value, CliError> {
    let mut service = service(object, args)?;
    place(&mut service, global);
    if let Some(overrides) = &args.overrides {
        override_with(&mut service, overrides)?;
    }
    Ok(if args.save_config { three_way::with_last_applied(&service) } else { service })
}

fn service(object: &Value, args: &ExposeArgs) -> Result<Value, CliError> {
    let shown = format!("{} \"{}\"", text::str_at(object, "/kind"), text::name(object));
    let selector = match args.selector.is_empty() {
        false => pairs(&args.selector, "selector")?,
        true => selector(object).ok_or_else(|| {
            CliError::new(format!(
                "cannot expose {shown}: it has no equality-based pod selector; specify one with --selector"
            ))
        })?,
    };
    let target = args.target_port.as_ref().map(|port| port.parse::<u16>().map_or(json!(port), |port| json!(port)));
    let ports: Vec<Value> = match args.port {
        Some(port) => {
            let protocol = args.protocol.as_deref().unwrap_or("TCP");
            vec![json!({"port": port, "protocol": protocol, "targetPort": target.unwrap_or(json!(port))})]
        }
        None => of_containers(object, args, target.as_ref()),
    };
    if ports.is_empty() {
        return Err(CliError::new(format!("couldn't find a port for {shown}: specify one with --port")));
    }
    let labels =
        if args.labels.is_empty() { object["metadata"]["labels"].clone() } else { pairs(&args.labels, "label")? };
    let mut service = json!({
        "apiVersion": "v1", "kind": "Service",
        "metadata": {"name": args.name.as_deref().unwrap_or(text::name(object))},
        "spec": {"selector": selector, "ports": ports},
    });
    if !labels.is_null() {
        service["metadata"]["labels"] = labels;
    }
    for (field, value) in
        [("type", &args.kind), ("clusterIP", &args.cluster_ip), ("sessionAffinity", &args.session_affinity)]
    {
        if let Some(value) = value {
            service["spec"][field] = value.as_str().into();
        }
    }
    if let Some(address) = &args.external_ip {
        service["spec"]["externalIPs"] = json!([address]);
    }
    Ok(service)
}

/// Returns the object's pod selector, or a pod's own labels.
fn selector(object: &Value) -> Option<Value> {
    if object["kind"] == "Pod" {
        return Some(object["metadata"]["labels"].clone()).filter(Value::is_object);
    }
    let selector = &object["spec"]["selector"];
    if !list_at(selector, "/matchExpressions").is_empty() {
        return None;
    }
    let labels = if selector["matchLabels"].is_object() { &selector["matchLabels"] } else { selector };
    Some(labels.clone()).filter(|labels| labels.as_object().is_some_and(|labels| !labels.is_empty()))
}

/// Returns one port for each that the containers or the Service declare.
fn of_containers(object: &Value, args: &ExposeArgs, target: Option<&Value>) -> Vec<Value> {
    let mut ports: Vec<(Value, Value)> =
        list_at(object, "/spec/ports").iter().map(|port| (port["port"].clone(), port["protocol"].clone())).collect();
    if let Ok(path) = pod_spec_path(object) {
        let spec = path.iter().fold(object, |value, name| &value[*name]);
        for container in list_at(spec, "/containers") {
            let own = list_at(container, "/ports").iter();
            ports.extend(own.map(|port| (port["containerPort"].clone(), port["protocol"].clone())));
        }
    }
    let several = ports.len() > 1;
    let service_port = |(at, (port, protocol)): (usize, (Value, Value))| {
        let protocol = match (&args.protocol, protocol.as_str()) {
            (Some(protocol), _) => protocol.clone(),
            (None, protocol) => protocol.unwrap_or("TCP").to_owned(),
        };
        let mut made = json!({"port": port, "protocol": protocol, "targetPort": target.unwrap_or(&port)});
        if several {
            made["name"] = format!("port-{}", at + 1).into();
        }
        made
    };
    ports.into_iter().enumerate().map(service_port).collect()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn args(line: &str) -> ExposeArgs {
        match crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed").command {
            crate::tests::Command::Expose(args) => args,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn a_service_selects_what_the_object_selects() {
        let containers = json!([{"ports": [{"containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}]}]);
        let deployment = json!({"kind": "Deployment", "metadata": {"name": "web", "namespace": "ns", "labels": {"l": "1"}},
            "spec": {"selector": {"matchLabels": {"app": "web"}}, "template": {"spec": {"containers": containers}}}});
        let made = service(&deployment, &args("phalanx expose deploy/web --port 80 --target-port http")).expect("made");
        assert_eq!(made["spec"]["selector"], json!({"app": "web"}));
        assert_eq!(made["spec"]["ports"], json!([{"port": 80, "protocol": "TCP", "targetPort": "http"}]));
        assert_eq!(made["metadata"], json!({"name": "web", "labels": {"l": "1"}}));
        let all = service(&deployment, &args("phalanx expose deploy/web --type NodePort")).expect("made");
        assert_eq!(all["spec"]["ports"][1], json!({"name": "port-2", "port": 53, "protocol": "UDP", "targetPort": 53}));
        assert_eq!(all["spec"]["type"], "NodePort");
        let config = json!({"kind": "ConfigMap", "metadata": {"name": "c"}});
        assert!(service(&config, &args("phalanx expose cm/c --port 80")).is_err());
    }
}
