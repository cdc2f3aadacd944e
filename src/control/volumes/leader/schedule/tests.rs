use phalanx_api::volume_data::Snapshot;

use super::*;

const START_S: i64 = 1_000_000;
const EVERY_S: i64 = 7_200;

/// A claim that has opted in.
struct Claim {
    situation: Situation,
    status: BackupStatus,
}

impl Claim {
    fn with_backup() -> Self {
        let situation = Situation { every_s: Some(EVERY_S), now_s: START_S, ..Situation::default() };
        let mut claim = Self { situation, status: BackupStatus::default() };
        claim.step(Work::Backup, saved("a"));
        claim.step(Work::Check, checked(&["a"], &[]));
        claim
    }

    fn due_after(&mut self, pause_s: i64) -> Option<Work> {
        self.situation.now_s += pause_s;
        self.situation.due(&self.status)
    }

    #[track_caller]
    fn step(&mut self, expected: Work, outcome: Outcome) {
        assert_eq!(self.due_after(0), Some(expected));
        self.status = self.situation.after(&self.status, expected, outcome, self.situation.now_s);
        self.situation.request.take_if(|_| self.status.request.is_empty());
    }

    fn request(&mut self, value: &str) {
        self.situation.request = Some(value.to_owned());
    }
}

fn saved(id: &str) -> Outcome {
    Outcome::Saved(Saved { snapshot: id.to_owned(), bytes: 1, basis: None, flaw: None })
}

fn not_saved(concerns_repository: bool, is_costly: bool) -> Outcome {
    Outcome::NotSaved { why: "broken".to_owned(), concerns_repository, is_costly }
}

fn checked(all: &[&str], broken: &[&str]) -> Outcome {
    let snapshots = all.iter().map(|id| Snapshot { id: (*id).to_owned(), ..Snapshot::default() }).collect();
    let broken = broken.iter().map(|id| (*id).to_owned()).collect();
    Outcome::Checked { verdict: Verdict { is_read: true, needs_repair: None, broken, snapshots }, unexpired: None }
}

fn damaged() -> Outcome {
    let verdict = Verdict { is_read: true, needs_repair: Some("rot".to_owned()), ..Verdict::default() };
    Outcome::Checked { verdict, unexpired: None }
}

#[test]
fn a_request_does_not_move_the_schedule() {
    let mut claim = Claim::with_backup();
    assert_eq!(claim.due_after(EVERY_S - 1), None);

    claim.request("now");
    assert!(!claim.situation.is_scheduled(&claim.status));
    claim.step(Work::Backup, saved("b"));
    assert!(claim.situation.request.is_some(), "it is answered only after the check");
    claim.step(Work::Check, checked(&["a", "b"], &[]));

    assert_eq!(claim.due_after(0), None);
    assert_eq!(claim.due_after(1), Some(Work::Backup));
    assert_eq!(claim.due_after(-EVERY_S - 5), Some(Work::Backup), "a clock was ahead");
}

#[test]
fn a_failure_is_retried_with_a_back_off_and_at_once_if_its_cause_may_be_gone() {
    for (is_costly, delays_s) in [(false, [10, 20, 40]), (true, [60, 120, 240])] {
        let mut claim = Claim::with_backup();
        claim.due_after(EVERY_S);
        for delay_s in delays_s {
            claim.step(Work::Backup, not_saved(false, is_costly));
            assert_eq!(claim.due_after(delay_s - 1), None);
            claim.due_after(1);
        }

        claim.step(Work::Backup, not_saved(false, is_costly));
        claim.situation.circumstances = "another node".to_owned();
        assert_eq!(claim.due_after(0), Some(Work::Backup));
    }
}

#[test]
fn damage_leads_to_one_repair_and_names_what_stays_broken() {
    let mut claim = Claim::with_backup();
    claim.request("now");
    claim.step(Work::Backup, not_saved(true, false));
    claim.step(Work::Diagnose, damaged());
    claim.step(Work::Repair, saved("b"));
    claim.step(Work::Recheck, checked(&["a", "b"], &["a"]));
    assert!(claim.situation.request.is_none() && claim.status.failure.is_empty());
    assert_eq!(claim.status.broken, ["a"]);

    claim.due_after(EVERY_S);
    claim.step(Work::Backup, saved("c"));
    claim.step(Work::Check, checked(&["a", "b", "c"], &["a"]));
    assert_eq!(claim.due_after(0), None);
}

