//! The examples of Kubernetes' DNS specification, and the responses for missing names.
use super::compose::SPELLINGS;
use super::*;
use crate::catalog::testing::{applied, ready, removed, service, slice};
use crate::objects::Change;
use serde_json::json;

struct Cluster {
    catalog: Catalog,
    zone: Zone,
}

impl Cluster {
    fn with(changes: impl IntoIterator<Item = Change>) -> Self {
        let mut cluster = Self { catalog: Catalog::default(), zone: Zone::new("cluster.local").unwrap() };
        cluster.change(changes);
        cluster
    }

    fn change(&mut self, changes: impl IntoIterator<Item = Change>) {
        let touched = self.catalog.apply(changes);
        self.zone.update(&self.catalog, &touched.services, |_| None);
    }

    /// The data of the answer as text, sorted; `NODATA` or `NXDOMAIN`.
    fn ask(&self, name: &str, kind: RecordType) -> String {
        match self.zone.answer(&absolute(name).unwrap(), kind) {
            Answer::Records(records) => {
                let mut found: Vec<String> = records.iter().map(|record| record.data.to_string()).collect();
                found.sort_unstable();
                found.join(", ")
            }
            Answer::NoData => "NODATA".into(),
            Answer::NoName => "NXDOMAIN".into(),
            Answer::Foreign => "FOREIGN".into(),
        }
    }
}

fn web() -> Change {
    service(
        "web",
        json!({"clusterIP": "10.96.0.20", "clusterIPs": ["10.96.0.20"],
               "ports": [{"name": "http", "port": 80}, {"name": "quic", "port": 80, "protocol": "UDP"}, {"port": 81}]}),
    )
}

fn database() -> [Change; 2] {
    let slice = json!({"metadata": {"name": "db-x", "namespace": "shop", "labels": {"kubernetes.io/service-name": "db"}},
    "addressType": "IPv4", "ports": [{"name": "sql", "port": 5432}],
    "endpoints": [
        {"addresses": ["10.244.0.5"], "hostname": "db-0"},
        {"addresses": ["10.244.1.5"], "conditions": {"ready": true}},
        {"addresses": ["10.244.2.5"], "hostname": "db-2", "conditions": {"ready": false}},
    ]});
    [
        service("db", json!({"clusterIP": "None", "clusterIPs": ["None"], "ports": [{"name": "sql", "port": 5432}]})),
        applied("EndpointSlice", slice),
    ]
}

#[test]
fn service_has_address_srv_and_ptr_records() {
    let cluster = Cluster::with([web()]);
    for (name, kind, answer) in [
        ("web.shop.svc.cluster.local", RecordType::A, "10.96.0.20"),
        ("WEB.Shop.svc.cluster.LOCAL.", RecordType::A, "10.96.0.20"),
        ("web.shop.svc.cluster.local", RecordType::AAAA, "NODATA"),
        ("_http._tcp.web.shop.svc.cluster.local", RecordType::SRV, "0 100 80 web.shop.svc.cluster.local."),
        (
            "web.shop.svc.cluster.local",
            RecordType::SRV,
            "0 100 80 web.shop.svc.cluster.local., 0 100 81 web.shop.svc.cluster.local.",
        ),
        ("_tcp.web.shop.svc.cluster.local", RecordType::SRV, "NODATA"),
        ("_http._udp.web.shop.svc.cluster.local", RecordType::SRV, "NXDOMAIN"),
        ("20.0.96.10.in-addr.arpa", RecordType::PTR, "web.shop.svc.cluster.local."),
        ("21.0.96.10.in-addr.arpa", RecordType::PTR, "FOREIGN"),
        ("dns-version.cluster.local", RecordType::TXT, "1.1.0"),
    ] {
        assert_eq!(cluster.ask(name, kind), answer, "{name} {kind}");
    }
}

#[test]
fn nxdomain_is_distinguished_from_nodata() {
    let cluster = Cluster::with([web()]);
    for (name, answer) in [
        ("cluster.local", "NODATA"),
        ("svc.cluster.local", "NODATA"),
        ("shop.svc.cluster.local", "NODATA"),
        ("other.svc.cluster.local", "NXDOMAIN"),
        ("nope.shop.svc.cluster.local", "NXDOMAIN"),
        // An external name with a search suffix. The client must go on to the next suffix.
        ("example.org.shop.svc.cluster.local", "NXDOMAIN"),
        ("example.org.cluster.local", "NXDOMAIN"),
        ("example.org", "FOREIGN"),
        ("local", "FOREIGN"),
    ] {
        assert_eq!(cluster.ask(name, RecordType::A), answer, "{name}");
    }
}

