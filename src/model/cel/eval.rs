//! Executes the plan from `check`, and tracks its cost as Kubernetes does (`interpreter/runtimecost.go`,
//! `pkg/cel/library/cost.go`).
//!
//! Allocation is limited too, because a short and cheap expression can ask for more memory than exists. Must never
//! start an operation that the budget does not allow. Called by the crate root.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use regex::Regex;

use super::check::{Loop, LoopKind, Node};
use super::library::{self, strings};
use super::types::Type;
use super::value::{Entries, Key, Text, Value, are_ordered};
use super::{Input, RunError};

/// The maximum number of bytes that one run may allocate.
const ROOM_BYTES_MAX: usize = 64 << 20;
/// The number of bytes charged for one list item.
const ITEM_BYTES: usize = 64;
/// The cost of creating a list and a map (`common/cost.go`).
const LIST_COST: u64 = 10;
const MAP_COST: u64 = 30;
/// The number of value visits that cost one unit. In Kubernetes many visits are free, such as those to nested values
/// when two lists are compared, so a short expression on a large object can keep a CPU busy for minutes.
const VISITS_PER_COST_UNIT: usize = 10;
/// The number of bytes read that count as one visit.
const BYTES_PER_VISIT: usize = 64;
/// The cost of compiling a pattern at run time, and the number of such patterns that are cached.
const PATTERN_COST: u64 = 2_000;
const PATTERNS_MAX: usize = 32;

/// The remaining cost and memory budget of a run.
pub(super) struct Meter {
    pub cost: u64,
    pub cost_max: u64,
    room: usize,
    /// Visits that have not been charged yet.
    visits: usize,
    patterns: Vec<(String, Regex)>,
}

impl Meter {
    pub(super) fn new(cost_max: u64) -> Self {
        Self { cost: 0, cost_max, room: ROOM_BYTES_MAX, visits: 0, patterns: vec![] }
    }

    pub(super) fn charge(&mut self, cost: u64) -> Result<(), RunError> {
        self.cost = self.cost.saturating_add(cost);
        if self.cost > self.cost_max { Err(RunError::TooCostly) } else { Ok(()) }
    }

    /// Charges for visiting this many values.
    pub(super) fn charge_visits(&mut self, parts: usize) -> Result<(), RunError> {
        let visits = self.visits.saturating_add(parts);
        self.visits = visits % VISITS_PER_COST_UNIT;
        self.charge((visits / VISITS_PER_COST_UNIT) as u64)
    }

    /// Charges for reading this many bytes.
    pub(super) fn read(&mut self, bytes: usize) -> Result<(), RunError> {
        self.charge_visits(bytes / BYTES_PER_VISIT)
    }

    /// Compiles a pattern at run time. Results are cached, because loops repeat the same patterns.
    pub(super) fn pattern(&mut self, text: &str) -> Result<Regex, RunError> {
        if let Some((_, known)) = self.patterns.iter().find(|(known, _)| known == text) {
            return Ok(known.clone());
        }
        self.charge(PATTERN_COST)?;
        let read = strings::regex(text).map_err(|why| RunError::Failed(format!("error parsing regexp: {why}")))?;
        if self.patterns.len() == PATTERNS_MAX {
            self.patterns.remove(0);
        }
        self.patterns.push((text.to_owned(), read.clone()));
        Ok(read)
    }

    /// Charges for this many bytes before they are allocated.
    pub(super) fn make(&mut self, bytes: usize) -> Result<(), RunError> {
        self.room = self.room.checked_sub(bytes).ok_or(RunError::TooCostly)?;
        Ok(())
    }

    pub(super) fn make_items(&mut self, items: usize) -> Result<(), RunError> {
        self.make(items.saturating_mul(ITEM_BYTES))
    }
}

/// One run of a program.
pub(super) struct Run<'a> {
    /// The input variables by index, with their types.
    pub variables: Vec<Option<(Input<'a>, &'a Type)>>,
    pub locals: Vec<Value<'a>>,
    pub meter: Meter,
}

pub(super) fn failed<T>(why: impl Into<String>) -> Result<T, RunError> {
    Err(RunError::Failed(why.into()))
}

/// The `cel-go` error for argument types that a function does not accept.
pub(super) fn no_overload<T>() -> Result<T, RunError> {
    failed("no such overload")
}

fn no_key<T>(key: &Value<'_>) -> Result<T, RunError> {
    match key {
        Value::String(name) => failed(format!("no such key: {}", &**name)),
        Value::Int(number) => failed(format!("no such key: {number}")),
        Value::Uint(number) => failed(format!("no such key: {number}")),
        Value::Bool(value) => failed(format!("no such key: {value}")),
        _ => failed("no such key"),
    }
}

