//! The graph of owners and dependents, and the decisions after an owner is deleted.
//!
//! ```text
//!   objects of all kinds --observe, gone--> Graph --> UIDs to check --decide--> Decision --(collector)--> store
//! ```
//!
//! Pure. The rules are those of Kubernetes' garbage collector: an object is deleted when none of its owners exists; an
//! owner that is deleted in the foreground stays until its blocking dependents are gone; an orphaning owner first
//! releases its dependents. An owner that is not in the graph counts as absent only after a lookup in the store.
//!
//! A namespaced object owns nothing outside its namespace, whatever the references say. There it counts as unknown, and
//! is looked up in the same way.
//!
//! Objects in an ownership cycle live until one of them is deleted. Then all are deleted, since none waits for an
//! object that waits for it.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use phalanx_api::kinds::parse_group_version;

pub use phalanx_objects::{FOREGROUND, ORPHAN};

pub type Uid = Arc<str>;

/// What the collector needs to know of one object.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Item {
    pub uid: Uid,
    /// For example `apps/v1`, with the kind `ReplicaSet`.
    pub api_version: Arc<str>,
    pub kind: Arc<str>,
    pub namespace: Arc<str>,
    pub name: Arc<str>,
    pub owners: Vec<Owner>,
    pub deleting: bool,
    pub foreground: bool,
    pub orphan: bool,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Owner {
    pub uid: Uid,
    pub api_version: Arc<str>,
    pub kind: Arc<str>,
    pub name: Arc<str>,
    pub blocks: bool,
}

impl Item {
    pub fn of(api_version: &Arc<str>, kind: &Arc<str>, meta: &ObjectMeta) -> Item {
        let text = |part: &Option<String>| Arc::from(part.as_deref().unwrap_or_default());
        let finalizers = meta.finalizers.as_deref().unwrap_or_default();
        let has = |name: &str| finalizers.iter().any(|finalizer| finalizer == name);
        let owners = meta.owner_references.as_deref().unwrap_or_default().iter().map(|owner| Owner {
            uid: Arc::from(owner.uid.as_str()),
            api_version: Arc::from(owner.api_version.as_str()),
            kind: Arc::from(owner.kind.as_str()),
            name: Arc::from(owner.name.as_str()),
            blocks: owner.block_owner_deletion == Some(true),
        });
        Item {
            uid: text(&meta.uid),
            api_version: Arc::clone(api_version),
            kind: Arc::clone(kind),
            namespace: text(&meta.namespace),
            name: text(&meta.name),
            owners: owners.collect(),
            deleting: meta.deletion_timestamp.is_some(),
            foreground: has(FOREGROUND),
            orphan: has(ORPHAN),
        }
    }

    fn waits_for_dependents(&self) -> bool {
        self.deleting && self.foreground
    }

    /// Whether this object can own `dependent`: it is in the same namespace, or cluster-scoped.
    pub fn may_own(&self, dependent: &Item) -> bool {
        self.namespace.is_empty() || self.namespace == dependent.namespace
    }
}

/// Kubernetes' propagation policies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Propagation {
    Background,
    Foreground,
    Orphan,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    Nothing,
    /// The object is cluster-scoped and has a namespaced owner. Keep it, and record a warning.
    Warn,
    /// Look these owners up in the store, call [`Graph::verified`], and decide again.
    Verify(Vec<Owner>),
    Delete(Propagation),
    /// Remove these owners from the object's references; other owners remain.
    DropOwners(Vec<Uid>),
    /// Every blocking dependent is gone.
    RemoveForegroundFinalizer,
    /// Remove this object from the references of these dependents, then remove its `orphan` finalizer.
    ReleaseDependents(Vec<Uid>),
}

#[derive(Debug, Default)]
pub struct Graph {
    items: HashMap<Uid, Arc<Item>>,
    dependents: HashMap<Uid, HashSet<Uid>>,
    /// Deleted objects. A UID is never reused.
    absent: HashSet<Uid>,
    /// The results of lookups, by the dependent's namespace and its reference: an owner that is absent there may exist
    /// elsewhere. Used only while the graph has neither seen that owner nor its deletion.
    looked_up: HashMap<(Arc<str>, Owner), bool>,
    /// The owners that were or are being deleted without their dependents. A dependent may be seen only after its owner
    /// is gone.
    orphaning: HashSet<Uid>,
}

/// The capacity of the caches of lookups, deleted objects and orphaning owners. A full cache is cleared, and lookups
/// are repeated.
const VERIFIED_MAX: usize = 4096;

