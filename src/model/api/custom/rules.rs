//! Validation rules of custom kinds (`x-kubernetes-validations`): CEL expressions on a value, or on its transition from
//! the old value (`pkg/apiserver/schema/cel` of apiextensions-apiserver).
//!
//! Rules are compiled with their schema, and a definition with invalid rules is rejected. All rules for one object
//! share a cost budget. A violation in an unchanged value is ratcheted: it produces a warning instead of an error.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;
use std::sync::Arc;

use phalanx_cel::{ANY, BUDGET, Budget, Declared, Input, Program, RUN_COST_MAX, RunError, Type, Value as Cel};
use serde_json::Value;

use super::check::named;
use super::schema::{Additional, ListKind, Schema, strings};
use crate::Cause;
use crate::fields::{entries, items, text};
use crate::json::join;
use crate::validate::Causes;

/// The schema field that holds the rules.
pub(super) const LIST: &str = "x-kubernetes-validations";
const REASONS: [&str; 4] = ["FieldValueDuplicate", "FieldValueForbidden", "FieldValueInvalid", "FieldValueRequired"];
/// The maximum estimated cost of a rule over all values that it applies to (`StaticEstimatedCostLimit`).
const ESTIMATE_MAX: u64 = 10_000_000;
/// The same limit for all rules of a schema (`StaticEstimatedCRDCostLimit`), and how many rules the error names.
const TOTAL_MAX: u64 = 100_000_000;
const NAMED_MAX: usize = 4;
/// The assumed request size. It is half of Kubernetes' value, so that nothing is rejected that Kubernetes accepts.
const REQUEST_BYTES: u64 = 3 << 19;
/// The maximum length of a `messageExpression` result.
const MESSAGE_BYTES_MAX: usize = 5 << 10;
/// The maximum number of ratcheted violations reported for one object.
const FORGIVEN_MAX: usize = 64;

/// The rules of one node of a schema.
#[derive(Debug)]
pub(super) struct Rules {
    of: Type,
    /// The schema type, which messages show instead of the value.
    ty: String,
    rules: Vec<Rule>,
}

#[derive(Debug)]
struct Rule {
    /// The compiled rule or its compile error. The rule may have been stored before rules were checked.
    program: Result<Program, String>,
    /// The compiled `messageExpression`.
    message_expression: Option<Program>,
    /// The rule's name in evaluation errors.
    title: String,
    message: String,
    reason: String,
    /// The rule's `fieldPath`, relative to the value.
    field: String,
    /// This is a transition rule: it uses `oldSelf`.
    is_about_change: bool,
    /// `optionalOldSelf` is set.
    is_old_optional: bool,
}

impl Rules {
    /// Compiles the rules of a schema, if it has any. `is_resource` means that the schema describes whole objects.
    pub(super) fn new(source: &Value, is_resource: bool) -> Option<Rules> {
        let list = items(&source[LIST]);
        if list.is_empty() {
            return None;
        }
        let of = type_of(source, is_resource);
        let rules = list.iter().map(|rule| Rule::new(rule, source, &of)).collect();
        Some(Rules { of: of.unwrap_or(Type::Dyn), ty: text(source, "type").to_owned(), rules })
    }
}

impl Rule {
    fn new(rule: &Value, schema: &Value, of: &Result<Type, String>) -> Rule {
        let (own, message) = (text(rule, "rule").trim(), text(rule, "message").trim());
        let program = of.as_ref().map_err(String::clone).and_then(|of| condition(rule, of));
        let message_expression = of.as_ref().ok().and_then(|of| message_expression(rule, of)?.ok());
        let title = if message.is_empty() { own } else { message };
        Rule {
            is_about_change: program.as_ref().is_ok_and(|program| program.names("oldSelf")),
            program,
            message_expression,
            title: title.to_owned(),
            message: if message.is_empty() { format!("failed rule: {own}") } else { message.to_owned() },
            reason: text(rule, "reason").to_owned(),
            field: field_path(text(rule, "fieldPath"), schema).unwrap_or_default(),
            is_old_optional: rule["optionalOldSelf"] == Value::Bool(true),
        }
    }

