//! The values that Kubernetes stores, as console and commands show them: protobuf, CBOR and JSON. The data of a Secret
//! stays hidden. The first two parts of an input are two versions of a value, which are also compared.

use daymark_diagnostics::kubernetes::{self, HIDDEN, Object, Stored, View};
use prost::encoding::bytes::encode;

use crate::Target;
use crate::input::{join, parts};

pub const TARGET: Target = Target { name: "kubernetes", harness, seeds, memory_mib_max: 128 };

fn check(object: &Object) {
    assert!(!object.to_string().contains('\n'), "a summary of several lines");
    assert!(!object.yaml(View::default()).is_empty());
    let fields = object.fields(View::default());
    if let Some(data) = fields["data"].as_object().filter(|_| object.is_secret()) {
        assert!(data.values().all(|value| value == HIDDEN), "a secret is shown");
    }
}

fn harness(input: &[u8]) -> bool {
    let versions: Vec<_> = parts(input).into_iter().take(2).filter_map(kubernetes::decode).collect();
    let objects =
        versions.iter().filter_map(|stored| if let Stored::Object(object) = stored { Some(object) } else { None });
    let objects: Vec<_> = objects.inspect(|object| check(object)).collect();
    if let [before, after] = objects[..] {
        kubernetes::differences(before, after, View { shows_secrets: true, shows_managed_fields: true });
    }
    !versions.is_empty() && objects.iter().all(|object| object.damage.is_none())
}

fn message(fields: &[(u32, &[u8])]) -> Vec<u8> {
    let mut bytes = Vec::new();
    fields.iter().for_each(|(number, value)| encode(*number, &value.to_vec(), &mut bytes));
    bytes
}

fn seeds() -> Vec<Vec<u8>> {
    let pair = message(&[(1, b"a"), (2, b"b")]);
    let managed = message(&[(1, b"kubectl"), (7, &message(&[(1, br#"{"f:a":{}}"#)]))]);
    let metadata = message(&[(1, b"name"), (3, b"space"), (8, b"\x08\x80\x80\x40"), (12, &pair), (17, &managed)]);
    let object = |kind: &str, content: &[u8]| {
        let kind = message(&[(1, b"v1"), (2, kind.as_bytes())]);
        [&b"k8s\0"[..], &message(&[(1, &kind), (2, &message(&[(1, &metadata), (2, content)]))])].concat()
    };
    let limits = message(&[(1, &message(&[(1, b"cpu"), (2, &message(&[(1, b"1")]))]))]);
    let pod = object("Pod", &message(&[(2, &message(&[(1, b"app"), (3, b"sh"), (8, &limits)])), (99, &pair)]));
    let json = br#"{"apiVersion":"v1","kind":"Secret","metadata":{"annotations":{"a":"{"}},"data":{"a":[1.5,"x\ny"]}}"#;
    let cbor = b"\xd9\xd9\xf7\xa3\x6aapiVersion\x62v1\x64kind\x63Pod\x61a\x85\x20\xf5\xf6\xf9\x3c\x00\xd6\x41x";
    vec![
        join([&object("Secret", &pair)[..], json]),
        join([&pod[..], cbor]),
        object("Service", &message(&[(1, &message(&[(4, b"\x08\x01\x1a\x01a")]))])),
        b"k8s:enc:aescbc:v1:key:data".to_vec(),
    ]
}
