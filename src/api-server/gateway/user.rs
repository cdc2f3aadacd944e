//! The effective user of a request: its sender, or the user that the sender impersonates (`impersonation`). Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::Identity;
use super::identity::{ACCOUNTS, MASTERS, NODE_USER, NODES};
use phalanx_api::rbac::Ask;
use phalanx_api::status::Details;
use phalanx_api::{Reason, Status};
use phalanx_objects::{Bearer, Bootstrapper};

/// The prefix of a service account's user name. The namespace and the name follow.
pub const ACCOUNT_USER: &str = "system:serviceaccount:";
/// The prefix of a bootstrap token's user name. The token ID follows.
const BOOTSTRAP_USER: &str = "system:bootstrap:";
/// The groups of all authenticated and all unauthenticated users.
const AUTHENTICATED: &str = "system:authenticated";
const UNAUTHENTICATED: &str = "system:unauthenticated";
const ANONYMOUS: &str = "system:anonymous";

/// Kubernetes' `UserInfo`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub name: String,
    /// Empty if the user has no UID, as with certificates.
    pub uid: String,
    pub groups: Vec<String>,
    pub extra: BTreeMap<String, Vec<String>>,
}

impl User {
    /// A user with this identity's name and groups.
    pub fn of_identity(identity: &Identity) -> User {
        User { name: identity.user.clone(), groups: identity.groups.clone(), ..User::default() }.known()
    }

    /// The user of a client certificate. `fingerprint` is its SHA-256, which distinguishes certificates with the same
    /// name in audits and reviews.
    pub fn of_certificate(identity: &Identity, fingerprint: &str) -> User {
        let mut user = User::of_identity(identity);
        let id = vec![format!("X509SHA256={fingerprint}")];
        user.extra.insert("authentication.kubernetes.io/credential-id".to_owned(), id);
        user
    }

    /// The user of a service account token.
    pub fn of_bearer(bearer: &Bearer) -> User {
        let Identity { user, groups } = Identity::of_account(&bearer.account);
        let mut extra = BTreeMap::new();
        let mut add = |key: &str, value: String| {
            extra.insert(format!("authentication.kubernetes.io/{key}"), vec![value]);
        };
        if !bearer.id.is_empty() {
            add("credential-id", format!("JTI={}", bearer.id));
        }
        for (what, named) in [("pod", &bearer.pod), ("node", &bearer.node)] {
            if let Some(named) = named {
                add(&format!("{what}-name"), named.name.clone());
                add(&format!("{what}-uid"), named.uid.clone());
            }
        }
        User { name: user, uid: bearer.uid.clone(), groups, extra }
    }

    /// The user of a bootstrap token.
    pub fn of_bootstrapper(bootstrapper: Bootstrapper) -> User {
        let Bootstrapper { id, groups, .. } = bootstrapper;
        User { name: format!("{BOOTSTRAP_USER}{id}"), groups, ..User::default() }.known()
    }

    /// Adds the group `system:authenticated` or `system:unauthenticated`.
    #[must_use]
    pub fn known(mut self) -> User {
        if !self.is_in(AUTHENTICATED) && !self.is_in(UNAUTHENTICATED) {
            let group = if self.name == ANONYMOUS { UNAUTHENTICATED } else { AUTHENTICATED };
            self.groups.push(group.to_owned());
        }
        self
    }

    fn is_in(&self, group: &str) -> bool {
        self.groups.iter().any(|of| of == group)
    }

    /// Whether everything is allowed.
    pub fn is_trusted(&self) -> bool {
        self.is_in(MASTERS)
    }

    /// Whether the user is a service account.
    pub fn is_account(&self) -> bool {
        self.is_in(ACCOUNTS)
    }

    /// The node's name, if the user is a node.
    pub fn node(&self) -> Option<&str> {
        self.name.strip_prefix(NODE_USER).filter(|name| !name.is_empty() && self.is_in(NODES))
    }

    /// The user as it appears in reviews.
    pub fn to_value(&self) -> Value {
        let mut value = json!({"username": self.name});
        if !self.uid.is_empty() {
            value["uid"] = self.uid.as_str().into();
        }
        if !self.groups.is_empty() {
            value["groups"] = self.groups.clone().into();
        }
        if !self.extra.is_empty() {
            value["extra"] = json!(self.extra);
        }
        value
    }

    /// Describes a denied request, worded as in Kubernetes. `why` may be empty.
    pub fn cannot(&self, ask: &Ask<'_>, why: &str) -> String {
        let denial = match *ask {
            Ask::Path { verb, path } => format!("User {:?} cannot {verb} path {path:?}", self.name),
            Ask::Resource { verb, group, resource, subresource, namespace, .. } => {
                let part = if subresource.is_empty() { String::new() } else { format!("/{subresource}") };
                let place = match namespace {
                    "" => "at the cluster scope".to_owned(),
                    namespace => format!("in the namespace {namespace:?}"),
                };
                let resource = format!("{resource}{part}");
                format!("User {:?} cannot {verb} resource {resource:?} in API group {group:?} {place}", self.name)
            }
        };
        if why.is_empty() { denial } else { format!("{denial}: {why}") }
    }

    /// A 403 with the message of [`cannot`](Self::cannot).
    pub fn refused(&self, ask: &Ask<'_>, why: &str) -> Status {
        let denial = self.cannot(ask, why);
        let (message, details) = match *ask {
            Ask::Path { .. } => (format!("forbidden: {denial}"), Details::default()),
            Ask::Resource { group, resource, name, .. } => {
                let whole = phalanx_api::kinds::in_group(resource, group);
                let named = if name.is_empty() { whole } else { format!("{whole} {name:?}") };
                let (name, group, kind) = (name.to_owned(), group.to_owned(), resource.to_owned());
                (format!("{named} is forbidden: {denial}"), Details { name, group, kind, ..Details::default() })
            }
        };
        let details = Some(Box::new(details));
        Status { success: false, message, reason: Some(Reason::Forbidden), details, code: 403, cause: None }
    }
}
