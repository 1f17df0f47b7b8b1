//! `./test.sh --long` with toy suites, in a checkout without git: what runs, and what is recorded.
//! `tests/system/tests/long_history.rs` has the tests that need git.

use daymark_tests::toy_checkout::ToyCheckout;

/// These fields of the lines that the suites have logged since the last call.
fn logged(checkout: &ToyCheckout, fields: &str) -> Vec<String> {
    checkout.passes(&format!("cut -d ' ' -f {fields} ../log; : >../log")).lines().map(str::to_owned).collect()
}

fn age(checkout: &ToyCheckout, suite: &str, days: u32) {
    checkout.passes(&format!(
        r#"sed -Ei "/^{suite}/s/[0-9-]+T[0-9:]+Z/$(date -ud '{days} days ago 1 hour ago' +%FT%TZ)/" tests/long/record.toml"#
    ));
}

#[test]
fn a_suite_is_due_by_age_and_not_by_edits() {
    let checkout = ToyCheckout::create();
    assert_eq!(checkout.due(), "one (never run), two (never run)");
    checkout.passes("./test.sh --long one; echo new >file");
    assert_eq!(checkout.due(), "two (never run)");
    assert!(checkout.passes("./test.sh --long --due; ./test.sh --long --due").ends_with("No suite is due.\n"));
    assert_eq!(logged(&checkout, "1"), ["one", "two"]);
    age(&checkout, "one", 29);
    age(&checkout, "two", 30);
    assert_eq!(checkout.due(), "two (30 days old)");
}

#[test]
fn each_slice_has_a_new_seed_and_the_next_cases() {
    let checkout = ToyCheckout::create();
    checkout.passes(
        r#"export DAYMARK_SIZE=tiny DAYMARK_BIN=other DURING='test "$CI ${DAYMARK_BIN:-ours}" = "true ours"'
        for _ in 1 2 3; do ./test.sh --long one; done
        test "$(cut -d ' ' -f 3 ../log | sort -u | wc -l)" -gt 1
        grep "seed = $(tail -1 ../log | cut -d ' ' -f 3)," tests/long/record.toml
        ./test.sh --long one --full two"#,
    );
    assert_eq!(logged(&checkout, "2,4"), ["small 0", "small 1", "small 2", "large 0", "whole"]);
}

