//! The planner's cases. A node's role follows from the first letter of its name, and its address from the digit.

use phalanx_cli_cluster::service::HEADER;
use serde_json::json;

use super::*;

const HELP: &str = "--config --dir --name --listen --api --cluster --witness --runtime --peer";

fn role_of(name: &str) -> Role {
    match &name[..1] {
        "s" => Role::Server,
        "w" => Role::Witness,
        _ => Role::Agent,
    }
}

pub fn file(names: &str, more: &str) -> ClusterFile {
    let host = |name: &str| {
        let role = role_name(role_of(name));
        format!("- {{name: {name}, address: 192.0.2.{}, role: {role}}}\n", &name[1..])
    };
    let hosts: String = names.split(' ').map(host).collect();
    ClusterFile::parse(&format!("name: prod\n{more}\nhosts:\n{hosts}")).expect("a valid file")
}

fn fresh() -> Machine {
    Machine { arch: "x86_64".into(), dir: "/var/lib/phalanx".into(), ..Machine::default() }
}

/// The facts about a healthy cluster that an apply has created. The first node leads.
pub fn cluster(names: &str) -> Facts {
    let mut facts = Facts { checksums: [("x86_64".into(), "old".into())].into(), ..Facts::default() };
    let file = file(names, "");
    let mut status = Status { leader: file.hosts[0].name.clone(), ..Status::default() };
    for host in &file.hosts {
        let id = |role| (host.role == role).then_some(1);
        let member = json!({
            "name": host.name, "index": 1, "agent": true, "transport": "",
            "serverId": id(Role::Server), "witnessId": id(Role::Witness),
        });
        let node = json!({"format": 1, "clusterId": "id", "cluster": "prod", "member": member});
        let mut machine = Machine { binary: "old".into(), help: HELP.into(), is_up: true, is_enabled: true, ..fresh() };
        machine.identity = Some(serde_json::from_value(node).expect("a node"));
        machine.files = machine.wanted_files(&file, host, HELP).expect("files");
        facts.machines.insert(host.name.clone(), machine);
        let (role, votes) = (host.role, host.role != Role::Agent);
        let member = Member { role, votes, is_alive: true, is_healthy: true, is_cast_out: false, image_copies: 0 };
        status.members.insert(host.name.clone(), member);
    }
    Facts { status: Some(status), has_kubeconfig: true, ..facts }
}

impl Facts {
    pub fn with_fresh(mut self, names: &str) -> Self {
        self.machines.extend(names.split(' ').map(|name| (name.to_owned(), fresh())));
        self
    }

    fn with_new_binary(self) -> Self {
        Self { checksums: [("x86_64".into(), "new".into())].into(), ..self }
    }

    fn with(mut self, name: &str, change: impl FnOnce(&mut Machine)) -> Self {
        change(self.machines.get_mut(name).expect("a machine"));
        self
    }

    fn with_member(mut self, name: &str, change: impl FnOnce(&mut Member)) -> Self {
        change(self.status.as_mut().and_then(|status| status.members.get_mut(name)).expect("a member"));
        self
    }

    fn with_silent(self, name: &str) -> Self {
        self.with_member(name, |member| (member.is_alive, member.is_healthy) = (false, false))
    }

    pub fn with_down(self, name: &str, is_stopped: bool) -> Self {
        self.with_silent(name).with(name, |machine| (machine.is_up, machine.is_stopped) = (false, is_stopped))
    }

    pub fn with_dead(mut self, name: &str) -> Self {
        self.machines.remove(name);
        self.with_silent(name)
    }

    fn without_leader(self) -> Self {
        Self { status: None, ..self }
    }
}

fn steps_of(file: &ClusterFile, facts: &Facts) -> String {
    let steps = plan(file, facts).expect("a plan").steps;
    steps.iter().map(ToString::to_string).collect::<Vec<_>>().join("; ")
}

fn steps(names: &str, facts: &Facts) -> String {
    steps_of(&file(names, ""), facts)
}

#[track_caller]
fn assert_refused(file: &ClusterFile, facts: &Facts, expected: &str) {
    let why = plan(file, facts).expect_err(expected);
    assert!(why.contains(expected), "{why}");
}

