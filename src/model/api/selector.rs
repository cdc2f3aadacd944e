//! Label selectors and field selectors, which filter lists and watches and determine what a controller owns.
//!
//! [`Operator`] is the only definition of what a selector's operators mean, for labels and for node selectors.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use super::kinds::Rules;
use super::schema::Shape;
use super::{Kind, Object, Status, validate};

/// How a requirement compares a label's value with its own values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Operator {
    In,
    NotIn,
    Exists,
    DoesNotExist,
    Gt,
    Lt,
    /// An operator of a later version: matches nothing rather than everything.
    Unknown,
}

impl Operator {
    /// The operator with this name in a node selector.
    pub fn named(name: &str) -> Operator {
        match name {
            "Gt" => Operator::Gt,
            "Lt" => Operator::Lt,
            name => Operator::in_label_selector(name),
        }
    }

    /// The operator with this name in a `metav1.LabelSelector`, which cannot compare numbers.
    fn in_label_selector(name: &str) -> Operator {
        match name {
            "In" => Operator::In,
            "NotIn" => Operator::NotIn,
            "Exists" => Operator::Exists,
            "DoesNotExist" => Operator::DoesNotExist,
            _ => Operator::Unknown,
        }
    }

    #[inline]
    fn holds(self, actual: Option<&str>, values: &[String]) -> bool {
        let is_listed = |actual: &str| values.iter().any(|value| value == actual);
        let numbers = || Some((actual?.parse::<i64>().ok()?, values.first()?.parse::<i64>().ok()?));

        match self {
            Operator::In => actual.is_some_and(is_listed),
            Operator::NotIn => !actual.is_some_and(is_listed),
            Operator::Exists => actual.is_some(),
            Operator::DoesNotExist => actual.is_none(),
            Operator::Gt => numbers().is_some_and(|(actual, bound)| actual > bound),
            Operator::Lt => numbers().is_some_and(|(actual, bound)| actual < bound),
            Operator::Unknown => false,
        }
    }
}

/// A condition on one label or field.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Requirement {
    pub key: String,
    pub operator: Operator,
    pub values: Vec<String>,
}

impl Requirement {
    /// Whether the value of the label or field satisfies this requirement.
    #[inline]
    pub fn holds(&self, actual: Option<&str>) -> bool {
        self.operator.holds(actual, &self.values)
    }
}

/// Whether `labels` satisfy the two parts of a typed `metav1.LabelSelector`. Does not allocate.
///
/// Each expression is a key, an operator and its values. An empty selector matches everything, and an unknown operator
/// nothing.
pub fn satisfies<'a>(
    labels: &BTreeMap<String, String>,
    match_labels: Option<&BTreeMap<String, String>>,
    mut match_expressions: impl Iterator<Item = (&'a String, &'a String, Option<&'a [String]>)>,
) -> bool {
    match_labels.into_iter().flatten().all(|(key, value)| labels.get(key) == Some(value))
        && match_expressions.all(|(key, operator, values)| {
            let actual = labels.get(key).map(String::as_str);
            Operator::in_label_selector(operator).holds(actual, values.unwrap_or_default())
        })
}

/// `a=b,c!=d,e in (f,g),!h`, or a `metav1.LabelSelector`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LabelSelector {
    requirements: Vec<Requirement>,
    nothing: bool,
}

impl LabelSelector {
    /// Parses the `labelSelector` parameter. An empty text matches everything.
    ///
    /// # Errors
    /// 400 with Kubernetes' message.
    pub fn parse(text: &str) -> Result<Self, Status> {
        let mut parser = Parser { tokens: tokens(text), at: 0 };
        let requirements =
            parser.requirements().map_err(|why| Status::bad_request(format!("unable to parse requirement: {why}")))?;
        Ok(LabelSelector { requirements, nothing: false })
    }

