//! Clients that continuously request a page from one machine's network, with a new connection each time.
//!
//! They run in the test process: starting one `curl` costs more CPU than twenty responses, and would starve the
//! cluster.
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty};
use hyper::body::Incoming;
use hyper::client::conn::{http1, http2};
use hyper::{Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustls::pki_types::{CertificateDer, ServerName};
use tokio::net::TcpStream;

use super::world::World;

/// The request timeout.
const DEADLINE: Duration = Duration::from_secs(30);
/// The pause between a client's requests, which leaves the server time for other work.
const REST: Duration = Duration::from_millis(10);
const CLIENTS: usize = 2;

/// The location of a page. A healthy response starts with `v`.
#[derive(Clone)]
pub struct Page {
    address: SocketAddr,
    /// The server name and the TLS configuration that verifies it. If set, requests use HTTP/2.
    tls: Option<(String, Arc<rustls::ClientConfig>)>,
}

impl Page {
    pub fn at(address: &str) -> Self {
        Self { address: SocketAddr::new(address.parse().expect("an address"), 80), tls: None }
    }

    /// Returns a page served over TLS with the `trusted` certificate for `name`.
    pub fn with_tls(address: &str, name: &str, trusted: CertificateDer<'static>) -> Self {
        let mut roots = rustls::RootCertStore::empty();
        roots.add(trusted).expect("a certificate");
        let provider = Arc::new(phalanx_sys::tls::provider());
        let config = rustls::ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions();
        let mut config = config.expect("there are some").with_root_certificates(roots).with_no_client_auth();
        config.alpn_protocols = vec![b"h2".to_vec()];
        let address = SocketAddr::new(address.parse().expect("an address"), 443);
        Self { address, tls: Some((name.to_owned(), Arc::new(config))) }
    }

    async fn get(&self) -> Result<Bytes, Box<dyn Error>> {
        let stream = TcpStream::connect(self.address).await?;
        let Some((name, config)) = &self.tls else {
            let request = Request::get("/").header("host", self.address.ip().to_string()).header("connection", "close");
            let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
            tokio::spawn(connection);
            return whole(sender.send_request(request.body(Empty::<Bytes>::new())?)).await;
        };
        let connector = tokio_rustls::TlsConnector::from(config.clone());
        let stream = connector.connect(ServerName::try_from(name.clone())?, stream).await?;
        let request = Request::get(format!("https://{name}/")).body(Empty::<Bytes>::new())?;
        let (mut sender, connection) = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        whole(sender.send_request(request)).await
    }
}

async fn whole(answer: impl Future<Output = hyper::Result<Response<Incoming>>>) -> Result<Bytes, Box<dyn Error>> {
    Ok(answer.await?.into_body().collect().await?.to_bytes())
}

pub struct Callers {
    stop: Arc<AtomicBool>,
    asked: Arc<AtomicUsize>,
    threads: Vec<JoinHandle<Vec<String>>>,
}

impl Callers {
    pub fn start(world: &World, machine: usize, page: &Page) -> Self {
        let (stop, asked) = (Arc::new(AtomicBool::new(false)), Arc::new(AtomicUsize::new(0)));
        let threads = (0..CLIENTS).map(|_| {
            let (stop, asked, page) = (stop.clone(), asked.clone(), page.clone());
            let enter = world.machines[machine].network();
            std::thread::spawn(move || {
                enter();
                let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
                let mut failed = Vec::new();
                while !stop.load(Ordering::SeqCst) {
                    let answer = runtime.block_on(async { tokio::time::timeout(DEADLINE, page.get()).await });
                    match answer {
                        Ok(Ok(text)) if text.starts_with(b"v") => {}
                        Ok(Ok(text)) => failed.push(String::from_utf8_lossy(&text).into_owned()),
                        Ok(Err(error)) => failed.push(format!("{error:?}")),
                        Err(late) => failed.push(late.to_string()),
                    }
                    asked.fetch_add(1, Ordering::SeqCst);
                    std::thread::sleep(REST);
                }
                failed
            })
        });
        Self { threads: threads.collect(), stop, asked }
    }

    pub fn asked(&self) -> usize {
        self.asked.load(Ordering::SeqCst)
    }

    /// Waits until `enough` requests were sent, then returns the request count and the failures.
    pub fn finish(mut self, world: &World, enough: usize) -> (usize, Vec<String>) {
        world.wait_for("enough questions", |_| self.asked() >= enough);
        self.stop.store(true, Ordering::SeqCst);
        let threads = std::mem::take(&mut self.threads).into_iter();
        let failed = threads.flat_map(|thread| thread.join().expect("it does not panic")).collect();
        (self.asked(), failed)
    }
}

impl Drop for Callers {
    /// Stops the clients, even if the test panics.
    fn drop(&mut self) {
        self.stop.store(true, Ordering::SeqCst);
    }
}
