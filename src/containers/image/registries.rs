//! Registry mirrors, credentials and TLS settings: `registries.yaml` in the image directory, in the format of k3s.
//!
//! ```yaml
//! mirrors:                            # tried in this order, then the registry itself
//!   docker.io:
//!     endpoint: ["https://mirror.example:5000", "http://10.0.0.1:5000"]
//!     rewrite: {"^library/(.*)": "hub/$1"}     # repository names on the mirror
//!   "*":                              # every registry that has no entry of its own
//!     endpoint: ["https://cache.example"]
//! configs:                            # by host and port
//!   mirror.example:5000:
//!     auth: {username: me, password: secret}
//!     tls: {ca_file: /etc/ssl/own.pem, cert_file: /etc/ssl/node.pem, key_file: /etc/ssl/node.key}
//! ```
//! A registry on this machine (`localhost`, `127.0.0.1`) is accessed without TLS, unless an endpoint specifies
//! otherwise. Invalid endpoints, logins and client certificates, and settings that have no effect in k3s either, are
//! ignored with one warning per version of the file. Any other unknown setting is an error, and the last valid
//! version then applies. Called by `pull`.

use std::collections::BTreeMap;
use std::fs;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use phalanx_sys::files::or_last_valid;
use regex::Regex;
use reqwest::Url;
use rustls::sign::CertifiedKey;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::credentials::{IDENTITY_TOKEN, canonical, user_of};
use super::failure::Failure;
use super::{Credentials, ImageError, clients};

pub(super) const FILE: &str = "registries.yaml";

/// The parsed file.
#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Registries {
    /// The file name, for messages.
    #[serde(skip)]
    file: String,
    /// A hash of the file's text, to detect changes.
    #[serde(skip)]
    hash: u64,
    /// The error in the file, if this is its last valid version.
    #[serde(skip)]
    fault: Option<String>,
    #[serde(default)]
    mirrors: BTreeMap<String, Mirror>,
    #[serde(default)]
    configs: BTreeMap<String, Config>,
    auths: Option<IgnoredAny>,
}

#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
struct Mirror {
    #[serde(default)]
    endpoint: Vec<String>,
    /// Regular expressions and their replacements. The first one that changes the name applies. k3s does not define
    /// their order.
    #[serde(default)]
    rewrite: BTreeMap<String, String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    auth: Option<Auth>,
    #[serde(default)]
    tls: Tls,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Auth {
    username: Option<String>,
    password: Option<String>,
    /// `user:password` in base64.
    auth: Option<String>,
    #[serde(alias = "identitytoken")]
    identity_token: Option<String>,
    /// The manual of k3s has shown this field, but k3s does not read it.
    token: Option<IgnoredAny>,
}

impl std::fmt::Debug for Auth {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.username.as_deref().unwrap_or_default())
    }
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(deny_unknown_fields)]
struct Tls {
    ca_file: Option<String>,
    #[serde(default)]
    insecure_skip_verify: bool,
    cert_file: Option<String>,
    key_file: Option<String>,
}

/// A server that may have an image.
#[derive(Clone, Debug, Default)]
pub(super) struct Endpoint {
    /// The host, with the port unless that is the default.
    pub host: String,
    /// Without TLS.
    pub plain: bool,
    /// The path of the API, unless it is `/v2`.
    pub root: Option<String>,
    /// Whether this is a mirror of another registry.
    pub mirror: bool,
    /// The rewritten repository name, if it differs.
    pub repository: Option<String>,
    /// CA certificates in PEM, trusted in addition to the machine's.
    pub authorities: Option<Vec<u8>>,
    /// The client certificate and its key.
    pub identity: Option<Arc<CertifiedKey>>,
    /// Skips verification of the server's certificate.
    pub unverified: bool,
    /// Credentials from the file. Pull secrets are tried first.
    pub credentials: Option<Credentials>,
    /// Credentials for the hosts that it may redirect to.
    pub others: Vec<Credentials>,
}

