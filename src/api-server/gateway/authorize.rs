//! Authorizes a request, and selects the restricted registry that serves it.
//!
//! ```text
//! administrators ──▶ everything
//! nodes ── node_authorizer ── the node's pods ──▶ a registry with node restrictions
//!   and all users ── rbac ──▶ a registry that prevents privilege escalation
//! ```
//! Administrators and nodes do not depend on roles. Called by `routes` for each request, and by `reviews` for access
//! reviews.
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, Pod};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;

use super::connect;
use super::impersonation::Impersonation;
use super::node_authorizer::{Rule, name_of, rule};
use super::rbac::{RoleGuard, Roles, Trusted};
use super::request::{Query, ResourceRequest, Verb};
use super::user::User;
use phalanx_agent_api::references::{Referred, references};
use phalanx_api::rbac::{Ask, GROUP, PolicyRule, full_authority, missing};
use phalanx_api::{FieldSelector, Status};
use phalanx_node_control::assignments::Assignments;
use phalanx_node_control::restriction::NodeRestriction;
use phalanx_node_control::volumes::refers_to;
use phalanx_objects::{Hub, Registry};

/// How long the first node request waits for the pod cache to sync.
const PODS_DEADLINE: Duration = Duration::from_secs(10);

const VERBS: [Verb; 8] =
    [Verb::Get, Verb::List, Verb::Watch, Verb::Create, Verb::Update, Verb::Patch, Verb::Delete, Verb::DeleteCollection];

/// The pods of each node, cached from the first request by a node. Agents use their sessions instead, so most clusters
/// never start it. It holds all pods in memory, and a request scans only its node's pods. A pod that was just bound may
/// be missing; the denied client retries, as kubelets do.
#[derive(Default)]
struct NodePods(OnceCell<(Hub<Pod>, Assignments)>);

impl NodePods {
    async fn of(&self, registry: &Registry, node: &str) -> Result<Vec<Arc<Pod>>, Status> {
        let started = async {
            let runtime = Handle::current();
            let pods = Hub::start(registry, &runtime);
            let assignments = Assignments::start(&pods, &runtime);
            (pods, assignments)
        };
        let (_, assignments) = self.0.get_or_init(|| started).await;
        let synced = tokio::time::timeout(PODS_DEADLINE, assignments.synced()).await;
        synced.map_err(|_| Status::service_unavailable("the pods of the node are not known yet", 1))?;
        Ok(assignments.pods(node))
    }
}

/// The authorizer of one cluster.
pub struct Authorizer {
    registry: Registry,
    pods: NodePods,
    roles: Roles,
}

/// The result of an access review.
pub struct Decision {
    pub allowed: bool,
    /// May be empty.
    pub reason: String,
}

/// A request's attributes, as RBAC rules name them. `name` is the single object that it targets.
pub fn asked<'a>(request: &'a ResourceRequest, name: &'a str) -> Ask<'a> {
    let kind = &request.kind;
    let namespace = match &request.namespace {
        Some(namespace) => namespace,
        // A Namespace counts as being in itself, so that access to everything in it includes the Namespace.
        None if kind.is("", "Namespace") => &request.name,
        None => "",
    };
    let (verb, subresource) = (request.verb.as_str(), request.subresource.as_str());
    Ask::Resource { verb, group: &kind.group, resource: &kind.plural, subresource, namespace, name }
}

/// The same attributes with another verb.
fn instead<'a>(ask: Ask<'a>, verb: &'a str) -> Ask<'a> {
    match ask {
        Ask::Resource { group, resource, subresource, namespace, name, .. } => {
            Ask::Resource { verb, group, resource, subresource, namespace, name }
        }
        Ask::Path { path, .. } => Ask::Path { verb, path },
    }
}

impl Authorizer {
    pub fn new(registry: Registry) -> Authorizer {
        Authorizer { registry, pods: NodePods::default(), roles: Roles::default() }
    }

    /// Keeps the roles up to date. Requests that depend on roles are served only while this runs.
    pub async fn follow_roles(&self) {
        self.roles.follow(&self.registry).await;
    }

    /// The effective user: the sender, or the user that it impersonates.
    ///
    /// # Errors
    /// 403 if impersonation is not allowed, 400 if its headers are incomplete.
    pub async fn effective_user(&self, asker: Arc<User>, headers: &HeaderMap) -> Result<Arc<User>, Status> {
        let Some(wanted) = Impersonation::of(headers)? else { return Ok(asker) };
        if !asker.is_trusted() {
            for ask in wanted.asks() {
                self.by_roles(&asker, &ask, "").await?;
            }
        }
        Ok(Arc::new(wanted.user))
    }

