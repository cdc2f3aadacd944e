//! Compiles and evaluates the expressions of policies.
//!
//! A policy's variables are evaluated lazily, at most once for each request. All expressions share one cost budget.

use std::collections::{BTreeSet, HashMap};

use phalanx_cel::{
    AUTHORIZER, Authorizer, BUDGET_OF_CONDITIONS, Budget, Declared, Input, Program, Question, RESOURCE_CHECK,
    RUN_COST_MAX, RunError, Type, Value as Cel,
};
use serde_json::Value;

use crate::fields::{items, text};

/// The error that an expression gets for a variable without a value.
const NO_VALUE: &str = "no such attribute";
pub(super) const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// An expression that does not compile.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wrong {
    pub path: String,
    pub text: String,
    pub why: String,
}

/// The inputs of an expression.
#[derive(Clone, Copy)]
pub struct Facts<'a> {
    /// The new object, or null for a delete.
    pub object: &'a Value,
    /// The old object, or null for a create.
    pub old: &'a Value,
    /// See [`Call::request`](super::Call::request).
    pub request: &'a Value,
    pub parameters: &'a Value,
    pub namespace: &'a Value,
    pub authorizer: &'a dyn Authorizer,
}

#[derive(Debug)]
pub(super) struct Expression {
    program: Program,
    /// The indexes of the variables that it uses. Each variable uses only earlier ones.
    needs: Vec<usize>,
    text: String,
}

/// A variable that the policy defines.
#[derive(Debug)]
pub(super) struct Variable {
    /// Includes the prefix `variables.`.
    name: String,
    expression: Expression,
}

fn texts() -> Type {
    Type::list(Type::String)
}

fn object(name: &str, texts: &[&str], others: impl IntoIterator<Item = (&'static str, Type)>) -> Type {
    let texts = texts.iter().map(|field| ((*field).to_owned(), Type::String));
    Type::object(name, texts.chain(others.into_iter().map(|(field, of)| (field.to_owned(), of))))
}

fn request() -> Type {
    let kind = object("kubernetes.GroupVersionKind", &["group", "version", "kind"], []);
    let resource = object("kubernetes.GroupVersionResource", &["group", "version", "resource"], []);
    let extra = Type::map(Type::String, texts());
    let user = object("kubernetes.UserInfo", &["username", "uid"], [("groups", texts()), ("extra", extra)]);
    object(
        "kubernetes.AdmissionRequest",
        &["subResource", "requestSubResource", "name", "namespace", "operation"],
        [
            ("kind", kind.clone()),
            ("requestKind", kind),
            ("resource", resource.clone()),
            ("requestResource", resource),
            ("userInfo", user),
            ("dryRun", Type::Bool),
            ("options", Type::Dyn),
        ],
    )
}

fn namespace() -> Type {
    let words = || Type::map(Type::String, Type::String);
    let metadata = object(
        "kubernetes.NamespaceMetadata",
        &["name", "generateName", "namespace", "UID", "resourceVersion"],
        [
            ("labels", words()),
            ("annotations", words()),
            ("creationTimestamp", Type::Timestamp),
            ("deletionTimestamp", Type::Timestamp),
            ("deletionGracePeriodSeconds", Type::Int),
            ("generation", Type::Int),
            ("finalizers", texts()),
        ],
    );
    let spec = object("kubernetes.NamespaceSpec", &[], [("finalizers", texts())]);
    let status = object("kubernetes.NamespaceStatus", &["phase"], []);
    object("kubernetes.Namespace", &[], [("metadata", metadata), ("spec", spec), ("status", status)])
}

/// The variables available to all expressions. `object` is the object's type, and `parameters` is the type of the
/// parameters, if there are any.
pub(super) fn declared(object: Type, parameters: Option<Type>) -> Declared {
    let declared = Declared::default()
        .with("object", object.clone())
        .with("oldObject", object)
        .with("request", request())
        .with("namespaceObject", namespace());
    match parameters {
        Some(parameters) => declared.with("params", parameters),
        None => declared,
    }
}

/// Adds the `authorizer` variable.
pub(super) fn with_authorizer(declared: Declared) -> Declared {
    declared
        .with("authorizer", Type::Opaque(AUTHORIZER))
        .with("authorizer.requestResource", Type::Opaque(RESOURCE_CHECK))
}

/// Compiles the expressions of one policy and collects their errors.
#[derive(Default)]
pub(super) struct Compiler {
    pub variables: Vec<Variable>,
    by_name: HashMap<String, usize>,
    pub wrong: Vec<Wrong>,
}

impl Compiler {
    /// Compiles one expression. `wanted` lists the allowed result types, and is empty to allow any.
    pub fn expression(&mut self, path: String, text: &str, declared: &Declared, wanted: &[Type]) -> Option<Expression> {
        if text.trim().is_empty() {
            // Validation reports this error separately.
            return None;
        }
        let why = match Program::compile(text, declared) {
            Ok(program) if wanted.is_empty() || wanted.contains(program.returns()) => {
                let needs = program.variables().filter_map(|name| self.by_name.get(name).copied()).collect();
                return Some(Expression { program, needs, text: text.to_owned() });
            }
            Ok(_) => match wanted {
                [one] => format!("must evaluate to {one}"),
                many => {
                    let many: Vec<String> = many.iter().map(Type::to_string).collect();
                    format!("must evaluate to one of [{}]", many.join(" "))
                }
            },
            Err(why) => format!("compilation failed: {why}"),
        };
        self.wrong.push(Wrong { path, text: text.to_owned(), why });
        None
    }

    /// Compiles a policy's variables, each of which may use the earlier ones. Returns the declarations for later
    /// expressions.
    pub fn variables(&mut self, list: &Value, path: &str, mut declared: Declared) -> Declared {
        for (at, variable) in items(list).iter().enumerate() {
            let path = format!("{path}[{at}].expression");
            let name = format!("variables.{}", text(variable, "name"));
            let Some(expression) = self.expression(path, text(variable, "expression"), &declared, &[]) else {
                // Declare it anyway, so that expressions that use it report no further errors.
                declared = declared.with(&name, Type::Dyn);
                continue;
            };
            declared = declared.with_made(&name, &expression.program);
            self.by_name.entry(name.clone()).or_insert(self.variables.len());
            self.variables.push(Variable { name, expression });
        }
        declared
    }
}

/// One evaluation of a policy's expressions on the same inputs.
pub(super) struct Scope<'a> {
    variables: &'a [Variable],
    inputs: Vec<(&'a str, Input<'a>)>,
    /// The outcome of each variable that has been evaluated so far.
    known: Vec<Option<Result<(), String>>>,
    budget: Budget,
}

