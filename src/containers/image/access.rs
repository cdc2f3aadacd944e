//! Authenticated HTTP access to one registry as one user, with the requests that containerd sends.
//!
//! ```text
//! request ──▶ 401 with a `challenge` ──▶ `token` server ──▶ the request again, with the token ──▶ redirect ──▶ ...
//! ```
//! Only the challenge to the request itself is answered, because that of `/v2/` may name another scope. Each host on
//! the way of a redirect is authorized separately, with its own credentials or anonymously. So credentials reach only
//! their own host and the token server that it names. Called by `remote`, `download` and `referrers`.

mod challenge;
mod token;

use std::sync::atomic::{AtomicBool, Ordering};

use reqwest::header::{ACCEPT, AUTHORIZATION, HeaderValue, RANGE};
use reqwest::{Method, Response, StatusCode, Url};
use tokio::sync::Mutex;

use self::challenge::Challenge;
use self::token::{Grant, TokenServer};
use super::clients::{host_and_port, route};
use super::credentials::{Credentials, REGISTRY_TOKEN};
use super::failure::{Failure, Refusal, classify, returned};
use super::redirects::{REDIRECTS_MAX, location};
use super::registries::is_local;
use super::{DOCUMENT_BYTES_MAX, body};

/// How many challenges are answered for one request. A token may expire just before its use.
const CHALLENGES_MAX: usize = 3;

/// A client for one repository of a registry, with one set of credentials.
pub(super) struct Access {
    http: reqwest::Client,
    /// The registry's base URL, such as `https://r.example`.
    base: Url,
    repository: String,
    /// `None` for anonymous access.
    user: Option<Credentials>,
    /// Credentials for the hosts that the registry may redirect to.
    others: Vec<Credentials>,
    /// Locked while a token is fetched, so that concurrent requests share it.
    grants: Mutex<Vec<(Party, Grant)>>,
    has_used_login: AtomicBool,
}

/// What an authorization is valid for.
#[derive(Clone, PartialEq, Eq)]
struct Party {
    origin: String,
    repository: String,
    login: Option<Credentials>,
}

/// A request to a registry.
pub(super) struct RegistryRequest<'a> {
    pub method: Method,
    pub target: Target<'a>,
    pub accept: &'a str,
    /// The offset of the first byte that is needed.
    pub from: u64,
}

