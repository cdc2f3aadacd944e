use super::*;
use crate::chance::Chance;

const STEPS: u64 = 100_000;

fn call(began: u64, ended: u64, action: Action) -> Call {
    Call { began, ended: Some(ended), action }
}

fn lost(began: u64, action: Action) -> Call {
    Call { began, ended: None, action }
}

fn write(value: u64) -> Action {
    Action::Write(Some(value))
}

fn read(value: u64) -> Action {
    Action::Read(Some(value))
}

fn swap(from: u64, to: u64) -> Action {
    Action::Swap { from: Some(from), to: Some(to) }
}

fn missed(from: u64, found: u64) -> Action {
    Action::Missed { from: Some(from), found: Some(found) }
}

#[test]
fn good_histories_pass() {
    for calls in [
        vec![],
        vec![call(1, 2, Action::Read(None)), call(3, 4, write(1)), call(5, 6, read(1))],
        // Concurrent calls may be ordered either way.
        vec![call(1, 6, write(1)), call(2, 3, Action::Read(None)), call(4, 5, read(1)), call(7, 8, read(1))],
        vec![call(1, 9, write(1)), call(2, 8, write(2)), call(3, 4, read(2)), call(5, 6, read(1))],
        vec![call(1, 2, write(1)), call(3, 8, swap(1, 2)), call(4, 7, swap(2, 3)), call(9, 10, missed(1, 3))],
        vec![call(1, 2, write(1)), call(3, 4, Action::Write(None)), call(5, 6, Action::Read(None))],
        // A call without a response may take effect at once, much later, or never.
        vec![lost(1, write(1)), call(2, 3, read(1))],
        vec![lost(1, write(1)), call(2, 3, Action::Read(None))],
        vec![lost(1, write(1)), call(2, 3, write(2)), call(4, 5, read(2)), call(6, 7, read(1))],
        vec![call(1, 2, write(1)), lost(3, swap(1, 2)), lost(4, swap(2, 3)), call(5, 6, read(3))],
    ] {
        assert_eq!(check(&calls, STEPS), Verdict::Holds, "{calls:?}");
    }
}

#[test]
fn each_kind_of_broken_history_is_found() {
    for (what, calls) in [
        ("a lost write", vec![call(1, 2, write(1)), call(3, 4, Action::Read(None))]),
        ("an old value", vec![call(1, 2, write(1)), call(3, 4, write(2)), call(5, 6, read(1))]),
        ("a value that nobody wrote", vec![call(1, 2, write(1)), call(3, 4, read(7))]),
        ("a value from the future", vec![call(1, 2, read(1)), call(3, 4, write(1))]),
        (
            "back to the old value",
            vec![call(1, 2, write(1)), call(3, 10, write(2)), call(4, 5, read(2)), call(6, 7, read(1))],
        ),
        ("two winners", vec![call(1, 2, write(1)), call(3, 6, swap(1, 2)), call(4, 5, swap(1, 3))]),
        ("a loser without a winner", vec![call(1, 2, write(1)), call(3, 4, missed(1, 1))]),
        ("a swap of what was gone", vec![call(1, 2, write(1)), call(3, 4, write(2)), call(5, 6, swap(1, 3))]),
        (
            "a write that was done twice",
            vec![lost(1, write(1)), call(2, 3, read(1)), call(4, 5, write(2)), call(6, 7, read(1))],
        ),
        ("a deletion that came back", vec![call(1, 2, write(1)), call(3, 4, Action::Write(None)), call(5, 6, read(1))]),
    ] {
        assert!(matches!(check(&calls, STEPS), Verdict::Broken(_)), "{what}");
    }
    let calls = [call(1, 2, write(1)), call(3, 4, Action::Read(None)), call(5, 6, read(1))];
    assert_eq!(check(&calls, STEPS), Verdict::Broken(calls[1]), "it names the call without a place");
}

#[test]
fn exhausted_search_budget_is_reported_not_guessed() {
    let calls: Vec<Call> = (0..40).map(|n| call(n, 100 + n, write(n))).chain([call(200, 201, read(99))]).collect();
    assert_eq!(check(&calls, 1_000), Verdict::Undecided);
}

#[test]
fn broken_history_is_detected_behind_many_unanswered_deletes() {
    let mut calls = vec![call(0, 1, Action::Read(None))];
    for n in 1..=20 {
        calls.extend([lost(10 * n, Action::Write(None)), call(10 * n + 1, 10 * n + 2, write(n))]);
    }
    calls.push(call(1_000, 1_001, read(99)));
    assert_eq!(check(&calls, STEPS), Verdict::Broken(calls[calls.len() - 1]));
}

/// A brute-force reference check over all orders.
fn has_order(calls: &[Call], value: Value) -> bool {
    if calls.iter().all(|call| call.ended.is_none()) {
        return true;
    }
    (0..calls.len()).any(|next| {
        let is_first = calls.iter().all(|other| other.ended.is_none_or(|ended| ended > calls[next].began));
        let rest = || [&calls[..next], &calls[next + 1..]].concat();
        is_first && calls[next].after(value).is_some_and(|after| has_order(&rest(), after))
    })
}

#[test]
fn checker_agrees_with_exhaustive_search() {
    let mut chance = Chance::of(1, 1);
    let mut verdicts = [0, 0];
    for _ in 0..3_000 {
        let calls: Vec<Call> = (0..5)
            .map(|n| {
                let began = chance.below(12) * 10 + n;
                let ended = (chance.below(6) > 0).then(|| began + 5 + chance.below(6) * 10);
                let mut any = || Some(chance.below(3)).filter(|value| *value > 0);
                let (one, other) = (any(), any());
                let action = match chance.below(4) {
                    0 => Action::Write(one),
                    1 => Action::Read(one),
                    2 => Action::Swap { from: one, to: other },
                    _ => Action::Missed { from: one, found: other },
                };
                Call { began, ended, action }
            })
            .collect();
        let holds = has_order(&calls, None);
        verdicts[usize::from(holds)] += 1;
        assert_eq!(check(&calls, STEPS) == Verdict::Holds, holds, "{calls:?}");
    }
    assert!(verdicts.iter().all(|count| *count > 100), "both happen: {verdicts:?}");
}
