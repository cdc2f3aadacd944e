//! The connections to all machines, and the observation of their state. Changes nothing.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use phalanx_api::replication;
use phalanx_cli_base::CliError;
use phalanx_cli_base::text::{list_at, name, str_at};
use phalanx_cli_cluster::config::{DIR, Settings};
use phalanx_cli_cluster::service;
use phalanx_pods::volumes::PROVISIONED_BY;
use phalanx_security::TokenRole as Role;
use serde_json::Value;
use tempfile::TempDir;

use crate::file::ClusterFile;
use crate::lasting::{LABEL, TAINT};
use crate::machine::Machine;
use crate::plan::Facts;
use crate::release::Binaries;
use crate::ssh::{Call, Lock, Remote};
use crate::status::Status;

/// The number of machines that are worked on at once. A jump host's sshd drops logins beyond ten.
const PARALLEL_MAX: usize = 8;
/// How long nodes that have just started get to become healthy, before their state counts as a fact.
const SETTLING: Duration = Duration::from_secs(10);
/// A server that takes longer to report the status is skipped.
const STATUS_TIMEOUT: Duration = Duration::from_secs(8);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// The machines of a cluster.
pub struct Fleet<'a> {
    pub file: &'a ClusterFile,
    pub facts: Facts,
    pub binaries: Binaries,
    remotes: BTreeMap<String, Remote>,
    /// Holds the control sockets and unpacked binaries.
    scratch: TempDir,
}

impl<'a> Fleet<'a> {
    /// Prepares the connections to the hosts of a file.
    pub fn new(file: &'a ClusterFile) -> Result<Self, CliError> {
        let scratch = tempfile::Builder::new().prefix("phalanx-").tempdir()?;
        // Whoever reaches a control socket can use its connection.
        phalanx_sys::files::keep_private(scratch.path())?;
        let (facts, binaries, remotes) = Default::default();
        let mut fleet = Self { file, facts, binaries, remotes, scratch };
        for host in &file.hosts {
            fleet.add(&host.name, &host.destination());
        }
        Ok(fleet)
    }

    fn add(&mut self, name: &str, destination: &str) {
        let socket = self.scratch.path().join(self.remotes.len().to_string());
        let remote = Remote::new(name, destination, &self.file.ssh, &socket);
        self.remotes.entry(name.to_owned()).or_insert(remote);
    }

    /// Locks the servers. The order is fixed, so that one of two applies gets all locks.
    pub async fn lock(&self) -> Result<Vec<Lock>, CliError> {
        let mut servers: Vec<_> = self.file.servers().collect();
        servers.sort_by_key(|host| host.address);
        let mut locks = Vec::new();
        for host in servers {
            locks.push(self.remotes[&host.name].lock().await?);
        }
        Ok(locks)
    }

    /// Gathers the facts.
    pub async fn observe(&mut self) -> Result<(), CliError> {
        let (file, fleet) = (self.file, &*self);
        let machines = all(file.hosts.iter().map(|host| async move {
            let dir = service::node_dir(&file.settings_of(host));
            match fleet.machine(&host.name, &dir.to_string_lossy()).await {
                Err(error) if host.role != Role::Agent => Err(error),
                found => Ok((host.name.clone(), found)),
            }
        }));
        let machines = machines.await?;
        self.facts = Facts { has_kubeconfig: file.kubeconfig().exists(), ..Facts::default() };
        for (name, found) in machines {
            match found {
                Ok(machine) => self.facts.machines.extend([(name, machine)]),
                Err(error) => self.facts.skipped.extend([(name, error.to_string())]),
            }
        }
        for machine in self.facts.machines.values() {
            self.binaries.fetch(file, &machine.arch, self.scratch.path()).await?;
        }
        self.facts.checksums = self.binaries.0.iter().map(|(arch, one)| (arch.clone(), one.sha256.clone())).collect();
        self.facts.check_versions().map_err(CliError::new)?;

        // After the machines, so that the status lists every node that has been seen to have joined.
        let up: Vec<&str> = self.facts.machines.iter().filter(|(_, one)| one.is_up).map(|(name, _)| &**name).collect();
        let servers: Vec<String> =
            file.servers().map(|host| host.name.clone()).filter(|name| up.contains(&name.as_str())).collect();
        if servers.is_empty() {
            return Ok(());
        }
        let is_settled = |status: &Status| up.iter().all(|name| status.is_healthy(name));
        let Some((server, status)) = self.status_when(&servers, SETTLING, is_settled).await else { return Ok(()) };
        let others: Vec<String> = status.members.keys().filter(|name| !up.contains(&name.as_str())).cloned().collect();
        if !others.is_empty() {
            self.facts.volumes = self.local_volumes(&server).await?;
        }
        let has_marks = |settings: Settings| [TAINT, LABEL].iter().any(|key| settings.get(key).is_some());
        let current = self.facts.machines.values().map(Machine::settings);
        if current.chain(file.hosts.iter().map(|host| file.settings_of(host))).any(has_marks) {
            self.facts.nodes = self.nodes(&server).await?;
        }
        self.facts.status = Some(status);
        self.observe_unlisted(&server, others).await;
        Ok(())
    }