impl<'a> Run<'a> {
    pub(super) fn eval(&mut self, node: &'a Node) -> Result<Value<'a>, RunError> {
        match node {
            Node::Const(value) => Ok(value.clone()),
            Node::Variable(number) => {
                self.meter.charge(1)?;
                match self.variables.get(*number).and_then(Option::as_ref) {
                    Some(&(Input::Json(json), of)) => self.paid(Value::given(json, of)?),
                    Some((Input::Value(value), _)) => Ok(value.clone()),
                    None => failed("no such attribute"),
                }
            }
            Node::Local(number) => {
                self.meter.charge(1)?;
                self.locals.get(*number).cloned().map_or_else(|| failed("no such attribute"), Ok)
            }
            Node::Select { of, field, optional } => self.select(of, field, *optional),
            Node::Has { of, field } => {
                let of = self.eval(of)?;
                has_field(&of, field).map(Value::Bool)
            }
            Node::Call { name, args } => self.call(name, args),
            Node::Search { name, pattern, length, args } => {
                let text = self.eval(&args[0])?;
                let Value::String(text) = &text else { return no_overload() };
                let most = match args.get(2) {
                    Some(most) => Some(self.eval(most)?),
                    None => None,
                };
                self.meter.charge(strings::search_cost(text.chars().count(), *length))?;
                strings::search(name, text, pattern, most.as_ref(), &mut self.meter)
            }
            Node::And(terms) => self.terms(terms, false),
            Node::Or(terms) => self.terms(terms, true),
            Node::If(parts) => match self.eval(&parts[0])? {
                Value::Bool(true) => self.eval(&parts[1]),
                Value::Bool(false) => self.eval(&parts[2]),
                _ => no_overload(),
            },
            Node::List(items) => self.list(items),
            Node::Map(entries) => self.map(entries),
            Node::Loop(each) => self.each(each),
        }
    }

    /// Charges for a bytes value, which is decoded from base64 on every access.
    fn paid(&mut self, value: Value<'a>) -> Result<Value<'a>, RunError> {
        if let Value::Bytes(bytes) = &value {
            self.meter.read(bytes.len())?;
        }
        Ok(value)
    }

    #[inline(never)]
    fn select(&mut self, of: &'a Node, field: &'a str, optional: bool) -> Result<Value<'a>, RunError> {
        let of = self.eval(of)?;
        self.meter.charge(1)?;
        // Selecting from an optional value gives an optional result.
        let (of, is_optional) = match of {
            Value::Optional(None) => return Ok(Value::Optional(None)),
            Value::Optional(Some(of)) => (Value::clone(&of), true),
            of => (of, false),
        };
        let found = field_of(&of, field)?;
        match (found, is_optional || optional) {
            (found, true) => Ok(Value::Optional(found.map(Arc::new))),
            (Some(found), false) => self.paid(found),
            (None, false) => failed(format!("no such key: {field}")),
        }
    }

    /// Evaluates the terms of `||` (decided by one `true`) or `&&` (decided by one `false`). An error counts only if no
    /// other term decides.
    #[inline(never)]
    fn terms(&mut self, terms: &'a [Node], decides: bool) -> Result<Value<'a>, RunError> {
        let mut first = None;
        for term in terms {
            match self.eval(term) {
                Ok(Value::Bool(value)) if value == decides => return Ok(Value::Bool(decides)),
                Ok(Value::Bool(_)) => {}
                Ok(_) => drop(first.get_or_insert_with(|| RunError::Failed("no such overload".to_owned()))),
                Err(RunError::TooCostly) => return Err(RunError::TooCostly),
                Err(error) => drop(first.get_or_insert(error)),
            }
        }
        first.map_or(Ok(Value::Bool(!decides)), Err)
    }

    #[inline(never)]
    fn list(&mut self, items: &'a [(Node, bool)]) -> Result<Value<'a>, RunError> {
        let mut all = vec![];
        for (item, optional) in items {
            match (self.eval(item)?, optional) {
                (Value::Optional(None), true) => {}
                (Value::Optional(Some(item)), true) => all.push(Value::clone(&item)),
                (item, _) => all.push(item),
            }
        }
        self.meter.charge(LIST_COST)?;
        self.meter.make_items(all.len())?;
        Ok(Value::list(all))
    }

    #[inline(never)]
    fn map(&mut self, entries: &'a [(Node, Node, bool)]) -> Result<Value<'a>, RunError> {
        let mut all = BTreeMap::new();
        for (key, value, optional) in entries {
            let key = self.eval(key)?;
            let value = match (self.eval(value)?, optional) {
                (Value::Optional(None), true) => continue,
                (Value::Optional(Some(value)), true) => Value::clone(&value),
                (value, _) => value,
            };
            insert(&mut all, key, value)?;
        }
        self.meter.charge(MAP_COST)?;
        self.meter.make_items(all.len())?;
        Ok(Value::Map(Entries::Made(Arc::new(all))))
    }

    #[inline(never)]
    fn call(&mut self, name: &'static str, args: &'a [Node]) -> Result<Value<'a>, RunError> {
        let args: Vec<Value<'a>> = args.iter().map(|arg| self.eval(arg)).collect::<Result<_, _>>()?;
        self.meter.read(args.iter().map(Value::bytes).fold(0, usize::saturating_add))?;
        self.meter.charge(library::cost(name, &args))?;
        let made = library::call(name, &args, &mut self.meter)?;
        self.paid(made)
    }

    #[inline(never)]
    fn each(&mut self, each: &'a Loop) -> Result<Value<'a>, RunError> {
        let range = self.eval(&each.range)?;
        if matches!(each.kind, LoopKind::OptMap | LoopKind::OptFlatMap) {
            return self.optional(each, range);
        }
        // An index or a key, and an item or a value.
        let keys = match &range {
            Value::Map(entries) => entries.keys(),
            Value::List(_) => vec![],
            _ => return no_overload(),
        };
        self.meter.make_items(keys.len())?;
        let outside = self.locals.len();
        let mut gathered = Gathered::default();
        let count = if let Value::List(items) = &range { items.len() } else { keys.len() };
        let mut keys = keys.into_iter();
        for n in 0..count {
            let (first, second) = match &range {
                Value::List(items) => {
                    let Some(item) = items.get(n)? else { break };
                    let item = self.paid(item)?;
                    if each.two { (Value::Int(n as i64), Some(item)) } else { (item, None) }
                }
                Value::Map(entries) => {
                    let Some(key) = keys.next() else { break };
                    let value = if each.two { entries.get(&key)? } else { None };
                    (Value::from(key), value)
                }
                _ => return no_overload(),
            };
            let item = first.clone();
            self.locals.push(first);
            self.locals.extend(second);
            let goes_on = self.once(each, item, &mut gathered);
            self.locals.truncate(outside);
            if !goes_on? {
                break;
            }
        }
        gathered.result(each.kind)
    }

    /// Evaluates a macro on the content of an optional value.
    fn optional(&mut self, each: &'a Loop, range: Value<'a>) -> Result<Value<'a>, RunError> {
        let held = match range {
            Value::Optional(Some(held)) => held,
            Value::Optional(None) => return Ok(Value::Optional(None)),
            _ => return no_overload(),
        };
        self.locals.push(Value::clone(&held));
        let body = self.eval(&each.body);
        self.locals.pop();
        Ok(if each.kind == LoopKind::OptMap { Value::some(body?) } else { body? })
    }

    /// Runs one iteration and returns whether to continue. The cost is that of the macro's expansion in `cel-go`: a
    /// condition, a step and an accumulator.
    fn once(&mut self, each: &'a Loop, item: Value<'a>, gathered: &mut Gathered<'a>) -> Result<bool, RunError> {
        self.meter.charge(match each.kind {
            LoopKind::All => 3,
            LoopKind::Exists => 4,
            _ => 1,
        })?;
        if let Some(filter) = &each.filter {
            match self.eval(filter)? {
                Value::Bool(true) => {}
                Value::Bool(false) => return Ok(true),
                _ => return no_overload(),
            }
        }
        let body = self.eval(&each.body);
        match each.kind {
            LoopKind::All | LoopKind::Exists => {
                let decides = each.kind == LoopKind::Exists;
                match body {
                    Ok(Value::Bool(value)) if value == decides => {
                        gathered.decided = Some(decides);
                        return Ok(false);
                    }
                    Ok(Value::Bool(_)) => {}
                    Ok(_) => gathered.fail(RunError::Failed("no such overload".to_owned())),
                    Err(RunError::TooCostly) => return Err(RunError::TooCostly),
                    Err(error) => gathered.fail(error),
                }
            }
            LoopKind::ExistsOne | LoopKind::Filter => match body? {
                Value::Bool(true) => {
                    self.meter.charge(if each.kind == LoopKind::Filter { LIST_COST + 2 } else { 1 })?;
                    self.meter.make_items(1)?;
                    gathered.items.push(item);
                }
                Value::Bool(false) => {}
                _ => return no_overload(),
            },
            LoopKind::Map => {
                self.meter.charge(LIST_COST + 1)?;
                self.meter.make_items(1)?;
                gathered.items.push(body?);
            }
            LoopKind::SortBy => {
                self.meter.charge(LIST_COST + 1)?;
                self.meter.make_items(2)?;
                gathered.sorted.push((body?, item));
            }
            LoopKind::TransformMap => {
                self.meter.charge(1)?;
                self.meter.make_items(1)?;
                // The key that the loop has bound, or the index.
                insert(&mut gathered.entries, item, body?)?;
            }
            LoopKind::TransformMapEntry => {
                self.meter.charge(1)?;
                let Value::Map(entries) = body? else { return no_overload() };
                for key in entries.keys() {
                    self.meter.make_items(1)?;
                    let value = entries.get(&key)?.unwrap_or(Value::Null);
                    insert(&mut gathered.entries, Value::from(key), value)?;
                }
            }
            LoopKind::OptMap | LoopKind::OptFlatMap => {}
        }
        Ok(true)
    }
}

/// The accumulator of a loop.
#[derive(Default)]
struct Gathered<'a> {
    decided: Option<bool>,
    error: Option<RunError>,
    items: Vec<Value<'a>>,
    sorted: Vec<(Value<'a>, Value<'a>)>,
    entries: BTreeMap<Key<'a>, Value<'a>>,
}

impl<'a> Gathered<'a> {
    /// Records an error. The first one is reported, unless another item decides the result.
    fn fail(&mut self, error: RunError) {
        self.error.get_or_insert(error);
    }

    fn result(mut self, kind: LoopKind) -> Result<Value<'a>, RunError> {
        Ok(match kind {
            LoopKind::All | LoopKind::Exists => match (self.decided, self.error) {
                (Some(decided), _) => Value::Bool(decided),
                (None, Some(error)) => return Err(error),
                (None, None) => Value::Bool(kind == LoopKind::All),
            },
            LoopKind::ExistsOne => Value::Bool(self.items.len() == 1),
            LoopKind::Filter | LoopKind::Map => Value::list(self.items),
            LoopKind::SortBy => {
                if !are_ordered(self.sorted.iter().map(|(key, _)| key)) {
                    return failed("list elements must be comparable");
                }
                self.sorted.sort_by(|(a, _), (b, _)| a.order(b).unwrap_or(Ordering::Equal));
                Value::list(self.sorted.into_iter().map(|(_, item)| item).collect())
            }
            _ => Value::Map(Entries::Made(Arc::new(self.entries))),
        })
    }
}

fn insert<'a>(all: &mut BTreeMap<Key<'a>, Value<'a>>, key: Value<'a>, value: Value<'a>) -> Result<(), RunError> {
    let Some(found) = key.key() else { return failed("unsupported key type") };
    match all.insert(found, value) {
        None => Ok(()),
        Some(_) => failed("insert failed: key already exists"),
    }
}

