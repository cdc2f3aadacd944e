//! The released items of `phalanx_security`.

pub use phalanx_security::{
    ADMIN_GROUP, ADMIN_USER, Authority, AuthorityError, ClientIdentity, FileError, GivenCertificate, Haste,
    IssuedCertificate, JoinToken, Kubeconfig, NODE_CERT_DAYS, NodeRequest, Roots, TOKEN_TTL_HOURS_DEFAULT, TokenError,
    TokenRecord, TokenRole, certificate_life, certificate_window, certificates, ended_advice, fingerprint,
    is_cluster_root, key_of_request, kubeconfig_renewed_by, kubeconfig_with, last_beginning_s, node_user,
    read_to_string, render_kubeconfig, renewed_kubeconfig, subject_of_request, write_atomic, write_secret,
};

modules! {
    from phalanx_security;
    account_keys { AccountKeys, EARLIER_KEYS_MAX }
    at_rest { EncryptionFile, KEY_BYTES, KeyError, KeySource }
    aws { AwsKeys, AwsRequest, checksum, encoded_path, encoded_query }
    join {
        CLOCK_SKEW_MAX_S, JOIN_PATH, JoinError, JoinRequest, JoinResponse, MemberRecord, Returning, answers,
        check_clock, join, join_by, server_time,
    }
    proxy { Proxies }
    renewal { Clock, Life, RENEW_AFTER, RootStep, Stage, known_for_long_s, now_s, root_step, signing, system_clock }
    sealed { is_sealed, open, seal }
    service_account {
        AccountKey, AccountTokenError, ISSUER, NamedUid, SecretClaims, TokenClaims, TokenSubject, mark_of,
    }
    trust { Trust }
    unverified { verifier }
}
