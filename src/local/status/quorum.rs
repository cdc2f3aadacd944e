//! Quorum health for `phalanx status`: which servers vote and respond, how many more failures the cluster tolerates,
//! and what to do about problems.
//!
//! These are pure functions of the nodes' status reports. The leader's report takes precedence,
//! because a lagging server could make the cluster look safer than it is.

use phalanx_api::reports::Writers;
use phalanx_store::RESERVE_BYTES;
use serde_json::{Value, json};

use super::NodeAnswer;

/// The replication lag, in log entries, up to which no warning is shown.
const BEHIND_MAX: u64 = 1_000;
/// A server with less free disk space than this gets a warning.
const FREE_MIB_MIN: u64 = 256;

/// Returns the witnesses in a node's member list.
pub fn witnesses(answer: Option<&Value>) -> Vec<&str> {
    let members = answer.and_then(|answer| answer["members"].as_array()).into_iter().flatten();
    members.filter(|member| !member["witnessId"].is_null()).filter_map(|member| member["name"].as_str()).collect()
}

/// Summarizes the quorum as a JSON object, or null if no server has reported the voters.
///
/// - `voters`, `witnesses`: their names.
/// - `voteless`: live servers without a vote.
/// - `silent`: voters that do not respond or are rejected by the cluster.
/// - `startable`: whether all silent voters are local nodes of `up`.
/// - `frozen`: the pids of silent voters whose process is still running.
/// - the fields of [`Writers`].
/// - `led`: whether there is a leader.
/// - `outdated`: without a leader, the servers that cannot be elected; see [`outdated`].
/// - `behind`: the lag, in log entries, of each lagging server.
/// - `freeMiB`: the free space of each server that is low on it.
pub fn stand(leading: Option<&Value>, nodes: &[NodeAnswer]) -> Value {
    // Without a leader, use the report with the highest term.
    let answers = || nodes.iter().filter_map(report_of);
    let knows = leading.or_else(|| answers().max_by_key(|answer| answer["store"]["term"].as_u64()));
    let Some(voters) = knows.and_then(|answer| answer["store"]["votes"].as_array()) else { return Value::Null };
    let voters: Vec<&str> = voters.iter().filter_map(Value::as_str).collect();
    if voters.is_empty() {
        return Value::Null;
    }
    let witnesses: Vec<&str> = witnesses(knows).into_iter().filter(|name| voters.contains(name)).collect();
    // Servers on other machines were not queried, so use the leader's lease table for them.
    let leases = leading.and_then(|answer| answer["leases"].as_array());
    let is_lost =
        |name: &str| leases.is_some_and(|all| all.iter().any(|one| one["node"] == name && one["state"] == "Lost"));
    let is_silent = |name: &str| match nodes.iter().find(|node| node.name == name) {
        Some(node) if !node.is_hidden() => report_of(node).is_none(),
        _ => is_lost(name),
    };
    let silent: Vec<&str> = voters.iter().copied().filter(|name| is_silent(name)).collect();
    // The process state is known only for local nodes of `up`.
    let is_down = |node: &&NodeAnswer| node.running.is_some() && node.answer.is_none() && silent.contains(&&*node.name);
    let down: Vec<&NodeAnswer> = nodes.iter().filter(is_down).collect();
    let hanging = down.iter().filter(|node| node.running == Some(true));
    let frozen: Vec<i64> = hanging.filter_map(|node| node.pid).collect();
    let is_stuck = |answer: &Value| answer["store"]["stuck"] == true;
    let stuck: Vec<&str> =
        answers().filter(|answer| is_stuck(answer)).filter_map(|answer| answer["name"].as_str()).collect();
    let stuck: Vec<&str> = voters.iter().copied().filter(|name| stuck.contains(name)).collect();
    // A leader that cannot write its log transfers leadership, so it is not reported as full.
    let full = leading.filter(|answer| answer["store"]["readOnly"].is_string() && !is_stuck(answer));
    let full = full.and_then(|answer| answer["name"].as_str()).map(str::to_owned);
    let members = knows.and_then(|answer| answer["members"].as_array()).into_iter().flatten();
    let servers = members.filter(|member| !member["serverId"].is_null()).filter_map(|member| member["name"].as_str());
    let voteless: Vec<&str> = servers.filter(|name| !voters.contains(name) && !is_silent(name)).collect();
    let (all, able) = (signed(voters.len()), signed(voters.len() - silent.len() - stuck.len()));
    let last = leading.and_then(|answer| answer["store"]["applied"].as_u64());
    let behind: serde_json::Map<String, Value> = nodes
        .iter()
        .filter_map(|node| {
            // A server that cannot write its log is not catching up.
            let answer = report_of(node).filter(|answer| !is_stuck(answer))?;
            let behind = last?.saturating_sub(answer["store"]["applied"].as_u64()?);
            (behind > BEHIND_MAX).then(|| (node.name.clone(), behind.into()))
        })
        .collect();
    let short: serde_json::Map<String, Value> = nodes
        .iter()
        .filter_map(|node| {
            let free = node.answer.as_ref()?["store"]["freeBytes"].as_u64()? >> 20;
            (free < FREE_MIB_MIN).then(|| (node.name.clone(), free.into()))
        })
        .collect();
    let spare = able - (all / 2 + 1);
    // A node with a lease has a leader. A voter that was not queried may have one that the local nodes cannot reach.
    let is_any = |fenced: bool| answers().any(|answer| answer["fenced"] == fenced);
    let is_asked = |name: &&str| nodes.iter().any(|node| node.name == **name);
    let is_led = is_any(false) || !is_any(true) || !voters.iter().all(is_asked);
    let outdated = if is_led { Vec::new() } else { outdated(&voters, &witnesses, &silent, nodes) };
    let mut stand = json!({
        "voters": voters,
        "voteless": voteless,
        "witnesses": witnesses,
        "silent": silent,
        "startable": down.len() == silent.len(),
        "frozen": frozen,
        "led": is_led,
        "outdated": outdated,
        "behind": behind,
        "freeMiB": short,
    });

    let writers = json!(Writers { spare, stuck: stuck.into_iter().map(str::to_owned).collect(), full });
    for (field, value) in writers.as_object().into_iter().flatten() {
        stand[field] = value.clone();
    }
    stand
}

