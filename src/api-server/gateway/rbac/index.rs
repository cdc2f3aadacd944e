//! An index from subjects to rules, so that a request costs two small lookups per group of its user. Pure.
//!
//! Roles and bindings may arrive in any order. A binding grants nothing until its role exists.

use std::collections::HashMap;
use std::sync::Arc;

use phalanx_api::rbac::{Ask, PolicyRule, Subject, subject};
use phalanx_api::{Object, meta};

use crate::user::{ACCOUNT_USER, User};

/// Namespace (empty for a ClusterRole) and name.
type RoleKey = (String, String);
/// Grants by namespace. The empty namespace means cluster-wide.
type Places = HashMap<String, Vec<Grant>>;

/// One binding, as stored for each of its subjects.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Grant {
    binding: Arc<str>,
    role: RoleKey,
}

#[derive(Debug, Default)]
pub struct Index {
    roles: HashMap<RoleKey, Arc<[PolicyRule]>>,
    users: HashMap<String, Places>,
    groups: HashMap<String, Places>,
    /// The subjects of each binding, by the binding's namespace and name.
    bindings: HashMap<RoleKey, Vec<Subject>>,
}

/// A grant that applies to a user.
struct Held<'a> {
    grant: &'a Grant,
    /// The namespace of the binding.
    place: &'a str,
    /// The subject's kind (`User` or `Group`) and name.
    kind: &'static str,
    name: &'a str,
    rules: &'a [PolicyRule],
}

impl std::fmt::Display for Held<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Grant { binding, role: (of, role) } = self.grant;
        let role_kind = if of.is_empty() { "ClusterRole" } else { "Role" };
        match self.place {
            "" => write!(f, "RBAC: allowed by ClusterRoleBinding \"{binding}\"")?,
            place => write!(f, "RBAC: allowed by RoleBinding \"{binding}/{place}\"")?,
        }
        write!(f, " of {role_kind} {role:?} to ")?;
        match self.name.strip_prefix(ACCOUNT_USER).and_then(|account| account.split_once(':')) {
            Some((namespace, name)) => write!(f, "ServiceAccount \"{name}/{namespace}\""),
            None => write!(f, "{} {:?}", self.kind, self.name),
        }
    }
}

fn key(object: &Object) -> RoleKey {
    (meta::namespace(object).to_owned(), meta::name(object).to_owned())
}

impl Index {
    /// Adds or updates a role or a binding.
    pub fn applied(&mut self, object: &Object) {
        self.deleted(object);
        let key = key(object);
        if object["roleRef"].is_null() {
            self.roles.insert(key, PolicyRule::all_of(object).into());
            return;
        }
        let role = &object["roleRef"];
        let of = if role["kind"] == "Role" { key.0.clone() } else { String::new() };
        let role = (of, role["name"].as_str().unwrap_or_default().to_owned());
        let subjects = object["subjects"].as_array().into_iter().flatten();
        let subjects: Vec<Subject> = subjects.filter_map(|named| subject(named, &key.0)).collect();
        let grant = Grant { binding: key.1.as_str().into(), role };
        for subject in &subjects {
            let (map, name) = self.map(subject);
            map.entry(name.to_owned()).or_default().entry(key.0.clone()).or_default().push(grant.clone());
        }
        self.bindings.insert(key, subjects);
    }

    pub fn deleted(&mut self, object: &Object) {
        let key = key(object);
        if object["roleRef"].is_null() {
            self.roles.remove(&key);
            return;
        }
        for subject in self.bindings.remove(&key).unwrap_or_default() {
            let (map, name) = self.map(&subject);
            let Some(places) = map.get_mut(name) else { continue };
            if let Some(grants) = places.get_mut(&key.0) {
                grants.retain(|grant| *grant.binding != *key.1);
                if grants.is_empty() {
                    places.remove(&key.0);
                }
            }
            if places.is_empty() {
                map.remove(name);
            }
        }
    }

