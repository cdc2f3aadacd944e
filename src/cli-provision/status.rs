//! The part of `phalanx status -o json` that planning needs. Every released version prints these fields, except
//! `imageCopies` and some of the problems.

use std::collections::BTreeMap;

use phalanx_cli_base::text::{list_at, str_at};
use phalanx_security::TokenRole as Role;
use serde_json::Value;

/// The state of a cluster that has a leader.
#[derive(Clone, Debug, Default)]
pub struct Status {
    pub leader: String,
    pub members: BTreeMap<String, Member>,
    /// The lines of `status` that mean that something does not work.
    pub problems: Vec<String>,
    /// The lines about firewalls that block the Ingress, which may be intended.
    pub filtered_ingress: Vec<String>,
    /// Whether this version probes the paths of pod traffic.
    pub has_probes: bool,
}

/// The state of one member.
#[derive(Clone, Debug)]
pub struct Member {
    pub role: Role,
    pub votes: bool,
    /// Whether it responds to the servers.
    pub is_alive: bool,
    /// Whether it also has its lease and, as a server, the current data.
    pub is_healthy: bool,
    /// Whether it can never return, as after a restore.
    pub is_cast_out: bool,
    /// The number of the cluster's loaded images of which it has a copy.
    pub image_copies: u64,
}

impl Status {
    /// Returns `None` if the cluster has no leader.
    pub fn of(status: &Value) -> Option<Self> {
        let member = |node: &Value| {
            let name = str_at(node, "/name");
            let role = match str_at(node, "/roles/0") {
                "server" => Role::Server,
                "witness" => Role::Witness,
                _ => Role::Agent,
            };
            let is_in = |list: &str| list_at(status, list).iter().any(|one| one == name);
            let is_alive = node["answers"] == true && node["keptOut"].is_null();
            let is_current = status["servers"]["behind"][name].is_null() && !is_in("/servers/stuck");
            let is_healthy = is_alive && node["state"] == "Ready" && node["fenced"] != true && is_current;
            let (votes, is_cast_out) = (is_in("/servers/voters"), node["castOut"] == true);
            let image_copies = node["imageCopies"].as_u64().unwrap_or(0);
            (name.to_owned(), Member { role, votes, is_alive, is_healthy, is_cast_out, image_copies })
        };
        let leader = status["leader"].as_str()?.to_owned();
        let nodes = list_at(status, "/nodes");
        let has_probes = nodes.iter().any(|node| node.get("podNetwork").is_some());

        let mut problems = phalanx_cluster::admin::status::problems(status);
        let unread = status["volumes"]["unread"].as_str();
        problems.extend(unread.map(|why| format!("the claims cannot be read, so some may lack their data: {why}")));
        for node in nodes {
            let name = str_at(node, "/name");
            problems.extend(node["readOnly"].as_str().map(|why| format!("{name} is read-only: {why}")));
            problems.extend(node["lowMemory"].as_str().map(str::to_owned));
        }
        let filtered_ingress = phalanx_cluster::admin::status::filtered_ingress(status);
        Some(Self { leader, members: nodes.iter().map(member).collect(), problems, filtered_ingress, has_probes })
    }

    /// Returns whether `name` is a healthy member.
    pub fn is_healthy(&self, name: &str) -> bool {
        self.members.get(name).is_some_and(|member| member.is_healthy)
    }

    /// Returns whether one of the `staying` servers has as many loaded images as `leaving`.
    pub fn keeps_images(&self, leaving: &str, staying: &[String]) -> bool {
        let copies = |name: &str| self.members.get(name).map_or(0, |member| member.image_copies);
        staying.iter().any(|name| copies(name) >= copies(leaving))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_restarted_node_is_healthy_only_with_its_lease_and_the_current_data() {
        let node =
            |name, answers, fenced| json!({"name": name, "state": "Ready", "answers": answers, "fenced": fenced});
        let nodes = [node("a", true, false), node("b", false, false), node("c", true, true), node("d", true, false)];
        let mut answer = json!({"leader": "a", "nodes": nodes, "servers": {"voters": ["a"], "behind": {"d": 5000}}});
        let status = Status::of(&answer).expect("a leader");
        assert_eq!(["a", "b", "c", "d", "e"].map(|name| status.is_healthy(name)), [true, false, false, false, false]);
        answer["leader"] = Value::Null;
        assert!(Status::of(&answer).is_none());
    }

    #[test]
    fn claims_that_cannot_be_read_are_a_problem() {
        let status = Status::of(&json!({"leader": "a", "volumes": {"unread": "no response"}})).expect("a leader");
        assert!(status.problems.iter().any(|line| line.ends_with("lack their data: no response")));
    }

    #[test]
    fn a_server_may_leave_once_another_has_its_loaded_images() {
        let node = |name: &str, copies: Option<u64>| json!({"name": name, "imageCopies": copies});
        let nodes = [node("a", Some(2)), node("b", Some(1)), node("c", Some(2)), node("old", None)];
        let status = Status::of(&json!({"leader": "a", "nodes": nodes})).expect("a leader");
        assert!(!status.keeps_images("a", &["b".into(), "old".into()]));
        assert!(status.keeps_images("a", &["b".into(), "c".into()]) && status.keeps_images("old", &["b".into()]));
    }
}