impl Endpoint {
    /// Returns the scheme, host and port to which requests are sent.
    pub(super) fn base(&self) -> Result<Url, Failure> {
        let scheme = if self.plain { "http" } else { "https" };
        Url::parse(&format!("{scheme}://{}", server_of(&self.host))).map_err(Failure::permanent)
    }
}

impl Registries {
    /// Reads the file in a directory. A missing file yields an empty configuration.
    pub(super) fn read(dir: &Path) -> Result<Self, ImageError> {
        let path = dir.join(FILE);
        let load = |text: io::Result<String>| match text {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Self::default()),
            read => Self::parse(&path.display().to_string(), &read.map_err(ImageError::io(&path))?),
        };
        let (registries, fault) =
            or_last_valid(&path, phalanx_yaml::file, load).map_err(|error| ImageError::Registries(error.into()))?;
        Ok(Self { fault: fault.map(|error| error.to_string()), ..registries })
    }

    pub(super) fn parse(file: &str, text: &str) -> Result<Self, ImageError> {
        let wrong = |why: String| ImageError::Setting { what: file.into(), why };
        let parsed: Self = phalanx_yaml::read(text).map_err(|error| wrong(error.to_string()))?;
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(text);
        Ok(Self { file: file.into(), hash, ..parsed })
    }

    /// Returns a warning about the endpoints and settings that are ignored, if there are any. Reads files.
    pub(super) fn unused(&self) -> Option<String> {
        if let Some(fault) = &self.fault {
            return Some(format!("{fault}; its last valid version applies"));
        }

        let endpoints = self.mirrors.values().flat_map(|mirror| &mirror.endpoint);
        let mut ignored: Vec<String> = endpoints.filter_map(|url| address(url).err()).collect();
        let mut names: Vec<String> = self.auths.iter().map(|_| "auths".to_owned()).collect();
        for (host, Config { auth, tls }) in &self.configs {
            match auth {
                Some(_) if host == "*" => names.push("configs.*.auth".to_owned()),
                Some(Auth { token: Some(_), .. }) => names.push(format!("configs.{host}.auth.token")),
                _ => {}
            }
            if auth.as_ref().and_then(|auth| given(&auth.auth)).is_some_and(|auth| user_of(auth).is_none()) {
                ignored.push(format!("configs.{host}.auth.auth, which is not `user:password` in base64"));
            }
            ignored.extend(tls.identity().err().map(|why| format!("the client certificate of {host}: {why}")));
        }
        if !names.is_empty() {
            ignored.push(format!("unsupported settings: {}", names.join(", ")));
        }
        (!ignored.is_empty()).then(|| format!("{}: ignoring {}", self.file, ignored.join("; ")))
    }

    /// Like [`Self::unused`], but returns `None` if the warning was already logged for this text. `last_warned` holds the hash
    /// of the last text logged.
    pub(super) fn news(&self, last_warned: &AtomicU64) -> Option<String> {
        (last_warned.swap(self.hash, Ordering::Relaxed) != self.hash).then(|| self.unused()).flatten()
    }

    /// Returns the endpoints for a repository, in the order to try them. Reads files.
    pub(super) fn endpoints(&self, registry: &str, repository: &str) -> Result<Vec<Endpoint>, ImageError> {
        let mirror = entry(&self.mirrors, registry).or_else(|| self.mirrors.get("*"));
        let there = mirror.map_or(Ok(None), |mirror| mirror.rewritten(repository)).map_err(|why| self.wrong(why))?;
        let listed = mirror.iter().flat_map(|mirror| &mirror.endpoint).filter_map(|url| address(url).ok());
        let mut asked: Vec<Endpoint> = listed.map(|one| Endpoint { repository: there.clone(), ..one }).collect();
        match asked.iter().find(|one| server_of(&one.host) == server_of(registry) && one.root.is_none()).cloned() {
            Some(_) if there.is_none() => {}
            // The registry is its own endpoint, and may also have the image under its original name.
            Some(own) => asked.push(Endpoint { repository: None, ..own }),
            None => {
                asked.push(Endpoint { host: registry.to_owned(), plain: is_local(registry), ..Endpoint::default() })
            }
        }
        asked.into_iter().map(|address| self.endpoint(registry, address)).collect()
    }

    fn endpoint(&self, registry: &str, address: Endpoint) -> Result<Endpoint, ImageError> {
        let Endpoint { host, plain, root, repository, .. } = address;
        let config = entry(&self.configs, &host);
        let mirror = server_of(&host) != server_of(registry);
        // As in k3s, `*` has the TLS settings of the registries that the file does not name.
        let is_unnamed = !mirror && root.is_none() && entry(&self.mirrors, registry).is_none();
        let default = self.configs.get("*").filter(|_| is_unnamed);
        let tls = config.or(default).map(|config| config.tls.clone()).unwrap_or_default();
        let read = |file: &str| {
            fs::read(file).map_err(|error| self.wrong(format!("configs.{host}.tls.ca_file: {file}: {error}")))
        };
        let authorities = given(&tls.ca_file).map(read).transpose()?;
        let credentials = config.and_then(|config| config.credentials(&host));
        let named = self.configs.iter().filter(|(host, _)| *host != "*");
        let others = named.filter_map(|(host, config)| config.credentials(host)).collect();
        let (identity, unverified) = (tls.identity().unwrap_or_default(), tls.insecure_skip_verify);
        Ok(Endpoint { host, plain, root, mirror, repository, authorities, identity, unverified, credentials, others })
    }

    fn wrong(&self, why: String) -> ImageError {
        ImageError::Registries(ImageError::Setting { what: self.file.clone(), why }.into())
    }
}

