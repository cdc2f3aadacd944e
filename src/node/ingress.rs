//! The node's side of Ingress: keeps its ports open while Ingresses exist, and keeps their certificates up to date.
//!
//! The proxy (`network::ingress`) outlives the actor, so that open connections survive a restart. An unreachable
//! control plane changes nothing.
//!
//! If several nodes share a machine, one binds the ports and the others retry every 100 ms. `SO_REUSEPORT` would avoid
//! that gap, but would mix the clients of two clusters of the same user. A node condition reports whether the node has
//! the ports, and determines the addresses in an Ingress's status.
use std::collections::BTreeMap;
use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use phalanx_actors::{Actor, Ctx, Exit};
use tokio::sync::Notify;
use tokio::time::{sleep, timeout};

use super::env::SourceKind;
use super::services::Services;
use super::{ControlPlane, ControlPlaneError};
use phalanx_network::ingress::routes::SecretRef;
use phalanx_network::ingress::{IngressPorts, IngressProxy, Needs, Scheme, certified};

/// The retry interval for a port that is in use. This bounds the outage when the node that holds the port dies and
/// another shares its machine.
const IN_USE_RETRY_MS: u64 = 100;
/// The retry interval after any other bind error.
const BIND_RETRY_MS: u64 = 5_000;
/// The interval between checks for changed certificates.
const POLL_MS: u64 = 10_000;
/// The interval while a certificate is missing. Most are created right after their Ingress.
const MISSING_POLL_MS: u64 = 1_000;

/// The state of the node's Ingress ports, for its condition.
#[derive(Default)]
pub(super) struct Openings {
    state: Mutex<Option<Result<String, String>>>,
    changed: Notify,
}

impl Openings {
    /// The listening addresses, or the reason why the node is not listening. `None` if there is no Ingress.
    pub fn state(&self) -> Option<Result<String, String>> {
        self.state.lock().clone()
    }

    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    fn set(&self, state: Option<Result<String, String>>) {
        let before = std::mem::replace(&mut *self.state.lock(), state.clone());
        if before == state {
            return;
        }
        match &state {
            Some(Ok(at)) => tracing::info!(at, "serving Ingress traffic"),
            Some(Err(why)) => tracing::warn!(why, "cannot serve Ingress traffic on this node; retrying"),
            None => tracing::info!("no Ingress is left to serve"),
        }
        self.changed.notify_one();
    }
}

/// The actor `ingress`.
#[derive(Clone)]
pub struct IngressActor {
    pub(super) host_ip: IpAddr,
    pub(super) ports: IngressPorts,
    pub(super) services: Arc<Services>,
    pub(super) openings: Arc<Openings>,
    pub(super) control: Arc<dyn ControlPlane>,
}

impl Actor for IngressActor {
    fn started(&mut self, ctx: &mut Ctx<Self>) -> Result<(), Exit> {
        if let IngressPorts::On { http, https } = self.ports {
            let Self { host_ip, services, openings, .. } = self.clone();
            let ports = [(Scheme::Http, http), (Scheme::Https, https)];
            ctx.spawn(async move { listen(services.ingress(), &openings, host_ip, ports).await });
            let Self { services, control, .. } = self.clone();
            ctx.spawn(async move { certificates(services.ingress(), &*control).await });
        }
        Ok(())
    }
}

/// Keeps the ports open while an Ingress needs them.
async fn listen(proxy: &IngressProxy, openings: &Openings, ip: IpAddr, ports: [(Scheme, u16); 2]) {
    let mut needs = proxy.needs();
    loop {
        let open = needs.borrow_and_update().open;
        let mut pause = None;
        if open {
            let (mut at, mut refused) = (Vec::new(), None);
            for (scheme, port) in ports {
                match proxy.open(scheme, ip, port) {
                    Ok(address) => at.push(format!("{scheme:?} at {address}")),
                    Err(error) => {
                        pause = Some(if error.kind() == io::ErrorKind::AddrInUse {
                            IN_USE_RETRY_MS
                        } else {
                            BIND_RETRY_MS
                        });
                        refused = Some(format!("port {port} of {ip}: {}", explain(&error)));
                        // Stop at the first failure, or two nodes on one machine could end up with one port each.
                        break;
                    }
                }
            }
            openings.set(Some(refused.map_or_else(|| Ok(at.join(", ")), Err)));
        } else if openings.state().is_some() {
            proxy.close();
            openings.set(None);
        }
        let again = async {
            match pause {
                Some(pause) => sleep(Duration::from_millis(pause)).await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            // The proxy lives as long as the agent.
            _ = needs.changed() => {}
            () = again => {}
        }
    }
}

fn explain(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::AddrInUse => "in use by another program or by another node on this machine".to_owned(),
        io::ErrorKind::PermissionDenied => {
            "permission denied; run as root, or choose other ports with --ingress-ports".to_owned()
        }
        _ => error.to_string(),
    }
}

/// Keeps the proxy's certificates in sync with their Secrets.
async fn certificates(proxy: &IngressProxy, control: &dyn ControlPlane) {
    let mut needs = proxy.needs();
    // The Secret version of each certificate that the proxy has.
    let mut known = BTreeMap::new();
    loop {
        let wanted = needs.borrow_and_update().clone();
        let complete = match fetch(control, proxy, &wanted, &mut known).await {
            Ok(complete) => complete,
            Err(error) => {
                tracing::debug!(%error, "cannot fetch Ingress certificates");
                false
            }
        };
        let pause = Duration::from_millis(if complete { POLL_MS } else { MISSING_POLL_MS });
        let _ = timeout(pause, needs.changed()).await;
    }
}

/// The version of each Secret at the last check. `None` if it did not exist.
type Known = BTreeMap<SecretRef, Option<String>>;

/// Updates the certificates, and returns whether all Secrets exist.
async fn fetch(
    control: &dyn ControlPlane,
    proxy: &IngressProxy,
    needs: &Needs,
    known: &mut Known,
) -> Result<bool, ControlPlaneError> {
    known.retain(|secret, _| needs.secrets.contains(secret));
    proxy.keep_certificates(&needs.secrets);
    if needs.secrets.is_empty() {
        return Ok(true);
    }
    let secrets: Vec<&SecretRef> = needs.secrets.iter().collect();
    let sources: Vec<_> = secrets.iter().map(|(at, name)| (SourceKind::Secret, at.clone(), name.clone())).collect();
    let versions = control.source_versions(&sources).await?;
    for (secret, version) in secrets.into_iter().zip(&versions) {
        if known.get(secret) == Some(version) {
            continue;
        }
        let (namespace, name) = secret;
        let data = match version {
            Some(_) => control.source(SourceKind::Secret, namespace, name).await?,
            None => None,
        };
        let key = data.map(|data| {
            let of = |field: &str| data.get(field).map(Vec::as_slice).unwrap_or_default();
            certified(of("tls.crt"), of("tls.key"))
        });
        match key {
            Some(Ok(key)) => proxy.set_certificate(secret.clone(), Some(key)),
            // Keep the previous certificate, which may still be valid.
            Some(Err(error)) => {
                tracing::warn!(namespace, name, %error, "the Secret of an Ingress does not contain a valid certificate")
            }
            None => {
                tracing::warn!(
                    namespace,
                    name,
                    "an Ingress names a Secret of type kubernetes.io/tls that does not exist, or that the labels of \
                     this node do not let it read"
                );
                proxy.set_certificate(secret.clone(), None);
            }
        }
        known.insert(secret.clone(), version.clone());
    }
    Ok(versions.iter().all(Option::is_some))
}
