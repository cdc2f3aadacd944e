//! `phalanx explain`: documents the fields of a kind, from the server's OpenAPI document.

use clap::Args;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::print;
use phalanx_cli_base::text::{list_at, str_at};
use phalanx_cli_base::{CliError, Global};
use serde_json::Value;

use crate::discovery::{Resource, Resources};

/// Width of a description in characters, excluding the indent, as in kubectl.
const WIDTH: usize = 76;
/// Maximum length of a chain of schema references.
const REFERENCES_MAX: usize = 16;
/// Maximum nesting of lists and maps in a type name.
const NESTING_MAX: usize = 16;
/// Maximum depth of the fields shown.
const DEPTH_MAX: usize = 64;
/// Maximum number of enum values shown in a field list, as in kubectl.
const VALUES_MAX: usize = 4;

/// Arguments of `phalanx explain`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx explain deploy.spec.strategy
  phalanx explain pod --recursive          List all fields without descriptions
  phalanx explain hpa --api-version autoscaling/v2")]
pub struct ExplainArgs {
    /// TYPE, or TYPE.FIELD.FIELD...
    #[arg(value_name = "TYPE[.FIELD...]")]
    pub what: String,

    /// List all nested fields, without descriptions
    #[arg(short = 'R', long)]
    pub recursive: bool,

    /// Maximum depth for --recursive; 0 is unlimited
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub max_depth: usize,

    /// API version of the kind, such as apps/v1
    #[arg(long, value_name = "GROUP/VERSION")]
    pub api_version: Option<String>,
}

/// Runs the command.
pub async fn run(args: ExplainArgs, global: &Global) -> Result<(), CliError> {
    let client = ApiClient::connect(global).await?;
    let resources = Resources::discover(&client).await?;
    let (word, path) = args.what.split_once('.').unwrap_or((&args.what, ""));
    let mut resource = resources.resolve(word)?;
    if let Some(version) = &args.api_version {
        resource = resources.of_manifest(version, &resource.kind).ok_or_else(|| {
            CliError::new(format!("couldn't find resource for \"{version}, Kind={}\"", resource.kind))
        })?;
    }
    let root = if resource.group.is_empty() { "api" } else { "apis" };
    let document = client.get(&format!("/openapi/v3/{root}/{}", resource.api_version())).await?;
    let path: Vec<&str> = path.split('.').filter(|name| !name.is_empty()).collect();
    let depth = if args.max_depth == 0 { DEPTH_MAX } else { args.max_depth.min(DEPTH_MAX) };
    let levels = args.recursive.then_some(depth);
    print(&explained(&document, resource, &path, levels).map_err(CliError::new)?)
}

/// Documents a field. With `levels`, lists field names to that depth instead of descriptions.
fn explained(document: &Value, resource: &Resource, path: &[&str], levels: Option<usize>) -> Result<String, String> {
    let schemas = Schemas(&document["components"]["schemas"]);
    let mut schema = schemas
        .of_kind(resource)
        .ok_or_else(|| format!("the server does not describe {} of {}", resource.kind, resource.api_version()))?;
    let mut out = String::new();
    if !resource.group.is_empty() {
        out.push_str(&format!("GROUP:      {}\n", resource.group));
    }
    out.push_str(&format!("KIND:       {}\nVERSION:    {}\n\n", resource.kind, resource.version));
    for name in path {
        let within = schemas.element(schema);
        schema = within["properties"].get(*name).ok_or_else(|| format!("field \"{name}\" does not exist"))?;
    }
    if let Some(name) = path.last() {
        out.push_str(&format!("FIELD: {name} <{}>\n", schemas.type_name(schema, 0)));
        let values = enumerated(schemas.resolved(schema));
        if !values.is_empty() {
            out.push_str(&format!("ENUM:\n    {}", values.join("\n    ")));
        }
        out.push_str("\n\n");
    }
    let element = schemas.element(schema);
    let mut meanings = vec![str_at(schema, "/description"), str_at(element, "/description")];
    meanings.retain(|meaning| !meaning.is_empty());
    meanings.dedup();
    if meanings.is_empty() {
        meanings.push("<empty>");
    }
    out.push_str(&format!("DESCRIPTION:\n{}    \n", indented(&meanings.join("\n"))));
    if element["properties"].is_object() {
        out.push_str("FIELDS:\n");
        schemas.fields(element, levels, &mut vec![element], &mut out);
    }
    Ok(out)
}

