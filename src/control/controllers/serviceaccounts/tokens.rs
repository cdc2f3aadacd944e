//! Fills Secrets of type `kubernetes.io/service-account-token` with a token of the account that they name.
//!
//! As in Kubernetes, the Secret is deleted with its account, and the token is valid until the Secret is deleted; the
//! Secret is then removed from the account's list. After a key rotation the Secret gets a new token, and copies of the
//! old one stay valid as long as their key. Must never create such a Secret.

use std::sync::Arc;

use futures::StreamExt;
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::index::Index;
use crate::ownership::key_of;
use crate::reconcile::{Feed, Key, Next, ReconcileError, Reconciler};
use crate::watches::{Watches, feed};
use crate::writer::Writer;
use phalanx_api::Status;
use phalanx_objects::{DeleteOptions, InformerEvent, ListOptions, forget_secret_tokens, remember_secret_token};

/// The annotations that name the account. The UID may be added later.
const ACCOUNT: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";
/// The keys of such a Secret.
const ROOT: &str = "ca.crt";
const NAMESPACE: &str = "namespace";
const TOKEN: &str = "token";

/// The next step for a token Secret.
#[derive(Clone, Debug, PartialEq)]
enum Step {
    Settled,
    /// Its account was deleted, or replaced by another with the same name.
    Delete,
    /// The desired Secret, which may still lack its token.
    Write(Box<Secret>),
}

/// `is_earlier` is whether the Secret's token was signed by an earlier key.
fn step(secret: &Secret, account: Option<&ServiceAccount>, root: &str, is_earlier: bool) -> Step {
    let annotation = |name: &str| secret.metadata.annotations.as_ref()?.get(name).filter(|text| !text.is_empty());
    if annotation(ACCOUNT).is_none() || secret.metadata.deletion_timestamp.is_some() {
        return Step::Settled;
    }
    let uid = account.and_then(|account| account.metadata.uid.as_ref());
    let Some(uid) = uid.filter(|uid| annotation(ACCOUNT_UID).is_none_or(|own| own == *uid)) else {
        return Step::Delete;
    };
    let mut wanted = secret.clone();
    let annotations = wanted.metadata.annotations.get_or_insert_default();
    annotations.insert(ACCOUNT_UID.to_owned(), uid.clone());
    let data = wanted.data.get_or_insert_default();
    match token_of(secret) {
        Some(token) if is_earlier => {
            remember_secret_token(annotations, token);
            data.remove(TOKEN);
        }
        Some(_) => {}
        None => forget_secret_tokens(annotations),
    }
    if !root.is_empty() {
        data.insert(ROOT.to_owned(), ByteString(root.as_bytes().to_vec()));
    }
    let namespace = secret.metadata.namespace.clone().unwrap_or_default();
    data.entry(NAMESPACE.to_owned()).or_insert_with(|| ByteString(namespace.into_bytes()));
    // An immutable Secret is left as it was created.
    if token_of(&wanted).is_some() && wanted == *secret || secret.immutable == Some(true) {
        return Step::Settled;
    }
    Step::Write(Box::new(wanted))
}

fn token_of(secret: &Secret) -> Option<&[u8]> {
    secret.data.as_ref()?.get(TOKEN).map(|token| &*token.0).filter(|token| !token.is_empty())
}

/// The account without `secret` in its list of Secrets; `None` if it is not listed.
fn without(account: &ServiceAccount, secret: &str) -> Option<ServiceAccount> {
    let named = account.secrets.as_deref().unwrap_or_default();
    let rest: Vec<_> = named.iter().filter(|of| of.name.as_deref() != Some(secret)).cloned().collect();
    let is_change = rest.len() < named.len();
    is_change.then(|| ServiceAccount { secrets: (!rest.is_empty()).then_some(rest), ..account.clone() })
}

/// The controller of these Secrets.
pub struct AccountTokens {
    writer: Writer,
    watches: Watches,
    /// The CA certificates as PEM; several during a CA rotation.
    root: watch::Receiver<Arc<str>>,
    secrets: Mutex<Index<Secret>>,
}

impl AccountTokens {
    pub fn new(writer: Writer, watches: Watches, root: watch::Receiver<Arc<str>>) -> AccountTokens {
        AccountTokens { writer, watches, root, secrets: Mutex::default() }
    }

