//! The front proxy certificate, with which this cluster's servers authenticate to extension API servers.
//!
//! ```text
//! `/phalanx/front-proxy` in the store                       key and certificate of `front-proxy-client`, and their CA
//! ConfigMap kube-system/extension-apiserver-authentication  that CA, the allowed client names, and the user headers
//! ```
//! The key can impersonate any user, so it is stored outside the API rather than in a Secret, which many may be able to
//! read. It has its own CA, whose key is discarded, so no ordinary cluster certificate can act as a front proxy. All
//! servers share the certificate. The first one creates it after the cluster has published its own CA.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use phalanx_api::{Kind, Object, Status};
use phalanx_objects::{Registry, WriteOptions};
use phalanx_security::renewal::{Life, now_s, system_clock};
use phalanx_security::{Authority, ClientIdentity, certificate_life, certificates};
use phalanx_store::{Consistency, Revision, StoreError, Txn};

/// The store key of the certificate.
pub const KEY: &str = "/phalanx/front-proxy";
const NAMESPACE: &str = "kube-system";
const USER: &str = "front-proxy-client";
const AUTHENTICATION: &str = "extension-apiserver-authentication";
/// The ConfigMap with the cluster's CA.
const ROOT: &str = "kube-root-ca.crt";
/// Renew in the middle of the usual jitter range.
const JITTER: f64 = 0.5;
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// Creates the certificate and publishes the ConfigMap before any APIService exists, because extension servers read it
/// when they start. Returns false until the cluster has published its own CA, which the ConfigMap also contains.
///
/// # Errors
/// See [`identity`].
pub async fn announce(registry: &Registry) -> Result<bool, Status> {
    let root = registry.get_local(kind(registry, "configmaps")?, Some(NAMESPACE), ROOT).await;
    if found(root)?.is_none() {
        return Ok(false);
    }
    identity(registry).await.map(|_| true)
}

/// The stored form of the certificate.
#[derive(Serialize, Deserialize)]
struct Stored {
    chain_pem: String,
    key_pem: String,
    /// The current CA and the previous one, whose certificate some servers may still use.
    authorities_pem: String,
}

impl Stored {
    fn identity(&self) -> ClientIdentity {
        ClientIdentity { chain_pem: self.chain_pem.clone(), key_pem: self.key_pem.clone() }
    }

    /// Whether no renewal is needed yet. `root` is the cluster's root, which is used to detect a clock that was ahead,
    /// because the front proxy's own CA may be just as far ahead.
    fn is_good(&self, root: Option<Life>, now_s: i64) -> bool {
        let identity = self.identity();
        let is_ahead = |life: Life| root.is_some_and(|root| life.is_ahead(root, now_s));
        identity.key().is_ok() && identity.life().is_ok_and(|life| !life.is_due(now_s, JITTER) && !is_ahead(life))
    }
}

/// Returns the front proxy certificate, creating or renewing it if necessary.
///
/// # Errors
/// When the store cannot be read or written.
pub async fn identity(registry: &Registry) -> Result<ClientIdentity, Status> {
    let found = registry.store().get(KEY, Consistency::Linearizable).await.map_err(store_error)?.0;
    let known = found.as_ref().and_then(|kv| serde_json::from_slice::<Stored>(&kv.value).ok());
    let roots = roots(registry).await?;
    let stored = match known {
        Some(stored) if stored.is_good(oldest_root_validity(&roots), now_s(&system_clock())) => stored,
        old => make(registry, found.map(|kv| kv.mod_revision), old).await?,
    };
    publish(registry, &stored.authorities_pem, &roots).await?;
    Ok(stored.identity())
}

/// The cluster's published CA bundle, PEM; empty until it is published.
async fn roots(registry: &Registry) -> Result<String, Status> {
    let map = found(registry.get(kind(registry, "configmaps")?, Some(NAMESPACE), ROOT).await)?;
    Ok(map.and_then(|map| map["data"]["ca.crt"].as_str().map(str::to_owned)).unwrap_or_default())
}

/// The validity period of the oldest root.
fn oldest_root_validity(roots_pem: &str) -> Option<Life> {
    let roots = certificates(roots_pem).unwrap_or_default();
    roots.iter().filter_map(|root| certificate_life(root).ok()).min_by_key(|life| life.begins_s)
}

fn store_error(error: StoreError) -> Status {
    Status::service_unavailable(error.to_string(), 1)
}

fn kind<'a>(registry: &'a Registry, plural: &str) -> Result<&'a Kind, Status> {
    registry.kinds().by_resource("", "v1", plural).map(AsRef::as_ref).ok_or_else(Status::unknown_resource)
}

