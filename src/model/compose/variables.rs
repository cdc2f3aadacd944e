//! Compose's interpolation (`${NAME:-default}`), and its format of environment files.

use std::path::{Path, PathBuf};

use phalanx_yaml::{MESSAGE_BYTES_MAX, shortened};

use crate::key::Report;
use crate::{Error, Variables};

/// The deepest nesting of `${A:-${B}}`. Deeper nesting is an error.
const NESTING_MAX: usize = 32;
/// The memory of a variable, apart from its name and value.
const VARIABLE_BYTES: usize = 128;
const ENV_FILES: &str = "COMPOSE_ENV_FILES";
const DISABLE_ENV_FILE: &str = "COMPOSE_DISABLE_ENV_FILE";
/// The variables that choose the environment files, and so have no effect in one.
pub(crate) const CHOOSE_FILES: [&str; 2] = [ENV_FILES, DISABLE_ENV_FILE];

/// Returns a variable's value.
pub(crate) type Lookup<'a> = &'a dyn Fn(&str) -> Option<String>;

/// The environment, and below it the files of `COMPOSE_ENV_FILES` or else the directory's `.env`.
pub(crate) fn of_project(environment: &Variables, directory: &Path, report: &Report) -> Result<Variables, Error> {
    let named = environment.get(ENV_FILES).filter(|files| !files.is_empty());
    let named: Vec<PathBuf> = named.iter().flat_map(|files| files.split(',')).map(PathBuf::from).collect();

    let is_true = |value: &String| ["1", "t", "true"].contains(&value.to_lowercase().as_str());
    if named.is_empty() && environment.get(DISABLE_ENV_FILE).is_some_and(is_true) {
        return Ok(environment.clone());
    }
    with_files(environment, named, directory, report)
}

/// Adds the variables of the named files, or else of `.env`, unless they are set already.
pub(crate) fn with_files(
    set: &Variables,
    named: Vec<PathBuf>,
    directory: &Path,
    report: &Report,
) -> Result<Variables, Error> {
    let default = Some(directory.join(".env")).filter(|file| named.is_empty() && file.is_file());

    let mut found = Variables::new();
    for file in named.into_iter().chain(default) {
        read(&file, false, &|name| set.get(name).cloned(), &mut found, report)?;
    }
    found.extend(set.clone());
    Ok(found)
}

/// Replaces the variables in a text. An unset one without a default is empty, with a warning.
pub(crate) fn interpolate(mut text: &str, lookup: Lookup, report: &Report) -> Result<String, String> {
    let counted = |name: &str| {
        let value = lookup(name);
        report.expand(value.as_ref().map_or(0, String::len)).map(|()| value)
    };
    let plain = |name: &str, value: Option<String>| {
        value.unwrap_or_else(|| {
            let name = shortened(name, MESSAGE_BYTES_MAX);
            report.warn(format!("the variable {name} is not set, so it is empty; set it in the environment or .env"));
            String::new()
        })
    };
    let mut result = String::new();
    while let Some((before, rest)) = text.split_once('$') {
        result += before;
        let Some(braced) = rest.strip_prefix('{') else {
            let (name, after) = split_name(rest);
            result += &if name.is_empty() { "$".to_owned() } else { plain(name, counted(name)?) };
            text = if name.is_empty() { rest.strip_prefix('$').unwrap_or(rest) } else { after };
            continue;
        };
        let invalid = || "invalid ${...}: write ${NAME} or ${NAME:-default}, or $$ for a dollar sign".to_owned();
        let end = closing_brace(braced).ok_or_else(invalid)?;
        let (name, modifier) = split_name(&braced[..end]);
        let value = counted(name)?.filter(|value| !(modifier.starts_with(':') && value.is_empty()));
        let inner = |text: &str| interpolate(text, lookup, report);
        result += &match (modifier.strip_prefix(':').unwrap_or(modifier).split_at_checked(1), value) {
            _ if name.is_empty() => return Err(invalid()),
            (_, value) if modifier.is_empty() => plain(name, value),
            (Some(("-" | "?", _)), Some(value)) => value,
            (Some(("-", word)), None) | (Some(("+", word)), Some(_)) => inner(word)?,
            (Some(("+", _)), None) => String::new(),
            (Some(("?", "")), None) => return Err(format!("the variable {name} is required")),
            (Some(("?", why)), None) => return Err(format!("the variable {name} is required: {}", inner(why)?)),
            _ => return Err(invalid()),
        };
        text = &braced[end + 1..];
    }
    Ok(result + text)
}

