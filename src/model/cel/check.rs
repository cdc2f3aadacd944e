//! Type-checks an expression and builds its evaluation plan. Names are resolved once, and static errors are reported
//! with the messages of `cel-go`.
//!
//! Pure. Called by the crate root. `eval` executes the plan.

use std::collections::HashMap;
use std::sync::Arc;

use regex::Regex;

use super::functions::{Overload, PARAMS, overloads};
use super::library::{strings, time};
use super::parse::{Expr, Kind, Literal, qualified};
use super::types::{Params, Type};
use super::value::Value;
use super::{Declared, Fault};

/// A node of the evaluation plan.
#[derive(Debug)]
pub(super) enum Node {
    Const(Value<'static>),
    /// An input variable, by its index among those that the expression uses.
    Variable(usize),
    /// A loop variable, by the number of loop variables bound outside it.
    Local(usize),
    Select {
        of: Box<Node>,
        field: String,
        optional: bool,
    },
    Has {
        of: Box<Node>,
        field: String,
    },
    Call {
        name: &'static str,
        args: Vec<Node>,
    },
    /// A search with a constant, precompiled pattern.
    Search {
        name: &'static str,
        pattern: Regex,
        length: usize,
        args: Vec<Node>,
    },
    And(Vec<Node>),
    Or(Vec<Node>),
    If(Box<[Node; 3]>),
    List(Vec<(Node, bool)>),
    Map(Vec<(Node, Node, bool)>),
    Loop(Box<Loop>),
}

/// A comprehension over the items of a list or the entries of a map.
#[derive(Debug)]
pub(super) struct Loop {
    pub kind: LoopKind,
    pub range: Node,
    /// It also binds an index or key.
    pub two: bool,
    pub filter: Option<Node>,
    pub body: Node,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum LoopKind {
    All,
    Exists,
    ExistsOne,
    Map,
    Filter,
    TransformMap,
    TransformMapEntry,
    SortBy,
    /// Maps the content of an optional value.
    OptMap,
    OptFlatMap,
}

/// The type names that expressions can use as values.
const TYPES: [(&str, &str); 15] = [
    ("bool", "bool"),
    ("int", "int"),
    ("uint", "uint"),
    ("double", "double"),
    ("string", "string"),
    ("bytes", "bytes"),
    ("list", "list"),
    ("map", "map"),
    ("null_type", "null_type"),
    ("type", "type"),
    ("optional_type", "optional_type"),
    ("google.protobuf.Timestamp", "google.protobuf.Timestamp"),
    ("google.protobuf.Duration", "google.protobuf.Duration"),
    ("net.IP", "net.IP"),
    ("net.CIDR", "net.CIDR"),
];

/// The type of a JSON patch operation.
const PATCH: &str = "JSONPatch";
const PATCH_FIELDS: [&str; 4] = ["op", "path", "from", "value"];

/// The memory budget for an ordinary pattern, and for all patterns of an expression, in bytes.
const PATTERN_BYTES: usize = 64 << 10;
const PATTERNS_BYTES_MAX: usize = 32 << 20;

pub(super) struct Checker<'a> {
    declared: &'a Declared,
    params: Params,
    /// The loop variables in scope, with their types.
    locals: Vec<(String, Type)>,
    /// A literal's items may have different types, as in the arguments of `format`.
    may_differ: bool,
    /// The remaining memory budget for patterns, in bytes.
    room: usize,
    pub faults: Vec<Fault>,
    /// The declaration indexes of the variables that the expression uses, in order of first use.
    pub used: Vec<usize>,
    /// Maps a declaration index to its position in `used`.
    places: HashMap<usize, usize>,
}

impl<'a> Checker<'a> {
    /// `bytes` is the length of the expression.
    pub(super) fn new(declared: &'a Declared, bytes: usize) -> Self {
        Self {
            declared,
            params: Params::new(bytes),
            locals: vec![],
            may_differ: false,
            room: PATTERNS_BYTES_MAX,
            faults: vec![],
            used: vec![],
            places: HashMap::new(),
        }
    }

