//! Tells a running program from a hung machine, whose kernel accepts connections too.
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;

/// Ends the input of a new connection, and resolves when the peer sends anything or closes it. Only a program does that,
/// whatever its protocol.
pub async fn reaction(stream: &mut TcpStream) {
    // An error means that the peer has reset the connection.
    let _ = stream.shutdown().await;
    let _ = stream.peek(&mut [0]).await;
}
