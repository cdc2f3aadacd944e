//! The clusters of one console, and their health.
//!
//! Each has its own credentials and connects at its first use, so that none delays another. The overview never waits
//! for a cluster: it gets the last result, and starts the next probe.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, header};
use parking_lot::Mutex;
use phalanx_api::Status;
use phalanx_cli_base::client::{ACCEPT_TABLE, JSON, KnownContext};
use phalanx_cli_base::text::{counted, list_at, query, str_at};
use phalanx_cli_base::{CliError, Global};
use phalanx_cli_kubectl::proxy::forward::Forwarder;
use phalanx_operations::Routes;
use serde_json::{Value, json};
use tokio::time::{Instant, timeout};

use super::machines::Machines;

/// How long a request waits for the connection, which includes a credential plugin.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The pause after a failed connection. A credential plugin may open a browser window at each run.
const CONNECT_PAUSE: Duration = Duration::from_secs(30);
const PROBE_TIMEOUT: Duration = Duration::from_secs(30);
const PROBE_PAUSE: Duration = Duration::from_secs(3);
/// The largest response that a probe reads. A larger one counts as not readable.
const ANSWER_BYTES_MAX: usize = 16 << 20;
const PAGE_NODES: &str = "500";

/// The clusters, the default one first. Never empty.
pub struct Clusters(Vec<Arc<Cluster>>);

/// One cluster with one user.
pub struct Cluster {
    pub machines: Machines,
    pub operations: Routes,
    pub server: String,
    pub namespace: String,
    /// `None` if flags select the cluster.
    context: Option<KnownContext>,
    flags: Global,
    connection: tokio::sync::Mutex<Connection>,
    health: Mutex<Health>,
}

enum Connection {
    Untried,
    Open(Arc<Forwarder>),
    Failed { why: String, at: Instant },
}

struct Health {
    last: Value,
    /// `None` during a probe.
    due: Option<Instant>,
}

impl Clusters {
    /// Returns all clusters of the kubeconfig without contacting them. If there is only one, or flags select one,
    /// connects to it.
    ///
    /// # Errors
    /// The kubeconfig or the credentials of the only cluster are invalid.
    pub async fn open(global: &Global) -> Result<Self, CliError> {
        // Flags such as `--token` are meant for one cluster, and must not reach others.
        let is_chosen = global.context.is_some() || global.reach.words().next().is_some();
        let contexts = KnownContext::all(global);
        if !is_chosen && contexts.iter().any(|other| other.cluster != contexts[0].cluster) {
            let cluster = |context: KnownContext| {
                let (flags, server) = (context.flags(global), context.server.clone());
                let namespace = global.namespace.as_deref().or(context.namespace.as_deref()).unwrap_or("default");
                let namespace = namespace.to_owned();
                Cluster::new(Some(context), flags, server, namespace, Connection::Untried)
            };
            return Ok(Self(contexts.into_iter().map(cluster).collect()));
        }
        let (flags, forwarder) = (global.clone(), Arc::new(Forwarder::open(global).await?));
        let client = forwarder.now().await.client;
        Ok(Self(vec![Cluster::new(None, flags, client.server, client.namespace, Connection::Open(forwarder))]))
    }

    /// The cluster of requests that name none.
    pub fn first(&self) -> &Arc<Cluster> {
        &self.0[0]
    }

    /// Returns the cluster with this name, or the first without a name.
    ///
    /// # Errors
    /// 400 for an unknown name, which never falls back to another cluster.
    pub fn named(&self, name: Option<&str>) -> Result<&Arc<Cluster>, Status> {
        let Some(name) = name else { return Ok(self.first()) };
        let found = self.0.iter().find(|cluster| cluster.context.as_ref().is_some_and(|known| known.name == name));
        found.ok_or_else(|| Status::bad_request(format!("this console has no context {name:?}")))
    }

    /// Returns what the console shows, for the line with its URL.
    pub fn title(&self) -> String {
        match self.0.as_slice() {
            [one] => one.server.clone(),
            all => format!("{} contexts", all.len()),
        }
    }

    /// Lists the contexts with their last known health. The list is empty if the console has only one cluster.
    pub fn list(&self) -> Value {
        let rows = self.0.iter().filter_map(|cluster| {
            let context = cluster.context.as_ref()?;
            let health = cluster.health.lock().last.clone();
            Some(json!({
                "name": context.name, "aliases": context.aliases, "user": context.user,
                "server": cluster.server, "namespace": cluster.namespace, "health": health,
            }))
        });
        json!({"contexts": rows.collect::<Vec<_>>()})
    }

    /// Starts the probes that are due, at most one at a time for each cluster.
    pub fn probe(&self) {
        for cluster in &self.0 {
            if cluster.health.lock().due.take_if(|due| *due <= Instant::now()).is_none() {
                continue;
            }
            let cluster = Arc::clone(cluster);
            phalanx_sys::spawn(async move {
                let late = |_| failed(503, &format!("no response within {} s", PROBE_TIMEOUT.as_secs()));
                let last = timeout(PROBE_TIMEOUT, cluster.probe()).await.unwrap_or_else(late);
                *cluster.health.lock() = Health { last, due: Some(Instant::now() + PROBE_PAUSE) };
            });
        }
    }
}

