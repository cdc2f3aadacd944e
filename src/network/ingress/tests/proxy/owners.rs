//! Ingresses that ask for what belongs to another namespace.
use phalanx_api::ingress::hosts::{ANY_HOST, WITHHELD};
use phalanx_api::ingress::peer;

use super::protections::{expect, rule, serve};
use super::*;
use crate::ingress::routes::Routes;
use crate::objects::Object;

fn edited(change: Change, edit: impl FnOnce(&mut Value)) -> Change {
    let Change::Applied(_, Object::Ingress(ingress)) = change else { unreachable!() };
    let mut object = json!(ingress);
    edit(&mut object);
    applied("Ingress", object)
}

fn denied(change: Change, withheld: Value) -> Change {
    edited(change, |ingress| ingress["metadata"]["annotations"][WITHHELD] = withheld.to_string().into())
}

#[tokio::test]
async fn a_withheld_host_gets_no_route_canary_protection_or_certificate() {
    let canary = [("canary", "true"), ("canary-weight", "100")];
    for annotations in [&[][..], &canary, &[("auth-tls-secret", "ca")]] {
        let older = denied(rule("dev/i", "a.example", "/", annotations), json!({"hosts": ["a.example"]}));
        let scene = serve(vec![older, rule("site", "a.example", "/", &[])]).await;
        expect(&scene.request("GET /", &[]).await, "200", &[]);

        let routes = Routes::of(&scene.catalog, &Routes::default());
        assert!(routes.certificates(Some("a.example")).all(|(namespace, _)| namespace == "shop"));
    }
}

#[tokio::test]
async fn a_foreign_wildcard_certificate_or_default_backend_does_not_take_a_host() {
    let wildcard = |ingress: &mut Value| ingress["spec"]["tls"][0]["hosts"] = json!(["*.example"]);
    let default = edited(rule("dev/i", "", "/", &[]), |ingress| {
        wildcard(ingress);
        let rules = ingress["spec"]["rules"].take();
        ingress["spec"]["defaultBackend"] = rules[0]["http"]["paths"][0]["backend"].clone();
    });
    let site = edited(rule("site", "a.example", "/a", &[]), wildcard);
    let scene = serve(vec![denied(default, json!({"defaultBackend": true})), site]).await;

    expect(&scene.request("GET /b", &[]).await, "404", &[]);
    expect(&scene.request("GET /b", &["host: other.example"]).await, "503", &["no service dev/web"]);
    let routes = Routes::of(&scene.catalog, &Routes::default());
    assert_eq!(routes.certificates(Some("a.example")).next().unwrap().0, "shop");
}

#[tokio::test]
async fn an_expression_that_starts_like_a_challenge_gets_no_password() {
    let site = rule("site", "a.example", "/", &[("auth-type", "basic"), ("auth-secret", "users")]);
    let guest = rule("zoo/i", "a.example", "/.well-known/acme-challenge/x|/cart", &[("use-regex", "true")]);
    expect(&serve(vec![site, guest]).await.request("GET /cart", &[]).await, "401", &[]);
}

#[tokio::test]
async fn an_owner_keeps_its_password_against_a_guest_of_the_same_second() {
    let created = |change: Change, second: u8| {
        edited(change, |ingress| {
            ingress["metadata"]["creationTimestamp"] = format!("2026-01-01T00:00:0{second}Z").into();
        })
    };

    for (host, marks) in [
        ("a.example", json!({"certificates": ["a.example"]})),
        ("*.example", json!({"certificates": ["*.example"]})),
        ("", json!({"granted": {ANY_HOST: {"from": "shop"}}})),
        // An administrator has assigned it to both.
        ("", json!({})),
    ] {
        // The guest's namespace sorts first. It has no Service, so its path answers 503.
        for (second, status) in [(0, "503"), (1, "401"), (2, "401")] {
            let site = rule("site", host, "/", &[("auth-type", "basic"), ("auth-secret", "users")]);
            let site =
                denied(site, json!({"certificates": ["elsewhere.test"], "granted": {ANY_HOST: {"from": "shop"}}}));
            let guest = denied(rule("blog/i", host, "/blog", &[]), marks.clone());

            let scene = serve(vec![created(site, 1), created(guest, second)]).await;
            expect(&scene.request("GET /blog", &[]).await, status, &[]);
        }
    }
}

