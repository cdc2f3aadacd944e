//! Interprets the output of `apply --dry-run=server`. Does no I/O.
//!
//! A dry run sees neither the objects that the same `cluster apply` creates before, nor the version that it installs. So
//! an error refuses the manifests only if none of those could remove it. Otherwise the real run decides.

use std::collections::BTreeSet;

use phalanx_cli_base::text::{name, str_at};
use serde_json::Value;

/// The kinds that decide whether other objects are admitted.
const ADMISSION: [&str; 13] = [
    "limitrange",
    "mutatingadmissionpolicy",
    "mutatingadmissionpolicybinding",
    "mutatingwebhookconfiguration",
    "namespace",
    "priorityclass",
    "resourcequota",
    "runtimeclass",
    "serviceaccount",
    "storageclass",
    "validatingadmissionpolicy",
    "validatingadmissionpolicybinding",
    "validatingwebhookconfiguration",
];
/// The kinds that may run an operator or a webhook, or serve an API.
const PROGRAMS: [&str; 5] = ["apiservice", "daemonset", "deployment", "job", "statefulset"];
/// The server reads the objects from standard input, so its positions mean nothing to the user.
const POSITION: &str = "-: document 1 (line 1)";

/// The dry runs of all manifests, in their order.
#[derive(Debug, Default)]
pub struct DryRun {
    is_upgrade: bool,
    /// The kinds, in lower case, of the objects that have changed so far.
    changed_kinds: BTreeSet<String>,
    new_namespaces: BTreeSet<String>,
    /// The kinds whose definitions have changed so far.
    custom_kinds: BTreeSet<String>,
}

/// The result for one manifest.
#[derive(Debug, Default)]
pub struct Verdict {
    pub differs: bool,
    /// Whether the server could not check some objects.
    pub is_incomplete: bool,
    pub refusals: Vec<String>,
    pub warnings: Vec<String>,
}

enum Error {
    /// It follows from the order of the objects.
    Expected,
    Doubtful,
    Certain,
}

impl DryRun {
    /// With `is_upgrade`, another version than the one that answers will get the objects.
    pub fn new(is_upgrade: bool) -> Self {
        Self { is_upgrade, ..Self::default() }
    }

    /// Judges the standard output and error of the dry run of `objects`.
    pub fn judge(&mut self, objects: &[Value], output: &str) -> Verdict {
        let results: Vec<_> = output.lines().filter_map(result).collect();
        let changes: Vec<_> = results.iter().filter(|(_, _, action)| *action != "unchanged").collect();
        for (kind, changed, action) in &changes {
            self.record(kind, changed, action, objects);
        }

        let mut verdict = Verdict::default();
        let is_error =
            |line: &&str| ["Error from server", "error: ", "The "].iter().any(|start| line.starts_with(start));
        for line in output.lines().filter(is_error) {
            let shown = line.replace(&format!("; see {POSITION}"), "").replace(&format!("{POSITION}: "), "");
            let shown = shown.trim_start_matches("error: ");
            match self.classify(line) {
                // An operator may be among the objects that could not be tried.
                Error::Expected => {
                    self.changed_kinds.extend(objects.iter().map(kind_of).filter(|kind| is_program(kind)))
                }
                Error::Doubtful => verdict.warnings.push(format!("it may be rejected: {shown}")),
                Error::Certain => verdict.refusals.push(shown.to_owned()),
            }
            verdict.is_incomplete = true;
        }

        verdict.is_incomplete |= results.is_empty() && !objects.is_empty();
        verdict.differs = verdict.is_incomplete || !changes.is_empty();
        if verdict.differs {
            verdict
                .warnings
                .extend(output.lines().filter_map(|line| line.strip_prefix("Warning: ")).map(str::to_owned));
        }
        verdict
    }

    fn record(&mut self, kind: &str, changed: &str, action: &str, objects: &[Value]) {
        // A new namespace admits nothing that another one has refused.
        if kind == "namespace" && action == "created" {
            self.new_namespaces.insert(changed.to_owned());
            return;
        }

        if kind == "customresourcedefinition" {
            let definitions = objects.iter().filter(|object| kind_of(object) == kind && name(object) == changed);
            self.custom_kinds.extend(definitions.map(|object| str_at(object, "/spec/names/kind").to_owned()));
        }
        self.changed_kinds.insert(kind.to_owned());
    }

