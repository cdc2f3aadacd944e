//! Calls admission webhooks in Kubernetes' order.
//!
//! ```text
//!   mutate     sequentially, each on the previous one's result; then again for those that need reinvocation
//!   (defaults and the kind's own rules)
//!   validate   concurrently, on the object to be stored
//! ```
//! As in Kubernetes, webhooks apply to writes by users and by controllers, so a sidecar is also injected into a
//! ReplicaSet's pods. They do not apply to webhook configurations, so that a webhook that rejects everything can be
//! removed. Nor do they apply to bulk bindings and status reports, to bootstrap objects, or to the deletion of old
//! events. `own` decides when a webhook's own pods bypass it. The [`Caller`] makes the requests, and
//! [`phalanx_api::webhook`] matches rules and selectors.

mod conditions;
mod convert;
mod known;
mod own;

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use futures::future::{BoxFuture, join_all};
use serde_json::{Value, json};

use super::Registry;
use super::admission::Written;
use convert::conversion_of;
use known::{Hooks, Known};
use phalanx_api::webhook::{Asked, Client, Hook, review};
use phalanx_api::{FieldValidation, Kind, Object, Patch, Status, apply_patch, conform_object, set_defaults};

/// The API group of webhook configurations, which is exempt from webhooks.
const CONFIGURATIONS: &str = "admissionregistration.k8s.io";
/// After this time, no more webhooks are called for a request. This is Kubernetes' request timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Sends requests to webhooks.
pub trait Caller: Send + Sync {
    /// Sends a review and returns the response. Must finish within `within`, and must limit the size of the response.
    ///
    /// # Errors
    /// A description of the failure, in Kubernetes' wording.
    fn call<'a>(&'a self, client: &'a Client, review: Bytes, within: Duration) -> BoxFuture<'a, Result<Bytes, String>>;
}

/// One server's view of the cluster's webhooks.
pub struct Webhooks {
    caller: Arc<dyn Caller>,
    mutating: Known,
    validating: Known,
}

impl Webhooks {
    pub fn new(caller: Arc<dyn Caller>) -> Arc<Webhooks> {
        let [mutating, validating] = ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"].map(Known::new);
        Arc::new(Webhooks { caller, mutating, validating })
    }
}

/// The state of mutating admission for one object, across rounds.
#[derive(Default)]
pub(super) struct Rounds {
    /// `None` before the first round.
    hooks: Option<Hooks>,
    began: Option<Instant>,
    /// The indexes of the webhooks that request reinvocation.
    minding: Vec<usize>,
    /// The subset to reinvoke, because the object changed after they ran.
    again: Vec<usize>,
    /// The result of the previous round.
    left: Object,
}

impl Registry {
    /// Enables admission webhooks.
    #[must_use]
    pub fn with_webhooks(self, webhooks: Arc<Webhooks>) -> Registry {
        Registry { webhooks: Some(webhooks), ..self }
    }

    /// Returns a handle whose writes bypass policies and webhooks, for objects that must exist before a webhook can
    /// run.
    #[must_use]
    pub fn unasked(&self) -> Registry {
        Registry { is_unasked: true, ..self.clone() }
    }

    /// Whether any webhook might apply to writes of a kind.
    pub(super) fn has_webhooks(&self, kind: &Kind) -> Result<bool, Status> {
        let Some(webhooks) = self.webhooks_for(kind) else { return Ok(false) };
        Ok(!webhooks.mutating.hooks(self)?.is_empty() || !webhooks.validating.hooks(self)?.is_empty())
    }

    fn webhooks_for(&self, kind: &Kind) -> Option<&Webhooks> {
        self.webhooks.as_deref().filter(|_| !self.is_unasked && kind.group != CONFIGURATIONS)
    }

