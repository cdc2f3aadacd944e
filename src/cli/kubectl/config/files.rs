//! The files that `phalanx config` works on: one kubeconfig, or all those in `$KUBECONFIG`, merged.
//!
//! As in kubectl, a change goes to the file that holds the entry, and a new entry to the first existing file. An
//! unchanged file is never written, and entries never move between files.

use std::path::{Path, PathBuf};

use phalanx_api::yaml;
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_local::kubeconfig;
use phalanx_security::write_secret;
use serde_json::Value;

use super::{NEW, entry, find};
use crate::manifest;

const CURRENT: &str = "current-context";
/// The entry types of a kubeconfig. Each list is named by the plural.
const PARTS: [&str; 3] = ["cluster", "context", "user"];
/// The fields that hold paths, which are relative to their file's directory.
const PATHS: [(&str, &str); 5] = [
    ("clusters", "/cluster/certificate-authority"),
    ("users", "/user/client-certificate"),
    ("users", "/user/client-key"),
    ("users", "/user/tokenFile"),
    ("users", PLUGIN),
];
/// A plugin command without a slash is looked up in `$PATH`.
const PLUGIN: &str = "/user/exec/command";

/// A kubeconfig as it was read.
struct File {
    path: PathBuf,
    text: String,
    config: Value,
}

/// The kubeconfig files; never empty.
pub struct Files(Vec<File>);

impl Files {
    /// Reads the files that exist, or else the last one, which is created if `makes` is set.
    ///
    /// # Errors
    /// The first file is unreadable or invalid. For the others, this is only a warning.
    pub fn read(mut paths: Vec<PathBuf>, makes: bool) -> Result<Self, CliError> {
        let last = paths.pop();
        paths.retain(|path| path.exists());
        let last = last.filter(|last| paths.is_empty() || last.exists());
        paths.extend(last);
        let read = |path: PathBuf| -> Result<File, CliError> {
            let text = if makes && !path.exists() { NEW.to_owned() } else { manifest::read(&path)? };
            let unusable = |why: &dyn std::fmt::Display| CliError::new(format!("{}: {why}", path.display()));
            let config = yaml::value(&text).map_err(|error| unusable(&error))?;
            // Do not edit a file that other commands would reject.
            kubeconfig::parse(&text).map_err(|error| unusable(&error))?;
            Ok(File { path, text, config })
        };
        let mut files = Vec::new();
        for path in paths {
            match read(path) {
                Ok(file) => files.push(file),
                Err(why) if files.is_empty() => return Err(why),
                // Other commands skip such a file too.
                Err(why) => warn(&format!("Warning: {why}")),
            }
        }
        Ok(Self(files))
    }

    /// Returns the merged configuration.
    pub fn merged(&self) -> Value {
        if let [one] = self.0.as_slice() {
            return one.config.clone();
        }
        let mut all = Value::Null;
        for file in &self.0 {
            add(&mut all, with_whole_paths(file.config.clone(), &file.path));
        }
        all
    }

    /// Writes the difference between the merged configurations `before` and `after` to the files.
    ///
    /// # Errors
    /// A file cannot be written.
    pub fn write(self, before: &Value, after: Value) -> Result<(), CliError> {
        let mut configs: Vec<Value> = self.0.iter().map(|file| file.config.clone()).collect();
        match configs.as_mut_slice() {
            [one] => *one = after,
            all => spread(all, before, &after),
        }
        let mut changed = self.0.iter().zip(&configs).filter(|(file, config)| file.config != **config);
        changed.try_for_each(|(file, config)| file.write(config))
    }
}

impl File {
    /// Writes the file in its original format, readable only by its owner.
    fn write(&self, config: &Value) -> Result<(), CliError> {
        let is_json = self.text.trim_start().starts_with('{');
        let text = if is_json { text::json(config)? } else { text::yaml(config)? };
        // Write through a symbolic link instead of replacing it.
        let target = if self.path.exists() { self.path.canonicalize() } else { Ok(self.path.clone()) };
        let target = target.map_err(|error| CliError::new(format!("{}: {error}", self.path.display())))?;
        write_secret(&target, text.as_bytes()).map_err(CliError::new)
    }
}

