//! `apply --progress`: observes the applied objects until [`verdict`] has decided, then prints their URLs or what `why`
//! finds. Whether a release is rolled back is the release controller's decision, which this module awaits.
//!
//! It never connects to a pod: a proxy would accept for a dead program, and this machine may have no
//! route to the nodes. Instead, the nodes report which ports listen.

use std::time::{Duration, Instant};

use jiff::Timestamp;
use phalanx_api::meta;
use phalanx_api::release::State;
use phalanx_api::reports::{PORTS_PATH, PodPorts, Socket};
use phalanx_cli_base::CliError;
use phalanx_cli_base::client::ApiClient;
use phalanx_cli_base::error::{println, remark};
use phalanx_cli_base::progress::Progress;
use phalanx_cli_base::text::{harmless, list_at, query, str_at};
use phalanx_pods::completion::COMPLETED_TASKS;
use phalanx_pods::exits::{Cause, Exit};
use phalanx_why::{Reachability, Round, named};
use serde_json::Value;

use super::attempt::Attempt;
use super::scope::Scope;
use super::verdict::{self, Judge, Moment, Observation, Verdict, is_workload};
use super::{earlier, urls};
use crate::compose::Projects;
use crate::rollout::pods::{Pods, containers, typed};
use crate::rollout::rolled_back;
use crate::rollout::status::condition;

const TIMEOUT_DEFAULT: Duration = Duration::from_secs(300);
/// The pause between observations grows from the first to the second, because a pod that crashes at once may be rolled
/// back and deleted, with its log, within a second.
const PAUSE_MIN: Duration = Duration::from_millis(25);
const PAUSE_MAX: Duration = Duration::from_millis(500);
/// How long a load balancer gets for its address, before its node ports are printed instead.
const ADDRESS_WAIT: Duration = Duration::from_secs(5);
/// How much of a crashed container's log is kept.
const LOG_LINES: &str = "15";
const LOG_BYTES: &str = "8192";

/// The applied objects that run pods or lead to them.
pub struct Release<'a> {
    client: &'a ApiClient,
    /// When the user's `--timeout` ends.
    deadline: Option<Instant>,
    /// When the first wait began.
    begun: Option<Instant>,
    workloads: Vec<Part>,
    /// The Ingresses, and the Services that are reached from outside.
    routes: Vec<Part>,
    /// The published ports that other Services keep until the release is up.
    passing_ports: Vec<u16>,
    /// Set if the release controller gives a verdict.
    pub scope: Option<Scope>,
}

impl<'a> Release<'a> {
    pub fn new(client: &'a ApiClient, deadline: Option<Instant>) -> Self {
        Self {
            client,
            deadline,
            workloads: Vec::new(),
            routes: Vec::new(),
            passing_ports: Vec::new(),
            begun: None,
            scope: None,
        }
    }

    /// Adds an object as the server returned it. `had_ended` is whether its last run ended before this `apply`.
    pub fn add(&mut self, path: String, object: &Value, pull_grace: Duration, had_ended: bool) {
        if let Some(scope) = &mut self.scope {
            scope.add(object);
        }

        let is_exposed = matches!(str_at(object, "/spec/type"), "NodePort" | "LoadBalancer")
            || !list_at(object, "/spec/externalIPs").is_empty();
        let parts = match (meta::api_version(object), meta::kind(object)) {
            ("networking.k8s.io/v1", "Ingress") => &mut self.routes,
            ("v1", "Service") if is_exposed => &mut self.routes,
            _ if is_workload(object) => &mut self.workloads,
            _ => return,
        };

        parts.retain(|part| part.path != path);
        parts.push(Part {
            path,
            judge: Judge::new(object, self.deadline.is_some(), pull_grace),
            seen: Observation {
                object: object.clone(),
                pods: Pods::default(),
                event: Value::Null,
                sockets: Vec::new(),
                reachability: Reachability::Answers,
            },
            verdict: Verdict::Starting("it was just applied".to_owned()),
            had_ended,
            crash_log: None,
            is_rolled_back: false,
        });
    }

    /// Takes over the ports of services that have left the project, once everything else is up.
    pub async fn take_ports(&mut self, projects: &Projects, progress: &Progress) -> Result<(), CliError> {
        self.passing_ports = projects.passing_ports();
        if self.passing_ports.is_empty() {
            return Ok(());
        }

        self.wait(progress).await?;
        self.passing_ports.clear();
        projects.pass_ports(self.client).await
    }

