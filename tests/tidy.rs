//! Checks the project's conventions in all source files and documents: file length, module headers, layering, private
//! dependencies, unsafe code, unsupervised tasks, unfinished code, machine-specific paths and broken links.
//!
//! This file must have no dependencies, so that a contributor who breaks a rule can easily read it. Each rule is also
//! tested with a deliberate violation. What each group may use comes only from the code map in `ARCHITECTURE.md`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

/// The maximum number of lines in a source file, unless its header justifies more.
const LINES_MAX: usize = 800;
/// The justification must be within this many lines of the start of the file.
const EXCUSE_LINES: usize = 10;
/// The prefix of the line that justifies a long file.
const EXCUSE: &str = "//! Long because";
/// Private dependencies, each with the path prefixes of the files that may use it.
const HIDDEN: [(&str, &[&str]); 2] =
    [("actix", &["actors/", "benches/actors", "benches/peers/"]), ("openraft", &["src/state/store/"])];
/// The files with unsafe code, each with its crate root, which denies it elsewhere. All other crates forbid it.
const UNSAFE: [(&str, &str); 7] = [
    ("src/system/sys/inherited.rs", "src/system/sys/lib.rs"),
    ("src/system/sys/memory.rs", "src/system/sys/lib.rs"),
    ("src/nodes/node/volumes/quota/kernel.rs", "src/nodes/node/lib.rs"),
    ("src/containers/runtime/oci/seccomp/install.rs", "src/containers/runtime/lib.rs"),
    ("src/containers/runtime/oci/syscalls.rs", "src/containers/runtime/lib.rs"),
    ("src/containers/runtime/reap.rs", "src/containers/runtime/lib.rs"),
    ("src/containers/runtime/signal.rs", "src/containers/runtime/lib.rs"),
];
/// Markers of unfinished code.
const FORBIDDEN: [&str; 4] = ["todo!(", "unimplemented!(", "dbg!(", "#[ignore"];
/// The only reasons to ignore a test: a part of `cargo xtask release-check` runs it, or another test does.
const RUN_ELSEWHERE: [&str; 2] = ["#[ignore = \"release-check ", "#[ignore = \"child process\"]"];
/// Machine-specific paths, which documents must not contain.
const MACHINE_PATHS: [&str; 2] = ["/tmp/", "/root/"];
/// The tasks and threads that may be spawned outside the supervision tree: path prefix, number of spawns, and reason.
/// The first matching prefix applies. Any other loop is a `ChildSpec::task`, a `ctx.spawn` or a `spawn_linked`.
const SPAWNS: &[(&str, usize, &str)] = &[
    ("src/cluster/embedded/", 12, "supervises embedded nodes, and runs calls on their threads or freezes them"),
    ("src/cluster/launcher/", 1, "per child process"),
    ("src/cluster/member/", 2, "per connection or request"),
    ("src/containers/containerd/", 6, "per container or stream; the poll of the optional containerd runtime"),
    ("src/traffic/data-plane/", 8, "a process with its threads and its link, all of which agent/data-plane supervises"),
    ("src/nodes/failover/", 2, "lease renewal, monitored by infra/leases; probes that end within a second"),
    (
        "src/api-server/gateway/",
        10,
        "per connection or request; the audit writer, which is monitored; the loops of a gateway without a node",
    ),
    ("src/api-server/operations/", 1, "per apply, which ends at its deadline even if its client has left"),
    ("src/containers/image/mock.rs", 1, "a registry for tests"),
    ("src/nodes/local/", 1, "per connection"),
    ("src/traffic/ingress/", 6, "per connection, tunnel or pool"),
    (
        "src/traffic/network/",
        14,
        "per connection or kernel call; listeners, linked to agent/listeners; the threads of a pod network",
    ),
    (
        "src/nodes/node/",
        6,
        "per plugin, log stream or finished pod; the start of the resolver; agent/data-plane's task",
    ),
    ("src/state/objects/", 1, "per cleanup of old versions"),
    ("src/entities/postgres/", 3, "per connection or request"),
    ("src/containers/runtime/", 9, "per container, exec or stream"),
    ("src/control/scheduler/", 1, "per batch of bindings"),
    ("src/system/security/", 1, "per connection"),
    ("src/nodes/sessions/", 6, "per session, registration or write"),
    ("src/entities/sharding/", 2, "per peer, on the transport's thread; owned by actors/pipes or by the peer's stream"),
    ("src/state/store/", 17, "Raft and its log, monitored by infra/store; per request or election"),
    ("src/system/sys/tasks.rs", 1, "`phalanx_sys::spawn`, whose callers are counted"),
    ("src/control/volumes/restic", 1, "per process of restic, which ends with its job"),
    ("transport/src/", 40, "its thread and main loops, monitored by infra/transport; per peer, connection or request"),
];
/// Code that may spawn freely: the supervisor itself, and commands, which do not run a node's loops.
const SPAWNS_FREELY: [&str; 2] = ["actors/", "src/cli/"];

