"""Puts the bugs of tests/known-bugs into a copy of the source, one at a time, and reports which test finds each.

    python3 -m harness.known_bugs                   all bugs
    python3 -m harness.known_bugs vote-not-synced   one bug

Tests run until the first fails: those that the patch names, then those of the quick crates, then the rest if --tests
asks for it. A test counts only if it passes without the patch. The copy has its own target directory,
so the first run builds everything. See docs/development/known-bugs.md.
"""
import argparse
import pathlib
import re
import shlex
import subprocess
import sys
import tempfile
import time
from typing import NamedTuple

from harness import ROOT
from harness.fixtures.checkout import TARGET, CheckoutCopy
from harness.fixtures.members import clean_up_at_sigterm
from harness.long.suites import ci_filter

BUGS_PER_SLICE = 2
# The crates whose tests need no other program, in the order in which they run, and the folders whose code they test.
QUICK = {
    "daymark-storage": ("base/", "storage/"),
    "daymark-raft": ("base/", "storage/", "raft/"),
    "daymark-state": ("base/", "storage/", "server/core/", "server/state/"),
    "daymark-net": ("tls/", "server/core/", "server/net/"),
    "daymark-diagnostics": ("tls/", "server/core/", "server/diagnostics/"),
    "daymark-member": ("base/", "storage/", "raft/", "tls/", "server/"),
    "daymark-simulation": ("base/", "storage/", "raft/", "server/"),
}
# These tests read the source, so a patch can fail them whatever its effect is.
READ_THE_SOURCE = "package(daymark-tests) & test(/^(known_bugs|tidy)::/)"
# A workspace of its own. nextest refuses a filter that names a package of another workspace.
LOOM_MANIFEST = "--manifest-path=tests/loom/Cargo.toml"
# A line in which nextest reports a failure, with the test program and the test.
FAILURE = re.compile(r"^ *(?:FAIL|FAIL \+ LEAK|TIMEOUT|ABORT|SIG[A-Z]+) \[[^\]]*\] (?:\([^)]*\) )?(\S+) (\S+)$", re.MULTILINE)
# Exit statuses of nextest.
TESTS_FAILED, BUILD_FAILED, NO_TESTS = 100, 101, 4

# Arguments that select tests, as for `cargo nextest run`.
Selection = tuple[str, ...]


class BrokenRun(Exception):
    """The run says nothing about the tests, for example because the patch does not compile."""


class Bug(NamedTuple):
    patch: pathlib.Path
    # From the lines `Try: ARGUMENTS` above the diff.
    named: list[Selection]
    files: list[str]

    @classmethod
    def read(cls, patch: pathlib.Path) -> Bug:
        text = patch.read_text()
        named = [tuple(shlex.split(line)) for line in re.findall(r"^Try: (.+)$", text, re.MULTILINE)]
        return cls(patch, named, sorted(set(re.findall(r"^(?:--- a|\+\+\+ b)/(\S+)", text, re.MULTILINE))))

    def selections(self, extent: str) -> list[Selection]:
        quick = [("-p", crate) for crate, folders in QUICK.items() if any(file.startswith(folders) for file in self.files)]
        rest = ("--workspace", "-E", " & ".join(["all()", *(f"not package({crate})" for _, crate in quick)]))
        system = ("--workspace", "--test", "system")
        return list(dict.fromkeys([*self.named, *(quick if extent != "named" else []), *([rest, system] if extent == "all" else [])]))


class Test(NamedTuple):
    program: str
    name: str

    def filter(self) -> str:
        return f"(binary_id(={self.program}) & test(={self.name}))"


