//! PgBouncer in front of the server, and URLs with several hosts.

use std::os::unix::net::UnixListener;
use std::path::Path;
use std::process::{Child, Stdio};

use futures::future::join_all;
use phalanx::Postgres;
use phalanx::entities::storage::Storage;
use phalanx_test_support::skip;
use tokio_postgres::NoTls;

use super::contract::{claims_and_saves_wait_for_each_other, errors_say_whether_a_write_was_applied};
use super::server::Server;
use super::{POLLER, claim, record, write};

const PGBOUNCER: &str = "/usr/sbin/pgbouncer";

/// A PgBouncer with a Unix socket beside the server's.
struct Pooler {
    process: Child,
    dir: String,
}

impl Pooler {
    async fn start(server: &Server) -> Self {
        let dir = server.dir().display().to_string();
        let users = server.add_file("users", "\"postgres\" \"\"\n");
        let lines = [
            "[databases]".to_owned(),
            format!("shared = host={dir} dbname=postgres"),
            format!("single = host={dir} dbname=postgres pool_size=1"),
            format!("session = host={dir} dbname=postgres pool_size=1 pool_mode=session"),
            format!("statement = host={dir} dbname=postgres pool_mode=statement"),
            "[pgbouncer]\npool_mode = transaction\nauth_type = trust".to_owned(),
            format!("unix_socket_dir = {dir}\nauth_file = {}\n", users.display()),
        ];
        let config = server.add_file("pgbouncer.ini", &lines.join("\n"));
        let process = server.command(PGBOUNCER).arg(config).stderr(Stdio::null()).spawn().expect("pgbouncer");
        let pooler = Self { process, dir };

        let connects = async || tokio_postgres::connect(&pooler.url("shared"), NoTls).await.is_ok();
        POLLER.until_async("PgBouncer accepts connections", connects).await;
        pooler
    }

    fn url(&self, pool: &str) -> String {
        format!("postgres://postgres@/{pool}?host={}&port=6432", self.dir)
    }
}

impl Drop for Pooler {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

#[tokio::test]
async fn a_pooler_keeps_the_guarantees_and_none_of_our_settings() {
    if !Path::new(PGBOUNCER).exists() {
        skip("pgbouncer");
        return;
    }
    let Some(server) = Server::new().await else { return };
    server.execute("ALTER DATABASE postgres SET default_transaction_isolation = serializable").await;
    server.execute("ALTER DATABASE postgres SET synchronous_commit = off").await;
    let pooler = Pooler::start(&server).await;

    let storage = Postgres::connect(pooler.url("shared")).await.expect("connected");
    claims_and_saves_wait_for_each_other(&server, &storage).await;
    settings_last_for_one_statement(&server, &pooler).await;
    requests_share_the_sessions_that_they_get(&pooler).await;
    errors_say_whether_a_write_was_applied(&server, &storage).await;

    for url in [pooler.url("statement"), pooler.url("shared") + "&options=-cwork_mem%3D1MB"] {
        let error = Postgres::connect(url).await.expect_err("refused").to_string();
        assert!(error.contains("PgBouncer") && error.contains(&pooler.dir), "{error}");
    }
}

async fn requests_share_the_sessions_that_they_get(pooler: &Pooler) {
    let storage = Postgres::connect(pooler.url("session")).await.expect("connected");
    let owner = claim(3);

    let loaded = join_all((0..4).map(|_| storage.load(&owner, "absent"))).await;
    assert_eq!(loaded, vec![Ok(None); 4]);
}

async fn settings_last_for_one_statement(server: &Server, pooler: &Pooler) {
    const SETTINGS: &str =
        "concat_ws(' ', current_setting('transaction_isolation'), current_setting('statement_timeout'),
        current_setting('idle_in_transaction_session_timeout'))";
    server.execute(&format!("ALTER TABLE phalanx_entities ADD settings text DEFAULT {SETTINGS}")).await;

    let storage = Postgres::connect(pooler.url("single")).await.expect("connected");
    let history = storage.current_history().await.expect("usable").expect("a history");
    history.storage.save(&claim(3), &write("b", 1, record("one"))).await.expect("saved");
    assert_eq!(server.select("SELECT settings FROM phalanx_entities WHERE key = 'b'").await, "read committed 8s 4s");

    let (neighbor, driver) = tokio_postgres::connect(&pooler.url("single"), NoTls).await.expect("connected");
    tokio::spawn(driver);
    let sql = format!("SELECT {SETTINGS}, current_setting('synchronous_commit'), count(*) FROM pg_prepared_statements");
    let row = neighbor.query_typed_one(&sql, &[]).await.expect("selected");
    let left: (&str, &str, i64) = (row.get(0), row.get(1), row.get(2));
    assert_eq!(left, ("serializable 0 0", "off", 0));
}

#[tokio::test]
async fn no_host_hides_another() {
    let Some(server) = Server::new().await else { return };
    let dir = server.dir().display();
    let url = |role: &str, ports: &str| {
        format!("postgres://{role}@/postgres?host={dir}&host={dir}&port={ports}&connect_timeout=1")
    };

    // Like a pooler without its server, it takes connections and never answers.
    let _silent = UnixListener::bind(server.dir().join(".s.PGSQL.1")).expect("bound");
    Postgres::connect(url("postgres", "1,5432")).await.expect("connected");

    let error = Postgres::connect(url("unknown_user", "5432,2")).await.expect_err("refused").to_string();
    assert!(error.contains("unknown_user") && error.contains("error connecting"), "{error}");
}
