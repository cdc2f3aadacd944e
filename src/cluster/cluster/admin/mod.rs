//! A member's side of its admin socket. The protocol and the client are in [`phalanx_local::admin`].

pub(crate) mod handler;

pub use phalanx_local::admin::{
    ANSWER_DEADLINE, AdminError, AdminRequest, AdminResponse, call, call_any, listen, serve,
};
pub(crate) use phalanx_local::admin::{Server, listen_at, short_path};
pub use phalanx_local::status;
