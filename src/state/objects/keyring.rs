//! Stores, creates and rotates the keys that sign ServiceAccount tokens.
//!
//! The keys are in the store, out of reach of the API. The first server that needs a key creates it, and it is
//! replicated to the others. If the cluster uses encryption at rest, the keys are encrypted in backups too. Cached keys
//! are never stale, because every lookup checks their revision in the local replica. `phalanx_security::account_keys`
//! decides which key signs and which are accepted. Used by `tokens`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::Stream;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Semaphore;

use super::{Registry, codec};
use phalanx_api::Status;
use phalanx_security::account_keys::{AccountKeys, EARLIER_KEYS_MAX};
use phalanx_security::service_account::{AccountKey, NamedUid, SecretClaims, TokenClaims, mark_of};
use phalanx_store::{Consistency, KeyValue, Revision, Txn, Watch, prefix_end};

/// The store key of the signing keys.
pub const KEY: &str = "/phalanx/account-key";
/// The annotation with fingerprints of a Secret's earlier tokens, newest first. Those tokens stay valid as long as
/// their keys do.
const EARLIER_TOKENS: &str = "phalanx.dev/earlier-tokens";

/// How long a verified signature is cached, as in Kubernetes. Verification costs more than the rest of a request.
const READ_FOR: Duration = Duration::from_secs(10);
/// The maximum number of cached signatures. When it is exceeded, the cache is cleared.
const READ_MAX: usize = 4_096;
/// The minimum interval between linearizable reads for an unknown key. Any unauthenticated client can present a token
/// that names one.
const ASK_PAUSE: Duration = Duration::from_secs(1);
/// The maximum number of requests that wait for that read. Others must retry, so that unauthenticated clients cannot
/// occupy all request slots while there is no leader.
const WAITING_MAX: usize = 64;

/// The claims of a token that this cluster signed.
#[derive(Clone)]
pub(super) enum Claims {
    Bound(TokenClaims),
    Lying(SecretClaims),
}

/// A token that this cluster signed.
#[derive(Clone)]
pub(super) struct Signed {
    pub claims: Claims,
    /// The ID of the signing key.
    pub key: Arc<str>,
}

/// The keys at one revision, and the tokens recently verified with them.
pub(super) struct Keyring {
    revision: Revision,
    keys: AccountKeys,
    read: Mutex<HashMap<String, (Instant, Signed)>>,
}

/// A server's cache of the keys.
pub(super) struct Keyrings {
    newest: Mutex<Option<Arc<Keyring>>>,
    /// The time of the last linearizable read. Locked during that read, so that concurrent requests share its result.
    asked: tokio::sync::Mutex<Option<Instant>>,
    waiting: Semaphore,
}

impl Default for Keyrings {
    fn default() -> Self {
        let (newest, asked) = (Mutex::default(), tokio::sync::Mutex::default());
        Self { newest, asked, waiting: Semaphore::new(WAITING_MAX) }
    }
}

impl Keyring {
    pub fn signing(&self) -> &AccountKey {
        self.keys.signing()
    }

    /// Verifies a token. The caller must check its audience.
    ///
    /// # Errors
    /// The reason why the token is not from this cluster or is invalid.
    pub fn read(&self, token: &str) -> Result<Signed, String> {
        let known = self.read.lock().get(token).filter(|(until, _)| *until > Instant::now()).cloned();
        if let Some((_, signed)) = known {
            return Ok(signed);
        }
        let now_s = Timestamp::now().as_second();
        let (claims, key) = match self.keys.read_for_secret(token, now_s) {
            Ok((claims, key)) => (Claims::Lying(claims), key),
            Err(_) => {
                let read = self.keys.read_for_anybody(token, now_s);
                let (claims, key) = read.map_err(|error| error.to_string())?;
                (Claims::Bound(claims), key)
            }
        };
        let signed = Signed { claims, key: key.into() };
        let mut read = self.read.lock();
        if read.len() >= READ_MAX {
            read.clear();
        }
        read.insert(token.to_owned(), (Instant::now() + READ_FOR, signed.clone()));
        Ok(signed)
    }
}

