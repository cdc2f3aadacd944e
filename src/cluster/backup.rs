//! Backups, and what is made of them: a cluster that begins anew, from a file or from the last server that is left.
//!
//! ```text
//!   backup    a running server ─▶ a copy of its store, with the roots ─▶ a file in its directory ─▶ the command, which takes it away
//!   schedule  the same, made by the servers themselves          `place`: a file, or an object in S3 or its like
//!   restore   such a file ─▶ the directory of a server, which begins alone
//!   recover   the directory of the last server ─▶ the same in its place; the old store stays beside it
//! ```
//! A backup is a copy of the store (see `phalanx_store::StoreCopy`), closed by a passphrase if there is one (`phalanx_security::sealed`). It has
//! every Secret and the key of the cluster's root, so only who may open a server's directory gets one. Where the cluster encrypts what it stores, it is so
//! in the copy, too, and so are the keys that sign certificates and tokens: without the cluster's own key nobody can begin it anew, nor be anybody in it.
//!
//! Must never touch the directory of a member that runs, and never throw a store away. Called by the CLI and by `administration`.
mod disk_space;
mod location;
mod s3;
pub(crate) mod schedule;
mod survivors;

use std::collections::BTreeSet;
use std::fs::{self, File, OpenOptions};
use std::io::{self, BufReader, BufWriter, Read, Seek, Write};
use std::net::{IpAddr, SocketAddr};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use phalanx_sys::errors::in_one_line;
use phalanx_sys::files::{FileError, sync_directory};
use phalanx_transport::server_name;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::encryption;
use super::launcher::LocalCluster;
use super::layout::{ClusterDir, FORMAT, LayoutError, NodeDir, NodeFile, make_directory};
use super::member::identity;
use super::member::{MemberError, Shared};
use super::membership::sole_server::{Alone, cast_out, leave_alone, members};
use super::membership::{API_NAMES, CLUSTER_KEY, ClusterRecord, MembershipError, ROOTS_KEY};
use super::pki::credentials::{believe_anew, write_trusted};
use phalanx_gateway::FRONT_PROXY_KEY;
use phalanx_objects::ACCOUNT_KEY;
use phalanx_security::at_rest::EncryptionFile;
use phalanx_security::join::MemberRecord;
use phalanx_security::renewal::{Clock, now_s};
use phalanx_security::{NodeRequest, Roots, sealed, write_atomic, write_secret};
use phalanx_store::{Peer, RESERVE_BYTES, Remains, Revision, StartError, StoreCopy, free_bytes};

pub use self::location::{Fetched, Place, fetch, passphrase, store_at};
pub use self::s3::{S3, S3Error};

/// Only backups have it.
const LABEL_KEY: &str = "/phalanx/backup";
/// What signs certificates and tokens, and what other API servers believe: whoever has it can be anybody in the cluster.
const SIGNING_KEYS: [&str; 3] = [ROOTS_KEY, ACCOUNT_KEY, FRONT_PROXY_KEY];
/// What the names of backups on their way begin with. They lie beside a server's snapshots, where its next start removes what ends so.
const ON_ITS_WAY: &str = "backup-";
const ENDING: &str = ".tmp";
/// A command takes its backup away at once. One that has not changed for so long is nobody's, or is open where it is still read.
const ABANDONED: Duration = Duration::from_secs(600);
/// Bytes of a file that say whether it was sealed.
const BEGIN_BYTES: u64 = 8;

/// What a backup says of itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Label {
    /// The server that made it.
    by: String,
    /// When, in seconds since the epoch.
    at_s: i64,
}

/// A cluster that begins anew with one server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Begun {
    /// Its name.
    pub cluster: String,
    /// Its server.
    pub name: String,
    /// Where that one listened for the other nodes, which look for it there.
    pub transport: String,
    /// When its state was written down, in seconds since the epoch; `None`: it is all that the server had.
    pub at_s: Option<i64>,
    /// The revision up to which everything is there.
    pub revision: Revision,
    /// The servers that are no members any more.
    pub gone: Vec<String>,
}

