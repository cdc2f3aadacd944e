//! A store on this machine that speaks as S3 does, as far as backups need it, and believes only what is signed.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio_util::task::AbortOnDropHandle;

use super::*;

/// What it has, by path; parts of what is not whole by upload and number.
#[derive(Default)]
struct Shelf {
    objects: BTreeMap<String, Bytes>,
    parts: BTreeMap<(String, u32), Bytes>,
    /// Uploads that were broken off, by the path of their object, and when they were begun.
    begun: BTreeMap<String, String>,
    /// Requests that it will answer with a fault of its own.
    faults: u32,
    /// It will make an object of parts, and the answer that says so is lost.
    loses: bool,
    /// It keeps everything for a time, as AWS's own may, and takes only what comes with its checksum. Otherwise it knows no such headers.
    locks: bool,
}

pub struct Mock {
    at: SocketAddr,
    shelf: Arc<Mutex<Shelf>>,
    _task: AbortOnDropHandle<()>,
}

fn environment(name: &str) -> Option<String> {
    let known = [("AWS_ACCESS_KEY_ID", "me"), ("AWS_SECRET_ACCESS_KEY", "hush"), ("AWS_SESSION_TOKEN", "today")];
    known.iter().find(|(known, _)| *known == name).map(|(_, value)| (*value).to_owned())
}

impl Mock {
    pub async fn start() -> Self {
        let listener = tokio::net::TcpListener::bind(("127.0.0.1", 0)).await.expect("a port");
        let (at, shelf) = (listener.local_addr().expect("an address"), Arc::new(Mutex::new(Shelf::default())));
        let serving = shelf.clone();
        let task = tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let shelf = serving.clone();
                let service = service_fn(move |request: hyper::Request<Incoming>| {
                    let shelf = shelf.clone();
                    async move {
                        let (head, body) = request.into_parts();
                        let body = body.collect().await.expect("a body").to_bytes();
                        Ok::<_, Infallible>(answer(&mut shelf.lock(), &head, body))
                    }
                });
                tokio::spawn(
                    hyper::server::conn::http1::Builder::new().serve_connection(TokioIo::new(stream), service),
                );
            }
        });
        Self { at, shelf, _task: AbortOnDropHandle::new(task) }
    }

    pub fn place(&self, place: &str) -> S3 {
        let endpoint = format!("http://{}/under/", self.at);
        S3 {
            part_bytes: 1_000,
            pause: Duration::from_millis(1),
            ..S3::by(place, Some(&endpoint), environment).expect("a place")
        }
    }

    pub fn objects(&self) -> Vec<String> {
        self.shelf.lock().objects.keys().cloned().collect()
    }

    /// Has it keep parts of an object that nobody goes on with.
    pub fn begin(&self, path: String, at: Timestamp) {
        self.shelf.lock().begun.insert(path, at.to_string());
    }

    pub fn begun(&self) -> Vec<String> {
        self.shelf.lock().begun.keys().cloned().collect()
    }
}

