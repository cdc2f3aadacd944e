//! Serves `kubelet.sock`, where device plugins register with `v1beta1.Registration/Register`.
//!
//! The server implements the little HTTP/2 that this call needs instead of using tonic: plugins written in Go send the
//! socket's path as `:authority`, which the `h2` crate rejects. Request headers are ignored.
//!
//! Only clients that run as the agent's user are accepted. The directory is left alone if it is missing, belongs to
//! another user, or is served by a kubelet or by another node of this machine. Called by [`super::plugins`].
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use phalanx_api::validate::is_extended_resource;
use prost::Message;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::plugin::VERSION;
use crate::grpc::generated::device_plugin::RegisterRequest;

const SOCKET: &str = "kubelet.sock";
/// The limit of concurrent connections. Further ones wait.
const CONNECTIONS_MAX: usize = 64;
/// The maximum lifetime of a connection. Registering is quick, but some plugins never disconnect.
const CONNECTION: Duration = Duration::from_secs(60);

/// A successful registration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registered {
    /// Such as `example.com/gpu`.
    pub resource: String,
    /// The socket of the plugin's service.
    pub socket: PathBuf,
}

/// Accepts registrations for as long as it is polled. If the directory is unavailable, checks again every `round`.
pub async fn keep(dir: &Path, user: u32, registered: &mpsc::Sender<Registered>, round: Duration) {
    loop {
        match open(dir, user).await {
            Ok(Some((listener, _lock))) => serve(dir, user, &listener, registered, round).await,
            Ok(None) => {}
            Err(error) => {
                tracing::debug!(dir = %dir.display(), %error, "cannot open the device plugin registration socket")
            }
        }
        tokio::time::sleep(round).await;
    }
}