fn found(object: Result<Object, Status>) -> Result<Option<Object>, Status> {
    match object {
        Ok(object) => Ok(Some(object)),
        Err(status) if status.http_code() == 404 => Ok(None),
        Err(status) => Err(status),
    }
}

/// Creates a new certificate and CA, and keeps the previous CA. `revision` is that of the stored value.
async fn make(registry: &Registry, revision: Option<Revision>, old: Option<Stored>) -> Result<Stored, Status> {
    let authority = Authority::create("front-proxy").map_err(Status::internal)?;
    let ClientIdentity { chain_pem, key_pem } = authority.issue_client(USER, &[]).map_err(Status::internal)?;
    let before = old.map(|stored| stored.authorities_pem).unwrap_or_default();
    // The newest CA comes first, and one previous CA is enough.
    let end = before.find(CERTIFICATE_END).map_or(0, |at| at + CERTIFICATE_END.len());
    let authorities_pem = format!("{}{}", authority.cert_pem(), &before[..end]);
    let stored = Stored { chain_pem, key_pem, authorities_pem };
    let value = serde_json::to_vec(&stored).map_err(Status::internal)?;
    let txn = match revision {
        Some(revision) => Txn::replace(KEY, value, revision),
        None => Txn::create(KEY, value),
    };
    let written = registry.store().txn(txn).await.map_err(store_error)?;
    if written.succeeded {
        return Ok(stored);
    }
    // Another server was first.
    let theirs = written.first().and_then(|kv| serde_json::from_slice(&kv.value).ok());
    theirs.ok_or_else(|| Status::internal(format!("{KEY} is damaged")))
}

/// Publishes the ConfigMap that extension servers read.
async fn publish(registry: &Registry, authorities: &str, roots: &str) -> Result<(), Status> {
    let maps = kind(registry, "configmaps")?;
    let known = found(registry.get(maps, Some(NAMESPACE), AUTHENTICATION).await)?;
    let mut data = json!({
        "requestheader-client-ca-file": authorities,
        "requestheader-allowed-names": json!([USER]).to_string(),
        "requestheader-username-headers": json!(["X-Remote-User"]).to_string(),
        "requestheader-uid-headers": json!(["X-Remote-Uid"]).to_string(),
        "requestheader-group-headers": json!(["X-Remote-Group"]).to_string(),
        "requestheader-extra-headers-prefix": json!(["X-Remote-Extra-"]).to_string(),
    });
    if !roots.is_empty() {
        data["client-ca-file"] = roots.into();
    }
    let options = WriteOptions::default();
    let written = match known {
        Some(map) if map["data"] == data => return Ok(()),
        Some(mut map) => {
            map["data"] = data;
            registry.update(maps, Some(NAMESPACE), AUTHENTICATION, None, map, &options).await
        }
        None => {
            let metadata = json!({"name": AUTHENTICATION, "namespace": NAMESPACE});
            let map: Value = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": data});
            registry.create(maps, Some(NAMESPACE), map, &options).await
        }
    };
    match written {
        // A conflict means that another server is writing the same content.
        Err(status) if status.http_code() != 409 => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::Duration;

    use phalanx_security::renewal::Clock;
    use rustls::time_provider::TimeProvider;
    use rustls_pki_types::UnixTime;

    use super::*;

    const DAY_S: u64 = 86_400;
    const NOW_S: u64 = 20_000 * DAY_S;

    #[derive(Debug)]
    struct Stopped(u64);

    impl TimeProvider for Stopped {
        fn current_time(&self) -> Option<UnixTime> {
            Some(UnixTime::since_unix_epoch(Duration::from_secs(self.0)))
        }
    }

    #[test]
    fn an_identity_from_a_clock_that_was_ahead_is_replaced_once_it_is_corrected() {
        let authority = |clock_s: u64| {
            let clock: Clock = Arc::new(Stopped(clock_s));
            (Authority::create_by_clock("t", clock.clone()).expect("an authority"), now_s(&clock))
        };
        let (cluster, right_s) = authority(NOW_S);
        let root = oldest_root_validity(cluster.cert_pem());
        assert_eq!(root, Some(cluster.life()));
        // Ahead by a time zone, and by more than the front proxy's CA is backdated.
        for ahead_s in [14 * 3_600, 400 * DAY_S] {
            let (own, ahead_s) = authority(NOW_S + ahead_s);
            let ClientIdentity { chain_pem, key_pem } = own.issue_client(USER, &[]).expect("a client");
            let stored = Stored { chain_pem, key_pem, authorities_pem: own.cert_pem().to_owned() };
            assert!(stored.is_good(root, ahead_s) && !stored.is_good(root, right_s));
            assert!(stored.is_good(root, 0), "a clock that was never set says nothing of it");
        }
    }
}