#[test]
fn fresh_machines_become_one_cluster() {
    let expected = "create the cluster on s2; add server s3; add witness w4; add agent a1";
    assert_eq!(steps("a1 w4 s2 s3", &Facts::default().with_fresh("a1 s2 s3 w4")), expected);
}

#[test]
fn a_cluster_that_matches_needs_nothing() {
    assert_eq!(steps("a4 w3 s2 s1", &cluster("s1 s2 w3 a4")), "");
}

#[test]
fn a_second_cluster_is_never_created() {
    assert_eq!(steps("s2 s1", &cluster("s1").with_fresh("s2")), "add server s2");
    let unknown = Facts::default().with_fresh("s2");
    assert_refused(&file("s2 s1", ""), &unknown, "s1: its state is unknown");
    assert_refused(&file("s2", ""), &Facts { has_kubeconfig: true, ..unknown }, "was created before");
    let leaderless = cluster("s1 a3").with_fresh("s2").without_leader();
    assert_refused(&file("s2 a3", ""), &leaderless, "keep an existing server");
    assert_refused(&file("s2 s1", ""), &leaderless, "has no leader");
    let unmounted = cluster("s1").with("s1", |machine| machine.identity = None).without_leader();
    assert_refused(&file("s1", ""), &unmounted, "node.json is missing");
    let by_hand = Facts::default().with_fresh("s1").with("s1", |machine| machine.stray = Some("7".into()));
    assert_refused(&file("s1", ""), &by_hand, "runs outside");
}

#[test]
fn foreign_renamed_and_changed_nodes_are_refused() {
    let both = file("s1 a2", "");
    let changed = |change: fn(&mut phalanx_local::layout::NodeFile)| {
        cluster("s1 a2 a3").with("a2", |machine| change(machine.identity.as_mut().expect("a node")))
    };
    assert_refused(&both, &changed(|node| node.cluster = "test".into()), "belongs to the cluster test");
    assert_refused(&both, &changed(|node| node.cluster_id = "other".into()), "different clusters");
    assert_refused(&both, &changed(|node| node.member.name = "a3".into()), "cannot be renamed");
    assert_refused(&both, &changed(|node| node.member.server_id = Some(2)), "its role is server");
    assert_refused(&both, &cluster("s1 a2").with_fresh("a2"), "runs on another machine");
    assert_refused(&file("s1", "settings: {dir: /data}"), &cluster("s1"), "does not move it");
}

#[test]
fn an_upgrade_backs_up_and_follows_the_manual() {
    let facts = cluster("s1 s2 w3 a4").with_new_binary().with_fresh("a5");
    let rest = "upgrade server s1; upgrade witness w3; upgrade agent a4; add agent a5";
    assert_eq!(steps("a5 a4 w3 s1 s2", &facts), format!("back up the cluster on s1; upgrade server s2; {rest}"));
    let resumed = facts.with("s2", |machine| machine.binary = "new".into());
    assert_eq!(steps("a5 a4 w3 s1 s2", &resumed), format!("back up the cluster on s1; {rest}"));
    let failed = resumed.with_member("s2", |member| member.is_healthy = false);
    assert_refused(&file("s1 s2 w3 a4", ""), &failed, "s2 runs, but is not healthy");
    let copied = cluster("s1").with("s1", |machine| machine.runs_other_binary = true);
    assert_eq!(steps("s1", &copied), "back up the cluster on s1; upgrade server s1");
}

#[test]
fn a_downgrade_is_recognized() {
    let machine = Machine { version: "0.10.0".into(), ..fresh() };
    let is_older = ["0.9.3", "0.9.3-rc.1", "0.10.0", "1.0.0", ""].map(|version| machine.is_newer_than(version));
    assert_eq!(is_older, [true, true, false, false, false]);
    assert!(!fresh().is_newer_than("0.1.0"));
}

