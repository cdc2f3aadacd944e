//! The runs of one container: which it is, how far it is, and what the pod's status says of it.
//!
//! ```text
//!        take_up        begin           started            ended
//!  Idle ────────▶ Due ────────▶ Begun ──────────▶ Running ────────▶ Idle, and the next run has the next number
//!    ▲             │             │ ▲
//!    ├── let_go ───┤             │ └ also a run that an earlier agent left, or an incarnation of the actor that failed
//!    └─────────────┴─────────────┘ waits: it cannot be made yet; stays_idle: its pod is to stop
//! ```
//! Pure: state, event and time in, the next state and what follows from it out. It must never read a clock, nor do anything to a container.
//! The Container actor tells it of a run, the Pod actor of what comes before; nobody else changes anything here.
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerUser, LinuxContainerUser, ResourceRequirements};

use super::restarts::{Follows, Restarts};
use crate::crash_loop::{CrashLoop, CrashLoopTimes, go_duration};
use crate::status::{ContainerView, RunState, Termination};
use phalanx_runtime::signal::SIGTERM;
use phalanx_runtime::{ExitStatus, ProcessUser, SIGKILL_EXIT_CODE};

/// What a container is to its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Has to succeed before the pod goes on, and so is never ready while it runs.
    Init,
    /// An init container with `restartPolicy: Always`.
    Sidecar,
    Main,
    /// Added to a pod that runs, to look into it: runs once, whatever the pod's policy.
    Ephemeral,
}

impl Part {
    pub(crate) fn of_init(container: &Container) -> Self {
        if container.restart_policy.as_deref() == Some("Always") { Self::Sidecar } else { Self::Init }
    }

    /// The list of the pod's spec that it is in.
    pub(crate) fn list(self) -> &'static str {
        match self {
            Self::Init | Self::Sidecar => "initContainers",
            Self::Main => "containers",
            Self::Ephemeral => "ephemeralContainers",
        }
    }
}

/// The runs of one container, each held as a `C` while it goes on.
pub(crate) struct Run<C> {
    part: Part,
    restarts: Restarts,
    /// The number of the run that goes on, or else of the next.
    attempt: u32,
    stage: Stage<C>,
    view: ContainerView,
    crash: CrashLoop,
    /// Why the start of the run that goes on is none, if it is.
    unstarted: Option<Unstarted>,
    /// What the status says once it has said that for long enough.
    back_off: Option<RunState>,
    /// It ended so that all containers of its pod begin anew, after this pause.
    calls_all: Option<Duration>,
    /// All containers of its pod are to begin anew: until then nothing is started.
    held: bool,
}

/// What follows the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct After {
    pub follows: Follows,
    /// Before it does, if there is one.
    pub pause: Option<Duration>,
    /// For how long the status says why the start was none, before it [`backs_off`](Run::backs_off).
    pub told_for: Option<Duration>,
}

/// Why a start was none though the program was begun, or was to be, as a status says it.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unstarted {
    reason: &'static str,
    message: String,
}

/// For how long a status says what went wrong, before it says that the container backs off for so long. A kubelet says the latter when it looks again,
/// after ten seconds.
pub(crate) fn told_for(pause: Duration) -> Duration {
    const LONGEST: Duration = Duration::from_secs(10);
    (pause / 2).min(LONGEST)
}

enum Stage<C> {
    /// Nothing runs.
    Idle,
    /// Nothing runs, and an actor is about to begin.
    Due,
    /// The run was begun. It is just being started, or nobody knows yet what became of it.
    Begun,
    Running {
        container: C,
        ending: Option<Ending>,
    },
}

/// What a container that runs was told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// To end: whether it is started again is its policy's business.
    Stopped,
    /// To begin anew, whatever its policy is.
    Replaced,
    /// To end with its pod, which is deleted. It is ready for as long as it answers: others may have nobody else (KEP-1669).
    Deleted,
}

/// What an incarnation of the actor has to do first.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next<C> {
    /// Begin a run.
    Begin,
    /// Find out what became of this run. `ran`: it is known to have started.
    Adopt { attempt: u32, ran: bool },
    /// Look after what runs: the incarnation before failed, the container did not.
    Watch(C),
}

