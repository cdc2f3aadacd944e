//! The planner: from a cluster file and the observed facts to the steps that make them agree. Does no I/O.
//!
//! ```text
//! write files, taints, labels ▶ start stopped nodes ▶ back up ▶ remove dead nodes ▶ restart: servers (leader last), witness, agents
//!                     ▶ join: servers, witness, agents ▶ move volumes ▶ remove live nodes
//! ```
//! Dead voters go first, because they count against the quorum. Live ones go last, after their replacements have
//! joined. Each step leaves a state from which the planner derives the remaining ones, so nothing is recorded.

use std::collections::BTreeMap;
use std::fmt;

use phalanx_cli_cluster::service::JOIN_FILE;
use phalanx_security::TokenRole as Role;
use phalanx_upgrade::older::OLDEST;
use serde::Serialize;
use serde_json::Value;

use crate::file::{ClusterFile, Host};
use crate::keys::{Keys, check_unlisted_schedule};
use crate::lasting::{self, LABEL, TAINT};
use crate::lost::Lost;
use crate::machine::Machine;
use crate::moves;
use crate::node_files::needs_restart;
use crate::renumbering::has_moved;
use crate::status::{Member, Status};

/// What was observed.
#[derive(Debug, Default)]
pub struct Facts {
    /// All hosts of the file, and those other members that ssh could reach.
    pub machines: BTreeMap<String, Machine>,
    /// The agents of the file that could not be observed, each with the error.
    pub skipped: BTreeMap<String, String>,
    /// The Node objects, if a host has taints or labels.
    pub nodes: BTreeMap<String, Value>,
    /// The checksum of the wanted binary, by architecture.
    pub checksums: BTreeMap<String, String>,
    /// `None` if no server of the file knows a leader.
    pub status: Option<Status>,
    /// The local volumes, by node.
    pub volumes: BTreeMap<String, Vec<String>>,
    /// Whether an earlier apply has left a kubeconfig.
    pub has_kubeconfig: bool,
}

impl Facts {
    /// Returns whether the machine lacks the wanted binary, or runs another one.
    pub fn needs_binary(&self, machine: &Machine) -> bool {
        self.checksums.get(&machine.arch) != Some(&machine.binary) || machine.runs_other_binary
    }

    /// Refuses a cluster in which a release runs that cannot run beside this one.
    pub fn check_versions(&self) -> Result<(), VersionError> {
        // First, or the advice below would end with a cluster that is stopped, and that `apply` refuses to start.
        if let Some(machine) =
            self.machines.values().find(|machine| machine.is_too_old() && !self.needs_binary(machine))
        {
            return Err(VersionError::OldBinary { version: machine.version.clone() });
        }

        let old = self.machines.iter().filter(|(_, machine)| machine.is_up && machine.is_too_old());
        let versions: BTreeMap<_, _> = old.map(|(name, machine)| (name.clone(), machine.version.clone())).collect();
        if versions.is_empty() { Ok(()) } else { Err(VersionError::OldNodes { versions }) }
    }
}

/// Why a release before [`OLDEST`] keeps a cluster file from being applied.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum VersionError {
    /// The file asks for a binary of such a release.
    #[error(
        "the binary has version {version}, and this command installs only {oldest} or later; change `version` or `binary`, or use the `phalanx` of {oldest}",
        oldest = OLDEST
    )]
    OldBinary { version: String },
    /// Nodes run such a release. `versions` has theirs, by name.
    #[error(
        "{nodes}, and a rolling upgrade needs {oldest} or later. Either upgrade to {oldest} first, with the `phalanx` of that version, or make a backup, run `sudo systemctl stop phalanx` on those machines, and repeat this command. Nothing was changed",
        oldest = OLDEST,
        nodes = list_versions(.versions)
    )]
    OldNodes { versions: BTreeMap<String, String> },
}

fn list_versions(versions: &BTreeMap<String, String>) -> String {
    let nodes: Vec<String> = versions.iter().map(|(name, version)| format!("{name} runs {version}")).collect();
    nodes.join(", ")
}

