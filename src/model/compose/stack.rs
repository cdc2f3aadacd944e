//! What Swarm does and Compose does not: templates such as `{{.Task.Slot}}`.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::key::Key;
use crate::project::{Project, Service};
use crate::{Error, workload};

/// How Swarm's templates start. Programs have templates of their own, which must stay as they are.
const SUBJECTS: [&str; 3] = [".Service.", ".Node.", ".Task."];
/// The templates that only the node can fill in, with their variables and the pod's fields.
const FROM_POD: [(&str, &str, &str); 3] = [
    (".Node.Hostname", "PHALANX_NODE_NAME", "spec.nodeName"),
    (".Task.ID", "PHALANX_POD_UID", "metadata.uid"),
    (".Task.Name", "PHALANX_POD_NAME", "metadata.name"),
];

/// Swarm's templates in a text, with their braces.
pub(crate) fn templates(text: &str) -> impl Iterator<Item = &str> {
    let mut rest = text;
    let all = std::iter::from_fn(move || {
        let from = &rest[rest.find("{{")?..];
        let (template, after) = from.split_at(from.find("}}")? + 2);
        rest = after;
        Some(template)
    });
    all.filter(|template| SUBJECTS.iter().any(|subject| template.contains(subject)))
}

/// Whether a name differs from replica to replica.
pub(crate) fn is_per_replica(name: &str) -> bool {
    templates(name).any(|template| template.contains(".Task."))
}

/// Warns of a template that stays as it is.
pub(crate) fn warn_of_template(key: &Key, text: &str) {
    if let Some(template) = templates(text).next() {
        key.warn(format!("the template {template} is not filled in"));
    }
}

/// Checks a template in the name or path of storage. It stays as it is, so those that it should keep apart would
/// share the storage.
pub(crate) fn check_storage(key: &Key, text: &str, is_alone: bool) -> Result<(), Error> {
    match templates(text).next() {
        Some(template) if !is_alone => Err(key.error(format!(
            "the template {template} is not filled in, so several containers would share this storage; use a volume \
             for each service, with {{{{.Task.Slot}}}} in its `name` if each replica needs its own"
        ))),
        _ => {
            warn_of_template(key, text);
            Ok(())
        }
    }
}

/// Fills in the templates of a container's `env`, and adds the variables that it then refers to.
pub(crate) fn fill_environment(project: &Project, service: &Service, env: &mut Vec<Value>) -> Result<(), Error> {
    let is_single = workload::replicas(&service.key)? == Some(1);
    let mut needed = BTreeMap::new();
    for variable in env.iter_mut() {
        let Some(mut rest) = variable["value"].as_str().filter(|text| text.contains("{{")) else { continue };
        let key = service.key.get("environment").get(variable["name"].as_str().unwrap_or_default());

        let mut filled = String::new();
        for template in templates(rest) {
            let field = template.trim_matches(['{', '}']).trim();
            let value = match FROM_POD.iter().find(|(known, ..)| *known == field) {
                Some((_, name, path)) => {
                    needed.insert(*name, *path);
                    format!("$({name})")
                }
                None if field == ".Service.Name" => format!("{}_{}", project.name, service.written),
                None if field == ".Task.Slot" && is_single => "1".to_owned(),
                None => {
                    warn_of_template(&key, template);
                    template.to_owned()
                }
            };
            let (before, after) = rest.split_once(template).unwrap_or((rest, ""));
            filled.extend([before, &value]);
            rest = after;
        }
        filled.push_str(rest);
        variable["value"] = filled.into();
    }

    // A variable can refer only to earlier ones.
    let from_pod =
        |(name, path)| json!({"name": name, "valueFrom": {"fieldRef": {"apiVersion": "v1", "fieldPath": path}}});
    env.splice(..0, needed.into_iter().map(from_pod));
    Ok(())
}
