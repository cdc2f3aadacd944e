//! The API client of a task: the pod's service account token, over whichever API server responds.
//!
//! The agent rotates the token and the CA certificate, and each request uses the current ones. A request moves to the
//! next server only if repeating it is safe: it is a `GET`, or no connection was established.
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use hyper::{Method, Request, Response, StatusCode};
use kube::client::Body;
use kube::{Client, Config};
use parking_lot::Mutex;
use tokio::sync::watch;
use tower::BoxError;

/// Where Kubernetes mounts the token and the CA certificate.
pub(super) const ACCOUNT_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// A name that the certificates of servers contain, and those of other nodes do not.
const SERVER_NAME: &str = "kubernetes.default.svc";
/// How long a request waits for one server to accept its connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request waits for the node to know a server. A task may start before that.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The addresses of the API servers, best first.
pub(super) type Endpoints = watch::Receiver<Vec<SocketAddr>>;

/// Why a task has no API client, or why its request could not be sent.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// The pod does not mount its service account token.
    #[error("the pod {pod} has no service account token; set automountServiceAccountToken: true in its spec")]
    NoToken {
        /// The pod's name.
        pod: String,
    },
    /// The node knows no API server.
    #[error("this node knows no API server; check that it can reach the cluster's servers")]
    NoServer,
}

/// Creates a client with the credentials in the directory `account`.
pub(super) fn new(account: PathBuf, namespace: &str, endpoints: watch::Receiver<Option<Endpoints>>) -> Client {
    // kube panics if the program links several crypto providers and has not chosen one.
    let _ = phalanx_sys::tls::provider().install_default();
    let servers = Arc::new(Servers { account, endpoints, current: Mutex::default() });
    let service = tower::service_fn(move |request: Request<Body>| {
        let servers = servers.clone();
        async move { servers.send(request).await }
    });
    Client::new(service, namespace)
}

struct Servers {
    account: PathBuf,
    endpoints: watch::Receiver<Option<Endpoints>>,
    current: Mutex<Option<Current>>,
}

/// The server that responded last. It is preferred until the list of servers or the credentials change.
#[derive(Clone)]
struct Current {
    among: Vec<SocketAddr>,
    credentials: Option<(Vec<u8>, Vec<u8>)>,
    address: SocketAddr,
    client: Client,
}

impl Servers {
    async fn send(&self, request: Request<Body>) -> Result<Response<Body>, BoxError> {
        let known = tokio::time::timeout(DISCOVERY_TIMEOUT, self.addresses()).await;
        let among = known.ok().flatten().ok_or(ClientError::NoServer)?;
        // kube rereads the files only once a minute, but a replaced CA or token key is rejected at once.
        let read = |file: &str| std::fs::read(self.account.join(file)).ok();
        let credentials = read("token").zip(read("ca.crt"));
        let is_valid = |current: &Current| credentials.is_none() || current.credentials == credentials;
        let current = self.current.lock().clone().filter(is_valid).filter(|current| current.among == among);
        let mut order = among.clone();
        order.sort_by_key(|address| current.as_ref().is_none_or(|current| current.address != *address));
        let (head, mut body) = request.into_parts();
        let mut failure: BoxError = ClientError::NoServer.into();
        let last = order.last().copied();
        for address in order {
            let client = match &current {
                Some(current) if current.address == address => current.client.clone(),
                _ => connect(&self.account, address)?,
            };
            let copy = body.try_clone();
            let may_go_on = head.method == Method::GET && copy.is_some() && Some(address) != last;
            let error = match client.send(Request::from_parts(head.clone(), body)).await {
                // A stale server refuses watches.
                Ok(response) if may_go_on && response.status() == StatusCode::SERVICE_UNAVAILABLE => {
                    body = copy.unwrap_or_else(Body::empty);
                    continue;
                }
                Ok(response) => {
                    *self.current.lock() = Some(Current { among, credentials, address, client });
                    return Ok(response);
                }
                Err(error) => error,
            };
            match copy.filter(|_| head.method == Method::GET || is_unsent(&error)) {
                Some(copy) => (body, failure) = (copy, error.into()),
                None => return Err(error.into()),
            }
        }
        Err(failure)
    }

    /// Waits until the node knows a server. Returns `None` if the node has stopped.
    async fn addresses(&self) -> Option<Vec<SocketAddr>> {
        let mut set = self.endpoints.clone();
        let mut endpoints = set.wait_for(Option::is_some).await.ok()?.clone()?;
        let addresses = endpoints.wait_for(|addresses| !addresses.is_empty()).await.ok()?.clone();
        Some(addresses)
    }
}

fn connect(account: &Path, address: SocketAddr) -> Result<Client, BoxError> {
    let mut config = Config::new(format!("https://{address}").parse()?);
    config.auth_info.token_file = Some(account.join("token").to_string_lossy().into_owned());
    config.root_cert_file = Some(account.join("ca.crt"));
    // The file takes precedence. With `None`, kube would also load the system's roots, and fail if there are none.
    config.root_cert = Some(Vec::new());
    config.tls_server_name = Some(SERVER_NAME.to_owned());
    config.connect_timeout = Some(CONNECT_TIMEOUT);
    Ok(Client::try_from(config)?)
}

/// Whether the request failed before any of it was sent.
fn is_unsent(error: &kube::Error) -> bool {
    let kube::Error::Service(error) = error else { return false };
    error.downcast_ref::<hyper_util::client::legacy::Error>().is_some_and(|error| error.is_connect())
}
