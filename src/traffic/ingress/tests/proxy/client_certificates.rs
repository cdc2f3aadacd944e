//! Client certificates, and the ways around them.
use phalanx_api::ingress::settings::TRUSTED_PROXIES;
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};
use rustls::ClientConfig;
use rustls::client::ResolvesClientCert;
use rustls::sign::CertifiedKey;

use super::protections::{expect, rule, serve};
use super::*;

const MUTUAL: (&str, &str) = ("auth-tls-secret", "shop/ca");

type Ca = CertifiedIssuer<'static, KeyPair>;

/// A client's certificate, and how often it was asked for.
#[derive(Debug, Default)]
struct Wallet {
    key: Option<Arc<CertifiedKey>>,
    asked: AtomicUsize,
}

impl ResolvesClientCert for Wallet {
    fn resolve(&self, _: &[&[u8]], _: &[rustls::SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.asked.fetch_add(1, Ordering::SeqCst);
        self.key.clone()
    }

    fn has_certs(&self) -> bool {
        true
    }
}

fn named(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "Shop, Inc");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(u64::from(name.as_bytes()[0]).into());
    params.is_ca = if is_ca { IsCa::Ca(BasicConstraints::Unconstrained) } else { IsCa::NoCa };
    params
}

fn root(name: &str) -> Ca {
    Ca::self_signed(named(name, true), KeyPair::generate().unwrap()).unwrap()
}

/// `chain` starts with the issuer.
fn wallet(name: &str, chain: &[&Ca]) -> Arc<Wallet> {
    let key = KeyPair::generate().unwrap();
    let mut pem = named(name, false).signed_by(&key, chain[0]).unwrap().pem();
    pem.extend(chain.iter().map(|ca| ca.pem()));
    let key = certified(pem.as_bytes(), key.serialize_pem().as_bytes()).unwrap();
    Arc::new(Wallet { key: Some(Arc::new(key)), ..Wallet::default() })
}

struct Site {
    scene: Scene,
    ca: Ca,
    roots: rustls::RootCertStore,
}

/// An HTTP/2 connection.
struct Connection(hyper::client::conn::http2::SendRequest<Empty<Bytes>>);

impl Site {
    /// The annotations are those of `/admin` on `a.example`. The host `b.example` has none.
    async fn new(annotations: &[(&str, &str)]) -> Self {
        let open = [rule("open", "a.example", "/", &[]), rule("b", "b.example", "/", &[])];
        let scene = serve([&open[..], &[rule("admin", "a.example", "/admin", annotations)]].concat()).await;
        let server = rcgen::generate_simple_self_signed(["a.example", "b.example"].map(String::from)).unwrap();
        scene.store("server", &[("tls.crt", &server.cert.pem()), ("tls.key", &server.signing_key.serialize_pem())]);

        let ca = root("root");
        scene.store("ca", &[("ca.crt", &ca.pem())]);
        let mut roots = rustls::RootCertStore::empty();
        roots.add(server.cert.der().clone()).unwrap();
        Self { scene, ca, roots }
    }

    /// Its connections resume each other's sessions, if the server lets them.
    fn client(&self, wallet: &Arc<Wallet>) -> Arc<ClientConfig> {
        let builder = ClientConfig::builder_with_provider(Arc::new(phalanx_sys::tls::provider()));
        let builder = builder.with_safe_default_protocol_versions().unwrap().with_root_certificates(self.roots.clone());
        Arc::new(builder.with_client_cert_resolver(wallet.clone()))
    }

    async fn connect(&self, client: &Arc<ClientConfig>, name: &'static str) -> Connection {
        let stream = TcpStream::connect(self.scene.https).await.unwrap();
        let connector = tokio_rustls::TlsConnector::from(client.clone());
        let stream = TokioIo::new(connector.connect(name.try_into().unwrap(), stream).await.unwrap());
        let (sender, connection) = hyper::client::conn::http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(connection);
        Connection(sender)
    }

    async fn get(&self, wallet: &Arc<Wallet>) -> String {
        self.connect(&self.client(wallet), "a.example").await.get("a.example").await
    }
}

impl Connection {
    async fn get(&mut self, host: &str) -> String {
        let request = Request::get(format!("https://{host}/")).header("ssl-client-subject-dn", "forged");
        let (head, body) = self.0.send_request(request.body(Empty::new()).unwrap()).await.unwrap().into_parts();
        let body = body.collect().await.unwrap().to_bytes();
        format!("{} {:?} {}", head.status, head.headers, String::from_utf8_lossy(&body))
    }
}

