//! Backups that servers make by themselves, as `backup.yaml` in the cluster's directory says.
//!
//! ```yaml
//! to: /mnt/backups/phalanx                  # a directory that is there, or s3://BUCKET/FOLDER
//! every: 6h                                 # the default is 24h
//! keep: 28                                  # the newest; the default is 7
//! passphraseFile: /etc/phalanx/passphrase   # else whoever reads a backup has all Secrets
//! endpoint: https://minio.example:9000      # of a store that is not AWS's
//! by: n1                                    # the server that makes them; else the one that leads
//! ```
//! The file is read anew at each look, and a backup is made at once when it says something else. What was made last, and why nothing was, stands in
//! the store: whoever leads next goes on from there.
//!
//! Must never take a file for a backup that is not whole, nor remove the only one. Started by `member`.

use std::path::{Path, PathBuf};
use std::time::Duration;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use phalanx_objects::{EventType, ObjectRef, Recorder};
use phalanx_security::renewal::now_s;
use phalanx_store::{Consistency, ReplicatedStore, Store, Txn};
use phalanx_sys::errors::in_one_line;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::s3::{self, S3};
use super::{Place, ROOTS_KEY, passphrase, store_at, take_towards};
use crate::member::Shared;
use crate::membership::roster::is_among;

/// See [`Last`].
const LAST_KEY: &str = "/phalanx/backups";
const ENDING: &str = ".backup";
/// The time in its name, with other digits.
const TIME: &str = "00000000T000000Z";
const LOOK: Duration = Duration::from_secs(10);
/// What takes longer may hang.
const LONG: Duration = Duration::from_secs(3_600);
/// The least pause before what failed is tried again.
const AGAIN_S: i64 = 300;
/// So long a backup may be under way until another is begun: its server may have ended meanwhile.
const BEGUN_S: i64 = 3_600;
const EVERY_S_MIN: i64 = 60;
const COMPONENT: &str = "backup";
/// How much of a cluster's id stands in the names of its backups.
const ID_LETTERS: usize = 8;

/// `backup.yaml`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(super) struct Schedule {
    to: String,
    #[serde(default = "daily")]
    every: String,
    #[serde(default = "week")]
    keep: usize,
    passphrase_file: Option<PathBuf>,
    endpoint: Option<String>,
    by: Option<String>,
}

/// What has become of the backups.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", default)]
pub(super) struct Last {
    /// When the newest was made, in seconds since the epoch; 0: never.
    made_s: i64,
    /// When it was last tried.
    tried_s: i64,
    /// Why that came to nothing; empty if it did not.
    failure: String,
    /// It is one that [`prepare`] finds: it costs next to nothing to look at each time whether that is over.
    unprepared: bool,
    /// The server whose try is not over, as far as anybody has said; mostly empty. Whoever leads next begins no other beside it.
    maker: String,
    /// The [`Schedule`] of that try; null from earlier versions.
    schedule: Value,
    /// The newest one of this server's own file that somebody has tried. Servers may have files that differ: none tries anew because another did.
    #[serde(skip)]
    followed: Value,
}

fn daily() -> String {
    "24h".to_owned()
}

fn week() -> usize {
    7
}

impl Schedule {
    fn parse(text: &str) -> Result<Self, String> {
        let schedule: Self = phalanx_yaml::read(text)?;
        schedule.every_s()?;
        if schedule.keep == 0 {
            return Err("keep: at least 1".to_owned());
        }
        let to = &schedule.to;
        if !s3::is_s3(to) && !Path::new(to).is_absolute() {
            return Err(format!("to: {to:?} is neither a path from the root nor s3://BUCKET/FOLDER"));
        }
        Ok(schedule)
    }

    fn every_s(&self) -> Result<i64, String> {
        let every = self.every.parse::<SignedDuration>().ok().map(|every| every.as_secs());
        let every = every.filter(|every| *every >= EVERY_S_MIN);
        every.ok_or_else(|| format!("every: {:?} is no time such as 30m or 24h, of a minute at least", self.every))
    }

    /// Whether a backup is to be made now.
    fn is_due(&self, last: &Last, now_s: i64) -> Result<bool, String> {
        let every_s = self.every_s()?;
        // A clock that was ahead must not put it off.
        let over = |since_s: i64, pause_s: i64| now_s < since_s || now_s - since_s >= pause_s;
        // One may have been made, and old ones not removed.
        let is_over = match last.failure.is_empty() || last.made_s == last.tried_s {
            _ if !last.maker.is_empty() => over(last.tried_s, BEGUN_S.min(every_s)),
            true => over(last.made_s, every_s),
            false => over(last.tried_s, AGAIN_S.min(every_s)),
        };
        // Another place has no backup yet, and whatever else is new may be wrong.
        Ok(is_over || last.followed != json!(self))
    }

