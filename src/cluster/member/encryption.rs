//! Encryption at rest. Each server polls `encryption.yaml`, and the leader re-encrypts the store to match it.
//!
//! ```text
//!   every server   the file changes ──▶ reload its keys ──▶ announce their IDs to the other servers
//!   the leader     the resources or the first key change ──▶ once all servers list that key first, rewrite the data
//!   every server   the data is rewritten ──▶ erase the earlier values from its files ──▶ announce that
//! ```
//! Keys can be rotated without downtime: put the new key first in each server's file, and remove the old key when
//! `phalanx encryption` shows that it is unused.
//!
//! If a key source is unavailable, a running server keeps the key that it has loaded, and a starting server still loads
//! the other keys. An invalid file keeps a new server from creating or joining a cluster, because it would write plain text
//! to its disk. An existing server starts regardless, so that a typo cannot take a cluster down.
//!
//! The saved state of actors is encrypted whenever anything is.
//!
//! The store does the encryption. Keys are never logged.

use std::collections::BTreeMap;
use std::fs::Metadata;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use phalanx_api::Kinds;
use phalanx_api::validate::{dns_label, dns_subdomain};
use phalanx_backup::encryption_keys;
use phalanx_local::layout::NodeDir;
use phalanx_local::status::{Kind, MissingKey};
use phalanx_objects::VERSIONS_PREFIX;
use phalanx_security::at_rest::EncryptionFile;
use phalanx_sharding::DATA_PREFIXES;
use phalanx_store::{
    Consistency, RangeRequest, ReplicatedStore, SecretKey, Store, StoreError, Txn, is_unencrypted_copy,
};
use phalanx_sys::errors::{Cause, in_one_line};
use phalanx_sys::files::or_last_valid;
use serde_json::{Map, Value, json};

use crate::{MemberError, Shared};

/// How often a server reloads its file and keys.
const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// Every this many polls, the leader rewrites values from servers that had missed a change.
const REWRITE_POLLS: u32 = 6;
/// How many unencrypted copies a server reports. Others appear as these are removed.
const COPIES_MAX: usize = 20;
/// Without this key, a leader of 0.1.12 may leave the state of actors in plain text, or decrypt it.
const ACTORS_KEY: &str = "/phalanx/encrypts-actors";
const NO_KEYS: &str = "it lists no keys; add one under `keys:`, or set `resources: []` to encrypt nothing";

/// The store prefixes to encrypt (`None` without a file), or the error in the file.
type Covered = Result<Option<Vec<String>>, String>;

/// The contents of a server's `encryption.yaml`.
struct Loaded {
    /// The keys that could be loaded.
    keys: Vec<SecretKey>,
    /// Why the other keys could not be loaded.
    missing: Option<String>,
    covered: Covered,
}

async fn read(path: &Path) -> Result<Loaded, String> {
    let Some(file) = EncryptionFile::read(path).map_err(|error| error.to_string())? else {
        return Ok(Loaded { keys: Vec::new(), missing: None, covered: Ok(None) });
    };
    let here = |why: String| format!("{}: {why}", path.display());
    let (keys, missing) = encryption_keys(&file).await;
    let missing = missing.map(|why| here(why.to_string()));
    Ok(Loaded { keys, missing, covered: covered_by(&file).map(Some).map_err(here) })
}

fn covered_by(file: &EncryptionFile) -> Result<Vec<String>, String> {
    match prefixes(&file.resources) {
        Ok(covered) if file.keys.is_empty() && !covered.is_empty() => Err(NO_KEYS.to_owned()),
        covered => covered,
    }
}

/// Checks the text of the file, without loading its keys.
pub(crate) fn check(text: &str) -> Result<(), Cause> {
    let file: EncryptionFile = phalanx_yaml::read(text)?;
    for (index, key) in file.keys.iter().enumerate() {
        let sources = [key.file.is_some(), key.env.is_some(), key.command.is_some()];
        if sources.into_iter().filter(|is_set| *is_set).count() != 1 {
            return Err(format!("keys[{index}]: set exactly one of file, env and command").into());
        }
    }
    covered_by(&file)?;
    Ok(())
}

