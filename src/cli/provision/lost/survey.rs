//! Decides which claims `apply` restores, and where. Does no I/O.
//!
//! A claim is restored only if its node is removed as dead, and no machine that ssh reaches has its directory. One that
//! a live node has left behind, or whose disk is not mounted, may still have newer data than any backup.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use phalanx_cli_base::text::human_duration;
use phalanx_security::TokenRole as Role;
use phalanx_why::copies::{Copies, Machine};
use serde::Serialize;

use super::scene::{Loss, Name, Scene, Volume};
use crate::file::{ClusterFile, Host};
use crate::plan::{Action, Facts, Plan, Step};
use crate::{lasting, moves};

/// What a plan does about the claims of dead machines.
#[derive(Debug, Default, Serialize)]
pub struct Lost {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub restores: Vec<Restore>,
    /// The claims that an earlier run has restored, by volume. Their pods were not seen to be ready.
    #[serde(skip)]
    pub restored: BTreeMap<String, Name>,
    /// The volumes that were recorded as lost, but have their data.
    #[serde(skip)]
    pub returned: Vec<String>,
    /// The claims that lack their data and a backup.
    #[serde(skip)]
    pub unsaved: BTreeSet<String>,
    /// Whether some claim will lack its data after the steps.
    #[serde(skip)]
    pub leaves_missing: bool,
}

impl Lost {
    /// Returns whether some claim needs more than the steps.
    pub fn is_open(&self) -> bool {
        self.leaves_missing || !self.awaited_volumes().is_empty()
    }

    /// Returns the volumes whose pods must become ready.
    pub fn awaited_volumes(&self) -> Vec<&str> {
        self.restores.iter().map(|restore| &restore.volume).chain(self.restored.keys()).map(String::as_str).collect()
    }

    /// Returns the lines that follow the steps of the nodes.
    pub fn steps(&self) -> impl Iterator<Item = String> {
        let waits = self.restored.values().map(|claim| format!("wait for the pods of the restored claim {claim}"));
        self.restores.iter().map(ToString::to_string).chain(waits)
    }
}

/// The restore of one claim.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Restore {
    pub claim: Name,
    pub volume: String,
    /// The dead node.
    from: String,
    backup_age_seconds: i64,
    /// The nodes to try, in this order.
    pub nodes: Vec<String>,
    #[serde(skip)]
    pub loss: Loss,
}

impl fmt::Display for Restore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let age = human_duration(self.backup_age_seconds);
        write!(f, "restore {} of {} from its backup of {age} ago", self.claim, self.from)?;
        match &self.nodes[..] {
            [] => Ok(()),
            [only] => write!(f, ", on {only}"),
            [first, ..] => write!(f, ", on {first} or where its pods can run"),
        }
    }
}

/// Returns the directories that may be lost, by the node whose machine can be asked.
pub fn doubtful_directories<'a>(scene: &'a Scene, facts: &Facts, plan: &Plan) -> BTreeMap<&'a str, Vec<&'a str>> {
    let mut found = BTreeMap::<&str, Vec<&str>>::new();
    for volume in scene.volumes.iter().filter(|volume| facts.machines.contains_key(&volume.node)) {
        if volume.loss.is_some() || dead(plan).any(|step| step.node == volume.node) {
            found.entry(&volume.node).or_default().push(&volume.path);
        }
    }
    found
}

/// What the decision depends on.
pub struct Survey<'a> {
    pub file: &'a ClusterFile,
    pub facts: &'a Facts,
    pub scene: &'a Scene,
    /// Those of the [`doubtful_directories`] that exist.
    pub present: BTreeSet<&'a str>,
    /// The value of `--move-volumes-to`.
    pub to: Option<&'a str>,
    pub now_s: i64,
}