/// What `apply` will do.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Plan {
    pub steps: Vec<Step>,
    /// Whether the steps only bring back a leader. The rest can be planned after that.
    #[serde(rename = "partial")]
    pub is_partial: bool,
    pub warnings: Vec<String>,
    /// The entries of the file's `manifests` that differ from the cluster.
    pub manifests: Vec<String>,
    #[serde(flatten)]
    pub lost: Lost,
    /// Whether the user must confirm a change of a key or a passphrase, which a warning describes.
    #[serde(skip)]
    pub changes_keys: bool,
    /// Whether the user must confirm a return to earlier values, which a warning names.
    #[serde(skip)]
    pub reverts: bool,
    /// Whether a new image policy rejects running images, which warnings name.
    #[serde(skip)]
    pub rejects_images: bool,
}

impl Plan {
    fn warn(&mut self, warning: String) {
        if !self.warnings.contains(&warning) {
            self.warnings.push(warning);
        }
    }
}

/// An action on one node.
#[derive(Debug, Serialize)]
pub struct Step {
    pub node: String,
    pub role: Role,
    #[serde(flatten)]
    pub action: Action,
}

/// What a step does.
#[derive(Debug, PartialEq, Eq, Serialize)]
#[serde(tag = "action", rename_all = "camelCase", rename_all_fields = "camelCase")]
pub enum Action {
    /// Writes `files` that a running node reads again by itself.
    Write { files: Vec<String> },
    /// Changes the taints and labels of a Node, with these arguments of `taint` and `label`.
    Mark { taints: Vec<String>, labels: Vec<String> },
    /// Starts a stopped node as it is.
    Start,
    /// Starts a node whose certificate has expired with a new token.
    Rejoin,
    /// Makes a backup on this server.
    Backup,
    /// Creates the cluster.
    Create,
    /// Adds a node. With `again`, the machine has the directory of a removed node, which is set aside.
    Join { again: bool },
    /// Restarts a node with another binary or other files.
    Update { upgrade: bool, changes: Vec<String> },
    /// Moves the volumes of a live node that will be removed.
    Move { to: String, volumes: Vec<String> },
    /// Removes a member. With `holds_quorum`, it must lose its vote before it stops.
    Remove { alive: bool, uninstall: bool, holds_quorum: bool, volumes: Vec<String> },
}

impl Step {
    fn new(host: &Host, action: Action) -> Self {
        Self { node: host.name.clone(), role: host.role, action }
    }

    /// Returns whether the step removes a node that still has volumes.
    pub fn leaves_volumes(&self) -> bool {
        matches!(&self.action, Action::Remove { volumes, .. } if !volumes.is_empty())
    }

    /// Returns whether the user must confirm the step.
    pub fn is_destructive(&self) -> bool {
        matches!(self.action, Action::Remove { .. } | Action::Join { again: true })
    }
}

impl fmt::Display for Step {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (node, role) = (&self.node, role_name(self.role));
        match &self.action {
            Action::Write { files } => write!(f, "write {} on {node}", files.join(" and ")),
            Action::Mark { taints, labels } => {
                let what = match (taints.is_empty(), labels.is_empty()) {
                    (false, false) => "taint and label",
                    (false, true) => "taint",
                    (true, _) => "label",
                };
                write!(f, "{what} {node} ({})", [&taints[..], labels].concat().join(", "))
            }
            Action::Start => write!(f, "start {role} {node}"),
            Action::Rejoin => write!(f, "join {role} {node} again, because its certificate has expired"),
            Action::Backup => write!(f, "back up the cluster on {node}"),
            Action::Create => write!(f, "create the cluster on {node}"),
            Action::Join { again: false } => write!(f, "add {role} {node}"),
            Action::Join { again: true } => write!(f, "add {role} {node}, and set aside the state of its removed node"),
            Action::Update { upgrade, changes } => {
                write!(f, "{} {role} {node}", if *upgrade { "upgrade" } else { "restart" })?;
                if changes.is_empty() { Ok(()) } else { write!(f, " ({})", changes.join(", ")) }
            }
            Action::Move { to, volumes } => write!(f, "move {} from {node} to {to}", volumes.join(", ")),
            Action::Remove { alive: false, .. } => write!(f, "remove {role} {node}, which does not respond"),
            Action::Remove { .. } if self.role == Role::Witness => write!(f, "remove {role} {node}"),
            Action::Remove { volumes, .. } if !volumes.is_empty() => {
                write!(f, "drain and remove {role} {node}, and leave {} on its disk", volumes.join(", "))
            }
            Action::Remove { .. } => write!(f, "drain and remove {role} {node}"),
        }
    }
}

