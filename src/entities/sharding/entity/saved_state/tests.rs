//! Which changes of a type are refused, with the same and with a raised version.

use std::collections::{BTreeMap, HashMap};
use std::sync::atomic::{AtomicU64, Ordering};

use serde::Deserialize;

use super::*;

/// Defines structs whose fields all have defaults.
macro_rules! structs {
    ($($name:ident { $($fields:tt)* })*) => {$(
        #[derive(Default, Serialize, Deserialize)]
        #[serde(default)]
        struct $name { $($fields)* }
    )*};
}

structs! {
    Points { points: u64 }
    Balance { balance: u64 }
    Aliased { #[serde(alias = "points")] balance: u64 }
    Both { points: u64, balance: u64 }
}

const POINTS: Points = Points { points: 500 };

#[derive(Default, Serialize, Deserialize)]
struct In<T> {
    inner: T,
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    owner: String,
    #[serde(flatten)]
    rest: T,
}

#[derive(Serialize, Deserialize)]
enum External<A, B> {
    Earned(A),
    Spent(B),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Internal<A, B> {
    Earned(A),
    Spent(B),
}

#[derive(Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    Only(T),
}

#[derive(Debug, PartialEq)]
enum Verdict {
    Whole,
    /// The path of a field that the same version carries along, and a raised one refuses.
    Kept(String),
    Refused(String),
}

fn kept(path: &str) -> Verdict {
    Verdict::Kept(path.to_owned())
}

fn refused(path: &str) -> Verdict {
    Verdict::Refused(path.to_owned())
}

fn save(old: &impl Serialize) -> SavedState {
    let encoded = encoding::encode(old).expect("encoded");
    SavedState { version: 1, state: encoded.bytes, omitted: Omitted::default().with(&encoded.skipped) }
}

fn load<T: Serialize + DeserializeOwned>(old: impl Serialize) -> Verdict {
    let saved = save(&old);
    let encoded = encoding::encode(&saved.decode::<T>().expect("decoded")).expect("encoded");
    let comparison = Comparison::of::<T>(&saved.state, &saved.omitted, &encoded);
    assert_eq!(saved.decode_without::<T>(&[]).is_ok(), comparison.unread.is_empty());

    match comparison.unread.first() {
        None => Verdict::Whole,
        Some(field) if refuse_renames(&comparison).is_ok() => kept(&field.path),
        Some(field) => refused(&field.path),
    }
}

#[test]
fn a_rename_is_refused_wherever_it_is_unless_it_has_an_alias() {
    macro_rules! check {
        ($path:literal, $old:expr, $new:ty) => {{
            type New<T> = $new;
            assert_eq!(load::<New<Balance>>($old), refused($path));
            assert_eq!(load::<New<Aliased>>($old), Verdict::Whole);
        }};
    }

    check!("points", POINTS, T);
    check!("points", [POINTS], Vec<T>);
    check!("inner.points", In { inner: Some([POINTS]) }, In<Option<Vec<T>>>);
    check!("ada.points", BTreeMap::from([("ada", POINTS)]), HashMap<String, T>);
    check!("*.points", BTreeMap::from([(7, POINTS)]), HashMap<u8, T>);
    check!("points", Flat { owner: "ada".into(), rest: POINTS }, Flat<T>);
    check!("Spent.points", External::<(), _>::Spent(POINTS), External<(), T>);
    check!("points", Internal::<(), _>::Spent(POINTS), Internal<(), T>);
    check!("inner.points", In { inner: Untagged::Only(POINTS) }, In<Untagged<T>>);
}

#[test]
fn a_rename_is_refused_whatever_fills_in_the_new_field() {
    #[derive(Serialize, Deserialize)]
    struct Optional {
        balance: Option<u64>,
    }
    structs! {
        Skipping { #[serde(skip_serializing_if = "Option::is_none")] balance: Option<u64> }
        Moved { inner: Points }
        Generated { #[serde(default = "next_id")] balance: u64 }
    }
    fn next_id() -> u64 {
        static NEXT: AtomicU64 = AtomicU64::new(0);
        NEXT.fetch_add(1, Ordering::Relaxed)
    }

    assert_eq!(load::<Optional>(POINTS), refused("points"));
    assert_eq!(load::<Skipping>(POINTS), refused("points"));
    assert_eq!(load::<In<Skipping>>(In { inner: POINTS }), refused("inner.points"));
    assert_eq!(load::<Moved>(POINTS), refused("points"));
    assert_eq!(load::<Generated>(POINTS), refused("points"));
}

#[test]
fn added_and_skipped_fields_are_no_rename() {
    structs! {
        Noted { note: Option<u8> }
        Skipping { #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8> }
        Newer { #[serde(skip_serializing_if = "Option::is_none")] note: Option<u8>, tier: u8 }
        Tiered { points: u64, tier: u8 }
    }

    assert_eq!(load::<Both>(POINTS), Verdict::Whole);
    assert_eq!(load::<Points>(Both::default()), kept("balance"));
    assert_eq!(load::<Skipping>(Noted::default()), Verdict::Whole);
    assert_eq!(load::<Skipping>(Newer::default()), kept("tier"));
    assert_eq!(load::<Noted>(Newer::default()), kept("tier"));
    assert_eq!(load::<Aliased>(Tiered::default()), kept("tier"));
}

#[test]
fn an_alias_does_not_hide_another_rename() {
    structs! {
        Old { points: u64, owner: String }
        Beside { #[serde(alias = "points")] balance: u64, customer: String }
        Around { #[serde(alias = "inner")] outer: Balance }
    }

    assert_eq!(load::<Beside>(Old::default()), refused("owner"));
    assert_eq!(load::<Around>(In { inner: POINTS }), refused("inner.points"));
}

#[test]
fn a_long_list_of_aliases_is_read_and_does_not_hide_a_forgotten_one() {
    structs! {
        Entry { text: String, points: u64 }
        Renamed { text: String, balance: u64 }
        WithAlias { text: String, #[serde(alias = "points")] balance: u64 }
        Members { #[serde(alias = "inner")] members: HashMap<String, Aliased> }
    }
    let entry = |points: u64| Entry { text: points.to_string(), points };
    let log = || (1..500).map(entry).map(External::Earned).chain([External::Spent(entry(7))]).collect::<Vec<_>>();
    let members =
        In { inner: (0..500).map(|points| (points.to_string(), Points { points })).collect::<HashMap<_, _>>() };

    assert_eq!(load::<Vec<External<WithAlias, WithAlias>>>(log()), Verdict::Whole);
    assert_eq!(load::<Vec<External<WithAlias, Renamed>>>(log()), refused("Spent.points"));
    assert_eq!(load::<Members>(members), Verdict::Whole);
}

#[test]
fn a_migration_drops_only_the_fields_that_it_names() {
    let saved = save(&In { inner: [Both { points: 500, balance: 1 }] });
    let error = saved.decode_without::<In<Vec<Balance>>>(&["coupon"]).err().expect("refused").to_string();

    assert!(error.contains("`inner.points`") && error.contains(r#"decode_without(&["points"])"#), "{error}");
    assert_eq!(saved.decode_without::<In<Vec<Balance>>>(&["points"]).expect("decoded").inner[0].balance, 1);
    assert_eq!(saved.decode::<In<Vec<Balance>>>().expect("decoded").inner[0].balance, 1);
}

#[test]
fn a_field_that_is_saved_under_both_names_must_be_combined() {
    let error = save(&Both::default()).decode::<Aliased>().err().expect("refused").to_string();

    assert!(error.contains("`balance`") && error.contains("combine both"), "{error}");
}

#[test]
fn an_alias_of_a_large_map_hides_no_rename_beside_it() {
    structs! {
        Old { stock: BTreeMap<String, u64>, reserved: BTreeMap<String, u64> }
        New { #[serde(alias = "stock")] on_hand: BTreeMap<String, u64>, held: BTreeMap<String, u64> }
    }

    let stock = (0..100).map(|number| (format!("s{number}"), number)).collect();
    assert_eq!(load::<New>(Old { stock, reserved: [("s1".into(), 7)].into() }), refused("reserved"));
}

#[test]
fn a_namesake_hides_no_rename_to_a_skipped_field() {
    structs! {
        Item { name: String }
        Old { nick: Option<String>, items: Vec<Item> }
        New { #[serde(skip_serializing_if = "Option::is_none")] name: Option<String>, items: Vec<Item> }
    }

    assert_eq!(load::<New>(Old { nick: Some("ada".into()), items: vec![Item::default()] }), refused("nick"));
}
