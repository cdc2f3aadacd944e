//! Sends image archives to a cluster, for `image load` and for the builds of `apply`.

mod builder;

use std::io::Read;

use serde::Deserialize;

pub use self::builder::Builder;
use crate::CliError;
use crate::client::{ApiClient, JSON, Payload};
use crate::error::remark;
use crate::text::query;

/// The route of the images that are loaded into a cluster.
pub const PATH: &str = "/phalanx/v1/images";
/// An archive is sent in pieces of this size, each in its own request.
const PIECE_BYTES: u64 = 2 << 20;

/// An archive that a server is receiving. The server deletes an abandoned one.
pub struct Upload<'a> {
    client: &'a ApiClient,
    id: String,
    offset: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Loaded {
    pending: bool,
    names: Vec<String>,
    warnings: Vec<String>,
}

impl<'a> Upload<'a> {
    /// Sends an empty piece, so that a user without permission gets the error before any work is done.
    pub async fn begin(client: &'a ApiClient) -> Result<Self, CliError> {
        let mut upload = Self { client, id: String::new(), offset: 0 };
        upload.append(Vec::new()).await?;
        Ok(upload)
    }

    /// Sends the archive, and reports the number of bytes after each piece.
    pub async fn send(&mut self, mut source: Box<dyn Read + Send>, sent: impl Fn(u64)) -> Result<(), CliError> {
        loop {
            let read = phalanx_sys::spawn_blocking(move || {
                let mut piece = Vec::new();
                source.by_ref().take(PIECE_BYTES).read_to_end(&mut piece).map(|_| (source, piece))
            });
            let read = read.await.map_err(CliError::new)?;
            let (rest, piece) = read.map_err(|error| CliError::new(format!("cannot read the archive: {error}")))?;
            if piece.is_empty() {
                return Ok(());
            }

            source = rest;
            self.append(piece).await?;
            sent(self.offset);
        }
    }

    /// Loads the images, and returns their full names. Unless `name` is empty, the only image gets that name.
    pub async fn load(self, name: &str) -> Result<Vec<String>, CliError> {
        let at = format!("{PATH}{}", query(&[("upload", &self.id), ("name", name)]));
        loop {
            let reply = self.client.request("POST", &at, JSON, Payload::default()).await?;
            let loaded: Loaded = serde_json::from_value(reply)?;
            if !loaded.pending {
                loaded.warnings.iter().for_each(|warning| remark(&format!("warning: {warning}")));
                return Ok(loaded.names);
            }
        }
    }

    async fn append(&mut self, body: Vec<u8>) -> Result<(), CliError> {
        let at = format!("{PATH}{}", query(&[("upload", &self.id), ("offset", &self.offset.to_string())]));
        self.offset += body.len() as u64;

        let piece = Payload { media_type: "application/octet-stream", body };
        let stored = self.client.request("PUT", &at, JSON, piece).await?;
        stored["upload"].as_str().unwrap_or_default().clone_into(&mut self.id);
        Ok(())
    }
}
