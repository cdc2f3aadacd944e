//! The Container actor. Each incarnation handles one run of a container, and exits when the run ends.
//!
//! ```text
//! begin ─> runtime.start ─> postStart ─> running ──exit──> Exit::Normal (0) or Exit::Error: the supervisor decides
//!   │            │                        │  ▲
//!   │     cannot be created: retry        │  probes: startup, then readiness and liveness
//!   └ adopt: a run that outlived its actor or its agent
//! ```
//! State that must outlive an incarnation is in the [`Slot`], which the Pod actor reads. The [`Run`] state machine
//! tracks the container, and the actor carries out its decisions. If an incarnation ends for any reason other than the
//! container's exit (a panic, agent shutdown), the container keeps running and the next incarnation adopts it. When the
//! pod must stop, the actor stops the container but stays alive, so that the supervisor does not restart it.
mod bar;
mod completion;
mod freeze;
mod once;
mod pause;
mod ports;
mod probes;
mod restarts;
mod run;
mod slot;
mod spec;
mod stop;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use phalanx_actors::{Actor, Backoff, Ctx, Exit, Handler, Message, Ref, Reply, Step};
use phalanx_pods::probes::POST_START_FAILED;
use tokio::time::Instant;

pub use self::bar::Bar;
pub(crate) use self::completion::record_stop;
pub use self::freeze::{Freeze, FreezeError};
pub(crate) use self::pause::Pauses;
pub use self::pause::{Pause, PauseError};
use self::probes::Probes;
pub(crate) use self::restarts::{Follows, Restarts};
use self::run::{Ending, Next, shown_for};
pub(crate) use self::run::{Part, Run};
pub(crate) use self::slot::{Slot, image_of};
pub(crate) use self::stop::{AFTER_SIGNAL_MIN, Replace, Time};
use super::control_plane::EventType;
use super::pod::{BacksOff, PodActor, Wake};
use super::pod_setup::CREATING;
use super::prober::ProbeAction;
use super::status::Termination;
use phalanx_api::kinds::NODE_STOPPED;
use phalanx_api::volume_data::STOPPED_FOR_BACKUP;
use phalanx_pods::failover::Fencing;
use phalanx_runtime::{Container, ExitStatus, Runtime, RuntimeError, SIGKILL_EXIT_CODE, START_ERROR_EXIT_CODE};
use phalanx_sys::errors::in_one_line;

/// The retry backoff for a container whose configuration is incomplete (a missing ConfigMap, for example), or that
/// cannot be adopted.
const CONFIG_RETRY: Backoff = Backoff::doubling(Duration::from_millis(500), Duration::from_secs(10));
/// The retry backoff for image pulls (the kubelet's `imageBackOff`).
const PULL_RETRY: Backoff = Backoff::doubling(Duration::from_secs(10), Duration::from_secs(300));
/// How often to check during that backoff whether the image has appeared locally.
const IMAGE_POLL: Duration = Duration::from_secs(5);
/// How often to check whether it has been loaded, which costs much less.
const LOAD_POLL: Duration = Duration::from_millis(500);
/// Kubernetes' termination reason for a container whose program could not be executed.
const START_ERROR: &str = "StartError";
/// The timeout of a hook, which is effectively none, as in Kubernetes: one that drains may use a grace period of days.
pub(crate) const HOOK_MAX: Duration = Duration::from_secs(365 * 24 * 3600);

/// The state of a run that no actor was watching.
enum Found {
    Running(Arc<dyn Container>),
    Ended(Timestamp, ExitStatus),
    /// The container ran, but its outcome is unknown.
    Lost,
    /// Nothing was started.
    Never,
}

/// Determines the state of the run stored in `dir`. `ran` is set if the run is known to have started.
///
/// Treating a running container as lost would start it twice, so runtime errors are retried until `gives_up`.
async fn find(runtime: &dyn Runtime, dir: &Path, ran: bool, gives_up: impl Fn() -> bool) -> Found {
    let mut tries = 0;
    loop {
        let error = match runtime.adopt(dir).await {
            Ok(Some(container)) => {
                return match tokio::time::timeout(Duration::ZERO, container.wait()).await {
                    Ok(exit) => Found::Ended(container.started_at(), exit),
                    Err(_) => Found::Running(container),
                };
            }
            Ok(None) if ran => return Found::Lost,
            Ok(None) => return Found::Never,
            Err(error) => error,
        };
        let is_lost = is_damaged(&error) || gives_up();
        if is_lost || tries == 0 {
            tracing::warn!(error = %in_one_line(&error), dir = %dir.display(), is_lost, "cannot adopt a container");
        }
        if is_lost {
            return Found::Lost;
        }
        tokio::time::sleep(CONFIG_RETRY.delay(tries, 0.0)).await;
        tries += 1;
    }
}

