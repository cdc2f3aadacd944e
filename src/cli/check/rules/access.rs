//! The checks of who has access: role bindings and tokens.

use std::collections::BTreeMap;

use phalanx_cli_base::text::{int_at, list_at, name, parse_time, str_at};
use serde_json::Value;

use super::{DAY_S, Found, quoted, time};
use crate::Severity::{self, High, Low, Medium};
use crate::facts::Facts;

const RBAC: &str = "rbac.authorization.k8s.io";
/// The groups and users that include people whom nobody has chosen.
const EVERYONE: [&str; 4] =
    ["system:anonymous", "system:authenticated", "system:serviceaccounts", "system:unauthenticated"];
const WRITE: &[&str] = &["create", "update", "patch", "delete"];
const WORKLOADS: &[&str] = &["deployments", "daemonsets", "statefulsets", "replicasets"];
/// The default validity of a join token, plus an hour for clock skew.
const JOIN_TOKEN_S_MAX: i64 = DAY_S + 3_600;
const TOKEN_AGE_S_MAX: i64 = 90 * DAY_S;

/// A dangerous permission: its severity, its description, and an API group, resources and verbs, any of which grant it.
struct Power(Severity, &'static str, &'static str, &'static [&'static str], &'static [&'static str]);

/// The most severe first.
const POWERS: [Power; 9] = [
    Power(High, "do everything", "*", &["*"], &["*"]),
    Power(High, "grant any permission", RBAC, &["clusterroles", "roles"], &["escalate", "bind"]),
    Power(High, "impersonate users", "", &["users", "groups", "serviceaccounts"], &["impersonate"]),
    Power(Medium, "read Secrets", "", &["secrets"], &["get", "list", "watch"]),
    Power(Medium, "create tokens", "", &["serviceaccounts/token"], &["create"]),
    Power(Medium, "run commands in containers", "", &["pods/exec", "pods/attach"], &["create"]),
    Power(Medium, "create pods", "", &["pods"], &["create"]),
    Power(Medium, "run workloads", "apps", WORKLOADS, &["create", "update", "patch"]),
    Power(Medium, "run Jobs", "batch", &["jobs", "cronjobs"], &["create"]),
];

impl Power {
    /// A rule for named objects is not broad.
    fn is_in(&self, rule: &Value) -> bool {
        let Self(_, _, group, resources, verbs) = *self;
        let has = |field: &str, wanted: &[&str]| {
            let is_subresource =
                |given: &str, one: &str| given.strip_prefix("*/").is_some_and(|sub| one.ends_with(sub));
            let covers = |given: &str| wanted.iter().any(|one| given == *one || is_subresource(given, one));
            list_at(rule, field).iter().filter_map(Value::as_str).any(|given| given == "*" || covers(given))
        };
        let is_for_all = list_at(rule, "/resourceNames").is_empty();
        is_for_all && has("/apiGroups", &[group]) && has("/resources", resources) && has("/verbs", verbs)
    }
}

pub fn role_bindings(facts: &Facts, found: &mut Found) {
    let Some(cluster_roles) = found.read(&facts.cluster_roles) else { return };
    let roles = cluster_roles.iter().chain(found.read(&facts.roles).unwrap_or_default());
    let roles: BTreeMap<_, _> = roles.map(|role| ((str_at(role, "/metadata/namespace"), name(role)), role)).collect();
    let wide = found.read(&facts.cluster_role_bindings).unwrap_or_default();
    for binding in wide.iter().chain(found.read(&facts.role_bindings).unwrap_or_default()) {
        let (namespace, role) = (str_at(binding, "/metadata/namespace"), str_at(binding, "/roleRef/name"));
        let home = if binding["roleRef"]["kind"] == "Role" { namespace } else { "" };
        // A binding to a missing role grants nothing.
        let rules = roles.get(&(home, role)).map_or(&[][..], |role| list_at(role, "/rules"));
        judge_binding(binding, rules, found);
    }
}