#[tokio::test]
async fn a_guest_of_the_same_second_keeps_its_password_and_closes_no_more() {
    let marks = json!({"certificates": ["a.example"]});

    // The open Ingress is that of an owner, or of a guest that has just inherited the host.
    let guest = rule("site", "a.example", "/admin", &[("auth-type", "basic"), ("auth-secret", "users")]);
    let open = rule("wiki/i", "a.example", "/admin/x", &[]);
    let protected = rule("wiki/metrics", "a.example", "/metrics", &[("allowlist-source-range", "127.0.0.1")]);
    let scene = serve(vec![denied(guest, marks.clone()), open, protected]).await;
    expect(&scene.request("GET /admin/x", &[]).await, "401", &[]);

    let guest = rule("wiki/i", "a.example", "/wiki", &[("ssl-passthrough", "true")]);
    let scene = serve(vec![denied(guest, marks), rule("site", "a.example", "/", &[])]).await;
    expect(&scene.request("GET /", &[]).await, "200", &[]);
}

#[tokio::test]
async fn a_foreign_login_needs_consent_and_a_policy_that_admits_the_ingress() {
    let guest = || rule("dev/i", "a.example", "/", &[("auth-url", "http://login.shop.svc/check")]);
    let mut scene = serve(vec![denied(guest(), json!({"login": true}))]).await;
    expect(&scene.request("GET /", &[]).await, "503", &["is closed"]);

    let system = json!({"metadata": {"name": peer::NAMESPACE, "labels": {peer::NAMESPACE_LABEL: peer::NAMESPACE}}});
    let node =
        json!({"metadata": {"name": "n1"}, "status": {"addresses": [{"type": "InternalIP", "address": "192.0.2.1"}]}});
    let pod = json!({"metadata": {"name": "login", "namespace": "shop"}, "status": {"podIP": "127.0.0.1"}});
    let others = vec![guest(), applied("Namespace", system), applied("Node", node), applied("Pod", pod)];
    scene.change(others).settled().await;

    for (rules, status) in [
        (json!([]), "503"),
        (json!([{"from": [{"podSelector": {}}]}]), "503"),
        (json!([{"from": [peer::selector()], "ports": [{"port": 1}]}]), "503"),
        (json!([{"from": [peer::selector()]}]), "401"),
        (json!([{"from": [{"ipBlock": {"cidr": "192.0.2.0/24"}}]}]), "401"),
    ] {
        let policy = json!({"metadata": {"name": "p", "namespace": "shop"}, "spec": {"ingress": rules}});
        scene.change(vec![applied("NetworkPolicy", policy)]).settled().await;
        scene.proxy.bar_logins(scene.proxy.barred_logins(&scene.catalog));
        expect(&scene.request("GET /", &[]).await, status, &[]);
    }
}

#[tokio::test]
async fn a_host_without_a_rule_does_not_fall_to_another_namespace() {
    let wide = denied(rule("dev/i", "*.example", "/", &[]), json!({"reserved": ["b.example"]}));
    let only_certified = edited(rule("site", "other.test", "/", &[]), |ingress| {
        ingress["spec"]["tls"][0]["hosts"] = json!(["a.example"]);
    });
    let scene = serve(vec![wide, only_certified]).await;
    for (host, status) in [("a.example", "404"), ("b.example", "404"), ("c.example", "503")] {
        expect(&scene.request("GET /", &[&format!("host: {host}")]).await, status, &[]);
    }
}

#[tokio::test]
async fn a_guest_gets_neither_a_protected_path_by_a_canary_nor_the_certificate_of_a_wildcard() {
    let site = rule("site", "*.example", "/", &[("allowlist-source-range", "127.0.0.1")]);
    let canary = rule("zoo/i", "*.example", "/", &[("canary", "true"), ("canary-weight", "100")]);
    let older = edited(rule("dev/i", "dev.test", "/", &[]), |ingress| {
        ingress["spec"]["tls"][0]["hosts"] = json!(["*.example"])
    });
    let mut scene = serve(vec![site, canary, older]).await;
    let pod = Pod::start("zoo").await;
    let theirs = web("web", &[pod.at]).into_iter().filter_map(|change| {
        let Change::Applied(key, object) = change else { return None };
        let mut object = json!(object);
        object["metadata"]["namespace"] = "zoo".into();
        Some(applied(&key.kind, object))
    });
    scene.change(theirs.collect()).settled().await;

    expect(&scene.request("GET /", &[]).await, "200", &["!zoo"]);
    let routes = Routes::of(&scene.catalog, &Routes::default());
    assert_eq!(routes.certificates(Some("a.example")).next().unwrap().0, "shop");
}

#[tokio::test]
async fn a_foreign_wildcard_certificate_redirects_only_a_host_that_asks_for_tls() {
    for (tls, expected) in [(json!([]), false), (json!([{"hosts": ["a.example"]}]), true)] {
        let site = edited(rule("site", "a.example", "/", &[]), |ingress| ingress["spec"]["tls"] = tls);
        let routes = Routes::of(&serve(vec![site]).await.catalog, &Routes::default());
        assert_eq!(routes.expects_certificate_of("a.example", "platform"), expected);
    }
}
