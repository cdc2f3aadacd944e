//! Builds the data of ConfigMaps and Secrets from flags and files.

use std::path::Path;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, Subcommand};
use phalanx_cli_base::{CliError, text};
use serde_json::{Map, Value, json};

use crate::kustomize::appended;
use crate::manifest;

/// The Secret type for registry credentials, and its data key.
const DOCKER_TYPE: &str = "kubernetes.io/dockerconfigjson";
const DOCKER_KEY: &str = ".dockerconfigjson";

/// The sources of keys and values.
#[derive(Args, Clone, Debug, Default)]
pub struct Data {
    /// A key and its value; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub from_literal: Vec<String>,

    /// A file, or all files in a directory; the key defaults to the file name
    #[arg(long, value_name = "[KEY=]PATH")]
    pub from_file: Vec<String>,

    /// A file with one KEY=VALUE per line
    #[arg(long, value_name = "PATH")]
    pub from_env_file: Vec<String>,

    #[command(flatten)]
    pub hash: Hash,
}

/// The flag that makes an object's name depend on its contents.
#[derive(Args, Clone, Copy, Debug, Default)]
pub struct Hash {
    /// Append a hash of the contents to the name
    #[arg(long)]
    pub append_hash: bool,
}

impl Hash {
    /// Appends the hash to the object's name, if requested.
    fn named(self, mut object: Value) -> Value {
        if self.append_hash {
            object["metadata"]["name"] = format!("{}-{}", text::name(&object), appended(&object)).into();
        }
        object
    }
}

/// The kinds of Secrets.
#[derive(Subcommand, Clone, Debug)]
pub enum Secret {
    /// Create a Secret from files or literal values
    Generic {
        /// Name of the Secret
        name: String,
        #[command(flatten)]
        data: Data,
        /// Type of the Secret, such as kubernetes.io/basic-auth
        #[arg(long = "type", value_name = "TYPE")]
        kind: Option<String>,
    },
    /// Create a TLS Secret from a certificate and its key
    Tls {
        /// Name of the Secret
        name: String,
        /// Certificate file (PEM)
        #[arg(long, value_name = "PATH")]
        cert: String,
        /// Private key file (PEM)
        #[arg(long, value_name = "PATH")]
        key: String,
        #[command(flatten)]
        hash: Hash,
    },
    /// Create a Secret with credentials for an image registry
    DockerRegistry {
        /// Name of the Secret
        name: String,
        /// Address of the registry
        #[arg(long, default_value = "https://index.docker.io/v1/")]
        docker_server: String,
        /// User name for the registry
        #[arg(long, required_unless_present = "from_file")]
        docker_username: Option<String>,
        /// Password for the registry
        #[arg(long, required_unless_present = "from_file")]
        docker_password: Option<String>,
        /// Email address for the registry
        #[arg(long, default_value = "", hide_default_value = true)]
        docker_email: String,
        /// Existing credentials file, such as ~/.docker/config.json
        #[arg(long, value_name = "[.dockerconfigjson=]PATH", conflicts_with_all = ["docker_username", "docker_password"])]
        from_file: Option<String>,
        #[command(flatten)]
        hash: Hash,
    },
}

type Entries = Vec<(String, Vec<u8>)>;

impl Data {
    fn entries(&self) -> Result<Entries, CliError> {
        let mut entries = Entries::new();
        for literal in &self.from_literal {
            let pair = literal.split_once('=').filter(|(key, _)| !key.is_empty());
            let (key, value) =
                pair.ok_or_else(|| CliError::new(format!("invalid literal source {literal}, expected key=value")))?;
            entries.push((key.to_owned(), value.as_bytes().to_vec()));
        }
        for source in &self.from_file {
            let (key, path) = match source.split_once('=') {
                Some((key, path)) => (Some(key), Path::new(path)),
                None => (None, Path::new(source)),
            };
            if !path.is_dir() {
                let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
                entries.push((key.map_or(name, str::to_owned), read(path)?));
                continue;
            }
            if key.is_some() {
                return Err(CliError::new(format!("{source}: cannot give a key name for a directory path")));
            }
            let failed = |e: std::io::Error| CliError::new(format!("{}: {e}", path.display()));
            let mut files = Vec::new();
            for file in std::fs::read_dir(path).map_err(failed)? {
                files.push(file.map_err(failed)?.path());
            }
            files.sort();
            for file in files.iter().filter(|file| file.is_file()) {
                let name = file.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
                entries.push((name, read(file)?));
            }
        }
        for path in &self.from_env_file {
            let text = manifest::read(Path::new(path))?;
            for line in text.lines().map(str::trim_start).filter(|line| !line.is_empty() && !line.starts_with('#')) {
                // A name without a value takes its value from the environment.
                let (key, value) = match line.split_once('=') {
                    Some((key, value)) => (key, value.to_owned()),
                    None => (line, std::env::var(line).unwrap_or_default()),
                };
                entries.push((key.to_owned(), value.into_bytes()));
            }
        }
        let mut keys: Vec<&String> = entries.iter().map(|(key, _)| key).collect();
        keys.sort();
        match keys.windows(2).find(|pair| pair[0] == pair[1]) {
            Some(pair) => {
                Err(CliError::new(format!("cannot add key {}, another key by that name already exists", pair[0])))
            }
            None => Ok(entries),
        }
    }