class Copy:
    """The copy of the source and its target directory. Both stay, so that the next run compiles little."""

    def __init__(self, options: argparse.Namespace) -> None:
        self.work: pathlib.Path = options.work.resolve()
        self.copy = CheckoutCopy(self.work)
        self.source = self.copy.checkout
        self.logs = self.work / "logs"
        self.logs.mkdir(exist_ok=True)
        self.cargo_flags = ["--locked", "--release"] if options.optimised else ["--locked"]
        self.timeout_secs: int = options.timeout
        # What the patched files held before.
        self.originals: dict[str, bytes] = {}
        prepare = ". scripts/common.sh; prepare_build; install_packages git; install_nextest; NEXTEST_PROGRAM=$nextest env -0"
        prepared = subprocess.check_output(["bash", "-ec", prepare], cwd=self.source, env=self.copy.environment, text=True)
        variables = {name: value for name, _, value in (variable.partition("=") for variable in prepared.split("\0") if variable)}
        self.nextest = variables.pop("NEXTEST_PROGRAM")
        self.env = {**variables, "CARGO_TERM_COLOR": "never"}
        # It would name a program without the bug.
        self.env.pop("DAYMARK_BIN", None)
        # The tests have to find the bugs with the seeds that they have in CI.
        self.env.pop("DAYMARK_SEED", None)
        if not options.optimised:
            # CI runs the simulation optimised. The dev profile would have only one seed.
            self.env["DAYMARK_SIM_SEEDS"] = "8"

    def reset(self) -> None:
        """Takes the last patch back. The files get the current time, so that Cargo compiles them again."""
        for name, content in self.originals.items():
            (self.source / name).write_bytes(content)
        self.originals = {}

    def execute(self, command: list[str], log: pathlib.Path) -> tuple[int, str]:
        """Runs a command in the copy, and appends its output to `log`. Returns its exit status and its output."""
        with log.open("a+", errors="replace") as out, tempfile.TemporaryDirectory(prefix="daymark-known-bugs-") as shared:
            print("$", shlex.join(command), file=out, flush=True)
            start = out.tell()
            with subprocess.Popen(command, cwd=self.source, env={**self.env, "DAYMARK_SHARED_DIR": shared},
                                  stdin=subprocess.DEVNULL, stdout=out, stderr=out) as process:
                try:
                    status = process.wait()
                finally:
                    # Not a kill: nextest has to stop its tests.
                    process.terminate()
            out.seek(start)
            return status, out.read()

    def first_failure(self, selection: Selection, only: str, log: pathlib.Path) -> Test | None:
        """Builds and runs the tests of `selection` that match the filter `only`, until one fails."""
        runs_the_program = {"--workspace", "daymark-tests", "daymark-client"}.intersection(selection) and "--lib" not in selection
        if runs_the_program and self.execute(["cargo", "build", "--workspace", "--bins", "--examples", *self.cargo_flags], log)[0]:
            raise BrokenRun("it does not compile")
        config = self.work / "nextest.toml"
        config.write_text(f"[profile.known-bugs]\ndefault-filter = '''{only}'''\n"
                          f'slow-timeout = {{ period = "{self.timeout_secs}s", terminate-after = 1 }}\n')
        status, output = self.execute(
            [self.nextest, "nextest", "run", *self.cargo_flags, "--profile=known-bugs", f"--tool-config-file=daymark:{config}",
             "--max-fail=1:immediate", "--no-tests=fail", *selection], log)
        if status == 0:
            return None
        if status == TESTS_FAILED and (failure := FAILURE.search(output)):
            return Test(failure[1], failure[2])
        reasons = {BUILD_FAILED: "it does not compile", NO_TESTS: f"`{shlex.join(selection)}` selects no test"}
        raise BrokenRun(reasons.get(status, f"nextest has ended with the status {status}"))

    def search(self, bug: Bug, extent: str, left_out: set[Test]) -> tuple[Selection, Test] | None:
        """Returns the first test that fails with the bug."""
        log = self.log_of(bug)
        log.unlink(missing_ok=True)
        self.reset()
        if not all((self.source / name).is_file() for name in bug.files):
            raise BrokenRun("the patch names a file that does not exist")
        self.originals = {name: (self.source / name).read_bytes() for name in bug.files}
        if self.execute(["git", "apply", str(bug.patch)], log)[0] != 0:
            raise BrokenRun("the patch does not apply")
        for selection in bug.selections(extent):
            is_loom = LOOM_MANIFEST in selection
            excluded = [test.filter() for test in left_out if test.program.startswith("daymark-loom") == is_loom]
            only = " - ".join(f"({tests})" for tests in [*(["all()"] if is_loom else [ci_filter(), READ_THE_SOURCE]), *excluded])
            if test := self.first_failure(selection, only, log):
                return selection, test
        return None

    def log_of(self, bug: Bug) -> pathlib.Path:
        return self.logs / f"{bug.patch.stem}.log"


