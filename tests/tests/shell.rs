//! What the shell scripts decide by themselves: which library will do, which program is the one that was asked for,
//! and what they do without a download.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::process::{Command, Output};

/// Runs it as the scripts do, with what they share.
fn run(script: &str, arguments: &[&Path]) -> Output {
    let common = daymark_tests::package().join("../scripts/common.sh");
    let script = format!("set -euo pipefail; . '{}'; {script}", common.display());
    // A background job of a script ignores SIGINT, and bash cannot trap a signal that was ignored at its start.
    let mut bash = Command::new("env");
    bash.args(["--default-signal=INT", "bash"]);
    // Whoever builds here may have said where the library is.
    for name in [
        "LIBCLANG_PATH",
        "LLVM_CONFIG_PATH",
        "ROCKSDB_LIB_DIR",
        "ROCKSDB_STATIC",
        "DAYMARK_ROCKSDB",
        "JEMALLOC_OVERRIDE",
    ] {
        bash.env_remove(name);
    }
    bash.args(["-c", &script, "bash"]).args(arguments).output().expect("bash runs")
}

fn succeeds(script: &str, arguments: &[&Path]) -> bool {
    run(script, arguments).status.success()
}

/// An empty file, with the folders above it.
fn place(path: &Path) {
    fs::create_dir_all(path.parent().expect("it has one")).expect("made");
    fs::write(path, "").expect("written");
}

/// Each distribution has it elsewhere, and libclang-cpp alone does not build RocksDB's bindings.
#[test]
fn libclang_is_found_and_not_taken_for_what_only_has_its_name_in_it() {
    let cases: [(&[&str], bool); 11] = [
        (&[], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14"], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14", "lib/x86_64-linux-gnu/libclang-cpp.so.14"], false),
        (&["lib/llvm-14/lib/libclang-cpp.so.14", "lib/llvm-14/lib/libclang.so.1"], true),
        (&["lib/x86_64-linux-gnu/libclang-14.so.1"], true),
        (&["lib/aarch64-linux-gnu/libclang-cpp.so.19", "lib/llvm-19/lib/libclang-19.so.19"], true),
        // Fedora.
        (&["lib64/libclang-cpp.so.18.1"], false),
        (&["lib64/libclang.so.18.1"], true),
        (&["lib64/llvm19/lib64/libclang.so.19.1"], true),
        // Arch, and what was built by hand.
        (&["lib/libclang.so"], true),
        (&["local/lib/libclang.so"], true),
    ];
    for (files, expected) in cases {
        let root = tempfile::tempdir().expect("a directory");
        for file in files {
            place(&root.path().join("usr").join(file));
        }
        assert_eq!(
            succeeds("if has_libclang \"$1\"; then exit 0; else exit 1; fi", &[root.path()]),
            expected,
            "{files:?}"
        );
        assert_eq!(succeeds("has_libclang \"$1\"", &[root.path()]), expected, "{files:?}, bare");
    }
}

#[test]
fn libclang_is_where_it_is_said_to_be() {
    let root = tempfile::tempdir().expect("a directory");
    place(&root.path().join("opt/llvm/lib/libclang.so"));
    assert!(!succeeds("has_libclang \"$1\"", &[root.path()]));
    assert!(succeeds("llvm-config() { echo /opt/llvm/lib; }; has_libclang \"$1\"", &[root.path()]));
    assert!(succeeds("LIBCLANG_PATH=/opt/llvm/lib has_libclang \"$1\"", &[root.path()]));
}

#[test]
fn only_go_1_27_or_later_will_do() {
    for (version, will_do) in
        [("go1.26.3", false), ("go1.9", false), ("", false), ("go1.27.0", true), ("go1.30rc1", true)]
    {
        assert_eq!(succeeds(&format!("go() {{ echo {version}; }}; is_recent_go go"), &[]), will_do, "{version}");
    }
}

#[test]
fn a_stage_ends_at_its_first_failure() {
    assert!(succeeds("stage name true", &[]));
    assert!(!succeeds("steps() { false; true; }; stage name steps; true", &[]));
    assert!(!succeeds("stage name false || exit 1", &[]));
}

