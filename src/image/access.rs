//! Authenticated HTTP access to one registry as one user, following the distribution project's token authentication.
//!
//! ```text
//! GET /v2/ ──▶ 401 with a challenge ──▶ token server: a token or a rejection ──▶ the registry, with the token
//! ```
//! Tokens expire within minutes, and some registries send a challenge only for specific resources, so a rejected
//! request is retried once with a new token. Credentials are sent only to their registry and to the token server that
//! it names. A host that the registry redirects to is answered with that host's own credentials, or anonymously. Called
//! by `remote` and `referrers`.

use std::sync::atomic::{AtomicBool, Ordering};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, RANGE, WWW_AUTHENTICATE};
use reqwest::{Method, Response, StatusCode, Url};
use serde::Deserialize;

use super::DOCUMENT_BYTES_MAX;
use super::credentials::{Credentials, IDENTITY_TOKEN, REGISTRY_TOKEN, host_of};
use super::failure::{Failure, body, classify, first_line, root_cause};
use super::redirects::{self, SendError, anywhere};
use super::registries::is_local;

/// A client for one repository of a registry, with one set of credentials.
pub(super) struct Access {
    http: reqwest::Client,
    /// The registry's base URL, such as `https://r.example`.
    base: String,
    repository: String,
    /// `None` for anonymous access.
    user: Option<Credentials>,
    /// Credentials for the hosts that the registry may redirect to.
    others: Vec<Credentials>,
    /// The authorization for the next request. `None` until it has been determined.
    shown: Mutex<Option<Authorization>>,
    /// Whether one of `others` was used.
    used_others: AtomicBool,
}

/// An `Authorization` header. `None` if the registry requires none or there are no credentials.
type Authorization = Option<HeaderValue>;

/// A request to a registry.
pub(super) struct RegistryRequest<'a> {
    pub method: Method,
    /// The absolute path, including the query.
    pub path: &'a str,
    pub accept: &'a str,
    /// The start offset of a range request.
    pub from: Option<u64>,
}

/// A bearer challenge: the token server's URL, the service and the scope.
#[derive(Debug, PartialEq, Eq)]
struct Challenge {
    realm: String,
    service: Option<String>,
    scope: Option<String>,
}

#[derive(Deserialize)]
struct Granted {
    token: Option<String>,
    access_token: Option<String>,
}

impl Access {
    pub(super) fn new(
        http: reqwest::Client,
        base: String,
        repository: String,
        user: Option<Credentials>,
        others: Vec<Credentials>,
    ) -> Self {
        Self { http, base, repository, user, others, shown: Mutex::default(), used_others: AtomicBool::new(false) }
    }

    /// Whether no request so far has used credentials.
    pub(super) fn is_anonymous(&self) -> bool {
        self.user.is_none() && !self.used_others.load(Ordering::Relaxed)
    }

    /// Sends a request and converts an unsuccessful response into a failure.
    pub(super) async fn given(&self, question: &RegistryRequest<'_>) -> Result<Response, Failure> {
        let answer = self.ask(question).await?;
        match answer.status() {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => Ok(answer),
            _ => Err(self.failure_of(answer).await),
        }
    }

    /// Sends a request and returns the response, whatever its status.
    pub(super) async fn ask(&self, question: &RegistryRequest<'_>) -> Result<Response, Failure> {
        let answer = self.ask_registry(question).await?;
        if answer.status() != StatusCode::UNAUTHORIZED || self.is_own(answer.url()) {
            return Ok(answer);
        }
        let other = self.redirected(answer.url());
        self.used_others.fetch_or(other.user.is_some(), Ordering::Relaxed);
        let Some(shown) = other.authorization(&answer).await? else { return Ok(answer) };
        let query = answer.url().query().map(|query| format!("?{query}")).unwrap_or_default();
        let path = format!("{}{query}", answer.url().path());
        let (method, accept, from) = (question.method.clone(), question.accept, question.from);
        other.send(&RegistryRequest { method, path: &path, accept, from }, Some(shown)).await
    }

    fn is_own(&self, url: &Url) -> bool {
        Url::parse(&self.base).is_ok_and(|base| base.origin() == url.origin())
    }

    /// Returns a client for the target of a redirect, with that host's own credentials.
    fn redirected(&self, url: &Url) -> Self {
        let base = url.origin().ascii_serialization();
        let repository = url.path().strip_prefix("/v2/").and_then(|path| path.rsplitn(3, '/').nth(2));
        let repository = repository.unwrap_or(&self.repository);
        // A pod's owner chooses the registry. It must not be able to make a password travel without TLS, or have it
        // used for anything but a pull.
        let is_private = url.scheme() == "https" || self.base.starts_with("http:") && is_local(host_of(&base));
        let is_pull = matches!(url.path().rsplit('/').nth(1), Some("manifests" | "blobs" | "referrers"));
        let fitting = Credentials::fitting(&self.others, host_of(&base), repository);
        let user = fitting.into_iter().next().filter(|_| is_private && is_pull).cloned();
        Self::new(self.http.clone(), base, repository.to_owned(), user, vec![])
    }

