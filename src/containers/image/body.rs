//! Reads the bodies of a registry's responses, and removes their `Content-Encoding`.
//!
//! No encoding is requested, since layers are already compressed. Some proxies and storage hosts apply one anyway.

use std::io::{self, Cursor, Read};

use flate2::read::DeflateDecoder;
use reqwest::Response;
use reqwest::header::{CONTENT_ENCODING, HeaderMap};

use super::failure::Failure;
use super::packing;
use super::service::blocking;

/// Each decoder takes memory.
const ENCODINGS_MAX: usize = 3;

/// The encodings of a body, outermost first.
#[derive(Default)]
pub(super) struct Encodings(Vec<String>);

impl Encodings {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let header = headers.get(CONTENT_ENCODING).and_then(|value| value.to_str().ok()).unwrap_or_default();
        let names = header.rsplit(',').map(|name| name.trim().to_ascii_lowercase());
        Self(names.filter(|name| !name.is_empty()).take(ENCODINGS_MAX).collect())
    }

    /// Returns a reader for the decoded body. Blocks.
    pub(super) fn decode(&self, body: impl Read + Send + 'static) -> io::Result<Box<dyn Read + Send>> {
        let mut body: Box<dyn Read + Send> = Box::new(body);
        for name in &self.0 {
            body = match name.as_str() {
                "gzip" | "x-gzip" | "zstd" => packing::unpacked(body)?,
                "deflate" => Box::new(DeflateDecoder::new(body)),
                // Storage hosts repeat labels such as `aws-chunked` from the upload. The digest decides.
                _ => body,
            };
        }
        Ok(body)
    }
}

/// Reads a whole body of at most `most` bytes.
pub(super) async fn read(mut answer: Response, most: u64) -> Result<Vec<u8>, Failure> {
    let check = |body: &[u8]| match body.len() as u64 > most {
        true => Err(Failure::permanent(format!("its response is larger than {most} bytes"))),
        false => Ok(()),
    };

    let mut sent = vec![];
    while let Some(piece) = answer.chunk().await? {
        sent.extend_from_slice(&piece);
        check(&sent)?;
    }
    let encodings = Encodings::of(answer.headers());
    if encodings.0.is_empty() {
        return Ok(sent);
    }

    let decoded = blocking(move || {
        let mut all = vec![];
        let read = encodings.decode(Cursor::new(sent)).and_then(|body| body.take(most + 1).read_to_end(&mut all));
        Ok(read.map(|_| all))
    });
    let decoded = decoded.await?.map_err(undecodable)?;
    check(&decoded)?;
    Ok(decoded)
}

pub(super) fn undecodable(error: io::Error) -> Failure {
    Failure::permanent(format!("its response cannot be decoded: {error}"))
}
