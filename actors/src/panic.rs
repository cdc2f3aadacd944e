//! Converts panics in supervised code into exit reasons, with message and source location.
//!
//! The panic hook is the crate's only process-wide state. It is installed once. For supervised code it records the
//! location instead of printing the panic, because the supervisor logs it. All other panics go to the previous hook.

use crate::exit::Exit;
use std::any::Any;
use std::cell::{Cell, RefCell};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Once;

thread_local! {
    static DEPTH: Cell<u32> = const { Cell::new(0) };
    static LOCATION: RefCell<Option<String>> = const { RefCell::new(None) };
    static IN_DROP: RefCell<Option<Exit>> = const { RefCell::new(None) };
}

/// Installs the hook; later calls do nothing.
pub(crate) fn install_hook() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info| {
            if DEPTH.with(Cell::get) == 0 {
                return previous(info);
            }
            let location = info.location().map(|at| format!("{}:{}:{}", at.file(), at.line(), at.column()));
            LOCATION.with(|slot| *slot.borrow_mut() = location);
        }));
    });
}

/// Runs supervised code; a panic becomes an exit.
pub(crate) fn guarded<T>(f: impl FnOnce() -> T) -> Result<T, Exit> {
    DEPTH.with(|depth| depth.set(depth.get() + 1));
    let result = catch_unwind(AssertUnwindSafe(f));
    DEPTH.with(|depth| depth.set(depth.get() - 1));
    result.map_err(exit)
}

/// Like [`guarded`], for code that is already inside it. Nearly free unless there is a panic.
#[inline(always)]
pub(crate) fn guarded_inside(f: impl FnOnce()) -> Option<Box<Exit>> {
    match catch_unwind(AssertUnwindSafe(f)) {
        Ok(()) => None,
        Err(payload) => Some(boxed_exit(payload)),
    }
}

#[cold]
#[inline(never)]
fn boxed_exit(payload: Box<dyn Any + Send>) -> Box<Exit> {
    Box::new(exit(payload))
}

#[cold]
fn exit(payload: Box<dyn Any + Send>) -> Exit {
    let location = LOCATION.with(|slot| slot.borrow_mut().take());
    Exit::Panic { message: message(payload), location }
}

/// Drops a user value. A panic in its `Drop` is stored for [`take_drop_panic`], so that a double panic cannot abort the
/// process.
pub(crate) fn drop_guarded<T>(value: T) {
    if let Err(exit) = guarded(move || drop(value)) {
        IN_DROP.with(|slot| {
            slot.borrow_mut().get_or_insert(exit);
        });
    }
}

/// Like [`drop_guarded`], for a value that the running actor does not own. A panic in its `Drop` is only logged.
pub(crate) fn drop_foreign<T>(value: T) {
    let own = take_drop_panic();
    drop_guarded(value);
    if let Some(panic) = IN_DROP.with(|slot| std::mem::replace(&mut *slot.borrow_mut(), own)) {
        tracing::warn!(%panic, "an unhandled message panicked when it was dropped");
    }
}

/// Returns the first `Drop` panic on this thread since the last call.
pub(crate) fn take_drop_panic() -> Option<Exit> {
    IN_DROP.with(|slot| slot.borrow_mut().take())
}

fn message(payload: Box<dyn Any + Send>) -> String {
    let text = match payload.downcast_ref::<&str>() {
        Some(text) => Some((*text).to_owned()),
        None => payload.downcast_ref::<String>().cloned(),
    };
    // A user-defined payload may also panic in its `Drop`.
    drop_guarded(payload);
    text.unwrap_or_else(|| "a panic with a non-string payload".to_owned())
}
