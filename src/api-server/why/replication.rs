//! Explains a replicated claim and its pods: what is missing, when a takeover comes, and what a person can choose.
//!
//! Pure. Proof of death or a restore in place brings no copy back, so these findings replace those that advise them.

use std::collections::HashMap;
use std::time::Duration;

use phalanx_api::quantity::human_duration;
use phalanx_api::replication::{CONTINUE_ON, Record, Replica, Request, SITES, Sites, State};
use phalanx_api::volume_data::{BACKUP_STATUS, BackupStatus};
use phalanx_api::{meta, typed_of};
use phalanx_pods::replication::{Obstacle, is_replaceable};
use phalanx_pods::ties::Tie;
use serde_json::Value;

use crate::copies::{self, Copies, Machine};
use crate::facts::{Facts, Finding, flag};
use crate::text::{self, because, str_at};
use crate::{node, placement, pod, waits};

/// What is known about the replicated volumes of the object and of its troubled pods.
#[derive(Debug, Default)]
pub struct Replication {
    /// By the claim's name.
    pub volumes: HashMap<String, Volume>,
    /// By the name of a pod whose node is silent.
    pub takeovers: HashMap<String, Takeover>,
    /// All nodes. Empty if they could not be read.
    pub nodes: Vec<Value>,
}

/// A bound replicated volume.
#[derive(Debug)]
pub struct Volume {
    pub claim: Value,
    pub copies: Copies,
}

/// What decides whether a pod leaves a silent node with its volumes.
#[derive(Debug)]
pub struct Takeover {
    pub refuge: Result<String, Obstacle>,
    /// `None` if it never does.
    pub after: Option<Duration>,
    /// `None` if the cluster's status could not be read.
    pub has_majority: Option<bool>,
}

/// The finding about a replicated claim that has no volume, or fewer than two usable copies.
pub fn claim(claim: &Value, facts: &Facts) -> Option<Finding> {
    let bound = || facts.replication.volumes.get(text::name(claim))?.finding("It", facts);
    unbound(claim, "It", facts).or_else(bound)
}

/// The finding about a pending pod that waits for a replicated claim.
pub fn of_pending(pod: &Value, facts: &Facts) -> Option<Finding> {
    let subject = |claim: &Value| format!("Its claim {}", text::name(claim));
    let mut claims = placement::unbound(pod, facts).into_iter();

    claims.find_map(|claim| unbound(claim, &subject(claim), facts)).or_else(|| unusable(pod, facts))
}

/// The finding about a pod with replicated volumes on a silent node, or waiting for one. It begins with `silent`.
pub fn on_silent_node(pod: &Value, silent: &str, facts: &Facts) -> Option<Finding> {
    let finding = unusable(pod, facts).or_else(|| takeover(pod, facts))?;
    Some(Finding { obstacle: format!("{silent} {}", finding.obstacle), ..finding })
}

impl Volume {
    fn finding(&self, subject: &str, facts: &Facts) -> Option<Finding> {
        let shortfall = self.copies.shortfall(facts.now.as_second())?;
        let finding = Finding::new(format!("{subject} {shortfall}."));

        Some(match &self.copies.record.request {
            Some(Request::Choice(node)) => {
                Finding::new(format!("{} The copy on {node} has been chosen to continue.", finding.obstacle))
            }
            _ if self.copies.usable() == 0 => finding.helped_by(self.choices(facts)),
            _ => finding.maybe_helped_by(self.repair(facts)),
        })
    }

    /// Each way to get the data back, with its price.
    fn choices(&self, facts: &Facts) -> String {
        let Copies { record, primary, standby } = &self.copies;
        let now_s = facts.now.as_second();
        let repair = self.repair(facts).unwrap_or_else(|| "wait until the two copies have met".to_owned());
        let mut choices = vec![format!("{repair}, which loses nothing")];

        // A standby that has never been current has no file system to continue on.
        let alone_for = self.copies.alone_for(now_s);
        let was_current = record.state != State::Alone || alone_for.is_some();
        let volume = str_at(&self.claim, "/spec/volumeName");
        let mut offer = |chosen: &Replica, other: &Replica, lost: &str| {
            choices.push(format!(
                "run `phalanx annotate pv {volume} {CONTINUE_ON}={}`, which loses {lost} and erases the copy on {}",
                chosen.node, other.node
            ));
        };

        let newer = "the writes that only the other copy has";
        // The leader refuses to give up a current standby that responds.
        let is_needless = record.is_paired() && *standby == Machine::Up;
        if *primary == Machine::Up && record.is_in_doubt() && record.primary.problem.is_none() && !is_needless {
            offer(&record.primary, &record.standby, newer);
        }
        if *standby == Machine::Up && was_current && record.standby.problem.is_none() {
            let recent = alone_for.map(|age| format!("what was written in the last {age}"));
            offer(&record.standby, &record.primary, recent.as_deref().unwrap_or(newer));
        }

        let backup = meta::annotation(&self.claim, BACKUP_STATUS).and_then(|text| serde_json::from_str(text).ok());
        let BackupStatus { made_s, .. } = backup.unwrap_or_default();
        if made_s == 0 {
            return format!("{}. The claim has no backup", choices.join("; or "));
        }

        choices.push(format!(
            "restore the backup from {} ago into a new claim with `phalanx volume restore {}{} --into NEW`, which \
             loses the changes since then",
            human_duration(now_s.saturating_sub(made_s).max(0)),
            text::name(&self.claim),
            flag(&self.claim)
        ));
        choices.join("; or ")
    }

