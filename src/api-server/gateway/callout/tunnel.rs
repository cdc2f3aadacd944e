//! Connects to an outside HTTPS server through the proxy in `HTTPS_PROXY`, with a CONNECT request.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use hyper::Uri;
use hyper::header::HeaderValue;
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::client::legacy::connect::proxy::Tunnel;
use phalanx_security::proxy::Proxies;
use phalanx_sys::errors::in_one_line;
use phalanx_sys::percent;
use tokio::net::TcpStream;
use tower::ServiceExt;
use url::Url;

/// The proxy for a URL, or `None` for a direct connection. An invalid setting is ignored, as in Go, and so is a SOCKS
/// or TLS proxy: an error here would make a webhook reject every write.
pub fn proxy_for(url: &str) -> Option<Url> {
    Proxies::from_env().ok()?.select(&Url::parse(url).ok()?).filter(|proxy| proxy.scheme() == "http")
}

/// Opens a tunnel to the host and port of `to`.
///
/// # Errors
/// The proxy is unreachable or rejects the request. The message names the proxy, without its password.
pub async fn open(proxy: &Url, to: &Uri) -> Result<TcpStream, String> {
    let origin = proxy.origin().ascii_serialization();
    let failed = |why: String| format!("proxy {origin}: {why}");
    let address = origin.parse::<Uri>().map_err(|error| failed(error.to_string()))?;
    let mut tunnel = Tunnel::new(address, HttpConnector::new());
    if !proxy.username().is_empty() {
        let login = percent::decode(&format!("{}:{}", proxy.username(), proxy.password().unwrap_or_default()));
        let login = HeaderValue::from_str(&format!("Basic {}", STANDARD.encode(login)));
        tunnel = tunnel.with_auth(login.map_err(|error| failed(error.to_string()))?);
    }
    let stream = tunnel.oneshot(to.clone()).await.map_err(|error| failed(in_one_line(&error)))?;
    Ok(stream.into_inner())
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    #[tokio::test]
    async fn the_proxy_gets_the_target_and_the_password_and_may_reject_them() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = Url::parse(&format!("http://me:p%40ss@{}", listener.local_addr().unwrap())).unwrap();
        let to = Uri::from_static("https://issuer.test/keys");
        for status in [200, 407] {
            let serve = async {
                let (mut stream, _) = listener.accept().await.unwrap();
                let mut head = Vec::new();
                while !head.ends_with(b"\r\n\r\n") {
                    head.push(stream.read_u8().await.unwrap());
                }
                stream.write_all(format!("HTTP/1.1 {status} Status\r\n\r\n").as_bytes()).await.unwrap();
                String::from_utf8(head).unwrap()
            };
            let (head, opened) = tokio::join!(serve, open(&proxy, &to));
            assert!(head.starts_with("CONNECT issuer.test:443 ") && head.contains("Basic bWU6cEBzcw=="), "{head}");
            assert_eq!(opened.is_ok(), status == 200);
            assert!(opened.err().is_none_or(|why| why.starts_with("proxy http://127.0.0.1:")));
        }
    }
}