    /// From a `metav1.LabelSelector`. A null one matches nothing, an empty one everything.
    ///
    /// # Errors
    /// 400 for an operator that does not exist.
    pub fn from_object(selector: &Value) -> Result<Self, Status> {
        let Some(selector) = selector.as_object() else {
            return Ok(LabelSelector { requirements: Vec::new(), nothing: true });
        };
        let mut requirements: Vec<Requirement> = selector
            .get("matchLabels")
            .and_then(Value::as_object)
            .into_iter()
            .flatten()
            .map(|(key, value)| Requirement {
                key: key.clone(),
                operator: Operator::In,
                values: vec![value.as_str().unwrap_or_default().to_owned()],
            })
            .collect();
        for expression in selector.get("matchExpressions").and_then(Value::as_array).into_iter().flatten() {
            let name = expression["operator"].as_str().unwrap_or_default();
            let operator = Operator::in_label_selector(name);
            let listed = match operator {
                Operator::In | Operator::NotIn => expression["values"].as_array(),
                Operator::Unknown => {
                    return Err(Status::bad_request(format!("{name:?} is not a valid label selector operator")));
                }
                _ => None,
            };

            let key = expression["key"].as_str().unwrap_or_default().to_owned();
            let values = listed.into_iter().flatten().filter_map(Value::as_str).map(str::to_owned).collect();
            requirements.push(Requirement { key, operator, values });
        }
        Ok(LabelSelector { requirements, nothing: false })
    }

    /// Whether an object with these labels is selected.
    pub fn matches(&self, labels: Option<&Map<String, Value>>) -> bool {
        let value = |key: &str| labels.and_then(|labels| labels.get(key)).and_then(Value::as_str);
        !self.nothing && self.requirements.iter().all(|requirement| requirement.holds(value(&requirement.key)))
    }

    /// As [`LabelSelector::matches`], for labels that are not JSON.
    pub fn matches_map(&self, labels: &BTreeMap<String, String>) -> bool {
        let value = |key: &str| labels.get(key).map(String::as_str);
        !self.nothing && self.requirements.iter().all(|requirement| requirement.holds(value(&requirement.key)))
    }

    /// The labels that every selected object has.
    pub fn required(&self) -> BTreeMap<String, String> {
        let fixed = |requirement: &Requirement| match (requirement.operator, requirement.values.as_slice()) {
            (Operator::In, [value]) => Some((requirement.key.clone(), value.clone())),
            _ => None,
        };
        self.requirements.iter().filter_map(fixed).collect()
    }

    /// Whether it matches everything.
    pub fn is_empty(&self) -> bool {
        self.requirements.is_empty() && !self.nothing
    }
}