    /// # Errors
    /// 403, including `why`, if no role allows it; 503 if the roles have not synced yet.
    async fn by_roles(&self, user: &User, ask: &Ask<'_>, why: &str) -> Result<(), Status> {
        let roles = self.roles.known().await?;
        let allowed = roles.read().allows(user, ask);
        if allowed { Ok(()) } else { Err(user.refused(ask, why)) }
    }

    /// Authorizes a non-resource URL.
    ///
    /// # Errors
    /// 403 with the message of Kubernetes.
    pub async fn path(&self, user: &User, verb: &str, path: &str) -> Result<(), Status> {
        if user.is_trusted() {
            return Ok(());
        }
        self.by_roles(user, &Ask::Path { verb, path }, "").await
    }

    /// Authorizes a resource request, and returns the registry to serve it with.
    ///
    /// # Errors
    /// 403 with the message of Kubernetes.
    pub async fn resource(
        &self,
        user: &Arc<User>,
        request: &ResourceRequest,
        query: &Query,
    ) -> Result<Registry, Status> {
        if user.is_trusted() {
            let registry = self.registry_with_user(user, request);
            let reads = matches!(request.verb, Verb::Get | Verb::List | Verb::Watch);
            // An administrator may do everything, even while the roles cannot be read.
            let roles = if reads { None } else { self.roles.now() };
            return Ok(match roles {
                Some(roles) => registry.guarded_by(Arc::new(Trusted(roles))),
                None => registry,
            });
        }
        // An invalid selector selects nothing here. An authorized client gets the parse error later.
        let field = FieldSelector::parse(&request.kind, query.text("fieldSelector")).unwrap_or_default();
        let ask = asked(request, name_of(request, &field));
        let (mut restriction, mut why) = (None, String::new());
        if let Some(node) = user.node() {
            let restricted = Box::pin(self.restriction(node, request.verb)).await?;
            match Box::pin(self.node_denial(node, request, &field)).await? {
                None => return Ok(self.registry_with_user(user, request).guarded_by(Arc::new(restricted))),
                Some(refusal) => (restriction, why) = (Some(restricted), refusal),
            }
        }
        self.by_roles(user, &ask, &why).await?;
        let connects = request.kind.group.is_empty() && connect::SUBRESOURCES.contains(&request.subresource.as_str());
        if request.verb == Verb::Get && connects {
            // A WebSocket starts with a GET, but it is not a read.
            self.by_roles(user, &instead(ask, "create"), &why).await?;
        }
        let roles = self.roles.known().await?;
        let may_create =
            !matches!(request.verb, Verb::Update | Verb::Patch) || roles.read().allows(user, &instead(ask, "create"));
        let namespace = request.namespace.clone().unwrap_or_default();
        let registry = self.registry_with_user(user, request);
        let user = Arc::clone(user);
        let guard = RoleGuard { user, roles, namespace, may_create, node: restriction };
        let writes = matches!(request.verb, Verb::Create | Verb::Update | Verb::Patch);
        let guard = if writes && request.kind.group == GROUP {
            Box::pin(guard.with_newest(&self.registry)).await?
        } else {
            guard
        };
        Ok(registry.guarded_by(Arc::new(guard)))
    }

    /// A registry that passes the user to admission and records it in objects that name their creator. Connections
    /// count as writes, although they start with a GET.
    fn registry_with_user(&self, user: &User, request: &ResourceRequest) -> Registry {
        match request.verb {
            Verb::List | Verb::Watch => self.registry.clone(),
            Verb::Get if request.subresource.is_empty() => self.registry.clone(),
            _ => self.registry.asked_by(user.to_value()),
        }
    }

    /// Answers an access review about any user.
    ///
    /// # Errors
    /// The data for the decision is not available yet.
    pub async fn decide(&self, user: &User, ask: &Ask<'_>) -> Result<Decision, Status> {
        let allowed = |reason: String| Decision { allowed: true, reason };
        if user.is_trusted() {
            return Ok(allowed(String::new()));
        }
        let mut why = String::new();
        if let (Some(node), Some(request)) = (user.node(), self.request(ask)) {
            match self.node_denial(node, &request, &FieldSelector::default()).await? {
                None => return Ok(allowed(String::new())),
                Some(refusal) => why = refusal,
            }
        }
        let roles = self.roles.known().await?;
        let by_role = roles.read().reason(user, ask);
        Ok(by_role.map_or(Decision { allowed: false, reason: why }, allowed))
    }

