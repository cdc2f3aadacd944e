//! Collects the times of calls, and compares those of two sizes.

use std::fmt;
use std::time::{Duration, Instant};

use phalanx::entities::BoxError;

use crate::Result;

/// How often a repeatable call runs. Its time is the median.
pub const RUNS: usize = 9;
/// Noise can cause a smaller difference.
const NOTICED: Duration = Duration::from_millis(50);

/// What a call works on.
#[derive(Clone, Copy)]
pub enum Work {
    /// One object, entity or node, so the size must not matter.
    One,
    All,
    /// It mostly waits for an election or a lease, so its growth is chance.
    Timers,
}

#[derive(Default)]
pub struct Timings(Vec<(&'static str, Work, Duration)>);

pub struct Row {
    name: &'static str,
    work: Work,
    usual: Duration,
    large: Duration,
}

impl Timings {
    /// Times a call that cannot be repeated, and returns its result.
    pub async fn once<T, E: Into<BoxError>>(
        &mut self,
        name: &'static str,
        work: Work,
        call: impl Future<Output = std::result::Result<T, E>>,
    ) -> Result<T> {
        let (time, value) = timed(name, call).await?;
        self.0.push((name, work, time));
        Ok(value)
    }

    /// Times a call, which gets the number of its run.
    pub async fn repeat<T, E: Into<BoxError>>(
        &mut self,
        name: &'static str,
        work: Work,
        mut call: impl AsyncFnMut(usize) -> std::result::Result<T, E>,
    ) -> Result {
        let mut times = Vec::new();
        for run in 0..RUNS {
            times.push(timed(name, call(run)).await?.0);
        }

        times.sort();
        self.0.push((name, work, times[RUNS / 2]));
        Ok(())
    }

    pub fn best_of(mut self, earlier: &Self) -> Self {
        for ((.., time), (.., before)) in self.0.iter_mut().zip(&earlier.0) {
            *time = (*time).min(*before);
        }
        self
    }

    /// Returns the rows that grow too fast, and then the others from the slowest on.
    pub fn compare(self, large: Self) -> Vec<Row> {
        let pairs = self.0.into_iter().zip(large.0);
        let mut rows: Vec<Row> =
            pairs.map(|((name, work, usual), (.., large))| Row { name, work, usual, large }).collect();
        rows.sort_by_key(|row| std::cmp::Reverse((row.grows_too_fast(), row.large)));
        rows
    }
}

async fn timed<T, E: Into<BoxError>>(
    name: &str,
    call: impl Future<Output = std::result::Result<T, E>>,
) -> Result<(Duration, T)> {
    let begun = Instant::now();
    let value = call.await.map_err(|error| format!("{name}: {}", error.into()))?;
    Ok((begun.elapsed(), value))
}

impl Row {
    pub fn grows_too_fast(&self) -> bool {
        let growth_max = match self.work {
            Work::One => 3,
            Work::All => 15,
            Work::Timers => return false,
        };
        self.large > self.usual * growth_max + NOTICED
    }
}

impl fmt::Display for Row {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { name, usual, large, .. } = self;
        let growth = large.div_duration_f64(*usual);
        let verdict = if self.grows_too_fast() { ", too much" } else { "" };
        write!(f, "| `{name}` | {usual:.1?} | {large:.1?} | {growth:.1}{verdict} |")
    }
}
