//! `encryption.yaml`: which resources a cluster encrypts at rest, and where the keys come from.
//!
//! ```yaml
//! resources: [secrets]                     # the default; list other resources by name, or "*"
//! keys:                                    # the first key encrypts, every key decrypts
//! - file: /etc/phalanx/key                 # 32 random bytes in base64
//! - env: PHALANX_KEY
//! - command: [vault, kv, get, -field=key, secret/phalanx]
//! ```
//! Must never log a key or write one to disk. Servers reread the file periodically, and `phalanx restore` reads it too.

use std::borrow::Cow;
use std::fmt::Display;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use rustix::process::{Pid, Signal, kill_process_group};
use serde::{Deserialize, Deserializer};
use tokio::io::AsyncReadExt;
use tokio::process::Command;

/// Length of a key.
pub const KEY_BYTES: usize = 32;
/// Timeout for a key command.
const COMMAND_DEADLINE: Duration = Duration::from_secs(10);
/// Read limit for a command's output or a key file. A key is much shorter.
const TEXT_BYTES_MAX: u64 = 4096;
/// The mode bits that let any user read or replace the key.
const OTHERS: u32 = 0o006;

/// `encryption.yaml`.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EncryptionFile {
    /// Resource names, followed by `.GROUP` outside the core group. An empty list turns encryption off.
    #[serde(default = "secrets", deserialize_with = "named")]
    pub resources: Vec<String>,
    /// The sources of the keys.
    #[serde(default)]
    pub keys: Vec<KeySource>,
}

/// The source of one key. Exactly one field must be set.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct KeySource {
    /// A file that others cannot read.
    pub file: Option<PathBuf>,
    /// A variable in the environment of the server.
    pub env: Option<String>,
    /// A program that prints the key, with its arguments.
    pub command: Option<Vec<String>>,
}

/// Why a key or the configuration could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{place}: {why}")]
pub struct KeyError {
    /// The file, the variable or the command.
    place: String,
    why: String,
}

fn secrets() -> Vec<String> {
    vec!["secrets".to_owned()]
}

/// Reads null as the default rather than as `[]`, so that an empty `resources:` does not turn encryption off.
fn named<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<String>, D::Error> {
    Ok(Option::deserialize(from)?.unwrap_or_else(secrets))
}

fn wrong(place: &dyn Display, why: &dyn Display) -> KeyError {
    KeyError { place: place.to_string(), why: why.to_string() }
}

impl EncryptionFile {
    /// Returns `None` if the file does not exist.
    ///
    /// # Errors
    /// The file cannot be read or is invalid.
    pub fn read(path: &Path) -> Result<Option<EncryptionFile>, KeyError> {
        let text = match phalanx_yaml::file(path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            text => text.map_err(|error| wrong(&path.display(), &error))?,
        };
        phalanx_yaml::read(&text).map(Some).map_err(|why| wrong(&path.display(), &why))
    }

    /// Returns the available keys in order, and the error of the first unavailable one.
    pub async fn keys_at_hand(&self) -> (Vec<[u8; KEY_BYTES]>, Option<KeyError>) {
        let (mut keys, mut missing) = (Vec::new(), None);
        for source in &self.keys {
            match source.key().await {
                Ok(key) => keys.push(key),
                Err(why) => missing = missing.or(Some(why)),
            }
        }
        (keys, missing)
    }
}

impl KeySource {
    async fn key(&self) -> Result<[u8; KEY_BYTES], KeyError> {
        let (place, text) = match (&self.file, &self.env, &self.command) {
            (Some(file), None, None) => (file.display().to_string(), of_file(file).await),
            (None, Some(name), None) => {
                let text =
                    std::env::var(name).map_err(|_| "the variable is not set in the server's environment".to_owned());
                (format!("${name}"), text)
            }
            // Its arguments may be secret.
            (None, None, Some(command)) => (command.first().cloned().unwrap_or_default(), of_command(command).await),
            _ => return Err(wrong(&"a key in encryption.yaml", &"set exactly one of file, env and command")),
        };
        let text = text.map_err(|why| wrong(&place, &why))?;
        let key = STANDARD.decode(phalanx_yaml::plain(&text).trim()).ok().and_then(|bytes| bytes.try_into().ok());
        key.ok_or_else(|| wrong(&place, &"not a 32-byte key in base64; create one with `openssl rand -base64 32`"))
    }
}

async fn of_file(path: &Path) -> Result<String, String> {
    let read = async {
        let file = tokio::fs::File::open(path).await?;
        let mode = file.metadata().await?.permissions().mode();
        let mut text = Vec::new();
        file.take(TEXT_BYTES_MAX).read_to_end(&mut text).await?;
        Ok::<_, io::Error>((mode, text))
    };
    match read.await {
        Ok((mode, _)) if mode & OTHERS != 0 => Err("every user of this machine can access it; chmod 600".to_owned()),
        Ok((_, text)) => phalanx_yaml::text(&text).map(Cow::into_owned).map_err(|error| error.to_string()),
        Err(error) => Err(error.to_string()),
    }
}

