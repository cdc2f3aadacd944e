//! Validation rules of custom kinds: what they accept and reject, and their messages.

use serde_json::{Value, json};

use crate::custom::{Schema, rules, structural};
use crate::validate::Causes;

fn told(causes: Causes) -> Vec<String> {
    causes.into_list().into_iter().map(|cause| format!("{}: {}", cause.field, cause.message)).collect()
}

/// The rule violations of an object whose previous state is `old`.
fn check(schema: &Value, old: Option<&Value>, object: &Value) -> Vec<String> {
    let mut causes = Causes::default();
    rules::check(&Schema::new(schema), "", object, old, &mut causes);
    told(causes)
}

/// The validation errors of a definition with this `spec` schema.
fn define(spec: Value) -> Vec<String> {
    let mut causes = Causes::default();
    structural::check(&json!({"type": "object", "properties": {"spec": spec}}), "schema", &mut causes);
    told(causes)
}

fn with_rules(rules: Value) -> Value {
    json!({"type": "object", "properties": {"spec": {"type": "object", "x-kubernetes-validations": rules, "properties": {
        "least": {"type": "integer"}, "most": {"type": "integer"}, "name": {"type": "string"}}}}})
}

#[test]
fn a_failed_rule_is_reported_as_its_author_configured() {
    let rule = "self.least <= self.most";
    let object = json!({"spec": {"least": 3, "most": 2}});
    for (more, cause) in [
        (json!({}), "spec: Invalid value: \"object\": failed rule: self.least <= self.most"),
        (json!({"message": "least is more"}), "spec: Invalid value: \"object\": least is more"),
        (
            json!({"messageExpression": "'%d is more than %d'.format([self.least, self.most])"}),
            "spec: Invalid value: \"object\": 3 is more than 2",
        ),
        (
            json!({"message": "plain", "messageExpression": "string(1 / (self.most - 2))"}),
            "spec: Invalid value: \"object\": plain",
        ),
        (json!({"message": "no", "reason": "FieldValueForbidden"}), "spec: Forbidden: no"),
        (
            json!({"message": "no", "reason": "FieldValueRequired", "fieldPath": ".least"}),
            "spec.least: Required value: no",
        ),
        (json!({"reason": "FieldValueDuplicate"}), "spec: Duplicate value: \"object\""),
    ] {
        let mut whole = more;
        whole["rule"] = rule.into();
        let schema = with_rules(json!([whole]));
        assert_eq!(check(&schema, None, &object), [cause]);
        assert_eq!(check(&schema, None, &json!({"spec": {"least": 1, "most": 2}})), [""; 0]);
    }
    for rule in ["self.namespace == self.__if__", "self.__namespace__ == self.if"] {
        let mut schema = with_rules(json!([{ "rule": rule }]));
        schema["properties"]["spec"]["properties"] = json!({"namespace": {"type": "string"}, "if": {"type": "string"}});
        assert_eq!(check(&schema, None, &json!({"spec": {"namespace": "a", "if": "a"}})), [""; 0]);
        assert_eq!(check(&schema, None, &json!({"spec": {"namespace": "a", "if": "b"}})).len(), 1);
    }
    let schema = with_rules(json!([{"rule": "self.least > 0"}]));
    let missing = "spec: Invalid value: \"object\": no such key: least evaluating rule: self.least > 0";
    assert_eq!(check(&schema, None, &json!({"spec": {}})), [missing]);
    assert_eq!(check(&schema, None, &json!({})), [""; 0], "nothing is said of what is not there");
}

#[test]
fn transition_rules_apply_only_to_updates_unless_old_self_is_optional() {
    let schema = with_rules(json!([{"rule": "self.name == oldSelf.name", "message": "the name stays"}]));
    let (a, b) = (json!({"spec": {"name": "a"}}), json!({"spec": {"name": "b"}}));
    assert_eq!(check(&schema, None, &a), [""; 0]);
    assert_eq!(check(&schema, Some(&json!({})), &a), [""; 0]);
    assert_eq!(check(&schema, Some(&a), &a), [""; 0]);
    assert_eq!(check(&schema, Some(&a), &b), ["spec: Invalid value: \"object\": the name stays"]);

    let rule = "oldSelf.hasValue() || self.name == 'a'";
    let schema = with_rules(json!([{"rule": rule, "optionalOldSelf": true, "message": "begins as a"}]));
    assert_eq!(check(&schema, None, &a), [""; 0]);
    assert_eq!(check(&schema, None, &b), ["spec: Invalid value: \"object\": begins as a"]);
    assert_eq!(check(&schema, Some(&a), &b), [""; 0]);
}

#[test]
fn unchanged_values_do_not_fail_validation_rules() {
    let schema = json!({"type": "object", "properties": {
        "parts": {"type": "array", "x-kubernetes-list-type": "map", "x-kubernetes-list-map-keys": ["name"], "items": {
            "type": "object", "x-kubernetes-validations": [{"rule": "self.size < 5", "message": "too large"}, {"rule": "self.size >= oldSelf.size", "message": "shrinks"}],
            "properties": {"name": {"type": "string"}, "size": {"type": "integer"}}}},
        "labels": {"type": "object", "additionalProperties": {"type": "string", "x-kubernetes-validations": [{"rule": "self != ''", "message": "empty"}]}}}});
    let part = |name: &str, size: i64| json!({"name": name, "size": size});
    let old = json!({"parts": [part("a", 9), part("b", 2)], "labels": {"x": ""}});
    let new = json!({"parts": [part("b", 1), part("a", 9), part("c", 7)], "labels": {"x": "", "y": ""}});
    assert_eq!(
        check(&schema, Some(&old), &new),
        [
            "labels[y]: Invalid value: \"string\": empty",
            "parts[0]: Invalid value: \"object\": shrinks",
            "parts[2]: Invalid value: \"object\": too large",
        ]
    );
    assert_eq!(check(&schema, None, &old).len(), 2);
    let forgiven = rules::check(&Schema::new(&schema), "", &new, Some(&old), &mut Causes::default());
    let fields: Vec<&str> = forgiven.iter().map(|cause| cause.field.as_str()).collect();
    assert_eq!(fields, ["labels[x]", "parts[1]"], "that is worth a warning");
}

