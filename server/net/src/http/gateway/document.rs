//! Splits the body of a request to the JSON gateway into documents, that is, top-level JSON objects. A unary call has
//! one document, and a streaming call may have many. The gateway's `reader` pushes the bytes into [`Documents`] as they
//! arrive and takes out each complete document. This file only finds where a document ends. The module `parse`
//! validates the JSON.

use bytes::{Buf, Bytes, BytesMut};
use daymark_core::error::{Code, Error};

use crate::grpc::status::Status;

/// Buffers the received bytes of a body until they form a complete document.
pub(crate) struct Documents {
    buffer: BytesMut,
    /// Scanned bytes of the current document, and one more if the last of them is a backslash.
    scanned: usize,
    /// The number of open objects and lists.
    depth: usize,
    is_in_string: bool,
    bytes_max: usize,
}

impl Documents {
    /// Creates an empty buffer that accepts documents of at most `bytes_max` bytes each.
    pub fn new(bytes_max: usize) -> Self {
        Self { buffer: BytesMut::new(), scanned: 0, depth: 0, is_in_string: false, bytes_max }
    }

    /// Adds received bytes.
    pub fn push(&mut self, chunk: &[u8]) {
        self.buffer.extend_from_slice(chunk);
    }

    /// The number of buffered bytes that [`Self::next`] has not returned yet.
    pub fn held_bytes(&self) -> usize {
        self.buffer.len()
    }

    /// Removes the next document from the buffer and returns it, or `None` if more bytes are needed. Fails if the
    /// document is too large or does not begin with `{`. After an error, the rest of the body cannot be read.
    pub fn next(&mut self) -> Result<Option<Bytes>, Status> {
        if self.scanned == 0 {
            let spaces = self.buffer.iter().take_while(|byte| byte.is_ascii_whitespace()).count();
            self.buffer.advance(spaces);
            if self.buffer.first().is_some_and(|byte| *byte != b'{') {
                return Err(Status::new(Code::InvalidArgument, "invalid JSON: a request is an object"));
            }
        }
        let mut is_complete = false;
        while let Some(byte) = self.buffer.get(self.scanned).filter(|_| !is_complete) {
            self.scanned += 1;
            match byte {
                b'"' => self.is_in_string = !self.is_in_string,
                b'\\' if self.is_in_string => self.scanned += 1,
                b'{' | b'[' if !self.is_in_string => self.depth += 1,
                b'}' | b']' if !self.is_in_string => {
                    self.depth -= 1;
                    is_complete = self.depth == 0;
                }
                _ => {}
            }
        }
        if self.scanned > self.bytes_max {
            return Err(Error::MessageTooLarge(self.scanned, self.bytes_max).into());
        }
        Ok(is_complete.then(|| self.take()))
    }

    fn take(&mut self) -> Bytes {
        let document = self.buffer.split_to(std::mem::take(&mut self.scanned)).freeze();
        if self.buffer.len() <= document.len() {
            // The rest must not keep the memory of the document.
            self.buffer = BytesMut::from(&self.buffer[..]);
        }
        document
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The documents of a body that arrives in pieces of this size, and the rest.
    fn cut(body: &str, piece: usize) -> Result<(Vec<String>, usize), Status> {
        let (mut documents, mut found) = (Documents::new(100), Vec::new());
        for piece in body.as_bytes().chunks(piece) {
            documents.push(piece);
            while let Some(document) = documents.next()? {
                found.push(String::from_utf8_lossy(&document).into_owned());
            }
        }
        Ok((found, documents.held_bytes()))
    }

    #[test]
    fn documents_are_cut_out_of_a_body() {
        for (body, wanted, rest) in [
            ("", &[][..], 0),
            (" \n\t\r ", &[], 0),
            (" {} ", &["{}"], 0),
            ("{}{} \n{\"a\":[1]}{", &["{}", "{}", "{\"a\":[1]}"], 1),
            (r#"{"a":"}\"]\\","b":[{},[],0.1E-2]}{"}"#, &[r#"{"a":"}\"]\\","b":[{},[],0.1E-2]}"#], 3),
        ] {
            for piece in [1, 3, 1000] {
                let (found, held) = cut(body, piece).expect("objects");
                assert_eq!(
                    (&found[..], held),
                    (&wanted.iter().map(|text| (*text).into()).collect::<Vec<_>>()[..], rest)
                );
            }
        }
        for body in ["null", "[]", "{} x", "}"] {
            assert_eq!(cut(body, 1).expect_err(body).code, Code::InvalidArgument as u8);
        }
    }

    #[test]
    fn a_document_has_a_largest_size() {
        let largest = format!(" {{{}}}", " ".repeat(98));
        assert_eq!(cut(&largest, 1000).expect("an object").0.len(), 1);
        for body in [format!("{{{}}}", " ".repeat(99)), format!("{{{}", " ".repeat(100))] {
            assert_eq!(cut(&body, 1000), Err(Error::MessageTooLarge(101, 100).into()));
        }
    }

    #[test]
    fn what_follows_a_document_does_not_keep_its_memory() {
        let mut documents = Documents::new(100);
        documents.push(b"{\"a\":5} {");
        let document = documents.next().expect("JSON").expect("a document");
        assert!(document.is_unique());
    }
}