impl Config {
    /// Returns the login. Its forms have the same precedence as in containerd.
    fn credentials(&self, host: &str) -> Option<Credentials> {
        let auth = self.auth.as_ref()?;
        let (username, password) = match (given(&auth.username), given(&auth.identity_token)) {
            (Some(username), _) => (username.to_owned(), auth.password.clone().unwrap_or_default()),
            (None, Some(token)) => (IDENTITY_TOKEN.to_owned(), token.to_owned()),
            (None, None) => user_of(given(&auth.auth)?)?,
        };
        Some(Credentials { registry: host.to_owned(), username, password })
    }
}

impl Tls {
    /// Reads the client certificate, if there is one.
    fn identity(&self) -> Result<Option<Arc<CertifiedKey>>, String> {
        match (given(&self.cert_file), given(&self.key_file)) {
            (None, None) => Ok(None),
            (Some(certificate), Some(key)) => clients::identity(certificate, key).map(Some),
            _ => Err("it needs both cert_file and key_file".to_owned()),
        }
    }
}

impl Mirror {
    /// Returns the rewritten repository name, if it differs.
    fn rewritten(&self, repository: &str) -> Result<Option<String>, String> {
        for (pattern, by) in &self.rewrite {
            let pattern = Regex::new(pattern).map_err(|error| {
                // Keep only the last line. The earlier ones point at the position in the expression.
                let why = error.to_string();
                let why = why.lines().next_back().unwrap_or_default().trim_start_matches("error: ");
                format!("rewrite: `{pattern}` is not a valid regular expression: {why}")
            })?;
            let there = pattern.replace_all(repository, by);
            if there != repository {
                return Ok(Some(there.into_owned()));
            }
        }
        Ok(None)
    }
}

/// Returns the host that serves a registry's API. Allow lists for Docker Hub have only this one of its names.
fn server_of(registry: &str) -> &str {
    if registry == "docker.io" { "registry-1.docker.io" } else { registry }
}

/// Treats an empty value as absent, because generated files contain every field.
fn given(value: &Option<String>) -> Option<&str> {
    value.as_deref().filter(|value| !value.is_empty())
}

