//! The errors of `connect`, and what the driver's errors mean for a request.

use std::error::Error;
use std::io;

use phalanx_sharding::StorageError;
use rustls::CertificateError;
use tokio_postgres::error::{Severity, SqlState};

pub(crate) const NO_CONNECTION: &str = "it does not answer, or a pooler in front of it has no free connection";
pub(crate) const INCOMPLETE: &str = "its tables are incomplete; finish restoring them, or see \"Failovers and restores\" \
    in docs/embed/postgres.md";
const ALWAYS_VERIFIED: &str = "unlike libpq, Phalanx verifies the certificate and the host even with sslmode=require";

/// Why [`Postgres::connect`](crate::Postgres::connect) has failed. It never contains the password.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum PostgresError {
    /// The URL is malformed, or has a parameter that is not supported.
    #[error("the PostgreSQL URL is invalid: {0}")]
    Url(String),
    /// The certificates that verify the server cannot be loaded.
    #[error("cannot load the certificate authorities for PostgreSQL: {0}")]
    Certificates(String),
    /// The server cannot be reached or verified, accepts no writes, or has rejected the role.
    #[error("cannot connect to PostgreSQL at {hosts}: {reason}")]
    Connect {
        /// The hosts of the URL.
        hosts: String,
        /// What went wrong.
        reason: String,
    },
    /// The tables cannot be created or read.
    #[error("cannot set up the tables in PostgreSQL: {0}")]
    Schema(String),
    /// A later version of Phalanx has created or converted the tables.
    #[error("the tables in PostgreSQL have format {0}, which is newer than this program's; upgrade Phalanx")]
    NewerSchema(i32),
}

/// Returns the message of an error with those of its causes. It omits a server's details, which can quote a row.
pub(crate) fn describe(error: &tokio_postgres::Error) -> String {
    if let Some(error) = error.as_db_error() {
        let message = error.message();
        // PgBouncer gives all its errors this code, and does not name itself.
        if *error.code() == SqlState::PROTOCOL_VIOLATION {
            return format!("{message} (behind a pooler such as PgBouncer, see \"Poolers\" in docs/embed/postgres.md)");
        }
        return message.to_owned();
    }

    let chain = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
    let message = chain.map(ToString::to_string).collect::<Vec<_>>().join(": ");
    match certificate_advice(error) {
        Some(advice) => format!("{message} ({ALWAYS_VERIFIED}; {advice})"),
        None => message,
    }
}

/// Returns advice if the server's certificate was rejected.
fn certificate_advice(error: &tokio_postgres::Error) -> Option<&'static str> {
    let handshake = error.source()?.downcast_ref::<io::Error>()?.get_ref()?;
    let rustls::Error::InvalidCertificate(fault) = handshake.downcast_ref()? else { return None };

    Some(match fault {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => {
            "set sslrootcert to a PEM file with its authority, or with the certificate itself if it is self-signed"
        }
        CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => {
            "use a host that the certificate has as a subject alternative name"
        }
        _ => "the server needs a current certificate for this host, with CA:FALSE, that sslrootcert vouches for",
    })
}

/// Returns the messages of all hosts, because the last one is often only a standby's.
pub(crate) fn describe_all(errors: &[tokio_postgres::Error]) -> String {
    let mut reasons: Vec<String> = errors.iter().map(describe).collect();
    reasons.dedup();
    reasons.join("; ")
}

/// Classifies a failure to connect. It is temporary unless all hosts agree.
pub(crate) fn classify_all(errors: &[tokio_postgres::Error]) -> StorageError {
    match errors {
        [first, others @ ..] if others.iter().all(|other| classify(other) == classify(first)) => classify(first),
        _ => StorageError::Unavailable(describe_all(errors)),
    }
}

/// Adds the server to the reason of an error.
pub(crate) fn locate(mut error: StorageError, hosts: &str) -> StorageError {
    if let StorageError::Unavailable(reason)
    | StorageError::Full(reason)
    | StorageError::Failed(reason)
    | StorageError::Rewound(reason) = &mut error
    {
        *reason = format!("PostgreSQL at {hosts}: {reason}");
    }
    error
}

/// Classifies an error of checking the tables. A restore grants the privileges last, so they may only be late.
pub(crate) fn classify_check(error: &tokio_postgres::Error) -> StorageError {
    if error.code() == Some(&SqlState::INSUFFICIENT_PRIVILEGE) {
        return StorageError::Unavailable(describe(error));
    }
    classify(error)
}

/// Classifies an error. Only an `ERROR` from the server proves that a statement was rolled back.
pub(crate) fn classify(error: &tokio_postgres::Error) -> StorageError {
    let reason = describe(error);
    let Some(error) = error.as_db_error() else { return StorageError::Unavailable(reason) };

    // The database, a table or its primary key was dropped, which is how a restore begins.
    let dropped = [SqlState::INVALID_CATALOG_NAME, SqlState::UNDEFINED_TABLE, SqlState::INVALID_COLUMN_REFERENCE];
    if dropped.contains(error.code()) {
        return StorageError::Rewound(format!("{reason}, so {INCOMPLETE}"));
    }

    let is_rolled_back = error.parsed_severity() == Some(Severity::Error);
    match error.code().code().get(..2) {
        // The role was rejected, so no statement has run.
        Some("28") => StorageError::Failed(reason),
        _ if !is_rolled_back => StorageError::Unavailable(reason),
        _ if *error.code() == SqlState::DISK_FULL => StorageError::Full(reason),
        // The connection, a read-only server, a conflict, resources, a lock, a timeout or a shutdown, and I/O.
        Some("08" | "25" | "40" | "53" | "55" | "57" | "58") => StorageError::Unavailable(reason),
        _ => StorageError::Failed(reason),
    }
}
