//! etcd's own end-to-end tests, with Daymark in the place of etcd. Each runs as a process in a network of its own,
//! because their ports are fixed, and several side by side, because they mostly wait. What is left out is in
//! `left_out`.

mod left_out;

use std::{
    collections::VecDeque,
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::PathBuf,
    process::Command,
    sync::Mutex,
    thread,
    time::Instant,
};

use self::left_out::{ALONE, LEFT_OUT, LONG, NOT_IN_A_TENANT, NOT_THROUGH_A_PROXY, SLOW, TIME_CHECKS};
use daymark_tests::{
    etcd, foreign,
    process::{Program, apart, clear_settings, may_run_apart},
    retry, skip,
};

/// The programs with tests. Those of the second one take longer and are begun first.
const PACKAGES: [&str; 2] = ["e2e", "common"];
/// More than there are cores: most of a test is waiting for elections, leases and processes.
/// With more, the tests that start many processes come close to their own limit of 10 s on two slow cores.
const SIDE_BY_SIDE: usize = 6;
/// Each member then has two more processes.
const SIDE_BY_SIDE_WITH_PROXIES: usize = 4;
/// So many of them begin with the long tests, which do nothing but wait most of the time.
const LONG_SIDE_BY_SIDE: usize = 3;
/// The longest takes little more than one; some would wait for ever for what does not come.
const TEST_MINUTES_MAX: u32 = 3;
/// Fewer than this would mean that tests are not found any more.
const TESTS_MIN: usize = 200;
/// Lines of a failed test that are shown.
const SHOWN_LINES_MAX: usize = 40;

struct Test {
    package: &'static str,
    name: String,
}

/// Where things are: the suite as it was installed, and what a run needs.
struct Place {
    suite: PathBuf,
    home: PathBuf,
}

#[test]
fn etcds_own_tests_pass() {
    let test = "etcds_own_tests_pass";
    let suite = etcd::tools_directory().join("etcd-tests");
    for tool in
        PACKAGES.map(|package| suite.join(package)).into_iter().chain(["etcd", "etcdctl", "etcdutl"].map(etcd::tool))
    {
        if !tool.exists() {
            return skip::missing_tool(test, &tool.display().to_string(), "run ./test.sh --system, which installs it");
        }
    }
    if !may_run_apart() {
        return skip::unable(test, "a network of its own is not permitted");
    }

    let home = tempfile::Builder::new().prefix("daymark-etcd-").tempdir().expect("a directory");
    let place = Place { suite, home: home.path().to_path_buf() };
    place.prepare();
    let all = place.tests();
    assert_known(&all);
    let asked = std::env::var("DAYMARK_ETCD_TESTS").unwrap_or_default();
    let tests: Vec<_> = all.into_iter().filter(|test| is_wanted(&test.name, &asked)).collect();
    let excused: usize = NOT_THROUGH_A_PROXY.iter().filter(|_| is_through_proxy()).map(|(_, names)| names.len()).sum();
    let enough = if ["", "all"].contains(&asked.as_str()) { TESTS_MIN - excused } else { 1 };
    assert!(tests.len() >= enough, "only {} tests are there to be run", tests.len());

    let mut failed = place.run_side_by_side(&tests);
    failed.retain(|&number| !place.passes_alone_if_late(&tests[number], number));
    if failed.is_empty() {
        println!("{} of etcd's tests passed", tests.len());
        return;
    }
    for &number in &failed {
        let name = &tests[number].name;
        println!("\n=== {name}, to be repeated alone, with the logs of its members, by:");
        println!("EXPECT_DEBUG=1 DAYMARK_ETCD_TESTS={name} ./test.sh --system etcd_tests::");
        println!("{}", place.last_words(number));
    }
    let names: Vec<_> = failed.iter().map(|&number| tests[number].name.as_str()).collect();
    let kept = home.keep();
    panic!("{} of {} failed, their logs are in {}: {}", failed.len(), tests.len(), kept.display(), names.join(" "));
}

fn is_through_proxy() -> bool {
    Program::daymark().binary.ends_with("through-proxy.sh")
}

/// `asked` is nothing for those that are run each time, `all`, or the name of one.
fn is_wanted(name: &str, asked: &str) -> bool {
    let is_in_tenant = is_through_proxy() || Program::daymark().binary.ends_with("in-tenant.sh");
    let in_tenant = if is_in_tenant { NOT_IN_A_TENANT } else { &[] };
    let through_proxy = if is_through_proxy() { NOT_THROUGH_A_PROXY } else { &[] };
    let is_left_out = LEFT_OUT.iter().chain(in_tenant).chain(through_proxy).any(|(_, names)| names.contains(&name));
    match asked {
        "" => !is_left_out && !SLOW.contains(&name) && !ALONE.contains(&name),
        "all" => !is_left_out,
        // Also one that is left out: so its reason can be looked at.
        one => name == one,
    }
}