/// The selector in the form that [`LabelSelector::parse`] reads and that Scale's `status.selector` has.
impl std::fmt::Display for LabelSelector {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut requirements: Vec<&Requirement> = self.requirements.iter().collect();
        requirements.sort_by(|a, b| a.key.cmp(&b.key));
        for (at, Requirement { key, operator, values }) in requirements.into_iter().enumerate() {
            if at > 0 {
                f.write_str(",")?;
            }
            let list = values.join(",");
            match operator {
                Operator::In if values.len() == 1 => write!(f, "{key}={list}")?,
                Operator::In => write!(f, "{key} in ({list})")?,
                Operator::NotIn if values.len() == 1 => write!(f, "{key}!={list}")?,
                Operator::NotIn => write!(f, "{key} notin ({list})")?,
                Operator::Exists => f.write_str(key)?,
                Operator::DoesNotExist => write!(f, "!{key}")?,
                Operator::Gt => write!(f, "{key}>{list}")?,
                Operator::Lt => write!(f, "{key}<{list}")?,
                // Both constructors reject it.
                Operator::Unknown => {}
            }
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Token {
    Word(String),
    Symbol(&'static str),
}

impl Token {
    fn text(&self) -> &str {
        match self {
            Token::Word(word) => word,
            Token::Symbol(symbol) => symbol,
        }
    }
}

fn tokens(text: &str) -> Vec<Token> {
    const SYMBOLS: [&str; 9] = ["!=", "==", "=", "!", "(", ")", ",", ">", "<"];
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        if let Some(symbol) = SYMBOLS.iter().find(|symbol| rest.starts_with(**symbol)) {
            tokens.push(Token::Symbol(symbol));
            rest = &rest[symbol.len()..];
        } else {
            let end = rest.find(|c: char| c.is_whitespace() || "!=(),><".contains(c)).unwrap_or(rest.len());
            tokens.push(Token::Word(rest[..end].to_owned()));
            rest = &rest[end..];
        }
        rest = rest.trim_start();
    }
    tokens
}

struct Parser {
    tokens: Vec<Token>,
    at: usize,
}

impl Parser {
    fn next(&mut self) -> Option<Token> {
        let token = self.tokens.get(self.at).cloned();
        self.at += 1;
        token
    }

    fn peek(&self) -> &str {
        self.tokens.get(self.at).map_or("", Token::text)
    }

    fn requirements(&mut self) -> Result<Vec<Requirement>, String> {
        let mut requirements = Vec::new();
        if self.tokens.is_empty() {
            return Ok(requirements);
        }
        loop {
            requirements.push(self.requirement()?);
            match self.next() {
                None => return Ok(requirements),
                Some(Token::Symbol(",")) => {
                    if !matches!(self.tokens.get(self.at), Some(Token::Word(_) | Token::Symbol("!"))) {
                        return Err(format!("found '{}', expected: identifier after ','", self.peek()));
                    }
                }
                Some(other) => return Err(format!("found '{}', expected: ',' or 'end of string'", other.text())),
            }
        }
    }

    fn requirement(&mut self) -> Result<Requirement, String> {
        let negated = matches!(self.tokens.get(self.at), Some(Token::Symbol("!")));
        if negated {
            self.at += 1;
        }
        let key = match self.next() {
            Some(Token::Word(word)) => word,
            other => return Err(format!("found '{}', expected: identifier", other.as_ref().map_or("", Token::text))),
        };
        if let Err(why) = validate::label_key(&key) {
            return Err(format!("<nil>: Invalid value: {key:?}: {why}"));
        }
        if negated {
            return Ok(Requirement { key, operator: Operator::DoesNotExist, values: Vec::new() });
        }
        let operator = match self.tokens.get(self.at) {
            None | Some(Token::Symbol(",")) => {
                return Ok(Requirement { key, operator: Operator::Exists, values: Vec::new() });
            }
            Some(token) => token.text().to_owned(),
        };
        self.at += 1;
        let (operator, values) = match operator.as_str() {
            "=" | "==" => (Operator::In, vec![self.value()?]),
            "!=" => (Operator::NotIn, vec![self.value()?]),
            "in" => (Operator::In, self.set()?),
            "notin" => (Operator::NotIn, self.set()?),
            ">" => (Operator::Gt, vec![self.number()?.to_string()]),
            "<" => (Operator::Lt, vec![self.number()?.to_string()]),
            other => return Err(format!("found '{other}', expected: in, notin, =, ==, !=, gt, lt")),
        };
        Ok(Requirement { key, operator, values })
    }

    /// A value after `=`; it may be empty.
    fn value(&mut self) -> Result<String, String> {
        match self.tokens.get(self.at).cloned() {
            Some(Token::Word(word)) => {
                self.at += 1;
                check_value(&word)?;
                Ok(word)
            }
            None | Some(Token::Symbol(",")) => Ok(String::new()),
            Some(other) => Err(format!("found '{}', expected: identifier", other.text())),
        }
    }

    fn number(&mut self) -> Result<i64, String> {
        let word = self.value()?;
        word.parse().map_err(|_| format!("for 'Gt', 'Lt' operators, the value must be an integer: {word:?}"))
    }

    fn set(&mut self) -> Result<Vec<String>, String> {
        match self.next() {
            Some(Token::Symbol("(")) => {}
            other => return Err(format!("found '{}' expected: '('", other.as_ref().map_or("", Token::text))),
        }
        let mut values = Vec::new();
        loop {
            match self.next() {
                Some(Token::Word(word)) => {
                    check_value(&word)?;
                    values.push(word);
                    match self.next() {
                        Some(Token::Symbol(",")) => {}
                        Some(Token::Symbol(")")) => break,
                        other => {
                            return Err(format!(
                                "found '{}', expected: ',' or ')'",
                                other.as_ref().map_or("", Token::text)
                            ));
                        }
                    }
                }
                Some(Token::Symbol(",")) => values.push(String::new()),
                Some(Token::Symbol(")")) => {
                    values.push(String::new());
                    break;
                }
                other => {
                    return Err(format!(
                        "found '{}', expected: ',', ')' or identifier",
                        other.as_ref().map_or("", Token::text)
                    ));
                }
            }
        }
        values.sort();
        values.dedup();
        Ok(values)
    }
}

fn check_value(value: &str) -> Result<(), String> {
    validate::label_value(value).map_err(|why| format!("values[0][...]: Invalid value: {value:?}: {why}"))
}

/// `spec.nodeName=n1,status.phase!=Failed`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct FieldSelector {
    terms: Vec<Term>,
    /// The kind's rules, which compute the values of some fields.
    rules: Option<&'static Rules>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Term {
    field: String,
    value: String,
    /// The value of a field that is not set.
    unset: &'static str,
    equal: bool,
}

impl FieldSelector {
    /// Parses the `fieldSelector` parameter. An empty text matches everything.
    ///
    /// # Errors
    /// 400 for a field that this kind cannot be selected by, or a term without an operator.
    pub fn parse(kind: &Kind, text: &str) -> Result<Self, Status> {
        let mut terms = Vec::new();
        for part in split_unescaped(text) {
            if part.is_empty() {
                continue;
            }
            let (field, value, equal) = if let Some((field, value)) = part.split_once("!=") {
                (field, value, false)
            } else if let Some((field, value)) = part.split_once("==") {
                (field, value, true)
            } else if let Some((field, value)) = part.split_once('=') {
                (field, value, true)
            } else {
                return Err(Status::bad_request(format!("invalid selector: '{text}'; can't understand '{part}'")));
            };
            let known = field == "metadata.name"
                || (field == "metadata.namespace" && kind.namespaced)
                || kind.selectable_fields.iter().any(|known| known == field);
            if !known {
                return Err(Status::bad_request(format!("field label not supported: {field}")));
            }
            let unset = unset(kind, field);
            terms.push(Term { field: field.to_owned(), value: unescape(value), unset, equal });
        }
        Ok(FieldSelector { terms, rules: Some(kind.rules) })
    }

