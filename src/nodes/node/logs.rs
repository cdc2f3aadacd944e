//! Reads a container's log for `kubectl logs`, with `-f`, `--previous`, `--tail`, `--since`, `--timestamps` and
//! `--limit-bytes`.
//!
//! Reads only the CRI-format log, its rotated predecessors, and the pod's last status, so it works while the agent's
//! actors restart and never touches a container. Like the kubelet, it selects the run from the container's `state`, or
//! from `lastState` for `--previous`. Following stops when that run ends.
#[cfg_attr(not(target_os = "linux"), path = "logs/inotify/other.rs")]
mod inotify;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures::Stream;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerStatus, PodStatus};
use tokio::fs::File;
use tokio::io::{AsyncReadExt, AsyncSeekExt, SeekFrom};
use tokio::sync::{mpsc, watch};

pub(crate) use self::inotify::Watcher;
use super::container_id;
use super::disk::{Assignments, Layout, Statuses, containers};
use phalanx_runtime::container_log::{self, rotated};

/// The pause at the end of a followed log. It batches the lines of a busy log, and is the polling interval without a
/// watch.
const FOLLOW_MS: u64 = 50;
const CHUNK_BYTES: usize = 64 * 1024;
/// The number of chunks buffered for a slow client before reading pauses.
const CHUNKS_WAITING: usize = 4;
/// A record longer than this is broken and skipped.
const RECORD_BYTES_MAX: usize = 64 * 1024;

/// The options of `PodLogOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogRequest {
    /// Optional if the pod has only one container.
    pub container: Option<String>,
    pub follow: bool,
    pub previous: bool,
    pub tail_lines: Option<u64>,
    /// Only records of this time and later.
    pub since: Option<Timestamp>,
    pub timestamps: bool,
    pub limit_bytes: Option<u64>,
}

/// Why a log cannot be read. The messages are Kubernetes'.
#[derive(Debug, thiserror::Error)]
pub enum LogError {
    #[error("pod {namespace}/{pod} is not on this node")]
    NoPod { namespace: String, pod: String },
    #[error("a container name must be specified for pod {pod}, choose one of: [{}]", .choices.join(" "))]
    Ambiguous { pod: String, choices: Vec<String> },
    #[error("container {container} is not valid for pod {pod}")]
    NoContainer { container: String, pod: String },
    #[error("container {container:?} in pod {pod:?} is waiting to start: {reason}")]
    Waiting { container: String, pod: String, reason: String },
    #[error("previous terminated container {container:?} in pod {pod:?} not found")]
    NoPrevious { container: String, pod: String },
}

/// Opens the log of a pod's container.
pub(crate) fn open_logs(
    assignments: &Assignments,
    watcher: &Arc<Watcher>,
    namespace: &str,
    pod: &str,
    request: LogRequest,
) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, LogError> {
    let known = assignments.all().into_iter().find(|known| known.namespace() == namespace && known.name() == pod);
    let known = known.ok_or_else(|| LogError::NoPod { namespace: namespace.to_owned(), pod: pod.to_owned() })?;
    let names: Vec<String> = containers(&known.pod).map(|container| container.name.clone()).collect();
    let ephemeral = known.pod.spec.iter().flat_map(|spec| spec.ephemeral_containers.iter().flatten());
    let is_ephemeral = |name: &String| ephemeral.clone().any(|container| container.name == *name);
    let container = match &request.container {
        Some(name) if names.contains(name) || is_ephemeral(name) => name.clone(),
        Some(name) => return Err(LogError::NoContainer { container: name.clone(), pod: pod.to_owned() }),
        None if names.len() == 1 => names[0].clone(),
        None => return Err(LogError::Ambiguous { pod: pod.to_owned(), choices: names }),
    };
    open(assignments.layout(), watcher, namespace, pod, known.uid(), container, request)
}

fn open(
    layout: &Layout,
    watcher: &Arc<Watcher>,
    namespace: &str,
    pod: &str,
    uid: &str,
    container: String,
    request: LogRequest,
) -> Result<impl Stream<Item = io::Result<Bytes>> + Send + use<>, LogError> {
    let status = layout.read_status(uid).unwrap_or_default();
    let attempt = choose(&status, pod, &container, request.previous)?;
    let dir = layout.pod_logs(namespace, pod, uid).join(&container);
    let path = dir.join(format!("{attempt}.log"));

    let run = Run { uid: uid.to_owned(), container, attempt };
    let mut changes = Changes { run, statuses: layout.watch_statuses(), watcher: watcher.clone(), dir, watch: None };
    let (to, from) = mpsc::channel(CHUNKS_WAITING);
    phalanx_sys::spawn(async move {
        let mut out = Output::new(to, request);
        if let Err(Stop::Failed(error)) = read(&path, &mut changes, &mut out).await {
            let _ = out.to.send(Err(error)).await;
        }
    });
    Ok(tokio_stream::wrappers::ReceiverStream::new(from))
}