/// Whether a container's state file is corrupt. That means the machine lost power, so the container is no longer
/// running.
fn is_damaged(error: &RuntimeError) -> bool {
    let RuntimeError::Io { source, .. } = error else { return false };
    source.get_ref().is_some_and(|why| why.is::<serde_json::Error>())
}

/// Links the log of a new run, and removes the run before the last: Kubernetes keeps one dead run. Blocks.
fn update_files(slot: &Slot, attempt: u32) {
    crate::log_links::add(&slot.agent.layout, &slot.log_path(attempt));
    let Some(old) = attempt.checked_sub(2) else { return };

    let _ = std::fs::remove_dir_all(slot.dir(old));
    let log = slot.log_path(old);
    crate::log_links::remove(&slot.agent.layout, &log);
    for (_, rotated) in phalanx_runtime::container_log::rotated(&log) {
        let _ = std::fs::remove_file(rotated);
    }
    let _ = std::fs::remove_file(log);
}

/// Runs a container once.
pub struct ContainerActor {
    slot: Arc<Slot>,
    pod: Ref<PodActor>,
    born: Instant,
    /// Set from the postStart hook until the container is asked to stop.
    probes: Option<Probes>,
    /// The pod's trace step that lasts until the run is ready, if the pod is traced.
    awaited: Option<Step>,
    /// Whether the last failure to create the container was an image pull, and the number of failures since it last
    /// ran.
    waited: Option<(bool, u32)>,
    /// Whether the container is being stopped for a [`Pause`]. This incarnation then also handles its next run.
    is_paused: bool,
}

impl ContainerActor {
    pub(crate) fn new(slot: Arc<Slot>, pod: Ref<PodActor>) -> Self {
        Self { slot, pod, born: Instant::now(), probes: None, awaited: None, waited: None, is_paused: false }
    }

    /// Applies a change to the container's [`Run`] and wakes the Pod actor.
    fn update<T>(&self, change: impl FnOnce(&mut Run<Arc<dyn Container>>) -> T) -> T {
        let follows = change(&mut self.slot.run.lock());
        // A full mailbox holds a Wake already.
        let _ = self.pod.tell(Wake);
        follows
    }

    /// Whether the container must not be started now.
    fn must_stop(&self) -> bool {
        self.slot.must_stop()
    }

    fn is_running(&self, container: &Arc<dyn Container>) -> bool {
        self.slot.run.lock().running().is_some_and(|current| Arc::ptr_eq(current, container))
    }

    fn begin(&mut self, ctx: &mut Ctx<Self>) {
        if self.must_stop() || self.slot.awaits_sidecar() {
            return self.stay_idle(ctx);
        }
        let manifest = self.slot.manifest();
        let resources = manifest.resources.clone().unwrap_or_default();
        *self.slot.run.lock().shared_mut() = self.slot.allocated_to_pod();
        let attempt = self.slot.run.lock().begin(resources, manifest.image.clone());
        let slot = self.slot.clone();
        ctx.pipe(
            async move {
                let step = Step::of_uuid(slot.uid(), "start container", slot.name());
                let outcome = async {
                    let stopped = || Err(RuntimeError::Config("the pod is being stopped".to_owned()));
                    if !slot.may_start().await {
                        return stopped();
                    }
                    // First, because a new sandbox would run the init containers again.
                    if slot.ran_before_reboot(attempt).await {
                        return Ok(None);
                    }
                    let spec = slot.container_spec(attempt, manifest).await?;
                    if !slot.must_stop() {
                        slot.record_start(attempt).await;
                    }
                    // Only the stop of a running container ends a pause, and the pod may have none left.
                    let mut stop = slot.stop.clone();
                    let _hold = tokio::select! {
                        biased;
                        hold = slot.agent.thawed(slot.uid()) => hold,
                        Ok(_) = stop.wait_for(Option::is_some) => return stopped(),
                    };
                    // That may have taken a long time, and may have changed the pod's address.
                    if !slot.may_start().await {
                        return stopped();
                    }
                    let _start = slot.announce_start()?;
                    // If the pod must stop at once, do not wait for the start: removing the sandbox also kills whatever
                    // is starting in it.
                    let asked = Instant::now();
                    tokio::select! {
                        started = slot.runtime.start(spec) => {
                            slot.agent.counts.start_container.ended(asked.elapsed(), started.is_ok());
                            started.map(Some)
                        }
                        _ = stop.wait_for(Option::is_some), if slot.base.is_some() && slot.fencing() != Fencing::Off => stopped(),
                    }
                }
                .await;
                if let (Some(step), Err(error)) = (&step, &outcome) {
                    step.fail(error);
                }
                drop(step);
                if let Ok(Some(container)) = &outcome
                    && let Some(user) = container.user().await
                {
                    slot.run.lock().runs_as(user);
                }
                if outcome.is_ok() {
                    let _ = phalanx_sys::spawn_blocking(move || update_files(&slot, attempt)).await;
                }
                outcome
            },
            move |actor, outcome, ctx| match outcome.transpose() {
                Some(outcome) => actor.begun(outcome, ctx),
                None => actor.lost(ctx),
            },
        );
    }

