//! A child process that answers each line of its stdin with a line of numbers, and exits when its stdin closes.

use std::net::{Ipv4Addr, SocketAddr, TcpListener, UdpSocket};
use std::process::Stdio;
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout, Command};
use tokio::time::timeout;

use crate::Result;

/// Only a hung process reaches this.
const REPLY_TIMEOUT: Duration = Duration::from_secs(300);
/// How long a process may take to exit after its stdin closes, before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);
const EXIT_POLL: Duration = Duration::from_millis(2);

pub struct Process {
    child: Child,
    output: Lines<BufReader<ChildStdout>>,
}

impl Process {
    pub fn spawn(command: &mut Command) -> Result<Self> {
        let spawned = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn();
        let mut child =
            spawned.map_err(|error| format!("cannot start {:?}: {error}", command.as_std().get_program()))?;
        let output = BufReader::new(child.stdout.take().ok_or("stdout is not piped")?).lines();
        Ok(Self { child, output })
    }

    /// Like [`Process::ask`], for a reply of a known length.
    pub async fn numbers<const N: usize>(&mut self, command: &str) -> Result<[f64; N]> {
        let reply = self.ask(command).await?;
        <[f64; N]>::try_from(reply).map_err(|reply| format!("`{command}`: unexpected reply {reply:?}").into())
    }

    /// Sends a command and returns its reply.
    pub async fn ask(&mut self, command: &str) -> Result<Vec<f64>> {
        let input = self.child.stdin.as_mut().ok_or("the process was stopped")?;
        input.write_all(format!("{command}\n").as_bytes()).await.map_err(|error| format!("`{command}`: {error}"))?;
        self.reply().await.map_err(|error| format!("`{command}`: {error}").into())
    }

    /// Reads the next line. Anything but numbers is an error message.
    pub async fn reply(&mut self) -> Result<Vec<f64>> {
        let line = timeout(REPLY_TIMEOUT, self.output.next_line()).await;
        let line = line.map_err(|_| format!("no reply within {REPLY_TIMEOUT:?}"))??.ok_or("the process has exited")?;
        line.split_whitespace().map(|word| word.parse::<f64>().map_err(|_| line.clone().into())).collect()
    }

    pub fn id(&self) -> Result<u32> {
        Ok(self.child.id().ok_or("the process was stopped")?)
    }

    /// Blocks until the process is gone, so that its ports are free and its directory can be removed.
    pub fn stop(&mut self) {
        drop(self.child.stdin.take());
        let begun = Instant::now();
        while matches!(self.child.try_wait(), Ok(None)) {
            if begun.elapsed() > EXIT_TIMEOUT {
                let _ = self.child.start_kill();
            }
            std::thread::sleep(EXIT_POLL);
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Returns distinct loopback addresses that are free for both TCP and UDP.
pub fn free_addresses(count: usize) -> Result<Vec<SocketAddr>> {
    let (mut held, mut free) = (Vec::new(), Vec::new());
    while free.len() < count {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let address = listener.local_addr()?;
        if UdpSocket::bind(address).is_ok() {
            free.push(address);
        }
        held.push(listener);
    }
    Ok(free)
}
