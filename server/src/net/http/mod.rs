//! Everything that a member serves over HTTP other than gRPC, called "plain HTTP" here whether it is encrypted or not:
//! health checks, version, metrics, the JSON gateway and the web console.
//!
//! A connection enters through `http1` or `http2`. Both pass each request to `routes`, which answers it or hands it on
//! to `gateway` or `console`. `body` has the types of the request and response bodies.

pub(crate) mod body;
pub(crate) mod console;
mod debug_vars;
mod gateway;
pub(crate) mod http1;
pub(crate) mod http2;
mod routes;
