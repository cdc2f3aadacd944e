//! Parses the Landlock rules that users write:
//!
//! ```text
//! read=/etc,/usr; exec=/usr/bin; write=/tmp,/data; bind=8080; connect=443,5432; scope=signals,abstract-sockets
//! ```
//! Each keyword restricts one kind of access to the listed values (`none` allows nothing). Access without a keyword is
//! not restricted. Executable and writable paths are also readable. Pure. Pods set the rules in an annotation, and the
//! runtime enforces them.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// What a program may access. `None` means unrestricted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landlock {
    /// Readable files and directory trees.
    pub read: Option<Vec<PathBuf>>,
    /// Paths that may be executed and read.
    pub exec: Option<Vec<PathBuf>>,
    /// Paths that may be modified, created, deleted and read.
    pub write: Option<Vec<PathBuf>>,
    /// TCP ports to listen on; 0 allows an ephemeral port.
    pub bind: Option<Vec<u16>>,
    /// TCP ports to connect to, on any host.
    pub connect: Option<Vec<u16>>,
    /// The container's main process, or an exec command, can signal only the processes that it started.
    pub own_signals: bool,
    /// The same restriction for abstract Unix sockets.
    pub own_sockets: bool,
}

impl Landlock {
    /// Parses the value of the annotation.
    ///
    /// # Errors
    /// A sentence fragment that describes the problem.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut rules = Self::default();
        for clause in text.split(';').map(str::trim).filter(|clause| !clause.is_empty()) {
            let (word, list) = clause.split_once('=').ok_or_else(|| format!("{clause:?} has no `=`"))?;
            let list: Vec<&str> = match list.trim() {
                "none" => Vec::new(),
                list => list.split(',').map(str::trim).collect(),
            };
            match word.trim() {
                "read" => restrict(&mut rules.read, word, &list, path)?,
                "exec" => restrict(&mut rules.exec, word, &list, path)?,
                "write" => restrict(&mut rules.write, word, &list, path)?,
                "bind" => restrict(&mut rules.bind, word, &list, port)?,
                "connect" => restrict(&mut rules.connect, word, &list, port)?,
                "scope" => {
                    for scope in &list {
                        match *scope {
                            "signals" => rules.own_signals = true,
                            "abstract-sockets" => rules.own_sockets = true,
                            other => return Err(format!("{other:?} is neither `signals` nor `abstract-sockets`")),
                        }
                    }
                }
                other => {
                    return Err(format!(
                        "{other:?} is not one of `read`, `exec`, `write`, `bind`, `connect` and `scope`"
                    ));
                }
            }
        }
        if rules == Self::default() {
            return Err("it restricts nothing".to_owned());
        }
        Ok(rules)
    }
}

fn restrict<T>(
    field: &mut Option<Vec<T>>,
    word: &str,
    list: &[&str],
    read: fn(&str) -> Result<T, String>,
) -> Result<(), String> {
    if field.is_some() {
        return Err(format!("`{}` is specified twice", word.trim()));
    }
    *field = Some(list.iter().map(|item| read(item)).collect::<Result<_, _>>()?);
    Ok(())
}

fn path(text: &str) -> Result<PathBuf, String> {
    if text.starts_with('/') { Ok(text.into()) } else { Err(format!("{text:?} is not an absolute path")) }
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("{text:?} is not a port"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_keyword_sets_one_restriction() {
        let rules =
            Landlock::parse("read=/etc, /usr; write = /tmp;connect=443,5432;bind=none; scope=signals;").unwrap();
        let expected = Landlock {
            read: Some(vec!["/etc".into(), "/usr".into()]),
            write: Some(vec!["/tmp".into()]),
            bind: Some(vec![]),
            connect: Some(vec![443, 5432]),
            own_signals: true,
            ..Landlock::default()
        };
        assert_eq!(rules, expected);
    }

    #[test]
    fn rules_that_would_restrict_less_than_intended_are_rejected() {
        for (text, why) in [
            ("", "restricts nothing"),
            ("scope=none", "restricts nothing"),
            ("/tmp", "has no `=`"),
            ("ro=/", "is not one of"),
            ("read=", "not an absolute path"),
            ("read=/a,b", "\"b\" is not an absolute path"),
            ("read=/a;read=/b", "twice"),
            ("bind=80-90", "not a port"),
            ("connect=65536", "not a port"),
            ("scope=ptrace", "neither"),
        ] {
            assert!(Landlock::parse(text).is_err_and(|error| error.contains(why)), "{text:?}");
        }
    }
}
