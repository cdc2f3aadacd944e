//! CEL as Kubernetes uses it: for custom resource validation rules, admission policies, match conditions and device
//! selectors.
//!
//! ```text
//! text ──▶ lex ──▶ parse ──▶ check, with `types` and the table in `functions` ──▶ Program
//! Program, variables, Budget ──▶ eval, with `library` ──▶ Value
//! Program, sizes ──▶ estimate ──▶ estimated cost
//! Program ──▶ nesting ──▶ maximum nesting depth of values
//! ```
//! Expressions are untrusted input, and requests wait while they run. So their tree height, cost and allocation are
//! limited, with Kubernetes' limits where it has them. Pure: no clock, files or network. Must never copy an input
//! object in order to read it.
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
pub use pattern::{PatternError, pattern, pattern_for};
pub use types::{Field, List, ListKind, Object, Type};
pub use value::{Entries, Items, Key, Text, Value};

/// The type of the variable `authorizer`, for [`Type::Opaque`].
pub const AUTHORIZER: &str = "kubernetes.authorization.Authorizer";
/// The type of the variable `authorizer.requestResource`.
pub const RESOURCE_CHECK: &str = "kubernetes.authorization.ResourceCheck";

/// The maximum cost of one run, about a tenth of a second (`PerCallLimit`).
pub const RUN_COST_MAX: u64 = 1_000_000;
/// The maximum total cost of all rules of an object or policy, about one second (`RuntimeCELCostBudget`).
pub const BUDGET: u64 = 10_000_000;
/// The maximum total cost of the match conditions of a webhook or policy (`RuntimeCELCostBudgetMatchConditions`).
pub const BUDGET_OF_CONDITIONS: u64 = 2_500_000;

/// The variables that an expression may use.
#[derive(Clone, Debug, Default)]
pub struct Declared {
    variables: Vec<Variable>,
    by_name: HashMap<String, usize>,
    changes: bool,
    bindings: bool,
}

#[derive(Clone, Debug)]
struct Variable {
    name: String,
    of: Type,
    /// The nesting depth of the variable's value. JSON counts as flat, because it has its own limit.
    nesting: usize,
}

impl Declared {
    /// Declares a variable. Its name may be qualified, such as `authorizer.requestResource`.
    #[must_use]
    pub fn with(self, name: &str, of: Type) -> Self {
        self.and(Variable { name: name.to_owned(), of, nesting: 0 })
    }

    /// Declares a variable whose value is the result of another expression.
    #[must_use]
    pub fn with_made(self, name: &str, by: &Program) -> Self {
        self.and(Variable { name: name.to_owned(), of: by.returns.clone(), nesting: by.nesting })
    }

    /// If a name is declared twice, the first declaration wins.
    fn and(mut self, variable: Variable) -> Self {
        self.by_name.entry(variable.name.clone()).or_insert(self.variables.len());
        self.variables.push(variable);
        self
    }

    /// Enables the mutation literals `Object{...}` and `JSONPatch{...}`.
    #[must_use]
    pub fn with_changes(mut self) -> Self {
        self.changes = true;
        self
    }

    /// Enables the macro `cel.bind(name, value, expression)`.
    #[must_use]
    pub fn with_bindings(mut self) -> Self {
        self.bindings = true;
        self
    }
}

/// A variable's value.
#[derive(Clone, Debug)]
pub enum Input<'a> {
    /// JSON, interpreted through the variable's declared type.
    Json(&'a Json),
    /// An existing value, such as the result of another program.
    Value(Value<'a>),
}

/// The remaining cost budget for the rules of one object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Budget(u64);

impl Budget {
    /// Creates a budget of `cost` units; see [`BUDGET`].
    pub fn new(cost: u64) -> Self {
        Self(cost)
    }

    /// The remaining budget.
    pub fn left(self) -> u64 {
        self.0
    }
}

/// The maximum number of errors reported for one expression, as in `cel-go`.
const FAULTS_MAX: usize = 100;
/// The maximum amount of source text shown with the errors.
const SHOWN_BYTES_MAX: usize = 64 << 10;

/// One error in an expression.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Fault {
    /// The byte offset of the error.
    at: usize,
    why: String,
}

impl Fault {
    fn new(at: usize, why: impl Into<String>) -> Self {
        Self { at, why: why.into() }
    }
}

/// The errors of an expression that does not compile, formatted as in `cel-go`: each with its source line and a marker.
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

/// An evaluation error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RunError {
    /// An error with the message of `cel-go`, such as `no such key: a`.
    #[error("{0}")]
    Failed(String),
    /// The run exceeded its cost or memory limit.
    #[error("operation cancelled: actual cost limit exceeded")]
    TooCostly,
}

/// A compiled expression. It can be run concurrently from many threads.
#[derive(Debug)]
pub struct Program {
    plan: check::Node,
    returns: Type,
    /// The variables that it uses, by their index in the plan.
    used: Vec<Variable>,
    nesting: usize,
}

impl Program {
    /// Parses an expression and type-checks it against the declared variables.
    ///
    /// # Errors
    /// A [`CompileError`] with all errors found.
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
            let why = format!("values are nested deeper than {}", nesting::NESTING_MAX);
            return Err(wrong(vec![Fault::new(0, why)]));
        }
        Ok(Self { plan, returns, used, nesting })
    }

    /// The result type.
    pub fn returns(&self) -> &Type {
        &self.returns
    }

    /// The names of the variables that the expression uses.
    pub fn variables(&self) -> impl Iterator<Item = &str> {
        self.used.iter().map(|known| known.name.as_str())
    }

    /// Whether the expression uses a variable. For example, a rule that uses `oldSelf` applies only to updates.
    pub fn names(&self, variable: &str) -> bool {
        self.used.iter().any(|known| known.name == variable)
    }

    /// A lower bound on the cost for inputs of maximum size. `most` returns the maximum number of items or entries at a
    /// path. A path starts with a variable name, and [`ANY`] stands for any item.
    pub fn cost(&self, most: &dyn Fn(&[String]) -> u64) -> u64 {
        estimate::Estimate::new(&self.used, most).cost(&self.plan)
    }

    /// Evaluates the expression. Its cost is deducted from the budget, even if it fails.
    ///
    /// # Errors
    /// A [`RunError`] if evaluation fails or exceeds a limit.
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

/// Reserved words, which cannot be variable names and must be escaped in field names.
pub const RESERVED: [&str; 21] = [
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

/// Escapes a field name for use in expressions. Returns `None` if it cannot be expressed.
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

/// Reverses [`escape`]. Returns `None` if `name` is not a valid escaped name.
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