/// Cargo is played by a script that runs a build script of RocksDB until the build has reported it.
#[test]
fn a_build_says_what_it_compiles_and_passes_its_failure_on() {
    let work = tempfile::tempdir().expect("a directory");
    let build_script = work.path().join("release/build/librocksdb-sys/0123abcd/out/build_script_build");
    place(&build_script);
    fs::write(&build_script, "until grep -q RocksDB said; do sleep 0.1; done; exit 7\n").expect("written");
    let script = r#"cd "$1"; CARGO_TARGET_DIR=$1 DAYMARK_REPORT_SECONDS=0.1 built=$2
        cargo() { timeout 60 sh "$built"; }; build 2>said || echo "status $?""#;
    assert_eq!(run(script, &[work.path(), &build_script]).stdout, b"status 7\n");
    let said = fs::read_to_string(work.path().join("said")).expect("written");
    assert!(said.contains(" s so far: compiling RocksDB") && !said.contains("built in"), "{said}");
}

/// Our C++ is compiled with the headers that the bindings bring. Another library would link, and then misread objects.
#[test]
fn the_prebuilt_rocksdb_is_that_of_the_bindings() {
    let lock = fs::read_to_string(daymark_tests::package().join("../Cargo.lock")).expect("the lock file");
    let (_, entry) = lock.split_once("name = \"librocksdb-sys\"\nversion = \"").expect("the bindings");
    let (_, brought) = entry.split('"').next().and_then(|version| version.split_once('+')).expect("RocksDB's version");
    assert_eq!(String::from_utf8_lossy(&run("printf %s $rocksdb_version", &[]).stdout), brought);
}

/// Plays a conda client that has the package `tool=1=b` with the checksum `abc`, on the machine that the pins are for.
const CONDA: &str = r#"tools_dir=$1
    uname() { echo Linux x86_64; }
    conda_create() {
        mkdir -p "$1/conda-meta" "$1/bin" && touch "$1/bin/tool" "$1/bin/other"
        echo '{"sha256": "abc"}' >"$1/conda-meta/tool-1-b.json"
    }
"#;

#[test]
fn a_package_with_another_checksum_is_not_installed() {
    let tools = tempfile::tempdir().expect("a directory");
    let install =
        |sum: &str| run(&format!("{CONDA} install_conda $1/tool 'take bin/tool' tool=1=b@{sum}"), &[tools.path()]);
    let refused = install("abd");
    assert!(!refused.status.success() && String::from_utf8_lossy(&refused.stderr).contains("wrong checksum"));
    let left: Vec<_> =
        fs::read_dir(tools.path()).expect("readable").map(|entry| entry.expect("one").file_name()).collect();
    assert_eq!(left, ["conda.lock"]);
    assert!(install("abc").status.success());
    assert!(tools.path().join("tool/bin/tool").exists() && !tools.path().join("tool/bin/other").exists());
}

#[test]
fn without_a_prebuilt_rocksdb_the_scripts_say_so_and_go_on() {
    for (machine, reason) in [
        ("conda_create() { return 1; }", "could not be fetched"),
        ("uname() { echo Linux aarch64; }", "x86-64 only"),
        ("", "wrong checksum"),
    ] {
        let tools = tempfile::tempdir().expect("a directory");
        let done =
            run(&format!("{CONDA}{machine}\nuse_prebuilt_rocksdb; echo ${{ROCKSDB_LIB_DIR:-source}}"), &[tools.path()]);
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.success() && done.stdout == b"source\n", "{machine}: {said}");
        assert!(said.contains(reason) && said.contains("compiling it from source"), "{machine}: {said}");
    }
    assert!(!succeeds("DAYMARK_ROCKSDB=sauce use_prebuilt_rocksdb", &[]));
}

#[test]
fn a_failed_fetch_leaves_nothing_that_spoils_the_next() {
    let tools = tempfile::tempdir().expect("a directory");
    let install = |sum| succeeds(&format!("{CONDA} install_conda $1/tool 'take bin' tool=1=b@{sum}"), &[tools.path()]);
    let (index, tool) = (tools.path().join("conda/index"), tools.path().join("tool/bin/tool"));
    place(&index);
    assert!(!install("abd") && !index.exists());
    // As a cleaner of caches leaves it.
    fs::create_dir_all(tools.path().join("tool/bin")).expect("made");
    place(&index);
    assert!(install("abc") && tool.exists() && index.exists());
}

