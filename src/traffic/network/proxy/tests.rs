//! The proxy over real sockets on loopback.
use super::balancer::test_port;
use super::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// Waits until the client closes its half, then replies with its name and the client's text.
async fn endpoint(name: &'static str) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let at = listener.local_addr().unwrap();
    let task = tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut said = String::new();
                stream.read_to_string(&mut said).await.unwrap();
                stream.write_all(format!("{name}:{said}").as_bytes()).await.unwrap();
            });
        }
    });
    (at, task)
}

fn proxy(dir: &tempfile::TempDir) -> Proxy {
    Proxy::new(Handle::current(), dir.path().join("places.json"), PodReach::default())
}

/// Sends text, closes the write half, and reads the reply.
async fn ask(mut stream: TcpStream, text: &str) -> io::Result<String> {
    stream.write_all(text.as_bytes()).await?;
    stream.shutdown().await?;
    let mut answer = String::new();
    timeout(Duration::from_secs(60), stream.read_to_string(&mut answer)).await.expect("an end")?;
    Ok(answer)
}

async fn connect(proxy: &Proxy, port: &str) -> TcpStream {
    TcpStream::connect(proxy.announced(port).expect("announced")).await.unwrap()
}

#[tokio::test]
async fn open_connections_survive_updates_and_new_ones_follow_them() {
    let dir = tempfile::tempdir().unwrap();
    let (proxy, (a, _a), (b, _b)) = (proxy(&dir), endpoint("a").await, endpoint("b").await);
    let port = |endpoints: &[SocketAddr]| ServicePort { port: 0, ..test_port("shop/web", endpoints) };
    proxy.replace_ports(vec![port(&[a])]).await.unwrap();
    let open = connect(&proxy, "shop/web").await;
    // Accepted and connected to its endpoint before anything changes.
    open.writable().await.unwrap();
    let mut open = open;
    open.write_all(b"first").await.unwrap();
    assert_eq!(ask(connect(&proxy, "shop/web").await, "x").await.unwrap(), "a:x");
    proxy.apply_change(TableChange::new(vec![port(&[b])], vec![])).await.unwrap();
    assert_eq!(ask(connect(&proxy, "shop/web").await, "y").await.unwrap(), "b:y");
    let at = proxy.announced("shop/web").unwrap();
    proxy.apply_change(TableChange::new(vec![], vec!["shop/web".into()])).await.unwrap();
    assert!(TcpStream::connect(at).await.is_err(), "nobody listens");
    assert_eq!(ask(open, " and last").await.unwrap(), "a:first and last");
}

#[tokio::test]
async fn just_removed_endpoint_is_skipped_and_no_endpoint_is_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let (proxy, (gone, task), (b, _b)) = (proxy(&dir), endpoint("a").await, endpoint("b").await);
    task.abort();
    let _ = task.await;
    proxy.replace_ports(vec![test_port("shop/web", &[gone, b])]).await.unwrap();
    for _ in 0..4 {
        assert_eq!(ask(connect(&proxy, "shop/web").await, "x").await.unwrap(), "b:x");
    }
    proxy.apply_change(TableChange::new(vec![test_port("shop/web", &[])], vec![])).await.unwrap();
    let answer = ask(connect(&proxy, "shop/web").await, "x").await;
    assert!(answer.is_err(), "not an empty answer that looks like one: {answer:?}");
}

#[tokio::test]
async fn service_address_is_stable_across_restart_and_beside_another_node() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let (a, _a) = endpoint("a").await;
    let first = proxy(&dir);
    first.replace_ports(vec![test_port("shop/own:http", &[a]), test_port("shop/own:tls", &[a])]).await.unwrap();
    let at = first.announced("shop/own:http").unwrap();
    assert!(at.ip().is_loopback() && at.ip() == first.announced("shop/own:tls").unwrap().ip());
    let second = proxy(&other);
    second.replace_ports(vec![test_port("shop/own:http", &[a])]).await.unwrap();
    assert_ne!(second.announced("shop/own:http"), Some(at));
    drop(first);
    let again = proxy(&dir);
    // A process that another test is starting holds a copy of the socket for a moment.
    let poller = phalanx_test_support::Poller::new(Duration::from_secs(60), 5);
    poller.until_async("the first proxy's socket closed", async || TcpStream::connect(at).await.is_err()).await;
    again.replace_ports(vec![test_port("shop/own:http", &[a])]).await.unwrap();
    assert_eq!(again.announced("shop/own:http"), Some(at));
    assert_eq!(ask(connect(&again, "shop/own:http").await, "x").await.unwrap(), "a:x");
}

#[tokio::test]
async fn cluster_ip_is_used_if_the_host_has_it() {
    let dir = tempfile::tempdir().unwrap();
    let (proxy, (a, _a)) = (proxy(&dir), endpoint("a").await);
    // Reserve a port with a bound socket that does not listen, which blocks no listener. The port is outside the
    // ephemeral range, where another process could be listening on all addresses.
    let kept = tokio::net::TcpSocket::new_v4().unwrap();
    kept.set_reuseaddr(true).unwrap();
    let own = (10_000..30_000).map(|port| SocketAddr::from(([127, 254, 254, 253], port)));
    let own = own.skip(std::process::id() as usize % 10_000).find(|at| kept.bind(*at).is_ok()).unwrap();
    let with = |name: &str| ServicePort { cluster_ips: vec![own.ip()], port: own.port(), ..test_port(name, &[a]) };
    proxy.replace_ports(vec![with("shop/old")]).await.unwrap();
    assert_eq!(proxy.announced("shop/old"), None);
    assert_eq!(ask(TcpStream::connect(own).await.unwrap(), "x").await.unwrap(), "a:x");
    // The address moves to another port within one change.
    proxy.apply_change(TableChange::new(vec![with("shop/new")], vec!["shop/old".into()])).await.unwrap();
    assert_eq!(proxy.announced("shop/new"), None);
    assert_eq!(ask(TcpStream::connect(own).await.unwrap(), "y").await.unwrap(), "a:y");
}

