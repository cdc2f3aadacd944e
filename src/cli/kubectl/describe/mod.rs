//! `phalanx describe`: shows the details of objects, including their events.
//!
//! Pods, nodes, Deployments, ConfigMaps and Secrets have dedicated renderers, `kinds` covers other common kinds, and
//! the rest is shown field by field. The renderers do no I/O.

mod kinds;
mod node;
mod page;
mod pod;
mod related;
mod workload;

use clap::Args;
use jiff::Timestamp;
use phalanx_api::kinds::in_group;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{complain, print, warn};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{self, query};
use phalanx_cli_base::{CliError, Global};
pub use pod::pod_template;
use serde_json::Value;

use self::related::{Related, Relation};
use crate::discovery::{Resource, Resources, selector, with_type};
use crate::manifest::Filename;

/// Arguments of `phalanx describe`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx describe pod web-1
  phalanx describe node n1
  phalanx describe deploy -l app=web")]
pub struct DescribeArgs {
    /// The objects, as TYPE [NAME...] or TYPE/NAME...; a single name may be a prefix
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// List objects across all namespaces
    #[arg(short = 'A', long)]
    pub all_namespaces: bool,

    /// Select objects by label, such as app=web
    #[arg(short = 'l', long, value_name = "LABELS", default_value = "", hide_default_value = true)]
    pub selector: String,

    /// Do not show events
    #[arg(long)]
    pub no_events: bool,

    /// Show events; --show-events=false is the same as --no-events
    #[arg(long, default_value_t = true, action = clap::ArgAction::Set, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub show_events: bool,
}

/// Runs the command.
pub async fn run(args: DescribeArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Querying the server");
    let mut client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let targets = args.files.live_targets(&args.what, &resources, &mut client, global).await?;
    let wanted = selector(&args.selector)?;
    let mut pages = Vec::new();
    let mut failed = false;
    for target in &targets {
        let resource = &target.resource;
        let mut objects = Vec::new();
        if target.names.is_empty() {
            let namespace = (!args.all_namespaces).then_some(client.namespace.as_str());
            let path = format!("{}{}", resource.list_path(namespace), query(&[("labelSelector", &args.selector)]));
            let list = client.get(&path).await?;
            objects.extend(text::list_at(&list, "/items").iter().map(|o| with_type(o.clone(), resource)));
        }
        for name in &target.names {
            match client.get(&resource.path(&client.namespace, name)).await {
                Ok(object) => objects.push(object),
                Err(error) if error.is_not_found() && args.what.len() == 2 => {
                    let list = client.get(&resource.list_path(Some(&client.namespace))).await?;
                    let alike = text::list_at(&list, "/items").iter().filter(|o| text::name(o).starts_with(name));
                    objects.extend(alike.map(|o| with_type(o.clone(), resource)));
                    if objects.is_empty() {
                        return Err(error);
                    }
                }
                Err(error @ CliError::Server { .. }) => {
                    progress.suspend(|| complain(&error));
                    failed = true;
                }
                Err(error) => return Err(error),
            }
        }
        objects.retain(|object| wanted.matches(object["metadata"]["labels"].as_object()));
        let mut related = Related::new(&client, &resource.kind, objects.len());
        for object in objects {
            pages.push(one(&client, &mut related, resource, &object, args.show_events && !args.no_events).await?);
        }
    }
    drop(progress);
    if pages.is_empty() && !failed {
        warn("No resources found");
    }
    print(&text::harmless(&pages.join("\n\n")))?;
    if failed { Err(CliError::Reported) } else { Ok(()) }
}

async fn one(
    client: &ApiClient,
    related: &mut Related<'_>,
    resource: &Resource,
    object: &Value,
    with_events: bool,
) -> Result<String, CliError> {
    let now = Timestamp::now();
    let kind = in_group(&resource.kind, &resource.group);
    let mut others = Vec::new();
    for relation in Relation::all_of(&kind) {
        others.push(related.of(object, *relation).await?);
    }

    let mut page = match kind.as_str() {
        "Pod" => pod::page(object),
        "Node" => {
            let fields = format!("spec.nodeName={}", text::name(object));
            let pods = client.get(&format!("/api/v1/pods{}", query(&[("fieldSelector", &fields)]))).await?;
            let lease =
                format!("/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases/{}", text::name(object));
            let lease = client.find(&lease).await?;
            node::page(object, text::list_at(&pods, "/items"), lease.as_ref(), now)
        }
        "Deployment.apps" => workload::deployment(object, others.first().map_or(&[], Vec::as_slice)),
        "ConfigMap" => page::config_map(object),
        "Secret" => page::secret(object),
        _ => kinds::page(&kind, object, &others, now).unwrap_or_else(|| page::generic(object)),
    };
    if with_events && resource.kind != "Event" {
        page.push_str(&page::events(&related.events(object).await?, now));
    }
    Ok(page)
}