    /// What people should know; nothing where all is well.
    fn trouble(&self, last: &Last, now_s: i64) -> Option<String> {
        let newest = match Timestamp::from_second(last.made_s) {
            Ok(made) if last.made_s > 0 => format!("the newest is of {made}"),
            _ => "there is none yet".to_owned(),
        };
        let late_s = self.every_s().unwrap_or_default().saturating_mul(2).max(AGAIN_S);
        // A server that has ended over it can take back no more that it makes one.
        let is_under_way = !last.maker.is_empty() && (now_s - last.tried_s).abs() < BEGUN_S;
        match last.failure.as_str() {
            // What is to come was made by a clock that was ahead, and tells nothing of what has been made since.
            "" if !is_under_way && (now_s - last.made_s).abs() > late_s => {
                let by = self.by.as_deref().unwrap_or("the server that leads");
                Some(format!("no backup is made: {newest}; does {by} have backup.yaml, and run?"))
            }
            "" => None,
            why if last.made_s == 0 => Some(format!("none could be made yet: {why}")),
            why => Some(format!("the last one failed: {why}; {newest}")),
        }
    }
}

/// What the names of this cluster's backups begin with. Many clusters have the name that is the default, and may keep their backups in one place:
/// none is to remove another's.
fn title(member: &Shared) -> String {
    let node = &member.me.node;
    let id: String = node.cluster_id.chars().take(ID_LETTERS).collect();
    format!("{}-{id}", node.cluster)
}

/// The name of a backup of the cluster with this [`title`]. Names of one cluster are in the order of their times.
fn name(cluster: &str, at_s: i64) -> String {
    let at = Timestamp::from_second(at_s).unwrap_or_default().strftime("%Y%m%dT%H%M%SZ").to_string();
    format!("{cluster}-{at}{ENDING}")
}

/// When the backup of this name was made, and what stands behind that. `None`: it is somebody else's.
fn parts<'a>(name: &'a str, cluster: &str) -> Option<(&'a str, &'a str)> {
    let (time, rest) = name.strip_prefix(cluster)?.strip_prefix('-')?.split_at_checked(TIME.len())?;
    let shape: String = time.chars().map(|letter| if letter.is_ascii_digit() { '0' } else { letter }).collect();
    (shape == TIME).then_some((time, rest))
}

/// Which of the names that lie there may go: all but the newest backups, and what was begun before the newest and never became whole. The newest is
/// `made`: what has a later time is of a clock that was ahead, and goes first.
fn superfluous(names: &[String], cluster: &str, keep: usize, made: &str) -> Vec<String> {
    let now = parts(made, cluster).map_or("", |(time, _)| time);
    let ours = || names.iter().filter_map(move |name| parts(name, cluster).map(|(time, rest)| (time, rest, name)));
    let mut whole: Vec<(&str, &String)> =
        ours().filter(|(_, rest, _)| *rest == ENDING).map(|(time, _, name)| (time, name)).collect();
    whole.sort_by_key(|(time, _)| (*time <= now, *time));
    let newest = whole.last().map_or("", |(time, _)| *time);
    let begun = ours().filter(|(time, rest, _)| *time < newest && rest.starts_with(ENDING) && rest.ends_with(".tmp"));
    let old = whole.iter().take(whole.len().saturating_sub(keep)).map(|(_, name)| *name);
    old.chain(begun.map(|(_, _, name)| name)).cloned().collect()
}

/// Makes backups for as long as the server runs.
pub(crate) async fn follow(member: Shared) {
    let Some(registry) = member.registry() else { return };
    let (recorder, mut last) = (Recorder::start(registry.unasked()), Last::default());
    loop {
        let looked = look(&member, &recorder, &mut last);
        tokio::pin!(looked);
        let looked = match tokio::time::timeout(LONG, &mut looked).await {
            Ok(looked) => looked,
            Err(_) => {
                // It is waited for: each further try would hang, too, with one more thread.
                let why = "a backup has been under way for an hour; does the place answer where it is to go?";
                tell(&member, Some(why.to_owned()));
                looked.await
            }
        };
        tell(&member, looked.unwrap_or_else(Some));
        tokio::time::sleep(LOOK).await;
    }
}