/// Binds the socket and locks the directory against other nodes of this machine. Returns `None` if the directory is not
/// available to this node.
async fn open(dir: &Path, user: u32) -> io::Result<Option<(UnixListener, File)>> {
    if !dir.metadata().is_ok_and(|about| about.is_dir() && about.uid() == user) {
        return Ok(None);
    }
    let lock = File::open(dir)?;
    if lock.try_lock().is_err() || UnixStream::connect(dir.join(SOCKET)).await.is_ok() {
        return Ok(None);
    }
    // Plugins register again when their socket is removed.
    for file in std::fs::read_dir(dir)?.flatten() {
        if file.file_type()?.is_socket() {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(Some((UnixListener::bind(dir.join(SOCKET))?, lock)))
}

/// Serves until the socket is removed.
async fn serve(dir: &Path, user: u32, listener: &UnixListener, registered: &mpsc::Sender<Registered>, round: Duration) {
    let mut clients = JoinSet::new();
    while dir.join(SOCKET).exists() {
        while clients.len() >= CONNECTIONS_MAX {
            clients.join_next().await;
        }
        let Ok(accepted) = tokio::time::timeout(round, listener.accept()).await else { continue };
        let client = match accepted {
            Ok((client, _)) => client,
            Err(error) => {
                tracing::warn!(%error, "cannot accept a device plugin connection");
                return;
            }
        };
        while clients.try_join_next().is_some() {}
        if client.peer_cred().is_ok_and(|peer| peer.uid() == user) {
            let (dir, registered) = (dir.to_owned(), registered.clone());
            clients.spawn(async move {
                let _ = tokio::time::timeout(CONNECTION, answer(client, &dir, &registered)).await;
            });
        }
    }
}

/// Decodes and validates a registration request.
///
/// # Errors
/// A message for the plugin's log if the request is malformed or invalid.
fn read(framed: &[u8], dir: &Path) -> Result<Registered, String> {
    if framed.first() != Some(&0) {
        return Err("the message is compressed".to_owned());
    }
    let request = RegisterRequest::decode(framed.get(5..).unwrap_or_default()).map_err(|error| error.to_string())?;
    let RegisterRequest { version, endpoint, resource_name: resource } = request;
    if version != VERSION {
        return Err(format!("the plugin uses API version {version:?}, but {VERSION} is required"));
    }
    if !is_extended_resource(&resource) {
        return Err(format!("{resource:?} is not an extended resource name, such as example.com/gpu"));
    }
    // A path could point to a socket that does not belong to a plugin.
    if Path::new(&endpoint).file_name().is_none_or(|name| name != &*endpoint) {
        return Err(format!("{endpoint:?} is not the name of a socket in {}", dir.display()));
    }
    Ok(Registered { resource, socket: dir.join(endpoint) })
}

// ---- the subset of HTTP/2 (RFC 9113) that one call needs ----

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
/// The default `SETTINGS_MAX_FRAME_SIZE`.
const FRAME_BYTES_MAX: usize = 16_384;
const HEADER_BYTES_MAX: usize = 0x7f + 0x7f;
/// The most that a client may send, even if it ignores flow control. Then it is disconnected.
const CONNECTION_BYTES_MAX: usize = 1 << 20;

/// Serves a client until it disconnects. No `WINDOW_UPDATE` is sent, so a client may send at most 64 KiB.
pub(crate) async fn answer(
    mut client: impl AsyncRead + AsyncWrite + Unpin,
    dir: &Path,
    registered: &mpsc::Sender<Registered>,
) -> io::Result<()> {
    let mut preface = [0; 24];
    client.read_exact(&mut preface).await?;
    if preface != *PREFACE {
        return Err(io::ErrorKind::InvalidData.into());
    }
    client.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    let mut messages: HashMap<u32, Vec<u8>> = HashMap::new();
    let mut received = 0;
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream @ ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        received += head.len() + length;
        if length > FRAME_BYTES_MAX || received > CONNECTION_BYTES_MAX {
            return Err(io::ErrorKind::InvalidData.into());
        }
        let mut body = vec![0; length];
        client.read_exact(&mut body).await?;
        let stream = u32::from_be_bytes(stream);
        match kind {
            SETTINGS if flags & ACK == 0 => client.write_all(&frame(SETTINGS, ACK, 0, &[])).await?,
            PING if flags & ACK == 0 => client.write_all(&frame(PING, ACK, 0, &body)).await?,
            DATA => messages.entry(stream).or_default().extend_from_slice(content(flags, &body)),
            _ => {}
        }
        if matches!(kind, DATA | HEADERS) && flags & END_STREAM != 0 {
            let read = read(&messages.remove(&stream).unwrap_or_default(), dir);
            client.write_all(&reply(stream, read.as_ref().err().map(|why| &**why))).await?;
            match read {
                Ok(plugin) => drop(registered.send(plugin).await),
                Err(why) => tracing::warn!(%why, "a device plugin could not register"),
            }
        }
    }
}

/// Returns the payload of a DATA frame without its padding.
fn content(flags: u8, body: &[u8]) -> &[u8] {
    match body.split_first() {
        Some((padding, rest)) if flags & PADDED != 0 => &rest[..rest.len().saturating_sub(usize::from(*padding))],
        _ => body,
    }
}

fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let length = u32::try_from(body.len()).unwrap_or(u32::MAX).to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend_from_slice(body);
    frame
}

/// Encodes the response: an empty message, or the error.
fn reply(stream: u32, error: Option<&str>) -> Vec<u8> {
    // `:status: 200` from the HPACK static table (RFC 7541).
    let mut headers = vec![0x88];
    header("content-type", "application/grpc", &mut headers);
    match error {
        Some(why) => {
            header("grpc-status", "3", &mut headers);
            header("grpc-message", &why.replace(|c: char| c == '%' || !(' '..='~').contains(&c), "?"), &mut headers);
            frame(HEADERS, END_HEADERS | END_STREAM, stream, &headers)
        }
        None => {
            let mut trailers = Vec::new();
            header("grpc-status", "0", &mut trailers);
            let message = frame(DATA, 0, stream, &[0; 5]);
            let end = frame(HEADERS, END_HEADERS | END_STREAM, stream, &trailers);
            [frame(HEADERS, END_HEADERS, stream, &headers), message, end].concat()
        }
    }
}

