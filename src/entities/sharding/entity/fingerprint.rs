//! A hash of a value as serde sees it. Unlike its encoding, it tells `Some(None)` from `None`, and does not depend on
//! the order of a hash map. Pure.
//!
//! Receipts store these hashes, so they must never change.

use std::any::type_name;
use std::cell::RefCell;
use std::collections::BTreeSet;

use rmp_serde::encode::Error;
use serde::ser::{self, Serialize, Serializer};
use siphasher::sip::SipHasher13;

/// How deeply a value may be nested. The decoder refuses more.
const DEPTH_MAX: usize = 1_000;
/// The stack that one level may need, and by how much it grows if less is left.
const LEVEL_STACK_BYTES: usize = 128 << 10;
const STACK_STEP_BYTES: usize = 2 << 20;

/// What does not count, besides the order of maps and sets. Except with `Order`, blank fields do not count either, so
/// that a request stays the same when a new version of the program adds one.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Ignoring {
    Nothing,
    /// The order of all sequences, since any of them may come from a hash table.
    Order,
    /// Each `SystemTime`, which differs when a handler runs again.
    Times,
}

#[derive(Clone, Copy, Default)]
pub(super) struct Fingerprint {
    pub hash: u64,
    pub depth: usize,
    /// Whether the value is a `Result::Err`.
    pub is_err: bool,
    /// Whether it is `None`, zero, false or empty, like a field that `#[serde(default)]` has filled in.
    is_blank: bool,
}

impl Fingerprint {
    pub fn of(value: &impl Serialize, ignoring: Ignoring) -> Result<Self, Error> {
        Ok(Self::with_skipped(value, ignoring)?.0)
    }

    /// Also returns the names of the fields that `skip_serializing_if` leaves out. Serde hides those beside `flatten`.
    pub fn with_skipped(value: &impl Serialize, ignoring: Ignoring) -> Result<(Self, BTreeSet<&'static str>), Error> {
        let skipped = RefCell::default();
        let fingerprint = value.serialize(Hashing { ignoring, level: 0, skipped: &skipped })?;
        Ok((fingerprint, skipped.into_inner()))
    }
}

/// Returns a hash that is the same in all versions and on all machines.
pub(super) fn hash_bytes(bytes: impl AsRef<[u8]>) -> u64 {
    SipHasher13::new().hash(bytes.as_ref())
}

/// Combines two hashes in order, with the finalizer of SplitMix64.
pub(super) fn combine(first: u64, second: u64) -> u64 {
    let scramble = |value: u64| {
        let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        value ^ (value >> 31)
    };
    scramble(scramble(!first) ^ second)
}

type Hashed = Result<Fingerprint, Error>;

fn leaf(hash: u64, is_blank: bool) -> Hashed {
    Ok(Fingerprint { hash, is_blank, ..Fingerprint::default() })
}

#[derive(Clone, Copy)]
struct Hashing<'a> {
    ignoring: Ignoring,
    level: usize,
    skipped: &'a RefCell<BTreeSet<&'static str>>,
}

impl<'a> Hashing<'a> {
    fn open(self, label: &str) -> Result<Container<'a>, Error> {
        if self.level >= DEPTH_MAX {
            return Err(ser::Error::custom(format_args!("it is nested more than {DEPTH_MAX} levels deep")));
        }

        Ok(Container {
            inner: Self { level: self.level + 1, ..self },
            sum: Fingerprint { hash: hash_bytes(label), depth: 1, is_err: false, is_blank: matches!(label, "[" | "{") },
            place: 0,
            is_ordered: true,
            is_ignored: false,
            skips_blanks: false,
        })
    }
}

struct Container<'a> {
    inner: Hashing<'a>,
    sum: Fingerprint,
    /// The index of the next element, or the hash of its key.
    place: u64,
    is_ordered: bool,
    is_ignored: bool,
    skips_blanks: bool,
}

