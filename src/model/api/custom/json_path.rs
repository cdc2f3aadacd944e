//! Kubernetes' JSONPath dialect, as used in columns: `.spec.replicas`, `.status.conditions[?(@.type=="Ready")].status`,
//! `.spec.hosts[0]`.

use std::mem::discriminant;

use serde_json::Value;

/// A parsed JSONPath expression.
#[derive(Clone, Debug, PartialEq)]
pub struct JsonPath(Vec<Step>);

#[derive(Clone, Debug, PartialEq)]
enum Step {
    Field(String),
    /// An index, counted from the end if negative.
    Item(i64),
    /// A slice, excluding its end.
    Items(Option<i64>, Option<i64>),
    All,
    /// Recursive descent.
    Below,
    /// A union: `['metadata.name', 'status.phase']`.
    Several(Vec<JsonPath>),
    /// The items that match a filter.
    Where {
        path: JsonPath,
        test: Option<(Test, Value)>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Test {
    Equal,
    Unequal,
    Less,
    LessOrEqual,
    Greater,
    GreaterOrEqual,
}

/// The maximum numbers of filters and of recursive descents in one path. Nested filters are parsed and evaluated
/// recursively, and each descent multiplies the number of results.
const FILTERS_MAX: usize = 16;
const BELOW_MAX: usize = 2;
/// The maximum product of the sizes of a path's unions, each of which may repeat every result.
const BRANCHES_MAX: usize = 256;

const TESTS: [(&str, Test); 6] = [
    ("==", Test::Equal),
    ("!=", Test::Unequal),
    ("<=", Test::LessOrEqual),
    (">=", Test::GreaterOrEqual),
    ("<", Test::Less),
    (">", Test::Greater),
];

/// The characters of comparison operators.
const TESTING: [char; 4] = ['!', '<', '=', '>'];

/// The characters that end a field name.
const ENDS: [char; 12] = [' ', '\t', '\r', '\n', '.', ',', '[', ']', '$', '@', '{', '}'];

impl JsonPath {
    /// Parses an expression.
    ///
    /// # Errors
    /// A description of the syntax error.
    pub fn parse(text: &str) -> Result<JsonPath, String> {
        let text = text.trim();
        if text.matches("?(").count() > FILTERS_MAX {
            return Err(format!("more than {FILTERS_MAX} filters"));
        }
        let (mut rest, mut steps) = (text, Vec::new());
        while let Some(letter) = rest.chars().next() {
            rest = match letter {
                '.' if rest.starts_with("..") => {
                    steps.push(Step::Below);
                    &rest[1..]
                }
                '.' if rest[1..].is_empty() || rest[1..].starts_with(ENDS) => &rest[1..],
                '.' => field(&rest[1..], &mut steps),
                '[' => {
                    let end = closing(rest).ok_or_else(|| format!("unterminated array in {text:?}"))?;
                    steps.push(brackets(rest[1..end].trim())?);
                    &rest[end + 1..]
                }
                // These denote the current values and add no step.
                ' ' | '$' | '@' => &rest[1..],
                // The first dot may be left out.
                letter if steps.is_empty() && !ENDS.contains(&letter) => field(rest, &mut steps),
                letter => return Err(unrecognized(letter)),
            };
        }
        let path = JsonPath(steps);
        if path.descents() > BELOW_MAX {
            return Err(format!("more than {BELOW_MAX} recursive descents"));
        }
        if path.branches() > BRANCHES_MAX {
            return Err(format!("its unions have more than {BRANCHES_MAX} combinations"));
        }
        Ok(path)
    }

    /// The values at this path, in order. Missing fields and items produce no values.
    pub fn find<'a>(&self, object: &'a Value) -> Vec<&'a Value> {
        self.follow(&[object], &mut None)
    }

    /// Like [`JsonPath::find`], but reports errors such as an index out of bounds. Missing fields are still allowed.
    ///
    /// # Errors
    /// The first error, with kubectl's message.
    pub fn find_strictly<'a>(&self, object: &'a Value) -> Result<Vec<&'a Value>, String> {
        let mut fault = None;
        let found = self.follow(&[object], &mut fault);
        fault.map_or(Ok(found), Err)
    }

    /// The number of recursive descents that can be in progress at once. Those of a filter run within the others.
    fn descents(&self) -> usize {
        let in_filters = self.0.iter().filter_map(|step| match step {
            Step::Where { path, .. } => Some(path.descents()),
            _ => None,
        });
        self.0.iter().filter(|step| **step == Step::Below).count() + in_filters.max().unwrap_or(0)
    }

    fn branches(&self) -> usize {
        let of_step = |step: &Step| match step {
            Step::Several(paths) => paths.iter().map(JsonPath::branches).sum(),
            Step::Where { path, .. } => path.branches(),
            _ => 1,
        };
        self.0.iter().map(of_step).fold(1, usize::saturating_mul)
    }

    fn follow<'a>(&self, from: &[&'a Value], fault: &mut Option<String>) -> Vec<&'a Value> {
        let mut found = from.to_vec();
        for step in &self.0 {
            found = match step {
                // All results of the first path come before those of the next.
                Step::Several(paths) => paths.iter().flat_map(|path| path.follow(&found, fault)).collect(),
                step => found.into_iter().flat_map(|value| step.values_of(value, fault)).collect(),
            };
        }
        found
    }
}

