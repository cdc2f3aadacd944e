//! Lists that are too large to decode or copy at once.
//!
//! A [`Selection`] shares its values with the store, so it costs about 200 bytes per object, and stays consistent
//! however slowly it is read. Only values that had to be decrypted or converted are copies.

use super::read::Collector;
use super::texts::{self, Items};
use super::{ListOptions, ObjectList, Registry, codec};
use phalanx_api::stored::Canonical;
use phalanx_api::{Kind, Object, Status};
use phalanx_store::KeyValue;

/// The stored bytes in one chunk, which is exceeded by at most one object.
const CHUNK_BYTES: usize = 128 << 10;
/// The stored bytes of the objects that one request works on concurrently.
const CONCURRENT_BYTES_MAX: usize = 2 << 20;

/// The objects of a list in their stored form, to be read chunk by chunk. Corrupt values are logged and skipped.
#[derive(Default)]
pub struct Selection {
    pub(super) stored: Vec<KeyValue>,
    next: usize,
}

impl Selection {
    /// Decodes the next chunk. Returns `None` at the end.
    pub fn next_objects(&mut self, kind: &Kind) -> Option<Vec<Object>> {
        Some(self.next_chunk()?.iter().filter_map(|kv| codec::legible(kind, kv)).collect())
    }

    /// Returns the next chunk as [`Registry::list_text`] writes it, or `None` at the end.
    pub fn next_text(&mut self, kind: &Kind) -> Option<Vec<u8>> {
        Some(texts::joined(kind, self.next_chunk()?))
    }

    /// Decodes all objects.
    pub fn objects(&self, kind: &Kind) -> Vec<Object> {
        self.stored.iter().filter_map(|kv| codec::legible(kind, kv)).collect()
    }

    /// Returns to the first chunk.
    pub fn rewind(&mut self) {
        self.next = 0;
    }

    /// The stored size of all objects.
    pub fn bytes(&self) -> usize {
        bytes(&self.stored)
    }

    fn next_chunk(&mut self) -> Option<&[KeyValue]> {
        let start = self.next;
        let mut bytes = 0;
        while let Some(kv) = self.stored.get(self.next).filter(|_| bytes < CHUNK_BYTES) {
            bytes += kv.value.len();
            self.next += 1;
        }

        (self.next > start).then(|| &self.stored[start..self.next])
    }
}

impl Registry {
    /// Like [`Registry::list`], or with `text` like [`Registry::list_text`], up to a stored size of `bytes_max`. For a
    /// larger list it returns a [`Selection`] instead of items, and `text` must be discarded.
    ///
    /// # Errors
    /// As [`Registry::list`].
    pub async fn list_bounded(
        &self,
        kind: &Kind,
        namespace: Option<&str>,
        options: &ListOptions,
        bytes_max: usize,
        text: Option<&mut Vec<u8>>,
    ) -> Result<(ObjectList, Option<Selection>), Status> {
        if Self::is_view(kind) {
            return Ok((self.list(kind, namespace, options).await?, None));
        }

        let mut items = Vec::new();
        let mut decode = |kv: &KeyValue| options.selected(kind, kv).map(|object| items.push(object)).is_some();
        let mut write = text.map(|out| Items::new(kind, options, out));
        let small: &mut dyn Collector = match &mut write {
            Some(write) => write,
            None => &mut decode,
        };

        let mut bounded = Bounded { kind, options, small, room: Some(bytes_max), stored: Vec::new() };
        let list = self.select(kind, namespace, options, &mut bounded).await?;
        Ok(match bounded.room {
            Some(_) => (ObjectList { items, ..list }, None),
            None => (list, Some(Selection { stored: bounded.stored, next: 0 })),
        })
    }
}

/// How many of these objects to work on concurrently: `wanted`, or fewer if they are large.
pub(super) fn concurrency(stored: &[KeyValue], wanted: usize) -> usize {
    let largest = stored.iter().map(|kv| kv.value.len()).fold(1, usize::max);
    (CONCURRENT_BYTES_MAX / largest).clamp(1, wanted)
}

fn bytes(stored: &[KeyValue]) -> usize {
    stored.iter().map(|kv| kv.value.len()).sum()
}

/// Passes candidates on until the list proves to be large, so that a small list is parsed only once.
struct Bounded<'a> {
    kind: &'a Kind,
    options: &'a ListOptions,
    small: &'a mut dyn Collector,
    /// `None` once the list is large.
    room: Option<usize>,
    stored: Vec<KeyValue>,
}

impl Collector for Bounded<'_> {
    fn reserve(&mut self, kvs: &[KeyValue]) {
        self.stored.reserve(kvs.len());
        self.room = self.room.filter(|room| bytes(kvs) <= *room);
        if self.room.is_some() {
            self.small.reserve(kvs);
        }
    }

    fn offer(&mut self, kv: &KeyValue) -> bool {
        let is_selected = match self.room {
            Some(_) => self.small.offer(kv),
            None if !self.options.is_selective() => true,
            None => self.options.selects(self.kind, kv, Canonical::of(self.kind, &kv.value).as_ref()),
        };

        if is_selected {
            self.room = self.room.and_then(|room| room.checked_sub(kv.value.len()));
            self.stored.push(kv.clone());
        }
        is_selected
    }
}