/// Returns the last valid version of the file while it cannot be parsed.
fn last_valid(path: &Path) -> Option<EncryptionFile> {
    let load = |text: std::io::Result<String>| match text {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
        text => Ok::<_, Cause>(Some(phalanx_yaml::read::<EncryptionFile>(&text?)?)),
    };
    let (file, fault) = or_last_valid(path, phalanx_yaml::file, load).ok()?;
    fault.and(file)
}

/// Fails the first start of a server whose file is invalid or has an unavailable key.
pub(super) async fn check_at_first_start(dir: &NodeDir) -> Result<(), MemberError> {
    match read(&dir.encryption()).await {
        Err(why) | Ok(Loaded { missing: Some(why), .. } | Loaded { covered: Err(why), .. }) => {
            Err(MemberError::Encryption(why))
        }
        Ok(_) => Ok(()),
    }
}

/// Loads the keys in the server's file into the store. Without a file, the store has no keys.
///
/// # Errors
/// Fails if a key is unavailable. The store then keeps its current keys and adds the available ones.
pub(super) async fn load_keys(dir: &NodeDir, store: &ReplicatedStore) -> Result<Covered, String> {
    // After a restart, the store has no keys to keep.
    if let Some(file) = last_valid(&dir.encryption()) {
        let (known, _) = encryption_keys(&file).await;
        store.hold_more_keys(known).await.map_err(|error| format!("{}: {error}", dir.store().display()))?;
    }

    let Loaded { keys, missing, covered } = read(&dir.encryption()).await?;
    let held = match missing {
        None => store.hold_keys(keys).await,
        Some(_) => store.hold_more_keys(keys).await,
    };
    held.map_err(|error| format!("{}: {error}", dir.store().display()))?;
    missing.map_or(Ok(covered), Err)
}

/// Returns the error in this server's file or keys, if any.
fn fault(taken: &Result<Covered, String>) -> Option<&String> {
    match taken {
        Err(why) | Ok(Err(why)) => Some(why),
        Ok(Ok(_)) => None,
    }
}

