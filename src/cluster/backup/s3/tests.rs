//! Tests against a mock on loopback that implements the part of S3 that backups use. It checks every signature with
//! a signer of its own, which is independent of `object_store`.

mod signature;

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use phalanx_security::{Authority, NodeRequest};
use reqwest::Url;
use tokio_rustls::TlsAcceptor;
use tokio_util::either::Either;
use tokio_util::task::AbortOnDropHandle;

use self::signature::{SignedRequest, checksum};
use super::config::{DEFAULT_REGION, is_aws};
use super::transport::{RESPONSE_BYTES_MAX, is_transient};
use super::*;
use crate::location::is_s3;

/// The mock's state: objects by path, and parts by upload ID and part number.
#[derive(Default)]
struct State {
    objects: BTreeMap<String, Bytes>,
    parts: BTreeMap<(String, u32), Bytes>,
    /// The start time of each abandoned upload, by object path.
    begun: BTreeMap<String, String>,
    /// The number of requests that will fail with 503.
    faults: u32,
    /// The next CompleteMultipartUpload succeeds but returns 503.
    loses_response: bool,
    /// Requires checksum headers, as AWS does with Object Lock. Otherwise they are rejected.
    object_lock: bool,
    /// Redirects every request to this address.
    redirect: Option<SocketAddr>,
    /// Answers every request with this status, `x-amz-bucket-region` and body.
    refusal: Option<(u16, Option<&'static str>, &'static str)>,
    requests: u32,
}

pub struct Mock {
    at: SocketAddr,
    state: Arc<Mutex<State>>,
    _task: AbortOnDropHandle<()>,
}

const ACCESS_KEY: [(&str, &str); 3] =
    [("AWS_ACCESS_KEY_ID", "me"), ("AWS_SECRET_ACCESS_KEY", "hush"), ("AWS_SESSION_TOKEN", "today")];

