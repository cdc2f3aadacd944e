//! Tests that the kernel accepts our batches, and that `nft` reads them back as expected.
use std::time::Duration;

use crate::nft::*;
use crate::tests::namespace::Namespace;

const V4: Type = Type::Address(Ip::V4);

fn v4(address: &str) -> Value {
    Value::Ip(address.parse().expect("an address"))
}

/// The rules as `nft` lists them, without its indentation.
fn listed(namespace: &Namespace) -> Vec<String> {
    let text = namespace.command("nft", "-nn list ruleset");
    text.lines().map(|line| line.trim().to_owned()).filter(|line| !line.is_empty()).collect()
}

fn rules(namespace: &Namespace, ip: Ip, family: Family, rules: Vec<(Rule, &str)>) {
    let table = Table::new(family, "t");
    let mut socket = namespace.run(Socket::open).unwrap();
    let mut batch = Batch::new();
    batch.delete_table(&table);
    batch.add_table(&table);
    batch.add_chain(&table, "other", None);
    let key = [Type::Address(ip), Type::Protocol, Type::Port];
    batch.add_set(&table, &Set::new("members", &key));
    batch.add_set(&table, &Set::verdict_map("verdicts", &key));
    batch.add_set(&table, &Set::map("targets", &[Type::Protocol, Type::Port], &[Type::Address(ip), Type::Port]));
    let indexed = [Type::Address(ip), Type::Protocol, Type::Port, Type::Number];
    batch.add_set(&table, &Set::map("indexed", &indexed, &[Type::Address(ip), Type::Port]));
    for (chain, hook, priority) in [("in", Hook::Prerouting, -100), ("out", Hook::Postrouting, 100)] {
        batch.add_chain(&table, chain, Some(Base { kind: Kind::Nat, hook, priority }));
    }
    batch.add_chain(&table, "filter", Some(Base { kind: Kind::Filter, hook: Hook::Forward, priority: 0 }));
    let mut wanted = Vec::new();
    for (rule, text) in rules {
        let (chain, text) = text.split_once(": ").unwrap();
        batch.add_rule(&table, chain, &rule);
        wanted.push(text.to_owned());
    }
    socket.commit(batch).unwrap();
    let listed = listed(namespace);
    for rule in wanted {
        assert!(listed.contains(&rule), "not listed: {rule}\n{}", listed.join("\n"));
    }
}

