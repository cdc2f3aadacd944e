//! Lists and watches pods and nodes, with one task per server and kind.

use std::time::Duration;

use phalanx_cli_base::CliError;
use phalanx_cli_base::client::{ApiClient, JSON};
use phalanx_cli_base::text::{self, query};
use serde_json::Value;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::board::{Change, PodSeen, is_responsive, version};
use super::{APP, NAMESPACE};

/// Capacity of the change queue. Observers wait while it is full.
pub const CHANGES_QUEUE: usize = 4096;
/// Page size of list requests. 50,000 pods in one response would take gigabytes on both sides.
const PAGE_OBJECTS: &str = "2000";
/// Delay before reconnecting to a server that is down.
const RETRY: Duration = Duration::from_millis(20);

/// Watches the workload's pods and the nodes through every server at once. Ends when the set is dropped.
pub fn observe(clients: &[(String, ApiClient)], sender: mpsc::Sender<Change>) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    for (_, client) in clients {
        let (pods, nodes) = (client.clone(), client.clone());
        let (pod_sender, node_sender) = (sender.clone(), sender.clone());
        tasks.spawn(async move {
            let path = format!("/api/v1/namespaces/{NAMESPACE}/pods");
            forever(&pods, &path, &format!("app={APP}"), &pod_sender, true).await;
        });
        tasks.spawn(async move { forever(&nodes, "/api/v1/nodes", "", &node_sender, false).await });
    }
    tasks
}

async fn forever(client: &ApiClient, path: &str, selector: &str, sender: &mpsc::Sender<Change>, pods: bool) {
    while !sender.is_closed() {
        if let Err(error) = once(client, path, selector, sender, pods).await {
            tracing::debug!(server = %client.server, %error, "restarting the watch");
        }
        tokio::time::sleep(RETRY).await;
    }
}

/// Lists and watches pods or nodes at a path, until the server ends it.
///
/// # Errors
/// The server rejects the request or is unreachable.
pub async fn once(
    client: &ApiClient,
    path: &str,
    selector: &str,
    sender: &mpsc::Sender<Change>,
    pods: bool,
) -> Result<(), CliError> {
    let (mut changes, mut seen, mut rest): (Vec<Change>, Vec<PodSeen>, String) = Default::default();
    // All pages have the resource version of the first.
    let list = loop {
        let parameters = query(&[("labelSelector", selector), ("limit", PAGE_OBJECTS), ("continue", &rest)]);
        let list = client.get(&format!("{path}{parameters}")).await?;
        let items = text::list_at(&list, "/items");
        match pods {
            true => seen.extend(items.iter().map(PodSeen::of)),
            false => changes.extend(items.iter().map(node)),
        }
        rest = text::str_at(&list, "/metadata/continue").to_owned();
        if rest.is_empty() {
            break list;
        }
    };
    let at = text::str_at(&list, "/metadata/resourceVersion");
    if pods {
        changes.push(Change::Pods { version: version(&list), pods: seen });
    }
    for change in changes {
        if sender.send(change).await.is_err() {
            return Ok(());
        }
    }
    let parameters = query(&[("watch", "1"), ("resourceVersion", at), ("labelSelector", selector)]);
    let mut events = client.watch(&format!("{path}{parameters}"), JSON).await?;
    while let Some(event) = events.next().await {
        let (kind, object) = event?;
        let change = match (pods, kind.as_str()) {
            (true, "DELETED") => {
                Change::PodGone { uid: text::str_at(&object, "/metadata/uid").to_owned(), version: version(&object) }
            }
            (true, "ADDED" | "MODIFIED") => Change::Pod(PodSeen::of(&object)),
            (false, "ADDED" | "MODIFIED") => node(&object),
            (false, "DELETED") => Change::NodeGone { name: text::name(&object).to_owned(), version: version(&object) },
            _ => continue,
        };
        if sender.send(change).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

fn node(object: &Value) -> Change {
    Change::Node { name: text::name(object).to_owned(), ready: is_responsive(object), version: version(object) }
}