fn lookup(variables: &[(&str, &str)], name: &str) -> Option<String> {
    variables.iter().rfind(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

/// Opens `url` with small parts and a short retry delay.
fn open(url: &str, endpoint: &str, variables: &[(&str, &str)]) -> Result<S3, S3Error> {
    let location = S3::with_env(url, Some(endpoint), &|name| lookup(variables, name))?;
    Ok(S3 { part_bytes: 1_000, retry_delay: Duration::from_millis(1), ..location })
}

fn with_access_key<'a>(more: &[(&'a str, &'a str)]) -> Vec<(&'a str, &'a str)> {
    [&ACCESS_KEY[..], more].concat()
}

/// Serves credentials in the formats of the EC2 metadata service, EKS Pod Identity and STS.
fn role_credentials(head: &hyper::http::request::Parts) -> Option<String> {
    let has = |name: &str, value: &str| head.headers.get(name).is_some_and(|found| found == value);
    let has_session = has("x-aws-ec2-metadata-token", "session");
    let json = r#"{"AccessKeyId":"me","SecretAccessKey":"hush","Token":"today","Expiration":"2999-01-01T00:00:00Z"}"#;
    let xml = "<R><AssumeRoleWithWebIdentityResult><Credentials><AccessKeyId>me</AccessKeyId>\
               <SecretAccessKey>hush</SecretAccessKey><SessionToken>today</SessionToken>\
               <Expiration>2999-01-01T00:00:00Z</Expiration></Credentials></AssumeRoleWithWebIdentityResult></R>";
    let body = match head.uri.path() {
        "/latest/api/token" => "session",
        "/latest/meta-data/iam/security-credentials/" if has_session => "role",
        "/latest/meta-data/iam/security-credentials/role" if has_session => json,
        "/pod-identity" if has("authorization", "identity") => json,
        "/sts" if head.uri.query()?.contains("WebIdentityToken=identity") => xml,
        _ => return None,
    };
    Some(body.to_owned())
}

impl Mock {
    pub async fn start() -> Self {
        Self::start_with(None).await
    }

    async fn start_with(tls: Option<TlsAcceptor>) -> Self {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let (at, state) = (listener.local_addr().expect("an address"), Arc::new(Mutex::new(State::default())));
        let serving = state.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let state = serving.clone();
                let service = service_fn(move |request: hyper::Request<Incoming>| {
                    let state = state.clone();
                    async move {
                        let (head, body) = request.into_parts();
                        let body = body.collect().await.expect("a body").to_bytes();
                        Ok::<_, Infallible>(handle(&mut state.lock(), &head, body))
                    }
                });
                let stream = match &tls {
                    Some(tls) => match tls.accept(stream).await {
                        Ok(stream) => Either::Left(stream),
                        Err(_) => continue,
                    },
                    None => Either::Right(stream),
                };
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Self { at, state, _task: AbortOnDropHandle::new(task) }
    }

    fn endpoint(&self) -> String {
        format!("http://{}/under/", self.at)
    }

    pub fn place(&self, url: &str) -> S3 {
        open(url, &self.endpoint(), &ACCESS_KEY).expect("a location")
    }

    pub fn objects(&self) -> Vec<String> {
        self.state.lock().objects.keys().cloned().collect()
    }

    /// Adds an abandoned upload that started at `at`.
    pub fn begin(&self, path: String, at: Timestamp) {
        self.state.lock().begun.insert(path, at.to_string());
    }

    pub fn begun(&self) -> Vec<String> {
        self.state.lock().begun.keys().cloned().collect()
    }
}

fn handle(state: &mut State, head: &hyper::http::request::Parts, body: Bytes) -> hyper::Response<Full<Bytes>> {
    let respond = |status: u16, text: String| {
        let mut response = hyper::Response::builder().status(status).header("etag", "a-tag");
        if let Some(sum) = head.headers.get("x-amz-checksum-sha256") {
            response = response.header("x-amz-checksum-sha256", sum);
        }
        response.body(Full::new(Bytes::from(text))).expect("a response")
    };
    state.requests += 1;
    if let Some(target) = state.redirect {
        let response =
            hyper::Response::builder().status(307).header("location", format!("http://{target}{}", head.uri));
        return response.body(Full::default()).expect("a response");
    }
    if let Some((status, region, body)) = state.refusal {
        let mut response = respond(status, body.to_owned());
        if let Some(region) = region {
            response.headers_mut().insert("x-amz-bucket-region", region.parse().expect("a header"));
        }
        return response;
    }
    if let Some(credentials) = role_credentials(head) {
        return respond(200, credentials);
    }
    let url = Url::parse(&format!("http://any{}", head.uri)).expect("a URL");
    let query: Vec<(String, String)> =
        url.query_pairs().map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let pairs: Vec<(&str, &str)> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let names = head.headers.keys().map(hyper::header::HeaderName::as_str);
    let names = names.filter(|name| matches!(*name, "host" | "range") || name.starts_with("x-amz-"));
    let headers: Vec<(&str, &str)> = names.map(|name| (name, header(name))).collect();
    let signed = SignedRequest {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: &pairs,
        headers: &headers,
        body: &body,
    };
    if signed.authorization("me", "hush", DEFAULT_REGION, header("x-amz-date"))
        != header("authorization").replace(", ", ",")
        || header("x-amz-security-token") != "today"
    {
        let text = "<Error><Code>SignatureDoesNotMatch</Code><Message>who &amp; what?</Message></Error>";
        return respond(403, text.to_owned());
    }
    if !matches!(head.method.as_str(), "GET" | "HEAD") && header("content-length").is_empty() {
        return respond(411, String::new());
    }
    if state.faults > 0 {
        state.faults -= 1;
        return respond(503, String::new());
    }
    let (sum, kind) = (header("x-amz-checksum-sha256"), header("x-amz-checksum-algorithm"));
    let known = match head.method.as_str() {
        "PUT" if state.object_lock => sum == checksum(&body) && kind.is_empty(),
        "POST" if state.object_lock => (kind == "SHA256") == body.is_empty(),
        _ => sum.is_empty() && kind.is_empty(),
    };
    if !known {
        return respond(400, "<Error><Code>InvalidRequest</Code></Error>".to_owned());
    }
    let value = |wanted: &str| pairs.iter().find(|(name, _)| *name == wanted).map(|(_, value)| (*value).to_owned());
    let path = Url::parse(&format!("http://any/?path={}", head.uri.path())).expect("a URL");
    let path = path.query_pairs().next().expect("the path").1;
    let path = path.strip_prefix("/under/").expect("below the endpoint").to_owned();
    match (head.method.as_str(), value("uploadId"), value("partNumber")) {
        ("PUT", Some(id), Some(number)) => {
            state.parts.insert((id, number.parse().expect("a number")), body);
        }
        ("PUT", ..) => {
            state.objects.insert(path, body);
        }
        ("POST", None, _) => return respond(200, "<R><UploadId>7</UploadId></R>".to_owned()),
        ("POST", Some(_), _) => {
            let parts = std::mem::take(&mut state.parts);
            if parts.is_empty() {
                return respond(404, "<Error><Code>NoSuchUpload</Code></Error>".to_owned());
            }
            let text = String::from_utf8_lossy(&body);
            let named = text.matches("<ETag>a-tag</ETag>").count();
            let has_sum = |part: &Bytes| text.contains(&format!("<ChecksumSHA256>{}</ChecksumSHA256>", checksum(part)));
            let has_sums = parts.values().all(|part| has_sum(part) == state.object_lock);
            if named != parts.len() || !has_sums || path.ends_with("refused") {
                return respond(200, "<Error><Code>InvalidPart</Code></Error>".to_owned());
            }
            state.objects.insert(path, parts.into_values().collect::<Vec<_>>().concat().into());
            if std::mem::take(&mut state.loses_response) {
                return respond(503, String::new());
            }
            return respond(200, "<R><ETag>a-tag</ETag></R>".to_owned());
        }
        ("DELETE", Some(id), _) => {
            state.begun.retain(|begun, _| *begun != path || id != format!("of {path}"));
        }
        ("DELETE", ..) => {
            state.objects.remove(&path);
        }
        ("GET", ..) if value("uploads").is_some() => {
            let prefix = value("prefix").unwrap_or_default();
            let text = state.begun.iter().filter_map(|(path, at)| {
                let key = path.strip_prefix("bucket/").filter(|key| key.starts_with(&prefix))?;
                let id = format!("<UploadId>of {path}</UploadId>");
                Some(format!("<Upload><Key>{key}</Key>{id}<Initiated>{at}</Initiated></Upload>"))
            });
            return respond(200, format!("<R><UploadIdMarker></UploadIdMarker>{}</R>", text.collect::<String>()));
        }
        ("GET", ..) if value("list-type").is_some() => {
            if value("continuation-token").as_deref() == Some("") {
                return respond(400, "<Error><Code>InvalidArgument</Code></Error>".to_owned());
            }
            // One key per page.
            let (prefix, after) =
                (value("prefix").unwrap_or_default(), value("continuation-token").unwrap_or_default());
            let keys = state.objects.keys().filter_map(|path| path.strip_prefix("bucket/"));
            let mut keys = keys.filter(|key| key.starts_with(&prefix) && **key > *after);
            let Some(key) = keys.next() else { return respond(200, "<R></R>".to_owned()) };
            let folder = value("delimiter").and_then(|_| key[prefix.len()..].split_once('/'));
            let (entry, last) = match folder.map(|(name, _)| format!("{prefix}{name}/")) {
                Some(folder) => (format!("<CommonPrefixes><Prefix>{folder}</Prefix></CommonPrefixes>"), folder + "~"),
                None => {
                    let size = state.objects[&format!("bucket/{key}")].len();
                    let facts = format!("<LastModified>1970-01-01T00:01:00.000Z</LastModified><Size>{size}</Size>");
                    (format!("<Contents><Key>{key}</Key>{facts}</Contents>"), key.to_owned())
                }
            };
            let next = keys.next().map_or("", |_| &last);
            return respond(200, format!("<R>{entry}<NextContinuationToken>{next}</NextContinuationToken></R>"));
        }
        _ => match state.objects.get(&path) {
            Some(object) if !header("range").is_empty() => {
                let (first, last) = header("range").trim_start_matches("bytes=").split_once('-').expect("a range");
                let part = object.slice(first.parse::<usize>().expect("a start")..=last.parse().expect("an end"));
                let range = format!("bytes {first}-{last}/{}", object.len());
                let response = hyper::Response::builder().status(206).header("content-range", range);
                return response.body(Full::new(part)).expect("a response");
            }
            Some(object) => return hyper::Response::new(Full::new(object.clone())),
            None => return respond(404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
        },
    }
    respond(200, String::new())
}

#[tokio::test]
async fn backups_are_uploaded_in_parts_and_downloaded_unchanged() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    for length in [0, 999, 1_000, 1_001, 3_000, 3_500] {
        let (file, back) = (dir.path().join("file"), dir.path().join(format!("back-{length}")));
        let text: Vec<u8> = (0..length).map(|at: u32| at.to_le_bytes()[0]).collect();
        std::fs::write(&file, &text).expect("written");
        let place = mock.place(&format!("s3://bucket/a b/{length}"));
        mock.state.lock().faults = 2;
        place.upload(&file).await.expect("uploaded despite two server errors");
        place.download(&back).await.expect("given");
        assert!(std::fs::read(&back).expect("read") == text, "{length} bytes");
    }
    let names = async |folder: &str| mock.place(folder).names().await.expect("listed");
    assert_eq!(names("s3://bucket/a b/").await, ["0", "1000", "1001", "3000", "3500", "999"]);
    assert!(names("s3://bucket/a%20b").await.is_empty(), "a key is not percent-decoded");

    std::fs::write(dir.path().join("file"), [1; 2_500]).expect("written");
    let refused = mock.place("s3://bucket/refused").upload(&dir.path().join("file")).await.expect_err("refused");
    assert_eq!(refused.to_string(), format!("s3://bucket/refused: {} rejected the request: InvalidPart", mock.at));
    assert!(mock.objects().iter().all(|path| !path.ends_with("refused")), "no partial object exists");
    let missing = mock.place("s3://bucket/none").download(&dir.path().join("none")).await.expect_err("missing");
    assert!(missing.to_string().ends_with("rejected the request: NoSuchKey"), "{missing}");
    let wrong_secret = with_access_key(&[("AWS_SECRET_ACCESS_KEY", "guess")]);
    let unauthorized = open("s3://bucket/none", &mock.endpoint(), &wrong_secret).expect("a location");
    let refused = unauthorized.remove().await.expect_err("a wrong secret").to_string();
    assert!(refused.ends_with("rejected the request: SignatureDoesNotMatch: who & what?"), "{refused}");
}

#[tokio::test]
async fn an_attempt_that_outlasts_the_retry_timeout_is_still_retried() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    let file = dir.path().join("file");
    std::fs::write(&file, [1; 2_500]).expect("written");
    // Every attempt takes longer than this timeout.
    let place = S3 { retry_timeout: Duration::ZERO, ..mock.place("s3://bucket/slow") };
    mock.state.lock().faults = 1;
    place.upload(&file).await.expect("taken");
    assert_eq!(mock.objects(), ["bucket/slow"]);
}