fn refused(why: impl Into<String>) -> MemberError {
    MembershipError::Refused(why.into()).into()
}

fn failed(verb: &'static str, path: &Path) -> impl FnOnce(io::Error) -> MemberError {
    move |source| LayoutError::from(FileError { verb, path: path.into(), source }).into()
}

fn record<T: DeserializeOwned>(copy: &StoreCopy, key: &'static str) -> Result<T, MemberError> {
    let value = copy.get(key).ok_or(MembershipError::Missing { key })?;
    Ok(super::membership::decoded(key, &value)?)
}

/// Runs what blocks where that is allowed.
async fn blocking<T: Send + 'static>(work: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    tokio::task::spawn_blocking(work).await?
}

/// Writes all that the cluster knows to a file in this server's directory, and says where.
pub(super) async fn take(member: &Shared) -> Result<Value, MemberError> {
    take_towards(member, None).await
}

/// The same where it is known that another file of its size will be written below `next`: there must be room for both if that is the same disk.
async fn take_towards(member: &Shared, next: Option<PathBuf>) -> Result<Value, MemberError> {
    let server = member.as_server().map_err(refused)?;
    let credentials = &member.me.credentials;
    let mut copy = server.store.copy().await.map_err(MembershipError::from)?;
    // A cluster that has had one root alone keeps it on its servers' disks.
    if copy.get(ROOTS_KEY).is_none()
        && let Some(roots) = credentials.roots()
    {
        copy.put(ROOTS_KEY, super::membership::encoded(&roots));
    }
    for key in SIGNING_KEYS {
        if let Some(value) = copy.get(key) {
            copy.put(key, server.store.seal(key, value).map_err(MembershipError::from)?);
        }
    }
    copy.put(
        LABEL_KEY,
        super::membership::encoded(&Label { by: member.name().to_owned(), at_s: now_s(&credentials.clock) }),
    );
    let (revision, keys, dir) = (copy.revision(), copy.keys(), member.me.dir.store().join("snapshots"));
    // Others may be made, or taken away, at the same time.
    let path = dir.join(format!("{ON_ITS_WAY}{}{ENDING}", uuid::Uuid::new_v4()));
    let (to, place, faults) = (path.clone(), dir.clone(), server.faults.clone());
    let written = blocking(move || {
        remove_abandoned(&place);
        let (here, next) = (fs::metadata(&place)?, next.and_then(|next| fs::metadata(next).ok()));
        let later = if next.is_some_and(|next| disk_space::is_one_disk(&next, &here)) { copy.bytes() } else { 0 };
        // What a test or `phalanx chaos` has made of it.
        let most = if faults.disk_low() { RESERVE_BYTES - 1 } else { u64::MAX };
        let free = || free_bytes(&place).map(|free| free.min(most));
        copy.write_within(&to, |bytes| disk_space::leave(free(), bytes + later))
    });
    written.await.map_err(failed("write to", &dir))?;
    Ok(json!({"path": path, "cluster": member.me.node.cluster, "revision": revision, "keys": keys}))
}

