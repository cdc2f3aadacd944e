//! `network_mode: service:NAME`: a guest service becomes a second container in the pod of the host that it names.
//!
//! The host is a sidecar, so it starts before its guests and stops after them, as a VPN must.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Value, json};

use crate::mounts::Mounts;
use crate::project::{Project, Service};
use crate::{Error, container, workload};

/// Moves the guests into their hosts, which take over their dependencies and dependents.
pub(crate) fn join(services: Vec<Service<'_>>) -> Result<Vec<Service<'_>>, Error> {
    let hosts = hosts(&services)?;
    if hosts.is_empty() {
        return Ok(services);
    }

    let (mut guests, mut pods): (Vec<_>, Vec<_>) = services.into_iter().partition(|of| hosts.contains_key(of.written));
    for on in pods.iter_mut().chain(&mut guests).flat_map(|service| &mut service.dependencies) {
        let Some(host) = hosts.get(on.service.as_str()) else { continue };
        on.key.warn(format!("{} runs in the pod of {host}, so the condition applies to that pod", on.service));
        on.service = (*host).to_owned();
    }

    for mut guest in guests {
        let host = hosts[guest.written];
        let Some(at) = pods.iter().position(|pod| pod.written == host) else { continue };
        for on in std::mem::take(&mut guest.dependencies) {
            if on.service == host {
                guest.dependencies.push(on);
            } else if awaits(&pods, &on.service, host) {
                on.key.warn(format!("ignored: this service starts with {host}, for which {} waits", on.service));
            } else {
                pods[at].dependencies.push(on);
            }
        }
        guest.name.clone_from(&pods[at].name);
        pods[at].guests.push(guest);
    }
    Ok(pods)
}

/// The host of each guest. A guest's guest has the same host.
fn hosts<'a>(services: &[Service<'a>]) -> Result<BTreeMap<&'a str, &'a str>, Error> {
    let mut named = BTreeMap::new();
    for service in services {
        let key = service.key.get("network_mode");
        let mode = key.word()?.unwrap_or_default();
        let (name, host) = match mode.split_once(':') {
            Some(("service", name)) => (name, services.iter().find(|of| of.written == name)),
            Some(("container", name)) => (name, services.iter().find(|of| of.key.value["container_name"] == name)),
            _ => continue,
        };
        let missing = || key.error(format!("{name:?} is not in this project, or its profile is not active"));
        named.insert(service.written, (host.ok_or_else(missing)?.written, key));
    }

    let mut hosts = BTreeMap::new();
    for (guest, (first, key)) in &named {
        let chain = std::iter::successors(Some(*first), |host| named.get(host).map(|(next, _)| *next));
        let host = chain.take(named.len()).find(|host| !named.contains_key(host));
        hosts.insert(*guest, host.ok_or_else(|| key.error("the services use each other's networks"))?);
    }
    Ok(hosts)
}

/// Whether `service` waits for `other`, directly or through further services.
fn awaits(services: &[Service], service: &str, other: &str) -> bool {
    let by_name: BTreeMap<&str, &Service> = services.iter().map(|of| (of.written, of)).collect();
    let mut seen = BTreeSet::from([service]);
    let mut next = vec![service];
    while let Some(name) = next.pop() {
        let dependencies = by_name.get(name).into_iter().flat_map(|of| &of.dependencies);
        next.extend(dependencies.map(|on| on.service.as_str()).filter(|name| seen.insert(*name)));
    }
    seen.contains(other)
}

/// Returns the `initContainers` and the `containers` of a service's pod.
pub(crate) fn containers(
    project: &Project,
    service: &Service,
    mounts: &mut Mounts,
) -> Result<(Vec<Value>, Vec<Value>), Error> {
    let mut own = container::of(project, service, mounts)?;
    if service.guests.is_empty() {
        return Ok((Vec::new(), vec![own]));
    }

    for member in service.members() {
        check(member, service)?;
    }
    let mut guests = Vec::new();
    for guest in &service.guests {
        let ports = guest.key.get("ports");
        if !ports.items()?.is_empty() {
            return Err(
                ports.error(format!("as with Docker, publish them in {}, which has the network", service.written))
            );
        }
        guests.push(container::of(project, guest, mounts)?);
    }

    // The guests start once the sidecar's startup probe has succeeded.
    let is_awaited =
        service.guests.iter().flat_map(|guest| &guest.dependencies).any(|on| on.condition == workload::HEALTHY);
    own["startupProbe"] = if is_awaited { json!(container::startup_probe(&service.key)?) } else { Value::Null };
    own["restartPolicy"] = "Always".into();
    Ok((vec![own], guests))
}

/// Rejects what would apply to the other containers too.
fn check(member: &Service, host: &Service) -> Result<(), Error> {
    let shared = format!("the service shares the pod of {} because of network_mode", host.written);
    if workload::replicas(&member.key)? != Some(1) {
        return Err(member.key.error(format!("{shared}, so it must have exactly one replica")));
    }

    let user = member.key.get("user");
    if user.word()?.is_some_and(|name| container::ids(&name).is_none()) {
        return Err(user.error(format!("{shared}, so the user must be a number")));
    }
    Ok(())
}
