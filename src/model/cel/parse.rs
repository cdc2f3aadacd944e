//! Parses an expression into a syntax tree (the grammar in CEL's language definition).
//!
//! This is a custom parser because existing ones recurse as deeply as the input asks, which can overflow the stack.
//! Here the tree's height is limited, whichever construct adds to it. Pure. Called by `check`.

use super::lex::{Word, words};
use super::{Fault, RESERVED};

/// The maximum height of a tree, which bounds the stack needed to traverse it.
pub(super) const HEIGHT_MAX: u16 = 128;
/// The maximum size of an expression in bytes. `cel-go` allows this many characters.
const TEXT_BYTES_MAX: usize = 100_000;

/// A node of the syntax tree.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Expr {
    /// The byte offset in the source. For an operation, that of its operator.
    pub at: usize,
    height: u16,
    pub kind: Kind,
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Kind {
    Literal(Literal),
    Name(String),
    /// `of.field`, and `of.?field`.
    Select {
        of: Box<Expr>,
        field: String,
        optional: bool,
    },
    /// `of[index]`, and `of[?index]`.
    Index {
        of: Box<Expr>,
        index: Box<Expr>,
        optional: bool,
    },
    /// Operators are functions, such as `_+_`.
    Call {
        target: Option<Box<Expr>>,
        name: String,
        args: Vec<Expr>,
    },
    And(Vec<Expr>),
    Or(Vec<Expr>),
    /// The condition, the value if it is true, and the value if it is false.
    If(Box<[Expr; 3]>),
    /// The items, each with whether it is marked as optional with `?`.
    List(Vec<(Expr, bool)>),
    Map(Vec<(Expr, Expr, bool)>),
    Object {
        name: String,
        fields: Vec<(String, Expr, bool)>,
    },
}

#[derive(Clone, Debug, PartialEq)]
pub(super) enum Literal {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(String),
    Bytes(Vec<u8>),
}

/// Binary operators, from the lowest precedence. All are left-associative.
const BINARY: [(&str, u8); 12] = [
    ("==", 1),
    ("!=", 1),
    ("<=", 1),
    (">=", 1),
    ("<", 1),
    (">", 1),
    ("in", 1),
    ("+", 2),
    ("-", 2),
    ("*", 3),
    ("/", 3),
    ("%", 3),
];

/// Parses an expression.
pub(super) fn parse(text: &str) -> Result<Expr, Fault> {
    if text.len() > TEXT_BYTES_MAX {
        return Err(Fault::new(0, format!("expression size exceeds limit: {TEXT_BYTES_MAX} bytes")));
    }
    let mut parser = Parser { words: words(text)?, next: 0, depth: 0 };
    let expr = parser.expr()?;
    match parser.peek() {
        Word::End => Ok(expr),
        _ => Err(parser.unexpected()),
    }
}

struct Parser {
    words: Vec<(usize, Word)>,
    next: usize,
    depth: u16,
}

fn too_high(at: usize) -> Fault {
    Fault::new(at, format!("expression recursion limit exceeded: {HEIGHT_MAX}"))
}

fn highest<'a>(exprs: impl IntoIterator<Item = &'a Expr>) -> u16 {
    exprs.into_iter().map(|expr| expr.height).max().unwrap_or(0)
}

/// Builds a node whose children have the height `below`.
fn above(at: usize, below: u16, kind: Kind) -> Result<Expr, Fault> {
    if below < HEIGHT_MAX { Ok(Expr { at, height: below + 1, kind }) } else { Err(too_high(at)) }
}

impl Parser {
    fn peek(&self) -> &Word {
        &self.words[self.next].1
    }

    fn at(&self) -> usize {
        self.words[self.next].0
    }

    /// Consumes the next token. The end token is never consumed.
    fn take(&mut self) -> Word {
        let word = self.peek().clone();
        if word != Word::End {
            self.next += 1;
        }
        word
    }

    fn has(&mut self, sign: &str) -> bool {
        let found = matches!(self.peek(), Word::Sign(own) if *own == sign);
        if found {
            self.next += 1;
        }
        found
    }

    fn expect(&mut self, sign: &str) -> Result<(), Fault> {
        if self.has(sign) { Ok(()) } else { Err(self.unexpected()) }
    }

