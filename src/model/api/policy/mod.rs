//! Admission policies: ValidatingAdmissionPolicy and MutatingAdmissionPolicy, compiled once and evaluated for each
//! write (`pkg/admission/plugin/policy` of apiserver).
//!
//! ```text
//! policy (an object) ──Policy::new──▶ constraints, conditions, variables, rules ── invalid ones are rejected on write
//! write ──Call──▶ Constraints::are_for ──▶ Facts ──▶ Policy::{applies, validate, mutate}
//! ```
//! Pure: the caller resolves the parameters and the namespace, and carries out the bindings' actions.

mod call;
mod expressions;
mod matching;
mod mutation;
mod rules;
mod type_check;

#[cfg(test)]
mod tests;

use serde_json::Value;

pub use call::Call;
pub use expressions::{Conditions, Facts, Wrong};
pub use matching::Constraints;
pub use rules::{Denial, Policy, Verdict, failure_note};
pub use type_check::type_check;

use crate::fields::{items, text};
use crate::validate::Causes;
use crate::{LabelSelector, Object, meta};

/// A policy binding: the policy's scope, parameters and actions.
#[derive(Clone, Debug)]
pub struct Binding {
    pub name: String,
    /// The name of its policy.
    pub policy: String,
    /// Narrows the policy's constraints.
    pub constraints: Constraints,
    pub parameters: Option<Parameters>,
    /// `Deny`, `Warn` and `Audit`.
    pub actions: Vec<String>,
}

/// A binding's `paramRef`: selects the parameter objects.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// If empty, the request's namespace is used.
    pub namespace: String,
    /// The name of one object. If `None`, all objects that match the selector are used.
    pub name: Option<String>,
    pub selector: LabelSelector,
    /// Requests are denied while there is no parameter object.
    pub must_exist: bool,
}

impl Binding {
    pub fn new(binding: &Object) -> Binding {
        let spec = &binding["spec"];
        let reference = &spec["paramRef"];
        let parameters = reference.is_object().then(|| Parameters {
            namespace: text(reference, "namespace").to_owned(),
            name: Some(text(reference, "name").to_owned()).filter(|name| !name.is_empty()),
            selector: LabelSelector::from_object(&reference["selector"]).unwrap_or_default(),
            must_exist: reference["parameterNotFoundAction"] != "Allow",
        });
        Binding {
            name: meta::name(binding).to_owned(),
            policy: text(spec, "policyName").to_owned(),
            constraints: Constraints::new(&spec["matchResources"]),
            parameters,
            actions: items(&spec["validationActions"]).iter().filter_map(Value::as_str).map(str::to_owned).collect(),
        }
    }
}

/// Reports the expressions of a policy that do not compile.
pub(crate) fn check(policy: &Object, causes: &mut Causes) {
    refuse(Policy::new(policy).wrong, causes);
}

/// Reports the `matchConditions` of a webhook that do not compile.
pub(crate) fn check_conditions(conditions: &Value, path: &str, causes: &mut Causes) {
    refuse(Conditions::new(conditions, path).1, causes);
}

fn refuse(all: Vec<Wrong>, causes: &mut Causes) {
    for Wrong { path, text, why } in all {
        causes.invalid(path, &text.into(), &why);
    }
}