    /// Waits until the release controller has kept the release, and explains each problem once.
    ///
    /// # Errors
    /// The release was rolled back, also because the time of `--timeout` is over.
    pub async fn follow(&mut self, attempt: &Attempt, progress: &Progress) -> Result<(), CliError> {
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let mut explained = Vec::new();

        loop {
            let state = attempt.state(self.client).await?;
            if matches!(state, Some(State::Kept { .. })) {
                return Ok(());
            }
            let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
            let is_over = is_late || state != Some(State::Watched);

            self.observe_workloads(begun.elapsed()).await?;
            for part in &mut self.workloads {
                part.is_rolled_back |= matches!(state, Some(State::RolledBack { .. }));
            }

            let mut waiting = "the cluster's verdict".to_owned();
            for part in &self.workloads {
                let Some((_, why)) = part.pending().filter(|_| self.decides(part)) else { continue };
                waiting = format!("{}: {why}", named(&part.seen.object));
                if (is_over || matches!(part.verdict, Verdict::Failed(_))) && !explained.contains(&part.path) {
                    explained.push(part.path.clone());
                    part.explain(self.client).await;
                }
            }

            if is_over {
                let error = CliError::new(format!("timed out waiting for {waiting}"));
                return Err(attempt.fail(self.client, error, progress).await?);
            }
            progress.set(harmless(&format!("Waiting for {waiting}")));
            tokio::time::sleep((begun.elapsed() / 20).clamp(PAUSE_MIN, PAUSE_MAX)).await;
        }
    }

    /// Waits until everything is up.
    ///
    /// # Errors
    /// An object has failed, or the time is over. The diagnosis has then been printed.
    pub async fn wait(&mut self, progress: &Progress) -> Result<(), CliError> {
        let begun = *self.begun.get_or_insert_with(Instant::now);
        let deadline = self.deadline.unwrap_or_else(|| Instant::now() + TIMEOUT_DEFAULT);

        loop {
            self.observe_workloads(begun.elapsed()).await?;
            if self.workloads.iter().all(|part| part.pending().is_none() || !self.decides(part)) {
                self.workloads.iter_mut().for_each(Part::pass_over);
                self.observe_routes(begun.elapsed()).await?;
            }

            let pending =
                self.parts().filter(|part| self.decides(part)).filter_map(|part| Some((part, part.pending()?)));
            let Some((part, (_, why))) = pending.min_by_key(|(_, (rank, _))| *rank) else { return Ok(()) };
            let name = named(&part.seen.object);
            let error = match part.verdict {
                Verdict::Failed(_) => format!("{name} failed: {why}"),
                _ if Instant::now() >= deadline => {
                    format!(
                        "timed out waiting for {name}: {why}; if it is only slow, apply again with a longer --timeout"
                    )
                }
                _ => {
                    progress.set(harmless(&format!("Waiting for {name}: {why}")));
                    tokio::time::sleep((begun.elapsed() / 20).clamp(PAUSE_MIN, PAUSE_MAX)).await;
                    continue;
                }
            };

            for other in self.parts().filter(|other| other.path == part.path || other.is_in_trouble()) {
                other.explain(self.client).await;
            }
            return Err(CliError::new(error));
        }
    }

    /// Explains the workloads that are failing now, such as a migration that kept other services from being applied.
    pub async fn explain_failures(&mut self) -> Result<(), CliError> {
        self.observe_workloads(Duration::ZERO).await?;

        let is_late = self.deadline.is_some_and(|deadline| Instant::now() >= deadline);
        let is_unhealthy = |pod: &Value| pod["status"]["phase"] == "Running" && !is_ready(pod);
        for part in self.workloads.iter().filter(|part| part.pending().is_some()) {
            if is_late || part.is_in_trouble() || part.seen.pods.new.iter().any(is_unhealthy) {
                part.explain(self.client).await;
            }
        }
        Ok(())
    }

