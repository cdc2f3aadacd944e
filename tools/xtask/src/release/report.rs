//! What passed, what failed and what was not run.

use std::fmt;
use std::time::Instant;

use crate::{Missing, Result};

#[derive(Default)]
pub struct Report {
    /// The part that is running, and when it began.
    current: Option<(&'static str, Instant)>,
    rows: Vec<Row>,
    omitted: Vec<&'static str>,
}

struct Row {
    verdict: Verdict,
    part: &'static str,
    text: String,
}

#[derive(Clone, Copy, PartialEq)]
enum Verdict {
    Passed,
    NotRun,
    Failed,
}

impl Report {
    pub fn begin(&mut self, part: &'static str) {
        eprintln!("\n==== {part}");
        self.current = Some((part, Instant::now()));
    }

    pub fn step(&mut self, name: &str, run: impl FnOnce() -> Result) {
        let begun = Instant::now();
        self.record(&format!(" {name}"), begun, run());
    }

    /// Records the result of the part itself, unless its steps already tell it.
    pub fn end(&mut self, result: Result) {
        let (part, begun) = self.current.expect("invariant: a part has begun");
        if result.is_err() || self.rows.iter().all(|row| row.part != part) {
            self.record("", begun, result);
        }
    }

    pub fn omit(&mut self, part: &'static str) {
        self.omitted.push(part);
    }

    pub fn part(&self) -> &'static str {
        self.current.expect("invariant: a part has begun").0
    }

    /// Succeeds only if everything that was selected has run and passed.
    pub fn result(&self) -> Result {
        let count = |verdict| self.rows.iter().filter(|row| row.verdict == verdict).count();
        match [Verdict::Failed, Verdict::NotRun].map(count) {
            [0, 0] => Ok(()),
            [failed, not_run] => Err(format!("{failed} failed, and {not_run} could not run").into()),
        }
    }

    fn record(&mut self, step: &str, begun: Instant, result: Result) {
        let seconds = begun.elapsed().as_secs();
        let (verdict, text) = match result {
            Ok(()) => (Verdict::Passed, format!("{step} ({seconds} s)")),
            Err(error) if error.is::<Missing>() => (Verdict::NotRun, format!("{step}: {error}")),
            Err(error) => (Verdict::Failed, format!("{step} ({seconds} s): {error}")),
        };
        self.rows.push(Row { verdict, part: self.part(), text });
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (verdict, label) in [(Verdict::Passed, "PASSED"), (Verdict::Failed, "FAILED"), (Verdict::NotRun, "NOT RUN")]
        {
            for row in self.rows.iter().filter(|row| row.verdict == verdict) {
                writeln!(f, "{label:<8}{}{}", row.part, row.text)?;
            }
        }

        if !self.omitted.is_empty() {
            writeln!(f, "NOT RUN {}: not selected", self.omitted.join(", "))?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_run_in_which_everything_selected_passed_succeeds() {
        let mut report = Report::default();
        report.omit("dist");
        report.begin("doc");
        report.end(Ok(()));
        assert!(report.result().is_ok());

        report.begin("long");
        report.end(Err(Missing("root".to_owned()).into()));
        assert_eq!(report.result().unwrap_err().to_string(), "0 failed, and 1 could not run");

        report.begin("programs");
        report.step("nginx", || Err("boom".into()));
        report.step("kopf", || Ok(()));
        report.end(Ok(()));
        assert_eq!(report.result().unwrap_err().to_string(), "1 failed, and 1 could not run");

        let without_times = report.to_string().replace(char::is_numeric, "").replace(" ( s)", "");
        let expected = "PASSED  doc\nPASSED  programs kopf\nFAILED  programs nginx: boom\n\
                        NOT RUN long: needs root\nNOT RUN dist: not selected\n";
        assert_eq!(without_times, expected);
    }
}