    /// Reports a violation of the rule.
    fn report(
        &self,
        path: &str,
        shown: &Value,
        variables: &[(&str, Input<'_>)],
        budget: &mut Budget,
        causes: &mut Causes,
    ) {
        let made = self.message_expression.as_ref().and_then(|program| message(program, variables, budget));
        let why = made.as_deref().unwrap_or(&self.message);
        let field = match self.field.as_str() {
            "" => named(path).to_owned(),
            field => join(path, field),
        };
        match self.reason.as_str() {
            "FieldValueForbidden" => causes.forbidden(field, why),
            "FieldValueRequired" => causes.required(field, why),
            "FieldValueDuplicate" => causes.duplicate(field, shown),
            _ => causes.invalid(field, shown, why),
        }
    }
}

/// Evaluates a `messageExpression`. Returns `None` if the result is not a valid message.
fn message(program: &Program, variables: &[(&str, Input<'_>)], budget: &mut Budget) -> Option<String> {
    let evaluated = program.run(variables, budget).ok()?;
    let evaluated = evaluated.as_str()?.trim();
    (!evaluated.is_empty() && evaluated.len() <= MESSAGE_BYTES_MAX && !evaluated.contains('\n'))
        .then(|| evaluated.to_owned())
}

fn type_of(schema: &Value, is_resource: bool) -> Result<Type, String> {
    Type::of_schema(schema, is_resource).ok_or_else(|| {
        let keeps = schema["x-kubernetes-preserve-unknown-fields"] == Value::Bool(true);
        let ty = text(schema, "type");
        format!(
            "rule declared on schema that does not support validation rules type: '{ty}' x-kubernetes-preserve-unknown-fields: '{keeps}'"
        )
    })
}

/// The variables available to a rule.
fn declared(rule: &Value, of: &Type) -> Declared {
    let old = match rule["optionalOldSelf"] == Value::Bool(true) {
        true => Type::Optional(Arc::new(of.clone())),
        false => of.clone(),
    };
    Declared::default().with("self", of.clone()).with("oldSelf", old)
}

fn condition(rule: &Value, of: &Type) -> Result<Program, String> {
    let program = Program::compile(text(rule, "rule"), &declared(rule, of))
        .map_err(|why| format!("compilation failed: {why}"))?;
    if *program.returns() != Type::Bool {
        return Err("cel expression must evaluate to a bool".to_owned());
    }
    Ok(program)
}

/// Compiles the `messageExpression`, if there is one.
fn message_expression(rule: &Value, of: &Type) -> Option<Result<Program, String>> {
    let expression = text(rule, "messageExpression");
    if expression.is_empty() {
        return None;
    }
    let compiled = Program::compile(expression, &declared(rule, of));
    Some(match compiled {
        Err(why) => Err(format!("messageExpression compilation failed: {why}")),
        Ok(program) if *program.returns() == Type::String => Ok(program),
        Ok(_) => Err("messageExpression must evaluate to a string".to_owned()),
    })
}

/// Converts a path such as `.hosts['a.b']` to the form used in messages. Returns `None` if the schema has no such
/// field.
fn field_path(given: &str, mut schema: &Value) -> Option<String> {
    let (mut path, mut rest) = (String::new(), given);
    while !rest.is_empty() {
        let name = if let Some(after) = rest.strip_prefix("['") {
            let (name, after) = quoted(after)?;
            rest = after.strip_prefix(']')?;
            name
        } else {
            let after = rest.strip_prefix('.')?;
            let end = after.find(['.', '[', ']']).unwrap_or(after.len());
            rest = &after[end..];
            after[..end].to_owned()
        };
        if schema["properties"].is_object() {
            schema = schema["properties"].get(&name)?;
            path = join(&path, &name);
        } else {
            schema = Some(&schema["additionalProperties"]).filter(|each| each.is_object())?;
            path = format!("{path}[{name}]");
        }
    }
    Some(path)
}

/// Splits text at its closing quote.
fn quoted(text: &str) -> Option<(String, &str)> {
    let (mut out, mut letters) = (String::new(), text.char_indices());
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\'' => return Some((out, &text[at + 1..])),
            '\\' => out.push(match letters.next()?.1 {
                'a' => '\u{7}',
                'b' => '\u{8}',
                'f' => '\u{c}',
                'n' => '\n',
                'r' => '\r',
                't' => '\t',
                'v' => '\u{b}',
                same @ ('\'' | '\\') => same,
                _ => return None,
            }),
            letter => out.push(letter),
        }
    }
    None
}

/// A schema's position within its definition.
#[derive(Clone, Copy)]
struct Place<'a> {
    /// The schema describes whole objects.
    is_resource: bool,
    /// The enclosing list whose items have no identity, so that old values cannot be correlated.
    apart: Option<&'a str>,
    /// The maximum number of such values in one object. `None` means as many as fit in a request.
    most: Option<u64>,
}

/// Validates the rules of an `openAPIV3Schema` that is otherwise structural.
pub(super) fn definition(schema: &Value, path: &str, causes: &mut Causes) {
    let mut costs = Vec::new();
    check_schema_rules(schema, path, Place { is_resource: true, apart: None, most: Some(1) }, &mut costs, causes);
    let total = costs.iter().fold(0, |sum: u64, (_, cost)| sum.saturating_add(*cost));
    if total <= TOTAL_MAX {
        return;
    }
    // Do not name rules that contribute little to the total.
    costs.retain(|(_, cost)| *cost >= TOTAL_MAX / 100);
    costs.sort_by_key(|(_, cost)| Reverse(*cost));
    for (path, _) in costs.into_iter().take(NAMED_MAX) {
        let why = "contributed to estimated rule cost total exceeding cost limit for entire OpenAPIv3 schema";
        causes.forbidden(path, why);
    }
    let what = "x-kubernetes-validations estimated rule cost total for entire OpenAPIv3 schema";
    causes.forbidden(path, &exceeds(what, total, TOTAL_MAX));
}

/// Walks the schema and collects the estimated cost of each expression.
fn check_schema_rules(
    schema: &Value,
    path: &str,
    place: Place<'_>,
    costs: &mut Vec<(String, u64)>,
    causes: &mut Causes,
) {
    let rules = items(&schema[LIST]);
    if !rules.is_empty() {
        let of = type_of(schema, place.is_resource);
        for (at, rule) in rules.iter().enumerate() {
            let path = format!("{path}.{LIST}[{at}]");
            let before = causes.len();
            words(rule, schema, &path, causes);
            if causes.len() == before {
                sense(rule, &of, &path, place.apart, causes);
                let most = place.most.unwrap_or_else(|| fitting(schema));
                for (field, what, once) in expenses(rule, schema, &of) {
                    let (path, cost) = (format!("{path}.{field}"), once.saturating_mul(most));
                    if cost > ESTIMATE_MAX {
                        causes.forbidden(path.as_str(), &exceeds(what, cost, ESTIMATE_MAX));
                    }
                    costs.push((path, cost));
                }
            }
        }
    }
    let most = |field: &str| Some(place.most?.saturating_mul(schema[field].as_u64()?));
    let within = |schema: &Value, most: Option<u64>| {
        let is_resource = schema["x-kubernetes-embedded-resource"] == Value::Bool(true);
        Place { is_resource, most, ..place }
    };
    let each = &schema["items"];
    if each.is_object() {
        let apart = place.apart.or((text(schema, "x-kubernetes-list-type") != "map").then_some(path));
        check_schema_rules(
            each,
            &format!("{path}.items"),
            Place { apart, ..within(each, most("maxItems")) },
            costs,
            causes,
        );
    }
    let each = &schema["additionalProperties"];
    if each.is_object() {
        check_schema_rules(
            each,
            &format!("{path}.additionalProperties"),
            within(each, most("maxProperties")),
            costs,
            causes,
        );
    }
    for (name, field) in entries(&schema["properties"]) {
        check_schema_rules(field, &format!("{path}.properties[{name}]"), within(field, place.most), costs, causes);
    }
}

/// For each expression of a rule: its field, its label in messages, and its estimated cost for one value. Unbounded
/// lists dominate that cost.
fn expenses(rule: &Value, schema: &Value, of: &Result<Type, String>) -> Vec<(&'static str, &'static str, u64)> {
    let Ok(of) = of else { return Vec::new() };
    let most = |path: &[String]| count(path.iter().skip(1).fold(schema, |schema, step| part(schema, step)));
    let condition = condition(rule, of).ok().map(|program| ("rule", "estimated rule cost", program));
    let message_expression = message_expression(rule, of).and_then(Result::ok);
    let message_expression =
        message_expression.map(|program| ("messageExpression", "estimated messageExpression cost", program));
    condition
        .into_iter()
        .chain(message_expression)
        .map(|(field, what, program)| (field, what, program.cost(&most)))
        .collect()
}

fn exceeds(what: &str, cost: u64, limit: u64) -> String {
    let factor = match cost as f64 / limit as f64 {
        factor if factor > 100.0 => "more than 100x".to_owned(),
        factor if factor < 1.5 => format!("{factor:.6}x"),
        factor => format!("{factor:.1}x"),
    };
    format!(
        "{what} exceeds budget by factor of {factor} (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
    )
}

/// The schema of a child value, selected by one step of a `phalanx_cel` path.
fn part<'a>(schema: &'a Value, step: &str) -> &'a Value {
    let known = if step == ANY { &schema["items"] } else { &schema["properties"][step] };
    if known.is_null() { &schema["additionalProperties"] } else { known }
}