#[tokio::test]
async fn an_upload_succeeds_if_only_the_final_response_is_lost() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    let (file, place) = (dir.path().join("file"), mock.place("s3://bucket/lost"));
    std::fs::write(&file, [1; 2_500]).expect("written");
    mock.state.lock().loses_response = true;
    place.upload(&file).await.expect("it has all of it");
    // An older object of another size is not mistaken for this upload.
    let parts = vec![PartId { content_id: "a-tag".to_owned() }];
    let ended = place.complete(&"7".to_owned(), parts, 2_499).await.expect_err("an unknown upload");
    assert!(ended.to_string().ends_with("rejected the request: NoSuchUpload"), "{ended}");
}

#[tokio::test]
async fn a_bucket_with_object_lock_gets_checksums() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    mock.state.lock().object_lock = true;
    for length in [10, 2_500] {
        let file = dir.path().join("file");
        std::fs::write(&file, vec![1_u8; length]).expect("written");
        let variables = with_access_key(&[("AWS_REQUEST_CHECKSUM_CALCULATION", "WHEN_SUPPORTED")]);
        let bucket = Bucket::open("bucket", Some(&mock.endpoint()), &|name| lookup(&variables, name));
        let place = S3 { bucket: bucket.expect("a bucket"), ..mock.place(&format!("s3://bucket/{length}")) };
        place.upload(&file).await.expect("taken");
    }
    assert_eq!(mock.objects(), ["bucket/10", "bucket/2500"]);
}