#[test]
fn an_older_cluster_is_refused_while_it_runs_and_is_upgraded_once_it_has_stopped() {
    let names = ["s1", "s2", "w3", "a4"];
    let of_version = |version: &str| {
        let mut facts = cluster("s1 s2 w3 a4").with_new_binary();
        facts.machines.values_mut().for_each(|machine| version.clone_into(&mut machine.version));
        facts
    };
    assert_eq!(of_version("0.1.12").check_versions(), Ok(()));

    let why = of_version("0.1.7").with_down("s1", true).check_versions().expect_err("refused").to_string();
    for part in ["a4 runs 0.1.7, s2 runs", "upgrade to 0.1.12 first", "systemctl stop phalanx"] {
        assert!(why.contains(part), "{why}");
    }

    let mut unchanged = cluster("s1 s2 w3 a4");
    unchanged.machines.values_mut().for_each(|machine| "0.1.11".clone_into(&mut machine.version));
    assert!(unchanged.check_versions().expect_err("refused").to_string().contains("change `version` or `binary`"));

    let stopped = names.iter().fold(of_version("0.1.11"), |facts, name| facts.with_down(name, true)).without_leader();
    assert_eq!(stopped.check_versions(), Ok(()));
    let voters = "upgrade server s1 (it is down); upgrade server s2 (it is down); upgrade witness w3 (it is down)";
    assert_eq!(steps("s1 s2 w3 a4", &stopped), voters);

    let mut led = of_version("0.1.11").with_down("a4", true);
    for machine in led.machines.values_mut().filter(|machine| machine.is_up) {
        machine.binary = "new".into();
        machine.version = "1.0.0".into();
    }
    assert_eq!(led.check_versions(), Ok(()));
    assert_eq!(steps("s1 s2 w3 a4", &led), "back up the cluster on s1; upgrade agent a4 (it is down)");
}

#[test]
fn a_first_start_is_completed_after_a_power_cut() {
    let facts = cluster("s1").with("s1", |machine| machine.is_at_first_start = true);
    assert_eq!(steps("s1", &facts), "restart server s1 (its installation is incomplete)");
}

#[test]
fn a_changed_setting_is_a_rolling_restart() {
    let (changed, facts) = (file("s1 a2", "settings: {runtime: oci}"), cluster("s1 a2"));
    assert_eq!(steps_of(&changed, &facts), "restart server s1 (runtime=oci); restart agent a2 (runtime=oci)");
    assert!(plan(&changed, &facts).expect("a plan").warnings[0].contains("unavailable while s1 restarts"));
    assert_refused(&file("s1", "settings: {round-trip: 20}"), &cluster("s1"), "does not have the setting round-trip");
}

#[test]
fn nodes_that_are_down_come_back_first() {
    let three = || cluster("s1 s2 s3");
    assert_eq!(steps("s1 s2 s3", &three().with_down("s3", true)), "start server s3");
    assert_eq!(steps("s1 s2 s3", &three().with_down("s3", false)), "restart server s3 (it is down)");
    let upgrade = "back up the cluster on s1; upgrade server s3 (it is down); upgrade server s2; upgrade server s1";
    assert_eq!(steps("s1 s2 s3", &three().with_down("s3", false).with_new_binary()), upgrade);
    let stopped = three().with_down("s2", true).with_down("s3", true).with_new_binary().without_leader();
    assert_eq!(steps("s1 s2 s3", &stopped), "start server s2; start server s3");
    assert!(plan(&file("s1 s2 s3", ""), &stopped).expect("a plan").is_partial);
}

#[test]
fn no_step_loses_the_quorum() {
    let facts = cluster("s1 s2 w3").with_down("w3", false).with_new_binary();
    assert_refused(&file("s1 s2 w3", ""), &facts, "restarting s2 would lose the quorum; first repair w3");
    assert_refused(&file("s1 s2", ""), &cluster("s1 s2 s3").with_silent("s2"), "removing s3 would lose the quorum");
    let demoted = cluster("s1 s2").with_member("s2", |member| member.votes = false);
    assert_refused(&file("s2", ""), &demoted, "only voting server");
    let plan = plan(&file("s1", ""), &cluster("s1 w2")).expect("a plan");
    assert!(matches!(plan.steps[0].action, Action::Remove { holds_quorum: true, .. }));
}

#[test]
fn a_live_server_is_removed_after_its_replacement_joins_and_a_dead_one_before() {
    let facts = || cluster("s1 s2 s3").with_fresh("s4");
    assert_eq!(steps("s4 s2 s3", &facts()), "add server s4; drain and remove server s1");
    assert_eq!(steps("s1 s2 s4", &facts().with_dead("s3")), "remove server s3, which does not respond; add server s4");
}

