//! ValidatingAdmissionPolicy and MutatingAdmissionPolicy: CEL expressions that validate and mutate writes.
//!
//! Each server compiles a policy when it first sees it and keeps it in memory. [`phalanx_api::policy`] evaluates it.
//! Policies apply to everything that users write, and to what controllers create on their behalf, such as the pods of a
//! ReplicaSet. The cluster's internal writes bypass them, or a careless policy could keep nodes from joining and
//! servers from starting. Writes to policies and bindings bypass them too, so that a policy that rejects everything can
//! still be deleted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::sync::{Arc, LazyLock};

use parking_lot::Mutex;
use serde_json::{Value, json};

use crate::followed::{Change, Followed};
use crate::{Guard, ListOptions, Registry, codec, scale};
use phalanx_api::kinds::parse_group_version;
use phalanx_api::policy::{Binding, Call, Facts, Parameters, Policy, failure_note};
use phalanx_api::webhook::Operation;
use phalanx_api::{Cause, Kind, Kinds, Object, Reason, Status, cause, meta};
use phalanx_cel::{Authorizer, Decision, Question};
use phalanx_store::KeyValue;

const GROUP: &str = "admissionregistration.k8s.io";
const PREFIX: &str = "/registry/admissionregistration.k8s.io/";
/// The audit annotation that lists the failures that did not deny the request.
const FAILURES: &str = "validation.policy.admission.k8s.io/validation_failure";
const FAILURES_MAX: usize = 50;

/// The user that policies see for cluster components: one of the service accounts of Kubernetes' controllers.
static CLUSTER: LazyLock<Value> = LazyLock::new(|| {
    let groups = ["system:serviceaccounts", "system:serviceaccounts:kube-system", "system:authenticated"];
    json!({"username": "system:serviceaccount:kube-system:phalanx", "groups": groups})
});

/// This server's compiled policies.
pub(crate) struct Policies(Mutex<State>);

struct State {
    range: Followed,
    validating: Known,
    mutating: Known,
    now: Arc<Hooks>,
}

/// The policies and bindings of one kind, by store key.
#[derive(Default)]
struct Known {
    policies: BTreeMap<Arc<str>, Arc<Policy>>,
    bindings: BTreeMap<Arc<str>, Arc<Binding>>,
}

/// The policies that have bindings.
#[derive(Default)]
struct Hooks {
    validating: Vec<Hook>,
    mutating: Vec<Hook>,
}

struct Hook {
    policy: Arc<Policy>,
    bindings: Vec<Arc<Binding>>,
}

impl Default for Policies {
    fn default() -> Self {
        let range = Followed::new(PREFIX.to_owned());
        Policies(Mutex::new(State {
            range,
            validating: Known::default(),
            mutating: Known::default(),
            now: Arc::default(),
        }))
    }
}

impl Known {
    fn hooks(&self) -> Vec<Hook> {
        let bound = |policy: &Arc<Policy>| {
            let own = self.bindings.values().filter(|binding| binding.policy == policy.name);
            Hook { policy: Arc::clone(policy), bindings: own.cloned().collect() }
        };
        self.policies.values().map(bound).filter(|hook| !hook.bindings.is_empty()).collect()
    }

    fn remove(&mut self, key: &str) {
        self.policies.remove(key);
        self.bindings.remove(key);
    }
}

impl State {
    fn put(&mut self, kinds: &Kinds, kv: &KeyValue) {
        let plural = kv.key.strip_prefix(PREFIX).and_then(|rest| rest.split('/').next()).unwrap_or_default();
        let Some(kind) = kinds.by_resource(GROUP, "v1", plural) else { return };
        let known = match kind.kind.as_str() {
            "ValidatingAdmissionPolicy" | "ValidatingAdmissionPolicyBinding" => &mut self.validating,
            "MutatingAdmissionPolicy" | "MutatingAdmissionPolicyBinding" => &mut self.mutating,
            _ => return,
        };
        let Some(object) = codec::legible(kind, kv) else { return };
        let key = Arc::clone(&kv.key);
        if kind.kind.ends_with("Binding") {
            known.bindings.insert(key, Arc::new(Binding::new(&object)));
        } else {
            known.policies.insert(key, Arc::new(Policy::new(&object)));
        }
    }
}