/// Removes backups that nobody took away: they have every Secret, and take room.
fn remove_abandoned(dir: &Path) {
    for entry in fs::read_dir(dir).into_iter().flatten().flatten() {
        let written = entry.metadata().and_then(|about| about.modified()).ok();
        let is_old = written.and_then(|at| at.elapsed().ok()).is_some_and(|age| age >= ABANDONED);
        let name = entry.file_name().to_string_lossy().into_owned();
        if is_old && name.starts_with(ON_ITS_WAY) && name.ends_with(ENDING) {
            // Whatever stays is tried again with the next one.
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Takes the file that a server has written to where it is to be kept, closed by a passphrase if there is one. What is there is replaced once the
/// new one is whole. Blocking.
///
/// # Errors
/// One of the files cannot be read or written. The server's own is gone in any case.
pub fn keep(made: &Path, file: &Path, passphrase: Option<&[u8]>) -> Result<(), LayoutError> {
    let fail = |verb, path: &Path| {
        let path = path.to_owned();
        move |source| FileError { verb, path, source }
    };
    let mut name = file.file_name().unwrap_or_default().to_os_string();
    name.push(format!(".{}.tmp", std::process::id()));
    let beside = file.with_file_name(name);
    let opened = File::open(made);
    // It has every Secret: not to lie about if this process ends.
    let removed = fs::remove_file(made);
    let mut from = opened.map_err(fail("read", made))?;
    removed.map_err(fail("remove", made))?;
    let kept = write_closed(&mut from, &beside, passphrase).and_then(|()| fs::rename(&beside, file));
    if kept.is_err() {
        // It may never have been made.
        let _ = fs::remove_file(&beside);
    }
    let place = file.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
    Ok(kept.and_then(|()| sync_directory(place)).map_err(fail("write", file))?)
}

fn write_closed(from: &mut File, path: &Path, passphrase: Option<&[u8]>) -> io::Result<()> {
    let to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path)?;
    let made = from.metadata()?;
    let is_beside_store = disk_space::is_one_disk(&made, &to.metadata()?);
    let room = |bytes: u64| if is_beside_store { disk_space::leave(free_bytes(path), bytes) } else { Ok(()) };
    let mut from = BufReader::new(disk_space::Sparing::new(from, made.len(), room));
    let mut to = BufWriter::new(to);
    match passphrase {
        Some(passphrase) => sealed::seal(from, &mut to, passphrase)?,
        None => io::copy(&mut from, &mut to).map(drop)?,
    }
    to.flush()?;
    to.get_ref().sync_all()
}

/// Makes the directory of a server from a backup: `name`, or the one that made it. `key_file` is the `encryption.yaml` that names the keys of a
/// cluster that encrypts; it is kept for the server. Nothing stays there after a failure.
///
/// # Errors
/// The directory is not empty, the file is no backup or damaged, or passphrase or key are not the right ones.
pub async fn restore(
    file: &Path,
    passphrase: Option<Vec<u8>>,
    key_file: Option<&Path>,
    dir: &NodeDir,
    name: Option<&str>,
    clock: &Clock,
) -> Result<Begun, MemberError> {
    refuse_full(dir)?;
    let was_there = dir.0.exists();
    make_directory(&dir.0)?;
    let restored = async {
        let mut copy = read(file, passphrase, dir.0.join("backup.tmp")).await?;
        open(&mut copy, key_file, dir).await?;
        fill(copy, dir, name, clock).await
    };
    let restored = restored.await;
    if restored.is_err() {
        // What cannot be removed is named by the next try.
        let _ = if was_there { empty(&dir.0) } else { fs::remove_dir_all(&dir.0) };
    }
    restored
}

/// Removes what is in a directory, which stays: it may be a link to another disk, where the next try is to write, too.
fn empty(dir: &Path) -> io::Result<()> {
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        match entry.file_type()?.is_dir() {
            true => fs::remove_dir_all(entry.path())?,
            false => fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}

/// Who begins anew does not begin where something is.
fn refuse_full(dir: &NodeDir) -> Result<(), MemberError> {
    match fs::read_dir(&dir.0).is_ok_and(|mut found| found.next().is_some()) {
        true => Err(refused(format!("{} is not empty; give a new directory with --dir", dir.0.display()))),
        false => Ok(()),
    }
}

/// Reads a backup; one with a passphrase by way of a file that nobody else can read.
async fn read(file: &Path, passphrase: Option<Vec<u8>>, open: PathBuf) -> Result<StoreCopy, MemberError> {
    let path = file.to_owned();
    let copy = blocking(move || {
        let mut from = File::open(&path)?;
        let mut begin = Vec::new();
        Read::by_ref(&mut from).take(BEGIN_BYTES).read_to_end(&mut begin)?;
        from.rewind()?;
        let invalid = |why: &str| io::Error::new(io::ErrorKind::InvalidInput, why);
        match (sealed::is_sealed(&begin), passphrase) {
            (false, None) => StoreCopy::read(&path),
            (false, Some(_)) => Err(invalid("it has no passphrase; leave out --passphrase-file")),
            (true, None) => Err(invalid("it was made with a passphrase; give --passphrase-file")),
            (true, Some(passphrase)) => {
                let to = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&open)?;
                let opened = sealed::open(BufReader::new(from), BufWriter::new(to), &passphrase);
                let copy = opened.and_then(|()| StoreCopy::read(&open));
                fs::remove_file(&open)?;
                copy
            }
        }
    });
    copy.await.map_err(failed("read", file))
}

/// Opens what a new server needs of a copy whose cluster encrypts.
async fn open(copy: &mut StoreCopy, key_file: Option<&Path>, dir: &NodeDir) -> Result<(), MemberError> {
    let (keys, missing) = match key_file {
        Some(path) => {
            let file = EncryptionFile::read(path).map_err(|error| refused(error.to_string()))?;
            let file = file.ok_or_else(|| refused(format!("{} is not there", path.display())))?;
            let text = fs::read(path).map_err(failed("read", path))?;
            // A command in it may have secrets among its arguments.
            write_secret(&dir.encryption(), &text).map_err(LayoutError::from)?;
            encryption::keys(&file).await
        }
        None => (Vec::new(), None),
    };
    let was_encrypted = copy.is_encrypted();
    let closed = SIGNING_KEYS.into_iter().find(|key| copy.reveal(key, &keys).is_err());
    match (closed, missing) {
        // A cluster that encrypts goes on with those that open it, as its servers do. No other begins in plain text for want of one.
        (_, Some(why)) if closed.is_some() || !was_encrypted => Err(refused(why.to_string())),
        (None, _) => Ok(()),
        (Some(closed), _) => {
            let key = copy.closed_by(closed).unwrap_or_default();
            let advice = match key_file {
                Some(file) => format!(", which {} does not have; name it there, too", file.display()),
                None => " of its cluster; give --encryption FILE, the encryption.yaml that names it".to_owned(),
            };
            Err(refused(format!("the backup can only be read with the key {key}{advice}")))
        }
    }
}

async fn fill(mut copy: StoreCopy, dir: &NodeDir, name: Option<&str>, clock: &Clock) -> Result<Begun, MemberError> {
    let revision = copy.revision();
    let (label, cluster): (Label, ClusterRecord) = (record(&copy, LABEL_KEY)?, record(&copy, CLUSTER_KEY)?);
    let roots: Roots = record(&copy, ROOTS_KEY)?;
    copy.delete(LABEL_KEY);
    let (name, now_s) = (name.unwrap_or(&label.by).to_owned(), now_s(clock));
    let Alone { members, me, gone } = leave_alone(&mut copy, &name, now_s)?;
    // The machine that had the name may still run somewhere.
    let after_s = cast_out(&mut copy, &name, now_s)?;

    let (pki, authority) = (dir.pki(), roots.signing(clock)?);
    authority.save(&pki)?;
    write_trusted(&pki, &roots.bundle_pem(), 0)?;
    let mut names = vec![server_name(&cluster.name, &name), "localhost".into()];
    names.extend(API_NAMES.map(str::to_owned));
    let mut ips: Vec<IpAddr> = vec![[127, 0, 0, 1].into(), cluster.network.api_service().into()];
    let known = [Some(me.transport.as_str()), me.api.as_deref()].into_iter().flatten();
    let known = known.filter_map(|at| at.parse::<SocketAddr>().ok()).map(|at| at.ip());
    ips.extend(known.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()));
    let request = NodeRequest::generate()?;
    let issued = authority.sign_node_after(after_s, &request.csr_pem()?, &name, &names, &ips)?;
    request.accept(issued).save(&pki).map_err(LayoutError::from)?;

    let store = dir.store();
    let peer = Peer { id: me.server_id.unwrap_or_default(), name: name.clone(), addr: me.transport.clone() };
    copy.begin(&cluster.id, peer, &store).await.map_err(failed("write", &store))?;
    dir.save_members(&members)?;
    // The others know how often it was started before, and believe no start of an earlier number.
    write_atomic(&dir.0.join("incarnation"), now_s.to_string().as_bytes()).map_err(LayoutError::from)?;
    let transport = me.transport.clone();
    let (cluster_id, network) = (cluster.id, cluster.network);
    dir.save(&NodeFile { format: FORMAT, cluster_id, cluster: cluster.name.clone(), network, member: me })?;
    Ok(Begun { cluster: cluster.name, name, transport, at_s: Some(label.at_s), revision, gone })
}

/// The other servers and witnesses that answer, when one is to go on without them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Living {
    /// All of them: they may still have all that was acknowledged, and would go on without this one.
    pub names: BTreeSet<String>,
    /// The server that knows most, if it knows more than this one.
    pub ahead: Option<String>,
}

