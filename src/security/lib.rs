//! Who somebody is, and what only some may read: keys, what they sign, and what they close.
//!
//! ```text
//! authority, roots        the cluster's own, and what it has signed; `renewal`: when that is made anew
//! token, join             how a machine comes to its certificate; `given`: by which it asks for the next one
//! requests, kubeconfig    certificates of clients, and the file that carries one
//! service_account         the tokens of pods; `account_keys`: which keys sign them, and which are believed
//! at_rest, sealed         what is encrypted in the store, and files that a passphrase opens
//! aws                     requests that Amazon's stores believe
//! files                   how secrets are written
//! ```
//! Must never: send or log a private key, or accept a certificate or token that it cannot verify. Whatever it writes
//! that is secret is readable by its owner only. Called by `cluster` (assembly, joining, backups), `gateway` (TLS) and the CLI.
#![forbid(unsafe_code)]

pub mod account_keys;
pub mod at_rest;
mod authority;
pub mod aws;
mod files;
mod issued;
pub mod join;
mod kubeconfig;
pub mod renewal;
mod requests;
mod roots;
pub mod sealed;
pub mod service_account;
mod token;

pub use authority::{
    Authority, AuthorityError, ClientIdentity, IssuedCertificate, NODE_CERT_DAYS, NodeRequest, certificate_life,
    certificate_window, certificates, fingerprint, last_beginning_s, node_user,
};
pub use files::{FileError, read_to_string, write_atomic, write_secret};
pub use issued::{GivenCertificate, key_of_request};
pub use kubeconfig::{
    Kubeconfig, ended_advice, render as render_kubeconfig, renewed as renewed_kubeconfig,
    renewed_by as kubeconfig_renewed_by, with_servers as kubeconfig_with,
};
pub use requests::subject_of_request;
pub use roots::{Haste, Roots};
pub use token::{JoinToken, TOKEN_TTL_HOURS_DEFAULT, TokenError, TokenRecord, TokenRole};

/// The user of the kubeconfig that a new cluster writes.
pub const ADMIN_USER: &str = "kubernetes-admin";
/// Its group, which may do everything.
pub const ADMIN_GROUP: &str = "system:masters";
