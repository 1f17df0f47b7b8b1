#!/usr/bin/env python3
"""The long level of the tests, whose suites are in tests/long/suites.toml. See docs/testing.md.

    ./test.sh --long                        every suite
    ./test.sh --long SUITE...               these suites
    ./test.sh --long --due                  those whose files have changed since they last passed
    ./test.sh --long --list                 lists the suites, and runs nothing
    ./test.sh --long SUITE -- ARGUMENT...   with arguments for `cargo nextest run`; nothing is recorded

A suite that passes is recorded in tests/long/passed.txt. Commit that file.
"""

import argparse
import fcntl
import hashlib
import os
import re
import shlex
import signal
import string
import subprocess
import sys
import time
import tomllib
from dataclasses import dataclass, field, replace
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
SUITES = ROOT / "tests/long/suites.toml"
PASSED = ROOT / "tests/long/passed.txt"
PASSED_HEADER = "# Written by ./test.sh --long. Each suite that has passed, the hash of its files then, and the minutes that it took.\n"
# The only variables of ours that a suite takes from its caller. Others could make it smaller, or test another program.
INHERITED = {"DAYMARK_TOOLS_DIR", "DAYMARK_ETCD_DIR", "DAYMARK_FUZZ_DIR", "DAYMARK_ROCKSDB", "DAYMARK_SEED"}


@dataclass(frozen=True)
class Suite:
    """One entry of suites.toml, which explains the fields."""

    name: str
    about: str
    files: list[str]
    only: str = ""
    again: str = ""
    crate: str = "daymark-tests"
    before: str = ""
    command: str = ""
    env: dict[str, str] = field(default_factory=dict)
    tools: list[str] = field(default_factory=list)

    def paths(self) -> list[str]:
        """Its files, also new ones that are not committed yet."""
        return listed_files(*self.files)

    def hash(self) -> str:
        digest = hashlib.sha256(repr(replace(self, about="", files=[])).encode())
        for path in self.paths():
            digest.update(path.encode() + b"\0" + hashlib.sha256((ROOT / path).read_bytes()).digest())
        return digest.hexdigest()[:16]

    def steps(self, arguments: list[str]) -> list[list[str]]:
        steps = [["scripts/install-test-tools.sh", *self.tools]] if self.tools else []
        steps += [["bash", "-euc", line] for line in (self.before, self.command) if line]
        if tests := " | ".join(f"({tests})" for tests in (self.only, self.again) if tests):
            steps.append(["./test.sh", "-p", self.crate, "--suite", tests, *arguments])
        return steps

    def environment(self) -> dict[str, str]:
        kept = {name: value for name, value in os.environ.items() if name in INHERITED or not name.startswith("DAYMARK_")}
        places = {"CHECKOUT": str(ROOT), "CARGO_TARGET_DIR": os.environ["CARGO_TARGET_DIR"]}
        own = {name: string.Template(value).substitute(places) for name, value in self.env.items()}
        # As in the gate, a skip is a failure.
        return kept | own | {"CI": "true"}


class NoClone(Exception):
    """Without git, nobody knows which files a suite has."""