#[test]
fn a_failure_is_due_until_the_same_cases_pass() {
    let checkout = ToyCheckout::create();
    checkout.passes("./test.sh --long --full; : >../log");
    let printed =
        checkout.fails(r#"DAYMARK_SEED=7 DURING='test -z "${DAYMARK_SIZE:-}"' ./test.sh --long --full one two"#);
    assert!(printed.ends_with("suites: 1 passed, 1 failed\n"), "{printed}");
    let (_, repeat) = printed.lines().find_map(|line| line.split_once("To repeat it: ")).expect("a command");
    checkout.fails(&format!("DURING=false {repeat}"));
    assert_eq!(logged(&checkout, "2-"), ["large 7 1", "whole 7", "large 7 1"]);
    checkout.passes("./test.sh --long one; DAYMARK_SEED=8 ./test.sh --long one --full");
    checkout.passes("./test.sh --long one --full --cursor 5");
    assert_eq!(checkout.due(), "one (failed)");
    checkout.passes(": >../log; ./test.sh --long --due");
    assert_eq!(logged(&checkout, "2-"), ["large 7 1"]);
    assert_eq!(checkout.due(), "");
}

#[test]
fn a_time_budget_goes_to_the_oldest_suites() {
    let checkout = ToyCheckout::create();
    checkout.passes("./test.sh --long --for 50");
    assert_eq!(logged(&checkout, "1"), ["one"]);
    checkout.passes("./test.sh --long --for 0.5");
    assert_eq!(logged(&checkout, "1"), ["two"]);
    age(&checkout, "two", 1);
    checkout.passes("./test.sh --long --for 200");
    assert_eq!(logged(&checkout, "1"), ["two", "one"]);
}

#[test]
fn a_pass_outlasts_a_failed_download() {
    let checkout = ToyCheckout::create();
    let printed = checkout.fails("./test.sh --long; touch offline; ./test.sh --long");
    assert!(printed.contains("its tools could not be installed"), "{printed}");
    let listed = checkout.passes("./test.sh --long --list two");
    assert!(listed.starts_with("two ") && listed.contains(" passed ") && listed.lines().count() == 1, "{listed}");
}

#[test]
fn a_failed_build_is_no_failure_of_the_suite() {
    let checkout = ToyCheckout::create();
    let printed = checkout.fails("echo \"build = 'false'\" >>tests/long/suites.toml; ./test.sh --long");
    assert!(printed.contains("it could not be built"), "{printed}");
    assert_eq!(checkout.due(), "two (never run)");
}

#[test]
fn a_suite_runs_the_tests_that_it_takes_from_ci() {
    let checkout = ToyCheckout::create();
    let printed = checkout.passes(
        r#"printf '[suite.s]\nabout = ""\nminutes = 1\nonly = "test(a)"\nagain = "test(b)"' >tests/long/suites.toml
        printf '#!/bin/sh\necho "$@"' >test.sh
        python3 -Bm harness.long.suites --ci-filter; python3 -Bm harness.long.suites s -- --no-capture
        test ! -e tests/long/record.toml"#,
    );
    assert!(printed.starts_with("all() - (package(=daymark-system-tests) & (test(a)))\n"), "{printed}");
    let call = "\n--system --suite package(=daymark-system-tests) & ((test(a)) | (test(b))) --no-capture\n";
    assert!(printed.contains(call), "{printed}");
}

#[test]
fn mistakes_are_named() {
    let checkout = ToyCheckout::create();
    for (script, complaint) in [
        ("./test.sh --long won", "choose from one, two"),
        ("./test.sh --long --for 0", "positive number"),
        ("./test.sh --long one -- filter", "takes no arguments"),
        ("DAYMARK_SEED=x ./test.sh --long", "not a number"),
        ("./test.sh --long --check", "no test reads DAYMARK_SIZE"),
        ("sed -i s/100/120/ tests/long/suites.toml; ./test.sh --long --check", "the slices take 121 minutes"),
        ("sed -i /^command/d tests/long/suites.toml; ./test.sh --long --check", "two runs nothing"),
        ("echo '<<<<<<<' >tests/long/record.toml; ./test.sh --long", "error: tests/long/record.toml"),
    ] {
        let printed = checkout.fails(script);
        assert!(printed.contains(complaint), "{script}: {printed}");
    }
}

#[test]
fn a_second_run_waits_and_an_interrupt_is_no_failure() {
    let checkout = ToyCheckout::create();
    checkout.passes(
        r#"DURING='trap "sleep 0.5; touch ../ended; exit 1" INT; touch ../started
            while [ -e test.sh ]; do sleep 0.1 || true; done' ./test.sh --long one &
        first=$!
        until [ -e ../started ]; do sleep 0.1; done
        DURING='test -e ../ended' ./test.sh --long two &>../second &
        until grep -qs 'waiting for another run' ../second; do sleep 0.1; done
        kill -INT $first; wait $first || status=$?
        test "$status" = 130; wait $!"#,
    );
    assert_eq!(checkout.due(), "one (never run)");
}

/// The suites' clients have several connections in one thread, and members hang up on some of them.
#[test]
fn a_broken_tls_connection_fails_no_other() {
    let program = "
import concurrent.futures, socket, ssl
from harness.fixtures.tls_socket import TlsSocket
server, client = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
server.load_cert_chain('server/tests/keys/p384.crt.pem', 'server/tests/keys/p384.pem')
client.check_hostname, client.verify_mode, client.sslsocket_class = False, ssl.CERT_NONE, TlsSocket
def connect():
    near, far = socket.socketpair()
    with concurrent.futures.ThreadPoolExecutor() as threads:
        accepted = threads.submit(server.wrap_socket, far, server_side=True)
        return client.wrap_socket(near), accepted.result()
(broken, gone), (healthy, silent) = connect(), connect()
gone.close()
healthy.setblocking(False)
for call in (lambda: broken.send(b'a'), lambda: healthy.recv(1)):
    try:
        call()
    except OSError as error:
        print(type(error).__name__)";
    let mut python = std::process::Command::new("python3");
    let ended = python.args(["-B", "-c", program]).current_dir(daymark_tests::package().join("..")).output();
    let ended = ended.expect("python3");
    let printed = String::from_utf8_lossy(&ended.stdout);
    assert_eq!(printed, "BrokenPipeError\nSSLWantReadError\n", "{}", String::from_utf8_lossy(&ended.stderr));
}