/// The maximum number of items or entries in a value of this schema.
fn count(schema: &Value) -> u64 {
    let (each, limit) = match &schema["items"] {
        Value::Null => (&schema["additionalProperties"], &schema["maxProperties"]),
        items => (items, &schema["maxItems"]),
    };
    if each.is_object() { fitting(each).min(limit.as_u64().unwrap_or(u64::MAX)) } else { 1 }
}

/// How many values of a schema fit into a request.
fn fitting(schema: &Value) -> u64 {
    REQUEST_BYTES / (least_bytes(schema) + 1)
}

/// The minimum JSON size of a value of this schema.
fn least_bytes(schema: &Value) -> u64 {
    match text(schema, "type") {
        "string" => 2 + schema["minLength"].as_u64().unwrap_or_default().min(REQUEST_BYTES),
        "boolean" => 5,
        "object" => {
            // Count each field once, even if it is listed repeatedly.
            let required: HashSet<String> = strings(&schema["required"]).into_iter().collect();
            let fields = entries(&schema["properties"]).iter().filter(|(name, _)| required.contains(*name));
            fields.fold(2, |sum: u64, (name, field)| sum.saturating_add(name.len() as u64 + 4 + least_bytes(field)))
        }
        _ => 2,
    }
}

/// Validates the fields of a rule, without compiling its expressions.
fn words(rule: &Value, schema: &Value, path: &str, causes: &mut Causes) {
    let has_lines = |text: &str| text.contains(['\n', '\r']);
    let (own, message) = (text(rule, "rule").trim(), text(rule, "message"));
    if own.is_empty() {
        causes.required(format!("{path}.rule"), "rule is not specified");
    } else if !message.is_empty() && message.trim().is_empty() {
        causes.invalid(format!("{path}.message"), &message.into(), "message must be non-empty if specified");
    } else if has_lines(message.trim()) {
        causes.invalid(format!("{path}.message"), &message.into(), "message must not contain line breaks");
    } else if has_lines(own) && message.is_empty() {
        causes.required(format!("{path}.message"), "message must be specified if rule contains line breaks");
    }
    let expression = text(rule, "messageExpression");
    if !expression.is_empty() && expression.trim().is_empty() {
        causes.required(format!("{path}.messageExpression"), "messageExpression must be non-empty if specified");
    }
    causes.one_of_if_any(format!("{path}.reason"), &rule["reason"], &REASONS);
    let field = text(rule, "fieldPath");
    let wrong = match field {
        "" => return,
        field if field.trim().is_empty() => "fieldPath must be non-empty if specified",
        field if has_lines(field) => "fieldPath must not contain line breaks",
        field if field_path(field, schema).is_none() => "fieldPath must be a valid path",
        _ => return,
    };
    causes.invalid(format!("{path}.fieldPath"), &field.into(), wrong);
}

