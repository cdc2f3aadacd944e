//! A minimal HTTP client for the demonstration. It never retries, so it hides no failure.

use std::io;
use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

/// Sends one request over a new connection, and returns the status and the body of the response.
pub async fn send(node: SocketAddr, method: &str, path: &str, body: &str) -> io::Result<(u16, String)> {
    let headers = format!("host: {node}\r\nconnection: close\r\ncontent-length: {}", body.len());
    let mut stream = TcpStream::connect(node).await?;
    stream.write_all(format!("{method} {path} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await?;
    let mut response = String::new();
    stream.read_to_string(&mut response).await?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or(io::ErrorKind::UnexpectedEof)?;
    let status = head.split(' ').nth(1).and_then(|status| status.parse().ok()).ok_or(io::ErrorKind::InvalidData)?;
    Ok((status, body.to_owned()))
}
