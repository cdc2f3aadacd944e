//! Requests that go on for long: watches, followed logs, connections into pods, and what is behind a proxy. Each ends when its sender is nobody any
//! more.
//!
//! ```text
//!   a certificate   its machine is removed, or its root is trusted no more         ends at once
//!   a token         the key that has signed it is refused from now on              ends at once
//!                   the time is over for which an earlier key was still believed   ends within LOOK_EVERY
//!                   its account, its pod or its Secret is deleted                  ends within LOOK_EVERY
//!   either          its time is over, or a role lets its user do less than before  goes on, as in Kubernetes
//! ```
//! The last is so since who renews what they show need not begin anew: a command that runs in a pod would be lost. The next request is refused.
//! What was opened with a token of another issuer (`oidc`) goes on until the gateway stops: before that nobody can change which issuers count, and
//! that an issuer replaces its keys is usual.
//!
//! What counts is what the sender has shown, also where that one asks as somebody else. One entry each, which goes with the request's place (`flow`):
//! there are never more than places. Must never be asked about requests that are answered at once. Made by `server`, entered by `routes`.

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

/// How often is looked whether the objects are still there with which tokens end, and whether their keys still count. For as long a signature is
/// believed that was just checked.
const LOOK_EVERY: Duration = Duration::from_secs(10);

/// By what the sender of a request has shown who they are.
#[derive(Clone, Copy)]
pub struct Shown<'a> {
    pub client: Option<&'a Arc<Client>>,
    /// With a token, if there is no certificate.
    pub headers: &'a HeaderMap,
}

