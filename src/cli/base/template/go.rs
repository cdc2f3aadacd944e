//! `-o go-template=`: the subset of Go's text/template that is commonly used with kubectl.
//!
//! Supports fields, variables, pipelines, all actions, and the functions in [`call`].

mod functions;
mod parse;

use functions::{call, is_true};
use parse::{Command, Conditional, Defined, Node, Pipe, Term};
use serde_json::Value;

use super::{Budget, DEPTH_MAX, go_text};

/// Maximum number of template calls per object, to stop exponential recursion.
const CALLS_MAX: usize = 100_000;

/// Renders the template for an object.
pub fn render(template: &str, object: &Value) -> Result<String, String> {
    let (nodes, defined) = parse::template(template)?;
    let variables = vec![(String::new(), object.clone())];
    let budget = Budget::new(template, object);
    let mut run = Run { defined: &defined, variables, depth: 0, calls: 0, budget, out: String::new() };
    run.whole(&nodes, object)?;
    Ok(run.out)
}

struct Run<'a> {
    defined: &'a Defined,
    /// Newest last; the nameless one, `$`, is the whole object.
    variables: Vec<(String, Value)>,
    /// Nesting depth of template calls.
    depth: usize,
    calls: usize,
    budget: Budget,
    out: String,
}

/// Control flow after a node.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Flow {
    On,
    /// Leave the range.
    Break,
    /// Continue with the next item of the range.
    Continue,
}

impl Run<'_> {
    /// Executes a whole template, outside any range.
    fn whole(&mut self, nodes: &[Node], dot: &Value) -> Result<(), String> {
        match self.nodes(nodes, dot)? {
            Flow::On => Ok(()),
            Flow::Break => Err("{{break}} outside {{range}}".to_owned()),
            Flow::Continue => Err("{{continue}} outside {{range}}".to_owned()),
        }
    }

    fn nodes(&mut self, nodes: &[Node], dot: &Value) -> Result<Flow, String> {
        self.budget.spend(0)?;
        let known = self.variables.len();
        let mut flow = Flow::On;
        for node in nodes {
            flow = self.node(node, dot)?;
            if flow != Flow::On {
                break;
            }
        }
        self.variables.truncate(known);
        Ok(flow)
    }

    fn node(&mut self, node: &Node, dot: &Value) -> Result<Flow, String> {
        match node {
            Node::Text(text) => self.print(text)?,
            Node::Print(pipe) => {
                let shown = match self.pipe(pipe, dot)? {
                    Value::Null => "<no value>".to_owned(),
                    value => go_text(&value),
                };
                self.print(&shown)?;
            }
            Node::Template(name, with) => {
                let dot = with.as_ref().map_or(Ok(Value::Null), |pipe| self.pipe(pipe, dot))?;
                self.template(name, &dot)?;
            }
            Node::Break => return Ok(Flow::Break),
            Node::Continue => return Ok(Flow::Continue),
            Node::Declare(name, pipe) => {
                let value = self.pipe(pipe, dot)?;
                self.variables.push((name.clone(), value));
            }
            Node::Assign(name, pipe) => {
                let value = self.pipe(pipe, dot)?;
                let variable = self.variables.iter_mut().rev().find(|(known, _)| known == name);
                variable.ok_or_else(|| format!("undefined variable ${name}"))?.1 = value;
            }
            Node::If { name, condition, conditional, then, otherwise } => {
                let (value, before) = (self.pipe(condition, dot)?, self.variables.len());
                self.variables.extend(name.iter().map(|name| (name.clone(), value.clone())));
                let dot_within = if *conditional == Conditional::With { &value } else { dot };
                let flow = if is_true(&value) { self.nodes(then, dot_within)? } else { self.nodes(otherwise, dot)? };
                self.variables.truncate(before);
                return Ok(flow);
            }
            Node::Range { names, over, body, otherwise } => {
                let over = self.pipe(over, dot)?;
                let items: Vec<(Value, &Value)> = match &over {
                    Value::Array(items) => items.iter().enumerate().map(|(at, item)| (at.into(), item)).collect(),
                    Value::Object(map) => {
                        // Go iterates in key order.
                        let mut pairs: Vec<(&String, &Value)> = map.iter().collect();
                        pairs.sort_by_key(|(key, _)| *key);
                        pairs.into_iter().map(|(key, item)| (key.as_str().into(), item)).collect()
                    }
                    Value::Null => Vec::new(),
                    other => return Err(format!("range can't iterate over {}", go_text(other))),
                };
                if items.is_empty() {
                    return self.nodes(otherwise, dot);
                }
                for (key, item) in items {
                    let before = self.variables.len();
                    match names.as_slice() {
                        [value] => self.variables.push((value.clone(), item.clone())),
                        [first, second, ..] => {
                            self.variables.push((first.clone(), key));
                            self.variables.push((second.clone(), item.clone()));
                        }
                        [] => {}
                    }
                    let flow = self.nodes(body, item)?;
                    self.variables.truncate(before);
                    if flow == Flow::Break {
                        break;
                    }
                }
            }
        }
        Ok(Flow::On)
    }

    fn print(&mut self, text: &str) -> Result<(), String> {
        self.budget.spend(text.len())?;
        self.out.push_str(text);
        Ok(())
    }

    /// Executes a defined template. It sees only its own dot, and none of the caller's variables.
    fn template(&mut self, name: &str, dot: &Value) -> Result<(), String> {
        let nodes = self.defined.get(name).ok_or_else(|| format!("template {name:?} not defined"))?;
        self.calls += 1;
        if self.depth >= DEPTH_MAX || self.calls > CALLS_MAX {
            return Err(format!("template {name:?} is called too often"));
        }
        self.depth += 1;
        let outside = std::mem::replace(&mut self.variables, vec![(String::new(), dot.clone())]);
        self.whole(nodes, dot)?;
        self.variables = outside;
        self.depth -= 1;
        Ok(())
    }

    fn pipe(&self, pipe: &Pipe, dot: &Value) -> Result<Value, String> {
        let mut last = None;
        for command in &pipe.0 {
            last = Some(self.counted(self.command(command, last, dot)?)?);
        }
        last.ok_or_else(|| "missing value for command".to_owned())
    }

    /// Evaluates a command. A piped value becomes its last argument.
    fn command(&self, command: &Command, piped: Option<Value>, dot: &Value) -> Result<Value, String> {
        let mut arguments = Vec::with_capacity(command.terms.len() + 1);
        for term in &command.terms {
            arguments.push(self.counted(self.term(term, dot)?)?);
        }
        match &command.function {
            Some(name) => {
                arguments.extend(piped);
                call(name, &arguments)
            }
            None if arguments.len() == 1 && piped.is_none() => Ok(arguments.remove(0)),
            None => Err("can't give argument to non-function".to_owned()),
        }
    }

    /// Accounts for a value. Only strings can grow.
    fn counted(&self, value: Value) -> Result<Value, String> {
        self.budget.spend(value.as_str().map_or(0, str::len))?;
        Ok(value)
    }

    fn term(&self, term: &Term, dot: &Value) -> Result<Value, String> {
        let (value, path) = match term {
            Term::Literal(value) => return Ok(value.clone()),
            Term::Dot(path) => return Ok(at(dot, path)),
            Term::Variable(name, path) => {
                let variable = self.variables.iter().rev().find(|(known, _)| known == name);
                return Ok(at(&variable.ok_or_else(|| format!("undefined variable ${name}"))?.1, path));
            }
            Term::Brackets(pipe, path) => (self.pipe(pipe, dot)?, path),
        };
        Ok(at(&value, path))
    }
}