#[tokio::test]
async fn keys_are_sent_unchanged() {
    let (mock, file) = (Mock::start().await, tempfile::NamedTempFile::new().expect("a file"));
    let folder = mock.place("s3://bucket/a//b");
    folder.within("ü #%2F[1]").upload(file.path()).await.expect("uploaded");
    assert_eq!(mock.objects(), ["bucket/a//b/ü #%2F[1]"]);
    assert_eq!(folder.names().await.expect("listed"), ["ü #%2F[1]"]);
    folder.within("ü #%2F[1]").remove().await.expect("deleted");
    assert!(mock.objects().is_empty());
}

#[tokio::test]
async fn redirects_are_not_followed() {
    let (mock, target) = (Mock::start().await, Mock::start().await);
    mock.state.lock().redirect = Some(target.at);
    let error = mock.place("s3://bucket/key").remove().await.expect_err("redirected").to_string();
    assert!(error.ends_with("returned 307 Temporary Redirect"), "{error}");
    assert_eq!(target.state.lock().requests, 0);
}

#[tokio::test]
async fn every_request_names_the_buckets_region() {
    let mock = Mock::start().await;
    let dir = tempfile::tempdir().expect("tempdir");
    let file = dir.path().join("backup");
    std::fs::write(&file, "content").expect("written");
    let place = mock.place("s3://bucket/key");

    let other = Some("the region eu-west-1, not us-east-1: set AWS_REGION=eu-west-1");
    let malformed = "<Error><Code>AuthorizationHeaderMalformed</Code><Region>eu-west-1</Region></Error>";
    for (refusal, advice) in [
        ((301, Some("eu-west-1"), "<Error><Code>PermanentRedirect</Code></Error>"), other),
        ((307, Some("eu-west-1"), ""), other),
        ((400, Some("eu-west-1"), ""), other),
        ((400, None, malformed), other),
        ((301, Some(DEFAULT_REGION), ""), Some("the endpoint does not serve it")),
        ((400, Some(DEFAULT_REGION), ""), None),
        ((403, Some("eu-west-1"), ""), None),
        ((301, Some("a; b"), ""), None),
    ] {
        mock.state.lock().refusal = Some(refusal);
        let download = place.download(&dir.path().join("restored")).await;

        for result in [place.upload(&file).await, download, place.try_listing().await, place.remove().await] {
            let error = result.expect_err("refused").to_string();
            assert!(error.contains(&mock.at.to_string()), "{error}");
            assert!(advice.map_or(!error.contains("region"), |advice| error.contains(advice)), "{error}");
        }
    }
}

