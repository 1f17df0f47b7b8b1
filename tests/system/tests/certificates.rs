//! Whose certificates are taken: those that Go takes, and with it etcd. A table says what is expected; where Go's own
//! verdict can be had, it is compared with for that table, for thousands of random chains and for certificates with
//! damaged bytes.

use std::{
    io::Write,
    path::PathBuf,
    process::{Command, Stdio},
};

use base64::{Engine, engine::general_purpose::STANDARD};
use daymark_tests::{
    forge::{
        Extension, Form, Key, authority, constraints, extension, mappings, names, no_any_policy, policies,
        policy_constraints, usages,
    },
    package, skip,
};
use daymark_tls::{Authorities, Certificate, Hash, Role, SignatureAlgorithm, Time};
use rand::{RngExt, SeedableRng, rngs::SmallRng, seq::IndexedRandom};
use rustls::pki_types::{PrivateKeyDer, pem::PemObject};

/// 2026-06-01.
const NOW: i64 = 1_780_272_000;

/// A certificate to be judged, with those that are shown with it and those that are trusted.
struct Case {
    what: String,
    role: Role,
    trusted: Vec<Vec<u8>>,
    /// The last one first.
    shown: Vec<Vec<u8>>,
}

impl Case {
    /// Why it is refused.
    fn refusal(&self) -> Option<String> {
        let trusted = self.trusted.iter().map(|der| der.clone().into()).collect();
        let judged = Authorities::new(trusted).and_then(|authorities| {
            let last = Certificate::read(&self.shown[0])?;
            let others: Vec<_> = self.shown[1..].iter().filter_map(|der| Certificate::read(der).ok()).collect();
            authorities.verify(&last, &others, self.role, Time(NOW))
        });
        judged.err().map(|error| error.to_string())
    }

    /// As Go's judge reads it.
    fn line(&self) -> String {
        let list = |all: &[Vec<u8>]| all.iter().map(|der| STANDARD.encode(der)).collect::<Vec<_>>().join(",");
        let role = if self.role == Role::Client { "client" } else { "server" };
        format!("{role} {NOW} {} {}\n", list(&self.trusted), list(&self.shown))
    }
}

/// Go's verdicts, or nothing after saying that they cannot be had.
fn go_says(test: &str, cases: &[Case]) -> Option<Vec<String>> {
    let tools = std::env::var_os("DAYMARK_TOOLS_DIR").map(PathBuf::from);
    let tools = tools
        .unwrap_or_else(|| PathBuf::from(std::env::var_os("HOME").unwrap_or_default()).join(".cache/daymark-tools"));
    let judge = tools.join("certificates/judge");
    if !judge.exists() {
        skip::missing_tool(test, &judge.display().to_string(), "run tests/tools/install.sh");
        return None;
    }
    let mut child = Command::new(judge).stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it runs");
    let mut input = child.stdin.take().expect("piped");
    let lines: Vec<_> = cases.iter().map(Case::line).collect();
    let writing = std::thread::spawn(move || lines.iter().try_for_each(|line| input.write_all(line.as_bytes())));
    let output = child.wait_with_output().expect("its output");
    writing.join().expect("no panic").expect("it reads all");
    Some(String::from_utf8_lossy(&output.stdout).lines().map(str::to_owned).collect())
}

/// Keys that cost something to make.
struct Keys {
    root: Key,
    middle: Key,
    last: Key,
}

impl Keys {
    fn new() -> Self {
        Self { root: Key::new(256), middle: Key::new(384), last: Key::new(256) }
    }

    fn root(&self) -> Form {
        Form::new("root", "root", &self.root).with([authority(true, None)])
    }

    fn middle(&self) -> Form {
        Form::new("middle", "root", &self.middle).with([authority(true, None)])
    }

    /// A chain of three with these extensions from the trusted one down.
    fn chain(&self, extensions: [Vec<Extension>; 3]) -> (Vec<u8>, Vec<Vec<u8>>) {
        let [of_root, of_middle, of_last] = extensions;
        let last = Form::new("last", "middle", &self.last).with(of_last).sign(&self.middle);
        (self.root().with(of_root).sign(&self.root), vec![last, self.middle().with(of_middle).sign(&self.root)])
    }
}