/// Checks that a rule's expressions compile and are allowed at this position.
fn sense(rule: &Value, of: &Result<Type, String>, path: &str, apart: Option<&str>, causes: &mut Causes) {
    let of = match of {
        Ok(of) => of,
        Err(why) => return causes.push("InternalError", path, format!("Internal error: {why}")),
    };
    let wrong = |causes: &mut Causes, field: &str, why: &str| {
        let message = format!("Invalid value: {}: {why}", printed(rule));
        causes.push("FieldValueInvalid", format!("{path}.{field}"), message);
    };
    match condition(rule, of) {
        Err(why) => wrong(causes, "rule", &why),
        Ok(program) if program.names("oldSelf") => {
            if let Some(apart) = apart {
                let why = format!("oldSelf cannot be used on the uncorrelatable portion of the schema within {apart}");
                causes.invalid(format!("{path}.rule"), &rule["rule"], &why);
            }
        }
        Ok(_) if !rule["optionalOldSelf"].is_null() => {
            let why = "may not be set if oldSelf is not used in rule";
            causes.invalid(format!("{path}.optionalOldSelf"), &rule["optionalOldSelf"], why);
        }
        Ok(_) => {}
    }
    if let Some(Err(why)) = message_expression(rule, of) {
        wrong(causes, "messageExpression", &why);
    }
}