#[test]
fn a_headless_service_has_the_addresses_and_names_of_its_ready_endpoints() {
    let mut cluster = Cluster::with(database());
    for (name, kind, answer) in [
        ("db.shop.svc.cluster.local", RecordType::A, "10.244.0.5, 10.244.1.5"),
        ("db-0.db.shop.svc.cluster.local", RecordType::A, "10.244.0.5"),
        ("10-244-1-5.db.shop.svc.cluster.local", RecordType::A, "10.244.1.5"),
        ("db-2.db.shop.svc.cluster.local", RecordType::A, "NXDOMAIN"),
        (
            "_sql._tcp.db.shop.svc.cluster.local",
            RecordType::SRV,
            "0 100 5432 10-244-1-5.db.shop.svc.cluster.local., 0 100 5432 db-0.db.shop.svc.cluster.local.",
        ),
        (
            "db.shop.svc.cluster.local",
            RecordType::SRV,
            "0 100 5432 10-244-1-5.db.shop.svc.cluster.local., 0 100 5432 db-0.db.shop.svc.cluster.local.",
        ),
        ("db-0.db.shop.svc.cluster.local", RecordType::SRV, "0 100 5432 db-0.db.shop.svc.cluster.local."),
        ("5.0.244.10.in-addr.arpa", RecordType::PTR, "db-0.db.shop.svc.cluster.local."),
    ] {
        assert_eq!(cluster.ask(name, kind), answer, "{name} {kind}");
    }
    cluster.change([removed("EndpointSlice", "db-x")]);
    assert_eq!(cluster.ask("db-0.db.shop.svc.cluster.local", RecordType::A), "NXDOMAIN");
    assert_eq!(cluster.ask("5.0.244.10.in-addr.arpa", RecordType::PTR), "FOREIGN");
    cluster.change([removed("Service", "db")]);
    assert_eq!(cluster.ask("shop.svc.cluster.local", RecordType::A), "NXDOMAIN", "nothing is left behind");
    assert_eq!((cluster.zone.services.len(), cluster.zone.holders.len()), (0, 0));
}

#[test]
fn endpoints_of_cluster_ip_service_also_have_names() {
    let named = json!({"addresses": ["10.244.0.6"], "hostname": "first"});
    let waiting = json!({"addresses": ["10.244.0.8"], "conditions": {"ready": false}});
    let endpoints = json!([named, ready("10.244.0.7"), ready("fd00::7"), waiting]);
    let mut cluster = Cluster::with([web(), slice("web-x", "web", endpoints)]);
    let back_v6 = Name::from("fd00::7".parse::<IpAddr>().unwrap()).to_string();
    for (name, kind, answer) in [
        ("web.shop.svc.cluster.local", RecordType::A, "10.96.0.20"),
        ("first.web.shop.svc.cluster.local", RecordType::A, "10.244.0.6"),
        ("10-244-0-7.web.shop.svc.cluster.local", RecordType::A, "10.244.0.7"),
        ("10-244-0-7.web.shop.svc.cluster.local", RecordType::AAAA, "NODATA"),
        ("10-244-0-7.web.shop.svc.cluster.local", RecordType::SRV, "0 100 8080 10-244-0-7.web.shop.svc.cluster.local."),
        ("fd00--7.web.shop.svc.cluster.local", RecordType::AAAA, "fd00::7"),
        ("10-244-0-8.web.shop.svc.cluster.local", RecordType::A, "NXDOMAIN"),
        ("10-244-0-9.web.shop.svc.cluster.local", RecordType::A, "NXDOMAIN"),
        ("a.first.web.shop.svc.cluster.local", RecordType::A, "NXDOMAIN"),
        ("7.0.244.10.in-addr.arpa", RecordType::PTR, "10-244-0-7.web.shop.svc.cluster.local."),
        (back_v6.as_str(), RecordType::PTR, "fd00--7.web.shop.svc.cluster.local."),
        ("0.244.10.in-addr.arpa", RecordType::PTR, "FOREIGN"),
    ] {
        assert_eq!(cluster.ask(name, kind), answer, "{name} {kind}");
    }

    // A pod behind a headless Service has one name, even if other Services select it.
    let headless = service("db", json!({"clusterIP": "None", "clusterIPs": ["None"]}));
    cluster.change([headless, slice("db-x", "db", json!([ready("10.244.0.7")]))]);
    let back = |cluster: &Cluster| cluster.ask("7.0.244.10.in-addr.arpa", RecordType::PTR);
    assert_eq!(back(&cluster), "10-244-0-7.db.shop.svc.cluster.local.");
    cluster.change([removed("EndpointSlice", "db-x")]);
    assert_eq!(back(&cluster), "10-244-0-7.web.shop.svc.cluster.local.");
}