    /// Prints the result. It goes to standard error if standard output has a format that programs read.
    pub async fn report(&self, is_output_formatted: bool) -> Result<(), CliError> {
        // Without the right to list nodes, the pods' host addresses are used.
        let nodes = self.client.get("/api/v1/nodes").await.unwrap_or_default();
        let nodes = list_at(&nodes, "/items");
        let pods: Vec<&Value> = self.workloads.iter().flat_map(|part| &part.seen.pods.new).collect();

        let mut lines = Vec::new();
        for part in self.parts() {
            let object = &part.seen.object;
            let name = named(object);
            let has_completed = object["kind"] == "Job" || object["status"]["phase"] == "Succeeded";
            let is_inherited = part.seen.pods.new.iter().all(|pod| meta::annotation(pod, COMPLETED_TASKS).is_some());
            match &part.verdict {
                Verdict::Settled(note) => remark(&harmless(&format!("Warning: {name}: {note}"))),
                _ if part.had_ended && (has_completed || part.seen.pods.have_completed()) => {}
                _ if has_completed && !part.judge.is_new() => {
                    lines.push(format!("{name} has completed a run that had started earlier"));
                }
                _ if has_completed => lines.push(format!("{name} has completed")),
                _ if part.seen.pods.have_completed() && is_inherited => {
                    lines.push(earlier::not_run(object, "completed", None));
                }
                _ if part.seen.pods.have_completed() => {
                    lines.push(format!("{name} has completed: it exited with code 0, and is not restarted"));
                }
                _ if is_workload(object) => lines.push(format!("{name} is up")),
                _ => {}
            }

            let urls = match meta::kind(object) {
                "Service" if self.is_idle(object) => Vec::new(),
                "Service" => urls::of_service(object, &pods, nodes),
                "Ingress" => urls::of_ingress(object, nodes),
                _ => part
                    .seen
                    .pods
                    .new
                    .iter()
                    .filter(|pod| is_ready(pod))
                    .flat_map(|pod| urls::of_pod(pod, nodes))
                    .collect(),
            };
            lines.extend(urls.iter().map(|url| format!("{name}: {url}")));
        }

        lines.dedup();
        for line in &lines {
            match is_output_formatted {
                true => remark(&harmless(line)),
                false => println(&harmless(line))?,
            }
        }
        Ok(())
    }

    async fn observe_workloads(&mut self, elapsed: Duration) -> Result<(), CliError> {
        let has_crash = self.workloads.iter().any(|part| matches!(part.verdict, Verdict::Retrying(_)));
        let mut starting = Vec::new();
        for (index, part) in self.workloads.iter().enumerate() {
            if matches!(part.verdict, Verdict::Starting(_)) && part.judge.is_new()
                || has_crash && part.is_warming_up(self.client, elapsed).await
            {
                starting.push(index);
            }
        }

        let mut round = Round::new(self.client);
        for (index, part) in self.workloads.iter_mut().enumerate() {
            let is_other_starting = starting.iter().any(|other| *other != index);
            let moment = Moment { elapsed, now: Timestamp::now(), is_other_starting };
            part.verdict = part.observe(self.client, &mut round, moment, &self.passing_ports).await?;
        }
        Ok(())
    }

    async fn observe_routes(&mut self, elapsed: Duration) -> Result<(), CliError> {
        // A route to a workload that is on hold may lead nowhere on purpose.
        let is_strict = self.workloads.iter().all(|part| part.verdict == Verdict::Up);

        let mut round = Round::new(self.client);
        for part in &mut self.routes {
            let object = self.client.get(&part.path).await?;
            let is_covered = self.workloads.iter().any(|workload| verdict::selects(&object, &workload.seen.object));
            let is_balancer =
                object["spec"]["type"] == "LoadBalancer" && object["spec"]["loadBalancerClass"] != urls::ON_NODES;
            let lacks_address = (is_balancer || object["kind"] == "Ingress") && !verdict::has_address(&object);
            let no_address = || vec!["It has no address yet.".to_owned()];

            part.seen.reachability = if object["kind"] == "Ingress" {
                let problems = round.problems_of_ingress(&object).await?;
                match problems.is_empty() {
                    true if lacks_address => Reachability::Silent(no_address()),
                    true => Reachability::Answers,
                    false if is_strict || lacks_address => Reachability::Fails(problems),
                    false => Reachability::Partly(problems),
                }
            } else if lacks_address {
                if elapsed < ADDRESS_WAIT {
                    Reachability::Silent(no_address())
                } else {
                    Reachability::Partly(no_address())
                }
            } else if is_covered {
                Reachability::Answers
            } else {
                round.reachability(&object, &[]).await?
            };

            part.seen.object = object;
            part.verdict =
                part.judge.decide(&part.seen, Moment { elapsed, now: Timestamp::now(), is_other_starting: false });
        }
        Ok(())
    }

