//! The DNS server. It serves UDP and TCP on one address, answers from the zone, and forwards all other queries.
//!
//! Must never forward a query for the cluster domain: a name that is not in the zone does not exist. Started by the
//! agent's `services` actor, and stopped when it is dropped.
mod tcp;

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use async_trait::async_trait;
use hickory_proto::op::{Edns, MessageType, Metadata, OpCode, ResponseCode};
use hickory_proto::rr::{DNSClass, Name, RData, Record, RecordType};
use hickory_proto::serialize::binary::BinEncoder;
use hickory_server::Server;
use hickory_server::net::runtime::Time;
use hickory_server::net::xfer::Protocol;
use hickory_server::server::{Request, RequestHandler, ResponseHandler, ResponseInfo};
use hickory_server::zone_handler::MessageResponseBuilder;
use parking_lot::RwLock;
use socket2::{Domain, Socket, Type};
use tokio::net::{TcpListener, UdpSocket};
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

use super::forward::{Forwarder, Upstreams};
use super::zone::{Answer, Zone};
use crate::ListenerLink;

/// The largest UDP response that avoids fragmentation. Clients retry longer ones over TCP.
const UDP_ANSWER_BYTES_MAX: u16 = 1_232;
/// The maximum length of a CNAME chain.
const ALIASES_MAX: usize = 8;
/// The number of attempts to find a port that is free for both UDP and TCP.
const PORT_TRIES: usize = 16;

/// The DNS server could not be started.
#[derive(Debug, thiserror::Error)]
#[error("the resolver cannot listen on {addr}: {source}")]
pub struct DnsError {
    addr: SocketAddr,
    source: io::Error,
}

/// A running DNS server.
pub struct DnsServer {
    addr: SocketAddr,
    listeners: [JoinHandle<()>; 2],
    forwarder: Arc<Forwarder>,
}

/// The non-blocking sockets of a server, on one address.
pub struct DnsSockets {
    pub udp: std::net::UdpSocket,
    pub tcp: std::net::TcpListener,
}

impl DnsSockets {
    /// Binds `addr`; port 0 picks a free port.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub fn bind(addr: SocketAddr) -> Result<Self, DnsError> {
        bind(addr).map_err(|source| DnsError { addr, source })
    }
}

impl Drop for DnsServer {
    fn drop(&mut self) {
        self.listeners.iter().for_each(JoinHandle::abort);
    }
}

impl DnsServer {
    /// Listens on `addr`; port 0 picks a free port. `never` lists addresses that lead back to this server (those of the
    /// DNS Service), which are never used as upstreams.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start(
        addr: SocketAddr,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        never: Vec<IpAddr>,
    ) -> Result<Self, DnsError> {
        Self::start_linked(addr, zone, upstreams, never, ListenerLink::default()).await
    }

    /// Like [`DnsServer::start`], and reports the panics of its listeners to `link`.
    ///
    /// # Errors
    /// The address cannot be bound.
    pub async fn start_linked(
        addr: SocketAddr,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        never: Vec<IpAddr>,
        link: ListenerLink,
    ) -> Result<Self, DnsError> {
        let sockets = DnsSockets::bind(addr)?;
        Self::serve(sockets, zone, upstreams, never, &link).map_err(|source| DnsError { addr, source })
    }

    /// Like [`DnsServer::start_linked`], on sockets that another process may share. Runs on the current runtime.
    ///
    /// # Errors
    /// The sockets are unusable.
    pub fn serve(
        sockets: DnsSockets,
        zone: Arc<RwLock<Zone>>,
        upstreams: Upstreams,
        mut never: Vec<IpAddr>,
        link: &ListenerLink,
    ) -> io::Result<Self> {
        let tcp = TcpListener::from_std(sockets.tcp)?;
        let addr = tcp.local_addr()?;
        if addr.port() == 53 {
            never.push(addr.ip());
        }

        let forwarder = Arc::new(Forwarder::new(upstreams, never));
        let handler = Handler { zone, forwarder: forwarder.clone() };
        Ok(Self { addr, listeners: Self::listen(sockets.udp, tcp, handler, link), forwarder })
    }

    /// Replaces the upstream servers that the server was started with.
    pub fn set_upstreams(&self, upstreams: Upstreams) {
        self.forwarder.set_upstreams(upstreams);
    }

    /// Stops receiving queries, and leaves the sockets to another process.
    pub async fn finish(mut self) {
        for listener in &mut self.listeners {
            listener.abort();
            let _ = listener.await;
        }
    }

    /// Not async, so that the server is compiled here and not in each calling crate.
    fn listen(
        udp: std::net::UdpSocket,
        tcp: TcpListener,
        handler: Handler,
        link: &ListenerLink,
    ) -> [JoinHandle<()>; 2] {
        let socket = Arc::new(udp);
        let udp_handler = handler.clone();
        let receive = move || serve_udp(socket.clone(), udp_handler.clone());

        let listener = Arc::new(tcp);
        let accept = move || tcp::accept(listener.clone(), handler.clone(), tcp::CONNECTIONS_MAX);

        let runtime = Handle::current();
        [link.start(&runtime, "UDP DNS", receive), link.start(&runtime, "TCP DNS", accept)]
    }

    /// The UDP and TCP address of the server.
    pub fn addr(&self) -> SocketAddr {
        self.addr
    }
}

