//! The state of a connection and of a request, which all other layers share.

mod call;
pub(crate) mod conn;
mod known_headers;

pub(crate) use self::call::{Call, Document, Guard, Side, Streamed};
pub(crate) use self::known_headers::KnownHeaders;
