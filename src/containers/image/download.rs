//! Downloads a layer from a registry into the store, and resumes it after broken connections.
//!
//! `parts` verifies the digest. Called by `pull`.

use std::io::{self, Read};

use bytes::{Buf, Bytes};
use oci_spec::image::Descriptor;
use reqwest::header::CONTENT_RANGE;
use reqwest::{Method, Response, StatusCode, Url};
use tokio::sync::mpsc;

use super::access::{RegistryRequest, Target};
use super::body::{Encodings, undecodable};
use super::failure::Failure;
use super::parts::Part;
use super::remote::{Remote, accept, pause};
use super::service::blocking;
use super::store::PIECE_BYTES;
use super::{ImageError, ImageStore, Meter, PullFailure};

/// The maximum number of received chunks that wait to be written. A slow disk puts backpressure on the download.
const PIECES_MAX: usize = 16;
/// The number of consecutive attempts without progress after which a source is abandoned.
const TRIES_MAX: u32 = 8;
/// How many of a layer's own URLs are tried.
const URLS_MAX: usize = 4;

/// The download of one layer.
pub(super) struct Download<'a> {
    pub remote: &'a Remote,
    pub store: &'a ImageStore,
    pub layer: &'a Descriptor,
    pub meter: &'a Meter,
}