/// A write to evaluate policies on.
#[derive(Clone, Copy)]
pub(crate) struct Written<'a> {
    pub kind: &'a Kind,
    /// Empty for the object itself.
    pub subresource: &'a str,
    pub operation: Operation,
    pub namespace: &'a str,
    pub name: &'a str,
    /// The current object, or null for a create.
    pub old: &'a Object,
    pub by_user: bool,
    pub dry_run: bool,
}

/// A policy and binding that match a write.
struct Invocation {
    policy: Arc<Policy>,
    binding: Arc<Binding>,
    /// The version that the policy matches, if it differs from the request's.
    seen: Option<Arc<Kind>>,
    /// The parameter objects, or the error from resolving them.
    parameters: Result<Vec<Value>, String>,
}

/// A write, converted to one API version.
struct View<'a> {
    seen: Option<Arc<Kind>>,
    object: Cow<'a, Object>,
    old: Cow<'a, Object>,
    request: Value,
}

/// Implements the `authorizer` variable of expressions.
pub(crate) struct Rights<'a>(pub Option<&'a dyn Guard>);

impl Authorizer for Rights<'_> {
    fn check(&self, question: &Question) -> Decision {
        match self.0 {
            Some(guard) => guard.decide(question),
            // A request without a guard may do everything.
            None if question.service_account.is_none() => Decision { allowed: true, ..Decision::default() },
            None => Decision {
                error: Some("the permissions of other users cannot be checked here".to_owned()),
                ..Decision::default()
            },
        }
    }
}

impl Registry {
    /// # Errors
    /// 503 while the policies cannot be read, so that no write bypasses them.
    fn known_policies(&self) -> Result<Arc<Hooks>, Status> {
        let state = &mut *self.policies.0.lock();
        let changes = state.range.changes(&*self.store);
        if !state.range.is_current() {
            return Err(Status::service_unavailable("the admission policies are not loaded yet", 1));
        }
        if changes.is_empty() {
            return Ok(Arc::clone(&state.now));
        }
        for change in changes {
            match change {
                Change::All(all) => {
                    (state.validating, state.mutating) = (Known::default(), Known::default());
                    all.iter().for_each(|kv| state.put(&self.kinds, kv));
                }
                Change::Put(kv) => state.put(&self.kinds, &kv),
                Change::Gone(key) => {
                    state.validating.remove(&key);
                    state.mutating.remove(&key);
                }
            }
        }
        state.now = Arc::new(Hooks { validating: state.validating.hooks(), mutating: state.mutating.hooks() });
        Ok(Arc::clone(&state.now))
    }

    /// Whether there is any policy.
    ///
    /// # Errors
    /// 503 while the policies cannot be read.
    pub(crate) fn has_policies(&self) -> Result<bool, Status> {
        let hooks = self.known_policies()?;
        Ok(!hooks.mutating.is_empty() || !hooks.validating.is_empty())
    }