/// The server that is left of a cluster and knows most.
pub struct Left {
    dir: NodeDir,
    node: NodeFile,
    remains: Remains,
}

/// Looks for the server that knows most, in the directory of a cluster that `up` made or in that of one server.
///
/// # Errors
/// There is none, it runs, or so many are left that nothing has to be given up.
pub async fn left(dir: &Path) -> Result<Left, MemberError> {
    let place = ClusterDir(dir.into());
    let dirs: Vec<NodeDir> = match place.load()? {
        Some(file) => file.nodes.iter().filter(|node| node.server).map(|node| place.node(&node.name)).collect(),
        None => vec![NodeDir(dir.into())],
    };
    let (mut found, mut why) = (Vec::new(), Vec::new());
    for dir in dirs {
        let node = match dir.known() {
            Ok(Some(node)) if node.member.server_id.is_some() => node,
            Ok(_) => continue,
            Err(error) => {
                why.push(in_one_line(&error));
                continue;
            }
        };
        let name = &node.member.name;
        if let Some((pid, _)) = identity::running(&dir)? {
            return Err(refused(format!("{name} runs (process {pid}); stop it first")));
        }
        take_place(&dir)?;
        match Remains::of(&dir.store()).await {
            Ok(remains) if remains.voters.is_empty() => {
                why.push(format!("{name}: it has got nothing from the others yet"))
            }
            Ok(remains) => found.push(Left { dir, node, remains }),
            Err(error @ StartError::InUse { .. }) => return Err(MemberError::of_store(error, 0)),
            Err(error) => why.push(format!("{name}: {}", in_one_line(&error))),
        }
    }
    let known: Vec<MemberRecord> = found.iter().map(|left| left.node.member.clone()).collect();
    let Some(most) = found.into_iter().max_by_key(|left| left.remains.copy.position()) else {
        let why = if why.is_empty() { "there is none".to_owned() } else { why.join("; ") };
        let dir = dir.display();
        return Err(refused(format!(
            "no server can be read in {dir}: {why}; a backup may help, see `phalanx restore`"
        )));
    };
    // The others have the state, too, and count for no majority.
    let voters = &most.remains.voters;
    let vote = known.into_iter().filter(|member| member.server_id.is_some_and(|id| voters.contains(&id)));
    let names: Vec<String> = vote.map(|member| member.name).collect();
    if names.len() * 2 > voters.len() {
        let names = names.join(" and ");
        return Err(refused(format!(
            "nothing has to be given up: {names} can be read, which is more than half of all servers that vote. Start them as always"
        )));
    }
    Ok(most)
}