/// Returns a node's report, unless the cluster rejects the node as an old copy of a member, whose view is stale.
fn report_of(node: &NodeAnswer) -> Option<&Value> {
    node.answer.as_ref().filter(|answer| answer["keptOut"].is_null())
}

/// Returns the responding servers if none of them can be elected, because each lacks entries that a witness has
/// acknowledged and since discarded. A server that has those entries, or can get them from the witness, is elected
/// shortly.
fn outdated<'a>(voters: &[&'a str], witnesses: &[&str], silent: &[&str], nodes: &[NodeAnswer]) -> Vec<&'a str> {
    let end = |name: &str, of_log: &str| -> Option<Vec<u64>> {
        let answer = nodes.iter().find(|node| node.name == name)?.answer.as_ref()?;
        answer["store"][of_log].as_array()?.iter().map(Value::as_u64).collect()
    };
    let kept_from = witnesses.iter().filter_map(|name| end(name, "logBegins")).max();
    let lacks_some = |name: &&str| end(name, "logEnds").is_some_and(|ends| Some(ends) < kept_from);
    let servers = voters.iter().copied().filter(|name| !witnesses.contains(name) && !silent.contains(name));
    let servers: Vec<&str> = servers.collect();
    if servers.iter().all(lacks_some) { servers } else { Vec::new() }
}

/// Returns false if the cluster is known to reject writes.
pub fn can_write(stand: &Value) -> bool {
    stand["led"] != false && stand["spare"].as_i64().is_none_or(|spare| spare >= 0)
}

/// Returns whether [`problems`] already explains how to bring back this unresponsive voter.
pub fn is_missed(stand: &Value, name: &str) -> bool {
    let each = |key: &str| stand[key].as_array().into_iter().flatten();
    let is_reported = match stand["spare"].as_i64() {
        Some(spare) if spare < 0 => true,
        Some(_) if !can_write(stand) => each("outdated").next().is_some(),
        spare => spare == Some(0),
    };
    is_reported && each("silent").any(|one| one == name)
}

