//! Tokens of ServiceAccounts: given for an account, bound to a pod or lying in a Secret, and believed for as long as both exist.
//!
//! The keys that sign them are `keyring`'s. What the bearer of a token may do is not decided here but by roles (`gateway::rbac`).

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
use phalanx_store::Consistency;

/// Life of a token for which nobody asks more, and the shortest and longest there are, in seconds; Kubernetes' own figures.
const SECONDS: i64 = 3_600;
const SECONDS_MIN: i64 = 600;
const SECONDS_MAX: i64 = 1 << 32;
/// How long after the end of its pod a token is believed, in seconds: what ends in order may say so.
const AFTER_POD_S: i64 = 60;

/// What a token can end with, beside its account.
const BOUND_TO: [&str; 3] = ["Node", "Pod", "Secret"];

/// With this label the token of a Secret counts no more, as in Kubernetes.
const INVALID_SINCE: &str = "kubernetes.io/legacy-token-invalid-since";

/// Who a token says its bearer is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountUser {
    pub namespace: String,
    pub name: String,
}

/// The bearer of a token that is believed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Bearer {
    pub account: AccountUser,
    /// Of the account.
    pub uid: String,
    /// Whose end is the token's, if it has such a pod, and the node that the pod was on.
    pub pod: Option<NamedUid>,
    pub node: Option<NamedUid>,
    /// The Secret that the token lies in, or ends with.
    pub secret: Option<NamedUid>,
    /// Of this very token; empty for one that lies in a Secret.
    pub id: String,
    /// The id of the key that has signed it: it counts no more when that is not believed.
    pub key: Arc<str>,
    /// Those of the audiences asked for that the token is for.
    pub audiences: Vec<String>,
}

impl Bearer {
    /// The objects with which the token ends.
    pub fn ties(&self) -> Vec<Tie> {
        let account = Some(NamedUid { name: self.account.name.clone(), uid: self.uid.clone() });
        // The node of a pod only says where that was.
        let node = self.node.clone().filter(|_| self.pod.is_none());
        let all =
            [("ServiceAccount", account), ("Pod", self.pod.clone()), ("Secret", self.secret.clone()), ("Node", node)];
        let namespace = &self.account.namespace;
        all.into_iter()
            .filter_map(|(kind, object)| Some(Tie { kind, namespace: namespace.clone(), object: object? }))
            .collect()
    }
}

/// An object with which a token ends.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Tie {
    pub(super) kind: &'static str,
    pub(super) namespace: String,
    pub(super) object: NamedUid,
}

/// What a token is for.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TokenOrder {
    /// Empty: the cluster's own API.
    pub audiences: Vec<String>,
    /// How long it counts; `None`: an hour.
    pub seconds: Option<i64>,
    /// Name and uid of the pod with which it ends; an empty uid is whichever has the name.
    pub pod: Option<(String, String)>,
}

/// A token, and when it ends.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AccountToken {
    pub token: String,
    pub expires: Timestamp,
}

impl Registry {
    /// A token for an account.
    ///
    /// # Errors
    /// 404 without the account or the pod, 400 when the pod runs as somebody else, 409 when it is another of the name, 422 for a
    /// life that is too short or too long.
    pub async fn issue_token(&self, namespace: &str, name: &str, order: &TokenOrder) -> Result<AccountToken, Status> {
        self.issue(namespace, name, order, None).await
    }