fn answer(shelf: &mut Shelf, head: &hyper::http::request::Parts, body: Bytes) -> hyper::Response<Full<Bytes>> {
    let say = |status: u16, text: String| {
        let answer = hyper::Response::builder().status(status).header("etag", "\"a tag\"");
        answer.body(Full::new(Bytes::from(text))).expect("an answer")
    };
    let url = Url::parse(&format!("http://any{}", head.uri)).expect("a URL");
    let query: Vec<(String, String)> =
        url.query_pairs().map(|(name, value)| (name.into_owned(), value.into_owned())).collect();
    let pairs: Vec<(&str, &str)> = query.iter().map(|(name, value)| (name.as_str(), value.as_str())).collect();
    let header = |name: &str| head.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let names = head.headers.keys().map(hyper::header::HeaderName::as_str);
    let names = names.filter(|name| *name == "host" || name.starts_with("x-amz-"));
    let headers: Vec<(&str, &str)> = names.map(|name| (name, header(name))).collect();
    let digest = fingerprint(&body);
    let signed = AwsRequest {
        method: head.method.as_str(),
        path: head.uri.path(),
        query: &pairs,
        headers: &headers,
        body_sha256: &digest,
    };
    let keys = AwsKeys { id: "me".into(), secret: "hush".into(), token: None };
    if signed.authorization(&keys, REGION, header("x-amz-date")) != header("authorization") {
        let text = "<Error><Code>SignatureDoesNotMatch</Code><Message>who &amp; what?</Message></Error>";
        return say(403, text.to_owned());
    }
    if !matches!(head.method.as_str(), "GET" | "HEAD") && header("content-length").is_empty() {
        return say(411, String::new());
    }
    if shelf.faults > 0 {
        shelf.faults -= 1;
        return say(503, String::new());
    }
    let (sum, kind) = (header("x-amz-checksum-sha256"), header("x-amz-checksum-algorithm"));
    let known = match head.method.as_str() {
        "PUT" if shelf.locks => sum == checksum(&body) && kind.is_empty(),
        "POST" if shelf.locks => (kind == "SHA256") == body.is_empty(),
        _ => sum.is_empty() && kind.is_empty(),
    };
    if !known {
        return say(400, "<Error><Code>InvalidRequest</Code></Error>".to_owned());
    }
    let value = |wanted: &str| pairs.iter().find(|(name, _)| *name == wanted).map(|(_, value)| (*value).to_owned());
    let path = Url::parse(&format!("http://any/?path={}", head.uri.path())).expect("a URL");
    let path = path.query_pairs().next().expect("the path").1;
    let path = path.strip_prefix("/under/").expect("below the endpoint").to_owned();
    match (head.method.as_str(), value("uploadId"), value("partNumber")) {
        ("PUT", Some(id), Some(number)) => {
            shelf.parts.insert((id, number.parse().expect("a number")), body);
        }
        ("PUT", ..) => {
            shelf.objects.insert(path, body);
        }
        ("POST", None, _) => return say(200, "<R><UploadId>7</UploadId></R>".to_owned()),
        ("POST", Some(_), _) => {
            let parts = std::mem::take(&mut shelf.parts);
            if parts.is_empty() {
                return say(404, "<Error><Code>NoSuchUpload</Code></Error>".to_owned());
            }
            let text = String::from_utf8_lossy(&body);
            let named = text.matches("<ETag>\"a tag\"</ETag>").count();
            let has_sum = |part: &Bytes| text.contains(&format!("<ChecksumSHA256>{}</ChecksumSHA256>", checksum(part)));
            let has_sums = parts.values().all(|part| has_sum(part) == shelf.locks);
            if named != parts.len() || !has_sums || path.ends_with("refused") {
                return say(200, "<Error><Code>InvalidPart</Code></Error>".to_owned());
            }
            shelf.objects.insert(path, parts.into_values().collect::<Vec<_>>().concat().into());
            if std::mem::take(&mut shelf.loses) {
                return say(503, String::new());
            }
        }
        ("DELETE", Some(id), _) => {
            shelf.begun.retain(|begun, _| *begun != path || id != format!("of {path}"));
        }
        ("DELETE", ..) => {
            shelf.objects.remove(&path);
        }
        ("GET", ..) if value("uploads").is_some() => {
            let prefix = value("prefix").unwrap_or_default();
            let text = shelf.begun.iter().filter_map(|(path, at)| {
                let key = path.strip_prefix("bucket/").filter(|key| key.starts_with(&prefix))?;
                let id = format!("<UploadId>of {path}</UploadId>");
                Some(format!("<Upload><Key>{key}</Key>{id}<Initiated>{at}</Initiated></Upload>"))
            });
            return say(200, format!("<R><UploadIdMarker></UploadIdMarker>{}</R>", text.collect::<String>()));
        }
        ("GET", ..) if value("list-type").is_some() => {
            if value("continuation-token").as_deref() == Some("") {
                return say(400, "<Error><Code>InvalidArgument</Code></Error>".to_owned());
            }
            // One name a page.
            let (prefix, after) =
                (value("prefix").unwrap_or_default(), value("continuation-token").unwrap_or_default());
            let keys = shelf.objects.keys().filter_map(|path| path.strip_prefix("bucket/"));
            let mut keys = keys.filter(|key| key.starts_with(&prefix) && **key > *after);
            let Some(key) = keys.next() else { return say(200, "<R></R>".to_owned()) };
            let next = keys.next().map_or("", |_| key);
            return say(200, format!("<R><Key>{key}</Key><NextContinuationToken>{next}</NextContinuationToken></R>"));
        }
        _ => match shelf.objects.get(&path) {
            Some(object) => return hyper::Response::new(Full::new(object.clone())),
            None => return say(404, "<Error><Code>NoSuchKey</Code></Error>".to_owned()),
        },
    }
    say(200, String::new())
}

