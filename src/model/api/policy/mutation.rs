//! The mutations of a MutatingAdmissionPolicy: expressions that produce an apply configuration or a JSON patch.

use phalanx_cel::{BUDGET, Declared, Type};
use serde_json::Value;

use super::expressions::{Compiler, Expression, Facts, Scope};
use super::{Call, Policy};
use crate::decode::conform_object;
use crate::fields::{items, text};
use crate::patch::{JSON_PATCH, apply_patch, parse_patch};
use crate::{FieldValidation, Kind, Object, managed, set_defaults};

/// The fields that identify an object.
const IDENTITY: [&str; 5] = ["/apiVersion", "/kind", "/metadata/name", "/metadata/namespace", "/metadata/uid"];

#[derive(Debug)]
pub(super) struct Mutation {
    expression: Expression,
    /// The expression produces JSON patch operations instead of an object.
    is_patch: bool,
}

impl Mutation {
    pub fn all(compiler: &mut Compiler, list: &Value, declared: Declared) -> Vec<Mutation> {
        let declared = declared.with_changes();
        let mut all = Vec::new();
        for (at, mutation) in items(list).iter().enumerate() {
            let is_patch = mutation["patchType"] == "JSONPatch";
            let field = if is_patch { "jsonPatch" } else { "applyConfiguration" };
            let path = format!("spec.mutations[{at}].{field}.expression");
            // Objects that expressions construct are untyped.
            let wanted = if is_patch { vec![Type::list(Type::Dyn), Type::Dyn] } else { vec![Type::Dyn] };
            let expression = compiler.expression(path, text(&mutation[field], "expression"), &declared, &wanted);
            all.extend(expression.map(|expression| Mutation { expression, is_patch }));
        }
        all
    }

    fn change(&self, kind: &Kind, policy: &Policy, facts: Facts<'_>) -> Result<Object, String> {
        let mut scope = Scope::new(facts, &policy.variables, BUDGET);
        let made = scope.run(&self.expression)?.to_json().map_err(|why| why.to_string())?;
        let mut next = facts.object.clone();
        if self.is_patch {
            let is_tested = items(&made).iter().any(|operation| operation["op"] == "test");
            let patch = parse_patch(JSON_PATCH, made.to_string().as_bytes());
            next = match patch.and_then(|patch| apply_patch(kind, &next, &patch)) {
                Ok(next) => next,
                // A failed `test` operation means that the patch does not apply to this object.
                Err(_) if is_tested => return Ok(next),
                Err(why) => return Err(format!("JSON Patch: {why}")),
            };
        } else {
            managed::merge(kind, &mut next, &made).map_err(|why| format!("error applying patch: {why}"))?;
        }
        let mut next = conform_object(kind, next, FieldValidation::Strict).map_err(|why| why.message)?.object;
        set_defaults(kind, &mut next);
        Ok(next)
    }
}

impl Policy {
    /// Applies the policy's mutations to the object in `facts`.
    ///
    /// # Errors
    /// A description of the failure.
    pub fn mutate(&self, call: &Call<'_>, facts: Facts<'_>) -> Result<Object, String> {
        let mut object = facts.object.clone();
        for mutation in &self.mutations {
            match mutation.change(call.kind, self, Facts { object: &object, ..facts }) {
                Ok(next) => object = next,
                // Skip this mutation and keep the others.
                Err(_) if self.is_optional => {}
                Err(why) => return Err(why),
            }
        }
        // With a changed identity, the object would be stored under the wrong key.
        match IDENTITY.into_iter().find(|path| object.pointer(path) != facts.object.pointer(path)) {
            Some(path) => Err(format!("error applying patch: {path} cannot be changed")),
            None => Ok(object),
        }
    }
}