    /// `end`: kind, name and uid of the Secret or the Node that the token ends with; an empty uid is whichever has the name.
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
        let token = self.keyring().await?.signing().sign(&claims).map_err(Status::internal)?;
        Ok(AccountToken { token, expires })
    }

    /// As [`Registry::issue_token`], from a `TokenRequest` and answered with one.
    ///
    /// # Errors
    /// Those, and 422 for what a token cannot be bound to.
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

    /// A token that lies in a Secret of its account's namespace. It has no end of its own.
    ///
    /// # Errors
    /// When it cannot be signed.
    pub async fn secret_token(&self, namespace: &str, secret: &str, account: (&str, &str)) -> Result<String, Status> {
        let account = NamedUid { name: account.0.to_owned(), uid: account.1.to_owned() };
        let claims = SecretClaims::new(namespace, secret, &account);
        self.keyring().await?.signing().sign_for_secret(&claims).map_err(Status::internal)
    }

    /// Who bears this token, towards the cluster's own API.
    ///
    /// # Errors
    /// 401 when it is not the cluster's, is over, or its account, its pod or its Secret is gone.
    pub async fn authenticate(&self, token: &str) -> Result<AccountUser, Status> {
        Ok(self.bearer(token, &[]).await?.account)
    }

    /// The same, for any of these audiences; without any, for the cluster's own API.
    ///
    /// # Errors
    /// As [`Registry::authenticate`], and 401 for a token that is for nobody of them.
    pub async fn bearer(&self, token: &str, audiences: &[String]) -> Result<Bearer, Status> {
        let refused = |why: &str| {
            tracing::debug!(why, "a token is not believed");
            Status::unauthorized()
        };
        let own = [ISSUER.to_owned()];
        let audiences: &[String] = if audiences.is_empty() { &own } else { audiences };
        let Signed { claims, key } = self.signed(token).await?.map_err(|why| refused(&why))?;
        let audiences: Vec<String> = {
            let aud: &[String] = match &claims {
                Claims::Bound(claims) => &claims.aud,
                // One that lies in a Secret names none.
                Claims::Lying(_) => &own,
            };
            // Who asks may name very many.
            let aud: HashSet<&String> = aud.iter().collect();
            audiences.iter().filter(|audience| aud.contains(audience)).cloned().collect()
        };
        if audiences.is_empty() {
            return Err(refused("it is for another audience"));
        }
        let (jti, about) = match claims {
            Claims::Bound(claims) => (claims.jti, claims.about),
            Claims::Lying(claims) => {
                return match self.lies_in_its_secret(token, &claims).await? {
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
                    None => Err(refused("its Secret or its account is gone")),
                };
            }
        };
        let TokenSubject { namespace, node, pod, secret, serviceaccount } = about;
        let account = self.incarnation("ServiceAccount", &namespace, &serviceaccount).await?;
        if account.is_none() {
            return Err(refused("its account is gone"));
        }
        if let Some(pod) = &pod {
            let Some(pod) = self.incarnation("Pod", &namespace, pod).await? else {
                return Err(refused("its pod is gone"));
            };
            let until = meta::deletion_timestamp(&pod).map(|at| at.as_second() + AFTER_POD_S);
            if until.is_some_and(|until| until < Timestamp::now().as_second()) {
                return Err(refused("its pod has ended"));
            }
        }
        // The node of a pod only says where that was.
        for (kind, end) in [("Secret", secret.as_ref()), ("Node", node.as_ref().filter(|_| pod.is_none()))] {
            if let Some(end) = end
                && self.incarnation(kind, &namespace, end).await?.is_none()
            {
                return Err(refused("what it is bound to is gone"));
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

    /// Whether an object is still there with which a token ends.
    ///
    /// # Errors
    /// When the store cannot be read.
    pub async fn is_there(&self, tie: &Tie) -> Result<bool, Status> {
        Ok(self.incarnation(tie.kind, &tie.namespace, &tie.object).await?.is_some())
    }

    /// The Secret that a token lies in, if it counts.
    async fn lies_in_its_secret(&self, token: &str, claims: &SecretClaims) -> Result<Option<NamedUid>, Status> {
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
        let counts = account.is_some_and(|account| !meta::is_terminating(&account));
        Ok(counts.then(|| NamedUid { name: claims.secret.clone(), uid: meta::uid(&secret).to_owned() }))
    }

    fn core_kind(&self, kind: &str) -> Result<Arc<Kind>, Status> {
        self.kinds.by_kind("", "v1", kind).cloned().ok_or_else(Status::unknown_resource)
    }

    /// The object if it is still this one. That it is not has to be the newest state's word.
    async fn incarnation(&self, kind: &str, namespace: &str, wanted: &NamedUid) -> Result<Option<Object>, Status> {
        let kind = self.core_kind(kind)?;
        for consistency in [Consistency::Local, Consistency::Linearizable] {
            if let Some(kv) = self.key_value(&kind, Some(namespace), &wanted.name, consistency).await? {
                let found = codec::decode(&kind, &kv)?;
                if meta::uid(&found) == wanted.uid {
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

/// The object that a token is to end with, if it is the one that was meant.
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
