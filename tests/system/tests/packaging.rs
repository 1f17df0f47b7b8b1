//! The files that `scripts/package` makes of the program under test: they are the same each time, and they install and
//! run. The checks that need a machine of their own are in `harness/packaging`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use daymark_tests::{process::Program, skip};
use tempfile::TempDir;

const REMEDY: &str = "run ./test.sh --long packaging";
const NAMESPACES: [&str; 6] = ["--mount", "--net", "--pid", "--fork", "--kill-child", "--mount-proc"];

fn checkout() -> PathBuf {
    daymark_tests::package().parent().expect("the workspace").to_path_buf()
}

fn tool(path: &str) -> PathBuf {
    let default = || std::env::home_dir().expect("a home").join(".cache/daymark-tools");
    std::env::var_os("DAYMARK_TOOLS_DIR").map_or_else(default, PathBuf::from).join(path)
}

fn helm() -> PathBuf {
    Some(tool("helm-4.2.0/bin/helm")).filter(|helm| helm.exists()).unwrap_or_else(|| "helm".into())
}

/// The standard output of a command that has to succeed.
fn output(command: &mut Command) -> String {
    let done = command.stdin(Stdio::null()).output().expect("it starts");
    let (printed, errors) = (String::from_utf8_lossy(&done.stdout), String::from_utf8_lossy(&done.stderr));
    assert!(done.status.success(), "{command:?}: {}\n{printed}\n{errors}", done.status);
    printed.into_owned()
}

/// Whether these programs are there; says so if not.
fn has(test: &str, programs: &[&str]) -> bool {
    let missing = programs.iter().find(|program| Command::new(program).arg("--help").output().is_err());
    missing.inspect(|program| skip::missing_tool(test, program, REMEDY)).is_none()
}

/// The files of a release. Under `test.sh` the first test makes them in `DAYMARK_SHARED_DIR`, and each gets a copy.
fn release(test: &str) -> Option<TempDir> {
    if !has(test, &["dpkg-shlibdeps"]) {
        return None;
    }
    let out = tempfile::tempdir().expect("a directory");
    let make = || {
        let mut script = Command::new(checkout().join("scripts/package"));
        output(script.arg("--program").arg(Program::daymark().binary).arg("--out").arg(out.path()));
    };
    let Some(shared) = std::env::var_os("DAYMARK_SHARED_DIR").map(PathBuf::from) else {
        make();
        return Some(out);
    };
    let copy = |from: &Path, to: &Path| output(Command::new("cp").arg("-aT").args([from, to]));
    let (lock, made) = (fs::File::create(shared.join("release.lock")).expect("a file"), shared.join("release"));
    lock.lock().expect("a lock");
    if made.exists() {
        copy(&made, out.path());
    } else {
        make();
        copy(out.path(), &made);
    }
    Some(out)
}

/// Whether the checks of `harness/packaging` can run here; says so if not.
fn can_isolate(test: &str) -> bool {
    let tried = Command::new("unshare").args(NAMESPACES).arg("true").output();
    let can = tried.is_ok_and(|done| done.status.success());
    if !can {
        skip::unable(test, "it needs root, for namespaces of its own");
    }
    can
}

fn check(test: &str, script: &str, argument: Option<&Path>) {
    let Some(release) = release(test) else { return };
    let work = tempfile::tempdir().expect("a directory");
    let mut command = Command::new("unshare");
    command.args(NAMESPACES).args(["python3", "-B", "-m"]).arg(format!("harness.packaging.{script}"));
    command.env("PYTHONPATH", checkout());
    print!("{}", output(command.arg(release.path()).arg(work.path()).args(argument)));
}

#[test]
fn the_package_installs_serves_upgrades_and_keeps_data() {
    let (test, debian) = ("the_package_installs_serves_upgrades_and_keeps_data", tool("debian-12-multiarch"));
    match can_isolate(test) {
        true if debian.exists() => check(test, "check_package", Some(&debian)),
        true => skip::missing_tool(test, "a minimal Debian 12", REMEDY),
        false => {}
    }
}

#[test]
fn image_and_archive_run_without_a_system_around_them() {
    let test = "image_and_archive_run_without_a_system_around_them";
    if can_isolate(test) && has(test, &["skopeo", "umoci", "busybox"]) {
        check(test, "check_image", None);
    }
}

#[test]
fn the_charts_commands_found_repair_and_shrink_a_cluster() {
    let test = "the_charts_commands_found_repair_and_shrink_a_cluster";
    if can_isolate(test) {
        check(test, "check_ensure", Some(Path::new(&Program::daymark().binary)));
    }
}

#[test]
fn the_chart_takes_null_and_refuses_wrong_values() {
    let helm = helm();
    if has("the_chart_takes_null_and_refuses_wrong_values", &[helm.to_str().expect("a plain path")]) {
        let mut python = daymark_tests::harness("packaging.check_rendering");
        output(python.arg(helm).arg(checkout().join("packaging/helm/daymark")));
    }
}

#[test]
fn lintian_finds_no_fault_in_the_package() {
    let test = "lintian_finds_no_fault_in_the_package";
    let Some(release) = release(test).filter(|_| has(test, &["lintian"])) else { return };
    // Spelling in the program would take half of the time.
    let lintian = "lintian --fail-on error,warning --dont-check-part binaries/spelling *.deb";
    output(Command::new("sh").args(["-c", lintian]).current_dir(release.path()));
}

/// The second run has sources without git, another program path, umask, time zone and locale, and newer files.
#[test]
fn two_releases_have_the_same_checksums() {
    let Some(first) = release("two_releases_have_the_same_checksums") else { return };
    let work = tempfile::tempdir().expect("a directory");
    let script = r#"umask 077; cp -r "$1" program; mkdir copy
        export TZ=Asia/Tokyo LC_ALL=C
        tar -c -C "$2" --exclude=./.git --exclude=./target --exclude=./dist . | tar -xm --no-same-permissions -C copy
        touch -d "@$(git -C "$2" log -1 --format=%ct || stat -c %Y "$2/Cargo.toml")" copy/Cargo.toml
        copy/scripts/package --program program --out second; cd second; sha256sum --check SHA256SUMS"#;
    let mut bash = Command::new("bash");
    let program = fs::canonicalize(Program::daymark().binary).expect("it is there");
    output(bash.args(["-ec", script, "bash"]).arg(program).arg(checkout()).current_dir(work.path()));
    let sums = |release: &Path| fs::read_to_string(release.join("SHA256SUMS")).expect("checksums");
    assert_eq!(sums(first.path()), sums(&work.path().join("second")));
    assert_eq!(sums(first.path()).lines().count() + 1, fs::read_dir(first.path()).expect("readable").count());
}

#[test]
fn components_are_those_of_the_program_with_their_licences() {
    let Some(release) = release("components_are_those_of_the_program_with_their_licences") else { return };
    let mut python = daymark_tests::harness("packaging.check_components");
    output(python.arg(release.path()));
}