impl Graph {
    pub fn new() -> Graph {
        Graph::default()
    }

    pub fn item(&self, uid: &str) -> Option<&Arc<Item>> {
        self.items.get(uid)
    }

    /// The objects of a kind, in whatever version they were seen.
    pub fn uids_of<'a>(&'a self, group: &'a str, kind: &'a str) -> impl Iterator<Item = &'a Uid> {
        let same = move |item: &&Arc<Item>| parse_group_version(&item.api_version).0 == group && &*item.kind == kind;
        self.items.values().filter(same).map(|item| &item.uid)
    }

    /// Records a new or changed object. Returns the UIDs to pass to [`Graph::decide`].
    pub fn observe(&mut self, mut item: Item) -> Vec<Uid> {
        let uid = Arc::clone(&item.uid);
        let old = self.items.get(&uid).cloned();
        if old.as_deref() == Some(&item) {
            return Vec::new();
        }
        self.share_texts(&mut item);
        let old_owners = old.as_ref().map(|old| old.owners.clone()).unwrap_or_default();
        for owner in old_owners.iter().filter(|owner| item.owners.iter().all(|kept| kept.uid != owner.uid)) {
            self.unlink(&owner.uid, &uid);
        }
        for owner in &item.owners {
            self.dependents.entry(Arc::clone(&owner.uid)).or_default().insert(Arc::clone(&uid));
        }
        let mut to_check = Vec::new();
        let orphans = item.deleting && item.orphan;
        if orphans {
            if self.orphaning.len() >= VERIFIED_MAX {
                self.orphaning.clear();
            }
            self.orphaning.insert(Arc::clone(&uid));
        }
        let troubled = |owner: &Owner| {
            self.items.get(&owner.uid).is_none_or(|owner| owner.waits_for_dependents() || !owner.may_own(&item))
        };
        if item.waits_for_dependents() || orphans || item.owners.iter().any(troubled) {
            to_check.push(Arc::clone(&uid));
        }
        let waits_now = item.waits_for_dependents() && !old.as_ref().is_some_and(|old| old.waits_for_dependents());
        if waits_now {
            to_check.extend(self.dependents.get(&uid).into_iter().flatten().cloned());
        }
        // A waiting owner may have lost its last blocking dependent, or this object may have dropped its reference.
        let owners = old_owners.iter().chain(&item.owners);
        to_check.extend(owners.filter(|owner| self.is_waiting(&owner.uid)).map(|owner| Arc::clone(&owner.uid)));
        self.items.insert(uid, Arc::new(item));
        to_check
    }

    /// Records a deletion. Returns the UIDs to pass to [`Graph::decide`].
    pub fn gone(&mut self, uid: &str) -> Vec<Uid> {
        let Some(item) = self.items.remove(uid) else { return Vec::new() };
        self.note_absent(Arc::clone(&item.uid));
        let mut to_check: Vec<Uid> = self.dependents.get(uid).into_iter().flatten().cloned().collect();
        for owner in &item.owners {
            self.unlink(&owner.uid, &item.uid);
            if self.is_waiting(&owner.uid) {
                to_check.push(Arc::clone(&owner.uid));
            }
        }
        to_check
    }

    /// Records the result of an owner's lookup, for dependents in `namespace`.
    pub fn verified(&mut self, namespace: &Arc<str>, owner: &Owner, exists: bool) {
        if self.looked_up.len() >= VERIFIED_MAX {
            self.looked_up.clear();
        }
        self.looked_up.insert((Arc::clone(namespace), owner.clone()), exists);
    }

    pub fn decide(&self, uid: &str) -> Decision {
        let Some(item) = self.items.get(uid) else { return Decision::Nothing };
        if item.deleting {
            return self.decide_deleting(item);
        }
        if item.owners.is_empty() {
            return Decision::Nothing;
        }
        let (mut solid, mut waiting, mut dangling, mut unknown) = (false, Vec::new(), Vec::new(), Vec::new());
        let mut astray = false;
        for owner in &item.owners {
            match self.items.get(&owner.uid) {
                Some(known) if known.may_own(item) && known.waits_for_dependents() => {
                    waiting.push(Arc::clone(&owner.uid));
                }
                Some(known) if known.may_own(item) => solid = true,
                Some(_) if item.namespace.is_empty() => (solid, astray) = (true, true),
                _ if self.absent.contains(&owner.uid) => dangling.push(Arc::clone(&owner.uid)),
                _ => match self.looked_up.get(&(Arc::clone(&item.namespace), owner.clone())) {
                    Some(true) => solid = true,
                    Some(false) => dangling.push(Arc::clone(&owner.uid)),
                    None => unknown.push(owner.clone()),
                },
            }
        }
        if !unknown.is_empty() {
            return Decision::Verify(unknown);
        }
        if solid {
            waiting.append(&mut dangling);
            if !waiting.is_empty() {
                return Decision::DropOwners(waiting);
            }
            return if astray { Decision::Warn } else { Decision::Nothing };
        }
        dangling.retain(|owner| self.orphaning.contains(owner));
        if !dangling.is_empty() {
            return Decision::DropOwners(dangling);
        }
        let has_dependents = self.dependents.get(uid).is_some_and(|dependents| !dependents.is_empty());
        Decision::Delete(if !waiting.is_empty() && has_dependents || item.foreground {
            Propagation::Foreground
        } else if item.orphan {
            Propagation::Orphan
        } else {
            Propagation::Background
        })
    }

    fn decide_deleting(&self, item: &Item) -> Decision {
        let dependents = self.dependents.get(&item.uid);
        if item.orphan {
            let mut all: Vec<Uid> = dependents.into_iter().flatten().cloned().collect();
            all.sort_unstable();
            return Decision::ReleaseDependents(all);
        }
        if !item.foreground {
            return Decision::Nothing;
        }
        if self.is_held_up(item) { Decision::Nothing } else { Decision::RemoveForegroundFinalizer }
    }

    /// Whether `item` must wait for a dependent. Objects that wait for `item` itself do not count, or a cycle would
    /// wait forever.
    fn is_held_up(&self, item: &Item) -> bool {
        // Everything that `item` waits for, directly or not, mapped to the objects that wait for it.
        let mut behind: HashMap<&Uid, Vec<&Uid>> = HashMap::new();
        let mut open = vec![&item.uid];
        while let Some(owner) = open.pop() {
            for dependent in self.blocking(owner) {
                if !dependent.waits_for_dependents() {
                    return true;
                }
                let waiters = behind.entry(&dependent.uid).or_default();
                if waiters.is_empty() {
                    open.push(&dependent.uid);
                }
                waiters.push(owner);
            }
        }
        let mut circle: HashSet<&Uid> = HashSet::from([&item.uid]);
        let mut open = vec![&item.uid];
        while let Some(uid) = open.pop() {
            open.extend(behind.get(uid).into_iter().flatten().copied().filter(|waiter| circle.insert(waiter)));
        }
        behind.keys().any(|uid| !circle.contains(uid))
    }

    /// The dependents that block this owner's deletion.
    fn blocking<'a>(&'a self, owner: &'a Uid) -> impl Iterator<Item = &'a Arc<Item>> {
        let known = self.items.get(owner);
        let dependents = self.dependents.get(owner).into_iter().flatten().filter_map(|uid| self.items.get(uid));
        let owned = dependents.filter(move |item| known.is_some_and(|known| known.may_own(item)));
        owned.filter(move |item| item.owners.iter().any(|own| own.uid == *owner && own.blocks))
    }

    /// Replaces the strings that an item has in common with its owners by theirs. They are a third of a pod's item.
    fn share_texts(&self, item: &mut Item) {
        let share = |text: &mut Arc<str>, known: &Arc<str>| {
            if *text == *known {
                *text = Arc::clone(known);
            }
        };
        for owner in &mut item.owners {
            let Some(known) = self.items.get(&owner.uid) else { continue };
            share(&mut owner.uid, &known.uid);
            share(&mut owner.api_version, &known.api_version);
            share(&mut owner.kind, &known.kind);
            share(&mut owner.name, &known.name);
            share(&mut item.namespace, &known.namespace);
        }
    }

    fn is_waiting(&self, uid: &str) -> bool {
        self.items.get(uid).is_some_and(|item| item.waits_for_dependents())
    }

    fn unlink(&mut self, owner: &Uid, dependent: &Uid) {
        if let Some(dependents) = self.dependents.get_mut(owner) {
            dependents.remove(dependent);
            if dependents.is_empty() {
                self.dependents.remove(owner);
            }
        }
    }

    fn note_absent(&mut self, uid: Uid) {
        if self.absent.len() >= VERIFIED_MAX {
            self.absent.clear();
            // Some owners that were found may be among the deleted ones.
            self.looked_up.clear();
        }
        self.absent.insert(uid);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn item(uid: &str, owners: &[&str]) -> Item {
        let owners = owners.iter().map(|owner| Owner {
            uid: Arc::from(*owner),
            api_version: Arc::from("v1"),
            kind: Arc::from("K"),
            name: Arc::from(*owner),
            blocks: true,
        });
        Item {
            uid: Arc::from(uid),
            api_version: Arc::from("v1"),
            kind: Arc::from("K"),
            namespace: Arc::from("default"),
            name: Arc::from(uid),
            owners: owners.collect(),
            deleting: false,
            foreground: false,
            orphan: false,
        }
    }

    fn looks(uids: &[Uid]) -> Vec<&str> {
        let mut uids: Vec<&str> = uids.iter().map(|uid| &**uid).collect();
        uids.sort_unstable();
        uids.dedup();
        uids
    }

    #[test]
    fn a_dependent_shares_only_equal_strings_with_its_owner() {
        let mut graph = Graph::new();
        graph.observe(item("a", &[]));
        let elsewhere = Item { namespace: Arc::from("other"), ..item("p", &["a"]) };
        graph.observe(elsewhere.clone());

        let kept = graph.item("p").unwrap();
        assert_eq!(**kept, elsewhere);
        assert!(Arc::ptr_eq(&kept.owners[0].name, &graph.item("a").unwrap().name));
    }

    #[test]
    fn dependents_are_deleted_with_their_last_owner() {
        let mut graph = Graph::new();
        graph.observe(item("a", &[]));
        graph.observe(item("b", &[]));
        assert!(graph.observe(item("one", &["a"])).is_empty());
        graph.observe(item("both", &["a", "b"]));
        assert_eq!(looks(&graph.gone("a")), ["both", "one"]);
        assert_eq!(graph.decide("one"), Decision::Delete(Propagation::Background));
        assert_eq!(graph.decide("both"), Decision::DropOwners(vec![Arc::from("a")]));
    }

    #[test]
    fn an_unknown_owner_is_looked_up_before_it_is_believed_absent() {
        let mut graph = Graph::new();
        assert_eq!(looks(&graph.observe(item("p", &["late"]))), ["p"]);
        let Decision::Verify(owners) = graph.decide("p") else { panic!("must verify") };
        assert_eq!(&*owners[0].uid, "late");
        // A lookup in another namespace does not count.
        graph.verified(&Arc::from("other"), &owners[0], false);
        assert_eq!(graph.decide("p"), Decision::Verify(owners.clone()));
        graph.verified(&Arc::from("default"), &owners[0], true);
        assert_eq!(graph.decide("p"), Decision::Nothing);
        graph.verified(&Arc::from("default"), &owners[0], false);
        assert_eq!(graph.decide("p"), Decision::Delete(Propagation::Background));
    }

    #[test]
    fn an_owner_in_another_namespace_is_absent_and_waits_for_nothing_there() {
        let mut graph = Graph::new();
        graph.observe(item("a", &[]));
        graph.observe(item("own", &["a"]));
        let stray = Item { namespace: Arc::from("other"), ..item("stray", &["a"]) };
        assert_eq!(looks(&graph.observe(stray.clone())), ["stray"]);
        assert_eq!(graph.decide("stray"), Decision::Verify(stray.owners.clone()));
        graph.verified(&stray.namespace, &stray.owners[0], false);
        assert_eq!(graph.decide("stray"), Decision::Delete(Propagation::Background));
        assert_eq!(graph.decide("own"), Decision::Nothing);
        graph.gone("own");
        graph.observe(Item { deleting: true, foreground: true, ..item("a", &[]) });
        assert_eq!(graph.decide("a"), Decision::RemoveForegroundFinalizer);
    }

    #[test]
    fn a_cluster_scoped_object_with_a_namespaced_owner_is_never_collected() {
        let mut graph = Graph::new();
        graph.observe(item("a", &[]));
        assert_eq!(looks(&graph.observe(Item { namespace: Arc::default(), ..item("role", &["a"]) })), ["role"]);
        assert_eq!(graph.decide("role"), Decision::Warn);
        graph.observe(Item { deleting: true, foreground: true, ..item("a", &[]) });
        assert_eq!(graph.decide("role"), Decision::Warn);
        assert_eq!(graph.decide("a"), Decision::RemoveForegroundFinalizer);
    }

    #[test]
    fn foreground_deletion_waits_for_blocking_dependents_level_by_level() {
        let mut graph = Graph::new();
        graph.observe(item("d", &[]));
        graph.observe(item("rs", &["d"]));
        graph.observe(item("pod", &["rs"]));
        let waiting = |uid: &str, owners: &[&str]| Item { deleting: true, foreground: true, ..item(uid, owners) };
        assert_eq!(looks(&graph.observe(waiting("d", &[]))), ["d", "rs"]);
        assert_eq!(graph.decide("d"), Decision::Nothing);
        assert_eq!(graph.decide("rs"), Decision::Delete(Propagation::Foreground));
        assert!(looks(&graph.observe(waiting("rs", &["d"]))).contains(&"pod"));
        assert_eq!(graph.decide("rs"), Decision::Nothing);
        assert_eq!(graph.decide("pod"), Decision::Delete(Propagation::Background));
        assert_eq!(looks(&graph.gone("pod")), ["rs"]);
        assert_eq!(graph.decide("rs"), Decision::RemoveForegroundFinalizer);
        assert_eq!(looks(&graph.gone("rs")), ["d"]);
        assert_eq!(graph.decide("d"), Decision::RemoveForegroundFinalizer);
    }

    #[test]
    fn an_ownership_cycle_is_deleted_together_after_its_dependents() {
        let waiting = |uid: &str, owners: &[&str]| Item { deleting: true, foreground: true, ..item(uid, owners) };
        let mut graph = Graph::new();
        for (uid, owner) in [("a", "c"), ("b", "a"), ("c", "b"), ("pod", "c")] {
            graph.observe(item(uid, &[owner]));
        }
        assert_eq!(graph.decide("a"), Decision::Nothing, "nobody has deleted any of them");
        assert!(looks(&graph.observe(waiting("a", &["c"]))).contains(&"b"));
        assert_eq!(graph.decide("b"), Decision::Delete(Propagation::Foreground));
        assert!(looks(&graph.observe(waiting("b", &["a"]))).contains(&"c"));
        assert_eq!(graph.decide("c"), Decision::Delete(Propagation::Foreground));
        graph.observe(waiting("c", &["b"]));
        for uid in ["a", "b", "c"] {
            assert_eq!(graph.decide(uid), Decision::Nothing, "{uid}: the pod goes first");
        }
        assert!(looks(&graph.gone("pod")).contains(&"c"));
        assert_eq!(graph.decide("c"), Decision::RemoveForegroundFinalizer);
        assert_eq!(looks(&graph.gone("c")), ["a", "b"]);
        assert_eq!(graph.decide("b"), Decision::RemoveForegroundFinalizer);
        assert_eq!(looks(&graph.gone("b")), ["a"]);
        assert_eq!(graph.decide("a"), Decision::RemoveForegroundFinalizer);
        // The smallest cycle.
        graph.observe(waiting("self", &["self"]));
        assert_eq!(graph.decide("self"), Decision::RemoveForegroundFinalizer);
    }

    #[test]
    fn a_non_blocking_dependent_does_not_delay_its_owner() {
        let mut graph = Graph::new();
        let mut free = item("free", &["d"]);
        free.owners[0].blocks = false;
        graph.observe(item("d", &[]));
        graph.observe(free);
        graph.observe(Item { deleting: true, foreground: true, ..item("d", &[]) });
        assert_eq!(graph.decide("d"), Decision::RemoveForegroundFinalizer);
        assert_eq!(graph.decide("free"), Decision::Delete(Propagation::Background));
    }

    #[test]
    fn orphan_deletion_releases_dependents_first() {
        let mut graph = Graph::new();
        graph.observe(item("d", &[]));
        graph.observe(item("rs", &["d"]));
        assert_eq!(looks(&graph.observe(Item { deleting: true, orphan: true, ..item("d", &[]) })), ["d"]);
        assert_eq!(graph.decide("d"), Decision::ReleaseDependents(vec![Arc::from("rs")]));
        graph.observe(item("rs", &[]));
        assert_eq!(graph.decide("d"), Decision::ReleaseDependents(Vec::new()));
        assert!(graph.gone("d").is_empty());
        assert_eq!(graph.decide("rs"), Decision::Nothing);
        // Created just before, and seen only now.
        assert_eq!(looks(&graph.observe(item("late", &["d"]))), ["late"]);
        assert_eq!(graph.decide("late"), Decision::DropOwners(vec![Arc::from("d")]));
    }

    #[test]
    fn an_object_without_owners_is_ignored() {
        let mut graph = Graph::new();
        assert!(graph.observe(item("a", &[])).is_empty());
        assert_eq!(graph.decide("a"), Decision::Nothing);
        assert_eq!(graph.decide("never-seen"), Decision::Nothing);
    }
}