/// What is taken, and what is refused for a reason that has these words.
fn table() -> Vec<(Case, Option<&'static str>)> {
    let keys = Keys::new();
    let mut cases = Vec::new();
    let mut add = |what: &str, trusted: &[Vec<u8>], shown: Vec<Vec<u8>>, words: Option<&'static str>| {
        let case = Case { what: what.into(), role: Role::Client, trusted: trusted.to_vec(), shown };
        cases.push((case, words));
    };
    let root = [keys.root().sign(&keys.root)];
    let last = || Form::new("last", "root", &keys.last);
    let plain = last().sign(&keys.root);

    // Single certificates of every form.
    add("no extension", &root, vec![plain.clone()], None);
    for version in [1, 2] {
        add("an old version", &root, vec![Form { version, ..last() }.sign(&keys.root)], None);
    }
    let with = |extension: Extension| vec![last().with([extension]).sign(&keys.root)];
    add("marked as an authority", &root, with(authority(true, None)), None);
    add("for clients", &root, with(usages(&[1, 2])), None);
    add("for any usage", &root, with(usages(&[0])), None);
    add("for servers", &root, with(usages(&[1])), Some("not for clients"));
    add("for mail", &root, with(usages(&[4])), Some("not for clients"));
    add("with critical policies", &root, with(policies(&[4, 5])), None);
    add("with an unknown extension", &root, with(extension(99, false, vec![5, 0])), None);
    add("with an unknown critical extension", &root, with(extension(99, true, vec![5, 0])), Some("critical extension"));
    add("with a name only in a directory", &root, with(extension(17, true, vec![0x30, 2, 0xa4, 0])), Some("critical"));
    let twice = last().with([usages(&[2]), usages(&[2])]).sign(&keys.root);
    add("with an extension twice", &root, vec![twice], Some("twice"));
    let over = Form { not_after: "250101000000Z".into(), ..last() };
    add("expired", &root, vec![over.sign(&keys.root)], Some("expired on 2025-01-01"));
    let early = Form { not_before: "270101000000Z".into(), ..last() };
    add("not valid yet", &root, vec![early.sign(&keys.root)], Some("not valid before 2027-01-01"));
    add("signed by another key", &root, vec![last().sign(&keys.middle)], Some("another key"));
    let stranger = Form::new("last", "somebody", &keys.last).sign(&keys.root);
    add("of somebody", &root, vec![stranger], Some("no trusted authority"));
    add("trusted itself", std::slice::from_ref(&plain), vec![plain.clone()], None);

    // Keys and signatures.
    let directory = package().join("keys");
    for file in ["rsa-1024.pem", "rsa-8192.pem"] {
        let text = std::fs::read(directory.join(file)).expect("a file");
        let key = Key::read(PrivateKeyDer::from_pem_slice(&text).expect("a key").secret_der());
        add(file, &root, vec![Form::new("last", "root", &key).sign(&keys.root)], None);
        let root = Form::new("root", "root", &key).with([authority(true, None)]).sign(&key);
        for algorithm in [SignatureAlgorithm::RsaPkcs1, SignatureAlgorithm::RsaPss] {
            for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
                // The padding of PSS needs more room than the smaller key has.
                if file != "rsa-1024.pem" || algorithm(hash) != SignatureAlgorithm::RsaPss(Hash::Sha512) {
                    let signed = Form { algorithm: Some(algorithm(hash)), ..last() }.sign(&key);
                    add(&format!("{file} {:?}", algorithm(hash)), std::slice::from_ref(&root), vec![signed], None);
                }
            }
        }
    }
    for bits in [0, 256, 384, 521] {
        let key = Key::new(bits);
        let root = [Form::new("root", "root", &key).with([authority(true, None)]).sign(&key)];
        for hash in [Hash::Sha256, Hash::Sha384, Hash::Sha512] {
            let algorithm = if bits == 0 { SignatureAlgorithm::Ed25519 } else { SignatureAlgorithm::Ecdsa(hash) };
            let signed = Form { algorithm: Some(algorithm), ..last() }.sign(&key);
            add(&format!("{bits} {hash:?}"), &root, vec![signed], None);
        }
    }

    // The signature, 64 bytes at the end, is said to lack its last bit, which is zero.
    let key = Key::new(0);
    let ed25519_root = [Form::new("root", "root", &key).with([authority(true, None)]).sign(&key)];
    let mut all = (0..100).map(|number| Form::new(&format!("last {number}"), "root", &keys.last).sign(&key));
    let mut shortened = all.find(|der| der.last().is_some_and(|last| last & 1 == 0)).expect("one in two");
    let unused_bits = shortened.len() - 65;
    shortened[unused_bits] = 1;
    add("a signature without its last bit", &ed25519_root, vec![shortened], Some("the signature"));

    // Who may issue.
    let issued = |issuer: Form| (issuer.sign(&keys.root), Form::new("last", "middle", &keys.last).sign(&keys.middle));
    let middle = || Form::new("middle", "root", &keys.middle);
    for (what, issuer, words) in [
        ("an intermediate", keys.middle(), None),
        ("one that may not issue", middle().with([authority(false, None)]), Some("not marked as an authority")),
        ("one that does not say so", middle(), Some("not marked as an authority")),
        ("one of version 1", Form { version: 1, ..middle() }, Some("not marked as an authority")),
        ("one whose key may not", keys.middle().with([extension(15, true, vec![3, 2, 7, 0x80])]), Some("not marked")),
        ("one whose key may", keys.middle().with([extension(15, true, vec![3, 2, 2, 4])]), None),
        ("one that has expired", Form { not_after: "250101000000Z".into(), ..keys.middle() }, Some("it expired on")),
        ("one for servers", keys.middle().with([usages(&[1])]), Some("not for clients")),
        ("one for clients", keys.middle().with([usages(&[2])]), None),
    ] {
        let (middle, last) = issued(issuer);
        add(what, &root, vec![last, middle], words);
    }
    let (middle, below) = issued(keys.middle());
    add("an intermediate that is not shown", &root, vec![below.clone()], Some("no trusted authority"));
    add("an intermediate that is trusted", std::slice::from_ref(&middle), vec![below.clone()], None);
    let old_root = [Form { version: 1, extensions: Vec::new(), ..keys.root() }.sign(&keys.root)];
    add("a trusted authority of version 1", &old_root, vec![plain.clone()], None);
    let silent_root = [Form::new("root", "root", &keys.root).sign(&keys.root)];
    add("a trusted one that does not say so", &silent_root, vec![plain.clone()], Some("not marked as an authority"));
    for (below_max, words) in [(1, None), (0, Some("fewer authorities"))] {
        let root = Form::new("root", "root", &keys.root).with([authority(true, Some(below_max))]).sign(&keys.root);
        add("a bounded authority", &[root], vec![below.clone(), middle.clone()], words);
    }

    // Authorities that vouch for one another, as when one takes over from another.
    let other = Key::new(256);
    let crossed = Form::new("middle", "other", &keys.middle).with([authority(true, None)]).sign(&other);
    let back = Form::new("other", "middle", &other).with([authority(true, None)]).sign(&keys.middle);
    add("cross-signed", &root, vec![below.clone(), crossed.clone(), back.clone(), middle.clone()], None);
    add("in a circle", &root, vec![below.clone(), crossed, back], Some("no trusted authority"));

    // Names that an authority may vouch for.
    let host = |name: &'static str| names(&[(2, name.as_bytes())]);
    for (what, of_middle, of_last, words) in [
        ("a permitted host", constraints(&[(2, b"example.com")], &[]), host("a.example.com"), None),
        ("the domain itself", constraints(&[(2, b"example.com")], &[]), host("EXAMPLE.com"), None),
        ("below the domain only", constraints(&[(2, b".example.com")], &[]), host("example.com"), Some("example.com")),
        ("another host", constraints(&[(2, b"example.com")], &[]), host("badexample.com"), Some("badexample.com")),
        ("an excluded host", constraints(&[], &[(2, b"example.com")]), host("a.example.com"), Some("a.example.com")),
        (
            "a wildcard over it",
            constraints(&[], &[(2, b"b.example.com")]),
            host("*.example.com"),
            Some("*.example.com"),
        ),
        (
            "a permitted address",
            constraints(&[(7, &[10, 0, 0, 0, 255, 0, 0, 0])], &[]),
            names(&[(7, &[10, 1, 2, 3])]),
            None,
        ),
        (
            "another address",
            constraints(&[(7, &[10, 0, 0, 0, 255, 0, 0, 0])], &[]),
            names(&[(7, &[11, 1, 2, 3])]),
            Some("11.1.2.3"),
        ),
        ("a host where addresses are", constraints(&[(7, &[10, 0, 0, 0, 255, 0, 0, 0])], &[]), host("a"), None),
        (
            "a permitted URI",
            constraints(&[(6, b"cluster.local")], &[]),
            names(&[(6, b"spiffe://cluster.local/ns")]),
            None,
        ),
        (
            "another URI",
            constraints(&[(6, b"cluster.local")], &[]),
            names(&[(6, b"spiffe://other/ns")]),
            Some("spiffe"),
        ),
        ("mail", constraints(&[(1, b"example.com")], &[]), names(&[(1, b"a@example.com")]), None),
        (
            "a mailbox",
            constraints(&[(1, b"a@example.com")], &[]),
            names(&[(1, b"b@example.com")]),
            Some("b@example.com"),
        ),
    ] {
        let (root, shown) = keys.chain([vec![], vec![of_middle], vec![of_last]]);
        add(what, &[root], shown, words);
    }

    // Policies that an authority demands.
    let demanded = || policy_constraints(Some(0), None);
    for (what, of_middle, of_last, words) in [
        ("demanded and there", vec![demanded(), policies(&[4])], vec![policies(&[4, 5])], None),
        ("demanded, any", vec![demanded(), policies(&[0])], vec![policies(&[5])], None),
        ("demanded, another", vec![demanded(), policies(&[4])], vec![policies(&[5])], Some("policies")),
        ("demanded, none", vec![demanded(), policies(&[4])], vec![], Some("policies")),
        ("not demanded, none", vec![policies(&[4]), policy_constraints(Some(3), Some(0))], vec![], None),
        ("under another name", vec![demanded(), policies(&[4]), mappings(&[(4, 5)])], vec![policies(&[5])], None),
        (
            "under its old name",
            vec![demanded(), policies(&[4]), mappings(&[(4, 5)])],
            vec![policies(&[4])],
            Some("policies"),
        ),
        (
            "any, which no longer counts",
            vec![demanded(), policies(&[4]), no_any_policy(0)],
            vec![policies(&[0])],
            Some("policies"),
        ),
    ] {
        let (root, shown) = keys.chain([vec![], of_middle, of_last]);
        add(what, &[root], shown, words);
    }
    cases
}

