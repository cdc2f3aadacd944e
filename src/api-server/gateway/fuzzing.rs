//! The bodies of the fuzz targets `requests`, `tokens` and `pages` in `fuzz/`, also run by the tests below. No input
//! may cause a panic while it is parsed.

use std::sync::{Arc, LazyLock};

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use hyper::header::{CONTENT_TYPE, HeaderValue, USER_AGENT};
use hyper::{HeaderMap, Method};
use phalanx_api::{Kinds, decode, parse_patch};

use super::oidc::config;
use super::oidc::token::{KeySet, Token, Verification};
use super::proxy::links::{Links, Place};
use super::request::{Query, Target, list_options, target, write_options};

/// Built once and shared by all inputs.
static KINDS: LazyLock<Arc<Kinds>> = LazyLock::new(Kinds::builtin);

/// A request: its method and target, its media type, its user agent, and its body, each on a line.
pub fn requests(data: &[u8]) {
    let mut lines = data.splitn(4, |byte| *byte == b'\n');
    let mut line = || lines.next().unwrap_or_default();
    let (first, media_type, agent, body) = (String::from_utf8_lossy(line()).into_owned(), line(), line(), line());
    let (method, url) = first.split_once(' ').unwrap_or(("GET", &first));
    let Ok(method) = method.parse::<Method>() else { return };
    let (path, query) = url.split_once('?').map_or((url, None), |(path, query)| (path, Some(query)));
    let query = Query::parse(query);
    let Ok(Target::Resource(asked)) = target(&KINDS, &method, path, &query) else { return };
    assert!(asked.namespace.is_none() || asked.kind.namespaced, "{url}");
    let mut headers = HeaderMap::new();
    for (name, value) in [(CONTENT_TYPE, media_type), (USER_AGENT, agent)] {
        if let Ok(value) = HeaderValue::from_bytes(value) {
            headers.insert(name, value);
        }
    }
    let _ = list_options(&asked.kind, &query);
    let Ok(options) = write_options(&query, &headers) else { return };
    let media_type = headers.get(CONTENT_TYPE).and_then(|value| value.to_str().ok());
    let _ = decode(&KINDS, media_type, body, Some(&asked.kind), options.field_validation);
    let _ = parse_patch(media_type.unwrap_or_default(), body);
}

/// A JSON Web Token's header and claims, and an issuer's key set, each on a line. The signature is made up, so no token
/// may be accepted. The whole text is also read as an encoded token and as an AuthenticationConfiguration.
pub fn tokens(data: &[u8]) {
    let text = String::from_utf8_lossy(data);
    let _ = (Token::read(&text), config::parse(&text));
    let [header, claims, keys] = text.splitn(3, '\n').collect::<Vec<_>>()[..] else { return };
    let encoded = [header.as_bytes(), claims.as_bytes(), &[1; 64]].map(|part| URL_SAFE_NO_PAD.encode(part)).join(".");
    if let Ok(token) = Token::read(&encoded)
        && let Ok(keys) = KeySet::of(&serde_json::from_str(keys).unwrap_or_default())
    {
        assert_ne!(keys.verify_token(&token), Verification::Good, "a forged token was accepted");
    }
}

/// Rewrites the links of a proxied HTML page. The first byte selects a chunk size, on which the result must not depend.
pub fn pages(data: &[u8]) {
    let Some((cut, page)) = data.split_first() else { return };
    let rewritten = |chunk_bytes: usize| {
        let mut links = Links::new(Place { path: "/proxy".into(), host: "api:1".into(), behind: "pod:2".into() });
        let mut out: Vec<u8> = page.chunks(chunk_bytes).flat_map(|chunk| links.push(chunk)).collect();
        out.extend(links.finish());
        out
    };
    let whole = rewritten(usize::MAX);
    assert_eq!(whole, rewritten(usize::from(*cut) + 1), "splitting the page changed the result");
    assert!(whole == page || page.contains(&b'/'), "a page without absolute links was changed");
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    const WORDS: [&str; 48] = [
        "GET ",
        "POST ",
        "PATCH ",
        "DELETE ",
        "/api",
        "/apis",
        "/v1",
        "/apps",
        "/v1",
        "/namespaces",
        "/a",
        "/pods",
        "/deployments",
        "/nodes",
        "/log",
        "/scale",
        "/proxy",
        "/",
        "//",
        "..",
        "%2F",
        "%",
        "%zz",
        "?",
        "&",
        "=",
        "+",
        "watch",
        "limit",
        "=1",
        "=x",
        "continue",
        "labelSelector=",
        "a in (b)",
        "fieldSelector=",
        "metadata.name=",
        "fieldManager=",
        "dryRun=All",
        "resourceVersion=",
        "\n",
        "\n",
        "application/json",
        "application/yaml",
        "application/merge-patch+json",
        "{",
        "}",
        "\"a\":",
        "\u{e9}",
    ];

    #[test]
    fn arbitrary_requests_parse_without_panic() {
        let mut random = StdRng::seed_from_u64(13);
        for _ in 0..4_000 {
            let count = random.random_range(0..16);
            let words: String = (0..count).map(|_| WORDS[random.random_range(0..WORDS.len())]).collect();
            // Most random paths match nothing, so start from some that do.
            for begin in ["", "GET /api/v1/namespaces/a/pods", "PATCH /apis/apps/v1/namespaces/a/deployments/b"] {
                super::requests(format!("{begin}{words}").as_bytes());
            }
        }
    }

    #[test]
    fn the_seeds_of_pages_pass() {
        for seed in std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/pages")).expect("seeds")
        {
            super::pages(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }

    #[test]
    fn the_seeds_of_tokens_pass() {
        for seed in
            std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/../../../fuzz/seeds/tokens")).expect("seeds")
        {
            super::tokens(&std::fs::read(seed.expect("a seed").path()).expect("readable"));
        }
    }
}
