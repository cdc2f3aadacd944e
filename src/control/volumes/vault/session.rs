//! Serves version 2 of restic's REST protocol for one grant, and enforces its [`Rights`].
//!
//! No file is ever replaced, and every file but the config must have its SHA-256 as its name.

use std::collections::{HashMap, HashSet};
use std::convert::Infallible;
use std::ops::Range;
use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt};
use http_body_util::{BodyExt, StreamBody};
use hyper::body::{Body, Frame, Incoming};
use hyper::header::{AUTHORIZATION, CONNECTION, CONTENT_LENGTH, CONTENT_TYPE, HeaderValue, RANGE};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, StatusCode};
use hyper_util::rt::{TokioIo, TokioTimer};
use parking_lot::Mutex;
use phalanx_sys::pacing::{PIECE_BYTES, Pacer};
use phalanx_transport::Transport;
use ring::digest::{Context, SHA256, digest};
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::VaultError;
use super::destination::{Files, Kind, is_id};
use super::protocol::{self, CONNECTIONS_MAX, USER};
use super::repository::LockNotes;

/// The largest file, and also the memory for the bodies of all grants. restic's packs have about 16 MiB.
const BODY_BYTES_MAX: u32 = 128 << 20;
/// The limit for files other than packs and indexes. Bodies of this size do not wait for memory.
const SMALL_BYTES_MAX: u32 = 64 << 10;
/// restic holds two locks while it replaces one.
const LOCKS_MAX: usize = 8;
/// The most that a salvage keeps in memory, which is the index of several million chunks. Beyond that, it fails.
const HELD_INDEX_BYTES_MAX: usize = 256 << 20;
const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// A sender that stalls must not keep its share of the memory.
const BODY_TIMEOUT: Duration = Duration::from_secs(900);
const LISTING_TYPE: &str = "application/vnd.x.restic.rest.v2";

type Response = hyper::Response<StreamBody<BoxStream<'static, Result<Frame<Bytes>, Infallible>>>>;

/// What a grant may change. All may read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Rights {
    Read,
    /// Adds data, and one snapshot that is held back.
    Backup,
    /// Creates the repository, and adds keys.
    Keys,
    /// Goes on without a lock if the destination is too full for one.
    Prune,
    /// Writes a new index. The files that it removes stay, and are only [recorded](Session::superseded).
    Reindex,
    /// Like `Reindex`, but the new index is only [kept in memory](Session::held_index).
    Salvage,
}

impl Rights {
    /// The locks of the others are discarded, and they see none. So the lock of a lost server cannot block a restore.
    fn has_locks(self) -> bool {
        matches!(self, Self::Backup | Self::Prune)
    }

    fn may_write(self, kind: Kind) -> bool {
        match kind {
            Kind::Config | Kind::Keys => self == Self::Keys,
            Kind::Data => self.has_locks(),
            Kind::Index => self.has_locks() || matches!(self, Self::Reindex | Self::Salvage),
            Kind::Locks => true,
            Kind::Snapshots => self == Self::Backup,
        }
    }
}

/// The part of a repository that a session sees.
#[derive(Clone, Default)]
pub(super) struct View {
    /// The only key that a node gets. With the other one, it could try to guess the passphrase.
    pub only_key: Option<String>,
    /// The IDs of files that seem not to exist.
    pub hidden: HashSet<String>,
    /// Index files that are not at the destination, by ID.
    pub extra_index: HashMap<String, Bytes>,
    /// Likewise, the snapshots that other sessions hold back.
    pub extra_snapshots: HashMap<String, Bytes>,
}

impl View {
    pub fn without(hidden: HashSet<String>) -> Self {
        Self { hidden, ..Self::default() }
    }

    fn extra(&self, kind: Kind) -> Option<&HashMap<String, Bytes>> {
        match kind {
            Kind::Index => Some(&self.extra_index),
            Kind::Snapshots => Some(&self.extra_snapshots),
            _ => None,
        }
    }
}

