//! One registry, asked over HTTP as one user: who is let in, and why somebody is not (distribution project, token authentication).
//!
//! ```text
//! GET /v2/ ──▶ 401 and where to ask for a token ──▶ its token server: a token, or a refusal ──▶ the registry itself
//! ```
//! A token grows old within minutes, and some registries ask only where there is something to see: whoever is refused asks for a token once
//! more. Must never send credentials to anybody but the registry that they are for and the token server that it names. Called by `remote` and
//! `referrers`.

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use parking_lot::Mutex;
use reqwest::header::{ACCEPT, AUTHORIZATION, CONTENT_TYPE, HeaderValue, RANGE, WWW_AUTHENTICATE};
use reqwest::{Method, Response, StatusCode, Url};
use serde::Deserialize;

use super::DOCUMENT_BYTES_MAX;
use super::credentials::{Credentials, IDENTITY_TOKEN, REGISTRY_TOKEN};
use super::failure::{Failure, body, first_line, judge, root_cause};
use super::redirects::{self, SendError, anywhere};

/// A repository of a registry, and who asks for it.
pub(super) struct Access {
    http: reqwest::Client,
    /// Of the registry, such as `https://r.example`.
    base: String,
    repository: String,
    /// `None`: anybody.
    user: Option<Credentials>,
    /// What is shown at the next question. `None`: nobody has found out yet.
    shown: Mutex<Option<Shown>>,
}

/// `Authorization`. `None`: nothing is asked for, or there is nothing to show.
type Shown = Option<HeaderValue>;

/// What a registry is asked.
pub(super) struct Question<'a> {
    pub method: Method,
    /// From the root, with what follows it.
    pub path: &'a str,
    pub accept: &'a str,
    /// From which byte on.
    pub from: Option<u64>,
}