impl Container<'_> {
    fn visit<T: Serialize + ?Sized>(&mut self, value: &T) -> Hashed {
        let visited = stacker::maybe_grow(LEVEL_STACK_BYTES, STACK_STEP_BYTES, || value.serialize(self.inner))?;
        self.sum.depth = self.sum.depth.max(visited.depth + 1);
        Ok(visited)
    }

    fn add<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        let Fingerprint { hash, is_blank, .. } = self.visit(value)?;
        if !(self.is_ignored || (is_blank && self.skips_blanks)) {
            self.sum.is_blank = false;
            self.sum.hash = self.sum.hash.wrapping_add(combine(self.place, hash));
        }
        self.place = self.place.wrapping_add(self.is_ordered.into());
        Ok(())
    }
}

/// The width of an integer does not count, because a dynamic value may come back with another.
macro_rules! integers {
    ($($method:ident($integer:ty)),*) => {$(
        fn $method(self, value: $integer) -> Hashed {
            self.serialize_i128(value.into())
        }
    )*};
}

impl<'a> Serializer for Hashing<'a> {
    type Ok = Fingerprint;
    type Error = Error;
    type SerializeSeq = Container<'a>;
    type SerializeTuple = Container<'a>;
    type SerializeTupleStruct = Container<'a>;
    type SerializeTupleVariant = Container<'a>;
    type SerializeMap = Container<'a>;
    type SerializeStruct = Container<'a>;
    type SerializeStructVariant = Container<'a>;

    integers!(serialize_i8(i8), serialize_i16(i16), serialize_i32(i32), serialize_i64(i64), serialize_bool(bool));
    integers!(serialize_u8(u8), serialize_u16(u16), serialize_u32(u32), serialize_u64(u64));

    fn is_human_readable(&self) -> bool {
        false
    }

    fn serialize_i128(self, value: i128) -> Hashed {
        self.serialize_u128(value.cast_unsigned())
    }

    fn serialize_u128(self, value: u128) -> Hashed {
        leaf(combine((value >> 64) as u64, value as u64), value == 0)
    }

    fn serialize_f32(self, value: f32) -> Hashed {
        self.serialize_f64(value.into())
    }

    fn serialize_f64(self, value: f64) -> Hashed {
        leaf(value.to_bits(), value == 0.0)
    }

    fn serialize_char(self, value: char) -> Hashed {
        self.serialize_str(value.encode_utf8(&mut [0; 4]))
    }

    fn serialize_str(self, value: &str) -> Hashed {
        leaf(hash_bytes(value), value.is_empty())
    }

    fn serialize_bytes(self, value: &[u8]) -> Hashed {
        leaf(hash_bytes(value), value.is_empty())
    }

    fn serialize_none(self) -> Hashed {
        self.serialize_unit()
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        value.serialize(self).map(|inner| Fingerprint {
            hash: combine(1, inner.hash),
            is_err: false,
            is_blank: false,
            ..inner
        })
    }

    fn serialize_unit(self) -> Hashed {
        leaf(1, true)
    }

    fn serialize_unit_struct(self, _: &'static str) -> Hashed {
        self.serialize_unit()
    }

    fn serialize_unit_variant(self, _: &'static str, _: u32, variant: &'static str) -> Hashed {
        self.serialize_str(variant)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: &'static str, value: &T) -> Hashed {
        value.serialize(self).map(|inner| Fingerprint { is_err: false, ..inner })
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, name: &str, _: u32, variant: &str, value: &T) -> Hashed {
        let mut container = self.open(variant)?;
        container.add(value)?;
        Ok(Fingerprint { is_err: (name, variant) == ("Result", "Err"), ..container.sum })
    }

