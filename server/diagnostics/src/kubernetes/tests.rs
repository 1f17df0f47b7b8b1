//! Tests of the decoder with values that are built here. `tests/operator/kubernetes.mjs` compares it with Kubernetes'
//! own JSON, for all kinds.

use serde_json::json;

use super::budget::{MALFORMED, TOO_DEEP, TOO_LARGE};
use super::*;

const ALL: View = View { shows_secrets: true, shows_managed_fields: true };

fn field(number: u32, bytes: impl AsRef<[u8]>) -> Vec<u8> {
    let mut out = Vec::new();
    prost::encoding::bytes::encode(number, &bytes.as_ref().to_vec(), &mut out);
    out
}

fn envelope(api_version: &str, kind: &str, fields: &[Vec<u8>]) -> Vec<u8> {
    let type_meta = [field(1, api_version), field(2, kind)].concat();
    [b"k8s\0".to_vec(), field(1, type_meta), field(2, fields.concat())].concat()
}

/// Encodes small maps and short texts.
fn cbor_of(value: &Value) -> Vec<u8> {
    let text = |text: &str| [&[0x78, text.len() as u8], text.as_bytes()].concat();
    let Some(entries) = value.as_object() else { return text(value.as_str().unwrap()) };
    let encoded = entries.iter().flat_map(|(name, value)| [text(name), cbor_of(value)].concat());
    [0xa0 | entries.len() as u8].into_iter().chain(encoded).collect()
}

fn metadata(name: &str) -> Vec<u8> {
    field(1, [field(1, name), field(2, ""), field(3, "shop")].concat())
}

fn object(value: &[u8]) -> Object {
    match decode(value) {
        Some(Stored::Object(object)) => object,
        _ => panic!("no object"),
    }
}

fn custom(spec: Value) -> Object {
    object(json!({ "apiVersion": "a/v1", "kind": "A", "spec": spec }).to_string().as_bytes())
}

fn changes(before: &Object, after: &Object, view: View) -> Vec<String> {
    differences(before, after, view).changes.iter().map(Change::to_string).collect()
}

fn pod() -> Vec<u8> {
    let container = [field(1, "web"), field(2, "web:1.10"), field(4, "-v"), field(4, "7")].concat();
    envelope("v1", "Pod", &[metadata("web"), field(2, [field(2, container), field(999, "new")].concat())])
}

#[test]
fn a_pod_reads_as_in_kubectl() {
    let pod = object(&pod());
    assert_eq!(pod.to_string(), "Pod shop/web");
    let expected = "apiVersion: v1\nkind: Pod\nmetadata:\n  name: web\n  namespace: shop\nspec:\n  \"#999\": new\n  \
                    containers:\n  - args:\n    - -v\n    - \"7\"\n    image: web:1.10\n    name: web\n";
    assert_eq!(pod.yaml(ALL), expected);
}

#[test]
fn an_unknown_kind_keeps_its_name_and_texts() {
    let spec = [field(1, "one"), field(1, "two"), vec![2 << 3, 5], field(3, [0xff])].concat();
    let fields = object(&envelope("new/v9", "New", &[metadata("n"), field(2, spec)])).fields(ALL);
    assert_eq!(fields["metadata"]["name"], "n");
    assert_eq!(fields["#2"], json!({ "#1": ["one", "two"], "#2": 5, "#3": "/w==" }));
}

#[test]
fn cbor_and_encrypted_values_are_recognised() {
    let cbor = b"\xd9\xd9\xf7\xa3\x44kind\x41A\x4aapiVersion\x44a/v1\x41x\x85\x21\x19\x01\0\xf9\xbe\0\xf5\xd6\x41\xff";
    assert_eq!(object(cbor).fields(ALL)["x"], json!([-2, 256, -1.5, true, "/w=="]));
    let encrypted = decode(b"k8s:enc:aescbc:v1:key\x1b1:\xff:").map(|it| it.to_string());
    assert_eq!(encrypted.as_deref(), Some(r"Encrypted at rest by aescbc with the key key\x1b1"));
    for other in [&b""[..], b"k8s\0", b"k8s:enc:x", b"{}", br#"{"kind":"A"}"#, b"[1]", b"\xd9\xd9\xf7\x01"] {
        assert!(decode(other).is_none(), "{other:?}");
    }
}

#[test]
fn a_secret_is_hidden_until_asked_for() {
    let secret = |password: &str| {
        let entry = |name: &str, value: &str| [field(1, name), field(2, value)].concat();
        let copy = json!({ "stringData": { "password": password } }).to_string();
        let annotations = [("kubectl.kubernetes.io/last-applied-configuration", &*copy), ("copy", &copy)];
        let metadata = annotations.map(|(name, value)| field(12, entry(name, value))).concat();
        let data = [entry("password", password), entry("user", "u")].map(|entry| field(2, entry)).concat();
        object(&envelope("v1", "Secret", &[field(1, metadata), data, field(99, password)]))
    };
    let (old, new) = (secret("hunter2"), secret("hunter3"));
    let hidden = [old.yaml(View::default()), changes(&old, &new, View::default()).join("\n")].concat();
    assert!(!hidden.contains("hunter") && !hidden.contains("aHVudGVy"), "{hidden}");
    assert!(hidden.contains("~ data.password: (hidden) -> (hidden)"), "{hidden}");
    assert!(!hidden.contains("data.user"), "{hidden}");
    assert!(changes(&old, &new, ALL).contains(&"~ data.password: aHVudGVyMg== -> aHVudGVyMw==".to_owned()));
    let replaced = changes(&old, &custom(json!(1)), View::default()).join("\n");
    assert!(!replaced.contains("hunter") && !replaced.contains("aHVudGVy"), "{replaced}");
}

