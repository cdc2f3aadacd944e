//! URLs, roles, TLS, the tables' format, and servers that accept no writes.

use std::net::TcpListener;

use futures::future::join_all;
use phalanx::entities::storage::{Storage, StorageError};
use phalanx::{Postgres, PostgresError};
use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair};

use super::server::Server;
use super::{POLLER, claim, record, write};

const PASSWORD: &str = "hunter2";

/// Returns the error's message, after checking that it does not show the password.
async fn refusal(url: &str) -> String {
    let error = Postgres::connect(url).await.expect_err(url);
    assert!(!format!("{error} {error:?}").contains(PASSWORD), "{error:?}");
    error.to_string()
}

async fn assert_refused(url: &str, expected: &str) {
    let error = refusal(url).await;
    assert!(error.contains(expected), "{url}: {error}");
}

#[tokio::test]
async fn bad_urls_are_refused_without_showing_the_password() {
    // A socket directory that does not exist.
    let host = "%2Fnonexistent";
    for (url, expected) in [
        (format!("host=/nonexistent password={PASSWORD}"), "it must look like postgres://"),
        (format!("postgres://app:a@{PASSWORD}@{host}"), "write @ as %40"),
        (format!("postgres://app:a?{PASSWORD}=b@{host}"), "write @ as %40"),
        (format!("postgres://{host}?password=a&{PASSWORD}=b"), "check its parameters"),
        (format!("postgres://app:{PASSWORD}@/shop"), "it has no host"),
        (format!("postgres://app:{PASSWORD}@{host}?sslmode=prefer"), "sslmode must be"),
        (format!("postgres://app:{PASSWORD}@{host}?sslcert=a"), "unknown option `sslcert`"),
        (format!("postgres://app:{PASSWORD}@{host}?pool_size=0"), "pool_size must be"),
        (format!("postgres://app:{PASSWORD}@{host}?sslrootcert=/dev/null"), "/dev/null has none"),
        (format!("postgres://app:{PASSWORD}@{host}"), "cannot connect to PostgreSQL at /nonexistent: "),
    ] {
        assert_refused(&url, expected).await;
    }
}

#[tokio::test]
async fn only_a_permitted_verified_and_writable_database_is_used() {
    let Some(mut server) = Server::new().await else { return };
    server.execute(&format!("CREATE ROLE app LOGIN PASSWORD '{PASSWORD}'")).await;

    tables_are_created_once_and_have_a_format(&server).await;
    tls_is_verified_and_never_skipped(&mut server).await;
    a_read_only_server_serves_no_loads(&mut server).await;
}

async fn tables_are_created_once_and_have_a_format(server: &Server) {
    server.execute("REVOKE CREATE ON SCHEMA public FROM PUBLIC").await;
    assert_refused(&server.url("app"), "a role that may create them").await;

    join_all([server.storage(), server.storage(), server.storage()]).await;
    assert_refused(&server.url("app"), "permission denied").await;
    server.execute(super::manual_sql("GRANT")).await;
    let storage = Postgres::connect(server.url("app")).await.expect("connected");
    storage.claim(&claim(1)).await.expect("claimed");
    storage.save(&claim(1), &write("a", 1, record("one"))).await.expect("saved");

    server.execute("CREATE SCHEMA staging").await;
    let apart = Postgres::connect(server.url("postgres") + "&options=-csearch_path%3Dstaging").await;
    assert_eq!(apart.expect("connected").load(&claim(1), "a").await, Ok(None));

    server.execute("UPDATE phalanx_format SET version = 2").await;
    assert!(matches!(Postgres::connect(server.url("app")).await, Err(PostgresError::NewerSchema(2))));
    server.execute("UPDATE phalanx_format SET version = 1").await;
}

fn authority(name: &str) -> CertifiedIssuer<'static, KeyPair> {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, name);
    CertifiedIssuer::self_signed(params, KeyPair::generate().expect("a key")).expect("an authority")
}

async fn tls_is_verified_and_never_skipped(server: &mut Server) {
    let issuer = authority("ours");
    let key = KeyPair::generate().expect("a key");
    let params = CertificateParams::new(["db.test".to_owned()]).expect("a name");
    server.add_file("server.crt", &params.signed_by(&key, &issuer).expect("a certificate").pem());
    server.add_file("server.key", &key.serialize_pem());
    let ours = format!("sslrootcert={}", server.add_file("ours.crt", &issuer.pem()).display());
    let other = format!("sslrootcert={}", server.add_file("other.crt", &authority("other").pem()).display());

    server.crash();
    let port = TcpListener::bind("127.0.0.1:0").and_then(|listener| listener.local_addr()).expect("a port").port();
    let url = |host: &str, query: &str| {
        format!("postgres://app:{PASSWORD}@{host}:{port}/postgres?hostaddr=127.0.0.1&{query}")
    };
    server.port = port;
    server.start(&["listen_addresses=127.0.0.1"]).await;
    assert_refused(&url("db.test", &ours), "server does not support TLS").await;
    assert_refused(&url("localhost", &format!("sslmode=require&{ours}")), "server does not support TLS").await;
    // Without `sslmode`, only a local host is spared TLS.
    refusal(&url("db.test", "")).await;
    for plain in [url("localhost", ""), url("db.test", "sslmode=disable")] {
        let storage = Postgres::connect(plain).await.expect("connected");
        assert!(!format!("{storage:?}").contains(PASSWORD));
    }
    let wrong_password = url("localhost", "").replace(PASSWORD, &format!("not{PASSWORD}"));
    assert_refused(&wrong_password, "password authentication failed").await;

    server.crash();
    server.start(&["listen_addresses=127.0.0.1", "ssl=on"]).await;
    for mode in ["require", "verify-ca", "verify-full"] {
        let verified = url("db.test", &format!("sslmode={mode}&channel_binding=require&{ours}"));
        let storage = Postgres::connect(verified).await.expect("connected");
        assert_eq!(storage.load(&claim(1), "a").await, Ok(record("one")));

        assert_refused(&url("db.test", &format!("sslmode={mode}&{other}")), "UnknownIssuer").await;
        assert_refused(&url("other.test", &format!("sslmode={mode}&{ours}")), "not valid for name").await;
        refusal(&url("db.test", &format!("sslmode={mode}"))).await;
    }

    let unknown = url("db.test", &format!("sslmode=require&{other}"));
    assert_refused(&unknown, "even with sslmode=require; set sslrootcert").await;
    assert_refused(&url("other.test", &format!("sslmode=require&{ours}")), "subject alternative name").await;
}

async fn a_read_only_server_serves_no_loads(server: &mut Server) {
    let storage = server.storage().await;
    let is_unavailable = async || matches!(storage.load(&claim(1), "none").await, Err(StorageError::Unavailable(_)));
    assert!(!is_unavailable().await);

    let session = server.session().await;
    session.batch_execute("ALTER SYSTEM SET default_transaction_read_only = on").await.expect("set");
    session.batch_execute("SELECT pg_reload_conf()").await.expect("reloaded");
    POLLER.until_async("an open connection refuses to load", &is_unavailable).await;

    server.crash();
    server.add_file("postgresql.auto.conf", "");
    server.add_file("standby.signal", "");
    server.start(&[]).await;
    assert_refused(&(server.url("app") + "&target_session_attrs=any"), "does not allow writes").await;
    assert!(is_unavailable().await);

    server.execute("SELECT pg_promote()").await;
    let loads = async || storage.load(&claim(1), "a").await == Ok(record("one"));
    POLLER.until_async("the promoted server is used", loads).await;
}
