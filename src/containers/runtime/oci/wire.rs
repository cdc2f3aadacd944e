//! The protocol between the agent and a pod's shim. Each message is one line of JSON and may carry file descriptors
//! (`SCM_RIGHTS`), so the streams of an exec connect the agent directly to the command and bypass the shim.
//!
//! ```text
//! <sandbox>/sandbox.json  the SandboxSpec, written by the agent before the shim starts
//!           lock          held (flock) by the living shim
//!           shim.sock     the shim's socket
//!           shim.json     the shim's PID and the namespaces that it holds
//!           making        held (flock) by helpers that start a container or an exec, even after the shim has died
//! <container>/spec.json   the ContainerSpec, written by the agent before it asks for the container
//!             making      the same for this container alone
//!             main.json   the PID of the main process, written by the shim once it runs
//!             exit.json   the ExitStatus, written once by the shim, or by the agent when the shim was killed
//! ```
//! Sending never blocks: a peer that does not read is disconnected.
use std::io;
use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::PathBuf;

use jiff::Timestamp;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags,
    recvmsg, sendmsg,
};
use serde::{Deserialize, Serialize};

use crate::ExitStatus;
pub use crate::shim::files::*;

pub const SHIM_FILE: &str = "shim.json";
pub const MAKING_FILE: &str = "making";
pub const MAIN_FILE: &str = "main.json";

/// A longer message closes the connection. The longest messages are commands with their arguments.
pub const MESSAGE_BYTES_MAX: usize = 256 * 1024;
/// stdin, stdout and stderr.
const FILES_MAX: usize = 3;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Starts the container whose spec is in `dir`, unless it exists already. Answered once it runs or has failed to
    /// start.
    Start { dir: PathBuf },
    /// Looks up a container. Answered once it is known whether the container started.
    Find { dir: PathBuf },
    /// Answered when the container has exited.
    Wait { dir: PathBuf },
    /// Sends a signal to the main process.
    Signal { dir: PathBuf, signal: i32 },
    /// Sends SIGKILL to all of the container's processes.
    Kill { dir: PathBuf },
    /// Runs a command in the container. Carries the command's stdin, stdout and stderr, or the socket that receives its
    /// terminal. Closing the connection kills the command. Answered when the command has exited.
    Exec { dir: PathBuf, exec: Exec },
    /// Copies the container's output to the attached descriptors for as long as the connection is open. The answer
    /// carries the container's terminal, or its stdin if that is open.
    Attach { dir: PathBuf },
    /// Releases the mounts of an exited container.
    Forget { dir: PathBuf },
    /// Kills all containers and stops the shim.
    Shutdown,
}

/// A command to run in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exec {
    pub command: Vec<String>,
    /// A terminal is requested, and the request carries the socket to send it to.
    #[serde(default)]
    pub sends_console: bool,
    /// The same by path, between an agent and a shim of which one is from an earlier version.
    pub console: Option<PathBuf>,
    /// Columns and rows.
    pub size: Option<(u16, u16)>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answer {
    Done,
    Running(Main),
    Exited(ExitStatus),
    /// The shim does not know the container.
    Unknown,
    /// The container's configuration is invalid.
    Refused(String),
    /// The container did not start, or the request failed.
    Failed(String),
    /// The container cannot be created.
    Unmade(String),
}

/// The record of a sandbox's running shim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Shim {
    pub pid: i32,
    /// The start time in clock ticks since boot, which guards against PID reuse.
    pub start_ticks: u64,
    pub boot_id: String,
    /// The pod has only one user, root, which maps to the agent's user on the host.
    #[serde(default)]
    pub alone: bool,
    /// Root in the pod is an unprivileged user on the host.
    #[serde(default)]
    pub rootless: bool,
    /// The pod has a cgroup.
    #[serde(default)]
    pub limited: bool,
    /// The host's mount namespace, which the shim has left.
    #[serde(default)]
    pub machine_mounts: Option<PathBuf>,
    /// The pod's own user namespace.
    pub user_namespace: Option<PathBuf>,
    /// The pod's PID namespace, if its containers share one.
    pub pid_namespace: Option<PathBuf>,
    /// The shim applies AppArmor profiles. Shims from earlier versions ignore them.
    #[serde(default)]
    pub apparmor: bool,
    /// The shim supports block volumes. Shims from earlier versions omit them.
    #[serde(default)]
    pub block_volumes: bool,
    /// The shim reads the in-memory part of a spec (see `shim::files`). Shims from earlier versions read only the spec
    /// file.
    #[serde(default)]
    pub private_specs: bool,
    /// The shim restricts devices on cgroup v2. For shims from earlier versions, the agent does that.
    #[serde(default)]
    pub device_rules: bool,
    /// The shim understands [`Exec::sends_console`]. Shims from earlier versions need a socket on disk.
    #[serde(default)]
    pub takes_console: bool,
}

