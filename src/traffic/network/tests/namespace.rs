//! Network namespaces for tests. Changes to interfaces, routes and nftables stay inside them and end with them.
use std::fs::File;
use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::fd::{AsRawFd, OwnedFd};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use nix::sched::{CloneFlags, setns, unshare};
use phalanx_test_support::skip;

/// A network namespace that lasts as long as this handle or anything running in it.
pub struct Namespace(OwnedFd);

impl Namespace {
    /// Creates a namespace. Without the privileges or the required programs, prints a skip message and returns `None`,
    /// or panics if `PHALANX_REQUIRE_ALL` is 1.
    pub fn new() -> Option<Self> {
        for (program, version) in [("ip", "-V"), ("nft", "-v")] {
            if Command::new(program).arg(version).output().is_err() {
                skip(format_args!("{program} on the PATH (packages iproute2 and nftables)"));
                return None;
            }
        }
        let make = || {
            unshare(CloneFlags::CLONE_NEWNET)?;
            File::open("/proc/thread-self/ns/net").map_err(|_| nix::errno::Errno::ENOENT)
        };
        match std::thread::spawn(make).join().expect("no panic") {
            Ok(file) => {
                let namespace = Self(file.into());
                namespace.ip("link set lo up");
                Some(namespace)
            }
            Err(errno) => {
                skip(format_args!("network namespaces ({errno})"));
                None
            }
        }
    }

    /// Runs `work` on a thread inside the namespace. Sockets that it opens stay there.
    pub fn run<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let inside = || {
            setns(&self.0, CloneFlags::CLONE_NEWNET).expect("enter the namespace");
            work()
        };
        std::thread::scope(|scope| scope.spawn(inside).join()).unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }

    /// Runs a program inside the namespace and returns its output.
    pub fn command(&self, program: &str, args: &str) -> String {
        let output = self.run(|| Command::new(program).args(args.split_whitespace()).output());
        let output = output.expect("a program that is there");
        assert!(output.status.success(), "{program} {args}: {}", String::from_utf8_lossy(&output.stderr));
        String::from_utf8_lossy(&output.stdout).into_owned()
    }

    pub fn ip(&self, args: &str) {
        self.command("ip", args);
    }

    pub fn path(&self) -> String {
        format!("/proc/{}/fd/{}", std::process::id(), self.0.as_raw_fd())
    }

    /// Attaches another namespace like a pod to its node, with its own address and a route to it.
    pub fn attach(&self, pod: &Self, name: &str, address: &str) {
        self.ip(&format!("link add {name} type veth peer name eth0 netns {}", pod.path()));
        self.ip(&format!("address add 169.254.1.1/32 dev {name} scope link"));
        self.ip(&format!("link set {name} up"));
        self.ip(&format!("route add {address}/32 dev {name}"));
        pod.ip(&format!("address add {address}/32 dev eth0"));
        pod.ip("link set eth0 up");
        pod.ip("route add 169.254.1.1/32 dev eth0");
        pod.ip("route add default via 169.254.1.1");
    }

    /// Connects another namespace to this one by a network of two addresses.
    pub fn join(&self, other: &Self, name: &str, own: &str, others: &str) {
        self.ip(&format!("link add {name} type veth peer name {name} netns {}", other.path()));
        for (namespace, address) in [(self, own), (other, others)] {
            namespace.ip(&format!("address add {address}/24 dev {name}"));
            namespace.ip(&format!("link set {name} up"));
        }
    }

    /// Enables IP forwarding.
    pub fn forward(&self) {
        self.run(|| std::fs::write("/proc/sys/net/ipv4/ip_forward", "1")).expect("forwarding");
    }

    /// Returns the name of the [`Server`] at this address, and the client address that it sees.
    pub fn ask(&self, address: &str) -> Result<(String, IpAddr), ErrorKind> {
        Ok(self.connect(address)?.hello.take().expect("a new connection"))
    }

    /// Like `ask` with a short timeout, for expected failures and polling. The path must have carried traffic before.
    pub fn ask_soon(&self, address: &str) -> Result<(String, IpAddr), ErrorKind> {
        Ok(self.connect_within(address, SILENCE)?.hello.take().expect("a new connection"))
    }

    pub fn connect(&self, address: &str) -> Result<Client, ErrorKind> {
        self.connect_within(address, REPLY_TIMEOUT)
    }

    fn connect_within(&self, address: &str, timeout: Duration) -> Result<Client, ErrorKind> {
        let address: SocketAddr = address.parse().expect("an address");
        let stream = self.run(|| TcpStream::connect_timeout(&address, timeout)).map_err(|error| error.kind())?;
        let mut client = Client { stream: BufReader::new(stream), hello: None };
        client.hello = Some(said(&client.line().map_err(|error| error.kind())?));
        Ok(client)
    }
}

