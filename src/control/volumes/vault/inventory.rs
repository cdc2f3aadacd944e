//! Lists what the destination holds, including the backups of deleted namespaces. The API server decides who may ask.

use std::collections::BTreeSet;

use phalanx_api::volume_data::Backups;
use phalanx_transport::{Remote, Transport};
use serde::{Deserialize, Serialize};

use super::client::{SEARCH_TIMEOUT, has_no_backups};
use super::destination::attempt;
use super::protocol::{PATH, Stored, unanswered};
use super::{VaultError, Vaults, validate};

/// Asks a server for the names of the namespaces that have repositories.
#[derive(Serialize, Deserialize)]
pub(super) struct Namespaces {
    /// Whether to leave out the destinations of other servers.
    is_local: bool,
}

impl Remote for Namespaces {
    const NAME: &'static str = "Namespaces";
    type Reply = Result<BTreeSet<String>, VaultError>;
}

/// Asks a server for the snapshots of all namespaces that have had a name.
#[derive(Serialize, Deserialize)]
pub(super) struct ListAll {
    namespace: String,
    claim: Option<String>,
}

impl Remote for ListAll {
    const NAME: &'static str = "ListAll";
    type Reply = Result<Backups, VaultError>;
}

/// Returns the names of the namespaces that have repositories, whether they exist or not.
pub async fn namespaces(transport: &Transport) -> Result<BTreeSet<String>, VaultError> {
    ask_namespaces(transport, transport.node(), Namespaces { is_local: false }).await
}

/// Like [`list`](super::list), but includes the snapshots of deleted namespaces with that name.
pub async fn list_all(transport: &Transport, namespace: &str, claim: Option<&str>) -> Result<Backups, VaultError> {
    let server = transport.node();
    let list = ListAll { namespace: namespace.to_owned(), claim: claim.map(str::to_owned) };
    transport.ask(server, PATH, &list, SEARCH_TIMEOUT).await.map_err(|error| unanswered(server, error))?
}

impl Vaults {
    pub(super) async fn namespaces(&self, request: Namespaces) -> Result<BTreeSet<String>, VaultError> {
        if request.is_local {
            let destination = self.cluster.destination().await?;
            let folders = attempt("list", destination.location(), destination.folders("")).await?;
            // A folder with any other name is the operator's.
            return Ok(folders.into_iter().filter(|name| validate(name, None).is_ok()).collect());
        }

        let mut answers = Vec::new();
        for server in self.keepers(&self.settings().await?) {
            answers.push(ask_namespaces(&self.transport, &server, Namespaces { is_local: true }).await);
        }

        let any_answered = answers.iter().any(Result::is_ok);
        let mut names = BTreeSet::new();
        for answer in answers {
            match answer {
                Err(error) if any_answered && has_no_backups(&error) => {}
                answer => names.extend(answer?),
            }
        }
        Ok(names)
    }

    pub(super) async fn list_all(&self, request: ListAll) -> Result<Backups, VaultError> {
        let ListAll { namespace, claim } = request;
        validate(&namespace, claim.as_deref())?;

        Ok(listing(self.search(&self.settings().await?, &namespace, claim.as_deref()).await?))
    }
}

/// Separates the snapshots of a search from its unreadable repositories.
pub(super) fn listing(found: Vec<(String, Stored)>) -> Backups {
    let mut backups = Backups::default();
    for (_, stored) in found {
        match stored.failure {
            Some(failure) => drop(backups.unreadable.insert(stored.snapshot.claim, failure)),
            None => backups.items.push(stored.snapshot),
        }
    }
    backups
}

async fn ask_namespaces(
    transport: &Transport,
    server: &str,
    request: Namespaces,
) -> Result<BTreeSet<String>, VaultError> {
    transport.ask(server, PATH, &request, SEARCH_TIMEOUT).await.map_err(|error| unanswered(server, error))?
}