fn split_name(text: &str) -> (&str, &str) {
    let is_end = |&(at, c): &(usize, char)| !(c == '_' || c.is_ascii_alphabetic() || at > 0 && c.is_ascii_digit());
    text.split_at(text.char_indices().find(is_end).map_or(text.len(), |(at, _)| at))
}

fn closing_brace(text: &str) -> Option<usize> {
    let mut depth = 0;
    for (at, c) in text.char_indices() {
        match c {
            '{' if depth == NESTING_MAX => return None,
            '{' => depth += 1,
            '}' if depth == 0 => return Some(at),
            '}' => depth -= 1,
            _ => {}
        }
    }
    // A default may have a brace that it does not close.
    text.rfind('}')
}

/// Adds the variables of an environment file to `found`. Values may refer to `outer`, and then to earlier ones. In a
/// `raw` file, quotes and dollar signs have no meaning. Errors contain no value, which may be a password.
pub(crate) fn read(path: &Path, raw: bool, outer: Lookup, found: &mut Variables, report: &Report) -> Result<(), Error> {
    let text = report.file(path).map_err(|error| Error::new(path.display(), error))?;
    let text = phalanx_yaml::plain(&text).replace("\r\n", "\n");
    let mut rest = text.trim_start();
    while !rest.is_empty() {
        let start = text.len() - rest.len();
        let failed = |why: &str| {
            Error::new(format!("{}: line {}", path.display(), text[..start].matches('\n').count() + 1), why)
        };
        let (line, mut next) = rest.split_once('\n').unwrap_or((rest, ""));
        if !line.starts_with('#') {
            let separator = line.find(['=', ':']);
            let name = &line[..separator.unwrap_or(line.len())];
            let name = name.strip_prefix("export").filter(|rest| rest.starts_with([' ', '\t'])).unwrap_or(name).trim();
            if name.is_empty() || !name.chars().all(|c| c.is_alphanumeric() || "_.-[]".contains(c)) {
                return Err(failed("expected NAME=VALUE"));
            }
            let lookup = |name: &str| outer(name).or_else(|| found.get(name).cloned());
            let expand = |text: &str| interpolate(text, &lookup, report).map_err(|why| failed(&why));
            let value = match separator.map(|at| (&line[at + 1..], rest[at + 1..].trim_start_matches([' ', '\t']))) {
                None => lookup(name),
                Some((value, _)) if raw => Some(value.to_owned()),
                Some((_, tail)) if tail.starts_with(['"', '\'']) => {
                    let (value, after) = unquote(tail).ok_or_else(|| failed("the quote is not closed"))?;
                    next = after;
                    Some(if tail.starts_with('"') { expand(&value)? } else { value })
                }
                Some((value, _)) => Some(expand(value.trim_start().split(" #").next().unwrap_or_default().trim())?),
            };
            report.expand(memory(name, value.as_deref().unwrap_or_default())).map_err(|why| failed(&why))?;
            found.extend(value.map(|value| (name.to_owned(), value)));
        }
        rest = next.trim_start();
    }
    Ok(())
}

/// Estimates the memory of a variable.
pub(crate) fn memory(name: &str, value: &str) -> usize {
    VARIABLE_BYTES + name.len() + value.len()
}

/// Splits a text that starts with a quote into the quoted value, which may span lines, and the rest.
fn unquote(text: &str) -> Option<(String, &str)> {
    let mut chars = text.chars();
    let quote = chars.next()?;
    let mut value = String::new();
    loop {
        match chars.next()? {
            c if c == quote => return Some((value, chars.as_str())),
            '\\' => match (chars.next()?, quote) {
                (c, _) if c == quote => value.push(c),
                ('n', '"') => value.push('\n'),
                ('r', '"') => value.push('\r'),
                ('t', '"') => value.push('\t'),
                ('a', '"') => value.push('\x07'),
                ('b', '"') => value.push('\x08'),
                ('v', '"') => value.push('\x0b'),
                ('f', '"') => value.push('\x0c'),
                ('0', '"') => match chars.as_str().get(..3).and_then(|digits| u8::from_str_radix(digits, 8).ok()) {
                    Some(code) => {
                        value.push(code.into());
                        chars.nth(2);
                    }
                    None => value += "\\0",
                },
                ('\\', '"') => value.push('\\'),
                ('$', '"') => value += "$$",
                (c, _) => value.extend(['\\', c]),
            },
            c => value.push(c),
        }
    }
}