/// What all sessions of a server share.
#[derive(Clone)]
pub(super) struct Resources {
    /// `None` if restic runs in a command, outside any cluster.
    pub transport: Option<Transport>,
    /// One permit for each byte of a body.
    pub memory: Arc<Semaphore>,
    pub lock_notes: LockNotes,
}

impl Resources {
    /// `agent` is a directory for notes.
    pub fn new(transport: Option<Transport>, agent: &Path) -> Self {
        Self { transport, memory: Arc::new(Semaphore::new(BODY_BYTES_MAX as usize)), lock_notes: LockNotes::new(agent) }
    }
}

pub(super) struct Session {
    pub node: String,
    pub secret: String,
    pub ended: CancellationToken,
    resources: Resources,
    files: Files,
    rights: Rights,
    view: View,
    connections: Semaphore,
    pacer: Mutex<Pacer>,
    locks: Mutex<HashSet<String>>,
    superseded: Mutex<HashSet<String>>,
    held_index: Mutex<HashMap<String, Bytes>>,
    snapshot: OnceLock<(String, Bytes)>,
    added_key: OnceLock<String>,
    failure: OnceLock<VaultError>,
}

/// Why a request has failed.
enum Refusal {
    Status(StatusCode),
    /// Ends the session. The destination has already retried what can be retried.
    Destination(VaultError),
}

impl From<StatusCode> for Refusal {
    fn from(status: StatusCode) -> Self {
        Self::Status(status)
    }
}

impl From<VaultError> for Refusal {
    fn from(error: VaultError) -> Self {
        Self::Destination(error)
    }
}

/// A body that counts towards the server's memory until it is dropped.
struct Counted {
    content: Bytes,
    _memory: Option<OwnedSemaphorePermit>,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.content
    }
}

impl Session {
    pub fn new(resources: Resources, files: Files, node: &str, rights: Rights, view: View) -> Self {
        Self {
            node: node.to_owned(),
            secret: Uuid::new_v4().simple().to_string(),
            ended: CancellationToken::new(),
            resources,
            files,
            rights,
            view,
            connections: Semaphore::new(CONNECTIONS_MAX),
            pacer: Mutex::default(),
            locks: Mutex::default(),
            superseded: Mutex::default(),
            held_index: Mutex::default(),
            snapshot: OnceLock::new(),
            added_key: OnceLock::new(),
            failure: OnceLock::new(),
        }
    }

    /// The error of the destination that has ended the session.
    pub fn failure(&self) -> Option<VaultError> {
        self.failure.get().cloned()
    }

    /// The ID and the content of the snapshot that is held back.
    pub fn snapshot(&self) -> Option<(String, Bytes)> {
        self.snapshot.get().cloned()
    }

    /// That snapshot, if another backup may use it as its parent. Only an open session keeps its data from a prune.
    pub fn parent_for(&self, files: &Files, node: &str) -> Option<(String, Bytes)> {
        let is_related = self.node == node && self.files.location() == files.location();
        self.snapshot().filter(|_| is_related && !self.ended.is_cancelled())
    }

    pub fn added_key(&self) -> Option<String> {
        self.added_key.get().cloned()
    }

    /// The index files that [`Rights::Reindex`] has replaced.
    pub fn superseded(&self) -> HashSet<String> {
        self.superseded.lock().clone()
    }

    /// The index files that [`Rights::Salvage`] has written.
    pub fn held_index(&self) -> HashMap<String, Bytes> {
        self.held_index.lock().clone()
    }

    pub fn holds_lock(&self, id: &str) -> bool {
        self.locks.lock().contains(id)
    }

    /// Serves one connection, until it or the session ends.
    pub async fn serve(self: Arc<Self>, stream: impl AsyncRead + AsyncWrite + Unpin) {
        let Ok(_connection) = self.connections.try_acquire() else { return };

        let session = self.clone();
        let service = service_fn(move |request| session.clone().answer(request));
        let connection = http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(HEAD_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service);

        if let Some(Err(error)) = self.ended.run_until_cancelled(connection).await {
            tracing::debug!(node = self.node, %error, "a connection of restic ended");
        }
    }

