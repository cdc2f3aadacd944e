//! Compiles only as long as programs that were written against the last release do. Nothing here runs.
//!
//! If a pin fails, restore the released item in `src/compat`. See "The released API" in `CONTRIBUTING.md`.
#![allow(warnings, clippy::all, reason = "the pins are unused, and use deprecated items")]

#[rustfmt::skip]
mod generated;

use std::fmt::Debug;
use std::panic::{RefUnwindSafe, UnwindSafe};
use std::sync::Arc;

fn main() {}

/// Requires a reference to exactly `T`. A parameter of the type `&T` would allow coercions.
fn is<T: ?Sized>(_: impl std::ops::Deref<Target = T>) {}

fn is_send(_: impl Send) {}

const fn any<T>() -> T {
    unreachable!()
}

/// Calls a function with a tuple of arguments, without coercing them.
trait PassTo<Function, Output>: Sized {
    fn pass_to(self, _: Function) -> Output {
        any()
    }
}

macro_rules! pass_to {
    ($($first:ident $($rest:ident)*)?) => {
        impl<Function, Output, $($first, $($rest),*)?> PassTo<Function, Output> for ($($first, $($rest),*)?)
        where
            Function: FnOnce($($first, $($rest),*)?) -> Output,
        {
        }
        $(pass_to!($($rest)*);)?
    };
}

pass_to!(A B C D E F G H I J K L);

/// What earlier releases had, but the last one lacked. Remove this when the pins are renewed.
fn restored(
    values: (phalanx::node::AgentOptions, phalanx::network::dns::DnsServer),
) -> impl UnwindSafe + RefUnwindSafe {
    use phalanx::cluster::member::MEMBERSHIP_PATH;
    use phalanx::controllers::volumes::core::{LOCAL_PATH, is_provisioned};
    use phalanx::network::load_balancer::{ADDRESS_ANNOTATION, CLASS, NODE_ANNOTATION};
    use serde_json::Value;

    let _: fn(&(dyn std::error::Error + 'static)) -> String = phalanx::cli::client::root_cause;
    let _: fn(&Value) -> Value = phalanx::cli::events::last_seen;
    let _: fn(&Value) -> Option<String> = phalanx::cli::logs::selector_text;
    let _: fn(&str) -> String = phalanx::cli::text::escape;
    values
}
