//! Backups in S3, or in a store that speaks as it does (MinIO, Ceph, Garage and others).
//!
//! ```text
//!   s3://BUCKET/KEY ──▶ ENDPOINT/BUCKET/KEY     large ones in parts, one of which is in memory; they are one object when all have arrived
//! ```
//! Who asks, and where, stands in the environment as for AWS's own programs: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`,
//! `AWS_REGION`, `AWS_ENDPOINT_URL`, `AWS_CA_BUNDLE`.
//!
//! Must never show a key, nor follow a redirect with one. Called by `backup` and `schedule`.

use std::io;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use phalanx_security::aws::{AwsKeys, AwsRequest, checksum, encoded_path, encoded_query};
use phalanx_security::fingerprint;
use phalanx_sys::errors::root_cause;
use reqwest::{Certificate, Client, Method, Response, Url, redirect};
use tokio::fs::{File, OpenOptions};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::retry::retry;

/// By which people say that they mean such a store.
const SCHEME: &str = "s3://";
const REGION: &str = "us-east-1";
/// What the hosts of AWS's own end in.
const AWS: [&str; 2] = [".amazonaws.com", ".amazonaws.com.cn"];
/// What is in memory of a backup, at least: a store takes no smaller parts than 5 MiB.
const PART_BYTES: u64 = 8 << 20;
/// A store takes 10,000.
const PARTS_MAX: u64 = 9_000;
/// Of an answer that is no backup: a list of a thousand names is shorter.
const TEXT_BYTES_MAX: usize = 4 << 20;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// A store that says nothing for so long is asked again. It says nothing while a part is on its way.
const SILENCE_MAX: Duration = Duration::from_secs(300);
/// For how long a request is tried again that failed by the way, or by a fault of the store. From its first failure: a part may be on its way for
/// longer, and so may the silence of a connection that is dead.
const PATIENCE: Duration = Duration::from_secs(30);
const PAUSE: Duration = Duration::from_secs(1);
/// Nobody goes on with an upload that was begun so long ago.
const UPLOAD_LIFE: SignedDuration = SignedDuration::from_hours(24);
/// What a store says of an upload that is over.
const OVER: &str = "NoSuchUpload";

/// A place in such a store: an object, or what the names of several begin with.
#[derive(Clone, Debug)]
pub struct S3 {
    http: Client,
    endpoint: Url,
    region: String,
    keys: AwsKeys,
    bucket: String,
    key: String,
    part_bytes: u64,
    /// AWS's own wants to be told checksums of what it keeps for a time. Others may refuse headers that they do not know.
    is_aws: bool,
    /// See [`PATIENCE`].
    patience: Duration,
    /// Between two tries.
    pause: Duration,
}

/// Why a store did not do what it was asked for.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {why}")]
pub struct S3Error {
    place: String,
    why: String,
    may_pass: bool,
}

fn wrong(place: &str, why: impl Into<String>) -> S3Error {
    S3Error { place: place.to_owned(), why: why.into(), may_pass: false }
}

/// Whether somebody means such a store, and no file.
pub fn is_s3(place: &str) -> bool {
    place.starts_with(SCHEME)
}