def try_bugs(copy: Copy, bugs: list[Bug], extent: str) -> dict[str, str]:
    """Returns the result of each bug. Failed tests run without a patch only at the end, which saves a build for each."""
    results: dict[str, str] = {}
    left_out: set[Test] = set()
    while bugs:
        failures = []
        for bug in bugs:
            name, begun = bug.patch.stem, time.monotonic()
            try:
                if failure := copy.search(bug, extent, left_out):
                    failures.append((bug, *failure))
                results[name] = f"fails {' '.join(failure[1])}" if failure else f"survived (--tests {extent})"
            except BrokenRun as reason:
                results[name] = f"error: {reason}, see {copy.log_of(bug)}"
            print(f"{name}: {results[name]} ({time.monotonic() - begun:.0f} s)", file=sys.stderr, flush=True)
        copy.reset()
        bugs = []
        passed: set[Test] = set()
        for bug, selection, test in failures:
            try:
                if test in passed or (test not in left_out and not copy.first_failure(selection, test.filter(), copy.log_of(bug))):
                    passed.add(test)
                    results[bug.patch.stem] = f"found by {' '.join(test)}"
                    continue
                print(f"{' '.join(test)} fails without a patch, too: it is left out", file=sys.stderr, flush=True)
                left_out.add(test)
                bugs.append(bug)
            except BrokenRun as reason:
                results[bug.patch.stem] = f"error: without the patch, {reason}, see {copy.log_of(bug)}"
    return results


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("bugs", nargs="*", metavar="BUG", help="a name in tests/known-bugs, or a file of a patch (default: all)")
    parser.add_argument("--slice", type=int, metavar="N", help=f"only the Nth group of {BUGS_PER_SLICE} bugs; counts from 0 and wraps around")
    parser.add_argument("--tests", choices=["named", "quick", "all"], default="quick",
                        help="how far to go; all needs the tools of ./test.sh --system (default: %(default)s)")
    parser.add_argument("--optimised", action="store_true", help="use the release profile; much slower to build")
    parser.add_argument("--timeout", type=int, default=1200, metavar="SECONDS",
                        help="a test that takes longer has failed (default: %(default)s, as in CI)")
    parser.add_argument("--work", type=pathlib.Path, default=f"{TARGET}-known-bugs",
                        help="the folder for the copy, its build and the logs (default: %(default)s)")
    options = parser.parse_args()
    if ROOT.is_relative_to(options.work.resolve()) or options.work.resolve().is_relative_to(ROOT):
        parser.error("--work must be outside the checkout, and must not contain it")
    folder = ROOT / "tests/known-bugs"
    patches = [pathlib.Path(bug).resolve() if bug.endswith(".patch") else folder / f"{bug}.patch" for bug in options.bugs]
    for patch in patches:
        if not patch.is_file():
            parser.error(f"there is no {patch}")
    # Bugs with the same tests are neighbours, so that a slice builds few test programs.
    bugs = sorted(map(Bug.read, patches or folder.glob("*.patch")), key=lambda bug: (bug.named, bug.patch))
    if options.slice is not None:
        slices = [bugs[start : start + BUGS_PER_SLICE] for start in range(0, len(bugs), BUGS_PER_SLICE)]
        bugs = slices[options.slice % len(slices)]
    clean_up_at_sigterm()
    results = try_bugs(Copy(options), bugs, options.tests)
    for name, result in results.items():
        print(f"{name}: {result}")
    found = sum(result.startswith("found") for result in results.values())
    print(f"{found} of {len(results)} found")
    sys.exit(found < len(results))


if __name__ == "__main__":
    main()
