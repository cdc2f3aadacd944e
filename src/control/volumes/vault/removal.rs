//! Removes snapshots from a repository, and frees their space. The leader or a user has decided which.

use serde::Deserialize;

use super::destination::Kind;
use super::keys::Password;
use super::protocol::{Removed, Selection};
use super::repository::Vault;
use super::session::Rights;
use super::{SHORT_ID_CHARS, VaultError};
use crate::restic::ResticError;

/// The output of `restic cat config`.
#[derive(Deserialize)]
struct Config {
    id: String,
}

impl Vault {
    /// Removes obsolete snapshots and unused data. If the repository is in use, that is left to the next verification.
    pub async fn expire(&self, snapshots: &[String]) -> Result<(), VaultError> {
        let state = self.keeper.state(&self.files);
        let Ok(_alone) = state.usage.try_write() else { return Ok(()) };

        let mut forget = vec!["forget", "--quiet"];
        forget.extend(snapshots.iter().map(String::as_str));
        let expired = async {
            if !snapshots.is_empty() {
                self.maintain(&forget).await?;
            }
            self.rescue().await
        };
        match expired.await {
            Err(ResticError::Locked) => Ok(()),
            expired => Ok(expired?),
        }
    }

    /// Removes what a user has selected, after the running jobs. Works on a full destination, and in a damaged
    /// repository.
    pub async fn forget(&self, selection: &Selection) -> Result<Removed, VaultError> {
        let state = self.keeper.state(&self.files);
        let _alone = state.usage.write().await;

        let mut removed = Removed::default();
        for file in self.files.list(Kind::Snapshots).await? {
            if matches!(selection, Selection::Snapshots(ids) if !ids.iter().any(|id| is_named(&file.name, id))) {
                continue;
            }
            self.files.remove(Kind::Snapshots, &file.name).await?;
            removed.snapshots.push(file.name[..SHORT_ID_CHARS].to_owned());
        }

        match selection {
            Selection::All => self.erase().await?,
            Selection::Snapshots(_) if removed.snapshots.is_empty() => {}
            Selection::Snapshots(_) => removed.unpruned = self.rescue().await.err().map(VaultError::from),
        }
        Ok(removed)
    }

    /// In this order, a new backup can use whatever an interruption leaves.
    async fn erase(&self) -> Result<(), VaultError> {
        for kind in [Kind::Index, Kind::Data, Kind::Locks, Kind::Config, Kind::Keys] {
            if kind == Kind::Config {
                self.files.remove(kind, "").await?;
                continue;
            }
            for file in self.files.list(kind).await? {
                self.files.remove(kind, &file.name).await?;
            }
        }
        Ok(())
    }

    /// Prunes even if there is no room for a new index, by removing the old one first. If that is interrupted, the next
    /// backup repairs the index.
    async fn rescue(&self) -> Result<(), ResticError> {
        match self.prune().await {
            Err(ResticError::Vault(VaultError::Destination { is_full: true, .. })) => {}
            pruned => return pruned,
        }

        let config = self.maintain(&["cat", "config", "--no-lock"]).await?;
        let config: Config =
            serde_json::from_str(&config).map_err(|_| ResticError::Unreadable("the repository's ID"))?;
        self.maintain(&["prune", "--quiet", "--unsafe-recover-no-free-space", &config.id]).await?;
        Ok(())
    }

    /// On a full destination, only the packs go that have no data in use.
    async fn prune(&self) -> Result<(), ResticError> {
        match self.maintain(&["prune", "--quiet"]).await {
            Err(ResticError::Vault(VaultError::Destination { .. })) => {
                self.maintain(&["prune", "--quiet", "--max-repack-size=0"]).await.map(drop)
            }
            pruned => pruned.map(drop),
        }
    }

    async fn maintain(&self, arguments: &[&str]) -> Result<String, ResticError> {
        self.remove_stale_locks().await?;
        let password = Password::Nodes(self.node_password().await?);

        let output = self.restic(Rights::Prune, &password, self.command(arguments)).await.map(|(text, _)| text);
        if output.is_err() {
            self.release_locks().await;
        }
        output
    }
}

fn is_named(file: &str, id: &str) -> bool {
    id.len() >= SHORT_ID_CHARS && file.starts_with(id)
}
