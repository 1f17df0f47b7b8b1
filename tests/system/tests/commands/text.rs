//! What the commands send to a terminal: no name or value acts on it, and Kubernetes objects can be read.

use daymark_tests::{
    cluster::{Cluster, free_url},
    wire::runtime,
};

use super::{data::ours, lettered};

/// What a terminal gets from `daymark` with these arguments. `script` provides the terminal.
fn on_terminal(cluster: &Cluster, arguments: &str) -> String {
    let arguments = arguments.replace('\'', r"'\''");
    let script = format!(r#"NO_COLOR=1 SHELL=bash DAYMARK=$0 script -qc '"$DAYMARK" {arguments}' /dev/null"#);
    ours(cluster, &format!("export ETCDCTL_COMMAND_TIMEOUT=1m; {script}")).replace("\r\n", "\n")
}

#[track_caller]
fn assert_is_text(what: &str, output: &str, shown: &str) {
    let acts = |letter: char| (letter.is_control() && !"\n\t".contains(letter)) || letter == '\u{202e}';
    assert!(!output.contains(acts) && output.contains(shown), "{what}: {output:?}");
}

#[test]
fn no_name_or_value_acts_on_a_terminal() {
    const EVIL: &str = r"$'x\e[2J\xc2\x9b\xe2\x80\xae\r'";
    const SHOWN: &str = r"x\x1b[2J\xc2\x9b\xe2\x80\xae\x0d";
    let mut cluster = lettered(1).build();
    cluster[0].name = "m\x1b[31m".into();
    cluster.found();
    cluster.start_all();
    let setup = r"set -e; ctl bookmark create $'b\xe2\x80\xae' EVIL; ctl put EVIL 1; ctl put EVIL EVIL
        ctl role add EVIL; ctl user add EVIL --no-password; ctl user grant-role EVIL EVIL
        ctl role grant-permission EVIL read EVIL";
    ours(&cluster, &setup.replace("EVIL", EVIL));
    assert_eq!(ours(&cluster, "ctl get x --prefix"), "x\x1b[2J\u{9b}\u{202e}\r\n".repeat(2));
    for (line, shown) in [
        ("get x --prefix", format!("{SHOWN}\n{SHOWN}\n").as_str()),
        ("get x --prefix -w protobuf", SHOWN),
        ("put EVIL EVIL --prev-kv", SHOWN),
        ("watch x --prefix --rev 1 -- false", SHOWN),
        ("history EVIL", SHOWN),
        ("user list", SHOWN),
        ("user list -w json", r"\u009b\u202e"),
        ("user get EVIL --detail", SHOWN),
        ("role list", SHOWN),
        ("bookmark list", r"b\xe2\x80\xae"),
        ("bookmark list -w json", r"b\u202e"),
        (r"bookmark watch $'b\xe2\x80\xae' --peek", SHOWN),
        ("status", r"m\x1b[31m"),
        ("member list", r"m\x1b[31m"),
        ("member remove nobody", r"m\x1b[31m"),
        ("health --cluster", r"m\x1b[31m"),
        ("defrag", r"m\x1b[31m"),
    ] {
        assert_is_text(line, &on_terminal(&cluster, &line.replace("EVIL", EVIL)), shown);
    }
}

#[test]
fn the_settings_for_a_new_member_can_be_pasted() {
    let cluster = lettered(1).start();
    let add = format!(r#"ctl member add '$(echo a)`echo b`"\' --learner --peer-urls {}"#, free_url("http"));
    assert_eq!(ours(&cluster, &format!(r#"eval "$({add})"; echo "$ETCD_NAME""#)), "$(echo a)`echo b`\"\\\n");
}

/// A Secret `shop/db` with the password in an entry and in an annotation, in Kubernetes' protobuf envelope.
fn secret(password: &str) -> String {
    let field = |number: u8, bytes: &[u8]| [&[number << 3 | 2, bytes.len() as u8], bytes].concat();
    let copy = field(12, &[field(1, b"token"), field(2, password.as_bytes())].concat());
    let metadata = field(1, &[field(1, b"db"), field(3, b"shop"), copy].concat());
    let data = field(2, &[field(1, b"password"), field(2, password.as_bytes())].concat());
    let kind = field(1, &[field(1, b"v1"), field(2, b"Secret")].concat());
    String::from_utf8([b"k8s\0".to_vec(), kind, field(2, &[metadata, data].concat())].concat()).expect("ASCII")
}

#[test]
fn kubernetes_objects_are_decoded_and_secrets_hidden() {
    let cluster = lettered(1).start();
    runtime().block_on(async {
        for password in ["hunter1", "hunter2"] {
            cluster.client().kv().put("s", secret(password)).await.expect("a put");
        }
    });
    assert_eq!(ours(&cluster, "ctl get s --print-value-only"), secret("hunter2") + "\n");
    assert_eq!(ours(&cluster, "ctl get s --decode"), on_terminal(&cluster, "get s"));
    for (command, end) in [("get s", ""), ("watch s --rev 1", "-- false"), ("history s", "")] {
        let hidden = on_terminal(&cluster, &format!("{command} {end}"));
        assert_is_text(command, &hidden, "# Secret shop/db");
        assert!(
            hidden.contains("password: (hidden)") && !hidden.contains("hunter") && !hidden.contains("aHVu"),
            "{hidden}"
        );
        assert_is_text(command, &on_terminal(&cluster, &format!("{command} --show-secrets {end}")), "aHVudGVyMg==");
    }
    cluster.ask(0, "history s").expect(0, &["revision 3: version 2 ~ data.password: (hidden) -> (hidden)"]);
}