    fn unexpected(&self) -> Fault {
        let what = match self.peek() {
            Word::End => "<EOF>".to_owned(),
            Word::Name(name) | Word::Quoted(name) => name.clone(),
            Word::Sign(sign) => (*sign).to_owned(),
            Word::Int(number) | Word::Uint(number) => number.to_string(),
            Word::Double(number) => number.to_string(),
            Word::String(text) => format!("{text:?}"),
            Word::Bytes(_) => "b\"...\"".to_owned(),
        };
        Fault::new(self.at(), format!("Syntax error: unexpected '{what}'"))
    }

    fn call(&self, at: usize, name: &str, args: Vec<Expr>) -> Result<Expr, Fault> {
        above(at, highest(&args), Kind::Call { target: None, name: name.to_owned(), args })
    }

    fn expr(&mut self) -> Result<Expr, Fault> {
        self.depth += 1;
        if self.depth > HEIGHT_MAX {
            return Err(too_high(self.at()));
        }
        let condition = self.either()?;
        let at = self.at();
        let expr = if self.has("?") {
            let yes = self.either()?;
            self.expect(":")?;
            let no = self.expr()?;
            let parts = [condition, yes, no];
            above(at, highest(&parts), Kind::If(Box::new(parts)))?
        } else {
            condition
        };
        self.depth -= 1;
        Ok(expr)
    }

    /// Parses `||` terms, each of which consists of `&&` terms.
    fn either(&mut self) -> Result<Expr, Fault> {
        let mut terms = vec![self.both()?];
        let at = self.at();
        while self.has("||") {
            terms.push(self.both()?);
        }
        self.several(at, terms, Kind::Or)
    }

    fn both(&mut self) -> Result<Expr, Fault> {
        let mut terms = vec![self.binary(1)?];
        let at = self.at();
        while self.has("&&") {
            terms.push(self.binary(1)?);
        }
        self.several(at, terms, Kind::And)
    }

    fn several(&self, at: usize, mut terms: Vec<Expr>, kind: fn(Vec<Expr>) -> Kind) -> Result<Expr, Fault> {
        if terms.len() == 1 {
            return terms.pop().ok_or_else(|| self.unexpected());
        }
        above(at, highest(&terms), kind(terms))
    }

    fn binary(&mut self, loosest: u8) -> Result<Expr, Fault> {
        let mut left = self.unary()?;
        loop {
            let word = match self.peek() {
                Word::Sign(sign) => *sign,
                Word::Name(name) if name == "in" => "in",
                _ => return Ok(left),
            };
            let Some((sign, rank)) = BINARY.iter().find(|(sign, rank)| *sign == word && *rank >= loosest) else {
                return Ok(left);
            };
            let at = self.at();
            self.next += 1;
            let right = self.binary(rank + 1)?;
            let name = if *sign == "in" { "@in".to_owned() } else { format!("_{sign}_") };
            left = self.call(at, &name, vec![left, right])?;
        }
    }

    fn unary(&mut self) -> Result<Expr, Fault> {
        let at = self.at();
        let sign = match self.peek() {
            Word::Sign(sign @ ("!" | "-")) => *sign,
            _ => return self.member(),
        };
        let mut count = 0;
        while self.has(sign) {
            count += 1;
        }
        // Two negations cancel out.
        let is_odd = count % 2 == 1;
        if sign == "-" && is_odd {
            // Parse the sign with the number, so that the minimum integer is accepted.
            let number = match self.peek() {
                Word::Int(number) => Some(Literal::Int(
                    i64::try_from(-i128::from(*number)).map_err(|_| Fault::new(at, "invalid int literal"))?,
                )),
                Word::Double(number) => Some(Literal::Double(-number)),
                _ => None,
            };
            if let Some(number) = number {
                self.next += 1;
                let number = above(at, 0, Kind::Literal(number))?;
                return self.after(number);
            }
        }
        let operand = self.member()?;
        match is_odd {
            true => self.call(at, if sign == "!" { "!_" } else { "-_" }, vec![operand]),
            false => Ok(operand),
        }
    }

    fn member(&mut self) -> Result<Expr, Fault> {
        let primary = self.primary()?;
        self.after(primary)
    }

