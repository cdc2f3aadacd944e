//! The verdict and the layout of a report.

use phalanx_forecast::{Cause, Line, Loss, Remedy, Subject};

use super::*;

fn loss(outcomes: &[Outcome]) -> Loss {
    let line = |(outcome, name): (&Outcome, &str)| Line {
        subject: Subject::new("Deployment", "shop", name),
        outcome: *outcome,
        cause: Cause::Class,
        reason: "a reason".to_owned(),
        remedy: None,
    };
    Loss { name: "n2".to_owned(), lines: outcomes.iter().zip(["db", "web", "api"]).map(line).collect() }
}

#[test]
fn only_outages_that_are_known_to_be_tolerable_pass() {
    let tolerated = Duration::from_secs(15);
    let forecast = |outcomes: &[Outcome]| Forecast { nodes: vec![loss(outcomes)], ..Forecast::default() };
    let verdict = |outcomes: &[Outcome]| Verdict::of(&forecast(outcomes), None, tolerated);

    assert_eq!(verdict(&[Outcome::DownFor { seconds: 15 }, Outcome::KeepsServing]), Verdict::Passed);
    assert_eq!(verdict(&[Outcome::Unknown, Outcome::KeepsServing]), Verdict::Unknown);
    assert_eq!(verdict(&[Outcome::Unknown, Outcome::DownFor { seconds: 16 }]), Verdict::Failed);
    assert_eq!(Verdict::of(&forecast(&[]), Some(Outcome::DownUntilReturn), tolerated), Verdict::Failed);

    let blind = Forecast { not_seen: vec!["pods".to_owned()], ..Forecast::default() };
    assert_eq!(Verdict::of(&blind, None, tolerated), Verdict::Unknown);
}

#[test]
fn a_table_quotes_commands_and_folds_only_what_keeps_serving() {
    let mut loss = loss(&[Outcome::DownFor { seconds: 350 }, Outcome::KeepsServing, Outcome::KeepsServing]);
    let command = ["patch", "--type=merge", r#"{"a":1}"#].map(str::to_owned).into();
    loss.lines[0].remedy = Some(Remedy { text: "fence it".to_owned(), command });

    let expected = r#"If n2 loses power
  shop/db    down for about 6 min   a reason
    Remedy: fence it: phalanx patch --type=merge '{"a":1}'
  shop/web   keeps serving          a reason
  and 1 more without an outage; `-o wide` lists all
"#;
    assert_eq!(text::table(&loss, 1), expected);
}
