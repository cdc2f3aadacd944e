//! The listener on loopback that restic uses as its repository. It exists for one process, and forwards each connection
//! to the grant's server, which authenticates the requests.

use std::io;
use std::net::Ipv4Addr;

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use parking_lot::Mutex;
use phalanx_sys::pacing::{PIECE_BYTES, Pacer};
use phalanx_transport::{SendStream, Transport};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};

use super::ResticError;
use super::process::{self, Invocation, Output};
use crate::vault::Access;
use crate::vault::protocol::{self, CONNECTIONS_MAX, Opening, USER};

/// Each connection holds one pack of about 16 MiB in the server's memory.
const CONNECTIONS_OPTION: &str = "--option=rest.connections=4";

/// Runs restic on the repository of `access`. Kills it as soon as the grant ends or its destination fails, because
/// restic would retry for minutes, and then report only a status code.
pub(super) async fn run(
    transport: &Transport,
    access: &Access,
    mut invocation: Invocation,
) -> Result<Output, ResticError> {
    let mut watch = protocol::open(transport, &access.server, &Opening::Watch { grant: access.grant.clone() }).await?;
    watch.reply::<()>().await?;

    let listener = listen_for(&mut invocation, &access.secret).await?;
    let tunnel = Tunnel { transport, access, pacer: Mutex::default() };
    tokio::select! {
        biased;
        Err(error) = watch.reply::<()>() => Err(error.into()),
        output = process::run(transport.node(), invocation) => output,
        error = accept(listener, |connection| tunnel.serve(connection)) => Err(ResticError::Run(error)),
    }
}

/// Runs restic on a repository that this process serves itself, without a transport.
pub(crate) async fn run_locally<F: Future<Output = ()>>(
    mut invocation: Invocation,
    secret: &str,
    serve: impl Fn(TcpStream) -> F,
) -> Result<String, ResticError> {
    let listener = listen_for(&mut invocation, secret).await?;
    tokio::select! {
        output = process::run("this machine", invocation) => output?.success(),
        error = accept(listener, serve) => Err(ResticError::Run(error)),
    }
}

/// Makes a new listener the repository of an invocation.
async fn listen_for(invocation: &mut Invocation, secret: &str) -> Result<TcpListener, ResticError> {
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.map_err(ResticError::Run)?;
    let address = listener.local_addr().map_err(ResticError::Run)?;

    let repository = format!("rest:http://{USER}:{secret}@{address}/");
    invocation.environment.push(("RESTIC_REPOSITORY", repository.into()));
    invocation.arguments.insert(0, CONNECTIONS_OPTION.into());
    Ok(listener)
}

async fn accept<F: Future<Output = ()>>(listener: TcpListener, serve: impl Fn(TcpStream) -> F) -> io::Error {
    let mut connections = FuturesUnordered::new();
    loop {
        tokio::select! {
            accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                Ok((connection, _)) => connections.push(serve(connection)),
                Err(error) => return error,
            },
            Some(()) = connections.next() => {}
        }
    }
}

struct Tunnel<'a> {
    transport: &'a Transport,
    access: &'a Access,
    pacer: Mutex<Pacer>,
}

impl Tunnel<'_> {
    async fn serve(&self, connection: TcpStream) {
        if let Err(error) = self.forward(connection).await {
            tracing::debug!(%error, "a connection of restic failed");
        }
    }

    /// Forwards a connection until the server closes it.
    async fn forward(&self, mut connection: TcpStream) -> io::Result<()> {
        connection.set_nodelay(true)?;
        let opening = Opening::Connection { grant: self.access.grant.clone() };
        let stream = protocol::open(self.transport, &self.access.server, &opening).await.map_err(io::Error::other)?;

        let (requests, mut responses) = connection.split();
        let upload = async {
            // A failure resets the stream, so the server closes it.
            let _ = self.upload(requests, stream.send).await;
            std::future::pending().await
        };
        let mut download = BufReader::with_capacity(PIECE_BYTES, stream.recv);
        tokio::select! {
            copied = tokio::io::copy_buf(&mut download, &mut responses) => copied.map(drop),
            never = upload => never,
        }
    }

    async fn upload(&self, mut requests: impl AsyncRead + Unpin, mut send: SendStream) -> io::Result<()> {
        let mut piece = vec![0; PIECE_BYTES];
        let mut unpaced_bytes = 0;
        loop {
            let read = requests.read(&mut piece).await?;
            if read == 0 {
                return send.finish().await;
            }
            send.write_all(&piece[..read]).await?;

            unpaced_bytes += read;
            if unpaced_bytes >= PIECE_BYTES {
                unpaced_bytes = 0;
                protocol::pace(self.transport, &self.access.server, &self.pacer).await;
            }
        }
    }
}
