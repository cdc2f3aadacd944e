//! The audit policy (`audit.k8s.io/v1`, kind Policy): which requests are recorded, and at which level. The first
//! matching rule applies. Pure.

use serde::Deserialize;
use serde_json::Value;

use crate::user::User;
use phalanx_api::rbac::Ask;
use phalanx_security::ADMIN_GROUP;

/// The requests that every policy should record. A session over WebSocket starts with a `get`.
const SENSITIVE: [(&str, &[&str]); 4] = [
    ("pods/exec", &["get", "create"]),
    ("pods/attach", &["get", "create"]),
    ("pods/portforward", &["get", "create"]),
    ("secrets", &["get", "list", "watch"]),
];

/// How much of a request is recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize)]
pub enum Level {
    #[default]
    None,
    /// The user, the request attributes and the time.
    Metadata,
    /// Also the request body.
    Request,
    /// Also the response body.
    RequestResponse,
}

impl Level {
    pub fn name(self) -> &'static str {
        match self {
            Level::None => "None",
            Level::Metadata => "Metadata",
            Level::Request => "Request",
            Level::RequestResponse => "RequestResponse",
        }
    }
}

/// The point in a request at which an event is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub enum Stage {
    RequestReceived,
    /// Only for long-running requests.
    ResponseStarted,
    ResponseComplete,
    /// Accepted in a policy, but never produced.
    Panic,
}

impl Stage {
    pub fn name(self) -> &'static str {
        match self {
            Stage::RequestReceived => "RequestReceived",
            Stage::ResponseStarted => "ResponseStarted",
            Stage::ResponseComplete => "ResponseComplete",
            Stage::Panic => "Panic",
        }
    }
}

#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct File {
    api_version: String,
    kind: String,
    /// Ignored.
    #[serde(default, rename = "metadata")]
    _metadata: Value,
    #[serde(default)]
    omit_stages: Vec<Stage>,
    #[serde(default)]
    omit_managed_fields: bool,
    rules: Vec<Rule>,
}

/// An empty list matches everything.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Rule {
    level: Option<Level>,
    users: Vec<String>,
    user_groups: Vec<String>,
    verbs: Vec<String>,
    resources: Vec<Resources>,
    namespaces: Vec<String>,
    #[serde(rename = "nonResourceURLs")]
    non_resource_urls: Vec<String>,
    omit_stages: Vec<Stage>,
    omit_managed_fields: Option<bool>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct Resources {
    group: String,
    resources: Vec<String>,
    resource_names: Vec<String>,
}

/// The policy's decision for one request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub level: Level,
    pub omit_stages: Vec<Stage>,
    pub omit_managed_fields: bool,
}

/// A validated policy.
#[derive(Clone, Debug)]
pub struct Policy(File);

impl Policy {
    /// # Errors
    /// A message that describes the problem.
    pub fn parse(text: &str) -> Result<Policy, String> {
        let file: File = phalanx_yaml::read(text).map_err(|error| error.to_string())?;
        if (file.api_version.as_str(), file.kind.as_str()) != ("audit.k8s.io/v1", "Policy") {
            return Err("it must begin with `apiVersion: audit.k8s.io/v1` and `kind: Policy`".to_owned());
        }
        if file.rules.is_empty() {
            return Err("it has no rules, so nothing would be recorded".to_owned());
        }
        for (at, rule) in file.rules.iter().enumerate() {
            if rule.level.is_none() {
                return Err(format!("rules[{at}] needs a level: None, Metadata, Request or RequestResponse"));
            }
            let is_for_resources = !rule.resources.is_empty() || !rule.namespaces.is_empty();
            if is_for_resources && !rule.non_resource_urls.is_empty() {
                return Err(format!("rules[{at}] cannot have both resources and nonResourceURLs"));
            }
            rule.check_selectors().map_err(|why| format!("rules[{at}] {why}"))?;
        }
        Ok(Policy(file))
    }

    pub fn records_anything(&self) -> bool {
        self.0.rules.iter().any(|rule| rule.level > Some(Level::None))
    }

    /// The [`SENSITIVE`] resources that can be used without a record, in any namespace.
    pub fn omissions(&self) -> Vec<&'static str> {
        let named = self.0.rules.iter().flat_map(|rule| &rule.namespaces).map(String::as_str);
        // No namespace has this name, so it stands for those that no rule names.
        let namespaces: Vec<&str> = named.chain(["-"]).collect();

