//! The state machine of one container: its current run, that run's stage, and the status to report.
//!
//! ```text
//!        take_up        begin           started            ended
//!  Idle ────────▶ Due ────────▶ Begun ──────────▶ Running ────────▶ Idle, and the next run has the next number
//!    ▲             │             │ ▲
//!    ├── let_go ───┤             │ └ also a run that an earlier agent left, or an incarnation of the actor that failed
//!    └─────────────┴─────────────┘ waits: it cannot be created yet; stays_idle: its pod must stop
//! ```
//! Pure: it takes events and times, and returns decisions. It must never read a clock or act on a container. Only the
//! Container actor (during a run) and the Pod actor (before a run) change it.
use std::time::Duration;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, ContainerUser, LinuxContainerUser, ResourceRequirements};

use super::restarts::{Follows, Restarts};
use crate::container_id;
use crate::crash_loop::{CrashLoop, CrashLoopTimes, go_duration};
use crate::status::{ContainerView, RunState, Termination};
use phalanx_runtime::signal::SIGTERM;
use phalanx_runtime::{ExitStatus, ProcessUser, SIGKILL_EXIT_CODE};

/// The role of a container in its pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Part {
    /// Must succeed before the pod continues, so it is never ready while it runs.
    Init,
    /// An init container with `restartPolicy: Always`.
    Sidecar,
    Main,
    /// A debugging container added to a running pod. It runs once, regardless of the pod's policy.
    Ephemeral,
}

impl Part {
    pub(crate) fn of_init(container: &Container) -> Self {
        if container.restart_policy.as_deref() == Some("Always") { Self::Sidecar } else { Self::Init }
    }

    /// The list in the pod spec that contains the container.
    pub(crate) fn list(self) -> &'static str {
        match self {
            Self::Init | Self::Sidecar => "initContainers",
            Self::Main => "containers",
            Self::Ephemeral => "ephemeralContainers",
        }
    }
}

/// The runs of one container. `C` is the handle of a running container.
pub(crate) struct Run<C> {
    part: Part,
    restarts: Restarts,
    /// The number of the current run, or of the next one if none is in progress.
    attempt: u32,
    stage: Stage<C>,
    view: ContainerView,
    /// The pod-level resources whose limits the current run has. Unknown for an adopted run.
    shared: Option<ResourceRequirements>,
    crash: CrashLoop,
    /// Why the current run failed to start, if it did.
    unstarted: Option<Unstarted>,
    /// The back-off state to report once the start failure has been shown for long enough.
    back_off: Option<RunState>,
    /// Set if the exit requires all containers of the pod to restart, after this delay.
    restart_all_delay: Option<Duration>,
    /// Whether the container is held until all containers of the pod restart.
    held: bool,
    /// Whether the probes allow the container to be ready.
    passes_probes: bool,
    /// Whether the container's own report allows that. Only tasks make such reports.
    reports_ready: bool,
}

/// What follows the end of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct After {
    pub follows: Follows,
    /// The delay before the restart, if any.
    pub pause: Option<Duration>,
    /// How long the status shows the start failure before it [`backs_off`](Run::backs_off).
    pub shown_for: Option<Duration>,
}

/// The status reason and message of a run that was created but failed to start.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Unstarted {
    reason: &'static str,
    message: String,
}

/// How long the status shows a start failure before it shows a back-off of `pause`. The kubelet switches at its next
/// sync, after ten seconds.
pub(crate) fn shown_for(pause: Duration) -> Duration {
    const LONGEST: Duration = Duration::from_secs(10);
    (pause / 2).min(LONGEST)
}

enum Stage<C> {
    /// Nothing runs.
    Idle,
    /// Nothing runs, and an actor is about to start a run.
    Due,
    /// The run has begun: it is starting, or its state is not known yet.
    Begun,
    Running {
        container: C,
        ending: Option<Ending>,
    },
}

/// Why a running container was asked to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// Its restart policy decides whether it starts again.
    Stopped,
    /// It restarts regardless of its policy.
    Replaced,
    /// Its pod is being deleted. It stays ready while its probe succeeds, because it may be a Service's last endpoint
    /// (KEP-1669).
    Deleted,
}

/// The first action of an incarnation of the actor.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Next<C> {
    /// Begin a run.
    Begin,
    /// Determine the state of this run. `ran` is set if it is known to have started.
    Adopt { attempt: u32, ran: bool },
    /// Watch the running container: the previous incarnation failed, but the container did not.
    Watch(C),
}

