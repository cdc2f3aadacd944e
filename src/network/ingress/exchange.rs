//! Sends a request to a pod and waits for the response. If the pod fails, it turns to another.
//!
//! A request of which nothing was sent can always go elsewhere. Once it was sent, it is repeated only if it is safe
//! (RFC 9110, 9.2.1), has no body, and the backend's budget allows it. That happens when its connection breaks, or when
//! its endpoint stops serving, as on a suspect node. The first attempt then continues, because the suspicion may be
//! wrong, and the first response wins. A timeout is never repeated: that would add to the load that caused it.
use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::{AtomicU8, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::future::{BoxFuture, Either, select};
use http_body_util::BodyExt;
use hyper::body::{Body, Incoming};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};

use super::bodies::{Download, Progress, Upload};
use super::client::Client;
use super::forward::Refusal;
use super::headers::Speech;
use super::pool::{ConnectError, Lease};
use super::traffic::Site;
use super::upstream::Upstream;
use crate::proxy::balancer::{Connecting, Via};

/// The number of endpoints to try for one request.
const ENDPOINTS_MAX: usize = 4;
/// How many more may refuse the connection. That takes no time, and the pods of a dead node are next to each other.
const REFUSALS_MAX: usize = 128;
/// How often one request is repeated. It may be what makes the pods crash.
const REPETITIONS_MAX: u8 = 2;
/// A response up to this size is read completely before the client gets any of it, so that its request can still be
/// repeated if the pod dies in the middle.
const HELD_BYTES_MAX: u64 = 32 << 10;

/// Where and how one request is sent.
pub struct Call<'a> {
    pub client: &'a Client,
    /// The address for `sessionAffinity`.
    pub visitor: IpAddr,
    pub upstream: &'a Upstream,
    /// The endpoint to try first, if it is ready.
    pub preferred: Option<SocketAddr>,
    pub speech: Speech,
    /// For the response's head, counted from the last byte of the request.
    pub timeout: Duration,
    pub site: &'a Site,
}

/// A pod's response.
pub struct Reply {
    pub response: Response<Download>,
    pub endpoint: SocketAddr,
}

struct Exchange<'a> {
    call: Call<'a>,
    /// The head of a request that is safe to repeat.
    copy: Option<Parts>,
    progress: Option<&'a Progress>,
    repetitions: AtomicU8,
    refusals: AtomicUsize,
}

/// Why one attempt has no response.
enum Failure {
    /// The connection was closing, and nothing of the request was sent.
    Unsent(Box<Request<Upload>>),
    Broken(hyper::Error),
    TimedOut,
}

impl Call<'_> {
    /// # Errors
    /// No pod has answered.
    pub async fn send(self, request: Request<Upload>) -> Result<Reply, Refusal> {
        self.upstream.earn();
        let progress = request.body().progress();
        let (head, body) = request.into_parts();
        let copy = (head.method.is_safe() && progress.is_none()).then(|| head.clone());

        let exchange = Exchange {
            call: self,
            copy,
            progress: progress.as_deref(),
            repetitions: AtomicU8::new(0),
            refusals: AtomicUsize::new(0),
        };
        exchange.run(Request::from_parts(head, body), Vec::new()).await
    }
}