impl Survey<'_> {
    /// Sets [`Plan::lost`], and adds a warning for each claim that will lack its data.
    pub fn add_to(&self, plan: &mut Plan) {
        let mut lost = Lost::default();
        let mut warnings = Vec::new();

        for volume in self.scene.volumes.iter().filter(|volume| !self.facts.skipped.contains_key(&volume.node)) {
            let Volume { claim, node, .. } = volume;
            let is_removed = dead(plan).any(|step| step.node == *node);
            let is_present = self.present.contains(volume.path.as_str());
            let is_member = self.facts.status.as_ref().is_some_and(|status| status.members.contains_key(node));
            // A live member that ssh does not reach may have the directory.
            let is_absent = !is_present && (is_removed || !is_member || self.facts.machines.contains_key(node));
            let is_given_up = is_removed || (volume.loss.is_some() && !volume.is_restored());

            let problem = match volume.saved_s {
                Some(saved_s) if is_given_up && is_absent => {
                    lost.restores.push(self.restore(volume, saved_s, plan));
                    continue;
                }
                None if (is_given_up && is_absent) || (volume.why_missing.is_some() && !is_present) => {
                    lost.unsaved.insert(claim.to_string());
                    Some(format!("{claim} of {node} has no recorded backup, so its pods will wait for its data"))
                }
                _ if is_removed && self.file.host(node).is_none() => Some(format!(
                    "{claim} is not restored, because the disk of {node} still has its data. To keep that, start its node, and pass --move-volumes-to"
                )),
                _ if is_present => None,
                _ => volume.why_missing.as_ref().map(|why| format!("{claim} lacks its data: {why}")),
            };

            if volume.is_restored() && problem.is_none() {
                lost.restored.insert(volume.name.clone(), claim.clone());
            } else if volume.loss.is_some() {
                lost.returned.push(volume.name.clone());
            }
            lost.leaves_missing |= problem.is_some();
            warnings.extend(problem);
        }

        let machine = |node: &str| if dead(plan).any(|step| step.node == node) { Machine::Gone } else { Machine::Up };
        for (claim, record) in &self.scene.replicated {
            let [primary, standby] = [&record.primary, &record.standby].map(|copy| machine(&copy.node));
            let copies = Copies { record: record.clone(), primary, standby };
            for node in dead(plan).map(|step| &step.node).filter(|node| copies.depends_on(node)) {
                let why = format!("phalanx why pvc/{} -n {}", claim.name, claim.namespace);
                warnings
                    .push(format!("{node} may have the only current copy of {claim}. Keep its disk, and see `{why}`"));
            }
        }

        self.drop_general_warnings(plan);
        plan.warnings.extend(warnings);
        plan.lost = lost;
    }

    /// Leaves only other kinds of volumes in the planner's warnings about dead nodes.
    fn drop_general_warnings(&self, plan: &mut Plan) {
        for step in &plan.steps {
            let Action::Remove { alive: false, volumes, .. } = &step.action else { continue };
            let general = moves::warning(&step.node, false, volumes);
            plan.warnings.retain(|warning| *warning != general);

            let mut others = volumes.clone();
            others.retain(|name| self.scene.volumes.iter().all(|volume| volume.claim.to_string() != *name));
            plan.warnings.extend((!others.is_empty()).then(|| moves::warning(&step.node, false, &others)));
        }
    }

    fn restore(&self, volume: &Volume, saved_s: i64, plan: &Plan) -> Restore {
        let mut hosts: Vec<&Host> = self.file.hosts.iter().filter(|host| self.takes_pods(&host.name)).collect();
        // The leader restores a volume nowhere else while a node has the name of its own.
        if self.takes_pods(&volume.node) {
            hosts.retain(|host| host.name == volume.node);
        }

        let recorded = volume.loss.as_ref().filter(|_| !volume.is_restored()).and_then(|loss| loss.to.as_deref());
        let recorded = recorded.filter(|name| self.takes_pods(name));
        let to = self.to.or(recorded).or_else(|| successor(plan, &volume.node));
        hosts.sort_by_cached_key(|host| {
            let load = self.scene.volumes.iter().filter(|other| other.node == host.name).count();
            (Some(host.name.as_str()) != to, lasting::repels_pods(&self.file.settings_of(host)), load)
        });

        Restore {
            claim: volume.claim.clone(),
            volume: volume.name.clone(),
            from: volume.node.clone(),
            backup_age_seconds: self.now_s.saturating_sub(saved_s).max(0),
            nodes: hosts.iter().map(|host| host.name.clone()).collect(),
            loss: Loss { path: volume.path.clone(), to: to.map(str::to_owned) },
        }
    }

    fn takes_pods(&self, name: &str) -> bool {
        self.file.host(name).is_some_and(|host| host.role != Role::Witness) && !self.facts.skipped.contains_key(name)
    }
}

/// Returns the steps that remove dead nodes.
fn dead(plan: &Plan) -> impl Iterator<Item = &Step> {
    plan.steps.iter().filter(|step| matches!(step.action, Action::Remove { alive: false, .. }))
}

/// Returns the new host that replaces a dead node. Those of one role are paired in turn, so that the data stays spread.
fn successor<'a>(plan: &'a Plan, node: &str) -> Option<&'a str> {
    let joins = || plan.steps.iter().filter(|step| matches!(step.action, Action::Join { .. }));
    let role = dead(plan).find(|step| step.node == node).map(|step| step.role);

    let is_new = |step: &&Step| step.role != Role::Witness && dead(plan).all(|old| old.node != step.node);
    let mut new: Vec<&Step> = joins().filter(is_new).collect();
    if new.iter().any(|step| Some(step.role) == role) {
        new.retain(|step| Some(step.role) == role);
    }

    let is_peer = |step: &&Step| Some(step.role) == role && joins().all(|join| join.node != step.node);
    let turn = dead(plan).filter(is_peer).position(|step| step.node == node).unwrap_or(0);
    new.get(turn.checked_rem(new.len())?).map(|step| step.node.as_str())
}