impl<C: Clone> Run<C> {
    /// As an earlier agent left it: by its last status, and by the last run whose state is on disk.
    pub(crate) fn found(
        part: Part,
        restarts: Restarts,
        view: ContainerView,
        on_disk: Option<u32>,
        now: Timestamp,
    ) -> Self {
        let last = view.terminated().or(view.last.as_ref());
        let again = last.is_some_and(|how| restarts.after(how.exit_code) != Follows::Nothing);
        let view = ContainerView { sidecar: part == Part::Sidecar, again, ..view };
        let attempt = on_disk.unwrap_or(view.restart_count);
        let mut run = Self {
            part,
            restarts,
            attempt,
            stage: Stage::Idle,
            view,
            crash: CrashLoop::default(),
            unstarted: None,
            back_off: None,
            calls_all: None,
            held: false,
        };
        if run.view.begins_anew() && on_disk.is_none_or(|last| last == run.view.restart_count) {
            // All containers of its pod were to begin anew, and it has not.
            run.attempt += 1;
        } else if on_disk.is_some() {
            // The runtime says what became of it.
            run.stage = Stage::Begun;
            if run.view.restart_count != attempt {
                // The status does not know this run yet. It began with what was granted last.
                run.view.resources = None;
                (run.view.started, run.view.ready) = (false, false);
            }
        } else if run.view.container_id.is_some() {
            // It left nothing that outlives its agent (a task): it is gone.
            let known = run.view.end().map(|how| how.exit_code);
            if known.is_none() {
                run.view.enter(RunState::Terminated(Termination {
                    exit_code: SIGKILL_EXIT_CODE,
                    signal: None,
                    reason: "ContainerStatusUnknown".to_owned(),
                    message: Some("The container ended with the agent that ran it".to_owned()),
                    started_at: None,
                    finished_at: now,
                    container_id: run.view.container_id.clone(),
                    memory_peak_bytes: None,
                }));
            }
            run.over(known.unwrap_or(SIGKILL_EXIT_CODE));
        }
        run
    }

    /// The number of the run that goes on, or else of the next.
    pub(crate) fn attempt(&self) -> u32 {
        self.attempt
    }

    pub(crate) fn view(&self) -> &ContainerView {
        &self.view
    }

    /// What runs now.
    pub(crate) fn running(&self) -> Option<&C> {
        match &self.stage {
            Stage::Running { container, .. } => Some(container),
            _ => None,
        }
    }