    fn begun(&mut self, outcome: Result<Arc<dyn Container>, RuntimeError>, ctx: &mut Ctx<Self>) {
        let is_first = !matches!(self.slot.part, Part::Ephemeral) && self.slot.run.lock().attempt() == 0;
        if let Some(base) = self.slot.base.as_ref().filter(|_| is_first && outcome.is_err() && !self.must_stop()) {
            base.user_namespaced.failed(&self.slot.agent.counts);
        }

        match outcome {
            Ok(container) => {
                self.waited = None;
                self.slot.event(EventType::Normal, "Created", format!("Created container: {}", self.slot.name()));
                let was_stopped = self.slot.view().end().is_some_and(|how| how.reason == NODE_STOPPED);
                let again = if was_stopped { " again: its node is back" } else { "" };
                self.slot.event(EventType::Normal, "Started", format!("Started container {}{again}", self.slot.name()));
                let attempt = self.slot.run.lock().attempt();
                self.slot.agent.counts.started(self.slot.part, attempt);
                self.runs(container, false, ctx);
            }
            Err(error @ (RuntimeError::Start(_) | RuntimeError::Unsupported { .. })) => {
                let why = in_one_line(&error);
                self.slot.event(EventType::Warning, "Failed", format!("Error: {why}"));
                self.slot.agent.counts.failed(self.slot.part);
                self.ended(None, ExitStatus::exited(START_ERROR_EXIT_CODE).because(START_ERROR, why), ctx);
            }
            // A start that was canceled is not a failure.
            Err(_) if self.must_stop() => self.stay_idle(ctx),
            Err(error) => self.waits(Waits::of(&error), ctx),
        }
    }

    /// Schedules a retry for a container that cannot be created now.
    fn waits(&mut self, waits: Waits, ctx: &mut Ctx<Self>) {
        // Pulls have their own count: a long wait for a ConfigMap must not delay the first pull.
        let tries = match self.waited {
            Some((is_pull, tries)) if is_pull == waits.is_pull => tries,
            _ => 0,
        };
        self.waited = Some((waits.is_pull, tries + 1));
        let pause = waits.pause(tries);
        let Waits { reason, message, is_pull } = waits;
        let of_volume = self.slot.base.as_ref().and_then(|base| base.missing_volume_image(&self.slot.spec.name));
        let lacks_own_image = of_volume.is_none() && is_image_reason(reason);
        let image = of_volume.or_else(|| self.slot.run.lock().view().image.clone()).unwrap_or_default();
        // The Pod actor reports a new sandbox.
        let is_renewed = self.slot.base.as_ref().is_some_and(|base| base.is_renewed());
        if let Some(why) = failure(reason, &message).filter(|_| !is_renewed) {
            self.slot.event(EventType::Warning, "Failed", format!("Error: {why}"));
        }
        self.update(|run| run.waits(reason, message.clone()));
        if !is_pull {
            let slot = self.slot.clone();
            let ended = async move {
                tokio::select! {
                    _ = back_off(slot.clone(), pause, lacks_own_image) => {}
                    () = slot.volume_changed.notified() => {}
                }
            };
            ctx.pipe(ended, |actor, (), ctx| actor.begin(ctx));
            return;
        }
        let shown_for = shown_for(pause);
        ctx.pipe(back_off(self.slot.clone(), shown_for, lacks_own_image), move |actor, has_appeared, ctx| {
            if has_appeared {
                return actor.begin(ctx);
            }
            if !actor.must_stop() {
                let backs_off = format!("Back-off pulling image {image:?}");
                actor.slot.event(EventType::Normal, "BackOff", backs_off.clone());
                actor.slot.event(EventType::Warning, "Failed", "Error: ImagePullBackOff".to_owned());
                actor.update(|run| run.waits("ImagePullBackOff", format!("{backs_off}: {reason}: {message}")));
            }
            let rest = back_off(actor.slot.clone(), pause.saturating_sub(shown_for), lacks_own_image);
            ctx.pipe(rest, |actor, _, ctx| actor.begin(ctx));
        });
    }