impl<C: Clone> Run<C> {
    /// Restores the state that an earlier agent left, from the last status and the last run on disk.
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
            shared: None,
            crash: CrashLoop::default(),
            unstarted: None,
            back_off: None,
            restart_all_delay: None,
            held: false,
            passes_probes: false,
            reports_ready: true,
        };
        if run.view.is_restarting() && on_disk.is_none_or(|last| last == run.view.restart_count) {
            // A restart of all containers was under way, and this one has not restarted yet.
            run.attempt += 1;
        } else if on_disk.is_some() {
            // The runtime will report the run's state.
            run.stage = Stage::Begun;
            if run.view.restart_count != attempt {
                // The status predates this run, which started with the most recently allocated resources.
                run.view.resources = None;
                (run.view.started, run.view.ready) = (false, false);
            }
        } else if run.view.container_id.is_some() {
            // The run left no state, so it ended with its agent (a task, for example).
            let known = run.view.end().map(|how| how.exit_code);
            if known.is_none() {
                run.view.enter(RunState::Terminated(Termination {
                    exit_code: SIGKILL_EXIT_CODE,
                    signal: None,
                    reason: "ContainerStatusUnknown".to_owned(),
                    message: Some("The container was terminated when its node agent exited".to_owned()),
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

    /// The number of the current run, or of the next one if none is in progress.
    pub(crate) fn attempt(&self) -> u32 {
        self.attempt
    }

    pub(crate) fn view(&self) -> &ContainerView {
        &self.view
    }

    /// The running container, if any.
    pub(crate) fn running(&self) -> Option<&C> {
        match &self.stage {
            Stage::Running { container, .. } => Some(container),
            _ => None,
        }
    }

    /// Whether the container is neither running nor about to start.
    pub(crate) fn is_idle(&self) -> bool {
        matches!(self.stage, Stage::Idle)
    }

    /// Whether the container is or may be running.
    pub(crate) fn is_open(&self) -> bool {
        matches!(self.stage, Stage::Begun | Stage::Running { .. })
    }

    /// Whether the container is ready only according to an earlier agent. It may have ended since, as in a reboot.
    pub(crate) fn is_presumed_ready(&self) -> bool {
        matches!(self.stage, Stage::Begun) && self.view.ready && self.part != Part::Init
    }

    /// Whether the container needs an actor. One that has ended permanently does not.
    pub(crate) fn wants_actor(&self) -> bool {
        self.is_open()
            || self.view.terminated().is_none_or(|how| self.restarts.after(how.exit_code) == Follows::Restart)
    }

    /// Records that an actor is about to be started.
    pub(crate) fn take_up(&mut self) {
        if self.is_idle() {
            self.stage = Stage::Due;
        }
    }

    /// Records that the actor could not be started.
    pub(crate) fn let_go(&mut self) {
        if matches!(self.stage, Stage::Due) {
            self.stage = Stage::Idle;
        }
    }

    /// Returns the first action for a new incarnation of the actor.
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

    /// Begins a run with these resources and this image, and returns its number.
    pub(crate) fn begin(&mut self, resources: ResourceRequirements, image: Option<String>) -> u32 {
        self.stage = Stage::Begun;
        (self.unstarted, self.back_off) = (None, None);
        self.view.image = image;
        self.view.resources = Some(resources);
        (self.view.started, self.view.ready) = (false, false);
        self.attempt
    }

    /// Records that no run was begun because the pod must stop.
    pub(crate) fn stays_idle(&mut self) {
        self.stage = Stage::Idle;
    }

    /// Records that the container could not be created. The same run is retried unless the pod stops.
    pub(crate) fn waits(&mut self, reason: &str, message: String) {
        self.stage = Stage::Idle;
        self.view.enter(RunState::Waiting { reason: reason.to_owned(), message: Some(message) });
    }

    /// Records that the program could not be executed or the postStart hook failed. The status shows the reason after
    /// the run ends, if a restart follows (the kubelet's `reasonCache`).
    pub(crate) fn fails_to_start(&mut self, reason: &'static str, message: String) {
        self.unstarted = Some(Unstarted { reason, message });
    }

    /// Switches the status from the start failure to the back-off, if the next run is still `next`.
    pub(crate) fn backs_off(&mut self, next: u32) {
        if self.attempt == next
            && let Some(state) = self.back_off.take()
        {
            self.view.enter(state);
        }
    }

    /// Whether the container is waiting and its pod now specifies another image. `image` is `None` if the image cannot
    /// change, as for an ephemeral container.
    pub(crate) fn waits_for_other_image(&self, image: Option<&String>) -> bool {
        let waits = matches!(self.view.state, RunState::Waiting { .. }) && !self.view.awaits_its_turn();
        let is_other = self.view.image.as_ref().zip(image).is_some_and(|(had, wanted)| had != wanted);
        waits && self.running().is_none() && is_other
    }

    /// Clears the back-off, because the container now has another image.
    pub(crate) fn clear_back_off(&mut self) {
        self.crash = CrashLoop::default();
    }

    /// Records that the container was started or adopted. The status shows it as running once it is [`up`](Self::up).
    pub(crate) fn started(&mut self, container: C, id: String, image_id: Option<String>) {
        self.stage = Stage::Running { container, ending: None };
        self.view.restart_count = self.attempt;
        self.view.container_id = self.reported_id().or(Some(id));
        self.view.image_id = image_id.or(self.view.image_id.take());
    }

    /// The ID that the status already has for this run. It stays, even if an earlier version gave it another form.
    fn reported_id(&self) -> Option<String> {
        self.view.container_id.clone().filter(|id| container_id::attempt(id) == Some(self.attempt))
    }

    /// Records the user that the container runs as.
    pub(crate) fn runs_as(&mut self, user: ProcessUser) {
        let linux = LinuxContainerUser {
            uid: user.uid.into(),
            gid: user.gid.into(),
            supplemental_groups: Some(user.groups.into_iter().map(Into::into).collect()),
        };
        self.view.user = Some(ContainerUser { linux: Some(linux) });
    }

    /// Records that the postStart hook has finished, and returns whether to probe the container. An adopted run keeps
    /// its started and ready state until a probe changes it.
    pub(crate) fn up(&mut self, started_at: Timestamp, startup_probe: bool, readiness_probe: bool) -> bool {
        if self.running().is_none() {
            // The container exited during the hook, which a sleep hook does not notice.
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

    /// Records the result of the readiness probe.
    pub(crate) fn set_ready(&mut self, ready: bool) {
        self.passes_probes = ready;
        self.view.ready = ready && self.reports_ready && self.part != Part::Init && !self.is_ending();
    }

    /// Records the container's own report of its readiness.
    pub(crate) fn report_ready(&mut self, ready: bool) {
        self.reports_ready = ready;
        if self.view.started && !self.held {
            self.set_ready(self.passes_probes);
        }
    }

    pub(super) fn is_ending(&self) -> bool {
        matches!(self.stage, Stage::Running { ending: Some(Ending::Stopped | Ending::Replaced), .. })
    }

    /// Records that the container must stop. Returns the container to stop, or `None` if it is not running yet or is
    /// already stopping.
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

    /// The termination of this run as an earlier agent reported it. The runtime may no longer know it: containerd
    /// forgets a container together with its sandbox.
    pub(crate) fn reported_end(&self) -> Option<Termination> {
        self.view.end().filter(|_| self.view.restart_count == self.attempt).cloned()
    }

    /// The exit as the restart policy sees it. A run that was stopped in order to restart never counts as a success.
    pub(crate) fn counted(&self, exit: ExitStatus) -> ExitStatus {
        let replaced = matches!(self.stage, Stage::Running { ending: Some(Ending::Replaced), .. });
        match replaced && self.restarts.after(exit.code) == Follows::Nothing {
            true => ExitStatus { code: 128 + SIGTERM, signal: Some(SIGTERM), reason: None, message: None, ..exit },
            false => exit,
        }
    }

    /// Records that the run ended, `ran` after its actor took it over. `over` is set if the pod must stop, so no
    /// restart follows. `name` identifies the container in the status message.
    pub(crate) fn ended(
        &mut self,
        how: Termination,
        over: bool,
        ran: Duration,
        times: CrashLoopTimes,
        name: &str,
    ) -> After {
        self.view.restart_count = self.attempt;
        let how = Termination { container_id: self.reported_id().or(how.container_id), ..how };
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
        let mut after = After { follows, pause, shown_for: None };
        match (follows, self.unstarted.take(), back_off) {
            (Follows::Restart, Some(Unstarted { reason, message }), back_off) => {
                self.view.enter(RunState::Waiting { reason: reason.to_owned(), message: Some(message) });
                self.back_off = back_off;
                after.shown_for = pause.map(shown_for);
            }
            (Follows::Restart, None, Some(back_off)) => self.view.enter(back_off),
            (Follows::RestartAll, ..) => self.restart_all_delay = again,
            _ => {}
        }
        after
    }

    /// Clears the state of the finished run.
    fn over(&mut self, exit_code: i32) {
        self.stage = Stage::Idle;
        self.attempt += 1;
        self.view.started = false;
        self.view.ready = self.part == Part::Init && exit_code == 0;
        self.view.again = self.held || self.restarts.after(exit_code) != Follows::Nothing;
    }

    /// The delay after which all containers of the pod restart, if this container's exit requires that.
    pub(crate) fn restart_all_delay(&self) -> Option<Duration> {
        self.restart_all_delay
    }

    /// Whether the container has ended permanently, without taking along anything that other containers need.
    pub(crate) fn has_ended_permanently(&self) -> bool {
        self.part == Part::Main && self.view.terminated().is_some() && !self.view.again
    }

    /// Whether the container is held until all containers of the pod restart.
    pub(crate) fn is_held(&self) -> bool {
        self.held
    }

    /// Holds the container for a restart of all containers. It must exit first, and does not start until
    /// [`reset`](Self::reset).
    pub(crate) fn hold(&mut self) {
        self.held = true;
        self.view.ready = false;
        self.view.again = self.part != Part::Ephemeral;
    }

    /// Returns the container to its initial waiting state. An ephemeral container does not run again.
    pub(crate) fn reset(&mut self, first_reason: &str) {
        self.held = false;
        self.restart_all_delay = None;
        if self.part != Part::Ephemeral {
            (self.view.started, self.view.ready) = (false, false);
            self.view.enter(RunState::waiting(first_reason));
        }
    }

    /// The pod-level resources whose limits the current run has.
    pub(crate) fn shared_mut(&mut self) -> &mut Option<ResourceRequirements> {
        &mut self.shared
    }

    /// Records the resources after an in-place resize.
    pub(crate) fn holds(&mut self, resources: ResourceRequirements) {
        self.view.resources = Some(resources);
    }
}

#[cfg(test)]
mod tests;