    /// A selector for one name, valid for any kind.
    pub fn name(name: &str) -> Self {
        let term = Term { field: "metadata.name".to_owned(), value: name.to_owned(), unset: "", equal: true };
        FieldSelector { terms: vec![term], rules: None }
    }

    pub fn matches(&self, object: &Object) -> bool {
        self.terms.iter().all(|term| (self.value(object, term) == term.value) == term.equal)
    }

    pub fn is_empty(&self) -> bool {
        self.terms.is_empty()
    }

    /// The value of the field that a term names.
    fn value(&self, object: &Object, term: &Term) -> String {
        if let Some(value) = self.rules.and_then(|rules| (rules.field)(object, &term.field)) {
            return value;
        }
        match term.field.split('.').fold(object, |value, part| &value[part]) {
            Value::String(text) => text.clone(),
            Value::Null | Value::Object(_) | Value::Array(_) => term.unset.to_owned(),
            other => other.to_string(),
        }
    }

    /// The value that the selector requires for this field, if it requires exactly one, as in a watch on one name.
    pub fn required(&self, field: &str) -> Option<&str> {
        self.terms.iter().find(|term| term.equal && term.field == field).map(|term| term.value.as_str())
    }
}

/// The zero value of this field, as Go prints it.
fn unset(kind: &Kind, field: &str) -> &'static str {
    let mut shape = Shape::Type(kind.schema);
    for part in field.split('.') {
        let Shape::Type(of) = shape else { return "" };
        let Some(field) = of.get().field(part) else { return "" };
        shape = field.shape.clone();
    }
    match shape {
        Shape::Bool => "false",
        Shape::Int32 | Shape::Int64 => "0",
        _ => "",
    }
}

/// Splits at commas that no backslash precedes.
fn split_unescaped(text: &str) -> Vec<&str> {
    let mut parts = Vec::new();
    let (mut start, mut escaped) = (0, false);
    for (at, c) in text.char_indices() {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            ',' => {
                parts.push(&text[start..at]);
                start = at + 1;
            }
            _ => {}
        }
    }
    parts.push(&text[start..]);
    parts
}