#[test]
fn all_rules_of_an_object_share_a_budget() {
    let rule = format!("self.matches('{}')", "b".repeat(100));
    let each = json!({"type": "string", "x-kubernetes-validations": [{"rule": rule, "message": "m"}]});
    let schema = json!({"type": "object", "properties": {"list": {"type": "array", "items": each}}});
    let last = |list: Vec<String>| {
        let causes = check(&schema, None, &json!({"list": list}));
        (causes.len(), causes.last().cloned().unwrap_or_default())
    };
    let (count, cause) = last(vec!["a".repeat(30_000); 200]);
    assert!(count < 200 && cause.ends_with("out of cost budget, no further validation rules will be run"), "{cause}");
    let (count, cause) = last(vec!["a".repeat(500_000); 2]);
    assert!(count == 1 && cause.ends_with("due to call cost exceeds limit for rule: m"), "{cause}");
}

#[test]
fn a_crd_with_invalid_rules_is_rejected() {
    let spec = |rule: Value| json!({"type": "object", "properties": {"a": {"type": "integer"}}, "x-kubernetes-validations": [rule]});
    for (rule, field, why) in [
        (json!({"rule": " "}), "rule", "Required value: rule is not specified"),
        (json!({"rule": "self.b > 0"}), "rule", "compilation failed: ERROR: <input>:1:5: undefined field 'b'"),
        (json!({"rule": "self.a"}), "rule", "cel expression must evaluate to a bool"),
        (json!({"rule": "self.a > 0", "message": "a\nb"}), "message", "message must not contain line breaks"),
        (
            json!({"rule": "self.a >\n0"}),
            "message",
            "Required value: message must be specified if rule contains line breaks",
        ),
        (
            json!({"rule": "self.a > 0", "messageExpression": "self.a"}),
            "messageExpression",
            "messageExpression must evaluate to a string",
        ),
        (json!({"rule": "self.a > 0", "reason": "Bad"}), "reason", "Unsupported value: \"Bad\""),
        (json!({"rule": "self.a > 0", "fieldPath": ".b"}), "fieldPath", "fieldPath must be a valid path"),
        (
            json!({"rule": "self.a > 0", "optionalOldSelf": true}),
            "optionalOldSelf",
            "Invalid value: true: may not be set if oldSelf is not used in rule",
        ),
    ] {
        let causes = define(spec(rule.clone()));
        let at = format!("schema.properties[spec].x-kubernetes-validations[0].{field}: ");
        let found = causes.len() == 1 && causes[0].starts_with(&at) && causes[0].contains(why);
        assert!(found, "{rule}: {causes:?}");
    }
    assert_eq!(define(spec(json!({"rule": "self.a > 0", "fieldPath": ".a", "message": "m"}))), [""; 0]);
    let apart = define(
        json!({"type": "array", "items": {"type": "integer", "x-kubernetes-validations": [{"rule": "self > oldSelf"}]}}),
    );
    assert!(apart[0].ends_with("uncorrelatable portion of the schema within schema.properties[spec]"), "{apart:?}");
}

#[test]
fn a_crd_with_a_rule_over_the_estimated_cost_limit_is_rejected() {
    let list = |limits: Value, rule: &str| {
        let mut list =
            json!({"type": "array", "items": {"type": "string"}, "x-kubernetes-validations": [{"rule": rule}]});
        for (name, limit) in limits.as_object().expect("limits") {
            list[name] = limit.clone();
        }
        list
    };
    let pairs = "self.all(a, self.exists(b, a == b))";
    let refused = define(list(json!({}), pairs));
    assert_eq!(
        refused[..1],
        [
            "schema.properties[spec].x-kubernetes-validations[0].rule: Forbidden: estimated rule cost exceeds budget by factor of more than 100x (try simplifying the rule, or adding maxItems, maxProperties, and maxLength where arrays, maps, and strings are declared)"
        ]
    );
    let of_all = "for entire OpenAPIv3 schema exceeds budget by factor of more than 100x";
    assert!(refused.len() == 3 && refused[1].contains("[0].rule: Forbidden: contributed to"), "{refused:?}");
    assert!(refused[2].starts_with("schema: Forbidden: x-kubernetes-validations") && refused[2].contains(of_all));
    assert_eq!(define(list(json!({"maxItems": 100}), pairs)), [""; 0]);
    // Each rule is within its limit, but their total is not.
    let rules = vec![json!({"rule": pairs}); 30];
    let many =
        json!({"type": "array", "maxItems": 1_300, "items": {"type": "string"}, "x-kubernetes-validations": rules});
    let refused = define(many);
    assert!(refused.len() == 5 && refused.iter().all(|cause| cause.contains("entire OpenAPIv3 schema")), "{refused:?}");
    let each = "self.all(a, a.startsWith('x'))";
    assert_eq!(define(list(json!({}), each)), [""; 0], "one loop over one list is fine");
    let lists = |limits: Value| json!({"type": "array", "items": list(limits, each)});
    assert!(!define(lists(json!({}))).is_empty(), "but not for each of many lists");
    assert_eq!(define(lists(json!({"maxItems": 3}))), [""; 0]);
}
