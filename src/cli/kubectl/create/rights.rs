//! Builds RBAC roles and bindings from flags.

use clap::Args;
use phalanx_api::rbac::GROUP;
use phalanx_cli_base::CliError;
use serde_json::{Value, json};

use crate::discovery::Resources;

const API_VERSION: &str = "rbac.authorization.k8s.io/v1";

/// The rules of a role.
#[derive(Args, Clone, Debug, Default)]
pub struct Rules {
    /// Verbs to allow, such as get,list,watch, or * for all
    #[arg(long, value_name = "VERB,...", value_delimiter = ',')]
    pub verb: Vec<String>,

    /// Resources, such as pods,deployments.apps,pods/log, or * for all
    #[arg(long, value_name = "RESOURCE,...", value_delimiter = ',')]
    pub resource: Vec<String>,

    /// Restrict the rule to objects with these names
    #[arg(long, value_name = "NAME,...", value_delimiter = ',', requires = "resource")]
    pub resource_name: Vec<String>,
}

impl Rules {
    /// Returns one rule per API group.
    pub fn rules(&self, resources: &Resources) -> Result<Vec<Value>, CliError> {
        if self.verb.is_empty() {
            return Err(CliError::new("at least one verb must be specified: --verb get,list,watch"));
        }
        let mut by_group: Vec<(String, Vec<String>)> = Vec::new();
        for word in &self.resource {
            let (kind, part) = word.split_once('/').unwrap_or((word, ""));
            let (group, mut plural) = match kind {
                "*" => ("*".to_owned(), "*".to_owned()),
                _ => resources.resolve(kind).map(|resource| (resource.group.clone(), resource.plural.clone()))?,
            };
            if !part.is_empty() {
                plural = format!("{plural}/{part}");
            }
            match by_group.iter_mut().find(|(known, _)| *known == group) {
                Some((_, plurals)) => plurals.push(plural),
                None => by_group.push((group, vec![plural])),
            }
        }
        let rule = |(group, plurals): (String, Vec<String>)| {
            let mut rule = json!({"apiGroups": [group], "resources": plurals, "verbs": self.verb});
            if !self.resource_name.is_empty() {
                rule["resourceNames"] = json!(self.resource_name);
            }
            rule
        };
        Ok(by_group.into_iter().map(rule).collect())
    }
}

/// A role; `kind` is `Role` or `ClusterRole`.
pub fn role(kind: &str, name: &str, rules: Vec<Value>) -> Result<Value, CliError> {
    if rules.is_empty() {
        return Err(CliError::new("at least one resource must be specified: --resource pods"));
    }
    Ok(json!({"apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name}, "rules": rules}))
}

/// The subjects of a binding.
#[derive(Args, Clone, Debug, Default)]
pub struct Subjects {
    /// Users to bind
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub user: Vec<String>,

    /// Groups to bind
    #[arg(long, value_name = "NAME,...", value_delimiter = ',')]
    pub group: Vec<String>,

    /// Service accounts to bind
    #[arg(long, value_name = "NAMESPACE:NAME,...", value_delimiter = ',')]
    pub serviceaccount: Vec<String>,
}

impl Subjects {
    /// Returns the subjects as they appear in a binding.
    ///
    /// # Errors
    /// A service account has no namespace.
    pub fn list(&self) -> Result<Vec<Value>, CliError> {
        let mut subjects = Vec::new();
        for (kind, names) in [("User", &self.user), ("Group", &self.group)] {
            subjects.extend(names.iter().map(|name| json!({"kind": kind, "apiGroup": GROUP, "name": name})));
        }
        for account in &self.serviceaccount {
            let pair = account.split_once(':').filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty());
            let (namespace, name) = pair.ok_or_else(|| {
                CliError::new(format!("serviceaccount must be <namespace>:<name>, not \"{account}\""))
            })?;
            subjects.push(json!({"kind": "ServiceAccount", "namespace": namespace, "name": name}));
        }
        Ok(subjects)
    }
}

/// Builds a binding. `kind` is `RoleBinding` or `ClusterRoleBinding`; `role` is the kind and name of the role.
pub fn binding(kind: &str, name: &str, role: (&str, &str), subjects: &Subjects) -> Result<Value, CliError> {
    let subjects = subjects.list()?;
    let mut object = json!({
        "apiVersion": API_VERSION, "kind": kind, "metadata": {"name": name},
        "roleRef": {"apiGroup": GROUP, "kind": role.0, "name": role.1},
    });
    if !subjects.is_empty() {
        object["subjects"] = subjects.into();
    }
    Ok(object)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::discovery::tests::some;

    #[test]
    fn each_rule_holds_the_resources_of_one_api_group() {
        let text = |words: &[&str]| words.iter().map(|word| (*word).to_owned()).collect::<Vec<_>>();
        let flags = Rules { verb: text(&["get"]), resource: text(&["po", "deploy", "pods/log"]), ..Rules::default() };
        let rules = flags.rules(&some()).expect("rules");
        assert_eq!(rules[0], json!({"apiGroups": [""], "resources": ["pods", "pods/log"], "verbs": ["get"]}));
        assert_eq!(rules[1]["apiGroups"], json!(["apps"]));
        assert!(Rules { verb: Vec::new(), ..flags.clone() }.rules(&some()).is_err());
        assert!(Rules { resource: text(&["frobs"]), ..flags }.rules(&some()).is_err());
        assert!(role("Role", "r", Vec::new()).is_err());
    }

    #[test]
    fn a_binding_names_its_subjects_and_role() {
        let subjects =
            Subjects { user: vec!["eve".into()], serviceaccount: vec!["ns:robot".into()], ..Subjects::default() };
        let made = binding("RoleBinding", "b", ("Role", "r"), &subjects).expect("made");
        assert_eq!(made["subjects"][1], json!({"kind": "ServiceAccount", "namespace": "ns", "name": "robot"}));
        assert_eq!(made["roleRef"], json!({"apiGroup": GROUP, "kind": "Role", "name": "r"}));
        let nowhere = Subjects { serviceaccount: vec!["robot".into()], ..Subjects::default() };
        assert!(binding("RoleBinding", "b", ("Role", "r"), &nowhere).is_err());
    }
}