impl S3 {
    /// Of `s3://BUCKET/KEY`, with what this process has in its environment. `endpoint` is the address of a store that is not AWS's. Reads files.
    ///
    /// # Errors
    /// It names no bucket, there are no keys, or the address is none.
    pub fn open(place: &str, endpoint: Option<&str>) -> Result<Self, S3Error> {
        Self::by(place, endpoint, |name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    }

    fn by(place: &str, endpoint: Option<&str>, env: impl Fn(&str) -> Option<String>) -> Result<Self, S3Error> {
        let named = place.strip_prefix(SCHEME).unwrap_or_default();
        let (bucket, key) = named.split_once('/').unwrap_or((named, ""));
        if bucket.is_empty() {
            return Err(wrong(place, "name a bucket and a key: s3://BUCKET/KEY"));
        }
        let need = |name: &str| env(name).ok_or_else(|| wrong(place, format!("the environment does not have {name}")));
        let keys = AwsKeys {
            id: need("AWS_ACCESS_KEY_ID")?,
            secret: need("AWS_SECRET_ACCESS_KEY")?,
            token: env("AWS_SESSION_TOKEN"),
        };
        let region = env("AWS_REGION").or_else(|| env("AWS_DEFAULT_REGION")).unwrap_or_else(|| REGION.to_owned());
        let endpoint = endpoint.map(str::to_owned).or_else(|| env("AWS_ENDPOINT_URL_S3"));
        let endpoint = endpoint.or_else(|| env("AWS_ENDPOINT_URL"));
        let endpoint = endpoint.unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let url = Url::parse(&endpoint).ok().filter(|url| url.has_host() && matches!(url.scheme(), "http" | "https"));
        let url = url.ok_or_else(|| wrong(place, format!("{endpoint} is no address such as https://HOST:9000")))?;
        let authorities = match env("AWS_CA_BUNDLE") {
            Some(path) => std::fs::read(&path).map_err(|error| wrong(&path, error.to_string()))?,
            None => Vec::new(),
        };
        let http = client(&url, &authorities).map_err(|error| wrong(place, root_cause(&error).to_string()))?;
        let (bucket, key) = (bucket.to_owned(), key.trim_matches('/').to_owned());
        let is_aws = url.host_str().is_some_and(|host| AWS.iter().any(|domain| host.ends_with(domain)));
        let (part_bytes, patience, pause) = (PART_BYTES, PATIENCE, PAUSE);
        Ok(Self { http, endpoint: url, region, keys, bucket, key, part_bytes, is_aws, patience, pause })
    }

    /// Whether it names an object, and not the whole bucket.
    pub fn has_key(&self) -> bool {
        !self.key.is_empty()
    }

    /// The object of this name here.
    pub(super) fn within(&self, name: &str) -> Self {
        let key = if self.key.is_empty() { name.to_owned() } else { format!("{}/{name}", self.key) };
        Self { key, ..self.clone() }
    }

    /// Makes the object, or replaces it, once all of the file has arrived.
    ///
    /// # Errors
    /// The file cannot be read, or the store does not take it.
    pub async fn upload(&self, file: &Path) -> Result<(), S3Error> {
        let here = |error: io::Error| wrong(&file.display().to_string(), error.to_string());
        let mut from = File::open(file).await.map_err(here)?;
        let bytes = from.metadata().await.map_err(here)?.len();
        let part_bytes = self.part_bytes.max(bytes.div_ceil(PARTS_MAX));
        if bytes <= part_bytes {
            let all = part(&mut from, part_bytes).await.map_err(here)?;
            return self.put(&[], all).await.map(drop);
        }
        let sums: &[(&str, &str)] = if self.is_aws { &[("x-amz-checksum-algorithm", "SHA256")] } else { &[] };
        let begun = self.ask_with(sums, Method::POST, &[("uploads", "")], Bytes::new()).await?;
        let begun = self.text(begun).await?;
        let id = elements(&begun, "UploadId").next();
        let id = id.ok_or_else(|| self.failed("it does not take an object in parts"))?;
        let mut parts = String::new();
        let sent = async {
            for number in 1_u32.. {
                let piece = part(&mut from, part_bytes).await.map_err(here)?;
                if piece.is_empty() {
                    break;
                }
                let text = number.to_string();
                let (taken, sum) = self.put(&[("partNumber", text.as_str()), ("uploadId", id.as_str())], piece).await?;
                let tag = taken.headers().get("etag").and_then(|tag| tag.to_str().ok()).unwrap_or_default();
                let sum: String = sum.iter().map(|sum| format!("<ChecksumSHA256>{sum}</ChecksumSHA256>")).collect();
                parts.push_str(&format!("<Part><PartNumber>{text}</PartNumber><ETag>{tag}</ETag>{sum}</Part>"));
            }
            self.complete(&id, &parts, bytes).await
        };
        let sent = sent.await;
        if sent.is_err() {
            // Else it would keep the parts, and have them paid for. The first error is the one to tell.
            let _ = self.ask(Method::DELETE, &[("uploadId", id.as_str())], Bytes::new()).await;
        }
        sent
    }

    /// Has the store make one object of all parts, which have so many `bytes`.
    async fn complete(&self, id: &str, parts: &str, bytes: u64) -> Result<(), S3Error> {
        let all = Bytes::from(format!("<CompleteMultipartUpload>{parts}</CompleteMultipartUpload>"));
        let query = [("uploadId", id)];
        let once = || async { self.text(self.ask(Method::POST, &query, all.clone()).await?).await };
        let said = match once().await {
            // It begins to answer long before it is done, and that may break off.
            Err(error) if error.may_pass => once().await,
            said => said,
        };
        let done = match said {
            // It says so with a status of 200, since it began to answer before it knew.
            Ok(said) if said.contains("<Error>") => Err(self.failed(complaint(&said))),
            said => said.map(drop),
        };
        // So it answers, too, who asks again because the first answer was lost.
        let is_over = done.as_ref().is_err_and(|error| error.why.contains(OVER));
        if is_over && self.has(bytes).await { Ok(()) } else { done }
    }

    /// Whether the object is there, with so many bytes.
    async fn has(&self, bytes: u64) -> bool {
        let Ok(found) = self.ask(Method::HEAD, &[], Bytes::new()).await else { return false };
        let length = found.headers().get("content-length").and_then(|length| length.to_str().ok());
        length.is_some_and(|length| length == bytes.to_string())
    }

    /// Writes the object to a new file, which only its owner may read.
    ///
    /// # Errors
    /// The store does not give it, or the file cannot be written.
    pub async fn download(&self, to: &Path) -> Result<(), S3Error> {
        let here = |error: io::Error| wrong(&to.display().to_string(), error.to_string());
        let mut answer = self.ask(Method::GET, &[], Bytes::new()).await?;
        let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(to).await.map_err(here)?;
        while let Some(piece) = answer.chunk().await.map_err(|error| self.broken(&error))? {
            file.write_all(&piece).await.map_err(here)?;
        }
        file.flush().await.map_err(here)
    }

    /// The names of all objects here, without what they have in common.
    pub(super) async fn names(&self) -> Result<Vec<String>, S3Error> {
        let (bucket, prefix) = self.folder();
        let (mut names, mut next) = (Vec::new(), None::<String>);
        loop {
            let page = {
                let mut query = vec![("list-type", "2"), ("prefix", prefix.as_str())];
                query.extend(next.as_deref().map(|next| ("continuation-token", next)));
                self.text(bucket.ask(Method::GET, &query, Bytes::new()).await?).await?
            };
            names.extend(elements(&page, "Key").filter_map(|key| key.strip_prefix(&prefix).map(str::to_owned)));
            // Some stores name an empty one where there is none.
            next = elements(&page, "NextContinuationToken").next().filter(|next| !next.is_empty());
            if next.is_none() {
                return Ok(names);
            }
        }
    }

    /// Its bucket, and what the names of all objects here begin with.
    fn folder(&self) -> (Self, String) {
        let prefix = if self.key.is_empty() { String::new() } else { format!("{}/", self.key) };
        (Self { key: String::new(), ..self.clone() }, prefix)
    }

    /// Ends old uploads to names here that are `ours`: where a server was killed meanwhile, its store would keep the parts for ever.
    pub(super) async fn end_uploads(&self, ours: impl Fn(&str) -> bool) -> Result<(), S3Error> {
        let (bucket, prefix) = self.folder();
        let query = [("uploads", ""), ("prefix", prefix.as_str())];
        let page = self.text(bucket.ask(Method::GET, &query, Bytes::new()).await?).await?;
        let (now, mut old) = (Timestamp::now(), Vec::new());
        for upload in elements(&page, "Upload") {
            let of = |name: &str| elements(&upload, name).next().unwrap_or_default();
            let (key, begun) = (of("Key"), of("Initiated").parse::<Timestamp>());
            if let Some(name) = key.strip_prefix(&prefix).filter(|name| ours(name))
                && begun.is_ok_and(|begun| now.duration_since(begun) >= UPLOAD_LIFE)
            {
                old.push((self.within(name), of("UploadId")));
            }
        }
        for (place, id) in old {
            place.ask(Method::DELETE, &[("uploadId", id.as_str())], Bytes::new()).await?;
        }
        Ok(())
    }

    /// Removes the object; harmless where there is none.
    pub(super) async fn remove(&self) -> Result<(), S3Error> {
        self.ask(Method::DELETE, &[], Bytes::new()).await.map(drop)
    }

    /// Hands over an object, or a part of one. Answers also with its checksum, if the store was told one.
    async fn put(&self, query: &[(&str, &str)], body: Bytes) -> Result<(Response, Option<String>), S3Error> {
        let sum = self.is_aws.then(|| checksum(&body));
        let more: Vec<(&str, &str)> = sum.iter().map(|sum| ("x-amz-checksum-sha256", sum.as_str())).collect();
        Ok((self.ask_with(&more, Method::PUT, query, body).await?, sum))
    }

    /// Asks until the store has done it, or says no.
    async fn ask(&self, method: Method, query: &[(&str, &str)], body: Bytes) -> Result<Response, S3Error> {
        self.ask_with(&[], method, query, body).await
    }

    /// The same with more headers.
    async fn ask_with(
        &self,
        more: &[(&str, &str)],
        method: Method,
        query: &[(&str, &str)],
        body: Bytes,
    ) -> Result<Response, S3Error> {
        let digest = fingerprint(&body);
        let once = || self.ask_once(more, method.clone(), query, body.clone(), &digest);
        match once().await {
            Err(error) if error.may_pass => tokio::time::sleep(self.pause).await,
            done => return done,
        }
        retry((self.patience, self.pause), |error: &S3Error| error.may_pass, once).await
    }

    async fn ask_once(
        &self,
        more: &[(&str, &str)],
        method: Method,
        query: &[(&str, &str)],
        body: Bytes,
        body_sha256: &str,
    ) -> Result<Response, S3Error> {
        let (url, time) = (&self.endpoint, Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string());
        let host = url.port().map_or_else(
            || url.host_str().unwrap_or_default().to_owned(),
            |port| format!("{}:{port}", url.host_str().unwrap_or_default()),
        );
        let object = encoded_path(&format!("/{}/{}", self.bucket, self.key));
        let path = format!("{}{}", url.path().trim_end_matches('/'), object);
        let mut headers =
            vec![("host", host.as_str()), ("x-amz-content-sha256", body_sha256), ("x-amz-date", time.as_str())];
        headers.extend(self.keys.token.as_deref().map(|token| ("x-amz-security-token", token)));
        headers.extend_from_slice(more);
        let signed = AwsRequest { method: method.as_str(), path: &path, query, headers: &headers, body_sha256 };
        let authorization = signed.authorization(&self.keys, &self.region, &time);
        let mut target = format!("{}://{host}{path}", url.scheme());
        if !query.is_empty() {
            target = format!("{target}?{}", encoded_query(query));
        }
        let has_length = !matches!(method, Method::GET | Method::HEAD);
        let mut request = self.http.request(method, target).header("authorization", authorization);
        if has_length {
            // The client leaves it out where the body is empty. Google's store takes no POST without, and AWS's no PUT.
            request = request.header("content-length", body.len().to_string());
        }
        request = request.body(body);
        // The client says by itself whom it asks.
        for (name, value) in headers.into_iter().filter(|(name, _)| *name != "host") {
            request = request.header(name, value);
        }
        let answer = request.send().await.map_err(|error| self.broken(&error))?;
        let status = answer.status();
        if status.is_success() {
            return Ok(answer);
        }
        let may_pass = status.is_server_error() || matches!(status.as_u16(), 408 | 429);
        let said = self.text(answer).await.unwrap_or_default();
        let why = match complaint(&said) {
            empty if empty.is_empty() => format!("{host} answers {status}"),
            said => format!("{host} refuses: {said}"),
        };
        Err(S3Error { may_pass, ..self.failed(why) })
    }

    /// An answer that is no backup.
    async fn text(&self, mut answer: Response) -> Result<String, S3Error> {
        let mut text = Vec::new();
        while let Some(piece) = answer.chunk().await.map_err(|error| self.broken(&error))? {
            text.extend_from_slice(&piece);
            if text.len() > TEXT_BYTES_MAX {
                return Err(self.failed("its answer is too long"));
            }
        }
        Ok(String::from_utf8_lossy(&text).into_owned())
    }

    fn failed(&self, why: impl Into<String>) -> S3Error {
        wrong(&format!("{SCHEME}{}/{}", self.bucket, self.key), why)
    }

    fn broken(&self, error: &reqwest::Error) -> S3Error {
        let host = self.endpoint.host_str().unwrap_or_default();
        let why = format!("{host} does not answer: {}", root_cause(error));
        S3Error { may_pass: !error.is_builder(), ..self.failed(why) }
    }
}

fn client(endpoint: &Url, authorities: &[u8]) -> reqwest::Result<Client> {
    // It takes the provider of the process; there is one in this program.
    let _ = rustls::crypto::ring::default_provider().install_default();
    let builder = Client::builder()
        .redirect(redirect::Policy::none())
        .connect_timeout(CONNECT_TIMEOUT)
        .read_timeout(SILENCE_MAX)
        .user_agent(concat!("phalanx/", env!("CARGO_PKG_VERSION")));
    // Without TLS no certificates are needed, and a small machine may have none.
    let builder = match endpoint.scheme() {
        "http" => builder.tls_certs_only(Vec::new()),
        _ => builder.tls_certs_merge(Certificate::from_pem_bundle(authorities)?),
    };
    let is_here = matches!(endpoint.host_str(), Some("localhost" | "127.0.0.1" | "[::1]"));
    // No proxy leads to one's own machine.
    let builder = if is_here { builder.no_proxy() } else { builder };
    builder.build()
}

/// The next bytes of a file: so many, or what is left.
async fn part(from: &mut File, bytes: u64) -> io::Result<Bytes> {
    let mut taken = Vec::new();
    from.take(bytes).read_to_end(&mut taken).await?;
    Ok(taken.into())
}

/// What stands in each element of this name: a store's answers have no attributes and nothing nested there.
fn elements<'a>(xml: &'a str, name: &str) -> impl Iterator<Item = String> + use<'a> {
    let (begin, end) = (format!("<{name}>"), format!("</{name}>"));
    let mut rest = xml;
    std::iter::from_fn(move || {
        let (text, behind) = rest.split_once(&begin)?.1.split_once(&end)?;
        rest = behind;
        let plain = [("&quot;", "\""), ("&apos;", "'"), ("&lt;", "<"), ("&gt;", ">"), ("&amp;", "&")];
        Some(plain.iter().fold(text.to_owned(), |text, (from, to)| text.replace(from, to)))
    })
}

/// What a store says is wrong; nothing if it does not say.
fn complaint(xml: &str) -> String {
    let said: Vec<String> = ["Code", "Message"].iter().filter_map(|name| elements(xml, name).next()).collect();
    said.join(": ").lines().next().unwrap_or_default().to_owned()
}

#[cfg(test)]
pub mod tests;
