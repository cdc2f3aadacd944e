//! What was made of stored texts before, for what each write asks about: the account of a pod, the limits and the standards of its namespace.
//!
//! Who asks reads the store each time, and is spared the decoding alone: he gets what was made of the very same keys, texts and revisions. So nothing
//! here can be out of date, and what is forgotten is made again.

use std::collections::HashMap;
use std::sync::Arc;

use parking_lot::Mutex;

use phalanx_api::Status;
use phalanx_store::KeyValue;

/// Reads that are remembered. Once there are as many, all are forgotten.
const READS_MAX: usize = 256;
/// Most bytes that one of them may have in the store; decoded it takes up to ten times as many.
const READ_BYTES_MAX: usize = 4 * 1024;

/// By the first key that was read.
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
    /// What `make` makes of what was just `read`, or has made of the same before.
    ///
    /// # Errors
    /// Those of `make`, which are not remembered.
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
    fn only_what_is_as_it_was_is_not_made_again() {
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
    fn it_holds_no_more_than_its_bound_and_no_errors() {
        let decoded = Decoded::default();
        let refused = decoded.of(&[kv("/a", "1", 1)], || Err::<(), _>(Status::internal("damaged")));
        assert!(refused.is_err() && decoded.0.lock().is_empty());
        for at in 0..=READS_MAX {
            decoded.of(&[kv(&format!("/{at}"), "1", 1)], || Ok(())).expect("made");
        }
        assert_eq!(decoded.0.lock().len(), 1);
    }
}