    /// Determines the state of an existing run. `ran` is set if it is known to have started.
    fn adopt(&mut self, attempt: u32, ran: bool, ctx: &mut Ctx<Self>) {
        let born = self.born;
        let slot = self.slot.clone();
        ctx.pipe(
            async move {
                // Removing the sandbox kills the container even if it was never found.
                let is_late = || slot.stop.borrow().is_some_and(|until| until <= Instant::now());
                let gives_up = || slot.base.is_some() && is_late();
                match find(&*slot.runtime, &slot.dir(attempt), ran, gives_up).await {
                    Found::Ended(started_at, exit) => Found::Ended(started_at, slot.unless_stopped(exit, born).await),
                    found => found,
                }
            },
            move |actor, found, ctx| match found {
                Found::Running(container) => {
                    actor.slot.thaw(&container);
                    actor.runs(container, true, ctx);
                }
                Found::Ended(started_at, exit) => actor.ended(Some(started_at), exit, ctx),
                Found::Never => actor.begin(ctx),
                Found::Lost => actor.lost(ctx),
            },
        );
    }

    fn lost(&mut self, ctx: &mut Ctx<Self>) {
        let exit = ExitStatus::exited(SIGKILL_EXIT_CODE)
            .because("ContainerStatusUnknown", "The container could not be located when the agent started");
        self.ended(None, exit, ctx);
    }

    fn runs(&mut self, container: Arc<dyn Container>, adopted: bool, ctx: &mut Ctx<Self>) {
        self.slot.agent.running_containers.opened(self.slot.uid(), self.slot.name(), &container);
        let image = self.slot.base.as_ref().and_then(|base| base.image_id(self.slot.name()));
        self.update(|run| run.started(container.clone(), self.slot.container_id(run.attempt()), image));
        let waited = container.clone();
        let started_at = container.started_at();
        let slot = self.slot.clone();
        let born = self.born;
        ctx.pipe(async move { slot.unless_stopped(waited.wait().await, born).await }, move |actor, exit, ctx| {
            actor.ended(Some(started_at), exit, ctx);
        });
        let is_held = self.slot.run.lock().is_held();
        if is_held {
            self.end_within(Duration::ZERO, Ending::Stopped, ctx);
        } else if self.slot.is_only_paused() {
            self.pause(ctx);
        } else if self.must_stop() {
            self.stop_now(ctx);
        }
        let hook = self.slot.spec.lifecycle.as_ref().and_then(|lifecycle| lifecycle.post_start.as_ref());
        let Some(hook) = hook.filter(|_| !adopted && !is_held) else { return self.up(container, ctx) };
        let action = ProbeAction::of_hook(hook, &self.slot.spec, self.slot.pod_ip());
        let (of, pods, hook) = (container.clone(), self.slot.agent.config.pod_reach.clone(), action.as_hook());
        let slot = self.slot.clone();
        let run = async move {
            let _hold = slot.agent.thawed(slot.uid()).await;
            action.run(&of, HOOK_MAX, &pods).await
        };
        ctx.pipe(run, move |actor, result, ctx| match result {
            // The hook has outlasted its run, and must neither probe nor stop the next one.
            _ if !actor.is_running(&container) => {}
            Ok(()) => actor.up(container, ctx),
            Err(error) => {
                // As with preStop hooks, omit the output: more people can read events than statuses.
                actor.slot.event(EventType::Warning, "FailedPostStartHook", "PostStartHook failed".to_owned());
                let (name, pod) = (actor.slot.name(), actor.slot.of_pod());
                let why = format!("{hook} for Container {name:?} in Pod {pod:?} failed - error: {error}");
                actor.slot.run.lock().fails_to_start("PostStartHookError", why);
                actor.slot.event(EventType::Normal, "Killing", POST_START_FAILED.to_owned());
                actor.end_within(actor.slot.grace(), Ending::Stopped, ctx);
            }
        });
    }

