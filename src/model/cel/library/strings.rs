//! String functions: CEL's own, its strings library (version 2), and regular expressions.
//!
//! Indexes count characters, not bytes. Patterns compile within a size limit, and match in time linear in the text.

use regex::Regex;

use super::super::RunError;
use super::super::eval::{Meter, failed, no_overload};
use super::super::value::{Entries, Items, Opaque, Text, Value};
use super::basics::{double, written};
use super::{Done, LETTER, PATTERN, time};

/// The maximum size of a compiled pattern, in bytes.
pub(crate) const PATTERN_BYTES_MAX: usize = 1 << 20;
/// The bytes charged for each value that `format` writes, in addition to its own size.
const SHOWN_BYTES: usize = 32;
/// The maximum number of fractional digits that `format` writes.
const PRECISION_MAX: usize = 100;

/// Compiles a pattern in RE2 syntax.
pub(crate) fn regex(pattern: &str) -> Result<Regex, String> {
    super::super::pattern(pattern, PATTERN_BYTES_MAX).map_err(|error| error.to_string())
}

/// The cost of a search, given the lengths of the text and the pattern in characters.
pub(crate) fn search_cost(text: usize, pattern: usize) -> u64 {
    let text = ((1.0 + text as f64) * LETTER).ceil() as u64;
    text.saturating_mul((pattern as f64 * PATTERN).ceil() as u64)
}

/// `matches`, `find` and `findAll`.
pub(crate) fn search<'a>(
    name: &str,
    text: &Text<'a>,
    pattern: &Regex,
    most: Option<&Value<'a>>,
    meter: &mut Meter,
) -> Done<'a> {
    let part = |found: regex::Match<'_>| match text {
        Text::Given(text) => Value::String(Text::Given(&text[found.range()])),
        Text::Made(text) => Value::String(Text::from(text[found.range()].to_owned())),
    };
    match name {
        "matches" => Ok(Value::Bool(pattern.is_match(text))),
        "find" => Ok(pattern.find(text).map_or_else(|| Value::String(Text::Given("")), part)),
        _ => {
            let most = match most {
                None => usize::MAX,
                Some(Value::Int(most)) => usize::try_from(*most).unwrap_or(usize::MAX),
                Some(_) => return no_overload(),
            };
            let mut all = vec![];
            for found in pattern.find_iter(text).take(most) {
                meter.make_items(1)?;
                all.push(part(found));
            }
            Ok(Value::list(all))
        }
    }
}

fn text<'a>(text: String) -> Done<'a> {
    Ok(Value::String(text.into()))
}

