//! [`Erased`], a shared pointer that shortens the builds of the crates that use a large type.

use std::borrow::Borrow;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// Like an `Arc<T>`, but behind a trait object, at the cost of one indirect call for each access.
///
/// To prove that a future or closure is `Send`, rustc visits every type that it can reach, and does that again for each
/// future. A handle to a transport or a store reaches thousands. The visit stops at a trait object.
pub struct Erased<T>(Arc<dyn Borrow<T> + Send + Sync>);

impl<T: Send + Sync + 'static> Erased<T> {
    /// Moves `value` to the heap.
    pub fn new(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T: Default + Send + Sync + 'static> Default for Erased<T> {
    fn default() -> Self {
        Self::new(T::default())
    }
}

impl<T> Deref for Erased<T> {
    type Target = T;

    fn deref(&self) -> &T {
        (*self.0).borrow()
    }
}

impl<T> Clone for Erased<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl<T: fmt::Debug> fmt::Debug for Erased<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        T::fmt(self, f)
    }
}