/// Crates of `src/` that must not depend on certain others, even indirectly: the rule, the crates, and those others.
const INDEPENDENT: [(&str, &[&str], &[&str]); 4] = [
    ("the control plane knows no agent", &["acme", "controllers", "scheduler", "volumes"], &["node"]),
    ("the API server knows no controller", &["gateway", "sessions"], &["controllers", "scheduler"]),
    (
        "a client knows no server",
        &["cli-base", "cli-check", "cli-kubectl", "cli-ui"],
        &["backup", "controllers", "gateway", "launcher", "member", "membership", "node", "scheduler", "sessions"],
    ),
    ("only the agent knows the proxy", &["acme", "controllers", "gateway", "sessions", "volumes", "why"], &["ingress"]),
];

/// The group that all others may use.
const FOUNDATION: &str = "system";

/// The file that marks a crate's root directory.
const MANIFEST: &str = "Cargo.toml";

/// A file in the repository. Its path is relative to the root and separated by `/`.
struct Source {
    path: String,
    text: String,
}

/// A crate in `src/<group>/`.
struct Member<'a> {
    /// Without the prefix `phalanx-`.
    name: &'a str,
    group: &'a str,
    manifest: &'a str,
    /// The workspace crates that it needs outside its tests, with their lines in its manifest.
    dependencies: Vec<(usize, &'a str)>,
}

#[test]
fn repository_has_no_violations() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    walk(root, root, &mut sources);
    assert!(sources.iter().any(|source| source.path == "src/lib.rs"), "no sources found under {}", root.display());
    let violations = check(&sources);
    assert!(violations.is_empty(), "{} violations\n{}", violations.len(), violations.join("\n"));
}

#[test]
fn spawn_allowances_match_actual_counts() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    walk(root, root, &mut sources);
    sources.retain(|source| source.path.ends_with(".rs") && source.text.contains("spawn"));
    let counted = SPAWNS.iter().map(|entry| {
        let covered = sources.iter().filter(|source| allowance(&source.path) == Some(entry));
        (entry.0, covered.map(|source| spawns(source, &code(&source.text)).len()).sum())
    });
    let listed = SPAWNS.iter().map(|(prefix, allowed, _)| (*prefix, *allowed));
    assert_eq!(counted.collect::<Vec<(&str, usize)>>(), listed.collect::<Vec<_>>(), "update `SPAWNS`");
}

/// Cargo's test autodiscovery is off: a file that neither its parent module nor a manifest declares would never run.
#[test]
fn every_test_file_belongs_to_a_test_binary() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut sources = Vec::new();
    walk(root, root, &mut sources);
    let text_of = |path: String| sources.iter().find(|source| source.path == path).map(|source| &source.text);

    let is_lost = |path: &&str| {
        let module = path.trim_end_matches(".rs").trim_end_matches("/mod").trim_end_matches("/main");
        let Some((folder, name)) = module.rsplit_once('/').filter(|(_, name)| *name != "tests") else { return false };
        let parent = [".rs", "/mod.rs", "/main.rs"].into_iter().find_map(|file| text_of(format!("{folder}{file}")));
        let manifest = text_of(format!("{}{MANIFEST}", folder.trim_end_matches("tests")));

        let declares = |line: &str| line.ends_with(&format!("mod {name};")) && !line.contains("//");
        parent.is_some_and(|text| !text.lines().any(declares))
            && manifest.is_none_or(|text| !text.contains(&format!("[[test]]\nname = \"{name}\"\n\n")))
    };
    let paths = sources.iter().map(|source| source.path.as_str());
    let lost = paths.filter(|path| path.contains("tests/") && path.ends_with(".rs")).filter(is_lost);
    assert_eq!(lost.collect::<Vec<_>>(), Vec::<&str>::new(), "no module declares these files");
}

