//! What `phalanx_embedded` needs from the private parts of a member.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use phalanx_security::join::MemberRecord;
use phalanx_security::{AuthorityError, TokenRole};
use phalanx_sharding::Host;
use phalanx_transport::{AskError, Transport};

use super::Shared;
use super::identity::NodeIdentity;
use super::server::Server;
use crate::api_server::View;
use crate::membership::MembershipError;
use crate::membership::removal::Removal;
use crate::pki::credentials::Credentials;

/// Returns the member's record with its advertised address.
pub fn advertised_record(me: &NodeIdentity) -> MemberRecord {
    me.record()
}

/// Returns an administrator's kubeconfig for the server at `url`.
pub fn kubeconfig(credentials: &Credentials, cluster: &str, url: &str) -> Result<String, AuthorityError> {
    credentials.kubeconfig(cluster, url)
}

/// Returns the server's parts, or the message for a member that is no server.
pub fn server(member: &Shared) -> Result<&Server, String> {
    member.as_server()
}

/// Returns the URL for the server's clients.
pub fn url(server: &Server) -> String {
    server.url()
}

/// Creates a join token.
pub async fn create_token(
    member: &Shared,
    server: &Server,
    role: TokenRole,
    ttl_s: u64,
) -> Result<String, MembershipError> {
    server.create_token(&member.me.credentials, role, ttl_s).await
}

/// Returns the metrics of the member that has this transport.
pub async fn metrics(transport: &Transport, timeout: Duration) -> Result<String, AskError> {
    super::metrics::fetch(transport, transport.node(), timeout).await
}

/// Returns the handle that removes members.
pub fn removal(member: &Shared, server: &Server) -> Removal {
    server.removal(member.name(), &member.me.credentials)
}

/// Returns the gateway's view of the cluster.
pub fn view(member: &Shared) -> View {
    member.view()
}

/// Keeps connections to all members, and not only to the servers.
pub fn connect_all(member: &Shared) {
    member.roster.connect_all();
}

/// Includes the program's actors in the member's status, tree and metrics.
pub fn register_host(member: &Shared, host: &Arc<Host>) {
    member.host.get_or_init(|| Arc::downgrade(host));
}

/// Marks the node as shut down, so that it accepts no pods until its next start.
pub fn mark_shut_down(member: &Shared) {
    member.shut_down.store(true, Ordering::Relaxed);
}

/// Stops the server as if its process had died.
pub async fn abort(server: &Server) {
    server.abort().await;
}
