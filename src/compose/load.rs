//! Turns the files of a project into one document: parses and interpolates each, resolves `include` and `extends`,
//! and merges them.

use std::cell::RefCell;
use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;

use phalanx_yaml::memory;
use serde_json::{Map, Value, json};

use crate::key::Report;
use crate::mounts::LOCAL;
use crate::{Error, Variables, variables};

/// The longest chain of `extends` or `include`. A longer one is reported as a cycle.
const CHAIN_MAX: usize = 16;
const TOP_LEVEL: [&str; 8] = ["version", "name", "include", "services", "volumes", "networks", "secrets", "configs"];
/// The tags that make a value replace the one from an earlier file.
const RESET: &str = "!reset";
const OVERRIDE: &str = "!override";

pub(crate) struct Loaded {
    pub name: String,
    /// Whether the name was given, rather than taken from the directory.
    pub is_named: bool,
    pub document: Value,
    /// The environment, and below it `.env`.
    pub variables: Variables,
}

/// Returns whether a text is a Compose file. One with `apiVersion` or `kind` never is.
pub fn is_compose(text: &str) -> bool {
    let Ok(Value::Object(top)) = parse("", text) else { return false };
    let is_part = top.keys().all(|key| TOP_LEVEL.contains(&key.as_str()) || key.starts_with("x-"))
        && TOP_LEVEL[2..].iter().any(|key| top.contains_key(*key));
    let has_services = top.get("services").is_some_and(Value::is_object);
    (is_part || has_services) && !top.contains_key("apiVersion") && !top.contains_key("kind")
}

/// Parses YAML 1.2, in which `no` is a string. The parser drops tags, so Compose's two become part of their key.
pub(crate) fn parse(file: &str, text: &str) -> Result<Value, Error> {
    let untag = |line: &str| {
        let tagged = line.split_once(": ").and_then(|(key, value)| {
            let is_key = key.trim_start().chars().all(|c| c.is_alphanumeric() || "_.-".contains(c));
            let tag = [RESET, OVERRIDE].into_iter().find(|tag| is_key && value.trim_start().starts_with(tag))?;
            Some(format!("{key}{tag}:{}", &value.trim_start()[tag.len()..]))
        });
        tagged.unwrap_or_else(|| line.to_owned())
    };
    let text: String = phalanx_yaml::plain(text).split_inclusive('\n').map(untag).collect();
    let options = serde_saphyr::options! { strict_booleans: true, legacy_octal_numbers: true, with_snippet: false };
    phalanx_yaml::read_with(&text, options).map_err(|error| {
        let at = error.location().map(|at| format!(": line {}, column {}", at.line(), at.column()));
        Error::new(format!("{file}{}", at.unwrap_or_default()), phalanx_yaml::describe(&error, &text))
    })
}

pub(crate) fn project(
    files: &[(String, String)],
    directory: &Path,
    environment: &Variables,
    report: &Report,
) -> Result<Loaded, Error> {
    let named = environment.get("COMPOSE_ENV_FILES").filter(|files| !files.is_empty());
    let named = named.iter().flat_map(|files| files.split(',')).map(PathBuf::from).collect();
    let mut variables = with_files(environment, named, directory, report)?;
    let mut name = None;
    for (file, text) in files {
        let mut own = parse(file, text)?.get("name").cloned().unwrap_or_default();
        Loader::new(&variables, report).interpolate(&mut own, file, "name")?;
        name = own.as_str().filter(|own| !own.is_empty()).map(str::to_owned).or(name);
    }
    let name = variables.get("COMPOSE_PROJECT_NAME").filter(|name| !name.is_empty()).cloned().or(name);
    let is_named = name.is_some();
    let name = name.unwrap_or_else(|| directory.file_name().unwrap_or_default().to_string_lossy().into_owned());
    variables.insert("COMPOSE_PROJECT_NAME".to_owned(), name.to_lowercase());
    let mut document = json!({});
    for (file, text) in files {
        merge(&mut document, Loader::new(&variables, report).file(file, text, directory, 0)?, "");
    }
    Ok(Loaded { name, is_named, document, variables })
}

/// Adds the variables of the named files, or else of `.env`, unless they are set already.
fn with_files(set: &Variables, named: Vec<PathBuf>, directory: &Path, report: &Report) -> Result<Variables, Error> {
    let default = Some(directory.join(".env")).filter(|file| named.is_empty() && file.is_file());
    let mut found = Variables::new();
    for file in named.into_iter().chain(default) {
        variables::read(&file, false, set, &mut found, report)?;
    }
    found.extend(set.clone());
    Ok(found)
}

struct Loader<'a> {
    variables: &'a Variables,
    report: &'a Report,
    /// The files that `extends` has named. Each counts as expansion once, however many services use it.
    bases: RefCell<HashMap<PathBuf, Rc<Value>>>,
}

