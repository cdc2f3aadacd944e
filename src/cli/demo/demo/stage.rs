//! The state that the demo's tasks share. It prints each change, and wakes those that wait for one.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use phalanx_cli_base::CliError;
use phalanx_cli_base::error::{EXIT_FAILURE, println, warn};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::core::{Event, Show};
use super::lines;
use super::scene::Scene;
use super::tally::Tally;
use super::verdict::CpuWait;
use super::visitor::Visitor;

/// The demo's state, clock and output.
pub(super) struct Stage {
    pub scene: Mutex<Scene>,
    pub visitor: Arc<Visitor>,
    pub begun: Instant,
    /// The measurements before the user began to inject faults, which do not count against the demo.
    before_stay: OnceLock<(Tally, CpuWait)>,
    /// The requests that failed because of the faults that the user injected during a pause.
    pub excused: AtomicU64,
    changed: watch::Sender<()>,
    pub quit: CancellationToken,
    /// The exit code if the demo is quit early.
    pub quit_code: AtomicU8,
    /// Where messages go: standard output, standard error, or only the live view.
    pub out: Out,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Out {
    Lines,
    Errors,
    View,
}

impl Stage {
    pub fn new(replicas: usize, out: Out) -> Self {
        Self {
            scene: Mutex::new(Scene::new(Show::new(replicas))),
            visitor: Arc::default(),
            begun: Instant::now(),
            before_stay: OnceLock::new(),
            excused: AtomicU64::new(0),
            changed: watch::Sender::new(()),
            quit: CancellationToken::new(),
            // In the live view, quitting is a key press such as Ctrl-C. Otherwise it means that the output was closed.
            quit_code: AtomicU8::new(if out == Out::View { 128 + 2 } else { EXIT_FAILURE }),
            out,
        }
    }

    pub fn emit(&self, event: Event) {
        let now = self.begun.elapsed();
        let messages = self.scene.lock().show.apply(event, now);
        for line in messages {
            let line = lines::line(now, &line);
            match self.out {
                // If the output is closed, the demo quits but still cleans up.
                Out::Lines => {
                    if println(&line).is_err() {
                        self.quit.cancel();
                    }
                }
                Out::Errors => warn(&line),
                Out::View => {}
            }
        }
        self.changed.send_replace(());
    }

    pub fn note(&self, text: impl Into<String>) {
        self.emit(Event::Note(text.into()));
    }

    /// Changes the scene, and shows the message that `change` returns.
    pub fn update(&self, change: impl FnOnce(&mut Scene) -> Option<String>) {
        let message = change(&mut self.scene.lock());
        match message {
            Some(message) => self.note(message),
            None => self.changed.send_replace(()),
        }
    }

    /// Waits until the scene satisfies a condition.
    pub async fn wait(&self, is_so: impl Fn(&Scene) -> bool) {
        let mut changed = self.changed.subscribe();
        while !is_so(&self.scene.lock()) {
            changed.changed().await.expect("invariant: the stage holds the sender");
        }
    }

    /// Like [`Self::wait`], but fails after `limit`, or when the demo is quit.
    pub async fn until(&self, what: &str, limit: Duration, is_so: impl Fn(&Show) -> bool) -> Result<(), CliError> {
        let wait = tokio::time::timeout(limit, self.wait(|scene| is_so(&scene.show)));
        self.unless_quit(wait).await?.map_err(|_| {
            let show = &self.scene.lock().show;
            CliError::new(format!(
                "{what}: timed out after {} s; {} of {} pods Ready, {} exist",
                limit.as_secs(),
                show.board.ready(),
                show.replicas,
                show.board.replicas()
            ))
        })
    }

    pub async fn unless_quit<T>(&self, work: impl Future<Output = T>) -> Result<T, CliError> {
        self.quit.run_until_cancelled(work).await.ok_or_else(|| self.interrupted())
    }

    /// Returns the measurements that decide the result. The first call fixes them.
    pub fn measurements(&self) -> (Tally, CpuWait) {
        *self.before_stay.get_or_init(|| {
            let mut tally = self.visitor.tally();
            tally.failed -= self.excused.load(Ordering::SeqCst);
            (tally, CpuWait::measure(self.begun.elapsed()))
        })
    }

    pub fn interrupted(&self) -> CliError {
        CliError::interrupted(self.quit_code.load(Ordering::SeqCst))
    }
}
