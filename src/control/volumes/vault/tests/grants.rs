//! What a grant refuses, and what remains when it ends.

use std::time::SystemTime;

use base64::Engine;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::*;

fn id(content: &str) -> String {
    hex::encode(ring::digest::digest(&ring::digest::SHA256, content.as_bytes()))
}

/// Sends requests as a node's restic would.
struct Client<'a> {
    transport: &'a Transport,
    access: Access,
}

impl Client<'_> {
    /// Returns the whole response, which is empty if the server has refused the stream.
    async fn send(&self, request: &str, bytes: usize, body: &str) -> String {
        let credentials = base64::engine::general_purpose::STANDARD.encode(format!("phalanx:{}", self.access.secret));
        let headers = format!("authorization: Basic {credentials}\r\nconnection: close\r\ncontent-length: {bytes}");
        let opening = Opening::Connection { grant: self.access.grant.clone() };
        let Ok(mut stream) = protocol::open(self.transport, "s1", &opening).await else { return String::new() };

        let _ = stream.send.write_all(format!("{request} HTTP/1.1\r\n{headers}\r\n\r\n{body}").as_bytes()).await;
        let mut response = Vec::new();
        let _ = AsyncReadExt::read_to_end(&mut stream.recv, &mut response).await;
        String::from_utf8_lossy(&response).into_owned()
    }

    async fn status(&self, request: &str, body: &str) -> Option<u16> {
        self.send(request, body.len(), body).await.split(' ').nth(1)?.parse().ok()
    }

    async fn post(&self, folder: &str, content: &str) -> Option<u16> {
        self.status(&format!("POST /{folder}/{}", id(content)), content).await
    }

    async fn delete(&self, folder: &str, content: &str) -> Option<u16> {
        self.status(&format!("DELETE /{folder}/{}", id(content)), "").await
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_grant_allows_only_its_job_to_its_node() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let (mut grant, saved) = world.save("db-1").await;
    grant.commit().await.unwrap();
    let client = |node: &str, grant: &Grant| Client { transport: &world.transports[node], access: grant.access() };
    assert_eq!(client("a1", &grant).status("GET /config", "").await.filter(|status| *status != 401), None);

    // An agent gets neither a grant nor a list.
    let agent = world.vaults("a1");
    world.shared.lock().settings.as_mut().unwrap().by = Some("s1".to_owned());
    assert_eq!(agent.for_backup(&repository(), "a1").await.err(), Some(VaultError::NotAServer));
    assert_eq!(agent.snapshots(&repository()).await, Err(VaultError::NotAServer));
    let all = List { namespace: "shop".to_owned(), claim: None };
    let asked = world.transports["a1"].ask("s1", PATH, &all, Duration::from_secs(60));
    assert_eq!(asked.await, Ok(Err(VaultError::NotAServer)));
    assert_eq!(agent.inspect(&repository(), Inspection::default()).await.err(), Some(VaultError::NotAServer));
    assert_eq!(agent.expire(&repository(), vec![saved.snapshot.clone()]).await, Err(VaultError::NotAServer));
    assert_eq!(agent.forget(&repository(), &Selection::All).await, Err(VaultError::NotAServer));

    let restoring = vaults.for_restore(&repository(), &saved.snapshot, "a2").await.unwrap();
    let reader = client("a2", &restoring);
    assert_eq!(reader.status("GET /config", "").await, Some(200));
    for folder in ["data", "index", "keys", "snapshots"] {
        assert_eq!(reader.post(folder, "new").await, Some(403), "{folder}");
        assert_eq!(reader.delete(folder, "new").await, Some(403), "{folder}");
    }

    let mut grant = vaults.for_backup(&repository(), "a1").await.unwrap();
    assert_eq!(grant.access().password.len(), 64);
    assert!(!format!("{:?}", grant.access()).contains(&grant.access().password));
    assert_eq!(client("a2", &grant).status("GET /config", "").await, None, "another node");
    let mut guessing = client("a1", &grant);
    guessing.access.secret = restoring.access().secret;
    assert_eq!(guessing.status("GET /config", "").await, Some(401));

    let writer = client("a1", &grant);
    assert_eq!(writer.send("GET /keys/", 0, "").await.matches("name").count(), 1, "not the passphrase's key");
    let mut statuses = Vec::new();
    for key in world.files("keys") {
        statuses.push(writer.status(&format!("GET /keys/{key}"), "").await);
        assert_eq!(writer.status(&format!("DELETE /keys/{key}"), "").await, Some(403));
    }
    assert!(statuses.contains(&Some(404)));
    for request in ["POST /config", "DELETE /config"] {
        assert_eq!(writer.status(request, "").await, Some(403), "{request}");
    }
    for request in ["GET /data/../../web/config", "GET /../web/config", "POST /?create=true"] {
        assert_eq!(writer.status(request, "").await, Some(404), "{request}");
    }
    assert_eq!(writer.post("keys", "key").await, Some(403));

    let snapshot = &world.files("snapshots")[0];
    assert_eq!(writer.status(&format!("DELETE /snapshots/{snapshot}"), "").await, Some(403));
    assert_eq!(writer.status(&format!("POST /snapshots/{snapshot}"), "other").await, Some(400));
    for folder in ["data", "index"] {
        assert_eq!(writer.post(folder, "new").await, Some(200));
        assert_eq!(writer.status(&format!("POST /{folder}/{}", id("new")), "other").await, Some(400));
        assert_eq!(writer.delete(folder, "new").await, Some(403));
    }
    assert!(writer.send(&format!("POST /data/{}", id("")), 1 << 30, "").await.contains(" 413 "));

    // It cannot make another's lock its own by sending it again.
    fs::write(world.repository().join("locks").join(id("foreign")), "foreign").unwrap();
    assert_eq!(writer.post("locks", "foreign").await, Some(200));
    assert_eq!(writer.delete("locks", "foreign").await, Some(403));
    assert_eq!(writer.post("locks", "own").await, Some(200));
    assert_eq!(writer.delete("locks", "own").await, Some(200));

    assert_eq!(writer.post("snapshots", "first").await, Some(200));
    assert_eq!(writer.post("snapshots", "second").await, Some(403));
    assert_eq!(world.files("snapshots").len(), 1);

    grant = vaults.for_backup(&repository(), "a1").await.unwrap();
    POLLER.until_async("the dropped grant has ended", async || writer.status("GET /config", "").await.is_none()).await;
    assert_eq!(grant.commit().await, Err(VaultError::NothingSaved));
    assert_eq!(world.files("snapshots").len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stale_locks_are_removed_and_a_failing_destination_ends_the_job() {
    let Some(world) = World::start().await else { return };
    let vaults = world.vaults("s1");
    let killed = vaults.for_backup(&repository(), "a1").await.unwrap();
    let writer = Client { transport: &world.transports["a1"], access: killed.access() };
    assert_eq!(writer.post("locks", "killed").await, Some(200));
    vaults.for_backup(&repository(), "a1").await.unwrap();
    assert_eq!(world.files("locks"), [id("killed")], "its job is still running");

    let lock = |content: &str| world.repository().join("locks").join(id(content));
    fs::write(lock("operator"), "").unwrap();
    fs::File::create(lock("expired")).unwrap().set_modified(SystemTime::now() - Duration::from_secs(1_900)).unwrap();
    world.restart("s1");
    let grant = vaults.for_backup(&repository(), "a1").await.unwrap();
    assert_eq!(world.files("locks"), [id("operator")]);

    fs::remove_file(lock("operator")).unwrap();
    fs::write(world.repository().join("data"), "not a directory").unwrap();
    fs::create_dir(world.path("volume")).unwrap();
    let failure = world.run_backup(&grant, "db-1").await.unwrap_err().to_string();
    assert!(failure.contains("shop/db: Not a directory"), "{failure}");
    drop(grant);
    POLLER.until("the lock is removed", || world.files("locks").is_empty()).await;
}