    /// Returns an expression's plan and result type. Both are meaningless if any errors were recorded.
    pub(super) fn plan(&mut self, expr: &Expr) -> (Node, Type) {
        let (node, of) = self.check(expr);
        let of = self.params.settled(&of);
        if self.params.is_spent() {
            // Discard the other errors, which may be consequences of this one.
            self.faults = vec![Fault::new(0, "the types of this expression are too large to be checked")];
        }
        (node, of)
    }

    fn fault(&mut self, at: usize, why: impl Into<String>) -> (Node, Type) {
        self.faults.push(Fault::new(at, why));
        (Node::Const(Value::Null), Type::Dyn)
    }

    fn unknown(&mut self, at: usize, name: &str) -> (Node, Type) {
        self.fault(at, format!("undeclared reference to '{name}' (in container '')"))
    }

    fn wants(&mut self, at: usize, wanted: &Type, found: &Type) {
        if !self.params.agree(wanted, found) {
            let (wanted, found) = (self.params.settled(wanted), self.params.settled(found));
            self.fault(at, format!("expected type '{wanted}' but found '{found}'"));
        }
    }

    fn check(&mut self, expr: &Expr) -> (Node, Type) {
        match &expr.kind {
            Kind::Literal(literal) => of_literal(literal),
            Kind::Name(name) => self.name(expr.at, name),
            Kind::Select { of, field, optional } => self.select(expr, of, field, *optional),
            Kind::Index { of, index, optional } => {
                let args = [self.check(of), self.check(index)];
                self.call(expr.at, if *optional { "_[?_]" } else { "_[_]" }, false, args.into())
            }
            Kind::Call { target: None, name, args } => match (&**name, &args[..]) {
                ("has", [of]) => self.has(of),
                _ => {
                    let args = args.iter().map(|arg| self.check(arg)).collect();
                    self.call(expr.at, name, false, args)
                }
            },
            Kind::Call { target: Some(target), name, args } => self.member(expr.at, target, name, args),
            Kind::And(terms) => (Node::And(self.terms(terms)), Type::Bool),
            Kind::Or(terms) => (Node::Or(self.terms(terms)), Type::Bool),
            Kind::If(parts) => {
                let [condition, yes, no] = &**parts;
                let (test, of) = self.check(condition);
                self.wants(condition.at, &Type::Bool, &of);
                let ((yes, of), (no, other)) = (self.check(yes), self.check(no));
                if !self.params.agree(&of, &other) {
                    let all = [Type::Bool, of, other].map(|of| self.params.settled(&of).to_string()).join(", ");
                    return self.fault(expr.at, format!("found no matching overload for '_?_:_' applied to '({all})'"));
                }
                let of = if other == Type::Dyn { other } else { of };
                (Node::If(Box::new([test, yes, no])), of)
            }
            Kind::List(items) => {
                let mut of = self.params.new_type();
                let mut nodes = vec![];
                for (n, (item, optional)) in items.iter().enumerate() {
                    let (node, found) = self.maybe(item, *optional);
                    of = if n == 0 { found } else { self.join(item.at, of, found) };
                    nodes.push((node, *optional));
                }
                (Node::List(nodes), Type::list(of))
            }
            Kind::Map(entries) => {
                let (mut keys, mut values) = (self.params.new_type(), self.params.new_type());
                let mut nodes = vec![];
                for (n, (key, value, optional)) in entries.iter().enumerate() {
                    let (key_node, found) = self.check(key);
                    keys = if n == 0 { found } else { self.join(key.at, keys, found) };
                    let (value_node, found) = self.maybe(value, *optional);
                    values = if n == 0 { found } else { self.join(value.at, values, found) };
                    nodes.push((key_node, value_node, *optional));
                }
                (Node::Map(nodes), Type::map(keys, values))
            }
            Kind::Object { name, fields } => self.object(expr.at, name, fields),
        }
    }

