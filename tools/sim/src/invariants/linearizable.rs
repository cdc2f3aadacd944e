//! The writes, reads and swaps of each key are linearizable.

use std::collections::BTreeMap;

use crate::linear::{self, Call, Verdict};

/// The search budget per key. A valid history needs a few steps per call, and a step may use some hundred bytes.
const STEPS_MAX: u64 = 300_000;

/// The calls of each key.
#[derive(Default)]
pub struct Linearizable(BTreeMap<u64, Vec<Call>>);

impl Linearizable {
    pub fn note(&mut self, key: u64, call: Call) {
        self.0.entry(key).or_default().push(call);
    }

    /// Returns the violations, and the number of histories that exceeded the search budget.
    pub fn check(&self) -> (Vec<String>, u64) {
        let (mut broken, mut undecided) = (Vec::new(), 0);
        for (key, calls) in &self.0 {
            match linear::check(calls, STEPS_MAX) {
                Verdict::Holds => {}
                Verdict::Undecided => undecided += 1,
                Verdict::Broken(call) => {
                    let near = |other: &&Call| {
                        other.began <= call.ended.unwrap_or(u64::MAX) && other.ended.is_none_or(|end| end >= call.began)
                    };
                    let near: Vec<&Call> = calls.iter().filter(near).collect();
                    broken.push(format!("cannot linearize {call:?} on key {key}; concurrent calls: {near:?}"));
                }
            }
        }
        (broken, undecided)
    }

    /// Returns a hash of the histories.
    pub fn fingerprint(&self) -> u64 {
        let text = format!("{:?}", self.0);
        text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
    }
}