/// The client is played by one that takes the signal for a failure, as pip does.
#[test]
fn ctrl_c_during_a_download_starts_no_compiler() {
    let tools = tempfile::tempdir().expect("a directory");
    let script = format!("{CONDA} conda_create() {{ kill -INT $$; return 1; }}; use_prebuilt_rocksdb; echo compiling");
    let done = run(&script, &[tools.path()]);
    assert_eq!((done.status.code(), done.stdout.as_slice()), (Some(130), &b""[..]));
}

#[test]
fn tests_get_absolute_directories() {
    let script = r#"cd /usr; export DAYMARK_TOOLS_DIR=tools DAYMARK_FUZZ_DIR=../fuzz; . "$scripts_dir/common.sh"
        printenv DAYMARK_TOOLS_DIR DAYMARK_FUZZ_DIR"#;
    assert_eq!(String::from_utf8_lossy(&run(script, &[]).stdout), "/usr/tools\n/fuzz\n");
}

#[test]
fn without_micromamba_a_mirror_is_found_in_condas_places() {
    for file in [".condarc", ".conda/.condarc", ".conda/condarc", ".config/conda/.condarc"] {
        let home = tempfile::tempdir().expect("a directory");
        let settings = home.path().join(file);
        place(&settings);
        fs::write(&settings, "channel_alias: 'https://mirror.test'\n").expect("written");
        let script = r#"cd "$1"; echo 'Channel = ChannelConfig = Gateway = install = None' >rattler.py
            unset CONDA_CHANNEL_ALIAS CONDARC XDG_CONFIG_HOME
            HOME=$1 PYTHONPATH=$scripts_dir python3 -Bc 'import conda_install; print(conda_install.channel_alias())'"#;
        assert_eq!(String::from_utf8_lossy(&run(script, &[home.path()]).stdout), "https://mirror.test\n", "{file}");
    }
}

#[test]
fn other_systems_are_refused_before_anything_is_installed() {
    for command in ["run.sh", "test.sh", ".ci/run", "scripts/setup"] {
        let script =
            r#"uname() { echo Darwin; }; realpath() { exit 9; }; export -f uname realpath; "$scripts_dir/../$1""#;
        let done = run(script, &[Path::new(command)]);
        let said = String::from_utf8_lossy(&done.stderr);
        assert!(done.status.code() == Some(1) && said.contains("Linux only, and this is Darwin"), "{command}: {said}");
    }
}

/// The performance check runs its clusters with real-time priority, so none may be left behind.
#[test]
fn a_failure_or_a_signal_stops_all_measurements() {
    let script = r#"cd "$2"; PYTHONPATH=$scripts_dir/.. python3 -B - "$1" <<'END'
import os, sys, time
from harness.bench import counting
from harness.fixtures import members

def long_job():
    try:
        os.mkdir("started")
        time.sleep(120)
        print("not stopped")
    finally:
        print("cleaned up")

def interruption():
    while not os.path.exists("started"):
        time.sleep(0.01)
    exec(sys.argv[1])
    time.sleep(120)

# Lets the signal arrive while the parent is still forking.
os.register_at_fork(after_in_parent=lambda: time.sleep(0.1))
members.clean_up_at_sigterm()
counting.CORES[:] = [0, 1]
counting.run_on_cores([long_job, interruption, lambda: print("started too late")])
END"#;
    for interruption in ["sys.exit(1)", "os.kill(os.getppid(), 15)", "os.kill(os.getppid(), 2)"] {
        let home = tempfile::tempdir().expect("a directory");
        let done = run(script, &[Path::new(interruption), home.path()]);
        assert!(!done.status.success() && done.stdout == b"cleaned up\n", "{interruption}: {done:?}");
    }
}

#[test]
fn without_apt_only_what_is_missing_is_named() {
    let machine = "PATH=/nowhere; c++() { :; }; make() { :; }; xz() { :; }";
    assert!(succeeds(&format!("{machine}; install_packages g++ make xz-utils"), &[]));
    let done = run(&format!("{machine}; install_packages g++ iproute2 make rsync"), &[]);
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(!done.status.success() && said.contains("missing: iproute2 rsync."), "{said}");
}

#[test]
fn a_jemalloc_with_another_checksum_is_not_linked() {
    let tools = tempfile::tempdir().expect("a directory");
    // `grep` recognises Debian 12.
    let script = "tools_dir=$1 ROCKSDB_LIB_DIR=x; grep() { :; }; apt-get() { echo other >a.deb; }
        use_prebuilt_jemalloc; echo ${JEMALLOC_OVERRIDE:-source}; ls $1";
    let done = run(script, &[tools.path()]);
    let said = String::from_utf8_lossy(&done.stderr);
    assert!(done.stdout == b"source\n" && said.contains("wrong checksum") && said.contains("compiles it"), "{said}");
}

