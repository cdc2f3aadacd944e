//! Keeps the proxy's copies of the Secrets that Ingresses name in sync with the control plane.
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use phalanx_network::data_plane::Freshness;
use phalanx_network::ingress::routes::SecretRef;
use phalanx_network::ingress::{IngressPorts, SecretData, SecretUse};

use super::IngressActor;
use crate::ControlPlaneError;
use crate::env::SourceKind;

/// The interval between checks for changed Secrets.
const POLL: Duration = Duration::from_secs(10);
/// The interval while a Secret is missing. Most are created right after their Ingress.
const MISSING_POLL: Duration = Duration::from_secs(1);

/// The version of each Secret at the last check, or `None` if it did not exist, and what it was needed for.
type Known = BTreeMap<SecretRef, (Option<String>, BTreeSet<SecretUse>)>;

impl IngressActor {
    pub(super) async fn keep_secrets(self) {
        let services = &self.services;
        let mut needs = services.ingress().needs();
        let mut is_fresh = services.is_fresh.subscribe();
        let mut known = Known::new();

        loop {
            let was_fresh = *is_fresh.borrow_and_update();
            let mut wanted = needs.borrow_and_update().secrets.clone();
            if self.ports == IngressPorts::Off {
                wanted.clear();
            }

            let fetched = self.fetch(&wanted, &mut known).await;
            match (&fetched, &services.plane) {
                (Ok(_), Some(plane)) if was_fresh => plane.refresh(Freshness::Everything),
                (Err(error), _) => tracing::debug!(%error, "cannot fetch the Secrets of Ingresses"),
                _ => {}
            }

            let interval = if fetched.unwrap_or(false) { POLL } else { MISSING_POLL };
            tokio::select! {
                () = tokio::time::sleep(self.control.poll_interval(interval)) => {}
                _ = needs.changed() => {}
                _ = is_fresh.changed() => {}
            }
        }
    }

    /// Updates the Secrets, and returns whether all exist.
    async fn fetch(&self, wanted: &BTreeSet<SecretRef>, known: &mut Known) -> Result<bool, ControlPlaneError> {
        known.retain(|secret, _| wanted.contains(secret));
        self.services.ingress().keep_certificates(wanted);
        if let Some(plane) = &self.services.plane {
            plane.keep_secrets(wanted);
        }
        if wanted.is_empty() {
            return Ok(true);
        }

        let source = |(namespace, name): &SecretRef| (SourceKind::Secret, namespace.clone(), name.clone());
        let versions = self.control.source_versions(&wanted.iter().map(source).collect::<Vec<_>>()).await?;
        let mut uses = self.services.ingress().secret_uses();
        for (secret, version) in wanted.iter().zip(&versions) {
            let uses = uses.remove(secret).unwrap_or_default();
            if known.get(secret).is_some_and(|known| known.0 == *version && known.1 == uses) {
                continue;
            }

            let mut data = match version {
                Some(_) => self.control.source(SourceKind::Secret, &secret.0, &secret.1).await?,
                None => None,
            };
            // The node gets all of a Secret that one of its pods uses, but the data plane must not.
            if let Some(data) = &mut data {
                data.retain(|key, value| uses.iter().any(|usage| usage.needs(key, value)));
            }
            self.use_secret(secret, data);
            known.insert(secret.clone(), (version.clone(), uses));
        }
        Ok(versions.iter().all(Option::is_some))
    }

    fn use_secret(&self, secret: &SecretRef, data: Option<SecretData>) {
        let (namespace, name) = secret;
        if data.is_none() {
            tracing::warn!(
                namespace,
                name,
                "an Ingress names a Secret that does not exist, has the wrong type, or that the labels of this node do \
                 not let it read"
            );
        }

        if let Err(error) = self.services.ingress().set_secret(secret.clone(), data.as_ref()) {
            tracing::warn!(namespace, name, %error, "the Secret of an Ingress does not contain a valid certificate");
        }
        if let Some(plane) = &self.services.plane {
            plane.set_secret(secret.clone(), data);
        }
    }
}