    /// Applies the mutating policies before validation. Returns whether any of them changed the object.
    ///
    /// # Errors
    /// 403 if a policy fails.
    pub(crate) async fn change_by_policies(&self, written: &Written<'_>, object: &mut Object) -> Result<bool, Status> {
        // A scale is not the object that is stored.
        if self.is_past(written, object) || written.subresource == "scale" {
            return Ok(false);
        }
        let hooks = self.known_policies()?;
        if hooks.mutating.is_empty() {
            return Ok(false);
        }
        let place = Box::pin(self.place(written)).await;
        let invocations = Box::pin(self.invocations(&hooks.mutating, written, &place, object)).await;
        let rights = Rights(self.guard.as_deref());
        // The change count after each policy ran. A policy that asks for reinvocation runs again if the object changed
        // after it.
        let (mut changes, mut seen) = (0, vec![0; invocations.len()]);
        for is_again in [false, true] {
            for (at, invocation) in invocations.iter().enumerate() {
                let Invocation { policy, binding, parameters, .. } = invocation;
                if is_again && (!policy.again || seen[at] == changes) {
                    continue;
                }
                let refused = |why: &str| {
                    let (policy, binding) = (&policy.name, &binding.name);
                    mutation_failed(
                        written.kind,
                        written.name,
                        &format!("policy '{policy}' with binding '{binding}' denied request: {why}"),
                    )
                };
                let parameters = match (parameters, policy.fault()) {
                    (Ok(parameters), None) => parameters.as_slice(),
                    _ if policy.is_optional => continue,
                    (Err(why), _) => return Err(refused(&format!("failed to configure binding: {why}"))),
                    (_, Some(why)) => return Err(refused(why)),
                };
                for parameters in parameters {
                    let view =
                        Box::pin(self.view(written, invocation.seen.clone(), object, written.old, &place)).await?;
                    let kind = view.seen.as_deref().unwrap_or(written.kind);
                    let facts = Facts {
                        object: &view.object,
                        old: &view.old,
                        request: &view.request,
                        parameters,
                        namespace: &place,
                        authorizer: &rights,
                    };
                    let next = match policy.applies(facts) {
                        Ok(true) => policy.mutate(&Call { kind, ..self.call(written, &place) }, facts),
                        Ok(false) => continue,
                        Err(why) => Err(why),
                    };
                    let next = match next {
                        Ok(next) if next == *view.object => continue,
                        Ok(next) => Box::pin(self.as_version(kind, written.kind, &next)).await?,
                        Err(_) if policy.is_optional => continue,
                        Err(why) => return Err(refused(&why)),
                    };
                    drop(view);
                    *object = next;
                    changes += 1;
                }
                seen[at] = changes;
            }
        }
        Ok(changes > 0)
    }

