//! Waits for conditions, and skips tests that this machine cannot run.
//!
//! This crate depends on no other crate of the workspace, so the unit tests of any of them can use it.
#![forbid(unsafe_code)]

use std::env;
use std::fmt::Display;
use std::fs::File;
use std::io::Write;
use std::panic::Location;
use std::time::{Duration, Instant};

/// Polls a condition until it holds or a timeout expires.
///
/// The async methods use tokio's clock, so a test with paused time waits in virtual time.
#[derive(Clone, Copy, Debug)]
pub struct Poller {
    timeout: Duration,
    interval: Duration,
}

impl Poller {
    /// Creates a poller that sleeps for `interval_ms` after each failed check.
    pub const fn new(timeout: Duration, interval_ms: u64) -> Self {
        Self { timeout, interval: Duration::from_millis(interval_ms) }
    }

    /// Waits until `check` succeeds, and returns its value. Panics on timeout.
    #[track_caller]
    pub fn until<O: Outcome>(self, what: &str, mut check: impl FnMut() -> O) -> impl Future<Output = O::Value> {
        self.until_async(what, async move || check())
    }

    /// Like [`Poller::until`], with an async check. The timeout also ends a check that hangs.
    #[track_caller]
    pub fn until_async<O: Outcome>(
        self,
        what: &str,
        mut check: impl AsyncFnMut() -> O,
    ) -> impl Future<Output = O::Value> {
        // A panic in a future would not report the caller's location.
        let caller = Location::caller();

        async move {
            let mut last_failure = String::new();
            let poll = async {
                loop {
                    match check().await.into_result() {
                        Ok(value) => return value,
                        Err(failure) => last_failure = failure,
                    }
                    tokio::time::sleep(self.interval).await;
                }
            };

            let result = tokio::time::timeout(self.timeout, poll).await;
            result.unwrap_or_else(|_| self.fail(caller, what, &last_failure))
        }
    }

    /// Like [`Poller::until`], but blocks the thread.
    #[track_caller]
    pub fn until_blocking<O: Outcome>(self, what: &str, check: impl FnMut() -> O) -> O::Value {
        let caller = Location::caller();
        self.try_until_blocking(check).unwrap_or_else(|last_failure| self.fail(caller, what, &last_failure))
    }

    /// Like [`Poller::until_blocking`], but returns the last failure on timeout, so the caller can add diagnostics.
    pub fn try_until_blocking<O: Outcome>(self, mut check: impl FnMut() -> O) -> Result<O::Value, String> {
        let start = Instant::now();
        loop {
            let result = check().into_result();
            if result.is_ok() || start.elapsed() >= self.timeout {
                return result;
            }
            std::thread::sleep(self.interval);
        }
    }

    fn fail(self, caller: &Location<'_>, what: &str, last_failure: &str) -> ! {
        panic!("{caller}: timed out after {:?}: {what}\n{last_failure}", self.timeout)
    }
}

/// The result of one check: a `bool`, an `Option`, or a `Result` whose error is shown on timeout.
pub trait Outcome {
    /// What a successful check returns.
    type Value;

    /// Returns the value, or a description of the failure, which may be empty.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Outcome for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        self.then_some(()).into_result()
    }
}

impl<T> Outcome for Option<T> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.ok_or_else(String::new)
    }
}

impl<T, E: Display> Outcome for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|error| error.to_string())
    }
}

/// Records that a test is skipped because it needs a privilege or a program. Panics instead if `PHALANX_REQUIRE_ALL=1`.
///
/// Rust's test harness counts such a test as passed, so `cargo xtask test` reads the file in `PHALANX_SKIP_LOG`.
#[track_caller]
pub fn skip(needs: impl Display) {
    let is_required = env::var_os("PHALANX_REQUIRE_ALL").is_some_and(|value| value == "1");
    assert!(!is_required, "this test needs {needs}, and PHALANX_REQUIRE_ALL=1 forbids skipping it");

    // The harness names the thread after the test. It would hide the output of `eprintln!`.
    let thread = std::thread::current();
    let test = thread.name().unwrap_or("a test");
    let _ = writeln!(std::io::stderr(), "SKIPPED: {test} needs {needs}");

    if let Some(path) = env::var_os("PHALANX_SKIP_LOG") {
        // A single write, because other tests append too.
        let line = format!("{} {test}\t{needs}\n", std::process::id());
        let mut log = File::options().append(true).open(path).expect("the log of skipped tests exists");
        log.write_all(line.as_bytes()).expect("the log of skipped tests is writable");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR: Duration = Duration::from_secs(3600);

    #[tokio::test(start_paused = true)]
    async fn polling_returns_the_first_value_in_virtual_time() {
        let start = tokio::time::Instant::now();
        let mut results = [None, None, Some(7)].into_iter();

        let value = Poller::new(HOUR, 60_000).until("a value", || results.next().flatten()).await;

        assert_eq!(value, 7);
        assert_eq!(start.elapsed().as_secs(), 120);
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out after 3600s: an answer\nrefused")]
    async fn a_timeout_reports_the_last_failure() {
        Poller::new(HOUR, 60_000).until("an answer", || Err::<(), _>("refused")).await;
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "timed out")]
    async fn a_check_that_hangs_times_out() {
        Poller::new(HOUR, 1).until_async("an answer", async || std::future::pending::<bool>().await).await;
    }

    #[test]
    fn blocking_polls_until_success_or_timeout() {
        let mut results = [false, true].into_iter();
        Poller::new(HOUR, 1).until_blocking("success", || results.next().expect("no check after a success"));

        let expired = Poller::new(Duration::ZERO, 1).try_until_blocking(|| Err::<(), _>("refused"));
        assert_eq!(expired, Err("refused".to_owned()));
    }
}
