//! `phalanx autoscale`: creates a HorizontalPodAutoscaler for a workload.

use clap::Args;
use phalanx_api::patch::three_way;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::{CliError, Global, text};
use serde_json::{Value, json};

use crate::discovery::{Resource, Resources, select_each};
use crate::manifest::Filename;
use crate::outcome::{Outcomes, Trial, place};

/// Arguments of `phalanx autoscale`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx autoscale deploy/web --min 2 --max 10 --cpu 80%
  phalanx autoscale deploy/web --max 5 --memory 500Mi")]
pub struct AutoscaleArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// Minimum number of replicas [default: 1]
    #[arg(long, value_name = "N")]
    pub min: Option<u32>,

    /// Maximum number of replicas
    #[arg(long, value_name = "N")]
    pub max: u32,

    /// Target CPU usage: a percentage of the request, such as 80%, or a quantity, such as 500m
    #[arg(long, value_name = "TARGET")]
    pub cpu: Option<String>,

    /// Target CPU usage in percent; same as --cpu N%
    #[arg(long, value_name = "PERCENT", conflicts_with = "cpu")]
    pub cpu_percent: Option<u32>,

    /// Target memory usage: a percentage of the request, or a quantity
    #[arg(long, value_name = "TARGET")]
    pub memory: Option<String>,

    /// Name of the autoscaler [default: the workload's name]
    #[arg(long)]
    pub name: Option<String>,

    /// Save the configuration in the object's annotation, for later use with `apply`
    #[arg(long)]
    pub save_config: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs the command.
pub async fn run(args: AutoscaleArgs, global: &Global) -> Result<(), CliError> {
    if args.max < 1 || args.min.is_some_and(|min| min > args.max) {
        return Err(CliError::new("--max must be at least 1, and not less than --min"));
    }
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let autoscalers = resources.of_manifest("autoscaling/v2", "HorizontalPodAutoscaler");
    let autoscalers = autoscalers.ok_or_else(|| CliError::new("the server does not support autoscaling/v2"))?;
    let targets = args.files.targets(&args.what, &resources, &mut client, global)?;
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for found in select_each(&client, Some(&client.namespace), &targets, "", "", false).await? {
        let created = match found.and_then(|(resource, object)| autoscaler(&resource, &object, &args)) {
            Ok(mut made) => {
                place(&mut made, global);
                if args.save_config {
                    made = three_way::with_last_applied(&made);
                }
                args.trial.create(&client, autoscalers, made, "autoscale").await
            }
            Err(error) => Err(error),
        };
        match created {
            Ok(made) => outcomes.done(autoscalers, made, "autoscaled")?,
            Err(error) => outcomes.failed(error)?,
        }
    }
    outcomes.end()
}

fn autoscaler(resource: &Resource, object: &Value, args: &AutoscaleArgs) -> Result<Value, CliError> {
    if !resource.subresources.iter().any(|part| part == "scale") {
        return Err(CliError::new(format!("cannot autoscale a {}: it has no replicas", resource.singular_group())));
    }
    let cpu = args.cpu.clone().or(args.cpu_percent.map(|percent| format!("{percent}%")));
    let mut metrics = Vec::new();
    for (name, target) in [("cpu", cpu.as_deref()), ("memory", args.memory.as_deref())] {
        if let Some(target) = target {
            metrics.push(json!({"type": "Resource", "resource": {"name": name, "target": aim(name, target)?}}));
        }
    }
    let mut spec = json!({
        "scaleTargetRef": {"apiVersion": resource.api_version(), "kind": resource.kind, "name": text::name(object)},
        "maxReplicas": args.max,
    });
    if let Some(min) = args.min {
        spec["minReplicas"] = min.into();
    }
    // Without metrics, the server applies its default.
    if !metrics.is_empty() {
        spec["metrics"] = metrics.into();
    }
    let name = args.name.as_deref().unwrap_or(text::name(object));
    Ok(json!({
        "apiVersion": "autoscaling/v2", "kind": "HorizontalPodAutoscaler",
        "metadata": {"name": name}, "spec": spec,
    }))
}

fn aim(name: &str, target: &str) -> Result<Value, CliError> {
    match target.strip_suffix('%').map(str::parse::<u32>) {
        Some(Ok(percent)) if percent > 0 => Ok(json!({"type": "Utilization", "averageUtilization": percent})),
        None if phalanx_api::quantity::Quantity::parse(target).is_ok() => {
            Ok(json!({"type": "AverageValue", "averageValue": target}))
        }
        _ => {
            Err(CliError::new(format!("invalid --{name}: {target}: expected a percentage such as 80%, or a quantity")))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_target_is_a_percentage_or_a_quantity() {
        assert_eq!(aim("cpu", "80%").expect("a share")["averageUtilization"], 80);
        assert_eq!(aim("memory", "500Mi").expect("a quantity")["averageValue"], "500Mi");
        for target in ["0%", "x%", "many"] {
            assert!(aim("cpu", target).is_err(), "{target}");
        }
    }
}