#[tokio::test]
async fn address_is_reusable_despite_a_briefly_duplicated_socket() {
    let held = std::net::TcpListener::bind("127.254.254.253:0").unwrap();
    let at = held.local_addr().unwrap();
    let (passing, ()) = tokio::join!(when_free(|| std::net::TcpListener::bind(at)), async { drop(held) });
    assert_eq!(passing.unwrap().local_addr().unwrap(), at);
}

#[tokio::test]
async fn datagrams_reach_the_current_endpoint_and_replies_return() {
    let dir = tempfile::tempdir().unwrap();
    let proxy = proxy(&dir);
    let mut at = Vec::new();
    for name in ["a", "b"] {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        at.push(socket.local_addr().unwrap());
        tokio::spawn(async move {
            let mut buffer = [0; 100];
            while let Ok((read, from)) = socket.recv_from(&mut buffer).await {
                let answer = [name.as_bytes(), &buffer[..read]].concat();
                socket.send_to(&answer, from).await.unwrap();
            }
        });
    }
    let port = |at| ServicePort { protocol: Protocol::Udp, ..test_port("shop/dns", &[at]) };
    proxy.replace_ports(vec![port(at[0])]).await.unwrap();
    let client = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    client.connect(proxy.announced("shop/dns").unwrap()).await.unwrap();
    let mut buffer = [0; 100];
    for (text, answer) in [("1", "a1"), ("2", "a2")] {
        client.send(text.as_bytes()).await.unwrap();
        let read = timeout(Duration::from_secs(60), client.recv(&mut buffer)).await.unwrap().unwrap();
        assert_eq!(&buffer[..read], answer.as_bytes());
    }
    proxy.apply_change(TableChange::new(vec![port(at[1])], vec![])).await.unwrap();
    client.send(b"3").await.unwrap();
    let read = timeout(Duration::from_secs(60), client.recv(&mut buffer)).await.unwrap().unwrap();
    assert_eq!(&buffer[..read], b"b3");
}

#[tokio::test]
async fn an_address_in_use_is_reported_until_it_is_free_and_then_served() {
    let dir = tempfile::tempdir().unwrap();
    let proxy = proxy(&dir);
    let (a, _a) = endpoint("a").await;
    // No other test uses this address, so none can take the port in between.
    let ip = if cfg!(target_os = "linux") { "127.0.7.1" } else { "127.0.0.1" };
    let other = TcpListener::bind((ip, 0)).await.unwrap();
    let at = other.local_addr().unwrap();

    let port = ServicePort { port: at.port(), external_ips: vec![at.ip()], ..test_port("shop/web", &[a]) };
    proxy.replace_ports(vec![port]).await.unwrap();
    let failed = proxy.failed_binds("shop/web").await;
    assert!(matches!(&failed[..], [FailedBind { error: BindError::InUse, socket }] if socket.address == at));

    drop(other);
    let bound = async || proxy.failed_binds("shop/web").await.pop().map_or(Ok(()), |bind| Err(format!("{bind:?}")));
    phalanx_test_support::Poller::new(Duration::from_secs(60), 10).until_async("the address is bound", bound).await;
    assert_eq!(ask(TcpStream::connect(at).await.unwrap(), "x").await.unwrap(), "a:x");
}

#[tokio::test]
async fn vacating_frees_a_port_despite_its_clients_and_ends_no_connection() {
    let dir = tempfile::tempdir().unwrap();
    let proxy = proxy(&dir);
    let tcp_pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let udp_pod = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    // No other test uses this address, and the port is below the ephemeral range.
    let ip = if cfg!(target_os = "linux") { [127, 0, 7, 2] } else { [127, 0, 0, 1] };
    let at = SocketAddr::from((ip, 16_072));

    let port = |name: &str, protocol: Protocol, pod: SocketAddr| ServicePort {
        protocol,
        port: at.port(),
        external_ips: vec![at.ip()],
        ..test_port(name, &[pod])
    };
    let tcp = port("shop/web", Protocol::Tcp, tcp_pod.local_addr().unwrap());
    let udp = port("shop/dns", Protocol::Udp, udp_pod.local_addr().unwrap());
    proxy.replace_ports(vec![tcp, udp]).await.unwrap();

    let mut client = TcpStream::connect(at).await.unwrap();
    let (mut served, _) = tcp_pod.accept().await.unwrap();
    let sender = UdpSocket::bind("127.0.0.1:0").await.unwrap();
    sender.send_to(b"x", at).await.unwrap();
    udp_pod.recv_from(&mut [0; 1]).await.unwrap();

    proxy.vacate().await.unwrap();
    when_free(|| std::net::TcpListener::bind(at)).await.unwrap();
    when_free(|| std::net::UdpSocket::bind(at)).await.unwrap();

    served.write_u8(7).await.unwrap();
    assert_eq!(client.read_u8().await.unwrap(), 7);
}