impl Cluster {
    fn new(
        context: Option<KnownContext>,
        flags: Global,
        server: String,
        namespace: String,
        now: Connection,
    ) -> Arc<Self> {
        let health = Mutex::new(Health { last: json!({"state": "Connecting"}), due: Some(Instant::now()) });
        let machines = Machines::near(&flags, &server);
        Arc::new(Self {
            machines,
            operations: Routes::default(),
            server,
            namespace,
            context,
            flags,
            connection: now.into(),
            health,
        })
    }

    /// Returns the connection, and opens it if necessary.
    ///
    /// # Errors
    /// The context or its credentials are unusable, or connecting takes too long.
    pub async fn forwarder(&self) -> Result<Arc<Forwarder>, CliError> {
        let connect = async {
            let mut connection = self.connection.lock().await;
            match &*connection {
                Connection::Open(forwarder) => return Ok(Arc::clone(forwarder)),
                Connection::Failed { why, at } if at.elapsed() < CONNECT_PAUSE => return Err(why.clone()),
                _ => {}
            }
            let opened = Forwarder::open(&self.flags).await.map(Arc::new).map_err(|error| error.to_string());
            *connection = match &opened {
                Ok(forwarder) => Connection::Open(Arc::clone(forwarder)),
                Err(why) => Connection::Failed { why: why.clone(), at: Instant::now() },
            };
            opened
        };
        let late = |_| {
            let seconds = CONNECT_TIMEOUT.as_secs();
            Err(format!("not connected after {seconds} s: its servers or its credential plugin do not respond"))
        };
        timeout(CONNECT_TIMEOUT, connect).await.unwrap_or_else(late).map_err(CliError::Message)
    }

    /// Asks the cluster for its health. Uses only Kubernetes' API for the state, and omits what the user may not read.
    async fn probe(&self) -> Value {
        let forwarder = match self.forwarder().await {
            Ok(forwarder) => forwarder,
            Err(error) => return failed(503, &error.to_string()),
        };
        // This request opens the connection, which on a slow link takes longer than `/readyz` may.
        let (code, version) = get(&forwarder, "/version", JSON).await;
        if code != 200 {
            return failed(code, version["message"].as_str().unwrap_or("it does not respond like an API server"));
        }
        let (code, ready) = get(&forwarder, "/readyz", "*/*").await;
        if code >= 500 {
            return failed(code, ready["message"].as_str().unwrap_or("the API server is not ready"));
        }
        let (nodes, (_, status)) = tokio::join!(nodes(&forwarder), get(&forwarder, "/phalanx/v1/status", JSON));
        health(&version, nodes, &status)
    }
}

/// Returns the status code and the body, which is null unless it is JSON.
async fn get(forwarder: &Forwarder, path: &str, accept: &str) -> (u16, Value) {
    let request = Request::get(path).header(header::ACCEPT, accept).body(Body::empty());
    let Ok(request) = request else { return (400, Value::Null) };
    let (head, body) = forwarder.carry(request).await.into_parts();
    let body = axum::body::to_bytes(body, ANSWER_BYTES_MAX).await.unwrap_or_default();
    (head.status.as_u16(), serde_json::from_slice(&body).unwrap_or_default())
}

/// Returns the numbers of Ready nodes and of all nodes, if they can be listed.
async fn nodes(forwarder: &Forwarder) -> Option<(u64, u64)> {
    let (mut ready, mut all, mut next) = (0, 0, String::new());
    loop {
        let asked = query(&[("limit", PAGE_NODES), ("includeObject", "None"), ("continue", &next)]);
        let (_, page) = get(forwarder, &format!("/api/v1/nodes{asked}"), ACCEPT_TABLE).await;
        let column = list_at(&page, "/columnDefinitions").iter().position(|column| column["name"] == "Status")?;
        for row in list_at(&page, "/rows") {
            all += 1;
            ready += u64::from(row["cells"][column].as_str().is_some_and(|status| status.starts_with("Ready")));
        }
        next = str_at(&page, "/metadata/continue").to_owned();
        if next.is_empty() {
            return Some((ready, all));
        }
    }
}

fn failed(code: u16, why: &str) -> Value {
    match code {
        401 => json!({"state": "Unauthorized", "problems": ["the credentials are invalid or have expired"]}),
        403 => json!({"state": "Unauthorized", "problems": [why]}),
        _ => json!({"state": "Unavailable", "problems": [why]}),
    }
}

/// Summarizes the responses of a cluster that serves. Only Phalanx has a `status`.
fn health(version: &Value, nodes: Option<(u64, u64)>, status: &Value) -> Value {
    let missing = nodes.map_or(0, |(ready, all)| all - ready);
    let state = match nodes {
        None => "Reachable",
        Some(_) if missing > 0 => "Degraded",
        Some(_) => "Healthy",
    };
    let problems = (missing > 0).then(|| format!("{} not Ready", counted(missing, "node")));
    json!({
        "state": state,
        "version": version["gitVersion"],
        "nodes": nodes.map(|(ready, all)| json!({"ready": ready, "all": all})),
        "leader": status["leader"],
        "problems": problems.as_slice(),
        "advice": list_at(status, "/advice"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_healthy_only_if_all_its_nodes_are_known_to_be_ready() {
        let state = |nodes| health(&json!({}), nodes, &Value::Null)["state"].clone();
        assert_eq!([Some((3, 3)), Some((2, 3)), None].map(state), ["Healthy", "Degraded", "Reachable"]);
        assert_eq!(failed(401, "Unauthorized")["state"], "Unauthorized");
    }
}
