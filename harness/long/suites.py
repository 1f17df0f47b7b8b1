"""Runs the long suites of tests/long/suites.toml. See docs/development/long-suites.md.

    ./test.sh --long                        a slice of every suite
    ./test.sh --long SUITE...               a slice of each of these
    ./test.sh --long SUITE -- ARGUMENT...   with arguments for `cargo nextest run`; nothing is recorded

Each run has a new seed, unless DAYMARK_SEED gives one or the last run failed. Commit tests/long/record.toml afterwards.
"""

import argparse
import os
import random
import re
import shlex
import signal
import string
import subprocess
import sys
import time
import tomllib
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple, TextIO

from harness import ROOT
from harness.fixtures.checkout import ENVIRONMENT, TARGET, ask_git, lock
from harness.long import record

SUITES = "tests/long/suites.toml"
SYSTEM_TESTS = "daymark-system-tests"
ROUND_MINUTES_MAX = 120
# The only variables of ours that a suite takes from its caller. Others could make it smaller, or test another program.
INHERITED = {"DAYMARK_TOOLS_DIR", "DAYMARK_FUZZ_DIR", "DAYMARK_PICTURES", "DAYMARK_ROCKSDB"}


@dataclass(frozen=True)
class Suite:
    """One entry of suites.toml, which explains the fields."""

    name: str
    about: str
    minutes: float
    only: str = ""
    again: str = ""
    crate: str = SYSTEM_TESTS
    build: str = ""
    command: str = ""
    env: dict[str, str] = field(default_factory=dict)
    tools: list[str] = field(default_factory=list)
    full: dict[str, Any] = field(default_factory=dict)

    def sized(self, size: record.Size) -> Suite:
        return replace(self, **self.full) if size == "full" else self

    def steps(self, arguments: list[str]) -> list[list[str]]:
        steps = [["bash", "-euc", self.command]] if self.command else []
        if tests := " | ".join(f"({tests})" for tests in (self.only, self.again) if tests):
            steps.append(["./test.sh", "--system", "--suite", f"package(={self.crate}) & ({tests})", *arguments])
        return steps


class Job(NamedTuple):
    """A suite with all that it takes to repeat a run of it."""

    suite: Suite
    size: record.Size
    seed: int
    cursor: int | None
    arguments: list[str]

    def command_line(self) -> str:
        words = [f"DAYMARK_SEED={self.seed}", "./test.sh", "--long", self.suite.name]
        words += ["--full"] if self.size == "full" else []
        words += [] if self.cursor is None else [f"--cursor={self.cursor}"]
        words += ["--", *self.arguments] if self.arguments else []
        return shlex.join(words)

    def environment(self) -> dict[str, str]:
        kept = {name: value for name, value in ENVIRONMENT.items() if name in INHERITED or not name.startswith("DAYMARK_")}
        places = {"CHECKOUT": ROOT, "CARGO_TARGET_DIR": TARGET}
        own = {name: string.Template(value).substitute(places) for name, value in self.suite.env.items()}
        # As in CI, a skip is a failure.
        return kept | own | {"CI": "true", "CARGO_TARGET_DIR": str(TARGET), "DAYMARK_SEED": str(self.seed), "CURSOR": str(self.cursor or 0)}


class Stopped(Exception):
    """A signal has asked this script to end."""

    def __init__(self, number: int) -> None:
        self.number = number


def stop(number: int, _frame: object) -> None:
    raise Stopped(number)


def read_suites() -> dict[str, Suite]:
    try:
        table = tomllib.loads((ROOT / SUITES).read_text(encoding="utf-8"))
        return {name: Suite(name, **entry) for name, entry in table["suite"].items()}
    except (tomllib.TOMLDecodeError, TypeError) as error:
        raise SystemExit(f"error: {SUITES}: {error}") from error


def ci_filter() -> str:
    """All tests that no suite claims for itself. So every test belongs to a level."""
    claimed = (f"(package(={SYSTEM_TESTS}) & ({suite.only}))" for suite in read_suites().values() if suite.only)
    return " - ".join(["all()", *claimed])


def next_job(suite: Suite, size: record.Size, last: record.Run | None, options: argparse.Namespace) -> Job:
    """Repeats a failed run, because a pass with other cases would say nothing about the failure."""
    suite = suite.sized(size)
    failure = last if last and last.outcome == "failed" else None
    seed = options.seed or (failure.seed if failure else None) or random.randrange(1, 2**31)
    if "$CURSOR" not in suite.command:
        cursor = None
    elif options.cursor is not None:
        cursor = options.cursor
    elif last and last.cursor is not None:
        cursor = last.cursor if failure else last.cursor + 1
    else:
        cursor = 0
    return Job(suite, size, seed, cursor, options.arguments)