fn find<'a>(status: &'a PodStatus, container: &str) -> Option<&'a ContainerStatus> {
    let lists = [&status.container_statuses, &status.init_container_statuses, &status.ephemeral_container_statuses];
    lists.into_iter().flatten().flatten().find(|of| of.name == container)
}

/// The kubelet's `validateContainerLogStatus`.
fn choose(status: &PodStatus, pod: &str, container: &str, previous: bool) -> Result<u32, LogError> {
    let of = find(status, container);
    let attempt = |id: Option<&String>| id.map(String::as_str).and_then(container_id::attempt);
    let last = of.and_then(|of| of.last_state.as_ref()?.terminated.as_ref());
    let last = last.and_then(|last| attempt(last.container_id.as_ref()));
    if previous {
        return last.ok_or_else(|| LogError::NoPrevious { container: container.to_owned(), pod: pod.to_owned() });
    }
    let state = of.and_then(|of| of.state.as_ref());
    let running =
        state.and_then(|state| state.running.as_ref()).and(of).and_then(|of| attempt(of.container_id.as_ref()));
    let ended =
        state.and_then(|state| state.terminated.as_ref()).and_then(|ended| attempt(ended.container_id.as_ref()));
    running.or(ended).or(last).ok_or_else(|| {
        let reason = state.and_then(|state| state.waiting.as_ref()?.reason.as_deref());
        let reason = match reason.unwrap_or("ContainerCreating") {
            "ErrImagePull" => "image can't be pulled",
            "ImagePullBackOff" => "trying and failing to pull image",
            reason => reason,
        };
        LogError::Waiting { container: container.to_owned(), pod: pod.to_owned(), reason: reason.to_owned() }
    })
}

/// The run whose log is read.
struct Run {
    uid: String,
    container: String,
    attempt: u32,
}

impl Run {
    fn is_over(&self, statuses: &Statuses) -> bool {
        let Some(status) = statuses.get(&self.uid) else { return true };
        let running =
            find(status, &self.container).filter(|of| of.state.as_ref().is_some_and(|of| of.running.is_some()));
        running.is_none_or(|of| u32::try_from(of.restart_count) != Ok(self.attempt))
    }
}

/// What a follower waits for at the end of the log: more lines, or the end of the run.
struct Changes {
    run: Run,
    statuses: watch::Receiver<Statuses>,
    watcher: Arc<Watcher>,
    /// The directory of the log's files.
    dir: PathBuf,
    /// Set if the directory has been watched since before the last read.
    watch: Option<inotify::Watch>,
}

impl Changes {
    /// Also true once the agent is gone, because nothing would report the run's end.
    fn is_over(&self) -> bool {
        self.statuses.has_changed().is_err() || self.run.is_over(&self.statuses.borrow())
    }

    /// Resolves when the log must be read again.
    async fn next(&mut self, out: &Output) -> Result<(), Stop> {
        let written = async {
            if let Some(watch) = self.watch.take() {
                return watch.changed().await;
            }
            tokio::time::sleep(Duration::from_millis(FOLLOW_MS)).await;
            // The watch misses earlier writes, so one more read comes before waiting for it.
            self.watch = self.watcher.watch(&self.dir).ok();
        };

        tokio::select! {
            () = out.to.closed() => Err(Stop::Done),
            _ = self.statuses.wait_for(|statuses| self.run.is_over(statuses)) => Ok(()),
            () = written => Ok(()),
        }
    }
}

enum Stop {
    /// Everything requested was sent, or the client disconnected.
    Done,
    Failed(io::Error),
}

impl From<io::Error> for Stop {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

struct Output {
    to: mpsc::Sender<io::Result<Bytes>>,
    request: LogRequest,
    /// The bytes of an incomplete record.
    pending: BytesMut,
    /// The last record sent was a partial one.
    begun: bool,
    /// Bytes that may still be sent.
    left: Option<u64>,
    /// The number of tail records still to send. Records written during the read are not part of the tail.
    tail: Option<u64>,
}

impl Output {
    fn new(to: mpsc::Sender<io::Result<Bytes>>, request: LogRequest) -> Self {
        let (left, tail) = (request.limit_bytes, request.tail_lines.filter(|_| !request.follow));
        Self { to, request, pending: BytesMut::new(), begun: false, left, tail }
    }

    /// Consumes the next bytes of the log and sends the records that they complete.
    async fn take(&mut self, bytes: &[u8]) -> Result<(), Stop> {
        self.pending.extend_from_slice(bytes);
        let mut text = BytesMut::new();
        while self.tail != Some(0)
            && let Some(end) = self.pending.iter().position(|byte| *byte == b'\n')
        {
            self.tail = self.tail.map(|records| records - 1);
            let record = self.pending.split_to(end + 1);
            self.record(&record[..end], &mut text);
        }
        if self.pending.len() > RECORD_BYTES_MAX {
            self.pending.clear();
        }
        let mut over = self.tail == Some(0);
        if text.is_empty() {
            return if over { Err(Stop::Done) } else { Ok(()) };
        }
        if let Some(left) = &mut self.left {
            over |= text.len() as u64 >= *left;
            text.truncate(usize::try_from(*left).unwrap_or(usize::MAX));
            *left -= text.len() as u64;
        }
        match self.to.send(Ok(text.freeze())).await {
            Ok(()) if !over => Ok(()),
            _ => Err(Stop::Done),
        }
    }