fn unrecognized(letter: char) -> String {
    format!("unrecognized character in action: U+{:04X} {letter:?}", u32::from(letter))
}

/// Parses a field name up to its delimiter. A backslash escapes a delimiter.
fn field<'a>(text: &'a str, steps: &mut Vec<Step>) -> &'a str {
    let mut name = String::new();
    let mut letters = text.char_indices();
    let mut end = text.len();
    while let Some((at, letter)) = letters.next() {
        match letter {
            '\\' => name.extend(letters.next().map(|(_, letter)| letter)),
            letter if ENDS.contains(&letter) => {
                end = at;
                break;
            }
            letter => name.push(letter),
        }
    }
    steps.push(if name == "*" { Step::All } else { Step::Field(name) });
    &text[end..]
}

/// Finds the bracket that closes the first one, skipping quotes and nested brackets.
fn closing(text: &str) -> Option<usize> {
    let (mut depth, mut quote) = (0, None);
    for (at, letter) in text.char_indices() {
        match (quote, letter) {
            (Some(open), letter) if letter == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(letter),
            (None, '[') => depth += 1,
            (None, ']') => {
                depth -= 1;
                if depth == 0 {
                    return Some(at);
                }
            }
            _ => {}
        }
    }
    None
}

fn brackets(text: &str) -> Result<Step, String> {
    match text.strip_prefix("?(").and_then(|text| text.strip_suffix(')')) {
        Some(filter) => condition(filter),
        None => items(text).ok_or_else(|| format!("invalid array index {text}")),
    }
}

fn items(text: &str) -> Option<Step> {
    if text == "*" {
        return Some(Step::All);
    }
    if let Some(name) = quoted(text) {
        return Some(Step::Field(name));
    }
    if text.starts_with(['"', '\'']) {
        // Recursive descents are not allowed here, because they would multiply with those outside.
        let names = text.split(',').map(|name| quoted(name.trim()).filter(|name| !name.contains("..")));
        let paths: Option<Vec<JsonPath>> = names.map(|name| JsonPath::parse(&name?).ok()).collect();
        return paths.map(Step::Several);
    }
    if let Some((from, to)) = text.split_once(':') {
        let bound = |text: &str| if text.is_empty() { Some(None) } else { text.parse().ok().map(Some) };
        return Some(Step::Items(bound(from)?, bound(to)?));
    }
    text.parse().ok().map(Step::Item)
}

fn condition(filter: &str) -> Result<Step, String> {
    let Some(at) = comparison(filter) else {
        return Ok(Step::Where { path: JsonPath::parse(filter)?, test: None });
    };
    let (path, comparison) = filter.split_at(at);
    let literal = comparison.trim_start_matches(TESTING);
    let word = &comparison[..comparison.len() - literal.len()];
    let literal = literal.trim();
    let Some(value) = quoted(literal).map(Value::from).or_else(|| serde_json::from_str(literal).ok()) else {
        let is_odd = |letter: &char| letter.is_ascii_punctuation() && !"\"'$+-.@[".contains(*letter);
        let odd = literal.chars().next().filter(is_odd);
        return Err(odd.map_or_else(|| format!("cannot compare with {literal:?}"), unrecognized));
    };
    let test = TESTS.iter().find(|(known, _)| *known == word).map(|(_, test)| *test);
    let test = test.ok_or_else(|| format!("unrecognized filter operator {word}"))?;
    Ok(Step::Where { path: JsonPath::parse(path)?, test: Some((test, value)) })
}

/// The position of the comparison operator, ignoring quoted text.
fn comparison(filter: &str) -> Option<usize> {
    let mut quote = None;
    for (at, letter) in filter.char_indices() {
        match (quote, letter) {
            (Some(open), letter) if letter == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(letter),
            (None, letter) if TESTING.contains(&letter) => return Some(at),
            (None, _) => {}
        }
    }
    None
}