/// Runs a key command. It inherits the server's stderr.
async fn of_command(command: &[String]) -> Result<String, String> {
    let (program, args) = command.split_first().ok_or("the command is empty")?;
    let mut command = Command::new(program);
    command.args(args).process_group(0).stdin(Stdio::null()).stdout(Stdio::piped()).kill_on_drop(true);
    let mut child = command.spawn().map_err(|error| error.to_string())?;
    let run = async {
        let mut text = String::new();
        if let Some(output) = child.stdout.take() {
            output.take(TEXT_BYTES_MAX).read_to_string(&mut text).await?;
        }
        Ok::<_, io::Error>((child.wait().await?, text))
    };
    let ended = tokio::time::timeout(COMMAND_DEADLINE, run).await;
    // Kill the whole process group: a shell's children would keep running, and pile up as the server retries.
    if !matches!(ended, Ok(Ok(_)))
        && let Some(group) = child.id().and_then(|id| Pid::from_raw(i32::try_from(id).ok()?))
    {
        let _ = kill_process_group(group, Signal::KILL);
    }
    match ended {
        Ok(Ok((status, text))) if status.success() => Ok(text),
        Ok(Ok((status, _))) => Err(format!("it failed ({status})")),
        Ok(Err(error)) => Err(error.to_string()),
        Err(_) => Err(format!("it printed no key within {} s", COMMAND_DEADLINE.as_secs())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file(text: &str) -> Result<EncryptionFile, String> {
        phalanx_yaml::read(text).map_err(|error| error.to_string())
    }

    async fn keys(file: &EncryptionFile) -> Result<Vec<[u8; KEY_BYTES]>, KeyError> {
        let (keys, missing) = file.keys_at_hand().await;
        missing.map_or(Ok(keys), Err)
    }

    #[tokio::test]
    async fn keys_come_from_files_and_commands_in_their_order() {
        let place = tempfile::tempdir().expect("tempdir");
        let path = place.path().join("key");
        std::fs::write(&path, format!("{}\n", STANDARD.encode([1; KEY_BYTES]))).expect("written");
        let second = STANDARD.encode([2; KEY_BYTES]);
        let text = format!("keys:\n- command: [echo, \"{second}\"]\n- file: {}\n", path.display());
        let sources = file(&text).expect("read");
        assert_eq!(sources.resources, ["secrets"]);
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o644)).expect("changed");
        assert!(keys(&sources).await.expect_err("everybody's").to_string().ends_with("chmod 600"));
        std::fs::set_permissions(&path, PermissionsExt::from_mode(0o600)).expect("changed");
        assert_eq!(keys(&sources).await, Ok(vec![[2; KEY_BYTES], [1; KEY_BYTES]]));
        assert_eq!(EncryptionFile::read(&place.path().join("none")), Ok(None));
        std::fs::write(&path, format!("keys:\n- file: a\n  secret: {second}\n")).expect("written");
        let refusal = EncryptionFile::read(&path).expect_err("no such field").to_string();
        assert!(refusal.contains("secret") && !refusal.contains(&second), "{refusal}");
    }

    #[tokio::test]
    async fn windows_files_are_parsed_and_empty_section_decrypts_nothing() {
        let place = tempfile::tempdir().expect("tempdir");
        let (path, key) = (place.path().join("encryption.yaml"), place.path().join("key"));
        let write = |path: &Path, text: &str| {
            let utf16: Vec<u8> = format!("\u{feff}{text}\r\n").encode_utf16().flat_map(u16::to_le_bytes).collect();
            std::fs::write(path, utf16).expect("written");
        };
        write(&key, &STANDARD.encode([1; KEY_BYTES]));
        std::fs::set_permissions(&key, PermissionsExt::from_mode(0o600)).expect("changed");
        write(&path, &format!("resources:\r\nkeys:\r\n- file: {}", key.display()));
        let read = EncryptionFile::read(&path).expect("read").expect("there");
        assert_eq!(read.resources, ["secrets"], "only [] ends it");
        assert_eq!(keys(&read).await, Ok(vec![[1; KEY_BYTES]]));
    }

    #[tokio::test(start_paused = true)]
    async fn hung_command_is_cleaned_up() {
        let place = tempfile::tempdir().expect("tempdir");
        let pipe = place.path().join("pipe");
        assert!(std::process::Command::new("mkfifo").arg(&pipe).status().expect("run").success());
        let command = format!("[sh, -c, '(sleep 20; echo late) > \"$0\" & wait', {}]", pipe.display());
        let sources = file(&format!("keys:\n- command: {command}\n")).expect("read");
        // The paused clock does not advance until this returns, which is when the command opens the pipe.
        let opened = phalanx_sys::spawn_blocking(|| std::fs::File::open(pipe));
        let (refusal, opened) = tokio::join!(keys(&sources), opened);
        assert_eq!(refusal.expect_err("too late").to_string(), "sh: it printed no key within 10 s");
        let left = std::io::read_to_string(opened.expect("ended").expect("opened")).expect("read");
        assert_eq!(left, "", "what the shell has started ends with it");
    }

    #[tokio::test]
    async fn invalid_key_reports_location_and_reason() {
        for (source, why) in [
            ("file: /does/not/exist", "/does/not/exist: "),
            ("env: PHALANX_NO_SUCH_KEY", "$PHALANX_NO_SUCH_KEY: the variable is not set in the server's environment"),
            ("command: [echo, aHVzaA==]", "echo: not a 32-byte key in base64"),
            ("command: [\"false\"]", "false: it failed"),
            ("command: []", ": the command is empty"),
            ("{file: a, env: b}", "a key in encryption.yaml: set exactly one of"),
        ] {
            let named = file(&format!("keys:\n- {source}\n")).expect("read");
            let error = keys(&named).await.expect_err("no key");
            assert!(error.to_string().starts_with(why), "{error}");
        }
        assert!(file("resource: [secrets]").is_err(), "a word that means nothing is no silence");
    }
}