    fn record(&mut self, record: &[u8], text: &mut BytesMut) {
        let mut fields = record.splitn(4, |byte| *byte == b' ');
        let (Some(time), Some(_stream), Some(tag), Some(line)) =
            (fields.next(), fields.next(), fields.next(), fields.next())
        else {
            return; // torn by a full disk
        };
        if let Some(since) = self.request.since {
            let at = std::str::from_utf8(time).ok().and_then(|time| time.parse::<Timestamp>().ok());
            if at.is_none_or(|at| at < since) {
                return;
            }
        }
        if self.request.timestamps && !self.begun {
            text.extend_from_slice(time);
            text.extend_from_slice(b" ");
        }
        text.extend_from_slice(line);
        self.begun = tag == b"P";
        if !self.begun {
            text.extend_from_slice(b"\n");
        }
    }
}

async fn read(log: &Path, changes: &mut Changes, out: &mut Output) -> Result<(), Stop> {
    let (mut next, mut skip) = match out.request.tail_lines {
        Some(lines) => tail(log, lines).await?,
        None => (0, 0),
    };
    let mut chunk = vec![0; CHUNK_BYTES];
    loop {
        // Check before the last read, so that everything written before the exit is read.
        let over = !out.request.follow || changes.is_over();
        let Some((number, mut file)) = open_from(log, next).await? else {
            if over {
                return Ok(());
            }
            changes.next(out).await?;
            continue;
        };
        if number == next {
            file.seek(SeekFrom::Start(skip)).await?;
        }
        (next, skip) = (number + 1, 0);
        loop {
            let over = !out.request.follow || changes.is_over();
            // Whether the writer has moved on to a newer file.
            let full = files(log).iter().any(|(of, path)| *of > number && path.exists());
            let mut any = false;
            loop {
                let count = file.read(&mut chunk).await?;
                if count == 0 {
                    break;
                }
                any = true;
                out.take(&chunk[..count]).await?;
            }
            if full {
                break;
            }
            if over {
                return Ok(());
            }
            if !any {
                changes.next(out).await?;
            }
        }
    }
}

/// A log's files with their rotation numbers. The current file has the number that it will get.
fn files(log: &Path) -> Vec<(u64, PathBuf)> {
    let mut files = rotated(log);
    let newest = files.last().map_or(0, |(number, _)| *number);
    files.push((newest + 1, log.to_owned()));
    files
}

/// Opens the log's first existing file whose number is at least `number`.
async fn open_from(log: &Path, number: u64) -> io::Result<Option<(u64, File)>> {
    let log = log.to_owned();
    let opened = phalanx_sys::spawn_blocking(move || {
        loop {
            let Some((found, path)) = files(&log).into_iter().find(|(of, _)| *of >= number) else { return Ok(None) };
            match container_log::open(&path) {
                // Check for a concurrent rotation, which would make this the next file.
                Ok(_) if path == log && files(&log).last().is_none_or(|(of, _)| *of != found) => {}
                Ok(file) => return Ok(Some((found, File::from_std(file)))),
                Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
                // Not yet written.
                Err(_) if path == log => return Ok(None),
                Err(_) => {}
            }
        }
    });
    opened.await.map_err(io::Error::other)?
}

/// Where the last `lines` lines of a log begin: the number of the file, and the offset in it.
async fn tail(log: &Path, lines: u64) -> io::Result<(u64, u64)> {
    let (mut start, mut wanted) = ((0, 0), lines);
    for (number, _) in files(log).into_iter().rev() {
        let Some((_, mut file)) = open_from(log, number).await?.filter(|(found, _)| *found == number) else { continue };
        if lines == 0 {
            return Ok((number, file.metadata().await?.len()));
        }
        let (offset, found) = last_lines(&mut file, wanted).await?;
        start = (number, offset);
        wanted -= found.min(wanted);
        if wanted == 0 {
            break;
        }
    }
    Ok(start)
}

/// Returns the offset of a file's last `lines` lines, and how many of them it contains.
async fn last_lines(file: &mut File, lines: u64) -> io::Result<(u64, u64)> {
    let mut end = file.metadata().await?.len();
    let mut found = 0;
    let mut chunk = vec![0; CHUNK_BYTES];
    let whole = end;
    while end > 0 {
        let size = (CHUNK_BYTES as u64).min(end);
        file.seek(SeekFrom::Start(end - size)).await?;
        let part = &mut chunk[..size as usize];
        file.read_exact(part).await?;
        for (index, byte) in part.iter().enumerate().rev() {
            let at = end - size + index as u64;
            if *byte == b'\n' && at + 1 < whole {
                found += 1;
                if found == lines {
                    return Ok((at + 1, found));
                }
            }
        }
        end -= size;
    }
    Ok((0, found + u64::from(whole > 0)))
}

#[cfg(test)]
mod tests;
