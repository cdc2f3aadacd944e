//! Two Erlang nodes on loopback that run `bench_members.erl`, with a private epmd and a private cookie.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use tempfile::TempDir;
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use crate::Result;
use crate::process::{Process, free_addresses};

/// epmd does not exit when its stdin closes, so a shell kills it.
const EPMD: &str = "epmd -address 127.0.0.1 -port $1 2>/dev/null & pid=$!; \
                    trap 'kill $pid; exit' INT TERM HUP; cat >/dev/null; kill $pid; wait";
const EPMD_TIMEOUT: Duration = Duration::from_secs(10);
const EPMD_POLL: Duration = Duration::from_millis(10);
/// Exits with status 1 if distribution over TLS is not installed.
const HAS_TLS: &str = "halt(case code:which(inet_tls_dist) of non_existing -> 1; _ -> 0 end).";
/// The cookie authenticates the nodes. Verifying certificates would only affect the handshake.
const TLS_OPTIONS: &str = r#"[{server, [{certfile, "cert.pem"}, {keyfile, "key.pem"}, {verify, verify_none}]},
                              {client, [{verify, verify_none}]}].
                          "#;

/// What the nodes communicate over.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Carrier {
    Tcp,
    Tls,
}

/// The fields are dropped in this order.
pub struct Erlang {
    pub release: f64,
    pub client: Process,
    _server: Process,
    _epmd: Process,
    _dir: TempDir,
}

impl Erlang {
    /// Returns `None` if Erlang, or the part of it that the carrier needs, is not installed.
    pub async fn start(carrier: Carrier) -> Result<Option<Self>> {
        let dir = tempfile::tempdir()?;
        std::fs::write(dir.path().join("bench_members.erl"), include_str!("bench_members.erl"))?;
        let command = |program: &str| {
            let mut command = Command::new(program);
            // The first node creates the cookie in the home directory. The user's cookie and profile are not read.
            command.current_dir(dir.path()).env("HOME", dir.path()).kill_on_drop(true);
            for variable in ["XDG_CONFIG_HOME", "ERL_FLAGS", "ERL_AFLAGS", "ERL_ZFLAGS"] {
                command.env_remove(variable);
            }
            command
        };
        let compiled = match command("erlc").arg("bench_members.erl").output().await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            compiled => compiled?,
        };
        if !compiled.status.success() {
            return Err(format!("erlc: {}", String::from_utf8_lossy(&compiled.stdout)).into());
        }

        let mut tls_flags = Vec::new();
        if carrier == Carrier::Tls {
            if !command("erl").args(["-noshell", "-eval", HAS_TLS]).output().await?.status.success() {
                return Ok(None);
            }
            tls_flags.extend(["-proto_dist", "inet_tls", "-ssl_dist_optfile"].map(PathBuf::from));
            tls_flags.push(write_tls_options(dir.path())?);
        }

        let address = free_addresses(1)?[0];
        let port = address.port().to_string();
        let epmd = Process::spawn(command("sh").args(["-c", EPMD, "epmd", port.as_str()]))?;
        let begun = Instant::now();
        while TcpStream::connect(address).await.is_err() {
            if begun.elapsed() > EPMD_TIMEOUT {
                return Err("epmd did not start".into());
            }
            sleep(EPMD_POLL).await;
        }
        let node = |role: &str| {
            Process::spawn(
                command("erl")
                    .args(["+Bd", "-noshell", "-start_epmd", "false", "-name"])
                    .arg(format!("{role}@127.0.0.1"))
                    .args(["-kernel", "inet_dist_use_interface", "{127,0,0,1}", "-s", "bench_members", "main", role])
                    .args(&tls_flags)
                    .env("ERL_EPMD_PORT", &port),
            )
        };
        let mut server = node("server")?;
        server.reply().await.map_err(|error| format!("Erlang's server: {error}"))?;
        let mut client = node("client")?;
        let [release] = client.numbers::<1>("release").await?;
        Ok(Some(Self { release, client, _server: server, _epmd: epmd, _dir: dir }))
    }
}

/// Writes a new certificate and the options that use it. Returns their path, which must be absolute.
fn write_tls_options(dir: &Path) -> Result<PathBuf> {
    let certified = rcgen::generate_simple_self_signed(["localhost".to_owned()])?;
    std::fs::write(dir.join("cert.pem"), certified.cert.pem())?;
    std::fs::write(dir.join("key.pem"), certified.signing_key.serialize_pem())?;

    let path = dir.join("tls.conf");
    std::fs::write(&path, TLS_OPTIONS)?;
    Ok(path)
}