fn out_of_range<'a>(index: i64) -> Done<'a> {
    failed(format!("index out of range: {index}"))
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>], meter: &mut Meter) -> Option<Done<'a>> {
    if let ("join", [Value::List(items), rest @ ..]) = (name, args) {
        return Some(match rest {
            [] => join(items, "", meter),
            [Value::String(between)] => join(items, between, meter),
            _ => no_overload(),
        });
    }
    let [Value::String(own), rest @ ..] = args else { return None };
    Some(match (name, rest) {
        ("contains", [Value::String(part)]) => Ok(Value::Bool(own.contains(&**part))),
        ("startsWith", [Value::String(part)]) => Ok(Value::Bool(own.starts_with(&**part))),
        ("endsWith", [Value::String(part)]) => Ok(Value::Bool(own.ends_with(&**part))),
        ("matches" | "find" | "findAll", [Value::String(pattern), most @ ..]) => {
            meter.pattern(pattern).and_then(|pattern| search(name, own, &pattern, most.first(), meter))
        }
        ("charAt", [Value::Int(index)]) => {
            match usize::try_from(*index).ok().map(|index| (own.chars().nth(index), index)) {
                Some((Some(c), _)) => text(c.to_string()),
                Some((None, index)) if index == own.chars().count() => text(String::new()),
                _ => out_of_range(*index),
            }
        }
        ("indexOf", [Value::String(part)]) => index_of(own, part, 0),
        ("indexOf", [Value::String(part), Value::Int(from)]) => index_of(own, part, *from),
        ("lastIndexOf", [Value::String(part)]) => match own.chars().count() {
            count if part.is_empty() => Ok(Value::Int(count as i64)),
            count if own.len() < part.len() || count == 0 => Ok(Value::Int(-1)),
            count => last_index_of(own, part, count as i64 - 1),
        },
        ("lastIndexOf", [Value::String(part), Value::Int(from)]) => last_index_of(own, part, *from),
        ("lowerAscii", []) => text(own.to_ascii_lowercase()),
        ("upperAscii", []) => text(own.to_ascii_uppercase()),
        ("trim", []) => text(own.trim().to_owned()),
        ("replace", [Value::String(old), Value::String(new)]) => replace(own, old, new, -1, meter),
        ("replace", [Value::String(old), Value::String(new), Value::Int(most)]) => replace(own, old, new, *most, meter),
        ("split", [Value::String(at)]) => split(own, at, -1, meter),
        ("split", [Value::String(at), Value::Int(most)]) => split(own, at, *most, meter),
        ("substring", [Value::Int(from)]) => {
            let count = own.chars().count() as i64;
            if (0..=count).contains(from) { substring(own, *from, count) } else { out_of_range(*from) }
        }
        ("substring", [Value::Int(from), Value::Int(to)]) => {
            let count = own.chars().count() as i64;
            match (from, to) {
                (from, to) if from > to => failed(format!("invalid substring range. start: {from}, end: {to}")),
                (from, _) if !(0..=count).contains(from) => out_of_range(*from),
                (_, to) if !(0..=count).contains(to) => out_of_range(*to),
                (from, to) => substring(own, *from, *to),
            }
        }
        ("format", [Value::List(items)]) => format_with(own, items, meter),
        ("strings.quote", []) => text(quoted(own)),
        ("jsonpatch.escapeKey", []) => text(own.replace('~', "~0").replace('/', "~1")),
        _ => return None,
    })
}

fn join<'a>(items: &Items<'a>, between: &str, meter: &mut Meter) -> Done<'a> {
    let mut all = String::new();
    for (n, item) in items.iter().enumerate() {
        let item = item?;
        let Value::String(item) = &item else { return failed("join: invalid input") };
        let between = if n == 0 { "" } else { between };
        meter.make(between.len() + item.len())?;
        all.push_str(between);
        all.push_str(item);
    }
    meter.charge((all.len() as f64 * 2.0 * LETTER).ceil() as u64)?;
    text(all)
}

fn substring<'a>(own: &Text<'a>, from: i64, to: i64) -> Done<'a> {
    text(own.chars().skip(from as usize).take((to - from) as usize).collect())
}

/// The first match at or after `from`, as a character index.
fn index_of<'a>(own: &str, part: &str, from: i64) -> Done<'a> {
    let Ok(skip) = usize::try_from(from) else { return out_of_range(from) };
    let count = own.chars().count();
    if part.is_empty() {
        return Ok(Value::Int(skip.min(count) as i64));
    }
    let Some((begin, _)) = own.char_indices().nth(skip) else { return Ok(Value::Int(-1)) };
    let found = own[begin..].find(part).map(|at| (skip + own[begin..begin + at].chars().count()) as i64);
    Ok(Value::Int(found.unwrap_or(-1)))
}

/// The last match that starts at or before `from`.
fn last_index_of<'a>(own: &str, part: &str, from: i64) -> Done<'a> {
    let Ok(last) = usize::try_from(from) else { return out_of_range(from) };
    let count = own.chars().count();
    if part.is_empty() {
        return Ok(Value::Int(last.min(count) as i64));
    }
    if last >= count {
        return Ok(Value::Int(-1));
    }
    let end = own.char_indices().nth(last).map_or(own.len(), |(at, _)| at + part.len()).min(own.len());
    // Round down to a character boundary, because a match cannot end inside a character.
    let end = (0..=end).rev().find(|end| own.is_char_boundary(*end)).unwrap_or(0);
    let found = own[..end].rfind(part).map(|at| own[..at].chars().count() as i64);
    Ok(Value::Int(found.unwrap_or(-1)))
}

