//! Certificates, revocation lists and signatures in DER, and the verification of chains. A certificate has one end, and
//! is never trusted with a wrong signature.
//!
//! Each part of an input is parsed as it is. The harness also signs each part as the content of a certificate, so that
//! verification gets past the signatures to the constraints and policies. The first part is the leaf, and the last
//! is the root.

use std::sync::LazyLock;

use daymark_tls::{Authorities, Certificate, PrivateKey, PublicKey, Role, SignatureAlgorithm, Time};
use rcgen::{CertificateParams, CustomExtension, DnType, GeneralSubtree, Issuer, KeyPair, KeyUsagePurpose, SanType};

use crate::Target;
use crate::input::{join, parts};

pub const TARGET: Target = Target { name: "der", harness, seeds, memory_mib_max: 8 };

const NOW: Time = Time(1_800_000_000);

/// The Ed25519 key of all certificates, in PKCS #8.
fn key() -> Vec<u8> {
    [&b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20"[..], &[7; 32]].concat()
}

fn element(tag: u8, value: &[u8]) -> Vec<u8> {
    let length = match (value.len() as u16).to_be_bytes() {
        [0, low @ 0..128] => vec![low],
        [0, low] => vec![0x81, low],
        [high, low] => vec![0x82, high, low],
    };
    [&[tag], &length[..], value].concat()
}

/// The value of the first element, in DER that is known to be valid.
fn value_of(der: &[u8]) -> &[u8] {
    match *der {
        [_, 0x82, high, low, ref rest @ ..] => &rest[..usize::from(u16::from_be_bytes([high, low]))],
        [_, 0x81, length, ref rest @ ..] | [_, length, ref rest @ ..] => &rest[..usize::from(length)],
        _ => panic!("no element"),
    }
}

fn signed(content: &[u8]) -> Vec<u8> {
    static KEY: LazyLock<PrivateKey> = LazyLock::new(|| PrivateKey::read(&key()).expect("a key"));
    let content = element(0x30, content);
    let signature = KEY.sign(SignatureAlgorithm::Ed25519, &content).expect("a signature");
    element(0x30, &[&content[..], b"\x30\x05\x06\x03\x2b\x65\x70\x03\x41\x00", &signature].concat())
}

/// Parses `der` as everything that it could be. Returns whether it is something.
fn parse(der: &[u8]) -> bool {
    let certificate = Certificate::read(der);
    if let Ok(certificate) = &certificate {
        assert!(Certificate::read(&der[..der.len() - 1]).is_err() && Certificate::read(&[der, &[0]].concat()).is_err());
        assert!(certificate.not_before().to_string().ends_with(" UTC"));
        for host in certificate.names().hosts.iter().take(8) {
            certificate.is_for(host);
        }
        assert!(certificate.names().addresses().take(8).all(|address| certificate.is_for(&address.to_string())));
    }
    let raw = daymark_tls::ecdsa_der_to_raw(der, 256);
    if let Some(raw) = &raw {
        let again = daymark_tls::ecdsa_raw_to_der(raw, 256).expect("the size of the curve");
        assert_eq!(daymark_tls::ecdsa_der_to_raw(&again, 256).as_ref(), Some(raw));
    }
    let (is_list, is_key) = (daymark_tls::revoked_serials(der).is_ok(), PublicKey::read(der).is_some());
    certificate.is_ok() || raw.is_some() || is_list || is_key
}

fn verifies(chain: &[Vec<u8>]) -> bool {
    let [leaf, between @ .., root] = chain else { return false };
    let (Ok(leaf), Ok(trusted)) = (Certificate::read(leaf), Authorities::new(vec![root.clone().into()])) else {
        return false;
    };
    let between: Vec<_> = between.iter().filter_map(|der| Certificate::read(der).ok()).collect();
    trusted.verify(&leaf, &between, Role::Client, NOW).map_err(|error| error.to_string()).is_ok()
}

fn harness(input: &[u8]) -> bool {
    let parts = parts(input);
    if let [only] = parts[..] {
        return parse(only);
    }
    let mut chain: Vec<_> = parts.iter().take(6).map(|content| signed(content)).collect();
    if !chain.iter().all(|der| parse(der)) || !verifies(&chain) {
        return false;
    }
    *chain[0].last_mut().expect("a signature") ^= 1;
    assert!(!verifies(&chain), "a wrong signature is trusted");
    true
}

fn params(name: &str, is_ca: bool) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, name);
    params.use_authority_key_identifier_extension = true;
    params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    // The policy 1.2.3.
    let policies = CustomExtension::from_oid_content(&[2, 5, 29, 32], b"\x30\x06\x30\x04\x06\x02\x2a\x03".to_vec());
    params.custom_extensions.push(policies);
    if is_ca {
        params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Constrained(2));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    }
    params
}