fn check_against_go(test: &str, cases: &[Case]) {
    let Some(verdicts) = go_says(test, cases) else { return };
    assert_eq!(verdicts.len(), cases.len());
    let (mut wrong, mut good) = (Vec::new(), 0);
    for (case, verdict) in cases.iter().zip(&verdicts) {
        let refusal = case.refusal();
        good += usize::from(refusal.is_none());
        if refusal.is_none() != (verdict == "good") {
            wrong.push(format!("{}: Go says {verdict:?}, Daymark {refusal:?}: {}", case.what, case.line().trim()));
        }
    }
    println!("{} certificates, {good} of them good", cases.len());
    assert!(wrong.is_empty(), "{} differ, as\n{}", wrong.len(), wrong[..wrong.len().min(5)].join("\n"));
}

#[test]
fn private_authorities_certificates_are_judged_as_in_etcd() {
    let (cases, expected): (Vec<_>, Vec<_>) = table().into_iter().unzip();
    for (case, words) in cases.iter().zip(expected) {
        match (case.refusal(), words) {
            (None, None) => {}
            (Some(refusal), Some(words)) if refusal.contains(words) => {}
            (refusal, _) => panic!("{}: expected {words:?}, not {refusal:?}", case.what),
        }
    }
    check_against_go("private_authorities_certificates_are_judged_as_in_etcd", &cases);
}