    /// Looks for the machines of the members that have left the file, at the addresses that `server` knows.
    async fn observe_unlisted(&mut self, server: &str, mut names: Vec<String>) {
        let server = self.facts.machines[server].clone();
        names.retain(|name| self.file.host(name).is_none());
        let mut reachable = Vec::new();
        for name in names {
            if let Some(address) = server.address_of(&name) {
                self.add(&name, &address.to_string());
                reachable.push(name);
            }
        }
        let fleet = &*self;
        let found =
            all(reachable.iter().map(|name| async move { Ok(fleet.machine(name, service::NODE_DIR).await.ok()) }));
        let found = found.await.unwrap_or_default();
        let cluster = server.identity.map(|node| node.cluster_id);
        for (name, machine) in reachable.into_iter().zip(found) {
            // The address may belong to another machine by now.
            let is_it = |machine: &Machine| {
                let node = machine.identity.as_ref().filter(|_| machine.stray.is_none());
                node.is_some_and(|node| node.member.name == name && Some(&node.cluster_id) == cluster.as_ref())
            };
            if let Some(machine) = machine.filter(is_it) {
                self.facts.machines.insert(name, machine);
            }
        }
    }

    /// Observes one machine. An installed node may have another directory than `dir`, which takes a second call.
    async fn machine(&self, name: &str, dir: &str) -> Result<Machine, CliError> {
        let files = self.file.host(name).into_iter().flat_map(|host| self.file.files_of(host));
        let observe = Call::new("observe").set("files", &files.map(|(name, _)| name).collect::<Vec<_>>().join(" "));
        let look = async |dir: &str| {
            let output = self.remotes[name].call(&observe.clone().set("dir", dir)).await?;
            Machine::parse(&output, dir).map_err(|why| CliError::new(format!("{name}: {why}")))
        };
        let machine = look(dir).await?;
        match machine.settings().text(DIR) {
            Some(own) if machine.is_installed() && own != dir => look(own).await,
            _ => Ok(machine),
        }
    }

    /// Polls the status until `is_done` or the timeout. Returns the last one with a leader, and the server that had it.
    pub async fn status_when(
        &self,
        servers: &[String],
        timeout: Duration,
        is_done: impl Fn(&Status) -> bool,
    ) -> Option<(String, Status)> {
        let (deadline, mut last) = (Instant::now() + timeout, None);
        loop {
            for server in servers {
                let answer = self.call(server, Call::new("status").within(STATUS_TIMEOUT)).await;
                if let Some(status) =
                    answer.ok().and_then(|text| Status::of(&serde_json::from_str::<Value>(&text).ok()?))
                {
                    last = Some((server.clone(), status));
                    break;
                }
            }
            if last.as_ref().is_some_and(|(_, status)| is_done(status)) || Instant::now() >= deadline {
                return last;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Returns the volumes that are tied to one node, by node.
    pub async fn local_volumes(&self, server: &str) -> Result<BTreeMap<String, Vec<String>>, CliError> {
        let list = self.call(server, Call::phalanx(&["get", "persistentvolumes", "-o", "json"])).await?;
        Ok(local_volumes(&serde_json::from_str::<Value>(&list)?))
    }

    /// Returns the Node objects, by name.
    pub async fn nodes(&self, server: &str) -> Result<BTreeMap<String, Value>, CliError> {
        let list = self.call(server, Call::phalanx(&["get", "nodes", "-o", "json"])).await?;
        let list: Value = serde_json::from_str(&list)?;
        Ok(list_at(&list, "/items").iter().map(|node| (name(node).to_owned(), node.clone())).collect())
    }

    /// Runs a function on an observed machine, with its node's directory.
    pub async fn call(&self, name: &str, call: Call) -> Result<String, CliError> {
        let (remote, call) = self.on(name, call);
        remote.call(&call).await
    }

    /// Returns the connection to an observed machine, and the call with its node's directory.
    pub fn on(&self, name: &str, call: Call) -> (&Remote, Call) {
        (&self.remotes[name], call.set("dir", &self.facts.machines[name].dir))
    }

    /// Ends all connections.
    pub async fn close(self) {
        futures::stream::iter(self.remotes.values()).for_each_concurrent(PARALLEL_MAX, Remote::close).await;
    }
}

/// Runs work on several machines to its end, and reports every failure.
pub async fn all<T>(work: impl Iterator<Item = impl Future<Output = Result<T, CliError>>>) -> Result<Vec<T>, CliError> {
    let results: Vec<_> = futures::stream::iter(work).buffered(PARALLEL_MAX).collect().await;
    let failures: Vec<String> =
        results.iter().filter_map(|result| result.as_ref().err().map(ToString::to_string)).collect();
    match failures.is_empty() {
        true => Ok(results.into_iter().flatten().collect()),
        false => Err(CliError::Message(failures.join("\n"))),
    }
}

/// Returns the volumes that are tied to one node, by node. A bound one is named after its claim.
fn local_volumes(list: &Value) -> BTreeMap<String, Vec<String>> {
    let mut volumes = BTreeMap::<String, Vec<String>>::new();
    // A replicated volume gets another copy by itself.
    let is_tied = |volume: &&Value| volume["metadata"]["annotations"][PROVISIONED_BY] != replication::PROVISIONER;
    for volume in list_at(list, "/items").iter().filter(is_tied) {
        let terms = list_at(volume, "/spec/nodeAffinity/required/nodeSelectorTerms").iter();
        let rules =
            terms.flat_map(|term| list_at(term, "/matchExpressions").iter().chain(list_at(term, "/matchFields")));
        let nodes: Vec<&Value> =
            rules.filter(|rule| rule["operator"] == "In").flat_map(|rule| list_at(rule, "/values")).collect();
        if let [Value::String(node)] = nodes[..] {
            let shown = match str_at(volume, "/spec/claimRef/name") {
                "" => name(volume).to_owned(),
                claim => format!("{}/{claim}", str_at(volume, "/spec/claimRef/namespace")),
            };
            volumes.entry(node.clone()).or_default().push(shown);
        }
    }
    volumes
}
