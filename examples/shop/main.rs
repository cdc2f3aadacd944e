//! A web shop that is its own cluster: carts are sharded, billing is a singleton, and a Deployment runs a worker.
//!
//! To see it run as three processes, of which one is killed under load:
//!
//!     cargo run --example shop
//!
//! To run one node, with the same values on the machines `a`, `b` and `c`:
//!
//!     export SHOP_DIR=/var/lib/shop SHOP_PEERS=a:7443,b:7443,c:7443 SHOP_SECRET_FILE=/etc/shop/secret
//!     export SHOP_LEDGER=/mnt/shared/ledger
//!     shop serve
//!
//!     curl -X PUT localhost:8080/carts/anna/items/1 -d apple
//!     curl localhost:8080/carts/anna
//!     curl -X PUT localhost:8080/payments/1 -d 250
//!
//! To write your own service, copy `service.rs`, `cart.rs` and `billing.rs`. The other files only demonstrate it.

mod billing;
mod cart;
mod client;
mod demo;
mod service;

use std::process::ExitCode;

use tracing_subscriber::EnvFilter;

#[tokio::main]
async fn main() -> ExitCode {
    // The Raft library warns about every message that it cannot send to a node that is down.
    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("warn,openraft=error,shop=info"));
    tracing_subscriber::fmt().with_env_filter(filter).with_writer(std::io::stderr).init();

    let args: Vec<String> = std::env::args().skip(1).collect();
    let result = match args.as_slice() {
        [] => demo::run().await,
        [command] if command == "serve" => async { service::serve(service::app()?).await }.await,
        _ => Err("usage: shop [serve]".into()),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}
