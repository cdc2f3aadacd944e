//! One request to who is behind a proxy, over a way that has been opened for it, and what becomes of both connections if they leave HTTP.

use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response, header};
use hyper::Version;
use hyper::body::Incoming;
use hyper::client::conn::http1;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use phalanx_network::ingress::headers::end_with_connection;
use phalanx_sys::errors::in_one_line;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsConnector;
use tokio_util::sync::CancellationToken;

use crate::Streams;
use crate::flow::Place;

/// How long a handshake may take.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);

/// Sends a request in HTTP/1.1, and returns when the answer has begun.
///
/// # Errors
/// What went wrong, for people.
pub async fn exchange(
    (from, to): Streams,
    tls: Option<(TlsConnector, ServerName<'static>)>,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let way = tokio::io::join(from, to);
    let Some((connector, name)) = tls else { return send(way, request).await };
    let shaken = tokio::time::timeout(HANDSHAKE_DEADLINE, connector.connect(name, way)).await;
    let way = shaken.map_err(|_| "the TLS handshake took too long".to_owned())?;
    send(way.map_err(|error| in_one_line(&error))?, request).await
}

async fn send(
    way: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
    request: Request<Body>,
) -> Result<Response<Incoming>, String> {
    let (mut sender, connection) =
        http1::handshake::<_, Body>(TokioIo::new(way)).await.map_err(|error| in_one_line(&error))?;
    // Ends with the answer, or when nobody reads that any more.
    tokio::spawn(async move {
        if let Err(error) = connection.with_upgrades().await {
            tracing::debug!(error = in_one_line(&error), "a connection behind a proxy ended badly");
        }
    });
    let mut answer = sender.send_request(request).await.map_err(|error| in_one_line(&error))?;
    *answer.version_mut() = Version::HTTP_11;
    Ok(answer)
}

/// Connects both sides, which leave HTTP with this answer.
pub fn switched(
    mut answer: Response<Incoming>,
    from_client: OnUpgrade,
    stopping: &CancellationToken,
    permit: Place,
) -> Response<Body> {
    let (behind, end) = (hyper::upgrade::on(&mut answer), permit.end(stopping));
    tokio::spawn(async move {
        let _permit = permit;
        let carry = async {
            let Ok((client, behind)) = tokio::try_join!(from_client, behind) else { return };
            let (mut client, mut behind) = (TokioIo::new(client), TokioIo::new(behind));
            // Whoever breaks off has told the other.
            let _ = tokio::io::copy_bidirectional(&mut client, &mut behind).await;
        };
        tokio::select! {
            () = carry => {}
            () = end.cancelled() => {}
        }
    });
    let protocol = answer.headers().get(header::UPGRADE).cloned();
    end_with_connection(answer.headers_mut(), protocol);
    answer.map(|_| Body::empty())
}
