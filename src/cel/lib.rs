//! Kubernetes' expressions (CEL): rules of custom resources, policies of admission, conditions and selectors.
//!
//! ```text
//! text ──▶ lex ──▶ parse ──▶ check, with `types` and the table in `functions` ──▶ Program
//! Program, variables, Budget ──▶ eval, with `library` ──▶ Value
//! Program, sizes ──▶ estimate ──▶ what it can cost
//! Program ──▶ nesting ──▶ how deep values can lie within each other
//! ```
//! Whoever writes an expression is a stranger, and it runs while others wait: how high its tree is, what it costs and what it makes on the way have
//! limits, those of Kubernetes where that has one. Pure: no clock, no file, no network. Must never copy an object to look at it.
#![forbid(unsafe_code)]

mod check;
mod estimate;
mod eval;
mod functions;
mod lex;
mod library;
mod nesting;
mod parse;
mod pattern;
mod types;
mod value;

use std::collections::HashMap;
use std::fmt;

use serde_json::Value as Json;

pub use estimate::ANY;
pub use library::authz::{Authorizer, Decision, Question};
pub use pattern::pattern;
pub use types::{Field, List, ListKind, Object, Type};
pub use value::{Entries, Items, Key, Text, Value};

/// The type of the variable `authorizer`, for [`Type::Opaque`].
pub const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
/// The type of the variable `authorizer.requestResource`.
pub const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";

/// Most that one run may cost: about a tenth of a second (`PerCallLimit`).
pub const RUN_COST_MAX: u64 = 1_000_000;
/// Most that all rules of an object or a policy may cost together: about a second (`RuntimeCELCostBudget`).
pub const BUDGET: u64 = 10_000_000;
/// The same for the conditions of a webhook or a policy (`RuntimeCELCostBudgetMatchConditions`).
pub const BUDGET_OF_CONDITIONS: u64 = 2_500_000;

/// What an expression may name.
#[derive(Clone, Debug, Default)]
pub struct Declared {
    variables: Vec<Variable>,
    by_name: HashMap<String, usize>,
    changes: bool,
}

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    of: Type,
    /// How deep values lie within each other there; JSON counts as flat, and has a limit of its own.
    nesting: usize,
}

impl Declared {
    /// With one more variable. Its name may have several parts, such as `authorizer.requestResource`.
    #[must_use]
    pub fn with(self, name: &str, of: Type) -> Self {
        self.and(Variable { name: name.to_owned(), of, nesting: 0 })
    }

    /// With one more variable, whose value another expression makes.
    #[must_use]
    pub fn with_made(self, name: &str, by: &Program) -> Self {
        self.and(Variable { name: name.to_owned(), of: by.returns.clone(), nesting: by.nesting })
    }

    /// The first of a name counts.
    fn and(mut self, variable: Variable) -> Self {
        self.by_name.entry(variable.name.clone()).or_insert(self.variables.len());
        self.variables.push(variable);
        self
    }

    /// With the words for changes of objects: `Object{...}` and `JSONPatch{...}`.
    #[must_use]
    pub fn with_changes(mut self) -> Self {
        self.changes = true;
        self
    }
}

/// A variable's value.
#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// Looked at through the type that was declared.
    Json(&'a Json),
    /// Made before, such as what another program gave.
    Value(Value<'a>),
}

/// What is left for the rules of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(u64);

impl Budget {
    /// So much; see [`BUDGET`].
    pub fn new(cost: u64) -> Self {
        Self(cost)
    }

    /// What may still be used.
    pub fn left(self) -> u64 {
        self.0
    }
}

/// Faults of one expression that people are told, as many as in `cel-go`.
const FAULTS_MAX: usize = 100;
/// How much of an expression is shown beside them.
const SHOWN_BYTES_MAX: usize = 64 << 10;

/// Something wrong with an expression, and where.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fault {
    /// In bytes from the beginning.
    at: usize,
    why: String,
}

impl Fault {
    fn new(at: usize, why: impl Into<String>) -> Self {
        Self { at, why: why.into() }
    }
}

/// Why an expression makes no sense, as `cel-go` says it: each fault with its line and a mark below it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CompileError {
    text: String,
    faults: Vec<Fault>,
}

impl fmt::Display for CompileError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut room = SHOWN_BYTES_MAX;
        for (n, fault) in self.faults.iter().take(FAULTS_MAX).enumerate() {
            let before = self.text.get(..fault.at).unwrap_or(&self.text);
            let (line, begin) = (before.matches('\n').count(), before.rfind('\n').map_or(0, |at| at + 1));
            let column = before[begin..].chars().count();
            let whole = self.text.split('\n').nth(line).unwrap_or_default();
            let end = if n == 0 { "" } else { "\n" };
            write!(f, "{end}ERROR: <input>:{}:{}: {}", line + 1, column + 1, fault.why)?;
            if let Some(left) = room.checked_sub(whole.len() + column) {
                room = left;
                write!(f, "\n | {whole}\n | {}^", ".".repeat(column))?;
            }
        }
        match self.faults.len().checked_sub(FAULTS_MAX) {
            Some(more) if more > 0 => write!(f, "\n{more} more errors were truncated"),
            _ => Ok(()),
        }
    }
}