    /// Calls the mutating webhooks and returns whether they changed the object. Called twice with the same `rounds`.
    /// Between the calls, the other mutating stages run on the webhooks' result.
    ///
    /// # Errors
    /// A webhook's rejection, or 500 if a required webhook cannot be called.
    pub(super) async fn mutate(
        &self,
        asked: &Asked<'_>,
        object: &mut Object,
        rounds: &mut Rounds,
    ) -> Result<bool, Status> {
        let Some(webhooks) = self.webhooks_for(asked.kind) else { return Ok(false) };
        let is_second = rounds.hooks.is_some();
        let hooks = match &rounds.hooks {
            Some(hooks) => Arc::clone(hooks),
            None => webhooks.mutating.hooks(self)?,
        };
        rounds.hooks = Some(Arc::clone(&hooks));
        if is_second && rounds.left != *object {
            rounds.again.append(&mut rounds.minding);
        }
        if hooks.is_empty() || (is_second && rounds.again.is_empty()) {
            return Ok(false);
        }
        let (user, versions) = (self.asker(asked.manager), self.served_versions(asked.kind));
        let asked = &Asked { user: &user, ..*asked };
        let began = *rounds.began.get_or_insert_with(Instant::now);
        let (mut place, mut changed) = (None, false);
        for (at, hook) in hooks.iter().enumerate() {
            if is_second && !rounds.again.contains(&at) {
                continue;
            }
            let Some(seen) = Box::pin(self.is_for(hook, asked, Some(&*object), &versions, &mut place)).await? else {
                continue;
            };
            in_time(began)?;
            let patch = Box::pin(self.ask(webhooks, hook, asked, seen, Some(&*object), true)).await?;
            if let Some(patch) = patch {
                let next = Box::pin(self.patched(hook, asked, seen, object, &patch)).await?;
                if next != *object {
                    *object = next;
                    changed = true;
                    rounds.again.append(&mut rounds.minding);
                }
            }
            if hook.again && !is_second {
                rounds.minding.push(at);
            }
        }
        if !rounds.minding.is_empty() || !rounds.again.is_empty() {
            rounds.left = object.clone();
        }
        Ok(changed)
    }

    /// Calls the validating webhooks. `new` is `None` for a deletion.
    ///
    /// # Errors
    /// As [`Registry::mutate`].
    pub(super) async fn validate(&self, asked: &Asked<'_>, new: Option<&Object>) -> Result<(), Status> {
        let Some(webhooks) = self.webhooks_for(asked.kind) else { return Ok(()) };
        let hooks = webhooks.validating.hooks(self)?;
        if hooks.is_empty() {
            return Ok(());
        }
        let (user, versions) = (self.asker(asked.manager), self.served_versions(asked.kind));
        let asked = &Asked { user: &user, ..*asked };
        let (mut place, mut asking) = (None, Vec::new());
        for hook in hooks.iter() {
            if let Some(seen) = Box::pin(self.is_for(hook, asked, new, &versions, &mut place)).await? {
                asking.push(self.ask(webhooks, hook, asked, seen, new, false));
            }
        }
        join_all(asking).await.into_iter().try_for_each(|answer| answer.map(drop))
    }

    /// Runs policies and webhooks on a request that does not write an object: a connect, a binding or an eviction. They
    /// may not mutate it.
    ///
    /// # Errors
    /// The rejection from a policy or webhook, or 500 if a required webhook cannot be called.
    pub async fn ask_about(&self, asked: &Asked<'_>, carried: &Object) -> Result<(), Status> {
        let Asked { kind, subresource, operation, namespace, name, dry_run, .. } = *asked;
        let by_user = self.user.is_some();
        let written = Written { kind, subresource, operation, namespace, name, old: &Value::Null, by_user, dry_run };
        self.validate_by_policies(&written, carried).await?;
        self.ask_webhooks(asked, Some(carried)).await
    }

    /// Like `ask_about`, but only for webhooks. Also used for deletions.
    pub(super) async fn ask_webhooks(&self, asked: &Asked<'_>, carried: Option<&Object>) -> Result<(), Status> {
        let Some(webhooks) = self.webhooks_for(asked.kind) else { return Ok(()) };
        let hooks = webhooks.mutating.hooks(self)?;
        if !hooks.is_empty() {
            let (user, versions) = (self.asker(asked.manager), self.served_versions(asked.kind));
            let asked = &Asked { user: &user, ..*asked };
            let (mut place, began) = (None, Instant::now());
            for hook in hooks.iter() {
                let Some(seen) = self.is_for(hook, asked, carried, &versions, &mut place).await? else { continue };
                in_time(began)?;
                if self.ask(webhooks, hook, asked, seen, carried, true).await?.is_some() {
                    return Err(Status::internal(format!(
                        "admission webhook {:?} attempted to modify the object, which is not supported for this operation",
                        hook.name
                    )));
                }
            }
        }
        self.validate(asked, carried).await
    }

