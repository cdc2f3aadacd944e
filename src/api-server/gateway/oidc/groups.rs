//! Caches the responses that hold distributed groups, so that a client's requests do not each call the issuer.
//!
//! Concurrent requests for one source share a fetch. The caller verifies the response each time that it uses it.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::{OnceCell, Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// How long a response is used. Kubernetes caches an authenticated token for as long.
const KEPT: Duration = Duration::from_secs(10);
/// The responses that are cached for one issuer. Further ones are fetched for each request.
const SOURCES_MAX: usize = 1_024;
/// Requests that may wait for one issuer's groups. Further ones get 429.
const WAITING_MAX: usize = 64;

/// An endpoint and the access token for it.
type Source = (String, Option<String>);
/// Empty until a fetch succeeds.
type Response = Arc<OnceCell<String>>;

pub struct Groups {
    responses: Mutex<HashMap<Source, (Instant, Response)>>,
    waiting: Semaphore,
}

impl Default for Groups {
    fn default() -> Groups {
        Groups { responses: Mutex::default(), waiting: Semaphore::new(WAITING_MAX) }
    }
}

impl Groups {
    /// Returns the current response of a source.
    pub fn response(&self, endpoint: &str, access_token: Option<&str>, now: Instant) -> Response {
        let source = (endpoint.to_owned(), access_token.map(str::to_owned));
        let is_fresh = |since: &Instant| now.saturating_duration_since(*since) < KEPT;
        let mut responses = self.responses.lock();
        if let Some((_, response)) = responses.get(&source).filter(|(since, _)| is_fresh(since)) {
            return Arc::clone(response);
        }
        responses.retain(|_, (since, _)| is_fresh(since));
        let response = Response::default();
        if responses.len() < SOURCES_MAX {
            responses.insert(source, (now, Arc::clone(&response)));
        }
        response
    }

    /// A permit to wait for a response.
    pub fn place(&self) -> Option<SemaphorePermit<'_>> {
        self.waiting.try_acquire().ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_response_is_reused_briefly_and_only_with_its_access_token() {
        let (groups, now) = (Groups::default(), Instant::now());
        groups.response("url", Some("eve"), now).set("devs".to_owned()).unwrap();
        assert!(groups.response("url", Some("eve"), now + KEPT / 2).initialized());
        for (endpoint, access_token) in [("url", Some("bob")), ("url", None), ("other", Some("eve"))] {
            assert!(!groups.response(endpoint, access_token, now).initialized());
        }
        assert!(!groups.response("url", Some("eve"), now + KEPT).initialized());
        assert_eq!(groups.responses.lock().len(), 1);
    }
}
