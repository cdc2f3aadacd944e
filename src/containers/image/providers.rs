//! The machine's own registry credentials: the kubelet's credential providers, and Docker's credential helpers.
//!
//! ```text
//!  <root>/credentialprovider/config.yaml   a CredentialProviderConfig
//!                            bin/<name>    its providers
//!         config.json                      a Docker configuration: `auths`, `credHelpers`, `credsStore`
//! ```
//! Only these files name programs, so only who can write them decides what runs. A pull secret never does, and an image
//! name reaches a program only on its standard input. A program's output is never put into an error, which the owner
//! of the pod would read. Called by `pull` and `service`.

use std::collections::{BTreeMap, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Output, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use jiff::SignedDuration;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::credentials::{canonical, host_of};
use super::failure::first_line;
use super::service::blocking;
use super::{Credentials, ImageError, ImageStore, reference};

pub(super) const PROVIDERS: &str = "credentialprovider";
pub(super) const DOCKER_CONFIG: &str = "config.json";
/// As in the kubelet.
const RUN_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum number of cached responses.
const CACHED_MAX: usize = 1_024;

/// A `CredentialProviderConfig`.
#[derive(Deserialize)]
struct Config {
    providers: Vec<Provider>,
}

#[derive(Deserialize, Hash)]
#[serde(rename_all = "camelCase")]
struct Provider {
    name: String,
    match_images: Vec<String>,
    default_cache_duration: String,
    api_version: String,
    #[serde(default)]
    args: Vec<String>,
    #[serde(default)]
    env: Vec<Variable>,
    token_attributes: Option<TokenAttributes>,
}

#[derive(Deserialize, Hash)]
struct Variable {
    name: String,
    #[serde(default)]
    value: String,
}

#[derive(Deserialize, Hash)]
#[serde(rename_all = "camelCase")]
struct TokenAttributes {
    #[serde(default)]
    require_service_account: bool,
}

/// A `CredentialProviderResponse`.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Response {
    api_version: String,
    cache_key_type: Scope,
    cache_duration: Option<String>,
    auth: Option<BTreeMap<String, Login>>,
}

/// The images to which a cached response applies.
#[derive(Clone, Copy, Deserialize)]
enum Scope {
    Image,
    Registry,
    Global,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Login {
    #[serde(alias = "Username")]
    username: String,
    #[serde(alias = "Secret")]
    password: String,
}

/// The responses of providers, by a hash of the provider's configuration and the scope.
#[derive(Debug, Default)]
pub(super) struct Cache(Mutex<HashMap<(u64, String), Cached>>);

#[derive(Debug)]
struct Cached {
    since: Instant,
    lifetime: Duration,
    credentials: Vec<Credentials>,
}

/// Returns the machine's credentials for a repository, and why any source failed. As in the kubelet, the pull goes on
/// without a source that fails.
pub(super) async fn credentials(store: &ImageStore, host: &str, repository: &str) -> (Vec<Credentials>, Vec<String>) {
    let mut results = vec![];
    let dir = store.root().join(PROVIDERS);
    let file = dir.join("config.yaml");
    match read(&file).await.and_then(|text| providers(&file, text)) {
        Ok(providers) => {
            for provider in providers {
                let given = provider.credentials(&dir.join("bin"), &store.provided, host, repository).await;
                results.push(given.map_err(|why| format!("credential provider {}: {why}", provider.name)));
            }
        }
        Err(why) => results.push(Err(why)),
    }
    let file = store.root().join(DOCKER_CONFIG);
    match read(&file).await {
        Ok(None) => {}
        Ok(Some(text)) => {
            results.push(of_helper(text.as_bytes(), host).await);
            let saved = Credentials::from_docker_config(&file.display().to_string(), text.as_bytes());
            for entry in saved.unwrap_or_else(|error| vec![Err(error)]) {
                results.push(entry.map(|login| vec![login]).map_err(|error| error.to_string()));
            }
        }
        Err(why) => results.push(Err(why)),
    }
    let (mut all, mut failures) = (vec![], vec![]);
    for result in results {
        match result {
            Ok(credentials) => all.extend(credentials),
            Err(why) => {
                tracing::warn!(registry = host, "cannot get registry credentials: {why}");
                failures.push(why);
            }
        }
    }
    (all, failures)
}

/// Reads a file that names programs. Returns `None` if it does not exist.
async fn read(file: &Path) -> Result<Option<String>, String> {
    let file = file.to_owned();
    let text = blocking(move || match file.metadata() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Ok(found) if found.permissions().mode() & 0o002 != 0 => Err(ImageError::Setting {
            what: file.display().to_string(),
            why: "it is ignored because every user can write it: run `chmod o-w` on it".into(),
        }),
        _ => phalanx_yaml::file(&file).map(Some).map_err(ImageError::io(&file)),
    });
    text.await.map_err(|error| error.to_string())
}