#[test]
fn a_removal_needs_confirmation_and_names_the_volumes() {
    let facts = Facts { volumes: [("a2".into(), vec!["shop/data".into()])].into(), ..cluster("s1 a2") };
    let plan = plan(&file("s1", ""), &facts).expect("a plan");
    assert!(plan.steps[0].is_destructive() && plan.warnings.iter().any(|line| line.ends_with("shop/data")));
    let expected = json!({
        "node": "a2", "role": "agent", "action": "remove",
        "alive": true, "uninstall": true, "holdsQuorum": false, "volumes": ["shop/data"],
    });
    assert_eq!(serde_json::to_value(&plan.steps[0]).expect("JSON"), expected);
}

#[test]
fn volumes_move_after_the_joins_and_before_any_drain() {
    let volumes = ["a2", "a3", "a4"].map(|node| (node.to_owned(), vec![format!("shop/on-{node}")]));
    let facts = Facts { volumes: volumes.into(), ..cluster("s1 a2 a3 a4").with_dead("a4").with_fresh("a5 w6") };
    let file = file("s1 a5 w6", "");
    let mut plan = plan(&file, &facts).expect("a plan");
    assert!(plan.steps[3].to_string().ends_with("a2, and leave shop/on-a2 on its disk"));
    for target in ["a2", "w6", "unknown"] {
        assert!(moves::add(&mut plan, &file, target).is_err(), "{target}");
    }

    moves::add(&mut plan, &file, "a5").expect("a valid target");
    let expected = [
        "remove agent a4, which does not respond",
        "add witness w6",
        "add agent a5",
        "move shop/on-a2 from a2 to a5",
        "move shop/on-a3 from a3 to a5",
        "drain and remove agent a2",
        "drain and remove agent a3",
    ];
    assert_eq!(plan.steps.iter().map(ToString::to_string).collect::<Vec<_>>(), expected);
    let warnings = plan.warnings.concat();
    assert!(warnings.contains("shop/on-a4") && !warnings.contains("shop/on-a2"), "{warnings}");
}

#[test]
fn a_restore_needs_fresh_servers_and_the_backup_of_this_cluster() {
    use crate::restore::{Refusal, check_fresh, check_restored};

    let file = file("s1 s2 a3", "");
    let survived = || cluster("s1 s2 a3").with_fresh("s1 s2");
    assert_eq!(check_fresh(&file, &survived()), Ok(()));
    assert_eq!(check_fresh(&file, &cluster("s1 s2 a3").with_fresh("s1")), Err(Refusal::HasServer("s2".into())));
    let damaged = survived().with("s2", |machine| machine.entries = vec!["store".into()]);
    assert!(matches!(check_fresh(&file, &damaged), Err(Refusal::HasRemains { .. })));

    let mut restored = cluster("s1").machines["s1"].identity.clone().expect("a node");
    assert_eq!(check_restored(&file, &survived(), &restored), Ok(()));
    restored.cluster_id = "other".into();
    assert_eq!(check_restored(&file, &survived(), &restored), Err(Refusal::OtherCluster("a3".into())));
    restored.cluster = "test".into();
    assert_eq!(check_restored(&file, &survived(), &restored), Err(Refusal::OtherName("test".into())));
}

#[test]
fn a_restore_asks_only_about_members_that_the_file_has_dropped() {
    let restored = cluster("s1 a2 a3 a4 a5 a6").with_dead("a2").with_dead("a3").with_silent("a4").with_fresh("a4");
    let facts = restored.with_member("a2", |member| member.is_cast_out = true);
    let file = file("s1 a4 a6", "");

    let steps = plan(&file, &facts).expect("a plan").steps;
    let asked = steps.iter().filter(|step| step.is_destructive() && !crate::restore::is_implied(step, &file, &facts));
    assert_eq!(asked.map(|step| step.node.as_str()).collect::<Vec<_>>(), ["a3", "a5"]);
}

