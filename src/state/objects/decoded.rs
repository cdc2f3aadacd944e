//! Memoizes the decoding of objects that admission reads on every write: a pod's ServiceAccount, and its namespace's
//! LimitRanges and Pod Security labels.
//!
//! The caller still reads the store each time, and saves only the decoding. A result is reused only for identical keys,
//! values and revisions, so it is never stale. An evicted result is simply decoded again.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use phalanx_api::Status;
use phalanx_store::KeyValue;

/// The maximum number of cached reads. When it is reached, the cache is cleared.
const READS_MAX: usize = 256;
/// The maximum stored size of a cached read. Its decoded form is up to ten times larger.
const READ_BYTES_MAX: usize = 4 * 1024;

/// Decoded results, indexed by the first key of the read.
pub(super) struct Decoded<T>(Mutex<HashMap<Arc<str>, Made<T>>>);

struct Made<T> {
    of: Vec<KeyValue>,
    what: Arc<T>,
}

impl<T> Default for Decoded<T> {
    fn default() -> Self {
        Decoded(Mutex::default())
    }
}

impl<T> Decoded<T> {
    /// Returns the cached result for `read`, or computes it with `make`.
    ///
    /// # Errors
    /// The error from `make`, which is not cached.
    pub fn of(&self, read: &[KeyValue], make: impl FnOnce() -> Result<T, Status>) -> Result<Arc<T>, Status> {
        let Some(first) = read.first() else { return make().map(Arc::new) };
        if let Some(known) = self.0.lock().get(&first.key).filter(|known| known.of == read) {
            return Ok(Arc::clone(&known.what));
        }
        let what = Arc::new(make()?);
        if read.iter().map(|kv| kv.value.len()).sum::<usize>() <= READ_BYTES_MAX {
            let mut known = self.0.lock();
            if known.len() >= READS_MAX {
                known.clear();
            }
            known.insert(Arc::clone(&first.key), Made { of: read.to_vec(), what: Arc::clone(&what) });
        }
        Ok(what)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(key: &str, value: &str, mod_revision: u64) -> KeyValue {
        KeyValue { key: key.into(), value: value.to_owned().into(), create_revision: 1, mod_revision, version: 1 }
    }

    #[test]
    fn only_unchanged_values_are_served_from_cache() {
        let (decoded, mut made) = (Decoded::default(), 0);
        let mut makes = |read: &[KeyValue]| {
            let before = made;
            let what = decoded.of(read, || {
                made += 1;
                Ok(read.iter().map(|kv| kv.value.clone()).collect::<Vec<_>>())
            });
            let what = what.expect("made");
            assert!(what.iter().eq(read.iter().map(|kv| &kv.value)));
            made > before
        };
        assert!(makes(&[kv("/a", "1", 1)]));
        assert!(!makes(&[kv("/a", "1", 1)]));
        assert!(makes(&[kv("/b", "1", 1)]));
        assert!(makes(&[kv("/a", "1", 1), kv("/b", "1", 1)]), "there is one more");
        assert!(!makes(&[kv("/a", "1", 1), kv("/b", "1", 1)]));
        assert!(makes(&[kv("/a", "1", 2)]), "it was written again");
        assert!(makes(&[kv("/a", "2", 2)]), "another store");
        assert!(makes(&[]) && makes(&[]));
        let large = [kv("/a", &"x".repeat(READ_BYTES_MAX + 1), 3)];
        assert!(makes(&large) && makes(&large), "it is not kept");
    }

    #[test]
    fn cache_is_bounded_and_does_not_store_errors() {
        let decoded = Decoded::default();
        let refused = decoded.of(&[kv("/a", "1", 1)], || Err::<(), _>(Status::internal("damaged")));
        assert!(refused.is_err() && decoded.0.lock().is_empty());
        for at in 0..=READS_MAX {
            decoded.of(&[kv(&format!("/{at}"), "1", 1)], || Ok(())).expect("made");
        }
        assert_eq!(decoded.0.lock().len(), 1);
    }
}