    /// The rules that a user has in a namespace.
    ///
    /// # Errors
    /// The roles have not synced yet.
    pub async fn rules(&self, user: &User, namespace: &str) -> Result<Vec<PolicyRule>, Status> {
        let mut rules = self.roles.known().await?.read().rules(user, namespace);
        if user.is_trusted() && !missing(&rules, &full_authority()).is_empty() {
            rules.extend(full_authority());
        }
        Ok(rules)
    }

    /// The request that has these attributes, if there is one.
    fn request(&self, ask: &Ask<'_>) -> Option<ResourceRequest> {
        let Ask::Resource { verb, group, resource, subresource, namespace, name } = *ask else { return None };
        let verb = VERBS.into_iter().find(|known| known.as_str() == verb)?;
        let mut kinds = self.registry.kinds().iter();
        let kind = kinds.find(|kind| kind.group == group && kind.plural == resource)?.clone();
        let namespace = Some(namespace.to_owned()).filter(|namespace| kind.namespaced && !namespace.is_empty());
        Some(ResourceRequest { verb, kind, namespace, name: name.to_owned(), subresource: subresource.to_owned() })
    }

    async fn restriction(&self, node: &str, verb: Verb) -> Result<NodeRestriction, Status> {
        let uid = match verb {
            Verb::Create => {
                let node = Status::found(self.registry.api::<Node>().get_local(None, node).await)?;
                node.and_then(|node| node.metadata.uid)
            }
            _ => None,
        };
        Ok(NodeRestriction { node: node.to_owned(), uid: uid.unwrap_or_default() })
    }

    /// Why the node authorizer denies this; `None` if it allows it.
    async fn node_denial(
        &self,
        node: &str,
        request: &ResourceRequest,
        field: &FieldSelector,
    ) -> Result<Option<String>, Status> {
        let asker = Asker { registry: &self.registry, pods: &self.pods, node };
        let namespace = request.namespace.as_deref().unwrap_or_default();
        match rule(node, request, field) {
            Rule::Allowed => Ok(None),
            Rule::Refused(why) => Ok(Some(why)),
            Rule::Named(kind, name) => unrelated(node, asker.names(kind, namespace, &name)).await,
            Rule::Claimed(name) => unrelated(node, asker.uses_volume(&name)).await,
            Rule::Bound(name) => unrelated(node, asker.runs(namespace, &name)).await,
        }
    }
}

/// A missing object and an unrelated one give the same result.
async fn unrelated(node: &str, related: impl Future<Output = Result<bool, Status>>) -> Result<Option<String>, Status> {
    Ok((!related.await?).then(|| format!("no relationship found between node '{node}' and this object")))
}

struct Asker<'a> {
    registry: &'a Registry,
    pods: &'a NodePods,
    node: &'a str,
}

impl Asker<'_> {
    async fn names(&self, kind: Referred, namespace: &str, name: &str) -> Result<bool, Status> {
        let wanted = (kind, name.to_owned());
        let pods = self.pods.of(self.registry, self.node).await?;
        let mut near = pods.iter().filter(|pod| pod.metadata.namespace.as_deref() == Some(namespace));
        Ok(near.any(|pod| references(pod).contains(&wanted)))
    }

    /// The volume and the claim must refer to each other.
    async fn uses_volume(&self, name: &str) -> Result<bool, Status> {
        let volume = Status::found(self.registry.api::<PersistentVolume>().get_local(None, name).await)?;
        let claim = volume.as_ref().and_then(|volume| volume.spec.as_ref()?.claim_ref.clone()).unwrap_or_default();
        let (Some(volume), Some(namespace), Some(claim)) = (volume, claim.namespace, claim.name) else {
            return Ok(false);
        };
        if !self.names(Referred::Claim, &namespace, &claim).await? {
            return Ok(false);
        }
        let claim =
            Status::found(self.registry.api::<PersistentVolumeClaim>().get_local(Some(&namespace), &claim).await)?;
        Ok(claim.is_some_and(|claim| {
            let bound = claim.spec.as_ref().and_then(|spec| spec.volume_name.as_deref());
            bound == Some(name) && refers_to(&volume, &claim)
        }))
    }

    async fn runs(&self, namespace: &str, name: &str) -> Result<bool, Status> {
        let pod = Status::found(self.registry.api::<Pod>().get(Some(namespace), name).await)?;
        Ok(pod.and_then(|pod| pod.spec?.node_name).as_deref() == Some(self.node))
    }
}
