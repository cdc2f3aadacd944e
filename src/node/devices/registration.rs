//! Where device plugins say that they are there: a kubelet's socket, `kubelet.sock` in the directory of their own ones.
//!
//! The socket has one call, `v1beta1.Registration/Register`. It is answered by hand: plugins written in Go name the socket's path as the host
//! that they call, which HTTP libraries refuse, and of a call's headers nothing is needed here.
//!
//! Only programs of this agent's own user are heard, so where it is root, only root's. A directory that is not there, or is somebody else's, is left
//! alone, and so is one where a kubelet or another node of this machine answers. Called by [`super::plugins`].
use std::collections::HashMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use phalanx_api::validate::is_extended_resource;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use super::driver::{fields, text};
use super::plugin::VERSION;

const SOCKET: &str = "kubelet.sock";
/// Plugins that register at the same time. The next one waits.
const CONNECTIONS_MAX: usize = 64;
/// Registering takes no time, and some plugins do not hang up.
const CONNECTION: Duration = Duration::from_secs(60);

/// A plugin that wants to be asked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Registered {
    /// Such as `example.com/gpu`.
    pub resource: String,
    /// Where it takes calls.
    pub socket: PathBuf,
}

/// Hears plugins as long as it is polled. Whether it may is looked at anew each `round`.
pub async fn keep(dir: &Path, user: u32, registered: &mpsc::Sender<Registered>, round: Duration) {
    loop {
        match open(dir, user).await {
            Ok(Some((listener, _lock))) => serve(dir, user, &listener, registered, round).await,
            Ok(None) => {}
            Err(error) => tracing::debug!(dir = %dir.display(), %error, "no device plugin can register here"),
        }
        tokio::time::sleep(round).await;
    }
}

/// The socket, and what keeps other nodes of this machine away. `None`: that is not this node's.
async fn open(dir: &Path, user: u32) -> io::Result<Option<(UnixListener, File)>> {
    if !dir.metadata().is_ok_and(|about| about.is_dir() && about.uid() == user) {
        return Ok(None);
    }
    let lock = File::open(dir)?;
    if lock.try_lock().is_err() || UnixStream::connect(dir.join(SOCKET)).await.is_ok() {
        return Ok(None);
    }
    // Plugins see by that that they have to register anew.
    for file in std::fs::read_dir(dir)?.flatten() {
        if file.file_type()?.is_socket() {
            std::fs::remove_file(file.path())?;
        }
    }
    Ok(Some((UnixListener::bind(dir.join(SOCKET))?, lock)))
}

/// Until the socket is removed.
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
                tracing::warn!(%error, "device plugins cannot register");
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

/// What a plugin says of itself.
///
/// # Errors
/// It is not understood, or is none that pods could ask for; for the plugin's own log.
fn read(framed: &[u8], dir: &Path) -> Result<Registered, String> {
    if framed.first() != Some(&0) {
        return Err("the message is compressed".to_owned());
    }
    let (mut version, mut endpoint, mut resource) = (String::new(), String::new(), String::new());
    for (number, value) in fields(framed.get(5..).unwrap_or_default())? {
        match number {
            1 => version = text(value)?,
            2 => endpoint = text(value)?,
            3 => resource = text(value)?,
            _ => {}
        }
    }
    if version != VERSION {
        return Err(format!("the plugin speaks {version:?}, and {VERSION} is needed"));
    }
    if !is_extended_resource(&resource) {
        return Err(format!("{resource:?} is no name of a resource, such as example.com/gpu"));
    }
    // A path would lead to sockets that are no plugin's.
    if Path::new(&endpoint).file_name().is_none_or(|name| name != &*endpoint) {
        return Err(format!("{endpoint:?} is no socket in {}", dir.display()));
    }
    Ok(Registered { resource, socket: dir.join(endpoint) })
}

// ---- HTTP/2 (RFC 9113), as far as one call needs it --------------------------------------------------------------------------