impl<'a> Loader<'a> {
    fn new(variables: &'a Variables, report: &'a Report) -> Self {
        Self { variables, report, bases: RefCell::default() }
    }

    /// Loads a file with what it includes and extends.
    fn file(&self, file: &str, text: &str, directory: &Path, depth: usize) -> Result<Value, Error> {
        let mut document = self.document(file, text)?;
        let original = document.clone();
        for (name, service) in members(&mut document, "services") {
            *service = self.extended(file, &original, name, directory, 0)?;
        }
        let mut all = json!({});
        let includes = document.as_object_mut().and_then(|top| top.remove("include")).unwrap_or_default();
        for include in list(&includes) {
            let failed = |why: &str| Error::new(format!("{file}: include"), why);
            let paths = |value: &Value| -> Vec<PathBuf> {
                list(value).iter().filter_map(Value::as_str).map(|path| directory.join(path)).collect()
            };
            let files = paths(include.get("path").unwrap_or(include));
            let own = paths(&include["project_directory"]).pop();
            let own = own.or_else(|| Some(files.first()?.parent()?.to_owned())).ok_or_else(|| failed("no path"))?;
            if depth == CHAIN_MAX {
                return Err(failed("the files include each other"));
            }
            let inherited = self.variables.iter().map(|(name, value)| variables::memory(name, value)).sum();
            self.report.expand(inherited).map_err(|why| failed(&why))?;
            let variables = with_files(self.variables, paths(&include["env_file"]), &own, self.report)?;
            for path in files {
                let text = self.report.file(&path).map_err(|e| failed(&format!("{}: {e}", path.display())))?;
                let loader = Loader::new(&variables, self.report);
                let mut part = loader.file(&path.display().to_string(), &text, &own, depth + 1)?;
                members(&mut part, "services").for_each(|(_, service)| rebase_service(service, &own));
                for kind in ["secrets", "configs"] {
                    members(&mut part, kind).for_each(|(_, source)| rebase(source.get_mut("file"), &own));
                }
                merge(&mut all, part, "");
            }
        }
        // Merging resolves the tags, which a later merge with earlier files still needs.
        if includes.is_null() {
            return Ok(document);
        }
        merge(&mut all, document, "");
        Ok(all)
    }

    /// Parses and interpolates a file, and turns lists that stand for maps into maps, so that they merge by name.
    fn document(&self, file: &str, text: &str) -> Result<Value, Error> {
        let mut document = parse(file, text)?;
        if !document.is_object() {
            return Err(Error::new(file, "not a Compose file: expected a map with `services`"));
        }
        self.report.expand(memory(&document)).map_err(|why| Error::new(file, why))?;
        // `${PWD}/conf` is meant like `./conf`. After interpolation, it would look like a path on the node.
        for source in members(&mut document, "services").flat_map(|(_, service)| mount_sources(service)) {
            if ["${PWD}", "$PWD/", "$PWD:"].into_iter().any(|start| source.starts_with(start)) {
                source.insert_str(0, LOCAL);
            }
        }
        self.interpolate(&mut document, file, "")?;
        for (_, service) in members(&mut document, "services") {
            for (key, value) in service.as_object_mut().into_iter().flatten() {
                match key.trim_end_matches(OVERRIDE) {
                    "environment" | "labels" | "annotations" | "sysctls" | "depends_on" | "networks" => to_map(value),
                    "deploy" => value.get_mut("labels").into_iter().for_each(to_map),
                    "env_file" | "dns" | "dns_search" | "tmpfs" if value.is_string() => *value = json!([value.take()]),
                    _ => {}
                }
            }
        }
        Ok(document)
    }

    fn interpolate(&self, value: &mut Value, file: &str, path: &str) -> Result<(), Error> {
        match value {
            Value::String(text) => {
                *text = variables::interpolate(text, &|name| self.variables.get(name).cloned(), self.report)
                    .map_err(|why| Error::new(format!("{file}: {}", path.trim_start_matches('.')), why))?;
                Ok(())
            }
            Value::Array(items) => items.iter_mut().try_for_each(|item| self.interpolate(item, file, path)),
            Value::Object(map) => {
                map.iter_mut().try_for_each(|(key, value)| self.interpolate(value, file, &format!("{path}.{key}")))
            }
            _ => Ok(()),
        }
    }

