//! A program's actors as rows of `phalanx tree`.
//!
//! ```text
//! actors/lease/session/shards/sharded.wallet-3/ada    ──▶    …/shards/sharded.wallet/2 running in 2 shards
//! actors/lease/session/shards/sharded.wallet-7/bob
//! ```
//! The size of the result depends only on the number of names, and on the fixed children of the program's own trees. It
//! must never contain a key or a program's text, since users who may see the tree need not be allowed to see those.

use std::collections::BTreeMap;
use std::sync::Weak;

use phalanx_actors::__private::TreeRow;
use phalanx_actors::{ActorInfo, Exit, Kind, State, System};
use phalanx_sharding::Host;
use tokio::task::JoinError;

/// What precedes a shard in a path.
const SHARDS: &str = "/shards/";
/// The id of the actor that dispatches a shard's calls.
const DISPATCHER: &str = "@calls";
/// The row below which the program's own trees are shown.
const TREES: &str = "actors/trees";
/// The type of a supervisor whose children come and go, and may be named after keys.
const DYNAMIC: &str = "dynamic";
const WITHHELD: &str = "see the program's log";

/// The shards of one name, or a dynamic supervisor, which has none.
struct Folded {
    supervisor: ActorInfo,
    shards: usize,
    /// The sums of its actors.
    actors: Option<ActorInfo>,
    running: usize,
}

/// Returns the node's own tree, followed by that of its program's actors.
pub(crate) async fn rows(system: &System, host: Option<&Weak<Host>>) -> Result<Vec<TreeRow>, JoinError> {
    let mut rows = TreeRow::all(system);

    if let Some(host) = host.and_then(Weak::upgrade) {
        // It visits every entity. The decisions of its supervisors are left out, because they name keys.
        let folded = phalanx_sys::spawn_blocking(move || {
            let mut rows = fold(host.system().tree());
            rows.extend(fold_trees(host.trees()));
            sort(&mut rows);
            rows
        });
        rows.extend(folded.await?.into_iter().map(TreeRow::new));
    }
    Ok(rows)
}

/// Replaces the shards of each name, and everything below them, with two rows. Parents must precede their children.
fn fold(tree: Vec<ActorInfo>) -> Vec<ActorInfo> {
    let mut rows = Vec::new();
    let mut names: BTreeMap<String, Folded> = BTreeMap::new();

    for row in tree.into_iter().map(without_text) {
        let Some((parent, below)) = row.path.split_once(SHARDS) else {
            rows.push(row);
            continue;
        };
        let (shard, actor) = below.split_once('/').unwrap_or((below, ""));
        let kind = shard.rsplit_once('-').map_or(shard, |(kind, _)| kind);
        let path = format!("{parent}{SHARDS}{kind}");

        if actor.is_empty() {
            let supervisor = ActorInfo { path: path.clone(), ..row };
            names.entry(path).or_insert(Folded { supervisor, shards: 0, actors: None, running: 0 }).shards += 1;
        } else if actor != DISPATCHER
            && !actor.contains('/')
            && let Some(folded) = names.get_mut(&path)
        {
            folded.add(row);
        }
    }

    rows.extend(names.into_values().flat_map(Folded::into_rows));
    sort(&mut rows);
    rows
}

/// Moves the program's own trees below [`TREES`], and replaces all below each dynamic supervisor with one row.
fn fold_trees(mut trees: Vec<ActorInfo>) -> Vec<ActorInfo> {
    sort(&mut trees);
    let moved = trees.into_iter().map(|row| ActorInfo { path: format!("{TREES}/{}", row.path), ..without_text(row) });
    let mut moved = moved.peekable();

    let mut rows = Vec::new();
    while let Some(row) = moved.next() {
        if row.kind != Kind::Supervisor || row.type_name != DYNAMIC {
            rows.push(row);
            continue;
        }

        let prefix = format!("{}/", row.path);
        let mut folded = Folded { supervisor: row, shards: 0, actors: None, running: 0 };
        while let Some(below) = moved.next_if(|next| next.path.starts_with(&prefix)) {
            if !below.path[prefix.len()..].contains('/') {
                folded.add(below);
            }
        }
        rows.extend(folded.into_rows());
    }
    rows
}

/// Puts each row directly before those below it.
fn sort(rows: &mut [ActorInfo]) {
    rows.sort_by(|a, b| a.path.split('/').cmp(b.path.split('/')));
}

