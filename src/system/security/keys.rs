//! Generates private keys. The algorithm is named, because rcgen's default differs between its versions, and a program
//! that embeds Phalanx chooses that version.

use rcgen::{KeyPair, PKCS_ECDSA_P256_SHA256, SignatureAlgorithm};

/// The algorithm of all new keys, and the only one for service account tokens.
static ALGORITHM: &SignatureAlgorithm = &PKCS_ECDSA_P256_SHA256;

pub(crate) fn generate() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(ALGORITHM)
}