    /// Returns a service merged onto the one that it extends.
    fn extended(&self, file: &str, of: &Value, name: &str, directory: &Path, depth: usize) -> Result<Value, Error> {
        let failed = |why: &str| Error::new(format!("{file}: services.{name}.extends"), why);
        let mut service = of["services"][name].clone();
        self.report.expand(memory(&service)).map_err(|why| Error::new(format!("{file}: services.{name}"), why))?;
        let Some(extends) = service.as_object_mut().and_then(|keys| keys.remove("extends")) else { return Ok(service) };
        let parent = extends.get("service").unwrap_or(&extends).as_str().ok_or_else(|| failed("no service"))?;
        if depth == CHAIN_MAX {
            return Err(failed("the services extend each other"));
        }
        let resolve = |file: &str, of: &Value, directory: &Path| match of["services"].get(parent) {
            Some(_) => self.extended(file, of, parent, directory, depth + 1),
            None => Err(failed(&format!("{file} has no service {parent:?}"))),
        };
        let mut base = match extends["file"].as_str().map(|other| directory.join(other)) {
            None => resolve(file, of, directory)?,
            Some(path) => {
                let (other, own) = (path.display().to_string(), path.parent().unwrap_or(directory));
                if !self.bases.borrow().contains_key(&path) {
                    let text = self.report.file(&path).map_err(|error| failed(&format!("{other}: {error}")))?;
                    let document = self.document(&other, &text)?;
                    self.bases.borrow_mut().insert(path.clone(), Rc::new(document));
                }
                let document = Rc::clone(&self.bases.borrow()[&path]);
                let mut base = resolve(&other, &document, own)?;
                rebase_service(&mut base, own);
                base
            }
        };
        merge(&mut base, service, "");
        Ok(base)
    }
}

fn members<'a>(document: &'a mut Value, key: &str) -> impl Iterator<Item = (&'a String, &'a mut Value)> + use<'a> {
    document.get_mut(key).and_then(Value::as_object_mut).into_iter().flatten()
}

fn list(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        one => std::slice::from_ref(one),
    }
}

/// Turns `[A=1, B]` into `{A: "1", B: null}`.
fn to_map(value: &mut Value) {
    let pair = |item: &Value| {
        let text = item.as_str()?;
        Some(text.split_once('=').map_or((text.to_owned(), Value::Null), |(name, value)| (name.into(), value.into())))
    };
    if let Some(map) = value.as_array().and_then(|items| items.iter().map(pair).collect::<Option<Map<_, _>>>()) {
        *value = map.into();
    }
}

/// Makes the paths of a service from another directory absolute.
fn rebase_service(service: &mut Value, directory: &Path) {
    for file in service.get_mut("env_file").and_then(Value::as_array_mut).into_iter().flatten() {
        rebase(if file.is_object() { file.get_mut("path") } else { Some(file) }, directory);
    }
    for source in mount_sources(service) {
        // A bind mount stays relative, which marks it as a path on this machine instead of on the node.
        if source.starts_with('.') && !source.starts_with(LOCAL) {
            *source = format!("{LOCAL}{}/{source}", directory.display());
        }
    }
}

/// The texts that start with the sources of a service's volumes.
fn mount_sources(service: &mut Value) -> Vec<&mut String> {
    let mut sources = Vec::new();
    let lists = service.as_object_mut().into_iter().flatten();
    for (_, volumes) in lists.filter(|(key, _)| key.trim_end_matches(OVERRIDE) == "volumes") {
        for volume in volumes.as_array_mut().into_iter().flatten() {
            let source = if volume.is_object() { volume.get_mut("source") } else { Some(volume) };
            if let Some(Value::String(source)) = source {
                sources.push(source);
            }
        }
    }
    sources
}

fn rebase(path: Option<&mut Value>, directory: &Path) {
    if let Some(Value::String(path)) = path
        && !path.starts_with('~')
    {
        *path = directory.join(&path).display().to_string();
    }
}

/// Merges maps by key and appends to lists. Of two mounts with one target, `mounts` takes the later.
fn merge(base: &mut Value, over: Value, key: &str) {
    match (base, over) {
        (base, Value::Object(over)) => {
            if !base.is_object() {
                *base = json!({});
            }
            for (name, value) in over {
                let plain = name.trim_end_matches(RESET).trim_end_matches(OVERRIDE);
                if let Some(base) = base.as_object_mut().filter(|_| plain != name) {
                    base.remove(plain);
                }
                if !name.ends_with(RESET) {
                    // A variable without a value is inherited from the environment, so null replaces a value too.
                    match key == "environment" {
                        true => base[plain] = value,
                        false => merge(&mut base[plain], value, plain),
                    }
                }
            }
        }
        (Value::Array(base), Value::Array(over)) if !["command", "entrypoint", "test"].contains(&key) => {
            let repeated: HashSet<&Value> = over.iter().collect();
            base.retain(|item| !repeated.contains(item));
            base.extend(over);
        }
        (_, Value::Null) if !["command", "entrypoint"].contains(&key) => {}
        (base, over) => *base = over,
    }
}
