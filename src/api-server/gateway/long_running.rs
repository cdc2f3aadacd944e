//! Ends long-running requests (watches, followed logs, connections into pods, proxied requests) when their credentials
//! are revoked.
//!
//! ```text
//!   certificate   its machine is removed, or its root is no longer trusted   ends at once
//!   token         its signing key is revoked                                 ends at once
//!                 its retired signing key expires                            ends within CHECK_INTERVAL
//!                 its account, its pod or its Secret is deleted              ends within CHECK_INTERVAL
//!   either        it expires, or its user loses a permission                 continues, as in Kubernetes
//! ```
//! The last rule lets clients renew credentials without reconnecting, which would kill a command in a pod. Their next
//! request is rejected. A request with an OIDC token continues until the gateway stops, because the trusted issuers
//! cannot change before then, and issuers rotate their keys routinely.
//!
//! The sender's own credentials decide, even under impersonation. Each request has one entry, which lives as long as
//! its `flow` permit, so their number is bounded. Must never be used for short requests. Created by `server`, used by
//! `routes`.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use axum::http::HeaderMap;
use futures::{Stream, StreamExt};
use parking_lot::Mutex;
use phalanx_api::Status;
use phalanx_objects::{Registry, Tie};
use tokio_util::sync::CancellationToken;

use super::bearer::{self, Bonds};
use super::certificates::{Certificates, Client, Clients};
use super::oidc::Issuers;

/// How often the bound objects and the keys of tokens are rechecked. A verified signature is cached for the same time.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// The credentials that a request presented.
#[derive(Clone, Copy)]
pub struct Shown<'a> {
    pub client: Option<&'a Arc<Client>>,
    /// Contains the token, if there is no certificate.
    pub headers: &'a HeaderMap,
}

enum Proof {
    Certificate(Arc<Client>),
    /// A token, represented by what can revoke it.
    Token(Bonds),
}

impl Proof {
    fn ties(&self) -> &[Tie] {
        match self {
            Proof::Certificate(_) => &[],
            Proof::Token(bonds) => &bonds.objects,
        }
    }

    fn key(&self) -> Option<&str> {
        match self {
            Proof::Certificate(_) => None,
            Proof::Token(bonds) => bonds.key.as_deref(),
        }
    }
}