impl Exchange<'_> {
    /// Tries the endpoints that were not `tried`, until one answers.
    async fn run(&self, mut request: Request<Upload>, mut tried: Vec<SocketAddr>) -> Result<Reply, Refusal> {
        let upstream = self.call.upstream;
        let mut may_reuse = true;
        let mut last_error = None;
        loop {
            let (lease, connecting) = self.connect(&mut tried, may_reuse, last_error.take()).await?;
            let endpoint = lease.endpoint();
            let is_reused = lease.is_reused();
            request.body_mut().connecting = Some(connecting);

            let mut attempt = pin!(self.attempt(lease, request));
            let outcome = tokio::select! {
                biased;
                outcome = &mut attempt => outcome,
                () = upstream.lost(endpoint, &tried), if self.copy.is_some() => match self.repeat() {
                    Some(copy) => {
                        tried.push(endpoint);
                        let first = async { attempt.await.map_err(|failure| self.refusal(failure)) };
                        return first_success(Box::pin(first), self.run_again(copy, tried)).await;
                    }
                    None => attempt.await,
                },
            };

            may_reuse = false;
            request = match outcome {
                Ok(reply) => return Ok(reply),
                Err(Failure::Unsent(request)) => {
                    if !is_reused {
                        tried.push(endpoint);
                        last_error = Some(ConnectError::Ended);
                    }
                    *request
                }
                Err(failure @ Failure::Broken(_)) => {
                    tried.push(endpoint);
                    let has_other = upstream.has_other(&tried);
                    // A pod may close an idle connection just as it is reused, and then deserves a new one.
                    if !has_other && is_reused {
                        tried.pop();
                    }
                    last_error = Some(ConnectError::Broken);
                    let copy = if has_other || is_reused { self.repeat() } else { None };
                    copy.ok_or_else(|| self.refusal(failure))?
                }
                Err(failure @ Failure::TimedOut) => return Err(self.refusal(failure)),
            };
        }
    }

    /// Boxed, because it is recursive.
    fn run_again(&self, request: Request<Upload>, tried: Vec<SocketAddr>) -> BoxFuture<'_, Result<Reply, Refusal>> {
        Box::pin(self.run(request, tried))
    }

    /// Returns a copy of the request, if it may be sent once more.
    fn repeat(&self) -> Option<Request<Upload>> {
        let head = self.copy.as_ref()?;
        if self.repetitions.fetch_add(1, Ordering::Relaxed) >= REPETITIONS_MAX || !self.call.upstream.spend() {
            return None;
        }

        self.call.site.repeated();
        Some(Request::from_parts(head.clone(), Upload::default()))
    }

    /// Selects an endpoint and returns a connection to it. Adds those that fail to `tried`.
    async fn connect(
        &self,
        tried: &mut Vec<SocketAddr>,
        may_reuse: bool,
        mut last_error: Option<ConnectError>,
    ) -> Result<(Lease, Connecting), Refusal> {
        let Call { client, upstream, speech, .. } = self.call;
        loop {
            let connecting = upstream.balancer.connecting();
            let Some(endpoint) = self.choose(tried) else { return Err(no_endpoint(upstream, last_error)) };
            if let Some(lease) = may_reuse.then(|| client.pool.take((endpoint, speech))).flatten() {
                return Ok((lease, connecting));
            }

            // Boxed, because most requests reuse a connection.
            let error = tokio::select! {
                biased;
                connected = Box::pin(client.pool.connect(&client.shared.pods, (endpoint, speech))) => match connected {
                    Ok(lease) => return Ok((lease, connecting)),
                    Err(error) => error,
                },
                () = upstream.lost(endpoint, tried) => ConnectError::Silent,
            };

            tracing::debug!(%endpoint, %error, "cannot connect to a pod");
            if matches!(error, ConnectError::Silent) {
                upstream.avoid(endpoint);
            }
            if matches!(&error, ConnectError::Refused(cause) if cause.kind() == ErrorKind::ConnectionRefused) {
                self.refusals.fetch_add(1, Ordering::Relaxed);
            }
            tried.push(endpoint);
            last_error = Some(error);
        }
    }

    fn choose(&self, tried: &[SocketAddr]) -> Option<SocketAddr> {
        let Call { upstream, preferred, visitor, .. } = self.call;
        if tried.len() >= ENDPOINTS_MAX + self.refusals.load(Ordering::Relaxed).min(REFUSALS_MAX) {
            return None;
        }

        let is_usable =
            |endpoint: &SocketAddr| !tried.contains(endpoint) && upstream.balancer.has(Via::Cluster, *endpoint);
        preferred.filter(is_usable).or_else(|| upstream.choose(visitor, tried))
    }

    /// Sends the request once.
    async fn attempt(&self, lease: Lease, request: Request<Upload>) -> Result<Reply, Failure> {
        let timeout = self.call.timeout;
        let timed_out = async {
            tokio::time::sleep(timeout).await;
            if let Some(progress) = self.progress {
                progress.stalled(timeout).await;
            }
        };

        tokio::select! {
            biased;
            reply = self.receive(lease, request) => reply,
            () = timed_out => Err(Failure::TimedOut),
        }
    }

    async fn receive(&self, mut lease: Lease, request: Request<Upload>) -> Result<Reply, Failure> {
        let endpoint = lease.endpoint();
        let response = lease.try_send(request).await.map_err(|mut error| match error.take_message() {
            Some(request) => Failure::Unsent(Box::new(request)),
            None => Failure::Broken(error.into_error()),
        })?;

        let (head, body) = response.into_parts();
        let is_small = body.size_hint().exact().is_some_and(|length| length <= HELD_BYTES_MAX);
        let body = if head.status == StatusCode::SWITCHING_PROTOCOLS {
            Download::default()
        } else if self.call.speech.http2 {
            // The connection carries other requests meanwhile, and the body may end with trailers.
            lease.give_back();
            Download::streamed(body, None)
        } else if is_small && self.copy.is_some() {
            let whole = read_whole(body).await.map_err(Failure::Broken)?;
            lease.give_back();
            Download::whole(whole)
        } else {
            Download::streamed(body, Some(lease))
        };
        Ok(Reply { response: Response::from_parts(head, body), endpoint })
    }

    fn refusal(&self, failure: Failure) -> Refusal {
        let (status, why) = match failure {
            _ if self.progress.is_some_and(Progress::is_too_long) => return Refusal::too_long(),
            Failure::Unsent(_) => (StatusCode::BAD_GATEWAY, format!("the pod {}", ConnectError::Ended)),
            Failure::Broken(error) => (StatusCode::BAD_GATEWAY, format!("the connection to the pod failed: {error}")),
            Failure::TimedOut => {
                let seconds = self.call.timeout.as_secs();
                (StatusCode::GATEWAY_TIMEOUT, format!("the pod has not answered within {seconds} s"))
            }
        };
        Refusal(status, why)
    }
}