    /// Unifies the types of a literal's items.
    fn join(&mut self, at: usize, known: Type, found: Type) -> Type {
        if !self.params.agree(&known, &found) {
            if self.may_differ {
                return Type::Dyn;
            }
            self.wants(at, &known, &found);
        }
        if found == Type::Dyn { found } else { known }
    }

    /// Plans a literal's element. One that is marked with `?` must have an optional type.
    fn maybe(&mut self, expr: &Expr, optional: bool) -> (Node, Type) {
        let (node, of) = self.check(expr);
        if !optional {
            return (node, of);
        }
        let within = self.params.new_type();
        self.wants(expr.at, &Type::Optional(Arc::new(within.clone())), &of);
        (node, self.params.known(&within))
    }

    fn terms(&mut self, terms: &[Expr]) -> Vec<Node> {
        let mut nodes = vec![];
        for term in terms {
            let (node, of) = self.check(term);
            self.wants(term.at, &Type::Bool, &of);
            nodes.push(node);
        }
        nodes
    }

    fn name(&mut self, at: usize, name: &str) -> (Node, Type) {
        if let Some(local) = self.locals.iter().rposition(|(local, _)| local == name) {
            return (Node::Local(local), self.locals[local].1.clone());
        }
        match self.global(name) {
            Some(found) => found,
            None => self.unknown(at, name),
        }
    }

    /// Resolves a declared variable or a type name.
    fn global(&mut self, name: &str) -> Option<(Node, Type)> {
        if let Some(&number) = self.declared.by_name.get(name) {
            let place = *self.places.entry(number).or_insert(self.used.len());
            if place == self.used.len() {
                self.used.push(number);
            }
            return Some((Node::Variable(place), self.declared.variables[number].of.clone()));
        }
        let (_, named) = TYPES.iter().find(|(known, _)| *known == name)?;
        Some((Node::Const(Value::Type(named)), Type::Type))
    }

    fn select(&mut self, expr: &Expr, of: &Expr, field: &str, optional: bool) -> (Node, Type) {
        // `a.b` may be a qualified name, unless `a` is a loop variable.
        if let Some(name) = qualified(expr)
            && !self.locals.iter().any(|(local, _)| name.starts_with(&format!("{local}.")))
            && let Some(found) = self.global(&name)
        {
            return found;
        }
        let (of, operand) = self.check(of);
        let (field, found, is_optional) = self.field(expr.at, &operand, field);
        let is_optional = is_optional || optional;
        let found = if is_optional { Type::Optional(Arc::new(found)) } else { found };
        (Node::Select { of: Box::new(of), field, optional }, found)
    }

    /// Resolves a field: its JSON name, its type, and whether the operand is optional.
    fn field(&mut self, at: usize, operand: &Type, field: &str) -> (String, Type, bool) {
        let mut operand = self.params.known(operand);
        let mut is_optional = false;
        if let Type::Optional(within) = &operand {
            (operand, is_optional) = (Type::clone(within), true);
        }
        let (name, of) = match &operand {
            Type::Object(object) => match object.field(field) {
                Some(known) => (known.name.clone(), known.of.clone()),
                None => {
                    self.fault(at, format!("undefined field '{field}'"));
                    (field.to_owned(), Type::Dyn)
                }
            },
            Type::Map(map) => (field.to_owned(), map[1].clone()),
            Type::Dyn | Type::Param(_) => (field.to_owned(), Type::Dyn),
            other => {
                let why = format!("type '{}' does not support field selection", self.params.settled(other));
                self.fault(at, why);
                (field.to_owned(), Type::Dyn)
            }
        };
        (name, of, is_optional)
    }

    fn has(&mut self, of: &Expr) -> (Node, Type) {
        let Kind::Select { of: operand, field, optional: false } = &of.kind else {
            return self.fault(of.at, "invalid argument to has() macro");
        };
        let (node, known) = self.check(operand);
        let (field, _, _) = self.field(of.at, &known, field);
        (Node::Has { of: Box::new(node), field }, Type::Bool)
    }