/// Has `phalanx status` say what is wrong, if anything is.
fn tell(member: &Shared, trouble: Option<String>) {
    let Some(server) = &member.server else { return };
    let mut known = server.backups.lock();
    if *known != trouble
        && let Some(why) = &trouble
    {
        tracing::warn!(why, "backup.yaml");
    }
    *known = trouble;
}

/// Makes one if it is time and this server's turn, and says what people should know. `last` is what this server knows, which counts where the store
/// cannot be written: else it would make one at each look.
async fn look(member: &Shared, recorder: &Recorder, last: &mut Last) -> Result<Option<String>, String> {
    let path = member.me.dir.backup();
    let here = |why: String| format!("{}: {why}", path.display());
    let schedule = match tokio::fs::read(&path).await {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        bytes => {
            let bytes = bytes.map_err(|error| here(error.to_string()))?;
            let text = phalanx_yaml::text(&bytes).map_err(|error| here(error.to_string()))?;
            Schedule::parse(&text).map_err(here)?
        }
    };
    if let Some(by) = schedule.by.as_ref().filter(|by| !is_among(&member.roster.servers(), by)) {
        return Err(here(format!("by: there is no server {by:?}")));
    }
    let now_s = now_s(&member.me.credentials.clock);
    attend(member, recorder, &schedule, last, now_s).await
}

/// The same for what the file says.
async fn attend(
    member: &Shared,
    recorder: &Recorder,
    schedule: &Schedule,
    last: &mut Last,
    now_s: i64,
) -> Result<Option<String>, String> {
    let store = &member.as_server()?.store;
    let (found, _) = store.get(LAST_KEY, Consistency::Local).await.map_err(|error| error.to_string())?;
    let found: Last = found.and_then(|kv| serde_json::from_slice(&kv.value).ok()).unwrap_or_default();
    let may_be_over = !last.maker.is_empty() && found.tried_s == last.tried_s;
    // Whoever makes them may have had a clock that was ahead: what it has tried since is older.
    if found.tried_s > last.tried_s || may_be_over || last.tried_s > now_s {
        *last = Last { followed: std::mem::take(&mut last.followed), ..found };
        if last.maker == member.name() {
            // It was started anew since.
            last.maker.clear();
        }
    }
    let said = json!(schedule);
    let was_tried = last.schedule == said;
    // An earlier version does not say by which file it went. An upgrade is no change of this one.
    let is_unsaid = last.tried_s > 0 && last.schedule.is_null() && last.followed.is_null();
    if was_tried || is_unsaid {
        last.followed = said.clone();
    }
    let is_mine = match &schedule.by {
        Some(by) => by == member.name(),
        None => store.is_heard(),
    };
    // What was missing may be there by now, or something else is missing.
    let may_look = is_mine && was_tried && last.unprepared;
    let is_other = may_look && prepare(member, schedule).await.err().is_none_or(|why| why != last.failure);
    if is_other || (is_mine && schedule.is_due(last, now_s)?) {
        (last.tried_s, last.schedule, last.followed) = (now_s, said.clone(), said);
        (last.maker, last.unprepared) = (member.name().to_owned(), false);
        if let Err(why) = write(store, last).await {
            // It is wanted all the more.
            tracing::debug!(why, "no other server hears that a backup is under way");
        }
        let made = make(member, schedule, now_s, last).await;
        last.maker.clear();
        let (event_type, reason, message) = match &made {
            Ok(name) => (EventType::Normal, "BackedUp", format!("made the backup {name}")),
            Err(why) => (EventType::Warning, "BackupFailed", why.clone()),
        };
        recorder.record_on(&node(member.name()), event_type, reason, &message, COMPONENT, member.name());
        last.failure = made.err().unwrap_or_default();
        write(store, last).await?;
    }
    Ok(schedule.trouble(last, now_s))
}

/// Has all servers know it.
async fn write(store: &ReplicatedStore, last: &Last) -> Result<(), String> {
    let text = serde_json::to_vec(last).map_err(|error| error.to_string())?;
    store.txn(Txn::put(LAST_KEY, text)).await.map(drop).map_err(|error| error.to_string())
}