fn signed(count: usize) -> i64 {
    i64::try_from(count).unwrap_or(i64::MAX)
}

/// Explains how to restart unresponsive servers. The `frozen` processes must be killed first. `is_startable` means that
/// all are local nodes of `up`.
fn start(silent: &[&str], frozen: &[String], is_startable: bool) -> String {
    let with = match silent {
        _ if !is_startable => String::new(),
        [one] => format!(" with `phalanx chaos start {one}`"),
        _ => ", each with `phalanx chaos start NODE`".to_owned(),
    };
    let start = format!("start {} again{with}", silent.join(", "));
    match frozen {
        [] => start,
        frozen => format!("kill what is frozen or hung with `kill -9 {}`, and {start}", frozen.join(" ")),
    }
}

/// Returns the advice for servers that cannot write their log.
fn unwritable(stuck: &[&str]) -> String {
    match stuck {
        [one] => format!("the disk of {one} hangs or rejects writes: free up space there, or repair it"),
        several => {
            format!("the disks of {} hang or reject writes: free up space there, or repair them", several.join(", "))
        }
    }
}

/// Returns one line of advice per quorum problem.
pub fn problems(stand: &Value) -> Vec<String> {
    let names = |key: &str| stand[key].as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>();
    let each = |key: &str| stand[key].as_object().into_iter().flatten();
    let (voters, witnesses, silent, stuck) = (names("voters"), names("witnesses"), names("silent"), names("stuck"));
    let behind = each("behind").map(|(name, entries)| format!("{name} is {entries} writes behind and is catching up"));
    let (can_write, outdated, spare) = (can_write(stand), names("outdated"), stand["spare"].as_i64());
    // Servers that get a more specific line below get no low-space warning.
    let reports_stuck = spare.is_some_and(|spare| spare < 0 || (spare == 0 && can_write && silent.is_empty()));
    let is_reported = |name: &str| (can_write && stand["full"] == name) || (reports_stuck && stuck.contains(&name));
    let reserve = RESERVE_BYTES >> 20;
    let short = each("freeMiB").filter(|(name, _)| !is_reported(name)).map(|(name, free)| {
        format!(
            "the disk of {name}'s store has {free} MiB left, and should have {FREE_MIB_MIN}: below {reserve} MiB it rejects new data; free up space there"
        )
    });
    let mut lines: Vec<String> = behind.chain(short).collect();
    let frozen = stand["frozen"].as_array().into_iter().flatten().map(Value::to_string).collect::<Vec<_>>();
    let is_startable = stand["startable"] == true;
    let start = start(&silent, &frozen, is_startable);
    if let (Some(leader), true) = (stand["full"].as_str(), can_write) {
        lines.push(format!(
            "nothing new can be written, only deletions and small changes: the disk of the leader {leader} is full; free up space there"
        ));
    }
    match spare {
        Some(spare) if spare < 0 => {
            let (able, all) = (voters.len() - silent.len() - stuck.len(), voters.len());
            let does = if stuck.is_empty() { "answer" } else { "can write" };
            let mut line =
                format!("nothing can be written: {able} of {all} voting servers {does}, and a quorum needs more than half");
            if !stuck.is_empty() {
                line.push_str(&format!("; {}", unwritable(&stuck)));
            }
            if !silent.is_empty() {
                line.push_str(&match is_startable {
                    true => format!("; {start}"),
                    false => format!(
                        ". Check the network between the servers first, then {start}; only if they are permanently lost, see `phalanx recover`"
                    ),
                });
            }
            lines.push(line);
        }
        Some(_) if !outdated.is_empty() => {
            let (own, witness) = (outdated.join(", "), witnesses.join(", "));
            let whole = silent.iter().copied().filter(|name| !witnesses.contains(name)).collect::<Vec<_>>().join(", ");
            lines.push(format!(
                "nothing can be written: {own} lacks writes that only {whole} has; {start}. Only if {whole} is permanently lost, stop {witness} and {own}, and run `phalanx recover` on {own}"
            ));
        }
        // A leader that is paused for lack of memory grants no leases, but accepts writes.
        Some(_) if !can_write && stand["paused"] == true => {}
        Some(_) if !can_write => lines.push(
            "nothing can be written without a leader: servers that can reach each other elect one within seconds. If this persists, check the network between them".into(),
        ),
        Some(0) if !silent.is_empty() => {
            let or = if is_startable { "" } else { ", or replace it, see `phalanx node remove`" };
            lines.push(format!("losing one more server would stop all writes: {start}{or}"));
        }
        Some(0) if !stuck.is_empty() => {
            lines.push(format!("losing one more server would stop all writes: {}", unwritable(&stuck)));
        }
        _ => {}
    }
    let whole: Vec<&str> = voters.into_iter().filter(|name| !witnesses.contains(name)).collect();
    let able: Vec<&str> =
        whole.iter().copied().filter(|name| !silent.contains(name) && !stuck.contains(name)).collect();
    if let ([alone], true) = (&able[..], can_write && whole.len() > 1 && !witnesses.is_empty()) {
        lines.push(format!("new writes are stored only on the disk of {alone}: a witness keeps no data"));
    }
    lines
}