#[tokio::test]
async fn only_a_backup_may_exceed_the_response_limit() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    let large = "x".repeat(RESPONSE_BYTES_MAX + 1);
    mock.state.lock().objects.insert(format!("bucket/{large}"), Bytes::new());
    let bucket = mock.place("s3://bucket");
    let error = bucket.names().await.expect_err("too large").to_string();
    assert!(error.ends_with("is too large"), "{error}");
    mock.state.lock().objects.insert("bucket/large".to_owned(), large.clone().into());
    bucket.within("large").download(&dir.path().join("large")).await.expect("downloaded");
    assert!(std::fs::read_to_string(dir.path().join("large")).expect("read") == large);
}

/// Starts a mock with a certificate from a new CA, and writes that CA to `ca_file`.
async fn start_with_private_ca(ca_file: &Path) -> Mock {
    let (ca, request) = (Authority::create("s3").expect("a CA"), NodeRequest::generate().expect("a key"));
    let addresses = [std::net::Ipv4Addr::LOCALHOST.into()];
    let issued = ca.sign_node(&request.csr_pem().expect("a CSR"), "s3", &[], &addresses).expect("signed");
    let identity = request.accept(issued);
    let config = rustls::ServerConfig::builder_with_provider(Arc::new(phalanx_sys::tls::provider()))
        .with_safe_default_protocol_versions()
        .expect("TLS versions")
        .with_no_client_auth()
        .with_single_cert(identity.chain().expect("a chain"), identity.key().expect("a key"));
    std::fs::write(ca_file, ca.cert_pem()).expect("written");
    Mock::start_with(Some(Arc::new(config.expect("a TLS configuration")).into())).await
}

