//! Parses an X.509 certificate of version 1 to 3 from DER, and accepts what Go's `crypto/x509` accepts. Only the fields
//! and extensions that Daymark uses are kept. A parsed [`Certificate`] is not trusted yet: the module `chain` verifies
//! it. The server also reads user names and expiry times from it.

use std::collections::BTreeSet;
use std::net::IpAddr;

use encoding_rs::UTF_16BE;

use crate::Error;
use crate::constraints::Constraints;
use crate::der::{self, Reader};
use crate::key::SignatureAlgorithm;
use crate::policy::PolicyRules;
use crate::time::Time;

/// A parsed X.509 certificate. It borrows from its DER encoding.
#[derive(Debug)]
pub struct Certificate<'a> {
    /// The whole certificate in DER.
    pub(crate) der: &'a [u8],
    /// The part that the issuer has signed (`TBSCertificate`), in DER.
    pub(crate) signed: &'a [u8],
    /// The issuer's signature of `signed`.
    pub(crate) signature: &'a [u8],
    /// The algorithm of `signature`; `None` if it is not supported.
    pub(crate) algorithm: Option<SignatureAlgorithm>,
    /// The X.509 version, 1 to 3.
    pub(crate) version: u64,
    serial: &'a [u8],
    /// The distinguished name of the issuer, in DER.
    pub(crate) issuer: &'a [u8],
    /// The distinguished name of the subject, in DER.
    pub(crate) subject: &'a [u8],
    common_name: Option<String>,
    pub(crate) not_before: Time,
    pub(crate) not_after: Time,
    /// The subject's public key with its algorithm (`SubjectPublicKeyInfo`), in DER.
    pub(crate) key: &'a [u8],
    pub(crate) extensions: Extensions<'a>,
}

/// The contents of the extensions. Fields of absent extensions have their defaults.
#[derive(Debug, Default)]
pub(crate) struct Extensions<'a> {
    /// The basic constraints: whether this is a certificate authority (CA), and its path length limit, if it has one.
    /// That limit is the maximum number of intermediate CAs between this one and a leaf certificate.
    pub authority: Option<(bool, Option<u64>)>,
    /// Whether the key may sign certificates; `None` if the key usage does not restrict it.
    pub signs_certificates: Option<bool>,
    /// Object identifiers of the extended key usage.
    pub usages: Vec<&'a [u8]>,
    /// The subject alternative names.
    pub names: Names<'a>,
    /// The extension with the subject alternative names, in DER.
    pub names_der: Option<&'a [u8]>,
    /// The name constraints, by which a CA restricts the names in the certificates below it.
    pub constraints: Option<Constraints<'a>>,
    /// The certificate policies and the related constraints.
    pub policies: PolicyRules<'a>,
    /// The subject key identifier.
    pub subject_key: &'a [u8],
    /// The authority key identifier, which should equal the `subject_key` of the issuer.
    pub issuer_key: &'a [u8],
    /// Whether a critical extension is not supported. Such a certificate must be refused.
    pub has_unknown_critical: bool,
}

/// The subject alternative names of a certificate.
#[derive(Debug, Default)]
pub struct Names<'a> {
    /// Host names; `*` may stand for one label.
    pub hosts: Vec<&'a str>,
    /// IP addresses of 4 or 16 bytes.
    pub(crate) addresses: Vec<&'a [u8]>,
    pub(crate) emails: Vec<&'a str>,
    pub(crate) uris: Vec<&'a str>,
}

impl Names<'_> {
    /// The IP addresses for which the certificate is valid.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        self.addresses.iter().filter_map(|bytes| {
            let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
            v4.or(<[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()
        })
    }
}

impl<'a> Certificate<'a> {
    /// Parses a certificate in DER. This checks neither its signature nor its validity period.
    ///
    /// # Errors
    /// The encoding is malformed.
    pub fn read(der: &'a [u8]) -> Result<Self, Error> {
        let mut input = Reader::new(der);
        let mut outer = input.sequence("the certificate")?;
        if !input.is_empty() {
            return Err(Error::Malformed("the end of the certificate"));
        }
        let signed = outer.element(der::SEQUENCE, "the signed part")?;
        let algorithm = outer.element(der::SEQUENCE, "the signature's algorithm")?;
        let signature = outer.value(der::BIT_STRING, "the signature")?;
        // A signature consists of whole bytes, so no bits are unused.
        let signature = signature.strip_prefix(&[0]).ok_or(Error::Malformed("the signature"))?;

        let mut fields = Reader::new(signed.value);
        let version = match fields.optional(der::explicit(0), "the version")? {
            None => 1,
            Some(version) => {
                let number = Reader::new(version.value).value(der::INTEGER, "the version")?;
                der::unsigned(number).filter(|number| *number < 3).ok_or(Error::Malformed("the version"))? + 1
            }
        };
        let serial = fields.value(der::INTEGER, "the serial number")?;
        // The outer algorithm is not signed. If the two could differ, an attacker could change how the signature is
        // read.
        if fields.element(der::SEQUENCE, "the signature's algorithm")?.whole != algorithm.whole {
            return Err(Error::Malformed("the signature's algorithm, of which there are two"));
        }
        let issuer = fields.element(der::SEQUENCE, "the issuer")?;
        common_name(issuer.value, "the issuer")?;
        let mut validity = fields.sequence("the validity")?;
        let mut time = || Time::read(validity.any("the validity")?).ok_or(Error::Malformed("the validity"));
        let (not_before, not_after) = (time()?, time()?);
        let subject = fields.element(der::SEQUENCE, "the subject")?;
        let key = fields.element(der::SEQUENCE, "the public key")?;
        let mut extensions = Extensions::default();
        if version == 3 {
            fields.optional(der::implicit(1), "the issuer's identifier")?;
            fields.optional(der::implicit(2), "the subject's identifier")?;
            if let Some(all) = fields.optional(der::explicit(3), "the extensions")? {
                extensions = Extensions::read(Reader::new(all.value).sequence("the extensions")?)?;
            }
        }
        Ok(Self {
            der,
            signed: signed.whole,
            signature,
            algorithm: SignatureAlgorithm::read(algorithm.value),
            version,
            serial,
            issuer: issuer.whole,
            subject: subject.whole,
            common_name: common_name(subject.value, "the subject")?,
            not_before,
            not_after,
            key: key.whole,
            extensions,
        })
    }