fn node(name: &str) -> ObjectRef {
    ObjectRef {
        api_version: "v1".to_owned(),
        kind: "Node".to_owned(),
        name: name.to_owned(),
        // Kubernetes' convention for nodes, by which `kubectl describe` finds them.
        uid: name.to_owned(),
        ..ObjectRef::default()
    }
}

/// The passphrase, and where the backups go; or what is missing on this server to make one.
async fn prepare(member: &Shared, schedule: &Schedule) -> Result<(Option<Vec<u8>>, Folder), String> {
    // A copy has nothing in plain text that the cluster encrypts.
    member.as_server()?.store.seal(ROOTS_KEY, Bytes::new()).map_err(|error| error.to_string())?;
    let secret = match schedule.passphrase_file.clone() {
        Some(path) => Some(blocking(move || passphrase(&path)).await?),
        None => None,
    };
    let folder = match s3::is_s3(&schedule.to) {
        true => {
            let (to, endpoint) = (schedule.to.clone(), schedule.endpoint.clone());
            let folder = blocking(move || S3::open(&to, endpoint.as_deref()).map_err(|error| error.to_string()));
            Folder::Store(Box::new(folder.await?))
        }
        false => {
            let to = PathBuf::from(&schedule.to);
            // One that is made here may lie below a disk that is not mounted. A disk of another machine may hang.
            let folder = blocking(move || match to.is_dir() {
                true => Ok(Folder::Directory(to)),
                false => {
                    let to = to.display();
                    Err(format!("backup.yaml names the directory {to}, which is not there; make it, or mount its disk"))
                }
            });
            folder.await?
        }
    };
    Ok((secret, folder))
}

/// Makes one, and removes those that are too many. Gives its name.
async fn make(member: &Shared, schedule: &Schedule, now_s: i64, last: &mut Last) -> Result<String, String> {
    last.unprepared = true;
    let (secret, folder) = prepare(member, schedule).await?;
    last.unprepared = false;
    let cluster = title(member);
    let name = name(&cluster, now_s);
    let next = match &folder {
        Folder::Directory(to) => to.clone(),
        // It is closed before it goes there.
        Folder::Store(_) => member.me.dir.store(),
    };
    let told = take_towards(member, Some(next)).await.map_err(|error| in_one_line(&error))?;
    let made = PathBuf::from(told["path"].as_str().unwrap_or_default());
    store_at(made, folder.place(&name), secret).await.map_err(|error| in_one_line(&error))?;
    last.made_s = now_s;
    folder
        .clear(&cluster, schedule.keep, &name)
        .await
        .map_err(|why| format!("made {name}, and cannot remove old ones: {why}"))?;
    Ok(name)
}

/// Where the backups of a cluster lie together.
enum Folder {
    Directory(PathBuf),
    Store(Box<S3>),
}

impl Folder {
    fn place(&self, name: &str) -> Place {
        match self {
            Self::Directory(dir) => Place::File(dir.join(name)),
            Self::Store(store) => Place::Store(Box::new(store.within(name))),
        }
    }

    /// Removes what is [`superfluous`] once `made` is there.
    async fn clear(&self, cluster: &str, keep: usize, made: &str) -> Result<(), String> {
        match self {
            Self::Directory(dir) => {
                let (dir, cluster, made) = (dir.clone(), cluster.to_owned(), made.to_owned());
                let cleared = blocking(move || {
                    let found = std::fs::read_dir(&dir).map_err(|error| error.to_string())?.flatten();
                    let names: Vec<String> = found.filter_map(|file| file.file_name().into_string().ok()).collect();
                    let remove = |name: String| std::fs::remove_file(dir.join(name)).map_err(|error| error.to_string());
                    superfluous(&names, &cluster, keep, &made).into_iter().try_for_each(remove)
                });
                cleared.await
            }
            Self::Store(store) => {
                let names = store.names().await.map_err(|error| error.to_string())?;
                for name in superfluous(&names, cluster, keep, made) {
                    store.within(&name).remove().await.map_err(|error| error.to_string())?;
                }
                let ours = |name: &str| parts(name, cluster).is_some_and(|(_, rest)| rest == ENDING);
                if let Err(error) = store.end_uploads(ours).await {
                    // All backups are there. Not everybody's keys may ask for this, nor does every store know it.
                    tracing::debug!(%error, "uploads that were broken off may still take room");
                }
                Ok(())
            }
        }
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T, String> + Send + 'static) -> Result<T, String> {
    tokio::task::spawn_blocking(work).await.map_err(|error| error.to_string())?
}

#[cfg(test)]
mod tests;