const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const ACK: u8 = 1;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const PADDED: u8 = 8;
/// Nobody may send more at once who was not told so.
const FRAME_BYTES_MAX: usize = 16_384;
const HEADER_BYTES_MAX: usize = 0x7f + 0x7f;

/// Answers whoever has connected until he hangs up. He sends 64 KiB at most: he is never told that there is room for more.
async fn answer(mut client: UnixStream, dir: &Path, registered: &mpsc::Sender<Registered>) -> io::Result<()> {
    let mut preface = [0; 24];
    client.read_exact(&mut preface).await?;
    if preface != *PREFACE {
        return Err(io::ErrorKind::InvalidData.into());
    }
    client.write_all(&frame(SETTINGS, 0, 0, &[])).await?;
    let mut messages: HashMap<u32, Vec<u8>> = HashMap::new();
    loop {
        let mut head = [0; 9];
        client.read_exact(&mut head).await?;
        let [high, middle, low, kind, flags, stream @ ..] = head;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        if length > FRAME_BYTES_MAX {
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

/// What is in a frame of data.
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

/// An empty message, or why there is none.
fn reply(stream: u32, error: Option<&str>) -> Vec<u8> {
    // `:status: 200`, which has a number of its own (RFC 7541).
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

/// A header that nobody is to remember, as it is, and at most as long as two bytes can say.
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
mod tests {
    use phalanx_api::write_part;

    use super::super::driver::call;
    use super::*;

    const REGISTER: &str = "v1beta1.Registration/Register";

    fn message(version: &str, endpoint: &str, resource: &str) -> Vec<u8> {
        let mut message = Vec::new();
        for (number, text) in [(1, version), (2, endpoint), (3, resource)] {
            write_part(number, text.as_bytes(), &mut message);
        }
        message
    }

    #[tokio::test]
    async fn a_device_plugin_registers_as_with_a_kubelet_and_only_with_what_pods_can_ask_for() {
        let dir = tempfile::tempdir().unwrap();
        let (socket, user) = (dir.path().join(SOCKET), nix::unistd::geteuid().as_raw());
        drop(std::os::unix::net::UnixListener::bind(dir.path().join("old.sock")).unwrap());
        assert!(open(dir.path(), user + 1).await.unwrap().is_none(), "somebody else's directory");
        let (listener, lock) = open(dir.path(), user).await.unwrap().unwrap();
        assert!(!dir.path().join("old.sock").exists());
        assert!(open(dir.path(), user).await.unwrap().is_none(), "another node of this machine has it");
        drop(lock);
        assert!(open(dir.path(), user).await.unwrap().is_none(), "a kubelet answers");

        let (sender, mut registered) = mpsc::channel(1);
        let client = async {
            for (wrong, why) in [
                (message("v1alpha", "gpu.sock", "example.com/gpu"), "v1beta1 is needed"),
                (message("v1beta1", "gpu.sock", "cpu"), "is no name of a resource"),
                (message("v1beta1", "../gpu.sock", "example.com/gpu"), "is no socket in"),
                (message("v1beta1", "", "example.com/gpu"), "is no socket in"),
            ] {
                let said = call(&socket, REGISTER, &wrong).await.unwrap_err();
                assert!(said.contains("grpc-status 3") && said.contains(why), "{said}");
            }
            let answer = call(&socket, REGISTER, &message("v1beta1", "gpu.sock", "example.com/gpu")).await;
            assert_eq!(answer, Ok(Vec::new()));
            let plugin = Registered { resource: "example.com/gpu".into(), socket: dir.path().join("gpu.sock") };
            assert_eq!(registered.recv().await, Some(plugin));
        };
        let round = Duration::from_secs(60);
        tokio::select! {
            () = client => {}
            () = serve(dir.path(), user, &listener, &sender, round) => panic!("the socket is there"),
        }
        // Another user's program is not heard, though it may connect.
        let stranger = async { call(&socket, REGISTER, &[]).await.unwrap_err() };
        tokio::select! {
            _ = stranger => {}
            () = serve(dir.path(), user + 1, &listener, &sender, round) => panic!("the socket is there"),
        }
    }
}
