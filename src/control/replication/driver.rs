//! Carries out steps on this machine. It decides nothing.

pub(crate) mod drbd;
pub(crate) mod file;
pub(crate) mod file_system;

use std::io;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::time::Duration;

use tokio::process::Command;
use tokio::time::timeout;

/// The limit of a program that does not wait for the volume's I/O.
const QUICK: Duration = Duration::from_secs(60);

/// Why a step has failed. The text goes into the volume's record, so it never contains a program's arguments.
#[derive(Debug, thiserror::Error)]
pub enum DriverError {
    #[error("replication needs a node that runs as root")]
    NotRoot,
    #[error("{program} is missing; install the package {package}")]
    NoProgram { program: &'static str, package: &'static str },
    #[error("the kernel's module drbd cannot be loaded; install the package that has it, such as linux-modules-extra")]
    NoModule,
    #[error("the module drbd has the version {0}, but only {tested} has been tested", tested = drbd::TESTED)]
    Untested(String),
    #[error("another program uses DRBD on this machine, and both would need the module's usermode_helper")]
    Shared,
    #[error("{what} has failed: {output}")]
    Program { what: String, output: String },
    #[error("{0} has not ended in time")]
    Stalled(String),
    #[error("{}: {error}", .path.display())]
    File { path: PathBuf, error: io::Error },
    #[error("its disk needs {} MiB of free space", .0.div_ceil(1 << 20))]
    NoSpace(u64),
    #[error("the two nodes have no addresses in their pod ranges, or the cluster's key cannot be read")]
    NoRoute,
    #[error(transparent)]
    Machine(io::Error),
}

impl DriverError {
    pub(crate) fn at(path: &Path) -> impl FnOnce(io::Error) -> Self + use<> {
        let path = path.to_owned();
        move |error| Self::File { path, error }
    }
}

/// A program of the machine, and the Debian package that has it.
#[derive(Clone, Copy)]
struct Program(&'static str, &'static str);

impl Program {
    /// Returns the standard output. Dropping the future kills the program.
    async fn run(self, arguments: &[&str]) -> Result<String, DriverError> {
        let Self(program, package) = self;
        let failed = |output: String| DriverError::Program { what: self.describe(arguments), output };

        let mut command = Command::new(program);
        command.args(arguments).env("LC_ALL", "C").stdin(Stdio::null()).kill_on_drop(true);
        let output = command.output().await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => DriverError::NoProgram { program, package },
            _ => failed(error.to_string()),
        })?;

        if !output.status.success() {
            return Err(failed(
                String::from_utf8_lossy(&output.stderr).split_whitespace().collect::<Vec<_>>().join(" "),
            ));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    async fn run_quickly(self, arguments: &[&str]) -> Result<String, DriverError> {
        timeout(QUICK, self.run(arguments)).await.map_err(|_| DriverError::Stalled(self.describe(arguments)))?
    }

    fn describe(self, arguments: &[&str]) -> String {
        format!("`{} {}`", self.0, arguments.first().unwrap_or(&""))
    }
}

pub(crate) async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, DriverError> + Send + 'static,
) -> Result<T, DriverError> {
    phalanx_sys::spawn_blocking(work).await.map_err(|error| DriverError::Machine(error.into()))?
}
