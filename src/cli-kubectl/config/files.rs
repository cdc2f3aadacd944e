//! The kubeconfigs that `phalanx config` shows and changes: one, or those that `$KUBECONFIG` lists, as if they were one.
//!
//! As with kubectl a change is written to the file that has what is changed, and what is new to the first that exists. Must never write a file in
//! which nothing has changed, nor carry what one file has into another.

use std::path::{Path, PathBuf};

use phalanx_api::yaml;
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::warn;
use phalanx_cli_base::text::{self, list_at, str_at};
use phalanx_cluster::kubeconfig;
use phalanx_security::write_secret;
use serde_json::Value;

use super::{NEW, entry, find};
use crate::manifest;

const CURRENT: &str = "current-context";
/// What the lists of a kubeconfig have, each called by its plural.
const PARTS: [&str; 3] = ["cluster", "context", "user"];
/// Where there may be paths, which begin at the directory of their file.
const PATHS: [(&str, &str); 5] = [
    ("clusters", "/cluster/certificate-authority"),
    ("users", "/user/client-certificate"),
    ("users", "/user/client-key"),
    ("users", "/user/tokenFile"),
    ("users", PLUGIN),
];
/// A bare name is looked for where programs are.
const PLUGIN: &str = "/user/exec/command";

/// A kubeconfig as it was read.
struct File {
    path: PathBuf,
    text: String,
    config: Value,
}

/// There is at least one.
pub struct Files(Vec<File>);

impl Files {
    /// Those that exist, or else the last. Whoever `makes` something begins that.
    ///
    /// # Errors
    /// The first of them cannot be read, or is no kubeconfig. Of others people are told.
    pub fn read(mut paths: Vec<PathBuf>, makes: bool) -> Result<Self, CliError> {
        let last = paths.pop();
        paths.retain(|path| path.exists());
        let last = last.filter(|last| paths.is_empty() || last.exists());
        paths.extend(last);
        let read = |path: PathBuf| -> Result<File, CliError> {
            let text = if makes && !path.exists() { NEW.to_owned() } else { manifest::read(&path)? };
            let unusable = |why: &dyn std::fmt::Display| CliError::new(format!("{}: {why}", path.display()));
            let config = yaml::value(&text).map_err(|error| unusable(&error))?;
            // What is no kubeconfig to other commands is none to be changed here.
            kubeconfig::parse(&text).map_err(|error| unusable(&error))?;
            Ok(File { path, text, config })
        };
        let mut files = Vec::new();
        for path in paths {
            match read(path) {
                Ok(file) => files.push(file),
                Err(why) if files.is_empty() => return Err(why),
                // As for other commands, which can do without it.
                Err(why) => warn(&format!("Warning: {why}")),
            }
        }
        Ok(Self(files))
    }

    /// What they say together.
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

    /// Has them say `after` where they said `before` together.
    ///
    /// # Errors
    /// One cannot be written.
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
    /// In the form that it has, for its owner alone.
    fn write(&self, config: &Value) -> Result<(), CliError> {
        let is_json = self.text.trim_start().starts_with('{');
        let text = if is_json { text::json(config)? } else { text::yaml(config)? };
        // A link stays one. A new file is none.
        let target = if self.path.exists() { self.path.canonicalize() } else { Ok(self.path.clone()) };
        let target = target.map_err(|error| CliError::new(format!("{}: {error}", self.path.display())))?;
        write_secret(&target, text.as_bytes()).map_err(CliError::new)
    }
}

/// The same for who reads it elsewhere.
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

/// Adds what the next file says, and nobody before it.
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

/// Changes in each file what it has of that in which `after` differs from `before`. No command takes away more than one entry.
fn spread(files: &mut [Value], before: &Value, after: &Value) {
    for part in PARTS {
        let list = format!("{part}s");
        let home_of = |files: &[Value], name: &str| files.iter().position(|file| find(file, &list, name).is_some());
        let [old, new] = [before, after].map(|config| list_at(config, &format!("/{list}")));
        let gone = old.iter().map(|one| str_at(one, "/name")).find(|name| find(after, &list, name).is_none());
        for one in new.iter().filter(|one| !old.contains(one)) {
            let name = str_at(one, "/name");
            // What has another name now stays where it was.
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
        // Nobody comes before the first file. What is taken back is taken from who says it.
        let home = if sets(after) { 0 } else { files.iter().position(sets).unwrap_or(0) };
        files[home][CURRENT] = after[CURRENT].clone();
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Two files, in one directory each, and what commands make of both.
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
    fn what_is_changed_is_written_where_it_is_and_what_is_new_to_the_first_file() {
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
    fn where_none_exists_the_last_is_begun() {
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