#[tokio::test]
async fn a_private_ca_is_trusted_only_if_configured() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (ca, other_ca) = (dir.path().join("ca.pem"), dir.path().join("other.pem"));
    let mock = start_with_private_ca(&ca).await;
    std::fs::write(&other_ca, Authority::create("other").expect("a CA").cert_pem()).expect("written");
    let trusting = |ca: &Path| {
        let variables = with_access_key(&[("AWS_CA_BUNDLE", ca.to_str().expect("UTF-8"))]);
        let location = open("s3://bucket/key", &format!("https://{}/under", mock.at), &variables);
        S3 { retry_timeout: Duration::ZERO, ..location.expect("a location") }
    };
    let error = trusting(&other_ca).remove().await.expect_err("untrusted").to_string();
    assert!(error.contains("UnknownIssuer"), "{error}");
    trusting(&ca).remove().await.expect("trusted");
}

#[tokio::test]
async fn role_credentials_sign_requests() {
    let dir = tempfile::tempdir().expect("tempdir");
    let (ca, token) = (dir.path().join("ca.pem"), dir.path().join("token"));
    let (mock, sts) = (Mock::start().await, start_with_private_ca(&ca).await);
    std::fs::write(&token, "identity").expect("written");
    let (ca, token) = (ca.to_str().expect("UTF-8"), token.to_str().expect("UTF-8"));
    let (base, sts_url) = (format!("http://{}/", mock.at), format!("https://{}/sts", sts.at));
    let (pod_identity, plain_sts) = (format!("{base}pod-identity"), format!("{base}sts"));
    let web_identity = |sts| {
        let role = ("AWS_ROLE_ARN", "role");
        vec![("AWS_WEB_IDENTITY_TOKEN_FILE", token), role, ("AWS_ENDPOINT_URL_STS", sts), ("AWS_CA_BUNDLE", ca)]
    };
    for variables in [
        vec![("AWS_EC2_METADATA_DISABLED", "false"), ("AWS_EC2_METADATA_SERVICE_ENDPOINT", base.as_str())],
        vec![
            ("AWS_CONTAINER_CREDENTIALS_FULL_URI", pod_identity.as_str()),
            ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", token),
        ],
        web_identity(sts_url.as_str()),
    ] {
        let location = open("s3://bucket/key", &mock.endpoint(), &variables).expect("a location");
        assert_eq!(location.remove().await, Ok(()), "{variables:?}");
        assert_eq!(location.names().await, Ok(Vec::new()), "{variables:?}");
        assert!(!format!("{location:?}").contains("hush"));
    }
    let location = open("s3://bucket/key", &mock.endpoint(), &web_identity(plain_sts.as_str())).expect("a location");
    let error = location.remove().await.expect_err("the token is never sent in plain text").to_string();
    assert!(error.contains("cannot get role credentials: ") && !error.contains("identity"), "{error}");
}