    /// Evaluates the validating policies. `object` is the final object, or null for a deletion.
    ///
    /// # Errors
    /// The first denial, with Kubernetes' message.
    pub(crate) async fn validate_by_policies(&self, written: &Written<'_>, object: &Object) -> Result<(), Status> {
        if self.is_past(written, object) {
            return Ok(());
        }
        let hooks = self.known_policies()?;
        if hooks.validating.is_empty() {
            return Ok(());
        }
        let place = Box::pin(self.place(written)).await;
        let (object, old) = (shown(written, object), shown(written, written.old));
        let invocations = Box::pin(self.invocations(&hooks.validating, written, &place, &object)).await;
        let rights = Rights(self.guard.as_deref());
        let (mut denied, mut failures, mut views) = (None, Vec::new(), Vec::<View<'_>>::new());
        for Invocation { policy, binding, seen, parameters } in &invocations {
            // Most policies match the same version, so conversions are reused.
            let at = match views.iter().position(|view| view.seen == *seen) {
                Some(at) => at,
                None => {
                    views.push(Box::pin(self.view(written, seen.clone(), &object, &old, &place)).await?);
                    views.len() - 1
                }
            };
            let View { object, old, request, .. } = &views[at];
            let (of, by) = (&policy.name, &binding.name);
            let mut deny = |why: &str, reason: &str| {
                let why = format!("ValidatingAdmissionPolicy '{of}' with binding '{by}' denied request: {why}");
                denied.get_or_insert_with(|| refusal(written.kind, written.name, &why, reason));
            };
            let parameters = match parameters {
                Ok(parameters) => parameters.as_slice(),
                Err(_) if policy.is_optional => continue,
                Err(why) => {
                    deny(&format!("failed to configure binding: {why}"), "Invalid");
                    continue;
                }
            };
            for parameters in parameters {
                let (namespace, authorizer) = (&place, &rights);
                let verdict = policy.validate(Facts { object, old, request, parameters, namespace, authorizer });
                for denial in &verdict.denials {
                    for action in &binding.actions {
                        match action.as_str() {
                            "Deny" => deny(&denial.message, &denial.reason),
                            "Warn" => self.warn(format!(
                                "Validation failed for ValidatingAdmissionPolicy '{of}' with binding '{by}': {}",
                                denial.message
                            )),
                            _ => failures.push(failure_note(of, by, denial, &binding.actions)),
                        }
                    }
                }
                verdict.failures.iter().for_each(|why| deny(why, "Invalid"));
                for (key, value) in verdict.notes {
                    self.annotate(format!("{of}/{key}"), value);
                }
            }
        }
        if !failures.is_empty() {
            failures.truncate(FAILURES_MAX);
            self.annotate(FAILURES.to_owned(), Value::Array(failures).to_string());
        }
        denied.map_or(Ok(()), Err)
    }

    fn call<'a>(&'a self, written: &Written<'a>, place: &'a Object) -> Call<'a> {
        let Written { kind, subresource, operation, namespace, name, old, dry_run, .. } = *written;
        let user = self.user.as_deref().unwrap_or(&CLUSTER);
        Call { kind, subresource, operation, namespace, name, old, place, user, dry_run }
    }

    /// Whether a write bypasses all policies. See the module documentation.
    pub(crate) fn is_past(&self, written: &Written<'_>, object: &Object) -> bool {
        let is_for_users = written.operation == Operation::Create && meta::controller(object).is_some();
        self.is_unasked || is_policy_or_binding(written.kind) || !(written.by_user || is_for_users)
    }

    /// Converts a write to the version that a policy matches.
    async fn view<'a>(
        &self,
        written: &Written<'_>,
        seen: Option<Arc<Kind>>,
        object: &'a Object,
        old: &'a Object,
        place: &Object,
    ) -> Result<View<'a>, Status> {
        let request = self.call(written, place).request(seen.as_deref().unwrap_or(written.kind));
        let (object, old) = match &seen {
            // The object of a subresource has only one version.
            Some(kind) if written.kind.subresource(written.subresource).is_none_or(|sub| sub.kind == kind.kind) => (
                Cow::Owned(self.as_version(written.kind, kind, object).await?),
                Cow::Owned(self.as_version(written.kind, kind, old).await?),
            ),
            _ => (Cow::Borrowed(object), Cow::Borrowed(old)),
        };
        Ok(View { seen, object, old, request })
    }

    /// The Namespace object of a write, or null if there is none.
    async fn place(&self, written: &Written<'_>) -> Object {
        let Some(kind) = self.kinds.by_kind("", "v1", "Namespace").filter(|_| written.kind.namespaced) else {
            return Value::Null;
        };
        match self.get_local(kind, None, written.namespace).await {
            Ok(place) => place,
            // The namespace may be too new for the local replica. If it is missing, the write is rejected elsewhere.
            Err(_) => self.get(kind, None, written.namespace).await.unwrap_or_default(),
        }
    }

    async fn invocations(
        &self,
        hooks: &[Hook],
        written: &Written<'_>,
        place: &Object,
        object: &Object,
    ) -> Vec<Invocation> {
        let (call, versions) = (self.call(written, place), self.served_versions(written.kind));
        let mut found = Vec::new();
        for Hook { policy, bindings } in hooks {
            let Some(wanted) = policy.constraints.wants(&call, object, &versions) else { continue };
            let seen = versions.iter().find(|kind| std::ptr::eq(&***kind, wanted)).cloned();
            for binding in bindings {
                if binding.constraints.wants(&call, object, &versions).is_none() {
                    continue;
                }
                let parameters = match (&policy.parameters, &binding.parameters) {
                    (Some((version, kind)), Some(wanted)) => {
                        self.parameters(version, kind, wanted, written.namespace).await
                    }
                    _ => Ok(vec![Value::Null]),
                };
                let (policy, binding, seen) = (Arc::clone(policy), Arc::clone(binding), seen.clone());
                found.push(Invocation { policy, binding, seen, parameters });
            }
        }
        found
    }

    /// The kind that a `paramKind` names, if it is served.
    pub(super) fn parameter_kind(&self, api_version: &str, kind: &str) -> Option<Arc<Kind>> {
        let (group, version) = parse_group_version(api_version);
        let known = self.kinds.by_kind(group, version, kind).cloned();
        known.or_else(|| self.served().by_kind(group, version, kind).cloned())
    }

    /// The objects that a policy takes its parameters from.
    async fn parameters(
        &self,
        api_version: &str,
        kind: &str,
        wanted: &Parameters,
        namespace: &str,
    ) -> Result<Vec<Value>, String> {
        let Some(kind) = self.parameter_kind(api_version, kind) else {
            return Err(format!("failed to find resource referenced by paramKind: '{api_version}, Kind={kind}'"));
        };
        let namespace = match (kind.namespaced, wanted.namespace.as_str()) {
            (true, "") if namespace.is_empty() => {
                return Err(
                    "cannot use namespaced paramRef in policy binding that matches cluster-scoped resources".to_owned()
                );
            }
            (true, "") => Some(namespace),
            (true, own) => Some(own),
            (false, "") => None,
            (false, _) => {
                return Err("paramRef.namespace must not be provided for a cluster-scoped `paramKind`".to_owned());
            }
        };
        let found = match &wanted.name {
            Some(name) => {
                let mut found = self.get_local(&kind, namespace, name).await;
                if found.as_ref().is_err_and(|status| status.http_code() == 404) {
                    // Confirm with a linearizable read before rejecting.
                    found = self.get(&kind, namespace, name).await;
                }
                match found {
                    Err(status) if status.http_code() == 404 => Vec::new(),
                    found => vec![found.map_err(|status| status.message)?],
                }
            }
            None => {
                let options = ListOptions { label: wanted.selector.clone(), ..ListOptions::local() };
                self.list(&kind, namespace, &options).await.map_err(|status| status.message)?.items
            }
        };
        if found.is_empty() && wanted.must_exist {
            return Err("no params found for policy binding with `Deny` parameterNotFoundAction".to_owned());
        }
        Ok(found)
    }
}