impl Keyrings {
    /// The keys stored in `kv`, unless newer ones are already cached.
    fn of(&self, kv: &KeyValue) -> Result<Arc<Keyring>, Status> {
        let mut newest = self.newest.lock();
        if let Some(known) = newest.as_ref().filter(|known| known.revision >= kv.mod_revision) {
            return Ok(Arc::clone(known));
        }
        let keys = AccountKeys::read(&String::from_utf8_lossy(&kv.value)).map_err(|error| {
            Status::internal(format!("{error}; run `phalanx authority replace-token-key` on a server"))
        })?;
        let keyring = Arc::new(Keyring { revision: kv.mod_revision, keys, read: Mutex::default() });
        *newest = Some(Arc::clone(&keyring));
        Ok(keyring)
    }
}

impl Registry {
    /// The keys in the local replica.
    pub(super) async fn keyring(&self) -> Result<Arc<Keyring>, Status> {
        self.keyring_as(Consistency::Local).await
    }

    async fn keyring_as(&self, consistency: Consistency) -> Result<Arc<Keyring>, Status> {
        let known = self.store.get(KEY, consistency).await.map_err(codec::store_status)?.0;
        if let Some(kv) = known {
            return match self.keyrings.of(&kv) {
                // Boxed to keep the future small.
                Err(_) if is_p384(&kv) => Box::pin(self.replace_p384_key(&kv)).await,
                keyring => keyring,
            };
        }
        let new = AccountKey::generate_pem().map_err(Status::internal)?;
        let result = self.store.txn(Txn::create(KEY, new)).await.map_err(codec::store_status)?;
        // The stored key is either ours or that of a server that won the race.
        let kv = result.first().ok_or_else(|| Status::internal("cannot read the token signing key"))?;
        self.keyrings.of(kv)
    }

    /// Replacing this key invalidates nothing, because it has never signed a token.
    async fn replace_p384_key(&self, old: &KeyValue) -> Result<Arc<Keyring>, Status> {
        let new = AccountKey::generate_pem().map_err(Status::internal)?;
        let written = self.store.txn(Txn::replace(KEY, new, old.mod_revision)).await.map_err(codec::store_status)?;
        if written.succeeded {
            tracing::warn!("replaced the key for service account tokens, which had an unsupported algorithm");
        }

        // Another server may have won the race.
        let (stored, _) = self.store.get(KEY, Consistency::Linearizable).await.map_err(codec::store_status)?;
        self.keyrings.of(&stored.ok_or_else(|| Status::internal("cannot read the token signing key"))?)
    }

    /// Returns why no token can be issued until an administrator replaces the key. Reads only the local replica.
    pub async fn token_key_problem(&self) -> Option<String> {
        let stored = self.store.get(KEY, Consistency::Local).await.ok()?.0?;
        let problem = self.keyrings.of(&stored).err().filter(|_| !is_p384(&stored))?;
        Some(problem.message)
    }

    /// Verifies a token. If it names an unknown key, retries with a linearizable read, because the local replica may be
    /// behind.
    ///
    /// # Errors
    /// The outer error means that the store cannot be read. The inner error is the reason why the token is rejected.
    pub(super) async fn signed(&self, token: &str) -> Result<Result<Signed, String>, Status> {
        let keyring = self.keyring().await?;
        let read = keyring.read(token);
        if read.is_ok() || !keyring.keys.lacks_key_of(token) {
            return Ok(read);
        }
        // Boxed to keep the future small, because few tokens need it.
        Ok(Box::pin(self.asked_keyring()).await?.read(token))
    }