fn quoted(text: &str) -> Option<String> {
    let quote = text.chars().next().filter(|c| matches!(c, '"' | '\''))?;
    let inner = text.strip_prefix(quote)?.strip_suffix(quote)?;
    // With an inner quote, this is more than one string.
    (!inner.contains(quote)).then(|| inner.replace('\\', ""))
}

impl Step {
    fn values_of<'a>(&self, value: &'a Value, fault: &mut Option<String>) -> Vec<&'a Value> {
        let length = value.as_array().map_or(0, |list| i64::try_from(list.len()).unwrap_or(i64::MAX));
        let place = |at: i64| if at < 0 { at + length } else { at };
        let beyond = |at: i64| format!("array index out of bounds: index {at}, length {length}");
        match (self, value) {
            (Step::Field(name), _) => value.get(name).into_iter().collect(),
            (Step::All, Value::Array(list)) => list.iter().collect(),
            (Step::All, Value::Object(map)) => map.values().collect(),
            (Step::All, _) => Vec::new(),
            (Step::Below, _) => {
                let mut all = vec![value];
                let mut at = 0;
                while at < all.len() {
                    all.extend(Step::All.values_of(all[at], fault));
                    at += 1;
                }
                all
            }
            (Step::Several(paths), _) => paths.iter().flat_map(|path| path.follow(&[value], fault)).collect(),
            (Step::Item(at), Value::Array(list)) => {
                let at = place(*at);
                let item = usize::try_from(at).ok().and_then(|at| list.get(at));
                if item.is_none() {
                    fault.get_or_insert_with(|| beyond(at));
                }
                item.into_iter().collect()
            }
            (Step::Items(from, to), Value::Array(list)) => {
                let (from, to) = (place(from.unwrap_or(0)), place(to.unwrap_or(length)));
                // An empty slice is valid at any index.
                if from != to && !(0..length).contains(&from) {
                    fault.get_or_insert_with(|| beyond(from));
                } else if from != to && !(0..=length).contains(&to) {
                    fault.get_or_insert_with(|| beyond(to - 1));
                } else if from > to {
                    fault.get_or_insert_with(|| format!("starting index {from} is greater than ending index {to}"));
                }
                let inside = |at: &usize| i64::try_from(*at).is_ok_and(|at| at >= from && at < to);
                list.iter().enumerate().filter(|(at, _)| inside(at)).map(|(_, value)| value).collect()
            }
            (Step::Where { path, test }, Value::Array(list)) => {
                let holds = |value: &&Value| {
                    let Some((test, literal)) = test else { return !path.find(value).is_empty() };
                    let found = path.follow(&[*value], fault);
                    let Some(first) = found.first() else { return false };
                    if found.len() > 1 {
                        fault.get_or_insert_with(|| "can only compare one element at a time".to_owned());
                    } else if !literal.is_null() && discriminant(*first) != discriminant(literal) {
                        fault.get_or_insert_with(|| "incompatible types for comparison".to_owned());
                    }
                    test.holds(first, literal)
                };
                list.iter().filter(holds).collect()
            }
            (_, Value::Null) => Vec::new(),
            (_, other) => {
                let shown = || if other.is_object() { "map".to_owned() } else { other.to_string() };
                fault.get_or_insert_with(|| format!("{} is not array or slice", shown()));
                Vec::new()
            }
        }
    }
}

