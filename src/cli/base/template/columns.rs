//! `-o custom-columns=`: `NAME:.metadata.name,IMAGE:.spec.containers[*].image`.

use phalanx_api::custom::JsonPath;
use serde_json::Value;

use super::go_text;
use crate::columns::align;
use crate::text::NONE;

/// A table of the object, or of the items of a `List`.
pub fn render(spec: &str, object: &Value, headers: bool) -> Result<String, String> {
    let (mut header, mut paths) = (Vec::new(), Vec::new());
    for column in spec.split(',') {
        let (name, path) = column
            .split_once(':')
            .ok_or_else(|| format!("unexpected custom-columns spec: {column}, expected <header>:<json-path-expr>"))?;
        header.push(name.to_owned());
        paths.push(parse(path)?);
    }
    let one = std::slice::from_ref(object);
    let items = if object["kind"] == "List" { object["items"].as_array().map_or(one, Vec::as_slice) } else { one };
    let mut rows = if headers { vec![header] } else { Vec::new() };
    for item in items {
        rows.push(paths.iter().map(|path| cell(path, item)).collect::<Result<Vec<String>, String>>()?);
    }
    Ok(align(&rows))
}

/// Parses the file form: headers on the first line and paths on the second, separated by whitespace.
pub fn of_file(text: &str) -> Result<String, String> {
    let mut lines = text.lines();
    let mut words = || lines.next().unwrap_or_default().split_whitespace().collect::<Vec<_>>();
    let (names, paths) = (words(), words());
    if names.is_empty() || names.len() != paths.len() {
        return Err(format!(
            "number of headers ({}) and field specifications ({}) don't match",
            names.len(),
            paths.len()
        ));
    }
    Ok(names.iter().zip(paths).map(|(name, path)| format!("{name}:{path}")).collect::<Vec<_>>().join(","))
}

/// `.a.b`, `a.b` and `{.a.b}` are the same.
pub fn parse(path: &str) -> Result<JsonPath, String> {
    let path = path.trim();
    JsonPath::parse(path.strip_prefix('{').and_then(|path| path.strip_suffix('}')).unwrap_or(path))
}

fn cell(path: &JsonPath, item: &Value) -> Result<String, String> {
    let found = path.find_strictly(item)?.into_iter().filter(|value| !value.is_null());
    let found: Vec<String> = found.map(go_text).collect();
    Ok(if found.is_empty() { NONE.to_owned() } else { found.join(",") })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn custom_columns_use_the_given_headers() {
        let list = json!({"kind": "List", "items": [{"a": {"b": ["x", "y"]}, "n": 1}, {"n": 2}]});
        let table = render("N:.n,WHAT:{.a.b[*]}", &list, true).expect("rendered");
        assert_eq!(table, "N     WHAT\n1     x,y\n2     <none>\n");
        assert_eq!(render("N:n", &json!({"n": 3}), false).expect("rendered"), "3\n");
        assert!(render("N", &list, true).is_err());
        assert!(render("N:.a.b[5]", &list, true).is_err_and(|why| why.contains("index 5, length 2")));
        assert_eq!(of_file("N   WHAT\n.n .a\n").as_deref(), Ok("N:.n,WHAT:.a"));
        assert!(of_file("N\n").is_err());
    }
}
