//! Pods on a machine with a firewall, with both iptables backends.
use phalanx_test_support::skip;

use super::*;

/// Rules like those of ufw with `default reject`, plus an administrator's rule for one pod.
const FIREWALL: &str = "-P INPUT DROP; -A INPUT -i lo -j ACCEPT; -A INPUT -m conntrack --ctstate ESTABLISHED -j ACCEPT; -N rest; -A rest -j REJECT; \
    -A FORWARD -d 10.244.0.3 -j DROP; -A FORWARD -m comment --comment default -j rest";

#[tokio::test]
async fn pods_pass_the_catch_all_of_a_firewall_but_not_its_specific_rules() {
    for program in ["iptables-nft", "iptables-legacy"] {
        let Some(machine) = Namespace::new() else { return };
        let run = |arguments: &'static str| {
            machine.within(move || Command::new(program).args(arguments.split_whitespace()).output())
        };
        if run("-V").is_err() {
            return skip(format_args!("{program}, of the package iptables"));
        }
        let iptables = |arguments| {
            let output = run(arguments).expect("it runs");
            assert!(output.status.success(), "{program} {arguments}: {output:?}");
            String::from_utf8(output.stdout).expect("UTF-8")
        };
        FIREWALL.split(';').for_each(|rule| drop(iptables(rule)));
        let world = Namespace::new().expect("another");
        machine.cable("eth0", [192, 0, 2, 1], &world, "eth0", [192, 0, 2, 2]);
        let before = iptables("-S");

        let pods = machine.open(config(0, A)).expect("open");
        let (a, b) = (Pod::attached("a", "10.244.0.1", &pods).await, Pod::attached("b", "10.244.0.2", &pods).await);
        let denied = Pod::attached("denied", "10.244.0.3", &pods).await;
        assert_eq!(reach(&a.namespace, &b.namespace, b.ip()).expect(program), a.ip());
        assert_eq!(reach(&a.namespace, &machine, [169, 254, 1, 1].into()).expect(program), a.ip());
        assert!(reach_within(&a.namespace, &denied.namespace, denied.ip(), UNREACHED).is_err(), "{program}");
        assert!(reach_within(&world, &machine, A.parse().unwrap(), UNREACHED).is_err(), "{program}");
        let opened = iptables("-S");
        assert!(opened.contains("-A PHALANX-IN-10.244.0.0 -s 10.244.0.0/14 -i px+ -j ACCEPT"), "{opened}");
        let first = "10.244.0.0/255.252.0.255";
        assert!(opened.contains(&format!("-A PHALANX-IN-10.244.0.0 -s {first} -d {first} -j ACCEPT")), "{opened}");

        // Earlier versions appended the jump, where it has no effect.
        iptables("-D FORWARD -j PHALANX-10.244.0.0");
        iptables("-A FORWARD -j PHALANX-10.244.0.0");
        let pods = machine.open(config(0, A)).expect("open again");
        assert_eq!(iptables("-S"), opened);
        pods.close().await.expect("closed");
        assert_eq!(iptables("-S"), before);
    }
}