    async fn answer(self: Arc<Self>, request: Request<Incoming>) -> Result<Response, Infallible> {
        let status = match self.route(request).await {
            Ok(response) => return Ok(response),
            Err(Refusal::Status(status)) => status,
            Err(Refusal::Destination(error)) => {
                self.failure.get_or_init(|| error);
                self.ended.cancel();
                StatusCode::INTERNAL_SERVER_ERROR
            }
        };

        let mut response = self.respond(Bytes::new());
        *response.status_mut() = status;
        if status == StatusCode::UNAUTHORIZED {
            response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
        }
        Ok(response)
    }

    async fn route(self: &Arc<Self>, request: Request<Incoming>) -> Result<Response, Refusal> {
        let (head, body) = request.into_parts();
        if self.ended.is_cancelled() || !self.is_authentic(head.headers.get(AUTHORIZATION)) {
            return Err(StatusCode::UNAUTHORIZED.into());
        }
        // `init` asks for the folders, which are created with their first files.
        if head.method == Method::POST && head.uri.path() == "/" && self.rights == Rights::Keys {
            return Ok(self.respond(Bytes::new()));
        }

        let (kind, id) = parse_path(head.uri.path()).ok_or(StatusCode::NOT_FOUND)?;
        let is_folder = kind != Kind::Config && id.is_empty();
        match head.method {
            Method::GET if is_folder => self.list(kind).await,
            _ if is_folder => Err(StatusCode::METHOD_NOT_ALLOWED.into()),
            Method::GET | Method::HEAD if !self.may_see(kind, id) => Err(StatusCode::NOT_FOUND.into()),
            Method::GET => self.get(kind, id, head.headers.get(RANGE)).await,
            Method::HEAD => {
                let mut response = self.respond(Bytes::new());
                response.headers_mut().insert(CONTENT_LENGTH, self.size(kind, id).await?.into());
                Ok(response)
            }
            Method::POST => self.add(kind, id, body).await.map(|()| self.respond(Bytes::new())),
            Method::DELETE => self.remove(kind, id).await.map(|()| self.respond(Bytes::new())),
            _ => Err(StatusCode::METHOD_NOT_ALLOWED.into()),
        }
    }

    fn is_authentic(&self, header: Option<&HeaderValue>) -> bool {
        let credentials = base64::engine::general_purpose::STANDARD.encode(format!("{USER}:{}", self.secret));
        // Digests are compared, so that the time reveals nothing about the secret.
        let expected = digest(&SHA256, format!("Basic {credentials}").as_bytes());
        header.is_some_and(|header| digest(&SHA256, header.as_bytes()).as_ref() == expected.as_ref())
    }

    fn may_see(&self, kind: Kind, id: &str) -> bool {
        match kind {
            Kind::Keys => self.view.only_key.as_ref().is_none_or(|key| key == id),
            Kind::Locks => self.rights.has_locks(),
            _ => !self.view.hidden.contains(id),
        }
    }

