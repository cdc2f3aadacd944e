//! The identity of a client with a certificate or a token of this cluster.
//!
//! As in Kubernetes, a certificate's common name is the user, and its organizations are the groups. The effective user
//! is in `user`, and its permissions are in `authorize`.

use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::user::ACCOUNT_USER;
use phalanx_objects::AccountUser;

/// The group that may do everything, in any cluster.
pub(super) const MASTERS: &str = "system:masters";
/// The group of the cluster's machines, including servers. Servers need no further API permissions, because they use
/// their store and the transport.
pub(super) const NODES: &str = "system:nodes";
/// The group of all service accounts.
pub(super) const ACCOUNTS: &str = "system:serviceaccounts";
/// The prefix of a node's user name.
pub(super) const NODE_USER: &str = "system:node:";

/// A client with a certificate from the cluster's CA, or with a token of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub groups: Vec<String>,
}

impl Identity {
    /// Reads the leaf of a verified chain; `None` if it names no user.
    pub fn of_certificate(leaf: &CertificateDer<'_>) -> Option<Identity> {
        let (_, certificate) = X509Certificate::from_der(leaf.as_ref()).ok()?;
        let subject = certificate.subject();
        let user = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let groups = subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
        (!user.is_empty()).then_some(Identity { user, groups })
    }

    /// The identity of a service account, named as in Kubernetes.
    pub fn of_account(account: &AccountUser) -> Identity {
        let AccountUser { namespace, name } = account;
        Identity {
            user: format!("{ACCOUNT_USER}{namespace}:{name}"),
            groups: vec![ACCOUNTS.to_owned(), format!("{ACCOUNTS}:{namespace}"), "system:authenticated".to_owned()],
        }
    }
}