    fn classify(&self, line: &str) -> Error {
        let has = |text: &str| line.contains(text);
        let has_new_program = self.changed_kinds.iter().any(|kind| is_program(kind));
        let has_new_rules = ADMISSION.iter().any(|kind| self.changed_kinds.contains(*kind));
        let is_redefined = |kind: &String| has(&format!(" {kind} \"")) || has(&format!("for kind \"{kind}\""));
        if self.new_namespaces.iter().any(|name| has(&format!("namespaces \"{name}\" not found")))
            || self.custom_kinds.iter().any(is_redefined)
        {
            return Error::Expected;
        }

        let may_pass = if has("no matches for kind") {
            self.is_upgrade || has_new_program
        } else if has("denied the request") {
            has_new_rules || has_new_program
        } else if has(" is forbidden") {
            has_new_rules
        } else if has("already allocated") {
            self.changed_kinds.contains("service")
        } else if line.starts_with("The ") || has("(BadRequest)") {
            self.is_upgrade
        } else {
            // Anything else, such as a webhook that is down, may be what the manifests repair.
            !has("(NotFound)")
        };
        if may_pass { Error::Doubtful } else { Error::Certain }
    }
}

/// Splits a line such as `deployment.apps/web created (server dry run)` into the kind, the name and the action.
fn result(line: &str) -> Option<(&str, &str, &str)> {
    let mut words = line.split(' ');
    let (resource, name) = words.next()?.split_once('/')?;
    Some((resource.split('.').next()?, name, words.next()?))
}

fn kind_of(object: &Value) -> String {
    str_at(object, "/kind").to_lowercase()
}

fn is_program(kind: &str) -> bool {
    PROGRAMS.contains(&kind)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    const NO_NAMESPACE: &str =
        r#"Error from server (NotFound): -: document 1 (line 1): ConfigMap "a": namespaces "n" not found"#;
    const NO_KIND: &str = r#"error: -: document 1 (line 1): no matches for kind "Widget" in version "example.org/v1""#;
    const UNKNOWN: &str =
        r#"Error from server (BadRequest): -: document 1 (line 1): ConfigMap "b": unknown field "dta""#;
    const FORBIDDEN: &str = r#"Error from server (Forbidden): services "web" is forbidden: violates PodSecurity"#;

    /// Returns the numbers of refusals and warnings for an error that follows a change in an earlier manifest.
    fn after(change: &str, error: &str, is_upgrade: bool) -> (usize, usize) {
        let spec = json!({"names": {"kind": "Widget"}});
        let definition = json!({"kind": "CustomResourceDefinition", "metadata": {"name": "widgets"}, "spec": spec});
        let mut run = DryRun::new(is_upgrade);
        run.judge(&[definition], &format!("{change} (server dry run)"));

        let verdict = run.judge(&[json!({})], error);
        assert!(verdict.differs && !verdict.refusals.concat().contains("document 1"));
        (verdict.refusals.len(), verdict.warnings.len())
    }

    #[test]
    fn an_error_refuses_only_if_nothing_before_it_could_remove_it() {
        for error in [NO_NAMESPACE, NO_KIND, UNKNOWN, FORBIDDEN] {
            assert_eq!(after("namespace/other created", error, false), (1, 0), "{error}");
        }
        assert_eq!(after("namespace/n created", NO_NAMESPACE, false), (0, 0));
        assert_eq!(after("customresourcedefinition.apiextensions.k8s.io/widgets created", NO_KIND, false), (0, 0));
        assert_eq!(after("deployment.apps/operator created", NO_KIND, false), (0, 1));
        assert_eq!(after("storageclass.storage.k8s.io/fast configured", FORBIDDEN, false), (0, 1));
        assert_eq!(after("namespace/default configured", FORBIDDEN, false), (0, 1));
        assert_eq!(after("namespace/default unchanged", FORBIDDEN, true), (1, 0));
        assert_eq!(after("namespace/default unchanged", UNKNOWN, true), (0, 1));
        assert_eq!(after("", "Error from server (InternalError): failed calling webhook", false), (0, 1));
    }

    #[test]
    fn an_unchanged_manifest_has_no_findings() {
        let output = "Warning: deprecated\nservice/web unchanged (server dry run)";
        let verdict = DryRun::default().judge(&[json!({})], output);
        assert!(!verdict.differs && verdict.warnings.is_empty());
    }
}