/// A change that may revoke credentials.
enum News<'a> {
    /// Certificates of these users are valid only if they start after the given second.
    Removed(&'a BTreeMap<String, i64>),
    /// The trusted roots have changed.
    Roots(&'a Arc<Clients>),
    /// These objects were deleted.
    Gone(&'a HashSet<Tie>),
    /// Only these token keys are trusted now.
    Keys(&'a HashSet<String>),
}

/// Whether the change revokes this credential.
fn ends(proof: &Proof, news: &News<'_>) -> bool {
    match (proof, news) {
        (Proof::Certificate(client), News::Removed(after)) => client.is_removed(after),
        (Proof::Certificate(client), News::Roots(known)) => !client.is_known_to(known),
        (proof, News::Gone(gone)) => proof.ties().iter().any(|tie| gone.contains(tie)),
        (proof, News::Keys(believed)) => proof.key().is_some_and(|key| !believed.contains(key)),
        (Proof::Token(_), News::Removed(_) | News::Roots(_)) => false,
    }
}

struct Entry {
    proof: Proof,
    end: CancellationToken,
}

#[derive(Default)]
struct Entries {
    /// The number of entries ever created.
    count: u64,
    open: HashMap<u64, Arc<Entry>>,
}

struct Shared {
    certificates: Certificates,
    entries: Mutex<Entries>,
}

/// The long-running requests of one gateway.
#[derive(Clone)]
pub struct LongRunning(Arc<Shared>);

/// Keeps a request registered until it is dropped.
pub struct Stay {
    of: Arc<Shared>,
    number: u64,
    end: CancellationToken,
}

impl Stay {
    /// Canceled when the request must end.
    pub fn end(&self) -> &CancellationToken {
        &self.end
    }
}

impl Drop for Stay {
    fn drop(&mut self) {
        self.of.entries.lock().open.remove(&self.number);
    }
}

impl LongRunning {
    pub fn new(certificates: Certificates) -> LongRunning {
        LongRunning(Arc::new(Shared { certificates, entries: Mutex::default() }))
    }

    /// Registers a request. It ends at the latest when `stopping` is canceled.
    ///
    /// # Errors
    /// 401 if the credentials are no longer valid.
    pub async fn enter(
        &self,
        shown: Shown<'_>,
        registry: &Registry,
        issuers: Option<&Issuers>,
        stopping: &CancellationToken,
    ) -> Result<Stay, Status> {
        let proof = match shown.client {
            Some(client) => Proof::Certificate(Arc::clone(client)),
            None => {
                let token = bearer::token(shown.headers).ok_or_else(Status::unauthorized)?;
                Proof::Token(bearer::bonds(registry, issuers, &token).await?)
            }
        };
        let entry = Arc::new(Entry { proof, end: stopping.child_token() });
        let stay = self.keep(Arc::clone(&entry));
        // A later revocation finds this entry. An earlier one is detected here.
        let counts = match &entry.proof {
            Proof::Certificate(client) => self.0.certificates.counts(client),
            Proof::Token(Bonds { key: None, .. }) => true,
            proof => !ends(proof, &News::Keys(&registry.believed_token_keys().await?)),
        };
        if counts { Ok(stay) } else { Err(Status::unauthorized()) }
    }

    fn keep(&self, entry: Arc<Entry>) -> Stay {
        let (mut entries, end) = (self.0.entries.lock(), entry.end.clone());
        entries.count += 1;
        let number = entries.count;
        entries.open.insert(number, entry);
        Stay { of: Arc::clone(&self.0), number, end }
    }

    fn open(&self) -> Vec<Arc<Entry>> {
        self.0.entries.lock().open.values().cloned().collect()
    }

    async fn end_affected(&self, news: News<'_>) {
        for entry in self.open() {
            if ends(&entry.proof, &news) {
                entry.end.cancel();
            }
            // Verifying a signature is slow, and there may be many.
            tokio::task::yield_now().await;
        }
    }

    async fn check_periodically(&self, registry: &Registry) {
        loop {
            tokio::time::sleep(CHECK_INTERVAL).await;
            self.check(registry).await;
        }
    }

    /// Ends the requests whose token key was revoked, each time the keys change.
    async fn follow_keys(&self, registry: &Registry, mut changes: impl Stream<Item = ()> + Unpin) {
        while changes.next().await.is_some() {
            self.check_keys(registry).await;
        }
    }

    async fn check_keys(&self, registry: &Registry) {
        let open = self.open();
        // If no request uses a token there may be no key yet, and reading it would create one.
        if open.iter().all(|entry| entry.proof.key().is_none()) {
            return;
        }
        // After a failed read, the next check tries again.
        let Ok(believed) = registry.believed_token_keys().await else { return };
        let news = News::Keys(&believed);
        for entry in open.iter().filter(|entry| ends(&entry.proof, &news)) {
            entry.end.cancel();
        }
    }

    /// Ends the requests whose token is bound to a deleted object or signed by an expired key.
    async fn check(&self, registry: &Registry) {
        self.check_keys(registry).await;
        let open = self.open();
        // Most requests come from a few programs, so check each object once.
        let ties: HashSet<&Tie> = open.iter().flat_map(|entry| entry.proof.ties()).collect();
        let mut gone = HashSet::new();
        for tie in ties {
            // After a failed read, the next check tries again.
            if let Ok(false) = registry.is_there(tie).await {
                gone.insert(tie.clone());
            }
            // Local reads never yield.
            tokio::task::yield_now().await;
        }
        if !gone.is_empty() {
            self.end_affected(News::Gone(&gone)).await;
        }
    }
}

/// Ends revoked requests for as long as the gateway runs. No change after this call is missed.
pub fn follow(
    long_running: LongRunning,
    registry: Registry,
    stopping: CancellationToken,
) -> impl Future<Output = ()> + Send {
    let (mut roots, mut removed) = long_running.0.certificates.news();
    // After a restart of this loop, apply what changed in between.
    roots.mark_changed();
    removed.mark_changed();
    let keys = Box::pin(registry.token_key_changes());
    async move {
        let by_roots = async {
            while roots.changed().await.is_ok() {
                let known = roots.borrow_and_update().clone();
                long_running.end_affected(News::Roots(&known)).await;
            }
        };
        let by_removals = async {
            while removed.changed().await.is_ok() {
                let after = removed.borrow_and_update().clone();
                long_running.end_affected(News::Removed(&after)).await;
            }
        };
        tokio::select! {
            () = stopping.cancelled() => {}
            () = by_roots => {}
            () = by_removals => {}
            () = long_running.follow_keys(&registry, keys) => {}
            () = long_running.check_periodically(&registry) => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use phalanx_api::Kinds;
    use phalanx_objects::{DeleteOptions, TokenOrder, WriteOptions};
    use phalanx_security::renewal::system_clock;
    use phalanx_security::{Authority, NodeRequest};
    use phalanx_store::store_of_one;
    use serde_json::json;

    use super::*;

    #[test]
    fn token_is_invalidated_only_with_its_own_signing_key() {
        let believed = HashSet::from(["new".to_owned(), "earlier".to_owned()]);
        let is_ended = |key: Option<&str>| {
            let proof = Proof::Token(Bonds { objects: Vec::new(), key: key.map(Arc::from) });
            ends(&proof, &News::Keys(&believed))
        };
        assert!(is_ended(Some("refused")) && !is_ended(Some("earlier")) && !is_ended(Some("new")));
        assert!(!is_ended(None), "another issuer has signed it");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn long_running_request_ends_when_its_credentials_become_invalid() {
        let dir = tempfile::tempdir().unwrap();
        let store = store_of_one(dir.path()).await.unwrap();
        let registry = Registry::new(Kinds::builtin(), Arc::new(store.clone()));
        registry.ensure_bootstrap().await.unwrap();
        let account = |name: &str| json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": name}});
        let accounts = registry.kind_of(&account("robot")).unwrap();
        let mut bearers: Vec<HeaderMap> = Vec::new();
        for name in ["robot", "maid"] {
            registry.create(&accounts, Some("default"), account(name), &WriteOptions::default()).await.unwrap();
            let token = registry.issue_token("default", name, &TokenOrder::default()).await.unwrap().token;
            let bearer = (header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap());
            bearers.push([bearer].into_iter().collect());
        }

        let (authority, request) = (Authority::create("test").unwrap(), NodeRequest::generate().unwrap());
        let issued = authority.sign_node(&request.csr_pem().unwrap(), "s1", &["localhost".to_owned()], &[]).unwrap();
        let server = request.accept(issued);
        let certificates =
            |root: &Authority| (server.chain().unwrap(), server.key().unwrap(), [root.certificate().unwrap()]);
        let (chain, key, roots) = certificates(&authority);
        let face = Certificates::new(chain, key, &roots, system_clock()).unwrap();
        let known = face.news().0.borrow().clone();
        let [node, eve] = ["system:node:n1", "eve"].map(|user| {
            let chain = authority.issue_client(user, &[]).unwrap().chain().unwrap();
            Arc::new(Client::of(chain[0].clone(), Arc::clone(&known)).unwrap())
        });

        let (long_running, stopping, none) =
            (LongRunning::new(face.clone()), CancellationToken::new(), HeaderMap::new());
        let shown = [
            Shown { client: Some(&node), headers: &none },
            Shown { client: Some(&eve), headers: &none },
            Shown { client: None, headers: &bearers[0] },
            Shown { client: None, headers: &bearers[1] },
        ];
        let mut stays = Vec::new();
        for shown in shown {
            stays.push(long_running.enter(shown, &registry, None, &stopping).await.unwrap());
        }
        let ended = || stays.iter().map(|stay| stay.end().is_cancelled()).collect::<Vec<_>>();
        registry.replace_token_key(3_600).await.unwrap();
        long_running.check(&registry).await;
        assert_eq!(ended(), [false; 4], "tokens of the earlier key count for an hour more");
        long_running.end_affected(News::Removed(&[("system:node:n1".to_owned(), i64::MAX)].into())).await;
        assert_eq!(ended(), [true, false, false, false]);
        registry.delete(&accounts, Some("default"), "robot", &DeleteOptions::default()).await.unwrap();
        long_running.check(&registry).await;
        assert_eq!(ended(), [true, false, true, false]);
        let changes = Box::pin(registry.token_key_changes());
        registry.replace_token_key(0).await.unwrap();
        let in_time = tokio::time::timeout(Duration::from_secs(30), stays[3].end().cancelled());
        tokio::select! {
            () = long_running.follow_keys(&registry, changes) => panic!("there may be yet another key"),
            ended = in_time => ended.expect("it ends at once"),
        }
        assert_eq!(ended(), [true, false, true, true]);
        let (chain, key, roots) = certificates(&Authority::create("next").unwrap());
        face.set(chain, key, &roots).unwrap();
        let known = face.news().0.borrow().clone();
        long_running.end_affected(News::Roots(&known)).await;
        assert_eq!(ended(), [true; 4]);

        // A request that arrives at the same moment is rejected, and no entry remains.
        for shown in &shown[1..] {
            let refused = long_running.enter(*shown, &registry, None, &stopping).await.err();
            assert_eq!(refused.map(|status| status.http_code()), Some(401));
        }
        drop(stays);
        assert!(long_running.open().is_empty());
        store.shutdown().await;
    }
}