/// A list that names what is not there would leave out something else than it says.
fn assert_known(tests: &[Test]) {
    let listed = LEFT_OUT.iter().chain(NOT_IN_A_TENANT).chain(NOT_THROUGH_A_PROXY).flat_map(|(_, names)| *names);
    let listed = listed.chain(SLOW).chain(LONG).chain(ALONE).chain(TIME_CHECKS.iter().map(|check| &check.test));
    let whole = |name: &&str| name.split('/').next().unwrap_or_default().to_owned();
    let unknown: Vec<_> = listed.filter(|name| !tests.iter().any(|test| test.name == whole(name))).collect();
    assert!(unknown.is_empty(), "etcd has no such tests: {unknown:?}");
}

impl Place {
    /// Daymark under etcd's name beside etcd's tools, and the certificates beside where the tests run. The gateway and
    /// the gRPC proxy stay etcd's: they are programs of their own, which people have in front of their members.
    fn prepare(&self) {
        let bin = self.home.join("bin");
        fs::create_dir(&bin).expect("made");
        let (daymark, real) = (Program::daymark().binary, etcd::tool("etcd"));
        // The tests clear the environment, in which a stand-in for the program finds the real one.
        let export = |name: &str| Some(format!("export {name}='{}'\n", std::env::var(name).ok()?));
        let exports: String = ["HOME", "CARGO_TARGET_DIR", "DAYMARK_PROGRAM"].into_iter().filter_map(export).collect();
        let choice = format!(
            "#!/bin/sh\n{exports}case $1 in gateway | grpc-proxy) exec '{}' \"$@\" ;; esac\nexec '{}' \"$@\"\n",
            real.display(),
            daymark.display()
        );
        fs::write(bin.join("etcd"), choice).expect("written");
        fs::set_permissions(bin.join("etcd"), Permissions::from_mode(0o755)).expect("executable");
        for tool in ["etcdctl", "etcdutl"] {
            symlink(etcd::tool(tool), bin.join(tool)).expect("linked");
        }
        symlink(self.suite.join("fixtures"), self.home.join("fixtures")).expect("linked");
    }

    /// All that there are, the long ones first. They are taken from both ends: begun last, a long one would be waited
    /// for alone.
    fn tests(&self) -> Vec<Test> {
        let mut tests = Vec::new();
        for package in PACKAGES {
            let listed = Command::new(self.suite.join(package)).arg("-test.list=^Test").output().expect("a list");
            let listed = String::from_utf8(listed.stdout).expect("names");
            tests.extend(listed.lines().map(|name| Test { package, name: name.to_owned() }));
        }
        tests.sort_by_key(|test| LONG.iter().position(|name| *name == test.name).unwrap_or(LONG.len()));
        tests
    }

    /// Numbers of those that did not pass.
    fn run_side_by_side(&self, tests: &[Test]) -> Vec<usize> {
        let (alone, together): (VecDeque<usize>, _) =
            (0..tests.len()).partition(|&number| ALONE.contains(&tests[number].name.as_str()));
        let left = Mutex::new(together);
        let failed = Mutex::new(Vec::new());
        let work = |begins_with_long: bool| {
            loop {
                let mut left = left.lock().expect("no panic");
                let next = if begins_with_long { left.pop_front() } else { left.pop_back() };
                drop(left);
                let Some(number) = next else { return };
                if !self.passes(&tests[number], number) {
                    failed.lock().expect("no panic").push(number);
                }
            }
        };
        thread::scope(|scope| {
            for lane in 0..if is_through_proxy() { SIDE_BY_SIDE_WITH_PROXIES } else { SIDE_BY_SIDE } {
                scope.spawn(move || work(lane < LONG_SIDE_BY_SIDE));
            }
        });
        let mut failed = failed.into_inner().expect("no panic");
        failed.extend(alone.into_iter().filter(|&number| !self.passes(&tests[number], number)));
        failed
    }

    /// Repeats a test that has failed, for as long as it fails only a listed check of time.
    fn passes_alone_if_late(&self, test: &Test, number: usize) -> bool {
        for _ in 1..retry::TRIES {
            let Some(why) = foreign::only_late(TIME_CHECKS, &test.name, &self.said(number)) else { return false };
            retry::report(&format!("etcd's {}", test.name), why);
            if self.passes(test, number) {
                return true;
            }
        }
        false
    }

