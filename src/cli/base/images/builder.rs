//! Calls the image builder that is installed on this machine. Image names must be valid, so that none is read as a flag.

use std::ffi::OsString;
use std::fmt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::process::Command;

use crate::CliError;
use crate::error::remark;

/// How long a builder may take to report its version.
const VERSION_TIMEOUT: Duration = Duration::from_secs(20);

/// A program that builds and stores images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Builder {
    /// `docker`
    Docker,
    /// `podman`
    Podman,
    /// `buildah`
    Buildah,
}

impl Builder {
    /// All builders, the preferred one first.
    pub const ALL: [Self; 3] = [Self::Docker, Self::Podman, Self::Buildah];

    /// Returns the first builder that works.
    pub async fn find() -> Option<Self> {
        for builder in Self::ALL {
            if builder.works().await {
                return Some(builder);
            }
        }
        None
    }

    /// Whether it is installed and, if it is a client, reaches its engine.
    pub async fn works(self) -> bool {
        let version = tokio::time::timeout(VERSION_TIMEOUT, self.command().arg("version").output()).await;
        matches!(version, Ok(Ok(output)) if output.status.success())
    }

    /// Builds with the layer cache and these arguments of `docker build`. The output goes to standard error.
    pub async fn build(self, arguments: &[OsString]) -> Result<(), CliError> {
        // The OCI format would ignore a Dockerfile's SHELL.
        let start: &[&str] = match self {
            Self::Docker => &["build"],
            Self::Podman | Self::Buildah => &["build", "--layers", "--format=docker"],
        };
        let mut child = self.command().args(start).args(arguments).spawn()?;
        tokio::join!(show(child.stdout.take()), show(child.stderr.take()));

        let status = child.wait().await?;
        if status.success() { Ok(()) } else { Err(CliError::new(format!("{self} failed with {status}"))) }
    }

    /// Writes an image of the builder's own store to a new archive.
    pub async fn save(self, image: &str, archive: &Path) -> Result<(), CliError> {
        let mut command = self.command();
        match self {
            Self::Docker | Self::Podman => command.args(["save", "--output"]).arg(archive).arg(tagged(image)),
            Self::Buildah => command.args(["push", image, &format!("docker-archive:{}", archive.display())]),
        };

        let output = command.output().await?;
        if output.status.success() {
            return Ok(());
        }
        let errors = String::from_utf8_lossy(&output.stderr);
        Err(CliError::new(format!("{self}: {}", errors.trim().lines().last().unwrap_or("it cannot save the image"))))
    }

    fn command(self) -> Command {
        let mut command = Command::new(self.to_string());
        command.stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
        command
    }
}

impl fmt::Display for Builder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Docker => "docker",
            Self::Podman => "podman",
            Self::Buildah => "buildah",
        })
    }
}

/// Adds the default tag, without which Docker saves all tags of the repository.
fn tagged(image: &str) -> String {
    let has_tag = image.rsplit('/').next().is_some_and(|last| last.contains(':'));
    if has_tag { image.to_owned() } else { format!("{image}:latest") }
}

async fn show(output: Option<impl AsyncRead + Unpin>) {
    let Some(output) = output else { return };
    let mut lines = BufReader::new(output).split(b'\n');
    while let Ok(Some(line)) = lines.next_segment().await {
        remark(&String::from_utf8_lossy(&line));
    }
}