    fn on_secret(&self, event: &InformerEvent<Secret>, keys: &mut Vec<Key>) {
        let changed = self.secrets.lock().shown(event).map(|secret| key_of(&secret.metadata).into());
        keys.extend(changed);
    }

    /// Adds the keys of the Secrets of a new or deleted account.
    fn on_account(&self, event: &InformerEvent<ServiceAccount>, keys: &mut Vec<Key>) {
        let (InformerEvent::Applied { new: account, old: None } | InformerEvent::Deleted(account)) = event else {
            return;
        };
        let namespace = account.metadata.namespace.as_deref().unwrap_or_default();
        let near = self.secrets.lock().in_namespace(namespace);
        let named = near.iter().filter(|secret| account_of(secret) == account.metadata.name);
        keys.extend(named.map(|secret| Key::from(key_of(&secret.metadata))));
    }

    /// Removes a deleted Secret from the accounts that list it.
    async fn forget(&self, key: &str) -> Result<(), Status> {
        let (namespace, name) = key.split_once('/').unwrap_or_default();
        let registry = self.writer.registry();
        if registry.api::<Secret>().get_local(Some(namespace), name).await.is_ok() {
            return Ok(());
        }
        let options = ListOptions { resource_version: "0".to_owned(), ..ListOptions::default() };
        let accounts = registry.api::<ServiceAccount>().list(Some(namespace), &options).await?;
        for account in accounts.iter().filter_map(|account| without(account, name)) {
            self.writer.update(&account).await?;
        }
        Ok(())
    }

    async fn write(&self, mut secret: Secret, account: &ServiceAccount) -> Result<(), Status> {
        if token_of(&secret).is_none() {
            let (namespace, name) = names(&secret.metadata);
            let registry = self.writer.registry();
            let token = registry.secret_token(namespace, name, of_account(account)).await?;
            secret.data.get_or_insert_default().insert(TOKEN.to_owned(), ByteString(token.into_bytes()));
        }
        self.writer.update(&secret).await.map(drop)
    }

    /// Whether the Secret's token belongs to the account and was signed by an earlier key.
    async fn has_earlier_token(&self, secret: &Secret, account: &ServiceAccount) -> Result<bool, Status> {
        let Some(token) = token_of(secret) else { return Ok(false) };
        let (namespace, name) = names(&secret.metadata);
        self.writer.registry().is_earlier_token(namespace, name, of_account(account), token).await
    }

    /// The keys of all token Secrets.
    fn keys(&self) -> Vec<Key> {
        self.secrets.lock().all().map(|secret| key_of(&secret.metadata).into()).collect()
    }
}

/// Namespace and name.
fn names(meta: &ObjectMeta) -> (&str, &str) {
    (meta.namespace.as_deref().unwrap_or_default(), meta.name.as_deref().unwrap_or_default())
}

/// Name and UID.
fn of_account(account: &ServiceAccount) -> (&str, &str) {
    let meta = &account.metadata;
    (meta.name.as_deref().unwrap_or_default(), meta.uid.as_deref().unwrap_or_default())
}

fn account_of(secret: &Secret) -> Option<String> {
    secret.metadata.annotations.as_ref()?.get(ACCOUNT).cloned()
}

impl Reconciler for AccountTokens {
    const NAME: &'static str = "serviceaccounttokens";

    fn feeds(self: &Arc<Self>) -> Vec<Feed> {
        let (secrets, accounts) = (Arc::clone(self), Arc::clone(self));
        let roots = futures::stream::unfold((self.root.clone(), Arc::clone(self)), |(mut root, this)| async move {
            // Once the sender is gone, no more changes can come.
            if root.changed().await.is_err() {
                std::future::pending::<()>().await;
            }
            Some((this.keys(), (root, this)))
        });
        let of_keys = Arc::clone(self);
        vec![
            roots.boxed_local(),
            self.writer.registry().token_key_changes().map(move |()| of_keys.keys()).boxed_local(),
            feed(self.watches.account_tokens.subscribe(), move |event, keys| secrets.on_secret(event, keys)),
            feed(self.watches.accounts.subscribe(), move |event, keys| accounts.on_account(event, keys)),
        ]
    }

