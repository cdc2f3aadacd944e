//! `-o jsonpath=`: text with paths in braces, `{range PATH}...{end}`, and quoted string literals.

use phalanx_api::custom::JsonPath;
use serde_json::Value;

use super::{Budget, DEPTH_MAX, text, unquoted};

enum Piece {
    Text(String),
    Find(Path),
    Range(Path),
    End,
}

struct Path {
    path: JsonPath,
    /// Whether the path starts at the root object, even within a range.
    from_root: bool,
}

impl Path {
    fn parse(text: &str) -> Result<Self, String> {
        Ok(Self { path: JsonPath::parse(text)?, from_root: text.starts_with('$') })
    }

    fn find<'a>(&self, root: &'a Value, here: &'a Value) -> Result<Vec<&'a Value>, String> {
        self.path.find_strictly(if self.from_root { root } else { here })
    }
}

/// Renders the template for an object. A missing field is empty. With `as_json`, matches are printed as a JSON list.
///
/// # Errors
/// The messages match kubectl's, because scripts may depend on them.
pub fn render(template: &str, object: &Value, as_json: bool) -> Result<String, String> {
    let pieces = pieces(template).map_err(|why| format!("error parsing jsonpath {template}, {why}"))?;
    let mut out = String::new();
    let shown: fn(&[&Value]) -> String = if as_json { listed } else { joined };
    match run(&pieces, object, object, 0, shown, &Budget::new(template, object), &mut out) {
        Ok(_) => Ok(out),
        Err(why) => Err(format!("error executing jsonpath {template:?}: Error executing template: {why}")),
    }
}

/// Executes pieces up to the end of their range, and returns the rest.
fn run<'p>(
    pieces: &'p [Piece],
    root: &Value,
    here: &Value,
    depth: usize,
    shown: fn(&[&Value]) -> String,
    budget: &Budget,
    out: &mut String,
) -> Result<&'p [Piece], String> {
    let mut rest = pieces;
    while let Some((piece, behind)) = rest.split_first() {
        rest = behind;
        let before = out.len();
        match piece {
            Piece::Text(text) => out.push_str(text),
            Piece::Find(path) => out.push_str(&shown(&path.find(root, here)?)),
            Piece::Range(_) if depth == DEPTH_MAX => {
                return Err(format!("ranges are nested more than {DEPTH_MAX} deep"));
            }
            Piece::Range(path) => {
                for value in path.find(root, here)? {
                    budget.spend(0)?;
                    run(behind, root, value, depth + 1, shown, budget, out)?;
                }
                rest = skip(behind)?;
                continue;
            }
            Piece::End if depth == 0 => return Err("not in range, nothing to end".to_owned()),
            Piece::End => return Ok(rest),
        }
        budget.spend(out.len() - before)?;
    }
    if depth == 0 { Ok(rest) } else { Err("unterminated range: there is no {end}".to_owned()) }
}

/// Returns the pieces after the end of a range.
fn skip(pieces: &[Piece]) -> Result<&[Piece], String> {
    let mut open = 1;
    for (at, piece) in pieces.iter().enumerate() {
        match piece {
            Piece::Range(_) => open += 1,
            Piece::End => open -= 1,
            Piece::Text(_) | Piece::Find(_) => {}
        }
        if open == 0 {
            return Ok(&pieces[at + 1..]);
        }
    }
    Err("unterminated range: there is no {end}".to_owned())
}

fn joined(found: &[&Value]) -> String {
    found.iter().map(|value| one(value)).collect::<Vec<_>>().join(" ")
}

fn listed(found: &[&Value]) -> String {
    // Serializing a `Value` cannot fail.
    text::json(&found.iter().copied().cloned().collect()).unwrap_or_default()
}

/// Formats a match: strings without quotes, lists and maps as JSON.
fn one(value: &Value) -> String {
    match value {
        Value::Null => String::new(),
        Value::String(text) => text.clone(),
        other => {
            let mut sorted = other.clone();
            sorted.sort_all_objects();
            sorted.to_string()
        }
    }
}

