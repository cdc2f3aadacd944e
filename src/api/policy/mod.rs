//! Policies of admission: ValidatingAdmissionPolicy and MutatingAdmissionPolicy, compiled once and asked about each write
//! (`pkg/admission/plugin/policy` of apiserver).
//!
//! ```text
//! policy (an object) ──Policy::new──▶ constraints, conditions, variables, rules ── wrong ones are refused when it is written
//! write ──Call──▶ Constraints::are_for ──▶ Facts ──▶ Policy::{applies, validate, mutate}
//! ```
//! Pure: who asks has found the parameters and the namespace, and does what the bindings say.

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

/// Where a policy counts, and what it does there.
#[derive(Clone, Debug)]
pub struct Binding {
    pub name: String,
    /// The name of its policy.
    pub policy: String,
    /// Narrows what the policy is for.
    pub constraints: Constraints,
    pub parameters: Option<Parameters>,
    /// `Deny`, `Warn` and `Audit`.
    pub actions: Vec<String>,
}

/// Which objects a policy takes its parameters from.
#[derive(Clone, Debug)]
pub struct Parameters {
    /// Empty: where the request is.
    pub namespace: String,
    /// One of them, or all that are selected.
    pub name: Option<String>,
    pub selector: LabelSelector,
    /// Nothing is let through while there are none.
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

/// What of a policy's expressions makes no sense.
pub(crate) fn check(policy: &Object, causes: &mut Causes) {
    refuse(Policy::new(policy).wrong, causes);
}

/// The same for the `matchConditions` of a webhook.
pub(crate) fn check_conditions(conditions: &Value, path: &str, causes: &mut Causes) {
    refuse(Conditions::new(conditions, path).1, causes);
}

fn refuse(all: Vec<Wrong>, causes: &mut Causes) {
    for Wrong { path, text, why } in all {
        causes.invalid(path, &text.into(), &why);
    }
}