#[tokio::test]
async fn backups_go_there_in_parts_and_come_back_whole() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    for length in [0, 999, 1_000, 1_001, 3_000, 3_500] {
        let (file, back) = (dir.path().join("file"), dir.path().join(format!("back-{length}")));
        let text: Vec<u8> = (0..length).map(|at: u32| at.to_le_bytes()[0]).collect();
        std::fs::write(&file, &text).expect("written");
        let place = mock.place(&format!("s3://bucket/a b/{length}"));
        mock.shelf.lock().faults = 2;
        place.upload(&file).await.expect("taken, though it had a fault of its own");
        place.download(&back).await.expect("given");
        assert!(std::fs::read(&back).expect("read") == text, "{length} bytes");
    }
    let names = async |folder: &str| mock.place(folder).names().await.expect("listed");
    assert_eq!(names("s3://bucket/a b/").await, ["0", "1000", "1001", "3000", "3500", "999"]);
    assert!(names("s3://bucket/a%20b").await.is_empty(), "a name is what it says");

    std::fs::write(dir.path().join("file"), [1; 2_500]).expect("written");
    let refused = mock.place("s3://bucket/refused").upload(&dir.path().join("file")).await.expect_err("refused");
    assert_eq!(refused.to_string(), "s3://bucket/refused: InvalidPart");
    assert!(mock.objects().iter().all(|path| !path.ends_with("refused")), "no half of it is there");
    let missing = mock.place("s3://bucket/none").download(&dir.path().join("none")).await.expect_err("missing");
    assert!(missing.to_string().ends_with("refuses: NoSuchKey"), "{missing}");
    let mut stranger = mock.place("s3://bucket/none");
    stranger.keys.secret = "guess".into();
    let refused = stranger.remove().await.expect_err("a stranger").to_string();
    assert!(refused.ends_with("refuses: SignatureDoesNotMatch: who & what?"), "{refused}");
}

#[tokio::test]
async fn what_failed_only_after_a_long_time_is_tried_again_too() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    let file = dir.path().join("file");
    std::fs::write(&file, [1; 2_500]).expect("written");
    // Whatever it takes is longer than that.
    let place = S3 { patience: Duration::ZERO, ..mock.place("s3://bucket/slow") };
    mock.shelf.lock().faults = 1;
    place.upload(&file).await.expect("taken");
    assert_eq!(mock.objects(), ["bucket/slow"]);
}

#[tokio::test]
async fn a_backup_is_there_though_the_answer_that_said_so_was_lost() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    let (file, place) = (dir.path().join("file"), mock.place("s3://bucket/lost"));
    std::fs::write(&file, [1; 2_500]).expect("written");
    mock.shelf.lock().loses = true;
    place.upload(&file).await.expect("it has all of it");
    // An older one of another size is none.
    let ended = place.complete("7", "", 2_499).await.expect_err("nobody knows that upload");
    assert!(ended.to_string().ends_with("refuses: NoSuchUpload"), "{ended}");
}

#[tokio::test]
async fn a_bucket_that_keeps_everything_for_a_time_gets_checksums() {
    let (mock, dir) = (Mock::start().await, tempfile::tempdir().expect("tempdir"));
    mock.shelf.lock().locks = true;
    for length in [10, 2_500] {
        let file = dir.path().join("file");
        std::fs::write(&file, vec![1_u8; length]).expect("written");
        let place = S3 { is_aws: true, ..mock.place(&format!("s3://bucket/{length}")) };
        place.upload(&file).await.expect("taken");
    }
    assert_eq!(mock.objects(), ["bucket/10", "bucket/2500"]);
}

#[test]
fn a_place_is_named_with_its_bucket_and_whoever_asks_has_keys() {
    let error = |place: &str, endpoint, env: &dyn Fn(&str) -> Option<String>| {
        S3::by(place, endpoint, env).expect_err("refused").to_string()
    };
    assert!(error("s3:///key", None, &environment).contains("name a bucket"));
    assert!(error("s3://b/k", None, &|_| None).ends_with("does not have AWS_ACCESS_KEY_ID"));
    assert!(error("s3://b/k", Some("minio:9000"), &environment).contains("is no address such as"));
    let place = S3::by("s3://b", Some("http://127.0.0.1:1"), environment).expect("a bucket");
    assert!(!place.has_key() && place.within("x").within("y").key == "x/y");
    assert!(is_s3("s3://b/k") && !is_s3("/s3/b"));
    let aws = S3::by("s3://b", Some("http://s3.eu-central-1.amazonaws.com"), environment).expect("a bucket");
    assert!(aws.is_aws && !place.is_aws);
}
