//! Parses certificate revocation lists (CRLs). The server reads the files of `--client-crl-file` and `--peer-crl-file`
//! with [`revoked_serials`], and refuses certificates with those serial numbers. As in etcd, the list is trusted as it
//! is: its signature, issuer and age are not checked.

use std::collections::BTreeSet;

use crate::Error;
use crate::certificate::number;
use crate::der::{self, Reader};

/// Returns the serial numbers of the revoked certificates in `list`, a CRL in DER. They can be compared with
/// [`crate::Certificate::serial`].
///
/// # Errors
/// The encoding is malformed.
pub fn revoked_serials(list: &[u8]) -> Result<BTreeSet<Vec<u8>>, Error> {
    const WHAT: &str = "the revocation list";
    let mut input = Reader::new(list);
    let mut outer = input.sequence(WHAT)?;
    let mut fields = outer.sequence(WHAT)?;
    outer.element(der::SEQUENCE, WHAT)?;
    outer.element(der::BIT_STRING, WHAT)?;
    if !input.is_empty() {
        return Err(Error::Malformed("the end of the revocation list"));
    }
    fields.optional(der::INTEGER, WHAT)?;
    // The algorithm and the issuer.
    fields.element(der::SEQUENCE, WHAT)?;
    fields.element(der::SEQUENCE, WHAT)?;
    // The time of this list, and perhaps that of the next one.
    fields.any(WHAT)?;
    for tag in [der::UTC_TIME, der::GENERALIZED_TIME] {
        fields.optional(tag, WHAT)?;
    }
    let mut serials = BTreeSet::new();
    if let Some(revoked) = fields.optional(der::SEQUENCE, WHAT)? {
        let mut revoked = Reader::new(revoked.value);
        while !revoked.is_empty() {
            serials.insert(number(revoked.sequence(WHAT)?.value(der::INTEGER, WHAT)?).to_vec());
        }
    }
    Ok(serials)
}
