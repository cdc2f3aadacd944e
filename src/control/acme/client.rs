//! The connection to the CA: HTTPS with the machine's proxy and roots, the account, and renewal information.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http_body_util::{BodyExt, Full, Limited};
use hyper::header::RETRY_AFTER;
use hyper::{HeaderMap, Request, Response, StatusCode};
use instant_acme::{Account, BodyWrapper, BytesResponse, HttpClient, Key};
use jiff::Timestamp;
use phalanx_security::proxy::Proxies;
use phalanx_security::trust::Trust;
use serde_json::Value;
use tokio::sync::Mutex;

use crate::certificate::Certificate;
use crate::failure::{Failure, words};
use crate::secrets::{Secrets, damaged_account};
use crate::wishes::Issuer;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// Keeps the account, so that not every order registers it again.
#[derive(Default)]
pub struct Client {
    session: Mutex<Option<Session>>,
}

#[derive(Clone)]
pub struct Session {
    issuer: Arc<Issuer>,
    https: Https,
    pub account: Account,
}

impl Client {
    /// Registers the account, or finds it by its key if it exists.
    pub async fn session(&self, issuer: &Arc<Issuer>, secrets: &Secrets) -> Result<Session, Failure> {
        let mut known = self.session.lock().await;
        if let Some(session) = known.as_ref().filter(|session| session.issuer == *issuer) {
            return Ok(session.clone());
        }

        let roots = issuer.roots.clone().unwrap_or_default();
        let https = tokio::task::spawn_blocking(move || Https::new(&roots)).await;
        let https = https.map_err(|error| unreachable(&error))??;

        let der = secrets.account_key().await?;
        let key = Key::from_pkcs8_der(der.clone_key()).map_err(|_| damaged_account())?;
        let builder = Account::builder_with_http(Box::new(https.clone()));
        let (account, _) = builder.create_from_key((key, der.into()), issuer.directory.clone()).await?;
        if let Some(email) = &issuer.email {
            account.update_contacts(&[&format!("mailto:{email}")]).await?;
        }
        Ok(known.insert(Session { issuer: issuer.clone(), https, account }).clone())
    }

    /// Makes the next order start over, in case the CA has lost the account or the roots have changed.
    pub fn reset(&self) {
        // Whoever holds the lock is starting over already.
        if let Ok(mut session) = self.session.try_lock() {
            *session = None;
        }
    }
}

impl Session {
    /// When the CA suggests renewing a certificate (RFC 9773). `None` if it does not offer that.
    ///
    /// instant-acme's own request would add a second date library.
    pub async fn suggested_renewal_s(&self, certificate: &Certificate) -> Result<Option<i64>, Failure> {
        let directory = self.https.json(&self.issuer.directory).await?;
        let (Some(url), Some(id)) = (directory["renewalInfo"].as_str(), &certificate.id) else { return Ok(None) };

        let information = self.https.json(&format!("{}/{id}", url.trim_end_matches('/'))).await?;
        Ok(moment_in(&information["suggestedWindow"], &id.serial))
    }
}

#[derive(Clone)]
struct Https(reqwest::Client);

impl Https {
    /// Reads the system's roots, which blocks.
    fn new(roots: &str) -> Result<Self, Failure> {
        let trust = Trust::system_reloaded().with_bundle(roots.as_bytes()).map_err(Failure::Unreachable)?;
        let proxies = Proxies::from_env().map_err(Failure::Unreachable)?;

        let builder = reqwest::Client::builder()
            .https_only(true)
            .tls_backend_preconfigured(trust.client_config().map_err(Failure::Unreachable)?)
            .proxy(reqwest::Proxy::custom(move |url| proxies.select(url)))
            .redirect(reqwest::redirect::Policy::none())
            .user_agent(concat!("phalanx/", env!("CARGO_PKG_VERSION")))
            .timeout(REQUEST_TIMEOUT);
        builder.build().map(Self).map_err(|error| unreachable(&error))
    }

    async fn json(&self, url: &str) -> Result<Value, Failure> {
        let response = send(self.0.get(url)).await?;
        serde_json::from_slice(response.body()).map_err(|error| unreachable(&error))
    }
}

impl HttpClient for Https {
    fn request(
        &self,
        request: Request<BodyWrapper<Bytes>>,
    ) -> BoxFuture<'static, Result<BytesResponse, instant_acme::Error>> {
        let (head, body) = request.into_parts();
        let request = self.0.request(head.method, head.uri.to_string()).headers(head.headers);

        Box::pin(async move {
            let Ok(body) = body.collect().await;
            let response = send(request.body(body.to_bytes())).await;
            let response = response.map_err(|failure| instant_acme::Error::Other(Box::new(failure)))?;
            Ok(response.map(Full::new).into())
        })
    }
}

async fn send(request: reqwest::RequestBuilder) -> Result<Response<Bytes>, Failure> {
    let response = request.send().await.map_err(|error| unreachable(&error))?;
    let (head, body) = Response::<reqwest::Body>::from(response).into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(|error| unreachable(&*error))?.to_bytes();

    // instant-acme would drop the header `Retry-After`.
    if matches!(head.status, StatusCode::TOO_MANY_REQUESTS | StatusCode::SERVICE_UNAVAILABLE) {
        let words = serde_json::from_slice(&body).map_or_else(|_| head.status.to_string(), |problem| words(&problem));
        return Err(Failure::Busy { words, until_s: retry_after_s(&head.headers, Timestamp::now().as_second()) });
    }
    Ok(Response::from_parts(head, body))
}

fn retry_after_s(headers: &HeaderMap, now_s: i64) -> Option<i64> {
    let value = headers.get(RETRY_AFTER)?.to_str().ok()?.trim();
    match value.parse::<u32>() {
        Ok(seconds) => Some(now_s + i64::from(seconds)),
        Err(_) => jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(value).ok().map(|at| at.as_second()),
    }
}

/// Picks a moment in a window. The serial number spreads the renewals, and lets every leader pick the same one.
fn moment_in(window: &Value, serial: &str) -> Option<i64> {
    let second = |field: &str| Some(window[field].as_str()?.parse::<Timestamp>().ok()?.as_second());
    let start_s = second("start")?;
    let length_s = second("end")? - start_s;
    let share = serial.bytes().fold(0, |share, byte| (share * 31 + i64::from(byte)) % 1_000);
    (length_s > 0).then(|| start_s + length_s * share / 1_000)
}

/// reqwest names the cause only in an error's sources.
fn unreachable(error: &(dyn Error + 'static)) -> Failure {
    let causes = std::iter::successors(Some(error), |error| (*error).source());
    Failure::Unreachable(causes.map(ToString::to_string).collect::<Vec<_>>().join(": "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn retry_after_is_a_delay_or_a_date() {
        let parse = |value: &str| retry_after_s(&HeaderMap::from_iter([(RETRY_AFTER, value.parse().unwrap())]), 5);
        assert_eq!(["60", "Fri, 02 Jan 1970 00:00:00 GMT", "soon"].map(parse), [Some(65), Some(86_400), None]);
    }

    #[test]
    fn a_renewal_is_within_a_valid_window() {
        let window = |start: &str, end: &str| moment_in(&json!({"start": start, "end": end}), "AIdlQyE");
        let moment_s = window("1970-01-02T00:00:00Z", "1970-01-03T00:00:00.5Z").unwrap();

        assert!((86_400..2 * 86_400).contains(&moment_s));
        assert_eq!(window("1970-01-02T00:00:00Z", "1970-01-01T00:00:00Z"), None);
        assert_eq!(moment_in(&Value::Null, ""), None);
    }
}