    fn ended(&mut self, started_at: Option<Timestamp>, exit: ExitStatus, ctx: &mut Ctx<Self>) {
        self.probes = None;
        if let Some(step) = self.awaited.take() {
            step.fail(&"the container exited first");
        }
        let slot = &self.slot;
        let exit = slot.explain(exit);
        let (attempt, reported, exit) = {
            let mut run = slot.run.lock();
            if exit.reason.as_deref() == Some(START_ERROR) {
                run.fails_to_start("RunContainerError", exit.message.clone().unwrap_or_default());
            }
            let reported = run.reported_end();
            let exit = match &reported {
                Some(how) => ExitStatus { code: how.exit_code, signal: how.signal, ..exit },
                None => run.counted(exit),
            };
            (run.attempt(), reported, exit)
        };
        let how = match reported {
            Some(how) => Termination { memory_peak_bytes: exit.memory_peak_bytes, ..how },
            None if self.is_paused && exit.reason.is_none() && !slot.must_stay_stopped() => {
                Termination { reason: STOPPED_FOR_BACKUP.to_owned(), ..slot.termination(attempt, started_at, &exit) }
            }
            None => slot.termination(attempt, started_at, &exit),
        };
        if let Some(base) = slot.base.as_ref().filter(|_| !self.is_paused) {
            // It is left from a pause that did not begin. Any other restart is subject to the image policy.
            base.take_reserved_image(&slot.spec);
        }
        let (over, ran, times) =
            (self.is_paused || slot.must_stay_stopped(), self.born.elapsed(), slot.agent.config.crash_loop);
        let (name, pod) = (slot.name(), slot.of_pod());
        let after = self.update(|run| run.ended(how, over, ran, times, &format!("container={name} pod={pod}")));
        if after.pause.is_some() {
            let message = format!("Back-off restarting failed container {name} in pod {pod}");
            slot.event(EventType::Warning, "BackOff", message);
        }
        if let Some(after) = after.shown_for {
            let container = name.to_owned();
            let _ = self.pod.tell(BacksOff { container, attempt: attempt + 1, after });
        }
        if !over {
            ctx.stop(slot.restarts.exit(&exit, after.follows));
        } else if self.is_paused {
            self.resume_later(ctx);
        }
    }
}

/// Kills the container without its hook or grace period, because all containers of the pod are restarting.
pub(crate) struct KillForRestart;
impl Message for KillForRestart {
    type Reply = ();
}

impl Handler<KillForRestart> for ContainerActor {
    fn handle(&mut self, _: KillForRestart, ctx: &mut Ctx<Self>) -> Reply<()> {
        self.end_within(Duration::ZERO, Ending::Stopped, ctx);
        ().into()
    }
}

impl Actor for ContainerActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        self.born = Instant::now();
        let mut stop = self.slot.stop.clone();
        ctx.pipe(async move { stop.wait_for(Option::is_some).await.is_ok() }, |actor, must_stop, ctx| {
            if must_stop {
                actor.stop_now(ctx);
            }
        });
        self.watch_pauses(ctx);
        let next = self.slot.run.lock().next();
        match next {
            Next::Begin => self.begin(ctx),
            Next::Adopt { attempt, ran } => self.adopt(attempt, ran, ctx),
            Next::Watch(container) => self.runs(container, true, ctx),
        }
        Ok(())
    }
}

/// The reason why a container could not be created, and its retry policy.
#[derive(Debug, PartialEq, Eq)]
struct Waits {
    reason: &'static str,
    message: String,
    /// Whether a registry request failed. Such retries use the pull backoff.
    is_pull: bool,
}

impl Waits {
    /// The reasons are the kubelet's (`kuberuntime`, `images`).
    fn of(error: &RuntimeError) -> Self {
        let (reason, message) = match error {
            RuntimeError::Waiting { reason, message } => (*reason, message.clone()),
            RuntimeError::Config(why) => ("CreateContainerConfigError", why.clone()),
            other => ("CreateContainerError", in_one_line(other)),
        };
        // A signature check also contacts the registry, which counts it as a pull.
        Self { reason, message, is_pull: ["ErrImagePull", "SignatureValidationFailed"].contains(&reason) }
    }

