//! What a node lacks: whether it is lost, short of something, or cordoned.
//!
//! Pure.

use phalanx_api::meta::{self, OUT_OF_SERVICE};
use serde_json::Value;

use crate::facts::{Finding, condition, is_ready, stated, written};
use crate::text::{self, because, list_at, sentence, str_at};

/// Taints with these keys only repeat what conditions say, except for [`OUT_OF_SERVICE`].
const OWN_TAINTS: &str = "node.kubernetes.io/";
/// What a node says, as a kubelet does, whose pods end before its machine does.
const SHUTTING_DOWN: &str = "node is shutting down";

/// What brings a lost node back that `phalanx up` has started. `None` of all others.
fn started(node: &Value) -> Option<String> {
    let name = text::name(node);
    (meta::label(node, meta::STARTED_BY) == Some("up"))
        .then(|| format!("`phalanx chaos start {name}`, or `phalanx chaos heal {name}` if it was cut off on purpose"))
}

/// What would help whoever needs a node that is lost. `node`: the object, where it was seen.
pub fn return_of(name: &str, node: Option<&Value>) -> String {
    node.and_then(started)
        .unwrap_or_else(|| format!("start {name} again, or `phalanx node remove {name}` if it is gone for good"))
}

/// What makes the cluster replace all pods of a silent node at once.
pub fn proof_of_death(name: &str) -> String {
    format!("once you know that {name} is switched off, `phalanx taint node {name} {OUT_OF_SERVICE}:NoExecute`")
}

pub fn findings(object: &Value) -> Vec<Finding> {
    let name = text::name(object);
    let mut found = Vec::new();
    if !is_ready(object) {
        let ready = stated(object, "Ready");
        let why = ready.map(|c| str_at(c, "/message")).filter(|why| !why.is_empty());
        let why = sentence(why.unwrap_or("it has never said that it is ready."));
        let finding = match ready.is_some_and(|c| c["status"] == "Unknown") {
            true => Finding::new(format!("It is lost: {why}")).helped_by(started(object).unwrap_or_else(|| {
                format!(
                    "see that its machine and its agent run, and reach the servers, or `phalanx node remove {name}` if it is gone for good"
                )
            })),
            false if why.starts_with(SHUTTING_DOWN) => Finding::new(format!("It is not ready: {why}"))
                .helped_by("switch its machine off, or restart the node if it is to take pods again"),
            false => Finding::new(format!("It is not ready: {why}")).helped_by(format!(
                "see whether its machine and its agent run; `phalanx describe node {name}` says more"
            )),
        };
        found.push(finding.by(ready.map(written)));
    }
    for (kind, help) in [
        ("MemoryPressure", "end pods there, or give it more memory"),
        ("DiskPressure", "free disk there"),
        ("PIDPressure", "end pods there that have many processes"),
        ("NetworkUnavailable", "remove what is in its way"),
    ] {
        if let Some(pressed) = condition(object, kind) {
            let finding = Finding::new(because(&format!("It takes fewer pods ({kind})"), str_at(pressed, "/message")));
            found.push(finding.helped_by(help).by([written(pressed)]));
        }
    }
    if let Some(blocked) = stated(object, "PodNetworkReady").filter(|of| of["status"] == "False") {
        let finding = Finding::new(because("Its pods are cut off from other nodes", str_at(blocked, "/message")));
        found.push(finding.by([written(blocked)]));
    }
    if object["spec"]["unschedulable"] == true {
        let finding = Finding::new("It is cordoned: no new pods come.");
        found.push(finding.helped_by(format!("`phalanx uncordon {name}`, when it is to take pods again")));
    }
    let keeps_away = |taint: &&Value| {
        let key = str_at(taint, "/key");
        let is_own = key.starts_with(OWN_TAINTS) && key != OUT_OF_SERVICE;
        !is_own && str_at(taint, "/effect") != "PreferNoSchedule"
    };
    // The one that Phalanx sets on a node that it has killed goes by itself.
    let is_by_hand = |taint: &&Value| taint["value"] != meta::KILLED;
    for taint in list_at(object, "/spec/taints").iter().filter(keeps_away).filter(is_by_hand) {
        let (key, value, effect) = (str_at(taint, "/key"), str_at(taint, "/value"), str_at(taint, "/effect"));
        let between = if value.is_empty() { "" } else { "=" };
        let finding = Finding::new(format!("It has the taint {key}{between}{value}: only pods that tolerate it come."));
        found.push(
            finding.helped_by(format!("`phalanx taint node {name} {key}:{effect}-`, when others are to come, too")),
        );
    }
    found
}
