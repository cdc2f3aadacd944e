//! The call that a gRPC probe makes: `grpc.health.v1.Health/Check`. Called by `prober`.
use phalanx_sys::errors::in_one_line;
use tokio::net::TcpStream;
use tonic::Code;
use tonic::transport::Endpoint;

use super::generated::health::health_client::HealthClient;
use super::generated::health::{HealthCheckRequest, ServingStatus};

/// A valid response has only a few bytes.
const RESPONSE_BYTES_MAX: usize = 1_024;

/// Checks the health of `service` without TLS, as the kubelet does.
///
/// # Errors
/// The service is not healthy. The message is the kubelet's, where it has one.
pub(crate) async fn check(stream: TcpStream, authority: &str, service: &str) -> Result<(), String> {
    let failed = |why: String| format!("error: health rpc probe failed: {why}");
    let connect = async {
        let endpoint = Endpoint::from_shared(format!("http://{authority}"))?.user_agent("kube-probe/1.36")?;
        super::channel(endpoint, stream).await
    };
    let channel = connect.await.map_err(|error| failed(in_one_line(&error)))?;
    let mut client = HealthClient::new(channel).max_decoding_message_size(RESPONSE_BYTES_MAX);
    match client.check(HealthCheckRequest { service: service.to_owned() }).await {
        Ok(response) => match response.into_inner().status() {
            ServingStatus::Serving => Ok(()),
            status => Err(format!("service unhealthy (responded with {:?})", status.as_str_name())),
        },
        Err(status) if status.code() == Code::Unimplemented => {
            Err("error: this server does not implement the grpc health protocol (grpc.health.v1.Health)".to_owned())
        }
        Err(status) => Err(failed(super::describe(status))),
    }
}