#[test]
fn a_name_or_a_machine_can_be_used_again() {
    let replaced = cluster("s1 a2").with_silent("a2").with_fresh("a2");
    assert_eq!(steps("s1 a2", &replaced), "remove agent a2, which does not respond; add agent a2");
    let first = plan(&file("s1 a2", ""), &replaced).expect("a plan").steps.remove(0);
    assert!(matches!(first.action, Action::Remove { uninstall: false, .. }), "that is the new machine");
    let interrupted = replaced.with("a2", |machine| machine.entries = vec!["pki".into()]);
    assert_eq!(steps("s1 a2", &interrupted), "add agent a2");
    let mut removed = cluster("s1 a2");
    removed.status.as_mut().expect("a status").members.remove("a2");
    assert_eq!(steps("s1 a2", &removed), "add agent a2, and set aside the state of its removed node");
}

#[test]
fn a_handwritten_unit_is_taken_over_without_losing_anything() {
    let by_hand = |lines: &str| {
        cluster("s1").with("s1", |machine| {
            let unit = format!("[Service]\nExecStart=/opt/phalanx server --dir /data --listen 192.0.2.1:7000 {lines}");
            machine.files = crate::machine::Files { unit, ..Default::default() };
            machine.dir = machine.settings().text("dir").expect("its directory").to_owned();
        })
    };
    let (plain, facts) = (file("s1", ""), by_hand("--join phx1.secret"));
    let step = steps_of(&plain, &facts);
    assert!(step.starts_with("restart server s1 (takes over") && !step.contains("secret"), "{step}");
    let new = facts.machines["s1"].wanted_files(&plain, &plain.hosts[0], HELP).expect("files");
    assert!(new.unit.starts_with(HEADER), "{}", new.unit);
    assert!(new.config.contains("\"/data\"") && new.config.contains("192.0.2.1:7000"), "{}", new.config);

    assert_refused(&plain, &by_hand("--runtime process"), "the file lacks: runtime");
    assert!(
        steps_of(&file("s1", "settings: {runtime: null}"), &by_hand("--runtime process")).contains("without runtime")
    );
    assert_refused(&plain, &by_hand("\nEnvironment=HTTPS_PROXY=proxy"), "move them to a drop-in");
    assert_refused(&plain, &by_hand("\nUser=phalanx"), "sets User");
    let script = by_hand("").with("s1", |machine| machine.files.unit = "ExecStart=/opt/start.sh".into());
    assert_refused(&plain, &script, "directly");
    assert!(plan(&plain, &by_hand("--api 0.0.0.0")).expect("a plan").warnings[0].contains("only on 192.0.2.1"));
    assert_refused(&plain, &by_hand("").with("s1", |machine| machine.drop_ins = "ExecStart=".into()), "drop-in");
}

#[test]
fn keys_reach_only_servers_and_only_some_files_restart_a_node() {
    let files = "files: {encryption.yaml: a, key: a, audit-policy.yaml: a, images/policy.yaml: a}";
    let mut changed = file("s1 w2 a3", files);
    changed.contents.insert("a".into(), b"secret".to_vec());
    let writes = "write key and encryption.yaml and images/policy.yaml on s1; write images/policy.yaml on a3";
    assert_eq!(steps_of(&changed, &cluster("s1 w2 a3")), format!("{writes}; restart server s1 (audit-policy.yaml)"));

    let with_key = |content: &'static [u8]| {
        cluster("s1 w2 a3").with("s1", |machine| {
            (machine.entries, machine.encryption) = (vec!["key".into()], "keys: [file: /var/lib/phalanx/key]".into());
            machine.checksums.insert("key".into(), crate::release::sha256(content).expect("a checksum"));
        })
    };
    assert!(steps_of(&changed, &with_key(b"secret")).starts_with("write encryption.yaml"));
    assert_refused(&changed, &with_key(b"older"), "add the new one under another name");
}

#[test]
fn an_unreachable_agent_is_skipped_unless_that_could_do_harm() {
    let skipping = |name: &str, mut facts: Facts| {
        facts.machines.remove(name);
        Facts { skipped: [(name.to_owned(), format!("{name}: no route"))].into(), ..facts }
    };

    let facts = skipping("a2", cluster("s1 a2").with_silent("a2").with_fresh("a3"));
    assert_eq!(steps("s1 a2 a3", &facts), "add agent a3");
    assert_eq!(plan(&file("s1 a2 a3", ""), &facts).expect("a plan").warnings, ["skipping a2: no route"]);
    assert_refused(&file("s1 a2", ""), &skipping("a2", Facts::default().with_fresh("s1")), "a2: no route");
    assert_refused(&file("s1 a3", ""), &skipping("a3", cluster("s1 a2")), "a2 is not removed");
}

