//! The crate's only macro, which declares message types and their reply types.
//!
//! It is deliberately minimal. Actors and handlers remain plain `impl` blocks, which work well with editors and
//! compiler errors.

/// Implements [`crate::Message`] for the listed types. Write `Type => Reply`, or just `Type` if the reply is
/// `()`.
///
/// ```
/// use phalanx_actors::{Message, messages};
/// struct Add(u64);
/// struct Total;
/// struct Reset;
/// messages!(Add, Total => u64, Reset);
///
/// fn reply_of<M: Message<Reply = R>, R>(_: M) {}
/// reply_of::<Total, u64>(Total); // the same as `impl Message for Total { type Reply = u64; }`
/// reply_of::<Reset, ()>(Reset);
/// ```
#[macro_export]
macro_rules! messages {
    (@one $message:ty) => {
        impl $crate::Message for $message {
            type Reply = ();
        }
    };
    (@one $message:ty, $reply:ty) => {
        impl $crate::Message for $message {
            type Reply = $reply;
        }
    };
    ($($message:ty $(=> $reply:ty)?),* $(,)?) => {
        $($crate::messages!(@one $message $(, $reply)?);)*
    };
}