    async fn list(self: &Arc<Self>, kind: Kind) -> Result<Response, Refusal> {
        let files = self.files.list(kind).await?;
        let visible = files.iter().filter(|file| self.may_see(kind, &file.name));
        let extra = self.view.extra(kind).into_iter().flatten();
        let sizes = visible.map(|file| (&file.name, file.bytes)).chain(extra.map(|(id, all)| (id, all.len() as u64)));
        let entries: Vec<String> = sizes.map(|(name, size)| json!({"name": name, "size": size}).to_string()).collect();

        let mut response = self.respond(format!("[{}]", entries.join(",")).into());
        response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(LISTING_TYPE));
        Ok(response)
    }

    async fn size(&self, kind: Kind, id: &str) -> Result<u64, Refusal> {
        if let Some(content) = self.view.extra(kind).and_then(|files| files.get(id)) {
            return Ok(content.len() as u64);
        }
        Ok(self.files.size(kind, id).await?.ok_or(StatusCode::NOT_FOUND)?)
    }

    async fn get(self: &Arc<Self>, kind: Kind, id: &str, range: Option<&HeaderValue>) -> Result<Response, Refusal> {
        let (start, end) = range.map_or(Some((0, None)), parse_range).ok_or(StatusCode::RANGE_NOT_SATISFIABLE)?;
        // restic reads these files as a whole.
        let extra = self.view.extra(kind).and_then(|files| files.get(id));
        if let Some(content) = extra.filter(|_| start == 0 && end.is_none()) {
            return Ok(self.respond(content.clone()));
        }

        let end = match end {
            Some(end) => end,
            None => self.files.size(kind, id).await?.ok_or_else(|| self.lost(kind, id))?,
        };

        let memory = self.reserve(end.checked_sub(start).ok_or(StatusCode::RANGE_NOT_SATISFIABLE)?).await?;
        let content = self.files.read(kind, id, Range { start, end }).await?.ok_or_else(|| self.lost(kind, id))?;

        let mut response = self.respond(Bytes::from_owner(Counted { content, _memory: memory }));
        if range.is_some() {
            *response.status_mut() = StatusCode::PARTIAL_CONTENT;
        }
        Ok(response)
    }

    /// restic asks only for packs that its index names, and some versions would retry for minutes.
    fn lost(&self, kind: Kind, id: &str) -> Refusal {
        match kind {
            Kind::Data => VaultError::LostFile { location: self.files.location(), file: id.to_owned() }.into(),
            _ => StatusCode::NOT_FOUND.into(),
        }
    }

    async fn add(&self, kind: Kind, id: &str, body: Incoming) -> Result<(), Refusal> {
        if !self.rights.may_write(kind) {
            return Err(StatusCode::FORBIDDEN.into());
        }
        let content = self.receive(kind, id, body).await?;

        if kind == Kind::Locks && !self.rights.has_locks() {
            return Ok(());
        }
        if self.rights == Rights::Salvage {
            let mut held = self.held_index.lock();
            if held.values().map(Bytes::len).sum::<usize>() + content.len() > HELD_INDEX_BYTES_MAX {
                return Err(StatusCode::INSUFFICIENT_STORAGE.into());
            }
            // The copy frees this body's share of the memory for requests.
            held.insert(id.to_owned(), Bytes::copy_from_slice(&content));
            return Ok(());
        }
        if self.files.size(kind, id).await?.is_some() {
            // A repeated upload is harmless, but a job must not pass off an existing snapshot as its own.
            let is_repeatable = !matches!(kind, Kind::Config | Kind::Snapshots);
            return if is_repeatable { Ok(()) } else { Err(StatusCode::FORBIDDEN.into()) };
        }

        match kind {
            Kind::Snapshots => {
                let (held, _) = self.snapshot.get_or_init(|| (id.to_owned(), content));
                return if held == id { Ok(()) } else { Err(StatusCode::FORBIDDEN.into()) };
            }
            Kind::Locks => self.own_lock(id).await?,
            Kind::Keys => drop(self.added_key.set(id.to_owned())),
            _ => {}
        }
        match self.files.write(kind, id, content).await {
            Err(_) if kind == Kind::Locks && self.rights == Rights::Prune => Ok(()),
            written => Ok(written?),
        }
    }

    async fn own_lock(&self, id: &str) -> Result<(), Refusal> {
        {
            let mut locks = self.locks.lock();
            if locks.len() >= LOCKS_MAX {
                return Err(StatusCode::FORBIDDEN.into());
            }
            locks.insert(id.to_owned());
        }
        match self.resources.lock_notes.add(id).await {
            // The destination may share this server's disk.
            Err(_) if self.rights == Rights::Prune => Ok(()),
            noted => Ok(noted?),
        }
    }

    async fn remove(&self, kind: Kind, id: &str) -> Result<(), Refusal> {
        match kind {
            Kind::Locks if !self.rights.has_locks() => {}
            // Until the commit, only this lock keeps a prune from deleting the data of the snapshot.
            Kind::Locks if self.holds_lock(id) && self.snapshot.get().is_some() => {}
            Kind::Locks if self.holds_lock(id) => {
                self.files.remove(kind, id).await?;
                self.resources.lock_notes.remove(id).await;
                self.locks.lock().remove(id);
            }
            Kind::Data | Kind::Index | Kind::Snapshots if self.rights == Rights::Prune => {
                self.files.remove(kind, id).await?;
            }
            Kind::Index if self.rights == Rights::Reindex => drop(self.superseded.lock().insert(id.to_owned())),
            _ => return Err(StatusCode::FORBIDDEN.into()),
        }
        Ok(())
    }

    /// Reads the content of a file, and checks it against its name.
    async fn receive(&self, kind: Kind, id: &str, mut body: Incoming) -> Result<Bytes, StatusCode> {
        let bytes = body.size_hint().exact().ok_or(StatusCode::LENGTH_REQUIRED)?;
        if bytes > SMALL_BYTES_MAX.into() && !matches!(kind, Kind::Data | Kind::Index) {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let memory = self.reserve(bytes).await?;

        let mut content = Vec::with_capacity(bytes as usize);
        let mut hash = Context::new(&SHA256);
        let read = async {
            while let Some(frame) = body.frame().await {
                let piece = frame.map_err(|_| StatusCode::BAD_REQUEST)?.into_data().unwrap_or_default();
                hash.update(&piece);
                content.extend_from_slice(&piece);
            }
            Ok(())
        };
        tokio::time::timeout(BODY_TIMEOUT, read).await.unwrap_or(Err(StatusCode::REQUEST_TIMEOUT))?;

        if kind != Kind::Config && hex::encode(hash.finish()) != id {
            return Err(StatusCode::BAD_REQUEST);
        }
        Ok(Bytes::from_owner(Counted { content: content.into(), _memory: memory }))
    }

    /// Waits until the server has memory for a body.
    async fn reserve(&self, bytes: u64) -> Result<Option<OwnedSemaphorePermit>, StatusCode> {
        match u32::try_from(bytes) {
            Ok(..=SMALL_BYTES_MAX) => Ok(None),
            // The semaphore is never closed.
            Ok(bytes @ ..=BODY_BYTES_MAX) => Ok(self.resources.memory.clone().acquire_many_owned(bytes).await.ok()),
            _ => Err(StatusCode::PAYLOAD_TOO_LARGE),
        }
    }

    /// Returns a successful response, whose content is sent in paced pieces.
    fn respond(self: &Arc<Self>, content: Bytes) -> Response {
        let bytes = content.len();
        let session = self.clone();
        let pieces = stream::iter((0..bytes).step_by(PIECE_BYTES)).then(move |start| {
            let piece = content.slice(start..bytes.min(start + PIECE_BYTES));
            let session = session.clone();
            async move {
                if let Some(transport) = session.resources.transport.as_ref().filter(|_| piece.len() == PIECE_BYTES) {
                    protocol::pace(transport, &session.node, &session.pacer).await;
                }
                Ok(Frame::data(piece))
            }
        });

        let mut response = Response::new(StreamBody::new(pieces.boxed()));
        response.headers_mut().insert(CONTENT_LENGTH, bytes.into());
        response
    }
}

/// Parses `/config`, `/KIND/` and `/KIND/ID`. The first two have an empty ID.
fn parse_path(path: &str) -> Option<(Kind, &str)> {
    if path == "/config" {
        return Some((Kind::Config, ""));
    }

    let (folder, id) = path.strip_prefix('/')?.split_once('/')?;
    let kind = Kind::FOLDERS.into_iter().find(|kind| kind.name() == folder)?;
    (id.is_empty() || is_id(id)).then_some((kind, id))
}

/// Parses `bytes=FIRST-LAST` or `bytes=FIRST-` into a start and an exclusive end.
fn parse_range(header: &HeaderValue) -> Option<(u64, Option<u64>)> {
    let (first, last) = header.to_str().ok()?.strip_prefix("bytes=")?.split_once('-')?;
    let end = if last.is_empty() { None } else { Some(last.parse::<u64>().ok()?.checked_add(1)?) };
    Some((first.parse().ok()?, end))
}