/// Returns the entry for a host. Docker Hub has several names.
fn entry<'a, T>(entries: &'a BTreeMap<String, T>, host: &str) -> Option<&'a T> {
    let same = || entries.iter().find(|(name, _)| canonical(name) == canonical(host)).map(|(_, entry)| entry);
    entries.get(host).or_else(same)
}

/// Parses the URL of an endpoint. As in containerd, a URL without a scheme is plain HTTP only for a local port. As in
/// k3s, a path replaces `/v2`.
fn address(url: &str) -> Result<Endpoint, String> {
    // The message reaches pod events, and such a URL may contain a password.
    if url.contains('@') {
        return Err("an endpoint with a user name: put credentials under `configs`".to_owned());
    }
    let (scheme, rest) = url.split_once("://").map_or((None, url), |(scheme, rest)| (Some(scheme), rest));
    let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
    let plain = match scheme {
        Some("https") => false,
        Some("http") => true,
        None => is_local(host) && port_of(host).1.is_some_and(|port| port != "443"),
        Some(_) => return Err(format!("the endpoint `{url}`, which does not begin with https:// or http://")),
    };
    if host.is_empty() || rest.contains(['?', '#']) || rest.contains(char::is_whitespace) {
        return Err(format!("the endpoint `{url}`, which must consist of a host, a port and a path"));
    }
    let root = Some(path.trim_matches('/')).filter(|path| !matches!(*path, "" | "v2")).map(|path| format!("/{path}"));
    Ok(Endpoint { host: host.to_owned(), plain, root, ..Endpoint::default() })
}

pub(super) fn is_local(registry: &str) -> bool {
    let (host, _) = port_of(registry);
    host.eq_ignore_ascii_case("localhost")
        || host.parse().is_ok_and(|address: std::net::IpAddr| address.to_canonical().is_loopback())
}