pub(super) fn is_policy_or_binding(kind: &Kind) -> bool {
    kind.group == GROUP && kind.kind.contains("AdmissionPolicy")
}

/// The object that policies see: the Scale for a `scale` request, else the object itself.
fn shown<'a>(written: &Written<'_>, object: &'a Object) -> Cow<'a, Object> {
    match written.subresource {
        "scale" if !object.is_null() => Cow::Owned(scale::of(written.kind, object)),
        _ => Cow::Borrowed(object),
    }
}

fn refusal(kind: &Kind, name: &str, why: &str, reason: &str) -> Status {
    let mut status = Status::forbidden(kind, name, why);
    (status.code, status.reason) = match reason {
        "Forbidden" => (403, Some(Reason::Forbidden)),
        "Unauthorized" => (401, Some(Reason::Unauthorized)),
        "RequestEntityTooLarge" => (413, Some(Reason::RequestEntityTooLarge)),
        _ => (422, Some(Reason::Invalid)),
    };
    because(status, why).caused_by(cause::Cause::PolicyDenied)
}

/// The error for a mutating policy that failed.
fn mutation_failed(kind: &Kind, name: &str, why: &str) -> Status {
    let status = Status::forbidden(kind, name, why);
    because(Status { message: why.to_owned(), reason: Some(Reason::Invalid), ..status }, why)
}

fn because(mut status: Status, why: &str) -> Status {
    if let Some(details) = &mut status.details {
        details.causes.push(Cause { message: why.to_owned(), ..Cause::default() });
    }
    status
}
