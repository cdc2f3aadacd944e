//! Holds back a new pod of a Compose service until the name server knows it, so that it can listen on its own name.
use std::net::IpAddr;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use phalanx_network::catalog::{Catalog, endpoints};
use phalanx_network::stable::is_address_of;
use tokio::time::timeout;

use super::Services;

/// A pod must also start without the control plane.
const WAIT_MAX: Duration = Duration::from_secs(3);

impl Services {
    /// Returns at once for a pod whose service has no stable address.
    pub(crate) async fn await_own_name(&self, pod: &Pod, addresses: &[IpAddr]) {
        if !*self.is_fresh.borrow() || self.look(|catalog| is_listed(catalog, pod, addresses)).is_none() {
            return;
        }

        let mut served = self.served.subscribe();
        let named = async {
            while self.look(|catalog| is_listed(catalog, pod, addresses)) == Some(false) {
                // `self` owns the sender.
                let _ = served.changed().await;
            }

            // The catalog is ahead of the name server.
            let revision = *self.revision.lock();
            drop(served.wait_for(|served| *served >= revision).await);
        };

        if timeout(WAIT_MAX, named).await.is_err() {
            tracing::debug!(pod = pod.metadata.name, "starting a pod that its service does not list yet");
        }
    }
}

/// Whether the pod is an endpoint of its service's stable address, if there is one.
fn is_listed(catalog: &Catalog, pod: &Pod, addresses: &[IpAddr]) -> Option<bool> {
    let mut services = catalog.services_in(pod.metadata.namespace.as_deref()?);
    let (key, _) = services.find(|(_, service)| is_address_of(service, &pod.metadata))?;

    let mut listed = catalog.slices(key).flat_map(endpoints).flat_map(|endpoint| &endpoint.addresses);
    Some(listed.any(|text| text.parse::<IpAddr>().is_ok_and(|address| addresses.contains(&address))))
}
