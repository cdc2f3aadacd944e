//! `--raw PATH`: any path of the server, and its answer as it is.

use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::error::println;
use phalanx_cli_base::{CliError, Global};

use crate::manifest::Filename;

/// A path of the server.
///
/// # Errors
/// It is none: another server must not be asked.
pub fn path(text: &str) -> Result<&str, CliError> {
    match text.starts_with('/') && !text.starts_with("//") {
        true => Ok(text),
        false => Err(CliError::new(format!("--raw {text}: expected a path of the server, such as /readyz"))),
    }
}

/// Sends what one manifest says to a path, and prints the answer.
///
/// # Errors
/// As of any request, and when there is not one manifest. Only a deletion needs none.
pub async fn send(method: &str, to: &str, files: &Filename, global: &Global) -> Result<(), CliError> {
    let to = path(to)?;
    let documents = files.documents()?.into_iter().collect::<Result<Vec<_>, _>>().map_err(CliError::new)?;
    let payload = match documents.as_slice() {
        [] if method == "DELETE" => Payload::default(),
        [one] => Payload { media_type: JSON, body: serde_json::to_vec(&one.object)? },
        _ => return Err(CliError::new("--raw sends one object: give it with -f FILE, or -f - for standard input")),
    };
    let client = ApiClient::connect(global).await?;
    println(&client.request(method, to, JSON, payload).await?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_leads_to_no_other_server() {
        assert_eq!(path("/readyz?verbose").ok(), Some("/readyz?verbose"));
        for text in ["//example.org/x", "https://example.org", "readyz", ""] {
            assert!(path(text).is_err(), "{text}");
        }
    }
}