impl Left {
    /// Its name.
    pub fn name(&self) -> &str {
        &self.node.member.name
    }

    /// What it has, and what of it the others had not confirmed.
    pub fn remains(&self) -> &Remains {
        &self.remains
    }

    /// The other servers, which will be members no more.
    ///
    /// # Errors
    /// A record is damaged.
    pub fn others(&self) -> Result<Vec<String>, MemberError> {
        let members = members(&self.remains.copy)?.into_iter();
        let others = members.filter(|member| member.raft_id().is_some() && member.name != self.name());
        Ok(others.map(|member| member.name).collect())
    }

    /// Those of them that answer.
    ///
    /// # Errors
    /// A record is damaged, or its certificate cannot be used.
    pub async fn living(&self, clock: &Clock) -> Result<Living, MemberError> {
        // Where a cluster has all its servers in one directory, it is known which of them run.
        let beside = self.dir.neighbours();
        let is_stopped =
            |name: &str| beside.iter().any(|dir| dir.0.ends_with(name) && matches!(identity::running(dir), Ok(None)));
        let mut others = members(&self.remains.copy)?;
        // A witness, too, may have what this one lacks.
        others.retain(|one| one.raft_id().is_some() && one.name != self.name() && !is_stopped(&one.name));
        let living = survivors::living(&self.dir, &self.node, &others, clock).await?;
        // A witness has no state with which to go on.
        let servers =
            others.iter().filter(|one| one.server_id.is_some()).filter_map(|one| living.get_key_value(&one.name));
        let most = servers.max_by_key(|(_, last)| **last).filter(|(_, last)| **last > self.remains.copy.position());
        let ahead = most.map(|(name, _)| name.clone());
        Ok(Living { names: living.into_keys().collect(), ahead })
    }