#[test]
fn an_agent_with_an_expired_certificate_joins_again() {
    let expired = |name| cluster("s1 s2 s3 a4").with_down(name, true).with(name, |machine| machine.has_expired = true);
    assert_eq!(steps("s1 s2 s3 a4", &expired("a4")), "join agent a4 again, because its certificate has expired");
    assert_eq!(steps("s1 s2 s3 a4", &expired("s3")), "start server s3");
}

#[test]
fn a_new_taint_is_applied_before_the_restart() {
    let facts = Facts { nodes: [("s1".into(), json!({}))].into(), ..cluster("s1") };
    let facts = facts.with("s1", |machine| machine.help.push_str(" --node-taint"));
    let tainted = file("s1", "settings: {node-taint: 'use=db:NoSchedule'}");
    assert!(steps_of(&tainted, &facts).starts_with("taint s1 (use=db:NoSchedule); restart server s1"));
    assert!(plan(&tainted, &facts).expect("a plan").warnings[0].starts_with("every node has a taint"));
}

/// Returns the file after all hosts have moved to another subnet, and the facts from before.
fn renumbered(names: &str) -> (ClusterFile, Facts) {
    let mut file = file(names, "");
    let mut facts = cluster(names);
    for host in &mut file.hosts {
        let mut record = facts.machines[&host.name].identity.clone().expect("a node").member;
        record.transport = format!("{}:7443", host.address);
        facts.machines.values_mut().for_each(|machine| machine.members.push(record.clone()));
        host.address = format!("198.51.100.{}", &host.name[1..]).parse().expect("an address");
    }
    (file, facts)
}

#[test]
fn renumbered_voters_restart_with_each_others_addresses() {
    let (file, facts) = renumbered("s1 s2 w3 a4");
    let plan = plan(&file, &facts.with_down("s2", true).without_leader()).expect("a plan");

    assert!(plan.is_partial && plan.steps.len() == 3, "{plan:?}");
    assert!(plan.steps.iter().all(|step| matches!(step.action, Action::Update { .. })), "{plan:?}");
    let first = plan.steps[0].to_string();
    assert!(first.ends_with(r#"listen=198.51.100.1:7443, peer=["198.51.100.2","198.51.100.3"])"#), "{first}");
}

#[test]
fn a_renumbered_sole_server_restarts_before_its_agent_and_neither_does_twice() {
    let (file, facts) = renumbered("s1 a2");
    let updated = |facts: Facts, name: &str| {
        facts.with(name, |machine| {
            machine.files = machine.wanted_files(&file, file.host(name).expect("a host"), HELP).expect("files");
            machine.members.clear();
        })
    };

    // As left by 0.1.11, whose newest agent has its own address only in its identity.
    let facts = facts.with_silent("a2").with("a2", |machine| {
        machine.identity.as_mut().expect("a node").member = machine.members.pop().expect("its record");
    });
    assert_eq!(steps_of(&file, &facts), "restart server s1 (api=198.51.100.1:6443, listen=198.51.100.1:7443)");
    let facts = updated(facts, "s1");
    assert_eq!(steps_of(&file, &facts), r#"restart agent a2 (listen=198.51.100.2:7443, peer=["198.51.100.1"])"#);
    assert_eq!(steps_of(&file, &updated(facts, "a2")), "");
}

#[test]
fn the_rollback_of_a_renumbering_has_the_new_addresses_and_the_old_settings() {
    let (moved, facts) = renumbered("s1 a2");
    let facts = facts.with("a2", |machine| machine.files.config.push_str("runtime: process\n"));
    let machine = &facts.machines["a2"];

    let (old, config) = machine.readdressed(&moved, &moved.hosts[1]).expect("it has moved");
    assert_eq!(old.to_string(), "192.0.2.2");
    for part in ["198.51.100.2:7443", "198.51.100.1", "process", "overwrites this file"] {
        assert!(config.contains(part), "{config}");
    }

    let unchanged = file("s1 a2", "");
    assert_eq!(machine.readdressed(&unchanged, &unchanged.hosts[1]), None);
}
