//! A compiled policy: its validations and audit annotations.

use phalanx_cel::{BUDGET, Type, Value as Cel};
use serde_json::Value;

use super::Constraints;
use super::expressions::{
    Compiler, Conditions, Expression, Facts, OUT_OF_BUDGET, Scope, Variable, Wrong, declared, with_authorizer,
};
use super::mutation::Mutation;
use crate::fields::{items, text, text_or};
use crate::{Object, meta};

/// The maximum length of a `messageExpression` result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
/// The maximum length of an audit annotation.
const NOTE_BYTES_MAX: usize = 10 << 10;

/// A compiled validating or mutating policy.
#[derive(Debug)]
pub struct Policy {
    pub name: String,
    /// `apiVersion` and `kind` of its parameters.
    pub parameters: Option<(String, String)>,
    /// `failurePolicy: Ignore`: errors do not deny the request.
    pub is_optional: bool,
    /// `reinvocationPolicy: IfNeeded`: the policy runs again after later mutations.
    pub again: bool,
    pub constraints: Constraints,
    /// The compile errors. If there are any, every evaluation fails.
    pub wrong: Vec<Wrong>,
    conditions: Conditions,
    pub(super) variables: Vec<Variable>,
    validations: Vec<Validation>,
    notes: Vec<(String, Expression)>,
    pub(super) mutations: Vec<Mutation>,
}

#[derive(Debug)]
struct Validation {
    rule: Expression,
    /// The compiled `messageExpression`.
    message_expression: Option<Expression>,
    message: String,
    reason: String,
}

/// The reason why a policy denies a write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Denial {
    /// The index of the validation.
    pub rule: usize,
    /// Such as `Invalid`.
    pub reason: String,
    pub message: String,
}

/// The result of evaluating a policy on a write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdict {
    pub denials: Vec<Denial>,
    /// Evaluation errors that deny the request regardless of the binding's actions.
    pub failures: Vec<String>,
    /// Audit annotations, as keys and values.
    pub notes: Vec<(String, String)>,
}

impl Policy {
    /// Compiles a stored policy.
    pub fn new(policy: &Object) -> Policy {
        let spec = &policy["spec"];
        let kind = &spec["paramKind"];
        let mut compiler = Compiler::default();
        let all = with_authorizer(declared(Type::Dyn, kind.is_object().then_some(Type::Dyn)));
        let conditions = Conditions::compile(&mut compiler, &spec["matchConditions"], "spec.matchConditions", &all);
        let all = compiler.variables(&spec["variables"], "spec.variables", all);
        let mut validations = Vec::new();
        for (at, validation) in items(&spec["validations"]).iter().enumerate() {
            let path = |field: &str| format!("spec.validations[{at}].{field}");
            let (own, message) = (text(validation, "expression"), text(validation, "message").trim());
            let rule = compiler.expression(path("expression"), own, &all, &[Type::Bool]);
            let message_expression = text(validation, "messageExpression");
            let message_expression =
                compiler.expression(path("messageExpression"), message_expression, &all, &[Type::String]);
            let Some(rule) = rule else { continue };
            let message =
                if message.is_empty() { format!("failed expression: {}", own.trim()) } else { message.to_owned() };
            validations.push(Validation {
                rule,
                message_expression,
                message,
                reason: text_or(&validation["reason"], "Invalid").to_owned(),
            });
        }
        let mut notes = Vec::new();
        for (at, note) in items(&spec["auditAnnotations"]).iter().enumerate() {
            let path = format!("spec.auditAnnotations[{at}].valueExpression");
            let value = compiler.expression(path, text(note, "valueExpression"), &all, &[Type::String, Type::Null]);
            notes.extend(value.map(|value| (text(note, "key").to_owned(), value)));
        }
        let mutations = Mutation::all(&mut compiler, &spec["mutations"], all);
        Policy {
            name: meta::name(policy).to_owned(),
            parameters: kind.is_object().then(|| (text(kind, "apiVersion").to_owned(), text(kind, "kind").to_owned())),
            is_optional: spec["failurePolicy"] == "Ignore",
            again: spec["reinvocationPolicy"] == "IfNeeded",
            constraints: Constraints::new(&spec["matchConstraints"]),
            wrong: compiler.wrong,
            conditions,
            variables: compiler.variables,
            validations,
            notes,
            mutations,
        }
    }

    /// The error that prevents the policy from being evaluated, if any.
    pub fn fault(&self) -> Option<&str> {
        self.wrong.first().map(|wrong| wrong.why.as_str())
    }

    /// Whether the policy's match conditions are true.
    ///
    /// # Errors
    /// A description of the failure.
    pub fn applies(&self, facts: Facts<'_>) -> Result<bool, String> {
        self.conditions.hold(facts)
    }

    /// Turns an error into a denial, unless the failure policy is `Ignore`.
    fn failed(&self, rule: usize, message: String) -> Option<Denial> {
        (!self.is_optional).then(|| Denial { rule, reason: "Invalid".to_owned(), message })
    }

    /// Evaluates the policy's validations and audit annotations.
    pub fn validate(&self, facts: Facts<'_>) -> Verdict {
        let mut verdict = Verdict::default();
        match self.fault().map_or_else(|| self.applies(facts), |why| Err(why.to_owned())) {
            Ok(true) => {}
            Ok(false) => return verdict,
            Err(why) => {
                verdict.denials.extend(self.failed(0, why));
                return verdict;
            }
        }
        let mut scope = Scope::new(facts, &self.variables, BUDGET);
        for (at, validation) in self.validations.iter().enumerate() {
            match scope.run(&validation.rule) {
                Ok(value) if value.as_bool() == Some(true) => {}
                Ok(_) => {
                    let evaluated = validation
                        .message_expression
                        .as_ref()
                        .and_then(|expression| message(&scope.run(expression).ok()?));
                    verdict.denials.push(Denial {
                        rule: at,
                        reason: validation.reason.clone(),
                        message: evaluated.unwrap_or_else(|| validation.message.clone()),
                    });
                }
                Err(why) => {
                    let is_over = why == OUT_OF_BUDGET;
                    verdict.denials.extend(self.failed(at, why));
                    if is_over {
                        return verdict;
                    }
                }
            }
        }
        let mut scope = Scope::new(facts, &self.variables, BUDGET);
        for (key, value) in &self.notes {
            match scope.run(value) {
                Ok(value) => verdict.notes.extend(note(&value).map(|note| (key.clone(), note))),
                Err(_) if self.is_optional => {}
                Err(why) => verdict.failures.push(why),
            }
        }
        verdict
    }
}

/// The value as a message, if it is a single line within the length limit.
fn message(value: &Cel<'_>) -> Option<String> {
    let text = value.as_str()?.trim();
    (!text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n')).then(|| text.to_owned())
}

/// The value as an audit annotation, truncated to the length limit.
fn note(value: &Cel<'_>) -> Option<String> {
    let text = value.as_str()?.trim();
    let end = (0..=text.len().min(NOTE_BYTES_MAX)).rev().find(|at| text.is_char_boundary(*at)).unwrap_or_default();
    (!text.is_empty()).then(|| text[..end].to_owned())
}

/// An entry for the audit annotation that lists the failures that did not deny the request.
pub fn failure_note(policy: &str, binding: &str, denial: &Denial, actions: &[String]) -> Value {
    serde_json::json!({
        "message": denial.message, "policy": policy, "binding": binding, "expressionIndex": denial.rule, "validationActions": actions,
    })
}