fn walk(root: &Path, folder: &Path, sources: &mut Vec<Source>) {
    let mut entries: Vec<PathBuf> =
        std::fs::read_dir(folder).expect("a readable folder").map(|entry| entry.expect("an entry").path()).collect();
    entries.sort();
    for path in entries {
        let name = path.file_name().map(|name| name.to_string_lossy().into_owned()).unwrap_or_default();
        // Skip the files of git, cargo and editors.
        if name.starts_with('.') || name.starts_with("target") || path.is_symlink() {
            continue;
        }
        if path.is_dir() {
            walk(root, &path, sources);
        } else if name.ends_with(".rs") || name.ends_with(".md") || name == MANIFEST {
            let relative = path.strip_prefix(root).expect("invariant: found below the root");
            let parts: Vec<_> = relative.iter().map(|part| part.to_string_lossy()).collect();
            let text = std::fs::read_to_string(&path).expect("a readable file of UTF-8");
            sources.push(Source { path: parts.join("/"), text });
        }
    }
}

// ---- the rules ------------------------------------------------------------------------------------------------------

/// Returns one line for each violation: `file:line: what is wrong`.
fn check(sources: &[Source]) -> Vec<String> {
    let crates: Vec<&str> = sources.iter().filter_map(|source| source.path.strip_suffix(MANIFEST)).collect();
    let (mut found, mut spawned) = (Vec::new(), Vec::new());
    for source in sources.iter().filter(|source| !source.path.ends_with(MANIFEST)) {
        if source.path.ends_with(".md") {
            documents(source, &mut found);
            links(source, sources, &mut found);
            continue;
        }
        let code = code(&source.text);
        length(source, &mut found);
        header(source, &mut found);
        words(source, &code, &mut found);
        exports(source, &code, &mut found);
        unsafe_code(source, &code, &crates, &mut found);
        spawned.extend(spawns(source, &code).into_iter().map(|line| (source.path.as_str(), line)));
    }
    supervision(&spawned, &mut found);
    let members = members(sources);
    groups(sources, &members, &mut found);
    independence(&members, &mut found);
    roles(sources, &mut found);
    found
}

fn report(found: &mut Vec<String>, path: &str, line: usize, what: impl std::fmt::Display) {
    found.push(format!("{path}:{line}: {what}"));
}

fn documents(source: &Source, found: &mut Vec<String>) {
    for (n, line) in source.text.lines().enumerate() {
        for path in MACHINE_PATHS.iter().filter(|path| line.contains(**path)) {
            report(found, &source.path, n + 1, format_args!("`{path}` is a machine-specific path"));
        }
    }
}

/// Checks that links to other documents and to headings resolve.
fn links(source: &Source, sources: &[Source], found: &mut Vec<String>) {
    for (n, line) in source.text.lines().enumerate() {
        for link in line.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let (page, heading) = link.split_once('#').unwrap_or((link, ""));
            if link.contains("://") || !(page.is_empty() || page.ends_with(".md")) {
                continue;
            }
            let path = if page.is_empty() { source.path.clone() } else { beside(&source.path, page) };
            let target = sources.iter().find(|other| other.path == path);
            let leads = |to: &Source| heading.is_empty() || headings(&to.text).any(|own| own == heading);
            if !target.is_some_and(leads) {
                report(found, &source.path, n + 1, format_args!("`{link}` is a broken link"));
            }
        }
    }
}

/// Resolves `page`, a link relative to `document`, to a path relative to the repository root.
fn beside(document: &str, page: &str) -> String {
    let mut parts: Vec<&str> = document.split('/').collect();
    parts.pop();
    for part in page.split('/') {
        if part == ".." {
            parts.pop();
        } else {
            parts.push(part);
        }
    }
    parts.join("/")
}

/// Returns the anchors of a document's headings.
fn headings(text: &str) -> impl Iterator<Item = String> {
    let titles = text.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    titles.map(|title| {
        let kept = title.chars().filter(|c| c.is_alphanumeric() || [' ', '-', '_'].contains(c));
        kept.map(|c| if c == ' ' { '-' } else { c.to_ascii_lowercase() }).collect()
    })
}

fn length(source: &Source, found: &mut Vec<String>) {
    let lines = source.text.lines().count();
    let excused = source.text.lines().take(EXCUSE_LINES).any(|line| line.starts_with(EXCUSE));
    if lines > LINES_MAX && !excused {
        let what =
            format!("{lines} lines, more than {LINES_MAX}: split it, or begin a line of its header with `{EXCUSE}`");
        report(found, &source.path, lines, what);
    }
}

fn header(source: &Source, found: &mut Vec<String>) {
    let module = ["src/", "actors/src/", "transport/src/"].iter().any(|folder| source.path.starts_with(folder));
    let test =
        source.path.ends_with("_test.rs") || source.path.ends_with("/tests.rs") || source.path.contains("/tests/");
    if module && !test && !source.text.starts_with("//!") {
        report(found, &source.path, 1, "no `//!` header: describe the module's purpose, constraints and callers");
    }
}