/// Returns a role as the file and `token create` spell it.
pub fn role_name(role: Role) -> &'static str {
    match role {
        Role::Server => "server",
        Role::Witness => "witness",
        Role::Agent => "agent",
    }
}

/// Returns the steps, or the reason why there is no safe way.
pub fn plan(file: &ClusterFile, facts: &Facts) -> Result<Plan, String> {
    let mut hosts = Vec::new();
    for host in file.hosts.iter().filter(|host| !facts.skipped.contains_key(&host.name)) {
        // A host that was not observed may have the cluster.
        let machine = facts.machines.get(&host.name).ok_or_else(|| format!("{}: its state is unknown", host.name))?;
        machine.check(file, host).map_err(|why| format!("{}: {why}", host.name))?;
        Keys::of(file, host, machine).check().map_err(|why| format!("{}: {why}", host.name))?;
        check_unlisted_schedule(file, host, machine).map_err(|why| format!("{}: {why}", host.name))?;
        hosts.push((host, machine));
    }
    hosts.sort_by_key(|(host, _)| rank(host.role));
    let mut planner = Planner { file, facts, hosts, plan: Plan::default(), voters: BTreeMap::new() };
    if file.hosts.iter().all(|host| host.role == Role::Witness || lasting::repels_pods(&file.settings_of(host))) {
        planner.plan.warn("every node has a taint, so only pods that tolerate it can run".to_owned());
    }
    match (planner.check_one_cluster()?, &facts.status) {
        (false, _) => planner.create(),
        (true, None) => planner.revive(),
        (true, Some(status)) if planner.is_leader_unreachable(status) => planner.revive(),
        (true, Some(status)) => planner.converge(status),
    }
}

/// The order of the roles in upgrades and joins.
fn rank(role: Role) -> u8 {
    match role {
        Role::Server => 0,
        Role::Witness => 1,
        Role::Agent => 2,
    }
}

struct Planner<'a> {
    file: &'a ClusterFile,
    facts: &'a Facts,
    hosts: Vec<(&'a Host, &'a Machine)>,
    plan: Plan,
    /// The voters after the steps so far, and whether each is alive.
    voters: BTreeMap<String, bool>,
}

