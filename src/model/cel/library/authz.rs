//! The authorizer library: an expression builds a permission check, and the caller's `Authorizer` answers it.

use std::fmt;
use std::sync::Arc;

use super::super::eval::{failed, no_overload};
use super::super::value::{Opaque, Value};
use super::Done;

/// Answers permission checks from expressions.
pub trait Authorizer: Sync {
    /// Checks one permission. The cost limit allows two calls for each expression.
    fn check(&self, question: &Question) -> Decision;
}

/// A permission check. Empty fields were not specified.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Question {
    /// The namespace and name of a service account, or `None` for the requesting user.
    pub service_account: Option<(String, String)>,
    /// A non-resource URL path.
    pub path: Option<String>,
    /// The API group of a resource.
    pub group: String,
    /// The plural resource name.
    pub resource: String,
    /// The subresource.
    pub subresource: String,
    /// The namespace.
    pub namespace: String,
    /// The object name.
    pub name: String,
    /// A field selector that narrows the request.
    pub field_selector: String,
    /// A label selector that narrows the request.
    pub label_selector: String,
    /// Such as `create`.
    pub verb: String,
}

/// The result of a permission check.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Decision {
    /// Whether the action is allowed.
    pub allowed: bool,
    /// The reason for the decision.
    pub reason: String,
    /// Set if the check could not be evaluated.
    pub error: Option<String>,
}

/// A permission check under construction, with its authorizer.
#[derive(Clone)]
pub struct Asking<'a> {
    by: &'a dyn Authorizer,
    question: Arc<Question>,
}

impl fmt::Debug for Asking<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.question.fmt(f)
    }
}

impl<'a> Value<'a> {
    /// The variable `authorizer`.
    pub fn authorizer(by: &'a dyn Authorizer) -> Self {
        Self::asking(by, Question::default())
    }

    /// A partly built check, such as the variable `authorizer.requestResource`.
    pub fn asking(by: &'a dyn Authorizer, question: Question) -> Self {
        Value::Opaque(Opaque::Asking(Asking { by, question: Arc::new(question) }))
    }
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let asking = match args {
        [Value::Opaque(Opaque::Decision(decision))] => {
            return Some(Ok(match name {
                "allowed" => Value::Bool(decision.allowed),
                "errored" => Value::Bool(decision.error.is_some()),
                "reason" => Value::String(decision.reason.clone().into()),
                "error" => Value::String(decision.error.clone().unwrap_or_default().into()),
                _ => return None,
            }));
        }
        [Value::Opaque(Opaque::Asking(asking)), ..] => asking,
        _ => return None,
    };
    let mut question = Question::clone(&asking.question);
    let is_empty = |text: &str| text.trim().is_empty();
    match (name, &args[1..]) {
        ("path" | "resource", [Value::String(text)]) if is_empty(text) => {
            return Some(failed(format!("{name} must not be empty")));
        }
        ("path", [Value::String(path)]) => question.path = Some(path.to_string()),
        ("group", [Value::String(group)]) => question.group = group.to_string(),
        ("resource", [Value::String(resource)]) => question.resource = resource.to_string(),
        ("subresource", [Value::String(part)]) => question.subresource = part.to_string(),
        ("namespace", [Value::String(namespace)]) => question.namespace = namespace.to_string(),
        ("name", [Value::String(name)]) => question.name = name.to_string(),
        ("fieldSelector", [Value::String(selector)]) => question.field_selector = selector.to_string(),
        ("labelSelector", [Value::String(selector)]) => question.label_selector = selector.to_string(),
        ("serviceAccount", [Value::String(namespace), Value::String(name)]) => {
            question.service_account = Some((namespace.to_string(), name.to_string()));
        }
        ("check", [Value::String(verb)]) => {
            question.verb = verb.to_string();
            return Some(Ok(Value::Opaque(Opaque::Decision(Arc::new(asking.by.check(&question))))));
        }
        _ => return Some(no_overload()),
    }
    Some(Ok(Value::asking(asking.by, question)))
}