impl Folded {
    fn add(&mut self, actor: ActorInfo) {
        self.running += usize::from(actor.state == State::Running);
        let Some(sum) = &mut self.actors else {
            self.actors = Some(actor);
            return;
        };

        if actor.state == State::Running {
            sum.state = State::Running;
        }
        sum.uptime_ms = sum.uptime_ms.max(actor.uptime_ms);
        sum.restarts = sum.restarts.saturating_add(actor.restarts);
        sum.queue_len += actor.queue_len;
        sum.queue_max = sum.queue_max.saturating_add(actor.queue_max);
        sum.messages += actor.messages;
        sum.dropped += actor.dropped;
        sum.last_exit = sum.last_exit.take().or(actor.last_exit);
        sum.stuck = sum.stuck.take().or(actor.stuck);
    }

    fn into_rows(self) -> impl Iterator<Item = ActorInfo> {
        let Self { supervisor, shards, actors, running } = self;
        let path = match shards {
            0 => format!("{}/{running} running", supervisor.path),
            1 => format!("{}/{running} running in 1 shard", supervisor.path),
            _ => format!("{}/{running} running in {shards} shards", supervisor.path),
        };

        let none = || ActorInfo { kind: Kind::Worker, type_name: String::new(), ..supervisor.clone() };
        let actors = ActorInfo { path, id: None, ..actors.unwrap_or_else(none) };
        [supervisor, actors].into_iter()
    }
}

/// Removes the text of exit reasons, which can contain keys and state.
fn without_text(row: ActorInfo) -> ActorInfo {
    let last_exit = row.last_exit.map(|exit| match exit {
        Exit::Normal | Exit::Shutdown | Exit::Killed | Exit::Ignore => exit,
        Exit::ShutdownWith(_) => Exit::Shutdown,
        Exit::Panic { location, .. } => Exit::Panic { message: WITHHELD.into(), location },
        _ => Exit::Error(WITHHELD.into()),
    });
    ActorInfo { last_exit, last_exits: Vec::new(), ..row }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn row(path: &str) -> ActorInfo {
        let row = json!({
            "path": path, "kind": Kind::Worker, "type_name": "T", "state": State::Running, "id": 1, "uptime_ms": 1,
            "restarts": 0, "last_exit": Exit::Error("private".into()), "queue_len": 1, "queue_max": 8, "messages": 2,
        });
        serde_json::from_value(row).expect("a row")
    }

    #[test]
    fn shards_and_entities_are_folded_and_reveal_nothing() {
        let mut tree = vec![row("actors"), row("actors/shards"), row("actors/shards/singleton.top")];
        for shard in 0..3 {
            let shard = format!("actors/shards/sharded.my-wallet-{shard}");
            tree.extend([row(&shard), row(&format!("{shard}/@calls"))]);
            tree.extend((0..100).map(|key| row(&format!("{shard}/private{key}"))));
            tree.push(row(&format!("{shard}/private0/shards/private-1")));
        }

        let rows = fold(tree);
        let paths: Vec<&str> = rows.iter().map(|row| row.path.trim_start_matches("actors/shards/")).collect();
        let wallets = ["sharded.my-wallet", "sharded.my-wallet/300 running in 3 shards"];
        assert_eq!(paths[2..], [wallets, ["singleton.top", "singleton.top/0 running in 1 shard"]].concat());
        assert_eq!((rows[3].queue_len, rows[3].messages), (300, 600));
        assert!(!json!(rows).to_string().contains("private"));
    }

    #[test]
    fn the_dynamic_children_of_a_tree_are_folded_and_reveal_nothing() {
        let dynamic = ActorInfo { kind: Kind::Supervisor, type_name: DYNAMIC.into(), ..row("chat/users") };
        let below = ["chat/users/private1", "chat/users/private1/private", "chat/users/private2"].map(row);
        let trees = [vec![row("chat"), row("chat/users-index"), dynamic], below.into()].concat();

        let rows = fold_trees(trees);
        let paths: Vec<&str> = rows.iter().map(|row| row.path.trim_start_matches(TREES)).collect();
        assert_eq!(paths, ["/chat", "/chat/users", "/chat/users/2 running", "/chat/users-index"]);
        assert!(!json!(rows).to_string().contains("private"));
    }
}