    /// What brings back the copies that are needed. `None` if they return by themselves.
    fn repair(&self, facts: &Facts) -> Option<String> {
        let Copies { record, primary, standby } = &self.copies;
        let is_stuck = self.copies.usable() == 0;
        let repair = |copy: &Replica, machine: Machine| match machine {
            Machine::Up => copy.problem.as_ref().map(|_| format!("correct the problem on {}", copy.node)),
            Machine::Silent => Some(restart(&copy.node, facts)),
            Machine::Gone if is_stuck => Some(format!("join a machine with that disk as {}", copy.node)),
            // The leader rebuilds that copy elsewhere.
            Machine::Gone => None,
        };

        let has_failed = is_stuck && record.request == Some(Request::Failed);
        let first = repair(&record.primary, *primary)
            .or_else(|| has_failed.then(|| format!("repair the disk of {}", record.primary.node)));
        let second = repair(&record.standby, *standby).filter(|_| !is_stuck || record.state != State::Alone);
        first.into_iter().chain(second).reduce(|first, second| format!("{first}, and {second}"))
    }
}

/// What keeps a claim from getting its two copies.
fn unbound(claim: &Value, subject: &str, facts: &Facts) -> Option<Finding> {
    if str_at(claim, "/status/phase") != "Pending" {
        return None;
    }

    let is_own = |volume: &&Value| volume["spec"]["claimRef"]["uid"] == meta::uid(claim);
    let record = facts.others("PersistentVolume").unwrap_or_default().iter().filter(is_own).find_map(Record::of_object);
    let Some(Record { primary, standby, .. }) = record.filter(Record::is_new) else {
        let Ok(Sites::Missing(why)) = serde_json::from_str(meta::annotation(claim, SITES)?) else { return None };
        return Some(Finding::new(because(&format!("{subject} cannot be replicated"), &why)));
    };

    let problem = |copy: &Replica| Some(copies::reported(&copy.node, copy.problem.as_deref()?));
    let problems: Vec<String> = [&primary, &standby].into_iter().filter_map(problem).collect();
    let what = format!("{subject} is waiting for its copies on {} and {}", primary.node, standby.node);
    Some(Finding::new(because(&what, &problems.join("; "))))
}

fn unusable(pod: &Value, facts: &Facts) -> Option<Finding> {
    pod::claims(pod).find_map(|name| {
        let volume = facts.replication.volumes.get(&name).filter(|volume| volume.copies.usable() == 0)?;
        volume.finding(&format!("Its claim {name}"), facts)
    })
}

fn takeover(pod: &Value, facts: &Facts) -> Option<Finding> {
    let Takeover { refuge, after, has_majority } = facts.replication.takeovers.get(text::name(pod))?;
    let from = placement::waits_for(pod).unwrap_or_else(|| str_at(pod, "/spec/nodeName"));
    let back = restart(from, facts);

    let to = match refuge {
        Ok(to) => to,
        Err(obstacle) => {
            let help = match obstacle {
                Obstacle::NotAdmitted(_) => format!("{back}; or {}", copies::remedy(obstacle, text::namespace(pod))),
                Obstacle::NoCopy { claim, .. } | Obstacle::Unavailable { claim, .. } => {
                    format!("{back}. If it will not return, see `phalanx why pvc/{claim}{}`", flag(pod))
                }
                Obstacle::NotReplicated => return None,
            };
            return Some(Finding::new(format!("Its volumes cannot be taken over: {obstacle}.")).helped_by(help));
        }
    };

    let Some(after) = after else {
        // The tie of a pod without a controller explains that.
        return typed_of(pod).is_ok_and(|pod| is_replaceable(&pod)).then(|| {
            Finding::new(format!("It tolerates an unreachable node, so {to} does not take over its volumes."))
                .helped_by(format!(
                    "{back}; or `phalanx delete pod {}{}`, which allows the takeover",
                    text::name(pod),
                    flag(pod)
                ))
        });
    };

    let mut volumes = pod::claims(pod).filter_map(|name| facts.replication.volumes.get(&name));
    let has_moved = volumes.all(|volume| volume.copies.record.primary.node == *to);
    let when = format!("once {from} has been silent for {}, and their link is down too", waits::length(*after));
    let finding = Finding::new(match has_majority {
        _ if has_moved => format!("{to} has taken over its volumes, so it is replaced there."),
        Some(false) => {
            let what = format!("{to} cannot take over its volumes while half of all machines are silent.");
            let help = format!("start the silent machines again; or {}", node::proof_of_death(from));
            return Some(Finding::new(what).helped_by(help));
        }
        Some(true) => format!("It is replaced on {to}, which takes over its volumes {when}."),
        None => format!("It is replaced on {to}, which takes over its volumes {when}, if most machines respond."),
    });

    let (tie, help) = match facts.ties.get(text::name(pod)) {
        Some(Some(Tie::NoRoom)) => ("the pods there leave no room for it".to_owned(), format!("make room on {to}")),
        Some(Some(tie @ Tie::NodeName)) => (tie.to_string(), "remove nodeName from its template".to_owned()),
        _ => return Some(finding),
    };
    Some(Finding::new(format!("{} It cannot start on {to}: {tie}.", finding.obstacle)).helped_by(help))
}

fn restart(name: &str, facts: &Facts) -> String {
    node::restart_of(name, facts.replication.nodes.iter().find(|node| text::name(node) == name))
}
