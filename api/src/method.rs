//! The gRPC method that each request message belongs to.

use prost::Message;

/// A request message. One that several methods take belongs to the first of them, such as `Range` and not `RangeStream`.
pub trait Method: Message {
    /// `/package.Service/Method`.
    const PATH: &'static str;
    /// The response, or one message of the stream of responses.
    type Response: Message + Default;
}

macro_rules! methods {
    ($($path:literal $request:ty => $response:ty,)*) => {$(
        impl Method for $request {
            const PATH: &'static str = $path;
            type Response = $response;
        }
    )*};
}

include!("generated/methods.rs");
