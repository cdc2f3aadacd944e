//! Registry credentials, as written by `docker login` or stored in a Secret of type `kubernetes.io/dockerconfigjson` or
//! `kubernetes.io/dockercfg`.
//!
//! Passwords are never printed. Called by `node` for pull secrets, by the `phalanx image` command for the user's own
//! file, and by `pull`.

use std::fmt;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use serde::Deserialize;
use serde_json::{Map, Value};

use super::ImageError;
use super::platform::respell;
use super::registries::port_of;

/// The username that marks an identity token, which is exchanged at the registry's token server. Docker's credential
/// helpers use the same name.
pub const IDENTITY_TOKEN: &str = "<token>";
/// The username that marks a bearer token that is sent directly to the registry.
pub const REGISTRY_TOKEN: &str = "<registrytoken>";

/// Credentials for a registry, or for some of its repositories.
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    /// `host`, `host:port` or `host/repository`, as in a Docker configuration. `*` is a wildcard within one label of
    /// the hostname.
    pub registry: String,
    /// The username, or [`IDENTITY_TOKEN`] or [`REGISTRY_TOKEN`] for a token.
    pub username: String,
    /// The password, or the token.
    pub password: String,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.username, self.registry)
    }
}

/// The configuration entry for one registry. All fields may be missing if a credential helper stores them.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    auth: Option<String>,
    username: Option<String>,
    password: Option<String>,
    identitytoken: Option<String>,
    registrytoken: Option<String>,
}

const LOGIN_FIELDS: [&str; 5] = ["auth", "username", "password", "identitytoken", "registrytoken"];

/// Base64 with optional padding, since tools differ.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new()
        .with_decode_padding_mode(DecodePaddingMode::Indifferent)
        .with_decode_allow_trailing_bits(true),
);

impl Credentials {
    /// Parses all credentials in a Docker configuration: `config.json`, `.dockerconfigjson` or the older `.dockercfg`.
    /// Credential helpers (`credsStore`, `credHelpers`) are not run, just as the kubelet runs none for pull secrets, so
    /// the result may be empty. Each entry has its own result, so that an invalid one does not cost the others.
    ///
    /// # Errors
    /// [`ImageError::Setting`], with `what` as the source. The message never quotes the secret values in the file.
    pub fn from_docker_config(what: &str, text: &[u8]) -> Result<Vec<Result<Self, ImageError>>, ImageError> {
        let wrong = |why: &str| ImageError::Setting { what: what.into(), why: why.into() };
        const FORM: &str = "it is not a Docker configuration (JSON with `auths`)";
        let text = phalanx_yaml::text(text).map_err(|error| wrong(&error.to_string()))?;
        if text.trim_ascii().is_empty() {
            return Ok(vec![]);
        }
        let mut file: Map<String, Value> = serde_json::from_str(&text).map_err(|_| wrong(FORM))?;
        respell(&mut file, &["auths"]);
        let logins = match file.remove("auths") {
            Some(Value::Object(logins)) => logins,
            Some(Value::Null) => return Ok(vec![]),
            Some(_) => return Err(wrong(FORM)),
            // The older format has the registries at the top level. Other top-level keys are settings.
            None => file.into_iter().filter(|(_, login)| is_login(login)).collect(),
        };

        let entries = logins.into_iter().map(|(registry, login)| Self::of_entry(registry, login));
        Ok(entries.filter_map(|entry| entry.map_err(|why| wrong(&why)).transpose()).collect())
    }

    /// Parses the entry for one registry. Returns `None` if it has no login.
    fn of_entry(registry: String, mut login: Value) -> Result<Option<Self>, String> {
        if let Some(fields) = login.as_object_mut() {
            respell(fields, &LOGIN_FIELDS);
        }
        let login: Option<Login> = serde_json::from_value(login)
            .map_err(|_| format!("the entry for {registry} must have `auth`, or `username` and `password`"))?;
        let login = login.unwrap_or_default();

        let (username, password) = match login.auth.filter(|auth| !auth.trim().is_empty()) {
            // `auth` takes precedence, as in the kubelet.
            Some(auth) => {
                user_of(&auth).ok_or_else(|| format!("`auth` of {registry} is not `user:password` in base64"))?
            }
            None => (login.username.unwrap_or_default(), login.password.unwrap_or_default()),
        };

        // If the registry issued a token in exchange for the password, the password is no longer stored.
        let tokens = [(IDENTITY_TOKEN, login.identitytoken), (REGISTRY_TOKEN, login.registrytoken)];
        let token = tokens.into_iter().find_map(|(kind, token)| {
            let token = token.filter(|token| !token.is_empty() && password.is_empty())?;
            Some((kind.to_owned(), token))
        });
        let (username, password) = token.unwrap_or((username, password));

        let has_login = !username.is_empty() || !password.is_empty();
        Ok(has_login.then_some(Self { registry, username, password }))
    }