impl Test {
    fn holds(self, found: &Value, literal: &Value) -> bool {
        let order = match (found, literal) {
            (Value::String(a), Value::String(b)) => Some(a.cmp(b)),
            (Value::Number(a), Value::Number(b)) => a.as_f64().zip(b.as_f64()).and_then(|(a, b)| a.partial_cmp(&b)),
            (a, b) => (a == b).then_some(std::cmp::Ordering::Equal),
        };
        match self {
            Test::Equal => order.is_some_and(std::cmp::Ordering::is_eq),
            Test::Unequal => !order.is_some_and(std::cmp::Ordering::is_eq),
            Test::Less => order.is_some_and(std::cmp::Ordering::is_lt),
            Test::LessOrEqual => order.is_some_and(std::cmp::Ordering::is_le),
            Test::Greater => order.is_some_and(std::cmp::Ordering::is_gt),
            Test::GreaterOrEqual => order.is_some_and(std::cmp::Ordering::is_ge),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn json_paths_match_kubernetes_results() {
        let object = json!({
            "metadata": {"annotations": {"example.org/tier": "gold"}},
            "spec": {"hosts": ["a", "b", "c"], "replicas": 3},
            "status": {"conditions": [{"type": "Synced", "status": "True"}, {"type": "Ready", "status": "False", "age": 7}]},
        });
        for (path, found) in [
            (".spec.replicas", json!([3])),
            ("$.spec.replicas", json!([3])),
            (".spec.hosts[0]", json!(["a"])),
            (".spec.hosts[-1]", json!(["c"])),
            (".spec.hosts[1:]", json!(["b", "c"])),
            (".spec.hosts[*]", json!(["a", "b", "c"])),
            (".spec['replicas']", json!([3])),
            (".status.conditions[*]['type', 'status']", json!(["Synced", "Ready", "True", "False"])),
            ("['spec.replicas','status.conditions[1].age']", json!([3, 7])),
            (r".metadata.annotations.example\.org/tier", json!(["gold"])),
            (r#".status.conditions[?(@.type=="Ready")].status"#, json!(["False"])),
            (".status.conditions[?(@.type == 'Ready')].status", json!(["False"])),
            (".status.conditions[?(@.age>=7)].type", json!(["Ready"])),
            (".status.conditions[?(@.age)].type", json!(["Ready"])),
            (".status.conditions[?(@.type!=\"Ready\")].type", json!(["Synced"])),
            ("..age", json!([7])),
            (".spec.hosts[5]", json!([])),
            (".spec.nope.deeper", json!([])),
        ] {
            let parsed = JsonPath::parse(path).unwrap_or_else(|why| panic!("{path}: {why}"));
            assert_eq!(json!(parsed.find(&object)), found, "{path}");
        }
    }

    #[test]
    fn strict_mode_reports_missing_fields() {
        let ports = json!([{"n": 1, "all": [1, 2]}]);
        let object = json!({"hosts": ["a", "b"], "none": [], "null": null, "name": "x", "ports": ports});
        let find = |path: &str| JsonPath::parse(path).expect(path).find_strictly(&object).map(|found| json!(found));
        for (path, found) in [
            (".hosts[-1]", json!(["b"])),
            (".hosts[5:5]", json!([])),
            (".none[:]", json!([])),
            (".null[0]", json!([])),
            (".nope[99].deeper", json!([])),
            (".ports[?(@.nope==1)].n", json!([])),
            (".ports[?(@.all[5])].n", json!([])),
        ] {
            assert_eq!(find(path), Ok(found), "{path}");
        }
        for (path, why) in [
            (".hosts[99].deeper", "array index out of bounds: index 99, length 2"),
            (".hosts[-3]", "array index out of bounds: index -1, length 2"),
            (".none[0]", "array index out of bounds: index 0, length 0"),
            (".hosts[0:5]", "array index out of bounds: index 4, length 2"),
            (".hosts[1:0]", "starting index 1 is greater than ending index 0"),
            (".name[0]", "\"x\" is not array or slice"),
            ("[?(@.name)]", "map is not array or slice"),
            (".ports[?(@.all[*]==1)]", "can only compare one element at a time"),
            (".ports[?(@.n==\"1\")]", "incompatible types for comparison"),
        ] {
            assert_eq!(find(path), Err(why.to_owned()), "{path}");
        }
    }

    #[test]
    fn invalid_json_paths_are_rejected() {
        for path in [".spec.hosts[", ".spec.hosts[x]", ".a[?(@.b==c d)]", ".a[?(@.b=1)]", ".a b", "..a..b..c"] {
            assert!(JsonPath::parse(path).is_err(), "{path}");
        }
        for (path, odd) in [(".a[?(@.b=~\"c.*\")]", "U+007E '~'"), (".a,.b", "U+002C ','"), (".a[0]]", "U+005D ']'")] {
            let why = format!("unrecognized character in action: {odd}");
            assert_eq!(JsonPath::parse(path), Err(why), "{path}");
        }
        let nested = format!(".a{}@.b{}", "[?(@".repeat(20_000), ")]".repeat(20_000));
        assert!(JsonPath::parse(&nested).is_err(), "a filter within a filter, without end");
    }

    #[test]
    fn paths_whose_results_multiply_are_rejected() {
        assert!(JsonPath::parse(&"['@','@']".repeat(8)).is_ok());
        assert!(JsonPath::parse(&"['@','@']".repeat(80)).is_err_and(|why| why.contains("256 combinations")));
        assert!(JsonPath::parse("..a[?(@..b)][?(@..c)]").is_ok());
        assert!(JsonPath::parse("..a[?(@..b[?(@..c)])]").is_err_and(|why| why.contains("recursive descents")));
    }
}