/// Returns the configuration with absolute paths.
fn with_whole_paths(mut config: Value, file: &Path) -> Value {
    let file = std::path::absolute(file).unwrap_or_else(|_| file.to_owned());
    let dir = file.parent().unwrap_or(&file);
    for (list, pointer) in PATHS {
        for one in config.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten() {
            let Some(path) = one.pointer_mut(pointer) else { continue };
            let is_path = |path: &&str| !path.is_empty() && (pointer != PLUGIN || path.contains('/'));
            let whole = path.as_str().filter(is_path).map(|path| dir.join(path));
            if let Some(whole) = whole {
                *path = whole.to_string_lossy().into();
            }
        }
    }
    config
}

/// Merges the next file. Earlier files take precedence.
fn add(all: &mut Value, next: Value) {
    let Value::Object(next) = next else { return };
    for (field, value) in next {
        match (&mut all[&field], value) {
            (Value::Array(known), Value::Array(more)) => {
                for one in more {
                    if known.iter().all(|known| known["name"] != one["name"]) {
                        known.push(one);
                    }
                }
            }
            (known, value) if known.is_null() || *known == "" => *known = value,
            _ => {}
        }
    }
}

/// Applies each difference between `before` and `after` to the file that holds the entry. A command removes at most one
/// entry.
fn spread(files: &mut [Value], before: &Value, after: &Value) {
    for part in PARTS {
        let list = format!("{part}s");
        let home_of = |files: &[Value], name: &str| files.iter().position(|file| find(file, &list, name).is_some());
        let [old, new] = [before, after].map(|config| list_at(config, &format!("/{list}")));
        let gone = old.iter().map(|one| str_at(one, "/name")).find(|name| find(after, &list, name).is_none());
        for one in new.iter().filter(|one| !old.contains(one)) {
            let name = str_at(one, "/name");
            // A renamed entry stays in its file.
            let home = home_of(files, name).or_else(|| home_of(files, gone?)).unwrap_or(0);
            *entry(&mut files[home], part, name).0 = one[part].clone();
        }
        if let Some((name, home)) = gone.and_then(|name| Some((name, home_of(files, name)?)))
            && let Some(all) = files[home][&list].as_array_mut()
        {
            all.retain(|one| one["name"] != name);
        }
    }
    if before[CURRENT] != after[CURRENT] {
        let sets = |config: &Value| !str_at(config, "/current-context").is_empty();
        // Set it in the first file, which takes precedence. Unset it in the file that has it.
        let home = if sets(after) { 0 } else { files.iter().position(sets).unwrap_or(0) };
        files[home][CURRENT] = after[CURRENT].clone();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Two kubeconfigs in separate directories.
    struct Both(tempfile::TempDir);

    impl Both {
        fn new() -> Self {
            let both = Self(tempfile::tempdir().expect("a directory"));
            let first = json!({
                "current-context": "", "by": "kept",
                "clusters": [{"name": "a", "cluster": {"server": "https://a"}}],
                "contexts": [{"name": "mine", "context": {"cluster": "a", "user": "u"}}],
                "users": [],
            });
            let second = json!({
                "current-context": "theirs",
                "clusters": [
                    {"name": "a", "cluster": {"server": "https://hidden"}},
                    {"name": "b", "cluster": {"server": "https://b", "certificate-authority": "ca.pem"}},
                ],
                "contexts": [{"name": "theirs", "context": {"cluster": "b", "user": "u"}}],
                "users": [{"name": "u", "user": {"exec": {"command": "login"}}}],
            });
            for (path, config) in both.paths().iter().zip([first, second]) {
                std::fs::create_dir(path.parent().expect("a directory")).expect("made");
                std::fs::write(path, config.to_string()).expect("written");
            }
            both
        }

        fn paths(&self) -> [PathBuf; 2] {
            ["1", "2"].map(|name| self.0.path().join(name).join("config"))
        }

        fn read(&self) -> Files {
            let [first, second] = self.paths();
            Files::read(vec![self.0.path().join("missing"), first, second], false).expect("read")
        }

        fn change(&self, change: impl FnOnce(&mut Value)) -> [Value; 2] {
            let files = self.read();
            let before = files.merged();
            let mut after = before.clone();
            change(&mut after);
            files.write(&before, after).expect("written");
            self.paths().map(|path| {
                serde_json::from_str(&std::fs::read_to_string(path).expect("a file")).expect("JSON stays JSON")
            })
        }
    }

    #[test]
    fn several_files_are_shown_as_one() {
        let both = Both::new();
        let all = both.read().merged();
        assert_eq!((&all["current-context"], &all["by"]), (&json!("theirs"), &json!("kept")));
        let names =
            |list: &str| list_at(&all, list).iter().map(|one| str_at(one, "/name").to_owned()).collect::<Vec<_>>();
        assert_eq!(
            [names("/clusters"), names("/contexts"), names("/users")].concat(),
            ["a", "b", "mine", "theirs", "u"]
        );
        assert_eq!(all["clusters"][0]["cluster"]["server"], "https://a");
        let [_, second] = both.paths();
        assert_eq!(all["clusters"][1]["cluster"]["certificate-authority"], json!(second.with_file_name("ca.pem")));
        assert_eq!(all["users"][0]["user"]["exec"]["command"], "login");
    }

    #[test]
    fn changes_go_to_their_source_file_and_new_entries_to_the_first_file() {
        let both = Both::new();
        let old = both.change(|_| ());
        let [first, second] = both.change(|all| all["contexts"][1]["context"]["namespace"] = "shop".into());
        assert_eq!((&first, &second["contexts"][0]["context"]["namespace"]), (&old[0], &json!("shop")));
        assert_eq!(second["clusters"], old[1]["clusters"], "all else stays");

        let [first, second] = both.change(|all| {
            all["contexts"][1]["name"] = "renamed".into();
            all["current-context"] = "renamed".into();
        });
        assert_eq!(
            (&first["current-context"], first["contexts"].as_array().map(Vec::len)),
            (&json!("renamed"), Some(1))
        );
        assert_eq!(
            (second["contexts"].as_array().map(Vec::len), &second["contexts"][0]["name"]),
            (Some(1), &json!("renamed"))
        );

        let [first, second] = both.change(|all| {
            entry(all, "user", "new").0["token"] = "t".into();
            all["current-context"] = "".into();
        });
        assert_eq!((&first["users"][0]["name"], &first["current-context"]), (&json!("new"), &json!("")));
        assert_eq!(second["current-context"], "theirs", "it counts again");

        let [first, second] = both.change(|all| {
            all["clusters"].as_array_mut().expect("clusters").remove(0);
        });
        assert_eq!((&first["clusters"], second["clusters"].as_array().map(Vec::len)), (&json!([]), Some(2)));

        let [first, second] = both.paths();
        std::fs::write(&second, "clusters: 3").expect("written");
        assert_eq!(both.read().merged()["contexts"][0]["name"], "mine", "the first does without it");
        assert!(Files::read(vec![second, first], false).is_err(), "nothing does without the first");
    }

    #[test]
    fn the_last_file_is_created_when_none_exists() {
        let dir = tempfile::tempdir().expect("a directory");
        let paths = || ["a", "b"].map(|name| dir.path().join(name)).to_vec();
        assert!(Files::read(paths(), false).is_err());
        let files = Files::read(paths(), true).expect("begun");
        let (before, mut after) = (files.merged(), files.merged());
        after["current-context"] = "x".into();
        files.write(&before, after).expect("written");
        assert_eq!(paths().iter().map(|path| path.exists()).collect::<Vec<_>>(), [false, true]);
    }
}