#[test]
fn nft_lists_every_rule_as_intended() {
    let Some(namespace) = Namespace::new() else { return };
    let rule = || Rule::new(Ip::V4);
    let key = [Field::Destination, Field::Protocol, Field::DestinationPort];
    let random = Field::Random { modulus: 3, offset: 0 };
    let hash = Field::SourceHash { modulus: 64, seed: 7, offset: 2 };
    let goto = Verdict::Goto("other".into());
    let all = vec![
        (rule().is(Field::Protocol, Value::Protocol(6)).counter(), "in: meta l4proto 6 counter packets 0 bytes 0"),
        (rule().is(Field::Source, v4("10.0.0.1")).verdict(&Verdict::Return), "in: ip saddr 10.0.0.1 return"),
        (
            rule().within(Field::Source, "10.0.0.0/14".parse().unwrap()).verdict(&goto),
            "in: ip saddr 10.0.0.0/14 goto other",
        ),
        (
            rule().outside(Field::Destination, "10.0.0.0/8".parse().unwrap()).verdict(&Verdict::Accept),
            "in: ip daddr != 10.0.0.0/8 accept",
        ),
        (rule().verdict_from(&key, "verdicts"), "in: ip daddr . meta l4proto . th dport vmap @verdicts"),
        (
            rule().in_set(&key, "members").verdict(&Verdict::Drop),
            "filter: ip daddr . meta l4proto . th dport @members drop",
        ),
        (
            rule().not_in_set(&key, "members").verdict(&Verdict::Drop),
            "filter: ip daddr . meta l4proto . th dport != @members drop",
        ),
        (rule().has(Field::ConnectionState, state::NEW).verdict(&Verdict::Accept), "filter: ct state 0x8 accept"),
        (
            rule().has(Field::ConnectionState, state::ESTABLISHED | state::RELATED).verdict(&Verdict::Accept),
            "filter: ct state 0x2,0x4 accept",
        ),
        (
            rule().has(Field::ConnectionStatus, status::DNAT).counter(),
            "filter: ct status 0x20 counter packets 0 bytes 0",
        ),
        (
            rule().is(Field::ConnectionMark, Value::Number(9)).counter(),
            "filter: ct mark 0x00000009 counter packets 0 bytes 0",
        ),
        (rule().set_mark(0x4000), "in: meta mark set meta mark | 0x00004000"),
        (rule().clear_mark(0x4000), "out: meta mark set meta mark & 0xffffbfff"),
        (
            rule().has(Field::Mark, 0x4000).masquerade(),
            "out: meta mark & 0x00004000 != 0x00000000 masquerade fully-random",
        ),
        (rule().is(Field::DestinationType, LOCAL).redirect(5353), "in: fib daddr type 2 redirect to :5353"),
        (
            rule().is(Field::InputInterface, Value::Interface("eth0".into())).counter(),
            "in: iifname \"eth0\" counter packets 0 bytes 0",
        ),
        (
            rule()
                .is(Field::Protocol, Value::Protocol(17))
                .between(Field::DestinationPort, Value::Port(80), Value::Port(90))
                .reject(),
            "filter: udp dport 80-90 reject",
        ),
        (rule().is(Field::Protocol, Value::Protocol(6)).reset(), "filter: reject with tcp reset"),
        (
            rule().dnat_from(&[Field::Protocol, Field::DestinationPort], "targets"),
            "in: dnat ip to meta l4proto . th dport map @targets",
        ),
        (
            rule().dnat_from(&[key[0], key[1], key[2], random], "indexed"),
            "in: dnat ip to ip daddr . meta l4proto . th dport . numgen random mod 3 map @indexed",
        ),
        (
            rule().dnat_from(&[key[0], key[1], key[2], hash], "indexed"),
            "in: dnat ip to ip daddr . meta l4proto . th dport . jhash ip saddr mod 64 seed 0x7 offset 2 map @indexed",
        ),
        (rule().dnat_to("10.0.0.9:80".parse().unwrap()), "in: dnat to 10.0.0.9:80"),
    ];
    rules(&namespace, Ip::V4, Family::Ipv4, all);
}

#[test]
fn nft_lists_ipv6_and_inet_rules_as_intended() {
    let Some(namespace) = Namespace::new() else { return };
    let rule = || Rule::new(Ip::V6);
    let key = [Field::Destination, Field::Protocol, Field::DestinationPort];
    let random = Field::Random { modulus: 3, offset: 0 };
    let all = vec![
        (
            rule().within(Field::Source, "fd00::/48".parse().unwrap()).masquerade(),
            "out: ip6 saddr fd00::/48 masquerade fully-random",
        ),
        (rule().verdict_from(&key, "verdicts"), "in: ip6 daddr . meta l4proto . th dport vmap @verdicts"),
        (
            rule().dnat_from(&[key[0], key[1], key[2], random], "indexed"),
            "in: dnat ip6 to ip6 daddr . meta l4proto . th dport . numgen random mod 3 map @indexed",
        ),
        (rule().dnat_to("[fd00::1]:80".parse().unwrap()), "in: dnat to [fd00::1]:80"),
        (rule().reject(), "filter: reject"),
    ];
    rules(&namespace, Ip::V6, Family::Ipv6, all);
    let both = rule().is(Field::Family, Value::Protocol(10)).is(Field::Source, v4("fd00::2")).counter();
    rules(&namespace, Ip::V6, Family::Inet, vec![(both, "filter: ip6 saddr fd00::2 counter packets 0 bytes 0")]);
}