fn pieces(template: &str) -> Result<Vec<Piece>, String> {
    let mut pieces = Vec::new();
    let mut rest = template;
    while let Some(open) = rest.find('{') {
        if open > 0 {
            pieces.push(Piece::Text(rest[..open].to_owned()));
        }
        let inner = &rest[open + 1..];
        let end = closing(inner).ok_or("unclosed action: missing }")?;
        let action = inner[..end].trim();
        pieces.push(if action == "end" {
            Piece::End
        } else if let Some(path) = action.strip_prefix("range ") {
            Piece::Range(Path::parse(path.trim())?)
        } else if let Some(text) = literal(action) {
            Piece::Text(text)
        } else {
            Piece::Find(Path::parse(action)?)
        });
        rest = &inner[end + 1..];
    }
    if !rest.is_empty() {
        pieces.push(Piece::Text(rest.to_owned()));
    }
    Ok(pieces)
}

/// Returns the contents of a quoted string.
fn literal(action: &str) -> Option<String> {
    let quote = action.chars().next().filter(|c| matches!(c, '"' | '\''))?;
    Some(unquoted(action.strip_prefix(quote)?.strip_suffix(quote)?))
}

/// Returns the position of the brace that closes an action, ignoring braces in quotes.
fn closing(text: &str) -> Option<usize> {
    let mut quote = None;
    let mut letters = text.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (quote, letter) {
            (_, '\\') => drop(letters.next()),
            (Some(open), letter) if letter == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '\'') => quote = Some(letter),
            (None, '}') => return Some(at),
            (None, _) => {}
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_render_as_in_kubectl() {
        let list = json!({"kind": "List", "items": [
            {"metadata": {"name": "a", "labels": {"x": "y"}}, "ports": [{"port": 80}, {"port": 443}]},
            {"metadata": {"name": "b"}},
        ]});
        for (template, printed) in [
            ("{.items[*].metadata.name}", "a b"),
            (r#"{range .items[*]}{.metadata.name}{"\n"}{end}"#, "a\nb\n"),
            ("{range .items[*]}{.metadata.name}:{range .ports[*]} {.port}{end};{end}", "a: 80 443;b:;"),
            ("{range .items[*]}{$.kind}{end}", "ListList"),
            ("{.items[0].metadata.labels}", r#"{"x":"y"}"#),
            ("{.items[?(@.metadata.name==\"b\")].metadata.name}!", "b!"),
            ("{.nope}", ""),
            ("{'}'}plain", "}plain"),
        ] {
            assert_eq!(render(template, &list, false).as_deref(), Ok(printed), "{template}");
        }
        let names = render("{.items[*].metadata.name}", &list, true);
        assert_eq!(names.as_deref(), Ok("[\n    \"a\",\n    \"b\"\n]\n"));
    }

    #[test]
    fn a_failed_lookup_is_an_error_rather_than_empty_output() {
        let list = json!({"items": [{"name": "a", "hosts": []}]});
        let item = "{.items[99].name}";
        let beyond = "Error executing template: array index out of bounds: index 99, length 1";
        assert_eq!(render(item, &list, false), Err(format!("error executing jsonpath {item:?}: {beyond}")));
        let filter = "{.items[?(@.name=~'a.*')].name}";
        let odd = "unrecognized character in action: U+007E '~'";
        assert_eq!(render(filter, &list, false), Err(format!("error parsing jsonpath {filter}, {odd}")));
        assert!(render("{range .items[*]}{.hosts[0]}{end}", &list, false).is_err());
    }

    #[test]
    fn invalid_templates_are_rejected() {
        for template in ["{.a", "{range .items[*]}", "{end}", "{range .a[*]}{end}{end}", "{.a[}"] {
            assert!(render(template, &json!({"items": [1], "a": [1]}), false).is_err(), "{template}");
        }
        let deep = format!("{}{}", "{range @}".repeat(1000), "{end}".repeat(1000));
        assert!(render(&deep, &json!({}), false).is_err());
    }
}
