//! AWS Signature Version 4. Deprecated: Phalanx now signs its S3 requests with the `object_store` crate.
//!
//! <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html> has the specification and the
//! examples that the tests use.
#![allow(deprecated)]

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use phalanx_sys::percent;
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::fingerprint;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Length of the date at the start of a timestamp.
const DATE_CHARS: usize = 8;

/// AWS credentials.
#[derive(Clone, PartialEq, Eq)]
#[deprecated(note = "use `object_store::aws` or another AWS client")]
pub struct AwsKeys {
    /// The access key ID, which is sent with each request.
    pub id: String,
    /// The secret access key, which is never sent.
    pub secret: String,
    /// The session token of temporary credentials.
    pub token: Option<String>,
}

impl fmt::Debug for AwsKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsKeys").field("id", &self.id).finish_non_exhaustive()
    }
}

/// The parts of a request that are signed.
#[deprecated(note = "use `object_store::aws` or another AWS client")]
pub struct AwsRequest<'a> {
    /// `GET` and so on.
    pub method: &'a str,
    /// Percent-encoded: see [`encoded_path`].
    pub path: &'a str,
    /// Names and values before [`encoded_query`] encodes them.
    pub query: &'a [(&'a str, &'a str)],
    /// Lowercase: `host`, and all headers that begin with `x-amz-`.
    pub headers: &'a [(&'a str, &'a str)],
    /// SHA-256 of the body, hexadecimal.
    pub body_sha256: &'a str,
}

impl AwsRequest<'_> {
    /// Returns the `authorization` header. `time` is the `x-amz-date` header, such as `20130524T000000Z`.
    pub fn authorization(&self, keys: &AwsKeys, region: &str, time: &str) -> String {
        let mut headers = self.headers.to_vec();
        headers.sort();
        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let headers: String = headers.iter().map(|(name, value)| format!("{name}:{}\n", value.trim())).collect();
        let (method, path, query) = (self.method, self.path, encoded_query(self.query));
        let request = format!("{method}\n{path}\n{query}\n{headers}\n{names}\n{}", self.body_sha256);

        let date = time.get(..DATE_CHARS).unwrap_or(time);
        let scope = format!("{date}/{region}/s3/aws4_request");
        let text = format!("{ALGORITHM}\n{time}\n{scope}\n{}", fingerprint(request.as_bytes()));
        let first = format!("AWS4{}", keys.secret).into_bytes();
        let key = [date, region, "s3", "aws4_request"].iter().fold(first, |key, part| tag(&key, part));
        let signature = phalanx_sys::hex(tag(&key, &text));
        format!("{ALGORITHM} Credential={}/{scope},SignedHeaders={names},Signature={signature}", keys.id)
    }
}

fn tag(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

/// The value of a request's header `x-amz-checksum-sha256`.
#[deprecated(note = "use `object_store::aws` or another AWS client")]
pub fn checksum(body: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, body))
}

/// Encodes and sorts a query, for both sending and signing.
#[deprecated(note = "use `object_store::aws` or another AWS client")]
pub fn encoded_query(query: &[(&str, &str)]) -> String {
    let mut parts: Vec<String> =
        query.iter().map(|(name, value)| format!("{}={}", percent::encode(name), percent::encode(value))).collect();
    parts.sort();
    parts.join("&")
}

/// Encodes a path, for both sending and signing.
#[deprecated(note = "use `object_store::aws` or another AWS client")]
pub fn encoded_path(path: &str) -> String {
    path.split('/').map(percent::encode).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "20130524T000000Z";
    const NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    /// Signs with the keys and the bucket of AWS's examples.
    fn signature(method: &str, path: &str, query: &[(&str, &str)], more: &[(&str, &str)], body_sha256: &str) -> String {
        let keys = AwsKeys {
            id: "AKIAIOSFODNN7EXAMPLE".into(),
            secret: "wJalrXUtnFEMI/K7MDENG/bPxRfiCYEXAMPLEKEY".into(),
            token: None,
        };
        let own =
            [("x-amz-date", TIME), ("host", "examplebucket.s3.amazonaws.com"), ("x-amz-content-sha256", body_sha256)];
        let headers = [&own[..], more].concat();
        let path = encoded_path(path);
        let request = AwsRequest { method, path: &path, query, headers: &headers, body_sha256 };
        let text = request.authorization(&keys, "us-east-1", TIME);
        let scope = "Credential=AKIAIOSFODNN7EXAMPLE/20130524/us-east-1/s3/aws4_request,SignedHeaders=";
        assert!(text.starts_with(&format!("AWS4-HMAC-SHA256 {scope}")), "{text}");
        text.rsplit_once("Signature=").expect("signed").1.to_owned()
    }

    #[test]
    fn request_signatures_match_aws_examples() {
        assert_eq!(
            signature("GET", "/test.txt", &[], &[("range", "bytes=0-9")], NOTHING),
            "f0e8bdb87c964420e857bd35b5d6ed310bd44f0170aba48dd91039c6036bdb41"
        );
        assert_eq!(
            signature(
                "PUT",
                "/test$file.text",
                &[],
                &[("date", "Fri, 24 May 2013 00:00:00 GMT"), ("x-amz-storage-class", "REDUCED_REDUNDANCY")],
                "44ce7dd67c959e0d3524ffac1771dfbba87d2b6b4b4e99e42034a8b803f8b072"
            ),
            "98ad721746da40c64f1a55b78f14c238d841ea1380cd77a1b5971af0ece108bd"
        );
        assert_eq!(
            signature("GET", "/", &[("lifecycle", "")], &[], NOTHING),
            "fea454ca298b7da1c68078a5d1bdbfbbe0d65c699e0f91ac7a200a0136783543"
        );
        assert_eq!(
            signature("GET", "/", &[("prefix", "J"), ("max-keys", "2")], &[], NOTHING),
            "34b48302e7b5fa45bde8084f4b7868a86f0a534bc59db6670ed5711ef69dc6f7"
        );
    }

    #[test]
    fn special_characters_are_encoded_once() {
        assert_eq!(encoded_path("/a b/ü+%"), "/a%20b/%C3%BC%2B%25");
        assert_eq!(encoded_query(&[("b", "/"), ("a", "1 2")]), "a=1%202&b=%2F");
        assert_eq!(checksum(b""), "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=");
        let keys = AwsKeys { id: "me".into(), secret: "hush".into(), token: Some("hush".into()) };
        assert!(!format!("{keys:?}").contains("hush"));
    }
}
