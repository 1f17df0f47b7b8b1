//! Checks X.509 certificate policies, by RFC 5280, section 6.1, as updated by RFC 9618. Parsing a certificate collects
//! its policy extensions in [`PolicyRules`], and chain verification calls [`satisfies_policies`] for each complete
//! chain.
//!
//! Daymark itself requires no particular policy. But a certificate authority may require that some policy is valid for
//! the whole chain below it, and may forbid policy mappings.

use std::collections::{BTreeMap, BTreeSet};

use crate::Error;
use crate::certificate::Certificate;
use crate::der::{self, Reader};

/// An object identifier, as it is encoded.
type Policy<'a> = &'a [u8];

/// `anyPolicy`, 2.5.29.32.0, which stands for every policy.
const ANY: Policy<'static> = &[0x55, 0x1d, 32, 0];

/// The contents of the policy extensions of one certificate.
#[derive(Debug, Default)]
pub(crate) struct PolicyRules<'a> {
    policies: BTreeSet<Policy<'a>>,
    /// Policy mappings: a policy of this certificate, and its name in the certificates below.
    mappings: Vec<(Policy<'a>, Policy<'a>)>,
    /// After how many further certificates some policy must be valid (`requireExplicitPolicy`), mappings are forbidden
    /// (`inhibitPolicyMapping`), and `anyPolicy` stands for no policy (`inhibitAnyPolicy`).
    explicit_after: Option<u64>,
    no_mapping_after: Option<u64>,
    no_any_after: Option<u64>,
}

impl<'a> PolicyRules<'a> {
    /// Parses the DER `value` of one extension into these rules. `extension` is the last number of its object
    /// identifier 2.5.29.x: 32 (policies), 33 (mappings), 36 (constraints) or 54 (`inhibitAnyPolicy`).
    pub fn add(&mut self, extension: u8, value: &'a [u8]) -> Result<(), Error> {
        const WHAT: &str = "the certificate policies";
        let number = |bytes| der::unsigned(bytes).ok_or(Error::Malformed(WHAT));
        let mut input = Reader::new(value);
        if extension == 54 {
            self.no_any_after = Some(number(input.value(der::INTEGER, WHAT)?)?);
            return Ok(());
        }
        let mut fields = input.sequence(WHAT)?;
        if extension == 36 {
            let mut field =
                |name| fields.optional(der::implicit(name), WHAT)?.map(|count| number(count.value)).transpose();
            (self.explicit_after, self.no_mapping_after) = (field(0)?, field(1)?);
            return Ok(());
        }
        while !fields.is_empty() {
            let mut entry = fields.sequence(WHAT)?;
            let policy = entry.value(der::OBJECT_IDENTIFIER, WHAT)?;
            if extension == 33 {
                self.mappings.push((policy, entry.value(der::OBJECT_IDENTIFIER, WHAT)?));
            } else if !self.policies.insert(policy) {
                return Err(Error::Malformed(WHAT));
            }
        }
        Ok(())
    }
}

/// Whether a chain satisfies the policy rules of its authorities. The chain begins with the leaf certificate and ends
/// with a trusted root.
///
/// The check walks from the certificate below the root down to the leaf. It tracks the policies that are valid so far,
/// each with the identifiers that it is mapped to in the next certificate. Once that set is empty, it stays empty.
pub(crate) fn satisfies_policies(chain: &[&Certificate<'_>]) -> bool {
    let below = &chain[..chain.len() - 1];
    // Larger than any chain: nothing is required yet.
    let nothing = below.len() as u64 + 1;
    let (mut explicit_after, mut no_mapping_after, mut no_any_after) = (nothing, nothing, nothing);
    let mut valid = BTreeMap::from([(ANY, vec![ANY])]);
    for (place, certificate) in below.iter().enumerate().rev() {
        let (is_last, rules) = (place == 0, &certificate.extensions.policies);
        let is_self_issued = certificate.issuer == certificate.subject;
        let expected: BTreeSet<Policy<'_>> = valid.values().flatten().copied().collect();
        let has_any = valid.contains_key(ANY);
        let is_valid = |policy: &Policy<'_>| *policy != ANY && (has_any || expected.contains(policy));
        let mut next: BTreeMap<_, _> =
            rules.policies.iter().copied().filter(is_valid).map(|policy| (policy, vec![policy])).collect();
        if rules.policies.contains(ANY) && (no_any_after > 0 || !is_last && is_self_issued) {
            for policy in expected {
                next.entry(policy).or_insert_with(|| vec![policy]);
            }
        }
        valid = next;
        if explicit_after == 0 && valid.is_empty() {
            return false;
        }
        if is_last {
            break;
        }
        if !translate(&mut valid, &rules.mappings, no_mapping_after > 0) {
            return false;
        }
        for (after, demanded) in [
            (&mut explicit_after, rules.explicit_after),
            (&mut no_mapping_after, rules.no_mapping_after),
            (&mut no_any_after, rules.no_any_after),
        ] {
            *after = after.saturating_sub(u64::from(!is_self_issued)).min(demanded.unwrap_or(u64::MAX));
        }
    }
    let is_explicit =
        explicit_after <= 1 || chain.first().is_some_and(|last| last.extensions.policies.explicit_after == Some(0));
    !is_explicit || !valid.is_empty()
}

/// Applies the policy mappings of a certificate. If mappings are forbidden, the mapped policies become invalid. Returns
/// false if `anyPolicy` is mapped, which makes the chain invalid.
fn translate<'a>(
    valid: &mut BTreeMap<Policy<'a>, Vec<Policy<'a>>>,
    mappings: &[(Policy<'a>, Policy<'a>)],
    is_allowed: bool,
) -> bool {
    let mut names = BTreeMap::<_, Vec<_>>::new();
    for &(own, other) in mappings {
        if !is_allowed {
            valid.remove(own);
        } else if own == ANY || other == ANY {
            return false;
        } else {
            names.entry(own).or_default().push(other);
        }
    }
    let has_any = valid.contains_key(ANY);
    names.retain(|own, _| has_any || valid.contains_key(own));
    valid.extend(names);
    true
}
