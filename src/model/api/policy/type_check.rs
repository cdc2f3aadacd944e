//! Type-checks a policy's expressions against the kinds that it matches (`validating/typechecking.go` of apiserver).
//!
//! A policy can run on objects of any type, so this only warns and never rejects. Used by the controller that writes
//! `status.typeChecking`.

use std::collections::HashMap;
use std::sync::Arc;

use phalanx_cel::Type;
use serde_json::{Map, Value, json};

use super::expressions::{Compiler, declared, with_authorizer};
use crate::custom::object_meta;
use crate::fields::{items, text};
use crate::kinds::parse_group_version;
use crate::schema::{Form, Shape, TypeId, type_of_kind};
use crate::{Kind, Kinds, Object};

/// The maximum number of kinds that one rule is checked against.
const KINDS_MAX: usize = 10;

/// Computes a ValidatingAdmissionPolicy's `status.typeChecking`. `kinds` are all served kinds.
pub fn type_check(policy: &Object, kinds: &Kinds) -> Value {
    let spec = &policy["spec"];
    let mut types = Types::default();
    let parameters = &spec["paramKind"];
    let (group, version) = parse_group_version(text(parameters, "apiVersion"));
    let parameters = parameters.is_object().then(|| {
        let kind = kinds.by_kind(group, version, text(parameters, "kind"));
        kind.map_or(Type::Dyn, |kind| types.of_kind(kind))
    });
    let mut found: Vec<(String, Vec<String>)> = Vec::new();
    for kind in wanted(spec, kinds) {
        let mut compiler = Compiler::default();
        let declared = with_authorizer(declared(types.of_kind(&kind), parameters.clone()));
        let declared = compiler.variables(&spec["variables"], "spec.variables", declared);
        // Errors in the variables themselves are not reported as type errors.
        compiler.wrong.clear();
        for (at, validation) in items(&spec["validations"]).iter().enumerate() {
            for field in ["expression", "messageExpression"] {
                let path = format!("spec.validations[{at}].{field}");
                compiler.expression(path, text(validation, field), &declared, &[]);
            }
        }
        for wrong in compiler.wrong {
            let why = wrong.why.strip_prefix("compilation failed: ").unwrap_or(&wrong.why);
            let why = format!("{}, Kind={}: {why}\n", kind.api_version(), kind.kind);
            match found.iter_mut().find(|(path, _)| *path == wrong.path) {
                Some((_, all)) => all.push(why),
                None => found.push((wrong.path, vec![why])),
            }
        }
    }
    // Sort in the policy's order.
    let place = |path: &str| {
        let (number, field) = path.trim_start_matches("spec.validations[").split_once(']').unwrap_or_default();
        (number.parse::<usize>().unwrap_or_default(), field.to_owned())
    };
    found.sort_by_key(|(path, _)| place(path));
    let warnings: Vec<Value> =
        found.into_iter().map(|(path, all)| json!({"fieldRef": path, "warning": all.join("\n")})).collect();
    let mut status = Map::new();
    if !warnings.is_empty() {
        status.insert("expressionWarnings".to_owned(), warnings.into());
    }
    status.into()
}

fn words(list: &Value) -> Vec<&str> {
    items(list).iter().filter_map(Value::as_str).collect()
}

/// The kinds that a policy's rules list, sorted by group, version and kind. Rules with a wildcard group, version or
/// resource are skipped.
fn wanted(spec: &Value, kinds: &Kinds) -> Vec<Arc<Kind>> {
    let mut found: Vec<Arc<Kind>> = Vec::new();
    for rule in items(&spec["matchConstraints"]["resourceRules"]) {
        let (groups, versions) = (words(&rule["apiGroups"]), words(&rule["apiVersions"]));
        if groups.iter().chain(&versions).any(|word| word.contains('*')) {
            continue;
        }
        let resources = words(&rule["resources"]).into_iter().filter(|word| !word.contains(['*', '/']));
        let all = resources.flat_map(|resource| {
            let versions = &versions;
            groups.iter().flat_map(move |group| versions.iter().map(move |version| (*group, *version, resource)))
        });
        let all = all.filter_map(|(group, version, resource)| kinds.by_resource(group, version, resource));
        found.extend(all.take(KINDS_MAX).cloned());
    }
    let name = |kind: &Arc<Kind>| (kind.group.clone(), kind.version.clone(), kind.kind.clone());
    found.sort_by_key(name);
    found.dedup_by_key(|kind| name(kind));
    found.truncate(KINDS_MAX);
    found
}

/// Converts the types of kinds to CEL types.
#[derive(Default)]
struct Types(HashMap<TypeId, Type>);

impl Types {
    fn of_kind(&mut self, kind: &Kind) -> Type {
        let Some(custom) = &kind.custom else {
            return type_of_kind(&kind.group, &kind.version, &kind.kind).map_or(Type::Dyn, |id| self.of(id));
        };
        match Type::of_schema(&custom.open_api(), true) {
            Some(Type::Object(of)) => {
                let fields = of.fields.values().map(|field| (field.name.clone(), field.of.clone()));
                // The last field with a name wins.
                let metadata = ("metadata".to_owned(), self.of(object_meta()));
                Type::object(&kind.kind, fields.chain([metadata]))
            }
            _ => Type::Dyn,
        }
    }

    fn of(&mut self, id: TypeId) -> Type {
        if let Some(known) = self.0.get(&id) {
            return known.clone();
        }
        // A recursive reference is typed as `dyn`.
        self.0.insert(id, Type::Dyn);
        let ty = id.get();
        let of = match ty.form {
            Form::Object => {
                let fields = ty.fields.iter().map(|field| (field.name.to_owned(), self.shape(&field.shape)));
                Type::object(ty.name, fields)
            }
            Form::Quantity => Type::String,
            Form::Time | Form::MicroTime => Type::Timestamp,
            Form::IntOrString | Form::Any => Type::Dyn,
        };
        self.0.insert(id, of.clone());
        of
    }

    fn shape(&mut self, shape: &Shape) -> Type {
        match shape {
            Shape::String => Type::String,
            Shape::Bytes => Type::Bytes,
            Shape::Bool => Type::Bool,
            Shape::Int32 | Shape::Int64 => Type::Int,
            Shape::Double => Type::Double,
            Shape::Any => Type::Dyn,
            Shape::Type(id) => self.of(*id),
            Shape::List(of) => Type::list(self.shape(of)),
            Shape::Map(of) => Type::map(Type::String, self.shape(of)),
        }
    }
}
