//! Who has shown a certificate of the cluster's authority, or a token of the cluster.
//!
//! A client's certificate names it, as in Kubernetes: the common name is the user, organisations are its groups. As whom a request is judged
//! is in `user`, and what that one may do in `authorize`.

use rustls_pki_types::CertificateDer;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::user::{ACCOUNT_USER, User};
use phalanx_api::Status;
use phalanx_api::rbac::Ask;
use phalanx_objects::AccountUser;

/// May do everything, in any cluster.
pub(super) const MASTERS: &str = "system:masters";
/// The cluster's own machines, servers too: what those need beyond a node's rights they have from their store and over the transport.
pub(super) const NODES: &str = "system:nodes";
/// Every ServiceAccount.
pub(super) const ACCOUNTS: &str = "system:serviceaccounts";
/// What the name of a node's user begins with.
pub(super) const NODE_USER: &str = "system:node:";

/// A client whose certificate the cluster's authority signed, or who bears a token of the cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    pub user: String,
    pub groups: Vec<String>,
}

impl Identity {
    /// From the leaf of a verified chain; `None` when it names nobody.
    pub fn of_certificate(leaf: &CertificateDer<'_>) -> Option<Identity> {
        let (_, certificate) = X509Certificate::from_der(leaf.as_ref()).ok()?;
        let subject = certificate.subject();
        let user = subject.iter_common_name().next()?.as_str().ok()?.to_owned();
        let groups = subject.iter_organization().filter_map(|o| o.as_str().ok()).map(str::to_owned).collect();
        (!user.is_empty()).then_some(Identity { user, groups })
    }

    /// The bearer of a token, named as in Kubernetes.
    pub fn of_account(account: &AccountUser) -> Identity {
        let AccountUser { namespace, name } = account;
        Identity {
            user: format!("{ACCOUNT_USER}{namespace}:{name}"),
            groups: vec![ACCOUNTS.to_owned(), format!("{ACCOUNTS}:{namespace}"), "system:authenticated".to_owned()],
        }
    }

    /// Whether everything is allowed, whatever roles say.
    pub fn is_trusted(&self) -> bool {
        self.groups.iter().any(|group| group == MASTERS)
    }

    /// For paths that are no resource, without a look at roles.
    ///
    /// # Errors
    /// 403 with Kubernetes' words.
    pub fn authorize_path(&self, verb: &str, path: &str) -> Result<(), Status> {
        match self.is_trusted() {
            true => Ok(()),
            false => Err(User::of_identity(self).refused(&Ask::Path { verb, path }, "")),
        }
    }
}
