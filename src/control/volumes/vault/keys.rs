//! Creates a repository and keeps its two keys: the passphrase, for people and disasters, and a password for nodes,
//! which opens no other repository. Whichever still opens the repository adds the other.

use std::ffi::OsString;
use std::path::PathBuf;

use ring::hmac;
use serde_json::Value;

use super::VaultError;
use super::destination::{File, Kind};
use super::repository::Vault;
use super::session::Rights;
use crate::restic::ResticError;

/// The users that `restic key list` shows for the keys that a server has added. The operator's own keys always stay.
const PASSPHRASE_USER: &str = "phalanx-passphrase";
const NODES_USER: &str = "phalanx-nodes";
const KEY_BYTES_MAX: u64 = 64 << 10;

pub(super) enum Password {
    Nodes(String),
    /// The file with the passphrase.
    File(PathBuf),
}

impl Password {
    pub fn variable(&self) -> (&'static str, OsString) {
        match self {
            Self::Nodes(password) => ("RESTIC_PASSWORD", password.into()),
            Self::File(path) => ("RESTIC_PASSWORD_FILE", path.into()),
        }
    }
}

/// The IDs of a repository's keys.
pub(super) struct Keys {
    nodes: String,
    passphrase: String,
    /// Changes with either password.
    fingerprint: String,
}

impl Vault {
    pub async fn node_password(&self) -> Result<String, VaultError> {
        Ok(sign(&self.keeper.vaults.cluster.secret().await?, self.files.folder.as_bytes()))
    }

    /// Returns the ID of the key for nodes. Writes only if it is missing, because the destination may be read-only.
    pub async fn key_for_reading(&self) -> Result<String, VaultError> {
        let password = Password::Nodes(self.node_password().await?);
        let files = self.files.list(Kind::Keys).await?;

        let opening = self.keeper.opening.acquire().await;
        let found = self.find_key(&password, &files).await?;
        drop(opening);

        match found {
            Some(key) => Ok(key),
            None => self.prepare_keys().await,
        }
    }

    /// Makes sure that the repository exists and that both passwords open it. Returns the ID of the key for nodes.
    pub async fn prepare_keys(&self) -> Result<String, VaultError> {
        let passphrase = self.keeper.vaults.cluster.passphrase().await?;
        let node_password = self.node_password().await?;
        let fingerprint = sign(node_password.as_bytes(), &passphrase.content);

        let state = self.keeper.state(&self.files);
        let mut known = state.keys.lock().await;
        let files = self.files.list(Kind::Keys).await?;
        let exists = self.files.size(Kind::Config, "").await?.is_some();

        let has = |id: &str| files.iter().any(|file| file.name == id);
        let is_current = |keys: &&Keys| keys.fingerprint == fingerprint && has(&keys.nodes) && has(&keys.passphrase);
        if let Some(keys) = known.as_ref().filter(is_current).filter(|_| exists) {
            return Ok(keys.nodes.clone());
        }

        let _opening = self.keeper.opening.acquire().await;
        let for_nodes = Password::Nodes(node_password);
        let for_people = Password::File(passphrase.file);
        let found = if exists {
            (self.find_key(&for_nodes, &files).await?, self.find_key(&for_people, &files).await?)
        } else {
            (Some(self.create(&for_nodes, &files).await?), None)
        };
        let (nodes, passphrase) = match found {
            (Some(nodes), Some(passphrase)) => (nodes, passphrase),
            (Some(nodes), None) => (nodes, self.add_key(&for_nodes, &for_people).await?),
            (None, Some(passphrase)) => (self.add_key(&for_people, &for_nodes).await?, passphrase),
            (None, None) => return Err(VaultError::WrongPassphrase { location: self.files.location() }),
        };

        for file in files.iter().filter(|file| file.name != nodes && file.name != passphrase) {
            self.remove_if_ours(file).await?;
        }
        *known = Some(Keys { nodes: nodes.clone(), passphrase, fingerprint });
        Ok(nodes)
    }

    /// Creates the repository, and returns the ID of its key. `keys` are left from an attempt that was interrupted.
    async fn create(&self, password: &Password, keys: &[File]) -> Result<String, VaultError> {
        for kind in [Kind::Snapshots, Kind::Index, Kind::Data] {
            if !self.files.list(kind).await?.is_empty() {
                return Err(VaultError::NoConfig { location: self.files.location() });
            }
        }
        for key in keys {
            self.files.remove(Kind::Keys, &key.name).await?;
        }

        // A later default might be unreadable for the restic of some node.
        let (_, session) =
            self.restic(Rights::Keys, password, self.command(&["init", "--repository-version=2"])).await?;
        Ok(session.added_key().ok_or(ResticError::Unreadable("the new key"))?)
    }

    /// Returns the ID of the key that a password opens.
    async fn find_key(&self, password: &Password, files: &[File]) -> Result<Option<String>, VaultError> {
        let text = match self.restic(Rights::Read, password, self.command(&["key", "list", "--json"])).await {
            Err(ResticError::WrongPassword) => return Ok(None),
            listed => listed?.0,
        };

        // Some versions print short IDs.
        let keys: Vec<Value> = serde_json::from_str(&text).unwrap_or_default();
        let current = keys.iter().find(|key| key["current"] == true).and_then(|key| key["id"].as_str());
        let file = current.and_then(|id| files.iter().find(|file| file.name.starts_with(id)));
        Ok(Some(file.ok_or(ResticError::Unreadable("the current key"))?.name.clone()))
    }

    async fn add_key(&self, working: &Password, new: &Password) -> Result<String, VaultError> {
        let mut command = self.command(&["key", "add"]);
        let (user, file) = match new {
            Password::Nodes(password) => {
                command.input.clone_from(password);
                (NODES_USER, "/dev/stdin".into())
            }
            Password::File(path) => (PASSPHRASE_USER, path.into()),
        };
        command.arguments.extend(["--user".into(), user.into(), "--new-password-file".into(), file]);

        let (_, session) = self.restic(Rights::Keys, working, command).await?;
        Ok(session.added_key().ok_or(ResticError::Unreadable("the new key"))?)
    }

    async fn remove_if_ours(&self, file: &File) -> Result<(), VaultError> {
        let content = self.files.read(Kind::Keys, &file.name, 0..file.bytes.min(KEY_BYTES_MAX)).await?;
        let key: Value = content.and_then(|content| serde_json::from_slice(&content).ok()).unwrap_or_default();
        if matches!(key["username"].as_str(), Some(PASSPHRASE_USER | NODES_USER)) {
            self.files.remove(Kind::Keys, &file.name).await?;
        }
        Ok(())
    }
}

fn sign(secret: &[u8], text: &[u8]) -> String {
    hex::encode(hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, secret), text))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// It opens the existing repositories.
    #[test]
    fn the_password_for_nodes_never_changes() {
        assert_eq!(sign(&[1; 32], b"shop/db"), "2e5d18d51c7d7c8eaf0f1fcaab7b4425db3014f88607b856447df7ac407ae5ad");
    }
}
