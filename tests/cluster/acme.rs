//! Automatic HTTPS against pebble, the test CA of Let's Encrypt, with real HTTP-01 validation on loopback.

use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use phalanx_security::{ClientIdentity, Kubeconfig, render_kubeconfig};
use phalanx_test_support::skip;
use serde_json::{Value, json};

use super::support::{Cluster, text};

/// A certificate is renewed after two thirds of this.
const LIFETIME_S: u32 = 15;

/// Ends a process when dropped.
struct Running(Child);

impl Running {
    fn start(command: &mut Command) -> Self {
        Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn().expect("spawned"))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

struct Pebble {
    directory: String,
    /// The certificate of its own HTTPS server.
    server_pem: String,
    /// A file with the root of the certificates that it issues.
    root: String,
    _processes: [Running; 2],
}

impl Pebble {
    /// Validates hosts at `http`. Only `hosts` have a DNS record.
    fn start(cluster: &Cluster, http: SocketAddr, hosts: &[&str]) -> Self {
        let listeners = [(); 4].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port"));
        let [acme, management, dns, records] = listeners.map(|free| free.local_addr().expect("bound").to_string());

        let mut names = Command::new("pebble-challtestsrv");
        names.args(["-dns01", &dns, "-management", &records]);
        names.args(["-http01=", "-https01=", "-tlsalpn01=", "-defaultIPv4=", "-defaultIPv6="]);
        let names = Running::start(&mut names);

        let identity = rcgen::generate_simple_self_signed(vec!["127.0.0.1".to_owned()]).expect("a certificate");
        let certificate = cluster.file("pebble.crt", &identity.cert.pem());
        let config = json!({"pebble": {
            "listenAddress": acme, "managementListenAddress": management, "httpPort": http.port(),
            "certificate": certificate, "privateKey": cluster.file("pebble.key", &identity.signing_key.serialize_pem()),
            "certificateValidityPeriod": LIFETIME_S,
        }});
        let mut ca = Command::new("pebble");
        ca.args(["-dnsserver", &dns, "-config"]).arg(cluster.file("pebble.json", &config.to_string()));
        let ca = Running::start(ca.envs([("PEBBLE_VA_NOSLEEP", "1"), ("PEBBLE_WFE_NONCEREJECT", "0")]));

        let listen = || [&acme, &management, &records].iter().all(|address| TcpStream::connect(address).is_ok());
        cluster.wait_for("pebble listens", listen);
        for host in hosts {
            let record = json!({"host": host, "addresses": ["127.0.0.1"]}).to_string();
            curl(&["--data", &record, &format!("http://{records}/add-a")]).expect("a DNS record");
        }

        let root = curl(&["--cacert", certificate.to_str().expect("UTF-8"), &format!("https://{management}/roots/0")]);
        Self {
            directory: format!("https://{acme}/dir"),
            server_pem: identity.cert.pem(),
            root: cluster.file("root.crt", &root.expect("the root")).display().to_string(),
            _processes: [names, ca],
        }
    }
}

/// Returns the body of any response.
fn curl(args: &[&str]) -> Option<String> {
    let output = Command::new("curl").args(["--silent", "--noproxy", "*", "--max-time", "10"]).args(args).output();
    let output = output.expect("curl");
    output.status.success().then(|| String::from_utf8_lossy(&output.stdout).into_owned())
}

/// An Ingress that refuses all clients and redirects them. Only its first host has a rule.
fn ingress(name: &str, hosts: &[&str]) -> String {
    let annotations = json!({
        "nginx.ingress.kubernetes.io/whitelist-source-range": "192.0.2.0/24",
        "nginx.ingress.kubernetes.io/force-ssl-redirect": "true",
    });
    let path =
        json!({"path": "/", "pathType": "Prefix", "backend": {"service": {"name": "web", "port": {"number": 80}}}});
    let spec = json!({"rules": [{"host": hosts[0], "http": {"paths": [path]}}], "tls": [{"hosts": hosts, "secretName": name}]});
    let metadata = json!({"name": name, "annotations": annotations});
    json!({"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "metadata": metadata, "spec": spec}).to_string()
}

/// The HTTP and HTTPS addresses of a node.
fn listeners(cluster: &Cluster, node: &str) -> Option<[SocketAddr; 2]> {
    let node = get(cluster, &["node", node]);
    let condition = node["status"]["conditions"].as_array()?.iter().find(|of| of["type"] == "IngressReady")?;
    let addresses = condition["message"].as_str()?.split([' ', ',']).filter_map(|word| word.parse().ok());
    addresses.collect::<Vec<_>>().try_into().ok()
}

/// Null if the object does not exist.
fn get(cluster: &Cluster, what: &[&str]) -> Value {
    serde_json::from_slice(&cluster.run(&[&["get", "-o", "json"], what].concat()).stdout).unwrap_or_default()
}

/// The stored state of the order for a Secret.
fn record(cluster: &Cluster, secret: &str) -> Option<Value> {
    let mut list = Value::Null;
    cluster.wait_for("the records", || {
        list = get(cluster, &["secrets", "-n", "kube-system", "-l", "phalanx.dev/acme-order"]);
        list["items"].is_array()
    });

    let decode = |secret: &Value| BASE64_STANDARD.decode(text(&secret["data"]["order.json"])).expect("base64");
    let records = list["items"].as_array()?.iter().map(decode);
    records.map(|json| serde_json::from_slice::<Value>(&json).expect("JSON")).find(|of| of["secret"] == secret)
}

fn refused_to_the_agent(cluster: &Cluster, args: &[&str]) -> String {
    let read = |path: &str| std::fs::read_to_string(cluster.dir().join(path)).expect("a file of the cluster");
    let admin: Value = serde_json::from_str(&read("kubeconfig")).expect("JSON");
    let config = render_kubeconfig(&Kubeconfig {
        cluster: "agent",
        server: admin["clusters"][0]["cluster"]["server"].as_str().expect("a server"),
        ca_pem: &read("nodes/n1/pki/ca.crt"),
        identity: &ClientIdentity { chain_pem: read("nodes/n2/pki/node.crt"), key_pem: read("nodes/n2/pki/node.key") },
    });
    let file = cluster.file("agent.json", &config);
    cluster.refused(&[args, &["--kubeconfig", file.to_str().expect("UTF-8")]].concat())
}

#[test]
fn certificates_are_ordered_served_and_renewed_and_failures_are_explained() {
    if ["pebble", "pebble-challtestsrv", "curl"].iter().any(|name| Command::new(name).arg("-h").output().is_err()) {
        return skip("pebble and curl");
    }
    let cluster = &Cluster::empty();
    let up = ["up", "--detach", "--runtime", "process", "--nodes", "2", "--servers", "1", "--ingress-ports", "0,0"];
    cluster.must(&up);
    let why = |name: &str| String::from_utf8_lossy(&cluster.run(&["why", name]).stdout).into_owned();

    cluster.apply("{apiVersion: v1, kind: Secret, metadata: {name: own}, stringData: {tls.crt: mine}}");
    let own = get(cluster, &["secret", "own"]);
    cluster.apply(&ingress("own", &["own.test"]));
    cluster.apply(&ingress("shop", &["shop.test", "www.shop.test"]));
    cluster.apply(&ingress("blog", &["blog.test", "typo.test"]));
    cluster.apply(&ingress("all", &["*.all.test"]));

    // The CA reaches the agent, which is not the leader.
    cluster.wait_for("the agent listens", || listeners(cluster, "n2").is_some());
    let [http, https] = listeners(cluster, "n2").expect("its ports");
    let pebble = Pebble::start(cluster, http, &["own.test", "shop.test", "www.shop.test", "blog.test"]);
    let server = format!("phalanx.dev/acme-server={}", pebble.directory);
    let roots = format!("phalanx.dev/acme-ca={}", pebble.server_pem);
    cluster.must(&["annotate", "ingressclass", "phalanx", &server, &roots, "phalanx.dev/acme-email=ops@shop.test"]);

    // A host that fails does not hold up the others, even in its own Secret.
    for host in ["shop.test", "www.shop.test", "blog.test"] {
        let port = https.port();
        let resolve = format!("{host}:{port}:127.0.0.1");
        let url = format!("https://{host}:{port}/");
        cluster.wait_for(&url, || curl(&["--cacert", &pebble.root, "--resolve", &resolve, &url]).is_some());
    }
    cluster.wait_for("the failure explained", || why("ingress/blog").contains("the CA could not validate typo.test"));
    assert!(why("ingress/blog").contains("point the host's DNS records"), "{}", why("ingress/blog"));
    assert!(why("ingress/all").contains("*.all.test is a wildcard"), "{}", why("ingress/all"));

    // Neither a node nor a user gets at the account, and other tokens are routed as usual.
    let refused = refused_to_the_agent(cluster, &["get", "secret", "acme-account", "-n", "kube-system"]);
    assert!(refused.contains("no relationship found"), "{refused}");
    cluster.must(&["annotate", "--overwrite", "ingressclass", "phalanx", "phalanx.dev/acme-challenges=forged.key"]);
    assert!(!get(cluster, &["ingressclass", "phalanx"])["metadata"]["annotations"].to_string().contains("forged"));
    let other = format!("http://127.0.0.1:{}/.well-known/acme-challenge/forged", http.port());
    assert!(curl(&["--header", "Host: shop.test", &other]).expect("a response").starts_with("403"));

    // The next leader renews, and keeps the delay after the failure.
    let failed = record(cluster, "default/blog").expect("a record");
    cluster.must(&["chaos", "kill", "n1"]);
    cluster.must(&["chaos", "start", "n1"]);
    let chain = || get(cluster, &["secret", "shop"])["data"]["tls.crt"].as_str().map(str::to_owned);
    cluster.wait_for("the API", || chain().is_some());
    let first = chain();
    cluster.wait_for("a renewal", || chain().is_some_and(|chain| Some(chain) != first));
    let later = record(cluster, "default/blog").expect("a record");
    assert_eq!((&later["failures"], &later["retryS"]), (&json!(1), &failed["retryS"]));

    // A correction ends the delay.
    cluster.apply(&ingress("blog", &["blog.test"]));
    cluster.wait_for("no record", || record(cluster, "default/blog").is_none());
    cluster.wait_for("no failure", || !why("ingress/blog").contains("cannot be obtained"));
    assert_eq!(get(cluster, &["secret", "own"]), own);
}