fn judge_binding(binding: &Value, rules: &[Value], found: &mut Found) {
    let (namespace, role) = (str_at(binding, "/metadata/namespace"), str_at(binding, "/roleRef/name"));
    let is_built_in = binding["metadata"]["labels"]["kubernetes.io/bootstrapping"] == "rbac-defaults";
    let is_everyone = |subject: &Value| EVERYONE.contains(&str_at(subject, "/name"));
    // A built-in binding counts only for the subjects that somebody has added to it.
    let is_own = |subject: &Value| {
        let is_system = str_at(subject, "/name").starts_with("system:") && !is_everyone(subject);
        let is_account = str_at(subject, "/name").starts_with("system:serviceaccount");
        let is_controller = subject["namespace"] == "kube-system" && role.starts_with("system:");
        subject["name"] == "system:masters" || (is_built_in && ((is_system && !is_account) || is_controller))
    };
    // Within one namespace, giving chosen users much power is what RoleBindings are for.
    let counts = |subject: &&Value| !is_own(subject) && (namespace.is_empty() || is_everyone(subject));
    let subjects: Vec<&Value> = list_at(binding, "/subjects").iter().filter(counts).collect();
    let is_public = subjects.iter().any(|subject| is_everyone(subject));
    let power = POWERS.iter().find(|power| rules.iter().any(|rule| power.is_in(rule)));
    let (severity, what) = match power {
        _ if subjects.is_empty() => return,
        Some(power) => (if is_public { High } else { power.0 }, power.1),
        None if is_public && rules.iter().any(writes) => (High, "change objects"),
        None if is_public && !is_built_in && rules.iter().any(|rule| !list_at(rule, "/resources").is_empty()) => {
            (Low, "read objects")
        }
        None => return,
    };
    let who: Vec<String> = subjects.into_iter().map(subject).collect();
    let (own, who) = (name(binding), who.join(", "));
    let (object, place, words) = match namespace {
        "" => (own.to_owned(), "all namespaces", format!("clusterrolebinding {}", quoted(own))),
        _ => (format!("{namespace}/{own}"), namespace, format!("rolebinding {} -n {namespace}", quoted(own))),
    };
    let fix = match is_built_in {
        true => format!("remove {who} with `phalanx edit {words}`"),
        false => format!("bind a narrower role where it is needed, then run `phalanx delete {words}`"),
    };
    found.add(severity, &object, format!("{who} can {what} in {place}, through the role {role}"), fix);
}

/// Returns whether a rule allows a write. Every user may ask who they are and what they may do.
fn writes(rule: &Value) -> bool {
    let texts = |field: &str| list_at(rule, field).iter().filter_map(Value::as_str);
    texts("/verbs").any(|verb| verb == "*" || WRITE.contains(&verb))
        && texts("/resources").any(|resource| !resource.starts_with("selfsubject"))
}

fn subject(subject: &Value) -> String {
    let (kind, name) = (str_at(subject, "/kind"), str_at(subject, "/name"));
    match str_at(subject, "/namespace") {
        "" => format!("{kind} {name}"),
        namespace => format!("{kind} {namespace}/{name}"),
    }
}

pub fn tokens(facts: &Facts, found: &mut Found) {
    for (_, report) in found.reports(facts, &["server"], "joinTokens") {
        for token in list_at(report, "/valid") {
            let (id, role, ends_s) = (str_at(token, "/id"), str_at(token, "/role"), int_at(token, "/endsS"));
            if ends_s.saturating_sub(facts.now_s) > JOIN_TOKEN_S_MAX {
                // A server receives the key of the CA.
                let severity = if role == "server" { High } else { Medium };
                let message = format!("a join token for the role {role} is valid until {}", time(ends_s));
                found.add(severity, &format!("join/{id}"), message, format!("`phalanx token delete {id}`"));
            }
        }
    }
    for (secrets, what, instead) in [
        (&facts.account_tokens, "a service account token that never expires", "use `phalanx create token ACCOUNT`"),
        (&facts.bootstrap_tokens, "a bootstrap token", "check that nothing uses it"),
    ] {
        for secret in found.read(secrets).unwrap_or_default() {
            let (namespace, name) = (str_at(secret, "/metadata/namespace"), name(secret));
            let made_s = parse_time(&secret["metadata"]["creationTimestamp"]).map_or(0, |made| made.as_second());
            let severity = if facts.now_s - made_s > TOKEN_AGE_S_MAX { Medium } else { Low };
            let fix = format!("{instead}, then run `phalanx delete secret {name} -n {namespace}`");
            found.add(severity, &format!("{namespace}/{name}"), format!("{what}, from {}", time(made_s)), fix);
        }
    }
}