    /// Returns the address of these credentials if it matches a repository by the kubelet's rules: the ports are equal,
    /// each hostname label matches, and the path is a prefix of the repository.
    pub(super) fn fits(&self, host: &str, repository: &str) -> Option<String> {
        let registry = self.registry.trim();
        let address =
            ["https://", "http://"].iter().find_map(|scheme| registry.strip_prefix(scheme)).unwrap_or(registry);
        let (own_host, path) = address.split_once('/').unwrap_or((address, ""));
        // Strip the API version that `docker login` writes.
        let path = match path.trim_end_matches('/').split_once('/') {
            _ if matches!(path.trim_end_matches('/'), "v1" | "v2") => "",
            Some(("v1" | "v2", rest)) => rest,
            _ => path.trim_end_matches('/'),
        };
        let (own, asked) = (canonical(own_host), canonical(host));
        let ((own_name, own_port), (name, port)) = (port_of(&own), port_of(&asked));
        let fits = own_port == port
            && own_name.split('.').count() == name.split('.').count()
            && own_name.split('.').zip(name.split('.')).all(|(own, asked)| label_matches(own, asked))
            && repository.starts_with(path);
        fits.then(|| format!("{own}/{path}"))
    }

    /// Returns the credentials for a repository in the order in which the kubelet tries them: the most specific first,
    /// and in their given order for the same address.
    pub fn fitting<'a>(all: &'a [Self], host: &str, repository: &str) -> Vec<&'a Self> {
        let mut fitting: Vec<(String, &Self)> =
            all.iter().filter_map(|one| Some((one.fits(host, repository)?, one))).collect();
        fitting.sort_by(|(a, _), (b, _)| b.cmp(a));
        fitting.into_iter().map(|(_, one)| one).collect()
    }
}

fn is_login(value: &Value) -> bool {
    let is_field = |name: &str| LOGIN_FIELDS.iter().any(|field| field.eq_ignore_ascii_case(name));
    value.as_object().is_some_and(|fields| fields.iter().any(|(name, value)| is_field(name) && value.is_string()))
}

/// Decodes the username and password from `auth`.
pub(super) fn user_of(auth: &str) -> Option<(String, String)> {
    let auth: String = auth.split_whitespace().collect();
    let both = String::from_utf8(BASE64.decode(auth).ok()?).ok()?;
    let (username, password) = both.split_once(':')?;
    // Some tools pad the password with NUL bytes.
    Some((username.to_owned(), password.trim_matches('\0').to_owned()))
}

/// Returns the host and port of an address in a Docker configuration.
pub(super) fn host_of(address: &str) -> &str {
    let address = address.split_once("://").map_or(address, |(_, rest)| rest);
    address.split_once('/').map_or(address, |(host, _)| host)
}

/// Normalizes a hostname: converts it to lowercase and unifies the many names of Docker Hub.
pub(super) fn canonical(host: &str) -> String {
    match host.to_ascii_lowercase() {
        host if matches!(&*host, "index.docker.io" | "registry-1.docker.io" | "registry.hub.docker.com") => {
            "docker.io".to_owned()
        }
        host => host,
    }
}