/// A rule as Go prints it.
fn printed(rule: &Value) -> String {
    let word = |field: &str| format!("{:?}", text(rule, field));
    let pointer = |field: &str, ty: &str| match &rule[field] {
        Value::Null => format!("(*{ty})(nil)"),
        value => value.to_string(),
    };
    format!(
        "apiextensions.ValidationRule{{Rule:{}, Message:{}, MessageExpression:{}, Reason:{}, FieldPath:{}, OptionalOldSelf:{}}}",
        word("rule"),
        word("message"),
        word("messageExpression"),
        pointer("reason", "apiextensions.FieldValueErrorReason"),
        word("fieldPath"),
        pointer("optionalOldSelf", "bool"),
    )
}

/// Evaluates all rules on `value` at `path`, which is empty for a whole object. `old` is its previous value. Returns
/// the violations that are ratcheted because their values did not change.
pub(super) fn check(
    schema: &Schema,
    path: &str,
    value: &Value,
    old: Option<&Value>,
    causes: &mut Causes,
) -> Vec<Cause> {
    let past = Past { old: None, near: None }.below(value, old);
    let (budget, spare) = (Budget::new(BUDGET), Budget::new(RUN_COST_MAX));
    let mut run = Run { budget, spare, causes, forgiven: Causes::default() };
    // The reason for an early stop has already been reported.
    let _ = run.value(schema, path, value, past);
    run.forgiven.into_list()
}

/// The previous state of a value.
#[derive(Clone, Copy)]
struct Past<'a> {
    old: Option<&'a Value>,
    /// The nearest enclosing value (or this one) whose old value is known, paired with that old value.
    near: Option<(&'a Value, &'a Value)>,
}

impl<'a> Past<'a> {
    fn below(self, value: &'a Value, old: Option<&'a Value>) -> Past<'a> {
        let old = old.filter(|old| !old.is_null());
        Past { old, near: old.map(|old| (value, old)).or(self.near) }
    }

    fn is_same(self) -> bool {
        self.near.is_some_and(|(new, old)| new == old)
    }
}

/// The evaluation of all rules for one object.
struct Run<'c> {
    budget: Budget,
    /// A separate budget for the messages of ratcheted violations, so that they cannot starve later rules.
    spare: Budget,
    causes: &'c mut Causes,
    forgiven: Causes,
}

