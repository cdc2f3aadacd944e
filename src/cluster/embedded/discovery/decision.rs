//! Decides from the peers' answers whether a member with an empty directory joins, founds or waits. Pure.

use std::net::IpAddr;

use serde::{Deserialize, Serialize};

/// What a member reports about itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Identity {
    /// Random for each start. A member finds its own entry in the list by it.
    pub id: String,
    pub name: String,
    /// The digest of the member's sorted peer list.
    pub list: String,
    pub state: State,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(super) enum State {
    /// It has never had a cluster, and has never begun to found or join one.
    New,
    /// It has begun to found a cluster, which nobody can have joined yet.
    Founding,
    /// It has begun to join a cluster, or is restarting.
    Joining,
    /// It is a running server, and issues join tokens.
    Server,
    /// It is a running server without contact to a leader.
    NoQuorum,
    Agent,
    /// A state of a later version.
    #[serde(other)]
    Unknown,
}

/// The answer of one entry of the peer list.
#[derive(Clone, Debug)]
pub(super) struct Answer {
    pub peer: Identity,
    /// The local address of the connection.
    pub local_ip: IpAddr,
    /// Whether the entry resolves to several addresses, each of which may be another machine.
    pub is_ambiguous: bool,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision<'a> {
    /// Join through this entry.
    Join(&'a str),
    Found,
    /// Ask again. Holds what the member is waiting for.
    Wait(String),
}

/// `answers` has every entry of the sorted peer list, unless one of them is a server.
pub(super) fn decide<'a>(me: &Identity, answers: &[(&'a str, Result<Answer, String>)]) -> Decision<'a> {
    let answered = || answers.iter().filter_map(|(entry, answer)| Some((*entry, &answer.as_ref().ok()?.peer)));
    if let Some((entry, _)) = answered().find(|(_, peer)| peer.state == State::Server) {
        return Decision::Join(entry);
    }
    let obstacle = |entry: &str, Answer { peer, is_ambiguous, .. }: &Answer| {
        let twin = answered().find(|(other, same)| *other != entry && same.name == peer.name);
        Some(match (peer.state, twin) {
            (State::Agent, _) => "it is an agent; list only servers".to_owned(),
            (State::NoQuorum, _) => "its cluster has no quorum".to_owned(),
            (State::Founding, _) if peer.id != me.id => "it is founding the cluster".to_owned(),
            (State::Joining | State::Unknown, _) => "it belongs to a cluster, but is not serving yet".to_owned(),
            _ if peer.list != me.list => "it has a different peer list".to_owned(),
            _ if *is_ambiguous => "it resolves to several addresses; list each machine separately".to_owned(),
            (_, Some((other, same))) if same.id == peer.id => format!("it is the same process as {other}"),
            (_, Some((other, _))) => format!("it has the same name as {other}: {}", peer.name),
            (_, None) => return None,
        })
    };
    let missing = answers.iter().filter_map(|(entry, answer)| {
        let why = answer.as_ref().map_or_else(|why| Some(why.clone()), |answer| obstacle(entry, answer))?;
        Some(format!("peer {entry} ({why})"))
    });
    let missing: Vec<String> = missing.collect();
    match answered().next() {
        Some((_, first)) if missing.is_empty() && first.id == me.id => Decision::Found,
        Some((entry, _)) if missing.is_empty() => Decision::Wait(format!("peer {entry} to found the cluster")),
        _ => Decision::Wait(missing.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    type Answers = Vec<(&'static str, Result<Answer, String>)>;

    fn new(name: &str) -> Identity {
        Identity { id: name.into(), name: name.into(), list: "abc".into(), state: State::New }
    }

    /// Three new peers, with a change to the answer at index `at`.
    fn answers(at: usize, change: impl FnOnce(&mut Answer)) -> Answers {
        let answer = |name| Answer { peer: new(name), local_ip: [127, 0, 0, 1].into(), is_ambiguous: false };
        let mut answers: Answers = ["a", "b", "c"].map(|name| (name, Ok(answer(name)))).into();
        change(answers[at].1.as_mut().expect("an answer"));
        answers
    }

    fn reason(answers: &Answers) -> String {
        match decide(&new("a"), answers) {
            Decision::Wait(why) => why,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn only_the_first_entry_founds() {
        let all = answers(0, |_| ());
        assert_eq!(decide(&new("a"), &all), Decision::Found);
        for other in ["b", "unlisted"] {
            assert_eq!(decide(&new(other), &all), Decision::Wait("peer a to found the cluster".into()));
        }
    }

    #[test]
    fn any_server_is_joined_even_if_other_peers_are_missing() {
        let mut all = answers(2, |c| c.peer.state = State::Server);
        all[1].1 = Err("refused".into());
        assert_eq!(decide(&new("a"), &all), Decision::Join("c"));
    }

    #[test]
    fn nothing_is_founded_unless_every_peer_is_new() {
        for state in [State::Founding, State::Joining, State::NoQuorum, State::Agent, State::Unknown] {
            assert!(reason(&answers(1, |b| b.peer.state = state)).starts_with("peer b ("), "{state:?}");
        }
        let mut all = answers(0, |_| ());
        all[2].1 = Err("refused".into());
        assert_eq!(reason(&all), "peer c (refused)");
    }

    #[test]
    fn an_interrupted_founder_resumes_but_an_interrupted_joiner_never_founds() {
        assert_eq!(decide(&new("a"), &answers(0, |a| a.peer.state = State::Founding)), Decision::Found);
        assert!(reason(&answers(0, |a| a.peer.state = State::Joining)).starts_with("peer a ("));
    }

    #[test]
    fn a_misconfigured_list_founds_nothing() {
        assert_eq!(reason(&answers(1, |b| b.peer.list = "ab".into())), "peer b (it has a different peer list)");
        assert!(reason(&answers(1, |b| b.peer = new("a"))).contains("the same process as b"));
        assert!(reason(&answers(1, |b| b.peer.name = "a".into())).contains("the same name as b"));
        assert!(reason(&answers(0, |a| a.is_ambiguous = true)).contains("several addresses"));
    }
}