    /// Whether a Service leads only to workloads without replicas.
    fn is_idle(&self, service: &Value) -> bool {
        let workloads = self.workloads.iter().map(|part| &part.seen.object);
        workloads.filter(|workload| verdict::selects(service, workload)).map(verdict::replicas).max() == Some(0)
    }

    fn decides(&self, part: &Part) -> bool {
        self.scope.as_ref().is_none_or(|scope| scope.covers(&part.seen.object))
    }

    fn parts(&self) -> impl Iterator<Item = &Part> {
        self.workloads.iter().chain(&self.routes)
    }
}

/// One applied object.
struct Part {
    path: String,
    judge: Judge,
    seen: Observation,
    verdict: Verdict,
    /// Whether its result is that of an earlier run, which `apply` has reported already.
    had_ended: bool,
    /// The output of the first crash, which is kept because a rollback deletes the pod and its log.
    crash_log: Option<Vec<String>>,
    is_rolled_back: bool,
}

impl Part {
    /// Observes and judges a workload.
    async fn observe(
        &mut self,
        client: &ApiClient,
        round: &mut Round<'_, ApiClient>,
        moment: Moment,
        passing_ports: &[u16],
    ) -> Result<Verdict, CliError> {
        let before = &self.seen.object;
        let Some(object) = client.find(&self.path).await?.filter(|object| !meta::is_terminating(object)) else {
            // A rollback deletes what its release has created.
            self.is_rolled_back = true;
            return Ok(match before["spec"]["ttlSecondsAfterFinished"].is_number() {
                true if self.verdict == Verdict::Up => Verdict::Up,
                true if !self.is_in_trouble() => {
                    Verdict::Settled("it was deleted before its result was read".to_owned())
                }
                _ => Verdict::Failed("it was deleted".to_owned()),
            });
        };
        if let Some(why) = rolled_back::between(client, before, &object).await {
            self.is_rolled_back = true;
            return Ok(Verdict::Failed(format!("it was rolled back: {why}")));
        }
        // Controllers change only the template's annotations.
        if before["spec"]["template"]["spec"] != object["spec"]["template"]["spec"] {
            return Ok(Verdict::Failed("another change has replaced its pod template".to_owned()));
        }

        let pods = Pods::of(client, &object).await?;
        for pod in &pods.new {
            if self.crash_log.is_none() && self.judge.is_new() {
                self.crash_log = crash_log(client, pod).await;
            }
        }

        let event = match pods.new.iter().find(|pod| pod["status"]["phase"] == "Pending") {
            Some(pod) => last_event(client, pod).await,
            None if pods.new.is_empty() && verdict::replicas(&object) > 0 => last_event(client, &object).await,
            None => Value::Null,
        };
        let sockets = sockets_of_unready(client, &pods).await.unwrap_or_default();
        let reachability = match object["kind"] != "Job" && pods.new.iter().any(is_ready) {
            true => round.reachability(&object, passing_ports).await?,
            false => Reachability::Answers,
        };

        self.seen = Observation { object, pods, event, sockets, reachability };
        Ok(self.judge.decide(&self.seen, moment))
    }

    /// Why this part is not up, with a rank that puts the worst first.
    fn pending(&self) -> Option<(u8, &str)> {
        match &self.verdict {
            Verdict::Failed(why) => Some((0, why)),
            Verdict::Retrying(why) => Some((1, why)),
            Verdict::Starting(why) => Some((2, why)),
            Verdict::Up | Verdict::Settled(_) => None,
        }
    }

    /// Turns the problem of a workload outside the [`Scope`] into a warning.
    fn pass_over(&mut self) {
        if let Some((_, why)) = self.pending() {
            self.verdict = Verdict::Settled(format!("it is unchanged, but not up: {why}; see `phalanx why`"));
        }
    }

    fn is_in_trouble(&self) -> bool {
        match self.verdict {
            Verdict::Failed(_) | Verdict::Retrying(_) => true,
            Verdict::Starting(_) => self.judge.has_problem(),
            Verdict::Up | Verdict::Settled(_) => false,
        }
    }