/// Checks the text of a `CredentialProviderConfig`.
pub(super) fn check(file: &str, text: &str) -> Result<(), ImageError> {
    let parsed = phalanx_yaml::read::<Config>(text);
    parsed.map(drop).map_err(|error| ImageError::Setting { what: file.into(), why: error.to_string() })
}

fn providers(file: &Path, text: Option<String>) -> Result<Vec<Provider>, String> {
    let Some(text) = text else { return Ok(vec![]) };
    let config: Config = phalanx_yaml::read(&text).map_err(|error| format!("{}: {error}", file.display()))?;
    Ok(config.providers)
}

impl Provider {
    async fn credentials(
        &self,
        bin: &Path,
        cache: &Cache,
        host: &str,
        repository: &str,
    ) -> Result<Vec<Credentials>, String> {
        if !self.matches(host, repository) {
            return Ok(vec![]);
        }
        if self.token_attributes.as_ref().is_some_and(|token| token.require_service_account) {
            return Err("service account tokens are not supported: set requireServiceAccount to false".into());
        }
        let image = format!("{host}/{repository}");
        let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(self);
        let keys = [(hash, image.clone()), (hash, host.to_owned()), (hash, String::new())];
        if let Some(cached) = cache.find(&keys) {
            return Ok(cached);
        }
        let default_lifetime = duration(&self.default_cache_duration)?;
        let mut command = Command::new(bin.join(file_name(&self.name)?));
        command.args(&self.args);
        for variable in &self.env {
            command.env(&variable.name, &variable.value);
        }
        let request = json!({"kind": "CredentialProviderRequest", "apiVersion": self.api_version, "image": image});
        let output = succeeded(&self.name, run(command, format!("{request}\n"), RUN_TIMEOUT).await?)?;
        let response = serde_json::from_slice::<Response>(&output).ok();
        let response = response.filter(|response| response.api_version == self.api_version);
        let response = response
            .ok_or_else(|| format!("it did not return a CredentialProviderResponse of {}", self.api_version))?;
        let lifetime = response.cache_duration.as_deref().map_or(Ok(default_lifetime), duration)?;
        let logins = response.auth.into_iter().flatten();
        let credentials: Vec<Credentials> = logins.map(|(registry, login)| login.at(registry)).collect();
        let [of_image, of_registry, global] = keys;
        let key = match response.cache_key_type {
            Scope::Image => of_image,
            Scope::Registry => of_registry,
            Scope::Global => global,
        };
        cache.insert(key, Cached { since: Instant::now(), lifetime, credentials: credentials.clone() });
        Ok(credentials)
    }

    /// `matchImages` follows the same rules as the addresses of credentials.
    fn matches(&self, host: &str, repository: &str) -> bool {
        self.match_images.iter().any(|pattern| Login::default().at(pattern.clone()).fits(host, repository).is_some())
    }
}

impl Login {
    fn at(self, registry: String) -> Credentials {
        Credentials { registry, username: self.username, password: self.password }
    }
}

impl Cache {
    fn find(&self, keys: &[(u64, String)]) -> Option<Vec<Credentials>> {
        let all = self.unexpired();
        keys.iter().find_map(|key| all.get(key)).map(|cached| cached.credentials.clone())
    }

    fn insert(&self, key: (u64, String), cached: Cached) {
        let mut all = self.unexpired();
        if all.len() < CACHED_MAX {
            all.insert(key, cached);
        }
    }

