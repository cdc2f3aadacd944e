//! Reads a repository back, finds the snapshots that have lost data, and prepares a repair.
//!
//! Only the exit code of `restic check` is used. To learn what is damaged, it runs on views of the repository that lack
//! some snapshots. Must never remove a file: a damaged pack may have the only copy of intact data.

use std::collections::HashSet;

use phalanx_api::volume_data::Snapshot;
use ring::digest::{Context, SHA256};
use serde::{Deserialize, Serialize};

use super::destination::{File, Kind};
use super::keys::Password;
use super::repository::Vault;
use super::session::{Rights, View};
use super::{SHORT_ID_CHARS, VaultError};
use crate::restic::ResticError;

/// How much of a file is in memory while it is hashed.
const PIECE_BYTES: u64 = 8 << 20;

/// What to check. The index and the directories of all snapshots always are.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inspection {
    /// All data is read back if there is at most this much, or if the check fails.
    pub read_bytes_max: u64,
    /// The short IDs of snapshots that were found broken. They are examined again only if all data is read.
    pub broken: Vec<String>,
}

/// The state of a repository.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Verdict {
    /// Whether all data was read back.
    pub is_read: bool,
    /// Set if the index names files that are missing or damaged, so that new backups would rely on them.
    pub needs_repair: Option<String>,
    /// The short IDs of the snapshots that lack data. Unknown while the repository needs a repair.
    pub broken: Vec<String>,
    /// Oldest first.
    pub snapshots: Vec<Snapshot>,
}

impl Verdict {
    pub fn is_whole(&self) -> bool {
        self.needs_repair.is_none() && self.broken.is_empty()
    }
}

/// What a run of `restic check` has found, if anything.
type Finding = Option<String>;

impl Vault {
    pub async fn inspect(&self, inspection: &Inspection) -> Result<Verdict, VaultError> {
        let state = self.keeper.state(&self.files);
        let _usage = state.usage.read().await;

        let mut snapshots = self.snapshots(&HashSet::new()).await?;
        snapshots.sort_by_key(|stored| stored.time_us);
        let mut verdict = Verdict::default();
        verdict.snapshots.extend(snapshots.into_iter().map(|stored| stored.snapshot));

        let all: Vec<String> = self.files.list(Kind::Snapshots).await?.into_iter().map(|file| file.name).collect();
        let packs = self.files.list(Kind::Data).await?;
        if all.is_empty() && packs.is_empty() {
            return Ok(verdict);
        }
        if self.files.size(Kind::Config, "").await?.is_none() {
            return Err(VaultError::NoConfig { location: self.files.location() });
        }
        verdict.is_read = packs.iter().map(|pack| pack.bytes).sum::<u64>() <= inspection.read_bytes_max;

        let (known, others): (Vec<String>, Vec<String>) =
            all.iter().cloned().partition(|id| inspection.broken.iter().any(|short| id.starts_with(short)));
        let expects_success = known.is_empty() || !verdict.is_read;
        if expects_success && self.check(&all, &others, verdict.is_read).await?.is_none() {
            verdict.broken = known.iter().map(|id| id[..SHORT_ID_CHARS].to_owned()).collect();
            return Ok(verdict);
        }

        verdict.is_read = true;
        verdict.needs_repair = self.check(&all, &[], true).await?;
        if verdict.needs_repair.is_none() {
            verdict.broken = self.find_broken(&all).await?;
        }
        Ok(verdict)
    }

    /// Bisects the snapshots of a repository whose index and packs are intact.
    async fn find_broken(&self, all: &[String]) -> Result<Vec<String>, VaultError> {
        let mut broken = Vec::new();
        let mut suspects = vec![all];
        while let Some(group) = suspects.pop() {
            if self.check(all, group, false).await?.is_none() {
                continue;
            }
            match group {
                [] => {}
                [id] => broken.push(id[..SHORT_ID_CHARS].to_owned()),
                _ => suspects.extend(<[_; 2]>::from(group.split_at(group.len() / 2))),
            }
        }

        broken.sort();
        Ok(broken)
    }

    /// Checks the repository as if it had only the snapshots `visible`.
    async fn check(&self, all: &[String], visible: &[String], reads_data: bool) -> Result<Finding, VaultError> {
        let view = View::without(all.iter().filter(|id| !visible.contains(id)).cloned().collect());
        let mut command = self.command(&["check", "--quiet", "--no-lock"]);
        command.arguments.extend(reads_data.then(|| "--read-data".into()));

        let password = Password::Nodes(self.node_password().await?);
        match self.restic_with(view, Rights::Read, &password, command).await {
            Ok(_) => Ok(None),
            Err(ResticError::Failed(finding)) => Ok(Some(finding)),
            Err(ResticError::Vault(lost @ VaultError::LostFile { .. })) => Ok(Some(lost.to_string())),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes an index without the packs that are missing or damaged. Returns the IDs of the files that a backup must
    /// not see to use only that index.
    pub async fn reindex(&self) -> Result<HashSet<String>, VaultError> {
        let mut hidden = HashSet::new();
        for kind in [Kind::Data, Kind::Index, Kind::Snapshots] {
            for file in self.files.list(kind).await? {
                if !self.is_intact(kind, &file).await? {
                    hidden.insert(file.name);
                }
            }
        }

        // Newer versions call this `repair index`, and keep the old name.
        let command = self.command(&["rebuild-index", "--quiet"]);
        let password = Password::Nodes(self.node_password().await?);
        let (_, session) = self.restic_with(View::without(hidden.clone()), Rights::Reindex, &password, command).await?;

        hidden.extend(session.superseded());
        Ok(hidden)
    }

    /// Returns a view whose index has whatever the packs contain, including the intact parts of damaged ones.
    pub async fn salvage(&self) -> Result<View, VaultError> {
        let index = self.files.list(Kind::Index).await?;
        let view = View::without(index.into_iter().map(|file| file.name).collect());

        let command = self.command(&["rebuild-index", "--quiet"]);
        let password = Password::Nodes(self.node_password().await?);
        let (_, session) = self.restic_with(view.clone(), Rights::Salvage, &password, command).await?;
        Ok(View { extra_index: session.held_index(), ..view })
    }

    /// Whether a file has the SHA-256 that is its name.
    async fn is_intact(&self, kind: Kind, file: &File) -> Result<bool, VaultError> {
        let mut hash = Context::new(&SHA256);
        for start in (0..file.bytes).step_by(PIECE_BYTES as usize) {
            let range = start..file.bytes.min(start + PIECE_BYTES);
            let piece = self.files.read(kind, &file.name, range).await?.unwrap_or_default();

            let update = move || {
                hash.update(&piece);
                hash
            };
            hash = phalanx_sys::spawn_blocking(update).await.map_err(|error| VaultError::Cluster(error.to_string()))?;
        }
        Ok(hex::encode(hash.finish()) == file.name)
    }
}