#[derive(Clone, Copy)]
pub(super) enum Target<'a> {
    /// An absolute path at the registry, including the query.
    Path(&'a str),
    /// A URL from a manifest, which gets no credentials.
    External(&'a Url),
}

impl<'a> RegistryRequest<'a> {
    pub(super) fn get(path: &'a str, accept: &'a str) -> Self {
        Self { method: Method::GET, target: Target::Path(path), accept, from: 0 }
    }
}

impl Access {
    pub(super) fn new(
        http: reqwest::Client,
        base: Url,
        repository: String,
        user: Option<Credentials>,
        others: Vec<Credentials>,
    ) -> Self {
        Self { http, base, repository, user, others, grants: Mutex::default(), has_used_login: false.into() }
    }

    /// Whether no request so far has used credentials.
    pub(super) fn is_anonymous(&self) -> bool {
        self.user.is_none() && !self.has_used_login.load(Ordering::Relaxed)
    }

    /// Returns the body of a successful response, which may have at most `most` bytes.
    pub(super) async fn body(&self, answer: Response, most: u64) -> Result<Vec<u8>, Failure> {
        if !answer.status().is_success() {
            return Err(self.failure_of(answer).await);
        }

        let url = answer.url().clone();
        body::read(answer, most).await.map_err(|failure| self.blame(&url, failure))
    }

    /// Sends a request, follows its redirects, and returns the last response, whatever its status.
    pub(super) async fn ask(&self, question: &RegistryRequest<'_>) -> Result<Response, Failure> {
        let mut url = match question.target {
            Target::Path(path) => {
                let url = format!("{}{path}", self.base.origin().ascii_serialization());
                Url::parse(&url).map_err(Failure::permanent)?
            }
            Target::External(url) => url.clone(),
        };

        let mut has_left = false;
        for _ in 0..=REDIRECTS_MAX {
            has_left |= !self.is_own(&url);
            let mut party = self.party(&url, has_left);
            if matches!(question.target, Target::External(_)) {
                party.login = None;
            }

            let answer = self.ask_host(question, &url, &party).await.map_err(|failure| self.blame(&url, failure))?;
            match location(&answer) {
                Some(next) => url = next,
                None => return Ok(answer),
            }
        }
        Err(Failure::permanent(format!("more than {REDIRECTS_MAX} redirects")))
    }

    /// Converts an unsuccessful response into a failure.
    pub(super) async fn failure_of(&self, answer: Response) -> Failure {
        let url = answer.url().clone();
        let status = answer.status();
        let headers = answer.headers().clone();
        let challenge = Challenge::of(&headers);

        // A storage host knows nothing about images and pull secrets, and may quote its signed URL.
        let is_storage = !self.is_own(&url) && challenge.is_none() && kind_of(&url) != Some("manifests");
        let text = match is_storage {
            true => vec![],
            // The status matters more than the body.
            false => body::read(answer, DOCUMENT_BYTES_MAX).await.unwrap_or_default(),
        };

        let failure = match classify(status, &headers, &text) {
            Ok(failure) => failure,
            Err(_) if is_storage => Failure::permanent(returned(status, &[])),
            Err(detail) => {
                // With tokens, the token server has already accepted the password.
                let refusal = match challenge {
                    Some(Challenge::Basic) if status == StatusCode::UNAUTHORIZED => Refusal::Login,
                    _ if self.has_used_login.load(Ordering::Relaxed) => Refusal::Access,
                    _ => Refusal::Unchallenged,
                };
                Failure::denied(self.party(&url, !self.is_own(&url)).login.as_ref(), refusal, &detail)
            }
        };
        self.blame(&url, failure)
    }

    /// Records which host a failure is about.
    pub(super) fn blame(&self, url: &Url, failure: Failure) -> Failure {
        match self.is_own(url) {
            true => failure.at(route(url)),
            false => failure.at(format!("{} (referred by {})", route(url), host_and_port(&self.base))),
        }
    }

    fn is_own(&self, url: &Url) -> bool {
        self.base.origin() == url.origin()
    }

    /// Selects the credentials for a URL. `has_left` is whether the way to it has led to another host.
    fn party(&self, url: &Url, has_left: bool) -> Party {
        let origin = url.origin().ascii_serialization();
        if !has_left {
            return Party { origin, repository: self.repository.clone(), login: self.user.clone() };
        }

        let repository = url.path().strip_prefix("/v2/").and_then(|path| path.rsplitn(3, '/').nth(2));
        let repository = repository.unwrap_or(&self.repository).to_owned();
        let host = host_and_port(url);
        let login = match self.is_own(url) {
            true => self.user.as_ref(),
            false => Credentials::fitting(&self.others, &host, &repository).into_iter().next(),
        };

        // A pod's owner chooses the registry. It must not be able to make a password travel without TLS, or have it
        // used for anything but a pull.
        let is_private = url.scheme() == "https" || self.base.scheme() == "http" && is_local(&host);
        let is_pull = matches!(kind_of(url), Some("manifests" | "blobs" | "referrers"));
        Party { origin, repository, login: login.filter(|_| is_private && is_pull).cloned() }
    }

    /// Sends a request to one host, and answers its challenges.
    async fn ask_host(&self, question: &RegistryRequest<'_>, url: &Url, party: &Party) -> Result<Response, Failure> {
        let mut shown = self.authorization(url, party, None).await?;
        let mut answer = self.send(question, url, party, shown.as_ref()).await?;

        for answered in 0..CHALLENGES_MAX {
            let challenge = Challenge::of(answer.headers()).filter(|_| answer.status() == StatusCode::UNAUTHORIZED);
            let Some(challenge) = challenge else { break };
            if answered > 0 && challenge.has_error() {
                break;
            }

            let renewed = self.authorization(url, party, Some((challenge, shown.clone()))).await?;
            if renewed == shown {
                break;
            }
            shown = renewed;
            answer = self.send(question, url, party, shown.as_ref()).await?;
        }
        Ok(answer)
    }

    /// Returns the `Authorization` header for a request. `rejected` has the challenge to the request's last attempt,
    /// and the header of that attempt.
    async fn authorization(
        &self,
        url: &Url,
        party: &Party,
        rejected: Option<(Challenge, Option<HeaderValue>)>,
    ) -> Result<Option<HeaderValue>, Failure> {
        if let Some(login) = party.login.as_ref().filter(|login| login.username == REGISTRY_TOKEN) {
            return Ok(token::bearer(&login.password));
        }

        let mut grants = self.grants.lock().await;
        let known = grants.iter().find(|(of, _)| of == party).map(|(_, grant)| grant.clone());
        let challenge = match (known, rejected) {
            (None, None) => return Ok(None),
            (Some(grant), None) if grant.is_expired() => grant.challenge,
            (Some(grant), None) => return Ok(Some(grant.header)),
            // Another request has renewed it meanwhile.
            (Some(grant), Some((_, shown))) if shown.as_ref() != Some(&grant.header) => return Ok(Some(grant.header)),
            (_, Some((challenge, _))) => challenge,
        };

        let grant = match &challenge {
            Challenge::Basic => {
                let Some(header) = party.login.as_ref().and_then(token::basic) else { return Ok(None) };
                Grant { header, challenge: Challenge::Basic, expires: None }
            }
            Challenge::Bearer(bearer) => TokenServer::new(&self.http, url, bearer, party)?.grant().await?,
        };
        grants.retain(|(of, _)| of != party);
        grants.push((party.clone(), grant.clone()));
        Ok(Some(grant.header))
    }

    async fn send(
        &self,
        question: &RegistryRequest<'_>,
        url: &Url,
        party: &Party,
        shown: Option<&HeaderValue>,
    ) -> Result<Response, Failure> {
        let mut request = self.http.request(question.method.clone(), url.clone()).header(ACCEPT, question.accept);
        if question.from > 0 {
            request = request.header(RANGE, format!("bytes={}-", question.from));
        }
        if let Some(shown) = shown {
            self.has_used_login.fetch_or(party.login.is_some(), Ordering::Relaxed);
            request = request.header(AUTHORIZATION, shown.clone());
        }
        Ok(request.send().await?)
    }
}

/// Returns the kind of object that a URL of the distribution API names, such as `blobs`.
fn kind_of(url: &Url) -> Option<&str> {
    url.path().rsplit('/').nth(1)
}

#[cfg(test)]
mod tests;