def plan(suites: dict[str, Suite], options: argparse.Namespace) -> list[Job]:
    recorded = record.read_record()

    def urgency(name: str) -> tuple[bool, str]:
        runs = recorded.get(name, {})
        last = record.latest(runs)
        return "slice" not in record.failed_sizes(runs), last.date if last else ""

    names = list(dict.fromkeys(options.names or suites))
    if options.minutes or not options.names:
        names.sort(key=urgency)
    jobs: list[Job] = []
    for name in names:
        runs = recorded.get(name, {})
        sizes: list[record.Size] = ["full" if options.full and suites[name].full else "slice"]
        if options.due and not record.why_due(runs):
            continue
        if options.due and not options.minutes:
            sizes = record.failed_sizes(runs) or sizes
        jobs += [next_job(suites[name], size, runs.get(size), options) for size in sizes]
    return jobs


def succeeds(command: list[str], job: Job, turn: TextIO) -> bool:
    """Runs a step in a process group of its own. A signal for this script is passed on, and the step gets time to clean up."""
    # The step inherits the lock, so that the next run waits for it even if this script is killed.
    with subprocess.Popen(command, cwd=ROOT, env=job.environment(), stdin=subprocess.DEVNULL, process_group=0,
                          pass_fds=[turn.fileno()]) as step:
        try:
            return step.wait() == 0
        except Stopped as stopped:
            os.killpg(step.pid, stopped.number)
            raise


def why_unrecorded(job: Job) -> str:
    if job.arguments:
        return "it had arguments"
    last = record.read_record().get(job.suite.name, {}).get(job.size)
    if last and last.outcome == "failed" and (last.seed != job.seed or job.cursor not in (None, last.cursor or 0)):
        return "the failed run has to pass first"
    return ""


def sources() -> tuple[str, str]:
    """The commit, and the uncommitted changes apart from the record."""
    return ask_git("rev-parse", "--short=12", "HEAD"), ask_git("status", "--porcelain", "--", ".", f":!{record.RECORD}")


def run_job(job: Job, turn: TextIO) -> tuple[bool, str]:
    """Returns whether the suite has passed, and that in words."""
    suite, (commit, changes) = job.suite, sources()
    print(f"==> long suite {suite.name} ({job.size}, seed {job.seed}): {suite.about}", file=sys.stderr, flush=True)
    # No test has failed, so the record stays as it is.
    if suite.tools and not succeeds(["tests/tools/install.sh", *suite.tools], job, turn):
        return False, f"FAILED: its tools could not be installed. To repeat it: {job.command_line()}"
    build = "./test.sh --system --no-run" if suite.only or suite.again else suite.build
    if build and not succeeds(["bash", "-euc", build], job, turn):
        return False, f"FAILED: it could not be built. To repeat it: {job.command_line()}"
    began = time.monotonic()
    has_passed = all(succeeds(step, job, turn) for step in suite.steps(job.arguments))
    minutes = round((time.monotonic() - began) / 60, 1)
    took = f"{minutes} min"
    if why := why_unrecorded(job):
        took += f"; not recorded, because {why}"
    else:
        record.write_run(suite.name, job.size, record.Run(
            outcome="passed" if has_passed else "failed", date=record.now(), commit=commit or None, minutes=minutes,
            seed=job.seed, cursor=job.cursor, note="with uncommitted changes" if changes or sources() != (commit, "") else None))
    return has_passed, f"passed in {took}" if has_passed else f"FAILED after {took}. To repeat it: {job.command_line()}"


def run_suites(options: argparse.Namespace) -> int:
    if not plan(read_suites(), options):
        print("No suite is due.")
        return 0
    turn = lock(TARGET / "long-suites.lock")
    began = time.monotonic()
    lines: list[str] = []
    failed = 0
    try:
        # Planned again, because this run may have waited for another one.
        for job in plan(read_suites(), options):
            # The first one always runs, or a suite that is longer than the usual time would never get its turn.
            if options.minutes and lines and (time.monotonic() - began) / 60 + job.suite.minutes > options.minutes:
                continue
            has_passed, how = run_job(job, turn)
            print(f"==> long suite {job.suite.name} {how}", file=sys.stderr, flush=True)
            lines.append(f"  {job.suite.name:16} {how}")
            failed += not has_passed
    finally:
        print(f"\nLong suites, in {(time.monotonic() - began) / 60:.1f} min:", *lines, sep="\n")
    print(f"\nsuites: {len(lines) - failed} passed, {failed} failed")
    return 1 if failed else 0


