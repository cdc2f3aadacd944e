//! Requests to S3, and to stores that speak as it does, signed by AWS's Signature Version 4.
//!
//! <https://docs.aws.amazon.com/AmazonS3/latest/API/sig-v4-header-based-auth.html> is the rule, and has the examples of the tests. Pure.
//!
//! Must never put the secret key into a request. Called by who speaks to such a store.

use std::fmt;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use phalanx_sys::percent;
use ring::digest::{SHA256, digest};
use ring::hmac;

use super::fingerprint;

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
/// Digits of a date at the beginning of a time.
const DATE_CHARS: usize = 8;

/// Who asks.
#[derive(Clone, PartialEq, Eq)]
pub struct AwsKeys {
    /// Is sent with each request.
    pub id: String,
    /// Never leaves this machine.
    pub secret: String,
    /// Of keys that count for some hours: is sent, too.
    pub token: Option<String>,
}

impl fmt::Debug for AwsKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AwsKeys").field("id", &self.id).finish_non_exhaustive()
    }
}

/// What is signed of a request.
pub struct AwsRequest<'a> {
    /// `GET` and so on.
    pub method: &'a str,
    /// As it is sent: see [`encoded_path`].
    pub path: &'a str,
    /// Names and values as they are meant; [`encoded_query`] is how they are sent.
    pub query: &'a [(&'a str, &'a str)],
    /// In small letters: `host`, and all that begin with `x-amz-`.
    pub headers: &'a [(&'a str, &'a str)],
    /// SHA-256 of the body, hexadecimal.
    pub body_sha256: &'a str,
}

impl AwsRequest<'_> {
    /// The value of its header `authorization`. `time` is that of the header `x-amz-date`: `20130524T000000Z`.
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
        let signature: String = tag(&key, &text).iter().map(|byte| format!("{byte:02x}")).collect();
        format!("{ALGORITHM} Credential={}/{scope},SignedHeaders={names},Signature={signature}", keys.id)
    }
}

fn tag(key: &[u8], text: &str) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
}

/// The value of a request's header `x-amz-checksum-sha256`.
pub fn checksum(body: &[u8]) -> String {
    STANDARD.encode(digest(&SHA256, body))
}

/// A query as it is sent and signed: sorted.
pub fn encoded_query(query: &[(&str, &str)]) -> String {
    let mut parts: Vec<String> =
        query.iter().map(|(name, value)| format!("{}={}", percent::encode(name), percent::encode(value))).collect();
    parts.sort();
    parts.join("&")
}

/// A path as it is sent and signed.
pub fn encoded_path(path: &str) -> String {
    path.split('/').map(percent::encode).collect::<Vec<_>>().join("/")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TIME: &str = "20130524T000000Z";
    const NOTHING: &str = "e3b0c44298fc1c149afbf4c8996fb92427ae41e4649b934ca495991b7852b855";

    /// By the keys and the bucket of AWS's examples.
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
    fn requests_are_signed_as_in_the_examples_of_aws() {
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
    fn what_is_no_plain_letter_is_encoded_once() {
        assert_eq!(encoded_path("/a b/ü+%"), "/a%20b/%C3%BC%2B%25");
        assert_eq!(encoded_query(&[("b", "/"), ("a", "1 2")]), "a=1%202&b=%2F");
        assert_eq!(checksum(b""), "47DEQpj8HBSa+/TImW+5JCeuQeRkm5NMpJWZG3hSuFU=");
        let keys = AwsKeys { id: "me".into(), secret: "hush".into(), token: Some("hush".into()) };
        assert!(!format!("{keys:?}").contains("hush"));
    }
}
