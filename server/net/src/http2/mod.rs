//! The server side of HTTP/2 (RFC 9113) with header compression (RFC 7541). For each client connection that speaks
//! HTTP/2, the network layer calls [`serve`] with the socket and a [`Service`]. The service gets each request and
//! produces its response. The service, not this module, implements gRPC and the HTTP endpoints.
//!
//! Daymark does not use the library `h2`, because HTTP/2 takes most of the CPU time of a small call: with `h2`, a `Put`
//! call takes 50 % more CPU time. This module implements neither server push nor priorities. It encodes headers without
//! a dynamic table and without Huffman codes.
//!
//! Reading order: [`service`] defines the interface to the service. [`connection`] reads and writes a socket.
//! [`streams`] holds the open streams and their flow-control windows, [`receive`] handles received frames, and [`send`]
//! writes frames into a buffer; none of these three uses a socket. [`stream`] is one stream as the service sees it.
//! [`frame`], [`head`], [`hpack`] and [`huffman`] encode and decode frames and header fields.

mod advance;
mod connection;
mod frame;
mod head;
mod hpack;
mod huffman;
mod lag;
mod pacing;
mod pings;
mod receive;
mod send;
mod service;
mod stream;
mod streams;

pub(crate) use connection::{ThreadContext, serve};
pub(crate) use frame::Reason;
pub(crate) use head::Head;
pub use hpack::{Decoder, put_field};
pub(crate) use pings::PingPolicy;
pub(crate) use receive::PREFACE;
pub(crate) use service::{Answer, Body, Service};
pub(crate) use stream::{RecvStream, RecvWindow, SendStream};
pub(crate) use streams::STREAM_WINDOW_BYTES;

#[cfg(test)]
mod tests;
