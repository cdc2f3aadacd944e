//! gRPC clients for probes, CSI drivers, DRA drivers and device plugins, built on tonic.
//!
//! Each call uses its own connection, so a plugin that restarts on the same socket needs no reconnect logic. Responses
//! are untrusted: one that cannot be decoded, or exceeds the size limit (tonic's default of 4 MiB), is an error.
pub mod health;

/// Messages and clients that `tools/grpc` generates.
#[allow(dead_code, clippy::all)]
#[rustfmt::skip]
pub mod generated {
    pub mod csi;
    pub mod device_plugin;
    pub mod dra;
    pub mod health;
    pub mod plugin_registration;
}

use std::error::Error;
use std::io;
use std::path::Path;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use phalanx_sys::errors::in_one_line;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

/// The timeout of a call to a DRA driver or device plugin. The kubelet uses the same for DRA drivers.
const CALL_TIMEOUT: Duration = Duration::from_secs(45);

/// Makes one call to the server at a Unix socket, with the default timeout.
pub async fn call<T, F>(socket: &Path, rpc: impl FnOnce(Channel) -> F) -> Result<T, String>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    call_with_timeout(CALL_TIMEOUT, socket, rpc).await
}

/// Like [`call`]. `timeout` includes the time to connect.
pub async fn call_with_timeout<T, F>(
    timeout: Duration,
    socket: &Path,
    rpc: impl FnOnce(Channel) -> F,
) -> Result<T, String>
where
    F: Future<Output = Result<Response<T>, Status>>,
{
    let exchange = async { rpc(connect(socket).await?).await.map(Response::into_inner).map_err(describe) };
    let response = tokio::time::timeout(timeout, exchange).await;
    response.map_err(|_| format!("{} did not respond within {} s", socket.display(), timeout.as_secs()))?
}

/// Connects to the server at a Unix socket, without a timeout.
pub async fn connect(socket: &Path) -> Result<Channel, String> {
    let stream = UnixStream::connect(socket).await.map_err(|error| format!("{}: {error}", socket.display()))?;
    channel(Endpoint::from_static("http://localhost"), stream).await.map_err(|error| in_one_line(&error))
}

/// Starts HTTP/2 on an established connection. The channel never reconnects.
async fn channel(
    endpoint: Endpoint,
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> Result<Channel, tonic::transport::Error> {
    let mut stream = Some(TokioIo::new(stream));
    let connector = move |_| std::future::ready(stream.take().ok_or(io::Error::from(io::ErrorKind::NotConnected)));
    endpoint.connect_with_connector(tower::service_fn(connector)).await
}

/// Formats a failed call: the transport error if there is one, otherwise the status code and message.
pub fn describe(status: Status) -> String {
    let code = i32::from(status.code());
    match (status.source(), status.message()) {
        (Some(cause), _) => in_one_line(cause),
        (None, "") => format!("grpc-status {code}"),
        (None, message) => format!("grpc-status {code}: {message}"),
    }
}

#[cfg(test)]
pub(crate) mod tests;
