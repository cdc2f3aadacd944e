//! The memory of an idle client connection, after one request.
use std::time::Duration;

use phalanx_network::any_certificate;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Result;
use crate::site::{HOST, Site};

const CONNECTIONS: usize = 5_000;
/// Connections arrive in groups, as visitors come and go. The pause is long enough for a group to be parked.
const GROUP: usize = 1_000;
const GROUP_PAUSE: Duration = Duration::from_millis(2_200);
/// The preface, empty settings, and the headers of `GET https://shop.test/` (RFC 9113, RFC 7541).
const HTTP2_REQUEST: &[u8] =
    b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0\0\0\x0e\x01\x05\0\0\0\x01\x82\x87\x84\x01\x09shop.test";

#[derive(Clone, Copy, Debug)]
enum Protocol {
    Http1,
    Http1WithTls,
    Http2WithTls,
}

pub fn measure(start: impl Fn() -> Result<Site>) -> Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for protocol in [Protocol::Http1, Protocol::Http1WithTls, Protocol::Http2WithTls] {
        let site = start()?;
        let mut held = Vec::new();
        let mut add_group = || -> Result<()> {
            for _ in 0..GROUP {
                held.push(runtime.block_on(visit(&site, protocol))?);
            }
            std::thread::sleep(GROUP_PAUSE);
            Ok(())
        };

        // The first group warms up the process.
        add_group()?;
        let before = site.memory_bytes()?;
        for _ in 0..CONNECTIONS / GROUP {
            add_group()?;
        }

        let each = (site.memory_bytes()? - before) / CONNECTIONS as f64;
        println!("memory of an idle connection, {protocol:?}: {:.1} KiB", each / 1_024.0);
    }
    Ok(())
}

/// Returns the connection, for keeping it open.
async fn visit(site: &Site, protocol: Protocol) -> Result<Box<dyn AsyncRead>> {
    let http1_request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
    let (connector, request) = match protocol {
        Protocol::Http1 => return hold(TcpStream::connect(site.http).await?, http1_request.as_bytes()).await,
        Protocol::Http1WithTls => (any_certificate::http1_connector()?, http1_request.as_bytes()),
        Protocol::Http2WithTls => (any_certificate::connector()?, HTTP2_REQUEST),
    };

    let stream = TcpStream::connect(site.https).await?;
    stream.set_nodelay(true)?;
    hold(connector.connect(any_certificate::name(HOST), stream).await?, request).await
}

async fn hold(mut stream: impl AsyncRead + AsyncWrite + Unpin + 'static, request: &[u8]) -> Result<Box<dyn AsyncRead>> {
    ask(&mut stream, request).await?;
    Ok(Box::new(stream))
}

/// Sends a request for the backend's five bytes, and waits for them.
pub async fn ask(stream: &mut (impl AsyncRead + AsyncWrite + Unpin), request: &[u8]) -> Result<()> {
    stream.write_all(request).await?;

    let mut response = Vec::new();
    while !response.windows(5).any(|word| word == b"hello") {
        if stream.read_buf(&mut response).await? == 0 {
            return Err("a connection was not served".into());
        }
    }
    Ok(())
}