/// Random chains, most of which break some rule.
#[test]
fn random_chains_are_judged_as_in_go() {
    let mut random = SmallRng::seed_from_u64(20_260_601);
    let keys = Keys::new();
    let cases: Vec<_> = (0..2000)
        .map(|number| {
            let (root, shown) = keys.chain([(); 3].map(|()| some_extensions(&mut random)));
            let role = if random.random() { Role::Client } else { Role::Server };
            Case { what: format!("chain {number}"), role, trusted: vec![root], shown }
        })
        .collect();
    check_against_go("random_chains_are_judged_as_in_go", &cases);
}

fn some_extensions(random: &mut SmallRng) -> Vec<Extension> {
    const HOSTS: [&[u8]; 6] = [b"a.b.c", b"*.b.c", b"b.c", b"x.b.c", b"c", b"B.C"];
    const DOMAINS: [&[u8]; 5] = [b"b.c", b".b.c", b"a.b.c", b"c", b""];
    let mut number = |below: u32| random.random_range(0..below);
    let mut all = Vec::new();
    if number(3) == 0 {
        all.push(usages(&[number(3), number(3)]));
    }
    if number(2) == 0 {
        all.push(names(&[(2, HOSTS[number(6) as usize]), (7, &[10, number(2) as u8, 0, 1])]));
    }
    if number(4) == 0 {
        let network = [10, number(2) as u8, 0, 0, 255, 255, 0, 0];
        let one = (2, DOMAINS[number(5) as usize]);
        all.push(match number(3) {
            0 => constraints(&[one, (7, &network)], &[]),
            1 => constraints(&[], &[one]),
            _ => constraints(&[(2, b"c")], &[one, (7, &network)]),
        });
    }
    if number(3) > 0 {
        let first = number(4);
        all.push(policies(&[first, 5 + number(2)]));
    }
    if number(4) == 0 {
        all.push(policy_constraints(Some(number(3) as u8), Some(number(3) as u8)));
    }
    if number(5) == 0 {
        all.push(mappings(&[(1 + number(3), 1 + number(3)), (5, 6)]));
    }
    if number(6) == 0 {
        all.push(no_any_policy(number(2) as u8));
    }
    all
}

