//! The cryptography behind TLS connections.

use rustls::crypto::CryptoProvider;

/// The rustls provider that is backed by ring. It has no post-quantum key exchange.
#[expect(deprecated, reason = "the post-quantum provider would add AWS-LC to every build")]
pub fn provider() -> CryptoProvider {
    rustls::crypto::ring::default_provider()
}