    /// Parses the suffixes of an operand: field selections, indexes and calls.
    fn after(&mut self, mut of: Expr) -> Result<Expr, Fault> {
        loop {
            let at = self.at();
            if self.has(".") {
                let optional = self.has("?");
                let (field, is_quoted) = match self.peek().clone() {
                    Word::Name(name) if !matches!(&*name, "in" | "true" | "false" | "null") => (name, false),
                    Word::Quoted(name) => (name, true),
                    _ => return Err(self.unexpected()),
                };
                self.next += 1;
                of = if !optional && !is_quoted && self.has("(") {
                    let args = self.args()?;
                    let below = highest(&args).max(of.height);
                    above(at, below, Kind::Call { target: Some(Box::new(of)), name: field, args })?
                } else {
                    above(at, of.height, Kind::Select { of: Box::new(of), field, optional })?
                };
            } else if self.has("[") {
                let optional = self.has("?");
                let index = self.expr()?;
                self.expect("]")?;
                let below = of.height.max(index.height);
                of = above(at, below, Kind::Index { of: Box::new(of), index: Box::new(index), optional })?;
            } else if *self.peek() == Word::Sign("{")
                && let Some(name) = qualified(&of)
            {
                self.next += 1;
                of = self.object(of.at, name)?;
            } else {
                return Ok(of);
            }
        }
    }

    /// Parses arguments up to the closing parenthesis.
    fn args(&mut self) -> Result<Vec<Expr>, Fault> {
        let mut args = vec![];
        while !self.has(")") {
            if !args.is_empty() {
                self.expect(",")?;
            }
            args.push(self.expr()?);
        }
        Ok(args)
    }

    fn primary(&mut self) -> Result<Expr, Fault> {
        let at = self.at();
        let literal = match self.take() {
            Word::Int(number) => {
                Literal::Int(i64::try_from(number).map_err(|_| Fault::new(at, "invalid int literal"))?)
            }
            Word::Uint(number) => Literal::Uint(number),
            Word::Double(number) => Literal::Double(number),
            Word::String(text) => Literal::String(text),
            Word::Bytes(bytes) => Literal::Bytes(bytes),
            Word::Name(name) => match &*name {
                "true" => Literal::Bool(true),
                "false" => Literal::Bool(false),
                "null" => Literal::Null,
                "in" => {
                    self.next -= 1;
                    return Err(self.unexpected());
                }
                _ if self.has("(") => {
                    let args = self.args()?;
                    return self.call(at, &name, args);
                }
                reserved if RESERVED.contains(&reserved) => {
                    return Err(Fault::new(at, format!("reserved identifier: {reserved}")));
                }
                _ => return above(at, 0, Kind::Name(name)),
            },
            Word::Sign("(") => {
                let expr = self.expr()?;
                self.expect(")")?;
                return Ok(expr);
            }
            Word::Sign("[") => return self.list(at),
            Word::Sign("{") => return self.map(at),
            // A leading dot names the root scope, which is the only one.
            Word::Sign(".") if matches!(self.peek(), Word::Name(_)) => return self.primary(),
            word => {
                self.next -= usize::from(word != Word::End);
                return Err(self.unexpected());
            }
        };
        above(at, 0, Kind::Literal(literal))
    }

    fn list(&mut self, at: usize) -> Result<Expr, Fault> {
        let mut all = vec![];
        while !self.has("]") {
            if !all.is_empty() {
                self.expect(",")?;
                if self.has("]") {
                    break;
                }
            }
            let optional = self.has("?");
            all.push((self.expr()?, optional));
        }
        above(at, highest(all.iter().map(|(expr, _)| expr)), Kind::List(all))
    }

    fn map(&mut self, at: usize) -> Result<Expr, Fault> {
        let mut all = vec![];
        while !self.has("}") {
            if !all.is_empty() {
                self.expect(",")?;
                if self.has("}") {
                    break;
                }
            }
            let optional = self.has("?");
            let key = self.expr()?;
            self.expect(":")?;
            all.push((key, self.expr()?, optional));
        }
        above(at, highest(all.iter().flat_map(|(key, value, _)| [key, value])), Kind::Map(all))
    }

    fn object(&mut self, at: usize, name: String) -> Result<Expr, Fault> {
        let mut fields = vec![];
        while !self.has("}") {
            if !fields.is_empty() {
                self.expect(",")?;
                if self.has("}") {
                    break;
                }
            }
            let optional = self.has("?");
            let field = match self.peek().clone() {
                Word::Name(field) | Word::Quoted(field) => field,
                _ => return Err(self.unexpected()),
            };
            self.next += 1;
            self.expect(":")?;
            fields.push((field, self.expr()?, optional));
        }
        above(at, highest(fields.iter().map(|(_, value, _)| value)), Kind::Object { name, fields })
    }
}

