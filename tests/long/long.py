#!/usr/bin/env python3
"""The long level of the tests, whose suites are in tests/long/suites.toml. See docs/development/testing.md.

    ./test.sh --long                        every suite
    ./test.sh --long SUITE...               these suites
    ./test.sh --long --due                  those whose files have changed since they last passed
    ./test.sh --long --list [SUITE...]      lists the suites, and runs nothing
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
from typing import Any, NamedTuple

ROOT = Path(__file__).resolve().parent.parent
SUITES = ROOT / "tests/long/suites.toml"
PASSED = ROOT / "tests/long/passed.txt"
PASSED_HEADER = "# Written by ./test.sh --long. Each suite that has passed, hashes of its own and of the common files then, and its minutes.\n"
# The only variables of ours that a suite takes from its caller. Others could make it smaller, or test another program.
INHERITED = {"DAYMARK_TOOLS_DIR", "DAYMARK_ETCD_DIR", "DAYMARK_FUZZ_DIR", "DAYMARK_PICTURES", "DAYMARK_ROCKSDB", "DAYMARK_SEED"}


class Hashes(NamedTuple):
    """What a suite runs on: its entry and its own files, and the files that all suites depend on."""

    own: str
    common: str


class Pass(NamedTuple):
    """One line of passed.txt."""

    hashes: Hashes
    minutes: str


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

    def hashes(self) -> Hashes:
        return Hashes(hash_of(self.files, repr(replace(self, about="", files=[]))), hash_of(read_table()["common"]))

    def steps(self, arguments: list[str]) -> list[list[str]]:
        steps = [["bash", "-euc", line] for line in (self.before, self.command) if line]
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


class Stopped(Exception):
    """A signal has asked this script to end."""

    def __init__(self, number: int) -> None:
        self.number = number


def stop(number: int, _frame: object) -> None:
    raise Stopped(number)


def listed_files(*pathspecs: str) -> list[str]:
    """Also new files that are not committed yet."""
    command = ["git", "-C", str(ROOT), "ls-files", "-z", "--cached", "--others", "--exclude-standard", "--", *pathspecs]
    try:
        listed = subprocess.run(command, capture_output=True, check=True).stdout
    except (OSError, subprocess.CalledProcessError) as error:
        why = os.fsdecode(error.stderr).strip() if isinstance(error, subprocess.CalledProcessError) else error
        raise NoClone(f"git cannot list the files of the long suites: {why}") from error
    return sorted({path for path in os.fsdecode(listed).split("\0") if (ROOT / path).is_file()})


def imported_by(path: str) -> list[str]:
    """The Python files beside this one that it imports."""
    text = (ROOT / path).read_text(encoding="utf-8") if path.endswith(".py") else ""
    modules = re.findall(r"^ *(?:from|import) (\w+)", text, re.MULTILINE)
    return [str(file) for module in modules if (ROOT / (file := Path(path).with_name(f"{module}.py"))).is_file()]


def with_imports(paths: list[str]) -> list[str]:
    found, waiting = set(), list(paths)
    while waiting:
        if (path := waiting.pop()) not in found:
            found.add(path)
            waiting += imported_by(path)
    return sorted(found)


def hash_of(pathspecs: list[str], beside: str = "") -> str:
    digest = hashlib.sha256(beside.encode())
    for path in with_imports(listed_files(*pathspecs)):
        digest.update(os.fsencode(path) + b"\0" + hashlib.sha256((ROOT / path).read_bytes()).digest())
    return digest.hexdigest()[:12]


def read_table() -> dict[str, Any]:
    return tomllib.loads(SUITES.read_text(encoding="utf-8"))


def read_suites() -> dict[str, Suite]:
    return {name: Suite(name, **entry) for name, entry in read_table()["suite"].items()}


def read_passed() -> dict[str, Pass]:
    lines = PASSED.read_text(encoding="utf-8").splitlines() if PASSED.exists() else []
    return {words[0]: Pass(Hashes(*words[1:3]), words[3]) for words in map(str.split, lines) if len(words) == 4}


def due_suites() -> dict[str, str]:
    """The name of each suite that is due, and why it is."""
    passed, due = read_passed(), {}
    for name, suite in read_suites().items():
        now = suite.hashes()
        if name not in passed:
            due[name] = "no pass is recorded"
        elif passed[name].hashes.own != now.own:
            due[name] = "their own files have changed"
        elif passed[name].hashes.common != now.common:
            due[name] = "other parts of the product or of the harness have changed"
    return due


def describe(due: dict[str, str]) -> str:
    names = {why: " ".join(name for name in due if due[name] == why) for why in due.values()}
    return "\n".join(["These long suites are due, because", *(f"  {why}: {names[why]}" for why in names)])


def gate_filter() -> str:
    """All tests that no suite claims for itself. So every test belongs to a level."""
    claimed = (f"(package(={suite.crate}) & ({suite.only}))" for suite in read_suites().values() if suite.only)
    return " - ".join(["all()", *claimed])


def record(suite: Suite, result: Pass | None) -> None:
    """Records a pass, or forgets the last one."""
    # Suites may run side by side.
    with SUITES.open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        passed: dict[str, Pass | None] = {**read_passed(), suite.name: result}
        lines = [f"{name:16} {' '.join(each.hashes)} {each.minutes:>6}\n" for name in read_suites() if (each := passed.get(name))]
        PASSED.write_text(PASSED_HEADER + "".join(lines), encoding="utf-8")


def succeeds(command: list[str], environment: dict[str, str]) -> bool:
    """Runs a step in a process group of its own. A signal for this script is passed on, and the step gets time to clean up."""
    with subprocess.Popen(command, cwd=ROOT, env=environment, process_group=0) as step:
        try:
            return step.wait() == 0
        except Stopped as stopped:
            os.killpg(step.pid, stopped.number)
            raise


def run_suite(suite: Suite, arguments: list[str]) -> tuple[bool, str]:
    """Returns whether the suite has passed, and that in words."""
    print(f"==> long suite {suite.name}: {suite.about}", file=sys.stderr, flush=True)
    hashes, began = None if arguments else suite.hashes(), time.monotonic()
    # No test has failed, so an earlier pass stays.
    if suite.tools and not succeeds(["tests/tools/install.sh", *suite.tools], suite.environment()):
        return False, "FAILED: its tools could not be installed"
    for step in suite.steps(arguments):
        if not succeeds(step, suite.environment()):
            # With another seed, the same files may fail.
            if hashes:
                record(suite, None)
            return False, f"FAILED in {shlex.join(step)}"
    minutes = f"{(time.monotonic() - began) / 60:.1f}"
    took = f"passed in {minutes} min"
    if not hashes:
        return True, f"{took}; not recorded, because it had arguments"
    if suite.hashes() != hashes:
        return True, f"{took}; not recorded, because its files have changed meanwhile"
    record(suite, Pass(hashes, minutes))
    return True, took


def list_suites(chosen: list[Suite]) -> None:
    passed, due = read_passed(), due_suites()
    for suite in chosen:
        name = suite.name
        minutes = f"{passed[name].minutes} min" if name in passed else ""
        print(f"{name:16} {'due' if name in due else 'passed':6} {minutes:>9}  {suite.about}")


def check_table() -> list[str]:
    """The mistakes of suites.toml that would keep a suite from ever being due, or from testing anything."""
    suites = read_suites().values()
    pathspecs = sorted({pathspec for suite in suites for pathspec in [*suite.files, *read_table()["common"]]})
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
    chosen = [suites[name] for name in dict.fromkeys(options.names or suites)]
    match options.mode:
        case "list":
            list_suites(chosen)
            return 0
        case "gate-filter":
            print(gate_filter())
            return 0
        case "refuse-if-due":
            sys.exit(describe(due) if (due := due_suites()) else 0)
        case "check":
            sys.exit("\n".join(f"{SUITES.name}: {mistake}" for mistake in check_table()) or 0)
    if options.mode == "due":
        due_now = due_suites()
        chosen = [suite for suite in chosen if suite.name in due_now]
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
    for each in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        signal.signal(each, stop)
    try:
        sys.exit(main(sys.argv[1:]))
    except NoClone as reason:
        sys.exit(f"error: {reason}")
    except Stopped as stopped:
        sys.exit(128 + stopped.number)