        let mut omitted = Vec::new();
        for (path, verbs) in SENSITIVE {
            let (resource, subresource) = path.split_once('/').unwrap_or((path, ""));
            let is_recorded = |verb: &str, namespace: &str| {
                self.records(&Ask::Resource { verb, group: "", resource, subresource, namespace, name: "" })
            };
            if !verbs.iter().all(|verb| namespaces.iter().all(|namespace| is_recorded(verb, namespace))) {
                omitted.push(path);
            }
        }
        omitted
    }

    /// Whether a request leaves an event for ordinary users, administrators and service accounts. Exceptions for single
    /// users are taken as deliberate.
    fn records(&self, ask: &Ask<'_>) -> bool {
        ["", ADMIN_GROUP, "system:serviceaccounts"].into_iter().all(|group| {
            let user = User { groups: vec![group.to_owned()], ..User::default() }.known();
            let verdict = self.evaluate(&user, ask);
            let stages = [Stage::RequestReceived, Stage::ResponseComplete];
            verdict.level > Level::None && stages.iter().any(|stage| !verdict.omit_stages.contains(stage))
        })
    }

    pub fn evaluate(&self, user: &User, ask: &Ask<'_>) -> Verdict {
        let Some(rule) = self.0.rules.iter().find(|rule| rule.matches(user, ask)) else { return Verdict::default() };
        Verdict {
            level: rule.level.unwrap_or_default(),
            omit_stages: self.0.omit_stages.iter().chain(&rule.omit_stages).copied().collect(),
            omit_managed_fields: rule.omit_managed_fields.unwrap_or(self.0.omit_managed_fields),
        }
    }
}

fn has(list: &[String], word: &str) -> bool {
    list.is_empty() || list.iter().any(|known| known == word)
}

impl Rule {
    /// Rejects selectors that would be ignored or never match.
    fn check_selectors(&self) -> Result<(), String> {
        for Resources { group, resources, resource_names } in &self.resources {
            if resources.is_empty() && !resource_names.is_empty() {
                return Err("needs resources for its resourceNames".to_owned());
            }
            if !group.bytes().all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'.' | b'-')) {
                return Err(format!("has the invalid group {group:?}: name one API group, without a version"));
            }
        }

        for url in self.non_resource_urls.iter().filter(|url| *url != "*") {
            if !url.starts_with('/') || url.strip_suffix('*').unwrap_or(url).contains('*') {
                return Err(format!("has the invalid URL {url:?}: start it with /, and use * only at its end"));
            }
        }
        Ok(())
    }

    fn matches(&self, user: &User, ask: &Ask<'_>) -> bool {
        let in_group = self.user_groups.is_empty() || user.groups.iter().any(|group| self.user_groups.contains(group));
        if !has(&self.users, &user.name) || !in_group {
            return false;
        }
        match *ask {
            Ask::Path { verb, path } => {
                let paths = &self.non_resource_urls;
                let named = |wanted: &String| match wanted.strip_suffix('*') {
                    Some(beginning) => path.starts_with(beginning),
                    None => wanted == path,
                };
                has(&self.verbs, verb)
                    && self.resources.is_empty()
                    && self.namespaces.is_empty()
                    && (paths.is_empty() || paths.iter().any(named))
            }
            Ask::Resource { verb, group, resource, subresource, namespace, name } => {
                has(&self.verbs, verb)
                    && self.non_resource_urls.is_empty()
                    && has(&self.namespaces, namespace)
                    && (self.resources.is_empty()
                        || self.resources.iter().any(|of| of.matches(group, resource, subresource, name)))
            }
        }
    }
}