impl<'a> Scope<'a> {
    pub fn new(facts: Facts<'a>, variables: &'a [Variable], budget: u64) -> Scope<'a> {
        let resource = &facts.request["resource"];
        let word = |of: &Value, field: &str| text(of, field).to_owned();
        let question = Question {
            group: word(resource, "group"),
            resource: word(resource, "resource"),
            subresource: word(facts.request, "subResource"),
            namespace: word(facts.request, "namespace"),
            name: word(facts.request, "name"),
            ..Question::default()
        };
        let inputs = vec![
            ("object", Input::Json(facts.object)),
            ("oldObject", Input::Json(facts.old)),
            ("request", Input::Json(facts.request)),
            ("namespaceObject", Input::Json(facts.namespace)),
            ("params", Input::Json(facts.parameters)),
            ("authorizer", Input::Value(Cel::authorizer(facts.authorizer))),
            ("authorizer.requestResource", Input::Value(Cel::asking(facts.authorizer, question))),
        ];
        let known = variables.iter().map(|_| None).collect();
        Scope { variables, inputs, known, budget: Budget::new(budget) }
    }

    /// Evaluates variables after the variables that they use.
    fn work_out(&mut self, needs: &[usize]) {
        let variables = self.variables;
        let mut wanted: BTreeSet<usize> = needs.iter().copied().collect();
        let mut order = Vec::new();
        while let Some(at) = wanted.pop_last() {
            if self.known[at].is_none() {
                order.push(at);
                wanted.extend(&variables[at].expression.needs);
            }
        }
        for at in order.into_iter().rev() {
            let Variable { name, expression } = &variables[at];
            let outcome = match expression.program.run(&self.inputs, &mut self.budget) {
                Ok(value) => {
                    self.inputs.push((name.as_str(), Input::Value(value)));
                    Ok(())
                }
                Err(why) => Err(self.failed(&expression.needs).unwrap_or_else(|| {
                    let name = name.trim_start_matches("variables.");
                    format!("composited variable {name:?} fails to evaluate: {why}")
                })),
            };
            self.known[at] = Some(outcome);
        }
    }

    /// The error of the first of these variables that failed.
    fn failed(&self, needs: &[usize]) -> Option<String> {
        needs.iter().find_map(|at| self.known[*at].clone()?.err())
    }

    /// Evaluates an expression.
    ///
    /// # Errors
    /// Kubernetes' message for the failure.
    pub fn run(&mut self, expression: &'a Expression) -> Result<Cel<'a>, String> {
        self.work_out(&expression.needs);
        let before = self.budget.left();
        let why = match expression.program.run(&self.inputs, &mut self.budget) {
            Ok(value) => return Ok(value),
            Err(RunError::TooCostly) if before <= RUN_COST_MAX => return Err(OUT_OF_BUDGET.to_owned()),
            Err(RunError::Failed(why)) if why == NO_VALUE => self.failed(&expression.needs).unwrap_or(why),
            Err(why) => why.to_string(),
        };
        Err(format!("expression '{}' resulted in error: {why}", expression.text))
    }
}

/// The `matchConditions` of a policy or webhook, which must all be true for it to apply.
#[derive(Debug, Default)]
pub struct Conditions(Vec<Expression>);

impl Conditions {
    /// Compiles a webhook's conditions, and returns them with their errors.
    pub fn new(list: &Value, path: &str) -> (Conditions, Vec<Wrong>) {
        let mut compiler = Compiler::default();
        let conditions = Conditions::compile(&mut compiler, list, path, &with_authorizer(declared(Type::Dyn, None)));
        (conditions, compiler.wrong)
    }

    pub(super) fn compile(compiler: &mut Compiler, list: &Value, path: &str, declared: &Declared) -> Conditions {
        let conditions = items(list).iter().enumerate().filter_map(|(at, condition)| {
            let path = format!("{path}[{at}].expression");
            compiler.expression(path, text(condition, "expression"), declared, &[Type::Bool])
        });
        Conditions(conditions.collect())
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all conditions are true. A false condition takes precedence over errors in the others.
    ///
    /// # Errors
    /// Kubernetes' message for the conditions that failed to evaluate.
    pub fn hold(&self, facts: Facts<'_>) -> Result<bool, String> {
        let mut scope = Scope::new(facts, &[], BUDGET_OF_CONDITIONS);
        let mut failed = Vec::new();
        for condition in &self.0 {
            match scope.run(condition) {
                Ok(value) if value.as_bool() == Some(true) => {}
                Ok(_) => return Ok(false),
                Err(why) => failed.push(why),
            }
        }
        match failed.as_slice() {
            [] => Ok(true),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