impl Download<'_> {
    /// Ensures that the complete blob is in the store.
    pub(super) async fn run(&self) -> Result<(), Failure> {
        let path = self.remote.path("blobs", self.layer.digest());
        let mut done = self.from(Target::Path(&path)).await;

        // A registry need not have a non-distributable layer.
        for url in self.urls() {
            if matches!(done, Err(Failure::Registry(_))) {
                // The registry's failure is the one to report, unless it merely lacks the layer.
                let is_absent = done.as_ref().is_err_and(|failure| failure.kind() == Some(PullFailure::NotFound));
                let external = self.from(Target::External(&url)).await;
                if is_absent || !matches!(external, Err(Failure::Registry(_))) {
                    done = external;
                }
            }
        }
        done.map_err(|failure| failure.of_part(self.layer.digest()))
    }

    fn urls(&self) -> Vec<Url> {
        let urls = self.layer.urls().iter().flatten().filter_map(|url| Url::parse(url).ok());
        urls.filter(|url| matches!(url.scheme(), "http" | "https")).take(URLS_MAX).collect()
    }

    async fn from(&self, target: Target<'_>) -> Result<(), Failure> {
        loop {
            let store = self.store.clone();
            let layer = self.layer.clone();
            let Some(part) = blocking(move || store.begin_part(&layer)).await? else {
                self.meter.change(|now| now.bytes += self.layer.size());
                return Ok(());
            };

            let begun = part.bytes();
            self.meter.change(|now| now.bytes += begun);
            let part = self.rest(part, target).await?;

            match blocking(move || part.finish()).await {
                // The resumed part may have been corrupted by a power failure. It has been deleted, so start over.
                Err(ImageError::Damaged { .. }) if begun > 0 => self.discount(self.layer.size()),
                finished => return Ok(finished?),
            }
        }
    }

    /// Downloads the rest of a partial blob.
    async fn rest(&self, mut part: Part, target: Target<'_>) -> Result<Part, Failure> {
        let mut tries = 0;
        // Without range requests, each attempt starts over.
        let mut furthest = part.bytes();

        while !part.is_long_enough() {
            let failure;
            (part, failure) = self.more(part, target).await?;
            if part.is_long_enough() {
                break;
            }

            tries = if part.bytes() > furthest { 1 } else { tries + 1 };
            furthest = furthest.max(part.bytes());
            let Some(pause) = pause(&failure, tries).filter(|_| tries < TRIES_MAX) else {
                self.discount(part.bytes());
                return Err(failure.given_up());
            };
            tracing::debug!(layer = %self.layer.digest(), bytes = part.bytes(), ?failure, "resuming a layer download");
            tokio::time::sleep(pause).await;
        }
        Ok(part)
    }

    /// Appends one response to a partial blob. Also returns the reason for the case that it is still incomplete.
    async fn more(&self, mut part: Part, target: Target<'_>) -> Result<(Part, Failure), ImageError> {
        let access = &self.remote.access;
        let from = part.bytes();
        let accept = accept(self.layer);
        let answer = match access.ask(&RegistryRequest { method: Method::GET, target, accept: &accept, from }).await {
            Ok(answer) => answer,
            Err(failure) => return Ok((part, failure)),
        };

        let url = answer.url().clone();
        let is_range_refused = from > 0 && answer.status() == StatusCode::RANGE_NOT_SATISFIABLE;
        if !answer.status().is_success() && !is_range_refused {
            return Ok((part, access.failure_of(answer).await));
        }

        let start = start_of(&answer, from).filter(|_| !is_range_refused);
        if start != Some(from) {
            self.discount(from);
            part = blocking(move || part.restart().map(|()| part)).await?;
        }
        if start != Some(part.bytes()) {
            return Ok((part, access.blame(&url, Failure::transient("it does not send the requested range"))));
        }

        let (part, broken) = self.append(part, answer).await?;
        let short = || Failure::transient(format!("it sent {} of {} bytes", part.bytes(), self.layer.size()));
        let failure = access.blame(&url, broken.unwrap_or_else(short));
        Ok((part, failure))
    }

    /// Writes a body on another thread. Also returns why it could not be read to its end.
    async fn append(&self, mut part: Part, mut answer: Response) -> Result<(Part, Option<Failure>), ImageError> {
        // Some storage hosts label the layer's own compression as an encoding.
        let is_verbatim = answer.content_length() == Some(self.layer.size() - part.bytes());
        let encodings = if is_verbatim { Encodings::default() } else { Encodings::of(answer.headers()) };
        let (sender, receiver) = mpsc::channel(PIECES_MAX);
        let meter = self.meter.clone();

        let writer = blocking(move || {
            let mut body = match encodings.decode(Pieces { receiver, current: Bytes::new() }) {
                Ok(body) => body,
                Err(error) => return Ok((part, Some(error))),
            };
            let mut piece = vec![0; PIECE_BYTES];
            loop {
                let bytes = match body.read(&mut piece) {
                    Ok(bytes @ 1..) => bytes,
                    ended => return Ok((part, ended.err())),
                };
                part.write(&piece[..bytes])?;
                meter.change(|now| now.bytes += bytes as u64);
            }
        });
        let reader = async move {
            while let Some(piece) = answer.chunk().await? {
                // The writer has stopped and will report its error.
                if sender.send(piece).await.is_err() {
                    break;
                }
            }
            Ok::<_, Failure>(())
        };

        let (written, received) = tokio::join!(writer, reader);
        let (part, undecoded) = written?;
        Ok((part, received.err().or(undecoded.map(undecodable))))
    }

    fn discount(&self, bytes: u64) {
        self.meter.change(|now| now.bytes = now.bytes.saturating_sub(bytes));
    }
}

/// Returns the offset in the blob at which a response starts, if the request asked for `from`.
fn start_of(answer: &Response, from: u64) -> Option<u64> {
    match answer.headers().get(CONTENT_RANGE) {
        Some(range) => range.to_str().ok()?.trim_start_matches("bytes").split_once('-')?.0.trim().parse().ok(),
        None if answer.status() == StatusCode::PARTIAL_CONTENT => Some(from),
        None => Some(0),
    }
}

/// The chunks of a body, for a blocking reader.
struct Pieces {
    receiver: mpsc::Receiver<Bytes>,
    current: Bytes,
}

impl Read for Pieces {
    fn read(&mut self, into: &mut [u8]) -> io::Result<usize> {
        while self.current.is_empty() {
            let Some(piece) = self.receiver.blocking_recv() else { return Ok(0) };
            self.current = piece;
        }
        (&mut self.current).reader().read(into)
    }
}