    /// The subject's common name; `None` if it is empty. As in Go, the last one counts if there are several.
    pub fn common_name(&self) -> Option<&str> {
        self.common_name.as_deref().filter(|name| !name.is_empty())
    }

    /// The serial number, as big-endian bytes without leading zeros.
    pub fn serial(&self) -> &'a [u8] {
        number(self.serial)
    }

    /// The subject alternative names.
    pub fn names(&self) -> &Names<'a> {
        &self.extensions.names
    }

    /// The last second in which the certificate is valid.
    pub fn not_after(&self) -> Time {
        self.not_after
    }

    /// The first second in which the certificate is valid.
    pub fn not_before(&self) -> Time {
        self.not_before
    }
}

/// Removes the leading zero bytes of a big-endian integer.
pub(crate) fn number(bytes: &[u8]) -> &[u8] {
    let zeros = bytes.iter().take_while(|byte| **byte == 0).count();
    &bytes[zeros..]
}

/// The last common name in a distinguished name. All texts in the name must be valid.
fn common_name(name: &[u8], what: &'static str) -> Result<Option<String>, Error> {
    const COMMON_NAME: &[u8] = &[0x55, 4, 3];
    let (mut found, mut parts) = (None, Reader::new(name));
    while !parts.is_empty() {
        let mut attributes = Reader::new(parts.value(der::SET, what)?);
        while !attributes.is_empty() {
            let mut attribute = attributes.sequence(what)?;
            let kind = attribute.value(der::OBJECT_IDENTIFIER, what)?;
            let text = text(attribute.any(what)?).ok_or(Error::Malformed(what))?;
            if kind == COMMON_NAME {
                found = Some(text);
            }
        }
    }
    Ok(found)
}

/// Decodes a text of one of the string types that names may have.
fn text(element: der::Element<'_>) -> Option<String> {
    let ascii = |is_allowed: fn(&u8) -> bool| {
        let text = str::from_utf8(element.value).ok()?;
        element.value.iter().all(is_allowed).then(|| text.to_owned())
    };
    match element.tag {
        // UTF8String.
        0x0c => String::from_utf8(element.value.to_vec()).ok(),
        // NumericString.
        0x12 => ascii(|byte| byte.is_ascii_digit() || *byte == b' '),
        // PrintableString. It does not allow `*` and `&`, but some authorities write them.
        0x13 => ascii(|byte| byte.is_ascii_alphanumeric() || b" '()+,-./:=?*&".contains(byte)),
        // TeletexString, which is read as Latin-1 in practice.
        0x14 => Some(element.value.iter().map(|byte| char::from(*byte)).collect()),
        // IA5String.
        0x16 => ascii(u8::is_ascii),
        // BMPString: UTF-16 without surrogates and noncharacters, perhaps with a zero character at the end.
        0x1e => {
            let text = UTF_16BE.decode_without_bom_handling_and_without_replacement(element.value)?;
            let is_refused = |character| matches!(character, '\u{fdd0}'..='\u{fdef}' | '\u{fffe}'..);
            (!text.contains(is_refused)).then(|| text.strip_suffix('\0').unwrap_or(&text).to_owned())
        }
        _ => None,
    }
}

impl<'a> Extensions<'a> {
    fn read(mut all: Reader<'a>) -> Result<Self, Error> {
        let (mut this, mut seen) = (Self::default(), BTreeSet::new());
        while !all.is_empty() {
            let mut extension = all.sequence("an extension")?;
            let id = extension.value(der::OBJECT_IDENTIFIER, "an extension")?;
            let is_critical = match extension.optional(der::BOOLEAN, "an extension")? {
                Some(truth) => der::boolean(truth.value).ok_or(Error::Malformed("an extension"))?,
                None => false,
            };
            let value = extension.value(der::OCTET_STRING, "an extension")?;
            // If an extension could occur twice, readers would disagree on which one counts.
            if !seen.insert(id) {
                return Err(Error::Malformed("an extension that is there twice"));
            }
            let is_known = this.add(id, value, is_critical)?;
            this.has_unknown_critical |= is_critical && !is_known;
        }
        Ok(this)
    }