    fn serialize_seq(self, _: Option<usize>) -> Result<Container<'a>, Error> {
        Ok(Container { is_ordered: self.ignoring != Ignoring::Order, ..self.open("[")? })
    }

    fn collect_seq<I: IntoIterator<Item: Serialize>>(self, items: I) -> Hashed {
        // To serde a set is a sequence, so only its type shows that its order is accidental.
        let is_hash_set = type_name::<I>().split('<').next().is_some_and(|name| name.ends_with("HashSet"));

        let mut container = self.serialize_seq(None)?;
        container.is_ordered &= !is_hash_set;
        items.into_iter().try_for_each(|item| container.add(&item))?;
        Ok(container.sum)
    }

    fn serialize_tuple(self, _: usize) -> Result<Container<'a>, Error> {
        self.open("(")
    }

    fn serialize_tuple_struct(self, _: &str, _: usize) -> Result<Container<'a>, Error> {
        self.open("(")
    }

    fn serialize_tuple_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Container<'a>, Error> {
        self.open(variant)
    }

    fn serialize_map(self, _: Option<usize>) -> Result<Container<'a>, Error> {
        self.open("{")
    }

    fn serialize_struct(self, name: &str, _: usize) -> Result<Container<'a>, Error> {
        Ok(Container { is_ignored: self.ignoring == Ignoring::Times && name == "SystemTime", ..self.open("{")? })
    }

    fn serialize_struct_variant(self, _: &str, _: u32, variant: &str, _: usize) -> Result<Container<'a>, Error> {
        self.open(variant)
    }
}

macro_rules! containers {
    ($($kind:ident::$method:ident($($name:ident)?)),*) => {$(
        impl ser::$kind for Container<'_> {
            type Ok = Fingerprint;
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, $($name: &'static str,)? value: &T) -> Result<(), Error> {
                $(
                    self.place = hash_bytes($name);
                    self.skips_blanks = self.inner.ignoring != Ignoring::Order;
                )?
                self.add(value)
            }

            $(
                fn skip_field(&mut self, $name: &'static str) -> Result<(), Error> {
                    self.inner.skipped.borrow_mut().insert($name);
                    Ok(())
                }
            )?

            fn end(self) -> Hashed {
                Ok(self.sum)
            }
        }
    )*};
}

containers!(SerializeSeq::serialize_element(), SerializeTuple::serialize_element());
containers!(SerializeTupleStruct::serialize_field(), SerializeTupleVariant::serialize_field());
containers!(SerializeStruct::serialize_field(name), SerializeStructVariant::serialize_field(name));

impl ser::SerializeMap for Container<'_> {
    type Ok = Fingerprint;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.place = self.visit(key)?.hash;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.add(value)
    }

    fn end(self) -> Hashed {
        Ok(self.sum)
    }
}

#[cfg(test)]
mod tests {
    use std::time::{Duration, SystemTime};

    use super::*;

    #[test]
    fn a_hash_never_changes_and_ignores_times_only_on_request() {
        let hash = |seconds, ignoring| {
            let value = ("ada", vec![Some(-1), None], SystemTime::UNIX_EPOCH + Duration::from_secs(seconds));
            Fingerprint::of(&value, ignoring).expect("hashed").hash
        };

        assert_eq!(hash(1, Ignoring::Times), hash(2, Ignoring::Times));
        assert_ne!(hash(1, Ignoring::Nothing), hash(2, Ignoring::Nothing));
        assert_eq!(hash(1, Ignoring::Times), 9_853_952_114_535_377_416);
    }

    #[test]
    fn a_blank_new_field_leaves_a_request_the_same_and_only_a_result_is_an_error() {
        #[derive(serde::Serialize)]
        struct Old {
            cents: u8,
        }
        #[derive(serde::Serialize)]
        struct New {
            cents: u8,
            tip: Option<u8>,
        }
        fn of(value: impl Serialize) -> Fingerprint {
            Fingerprint::of(&value, Ignoring::Nothing).expect("hashed")
        }

        assert_eq!(of(Old { cents: 5 }).hash, of(New { cents: 5, tip: None }).hash);
        assert_ne!(of(Old { cents: 5 }).hash, of(New { cents: 5, tip: Some(0) }).hash);
        assert!(of(Err::<(), _>(1)).is_err && !of(Some(Err::<(), _>(1))).is_err);
    }
}
