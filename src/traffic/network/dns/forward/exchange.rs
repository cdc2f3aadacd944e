//! One query to one upstream server: over UDP, and again over TCP if the response is truncated.
use std::io;
use std::net::SocketAddr;

use hickory_net::NetError;
use hickory_net::runtime::TokioRuntimeProvider;
use hickory_net::udp::UdpClientStream;
use hickory_net::xfer::{DnsRequestSender, FirstAnswer};
use hickory_proto::ProtoError;
use hickory_proto::op::{DnsResponse, Edns, Message, Query, ResponseCode};

use super::Question;
use super::cache::Response;
use crate::dns::wire::{UDP_BYTES_MAX, read_frame, write_frame};

/// The time after which an unanswered query is sent again.
const RESEND_MS: u64 = 1_000;

/// Why a server has not answered a question.
#[derive(Debug, thiserror::Error)]
pub(super) enum ExchangeError {
    #[error(transparent)]
    Udp(#[from] NetError),
    #[error(transparent)]
    Tcp(#[from] io::Error),
    #[error(transparent)]
    Format(#[from] ProtoError),
    #[error("the response belongs to another query")]
    Mismatch,
    #[error("the server responded with {0}")]
    Failure(ResponseCode),
}

/// "No such name" is a response, whereas a refusal is an error. The caller sets the timeout.
pub(super) async fn ask(server: SocketAddr, question: &Question) -> Result<Response, ExchangeError> {
    let query = query(question);

    // hickory sends from a random port, and ignores responses with another source, id or question.
    let client = UdpClientStream::builder(server, TokioRuntimeProvider::default());
    let mut client = client.with_retry_interval_floor(RESEND_MS).build();
    let mut response = client.send_message(query.clone().into()).first_answer().await?;
    if response.metadata.truncation {
        response = ask_over_tcp(server, &query).await?;
    }

    match response.metadata.response_code {
        ResponseCode::NoError | ResponseCode::NXDomain => Ok(Response::new(&response, response.as_buffer())),
        code => Err(ExchangeError::Failure(code)),
    }
}

async fn ask_over_tcp(server: SocketAddr, query: &Message) -> Result<DnsResponse, ExchangeError> {
    let bytes = query.to_vec()?;
    let mut stream = crate::sockets::connect(server).await?;
    write_frame(&mut stream, &bytes).await?;

    let response = DnsResponse::from_buffer(read_frame(&mut stream).await?)?;
    if response.metadata.id != query.metadata.id || response.queries != query.queries {
        return Err(ExchangeError::Mismatch);
    }
    Ok(response)
}

/// A query with a random id.
fn query(question: &Question) -> Message {
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_BYTES_MAX).set_dnssec_ok(question.dnssec_ok);

    let mut query = Message::query();
    query.add_query(Query::query(question.name.clone(), question.kind)).set_edns(edns);
    query.metadata.recursion_desired = true;
    query.metadata.checking_disabled = question.checking_disabled;
    // This asks whether the server has validated the response (RFC 6840, 5.7), which a later client may want to know.
    query.metadata.authentic_data = true;
    query
}