/// Matches a hostname label against a pattern with `*`, `?`, `[a-z]`, `[^a-z]` and `\` escapes, like Go's
/// `filepath.Match`, which the kubelet uses. An invalid pattern matches nothing.
fn label_matches(pattern: &str, name: &str) -> bool {
    let (pattern, name): (Vec<char>, Vec<char>) = (pattern.chars().collect(), name.chars().collect());
    let (mut at, mut read) = (0, 0);
    // The position of the last star and the end of its match. Backtracking only ever needs to extend the last star.
    let mut star = None;
    loop {
        if pattern.get(at) == Some(&'*') {
            star = Some((at, read));
            at += 1;
        } else if let Some(length) = name.get(read).and_then(|c| char_matches(&pattern[at..], *c)) {
            (at, read) = (at + length, read + 1);
        } else if at == pattern.len() && read == name.len() {
            return true;
        } else if let Some((begin, reach)) = star.filter(|(_, reach)| *reach < name.len()) {
            star = Some((begin, reach + 1));
            (at, read) = (begin + 1, reach + 1);
        } else {
            return false;
        }
    }
}

/// If the start of the pattern matches `c`, returns the number of pattern characters consumed.
fn char_matches(pattern: &[char], c: char) -> Option<usize> {
    match pattern {
        ['?', ..] => Some(1),
        ['\\', meant, ..] => (*meant == c).then_some(2),
        ['[', set @ ..] => {
            let negated = set.first() == Some(&'^');
            let set = &set[usize::from(negated)..];
            let end = set.iter().position(|c| *c == ']')?;
            let (mut ranges, mut found) = (&set[..end], false);
            while let [low, rest @ ..] = ranges {
                let (high, rest) = match rest {
                    ['-', high, rest @ ..] => (high, rest),
                    _ => (low, rest),
                };
                found |= (*low..=*high).contains(&c);
                ranges = rest;
            }
            (found != negated).then_some(usize::from(negated) + end + 2)
        }
        [own, ..] => (*own == c).then_some(1),
        [] => None,
    }
}

#[cfg(test)]
mod tests {
    use base64::prelude::BASE64_STANDARD;

    use super::*;

    fn parse(what: &str, text: &[u8]) -> Result<Vec<Credentials>, ImageError> {
        Credentials::from_docker_config(what, text)?.into_iter().collect()
    }

