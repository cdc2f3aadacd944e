//! The internals that releases exported, item by item, at their released paths.
//!
//! These lists never grow: an item that is not here is not part of this crate, and may change freely. When a listed item
//! is renamed or moved, point its line at the new place. When it must change, keep its released definition here with a
//! conversion, as `cluster::member` does.
#![allow(deprecated)]

/// Declares modules that each re-export the listed items of the module with the same name. Further items follow a `;`.
macro_rules! modules {
    (from $($parent:ident)::+;) => {};
    (from $($parent:ident)::+; $(#[$attribute:meta])* $name:ident { $($item:ident),+ $(,)? $(; $($more:item)+)? } $($rest:tt)*) => {
        $(#[$attribute])*
        pub mod $name {
            pub use $($parent)::+::$name::{$($item),+};
            $($($more)+)?
        }

        modules! { from $($parent)::+; $($rest)* }
    };
}

/// Keeps a renamed module available under its old name.
macro_rules! renamed {
    ($($old:ident => $($new:ident)::+;)*) => {$(
        #[deprecated(note = "this module was renamed: see the paths of its items")]
        pub mod $old {
            pub use $($new)::+::*;
        }
    )*};
}

pub mod api;
#[cfg(feature = "cli")]
pub mod cli;
pub mod cluster;
pub mod controllers;
pub mod gateway;
#[cfg(all(target_os = "linux", feature = "containers"))]
pub mod image;
pub mod network;
pub mod node;
pub mod objects;
#[cfg(all(target_os = "linux", feature = "containers"))]
pub mod rootless;
pub mod runtime;
pub mod scheduler;
pub mod security;
pub mod sessions;
pub mod store;

renamed! {
    control => crate::sessions;
    registry => crate::objects;
}