/// Returns the first reply, or else the later error.
async fn first_success<'a>(
    one: BoxFuture<'a, Result<Reply, Refusal>>,
    other: BoxFuture<'a, Result<Reply, Refusal>>,
) -> Result<Reply, Refusal> {
    let (Either::Left((first, rest)) | Either::Right((first, rest))) = select(one, other).await;
    match first {
        Ok(reply) => Ok(reply),
        Err(_) => rest.await,
    }
}

/// Reads a body of a known length. It usually arrives in one piece, which is then not copied.
async fn read_whole(mut body: Incoming) -> hyper::Result<Bytes> {
    let mut whole = BytesMut::new();
    while !body.is_end_stream()
        && let Some(frame) = body.frame().await
    {
        let piece = frame?.into_data().unwrap_or_default();
        if whole.is_empty() && body.is_end_stream() {
            return Ok(piece);
        }
        whole.extend_from_slice(&piece);
    }
    Ok(whole.freeze())
}

fn no_endpoint(upstream: &Upstream, last_error: Option<ConnectError>) -> Refusal {
    let Some(error) = last_error else { return Refusal(StatusCode::SERVICE_UNAVAILABLE, upstream.explain()) };
    let is_silent = matches!(error, ConnectError::Silent);
    let status = if is_silent { StatusCode::GATEWAY_TIMEOUT } else { StatusCode::BAD_GATEWAY };
    Refusal(status, format!("no pod accepted the request; the last {error}"))
}