#[test]
fn a_repair_that_does_not_help_is_not_repeated_at_once() {
    let mut claim = Claim::with_backup();
    claim.request(VERIFY);
    claim.step(Work::Check, damaged());
    assert!(claim.situation.request.is_none());

    claim.step(Work::Repair, saved("b"));
    claim.step(Work::Recheck, damaged());
    assert_eq!(claim.due_after(3_599), None);
    assert_eq!(claim.due_after(1), Some(Work::Repair));
}

#[test]
fn a_verification_does_not_hide_a_failing_backup() {
    let mut claim = Claim::with_backup();
    claim.due_after(EVERY_S);
    claim.step(Work::Backup, not_saved(false, false));
    claim.request(VERIFY);
    claim.step(Work::Check, checked(&["a"], &[]));

    assert_eq!((claim.status.failure.as_str(), claim.status.next), ("broken", Some(Work::Backup)));
    assert_eq!(claim.status.verified_s, START_S + EVERY_S);
}

#[test]
fn a_canceled_backup_waits_for_the_next_interval_and_a_deleted_claim_does_not() {
    let mut claim = Claim::with_backup();
    claim.due_after(EVERY_S);
    claim.status = claim.situation.canceled(&claim.status);
    assert_eq!(claim.due_after(EVERY_S - 1), None);

    claim.situation.is_terminating = true;
    claim.step(Work::Backup, saved("b"));
    claim.step(Work::Check, checked(&["a", "b"], &[]));
    assert_eq!(claim.due_after(0), None);
}

#[test]
fn a_large_repository_is_read_back_less_often() {
    let mut claim = Claim::with_backup();
    let mut gibibytes_after = |pause_s| {
        claim.due_after(pause_s);
        claim.situation.read_bytes_max(&claim.status, Work::Check) >> 30
    };

    assert_eq!(gibibytes_after(6 * 3_600), 1);
    assert_eq!(gibibytes_after(6 * 24 * 3_600), 25);
    assert_eq!(gibibytes_after(18 * 3_600), u64::MAX >> 30);
}

#[test]
fn a_failure_in_the_status_of_format_1_is_retried() {
    let status = r#"{"madeS":1000000,"snapshot":"a","bytes":1,"triedS":1000000,"failure":"full","everyS":7200}"#;
    let mut claim = Claim { status: serde_json::from_str(status).unwrap(), ..Claim::with_backup() };
    claim.situation.circumstances = "any".to_owned();
    assert_eq!(claim.due_after(0), Some(Work::Backup));

    claim.status.failure.clear();
    assert_eq!(claim.due_after(EVERY_S - 1), None);
}

#[test]
fn a_backup_that_a_user_has_deleted_is_neither_missed_nor_shown() {
    let mut claim = Claim::with_backup();
    assert_eq!(claim.situation.vanished(&claim.status, &Verdict::default()), Some(1));

    claim.request(FORGOTTEN);
    assert_eq!(claim.situation.vanished(&claim.status, &Verdict::default()), None);
    claim.step(Work::Check, checked(&[], &[]));
    assert_eq!((claim.status.made_s, claim.status.verified_s, &*claim.status.failure), (0, 0, ""));
    assert_eq!(claim.due_after(0), Some(Work::Backup));
}

#[test]
fn a_scheduled_backup_of_a_set_begins_the_interval_of_each_claim_and_a_requested_one_does_not() {
    for (is_scheduled, expected_s) in [(true, START_S + 100), (false, START_S)] {
        let claim = Claim::with_backup();
        let shared = SharedBackup { is_scheduled, began_s: START_S + 100, ..SharedBackup::default() };
        let status = shared.after(&claim.situation, &claim.status, saved("b"), START_S + 200);
        assert_eq!((status.made_s, status.scheduled_s), (START_S + 100, expected_s));

        let failed = shared.after(&claim.situation, &claim.status, not_saved(false, false), START_S + 200);
        assert_eq!((failed.made_s, failed.scheduled_s, &*failed.snapshot), (START_S, START_S, "a"));
    }
}

#[test]
fn each_claim_of_a_set_continues_its_request_and_reports_its_flaw() {
    let mut claim = Claim::with_backup();
    let request = Some("now".to_owned());
    let shared =
        SharedBackup { request, began_s: START_S, flaw: Some("inexact".to_owned()), ..SharedBackup::default() };
    claim.status = shared.after(&claim.situation, &claim.status, saved("b"), START_S);

    claim.request("now");
    claim.step(Work::Check, checked(&["a", "b"], &[]));
    assert_eq!(claim.status.failure, "inexact");
}