    fn unexpired(&self) -> MutexGuard<'_, HashMap<(u64, String), Cached>> {
        let mut all = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        all.retain(|_, cached| cached.since.elapsed() < cached.lifetime);
        all
    }
}

impl Credentials {
    /// Runs the credential helper that a Docker configuration names for an image's registry, if it names one. Pass only
    /// a file of the user who runs this process, and never a pull secret.
    ///
    /// # Errors
    /// [`ImageError::Name`], or [`ImageError::Setting`] with `what` as the source if the helper fails.
    pub async fn from_docker_helper(what: &str, text: &[u8], image: &str) -> Result<Vec<Self>, ImageError> {
        let image = reference(image)?;
        of_helper(text, image.registry()).await.map_err(|why| ImageError::Setting { what: what.into(), why })
    }
}

async fn of_helper(config: &[u8], host: &str) -> Result<Vec<Credentials>, String> {
    let Some((name, server)) = helper(config, host) else { return Ok(vec![]) };
    let program = format!("docker-credential-{}", file_name(&name)?);
    let mut command = Command::new(&program);
    command.arg("get");
    ask_helper(command, server, host).await.map_err(|why| format!("{program}: {why}"))
}

/// Returns the name of the helper for a registry, and the address under which `docker login` stores its credentials.
fn helper(config: &[u8], host: &str) -> Option<(String, String)> {
    let config: Value = serde_json::from_str(&phalanx_yaml::text(config).ok()?).ok()?;
    let host = canonical(host);
    let mut helpers = config["credHelpers"].as_object().into_iter().flatten();
    let own = helpers.find(|(registry, _)| canonical(host_of(registry)) == host).map(|(_, name)| name);
    let name = own.unwrap_or(&config["credsStore"]).as_str().filter(|name| !name.is_empty())?;
    Some((name.to_owned(), if host == "docker.io" { "https://index.docker.io/v1/".to_owned() } else { host }))
}

async fn ask_helper(command: Command, server: String, host: &str) -> Result<Vec<Credentials>, String> {
    let output = run(command, server, RUN_TIMEOUT).await?;
    if output.stdout.starts_with(b"credentials not found") {
        return Ok(vec![]);
    }
    let login: Login = serde_json::from_slice(&succeeded("credential helper", output)?)
        .map_err(|_| "it did not return JSON with Username and Secret".to_owned())?;
    Ok(if login.password.is_empty() { vec![] } else { vec![login.at(host.to_owned())] })
}

/// Runs a program with this input, and kills it after `timeout`.
async fn run(mut command: Command, input: String, timeout: Duration) -> Result<Output, String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let program = Path::new(command.as_std().get_program()).display().to_string();
    let finished = async {
        let mut child = command.spawn()?;
        if let Some(mut stdin) = child.stdin.take() {
            // A program may exit without reading its input.
            let _ = stdin.write_all(input.as_bytes()).await;
        }
        child.wait_with_output().await
    };
    match tokio::time::timeout(timeout, finished).await {
        Ok(output) => output.map_err(|error| format!("cannot run {program}: {error}")),
        Err(_) => Err(format!("it did not finish within {} s", timeout.as_secs())),
    }
}

/// Returns the output of a program that succeeded. Logs the error message of one that failed.
fn succeeded(program: &str, output: Output) -> Result<Vec<u8>, String> {
    if output.status.success() {
        return Ok(output.stdout);
    }
    let stderr = first_line(String::from_utf8_lossy(&output.stderr).trim());
    tracing::warn!(program, stderr, "a program for registry credentials failed");
    Err(format!("it failed ({}); the log has its error message", output.status))
}

fn file_name(name: &str) -> Result<&str, String> {
    if name.contains('/') { Err(format!("`{name}` must be a program's name, without a path")) } else { Ok(name) }
}

/// Parses a duration as Go writes it.
fn duration(text: &str) -> Result<Duration, String> {
    let parsed = if text == "0" { Some(SignedDuration::ZERO) } else { text.parse::<SignedDuration>().ok() };
    let parsed = parsed.and_then(|parsed| Duration::try_from(parsed).ok());
    parsed.ok_or_else(|| format!("the cache duration `{}` is not a duration such as 12h", first_line(text)))
}

#[cfg(test)]
mod tests;