/// Runs hickory's receive loop on a duplicate of the socket, so that the port stays bound if the loop fails.
///
/// # Panics
/// If the loop cannot start, fails or panics, so that the supervisor restarts it.
async fn serve_udp(socket: Arc<std::net::UdpSocket>, handler: Handler) {
    let mut server = Server::new(handler);
    match socket.try_clone().and_then(UdpSocket::from_std) {
        Ok(socket) => server.register_socket(socket),
        Err(error) => panic!("cannot duplicate the socket: {error}"),
    }
    if let Err(error) = server.block_until_done().await {
        panic!("cannot receive queries: {error}");
    }
}

/// The TCP listen backlog.
const BACKLOG: i32 = 128;

/// Binds even if the host does not have the address yet: the gateway address appears only with the first pod.
fn socket(addr: SocketAddr, kind: Type) -> io::Result<Socket> {
    let socket = Socket::new(Domain::for_address(addr), kind, None)?;
    if addr.is_ipv4() {
        socket.set_freebind_v4(true)?;
    }
    if kind == Type::STREAM {
        socket.set_reuse_address(true)?;
    }
    socket.set_nonblocking(true)?;
    socket.bind(&addr.into())?;
    Ok(socket)
}

fn bind(addr: SocketAddr) -> io::Result<DnsSockets> {
    let mut tries = 0;
    loop {
        let tcp = socket(addr, Type::STREAM)?;
        tcp.listen(BACKLOG)?;
        let tcp = std::net::TcpListener::from(tcp);
        match socket(tcp.local_addr()?, Type::DGRAM) {
            Ok(udp) => return Ok(DnsSockets { udp: udp.into(), tcp }),
            Err(error) if addr.port() == 0 && tries < PORT_TRIES && error.kind() == io::ErrorKind::AddrInUse => {
                tries += 1
            }
            Err(error) => return Err(error),
        }
    }
}

#[derive(Clone)]
struct Handler {
    zone: Arc<RwLock<Zone>>,
    forwarder: Arc<Forwarder>,
}

struct Reply {
    code: ResponseCode,
    /// Whether the queried name is in the zone.
    ours: bool,
    answers: Vec<Record>,
    authority: Vec<Record>,
}

impl Handler {
    async fn resolve(&self, name: &Name, kind: RecordType) -> Reply {
        let mut reply = Reply { code: ResponseCode::NoError, ours: false, answers: Vec::new(), authority: Vec::new() };
        let mut name = name.clone();
        for step in 0..ALIASES_MAX {
            let (answer, authority, settings) = {
                let zone = self.zone.read();
                (zone.answer(&name, kind), zone.authority(), zone.settings.clone())
            };
            reply.ours |= step == 0 && answer != Answer::Foreign;
            match answer {
                Answer::Records(records) => {
                    let alias = records.iter().find_map(|record| match &record.data {
                        RData::CNAME(target) => Some(target.0.clone()),
                        _ => None,
                    });
                    reply.answers.extend(records);
                    match alias.filter(|_| !matches!(kind, RecordType::CNAME | RecordType::ANY)) {
                        Some(target) => name = target,
                        None => return reply,
                    }
                }
                Answer::NoData => {
                    // A host entry is outside the zone that the SOA record describes.
                    reply.authority.extend(authority.name.zone_of(&name).then_some(authority));
                    return reply;
                }
                Answer::NoName => {
                    (reply.code, reply.authority) = (ResponseCode::NXDomain, vec![authority]);
                    return reply;
                }
                Answer::Foreign => {
                    let forwarded = self.forwarder.ask(&name, kind, &settings).await;
                    reply.answers.extend(forwarded.answers);
                    (reply.code, reply.authority) = (forwarded.code, forwarded.authority);
                    return reply;
                }
            }
        }
        // A CNAME loop.
        Reply { code: ResponseCode::ServFail, ours: true, answers: Vec::new(), authority: Vec::new() }
    }
}