#[test]
fn cname_and_pod_records_are_derived_from_names() {
    let alias = service("mirror", json!({"type": "ExternalName", "externalName": "mirror.example.org"}));
    let cluster = Cluster::with([alias]);
    for (name, kind, answer) in [
        ("mirror.shop.svc.cluster.local", RecordType::A, "mirror.example.org."),
        ("mirror.shop.svc.cluster.local", RecordType::CNAME, "mirror.example.org."),
        ("10-244-0-9.any.pod.cluster.local", RecordType::A, "10.244.0.9"),
        ("10-244-0-9.any.pod.cluster.local", RecordType::AAAA, "NODATA"),
        ("fd00--9.any.pod.cluster.local", RecordType::AAAA, "fd00::9"),
        ("web-1.any.pod.cluster.local", RecordType::A, "NXDOMAIN"),
    ] {
        assert_eq!(cluster.ask(name, kind), answer, "{name} {kind}");
    }
}

#[test]
fn node_announced_address_replaces_cluster_ip() {
    let mut cluster = Cluster::with([web()]);
    let touched = [ServiceKey::new("shop", "web")];
    cluster.zone.update(&cluster.catalog, &touched, |_| Some("127.255.3.4".parse().unwrap()));
    assert_eq!(cluster.ask("web.shop.svc.cluster.local", RecordType::A), "127.255.3.4");
    assert_eq!(cluster.ask("20.0.96.10.in-addr.arpa", RecordType::PTR), "FOREIGN");
    assert!(Zone::new("").is_err() && Zone::new("a..b").is_err());
}

#[test]
fn a_service_answers_to_the_spellings_that_it_lists() {
    let metadata = json!({"name": "my-db-1", "namespace": "shop", "annotations": {SPELLINGS: "my_db_1,my_db.1"}});
    let cluster =
        Cluster::with([applied("Service", json!({"metadata": metadata, "spec": {"clusterIP": "10.96.0.9"}}))]);
    for (name, answer) in [("My_DB_1", "10.96.0.9"), ("my_db.1", "10.96.0.9"), ("my_db-1", "NXDOMAIN")] {
        assert_eq!(cluster.ask(&format!("{name}.shop.svc.cluster.local"), RecordType::A), answer, "{name}");
    }
}

#[test]
fn a_compose_service_has_dockers_names() {
    let labels = json!({"phalanx.dev/compose-project": "my-shop", "phalanx.dev/compose-service": "my-db"});
    let annotations = json!({"phalanx.dev/dns-spellings": "my_db", "phalanx.dev/resolves-to": "web"});
    let metadata = json!({"name": "my-db", "namespace": "shop", "labels": labels, "annotations": annotations});
    let mut cluster = Cluster::with([
        applied("Service", json!({"metadata": metadata, "spec": {"clusterIP": "None"}})),
        slice("s", "my-db", json!([ready("10.0.0.2"), ready("10.0.0.1")])),
        web(),
    ]);
    for (name, answer) in [
        ("my-db", "10.96.0.20"),
        ("my_db", "10.96.0.20"),
        ("my-shop_my_db", "10.96.0.20"),
        ("tasks.my_db", "10.0.0.1, 10.0.0.2"),
        ("tasks.my_shop_my_db", "10.0.0.1, 10.0.0.2"),
        ("my-shop-my_db-2", "10.0.0.2"),
        ("my-shop-my_db-3", "NXDOMAIN"),
        ("blog_my_db", "NXDOMAIN"),
        ("tasks.web", "NXDOMAIN"),
    ] {
        assert_eq!(cluster.ask(&format!("{name}.shop.svc.cluster.local"), RecordType::A), answer, "{name}");
    }

    let is_answered = |cluster: &Cluster, client: &str, name: &str| {
        cluster.zone.answer_to(client.parse().unwrap(), &absolute(name).unwrap(), RecordType::A) != Answer::Foreign
    };
    assert!(is_answered(&cluster, "10.0.0.1", "my_db") && is_answered(&cluster, "10.0.0.1", "tasks.my_db"));
    assert!(!is_answered(&cluster, "10.0.0.9", "my_db") && !is_answered(&cluster, "10.0.0.1", "10-0-0-1.my-db"));

    // Another namespace that lists the address cannot be told from its owner.
    let metadata = json!({"name": "a", "namespace": "other", "labels": {"kubernetes.io/service-name": "a"}});
    cluster.change([
        applied("Service", json!({"metadata": metadata, "spec": {"clusterIP": "None"}})),
        applied(
            "EndpointSlice",
            json!({"metadata": metadata, "addressType": "IPv4", "endpoints": [ready("10.0.0.1")]}),
        ),
    ]);
    assert!(!is_answered(&cluster, "10.0.0.1", "my_db"));
}