    /// Runs a test in a new directory. One that skips itself does not pass: it belongs into the list.
    fn passes(&self, test: &Test, number: usize) -> bool {
        // Short, because sockets get their paths in it.
        let directory = self.home.join(number.to_string());
        let _ = fs::remove_dir_all(&directory);
        fs::create_dir(&directory).expect("made");
        let log = File::create(self.log(number)).expect("a log");
        let name = &test.name;
        let mut command = apart(&self.suite.join(test.package));
        clear_settings(&mut command);
        command.args(["-test.v", &format!("-test.timeout={TEST_MINUTES_MAX}m"), &format!("-test.run=^{name}$")]);
        let parts = LEFT_OUT.iter().flat_map(|(_, names)| *names).filter(|part| part.starts_with(&format!("{name}/")));
        let parts: Vec<_> = parts.map(|part| format!("^{}$", part.replace('/', "$/^"))).collect();
        if !parts.is_empty() {
            command.arg(format!("-test.skip={}", parts.join("|")));
        }
        command.arg("-bin-dir").arg(self.home.join("bin"));
        // One cluster without and one with TLS, where there would be every kind.
        command.env("E2E_TEST_MINIMAL", "true");
        // Each call of etcdctl logs in again, and a password is made to be slow to check.
        command.env("ETCD_BCRYPT_COST", "4");
        command.env("TMPDIR", &directory).current_dir(&directory);
        command.stdout(log.try_clone().expect("the same log")).stderr(log);
        let started = Instant::now();
        command.status().expect("unshare is there");
        let passes = has_passed(&self.said(number), name);
        println!("{} {name} {:.1} s", if passes { "passed" } else { "FAILED" }, started.elapsed().as_secs_f64());
        let _ = fs::remove_dir_all(&directory);
        passes
    }

    fn log(&self, number: usize) -> PathBuf {
        self.home.join(format!("{number}.log"))
    }

    fn said(&self, number: usize) -> String {
        String::from_utf8_lossy(&fs::read(self.log(number)).expect("a log")).into_owned()
    }

    /// The end of what a test said itself, without the diary of its cluster and without stacks, which are longer than
    /// all else.
    fn last_words(&self, number: usize) -> String {
        let said = self.said(number);
        let lines: Vec<_> = said.lines().collect();
        let own = lines.iter().enumerate().filter(|(at, line)| {
            let in_stack = is_place(line) || lines.get(at + 1).is_some_and(|next| is_place(next));
            !in_stack && !line.contains(" logger.go:")
        });
        let own: Vec<_> = own.map(|(_, line)| *line).collect();
        own[own.len().saturating_sub(SHOWN_LINES_MAX)..].join("\n")
    }
}

/// Whether a line of a stack says where a function is. The one before names that function.
fn is_place(line: &str) -> bool {
    let place = line.trim_start_matches(' ').strip_prefix('\t').and_then(|rest| rest.split(' ').next());
    place.is_some_and(|place| place.contains(".go:") && !place.contains('\t'))
}

/// By its own verdict: the exit code also tells whether the test forgot to wait for a process that it had ended. A test
/// that skips itself, or all of its parts, has shown nothing and belongs into the list.
fn has_passed(said: &str, name: &str) -> bool {
    let verdicts = |verdict: &str| said.lines().filter(|line| line.trim_start().starts_with(verdict)).count();
    let parts = verdicts(&format!("--- PASS: {name}/")) + verdicts(&format!("--- SKIP: {name}/"));
    verdicts(&format!("--- PASS: {name} ")) == 1 && (parts == 0 || verdicts(&format!("--- PASS: {name}/")) > 0)
        || has_only_failed_to_clean_up(said, name)
}

/// Some tests signal or remove a member and end without waiting for its process. Their clean-up fails if the member
/// takes a moment. This is true only if all checks of the test itself have passed.
fn has_only_failed_to_clean_up(said: &str, name: &str) -> bool {
    let has_parts = said.contains(&format!("=== RUN   {name}/"));
    if has_parts || ["Error Trace:", "panic: ", "error closing"].iter().any(|failure| said.contains(failure)) {
        return false;
    }
    // etcd looks for leaked goroutines only in a test that has not failed. This one waits for the process.
    let has_left_a_process = said.contains(": Test appears to have leaked") && said.contains(").waitProcess(");
    // Go has removed the data directory while the member wrote its last files. Any other line may be a complaint, so
    // the test must have said nothing, or that it has reached its end.
    let has_left_files = said.contains(": TempDir RemoveAll cleanup: ")
        && (said.lines().filter(|line| !line.contains(" logger.go:")).count() == 4
            || said.contains(": Test logic done"));
    has_left_a_process || has_left_files
}

#[test]
fn a_failed_clean_up_hides_no_other_failure() {
    let complaint = "    testing.go:1464: TempDir RemoveAll cleanup: unlinkat /tmp/db: directory not empty\n";
    let said = |lines: &str| format!("=== RUN   TestA\n{lines}--- FAIL: TestA (0.36s)\nFAIL\n");
    assert!(has_passed(&said(complaint), "TestA"));
    assert!(!has_passed(&said(&format!("    a_test.go:7: wrong answer\n{complaint}")), "TestA"));
    assert!(!has_passed(&said("    a_test.go:7: wrong answer\n"), "TestA"));
    let leak = |goroutine: &str| said(&format!("    leak.go:129: Test appears to have leaked :\n    {goroutine}\n"));
    assert!(has_passed(&leak("expect.(*ExpectProcess).waitProcess(0x1)"), "TestA"));
    assert!(!has_passed(&leak("grpc.(*addrConn).resetTransport(0x1)"), "TestA"));
}