/// Splits off the port, and removes the brackets of an IPv6 address.
pub(super) fn port_of(host: &str) -> (&str, Option<&str>) {
    match host.strip_prefix('[').and_then(|rest| rest.split_once(']')) {
        Some((address, port)) => (address, port.strip_prefix(':')),
        None => host.rsplit_once(':').map_or((host, None), |(name, port)| (name, Some(port))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(registries: &Registries, registry: &str) -> Vec<String> {
        let found = registries.endpoints(registry, "library/web").expect("no files");
        let describe = |e: &Endpoint| {
            let of = e.repository.iter().map(|there| format!("/{there}")).collect::<String>();
            format!("{}{}{}{of}", if e.plain { "http " } else { "" }, if e.mirror { "for " } else { "" }, e.host)
        };
        found.iter().map(describe).collect()
    }

    #[test]
    fn mirrors_come_before_the_registry_itself() {
        let none = Registries::parse("f", "").expect("empty");
        assert_eq!(hosts(&none, "docker.io"), ["docker.io"]);
        assert_eq!(hosts(&none, "localhost:5000"), ["http localhost:5000"]);
        assert_eq!(hosts(&none, "127.0.0.1:5000"), ["http 127.0.0.1:5000"]);
        assert_eq!(hosts(&none, "[::1]:5000"), ["http [::1]:5000"]);
        assert_eq!(hosts(&none, "[::1]"), ["http [::1]"]);
        assert_eq!(hosts(&none, "[2001:db8::1]:5000"), ["[2001:db8::1]:5000"]);
        let text = "
mirrors:
  docker.io:
    endpoint: ['https://m.example:5000/v2/', 'http://10.0.0.1']
  plain.example: {endpoint: ['http://plain.example']}
  '*': {endpoint: ['https://cache.example']}
configs:
  m.example:5000: {auth: {username: me, password: secret}, tls: {insecure_skip_verify: true}}
";
        let some = Registries::parse("f", text).expect("whole");
        assert_eq!(hosts(&some, "docker.io"), ["for m.example:5000", "http for 10.0.0.1", "docker.io"]);
        assert_eq!(hosts(&some, "plain.example"), ["http plain.example"]);
        assert_eq!(hosts(&some, "r.example"), ["for cache.example", "r.example"]);
        let first = &some.endpoints("docker.io", "library/web").expect("no files")[0];
        assert_eq!((first.unverified, first.credentials.as_ref().map(|c| &*c.password)), (true, Some("secret")));
        assert!(!format!("{some:?}").contains("secret"));
    }

    #[test]
    fn k3s_options_are_supported_or_reported_as_unsupported() {
        let text = "
mirrors:
  docker.io:
    endpoint: ['127.0.0.1:5000', 'localhost', 'localhost:443', 'cache.example:5000']
    rewrite: {'^rancher/(.*)': 'other/$1', '^library/(.*)': 'hub/${1}-copy'}
  r.example: {endpoint: [r.example], rewrite: {library: x}}
configs:
  cache.example:5000: {auth: {auth: c2VjcmV0, token: t}, tls: {cert_file: a}}
  '*': {auth: {username: me}}
  r.example: {tls: {ca_file: /does/not/exist}}
";
        let some = Registries::parse("f", text).expect("whole");
        let there = "/hub/web-copy";
        let plain = format!("http for 127.0.0.1:5000{there}");
        let others = ["localhost", "localhost:443", "cache.example:5000"].map(|host| format!("for {host}{there}"));
        assert_eq!(hosts(&some, "docker.io"), [&[plain][..], &others, &["docker.io".to_owned()]].concat());
        let warning = "f: ignoring configs.cache.example:5000.auth.auth, which is not `user:password` in base64; \
                       the client certificate of cache.example:5000: it needs both cert_file and key_file; \
                       unsupported settings: configs.*.auth, configs.cache.example:5000.auth.token";
        assert_eq!(some.unused().as_deref(), Some(warning));
        assert_eq!(Registries::default().unused(), None);

        let missing = some.endpoints("r.example", "library/web").expect_err("no such file").to_string();
        assert!(missing.starts_with("f: configs.r.example.tls.ca_file: /does/not/exist: "), "{missing}");
        let wrong = Registries::parse("f", "mirrors: {'*': {rewrite: {'^(': x}}}").expect("YAML");
        let wrong = wrong.endpoints("docker.io", "library/web").expect_err("what does it mean?").to_string();
        assert_eq!(wrong, "f: rewrite: `^(` is not a valid regular expression: unclosed group");
    }

    #[test]
    fn login_is_read_in_every_form_and_empty_fields_are_absent() {
        for (auth, expected) in [
            ("{username: me, password: 123456, auth: '', identity_token: ''}", Some(("me", "123456"))),
            ("{username: '', password: null, auth: bWU6cGFzczE=}", Some(("me", "pass1"))),
            ("{identity_token: t}", Some((IDENTITY_TOKEN, "t"))),
            ("{identitytoken: t}", Some((IDENTITY_TOKEN, "t"))),
            ("{username: '', auth: ''}", None),
        ] {
            let text = format!("configs: {{r: {{auth: {auth}, tls: {{ca_file: '', cert_file: '', key_file: ''}}}}}}");
            let some = Registries::parse("f", &text).expect(auth);
            let found = some.endpoints("r", "web").expect("no files");
            assert_eq!(found[0].credentials.as_ref().map(|one| (&*one.username, &*one.password)), expected, "{auth}");
            assert_eq!(some.unused(), None);
        }
    }

    #[test]
    fn wildcard_config_gives_tls_settings_to_unnamed_registries_and_no_login() {
        let text = "
mirrors: {mirrored: {endpoint: [cache]}}
configs: {'*': {auth: {username: me}, tls: {insecure_skip_verify: true}}, named: {}}
";
        let some = Registries::parse("f", text).expect("whole");
        for (registry, unverified) in [("other", true), ("named", false), ("mirrored", false)] {
            for one in some.endpoints(registry, "web").expect("no files") {
                assert_eq!((one.unverified, one.credentials, one.others), (unverified, None, vec![]), "{registry}");
            }
        }
    }

    #[test]
    fn rewrite_applies_to_a_registry_that_is_its_own_endpoint() {
        let some = Registries::parse("f", "mirrors: {r: {endpoint: ['http://r'], rewrite: {library: x}}}");
        assert_eq!(hosts(&some.expect("whole"), "r"), ["http r/x/web", "http r"]);
    }

    #[test]
    fn logs_once_per_change_of_the_file() {
        let last_warned = AtomicU64::default();
        let is_news = |text| Registries::parse("f", text).expect("whole").news(&last_warned).is_some();
        let states = ["auths: {}", "auths: {}", "auths: {a: {}}", "mirrors: {}", "mirrors: {}", "auths: {}"];
        assert_eq!(states.map(is_news), [true, false, true, false, false, true]);
    }

    /// In k3s, a registry without endpoints is one whose images the nodes share with each other.
    #[test]
    fn k3s_file_with_empty_sections_is_read_in_any_encoding() {
        let dir = tempfile::tempdir().expect("a directory");
        for text in [
            "mirrors:\nconfigs:\n",
            "mirrors: null\nconfigs: {}\n",
            "mirrors:\n  docker.io:\n  '*':\n    endpoint:\nconfigs:\n  docker.io:\n    auth:\n    tls:\n",
        ] {
            let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
            for bytes in [text.as_bytes(), windows.as_bytes(), &utf16] {
                fs::write(dir.path().join(FILE), bytes).expect("writable");
                let registries = Registries::read(dir.path()).expect("read");
                assert_eq!(hosts(&registries, "docker.io"), ["docker.io"], "{text}");
            }
        }
    }

    #[test]
    fn invalid_config_is_rejected_in_one_line() {
        for (text, why) in [
            ("mirrors: {a: {endpoint: ['https://b'], rewrites: {}}}", "rewrites"),
            ("configs: {a: {tls: {certfile: x}}}", "certfile"),
            ("mirrors: [", ""),
        ] {
            let error = Registries::parse("registries.yaml", text).expect_err("refused").to_string();
            assert!(error.starts_with("registries.yaml: ") && error.contains(why) && !error.contains('\n'), "{error}");
        }
    }

    #[test]
    fn endpoint_may_have_a_path_and_an_invalid_one_is_skipped() {
        let text = "mirrors: {a: {endpoint: ['ftp://b', 'https://me:secret@b', 'https://a/v2/hub/', 'c/api/v2']}}";
        let some = Registries::parse("f", text).expect("whole");
        let found = some.endpoints("a", "web").expect("no files");
        let found: Vec<_> = found.iter().map(|one| (&*one.host, one.root.as_deref())).collect();
        assert_eq!(found, [("a", Some("/v2/hub")), ("c", Some("/api/v2")), ("a", None)]);
        let warning = some.unused().expect("a warning");
        assert!(warning.starts_with("f: ignoring the endpoint `ftp://b`") && !warning.contains("secret"), "{warning}");
    }

    #[test]
    fn docker_hub_is_asked_once_at_the_host_of_its_allow_list() {
        for text in ["", "mirrors: {docker.io: {endpoint: ['https://registry-1.docker.io']}}"] {
            let found = Registries::parse("f", text).expect("whole").endpoints("docker.io", "library/web");
            let found = found.expect("no files");
            let found: Vec<_> = found.iter().map(|one| (one.base().expect("a URL").to_string(), one.mirror)).collect();
            assert_eq!(found, [("https://registry-1.docker.io/".to_owned(), false)], "{text}");
        }
    }

    #[test]
    fn docker_hub_is_configured_under_any_of_its_names() {
        for name in ["docker.io", "registry-1.docker.io", "index.docker.io"] {
            let text = format!("configs: {{{name}: {{auth: {{username: me, password: secret}}}}}}");
            let found = Registries::parse("f", &text).expect("whole").endpoints("docker.io", "library/web");
            assert!(found.expect("no files")[0].credentials.is_some(), "{name}");
        }
    }
}
