//! Whom the cluster trusts, at one moment: by the word of its store, and not by what one server has heard last.
//!
//! ```text
//!   the store's roots, as of a revision ──▶ certificates of others, joining     read when they are signed
//!                                       └─▶ agents and witnesses                at each start, and every hour
//! ```
//! What a member is told may have been on its way for long. So it comes with the revision of the store as of which it is true, and nobody goes back
//! to an earlier one (`credentials`): a root that is gone never returns, whoever has its key. Certificates are no secret, and any member may ask.
//! Must never be answered from the memory of a server.

use std::sync::Arc;
use std::time::Duration;

use phalanx_actors::Backoff;
use phalanx_sys::errors::in_one_line;
use phalanx_transport::{Remote, Transport};
use serde::{Deserialize, Serialize};

use super::credentials::Credentials;
use super::renewal::Renewing;
use crate::member::MemberError;
use crate::membership::roster::MEMBERSHIP_PATH;
use crate::membership::{Membership, MembershipError};
use phalanx_security::Authority;
use phalanx_store::{Consistency, Revision};

/// How often a member that is no server asks. What changes while it is there it is told (`replacement`), or does not need for years.
const ASK_EVERY: Duration = Duration::from_secs(3_600);
/// After questions that nobody has answered.
const RETRIES: Backoff = Backoff::doubling(Duration::from_secs(1), ASK_EVERY);

/// The cluster's roots at one moment, for who signs.
pub(crate) struct RootsNow {
    /// The one that signs.
    pub authority: Authority,
    /// All that are trusted, PEM.
    pub roots_pem: String,
    /// As of which revision of the store; 0 while the cluster has had one alone.
    pub as_of: Revision,
}

impl RootsNow {
    /// As a majority of the servers has them.
    pub async fn read(membership: &Membership, credentials: &Credentials) -> Result<Self, MembershipError> {
        if let Some((roots, as_of)) = membership.roots(Consistency::Linearizable).await? {
            return Ok(Self { authority: roots.signing(&credentials.clock)?, roots_pem: roots.bundle_pem(), as_of });
        }
        // Its servers have that one on disk.
        Ok(credentials.roots_known()?)
    }
}

/// A member asks a server whom the cluster trusts.
#[derive(Serialize, Deserialize)]
struct RootsRequest;

/// What it is told.
#[derive(Serialize, Deserialize)]
struct RootsTold {
    /// All of them, PEM.
    roots_pem: String,
    /// See [`RootsNow::as_of`].
    as_of: Revision,
}

impl Remote for RootsRequest {
    const NAME: &'static str = "Roots";
    type Reply = RootsTold;
}

/// Answers [`RootsRequest`]. Called on servers.
pub(crate) fn serve(transport: &Transport, credentials: &Arc<Credentials>, membership: &Membership) {
    let (credentials, membership) = (credentials.clone(), membership.clone());
    transport.serve(MEMBERSHIP_PATH, move |_, RootsRequest| {
        let (credentials, membership) = (credentials.clone(), membership.clone());
        async move {
            let now = RootsNow::read(&membership, &credentials).await.map_err(|error| in_one_line(&error))?;
            Ok(RootsTold { roots_pem: now.roots_pem, as_of: now.as_of })
        }
    });
}

/// Has a member that is no server hear of the roots, also of what has changed while it was away.
pub(crate) async fn follow(member: &Renewing) {
    let mut failures: u32 = 0;
    loop {
        let pause = match hear(member).await {
            Ok(()) => {
                failures = 0;
                ASK_EVERY
            }
            Err(error) => {
                tracing::debug!(error = in_one_line(&error), "it is not known whom the cluster trusts; asking again");
                let pause = RETRIES.delay(failures, 0.0);
                failures = failures.saturating_add(1);
                pause
            }
        };
        tokio::time::sleep(pause).await;
    }
}

async fn hear(member: &Renewing) -> Result<(), MemberError> {
    let told = member.ask_servers(&RootsRequest).await?;
    if told.as_of > 0 {
        member.me.credentials.trust(&told.roots_pem, told.as_of, &member.transport)?;
    }
    Ok(())
}
