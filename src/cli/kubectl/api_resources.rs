//! `phalanx api-resources`: lists the resource types that the server supports.

use clap::{Args, ValueEnum};
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::columns::align;
use phalanx_cli_base::error::print;
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text;
use phalanx_cli_base::{CliError, Global, Output};
use serde_json::json;

use crate::discovery::{Resource, Resources};

/// Arguments of `phalanx api-resources`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx api-resources --namespaced=false        List cluster-scoped resources
  phalanx api-resources --api-group apps
  phalanx api-resources --verbs list,delete -o name")]
pub struct ApiResourcesArgs {
    /// List only this API group; '' is the core group
    #[arg(long, value_name = "GROUP")]
    pub api_group: Option<String>,

    /// List only namespaced resources, or with =false only cluster-scoped ones
    #[arg(long, num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub namespaced: Option<bool>,

    /// List only resources that support all of these verbs, such as list,delete
    #[arg(long, value_name = "VERB,...", value_delimiter = ',')]
    pub verbs: Vec<String>,

    /// List only resources in all of these categories, such as all
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub categories: Vec<String>,

    /// Column to sort by [default: the API group]
    #[arg(long, value_name = "COLUMN")]
    pub sort_by: Option<SortBy>,

    /// Do not print headers
    #[arg(long)]
    pub no_headers: bool,
}

/// The column to sort by.
#[derive(ValueEnum, Clone, Copy, Debug, PartialEq, Eq)]
pub enum SortBy {
    /// The plural name.
    Name,
    /// The kind.
    Kind,
}

impl ApiResourcesArgs {
    fn wants(&self, resource: &Resource) -> bool {
        self.api_group.as_ref().is_none_or(|group| *group == resource.group)
            && self.namespaced.is_none_or(|namespaced| namespaced == resource.namespaced)
            && self.verbs.iter().all(|verb| resource.can(verb))
            && self.categories.iter().all(|category| resource.categories.contains(category))
    }

    /// Filters and sorts the resources.
    fn chosen(&self, mut resources: Vec<Resource>) -> Vec<Resource> {
        resources.retain(|resource| self.wants(resource));
        resources.sort_by(|a, b| (&a.group, &a.plural, &a.version).cmp(&(&b.group, &b.plural, &b.version)));
        match self.sort_by {
            Some(SortBy::Name) => resources.sort_by(|a, b| a.plural.cmp(&b.plural)),
            Some(SortBy::Kind) => resources.sort_by(|a, b| a.kind.cmp(&b.kind)),
            None => {}
        }
        resources
    }
}

/// Runs the command.
pub async fn run(args: ApiResourcesArgs, global: &Global) -> Result<(), CliError> {
    let progress = Progress::start("Querying the server");
    let client = ApiClient::connect(global).await?;
    let resources = args.chosen(Resources::discover(&client).await?.0);
    drop(progress);
    let form = global.output();
    if matches!(form, Output::Json | Output::Yaml) {
        let list: Vec<_> = resources
            .iter()
            .map(|r| {
                json!({"name": r.plural, "singularName": r.singular, "shortNames": r.short_names, "kind": r.kind,
                    "apiVersion": r.api_version(), "namespaced": r.namespaced, "verbs": r.verbs, "categories": r.categories})
            })
            .collect();
        return print(&if form == Output::Json { text::json(&json!(list))? } else { text::yaml(&json!(list))? });
    }
    if form == Output::Name {
        return print(&resources.iter().map(|r| format!("{}\n", r.plural_group())).collect::<String>());
    }
    let mut header = vec!["NAME", "SHORTNAMES", "APIVERSION", "NAMESPACED", "KIND"];
    if form == Output::Wide {
        header.extend(["VERBS", "CATEGORIES"]);
    }
    let header = header.into_iter().map(str::to_owned).collect();
    let mut rows: Vec<Vec<String>> = if args.no_headers { Vec::new() } else { vec![header] };
    for r in &resources {
        let mut row =
            vec![r.plural.clone(), r.short_names.join(","), r.api_version(), r.namespaced.to_string(), r.kind.clone()];
        if form == Output::Wide {
            row.extend([r.verbs.join(","), r.categories.join(",")]);
        }
        rows.push(row);
    }
    print(&align(&rows))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::discovery::tests::some;

    #[test]
    fn only_resources_matching_the_filters_are_listed() {
        let chosen = |flags: &str| {
            let line = format!("phalanx api-resources{flags}");
            let cli = crate::tests::Cli::try_parse_from(line.split(' ')).expect("parsed");
            let crate::tests::Command::ApiResources(args) = cli.command else { panic!("another command") };
            args.chosen(some().0).iter().map(Resource::plural_group).collect::<Vec<_>>().join(" ")
        };
        assert_eq!(chosen(""), "events pods deployments.apps events.events.k8s.io");
        assert_eq!(chosen(" --sort-by kind"), "deployments.apps events events.events.k8s.io pods");
        assert_eq!(chosen(" --api-group="), "events pods");
        assert_eq!(chosen(" --categories all --namespaced"), "pods deployments.apps");
        assert_eq!(chosen(" --namespaced=false"), "");
        assert_eq!(chosen(" --verbs get,delete"), "");
    }
}