#[test]
fn plain_cargo_gets_the_settings_of_the_scripts() {
    let checkout = tempfile::tempdir().expect("a directory");
    let script = r#"cd "$1"; mkdir .cargo scripts src; cp "$scripts_dir/../.cargo/config.toml" .cargo
        cp "$scripts_dir/../rust-toolchain.toml" .; printf '[package]\nname = "a"\n[workspace]' >Cargo.toml; touch src/lib.rs
        scripts_dir=$1/scripts CARGO_TARGET_DIR='/a "b\c' ROCKSDB_LIB_DIR=/rocks configure_cargo
        env -u CARGO_TARGET_DIR cargo metadata --offline --format-version 1; cat .cargo/local.toml"#;
    let done = run(script, &[checkout.path()]);
    let printed = String::from_utf8_lossy(&done.stdout);
    assert!(printed.contains(r#""target_directory":"/a \"b\\c""#), "{done:?}");
    assert!(printed.ends_with("env.ROCKSDB_LIB_DIR = \"/rocks\"\n"), "{printed}");
}

#[test]
fn a_checkout_never_runs_the_build_of_another() {
    let work = tempfile::tempdir().expect("a directory");
    let script = r#"cd "$1"; cp "$scripts_dir/../rust-toolchain.toml" .; CARGO_TARGET_DIR=$1/target
        for name in a b; do
            mkdir -p $name/{.cargo,scripts,src}; cp "$scripts_dir/../.cargo/config.toml" $name/.cargo
            printf '[package]\nname = "daymark-x"\n[workspace]' >$name/Cargo.toml
            echo "fn main() { print!(\"$name\") }" >$name/src/main.rs
        done
        for name in a b; do (cd $name; scripts_dir=$PWD/scripts; configure_cargo; claim_target_dir; cargo run --offline); done
        cd a; env -u CARGO_TARGET_DIR cargo run --offline"#;
    let done = run(script, &[work.path()]);
    assert_eq!(done.stdout, b"aba", "{done:?}");
}

/// Otherwise the system tests would compile a library and all above it again, and test another program.
#[test]
fn the_system_tests_add_no_feature_to_the_program() {
    let tree = |selection: &str| {
        let script =
            format!("cd \"$scripts_dir\"; cargo tree --locked --offline --prefix none -f '{{p}} {{f}}' {selection}");
        let done = run(&script, &[]);
        assert!(done.status.success(), "{}", String::from_utf8_lossy(&done.stderr));
        let lines = String::from_utf8(done.stdout).expect("text");
        lines.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
    };
    let program = tree("-p daymark-server -e normal,build");
    assert!(program.iter().any(|line| line.starts_with("rocksdb ")), "{program:?}");
    let with_tests = tree("--package=daymark-{server,client,tests,simulation,system-tests}");
    let changed: Vec<_> = program.difference(&with_tests).collect();
    assert!(changed.is_empty(), "the tests ask for more features of {changed:#?}");
}

#[test]
fn a_release_page_gets_the_files_of_both_architectures() {
    let dir = tempfile::tempdir().expect("a directory");
    let script = r#"cd "$1"
        for kind in amd64 arm64; do
            mkdir -p $kind/daymark-1.0.0
            for file in daymark-1.0.0{-linux-$kind.tar.gz,/etcd-$kind.tar.gz,.tgz,.cdx.json,-licenses.txt}; do
                echo $kind >$kind/$file
                (cd $kind && sha256sum $file >>SHA256SUMS)
            done
        done
        "$scripts_dir/release-assets" v1.0.1 . other-version || echo refused
        "$scripts_dir/release-assets" v1.0.0 . assets
        (cd assets && sha256sum --check SHA256SUMS | wc -l && cat *.cdx.json)
        echo changed >arm64/daymark-1.0.0.tgz
        "$scripts_dir/release-assets" v1.0.0 . changed >&2 || echo refused"#;
    assert_eq!(String::from_utf8_lossy(&run(script, &[dir.path()]).stdout), "refused\n9\namd64\narm64\nrefused\n");
}
