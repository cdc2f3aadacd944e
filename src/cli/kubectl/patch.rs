//! `phalanx patch`: updates objects with a strategic merge patch, a JSON merge patch or a JSON patch.

use clap::{Args, ValueEnum};
use phalanx_api::yaml;
use phalanx_cli_base::client::{ApiClient, JSON_PATCH, MERGE_PATCH, Payload, STRATEGIC_PATCH};
use phalanx_cli_base::{CliError, Global, text};
use serde_json::Value;

use crate::discovery::{Resources, select_each};
use crate::manifest::{self, DryRun, Filename};
use crate::outcome::{Outcomes, Trial, patched};

/// The type of a patch.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum Form {
    /// JSON patch (RFC 6902).
    Json,
    /// JSON merge patch (RFC 7386).
    Merge,
    /// Strategic merge patch, which merges lists by key.
    #[default]
    Strategic,
}

impl Form {
    pub(crate) fn media_type(self) -> &'static str {
        match self {
            Self::Json => JSON_PATCH,
            Self::Merge => MERGE_PATCH,
            Self::Strategic => STRATEGIC_PATCH,
        }
    }
}

/// Arguments of `phalanx patch`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx patch deploy/web -p '{\"spec\": {\"replicas\": 3}}'
  phalanx patch node n1 -p 'spec: {unschedulable: true}'
  phalanx patch deploy/web --type json -p '[{\"op\": \"remove\", \"path\": \"/spec/paused\"}]'
  phalanx patch deploy/web --subresource scale --type merge -p '{\"spec\": {\"replicas\": 2}}'")]
pub struct PatchArgs {
    /// The objects, as TYPE NAME... or TYPE/NAME...
    #[arg(value_name = "RESOURCE", required_unless_present = "manifests")]
    pub what: Vec<String>,

    #[command(flatten)]
    pub files: Filename,

    /// The patch, as JSON or YAML
    #[arg(short, long, value_name = "PATCH", required_unless_present = "patch_file", conflicts_with = "patch_file")]
    pub patch: Option<String>,

    /// File that contains the patch
    #[arg(long, value_name = "FILE")]
    pub patch_file: Option<std::path::PathBuf>,

    /// Type of the patch
    #[arg(long = "type", value_enum, default_value_t = Form::Strategic)]
    pub form: Form,

    /// Subresource to operate on, such as status or scale
    #[arg(long, value_name = "SUBRESOURCE")]
    pub subresource: Option<String>,

    /// Modify the manifests locally and print them, without contacting the server
    #[arg(long, requires = "manifests")]
    pub local: bool,

    #[command(flatten)]
    pub trial: Trial,
}

/// Runs the command.
pub async fn run(args: PatchArgs, global: &Global) -> Result<(), CliError> {
    let patch = read(&args)?;
    let (client, found) = match args.local {
        true => (None, args.files.local(&args.what)?),
        false => {
            let mut client = ApiClient::connect(global).await?;
            let resources = Resources::discover(&client).await?;
            let targets = args.files.live_targets(&args.what, &resources, &mut client, global).await?;
            let found = select_each(&client, Some(&client.namespace), &targets, "", "", false).await?;
            (Some(client), found)
        }
    };
    let mut outcomes = Outcomes::new(args.trial, global.output());
    for found in found {
        let Some((resource, object)) = outcomes.had(found)? else { continue };
        let mut path = resource.path_of(&object);
        if let Some(part) = &args.subresource {
            path = format!("{path}/{}", phalanx_sys::percent::encode(part));
        }
        let change = (args.form.media_type(), &patch);
        let changed = match args.trial.patch_by(client.as_ref(), &path, &object, change, "patch").await {
            Ok(changed) => changed,
            Err(error) if error.ends_all() => return Err(error),
            Err(error) => {
                let unfit = (args.form == Form::Json && args.subresource.is_none()).then_some(&patch);
                let unfit = unfit.and_then(|patch| unfit_operation(&object, patch));
                outcomes.failed(unfit.map_or(error, |operation| {
                    let display = resource.display(text::name(&object));
                    CliError::new(format!(
                        "{display}: this operation failed because its path is missing or has a different value: {operation}"
                    ))
                }))?;
                continue;
            }
        };
        // A dry run never changes the resource version.
        let is_same = match args.trial.dry_run {
            DryRun::None if !args.local => {
                object["metadata"]["resourceVersion"] == changed["metadata"]["resourceVersion"]
            }
            _ => object == changed,
        };
        let done = match is_same && args.subresource.is_none() {
            true => "patched (no change)",
            false => "patched",
        };
        outcomes.done(&resource, changed, done)?;
    }
    outcomes.end()
}

fn read(args: &PatchArgs) -> Result<Value, CliError> {
    let text = match &args.patch_file {
        Some(file) => manifest::read(file)?,
        None => args.patch.clone().unwrap_or_default(),
    };
    parse(&text, args.form)
}

/// Finds the first operation of a JSON patch that fails on an object. Servers do not report which one it is.
fn unfit_operation<'a>(object: &Value, patch: &'a Value) -> Option<&'a Value> {
    let mut object = object.clone();
    patch.as_array()?.iter().find(|operation| {
        let body = Value::from(vec![(*operation).clone()]).to_string().into_bytes();
        match patched(&object, &Payload { media_type: JSON_PATCH, body }) {
            Ok(next) => object = next,
            Err(_) => return true,
        }
        false
    })
}

fn parse(text: &str, form: Form) -> Result<Value, CliError> {
    let patch = yaml::value(text).map_err(|e| CliError::new(format!("unable to parse the patch: {e}")))?;
    match form {
        Form::Json if !patch.is_array() => Err(CliError::new("a patch of --type json must be a list of operations")),
        Form::Merge | Form::Strategic if !patch.is_object() => {
            Err(CliError::new("the patch must be an object, such as {\"spec\": {\"replicas\": 3}}"))
        }
        _ => Ok(patch),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_failing_patch_operation_is_identified() {
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "a"}, "data": {"k": "v"}});
        let moved = json!({"op": "move", "from": "/data/k", "path": "/data/l"});
        let patch =
            json!([moved, {"op": "remove", "path": "/data/l"}, {"op": "test", "path": "/data/k", "value": "v"}]);
        assert_eq!(unfit_operation(&map, &patch), Some(&patch[2]));
        assert_eq!(unfit_operation(&map, &json!([moved])), None);
    }

    #[test]
    fn a_patch_is_json_or_yaml_of_the_right_form() {
        assert_eq!(parse("spec: {replicas: 3}", Form::Strategic).expect("yaml")["spec"]["replicas"], 3);
        assert!(parse(r#"[{"op": "remove", "path": "/a"}]"#, Form::Json).is_ok());
        for (text, form) in [("{}", Form::Json), ("[]", Form::Merge), ("word", Form::Strategic), ("{a: [", Form::Merge)]
        {
            assert!(parse(text, form).is_err(), "{text}");
        }
    }
}