fn replace<'a>(own: &Text<'a>, old: &str, new: &str, most: i64, meter: &mut Meter) -> Done<'a> {
    let most = usize::try_from(most).unwrap_or(usize::MAX);
    let found = own.matches(old).take(most).count();
    meter.make(found.saturating_mul(new.len()).saturating_add(own.len()))?;
    text(own.replacen(old, new, most))
}

fn split<'a>(own: &str, at: &str, most: i64, meter: &mut Meter) -> Done<'a> {
    let all: Vec<&str> = match (most, at.is_empty()) {
        (0, _) => vec![],
        // An empty separator splits between characters, but not at the ends.
        (most, true) => {
            let most = usize::try_from(most).unwrap_or(usize::MAX);
            let begins = own.char_indices().map(|(at, _)| at).take(most).collect::<Vec<_>>();
            let ends = begins.iter().skip(1).copied().chain([own.len()]);
            begins.iter().zip(ends).map(|(begin, end)| &own[*begin..end]).collect()
        }
        (most, false) if most < 0 => own.split(at).collect(),
        (most, false) => own.splitn(usize::try_from(most).unwrap_or(usize::MAX), at).collect(),
    };
    meter.make_items(all.len())?;
    meter.make(own.len())?;
    Ok(Value::list(all.into_iter().map(|part| Value::String(part.to_owned().into())).collect()))
}

/// Quotes a string as a CEL literal.
fn quoted(own: &str) -> String {
    let mut out = String::from('"');
    for c in own.chars() {
        match c {
            '\u{7}' => out.push_str("\\a"),
            '\u{8}' => out.push_str("\\b"),
            '\u{c}' => out.push_str("\\f"),
            '\n' => out.push_str("\\n"),
            '\r' => out.push_str("\\r"),
            '\t' => out.push_str("\\t"),
            '\u{b}' => out.push_str("\\v"),
            '\\' | '"' => out.extend(['\\', c]),
            c => out.push(c),
        }
    }
    out.push('"');
    out
}

/// `%s`, `%d`, `%f`, `%e`, `%b`, `%x`, `%X`, `%o` and `%%`, each with the next value.
fn format_with<'a>(form: &str, items: &Items<'a>, meter: &mut Meter) -> Done<'a> {
    let (mut out, mut rest, mut next) = (String::new(), form, 0);
    while let Some((before, after)) = rest.split_once('%') {
        out.push_str(before);
        if let Some(after) = after.strip_prefix('%') {
            out.push('%');
            rest = after;
            continue;
        }
        let (precision, after) = match after.strip_prefix('.') {
            Some(after) => {
                let digits = after.find(|c: char| !c.is_ascii_digit()).unwrap_or(after.len());
                (after[..digits].parse().ok(), &after[digits..])
            }
            None => (Some(6), after),
        };
        let Some(precision) = precision.filter(|precision: &usize| *precision <= PRECISION_MAX) else {
            return failed("could not parse formatting clause: error while parsing precision");
        };
        let Some(clause) = after.chars().next() else { return failed("unexpected end of string") };
        let Some(value) = items.get(next)? else { return failed(format!("index {next} out of range")) };
        let Some(written) = clause_of(clause, precision, &value, meter)? else {
            let why = format!("error during formatting: clause %{clause} cannot be used on {}", value.type_name());
            return failed(why);
        };
        meter.make(written.len())?;
        out.push_str(&written);
        next += 1;
        rest = &after[clause.len_utf8()..];
    }
    meter.make(form.len())?;
    out.push_str(rest);
    text(out)
}