#[tokio::test]
async fn the_whole_host_requires_a_certificate_of_its_ca() {
    let passed = ("auth-tls-pass-certificate-to-upstream", "true");
    let site = Site::new(&[MUTUAL, passed, ("denylist-source-range", "127.0.0.1")]).await;
    let ada = wallet("ada", &[&site.ca]);
    let texts = ["SUCCESS", r"CN=ada,O=Shop\, Inc", "-----BEGIN%20CERTIFICATE-----%0A", "!forged"];
    expect(&site.get(&ada).await, "200", &texts);
    expect(&site.get(&Arc::default()).await, "400", &["requires a client certificate"]);
    expect(&site.get(&wallet("ada", &[&root("root")])).await, "400", &["not valid"]);

    let below = |name, ca: &Ca| Ca::signed_by(named(name, true), KeyPair::generate().unwrap(), ca).unwrap();
    let first = below("first", &site.ca);
    let second = below("second", &first);
    expect(&site.get(&wallet("ada", &[&first])).await, "200", &[]);
    expect(&site.get(&wallet("ada", &[&second, &first])).await, "400", &[]);

    // A certificate is public, so it counts only with its key.
    let mut stolen = CertifiedKey::clone(wallet("eve", &[&site.ca]).key.as_ref().unwrap());
    stolen.cert.clone_from(&ada.key.as_ref().unwrap().cert);
    let thief = site.client(&Arc::new(Wallet { key: Some(Arc::new(stolen)), ..Wallet::default() }));
    let stream = TcpStream::connect(site.scene.https).await.unwrap();
    let mut stream =
        tokio_rustls::TlsConnector::from(thief).connect("a.example".try_into().unwrap(), stream).await.unwrap();
    let _ = stream.write_all(b"GET / HTTP/1.1\r\nhost: a.example\r\n\r\n").await;
    assert!(stream.read_u8().await.is_err());
}

#[tokio::test]
async fn optional_certificates_subjects_and_error_pages() {
    let optional = Site::new(&[MUTUAL, ("auth-tls-verify-client", "optional")]).await;
    expect(&optional.get(&Arc::default()).await, "200", &["NONE", "!forged"]);
    expect(&optional.get(&wallet("ada", &[&optional.ca])).await, "200", &["SUCCESS", "!ssl-client-cert"]);
    expect(&optional.get(&wallet("ada", &[&root("other")])).await, "400", &[]);

    let page = ("auth-tls-error-page", "https://b.example/help");
    let site = Site::new(&[MUTUAL, page, ("auth-tls-match-cn", "CN=(ada|bob),")]).await;
    expect(&site.get(&wallet("bob", &[&site.ca])).await, "200", &[]);
    expect(&site.get(&wallet("eve", &[&site.ca])).await, "403", &[]);
    expect(&site.get(&Arc::default()).await, "302", &[page.1]);
}

#[tokio::test]
async fn no_other_connection_stands_in_for_the_handshake() {
    let mut site = Site::new(&[]).await;
    let ada = wallet("ada", &[&site.ca]);
    let client = site.client(&ada);
    let mut earlier = site.connect(&client, "a.example").await;
    expect(&earlier.get("a.example").await, "200", &[]);

    site.scene.change(vec![rule("admin", "a.example", "/admin", &[MUTUAL])]).settled().await;
    expect(&earlier.get("a.example").await, "421", &[]);
    let mut coalesced = site.connect(&client, "b.example").await;
    expect(&coalesced.get("b.example").await, "200", &[]);
    expect(&coalesced.get("a.example").await, "421", &[]);
    assert_eq!(ada.asked.load(Ordering::SeqCst), 0);

    // This client offers the session of `earlier`.
    expect(&site.connect(&client, "a.example").await.get("a.example").await, "200", &["SUCCESS"]);

    let claims = ["x-forwarded-proto: https", "ssl-client-verify: SUCCESS"];
    expect(&site.scene.request("GET /", &claims).await, "308", &["location: https://a.example"]);
    let metadata = json!({"name": "phalanx", "annotations": {TRUSTED_PROXIES: "127.0.0.0/8"}});
    let class = applied("IngressClass", json!({"metadata": metadata, "spec": {"controller": CONTROLLER}}));
    site.scene.change(vec![class]).settled().await;
    expect(&site.scene.request("GET /", &claims).await, "403", &["TLS must end at the Ingress"]);
}

#[tokio::test]
async fn long_chains_and_expired_roots_are_refused() {
    let site = Site::new(&[MUTUAL]).await;
    expect(&site.get(&wallet("ada", &[&site.ca; 5])).await, "200", &[]);
    expect(&site.get(&wallet("ada", &[&site.ca; 6])).await, "400", &[]);

    let mut expired = named("expired", true);
    expired.not_after = rcgen::date_time_ymd(2020, 1, 1);
    let expired = Ca::self_signed(expired, KeyPair::generate().unwrap()).unwrap();
    site.scene.store("ca", &[("ca.crt", &expired.pem())]);
    expect(&site.get(&wallet("ada", &[&expired])).await, "400", &[]);
}

#[tokio::test]
async fn a_changed_secret_applies_to_open_connections() {
    let site = Site::new(&[MUTUAL]).await;
    let mut ada = site.connect(&site.client(&wallet("ada", &[&site.ca])), "a.example").await;
    let mut bob = site.connect(&site.client(&wallet("bob", &[&site.ca])), "a.example").await;
    expect(&ada.get("a.example").await, "200", &[]);

    let revoked = rcgen::RevokedCertParams {
        serial_number: u64::from(b'a').into(),
        revocation_time: rcgen::date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2020, 1, 1),
        next_update: rcgen::date_time_ymd(2200, 1, 1),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    site.scene
        .store("ca", &[("ca.crt", &site.ca.pem()), ("ca.crl", &list.signed_by(&site.ca).unwrap().pem().unwrap())]);
    expect(&ada.get("a.example").await, "400", &[]);
    expect(&bob.get("a.example").await, "200", &[]);

    site.scene.store("ca", &[("ca.crt", &root("new").pem())]);
    expect(&bob.get("a.example").await, "400", &[]);
    site.scene.store("ca", &[("ca.crt", &site.ca.pem()), ("ca.crl", "damaged")]);
    expect(&bob.get("a.example").await, "503", &[]);
}