    async fn ask_registry(&self, question: &RegistryRequest<'_>) -> Result<Response, Failure> {
        let known = self.shown.lock().clone();
        let shown = match known {
            Some(shown) => shown,
            None => {
                let answer = redirects::send(self.http.get(format!("{}/v2/", self.base)), anywhere).await?;
                self.keep(self.authorization(&answer).await?)
            }
        };
        let answer = self.send(question, shown.clone()).await?;
        if answer.status() != StatusCode::UNAUTHORIZED {
            return Ok(answer);
        }
        let renewed = self.authorization(&answer).await?;
        match renewed.is_some() && renewed != shown {
            true => self.send(question, self.keep(renewed)).await,
            false => Ok(answer),
        }
    }

    fn keep(&self, shown: Authorization) -> Authorization {
        *self.shown.lock() = Some(shown.clone());
        shown
    }

    async fn send(&self, question: &RegistryRequest<'_>, shown: Authorization) -> Result<Response, Failure> {
        let mut request = self.http.request(question.method.clone(), format!("{}{}", self.base, question.path));
        request = request.header(ACCEPT, question.accept);
        if let Some(from) = question.from {
            request = request.header(RANGE, format!("bytes={from}-"));
        }
        if let Some(shown) = shown {
            request = request.header(AUTHORIZATION, shown);
        }
        Ok(redirects::send(request, anywhere).await?)
    }

    /// Returns the authorization that satisfies the challenge in this response.
    async fn authorization(&self, answer: &Response) -> Result<Authorization, Failure> {
        if let Some(user) = &self.user
            && user.username == REGISTRY_TOKEN
        {
            return Ok(secret(format!("Bearer {}", user.password)));
        }
        // The target of a redirect could name any token server, so it must not get these credentials.
        if !self.is_own(answer.url()) {
            return Ok(None);
        }
        let asked: Vec<&str> =
            answer.headers().get_all(WWW_AUTHENTICATE).iter().filter_map(|one| one.to_str().ok()).collect();
        match asked.iter().find_map(|one| Challenge::parse(one)) {
            Some(challenge) => self.token(&challenge, answer.url()).await.map(Some),
            None if asked.is_empty() => Ok(None),
            None => Ok(self.user.as_ref().and_then(basic)),
        }
    }

