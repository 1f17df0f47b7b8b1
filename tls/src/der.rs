//! A minimal reader and writer of ASN.1 DER, the encoding of certificates, keys and revocation lists. DER is a sequence
//! of elements, each with a tag, a length and a value, which may hold further elements. The parsers of this crate walk
//! through them with a [`Reader`], and interpret the values themselves.

use crate::Error;

pub(crate) const BOOLEAN: u8 = 0x01;
pub(crate) const INTEGER: u8 = 0x02;
pub(crate) const BIT_STRING: u8 = 0x03;
pub(crate) const OCTET_STRING: u8 = 0x04;
pub(crate) const NULL: u8 = 0x05;
pub(crate) const OBJECT_IDENTIFIER: u8 = 0x06;
pub(crate) const UTC_TIME: u8 = 0x17;
pub(crate) const GENERALIZED_TIME: u8 = 0x18;
pub(crate) const SEQUENCE: u8 = 0x30;
pub(crate) const SET: u8 = 0x31;

/// Returns the tag of the context-specific field `[number]` with a primitive value, as `IMPLICIT` tagging produces.
pub(crate) const fn implicit(number: u8) -> u8 {
    0x80 | number
}

/// Returns the tag of the context-specific field `[number]` that holds further elements, as `EXPLICIT` tagging
/// produces.
pub(crate) const fn explicit(number: u8) -> u8 {
    0xa0 | number
}

/// One element, which borrows from the input.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Element<'a> {
    pub tag: u8,
    /// The contents, without tag and length.
    pub value: &'a [u8],
    /// The complete encoding: tag, length and contents.
    pub whole: &'a [u8],
}

/// Reads consecutive elements from a byte slice. The argument `what` of its methods names the expected element, such as
/// "the issuer". If the element is missing or malformed, they fail with [`Error::Malformed`] and that name.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Reader<'a>(&'a [u8]);