    /// The delay before the next attempt, after `tries` earlier ones.
    fn pause(&self, tries: u32) -> Duration {
        if self.is_pull { PULL_RETRY } else { CONFIG_RETRY }.delay(tries, 0.0)
    }
}

/// Waits until the backoff ends or the container's missing image appears locally, which the kubelet also checks on each
/// sync. Returns whether it has appeared.
async fn back_off(slot: Arc<Slot>, pause: Duration, lacks_own_image: bool) -> bool {
    let Some(base) = slot.base.as_ref().filter(|_| lacks_own_image) else {
        tokio::time::sleep(pause).await;
        return false;
    };

    let until = Instant::now() + pause;
    let mut checked_at = Instant::now();
    let mut checked = None;
    while Instant::now() < until {
        tokio::time::sleep_until(until.min(Instant::now() + LOAD_POLL)).await;

        let manifest = slot.manifest();
        let digest = base.known_digest(&manifest, &*slot.runtime).await;
        if digest != checked || checked_at.elapsed() >= IMAGE_POLL {
            if base.has_image(&manifest, &*slot.runtime).await {
                return true;
            }
            checked = digest;
            checked_at = Instant::now();
        }
    }
    false
}

/// The message of the `Failed` event for a waiting container. Returns `None` if the pod lacks a sandbox, volume or
/// device, which have their own events.
fn failure<'a>(reason: &'a str, message: &'a str) -> Option<&'a str> {
    match reason {
        CREATING => None,
        // The image code has already reported the details.
        reason if is_image_reason(reason) => Some(reason),
        _ => Some(message),
    }
}

/// Whether `reason` means that the container waits for its image or for a volume's image.
fn is_image_reason(reason: &str) -> bool {
    ["ErrImagePull", "ErrImageNeverPull", "InvalidImageName", "SignatureValidationFailed"].contains(&reason)
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::*;
    use phalanx_runtime::process::ProcessRuntime;

    #[tokio::test]
    async fn container_is_lost_when_it_cannot_run_and_its_outcome_is_unknown() {
        let place = tempfile::tempdir().unwrap();
        let (runtime, spec) = (ProcessRuntime::with_binary("/bin/phalanx".into()), place.path().join("spec.json"));
        let found = async |gives_up: bool| find(&runtime, place.path(), false, || gives_up).await;
        assert!(matches!(found(false).await, Found::Never));
        // A power failure leaves the file empty.
        std::fs::write(&spec, "").unwrap();
        assert!(matches!(found(false).await, Found::Lost));
        std::fs::remove_file(&spec).unwrap();
        std::fs::create_dir(&spec).unwrap();
        assert!(matches!(found(true).await, Found::Lost), "its sandbox goes");
        let passing = RuntimeError::io("cannot read", &spec)(io::ErrorKind::UnexpectedEof.into());
        assert!(!is_damaged(&passing), "its shim has hung up");
    }

    #[test]
    fn waiting_reasons_match_kubelet() {
        let image = |reason| RuntimeError::Waiting { reason, message: "m".into() };
        for (error, reason, pauses) in [
            (RuntimeError::Config("m".into()), "CreateContainerConfigError", [500, 1_000]),
            (RuntimeError::not_created("m"), "CreateContainerError", [500, 1_000]),
            (image("ErrImagePull"), "ErrImagePull", [10_000, 20_000]),
            (image("SignatureValidationFailed"), "SignatureValidationFailed", [10_000, 20_000]),
            (image("ErrImageNeverPull"), "ErrImageNeverPull", [500, 1_000]),
            (image("InvalidImageName"), "InvalidImageName", [500, 1_000]),
        ] {
            let waits = Waits::of(&error);
            assert_eq!((waits.reason, &*waits.message), (reason, "m"));
            assert_eq!([0, 1].map(|tries| waits.pause(tries).as_millis()), pauses, "{reason}");
        }
        assert_eq!(Waits::of(&RuntimeError::NotRunning).reason, "CreateContainerError");
    }

    #[test]
    fn missing_dependency_is_reported_once() {
        assert_eq!(failure("ContainerCreating", "MountVolume.SetUp failed"), None);
        assert_eq!(failure("CreateContainerConfigError", "secret \"s\" not found"), Some("secret \"s\" not found"));
        assert_eq!(failure("ErrImagePull", "not found"), Some("ErrImagePull"));
    }
}
