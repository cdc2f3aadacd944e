//! Starts the backend and the programs to compare with, each with its usual settings for a reverse proxy.
use std::fs::Permissions;
use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;

use crate::Result;
use crate::site::HOST;

const START_TIMEOUT: Duration = Duration::from_secs(30);
const START_POLL: Duration = Duration::from_millis(50);

/// What the backend serves, with the sizes. Any other path returns five bytes too.
pub const FILES: [(&str, usize); 3] = [("5B", 5), ("100kB", 100_000), (LARGE, 10_000_000)];
pub const LARGE: &str = "10MB";

/// A temporary directory, and the certificate that all proxies serve.
pub struct Workspace {
    directory: TempDir,
    pub certificate: String,
    pub key: String,
}

/// A running program. Dropping it ends the program.
pub struct Peer {
    pub name: &'static str,
    pub http: SocketAddr,
    pub https: SocketAddr,
    child: Child,
}

impl Peer {
    pub fn pid(&self) -> i32 {
        self.child.id().cast_signed()
    }
}

impl Drop for Peer {
    fn drop(&mut self) {
        // SIGKILL would leave nginx's workers behind.
        let _ = kill_process(Pid::from_child(&self.child), Signal::TERM);
        let _ = self.child.wait();
    }
}

impl Workspace {
    pub fn new() -> Result<Self> {
        let made = rcgen::generate_simple_self_signed(vec![HOST.to_owned()])?;
        Ok(Self {
            directory: tempfile::tempdir()?,
            certificate: made.cert.pem(),
            key: made.signing_key.serialize_pem(),
        })
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }

    pub fn write(&self, name: &str, text: &str) -> Result<PathBuf> {
        let path = self.path().join(name);
        std::fs::write(&path, text)?;
        Ok(path)
    }

    /// The file with the certificate and its key.
    fn pem(&self) -> Result<String> {
        Ok(self.write("shop.pem", &format!("{}{}", self.certificate, self.key))?.display().to_string())
    }

    pub fn backend(&self) -> Result<Peer> {
        for (name, bytes) in FILES {
            self.write(name, &"x".repeat(bytes))?;
        }
        // Started by root, its worker runs as another user.
        std::fs::set_permissions(self.path(), Permissions::from_mode(0o755))?;

        self.start("backend", |http, _| {
            let files = "location ~ [kM]B$ { root .; sendfile on; }";
            let server = format!("server {{ listen {http} backlog=4096; location / {{ return 200 hello; }} {files} }}");
            self.nginx_command("backend", "1", &server)
        })
    }

    pub fn nginx(&self, backend: SocketAddr) -> Result<Peer> {
        let pem = self.pem()?;
        self.start("nginx", |http, https| {
            let server = format!(
                "upstream pod {{ server {backend}; keepalive 128; keepalive_requests 1000000; }}
                server {{
                    listen {http}; listen {https} ssl http2 backlog=4096;
                    ssl_protocols TLSv1.3; ssl_certificate {pem}; ssl_certificate_key {pem};
                    location / {{
                        proxy_pass http://pod; proxy_http_version 1.1;
                        proxy_buffering off; proxy_buffer_size 64k; proxy_buffers 4 64k;
                        proxy_set_header Connection \"\"; proxy_set_header X-Forwarded-For $remote_addr;
                    }}
                }}"
            );
            self.nginx_command("nginx", "auto", &server)
        })
    }

    fn nginx_command(&self, name: &str, workers: &str, server: &str) -> Result<Command> {
        let kinds = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"];
        let temporary = kinds.map(|kind| format!("{kind}_temp_path {kind};")).join(" ");
        let text = format!(
            "daemon off; worker_processes {workers}; pid {name}.pid; events {{ worker_connections 4096; }}
            http {{ access_log off; keepalive_requests 1000000; {temporary} {server} }}"
        );

        let mut command = Command::new("nginx");
        command.args(["-e", "stderr", "-p"]).arg(self.path()).arg("-c").arg(self.write(name, &text)?);
        Ok(command)
    }

    pub fn haproxy(&self, backend: SocketAddr) -> Result<Peer> {
        let pem = self.pem()?;
        self.start("haproxy", |http, https| {
            let text = format!(
                "global\n maxconn 4000\nlisten web\n mode http\n option forwardfor\n bind {http}\n \
                 bind {https} ssl crt {pem} alpn h2,http/1.1\n server pod {backend}\n"
            );
            let mut command = Command::new("haproxy");
            command.args(["-q", "-f"]).arg(self.write("haproxy", &text)?);
            Ok(command)
        })
    }

    /// Serves DNS at [`Peer::http`].
    pub fn coredns(&self) -> Result<Peer> {
        self.start("coredns", |address, _| {
            let hosts = "hosts {\n 10.96.0.7 web.default.svc.cluster.local\n }";
            let text =
                format!("cluster.local:{} {{\n bind {}\n {hosts}\n cache 30\n}}\n", address.port(), address.ip());
            let mut command = Command::new("coredns");
            command.args(["-quiet", "-conf"]).arg(self.write("Corefile", &text)?);
            Ok(command)
        })
    }

    /// Starts the command for two free addresses, and waits until it listens on the first.
    fn start(&self, name: &'static str, command: impl Fn(SocketAddr, SocketAddr) -> Result<Command>) -> Result<Peer> {
        let first = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let https = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?.local_addr()?;
        let http = first.local_addr()?;
        drop(first);

        let started = command(http, https)?.stdout(Stdio::null()).spawn();
        let peer = Peer { name, http, https, child: started.map_err(|error| format!("cannot start {name}: {error}"))? };
        let deadline = Instant::now() + START_TIMEOUT;
        while TcpStream::connect(http).is_err() {
            if Instant::now() > deadline {
                return Err(format!("{name} does not listen on {http}").into());
            }
            std::thread::sleep(START_POLL);
        }
        Ok(peer)
    }
}
