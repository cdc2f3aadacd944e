//! A node's handlers, asked over the transport.

use std::net::SocketAddr;

use phalanx_transport::TransportConfig;
use phalanx_transport_sim::Authority;

use super::*;

const WITHIN: Duration = Duration::from_secs(60);

/// A node without a pod network, whose only server is `server`.
struct Unfit(PathBuf);

#[async_trait]
impl Machine for Unfit {
    fn servers(&self) -> Vec<String> {
        vec!["server".to_owned()]
    }

    fn directory(&self) -> Option<PathBuf> {
        Some(self.0.clone())
    }

    fn free_bytes(&self, _: &Path) -> io::Result<u64> {
        unreachable!("the node has no copies")
    }

    async fn guard_ports(&self) -> io::Result<()> {
        Err(io::Error::other("no pod network"))
    }

    fn is_used(&self, _: &str, _: &str) -> bool {
        unreachable!("the node has no copies")
    }

    async fn kill_users(&self, _: &str, _: &str) -> io::Result<Box<dyn Any + Send>> {
        unreachable!("the node has no copies")
    }

    fn mounted(&self, _: &str, _: &str) {
        unreachable!("the node has no copies")
    }

    fn keep_deleted(&self, _: &PersistentVolume) -> io::Result<()> {
        unreachable!("the node has no copies")
    }
}

#[tokio::test]
async fn only_a_server_gets_answers_and_an_unfit_node_offers_nothing() {
    let authority = Authority::new("test");
    let [node, server, agent] = ["node", "server", "agent"].map(|name| {
        let bind = SocketAddr::from(([127, 0, 0, 1], 0));
        let config = TransportConfig::new("test", name, 1, bind, authority.identity(name), vec![authority.root()]);
        Transport::start(config).unwrap()
    });
    for (name, peer) in [("server", &server), ("agent", &agent)] {
        peer.set_peer("node", node.local_addr());
        node.set_peer(name, peer.local_addr());
    }
    let directory = tempfile::tempdir().unwrap();
    let copies = Copies::new("node".to_owned(), node, Arc::new(Unfit(directory.path().to_owned())));

    let wake = Wake("pv".to_owned());
    let recall = Recall { volume: "pv".to_owned(), copy: "0-0".to_owned() };
    let refusals = [
        agent.ask("node", PATH, &wake, WITHIN).await.err(),
        agent.ask("node", PATH, &Inquire, WITHIN).await.err(),
        agent.ask("node", PATH, &recall, WITHIN).await.err(),
    ];
    for refusal in refusals {
        assert!(refusal.unwrap().to_string().contains("only servers"));
    }
    assert!(copies.0.wakes.lock().is_empty());

    server.ask("node", PATH, &wake, WITHIN).await.unwrap();
    assert!(copies.0.wakes.lock().contains_key("pv"));
    assert_eq!(server.ask("node", PATH, &Inquire, WITHIN).await.unwrap(), Err("no pod network".to_owned()));
    assert!(server.ask("node", PATH, &recall, WITHIN).await.unwrap_err().to_string().contains("pv.0-0.copy"));
}