/// The value at these fields; null where there is none.
fn at(value: &Value, path: &[String]) -> Value {
    path.iter().fold(value, |value, name| &value[name.as_str()]).clone()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn templates_render_as_in_go() {
        let list = json!({"kind": "List", "items": [
            {"metadata": {"name": "a", "labels": {"x.y/z": "gold"}}, "n": 3},
            {"metadata": {"name": "b"}, "data": {"k": "djE="}},
        ]});
        for (template, printed) in [
            (r#"{{range .items}}{{.metadata.name}}{{"\n"}}{{end}}"#, "a\nb\n"),
            ("{{range $i, $o := .items}}{{$i}}={{$o.metadata.name}} {{end}}", "0=a 1=b "),
            (r#"{{range .items}}{{if eq .metadata.name "a"}}A{{else if .data}}D{{else}}-{{end}}{{end}}"#, "AD"),
            (r#"{{index .items 0 "metadata" "labels" "x.y/z"}}"#, "gold"),
            (r#"{{(index .items 1).metadata.name}}"#, "b"),
            (r#"{{with index .items 1}}{{.data.k | base64decode}}{{end}}"#, "v1"),
            (r#"{{len .items}} {{printf "%-4s|%03d" "ab" 7}}"#, "2 ab  |007"),
            ("{{- /* a remark */ -}} a {{- .kind -}} b", "aListb"),
            ("{{$k := .kind}}{{range .items}}{{$k}}{{end}}{{.nope}}", "ListList<no value>"),
            ("{{with index .items 0}}{{range $k, $v := .metadata}}{{$k}} {{end}}{{end}}", "labels name "),
            ("{{if and .kind (not .nope)}}yes{{end}}", "yes"),
            ("{{range .nope}}x{{else}}none{{end}}", "none"),
            (r#"{{exists . "items" 0 "metadata"}} {{exists . "items" 9}}"#, "true false"),
            (r#"{{with $m := (index .items 1).metadata}}{{$m.name}}{{end}}"#, "b"),
            (r#"{{define "row"}}{{.metadata.name}};{{end}}{{range .items}}{{template "row" .}}{{end}}"#, "a;b;"),
            (r#"{{range .items}}{{if .data}}{{continue}}{{end}}{{.n}}{{end}}"#, "3"),
            (r#"{{range .items}}{{.metadata.name}}{{break}}{{end}}{{block "end" .kind}}-{{.}}{{end}}"#, "a-List"),
            (r#"{{slice .kind 1 3}} {{slice .kind 2}}"#, "is st"),
        ] {
            assert_eq!(render(template, &list).as_deref(), Ok(printed), "{template}");
        }
    }

    #[test]
    fn invalid_or_unsupported_templates_are_reported() {
        for (template, why) in [
            ("{{.a", "unclosed action"),
            ("{{if .a}}", "no {{end}}"),
            ("{{end}}", "unexpected {{end}}"),
            ("{{frob .a}}", "function \"frob\" not defined"),
            ("{{define \"x\"}}", "define has no {{end}}"),
            ("{{define x}}{{end}}", "a name in quotes"),
            ("{{template \"x\"}}", "template \"x\" not defined"),
            ("{{define \"x\"}}{{template \"x\"}}{{end}}{{template \"x\"}}", "too often"),
            ("{{break}}", "{{break}} outside {{range}}"),
            ("{{$x}}", "undefined variable $x"),
            ("{{(.a}}", "unclosed"),
            ("{{index .a 9}}", "out of range"),
        ] {
            let error = render(template, &json!({"a": [1]})).expect_err(template);
            assert!(error.contains(why), "{template}: {error}");
        }
        for deep in ["{{if .a}}".repeat(10_000), format!("{{{{{}}}}}", "(".repeat(10_000))] {
            assert!(render(&deep, &json!({"a": 1})).is_err());
        }
    }
}
