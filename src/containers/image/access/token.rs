//! Fetches a token from the server that a challenge names (<https://distribution.github.io/distribution/spec/auth/>).
//!
//! As in containerd, a login is first sent in an OAuth form with `POST`. Many servers lack that, and get a `GET` next.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use reqwest::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use reqwest::{Response, StatusCode, Url};
use serde::Deserialize;
use serde_json::Value;

use super::Party;
use super::challenge::{Bearer, Challenge};
use crate::clients::{host_and_port, route};
use crate::credentials::{Credentials, IDENTITY_TOKEN};
use crate::failure::{Failure, Refusal, classify, first_line, returned};
use crate::redirects::{self, SendError, anywhere};
use crate::registries::is_local;
use crate::{DOCUMENT_BYTES_MAX, PullFailure, body};

/// The answer to a challenge.
#[derive(Clone)]
pub(super) struct Grant {
    /// The `Authorization` header.
    pub header: HeaderValue,
    pub challenge: Challenge,
    pub expires: Option<Instant>,
}

impl Grant {
    pub(super) fn is_expired(&self) -> bool {
        self.expires.is_some_and(|at| at <= Instant::now())
    }
}

/// The token server of one challenge.
pub(super) struct TokenServer<'a> {
    http: &'a reqwest::Client,
    /// The URL that sent the challenge.
    registry: &'a Url,
    realm: Url,
    challenge: &'a Bearer,
    scopes: Vec<String>,
    login: Option<&'a Credentials>,
}

/// A token server's response.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Granted {
    token: Option<String>,
    access_token: Option<String>,
    /// In seconds. Any other value is ignored.
    expires_in: Value,
}

impl<'a> TokenServer<'a> {
    pub(super) fn new(
        http: &'a reqwest::Client,
        registry: &'a Url,
        challenge: &'a Bearer,
        party: &'a Party,
    ) -> Result<Self, Failure> {
        let realm = registry.join(&challenge.realm).ok();
        let realm = realm.filter(|url| matches!(url.scheme(), "http" | "https") && !challenge.realm.is_empty());
        let realm = realm.ok_or_else(|| {
            Failure::permanent(format!("its token server `{}` is not a valid URL", first_line(&challenge.realm)))
        })?;
        let realm = if party.login.is_some() { as_private_as(registry, realm) } else { realm };

        let asked = challenge.scope.as_deref().unwrap_or_default().split_whitespace();
        let mut scopes: BTreeSet<String> = asked.map(str::to_owned).collect();
        scopes.insert(format!("repository:{}:pull", party.repository));

        let scopes = scopes.into_iter().collect();
        Ok(Self { http, registry, realm, challenge, scopes, login: party.login.as_ref() })
    }

    pub(super) async fn grant(&self) -> Result<Grant, Failure> {
        if let Some(login) = self.login {
            let answer = self.post(login).await.map_err(|error| self.unanswered(error))?;
            match (answer.status().as_u16(), self.has_identity_token()) {
                (200..300, false) => {
                    // Without this field of OAuth, the server may have ignored the form and answered anonymously.
                    let url = answer.url().clone();
                    let granted = self.granted(answer).await?;
                    if let Ok(grant) = self.accept(&url, Granted { token: None, ..granted }) {
                        return Ok(grant);
                    }
                }
                (429 | 502..=504, _) => return self.read(answer).await,
                (400 | 401 | 404, true) | (_, false) => {}
                (_, true) => return self.read(answer).await,
            }
        }

        let answer = self.get().await.map_err(|error| self.unanswered(error))?;
        self.read(answer).await
    }

    fn has_identity_token(&self) -> bool {
        self.login.is_some_and(|login| login.username == IDENTITY_TOKEN)
    }

    async fn post(&self, login: &Credentials) -> Result<Response, SendError> {
        let request = self.http.post(self.realm.clone()).body(self.form(login));
        let request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded; charset=utf-8");
        if !self.has_identity_token() {
            // A redirect would repeat the password or lose the form. The `GET` follows it safely.
            return Ok(request.send().await?);
        }

        let within_origin = |first: &Url, next: &Url| match next.origin() == first.origin() {
            true => Ok(()),
            false => Err(SendError::Redirect(format!(
                "it redirects to {}, which must not receive the token",
                host_and_port(next)
            ))),
        };
        redirects::send(request, within_origin).await
    }

    fn form(&self, login: &Credentials) -> String {
        let grant: &[(&str, &str)] = match self.has_identity_token() {
            true => &[("grant_type", "refresh_token"), ("refresh_token", &login.password)],
            false => &[("grant_type", "password"), ("username", &login.username), ("password", &login.password)],
        };

        // A form is encoded like a query.
        let mut url = self.realm.clone();
        url.query_pairs_mut()
            .clear()
            .extend_pairs(grant)
            .append_pair("client_id", "phalanx")
            .append_pair("scope", &self.scopes.join(" "))
            .append_pair("service", self.challenge.service.as_deref().unwrap_or_default());
        url.query().unwrap_or_default().to_owned()
    }

