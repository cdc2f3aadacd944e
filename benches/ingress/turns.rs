//! Lets the contestants take turns, and prints their medians.
use std::collections::BTreeMap;
use std::net::SocketAddr;

use crate::Result;
use crate::cpu::{self, Cores};
use crate::peers::Peer;

pub const OURS: &str = "phalanx";
const ROUNDS: usize = 5;

/// The runs of each contestant, the worst first.
pub struct Turns<'a>(BTreeMap<&'a str, Vec<(f64, Cores)>>);

impl<'a> Turns<'a> {
    /// A higher figure is better.
    pub fn take(
        all: &[(&'a str, SocketAddr)],
        backend: &Peer,
        figure: impl Fn(SocketAddr) -> Result<f64>,
    ) -> Result<Self> {
        let mut runs: BTreeMap<&str, Vec<(f64, Cores)>> = BTreeMap::new();
        for _ in 0..ROUNDS {
            for (name, address) in all {
                runs.entry(name).or_default().push(cpu::measure(backend.pid(), || figure(*address))?);
            }
        }

        for runs in runs.values_mut() {
            runs.sort_by(|one, other| one.0.total_cmp(&other.0));
        }
        Ok(Self(runs))
    }

    pub fn print_figures(&self, what: &str) {
        for (name, runs) in &self.0 {
            println!("{what}, {name}: {:.0} ({:.0} to {:.0})", runs[ROUNDS / 2].0, runs[0].0, runs[ROUNDS - 1].0);
        }
        println!("{what}, against the fastest peer: {:.2}", self.ratio(|figure, _| figure));
    }

    /// The figures must be rates.
    pub fn print_cpu(&self, what: &str) {
        for (name, runs) in &self.0 {
            let (rate, cores) = runs[ROUNDS / 2];
            let [own, generator, backend] =
                [cores.contestant, cores.generator, cores.backend].map(|cores| 1e6 * cores / rate);
            println!(
                "{what}, {name}: each takes {own:.1} µs of CPU time, {generator:.1} in the generator and {backend:.1} in the backend"
            );
        }
        println!("{what}, by CPU time against the best peer: {:.2}", self.ratio(|rate, cores| rate / cores.contestant));
    }

    /// Divides our score by the highest of the others, each in its median run.
    fn ratio(&self, score: impl Fn(f64, Cores) -> f64) -> f64 {
        let score = |runs: &[(f64, Cores)]| score(runs[ROUNDS / 2].0, runs[ROUNDS / 2].1);
        let others = self.0.iter().filter(|(name, _)| **name != OURS).map(|(_, runs)| score(runs));
        score(&self.0[OURS]) / others.fold(0.0, f64::max)
    }
}