/// Polls the file for as long as the server runs.
pub(super) async fn follow(member: Shared) {
    let mut logged: Option<String> = None;
    let mut scanned = Scanned::default();
    for round in 0..=u32::MAX {
        let polled = poll(&member, round % REWRITE_POLLS == 0).await;
        // This needs no key, so it also runs after a failed poll.
        let erased = erase(&member, &mut scanned).await;
        let outcome = polled.and(erased.map_err(|error| in_one_line(&error)));
        // Log each error only once.
        if let Some(why) = outcome.as_ref().err().filter(|why| logged.as_ref() != Some(*why)) {
            tracing::warn!(why, "encryption at rest does not match {} yet", member.me.dir.encryption().display());
        }
        logged = outcome.err();
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn poll(member: &Shared, rewrites: bool) -> Result<(), String> {
    let server = member.as_server()?;
    let store = &server.store;
    let taken = load_keys(&member.me.dir, store).await;
    member.problems.set(Kind::Encryption, fault(&taken).cloned());
    // This precedes the keys, so that a new cluster encrypts everything in one step.
    let readiness = if encrypts(&taken) { mark(store, ACTORS_KEY).await } else { Ok(()) };
    // Announce first, so that this server is not made leader for a key that it had before a restart.
    let announcement = match taken {
        Ok(_) => store.tell_keys().await,
        Err(_) => store.tell_some_keys().await,
    };
    // A leader that lacks the key, for any reason, transfers leadership to a server that has it.
    if store.is_heard() {
        store.give_lead_to_key().await.map_err(|error| error.to_string())?;
    }
    let covered = taken?;
    readiness.and(announcement).map_err(|error| error.to_string())?;
    let covered = covered?;
    if !store.is_heard() {
        return Ok(());
    }
    if let Some(prefixes) = covered {
        store.encrypt(with_actors(prefixes)).await.map_err(|error| error.to_string())?;
    }
    if rewrites {
        store.rewrite().await.map_err(|error| error.to_string())?;
    }
    Ok(())
}

/// Why earlier plain text may still be in this server's files.
#[derive(Debug, thiserror::Error)]
enum PlainTextError {
    /// The search for unencrypted copies has ended early.
    #[error("cannot search for unencrypted copies")]
    Search(#[from] tokio::task::JoinError),
    /// The store cannot erase its files, or record that.
    #[error("cannot erase earlier plain text yet")]
    Store(#[from] phalanx_store::EraseError),
}

/// Erases the values that encryption has replaced from this server's files.
async fn erase(member: &Shared, scanned: &mut Scanned) -> Result<(), PlainTextError> {
    let Some(server) = member.server.as_deref() else { return Ok(()) };
    let store = &server.store;
    let prefixes = store.encrypted_prefixes();
    if prefixes.is_empty() {
        return Ok(());
    }
    if scanned.prefixes != prefixes {
        *scanned = Scanned { prefixes, backups: BTreeMap::new() };
    }

    let dir = member.me.dir.0.clone();
    let mut known = std::mem::take(scanned);
    let found = tokio::task::spawn_blocking(move || (unencrypted_copies(&dir, &mut known), known)).await;
    let (copies, known) = found?;
    *scanned = known;

    // The result says nothing about a prefix that was added during the scan.
    if scanned.prefixes != store.encrypted_prefixes() {
        return Ok(());
    }
    Ok(store.erase_replaced(copies).await?)
}

/// Remembers which backups have plain text under the prefixes, so that a poll does not read them again.
#[derive(Default)]
struct Scanned {
    prefixes: Vec<String>,
    /// By path, size and time of the last change.
    backups: BTreeMap<(PathBuf, u64, Option<SystemTime>), bool>,
}

/// Returns the backups with plain text that upgrades have left in a server's directory, and all stores that recoveries
/// have replaced, whose logs are not searched. Only an operator knows whether they are still needed. Blocks.
fn unencrypted_copies(dir: &Path, scanned: &mut Scanned) -> Vec<String> {
    let entries = |dir: &Path| std::fs::read_dir(dir).into_iter().flatten().flatten();
    let stores = entries(dir).filter(|entry| entry.file_name().to_string_lossy().starts_with("store.before-"));
    let mut paths: Vec<String> = stores.map(|entry| entry.path().display().to_string()).collect();

    let known = std::mem::take(&mut scanned.backups);
    for path in entries(&dir.join("backups")).map(|entry| entry.path()) {
        let Some(file) = path.metadata().ok().filter(Metadata::is_file) else { continue };
        let version = (path.clone(), file.len(), file.modified().ok());
        let verdict = known.get(&version).copied().or_else(|| is_unencrypted_copy(&path, &scanned.prefixes).ok());
        scanned.backups.extend(verdict.map(|is_unencrypted| (version, is_unencrypted)));

        // An unreadable file may have plain text.
        if verdict.unwrap_or(true) {
            paths.push(path.display().to_string());
        }
    }

    paths.sort();
    paths.truncate(COPIES_MAX);
    paths
}

/// Returns whether this server's file asks for any encryption.
fn encrypts(taken: &Result<Covered, String>) -> bool {
    matches!(taken, Ok(Ok(Some(prefixes))) if !prefixes.is_empty())
}

/// Adds the prefixes of the actors' state, if anything is encrypted.
fn with_actors(mut prefixes: Vec<String>) -> Vec<String> {
    if !prefixes.is_empty() {
        prefixes.extend(DATA_PREFIXES.map(str::to_owned));
    }
    prefixes
}

/// Creates an empty key, unless it exists.
async fn mark(store: &ReplicatedStore, key: &str) -> Result<(), StoreError> {
    if store.get(key, Consistency::Local).await?.0.is_none() {
        store.txn(Txn::put(key, "")).await?;
    }
    Ok(())
}

/// Returns `{"encrypted"}` for the saved state of actors. Null if there is none.
async fn actors_report(store: &ReplicatedStore, prefixes: &[String]) -> Value {
    let [states, _] = DATA_PREFIXES;
    let first = RangeRequest { keys_only: true, ..RangeRequest::prefix(states).limit(1) };
    if store.range(first, Consistency::Local).await.is_ok_and(|page| page.kvs.is_empty()) {
        return Value::Null;
    }

    json!({"encrypted": prefixes.iter().any(|prefix| prefix == states)})
}

/// Returns the store prefixes of these resources and of their previous versions.
fn prefixes(resources: &[String]) -> Result<Vec<String>, String> {
    let kinds = Kinds::builtin();
    // Reject names that no CRD can have: they would match nothing, and silently leave data in plain text.
    let can_be =
        |plural: &str, group: &str| dns_label(plural).is_ok() && dns_subdomain(group).is_ok() && group.contains('.');
    let prefix = |name: &String| match (name.as_str(), name.split_once('.')) {
        ("*", _) => Ok("/registry/".to_owned()),
        (name, group) => match (kinds.by_any_name(name), group) {
            (Some(kind), _) => Ok(kind.storage_prefix()),
            // A custom resource.
            (None, Some((plural, group))) if can_be(plural, group) => Ok(format!("/registry/{group}/{plural}/")),
            _ => Err(format!(
                "there is no resource {name:?}; specify a custom resource with its group, as in widgets.example.com"
            )),
        },
    };
    let now: Vec<String> = resources.iter().map(prefix).collect::<Result<_, String>>()?;
    let before: Vec<String> = now.iter().map(|prefix| format!("{VERSIONS_PREFIX}{prefix}")).collect();
    Ok([now, before].concat())
}

/// Returns the key that this server lacks, if any.
pub(super) fn lacks_key(store: &ReplicatedStore) -> Option<MissingKey> {
    store.lacking_key().map(|id| MissingKey::new(id.clone(), store.holders(&id)))
}

/// Returns the report for `phalanx encryption`. With `forget`, first deletes the objects that can no longer be
/// decrypted.
pub(super) async fn encryption_report(member: &Shared, forget: bool) -> Result<Value, String> {
    let store = &member.as_server()?.store;
    let taken = load_keys(&member.me.dir, store).await;
    let removed = match (forget, &taken) {
        (false, _) => Vec::new(),
        // The key may be only temporarily unavailable.
        (true, Err(why)) => return Err(format!("nothing was removed, because some keys are unavailable: {why}")),
        (true, Ok(_)) => store.forget_closed().await.map_err(|error| in_one_line(&error))?,
    };
    let now = store.encryption().await.map_err(|error| in_one_line(&error))?;
    let actors = actors_report(store, &now.prefixes).await;
    let wants = encrypts(&taken);
    let next = now.held.first().filter(|first| wants && now.key.as_ref() != Some(*first));
    // Decrypted values stay in memory, even if their key is gone.
    let is_held = |key: &&String| now.held.contains(*key) || now.closed.contains_key(*key) || now.encrypted == 0;
    let leaves = now.key.as_ref().filter(|key| !is_held(key));
    let closed: Map<String, Value> = now.closed.iter().map(|(key, of)| (key.clone(), json!(names(of)))).collect();
    let holders: Map<String, Value> = now.closed.keys().map(|key| (key.clone(), json!(store.holders(key)))).collect();
    let prefixes = now.prefixes.iter().filter(|prefix| !prefix.starts_with(VERSIONS_PREFIX));
    let prefixes = prefixes.filter(|prefix| !DATA_PREFIXES.contains(&prefix.as_str()));
    Ok(json!({
        "prefixes": prefixes.collect::<Vec<_>>(),
        "actors": actors,
        "key": now.key,
        "next": next,
        "leaves": leaves,
        "lacksKey": lacks_key(store),
        "without": now.without,
        "encrypted": now.encrypted,
        "behind": now.remaining(),
        "objectsBehind": now.behind,
        "unerased": now.unerased,
        "copies": now.copies,
        "closed": closed,
        "holders": holders,
        "removed": names(&removed),
        "trouble": fault(&taken),
    }))
}

fn names(keys: &[Arc<str>]) -> Vec<&str> {
    let of = |key| str::strip_prefix(key, VERSIONS_PREFIX).unwrap_or(key);
    keys.iter().map(|key| of(key).strip_prefix("/registry/").unwrap_or(key)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::tests::{World, eventually, take, token};
    use phalanx_backup::{keep, restore};
    use phalanx_objects::ACCOUNT_KEY;
    use phalanx_security::TokenRole;
    use phalanx_security::service_account::AccountKey;

    const ONE: &str = r#"{"apiVersion":"v1","kind":"Secret","metadata":{"name":"one","namespace":"default"}}"#;

    #[test]
    fn unencrypted_backups_and_replaced_stores_are_found() {
        let dir = tempfile::tempdir().expect("a directory");
        for name in ["backups", "store", "store.before-1"] {
            std::fs::create_dir(dir.path().join(name)).expect("made");
        }
        for (name, magic) in [("plain", "PHXSNAP1"), ("torn", "PHXSNAP2"), ("sealed", "PHXSEAL1")] {
            std::fs::write(dir.path().join("backups").join(name), magic).expect("written");
        }

        let shown = |name: &str| dir.path().join(name).display().to_string();
        let mut scanned = Scanned::default();
        let expected = ["backups/plain", "backups/torn", "store.before-1"].map(shown);
        assert_eq!(unencrypted_copies(dir.path(), &mut scanned), expected);

        std::fs::write(dir.path().join("backups/plain"), "PHXSEAL1 now").expect("written");
        assert_eq!(unencrypted_copies(dir.path(), &mut scanned), ["backups/torn", "store.before-1"].map(shown));
    }

    #[test]
    fn resources_can_be_given_by_their_common_names() {
        let names = ["secrets", "cm", "deployments.apps", "widgets.example.com", "*"].map(str::to_owned);
        assert_eq!(
            prefixes(&names).expect("known")[..5],
            [
                "/registry/secrets/",
                "/registry/configmaps/",
                "/registry/apps/deployments/",
                "/registry/example.com/widgets/",
                "/registry/"
            ]
        );
        let secrets = ["/registry/secrets/", "/phalanx/versions/registry/secrets/"];
        assert_eq!(prefixes(&names[..1]).expect("known"), secrets, "what Secrets were is as secret as what they are");
        // Kubernetes' EncryptionConfiguration allows such wildcards.
        for slip in ["sercets", "*.apps", "*.*", "*.networking.k8s.io", "secrets.core", "deployments.app"] {
            let why = prefixes(&[slip.to_owned()]).expect_err("it would encrypt nothing");
            assert!(why.contains(&format!("{slip:?}")), "{why}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_encrypts_as_configured_and_reports_what_is_lost_without_the_key() {
        let world = World::new();
        let dir = world.config("n1", TokenRole::Server, None).dir;
        let n1 = world.found("n1").await;
        let store = n1.shared().as_server().expect("a server").store.clone();
        let secret = "/registry/secrets/default/one";
        store.txn(Txn::put(secret, ONE)).await.expect("written");
        let key = "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=";
        std::fs::write(dir.encryption(), format!("keys: [{{command: [echo, \"{key}\"]}}]\n")).expect("written");
        // The server's own poll would come later.
        eventually("it is encrypted", || async { poll(n1.shared(), true).await.is_ok() }).await;
        assert!(store.copy().await.expect("a copy").is_encrypted());
        assert_eq!(store.get(secret, Consistency::Local).await.expect("read").0.expect("there").value, ONE);

        let account = AccountKey::generate_pem().expect("a key");
        let account = store.txn(Txn::create(ACCOUNT_KEY, account)).await.expect("answered");
        let account = account.first().expect("there is one").value.clone();
        let made = take(n1.shared()).await.expect("written");
        let (file, keys) = (dir.0.join("backup"), dir.0.join("keys.yaml"));
        keep(Path::new(made["path"].as_str().expect("a path")), &file, None).expect("kept");
        let kept = std::fs::read(&file).expect("read");
        assert!(!kept.windows(account.len()).any(|part| *part == *account), "its thief could be any account");
        let (restored_dir, clock) = (world.config("new/n1", TokenRole::Server, None).dir, world.clock());
        let refusal = restore(&file, None, None, &restored_dir, None, &clock).await.expect_err("nobody's");
        let id = store.encryption().await.expect("told").key.expect("a key");
        let is_named = refusal.to_string().contains(&id);
        assert!(is_named && refusal.to_string().contains("specify --encryption FILE"), "{refusal}");
        let newer = "keys: [{command: [echo, AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=]}]\n";
        std::fs::write(&keys, newer).expect("written");
        let refusal = restore(&file, None, Some(&keys), &restored_dir, None, &clock).await.expect_err("another key");
        let lacks = format!("with the key {id}, which is not listed in {}", keys.display());
        assert!(refusal.to_string().contains(&lacks), "{refusal}");
        std::fs::write(&keys, "keys: [{file: /does/not/exist}]\n").expect("written");
        let refusal = restore(&file, None, Some(&keys), &restored_dir, None, &clock).await.expect_err("gone");
        assert!(refusal.to_string().starts_with("/does/not/exist: "), "{refusal}");
        // The second key is unused.
        let two = format!("keys: [{{command: [echo, \"{key}\"]}}, {{file: /does/not/exist}}]\n");
        std::fs::write(&keys, two).expect("written");
        restore(&file, None, Some(&keys), &restored_dir, None, &clock).await.expect("restored");
        assert_eq!(std::fs::read(restored_dir.encryption()).expect("kept"), std::fs::read(&keys).expect("read"));
        let mode = std::os::unix::fs::MetadataExt::mode(&std::fs::metadata(restored_dir.encryption()).expect("kept"));
        assert_eq!(mode & 0o777, 0o600, "a command in it may have secrets among its arguments");

        std::fs::write(dir.encryption(), "keys: [{command: [\"false\"]}]\n").expect("written");
        let told = encryption_report(n1.shared(), false).await.expect("told");
        assert!(told["trouble"].as_str().expect("why").contains("encryption.yaml: false: it failed"), "{told}");
        assert_eq!(told["closed"], json!({}), "it has its key still");
        assert!(encryption_report(n1.shared(), true).await.expect_err("not now").starts_with("nothing was removed"));
        std::fs::remove_file(dir.encryption()).expect("removed");
        let told = encryption_report(n1.shared(), false).await.expect("told");
        assert!(told["leaves"] == told["key"] && told["closed"] == json!({}), "in memory alone: {told}");
        n1.stop(true).await;
        let n1 = world.start("n1", TokenRole::Server, None).await.expect("runs without");
        let store = n1.shared().as_server().expect("a server").store.clone();
        let told = encryption_report(n1.shared(), false).await.expect("told");
        let lost = told["closed"][told["key"].as_str().expect("a key")].as_array().expect("a list");
        assert!(lost.contains(&json!("secrets/default/one")), "{told}");
        assert_eq!(n1.shared().status()["lacksKey"], json!({"id": told["key"], "with": []}));
        assert_eq!(told["holders"][told["key"].as_str().expect("a key")], json!([]), "it may be lost");
        let told = encryption_report(n1.shared(), true).await.expect("told");
        assert!(told["encrypted"] == 0 && told["removed"].as_array().expect("a list").len() == lost.len(), "{told}");
        eventually("others can be written again", || async {
            std::fs::write(dir.encryption(), "resources: []\n").expect("written");
            poll(n1.shared(), true).await.is_ok() && store.txn(Txn::put(secret, ONE)).await.is_ok()
        })
        .await;
        n1.stop(true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_state_of_actors_follows_the_file() {
        let world = World::new();
        let dir = world.config("n1", TokenRole::Server, None).dir;
        let n1 = world.found("n1").await;
        let store = &n1.shared().as_server().expect("a server").store;
        let keys = DATA_PREFIXES.map(|prefix| format!("{prefix}sharded.a/0/key"));
        for key in &keys {
            store.txn(Txn::put(key.clone(), "private")).await.expect("written");
        }

        let report = encryption_report(n1.shared(), false).await.expect("a report");
        assert_eq!(report["actors"], json!({"encrypted": false}));

        let old = "{command: [echo, AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=]}";
        let new = "{command: [echo, AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=]}";
        for (file, is_encrypted) in [
            (format!("keys: [{old}]"), true),
            (format!("keys: [{new}, {old}]"), true),
            (format!("{{resources: [], keys: [{new}]}}"), false),
        ] {
            let before = store.revision();
            std::fs::write(dir.encryption(), &file).expect("written");
            eventually("it is rewritten", || async {
                poll(n1.shared(), true).await.is_ok() && store.encryption().await.is_ok_and(|now| now.behind == 0)
            })
            .await;

            for key in &keys {
                let found = store.get(key, Consistency::Local).await.expect("read").0.expect("it exists");
                assert!(found.value == "private" && found.mod_revision > before, "{file}");
            }
            let report = encryption_report(n1.shared(), false).await.expect("a report");
            assert_eq!(report["actors"], json!({"encrypted": is_encrypted}));
            assert_eq!(report["encrypted"] != 0, is_encrypted);
        }
        assert!(store.get(ACTORS_KEY, Consistency::Local).await.expect("read").0.is_some());
        n1.stop(true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_server_starts_with_the_keys_that_are_available() {
        let world = World::new();
        let dir = world.config("n1", TokenRole::Server, None).dir;
        let n1 = world.found("n1").await;
        let store = n1.shared().as_server().expect("a server").store.clone();
        let secret = "/registry/secrets/default/one";
        store.txn(Txn::put(secret, ONE)).await.expect("written");
        let key = "- command: [echo, AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=]";
        std::fs::write(dir.encryption(), format!("keys:\n{key}\n")).expect("written");
        eventually("it is encrypted", || async {
            poll(n1.shared(), true).await.is_ok() && store.copy().await.is_ok_and(|copy| copy.is_encrypted())
        })
        .await;
        n1.stop(true).await;

        // The old key is unused and its file is deleted, but it is still listed.
        let gone = "- file: /does/not/exist";
        std::fs::write(dir.encryption(), format!("keys:\n{key}\n{gone}\n")).expect("written");
        let n1 = world.start("n1", TokenRole::Server, None).await.expect("no slip ends a cluster");
        let store = &n1.shared().as_server().expect("a server").store;
        let (found, _) = store.get(secret, Consistency::Linearizable).await.expect("it has the key");
        assert_eq!(found.expect("there").value, ONE);
        let told = encryption_report(n1.shared(), false).await.expect("told");
        assert!(told["trouble"].as_str().expect("why").contains("/does/not/exist: "), "{told}");

        let next = "- command: [echo, AgICAgICAgICAgICAgICAgICAgICAgICAgICAgICAgI=]";
        std::fs::write(dir.encryption(), format!("keys:\n{next}\n{gone}\n")).expect("written");
        let told = encryption_report(n1.shared(), false).await.expect("told");
        let held = store.encryption().await.expect("told").held;
        assert_eq!((held.len(), held.first().map(String::as_str)), (2, told["key"].as_str()), "no other comes first");
        n1.stop(true).await;

        std::fs::write(dir.encryption(), format!("keys:\n{gone}\n")).expect("written");
        let n1 = world.start("n1", TokenRole::Server, None).await.expect("no slip ends a cluster");
        eventually("others hear that it has lost its key", || async {
            poll(n1.shared(), false).await.expect_err("it lacks one");
            encryption_report(n1.shared(), false).await.is_ok_and(|told| told["without"] == json!(["n1"]))
        })
        .await;
        n1.stop(true).await;
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_config_error_blocks_only_new_servers_and_appears_in_the_status() {
        let world = World::new();
        let dir = world.config("n1", TokenRole::Server, None).dir;
        std::fs::create_dir(&dir.0).expect("made");
        let write = |text: &str| std::fs::write(dir.encryption(), text).expect("written");
        let start = || world.start("n1", TokenRole::Server, None);
        let keys = "keys: [{command: [echo, AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQE=]}]\n";
        let misnamed = format!("resources: [secrts]\n{keys}");
        let slips = [
            ("resource: [secrets]\n", "line 1, column 1: unknown field \"resource\""),
            ("resources: [secrets]\n", NO_KEYS),
            ("keys: [{file: /does/not/exist}]\n", "/does/not/exist: "),
            (misnamed.as_str(), "there is no resource \"secrts\""),
        ];
        for (text, why) in slips {
            write(text);
            let refusal = start().await.err().expect("refused").to_string();
            let is_told = refusal.starts_with(&format!("{}: ", dir.encryption().display())) && refusal.contains(why);
            assert!(is_told && !refusal.contains('\n'), "{refusal}");
            assert_eq!(std::fs::read_dir(&dir.0).expect("there").count(), 1, "nothing is half made");
        }
        std::fs::remove_file(dir.encryption()).expect("removed");
        let n1 = start().await.expect("nothing is to be encrypted");
        let store = &n1.shared().as_server().expect("a server").store;
        let secret = "/registry/secrets/default/one";
        store.txn(Txn::put(secret, ONE)).await.expect("written");
        n1.stop(true).await;

        write(slips[0].0);
        let n1 = start().await.expect("no slip ends a cluster");
        let server = n1.shared().as_server().expect("a server");
        assert_eq!(
            server.store.get(secret, Consistency::Linearizable).await.expect("read").0.expect("there").value,
            ONE
        );
        for (text, why) in slips {
            write(text);
            // The server's own poll may have read the previous file.
            eventually("it says what is wrong", || async {
                let is_wrong = poll(n1.shared(), true).await.is_err();
                is_wrong && n1.shared().status()["encryption"].as_str().is_some_and(|told| told.contains(why))
            })
            .await;
        }
        write(slips[1].0);
        encryption_report(n1.shared(), true).await.expect("who has lost all keys names none");

        let (join, n2) = (token(&n1, TokenRole::Server, 1).await, world.config("n2", TokenRole::Server, None).dir);
        std::fs::create_dir(&n2.0).expect("made");
        std::fs::write(n2.encryption(), slips[0].0).expect("written");
        let refusal = world.start("n2", TokenRole::Server, Some(&join)).await.err().expect("refused").to_string();
        assert!(refusal.contains(slips[0].1), "{refusal}");
        let members = server.membership().members(Consistency::Local).await.expect("read");
        assert_eq!(members.len(), 1, "it has not asked to be let in");

        write(keys);
        eventually("it is encrypted", || async {
            poll(n1.shared(), true).await.is_ok() && n1.shared().status()["encryption"].is_null()
        })
        .await;
        n1.stop(true).await;

        write(&misnamed);
        let n1 = start().await.expect("it has its key");
        let told = encryption_report(n1.shared(), false).await.expect("told");
        assert!(told["trouble"].as_str().is_some_and(|why| why.contains("\"secrts\"")), "{told}");
        assert!(told["encrypted"] != 0 && told["closed"] == json!({}), "{told}");
        n1.stop(true).await;

        write(slips[0].0);
        let n1 = start().await.expect("the last valid version has its key");
        let store = &n1.shared().as_server().expect("a server").store;
        assert_eq!(store.get(secret, Consistency::Linearizable).await.expect("read").0.expect("there").value, ONE);
        n1.stop(true).await;
    }
}