fn words(source: &Source, code: &str, found: &mut Vec<String>) {
    for word in FORBIDDEN {
        let is_run_elsewhere = |n: usize| {
            let line = source.text.lines().nth(n - 1).unwrap_or_default().trim_start();
            RUN_ELSEWHERE.iter().any(|attribute| line.starts_with(attribute))
        };
        for (n, _) in lines_with(code, word).filter(|(n, _)| !is_run_elsewhere(*n)) {
            report(found, &source.path, n, format_args!("`{word}` marks unfinished code"));
        }
    }
    for (name, homes) in HIDDEN.iter().filter(|(_, homes)| !homes.iter().any(|home| source.path.starts_with(home))) {
        for (n, _) in lines_with(code, name).filter(|(_, line)| idents(line).any(|(_, ident)| ident == *name)) {
            report(found, &source.path, n, format_args!("`{name}` is used outside {}", homes.join(", ")));
        }
    }
}

/// A glob would make every new `pub` item of a layer part of the public API.
fn exports(source: &Source, code: &str, found: &mut Vec<String>) {
    if !["src/lib.rs", "src/runtime.rs"].contains(&source.path.as_str()) {
        return;
    }

    for (n, _) in lines_with(code, "pub use phalanx_").filter(|(_, line)| line.contains('*')) {
        report(found, &source.path, n, "a glob re-exports a layer's internals; list the items");
    }
}

fn unsafe_code(source: &Source, code: &str, crates: &[&str], found: &mut Vec<String>) {
    // A layer's crate has no `src` directory: its `lib.rs` is next to its manifest.
    let root = ["src/lib.rs", "src/main.rs", "lib.rs", "build.rs"]
        .iter()
        .filter_map(|root| source.path.strip_suffix(root))
        .any(|folder| crates.contains(&folder));
    let denies = UNSAFE.iter().any(|(_, root)| *root == source.path);
    let rule = if denies { "#![deny(unsafe_code)]" } else { "#![forbid(unsafe_code)]" };
    if root && !code.lines().any(|line| line.trim() == rule) {
        report(found, &source.path, 1, format_args!("the crate root lacks `{rule}`"));
    }
    let allowed = !source.path.starts_with("src/") || UNSAFE.iter().any(|(home, _)| *home == source.path);
    for (n, line) in lines_with(code, "unsafe_code").filter(|_| !allowed) {
        if idents(line).any(|(_, ident)| ident == "unsafe_code") && !(root && line.trim() == rule) {
            let homes = UNSAFE.map(|(home, _)| home).join(", ");
            report(found, &source.path, n, format_args!("unsafe code is allowed only in {homes}"));
        }
    }
}

/// The lines on which product code spawns a task or thread that no actor owns.
fn spawns(source: &Source, code: &str) -> Vec<usize> {
    let path = source.path.as_str();
    let is_product = path.starts_with("src/") || path.starts_with("transport/src/");
    let is_test = path.ends_with("/tests.rs") || path.contains("/tests/");
    if !is_product || is_test || !code.contains("spawn") || SPAWNS_FREELY.iter().any(|free| path.starts_with(free)) {
        return Vec::new();
    }
    let code = without_tests(code);
    let calls = ["spawn(", "spawn_on(", "spawn_local("].into_iter().flat_map(|call| code.match_indices(call));
    let unsupervised = calls.filter(|(at, call)| {
        let (before, after) = (&code[..*at], &code[at + call.len()..]);
        let receiver = before.strip_suffix('.').or_else(|| before.strip_suffix("::")).map(str::trim_end);
        // A call without arguments starts a process, and a scoped thread is joined.
        receiver.is_some_and(|receiver| !receiver.ends_with("ctx") && !receiver.ends_with("scope"))
            && !after.starts_with(')')
    });
    unsupervised.map(|(at, _)| code[..at].matches('\n').count() + 1).collect()
}

fn allowance(path: &str) -> Option<&'static (&'static str, usize, &'static str)> {
    SPAWNS.iter().find(|(prefix, ..)| path.starts_with(prefix))
}

fn supervision(spawned: &[(&str, usize)], found: &mut Vec<String>) {
    for (path, line) in spawned {
        let count = spawned.iter().filter(|(other, _)| allowance(other) == allowance(path)).count();
        let (prefix, allowed, reason) = allowance(path).unwrap_or(&("this folder", 0, "it is not listed"));
        if count > *allowed {
            let what = format!(
                "one of {count} unsupervised spawns, and `SPAWNS` allows {allowed} in {prefix} ({reason}): \
                 run long-lived loops in the supervision tree"
            );
            report(found, path, *line, what);
        }
    }
}

