//! Issues and authenticates ServiceAccount tokens. A token belongs to an account, is bound to a pod or stored in a
//! Secret, and is valid while both objects exist.
//!
//! The signing keys are in `keyring`. RBAC (`gateway::rbac`) decides what a token's bearer may do.

use std::collections::HashSet;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use jiff::{SignedDuration, Timestamp};
use serde_json::{Value, json};

use super::keyring::{Claims, Signed, had_token};
use super::{Registry, codec};
use phalanx_api::{Cause, Kind, Object, Status, meta};
use phalanx_security::service_account::{ISSUER, NamedUid, SecretClaims, TokenClaims, TokenSubject};
use phalanx_store::{Consistency, KeyValue};

/// The default, minimum and maximum token lifetimes in seconds, as in Kubernetes.
const SECONDS: i64 = 3_600;
const SECONDS_MIN: i64 = 600;
const SECONDS_MAX: i64 = 1 << 32;
/// The lifetime that a pod's standard token requests. The odd number marks it for extension, as in Kubernetes.
pub(crate) const POD_TOKEN_SECONDS: i64 = 3_607;
/// How long that token is really valid, because many programs read it only once.
const EXTENDED_SECONDS: i64 = 365 * 24 * 3_600;
/// How many seconds a token stays valid after its pod's deletion time, so that a graceful shutdown can still use it.
const AFTER_POD_S: i64 = 60;

/// The kinds that a token can be bound to, besides its account.
const BOUND_TO: [&str; 3] = ["Node", "Pod", "Secret"];

/// This label invalidates a Secret's token, as in Kubernetes.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// The identity that a token asserts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountUser {
    pub namespace: String,
    pub name: String,
}

/// The authenticated bearer of a token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bearer {
    pub account: AccountUser,
    /// The account's UID.
    pub uid: String,
    /// The pod that the token is bound to, if any. `node` is then the node that the pod was on.
    pub pod: Option<NamedUid>,
    pub node: Option<NamedUid>,
    /// The Secret that stores the token, or that the token is bound to.
    pub secret: Option<NamedUid>,
    /// The token's ID. Empty for a token that is stored in a Secret.
    pub id: String,
    /// The ID of the signing key. The token becomes invalid when that key is revoked.
    pub key: Arc<str>,
    /// The requested audiences for which the token is valid.
    pub audiences: Vec<String>,
}

impl Bearer {
    /// The objects whose deletion revokes the token.
    pub fn ties(&self) -> Vec<Tie> {
        let account = Some(NamedUid { name: self.account.name.clone(), uid: self.uid.clone() });
        // In a pod-bound token, the node is only informational.
        let node = self.node.clone().filter(|_| self.pod.is_none());
        let all =
            [("ServiceAccount", account), ("Pod", self.pod.clone()), ("Secret", self.secret.clone()), ("Node", node)];
        let namespace = &self.account.namespace;
        all.into_iter()
            .filter_map(|(kind, object)| Some(Tie { kind, namespace: namespace.clone(), object: object? }))
            .collect()
    }
}

/// An object whose deletion revokes a token.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tie {
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) object: NamedUid,
}

/// The identity and the deletion state of an object that a token is bound to.
#[derive(Clone)]
pub(super) struct Incarnation {
    uid: Arc<str>,
    deleted_at: Option<Timestamp>,
}

impl Incarnation {
    fn of(stored: &KeyValue) -> Result<Self, Status> {
        let outline = codec::outline_at(stored, stored.mod_revision)?;
        Ok(Self { uid: meta::uid(&outline).into(), deleted_at: meta::deletion_timestamp(&outline) })
    }
}

/// The parameters of a token request.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenOrder {
    /// If empty, the audience is the cluster's own API.
    pub audiences: Vec<String>,
    /// The lifetime in seconds. `None` means one hour.
    pub seconds: Option<i64>,
    /// The name and UID of the pod to bind the token to. An empty UID matches any pod with that name.
    pub pod: Option<(String, String)>,
}

impl TokenOrder {
    /// Kubernetes' rule for `--service-account-extend-token-expiration`. Other audiences cannot see that a pod is gone.
    fn is_extended(&self) -> bool {
        let is_for_api = self.audiences.iter().all(|audience| audience == ISSUER);
        self.pod.is_some() && self.seconds == Some(POD_TOKEN_SECONDS) && is_for_api
    }
}

