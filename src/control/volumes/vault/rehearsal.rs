//! Reads all repositories of a destination back with only the passphrase, as after a disaster. Changes nothing.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use super::destination::{Files, Kind, attempt};
use super::keys::Password;
use super::session::{Resources, Rights, Session, View};
use super::{Destination, Repository, VaultError};
use crate::restic::{Invocation, tunnel};

/// Returns, for each `NAMESPACE/CLAIM` that has backups, their number or why they cannot all be restored. `scratch` is
/// a private directory.
pub async fn rehearse(
    destination: Arc<dyn Destination>,
    passphrase_file: Option<&Path>,
    scratch: &Path,
) -> Result<BTreeMap<String, Result<usize, VaultError>>, VaultError> {
    let folders = async |folder: &str| attempt("list", destination.location(), destination.folders(folder)).await;

    let mut results = BTreeMap::new();
    for namespace in folders("").await? {
        for claim in folders(&namespace).await? {
            // A folder with any other name is the operator's.
            let repository = Repository { namespace: namespace.clone(), claim };
            let Ok(files) = Files::new(destination.clone(), &repository) else { continue };

            let count = files.list(Kind::Snapshots).await?.len();
            if count > 0 {
                let result = read_back(&files, passphrase_file, scratch).await;
                results.insert(files.folder, result.map(|()| count));
            }
        }
    }
    Ok(results)
}

async fn read_back(files: &Files, passphrase_file: Option<&Path>, scratch: &Path) -> Result<(), VaultError> {
    let password = Password::File(passphrase_file.ok_or(VaultError::NoPassphrase)?.to_owned());
    let mut command = Invocation::new(scratch, &["check", "--quiet", "--no-lock", "--read-data"]);
    command.environment.push(password.variable());

    let session =
        Arc::new(Session::new(Resources::new(None, scratch), files.clone(), "", Rights::Read, View::default()));
    let checked = tunnel::run_locally(command, &session.secret, |connection| session.clone().serve(connection));
    let output = session.ended.run_until_cancelled(checked).await;

    match (session.failure(), output) {
        (Some(failure), _) => Err(failure),
        (None, output) => Ok(output.ok_or(VaultError::Ended)?.map(drop)?),
    }
}
