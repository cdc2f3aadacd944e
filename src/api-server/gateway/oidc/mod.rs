//! Authenticates OpenID Connect tokens, as configured by an AuthenticationConfiguration file
//! (`apiserver.config.k8s.io`).
//!
//! ```text
//! config  the file: trusted issuers, audiences and claim mappings ── claims (pure) ──▶ User
//! token   parses a JSON Web Token and verifies its signature (pure)
//! keys    caches an issuer's keys; refreshes them periodically, and when a token names an unknown key
//! groups  caches distributed groups
//! ```
//! A rejected token gets 401, and the reason is logged at most once a second. An unreachable issuer delays only
//! requests that need an unknown key or a distributed claim. This module must contact only the configured issuers, and
//! the URLs that they return or sign. Called by `bearer`.

mod claims;
pub(crate) mod config;
mod groups;
mod keys;
pub(crate) mod token;

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::config::Issuer;
use self::keys::{Keys, within_deadline};
use self::token::{Token, Verification};
use super::flow;
use super::user::User;
use phalanx_api::Status;
use phalanx_security::service_account::ISSUER;

/// Minimum interval between warnings about rejected tokens, so that unauthenticated clients cannot flood the log.
const WARNING_INTERVAL: Duration = Duration::from_secs(1);

/// Why the authentication configuration cannot be loaded.
#[derive(Debug, thiserror::Error)]
pub enum AuthenticationError {
    #[error("{file} is not a valid authentication configuration: {why}")]
    Configuration { file: String, why: String },
    #[error("cannot read {file}")]
    Read { file: String, source: io::Error },
}

/// The trusted OIDC issuers.
pub struct Issuers {
    issuers: Vec<(Issuer, Arc<Keys>)>,
    /// The health checks that need no credentials. `None` stands for all.
    anonymous_paths: Option<Vec<String>>,
    last_warning: Mutex<Option<Instant>>,
}

impl Issuers {
    /// Loads the configuration file. Returns `None` if it does not exist or configures nothing.
    ///
    /// # Errors
    /// The file exists but is unreadable or invalid. The server must not ignore this error and run without the
    /// configuration.
    pub fn open(path: &Path) -> Result<Option<Issuers>, AuthenticationError> {
        let file = path.display().to_string();
        let text = match phalanx_yaml::file(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound && !path.is_symlink() => return Ok(None),
            Err(source) => return Err(AuthenticationError::Read { file, source }),
        };
        let invalid = |why| AuthenticationError::Configuration { file: file.clone(), why };
        let issuers = config::parse(&text).map_err(invalid)?;
        let anonymous_paths = config::anonymous_paths(&text).map_err(invalid)?;
        let has_effect = !issuers.is_empty() || anonymous_paths.is_some();
        Ok(has_effect.then(|| Issuers { anonymous_paths, ..Issuers::new(issuers, keys::PACE) }))
    }

    /// Checks the text of a configuration. Errors call it `file`.
    ///
    /// # Errors
    /// It is invalid.
    pub fn check(file: &str, text: &str) -> Result<(), AuthenticationError> {
        let checked = config::parse(text).and_then(|_| config::anonymous_paths(text));
        checked.map(drop).map_err(|why| AuthenticationError::Configuration { file: file.to_owned(), why })
    }

    /// Whether a health check is served without credentials.
    pub(crate) fn admits_anonymous(&self, path: &str) -> bool {
        self.anonymous_paths.as_ref().is_none_or(|paths| paths.iter().any(|open| open == path))
    }

    fn new(issuers: Vec<Issuer>, pace: Duration) -> Issuers {
        let with_keys = |issuer: Issuer| {
            let keys = Keys::new(&issuer.url, &issuer.discovery, &issuer.authorities, pace);
            (issuer, Arc::new(keys))
        };
        Issuers {
            issuers: issuers.into_iter().map(with_keys).collect(),
            anonymous_paths: None,
            last_warning: Mutex::default(),
        }
    }

    /// Refreshes the issuers' keys for as long as the gateway runs, so that requests seldom wait for them.
    pub async fn follow(&self, stopping: CancellationToken) {
        // Each issuer has its own loop, so that retrying an unreachable issuer sends no extra requests to the others.
        let all = join_all(self.issuers.iter().map(|(_, keys)| keys.follow()));
        tokio::select! {
            () = stopping.cancelled() => {}
            _ = all, if !self.issuers.is_empty() => {}
        }
    }