/// Checks that each directory of `src/` is a group of the code map, and depends only on the groups that it may use.
fn groups(sources: &[Source], members: &[Member], found: &mut Vec<String>) {
    let map = sources.iter().find(|source| source.path == "ARCHITECTURE.md").map_or("", |source| &source.text);
    let usable = |group: &str| -> Option<Vec<&str>> {
        let row = map.lines().find(|line| line.starts_with(&format!("| `src/{group}/` |")))?;
        Some(row.trim_end_matches('|').rsplit('|').next()?.split('`').skip(1).step_by(2).collect())
    };

    for source in sources {
        let group = source.path.strip_prefix("src/").and_then(|path| Some(path.split_once('/')?.0));
        if let Some(group) = group.filter(|group| usable(group).is_none()) {
            report(found, &source.path, 1, format_args!("`src/{group}/` is not in the map of ARCHITECTURE.md"));
        }
    }

    for member in members {
        let own = member.group;
        for (line, name) in &member.dependencies {
            let Some(Member { group, .. }) = members.iter().find(|other| other.name == *name) else { continue };
            if ![own, FOUNDATION].contains(group) && usable(own).is_some_and(|usable| !usable.contains(group)) {
                let what = format!("`{name}` is in `{group}`, which `{own}` may not use according to ARCHITECTURE.md");
                report(found, member.manifest, *line, what);
            }
        }
    }
}

/// Checks that `src/README.md` links to each directory of each group, and to no other.
fn roles(sources: &[Source], found: &mut Vec<String>) {
    // If the page is missing, the links to it are reported.
    let Some(map) = sources.iter().find(|source| source.path == "src/README.md") else { return };
    let named: BTreeSet<&str> =
        map.text.split("](").skip(1).filter_map(|rest| rest.split_once(')')?.0.strip_suffix('/')).collect();
    let below_src = sources.iter().filter_map(|source| source.path.strip_prefix("src/"));
    let present: BTreeSet<&str> =
        below_src.filter_map(|path| Some(&path[..path.match_indices('/').nth(1)?.0])).collect();

    for name in named.symmetric_difference(&present) {
        let what = if present.contains(name) { "is not in this map" } else { "does not exist" };
        report(found, &map.path, 1, format_args!("`src/{name}/` {what}"));
    }
}

/// Checks [`INDEPENDENT`]. A violation is reported at the direct dependency that causes it.
fn independence(members: &[Member], found: &mut Vec<String>) {
    for (rule, crates, forbidden) in INDEPENDENT {
        for member in members.iter().filter(|member| crates.contains(&member.name)) {
            for (line, direct) in &member.dependencies {
                if let Some(reached) = forbidden.iter().find(|other| reaches(members, direct, other)) {
                    let what = format!("`{}` depends on `{reached}`, but {rule}", member.name);
                    report(found, member.manifest, *line, what);
                }
            }
        }
    }
}

/// Whether the crate `from` is `to` or depends on it. Cargo rejects cycles.
fn reaches(members: &[Member], from: &str, to: &str) -> bool {
    let mut next = members.iter().filter(|member| member.name == from).flat_map(|member| &member.dependencies);
    from == to || next.any(|(_, next)| reaches(members, next, to))
}

fn members(sources: &[Source]) -> Vec<Member<'_>> {
    let manifests = sources.iter().filter(|source| source.path.ends_with(MANIFEST));
    let members = manifests.filter_map(|source| {
        let (group, _) = source.path.strip_prefix("src/")?.split_once('/')?;
        let name = source.text.lines().find_map(|line| line.strip_prefix("name = \"phalanx-")?.strip_suffix('"'))?;
        Some(Member { name, group, manifest: &source.path, dependencies: dependencies(&source.text) })
    });
    members.collect()
}

fn dependencies(manifest: &str) -> Vec<(usize, &str)> {
    let mut found = Vec::new();
    let mut is_needed = false;
    for (n, line) in manifest.lines().enumerate() {
        if line.starts_with('[') {
            is_needed = line.ends_with("dependencies]") && !line.ends_with("dev-dependencies]");
        } else if is_needed && let Some(rest) = line.strip_prefix("phalanx-") {
            found.extend(rest.split(['.', ' ']).next().map(|other| (n + 1, other)));
        }
    }
    found
}

// ---- minimal Rust lexing --------------------------------------------------------------------------------------------