fn unescape(value: &str) -> String {
    let mut plain = String::with_capacity(value.len());
    let mut escaped = false;
    for c in value.chars() {
        if c == '\\' && !escaped {
            escaped = true;
        } else {
            plain.push(c);
            escaped = false;
        }
    }
    plain
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::Kinds;

    fn matches(selector: &str, labels: Value) -> bool {
        LabelSelector::parse(selector).expect("a selector").matches(labels.as_object())
    }

    #[test]
    fn label_selectors_match_as_in_kubernetes() {
        for (selector, want) in [
            ("", true),
            ("app=web", true),
            ("app==web", true),
            ("app = web , tier", true),
            ("app!=web", false),
            ("none!=x", true),
            ("app in (web,db)", true),
            ("app notin (web,db)", false),
            ("app in (db)", false),
            ("!none", true),
            ("!app", false),
            ("tier", true),
            ("none", false),
            ("n>4", true),
            ("n<5", false),
            ("empty=", true),
            ("app=web,n in (1,5),!x,tier!=back", true),
            ("app.kubernetes.io/name", false),
        ] {
            let labels = json!({"app": "web", "tier": "front", "n": "5", "empty": ""});
            assert_eq!(matches(selector, labels), want, "{selector}");
        }
    }

    #[test]
    fn an_invalid_label_selector_reports_what_is_missing() {
        let message = |text: &str| LabelSelector::parse(text).expect_err("broken").message;
        assert_eq!(message("a in (b"), "unable to parse requirement: found '', expected: ',' or ')'");
        assert_eq!(message("a b"), "unable to parse requirement: found 'b', expected: in, notin, =, ==, !=, gt, lt");
        assert_eq!(message("a,"), "unable to parse requirement: found '', expected: identifier after ','");
        assert!(message("-a=b").contains("Invalid value: \"-a\""));
    }

    #[test]
    fn object_selectors_match_and_print() {
        let selector = LabelSelector::from_object(&json!({
            "matchLabels": {"b": "2"},
            "matchExpressions": [{"key": "a", "operator": "In", "values": ["x", "y"]}, {"key": "c", "operator": "DoesNotExist"}],
        }))
        .expect("a selector");
        assert_eq!(selector.to_string(), "a in (x,y),b=2,!c");
        assert!(selector.matches(json!({"a": "x", "b": "2"}).as_object()));
        assert!(!selector.matches(json!({"a": "x", "b": "2", "c": ""}).as_object()));
        assert!(!LabelSelector::from_object(&Value::Null).expect("null").matches(None));
        assert!(LabelSelector::from_object(&json!({})).expect("empty").matches(None));
    }

    #[test]
    fn only_a_label_with_one_allowed_value_is_required() {
        let selector = LabelSelector::parse("a=1,b in (2),c in (3,4),d!=5,e,!f").unwrap();
        assert_eq!(selector.required(), [("a".to_owned(), "1".to_owned()), ("b".to_owned(), "2".to_owned())].into());
    }

    #[test]
    fn only_node_selectors_compare_numbers() {
        let key = "cores".to_owned();
        let labels = BTreeMap::from([(key.clone(), "8".to_owned())]);
        let values = vec!["4".to_owned()];
        let is_selected = |operator: &str| {
            let operator = operator.to_owned();
            satisfies(&labels, None, [(&key, &operator, Some(values.as_slice()))].into_iter())
        };

        assert_eq!(["NotIn", "In", "Gt", "Near"].map(is_selected), [true, false, false, false]);
        assert!(satisfies(&labels, None, std::iter::empty()));
        assert!(Operator::named("Gt").holds(Some("8"), &values));
    }

    #[test]
    fn field_selectors_know_the_fields_of_their_kind() {
        let kinds = Kinds::builtin();
        let pods = kinds.by_resource("", "v1", "pods").expect("pods");
        let selector =
            FieldSelector::parse(pods, "spec.nodeName=n1,status.phase!=Failed,metadata.name=a").expect("good");
        assert!(selector.matches(&json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n1"}})));
        assert!(
            !selector.matches(
                &json!({"metadata": {"name": "a"}, "spec": {"nodeName": "n1"}, "status": {"phase": "Failed"}})
            )
        );
        assert_eq!(selector.required("metadata.name"), Some("a"));
        let error = FieldSelector::parse(pods, "spec.nope=x").expect_err("unknown");
        assert_eq!((error.code, error.message.as_str()), (400, "field label not supported: spec.nope"));
        let nodes = kinds.by_resource("", "v1", "nodes").expect("nodes");
        assert!(FieldSelector::parse(nodes, "spec.unschedulable=false").expect("good").matches(&json!({})));
    }

    proptest! {
        #[test]
        fn selectors_never_panic_and_print_what_they_parse(text in "[a-c!=(),<> inot1]{0,24}") {
            if let Ok(selector) = LabelSelector::parse(&text) {
                let printed = selector.to_string();
                let again = LabelSelector::parse(&printed);
                prop_assert!(again.is_ok(), "{} -> {}", text, printed);
            }
        }
    }
}