enum Proof {
    Certificate(Arc<Client>),
    /// A token, by that with which it ends.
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

/// What has changed.
enum News<'a> {
    /// Certificates of these users count only if they begin after that second.
    Removed(&'a BTreeMap<String, i64>),
    /// Other roots are trusted.
    Roots(&'a Arc<Clients>),
    /// These objects are deleted.
    Gone(&'a HashSet<Tie>),
    /// Tokens of these keys are believed, and no others.
    Keys(&'a HashSet<String>),
}

/// Whether a request ends because of it.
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
    /// How many there have been.
    count: u64,
    open: HashMap<u64, Arc<Entry>>,
}

struct Shared {
    certificates: Certificates,
    entries: Mutex<Entries>,
}

/// Those of one gateway.
#[derive(Clone)]
pub struct Lasting(Arc<Shared>);

/// One of them, until this is dropped.
pub struct Stay {
    of: Arc<Shared>,
    number: u64,
    end: CancellationToken,
}

impl Stay {
    /// Cancelled when it is to end.
    pub fn end(&self) -> &CancellationToken {
        &self.end
    }
}

impl Drop for Stay {
    fn drop(&mut self) {
        self.of.entries.lock().open.remove(&self.number);
    }
}

impl Lasting {
    pub fn new(certificates: Certificates) -> Lasting {
        Lasting(Arc::new(Shared { certificates, entries: Mutex::default() }))
    }

    /// Enters a request, which ends with `stopping` at the latest.
    ///
    /// # Errors
    /// 401 for who has shown nothing that counts now.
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
        // Whoever changes that goes through the entries afterwards. What came before is seen here.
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

    async fn heed(&self, news: News<'_>) {
        for entry in self.open() {
            if ends(&entry.proof, &news) {
                entry.end.cancel();
            }
            // To look at a signature takes a while, and there may be very many.
            tokio::task::yield_now().await;
        }
    }

    async fn keep_looking(&self, registry: &Registry) {
        loop {
            tokio::time::sleep(LOOK_EVERY).await;
            self.look(registry).await;
        }
    }

    /// Ends those by tokens whose keys are refused, each time that the keys have changed.
    async fn follow_keys(&self, registry: &Registry, mut changes: impl Stream<Item = ()> + Unpin) {
        while changes.next().await.is_some() {
            self.look_at_keys(registry).await;
        }
    }

    async fn look_at_keys(&self, registry: &Registry) {
        let open = self.open();
        // Where nobody has a token there may be no key: who asks for it would make it.
        if open.iter().all(|entry| entry.proof.key().is_none()) {
            return;
        }
        // What cannot be read now is looked at the next time.
        let Ok(believed) = registry.believed_token_keys().await else { return };
        let news = News::Keys(&believed);
        for entry in open.iter().filter(|entry| ends(&entry.proof, &news)) {
            entry.end.cancel();
        }
    }

    /// Ends those by tokens that have ended with an object, or with the time of their key.
    async fn look(&self, registry: &Registry) {
        self.look_at_keys(registry).await;
        let open = self.open();
        // Most are of few programs.
        let ties: HashSet<&Tie> = open.iter().flat_map(|entry| entry.proof.ties()).collect();
        let mut gone = HashSet::new();
        for tie in ties {
            // What cannot be read now is looked at the next time.
            if let Ok(false) = registry.is_there(tie).await {
                gone.insert(tie.clone());
            }
            // This server's memory answers at once.
            tokio::task::yield_now().await;
        }
        if !gone.is_empty() {
            self.heed(News::Gone(&gone)).await;
        }
    }
}

/// Ends what is to end, for as long as the gateway runs. Nothing is missed from now on.
pub fn follow(lasting: Lasting, registry: Registry, stopping: CancellationToken) -> impl Future<Output = ()> + Send {
    let (mut roots, mut removed) = lasting.0.certificates.news();
    // After a restart of this loop, apply what changed in between.
    roots.mark_changed();
    removed.mark_changed();
    let keys = Box::pin(registry.token_key_changes());
    async move {
        let by_roots = async {
            while roots.changed().await.is_ok() {
                let known = roots.borrow_and_update().clone();
                lasting.heed(News::Roots(&known)).await;
            }
        };
        let by_removals = async {
            while removed.changed().await.is_ok() {
                let after = removed.borrow_and_update().clone();
                lasting.heed(News::Removed(&after)).await;
            }
        };
        tokio::select! {
            () = stopping.cancelled() => {}
            () = by_roots => {}
            () = by_removals => {}
            () = lasting.follow_keys(&registry, keys) => {}
            () = lasting.keep_looking(&registry) => {}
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
    fn a_token_ends_with_the_key_that_has_signed_it_and_with_no_other() {
        let believed = HashSet::from(["new".to_owned(), "earlier".to_owned()]);
        let is_ended = |key: Option<&str>| {
            let proof = Proof::Token(Bonds { objects: Vec::new(), key: key.map(Arc::from) });
            ends(&proof, &News::Keys(&believed))
        };
        assert!(is_ended(Some("refused")) && !is_ended(Some("earlier")) && !is_ended(Some("new")));
        assert!(!is_ended(None), "another issuer has signed it");
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn what_goes_on_for_long_ends_with_what_its_sender_has_shown() {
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

        let (lasting, stopping, none) = (Lasting::new(face.clone()), CancellationToken::new(), HeaderMap::new());
        let shown = [
            Shown { client: Some(&node), headers: &none },
            Shown { client: Some(&eve), headers: &none },
            Shown { client: None, headers: &bearers[0] },
            Shown { client: None, headers: &bearers[1] },
        ];
        let mut stays = Vec::new();
        for shown in shown {
            stays.push(lasting.enter(shown, &registry, None, &stopping).await.unwrap());
        }
        let ended = || stays.iter().map(|stay| stay.end().is_cancelled()).collect::<Vec<_>>();
        registry.replace_token_key(3_600).await.unwrap();
        lasting.look(&registry).await;
        assert_eq!(ended(), [false; 4], "tokens of the earlier key count for an hour more");
        lasting.heed(News::Removed(&[("system:node:n1".to_owned(), i64::MAX)].into())).await;
        assert_eq!(ended(), [true, false, false, false]);
        registry.delete(&accounts, Some("default"), "robot", &DeleteOptions::default()).await.unwrap();
        lasting.look(&registry).await;
        assert_eq!(ended(), [true, false, true, false]);
        let changes = Box::pin(registry.token_key_changes());
        registry.replace_token_key(0).await.unwrap();
        let in_time = tokio::time::timeout(Duration::from_secs(30), stays[3].end().cancelled());
        tokio::select! {
            () = lasting.follow_keys(&registry, changes) => panic!("there may be yet another key"),
            ended = in_time => ended.expect("it ends at once"),
        }
        assert_eq!(ended(), [true, false, true, true]);
        let (chain, key, roots) = certificates(&Authority::create("next").unwrap());
        face.set(chain, key, &roots).unwrap();
        let known = face.news().0.borrow().clone();
        lasting.heed(News::Roots(&known)).await;
        assert_eq!(ended(), [true; 4]);

        // Who comes in the same moment is too late, and nothing is left of anybody.
        for shown in &shown[1..] {
            let refused = lasting.enter(*shown, &registry, None, &stopping).await.err();
            assert_eq!(refused.map(|status| status.http_code()), Some(401));
        }
        drop(stays);
        assert!(lasting.open().is_empty());
        store.shutdown().await;
    }
}
