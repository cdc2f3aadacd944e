//! Reads and writes the Secrets: the certificates, and in `kube-system` the account's key and the records of orders.
//!
//! No pod or Ingress refers to the latter two, so no node can read them. A certificate's Secret has a checksum of its
//! data, which shows whether somebody else has replaced that.

use std::collections::BTreeMap;

use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::{LabelSelector, Status};
use phalanx_objects::{Api, DeleteOptions, ListOptions, Registry};
use rustls_pki_types::PrivatePkcs8KeyDer;

use crate::certificate::Certificate;
use crate::core::{Held, Record};
use crate::failure::Failure;
use crate::wishes::{is_for_cert_manager, secret_of};
use crate::{checksum, write_options};

const SYSTEM: &str = "kube-system";
const ACCOUNT: &str = "acme-account";
const ACCOUNT_FIELD: &str = "key.der";
const RECORD_LABEL: &str = "phalanx.dev/acme-order";
const RECORD_FIELD: &str = "order.json";
const ISSUER: &str = "phalanx.dev/acme-issuer";
const CHECKSUM: &str = "phalanx.dev/acme-checksum";
/// How often a certificate is written before a conflict counts as a failure.
const WRITES_MAX: usize = 5;

pub struct Secrets {
    api: Api<Secret>,
}

impl Secrets {
    pub fn new(registry: &Registry) -> Self {
        Self { api: registry.api() }
    }

    pub async fn held(&self, key: &str) -> Result<Held, Status> {
        let (namespace, name) = secret_of(key);
        if name.is_empty() {
            return Ok(Held::Nothing);
        }
        Ok(held(self.get(namespace, name).await?.as_ref()))
    }

    /// Whether a Certificate of cert-manager names this Secret, which it may not have produced yet.
    pub async fn is_claimed(&self, key: &str) -> Result<bool, Status> {
        let (namespace, name) = secret_of(key);
        let registry = self.api.registry();
        let kinds = registry.served();
        let Some(kind) = kinds.by_kind("cert-manager.io", "v1", "Certificate") else { return Ok(false) };

        let certificates = registry.list(kind, Some(namespace), &ListOptions::default()).await?;
        Ok(certificates.items.iter().any(|certificate| certificate["spec"]["secretName"] == name))
    }

    /// Stores a certificate. Returns false if the Secret has become somebody else's.
    pub async fn store(&self, key: &str, directory: &str, chain: &str, key_pem: &str) -> Result<bool, Status> {
        let (namespace, name) = secret_of(key);
        let mut writes = 0;
        loop {
            let stored = self.get(namespace, name).await?;
            if held(stored.as_ref()) == Held::Foreign {
                return Ok(false);
            }

            let new = || Secret { type_: Some("kubernetes.io/tls".to_owned()), ..empty(namespace, name) };
            let mut secret = stored.unwrap_or_else(new);
            set(&mut secret, "tls.crt", chain.as_bytes());
            set(&mut secret, "tls.key", key_pem.as_bytes());
            let marks = [(ISSUER.to_owned(), directory.to_owned()), (CHECKSUM.to_owned(), checksum_of(&secret))];
            secret.metadata.annotations.get_or_insert_default().extend(marks);

            writes += 1;
            match self.write(&secret).await {
                Err(status) if matches!(status.http_code(), 404 | 409) && writes < WRITES_MAX => {}
                written => return written.map(|()| true),
            }
        }
    }

    /// The account's key, which is created on first use. All CAs get the same one.
    pub async fn account_key(&self) -> Result<PrivatePkcs8KeyDer<'static>, Failure> {
        if let Some(secret) = self.get(SYSTEM, ACCOUNT).await? {
            return Ok(field(&secret, ACCOUNT_FIELD).to_vec().into());
        }