    /// Authenticates a token. Returns `None` if it does not claim to be from one of these issuers.
    ///
    /// # Errors
    /// 401 for an invalid token, 429 if too many requests are waiting for the issuer's keys.
    pub async fn user(&self, text: &str) -> Result<Option<User>, Status> {
        let Ok(token) = Token::read(text) else { return Ok(None) };
        let Some((issuer, keys)) = self.issuer_of(&token) else { return Ok(None) };
        self.verify(issuer, keys, &token).await?;
        let mut claims = token.claims;
        if let Some((name, groups)) = self.fetch_groups(issuer, keys, &claims).await? {
            claims[name] = groups;
        }
        let user = issuer.user(&claims, Timestamp::now()).map_err(|why| self.refuse(&issuer.url, &why))?;
        Ok(Some(user.known()))
    }

    fn issuer_of(&self, token: &Token<'_>) -> Option<&(Issuer, Arc<Keys>)> {
        self.issuers.iter().find(|(issuer, _)| token.claims["iss"] == issuer.url)
    }

    /// Checks a token's signature, audience and validity period.
    async fn verify(&self, issuer: &Issuer, keys: &Arc<Keys>, token: &Token<'_>) -> Result<(), Status> {
        let refused = |why: &str| self.refuse(&issuer.url, why);
        if keys.verify_token(token) == Verification::Unknown {
            let place = keys.place().ok_or_else(flow::full)?;
            keys.renewed(Some(place)).await.map_err(|why| refused(&why))?;
        }
        match keys.verify_token(token) {
            Verification::Good => {}
            Verification::Bad => {
                return Err(refused("its signature is invalid, or its header has a critical extension"));
            }
            Verification::Unknown => return Err(refused("the issuer has no matching key")),
        }
        let now_s = Timestamp::now().as_second() as f64;
        issuer.check_audience_and_validity(&token.claims, now_s).map_err(|why| refused(&why))
    }

    /// Fetches the groups claim of a verified token, if it is distributed. Returns its name and its value.
    async fn fetch_groups(
        &self,
        issuer: &Issuer,
        keys: &Keys,
        claims: &Value,
    ) -> Result<Option<(String, Value)>, Status> {
        let refused = |why: &str| self.refuse(&issuer.url, &format!("cannot resolve its distributed groups: {why}"));
        let Some((name, source)) = issuer.distributed_groups(claims).map_err(|why| refused(&why))? else {
            return Ok(None);
        };
        let endpoint = source["endpoint"].as_str().unwrap_or_default();
        let access_token = source["access_token"].as_str();
        let response = keys.groups.response(endpoint, access_token, tokio::time::Instant::now());
        let text = match response.get() {
            Some(text) => text,
            None => {
                let _place = keys.groups.place().ok_or_else(flow::full)?;
                // If a shared fetch fails, the waiting requests try in turn, so the deadline covers the wait too.
                let fetch = response.get_or_try_init(|| Box::pin(keys.claim_token(endpoint, access_token)));
                within_deadline(fetch).await.map_err(|why| refused(&why))?
            }
        };
        let token = Token::read(text).map_err(|why| refused(&format!("the response is not a token: {why}")))?;
        let (signer, keys) = self.issuer_of(&token).ok_or_else(|| refused("their issuer is not configured"))?;
        self.verify(signer, keys, &token).await?;
        let groups = token.claims.get(name).ok_or_else(|| refused("the response does not contain the claim"))?;
        Ok(Some((name.to_owned(), groups.clone())))
    }

    /// Logs the issuer of a token that no authenticator accepted.
    pub fn log_unknown_issuer(&self, text: &str) {
        let Ok(token) = Token::read(text) else { return };
        let issuer = token.claims["iss"].as_str().unwrap_or_default();
        // Skip the cluster's own tokens: the object registry reports why they are invalid.
        if issuer != ISSUER && issuer.starts_with("https://") {
            self.refuse(issuer, "its issuer is not in the authentication configuration");
        }
    }

    fn refuse(&self, issuer: &str, why: &str) -> Status {
        let mut last_warning = self.last_warning.lock();
        if last_warning.is_none_or(|at| at.elapsed() >= WARNING_INTERVAL) {
            *last_warning = Some(Instant::now());
            tracing::warn!(issuer, why, "rejected a token");
        } else {
            tracing::debug!(issuer, why, "rejected a token");
        }
        Status::unauthorized()
    }
}