fn clause_of(clause: char, precision: usize, value: &Value<'_>, meter: &mut Meter) -> Result<Option<String>, RunError> {
    let signed = |number: i64, digits: String| if number < 0 { format!("-{digits}") } else { digits };
    Ok(Some(match (clause, value) {
        ('s', value) => return shown(value, false, meter).map(Some),
        ('d', Value::Int(number)) => number.to_string(),
        ('d', Value::Uint(number)) => number.to_string(),
        ('f', Value::Double(number)) => format!("{number:.precision$}"),
        ('e', Value::Double(number)) => {
            let written = format!("{number:.precision$e}");
            let (digits, exponent) = written.split_once('e').unwrap_or((&written, "0"));
            // Kubernetes' CEL formats exponents as 3.14×10⁰⁰.
            let raised = |c: char| match c.to_digit(10) {
                Some(digit) => ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'][digit as usize],
                None => '⁻',
            };
            let (sign, exponent) = exponent.strip_prefix('-').map_or(("", exponent), |rest| ("-", rest));
            let exponent: String = format!("{sign}{exponent:0>2}").chars().map(raised).collect();
            format!("{digits}×10{exponent}")
        }
        ('b', Value::Int(number)) => signed(*number, format!("{:b}", number.unsigned_abs())),
        ('b', Value::Uint(number)) => format!("{number:b}"),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('o', Value::Int(number)) => signed(*number, format!("{:o}", number.unsigned_abs())),
        ('o', Value::Uint(number)) => format!("{number:o}"),
        ('x', Value::Int(number)) => signed(*number, format!("{:x}", number.unsigned_abs())),
        ('x', Value::Uint(number)) => format!("{number:x}"),
        ('x', Value::String(text)) => hex::encode(text.as_bytes()),
        ('x', Value::Bytes(bytes)) => hex::encode(&bytes[..]),
        ('X', value) => return Ok(clause_of('x', precision, value, meter)?.map(|text| text.to_uppercase())),
        _ => return Ok(None),
    }))
}

/// Formats a value for `%s`. `within` means inside a list or map, where strings are quoted.
fn shown(value: &Value<'_>, within: bool, meter: &mut Meter) -> Result<String, RunError> {
    // Charge for each visit, because a value can contain the same part many times.
    meter.charge_visits(1)?;
    meter.make(SHOWN_BYTES + value.bytes())?;
    Ok(match value {
        Value::Null => "null".to_owned(),
        Value::String(text) if within => quoted(text),
        Value::Double(number) if within => format!("{number:.6}"),
        Value::Double(number) => double(*number),
        Value::Timestamp(moment) if within => format!("timestamp(\"{}\")", moment.at),
        Value::Duration(duration) if within => format!("duration(\"{}\")", time::written(*duration)),
        Value::List(items) => {
            let all: Vec<String> = items.iter().map(|item| shown(&item?, true, meter)).collect::<Result<_, _>>()?;
            format!("[{}]", all.join(", "))
        }
        Value::Map(entries) => {
            let mut all = entry_texts(entries, meter)?;
            all.sort();
            format!("{{{}}}", all.join(", "))
        }
        Value::Opaque(Opaque::Quantity(_)) | Value::Optional(_) => {
            return failed(format!(
                "error during formatting: string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, types, durations, and timestamps, was given {}",
                value.type_name()
            ));
        }
        other => match written(other) {
            Some(text) => text,
            None => {
                return failed(format!("error during formatting: cannot convert {} to a string", value.type_name()));
            }
        },
    })
}

fn entry_texts(entries: &Entries<'_>, meter: &mut Meter) -> Result<Vec<String>, RunError> {
    let mut all = vec![];
    for key in entries.keys() {
        let value = entries.get(&key)?.unwrap_or(Value::Null);
        let key = shown(&Value::from(key), true, meter)?;
        all.push(format!("{key}:{}", shown(&value, true, meter)?));
    }
    Ok(all)
}