#[test]
fn invalid_settings_are_rejected_before_any_request() {
    let endpoint = "http://127.0.0.1:1";
    let setting = |name, value| with_access_key(&[(name, value)]);
    for (url, endpoint, variables, expected) in [
        ("s3:///key", endpoint, ACCESS_KEY.to_vec(), "name a bucket"),
        ("s3://b/a/../k", endpoint, ACCESS_KEY.to_vec(), "cannot contain the segment \"..\""),
        ("s3://b/k", "minio:9000", ACCESS_KEY.to_vec(), "minio:9000 is not a URL such as"),
        ("s3://b/k", endpoint, Vec::new(), "no credentials: set AWS_ACCESS_KEY_ID"),
        ("s3://b/k", endpoint, vec![("AWS_EC2_METADATA_DISABLED", "true")], "no credentials"),
        ("s3://b/k", endpoint, vec![("AWS_ACCESS_KEY_ID", "me")], "AWS_SECRET_ACCESS_KEY is not set"),
        ("s3://b/k", endpoint, vec![("AWS_WEB_IDENTITY_TOKEN_FILE", "token")], "AWS_ROLE_ARN is not set"),
        ("s3://b/k", endpoint, vec![("AWS_CONTAINER_CREDENTIALS_FULL_URI", endpoint)], "TOKEN_FILE is not set"),
        ("s3://b/k", endpoint, vec![("AWS_CONTAINER_CREDENTIALS_RELATIVE_URI", "v2")], "starts with /"),
        ("s3://b/k", endpoint, setting("AWS_SESSION_TOKEN", "today\n"), "AWS_SESSION_TOKEN contains a line break"),
        ("s3://b/k", endpoint, setting("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "yes"), "must be true or false"),
        ("s3://b/k", endpoint, setting("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"), "b.127.0.0.1:1 is not a URL"),
    ] {
        let error = open(url, endpoint, &variables).expect_err(expected).to_string();
        assert!(error.contains(expected), "{error}");
    }
}

#[test]
fn retries_depend_on_the_status_and_the_error_code() {
    let retried = |status: u16, code: &str| is_transient(status, &format!("<Error><Code>{code}</Code></Error>"));
    assert!(retried(400, "RequestTimeout") && retried(200, "InternalError") && retried(503, "Other"));
    assert!(!retried(403, "AccessDenied") && !retried(200, "InvalidPart"));
}

#[test]
fn the_bucket_is_in_the_path_or_in_the_host() {
    let alibaba = open("s3://b", "http://oss-cn-hangzhou.aliyuncs.com", &ACCESS_KEY).expect("a bucket");
    assert_eq!(alibaba.bucket.url, "http://b.oss-cn-hangzhou.aliyuncs.com");
    let open = |variables: &[(&str, &str)]| open("s3://b", "http://s3.example:9000/", variables).expect("a bucket");
    let (bucket, virtual_hosted) =
        (open(&ACCESS_KEY), with_access_key(&[("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")]));
    assert_eq!(bucket.bucket.url, "http://s3.example:9000/b");
    assert_eq!(open(&virtual_hosted).bucket.url, "http://b.s3.example:9000");
    assert!(!bucket.has_key() && bucket.within("x").within("y").key == "x/y");
    assert!(!format!("{bucket:?}").contains("hush"));
    assert!(is_s3("s3://b/k") && !is_s3("/s3/b"));
    assert!(is_aws("s3.eu-central-1.amazonaws.com") && !is_aws("s3.example"));
}