/// Rotates the addresses, so that clients that take the first one are spread out.
fn rotate(answers: &mut [Record]) {
    let many = answers.len() > 1 && answers.iter().all(|record| record.record_type() == answers[0].record_type());
    if many && answers[0].record_type() != RecordType::CNAME {
        answers.rotate_left(rand::random_range(0..answers.len()));
    }
}

#[async_trait]
impl RequestHandler for Handler {
    async fn handle_request<R: ResponseHandler, T: Time>(&self, request: &Request, mut to: R) -> ResponseInfo {
        let mut metadata = Metadata::response_from_request(&request.metadata);
        metadata.recursion_available = true;
        let question = request.request_info().ok().map(|info| info.query.original().clone());
        let mut reply = match question {
            _ if request.metadata.message_type != MessageType::Query => return refused(metadata),
            _ if request.metadata.op_code != OpCode::Query => error_reply(ResponseCode::NotImp),
            None => error_reply(ResponseCode::FormErr),
            Some(question) if question.query_class() != DNSClass::IN => error_reply(ResponseCode::Refused),
            Some(question) => self.resolve(question.name(), question.query_type()).await,
        };
        rotate(&mut reply.answers);
        metadata.response_code = reply.code;
        metadata.authoritative = reply.ours;
        let mut builder = MessageResponseBuilder::from_message_request(request);
        let edns = request.edns.as_ref().map(|asked| {
            let mut edns = Edns::new();
            edns.set_max_payload(asked.max_payload().min(UDP_ANSWER_BYTES_MAX));
            edns
        });
        if let Some(edns) = &edns {
            builder.edns(edns);
        }
        // Some clients of SRV records take their targets' addresses only from the additional section. It is optional,
        // so it must not cause a retry over TCP.
        let has_targets = reply.answers.iter().any(|record| record.record_type() == RecordType::SRV);
        let mut targets = if has_targets { self.zone.read().targets(&reply.answers) } else { Vec::new() };
        if !targets.is_empty() && !fits(request, edns.as_ref(), &reply.answers, &targets) {
            targets.clear();
        }
        let response = builder.build(metadata, &reply.answers, &[], &reply.authority, &targets);
        match to.send_response(response).await {
            Ok(info) => info,
            Err(error) => {
                tracing::debug!(%error, to = %request.src(), "cannot send a DNS response");
                refused(metadata)
            }
        }
    }
}

/// Whether the response with these records would be sent without truncation.
fn fits(request: &Request, edns: Option<&Edns>, answers: &[Record], additionals: &[Record]) -> bool {
    let mut builder = MessageResponseBuilder::from_message_request(request);
    if let Some(edns) = edns {
        builder.edns(edns);
    }
    let mut bytes = Vec::new();
    let mut encoder = BinEncoder::new(&mut bytes);
    let is_udp = request.protocol() == Protocol::Udp;
    encoder.set_max_size(if is_udp { request.max_payload().min(UDP_ANSWER_BYTES_MAX) } else { u16::MAX });
    let response = builder.build(Metadata::response_from_request(&request.metadata), answers, &[], &[], additionals);
    response.destructive_emit(&mut encoder).is_ok_and(|info| !info.truncation)
}

fn error_reply(code: ResponseCode) -> Reply {
    Reply { code, ours: false, answers: Vec::new(), authority: Vec::new() }
}

/// A result for the server's own bookkeeping. Nothing is sent.
fn refused(mut metadata: Metadata) -> ResponseInfo {
    metadata.response_code = ResponseCode::ServFail;
    hickory_proto::op::Header { metadata, counts: hickory_proto::op::HeaderCounts::default() }.into()
}

#[cfg(test)]
mod tests;