/// A token and its expiration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountToken {
    pub token: String,
    /// The requested expiration, also of an extended token, so that nodes still rotate it every hour.
    pub expires: Timestamp,
}

impl Registry {
    /// Issues a token for an account.
    ///
    /// # Errors
    /// 404 if the account or pod does not exist, 400 if the pod uses another account, 409 if the pod's UID differs, and
    /// 422 if the lifetime is too short or too long.
    pub async fn issue_token(&self, namespace: &str, name: &str, order: &TokenOrder) -> Result<AccountToken, Status> {
        self.issue(namespace, name, order, None).await
    }

    /// `end` is the kind, name and UID of the Secret or Node to bind the token to. An empty UID matches any object with
    /// that name.
    async fn issue(
        &self,
        namespace: &str,
        name: &str,
        order: &TokenOrder,
        end: Option<(&str, &str, &str)>,
    ) -> Result<AccountToken, Status> {
        let account = self.get(&*self.core_kind("ServiceAccount")?, Some(namespace), name).await?;
        let seconds = order.seconds.unwrap_or(SECONDS);
        let why = match seconds {
            ..SECONDS_MIN => Some("may not specify a duration less than 10 minutes"),
            SECONDS_MIN..=SECONDS_MAX => None,
            _ => Some("may not specify a duration larger than 2^32 seconds"),
        };
        if let Some(why) = why {
            let cause = Cause {
                reason: "FieldValueInvalid".to_owned(),
                message: format!("Invalid value: {seconds}: {why}"),
                field: "spec.expirationSeconds".to_owned(),
            };
            return Err(Status::invalid_kind("authentication.k8s.io", "TokenRequest", name, vec![cause]));
        }
        let asked = |pod: Option<&Object>| match &self.guard {
            Some(guard) => {
                let accounts = self.core_kind("ServiceAccount")?;
                guard.token(order, pod).map_err(|why| Status::forbidden(&accounts, name, &why))
            }
            None => Ok(()),
        };
        let (mut pod, mut node, mut secret) = (None, None, None);
        if order.pod.is_none() {
            asked(None)?;
        }
        if let Some((pod_name, uid)) = &order.pod {
            let kind = self.core_kind("Pod")?;
            let found = self.get(&kind, Some(namespace), pod_name).await?;
            asked(Some(&found))?;
            if found["spec"]["serviceAccountName"] != name {
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {name:?} to pod running with different serviceaccount name."
                )));
            }
            pod = Some(bound(&kind, &found, uid)?);
            node = self.node_of(&found).await;
        }
        if let Some((kind, name, uid)) = end {
            let kind = self.core_kind(kind)?;
            let named = Some(bound(&kind, &self.get(&kind, Some(namespace), name).await?, uid)?);
            if kind.kind == "Node" { node = named } else { secret = named }
        }
        let now = Timestamp::now();
        let expires = now.checked_add(SignedDuration::from_secs(seconds)).map_err(Status::internal)?;
        let audiences = if order.audiences.is_empty() { vec![ISSUER.to_owned()] } else { order.audiences.clone() };
        let claims = TokenClaims {
            aud: audiences,
            exp: expires.as_second(),
            iat: now.as_second(),
            iss: ISSUER.to_owned(),
            jti: uuid::Uuid::new_v4().to_string(),
            about: TokenSubject {
                namespace: namespace.to_owned(),
                node,
                pod,
                secret,
                serviceaccount: NamedUid { name: name.to_owned(), uid: meta::uid(&account).to_owned() },
            },
            nbf: now.as_second(),
            sub: format!("system:serviceaccount:{namespace}:{name}"),
        };

        let keyring = self.keyring().await?;
        let signed = match order.is_extended() {
            true => keyring.signing().sign_extended(&claims, claims.iat + EXTENDED_SECONDS),
            false => keyring.signing().sign(&claims),
        };
        Ok(AccountToken { token: signed.map_err(Status::internal)?, expires })
    }

    /// Like [`Registry::issue_token`], but takes and returns a `TokenRequest`.
    ///
    /// # Errors
    /// As [`Registry::issue_token`], and 422 for a kind that a token cannot be bound to.
    pub async fn token_request(&self, namespace: &str, name: &str, request: &Object) -> Result<Object, Status> {
        let spec = &request["spec"];
        let bound = &spec["boundObjectRef"];
        let text = |value: &Value| value.as_str().unwrap_or_default().to_owned();
        let end = (!bound.is_null()).then(|| (text(&bound["kind"]), text(&bound["name"]), text(&bound["uid"])));
        if let Some((kind, ..)) = end.as_ref().filter(|(kind, ..)| !BOUND_TO.contains(&kind.as_str())) {
            let cause = phalanx_api::validate::not_supported("spec.boundObjectRef.kind", kind, &BOUND_TO);
            return Err(Status::invalid_kind("authentication.k8s.io", "TokenRequest", name, vec![cause]));
        }
        let order = TokenOrder {
            audiences: spec["audiences"].as_array().into_iter().flatten().map(text).collect(),
            seconds: spec["expirationSeconds"].as_i64(),
            pod: end.as_ref().filter(|(kind, ..)| kind == "Pod").map(|(_, name, uid)| (name.clone(), uid.clone())),
        };
        let other = end.as_ref().filter(|(kind, ..)| kind != "Pod");
        let other = other.map(|(kind, name, uid)| (kind.as_str(), name.as_str(), uid.as_str()));
        let AccountToken { token, expires } = self.issue(namespace, name, &order, other).await?;
        let mut answer = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "metadata": {"name": name, "namespace": namespace, "creationTimestamp": meta::time(Timestamp::now())},
            "spec": spec,
            "status": {"token": token, "expirationTimestamp": meta::time(expires)},
        });
        let spec = meta::child_mut(&mut answer, "spec");
        spec.entry("expirationSeconds").or_insert(SECONDS.into());
        spec.entry("audiences").or_insert_with(|| json!([ISSUER]));
        Ok(answer)
    }

    /// Issues a token to store in a Secret in the account's namespace. It does not expire.
    ///
    /// # Errors
    /// The token cannot be signed.
    pub async fn secret_token(&self, namespace: &str, secret: &str, account: (&str, &str)) -> Result<String, Status> {
        let account = NamedUid { name: account.0.to_owned(), uid: account.1.to_owned() };
        let claims = SecretClaims::new(namespace, secret, &account);
        self.keyring().await?.signing().sign_for_secret(&claims).map_err(Status::internal)
    }

    /// Authenticates a token for the cluster's own API.
    ///
    /// # Errors
    /// 401 if the token is not from this cluster or has expired, or if its account, pod or Secret no longer exists.
    pub async fn authenticate(&self, token: &str) -> Result<AccountUser, Status> {
        Ok(self.bearer(token, &[]).await?.account)
    }

    /// Authenticates a token for any of these audiences, or for the cluster's own API if there are none.
    ///
    /// # Errors
    /// As [`Registry::authenticate`], and 401 if the token matches none of the audiences.
    pub async fn bearer(&self, token: &str, audiences: &[String]) -> Result<Bearer, Status> {
        let refused = |why: &str| {
            tracing::debug!(why, "rejected a token");
            Status::unauthorized()
        };
        let own = [ISSUER.to_owned()];
        let audiences: &[String] = if audiences.is_empty() { &own } else { audiences };
        let Signed { claims, key } = self.signed(token).await?.map_err(|why| refused(&why))?;
        let audiences: Vec<String> = {
            let aud: &[String] = match &claims {
                Claims::Bound(claims) => &claims.aud,
                // A token that is stored in a Secret has no audience claim.
                Claims::Lying(_) => &own,
            };
            // The caller may pass very many audiences.
            let aud: HashSet<&String> = aud.iter().collect();
            audiences.iter().filter(|audience| aud.contains(audience)).cloned().collect()
        };
        if audiences.is_empty() {
            return Err(refused("it is for another audience"));
        }
        let (jti, about) = match claims {
            Claims::Bound(claims) => (claims.jti, claims.about),
            Claims::Lying(claims) => {
                return match self.secret_of_token(token, &claims).await? {
                    Some(secret) => Ok(Bearer {
                        account: AccountUser { namespace: claims.namespace, name: claims.account },
                        uid: claims.account_uid,
                        pod: None,
                        node: None,
                        secret: Some(secret),
                        id: String::new(),
                        key,
                        audiences,
                    }),
                    None => Err(refused("its Secret or its account no longer exists")),
                };
            }
        };
        let TokenSubject { namespace, node, pod, secret, serviceaccount } = about;
        let account = self.incarnation("ServiceAccount", &namespace, &serviceaccount).await?;
        if account.is_none() {
            return Err(refused("its account no longer exists"));
        }
        if let Some(pod) = &pod {
            let Some(pod) = self.incarnation("Pod", &namespace, pod).await? else {
                return Err(refused("its pod no longer exists"));
            };
            let until = pod.deleted_at.map(|at| at.as_second() + AFTER_POD_S);
            if until.is_some_and(|until| until < Timestamp::now().as_second()) {
                return Err(refused("its pod has terminated"));
            }
        }
        // In a pod-bound token, the node is only informational.
        for (kind, end) in [("Secret", secret.as_ref()), ("Node", node.as_ref().filter(|_| pod.is_none()))] {
            if let Some(end) = end
                && self.incarnation(kind, &namespace, end).await?.is_none()
            {
                return Err(refused("the object that it is bound to no longer exists"));
            }
        }
        Ok(Bearer {
            account: AccountUser { namespace, name: serviceaccount.name },
            uid: serviceaccount.uid,
            pod,
            node,
            secret,
            id: jti,
            key,
            audiences,
        })
    }

    /// Whether an object that a token is bound to still exists.
    ///
    /// # Errors
    /// The store cannot be read.
    pub async fn is_there(&self, tie: &Tie) -> Result<bool, Status> {
        Ok(self.incarnation(tie.kind, &tie.namespace, &tie.object).await?.is_some())
    }

    /// The Secret that stores the token, if the token is still valid.
    async fn secret_of_token(&self, token: &str, claims: &SecretClaims) -> Result<Option<NamedUid>, Status> {
        let secrets = self.core_kind("Secret")?;
        let secret = match self.get(&secrets, Some(&claims.namespace), &claims.secret).await {
            Err(status) if status.http_code() == 404 => return Ok(None),
            found => found?,
        };
        let same = secret["data"]["token"].as_str() == Some(&STANDARD.encode(token)) || had_token(&secret, token);
        if !same || meta::is_terminating(&secret) || meta::label(&secret, INVALID_SINCE).is_some() {
            return Ok(None);
        }
        let account = NamedUid { name: claims.account.clone(), uid: claims.account_uid.clone() };
        let account = self.incarnation("ServiceAccount", &claims.namespace, &account).await?;
        let counts = account.is_some_and(|account| account.deleted_at.is_none());
        Ok(counts.then(|| NamedUid { name: claims.secret.clone(), uid: meta::uid(&secret).to_owned() }))
    }

    fn core_kind(&self, kind: &str) -> Result<Arc<Kind>, Status> {
        self.kinds.by_kind("", "v1", kind).cloned().ok_or_else(Status::unknown_resource)
    }

    /// The object, if it still has the expected UID. A negative result is confirmed with a linearizable read.
    async fn incarnation(&self, kind: &str, namespace: &str, wanted: &NamedUid) -> Result<Option<Incarnation>, Status> {
        let kind = self.core_kind(kind)?;
        for consistency in [Consistency::Local, Consistency::Linearizable] {
            if let Some(kv) = self.key_value(&kind, Some(namespace), &wanted.name, consistency).await? {
                let found = self.incarnations.of(&kv, || Incarnation::of(&kv))?;
                if *found.uid == *wanted.uid {
                    return Ok(Some(found));
                }
            }
        }
        Ok(None)
    }

    async fn node_of(&self, pod: &Object) -> Option<NamedUid> {
        let name = pod["spec"]["nodeName"].as_str().filter(|name| !name.is_empty())?;
        let node = self.get_local(&*self.core_kind("Node").ok()?, None, name).await.ok()?;
        Some(NamedUid { name: name.to_owned(), uid: meta::uid(&node).to_owned() })
    }
}

/// The object to bind a token to, if its UID matches the request.
fn bound(kind: &Kind, found: &Object, uid: &str) -> Result<NamedUid, Status> {
    let (name, own) = (meta::name(found), meta::uid(found));
    if !uid.is_empty() && uid != own {
        let why = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(kind, name, &why));
    }
    Ok(NamedUid { name: name.to_owned(), uid: own.to_owned() })
}