/// Returns advice on the number of voters, unless [`problems`] has something more urgent.
pub fn note(stand: &Value) -> Option<String> {
    let names = |key: &str| stand[key].as_array().into_iter().flatten().filter_map(Value::as_str).collect::<Vec<_>>();
    let has_no_spare = stand["spare"] == 0;
    let is_any_out = !names("silent").is_empty() || !names("stuck").is_empty();
    if !can_write(stand) || !names("outdated").is_empty() || (has_no_spare && is_any_out) {
        return None;
    }

    let voters = names("voters");
    let witnesses = names("witnesses");
    let voteless = names("voteless").join(" or ");
    Some(match voters.len() {
        1 if has_no_spare && !voteless.is_empty() => format!(
            "only {} votes, and without it nothing can be written: give {voteless} a vote with `phalanx server promote`",
            voters[0]
        ),
        2 if has_no_spare && !voteless.is_empty() => format!(
            "only {} vote, and writes need both: give {voteless} a vote with `phalanx server promote`",
            voters.join(" and ")
        ),
        2 if has_no_spare && witnesses.is_empty() => {
            "two servers vote, and writes need both: add a third, or a witness on a small machine with `phalanx server --witness`".into()
        }
        count if !witnesses.is_empty() && count.is_multiple_of(2) => format!(
            "{count} voters tolerate no more failures than {}: a witness ({}) is meant for two servers; add a server, or remove the witness",
            count - 1,
            witnesses.join(", ")
        ),
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn advice(stand: &Value) -> Vec<String> {
        problems(stand).into_iter().chain(note(stand)).collect()
    }

    /// `behind` is both the lag of `n2` and its free space in MiB.
    fn standing(servers: u64, silent: &[&str], behind: u64) -> Value {
        let names: Vec<String> = (1..=servers).map(|n| format!("n{n}")).collect();
        let node = |name: &String| {
            let applied = if name == "n2" { 5_000 - behind } else { 5_000 };
            let free = if name == "n2" && behind > 0 { behind << 20 } else { 1 << 40 };
            let store = json!({"term": 3, "votes": names, "applied": applied, "freeBytes": free});
            let answer = (!silent.contains(&name.as_str())).then(|| json!({"name": name, "store": store}));
            NodeAnswer { name: name.clone(), server: true, running: None, pid: None, answer }
        };
        let nodes: Vec<NodeAnswer> = names.iter().map(node).collect();
        stand(nodes[0].answer.as_ref(), &nodes)
    }

    #[test]
    fn status_warns_when_quorum_is_at_risk_and_when_it_is_lost() {
        for (servers, silent, behind, spare, says) in [
            (1, &[][..], 0, 0, None),
            (2, &[], 0, 0, Some("two servers vote, and writes need both")),
            (3, &[], 0, 1, None),
            (3, &["n3"], 0, 0, Some("losing one more server would stop all writes: start n3 again")),
            (3, &["n2", "n3"], 0, -1, Some("nothing can be written: 1 of 3 voting servers answer")),
            (4, &[], 0, 1, None),
            (5, &["n4"], 0, 1, None),
            (3, &[], 1_500, 1, Some("n2 is 1500 writes behind")),
            (3, &[], 100, 1, Some("the disk of n2's store has 100 MiB left, and should have 256: below 32 MiB")),
        ] {
            let stand = standing(servers, silent, behind);
            assert_eq!(stand["spare"], spare, "{servers} without {silent:?}");
            let advice = advice(&stand);
            assert_eq!(advice.len(), usize::from(says.is_some()), "{advice:?}");
            assert!(says.is_none_or(|says| advice[0].starts_with(says)), "{advice:?}");
        }
    }

    #[test]
    fn servers_with_unwritable_logs_do_not_count_for_quorum() {
        let standing = |stuck: &[&str], silent: &[&str]| {
            let names = ["n1", "n2", "n3"];
            let node = |name: &&str| {
                let reason = stuck.contains(name).then_some("no room");
                let (stuck, free) = (reason.is_some(), reason.map(|_| 0));
                let store = json!({"term": 1, "votes": names, "readOnly": reason, "stuck": stuck, "freeBytes": free});
                let answer = (!silent.contains(name)).then(|| json!({"name": name, "store": store}));
                NodeAnswer { name: (*name).to_owned(), server: true, running: None, pid: None, answer }
            };
            let nodes = names.each_ref().map(node);
            let stand = stand(nodes[0].answer.as_ref(), &nodes);
            (stand["spare"].as_i64(), advice(&stand).join("\n"))
        };
        let too_few = "nothing can be written: 1 of 3 voting servers can write, and a quorum needs more than half";
        let room = "the disks of n1, n2 hang or reject writes: free up space there, or repair them";
        assert_eq!(standing(&["n1", "n2"], &[]), (Some(-1), format!("{too_few}; {room}")));
        let next =
            "losing one more server would stop all writes: the disk of n2 hangs or rejects writes: free up space there";
        let (spare, says) = standing(&["n2"], &[]);
        assert!(spare == Some(0) && says.starts_with(next), "{says}");
        let (spare, says) = standing(&["n2"], &["n3"]);
        assert!(spare == Some(-1) && says.starts_with(too_few) && says.contains("then start n3 again"), "{says}");
    }

    #[test]
    fn a_leader_with_a_full_disk_is_reported_as_blocking_writes() {
        let says = |read_only: Option<&str>| {
            let free = read_only.map(|_| 20 << 20);
            let store = json!({"term": 1, "votes": ["n1"], "readOnly": read_only, "stuck": false, "freeBytes": free});
            let answer = Some(json!({"name": "n1", "store": store}));
            let node = NodeAnswer { name: "n1".into(), server: true, running: None, pid: None, answer };
            advice(&stand(node.answer.as_ref(), std::slice::from_ref(&node)))
        };
        assert!(says(None).is_empty());
        let said = says(Some("no room"));
        assert!(said.len() == 1 && said[0].starts_with("nothing new can be written"), "{said:?}");
        assert!(said[0].contains("the leader n1"), "{said:?}");
    }

    #[test]
    fn a_stale_server_copy_is_ignored_and_counts_as_missing() {
        let votes = ["n1", "n2", "n3"];
        let node = |name: &str, applied: Option<u64>, kept_out: Option<&str>| {
            let store = json!({"term": 1, "votes": votes, "applied": applied});
            let answer = applied.map(|_| json!({"name": name, "store": store, "keptOut": kept_out}));
            NodeAnswer { name: name.to_owned(), server: true, running: Some(true), pid: Some(7), answer }
        };
        let copy = || node("n3", Some(5), Some("an older copy"));
        let nodes = [node("n1", Some(5_000), None), node("n2", Some(5_000), None), copy()];
        let says = advice(&stand(nodes[0].answer.as_ref(), &nodes));
        let next = "losing one more server would stop all writes: start n3 again, or replace it";
        assert!(says.len() == 1 && says[0].starts_with(next), "{says:?}");
        assert!(stand(None, &[node("n1", None, None), node("n2", None, None), copy()]).is_null(), "they are well");
    }

    #[test]
    fn a_server_accessible_only_to_another_user_is_not_reported_lost() {
        let node = |name: &str, running, is_asked: bool| {
            let answer = is_asked.then(|| json!({"name": name, "store": {"term": 1, "votes": ["n1", "n2", "n3"]}}));
            NodeAnswer { name: name.to_owned(), server: true, running, pid: Some(7), answer }
        };
        let nodes = [node("n1", Some(true), true), node("n2", Some(true), true), node("n3", None, false)];
        let stand = stand(nodes[0].answer.as_ref(), &nodes);
        assert_eq!((&stand["spare"], advice(&stand)), (&json!(1), vec![]));
    }

    #[test]
    fn a_partitioned_server_is_not_advised_first_to_continue_alone() {
        let says = advice(&standing(3, &["n2", "n3"], 0)).join("\n").to_lowercase();
        let at = ["check the network", "start n2, n3 again", "only if they are permanently lost", "`phalanx recover`"];
        let at = at.map(|words| says.find(words));
        assert!(at.is_sorted() && at[0].is_some(), "{says}");
    }

    #[test]
    fn servers_of_up_get_a_start_command_and_frozen_ones_must_be_killed_first() {
        let says = |servers: usize, frozen: &[&str]| {
            let names = ["n1", "n2", "n3", "n4", "n5"];
            let names = &names[..servers];
            let node = |name: &&str| {
                let answer = (*name < "n3").then(|| json!({"name": name, "store": {"term": 1, "votes": names}}));
                let is_running = answer.is_some() || frozen.contains(name);
                let pid = is_running.then_some(7);
                NodeAnswer { name: (*name).to_owned(), server: true, running: Some(is_running), pid, answer }
            };
            let nodes: Vec<NodeAnswer> = names.iter().map(node).collect();
            advice(&stand(None, &nodes)).join("\n")
        };
        let next = "losing one more server would stop all writes";
        assert_eq!(says(3, &[]), format!("{next}: start n3 again with `phalanx chaos start n3`"));
        let too_few = "nothing can be written: 2 of 5 voting servers answer, and a quorum needs more than half";
        let start = "start n3, n4, n5 again, each with `phalanx chaos start NODE`";
        assert_eq!(says(5, &[]), format!("{too_few}; {start}"));
        let end = "kill what is frozen or hung with `kill -9 7 7`";
        assert_eq!(says(5, &["n3", "n4"]), format!("{too_few}; {end}, and {start}"));
    }

    #[test]
    fn two_servers_and_a_witness_tolerate_one_loss_and_an_even_total_gets_a_warning() {
        let standing = |servers: &[&str], silent: &[&str]| {
            let votes: Vec<&str> = servers.iter().copied().chain(["w"]).collect();
            let answer = |name: &&str| {
                let store = json!({"term": 3, "votes": votes, "applied": 5});
                let members = json!([{"name": "n1", "serverId": 1}, {"name": "w", "witnessId": 3}]);
                (!silent.contains(name)).then(|| json!({"name": name, "store": store, "members": members}))
            };
            let node = |name: &&str| NodeAnswer {
                name: (*name).to_owned(),
                server: *name != "w",
                running: None,
                pid: None,
                answer: answer(name),
            };
            let nodes: Vec<NodeAnswer> = votes.iter().map(node).collect();
            let stand = stand(nodes.iter().find_map(|node| node.answer.as_ref()), &nodes);
            (stand["spare"].as_i64(), advice(&stand))
        };
        assert_eq!(standing(&["n1", "n2"], &[]), (Some(1), vec![]));
        let (spare, says) = standing(&["n1", "n2"], &["n1"]);
        assert_eq!((spare, says.len()), (Some(0), 2), "{says:?}");
        assert!(says[0].contains("start n1 again") && says[1].contains("only on the disk of n2"), "{says:?}");
        let (spare, says) = standing(&["n1", "n2"], &["w"]);
        assert_eq!((spare, says.len()), (Some(0), 1), "{says:?}");
        for servers in [&["n1"][..], &["n1", "n2", "n3"]] {
            let says = standing(servers, &[]).1;
            assert!(says.len() == 1 && says[0].contains("meant for two servers"), "{says:?}");
        }
    }

    #[test]
    fn with_quorum_but_no_leader_status_reports_what_each_server_lacks() {
        let says = |fenced: bool, ends: u64| {
            let votes = ["n1", "n2", "w"];
            let answer = |name: &str, begins: u64, ends: u64| {
                let log = |index: u64| [2, 1, index];
                let store = json!({"term": 3, "votes": votes, "logBegins": log(begins), "logEnds": log(ends)});
                let members = json!([{"name": "w", "witnessId": 3}]);
                Some(json!({"name": name, "fenced": fenced, "store": store, "members": members}))
            };
            let answers = [("n1", answer("n1", 0, ends)), ("n2", None), ("w", answer("w", 700, 900))];
            let node = |(name, answer): (&str, Option<Value>)| NodeAnswer {
                name: name.to_owned(),
                server: name != "w",
                running: None,
                pid: None,
                answer,
            };
            let stand = stand(None, &answers.map(node));
            (can_write(&stand), advice(&stand))
        };
        let lacking = "nothing can be written: n1 lacks writes that only n2 has; start n2 again. Only if n2 is permanently lost, stop w and n1, and run `phalanx recover` on n1";
        assert_eq!(says(true, 699), (false, vec![lacking.to_owned()]));
        // The witness still has the missing entries.
        let (writes, said) = says(true, 700);
        assert!(!writes && said.len() == 1 && said[0].contains("without a leader"), "{said:?}");
        let (writes, said) = says(false, 699);
        assert!(writes && said[0].starts_with("losing one more server"), "{said:?}");
    }

    #[test]
    fn a_non_voting_third_server_is_reported_when_two_vote() {
        let server = |id: u64| json!({"name": format!("n{id}"), "serverId": id});
        let members = json!([server(1), server(2), server(3), {"name": "w", "witnessId": 4}, {"name": "a"}]);
        for other in ["n2", "w"] {
            let answer = Some(json!({"name": "n1", "members": members, "store": {"term": 1, "votes": ["n1", other]}}));
            let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: None, answer };
            let stand = stand(node.answer.as_ref(), std::slice::from_ref(&node));
            let says = advice(&stand);
            let voteless = if other == "n2" { "n3" } else { "n2 or n3" };
            let wanted = format!(
                "only n1 and {other} vote, and writes need both: give {voteless} a vote with `phalanx server promote`"
            );
            assert_eq!(says, [wanted]);
        }
    }

    #[test]
    fn non_voting_servers_are_reported_when_only_one_votes() {
        for (servers, voteless) in [(1, None), (2, Some("n2")), (3, Some("n2 or n3"))] {
            let members: Vec<Value> =
                (1..=servers).map(|id| json!({"name": format!("n{id}"), "serverId": id})).collect();
            let answer = Some(json!({"name": "n1", "members": members, "store": {"term": 1, "votes": ["n1"]}}));
            let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: None, answer };
            let stand = stand(node.answer.as_ref(), std::slice::from_ref(&node));
            let wanted = voteless.map(|voteless| {
                format!(
                    "only n1 votes, and without it nothing can be written: give {voteless} a vote with `phalanx server promote`"
                )
            });
            assert_eq!(advice(&stand), Vec::from_iter(wanted));
        }
    }

    #[test]
    fn servers_that_were_not_queried_are_not_reported_unresponsive() {
        let answer = Some(json!({"name": "n1", "store": {"term": 1, "votes": ["n1", "far", "away"]}}));
        let node = NodeAnswer { name: "n1".into(), server: true, running: Some(true), pid: None, answer };
        let stand = stand(node.answer.as_ref(), std::slice::from_ref(&node));
        assert!(advice(&stand).is_empty(), "{stand}");
    }

    #[test]
    fn no_quorum_advice_is_given_when_servers_report_nothing() {
        assert!(stand(None, &[]).is_null());
        assert!(advice(&Value::Null).is_empty());
        // A report from an older version.
        let answer = Some(json!({"name": "n1", "store": {"term": 1, "voters": 1}}));
        let node = NodeAnswer { name: "n1".into(), server: true, running: None, pid: None, answer };
        assert!(stand(None, &[node]).is_null());
    }
}