def list_suites(suites: list[Suite]) -> None:
    recorded = record.read_record()
    for suite in suites:
        runs = recorded.get(suite.name, {})
        last = record.latest(runs)
        why = record.why_due(runs)
        state = f"passed {last.date[:10]}" if last and not why else f"due: {why}"
        print(f"{suite.name:16} {state:20} {suite.minutes:4.1f} min  {suite.about}")


def describe_due(suites: list[Suite]) -> str:
    recorded = record.read_record()
    due = [f"{suite.name} ({why})" for suite in suites if (why := record.why_due(recorded.get(suite.name, {})))]
    return f"These long suites are due: {', '.join(due)}" if due else ""


def check_table(suites: dict[str, Suite]) -> list[str]:
    """The mistakes that would make a suite test less than it says, or a round take too long."""
    sources = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "tests").rglob("*.rs"))
    read = set(re.findall(r'"(DAYMARK_\w+)"', sources))
    wrong = [f"{record.RECORD} has the unknown suite {name}" for name in record.read_record() if name not in suites]
    for name, suite in suites.items():
        if suite.only and suite.crate != SYSTEM_TESTS:
            wrong.append(f"{name} claims tests outside {SYSTEM_TESTS}")
        if not suite.full.keys() <= {"build", "command", "env"}:
            wrong.append(f"the full size of {name} may replace only build, command and env")
            continue
        full = suite.sized("full")
        if not (suite.steps([]) and full.steps([])):
            wrong.append(f"{name} runs nothing")
        wrong += [f"no test reads {variable}" for variable in suite.env | full.env if variable not in read]
    if (minutes := sum(suite.minutes for suite in suites.values())) > ROUND_MINUTES_MAX:
        wrong.append(f"the slices take {minutes:.0f} minutes: shorten some to stay within {ROUND_MINUTES_MAX}")
    return wrong


def parse_arguments(words: list[str], suites: dict[str, Suite]) -> argparse.Namespace:
    parser = argparse.ArgumentParser("./test.sh --long", description=__doc__, formatter_class=argparse.RawTextHelpFormatter)
    parser.add_argument("names", nargs="*", metavar="SUITE", help=argparse.SUPPRESS)
    parser.add_argument("--due", action="store_true", help="only the suites that have failed or are too old")
    parser.add_argument("--cursor", type=int, metavar="N", help="the slice to run, in a suite that goes through a list of cases")
    modes = parser.add_mutually_exclusive_group()
    modes.add_argument("--for", dest="minutes", type=float, help="as many slices as fit into this time, the oldest first")
    modes.add_argument("--full", action="store_true", help="the full sizes instead of slices")
    for mode, meaning in {
        "list": "list the suites",
        "check": "check suites.toml for mistakes",
        "refuse-if-due": "fail if a suite is due",
        "ci-filter": "print the nextest filter of the tests that no suite claims",
    }.items():
        modes.add_argument(f"--{mode}", dest="mode", action="store_const", const=mode, help=meaning)
    end = words.index("--") if "--" in words else len(words)
    options = parser.parse_intermixed_args(words[:end])
    options.arguments = words[end + 1 :]
    if unknown := [name for name in options.names if name not in suites]:
        parser.error(f"there is no suite {unknown[0]}: choose from {', '.join(suites)}")
    if options.minutes is not None and not options.minutes > 0:
        parser.error("--for needs a positive number of minutes")
    scripted = [name for name in options.names or suites if not (suites[name].only or suites[name].again)]
    if options.arguments and scripted:
        parser.error(f"{scripted[0]} is a script, so it takes no arguments for nextest")
    seed = os.environ.get("DAYMARK_SEED") or "0"
    if not seed.isdecimal():
        parser.error(f"DAYMARK_SEED={seed} is not a number")
    options.seed = int(seed)
    return options


def main() -> int | str:
    """Returns the exit status, or the message of a failure."""
    suites = read_suites()
    options = parse_arguments(sys.argv[1:], suites)
    chosen = [suites[name] for name in options.names or suites]
    match options.mode:
        case "list":
            list_suites([suite for suite in chosen if not options.due or describe_due([suite])])
        case "ci-filter":
            print(ci_filter())
        case "refuse-if-due":
            return describe_due(chosen) or 0
        case "check":
            return "\n".join(f"{SUITES}: {mistake}" for mistake in check_table(suites)) or 0
        case _:
            return run_suites(options)
    return 0


if __name__ == "__main__":
    for each in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT, signal.SIGTERM):
        # `nohup` has to keep its effect.
        if each != signal.SIGHUP or signal.getsignal(each) != signal.SIG_IGN:
            signal.signal(each, stop)
    try:
        sys.exit(main())
    except OSError as reason:
        sys.exit(f"error: {reason}")
    except Stopped as stopped:
        sys.exit(128 + stopped.number)