impl<'a> Reader<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self(bytes)
    }

    /// Whether all input has been read.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Reads the next element, whatever its tag.
    pub fn any(&mut self, what: &'static str) -> Result<Element<'a>, Error> {
        let (element, rest) = split(self.0).ok_or(Error::Malformed(what))?;
        self.0 = rest;
        Ok(element)
    }

    /// Reads the next element, which must have this tag.
    pub fn element(&mut self, tag: u8, what: &'static str) -> Result<Element<'a>, Error> {
        self.optional(tag, what)?.ok_or(Error::Malformed(what))
    }

    /// Reads the next element, which must have this tag, and returns its contents.
    pub fn value(&mut self, tag: u8, what: &'static str) -> Result<&'a [u8], Error> {
        Ok(self.element(tag, what)?.value)
    }

    /// Reads the next element, which must be a `SEQUENCE`, and returns a reader of the elements in it.
    pub fn sequence(&mut self, what: &'static str) -> Result<Self, Error> {
        Ok(Self(self.value(SEQUENCE, what)?))
    }

    /// Reads the next element if it has this tag. Otherwise returns `None` and reads nothing.
    pub fn optional(&mut self, tag: u8, what: &'static str) -> Result<Option<Element<'a>>, Error> {
        if self.0.first() == Some(&tag) { self.any(what).map(Some) } else { Ok(None) }
    }
}

/// The first element and what follows it.
fn split(bytes: &[u8]) -> Option<(Element<'_>, &[u8])> {
    let (tag, first) = (*bytes.first()?, *bytes.get(1)?);
    // Certificates contain no tags of several bytes.
    if tag & 0x1f == 0x1f {
        return None;
    }
    let (head, length) = match first {
        0..=0x7f => (2, usize::from(first)),
        0x81..=0x84 => {
            let head = 2 + usize::from(first & 0x7f);
            let length = bytes.get(2..head)?;
            let number = length.iter().fold(0, |number, byte| (number << 8) | usize::from(*byte));
            // DER allows only the shortest form of a length.
            if length[0] == 0 || number < 0x80 {
                return None;
            }
            (head, number)
        }
        _ => return None,
    };
    let (whole, rest) = bytes.split_at_checked(head.checked_add(length)?)?;
    Some((Element { tag, value: &whole[head..], whole }, rest))
}

/// Encodes an element with this tag. Its contents are the concatenation of `parts`.
pub(crate) fn write(tag: u8, parts: &[&[u8]]) -> Vec<u8> {
    let length: usize = parts.iter().map(|part| part.len()).sum();
    let digits = length.to_be_bytes();
    let digits = &digits[(length.leading_zeros() / 8) as usize..];
    let mut bytes = vec![tag];
    match length {
        0..=0x7f => bytes.push(length as u8),
        _ => {
            bytes.push(0x80 | digits.len() as u8);
            bytes.extend_from_slice(digits);
        }
    }
    bytes.extend(parts.iter().copied().flatten());
    bytes
}

/// Decodes the contents of a `BOOLEAN`; `None` if they are malformed.
pub(crate) fn boolean(value: &[u8]) -> Option<bool> {
    match value {
        [0] => Some(false),
        [0xff] => Some(true),
        _ => None,
    }
}

/// Decodes the contents of an `INTEGER`; `None` if it is malformed, negative or larger than 64 bits.
pub(crate) fn unsigned(value: &[u8]) -> Option<u64> {
    match value {
        [] | [0x80..=0xff, ..] | [0, 0..=0x7f, ..] => None,
        _ => {
            let digits = value.strip_prefix(&[0]).unwrap_or(value);
            (digits.len() <= 8).then(|| digits.iter().fold(0, |number, byte| (number << 8) | u64::from(*byte)))
        }
    }
}

/// Decodes the contents of a `BIT STRING` into its bytes; `None` if it is malformed or its padding bits are not zero.
pub(crate) fn bits(value: &[u8]) -> Option<&[u8]> {
    let (unused, bits) = value.split_first()?;
    let padding = match bits.last() {
        Some(last) if *unused < 8 => last & ((1 << unused) - 1),
        None => *unused,
        _ => return None,
    };
    (padding == 0).then_some(bits)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_length_has_one_form_and_must_be_there() {
        for (bytes, value) in [
            (&[4, 0][..], Some(&[][..])),
            (&[4, 1, 7, 9], Some(&[7])),
            (&[4, 2, 7], None),
            (&[4], None),
            (&[], None),
            (&[4, 0x80, 0, 0], None),
            (&[4, 0x81, 1, 7], None),
            (&[4, 0x82, 0, 0x80], None),
            (&[4, 0x84, 0xff, 0xff, 0xff, 0xff], None),
            (&[0x1f, 1, 7], None),
        ] {
            let read = Reader::new(bytes).any("something").map(|element| element.value);
            assert_eq!(read.ok(), value, "{bytes:?}");
        }
        for length in [0, 1, 127, 128, 255, 256, 70_000] {
            let bytes = write(OCTET_STRING, &[&vec![7; length], &[8]]);
            assert_eq!(Reader::new(&bytes).value(OCTET_STRING, "bytes").expect("all of them").len(), length + 1);
        }
    }

    #[test]
    fn numbers_and_bits_have_one_form() {
        let numbers =
            [(&[0][..], Some(0)), (&[0x7f], Some(127)), (&[0, 0x80], Some(128)), (&[0x80], None), (&[0, 1], None)];
        for (bytes, number) in numbers {
            assert_eq!(unsigned(bytes), number, "{bytes:?}");
        }
        assert_eq!(unsigned(&[]), None);
        assert_eq!(unsigned(&[1; 9]), None);
        for (bytes, expected) in [
            (&[0, 7][..], Some(&[7][..])),
            (&[1, 6], Some(&[6])),
            (&[1, 7], None),
            (&[8, 0], None),
            (&[0], Some(&[])),
            (&[1], None),
            (&[], None),
        ] {
            assert_eq!(bits(bytes), expected, "{bytes:?}");
        }
    }
}
