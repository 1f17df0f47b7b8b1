//! The manual's `cargo install` and `cargo add` work from a reader's clone, and no file names an address that looks
//! like ours. The project owns none, so a stranger could serve code there.
//!
//! The commands run as they are written, outside the checkout and without a network. Cargo is real: it finds the
//! package, resolves and locks the dependencies, and installs. Only the compiler is a script, because RocksDB would take
//! half an hour. The build of `scripts/release` is checked in the same way.

use std::collections::BTreeSet;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::{env, fs};

/// Stands in for rustc. It notes its arguments, and makes each program, also a build script, one that does nothing.
const COMPILER: &str = r#"#!/bin/sh
case " $* " in *" --out-dir "*) ;; *) exec "$@" ;; esac
echo "$CARGO_MANIFEST_DIR $* $ROCKSDB_LIB_DIR $JEMALLOC_OVERRIDE" >>"$0.log"
for argument; do
    case $previous in
    --crate-name) name=$argument ;;
    --crate-type) kind=$argument ;;
    --out-dir) directory=$argument ;;
    esac
    case $argument in extra-filename=*) suffix=${argument#*=} ;; esac
    previous=$argument
done
[ "$kind" != bin ] || { echo '#!/bin/sh' >"$directory/$name$suffix" && chmod +x "$directory/$name$suffix"; }
"#;

fn checkout() -> PathBuf {
    daymark_tests::package().join("..").canonicalize().expect("the checkout")
}

fn output(command: &mut Command) -> String {
    let done = command.output().expect("it starts");
    assert!(done.status.success(), "{command:?}: {}", String::from_utf8_lossy(&done.stderr));
    String::from_utf8(done.stdout).expect("text")
}

/// Path and content of each text file that a commit would have.
fn text_files() -> Vec<(String, String)> {
    let paths = output(Command::new("git").args(["ls-files", "-zco", "--exclude-standard"]).current_dir(checkout()));
    let read = |path: &str| Some((path.to_owned(), fs::read_to_string(checkout().join(path)).ok()?));
    paths.split('\0').filter_map(read).collect()
}

/// The lines of all documents that begin with `start`. Each one that names a crate of ours has to say where it is.
fn documented(start: &str) -> BTreeSet<String> {
    let files = text_files();
    let lines = files.iter().filter(|(path, _)| path.ends_with(".md")).flat_map(|(_, text)| text.lines());
    let commands: BTreeSet<_> =
        lines.map(str::trim).filter(|line| line.starts_with(start)).map(str::to_owned).collect();
    for command in commands.iter().filter(|command| command.contains("daymark")) {
        assert!(command.contains("\"$CLONE"), "`{command}` would take a stranger's crate");
    }
    for source in ["--path", "--git"] {
        assert!(commands.iter().any(|command| command.contains(source)), "no `{start}` with {source}: {commands:?}");
    }
    commands
}

/// A reader's machine: a clone with the files of the checkout, and a Cargo that has only our downloaded crates.
struct Reader(tempfile::TempDir);

impl Reader {
    fn new() -> Self {
        let reader = Self(tempfile::tempdir().expect("a directory"));
        let home = || Path::new(&env::var_os("HOME").expect("a home")).join(".cargo");
        let cargo_home = env::var_os("CARGO_HOME").map_or_else(home, PathBuf::from);
        fs::create_dir(reader.path("cargo")).expect("a directory");
        for shared in ["registry", "config.toml"].into_iter().filter(|name| cargo_home.join(name).exists()) {
            symlink(cargo_home.join(shared), reader.path("cargo").join(shared)).expect("a link");
        }
        fs::copy(checkout().join("rust-toolchain.toml"), reader.path("rust-toolchain.toml")).expect("a copy");
        fs::write(reader.path("compiler"), COMPILER).expect("a script");
        fs::set_permissions(reader.path("compiler"), fs::Permissions::from_mode(0o755)).expect("executable");
        // Offline, Cargo does not even clone a local URL. So it fetches a crate without dependencies from there first.
        reader.run(&format!(
            r#"git init -q "$CLONE"
            git --git-dir "$CLONE/.git" --work-tree '{}' -c core.compression=0 add -A
            git -C "$CLONE" checkout -q .
            cargo new -q --vcs none --lib bare && echo '[workspace]' >>bare/Cargo.toml && mv bare "$CLONE"
            git -C "$CLONE" add bare
            git -C "$CLONE" -c user.name=reader -c user.email=reader@example.org -c maintenance.auto=false commit -qm all
            cargo new -q --vcs none first && cd first
            echo "bare.git = '$CLONE_URL'" >>Cargo.toml
            CARGO_NET_OFFLINE=false cargo fetch"#,
            checkout().display()
        ));
        reader
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    /// Runs a script beside the clone, and returns its output.
    fn run(&self, script: &str) -> String {
        let mut bash = Command::new("bash");
        bash.args(["-ec", script]).current_dir(self.0.path());
        bash.env("CLONE", self.path("clone")).env("CLONE_URL", format!("file://{}", self.path("clone").display()));
        bash.env("GIT_CONFIG_GLOBAL", "/dev/null").env("RUSTC_WRAPPER", self.path("compiler"));
        // What the script has "compiled" must never reach a real target directory or the user's programs.
        bash.env("CARGO_HOME", self.path("cargo")).env("CARGO_INSTALL_ROOT", self.path("cargo"));
        bash.env("CARGO_TARGET_DIR", self.path("target")).env("CARGO_BUILD_BUILD_DIR", self.path("target"));
        // The downloaded crates are shared, so this Cargo may neither add nor remove any.
        output(bash.env("CARGO_NET_OFFLINE", "true").env("CARGO_CACHE_AUTO_CLEAN_FREQUENCY", "never"))
    }
}

#[test]
fn cargo_install_takes_the_readers_clone() {
    let reader = Reader::new();
    for command in documented("cargo install") {
        reader.run(&format!("rm -rf target compiler.log\n{command}"));
        assert_eq!(reader.run("ls cargo/bin"), "daymark\n", "{command}");
        let compiled = fs::read_to_string(reader.path("compiler.log")).expect("the compiler has run");
        let unit = |name: &str| {
            let found = compiled.lines().find(|line| line.contains(&format!(" --crate-name {name} ")));
            found.unwrap_or_else(|| panic!("`{command}` has not compiled {name}"))
        };
        assert!(unit("daymark").contains("opt-level=3") && unit("daymark_storage").contains("feature=\"rocksdb\""));
        for name in ["member", "proxy", "benches", "admin", "backup", "undo"] {
            let name = format!("daymark_{name}");
            assert!(unit(&name).contains("opt-level=3"), "`{command}` has not optimised {name}");
        }
        assert_eq!(reader.run("cargo uninstall daymark-server; ls cargo/bin"), "");
    }
}

#[test]
fn cargo_builds_a_release_optimised_and_from_source() {
    let reader = Reader::new();
    // The script sets its own wrapper, so the stand-in becomes the compiler itself.
    let printed = reader.run(
        r#"printf '#!/bin/sh\nexec "%s" rustc "$@"\n' "$RUSTC_WRAPPER" >stand-in && chmod +x stand-in
        export RUSTC=$PWD/stand-in ROCKSDB_LIB_DIR=/unwanted JEMALLOC_OVERRIDE=/unwanted
        unset RUSTC_WRAPPER CARGO_BUILD_BUILD_DIR
        echo 'env.JEMALLOC_OVERRIDE = "/unwanted"' >clone/.cargo/local.toml
        CARGO_TARGET_DIR=clone/target/inside clone/scripts/release --untested 2>&1 || true
        clone/scripts/release --untested 2>&1 || true"#,
    );
    assert!(printed.contains("local.toml: set CARGO_TARGET_DIR"), "{printed}");
    assert!(printed.contains("target-release/daymark is not Daymark"), "it did not reach the packaging: {printed}");
    let compiled = fs::read_to_string(reader.path("compiler.log")).expect("the compiler has run");
    assert!(!compiled.contains("/unwanted"), "the release would link a prebuilt library");
    // Build scripts and macros are compiled without a target.
    let units: Vec<_> = compiled.lines().filter(|line| line.contains(" --target ")).collect();
    assert!(units.iter().any(|unit| unit.contains(" --crate-name daymark_tools ")));
    for unit in units {
        let is_optimised = unit.contains("opt-level=3") && unit.contains("-Cprofile-use=");
        assert!(is_optimised && !unit.contains("incremental="), "{unit}");
        assert!(!unit.contains(" --crate-name daymark") || unit.contains("codegen-units=1 "), "{unit}");
    }
}

#[test]
fn cargo_add_takes_the_readers_clone() {
    let (reader, commands) = (Reader::new(), documented("cargo add"));
    for (source, other) in [("--path", "--git"), ("--git", "--path")] {
        let chosen: Vec<_> = commands.iter().filter(|command| !command.contains(other)).map(String::as_str).collect();
        // Only the crates of our lock file are downloaded.
        let tree = reader.run(&format!(
            r#"cargo new -q --vcs none app{source} && cd app{source}
            cp "$CLONE/Cargo.lock" .
            {}
            cargo tree --prefix none"#,
            chosen.join("\n")
        ));
        let ours: BTreeSet<_> = tree.lines().filter(|line| line.starts_with("daymark-")).collect();
        for name in ["daymark-client ", "daymark-testing "] {
            assert!(ours.iter().any(|line| line.starts_with(name)), "{source}: no {name}in {ours:#?}");
        }
        let clone = reader.path("clone").display().to_string();
        assert!(ours.iter().all(|line| line.contains(&clone)), "{source}: not all from the clone: {ours:#?}");
        assert!(!tree.contains("librocksdb-sys"), "{source}: the reader would compile RocksDB");
    }
}

/// Whether `word` is an address on the internet with the project's name in its user, host or path.
fn looks_like_ours(word: &str) -> bool {
    // Without a scheme or a user, only these endings tell a host from the name of a file or a field.
    const ENDINGS: [&str; 11] = ["com", "org", "net", "io", "dev", "app", "ai", "co", "cloud", "tech", "info"];
    // Nobody can own these.
    const RESERVED: [&str; 7] = ["example", "example.com", "example.org", "invalid", "local", "localhost", "test"];
    let word = word.trim_matches(['.', ':']).to_ascii_lowercase();
    let rest = word.split_once("://").map_or(&*word, |(_, rest)| rest);
    let authority = rest.split('/').next().unwrap_or_default();
    let host = authority.rsplit('@').next().and_then(|host| host.split(':').next()).unwrap_or_default();
    let Some((_, ending)) = host.rsplit_once('.') else { return false };
    let is_address = word.starts_with("http://") || word.starts_with("https://") || authority.contains('@');
    let is_public = ENDINGS.contains(&ending) || (is_address && ending.bytes().all(|byte| byte.is_ascii_lowercase()));
    let is_reserved = RESERVED.iter().any(|domain| format!(".{host}").ends_with(&format!(".{domain}")));
    word.contains("daymark") && is_public && !is_reserved
}

#[test]
fn no_file_names_an_address_that_looks_like_ours() {
    let addresses = |text: &str| -> Vec<String> {
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && !"._-/:@".contains(letter));
        words.filter(|word| looks_like_ours(word)).map(str::to_owned).collect()
    };
    // Put together here, so that this file does not find itself.
    let named = |text: &str| addresses(&text.replace("NAME", "Daymark")).len();
    assert_eq!(named("(https://github.com/NAME/x) <NAME@mail.de> ghcr.io/NAME:1 NAME.dev. https://NAME.rs"), 5);
    assert_eq!(named("registry.example.org/NAME a@NAME.invalid http://NAME:2379 NAME.env https://nexte.st"), 0);

    let mut found = Vec::new();
    for (path, text) in text_files() {
        let lines = text.lines().filter(|line| line.to_ascii_lowercase().contains("daymark"));
        found.extend(lines.flat_map(addresses).map(|address| format!("{path}: {address}")));
    }
    assert!(found.is_empty(), "addresses that are not ours:\n{}", found.join("\n"));
}
