//! The question that a gRPC probe asks: `grpc.health.v1.Health/Check` (gRPC Health Checking Protocol).
//!
//! One request of one field and one answer of one field. Called by `prober`.
use tokio::net::TcpStream;

use super::grpc::{self, CallError};
use phalanx_api::{read_number, write_part};

/// An answer has a few bytes.
const ANSWER_BYTES_MAX: usize = 1_024;
/// gRPC's status for a method that the server does not have.
const UNIMPLEMENTED: &str = "12";

/// Asks over a connection without TLS, as the kubelet does.
///
/// # Errors
/// Why the service is not healthy, in the kubelet's words where it has some.
pub(crate) async fn check(stream: TcpStream, authority: &str, service: &str) -> Result<(), String> {
    let method = hyper::Request::post(format!("http://{authority}/grpc.health.v1.Health/Check"))
        .header("user-agent", "kube-probe/1.36");
    match grpc::call(stream, method, &question(service), ANSWER_BYTES_MAX).await {
        Ok(answer) => healthy(&answer),
        Err(CallError::Refused { status, .. }) if status == UNIMPLEMENTED => {
            Err("error: this server does not implement the grpc health protocol (grpc.health.v1.Health)".to_owned())
        }
        Err(error) => Err(format!("error: health rpc probe failed: {error}")),
    }
}

/// `HealthCheckRequest { service }`; an empty text is not sent.
fn question(service: &str) -> Vec<u8> {
    let mut message = Vec::new();
    if !service.is_empty() {
        write_part(1, service.as_bytes(), &mut message);
    }
    message
}

/// `HealthCheckResponse { status }`: 1 is SERVING; fields of zero are not sent.
fn healthy(answer: &[u8]) -> Result<(), String> {
    let word = match read_number(answer, 1) {
        Ok(1) => return Ok(()),
        Ok(2) => "NOT_SERVING",
        Ok(3) => "SERVICE_UNKNOWN",
        Ok(_) => "UNKNOWN",
        Err(_) => return Err("error: health rpc probe failed: the answer is not understood".to_owned()),
    };
    Err(format!("service unhealthy (responded with {word:?})"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn question_and_answer_are_protobuf() {
        assert!(question("").is_empty());
        assert_eq!(question("ab"), [0x0a, 2, b'a', b'b']);
        assert_eq!(healthy(&[8, 1]), Ok(()));
        assert_eq!(healthy(&[8, 2]).unwrap_err(), "service unhealthy (responded with \"NOT_SERVING\")");
        assert_eq!(healthy(&[]).unwrap_err(), "service unhealthy (responded with \"UNKNOWN\")");
        assert!(healthy(&[9]).is_err());
    }
}
