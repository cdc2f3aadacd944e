//! The errors of `connect`, and what the driver's errors mean for a request.

use std::error::Error;

use phalanx_sharding::StorageError;
use tokio_postgres::error::{Severity, SqlState};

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
        return error.message().to_owned();
    }

    let chain = std::iter::successors(Some(error as &dyn Error), |error| (*error).source());
    chain.map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

/// Classifies an error. Only an `ERROR` from the server proves that a statement was rolled back.
pub(crate) fn classify(error: &tokio_postgres::Error) -> StorageError {
    let reason = format!("PostgreSQL: {}", describe(error));
    let Some(error) = error.as_db_error() else { return StorageError::Unavailable(reason) };

    let is_rolled_back = error.parsed_severity() == Some(Severity::Error);
    match error.code().code().get(..2) {
        // The role or the database was rejected, so no statement has run.
        Some("28" | "3D") => StorageError::Failed(reason),
        _ if !is_rolled_back => StorageError::Unavailable(reason),
        _ if *error.code() == SqlState::DISK_FULL => StorageError::Full(reason),
        // The connection, a read-only server, a conflict, resources, a lock, a timeout or a shutdown, and I/O.
        Some("08" | "25" | "40" | "53" | "55" | "57" | "58") => StorageError::Unavailable(reason),
        _ => StorageError::Failed(reason),
    }
}