    /// Plans a call with a target: a comprehension, a namespaced function, or a method.
    fn member(&mut self, at: usize, target: &Expr, name: &str, args: &[Expr]) -> (Node, Type) {
        if let Some(found) = self.comprehension(target, name, args) {
            return found;
        }
        if let Some(prefix) = qualified(target) {
            let whole = format!("{prefix}.{name}");
            if let ("cel.bind", true, [variable, value, body]) = (whole.as_str(), self.declared.bindings, args) {
                return self.bind(variable, value, body);
            }
            if overloads(&whole).is_some() {
                let args = args.iter().map(|arg| self.check(arg)).collect();
                return self.call(at, &whole, false, args);
            }
        }
        let outside = self.may_differ;
        self.may_differ |= name == "format";
        let args = [target].into_iter().chain(args).map(|arg| self.check(arg)).collect();
        self.may_differ = outside;
        self.call(at, name, true, args)
    }

    /// Plans `cel.bind` as `optional.of(value).optMap(variable, body).value()`.
    fn bind(&mut self, variable: &Expr, value: &Expr, body: &Expr) -> (Node, Type) {
        let Kind::Name(name) = &variable.kind else { return self.fault(variable.at, "argument must be a simple name") };
        let (value, of) = self.check(value);
        self.locals.push((name.clone(), of));
        let (body, found) = self.check(body);
        self.locals.pop();
        let range = Node::Call { name: "optional.of", args: vec![value] };
        let mapped = Node::Loop(Box::new(Loop { kind: LoopKind::OptMap, range, two: false, filter: None, body }));
        (Node::Call { name: "value", args: vec![mapped] }, found)
    }

    fn call(&mut self, at: usize, name: &str, member: bool, args: Vec<(Node, Type)>) -> (Node, Type) {
        let Some((name, all)) = overloads(name) else { return self.unknown(at, name) };
        let (nodes, types): (Vec<Node>, Vec<Type>) = args.into_iter().unzip();
        let mut result: Option<Type> = None;
        for overload in all.iter().filter(|one| one.member == member && one.args.len() == types.len()) {
            if let Some(found) = self.resolve(overload, &types) {
                result = Some(match result {
                    // Several overloads match, so the result type is known only at run time.
                    Some(known) if known != found => Type::Dyn,
                    _ => found,
                });
            }
        }
        let Some(result) = result else {
            let all: Vec<String> = types.iter().map(|of| self.params.settled(of).to_string()).collect();
            let signature = match (member, &all[..]) {
                (true, [target, args @ ..]) => format!("{target}.({})", args.join(", ")),
                _ => format!("({})", all.join(", ")),
            };
            return self.fault(at, format!("found no matching overload for '{name}' applied to '{signature}'"));
        };
        (self.known_before(at, name, nodes), result)
    }

    /// The result type if this overload matches. The inferred types are then kept.
    fn resolve(&mut self, overload: &Overload, args: &[Type]) -> Option<Type> {
        let before = self.params.mark();
        let first = self.params.add(PARAMS);
        let agree =
            overload.args.iter().zip(args).all(|(wanted, found)| self.params.unify(found, &shifted(wanted, first)));
        if !agree {
            self.params.undo(before);
            return None;
        }
        Some(self.params.known(&shifted(&overload.result, first)))
    }

    /// Precomputes and validates constant arguments, so that this is not repeated on each run.
    fn known_before(&mut self, at: usize, name: &'static str, args: Vec<Node>) -> Node {
        let text = |node: &Node| match node {
            Node::Const(Value::String(text)) => Some(text.to_string()),
            _ => None,
        };
        match (name, &args[..]) {
            ("matches" | "find" | "findAll", [_, pattern, ..]) => {
                if let Some(written) = text(pattern) {
                    match self.pattern(&written) {
                        Ok(pattern) => return Node::Search { name, pattern, length: written.len(), args },
                        Err(_) => drop(self.fault(at, format!("invalid {name} argument"))),
                    }
                }
            }
            ("duration", [written]) if text(written).is_some_and(|text| time::duration(&text).is_none()) => {
                self.fault(at, "invalid duration argument");
            }
            ("timestamp", [written]) if text(written).is_some_and(|text| time::timestamp(&text).is_none()) => {
                self.fault(at, "invalid timestamp argument");
            }
            _ => {}
        }
        Node::Call { name, args }
    }

