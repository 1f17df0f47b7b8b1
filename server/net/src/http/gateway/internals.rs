//! The gateway's conversions without a connection, for [`crate::internals`].

use bytes::Bytes;
use prost_reflect::MessageDescriptor;

use super::document::Documents;
use super::{parse, print};

/// The documents of a body that arrives in these pieces, up to the first error.
pub fn split_documents<'a>(pieces: impl Iterator<Item = &'a [u8]>, bytes_max: usize) -> Vec<Bytes> {
    let (mut documents, mut found) = (Documents::new(bytes_max), Vec::new());
    for piece in pieces {
        documents.push(piece);
        loop {
            match documents.next() {
                Ok(Some(document)) => found.push(document),
                Ok(None) => break,
                Err(_) => return found,
            }
        }
    }
    found
}

/// Converts a document to an encoded message of the type `message`; `None` if it is refused.
#[inline]
pub fn json_to_protobuf(document: &[u8], message: &MessageDescriptor, bytes_max: usize) -> Option<Vec<u8>> {
    parse::parse(document, message, bytes_max).ok()
}

/// Prints an encoded message of the type `descriptor`.
#[inline]
pub fn protobuf_to_json(bytes: &[u8], descriptor: &MessageDescriptor) -> Vec<u8> {
    let mut text = Vec::new();
    super::print(&mut text, &print::Message { descriptor, bytes });
    text
}
