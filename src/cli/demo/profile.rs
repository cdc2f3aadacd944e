//! Names a development build beside its measurements, so that nobody takes them for those of a release.

use serde_json::Value;

pub(crate) const IS_DEVELOPMENT: bool = cfg!(debug_assertions);

/// The line that follows results. It is empty in a release build.
pub(crate) const NOTE: &str = if IS_DEVELOPMENT {
    "This is a development build, which is not optimized. A release build is faster.\n"
} else {
    ""
};

/// Adds the kind of build to an object with results.
pub(crate) fn mark(results: &mut Value) {
    results["build"] = if IS_DEVELOPMENT { "development" } else { "release" }.into();
}

/// Marks each row, because readers take every key of `rows` for a row.
pub(crate) fn with_marked_rows(mut rows: Value) -> Value {
    rows.as_object_mut().into_iter().flat_map(|rows| rows.values_mut()).for_each(mark);
    rows
}