    /// Adds an extension. Returns whether everything in it is supported.
    fn add(&mut self, id: &[u8], value: &'a [u8], is_critical: bool) -> Result<bool, Error> {
        let must_not_be_critical = |what| if is_critical { Err(Error::Malformed(what)) } else { Ok::<_, Error>(true) };
        let mut input = Reader::new(value);
        match id {
            [0x55, 0x1d, 14] => {
                self.subject_key = input.value(der::OCTET_STRING, "the subject's key identifier")?;
                return must_not_be_critical("the subject's key identifier, which is marked critical");
            }
            [0x55, 0x1d, 15] => {
                let bits = der::bits(input.value(der::BIT_STRING, "the key usage")?);
                let bits = bits.ok_or(Error::Malformed("the key usage"))?;
                // As in Go, a key usage without any bit restricts nothing.
                let is_set = bits.iter().any(|byte| *byte != 0);
                self.signs_certificates = is_set.then(|| bits[0] & 0b100 != 0);
            }
            [0x55, 0x1d, 17] => {
                self.names = Names::read(input.sequence("the names")?)?;
                self.names_der = Some(value);
                let Names { hosts, addresses, emails, uris } = &self.names;
                return Ok(!(hosts.is_empty() && addresses.is_empty() && emails.is_empty() && uris.is_empty()));
            }
            [0x55, 0x1d, 19] => {
                let mut fields = input.sequence("the basic constraints")?;
                let malformed = Error::Malformed("the basic constraints");
                let is_authority = match fields.optional(der::BOOLEAN, "the basic constraints")? {
                    Some(truth) => der::boolean(truth.value).ok_or(malformed.clone())?,
                    None => false,
                };
                let path_length = fields.optional(der::INTEGER, "the basic constraints")?;
                let path_length = path_length.map(|number| der::unsigned(number.value).ok_or(malformed));
                self.authority = Some((is_authority, path_length.transpose()?));
            }
            [0x55, 0x1d, 30] => {
                let (constraints, is_known) = Constraints::read(value)?;
                self.constraints = Some(constraints);
                return Ok(is_known);
            }
            // The addresses of revocation lists, which are not used.
            [0x55, 0x1d, 31] => {}
            [0x55, 0x1d, 32 | 33 | 36 | 54] => self.policies.add(id[2], value)?,
            [0x55, 0x1d, 35] => {
                let mut fields = input.sequence("the issuer's key identifier")?;
                let key = fields.optional(der::implicit(0), "the issuer's key identifier")?;
                self.issuer_key = key.map_or(&[][..], |key| key.value);
                return must_not_be_critical("the issuer's key identifier, which is marked critical");
            }
            [0x55, 0x1d, 37] => {
                let mut usages = input.sequence("the extended key usage")?;
                while !usages.is_empty() {
                    self.usages.push(usages.value(der::OBJECT_IDENTIFIER, "the extended key usage")?);
                }
            }
            _ => return Ok(false),
        }
        Ok(true)
    }
}

impl<'a> Names<'a> {
    fn read(mut all: Reader<'a>) -> Result<Self, Error> {
        let mut names = Self::default();
        while !all.is_empty() {
            let name = all.any("a name")?;
            match name.tag {
                0x81 => names.emails.push(ascii(name.value)?),
                0x82 => names.hosts.push(ascii(name.value)?),
                0x86 => names.uris.push(ascii(name.value)?),
                0x87 if matches!(name.value.len(), 4 | 16) => names.addresses.push(name.value),
                0x87 => return Err(Error::Malformed("an address")),
                _ => {}
            }
        }
        Ok(names)
    }
}

/// Returns the bytes of a name as a string. Fails if they are not all ASCII.
pub(crate) fn ascii(bytes: &[u8]) -> Result<&str, Error> {
    let text = str::from_utf8(bytes).ok().filter(|text| text.is_ascii());
    text.ok_or(Error::Malformed("a name that is not in ASCII"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_bmp_string_has_only_characters_of_two_bytes() {
        let bmp = |value: &[u8]| text(der::Element { tag: 0x1e, value, whole: &[] });
        assert_eq!(bmp(b"\0Z\0o\0\xeb\0\0").as_deref(), Some("Zoë"));
        assert_eq!(bmp(b"\xfe\xff\0a").as_deref(), Some("\u{feff}a"));
        for refused in [&b"\0a\0"[..], b"\xd8\x3d", b"\xd8\x3d\xdd\x11", b"\xfd\xd0", b"\xff\xfe"] {
            assert_eq!(bmp(refused), None, "{refused:?}");
        }
    }
}