impl Resources {
    fn matches(&self, group: &str, resource: &str, subresource: &str, name: &str) -> bool {
        let named = |wanted: &String| match wanted.split_once('/') {
            None if wanted == "*" => true,
            None => wanted == resource && subresource.is_empty(),
            Some((of, part)) => {
                (of == "*" || of == resource) && (part == subresource && !part.is_empty() || part == "*" && of != "*")
            }
        };
        self.group == group
            && (self.resources.is_empty() || has(&self.resource_names, name) && self.resources.iter().any(named))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POLICY: &str = r#"
apiVersion: audit.k8s.io/v1
kind: Policy
omitStages: [RequestReceived]
rules:
- level: None
  users: ["system:kube-proxy"]
  verbs: [watch]
- level: RequestResponse
  resources: [{group: "", resources: [pods]}]
  omitManagedFields: true
- level: Metadata
  resources: [{group: "", resources: [pods/log, "services/*"]}]
- level: None
  resources: [{group: "", resources: [configmaps], resourceNames: [leader]}]
- level: None
  userGroups: ["system:authenticated"]
  nonResourceURLs: ["/api*", /version]
- level: Request
  resources: [{group: ""}]
  namespaces: [kube-system]
- level: Metadata
  omitStages: [ResponseStarted]
"#;

    #[test]
    fn the_first_rule_that_matches_decides() {
        let policy = Policy::parse(POLICY).unwrap();
        let user = |name: &str| User { name: name.to_owned(), ..User::default() }.known();
        let of = |line: &str| {
            let [who, verb, namespace, resource, name] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("{line}")
            };
            let (resource, subresource) = resource.split_once('/').unwrap_or((resource, ""));
            let namespace = namespace.trim_matches('-');
            policy
                .evaluate(&user(who), &Ask::Resource { verb, group: "", resource, subresource, namespace, name })
                .level
        };
        for (line, level) in [
            ("system:kube-proxy watch a pods p", Level::None),
            ("system:kube-proxy get a pods p", Level::RequestResponse),
            ("jane get a pods/log p", Level::Metadata),
            ("jane get kube-system services/status p", Level::Metadata),
            ("jane update kube-system configmaps leader", Level::None),
            ("jane update kube-system configmaps other", Level::Request),
            ("jane get - nodes n", Level::Metadata),
        ] {
            assert_eq!(of(line), level, "{line}");
        }
        let path = |path| policy.evaluate(&user("jane"), &Ask::Path { verb: "get", path });
        assert_eq!((path("/apis/apps").level, path("/version").level), (Level::None, Level::None));
        let last = path("/metrics");
        assert_eq!(
            (last.level, last.omit_stages),
            (Level::Metadata, vec![Stage::RequestReceived, Stage::ResponseStarted])
        );
    }

    #[test]
    fn invalid_policy_is_rejected_with_the_reason() {
        for (text, why) in [
            ("kind: Policy\napiVersion: audit.k8s.io/v1beta1\nrules: [{level: None}]", "audit.k8s.io/v1"),
            ("kind: Policy\napiVersion: audit.k8s.io/v1\nrules: []", "no rules"),
            ("kind: Policy\napiVersion: audit.k8s.io/v1\nrules: [{users: [a]}]", "rules[0] needs a level"),
            ("kind: Policy\napiVersion: audit.k8s.io/v1\nrules: [{level: All}]", "All"),
            ("kind: Policy\napiVersion: audit.k8s.io/v1\nrules: [{level: None, user: [a]}]", "user"),
        ] {
            let error = Policy::parse(text).unwrap_err();
            assert!(error.contains(why), "{error}");
        }
    }

    fn before_catch_all(rule: &str) -> Result<Policy, String> {
        Policy::parse(&format!("kind: Policy\napiVersion: audit.k8s.io/v1\nrules: [{rule}, {{level: Metadata}}]"))
    }

    #[test]
    fn selectors_without_effect_are_rejected() {
        for selector in [
            "resources: [{resourceNames: [a]}]",
            "resources: [{group: apps/v1}]",
            "nonResourceURLs: [metrics]",
            "nonResourceURLs: [/a/*/b]",
        ] {
            let error = before_catch_all(&format!("{{level: None, {selector}}}")).unwrap_err();
            assert!(error.starts_with("rules[0] "), "{error}");
        }
    }

    #[test]
    fn unrecorded_sessions_and_secret_reads_are_noticed() {
        let all = "pods/exec pods/attach pods/portforward secrets";
        for (rule, omitted) in [
            ("{level: None, verbs: [get]}", all),
            ("{level: None, verbs: [watch]}", "secrets"),
            ("{level: None, namespaces: [shop]}", all),
            ("{level: None, userGroups: ['system:masters']}", all),
            ("{level: Metadata, omitStages: [RequestReceived, ResponseStarted, ResponseComplete]}", all),
            ("{level: None, userGroups: ['system:nodes']}", ""),
            ("{level: None, resources: [{resources: [pods]}]}", ""),
        ] {
            assert_eq!(before_catch_all(rule).unwrap().omissions().join(" "), omitted, "{rule}");
        }
    }
}
