//! The lines about the cluster itself: its control plane, and the addresses that a machine holds. Pure.

use std::time::Duration;

use phalanx_controllers::loadbalancers::{address, can_answer, holder, networks};
use phalanx_local::status::{FloatingAddress, Kind, NodeRow};

use crate::cluster::{Cluster, key};
use crate::scenario::Scenario;
use crate::{Cause, Line, Outcome, Remedy, Subject};

pub fn lines(scenario: &Scenario<'_>) -> Vec<Line> {
    let status = &scenario.cluster.facts.status;
    let public = status.public_address.as_ref().and_then(|address| floating(scenario, "public address", address));
    let api = status.virtual_ip.as_ref().and_then(|address| floating(scenario, "API address", address));

    let mut lines = Vec::from_iter(control_plane(scenario));
    lines.extend(public);
    lines.extend(api.filter(|_| scenario.has_quorum));
    lines.extend(load_balancers(scenario));
    lines
}

pub fn limit(cluster: &Cluster<'_>) -> Option<&'static str> {
    let facts = cluster.facts;
    let is_held = facts.status.public_address.as_ref().is_some_and(|address| address.holder.is_some());
    let mut ports = facts.services.iter().filter_map(|service| service.spec.as_ref()?.ports.as_ref()).flatten();
    let uses_nodes = facts.has_ingress && !is_held || ports.any(|port| port.node_port.is_some());
    let limit = "whether visitors use a node's own address, which is lost with it; \
                 an Ingress can have a public address instead";

    (uses_nodes && !cluster.is_local()).then_some(limit)
}

/// Whether the quorum survives the loss of any one voter.
pub fn has_spare_server(scenario: &Scenario<'_>) -> bool {
    let servers = scenario.cluster.facts.status.servers.as_ref();
    servers.is_some_and(|servers| servers.voters.iter().all(|voter| servers.without(voter).is_some()))
}

pub fn more_servers(scenario: &Scenario<'_>) -> Remedy {
    match scenario.cluster.facts.status.servers.as_ref().map(|servers| servers.voters.len()) {
        Some(3..) => Remedy::manual("repair the servers that `phalanx status` reports"),
        _ => Remedy::manual("run three servers, or two and a witness"),
    }
}

fn control_plane(scenario: &Scenario<'_>) -> Option<Line> {
    let servers = scenario.cluster.facts.status.servers.as_ref()?;
    let voters = servers.voters.len();
    let subject = Subject::new("ControlPlane", "", "control plane");

    match servers.without(scenario.name) {
        Some(_) if servers.voters.iter().all(|voter| voter != scenario.name) => None,
        Some(working) => {
            let reason = format!("{working} of {voters} servers remain");
            Some(Line::new(&subject, Outcome::KeepsServing, Cause::Quorum, reason))
        }
        None => {
            let reason = if voters == 1 { "it is the only server" } else { "the other servers have no quorum" };
            Some(Line::new(&subject, Outcome::DownUntilReturn, Cause::Quorum, reason).remedied(more_servers(scenario)))
        }
    }
}

fn floating(scenario: &Scenario<'_>, name: &str, floating: &FloatingAddress) -> Option<Line> {
    let address = floating.address.as_ref().filter(|_| floating.holder.as_deref() == Some(scenario.name))?;
    let subject = Subject::new("Address", "", name);
    let can_hold = |node: &NodeRow| {
        node.name != scenario.name
            && node.is_alive()
            && node.api.is_some()
            && !node.problems.has(&Kind::FloatingAddress)
    };

    Some(if scenario.cluster.facts.status.nodes.iter().any(can_hold) {
        let reason = format!("{address} moves to another server");
        Line::new(&subject, Outcome::DownFor { seconds: 1 }, Cause::Address, reason)
    } else {
        Line::new(&subject, Outcome::DownUntilReturn, Cause::Address, format!("no other server can hold {address}"))
            .remedied(Remedy::manual("add a server in its network, or repair those that `phalanx status` reports"))
    })
}

fn load_balancers(scenario: &Scenario<'_>) -> impl Iterator<Item = Line> {
    scenario.cluster.facts.services.iter().filter_map(|service| {
        holder(service).filter(|node| *node == scenario.name)?;
        let address = address(service)?;
        let (namespace, name) = key(&service.metadata);
        let subject = Subject::new("Address", namespace, name);
        let line = |outcome, reason: &str| Line::new(&subject, outcome, Cause::Address, format!("{address} {reason}"));

        Some(if !scenario.has_quorum {
            line(Outcome::DownUntilReturn, "cannot move without a quorum").remedied(more_servers(scenario))
        } else if scenario
            .other_nodes()
            .any(|node| can_answer(node) && networks(node).is_none_or(|all| all.have(address)))
        {
            line(scenario.down_for(Duration::ZERO), "moves to another node")
        } else {
            line(Outcome::DownUntilReturn, "can move to no other node")
                .remedied(Remedy::manual("add a node with root in its network"))
        })
    })
}
