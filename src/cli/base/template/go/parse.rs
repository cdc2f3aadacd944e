//! Parses the templates of `-o go-template=`.

use std::collections::BTreeMap;

use serde_json::Value;

use crate::template::{DEPTH_MAX, unquoted};

/// Named templates, by name.
pub type Defined = BTreeMap<String, Vec<Node>>;

/// A part of a template.
pub enum Node {
    Text(String),
    Print(Pipe),
    /// Calls a template with a value for its dot.
    Template(String, Option<Pipe>),
    Break,
    Continue,
    /// `$x := ...`
    Declare(String, Pipe),
    /// `$x = ...`
    Assign(String, Pipe),
    If {
        /// `$x := ...`
        name: Option<String>,
        condition: Pipe,
        conditional: Conditional,
        then: Vec<Node>,
        otherwise: Vec<Node>,
    },
    Range {
        /// The declared variables: none, the value, or the key and the value.
        names: Vec<String>,
        over: Pipe,
        body: Vec<Node>,
        otherwise: Vec<Node>,
    },
}

/// Whether a conditional block keeps the dot (`if`) or rebinds it (`with`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Conditional {
    If,
    With,
}

/// A pipeline: each command receives the result of the previous one.
pub struct Pipe(pub Vec<Command>);

/// A function with its arguments, or one value.
pub struct Command {
    pub function: Option<String>,
    pub terms: Vec<Term>,
}

/// An operand, with the fields to select from it.
pub enum Term {
    Literal(Value),
    Dot(Vec<String>),
    Variable(String, Vec<String>),
    Brackets(Pipe, Vec<String>),
}

enum Piece {
    Text(String),
    Action(String),
}

/// Parses a template and the templates that it defines.
pub fn template(text: &str) -> Result<(Vec<Node>, Defined), String> {
    let pieces = pieces(text)?;
    let (mut rest, mut defined) = (pieces.as_slice(), Defined::new());
    let (nodes, end) = block(&mut rest, &mut defined, 0)?;
    match end {
        None => Ok((nodes, defined)),
        Some(word) => Err(format!("unexpected {{{{{word}}}}}")),
    }
}

/// Splits a template into text and actions. A dash next to a delimiter trims the adjacent whitespace.
fn pieces(text: &str) -> Result<Vec<Piece>, String> {
    let (mut pieces, mut rest, mut trims) = (Vec::new(), text, false);
    loop {
        let open = rest.find("{{");
        let (mut before, action) = rest.split_at(open.unwrap_or(rest.len()));
        if trims {
            before = before.trim_start();
        }
        let action = action.strip_prefix("{{");
        let dashed = action.and_then(|action| action.strip_prefix('-')).filter(|a| a.starts_with(char::is_whitespace));
        if dashed.is_some() {
            before = before.trim_end();
        }
        if !before.is_empty() {
            pieces.push(Piece::Text(before.to_owned()));
        }
        let Some(action) = dashed.or(action) else { return Ok(pieces) };
        let end = closing(action).ok_or("unclosed action: missing }}")?;
        let inner = &action[..end];
        let kept = inner.strip_suffix('-').filter(|inner| inner.ends_with(char::is_whitespace));
        trims = kept.is_some();
        let inner = kept.unwrap_or(inner).trim();
        if !inner.starts_with("/*") {
            pieces.push(Piece::Action(inner.to_owned()));
        }
        rest = &action[end + 2..];
    }
}

/// Where an action ends; braces in quotes do not end it.
fn closing(action: &str) -> Option<usize> {
    let mut quote = None;
    let mut letters = action.char_indices();
    while let Some((at, letter)) = letters.next() {
        match (quote, letter) {
            (Some('"'), '\\') => drop(letters.next()),
            (Some(open), letter) if letter == open => quote = None,
            (Some(_), _) => {}
            (None, '"' | '`') => quote = Some(letter),
            (None, '}') if action[at..].starts_with("}}") => return Some(at),
            (None, _) => {}
        }
    }
    None
}

