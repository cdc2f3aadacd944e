//! Tests the pages that find and describe objects, with those of `objects.yaml`.

use std::io::{Read, Write};
use std::net::TcpStream;
use std::process::Command;

use serde_json::{Value, json};

use super::browser::Browser;
use super::{Console, PHONE_WIDTH, Session};
use crate::cluster::support::{Cluster, PHALANX, TIMEOUT, text};

/// A regular expression for the Secret's value, as text and in Base64.
const PASSWORD: &str = "/swordfish|c3dvcmRmaXNo/";

#[test]
fn console_links_the_routes_of_an_ingress() {
    let Some(mut session) = start(&[]) else { return };
    let browser = &mut session.browser;
    browser.go("#/object/networking.k8s.io/ingresses/default/shop");
    browser.shows("Served at");
    browser.shows("*.shop.test");
    assert_fits(browser);

    let links = browser.evaluate("[...document.querySelectorAll('.routes th a')].map((link) => link.href)");
    let [plain, secure]: [String; 2] = serde_json::from_value(links).expect("no link for a wildcard or a pattern");
    let ingresses = session.cluster.listed("ingresses.networking.k8s.io");
    let port = &ingresses[0]["status"]["loadBalancer"]["ingress"][0]["ports"][1]["port"];
    assert_eq!(secure, format!("https://shop.test:{port}/%3Cimg%3E"));
    assert_eq!(browser.evaluate("document.querySelectorAll('main img').length"), 0);
    session.cluster.wait_for(&plain, || fetch(&plain).is_some_and(|response| response.contains("reached.test")));

    browser.click("Service shop:80");
    browser.shows("shop.default.svc");
    session.assert_same_origin();
}

#[test]
fn console_describes_claims_secrets_events_and_problems_on_a_phone() {
    let Some(mut session) = start(&[]) else { return };
    let browser = &mut session.browser;
    browser.go("#/object/core/persistentvolumeclaims/default/data");
    for words in ["Size2Gi (1Gi requested)", "Noden1", "Last backupnever", "Backups"] {
        browser.shows(words);
    }
    assert_fits(browser);
    let well = browser.until("no problems", "border('.why:not(.problems, [hidden])')");

    browser.go("#/object/core/services/default/shop");
    assert_ne!(browser.until("problems", "border('.why.problems')"), well);

    browser.go("#/object/core/nodes/-/n1");
    browser.shows("Cannot pull");
    assert_fits(browser);

    browser.go("#/object/core/secrets/default/my-login");
    browser.shows("password9 B");
    assert_eq!(browser.evaluate(&format!("{PASSWORD}.test(document.body.outerHTML)")), false);
    assert_fits(browser);

    browser.go("#/events");
    browser.shows("node/n1Cannot pull");
    assert_fits(browser);

    browser.go("#/apply");
    browser.write("", "services:\n  web:\n    image: shop");
    browser.key("/");
    assert!(text(&browser.evaluate("document.activeElement.value")).ends_with("shop/"), "a slash is text here");
    browser.press("Check");
    browser.shows("is a Compose file");
    assert_fits(browser);
    session.assert_same_origin();
}

#[test]
fn console_search_finds_any_kind_by_keyboard_and_downloads_no_secret() {
    let Some(mut session) = start(&[]) else { return };
    let browser = &mut session.browser;
    session.cluster.apply("{apiVersion: shop.test/v1, kind: Widget, metadata: {name: my-sign}}");
    browser.evaluate("recordResponses()");

    search(browser, "my-");
    assert_eq!(browser.evaluate("results()"), json!(["my-login Secret in default", "my-sign Widget in default"]));
    assert_eq!(browser.evaluate("shows('not fully searched')"), false);
    assert_eq!(browser.evaluate("responses.join().includes('my-login')"), true);
    assert_eq!(browser.evaluate(&format!("{PASSWORD}.test(responses.join())")), false);
    assert_fits(browser);

    browser.key("ArrowDown");
    assert_eq!(browser.evaluate("document.activeElement.textContent"), "my-login Secret in default");
    for key in ["Escape", "s", "Enter"] {
        browser.key(key);
    }
    browser.shows("Widget default/my-sign");

    browser.evaluate("history.back()");
    browser.shows("Found 1 among");
    session.assert_same_origin();
}

#[test]
fn console_search_names_the_kinds_that_its_user_may_not_list() {
    let Some(mut session) = start(&["--as", "viewer"]) else { return };
    let browser = &mut session.browser;

    search(browser, "default");
    browser.shows("shop Ingress in default");
    assert_eq!(browser.evaluate("shows('my-login')"), false);
    browser.until("the gaps", "/Not permitted: .*Secret/.test(document.querySelector('#page details').textContent)");

    browser.go("#/object/core/persistentvolumeclaims/default/data");
    browser.shows("NodeNot permitted to read its volume");
    session.assert_same_origin();
}

/// Opens a console with these flags on a phone.
fn start(flags: &[&str]) -> Option<Session> {
    let mut browser = Browser::start()?;
    let cluster = Cluster::empty();
    cluster.must(&["up", "--detach", "--runtime", "process", "--nodes", "1", "--ingress-ports", "0,0"]);
    cluster.take_pods(1);
    cluster.apply(include_str!("objects.yaml"));
    cluster.wait_for("the viewer's role", || cluster.run(&["get", "services", "--as", "viewer"]).status.success());

    let (console, address) = Console::of(Command::new(PHALANX).args(flags).arg("--dir").arg(cluster.dir()));
    browser.open(&address);
    browser.set_screen(PHONE_WIDTH, "light");
    browser.until("the menu", "Boolean(control('Search'))");
    // `assert_same_origin` expects a watch.
    browser.go("#/services");
    browser.shows("ClusterIP");
    Some(Session { console, cluster, browser, address })
}

/// Types a slash and then `words`, and waits until the search is complete.
fn search(browser: &mut Browser, words: &str) {
    for key in format!("/{words}").chars() {
        browser.key(&key.to_string());
    }
    browser.shows("Found ");
}

#[track_caller]
fn assert_fits(browser: &mut Browser) {
    assert_eq!(browser.evaluate("beside()"), json!([]), "the page is wider than a phone");
    assert_eq!(browser.evaluate("cutOff()"), json!([]), "cells need scrolling");
    assert_eq!(browser.nameless(), Vec::<Value>::new(), "controls have no accessible name");
}

/// Returns the whole response to a `GET`.
fn fetch(url: &str) -> Option<String> {
    let (address, path) = url.strip_prefix("http://")?.split_once('/')?;
    let mut stream = TcpStream::connect(address).ok()?;
    stream.set_read_timeout(Some(TIMEOUT)).ok()?;
    write!(stream, "GET /{path} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").ok()?;

    let mut response = String::new();
    stream.read_to_string(&mut response).ok()?;
    Some(response)
}