        let (_, key) = instant_acme::Key::generate_pkcs8()?;
        let mut secret = empty(SYSTEM, ACCOUNT);
        set(&mut secret, ACCOUNT_FIELD, key.secret_pkcs8_der());
        self.write(&secret).await?;
        Ok(key)
    }

    pub async fn record(&self, key: &str) -> Result<Option<Record>, Status> {
        Ok(self.get(SYSTEM, &record_name(key)).await?.as_ref().map(record_in))
    }

    /// The keys that have a record.
    pub async fn recorded(&self) -> Result<Vec<String>, Status> {
        let options = ListOptions { label: LabelSelector::parse(RECORD_LABEL)?, ..ListOptions::default() };
        let secrets = self.api.list(Some(SYSTEM), &options).await?;
        Ok(secrets.iter().map(|secret| record_in(secret).secret).collect())
    }

    pub async fn save(&self, record: &Record) -> Result<(), Status> {
        let name = record_name(&record.secret);
        let mut secret = self.get(SYSTEM, &name).await?.unwrap_or_else(|| empty(SYSTEM, &name));
        secret.metadata.labels.get_or_insert_default().insert(RECORD_LABEL.to_owned(), "true".to_owned());
        set(&mut secret, RECORD_FIELD, &serde_json::to_vec(record).unwrap_or_default());
        self.write(&secret).await
    }

    pub async fn forget(&self, key: &str) -> Result<(), Status> {
        match self.api.delete(Some(SYSTEM), &record_name(key), &DeleteOptions::default()).await {
            Err(status) if status.http_code() != 404 => Err(status),
            _ => Ok(()),
        }
    }

    async fn get(&self, namespace: &str, name: &str) -> Result<Option<Secret>, Status> {
        match self.api.get(Some(namespace), name).await {
            Err(status) if status.http_code() == 404 => Ok(None),
            found => found.map(Some),
        }
    }

    /// Creates a Secret, or updates the version that was read.
    async fn write(&self, secret: &Secret) -> Result<(), Status> {
        let options = write_options();
        let written = match secret.metadata.resource_version {
            Some(_) => self.api.update(secret, &options).await,
            None => self.api.create(secret.metadata.namespace.as_deref(), secret, &options).await,
        };
        written.map(drop)
    }
}

/// What to do about an account key that cannot be read.
pub fn damaged_account() -> Failure {
    Failure::Storage(format!("the Secret {SYSTEM}/{ACCOUNT} contains no valid key; delete it to get a new account"))
}

fn held(secret: Option<&Secret>) -> Held {
    let Some(secret) = secret else { return Held::Nothing };
    let annotation = |name: &str| secret.metadata.annotations.as_ref()?.get(name);
    if annotation(CHECKSUM) != Some(&checksum_of(secret)) || is_for_cert_manager(&secret.metadata) {
        return Held::Foreign;
    }

    let certificate = annotation(ISSUER).and_then(|directory| Certificate::parse(field(secret, "tls.crt"), directory));
    certificate.map_or(Held::Foreign, Held::Own)
}

fn checksum_of(secret: &Secret) -> String {
    checksum([field(secret, "tls.crt"), field(secret, "tls.key")])
}

/// A namespace and a name together can be too long for a name.
fn record_name(key: &str) -> String {
    format!("acme-order-{}", &checksum([key.as_bytes()])[..32])
}

/// An unreadable record applies to no wish, and is replaced.
fn record_in(secret: &Secret) -> Record {
    serde_json::from_slice(field(secret, RECORD_FIELD)).unwrap_or_default()
}

fn empty(namespace: &str, name: &str) -> Secret {
    let metadata = ObjectMeta { namespace: Some(namespace.into()), name: Some(name.into()), ..ObjectMeta::default() };
    Secret { metadata, ..Secret::default() }
}

fn field<'a>(secret: &'a Secret, name: &str) -> &'a [u8] {
    secret.data.as_ref().and_then(|data| data.get(name)).map_or(&[], |value| &value.0)
}

fn set(secret: &mut Secret, name: &str, value: &[u8]) {
    secret.data.get_or_insert_with(BTreeMap::new).insert(name.to_owned(), ByteString(value.to_vec()));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_secret_is_ours_only_as_we_wrote_it() {
        let pem = || rcgen::generate_simple_self_signed(vec!["A.test".to_owned()]).unwrap().cert.pem();
        let mut own = empty("shop", "tls");
        set(&mut own, "tls.crt", pem().as_bytes());
        assert_eq!(held(Some(&own)), Held::Foreign);

        own.metadata.annotations = Some([(ISSUER.into(), "ca".into()), (CHECKSUM.into(), checksum_of(&own))].into());
        assert!(held(Some(&own)).certificate().unwrap().hosts.contains("a.test"));

        // `kubectl apply` keeps our annotations.
        let mut replaced = own.clone();
        set(&mut replaced, "tls.crt", pem().as_bytes());
        assert_eq!(held(Some(&replaced)), Held::Foreign);

        own.metadata.annotations.get_or_insert_default().insert("cert-manager.io/issuer-name".into(), "a".into());
        assert_eq!(held(Some(&own)), Held::Foreign);
    }

    /// With another checksum, our certificates would count as foreign, and would not be renewed.
    #[test]
    fn stored_checksums_never_change() {
        let mut secret = empty("shop", "tls");
        set(&mut secret, "tls.crt", b"certificate");
        set(&mut secret, "tls.key", b"key");

        assert_eq!(checksum_of(&secret), "495803db1f69faaa461eca495df50269b177263953a99dbd8cc82f1fbe93ddb2");
        assert_eq!(record_name("shop/tls"), "acme-order-5aef8b5566309ae5d8e0937ee8804484");
    }
}