    fn map<'a>(&mut self, subject: &'a Subject) -> (&mut HashMap<String, Places>, &'a str) {
        match subject {
            Subject::User(name) => (&mut self.users, name),
            Subject::Group(name) => (&mut self.groups, name),
        }
    }

    /// The user's cluster-wide grants, followed by those in `namespace`.
    fn held<'a>(&'a self, user: &'a User, namespace: &'a str) -> impl Iterator<Item = Held<'a>> {
        let places = std::iter::once("").chain(Some(namespace).filter(|namespace| !namespace.is_empty()));
        places.flat_map(move |place| {
            let own = self.users.get(&user.name).map(|places| ("User", &*user.name, places));
            let groups = user.groups.iter().filter_map(|group| Some(("Group", &**group, self.groups.get(group)?)));
            own.into_iter().chain(groups).flat_map(move |(kind, name, places)| {
                let grants = places.get(place).into_iter().flatten();
                grants.filter_map(move |grant| {
                    Some(Held { grant, place, kind, name, rules: self.roles.get(&grant.role)? })
                })
            })
        })
    }

    pub fn allows(&self, user: &User, ask: &Ask<'_>) -> bool {
        self.grant_for(user, ask).is_some()
    }

    /// The reason why the request is allowed, worded as in Kubernetes; `None` if no role allows it.
    pub fn reason(&self, user: &User, ask: &Ask<'_>) -> Option<String> {
        self.grant_for(user, ask).map(|held| held.to_string())
    }

    fn grant_for<'a>(&'a self, user: &'a User, ask: &Ask<'a>) -> Option<Held<'a>> {
        let namespace = match *ask {
            Ask::Resource { namespace, .. } => namespace,
            Ask::Path { .. } => "",
        };

        self.held(user, namespace).find(|held| held.rules.iter().any(|rule| rule.allows(ask)))
    }

    /// All rules that the user has in `namespace` (empty: everywhere).
    pub fn rules(&self, user: &User, namespace: &str) -> Vec<PolicyRule> {
        self.held(user, namespace).flat_map(|held| held.rules.iter().cloned()).collect()
    }

    /// The rules of the role that a binding in `namespace` names.
    pub fn role(&self, role: &Object, namespace: &str) -> Option<Arc<[PolicyRule]>> {
        let of = if role["kind"] == "Role" { namespace } else { "" };
        self.roles.get(&(of.to_owned(), role["name"].as_str()?.to_owned())).cloned()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn role(namespace: &str, name: &str, verb: &str) -> Value {
        json!({"metadata": {"namespace": namespace, "name": name},
               "rules": [{"verbs": [verb], "apiGroups": [""], "resources": ["pods"]}]})
    }

    fn binding(namespace: &str, name: &str, role: (&str, &str), subjects: Value) -> Value {
        json!({"metadata": {"namespace": namespace, "name": name},
               "roleRef": {"kind": role.0, "name": role.1}, "subjects": subjects})
    }

    fn user(name: &str, groups: &[&str]) -> User {
        User {
            name: name.to_owned(),
            groups: groups.iter().map(|&group| group.to_owned()).collect(),
            ..User::default()
        }
    }

    fn may(index: &Index, user: &User, verb: &str, namespace: &str) -> bool {
        let ask = Ask::Resource { verb, group: "", resource: "pods", subresource: "", namespace, name: "" };
        index.allows(user, &ask)
    }

    #[test]
    fn roles_grant_permissions_in_binding_scope_while_bound() {
        let mut index = Index::default();
        let (eve, dev) = (user("eve", &[]), user("bob", &["devs"]));
        let robot = user("system:serviceaccount:a:robot", &[]);
        let named = |kind: &str, name: &str| json!([{"kind": kind, "name": name}]);
        // The binding arrives before its role.
        let everywhere = binding("", "all", ("ClusterRole", "reader"), named("User", "eve"));
        index.applied(&everywhere);
        assert!(!may(&index, &eve, "get", "a"));
        index.applied(&role("", "reader", "get"));
        assert!(may(&index, &eve, "get", "a") && may(&index, &eve, "get", "") && !may(&index, &dev, "get", "a"));

        index.applied(&binding("a", "here", ("ClusterRole", "reader"), named("Group", "devs")));
        assert!(may(&index, &dev, "get", "a") && !may(&index, &dev, "get", "b") && !may(&index, &dev, "get", ""));
        index.applied(&role("a", "reader", "delete"));
        index.applied(&binding("a", "own", ("Role", "reader"), named("ServiceAccount", "robot")));
        assert!(may(&index, &robot, "delete", "a") && !may(&index, &robot, "get", "a"), "a Role is no ClusterRole");

        let ask = Ask::Resource { verb: "get", group: "", resource: "pods", subresource: "", namespace: "a", name: "" };
        let why = r#"RBAC: allowed by RoleBinding "here/a" of ClusterRole "reader" to Group "devs""#;
        assert_eq!(index.reason(&dev, &ask).as_deref(), Some(why));
        assert_eq!(index.rules(&dev, "a").len(), 1);
        assert_eq!(index.rules(&dev, "b"), []);

        // An update replaces the old rules.
        index.applied(&role("", "reader", "list"));
        assert!(!may(&index, &eve, "get", "a") && may(&index, &eve, "list", "a"));
        index.applied(&binding("", "all", ("ClusterRole", "reader"), named("User", "bob")));
        assert!(!may(&index, &eve, "list", "a") && may(&index, &dev, "list", "b"));
        index.deleted(&everywhere);
        assert!(!may(&index, &dev, "list", "b"));
        index.deleted(&role("a", "reader", "delete"));
        assert!(!may(&index, &robot, "delete", "a"));
        index.deleted(&binding("a", "here", ("ClusterRole", "reader"), json!([])));
        index.deleted(&binding("a", "own", ("Role", "reader"), json!([])));
        assert!(index.users.is_empty() && index.groups.is_empty(), "nothing stays behind");
    }
}