/// Encodes a literal header without indexing, truncated so that its length fits in two bytes.
fn header(name: &str, value: &str, headers: &mut Vec<u8>) {
    headers.push(0);
    for text in [name, value] {
        let text = &text.as_bytes()[..text.len().min(HEADER_BYTES_MAX)];
        match text.len() {
            length @ 0..0x7f => headers.push(length as u8),
            length => headers.extend([0x7f, (length - 0x7f) as u8]),
        }
        headers.extend_from_slice(text);
    }
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::grpc::generated::device_plugin::registration_client::RegistrationClient;
    use crate::grpc::tests::message;

    pub async fn register(socket: &Path, version: &str, endpoint: &str, resource: &str) -> Result<(), String> {
        let request =
            RegisterRequest { version: version.into(), endpoint: endpoint.into(), resource_name: resource.into() };
        let rpc = |channel| async move { RegistrationClient::new(channel).register(request).await };
        crate::grpc::call(socket, rpc).await.map(drop)
    }

    /// Plugins written in Go send this, and it is the reason why the server is not tonic's.
    #[tokio::test]
    async fn a_plugin_may_send_the_socket_path_as_the_authority() {
        let dir = Path::new("/plugins");
        let mut headers = Vec::new();
        header(":authority", "/plugins/kubelet.sock", &mut headers);
        let request = message(&[(1, b"v1beta1"), (2, b"gpu.sock"), (3, b"example.com/gpu")]);
        let framed = [&[0, 0, 0, 0, u8::try_from(request.len()).unwrap()], &request[..]].concat();
        let call = [PREFACE.to_vec(), frame(HEADERS, END_HEADERS, 1, &headers), frame(DATA, END_STREAM, 1, &framed)];
        let (mut client, server) = UnixStream::pair().unwrap();
        client.write_all(&call.concat()).await.unwrap();
        client.shutdown().await.unwrap();
        let (sender, mut registered) = mpsc::channel(1);
        assert_eq!(answer(server, dir, &sender).await.unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        let plugin = Registered { resource: "example.com/gpu".into(), socket: dir.join("gpu.sock") };
        assert_eq!(registered.try_recv().ok(), Some(plugin));
    }

    #[tokio::test]
    async fn plugin_registers_as_with_kubelet_and_needs_a_valid_resource_name() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, user) = (dir.path().join(SOCKET), nix::unistd::geteuid().as_raw());
        drop(std::os::unix::net::UnixListener::bind(dir.path().join("old.sock")).unwrap());
        assert!(open(dir.path(), user + 1).await.unwrap().is_none(), "another user's directory");
        let (listener, lock) = open(dir.path(), user).await.unwrap().unwrap();
        assert!(!dir.path().join("old.sock").exists());
        assert!(open(dir.path(), user).await.unwrap().is_none(), "another node of this machine has it");
        drop(lock);
        assert!(open(dir.path(), user).await.unwrap().is_none(), "a kubelet answers");

        let (sender, mut registered) = mpsc::channel(1);
        let client = async {
            for (version, endpoint, resource, why) in [
                ("v1alpha", "gpu.sock", "example.com/gpu", "v1beta1 is required"),
                ("v1beta1", "gpu.sock", "cpu", "is not an extended resource name"),
                ("v1beta1", "../gpu.sock", "example.com/gpu", "is not the name of a socket in"),
                ("v1beta1", "", "example.com/gpu", "is not the name of a socket in"),
            ] {
                let error = register(&socket, version, endpoint, resource).await.unwrap_err();
                assert!(error.contains("grpc-status 3") && error.contains(why), "{error}");
            }
            assert_eq!(register(&socket, "v1beta1", "gpu.sock", "example.com/gpu").await, Ok(()));
            let plugin = Registered { resource: "example.com/gpu".into(), socket: dir.path().join("gpu.sock") };
            assert_eq!(registered.recv().await, Some(plugin));
        };
        let round = Duration::from_secs(60);
        tokio::select! {
            () = client => {}
            () = serve(dir.path(), user, &listener, &sender, round) => panic!("the socket is there"),
        }
        // A client of another user can connect, but is not served.
        let other_user = async { register(&socket, "v1beta1", "gpu.sock", "example.com/gpu").await.unwrap_err() };
        tokio::select! {
            _ = other_user => {}
            () = serve(dir.path(), user + 1, &listener, &sender, round) => panic!("the socket is there"),
        }
    }

    #[tokio::test]
    async fn a_client_that_ignores_flow_control_is_disconnected() {
        let sent = [PREFACE.to_vec(), frame(DATA, 0, 1, &[0; FRAME_BYTES_MAX]).repeat(100)].concat();
        let (client, (sender, _registered)) = (tokio::io::join(&sent[..], tokio::io::sink()), mpsc::channel(1));
        assert_eq!(answer(client, Path::new("/"), &sender).await.unwrap_err().kind(), io::ErrorKind::InvalidData);
    }
}
