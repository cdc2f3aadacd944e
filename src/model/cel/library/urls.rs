//! URLs, split into their parts as Go does, without normalization.

use std::collections::BTreeMap;
use std::sync::Arc;

use percent_encoding::{AsciiSet, utf8_percent_encode};
use phalanx_sys::percent::all_except;

use super::super::eval::failed;
use super::super::value::{Entries, Key, Opaque, Value};
use super::Done;

/// The characters that are not allowed in a path. `%` stays, because [`Url::parse`] has checked the escapes.
const ESCAPED_IN_PATH: &AsciiSet = &all_except(b"-_.~$&+,/:;=@%!'()*");

/// An absolute URL, or an absolute path.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Url {
    scheme: String,
    /// Includes the port.
    host: String,
    path: String,
    query: String,
    fragment: String,
}

impl Url {
    pub(super) fn parse(text: &str) -> Result<Self, String> {
        let wrong = |why: &str| format!("parse {text:?}: {why}");
        if text.chars().any(|c| c.is_ascii_control()) {
            return Err(wrong("net/url: invalid control character in URL"));
        }
        if text.is_empty() {
            return Err(wrong("empty url"));
        }
        let (rest, fragment) = text.split_once('#').unwrap_or((text, ""));
        let (rest, query) = rest.split_once('?').unwrap_or((rest, ""));
        let is_scheme = |scheme: &str| {
            scheme.starts_with(|c: char| c.is_ascii_alphabetic())
                && scheme.chars().all(|c| c.is_ascii_alphanumeric() || "+-.".contains(c))
        };
        let (scheme, rest) = match rest.split_once(':') {
            Some((scheme, rest)) if is_scheme(scheme) => (scheme.to_ascii_lowercase(), rest),
            _ => (String::new(), rest),
        };
        let (host, path) = match rest.strip_prefix("//").filter(|_| !scheme.is_empty()) {
            Some(rest) => {
                let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
                (authority.rsplit_once('@').map_or(authority, |(_, host)| host), path)
            }
            None => ("", rest),
        };
        if scheme.is_empty() && !path.starts_with('/') {
            return Err(wrong("invalid URI for request"));
        }
        let port = match host.strip_prefix('[') {
            Some(rest) => rest.split_once(']').ok_or_else(|| wrong("missing ']' in host"))?.1,
            None => host.find(':').map_or("", |at| &host[at..]),
        };
        if !(port.is_empty()
            || port.strip_prefix(':').is_some_and(|port| port.bytes().all(|byte| byte.is_ascii_digit())))
        {
            return Err(wrong(&format!("invalid port {port:?} after host")));
        }
        if host.contains(' ') {
            return Err(wrong("invalid character \" \" in host name"));
        }
        let is_escape = |part: &str| part.get(..2).is_some_and(|hex| hex.bytes().all(|byte| byte.is_ascii_hexdigit()));
        if !path.split('%').skip(1).all(is_escape) {
            return Err(wrong("invalid URL escape"));
        }
        let own = |text: &str| text.to_owned();
        Ok(Self { scheme, host: own(host), path: own(path), query: own(query), fragment: own(fragment) })
    }

    fn hostname(&self) -> &str {
        match self.host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
            Some((address, _)) => address,
            None => self.host.split(':').next().unwrap_or_default(),
        }
    }

    fn port(&self) -> &str {
        let after = self.host.rsplit_once(']').map_or(&*self.host, |(_, after)| after);
        after.split_once(':').map_or("", |(_, port)| port)
    }
}

pub(super) fn call<'a>(name: &str, args: &[Value<'a>]) -> Option<Done<'a>> {
    let url = match (name, args) {
        ("url", [Value::String(text)]) => {
            return Some(match Url::parse(text) {
                Ok(url) => Ok(Value::Opaque(Opaque::Url(Arc::new(url)))),
                Err(why) => failed(format!("URL parse error during conversion from string: {why}")),
            });
        }
        ("isURL", [Value::String(text)]) => return Some(Ok(Value::Bool(Url::parse(text).is_ok()))),
        (_, [Value::Opaque(Opaque::Url(url))]) => url,
        _ => return None,
    };
    let text = |text: &str| Some(Ok(Value::String(text.to_owned().into())));
    match name {
        "getScheme" => text(&url.scheme),
        "getHost" => text(&url.host),
        "getHostname" => text(url.hostname()),
        "getPort" => text(url.port()),
        "getEscapedPath" => text(&utf8_percent_encode(&url.path, ESCAPED_IN_PATH).to_string()),
        "getQuery" => Some(Ok(query(&url.query))),
        _ => None,
    }
}

/// Parses a query into a map from each name to all its values.
fn query<'a>(written: &str) -> Value<'a> {
    let mut all: BTreeMap<String, Vec<Value<'a>>> = BTreeMap::new();
    for (name, value) in form_urlencoded::parse(written.as_bytes()).into_owned() {
        all.entry(name).or_default().push(Value::String(value.into()));
    }
    let entries = all.into_iter().map(|(name, values)| (Key::String(name.into()), Value::list(values)));
    Value::Map(Entries::Made(Arc::new(entries.collect())))
}
