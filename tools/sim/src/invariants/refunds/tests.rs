//! Violations that only a faulty product could commit, planted in the statements.

use super::Booking::{Credit, Debit, Refund};
use super::*;

/// Books transfers from `a` to `b` at the moments 10, 20 and so on, and returns the balances of the two.
fn book(bookings: &[(u64, Booking)]) -> (Refunds, [Balance; 2]) {
    let mut refunds = Refunds::default();
    let mut balances = [Balance::default(); 2];
    for (moment, &(id, booking)) in (10_u64..).step_by(10).zip(bookings) {
        refunds.created(Transfer {
            id,
            from: "a".into(),
            to: "b".into(),
            cents: 5,
            kind: Kind::Probe,
            padding_bytes: 0,
        });

        let balance = &mut balances[usize::from(booking == Credit)];
        balance.cents += if booking == Debit { -5 } else { 5 };
        refunds.booked(moment, Entry { previous: balance.last_entry.replace(moment), transfer: id, booking });
        refunds.observed(moment + 1, *balance);
    }
    (refunds, balances)
}

fn judge(bookings: &[(u64, Booking)]) -> String {
    let (refunds, balances) = book(bookings);
    refunds.unsettled(&balances, &BTreeMap::new()).join("\n")
}

#[test]
fn wrong_order_second_outcome_and_false_reason_are_detected() {
    assert_eq!(judge(&[(1, Debit), (2, Debit), (1, Credit), (2, Credit)]), "");
    assert_eq!(judge(&[(1, Debit), (2, Debit), (2, Credit), (1, Credit)]), "transfer 2 from a to b overtakes 1");
    assert!(judge(&[(1, Debit), (1, Credit), (1, Refund(Reason::Discarded))]).contains("add up to 5 cents"));

    for reason in [Reason::Declined, Reason::Full, Reason::Discarded] {
        assert!(judge(&[(1, Debit), (1, Refund(reason))]).contains("has the entries"));
    }
}

#[test]
fn listing_does_not_excuse_a_blocked_healthy_payee() {
    let (refunds, balances) = book(&[(1, Debit)]);
    let listed = BTreeMap::from([(("a".to_owned(), "b".to_owned()), Listed { sends: 1, error: None })]);
    assert_eq!(refunds.unsettled(&balances, &listed), ["1 transfers from a to the healthy b are blocked: None"]);
}

#[test]
fn rewind_excuses_only_the_loss_of_its_tail() {
    for (tail, unexcused) in [(5..25, 0), (15..25, 1), (5..15, 1), (25..35, 2)] {
        let (mut refunds, _) = book(&[(1, Debit), (1, Credit)]);
        refunds.rewound(tail);
        assert_eq!(refunds.unsettled(&[], &BTreeMap::new()).len(), unexcused);
    }
}