/// The main process of a container.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Main {
    pub pid: i32,
    #[serde(with = "crate::rfc3339")]
    pub started_at: Timestamp,
}

/// The one message that the shim prints to stdout at startup.
#[derive(Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ready {
    Serving(Shim),
    Failed(String),
    /// The sandbox waits for a volume.
    NoVolume {
        volume: String,
        why: String,
    },
}

/// Encodes a message.
pub fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

/// Sends bytes, attaching the descriptors to the first byte. Returns the number of bytes sent.
pub fn send(socket: impl AsFd, bytes: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::Error::other("too many files for one message"));
    }
    Ok(sendmsg(socket, &[IoSlice::new(bytes)], &mut control, SendFlags::NOSIGNAL)?)
}

/// Receives bytes and any attached descriptors. Returns 0 at EOF.
pub fn receive(socket: impl AsFd, bytes: &mut [u8], files: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(FILES_MAX))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(came) = message {
            files.extend(came);
        }
    }
    Ok(received.bytes)
}

/// Reassembles the messages of one connection.
#[derive(Debug, Default)]
pub struct Inbox {
    bytes: Vec<u8>,
    pub files: Vec<OwnedFd>,
}

impl Inbox {
    /// Reads once. Returns false if the connection is closed.
    pub fn fill(&mut self, socket: impl AsFd) -> io::Result<bool> {
        let mut chunk = [0; 4096];
        let count = receive(socket, &mut chunk, &mut self.files)?;
        self.bytes.extend_from_slice(&chunk[..count]);
        Ok(count > 0 && self.bytes.len() <= MESSAGE_BYTES_MAX)
    }

    /// The next whole message.
    pub fn next<T: serde::de::DeserializeOwned>(&mut self) -> Option<io::Result<T>> {
        let end = self.bytes.iter().position(|byte| *byte == b'\n')?;
        let line: Vec<u8> = self.bytes.drain(..=end).collect();
        Some(serde_json::from_slice(&line).map_err(Into::into))
    }
}

#[cfg(test)]
mod tests {
    use std::io::{Read, Write};
    use std::os::unix::net::UnixStream;

    use super::*;

    #[test]
    fn fields_omitted_by_older_shim_mean_unsupported() {
        let earlier = r#"{"pid": 7, "start_ticks": 1, "boot_id": "b", "user_namespace": null, "pid_namespace": null}"#;
        let earlier: Shim = serde_json::from_str(earlier).unwrap();
        assert!(!earlier.apparmor && !earlier.block_volumes && !earlier.private_specs);
    }

    #[test]
    fn message_arrives_complete_with_its_fds() {
        let (ours, theirs) = UnixStream::pair().unwrap();
        let (mut reader, writer) = io::pipe().unwrap();
        let request = Request::Attach { dir: "/a".into() };
        let sent = line(&request).unwrap();
        assert_eq!(send(&ours, &sent[..3], &[writer.as_fd()]).unwrap(), 3);
        drop(writer);
        let mut inbox = Inbox::default();
        assert!(inbox.fill(&theirs).unwrap());
        assert!(inbox.next::<Request>().is_none());
        send(&ours, &sent[3..], &[]).unwrap();
        assert!(inbox.fill(&theirs).unwrap());
        assert_eq!(inbox.next::<Request>().unwrap().unwrap(), request);
        let mut file = std::fs::File::from(inbox.files.pop().unwrap());
        file.write_all(b"through").unwrap();
        drop(file);
        let mut text = String::new();
        reader.read_to_string(&mut text).unwrap();
        assert_eq!(text, "through");
        drop(ours);
        assert!(!inbox.fill(&theirs).unwrap());
    }
}
