//! Tokens that others have given (OpenID Connect): who bears one, by a file of `apiserver.config.k8s.io`, kind AuthenticationConfiguration.
//!
//! ```text
//! config  the file: whose tokens count, for whom, and which claim is what of a user ── claims (pure) ──▶ User
//! token   a JSON Web Token, and the keys that it is held against (pure)
//! keys    the issuer's keys, by its discovery document: kept, and asked for again now and then and when a token names another
//! ```
//! A token is refused with 401, and the log says why, at most once in a second. An issuer that does not answer costs a request a moment at most, and
//! only one that needs a key which is not there. Must never ask anybody but the issuers of the file. Called by `bearer`.

mod claims;
mod config;
mod keys;
mod token;

#[cfg(test)]
mod tests;

use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::future::join_all;
use jiff::Timestamp;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use self::config::Issuer;
use self::keys::Keys;
use self::token::{Judged, Token};
use super::flow;
use super::user::User;
use phalanx_api::Status;
use phalanx_security::service_account::ISSUER;

/// How often the log says why a token is refused: strangers must not fill it.
const TOLD_EVERY: Duration = Duration::from_secs(1);

/// Why tokens of others cannot be believed.
#[derive(Debug, thiserror::Error)]
pub enum AuthenticationError {
    #[error("{file} is no configuration of authentication: {why}")]
    Configuration { file: String, why: String },
    #[error("cannot read {file}")]
    Read { file: String, source: io::Error },
}

/// The issuers whose tokens count.
pub struct Issuers {
    issuers: Vec<(Issuer, Arc<Keys>)>,
    told: Mutex<Option<Instant>>,
}

impl Issuers {
    /// Those of a file; `None` without that file, or when it names none.
    ///
    /// # Errors
    /// When the file is there and cannot be used: nobody should believe that it counts.
    pub fn open(path: &Path) -> Result<Option<Issuers>, AuthenticationError> {
        let file = path.display().to_string();
        let text = match phalanx_yaml::file(path) {
            Ok(text) => text,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(source) => return Err(AuthenticationError::Read { file, source }),
        };
        let issuers = config::parse(&text).map_err(|why| AuthenticationError::Configuration { file, why })?;
        Ok((!issuers.is_empty()).then(|| Issuers::new(issuers, keys::PACE)))
    }

    fn new(issuers: Vec<Issuer>, pace: Duration) -> Issuers {
        let with_keys = |issuer: Issuer| {
            let keys = Keys::new(&issuer.url, &issuer.discovery, &issuer.authorities, pace);
            (issuer, Arc::new(keys))
        };
        Issuers { issuers: issuers.into_iter().map(with_keys).collect(), told: Mutex::default() }
    }

    /// Keeps the issuers' keys for as long as the gateway runs, so that requests seldom wait for them.
    pub async fn follow(&self, stopping: CancellationToken) {
        // Each for itself: who does not answer is asked often, and the others must not be.
        let all = join_all(self.issuers.iter().map(|(_, keys)| keys.follow()));
        tokio::select! {
            () = stopping.cancelled() => {}
            _ = all => {}
        }
    }

    /// Who bears a token of one of them; `None` for a token that does not say to be theirs.
    ///
    /// # Errors
    /// 401 for one that does not count, 429 when too many wait for an issuer's keys.
    pub async fn user(&self, text: &str) -> Result<Option<User>, Status> {
        let Ok(token) = Token::read(text) else { return Ok(None) };
        let named = token.claims["iss"].as_str().unwrap_or_default();
        let Some((issuer, keys)) = self.issuers.iter().find(|(issuer, _)| issuer.url == named) else { return Ok(None) };
        let refused = |why: &str| self.refuse(named, why);
        if keys.judge(&token) == Judged::Unknown {
            let place = keys.place().ok_or_else(flow::full)?;
            keys.renewed(Some(place)).await.map_err(|why| refused(&why))?;
        }
        match keys.judge(&token) {
            Judged::Good => {}
            Judged::Bad => return Err(refused("its signature is not the issuer's")),
            Judged::Unknown => return Err(refused("the issuer has no key by which it could be signed")),
        }
        let user = issuer.user(&token.claims, Timestamp::now()).map_err(|why| refused(&why))?;
        Ok(Some(user.known()))
    }

    /// Says whose a token is that nobody here believes.
    pub fn tell_stranger(&self, text: &str) {
        let Ok(token) = Token::read(text) else { return };
        let issuer = token.claims["iss"].as_str().unwrap_or_default();
        // Why one of the cluster's own does not count is for the registry to say.
        if issuer != ISSUER && issuer.starts_with("https://") {
            self.refuse(issuer, "its issuer is not in the configuration of authentication");
        }
    }

    fn refuse(&self, issuer: &str, why: &str) -> Status {
        let mut told = self.told.lock();
        if told.is_none_or(|at| at.elapsed() >= TOLD_EVERY) {
            *told = Some(Instant::now());
            tracing::warn!(issuer, why, "a token is not believed");
        } else {
            tracing::debug!(issuer, why, "a token is not believed");
        }
        Status::unauthorized()
    }
}