    /// Has it begin anew, alone. `dir` is where it was looked for: what the others have left running there ends. Its old store stays beside the new one.
    ///
    /// # Errors
    /// The disk does not take it. Nothing has changed then, or the same command ends it.
    pub async fn go_on(self, dir: &Path, clock: &Clock) -> Result<Begun, MemberError> {
        let Self { dir: own, node, remains } = self;
        let (mut copy, name) = (remains.copy, node.member.name.clone());
        let revision = copy.revision();
        let Alone { members, me, gone } = leave_alone(&mut copy, &name, now_s(clock))?;
        let next = next_store(&own);
        match fs::remove_dir_all(&next) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed("remove", &next)(error)),
            _ => {}
        }
        let peer = Peer { id: me.server_id.unwrap_or_default(), name: name.clone(), addr: me.transport.clone() };
        copy.begin(&node.cluster_id, peer, &next).await.map_err(failed("write", &next))?;
        believe_anew(&own.pki())?;
        if ClusterDir(dir.into()).load()?.is_some() {
            let mut cluster = LocalCluster::open(dir).map_err(|error| refused(in_one_line(&error)))?;
            cluster.give_up(&gone).await?;
        }
        let (store, old) = (own.store(), own.0.join(format!("store.before-{}", now_s(clock))));
        fs::rename(&store, &old).map_err(failed("rename", &store))?;
        take_place(&own)?;
        own.save_members(&members)?;
        Ok(Begun { cluster: node.cluster, name, transport: me.transport, at_s: None, revision, gone })
    }
}

fn next_store(dir: &NodeDir) -> PathBuf {
    dir.0.join("store.next")
}

/// Puts a new store where the old one was, also when an earlier try ended between the two steps.
fn take_place(dir: &NodeDir) -> Result<(), MemberError> {
    let (store, next) = (dir.store(), next_store(dir));
    // That file is the last to be written.
    if store.exists() || !next.join("identity.json").exists() {
        return Ok(());
    }
    fs::rename(&next, &store).and_then(|()| sync_directory(&dir.0)).map_err(failed("rename", &next))
}

#[cfg(test)]
mod tests;