impl Planner<'_> {
    /// Returns whether the cluster exists.
    fn check_one_cluster(&self) -> Result<bool, String> {
        let mut known = self.hosts.iter().filter_map(|(host, machine)| Some((&host.name, machine.identity.as_ref()?)));
        if let Some((name, node)) = known.clone().find(|(_, node)| node.cluster != self.file.name) {
            return Err(format!(
                "{name} belongs to the cluster {0}, not to {1}; check its address, or write `name: {0}` if that is the one",
                node.cluster, self.file.name
            ));
        }
        let Some((first, cluster)) = known.next() else { return Ok(false) };
        match known.find(|(_, node)| node.cluster_id != cluster.cluster_id) {
            Some((name, _)) => Err(format!(
                "{first} and {name} belong to different clusters of the same name; check their addresses, and take the wrong one out of the file"
            )),
            None => Ok(true),
        }
    }

    fn create(mut self) -> Result<Plan, String> {
        if !self.facts.skipped.is_empty() {
            let errors = self.facts.skipped.values().cloned().collect::<Vec<_>>().join("\n");
            return Err(format!("a cluster is created only once all hosts are known to have none:\n{errors}"));
        }
        if self.facts.has_kubeconfig {
            return Err(format!(
                "no host has a node, but {} shows that the cluster was created before; list one of its servers, pass --restore if all are lost, or delete that file to create a new, empty cluster",
                self.file.kubeconfig().display()
            ));
        }
        let action = |index| if index == 0 { Action::Create } else { Action::Join { again: false } };
        self.plan.steps = self.hosts.iter().enumerate().map(|(at, (host, _))| Step::new(host, action(at))).collect();
        Ok(self.plan)
    }

    /// Returns whether a sole voter leads at an outdated address, where no other member reaches it.
    fn is_leader_unreachable(&self, status: &Status) -> bool {
        let mut others = status.members.iter().filter(|(name, _)| **name != status.leader);
        let is_isolated = status.members.len() > 1 && others.all(|(_, member)| !member.is_alive);

        is_isolated
            && self.hosts.iter().any(|(host, machine)| {
                host.name == status.leader
                    && has_moved(self.file, host, machine)
                    && !machine.changed_settings(self.file, host).is_empty()
            })
    }

    /// Without a leader, the members are unknown. So this only starts the voters that are down, and restarts those whose
    /// address has changed.
    fn revive(mut self) -> Result<Plan, String> {
        let is_own = |(host, machine): &&(&Host, &Machine)| {
            machine
                .identity
                .as_ref()
                .is_some_and(|node| node.member.name == host.name && node.member.role() == host.role)
        };
        let own: Vec<(&Host, &Machine)> = self.hosts.iter().filter(is_own).copied().collect();
        if !own.iter().any(|(host, _)| host.role == Role::Server) {
            return Err("the cluster exists, but none of its servers is listed with its name and role; keep an existing server in the file until the new ones have joined. If all servers are lost, pass --restore".into());
        }
        for (host, machine) in own.into_iter().filter(|(host, _)| host.role != Role::Agent) {
            let action = match has_moved(self.file, host, machine) {
                false if machine.is_up => None,
                false if can_start(machine) => Some(Action::Start),
                _ => self.update(host, machine, machine.is_up)?,
            };
            self.plan.steps.extend(action.map(|action| Step::new(host, action)));
        }
        if self.plan.steps.is_empty() {
            return Err("the cluster has no leader, although the listed servers run; check that the file lists its current servers, and see `phalanx status` on one of them".into());
        }
        self.plan.is_partial = true;
        Ok(self.plan)
    }

    fn converge(mut self, status: &Status) -> Result<Plan, String> {
        let voters = status.members.iter().filter(|(_, member)| member.votes);
        self.voters = voters.map(|(name, member)| (name.clone(), member.is_alive)).collect();
        let (mut staying, mut joins) = (Vec::new(), Vec::new());
        let mut leaving: Vec<_> = status.members.iter().filter(|(name, _)| self.file.host(name).is_none()).collect();
        for &(host, machine) in &self.hosts {
            if is_member(host, machine, status)? {
                staying.push((host, machine));
                continue;
            }
            // An interrupted join has reserved the name for the key that the machine has kept.
            let is_joining = machine.identity.is_none() && machine.has("pki");
            leaving.extend(status.members.get_key_value(&host.name).filter(|_| !is_joining));
            joins.push(Step::new(host, Action::Join { again: machine.identity.is_some() }));
        }

        for &(host, machine) in &staying {
            let mut files = machine.changed_files(self.file, host);
            files.retain(|name| !needs_restart(name));
            self.plan.steps.extend((!files.is_empty()).then(|| Step::new(host, Action::Write { files })));
        }
        for &(host, machine) in &staying {
            for doubt in Keys::of(self.file, host, machine).doubts() {
                self.plan.changes_keys = true;
                self.plan.warn(doubt.to_owned());
            }
            self.plan_lasting_settings(host, machine);
        }
        self.skip(status, leaving.iter().find(|(_, member)| member.is_alive).map(|(name, _)| name.as_str()))?;

        let (mut updates, mut unwell) = (Vec::new(), None);
        for &(host, machine) in &staying {
            // A server renews its own certificate. Only our unit reads the token.
            let must_rejoin = machine.has_expired && host.role != Role::Server && !status.is_healthy(&host.name);
            let rejoins = must_rejoin && machine.files.unit.contains(JOIN_FILE);
            let is_started = rejoins || (!machine.is_up && can_start(machine));
            if is_started {
                self.plan.steps.push(Step::new(host, if rejoins { Action::Rejoin } else { Action::Start }));
                self.set_alive(&host.name);
            }
            let is_healthy = is_started || status.is_healthy(&host.name);
            match self.update(host, machine, machine.is_up || is_started)? {
                Some(action) => updates.push((is_healthy, Step::new(host, action))),
                None if !is_healthy => unwell = Some(&host.name),
                None => {}
            }
            let is_wildcard = |api: &str| ["0.0.0.0", "[::]", "::"].iter().any(|any| api.starts_with(*any));
            if machine.settings().text("api").is_some_and(is_wildcard)
                && self.file.settings_of(host).get("api").is_none()
            {
                self.plan.warnings.push(format!(
                    "the API of {} will listen only on {}; set `api` to keep it on all addresses",
                    host.name, host.address
                ));
            }
            if host.role == Role::Server && !self.voters.contains_key(&host.name) {
                let warning = format!("{0} does not vote; `phalanx server promote {0}` changes that", host.name);
                self.plan.warnings.push(warning);
            }
        }
        if let Some(name) = unwell {
            let problem = format!("{name} runs, but is not healthy; `phalanx status` shows why");
            // The same change may be the cause.
            if updates.iter().any(|(is_healthy, _)| *is_healthy) {
                return Err(format!("{problem}. No other node is restarted until it is repaired or out of the file"));
            }
            self.plan.warnings.push(problem);
        }
        let is_upgrade = |step: &Step| matches!(step.action, Action::Update { upgrade: true, .. });
        if updates.iter().any(|(_, step)| is_upgrade(step)) {
            let able = staying.iter().filter(|(host, _)| host.role == Role::Server && status.is_healthy(&host.name));
            let (host, _) =
                able.max_by_key(|(host, _)| host.name == status.leader).ok_or("no listed server is healthy")?;
            self.plan.steps.push(Step::new(host, Action::Backup));
        }

        leaving.sort_by_key(|(name, member)| (std::cmp::Reverse(rank(member.role)), **name == status.leader));
        let (alive, dead): (Vec<_>, Vec<_>) = leaving.into_iter().partition(|(_, member)| member.is_alive);
        for (name, member) in dead {
            self.remove(name, member, status)?;
        }
        // Repairs come first, unless that would put a new version ahead of the servers.
        updates.sort_by_key(|(is_healthy, step)| {
            (*is_healthy || is_upgrade(step), rank(step.role), *is_healthy, step.node == status.leader)
        });
        for (_, step) in updates {
            self.restart(step)?;
        }
        for step in joins {
            if step.role != Role::Agent {
                self.voters.insert(step.node.clone(), true);
            }
            self.plan.steps.push(step);
        }
        for (name, member) in alive {
            self.remove(name, member, status)?;
        }
        Ok(self.plan)
    }

    /// Plans what a restart does not change. It precedes the restart, after which the previous settings are unknown.
    fn plan_lasting_settings(&mut self, host: &Host, machine: &Machine) {
        let current = machine.settings();
        let wanted = self.file.settings_of(host);
        for warning in lasting::remembered(&current, &wanted) {
            self.plan.warn(warning);
        }

        let name = &host.name;
        let Some(node) = self.facts.nodes.get(name) else { return };
        let [taints, labels] = [(TAINT, "taint"), (LABEL, "label")].map(|(setting, command)| {
            let difference = lasting::difference(setting, &current, &wanted, node);
            if !difference.drift.is_empty() {
                let missing = difference.drift.join(" ");
                self.plan.warn(format!(
                    "{name} lacks its {setting}; `phalanx {command} --overwrite node {name} {missing}` restores it"
                ));
            }
            difference.changes
        });
        if !taints.is_empty() || !labels.is_empty() {
            self.plan.steps.push(Step::new(host, Action::Mark { taints, labels }));
        }
    }

    /// Leaves out the agents that were not observed, unless a new one may be meant to replace the node `leaving`.
    fn skip(&mut self, status: &Status, leaving: Option<&str>) -> Result<(), String> {
        for (name, error) in &self.facts.skipped {
            if let Some(leaving) = leaving.filter(|_| !status.members.contains_key(name)) {
                return Err(format!("{leaving} is not removed while the new host {name} cannot join:\n{error}"));
            }
            self.plan.warn(format!("skipping {error}"));
        }
        Ok(())
    }

    /// Returns the update that a member needs, if any.
    fn update(&self, host: &Host, machine: &Machine, runs: bool) -> Result<Option<Action>, String> {
        let upgrade = self.facts.needs_binary(machine);
        // The files for a new binary are known only once it is on the machine.
        let wanted = (!upgrade).then(|| machine.wanted_files(self.file, host, &machine.help)).transpose();
        let wanted = wanted.map_err(|why| format!("{}: {why}", host.name))?;
        let files: Vec<String> =
            machine.changed_files(self.file, host).into_iter().filter(|name| needs_restart(name)).collect();
        // A power cut can leave the file of the first start, with which a server that lacks its disk creates a cluster.
        let is_complete = machine.is_enabled && !machine.is_at_first_start;
        if runs && files.is_empty() && is_complete && wanted.as_ref() == Some(&machine.files) {
            return Ok(None);
        }
        let mut changes = [machine.changed_settings(self.file, host), files].concat();
        if !machine.is_managed() {
            changes.insert(0, "takes over the node".to_owned());
        } else if !runs {
            changes.insert(0, "it is down".to_owned());
        } else if changes.is_empty() && !upgrade {
            let repair = if machine.is_at_first_start { "its installation is incomplete" } else { "its units differ" };
            changes.push(repair.to_owned());
        }
        Ok(Some(Action::Update { upgrade, changes }))
    }

    fn restart(&mut self, step: Step) -> Result<(), String> {
        if self.holds_quorum(&step.node) {
            if self.voters.len() > 2 {
                return Err(format!("restarting {} would lose the quorum; {}", step.node, self.remedy()));
            }
            self.plan.warnings.push(format!("the API is unavailable while {} restarts; pods keep running", step.node));
        }
        self.set_alive(&step.node);
        self.plan.steps.push(step);
        Ok(())
    }

    fn remove(&mut self, name: &str, member: &Member, status: &Status) -> Result<(), String> {
        let holds_quorum = self.holds_quorum(name);
        if self.voters.remove(name).is_some() {
            let role = |name: &String| {
                self.file.host(name).map(|host| host.role).or(status.members.get(name).map(|one| one.role))
            };
            if !self.voters.keys().any(|voter| role(voter) == Some(Role::Server)) {
                return Err(format!("{name} is the only voting server; `phalanx server promote` another one first"));
            }
            if self.alive() * 2 <= self.voters.len() {
                return Err(format!("removing {name} would lose the quorum; {}", self.remedy()));
            }
        }
        // The name may now be that of another machine.
        let is_listed = self.file.host(name).is_some();
        let uninstall = !is_listed && self.facts.machines.contains_key(name);
        if !is_listed && !uninstall {
            self.plan.warnings.push(format!(
                "ssh does not find {name} at its address; if its machine still exists, run `phalanx uninstall` on it"
            ));
        }
        if member.is_alive && member.role != Role::Witness {
            self.plan.warnings.push(format!("{name} loses its emptyDir volumes, and pods without a controller"));
        }
        let volumes = self.facts.volumes.get(name).cloned().unwrap_or_default();
        if !volumes.is_empty() {
            self.plan.warnings.push(moves::warning(name, member.is_alive, &volumes));
        }
        let action = Action::Remove { alive: member.is_alive, uninstall, holds_quorum, volumes };
        self.plan.steps.push(Step { node: name.to_owned(), role: member.role, action });
        Ok(())
    }

    fn set_alive(&mut self, name: &str) {
        if let Some(is_alive) = self.voters.get_mut(name) {
            *is_alive = true;
        }
    }

    fn alive(&self) -> usize {
        self.voters.values().filter(|is_alive| **is_alive).count()
    }

    /// Returns whether the quorum is lost if this node stops.
    fn holds_quorum(&self, name: &str) -> bool {
        self.voters.get(name) == Some(&true) && (self.alive() - 1) * 2 <= self.voters.len()
    }

    fn remedy(&self) -> String {
        let dead = self.voters.iter().filter(|(_, is_alive)| !**is_alive).map(|(name, _)| name.as_str());
        format!("first repair {}, or take that out of the file", dead.collect::<Vec<_>>().join(" and "))
    }
}

/// Returns whether the node can start as it is. One that is too old gets the new binary first.
fn can_start(machine: &Machine) -> bool {
    machine.is_installed() && machine.is_stopped && !machine.is_too_old()
}

/// Returns whether the machine is the member that the file says it is, or else is free to join.
fn is_member(host: &Host, machine: &Machine, status: &Status) -> Result<bool, String> {
    let name = &host.name;
    let own = machine.identity.as_ref().map(|node| &node.member);
    match own.filter(|own| status.members.get(&own.name).is_some_and(|member| !member.is_cast_out)) {
        Some(own) if own.name != *name => Err(format!(
            "{name}: this machine is the node {}, and cannot be renamed; check the address, or remove it in one apply and add it in the next",
            own.name
        )),
        Some(own) if own.role() != host.role => Err(format!(
            "{name}: its role is {}, and cannot be changed; remove it in one apply, and add it in the next",
            role_name(own.role())
        )),
        Some(_) => Ok(true),
        None if status.members.get(name).is_some_and(|member| member.is_alive) => Err(format!(
            "{name}: a node of this name runs on another machine than {}; check the address, or give the new machine another name",
            host.address
        )),
        None => Ok(false),
    }
}

#[cfg(test)]
pub mod tests;