/// Returns the lines that contain `words`, with their numbers. A cheap filter: scanning every character of all sources
/// takes many seconds in a debug build.
fn lines_with<'a>(code: &'a str, words: &'a str) -> impl Iterator<Item = (usize, &'a str)> {
    let lines = if code.contains(words) { code } else { "" };
    lines.lines().enumerate().filter(move |(_, line)| line.contains(words)).map(|(n, line)| (n + 1, line))
}

/// Returns the identifiers and keywords, with their byte offsets.
fn idents(text: &str) -> impl Iterator<Item = (usize, &str)> {
    let mut at = 0;
    text.split(|c: char| c != '_' && !c.is_alphanumeric()).filter_map(move |word| {
        // The next word starts after this word and one separator character.
        let begin = at;
        at = begin + word.len() + text[begin + word.len()..].chars().next().map_or(0, char::len_utf8);
        (!word.is_empty()).then_some((begin, word))
    })
}

/// Returns `code` without its test modules. Line numbers are preserved.
fn without_tests(code: &str) -> String {
    let mut out = code.to_owned();
    while let Some((begin, end)) = test_module(&out) {
        let blank = "\n".repeat(out[begin..end].matches('\n').count());
        out.replace_range(begin..end, &blank);
    }
    out
}

fn test_module(code: &str) -> Option<(usize, usize)> {
    for (begin, attribute) in code.match_indices("#[cfg(test)]") {
        let rest = code[begin + attribute.len()..].trim_start();
        let Some(open) = rest.find(['{', ';']).filter(|at| rest.starts_with("mod ") && rest[*at..].starts_with('{'))
        else {
            continue;
        };
        let open = code.len() - rest.len() + open;
        let mut depth = 0;
        for (i, byte) in code[open..].bytes().enumerate() {
            match byte {
                b'{' => depth += 1,
                b'}' => depth -= 1,
                _ => {}
            }
            if depth == 0 {
                return Some((begin, open + i + 1));
            }
        }
        return Some((begin, code.len()));
    }
    None
}

/// Returns `text` with comments and the contents of literals blanked out. Line numbers are preserved.
fn code(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    // The unprocessed text, and the length that will be left of it at the end of the current line.
    let (mut rest, mut line_ends) = (text, text.len());
    while let Some(c) = rest.chars().next() {
        if rest.len() <= line_ends {
            let line = rest.find('\n').map_or(rest, |end| &rest[..=end]);
            line_ends = rest.len() - line.len();
            // Fast path: most lines have no comment and no literal.
            if !['/', '"', '\''].iter().any(|begins| line.contains(*begins)) {
                out.push_str(line);
                rest = &rest[line.len()..];
                continue;
            }
        }
        let before = out.chars().next_back();
        let length = if rest.starts_with("//") {
            rest.find('\n').unwrap_or(rest.len())
        } else if rest.starts_with("/*") {
            block_comment(rest)
        } else if c == '"' {
            quoted(rest)
        } else if c == 'r' && before.is_none_or(|c| c != '_' && (c == 'b' || !c.is_alphanumeric())) {
            raw_string(rest)
        } else if c == '\'' {
            character(rest)
        } else {
            0
        };
        if length == 0 {
            out.push(c);
            rest = &rest[c.len_utf8()..];
        } else {
            out.push(' ');
            out.extend(rest[..length].matches('\n'));
            rest = &rest[length..];
        }
    }
    out
}

fn block_comment(text: &str) -> usize {
    let mut depth = 0;
    let mut at = 0;
    while at < text.len() {
        if text[at..].starts_with("/*") {
            (depth, at) = (depth + 1, at + 2);
        } else if text[at..].starts_with("*/") {
            (depth, at) = (depth - 1, at + 2);
            if depth == 0 {
                return at;
            }
        } else {
            at += text[at..].chars().next().map_or(1, char::len_utf8);
        }
    }
    text.len()
}

fn quoted(text: &str) -> usize {
    let mut escaped = false;
    for (i, c) in text.char_indices().skip(1) {
        match c {
            _ if escaped => escaped = false,
            '\\' => escaped = true,
            '"' => return i + 1,
            _ => {}
        }
    }
    text.len()
}

/// The length of a raw string; 0 when there is none.
fn raw_string(text: &str) -> usize {
    let hashes = text[1..].chars().take_while(|c| *c == '#').count();
    if !text[1 + hashes..].starts_with('"') {
        return 0;
    }
    let end = format!("\"{}", "#".repeat(hashes));
    text[2 + hashes..].find(&end).map_or(text.len(), |at| 2 + hashes + at + end.len())
}

