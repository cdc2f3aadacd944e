//! As whom this cluster's servers show themselves to others' API servers, and how those know it: Kubernetes' front proxy.
//!
//! ```text
//! `/phalanx/front-proxy` in the store                       key and certificate of `front-proxy-client`, and the authority that gave them
//! ConfigMap kube-system/extension-apiserver-authentication  the same authority, whom it may name, and by which headers
//! ```
//! Who has that key is believed to be whoever he says, so it lies beside the objects, out of reach of the API: many may read a namespace's Secrets.
//! The authority is its own, and its key is thrown away: a certificate of the cluster lets nobody speak for others. All servers share the identity;
//! the first one makes it, when the cluster has published its own authority.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use phalanx_api::{Kind, Object, Status};
use phalanx_objects::{Registry, WriteOptions};
use phalanx_security::renewal::{Life, now_s, system_clock};
use phalanx_security::{Authority, ClientIdentity, certificate_life, certificates};
use phalanx_store::{Consistency, Revision, StoreError, Txn};

/// Where the identity lies.
pub const KEY: &str = "/phalanx/front-proxy";
const NAMESPACE: &str = "kube-system";
const USER: &str = "front-proxy-client";
const AUTHENTICATION: &str = "extension-apiserver-authentication";
/// Where the cluster's own authority is published.
const ROOT: &str = "kube-root-ca.crt";
/// Part of a certificate's life after which another is made: half of the usual dice.
const DICE: f64 = 0.5;
const CERTIFICATE_END: &str = "-----END CERTIFICATE-----";

/// Makes the identity, and says whom to believe, before there is anybody to ask: others' API servers read it when they start, which may be long
/// before an APIService names them. False as long as the cluster has not published its own authority, which they are to know, too.
///
/// # Errors
/// As [`identity`].
pub async fn announce(registry: &Registry) -> Result<bool, Status> {
    let root = registry.get_local(kind(registry, "configmaps")?, Some(NAMESPACE), ROOT).await;
    if found(root)?.is_none() {
        return Ok(false);
    }
    identity(registry).await.map(|_| true)
}

/// The identity as it is stored.
#[derive(Serialize, Deserialize)]
struct Stored {
    chain_pem: String,
    key_pem: String,
    /// Who gave it, and who gave the one before, which servers may still use.
    authorities_pem: String,
}

impl Stored {
    fn identity(&self) -> ClientIdentity {
        ClientIdentity { chain_pem: self.chain_pem.clone(), key_pem: self.key_pem.clone() }
    }

    /// Whether there is no need for another one yet. `root` is the cluster's own: its identity has an authority that may be as far ahead as itself.
    fn is_good(&self, root: Option<Life>, now_s: i64) -> bool {
        let identity = self.identity();
        let is_ahead = |life: Life| root.is_some_and(|root| life.is_ahead(root, now_s));
        identity.key().is_ok() && identity.life().is_ok_and(|life| !life.is_due(now_s, DICE) && !is_ahead(life))
    }
}

/// The identity, made or renewed if need be.
///
/// # Errors
/// When the store cannot be read or written.
pub async fn identity(registry: &Registry) -> Result<ClientIdentity, Status> {
    let found = registry.store().get(KEY, Consistency::Linearizable).await.map_err(unstored)?.0;
    let known = found.as_ref().and_then(|kv| serde_json::from_slice::<Stored>(&kv.value).ok());
    let roots = roots(registry).await?;
    let stored = match known {
        Some(stored) if stored.is_good(first_life(&roots), now_s(&system_clock())) => stored,
        old => make(registry, found.map(|kv| kv.mod_revision), old).await?,
    };
    publish(registry, &stored.authorities_pem, &roots).await?;
    Ok(stored.identity())
}

/// The cluster's own authority as it is published, PEM; empty as long as it is not.
async fn roots(registry: &Registry) -> Result<String, Status> {
    let map = found(registry.get(kind(registry, "configmaps")?, Some(NAMESPACE), ROOT).await)?;
    Ok(map.and_then(|map| map["data"]["ca.crt"].as_str().map(str::to_owned)).unwrap_or_default())
}

/// That of the oldest root.
fn first_life(roots_pem: &str) -> Option<Life> {
    let roots = certificates(roots_pem).unwrap_or_default();
    roots.iter().filter_map(|root| certificate_life(root).ok()).min_by_key(|life| life.begins_s)
}

fn unstored(error: StoreError) -> Status {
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

/// Makes another identity, and its authority beside the one before. `revision`: that of what is stored now.
async fn make(registry: &Registry, revision: Option<Revision>, old: Option<Stored>) -> Result<Stored, Status> {
    let authority = Authority::create("front-proxy").map_err(Status::internal)?;
    let ClientIdentity { chain_pem, key_pem } = authority.issue_client(USER, &[]).map_err(Status::internal)?;
    let before = old.map(|stored| stored.authorities_pem).unwrap_or_default();
    // The newest one is first; of those before it, one is enough.
    let end = before.find(CERTIFICATE_END).map_or(0, |at| at + CERTIFICATE_END.len());
    let authorities_pem = format!("{}{}", authority.cert_pem(), &before[..end]);
    let stored = Stored { chain_pem, key_pem, authorities_pem };
    let value = serde_json::to_vec(&stored).map_err(Status::internal)?;
    let txn = match revision {
        Some(revision) => Txn::replace(KEY, value, revision),
        None => Txn::create(KEY, value),
    };
    let written = registry.store().txn(txn).await.map_err(unstored)?;
    if written.succeeded {
        return Ok(stored);
    }
    // Another server was first.
    let theirs = written.first().and_then(|kv| serde_json::from_slice(&kv.value).ok());
    theirs.ok_or_else(|| Status::internal(format!("{KEY} is damaged")))
}

/// Tells others' API servers whom they may believe.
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
        // Another server writes the same.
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
    fn an_identity_of_a_clock_that_was_ahead_is_made_anew_once_that_is_right() {
        let authority = |clock_s: u64| {
            let clock: Clock = Arc::new(Stopped(clock_s));
            (Authority::create_by_clock("t", clock.clone()).expect("an authority"), now_s(&clock))
        };
        let (cluster, right_s) = authority(NOW_S);
        let root = first_life(cluster.cert_pem());
        assert_eq!(root, Some(cluster.life()));
        // By a time zone, and by more than the identity's own authority begins before it.
        for ahead_s in [14 * 3_600, 400 * DAY_S] {
            let (own, ahead_s) = authority(NOW_S + ahead_s);
            let ClientIdentity { chain_pem, key_pem } = own.issue_client(USER, &[]).expect("a client");
            let stored = Stored { chain_pem, key_pem, authorities_pem: own.cert_pem().to_owned() };
            assert!(stored.is_good(root, ahead_s) && !stored.is_good(root, right_s));
            assert!(stored.is_good(root, 0), "a clock that was never set says nothing of it");
        }
    }
}