/// Parses nodes up to the terminator of their block (`end`, `else` or `else if ...`), which is `None` at the end of the
/// template.
fn block(rest: &mut &[Piece], defined: &mut Defined, depth: usize) -> Result<(Vec<Node>, Option<String>), String> {
    if depth > DEPTH_MAX {
        return Err(format!("blocks are nested more than {DEPTH_MAX} deep"));
    }
    let mut nodes = Vec::new();
    while let Some((piece, behind)) = rest.split_first() {
        *rest = behind;
        let action = match piece {
            Piece::Text(text) => {
                nodes.push(Node::Text(text.clone()));
                continue;
            }
            Piece::Action(action) => action,
        };
        let (word, arguments) = action.split_once(char::is_whitespace).unwrap_or((action, ""));
        match word {
            "end" | "else" => return Ok((nodes, Some(action.clone()))),
            "if" | "with" | "range" => nodes.push(control(word, arguments, rest, defined, depth)?),
            "define" | "block" => {
                let (name, with) = named(word, arguments)?;
                match block(rest, defined, depth + 1)? {
                    (body, Some(end)) if end == "end" => drop(defined.insert(name.clone(), body)),
                    (_, Some(other)) => return Err(format!("unexpected {{{{{other}}}}}")),
                    (_, None) => return Err(format!("{word} has no {{{{end}}}}")),
                }
                if word == "block" {
                    nodes.push(Node::Template(name, Some(pipe(with)?)));
                }
            }
            "template" => {
                let (name, with) = named(word, arguments)?;
                let with = if with.is_empty() { None } else { Some(pipe(with)?) };
                nodes.push(Node::Template(name, with));
            }
            "break" => nodes.push(Node::Break),
            "continue" => nodes.push(Node::Continue),
            _ => nodes.push(simple(action)?),
        }
    }
    Ok((nodes, None))
}

/// Parses a control block up to its `end`.
fn control(
    word: &str,
    arguments: &str,
    rest: &mut &[Piece],
    defined: &mut Defined,
    depth: usize,
) -> Result<Node, String> {
    let (body, end) = block(rest, defined, depth + 1)?;
    let missing = || format!("{word} has no {{{{end}}}}");
    let end = end.ok_or_else(missing)?;
    let otherwise = match end.strip_prefix("else").map(str::trim) {
        None => Vec::new(),
        Some("") => match block(rest, defined, depth + 1)? {
            (nodes, Some(end)) if end == "end" => nodes,
            (_, None) => return Err(missing()),
            (_, Some(other)) => return Err(format!("unexpected {{{{{other}}}}}")),
        },
        // Ends with the same `end`.
        Some(next) => {
            let (word, arguments) = next.split_once(char::is_whitespace).unwrap_or((next, ""));
            if !matches!(word, "if" | "with") {
                return Err(format!("unexpected {{{{{end}}}}}"));
            }
            vec![control(word, arguments, rest, defined, depth + 1)?]
        }
    };
    let (names, over) = match arguments.split_once(":=").filter(|_| arguments.trim_start().starts_with('$')) {
        Some((names, over)) => {
            let names = names.split(',').map(|name| name.trim().trim_start_matches('$').to_owned());
            (names.collect(), over)
        }
        None => (Vec::new(), arguments),
    };
    let over = pipe(over)?;
    Ok(match word {
        "range" => Node::Range { names, over, body, otherwise },
        _ => {
            let conditional = if word == "with" { Conditional::With } else { Conditional::If };
            Node::If { name: names.into_iter().next(), condition: over, conditional, then: body, otherwise }
        }
    })
}

/// Splits off the leading quoted name.
fn named<'a>(word: &str, arguments: &'a str) -> Result<(String, &'a str), String> {
    let wrong = || format!("{word} needs a name in quotes");
    let arguments = arguments.trim_start();
    let quote = arguments.chars().next().filter(|first| matches!(first, '"' | '`')).ok_or_else(wrong)?;
    let (name, behind) = arguments[1..].split_once(quote).ok_or_else(wrong)?;
    Ok((name.to_owned(), behind.trim()))
}

fn simple(action: &str) -> Result<Node, String> {
    if let Some(variable) = action.strip_prefix('$') {
        let end = variable.find(|c: char| !c.is_alphanumeric() && c != '_').unwrap_or(variable.len());
        let (name, behind) = variable.split_at(end);
        let behind = behind.trim_start();
        if let Some(value) = behind.strip_prefix(":=") {
            return Ok(Node::Declare(name.to_owned(), pipe(value)?));
        }
        if let Some(value) = behind.strip_prefix('=') {
            return Ok(Node::Assign(name.to_owned(), pipe(value)?));
        }
    }
    pipe(action).map(Node::Print)
}