/// Reads an object's field, or a map's entry with a string key.
fn field_of<'a>(of: &Value<'a>, field: &'a str) -> Result<Option<Value<'a>>, RunError> {
    match of {
        Value::Map(entries) => entries.get(&Key::String(Text::Given(field))),
        Value::Optional(Some(of)) => field_of(of, field),
        Value::Optional(None) => Ok(None),
        _ => no_overload(),
    }
}

/// Whether a field is present, without reading it.
fn has_field<'a>(of: &Value<'a>, field: &'a str) -> Result<bool, RunError> {
    match of {
        Value::Map(entries) => Ok(entries.has(&Key::String(Text::Given(field)))),
        Value::Optional(Some(of)) => has_field(of, field),
        Value::Optional(None) => Ok(false),
        _ => no_overload(),
    }
}

/// The value at an index or key, or `None` if there is none.
pub(super) fn at<'a>(of: &Value<'a>, index: &Value<'a>) -> Result<Option<Value<'a>>, RunError> {
    match of {
        Value::List(items) => match index.key() {
            Some(Key::Int(index)) => usize::try_from(index).map_or(Ok(None), |index| items.get(index)),
            Some(Key::Uint(index)) => usize::try_from(index).map_or(Ok(None), |index| items.get(index)),
            _ => no_overload(),
        },
        Value::Map(entries) => index.key().map_or_else(no_overload, |key| entries.get(&key)),
        _ => no_overload(),
    }
}

/// Like `at`, but a missing value is an error.
pub(super) fn must_be_at<'a>(of: &Value<'a>, index: &Value<'a>) -> Result<Value<'a>, RunError> {
    match (at(of, index)?, of, index) {
        (Some(found), _, _) => Ok(found),
        (None, Value::List(_), Value::Int(index)) => failed(format!("index out of bounds: {index}")),
        (None, _, index) => no_key(index),
    }
}