/// Where tokens for a registry are had, and for what.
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
    pub(super) fn new(http: reqwest::Client, base: String, repository: String, user: Option<Credentials>) -> Self {
        Self { http, base, repository, user, shown: Mutex::default() }
    }

    /// What the registry gives, or why it gives nothing.
    pub(super) async fn given(&self, question: &Question<'_>) -> Result<Response, Failure> {
        let answer = self.ask(question).await?;
        match answer.status() {
            StatusCode::OK | StatusCode::PARTIAL_CONTENT => Ok(answer),
            _ => Err(self.why_not(answer).await),
        }
    }

    /// What the registry answers, whatever that is.
    pub(super) async fn ask(&self, question: &Question<'_>) -> Result<Response, Failure> {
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

    fn keep(&self, shown: Shown) -> Shown {
        *self.shown.lock() = Some(shown.clone());
        shown
    }

    async fn send(&self, question: &Question<'_>, shown: Shown) -> Result<Response, Failure> {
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

    /// What to show where this is the answer.
    async fn authorization(&self, answer: &Response) -> Result<Shown, Failure> {
        if let Some(user) = &self.user
            && user.username == REGISTRY_TOKEN
        {
            return Ok(secret(format!("Bearer {}", user.password)));
        }
        // Whoever a registry leads to, such as the storage of its layers, could name any token server.
        if !Url::parse(&self.base).is_ok_and(|base| base.origin() == answer.url().origin()) {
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

    /// A token of the server that a registry names. `from`: where it does.
    async fn token(&self, challenge: &Challenge, from: &Url) -> Result<HeaderValue, Failure> {
        let url = from.join(&challenge.realm).ok();
        let url = url.filter(|url| matches!(url.scheme(), "http" | "https") && !challenge.realm.is_empty());
        let url = url.ok_or_else(|| {
            let realm = first_line(&challenge.realm);
            Failure::there(format!("it names `{realm}` as its token server, which is no address"))
        })?;
        let port = url.port().map(|port| format!(":{port}")).unwrap_or_default();
        let server = format!("its token server {}{port}", url.host_str().unwrap_or_default());
        let repository = format!("repository:{}:", self.repository);
        let own = format!("{repository}pull");
        // Some want to be asked for more than the repository.
        let more = challenge.scope.iter().flat_map(|scopes| scopes.split_whitespace());
        let scopes: Vec<&str> = [&*own].into_iter().chain(more.filter(|one| !one.starts_with(&repository))).collect();
        let service = challenge.service.iter().map(|service| ("service", &**service));
        let by_token = self.user.as_ref().is_some_and(|user| user.username == IDENTITY_TOKEN);
        let request = match &self.user {
            // One token for another (OAuth 2.0, 6).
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
            true => {
                Err(format!("it redirects to {}, which must not get the token", next.origin().ascii_serialization()))
            }
            false => Ok(()),
        };
        let answer = redirects::send(request, allow).await.map_err(|error| match error {
            SendError::Http(error) => Failure::passing(format!("{server} does not answer: {}", root_cause(&error))),
            SendError::Redirect(why) => Failure::there(format!("{server}: {why}")),
        })?;
        match answer.status().as_u16() {
            200 => {}
            401 => return Err(Failure::there(self.refused(true))),
            // So it says of a token that it does not exchange.
            400 => return Err(Failure::there(self.refused(by_token))),
            403 => return Err(Failure::there(self.refused(false))),
            status if status >= 500 || status == 429 => {
                let why = format!("{server} is out of order: it answers {status}");
                return Err(Failure::until(&why, answer.headers()));
            }
            status => return Err(Failure::there(format!("{server} answers {status}"))),
        }
        let granted = serde_json::from_slice(&body(answer, DOCUMENT_BYTES_MAX).await?).ok();
        let token = granted.and_then(|granted: Granted| {
            let all = [granted.token, granted.access_token];
            all.into_iter().flatten().find(|token| !token.trim().is_empty())
        });
        let shown = token.and_then(|token| secret(format!("Bearer {}", token.trim())));
        shown.ok_or_else(|| Failure::there(format!("{server} gives no token")))
    }

    /// Why an answer is not what was asked for.
    pub(super) async fn why_not(&self, answer: Response) -> Failure {
        let (status, headers) = (answer.status(), answer.headers().clone());
        // What it says is worth less than that it refuses.
        let text = body(answer, DOCUMENT_BYTES_MAX).await.unwrap_or_default();
        let said = match judge(status, &headers, &text) {
            Ok(failure) => return failure,
            Err(said) => said,
        };
        let shown = self.shown.lock().clone().flatten();
        let is_unknown = match shown.filter(|shown| shown.as_bytes().starts_with(b"Basic ")) {
            // The registry knows its users itself.
            Some(basic) => {
                let request = self.http.get(format!("{}/v2/", self.base)).header(AUTHORIZATION, basic);
                let answer = redirects::send(request, anywhere).await;
                answer.is_ok_and(|answer| answer.status() == StatusCode::UNAUTHORIZED)
            }
            None => false,
        };
        let why = self.refused(is_unknown);
        Failure::there(if said.is_empty() { why } else { format!("{why} (it says: {said})") })
    }

    /// Registries tell strangers neither what there is nor what there is not.
    fn refused(&self, is_unknown: bool) -> String {
        let Some(user) = &self.user else {
            return "it has no such image, or not for everybody: check the name, or name a pull secret".to_owned();
        };
        let (what, whom) = match &*user.username {
            IDENTITY_TOKEN | REGISTRY_TOKEN => ("token".to_owned(), "whoever has this token"),
            name => (format!("password of {name}"), name),
        };
        match is_unknown {
            true => format!("it does not accept the {what}: name a pull secret with a valid one"),
            false => {
                format!("it has no such image, or not for {whom}: check the name, or name a pull secret of others")
            }
        }
    }
}

/// A header that is printed nowhere. `None`: it holds what no header may.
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
            // What follows of another challenge is not of this one.
            field.get_or_insert_with(|| value.trim().to_owned());
        }
        realm.map(|realm| Self { realm, service, scope })
    }
}

#[cfg(test)]
mod tests;