    async fn get(&self) -> Result<Response, SendError> {
        let mut url = self.realm.clone();
        for scope in &self.scopes {
            url.query_pairs_mut().append_pair("scope", scope);
        }
        if let Some(service) = self.challenge.service.as_deref().filter(|service| !service.is_empty()) {
            url.query_pairs_mut().append_pair("service", service);
        }

        let mut request = self.http.get(url);
        if let Some(basic) = self.login.and_then(basic) {
            request = request.header(AUTHORIZATION, basic);
        }
        redirects::send(request, anywhere).await
    }

    /// Returns the token in a response, or why there is none.
    async fn read(&self, answer: Response) -> Result<Grant, Failure> {
        let url = answer.url().clone();
        let status = answer.status();
        if status.is_success() {
            let granted = self.granted(answer).await?;
            return self.accept(&url, granted);
        }

        let headers = answer.headers().clone();
        let text = body::read(answer, DOCUMENT_BYTES_MAX).await.unwrap_or_default();
        let failure = match classify(status, &headers, &text) {
            Err(detail) if status == StatusCode::UNAUTHORIZED => Failure::denied(self.login, Refusal::Login, &detail),
            Err(detail) => Failure::denied(self.login, Refusal::Access, &detail),
            // OAuth's status for an invalid refresh token.
            Ok(_) if status == StatusCode::BAD_REQUEST && self.has_identity_token() => {
                Failure::denied(self.login, Refusal::Login, "")
            }
            // The realm may be wrong, which says nothing about the image.
            Ok(failure) if failure.kind() == Some(PullFailure::NotFound) => Failure::permanent(returned(status, &text)),
            Ok(failure) => failure,
        };
        Err(self.blame(&url, failure))
    }

    async fn granted(&self, answer: Response) -> Result<Granted, Failure> {
        let url = answer.url().clone();
        let text = body::read(answer, DOCUMENT_BYTES_MAX).await.map_err(|failure| self.blame(&url, failure))?;
        Ok(serde_json::from_slice(&text).unwrap_or_default())
    }

    fn accept(&self, url: &Url, granted: Granted) -> Result<Grant, Failure> {
        let token = [granted.access_token, granted.token].into_iter().flatten().find(|token| !token.trim().is_empty());
        let header = token.and_then(|token| bearer(token.trim()));
        let header = header.ok_or_else(|| self.blame(url, Failure::permanent("it returned no token")))?;

        let lifetime = granted.expires_in.as_u64().filter(|seconds| *seconds > 0).map(Duration::from_secs);
        let expires = lifetime.and_then(|lifetime| Instant::now().checked_add(lifetime));
        Ok(Grant { header, challenge: Challenge::Bearer(self.challenge.clone()), expires })
    }

    fn unanswered(&self, error: SendError) -> Failure {
        match error {
            SendError::Http(error) => {
                let url = error.url().unwrap_or(&self.realm).clone();
                self.blame(&url, error.into())
            }
            SendError::Redirect(why) => self.blame(&self.realm, Failure::permanent(why)),
        }
    }

    fn blame(&self, url: &Url, failure: Failure) -> Failure {
        match url.origin() == self.registry.origin() {
            true => failure.at(format!("{} (token server)", route(url))),
            false => failure.at(format!("{} (token server of {})", route(url), host_and_port(self.registry))),
        }
    }
}

/// A registry behind a proxy that ends TLS may name its token server with `http`. A login must not travel that way.
fn as_private_as(registry: &Url, mut realm: Url) -> Url {
    let stays_here = is_local(&host_and_port(registry)) && is_local(&host_and_port(&realm));
    if registry.scheme() == "https" && !stays_here {
        // This cannot fail between `http` and `https`.
        let _ = realm.set_scheme("https");
    }
    realm
}

pub(super) fn bearer(token: &str) -> Option<HeaderValue> {
    secret(format!("Bearer {token}"))
}

pub(super) fn basic(login: &Credentials) -> Option<HeaderValue> {
    let username = if login.username == IDENTITY_TOKEN { "" } else { &login.username };
    secret(format!("Basic {}", BASE64_STANDARD.encode(format!("{username}:{}", login.password))))
}

/// Creates a sensitive header value, which is never printed. Returns `None` if the text is not a valid header value.
fn secret(text: String) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn login_for_a_registry_with_tls_never_travels_without_it() {
        for (registry, realm, asked) in [
            ("https://r.example", "http://r.example/token", "https://r.example/token"),
            ("https://r.example", "http://localhost:5001/token", "https://localhost:5001/token"),
            ("https://localhost", "http://localhost:5001/token", "http://localhost:5001/token"),
            ("http://r.example", "http://auth.example/token", "http://auth.example/token"),
        ] {
            assert_eq!(as_private_as(&registry.parse().unwrap(), realm.parse().unwrap()).as_str(), asked);
        }
    }
}