/// The length of a character literal; 0 for a lifetime.
fn character(text: &str) -> usize {
    let mut chars = text.char_indices().skip(1);
    match (chars.next(), chars.next()) {
        (Some((_, '\\')), Some(_)) => text[3..].find('\'').map_or(0, |at| at + 4),
        (Some(_), Some((i, '\''))) => i + 1,
        _ => 0,
    }
}

// ---- tests of the rules ---------------------------------------------------------------------------------------------

/// Returns the violations for a file `path` that contains `text`, in a repository with a minimal code map.
fn planted(path: &str, text: &str) -> Vec<String> {
    let map = "| `src/system/` | x | |\n| `src/model/` | x | |\n| `src/state/` | Not `control` | `model` |\n\
               | `src/control/` | x | |\n| `src/cli/` | x | `control` |\n";
    let source = |path: &str, text: &str| Source { path: path.into(), text: text.into() };
    check(&[
        source("ARCHITECTURE.md", map),
        source("Cargo.toml", ""),
        source("tools/x/Cargo.toml", ""),
        source("src/system/sys/Cargo.toml", &manifest("sys", "actors")),
        source("src/model/own/Cargo.toml", &manifest("own", "sys")),
        source("src/control/scheduler/Cargo.toml", &manifest("scheduler", "sys")),
        source("src/control/volumes/Cargo.toml", &manifest("volumes", "scheduler")),
        source(path, text),
    ])
}

/// Returns the manifest of a crate whose only dependency is in line 3.
fn manifest(name: &str, dependency: &str) -> String {
    format!("name = \"phalanx-{name}\"\n[dependencies]\nphalanx-{dependency} = {{ workspace = true }}\n")
}

#[track_caller]
fn finds(path: &str, text: &str, line: usize, what: &str) {
    let found = planted(path, text);
    assert_eq!(found.len(), 1, "{found:?}");
    assert!(found[0].starts_with(&format!("{path}:{line}: ")) && found[0].contains(what), "{found:?}");
}

#[track_caller]
fn passes(path: &str, text: &str) {
    assert_eq!(planted(path, text), Vec::<String>::new());
}

#[test]
fn tidy_detects_long_file_without_justification() {
    let long = |header: &str| format!("{header}\n{}", "fn f() {}\n".repeat(LINES_MAX));
    finds("src/model/api/x.rs", &long("//! X."), LINES_MAX + 1, "801 lines");
    finds("tests/x.rs", &long("//! X."), LINES_MAX + 1, "801 lines");
    passes("src/model/api/x.rs", &long("//! Long because it is a table."));
    passes("src/model/api/x.rs", &format!("//! X.\n{}", "fn f() {}\n".repeat(LINES_MAX - 1)));
}

#[test]
fn tidy_allows_ignoring_only_tests_that_run_elsewhere() {
    finds("tests/x.rs", "#[ignore = \"flaky\"]\n", 1, "unfinished");
    passes("tests/x.rs", "#[ignore = \"release-check long\"]\n");
}

#[test]
fn tidy_detects_missing_module_header() {
    finds("src/model/api/x.rs", "use std::fmt;\n", 1, "header");
    finds("actors/src/core/x.rs", "// A comment is none.\n", 1, "header");
    passes("src/model/api/x_test.rs", "use std::fmt;\n");
    passes("transport/tests/x.rs", "use std::fmt;\n");
}

#[test]
fn tidy_detects_dependency_on_a_group_that_may_not_be_used() {
    let store = "src/state/store/Cargo.toml";
    finds(store, &manifest("store", "scheduler"), 3, "`scheduler` is in `control`, which `state` may not use");
    passes(store, &manifest("store", "own"));
    passes(store, &manifest("store", "sys"));
    passes(store, &manifest("store", "scheduler").replace("[dep", "[dev-dep"));
    finds("src/other/x.rs", "//! X.\n", 1, "not in the map");
}

#[test]
fn tidy_detects_outdated_map_of_roles() {
    let map = "[a](system/sys/), [b](control/scheduler/), [c](control/volumes/)";
    finds("src/README.md", map, 1, "`src/model/own/` is not in this map");
    finds("src/README.md", &format!("{map}, [d](model/own/), [e](model/old/)"), 1, "`src/model/old/` does not exist");
    passes("src/README.md", &format!("{map}, [d](model/own/)"));
}

#[test]
fn tidy_detects_forbidden_dependency() {
    for direct in ["scheduler", "volumes"] {
        let what = "`cli-base` depends on `scheduler`, but a client knows no server";
        finds("src/cli/base/Cargo.toml", &manifest("cli-base", direct), 3, what);
        passes("src/cli/demo/Cargo.toml", &manifest("cli-demo", direct));
    }
}

