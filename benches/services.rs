//! Measures the cost of Services in nftables: loading all of them, changing one, and connecting to the last.
//!
//! Runs in its own network namespace, which requires root and `ip`. Run with `cargo bench -p phalanx-network --bench
//! services` on an idle machine.
#[cfg(not(target_os = "linux"))]
fn main() {
    println!("this benchmark requires Linux");
}

#[cfg(target_os = "linux")]
fn main() {
    linux::run();
}

#[cfg(target_os = "linux")]
mod linux {
    use std::net::{Ipv4Addr, SocketAddr, TcpListener, TcpStream};
    use std::process::Command;
    use std::time::{Duration, Instant};

    use nix::sched::{CloneFlags, unshare};
    use phalanx_network::ports::TableChange;
    use phalanx_network::services::{ServiceFilter, ServiceFilterConfig};
    use phalanx_network::{ClusterNetwork, Protocol, ServicePort, ServiceTable};

    /// The numbers of Services to measure.
    const SERVICES: [u32; 3] = [10, 1_000, 10_000];
    const ENDPOINTS: u32 = 3;
    /// The numbers of changes and of connections to measure.
    const CHANGES: usize = 50;
    const CONNECTS: usize = 2_000;
    /// The only endpoint that exists: this machine.
    const ENDPOINT: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::new(10, 244, 1, 2)), 8080);

    pub fn run() {
        // Applies to this thread, and to the threads and processes that it starts.
        unshare(CloneFlags::CLONE_NEWNET).expect("creating a network namespace requires root");
        for args in ["link set lo up", "address add 10.244.1.2/32 dev lo", "route add default dev lo"] {
            assert!(Command::new("ip").args(args.split(' ')).status().expect("ip").success(), "ip {args}");
        }
        let listener = TcpListener::bind(ENDPOINT).expect("a port");
        std::thread::spawn(move || listener.incoming().for_each(drop));
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
        println!("connect without a service: {}", median(connects(ENDPOINT)));
        println!(
            "{:>8}  {:>10}  {:>10}  {:>10}  {:>12}  {:>10}",
            "services", "load", "reload", "update one", "slowest", "connect"
        );
        for count in SERVICES {
            let cluster = ClusterNetwork::default();
            let config = ServiceFilterConfig { cluster, range: cluster.node(1).expect("a range") };
            let filter = ServiceFilter::open(config).expect("the packet filter");
            let all: Vec<ServicePort> = (0..count).map(|n| service(n, ENDPOINTS)).collect();
            let load = timed(|| runtime.block_on(filter.replace_ports(all.clone())).expect("loaded"));
            let again = timed(|| runtime.block_on(filter.replace_ports(all.clone())).expect("compared"));
            let mut changes: Vec<Duration> = (0..CHANGES)
                .map(|n| service(count / 2, ENDPOINTS - u32::from(n % 2 == 0)))
                .map(|port| {
                    timed(|| {
                        runtime.block_on(filter.apply_change(TableChange::new(vec![port], vec![]))).expect("changed")
                    })
                })
                .collect();
            changes.sort_unstable();
            let mut last = service(count - 1, 0);
            last.endpoints = vec![ENDPOINT];
            let address = SocketAddr::new(last.cluster_ips[0], last.port);
            runtime.block_on(filter.apply_change(TableChange::new(vec![last], vec![]))).expect("changed");
            let connect = median(connects(address));
            let slowest = format!("{:.1?}", changes[CHANGES - 1]);
            let (load, again, change) = (format!("{load:.1?}"), format!("{again:.1?}"), median(changes));
            println!("{count:>8}  {load:>10}  {again:>10}  {change:>10}  {slowest:>12}  {connect:>10}");
            runtime.block_on(filter.remove()).expect("removed");
        }
    }

    fn service(n: u32, endpoints: u32) -> ServicePort {
        let first = u32::from(Ipv4Addr::new(10, 96, 1, 0));
        let pod =
            |k: u32| SocketAddr::new(Ipv4Addr::from(u32::from(Ipv4Addr::new(10, 245, 0, 0)) + n * 4 + k).into(), 8080);
        let mut port = ServicePort::new(format!("default/service-{n}:http"), Protocol::Tcp, 80);
        port.cluster_ips = vec![Ipv4Addr::from(first + n).into()];
        port.endpoints = (0..endpoints).map(pod).collect();
        port
    }

    fn connects(to: SocketAddr) -> Vec<Duration> {
        (0..CONNECTS).map(|_| timed(|| drop(TcpStream::connect(to).expect("connected")))).collect()
    }

    fn timed(work: impl FnOnce()) -> Duration {
        let start = Instant::now();
        work();
        start.elapsed()
    }

    fn median(mut all: Vec<Duration>) -> String {
        all.sort_unstable();
        format!("{:.1?}", all[all.len() / 2])
    }
}