/// The timeout for a reply. The first packet of a new interface may be lost, and is resent after a second.
const REPLY_TIMEOUT: Duration = Duration::from_secs(30);
/// How long to wait for a reply or connection that should not come. Within one machine it would take under a
/// millisecond.
const SILENCE: Duration = Duration::from_millis(200);

fn said(line: &str) -> (String, IpAddr) {
    let (name, peer) = line.trim().split_once(' ').expect("a name and an address");
    (name.to_owned(), peer.parse().expect("an address"))
}

/// A connection to a [`Server`].
pub struct Client {
    stream: BufReader<TcpStream>,
    pub hello: Option<(String, IpAddr)>,
}

impl Client {
    fn line(&mut self) -> std::io::Result<String> {
        self.stream.get_ref().set_read_timeout(Some(REPLY_TIMEOUT))?;
        let mut line = String::new();
        self.stream.read_line(&mut line)?;
        Ok(line)
    }

    /// Whether the server still answers on this connection.
    pub fn lives(&mut self) -> bool {
        self.speak().is_ok()
    }

    /// Whether replies have stopped.
    pub fn is_silent(&mut self) -> bool {
        self.stream.get_ref().set_read_timeout(Some(SILENCE)).expect("a timeout");
        self.speak().is_err()
    }

    /// Sends a message and reads the reply.
    pub fn speak(&mut self) -> std::io::Result<()> {
        self.stream.get_mut().write_all(b"x")?;
        self.stream.read_exact(&mut [0])
    }
}

/// Serves TCP and UDP on one port until it is dropped. It replies with its name and the client's address, then echoes.
pub struct Server {
    tcp: TcpListener,
    stop: Arc<AtomicBool>,
}

impl Server {
    pub fn start(namespace: &Namespace, name: &'static str, port: u16) -> Self {
        Self::start_at(namespace, name, "0.0.0.0", port)
    }

    /// Listens on one address, which is then the source of its replies.
    pub fn start_at(namespace: &Namespace, name: &'static str, address: &str, port: u16) -> Self {
        let tcp = namespace.run(|| TcpListener::bind((address, port))).expect("a port");
        let udp = namespace.run(|| UdpSocket::bind((address, port))).expect("a port");
        let stop = Arc::new(AtomicBool::new(false));
        let (listener, stopped) = (tcp.try_clone().expect("a descriptor"), Arc::clone(&stop));
        std::thread::spawn(move || {
            while let Ok((mut stream, peer)) = listener.accept() {
                std::thread::spawn(move || {
                    let _ = writeln!(stream, "{name} {}", peer.ip());
                    let mut byte = [0];
                    while stream.read_exact(&mut byte).is_ok() && stream.write_all(&byte).is_ok() {}
                });
            }
        });
        udp.set_read_timeout(Some(Duration::from_millis(50))).expect("a timeout");
        std::thread::spawn(move || {
            while !stopped.load(Ordering::Relaxed) {
                if let Ok((_, peer)) = udp.recv_from(&mut [0; 16]) {
                    let _ = udp.send_to(format!("{name} {}", peer.ip()).as_bytes(), peer);
                }
            }
        });
        Self { tcp, stop }
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        let _ = nix::sys::socket::shutdown(self.tcp.as_raw_fd(), nix::sys::socket::Shutdown::Both);
    }
}

/// A UDP client of a [`Server`] that always uses the same source port.
pub struct Asker(UdpSocket);

impl Asker {
    pub fn new(namespace: &Namespace, to: &str) -> Self {
        let socket = namespace.run(|| UdpSocket::bind("0.0.0.0:0")).expect("a port");
        socket.connect(to).expect("a route");
        socket.set_read_timeout(Some(REPLY_TIMEOUT)).expect("a timeout");
        Self(socket)
    }

    pub fn ask(&self) -> Result<(String, IpAddr), ErrorKind> {
        let mut answer = [0; 64];
        let length = self.0.send(b"?").and_then(|_| self.0.recv(&mut answer)).map_err(|error| error.kind())?;
        Ok(said(&String::from_utf8_lossy(&answer[..length])))
    }
}