#[test]
fn tidy_detects_exposed_private_dependency() {
    finds("src/model/api/x.rs", "//! X.\nuse actix::Addr;\n", 2, "`actix` is used outside");
    finds("transport/src/x.rs", "//! X.\nfn f(_: openraft::Raft) {}\n", 2, "`openraft` is used outside");
    passes("actors/src/x.rs", "//! X.\nuse actix::Addr;\n");
    passes("src/state/store/x.rs", "//! X.\nuse openraft::Raft;\n");
    passes("src/model/api/x.rs", "//! X, not actix.\nconst FILTER: &str = r#\"openraft=\"warn\"\"#;\n");
}

#[test]
fn tidy_detects_glob_export_of_a_layer() {
    let root = |export: &str| format!("//! X.\n#![forbid(unsafe_code)]\npub use phalanx_api::{export};\n");
    finds("src/lib.rs", &root("*"), 3, "list the items");
    passes("src/lib.rs", &root("{Kind, Status}"));
}

#[test]
fn tidy_detects_crate_that_allows_unsafe_code() {
    finds("tools/x/src/main.rs", "//! X.\nfn main() {}\n", 1, "forbid(unsafe_code)");
    finds("src/model/own/lib.rs", "//! X.\n// #![forbid(unsafe_code)]\n", 1, "forbid(unsafe_code)");
    finds("src/model/own/build.rs", "//! X.\nfn main() {}\n", 1, "forbid(unsafe_code)");
    finds("src/model/api/x.rs", "//! X.\n#![allow(unsafe_code)]\n", 2, "unsafe code is allowed only in");
    finds("src/model/api/x.rs", "//! X.\n#[expect(unsafe_code)]\nfn f() {}\n", 2, "unsafe code is allowed only in");
    passes("src/lib.rs", "//! X.\n#![forbid(unsafe_code)]\n");
    passes("src/model/api/mod.rs", "//! X.\n");
    passes("actors/src/lib.rs", "//! X.\n#![forbid(unsafe_code)]\n");
}

#[test]
fn tidy_detects_unsupervised_spawn() {
    let with = |call: &str| format!("//! X.\nfn f() {{ {call}; }}\n");
    for call in [
        "tokio::spawn(run())",
        "tasks.spawn(run())",
        "set.spawn_on(run(), &on)",
        "std::thread::spawn(run)",
        "Builder::new().spawn(run)",
    ] {
        finds("src/model/api/x.rs", &with(call), 2, "unsupervised");
        passes("src/model/api/x/tests.rs", &with(call));
        passes("src/model/api/x.rs", &format!("//! X.\n#[cfg(test)]\nmod tests {{ fn f() {{ {call}; }} }}\n"));
    }
    for call in [
        "ctx.spawn(run())",
        "spawn_linked(&on, run())",
        "task::spawn_blocking(run)",
        "command.spawn()",
        "scope.spawn(run)",
    ] {
        passes("src/model/api/x.rs", &with(call));
    }
    let (_, allowed, _) = allowance("src/state/store/x.rs").expect("listed");
    passes("src/state/store/x.rs", &with(&"tokio::spawn(run());".repeat(*allowed)));
    assert_eq!(planted("src/state/store/x.rs", &with(&"tokio::spawn(run());".repeat(allowed + 1))).len(), allowed + 1);
}

#[test]
fn tidy_detects_unfinished_code() {
    for word in FORBIDDEN {
        finds("src/model/api/x.rs", &format!("//! X.\nfn f() {{ {word}) }}\n"), 2, word);
        passes("src/model/api/x.rs", &format!("//! X. No {word}.\nconst X: &str = \"\\\"{word}\"; // {word}\n"));
    }
}

#[test]
fn tidy_detects_local_path_in_document() {
    finds("docs/x.md", "# X\nSee `/tmp/x`.\n", 2, "/tmp/");
    passes("docs/x.md", "# X\nSee `~/.kube/config`.\n");
}

#[test]
fn tidy_detects_broken_link() {
    finds("docs/x.md", "# X\nSee [y](y.md).\n", 2, "`y.md` is a broken link");
    finds("docs/x.md", "# X\nSee [y](#y) and [X](#x).\n", 2, "`#y` is a broken link");
    passes("docs/x.md", "# What's up?\nSee [it](#whats-up), [the map](../ARCHITECTURE.md), [a picture](x.png).\n");
    passes("docs/x.md", "# X\nSee [their page](https://example.org/x.md#y).\n");
}
