//! The keys for tokens of ServiceAccounts: where they lie, who makes them, and how another one takes over.
//!
//! They lie in the store beside the objects, out of reach of the API: the server that needs one first makes it, and all have it. In a backup of a
//! cluster that encrypts they are encrypted, too. Nobody keeps a key for longer than it is there: each question looks at the revision that this server
//! has of them, in its memory. Which of them signs, and which are believed, is in `phalanx_security::account_keys`. Called by `tokens`.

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

/// Where the keys are.
pub const KEY: &str = "/phalanx/account-key";
/// Marks of the tokens that a Secret had before, the newest first: copies of them count for as long as their keys.
const EARLIER_TOKENS: &str = "phalanx.dev/earlier-tokens";

/// For how long a token's signature need not be looked at again: that costs more than all else about a request. Kubernetes' own figure.
const READ_FOR: Duration = Duration::from_secs(10);
/// Tokens whose signatures are remembered; with one more all are looked at anew.
const READ_MAX: usize = 4_096;
/// Between two questions to the other servers whether there is a key that this one has not heard of: anybody can show a token that names one.
const ASK_PAUSE: Duration = Duration::from_secs(1);
/// Requests that wait for the answer; others are told to come back. Strangers must not take the places of everybody else while no server leads.
const WAITING_MAX: usize = 64;

/// What a token says that is this cluster's.
#[derive(Clone)]
pub(super) enum Claims {
    Bound(TokenClaims),
    Lying(SecretClaims),
}

/// A token that is this cluster's.
#[derive(Clone)]
pub(super) struct Signed {
    pub claims: Claims,
    /// The id of the key that has signed it.
    pub key: Arc<str>,
}

/// The keys as of a revision, and the tokens that were just held against them.
pub(super) struct Keyring {
    revision: Revision,
    keys: AccountKeys,
    read: Mutex<HashMap<String, (Instant, Signed)>>,
}

/// What a server knows of the keys.
pub(super) struct Keyrings {
    newest: Mutex<Option<Arc<Keyring>>>,
    /// When the others were last asked. Held meanwhile: who comes then hears of the answer.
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

    /// Whoever takes it looks for whom it is.
    ///
    /// # Errors
    /// Why the token is not this cluster's, or does not count.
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
    /// The keys that lie there, unless newer ones are known.
    fn of(&self, kv: &KeyValue) -> Result<Arc<Keyring>, Status> {
        let mut newest = self.newest.lock();
        if let Some(known) = newest.as_ref().filter(|known| known.revision >= kv.mod_revision) {
            return Ok(Arc::clone(known));
        }
        let keys = AccountKeys::read(&String::from_utf8_lossy(&kv.value)).map_err(Status::internal)?;
        let keyring = Arc::new(Keyring { revision: kv.mod_revision, keys, read: Mutex::default() });
        *newest = Some(Arc::clone(&keyring));
        Ok(keyring)
    }
}

impl Registry {
    /// The keys that this server knows.
    pub(super) async fn keyring(&self) -> Result<Arc<Keyring>, Status> {
        self.keyring_as(Consistency::Local).await
    }

    async fn keyring_as(&self, consistency: Consistency) -> Result<Arc<Keyring>, Status> {
        let known = self.store.get(KEY, consistency).await.map_err(codec::store_status)?.0;
        if let Some(kv) = known {
            return self.keyrings.of(&kv);
        }
        let new = AccountKey::generate_pem().map_err(Status::internal)?;
        let result = self.store.txn(Txn::create(KEY, new)).await.map_err(codec::store_status)?;
        // What is there now: ours, or that of a server which was faster.
        let kv = result.first().ok_or_else(|| Status::internal("the key for tokens cannot be read"))?;
        self.keyrings.of(kv)
    }

    /// What a token says, if it is this cluster's. Where it names a key that this server does not know, the others may have heard of one sooner.
    ///
    /// # Errors
    /// The store cannot be read. Within: why the token is not believed.
    pub(super) async fn signed(&self, token: &str) -> Result<Result<Signed, String>, Status> {
        let keyring = self.keyring().await?;
        let read = keyring.read(token);
        if read.is_ok() || !keyring.keys.lacks_key_of(token) {
            return Ok(read);
        }
        // In a box of its own: few tokens need it.
        Ok(Box::pin(self.asked_keyring()).await?.read(token))
    }

