//! An operator built on the `Controller` of kube-rs. It publishes each `Page` as a ConfigMap that a web server can
//! mount, and as a file outside the cluster. `operator.yaml` defines the CRD, and the operator's service account and
//! role.
//!
//!     cargo run --example operator           # demo: runs the operator in a pod of an embedded cluster
//!     cargo run --example operator -- run    # runs against your kubeconfig's cluster, or in-cluster in a pod
//!
//! A page owns its ConfigMap, so the garbage collector deletes that. A finalizer deletes the file. `kube_runtime` is
//! the crate that `kube` re-exports as `kube::runtime` with its `runtime` feature.

use std::collections::BTreeMap;
use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use kube_runtime::controller::{self, Action, Controller};
use kube_runtime::finalizer::{Error as FinalizerError, Event, finalizer};
use kube_runtime::watcher;
use phalanx::k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use phalanx::k8s_openapi::api::core::v1::{ConfigMap, Pod, ServiceAccount};
use phalanx::k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx::kube::api::{
    Api, ApiResource, DeleteParams, GroupVersionKind, Object, Patch, PatchParams, PostParams, Resource, ResourceExt,
};
use phalanx::kube::config::{AuthInfo, Kubeconfig};
use phalanx::kube::{self, Client};
use phalanx::runtime::shim::run_shim_if_invoked;
use phalanx::{Cluster, LogOptions};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