#[test]
fn only_harmless_annotations_of_a_secret_are_shown() {
    const TOKEN: &str = "openshift.io/token-secret.value";
    const OWNER: &str = "kubernetes.io/service-account.name";
    let json = |kind: &str, all: Value| json!({ "apiVersion": "v1", "kind": kind, "metadata": { "annotations": all } });
    let encodings = |kind: &str, token: &str| {
        let entries = [(TOKEN, token), (OWNER, "builder")];
        let metadata = entries.map(|(name, value)| field(12, [field(1, name), field(2, value)].concat())).concat();
        let fields = json(kind, entries.into_iter().collect());
        let cbor = [b"\xd9\xd9\xf7".to_vec(), cbor_of(&fields)].concat();
        [envelope("v1", kind, &[field(1, metadata)]), fields.to_string().into(), cbor].map(|value| object(&value))
    };
    for (old, new) in encodings("Secret", "hunter2").iter().zip(&encodings("Secret", "hunter3")) {
        let shown = &new.fields(View::default())["metadata"]["annotations"];
        assert_eq!(shown, &json!({ TOKEN: HIDDEN, OWNER: "builder" }), "{}", new.encoding);
        let change = format!("~ metadata.annotations[\"{TOKEN}\"]: (hidden) -> (hidden)");
        assert_eq!(changes(old, new, View::default()), [change]);
        assert!(new.yaml(ALL).contains("hunter3"));
    }
    assert!(encodings("ConfigMap", "plain").iter().all(|object| object.yaml(View::default()).contains("plain")));
    let odd = [json!(["hunter2"]), json!({ OWNER: ["hunter2"] })].map(|it| json("Secret", it).to_string().into_bytes());
    let damaged = envelope("v1", "Secret", &[field(1, field(12, "\x12\x7fhunter2"))]);
    for value in odd.iter().chain([&damaged]) {
        assert_ne!(object(value).yaml(View::default()), object(value).yaml(ALL));
        assert!(!object(value).yaml(View::default()).contains("hunter"));
    }
}

#[test]
fn differences_name_fields_and_entries() {
    let before = custom(json!({ "a.b/c": 1, "args": ["x", "z"], "env": [{ "name": "A", "v": 1 }, { "name": "B" }] }));
    let env = json!([{ "name": "C" }, { "name": "B" }, { "name": "A", "v": 2 }]);
    let after = custom(json!({ "args": ["x", "new", "z"], "env": env }));
    let expected = [
        r#"- spec["a.b/c"]: 1"#,
        "+ spec.args[1]: new",
        "~ spec.env[name=A].v: 1 -> 2",
        r#"+ spec.env[name=C]: {"name":"C"}"#,
        r#"~ spec.env (order): ["A","B"] -> ["B","A"]"#,
    ];
    assert_eq!(changes(&before, &after, ALL), expected);
    let many = differences(&custom((0..5000).collect()), &custom((1..5001).collect()), ALL);
    assert_eq!((many.changes.len(), many.has_more), (1000, true));
}

#[test]
fn texts_stay_texts() {
    let texts = ["yes", "1e3", "", "a: b", "a\x1b[2J", "\u{202e}x", "a\n\nb\n", "10.0.0.1", "500m", "2026-01-02"];
    let expected = "- \"yes\"\n- \"1e3\"\n- \"\"\n- \"a: b\"\n- \"a\\u001b[2J\"\n- \"\\u202ex\"\n- |\n  a\n\n  b\n\
                    - 10.0.0.1\n- 500m\n- \"2026-01-02\"\n";
    assert_eq!(yaml::document(&json!(texts)), expected);
    let odd = custom(json!({ "\u{202e}": [{ "name": "\x1b", "v": "\u{9b}" }] }));
    let all = changes(&custom(json!({ "\u{202e}": [] })), &odd, ALL).concat();
    assert!(all.is_ascii() && !all.contains('\x1b'), "{all:?}");
}

#[test]
fn depth_and_size_are_bounded() {
    let damage = |fields: &[Vec<u8>]| object(&envelope("v1", "Pod", fields)).damage;
    assert_eq!(damage(&[(0..5000).fold(vec![8, 1], |inner, _| field(9, inner))]), Some(TOO_DEEP));
    assert_eq!(damage(&[field(2, field(2, "").repeat(100_000))]), Some(TOO_LARGE));
    assert_eq!(damage(&[metadata("web"), vec![0x12, 0xff]]), Some(MALFORMED));
    let json = |spec: String| format!(r#"{{"apiVersion":"a","kind":"A","spec":{spec}}}"#).into_bytes();
    assert!(decode(&json(format!("[{}1]", r#"{"":0},"#.repeat(100_000)))).is_none());
    assert!(decode(&json("[".repeat(100_000))).is_none());
    assert!(decode(&json(format!("\"\\\"{}\"", "{".repeat(100_000)))).is_some(), "braces in a text cost nothing");
    for item in [&[0x81][..], &[0xc1], &[0x9b, 0xff]] {
        assert!(decode(&[b"\xd9\xd9\xf7", &item.repeat(100_000)[..]].concat()).is_none());
    }
}

#[test]
fn no_damaged_byte_causes_a_panic() {
    let (whole, intact) = (pod(), object(&pod()));
    for index in 0..whole.len() {
        let changed = (0..=255).map(|byte| [&whole[..index], &[byte], &whole[index + 1..]].concat());
        for value in changed.chain([whole[..index].to_vec()]) {
            if let Some(Stored::Object(object)) = decode(&value) {
                let shown = [object.to_string(), object.yaml(ALL), changes(&intact, &object, ALL).concat()].concat();
                assert!(!shown.contains(|it| it != '\n' && text::is_hidden(it)), "{shown:?}");
            }
        }
    }
}