#[test]
fn set_elements_round_trip_at_any_count() {
    let Some(namespace) = Namespace::new() else { return };
    let mut socket = namespace.run(Socket::open).unwrap();
    let table = Table::new(Family::Ipv4, "many");
    let key = [V4, Type::Protocol, Type::Port];
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_set(&table, &Set::map("map", &key, &[V4, Type::Port]));
    batch.add_chain(&table, "one", None);
    batch.add_set(&table, &Set::verdict_map("verdicts", &key));
    batch.add_set(&table, &Set::new("ranges", &key).with_ranges());
    batch.add_set(&table, &Set::new("short", &[V4]).with_timeouts());
    let mut many: Vec<Element> = (0..20_000_u32)
        .map(|n| Element::new(&[Value::Ip(std::net::Ipv4Addr::from(n).into()), Value::Protocol(6), Value::Port(80)]))
        .map(|element| element.gives(&[v4("10.0.0.1"), Value::Port(8080)]))
        .collect();
    batch.add_elements(&table, "map", &many);
    let verdict =
        Element::new(&[v4("10.0.0.1"), Value::Protocol(17), Value::Port(53)]).verdict(Verdict::Goto("one".into()));
    batch.add_elements(&table, "verdicts", [&verdict]);
    let range = Element::range(
        &[v4("10.0.0.0"), Value::Protocol(6), Value::Port(80)],
        &[v4("10.0.3.255"), Value::Protocol(6), Value::Port(89)],
    );
    batch.add_elements(&table, "ranges", [&range]);
    let short = Element::new(&[v4("10.0.0.1")]).lasts(Duration::from_secs(100));
    batch.add_elements(&table, "short", [&short]);
    socket.commit(batch).unwrap();

    let mut read = socket.elements(&table, "map").unwrap();
    read.sort();
    many.sort();
    assert!(read == many, "{} elements instead of {}", read.len(), many.len());
    assert_eq!(socket.elements(&table, "verdicts").unwrap(), [verdict]);
    assert_eq!(socket.elements(&table, "ranges").unwrap(), std::slice::from_ref(&range));
    assert_eq!(socket.elements(&table, "short").unwrap(), [short]);
    let text = listed(&namespace);
    for line in [
        "elements = { 10.0.0.1 . 17 . 53 : goto one }",
        "elements = { 10.0.0.0/22 . 6 . 80-89 }",
        "type ipv4_addr . inet_proto . inet_service : ipv4_addr . inet_service",
    ] {
        assert!(text.iter().any(|l| l == line), "not listed: {line}\n{}", text[text.len() - 40..].join("\n"));
    }

    let mut batch = Batch::new();
    batch.delete_elements(&table, "map", &many[1..]);
    batch.delete_elements(&table, "ranges", [&range]);
    socket.commit(batch).unwrap();
    assert_eq!(socket.elements(&table, "map").unwrap(), many[..1]);
    assert_eq!(socket.elements(&table, "ranges").unwrap(), []);
    assert_eq!(socket.tables().unwrap(), std::slice::from_ref(&table));
    assert_eq!(socket.chains(&table).unwrap(), ["one"]);
    assert_eq!(socket.sets(&table).unwrap(), ["map", "verdicts", "ranges", "short"]);
}

#[test]
fn rejected_batch_changes_nothing_and_reports_the_error() {
    let Some(namespace) = Namespace::new() else { return };
    let mut socket = namespace.run(Socket::open).unwrap();
    let table = Table::new(Family::Ipv4, "mine");
    let mut batch = Batch::new();
    batch.add_table(&table);
    batch.add_chain(&table, "a", None);
    batch.add_rule(&table, "a", &Rule::new(Ip::V4).in_set(&[Field::Source], "nowhere"));
    let error = socket.commit(batch).unwrap_err();
    assert!(error.is_missing());
    assert_eq!(
        error.to_string(),
        "the kernel's packet filter refused a rule (payload, lookup) of the chain a in table mine: it or an object that it refers to \
         does not exist (or this kernel lacks the nftables module for it)"
    );
    assert_eq!(socket.tables().unwrap(), []);
    assert!(socket.elements(&table, "x").unwrap_err().is_missing());

    // Deleting a missing table succeeds and leaves nothing behind.
    let mut batch = Batch::new();
    batch.delete_table(&table);
    socket.commit(batch).unwrap();
    assert_eq!(socket.tables().unwrap(), []);
    assert!(Batch::new().is_empty());
}
