//! Two ractor nodes on loopback with a private cookie. Their program is `benches/peers/ractor-node`.

use std::path::Path;

use tokio::process::Command;

use crate::Result;
use crate::process::{Process, free_addresses};

/// The fields are dropped in this order.
pub struct Ractor {
    pub client: Process,
    _server: Process,
}

impl Ractor {
    pub async fn start(program: &Path) -> Result<Self> {
        let port = free_addresses(1)?[0].port().to_string();
        // Not an argument, because other users can read those.
        let cookie = format!("{:032x}", rand::random::<u128>());
        let node = |role: &str| {
            Process::spawn(Command::new(program).args([role, port.as_str()]).env("RACTOR_COOKIE", &cookie))
        };
        let mut server = node("server")?;
        server.reply().await.map_err(|error| format!("ractor's server: {error}"))?;
        let mut client = node("client")?;
        client.reply().await.map_err(|error| format!("ractor's client: {error}"))?;
        Ok(Self { client, _server: server })
    }
}