    /// Compiles a constant pattern. Its memory use can be found only by trying.
    fn pattern(&mut self, text: &str) -> Result<Regex, String> {
        let (read, bytes) = match super::pattern(text, PATTERN_BYTES) {
            Ok(read) => (read, PATTERN_BYTES),
            Err(_) => (strings::regex(text)?, strings::PATTERN_BYTES_MAX),
        };
        self.room = self.room.checked_sub(bytes).ok_or("too many patterns")?;
        Ok(read)
    }

    /// Plans a macro such as `all` or `map`. Returns `None` if the call is not one.
    fn comprehension(&mut self, target: &Expr, name: &str, args: &[Expr]) -> Option<(Node, Type)> {
        let (kind, names, has_filter) = match (name, args.len()) {
            ("all", 2 | 3) => (LoopKind::All, args.len() - 1, false),
            ("exists", 2 | 3) => (LoopKind::Exists, args.len() - 1, false),
            ("exists_one" | "existsOne", 2 | 3) => (LoopKind::ExistsOne, args.len() - 1, false),
            ("filter", 2) => (LoopKind::Filter, 1, false),
            ("map", 2) => (LoopKind::Map, 1, false),
            ("map", 3) => (LoopKind::Map, 1, true),
            ("transformList", 3) => (LoopKind::Map, 2, false),
            ("transformList", 4) => (LoopKind::Map, 2, true),
            ("transformMap", 3) => (LoopKind::TransformMap, 2, false),
            ("transformMap", 4) => (LoopKind::TransformMap, 2, true),
            ("transformMapEntry", 3) => (LoopKind::TransformMapEntry, 2, false),
            ("transformMapEntry", 4) => (LoopKind::TransformMapEntry, 2, true),
            ("sortBy", 2) => (LoopKind::SortBy, 1, false),
            ("optMap", 2) => (LoopKind::OptMap, 1, false),
            ("optFlatMap", 2) => (LoopKind::OptFlatMap, 1, false),
            _ => return None,
        };
        let mut bound = vec![];
        for arg in &args[..names] {
            match &arg.kind {
                Kind::Name(name) => bound.push(name.clone()),
                _ => return Some(self.fault(arg.at, "argument must be a simple name")),
            }
        }
        if let [one, other] = &bound[..]
            && one == other
        {
            return Some(self.fault(args[1].at, format!("duplicate variable name: {one}")));
        }
        let (range, of) = self.check(target);
        let (first, second) = self.bound_by(target.at, kind, &of);
        let is_two = bound.len() == 2;
        let types = match (is_two, second.clone()) {
            (false, _) => vec![first.clone()],
            (true, Some(second)) => vec![first.clone(), second],
            // For a list, the first variable is the index.
            (true, None) => vec![Type::Int, first.clone()],
        };
        let outside = self.locals.len();
        self.locals.extend(bound.into_iter().zip(types));
        let filter = has_filter.then(|| {
            let (node, of) = self.check(&args[names]);
            self.wants(args[names].at, &Type::Bool, &of);
            node
        });
        let last = &args[args.len() - 1];
        let (body, found) = self.check(last);
        self.locals.truncate(outside);
        let result = match kind {
            LoopKind::All | LoopKind::Exists | LoopKind::ExistsOne => {
                self.wants(last.at, &Type::Bool, &found);
                Type::Bool
            }
            LoopKind::Filter => {
                self.wants(last.at, &Type::Bool, &found);
                Type::list(first)
            }
            LoopKind::Map => Type::list(found),
            LoopKind::SortBy => self.params.known(&of),
            LoopKind::TransformMap => Type::map(if second.is_some() { first } else { Type::Int }, found),
            LoopKind::TransformMapEntry => {
                let any = Type::map(self.params.new_type(), self.params.new_type());
                self.wants(last.at, &any, &found);
                self.params.known(&any)
            }
            LoopKind::OptMap => Type::Optional(Arc::new(found)),
            LoopKind::OptFlatMap => {
                let any = Type::Optional(Arc::new(self.params.new_type()));
                self.wants(last.at, &any, &found);
                self.params.known(&any)
            }
        };
        Some((Node::Loop(Box::new(Loop { kind, range, two: is_two, filter, body })), result))
    }