fn seeds() -> Vec<Vec<u8>> {
    let key = KeyPair::try_from(key()).expect("a key");
    let (root, mut middle, mut leaf) = (params("root", true), params("middle", true), params("leaf", false));
    let permitted_subtrees = vec![
        GeneralSubtree::DnsName("example.org".into()),
        GeneralSubtree::Rfc822Name("a@example.org".into()),
        GeneralSubtree::IpAddress(rcgen::CidrSubnet::from_v4_prefix([10, 0, 0, 0], 8)),
    ];
    let excluded_subtrees = vec![GeneralSubtree::DnsName("a.b.example.org".into())];
    middle.name_constraints = Some(rcgen::NameConstraints { permitted_subtrees, excluded_subtrees });
    // A mapping of the policy to itself, constraints on policies, and the end of `anyPolicy`.
    let rules: [(u64, &[u8]); 3] = [
        (33, b"\x30\x0a\x30\x08\x06\x02\x2a\x03\x06\x02\x2a\x03"),
        (36, b"\x30\x06\x80\x01\x00\x81\x01\x01"),
        (54, b"\x02\x01\x01"),
    ];
    let rules = rules.map(|(last, value)| CustomExtension::from_oid_content(&[2, 5, 29, last], value.to_vec()));
    middle.custom_extensions.extend(rules);
    let ascii = |text: &str| text.try_into().expect("ASCII");
    leaf.subject_alt_names = vec![
        SanType::DnsName(ascii("*.example.org")),
        SanType::Rfc822Name(ascii("a@example.org")),
        SanType::URI(ascii("spiffe://a@example.org:1/b")),
        SanType::IpAddress([10, 0, 0, 1].into()),
    ];
    let certificate = |params: &CertificateParams, issuer: &CertificateParams| {
        params.signed_by(&key, &Issuer::from_params(issuer, &key)).expect("a certificate").der().to_vec()
    };
    let chain = [certificate(&leaf, &middle), certificate(&middle, &root), certificate(&root, &root)];

    let (serial_number, time) = (rcgen::SerialNumber::from(7), root.not_before);
    let revoked =
        rcgen::RevokedCertParams { serial_number, revocation_time: time, reason_code: None, invalidity_date: None };
    let list = rcgen::CertificateRevocationListParams {
        this_update: time,
        next_update: root.not_after,
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    // A certificate of version 1 that is signed with RSA-PSS, with times that only Go's rules allow.
    let sha256 = b"\x30\x0b\x06\x09\x60\x86\x48\x01\x65\x03\x04\x02\x01";
    let mask = element(0x30, &[&b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x08"[..], sha256].concat());
    let pss = element(0x30, &[element(0xa0, sha256), element(0xa1, &mask), element(0xa2, b"\x02\x01\x20")].concat());
    let pss = element(0x30, &[&b"\x06\x09\x2a\x86\x48\x86\xf7\x0d\x01\x01\x0a"[..], &pss].concat());
    let times = element(0x30, &[element(0x17, b"5001010000+0130"), element(0x18, b"20400229000000Z")].concat());
    let old = element(0x30, &[&b"\x02\x01\x01"[..], &pss, b"\x30\0", &times, b"\x30\0\x30\0"].concat());
    vec![
        join(chain.iter().map(|der| value_of(value_of(der)))),
        chain[1].clone(),
        element(0x30, &[&old[..], &pss, b"\x03\x01\0"].concat()),
        list.signed_by(&Issuer::from_params(&root, &key)).expect("a list").der().to_vec(),
        PrivateKey::read(&self::key()).and_then(|key| key.public_der()).expect("a public key"),
        daymark_tls::ecdsa_raw_to_der(&[0x80; 64], 256).expect("a signature"),
    ]
}
