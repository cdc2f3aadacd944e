//! What Landlock leaves to a program, as users write it:
//!
//! ```text
//! read=/etc,/usr; exec=/usr/bin; write=/tmp,/data; bind=8080; connect=443,5432; scope=signals,abstract-sockets
//! ```
//! Each word restricts one thing to what follows it (`none`: to nothing), and what no word names stays as it was. What may be executed or
//! written may be read as well. Pure. Pods say it in an annotation, and the runtime carries it out.

use std::path::PathBuf;

use serde::{Deserialize, Serialize};

/// What is left to a program. `None`: all that it had.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Landlock {
    /// Files, and all that is below directories.
    pub read: Option<Vec<PathBuf>>,
    /// Programs that may be run, beside being read.
    pub exec: Option<Vec<PathBuf>>,
    /// What may be changed, made and removed, beside being read.
    pub write: Option<Vec<PathBuf>>,
    /// TCP ports to listen on; 0 is one that the kernel chooses.
    pub bind: Option<Vec<u16>>,
    /// TCP ports to connect to, anywhere.
    pub connect: Option<Vec<u16>>,
    /// Signals reach only what the container's main process, or the command that was run in it, has started itself.
    pub own_signals: bool,
    /// The same of abstract Unix sockets.
    pub own_sockets: bool,
}

impl Landlock {
    /// Reads the value of an annotation.
    ///
    /// # Errors
    /// What is wrong with it, as a part of a sentence.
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
                    return Err(format!("{other:?} is none of `read`, `exec`, `write`, `bind`, `connect` and `scope`"));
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
        return Err(format!("`{}` is there twice", word.trim()));
    }
    *field = Some(list.iter().map(|item| read(item)).collect::<Result<_, _>>()?);
    Ok(())
}

fn path(text: &str) -> Result<PathBuf, String> {
    if text.starts_with('/') { Ok(text.into()) } else { Err(format!("{text:?} is no absolute path")) }
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().map_err(|_| format!("{text:?} is no port"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_word_restricts_one_thing() {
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
    fn what_would_restrict_less_than_was_meant_is_refused() {
        for (text, why) in [
            ("", "restricts nothing"),
            ("scope=none", "restricts nothing"),
            ("/tmp", "has no `=`"),
            ("ro=/", "is none of"),
            ("read=", "no absolute path"),
            ("read=/a,b", "\"b\" is no absolute path"),
            ("read=/a;read=/b", "twice"),
            ("bind=80-90", "no port"),
            ("connect=65536", "no port"),
            ("scope=ptrace", "neither"),
        ] {
            assert!(Landlock::parse(text).is_err_and(|error| error.contains(why)), "{text:?}");
        }
    }
}