fn enumerated(schema: &Value) -> Vec<String> {
    let shown = |value: &Value| if value == "" { "\"\"".to_owned() } else { phalanx_cli_base::text::scalar(value) };
    list_at(schema, "/enum").iter().map(shown).collect()
}

/// The types of a document, by name.
#[derive(Clone, Copy)]
struct Schemas<'a>(&'a Value);

impl<'a> Schemas<'a> {
    fn of_kind(self, resource: &Resource) -> Option<&'a Value> {
        let is_meant = |schema: &&Value| {
            list_at(schema, "/x-kubernetes-group-version-kind").iter().any(|named| {
                named["group"] == resource.group.as_str()
                    && named["version"] == resource.version.as_str()
                    && named["kind"] == resource.kind.as_str()
            })
        };
        self.0.as_object()?.values().find(is_meant)
    }

    /// The name that a schema refers to.
    fn reference(schema: &'a Value) -> Option<&'a str> {
        let reference = schema["$ref"].as_str().or(schema["allOf"][0]["$ref"].as_str())?;
        reference.rsplit('/').next()
    }

    /// Follows a schema's references.
    fn resolved(self, mut schema: &'a Value) -> &'a Value {
        for _ in 0..REFERENCES_MAX {
            match Self::reference(schema).and_then(|name| self.0.get(name)) {
                Some(next) => schema = next,
                None => break,
            }
        }
        schema
    }

    /// Returns the schema that has the fields: a list's items or a map's values.
    fn element(self, schema: &'a Value) -> &'a Value {
        let mut schema = self.resolved(schema);
        for _ in 0..NESTING_MAX {
            let inner = if schema["items"].is_object() { &schema["items"] } else { &schema["additionalProperties"] };
            if !inner.is_object() {
                break;
            }
            schema = self.resolved(inner);
        }
        schema
    }

    /// Such as `[]Container` or `map[string]string`.
    fn type_name(self, schema: &'a Value, depth: usize) -> String {
        if depth < NESTING_MAX {
            if schema["items"].is_object() {
                return format!("[]{}", self.type_name(&schema["items"], depth + 1));
            }
            if schema["additionalProperties"].is_object() {
                return format!("map[string]{}", self.type_name(&schema["additionalProperties"], depth + 1));
            }
        }
        let kind = str_at(self.resolved(schema), "/type");
        match Self::reference(schema) {
            // A timestamp is shown as a string; only types with fields are shown by name.
            Some(name) if matches!(kind, "" | "object") => name.rsplit('.').next().unwrap_or(name).to_owned(),
            _ if matches!(kind, "" | "object") => "Object".to_owned(),
            _ => kind.to_owned(),
        }
    }

    /// Lists the fields of a schema. `around` holds the enclosing schemas, to stop at recursive types.
    fn fields(self, schema: &'a Value, levels: Option<usize>, around: &mut Vec<&'a Value>, out: &mut String) {
        let indent = "  ".repeat(around.len());
        let required = list_at(schema, "/required");
        let mut fields: Vec<(&String, &Value)> = schema["properties"].as_object().into_iter().flatten().collect();
        fields.sort_by_key(|(name, _)| *name);
        for (name, field) in fields {
            let needed = if required.iter().any(|known| known == name.as_str()) { " -required-" } else { "" };
            out.push_str(&format!("{indent}{name}\t<{}>{needed}\n", self.type_name(field, 0)));
            let mut values = enumerated(self.resolved(field));
            if values.len() > VALUES_MAX {
                values.truncate(VALUES_MAX);
                values.push("....".to_owned());
            }
            if !values.is_empty() {
                out.push_str(&format!("{indent}enum: {}\n", values.join(", ")));
            }
            let Some(depth) = levels else {
                let meaning = str_at(field, "/description");
                out.push_str(&indented(if meaning.is_empty() { "<no description>" } else { meaning }));
                out.push('\n');
                continue;
            };
            let element = self.element(field);
            if around.len() < depth && !around.iter().any(|outer| std::ptr::eq(*outer, element)) {
                around.push(element);
                self.fields(element, levels, around, out);
                around.pop();
            }
        }
    }
}

/// Wraps text at [`WIDTH`] and indents it by four spaces.
fn indented(text: &str) -> String {
    let mut out = String::new();
    for paragraph in text.lines() {
        let mut line = String::new();
        for (at, word) in paragraph.split(' ').enumerate() {
            if at > 0 {
                if line.chars().count() + 1 + word.chars().count() > WIDTH {
                    out.push_str(&format!("    {line}\n"));
                    line.clear();
                } else {
                    line.push(' ');
                }
            }
            line.push_str(word);
        }
        out.push_str(&format!("    {line}\n"));
    }
    out
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn document() -> Value {
        let reference = |name: &str| json!([{"$ref": format!("#/components/schemas/x.v1.{name}")}]);
        json!({"components": {"schemas": {
            "x.v1.Pod": {
                "description": "A pod.", "type": "object",
                "x-kubernetes-group-version-kind": [{"group": "", "version": "v1", "kind": "Pod"}],
                "properties": {"spec": {"description": "What it shall be.", "allOf": reference("PodSpec")}},
            },
            "x.v1.PodSpec": {
                "description": "A specification.", "type": "object", "required": ["containers"],
                "properties": {
                    "containers": {"description": "Its containers.", "type": "array", "items": {"allOf": reference("Container")}},
                    "nodeSelector": {"type": "object", "additionalProperties": {"type": "string"}},
                    "since": {"allOf": reference("Time")},
                },
            },
            "x.v1.Container": {"description": "One.", "type": "object", "properties": {
                "policy": {"type": "string", "enum": ["A", "B"]}, "within": {"allOf": reference("Container")}}},
            "x.v1.Time": {"type": "string", "format": "date-time"},
        }}})
    }

    fn explain(path: &[&str], recursive: bool) -> Result<String, String> {
        let pods = Resource { version: "v1".into(), kind: "Pod".into(), plural: "pods".into(), ..Resource::default() };
        explained(&document(), &pods, path, recursive.then_some(DEPTH_MAX))
    }

    #[test]
    fn a_field_is_explained_with_its_subfields() {
        let expected = "KIND:       Pod\nVERSION:    v1\n\nFIELD: containers <[]Container>\n\n\nDESCRIPTION:\n    Its containers.\n    One.\n    \nFIELDS:\n  policy\t<string>\n  enum: A, B\n    <no description>\n\n  within\t<Container>\n    <no description>\n\n";
        assert_eq!(explain(&["spec", "containers"], false).as_deref(), Ok(expected));
        assert_eq!(explain(&["spec", "nope"], false), Err("field \"nope\" does not exist".to_owned()));
    }

    #[test]
    fn enum_values_are_listed_vertically_and_a_few_inline() {
        let shown = explain(&["spec", "containers", "policy"], false).expect("explained");
        let expected = "FIELD: policy <string>\nENUM:\n    A\n    B\n\nDESCRIPTION:\n    <empty>\n    \n";
        assert!(shown.ends_with(expected), "{shown}");
        let mut document = document();
        let policy = &mut document["components"]["schemas"]["x.v1.Container"]["properties"]["policy"];
        policy["enum"] = json!(["", "A", "B", "C", "D"]);
        let pods = Resource { version: "v1".into(), kind: "Pod".into(), plural: "pods".into(), ..Resource::default() };
        let shown = explained(&document, &pods, &["spec", "containers"], Some(1)).expect("explained");
        assert!(shown.contains("  policy\t<string>\n  enum: \"\", A, B, C, ....\n"), "{shown}");
    }

    #[test]
    fn recursive_output_shows_all_fields_and_expands_a_recursive_type_once() {
        let shown = explain(&[], true).expect("explained");
        let expected = "FIELDS:\n  spec\t<PodSpec>\n    containers\t<[]Container> -required-\n      policy\t<string>\n      enum: A, B\n      within\t<Container>\n    nodeSelector\t<map[string]string>\n    since\t<string>\n";
        assert!(shown.ends_with(expected), "{shown}");
        let pods = Resource { version: "v1".into(), kind: "Pod".into(), plural: "pods".into(), ..Resource::default() };
        let first = explained(&document(), &pods, &["spec"], Some(1)).expect("explained");
        let expected =
            "FIELDS:\n  containers\t<[]Container> -required-\n  nodeSelector\t<map[string]string>\n  since\t<string>\n";
        assert!(first.ends_with(expected), "{first}");
    }

    #[test]
    fn descriptions_are_wrapped_and_keep_their_paragraphs() {
        let text = format!("{} end\n\n - point", "word ".repeat(15).trim_end());
        assert_eq!(indented(&text), format!("    {}\n    end\n    \n     - point\n", "word ".repeat(15).trim_end()));
    }
}
