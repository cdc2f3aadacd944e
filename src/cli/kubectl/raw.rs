//! `--raw PATH`: sends a request to any API path and prints the response unchanged.

use phalanx_cli_base::client::{ApiClient, JSON, Payload};
use phalanx_cli_base::error::println;
use phalanx_cli_base::{CliError, Global};

use crate::manifest::Filename;

/// Validates an API path.
///
/// # Errors
/// The text is not a path. It must not be able to select another server.
pub fn path(text: &str) -> Result<&str, CliError> {
    match text.starts_with('/') && !text.starts_with("//") {
        true => Ok(text),
        false => Err(CliError::new(format!("--raw {text}: expected an API path, such as /readyz"))),
    }
}

/// Sends one manifest to a path and prints the response.
///
/// # Errors
/// The request fails, or there is not exactly one manifest (a deletion needs none).
pub async fn send(method: &str, to: &str, files: &Filename, global: &Global) -> Result<(), CliError> {
    let to = path(to)?;
    let documents = files.documents()?.into_iter().collect::<Result<Vec<_>, _>>().map_err(CliError::new)?;
    let payload = match documents.as_slice() {
        [] if method == "DELETE" => Payload::default(),
        [one] => Payload { media_type: JSON, body: serde_json::to_vec(&one.object)? },
        _ => {
            return Err(CliError::new(
                "--raw requires exactly one object: specify -f FILE, or -f - for standard input",
            ));
        }
    };
    let client = ApiClient::connect(global).await?;
    println(&client.request(method, to, JSON, payload).await?.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_raw_path_cannot_target_another_server() {
        assert_eq!(path("/readyz?verbose").ok(), Some("/readyz?verbose"));
        for text in ["//example.org/x", "https://example.org", "readyz", ""] {
            assert!(path(text).is_err(), "{text}");
        }
    }
}
