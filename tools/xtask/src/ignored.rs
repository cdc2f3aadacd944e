//! Finds the ignored tests in the sources, because the test harness does not list their reasons.

use std::fs;

use crate::scripts::files_in;
use crate::{Result, root};

pub struct Ignored {
    /// Without the path of its module.
    pub function: String,
    pub reason: String,
}

impl Ignored {
    /// The part of the release check that runs this test.
    pub fn part(&self) -> Option<&str> {
        self.reason.strip_prefix("release-check ")
    }
}

pub fn all() -> Result<Vec<Ignored>> {
    let mut found = Vec::new();
    for dir in ["actors", "src", "tests", "tools", "transport"] {
        for file in files_in(&root().join(dir))? {
            if file.extension().is_some_and(|extension| extension == "rs") {
                found.extend(in_source(&fs::read_to_string(file)?));
            }
        }
    }
    Ok(found)
}

fn in_source(text: &str) -> Vec<Ignored> {
    let mut found = Vec::new();
    let mut lines = text.lines().map(str::trim);

    while let Some(reason) = lines.find_map(|line| line.strip_prefix("#[ignore = \"")?.split('"').next()) {
        let function = lines.find_map(|line| line.trim_start_matches("async ").strip_prefix("fn ")?.split('(').next());
        found.push(Ignored { function: function.unwrap_or_default().to_owned(), reason: reason.to_owned() });
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_reason_belongs_to_the_next_function() {
        let found =
            in_source("fn a() {}\n  #[ignore = \"release-check long\"]\n  #[test]\n  async fn b() {}\nfn c() {}");
        let found: Vec<_> = found.iter().map(|test| (test.function.as_str(), test.part())).collect();

        assert_eq!(found, [("b", Some("long"))]);
    }
}