impl std::error::Error for CompileError {}

/// Why a run came to nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// In the words of `cel-go`, such as `no such key: a`.
    #[error("{0}")]
    Failed(String),
    /// It would use more than it may.
    #[error("operation cancelled: actual cost limit exceeded")]
    TooCostly,
}

/// An expression that makes sense. It can be run at the same time from everywhere.
#[derive(Debug)]
pub struct Program {
    plan: check::Node,
    returns: Type,
    /// The variables that it names, by their numbers in the plan.
    used: Vec<Variable>,
    nesting: usize,
}

impl Program {
    /// Reads an expression and checks it against what it may name.
    ///
    /// # Errors
    /// [`CompileError`], with all that is wrong.
    pub fn compile(text: &str, declared: &Declared) -> Result<Self, CompileError> {
        let wrong = |faults: Vec<Fault>| CompileError { text: text.to_owned(), faults };
        let expr = parse::parse(text).map_err(|fault| wrong(vec![fault]))?;
        let mut checker = check::Checker::new(declared, text.len());
        let (plan, returns) = checker.plan(&expr);
        if !checker.faults.is_empty() {
            checker.faults.sort_by_key(|fault| fault.at);
            return Err(wrong(checker.faults));
        }
        let used: Vec<Variable> = checker.used.iter().map(|number| declared.variables[*number].clone()).collect();
        let nesting = nesting::Nesting { variables: &used, locals: vec![] }.of(&plan);
        if nesting > nesting::NESTING_MAX {
            let why = format!("values lie deeper within each other than {}", nesting::NESTING_MAX);
            return Err(wrong(vec![Fault::new(0, why)]));
        }
        Ok(Self { plan, returns, used, nesting })
    }

    /// The type of what it gives.
    pub fn returns(&self) -> &Type {
        &self.returns
    }

    /// The variables that it names.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.used.iter().map(|known| known.name.as_str())
    }

    /// Whether it names a variable: a rule with `oldSelf` is about changes alone.
    pub fn names(&self, variable: &str) -> bool {
        self.used.iter().any(|known| known.name == variable)
    }

    /// What it can cost at least, on values that are as large as they may be. `most`: how many items or entries the value at a path has then; a path
    /// begins with a variable's name, and [`ANY`] in it is any item.
    pub fn cost(&self, most: &dyn Fn(&[String]) -> u64) -> u64 {
        estimate::Estimate::new(&self.used, most).cost(&self.plan)
    }

    /// Runs it. What it costs is taken from the budget, also when it fails.
    ///
    /// # Errors
    /// [`RunError`].
    pub fn run<'a>(&'a self, variables: &[(&str, Input<'a>)], budget: &mut Budget) -> Result<Value<'a>, RunError> {
        let given = |known: &'a Variable| {
            let found = variables.iter().find(|(name, _)| *name == known.name);
            found.map(|(_, input)| (input.clone(), &known.of))
        };
        let mut run = eval::Run {
            variables: self.used.iter().map(given).collect(),
            locals: vec![],
            meter: eval::Meter::new(budget.0.min(RUN_COST_MAX)),
        };
        let result = run.eval(&self.plan);
        budget.0 = budget.0.saturating_sub(run.meter.cost);
        result
    }
}

/// Words that no field may be called by.
const RESERVED: [&str; 21] = [
    "true",
    "false",
    "null",
    "in",
    "as",
    "break",
    "const",
    "continue",
    "else",
    "for",
    "function",
    "if",
    "import",
    "let",
    "loop",
    "package",
    "namespace",
    "return",
    "var",
    "void",
    "while",
];
const ESCAPES: [(&str, &str); 4] = [("__", "__underscores__"), (".", "__dot__"), ("-", "__dash__"), ("/", "__slash__")];

/// The name that a field of an object has in expressions. `None`: no expression can name it.
pub fn escape(name: &str) -> Option<String> {
    if name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit()) {
        return None;
    }
    if RESERVED.contains(&name) {
        return Some(format!("__{name}__"));
    }
    let (mut out, mut rest) = (String::new(), name);
    while let Some(first) = rest.chars().next() {
        match ESCAPES.iter().find(|(plain, _)| rest.starts_with(plain)) {
            Some((plain, escaped)) => {
                out.push_str(escaped);
                rest = &rest[plain.len()..];
            }
            None if first.is_ascii_alphanumeric() || first == '_' => {
                out.push(first);
                rest = &rest[1..];
            }
            None => return None,
        }
    }
    Some(out)
}

/// The name of a field by what expressions call it. `None`: nothing is called so.
pub fn unescape(name: &str) -> Option<String> {
    if let Some(word) = name.strip_prefix("__").and_then(|rest| rest.strip_suffix("__"))
        && RESERVED.contains(&word)
    {
        return Some(word.to_owned());
    }
    let (mut out, mut rest) = (String::new(), name);
    while let Some(at) = rest.find("__") {
        out.push_str(&rest[..at]);
        let (plain, escaped) = ESCAPES.iter().find(|(_, escaped)| rest[at..].starts_with(escaped))?;
        out.push_str(plain);
        rest = &rest[at + escaped.len()..];
    }
    out.push_str(rest);
    Some(out)
}

#[cfg(test)]
mod tests;