const MANIFEST: &str = include_str!("operator.yaml");
/// The name of the operator's service account, pod and field manager.
const NAME: &str = "page-operator";
const MANAGED: &str = "app.kubernetes.io/managed-by";
/// Keeps a page from being deleted until its file has been removed.
const FINALIZER: &str = "example.phalanx.dev/published";
/// The delay before a failed reconciliation is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);
const TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Clone, Debug, Serialize, Deserialize)]
struct PageSpec {
    text: String,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct PageStatus {
    config_map: String,
    observed_generation: Option<i64>,
}

type Page = Object<PageSpec, PageStatus>;

#[derive(Debug, thiserror::Error)]
enum Failure {
    #[error(transparent)]
    Api(#[from] kube::Error),
    #[error(transparent)]
    File(#[from] io::Error),
}

fn pages() -> ApiResource {
    ApiResource::from_gvk_with_plural(&GroupVersionKind::gvk("example.phalanx.dev", "v1", "Page"), "pages")
}

/// Returns the path of a page's file, in the directory `$SITE`.
fn file(page: &Page) -> PathBuf {
    let site = std::env::var_os("SITE").map_or_else(|| std::env::temp_dir().join("pages"), PathBuf::from);
    site.join(format!("{}.{}.html", page.namespace().unwrap_or_default(), page.name_any()))
}

/// Updates a page's ConfigMap and file to match its spec. Idempotent.
async fn publish(client: &Client, page: &Page) -> Result<Action, Failure> {
    let (resource, namespace, name) = (pages(), page.namespace().unwrap_or_default(), page.name_any());
    let text = page.spec.text.replace('&', "&amp;").replace('<', "&lt;");
    let html = format!("<h1>{text}</h1>\n");
    let file = file(page);
    if let Some(site) = file.parent() {
        tokio::fs::create_dir_all(site).await?;
    }
    tokio::fs::write(&file, &html).await?;

    let map = ConfigMap {
        metadata: ObjectMeta {
            name: Some(name.clone()),
            labels: Some(BTreeMap::from([(MANAGED.to_owned(), NAME.to_owned())])),
            owner_references: page.controller_owner_ref(&resource).map(|owner| vec![owner]),
            ..ObjectMeta::default()
        },
        data: Some(BTreeMap::from([("index.html".to_owned(), html)])),
        ..ConfigMap::default()
    };
    let as_owner = PatchParams::apply(NAME).force();
    let maps: Api<ConfigMap> = Api::namespaced(client.clone(), &namespace);
    maps.patch(&name, &as_owner, &Patch::Apply(map)).await?;
    let status = PageStatus { config_map: name.clone(), observed_generation: page.metadata.generation };
    let status = json!({"apiVersion": resource.api_version, "kind": resource.kind, "status": status});
    let pages: Api<Page> = Api::namespaced_with(client.clone(), &namespace, &resource);
    pages.patch_status(&name, &as_owner, &Patch::Apply(status)).await?;
    Ok(Action::await_change())
}

/// Removes the file of a deleted page, which the garbage collector cannot do.
async fn withdraw(page: &Page) -> Result<Action, Failure> {
    match tokio::fs::remove_file(file(page)).await {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(Action::await_change()),
    }
}

/// Called whenever a page or its ConfigMap changes, and once for each page at the start.
async fn reconcile(page: Arc<Page>, client: Arc<Client>) -> Result<Action, FinalizerError<Failure>> {
    let namespace = page.namespace().unwrap_or_default();
    let pages: Api<Page> = Api::namespaced_with(Client::clone(&client), &namespace, &pages());
    let work = |event: Event<Page>| async move {
        match event {
            Event::Apply(page) => publish(&client, &page).await,
            Event::Cleanup(page) => withdraw(&page).await,
        }
    };
    finalizer(&pages, FINALIZER, page, work).await
}

fn error_policy(_page: Arc<Page>, _error: &FinalizerError<Failure>, _client: Arc<Client>) -> Action {
    Action::requeue(RETRY_DELAY)
}

/// Runs the controller until the process receives a signal.
async fn run() -> Result<(), Box<dyn Error>> {
    let client = Client::try_default().await?;
    let all: Api<Page> = Api::all_with(client.clone(), &pages());
    let config_maps: Api<ConfigMap> = Api::all(client.clone());
    let managed = watcher::Config::default().labels(&format!("{MANAGED}={NAME}"));
    Controller::new_with(all, watcher::Config::default(), pages())
        .owns(config_maps, managed)
        .shutdown_on_signal()
        .run(reconcile, error_policy, Arc::new(client))
        .for_each(|done| async move {
            match done {
                Ok((page, _)) => println!("reconciled {page}"),
                // The page has been deleted in the meantime.
                Err(controller::Error::ObjectNotFound(_)) => {}
                Err(error) => eprintln!("{error}"),
            }
        })
        .await;
    Ok(())
}

/// Returns a kubeconfig with only the permissions of the operator's service account.
async fn account_kubeconfig(cluster: &Cluster) -> Result<Kubeconfig, Box<dyn Error>> {
    let accounts: Api<ServiceAccount> = Api::namespaced(cluster.client().await?, "default");
    let wanted = TokenRequest { spec: Some(TokenRequestSpec::default()), ..TokenRequest::default() };
    let given = accounts.create_token_request(NAME, &PostParams::default(), &wanted).await?;
    let token = given.status.and_then(|status| status.token).ok_or("the token request returned no token")?;
    let mut kubeconfig = Kubeconfig::from_yaml(&cluster.kubeconfig().await?)?;
    for user in &mut kubeconfig.auth_infos {
        user.auth_info = Some(AuthInfo { token: Some(token.clone().into()), ..AuthInfo::default() });
    }
    Ok(kubeconfig)
}

/// Returns the operator's pod, which runs this program as a plain process. A pod with a real image needs no
/// `KUBECONFIG`, because its service account token is mounted at the standard path.
fn pod(program: &Path, kubeconfig: &Path, site: &Path) -> Value {
    let env = json!([{"name": "KUBECONFIG", "value": kubeconfig}, {"name": "SITE", "value": site}]);
    let container = json!({"name": "operator", "image": "none", "command": [program, "run"], "env": env});
    let spec = json!({"serviceAccountName": NAME, "runtimeClassName": "process", "containers": [container]});
    json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": NAME}, "spec": spec})
}

fn html(map: &ConfigMap) -> &str {
    map.data.as_ref().and_then(|data| data.get("index.html")).map_or("", String::as_str)
}

async fn demo() -> Result<(), Box<dyn Error>> {
    let page = |text: &str| {
        let page = json!({"apiVersion": "example.phalanx.dev/v1", "kind": "Page", "metadata": {"name": "hello"}, "spec": {"text": text}});
        page.to_string()
    };
    let program = std::env::current_exe()?;
    let cluster = Cluster::builder().processes(&program).start().await?;
    cluster.apply_yaml(&format!("{MANIFEST}---\n{}\n", page("Hello"))).await?;
    let (kubeconfig, site) = (cluster.dir().join("page-operator.json"), cluster.dir().join("site"));
    std::fs::write(&kubeconfig, serde_json::to_vec(&account_kubeconfig(&cluster).await?)?)?;
    cluster.apply_yaml(&pod(&program, &kubeconfig, &site).to_string()).await?;

    let contains = |text: &'static str| move |map: &ConfigMap| html(map).contains(text);
    let map = cluster.wait_for("default", "hello", contains("Hello"), TIMEOUT).await?;
    print!("created: {}", html(&map));
    cluster.apply_yaml(&page("Good morning")).await?;
    let map = cluster.wait_for("default", "hello", contains("Good morning"), TIMEOUT).await?;
    print!("updated: {}", html(&map));

    cluster.delete::<ConfigMap>("default", "hello").await?;
    let is_new = |new: &ConfigMap| new.metadata.uid != map.metadata.uid;
    let map = cluster.wait_for("default", "hello", is_new, TIMEOUT).await?;
    print!("deleted and recreated: {}", html(&map));

    let pages: Api<Page> = Api::namespaced_with(cluster.client().await?, "default", &pages());
    pages.delete("hello", &DeleteParams::default()).await?;
    cluster.wait_gone::<ConfigMap>("default", "hello", TIMEOUT).await?;
    if std::fs::read_dir(&site)?.next().is_some() {
        return Err("the page was deleted before its file was removed".into());
    }
    println!("deleted the page; its ConfigMap and its file were removed too");

    let pod = cluster.get::<Pod>("default", NAME).await?;
    println!("log of the operator's pod on {}:", pod.spec.and_then(|spec| spec.node_name).unwrap_or_default());
    print!("{}", cluster.logs("default", NAME, &LogOptions::default()).await?);
    cluster.shutdown().await?;
    Ok(())
}

fn main() -> Result<(), Box<dyn Error>> {
    // This program is also the shim of the operator's pod.
    run_shim_if_invoked();
    let runtime = tokio::runtime::Runtime::new()?;
    match std::env::args().nth(1).as_deref() {
        Some("run") => runtime.block_on(run()),
        _ => runtime.block_on(demo()),
    }
}