    /// The keys as the other servers know them, who are asked if that was not just done.
    async fn asked_keyring(&self) -> Result<Arc<Keyring>, Status> {
        let busy = |_| Status::service_unavailable("too many wait to hear which keys sign tokens; try again", 1);
        let _place = self.keyrings.waiting.try_acquire().map_err(busy)?;
        let mut asked = self.keyrings.asked.lock().await;
        if asked.is_some_and(|at| at.elapsed() < ASK_PAUSE) {
            return self.keyring().await;
        }
        // Also now: who asks may go away before there is an answer.
        *asked = Some(Instant::now());
        let newest = self.keyring_as(Consistency::Linearizable).await;
        *asked = Some(Instant::now());
        newest
    }

    /// Has another key sign all tokens from now on. The one before is believed for `keep_s` more seconds; with 0 no earlier one is, from now on.
    ///
    /// # Errors
    /// The store does not take it, too many earlier keys are believed, or somebody else was faster.
    pub async fn replace_token_key(&self, keep_s: u32) -> Result<(), Status> {
        let known = self.keyring_as(Consistency::Linearizable).await?;
        let new = AccountKey::generate_pem().map_err(Status::internal)?;
        let next = known.keys.followed_by(&new, Timestamp::now().as_second(), keep_s.into());
        let next = next.map_err(|error| Status::bad_request(error.to_string()))?;
        let written = self.store.txn(Txn::replace(KEY, next, known.revision)).await.map_err(codec::store_status)?;
        match written.succeeded {
            true => Ok(()),
            false => Err(Status::service_unavailable("somebody else has just replaced the key; try again", 0)),
        }
    }

    /// What all tokens begin with that are given now. Those that begin otherwise are of an earlier key, and to be replaced.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn token_beginning(&self) -> Result<String, Status> {
        Ok(self.keyring().await?.signing().beginning().to_owned())
    }

    /// The keys by which others can tell that a token is this cluster's: a JSON Web Key Set.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn token_keys(&self) -> Result<Value, Status> {
        Ok(self.keyring().await?.keys.published(Timestamp::now().as_second()))
    }

    /// Of which keys tokens are believed now, by the ids of the keys.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn believed_token_keys(&self) -> Result<HashSet<String>, Status> {
        let (keyring, now_s) = (self.keyring().await?, Timestamp::now().as_second());
        Ok(keyring.keys.believed_ids(now_s).map(str::to_owned).collect())
    }

    /// Whether the token that lies in a Secret is the account's, and of an earlier key.
    ///
    /// # Errors
    /// When the store cannot be read.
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

    /// Says each time that the keys for tokens have changed. Never ends.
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
                // It may have missed one.
                _ => begin(),
            };
            Some(((), (watch, begin)))
        })
    }
}

/// Notes in the annotations of a Secret which token it had until now. Copies of that one count until the time of its key is over.
pub fn remember_secret_token(annotations: &mut BTreeMap<String, String>, token: &[u8]) {
    let before = annotations.remove(EARLIER_TOKENS).unwrap_or_default();
    let before = before.split(',').filter(|mark| !mark.is_empty()).map(str::to_owned);
    let marks: Vec<String> = std::iter::once(mark_of(token)).chain(before).take(EARLIER_KEYS_MAX).collect();
    annotations.insert(EARLIER_TOKENS.to_owned(), marks.join(","));
}

/// Somebody has taken a Secret's token back, and with it those before.
pub fn forget_secret_tokens(annotations: &mut BTreeMap<String, String>) {
    annotations.remove(EARLIER_TOKENS);
}

/// Whether a Secret had this token before.
pub(super) fn had_token(secret: &Value, token: &str) -> bool {
    let marks = phalanx_api::meta::annotation(secret, EARLIER_TOKENS).unwrap_or_default();
    marks.split(',').any(|mark| mark == mark_of(token.as_bytes()))
}