/// Bytes that are changed, missing or too many: nothing panics, and nothing is taken that Go refuses.
#[test]
fn damaged_certificates_are_refused() {
    let mut random = SmallRng::seed_from_u64(7);
    let good: Vec<_> = table().into_iter().filter(|(_, words)| words.is_none()).map(|(case, _)| case).collect();
    let cases: Vec<_> = (0..4000)
        .map(|_| {
            let case = good.choose(&mut random).expect("some");
            let mut shown = case.shown.clone();
            let place = random.random_range(0..shown.len());
            let bytes = &mut shown[place];
            let at = random.random_range(0..bytes.len());
            match random.random_range(0..4) {
                // Of nothing at all there is no word in a line for Go's judge.
                0 => bytes.truncate(at.max(1)),
                1 => {
                    bytes.remove(at);
                }
                2 => bytes.insert(at, random.random()),
                _ => bytes[at] = random.random(),
            }
            Case {
                what: format!("{} damaged at {at}", case.what),
                role: case.role,
                trusted: case.trusted.clone(),
                shown,
            }
        })
        .collect();
    for case in &cases {
        case.refusal();
        // What is trusted is read by the same code.
        let trusted =
            Case { what: String::new(), role: case.role, trusted: case.shown.clone(), shown: case.trusted.clone() };
        trusted.refusal();
    }
    check_against_go("damaged_certificates_are_refused", &cases);
}
