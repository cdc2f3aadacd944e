//! Replicated volumes.
