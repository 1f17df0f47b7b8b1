//! Plain HTTP: health, version and metrics, the JSON gateway, and the console. HTTP/1 and HTTP/2 carry the same
//! routes.

pub(crate) mod body;
pub(crate) mod console;
mod debug_vars;
mod gateway;
pub(crate) mod http1;
pub(crate) mod http2;
mod routes;
