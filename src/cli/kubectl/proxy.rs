//! `phalanx proxy`: serves the cluster's API over plain HTTP on loopback, with the credentials of the user's
//! kubeconfig.
//!
//! Any client of the proxy acts as that user. It therefore listens only on loopback or on a private Unix socket,
//! rejects requests from other websites, and sandboxes the pages that it relays. The console shares its forwarding
//! code.

pub mod forward;
pub mod http;

use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::{HeaderName, HeaderValue, header};
use axum::response::Response;
use axum::serve::Listener;
use clap::Args;
use nix::sys::stat::{Mode, umask};
use phalanx_cli_base::error::println;
use phalanx_cli_base::interrupts::Interrupts;
use phalanx_cli_base::{CliError, Global};
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};
use tokio_util::either::Either;

use self::forward::Forwarder;
use self::http::{check_origin, error_response};

/// Headers that stop a browser from running scripts in pages that pods serve through the proxy.
const INERT: [(HeaderName, &str); 2] =
    [(header::CONTENT_SECURITY_POLICY, "sandbox"), (header::X_CONTENT_TYPE_OPTIONS, "nosniff")];

/// Arguments of `phalanx proxy`.
#[derive(Args, Clone, Debug)]
#[command(after_help = "Examples:
  phalanx proxy                           Then: curl localhost:8001/api/v1/nodes
  phalanx proxy --port 0                  Pick a free port and print it
  phalanx proxy -u api.sock               Then: curl --unix-socket api.sock http://localhost/api

Every user on this machine can use the port to act with your permissions in the cluster.
A Unix socket can be opened only by you.
To browse web pages served by pods, use `phalanx port-forward`.")]
pub struct ProxyArgs {
    /// Port to listen on; 0 picks a free port
    #[arg(short, long, value_name = "PORT", default_value_t = 8001)]
    pub port: u16,

    /// Loopback address to listen on
    #[arg(long, value_name = "ADDRESS", default_value = "127.0.0.1", value_parser = own)]
    pub address: IpAddr,

    /// Listen on a Unix socket at this path instead of a port
    #[arg(short, long, value_name = "PATH", conflicts_with_all = ["port", "address"])]
    pub unix_socket: Option<PathBuf>,
}

fn own(text: &str) -> Result<IpAddr, String> {
    let own = text.parse().ok().filter(IpAddr::is_loopback);
    own.ok_or_else(|| {
        "expected 127.0.0.1 or ::1: anyone who can reach another address would have your permissions".to_owned()
    })
}

struct ProxyState {
    forwarder: Forwarder,
    /// The accepted values of the `Host` header.
    hosts: [String; 2],
}

/// Runs the command, until it is interrupted.
pub async fn run(args: ProxyArgs, global: &Global) -> Result<(), CliError> {
    let forwarder = Forwarder::open(global).await?;
    let (clients, place, hosts) = match &args.unix_socket {
        Some(path) => {
            let hosts = ["127.0.0.1", "localhost"].map(str::to_owned);
            (Clients::Socket(socket(path)?), path.display().to_string(), hosts)
        }
        None => {
            let listener = TcpListener::bind((args.address, args.port)).await;
            let listener = listener.map_err(|e| CliError::new(format!("cannot listen on port {}: {e}", args.port)))?;
            let address = listener.local_addr()?;
            let hosts = [address.to_string(), format!("localhost:{}", address.port())];
            (Clients::Port(listener), address.to_string(), hosts)
        }
    };
    let mut interrupts = Interrupts::listen()?;
    println(&format!("Starting to serve on {place}"))?;
    let router = Router::new().fallback(answer).with_state(Arc::new(ProxyState { forwarder, hosts }));
    let ended = tokio::select! {
        ended = serve(clients, router) => ended.map_err(CliError::from),
        () = interrupts.next() => Ok(()),
    };
    if let Some(path) = &args.unix_socket {
        // Remove the socket, which is no longer served.
        let _ = std::fs::remove_file(path);
    }
    ended
}

/// A socket that only this user can open.
fn socket(path: &Path) -> Result<UnixListener, CliError> {
    // Set the mode at creation: other users could connect before a later chmod.
    let usual = umask(Mode::S_IRWXG | Mode::S_IRWXO);
    let listener = UnixListener::bind(path);
    umask(usual);
    listener.map_err(|error| {
        let left = if error.kind() == io::ErrorKind::AddrInUse { "; delete it if it is no longer in use" } else { "" };
        CliError::new(format!("cannot listen at {}: {error}{left}", path.display()))
    })
}

/// Serves requests until the future is dropped.
pub async fn serve(clients: Clients, router: Router) -> io::Result<()> {
    axum::serve(clients, router).await
}

/// A listener on a TCP port or a Unix socket.
pub enum Clients {
    Port(TcpListener),
    Socket(UnixListener),
}

impl Listener for Clients {
    type Io = Either<TcpStream, UnixStream>;
    type Addr = ();

    async fn accept(&mut self) -> (Self::Io, Self::Addr) {
        let client = match self {
            Self::Port(listener) => Either::Left(Listener::accept(listener).await.0),
            Self::Socket(listener) => Either::Right(Listener::accept(listener).await.0),
        };
        (client, ())
    }

    fn local_addr(&self) -> io::Result<Self::Addr> {
        Ok(())
    }
}

async fn answer(State(state): State<Arc<ProxyState>>, request: Request) -> Response {
    let mut response = match check_origin(request.headers(), &state.hosts, &[""]) {
        Ok(()) => state.forwarder.carry(request).await,
        Err(status) => error_response(&status),
    };
    for (name, value) in INERT {
        response.headers_mut().insert(name, HeaderValue::from_static(value));
    }
    response
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn the_proxy_listens_only_on_local_addresses() {
        assert!(own("127.0.0.1").is_ok() && own("::1").is_ok());
        for text in ["0.0.0.0", "::", "192.0.2.1", "localhost"] {
            assert!(own(text).is_err(), "{text}");
        }
    }

    #[tokio::test]
    async fn the_unix_socket_is_private_and_never_replaces_an_existing_file() {
        let dir = tempfile::tempdir().expect("a directory");
        let (path, file) = (dir.path().join("api.sock"), dir.path().join("file"));
        let _listener = socket(&path).expect("a socket");
        assert_eq!(path.metadata().expect("there").permissions().mode() & 0o077, 0);
        std::fs::write(&file, "kept").expect("written");
        for taken in [&path, &file] {
            let error = socket(taken).expect_err("taken").to_string();
            assert!(error.ends_with("; delete it if it is no longer in use"), "{error}");
        }
        assert_eq!(std::fs::read_to_string(&file).expect("there"), "kept");
    }
}