    /// Whether nothing of it runs or is about to.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Whether something runs, or may run.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Begun | Stage::Running { .. })
    }

    /// Whether an actor has something to do for it: not for a container that has ended for good.
    pub(crate) fn wants_actor(&self) -> bool {
        self.is_open()
            || self.view.terminated().is_none_or(|how| self.restarts.after(how.exit_code) == Follows::Restart)
    }

    /// It is to have an actor.
    pub(crate) fn take_up(&mut self) {
        if self.is_idle() {
            self.stage = Stage::Due;
        }
    }

    /// The actor that it was to have could not be started.
    pub(crate) fn let_go(&mut self) {
        if matches!(self.stage, Stage::Due) {
            self.stage = Stage::Idle;
        }
    }

    /// An incarnation of its actor starts.
    pub(crate) fn next(&self) -> Next<C> {
        match &self.stage {
            Stage::Idle | Stage::Due => Next::Begin,
            Stage::Begun => {
                let ran = self.view.container_id.is_some() && self.view.restart_count == self.attempt;
                Next::Adopt { attempt: self.attempt, ran }
            }
            Stage::Running { container, .. } => Next::Watch(container.clone()),
        }
    }

    /// A run begins, with these resources, of this image. Returns its number.
    pub(crate) fn begin(&mut self, resources: ResourceRequirements, image: Option<String>) -> u32 {
        self.stage = Stage::Begun;
        (self.unstarted, self.back_off) = (None, None);
        self.view.image = image;
        self.view.resources = Some(resources);
        (self.view.started, self.view.ready) = (false, false);
        self.attempt
    }

    /// No run begins, and none was begun: the pod is to stop.
    pub(crate) fn stays_idle(&mut self) {
        self.stage = Stage::Idle;
    }

    /// The run could not be made. The same is to be tried again, unless the pod stops meanwhile.
    pub(crate) fn waits(&mut self, reason: &str, message: String) {
        self.stage = Stage::Idle;
        self.view.enter(RunState::Waiting { reason: reason.to_owned(), message: Some(message) });
    }

    /// Its program could not run, or its postStart hook has failed: when the run has ended, and is to be followed by another, its status says so
    /// (kubelet's `reasonCache`).
    pub(crate) fn fails_to_start(&mut self, reason: &'static str, message: String) {
        self.unstarted = Some(Unstarted { reason, message });
    }

    /// The status has said for long enough why this run, which was to be the one before `next`, was no start.
    pub(crate) fn backs_off(&mut self, next: u32) {
        if self.attempt == next
            && let Some(state) = self.back_off.take()
        {
            self.view.enter(state);
        }
    }

    /// It waits, for whatever reason, and its pod asks for another image by now. `None`: for none that could change, as of an ephemeral container.
    pub(crate) fn waits_for_other_image(&self, image: Option<&String>) -> bool {
        let waits = matches!(self.view.state, RunState::Waiting { .. }) && !self.view.awaits_its_turn();
        let is_other = self.view.image.as_ref().zip(image).is_some_and(|(had, wanted)| had != wanted);
        waits && self.running().is_none() && is_other
    }

    /// It begins at once, whatever became of it before: it is another program now.
    pub(crate) fn forgives(&mut self) {
        self.crash = CrashLoop::default();
    }

    /// The container runs: it was just started, or found. The status says so once it is [`up`](Self::up).
    pub(crate) fn started(&mut self, container: C, id: String, image_id: Option<String>) {
        self.stage = Stage::Running { container, ending: None };
        self.view.restart_count = self.attempt;
        self.view.container_id = Some(id);
        self.view.image_id = image_id.or(self.view.image_id.take());
    }

    /// Whom it runs as.
    pub(crate) fn runs_as(&mut self, user: ProcessUser) {
        let linux = LinuxContainerUser {
            uid: user.uid.into(),
            gid: user.gid.into(),
            supplemental_groups: Some(user.groups.into_iter().map(Into::into).collect()),
        };
        self.view.user = Some(ContainerUser { linux: Some(linux) });
    }

    /// Its postStart hook is done. What a run that was found had reached stays true until its probes say otherwise. Returns whether it is
    /// to be probed.
    pub(crate) fn up(&mut self, started_at: Timestamp, startup_probe: bool, readiness_probe: bool) -> bool {
        if self.running().is_none() {
            // The hook has outlived it: one that only sleeps hears of nothing.
            return false;
        }
        let (was_started, was_ready) = (self.view.started, self.view.ready);
        self.view.enter(RunState::Running { started_at });
        self.view.started = was_started || !startup_probe;
        self.set_ready(self.view.started && (was_ready || !readiness_probe));
        !self.is_ending()
    }

    /// Its startup probe has succeeded.
    pub(crate) fn started_up(&mut self, readiness_probe: bool) {
        self.view.started = true;
        self.set_ready(!readiness_probe);
    }

    /// What its readiness probe says.
    pub(crate) fn set_ready(&mut self, ready: bool) {
        self.view.ready = ready && self.part != Part::Init && !self.is_ending();
    }

    fn is_ending(&self) -> bool {
        matches!(self.stage, Stage::Running { ending: Some(Ending::Stopped | Ending::Replaced), .. })
    }

    /// It is to end. Returns whom to tell: nobody where nothing runs yet, or where it was told before.
    pub(crate) fn end(&mut self, how: Ending) -> Option<C> {
        self.view.ready &= how == Ending::Deleted;
        match &mut self.stage {
            Stage::Running { container, ending: ending @ None } => {
                *ending = Some(how);
                Some(container.clone())
            }
            _ => None,
        }
    }

    /// How this run has ended, where an earlier agent has told that. The runtime may know less by now: containerd forgets a container with its pod's
    /// sandbox.
    pub(crate) fn told_end(&self) -> Option<Termination> {
        self.view.end().filter(|_| self.view.restart_count == self.attempt).cloned()
    }

    /// How the end of the run counts: one that was ended to begin anew is no success, after which nothing would.
    pub(crate) fn counted(&self, exit: ExitStatus) -> ExitStatus {
        let replaced = matches!(self.stage, Stage::Running { ending: Some(Ending::Replaced), .. });
        match replaced && self.restarts.after(exit.code) == Follows::Nothing {
            true => ExitStatus { code: 128 + SIGTERM, signal: Some(SIGTERM), reason: None, message: None, ..exit },
            false => exit,
        }
    }

    /// The run has ended, `ran` after its actor began with it. `over`: the pod is to stop, and nothing is started again. `name` is what the
    /// status then calls the container.
    pub(crate) fn ended(
        &mut self,
        how: Termination,
        over: bool,
        ran: Duration,
        times: CrashLoopTimes,
        name: &str,
    ) -> After {
        self.view.restart_count = self.attempt;
        self.view.container_id.clone_from(&how.container_id);
        self.over(how.exit_code);
        let follows = if over { Follows::Nothing } else { self.restarts.after(how.exit_code) };
        let again = (follows != Follows::Nothing).then(|| self.crash.ended(times, ran));
        let pause = again.filter(|pause| !pause.is_zero());
        self.view.enter(RunState::Terminated(how));
        let back_off = pause.map(|pause| RunState::Waiting {
            reason: "CrashLoopBackOff".to_owned(),
            message: Some(format!("back-off {} restarting failed {name}", go_duration(pause))),
        });
        let mut after = After { follows, pause, told_for: None };
        match (follows, self.unstarted.take(), back_off) {
            (Follows::Restart, Some(Unstarted { reason, message }), back_off) => {
                self.view.enter(RunState::Waiting { reason: reason.to_owned(), message: Some(message) });
                self.back_off = back_off;
                after.told_for = pause.map(told_for);
            }
            (Follows::Restart, None, Some(back_off)) => self.view.enter(back_off),
            (Follows::RestartAll, ..) => self.calls_all = again,
            _ => {}
        }
        after
    }

    /// Nothing is left of the run.
    fn over(&mut self, exit_code: i32) {
        self.stage = Stage::Idle;
        self.attempt += 1;
        self.view.started = false;
        self.view.ready = self.part == Part::Init && exit_code == 0;
        self.view.again = self.held || self.restarts.after(exit_code) != Follows::Nothing;
    }

    /// Whether its end is to have all containers of the pod begin anew, and after which pause.
    pub(crate) fn calls_all(&self) -> Option<Duration> {
        self.calls_all
    }

    /// Whether it has ended for good, and nothing that others need ended with it.
    pub(crate) fn has_done_its_work(&self) -> bool {
        self.part == Part::Main && self.view.terminated().is_some() && !self.view.again
    }

    /// Whether it waits until all containers of the pod begin anew.
    pub(crate) fn is_held(&self) -> bool {
        self.held
    }

    /// All containers of the pod are to begin anew. What runs has to end first, and nothing is started until [`begin_anew`](Self::begin_anew).
    pub(crate) fn hold(&mut self) {
        self.held = true;
        self.view.ready = false;
        self.view.again = self.part != Part::Ephemeral;
    }

    /// It waits for its turn as at the pod's beginning, whatever it did before. An ephemeral container had its one run.
    pub(crate) fn begin_anew(&mut self, first_reason: &str) {
        self.held = false;
        self.calls_all = None;
        if self.part != Part::Ephemeral {
            (self.view.started, self.view.ready) = (false, false);
            self.view.enter(RunState::waiting(first_reason));
        }
    }

    /// Its limits were changed while it runs.
    pub(crate) fn holds(&mut self, resources: ResourceRequirements) {
        self.view.resources = Some(resources);
    }
}

#[cfg(test)]
mod tests;