    /// The `userInfo` for webhooks: the user, or a cluster component under its Kubernetes name.
    fn asker(&self, manager: &str) -> Value {
        match (&self.user, manager) {
            (Some(user), _) => (**user).clone(),
            (None, "") => json!({"username": "system:apiserver", "groups": ["system:masters", "system:authenticated"]}),
            (None, manager) => json!({
                "username": format!("system:serviceaccount:kube-system:{manager}"),
                "groups": [
                    "system:serviceaccounts", "system:serviceaccounts:kube-system", "system:authenticated",
                ],
            }),
        }
    }

    /// The other versions under which the same objects are served.
    pub(super) fn served_versions(&self, kind: &Kind) -> Vec<Arc<Kind>> {
        let prefix = kind.storage_prefix();
        let is_other = |other: &&Arc<Kind>| {
            other.plural == kind.plural && other.api_version() != kind.api_version() && other.storage_prefix() == prefix
        };
        self.served().iter().filter(is_other).cloned().collect()
    }

    /// The version in which a webhook receives the request, or `None` if it does not match. `place` caches the
    /// request's Namespace.
    async fn is_for<'k>(
        &self,
        hook: &Hook,
        asked: &Asked<'k>,
        new: Option<&Object>,
        versions: &'k [Arc<Kind>],
        place: &mut Option<Object>,
    ) -> Result<Option<&'k Kind>, Status> {
        let Some(seen) = hook.wants(asked, versions).filter(|_| hook.selects(asked, new)) else { return Ok(None) };
        let (is_selected, has_conditions) = (hook.minds_namespace(asked), !hook.conditions.is_empty());
        if place.is_none() && (is_selected || has_conditions && asked.kind.namespaced) {
            *place = Some(self.place_of(asked, new).await?);
        }
        if is_selected && place.as_ref().is_some_and(|namespace| !hook.selects_namespace(namespace)) {
            return Ok(None);
        }
        if !has_conditions {
            return Ok(Some(seen));
        }
        let new = self.shown(asked, asked.kind, seen, new).await?.unwrap_or_default();
        let old = self.shown(asked, asked.kind, seen, asked.old).await?.unwrap_or_default();
        let namespace = place.as_ref().filter(|_| asked.kind.namespaced).unwrap_or(&Value::Null);
        match conditions::hold(hook, asked, seen, (&new, &old), namespace, self.guard.as_deref()) {
            Ok(holds) => Ok(holds.then_some(seen)),
            Err(_) if hook.is_optional => Ok(None),
            Err(why) => Err(Status::forbidden(asked.kind, asked.name, &why)),
        }
    }

    /// The Namespace that `namespaceSelector` is matched against. For a Namespace, that is its own new state.
    async fn place_of(&self, asked: &Asked<'_>, new: Option<&Object>) -> Result<Object, Status> {
        if let Some(new) = new.filter(|_| asked.kind.is("", "Namespace") && asked.subresource.is_empty()) {
            return Ok(new.clone());
        }
        let kind = self.kinds.by_kind("", "v1", "Namespace").ok_or_else(Status::unknown_resource)?;
        match self.get_local(kind, None, asked.place()).await {
            // Confirm with a linearizable read before rejecting.
            Err(status) if status.http_code() == 404 => self.get(kind, None, asked.place()).await,
            found => found,
        }
    }

    /// Calls one webhook and returns its patch. A failure is ignored if its `failurePolicy` allows that.
    async fn ask(
        &self,
        webhooks: &Webhooks,
        hook: &Hook,
        asked: &Asked<'_>,
        seen: &Kind,
        new: Option<&Object>,
        changes: bool,
    ) -> Result<Option<Patch>, Status> {
        if asked.dry_run && !hook.is_dry {
            return Err(review::not_dry(&hook.name));
        }
        let uid = uuid::Uuid::new_v4().to_string();
        let new = self.shown(asked, asked.kind, seen, new).await?;
        let old = self.shown(asked, asked.kind, seen, asked.old).await?;
        let question = review::question(hook, asked, seen, (new.as_ref(), old.as_ref()), &uid);
        let question = serde_json::to_vec(&question).map_err(Status::internal)?;
        let called = webhooks.caller.call(&hook.client, question.into(), hook.timeout).await;
        let answer = match called {
            Ok(body) => review::answer(hook, &uid, changes, &body)
                .map_err(|why| format!("received invalid webhook response: {why}")),
            Err(why) => {
                let url = format!("{}?timeout={}s", hook.client.url(), hook.timeout.as_secs());
                Err(format!("failed to call webhook: Post {url:?}: {why}"))
            }
        };
        let answer = match answer {
            Ok(answer) => answer,
            Err(why) if hook.is_optional => {
                tracing::warn!(
                    webhook = hook.name,
                    why,
                    "a webhook failed and was skipped because its failurePolicy is Ignore"
                );
                return Ok(None);
            }
            Err(why) => {
                if !self.is_needed_for_recovery(hook, asked, new.as_ref()).await {
                    return Err(review::failed(&hook.name, &why));
                }
                tracing::warn!(
                    webhook = hook.name,
                    why,
                    "skipped an unreachable webhook so that its own pods can recover"
                );
                return Ok(None);
            }
        };
        answer.warnings.into_iter().for_each(|warning| self.warn(warning));
        answer.notes.into_iter().for_each(|(key, note)| self.annotate(key, note));
        answer.verdict.map(|()| answer.patch)
    }

    /// Converts an object to or from the version that a webhook matches. The object of a subresource has only one
    /// version.
    async fn shown(
        &self,
        asked: &Asked<'_>,
        from: &Kind,
        to: &Kind,
        object: Option<&Object>,
    ) -> Result<Option<Object>, Status> {
        match object {
            Some(object) if !is_carried(asked) => self.as_version(from, to, object).await.map(Some),
            object => Ok(object.cloned()),
        }
    }

    /// Converts an object to another version of its kind.
    ///
    /// # Errors
    /// The conversion webhook's error.
    pub(super) async fn as_version(&self, from: &Kind, to: &Kind, object: &Object) -> Result<Object, Status> {
        let mut shown = object.clone();
        if from.api_version() == to.api_version() || object.is_null() {
            return Ok(shown);
        }
        from.write(&mut shown);
        if let Some(conversion) = conversion_of(to) {
            let made = self.convert(conversion, std::slice::from_ref(&shown), &to.api_version()).await?;
            shown = made.into_iter().next().unwrap_or(shown);
        }
        to.read(&mut shown);
        Ok(shown)
    }

    /// Applies a webhook's patch, and conforms the result to the kind's schema.
    async fn patched(
        &self,
        hook: &Hook,
        asked: &Asked<'_>,
        seen: &Kind,
        object: &Object,
        patch: &Patch,
    ) -> Result<Object, Status> {
        let wrong = |status: Status| {
            let why = status.message;
            Status::internal(format!("the patch of admission webhook {:?} cannot be applied: {why}", hook.name))
        };
        let shown = self.shown(asked, asked.kind, seen, Some(object)).await?.unwrap_or_default();
        let next = apply_patch(seen, &shown, patch).map_err(wrong)?;
        if is_carried(asked) {
            return Ok(next);
        }
        let next = conform_object(seen, next, FieldValidation::Ignore).map_err(wrong)?.object;
        let mut next = self.shown(asked, seen, asked.kind, Some(&next)).await?.unwrap_or_default();
        set_defaults(asked.kind, &mut next);
        Ok(next)
    }
}

/// Checks that there is time left to call another webhook.
fn in_time(began: Instant) -> Result<(), Status> {
    match began.elapsed() < REQUEST_TIMEOUT {
        true => Ok(()),
        false => Err(Status::timeout("request did not complete within requested timeout", 0)),
    }
}

/// Whether the request's body is a different object from the one that its URL names.
fn is_carried(asked: &Asked<'_>) -> bool {
    asked.kind.subresource(asked.subresource).is_some_and(|sub| sub.kind != asked.kind.kind)
}