    /// Fetches a token from the server named in a challenge. `from` is the URL that sent the challenge.
    async fn token(&self, challenge: &Challenge, from: &Url) -> Result<HeaderValue, Failure> {
        let url = from.join(&challenge.realm).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && !challenge.realm.is_empty());
        let url = url.ok_or_else(|| {
            let realm = first_line(&challenge.realm);
            Failure::permanent(format!("its token server `{realm}` is not a valid URL"))
        })?;
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let server = format!("its token server {}{port}", url.host_str().unwrap_or_default());
        let repository = format!("repository:{}:", self.repository);
        let own = format!("{repository}pull");
        // Some registries require scopes in addition to the repository.
        let more = challenge.scope.iter().flat_map(|scopes| scopes.split_whitespace());
        let scopes: Vec<&str> = [&*own].into_iter().chain(more.filter(|one| !one.starts_with(&repository))).collect();
        let service = challenge.service.iter().map(|service| ("service", &**service));
        let by_token = self.user.as_ref().is_some_and(|user| user.username == IDENTITY_TOKEN);
        let request = match &self.user {
            // Exchange a refresh token for an access token (OAuth 2.0, section 6).
            Some(user) if by_token => {
                let scope = scopes.join(" ");
                let mut form = url.clone();
                form.set_query(None);
                form.query_pairs_mut()
                    .append_pair("grant_type", "refresh_token")
                    .append_pair("refresh_token", &user.password)
                    .append_pair("client_id", "phalanx")
                    .append_pair("scope", &scope)
                    .extend_pairs(service);
                let form = form.query().unwrap_or_default().to_owned();
                self.http.post(url).header(CONTENT_TYPE, "application/x-www-form-urlencoded").body(form)
            }
            user => {
                let query: Vec<(&str, &str)> = scopes.iter().map(|scope| ("scope", *scope)).chain(service).collect();
                let request = self.http.get(url).query(&query);
                match user.as_ref().and_then(basic) {
                    Some(basic) => request.header(AUTHORIZATION, basic),
                    None => request,
                }
            }
        };
        // An identity token is in the body, which a redirect would repeat.
        let allow = |first: &Url, next: &Url| match by_token && next.origin() != first.origin() {
            true => Err(SendError::Redirect(format!(
                "it redirects to {}, which must not receive the token",
                next.origin().ascii_serialization()
            ))),
            false => Ok(()),
        };
        let answer = redirects::send(request, allow).await.map_err(|error| match error {
            SendError::Http(error) => Failure::transient(format!("{server} does not respond: {}", root_cause(&error))),
            SendError::Redirect(why) => Failure::permanent(format!("{server}: {why}")),
        })?;
        match answer.status().as_u16() {
            200 => {}
            401 => return Err(Failure::permanent(self.refused(true))),
            // A token server returns 400 for an invalid refresh token.
            400 => return Err(Failure::permanent(self.refused(by_token))),
            403 => return Err(Failure::permanent(self.refused(false))),
            status if status >= 500 || status == 429 => {
                let why = format!("{server} is unavailable: it returned {status}");
                return Err(Failure::until(&why, answer.headers()));
            }
            status => return Err(Failure::permanent(format!("{server} returned {status}"))),
        }
        let granted = serde_json::from_slice(&body(answer, DOCUMENT_BYTES_MAX).await?).ok();
        let token = granted.and_then(|granted: Granted| {
            let all = [granted.token, granted.access_token];
            all.into_iter().flatten().find(|token| !token.trim().is_empty())
        });
        let shown = token.and_then(|token| secret(format!("Bearer {}", token.trim())));
        shown.ok_or_else(|| Failure::permanent(format!("{server} returned no token")))
    }

    /// Converts an unsuccessful response into a failure.
    pub(super) async fn failure_of(&self, answer: Response) -> Failure {
        let (status, headers) = (answer.status(), answer.headers().clone());
        // The status matters more than the body, so ignore errors in reading the body.
        let text = body(answer, DOCUMENT_BYTES_MAX).await.unwrap_or_default();
        let detail = match classify(status, &headers, &text) {
            Ok(failure) => return failure,
            Err(detail) => detail,
        };
        let shown = self.shown.lock().clone().flatten();
        let is_unknown = match shown.filter(|shown| shown.as_bytes().starts_with(b"Basic ")) {
            // With basic authentication, `/v2/` shows whether the credentials are valid at all.
            Some(basic) => {
                let request = self.http.get(format!("{}/v2/", self.base)).header(AUTHORIZATION, basic);
                let answer = redirects::send(request, anywhere).await;
                answer.is_ok_and(|answer| answer.status() == StatusCode::UNAUTHORIZED)
            }
            None => false,
        };
        let why = self.refused(is_unknown);
        Failure::permanent(if detail.is_empty() { why } else { format!("{why} (registry message: {detail})") })
    }

    /// Explains a rejection. Registries do not reveal to unauthorized clients whether an image exists.
    fn refused(&self, is_unknown: bool) -> String {
        let Some(user) = &self.user else {
            return "no such image, or it is private: check the name, or add a pull secret".to_owned();
        };
        let (what, whom) = match &*user.username {
            IDENTITY_TOKEN | REGISTRY_TOKEN => ("token".to_owned(), "this token"),
            name => (format!("password of {name}"), name),
        };
        match is_unknown {
            true => format!("the {what} was rejected: use a pull secret with a valid one"),
            false => {
                format!(
                    "no such image, or {whom} has no access to it: check the name, or use a pull secret with access"
                )
            }
        }
    }
}

/// Creates a sensitive header value, which is never printed. Returns `None` if the text is not a valid header value.
fn secret(text: String) -> Option<HeaderValue> {
    let mut value = HeaderValue::try_from(text).ok()?;
    value.set_sensitive(true);
    Some(value)
}

fn basic(user: &Credentials) -> Option<HeaderValue> {
    secret(format!("Basic {}", BASE64_STANDARD.encode(format!("{}:{}", user.username, user.password))))
}

impl Challenge {
    /// `Bearer realm="https://auth.example/token",service="r.example"` (RFC 9110, 11.6.1).
    fn parse(header: &str) -> Option<Self> {
        let at = header.to_ascii_lowercase().find("bearer ")?;
        let mut rest = &header[at + "bearer ".len()..];
        let (mut realm, mut service, mut scope) = (None, None, None);
        while let Some((name, after)) = rest.split_once('=') {
            let value;
            (value, rest) = match after.trim_start().strip_prefix('"') {
                Some(quoted) => quoted.split_once('"')?,
                None => after.split_once(',').unwrap_or((after, "")),
            };
            let field = match name.trim_matches([' ', ',']).to_ascii_lowercase().as_str() {
                "realm" => &mut realm,
                "service" => &mut service,
                "scope" => &mut scope,
                _ => continue,
            };
            // Keep the first value. Later ones belong to another challenge.
            field.get_or_insert_with(|| value.trim().to_owned());
        }
        realm.map(|realm| Self { realm, service, scope })
    }
}

#[cfg(test)]
mod tests;
