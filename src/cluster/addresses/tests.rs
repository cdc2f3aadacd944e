use phalanx_security::{GivenCertificate, JoinToken, TokenRole};
use phalanx_store::Store;

use super::*;
use crate::member::Member;
use crate::pki::renewal::tests::{World, eventually, token};

fn ip(text: &str) -> IpAddr {
    text.parse().expect("an address")
}

#[test]
fn a_member_moves_only_to_a_new_address_on_its_own_interface() {
    let on = |name: &str, single| Interface { name: name.into(), single };
    let mut assigned = vec![
        (ip("192.0.2.240"), on("eth0", true)),
        (ip("fd00::2"), on("eth0", false)),
        (ip("198.51.100.2"), on("eth1", false)),
    ];
    let (old, eth0, other) = (ip("192.0.2.1"), on("eth0", false), [ip("198.51.100.2")]);
    assert_eq!(successor(old, Some(&eth0), &assigned, &other), None, "not a load balancer's, nor another network");
    assert_eq!(successor(old, Some(&on("wg0", false)), &assigned, &other), None, "the VPN is not up yet");
    assert_eq!(successor(old, None, &assigned, &other), Some(other[0]), "as after a restore");
    assert_eq!(successor(old, None, &assigned, &[]), None);
    assigned.extend([ip("192.0.2.2"), ip("192.0.2.3")].map(|new| (new, eth0.clone())));
    assert_eq!(successor(old, Some(&eth0), &assigned, &other), Some(ip("192.0.2.2")));
    assert_eq!(successor(old, Some(&eth0), &assigned, &[ip("192.0.2.3")]), Some(ip("192.0.2.3")));
    assigned.push((old, on("br0", false)));
    assert_eq!(successor(old, Some(&eth0), &assigned, &other), None, "the machine still has it");
}

#[test]
fn names_for_certificates_and_endpoints_are_checked() {
    for (text, name) in
        [("API.Example.org.", "api.example.org"), ("*.example.org", "*.example.org"), ("FD00:0::1", "fd00::1")]
    {
        assert_eq!(parse_san(text).as_deref(), Ok(name));
    }
    for text in ["", "a b", "h:6443", "https://h", "0.0.0.0", "10.0.0.256", "n2.node.c.phalanx", "*", "ü.example"] {
        assert!(parse_san(text).is_err(), "{text}");
    }
    let endpoint = |text: &str| text.parse::<ApiEndpoint>().map(|endpoint| endpoint.authority(6443));
    for (text, authority) in [
        ("api.example.org", "api.example.org:6443"),
        ("api.example.org:443", "api.example.org:443"),
        ("192.0.2.1", "192.0.2.1:6443"),
        ("fd00::1", "[fd00::1]:6443"),
        ("[fd00::1]:443", "[fd00::1]:443"),
    ] {
        assert_eq!(endpoint(text).as_deref(), Ok(authority));
    }
    for text in ["", ":443", "h:0", "h:65536", "https://h:443", "*.example.org"] {
        assert!(endpoint(text).is_err(), "{text}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_keeps_its_advertised_address_until_it_is_unset() {
    let world = World::new();
    let start = |advertised| Member::start(MemberConfig { advertised, ..world.config("n1", TokenRole::Server, None) });
    let named = |server: &Member| {
        let credentials = &server.shared().me.credentials;
        let given = GivenCertificate::read(&credentials.identity().chain_pem, &credentials.trusted().borrow());
        let names = given.expect("a certificate").names();
        ["api.example.org", "192.0.2.200", "localhost", "127.0.0.1"].map(|name| names.iter().any(|has| has == name))
    };
    let (api, tls_sans) = ("localhost".parse().ok(), vec!["api.example.org".to_owned(), "192.0.2.200".to_owned()]);
    let outside = Advertised { address: Some(ip("192.0.2.1")), ..Advertised::default() };
    let refused = start(Some(outside)).await.err().expect("it listens on loopback").to_string();
    assert!(refused.contains("--advertise-address") && refused.contains("--listen"), "{refused}");

    let server = start(Some(Advertised { address: None, api, tls_sans })).await.expect("a new cluster");
    assert_eq!(named(&server), [true; 4]);
    server.stop(true).await;
    let server = start(None).await.expect("starts again");
    assert_eq!(named(&server), [true; 4]);
    let join = token(&server, TokenRole::Agent, 1).await;
    let address = JoinToken::parse(&join).expect("a token").address;
    assert!(address.starts_with("localhost:"), "{address}");
    assert!(server.shared().kubeconfig().expect("a kubeconfig").contains(&format!("https://{address}")));
    world.start("w1", TokenRole::Agent, Some(&join)).await.expect("joins by the name").stop(true).await;
    server.stop(true).await;

    let server = start(Some(Advertised::default())).await.expect("starts again");
    assert_eq!(named(&server), [false, false, true, true]);
    server.stop(true).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn raft_learns_the_new_address_of_a_server() {
    let world = World::new();
    let moved = |name: &str| {
        let config = world.config(name, TokenRole::Server, None);
        let mut file = config.dir.known().expect("read").expect("a member");
        file.member.transport = "127.0.0.2:0".into();
        config.dir.save(&file).expect("saved");
        Member::start(config)
    };
    let knows = async |server: &Member, of: &Member| {
        let store = &server.shared().as_server().expect("a server").store;
        let is_known = || store.status().members.iter().any(|one| one.voter && one.addr == of.record().transport);
        eventually("Raft has the new address", || async { is_known() }).await;
    };
    world.found("n1").await.stop(true).await;
    let n1 = moved("n1").await.expect("starts alone");
    knows(&n1, &n1).await;
    let join = token(&n1, TokenRole::Server, 1).await;
    world.start("n2", TokenRole::Server, Some(&join)).await.expect("joins").stop(true).await;
    let n2 = moved("n2").await.expect("returns");
    knows(&n1, &n2).await;
    n2.stop(true).await;
    n1.stop(true).await;
}

#[test]
fn a_directory_copied_to_another_machine_is_detected() {
    let place = tempfile::tempdir().expect("a directory");
    let dir = NodeDir(place.path().into());
    assert!(!is_of_another_machine(&dir), "earlier versions did not record it");
    let file = AddressFile::record(&dir, Advertised::default(), &MemberRecord::default()).expect("written");
    assert!(!is_of_another_machine(&dir));
    layout::save(&dir.addresses(), &AddressFile { machine: Some("another".into()), ..file }).expect("written");
    assert_eq!(is_of_another_machine(&dir), machine().is_some());
}

#[test]
fn a_founder_without_a_default_route_takes_the_first_address_of_its_family() {
    let all = [("198.51.100.1", true), ("2001:db8::1", false), ("192.0.2.1", false), ("172.17.0.1", false)]
        .map(|(address, single)| (ip(address), Interface { name: "eth0".to_owned(), single }));
    assert_eq!(first_address(ip("0.0.0.0"), &all), Some(ip("192.0.2.1")));
    assert_eq!(first_address(ip("::"), &all), Some(ip("2001:db8::1")));
    assert_eq!(first_address(ip("::"), &all[..1]), None);
}