    /// Builds a ConfigMap. Values that are not UTF-8 go into `binaryData`.
    pub fn config_map(&self, name: &str) -> Result<Value, CliError> {
        let (mut texts, mut bytes) = (Map::new(), Map::new());
        for (key, value) in self.entries()? {
            match String::from_utf8(value) {
                Ok(text) => texts.insert(key, text.into()),
                Err(other) => bytes.insert(key, STANDARD.encode(other.as_bytes()).into()),
            };
        }
        let mut object = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
        for (field, map) in [("data", texts), ("binaryData", bytes)] {
            if !map.is_empty() {
                object[field] = Value::Object(map);
            }
        }
        Ok(self.hash.named(object))
    }
}

impl Secret {
    /// Builds the Secret.
    pub fn object(&self) -> Result<Value, CliError> {
        let (name, kind, entries, hash) = match self {
            Self::Generic { name, data, kind } => {
                (name, kind.as_deref().unwrap_or("Opaque"), data.entries()?, data.hash)
            }
            Self::Tls { name, cert, key, hash } => {
                let entries =
                    vec![("tls.crt".to_owned(), read(Path::new(cert))?), ("tls.key".to_owned(), read(Path::new(key))?)];
                (name, "kubernetes.io/tls", entries, *hash)
            }
            Self::DockerRegistry { name, from_file: Some(source), hash, .. } => {
                let path = source.strip_prefix(DOCKER_KEY).and_then(|rest| rest.strip_prefix('=')).unwrap_or(source);
                let config = read(Path::new(path))?;
                (name, DOCKER_TYPE, vec![(DOCKER_KEY.to_owned(), config)], *hash)
            }
            Self::DockerRegistry {
                name, docker_server, docker_username, docker_password, docker_email, hash, ..
            } => {
                let or_empty = |text: &Option<String>| text.clone().unwrap_or_default();
                let (docker_username, docker_password) = (or_empty(docker_username), or_empty(docker_password));
                let mut user = json!({
                    "username": docker_username, "password": docker_password,
                    "auth": STANDARD.encode(format!("{docker_username}:{docker_password}")),
                });
                if !docker_email.is_empty() {
                    user["email"] = docker_email.as_str().into();
                }
                let config = json!({"auths": {docker_server: user}}).to_string();
                (name, DOCKER_TYPE, vec![(DOCKER_KEY.to_owned(), config.into_bytes())], *hash)
            }
        };
        let data: Map<String, Value> =
            entries.into_iter().map(|(key, value)| (key, STANDARD.encode(value).into())).collect();
        let mut object = json!({"apiVersion": "v1", "kind": "Secret", "type": kind, "metadata": {"name": name}});
        if !data.is_empty() {
            object["data"] = Value::Object(data);
        }
        Ok(hash.named(object))
    }
}

fn read(path: &Path) -> Result<Vec<u8>, CliError> {
    std::fs::read(path).map_err(|e| CliError::new(format!("{}: {e}", path.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn literals_files_and_env_lines_become_key_value_pairs() {
        let dir = tempfile::tempdir().expect("a directory");
        let path = |name: &str| dir.path().join(name).display().to_string();
        std::fs::write(path("text"), "a\n").expect("written");
        std::fs::write(path("raw"), [0xff, 0]).expect("written");
        std::fs::write(path("env"), "\u{feff}X=1=2\r\n# a remark\r\n\r\n").expect("written");
        let data = Data {
            from_literal: vec!["k=v=w".to_owned()],
            from_file: vec![path("text"), format!("other={}", path("raw"))],
            from_env_file: vec![path("env")],
            ..Data::default()
        };
        let made = data.config_map("c").expect("made");
        assert_eq!(made["data"], json!({"k": "v=w", "text": "a\n", "X": "1=2"}));
        assert_eq!(made["binaryData"], json!({"other": "/wA="}));
        let twice = Data { from_literal: vec!["k=1".to_owned(), "k=2".to_owned()], ..Data::default() };
        assert!(twice.config_map("c").expect_err("twice").to_string().contains("another key"));
        let missing = Data { from_file: vec![path("nope")], ..Data::default() };
        assert!(missing.config_map("c").is_err());
    }

    #[test]
    fn append_hash_adds_a_content_hash_to_the_name() {
        let hash = Hash { append_hash: true };
        let map = Data { from_literal: vec!["a=b".to_owned()], hash, ..Data::default() }.config_map("c").expect("made");
        let other =
            Data { from_literal: vec!["a=c".to_owned()], hash, ..Data::default() }.config_map("c").expect("made");
        assert!(
            text::name(&map).starts_with("c-") && text::name(&map).len() == 12 && map["metadata"] != other["metadata"]
        );
    }

    #[test]
    fn registry_credentials_can_come_from_a_file() {
        let file = tempfile::NamedTempFile::new().expect("a file");
        std::fs::write(file.path(), "{}").expect("written");
        for prefix in ["", ".dockerconfigjson="] {
            let source = format!("{prefix}{}", file.path().display());
            let words = ["phalanx", "create", "secret", "docker-registry", "r", "--from-file", &source];
            let cli = <crate::tests::Cli as clap::Parser>::try_parse_from(words).expect("parsed");
            let crate::tests::Command::Create(args) = cli.command else { panic!("create") };
            let Some(super::super::made::Made::Secret { secret }) = args.made else { panic!("a secret") };
            assert_eq!(secret.object().expect("made")["data"], json!({".dockerconfigjson": "e30="}));
        }
    }

    #[test]
    fn secrets_have_their_type() {
        let data = Data { from_literal: vec!["p=q".to_owned()], ..Data::default() };
        let made = Secret::Generic { name: "s".to_owned(), data, kind: None }.object().expect("made");
        assert_eq!((&made["type"], &made["data"]), (&json!("Opaque"), &json!({"p": "cQ=="})));
    }
}
