//! Whatever is acknowledged can be loaded, for any shape of state, also by another version of the program.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use proptest::collection::{btree_map, hash_map, hash_set, vec};
use proptest::prelude::*;
use proptest::strategy::ValueTree;
use proptest::test_runner::TestRunner;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::world::{Node, TIMEOUT, World};
use crate::entity::encoding;
use crate::*;

trait State: Default + Serialize + DeserializeOwned + 'static {}
impl<T: Default + Serialize + DeserializeOwned + 'static> State for T {}

/// An entity with any state. Its next change comes from a resource, since not all values would survive a message.
#[derive(Default, Serialize, Deserialize)]
struct Holder<T>(T);

type NextChange<T> = Arc<Mutex<Option<Box<dyn FnOnce(&mut T) + Send>>>>;

#[derive(Serialize, Deserialize)]
struct Change;

impl<T: State> Entity for Holder<T> {
    const NAME: &'static str = "holder";
}

impl<T: State> HasMessages for Holder<T> {
    fn messages(messages: &mut Messages<Self>) {
        messages.add::<Change>();
    }
}

impl<T> HasMessage<Change> for Holder<T> {
    const MESSAGE: &'static str = "Change";
}

impl<T: State> Handle<Change> for Holder<T> {
    type Reply = ();

    async fn handle(&mut self, _: Change, ctx: &mut Context) {
        let change = ctx.resource::<NextChange<T>>().expect("registered").lock().take();
        change.expect("a change")(&mut self.0);
    }
}

struct Program<T>(Node, NextChange<T>);

impl<T: State> Program<T> {
    async fn start(world: &mut World, name: &str) -> Self {
        let next = NextChange::<T>::default();
        let options = EntityOptions::default().shards(1).state_limit(1 << 20).resource(next.clone());
        Self(world.node(name, |registrations| registrations.entity::<Holder<T>>(options)).await, next)
    }

    async fn change(&self, change: impl FnOnce(&mut T) + Send + 'static) -> Result<(), StateError> {
        *self.1.lock() = Some(Box::new(change));
        match self.0.actors.get::<Holder<T>>("k").ask(Change).timeout(TIMEOUT).await {
            Ok(()) => Ok(()),
            Err(CallError::NotSaved { error, .. }) => Err(error),
            Err(other) => panic!("{other}"),
        }
    }

    async fn saved<S: State>(&self) -> S {
        self.load().await.expect("it loads")
    }