    #[test]
    fn every_form_of_a_docker_configuration_is_read() {
        let auth = BASE64_STANDARD.encode("me:pass:word");
        let file = format!(
            r#"{{"auths": {{"https://index.docker.io/v1/": {{"auth": "{auth}"}}, "kept.elsewhere": {{}},
                "r.example:5000": {{"username": "u", "password": "p", "email": "e"}}}}, "credsStore": "desktop"}}"#
        );
        let all = parse("file", file.as_bytes()).expect("whole");
        assert_eq!(format!("{all:?}"), "[me@https://index.docker.io/v1/, u@r.example:5000]");
        assert_eq!(all[0].password, "pass:word");
        let older = format!(r#"{{"r.example": {{"auth": "{auth}", "email": "e"}}}}"#);
        assert_eq!(parse("file", older.as_bytes()).expect("whole").len(), 1);
        for wrong in [
            r#"{"auths": {"r": {"auth": "secret"}}}"#,
            r#"{"auths": {"r": {"auth": ["secret"]}}}"#,
            r#"{"auths": {"r": "secret"}}"#,
            r#"{"auths": ["secret"]}"#,
            r#"["secret"]"#,
            "secret",
        ] {
            let error = parse("Secret ns/pull", wrong.as_bytes()).expect_err("wrong").to_string();
            assert!(error.starts_with("Secret ns/pull: ") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn config_may_use_only_credential_helpers() {
        for none in [
            "",
            "{}",
            "\u{feff}{}\r\n",
            r#"{"credsStore": "desktop"}"#,
            r#"{"auths": null, "credHelpers": {"gcr.io": "gcloud"}}"#,
            r#"{"credHelpers": {"gcr.io": "gcloud"}, "HttpHeaders": {"User-Agent": "x"}, "currentContext": "auth"}"#,
            r#"{"auths": {"r.example": {}, "s.example": null, "t.example": {"auth": "", "email": null}}}"#,
        ] {
            assert_eq!(parse("file", none.as_bytes()).map_err(|e| e.to_string()), Ok(vec![]));
        }
    }

    #[test]
    fn login_is_parsed_in_every_notation() {
        let read = |login: &str| {
            let file = format!(r#"{{"auths": {{"r.example": {login}}}}}"#);
            let all = parse("file", file.as_bytes()).expect("a login");
            all.into_iter().map(|one| (one.username, one.password)).next().expect("one")
        };
        for (login, username, password) in [
            // `me:pass1` and `me:pass12`, with padding and without, and broken into lines.
            (r#"{"auth": "bWU6cGFzczE="}"#, "me", "pass1"),
            (r#"{"auth": "bWU6cGFzczE"}"#, "me", "pass1"),
            (r#"{"auth": "bWU6cGFz\nczEy\n"}"#, "me", "pass12"),
            (r#"{"auth": "bWU6cGFzczE=", "username": "old", "password": "old"}"#, "me", "pass1"),
            (r#"{"Username": "me", "PASSWORD": "pass1"}"#, "me", "pass1"),
            // `me:`, after the registry issued a token in exchange for the password.
            (r#"{"auth": "bWU6", "identitytoken": "token"}"#, IDENTITY_TOKEN, "token"),
            (r#"{"identitytoken": "", "registrytoken": "token"}"#, REGISTRY_TOKEN, "token"),
            (r#"{"auth": "bWU6cGFzczE=", "identitytoken": "", "registrytoken": null}"#, "me", "pass1"),
            // `:pass`, `me:p:a:ss`, `me:päss`.
            (r#"{"auth": "OnBhc3M="}"#, "", "pass"),
            (r#"{"auth": "bWU6cDphOnNz"}"#, "me", "p:a:ss"),
            (r#"{"auth": "bWU6cMOkc3M="}"#, "me", "päss"),
        ] {
            assert_eq!(read(login), (username.to_owned(), password.to_owned()), "{login}");
        }
    }

    #[test]
    fn host_wildcards_match_as_in_kubelet() {
        for (pattern, host, fits) in [
            ("*.dkr.ecr.*.amazonaws.com", "1234.dkr.ecr.eu-west-1.amazonaws.com", true),
            ("*.amazonaws.com", "1234.dkr.ecr.eu-west-1.amazonaws.com", false),
            ("prefix*.example", "prefix-a.example", true),
            ("*-docker.pkg.dev", "europe-docker.pkg.dev", true),
            ("*a*b.example", "xaxbxb.example", true),
            ("*a*b.example", "xaxbxc.example", false),
            ("r?.example", "r1.example", true),
            ("r[0-9].example", "r1.example", true),
            ("r[^0-9].example", "r1.example", false),
            ("r[0-9.example", "r1.example", false),
            (r"r\*.example", "r1.example", false),
            ("*.example:5000", "r.example", false),
            ("*.example:5000", "r.example:5000", true),
            ("R.Example", "r.example", true),
            ("[::1]:5000", "[::1]:5000", true),
            ("http://[::1]:5000/", "[::1]:5000", true),
            ("[::1]:5000", "[::1]:5001", false),
            ("[::1]", "[::1]:5000", false),
        ] {
            let one = [Credentials { registry: pattern.into(), username: "".into(), password: "".into() }];
            assert_eq!(Credentials::fitting(&one, host, "web").len(), usize::from(fits), "{pattern} {host}");
        }
    }

    #[test]
    fn credentials_match_their_registry_most_specific_first() {
        let registries = [
            "docker.io",
            "https://index.docker.io/v1/",
            "r.example",
            "r.example/team",
            "https://r.example/v2/team/web/",
            "*.example",
            "r.example:5000",
            "example",
        ];
        let all = registries.map(|registry| Credentials {
            registry: registry.into(),
            username: "".into(),
            password: "".into(),
        });
        let fitting = |host: &str, repository: &str| -> Vec<String> {
            Credentials::fitting(&all, host, repository).into_iter().map(|one| one.registry.clone()).collect()
        };
        assert_eq!(fitting("r.example", "team/web"), [registries[4], registries[3], "r.example", "*.example"]);
        assert_eq!(fitting("r.example", "teams"), ["r.example/team", "r.example", "*.example"]);
        assert_eq!(fitting("r.example", "web"), ["r.example", "*.example"]);
        assert_eq!(fitting("r.example:5000", "team"), ["r.example:5000"]);
        assert_eq!(fitting("index.docker.io", "library/web"), registries[..2]);
        assert_eq!(fitting("a.r.example", "x"), Vec::<String>::new());
    }
}