    /// The keys after a linearizable read, unless one was just made.
    async fn asked_keyring(&self) -> Result<Arc<Keyring>, Status> {
        let busy =
            |_| Status::service_unavailable("too many requests are waiting for the token signing keys; try again", 1);
        let _place = self.keyrings.waiting.try_acquire().map_err(busy)?;
        let mut asked = self.keyrings.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < ASK_PAUSE) {
            return self.keyring().await;
        }
        // Also set before the read, because the request may be canceled during it.
        *asked = Some(Instant::now());
        let newest = self.keyring_as(Consistency::Linearizable).await;
        *asked = Some(Instant::now());
        newest
    }

    /// Rotates the signing key. The previous key is accepted for `keep_s` more seconds. With 0, all earlier keys are
    /// revoked immediately. So are keys that cannot be read.
    ///
    /// # Errors
    /// The store rejects the write, too many earlier keys are still accepted, or a concurrent rotation won.
    pub async fn replace_token_key(&self, keep_s: u32) -> Result<(), Status> {
        let (stored, _) = self.store.get(KEY, Consistency::Linearizable).await.map_err(codec::store_status)?;
        let Some(stored) = stored else { return self.keyring().await.map(drop) };

        let new = AccountKey::generate_pem().map_err(Status::internal)?;
        let next = match self.keyrings.of(&stored) {
            Ok(known) => known.keys.followed_by(&new, Timestamp::now().as_second(), keep_s.into()),
            Err(_) => Ok(new),
        };
        let next = next.map_err(|error| Status::bad_request(error.to_string()))?;

        let written =
            self.store.txn(Txn::replace(KEY, next, stored.mod_revision)).await.map_err(codec::store_status)?;
        match written.succeeded {
            true => Ok(()),
            false => Err(Status::service_unavailable("the key was just replaced by another request; try again", 0)),
        }
    }

    /// The prefix of all tokens signed with the current key. A token with another prefix is from an earlier key and
    /// should be replaced.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn token_beginning(&self) -> Result<String, Status> {
        Ok(self.keyring().await?.signing().beginning().to_owned())
    }

    /// The public keys that verify this cluster's tokens, as a JSON Web Key Set.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn token_keys(&self) -> Result<Value, Status> {
        Ok(self.keyring().await?.keys.published(Timestamp::now().as_second()))
    }

    /// The IDs of the keys whose tokens are currently accepted.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn believed_token_keys(&self) -> Result<HashSet<String>, Status> {
        let (keyring, now_s) = (self.keyring().await?, Timestamp::now().as_second());
        Ok(keyring.keys.believed_ids(now_s).map(str::to_owned).collect())
    }

    /// Whether a Secret's token belongs to the account and was signed with an earlier key.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn is_earlier_token(
        &self,
        namespace: &str,
        secret: &str,
        account: (&str, &str),
        token: &[u8],
    ) -> Result<bool, Status> {
        let account = NamedUid { name: account.0.to_owned(), uid: account.1.to_owned() };
        let claims = SecretClaims::new(namespace, secret, &account);
        let Ok(token) = std::str::from_utf8(token) else { return Ok(false) };
        Ok(self.keyring().await?.signing().has_not_signed(token, &claims))
    }

    /// A stream that yields whenever the signing keys change. It never ends.
    pub fn token_key_changes(&self) -> impl Stream<Item = ()> + use<> {
        let store = Arc::clone(&self.store);
        let begin = move || store.watch(KEY.to_owned(), prefix_end(KEY), 0).ok();
        futures::stream::unfold((begin(), begin), |(watch, begin): (Option<Watch>, _)| async move {
            let mut watch = match watch {
                Some(watch) => watch,
                // The store is closed.
                None => std::future::pending().await,
            };
            let watch = match watch.next().await {
                Some(Ok(_)) => Some(watch),
                // A change may have been missed.
                _ => begin(),
            };
            Some(((), (watch, begin)))
        })
    }
}

fn is_p384(stored: &KeyValue) -> bool {
    AccountKey::is_p384(&String::from_utf8_lossy(&stored.value))
}

/// Records a Secret's previous token in its annotations. That token stays valid until its key expires.
pub fn remember_secret_token(annotations: &mut BTreeMap<String, String>, token: &[u8]) {
    let before = annotations.remove(EARLIER_TOKENS).unwrap_or_default();
    let before = before.split(',').filter(|mark| !mark.is_empty()).map(str::to_owned);
    let marks: Vec<String> = std::iter::once(mark_of(token)).chain(before).take(EARLIER_KEYS_MAX).collect();
    annotations.insert(EARLIER_TOKENS.to_owned(), marks.join(","));
}

/// Revokes all of a Secret's earlier tokens, for use when its current token has been revoked.
pub fn forget_secret_tokens(annotations: &mut BTreeMap<String, String>) {
    annotations.remove(EARLIER_TOKENS);
}

/// Whether a Secret had this token before.
pub(super) fn had_token(secret: &Value, token: &str) -> bool {
    let marks = phalanx_api::meta::annotation(secret, EARLIER_TOKENS).unwrap_or_default();
    marks.split(',').any(|mark| mark == mark_of(token.as_bytes()))
}