    /// The types of a loop's variables: the item, or the key and the value.
    fn bound_by(&mut self, at: usize, kind: LoopKind, of: &Type) -> (Type, Option<Type>) {
        let of = self.params.known(of);
        let is_optional = matches!(kind, LoopKind::OptMap | LoopKind::OptFlatMap);
        match &of {
            Type::Optional(within) if is_optional => (Type::clone(within), None),
            Type::List(list) if !is_optional => (list.items.clone(), None),
            Type::Map(map) if !is_optional && kind != LoopKind::SortBy => (map[0].clone(), Some(map[1].clone())),
            Type::Dyn | Type::Param(_) => (Type::Dyn, Some(Type::Dyn)),
            other => {
                let other = self.params.settled(other);
                let why = match is_optional {
                    true => format!("expected type 'optional_type(dyn)' but found '{other}'"),
                    false => format!(
                        "expression of type '{other}' cannot be range of a comprehension (must be list, map, or dynamic)"
                    ),
                };
                self.fault(at, why);
                (Type::Dyn, Some(Type::Dyn))
            }
        }
    }

    /// Plans a mutation literal, such as `Object.spec{replicas: 1}` or `JSONPatch{op: "remove", path: "/a"}`.
    fn object(&mut self, at: usize, name: &str, fields: &[(String, Expr, bool)]) -> (Node, Type) {
        let is_patch = name == PATCH;
        if !self.declared.changes || !(is_patch || name == "Object" || name.starts_with("Object.")) {
            return self.unknown(at, name);
        }
        let mut entries = vec![];
        for (field, value, optional) in fields {
            if is_patch && !PATCH_FIELDS.contains(&&**field) {
                self.fault(value.at, format!("undefined field '{field}'"));
            }
            let (value, _) = self.maybe(value, *optional);
            let field = super::unescape(field).unwrap_or_else(|| field.clone());
            entries.push((Node::Const(Value::String(field.into())), value, *optional));
        }
        (Node::Map(entries), Type::Dyn)
    }
}

/// Renumbers the type parameters of an overload's type, starting at `first`.
fn shifted(of: &Type, first: usize) -> Type {
    match of {
        Type::Param(number) => Type::Param(first + number),
        Type::List(list) => Type::list(shifted(&list.items, first)),
        Type::Map(map) => Type::map(shifted(&map[0], first), shifted(&map[1], first)),
        Type::Optional(of) => Type::Optional(Arc::new(shifted(of, first))),
        other => other.clone(),
    }
}

fn of_literal(literal: &Literal) -> (Node, Type) {
    let (value, of) = match literal {
        Literal::Null => (Value::Null, Type::Null),
        Literal::Bool(value) => (Value::Bool(*value), Type::Bool),
        Literal::Int(value) => (Value::Int(*value), Type::Int),
        Literal::Uint(value) => (Value::Uint(*value), Type::Uint),
        Literal::Double(value) => (Value::Double(*value), Type::Double),
        Literal::String(value) => (Value::String(value.clone().into()), Type::String),
        Literal::Bytes(value) => (Value::Bytes(value.clone().into()), Type::Bytes),
    };
    (Node::Const(value), of)
}