enum Token {
    /// A field, a variable, a number or a function.
    Word(String),
    Text(String),
    Open,
    /// A closing parenthesis, with the fields selected from the result.
    Close(Vec<String>),
    Pipe,
}

fn tokens(text: &str) -> Result<Vec<Token>, String> {
    let mut tokens = Vec::new();
    let mut rest = text.trim_start();
    while let Some(letter) = rest.chars().next() {
        let behind = &rest[letter.len_utf8()..];
        let word_end = |text: &str| {
            text.find(|c: char| c.is_whitespace() || matches!(c, '(' | ')' | '|' | '"' | '`')).unwrap_or(text.len())
        };
        rest = match letter {
            '(' => {
                tokens.push(Token::Open);
                behind
            }
            ')' => {
                let end = if behind.starts_with('.') { word_end(behind) } else { 0 };
                tokens.push(Token::Close(fields(&behind[..end])));
                &behind[end..]
            }
            '|' => {
                tokens.push(Token::Pipe);
                behind
            }
            '"' | '`' => {
                let mut escaped = false;
                let end = behind.find(|c: char| {
                    let ends = c == letter && !escaped;
                    escaped = letter == '"' && c == '\\' && !escaped;
                    ends
                });
                let end = end.ok_or("unterminated quoted string")?;
                let inner = &behind[..end];
                tokens.push(Token::Text(if letter == '"' { unquoted(inner) } else { inner.to_owned() }));
                &behind[end + 1..]
            }
            _ => {
                let end = word_end(rest);
                tokens.push(Token::Word(rest[..end].to_owned()));
                &rest[end..]
            }
        }
        .trim_start();
    }
    Ok(tokens)
}

/// The names in `.a.b`.
fn fields(path: &str) -> Vec<String> {
    path.split('.').filter(|name| !name.is_empty()).map(str::to_owned).collect()
}

fn pipe(text: &str) -> Result<Pipe, String> {
    let tokens = tokens(text)?;
    let mut rest = tokens.as_slice();
    let (pipe, end) = commands(&mut rest, 0)?;
    if end.is_some() { Err("unexpected right paren".to_owned()) } else { Ok(pipe) }
}

/// Parses commands up to the closing parenthesis and its fields, or to the end.
fn commands(rest: &mut &[Token], depth: usize) -> Result<(Pipe, Option<Vec<String>>), String> {
    if depth > DEPTH_MAX {
        return Err(format!("parentheses are nested more than {DEPTH_MAX} deep"));
    }
    let (mut commands_read, mut command) = (Vec::new(), Command { function: None, terms: Vec::new() });
    let mut end = None;
    while let Some((token, behind)) = rest.split_first() {
        *rest = behind;
        match token {
            Token::Text(text) => command.terms.push(Term::Literal(text.as_str().into())),
            Token::Word(word) => match term(word) {
                Some(term) => command.terms.push(term),
                None if command.function.is_none() && command.terms.is_empty() => command.function = Some(word.clone()),
                None => return Err(format!("unexpected {word:?}: a function must come first or be in parentheses")),
            },
            Token::Open => {
                let (pipe, fields) = commands(rest, depth + 1)?;
                command.terms.push(Term::Brackets(pipe, fields.ok_or("unclosed left paren")?));
            }
            Token::Close(fields) => {
                end = Some(fields.clone());
                break;
            }
            Token::Pipe => {
                commands_read.push(std::mem::replace(&mut command, Command { function: None, terms: Vec::new() }));
            }
        }
    }
    commands_read.push(command);
    if commands_read.iter().any(|command| command.function.is_none() && command.terms.is_empty()) {
        return Err("missing value for command".to_owned());
    }
    Ok((Pipe(commands_read), end))
}

/// Parses a word as a value. Returns `None` for a function name.
fn term(word: &str) -> Option<Term> {
    if word.starts_with('.') {
        return Some(Term::Dot(fields(word)));
    }
    if let Some(variable) = word.strip_prefix('$') {
        let (name, path) = variable.split_once('.').unwrap_or((variable, ""));
        return Some(Term::Variable(name.to_owned(), fields(path)));
    }
    match word {
        "nil" => Some(Term::Literal(Value::Null)),
        _ => serde_json::from_str::<Value>(word).ok().map(Term::Literal),
    }
}
