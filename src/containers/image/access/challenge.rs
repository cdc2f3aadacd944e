//! Parses the `WWW-Authenticate` headers of a registry (RFC 9110, 11.6.1). Does no I/O.

use reqwest::header::{HeaderMap, WWW_AUTHENTICATE};

/// How a host wants a request to be authorized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Challenge {
    Basic,
    Bearer(Bearer),
}

/// `Bearer realm="https://auth.example/token",service="r.example",scope="repository:web:pull"`
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Bearer {
    /// The token server's URL.
    pub realm: String,
    pub service: Option<String>,
    /// Separated by spaces.
    pub scope: Option<String>,
    /// Why the request's token was rejected.
    pub error: Option<String>,
}

impl Challenge {
    /// Returns the best supported challenge of a response.
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        let all = headers.get_all(WWW_AUTHENTICATE).iter();
        let all: Vec<_> = all.map(|header| String::from_utf8_lossy(header.as_bytes())).collect();

        let bearer = all.iter().find_map(|header| Bearer::parse(header)).map(Self::Bearer);
        let has_basic = all.iter().flat_map(|one| one.split([' ', ','])).any(|word| word.eq_ignore_ascii_case("basic"));
        bearer.or(has_basic.then_some(Self::Basic))
    }

    pub(super) fn has_error(&self) -> bool {
        matches!(self, Self::Bearer(Bearer { error: Some(_), .. }))
    }
}

impl Bearer {
    fn parse(header: &str) -> Option<Self> {
        let at = header.to_ascii_lowercase().find("bearer ")?;
        let mut rest = &header[at + "bearer ".len()..];
        let mut realm = None;
        let mut bearer = Self::default();

        while let Some((name, after)) = rest.split_once('=') {
            let Some((value, after)) = value(after.trim_start()) else { break };
            rest = after;

            let field = match name.trim_matches([' ', '\t', ',']).to_ascii_lowercase().as_str() {
                "realm" => &mut realm,
                "service" => &mut bearer.service,
                "scope" => &mut bearer.scope,
                "error" => &mut bearer.error,
                _ => continue,
            };
            // Keep the first value. Later ones belong to another challenge.
            field.get_or_insert_with(|| value.trim().to_owned());
        }
        realm.map(|realm| Self { realm, ..bearer })
    }
}

/// Splits off a parameter's value, which may be quoted. Returns `None` if its closing quote is missing.
fn value(text: &str) -> Option<(String, &str)> {
    let Some(quoted) = text.strip_prefix('"') else {
        let (value, rest) = text.split_once(',').unwrap_or((text, ""));
        return Some((value.to_owned(), rest));
    };

    let mut value = String::new();
    let mut chars = quoted.chars();
    loop {
        match chars.next()? {
            '"' => return Some((value, chars.as_str())),
            '\\' => value.push(chars.next()?),
            other => value.push(other),
        }
    }
}

#[cfg(test)]
mod tests {
    use reqwest::header::HeaderValue;

    use super::*;

    #[test]
    fn a_challenge_names_the_token_server() {
        let bearer = |realm: &str, service: Option<&str>, scope: Option<&str>| {
            let service = service.map(str::to_owned);
            let scope = scope.map(str::to_owned);
            Some(Challenge::Bearer(Bearer { realm: realm.to_owned(), service, scope, error: None }))
        };
        let realm = "https://a.example/t";

        for (lines, expected) in [
            (r#"Bearer realm="https://a.example/t",service="r.example""#, bearer(realm, Some("r.example"), None)),
            (
                r#"bearer service="r", scope="a:b:pull,push c:d:*", realm="https://a.example/t?x=y""#,
                bearer("https://a.example/t?x=y", Some("r"), Some("a:b:pull,push c:d:*")),
            ),
            ("Bearer realm=https://a.example/t, service=r", bearer(realm, Some("r"), None)),
            (r#"Basic realm="r", Bearer realm="https://a.example/t""#, bearer(realm, None, None)),
            ("Basic realm=r\nBearer realm=https://a.example/t", bearer(realm, None, None)),
            (r#"Bearer realm="https://a.example/t", Basic realm="r", service="s""#, bearer(realm, Some("s"), None)),
            (r#"Bearer service="a \"b\"",realm="https:\/\/a.example\/t""#, bearer(realm, Some("a \"b\""), None)),
            (r#"BASIC realm="Büro""#, Some(Challenge::Basic)),
            ("Negotiate", None),
            (r#"Bearer error="invalid_token""#, None),
            (r#"Bearer realm="https"#, None),
        ] {
            let header = |line: &str| (WWW_AUTHENTICATE, HeaderValue::from_bytes(line.as_bytes()).expect("a value"));
            assert_eq!(Challenge::of(&lines.lines().map(header).collect()), expected, "{lines}");
        }
    }
}