/// The qualified name that an expression spells, such as `a.b.c`.
pub(super) fn qualified(expr: &Expr) -> Option<String> {
    match &expr.kind {
        Kind::Name(name) => Some(name.clone()),
        Kind::Select { of, field, optional: false } => Some(format!("{}.{field}", qualified(of)?)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The tree in a form that shows how it is grouped.
    fn show(expr: &Expr) -> String {
        let all = |exprs: &[Expr]| exprs.iter().map(show).collect::<Vec<_>>().join(" ");
        match &expr.kind {
            Kind::Literal(Literal::Int(number)) => number.to_string(),
            Kind::Literal(other) => format!("{other:?}"),
            Kind::Name(name) => name.clone(),
            Kind::Select { of, field, optional } => format!("{}.{}{field}", show(of), if *optional { "?" } else { "" }),
            Kind::Index { of, index, optional } => {
                format!("{}[{}{}]", show(of), if *optional { "?" } else { "" }, show(index))
            }
            Kind::Call { target, name, args } => {
                let target = target.as_ref().map(|target| format!("{}.", show(target))).unwrap_or_default();
                format!("{target}{name}({})", all(args))
            }
            Kind::And(terms) => format!("and({})", all(terms)),
            Kind::Or(terms) => format!("or({})", all(terms)),
            Kind::If(parts) => format!("if({})", all(&parts[..])),
            Kind::List(items) => {
                format!("[{}]", items.iter().map(|(item, _)| show(item)).collect::<Vec<_>>().join(" "))
            }
            Kind::Map(entries) => format!("map{}", entries.len()),
            Kind::Object { name, fields } => format!("{name}{{{}}}", fields.len()),
        }
    }

    #[test]
    fn operators_have_standard_precedence() {
        for (text, tree) in [
            ("1 + 2 * 3 - 4", "_-_(_+_(1 _*_(2 3)) 4)"),
            ("a && b || c && !d", "or(and(a b) and(c !_(d)))"),
            ("a ? b : c ? d : e", "if(a b if(c d e))"),
            ("a == b && c in d", "and(_==_(a b) @in(c d))"),
            ("-1 - -a", "_-_(-1 -_(a))"),
            ("--a", "a"),
            ("-9223372036854775808", "-9223372036854775808"),
            ("a.b[0].?c[?1].d(1, x)", "a.b[0].?c[?1].d(1 x)"),
            ("object.metadata.namespace", "object.metadata.namespace"),
            ("f(a)(b)", ""),
            ("Object.spec{replicas: 1, ?x: y,}", "Object.spec{2}"),
            ("[1, 2,]", "[1 2]"),
            ("{'a': 1, ?'b': c}", "map2"),
            (".a.b", "a.b"),
        ] {
            let read = parse(text).map(|expr| show(&expr)).unwrap_or_default();
            assert_eq!(read, tree, "{text}");
        }
    }

    #[test]
    fn a_syntax_error_reports_its_position() {
        for (text, at, why) in [
            ("", 0, "unexpected '<EOF>'"),
            ("a +", 3, "unexpected '<EOF>'"),
            ("a b", 2, "unexpected 'b'"),
            ("(a", 2, "unexpected '<EOF>'"),
            ("a.", 2, "unexpected '<EOF>'"),
            ("a.1b", 1, "unexpected"),
            ("namespace == 'a'", 0, "reserved identifier: namespace"),
            ("a.in", 2, "unexpected 'in'"),
            ("9223372036854775808", 0, "invalid int literal"),
        ] {
            let fault = parse(text).expect_err(text);
            assert!(fault.at == at && fault.why.contains(why), "{text}: {fault:?}");
        }
    }

    #[test]
    fn no_input_produces_a_tree_deep_enough_to_overflow_the_stack() {
        let times = |n: usize, text: &str| text.repeat(n);
        for text in [
            times(40_000, "("),
            times(40_000, "["),
            times(40_000, "-") + "a",
            times(30_000, "!a+"),
            format!("a{}", times(40_000, ".b")),
            format!("a{}", times(30_000, "+1")),
            format!("a{}", times(20_000, "?a:a")),
            format!("a{}", times(10_000, "[0]")),
            times(20_000, "{a:"),
            times(100_001, " "),
        ] {
            let _ = parse(&text);
        }
        assert!(parse(&format!("a{}", times(200, ".b"))).is_err_and(|fault| fault.why.contains("recursion limit")));
        assert!(parse(&format!("a{}", times(5_000, " && a"))).is_ok(), "terms stand beside each other");
    }
}