    fn exists(&self, key: &str) -> bool {
        self.secrets.lock().contains(key)
    }

    async fn reconcile(self: Arc<Self>, key: Key) -> Result<Next, ReconcileError> {
        let secret = self.secrets.lock().get(&key).cloned();
        let Some(secret) = secret else {
            self.forget(&key).await?;
            return Ok(Next::Gone);
        };
        let Some(name) = account_of(&secret) else { return Ok(Next::Settled) };
        // A deletion cannot be undone, so check the store.
        let accounts = self.writer.registry().api::<ServiceAccount>();
        let account = match accounts.get(secret.metadata.namespace.as_deref(), &name).await {
            Err(status) if status.http_code() == 404 => None,
            found => Some(found?),
        };
        let is_earlier = match &account {
            Some(account) => self.has_earlier_token(&secret, account).await?,
            None => false,
        };
        let root = self.root.borrow().clone();
        match (step(&secret, account.as_ref(), &root, is_earlier), account) {
            (Step::Delete, _) => drop(self.writer.delete(&*secret, DeleteOptions::default()).await?),
            (Step::Write(wanted), Some(account)) => self.write(*wanted, &account).await?,
            _ => {}
        }
        Ok(Next::Settled)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::serviceaccounts::SECRET_TYPE;

    fn secret(annotations: Value, data: Value) -> Secret {
        let metadata = json!({"name": "t", "namespace": "n", "annotations": annotations});
        serde_json::from_value(json!({"metadata": metadata, "type": SECRET_TYPE, "data": data})).unwrap()
    }

    fn account(uid: &str) -> ServiceAccount {
        serde_json::from_value(json!({"metadata": {"name": "robot", "namespace": "n", "uid": uid}})).unwrap()
    }

    #[test]
    fn a_deleted_secret_is_removed_from_its_service_account() {
        let mut account = account("u");
        assert_eq!(without(&account, "t"), None);
        account.secrets = serde_json::from_value(json!([{"name": "t"}, {"name": "own"}])).unwrap();
        let left = without(&account, "t").unwrap();
        assert_eq!(left.secrets.as_ref().unwrap().len(), 1);
        assert_eq!((without(&left, "t"), without(&left, "own").unwrap().secrets), (None, None));
    }

    #[test]
    fn a_token_secret_is_populated_and_deleted_with_its_service_account() {
        let new = secret(json!({ACCOUNT: "robot"}), json!({}));
        let Step::Write(filled) = step(&new, Some(&account("u")), "pem", false) else { panic!("it lacks everything") };
        assert_eq!(filled.metadata.annotations.as_ref().unwrap()[ACCOUNT_UID], "u");
        let data = filled.data.clone().unwrap();
        assert_eq!((&*data[ROOT].0, &*data[NAMESPACE].0), (&b"pem"[..], &b"n"[..]));
        let mut whole = (*filled).clone();
        whole.data.as_mut().unwrap().insert(TOKEN.to_owned(), ByteString(b"t".to_vec()));
        assert_eq!(step(&whole, Some(&account("u")), "pem", false), Step::Settled);
        assert!(matches!(step(&whole, Some(&account("u")), "another", false), Step::Write(_)), "the root has changed");
        assert_eq!(step(&whole, Some(&account("another")), "pem", false), Step::Delete, "made again under its name");
        assert_eq!(step(&new, None, "pem", false), Step::Delete);
        assert_eq!(step(&secret(json!({}), json!({})), None, "pem", false), Step::Settled, "it names nobody");

        // The signing key is rotated.
        let Step::Write(next) = step(&whole, Some(&account("u")), "pem", true) else { panic!("its token is to go") };
        assert!(token_of(&next).is_none(), "it gets another one");
        let known = |secret: &Secret| secret.metadata.annotations.as_ref().unwrap().len();
        assert_eq!(known(&next), known(&whole) + 1, "of the one before a mark is kept");
        whole.immutable = Some(true);
        assert_eq!(step(&whole, Some(&account("u")), "pem", true), Step::Settled, "nobody may change it");
        // The token is removed from the Secret.
        let Step::Write(again) = step(&next, Some(&account("u")), "pem", false) else { panic!("it lacks its token") };
        assert_eq!(known(&again), known(&whole), "and copies of earlier ones with it");
    }
}