    async fn load<S: State>(&self) -> Result<S, BoxError> {
        Ok(self.0.actors.get::<Holder<S>>("k").saved().await?.unwrap_or_default().0)
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
enum Shape {
    #[default]
    Unit,
    Numbers(i64, u128, f32, char),
    Text(String),
    Address(IpAddr),
    Twice(Option<Option<u8>>),
    Set(HashSet<u16>),
    List(Vec<Shape>),
    Map(HashMap<i8, Shape>),
    Skipping {
        #[serde(skip_serializing_if = "Vec::is_empty")]
        items: Vec<Shape>,
    },
    Flattened {
        #[serde(flatten)]
        rest: BTreeMap<String, Shape>,
    },
    Tagged(Box<Tagged>),
    Untagged(Box<Untagged>),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    Only { inner: Shape },
}

/// The first variant takes the values of the second.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged {
    Short { inner: Shape },
    Long { inner: Shape, extra: u8 },
}

/// Without `has_traps`, every shape can be loaded.
fn shapes(has_traps: bool) -> impl Strategy<Value = Shape> {
    let leaves = prop_oneof![
        Just(Shape::Unit),
        any::<(i64, u128, f32, char)>().prop_map(|(a, b, c, d)| Shape::Numbers(a, b, c, d)),
        ".{0,5}".prop_map(Shape::Text),
        any::<IpAddr>().prop_map(Shape::Address),
        any::<Option<Option<u8>>>().prop_map(move |twice| Shape::Twice(twice.filter(|one| has_traps || one.is_some()))),
        hash_set(any::<u16>(), 0..9).prop_map(Shape::Set),
    ];
    leaves.prop_recursive(3, 12, 3, move |inner| {
        let plain = prop_oneof![
            vec(inner.clone(), 0..3).prop_map(Shape::List),
            hash_map(any::<i8>(), inner.clone(), 0..4).prop_map(Shape::Map),
        ];
        let all = prop_oneof![
            plain.clone(),
            vec(inner.clone(), 0..3).prop_map(|items| Shape::Skipping { items }),
            btree_map("[a-c]", inner.clone(), 0..3).prop_map(|rest| Shape::Flattened { rest }),
            inner.clone().prop_map(|inner| Shape::Tagged(Tagged::Only { inner }.into())),
            inner.clone().prop_map(|inner| Shape::Untagged(Untagged::Short { inner }.into())),
            inner.prop_map(|inner| Shape::Untagged(Untagged::Long { inner, extra: 1 }.into())),
        ];
        if has_traps { all.boxed() } else { plain.boxed() }
    })
}

#[derive(Debug, thiserror::Error)]
enum Violation {
    #[error("nothing loads after {0:?}: {1}")]
    Unloadable(Box<Shape>, BoxError),
    #[error("{0:?} has become {1:?}")]
    Altered(Box<Shape>, Box<Shape>),
    #[error("{0:?} was refused although it has no traps, or has changed the state: {1}")]
    Refused(Box<Shape>, StateError),
}

/// The property: a shape loads unchanged, or it is refused and changes nothing.
async fn check_shapes(
    save: impl AsyncFn(Shape) -> Result<(), StateError>,
    load: impl AsyncFn() -> Result<Shape, BoxError>,
) -> Result<(), Violation> {
    let mut runner = TestRunner::deterministic();
    let mut before = Shape::default();
    let mut refused = 0;

    for has_traps in [true, true, false].repeat(100) {
        let shape = shapes(has_traps).new_tree(&mut runner).expect("a shape").current();
        let result = save(shape.clone()).await;
        let after = load().await.map_err(|error| Violation::Unloadable(Box::new(shape.clone()), error))?;

        match result {
            Ok(()) if after == shape => {}
            Ok(()) => return Err(Violation::Altered(Box::new(shape), Box::new(after))),
            Err(_) if has_traps && after == before => refused += 1,
            Err(error) => return Err(Violation::Refused(Box::new(shape), error)),
        }
        before = after;
    }

    assert!((20..180).contains(&refused), "{refused} were refused");
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn generated_shapes_are_loaded_or_were_refused() -> Result<(), Violation> {
    let mut world = World::new().await;
    let program = Program::<Shape>::start(&mut world, "a").await;

    let save = async |shape: Shape| program.change(move |state| *state = shape).await;
    let result = check_shapes(save, async || program.load::<Shape>().await).await;

    world.end().await;
    result
}

/// Checks a storage that saves the shapes which `accepts` lets through, given how they load.
async fn check_weak_storage(accepts: impl Fn(&Shape, Option<Shape>) -> bool) -> Result<(), Violation> {
    let saved = Mutex::new(encoding::encode(&Shape::default()).expect("encoded").bytes);
    let save = async |shape: Shape| -> Result<(), StateError> {
        let bytes = encoding::encode(&shape)?.bytes;
        if !accepts(&shape, encoding::decode(&bytes).ok()) {
            return Err(StateError::Encoding("refused".into()));
        }

        *saved.lock() = bytes;
        Ok(())
    };
    let load = async || -> Result<Shape, BoxError> { Ok(encoding::decode::<Shape>(&saved.lock())?) };

    check_shapes(save, load).await
}

#[tokio::test]
async fn the_property_catches_a_read_back_that_does_not_compare() {
    let result = check_weak_storage(|_, loaded| loaded.is_some()).await;

    assert!(matches!(result, Err(Violation::Altered(..))), "{result:?}");
}

#[tokio::test]
async fn the_property_catches_a_save_that_cannot_be_loaded() {
    let result = check_weak_storage(|shape, loaded| loaded.is_none_or(|loaded| loaded == *shape)).await;

    assert!(matches!(result, Err(Violation::Unloadable(..))), "{result:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deep_and_large_state_is_loaded_up_to_its_limits() {
    let mut world = World::new().await;
    let program = Program::<Shape>::start(&mut world, "a").await;
    let tree = |depth| (0..depth).fold(Shape::Unit, |inner, _| Shape::List(vec![inner]));
    let text = |bytes| Shape::Text("x".repeat(bytes));

    for (within, beyond) in [(tree(490), tree(510)), (text(1_000_000), text(1 << 20))] {
        let copy = within.clone();
        assert_eq!(program.change(|state| *state = copy).await, Ok(()));
        assert!(program.change(|state| *state = beyond).await.is_err());
        assert!(program.saved::<Shape>().await == within);
    }

    let mut registrations = Registrations::default();
    registrations.entity::<Holder<Shape>>(EntityOptions::default().state_limit(2 << 20));
    assert!(registrations.check().expect_err("too large").to_string().contains("its storage allows 1048576"));
    world.end().await;
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
struct NewCart {
    owner: String,
    coupon: u8,
    items: Vec<BTreeMap<String, u8>>,
}

#[derive(Default, Serialize, Deserialize)]
struct OldCart {
    owner: String,
    items: Vec<OldItem>,
}

#[derive(Serialize, Deserialize)]
struct OldItem {
    count: u8,
}

#[derive(Default, Serialize, Deserialize)]
struct RenamedCart {
    #[serde(alias = "owner")]
    customer: String,
    items: Vec<RenamedItem>,
}

#[derive(Serialize, Deserialize)]
struct RenamedItem {
    #[serde(alias = "count")]
    quantity: u8,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_code_keeps_unknown_fields_or_says_that_it_cannot() {
    let cart = |owner: &str| NewCart {
        owner: owner.into(),
        coupon: 5,
        items: vec![[("count".into(), 1), ("size".into(), 42)].into()],
    };
    let mut world = World::new().await;
    let new = Program::<NewCart>::start(&mut world, "a").await;
    new.change(move |state| *state = cart("ada")).await.expect("saved");
    new.0.leave().await;

    let old = Program::<OldCart>::start(&mut world, "b").await;
    for owner in ["bob", "eve"] {
        old.change(|state| state.owner = owner.into()).await.expect("saved");
        let refused = old.change(|state| state.items[0].count = 2).await.expect_err("refused");
        assert!(refused.to_string().contains("the saved field items.size"), "{refused}");
        assert_eq!(old.saved::<NewCart>().await, cart(owner));
    }
    old.0.leave().await;

    let new = Program::<NewCart>::start(&mut world, "c").await;
    new.change(|state| _ = state.items[0].remove("size")).await.expect("saved");
    new.0.leave().await;

    let renamed = Program::<RenamedCart>::start(&mut world, "d").await;
    renamed.change(|state| state.items[0].quantity = 3).await.expect("saved");
    renamed.change(|state| state.customer.push('!')).await.expect("saved");
    assert_eq!(renamed.saved::<RenamedCart>().await.customer, "eve!");
    world.end().await;
}

#[derive(Serialize, Deserialize)]
struct Id(u64);

impl Default for Id {
    fn default() -> Self {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        Self(NEXT.fetch_add(1, Ordering::Relaxed))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_generated_default_is_saved_when_a_handler_has_seen_it() {
    let mut world = World::new().await;
    let program = Program::<Id>::start(&mut world, "a").await;
    let (show, shown) = tokio::sync::oneshot::channel();

    program.change(|id| show.send(id.0).expect("awaited")).await.expect("saved");
    assert_eq!(Ok(program.saved::<Id>().await.0), shown.await);
    world.end().await;
}
