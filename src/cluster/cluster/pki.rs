//! The cluster's certificates and keys: credentials, renewal, CA rotation and certificate signing requests.

pub(crate) mod ca_rotation;
pub mod credentials;
pub(crate) mod csr_signer;
pub(crate) mod renewal;
pub(crate) mod roots;
pub mod token_key;
