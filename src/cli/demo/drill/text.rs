//! Lays out a drill's report for a terminal. Pure.

use std::path::Path;

use phalanx_cli_base::columns::align;
use phalanx_cli_base::text::{harmless, shell_word};
use phalanx_forecast::{Line, Loss, Outcome, Remedy};

use super::{Report, Verdict};

/// For each machine, further subjects that keep serving are only counted.
pub const SERVING_MAX: usize = 8;

pub fn report(report: &Report, verdict: Option<Verdict>, serving_max: usize) -> String {
    let forecast = &report.forecast;
    let mut sections = match &report.proof {
        Some(proof) => vec![proof.text(|loss| table(loss, serving_max))],
        None => forecast.nodes.iter().map(|loss| table(loss, serving_max)).collect(),
    };

    for (heading, items) in [("You may not read", &forecast.not_seen), ("The forecast cannot know", &forecast.limits)] {
        if !items.is_empty() {
            sections.push(format!("{heading}\n  {}\n", items.join("\n  ")));
        }
    }

    let verdict = verdict.map(|verdict| match verdict {
        Verdict::Passed => "PASSED: no outage is longer than --tolerate allows.\n",
        Verdict::Unknown => "UNKNOWN: an outage may be longer than --tolerate allows.\n",
        Verdict::Failed => "FAILED: an outage is longer than --tolerate allows.\n",
    });
    sections.extend(verdict.map(str::to_owned));
    sections.join("\n")
}

pub fn table(loss: &Loss, serving_max: usize) -> String {
    let outages = loss.lines.iter().filter(|line| line.outcome != Outcome::KeepsServing).count();
    let (shown, counted) = loss.lines.split_at(outages.saturating_add(serving_max).min(loss.lines.len()));
    let rows: Vec<_> = shown
        .iter()
        .map(|line| vec![subject(line, shown), line.outcome.text(&loss.name), line.reason.clone()])
        .collect();

    let mut text = format!("If {} loses power\n", harmless(&loss.name));
    for (at, row) in align(&rows).lines().enumerate() {
        text += &format!("  {row}\n");

        // Neighbors with the same remedy get it once, below the last.
        let remedy_of = |at: usize| shown.get(at)?.remedy.as_ref();
        if let Some(own) = remedy_of(at).filter(|own| Some(*own) != remedy_of(at + 1)) {
            text += &format!("    Remedy: {}\n", remedy(own));
        }
    }

    if loss.lines.is_empty() {
        text += "  no workload is affected\n";
    } else if !counted.is_empty() {
        text += &format!("  and {} more without an outage; `-o wide` lists all\n", counted.len());
    }
    text
}

/// Adds the kind where a reader could mistake the subject for another.
fn subject(line: &Line, all: &[Line]) -> String {
    let subject = &line.subject;
    let namesakes =
        all.iter().filter(|one| one.subject.name == subject.name && one.subject.namespace == subject.namespace);

    match namesakes.count() > 1 || subject.kind == "Service" {
        true => format!("{subject} ({})", subject.kind),
        false => subject.to_string(),
    }
}

fn remedy(remedy: &Remedy) -> String {
    // A shell needs no quotes for `=` in an argument.
    let quoted = |word: &String| Vec::from_iter(word.split('=').map(|part| shell_word(Path::new(part)))).join("=");
    let words: Vec<String> = remedy.command.iter().map(quoted).collect();

    match words.is_empty() {
        true => harmless(&remedy.text).into_owned(),
        false => format!("{}: phalanx {}", harmless(&remedy.text), words.join(" ")),
    }
}