    /// Whether this may be a server without a probe or declared ports, which counts as up before it listens.
    async fn is_warming_up(&self, client: &ApiClient, elapsed: Duration) -> bool {
        let Some(pod) = self.seen.pods.new.first() else { return false };
        self.pending().is_none()
            && !self.seen.pods.have_completed()
            && self.judge.may_warm_up(&self.seen.object, elapsed)
            && phalanx_why::listens(client, pod).await != Some(true)
    }

    /// Prints what `why` finds now, and a crash that it can no longer see.
    async fn explain(&self, client: &ApiClient) {
        let facts = phalanx_why::ask(&client.unwarned(), &self.path).await;
        let mut found = facts.as_ref().map(phalanx_why::explain).unwrap_or_default();
        if self.is_rolled_back {
            // The rollout may still look stalled, and the advice to undo it would bring the bad revision back.
            found.retain(|told| !told.objects.contains(&named(&self.seen.object)));
            // The restored pods may be just starting, and healthy ones are stopped with the rest of their release.
            let unready = self.seen.pods.new.iter().filter(|pod| !is_ready(pod));
            let failed: Vec<String> = unready.map(|pod| format!("pod/{}", meta::name(pod))).collect();
            found.retain(|told| told.objects.iter().any(|name| !name.starts_with("pod/") || failed.contains(name)));
        }

        let has_log = found.iter().any(|told| told.finding.words.is_some());
        let mut lines = self.crash_log.clone().filter(|_| !has_log).unwrap_or_default();
        for told in &found {
            lines.push(told.line());
            lines.extend(told.finding.evidence.iter().map(|evidence| format!("  {evidence}")));
        }
        if let (true, Reachability::Fails(why) | Reachability::Silent(why)) =
            (found.is_empty(), &self.seen.reachability)
        {
            lines.extend(why.iter().cloned());
        }
        for line in lines {
            remark(&harmless(&line));
        }
    }
}

/// Reads the end of the log of a container that has exited. One request must do, since the pod may be about to go.
async fn crash_log(client: &ApiClient, pod: &Value) -> Option<Vec<String>> {
    let parsed = typed(pod);
    let exit = Exit::all_of(&parsed).find(|exit| !matches!(exit.cause, Cause::Completed | Cause::Interrupted))?;
    let status = containers(pod).find(|status| status["name"] == exit.container.name)?;
    let container = str_at(status, "/name");
    let previous = if status["state"]["running"].is_object() { "true" } else { "" };

    let which =
        query(&[("container", container), ("previous", previous), ("tailLines", LOG_LINES), ("limitBytes", LOG_BYTES)]);
    let path = format!("/api/v1/namespaces/{}/pods/{}/log{which}", meta::namespace(pod), meta::name(pod));
    let log = phalanx_why::Api::text(client, &path).await.ok().filter(|log| !log.trim().is_empty())?;

    let heading = format!("pod/{}: Container {container} exited. Last log output:", meta::name(pod));
    Some(std::iter::once(heading).chain(log.lines().map(|line| format!("  {line}"))).collect())
}

async fn sockets_of_unready(client: &ApiClient, pods: &Pods) -> Option<Vec<Socket>> {
    let pod = pods.new.iter().find(|pod| verdict::required_ports(pod).is_some())?;
    let report = client.get(&format!("{PORTS_PATH}/{}/pods/{}", meta::namespace(pod), meta::name(pod))).await.ok()?;

    let report: PodPorts = serde_json::from_value(report).ok()?;
    report.is_complete.then_some(report.listening)
}

/// The latest event of an object, or null if there is none or the user may not read events.
async fn last_event(client: &ApiClient, about: &Value) -> Value {
    let fields = query(&[("fieldSelector", &format!("involvedObject.uid={}", meta::uid(about)))]);
    let list = client.get(&format!("/api/v1/namespaces/{}/events{fields}", meta::namespace(about))).await;

    let mut events = list_at(&list.unwrap_or_default(), "/items").to_vec();
    events.retain(|event| event["reason"] != "Scheduled");
    phalanx_why::events::sort(&mut events);
    events.pop().unwrap_or_default()
}

fn is_ready(pod: &Value) -> bool {
    condition(pod, "Ready", "True").is_some()
}