def listed_files(*pathspecs: str) -> list[str]:
    command = ["git", "-C", str(ROOT), "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    try:
        listed = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        raise NoClone(f"git cannot list the files of {ROOT}, so it is unknown which long suites are due") from error
    return sorted({path for path in os.fsdecode(listed).split("\0") if (ROOT / path).is_file()})


def read_suites() -> dict[str, Suite]:
    table = tomllib.loads(SUITES.read_text(encoding="utf-8"))
    suites = {}
    for name, entry in table["suite"].items():
        files = [pathspec for each in entry.pop("files") for pathspec in table["files"].get(each, [each])]
        suites[name] = Suite(name, files=files, **entry)
    return suites


def read_passed() -> dict[str, list[str]]:
    """The hash and the minutes of each suite that has ever passed."""
    lines = PASSED.read_text(encoding="utf-8").splitlines() if PASSED.exists() else []
    return {words[0]: words[1:] for words in map(str.split, lines) if len(words) == 3}


def due_suites() -> list[Suite]:
    passed = read_passed()
    return [suite for suite in read_suites().values() if passed.get(suite.name, [""])[0] != suite.hash()]


def gate_filter() -> str:
    """All tests that no suite claims for itself. So every test belongs to a level."""
    claimed = (f"(package(={suite.crate}) & ({suite.only}))" for suite in read_suites().values() if suite.only)
    return " - ".join(["all()", *claimed])


def record(suite: Suite, files_hash: str, minutes: float) -> None:
    # Suites may run side by side.
    with SUITES.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        passed = read_passed() | {suite.name: [files_hash, f"{minutes:.1f}"]}
        lines = [f"{name:16} {passed[name][0]} {passed[name][1]:>6}\n" for name in read_suites() if name in passed]
        PASSED.write_text(PASSED_HEADER + "".join(lines), encoding="utf-8")


def run_suite(suite: Suite, arguments: list[str]) -> tuple[bool, str]:
    """Returns whether the suite has passed, and that in words."""
    print(f"==> long suite {suite.name}: {suite.about}", file=sys.stderr, flush=True)
    files_hash, began = suite.hash(), time.monotonic()
    for step in suite.steps(arguments):
        if subprocess.run(step, cwd=ROOT, env=suite.environment(), check=False).returncode != 0:
            return False, f"FAILED in {shlex.join(step)}"
    minutes = (time.monotonic() - began) / 60
    took = f"passed in {minutes:.1f} min"
    if arguments:
        return True, f"{took}; not recorded, because it had arguments"
    if suite.hash() != files_hash:
        return True, f"{took}; not recorded, because its files have changed meanwhile"
    record(suite, files_hash, minutes)
    return True, took


def list_suites() -> None:
    passed, due = read_passed(), due_suites()
    for suite in read_suites().values():
        minutes = f"{passed[suite.name][1]} min" if suite.name in passed else ""
        print(f"{suite.name:16} {'due' if suite in due else 'passed':6} {minutes:>9}  {suite.about}")


def check_table() -> list[str]:
    """The mistakes of suites.toml that would keep a suite from ever being due, or from testing anything."""
    suites = read_suites().values()
    pathspecs = sorted({pathspec for suite in suites for pathspec in suite.files})
    wrong = [f"no file matches {pathspec}" for pathspec in pathspecs if not listed_files(pathspec)]
    wrong += [f"{suite.name} runs nothing" for suite in suites if not (suite.only or suite.again or suite.command)]
    sources = "".join((ROOT / path).read_text(encoding="utf-8") for path in listed_files("tests/*.rs"))
    read = set(re.findall(r'"(DAYMARK_\w+)"', sources))
    return wrong + [f"no test reads {name}" for suite in suites for name in suite.env if name not in read]


def main(words: list[str]) -> int:
    own, arguments = (words[: words.index("--")], words[words.index("--") + 1 :]) if "--" in words else (words, [])
    parser = argparse.ArgumentParser("./test.sh --long", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="SUITE", help=argparse.SUPPRESS)
    # The last three are for test.sh, scripts/release and the lints.
    modes = parser.add_mutually_exclusive_group()
    for mode in ("due", "list", "gate-filter", "refuse-if-due", "check"):
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help=argparse.SUPPRESS)
    options, suites = parser.parse_args(own), read_suites()
    if unknown := [name for name in options.names if name not in suites]:
        parser.error(f"there is no suite {unknown[0]}: choose from {', '.join(suites)}")
    match options.mode:
        case "list":
            list_suites()
            return 0
        case "gate-filter":
            print(gate_filter())
            return 0
        case "refuse-if-due":
            due = " ".join(suite.name for suite in due_suites())
            sys.exit(f"These long suites have not passed since their files changed: {due}" if due else 0)
        case "check":
            sys.exit("\n".join(f"{SUITES.name}: {mistake}" for mistake in check_table()) or 0)
    chosen = [suites[name] for name in dict.fromkeys(options.names or suites)]
    if options.mode == "due":
        due_now = due_suites()
        chosen = [suite for suite in chosen if suite in due_now]
    if arguments and (scripted := [suite.name for suite in chosen if suite.command]):
        parser.error(f"{scripted[0]} does not run nextest, so it takes no arguments")
    results = {suite.name: run_suite(suite, arguments) for suite in chosen}
    print("\nLong suites:" if results else "No suite is due.")
    for name, (_, how) in results.items():
        print(f"  {name:16} {how}")
    failed = sum(not has_passed for has_passed, _ in results.values())
    print(f"\nsuites: {len(results) - failed} passed, {failed} failed")
    return 1 if failed else 0


if __name__ == "__main__":
    try:
        sys.exit(main(sys.argv[1:]))
    except NoClone as reason:
        sys.exit(f"error: {reason}")
    except KeyboardInterrupt:
        sys.exit(128 + signal.SIGINT)