impl Run<'_> {
    /// Breaks when the budget is used up.
    fn value<'a>(&mut self, schema: &Schema, path: &str, value: &'a Value, past: Past<'a>) -> ControlFlow<()> {
        if !schema.has_rules || value.is_null() {
            return ControlFlow::Continue(());
        }
        if let Some(rules) = schema.checks.as_ref().and_then(|checks| checks.rules.as_ref()) {
            self.rules(rules, path, value, past)?;
        }
        match value {
            Value::Object(map) => {
                for (name, value) in map {
                    let (field, path) = match (schema.properties.get(name), &schema.additional) {
                        (Some(field), _) => (field, join(path, name)),
                        (None, Additional::Each(each)) => (&**each, format!("{path}[{name}]")),
                        _ => continue,
                    };
                    let old = past.old.and_then(|old| old.get(name));
                    self.value(field, &path, value, past.below(value, old))?;
                }
            }
            Value::Array(list) => {
                let Some(each) = &schema.items else { return ControlFlow::Continue(()) };
                let keys: &[String] = if let ListKind::Map(keys) = &schema.list { keys } else { &[] };
                // Only the items of map lists can be correlated with old items.
                let known = past.old.filter(|_| !keys.is_empty()).map_or(&[][..], items);
                let known: HashMap<String, &'a Value> = known.iter().map(|item| (key(keys, item), item)).collect();
                for (at, value) in list.iter().enumerate() {
                    let old = if known.is_empty() { None } else { known.get(&key(keys, value)).copied() };
                    self.value(each, &format!("{path}[{at}]"), value, past.below(value, old))?;
                }
            }
            _ => {}
        }
        ControlFlow::Continue(())
    }

    fn rules(&mut self, rules: &Rules, path: &str, value: &Value, past: Past<'_>) -> ControlFlow<()> {
        let shown = Value::from(rules.ty.as_str());
        for rule in &rules.rules {
            let program = match &rule.program {
                Ok(program) => program,
                Err(why) => {
                    self.causes.invalid(named(path), &shown, &format!("rule compile error: {why}"));
                    continue;
                }
            };
            if rule.is_about_change && past.old.is_none() && !rule.is_old_optional {
                continue;
            }
            let mut variables = vec![("self", Input::Json(value))];
            match past.old {
                // An old value that does not match the current type counts as absent.
                old if rule.is_old_optional => {
                    let old = old.and_then(|old| Cel::given(old, &rules.of).ok());
                    variables.push(("oldSelf", Input::Value(Cel::Optional(old.map(Arc::new)))));
                }
                Some(old) => variables.push(("oldSelf", Input::Json(old))),
                None => {}
            }
            let before = self.budget.left();
            let outcome = program.run(&variables, &mut self.budget).map(|value| value.as_bool() == Some(true));
            let why = match outcome {
                Ok(true) => continue,
                Ok(false) if !rule.is_about_change && past.is_same() => {
                    if self.forgiven.len() < FORGIVEN_MAX {
                        rule.report(path, &shown, &variables, &mut self.spare, &mut self.forgiven);
                    }
                    continue;
                }
                Ok(false) => {
                    rule.report(path, &shown, &variables, &mut self.budget, self.causes);
                    continue;
                }
                Err(RunError::TooCostly) if before <= RUN_COST_MAX => {
                    "validation failed due to running out of cost budget, no further validation rules will be run"
                        .to_owned()
                }
                Err(why @ RunError::TooCostly) => format!(
                    "'{why}': no further validation rules will be run due to call cost exceeds limit for rule: {}",
                    rule.title
                ),
                Err(RunError::Failed(why)) => {
                    let why = match why.starts_with("no such overload") {
                        true => format!(
                            "'{why}': call arguments did not match a supported operator, function or macro signature for rule: {}",
                            rule.title
                        ),
                        false => format!("{why} evaluating rule: {}", rule.title),
                    };
                    self.causes.invalid(named(path), &shown, &why);
                    continue;
                }
            };
            self.causes.invalid(named(path), &shown, &why);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}

/// The identity of a map list item.
pub(super) fn key(keys: &[String], item: &Value) -> String {
    keys.iter().map(|key| item[key.as_str()].to_string()).collect::<Vec<_>>().join(",")
}
