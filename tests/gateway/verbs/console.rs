//! Access control for the console, both when run locally and when served by a server.

use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use tokio::io::AsyncReadExt;
use tokio::net::TcpStream;

use super::*;

/// Sends one request on a new connection, and returns the status code and the rest of the response.
async fn ask(port: u16, line: &str, headers: &[&str], body: &str) -> (u16, String) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let host = format!("host: 127.0.0.1:{port}");
    let mut lines = vec![format!("{line} HTTP/1.1"), "connection: close".to_owned()];
    if !headers.iter().any(|header| header.starts_with("host: ")) {
        lines.push(host);
    }
    lines.extend(headers.iter().map(|header| (*header).to_owned()));
    let request = format!("{}\r\ncontent-length: {}\r\n\r\n{body}", lines.join("\r\n"), body.len());
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(WAIT, stream.read_to_string(&mut answer)).await.expect("an answer").unwrap();
    let code = answer.split(' ').nth(1).and_then(|code| code.parse().ok());
    (code.unwrap_or_default(), answer)
}

/// Waits until a watch over WebSocket delivers `words`.
async fn hear(port: u16, path: &str, token: &str, words: &str) {
    let mut stream = TcpStream::connect(("127.0.0.1", port)).await.unwrap();
    let token = URL_SAFE_NO_PAD.encode(token);
    let request = format!(
        "GET {path} HTTP/1.1\r\nhost: 127.0.0.1:{port}\r\nconnection: Upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==\r\n\
         sec-websocket-protocol: answer.phalanx, base64url.bearer.authorization.k8s.io.{token}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut heard: Vec<u8> = Vec::new();
    let hear = async {
        while !String::from_utf8_lossy(&heard).contains(words) {
            assert!(stream.read_buf(&mut heard).await.unwrap() > 0, "{}", String::from_utf8_lossy(&heard));
        }
    };
    tokio::time::timeout(WAIT, hear).await.expect("the words");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn console_requires_its_key_and_static_pages_contain_no_data() {
    let server = Server::start().await;
    server.node_and_pod().await;
    let phalanx = Phalanx::of(&server);
    let mut child = phalanx.command("console -o json").stdout(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(WAIT, said.next_line()).await.expect("its address").unwrap().unwrap();
    let url = serde_json::from_str::<Value>(&line).unwrap()["url"].as_str().unwrap().to_owned();
    let (address, key) = url.split_once("/console/#key=").unwrap();
    let port: u16 = address.strip_prefix("http://127.0.0.1:").unwrap().parse().unwrap();

    let (code, page) = ask(port, "GET /console/", &[], "").await;
    assert!(code == 200 && page.contains("content-security-policy: default-src 'none'"), "{page}");
    assert_eq!(ask(port, "GET /console/wall.js", &[], "").await.0, 200);
    let pod = "GET /api/v1/namespaces/default/pods/p1";
    let keyed = |key: &str, visitor: &str| json!({ "key": key, "visitor": visitor }).to_string();
    assert_eq!(ask(port, pod, &[], "").await.0, 401, "nobody");
    assert_eq!(ask(port, pod, &[&format!("authorization: Bearer {key}")], "").await.0, 401, "the key is no token");
    assert_eq!(ask(port, "GET /console/", &["host: evil.example"], "").await.0, 400, "another site's name");
    for (origin, code) in [("https://evil.example".to_owned(), 400), (address.to_owned(), 401)] {
        assert_eq!(ask(port, pod, &[&format!("origin: {origin}")], "").await.0, code, "a page of {origin}");
    }
    let guessed =
        format!("sec-websocket-protocol: base64url.bearer.authorization.k8s.io.{}", URL_SAFE_NO_PAD.encode("x"));
    let terminal = format!("{pod}/exec?command=sh&stdin=true&tty=true");
    assert_eq!(ask(port, &terminal, &["upgrade: websocket", &guessed], "").await.0, 401, "a terminal");
    assert_eq!(ask(port, "POST /console/session", &[], &keyed("0000", "a")).await.0, 401);
    assert_eq!(ask(port, "POST /console/session", &[], "{").await.0, 400);
    let (code, session) = ask(port, "POST /console/session", &[], &keyed(key, "a")).await;
    assert_eq!(code, 200, "{session}");
    for (visitor, code) in [("a", 200), ("b", 401)] {
        assert_eq!(ask(port, "POST /console/session", &[], &keyed(key, visitor)).await.0, code, "once more, {visitor}");
    }
    let session: Value = serde_json::from_str(session.split("\r\n\r\n").nth(1).unwrap()).unwrap();
    let token = session["token"].as_str().unwrap();
    hear(port, "/api/v1/namespaces/default/pods?watch=1", token, "\"kind\":\"Table\"").await;
    let token = format!("authorization: Bearer {token}");

    let (code, found) = ask(port, pod, &[&token], "").await;
    assert!(code == 200 && found.contains("\"nodeName\":\"n1\""), "{found}");
    assert_eq!(
        ask(port, "GET /api/v1/namespaces/default/pods/nope", &[&token], "").await.0,
        404,
        "the API's own answer"
    );
    let explained = "/phalanx/v1/why/api/v1/namespaces/default/pods/p1";
    let (code, why) = ask(port, &format!("GET {explained}"), &[&token], "").await;
    assert!(code == 200 && why.contains("\"object\":\"pod/p1\""), "{why}");
    assert_eq!(ask(port, "GET /phalanx/v1/why/api/v1/namespaces/default/pods", &[&token], "").await.0, 400);
    // This cluster was not started by a local `up`, so fault injection is unavailable.
    assert_eq!(ask(port, "GET /console/machines", &[&token], "").await.0, 404);
    assert_eq!(ask(port, "POST /console/machines/n1/kill", &[&token], "").await.0, 404);
    assert_eq!(ask(port, "POST /console/pods/default/web/crash", &[&token], "").await.0, 404);
    assert_eq!(ask(port, "POST /console/machines/n1/crash-actor/agent%2Fpods", &[&token], "").await.0, 404);
    assert_eq!(ask(port, "POST /console/machines/n1/crash-actor/agent%2Fpods", &[], "").await.0, 401);
    child.kill().await.unwrap();
    phalanx.fails("watch", "requires a terminal").await;
    // A dumb terminal gets the same error.
    let (_screen, terminal) = phalanx_runtime::terminal::open(None).unwrap();
    let mut watch = phalanx.command("watch");
    watch.env("TERM", "dumb").stdin(terminal.try_clone().unwrap()).stdout(terminal).stderr(Stdio::piped());
    let ended = tokio::time::timeout(WAIT, watch.spawn().unwrap().wait_with_output()).await.expect("no drawing");
    let said = String::from_utf8(ended.unwrap().stderr).unwrap();
    assert!(said.contains("requires a terminal"), "{said}");

    let mut outsider = server.connect(None, "http/1.1").await.unwrap();
    let page = outsider.get("/console/").await;
    assert!(page.code == 200 && page.header("content-security-policy").contains("frame-ancestors 'none'"), "{page:?}");
    assert!(page.text.starts_with("<!doctype html>"), "{page:?}");
    for method in ["GET", "HEAD"] {
        let packed = outsider.send(method, "/console/", &["accept-encoding: gzip"], "").await;
        assert_eq!((packed.code, packed.header("content-encoding")), (200, "gzip"), "{method}");
    }
    assert_eq!(outsider.get("/console/nope.js").await.code, 404);
    assert_eq!(outsider.get(explained).await.code, 401, "the pages are for anybody, what they show is not");
    server.end().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn proxy_serves_local_programs_and_rejects_cross_origin_pages() {
    let server = Server::start().await;
    let phalanx = Phalanx::of(&server);
    let mut child = phalanx.command("proxy --port 0").stdout(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(WAIT, said.next_line()).await.expect("its address").unwrap().unwrap();
    let port: u16 = line.rsplit(':').next().unwrap().parse().unwrap();
    let list = "GET /api/v1/namespaces?limit=1";
    let (code, found) = ask(port, list, &[], "").await;
    assert!(code == 200 && found.contains("NamespaceList") && found.contains("policy: sandbox"), "{found}");
    let made = json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": "made"}}).to_string();
    let make = "POST /api/v1/namespaces";
    for others in ["host: evil.example", "origin: https://evil.example", "origin: null"] {
        assert_eq!(ask(port, make, &[others], &made).await.0, 400, "{others}");
    }
    assert_eq!(ask(port, make, &["content-type: application/json"], &made).await.0, 201);
    child.kill().await.unwrap();

    assert_eq!(phalanx.run("proxy --address 0.0.0.0").await.code, 2, "others would have these rights");
    let mut child = phalanx.command("proxy --unix-socket api.sock").stdout(Stdio::piped()).spawn().unwrap();
    let mut said = BufReader::new(child.stdout.take().unwrap()).lines();
    let line = tokio::time::timeout(WAIT, said.next_line()).await.expect("its path").unwrap();
    assert_eq!(line.as_deref(), Some("Starting to serve on api.sock"));
    let mut stream = tokio::net::UnixStream::connect(phalanx.dir.join("api.sock")).await.unwrap();
    let request = "GET /api/v1/namespaces HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut answer = String::new();
    tokio::time::timeout(WAIT, stream.read_to_string(&mut answer)).await.expect("an answer").unwrap();
    assert!(answer.starts_with("HTTP/1.1 200 ") && answer.contains("NamespaceList"), "{answer}");
    child.kill().await.unwrap();
    server.end().await;
}
