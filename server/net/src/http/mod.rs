//! Serves all HTTP requests other than gRPC: health checks, version, metrics, the JSON gateway and the web console.
//! Daymark calls these requests "plain HTTP", whether they are encrypted or not.
//!
//! A request enters through the module `http1` or `http2`. Both pass each request to `routes`, which answers it or
//! passes it to `gateway` or `console`. `body` has the types of the request and response bodies.

pub(crate) mod body;
pub(crate) mod console;
mod debug_vars;
pub(crate) mod gateway;
pub(crate) mod http1;
pub(crate) mod http2;
mod routes;
